//! Read/write splitting: decides whether a standby would answer a batch as the primary does.
//!
//! The text has to be a plain query ([`crate::routing::read_classifier`]), and every name in it has
//! to pass a check in the catalogs. That check follows views, inheritance and row security policies
//! down to the tables and functions that they use.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use quorate_pgwire::frames::{self, HEADER_BYTES};
use quorate_pgwire::protocol::frontend;
use quorate_pgwire::sql::{split_cstring, truncate_name};
use quorate_types::lock::MutexExt;
use tokio::time::Instant;

use super::group::PoolGroup;
use super::inspect::begin_catalog_query;
use super::internal::{self, InternalStatement, column};
use super::server::PooledServer;
use super::session_state::{Isolation, SessionState};
use crate::routing::read_classifier::{self, ReadClass};

/// How long read/write splitting caches whether a table or function is safe to use on a standby.
/// Extended to [`REFRESH_FACTOR`] times the duration of the catalog lookup if that is longer.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const REFRESH_FACTOR: u32 = 50;
/// Maximum number of SQL identifiers for which read/write splitting caches whether they are safe to
/// use on a standby.
const CACHED_NAMES_MAX: usize = 10_000;

/// Returns the names among `$1` that only the primary can answer for: sequences, unlogged and
/// foreign tables, system views, user-defined functions that are not immutable, and views and
/// policies that use any of these or a built-in function that depends on the server. Runs with
/// `search_path = pg_catalog`. A built-in function of one argument can be called as `(x).name`.
/// The test of `relhassubclass` avoids a scan of `pg_inherits` for each partition.
const PRIMARY_ONLY_QUERY: &str = r#"
WITH RECURSIVE wanted(name) AS (SELECT unnest($1::name[])),
used(name, kind, id) AS (
  SELECT relname, 'relid' COLLATE "C", oid FROM pg_class JOIN wanted ON relname = name
    WHERE relnamespace NOT IN (SELECT oid FROM pg_namespace WHERE nspname = 'information_schema')
  UNION SELECT name, part.kind, part.id FROM used, LATERAL (
    SELECT 'relid', inhrelid FROM pg_inherits WHERE inhparent = used.id
      AND (SELECT relhassubclass FROM pg_class WHERE oid = used.id)
    UNION ALL SELECT m[1], m[2]::oid FROM (
        SELECT ev_action::text FROM pg_rewrite JOIN pg_class c ON c.oid = ev_class
          WHERE ev_class = used.id AND ev_type = '1' AND relkind = 'v'
        UNION ALL SELECT polqual::text FROM pg_policy WHERE polrelid = used.id
      ) tree(nodes), regexp_matches(nodes, ':(relid|funcid|opfuncid|aggfnoid) ([0-9]+)', 'g') m
  ) part(kind, id) WHERE used.kind = 'relid'
)
SELECT name FROM used JOIN pg_class c ON kind = 'relid' AND c.oid = id
  WHERE relkind IN ('S', 'f') OR relpersistence = 'u' OR (relkind = 'v' AND c.oid < 16384)
UNION SELECT name FROM used JOIN pg_proc p ON kind <> 'relid' AND p.oid = id
  WHERE provolatile <> 'i' AND NOT (p.oid < 16384 AND (
    proname IN ('random', 'gen_random_uuid', 'clock_timestamp', 'pg_sleep', 'pg_is_in_recovery', 'pg_has_role')
    OR provolatile = 's' AND proname !~ '^(pg_|txid_|mxid_)|_to_xml'))
UNION SELECT proname FROM pg_proc JOIN wanted ON proname = name WHERE oid >= 16384 AND provolatile <> 'i'
  OR provolatile = 'v' AND pronargs = 1 AND proargtypes[0] <> 'internal'::regtype AND proname !~ '^pg_'"#;

pub(super) type Names = Vec<Box<[u8]>>;

/// Caches, for read/write splitting, whether each table or function name is safe to use on a
/// standby.
#[derive(Debug, Default)]
pub(super) struct RoutingCache {
    is_standby_safe: BTreeMap<Box<[u8]>, bool>,
    /// When all cached names were last looked up in the catalogs, and when the next lookup is due.
    checked: Option<(Instant, Instant)>,
}

impl RoutingCache {
    fn is_current(&self, group: &PoolGroup) -> bool {
        // A standby may not have replayed DDL yet when it is first asked after it.
        let saw_ddl = |at: Instant| group.last_ddl().is_none_or(|ddl| ddl + REFRESH_INTERVAL < at);
        self.checked.is_some_and(|(at, expires)| Instant::now() < expires && saw_ddl(at))
    }
}

/// Whether a client's query or batch must run on the primary or may run on a standby.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Route {
    Primary,
    /// The client's batch may go to any server, because it executes nothing or only ends the
    /// transaction.
    Anywhere,
    /// The batch may run on a standby, provided that the catalog lookup in [`check`] finds all its
    /// tables and functions safe to use there.
    Standby(Names),
}

/// Routes the query or the batch at the start of `input`. `in_transaction` if a read-only
/// transaction is open. `standby` is the address of the one that the client uses, or has used last.
pub(super) fn route(
    input: &[u8],
    session: &SessionState,
    in_transaction: bool,
    group: &PoolGroup,
    standby: Option<&str>,
) -> Route {
    let mut names = Vec::new();
    match classify(input, session, in_transaction, &mut names) {
        None => return Route::Primary,
        Some(false) => return Route::Anywhere,
        Some(true) => {}
    }
    // In encodings such as SJIS, the lexer splits or changes such a name.
    if names.iter().any(|name| !name.is_ascii())
        && session.parameters.converts_text()
        && session.parameters.get("client_encoding") != b"UTF8"
    {
        return Route::Primary;
    }
    let caches = group.routing_caches.lock_unpoisoned();
    let cache = standby.map_or(caches.values().next(), |address| caches.get(address));
    let cache = cache.filter(|cache| cache.is_current(group));
    let mut unchecked = Vec::new();
    for name in names {
        match cache.and_then(|cache| cache.is_standby_safe.get(&*name)) {
            Some(true) => {}
            Some(false) => return Route::Primary,
            None => unchecked.push(name.into()),
        }
    }
    Route::Standby(unchecked)
}

/// Classifies a client's batch of messages for read/write splitting, and returns whether it reads
/// any data. `None` if its SQL is not safe for a standby, or it has not arrived in full.
fn classify<'a>(
    mut input: &'a [u8],
    session: &'a SessionState,
    mut in_transaction: bool,
    names: &mut Vec<Cow<'a, [u8]>>,
) -> Option<bool> {
    let (mut has_read, mut has_ended, mut has_portal) = (false, false, false);
    let mut parsed: BTreeMap<&[u8], ReadClass> = BTreeMap::new();
    loop {
        let (tag, length) = frames::parse_header(input).ok()??;
        let (first, rest) = split_cstring(input.get(HEADER_BYTES..length)?);
        input = &input[length..];
        has_portal |= tag == frontend::BIND && !first.is_empty();
        let reads = match tag {
            frontend::QUERY if !has_portal => read_classifier::classify(first, names),
            frontend::PARSE => {
                let reads = read_classifier::classify(split_cstring(rest).0, names);
                if reads == ReadClass::PrimaryOnly {
                    return None;
                }
                parsed.insert(first, reads);
                continue;
            }
            frontend::BIND => match parsed.get(split_cstring(rest).0) {
                Some(reads) => *reads,
                None => {
                    let statement = session.statements.get(truncate_name(split_cstring(rest).0))?;
                    let (reads, used) = statement.source.routing();
                    names.extend(used.iter().map(|name| Cow::Borrowed(&**name)));
                    *reads
                }
            },
            frontend::DESCRIBE | frontend::EXECUTE | frontend::CLOSE => continue,
            // A named portal could not follow its transaction to the primary.
            frontend::SYNC if in_transaction && has_portal => return None,
            frontend::SYNC => return Some(has_read || !names.is_empty()),
            _ => return None,
        };
        match reads {
            _ if has_ended => return None,
            ReadClass::Query => has_read = true,
            ReadClass::TimeDependent if !in_transaction => has_read = true,
            ReadClass::Introspection if in_transaction => has_read = true,
            ReadClass::Begin { read_committed }
                if !in_transaction
                    && !has_read
                    && (read_committed || session.isolation == Isolation::ReadCommitted) =>
            {
                (in_transaction, has_read) = (true, true);
            }
            ReadClass::EndTransaction if in_transaction => has_ended = true,
            _ => return None,
        }
        if tag == frontend::QUERY {
            return Some(has_read);
        }
    }
}

/// Looks up table and function names in the catalogs, and returns whether a query that uses them
/// may run on a standby. The caller sets the deadline.
pub(super) async fn check(
    server: &mut PooledServer,
    group: &PoolGroup,
    wanted: &Names,
) -> Result<bool, internal::Error> {
    let started = Instant::now();
    let mut names = wanted.clone();
    let refreshes = {
        let mut caches = group.routing_caches.lock_unpoisoned();
        let cache = caches.entry(server.slot.pool.address.clone()).or_default();
        let after_ddl = group.last_ddl().is_some_and(|ddl| started < ddl + REFRESH_INTERVAL);
        let refreshes = !after_ddl
            && (!cache.is_current(group) || cache.is_standby_safe.len() >= CACHED_NAMES_MAX);
        if refreshes && cache.is_standby_safe.len() < CACHED_NAMES_MAX {
            names.extend(cache.is_standby_safe.keys().cloned());
        }
        refreshes
    };
    // Only ASCII reads the same in the encodings of all clients.
    names.retain(|name| name.is_ascii() || wanted.contains(name));
    let array = super::catalog::array(&names);
    let prepared = &mut server.backend.internal;
    let mut batch = begin_catalog_query(prepared);
    let result_index =
        batch.execute(prepared, InternalStatement::StandbyCheck, PRIMARY_ONLY_QUERY, &[&array]);
    batch.commit(prepared);
    let results =
        internal::run(&mut server.wire, &mut server.backend, batch, &mut Vec::new()).await?;
    let mut is_standby_safe: BTreeMap<_, _> = names.into_iter().map(|name| (name, true)).collect();
    is_standby_safe
        .extend(results.rows(result_index).iter().map(|row| (column(row, 0).into(), false)));
    let all_safe = wanted.iter().all(|name| is_standby_safe.get(name) == Some(&true));
    let mut caches = group.routing_caches.lock_unpoisoned();
    let cache = caches.entry(server.slot.pool.address.clone()).or_default();
    if refreshes {
        let expires = Instant::now() + REFRESH_INTERVAL.max(started.elapsed() * REFRESH_FACTOR);
        *cache = RoutingCache { is_standby_safe, checked: Some((started, expires)) };
    } else if cache.is_standby_safe.len() < CACHED_NAMES_MAX {
        cache.is_standby_safe.extend(is_standby_safe);
    }
    Ok(all_safe)
}

#[cfg(test)]
mod tests {
    use quorate_pgwire::frames::message;
    use quorate_pgwire::protocol::target;

    use super::*;

    #[test]
    fn a_batch_is_routed_as_a_whole() {
        let classified = |messages: &[(u8, &[u8])], in_transaction| {
            let input: Vec<u8> =
                messages.iter().flat_map(|(tag, body)| message(*tag, body)).collect();
            classify(&input, &SessionState::default(), in_transaction, &mut Vec::new())
        };
        let read = (frontend::PARSE, &b"\0SELECT 1\0\0\0"[..]);
        let write = (frontend::PARSE, &b"\0DELETE FROM t\0\0\0"[..]);
        let begin = (frontend::PARSE, &b"\0BEGIN READ ONLY\0\0\0"[..]);
        let commit = (frontend::PARSE, &b"\0COMMIT\0\0\0"[..]);
        let (bind, sync) = ((frontend::BIND, &[0; 8][..]), (frontend::SYNC, &b""[..]));
        let cursor = (frontend::BIND, &b"c\0\0\0\0\0\0\0\0"[..]);
        assert_eq!(classified(&[read, bind, sync], false), Some(true));
        assert_eq!(classified(&[begin, bind, read, bind, commit, bind, sync], false), Some(true));
        assert_eq!(classified(&[commit, bind, sync], true), Some(false));
        assert_eq!(
            classified(&[(frontend::CLOSE, &[target::STATEMENT, b'a', 0]), sync], false),
            Some(false)
        );
        for primary in [
            &[read, bind][..],
            &[bind, sync],
            &[write, sync],
            &[read, bind, write, bind, sync],
            &[begin, bind, read, cursor, sync],
            &[begin, bind, commit, bind, read, bind, sync],
        ] {
            assert_eq!(classified(primary, false), None, "{primary:?}");
        }
    }
}
