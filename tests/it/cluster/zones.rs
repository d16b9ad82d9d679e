//! Tests five members in three zones, one of which is cut off under load.

use std::time::Instant;

use quorate_harness::config::{AUTO_PORT, RO_PORT};
use quorate_harness::{
    Cluster, Conn, Endpoint, HEAL_TIMEOUT, Mode, Options, PrivateNetwork, Status, application,
    until,
};

/// The zones of the members `a` to `e`.
const ZONES: &str = "xxyyz";

fn assert_synchronous_outside_primary_zone(cluster: &Cluster, status: &Status) {
    let zone = |member: &str| ZONES.as_bytes()[cluster.node_of(member).index];
    let (primary, synchronous) = (status.primary().expect("a primary"), status.synchronous());
    let outside = synchronous.iter().all(|member| zone(member) != zone(&primary));
    assert!(outside && !synchronous.is_empty(), "{status:?}");
}

/// Waits until a read through a port of the proxy on one member's node is served by `server`.
async fn wait_for_read(cluster: &Cluster, (proxy, port): (&str, u16), server: &str) {
    let config =
        application(&[Endpoint { host: cluster.node_of(proxy).host.clone(), port }], false);
    until("the read is routed to the expected standby", HEAL_TIMEOUT, || async {
        let conn = Conn::open(&config).await.ok()?;
        let rows = conn.rows("SELECT host(inet_server_addr())").await.ok()?;
        (rows[0][0] == cluster.node_of(server).host).then_some(())
    })
    .await;
}

async fn wait_for_doctor(cluster: &Cluster, expected: impl Fn(&str) -> bool) {
    until("the doctor reports the expected zones", HEAL_TIMEOUT, || async {
        let report = cluster.hactl(&["doctor", "-o", "json"]).await.json()?;
        expected(&report["findings"].to_string()).then_some(())
    })
    .await;
}

#[test]
fn loss_of_the_primarys_zone_loses_no_commit() {
    PrivateNetwork::run(5, |network| async {
        let timing = vec!["ttl_ms = 6000".to_owned(), "suspect_ms = 4500".to_owned()];
        let options = Options { zones: ZONES, proxies: true, timing, ..Options::default() };
        let cluster = Cluster::start_on("a_zone_is_cut_off", network, &options).await;
        let status = cluster.wait_healthy().await;
        assert_eq!(status.synchronous(), ["c", "d", "e"]);
        let text = cluster.hactl(&["status"]).await.stdout;
        assert!(text.contains("ZONE") && text.contains("standby outside x"), "{text}");
        wait_for_doctor(&cluster, |findings| !findings.contains("zone")).await;

        eprintln!("-- options that the members cannot satisfy are refused");
        for (assignment, reason) in [
            ("preferred_zone=mars", "x, y, z"),
            ("write_quorum=4", "would have 3"),
            ("cross_zone_commit=maybe", "auto, required or off"),
        ] {
            let output = cluster.hactl(&["config", "set", "--yes", assignment]).await;
            assert!(output.stderr.contains(reason), "{output:?}");
        }
        let revision = |status: &Status| status.cluster()["spec_revision"].clone();
        assert_eq!(revision(&cluster.leader_status().await), revision(&status));
        let set = ["config", "set", "--yes", "cross_zone_commit=required", "preferred_zone=z"];
        let output = cluster.hactl(&set).await;
        assert_ne!(revision(&cluster.leader_status().await), revision(&status), "{output:?}");

        eprintln!("-- reads stay in the proxy's zone");
        wait_for_read(&cluster, ("e", RO_PORT), "e").await;
        wait_for_read(&cluster, ("a", RO_PORT), "b").await;
        let auto = Endpoint { host: cluster.node_of("e").host.clone(), port: AUTO_PORT };
        let (auto, local) = (application(&[auto], false), cluster.superuser(4).await);
        until("auto_port reads from the standby in its zone", HEAL_TIMEOUT, || async {
            Conn::open(&auto).await.ok()?.rows("SELECT count(*) FROM q_rows").await.ok()?;
            let pooled =
                "SELECT 1 FROM pg_stat_activity WHERE query LIKE 'SELECT count(*) FROM q%'";
            local.rows(pooled).await.ok()?.pop()
        })
        .await;

        eprintln!("-- a standby in the primary's zone is a switchover target");
        let since = Instant::now();
        let mut writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
        writers.extend(cluster.probes());
        cluster.wait_for_rows(20).await;
        cluster.switchover("b").await;
        let before = cluster.wait_healthy().await;
        assert_eq!(before.primary().as_deref(), Some("b"));
        assert_synchronous_outside_primary_zone(&cluster, &before);

        eprintln!("-- zone x is cut off from the other zones, but not from clients");
        cluster.wait_for_rows(20).await;
        for inside in [1, 0] {
            (2..5).for_each(|outside| cluster.network().cut(inside, outside));
        }
        let after = cluster.wait_for_new_epoch(before.epoch()).await;
        assert_synchronous_outside_primary_zone(&cluster, &after);
        cluster.wait_for_rows(20).await;
        let at_risk = "the control plane would not survive the loss of zone y";
        wait_for_doctor(&cluster, |findings| findings.contains(at_risk)).await;
        (0..2).for_each(|inside| cluster.network().heal(inside));
        cluster.verify_rows(writers, since).await;
        assert_synchronous_outside_primary_zone(&cluster, &cluster.wait_healthy().await);
    });
}
