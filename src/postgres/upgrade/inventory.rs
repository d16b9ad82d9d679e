//! Queries for everything in a running server that an upgrade depends on or affects.

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::hex;
use sha2::{Digest as _, Sha256};

use crate::sql::connection::{Error, Row};
use crate::sql::session::SqlSession;

/// Maximum number of names in a list of objects.
const NAMES_MAX: usize = 5;

/// A connection limit of -2 marks a database whose `DROP` was interrupted.
const DATABASES_SQL: &str = "\
SELECT datname AS name FROM pg_database WHERE datallowconn AND datconnlimit <> -2 ORDER BY 1";

const EXTENSIONS_SQL: &str = "SELECT extname AS name FROM pg_extension ORDER BY 1";

const LIBRARIES_SQL: &str = "\
SELECT DISTINCT probin AS name FROM pg_proc p JOIN pg_language l ON l.oid = p.prolang
WHERE l.lanname = 'c' AND p.oid >= 16384 AND probin IS NOT NULL ORDER BY 1";

/// Large objects are linked like user data.
const CATALOG_BYTES_SQL: &str = "\
SELECT coalesce(sum(pg_total_relation_size(oid)), 0)::bigint
 + (SELECT count(*) * current_setting('block_size')::bigint FROM pg_class WHERE relkind = 'S')
 AS bytes
FROM pg_class WHERE oid < 16384 AND relkind = 'r' AND oid <> 'pg_largeobject'::regclass";

const UNLOGGED_SQL: &str = "\
SELECT oid::regclass AS name FROM pg_class WHERE relpersistence = 'u' AND relkind IN ('r', 'S')
ORDER BY relkind = 'S', oid";

const UNLOGGED_GIST_SQL: &str = "\
SELECT c.oid::regclass AS name FROM pg_class c JOIN pg_am a ON a.oid = c.relam
WHERE relpersistence = 'u' AND relkind = 'i' AND amname = 'gist' ORDER BY c.oid";

const INVALID_INDEXES_SQL: &str = "\
SELECT c.oid::regclass AS name FROM pg_class c JOIN pg_index ON indexrelid = c.oid
WHERE relkind = 'i' AND NOT (indisvalid AND indisready) ORDER BY c.oid";

/// `pg_dump` omits the system schemas, except for members of extensions. `initdb` imports the
/// collations of locales again. It writes the text search catalogs before it installs PL/pgSQL, and
/// maps 19 token types in each configuration. Built-in tablespaces and roles are listed only once.
const SYSTEM_SCHEMA_CHANGES_SQL: &str = "\
WITH object (class, id, schema) AS (
 SELECT tableoid, oid, relnamespace FROM pg_class WHERE relkind NOT IN ('i', 'I')
 UNION ALL SELECT tableoid, oid, pronamespace FROM pg_proc
 UNION ALL SELECT tableoid, oid, typnamespace FROM pg_type
 UNION ALL SELECT tableoid, oid, oprnamespace FROM pg_operator
 UNION ALL SELECT tableoid, oid, opcnamespace FROM pg_opclass
 UNION ALL SELECT tableoid, oid, connamespace FROM pg_conversion
 UNION ALL SELECT tableoid, oid, cfgnamespace FROM pg_ts_config
 UNION ALL SELECT tableoid, oid, dictnamespace FROM pg_ts_dict
 UNION ALL SELECT tableoid, oid, collnamespace FROM pg_collation
  WHERE collname !~ '^([a-z]{2,3}|C)([_.@-]|$)'),
initdb (xid) AS (SELECT max(xmin::text::bigint) FROM pg_proc
 WHERE proname = 'plpgsql_call_handler')
SELECT format('%s %s', type, identity) AS name FROM (
 SELECT class, id FROM object WHERE id >= 16384 AND schema IN (SELECT oid FROM pg_namespace
   WHERE nspname IN ('pg_catalog', 'information_schema') AND oid < 16384)
  AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid) = (class, id)
   AND deptype IN ('e', 'i'))
 UNION SELECT tableoid, oid FROM pg_ts_dict WHERE oid < 16384 AND xmin::text::bigint > (TABLE initdb)
 UNION SELECT 'pg_ts_config'::regclass, mapcfg FROM pg_ts_config_map WHERE mapcfg < 16384
  GROUP BY mapcfg HAVING count(*) <> 19 OR max(xmin::text::bigint) > (TABLE initdb)
 UNION SELECT tableoid, oid FROM pg_tablespace WHERE current_database() = 'template1' AND oid < 16384
  AND (spcoptions IS NOT NULL OR NOT spcacl <@ acldefault('t', spcowner))
 UNION SELECT 'pg_authid'::regclass, member FROM pg_auth_members WHERE current_database() = 'template1'
  AND pg_get_userbyid(member) ~ '^pg_' AND pg_get_userbyid(roleid) ~ '^pg_'
  AND xmin::text::bigint > (TABLE initdb)
) changed, pg_identify_object(class, id, 0) ORDER BY 1";

/// The conversion disables a plain index whose collation has changed, but cannot disable a unique one.
/// Collations 950 and 951 compare bytes.
const COMPUTED_OBJECTS_SQL: &str = "\
SELECT concat_ws('.', oid::regclass, quote_ident(part)) AS name, concat(oid, version) AS version,
 false AS is_code FROM (
 SELECT indexrelid, NULL::name, NULL FROM pg_index WHERE indisvalid
  AND (indexprs IS NOT NULL OR indpred IS NOT NULL OR 16384::oid <= ANY (indclass::oid[])
   OR (indisunique OR indisexclusion) AND NOT indcollation::oid[] <@ '{0,950,951}')
 UNION ALL SELECT attrelid, attname, (attnum, atttypid, d.oid)::text FROM pg_attribute
  LEFT JOIN pg_attrdef d ON (adrelid, adnum) = (attrelid, attnum) WHERE attislocal
  AND (attgenerated = 's' OR atttypid IN (SELECT unnest(ARRAY[oid, typarray]) FROM pg_type
   WHERE typoutput IN ('tsvectorout'::regproc, 'tsqueryout'::regproc)))
 UNION ALL SELECT tgrelid, tgname, (tgfoid, tgargs)::text FROM pg_trigger
  WHERE NOT tgisinternal AND tgparentid = 0
 UNION ALL SELECT conrelid, conname, ROW(oid)::text FROM pg_constraint WHERE contype = 'c' AND conislocal
 UNION ALL SELECT partrelid, NULL, NULL FROM pg_partitioned_table
  WHERE partexprs IS NOT NULL OR NOT partcollation::oid[] <@ '{0,950,951}'
 UNION ALL SELECT oid, NULL, NULL FROM pg_class WHERE relkind = 'm'
) object (oid, part, version) JOIN pg_class USING (oid) WHERE relpersistence <> 't'
UNION ALL SELECT format('%s.%I', contypid::regtype, conname), oid::text, false
 FROM pg_constraint WHERE contypid <> 0
UNION ALL SELECT name, hashtextextended(definition COLLATE \"C\", 0)::text, true FROM (
 SELECT 'function ' || oid::regprocedure, pronamespace,
  concat(prosrc, proconfig, proargdefaults, to_jsonb(p) ->> 'prosqlbody') FROM pg_proc p WHERE oid >= 16384
 UNION ALL SELECT 'view ' || c.oid::regclass, relnamespace, ev_action::text
  FROM pg_rewrite JOIN pg_class c ON c.oid = ev_class WHERE c.oid >= 16384 AND relkind = 'v' AND ev_type = '1'
 UNION ALL SELECT 'text search configuration ' || oid::regconfig, cfgnamespace,
  ARRAY(SELECT m::text FROM pg_ts_config_map m WHERE mapcfg = c.oid ORDER BY m)::text FROM pg_ts_config c
 UNION ALL SELECT 'text search dictionary ' || oid::regdictionary, dictnamespace,
  (dicttemplate, dictinitoption)::text FROM pg_ts_dict
) code (name, schema, definition) JOIN pg_namespace n ON n.oid = schema WHERE nspname !~ '^pg_temp_'";

const PREPARED_SQL: &str = "\
SELECT format('%L in database %I', gid, database) AS name FROM pg_prepared_xacts ORDER BY prepared";

const SUBSCRIPTIONS_SQL: &str = "\
SELECT format('%I in database %I', subname, datname) AS name
FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid ORDER BY 1";

const CASCADING_SQL: &str = "\
SELECT format('%I in database %I', subname, datname) AS name
FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid
WHERE subenabled AND subdbid IN (SELECT datoid FROM pg_get_replication_slots()
 WHERE NOT temporary) ORDER BY 1";

const ROLE_SETTINGS_SQL: &str = "\
SELECT CASE WHEN s.setrole = 0 AND d.oid IS NOT NULL THEN format('DATABASE %I', d.datname)
  ELSE 'ROLE ' || CASE WHEN s.setrole = 0 THEN 'ALL' ELSE quote_ident(pg_get_userbyid(s.setrole)) END
   || coalesce(' IN DATABASE ' || quote_ident(d.datname), '') END AS owner,
 split_part(c.text, '=', 1) AS name, substr(c.text, strpos(c.text, '=') + 1) AS value
FROM pg_db_role_setting s LEFT JOIN pg_database d ON d.oid = s.setdatabase
CROSS JOIN LATERAL unnest(s.setconfig) AS c(text) ORDER BY 1, 2";

/// The library versions of the collations in use. `{default}` is that of the database.
const COLLATIONS_SQL: &str = "\
SELECT c.oid::regcollation AS name,
 CASE WHEN c.collprovider = 'd' THEN {default} ELSE pg_collation_actual_version(c.oid) END AS value
FROM pg_collation c WHERE c.oid IN
 (SELECT unnest(indcollation::oid[]) FROM pg_index WHERE indexrelid >= 16384
  UNION SELECT unnest(partcollation::oid[]) FROM pg_partitioned_table
  UNION SELECT attcollation FROM pg_attribute WHERE attrelid >= 16384
  UNION SELECT refobjid FROM pg_depend WHERE refclassid = 'pg_collation'::regclass AND objid >= 16384)";
const DEFAULT_COLLATION_VERSION: &str = "(SELECT pg_database_collation_actual_version(oid) \
    FROM pg_database WHERE datname = current_database())";
/// The first major version that reports the version of a database's collation.
const DATABASE_COLLATION_MAJOR: u32 = 15;

/// The objects of one database that need files of the installation.
#[derive(Debug, Clone, Default)]
pub struct DatabaseContents {
    pub extensions: Vec<String>,
    /// Libraries of C functions, as written in their definitions.
    pub libraries: Vec<String>,
    /// Size of the files that the conversion copies.
    pub catalog_bytes: u64,
}

/// A setting made with `ALTER ROLE` or `ALTER DATABASE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoleSetting {
    /// The words between `ALTER` and `SET`, such as `ROLE app IN DATABASE shop`.
    pub owner: String,
    pub name: String,
    pub value: String,
}

async fn names(session: &mut SqlSession, sql: &str) -> Result<Vec<String>, Error> {
    session.query(sql).await?.iter().map(|row| row.text("name").map(str::to_owned)).collect()
}

/// Returns the rows whose value is not NULL.
async fn pairs(session: &mut SqlSession, sql: &str) -> Result<BTreeMap<String, String>, Error> {
    let mut pairs = BTreeMap::new();
    for row in session.query(sql).await? {
        if let Some(value) = row.optional("value")? {
            pairs.insert(row.text("name")?.to_owned(), value.to_owned());
        }
    }
    Ok(pairs)
}

/// Joins the first few names for a message.
pub fn summarize(names: &[String]) -> String {
    let shown = names[..names.len().min(NAMES_MAX)].join(", ");
    match names.len().saturating_sub(NAMES_MAX) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

/// Lists the databases that accept connections, including templates.
pub async fn databases(session: &mut SqlSession) -> Result<Vec<String>, Error> {
    names(session, DATABASES_SQL).await
}

pub async fn database_contents(session: &mut SqlSession) -> Result<DatabaseContents, Error> {
    Ok(DatabaseContents {
        extensions: names(session, EXTENSIONS_SQL).await?,
        libraries: names(session, LIBRARIES_SQL).await?,
        catalog_bytes: session.row(CATALOG_BYTES_SQL).await?.parse("bytes")?,
    })
}

/// Lists the unlogged tables and sequences of the session's database.
pub async fn unlogged_relations(session: &mut SqlSession) -> Result<Vec<String>, Error> {
    names(session, UNLOGGED_SQL).await
}

pub async fn unlogged_gist_indexes(session: &mut SqlSession) -> Result<Vec<String>, Error> {
    names(session, UNLOGGED_GIST_SQL).await
}

/// Lists the indexes that a concurrent build or drop has left unfinished. `pg_upgrade` omits them.
pub async fn invalid_indexes(session: &mut SqlSession) -> Result<Vec<String>, Error> {
    names(session, INVALID_INDEXES_SQL).await
}

/// Describes the objects that users have created or changed in `pg_catalog` and
/// `information_schema`.
pub async fn system_schema_changes(session: &mut SqlSession) -> Result<Vec<String>, Error> {
    names(session, SYSTEM_SCHEMA_CHANGES_SQL).await
}

/// An object whose contents depend on an expression, an extension, a collation or text search, or
/// code that such an object may use.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ComputedObject {
    pub name: String,
    /// Changes when the object is replaced under the same name.
    version: String,
    is_code: bool,
}

pub async fn computed_objects(session: &mut SqlSession) -> Result<Vec<ComputedObject>, Error> {
    let object = |row: &Row| {
        let (name, version) = (row.parse("name")?, row.parse("version")?);
        Ok(ComputedObject { name, version, is_code: row.flag("is_code")? })
    };
    let collations = collation_versions(session).await?.into_keys().map(|name| {
        let name = format!("the first use of collation {name}");
        Ok(ComputedObject { name, version: String::new(), is_code: false })
    });
    session.query(COMPUTED_OBJECTS_SQL).await?.iter().map(object).chain(collations).collect()
}

/// Names the objects that a rehearsal with `checked` has not examined. New code alone affects nothing.
pub fn unexamined(
    checked: &BTreeSet<ComputedObject>,
    now: &BTreeSet<ComputedObject>,
) -> Vec<String> {
    let names: BTreeSet<&str> = checked.iter().map(|object| object.name.as_str()).collect();
    let changed = now.difference(checked).filter(|new| !new.is_code || names.contains(&*new.name));
    changed.map(|object| object.name.clone()).collect()
}

/// Returns a digest by which two members compare their objects.
pub fn digest(objects: &BTreeSet<ComputedObject>) -> String {
    let texts = objects.iter().flat_map(|object| [&object.name, &object.version]);
    let hash = texts.fold(Sha256::new(), |hash, text| hash.chain_update(text).chain_update([0]));
    hex::encode(hash.finalize())
}

/// Describes each prepared transaction.
pub async fn prepared_transactions(session: &mut SqlSession) -> Result<Vec<String>, Error> {
    names(session, PREPARED_SQL).await
}

/// Describes each subscription.
pub async fn subscriptions(session: &mut SqlSession) -> Result<Vec<String>, Error> {
    names(session, SUBSCRIPTIONS_SQL).await
}

/// Describes each enabled subscription whose database has a logical slot.
pub async fn cascading_subscriptions(session: &mut SqlSession) -> Result<Vec<String>, Error> {
    names(session, CASCADING_SQL).await
}

pub async fn role_settings(session: &mut SqlSession) -> Result<Vec<RoleSetting>, Error> {
    let setting = |row: &Row| {
        let text = |column: &str| row.text(column).map(str::to_owned);
        Ok(RoleSetting { owner: text("owner")?, name: text("name")?, value: text("value")? })
    };
    session.query(ROLE_SETTINGS_SQL).await?.iter().map(setting).collect()
}

/// Returns the library version of each collation that the session's database uses.
pub async fn collation_versions(
    session: &mut SqlSession,
) -> Result<BTreeMap<String, String>, Error> {
    let default = match session.target().fallback.major() {
        DATABASE_COLLATION_MAJOR.. => DEFAULT_COLLATION_VERSION,
        _ => "NULL",
    };
    pairs(session, &COLLATIONS_SQL.replace("{default}", default)).await
}
