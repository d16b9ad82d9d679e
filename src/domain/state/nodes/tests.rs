//! Tests of node commands and membership steps, including leader changes between any two steps.

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::state::command::{CommandReply, Rejection};

fn name(name: &str) -> NodeName {
    NodeName::new(name).unwrap()
}

fn command(act: NodesAction) -> NodesCommand {
    NodesCommand { nodes_at: WallMillis(1000), by: "me".to_owned(), act }
}

fn add(id: NodeId, node: &str) -> NodesCommand {
    let (name, address) = (name(node), format!("{node}{id}:1"));
    command(NodesAction::Add { id, name, address, expires_at: WallMillis(5000) })
}

fn remove(id: NodeId) -> NodesCommand {
    command(NodesAction::Remove { id })
}

fn set_membership(nodes: &mut Nodes, configs: &[&[NodeId]], learners: &[NodeId]) {
    let configs: Vec<BTreeSet<_>> = configs.iter().map(|c| c.iter().copied().collect()).collect();
    let all = configs.iter().flatten().chain(learners);
    let all = all.map(|id| (*id, (format!("n{id}"), format!("h{id}:1")))).collect();
    nodes.apply_membership(&configs, &all);
}

fn nodes_with_voters(voters: &[NodeId]) -> Nodes {
    let mut nodes = Nodes::default();
    set_membership(&mut nodes, &[voters], &[]);
    nodes
}

fn rule(reply: &CommandReply) -> &'static str {
    match reply {
        CommandReply::Rejected(rejection) => rejection.rule().name,
        other => panic!("{other:?}"),
    }
}

#[test]
fn node_ids_are_never_reused() {
    let mut nodes = nodes_with_voters(&[1, 2, 3]);
    assert_eq!(nodes.next_id, 4);
    assert_eq!(rule(&apply(&mut nodes, &add(3, "x"))), "node.id-unused");
    assert_eq!(apply(&mut nodes, &remove(3)), CommandReply::Applied { operation: None });
    assert!(
        nodes.is_removed(3) && !nodes.is_fully_removed(3),
        "node 3 is not fully removed until it leaves the Raft membership"
    );
    set_membership(&mut nodes, &[&[1, 2, 3], &[1, 2]], &[]);
    assert!(nodes.change.is_some(), "the change is incomplete during joint consensus");
    set_membership(&mut nodes, &[&[1, 2]], &[]);
    assert!(nodes.change.is_none() && nodes.is_fully_removed(3));
    assert_eq!(rule(&apply(&mut nodes, &add(3, "n3"))), "node.id-unused");
    // The same name can rejoin with a new ID.
    apply(&mut nodes, &add(4, "n3"));
    set_membership(&mut nodes, &[&[1, 2]], &[4]);
    set_membership(&mut nodes, &[&[1, 2], &[1, 2, 4]], &[]);
    set_membership(&mut nodes, &[&[1, 2, 4]], &[]);
    assert!(nodes.change.is_none());
    assert_eq!(nodes.next_id, 5);
    let kinds: Vec<_> = nodes.history.iter().map(|e| (e.id, e.node)).collect();
    assert_eq!(kinds, [(1, 3), (2, 3), (3, 4), (4, 4)]);
}

#[test]
fn invalid_or_concurrent_changes_are_rejected() {
    let mut nodes = nodes_with_voters(&[1]);
    assert_eq!(rule(&apply(&mut nodes, &remove(1))), "node.not-last");
    assert_eq!(rule(&apply(&mut nodes, &remove(7))), "node.exists");
    assert_eq!(rule(&apply(&mut nodes, &add(2, "n1"))), "node.name-free");
    let taken = command(NodesAction::Add {
        id: 2,
        name: name("x"),
        address: "h1:1".to_owned(),
        expires_at: WallMillis(0),
    });
    assert_eq!(rule(&apply(&mut nodes, &taken)), "node.address-free");
    let before = nodes.clone();
    assert_eq!(before.change, None);
    apply(&mut nodes, &add(2, "n2"));
    assert_eq!(rule(&apply(&mut nodes, &add(3, "n3"))), "node.one-change");
    assert_eq!(rule(&apply(&mut nodes, &remove(1))), "node.one-change");
    // A pending addition can be aborted, and its ID stays used.
    apply(&mut nodes, &remove(2));
    assert!(nodes.change.is_none() && nodes.is_fully_removed(2));
    assert_eq!(nodes.next_id, 3);
    let mut full = nodes_with_voters(&[1, 2, 3, 4, 5, 6, 7, 8, 9]);
    assert_eq!(rule(&apply(&mut full, &add(10, "n10"))), "node.bound");
}

#[test]
fn late_learner_expires_but_voter_does_not() {
    let mut nodes = nodes_with_voters(&[1]);
    apply(&mut nodes, &add(2, "n2"));
    set_membership(&mut nodes, &[&[1]], &[2]);
    let group = RaftGroupView {
        leader: 1,
        configs: vec![[1].into()],
        learners: [2].into(),
        committed: true,
        caught_up: BTreeSet::new(),
    };
    assert_eq!(next_step(&group, &nodes, WallMillis(4000)), None);
    assert_eq!(next_step(&group, &nodes, WallMillis(6000)), Some(MembershipStep::Expire(2)));
    let expire = command(NodesAction::Expire { id: 2 });
    let mut voting = nodes.clone();
    set_membership(&mut voting, &[&[1], &[1, 2]], &[]);
    assert_eq!(apply(&mut voting, &expire), CommandReply::Nothing);
    apply(&mut nodes, &expire);
    assert_eq!(next_step(&group, &nodes, WallMillis(6000)), Some(MembershipStep::RemoveLearner(2)));
    set_membership(&mut nodes, &[&[1]], &[]);
    assert!(nodes.change.is_none() && nodes.is_fully_removed(2));
}

#[test]
fn leader_takes_no_step_before_its_first_commit() {
    let mut nodes = nodes_with_voters(&[1, 2, 3]);
    apply(&mut nodes, &remove(3));
    let configs = vec![[1, 2, 3].into()];
    let group = RaftGroupView { leader: 1, configs, committed: false, ..RaftGroupView::default() };
    assert_eq!(next_step(&group, &nodes, WallMillis(0)), None);
    let group = RaftGroupView { committed: true, ..group };
    assert_eq!(next_step(&group, &nodes, WallMillis(0)), None, "node 2 is unreachable");
    let group = RaftGroupView { caught_up: [2].into(), ..group };
    assert_eq!(next_step(&group, &nodes, WallMillis(0)), Some(MembershipStep::RemoveVoter(3)));
    // A leader that is being removed transfers leadership, even during joint consensus, and never
    // removes itself.
    let own = RaftGroupView { leader: 3, ..group.clone() };
    assert_eq!(
        next_step(&own, &nodes, WallMillis(0)),
        None,
        "nodes 1 and 2 would have no majority"
    );
    let own = RaftGroupView { caught_up: [1, 2].into(), ..own };
    assert_eq!(next_step(&own, &nodes, WallMillis(0)), Some(MembershipStep::TransferLeadership));
    let joint = RaftGroupView { configs: vec![[1, 2, 3].into(), [1, 2].into()], ..own };
    assert_eq!(next_step(&joint, &nodes, WallMillis(0)), Some(MembershipStep::TransferLeadership));
    let other = RaftGroupView { leader: 2, ..joint.clone() };
    assert_eq!(next_step(&other, &nodes, WallMillis(0)), Some(MembershipStep::LeaveJoint));
    let outside = RaftGroupView { leader: 9, ..joint };
    assert_eq!(next_step(&outside, &nodes, WallMillis(0)), None);
}

/// Model of the Raft group that applies steps to the membership. The leader may change after either
/// half of a step.
struct GroupModel {
    nodes: Nodes,
    configs: Vec<BTreeSet<NodeId>>,
    learners: BTreeSet<NodeId>,
}

impl GroupModel {
    fn commit_membership(&mut self) {
        let all = self.configs.iter().flatten().chain(&self.learners);
        let all: BTreeMap<_, _> =
            all.map(|id| (*id, (format!("n{id}"), format!("h{id}:1")))).collect();
        self.nodes.apply_membership(&self.configs, &all);
    }

    fn voters(&self) -> BTreeSet<NodeId> {
        self.configs.last().unwrap().clone()
    }

    /// Applies a Raft membership step to the simulated group. Entering and leaving joint consensus
    /// are separate calls.
    fn apply_step(&mut self, step: MembershipStep) {
        match step {
            MembershipStep::AddLearner(id) => _ = self.learners.insert(id),
            MembershipStep::RemoveLearner(id) => _ = self.learners.remove(&id),
            MembershipStep::Promote(id) => {
                self.learners.remove(&id);
                let mut to = self.voters();
                to.insert(id);
                self.configs.push(to);
            }
            MembershipStep::RemoveVoter(id) => {
                let mut to = self.voters();
                to.remove(&id);
                self.configs.push(to);
            }
            MembershipStep::LeaveJoint => _ = self.configs.remove(0),
            MembershipStep::TransferLeadership => return,
            MembershipStep::Expire(id) => {
                apply(&mut self.nodes, &command(NodesAction::Expire { id }));
            }
        }
        self.commit_membership();
    }

    fn run_to_completion(&mut self, leaders: &mut impl Iterator<Item = usize>) {
        for _ in 0..1000 {
            let voters: Vec<_> = self.configs.iter().flatten().copied().collect();
            let own = voters[leaders.next().unwrap() % voters.len()];
            let group = RaftGroupView {
                leader: own,
                configs: self.configs.clone(),
                learners: self.learners.clone(),
                committed: true,
                caught_up: self.learners.union(&self.voters()).copied().collect(),
            };
            match next_step(&group, &self.nodes, WallMillis(0)) {
                Some(step) => self.apply_step(step),
                None => {
                    assert_eq!(self.nodes.change, None);
                    return;
                }
            }
            // A joint membership has at most two voter sets, one of which was already in effect.
            assert!(self.configs.len() <= 2);
        }
        panic!("the membership change did not complete: {:?}", self.nodes);
    }
}

#[test]
fn change_completes_across_leader_changes() {
    for seed in 0..200_u64 {
        // Any leader may be elected after any half step. Knuth's LCG picks it.
        let mut state = seed;
        let mut leaders = std::iter::repeat_with(move || {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            usize::try_from(state >> 33).unwrap()
        });
        let mut model = GroupModel {
            nodes: nodes_with_voters(&[1]),
            configs: vec![[1].into()],
            learners: BTreeSet::new(),
        };
        for id in 2..=4 {
            apply(&mut model.nodes, &add(id, &format!("m{id}")));
            model.run_to_completion(&mut leaders);
            assert!(model.voters().contains(&id));
        }
        for id in [1, 3, 2] {
            assert_eq!(
                apply(&mut model.nodes, &remove(id)),
                CommandReply::Applied { operation: None }
            );
            model.run_to_completion(&mut leaders);
            assert!(!model.voters().contains(&id));
        }
        assert_eq!(model.configs, [BTreeSet::from([4])]);
        let last = apply(&mut model.nodes, &remove(4));
        assert!(matches!(
            last,
            CommandReply::Rejected(Rejection::Nodes(NodesRejection::Last { .. }))
        ));
        assert_eq!(model.nodes.next_id, 5);
    }
}

/// Node 1 of {1, 2, 3} is being removed and has transferred leadership to 2; node 3 has crashed.
#[test]
fn change_waits_until_new_voters_have_a_majority() {
    let mut nodes = nodes_with_voters(&[1, 2, 3]);
    apply(&mut nodes, &remove(1));
    let group = |own, caught_up: &[NodeId], learners: &[NodeId]| RaftGroupView {
        leader: own,
        configs: vec![[1, 2, 3].into()],
        learners: learners.iter().copied().collect(),
        committed: true,
        caught_up: caught_up.iter().copied().collect(),
    };
    let step = |g: &RaftGroupView, nodes: &Nodes| next_step(g, nodes, WallMillis(0));
    assert_eq!(step(&group(2, &[1, 3], &[]), &nodes), Some(MembershipStep::RemoveVoter(1)));
    let stuck = group(2, &[1], &[]);
    assert_eq!(step(&stuck, &nodes), None);
    let reason = wait_reason(&stuck, &nodes).unwrap();
    assert!(
        reason.ends_with("voters (2) are available; unreachable or not caught up: n3"),
        "{reason}"
    );
    assert_eq!(wait_reason(&group(2, &[1, 3], &[]), &nodes), None);

    // The removal is canceled, so another change can be requested.
    let keep = command(NodesAction::Keep { id: 1 });
    let mut started = nodes.clone();
    set_membership(&mut started, &[&[1, 2, 3], &[2, 3]], &[]);
    assert_eq!(rule(&apply(&mut started, &keep)), "node.removal-not-begun");
    assert_eq!(apply(&mut nodes, &keep), CommandReply::Applied { operation: None });
    assert!(nodes.change.is_none() && !nodes.is_removed(1));
    assert_eq!(rule(&apply(&mut nodes, &keep)), "node.leaving");
    // A membership change that was already in flight is still recorded.
    let mut late = nodes.clone();
    set_membership(&mut late, &[&[1, 2, 3], &[2, 3]], &[]);
    set_membership(&mut late, &[&[2, 3]], &[]);
    assert!(late.is_fully_removed(1));
    assert_eq!(late.history.back().unwrap().kind, NodeEventKind::Removed);

    // The same applies to an addition: there would be four voters, and only two respond.
    apply(&mut nodes, &add(4, "n4"));
    set_membership(&mut nodes, &[&[1, 2, 3]], &[4]);
    assert_eq!(step(&group(2, &[1, 4], &[4]), &nodes), Some(MembershipStep::Promote(4)));
    let lagging = group(2, &[4], &[4]);
    assert_eq!(step(&lagging, &nodes), None);
    assert!(wait_reason(&lagging, &nodes).unwrap().contains("n1, n3"));
}

fn move_to(addresses: &[(NodeId, &str)]) -> NodesCommand {
    let addresses = addresses.iter().map(|(id, at)| (*id, (*at).to_owned())).collect();
    command(NodesAction::Move { addresses })
}

#[test]
fn moved_address_outlasts_membership_changes() {
    let mut nodes = nodes_with_voters(&[1, 2, 3]);
    assert!(!serde_json::to_string(&nodes).unwrap().contains("\"moved\""));
    let moved = move_to(&[(2, "new:1")]);
    assert_eq!(apply(&mut nodes, &moved), CommandReply::Applied { operation: None });
    assert_eq!(apply(&mut nodes, &moved), CommandReply::Nothing);
    let events: Vec<String> = nodes.history.iter().map(|e| e.kind.to_string()).collect();
    assert_eq!(events, ["moved from h2:1 to new:1"]);
    set_membership(&mut nodes, &[&[1, 2, 3]], &[4]);
    assert_eq!(nodes.members[&2].address, "new:1");
    set_membership(&mut nodes, &[&[1, 3]], &[]);
    assert!(nodes.moved.is_empty());
}

#[test]
fn moves_apply_together_and_never_share_an_address() {
    let mut nodes = nodes_with_voters(&[1, 2, 3]);
    apply(&mut nodes, &add(4, "x"));
    let before = nodes.clone();
    for (moves, refusal) in [
        (&[(1, "new:1"), (2, "h3:1")], "node.address-free"),
        (&[(1, "new:1"), (2, "new:1")], "node.address-free"),
        (&[(1, "new:1"), (2, "x4:1")], "node.address-free"),
        (&[(1, "new:1"), (9, "new:2")], "node.exists"),
    ] {
        assert_eq!(rule(&apply(&mut nodes, &move_to(moves))), refusal);
        assert_eq!(nodes, before);
    }
    apply(&mut nodes, &move_to(&[(1, "h2:1"), (2, "h1:1")]));
    assert_eq!((&*nodes.members[&1].address, &*nodes.members[&2].address), ("h2:1", "h1:1"));
}

#[test]
fn only_a_sole_controller_takes_an_unknown_sender_for_another_group() {
    let mut nodes = Nodes::default();
    nodes.apply_membership(&[[2].into()], &[(2, Default::default())].into());
    assert!(nodes.is_from_other_group(2, 3));
    assert!(!nodes.is_from_other_group(2, 1), "a removed node");
    assert!(!nodes.is_from_other_group(4, 3), "a joining node replays this state");
}
