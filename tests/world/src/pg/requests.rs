//! External interface of a modeled server, for clients, other servers and the simulation driver.
//!
//! Each call immediately applies all effects that take no time. The rest becomes due later. See
//! [`Server::next_due`].

use quorate_types::{BootTime, Lsn, Timeline};

use super::data_dir::Slot;
use super::replication_protocol::{ReplicationHello, ReplicationMessage};
use super::server::{Server, ServerPhase};
use super::settings::{Settings, SynchronousCommit};
use super::startup::PromotionState;
use super::types::{ConnId, Pid, ServerError, Ticket};
use crate::check::RowSet;

type Result<T> = std::result::Result<T, ServerError>;

/// Sessions.
impl Server {
    /// Opens a session.
    ///
    /// # Errors
    /// The server is not running or is not accepting connections.
    pub fn connect(&mut self, now: BootTime, name: &str) -> Result<Pid> {
        if self.blocks_logins() {
            return Err(ServerError::Unresponsive);
        }
        self.with_running(now, |live| live.open_session(name))
            .unwrap_or(Err(ServerError::NotRunning))
    }

    /// Closes a session. A session that waits for standbys ends when its wait does.
    pub fn disconnect(&mut self, now: BootTime, session: Pid) {
        self.with_running(now, |live| live.disconnect(session));
    }

    /// Sets a session's `synchronous_commit`.
    ///
    /// # Errors
    /// There is no such session.
    pub fn set_synchronous_commit(&mut self, session: Pid, level: SynchronousCommit) -> Result<()> {
        self.session_mut(session).map(|s| s.synchronous_commit = level)
    }

    /// Sets a session's own `default_transaction_read_only`.
    ///
    /// # Errors
    /// There is no such session.
    pub fn set_read_only(&mut self, session: Pid, read_only: bool) -> Result<()> {
        self.session_mut(session).map(|s| s.read_only = Some(read_only))
    }

    fn session_mut(&mut self, session: Pid) -> Result<&mut super::session::BackendSession> {
        let run = self.run.as_mut().ok_or(ServerError::NotRunning)?;
        run.sessions.get_mut(&session).ok_or(ServerError::NoSession)
    }

    /// Runs `INSERT` in the session's transaction.
    ///
    /// # Errors
    /// The session is read-only, busy or gone.
    pub fn insert(&mut self, now: BootTime, session: Pid, value: u64) -> Result<()> {
        self.with_running(now, |live| live.insert(session, value))
            .unwrap_or(Err(ServerError::NotRunning))
    }

    /// Runs `COMMIT`. The result is an event with this ticket.
    ///
    /// # Errors
    /// The session is busy or gone. Nothing was done.
    pub fn commit(&mut self, now: BootTime, session: Pid, ticket: Ticket) -> Result<()> {
        self.with_running(now, |live| live.commit(session, ticket))
            .unwrap_or(Err(ServerError::NotRunning))
    }

    /// Runs `INSERT` and `COMMIT` as one message. Any result is reported by an event with this
    /// ticket. A suspended backend runs it when it resumes.
    pub fn write(&mut self, now: BootTime, session: Pid, value: u64, ticket: Ticket) {
        let sent = self.with_running(now, |live| live.write(session, value, ticket));
        if sent.is_none() {
            self.env.respond(ticket, super::types::RequestOutcome::Lost);
        }
    }

    /// `ROLLBACK`.
    ///
    /// # Errors
    /// The session is busy or gone.
    pub fn rollback(&mut self, now: BootTime, session: Pid) -> Result<()> {
        self.with_running(now, |live| live.rollback(session))
            .unwrap_or(Err(ServerError::NotRunning))
    }

    /// Runs `pg_logical_emit_message(true, ...)` in its own transaction, and returns the end LSN of
    /// its record. The result is an event with this ticket.
    ///
    /// # Errors
    /// The server is a standby, or the session is busy or gone.
    pub fn emit(&mut self, now: BootTime, session: Pid, ticket: Ticket) -> Result<Lsn> {
        self.with_running(now, |live| live.emit(session, ticket))
            .unwrap_or(Err(ServerError::NotRunning))
    }

    /// `pg_cancel_backend`. Returns whether there was such a session.
    pub fn cancel(&mut self, now: BootTime, session: Pid) -> bool {
        self.with_running(now, |live| live.cancel(session)).unwrap_or(false)
    }

    /// `pg_terminate_backend`, of a session or a walsender. Returns whether there was one.
    pub fn terminate(&mut self, now: BootTime, pid: Pid) -> bool {
        self.with_running(now, |live| live.terminate(pid) || live.terminate_sender(pid))
            .unwrap_or(false)
    }

    /// Runs `CHECKPOINT`, or a restartpoint on a standby. The result is an event with this ticket.
    ///
    /// # Errors
    /// The server is not running or is not accepting statements.
    pub fn checkpoint(&mut self, now: BootTime, ticket: Ticket) -> Result<()> {
        self.check_accepts_statements()?;
        self.with_running(now, |live| live.request_checkpoint(ticket))
            .ok_or(ServerError::NotRunning)
    }

    /// Checks that the server would respond to a statement.
    fn check_accepts_statements(&self) -> Result<()> {
        if self.stopped.all {
            return Err(ServerError::Unresponsive);
        }
        match self.run.as_ref().map(|r| &r.phase) {
            None => Err(ServerError::NotRunning),
            Some(ServerPhase::Starting { .. } | ServerPhase::Recovering) => {
                Err(ServerError::Starting)
            }
            Some(ServerPhase::Stopping(_)) => Err(ServerError::ShuttingDown),
            Some(ServerPhase::Standby | ServerPhase::Primary) => Ok(()),
        }
    }

    /// Returns all rows visible to a new transaction.
    ///
    /// # Errors
    /// The server is not running or is not accepting statements.
    pub fn rows(&self) -> Result<RowSet> {
        self.check_accepts_statements()?;
        let run = self.run.as_ref().ok_or(ServerError::NotRunning)?;
        let mut rows = run.pages.rows().clone();
        run.invisible_rows.values().flatten().for_each(|value| rows.remove(*value));
        Ok(rows)
    }

    /// Runs `pg_promote(false)`. An event with this ticket follows once the server is a primary.
    ///
    /// # Errors
    /// The server is not a standby or is not accepting statements.
    pub fn promote(&mut self, now: BootTime, ticket: Option<Ticket>) -> Result<()> {
        self.check_accepts_statements()?;
        self.signal_promotion(now, ticket)
    }

    /// Requests promotion with a signal, which needs no session.
    ///
    /// # Errors
    /// The server is not in recovery.
    pub fn signal_promotion(&mut self, now: BootTime, ticket: Option<Ticket>) -> Result<()> {
        self.with_running(now, |live| live.request_promotion(ticket))
            .unwrap_or(Err(ServerError::NotRunning))
    }

    /// Whether a promotion has written the history file of `wanted`, and recovery has not ended yet.
    pub fn is_promoting_to(&self, wanted: Timeline) -> bool {
        let startup = self.run.as_ref().and_then(|run| run.startup.as_ref());
        matches!(
            startup.and_then(|startup| startup.promotion.as_ref()),
            Some(PromotionState::Ending { timeline, .. }) if *timeline == wanted
        )
    }
}

/// Settings, replication slots, and manual interventions.
impl Server {
    /// Writes the configuration files. They are read at startup and by [`Server::reload`].
    pub fn write_conf(&mut self, conf: Settings) {
        if let Some(dir) = &mut self.dir {
            dir.conf = conf;
        }
    }

    /// `pg_reload_conf`. Returns before any process has read the files.
    pub fn reload(&mut self, now: BootTime) {
        let at = self.env.after(now, self.env.latencies.reload);
        if let Some(run) = self.run.as_mut().filter(|r| r.postmaster.alive) {
            run.postmaster.reload_at = Some(at);
        }
        self.tick(now);
    }

    /// `pg_create_physical_replication_slot`. With `reserve`, the slot retains WAL immediately.
    /// Otherwise it does from its first use.
    ///
    /// # Errors
    /// The slot exists, or the server is not accepting statements.
    pub fn create_slot(&mut self, name: &str, reserve: bool) -> Result<()> {
        self.check_accepts_statements()?;
        let (Some(dir), Some(run)) = (&mut self.dir, &self.run) else {
            return Err(ServerError::NotRunning);
        };
        if dir.slots.contains_key(name) {
            return Err(ServerError::Exists);
        }
        // A standby reserves from its last restartpoint, because replay never goes back further.
        let from = if run.startup.is_some() { dir.control.redo } else { run.wal.inserted() };
        let restart = reserve.then_some(from);
        let slot = Slot {
            restart_lsn: restart,
            saved_restart_lsn: restart,
            active_pid: None,
            temporary: false,
            holds_xmin: false,
        };
        dir.slots.insert(name.to_owned(), slot);
        Ok(())
    }

    /// `pg_drop_replication_slot`.
    ///
    /// # Errors
    /// The slot is missing or in use, or the server is not accepting statements.
    pub fn drop_slot(&mut self, name: &str) -> Result<()> {
        self.slot_mut(name)?;
        if let Some(dir) = &mut self.dir {
            dir.slots.remove(name);
        }
        Ok(())
    }

    /// `pg_replication_slot_advance`. Never moves backward or beyond the server's current LSN.
    ///
    /// # Errors
    /// The slot is missing or in use, or the server is not accepting statements.
    pub fn advance_slot(&mut self, name: &str, to: Lsn) -> Result<()> {
        let end = self.current_lsn();
        let slot = self.slot_mut(name)?;
        slot.restart_lsn = slot.restart_lsn.map(|restart| restart.max(to.min(end)));
        slot.saved_restart_lsn = slot.restart_lsn;
        Ok(())
    }

    /// Clears the xmin of an inactive slot, so that it no longer holds back vacuum.
    ///
    /// # Errors
    /// The slot is missing or in use, or the server is not accepting statements.
    pub fn clear_slot_xmin(&mut self, name: &str) -> Result<()> {
        self.slot_mut(name).map(|slot| slot.holds_xmin = false)
    }

    fn slot_mut(&mut self, name: &str) -> Result<&mut Slot> {
        self.check_accepts_statements()?;
        let dir = self.dir.as_mut().ok_or(ServerError::NotRunning)?;
        let slot = dir.slots.get_mut(name).ok_or(ServerError::Missing)?;
        if slot.active_pid.is_some() { Err(ServerError::InUse) } else { Ok(slot) }
    }

    /// Returns the flush LSN of a primary or the replay LSN of a standby.
    pub fn current_lsn(&self) -> Lsn {
        match &self.run {
            Some(run) => run.startup.as_ref().map_or(run.wal.flushed, |s| s.replay),
            None => Lsn(0),
        }
    }

    /// Sends SIGTERM to the walreceiver, which first completes its flush. Returns whether it is gone.
    pub fn stop_receiver(&mut self, now: BootTime) -> bool {
        let gone = self.with_running(now, |live| {
            if live.run.wal.flush.is_none() && !live.awaits_receiver() {
                live.terminate_receiver(true);
            }
            live.run.receiver.is_none()
        });
        gone.unwrap_or(true)
    }

    /// Pauses or resumes WAL replay.
    pub fn pause_replay(&mut self, now: BootTime, paused: bool) {
        self.with_running(now, |live| {
            if let Some(startup) = &mut live.run.startup {
                startup.paused = paused;
            }
        });
    }

    /// Blocks or unblocks the walsenders whose `application_name` matches `wanted`.
    pub fn set_senders_stuck(&mut self, now: BootTime, stuck: bool, wanted: impl Fn(&str) -> bool) {
        self.with_running(now, |live| {
            let senders = live.run.senders.values_mut();
            for sender in senders.filter(|s| wanted(&s.name)) {
                (sender.stuck, sender.stuck_mid_loop) = (stuck, stuck || sender.stuck_mid_loop);
            }
        });
    }

    /// Sets whether the running walsenders whose `application_name` matches `wanted` fail to read
    /// the configuration files.
    pub fn set_reloads_failing(
        &mut self,
        now: BootTime,
        fail: bool,
        wanted: impl Fn(&str) -> bool,
    ) {
        self.with_running(now, |live| {
            for sender in live.run.senders.values_mut().filter(|s| wanted(&s.name)) {
                sender.fails_reloads = fail;
            }
        });
    }

    /// Suspends (like SIGSTOP) or resumes one walsender or backend.
    pub fn freeze(&mut self, now: BootTime, pid: Pid, frozen: bool) {
        self.with_running(now, |live| {
            if let Some(sender) = live.run.senders.get_mut(&pid) {
                sender.stuck = frozen;
            } else {
                live.freeze_session(pid, frozen);
            }
        });
    }

    /// Writes a filler WAL record of this many bytes, modeling a bulk load.
    pub fn write_bulk_record(&mut self, now: BootTime, bytes: u64) {
        self.with_running(now, |live| {
            if live.run.startup.is_none() {
                let record = live.append(super::wal::RecordKind::Bulk { bytes });
                live.request_flush(record.end);
            }
        });
    }
}

/// Replication connections.
impl Server {
    /// Accepts an incoming replication connection. If nothing listens, the machine refuses it.
    ///
    /// # Errors
    /// Nothing listens, or the login gets no response.
    pub fn accept(&mut self, now: BootTime, conn: ConnId, hello: &ReplicationHello) -> Result<()> {
        if self.stopped.all || self.stopped.postmaster || self.blocks_logins() {
            return Err(ServerError::Unresponsive);
        }
        if !self.run.as_ref().is_some_and(|r| r.postmaster.alive) {
            return Err(ServerError::NotRunning);
        }
        self.with_running(now, |live| live.accept(conn, hello)).ok_or(ServerError::NotRunning)
    }

    /// Delivers a message. A suspended process receives it when it resumes.
    pub fn receive(&mut self, now: BootTime, conn: ConnId, message: ReplicationMessage) {
        if self.is_reader_suspended(conn) {
            self.inbox.push_back((conn, Some(message)));
            return;
        }
        self.with_running(now, |live| {
            let sender = live.run.senders.iter().find(|(_, s)| s.conn == conn).map(|(p, _)| *p);
            if let Some(pid) = sender {
                live.enqueue_sender_message(pid, message);
            } else if live.run.receiver.as_ref().is_some_and(|r| r.conn == conn) {
                live.handle_receiver_message(message);
            }
        });
    }

    /// Returns whether the process that owns this connection is suspended.
    fn is_reader_suspended(&self, conn: ConnId) -> bool {
        let receives = |run: &super::server::ServerProcesses| {
            run.receiver.as_ref().is_some_and(|receiver| receiver.conn == conn)
        };
        self.stopped.all || (self.stopped.receiver && self.run.as_ref().is_some_and(receives))
    }

    /// Returns whether a process owns this connection. If none does, the machine resets it.
    pub fn has_connection(&self, conn: ConnId) -> bool {
        let Some(run) = &self.run else { return false };
        run.senders.values().any(|s| s.conn == conn)
            || run.receiver.as_ref().is_some_and(|r| r.conn == conn)
    }

    /// Handles a connection closed by the peer or by the network.
    pub fn on_connection_closed(&mut self, now: BootTime, conn: ConnId) {
        if self.is_reader_suspended(conn) {
            self.inbox.push_back((conn, None));
            return;
        }
        self.with_running(now, |live| {
            let sender = live.run.senders.iter().find(|(_, s)| s.conn == conn).map(|(p, _)| *p);
            if let Some(pid) = sender {
                live.on_sender_disconnect(pid);
            } else if live.run.receiver.as_ref().is_some_and(|r| r.conn == conn) {
                live.terminate_receiver(false);
            }
        });
    }
}
