//! Catalog scan that determines which kinds of session state are possible in a database.
//!
//! One scan finds the extensions that keep state which no reset can clear, and the names of the
//! custom settings that functions, views, policies, defaults and constraints use. It takes no lock
//! on any user table.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_pgwire::quote;
use tokio::time::Instant;

use super::internal::column;
use crate::session::relay::Row;
use crate::sql::setting_names::custom_name;

/// The catalog scan for possible session state is repeated after this multiple of its own duration,
/// which bounds its share of a connection's time.
const SCAN_INTERVAL_FACTOR: u32 = 100;
/// Maximum interval between catalog scans, and thus the longest time to notice a function that was
/// replaced through another port.
const SCAN_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// Maximum number of custom setting names that the pool collects from a database's catalogs.
const NAMES_MAX: usize = 1000;

/// Extensions with C code whose session state is limited to settings and caches. Sorted.
const STATELESS_EXTENSIONS: &[&str] = &[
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
    "hll",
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

/// Query for the extensions and custom settings through which a database's sessions can hold state.
/// Runs with `search_path = pg_catalog`. Functions 2077 and 3294 are `current_setting`, and 2078 is
/// `set_config`.
pub(super) const SCAN_QUERY: &str = r#"
WITH tree(nodes) AS (
  SELECT concat(polqual, polwithcheck) FROM pg_policy
  UNION ALL SELECT ev_action::text FROM pg_rewrite WHERE oid >= 16384
  UNION ALL SELECT adbin::text FROM pg_attrdef
  UNION ALL SELECT conbin::text FROM pg_constraint WHERE oid >= 16384 AND conbin IS NOT NULL
  UNION ALL SELECT to_jsonb(p) ->> 'prosqlbody' FROM pg_proc p WHERE oid >= 16384 AND prosrc = ''
), source(code) AS (
  SELECT prosrc FROM pg_proc WHERE oid >= 16384 AND prolang NOT IN (12, 13)
)
SELECT 'library', coalesce(e.extname::text, p.probin), coalesce(n.nspname::text, '')
  FROM pg_proc p
  LEFT JOIN pg_depend d ON d.classid = 'pg_proc'::regclass AND d.objid = p.oid AND d.deptype = 'e'
  LEFT JOIN pg_extension e ON e.oid = d.refobjid
  LEFT JOIN pg_namespace n ON n.oid = e.extnamespace
  WHERE p.oid >= 16384 AND p.prolang = 13
UNION SELECT 'name', replace(coalesce(m[1], m[2]), '"', ''), '' FROM source, regexp_matches(code,
  $r$(?:set_config|current_setting)\s*\(\s*'+([\w$]+\.[\w$.]+)|\mset\s+(?:session\s+)?("?\w+"?\.[\w."]+)$r$,
  'gi') m
UNION SELECT 'constant', m[1], '' FROM tree, regexp_matches(nodes,
  $r$:funcid (?:2077|2078|3294) [^[]*\[ ([-0-9 ]*) \]$r$, 'g') m
UNION SELECT 'setter', '', '' FROM source WHERE code ~* $r$set_config|\mset\s+(session\s+)?"?\w+"?\.$r$
UNION SELECT 'setter', '', '' FROM tree WHERE strpos(nodes, ':funcid 2078 ') > 0"#;

/// The notice of [`CatalogScan::connection_check`] for a session that has a dblink connection.
pub(super) const HAS_DBLINK: &str = "quorate_proxy: dblink";
/// Text of the notice by which a session reports that it has, or may have, a connection to a remote
/// server other than through dblink.
pub(super) const HAS_REMOTE: &str = "quorate_proxy: remote";

/// The extensions and custom settings through which a database's sessions can hold state, as found
/// by a catalog scan.
#[derive(Debug)]
pub(super) struct CatalogScan {
    /// Fingerprint of the database's extensions and newest function, used to detect that the
    /// catalog scan is outdated.
    version: Vec<u8>,
    scanned: Instant,
    valid_for: Duration,
    pub(super) setting_names: BTreeSet<String>,
    /// Whether any code stored in the database changes a custom configuration parameter, which is
    /// then session state.
    pub(super) has_setters: bool,
    /// Extensions and libraries that may keep state in a backend.
    pub(super) stateful: BTreeSet<String>,
    /// A `DO` block that raises a notice if the session has connections to remote servers.
    pub(super) connection_check: Option<String>,
}

impl CatalogScan {
    pub(super) fn new(
        rows: &[Row],
        version: &[u8],
        started: Instant,
        stateless: &[String],
    ) -> Self {
        let valid_for = SCAN_INTERVAL_MAX.min(started.elapsed() * SCAN_INTERVAL_FACTOR);
        let (mut setting_names, mut stateful) = (BTreeSet::new(), BTreeSet::new());
        let (mut checks, mut has_setters) = (String::new(), false);
        for row in rows {
            let text = |index| String::from_utf8_lossy(column(row, index)).into_owned();
            match (column(row, 0), text(1)) {
                (b"library", name) if stateless.contains(&name) => {}
                (b"library", name) => match remote_check(&name, &quote::identifier(&text(2))) {
                    Some(check) => checks.push_str(&check),
                    None if STATELESS_EXTENSIONS.binary_search(&name.as_str()).is_ok() => {}
                    None => _ = stateful.insert(name),
                },
                (b"setter", _) => has_setters = true,
                _ if setting_names.len() >= NAMES_MAX => {}
                (b"name", name) => setting_names.extend(custom_name(name.as_bytes())),
                (_, constant) => setting_names.extend(constant_name(&constant)),
            }
        }
        let block = |checks| format!("DO {}", quote::literal(&format!("BEGIN {checks} END")));
        let connection_check = (!checks.is_empty()).then(|| block(checks));
        Self {
            version: version.to_vec(),
            scanned: started,
            valid_for,
            setting_names,
            has_setters,
            stateful,
            connection_check,
        }
    }

    /// Checks whether the scan is still valid for catalog `version`, given that the last known DDL
    /// ran at `changed`.
    pub(super) fn is_current(&self, version: &[u8], changed: Option<Instant>) -> bool {
        self.version == version
            && self.scanned.elapsed() < self.valid_for
            && changed.is_none_or(|changed| changed < self.scanned)
    }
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

/// Decodes the name of a configuration parameter from a text constant in a stored expression tree,
/// where PostgreSQL prints it as decimal bytes.
fn constant_name(bytes: &str) -> Option<String> {
    let bytes: Option<Vec<u8>> =
        bytes.split(' ').map(|n| n.parse::<i16>().ok().map(|n| n as u8)).collect();
    // The value begins with its length.
    custom_name(bytes?.get(4..)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_extensions_count_as_stateful() {
        assert!(STATELESS_EXTENSIONS.is_sorted());
        let row = |columns: [&str; 3]| columns.map(|c| Some(c.as_bytes().to_vec())).to_vec();
        let mut rows = ["hstore", "plperl", "mine", "dblink"]
            .map(|name| row(["library", name, "a\"'b"]))
            .to_vec();
        rows.push(row(["constant", "28 0 0 0 97 46 98", ""]));
        let catalog = CatalogScan::new(&rows, b"{}", Instant::now(), &["mine".to_owned()]);
        assert!(catalog.stateful.iter().eq(["plperl"]) && catalog.setting_names.iter().eq(["a.b"]));
        assert!(
            catalog.connection_check.is_some_and(|sql| sql.contains("\"a\"\"''b\".dblink_exec"))
        );
    }
}
