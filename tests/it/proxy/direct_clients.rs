//! Tests the manual's setups that do not use the proxy: multi-host JDBC URLs, and PgBouncer with a
//! virtual IP.

use std::path::Path;
use std::process::Output;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use quorate_harness::{PrivateNetwork, free_port, hactl_bin};

use super::*;

const VIRTUAL_IP: &str = "10.99.0.200";

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Returns the code block of the manual that contains the given text.
fn manual_block(text: &str) -> String {
    let page = fs::read_to_string(root().join("docs/reference/proxy.md")).expect("read proxy.md");
    let block = page.split("\n```").find(|block| block.contains(text)).expect(text);
    block.split_once('\n').expect("more than one line").1.to_owned()
}

/// Runs a program with the application's database credentials.
async fn run(mut command: Command) -> Output {
    command.env("PGUSER", APP_USER).env("PGPASSWORD", APP_PASSWORD).stdin(Stdio::null());
    let runs = tokio::task::spawn_blocking(move || command.output());
    tokio::time::timeout(2 * HEAL_TIMEOUT, runs)
        .await
        .expect("the program exits within the timeout")
        .expect("the task does not panic")
        .expect("run the program")
}

#[tokio::test(flavor = "multi_thread")]
async fn jdbc_finds_the_primary_among_several_hosts() {
    let cluster = Cluster::start("jdbc_finds_the_primary", &Options::default()).await;
    // The driver refuses the harness's verifier, which has fewer than 4,096 iterations.
    let password = format!("ALTER ROLE {APP_USER} PASSWORD '{APP_PASSWORD}'");
    cluster.superuser(cluster.primary().await.index).await.must(&password).await;
    let hosts = cluster.endpoints().into_iter().map(|at| format!("{}:{}", at.host, at.port));
    let hosts = hosts.collect::<Vec<_>>().join(",");
    let finds = || async {
        let mut java = Command::new("java");
        java.args([
            "-Xshare:auto",
            "-XX:TieredStopAtLevel=1",
            "-cp",
            "/usr/share/java/postgresql.jar",
        ]);
        java.arg(root().join("tests/clients/Hosts.java")).arg(&hosts);
        let output = run(java).await;
        eprintln!("{output:?}");
        let wanted = format!("{}\nt\n", cluster.primary().await.host);
        (output.stdout == wanted.as_bytes()).then_some(())
    };
    until("JDBC finds the primary and a standby", HEAL_TIMEOUT, finds).await;
    let answer = cluster.switchover(&cluster.standbys().await[0].member).await;
    assert_eq!(answer.code, 0, "{answer:?}");
    until("JDBC finds the new primary", HEAL_TIMEOUT, finds).await;
}

/// Starts PgBouncer with the manual's configuration, adapted for addresses and users.
fn pgbouncer(dir: &Path, port: u16, to: &Endpoint) -> ChildGuard {
    let (users, file) = (dir.join("users"), dir.join("pgbouncer.ini"));
    write_file(&users, &format!("\"{APP_USER}\" \"{APP_PASSWORD}\"\n"), 0o644);
    let text = manual_block("[pgbouncer]")
        .replace("host=127.0.0.1 port=6432", &format!("host={} port={}", to.host, to.port))
        .replace("listen_port = 6431", &format!("listen_port = {port}"))
        .replace("/etc/pgbouncer/userlist.txt", users.to_str().expect("UTF-8"))
        .replace("admin_users = postgres", &format!("admin_users = {APP_USER}"));
    write_file(&file, &format!("{text}\nunix_socket_dir =\n"), 0o644);
    let paths = ["/usr/sbin/pgbouncer", "/usr/bin/pgbouncer"].map(Path::new);
    let path = paths.into_iter().find(|path| path.exists()).expect("PgBouncer: make setup");
    let mut command = Command::new(path);
    // PgBouncer refuses to run as root.
    if nix::unistd::geteuid().is_root() {
        command.args(["-u", "postgres"]);
    }
    ChildGuard::start(command.arg(file).current_dir("/").stdin(Stdio::null()))
}

#[test]
fn pgbouncer_is_paused_around_a_switchover_and_no_client_notices() {
    PrivateNetwork::run(3, |network| async {
        let options = Options::default();
        let cluster = Cluster::prepare_on("pgbouncer_is_paused", network, &options);
        let more = format!(
            "[[member]]\nvirtual_address = \"{VIRTUAL_IP}/24\"\nvirtual_interface = \"eth0\"\n\
             listen_addresses = \"*\"\n"
        );
        for node in &cluster.nodes {
            let text = fs::read_to_string(node.config()).expect("read the node's configuration");
            write_file(&node.config(), &text.replace("[[member]]\n", &more), 0o644);
        }
        cluster.bring_up(&options).await;
        let first =
            until("the virtual IP accepts writes", HEAL_TIMEOUT, || cluster.writes_at(VIRTUAL_IP))
                .await;
        let to = Endpoint { host: VIRTUAL_IP.to_owned(), ..cluster.nodes[0].sql() };
        let bouncer = Endpoint { host: "127.0.0.1".to_owned(), port: free_port() };
        let _pgbouncer = pgbouncer(cluster.dir(), bouncer.port, &to);
        let client = connect_client(bouncer.clone()).await;
        client.must("CREATE TEMP TABLE works (n int); DROP TABLE works").await;

        let (stop, done) = (AtomicBool::new(false), AtomicUsize::new(0));
        let workload = async {
            while !stop.load(Ordering::Relaxed) {
                // Only a primary can assign a transaction ID.
                let writes = client.rows("BEGIN; SELECT txid_current(), pg_sleep(0.01); COMMIT");
                tokio::time::timeout(2 * HEAL_TIMEOUT, writes)
                    .await
                    .expect("the transaction completes within the timeout")
                    .expect("the transaction commits");
                done.fetch_add(1, Ordering::Relaxed);
            }
        };
        let switches = async {
            let possible = || async {
                (cluster.hactl(&["switchover", "--dry-run"]).await.code == 0).then_some(())
            };
            until("a switchover dry run passes", HEAL_TIMEOUT, possible).await;
            let script = manual_block("PAUSE")
                .replace("-p 6431", &format!("-p {}", bouncer.port))
                .replace("-U postgres", &format!("-U {APP_USER}"))
                .replace(
                    "host=10.0.0.100 port=5432",
                    &format!("host={VIRTUAL_IP} port={}", to.port),
                )
                .replace("hactl ", &format!("{} ", hactl_bin()))
                .replace("timeout 5", "timeout 60");
            let mut shell = Command::new("sh");
            let hactl = cluster.hactl_command(&[]);
            shell.envs(hactl.get_envs().filter_map(|(name, value)| Some((name, value?))));
            shell.args(["-c", &script]);
            let ran = run(shell).await;
            assert!(ran.status.success(), "{ran:?}");
            let before = done.load(Ordering::Relaxed);
            let progressed = || (done.load(Ordering::Relaxed) > before + 5).then_some(());
            poll_until("clients resume committing", HEAL_TIMEOUT, progressed).await;
            stop.store(true, Ordering::Relaxed);
        };
        tokio::join!(workload, switches);
        assert_ne!(cluster.writes_at(VIRTUAL_IP).await, Some(first));
    });
}
