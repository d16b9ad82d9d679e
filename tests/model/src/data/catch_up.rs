//! Models catch-up between sealed members, wherever production's `catch_up::is_possible` allows it.
//!
//! The leader's order is not modeled: any member may catch up from any other, for any reason. That
//! covers every failed promotion, readiness check and full disk that could cause an order.

use quorate_domain::catch_up::is_possible;

use super::state::{Mark, Run, State};
use super::world::{Label, Next};

/// Member `i` fetches some or all of the WAL that it lacks, with or without reporting it to the
/// leader.
pub fn catch_up(next: &mut Next<'_>, i: usize) {
    let from = *next.from;
    let own = from.members[i];
    let is_sealed = |j: usize| {
        let member = from.members[j];
        let sealed = matches!(member.run, Run::Sealed { promise } if promise == own.promised);
        sealed && member.mark == Mark::Intact && !member.lost
    };
    for j in (0..next.bounds.members).filter(|j| *j != i && is_sealed(i) && is_sealed(*j)) {
        let evidence = |k: usize| {
            let m = from.members[k];
            next.tables.sealed(k, m.guard, m.promised, m.held, m.log.epoch(), m.log)
        };
        let clusters = &next.tables.cluster(from.cluster).control.clusters;
        if !clusters.values().all(|state| is_possible(state, &evidence(i), &evidence(j))) {
            continue;
        }
        let source = from.members[j].log;
        for len in own.log.len() + 1..=source.len() {
            let mut to: State = from;
            let log = own.log.continued(source, len);
            to.members[i].log = log;
            next.add(Label::With(i, "catches up, unreported, from", j), to);
            to.members[i].evidence =
                next.tables.evidence_id(i, own.guard, own.promised, own.held, log.epoch(), log);
            next.add(Label::With(i, "catches up from", j), to);
        }
    }
}
