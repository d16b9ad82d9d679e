//! Tests with drivers for other languages and their usual connection pools, using the programs in
//! `tests/clients`.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use super::*;

/// A running driver test program that uses the proxy's ports.
struct DriverProgram {
    name: &'static str,
    child: Child,
    output: std::io::Lines<BufReader<ChildStdout>>,
}

impl DriverProgram {
    fn start(name: &'static str, ports: &[String]) -> DriverProgram {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut command = match name.rsplit_once('.') {
            Some((_, "java")) => {
                let mut java = Command::new("java");
                let jars = ["postgresql", "HikariCP", "slf4j-api", "slf4j-nop"];
                let jars = jars.map(|name| format!("/usr/share/java/{name}.jar"));
                java.args(["-Xshare:auto", "-XX:TieredStopAtLevel=1", "-cp", &jars.join(":")]);
                java
            }
            Some((_, "js")) => Command::new(root.join("scripts/run-nodejs.sh")),
            _ => Command::new(root.join("scripts/run-python.sh")),
        };
        let user = [("PGUSER", USER), ("PGPASSWORD", PASSWORD), ("PGDATABASE", "postgres")];
        command.arg(root.join("tests/clients").join(name)).args(ports);
        command.env("PGHOST", "127.0.0.1").envs(user).env("PGCONNECT_TIMEOUT", "20");
        let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = spawned.unwrap_or_else(|error| panic!("{name}: {error}"));
        let output =
            BufReader::new(child.stdout.take().expect("the driver's stdout is piped")).lines();
        DriverProgram { name, child, output }
    }

    /// Waits until the program has exercised its driver's features and started its workload.
    fn wait_until_ready(&mut self) {
        let line = self.output.next().and_then(Result::ok).unwrap_or_default();
        assert_eq!(line, "ready", "{}", self.name);
    }

    /// Stops the program and returns its remaining output.
    fn finish(mut self) -> Vec<String> {
        drop(self.child.stdin.take());
        let lines: Vec<String> = self.output.by_ref().map_while(Result::ok).collect();
        assert!(
            self.child.wait().expect("wait for the driver program").success(),
            "{}: {lines:?}",
            self.name
        );
        lines
    }
}

impl Drop for DriverProgram {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Each driver exercises its features on each port, and then none of them notices a switchover.
#[tokio::test(flavor = "multi_thread")]
async fn drivers_work_and_do_not_notice_a_switchover() {
    let a = Postgres::primary();
    let b = a.standby();
    let (pool, auto) = (free_address(), free_address());
    let proxy = TestProxy::start(|settings| {
        let cluster = &mut settings.clusters[0];
        (cluster.pool, cluster.auto) = (Some(pool), Some(auto));
        cluster.verifiers = Some(a.verifier_source());
    });
    let routes = || {
        let standbys = vec![standby_route(b.endpoint())];
        ClusterRoutes { standbys, ..routes_with_primary(1, &a.endpoint()) }
    };
    proxy.set_routes(routes());
    let ports = [("rw", proxy.rw), ("pool", pool), ("auto", auto)];
    let ports = ports.map(|(name, at)| format!("{name}={}", at.port()));
    let start = |name| DriverProgram::start(name, &ports);
    let mut programs = ["psycopg3.py", "node-postgres.js", "Jdbc.java"].map(start);
    programs.iter_mut().for_each(DriverProgram::wait_until_ready);

    proxy.drain(routes()).await;
    a.stop();
    proxy.set_routes(ClusterRoutes { ended: true, ..routes_with_primary(1, &a.endpoint()) });
    b.promote();
    proxy.set_routes(routes_with_primary(2, &b.endpoint()));
    // Let all programs run against the new primary for a while.
    let client = connect_app(proxy.rw).await;
    let rows = "SELECT sum(n_tup_ins)::text FROM pg_stat_user_tables WHERE relname LIKE '%\\_work'";
    let many = async {
        while query_value(&client, rows).await.parse::<u32>().unwrap_or_default() < 1000 {}
    };
    tokio::time::timeout(TEST_TIMEOUT, many).await.expect("the drivers write to the new primary");
    for program in programs {
        assert_eq!(program.finish().len(), 3);
    }
}
