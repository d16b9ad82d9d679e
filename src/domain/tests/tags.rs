//! Tests of clusters in which tags let only some members commit as the primary.

use quorate_types::Tags;

use crate::fixture::{Bench, TestLeader, m, register, sealed, sealed_report};
use crate::plan::tests::{ended_report, grantee, healthy_cluster, report_healthy};
use crate::state::CloseReason;
use crate::state::command::Change;

type SetTag = fn(&mut Tags);

const NOSYNC: SetTag = |tags| tags.nosync = true;

pub(super) fn retag(name: &str, set: SetTag) -> Change {
    let mut change = register(name, &format!("node-{name}"), None);
    if let Change::RegisterMember { tags, .. } = &mut change {
        set(tags);
    }
    change
}

/// Builds a healthy cluster with the primary `a`, whose members have got their tags in turn.
fn tagged_cluster(tags: &[(&str, SetTag)]) -> (Bench, TestLeader) {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    for (name, set) in tags {
        bench.ok(retag(name, *set));
        while let Some(change) = leader.plan(&bench).proposal {
            bench.ok(change);
            report_healthy(&bench, &mut leader, "a b c");
        }
    }
    (bench, leader)
}

#[test]
fn failover_waits_for_the_member_that_could_commit() {
    let tags: [SetTag; 2] = [NOSYNC, |tags| tags.replicatefrom = Some(m("a"))];
    for set in tags {
        let (mut bench, mut leader) = tagged_cluster(&[("c", set)]);
        leader.receive("a", ended_report("a", 2, true));
        bench.close(CloseReason::Crashed, true);
        leader.receive("b", sealed_report(&sealed("b", 3, 2, 500)));
        assert_eq!(leader.plan(&bench).proposal, None);
        leader.receive("c", sealed_report(&sealed("c", 3, 2, 500)));
        assert_eq!(grantee(leader.plan(&bench).proposal), "c");
    }
}
