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

/// Selects the triggers that can fire without a written row: all but `AFTER ... FOR EACH ROW`.
pub(super) const FIRES_WITHOUT_ROW: &str = "tgtype & 67 <> 1";

/// The expressions that a write can evaluate before it has a transaction ID.
const WRITE_EXPRESSIONS: &str = "SELECT concat(ev_qual, ev_action) FROM pg_rewrite WHERE ev_type <> '1' AND oid >= 16384 \
    UNION SELECT concat(polqual, polwithcheck) FROM pg_policy \
    UNION SELECT conbin::text FROM pg_constraint WHERE conrelid > 0 \
    UNION SELECT adbin::text FROM pg_attrdef \
    UNION SELECT typdefaultbin::text FROM pg_type \
    UNION SELECT concat(indexprs, indpred) FROM pg_index \
    UNION SELECT partexprs::text FROM pg_partitioned_table \
    UNION SELECT tgqual::text FROM pg_trigger";

/// Returns an SQL array of ASCII names.
pub(super) fn name_array(names: &[impl AsRef<[u8]>]) -> String {
    let names = names.iter().map(|name| quote::literal(&String::from_utf8_lossy(name.as_ref())));
    format!("ARRAY[{}]::name[]", Vec::from_iter(names).join(", "))
}

/// Whether the objects with the names of this [`name_array`] can have a side effect when read.
pub(super) fn has_effect(names: &str) -> String {
    reaches(&named(names), "volatile")
}

/// Whether they can notify, other than through [`any_write_notifies`].
pub(super) fn notifies(names: &str) -> String {
    reaches(&named(names), "notifies")
}

/// Whether a write to some table can notify although it changes no row.
pub(super) fn any_write_notifies() -> String {
    let roots = format!(
        "SELECT 'tree', 0, tree FROM ({WRITE_EXPRESSIONS}) expression(tree) \
         UNION SELECT 'funcid', tgfoid, '' FROM pg_trigger WHERE {FIRES_WITHOUT_ROW}"
    );
    reaches(&roots, "notifies")
}

fn named(names: &str) -> String {
    format!("SELECT 'name'::text, 0, unnest({names})::text")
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
