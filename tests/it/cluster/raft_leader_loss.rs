//! Tests that a dead Raft leader is replaced without an election timeout, and a living one is not.

use std::time::{Duration, Instant};

use quorate_harness::{Cluster, Node, Options, PrivateNetwork, STEP_TIMEOUT, until};

/// Long enough for several probes and early elections.
const OBSERVATION: Duration = Duration::from_millis(1200);

/// Restarts a controller with an election timeout that no test waits for.
async fn restart_without_election_timeout(cluster: &Cluster, node: &Node) {
    let config = std::fs::read_to_string(node.config()).unwrap();
    let config = config
        .replace("[raft]\n", "[raft]\nelection_max_ms = 60000\n")
        .replace("ttl_ms = 10000", "ttl_ms = 200000")
        .replace("suspect_ms = 8000", "suspect_ms = 150000");
    std::fs::write(node.config(), config).unwrap();
    node.kill_daemon().await;
    let killed = Instant::now();
    node.start();
    until("the restarted controller follows the leader", STEP_TIMEOUT, || async {
        let since_kill = killed.elapsed();
        let status = cluster.status().await?;
        let controllers = status.0["raft"]["controllers"].as_array()?;
        let own = controllers.iter().find(|c| c["name"] == node.name.as_str())?;
        (Duration::from_millis(own["last_contact_ms"].as_u64()?) < since_kill).then_some(())
    })
    .await;
}

async fn wait_for_successor<'a>(cluster: &'a Cluster, old: &Node) -> &'a Node {
    until("another controller is elected", STEP_TIMEOUT, || async {
        let leader = cluster.status().await.filter(|s| s.is_from_leader())?.raft_leader()?;
        cluster.controllers().iter().find(|n| n.name == leader && n.index != old.index)
    })
    .await
}

#[test]
fn only_a_dead_raft_leader_is_replaced_early() {
    PrivateNetwork::run(4, |network| async {
        let (witnesses, dedicated_controllers, prepared) = (3, true, false);
        let options = Options {
            witnesses,
            dedicated_controllers,
            prepared,
            raft: Vec::new(),
            ..Options::default()
        };
        let cluster = Cluster::start_on("raft_leader_loss", network, &options).await;
        let leader = cluster.raft_leader().await;
        let followers: Vec<_> =
            cluster.controllers().iter().filter(|n| n.index != leader.index).collect();
        for follower in &followers {
            restart_without_election_timeout(&cluster, follower).await;
        }

        eprintln!("-- the leader's process is stopped");
        leader.daemon().freeze().await;
        tokio::time::sleep(OBSERVATION).await;
        leader.daemon().thaw();
        assert_eq!(cluster.raft_leader().await.index, leader.index);

        eprintln!("-- one follower cannot reach the leader");
        cluster.network().cut(followers[0].index, leader.index);
        until("the follower finds the leader down", STEP_TIMEOUT, || async {
            followers[0].daemon_log().contains("the Raft leader appears to be down").then_some(())
        })
        .await;
        tokio::time::sleep(OBSERVATION).await;
        assert_eq!(cluster.raft_leader().await.index, leader.index);

        eprintln!("-- no follower can reach the leader");
        cluster.network().cut(followers[1].index, leader.index);
        let successor = wait_for_successor(&cluster, leader).await;
        cluster.controllers().iter().for_each(|node| cluster.network().heal(node.index));
        restart_without_election_timeout(&cluster, leader).await;

        eprintln!("-- the leader is killed");
        successor.kill_daemon().await;
        wait_for_successor(&cluster, successor).await;
    });
}
