//! Benchmark of the proxy's overhead, compared with PgBouncer, HAProxy and pgpool-II if they are
//! installed.
//!
//! All targets connect to the same local PostgreSQL, with SCRAM and without TLS. `pgbench`, the
//! proxy and the server share the CPUs, so two figures matter: transactions per second, and the
//! CPU time of the proxy and of PostgreSQL per 1,000 transactions. They leave out the logins.
//! The targets are measured in turn, and the median of
//! the rounds is shown with its range. `auto_port` reads from a standby, so `ro_port` is included
//! for comparison.
//!
//! Run `cargo bench -p quorate-proxy -- --seconds 5 --rounds 5 --way pool_port --case prepared`.
//! Without `--way` and `--case`, everything is measured. `--slice` sets `time_slice_ms`. `--idle
//! 10000` (after `ulimit -n 20000`) instead measures the memory used by that many idle clients.
//! `--rate` sets the reads per second of the paced clients; writers run at a fifth of it. The
//! `orders` cases have the schema of the production-like fixture. `--pgbouncer` names that program.
//! `--library off` measures the pool without its server library. The targets named `resolving` have
//! `resolve_commits` on, and run the `tpcb-like` cases.

// The benchmark runs real processes in real time.
#![allow(clippy::disallowed_methods)]

use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use quorate_config::{Consistency, Encryption, PoolSettings, PrimaryReads, ServerEncryption};
use quorate_proxy::{
    ClusterRoutes, ClusterSettings, Proxy, Routes, Settings, StandbyRoute, TlsSources,
};
use quorate_servers::proxied_postgres::{PASSWORD, Postgres, USER};
use tokio::sync::watch;

/// A SCRAM verifier of [`PASSWORD`] with one iteration, so that 500 clients log in quickly.
const VERIFIER: &str = "SCRAM-SHA-256$1:MDEyMzQ1Njc4OWFiY2RlZg==$\
    gMS+682sj37yWPXaxKsfp7yz/PsUgwprxGIflkdkCcc=:crfwQWAF90LF3Ptcs1MsxhbBg2RJwBES40SUWKktrdg=";

/// A benchmark target: a proxy port or a direct connection to PostgreSQL.
struct BenchTarget {
    name: &'static str,
    port: u16,
    /// PID of the proxy process, or 0 for a direct connection.
    pid: u32,
}

fn free_address() -> SocketAddr {
    ([127, 0, 0, 1], quorate_servers::proxied_postgres::free_port()).into()
}

/// Returns the CPU time of a process in clock ticks of 10 ms, including its children if
/// `children` is set.
fn cpu_ticks(pid: u32, children: bool) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let after = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    // The third and fourth fields count the children that have exited.
    let fields = if children { 4 } else { 2 };
    let own = after.split_whitespace().skip(11).take(fields).filter_map(|t| t.parse::<u64>().ok());
    own.chain(
        if children { children_of(pid) } else { Vec::new() }
            .into_iter()
            .map(|child| cpu_ticks(child, false)),
    )
    .sum()
}

fn children_of(pid: u32) -> Vec<u32> {
    let all = std::fs::read_dir("/proc").expect("/proc").flatten();
    let is_child = |other: &u32| {
        let status = std::fs::read_to_string(format!("/proc/{other}/status")).unwrap_or_default();
        status.contains(&format!("PPid:\t{pid}\n"))
    };
    all.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(is_child).collect()
}

impl BenchTarget {
    /// Runs `work` and returns its result with the CPU time that the proxy used meanwhile, in
    /// milliseconds.
    fn measure<T>(&self, work: impl FnOnce(u16) -> T) -> (T, f64) {
        let ticks = || cpu_ticks(self.pid, self.name == PGPOOL);
        let (before, done) = (ticks(), work(self.port));
        (done, ticks().saturating_sub(before) as f64 * 10.0)
    }
}

/// A child process that is terminated on drop.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // SIGTERM lets the process stop its own children.
        let _ = Command::new("sh").args(["-c", &format!("kill -TERM {}", self.0.id())]).status();
        let _ = self.0.wait();
    }
}

fn wait_for_port(port: u16) {
    let started = Instant::now();
    while TcpStream::connect(("127.0.0.1", port)).is_err() {
        assert!(started.elapsed() < Duration::from_secs(10), "nothing is listening on port {port}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn find_program(name: &str) -> Option<PathBuf> {
    let installed = ["/usr/sbin", "/usr/bin"].map(|dir| Path::new(dir).join(name));
    option(&format!("--{name}")).map(PathBuf::from).or(installed.into_iter().find(|p| p.exists()))
}

/// Whether PgBouncer's transaction mode supports prepared statements by default, as from 1.24.
fn pgbouncer_can_prepare() -> bool {
    let minor = || {
        let output = Command::new(find_program("pgbouncer")?).arg("--version").output().ok()?;
        String::from_utf8(output.stdout).ok()?.split('.').nth(1)?.parse::<u32>().ok()
    };
    minor() >= Some(24)
}

fn spawn(program: &Path, arguments: &[&str]) -> ChildGuard {
    let mut command = Command::new(program);
    // PgBouncer does not run as root.
    if program.ends_with("pgbouncer") {
        command = Command::new("setpriv");
        command.args(["--reuid=postgres", "--regid=postgres", "--clear-groups"]).arg(program);
    }
    let child = command.args(arguments).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    ChildGuard(child.expect("start the process"))
}

fn haproxy(dir: &Path, to: u16) -> Option<(ChildGuard, BenchTarget)> {
    let (program, port) = (find_program("haproxy")?, free_address().port());
    let file = dir.join("haproxy.cfg");
    let text = format!(
        "defaults\n mode tcp\n timeout connect 5s\n timeout client 1h\n timeout server 1h\n\
         listen rw\n bind 127.0.0.1:{port}\n server a 127.0.0.1:{to}\n"
    );
    std::fs::write(&file, text).expect("write the file");
    let peer = spawn(&program, &["-db", "-f", file.to_str()?]);
    wait_for_port(port);
    let pid = peer.0.id();
    Some((peer, BenchTarget { name: "HAProxy", port, pid }))
}

fn pgbouncer(
    dir: &Path,
    to: u16,
    mode: &str,
    name: &'static str,
) -> Option<(ChildGuard, BenchTarget)> {
    let (program, port) = (find_program("pgbouncer")?, free_address().port());
    let size = if mode == "session" { 64 } else { 20 };
    let (file, users) = (dir.join(format!("{mode}.ini")), dir.join("users"));
    std::fs::write(&users, format!("\"{USER}\" \"{VERIFIER}\"\n")).expect("write the file");
    let text = format!(
        "[databases]\n* = host=127.0.0.1 port={to}\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
         listen_port = {port}\nunix_socket_dir =\nauth_type = scram-sha-256\nauth_file = {}\n\
         pool_mode = {mode}\ndefault_pool_size = {size}\nmax_client_conn = 10000\n\
         ignore_startup_parameters = extra_float_digits\n",
        users.display()
    );
    std::fs::write(&file, text).expect("write the file");
    let peer = spawn(&program, &[file.to_str()?]);
    wait_for_port(port);
    let pid = peer.0.id();
    Some((peer, BenchTarget { name, port, pid }))
}

const PGPOOL: &str = "pgpool-II";

/// Starts pgpool-II with one backend server and one process per client.
fn pgpool(dir: &Path, to: u16) -> Option<(ChildGuard, BenchTarget)> {
    let (program, port, pcp) =
        (find_program("pgpool")?, free_address().port(), free_address().port());
    let (file, at) = (dir.join("pgpool.conf"), dir.display());
    std::fs::write(dir.join("pool_passwd"), format!("{USER}:TEXT{PASSWORD}\n"))
        .expect("write the file");
    let text = format!(
        "backend_clustering_mode = 'raw'\nlisten_addresses = '127.0.0.1'\nport = {port}\n\
         pcp_listen_addresses = '127.0.0.1'\npcp_port = {pcp}\nsocket_dir = '{at}'\npcp_socket_dir = '{at}'\n\
         pid_file_name = '{at}/pgpool.pid'\nlogdir = '{at}'\nbackend_hostname0 = '127.0.0.1'\n\
         backend_port0 = {to}\nnum_init_children = 66\nmax_pool = 1\nchild_life_time = 0\nsr_check_period = 0\n"
    );
    std::fs::write(&file, text).expect("write the file");
    let peer = spawn(&program, &["-n", "-f", file.to_str()?]);
    wait_for_port(port);
    let pid = peer.0.id();
    Some((peer, BenchTarget { name: PGPOOL, port, pid }))
}

fn pgbench(port: u16, arguments: &[&str]) {
    let port = port.to_string();
    let to = ["-h", "127.0.0.1", "-p", &port, "-U", USER];
    let mut command = Command::new(quorate_servers::proxied_postgres::pg_binary("pgbench"));
    command.args(to).args(arguments).arg("postgres").env("PGPASSWORD", PASSWORD);
    let output = command.env("PGSSLMODE", "disable").output().expect("pgbench");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success(),
        "{arguments:?}: {text}{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

/// Reads 1 GiB of generated data in one `COPY` and returns the elapsed seconds.
fn time_copy(port: u16) -> f64 {
    let port = port.to_string();
    let sql = "COPY (SELECT repeat('x', 1023) FROM generate_series(1, 1048576)) TO STDOUT";
    let mut command = Command::new(quorate_servers::proxied_postgres::pg_binary("psql"));
    command.args(["-h", "127.0.0.1", "-p", &port, "-U", USER, "-XAtqc", sql, "postgres"]);
    command.env("PGPASSWORD", PASSWORD).env("PGSSLMODE", "disable").stdout(Stdio::null());
    let started = Instant::now();
    assert!(command.status().expect("psql").success());
    started.elapsed().as_secs_f64()
}

fn quantile(all: impl Iterator<Item = f64>, share: f64) -> f64 {
    let mut all: Vec<f64> = all.collect();
    all.sort_by(f64::total_cmp);
    all.get(((all.len() as f64 - 1.0) * share).round() as usize).copied().unwrap_or_default()
}

const COLUMNS: [&str; 5] =
    ["tps", "proxy CPU ms for 1,000", "PostgreSQL CPU ms for 1,000", "p50 ms", "p99 ms"];

/// Runs pgbench, and returns the [`COLUMNS`] of `seconds` seconds after a warm-up.
fn run_transactions(
    target: &BenchTarget,
    postmasters: &[u32],
    case: &str,
    (warm_up, seconds): (u32, u32),
) -> Vec<f64> {
    let dir = tempfile::tempdir().expect("create a directory");
    let (at, duration) = (dir.path().display(), warm_up + seconds + 1);
    let arguments = format!("-n {case} -T {duration} -l --log-prefix={at}/log");
    let server_ticks = || postmasters.iter().map(|pid| cpu_ticks(*pid, true)).sum::<u64>();
    let now = || UNIX_EPOCH.elapsed().expect("read the clock").as_secs_f64();
    let (window, proxy_ms, server_ms) = std::thread::scope(|scope| {
        scope.spawn(|| pgbench(target.port, &arguments.split(' ').collect::<Vec<_>>()));
        std::thread::sleep(Duration::from_secs(warm_up.into()));
        let before = server_ticks();
        let (window, proxy_ms) = target.measure(|_| {
            let from = now();
            std::thread::sleep(Duration::from_secs(seconds.into()));
            from..now()
        });
        (window, proxy_ms, server_ticks().saturating_sub(before) as f64 * 10.0)
    });
    let file =
        std::fs::read_dir(&dir).expect("readdir").flatten().next().expect("find the pgbench log");
    let text = std::fs::read_to_string(file.path()).expect("read the pgbench log");
    // The end and the latency of each transaction, without the lag of pgbench's own schedule.
    let transactions = text.lines().map(|line| {
        let field = |i| line.split(' ').nth(i).and_then(|n| n.parse::<f64>().ok()).unwrap_or(0.0);
        (field(4) + field(5) / 1e6, (field(2) - field(6)) / 1e3)
    });
    let has_warmed_up = transactions.clone().any(|(end, _)| end < window.start);
    assert!(has_warmed_up, "the logins took longer than the warm-up: raise --warm-up");
    let times = transactions.filter_map(|(end, time)| window.contains(&end).then_some(time));
    let count = times.clone().count() as f64;
    vec![
        count / (window.end - window.start),
        proxy_ms * 1000.0 / count,
        server_ms * 1000.0 / count,
        quantile(times.clone(), 0.5),
        quantile(times, 0.99),
    ]
}

const ORDERS_SCRIPT: &str =
    "\\set n random(0, 999)\nSELECT place_order_:n(ceil(random() * 100)::int)\n";
const ORDERS_SCHEMA: &str = "DO $$BEGIN
    CREATE TABLE orders (id bigserial PRIMARY KEY, account int NOT NULL);
    FOR i IN 0..999 LOOP
      EXECUTE replace($sql$
        CREATE TABLE accounts_# AS SELECT generate_series(1, 100) AS id, 0 AS balance;
        ALTER TABLE accounts_# ADD PRIMARY KEY (id);
        CREATE VIEW total_# AS SELECT sum(balance) FROM accounts_#;
        CREATE FUNCTION place_order_#(int) RETURNS void LANGUAGE plpgsql AS 'BEGIN
          UPDATE accounts_# SET balance = balance + 1 WHERE id = $1;
          INSERT INTO orders (account) VALUES ($1);
        END';
        ANALYZE accounts_#$sql$, '#', i::text);
      COMMIT;
    END LOOP; END$$";

/// Runs SQL as the superuser, and returns its output.
fn administer(server: &Postgres, sql: &str) -> String {
    let mut command = Command::new(quorate_servers::proxied_postgres::pg_binary("psql"));
    command.args([
        "-h",
        "127.0.0.1",
        "-p",
        &server.port.to_string(),
        "-U",
        "postgres",
        "-XAtqc",
        sql,
    ]);
    let output = command.output().expect("psql");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

fn is_selected(title: &str) -> bool {
    option("--case").is_none_or(|only| only.split(',').any(|only| title.contains(only)))
}

/// Measures the targets in turn and prints the medians, with the range of the first figure.
fn compare(
    title: &str,
    columns: &[&str],
    targets: &[&BenchTarget],
    measure: impl Fn(&BenchTarget) -> Vec<f64>,
) {
    if !is_selected(title) {
        return;
    }
    let round = |_| targets.iter().map(|target| measure(target)).collect::<Vec<_>>();
    let rounds: Vec<_> = (0..numeric_option("--rounds", 7)).map(round).collect();
    println!("\n| {title} | {} |", columns.join(" | "));
    for (i, target) in targets.iter().enumerate() {
        let of =
            |figure: usize, share| quantile(rounds.iter().map(|round| round[i][figure]), share);
        let rest: String =
            (1..columns.len()).map(|figure| format!(" {:.2} |", of(figure, 0.5))).collect();
        println!(
            "| {:<22} | {:.0} ({:.0} to {:.0}) |{rest}",
            target.name,
            of(0, 0.5),
            of(0, 0.0),
            of(0, 1.0)
        );
    }
}

/// Returns the value of command-line option `name`.
fn option(name: &str) -> Option<String> {
    std::env::args().skip_while(|argument| argument != name).nth(1)
}

fn numeric_option(name: &str, default: u32) -> u32 {
    option(name).and_then(|n| n.parse().ok()).unwrap_or(default)
}

/// Returns this process's anonymous resident memory in bytes.
fn anonymous_rss() -> f64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("/proc");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("find RssAnon");
    let kilobytes = line.trim().trim_end_matches(" kB").parse::<f64>().expect("parse the number");
    kilobytes * 1024.0
}

/// Connects `clients` clients, reports that on stdout, and keeps them connected until stdin closes.
fn hold_clients(clients: u32, port: u16) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("create the runtime").block_on(async {
        let mut config = tokio_postgres::Config::new();
        config.host("127.0.0.1").port(port).user(USER).password(PASSWORD).dbname("postgres");
        let mut held = Vec::new();
        for _ in 0..clients {
            let (client, connection) =
                config.connect(tokio_postgres::NoTls).await.expect("connect a client");
            tokio::spawn(connection);
            client.simple_query("SELECT 1").await.expect("run the query");
            held.push(client);
        }
        println!("there");
        let _ = std::io::stdin().read_line(&mut String::new());
    });
}

/// Starts a process that holds idle clients.
fn hold(clients: u32, port: u16) -> ChildGuard {
    let program = std::env::current_exe().expect("find the current executable");
    let mut command = Command::new(program);
    command.args(["--hold", &clients.to_string(), "--port", &port.to_string()]);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("start the client process");
    let mut line = String::new();
    let out = child.stdout.take().expect("stdout is piped");
    std::io::BufRead::read_line(&mut std::io::BufReader::new(out), &mut line)
        .expect("read the client process's output");
    assert_eq!(line.trim(), "there");
    ChildGuard(child)
}

/// Prints the proxy's memory use per idle client.
fn measure_idle_memory(clients: u32, port: u16) {
    // The first clients cause one-time allocations, which are excluded.
    let _first = hold(50, port);
    let before = anonymous_rss();
    let _all = hold(clients, port);
    let each = (anonymous_rss() - before) / f64::from(clients);
    println!("{clients} idle clients: {each:.0} bytes each");
}

#[expect(clippy::too_many_lines, reason = "one benchmark run")]
fn main() {
    if let Some(clients) = option("--hold").and_then(|n| n.parse().ok()) {
        return hold_clients(clients, numeric_option("--port", 0) as u16);
    }
    let seconds = numeric_option("--seconds", 3);
    let server = Postgres::primary();
    if option("--library").is_none_or(|value| value != "off") && !server.enable_pool_library() {
        println!("The pool's server library is not installed. Run `make pool-library`.");
    }
    // Load the data before cloning the standby. Otherwise the work that WAL replay leaves to the
    // first reader would count against the standby.
    pgbench(server.port, &["-i", "-s", "10", "-q"]);
    administer(&server, &format!("ALTER ROLE {USER} PASSWORD '{VERIFIER}'"));
    let standby = server.standby();
    let postmasters = [&server, &standby].map(|server| {
        let pid =
            administer(server, "SELECT split_part(pg_read_file('postmaster.pid'), E'\\n', 1)");
        pid.parse().expect("parse the postmaster's PID")
    });
    let dir =
        tempfile::Builder::new().prefix("quo-").tempdir_in("/tmp").expect("create a directory");
    let open = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    std::fs::set_permissions(dir.path(), open).expect("chmod");
    let (rw, ro, pool, auto) = (free_address(), free_address(), free_address(), free_address());
    let cluster = ClusterSettings {
        name: "main".to_owned(),
        rw: Some(rw),
        ro: Some(ro),
        pool: Some(pool),
        auto: Some(auto),
        lag_bytes_max: None,
        lag_ms_max: None,
        primary_reads: PrimaryReads::Fallback,
        consistency: Consistency::Session,
        encryption: Encryption::Terminate,
        enforce_hba: true,
        resolve_commits: false,
        verifiers: Some(server.verifier_source()),
    };
    let (resolving_rw, resolving_pool) = (free_address(), free_address());
    let resolving = ClusterSettings {
        name: "resolving".to_owned(),
        rw: Some(resolving_rw),
        ro: None,
        pool: Some(resolving_pool),
        auto: None,
        resolve_commits: true,
        ..cluster.clone()
    };
    let settings = Settings {
        clusters: vec![cluster, resolving],
        clients_max: 100_000,
        user_clients_max: None,
        address_clients_max: None,
        pool_size: 20,
        pool: PoolSettings {
            time_slice: Duration::from_millis(numeric_option("--slice", 50).into()),
            ..PoolSettings::default()
        },
        login: quorate_config::LoginSettings::default(),
        encryption_required: false,
        server_encryption: ServerEncryption::Prefer,
        proxy_protocol_from: Vec::new(),
        wait_timeout: Duration::from_secs(10),
        login_timeout: Duration::from_secs(10),
        drain_timeout: Duration::from_secs(1),
        retire_after: None,
        paused: Vec::new(),
        threads: option("--threads")
            .and_then(|n| n.parse().ok())
            .unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from)),
    };
    let standbys = vec![StandbyRoute {
        server: standby.endpoint(),
        lag_bytes: Some(0),
        lag_ms: Some(0),
        noloadbalance: false,
    }];
    let topology = ClusterRoutes {
        epoch: 1,
        primary: Some(server.endpoint()),
        standbys,
        ..ClusterRoutes::default()
    };
    let clusters = ["main", "resolving"].map(|name| (name.to_owned(), topology.clone()));
    let routes = Arc::new(Routes { clusters: clusters.into() });
    let (_routes_tx, routes_rx) = watch::channel(routes);
    let ((_certificate_tx, certificate), (_authority_tx, authority)) =
        (watch::channel(None), watch::channel(None));
    let trust = TlsSources { login_certificate: watch::channel(None).1, certificate, authority };
    let _proxy = Proxy::start(&settings, routes_rx, trust, false).expect("start the proxy");

    if let Some(clients) = option("--idle").and_then(|n| n.parse().ok()) {
        return measure_idle_memory(clients, pool.port());
    }
    // An idle client keeps the pool's connections open between rounds, as PgBouncer's stay open.
    let _idle_clients = [pool, resolving_pool].map(|address| hold(1, address.port()));
    let own_pid = std::process::id();
    let mut targets = vec![
        BenchTarget { name: "directly", port: server.port, pid: 0 },
        BenchTarget { name: "rw_port", port: rw.port(), pid: own_pid },
        BenchTarget { name: "ro_port", port: ro.port(), pid: own_pid },
        BenchTarget { name: "pool_port", port: pool.port(), pid: own_pid },
        BenchTarget { name: "auto_port", port: auto.port(), pid: own_pid },
        BenchTarget { name: "rw_port, resolving", port: resolving_rw.port(), pid: own_pid },
        BenchTarget { name: "pool_port, resolving", port: resolving_pool.port(), pid: own_pid },
    ];
    let mut peers = Vec::new();
    for (peer, target) in [
        haproxy(dir.path(), server.port),
        pgpool(dir.path(), server.port),
        pgbouncer(dir.path(), server.port, "session", "PgBouncer, session"),
        pgbouncer(dir.path(), server.port, "transaction", "PgBouncer, transaction"),
    ]
    .into_iter()
    .flatten()
    {
        peers.push(peer);
        targets.push(target);
    }
    if let Some(only) = option("--way") {
        targets.retain(|target| only.split(',').any(|only| target.name.contains(only)));
    }
    let rate = numeric_option("--rate", 1500);
    let loads = [
        ("-b select-only -M simple", rate),
        ("-b select-only -M prepared", rate),
        ("-b tpcb-like -M simple", rate / 5),
    ];
    let cases = loads.iter().flat_map(|(load, rate)| {
        ["1", "16", "64", "200", &format!("500 -R {rate}")]
            .map(|clients| format!("{load} -c {clients}"))
    });
    let more = [
        "-b select-only -C -c 4".to_owned(),
        "-b tpcb-like -M prepared -c 16".to_owned(),
        "-f orders -c 200".to_owned(),
        format!("-f orders -c 500 -R {}", rate / 5),
    ];
    let orders = dir.path().join("orders");
    for case in cases.chain(more).filter(|case| is_selected(case)) {
        if case.contains("orders") && !orders.exists() {
            std::fs::write(&orders, ORDERS_SCRIPT).expect("write the file");
            quorate_servers::proxied_postgres::psql(server.port, "", ORDERS_SCHEMA)
                .expect("create the schema");
        }
        let has_many = case.contains("-c 200") || case.contains("-c 500");
        let supports_case = |target: &&BenchTarget| match target.name {
            "PgBouncer, transaction" => !case.contains("prepared") || pgbouncer_can_prepare(),
            name if name.ends_with("resolving") && !case.contains("tpcb-like") => false,
            "pool_port" | "pool_port, resolving" | "auto_port" => true,
            _ if case.contains("-c 500") => false,
            "ro_port" => case.contains("select-only"),
            "PgBouncer, session" | PGPOOL => !has_many,
            _ => true,
        };
        let warm_up = numeric_option("--warm-up", if has_many { 4 } else { 2 });
        let arguments = case.replace("orders", &orders.to_string_lossy());
        let targets: Vec<_> = targets.iter().filter(supports_case).collect();
        compare(&case, &COLUMNS, &targets, |target| {
            run_transactions(target, &postmasters, &arguments, (warm_up, seconds))
        });
    }
    compare("a copy of 1 GB", &["MB/s", "CPU ms"], &targets.iter().collect::<Vec<_>>(), |target| {
        let (seconds, cpu_ms) = target.measure(time_copy);
        vec![1024.0 / seconds, cpu_ms]
    });
}
