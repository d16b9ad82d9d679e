//! Resets a backend's session and restores another client's state on it.
//!
//! An inspection or a proof has shown that the previous client left nothing that a reset cannot remove.
//! The reset does not depend on what the proxy believes the previous client has set. It leaves out
//! only what the backend itself, through the server library, reports to be unnecessary.

use quorate_pgwire::quote;

use super::internal::{InternalBatch, InternalStatement};
use super::library::{DISCARD_TRACES, flag};
use super::session_state::{BackendState, SessionState};
use super::statements::LoadedStatement;
use crate::session::snapshot::RESET_LOGIN_SETTINGS;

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

/// The messages that reset a backend and give it a client's state.
///
/// They commit before the client's first statement runs, so its failure cannot undo them. They have
/// no Sync, so that the server skips the client's first batch if they fail.
#[derive(Debug, Default)]
pub(super) struct Handoff {
    pub(super) batch: InternalBatch,
    pub(super) restores_settings: bool,
}

pub(super) fn handoff(
    session: &SessionState,
    backend: &mut BackendState,
    previous: PreviousClient,
    is_primary: bool,
) -> Handoff {
    let mut batch = InternalBatch::default();
    let has_state = !session.settings.is_empty()
        || !session.custom_settings.is_empty()
        || session.has_login_settings
        || session.role.is_some()
        || !session.channels.is_empty();
    if previous == PreviousClient::Unused && !has_state {
        return Handoff::default();
    }
    batch.messages.reserve(USUAL_BYTES);
    let is_other = previous == PreviousClient::OtherClient;
    // Cached PL/pgSQL plans contain constants that were parsed under the previous client's settings.
    backend.has_inherited_plans |= is_other;
    let discards_plans = backend.has_inherited_plans
        && (std::mem::take(&mut backend.has_mixed_plans)
            || is_other && backend.types.need_new_plans
            || session.parses_differently()
            || backend.parameters.affecting_constants(Some(&session.parameters)).next().is_some());
    backend.has_inherited_plans &= !discards_plans;
    // A role is set again, because its name may have passed to another role.
    let keeps_settings = backend.library.is_uneventful()
        && backend.has_settings_of(session)
        && session.role.is_none()
        && session.channels.is_empty()
        && !session.sets_temp_buffers
        && !discards_plans;
    // A standby may not have had the objects yet that the client's own Parse has seen.
    if !keeps_settings || !is_primary || backend.library.may_have(flag::TOUCHED_SETTINGS) {
        backend.library.shared.clear();
    }
    // `DISCARD PLANS` would have the server parse them again, under the current settings.
    let keeps_own = previous == PreviousClient::SameClient && !discards_plans;
    close_statements(&mut batch, session, backend, keeps_own);
    if !keeps_settings {
        restore_state(&mut batch, session, backend, previous, discards_plans);
    }
    let library = &backend.library;
    if is_other && library.is_uneventful() && (!keeps_settings || library.may_have(flag::TRACES)) {
        batch.execute(&mut backend.internal, InternalStatement::DiscardTraces, DISCARD_TRACES, &[]);
    }
    Handoff { batch, restores_settings: !keeps_settings }
}

/// The messages that discard the cached plans of a backend that stays with its client.
pub(super) fn discard_plans(session: &SessionState, backend: &mut BackendState) -> InternalBatch {
    let mut batch = InternalBatch::default();
    // As at a handoff, the client's statements are prepared again under their original settings.
    backend.library.shared.clear();
    close_statements(&mut batch, session, backend, false);
    batch.begin(&mut backend.internal);
    batch.execute(&mut backend.internal, InternalStatement::DiscardPlans, "DISCARD PLANS", &[]);
    batch.commit(&mut backend.internal);
    batch
}

/// Closes the prepared statements that the client cannot use.
fn close_statements(
    batch: &mut InternalBatch,
    session: &SessionState,
    backend: &mut BackendState,
    keeps_own: bool,
) {
    let shared = &mut backend.library.shared;
    backend.statements.retain(|name, loaded| {
        let is_kept = session.statements.get(name).is_some_and(|own| {
            keeps_own && *loaded == LoadedStatement::Statement(own.id)
                || shared.get_mut(name).is_some_and(|copy| copy.pass_to(own, loaded))
        });
        if !is_kept {
            batch.close(name);
        }
        is_kept
    });
    shared.retain(|name, _| backend.statements.contains_key(name));
    // Its reply also tells whether a terminated backend can have run the client's first batch.
    batch.close(b"");
}

fn restore_state(
    batch: &mut InternalBatch,
    session: &SessionState,
    backend: &mut BackendState,
    previous: PreviousClient,
    discards_plans: bool,
) {
    // The encoding comes first, because the other values are in it.
    let (encoding, others): (Vec<_>, Vec<_>) =
        session.settings.iter().partition(|(name, _)| name == b"client_encoding");
    let mut settings = encoding.into_iter().chain(others).chain(&session.custom_settings);
    let prepared = &mut backend.internal;
    batch.begin(prepared);
    if previous != PreviousClient::Unused {
        batch.execute(prepared, InternalStatement::ResetAll, "RESET ALL", &[]);
    } else if session.has_login_settings {
        batch.execute(prepared, InternalStatement::Once, RESET_LOGIN_SETTINGS, &[]);
    }
    if discards_plans {
        batch.execute(prepared, InternalStatement::DiscardPlans, "DISCARD PLANS", &[]);
    }
    if previous == PreviousClient::OtherClient && session.sets_temp_buffers {
        batch.execute(prepared, InternalStatement::Once, TEMP_BUFFERS_PROBE, &[]);
    }
    if previous == PreviousClient::OtherClient && !backend.library.is_uneventful() {
        batch.execute(prepared, InternalStatement::DiscardSequences, "DISCARD SEQUENCES", &[]);
        // Isolation does not depend on the allow-list.
        if backend.is_uninspected {
            batch.execute(prepared, InternalStatement::CloseAll, "CLOSE ALL", &[]);
            batch.execute(prepared, InternalStatement::UnlistenAll, "UNLISTEN *", &[]);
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
    } else if previous != PreviousClient::Unused && !backend.library.has_initial_role() {
        batch.execute(prepared, InternalStatement::ResetRole, RESET_ROLE_QUERY, &[]);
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
