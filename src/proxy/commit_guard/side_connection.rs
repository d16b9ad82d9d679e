//! The commit guard's own connections to the primary, used to inspect backends and run barriers.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_pgwire::frames::{HEAD, message};
use quorate_pgwire::protocol::{backend, frontend};
use quorate_pgwire::refusal::field;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::login::{self, Failure, Secret};
use crate::opening::{self, Opening, Start};
use crate::place::Place;
use crate::reach::Reach;
use crate::relay::{Row, ask};
use crate::scram::Keys;
use crate::session::Port;
use crate::sessions::{Sessions, lock};
use crate::wire::Wire;

/// Time limit for a login.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for one inspection, including a login.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of connections that inspect backends of one cluster. When standbys fail, all clients cancel at once.
const INSPECTING_MAX: usize = 2;

/// Settings of a side connection. They override `ALTER ROLE ... SET` and `ALTER DATABASE ... SET`.
const SETTINGS: [(&str, &str); 6] = [
    ("application_name", "hanode proxy"),
    ("search_path", "pg_catalog, pg_temp"),
    // Only the login role sees the wait events of its other sessions.
    ("role", "none"),
    ("statement_timeout", "0"),
    ("default_transaction_read_only", "off"),
    ("default_transaction_isolation", "read committed"),
];

/// Opens connections as one client's user.
pub(super) struct Connector {
    pub(super) place: Arc<Place>,
    pub(super) reach: Arc<Reach>,
    pub(super) sessions: Arc<Sessions>,
    pub(super) wait: Duration,
    user: String,
    database: String,
    keys: Option<Keys>,
    /// The server wants credentials that the proxy does not have. Retries would only fill the server log.
    is_rejected: AtomicBool,
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").field("user", &self.user).finish_non_exhaustive()
    }
}

impl Connector {
    pub(super) fn new(port: &Port, start: &Start, keys: Option<&Keys>) -> Self {
        Self {
            place: port.place.clone(),
            reach: port.reach.clone(),
            sessions: port.sessions.clone(),
            wait: port.wait,
            user: start.user.clone(),
            database: start.database(),
            keys: keys.cloned(),
            is_rejected: AtomicBool::new(false),
        }
    }

    /// Logs in. Without keys that works only if the server asks for no password.
    pub(super) async fn connect(&self, address: &str) -> Option<Wire> {
        if self.is_rejected.load(Ordering::Relaxed) {
            return None;
        }
        timeout(LOGIN_TIMEOUT, self.log_in(address)).await.ok()?
    }

    async fn log_in(&self, address: &str) -> Option<Wire> {
        let identity = [("user", self.user.as_str()), ("database", self.database.as_str())];
        let packet = opening::packet(&[&identity[..], &SETTINGS].concat());
        let Ok(Opening::Start(start)) = opening::read(&packet) else { return None };
        let mut server = self.reach.begin(address, &start).await.ok()?;
        if let Some(keys) = &self.keys
            && let Err(failure) = login::log_in(&mut server, &Secret::Keys(keys.clone())).await
        {
            // Class 28 is "invalid authorization". Other errors, such as too many connections, are
            // transient.
            if let Failure::Words(error) = failure
                && field(&error[HEAD..], b'C').is_some_and(|code| code.starts_with("28"))
            {
                self.is_rejected.store(true, Ordering::Relaxed);
            }
            return None;
        }
        loop {
            match server.message().await.ok()? {
                (backend::READY_FOR_QUERY, _) => return Some(server),
                (backend::ERROR_RESPONSE, _) => return None,
                (backend::AUTHENTICATION, request) if request[HEAD..] != [0; 4] => {
                    self.is_rejected.store(true, Ordering::Relaxed);
                    return None;
                }
                _ => {}
            }
        }
    }
}

/// Activity of a backend, from `pg_stat_activity`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Activity {
    /// Committed locally and waiting for synchronous standbys.
    WaitsForStandbys,
    /// Waiting for the next statement. A cancel request would be ignored.
    Idle,
    Running,
    Unknown,
}

impl Activity {
    fn read(rows: &[Row]) -> Self {
        let Some([state, wait_event]) = rows.first().map(Vec::as_slice) else {
            return Self::Unknown;
        };
        match (state.as_deref(), wait_event.as_deref()) {
            (_, Some(b"SyncRep")) => Self::WaitsForStandbys,
            (Some(state), Some(b"ClientRead")) if state.starts_with(b"idle") => Self::Idle,
            (Some(_), _) => Self::Running,
            (None, _) => Self::Unknown,
        }
    }
}

/// The connections that concurrent inspections of a cluster share. They close when the last inspection ends.
#[derive(Debug)]
pub(super) struct SideConnections {
    permits: Semaphore,
    shared: Mutex<SharedConnections>,
}

#[derive(Debug, Default)]
struct SharedConnections {
    inspectors: usize,
    /// Idle connections keyed by epoch and user, least recently used first.
    idle: Vec<((u64, String), Wire)>,
}

impl Default for SideConnections {
    fn default() -> Self {
        Self { permits: Semaphore::new(INSPECTING_MAX), shared: Mutex::default() }
    }
}

/// Looks up backends of one primary in `pg_stat_activity`.
pub(super) struct Inspector<'a> {
    connector: &'a Connector,
    address: &'a str,
    epoch: u64,
}

impl<'a> Inspector<'a> {
    pub(super) fn new(connector: &'a Connector, address: &'a str, epoch: u64) -> Self {
        lock(&connector.place.replies.side_connections.shared).inspectors += 1;
        Self { connector, address, epoch }
    }

    pub(super) async fn activity(&self, pid: u32) -> Activity {
        let sql = format!("SELECT state, wait_event FROM pg_stat_get_activity({pid})");
        match self.ask_local_member(&sql).await {
            Activity::Unknown => match timeout(INSPECT_TIMEOUT, self.ask_as_client(&sql)).await {
                Ok(Some(rows)) => Activity::read(&rows),
                _ => Activity::Unknown,
            },
            known => known,
        }
    }

    /// Uses the proxy's superuser connection, if the local member is this primary: an epoch is a timeline ID.
    async fn ask_local_member(&self, sql: &str) -> Activity {
        let Some(local) = &self.connector.place.verifiers else { return Activity::Unknown };
        let sql = format!(
            "{sql} WHERE CASE WHEN NOT pg_is_in_recovery() \
             THEN pg_walfile_name(pg_current_wal_lsn()) LIKE '{:08X}%' END",
            self.epoch
        );
        local.query(sql).await.map_or(Activity::Unknown, |rows| Activity::read(&rows))
    }

    async fn ask_as_client(&self, sql: &str) -> Option<Vec<Row>> {
        let connections = &self.connector.place.replies.side_connections;
        let _permit = connections.permits.acquire().await.ok()?;
        let owner = (self.epoch, self.connector.user.clone());
        let idle = {
            let idle = &mut lock(&connections.shared).idle;
            idle.iter().position(|(known, _)| *known == owner).map(|i| idle.remove(i).1)
        };
        let mut server = match idle {
            Some(server) => server,
            None => self.connector.connect(self.address).await?,
        };
        let query = message(frontend::QUERY, format!("{sql}\0").as_bytes());
        let rows = ask(&mut server, &query, 1, &mut Vec::new()).await.ok()?;
        let idle = &mut lock(&connections.shared).idle;
        if idle.len() == INSPECTING_MAX {
            idle.remove(0);
        }
        idle.push((owner, server));
        rows
    }
}

impl Drop for Inspector<'_> {
    fn drop(&mut self) {
        let mut shared = lock(&self.connector.place.replies.side_connections.shared);
        shared.inspectors -= 1;
        if shared.inspectors == 0 {
            shared.idle.clear();
        }
    }
}
