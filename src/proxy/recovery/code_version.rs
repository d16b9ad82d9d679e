//! Shows that a database's stored code has not changed since before a read was sent.
//!
//! The catalogs of the next primary prove a read harmless only then: the view or function through
//! which it wrote may have been dropped while its reply was outstanding.

use std::sync::Mutex;
use std::time::Duration;

use quorate_types::lock::MutexExt;
use tokio::time::Instant;

const REFRESH_INTERVAL: Duration = Duration::from_secs(55);

/// The last known version of the code that a read can run in one database.
#[derive(Debug, Default)]
pub(crate) struct CodeVersion {
    /// The value of [`Self::EXPRESSION`], and when it first arrived.
    known: Mutex<Option<(String, Instant)>>,
    requested_at: Mutex<Option<Instant>>,
}

impl CodeVersion {
    /// Must precede [`Self::EXPRESSION`] in its transaction. Only a bitmap scan counts the index
    /// entries of dropped objects, and leaves them in place.
    pub(crate) const PLANNER_SETTINGS: &str = "SELECT set_config('enable_seqscan', 'off', true), \
        set_config('enable_indexscan', 'off', true), set_config('enable_bitmapscan', 'on', true), \
        set_config('max_parallel_workers_per_gather', '0', true)";

    /// Identifies the existing objects, and counts the index entries after the newest of them. Those
    /// are of objects that were created and dropped again. 2673 and 2693 are the scanned indexes.
    pub(crate) const EXPRESSION: &str = "(
SELECT concat_ws('/', count(*), sum(hashtext(concat(id, '/', version))),
  - pg_stat_get_xact_tuples_returned(2673) - pg_stat_get_xact_tuples_returned(2693)
  + (SELECT count(*) FROM pg_rewrite WHERE ev_class > (SELECT max(ev_class::int8)::oid FROM pg_rewrite))
  + (SELECT sum((SELECT count(*) FROM pg_depend WHERE classid = catalog AND objid > newest::oid)) FROM (VALUES
      ('pg_proc'::regclass, (SELECT max(oid::int8) FROM pg_proc)),
      ('pg_policy', (SELECT coalesce(max(oid::int8), 0) FROM pg_policy)),
      ('pg_operator', (SELECT max(oid::int8) FROM pg_operator)),
      ('pg_cast', (SELECT max(oid::int8) FROM pg_cast))) kind(catalog, newest))
  + pg_stat_get_xact_tuples_returned(2673) + pg_stat_get_xact_tuples_returned(2693))
FROM (
  SELECT oid, xmin FROM pg_proc WHERE oid >= 16384
  UNION ALL SELECT oid, xmin FROM pg_rewrite WHERE oid >= 16384
  UNION ALL SELECT oid, xmin FROM pg_operator WHERE oid >= 16384
  UNION ALL SELECT oid, xmin FROM pg_cast WHERE oid::int8 >= 16384
  UNION ALL SELECT oid, xmin FROM pg_constraint WHERE contypid >= 16384
  UNION ALL SELECT oid, xmin FROM pg_policy
  UNION ALL SELECT inhrelid, i.xmin FROM pg_inherits i JOIN pg_foreign_table ON ftrelid = inhrelid
  UNION ALL SELECT oid, xmin FROM pg_class
    WHERE oid >= 16384 AND (relkind IN ('v', 'f') OR oid IN (SELECT polrelid FROM pg_policy))
) object(id, version) HAVING current_setting('track_counts')::bool)";

    pub(crate) fn is_due(&self) -> bool {
        self.requested_at.lock_unpoisoned().is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL)
    }

    /// Records the start of a query, so that other sessions do not run it too.
    pub(crate) fn requested(&self) {
        *self.requested_at.lock_unpoisoned() = Some(Instant::now());
    }

    pub(crate) fn received(&self, version: &[u8]) {
        let (version, mut known) = (String::from_utf8_lossy(version), self.known.lock_unpoisoned());
        if known.as_ref().is_none_or(|(old, _)| *old != version) {
            *known = (!version.is_empty()).then(|| (version.into_owned(), Instant::now()));
        }
    }

    /// Returns the version if it was already in effect at `time`.
    pub(super) fn before(&self, time: Instant) -> Option<String> {
        let known = self.known.lock_unpoisoned();
        known.as_ref().filter(|(_, since)| *since <= time).map(|(version, _)| version.clone())
    }
}
