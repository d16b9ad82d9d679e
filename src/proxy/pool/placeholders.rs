//! Keeps one client's custom settings from showing in another client's session.
//!
//! Once a backend has seen a custom setting, it reads as an empty string instead of NULL, and no
//! reset undoes that. Such a backend only goes to clients that have the setting themselves.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_types::lock::MutexExt;

use super::group::PoolGroup;
use super::internal::{self, Error, InternalBatch, InternalStatement};
use super::server::PooledServer;
use super::session_state::{SessionState, SettingValues};
use crate::reasons::DiscardReason;
use crate::sql::setting_names::NAMES_MAX;

const DEFINED_QUERY: &str = "SELECT n FROM pg_catalog.unnest(pg_catalog.string_to_array($1, ',')) n \
    WHERE pg_catalog.current_setting(n, true) IS NOT NULL";

/// The custom settings that have a value in a backend.
#[derive(Debug, Default)]
pub(super) struct Placeholders {
    /// Those known to come from the configuration or the startup message.
    initial: BTreeSet<String>,
    /// Those that its clients have created.
    pub(super) created: BTreeSet<String>,
}

/// Records the custom settings that an inspection has found. With `has_computed` there may be
/// others, so the backend suits no other client.
pub(super) fn record(
    server: &mut PooledServer,
    session: &mut SessionState,
    group: &PoolGroup,
    found: &SettingValues,
    has_computed: bool,
) {
    server.taint = server.taint.or(has_computed.then_some(DiscardReason::CustomSetting));
    let Placeholders { initial, created } = &mut server.backend.placeholders;
    let names = found.iter().filter_map(|(name, _)| str::from_utf8(name).ok());
    let names = names.filter(|name| !name.starts_with("quorate."));
    for name in names {
        if !session.placeholders.contains(name) {
            Arc::make_mut(&mut session.placeholders).insert(name.to_owned());
        }
        if !initial.contains(name) && !created.contains(name) {
            created.insert(name.to_owned());
            let mut known = group.placeholders.lock_unpoisoned();
            if known.len() < NAMES_MAX && name.is_ascii() {
                known.insert(name.to_owned());
            }
        }
    }
}

/// Asks an unused backend which of the pool's custom settings every session has. The caller sets
/// the deadline.
pub(super) async fn read_initial(
    server: &mut PooledServer,
    group: &PoolGroup,
) -> Result<(), Error> {
    let names = Vec::from_iter(group.placeholders.lock_unpoisoned().iter().cloned()).join(",");
    if names.is_empty() {
        return Ok(());
    }
    let (mut batch, prepared) = (InternalBatch::default(), &mut server.backend.internal);
    batch.begin(prepared);
    let query =
        batch.execute(prepared, InternalStatement::Once, DEFINED_QUERY, &[names.as_bytes()]);
    batch.commit(prepared);
    let results =
        internal::run(&mut server.wire, &mut server.backend, batch, &mut Vec::new()).await?;
    let name = |row| String::from_utf8_lossy(internal::column(row, 0)).into_owned();
    server.backend.placeholders.initial = results.rows(query).iter().map(name).collect();
    Ok(())
}

/// Records the custom settings that a handoff creates in a backend.
pub(super) fn record_restored(server: &mut PooledServer, session: &SessionState) {
    let Placeholders { initial, created } = &mut server.backend.placeholders;
    for name in session.placeholders.difference(initial) {
        if !created.contains(name) {
            created.insert(name.clone());
        }
    }
}
