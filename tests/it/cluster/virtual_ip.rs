//! Tests of the virtual IP that follows the primary.

use quorate_harness::{Cluster, HEAL_TIMEOUT, Options, PrivateNetwork, until, write_file};

const VIRTUAL_IP: &str = "10.99.0.200";

/// Returns the nodes whose kernel has the virtual IP configured. Node `last` is checked last, so
/// that an address that leaves it during the scan is not counted twice.
fn holders(cluster: &Cluster, last: usize) -> Vec<usize> {
    let has = |i: &usize| cluster.network().has_address(*i, VIRTUAL_IP);
    (0..cluster.nodes.len()).filter(|i| *i != last).chain([last]).filter(has).collect()
}

#[test]
fn virtual_ip_follows_the_primary() {
    PrivateNetwork::run(3, |network| async {
        let options = Options { early_failover: false, ..Options::shipped_timing() };
        let cluster = Cluster::prepare_on("an_address_moves", network, &options);
        let cluster = &cluster;
        for node in &cluster.nodes {
            let text = std::fs::read_to_string(node.config()).unwrap();
            let more = format!(
                "[[member]]\nvirtual_address = \"{VIRTUAL_IP}/24\"\nvirtual_interface = \"eth0\"\n\
                 listen_addresses = \"*\"\n"
            );
            write_file(&node.config(), &text.replace("[[member]]\n", &more), 0o644);
        }
        cluster.bring_up(&options).await;
        for event in ["a switchover", "the death of the node", "the death of the daemon"] {
            let before = cluster.wait_healthy().await;
            let primary = cluster.primary().await;
            eprintln!("-- {event}: {} is the primary", primary.name);
            until("clients reach the primary", HEAL_TIMEOUT, || async {
                (cluster.writes_at(VIRTUAL_IP).await? == primary.member).then_some(())
            })
            .await;
            assert_eq!(holders(cluster, primary.index), [primary.index]);
            match event {
                "a switchover" => {
                    let next = cluster.standbys().await[0].member.clone();
                    assert_eq!(cluster.switchover(&next).await.code, 0);
                }
                "the death of the node" => primary.kill_everything().await,
                // No daemon remains on that node to remove the address.
                _ => primary.kill_daemon().await,
            }
            until("clients reach another primary", HEAL_TIMEOUT, || async {
                let holders = holders(cluster, primary.index);
                assert!(
                    holders.len() <= 1,
                    "nodes {holders:?} have the virtual IP at the same time"
                );
                (cluster.writes_at(VIRTUAL_IP).await? != primary.member).then_some(())
            })
            .await;
            assert!(cluster.wait_for_new_epoch(before.epoch()).await.epoch() > before.epoch());
            if event != "a switchover" {
                primary.start();
            }
        }
    });
}
