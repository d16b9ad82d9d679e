//! Runs the scripts of `make demo`, `make demo-tour` and `make clean-demo` with the binaries under
//! test. The demo gets its own directory and loopback address, so it can run beside another one.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_harness::reaper::Reaper;
use quorate_harness::{Loopback, STEP_TIMEOUT, hanode_bin, postgres_program};

struct Demo {
    dir: PathBuf,
    host: String,
    without_namespaces: bool,
}

impl Demo {
    /// Runs a script that must succeed, and returns its standard output.
    fn run(&self, script: &str) -> String {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts").join(script);
        let mut command = Command::new(path);
        if self.without_namespaces {
            // SAFETY: the function only makes system calls, and does not allocate.
            unsafe { command.pre_exec(deny_namespaces) };
        }
        let output = command
            .env("QUORATE_DEMO_DIR", &self.dir)
            .env("QUORATE_DEMO_HOST", &self.host)
            .env(
                "QUORATE_DEMO_BIN_DIR",
                Path::new(hanode_bin()).parent().expect("a parent directory"),
            )
            .output()
            .expect("the script starts");
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        if !output.status.success() {
            self.print_logs();
            panic!("{script}: {}\n{stdout}", String::from_utf8_lossy(&output.stderr));
        }
        stdout
    }

    fn print_logs(&self) {
        for name in ["n1.log", "n2.log", "n3.log", "tour/client.log", "tour/transfers-errors.log"] {
            let log = std::fs::read_to_string(self.dir.join(name)).unwrap_or_default();
            eprintln!("---- {name}\n{log}");
        }
    }
}

/// Forbids this process and its descendants to create namespaces, as Docker's seccomp profile does.
fn deny_namespaces() -> std::io::Result<()> {
    use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_LD, BPF_RET, BPF_W, seccomp_data};

    // A jump skips `jt` instructions if its condition holds, and otherwise `jf`.
    let op = |code: u32, k: u32, jt, jf| libc::sock_filter { code: code as u16, jt, jf, k };
    let load = |offset: usize| op(BPF_LD | BPF_W | BPF_ABS, offset as u32, 0, 0);
    let mut filter = [
        load(std::mem::offset_of!(seccomp_data, nr)),
        op(BPF_JMP | BPF_JEQ, libc::SYS_unshare as u32, 3, 0),
        op(BPF_JMP | BPF_JEQ, libc::SYS_clone as u32, 0, 3),
        load(std::mem::offset_of!(seccomp_data, args)),
        op(BPF_JMP | BPF_JSET, (libc::CLONE_NEWPID | libc::CLONE_NEWUSER) as u32, 0, 1),
        op(BPF_RET, libc::SECCOMP_RET_ERRNO | libc::EPERM as u32, 0, 0),
        op(BPF_RET, libc::SECCOMP_RET_ALLOW, 0, 0),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // SAFETY: `program` and `filter` outlive the call, which copies them.
    let is_set = unsafe {
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_usize, 0_usize, 0_usize, 0_usize) == 0
            && libc::prctl(
                libc::PR_SET_SECCOMP,
                libc::SECCOMP_MODE_FILTER as usize,
                &raw const program,
            ) == 0
    };
    if is_set { Ok(()) } else { Err(std::io::Error::last_os_error()) }
}

fn words_starting_with<'a>(text: &'a str, prefix: &str) -> Vec<&'a str> {
    text.split_whitespace().filter(|word| word.starts_with(prefix)).collect()
}

fn query(uri: &str, sql: &str) -> String {
    let mut psql = Command::new(postgres_program("psql"));
    let output = psql.args(["-XAtw", "-c", sql, uri]).output().expect("psql starts");
    assert!(output.status.success(), "{uri}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

fn http_get(url: &str) -> String {
    let address = url.trim_start_matches("http://").trim_end_matches('/');
    let mut stream = TcpStream::connect(address).expect("the web UI listens");
    stream.set_read_timeout(Some(STEP_TIMEOUT)).expect("a valid timeout");
    let request = format!(
        "GET / HTTP/1.1\r\nHost: {address}\r\nAccept: text/html\r\nConnection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).expect("the request is sent");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("read the HTTP response");
    response
}

#[test]
fn the_demo_starts_and_its_tour_loses_no_rows() {
    run_demo_and_tour(false);
}

#[test]
fn without_namespaces_the_demo_uses_best_effort_fencing() {
    run_demo_and_tour(true);
}

fn run_demo_and_tour(without_namespaces: bool) {
    let loopback = Loopback::take();
    let scratch = quorate_testkit::scratch::dir();
    // Under root, the servers run as postgres, which has to traverse the directory.
    let traversable = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    std::fs::set_permissions(scratch.path(), traversable).expect("chmod");
    // Kills what is left running after a panic.
    let _reaper = Reaper::watch(scratch.path());
    let demo =
        Demo { dir: scratch.path().join("demo"), host: loopback.host(1), without_namespaces };

    let started = demo.run("demo.sh");
    let warns = started.contains("the demo uses best-effort fencing");
    assert!(warns || !without_namespaces, "{started}");
    let uris = words_starting_with(&started, "postgresql://");
    assert_eq!(uris.len(), 4, "one URI per kind of port: {started}");
    for uri in &uris {
        assert_eq!(query(uri, "SELECT current_user, current_database()"), "demo|demo");
    }
    query(uris[0], "CREATE TABLE mine AS SELECT 42 AS answer");
    // Only in its own PID namespace does the postmaster have a PID this low.
    let lock = std::fs::read_to_string(demo.dir.join("n1/main/postmaster.pid")).expect("read");
    assert_eq!(warns, !lock.starts_with("2\n"), "{lock}\n{started}");
    let urls = words_starting_with(&started, "http://");
    assert_eq!(urls, [format!("http://{}:8008/", demo.host)]);
    let page = http_get(urls[0]);
    assert!(page.starts_with("HTTP/1.1 200") && page.contains("text/html"), "{page}");
    // A wildcard listener would also accept connections to another loopback address.
    for port in [5501, 6501, 7401, 8008] {
        assert!(TcpStream::connect((loopback.host(2), port)).is_err(), "port {port}");
    }

    let tour = demo.run("demo-tour.sh");
    let reports: Vec<&str> = tour.lines().filter(|line| line.contains("Outage: ")).collect();
    assert_eq!(reports.len(), 4, "switchover, failover, rejoin and restore: {tour}");
    assert!(reports.iter().all(|line| line.contains("Rows lost: 0 of ")), "{tour}");
    assert!(tour.contains("Rows restored: 1000 of 1000"), "{tour}");
    // Count the rows independently of the script.
    let acknowledged = std::fs::read_to_string(demo.dir.join("tour/acknowledged"))
        .expect("read the acknowledged rows");
    let stored = query(uris[0], "SELECT id FROM tour.orders");
    let stored: std::collections::BTreeSet<&str> = stored.lines().collect();
    assert!(!acknowledged.is_empty());
    for line in acknowledged.lines() {
        let (_, id) = line.split_once(' ').expect("a time and an ID");
        assert!(stored.contains(id), "row {id} is lost");
    }

    let saved = query(uris[0], "SELECT sum(balance) FROM tour.accounts WHERE kind = 'savings'");
    assert!(tour.contains(&format!("The books balance: {saved} transfers")), "{tour}");
    assert_eq!(query(uris[0], "SELECT sum(balance) FROM tour.accounts"), "4000000");

    // The tour leaves all nodes running, and a second `make demo` keeps password and data.
    let resumed = demo.run("demo.sh");
    assert!(resumed.starts_with("Started 0 of 3 nodes"), "{resumed}");
    assert_eq!(words_starting_with(&resumed, "postgresql://"), uris);
    assert_eq!(query(uris[0], "TABLE mine"), "42");

    demo.run("clean-demo.sh");
    assert!(!demo.dir.exists());
    assert!(TcpStream::connect((demo.host.as_str(), 7401)).is_err(), "n1 is still running");
    // Without its directory the reaper exits at once.
    std::fs::remove_dir(scratch.path()).expect("remove the empty scratch directory");
}
