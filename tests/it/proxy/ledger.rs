//! The ledger: drivers insert unique keys through a proxy with `resolve_commits`, while servers
//! fail. Success must mean exactly one row, and 40001 none.

mod audit;
mod clients;
mod faults;

use quorate_harness::nemesis::Xorshift;
use quorate_harness::{
    APP_PASSWORD, APP_USER, Cluster, Options, PrivateNetwork, config, write_file,
};

use audit::{Audit, Failures, count_wrong_outcomes};
use clients::Clients;
use faults::{Commits, Fault, Lookup, Round};

/// Every run starts with these rounds, so that commits are in doubt both ways.
const FIRST_ROUNDS: [Round; 4] = [
    Round(Fault::HostLost, Commits::Random, Lookup::Immediate),
    Round(Fault::Crash, Commits::Replicated, Lookup::Immediate),
    Round(Fault::Partition, Commits::Unreplicated, Lookup::AfterReuse),
    Round(Fault::HostLost, Commits::Unreplicated, Lookup::AfterSecondFailover),
];

#[test]
fn every_commit_has_a_known_outcome() {
    run(FIRST_ROUNDS.into(), Options { dedicated_controllers: true, ..Options::default() });
}

/// Every node is a controller here, so some faults hit the Raft leader as well.
#[test]
#[ignore = "slow: make ledger"]
fn outcomes_are_known_under_random_faults() {
    let number = |name, default: u64| {
        std::env::var(name).map_or(default, |value| value.parse().expect("a number"))
    };
    let (seed, faults) = (number("QUORATE_LEDGER_SEED", 1), number("QUORATE_LEDGER_FAULTS", 200));
    eprintln!("-- to repeat these faults, run: make ledger SEED={seed} FAULTS={faults}");
    let mut rng = Xorshift::new(seed);
    let random = (FIRST_ROUNDS.len() as u64..faults).map(|_| Round::random(&mut rng));
    run(FIRST_ROUNDS.into_iter().chain(random).collect(), Options::default());
}

/// Starts three members, and a fourth node with the only proxy, which no fault hits.
async fn start_cluster(network: PrivateNetwork, options: Options) -> Cluster {
    // Every timeline leaves a WAL segment, and `pg_rewind` copies all that are retained.
    let cluster =
        vec!["crash_window_ms = 1000\n[cluster.initdb]\nwal_segment_bytes = '1MB'".to_owned()];
    let parameters = ["wal_keep_size = '32MB'", "wal_recycle = 'off'"].map(String::from).into();
    let options = Options { witnesses: 1, max_connections: 100, cluster, parameters, ..options };
    let cluster = Cluster::prepare_on("ledger", network, &options);
    let hosts: Vec<String> = cluster.nodes.iter().map(|node| node.host.clone()).collect();
    let text = config::text(3, &hosts, &Options { proxies: true, ..options.clone() }).replace(
        "[[proxy.cluster]]\n",
        "wait_ms = 120000\n[[proxy.cluster]]\nresolve_commits = true\n",
    );
    write_file(&cluster.nodes[3].config(), &text, 0o644);
    cluster.bring_up(&options).await;
    // JDBC refuses the harness's verifier. A unique index would hide a statement that ran twice.
    let schema = format!(
        "ALTER ROLE {APP_USER} PASSWORD '{APP_PASSWORD}';
         SET ROLE {APP_USER};
         CREATE TABLE ledger (session text NOT NULL, n int NOT NULL);
         CREATE TABLE filler ();
         CREATE TABLE constants AS SELECT 0 AS zero"
    );
    cluster.superuser(cluster.primary().await.index).await.must(&schema).await;
    for node in cluster.standbys().await {
        cluster.wait_for_result(node, "TABLE constants", "0").await;
    }
    super::wait_for_standby_route(&cluster.nodes[3]).await;
    cluster
}

fn run(rounds: Vec<Round>, options: Options) {
    // The private network reaches no package index.
    assert!(clients::python().status().expect("run-python.sh").success());
    PrivateNetwork::run(4, |network| async {
        let cluster = start_cluster(network, options).await;
        let entry = &cluster.nodes[3];
        let mut clients = Clients::start(&entry.host, cluster.dir());
        clients.wait_until_established().await;

        let (mut audit, mut audited) = (Audit::default(), 0);
        for (number, round) in (1..).zip(rounds) {
            eprintln!("-- {number}: {round:?}");
            let in_doubt = round.run(&cluster, entry, &mut clients).await;
            let before = audit.failures;
            audit.add(&cluster, round, &in_doubt, &clients.replies[audited..]).await;
            if audit.failures != before {
                // The report at the end covers only the last rounds.
                eprintln!("{}", quorate_harness::tail(&entry.daemon_log(), 60));
            }
            audited = clients.replies.len();
            eprintln!("   {audit:?}");
        }
        assert_eq!(audit.failures, Failures::default());
        let changed = count_wrong_outcomes(&cluster, &clients.replies).await;
        assert_eq!(changed, 0, "later faults have changed outcomes");
        let coverage = [audit.resolved_as_committed, audit.resolved_as_aborted, audit.reused_ids];
        assert!(!coverage.contains(&0), "too few commits were in doubt: {audit:?}");
    });
}
