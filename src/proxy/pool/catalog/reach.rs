//! The allow-list over the catalogs: follows names to all the code that they can run.
//!
//! The queries run with `search_path = pg_catalog`, and lock no user table. Each row has the object
//! that was asked for, a kind, and a value.

use std::collections::{BTreeMap, BTreeSet};

use crate::pool::inspect::begin_catalog_query;
use crate::pool::internal::{self, Error, InternalStatement, column};
use crate::pool::server::PooledServer;
use crate::sql::footprint::{Access, Footprint, LeftoverState};

/// Maximum number of user-defined functions behind one name. Each has to be checked after use.
const FUNCTIONS_MAX: usize = 64;

/// The connection still has the settings of its last client.
const SETTINGS_QUERY: &str = "SELECT set_config('client_encoding', 'UTF8', true), \
    set_config('statement_timeout', '5s', true)";

const NAME_QUERY: &str = "
SELECT relname, $2::text, oid FROM pg_class WHERE relname = ANY ($1::name[])
UNION ALL SELECT proname, 'function', oid FROM pg_proc WHERE proname = ANY ($1::name[])";

/// Foreign keys are found through their triggers. No check notices a new default of a domain, so a
/// write that could use one is unknown.
const RELATION_QUERY: &str = "
SELECT DISTINCT c.oid, kind, id FROM pg_class c, LATERAL (
  SELECT 'unknown', 0::oid WHERE relkind = 'f'
  UNION ALL SELECT $2::text, inhrelid FROM pg_inherits WHERE inhparent = c.oid
  UNION ALL SELECT 'read', inhparent FROM pg_inherits WHERE inhrelid = c.oid AND relispartition
  UNION ALL SELECT 'unknown', 0 FROM pg_attribute WHERE $2 = 'write' AND attrelid = c.oid AND NOT atthasdef
    AND atttypid >= 16384 AND (SELECT typtype = 'd' FROM pg_type WHERE oid = atttypid)
  UNION ALL SELECT 'function', tgfoid FROM pg_trigger WHERE $2 = 'write' AND tgrelid = c.oid
  UNION ALL SELECT CASE WHEN tgfoid::regproc::text ~ '_(check|noaction|restrict)_' THEN 'read' ELSE 'write' END,
    tgconstrrelid FROM pg_trigger WHERE $2 = 'write' AND tgrelid = c.oid AND tgconstrrelid <> 0
  UNION ALL SELECT CASE m[1] WHEN 'relid' THEN $2 ELSE 'function' END, m[2]::oid FROM (
    SELECT concat(ev_qual, ev_action) FROM pg_rewrite WHERE ev_class = c.oid AND (ev_type = '1' OR $2 = 'write')
    UNION ALL SELECT concat(polqual, polwithcheck) FROM pg_policy WHERE polrelid = c.oid
    UNION ALL SELECT conbin::text FROM pg_constraint WHERE conrelid = c.oid
    UNION ALL SELECT concat(indexprs, indpred) FROM pg_index WHERE indrelid = c.oid
    UNION ALL SELECT partexprs::text FROM pg_partitioned_table WHERE partrelid = c.oid
    UNION ALL SELECT to_jsonb(s) ->> 'stxexprs' FROM pg_statistic_ext s WHERE stxrelid = c.oid
    UNION ALL SELECT adbin::text FROM pg_attrdef WHERE $2 = 'write' AND adrelid = c.oid
    UNION ALL SELECT tgqual::text FROM pg_trigger WHERE $2 = 'write' AND tgrelid = c.oid
  ) tree(nodes), regexp_matches(nodes, ':(relid|funcid|aggfnoid|winfnoid) ([0-9]+)', 'g') m
) part(kind, id) WHERE c.oid = ANY ($1::oid[])";

/// Volatility is believed only for compiled code of PostgreSQL and of extensions, where it is not
/// the user's claim. The `_to_xml` functions read tables that a value names.
const FUNCTION_QUERY: &str = "
SELECT p.oid, kind, value FROM pg_proc p JOIN pg_language l ON l.oid = prolang, LATERAL (
  SELECT EXISTS (SELECT FROM pg_depend WHERE classid = 1255 AND objid = p.oid AND deptype IN ('e', 'i'))
) d(is_packaged), LATERAL (
  SELECT CASE
    WHEN p.oid < 16384 THEN CASE
      WHEN provolatile <> 'v' AND proname !~ '_to_xml' OR proname ~ '^RI_FKey_|advisory_xact_lock' OR proname IN (
        'bernoulli', 'clock_timestamp', 'currval', 'gen_random_uuid', 'lastval', 'nextval', 'pg_is_in_recovery',
        'pg_notify', 'pg_sleep', 'random', 'setval', 'suppress_redundant_updates_trigger', 'system', 'timeofday',
        'tsvector_update_trigger', 'unique_key_recheck', 'uuidv4', 'uuidv7') THEN 'nothing'
      WHEN proname ~ '^(set_config|pg_advisory_unlock)' THEN 'no locks' END
    WHEN prokind = 'a' THEN 'nothing'
    WHEN lanname IN ('sql', 'plpgsql') THEN lanname::text
    WHEN lanname IN ('c', 'internal') AND is_packaged AND (provolatile = 'i'
      OR proname ~ '^(gen_random_(uuid|bytes)|gen_salt|moddatetime|unaccent|uuid_generate_v[147])$') THEN 'nothing'
    END, prosrc
  UNION ALL SELECT 'version', p.xmin::text WHERE p.oid >= 16384
  UNION ALL SELECT 'no locks', '' FROM unnest(proconfig) setting WHERE setting ~ '^[^=]*[.]'
  UNION ALL SELECT 'function', unnest(ARRAY[aggtransfn, aggfinalfn, aggcombinefn, aggserialfn, aggdeserialfn,
    aggmtransfn, aggminvtransfn, aggmfinalfn])::oid::text FROM pg_aggregate WHERE aggfnoid = p.oid AND p.oid >= 16384
  UNION ALL SELECT CASE m[1] WHEN 'relid' THEN 'write' ELSE 'function' END, m[2] FROM regexp_matches(
    concat(proargdefaults, CASE WHEN prosrc = '' THEN to_jsonb(p) ->> 'prosqlbody' END),
    ':(relid|funcid|aggfnoid|winfnoid) ([0-9]+)', 'g') m WHERE p.oid >= 16384
) part(kind, value) WHERE p.oid = ANY ($1::oid[])";

/// The functions of operators, casts, operator classes, types and domains. Those that an extension
/// has written in C for its own objects are covered by the list of stateless extensions.
///
/// A function can be called by a new name before its renaming is announced. So none may exist that
/// leaves what a reset does not remove: a dblink connection, or a statement from `PREPARE`.
const IMPLICIT_QUERY: &str = "
SELECT '', 'function', id FROM (
  SELECT tableoid, oid, oprcode::oid FROM pg_operator WHERE oid >= 16384
  UNION ALL SELECT tableoid, oid, castfunc FROM pg_cast WHERE oid::int8 >= 16384
  UNION ALL SELECT 2753, amprocfamily, amproc FROM pg_amproc WHERE oid >= 16384
  UNION ALL SELECT 1247, rngtypid, unnest(ARRAY[rngcanonical, rngsubdiff]) FROM pg_range WHERE rngtypid >= 16384
  UNION ALL SELECT tableoid, oid, unnest(ARRAY[typinput, typoutput, typreceive, typsend, typmodin, typmodout])
    FROM pg_type WHERE typinput::oid >= 16384 AND typtype = 'b'
) used(class, object, id) WHERE (id >= 16384 AND (SELECT prolang IN (12, 13) FROM pg_proc WHERE oid = id)
  AND (SELECT bool_or(deptype = 'e') FROM pg_depend WHERE classid = class AND objid = object)) IS NOT TRUE
UNION SELECT '', 'function', m[1]::oid
  FROM pg_constraint, regexp_matches(conbin::text, ':funcid ([0-9]+)', 'g') m WHERE contypid > 0
UNION SELECT '', 'unknown', 0 FROM pg_proc WHERE oid >= 16384 AND prorettype <> 'trigger'::regtype
  AND prosrc ~* '^dblink_connect$|[[:<:]]prepare[[:space:]][^;]*[[:<:]]as[[:>:]]'";

/// Something through which a statement can run code.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Node {
    /// The code that a statement can run without naming it, depending on the types of its values.
    Implicit,
    /// All relations and functions of a name.
    Name(Access, Box<[u8]>),
    Relation(Access, u32),
    Function(u32),
}

/// The OID of a function, and the `xmin` of the definition that was analyzed.
pub(super) type FunctionVersion = (u32, u32);

/// The state that a node and everything behind it can leave in a session.
#[derive(Debug, Clone, Default)]
pub(super) struct Verdict {
    pub(super) leftover: LeftoverState,
    /// The user-defined functions that this relies on.
    pub(super) functions: BTreeSet<FunctionVersion>,
}

impl Verdict {
    pub(super) const UNKNOWN: Self =
        Self { leftover: LeftoverState::Unknown, functions: BTreeSet::new() };

    /// Returns whether anything was added.
    pub(super) fn merge(&mut self, other: &Self) -> bool {
        let before = (self.leftover, self.functions.len());
        self.leftover = self.leftover.max(other.leftover);
        self.functions.extend(&other.functions);
        if self.leftover == LeftoverState::Unknown || self.functions.len() > FUNCTIONS_MAX {
            *self = Self::UNKNOWN;
        }
        before != (self.leftover, self.functions.len())
    }
}

pub(super) fn number(text: &[u8]) -> Option<u32> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// Encodes a parameter of an array type.
pub(in crate::pool) fn array(elements: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let mut array = vec![b'{'];
    for (i, element) in elements.into_iter().enumerate() {
        array.extend_from_slice(if i == 0 { b"\"" } else { b",\"" });
        for byte in element.as_ref() {
            array.extend(matches!(byte, b'"' | b'\\').then_some(b'\\').into_iter().chain([*byte]));
        }
        array.push(b'"');
    }
    array.push(b'}');
    array
}

impl Node {
    /// The query that describes this node, its second parameter, and the node's key in its rows.
    fn query(&self) -> ((&'static str, Option<Access>), Vec<u8>) {
        match self {
            Self::Implicit => ((IMPLICIT_QUERY, None), Vec::new()),
            Self::Name(access, name) => ((NAME_QUERY, Some(*access)), name.to_vec()),
            Self::Relation(access, oid) => {
                ((RELATION_QUERY, Some(*access)), oid.to_string().into())
            }
            Self::Function(oid) => ((FUNCTION_QUERY, None), oid.to_string().into()),
        }
    }

    /// Interprets one of this node's rows: what it adds to the verdict, and where it leads.
    fn read(&self, kind: &[u8], value: &[u8]) -> (Verdict, Vec<Node>) {
        let of = |leftover| Verdict { leftover, ..Verdict::default() };
        let leads_to = |node| (Verdict::default(), vec![node]);
        let code = |Footprint { leftover, names }| {
            let names = names.into_iter().filter(|_| leftover != LeftoverState::Unknown);
            (of(leftover), names.map(|(name, access)| Self::Name(access, name)).collect())
        };
        match (kind, number(value), self) {
            (b"nothing", ..) => (of(LeftoverState::Nothing), Vec::new()),
            (b"no locks", ..) => (of(LeftoverState::NoLocks), Vec::new()),
            (b"sql", ..) => code(Footprint::of_sql(value)),
            (b"plpgsql", ..) => code(Footprint::of_plpgsql(value)),
            (b"read", Some(oid), _) => leads_to(Self::Relation(Access::Read, oid)),
            (b"write", Some(oid), _) => leads_to(Self::Relation(Access::Write, oid)),
            (b"function", Some(oid), _) => leads_to(Self::Function(oid)),
            (b"version", Some(xmin), Self::Function(oid)) => {
                (Verdict { functions: [(*oid, xmin)].into(), ..Verdict::default() }, Vec::new())
            }
            _ => (Verdict::UNKNOWN, Vec::new()),
        }
    }
}

/// Returns the verdicts of `wanted` and of everything behind it. `known` has those of earlier
/// calls. The caller sets the deadline.
pub(super) async fn fetch_verdicts(
    server: &mut PooledServer,
    mut wanted: BTreeSet<Node>,
    known: impl Fn(&Node) -> Option<Verdict>,
) -> Result<BTreeMap<Node, Verdict>, Error> {
    let mut verdicts = BTreeMap::new();
    let mut users: BTreeMap<Node, Vec<Node>> = BTreeMap::new();
    loop {
        let mut queries: BTreeMap<_, BTreeMap<Vec<u8>, Node>> = BTreeMap::new();
        for node in std::mem::take(&mut wanted) {
            let verdict = known(&node);
            if verdict.is_none() {
                let (query, key) = node.query();
                queries.entry(query).or_default().insert(key, node.clone());
            }
            verdicts.insert(node, verdict.unwrap_or_default());
        }
        if queries.is_empty() {
            return Ok(propagate(verdicts, &users));
        }
        let prepared = &mut server.backend.internal;
        let mut batch = begin_catalog_query(prepared);
        let first = batch.execute(prepared, InternalStatement::Once, SETTINGS_QUERY, &[]) + 1;
        for ((sql, access), nodes) in &queries {
            let keys = array(nodes.keys());
            let parameters: &[&[u8]] = match access {
                None if *sql == IMPLICIT_QUERY => &[],
                None => &[&keys],
                Some(Access::Read) => &[&keys, b"read"],
                Some(Access::Write) => &[&keys, b"write"],
            };
            batch.execute(prepared, InternalStatement::Once, sql, parameters);
        }
        batch.commit(prepared);
        let results =
            internal::run(&mut server.wire, &mut server.backend, batch, &mut Vec::new()).await?;
        for (command, nodes) in (first..).zip(queries.values()) {
            for row in results.rows(command) {
                let Some(node) = nodes.get(column(row, 0)) else { continue };
                let (verdict, used) = node.read(column(row, 1), column(row, 2));
                verdicts.entry(node.clone()).or_default().merge(&verdict);
                for used in used {
                    wanted.extend((!verdicts.contains_key(&used)).then(|| used.clone()));
                    users.entry(used).or_default().push(node.clone());
                }
                // Clients share this thread.
                tokio::task::coop::consume_budget().await;
            }
        }
    }
}

/// Merges each node's verdict into those of its users. The graph may have cycles.
fn propagate(
    mut verdicts: BTreeMap<Node, Verdict>,
    users: &BTreeMap<Node, Vec<Node>>,
) -> BTreeMap<Node, Verdict> {
    let mut changed: BTreeSet<&Node> = users.keys().collect();
    while let Some(node) = changed.pop_last() {
        let verdict = verdicts.get(node).cloned().unwrap_or(Verdict::UNKNOWN);
        for user in users.get(node).into_iter().flatten() {
            if verdicts.get_mut(user).is_some_and(|own| own.merge(&verdict)) {
                changed.insert(user);
            }
        }
    }
    verdicts
}
