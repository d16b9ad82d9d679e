//! Detects DDL, from any connection or from WAL replay, at a cost that does not depend on the size
//! of the schema.
//!
//! PostgreSQL tells every backend about DDL, so that it can invalidate its caches. Four kinds of
//! cache entries are dropped at *any* change of their catalog: a failed lookup of a file node, the
//! candidates for a function name, those for an operator name, and the constraints of a domain. The
//! check uses one of each, and sees in the backend's statistics whether that took an index scan. So
//! it also notices an object that was created and dropped again.
//!
//! There is no such cache entry for casts. The check counts the entries of their index instead, which
//! include dropped casts. It uses a bitmap scan, because a plain one would remove those.

use std::ops::RangeInclusive;

use tokio::time::Instant;

use crate::pool::internal::{BatchResults, InternalBatch, InternalStatement};
use crate::pool::session_state::BackendState;

/// The major versions whose caches are known to behave like this, and whose commands and functions
/// the allow-list knows.
pub(super) const KNOWN_VERSIONS: RangeInclusive<u32> = 13..=18;

/// The numbers are the OIDs of the indexes that the lookups scan.
///
/// A commit is visible an instant before it is announced. A relation stays locked until then, but
/// other objects do not, so the newest ones are also read directly.
///
/// In the query of `pg_cast`, the `OR` rules out a plain index scan, the subqueries keep the planner
/// from reading the index, and the cost of `to_tsvector`, which never runs, rules out a sequential scan.
const CHECK_QUERY: &str = "SELECT \
    pg_catalog.pg_stat_get_xact_numscans(3455), pg_catalog.pg_filenode_relation(0, 1), \
    pg_catalog.pg_stat_get_xact_numscans(3455), \
    pg_catalog.pg_stat_get_xact_numscans(2666), \
    pg_catalog.array_in('{NULL}', 'information_schema.time_stamp'::pg_catalog.regtype, -1) IS NULL, \
    pg_catalog.pg_stat_get_xact_numscans(2666), \
    pg_catalog.pg_stat_get_xact_numscans(2689), pg_catalog.to_regoper('pg_catalog.@#@#'), \
    pg_catalog.pg_stat_get_xact_numscans(2689), \
    pg_catalog.pg_stat_get_xact_numscans(2691), pg_catalog.to_regproc('pg_catalog.quorate_proxy'), \
    pg_catalog.pg_stat_get_xact_numscans(2691), \
    ARRAY[(SELECT oid FROM pg_catalog.pg_proc ORDER BY 1 DESC LIMIT 1), \
      (SELECT oid FROM pg_catalog.pg_operator ORDER BY 1 DESC LIMIT 1), \
      (SELECT oid FROM pg_catalog.pg_constraint ORDER BY 1 DESC LIMIT 1)], \
    pg_catalog.current_setting('track_counts'), pg_catalog.current_setting('ignore_system_indexes'), \
    pg_catalog.timestamp_hash(pg_catalog.timezone(INTERVAL '0', pg_catalog.pg_conf_load_time())), \
    pg_catalog.pg_stat_get_xact_numscans(2660), pg_catalog.pg_stat_get_xact_tuples_returned(2660), \
    ARRAY(SELECT oid FROM pg_catalog.pg_cast WHERE (oid OPERATOR(pg_catalog.=) 0 \
        OR oid OPERATOR(pg_catalog.>) (SELECT 16383) AND oid OPERATOR(pg_catalog.<=) (SELECT -1)) \
      AND (castsource IS NOT NULL OR pg_catalog.to_tsvector(castmethod::pg_catalog.text) IS NULL) IS TRUE), \
    pg_catalog.pg_stat_get_xact_numscans(2660), pg_catalog.pg_stat_get_xact_tuples_returned(2660), \
    pg_catalog.age('3'::pg_catalog.xid), pg_catalog.txid_snapshot_xmin(pg_catalog.txid_current_snapshot())";

/// Columns of [`CHECK_QUERY`]. A lookup has three: a count, its result, and the count again.
mod column {
    pub(super) const LOOKUPS: [usize; 4] = [0, 3, 6, 9];
    pub(super) const NEWEST_OBJECTS: usize = 12;
    pub(super) const TRACK_COUNTS: usize = 13;
    pub(super) const IGNORE_INDEXES: usize = 14;
    pub(super) const CONFIGURATION: usize = 15;
    /// These two counts are read again three columns later.
    pub(super) const CAST_SCANS: usize = 16;
    pub(super) const CAST_ENTRIES: usize = 17;
    pub(super) const CASTS: usize = 18;
    /// The distance of the next transaction ID from the first normal one.
    pub(super) const XID_AGE: usize = 21;
    pub(super) const OLDEST_RUNNING_XID: usize = 22;
}

const FIRST_NORMAL_XID: i64 = 3;

/// The user-defined casts in the index of `pg_cast`.
#[derive(Debug, PartialEq, Eq)]
struct Casts {
    visible: Vec<u8>,
    /// Number of those that are dropped, or not yet committed.
    hidden: i64,
}

/// The state of the successive checks on one backend.
#[derive(Debug)]
pub(in crate::pool) struct ChangeWatch {
    /// No DDL was committed between this time and the latest check.
    pub(super) quiet_since: Instant,
    answered: Instant,
    newest_objects: Vec<u8>,
    configuration: Vec<u8>,
    casts: Casts,
    /// A transaction before this ID may still commit one of the hidden casts.
    awaited_xid: Option<i64>,
}

/// A check that has been added to a batch.
pub(in crate::pool) struct PendingCheck {
    /// Taken from the backend, because a batch that fails may have refilled the caches.
    previous: Option<ChangeWatch>,
    started: Instant,
    command: usize,
}

/// The result of a check.
#[derive(Debug, Clone, Copy)]
pub(super) struct CheckResult {
    pub(super) started: Instant,
    pub(super) answered: Instant,
    pub(super) finding: Finding,
    /// Whether the server has reloaded its configuration.
    pub(super) has_reloaded: bool,
    pub(super) may_have_dropped_cast: bool,
}

/// Whether a check has found DDL.
#[derive(Debug, Clone, Copy)]
pub(super) enum Finding {
    /// This was the backend's first check.
    First,
    QuietSince(Instant),
    ChangedSince(Instant),
}

impl PendingCheck {
    pub(in crate::pool) fn add(batch: &mut InternalBatch, backend: &mut BackendState) -> Self {
        let command =
            batch.execute(&mut backend.internal, InternalStatement::ChangeCheck, CHECK_QUERY, &[]);
        Self { previous: backend.changes.take(), started: Instant::now(), command }
    }

    /// Reads the reply. `None` if the backend does not count index scans, or has no bitmap scans.
    pub(super) fn finish(
        self,
        results: &BatchResults,
        backend: &mut BackendState,
    ) -> Option<CheckResult> {
        let value = |column| results.value(self.command, column).unwrap_or_default();
        if value(column::TRACK_COUNTS) != b"on" || value(column::IGNORE_INDEXES) != b"off" {
            return None;
        }
        let has_scanned = |lookup| value(lookup) != value(lookup + 2);
        let number = |column| str::from_utf8(value(column)).ok()?.parse::<i64>().ok();
        let increase = |column| Some(number(column + 3)? - number(column)?);
        increase(column::CAST_SCANS).filter(|scans| *scans == 2)?;
        let visible = value(column::CASTS).to_vec();
        let count = visible.split(|b| !b.is_ascii_digit()).filter(|oid| !oid.is_empty()).count();
        let casts = Casts { visible, hidden: increase(column::CAST_ENTRIES)? - count as i64 };
        let awaited_xid = match &self.previous {
            Some(previous) if previous.casts == casts => previous.awaited_xid,
            _ => (casts.hidden > 0).then_some(number(column::XID_AGE)? + FIRST_NORMAL_XID),
        };
        let (oldest, answered) = (number(column::OLDEST_RUNNING_XID)?, Instant::now());
        let mut watch = ChangeWatch {
            quiet_since: answered,
            answered,
            newest_objects: value(column::NEWEST_OBJECTS).to_vec(),
            configuration: value(column::CONFIGURATION).to_vec(),
            casts,
            // Transaction IDs are compared modulo 2^32.
            awaited_xid: awaited_xid.filter(|awaited| (awaited - oldest) as i32 > 0),
        };
        let (mut finding, mut has_reloaded, mut may_have_dropped_cast) =
            (Finding::First, false, false);
        if let Some(previous) = self.previous {
            has_reloaded = previous.configuration != watch.configuration;
            may_have_dropped_cast = previous.casts.hidden < watch.casts.hidden;
            let has_same_objects = previous.newest_objects == watch.newest_objects
                && previous.casts == watch.casts
                && previous.awaited_xid.is_none();
            finding = if has_same_objects && !column::LOOKUPS.into_iter().any(has_scanned) {
                watch.quiet_since = previous.quiet_since;
                Finding::QuietSince(previous.quiet_since)
            } else {
                Finding::ChangedSince(previous.answered)
            };
        }
        backend.changes = Some(watch);
        Some(CheckResult {
            started: self.started,
            answered,
            finding,
            has_reloaded,
            may_have_dropped_cast,
        })
    }
}
