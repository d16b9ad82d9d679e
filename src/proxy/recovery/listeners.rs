//! Carries listeners across a switchover without a gap in their notifications.
//!
//! A transaction that notifies has an ID. So a listener has missed nothing if only the new
//! primary's agent has committed while it was not listening.
//!
//! 1. Once the proxy has drained, each listener polls the old primary for a [`DeliveryMark`]. That
//!    server's agent allows one just before the shutdown.
//! 2. On the new primary, a [`ListenerHold`] keeps the other clients of every proxy waiting.
//! 3. Each listener listens again, and then looks for commits after its mark.

use std::time::Duration;

use tokio::time::Instant;
use tracing::info;

use super::InterruptedSession;
use crate::routing::routes::ClusterRoutes;

/// Why a listener cannot migrate.
pub(crate) const NOTIFICATION_GAP: &str = "it may have missed notifications";
/// Maximum time for which the other clients wait for the listeners.
const HOLD_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of transactions after a mark that are examined.
const TRANSACTIONS_MAX: u64 = 1000;
/// The transactions that the new primary's agent has declared as its own, by their distance from
/// the bound (`postgres/sql/xid_bound.rs`).
const AGENT_TRANSACTIONS: &str = "(SELECT string_agg(objid::text, ' ') FROM pg_locks \
    JOIN pg_stat_get_activity(NULL) USING (pid) JOIN pg_roles r ON r.oid = usesysid \
    WHERE locktype = 'advisory' AND classid = 1903521650 AND objsubid = 2 AND rolsuper)";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListenerState {
    /// The session has no channels, or cannot migrate.
    None,
    Listening,
    /// A switchover waits for the session's mark.
    MarkDue,
    /// The session has asked for a mark, and has not migrated yet.
    Marked,
}

/// A snapshot that a listener's backend has taken outside a transaction block, after all commits in
/// it have signaled their listeners. The backend sends those notifications before it becomes idle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DeliveryMark {
    xmax: u64,
    running: Vec<u64>,
}

impl DeliveryMark {
    /// Empty until the agent declares that the signals are sent (`postgres/sql/notifications.rs`).
    pub(crate) const EXPRESSION: &str = "pg_catalog.concat((\
        SELECT s FROM pg_catalog.pg_current_snapshot() s, pg_catalog.pg_lock_status() l, \
          pg_catalog.pg_stat_get_activity(l.pid) a, pg_catalog.pg_roles r \
        WHERE r.rolsuper AND (r.oid, l.locktype, l.classid, l.objid) OPERATOR(pg_catalog.=) \
          (a.usesysid, 'advisory', 1903521651, pg_catalog.mod(\
            pg_catalog.pg_snapshot_xmax(s)::pg_catalog.text::bigint OPERATOR(pg_catalog.-) \
            (SELECT pg_catalog.count(*) FROM pg_catalog.pg_snapshot_xip(s)), 2147483648)) LIMIT 1))";

    pub(crate) fn parse(snapshot: &[u8]) -> Option<Self> {
        let mut numbers =
            str::from_utf8(snapshot).ok()?.split_terminator([':', ',']).map(|n| n.parse().ok());
        Some(Self { xmax: numbers.nth(1)??, running: numbers.collect::<Option<_>>()? })
    }

    /// Checks that all commits since the mark are the agent's. `bound` is the new primary's
    /// first ID, and `declared` is the result of [`AGENT_TRANSACTIONS`].
    fn excludes_gap(&self, bound: u64, committed: &[u64], declared: &[u64]) -> bool {
        let is_declared = |xid: &u64| xid.checked_sub(bound).is_some_and(|n| declared.contains(&n));
        self.xmax <= bound && committed.iter().all(is_declared)
    }
}

impl InterruptedSession<'_> {
    /// Checks that a session that listens again has received every notification.
    pub(crate) async fn has_missed_nothing(&self, mark: &DeliveryMark) -> bool {
        let (DeliveryMark { xmax, running }, limit) = (mark, mark.xmax + TRANSACTIONS_MAX);
        let end = "pg_snapshot_xmax(pg_current_snapshot())::text::int8";
        let committed = format!(
            "(SELECT string_agg(id::text, ' ') FROM (SELECT unnest(ARRAY{running:?}::int8[]) \
             UNION SELECT generate_series({xmax}, least({end} - 1, {limit}))) ids(id) \
             WHERE pg_xact_status(id::text::xid8) = 'committed')"
        );
        let is_complete = format!("{end} <= {limit}");
        match self
            .query_next_primary(
                "",
                [&committed, AGENT_TRANSACTIONS, &is_complete],
                self.port.deadline(),
            )
            .await
        {
            Some((Some(bound), [committed, declared, is_complete]))
                if bound.is_direct && is_complete == "t" =>
            {
                let parse = |list: &str| {
                    list.split_whitespace().map(|n| n.parse().ok()).collect::<Option<Vec<u64>>>()
                };
                let is_complete =
                    parse(&committed).zip(parse(&declared)).is_some_and(|(committed, declared)| {
                        mark.excludes_gap(bound.xid, &committed, &declared)
                    });
                if !is_complete {
                    info!(
                        first_xid = bound.xid,
                        committed,
                        declared,
                        "terminating a listener, because transactions committed while it was not listening"
                    );
                }
                is_complete
            }
            _ => false,
        }
    }
}

/// The oldest epochs from whose primaries listeners have yet to migrate.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ListenerEpochs {
    /// Of this process, during a switchover.
    pub(crate) own: Option<u64>,
    /// Of the other proxies, according to the Raft leader.
    pub(crate) others: Option<u64>,
}

/// Keeps new transactions from the next primary until the listeners have migrated.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ListenerHold {
    /// The epoch in which listeners were asked for their marks.
    marked_epoch: Option<u64>,
    deadline: Option<Instant>,
}

impl ListenerHold {
    pub(crate) fn after_epoch(epoch: u64) -> Self {
        Self { marked_epoch: Some(epoch), deadline: None }
    }

    /// Returns whether transactions must wait now, and updates `epochs.own`.
    pub(crate) fn update(
        &mut self,
        cluster: &ClusterRoutes,
        now: Instant,
        epochs: &mut ListenerEpochs,
        has_marked: impl FnOnce() -> bool,
    ) -> bool {
        epochs.own = self.marked_epoch.filter(|_| has_marked());
        if cluster.primary.is_none() || self.marked_epoch.is_none_or(|epoch| cluster.epoch <= epoch)
        {
            return false;
        }
        let is_awaited = epochs.own.is_some() || epochs.others == self.marked_epoch;
        let holds = is_awaited && now < *self.deadline.get_or_insert(now + HOLD_TIMEOUT);
        if !holds {
            (*self, epochs.own) = (Self::default(), None);
        }
        holds
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_commit_of_a_client_is_a_gap() {
        assert_eq!(DeliveryMark::parse(b"9:9:"), Some(DeliveryMark { xmax: 9, running: vec![] }));
        let mark = DeliveryMark::parse(b"5:9:5,7").unwrap();
        assert_eq!(mark.running, [5, 7]);
        assert!(mark.excludes_gap(10, &[10, 12], &[0, 2]));
        for committed in [&[7, 10][..], &[9, 10], &[10, 11]] {
            assert!(!mark.excludes_gap(10, committed, &[0]), "{committed:?}");
        }
        // ID 8 is assigned again, and was not examined.
        assert!(!mark.excludes_gap(8, &[9], &[1]));
    }
}
