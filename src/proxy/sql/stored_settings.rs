//! What the code stored in a database does with settings, and through which names a statement
//! reaches that code.
//!
//! The query lists functions, expression trees and dependencies under their [`Key`]s. It takes no
//! lock on a user table. Its text is in hex, because the client's encoding may not represent it.

use std::collections::{BTreeMap, BTreeSet};

use tokio::task::coop::consume_budget;

use super::mentions::{Key, Mentions, for_each_key};
use super::setting_names::custom_name;
use super::setting_use::{ALL, SettingUse};
use crate::session::relay::Row;
use crate::session::snapshot::TRANSACTION_SETTINGS;

/// Maximum number of custom settings that are read from a session because stored code names them.
/// Further ones count as computed.
const NAMES_MAX: usize = 1000;

/// A common table expression with the user-defined functions, for a role that may not read
/// `pg_proc`. Languages other than `internal` (12) and C (13) appear as SQL (14).
pub(crate) const PG_PROC_SUBSTITUTE: &str = r"pg_proc(oid, xmin, proname, prolang, prosrc, probin, proconfig, proargdefaults) AS (
  SELECT objid, d.xmin, a.object_names[2],
    CASE substring(code FROM $r$\n LANGUAGE (\w+)$r$) WHEN 'internal' THEN 12 WHEN 'c' THEN 13 ELSE 14 END::oid,
    coalesce(split_part(code, substring(code FROM $r$\nAS (\$\w+\$)$r$), 2), code, ''),
    substring(code FROM $r$\nAS '([^']*)'$r$),
    ARRAY(SELECT m[1] || '=' FROM regexp_matches(code, $r$\n SET \W?([\w.$]+)$r$, 'g') m), NULL::text
  FROM (SELECT objid, xmin FROM pg_depend WHERE classid = 1255 AND objid >= 16384 AND refclassid = 2615) d,
    pg_identify_object_as_address(1255, objid, 0) a,
    pg_get_functiondef(CASE WHEN a.type <> 'aggregate' THEN objid END) code)";

/// Must precede [`query`] in its transaction. With the outdated statistics that follow a migration,
/// nested loops would take quadratic time.
pub(crate) const PLANNER_SETTINGS: &str =
    "SELECT set_config('enable_nestloop', 'off', true), set_config('enable_hashjoin', 'on', true)";

/// Returns the query for [`StoredSettings::analyze`]. It needs `search_path = pg_catalog`.
pub(crate) fn query(can_read_pg_proc: bool) -> String {
    let rest = include_str!("stored_settings.sql");
    match can_read_pg_proc {
        true => format!("WITH {rest}"),
        false => format!("WITH {PG_PROC_SUBSTITUTE}, {rest}"),
    }
}

#[derive(Debug, Default)]
pub(crate) struct StoredSettings {
    /// The custom settings that stored code names.
    pub(crate) names: BTreeSet<String>,
    /// The settings that are changed beyond the transaction, and the keys that lead there.
    changed: BTreeMap<String, BTreeSet<Key>>,
    /// The keys that lead to a lasting change of a setting whose name is unknown.
    computing: BTreeSet<Key>,
    /// The same for changes that end with the transaction.
    computing_locally: BTreeSet<Key>,
    may_reset: BTreeSet<String>,
}

impl StoredSettings {
    /// Analyzes the result of [`query`]. It yields often, because the thread serves other clients.
    pub(crate) async fn analyze(rows: Vec<Row>) -> Self {
        let (mut stored, mut unrestricted) = (Self::default(), BTreeSet::new());
        let (mut functions, mut edges) = (Vec::new(), Vec::new());
        for row in rows {
            let [Some(kind), Some(key), Some(content)] = &row[..] else { continue };
            let (key, content) = (parse_key(&decode_hex(key)), decode_hex(content));
            let found = match &kind[..] {
                b"code" => {
                    let found = SettingUse::of_function(&content);
                    functions.push((key, content));
                    found
                }
                b"tree" => scan_tree(&String::from_utf8_lossy(&content)),
                b"clause" => SettingUse {
                    custom: content.split(|b| *b == b'=').take(1).filter_map(custom_name).collect(),
                    ..SettingUse::default()
                },
                _ => {
                    edges.push((parse_key(&content), key));
                    continue;
                }
            };
            edges.extend(found.assembles_sql.then_some((Key::ANYTHING, key)));
            unrestricted.extend(found.runs_any_sql.then_some(key));
            stored.add(key, found);
            consume_budget().await;
        }
        let mut sets: Vec<_> = stored.changed.values_mut().collect();
        sets.extend([&mut stored.computing, &mut stored.computing_locally]);
        sets.retain(|keys| !keys.is_empty());
        if sets.is_empty() && unrestricted.is_empty() {
            return stored;
        }
        for (function, body) in functions {
            for_each_key(&body, 1, &mut |used| edges.push((used, function)));
            consume_budget().await;
        }
        edges.sort_unstable();
        edges.dedup();
        for keys in sets {
            keys.insert(Key::ANYTHING);
            add_users(keys, &edges);
        }
        // Many extensions have a function that executes its argument. It counts only where it is
        // named, or all dynamic SQL in such a database would pin its session.
        add_users(&mut unrestricted, &edges);
        stored.computing.append(&mut unrestricted);
        stored
    }

    fn add(&mut self, key: Key, found: SettingUse) {
        for name in found.custom {
            if self.names.len() < NAMES_MAX {
                self.names.insert(name);
            }
        }
        for name in found.changed {
            if name.contains('.') && !self.names.contains(&name) {
                self.computing.insert(key);
            } else if !matches!(&*name, "constraints" | "transaction")
                && !TRANSACTION_SETTINGS.contains(&&*name)
            {
                self.changed.entry(name).or_default().insert(key);
            }
        }
        self.computing.extend(found.computes_name.then_some(key));
        self.computing_locally.extend(found.computes_local_name.then_some(key));
        self.may_reset.extend(found.may_reset);
        self.may_reset.extend(found.runs_any_sql.then(|| ALL.to_owned()));
    }

    /// Checks whether any stored code changes a setting beyond the transaction.
    pub(crate) fn has_setters(&self) -> bool {
        !self.changed.is_empty() || !self.computing.is_empty()
    }

    /// Checks whether a session may have changed a setting whose name is unknown.
    pub(crate) fn computes_name(&self, mentions: &Mentions) -> bool {
        !self.computing.is_empty() && mentions.all().any(|key| self.computing.contains(&key))
    }

    /// The same for a change that ended with its transaction.
    pub(crate) fn computes_local_name(&self, mentions: &Mentions) -> bool {
        let keys = &self.computing_locally;
        !keys.is_empty() && mentions.all().any(|key| keys.contains(&key))
    }

    /// Returns the custom settings that stored code may have changed in a session.
    pub(crate) fn changed_by(&self, mentions: &Mentions) -> impl Iterator<Item = &String> {
        let is_reached = |keys: &BTreeSet<Key>| mentions.all().any(|key| keys.contains(&key));
        let changed = self.changed.iter();
        changed
            .filter(move |(name, keys)| name.contains('.') && is_reached(keys))
            .map(|(name, _)| name)
    }

    /// Checks whether stored code may have changed a setting since the session's state was read.
    pub(crate) fn has_changed_since_capture(&self, mentions: &Mentions) -> bool {
        let mut sets = self.changed.values().chain([&self.computing]);
        sets.any(|keys| mentions.since_capture().any(|key| keys.contains(&key)))
    }

    /// Checks whether stored code may return a setting to its default.
    pub(crate) fn may_reset(&self, name: &str) -> bool {
        self.may_reset.contains(name) || self.may_reset.contains(ALL)
    }
}

/// Adds everything that uses one of `keys`, also indirectly. `edges` has sorted pairs of a key and
/// its user.
fn add_users(keys: &mut BTreeSet<Key>, edges: &[(Key, Key)]) {
    let mut open: Vec<Key> = keys.iter().copied().collect();
    while let Some(key) = open.pop() {
        let from = edges.partition_point(|(used, _)| *used < key);
        let users = edges[from..].iter().take_while(|(used, _)| *used == key);
        open.extend(users.map(|(_, user)| *user).filter(|user| keys.insert(*user)));
    }
}

fn decode_hex(text: &[u8]) -> Vec<u8> {
    let digit = |byte: u8| char::from(byte).to_digit(16).unwrap_or_default() as u8;
    text.chunks_exact(2).map(|pair| digit(pair[0]) << 4 | digit(pair[1])).collect()
}

fn parse_key(text: &[u8]) -> Key {
    text.split_first().map_or(Key::IMPLICIT, |(kind, name)| Key::new(*kind, name))
}

/// Analyzes a `pg_node_tree`. Functions 2077 and 3294 are `current_setting`, and 2078 is
/// `set_config`.
fn scan_tree(tree: &str) -> SettingUse {
    let mut found = SettingUse::default();
    for (at, marker) in tree.match_indices(":funcid ") {
        let call = &tree[at + marker.len()..];
        let Some(function @ ("2077" | "2078" | "3294")) = call.split(' ').next() else { continue };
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
