//! Tests of controllers whose store is reverted to a snapshot, and of groups with slow replies.

use std::time::Duration;

use quorate_domain::state::feature_level::FeatureLevel;
use quorate_raft::{AsyncRuntime, Method};

use crate::raft_group::{Group, Rt, SHORT_TIMEOUT, add, cluster_count, run, until};

/// Starts a group and returns it with its leader and its two followers.
async fn group() -> (Group, [u64; 3]) {
    let mut group = Group::new(3);
    group.start(&[1, 2, 3]).await;
    group.add_cluster(&[1, 2, 3]).await;
    group.wait_for_count(1).await;
    let leader = group.leader(&[1, 2, 3]).await;
    (group, [leader, leader % 3 + 1, (leader + 1) % 3 + 1])
}

#[test]
fn a_reverted_follower_receives_the_log_again() {
    run(async {
        let (mut group, [leader, reverted, other]) = group().await;
        let snapshot = group.stores[&reverted].snapshot();
        group.add_cluster(&[1, 2, 3]).await;
        let entries = group.add_cluster(&[1, 2, 3]).await;
        group.wait_for_count(entries).await;

        group.stop(reverted).await;
        group.stores.insert(reverted, snapshot);
        group.start(&[reverted]).await;
        group.wait_for_count(entries).await;

        // The reverted node counts for the majority again.
        group.stop(other).await;
        assert_eq!(group.add_cluster(&[leader, reverted]).await, entries + 1);
    });
}

#[test]
fn reverted_follower_does_not_elect_a_node_missing_its_lost_entries() {
    run(async {
        let (mut group, [leader, reverted, behind]) = group().await;
        let snapshot = group.stores[&reverted].snapshot();
        group.net.isolate(behind, [leader, reverted]);
        let entries = group.add_cluster(&[leader, reverted]).await;
        until("both nodes have the entry", || cluster_count(&group.nodes[&leader]) == entries)
            .await;
        group.stop(reverted).await;
        group.stores.insert(reverted, snapshot);

        // The leader answers the reverted node but cannot send to it, so the entry stays forgotten.
        group.net.drop_method(Some(Method::Append));

        group.start(&[reverted]).await;
        Rt::sleep(Duration::from_secs(1)).await;
        group.net.heal();
        group.net.isolate(leader, [reverted, behind]);
        let rounds = group.net.calls(behind, Method::PreVote);
        until("elections are attempted", || {
            group.net.calls(behind, Method::PreVote) >= rounds + 6
                || [reverted, behind].iter().any(|id| group.nodes[id].role().get().is_leader)
        })
        .await;
        assert!(!group.nodes[&behind].role().get().is_leader);
        assert!(!group.nodes[&reverted].role().get().is_leader);

        group.net.drop_method(None);
        group.net.heal();
        group.wait_for_count(entries).await;
    });
}

#[test]
fn a_controller_with_lost_entries_does_not_count_for_the_majority_that_lost_them() {
    run(async {
        let (mut group, [forked, reverted, down]) = group().await;
        while group.nodes.values().any(|n| n.applied().get().state.level < FeatureLevel::FOURTH) {
            let leader = &group.nodes[&group.leader(&[1, 2, 3]).await];
            let _ = leader.raise_level(FeatureLevel::FOURTH, SHORT_TIMEOUT).await;
        }
        group.stop(down).await;
        let snapshot = group.stores[&reverted].snapshot();
        group.add_cluster(&[forked, reverted]).await;
        let entries = group.add_cluster(&[forked, reverted]).await;
        group.wait_for_count(entries).await;
        group.net.isolate(forked, [reverted, down]);
        group.stop(reverted).await;
        group.stores.insert(reverted, snapshot);
        group.start(&[reverted, down]).await;
        for _ in 0..4 {
            group.add_cluster(&[reverted, down]).await;
        }

        group.net.heal();
        let leader = group.leader(&[reverted, down]).await;
        group.stop(if leader == down { reverted } else { down }).await;
        assert!(group.nodes[&leader].propose(add(), SHORT_TIMEOUT).await.is_err());
        assert_eq!(cluster_count(&group.nodes[&forked]), entries);
    });
}

#[test]
fn a_leader_commits_and_passes_barriers_with_slow_replies() {
    run(async {
        let (group, _) = group().await;
        // An overloaded machine may elect another leader, and elections need fast replies.
        loop {
            group.net.delay_replies(Duration::ZERO);
            let leader = &group.nodes[&group.leader(&[1, 2, 3]).await];
            group.net.delay_replies(Duration::from_millis(450));
            // Longer than a leader stays active without acknowledgments.
            Rt::sleep(Duration::from_millis(2500)).await;
            let committed = leader.propose(add(), SHORT_TIMEOUT).await.is_ok();
            if committed && leader.read_barrier(SHORT_TIMEOUT).await.is_ok() {
                assert!(leader.successors(10).is_empty(), "a slow peer cannot win an election");
                // Replies that are still in flight must not satisfy a later barrier.
                group.net.isolate(leader.node_id(), [1, 2, 3]);
                assert!(leader.read_barrier(SHORT_TIMEOUT).await.is_err());
                break;
            }
        }
    });
}
