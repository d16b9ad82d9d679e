//! Tests of the virtual IP that follows the primary.

use quorate_harness::{Cluster, HEAL, Options, PrivateNetwork, put, until};

const ADDRESS: &str = "10.99.0.200";

/// Returns the nodes whose kernel has the virtual IP configured.
fn holders(cluster: &Cluster) -> Vec<usize> {
    let has = |i: &usize| cluster.network().has_address(*i, ADDRESS);
    (0..cluster.nodes.len()).filter(has).collect()
}

#[test]
fn an_address_moves_with_the_primary() {
    PrivateNetwork::run(3, |network| async {
        let options = Options::default();
        let cluster = Cluster::prepare_on("an_address_moves", network, &options);
        let cluster = &cluster;
        for node in &cluster.nodes {
            let text = std::fs::read_to_string(node.config()).unwrap();
            let more = format!(
                "[[member]]\nvirtual_address = \"{ADDRESS}/24\"\nvirtual_interface = \"eth0\"\n\
                 listen_addresses = \"*\"\n"
            );
            put(&node.config(), &text.replace("[[member]]\n", &more), 0o644);
        }
        cluster.bring_up(&options).await;
        for end in ["a switchover", "the death of the node", "the death of the daemon"] {
            let before = cluster.healed().await;
            let primary = cluster.primary().await;
            eprintln!("-- {end}: {} leads", primary.name);
            until("clients reach the primary", HEAL, || async {
                (cluster.writes_at(ADDRESS).await? == primary.member).then_some(())
            })
            .await;
            assert_eq!(holders(cluster), [primary.index]);
            match end {
                "a switchover" => {
                    let next = cluster.standbys().await[0].member.clone();
                    assert_eq!(cluster.switchover(&next).await.code, 0);
                }
                "the death of the node" => primary.kill_everything().await,
                // No daemon remains on that node to remove the address.
                _ => primary.kill_daemon().await,
            }
            until("clients reach another primary", HEAL, || async {
                let holders = holders(cluster);
                assert!(holders.len() <= 1, "{holders:?} have it at once");
                (cluster.writes_at(ADDRESS).await? != primary.member).then_some(())
            })
            .await;
            assert!(cluster.new_epoch(before.epoch()).await.epoch() > before.epoch());
            if end != "a switchover" {
                primary.start();
            }
        }
    });
}
