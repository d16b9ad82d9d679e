//! Implements the operations of conformance scenarios on real servers.

use std::collections::BTreeSet;
use std::fs::File;
use std::ops::Range;
use std::os::unix::process::CommandExt;
use std::time::Duration;

use nix::sys::signal::Signal;

use super::process;
use super::session::Session;
use super::{RealServers, poll_sleep};
use crate::servers::{
    CommitMode, ControlData, Lsn, Name, Outcome, Process, RewindResult, ServersExt,
};
use crate::servers::{Sender, Servers, Slot, WriteId};

impl Servers for RealServers {
    fn major(&self, name: Name) -> u32 {
        let file = self.sandbox.data_dir(name).join("PG_VERSION");
        std::fs::read_to_string(file).unwrap().trim().parse().unwrap()
    }

    fn create_primary(&mut self, name: Name) {
        self.sandbox.copy_template(&self.sandbox.data_dir(name));
        self.add(name);
        self.start(name).unwrap();
    }

    fn create_standby(&mut self, name: Name, upstream: Name) {
        self.sandbox.copy_template(&self.sandbox.data_dir(name));
        self.add(name);
        self.follow(name, Some(upstream));
        self.start(name).unwrap();
    }

    fn start(&mut self, name: Name) -> Result<(), String> {
        self.launch(name);
        self.until("the server starts or exits", |s| {
            if s.has_exited(name) {
                return Some(Err(s.log_tail(name)));
            }
            s.accepts_queries(name).then_some(Ok(()))
        })
    }

    fn launch(&mut self, name: Name) {
        assert!(self.has_exited(name), "{name} is already running");
        self.write_conf(name);
        let log = File::create(self.sandbox.root().join(format!("{name}.log"))).unwrap();
        let mut command = self.sandbox.program("postgres");
        command.arg("-D").arg(self.sandbox.data_dir(name));
        command.stdout(log.try_clone().unwrap()).stderr(log);
        // SAFETY: prctl is async-signal-safe. It makes the server exit if the test process is
        // killed.
        unsafe {
            command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGQUIT)?));
        }
        self.server(name).postmaster = Some(command.spawn().unwrap());
    }

    fn is_running(&mut self, name: Name) -> bool {
        !self.has_exited(name)
    }

    fn can_connect(&mut self, name: Name) -> bool {
        let port = self.server(name).port;
        Session::open(&self.runtime, port).is_ok()
    }

    fn accepts_queries(&mut self, name: Name) -> bool {
        self.query(name, "SELECT 1").is_ok()
    }

    fn has_processes(&mut self, name: Name) -> bool {
        !process::processes_in(&self.sandbox.data_dir(name)).is_empty()
    }

    fn stop(&mut self, name: Name) {
        self.signal_postmaster(name, Signal::SIGINT);
    }

    fn kill(&mut self, name: Name) {
        process::kill_processes_in(&self.sandbox.data_dir(name));
        if let Some(mut postmaster) = self.server(name).postmaster.take() {
            postmaster.wait().unwrap();
        }
        self.server(name).admin = None;
        self.frozen.retain(|f| f.0 != name);
    }

    fn kill_postmaster(&mut self, name: Name) {
        let mut postmaster = self.server(name).postmaster.take().expect("the server is running");
        postmaster.kill().unwrap();
        postmaster.wait().unwrap();
        self.server(name).admin = None;
    }

    fn kill_process(&mut self, name: Name, process: Process) {
        self.process(name, process).signal(Signal::SIGKILL);
    }

    fn set_restart_after_crash(&mut self, name: Name, on: bool) {
        let conf = &mut self.server(name).conf;
        conf.generation += 1;
        conf.restart_after_crash = on;
        self.reload(name);
    }

    fn keep_no_wal(&mut self, name: Name) {
        let conf = &mut self.server(name).conf;
        conf.generation += 1;
        conf.keeps_no_wal = true;
        self.reload(name);
    }

    fn freeze(&mut self, name: Name, process: Process) {
        let found = self.process(name, process);
        // A process that sleeps in the kernel is waiting for something. After a while asleep, it
        // holds no lock.
        self.await_that("the process sleeps", |_| found.state() == Some('S'));
        found.signal(Signal::SIGSTOP);
        self.await_that("the process is stopped", |_| found.state() == Some('T'));
        self.frozen.push((name, process, found));
    }

    fn thaw(&mut self, name: Name, process: Process) {
        self.process(name, process).signal(Signal::SIGCONT);
        self.frozen.retain(|f| (f.0, f.1) != (name, process));
    }

    fn terminate(&mut self, name: Name, process: Process) {
        self.process(name, process).signal(Signal::SIGTERM);
    }

    fn follow(&mut self, name: Name, upstream: Option<Name>) {
        let conf = &mut self.server(name).conf;
        conf.generation += 1;
        conf.upstream = upstream;
        if self.has_exited(name) {
            self.sandbox.write(&self.sandbox.data_dir(name).join("standby.signal"), "");
            self.write_conf(name);
        } else if self.accepts_queries(name) {
            assert!(self.in_recovery(name), "{name} is a primary");
            self.reload(name);
        } else {
            self.write_conf(name);
            self.signal_postmaster(name, Signal::SIGHUP);
        }
    }

    fn backup(&mut self, name: Name, upstream: Name) -> Lsn {
        let end = self.base_backup(name, upstream);
        self.add(name);
        self.follow(name, None);
        end
    }

    fn request_promotion(&mut self, name: Name) {
        self.sandbox.write(&self.sandbox.data_dir(name).join("promote"), "");
        self.signal_postmaster(name, Signal::SIGUSR1);
    }

    fn promote(&mut self, name: Name) -> u32 {
        self.query_one(name, "SELECT pg_promote(false)");
        self.await_that("the standby is promoted", |s| !s.in_recovery(name));
        let file = self.query_one(name, "SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
        u32::from_str_radix(&file[..8], 16).unwrap()
    }

    fn set_sync_names(&mut self, name: Name, names: &str) {
        let conf = &mut self.server(name).conf;
        conf.generation += 1;
        conf.synchronous_standby_names = names.to_owned();
        self.reload(name);
    }

    fn set_sync_names_nowait(&mut self, name: Name, names: &str) {
        self.server(name).conf.synchronous_standby_names = names.to_owned();
        self.write_conf(name);
        self.signal_postmaster(name, Signal::SIGHUP);
    }

    fn pause_replay(&mut self, name: Name) {
        self.query_one(name, "SELECT pg_wal_replay_pause()");
        self.await_that("WAL replay is paused", |s| {
            s.query_one(name, quorate_testkit::majors::IS_REPLAY_PAUSED) == "t"
        });
    }

    fn resume_replay(&mut self, name: Name) {
        self.query_one(name, "SELECT pg_wal_replay_resume()");
    }

    fn set_long_query(&mut self, name: Name, running: bool) {
        if running {
            let write = self.prepare(name, 0, CommitMode::Local);
            let session = self.writes[write.0].1.session();
            session.query(&self.runtime, "BEGIN; SELECT count(*) FROM t").unwrap();
        } else {
            let sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                       WHERE state = 'idle in transaction'";
            self.query_one(name, sql);
        }
    }

    fn lock_table(&mut self, name: Name) {
        self.query(name, "BEGIN; LOCK TABLE t; COMMIT").unwrap();
    }

    fn lock_catalog(&mut self, name: Name) {
        // The admin session must log in and fill its caches before the lock is taken.
        self.emit_wal(name);
        let write = self.prepare(name, 0, CommitMode::Local);
        let session = self.writes[write.0].1.session();
        session.query(&self.runtime, "BEGIN; LOCK pg_authid").unwrap();
        self.emit_wal(name);
    }

    fn replay_awaits_lock(&mut self, name: Name) -> bool {
        let sql = "SELECT wait_event_type || '/' || wait_event FROM pg_stat_activity \
                   WHERE backend_type = 'startup'";
        self.query_one(name, sql) == "Lock/relation"
    }

    fn set_standby_delay(&mut self, name: Name, delay: Duration) {
        let conf = &mut self.server(name).conf;
        conf.generation += 1;
        conf.standby_delay = Some(delay);
        self.reload(name);
    }

    fn use_slot(&mut self, standby: Name, upstream: Name) {
        let sql = format!("SELECT pg_create_physical_replication_slot('{standby}', true)");
        self.query_one(upstream, &sql);
        let conf = &mut self.server(standby).conf;
        conf.generation += 1;
        conf.slot = true;
        self.reload(standby);
    }

    fn slot(&mut self, name: Name, standby: Name) -> Slot {
        let sql = format!(
            "SELECT active_pid, restart_lsn - '0/0' FROM pg_replication_slots \
             WHERE slot_name = '{standby}'"
        );
        let rows = self.query(name, &sql).unwrap();
        Slot { active_pid: rows[0][0].parse().ok(), restart_lsn: rows[0][1].parse().ok() }
    }

    fn senders(&mut self, name: Name) -> Vec<Sender> {
        let sql = "SELECT pid, application_name, flush_lsn - '0/0', replay_lsn - '0/0', \
                   sent_lsn - '0/0', sync_priority > 0, state = 'streaming' \
                   FROM pg_stat_replication WHERE application_name <> 'pg_basebackup' ORDER BY pid";
        let rows = self.query(name, sql).unwrap();
        rows.iter()
            .map(|row| Sender {
                id: row[0].parse().unwrap(),
                standby: row[1].clone(),
                flushed: row[2].parse().ok(),
                replayed: row[3].parse().ok(),
                sent: row[4].parse().ok(),
                listed: row[5] == "t",
                streaming: row[6] == "t",
            })
            .collect()
    }

    fn has_walreceiver(&mut self, name: Name) -> bool {
        self.query_one(
            name,
            "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'walreceiver'",
        ) != "0"
    }

    fn flush_lsn(&mut self, name: Name) -> Option<Lsn> {
        let primary = "pg_current_wal_flush_lsn()";
        let standby = "pg_last_wal_receive_lsn()";
        if self.in_recovery(name) {
            self.query_lsn(name, standby)
        } else {
            self.query_lsn(name, primary)
        }
    }

    fn insert_lsn(&mut self, name: Name) -> Lsn {
        self.query_lsn(name, "pg_current_wal_insert_lsn()")
            .expect("the server reports an insert LSN")
    }

    fn replay_lsn(&mut self, name: Name) -> Lsn {
        self.query_lsn(name, "pg_last_wal_replay_lsn()").unwrap_or(0)
    }

    fn in_recovery(&mut self, name: Name) -> bool {
        self.query_one(name, "SELECT pg_is_in_recovery()") == "t"
    }

    fn prepare(&mut self, name: Name, row: i64, commit: CommitMode) -> WriteId {
        let port = self.server(name).port;
        let session = Session::open(&self.runtime, port).unwrap();
        let level = match commit {
            CommitMode::On => "on",
            CommitMode::Local => "local",
            CommitMode::Off => "off",
        };
        session.query(&self.runtime, &format!("SET synchronous_commit = {level}")).unwrap();
        let insert = format!("INSERT INTO t VALUES ({row})");
        self.writes.push((name, session.into_statement(&self.runtime, insert)));
        WriteId(self.writes.len() - 1)
    }

    fn override_read_only(&mut self, write: WriteId) {
        let session = self.writes[write.0].1.session();
        session.query(&self.runtime, "SET default_transaction_read_only = off").unwrap();
    }

    fn send(&mut self, write: WriteId) {
        self.writes[write.0].1.send(&self.runtime);
    }

    fn fill(&mut self, name: Name, rows: Range<i64>) {
        let (from, to) = (rows.start, rows.end - 1);
        // Random text does not compress, so it stays in the table's own pages.
        let text = "(SELECT string_agg(md5(i::text || n::text), '') FROM generate_series(1, 32) n)";
        let series = format!("generate_series({from}, {to}) i");
        self.query(name, &format!("INSERT INTO t SELECT i, {text} FROM {series}")).unwrap();
    }

    fn set_read_only(&mut self, name: Name, on: bool) {
        let conf = &mut self.server(name).conf;
        conf.generation += 1;
        conf.read_only = on;
        self.reload(name);
    }

    fn checkpoint(&mut self, name: Name) {
        self.query(name, "CHECKPOINT").unwrap();
    }

    fn checkpoint_timeline(&mut self, name: Name) -> u32 {
        self.query_one(name, "SELECT timeline_id FROM pg_control_checkpoint()").parse().unwrap()
    }

    fn control(&mut self, name: Name) -> ControlData {
        self.control_file(name)
    }

    fn tear(&mut self, name: Name, from: Lsn, to: Option<Lsn>) {
        self.zero_wal(name, from, to.unwrap_or(Lsn::MAX));
    }

    fn histories(&mut self, name: Name) -> BTreeSet<u32> {
        self.history_files(name)
    }

    fn plant_history(&mut self, name: Name, timeline: u32, fork: Lsn) {
        let line = format!("1\t{:X}/{:X}\tplaced\n", fork >> 32, fork & 0xFFFF_FFFF);
        let file = format!("pg_wal/{timeline:08X}.history");
        self.sandbox.write(&self.sandbox.data_dir(name).join(file), &line);
    }

    fn rewind(&mut self, name: Name, source: Name) -> RewindResult {
        self.run_rewind(name, source)
    }

    fn rewind_interrupted(&mut self, name: Name, source: Name) {
        self.interrupt_rewind(name, source);
    }

    fn outcome(&mut self, write: WriteId) -> Option<Outcome> {
        self.writes[write.0].1.outcome()
    }

    fn is_waiting(&mut self, write: WriteId) -> bool {
        let (name, pid) = (self.writes[write.0].0, self.writes[write.0].1.pid);
        self.outcome(write).is_none()
            && self.query_one(
                name,
                &format!(
                    "SELECT count(*) FROM pg_stat_activity \
                     WHERE pid = {pid} AND wait_event = 'SyncRep'"
                ),
            ) == "1"
    }

    fn cancel(&mut self, write: WriteId) {
        self.writes[write.0].1.cancel(&self.runtime);
    }

    fn rows(&mut self, name: Name) -> BTreeSet<i64> {
        let port = self.server(name).port;
        let session = Session::open(&self.runtime, port).unwrap();
        let rows = session.query(&self.runtime, "SELECT row FROM t").unwrap();
        rows.iter().map(|row| row[0].parse().unwrap()).collect()
    }

    fn emit_wal(&mut self, name: Name) {
        self.query_one(name, "SELECT pg_logical_emit_message(true, 'conformance', '')");
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn sleep_briefly(&mut self) {
        poll_sleep();
    }
}
