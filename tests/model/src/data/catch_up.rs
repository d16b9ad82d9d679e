//! Models catch-up between sealed members, wherever production's `catch_up::is_possible` allows it.
//!
//! The leader's order is not modeled: any member may catch up from any other, for any reason. That
//! covers every failed promotion, readiness check and full disk that could cause an order.

use quorate_domain::protocol::catch_up::is_possible;

use super::state::{DataCondition, DataState, ModelProcess};
use super::transitions::{Successors, TransitionLabel};

/// Member `i` fetches some or all of the WAL that it lacks, with or without reporting it to the
/// leader.
pub fn catch_up(next: &mut Successors<'_>, i: usize) {
    let from = *next.from;
    let own = from.members[i];
    let is_sealed = |j: usize| {
        let member = from.members[j];
        let sealed =
            matches!(member.process, ModelProcess::Sealed { promise } if promise == own.promised);
        sealed && member.mark == DataCondition::Intact && !member.lost
    };
    for j in (0..next.bounds.members).filter(|j| *j != i && is_sealed(i) && is_sealed(*j)) {
        let evidence = |k: usize| {
            let m = from.members[k];
            next.tables.sealed(k, m.guard, m.promised, m.held, m.wal.epoch(), m.wal)
        };
        let clusters = &next.tables.cluster(from.cluster).control.clusters;
        if !clusters.values().all(|state| is_possible(state, &evidence(i), &evidence(j))) {
            continue;
        }
        let source = from.members[j].wal;
        for len in own.wal.len() + 1..=source.len() {
            let mut to: DataState = from;
            let wal = own.wal.continued(source, len);
            to.members[i].wal = wal;
            next.add(TransitionLabel::With(i, "catches up, without reporting it, from", j), to);
            to.members[i].evidence =
                next.tables.evidence_id(i, own.guard, own.promised, own.held, wal.epoch(), wal);
            next.add(TransitionLabel::With(i, "catches up from", j), to);
        }
    }
}
