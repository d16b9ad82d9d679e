//! The commit guard's own connections to the primary, used to inspect backends and run barriers.

use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fmt, io};

use quorate_pgwire::frames::{HEADER_BYTES, message};
use quorate_pgwire::protocol::{backend, frontend};
use quorate_types::lock::MutexExt;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::auth::credentials::Credentials;
use crate::auth::local_catalog::IS_PRIMARY;
use crate::auth::login::{self, LoginSecret};
use crate::backend::connector::BackendConnector;
use crate::frontend::startup::{self, StartupMessage, StartupPacket};
use crate::message_stream::MessageStream;
use crate::pool::{Pools, UnpooledSlot};
use crate::routing::cluster::ClusterHandle;
use crate::session::ProxyPort;
use crate::session::registry::SessionRegistry;
use crate::session::relay::{Row, run_internal_query};

/// Timeout for logging in on one of the commit guard's own connections to the primary.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for looking up a backend in `pg_stat_activity`, including a login.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of connections that inspect backends of one cluster. When standbys fail, all
/// clients cancel at once.
const INSPECTING_MAX: usize = 2;

/// Settings of the commit guard's own connections to the primary. They override `ALTER ROLE ...
/// SET` and `ALTER DATABASE ... SET`.
const SETTINGS: [(&str, &str); 8] = [
    ("application_name", "hanode proxy"),
    ("search_path", "pg_catalog, pg_temp"),
    // Only the login role sees the wait events of its other sessions.
    ("role", "none"),
    ("statement_timeout", "0"),
    ("default_transaction_read_only", "off"),
    ("default_transaction_isolation", "read committed"),
    ("standard_conforming_strings", "on"),
    ("quote_all_identifiers", "off"),
];

#[derive(Debug)]
pub(super) struct SideConnection {
    pub(super) wire: MessageStream,
    _slot: Option<UnpooledSlot>,
}

/// Opens the commit guard's own connections to the primary, as one client's user.
pub(super) struct SideConnector {
    pub(super) cluster: Arc<ClusterHandle>,
    pub(super) backend_connector: Arc<BackendConnector>,
    pub(super) sessions: Arc<SessionRegistry>,
    pub(super) wait_timeout: Duration,
    /// Set for a client of a pooled port.
    pools: Option<Arc<Pools>>,
    user: String,
    database: String,
    keys: Option<Credentials>,
    /// Set when the server has asked for credentials that the proxy does not have. Retrying the
    /// login under the same conditions would only fill the server log.
    rejected_under: Mutex<Option<LoginConditions>>,
}

/// Another primary, or the keys of a newer login, can change the outcome of a login.
#[derive(Clone, Copy, PartialEq, Eq)]
struct LoginConditions {
    epoch: u64,
    last_login: Option<Instant>,
}

impl fmt::Debug for SideConnector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").field("user", &self.user).finish_non_exhaustive()
    }
}

impl SideConnector {
    pub(super) fn new(
        port: &ProxyPort,
        start: &StartupMessage,
        keys: Option<&Credentials>,
    ) -> Self {
        Self {
            cluster: port.cluster.clone(),
            backend_connector: port.connector.clone(),
            sessions: port.sessions.clone(),
            wait_timeout: port.wait_timeout,
            pools: port.pooling.as_ref().map(|pooling| pooling.pools.clone()),
            user: start.user.clone(),
            database: start.database(),
            keys: keys.cloned(),
            rejected_under: Mutex::default(),
        }
    }

    /// Whether the server has asked for credentials that the proxy does not have.
    pub(super) fn is_rejected(&self) -> bool {
        self.rejected_under.lock_unpoisoned().is_some()
    }

    fn conditions(&self) -> LoginConditions {
        let last_login = self.keys.as_ref().and_then(Credentials::last_login);
        LoginConditions { epoch: self.cluster.snapshot().cluster.epoch, last_login }
    }

    /// Logs in at `address` as the client's user. Without credentials that works only if the server
    /// asks for no password.
    pub(super) async fn connect(&self, address: &str) -> Option<SideConnection> {
        let now = self.conditions();
        self.rejected_under.lock_unpoisoned().take_if(|conditions| *conditions != now);
        if self.is_rejected() {
            return None;
        }
        timeout(LOGIN_TIMEOUT, self.log_in(address)).await.ok()?
    }

    async fn log_in(&self, address: &str) -> Option<SideConnection> {
        let identity = [("user", self.user.as_str()), ("database", self.database.as_str())];
        let packet = startup::encode_packet(&[&identity[..], &SETTINGS].concat());
        let Ok(StartupPacket::Startup(start)) = startup::parse(&packet) else { return None };
        let count =
            |pools| UnpooledSlot::for_commit_check(pools, &self.cluster.name, address, &start);
        let _slot = self.pools.as_ref().and_then(count);
        let (keys, conditions) = (self.keys.clone().unwrap_or_default(), self.conditions());
        let mut server = self.backend_connector.connect_as(address, &start, &keys).await.ok()?;
        if self.keys.is_some()
            && let Err(failure) = login::log_in(&mut server, &LoginSecret::Keys(keys)).await
        {
            // Other errors, such as too many connections, are transient.
            if failure.is_unauthorized() {
                *self.rejected_under.lock_unpoisoned() = Some(conditions);
            }
            return None;
        }
        loop {
            match server.read_message().await.ok()? {
                (backend::READY_FOR_QUERY, _) => {
                    return Some(SideConnection { wire: server, _slot });
                }
                (backend::ERROR_RESPONSE, _) => return None,
                (backend::AUTHENTICATION, request) if request[HEADER_BYTES..] != [0; 4] => {
                    *self.rejected_under.lock_unpoisoned() = Some(conditions);
                    return None;
                }
                _ => {}
            }
        }
    }
}

/// Activity of a backend, from `pg_stat_activity`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BackendActivity {
    /// Committed locally and waiting for synchronous standbys.
    WaitsForStandbys,
    /// The backend is idle, waiting for its next statement. It would ignore a cancel request.
    Idle,
    Running,
    Unknown,
}

impl BackendActivity {
    fn from_rows(rows: &[Row]) -> Self {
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

/// The connections shared by concurrent `pg_stat_activity` lookups on a cluster's primary. They
/// close when the last lookup ends.
#[derive(Debug)]
pub(super) struct SideConnections {
    permits: Semaphore,
    shared: Mutex<SharedConnections>,
}

#[derive(Debug, Default)]
struct SharedConnections {
    inspectors: usize,
    /// Idle connections keyed by epoch, user and database, least recently used first.
    idle: Vec<((u64, String, String), SideConnection)>,
}

impl Default for SideConnections {
    fn default() -> Self {
        Self { permits: Semaphore::new(INSPECTING_MAX), shared: Mutex::default() }
    }
}

/// Looks up backends of one primary in `pg_stat_activity`.
pub(super) struct BackendInspector<'a> {
    connector: &'a SideConnector,
    address: &'a str,
    epoch: u64,
}

impl<'a> BackendInspector<'a> {
    pub(super) fn new(connector: &'a SideConnector, address: &'a str, epoch: u64) -> Self {
        connector.cluster.replies.side_connections.shared.lock_unpoisoned().inspectors += 1;
        Self { connector, address, epoch }
    }

    pub(super) async fn activity(&self, pid: u32) -> BackendActivity {
        let sql = format!("SELECT state, wait_event FROM pg_stat_get_activity({pid})");
        match self.query_local_member(&sql).await {
            BackendActivity::Unknown => {
                match timeout(INSPECT_TIMEOUT, self.query_as_client(&sql)).await {
                    Ok(Ok(Some(rows))) => BackendActivity::from_rows(&rows),
                    _ => BackendActivity::Unknown,
                }
            }
            known => known,
        }
    }

    /// Looks up a backend's activity over the proxy's superuser connection to the local server. The
    /// query returns rows only if that server is the expected primary. Its timeline ID alone does not
    /// show that, because a manually promoted standby takes the ID of the next epoch.
    async fn query_local_member(&self, sql: &str) -> BackendActivity {
        let Some(local) = &self.connector.cluster.verifiers else {
            return BackendActivity::Unknown;
        };
        let sql = format!(
            "{sql} WHERE CASE WHEN {IS_PRIMARY} \
             THEN pg_walfile_name(pg_current_wal_lsn()) LIKE '{:08X}%' END",
            self.epoch
        );
        local
            .query(sql)
            .await
            .map_or(BackendActivity::Unknown, |rows| BackendActivity::from_rows(&rows))
    }

    pub(super) async fn query_as_client(&self, sql: &str) -> io::Result<Option<Vec<Row>>> {
        let connections = &self.connector.cluster.replies.side_connections;
        let _permit = connections.permits.acquire().await.map_err(io::Error::other)?;
        let owner = (self.epoch, self.connector.user.clone(), self.connector.database.clone());
        let idle = {
            let idle = &mut connections.shared.lock_unpoisoned().idle;
            idle.iter().position(|(known, _)| *known == owner).map(|i| idle.remove(i).1)
        };
        let mut server = match idle {
            Some(server) => server,
            None => {
                self.connector.connect(self.address).await.ok_or(io::ErrorKind::NotConnected)?
            }
        };
        let query = message(frontend::QUERY, format!("{sql}\0").as_bytes());
        let rows = run_internal_query(&mut server.wire, &query, 1, &mut Vec::new()).await?;
        let idle = &mut connections.shared.lock_unpoisoned().idle;
        if idle.len() == INSPECTING_MAX {
            idle.remove(0);
        }
        idle.push((owner, server));
        Ok(rows)
    }
}

impl Drop for BackendInspector<'_> {
    fn drop(&mut self) {
        let mut shared = self.connector.cluster.replies.side_connections.shared.lock_unpoisoned();
        shared.inspectors -= 1;
        if shared.inspectors == 0 {
            shared.idle.clear();
        }
    }
}
