//! Conformance backend that runs real PostgreSQL servers. Each has a data directory and a port, and
//! all are killed when the test ends.

// Real servers need the real clock.
#![allow(clippy::disallowed_methods)]

mod conf;
mod disk;
mod operations;
mod process;
mod sandbox;
mod session;
mod throttle;

use std::collections::BTreeMap;
use std::process::Child;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use tokio::runtime::Runtime;

use crate::servers::{Lsn, Name, Process, ServersExt};
use conf::ScenarioSettings;
use process::Proc;
use sandbox::Sandbox;
use session::{BlockingStatement, Session};

/// Sleeps for one polling interval.
fn poll_sleep() {
    std::thread::sleep(Duration::from_millis(5));
}

/// The real PostgreSQL servers of one test.
pub struct RealServers {
    started: Instant,
    sandbox: Sandbox,
    runtime: Runtime,
    servers: BTreeMap<Name, RealServer>,
    writes: Vec<(Name, BlockingStatement)>,
    /// Stopped processes, remembered because `pg_stat_activity` may no longer list them.
    frozen: Vec<(Name, Process, Proc)>,
}

struct RealServer {
    port: u16,
    conf: ScenarioSettings,
    postmaster: Option<Child>,
    /// Persistent admin session, which never waits for standbys.
    admin: Option<Session>,
}

impl RealServers {
    pub fn new() -> Self {
        Self {
            started: Instant::now(),
            sandbox: Sandbox::new(),
            runtime: tokio::runtime::Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()
                .unwrap(),
            servers: BTreeMap::new(),
            writes: Vec::new(),
            frozen: Vec::new(),
        }
    }

    fn server(&mut self, name: Name) -> &mut RealServer {
        self.servers.get_mut(name).unwrap_or_else(|| panic!("unknown server {name}"))
    }

    /// Registers a server whose data directory exists.
    fn add(&mut self, name: Name) {
        let server = RealServer {
            port: quorate_testkit::port::free_port(),
            conf: ScenarioSettings::default(),
            postmaster: None,
            admin: None,
        };
        assert!(self.servers.insert(name, server).is_none(), "server {name} already exists");
    }

    /// Sends a signal to the postmaster.
    fn signal_postmaster(&mut self, name: Name, signal: Signal) {
        let postmaster = self.server(name).postmaster.as_ref().expect("the server is running").id();
        Proc::find(postmaster as i32).expect("find the postmaster process").signal(signal);
    }

    /// Writes the settings and, if the server is running, waits until a session and the
    /// checkpointer have loaded them. The checkpointer's settings decide whether commits wait at
    /// all.
    fn reload(&mut self, name: Name) {
        let size = self.write_conf(name);
        if self.has_exited(name) {
            return;
        }
        let generation = self.server(name).conf.generation.to_string();
        let checkpointer = self.process(name, Process::Checkpointer);
        let before = checkpointer.bytes_read();
        self.signal_postmaster(name, Signal::SIGHUP);
        if checkpointer.state() != Some('T') {
            // PostgreSQL does not show the checkpointer's settings, but the kernel counts the bytes
            // that it has read.
            self.await_that("the checkpointer has reloaded the configuration", |_| {
                checkpointer.bytes_read() >= before + size && checkpointer.state() == Some('S')
            });
        }
        self.await_that("the session has reloaded the configuration", |s| {
            s.query_one(name, "SELECT current_setting('conformance.generation')") == generation
        });
    }

    /// Runs a query in the admin session and returns its rows.
    fn query(&mut self, name: Name, sql: &str) -> Result<Vec<Vec<String>>, String> {
        let server = self.servers.get_mut(name).expect("the server exists");
        if let Some(session) = &server.admin {
            let rows = session.query(&self.runtime, sql);
            if rows.is_ok() {
                return rows;
            }
        }
        server.admin = None;
        let session = Session::open(&self.runtime, server.port)?;
        session.query(&self.runtime, "SET synchronous_commit = local")?;
        let rows = session.query(&self.runtime, sql)?;
        server.admin = Some(session);
        Ok(rows)
    }

    /// Runs a query that returns a single value.
    fn query_one(&mut self, name: Name, sql: &str) -> String {
        let rows = self.query(name, sql).unwrap_or_else(|e| panic!("{name}: {sql}: {e}"));
        assert!(rows.len() == 1 && rows[0].len() == 1, "{name}: {sql}: {rows:?}");
        rows[0][0].clone()
    }

    /// Evaluates an SQL expression that returns an LSN.
    fn query_lsn(&mut self, name: Name, expression: &str) -> Option<Lsn> {
        self.query_one(name, &format!("SELECT {expression} - '0/0'")).parse().ok()
    }

    /// Finds a process of a server.
    fn process(&mut self, name: Name, process: Process) -> Proc {
        if let Some((.., found)) = self.frozen.iter().find(|f| f.0 == name && f.1 == process) {
            return *found;
        }
        let kind =
            |kind: &str| format!("SELECT pid FROM pg_stat_activity WHERE backend_type = '{kind}'");
        let pid = match process {
            Process::Sender(id) => id as i32,
            Process::Postmaster => {
                self.server(name).postmaster.as_ref().expect("the server is running").id() as i32
            }
            Process::Backend(write) => self.writes[write.0].1.pid,
            Process::Receiver => self.query_one(name, &kind("walreceiver")).parse().unwrap(),
            Process::WalWriter => self.query_one(name, &kind("walwriter")).parse().unwrap(),
            Process::Checkpointer => self.query_one(name, &kind("checkpointer")).parse().unwrap(),
        };
        Proc::find(pid).expect("find the process")
    }

    /// Returns the last lines of a server's log.
    fn log_tail(&self, name: Name) -> String {
        let path = self.sandbox.root().join(format!("{name}.log"));
        let text = std::fs::read_to_string(path).unwrap_or_default();
        let starting = "FATAL:  the database system is starting up";
        let lines: Vec<&str> = text.lines().filter(|l| !l.ends_with(starting)).collect();
        lines[lines.len().saturating_sub(40)..].join("\n")
    }

    /// Checks whether the postmaster has exited, and reaps it if so.
    fn has_exited(&mut self, name: Name) -> bool {
        let server = self.server(name);
        let running = server.postmaster.as_mut().is_some_and(|p| p.try_wait().unwrap().is_none());
        if !running {
            server.postmaster = None;
            server.admin = None;
        }
        !running
    }
}

impl Drop for RealServers {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for name in self.servers.keys() {
                eprintln!("--- server log of {name}\n{}", self.log_tail(name));
            }
        }
        process::kill_processes_in(self.sandbox.root());
        for server in self.servers.values_mut() {
            if let Some(mut postmaster) = server.postmaster.take() {
                let _ = postmaster.wait();
            }
        }
        for name in self.servers.keys() {
            self.sandbox.remove_shared_memory(&self.sandbox.data_dir(name));
        }
    }
}
