//! Shares the scans of a database between its pools and its dedicated sessions, on all members.
//!
//! A standby that has replayed the same DDL has the same fingerprint, so a change of primary needs
//! no new scan.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use quorate_types::lock::MutexExt;

use super::{
    CatalogScan, FINGERPRINT_QUERY, FUNCTION_VERSIONS, LIBRARIES_QUERY, PG_PROC_PRIVILEGE_QUERY,
    query,
};
use crate::auth::login::LoginFailure;
use crate::message_stream::MessageStream;
use crate::pool::internal::{self, Error, InternalBatch};
use crate::pool::session_state::BackendState;
use crate::sql::stored_settings::{self, PG_PROC_SUBSTITUTE, PLANNER_SETTINGS, StoredSettings};

/// The scans of the databases that have clients, by cluster and database.
#[derive(Debug)]
pub(crate) struct ScanRegistry {
    stateless_extensions: Arc<[String]>,
    databases: Mutex<BTreeMap<[String; 2], Weak<DatabaseScans>>>,
}

impl ScanRegistry {
    pub(in crate::pool) fn new(stateless_extensions: &[String]) -> Self {
        Self { stateless_extensions: stateless_extensions.into(), databases: Mutex::default() }
    }

    pub(crate) fn of(&self, cluster: &str, database: &str) -> Arc<DatabaseScans> {
        let (key, mut databases) =
            ([cluster, database].map(str::to_owned), self.databases.lock_unpoisoned());
        databases.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let stateless_extensions = self.stateless_extensions.clone();
            let scans = Arc::new(DatabaseScans { stateless_extensions, latest: Mutex::default() });
            databases.retain(|_, scans| scans.strong_count() > 0);
            databases.insert(key, Arc::downgrade(&scans));
            scans
        })
    }
}

#[derive(Debug)]
pub(crate) struct DatabaseScans {
    stateless_extensions: Arc<[String]>,
    latest: Mutex<Option<Arc<CatalogScan>>>,
}

impl DatabaseScans {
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
        let sql = with(FUNCTION_VERSIONS, FINGERPRINT_QUERY);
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
        let (mut backend, mut ignored) = (BackendState::default(), Vec::new());
        let scanned = async {
            let scan = self.scan(wire, &mut backend, None, &mut ignored).await?;
            let mut cleanup = InternalBatch::default();
            backend.internal.take_names().for_each(|name| cleanup.close(name.as_bytes()));
            internal::run(wire, &mut backend, cleanup, &mut ignored).await.map(|_| scan)
        };
        match scanned.await {
            Ok(scan) => Ok(Some(scan.settings.clone())),
            Err(Error::Statement(_)) => Ok(None),
            Err(Error::Connection(failure)) => {
                Err(LoginFailure::TryNextServer(failure.to_string()))
            }
        }
    }
}
