//! The changes between major versions after which stored values no longer match what the server
//! computes. `pg_upgrade` keeps such indexes and columns as they are.
//!
//! For a new major version, read "Migration to Version N" in its release notes, and raise
//! [`REVIEWED_MAJOR`]. The notes omit changes of the stemmers and of `unaccent.rules`, so compare
//! their output with the previous version's. Changes that make `pg_upgrade` fail need no entry.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_types::hex;

use crate::sql::connection::{Connection, Error, LocalTarget};

/// The last major version that the table of changes covers.
pub const REVIEWED_MAJOR: u32 = 18;

const QUERY_TIMEOUT: Duration = Duration::from_secs(600);

/// The action that an affected object needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remedy {
    /// Its stored values are wrong. An index is rebuilt; the operator recomputes other objects.
    Recompute,
    /// Its stored values stay right. The operator gets this hint.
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
        condition: r"collations && changed_collations AND (kind ~ 'index|partition key'
            OR source ~ '\m(lower|upper|initcap|ilike|(text_|bpchar)[lg][te])\M|regex|iclike')",
        remedy: Remedy::Recompute,
    },
    VersionChange {
        versions: &[],
        summary: "Unicode normalization covers more characters",
        condition: r"source ~ '\m(normalize\W*\(|is[\s_]+(not\s+)?(nf\w+\s+)?normalized\M)'
            OR source ~ '\municode_(assigned|version)\M'",
        remedy: Remedy::Recompute,
    },
    VersionChange {
        versions: &[14, 15, 17, 18],
        summary: "unaccent has new rules",
        condition: r"source ~ '\munaccent\M' OR has_lexemes AND coalesce(dictionaries ~ 'unaccent',
            EXISTS (SELECT FROM pg_extension WHERE extname = 'unaccent'))",
        remedy: Remedy::Recompute,
    },
    VersionChange {
        versions: &[14],
        summary: "to_tsquery parses discarded tokens differently",
        condition: r"source ~ '\m(websearch_)?to_tsquery\M'",
        remedy: Remedy::Recompute,
    },
    VersionChange {
        versions: &[14],
        summary: "regular expressions match newlines and back-references differently",
        condition: r"source ~ 'regex|substring|~' AND cased_source ~ '\\[DW1-9]'",
        remedy: Remedy::Recompute,
    },
    VersionChange {
        versions: &[14],
        summary: "queries with EXTRACT no longer match expressions with date_part",
        condition: r"kind ~ 'index|partition key' AND source ~ '\mdate_part\M'",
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
        remedy: Remedy::Recompute,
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
        condition: "kind ~ 'index|materialized view' AND needs_search_path",
        remedy: Remedy::Manual(
            "if their functions use unqualified names, first run ALTER FUNCTION with SET search_path",
        ),
    },
    VersionChange {
        versions: &[18],
        summary: "text search and pg_trgm fold case with the database's locale provider",
        condition: r"provider <> 'c' AND (has_lexemes OR classes && '{gin_trgm_ops,gist_trgm_ops}'
            OR source ~ '\mshow_trgm\M|similarity\M')",
        remedy: Remedy::Recompute,
    },
    // From the notes of 18.2, which name all access methods.
    VersionChange {
        versions: &[18],
        summary: "ltree folds case with the database's collation",
        condition: "(provider <> 'c' OR is_multibyte) AND kind ~ 'index'
            AND classes && '{ltree_ops,hash_ltree_ops,gist_ltree_ops,gist__ltree_ops}'",
        remedy: Remedy::Recompute,
    },
    // In English, "added" had the stem "ad" and now has "add". Only stemmers have a language.
    VersionChange {
        versions: &[18],
        summary: "the stemmers of text search change",
        condition: "provider = 'c' AND has_lexemes AND coalesce(dictionaries ~ 'language', true)",
        remedy: Remedy::Recompute,
    },
    VersionChange {
        versions: &[18],
        summary: "the builtin locale provider has a new version of Unicode",
        condition: r"(collations && builtin_collations OR source ~ 'pg_c_utf8')
            AND source ~ '\m(lower|upper|initcap|ilike)\M|regex|iclike|~\*'
            OR 100 = ANY (builtin_collations) AND classes && '{citext_ops,citext_pattern_ops}'",
        remedy: Remedy::Recompute,
    },
];

/// Defines `objects`: everything that stores or constrains computed values. `source` has an
/// object's definition, and the names and bodies of the functions that it calls. The catalogs do
/// not record the calls in a body, so every function that it names counts. Collation 100 is the
/// database's default, and `to_jsonb` reads columns that only some versions have. `dictionaries` is
/// NULL if the text search configuration comes from a column, a trigger or the application.
const OBJECTS_SQL: &str = r#"
WITH RECURSIVE lexeme_types (oid) AS (
 SELECT unnest(ARRAY[oid, typarray]) FROM pg_type
 WHERE typoutput IN ('tsvectorout'::regproc, 'tsqueryout'::regproc)
), views (root, rule) AS (
 SELECT c.oid, r.oid FROM pg_rewrite r JOIN pg_class c ON c.oid = ev_class WHERE relkind = 'm'
 UNION
 SELECT root, r.oid FROM views JOIN pg_depend ON classid = 'pg_rewrite'::regclass AND objid = rule
 JOIN pg_rewrite r ON refclassid = 'pg_class'::regclass AND ev_class = refobjid AND ev_type = '1'
), stored (kind, oid, name, tree, definition, collations, classes, has_lexeme_type) AS (
 SELECT CASE WHEN indisexclusion THEN 'exclusion index' WHEN indisunique THEN 'unique index'
  ELSE 'index' END, indexrelid, indexrelid::regclass::text, concat(indexprs, indpred),
  concat_ws(' ', pg_get_expr(indexprs, indrelid), pg_get_expr(indpred, indrelid)),
  indcollation::oid[], indclass::oid[], false
 FROM pg_index JOIN pg_class c ON c.oid = indexrelid
 WHERE c.oid >= 16384 AND relkind = 'i' AND relnamespace <> 'pg_toast'::regnamespace
 UNION ALL
 SELECT 'column', attrelid, format('%s.%I', attrelid::regclass, attname) || coalesce(' (under ' ||
   (SELECT string_agg(indexrelid::regclass::text, ' and ') FROM pg_index
    WHERE indrelid = attrelid AND attnum = ANY (indkey)) || ')', ''),
  adbin::text, pg_get_expr(adbin, adrelid), '{}', '{}', atttypid IN (TABLE lexeme_types)
 FROM pg_attribute JOIN pg_class c ON c.oid = attrelid
 LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum AND attgenerated = 's'
 WHERE relkind IN ('r', 'p') AND (attgenerated = 's' OR atttypid IN (TABLE lexeme_types))
  AND (NOT relispartition OR adbin IS NOT NULL AND pg_get_expr(adbin, adrelid) NOT IN
   (SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef WHERE adrelid = pg_partition_root(c.oid)))
 UNION ALL
 SELECT 'constraint', oid, format('%I on %s', conname,
   CASE contypid WHEN 0 THEN conrelid::regclass::text ELSE contypid::regtype::text END),
  conbin::text, pg_get_expr(conbin, conrelid), '{}', '{}', false
 FROM pg_constraint WHERE oid >= 16384 AND contype = 'c' AND conislocal
 UNION ALL
 SELECT 'trigger', oid, format('%I on %s', tgname, tgrelid::regclass), 'funcid ' || tgfoid, '',
  '{}', '{}', false
 FROM pg_trigger WHERE NOT tgisinternal AND tgparentid = 0
 UNION ALL
 SELECT 'partition key', partrelid, 'of ' || partrelid::regclass, partexprs::text,
  pg_get_expr(partexprs, partrelid), partcollation::oid[], partclass::oid[], false
 FROM pg_partitioned_table
 UNION ALL
 SELECT 'materialized view', root, root::regclass::text, string_agg(ev_action::text, ' '),
  string_agg(pg_get_viewdef(ev_class), ' '), '{}', '{}',
  EXISTS (SELECT FROM pg_attribute WHERE attrelid = root AND atttypid IN (TABLE lexeme_types))
 FROM views JOIN pg_rewrite r ON r.oid = rule GROUP BY root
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
  pg_encoding_max_length(encoding) > 1 AS is_multibyte,
  ARRAY(SELECT oid FROM pg_collation c WHERE CASE collprovider
   WHEN 'b' THEN to_jsonb(c) ->> 'colllocale' <> 'C'
   WHEN 'd' THEN to_jsonb(d) ->> 'datlocprovider' = 'b' AND to_jsonb(d) ->> 'datlocale' <> 'C' END)
   AS builtin_collations,
  ARRAY(SELECT to_regcollation(convert_from(decode(name, 'hex'), 'UTF8'))::oid
   FROM unnest('{$collations}'::text[]) name) AS changed_collations
 FROM pg_database d WHERE datname = current_database()
), objects AS MATERIALIZED (
 SELECT kind, oid, name, source, cased_source, needs_search_path, locales.*,
  has_lexeme_type OR source ~ 'to_ts(vector|query)\M|\mts_(lexize|stat)\M' AS has_lexemes,
  collations || ARRAY(SELECT id[1]::oid FROM regexp_matches(tree, 'inputcollid (\d+)', 'g') id)
   AS collations,
  ARRAY(SELECT opcname::text FROM pg_opclass c WHERE c.oid = ANY (classes)) AS classes,
  (SELECT string_agg(uses, ' ') FROM configurations c WHERE source ~ 'to_ts'
   AND source !~ 'to_ts\w+"?\s*\(\s*[^''\s]'
   AND strpos(replace(source, '"', ''), c.name || '''') > 0) AS dictionaries
 FROM stored LEFT JOIN bodies USING (kind, name), locales,
  concat_ws(' ', definition, body COLLATE "C") cased_source, lower(cased_source) source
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
    /// Qualified names of the indexes that can be disabled until they are rebuilt.
    pub indexes: Vec<String>,
    /// Kinds and names of all other objects.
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

    /// Returns a query for the kind, OID and name of each object whose stored values are wrong.
    pub(super) fn stale_objects_sql(self) -> String {
        let changes = self.changes().filter(|change| change.remedy == Remedy::Recompute);
        let conditions: Vec<&str> = changes.map(|change| change.condition).collect();
        let (objects, any) = (self.objects_sql(), conditions.join(" OR "));
        format!("{objects} SELECT kind, oid, name FROM objects WHERE {any}")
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
                ("index", Remedy::Recompute) => {
                    objects.indexes.push(row.text("name")?.to_owned());
                }
                (kind, _) => objects.others.push(format!("{kind} {}", row.text("name")?)),
            }
        }
        Ok(found)
    }
}
