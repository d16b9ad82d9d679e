//! The effects of a database's stored code on a session, and the names through which a statement
//! reaches that code.
//!
//! The query lists functions, expression trees and dependencies under their [`Key`]s. It takes no
//! lock on a user table. Its text is in hex, because the client's encoding may not represent it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::task::coop::consume_budget;

use super::function_body::{executes_argument, has_relative_time, keeps_state, unqualified_types};
use super::mentions::{Key, Mentions, calls_setseed, for_each_key};
use super::setting_names::{SUPERUSER_ONLY, custom_name};
use super::setting_use::{ALL, SettingUse, contains};
use super::statement_effects::{BINDS_BACKEND, StatementEffect};
use crate::auth::local_catalog::unhex;
use crate::session::relay::Row;
use crate::session::snapshot::TRANSACTION_SETTINGS;

/// Maximum number of custom settings that are read from a session because stored code names them.
/// Further ones count as computed.
const NAMES_MAX: usize = 1000;

/// A common table expression with the user-defined functions, for a role that may not read
/// `pg_proc`. Languages other than `internal` (12) and C (13) appear as SQL (14).
pub(crate) const PG_PROC_SUBSTITUTE: &str = r"pg_proc(oid, xmin, proname, prolang, prosrc, probin, proconfig, proargdefaults, provolatile) AS (
  SELECT objid, d.xmin, a.object_names[2],
    CASE substring(code FROM $r$\n LANGUAGE (\w+)$r$) WHEN 'internal' THEN 12 WHEN 'c' THEN 13 ELSE 14 END::oid,
    coalesce(split_part(code, substring(code FROM $r$\nAS (\$\w+\$)$r$), 2), code, ''),
    substring(code FROM $r$\nAS '([^']*)'$r$),
    ARRAY(SELECT m[1] || '=' FROM regexp_matches(code, $r$\n SET \W?([\w.$]+)$r$, 'g') m), NULL::text,
    CASE WHEN code ~ $r$\n (IMMUTABLE|STABLE)$r$ THEN 's' ELSE 'v' END
  FROM (SELECT objid, xmin FROM pg_depend WHERE classid = 1255 AND objid >= 16384 AND refclassid = 2615) d,
    pg_identify_object_as_address(1255, objid, 0) a,
    pg_get_functiondef(CASE WHEN a.type <> 'aggregate' THEN objid END) code)";

/// Query for the names that types, tables or collations have in several schemas, apart from temporary
/// ones. `typarray` is 0 for an array type.
pub(crate) const SHARED_TYPES_QUERY: &str = "SELECT typname FROM pg_type WHERE oid >= 16384 AND typarray <> 0 \
     AND typnamespace NOT IN (SELECT oid FROM pg_namespace WHERE starts_with(nspname, 'pg_')) \
     GROUP BY typname HAVING count(*) > 1 \
     UNION SELECT collname FROM pg_collation GROUP BY collname HAVING count(DISTINCT collnamespace) > 1";

/// Must precede [`query`] in its transaction. With the outdated statistics that follow a migration,
/// nested loops would take quadratic time. Plain index scans would hide the entries of dropped objects.
pub(crate) const PLANNER_SETTINGS: &str = "SELECT set_config('enable_nestloop', 'off', true), set_config('enable_hashjoin', 'on', true), \
     set_config('enable_indexscan', 'off', true)";

/// Returns the query for [`StoredSettings::analyze`]. It needs `search_path = pg_catalog`.
pub(crate) fn query(can_read_pg_proc: bool) -> String {
    let groups: [&[u32]; 4] = [&SETTING_FUNCTIONS, &LOCK_FUNCTIONS, &BINDING_FUNCTIONS, &[SETSEED]];
    let oids: Vec<String> = groups.into_iter().flatten().map(u32::to_string).collect();
    let rest = include_str!("stored_settings.sql")
        .replace("{functions}", &oids.join("|"))
        .replace("{shared_types}", SHARED_TYPES_QUERY);
    match can_read_pg_proc {
        true => format!("WITH {rest}"),
        false => format!("WITH {PG_PROC_SUBSTITUTE}, {rest}"),
    }
}

/// The setting that `set_limit` of pg_trgm changes.
pub(crate) const TRIGRAM_LIMIT: &str = "pg_trgm.similarity_threshold";
/// The OIDs of the functions that take a session-level advisory lock.
pub(super) const LOCK_FUNCTIONS: [u32; 8] = [2880, 2881, 2882, 2883, 2886, 2887, 2888, 2889];

/// The OIDs of the functions in [`BINDS_BACKEND`].
const BINDING_FUNCTIONS: [u32; 9] = [2172, 3779, 3786, 4220, 4221, 4222, 4223, 4224, 6006];
/// The OIDs of the functions that [`scan_tree`] examines.
const SETTING_FUNCTIONS: [u32; 3] = [2077, 2078, 3294];
/// The OID of `setseed`.
pub(super) const SETSEED: u32 = 1599;

static SCANS: AtomicU64 = AtomicU64::new(0);

/// Orders the catalog scans of this process. The default is the latest one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ScanNumber(u64);

impl ScanNumber {
    /// Precedes every scan.
    pub(crate) const FIRST: Self = Self(0);
    const NEVER: Self = Self(u64::MAX);
}

impl Default for ScanNumber {
    fn default() -> Self {
        Self(SCANS.load(Ordering::Relaxed))
    }
}

/// Something that stored code does to a session.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Effect {
    /// Changes this setting beyond the transaction.
    Changes(String),
    /// Changes a setting whose name is unknown beyond the transaction.
    ComputesName,
    /// Changes a setting whose name is unknown, for the transaction only.
    ComputesLocalName,
    /// May return this setting, or [`ALL`], to its default.
    Resets(String),
    /// See [`SettingUse::changes_parsing`].
    ChangesParsing,
    /// See [`keeps_state`].
    KeepsState,
    /// Calls `dblink_connect` or `dblink_connect_u`.
    OpensDblink,
    /// Calls one of [`BINDS_BACKEND`].
    BindsBackend,
    /// Calls `setseed`, or runs `SET seed`.
    Seeds,
    /// Keeps a type that depends on the caller's `search_path`, because several schemas have its
    /// name. See [`unqualified_types`].
    CachesTypes,
    /// Creates a temporary object with a name that the type of a function's variable has.
    HidesType,
    /// Changes `search_path`, possibly only for a time.
    ChangesSearchPath,
    /// Runs SQL or compiled code that cannot be examined.
    Unknown,
    /// Changes [`TRIGRAM_LIMIT`].
    SetsTrigramLimit,
    /// May use the domain `information_schema.time_stamp`, which the check for DDL relies on.
    UsesWatchedDomain,
}

impl Effect {
    /// Many extensions have such a function. It counts only where it is named, or all dynamic SQL in
    /// their databases would have the effect.
    fn needs_name(&self) -> bool {
        matches!(
            self,
            Self::Unknown
                | Self::BindsBackend
                | Self::ChangesSearchPath
                | Self::HidesType
                | Self::Seeds
                | Self::SetsTrigramLimit
                | Self::UsesWatchedDomain
        )
    }

    fn is_lasting(&self) -> bool {
        !matches!(
            self,
            Self::CachesTypes
                | Self::ChangesParsing
                | Self::ChangesSearchPath
                | Self::ComputesLocalName
                | Self::HidesType
                | Self::Resets(_)
                | Self::UsesWatchedDomain
        )
    }
}

/// The keys that lead to an effect, each with the first scan in which it no longer did.
type Keys = BTreeMap<Key, ScanNumber>;

#[derive(Debug, Default)]
pub(crate) struct StoredSettings {
    pub(crate) number: ScanNumber,
    /// The custom settings that stored code names.
    pub(crate) names: BTreeSet<String>,
    /// Whether the database has any function with a body.
    pub(crate) has_code: bool,
    /// Whether a function may have a constant such as `'now'`.
    pub(crate) has_relative_time: bool,
    effects: BTreeMap<Effect, Keys>,
    may_reset: BTreeSet<String>,
    /// The functions that have [`Effect::CachesTypes`] through a declaration of their own, or had it
    /// in an earlier scan.
    caching_functions: BTreeSet<Key>,
}

impl StoredSettings {
    /// Analyzes the result of [`query`]. `stateful` has the libraries whose code is unknown. It
    /// yields often, because the thread serves other clients.
    pub(crate) async fn analyze(rows: Vec<Row>, stateful: &BTreeSet<String>) -> Self {
        let (mut stored, mut functions, mut edges) = (Self::default(), Vec::new(), Vec::new());
        let mut with_own_path = BTreeSet::new();
        let (mut declared, mut shared_types) = (Vec::new(), BTreeSet::new());
        for row in rows {
            let [Some(kind), Some(key), Some(content)] = &row[..] else { continue };
            let [key, content] = [key, content].map(|hex| unhex(hex).unwrap_or_default());
            let (key, text) = (parse_key(&key), String::from_utf8_lossy(&content));
            let found = match &kind[..] {
                b"code" | b"code with path" => {
                    let has = |word| contains(&content, word);
                    let uses_domain = has("information_schema")
                        && ["routines", "triggers", "time_stamp"].into_iter().any(has);
                    stored.add_if(uses_domain, Effect::UsesWatchedDomain, key);
                    stored.add_if(keeps_state(&content), Effect::KeepsState, key);
                    stored.add_if(has("dblink_connect"), Effect::OpensDblink, key);
                    let binds = has("pg_") && BINDS_BACKEND.iter().copied().any(has);
                    stored.add_if(binds, Effect::BindsBackend, key);
                    stored.add_if(has("setseed") && may_call_setseed(&content), Effect::Seeds, key);
                    stored.has_relative_time |= has_relative_time(&content);
                    for name in unqualified_types(&content) {
                        // The temporary schema also precedes the path of a SET clause.
                        stored.add_if(true, Effect::HidesType, Key::new(b't', &name));
                        declared.extend((kind == b"code").then(|| (Key::new(b'r', &name), key)));
                    }
                    let found = SettingUse::of_function(&content);
                    functions.push((key, content));
                    found
                }
                b"dynamic" => {
                    stored.add_if(executes_argument(&content), Effect::Unknown, key);
                    continue;
                }
                b"tree" => {
                    stored.add_if(calls_any(&text, &LOCK_FUNCTIONS), Effect::KeepsState, key);
                    stored.add_if(calls_any(&text, &BINDING_FUNCTIONS), Effect::BindsBackend, key);
                    stored.add_if(calls_any(&text, &[SETSEED]), Effect::Seeds, key);
                    scan_tree(&text)
                }
                b"clause" => {
                    let mut found = SettingUse::default();
                    found.change(content.split(|b| *b == b'=').next(), true);
                    with_own_path.extend(std::mem::take(&mut found.changes_path).then_some(key));
                    found
                }
                b"shared type" => {
                    shared_types.insert(key);
                    continue;
                }
                b"library" => {
                    stored.add_if(stateful.contains(&*text), Effect::Unknown, key);
                    let sets_limit = text == "pg_trgm" && key == Key::new(b'f', b"set_limit");
                    stored.add_if(sets_limit, Effect::SetsTrigramLimit, key);
                    continue;
                }
                _ => {
                    let used = parse_key(&content);
                    stored.add_if(Key::DBLINK_CONNECT.contains(&used), Effect::OpensDblink, key);
                    edges.push((used, key));
                    continue;
                }
            };
            edges.extend(found.assembles_sql.then_some((Key::ANYTHING, key)));
            stored.add(key, found);
            consume_budget().await;
        }
        stored.has_code = !functions.is_empty();
        for (name, function) in declared {
            stored.add_if(shared_types.contains(&name), Effect::CachesTypes, function);
        }
        if !stored.has_effect_to_propagate(&functions).await {
            return stored;
        }
        for (function, body) in functions {
            for_each_key(&body, 1, &mut |used| edges.push((used, function)));
            consume_budget().await;
        }
        edges.sort_unstable();
        edges.dedup();
        // A SET clause ends with its function, so it matters only to the code that this one calls.
        let mut caching = stored.effects.get(&Effect::CachesTypes).cloned().unwrap_or_default();
        stored.caching_functions.extend(caching.keys().copied());
        add_users(&mut caching, &edges);
        for (used, user) in &edges {
            let calls_caching = with_own_path.contains(user) && caching.contains_key(used);
            stored.add_if(calls_caching, Effect::ChangesSearchPath, *user);
        }
        for (effect, keys) in &mut stored.effects {
            keys.extend((!effect.needs_name()).then_some((Key::ANYTHING, ScanNumber::NEVER)));
            add_users(keys, &edges);
        }
        stored
    }

    /// Checks whether the users of any key have to be found, which takes lexing every function.
    /// Each declaration has [`Effect::HidesType`], but only a temporary object of that name uses it.
    async fn has_effect_to_propagate(&self, functions: &[(Key, Vec<u8>)]) -> bool {
        if self.effects.is_empty() {
            return false;
        }
        let mut is_found = self.effects.keys().any(|effect| *effect != Effect::HidesType);
        for (_, body) in functions {
            if is_found {
                break;
            }
            if contains(body, "temp") {
                for_each_key(body, 1, &mut |key| {
                    is_found |= self.can_have(&Effect::HidesType, key)
                });
            }
            consume_budget().await;
        }
        is_found
    }

    fn add_if(&mut self, holds: bool, effect: Effect, key: Key) {
        if holds {
            self.effects.entry(effect).or_default().insert(key, ScanNumber::NEVER);
        }
    }

    fn add_names(&mut self, names: BTreeSet<String>) {
        for name in names {
            if self.names.len() < NAMES_MAX {
                self.names.insert(name);
            }
        }
    }

    fn add(&mut self, key: Key, found: SettingUse) {
        self.add_if(
            found.changes_parsing || found.changes_constants(),
            Effect::ChangesParsing,
            key,
        );
        self.add_if(found.sets_seed, Effect::Seeds, key);
        self.add_if(found.changes_path, Effect::ChangesSearchPath, key);
        self.add_names(found.custom);
        for name in found.changed {
            let is_lasting = !matches!(&*name, "constraints" | "transaction")
                && !TRANSACTION_SETTINGS.contains(&&*name);
            let is_known = match name.contains('.') {
                true => self.names.contains(&name),
                false => !SUPERUSER_ONLY.contains(&&*name),
            };
            let effect = if is_known { Effect::Changes(name) } else { Effect::ComputesName };
            self.add_if(is_lasting, effect, key);
        }
        self.add_if(found.computes_name, Effect::ComputesName, key);
        self.add_if(found.computes_local_name, Effect::ComputesLocalName, key);
        self.add_if(found.runs_any_sql, Effect::Unknown, key);
        self.add_if(found.runs_any_sql, Effect::UsesWatchedDomain, key);
        for name in found.may_reset.into_iter().chain(found.runs_any_sql.then(|| ALL.to_owned())) {
            self.add_if(true, Effect::Resets(name.clone()), key);
            self.may_reset.insert(name);
        }
    }

    /// Adds the code of the previous scan that has been dropped or replaced. Sessions may have run it.
    pub(crate) fn inherit(&mut self, previous: &Self) {
        self.number = ScanNumber(SCANS.fetch_add(1, Ordering::Relaxed) + 1);
        self.add_names(previous.names.clone());
        self.caching_functions.extend(previous.caching_functions.iter().copied());
        for (effect, keys) in &previous.effects {
            let own = self.effects.entry(effect.clone()).or_default();
            for (key, gone) in keys {
                own.entry(*key).or_insert(self.number.min(*gone));
            }
        }
    }

    fn leads_to(
        &self,
        effect: &Effect,
        mut used: impl Iterator<Item = Key>,
        since: ScanNumber,
    ) -> bool {
        self.effects.get(effect).is_some_and(|keys| used.any(|key| keys.get(&key) > Some(&since)))
    }

    /// Checks whether a session may have had an effect since its state was read.
    pub(crate) fn had_recently(&self, effect: &Effect, mentions: &Mentions) -> bool {
        self.leads_to(effect, mentions.since_capture(), mentions.covered_by)
    }

    /// Checks whether a session may ever have had an effect.
    pub(crate) fn had_ever(&self, effect: &Effect, mentions: &Mentions) -> bool {
        self.leads_to(effect, mentions.all(), mentions.covered_by)
    }

    /// Checks whether any stored code changes a session beyond the transaction.
    pub(crate) fn has_setters(&self) -> bool {
        self.effects.keys().any(Effect::is_lasting)
    }

    /// Checks whether a session may have changed a setting whose name is unknown.
    pub(crate) fn computes_name(&self, mentions: &Mentions) -> bool {
        [Effect::ComputesName, Effect::Unknown].iter().any(|effect| self.had_ever(effect, mentions))
    }

    /// Returns the custom settings that stored code may have changed in a session.
    pub(crate) fn changed_by(&self, mentions: &Mentions) -> impl Iterator<Item = &str> {
        self.effects.keys().filter_map(move |effect| {
            let name = match effect {
                Effect::Changes(name) if name.contains('.') => name,
                Effect::SetsTrigramLimit => TRIGRAM_LIMIT,
                _ => return None,
            };
            self.had_ever(effect, mentions).then_some(name)
        })
    }

    /// Checks whether stored code may have changed a built-in setting since the state was read.
    pub(crate) fn has_changed_builtin(&self, mentions: &Mentions) -> bool {
        self.effects.keys().any(|effect| {
            matches!(effect, Effect::Changes(name) if !name.contains('.'))
                && self.had_recently(effect, mentions)
        })
    }

    /// Checks whether stored code may have changed a session since its state was read.
    pub(crate) fn has_changed_since_capture(&self, mentions: &Mentions) -> bool {
        self.effects.keys().any(|effect| effect.is_lasting() && self.had_recently(effect, mentions))
    }

    /// Checks whether the use of a name can change a session beyond the transaction.
    pub(crate) fn leaves_state(&self, key: Key) -> bool {
        self.effects.iter().any(|(effect, keys)| effect.is_lasting() && keys.contains_key(&key))
    }

    /// Checks whether a session has used code that may reset a setting since its state was read.
    pub(crate) fn may_have_reset(&self, name: &str, mentions: &Mentions) -> bool {
        [name, ALL]
            .iter()
            .any(|name| self.had_recently(&Effect::Resets((*name).to_owned()), mentions))
    }

    /// Checks whether stored code may return a setting to its default.
    pub(crate) fn may_reset(&self, name: &str) -> bool {
        self.may_reset.contains(name) || self.may_reset.contains(ALL)
    }

    /// Checks whether the use of a name can have an effect.
    pub(crate) fn can_have(&self, effect: &Effect, key: Key) -> bool {
        self.effects.get(effect).is_some_and(|keys| keys.contains_key(&key))
    }

    /// Returns the number of names that lead to an effect, or did in an earlier scan.
    pub(crate) fn count_keys(&self, effect: &Effect) -> usize {
        self.effects.get(effect).map_or(0, Keys::len)
    }

    /// Checks for a function that caches types itself, and whose calls did not count in `previous`.
    pub(crate) fn has_new_caching_function(&self, previous: &Self) -> bool {
        self.caching_functions.iter().any(|key| !previous.can_have(&Effect::CachesTypes, *key))
    }
}

/// Adds everything that uses one of `keys`, also indirectly. `edges` has sorted pairs of a key and
/// its user.
fn add_users(keys: &mut Keys, edges: &[(Key, Key)]) {
    let mut open: Vec<Key> = keys.keys().copied().collect();
    while let Some(key) = open.pop() {
        let from = edges.partition_point(|(used, _)| *used < key);
        let users =
            edges[from..].iter().take_while(|(used, _)| *used == key).map(|(_, user)| *user);
        open.extend(users.filter(|user| keys.insert(*user, ScanNumber::NEVER).is_none()));
    }
}

/// Returns the OID of each function that a `pg_node_tree` calls, and the text after it.
fn calls(tree: &str) -> impl Iterator<Item = (&str, &str)> {
    tree.match_indices(":funcid ")
        .filter_map(|(at, marker)| tree[at + marker.len()..].split_once(' '))
}

fn calls_any(tree: &str, functions: &[u32]) -> bool {
    calls(tree).any(|(oid, _)| oid.parse().is_ok_and(|oid| functions.contains(&oid)))
}

/// A call in a string counts, because the function may pass it to one that executes it.
fn may_call_setseed(body: &[u8]) -> bool {
    calls_setseed(body, 1) || StatementEffect::from_text(body).seeds
}

fn parse_key(text: &[u8]) -> Key {
    text.split_first().map_or(Key::IMPLICIT, |(kind, name)| Key::new(*kind, name))
}

/// Analyzes a `pg_node_tree`. Functions 2077 and 3294 are `current_setting`, and 2078 is
/// `set_config`.
fn scan_tree(tree: &str) -> SettingUse {
    let mut found = SettingUse::default();
    for (function, call) in calls(tree).filter(|(oid, _)| matches!(*oid, "2077" | "2078" | "3294"))
    {
        let arguments = constant_arguments(call.split_once(":args (").unwrap_or_default().1);
        let argument = |index: usize| arguments.get(index).and_then(Option::as_deref);
        // A text value begins with its length.
        let name = argument(0).and_then(|bytes| bytes.get(4..));
        if function == "2078" {
            let is_local = argument(2).is_some_and(|bytes| bytes.contains(&1));
            let name = found.change(name, is_local);
            found.may_reset.extend(name.filter(|_| argument(1).is_none()));
        } else {
            found.custom.extend(name.and_then(custom_name));
        }
    }
    found
}

/// Returns the bytes of each node of a list; `None` for NULL and for a node that is no constant.
fn constant_arguments(list: &str) -> Vec<Option<Vec<u8>>> {
    let constant = |node: &str| {
        let bytes = node.strip_prefix("{CONST ")?.split_once('[')?.1.split_once(']')?.0;
        bytes.split_whitespace().map(|n| n.parse::<i16>().ok().map(|n| n as u8)).collect()
    };
    let (mut arguments, mut start, mut depth) = (Vec::new(), 0, 0_usize);
    let mut bytes = list.bytes().enumerate();
    while let Some((at, byte)) = bytes.next() {
        match (byte, depth) {
            (b'\\', _) => _ = bytes.next(),
            (b')' | b'}', 0) => break,
            (b'{', 0) => (start, depth) = (at, 1),
            (b'{', _) => depth += 1,
            (b'}', _) => {
                depth -= 1;
                arguments.extend((depth == 0).then(|| constant(&list[start..at])));
            }
            _ => {}
        }
    }
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;

    const DECLARES_ORDERS: &str = "DECLARE r orders%ROWTYPE; BEGIN END";

    /// Analyzes rows that consist of a kind, a key and the content.
    async fn analyze(rows: &[[&str; 3]]) -> StoredSettings {
        let hex = |text: &str| -> Option<Vec<u8>> {
            Some(text.bytes().flat_map(|byte| format!("{byte:02x}").into_bytes()).collect())
        };
        let rows: Vec<Row> = rows
            .iter()
            .map(|&[kind, key, content]| {
                vec![Some(kind.as_bytes().to_vec()), hex(key), hex(content)]
            })
            .collect();
        StoredSettings::analyze(rows, &BTreeSet::new()).await
    }

    #[tokio::test]
    async fn a_new_caller_is_no_new_caching_function() {
        let (shared, net) = (["shared type", "rorders", ""], ["code", "fnet", DECLARES_ORDERS]);
        let old = analyze(&[shared, net]).await;
        assert!(old.has_new_caching_function(&analyze(&[net]).await));

        let (caller, partition) = (["code", "fcaller", "SELECT net()"], ["edge", "wpart", "fnet"]);
        let called = analyze(&[shared, net, caller, partition]).await;
        assert!(called.count_keys(&Effect::CachesTypes) > old.count_keys(&Effect::CachesTypes));
        assert!(!called.has_new_caching_function(&old));

        // The number of such functions stays the same.
        let replaced = analyze(&[shared, ["code", "fgross", DECLARES_ORDERS]]).await;
        assert!(replaced.has_new_caching_function(&old));
    }

    #[tokio::test]
    async fn a_hidden_type_is_propagated_only_if_a_function_hides_it() {
        let (net, caller) =
            (["code", "fnet", DECLARES_ORDERS], ["code", "fcaller", "SELECT make()"]);
        for (table, expected) in [("orders", true), ("drafts", false)] {
            let body = format!("BEGIN CREATE TEMP TABLE {table} () ON COMMIT DROP; END");
            let stored = analyze(&[net, caller, ["code", "fmake", body.as_str()]]).await;
            assert!(stored.can_have(&Effect::HidesType, Key::new(b't', b"orders")));
            assert_eq!(stored.can_have(&Effect::HidesType, Key::new(b'f', b"caller")), expected);
            let functions = [(Key::new(b'f', b"make"), body.into_bytes())];
            assert_eq!(stored.has_effect_to_propagate(&functions).await, expected, "{table}");
        }
    }
}
