//! Conformance backend that runs simulated servers in the test harness, on a zero-latency network.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use quorate_types::Timeline;
use quorate_world::pg::session::BackendState;
use quorate_world::pg::shutdown::ShutdownMode;
use quorate_world::pg::status::SimStatus;
use quorate_world::pg::wal::SEGMENT_SIZE;
use quorate_world::pg::walsender::SenderState;
use quorate_world::pg::{self, DataDir, Harness, Server, SyncNames, SynchronousCommit, Ticket};

use crate::servers::{
    CommitMode, ControlData, Lsn, Name, Outcome, Process, RewindResult, Sender, Servers,
    ServersExt, Slot, WriteId,
};

/// Timeout value that effectively disables a timeout.
const DISABLED_TIMEOUT: Duration = Duration::from_secs(86_400);

/// The simulated servers of one test.
pub struct SimulatedServers {
    harness: Harness,
    /// Result of `initdb`, from which every server is copied.
    template: DataDir,
    writes: Vec<Statement>,
}

/// A write, with its session.
struct Statement {
    client: pg::harness::ClientSession,
    row: u64,
    ticket: Option<Ticket>,
}

impl SimulatedServers {
    pub fn new() -> Self {
        let mut harness = Harness::new();
        harness.initdb("template");
        let mut template =
            harness.server_mut("template").set_dir(None).expect("the server has a data directory");
        template.conf.sender_timeout = DISABLED_TIMEOUT;
        template.conf.receiver_timeout = DISABLED_TIMEOUT;
        Self { harness, template, writes: Vec::new() }
    }

    fn add(&mut self, name: Name) {
        self.harness.add(name);
        self.harness.server_mut(name).set_dir(Some(self.template.clone()));
    }

    fn status(&self, name: Name) -> SimStatus {
        self.harness.status(name).unwrap_or_else(|e| panic!("{name}: {e}"))
    }

    /// Changes a server directly, bypassing the harness, then lets the effects happen.
    fn with_server<T>(
        &mut self,
        name: Name,
        act: impl FnOnce(&mut Server, quorate_types::BootTime) -> T,
    ) -> T {
        let now = self.harness.now();
        let result = act(self.harness.server_mut(name), now);
        self.harness.run_until_idle();
        result
    }

    fn set_frozen(&mut self, name: Name, process: Process, frozen: bool) {
        let mut stopped = self.harness.server(name).stopped();
        match process {
            Process::Sender(id) => {
                return self.with_server(name, |server, now| server.freeze(now, id as u64, frozen));
            }
            Process::Backend(write) => {
                let pid = self.writes[write.0].client.session;
                return self.with_server(name, |server, now| server.freeze(now, pid, frozen));
            }
            Process::Receiver => stopped.receiver = frozen,
            Process::WalWriter => stopped.walwriter = frozen,
            Process::Checkpointer => stopped.checkpointer = frozen,
            Process::Postmaster => stopped.postmaster = frozen,
        }
        self.harness.set_stopped(name, stopped);
    }
}

impl Servers for SimulatedServers {
    fn major(&self, _: Name) -> u32 {
        15
    }

    fn create_primary(&mut self, name: Name) {
        self.add(name);
        self.start(name).unwrap();
    }

    fn create_standby(&mut self, name: Name, upstream: Name) {
        self.add(name);
        self.follow(name, Some(upstream));
        self.start(name).unwrap();
    }

    fn start(&mut self, name: Name) -> Result<(), String> {
        let standby = self.harness.dir(name).standby_signal;
        self.harness.start(name, standby)?;
        self.until("the server starts or exits", |s| {
            if !s.is_running(name) {
                return Some(Err(s.harness.server_log().join("\n")));
            }
            s.accepts_queries(name).then_some(Ok(()))
        })
    }

    fn launch(&mut self, name: Name) {
        let standby = self.harness.dir(name).standby_signal;
        self.harness.start(name, standby).unwrap();
    }

    fn is_running(&mut self, name: Name) -> bool {
        self.harness.server(name).run().is_some_and(|run| run.postmaster.alive)
    }

    fn can_connect(&mut self, name: Name) -> bool {
        self.harness.connect(name).is_ok()
    }

    fn accepts_queries(&mut self, name: Name) -> bool {
        self.is_running(name) && self.harness.rows(name).is_ok()
    }

    fn has_processes(&mut self, name: Name) -> bool {
        self.harness.is_running(name)
    }

    fn stop(&mut self, name: Name) {
        self.harness.stop(name, ShutdownMode::Fast);
    }

    fn kill(&mut self, name: Name) {
        self.harness.kill_all(name);
    }

    fn kill_postmaster(&mut self, name: Name) {
        self.harness.kill_postmaster(name);
    }

    fn kill_process(&mut self, name: Name, _process: Process) {
        self.harness.crash_backend(name);
    }

    fn set_restart_after_crash(&mut self, name: Name, on: bool) {
        self.harness.configure(name, |conf| conf.restart_after_crash = on);
    }

    fn keep_no_wal(&mut self, name: Name) {
        self.harness.configure(name, |conf| conf.wal_keep = 0);
    }

    fn freeze(&mut self, name: Name, process: Process) {
        self.set_frozen(name, process, true);
    }

    fn thaw(&mut self, name: Name, process: Process) {
        self.set_frozen(name, process, false);
    }

    fn terminate(&mut self, name: Name, process: Process) {
        let pid = match process {
            Process::Sender(id) => id as u64,
            Process::Backend(write) => self.writes[write.0].client.session,
            _ => panic!("the model cannot terminate {process:?} individually"),
        };
        self.with_server(name, |server, now| assert!(server.terminate(now, pid)));
    }

    fn follow(&mut self, name: Name, upstream: Option<Name>) {
        if !self.is_running(name) {
            self.harness
                .server_mut(name)
                .dir_mut()
                .expect("the server has a data directory")
                .standby_signal = true;
        }
        match upstream {
            Some(upstream) => {
                let slot = self.harness.dir(upstream).slots.contains_key(name);
                self.harness.follow(name, upstream, slot.then_some(name));
            }
            None => self.harness.unfollow(name),
        }
    }

    fn backup(&mut self, name: Name, upstream: Name) -> Lsn {
        self.add(name);
        self.harness.base_backup(name, upstream).unwrap();
        self.follow(name, None);
        self.status(upstream).flushed.0
    }

    fn request_promotion(&mut self, name: Name) {
        self.with_server(name, |server, now| server.signal_promotion(now, None).unwrap());
    }

    fn promote(&mut self, name: Name) -> u32 {
        self.with_server(name, |server, now| server.promote(now, None).unwrap());
        self.await_that("the standby is promoted", |s| !s.in_recovery(name));
        self.status(name).timeline.0
    }

    fn set_sync_names(&mut self, name: Name, names: &str) {
        self.harness.set_synchronous_names(name, parse_names(names));
    }

    fn set_sync_names_nowait(&mut self, name: Name, names: &str) {
        self.set_sync_names(name, names);
    }

    fn pause_replay(&mut self, name: Name) {
        self.harness.pause_replay(name, true);
    }

    fn resume_replay(&mut self, name: Name) {
        self.harness.pause_replay(name, false);
    }

    fn set_long_query(&mut self, name: Name, running: bool) {
        self.with_server(name, |server, now| server.set_long_query(now, running));
    }

    fn lock_table(&mut self, name: Name) {
        self.with_server(name, Server::lock_table);
    }

    fn lock_catalog(&mut self, name: Name) {
        self.with_server(name, |server, now| server.set_catalog_lock(now, true));
    }

    fn replay_awaits_lock(&mut self, name: Name) -> bool {
        self.status(name).startup_wait_event() == Some(("Lock", "relation"))
    }

    fn set_standby_delay(&mut self, name: Name, delay: Duration) {
        self.harness.configure(name, |conf| conf.standby_delay = delay);
    }

    fn use_slot(&mut self, standby: Name, upstream: Name) {
        self.harness.create_slot(upstream, standby).unwrap();
        self.harness.follow(standby, upstream, Some(standby));
    }

    fn slot(&mut self, name: Name, standby: Name) -> Slot {
        let slot = self.harness.slot(name, standby).expect("the slot exists");
        Slot {
            active_pid: slot.active_pid.map(|pid| pid as i64),
            restart_lsn: slot.restart_lsn.map(|lsn| lsn.0),
        }
    }

    fn senders(&mut self, name: Name) -> Vec<Sender> {
        let known_lsn = |lsn: quorate_types::Lsn| (lsn.0 > 0).then_some(lsn.0);
        let senders = self.status(name).walsenders.into_iter();
        senders
            .map(|s| Sender {
                id: s.pid as i64,
                standby: s.name,
                flushed: known_lsn(s.flush),
                replayed: known_lsn(s.apply),
                sent: known_lsn(s.sent),
                listed: s.priority > 0,
                streaming: s.state == SenderState::Streaming,
            })
            .collect()
    }

    fn has_walreceiver(&mut self, name: Name) -> bool {
        self.status(name).has_receiver
    }

    fn flush_lsn(&mut self, name: Name) -> Option<Lsn> {
        let status = self.status(name);
        if status.in_recovery { status.receive.map(|lsn| lsn.0) } else { Some(status.flushed.0) }
    }

    fn insert_lsn(&mut self, name: Name) -> Lsn {
        self.harness.server(name).run().expect("the server is running").wal.inserted().0
    }

    fn replay_lsn(&mut self, name: Name) -> Lsn {
        self.status(name).replay.0
    }

    fn in_recovery(&mut self, name: Name) -> bool {
        self.status(name).in_recovery
    }

    fn checkpoint(&mut self, name: Name) {
        assert!(self.harness.checkpoint(name));
    }

    fn checkpoint_timeline(&mut self, name: Name) -> u32 {
        self.harness.control(name).timeline.0
    }

    fn control(&mut self, name: Name) -> ControlData {
        let control = self.harness.control(name);
        ControlData {
            timeline: control.timeline.0,
            checkpoint: control.checkpoint.0,
            shut_down: control.is_clean(),
        }
    }

    fn tear(&mut self, name: Name, from: Lsn, to: Option<Lsn>) {
        let dir = self.harness.server_mut(name).dir_mut().expect("the server has a data directory");
        let newest =
            dir.wal.timelines().filter(|(_, log)| log.end().is_some_and(|end| end.0 > from));
        let timeline =
            newest.map(|(timeline, _)| timeline).max().expect("WAL exists after the torn LSN");
        dir.wal.tear(
            timeline,
            quorate_types::Lsn(from),
            quorate_types::Lsn(to.unwrap_or(Lsn::MAX)),
        );
    }

    fn histories(&mut self, name: Name) -> BTreeSet<u32> {
        self.harness.dir(name).histories.iter().map(|h| h.timeline.0).collect()
    }

    fn plant_history(&mut self, name: Name, timeline: u32, fork: Lsn) {
        let history = pg::TimelineHistory::root(Timeline(1))
            .child(Timeline(timeline), quorate_types::Lsn(fork));
        self.harness.write_history(name, history);
    }

    fn rewind(&mut self, name: Name, source: Name) -> RewindResult {
        if !self.harness.control(name).is_clean() {
            self.harness.recover_single_user(name).unwrap();
        }
        match self.harness.rewind(name, source).unwrap() {
            pg::RewindOutcome::Done { .. } => RewindResult::Done,
            pg::RewindOutcome::NotRequired => RewindResult::NotRequired,
            pg::RewindOutcome::Refused(reason) => RewindResult::Failed(reason),
        }
    }

    fn rewind_interrupted(&mut self, name: Name, source: Name) {
        let source = self.harness.server(source).rewind_source().unwrap();
        let dir = self.harness.server_mut(name).dir_mut().expect("the server has a data directory");
        pg::tools::rewind_interrupted(dir, &source);
    }

    fn prepare(&mut self, name: Name, row: i64, commit: CommitMode) -> WriteId {
        let client = self.harness.connect(name).unwrap();
        let level = match commit {
            CommitMode::On => SynchronousCommit::On,
            CommitMode::Local => SynchronousCommit::Local,
            CommitMode::Off => SynchronousCommit::Off,
        };
        self.harness.set_synchronous_commit(&client, level).unwrap();
        self.writes.push(Statement { client, row: row as u64, ticket: None });
        WriteId(self.writes.len() - 1)
    }

    fn override_read_only(&mut self, write: WriteId) {
        self.harness.set_read_only(&self.writes[write.0].client, false).unwrap();
    }

    fn send(&mut self, write: WriteId) {
        let statement = &mut self.writes[write.0];
        statement.ticket = Some(self.harness.send(&statement.client, statement.row));
    }

    fn fill(&mut self, name: Name, rows: Range<i64>) {
        let client = self.harness.connect(name).unwrap();
        self.harness.set_synchronous_commit(&client, SynchronousCommit::Local).unwrap();
        let bytes = (rows.end - rows.start) as u64 * (SEGMENT_SIZE / 900);
        for row in rows {
            self.harness.insert(&client, row as u64).unwrap();
        }
        self.with_server(name, |server, now| server.write_bulk_record(now, bytes));
        let ticket = self.harness.commit(&client).unwrap();
        assert_eq!(self.harness.outcome(ticket), Some(pg::RequestOutcome::Acknowledged));
    }

    fn set_read_only(&mut self, name: Name, on: bool) {
        self.harness.configure(name, |conf| conf.read_only = on);
    }

    fn outcome(&mut self, write: WriteId) -> Option<Outcome> {
        let statement = &self.writes[write.0];
        let outcome = self.harness.outcome(statement.ticket?)?;
        Some(match outcome {
            pg::RequestOutcome::Acknowledged => Outcome::Acknowledged,
            pg::RequestOutcome::AckedWithWarning => Outcome::Warned,
            pg::RequestOutcome::Refused(_) => Outcome::Refused,
            pg::RequestOutcome::Lost => Outcome::Lost,
        })
    }

    fn is_waiting(&mut self, write: WriteId) -> bool {
        let client = &self.writes[write.0].client;
        let run = self.harness.server(&client.server).run();
        let session = run.and_then(|run| run.sessions.get(&client.session));
        session.is_some_and(|s| matches!(s.state, BackendState::Waiting { .. }))
    }

    fn cancel(&mut self, write: WriteId) {
        self.harness.cancel(&self.writes[write.0].client);
    }

    fn rows(&mut self, name: Name) -> BTreeSet<i64> {
        let rows = self.harness.rows(name).unwrap_or_else(|e| panic!("{name}: {e}"));
        rows.into_iter().map(|row| row as i64).collect()
    }

    fn emit_wal(&mut self, name: Name) {
        self.harness.emit_local(name).unwrap();
    }

    fn now(&self) -> Duration {
        Duration::from_nanos(self.harness.now().as_nanos())
    }

    fn sleep_briefly(&mut self) {
        self.harness.advance(Duration::from_millis(5));
    }
}

/// Parses a list such as `ANY 2 (b, c)`. An empty string gives `None`.
fn parse_names(text: &str) -> Option<SyncNames> {
    let (method, rest) = text.split_once(' ')?;
    let (count, names) = rest.split_once(" (").expect("the setting has a list of standby names");
    let names = names.trim_end_matches(')').split(", ");
    let count = count.parse().expect("the number of standbys is an integer");
    Some(match method {
        "ANY" => SyncNames::any(count, names),
        "FIRST" => SyncNames::first(count, names),
        _ => panic!("unknown synchronous replication method: {method}"),
    })
}

impl Drop for SimulatedServers {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- server log\n{}", self.harness.server_log().join("\n"));
        }
    }
}
