//! Resets a backend's session and restores another client's state on it.
//!
//! An inspection or a proof has shown that the previous client left nothing that a reset cannot remove.
//! The reset itself is unconditional: it does not depend on what the proxy believes the previous
//! client has set.

use quorate_pgwire::quote;

use super::internal::{InternalBatch, InternalStatement};
use super::session_state::{BackendState, SessionState};
use super::statements::LoadedStatement;

/// Which client last used a pooled backend, which decides how its session must be reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PreviousClient {
    Unused,
    /// The backend was last used by the client that is now being attached, and that client has used
    /// no other connection to this server since. The backend's prepared statements and sequence
    /// values are therefore still current.
    SameClient,
    OtherClient,
}

/// Buffer size for a reset and a short request after it.
const USUAL_BYTES: usize = 1000;

const SET_QUERY: &str = "SELECT pg_catalog.set_config($1, $2, false)";
/// The part of a reset that functions can do. It is one statement, because each statement costs
/// more than all of these calls.
macro_rules! seed_query {
    () => {
        "SELECT pg_catalog.set_config('role', NULL, false), pg_catalog.setseed($1), \
         pg_catalog.pg_advisory_unlock_all()"
    };
}
const SEED_QUERY: &str = seed_query!();
/// Most sessions have one setting, `application_name`.
const SEED_AND_SET_QUERY: &str = concat!(seed_query!(), ", pg_catalog.set_config($2, $3, false)");
/// Fails if the backend has had a temporary table, even one that was rolled back.
const TEMP_BUFFERS_PROBE: &str = "SET LOCAL temp_buffers = 101";
const RESET_ROLE_QUERY: &str = "SELECT pg_catalog.set_config('role', NULL, false)";

/// The statements that reset a backend and give it a client's state; empty if there is nothing to
/// do.
///
/// They commit before the client's first statement runs, so its failure cannot undo them. They have
/// no Sync, so that the server skips the client's first batch if they fail.
pub(super) fn handoff(
    session: &SessionState,
    backend: &mut BackendState,
    previous: PreviousClient,
) -> InternalBatch {
    let mut batch = InternalBatch::default();
    let has_state = !session.settings.is_empty()
        || !session.custom_settings.is_empty()
        || session.role.is_some()
        || !session.channels.is_empty();
    if previous == PreviousClient::Unused && !has_state {
        return batch;
    }
    batch.messages.reserve(USUAL_BYTES);
    backend.statements.retain(|name, loaded| {
        let own =
            session.statements.get(name).map(|statement| LoadedStatement::Statement(statement.id));
        let is_kept = previous == PreviousClient::SameClient && own == Some(*loaded);
        if !is_kept {
            batch.close(name);
        }
        is_kept
    });
    batch.close(b"");
    // The encoding comes first, because the other values are in it.
    let (encoding, others): (Vec<_>, Vec<_>) =
        session.settings.iter().partition(|(name, _)| name == b"client_encoding");
    let mut settings = encoding.into_iter().chain(others).chain(&session.custom_settings);
    let prepared = &mut backend.internal;
    batch.begin(prepared);
    if previous != PreviousClient::Unused {
        batch.execute(prepared, InternalStatement::ResetAll, "RESET ALL", &[]);
    }
    if previous == PreviousClient::SameClient {
        batch.execute(prepared, InternalStatement::ResetRole, RESET_ROLE_QUERY, &[]);
    }
    if previous == PreviousClient::OtherClient {
        batch.execute(prepared, InternalStatement::DiscardSequences, "DISCARD SEQUENCES", &[]);
        // Isolation does not depend on the allow-list.
        if backend.is_uninspected {
            batch.execute(prepared, InternalStatement::CloseAll, "CLOSE ALL", &[]);
            batch.execute(prepared, InternalStatement::UnlistenAll, "UNLISTEN *", &[]);
        }
        // Cached PL/pgSQL plans contain constants that were parsed under the previous client's
        // settings.
        if std::mem::take(&mut backend.has_mixed_plans)
            || backend.parameters.affecting_constants(Some(&session.parameters)).next().is_some()
        {
            batch.execute(prepared, InternalStatement::DiscardPlans, "DISCARD PLANS", &[]);
        }
        if session.sets_temp_buffers {
            batch.execute(prepared, InternalStatement::Once, TEMP_BUFFERS_PROBE, &[]);
        }
        let seed = format!("{:e}", random_seed());
        let seed = seed.as_bytes();
        match settings.next() {
            Some((name, value)) => batch.execute(
                prepared,
                InternalStatement::SeedAndSet,
                SEED_AND_SET_QUERY,
                &[seed, name, value],
            ),
            None => batch.execute(prepared, InternalStatement::Seed, SEED_QUERY, &[seed]),
        };
    }
    for (name, value) in settings {
        batch.execute(prepared, InternalStatement::Set, SET_QUERY, &[name, value]);
    }
    // The role comes last, because it may not be allowed to change those settings.
    if let Some(role) = &session.role {
        batch.execute(prepared, InternalStatement::Set, SET_QUERY, &[b"role", role]);
    }
    for channel in &session.channels {
        let listen = format!("LISTEN {}", quote::identifier(&String::from_utf8_lossy(channel)));
        batch.execute(prepared, InternalStatement::Once, &listen, &[]);
    }
    batch.commit(prepared);
    batch
}

/// The statement that changes one setting.
pub(super) fn set(backend: &mut BackendState, name: &str, value: &[u8]) -> InternalBatch {
    let mut batch = InternalBatch::default();
    batch.begin(&mut backend.internal);
    batch.execute(
        &mut backend.internal,
        InternalStatement::Set,
        SET_QUERY,
        &[name.as_bytes(), value],
    );
    batch.commit(&mut backend.internal);
    batch
}

/// A value for `setseed`, between 0 and 1, that no client can predict.
fn random_seed() -> f64 {
    use std::hash::{BuildHasher as _, RandomState};
    // Each RandomState has other keys, which come from the operating system. Unlike a system call,
    // this cannot fail.
    (RandomState::new().hash_one(()) >> 11) as f64 / (1_u64 << 53) as f64
}
