//! Catalog scan that determines which kinds of session state are possible in a database.
//!
//! One scan finds the extensions that keep state which no reset can clear, and the names of the
//! custom settings that functions, views, policies, defaults and constraints use. It takes no lock
//! on any user table, and is repeated only after such an object has changed.

mod changes;
mod proof;
mod reach;
mod shared;
mod unseen_code;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_pgwire::quote;
use quorate_types::lock::MutexExt;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::inspect::begin_catalog_query;
use super::internal::{self, Error, InternalStatement, column};
use super::server::{ConnectionClass, PooledServer};
use super::session_state::BackendState;
use crate::message_stream::MessageStream;
use crate::session::relay::Row;
use crate::sql::stored_settings::{Effect, StoredSettings};

pub(super) use changes::ChangeWatch;
pub(super) use proof::{PendingVerdict, Proofs, release_after_lookup};
pub(super) use reach::array;
pub(crate) use shared::{DatabaseScans, ScanRegistry};
pub(crate) use unseen_code::UnseenCode;

/// How long an inspection waits for a scan on another connection before it runs its own.
const SCAN_WAIT_MAX: Duration = Duration::from_secs(3);

/// Extensions with C code whose session state is limited to settings and caches. Sorted.
pub(crate) const STATELESS_EXTENSIONS: &[&str] = &[
    "address_standardizer",
    "amcheck",
    "autoinc",
    "bloom",
    "btree_gin",
    "btree_gist",
    "citext",
    "cube",
    "dict_int",
    "dict_xsyn",
    "earthdistance",
    "file_fdw",
    "fuzzystrmatch",
    "h3",
    "hstore",
    "insert_username",
    "intarray",
    "ip4r",
    "lo",
    "ltree",
    "moddatetime",
    "pageinspect",
    "pg_buffercache",
    "pg_cron",
    "pg_freespacemap",
    "pg_prewarm",
    "pg_repack",
    "pg_stat_kcache",
    "pg_stat_statements",
    "pg_surgery",
    "pg_trgm",
    "pg_uuidv7",
    "pg_visibility",
    "pg_walinspect",
    "pgaudit",
    "pgcrypto",
    "pgrouting",
    "pgrowlocks",
    "pgstattuple",
    "plpgsql",
    "postgis",
    "postgis_raster",
    "postgis_sfcgal",
    "postgis_topology",
    "refint",
    "rum",
    "seg",
    "sslinfo",
    "tablefunc",
    "tcn",
    "tsm_system_rows",
    "tsm_system_time",
    "unaccent",
    "uuid-ossp",
    "vector",
    "xml2",
];

/// A role that may not read `pg_proc` gets a substitute for it.
const PG_PROC_PRIVILEGE_QUERY: &str = "SELECT WHERE has_table_privilege('pg_proc', 'SELECT')";
/// Has the columns of `pg_proc` that [`FINGERPRINT_QUERY`] needs. Replacing a function also
/// replaces its dependencies.
const FUNCTION_VERSIONS: &str =
    "pg_proc(oid, xmin) AS (SELECT objid, xmin FROM pg_depend WHERE classid = 1255)";

/// Query for the extensions and libraries with C code. Runs with `search_path = pg_catalog`.
const LIBRARIES_QUERY: &str = "
SELECT DISTINCT coalesce(e.extname::text, p.probin), coalesce(n.nspname::text, '')
  FROM pg_proc p
  LEFT JOIN pg_depend d ON d.classid = 'pg_proc'::regclass AND d.objid = p.oid AND d.deptype = 'e'
  LEFT JOIN pg_extension e ON e.oid = d.refobjid
  LEFT JOIN pg_namespace n ON n.oid = e.extnamespace
  WHERE p.oid >= 16384 AND p.prolang = 13";

/// Query for a value that changes with every object that the scan reads, except those of temporary
/// tables. It reads no definitions. Like every query of `pg_cast`, it avoids the index: see [`changes`].
const FINGERPRINT_QUERY: &str = "
SELECT concat(count(*), '/', sum(hashtext(version))) FROM (
  SELECT concat(oid, '/', xmin) FROM pg_proc WHERE oid >= 16384
  UNION ALL SELECT concat(oid, '/', xmin) FROM pg_operator WHERE oid >= 16384
  UNION ALL SELECT concat(oid, '/', xmin) FROM pg_cast WHERE oid::int8 >= 16384
  UNION ALL SELECT concat(oid, '/', xmin) FROM pg_type WHERE typtype = 'd'
  UNION ALL SELECT concat(oid, '/', xmin) FROM pg_event_trigger
  UNION ALL SELECT typname::text FROM ({shared_types}) shared
  UNION ALL SELECT concat(relname, '/', part.version) FROM (
    SELECT ev_class, xmin FROM pg_rewrite WHERE oid >= 16384
    UNION ALL SELECT polrelid, xmin FROM pg_policy
    UNION ALL SELECT adrelid, xmin FROM pg_attrdef
    UNION ALL SELECT conrelid, xmin FROM pg_constraint WHERE conbin IS NOT NULL
    UNION ALL SELECT indrelid, xmin FROM pg_index WHERE indexprs IS NOT NULL OR indpred IS NOT NULL
    UNION ALL SELECT tgrelid, xmin FROM pg_trigger
    UNION ALL SELECT inhparent, xmin FROM pg_inherits
  ) part(relation, version) LEFT JOIN pg_class c ON c.oid = relation WHERE relpersistence IS DISTINCT FROM 't'
) object(version)";

/// The notice of [`CatalogScan::connection_check`] for a session that has a dblink connection.
pub(super) const HAS_DBLINK: &str = "quorate_proxy: dblink";
/// Text of the notice by which a session reports that it has, or may have, a connection to a remote
/// server other than through dblink.
pub(super) const HAS_REMOTE: &str = "quorate_proxy: remote";

/// The extensions and custom settings through which a database's sessions can hold state, as found
/// by a catalog scan.
#[derive(Debug)]
pub(super) struct CatalogScan {
    pub(super) settings: Arc<StoredSettings>,
    fingerprint: Vec<Row>,
    /// Extensions and libraries that may keep state in a backend.
    pub(super) stateful: BTreeSet<String>,
    /// A `DO` block that raises a notice if the session has connections to remote servers.
    pub(super) connection_check: Option<String>,
}

impl CatalogScan {
    fn of_libraries(libraries: &[Row], stateless: &[String]) -> Self {
        let (mut checks, mut stateful) = (String::new(), BTreeSet::new());
        for row in libraries {
            let [name, schema] =
                [0, 1].map(|i| String::from_utf8_lossy(column(row, i)).into_owned());
            match remote_check(&name, &quote::identifier(&schema)) {
                _ if stateless.contains(&name) => {}
                Some(check) => checks.push_str(&check),
                None if STATELESS_EXTENSIONS.binary_search(&name.as_str()).is_ok() => {}
                None => _ = stateful.insert(name),
            }
        }
        let block = |checks| {
            format!(
                "DO {}",
                quote::literal(&format!("BEGIN SET LOCAL exit_on_error = off; {checks} END"))
            )
        };
        let connection_check = (!checks.is_empty()).then(|| block(checks));
        Self { settings: Arc::default(), fingerprint: Vec::new(), stateful, connection_check }
    }
}

#[derive(Debug, Clone)]
struct VerifiedScan {
    scan: Arc<CatalogScan>,
    /// The scan covers all DDL that was committed before this time.
    verified: Instant,
}

/// A pool's catalogs, by [`ConnectionClass::objects`]. Connections to a standby outlive the renaming
/// of their database, so a pool can have several databases of one name.
#[derive(Debug, Default)]
pub(super) struct PoolCatalogs(Mutex<BTreeMap<Vec<u8>, Arc<PoolCatalog>>>);

impl PoolCatalogs {
    pub(super) fn of(&self, class: &ConnectionClass) -> Arc<PoolCatalog> {
        let mut all = self.0.lock_unpoisoned();
        all.retain(|objects, catalog| *objects == class.objects || Arc::strong_count(catalog) > 1);
        all.entry(class.objects.clone()).or_default().clone()
    }
}

/// A pool's current scan and verdicts. Pools do not share them, because a standby can lag.
#[derive(Debug)]
pub(super) struct PoolCatalog {
    pub(super) proofs: Proofs,
    latest: Mutex<Option<VerifiedScan>>,
    scanning: Semaphore,
}

impl Default for PoolCatalog {
    fn default() -> Self {
        let (proofs, latest) = Default::default();
        Self { proofs, latest, scanning: Semaphore::new(1) }
    }
}

impl PoolCatalog {
    /// The latest scan, which may be outdated.
    pub(super) fn latest(&self) -> Option<Arc<CatalogScan>> {
        self.latest.lock_unpoisoned().as_ref().map(|latest| latest.scan.clone())
    }

    fn verified_since(&self, time: Instant) -> Option<Arc<CatalogScan>> {
        let latest = self.latest.lock_unpoisoned();
        latest.as_ref().filter(|latest| latest.verified >= time).map(|latest| latest.scan.clone())
    }
}

/// Returns a scan that covers the DDL which a backend has seen. The backend has been idle since
/// `idle_since`, and was checked for DDL after that if it can be. The caller sets the deadline.
pub(super) async fn current_scan(
    server: &mut PooledServer,
    idle_since: Instant,
    for_client: &mut Vec<u8>,
) -> Result<Arc<CatalogScan>, Error> {
    let watch = server.backend.changes.as_ref();
    let since = watch.map_or(idle_since, |watch| watch.quiet_since.min(idle_since));
    scan_since(server, since, for_client).await
}

/// Returns a scan that covers the DDL before `since`. Concurrent callers share the work.
pub(super) async fn scan_since(
    server: &mut PooledServer,
    since: Instant,
    for_client: &mut Vec<u8>,
) -> Result<Arc<CatalogScan>, Error> {
    let PooledServer { wire, backend, slot, epoch, catalog, keys, .. } = server;
    if let Some(scan) = catalog.verified_since(since) {
        return Ok(scan);
    }
    let _permit = timeout(SCAN_WAIT_MAX, catalog.scanning.acquire()).await;
    if let Some(scan) = catalog.verified_since(since) {
        return Ok(scan);
    }
    let (verified, previous) = (Instant::now(), catalog.latest());
    let scans = &slot.pool.group.scans;
    let scan = scans.scan(wire, backend, previous.clone(), for_client).await?;
    if epoch.is_some() && previous.as_ref().is_some_and(|old| !Arc::ptr_eq(old, &scan)) {
        scans.read_code_version(wire, backend, true, for_client).await?;
    }
    let caching = |scan: &CatalogScan| scan.settings.count_keys(&Effect::CachesTypes);
    // With an outdated password, a replacement terminates the sessions. Routine DDL, such as a new
    // caller or a partition with a trigger, must not do that.
    let needs_new_backends = previous.as_deref().is_some_and(|old| {
        caching(old) < caching(&scan)
            && (!keys.are_outdated() || scan.settings.has_new_caching_function(&old.settings))
    });
    if !scan.stateful.is_empty() && previous.is_none_or(|old| old.stateful != scan.stateful) {
        warn!(
            database = ?slot.pool.group.database,
            extensions = ?scan.stateful,
            "server connections are closed instead of shared, because these extensions may keep session state; \
             if they do not, list them in assume_stateless_extensions"
        );
    }
    let group = &slot.pool.group;
    let mut shared = group.stored_settings.lock_unpoisoned();
    if epoch.is_some() || shared.is_none() {
        *shared = Some(scan.settings.clone());
    }
    *catalog.latest.lock_unpoisoned() = Some(VerifiedScan { scan: scan.clone(), verified });
    drop(shared);
    // Any backend may have called such a function without being marked for it.
    if needs_new_backends && group.has_lacked_library.load(Ordering::Relaxed) {
        slot.pools.reconnect(&group.cluster, Some(&group.user), Some(&group.database));
    }
    Ok(scan)
}

/// Returns the rows of the last statement.
async fn query(
    wire: &mut MessageStream,
    backend: &mut BackendState,
    statements: &[&str],
    for_client: &mut Vec<u8>,
) -> Result<Vec<Row>, Error> {
    let mut batch = begin_catalog_query(&mut backend.internal);
    let mut command = 0;
    for sql in statements {
        command = batch.execute(&mut backend.internal, InternalStatement::Once, sql, &[]);
    }
    batch.commit(&mut backend.internal);
    Ok(internal::run(wire, backend, batch, for_client).await?.rows(command).to_vec())
}

/// Returns PL/pgSQL that checks for remote connections, if the extension can list them.
fn remote_check(extension: &str, schema: &str) -> Option<String> {
    let check = match extension {
        // The unnamed connection is not listed. An empty command finds it, and does nothing there.
        "dblink" => format!(
            "IF {schema}.dblink_get_connections() IS NULL THEN \
             PERFORM {schema}.dblink_exec(''::pg_catalog.text, false); END IF; \
             RAISE INFO '{HAS_DBLINK}'; EXCEPTION WHEN connection_does_not_exist THEN NULL;"
        ),
        "postgres_fdw" => format!(
            "IF EXISTS (SELECT FROM {schema}.postgres_fdw_get_connections()) THEN \
             RAISE INFO '{HAS_REMOTE}'; END IF; EXCEPTION"
        ),
        _ => return None,
    };
    Some(format!("BEGIN {check} WHEN OTHERS THEN RAISE INFO '{HAS_REMOTE}'; END;"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_extensions_count_as_stateful() {
        assert!(STATELESS_EXTENSIONS.is_sorted());
        let row = |columns: [&str; 2]| columns.map(|c| Some(c.as_bytes().to_vec())).to_vec();
        let rows = ["hstore", "plperl", "mine", "dblink"].map(|name| row([name, "a\"'b"])).to_vec();
        let catalog = CatalogScan::of_libraries(&rows, &["mine".to_owned()]);
        assert!(catalog.stateful.iter().eq(["plperl"]));
        assert!(
            catalog.connection_check.is_some_and(|sql| sql.contains("\"a\"\"''b\".dblink_exec"))
        );
    }
}
