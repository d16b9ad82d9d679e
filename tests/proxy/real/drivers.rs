//! Tests with drivers for other languages and their usual connection pools, using the programs in
//! `tests/clients`.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use super::*;

/// A running driver test program that uses the proxy's ports.
struct Program {
    name: &'static str,
    child: Child,
    says: std::io::Lines<BufReader<ChildStdout>>,
}

impl Program {
    fn start(name: &'static str, ports: &[String]) -> Program {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut command = match name.rsplit_once('.') {
            Some((_, "java")) => {
                let mut java = Command::new("java");
                let jars = ["postgresql", "HikariCP", "slf4j-api", "slf4j-nop"];
                let jars = jars.map(|name| format!("/usr/share/java/{name}.jar"));
                java.args(["-Xshare:auto", "-XX:TieredStopAtLevel=1", "-cp", &jars.join(":")]);
                java
            }
            Some((_, "js")) => Command::new(root.join("scripts/node.sh")),
            _ => Command::new(root.join("scripts/python.sh")),
        };
        let user = [("PGUSER", USER), ("PGPASSWORD", PASSWORD), ("PGDATABASE", "postgres")];
        command.arg(root.join("tests/clients").join(name)).args(ports);
        command.env("PGHOST", "127.0.0.1").envs(user).env("PGCONNECT_TIMEOUT", "20");
        let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = spawned.unwrap_or_else(|error| panic!("{name}: {error}"));
        let says = BufReader::new(child.stdout.take().expect("its output")).lines();
        Program { name, child, says }
    }

    /// Waits until the program has exercised its driver's features and started its workload.
    fn works(&mut self) {
        let line = self.says.next().and_then(Result::ok).unwrap_or_default();
        assert_eq!(line, "ready", "{}", self.name);
    }

    /// Stops the program and returns its remaining output.
    fn end(mut self) -> Vec<String> {
        drop(self.child.stdin.take());
        let said: Vec<String> = self.says.by_ref().map_while(Result::ok).collect();
        assert!(self.child.wait().expect("an end").success(), "{}: {said:?}", self.name);
        said
    }
}

impl Drop for Program {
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
    let (pool, auto) = (free(), free());
    let way = Way::with(|settings| {
        let cluster = &mut settings.clusters[0];
        (cluster.pool, cluster.auto) = (Some(pool), Some(auto));
        cluster.verifiers = Some(a.source());
    });
    let led = || {
        let standbys = vec![follows(b.server())];
        Cluster { standbys, ..led_by(1, &a.server()) }
    };
    way.tell(led());
    let ports = [("rw", way.rw), ("pool", pool), ("auto", auto)];
    let ports = ports.map(|(name, at)| format!("{name}={}", at.port()));
    let start = |name| Program::start(name, &ports);
    let mut programs = ["psycopg3.py", "node-postgres.js", "Jdbc.java"].map(start);
    programs.iter_mut().for_each(Program::works);

    way.drain(led()).await;
    a.stop();
    way.tell(Cluster { ended: true, ..led_by(1, &a.server()) });
    b.promote();
    way.tell(led_by(2, &b.server()));
    // Let all programs run against the new primary for a while.
    let client = enter(way.rw).await;
    let rows = "SELECT sum(n_tup_ins)::text FROM pg_stat_user_tables WHERE relname LIKE '%\\_work'";
    let many =
        async { while ask(&client, rows).await.parse::<u32>().unwrap_or_default() < 1000 {} };
    tokio::time::timeout(SOON, many).await.expect("they write at the next primary");
    for program in programs {
        assert_eq!(program.end().len(), 3);
    }
}
