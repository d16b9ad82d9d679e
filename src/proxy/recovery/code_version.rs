//! Shows that a database's stored code has not changed since before a read was sent.
//!
//! The catalogs of the next primary prove a read harmless only then: the view or function through
//! which it wrote may have been dropped while its reply was outstanding.

use std::sync::Mutex;
use std::time::Duration;

use quorate_types::lock::MutexExt;
use tokio::time::Instant;

use super::stored_code::FIRES_WITHOUT_ROW;

const REFRESH_INTERVAL: Duration = Duration::from_secs(55);

/// How much a version proves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VersionKind {
    /// The same objects exist. That is enough for a read that is known not to have committed,
    /// because its client would otherwise be told to retry it.
    Definitions,
    /// No other object has existed in between either (`library/catalog_stamp.c`).
    History,
}

impl VersionKind {
    pub(crate) const ALL: [Self; 2] = [Self::Definitions, Self::History];

    /// Returns the version, as an expression over [`CodeVersion::source`]. NULL if there is none.
    pub(crate) fn expression(self) -> &'static str {
        match self {
            Self::Definitions => "hash",
            Self::History => {
                "hash || '/' || nullif(current_setting('quorate_pool.catalog_stamp', true), '')"
            }
        }
    }
}

/// The last known versions of the code that a read can run in one database.
#[derive(Debug, Default)]
pub(crate) struct CodeVersion {
    /// The version of each kind, and when it first arrived.
    known: Mutex<[Option<(String, Instant)>; 2]>,
    /// When it was last requested, and whether from a primary.
    requested: Mutex<Option<(Instant, bool)>>,
}

impl CodeVersion {
    /// Returns a `FROM` item with a hash of the existing objects. It includes those that can notify
    /// in a write without a transaction ID.
    pub(crate) fn source() -> String {
        format!(
            "(
SELECT concat(count(*), '/', sum(hashtextextended(concat(id, '/', version), 0))) FROM (
  SELECT oid, xmin FROM pg_proc WHERE oid >= 16384
  UNION ALL SELECT oid, xmin FROM pg_rewrite WHERE oid >= 16384
  UNION ALL SELECT oid, xmin FROM pg_operator WHERE oid >= 16384
  UNION ALL SELECT oid, xmin FROM pg_cast WHERE oid::int8 >= 16384
  UNION ALL SELECT oid, xmin FROM pg_constraint WHERE contypid > 0
  UNION ALL SELECT oid, xmin FROM pg_policy
  UNION ALL SELECT oid, xmin FROM pg_trigger WHERE {FIRES_WITHOUT_ROW}
  UNION ALL SELECT objid, xmin FROM pg_depend
    WHERE refclassid = 'pg_proc'::regclass AND refobjid >= 16384 AND classid <> 'pg_trigger'::regclass
  UNION ALL SELECT inhrelid, xmin FROM pg_inherits WHERE EXISTS (SELECT FROM pg_foreign_table)
  UNION ALL SELECT oid, xmin FROM pg_class WHERE oid >= 16384 AND (relkind IN ('v', 'f')
    OR oid IN (SELECT polrelid FROM pg_policy))
) object(id, version)) code(hash)"
        )
    }

    /// A standby may lag and has no history, so it only stands in while no primary is asked.
    pub(crate) fn is_due(&self, on_primary: bool) -> bool {
        self.requested.lock_unpoisoned().is_none_or(|(at, was_primary)| {
            at.elapsed() >= REFRESH_INTERVAL || on_primary && !was_primary
        })
    }

    /// Records the start of a query, so that other sessions do not run it too.
    pub(crate) fn requested(&self, on_primary: bool) {
        *self.requested.lock_unpoisoned() = Some((Instant::now(), on_primary));
    }

    pub(crate) fn received(&self, kind: VersionKind, version: &[u8]) {
        let (version, known) =
            (String::from_utf8_lossy(version), &mut self.known.lock_unpoisoned()[kind as usize]);
        if !version.is_empty() && known.as_ref().is_none_or(|(old, _)| *old != version) {
            *known = Some((version.into_owned(), Instant::now()));
        }
    }

    /// Returns the version if it was already in effect at `time`.
    pub(super) fn before(&self, kind: VersionKind, time: Instant) -> Option<String> {
        let known = self.known.lock_unpoisoned()[kind as usize].clone();
        known.filter(|(_, since)| *since <= time).map(|(version, _)| version)
    }
}
