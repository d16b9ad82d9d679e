//! Tests PostgreSQL under a guard: busy backends die with the guard, and the shared memory
//! interlock still keeps a second postmaster out of the data directory.

use std::path::Path;
use std::process::{Command, Output};

use quorate_guard::{Credentials, ProcessExit, StartSpec, TreeState};
use quorate_harness::postgres_program;
use quorate_host::clock::boot_now;
use quorate_testkit::template::Template;

use super::harness::{
    GuardEnv, LEASE_TTL, RunningTree, is_alive, members, process_state, send_signal, stop, until,
    wait_for_tree,
};

fn as_user(user: &Credentials, program: &Path, args: &[&str]) -> Output {
    use std::os::unix::process::CommandExt;
    let mut command = Command::new(program);
    command.args(args).uid(user.uid).gid(user.gid).current_dir("/");
    command.output().expect("run the program")
}

struct GuardedServer {
    env: GuardEnv,
    user: Credentials,
}

impl GuardedServer {
    fn new() -> GuardedServer {
        let env = GuardEnv::new();
        let user = env.chown_to("postgres");
        let data = env.dir().join("data");
        Template::new(&postgres_program("postgres"), "guarded").copy_or_create(&data, || {
            let args = ["-D", data.to_str().expect("UTF-8"), "-A", "trust", "-N"];
            let output = as_user(&user, &postgres_program("initdb"), &args);
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        });
        GuardedServer { env, user }
    }

    fn spec(&self, log: &str) -> StartSpec {
        let dir = self.env.dir().to_str().expect("UTF-8");
        // PostgreSQL locates its installation from `argv[0]`.
        let program = postgres_program("postgres");
        let program = program.to_str().expect("UTF-8");
        let argv = [program, "-D", &format!("{dir}/data"), "-k", dir, "-c", "listen_addresses="]
            .map(str::to_owned);
        StartSpec {
            program: program.into(),
            argv: argv.to_vec(),
            credentials: Some(self.user.clone()),
            log_file: self.env.dir().join(log),
            ..self.env.sh("")
        }
    }

    fn sql_args<'a>(&'a self, sql: &'a str) -> [&'a str; 9] {
        let dir = self.env.dir().to_str().expect("UTF-8");
        ["-X", "-A", "-t", "-h", dir, "-d", "postgres", "-c", sql]
    }

    fn psql(&self, sql: &str) -> Option<String> {
        let done = as_user(&self.user, &postgres_program("psql"), &self.sql_args(sql));
        done.status.success().then(|| String::from_utf8_lossy(&done.stdout).trim().to_owned())
    }

    /// Runs `sql` in a background `psql` session.
    fn session(&self, sql: &str) -> std::process::Child {
        use std::os::unix::process::CommandExt;
        let mut command = Command::new(postgres_program("psql"));
        command.args(self.sql_args(sql)).uid(self.user.uid).gid(self.user.gid).current_dir("/");
        command.stderr(std::process::Stdio::null()).spawn().expect("psql")
    }

    async fn start(&self) -> RunningTree {
        let tree = RunningTree::start(self.env.spawn().await, &self.spec("log"), 3).await;
        until("PostgreSQL accepts queries", || self.psql("select 1")).await;
        tree
    }
}

const WRITER_SQL: &str = "do $$ begin loop insert into t default values; commit; end loop; end $$";

#[tokio::test]
async fn busy_backends_die_with_the_guard() {
    let server = GuardedServer::new();
    for stopped in [false, true] {
        let mut tree = server.start().await;
        server
            .psql("create table if not exists t (id bigint generated always as identity)")
            .expect("create table");
        let mut sessions = [
            server.session("select pg_sleep(1000)"),
            server.session(WRITER_SQL),
            server.session(WRITER_SQL),
        ];
        until("the backends are busy", || {
            let busy = "select count(*) from pg_stat_activity where state = 'active' \
                        and backend_type = 'client backend'";
            let rows = "select count(*) > 100 from t";
            (server.psql(busy)? == "4" && server.psql(rows)? == "t").then_some(())
        })
        .await;
        tree.members = members(tree.init_pid);
        let postmaster = tree.client.status().await.expect("status").postmaster_pid.expect("pid");
        if stopped {
            tree.client.arm(boot_now().plus(LEASE_TTL)).await.expect("arm");
            stop(tree.guard_pid).await;
            stop(tree.init_pid).await;
        } else {
            // This case needs fencing: a backend would keep running without its postmaster.
            stop(postmaster).await;
            send_signal(tree.guard_pid, libc::SIGKILL);
        }
        tree.assert_empties().await;
        for session in &mut sessions {
            session.wait().expect("psql exits after its server");
        }
        // The data directory is in the state of an ordinary crash, and the stale `postmaster.pid`
        // is harmless.
        quorate_guard::prove_empty(&server.env.run_dir(), false, super::harness::WAIT_TIMEOUT)
            .await
            .expect("prove the exit");
    }
    let tree = server.start().await;
    // SIGINT requests a fast shutdown (PostgreSQL manual, section 19.5).
    tree.client.signal(libc::SIGINT).await.expect("signal");
    let ended = wait_for_tree(&tree.client, |tree| matches!(tree, TreeState::Empty(_))).await;
    assert_eq!(ended, TreeState::Empty(Some(ProcessExit::Code(0))));
    tree.assert_empties().await;
}

#[tokio::test]
async fn the_interlock_refuses_a_second_postmaster_of_another_namespace() {
    let server = GuardedServer::new();
    let tree = server.start().await;
    let other = GuardEnv::new();
    let pid_file = server.env.dir().join("data/postmaster.pid");
    let original = std::fs::read_to_string(&pid_file).expect("postmaster.pid");
    let (pid, rest) = original.split_once('\n').expect("more than one line");
    // The second postmaster is also PID 2 in its namespace and mistakes the lock file for its own.
    // Only the shared memory reveals the first one.
    assert_eq!(pid, "2");
    for (case, text) in [
        ("as is", Some(original.clone())),
        ("dead", Some(format!("999999\n{rest}"))),
        ("gone", None),
    ] {
        match text {
            Some(text) => std::fs::write(&pid_file, text).expect("write"),
            None => std::fs::remove_file(&pid_file).expect("remove"),
        }
        let second = other.spawn().await;
        let guard_pid = second.status().await.expect("status").guard_pid;
        let guard_start = process_state(guard_pid).expect("find the guard").1;
        second.start(&server.spec(case)).await.expect("exec the second postmaster");
        let ended = wait_for_tree(&second, |tree| matches!(tree, TreeState::Empty(_))).await;
        assert_eq!(ended, TreeState::Empty(Some(ProcessExit::Code(1))), "{case}");
        let log = std::fs::read_to_string(server.env.dir().join(case)).expect("log");
        assert!(log.contains("pre-existing shared memory block"), "{case}: {log}");
        second.exit().await.expect("exit");
        until("the second guard exits", || (!is_alive(guard_pid, guard_start)).then_some(())).await;
    }
    // Restore the file, because the first postmaster checks it once a minute.
    std::fs::write(&pid_file, &original).expect("write");
    assert!(is_alive(tree.init_pid, tree.members[&tree.init_pid]));
    assert_eq!(server.psql("select 1").as_deref(), Some("1"));
    tree.client.signal(libc::SIGINT).await.expect("signal");
    tree.assert_empties().await;
}
