//! Operations and queries on the servers of a test harness.

use quorate_types::{Lsn, Timeline};

use super::Harness;
use crate::pg::data_dir::{ControlFile, DataDir, Slot};
use crate::pg::settings::{Settings, SyncNames, SynchronousCommit, Upstream};
use crate::pg::shutdown::{ShutdownMode, SurvivingTail};
use crate::pg::status::{SimStatus, WalsenderRow};
use crate::pg::timeline_history::TimelineHistory;
use crate::pg::tools::{self, RewindOutcome};
use crate::pg::types::{DiskFaults, Pid, RequestOutcome, ServerError, StoppedProcesses, Ticket};

/// A client's session with a server of the harness.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientSession {
    /// Name of the server.
    pub server: String,
    /// PID of the session's backend.
    pub session: Pid,
}

/// Starting, stopping and crashing servers.
impl Harness {
    /// Starts a server as a primary, or as a standby (with `standby.signal`).
    ///
    /// # Errors
    /// The server's log messages, if it exits immediately.
    pub fn start(&mut self, name: &str, standby: bool) -> Result<(), String> {
        let now = self.now;
        self.dir_mut(name).standby_signal = standby;
        let log_start = self.server_log.len();
        let us = (now.as_nanos() / 1000) as i64;
        self.server_mut(name).start(now, us)?;
        self.run_until_idle();
        match self.server(name).run() {
            Some(_) => Ok(()),
            None => Err(self.server_log.get(log_start..).unwrap_or_default().join("; ")),
        }
    }

    /// Checks whether any process of the server exists.
    pub fn is_running(&self, name: &str) -> bool {
        self.server(name).run().is_some()
    }

    /// Requests a shutdown. If something blocks it, the shutdown completes later.
    pub fn stop(&mut self, name: &str, mode: ShutdownMode) {
        let now = self.now;
        self.server_mut(name).stop(now, mode);
        self.run_until_idle();
    }

    /// Sends SIGKILL to the postmaster only.
    pub fn kill_postmaster(&mut self, name: &str) {
        let now = self.now;
        self.server_mut(name).kill_postmaster(now);
        self.run_until_idle();
    }

    /// Sends SIGKILL to one backend.
    pub fn crash_backend(&mut self, name: &str) {
        let now = self.now;
        self.server_mut(name).crash_backend(now);
        self.run_until_idle();
    }

    /// Sends SIGKILL to all processes at once.
    pub fn kill_all(&mut self, name: &str) {
        self.server_mut(name).kill_all();
        self.run_until_idle();
    }

    /// Crashes the server's host. `tail` selects how much unflushed WAL survives.
    pub fn crash(&mut self, name: &str, tail: SurvivingTail) {
        self.server_mut(name).crash(tail);
        self.run_until_idle();
    }

    /// Stops or continues processes, like SIGSTOP and SIGCONT.
    pub fn set_stopped(&mut self, name: &str, stopped: StoppedProcesses) {
        let now = self.now;
        self.server_mut(name).set_stopped(now, stopped);
        self.run_until_idle();
    }

    /// Changes the behavior of the server's disk.
    pub fn set_disk(&mut self, name: &str, disk: DiskFaults) {
        let now = self.now;
        self.server_mut(name).set_disk(now, disk);
        self.run_until_idle();
    }
}

/// Settings and files.
impl Harness {
    /// Changes the configuration files, and reloads the server if it is running.
    pub fn configure(&mut self, name: &str, change: impl FnOnce(&mut Settings)) {
        let now = self.now;
        change(&mut self.dir_mut(name).conf);
        self.server_mut(name).reload(now);
        self.run_until_idle();
    }

    /// Sets `synchronous_standby_names`; `None` empties it.
    pub fn set_synchronous_names(&mut self, name: &str, names: Option<SyncNames>) {
        self.configure(name, |conf| conf.synchronous = names);
    }

    /// Makes `standby` stream from `primary` under its own name, through `slot` if given.
    pub fn follow(&mut self, standby: &str, primary: &str, slot: Option<&str>) {
        let upstream = Upstream {
            address: primary.to_owned(),
            name: standby.to_owned(),
            slot: slot.map(str::to_owned),
        };
        self.configure(standby, |conf| conf.primary = Some(upstream));
    }

    /// Clears a standby's `primary_conninfo`.
    pub fn unfollow(&mut self, standby: &str) {
        self.configure(standby, |conf| conf.primary = None);
    }

    pub fn control(&self, name: &str) -> ControlFile {
        self.dir(name).control.clone()
    }

    pub fn dir(&self, name: &str) -> &DataDir {
        self.server(name).dir().unwrap_or_else(|| panic!("{name} has no data directory"))
    }

    /// Returns the history file of `timeline`, if it exists.
    pub fn history(&self, name: &str, timeline: u32) -> Option<TimelineHistory> {
        self.dir(name).histories.file(Timeline(timeline)).cloned()
    }

    /// Writes a history file directly, bypassing the server.
    pub fn write_history(&mut self, name: &str, history: TimelineHistory) {
        self.dir_mut(name).histories.put(history);
    }

    /// Removes a history file directly, bypassing the server.
    pub fn remove_history(&mut self, name: &str, timeline: u32) {
        self.dir_mut(name).histories.remove(Timeline(timeline));
    }
}

/// Base backups, rewind, checkpoints and promotion.
impl Harness {
    /// Runs `pg_basebackup` from the running server `from` into the data directory of `to`, which
    /// must not be running. Adds `to` if it does not exist, and keeps its settings if it had any.
    ///
    /// # Errors
    /// The reason why the backup failed.
    pub fn base_backup(&mut self, to: &str, from: &str) -> Result<(), String> {
        self.checkpoint(from);
        let backup = self.server(from).begin_backup().map_err(|e| e.to_string())?;
        let now = self.now;
        let mut copy = self.server_mut(from).end_backup(now, &backup)?;
        if !self.servers.contains_key(to) {
            self.add(to);
        }
        if let Some(dir) = self.server(to).dir() {
            copy.conf = dir.conf.clone();
        }
        self.server_mut(to).set_dir(Some(copy));
        self.run_until_idle();
        Ok(())
    }

    /// Clones `primary` into a new standby, creates a slot for it, and starts it.
    pub fn add_standby(&mut self, name: &str, primary: &str) {
        let slot = format!("slot_{name}");
        self.create_slot(primary, &slot)
            .unwrap_or_else(|e| panic!("could not create the replication slot: {e}"));
        self.base_backup(name, primary).unwrap_or_else(|e| panic!("base backup failed: {e}"));
        self.dir_mut(name).conf = Settings::default();
        self.follow(name, primary, Some(&slot));
        self.start(name, true).unwrap_or_else(|e| panic!("could not start {name}: {e}"));
    }

    /// Runs `pg_rewind` on the stopped `target` against the running `source`.
    ///
    /// # Errors
    /// The source does not accept connections.
    pub fn rewind(&mut self, target: &str, source: &str) -> Result<RewindOutcome, ServerError> {
        let source = self.server(source).rewind_source()?;
        Ok(tools::rewind(self.dir_mut(target), &source))
    }

    /// Runs `postgres --single` on the stopped server: crash recovery, then a clean shutdown.
    ///
    /// # Errors
    /// The server's error message.
    pub fn recover_single_user(&mut self, name: &str) -> Result<(), String> {
        let now = self.now;
        let dir = tools::recover_single_user(self.dir(name).clone(), now)?;
        self.server_mut(name).set_dir(Some(dir));
        Ok(())
    }

    /// Runs `CHECKPOINT`. Returns whether it completed.
    pub fn checkpoint(&mut self, name: &str) -> bool {
        let (now, ticket) = (self.now, self.next_ticket());
        let result = self.server_mut(name).checkpoint(now, ticket);
        self.run_until_idle();
        result.is_ok() && self.outcome(ticket) == Some(RequestOutcome::Acknowledged)
    }

    /// Runs `pg_promote`. Returns whether the server is now a primary.
    pub fn promote(&mut self, name: &str) -> bool {
        let (now, ticket) = (self.now, self.next_ticket());
        let result = self.server_mut(name).promote(now, Some(ticket));
        self.run_until_idle();
        result.is_ok() && self.outcome(ticket) == Some(RequestOutcome::Acknowledged)
    }
}

/// Slots and walsenders.
impl Harness {
    /// Creates a physical slot that reserves WAL immediately.
    ///
    /// # Errors
    /// The slot exists, or the server does not accept statements.
    pub fn create_slot(&mut self, name: &str, slot: &str) -> Result<(), ServerError> {
        self.server_mut(name).create_slot(slot, true)
    }

    /// Drops a slot.
    ///
    /// # Errors
    /// The slot does not exist or is in use, or the server does not accept statements.
    pub fn drop_slot(&mut self, name: &str, slot: &str) -> Result<(), ServerError> {
        self.server_mut(name).drop_slot(slot)
    }

    pub fn slot(&self, name: &str, slot: &str) -> Option<Slot> {
        self.dir(name).slots.get(slot).cloned()
    }

    /// Returns the walsender that serves `standby`.
    pub fn walsender(&self, server: &str, standby: &str) -> Option<WalsenderRow> {
        let status = self.server(server).status().ok()?;
        status.walsenders.into_iter().find(|w| w.name == standby)
    }

    /// Freezes or resumes the walsender that serves `standby`.
    pub fn set_walsender_stuck(&mut self, server: &str, standby: &str, stuck: bool) {
        let now = self.now;
        self.server_mut(server).set_senders_stuck(now, stuck, |name| name == standby);
        self.run_until_idle();
    }

    /// Terminates the walsender that serves `standby`.
    pub fn terminate_walsender(&mut self, server: &str, standby: &str) {
        let now = self.now;
        if let Some(walsender) = self.walsender(server, standby) {
            self.server_mut(server).terminate(now, walsender.pid);
        }
        self.run_until_idle();
    }

    /// Pauses or resumes WAL replay on a standby.
    pub fn pause_replay(&mut self, name: &str, paused: bool) {
        let now = self.now;
        self.server_mut(name).pause_replay(now, paused);
        self.run_until_idle();
    }
}

/// Clients.
impl Harness {
    fn next_ticket(&mut self) -> Ticket {
        self.last_ticket += 1;
        self.last_ticket
    }

    /// Returns the outcome of a request, or `None` while it is pending.
    pub fn outcome(&self, ticket: Ticket) -> Option<RequestOutcome> {
        self.outcomes.get(&ticket).cloned()
    }

    /// Opens a session.
    ///
    /// # Errors
    /// The server is not listening or does not accept connections.
    pub fn connect(&mut self, server: &str) -> Result<ClientSession, ServerError> {
        let now = self.now;
        let session = self.server_mut(server).connect(now, "client")?;
        Ok(ClientSession { server: server.to_owned(), session })
    }

    /// Sets a session's `synchronous_commit`.
    ///
    /// # Errors
    /// There is no such session.
    pub fn set_synchronous_commit(
        &mut self,
        client: &ClientSession,
        level: SynchronousCommit,
    ) -> Result<(), ServerError> {
        self.server_mut(&client.server).set_synchronous_commit(client.session, level)
    }

    /// Sets a session's own `default_transaction_read_only`.
    ///
    /// # Errors
    /// There is no such session.
    pub fn set_read_only(
        &mut self,
        client: &ClientSession,
        read_only: bool,
    ) -> Result<(), ServerError> {
        self.server_mut(&client.server).set_read_only(client.session, read_only)
    }

    /// Runs `INSERT` in the session's transaction.
    ///
    /// # Errors
    /// The session is read-only, busy or closed.
    pub fn insert(&mut self, client: &ClientSession, value: u64) -> Result<(), ServerError> {
        let now = self.now;
        let result = self.server_mut(&client.server).insert(now, client.session, value);
        self.run_until_idle();
        result
    }

    /// Runs `COMMIT`; see [`Harness::outcome`].
    ///
    /// # Errors
    /// The session is busy or closed.
    pub fn commit(&mut self, client: &ClientSession) -> Result<Ticket, ServerError> {
        let (now, ticket) = (self.now, self.next_ticket());
        self.server_mut(&client.server).commit(now, client.session, ticket)?;
        self.run_until_idle();
        Ok(ticket)
    }

    /// Runs `INSERT` and `COMMIT`; see [`Harness::outcome`].
    ///
    /// # Errors
    /// The session is read-only, busy or closed.
    pub fn write(&mut self, client: &ClientSession, value: u64) -> Result<Ticket, ServerError> {
        self.insert(client, value)?;
        self.commit(client)
    }

    /// Sends `INSERT` and `COMMIT` in one message. A stopped backend executes them when it
    /// continues; see [`Harness::outcome`].
    pub fn send(&mut self, client: &ClientSession, value: u64) -> Ticket {
        let (now, ticket) = (self.now, self.next_ticket());
        self.server_mut(&client.server).write(now, client.session, value, ticket);
        self.run_until_idle();
        ticket
    }

    /// Writes a row in a new session. Returns `None` if the commit is still pending.
    pub fn put(&mut self, server: &str, value: u64) -> Option<RequestOutcome> {
        let result = self.connect(server).and_then(|client| self.write(&client, value));
        match result {
            Ok(ticket) => self.outcome(ticket),
            Err(reason) => Some(RequestOutcome::Refused(reason)),
        }
    }

    /// Runs `pg_logical_emit_message(true, ...)` in a new session that does not wait for standbys.
    pub fn emit_local(&mut self, server: &str) -> Result<Lsn, ServerError> {
        let client = self.connect(server)?;
        self.set_synchronous_commit(&client, SynchronousCommit::Local)?;
        let (now, ticket) = (self.now, self.next_ticket());
        let lsn = self.server_mut(server).emit(now, client.session, ticket)?;
        self.run_until_idle();
        Ok(lsn)
    }

    /// `pg_cancel_backend`.
    pub fn cancel(&mut self, client: &ClientSession) {
        let now = self.now;
        self.server_mut(&client.server).cancel(now, client.session);
        self.run_until_idle();
    }

    /// `pg_terminate_backend`.
    pub fn terminate(&mut self, client: &ClientSession) {
        let now = self.now;
        self.server_mut(&client.server).terminate(now, client.session);
        self.run_until_idle();
    }

    /// Returns all rows visible to a new session.
    ///
    /// # Errors
    /// The server is not running or does not accept statements now.
    pub fn rows(&self, server: &str) -> Result<Vec<u64>, ServerError> {
        self.server(server).rows().map(|rows| rows.iter().collect())
    }

    /// Returns the contents of the server's status views.
    ///
    /// # Errors
    /// The server is not running or does not accept statements now.
    pub fn status(&self, server: &str) -> Result<SimStatus, ServerError> {
        self.server(server).status()
    }
}
