//! State that functions, triggers and views have created in a session with a dedicated connection.
//!
//! Before a planned move, the catalogs tell which sessions must be asked for which settings. On the
//! new server, they tell whether the captured state is complete. If it may not be, the session is
//! terminated. Each database is scanned in the background, so a move usually only compares the
//! fingerprint, and also knows the code that has been dropped since.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use quorate_pgwire::error_response::ErrorResponse;
use quorate_pgwire::frames::message;
use quorate_pgwire::protocol::frontend;
use quorate_types::lock::MutexExt;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout};

use crate::auth::credentials::Credentials;
use crate::auth::login::{LoginFailure, ServerRole};
use crate::backend::connector::BackendConnector;
use crate::frontend::startup::StartupMessage;
use crate::message_stream::MessageStream;
use crate::pool::{DatabaseScans, UnseenCode};
use crate::routing::cluster::ClusterHandle;
use crate::session::{DedicatedSession, MigrationState, ProxyPort, wait_for_epoch_end};
use crate::sql::session_tracker::SEEDED;
use crate::sql::setting_names::{COMPUTED_NAME, SettingNames};
use crate::sql::statement_effects::BOUND_TO_BACKEND;
use crate::sql::stored_settings::{Effect, StoredSettings};

/// How long one scan serves the sessions that move to or from a server.
const SCAN_TTL: Duration = Duration::from_secs(5);
/// Maximum time for which the scan before a planned move delays a session.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time for which a session on a standby waits for a scan of the primary.
const PRIMARY_SCAN_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval of the background scans of a database, and their timeout.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

type SharedScan = Arc<OnceCell<Arc<StoredSettings>>>;
/// The epoch, the server's address and the database.
type ScanKey = (u64, String, String);

/// The recent catalog scans of a cluster.
#[derive(Debug, Default)]
pub(crate) struct RecentScans {
    moves: Mutex<BTreeMap<ScanKey, (Instant, SharedScan)>>,
    /// The sessions of each database that is scanned in the background.
    scanners: Mutex<BTreeMap<String, Vec<Weak<Scanner>>>>,
}

fn shared_scan(port: &ProxyPort, address: &str, migration: &MigrationState) -> SharedScan {
    let epoch = port.cluster.snapshot().cluster.epoch;
    let mut scans = port.cluster.recent_scans.moves.lock_unpoisoned();
    scans.retain(|_, (started, _)| started.elapsed() < SCAN_TTL);
    let entry = scans.entry((epoch, address.to_owned(), migration.startup.database()));
    entry.or_insert_with(|| (Instant::now(), Arc::default())).1.clone()
}

fn unmovable(reason: &str) -> LoginFailure {
    ErrorResponse::primary_changed(format!("the session cannot be migrated: {reason}")).into()
}

/// Scans a database with the login of one of its sessions.
#[derive(Debug)]
pub(super) struct Scanner {
    pub(super) scans: Arc<DatabaseScans>,
    startup: StartupMessage,
    keys: Credentials,
    logged_in: Instant,
}

impl Scanner {
    /// Offers a session's login for the background scans, until the result is dropped.
    pub(super) fn register(
        port: &ProxyPort,
        startup: &StartupMessage,
        keys: &Credentials,
        is_on_standby: bool,
    ) -> Arc<Self> {
        let scans = port.scans.of(&port.cluster.name, &startup.database());
        let scanner = Arc::new(Self {
            scans,
            startup: startup.clone(),
            keys: keys.clone(),
            logged_in: Instant::now(),
        });
        let mut all = port.cluster.recent_scans.scanners.lock_unpoisoned();
        let scanners = all.entry(startup.database()).or_insert_with_key(|database| {
            // Only a login at the primary takes the first census of the code.
            let is_due = is_on_standby && scanner.scans.latest_settings().is_none();
            let (cluster, connector) = (port.cluster.clone(), port.connector.clone());
            tokio::spawn(refresh(cluster, connector, database.clone(), is_due));
            Vec::new()
        });
        if scanners.len() == scanners.capacity() {
            scanners.retain(|scanner| scanner.strong_count() > 0);
            scanners.reserve(scanners.len());
        }
        scanners.push(Arc::downgrade(&scanner));
        scanner
    }

    async fn scan(&self, server: &mut MessageStream) -> Result<Arc<StoredSettings>, LoginFailure> {
        let reason = "could not read the catalogs to find the state that functions have changed";
        self.scans.scan_unpooled(server).await?.ok_or_else(|| unmovable(reason))
    }

    async fn connect_and_scan(
        &self,
        connector: &BackendConnector,
        address: &str,
        reads_code_version: bool,
    ) -> Result<Arc<StoredSettings>, LoginFailure> {
        let mut server = connector.log_in(address, &self.startup, &self.keys).await?.server;
        let stored = self.scan(&mut server).await;
        if reads_code_version {
            self.scans.refresh_code_version(&mut server, true).await?;
        }
        let _ = server.send(&message(frontend::TERMINATE, b"")).await;
        stored
    }

    /// Looks for [`UnseenCode`], which a scan of a standby cannot notice. A reader must be able to
    /// move without a primary, so a failure is ignored.
    async fn scan_primary(&self, port: &ProxyPort) {
        let routes = port.cluster.snapshot();
        if let Some(primary) = routes.primary() {
            let scan = Box::pin(self.connect_and_scan(&port.connector, &primary.address, false));
            let _ = timeout(PRIMARY_SCAN_TIMEOUT, self.scans.scan_once(scan)).await;
        }
    }
}

/// Keeps the scan of a database current while it has sessions. With `is_due`, it begins at once.
async fn refresh(
    cluster: Arc<ClusterHandle>,
    connector: Arc<BackendConnector>,
    database: String,
    mut is_due: bool,
) {
    let mut refused = Weak::new();
    loop {
        let has_waited = !std::mem::take(&mut is_due);
        if has_waited {
            sleep(REFRESH_INTERVAL).await;
        }
        let newest = {
            let mut all = cluster.recent_scans.scanners.lock_unpoisoned();
            match all.get(&database).into_iter().flatten().rev().find_map(Weak::upgrade) {
                Some(newest) => newest,
                None => return drop(all.remove(&database)),
            }
        };
        // Repeating a refused password could lock the account.
        let is_usable = !newest.keys.are_outdated() && refused.as_ptr() != Arc::as_ptr(&newest);
        let routes = cluster.snapshot();
        let Some(primary) = routes.primary().filter(|_| is_usable) else { continue };
        let scan = newest.connect_and_scan(&connector, &primary.address, has_waited);
        let scanned = timeout(REFRESH_INTERVAL, scan);
        if matches!(scanned.await, Ok(Err(failure)) if failure.is_unauthorized()) {
            refused = Arc::downgrade(&newest);
        }
    }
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
    let (scanner, is_on_standby) = (&migration.scanner, session.backend.epoch.is_none());
    let scanned = shared.get_or_try_init(|| async move {
        // After any scan, the code that the first census has listed counts as examined.
        if is_on_standby && scanner.scans.latest_settings().is_none() {
            scanner.scan_primary(port).await;
        }
        scanner.connect_and_scan(&port.connector, address, false).await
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
    (address, role, server): (&str, ServerRole, &mut MessageStream),
    migration: &MigrationState,
    names: &SettingNames,
) -> Result<(), LoginFailure> {
    if names.mentions.is_empty() {
        return Ok(());
    }
    if role == ServerRole::Standby {
        migration.scanner.scan_primary(port).await;
    }
    // An earlier scan of a standby may lack DDL that the session has seen since.
    let shared = match role {
        ServerRole::Standby => SharedScan::default(),
        _ => shared_scan(port, address, migration),
    };
    let stored = shared.get_or_try_init(|| migration.scanner.scan(server)).await?;
    if migration.scanner.scans.unseen_code.existed_after(migration.scanner.logged_in) {
        return Err(unmovable(UnseenCode::REASON));
    }
    if stored.computes_name(&names.mentions) {
        return Err(unmovable(COMPUTED_NAME));
    }
    if stored.had_ever(&Effect::BindsBackend, &names.mentions) {
        return Err(unmovable(BOUND_TO_BACKEND));
    }
    if stored.had_ever(&Effect::Seeds, &names.mentions) {
        return Err(unmovable(SEEDED));
    }
    match names.is_captured(stored) {
        true => Ok(()),
        false => {
            Err(unmovable("a function may have changed session state that had not been captured"))
        }
    }
}
