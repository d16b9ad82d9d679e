//! Lets the steps of a failover or switchover overlap, and keeps other work out of their way.
//!
//! A standby may take WAL of an epoch only once that epoch is in the cluster's lineage. Otherwise
//! its WAL would count in no read quorum. A promotion forks at the final LSN of the sealed standby,
//! so the holder can announce the lineage before it promotes, and the standbys connect meanwhile.
//! If the promotion then fails, the cluster is in the same state as after a primary that crashed
//! before any WAL of its epoch reached a disk.

use quorate_types::MemberName;

use crate::protocol::lineage::Lineage;
use crate::state::observation::SealedState;
use crate::state::{ClusterState, OperationKind, SynchronousMode};

/// Returns the lineage that the holder may report before its promotion, given its final WAL
/// position `own`. Returns `None` if it must report the lineage afterward.
///
/// Only the plain case qualifies: the holder has WAL of the previous epoch, and the same timeline
/// history as the cluster.
///
/// `has_tail` says that the holder has received part of a record beyond `own`. Until it is promoted,
/// it would send that to its standbys. Their flush LSNs would then be past the fork, and would
/// count as acknowledgments of WAL of the new epoch.
pub fn announced_lineage(
    state: &ClusterState,
    own: &SealedState,
    has_tail: bool,
) -> Option<Lineage> {
    let tenure = state.open_tenure().filter(|t| t.member == own.member && !t.waived)?;
    let is_plain = own.wal_epoch.next() == tenure.epoch
        && !has_tail
        && own.lineage == state.lineage
        && own.lineage.0.len() > 1
        && state.verify.is_none()
        && state.upgrade.as_ref().is_none_or(|upgrade| upgrade.first_active.is_some());
    // An asynchronous primary waits for no standby, and `max_lag_bytes` compares LSNs within the
    // lineage's last epoch, which must therefore have WAL.
    let awaits_standbys = state.spec.synchronous != SynchronousMode::Async
        && state.current_sync().is_some_and(|sync| sync.w > 0);
    // PostgreSQL's slot synchronization fails against a standby, and is slow to retry.
    let may_sync_slots = state.spec.parameters.get("wal_level").is_some_and(|v| v == "logical");
    (is_plain && awaits_standbys && !may_sync_slots)
        .then(|| own.lineage.with(tenure.epoch, own.lsn))
}

/// Whether `member` is the previous primary, and its synchronous standbys are enough to replace it.
/// Its restart can then wait, instead of competing with the promotion for CPU and disk.
pub fn can_restart_later(state: &ClusterState, member: &MemberName) -> bool {
    let is_replaced = state.operation.as_ref().is_none_or(|operation| {
        matches!(&operation.kind, OperationKind::Switchover { target, .. } if target != member)
    });
    let is_dispensable = state.syncs.first().is_some_and(|sync| {
        sync.w > 0 && sync.members.len() > sync.w as usize && !sync.members.contains(member)
    });
    state.active_primary().is_none() && is_replaced && is_dispensable
}

#[cfg(test)]
mod tests {
    use quorate_types::{Epoch, Lsn};

    use super::*;
    use crate::fixture::{Bench, any, grant, m, sealed};
    use crate::state::CloseReason;

    #[test]
    fn only_a_holder_with_the_latest_history_announces_its_lineage() {
        let mut bench = Bench::active("a b c", 1);
        bench.close(CloseReason::Crashed, true);
        let lineage = bench.state().lineage.clone();
        let seal = |name| SealedState { lineage: lineage.clone(), ..sealed(name, 3, 2, 900) };
        assert_eq!(announced_lineage(bench.state(), &seal("b"), false), None);
        let change = grant(&bench, "b", vec![seal("b"), seal("c")], any(3, 1, "a c"));
        bench.ok(change);
        let announced = announced_lineage(bench.state(), &seal("b"), false);
        assert_eq!(announced, Some(lineage.with(Epoch(3), Lsn(900))));
        assert_eq!(announced_lineage(bench.state(), &seal("b"), true), None);
        assert_eq!(announced_lineage(bench.state(), &seal("c"), false), None);
        assert_eq!(announced_lineage(bench.state(), &sealed("b", 3, 1, 50), false), None);
    }

    #[test]
    fn previous_primary_restarts_later_only_if_it_is_not_needed() {
        for (members, expected) in [("a b c", true), ("a b", false)] {
            let mut bench = Bench::active(members, 1);
            assert!(!can_restart_later(bench.state(), &m("a")));
            bench.close(CloseReason::Crashed, true);
            assert_eq!(can_restart_later(bench.state(), &m("a")), expected, "{members}");
            assert!(!can_restart_later(bench.state(), &m("b")));
        }
    }
}
