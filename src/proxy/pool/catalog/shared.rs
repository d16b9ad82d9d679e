//! Shares the scans of a database between its pools and its dedicated sessions, on all members.
//!
//! A standby that has replayed the same DDL has the same fingerprint, so a change of primary needs
//! no new scan.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use quorate_types::lock::MutexExt;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::unseen_code::UnseenCode;
use super::{
    CatalogScan, FINGERPRINT_QUERY, FUNCTION_VERSIONS, LIBRARIES_QUERY, PG_PROC_PRIVILEGE_QUERY,
    query,
};
use crate::auth::login::LoginFailure;
use crate::message_stream::MessageStream;
use crate::pool::internal::{self, Error, InternalBatch, column};
use crate::pool::library::load_for_stamp;
use crate::pool::session_state::BackendState;
use crate::recovery::{CodeVersion, VersionKind};
use crate::sql::stored_settings::{
    self, PG_PROC_SUBSTITUTE, PLANNER_SETTINGS, SHARED_TYPES_QUERY, StoredSettings,
};

/// The scans of the databases that have clients, by cluster and database.
#[derive(Debug)]
pub(crate) struct ScanRegistry {
    stateless_extensions: Arc<[String]>,
    databases: Mutex<BTreeMap<[String; 2], RegisteredDatabase>>,
}

#[derive(Debug, Default)]
struct RegisteredDatabase {
    scans: Weak<DatabaseScans>,
    /// Outlives the last client, so that short sessions do not each read it.
    code_version: Arc<CodeVersion>,
    unseen_code: Arc<UnseenCode>,
}

impl ScanRegistry {
    pub(in crate::pool) fn new(stateless_extensions: &[String]) -> Self {
        Self { stateless_extensions: stateless_extensions.into(), databases: Mutex::default() }
    }

    pub(crate) fn of(&self, cluster: &str, database: &str) -> Arc<DatabaseScans> {
        let (key, mut databases) =
            ([cluster, database].map(str::to_owned), self.databases.lock_unpoisoned());
        databases.get(&key).and_then(|known| known.scans.upgrade()).unwrap_or_else(|| {
            databases
                .retain(|_, old| old.scans.strong_count() > 0 || !old.code_version.is_due(false));
            let entry = databases.entry(key).or_default();
            let scans = Arc::new(DatabaseScans {
                stateless_extensions: self.stateless_extensions.clone(),
                latest: Mutex::default(),
                turn: Semaphore::new(1),
                last_turn: Mutex::default(),
                code_version: entry.code_version.clone(),
                unseen_code: entry.unseen_code.clone(),
            });
            entry.scans = Arc::downgrade(&scans);
            scans
        })
    }
}

#[derive(Debug)]
pub(crate) struct DatabaseScans {
    stateless_extensions: Arc<[String]>,
    latest: Mutex<Option<Arc<CatalogScan>>>,
    /// See [`Self::scan_once`].
    turn: Semaphore,
    /// When its last completed scan began.
    last_turn: Mutex<Option<Instant>>,
    pub(crate) code_version: Arc<CodeVersion>,
    pub(crate) unseen_code: Arc<UnseenCode>,
}

impl DatabaseScans {
    /// Runs one `scan` at a time, and omits it if another has begun and ended since this call. Any
    /// number of waiting sessions thus cost the server one connection and two scans.
    pub(crate) async fn scan_once(&self, scan: impl Future) {
        let requested = Instant::now();
        let _turn = self.turn.acquire().await;
        if *self.last_turn.lock_unpoisoned() <= Some(requested) {
            let started = Instant::now();
            scan.await;
            *self.last_turn.lock_unpoisoned() = Some(started);
        }
    }

    /// Returns the stored code of the latest scan, which may be outdated.
    pub(crate) fn latest_settings(&self) -> Option<Arc<StoredSettings>> {
        self.latest.lock_unpoisoned().as_ref().map(|scan| scan.settings.clone())
    }

    /// Updates [`Self::code_version`], unless the server refuses. The caller sets the deadline.
    pub(in crate::pool) async fn read_code_version(
        &self,
        wire: &mut MessageStream,
        backend: &mut BackendState,
        on_primary: bool,
        for_client: &mut Vec<u8>,
    ) -> Result<(), Error> {
        self.code_version.requested(on_primary);
        if on_primary && self.latest.lock_unpoisoned().is_none() {
            allow_refusal(self.unseen_code.update(wire, backend, None, for_client).await)?;
        }
        let read = async {
            if query(wire, backend, &[PG_PROC_PRIVILEGE_QUERY], for_client).await?.is_empty() {
                return Ok(());
            }
            let columns = VersionKind::ALL.map(VersionKind::expression).join(", ");
            let sql = format!("SELECT {columns} FROM {}", CodeVersion::source());
            for row in query(wire, backend, &[&sql], for_client).await? {
                for kind in VersionKind::ALL {
                    self.code_version.received(kind, column(&row, kind as usize));
                }
            }
            Ok(())
        };
        allow_refusal(read.await)
    }

    /// Updates [`Self::code_version`] if that is due, on a connection outside the pools. The caller
    /// sets the deadline.
    pub(crate) async fn refresh_code_version(
        &self,
        wire: &mut MessageStream,
        on_primary: bool,
    ) -> Result<(), LoginFailure> {
        if self.code_version.is_due(on_primary) {
            self.code_version.requested(on_primary);
            let (mut backend, ignored) = (BackendState::default(), &mut Vec::new());
            let read = async {
                if on_primary {
                    allow_refusal(query(wire, &mut backend, &[&load_for_stamp()], ignored).await)?;
                }
                self.read_code_version(wire, &mut backend, on_primary, ignored).await
            };
            let read = read.await;
            finish_unpooled(wire, backend, read).await?;
        }
        Ok(())
    }

    /// Returns a scan that matches a server's catalogs. `previous` is the last one that did. The
    /// caller sets the deadline.
    pub(super) async fn scan(
        &self,
        wire: &mut MessageStream,
        backend: &mut BackendState,
        previous: Option<Arc<CatalogScan>>,
        for_client: &mut Vec<u8>,
    ) -> Result<Arc<CatalogScan>, Error> {
        let is_readable =
            !query(wire, backend, &[PG_PROC_PRIVILEGE_QUERY], for_client).await?.is_empty();
        let with = |substitute: &str, sql: &str| match is_readable {
            true => sql.to_owned(),
            false => format!("WITH {substitute} {sql}"),
        };
        let stored = self.latest_settings();
        if stored.is_none() {
            self.unseen_code.expire();
        }
        allow_refusal(self.unseen_code.update(wire, backend, stored.as_deref(), for_client).await)?;
        let sql = with(FUNCTION_VERSIONS, FINGERPRINT_QUERY)
            .replace("{shared_types}", SHARED_TYPES_QUERY);
        let fingerprint = query(wire, backend, &[&sql], for_client).await?;
        let known = [self.latest.lock_unpoisoned().clone(), previous];
        if let Some(scan) = known.into_iter().flatten().find(|scan| scan.fingerprint == fingerprint)
        {
            return Ok(scan);
        }
        let sql = with(PG_PROC_SUBSTITUTE, LIBRARIES_QUERY);
        let libraries = query(wire, backend, &[&sql], for_client).await?;
        let scan = CatalogScan::of_libraries(&libraries, &self.stateless_extensions);
        let sql = stored_settings::query(is_readable);
        let code = query(wire, backend, &[PLANNER_SETTINGS, &sql], for_client).await?;
        let mut settings = StoredSettings::analyze(code, &scan.stateful).await;
        let mut latest = self.latest.lock_unpoisoned();
        latest.iter().for_each(|latest| settings.inherit(&latest.settings));
        let scan = CatalogScan { settings: Arc::new(settings), fingerprint, ..scan };
        Ok(latest.insert(Arc::new(scan)).clone())
    }

    /// Scans on a connection outside the pools, and leaves no statement there. `None` if the server
    /// refuses a query. The caller sets the deadline.
    pub(crate) async fn scan_unpooled(
        &self,
        wire: &mut MessageStream,
    ) -> Result<Option<Arc<StoredSettings>>, LoginFailure> {
        let mut backend = BackendState::default();
        let scanned = self.scan(wire, &mut backend, None, &mut Vec::new()).await;
        Ok(finish_unpooled(wire, backend, scanned).await?.map(|scan| scan.settings.clone()))
    }
}

fn allow_refusal<T>(result: Result<T, Error>) -> Result<(), Error> {
    match result {
        Ok(_) | Err(Error::Statement(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Closes the statements that have produced `result`. `None` if the server has refused one.
async fn finish_unpooled<T>(
    wire: &mut MessageStream,
    mut backend: BackendState,
    result: Result<T, Error>,
) -> Result<Option<T>, LoginFailure> {
    let closed = async {
        let (value, mut cleanup) = (result?, InternalBatch::default());
        backend.internal.take_names().for_each(|name| cleanup.close(name.as_bytes()));
        internal::run(wire, &mut backend, cleanup, &mut Vec::new()).await.map(|_| value)
    };
    match closed.await {
        Ok(value) => Ok(Some(value)),
        Err(Error::Statement(_)) => Ok(None),
        Err(Error::Connection(failure)) => Err(LoginFailure::TryNextServer(failure.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn waiting_sessions_share_the_next_scan() {
        let (scans, count) = (ScanRegistry::new(&[]).of("main", "shop"), Cell::new(0));
        let request = || {
            scans.scan_once(async {
                count.set(count.get() + 1);
                tokio::time::sleep(Duration::from_millis(1)).await;
            })
        };
        tokio::join!(request(), request(), request(), request());
        assert_eq!(count.get(), 2);
    }
}
