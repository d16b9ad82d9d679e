//! The first transaction ID of a new primary, from which the proxy learns the outcome of a commit
//! that was in flight on the old one.
//!
//! A new primary reuses the IDs of transactions whose WAL it never received. `pg_xact_status`
//! therefore describes a transaction of the old primary only if its ID is below the bound.

use std::fmt;
use std::time::Duration;

use quorate_types::{Epoch, Lsn, Timeline};

use crate::sql::connection::Error;
use crate::sql::session::SqlSession;

/// The setting in which a primary publishes its [`XidBound`].
pub const SETTING: &str = "quorate.promotion";

/// Number of promotions whose bounds [`record`] keeps.
const HISTORY_MAX: usize = 8;
const RECORD_TIMEOUT: Duration = Duration::from_millis(500);

/// A snapshot's `xmax` alone is too low on a server that started from a checkpoint during which a
/// commit was waiting for its standbys. `age` adds the distance to the next ID.
///
/// The columns are evaluated in order: the ID covers all WAL up to the LSN, and no ID had been
/// assigned locally if the server is still in recovery afterward.
const NEXT_XID_SQL: &str = "\
SELECT pg_last_wal_replay_lsn() AS replayed, x::text::bigint + age(x::xid) AS next_xid,
 pg_is_in_recovery() AS in_recovery
FROM pg_snapshot_xmax(pg_current_snapshot()) x";

/// An expression that declares the current transaction to be the agent's, if it is among the first
/// of a new primary. The proxy disconnects its listeners after any other commit that they may have
/// missed (`proxy/recovery/listeners.rs`).
///
/// The declaration is an advisory lock, because every role can see that at once, and it writes
/// nothing. Its keys are "quor" in ASCII and the ID's distance from the bound.
pub(super) const DECLARE_OWN_XID: &str = "CASE WHEN NOT pg_is_in_recovery() THEN (\
SELECT CASE WHEN n BETWEEN 0 AND 15 THEN pg_try_advisory_lock_shared(1903521650, n::int)::text
 ELSE pg_advisory_unlock_all()::text END
FROM (SELECT txid_current()
 - substring(current_setting('quorate.promotion', true) FROM '[0-9]{1,18}$')::bigint) own(n)) END";

/// Separates the transaction IDs of the primary of `epoch` from those that it inherited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct XidBound {
    pub epoch: Epoch,
    /// Timeline of the last WAL record before the promotion.
    pub parent: Timeline,
    /// As `xid8`. Every replayed ID is lower, and no ID that is assigned in `epoch` is.
    pub next_xid: u64,
}

impl XidBound {
    /// Parses the value of [`SETTING`].
    pub fn parse(text: &str) -> Option<Self> {
        let (epoch, rest) = text.split_once(':')?;
        let (parent, next_xid) = rest.split_once(':')?;
        Some(Self {
            epoch: Epoch(epoch.parse().ok()?),
            parent: Timeline(parent.parse().ok()?),
            next_xid: next_xid.parse().ok()?,
        })
    }
}

impl fmt::Display for XidBound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.epoch.0, self.parent.0, self.next_xid)
    }
}

/// Returns a standby's replay LSN and next transaction ID, or `None` on a primary.
pub async fn next_xid_in_recovery(session: &mut SqlSession) -> Result<Option<(Lsn, u64)>, Error> {
    let row = session.row(NEXT_XID_SQL).await?;
    if !row.flag("in_recovery")? {
        return Ok(None);
    }
    Ok(Some((row.parse("replayed")?, row.parse("next_xid")?)))
}

/// Adds a new primary's bound to those that its successors inherit, newest first. The barrier then
/// replicates it.
///
/// They are the comment on the tablespace `pg_global`: every role can read that in every database,
/// and no dump carries it to another cluster. An administrator's own comment is left alone.
pub async fn record(session: &mut SqlSession, bound: XidBound) -> Result<(), Error> {
    let sql = "SELECT description FROM pg_shdescription WHERE objoid = 1664 AND classoid = 1213";
    let rows = session.query_with_timeout(sql, RECORD_TIMEOUT).await?;
    let comment = rows.first().map_or(Ok(SETTING), |row| row.text("description"))?;
    let Some(history) = comment.strip_prefix(SETTING) else { return Ok(()) };
    let earlier = history.split(' ').filter_map(XidBound::parse).filter(|b| b.epoch < bound.epoch);
    let bounds: Vec<_> =
        std::iter::once(bound).chain(earlier).take(HISTORY_MAX).map(|b| b.to_string()).collect();
    let sql = format!(
        "SET LOCAL synchronous_commit = off; SET LOCAL lock_timeout = 10; \
         COMMENT ON TABLESPACE pg_global IS '{SETTING} {}'; SELECT {DECLARE_OWN_XID}",
        bounds.join(" ")
    );
    session.query_with_timeout(&sql, RECORD_TIMEOUT).await.map(drop)
}
