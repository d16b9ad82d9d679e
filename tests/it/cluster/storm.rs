//! Overload test: CPU, disk and connection load must not trigger a failover, even with early
//! failover enabled. Run it with `make storm`.

use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use quorate_harness::nemesis::{self, Fault};
use quorate_harness::{Cluster, Conn, Mode, Options, application, restored, write_file};

const CONNECTIONS: usize = 2000;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long-running: make storm"]
async fn overload_causes_no_failover() {
    let minutes =
        std::env::var("QUORATE_STORM_MINUTES").map_or(60, |n| n.parse().expect("minutes"));
    let repository = restored::repository_dir();
    let options = Options {
        member: vec![restored::backup_section(repository.path(), 0)],
        ..Options::shipped_timing()
    };
    let cluster = Cluster::prepare("storm", &options);
    for node in &cluster.nodes {
        let text = std::fs::read_to_string(node.config()).expect("read the configuration");
        let setting = format!("max_connections = {}", CONNECTIONS + 60);
        write_file(&node.config(), &text.replace("max_connections = 60", &setting), 0o644);
    }
    cluster.bring_up(&options).await;
    let (epoch, primary) = (cluster.wait_healthy().await.epoch(), cluster.primary().await);
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
    let config = application(&[primary.sql()], false);
    let open = stream::iter(0..CONNECTIONS).map(|_| Conn::open(&config)).buffered(16);
    let sessions: Vec<Conn> = open.map(|opened| opened.expect("a session")).collect().await;
    let mut faults = Vec::new();
    for fault in [Fault::ProcessorsBusy, Fault::DiskBusy] {
        faults.push(
            nemesis::inject(&cluster, primary, fault, 0, &[])
                .await
                .expect("start the load generators"),
        );
    }

    let end = Instant::now() + Duration::from_secs(60 * minutes);
    let queries = async {
        while Instant::now() < end {
            let query = async |session: &Conn| _ = session.must("SELECT max(id) FROM q_rows").await;
            stream::iter(&sessions).for_each_concurrent(16, query).await;
        }
    };
    let backup_loop = async {
        let (file, mut count) = (primary.config(), 0);
        while Instant::now() < end {
            let taken = cluster
                .hactl(&["backup", "now", "--fast", "--config", file.to_str().expect("UTF-8")])
                .await;
            assert_eq!(taken.code, 0, "{taken:?}");
            count += 1;
        }
        count
    };
    let ((), backups) = tokio::join!(queries, backup_loop);
    for fault in faults {
        fault.end(&cluster, &[]).await;
    }
    assert_eq!(cluster.wait_healthy().await.epoch(), epoch, "the load caused a failover");
    let verdict = cluster.verify_rows(writers, since).await;
    eprintln!("{minutes} minutes, {backups} base backups, no failover: {verdict:?}");
}
