//! Settings that functions, triggers and views have changed in a session with a dedicated
//! connection.
//!
//! The catalogs are read only when sessions move, once for each database. Before a planned move,
//! they tell which sessions must be asked for which settings. On the new server, they tell whether
//! the captured state is complete. If it may not be, the session is terminated.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_pgwire::error_response::ErrorResponse;
use quorate_pgwire::frames::message;
use quorate_pgwire::protocol::frontend;
use quorate_types::lock::MutexExt;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout};

use crate::auth::login::{self, LoginFailure};
use crate::message_stream::MessageStream;
use crate::session::relay::run_internal_query;
use crate::session::{DedicatedSession, MigrationState, ProxyPort, wait_for_epoch_end};
use crate::sql::setting_names::{COMPUTED_NAME, SettingNames};
use crate::sql::stored_settings::{self, PLANNER_SETTINGS, StoredSettings};

/// How long one scan serves the sessions that move to or from a server.
const SCAN_TTL: Duration = Duration::from_secs(5);
/// Maximum time for which the scan before a planned move delays a session.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(2);
/// Applies to the rest of the query string.
const SCAN_SETTINGS: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; \
    SET LOCAL search_path = pg_catalog, pg_temp; SET LOCAL jit = off; SET LOCAL statement_timeout = '10s'";

type SharedScan = Arc<OnceCell<Arc<StoredSettings>>>;
/// The epoch, the server's address and the database.
type ScanKey = (u64, String, String);

/// The recent catalog scans of a cluster.
#[derive(Debug, Default)]
pub(crate) struct RecentScans(Mutex<BTreeMap<ScanKey, (Instant, SharedScan)>>);

fn shared_scan(port: &ProxyPort, address: &str, migration: &MigrationState) -> SharedScan {
    let epoch = port.cluster.snapshot().cluster.epoch;
    let mut scans = port.cluster.recent_scans.0.lock_unpoisoned();
    scans.retain(|_, (started, _)| started.elapsed() < SCAN_TTL);
    let entry = scans.entry((epoch, address.to_owned(), migration.startup.database()));
    entry.or_insert_with(|| (Instant::now(), Arc::default())).1.clone()
}

fn unmovable(reason: &str) -> LoginFailure {
    ErrorResponse::primary_changed(format!("the session cannot be migrated: {reason}")).into()
}

async fn scan(server: &mut MessageStream) -> Result<Arc<StoredSettings>, LoginFailure> {
    for can_read_pg_proc in [true, false] {
        let sql = format!(
            "{SCAN_SETTINGS}; {PLANNER_SETTINGS}; {}\0",
            stored_settings::query(can_read_pg_proc)
        );
        let query = message(frontend::QUERY, sql.as_bytes());
        let rows = run_internal_query(server, &query, 1, &mut Vec::new()).await;
        if let Some(rows) = rows.map_err(login::server_lost)? {
            return Ok(Arc::new(StoredSettings::analyze(rows).await));
        }
    }
    Err(unmovable("could not read the catalogs to find the settings that functions have changed"))
}

/// Has the settings captured that stored code may have changed, while the session's server still
/// runs. If that fails, [`verify`] notices.
pub(super) async fn prepare_move(session: &mut DedicatedSession, port: &ProxyPort) {
    let is_idle = session.relay.is_idle();
    let (Some(migration), Some(tracker)) = (&session.migration, &mut session.relay.tracker) else {
        return;
    };
    let names = &mut tracker.names;
    if names.mentions.is_empty() {
        return;
    }
    let (address, shared) =
        (&session.backend.address, shared_scan(port, &session.backend.address, migration));
    let scanned = shared.get_or_try_init(async || {
        let server =
            port.connector.connect_as(address, &migration.startup, &migration.keys).await?;
        let login = login::reauthenticate(server, &migration.startup, &migration.keys);
        let mut server = login.await?.server;
        let stored = scan(&mut server).await;
        let _ = server.send(&message(frontend::TERMINATE, b"")).await;
        stored
    });
    let scanned = tokio::select! {
        scanned = timeout(PREPARE_TIMEOUT, scanned) => scanned,
        () = wait_for_epoch_end(&port.cluster, session.backend.epoch) => return,
    };
    let Ok(Ok(stored)) = scanned else { return };
    names.stored = Some(stored.clone());
    // The rest of an open transaction may still reach such code.
    session.relay.is_state_query_due |=
        !names.is_captured(stored) || !is_idle && stored.has_setters();
}

/// Checks on a session's new connection that none of its settings is lost. The caller sets the
/// deadline.
pub(super) async fn verify(
    port: &ProxyPort,
    (address, server): (&str, &mut MessageStream),
    migration: &MigrationState,
    names: &SettingNames,
) -> Result<(), LoginFailure> {
    if names.mentions.is_empty() {
        return Ok(());
    }
    let shared = shared_scan(port, address, migration);
    let stored = shared.get_or_try_init(|| scan(server)).await?;
    if stored.computes_name(&names.mentions) {
        return Err(unmovable(COMPUTED_NAME));
    }
    match names.is_captured(stored) {
        true => Ok(()),
        false => Err(unmovable("a function may have changed a setting that had not been captured")),
    }
}
