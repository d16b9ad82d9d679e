//! Tests PgBouncer in front of the proxy, configured as in the manual.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use quorate_testkit::child::ChildGuard;
use tokio_postgres::SimpleQueryMessage;

use super::*;

const WORKERS: usize = 4;

/// Returns the manual's code block that contains this text.
fn manual_block(with: &str) -> String {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/proxy.md");
    let page = std::fs::read_to_string(page).expect("read the manual page");
    let block = page.split("\n```").find(|block| block.contains(with)).expect(with);
    block.split_once('\n').expect("the code block has several lines").1.to_owned()
}

fn write_script(path: &Path, text: &str) {
    std::fs::write(path, text).expect("write the file");
    std::fs::set_permissions(path, PermissionsExt::from_mode(0o755)).expect("chmod");
}

/// Starts PgBouncer with the manual's configuration, except for the ports and a local user list.
fn start_pgbouncer(dir: &Path, port: SocketAddr, to: SocketAddr) -> ChildGuard {
    let users = dir.join("users");
    std::fs::write(&users, format!("\"{USER}\" \"{PASSWORD}\"\n")).expect("write the file");
    let text = manual_block("[pgbouncer]")
        .replace("port=6432", &format!("port={}", to.port()))
        .replace("listen_port = 6431", &format!("listen_port = {}", port.port()))
        .replace("/etc/pgbouncer/userlist.txt", users.to_str().expect("UTF-8"))
        .replace("admin_users = postgres", &format!("admin_users = {USER}"))
        + "\nunix_socket_dir =\n";
    let file = dir.join("pgbouncer.ini");
    std::fs::write(&file, text).expect("write the file");
    let path = ["/usr/sbin/pgbouncer", "/usr/bin/pgbouncer"].map(Path::new);
    let path = path
        .into_iter()
        .find(|path| path.exists())
        .expect("PgBouncer is installed: run `make setup`");
    let mut command = match quorate_servers::proxied_postgres::server_uid() {
        // PgBouncer refuses to run as root.
        Some(user) => {
            let mut command = Command::new("setpriv");
            let (uid, gid) = (format!("--reuid={user}"), format!("--regid={user}"));
            command.args([&uid, &gid, "--clear-groups"]).arg(path);
            command
        }
        None => Command::new(path),
    };
    command.arg(&file).current_dir("/").stdout(Stdio::null());
    ChildGuard::start(&mut command)
}

/// Makes PgBouncer open `size` server connections. It counts a login that `PAUSE` interrupts as failed,
/// and would then reject clients after `RESUME`.
async fn fill_pool(port: SocketAddr, size: usize) {
    let mut clients = Vec::new();
    for _ in 0..size {
        let client = connect_app(port).await;
        client.batch_execute("BEGIN").await.expect("begin a transaction");
        clients.push(client);
    }
    for client in clients {
        client.batch_execute("COMMIT").await.expect("commit the transaction");
    }
}

/// The manual's script pauses new transactions, so that no client notices the switchover. A client
/// that never ends its transaction does not block it.
#[tokio::test(flavor = "multi_thread")]
async fn clients_of_pgbouncer_do_not_notice_a_switchover() {
    let a = Postgres::primary();
    let b = a.standby();
    let proxy = TestProxy::start(|settings| {
        settings.drain_timeout = Duration::from_secs(2);
        settings.clusters[0].verifiers = Some(a.verifier_source());
    });
    proxy.set_routes(routes_with_primary(1, &a.endpoint()));
    let dir = tempfile::Builder::new()
        .prefix("quo-")
        .tempdir_in("/tmp")
        .expect("create a temporary directory");
    std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o755)).expect("chmod");
    let port = free_address();
    let _pgbouncer = start_pgbouncer(dir.path(), port, proxy.rw);
    let listening = async { while TcpStream::connect(port).await.is_err() {} };
    tokio::time::timeout(TEST_TIMEOUT, listening).await.expect("PgBouncer listens");

    connect_app(port)
        .await
        .batch_execute("CREATE TABLE t (n int)")
        .await
        .expect("create the table");
    fill_pool(port, WORKERS + 1).await;
    let stop = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let workers = (0..WORKERS).map(|_| {
        let stop = stop.clone();
        tokio::spawn(async move {
            let (client, mut done) = (connect_app(port).await, 0);
            while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                client
                    .simple_query("BEGIN; INSERT INTO t VALUES (1); COMMIT")
                    .await
                    .expect("insert a row");
                done += 1;
            }
            done
        })
    });
    let workers: Vec<_> = workers.collect();
    let slow = connect_app(port).await;
    slow.batch_execute("BEGIN; INSERT INTO t VALUES (2)").await.expect("begin a transaction");

    // The test performs the switchover. The fake `hactl` only waits for it to finish.
    let (started, finished) = (dir.path().join("begun"), dir.path().join("over"));
    let (touched, awaited) = (started.display(), finished.display());
    let text =
        format!("#!/bin/sh\ntouch {touched}\nwhile ! test -e {awaited}; do sleep 0.05; done\n");
    write_script(&dir.path().join("hactl"), &text);
    let script = dir.path().join("switchover");
    let text = manual_block("PAUSE").replace("-p 6431", &format!("-p {}", port.port()));
    let text = text.replace("-U postgres", &format!("-U {USER}"));
    let text = text
        .replace("host=10.0.0.100 port=5432", &format!("host=127.0.0.1 port={}", proxy.rw.port()));
    write_script(&script, &text.replace("timeout 5", "timeout 1"));
    let path = format!("{}:{}", dir.path().display(), std::env::var("PATH").expect("PATH"));
    let mut command = Command::new(&script);
    command.env("PATH", path).env("PGPASSWORD", PASSWORD);
    let run = tokio::task::spawn_blocking(move || command.output().expect("run the script"));
    let begins = async {
        while !started.exists() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, begins)
        .await
        .expect("the script continues after its timeout");
    proxy.drain(routes_with_primary(1, &a.endpoint())).await;
    a.stop();
    b.promote();
    proxy.set_routes(routes_with_primary(2, &b.endpoint()));
    std::fs::write(&finished, "").expect("write the file");
    let output = run.await.expect("the script's task does not panic");
    assert!(output.status.success(), "{output:?}");
    assert!(
        slow.batch_execute("COMMIT").await.is_err(),
        "the open transaction must be lost with the old primary"
    );

    // Debian's PgBouncer has no prepared statements in this mode.
    let client = connect_app(port).await;
    let ask = async |sql| {
        let messages = client.simple_query(sql).await.expect("run the query");
        let value = |message: &SimpleQueryMessage| match message {
            SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        };
        messages.iter().find_map(value).expect("the query returns a value")
    };
    assert_eq!(ask(PORT_QUERY).await, b.port.to_string());
    stop.store(true, std::sync::atomic::Ordering::Relaxed);
    let mut done = 0;
    for work in workers {
        done += work.await.expect("the client's transactions succeed");
    }
    assert_eq!(ask("SELECT count(*) FROM t").await, done.to_string());
}
