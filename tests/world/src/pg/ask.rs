//! External interface of a modeled server, for clients, other servers and the simulation driver.
//!
//! Each call immediately applies all effects that take no time. The rest becomes due later. See
//! [`Server::due`].

use quorate_types::{BootTime, Lsn};

use super::base::{Conn, Pid, Refused, Ticket};
use super::conf::{Level, Settings};
use super::directory::Slot;
use super::server::{Phase, Server};
use super::stream::{Hello, Wire};
use crate::check::Rows;

type Result<T> = std::result::Result<T, Refused>;

/// Sessions.
impl Server {
    /// Opens a session.
    ///
    /// # Errors
    /// The server is not running or is not accepting connections.
    pub fn connect(&mut self, now: BootTime, name: &str) -> Result<Pid> {
        self.with(now, |live| live.open_session(name)).unwrap_or(Err(Refused::NotRunning))
    }

    /// Closes a session. A session that waits for standbys ends when its wait does.
    pub fn disconnect(&mut self, now: BootTime, session: Pid) {
        self.with(now, |live| live.disconnect(session));
    }

    /// Sets a session's `synchronous_commit`.
    ///
    /// # Errors
    /// There is no such session.
    pub fn set_level(&mut self, session: Pid, level: Level) -> Result<()> {
        self.session_mut(session).map(|s| s.level = level)
    }

    /// Sets a session's own `default_transaction_read_only`.
    ///
    /// # Errors
    /// There is no such session.
    pub fn set_read_only(&mut self, session: Pid, read_only: bool) -> Result<()> {
        self.session_mut(session).map(|s| s.read_only = Some(read_only))
    }

    fn session_mut(&mut self, session: Pid) -> Result<&mut super::session::Session> {
        let run = self.run.as_mut().ok_or(Refused::NotRunning)?;
        run.sessions.get_mut(&session).ok_or(Refused::NoSession)
    }

    /// Runs `INSERT` in the session's transaction.
    ///
    /// # Errors
    /// The session is read-only, busy or gone.
    pub fn insert(&mut self, now: BootTime, session: Pid, value: u64) -> Result<()> {
        self.with(now, |live| live.insert(session, value)).unwrap_or(Err(Refused::NotRunning))
    }

    /// Runs `COMMIT`. The result is an event with this ticket.
    ///
    /// # Errors
    /// The session is busy or gone. Nothing was done.
    pub fn commit(&mut self, now: BootTime, session: Pid, ticket: Ticket) -> Result<()> {
        self.with(now, |live| live.commit(session, ticket)).unwrap_or(Err(Refused::NotRunning))
    }

    /// Runs `INSERT` and `COMMIT` as one message. Any result is reported by an event with this
    /// ticket. A suspended backend runs it when it resumes.
    pub fn write(&mut self, now: BootTime, session: Pid, value: u64, ticket: Ticket) {
        let sent = self.with(now, |live| live.write(session, value, ticket));
        if sent.is_none() {
            self.env.answer(ticket, super::base::Outcome::Lost);
        }
    }

    /// `ROLLBACK`.
    ///
    /// # Errors
    /// The session is busy or gone.
    pub fn rollback(&mut self, now: BootTime, session: Pid) -> Result<()> {
        self.with(now, |live| live.rollback(session)).unwrap_or(Err(Refused::NotRunning))
    }

    /// Runs `pg_logical_emit_message(true, ...)` in its own transaction, and returns the end LSN of
    /// its record. The result is an event with this ticket.
    ///
    /// # Errors
    /// The server is a standby, or the session is busy or gone.
    pub fn emit(&mut self, now: BootTime, session: Pid, ticket: Ticket) -> Result<Lsn> {
        self.with(now, |live| live.emit(session, ticket)).unwrap_or(Err(Refused::NotRunning))
    }

    /// `pg_cancel_backend`. Returns whether there was such a session.
    pub fn cancel(&mut self, now: BootTime, session: Pid) -> bool {
        self.with(now, |live| live.cancel(session)).unwrap_or(false)
    }

    /// `pg_terminate_backend`, of a session or a walsender. Returns whether there was one.
    pub fn terminate(&mut self, now: BootTime, pid: Pid) -> bool {
        self.with(now, |live| live.terminate(pid) || live.terminate_sender(pid)).unwrap_or(false)
    }

    /// Runs `CHECKPOINT`, or a restartpoint on a standby. The result is an event with this ticket.
    ///
    /// # Errors
    /// The server is not running or is not accepting statements.
    pub fn checkpoint(&mut self, now: BootTime, ticket: Ticket) -> Result<()> {
        self.open_for_statements()?;
        self.with(now, |live| live.ask_checkpoint(ticket)).ok_or(Refused::NotRunning)
    }

    /// Checks that the server would respond to a statement.
    fn open_for_statements(&self) -> Result<()> {
        if self.stopped.all {
            return Err(Refused::Silent);
        }
        match self.run.as_ref().map(|r| &r.phase) {
            None => Err(Refused::NotRunning),
            Some(Phase::Starting { .. } | Phase::Recovering) => Err(Refused::Starting),
            Some(Phase::Stopping(_)) => Err(Refused::ShuttingDown),
            Some(Phase::Standby | Phase::Primary) => Ok(()),
        }
    }

    /// Returns all rows visible to a new transaction.
    ///
    /// # Errors
    /// The server is not running or is not accepting statements.
    pub fn rows(&self) -> Result<Rows> {
        self.open_for_statements()?;
        let run = self.run.as_ref().ok_or(Refused::NotRunning)?;
        let mut rows = run.pages.rows().clone();
        run.hidden.values().flatten().for_each(|value| rows.remove(*value));
        Ok(rows)
    }

    /// Runs `pg_promote(false)`. An event with this ticket follows once the server is a primary.
    ///
    /// # Errors
    /// The server is not a standby or is not accepting statements.
    pub fn promote(&mut self, now: BootTime, ticket: Option<Ticket>) -> Result<()> {
        self.open_for_statements()?;
        self.signal_promotion(now, ticket)
    }

    /// Requests promotion with a signal, which needs no session.
    ///
    /// # Errors
    /// The server is not in recovery.
    pub fn signal_promotion(&mut self, now: BootTime, ticket: Option<Ticket>) -> Result<()> {
        self.with(now, |live| live.ask_promotion(ticket)).unwrap_or(Err(Refused::NotRunning))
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
        let at = self.env.after(now, self.env.pace.reload);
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
        self.open_for_statements()?;
        let (Some(dir), Some(run)) = (&mut self.dir, &self.run) else {
            return Err(Refused::NotRunning);
        };
        if dir.slots.contains_key(name) {
            return Err(Refused::Exists);
        }
        // A standby reserves from its last restartpoint, because replay never goes back further.
        let from = if run.startup.is_some() { dir.control.redo } else { run.log.inserted() };
        let restart = reserve.then_some(from);
        let slot =
            Slot { restart, saved: restart, active: None, temporary: false, holds_xmin: false };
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
        let end = self.position();
        let slot = self.slot_mut(name)?;
        slot.restart = slot.restart.map(|restart| restart.max(to.min(end)));
        slot.saved = slot.restart;
        Ok(())
    }

    /// Clears the xmin of an inactive slot, so that it no longer holds back vacuum.
    ///
    /// # Errors
    /// The slot is missing or in use, or the server is not accepting statements.
    pub fn release_slot(&mut self, name: &str) -> Result<()> {
        self.slot_mut(name).map(|slot| slot.holds_xmin = false)
    }

    fn slot_mut(&mut self, name: &str) -> Result<&mut Slot> {
        self.open_for_statements()?;
        let dir = self.dir.as_mut().ok_or(Refused::NotRunning)?;
        let slot = dir.slots.get_mut(name).ok_or(Refused::Missing)?;
        if slot.active.is_some() { Err(Refused::InUse) } else { Ok(slot) }
    }

    /// Returns the flush LSN of a primary or the replay LSN of a standby.
    pub fn position(&self) -> Lsn {
        match &self.run {
            Some(run) => run.startup.as_ref().map_or(run.log.flushed, |s| s.replay),
            None => Lsn(0),
        }
    }

    /// Pauses or resumes WAL replay.
    pub fn pause_replay(&mut self, now: BootTime, paused: bool) {
        self.with(now, |live| {
            if let Some(startup) = &mut live.run.startup {
                startup.paused = paused;
            }
        });
    }

    /// Blocks or unblocks the walsenders whose `application_name` matches `wanted`.
    pub fn stick_senders(&mut self, now: BootTime, stuck: bool, wanted: impl Fn(&str) -> bool) {
        self.with(now, |live| {
            let senders = live.run.senders.values_mut();
            for sender in senders.filter(|s| wanted(&s.name)) {
                (sender.stuck, sender.midway) = (stuck, stuck || sender.midway);
            }
        });
    }

    /// Suspends (like SIGSTOP) or resumes one walsender or backend.
    pub fn freeze(&mut self, now: BootTime, pid: Pid, frozen: bool) {
        self.with(now, |live| {
            if let Some(sender) = live.run.senders.get_mut(&pid) {
                sender.stuck = frozen;
            } else {
                live.freeze_session(pid, frozen);
            }
        });
    }

    /// Writes a filler WAL record of this many bytes, modeling a bulk load.
    pub fn bulk(&mut self, now: BootTime, bytes: u64) {
        self.with(now, |live| {
            if live.run.startup.is_none() {
                let record = live.append(super::wal::Kind::Bulk { bytes });
                live.want_flush(record.end);
            }
        });
    }
}

/// Replication connections.
impl Server {
    /// Accepts an incoming replication connection. If nothing listens, the machine refuses it.
    ///
    /// # Errors
    /// Nothing listens, or the postmaster does not respond.
    pub fn accept(&mut self, now: BootTime, conn: Conn, hello: &Hello) -> Result<()> {
        if self.stopped.all || self.stopped.postmaster {
            return Err(Refused::Silent);
        }
        if !self.run.as_ref().is_some_and(|r| r.postmaster.alive) {
            return Err(Refused::NotRunning);
        }
        self.with(now, |live| live.accept(conn, hello)).ok_or(Refused::NotRunning)
    }

    /// Delivers a message. A suspended process receives it when it resumes.
    pub fn receive(&mut self, now: BootTime, conn: Conn, wire: Wire) {
        if self.reads_nothing(conn) {
            self.inbox.push_back((conn, Some(wire)));
            return;
        }
        self.with(now, |live| {
            let sender = live.run.senders.iter().find(|(_, s)| s.conn == conn).map(|(p, _)| *p);
            if let Some(pid) = sender {
                live.sender_hears(pid, wire);
            } else if live.run.receiver.as_ref().is_some_and(|r| r.conn == conn) {
                live.receiver_hears(wire);
            }
        });
    }

    /// Returns whether the process that owns this connection is suspended.
    fn reads_nothing(&self, conn: Conn) -> bool {
        let receives = |run: &super::server::Run| {
            run.receiver.as_ref().is_some_and(|receiver| receiver.conn == conn)
        };
        self.stopped.all || (self.stopped.receiver && self.run.as_ref().is_some_and(receives))
    }

    /// Returns whether a process owns this connection. If none does, the machine resets it.
    pub fn knows(&self, conn: Conn) -> bool {
        let Some(run) = &self.run else { return false };
        run.senders.values().any(|s| s.conn == conn)
            || run.receiver.as_ref().is_some_and(|r| r.conn == conn)
    }

    /// Handles a connection closed by the peer or by the network.
    pub fn closed(&mut self, now: BootTime, conn: Conn) {
        if self.reads_nothing(conn) {
            self.inbox.push_back((conn, None));
            return;
        }
        self.with(now, |live| {
            let sender = live.run.senders.iter().find(|(_, s)| s.conn == conn).map(|(p, _)| *p);
            if let Some(pid) = sender {
                live.sender_loses(pid);
            } else if live.run.receiver.as_ref().is_some_and(|r| r.conn == conn) {
                live.end_receiver(false);
            }
        });
    }
}
