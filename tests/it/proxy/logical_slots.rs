//! Tests that logical consumers miss no row across switchovers and failovers (`failover_slots`).

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use quorate_harness::{
    APP_PASSWORD, APP_USER, Cluster, Conn, Endpoint, HEAL_TIMEOUT, Mode, Node, Options,
    PrivateNetwork, STEP_TIMEOUT, SupervisedClient, postgres_program, superuser, until,
};

use super::{RW, connect_client, port, start_standalone_proxy};

const SLOTS: [&str; 5] = ["direct", "proxied", "idle", "late", "absent"];
/// The IDs of rows that only a lost primary had. The writers' IDs are positive.
const LOST_ROWS: std::ops::RangeInclusive<i64> = -100..=-1;

/// `pg_recvlogical`, which reconnects and resumes at the last LSN that it received.
struct Consumer {
    _process: SupervisedClient,
    output: PathBuf,
}

impl Consumer {
    fn start(cluster: &Cluster, slot: &str, from: &str, endpoints: &[Endpoint]) -> Self {
        let hosts: Vec<&str> = endpoints.iter().map(|e| e.host.as_str()).collect();
        let ports: Vec<String> = endpoints.iter().map(|e| e.port.to_string()).collect();
        let dsn = format!(
            "host={} port={} user={APP_USER} password={APP_PASSWORD} dbname=postgres \
             connect_timeout=2 target_session_attrs=read-write",
            hosts.join(","),
            ports.join(",")
        );
        let output = cluster.dir().join(format!("{slot}.changes"));
        let mut command = Command::new(postgres_program("pg_recvlogical"));
        command.args(["--start", "-s", "1", "-F", "1", "-S", slot, "-d", &dsn, "-f"]).arg(&output);
        command.args(["--startpos", from]);
        Self { _process: SupervisedClient::start(command), output }
    }

    fn ids(&self) -> BTreeSet<i64> {
        inserted_ids(std::fs::read_to_string(&self.output).unwrap_or_default().lines())
    }
}

fn inserted_ids<'a>(changes: impl Iterator<Item = &'a str>) -> BTreeSet<i64> {
    let id = |change: &str| {
        let values = change.strip_prefix("table public.q_rows: INSERT: id[bigint]:")?;
        values.split_once(' ')?.0.parse().ok()
    };
    changes.filter_map(id).collect()
}

/// Waits until both standbys report usable copies of exactly these slots.
async fn wait_for_copies(cluster: &Cluster, slots: &[&str]) {
    let started = Instant::now();
    until("both standbys have usable copies", HEAL_TIMEOUT, || async {
        cluster.wait_healthy().await;
        for node in cluster.standbys().await {
            let text = node.metrics().await?;
            let copies: Vec<&str> =
                text.lines().filter(|line| line.starts_with("quorate_slot_copy_usable{")).collect();
            let is_usable = |slot: &&str| {
                copies.iter().any(|line| line.ends_with(&format!("slot=\"{slot}\"}} 1")))
            };
            (copies.len() == slots.len() && slots.iter().all(is_usable)).then_some(())?;
        }
        Some(())
    })
    .await;
    eprintln!("   copies are usable after {:?}", started.elapsed());
}

async fn wait_for(node: &Node, what: &str, condition: &str) {
    until(what, STEP_TIMEOUT, || async {
        let conn = Conn::open(&superuser(node)).await.ok()?;
        (conn.rows(&format!("SELECT {condition}")).await.ok()? == [["t"]]).then_some(())
    })
    .await;
}

#[test]
fn logical_consumers_miss_no_row() {
    PrivateNetwork::run(3, |network| async {
        let options = Options {
            parameters: vec!["wal_level = \"logical\"".to_owned()],
            proxies: true,
            ..Options::default()
        };
        let cluster = &Cluster::start_on("logical_slots", network, &options).await;
        cluster.wait_for_feature_level().await;
        let (first, second) = (cluster.primary().await, cluster.standbys().await[0]);
        let conn = cluster.superuser(first.index).await;
        conn.must(&format!("ALTER ROLE {APP_USER} REPLICATION")).await;
        let version: u32 = conn.must("SHOW server_version_num").await.parse().expect("a number");
        let two_phase = if version >= 140_000 { ", false, true" } else { "" };
        let create = |slot: &str, more: &str| {
            format!("SELECT pg_create_logical_replication_slot('{slot}', 'test_decoding'{more})")
        };
        conn.must(&create("direct", "")).await;
        conn.must(&create("proxied", "")).await;
        // The proxy on the second primary's node stays connected to it when that is cut off.
        let mut proxies: Vec<&Node> = cluster.nodes.iter().collect();
        proxies.sort_by_key(|node| node.index != second.index);
        let proxies: Vec<Endpoint> = proxies.into_iter().map(|node| port(node, RW)).collect();
        let direct = Consumer::start(cluster, "direct", "0/0", &cluster.endpoints());
        let proxied = Consumer::start(cluster, "proxied", "0/0", &proxies);
        let slots = "FROM pg_replication_slots WHERE slot_type = 'logical'";
        wait_for(first, "the consumers connect", &format!("count(*) = 2 {slots} AND active")).await;
        let enabled = cluster.hactl(&["config", "set", "failover_slots=true", "--yes"]).await;
        assert_eq!(enabled.code, 0, "{enabled:?}");
        if version >= 160_000 {
            wait_for_copies(cluster, &["direct", "proxied"]).await;
            let is_restarted =
                |node: &Node| node.daemon_log().contains("restarting to load copies");
            assert!(!cluster.nodes.iter().any(is_restarted), "standbys can create these slots");
        }
        conn.must(&create("idle", two_phase)).await;
        conn.must(&create("late", "")).await;
        conn.must(&create("absent", "")).await;
        conn.must(&create("gone", "")).await;
        let since = Instant::now();
        let writers = vec![cluster.writer(Mode::Fresh)];
        cluster.wait_for_rows(10).await;
        wait_for_copies(cluster, &["direct", "proxied", "idle", "late", "absent", "gone"]).await;

        eprintln!("-- a slot is dropped, and catalog rows that the idle slot needs become dead");
        conn.must("SELECT pg_drop_replication_slot('gone')").await;
        conn.must("CREATE TABLE brief (n int); INSERT INTO brief VALUES (1)").await;
        conn.must("DROP TABLE brief").await;
        wait_for_copies(cluster, &SLOTS).await;

        eprintln!("-- switchover");
        let switched = cluster.switchover(&second.member).await;
        assert_eq!(switched.code, 0, "{switched:?}");
        assert_eq!(first.daemon_log().matches("disconnecting a logical consumer").count(), 2);
        let conn = cluster.superuser(second.index).await;
        conn.must("VACUUM pg_class, pg_attribute, pg_type").await;
        wait_for_copies(cluster, &SLOTS).await;
        wait_for(second, "the consumers resume", &format!("count(*) = 2 {slots} AND active")).await;
        assert!(!second.daemon_log().contains("skipped the WAL"), "a switchover loses no WAL");

        eprintln!("-- failover, after a consumer has received rows that no standby has");
        let epoch = cluster.wait_healthy().await.epoch();
        // A primary that is cut off soon makes new transactions read-only.
        conn.must("SET synchronous_commit = local; BEGIN").await;
        let (from, to) = (LOST_ROWS.start(), LOST_ROWS.end());
        conn.must(&format!("INSERT INTO q_rows SELECT generate_series({from}, {to})")).await;
        cluster.network().cut_from_peers(second.index);
        // A busy machine would not decode as much WAL in rows before the lease expires.
        conn.must("SELECT pg_logical_emit_message(true, '', repeat('x', 3 << 20)); COMMIT").await;
        let end = conn.must("SELECT pg_current_wal_flush_lsn()").await;
        let confirmed = format!("confirmed_flush_lsn >= '{end}' {slots} AND slot_name = 'direct'");
        wait_for(second, "the direct consumer is ahead of the standbys", &confirmed).await;
        second.kill_everything().await;
        cluster.network().heal(second.index);
        let epoch = cluster.wait_for_new_epoch(epoch).await.epoch();
        cluster.wait_for_rows(10).await;

        eprintln!("-- the old primary is rewound, and a failover returns to it");
        second.start();
        wait_for_copies(cluster, &SLOTS).await;
        let third = cluster.primary().await;
        wait_for(third, "the consumers resume", &format!("count(*) = 2 {slots} AND active")).await;
        let between = cluster.superuser(third.index).await;
        let between = between.must("SELECT pg_current_wal_flush_lsn()").await;
        let pending = "substring(shobj_description(1663, 'pg_tablespace') FROM 'pending[^}]*')";
        let passed = format!("{pending} ~ 'absent' AND {pending} !~ 'direct|proxied'");
        wait_for(second, "the standby knows that the consumers have resumed", &passed).await;
        let other = 3 - third.index - second.index;
        cluster.network().cut(other, third.index);
        cluster.wait_for_rows(10).await;
        third.kill_everything().await;
        cluster.network().heal(other);
        cluster.network().heal(third.index);
        third.start();
        let status = cluster.wait_for_new_epoch(epoch).await;
        assert_eq!(status.primary().as_ref(), Some(&second.member));
        cluster.wait_for_rows(10).await;
        cluster.verify_rows(writers, since).await;

        eprintln!("-- every consumer has every row");
        let conn = cluster.superuser(cluster.primary().await.index).await;
        let rows = conn.rows("SELECT id FROM q_rows").await.expect("the rows are readable");
        let rows: BTreeSet<i64> = rows.iter().map(|row| row[0].parse().expect("an ID")).collect();
        conn.must(&format!("INSERT INTO q_rows VALUES ({})", i64::MIN)).await;
        let mut expected = rows.clone();
        expected.insert(i64::MIN);
        let changes = conn.rows("SELECT data FROM pg_logical_slot_get_changes('idle', NULL, NULL)");
        let changes = changes.await.expect("the idle slot decodes");
        assert_eq!(inserted_ids(changes.iter().map(|row| row[0].as_str())), expected);
        assert!(changes.iter().any(|row| row[0].starts_with("table public.brief: INSERT")));
        let has_two_phase = format!(
            "SELECT count(*) {slots} AND to_jsonb(pg_replication_slots) ->> 'two_phase' = 'true'"
        );
        assert_eq!(conn.must(&has_two_phase).await, if version >= 140_000 { "1" } else { "0" });
        for (name, consumer) in [("direct", &direct), ("proxied", &proxied)] {
            let ids = until(&format!("{name} has the last row"), STEP_TIMEOUT, || async {
                Some(consumer.ids()).filter(|ids| ids.contains(&i64::MIN))
            })
            .await;
            let missed: Vec<_> = rows.difference(&ids).collect();
            assert!(missed.is_empty(), "{name} missed {missed:?}");
        }
        assert!(direct.ids().contains(LOST_ROWS.end()) && !rows.contains(LOST_ROWS.end()));
        assert_eq!(proxied.ids(), expected, "the proxy passed rows that the failover lost");
        let old_data = cluster.hactl(&["old-data", "-o", "json"]).await.stdout;
        let is_ordinary = old_data.contains("-wal") && !old_data.contains("lost_commits");
        assert!(is_ordinary, "no standby had acknowledged the rewound WAL: {old_data}");

        eprintln!("-- a consumer that first resumes past commits of the new primary is stopped");
        let ahead = conn.must("SELECT pg_current_wal_flush_lsn()").await;
        let _late = Consumer::start(cluster, "late", &ahead, &cluster.endpoints());
        let is_dropped = format!("count(*) = 0 {slots} AND slot_name = 'late'");
        wait_for(second, "its slot is dropped", &is_dropped).await;
        cluster.wait_for_alarm(&second.member, "logical-slots", true).await;

        eprintln!("-- one that first resumes past commits of the primary in between is reported");
        let _absent = Consumer::start(cluster, "absent", &between, &cluster.endpoints());
        cluster.wait_for_event(&["slot absent has a consumer that may have missed rows"]).await;
        assert_eq!(conn.must(&format!("SELECT count(*) {slots}")).await, "4");
        for event in cluster.history().await.iter().map(ToString::to_string) {
            let is_doubted = |name| event.contains(&format!("slot {name} has a consumer"));
            assert!(!is_doubted("direct") && !is_doubted("proxied"), "{event}");
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn switchover_is_aborted_for_a_slot_that_is_created_while_it_waits() {
    let options =
        Options { parameters: vec!["wal_level = \"logical\"".to_owned()], ..Options::default() };
    let cluster = &Cluster::start("late_slot", &options).await;
    cluster.wait_for_feature_level().await;
    cluster.must(&["config", "set", "failover_slots=true", "--yes"]).await;
    cluster.wait_healthy().await;
    let (primary, target) = (cluster.primary().await, cluster.standbys().await[0]);
    let _proxy = start_standalone_proxy(cluster, primary);
    let admin = cluster.superuser(primary.index).await;
    let client = connect_client(port(primary, RW)).await;
    until("the leader knows the proxy", STEP_TIMEOUT, || async {
        cluster.hactl(&["clients", "-o", "json"]).await.stdout.contains("\"process\"").then_some(())
    })
    .await;
    client.must("BEGIN; SELECT 1").await;
    let create = async {
        until("the switchover waits for the transaction", STEP_TIMEOUT, || async {
            cluster.hactl(&["status"]).await.stdout.contains("open transactions").then_some(())
        })
        .await;
        admin.must("SELECT pg_create_logical_replication_slot('late', 'test_decoding')").await;
        client.must("COMMIT").await;
    };
    let (switched, ()) = tokio::join!(cluster.switchover(&target.member), create);
    assert!(switched.code != 0 && switched.stderr.contains("not stopped: late"), "{switched:?}");
    assert_eq!(admin.must("SELECT pg_is_in_recovery()").await, "f");
    assert_eq!(client.must("SELECT 1").await, "1");

    eprintln!("-- a copy that its standby can no longer maintain does not count");
    wait_for_copies(cluster, &["late"]).await;
    let obstacle = target.member_dir().join("logical-slots.json.quorate-tmp");
    std::fs::create_dir(&obstacle).expect("create the directory");
    until("the copy is unusable", HEAL_TIMEOUT, || async {
        admin.must("SELECT txid_current()").await;
        target.metrics().await?.contains("slot=\"late\"} 0").then_some(())
    })
    .await;
    std::fs::remove_dir(&obstacle).expect("remove the directory");
    wait_for_copies(cluster, &["late"]).await;
    let switched = cluster.switchover(&target.member).await;
    assert_eq!(switched.code, 0, "{switched:?}");
}
