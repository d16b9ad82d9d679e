//! SQL conditions on the stored code that a statement can reach. Code that cannot be read meets them.
//!
//! A function that is declared `STABLE` or `IMMUTABLE` can call one that writes. So a user's
//! declaration counts only together with all that the body names.

use quorate_pgwire::quote;

use crate::pool::STATELESS_EXTENSIONS;

/// The stateless extensions that run a query or a function of their caller's choice.
const EXTENSIONS_RUNNING_SQL: &[&str] = &[
    "address_standardizer",
    "pg_repack",
    "pgrouting",
    "postgis_raster",
    "postgis_topology",
    "tablefunc",
    "xml2",
];

/// The read classifier has judged the built-in functions among the names.
const READ_ROOTS: &str = "SELECT 'relid', oid, '' FROM pg_class WHERE relname = ANY ({names}) AND oid >= 16384 \
    UNION SELECT 'funcid', oid, '' FROM pg_proc WHERE proname = ANY ({names}) AND oid >= 16384";

/// All that can run in a transaction that writes no row, which excludes `AFTER ... FOR EACH ROW`
/// triggers. Any function counts, because a call can have a common name or the form `(x).name`.
/// The C functions of extensions count only if stored code calls them.
const TRANSACTION_ROOTS: &str = "SELECT 'tree', 0, tree FROM expressions \
    UNION SELECT 'tree', 0, concat(ev_qual, ev_action) FROM pg_rewrite WHERE ev_type <> '1' AND oid >= 16384 \
    UNION SELECT 'tree', 0, polwithcheck::text FROM pg_policy \
    UNION SELECT 'tree', 0, conbin::text FROM pg_constraint WHERE conrelid > 0 \
    UNION SELECT 'tree', 0, adbin::text FROM pg_attrdef \
    UNION SELECT 'tree', 0, typdefaultbin::text FROM pg_type WHERE typdefaultbin IS NOT NULL \
    UNION SELECT 'tree', 0, tgqual::text FROM pg_trigger WHERE tgqual IS NOT NULL \
    UNION SELECT 'funcid', tgfoid, '' FROM pg_trigger WHERE tgtype & 67 <> 1 \
    UNION SELECT 'funcid', oid, '' FROM pg_proc WHERE oid >= 16384 AND prokind <> 'p' \
      AND prorettype NOT IN ('trigger'::regtype, 'event_trigger'::regtype) \
      AND NOT (prolang IN (12, 13) AND (tableoid, oid) IN (SELECT class, id FROM members))";

/// Returns an SQL array of ASCII names.
pub(super) fn name_array(names: &[impl AsRef<[u8]>]) -> String {
    let names = names.iter().map(|name| quote::literal(&String::from_utf8_lossy(name.as_ref())));
    format!("ARRAY[{}]::name[]", Vec::from_iter(names).join(", "))
}

/// Whether a read with the identifiers of this [`name_array`] can have a side effect.
pub(super) fn read_has_effect(names: &str) -> String {
    reaches(&READ_ROOTS.replace("{names}", names), "volatile")
}

/// Whether stored code can notify in a transaction that writes no row.
pub(super) fn may_notify() -> String {
    reaches(TRANSACTION_ROOTS, "notifies")
}

fn reaches(roots: &str, finding: &str) -> String {
    // The roots come last, because a client's name could look like a placeholder.
    let query = include_str!("stored_code.sql")
        .replace("{extensions}", &name_array(STATELESS_EXTENSIONS))
        .replace("{running_sql}", &name_array(EXTENSIONS_RUNNING_SQL))
        .replace("{finding}", finding)
        .replace("{roots}", roots);
    format!("EXISTS ({query})")
}
