//! Runs the ledger's client programs, and reads what they saw.
//!
//! A session is named `DRIVER/PORT/KIND` and numbers its requests. After each, it prints
//! `SESSION NUMBER STEP RESULT [MESSAGE]`. It never repeats a request, and reconnects after any
//! error except 40001. Its rows take its name from a setting, so lost state shows too.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use quorate_harness::{APP_PASSWORD, APP_USER, HEAL_TIMEOUT, poll_until};
use quorate_testkit::ChildGuard;

use crate::proxy::{AUTO, POOL, RO, RW};

/// A session's name and the number of one of its requests.
pub type Key = (String, u64);

/// The result of one request, as its client saw it.
#[derive(Debug)]
pub struct Reply {
    pub key: Key,
    /// The last step: `connect`, `begin`, `insert`, `commit` or `read`.
    pub step: String,
    /// `ok`, `mismatch` for a wrong value, or a SQLSTATE.
    pub result: String,
    pub message: String,
}

impl Reply {
    fn parse(line: &str) -> Option<Reply> {
        let mut fields = line.trim_end().splitn(5, ' ').map(str::to_owned);
        Some(Reply {
            key: (fields.next()?, fields.next()?.parse().ok()?),
            step: fields.next()?,
            result: fields.next()?,
            message: fields.next().unwrap_or_default(),
        })
    }
}

pub struct Clients {
    programs: Vec<ChildGuard>,
    output: File,
    partial_line: String,
    /// The number of each session's last completed request.
    completed: BTreeMap<String, u64>,
    pub replies: Vec<Reply>,
}

/// Returns the command that runs Python with the drivers. Its first run downloads them.
pub fn python() -> Command {
    Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/run-python.sh"))
}

impl Clients {
    pub fn start(host: &str, dir: &Path) -> Clients {
        let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients");
        let (mut python, mut java) = (python(), Command::new("java"));
        python.arg(sources.join("ledger.py"));
        java.args(["-XX:TieredStopAtLevel=1", "-cp", "/usr/share/java/postgresql.jar"]);
        java.arg(sources.join("Ledger.java"));

        let mut sessions = vec![("ro", RO, "read")];
        for (name, port) in [("rw", RW), ("pool", POOL), ("auto", AUTO)] {
            sessions.extend(["transaction", "autocommit", "read"].map(|kind| (name, port, kind)));
        }
        let mut completed = BTreeMap::new();
        for driver in ["psycopg", "asyncpg", "jdbc"] {
            let command = if driver == "jdbc" { &mut java } else { &mut python };
            for (port_name, port, kind) in &sessions {
                let name = format!("{driver}/{port_name}/{kind}");
                command.arg(format!("{name}={port}"));
                completed.insert(name, 0);
            }
        }

        let path = dir.join("ledger.out");
        let programs = [python, java].map(|mut command| {
            let output = File::options().create(true).append(true).open(&path);
            command.envs([("PGHOST", host), ("PGUSER", APP_USER), ("PGPASSWORD", APP_PASSWORD)]);
            command.env("PGDATABASE", "postgres").stdin(Stdio::null());
            ChildGuard::start(command.stdout(output.expect("create the clients' output")))
        });
        Clients {
            programs: programs.into(),
            output: File::open(path).expect("open the clients' output"),
            partial_line: String::new(),
            completed,
            replies: Vec::new(),
        }
    }

    fn read_replies(&mut self) {
        for program in &mut self.programs {
            assert_eq!(program.try_wait().expect("poll a client"), None, "a client has exited");
        }
        let mut text = std::mem::take(&mut self.partial_line);
        self.output.read_to_string(&mut text).expect("read the clients' output");
        self.partial_line = text.split_off(text.rfind('\n').map_or(0, |end| end + 1));
        for line in text.lines() {
            let reply = Reply::parse(line).unwrap_or_else(|| panic!("invalid output: {line}"));
            self.completed.insert(reply.key.0.clone(), reply.key.1);
            self.replies.push(reply);
        }
    }

    /// Returns the first unanswered request of each session that writes.
    pub fn pending_writes(&mut self) -> Vec<Key> {
        self.read_replies();
        let writers = self.completed.iter().filter(|(name, _)| !name.ends_with("/read"));
        writers.map(|(name, number)| (name.clone(), number + 1)).collect()
    }

    /// Waits until new sessions have prepared their statements, and the proxy has read their
    /// settings. They cannot migrate before that.
    pub async fn wait_until_established(&mut self) {
        self.wait_for_successes(10).await;
    }

    /// Waits until `count` more requests of every session have succeeded.
    pub async fn wait_for_successes(&mut self, count: usize) {
        self.read_replies();
        let (first, started) = (self.replies.len(), Instant::now());
        poll_until("every session makes progress", 2 * HEAL_TIMEOUT, || {
            self.read_replies();
            let of = |name| self.replies[first..].iter().filter(move |reply| &reply.key.0 == name);
            let names = self.completed.keys();
            let behind =
                names.filter(|name| of(*name).filter(|r| r.result == "ok").count() < count);
            let behind: Vec<_> = behind.map(|name| (name, of(name).next_back())).collect();
            assert!(started.elapsed() < HEAL_TIMEOUT, "sessions hang or keep failing: {behind:?}");
            behind.is_empty().then_some(())
        })
        .await;
    }
}
