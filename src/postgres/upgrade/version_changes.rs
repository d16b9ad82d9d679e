//! The changes between major versions after which stored values no longer match what the server
//! computes. `pg_upgrade` keeps such indexes and columns as they are.
//!
//! For a new major version, read "Migration to Version N" in its release notes, compare its
//! stemmers and `unaccent.rules` with the previous version's, and raise [`REVIEWED_MAJOR`]. Changes
//! that make `pg_upgrade` fail need no entry, which is true of all such notes of version 16.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_types::hex;

use crate::sql::connection::{Connection, Error, LocalTarget};

/// The last major version that the table of changes covers.
pub const REVIEWED_MAJOR: u32 = 18;

const QUERY_TIMEOUT: Duration = Duration::from_secs(600);

/// What happens to an affected index. Other objects are always left to the operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remedy {
    /// It is rebuilt, and queries do not use it until then.
    DisableAndRebuild,
    /// It is rebuilt and stays in use, because only rare values are affected.
    Rebuild,
    /// Rebuilding does not help. The operator gets this hint.
    Manual(&'static str),
}

/// A change of PostgreSQL's behavior.
#[derive(Debug)]
pub struct VersionChange {
    /// The major versions that make the change; empty if any may.
    versions: &'static [u32],
    pub summary: &'static str,
    /// Matches the affected rows of `OBJECTS_SQL`, on the new version.
    condition: &'static str,
    pub remedy: Remedy,
}

static CHANGES: [VersionChange; 14] = [
    VersionChange {
        versions: &[],
        summary: "a collation library changes",
        condition: "kind IN ('index', 'partition key') AND collations && changed_collations",
        remedy: Remedy::DisableAndRebuild,
    },
    VersionChange {
        versions: &[],
        summary: "Unicode normalization covers more characters",
        condition: r"source ~ '\m(normalize|(is_)?normalized|unicode_(assigned|version))\M'",
        remedy: Remedy::Rebuild,
    },
    VersionChange {
        versions: &[14, 15, 17, 18],
        summary: "unaccent has new rules",
        condition: r"source ~ '\munaccent\M' OR dictionaries ~ 'unaccent'",
        remedy: Remedy::Rebuild,
    },
    VersionChange {
        versions: &[14],
        summary: "to_tsquery parses discarded tokens differently",
        condition: r"source ~ '\m(websearch_)?to_tsquery\M'",
        remedy: Remedy::Rebuild,
    },
    VersionChange {
        versions: &[14],
        summary: "regular expressions match newlines and back-references differently",
        condition: r"source ~ 'regex|substring|~' AND source ~ '\\[dw1-9]'",
        remedy: Remedy::Rebuild,
    },
    VersionChange {
        versions: &[14],
        summary: "queries with EXTRACT no longer match expressions with date_part",
        condition: r"kind IN ('index', 'partition key') AND source ~ '\mdate_part\M'",
        remedy: Remedy::Manual("use date_part in queries, or recreate them with EXTRACT"),
    },
    VersionChange {
        versions: &[14],
        summary: "intarray no longer uses GiST indexes for <@",
        condition: "classes && '{gist__int_ops,gist__intbig_ops}'",
        remedy: Remedy::Manual("drop those that serve no other operator"),
    },
    VersionChange {
        versions: &[15],
        summary: "non-ASCII values of type \"char\" have another text form",
        condition: r"source ~ '\mchar_text\M'",
        remedy: Remedy::Rebuild,
    },
    VersionChange {
        versions: &[15],
        summary: "array_to_tsvector rejects empty strings",
        condition: r"source ~ '\marray_to_tsvector\M'",
        remedy: Remedy::Manual("remove empty elements from their input"),
    },
    VersionChange {
        versions: &[17],
        summary: "ANALYZE, REINDEX and REFRESH run functions with only pg_catalog in search_path",
        condition: "kind IN ('index', 'materialized view') AND needs_search_path",
        remedy: Remedy::Manual(
            "if their functions use unqualified names, first run ALTER FUNCTION with SET search_path",
        ),
    },
    VersionChange {
        versions: &[18],
        summary: "text search, pg_trgm and ltree fold case with the database's locale provider",
        condition: r"provider <> 'c' AND (is_stored_tsvector
            OR classes && '{gin_trgm_ops,gist_trgm_ops,gist_ltree_ops,gist__ltree_ops}'
            OR source ~ 'to_ts(vector|query)\M|\m(ts_lexize|show_trgm)\M|similarity\M')",
        remedy: Remedy::DisableAndRebuild,
    },
    VersionChange {
        versions: &[18],
        summary: "ltree hashes non-ASCII labels differently",
        condition: "provider = 'c' AND classes && '{gist_ltree_ops,gist__ltree_ops}'",
        remedy: Remedy::Rebuild,
    },
    // Without a known dictionary, the language comes from a column or from the application.
    VersionChange {
        versions: &[18],
        summary: "the French, German, Italian, Romanian, Swedish and Turkish stemmers change",
        condition: r"provider = 'c' AND (is_stored_tsvector OR source ~ 'to_ts(vector|query)\M')
            AND coalesce(dictionaries ~ 'french|german|italian|romanian|swedish|turkish', true)",
        remedy: Remedy::DisableAndRebuild,
    },
    VersionChange {
        versions: &[18],
        summary: "the builtin locale provider has a new version of Unicode",
        condition: r"(collations && builtin_collations OR source ~ 'pg_c_utf8')
            AND source ~ '\m(lower|upper|initcap|ilike)\M|regex|iclike|~\*'
            OR 100 = ANY (builtin_collations) AND classes && '{citext_ops,citext_pattern_ops}'",
        remedy: Remedy::DisableAndRebuild,
    },
];

/// Defines `objects`: everything that stores or constrains computed values. `source` has an
/// object's definition, and the names and bodies of the functions that it calls. The catalogs do
/// not record the calls in a body, so every function that it names counts. Collation 100 is the
/// database's default, and `to_jsonb` reads columns that only some versions have.
const OBJECTS_SQL: &str = r#"
WITH RECURSIVE stored (kind, oid, name, tree, definition, collations, classes, is_stored_tsvector) AS (
 SELECT 'index', indexrelid, indexrelid::regclass::text, concat(indexprs, indpred),
  concat_ws(' ', pg_get_expr(indexprs, indrelid), pg_get_expr(indpred, indrelid)),
  indcollation::oid[], indclass::oid[], false
 FROM pg_index JOIN pg_class c ON c.oid = indexrelid
 WHERE c.oid >= 16384 AND relkind = 'i' AND relnamespace <> 'pg_toast'::regnamespace
 UNION ALL
 SELECT 'column', attrelid, format('%s.%I', attrelid::regclass, attname) || coalesce(' (under ' ||
   (SELECT string_agg(indexrelid::regclass::text, ' and ') FROM pg_index
    WHERE indrelid = attrelid AND attnum = ANY (indkey)) || ')', ''),
  adbin::text, pg_get_expr(adbin, adrelid), '{}', '{}', atttypid = 'tsvector'::regtype
 FROM pg_attribute JOIN pg_class c ON c.oid = attrelid
 LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum AND attgenerated = 's'
 WHERE relkind IN ('r', 'p') AND NOT relispartition
  AND (attgenerated = 's' OR atttypid = 'tsvector'::regtype)
 UNION ALL
 SELECT 'constraint', oid, format('%I on %s', conname, conrelid::regclass), conbin::text,
  pg_get_expr(conbin, conrelid), '{}', '{}', false
 FROM pg_constraint WHERE conrelid >= 16384 AND contype = 'c' AND conislocal
 UNION ALL
 SELECT 'partition key', partrelid, 'of ' || partrelid::regclass, partexprs::text,
  pg_get_expr(partexprs, partrelid), partcollation::oid[], partclass::oid[], false
 FROM pg_partitioned_table
 UNION ALL
 SELECT 'materialized view', c.oid, c.oid::regclass::text, ev_action::text, pg_get_viewdef(c.oid),
  '{}', '{}', false
 FROM pg_rewrite JOIN pg_class c ON c.oid = ev_class WHERE relkind = 'm'
), calls (kind, name, function) AS (
 SELECT kind, name, id[1]::oid FROM stored, regexp_matches(tree, 'funcid (\d+)', 'g') id
 UNION
 SELECT kind, name, callee.oid FROM calls JOIN pg_proc p ON p.oid = function AND p.oid >= 16384,
  regexp_split_to_table(concat(p.prosrc, pg_get_function_sqlbody(p.oid)), '\W+') word,
  LATERAL (SELECT oid FROM pg_proc WHERE proname IN (word::name, lower(word)::name)
   AND oid >= 16384 OFFSET 0) callee
), bodies AS (
 SELECT kind, name, string_agg(concat_ws(' ', proname, prosrc, pg_get_function_sqlbody(p.oid)), ' ') AS body,
  bool_or(p.oid >= 16384 AND lanname NOT IN ('c', 'internal') AND prosqlbody IS NULL
   AND concat(proconfig) !~ 'search_path=') AS needs_search_path
 FROM calls JOIN pg_proc p ON p.oid = function JOIN pg_language l ON l.oid = prolang GROUP BY 1, 2
), configurations AS MATERIALIZED (
 SELECT lower(cfgname) AS name, string_agg(DISTINCT lower(concat(dictname, dictinitoption)), ' ') AS uses
 FROM pg_ts_config c JOIN pg_ts_config_map ON mapcfg = c.oid JOIN pg_ts_dict d ON d.oid = mapdict
 GROUP BY 1
), locales AS MATERIALIZED (
 SELECT coalesce(to_jsonb(d) ->> 'datlocprovider', 'c') AS provider,
  ARRAY(SELECT oid FROM pg_collation c WHERE CASE collprovider
   WHEN 'b' THEN to_jsonb(c) ->> 'colllocale' <> 'C'
   WHEN 'd' THEN to_jsonb(d) ->> 'datlocprovider' = 'b' AND to_jsonb(d) ->> 'datlocale' <> 'C' END)
   AS builtin_collations,
  ARRAY(SELECT to_regcollation(convert_from(decode(name, 'hex'), 'UTF8'))::oid
   FROM unnest('{$collations}'::text[]) name) AS changed_collations
 FROM pg_database d WHERE datname = current_database()
), objects AS MATERIALIZED (
 SELECT kind, oid, name, source, is_stored_tsvector, needs_search_path, locales.*,
  collations || ARRAY(SELECT id[1]::oid FROM regexp_matches(tree, 'inputcollid (\d+)', 'g') id)
   AS collations,
  ARRAY(SELECT opcname::text FROM pg_opclass c WHERE c.oid = ANY (classes)) AS classes,
  (SELECT string_agg(uses, ' ') FROM configurations c WHERE source ~ 'to_ts'
   AND strpos(replace(source, '"', ''), c.name || '''') > 0) AS dictionaries
 FROM stored LEFT JOIN bodies USING (kind, name), locales,
  lower(concat_ws(' ', definition, body) COLLATE "C") source
)"#;

/// One database's move between two major versions.
#[derive(Debug, Clone, Copy)]
pub struct VersionStep<'a> {
    pub from: u32,
    pub to: u32,
    /// The collations whose library version differs.
    pub collations: &'a BTreeSet<String>,
}

/// The objects of one database that a change affects.
#[derive(Debug)]
pub struct AffectedObjects {
    pub change: &'static VersionChange,
    /// Qualified names of the indexes to rebuild.
    pub indexes: Vec<String>,
    /// Kinds and names of the objects that are left to the operator.
    pub others: Vec<String>,
}

impl VersionStep<'_> {
    fn changes(self) -> impl Iterator<Item = &'static VersionChange> {
        let crossed = self.from + 1..=self.to;
        CHANGES.iter().filter(move |change| {
            change.versions.is_empty() || change.versions.iter().any(|v| crossed.contains(v))
        })
    }

    fn objects_sql(self) -> String {
        // Single-user mode takes one line, and does not convert it to the database's encoding.
        let names: Vec<String> =
            self.collations.iter().map(|name| hex::encode(name.as_bytes())).collect();
        OBJECTS_SQL.replace("$collations", &names.join(","))
    }

    /// Returns a query for the OIDs of the indexes that need one of `remedies`.
    pub(super) fn indexes_sql(self, remedies: &[Remedy]) -> String {
        let changes = self.changes().filter(|change| remedies.contains(&change.remedy));
        let conditions: Vec<&str> = changes.map(|change| change.condition).collect();
        let (objects, any) = (self.objects_sql(), conditions.join(" OR "));
        format!("{objects} SELECT oid FROM objects WHERE kind = 'index' AND ({any})")
    }

    /// Finds the affected objects in a database that is already converted.
    pub async fn affected_objects(
        self,
        target: &LocalTarget,
    ) -> Result<Vec<AffectedObjects>, Error> {
        let empty = |change| AffectedObjects { change, indexes: Vec::new(), others: Vec::new() };
        let mut found: Vec<AffectedObjects> = self.changes().map(empty).collect();
        let conditions: Vec<&str> = self.changes().map(|change| change.condition).collect();
        let sql = format!(
            "{} SELECT kind, name, number - 1 AS change FROM objects, \
             unnest(array_positions(ARRAY[{}], true)) number ORDER BY 1, 2",
            self.objects_sql(),
            conditions.join(", ")
        );
        let connection = Connection::open(target, QUERY_TIMEOUT).await?;
        connection.query("SET statement_timeout = 0", QUERY_TIMEOUT).await?;
        for row in connection.query(&sql, QUERY_TIMEOUT).await? {
            let objects = found.get_mut(row.parse::<usize>("change")?);
            let objects = objects.ok_or_else(|| Error::InvalidColumn("change".to_owned()))?;
            match (row.text("kind")?, objects.change.remedy) {
                ("index", Remedy::Rebuild | Remedy::DisableAndRebuild) => {
                    objects.indexes.push(row.text("name")?.to_owned());
                }
                (kind, _) => objects.others.push(format!("{kind} {}", row.text("name")?)),
            }
        }
        Ok(found)
    }
}
