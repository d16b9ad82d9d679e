//! Client sessions of a simulated server, each served by one backend.

use std::sync::Arc;

use quorate_types::{BootTime, Lsn};

use super::server::{RunningServer, ServerPhase};
use super::settings::{Settings, SynchronousCommit};
use super::syncrep::WaitMode;
use super::types::{Pid, RequestOutcome, ServerError, ServerEvent, Ticket};
use super::wal::{RecordKind, Xid};

/// Current activity of a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackendState {
    /// Waiting for a command from its client.
    Idle,
    /// Has written a commit record and waits for the local flush.
    Flushing {
        /// The request to answer.
        ticket: Ticket,
        xid: Option<Xid>,
        /// End LSN of the commit record.
        end: Lsn,
    },
    /// Waiting for synchronous standbys.
    Waiting {
        /// The request to answer.
        ticket: Ticket,
        xid: Option<Xid>,
        /// LSN that the standbys must acknowledge.
        lsn: Lsn,
    },
}

/// A client session and its backend.
#[derive(Debug, Clone)]
pub struct BackendSession {
    /// The client's `application_name`.
    pub name: String,
    pub started_at: BootTime,
    /// Settings as of this backend's last reload.
    pub conf: Arc<Settings>,
    pub synchronous_commit: SynchronousCommit,
    /// Session-level `default_transaction_read_only`, if set.
    pub read_only: Option<bool>,
    pub state: BackendState,
    /// Whether the backend is stopped, as by SIGSTOP.
    pub frozen: bool,
    /// Write request that arrived while the backend was stopped.
    pending_write: Option<(u64, Ticket)>,
    /// Whether the postmaster was already dead when that request arrived. The backend then notices
    /// the death first.
    sent_after_postmaster_death: bool,
    /// Whether a cancel request arrived while the backend was stopped.
    cancel_requested: bool,
    /// Whether its wait was released without the backend having noticed yet.
    woken: bool,
    xid: Option<Xid>,
    terminate_requested: bool,
    pub(super) reload_at: Option<BootTime>,
    pub(super) orphan_exit_at: Option<BootTime>,
}

impl BackendSession {
    pub(super) fn next_due(&self) -> Option<BootTime> {
        if self.frozen {
            return None;
        }
        [self.reload_at, self.orphan_exit_at].into_iter().flatten().min()
    }

    pub(super) fn ticket(&self) -> Option<Ticket> {
        match self.state {
            BackendState::Idle => self.pending_write.map(|(_, ticket)| ticket),
            BackendState::Flushing { ticket, .. } | BackendState::Waiting { ticket, .. } => {
                Some(ticket)
            }
        }
    }
}

impl RunningServer<'_> {
    /// Opens a client session. On a standby it is read-only.
    pub(super) fn open_session(&mut self, name: &str) -> Result<Pid, ServerError> {
        if self.stopped_processes().postmaster || self.stopped_processes().all {
            return Err(ServerError::Unresponsive);
        }
        if !self.run.postmaster.alive {
            return Err(ServerError::NotRunning);
        }
        match &self.run.phase {
            ServerPhase::Starting { .. } | ServerPhase::Recovering => {
                return Err(ServerError::Starting);
            }
            ServerPhase::Stopping(_) => return Err(ServerError::ShuttingDown),
            ServerPhase::Standby | ServerPhase::Primary => {}
        }
        let pid = self.env.next_pid();
        let session = BackendSession {
            name: name.to_owned(),
            started_at: self.now,
            conf: self.run.postmaster.conf.clone(),
            synchronous_commit: SynchronousCommit::default(),
            read_only: None,
            state: BackendState::Idle,
            frozen: false,
            pending_write: None,
            sent_after_postmaster_death: false,
            cancel_requested: false,
            woken: false,
            xid: None,
            terminate_requested: false,
            reload_at: None,
            orphan_exit_at: None,
        };
        self.run.sessions.insert(pid, session);
        Ok(pid)
    }

    fn idle_session(&mut self, pid: Pid) -> Result<&mut BackendSession, ServerError> {
        if self.stopped_processes().all {
            return Err(ServerError::Unresponsive);
        }
        let session = self.run.sessions.get_mut(&pid).ok_or(ServerError::NoSession)?;
        if session.state == BackendState::Idle { Ok(session) } else { Err(ServerError::Busy) }
    }

    /// Runs `INSERT`, starting a transaction if none is open.
    pub(super) fn insert(&mut self, pid: Pid, value: u64) -> Result<(), ServerError> {
        let recovering = self.run.startup.is_some();
        let next = self.run.pages.next_xid();
        let session = self.idle_session(pid)?;
        let read_only = session.read_only.unwrap_or(session.conf.read_only);
        if recovering || (session.xid.is_none() && read_only) {
            return Err(ServerError::ReadOnly);
        }
        let xid = *session.xid.get_or_insert(next);
        self.append(RecordKind::Insert { xid, value });
        Ok(())
    }

    /// `ROLLBACK`.
    pub(super) fn rollback(&mut self, pid: Pid) -> Result<(), ServerError> {
        if let Some(xid) = self.idle_session(pid)?.xid.take() {
            self.append(RecordKind::Abort { xid });
        }
        Ok(())
    }

    /// Runs `COMMIT`. The outcome is reported later under `ticket`.
    pub(super) fn commit(&mut self, pid: Pid, ticket: Ticket) -> Result<(), ServerError> {
        let session = self.idle_session(pid)?;
        let level = session.synchronous_commit;
        let Some(xid) = session.xid.take() else {
            self.env.respond(ticket, RequestOutcome::Acknowledged);
            return Ok(());
        };
        let values = self.run.pages.uncommitted(xid).to_vec();
        let record = self.append(RecordKind::Commit { xid });
        if level == SynchronousCommit::Off {
            self.env.respond(ticket, RequestOutcome::Acknowledged);
            return Ok(());
        }
        self.run.invisible_rows.insert(xid, values);
        self.flush_then_wait(pid, ticket, Some(xid), record.end);
        Ok(())
    }

    /// Runs `pg_logical_emit_message(true, ...)`: a commit without rows, whose outcome is reported
    /// under `ticket`. Returns its end LSN.
    pub(super) fn emit(&mut self, pid: Pid, ticket: Ticket) -> Result<Lsn, ServerError> {
        if self.run.startup.is_some() {
            return Err(ServerError::ReadOnly);
        }
        self.idle_session(pid)?;
        let end = self.append(RecordKind::Message).end;
        self.flush_then_wait(pid, ticket, None, end);
        Ok(end)
    }

    fn flush_then_wait(&mut self, pid: Pid, ticket: Ticket, xid: Option<Xid>, end: Lsn) {
        if let Some(session) = self.run.sessions.get_mut(&pid) {
            session.state = BackendState::Flushing { ticket, xid, end };
        }
        self.request_flush(end);
    }

    /// Moves sessions whose commits are now flushed on to waiting for standbys.
    pub(super) fn on_commits_flushed(&mut self) {
        let flushed = self.run.wal.flushed;
        let ready = |(pid, s): (&Pid, &BackendSession)| match s.state {
            _ if s.frozen => None,
            BackendState::Flushing { ticket, xid, end } if end <= flushed => {
                Some((*pid, ticket, xid, end, s.synchronous_commit))
            }
            _ => None,
        };
        let ready: Vec<_> = self.run.sessions.iter().filter_map(ready).collect();
        for (pid, ticket, xid, lsn, level) in ready {
            let waits = WaitMode::from_level(level)
                .is_some_and(|mode| self.run.sync.enqueue(pid, lsn, mode));
            let Some(session) = self.run.sessions.get_mut(&pid) else { continue };
            session.state = BackendState::Waiting { ticket, xid, lsn };
            if !waits {
                self.complete_commit(pid);
            } else if session.terminate_requested {
                self.abort_sync_wait(pid);
                self.close_session(pid);
            }
        }
    }

    /// `INSERT` and `COMMIT`.
    pub(super) fn write(&mut self, pid: Pid, value: u64, ticket: Ticket) {
        match self.run.sessions.get_mut(&pid) {
            None => return self.env.respond(ticket, RequestOutcome::Lost),
            Some(session) if session.frozen => {
                session.pending_write = Some((value, ticket));
                session.sent_after_postmaster_death = !self.run.postmaster.alive;
                return;
            }
            Some(_) => {}
        }
        let result = self.insert(pid, value).and_then(|()| self.commit(pid, ticket));
        if let Err(reason) = result {
            self.env.respond(ticket, RequestOutcome::Refused(reason));
        }
    }

    /// Stops or continues a backend. On continuing, it first notices a release, then a cancel or
    /// terminate request. It executes a write that arrived meanwhile even if the postmaster has
    /// died since, because it notices that only when it waits.
    pub(super) fn freeze_session(&mut self, pid: Pid, frozen: bool) {
        let Some(session) = self.run.sessions.get_mut(&pid) else { return };
        session.frozen = frozen;
        if frozen {
            return;
        }
        let sent = session.pending_write.take();
        let late = std::mem::take(&mut session.sent_after_postmaster_death);
        let canceled = std::mem::take(&mut session.cancel_requested);
        if std::mem::take(&mut session.woken) {
            self.complete_commit(pid);
        } else if canceled {
            self.cancel(pid);
        }
        if self.run.sessions.get(&pid).is_some_and(|s| s.terminate_requested) {
            self.terminate(pid);
        }
        match sent {
            Some((_, ticket)) if late => {
                self.env.respond(ticket, RequestOutcome::Lost);
                self.close_session(pid);
            }
            Some((value, ticket)) => self.write(pid, value, ticket),
            None => {}
        }
    }

    /// Completes a waiting commit: makes it visible and acknowledges it to the client.
    pub(super) fn complete_commit(&mut self, pid: Pid) {
        let Some(session) = self.run.sessions.get_mut(&pid) else { return };
        if session.frozen {
            session.woken = true;
            return;
        }
        if let BackendState::Waiting { ticket, xid, .. } = session.state {
            session.state = BackendState::Idle;
            let ended = session.terminate_requested;
            if let Some(xid) = xid {
                self.run.invisible_rows.remove(&xid);
            }
            self.env.respond(ticket, RequestOutcome::Acknowledged);
            if ended {
                self.close_session(pid);
            }
        }
    }

    /// Aborts the wait for standbys. The commit becomes visible locally, whether or not any standby
    /// has it.
    fn abort_sync_wait(&mut self, pid: Pid) {
        self.run.sync.dequeue(pid);
        let Some(session) = self.run.sessions.get(&pid) else { return };
        if let BackendState::Waiting { xid: Some(xid), .. }
        | BackendState::Flushing { xid: Some(xid), .. } = session.state
            && let Some(rows) = self.run.invisible_rows.remove(&xid)
        {
            self.env.events.push(ServerEvent::SyncWaitCanceled { rows });
        }
    }

    /// `pg_cancel_backend`: a commit that waits for standbys succeeds with a warning.
    pub(super) fn cancel(&mut self, pid: Pid) -> bool {
        let Some(session) = self.run.sessions.get_mut(&pid) else { return false };
        if session.frozen {
            session.cancel_requested = true;
            return true;
        }
        let BackendState::Waiting { ticket, .. } = session.state else { return true };
        self.abort_sync_wait(pid);
        if let Some(session) = self.run.sessions.get_mut(&pid) {
            session.state = BackendState::Idle;
        }
        self.env.respond(ticket, RequestOutcome::AckedWithWarning);
        true
    }

    /// `pg_terminate_backend`: WAL that the backend has written remains.
    pub(super) fn terminate(&mut self, pid: Pid) -> bool {
        let Some(session) = self.run.sessions.get_mut(&pid) else { return false };
        match session.state {
            _ if session.frozen => session.terminate_requested = true,
            BackendState::Idle => self.close_session(pid),
            // A flush is not interrupted.
            BackendState::Flushing { .. } => session.terminate_requested = true,
            BackendState::Waiting { .. } => {
                self.abort_sync_wait(pid);
                self.close_session(pid);
            }
        }
        true
    }

    /// Closes a session from the server side. An open transaction is aborted, and a pending request
    /// gets no reply.
    pub(super) fn close_session(&mut self, pid: Pid) {
        let Some(session) = self.run.sessions.remove(&pid) else { return };
        if let Some(xid) = session.xid {
            self.append(RecordKind::Abort { xid });
        }
        if let Some(ticket) = session.ticket() {
            self.env.respond(ticket, RequestOutcome::Lost);
        }
        self.env.events.push(ServerEvent::SessionEnded { session: pid });
    }

    /// Handles a client's disconnect.
    pub(super) fn disconnect(&mut self, pid: Pid) {
        // A backend that waits for standbys does not notice that its client has gone.
        let waits = self.run.sessions.get(&pid).is_some_and(|s| s.state != BackendState::Idle);
        if !waits {
            self.close_session(pid);
        } else if let Some(session) = self.run.sessions.get_mut(&pid) {
            session.terminate_requested = true;
        }
    }

    /// Runs one step of a backend. Returns whether it made progress.
    pub(super) fn step_session(&mut self, pid: Pid) -> bool {
        let now = self.now;
        let flushed = self.run.wal.flushed;
        let Some(session) = self.run.sessions.get_mut(&pid) else { return false };
        if session.frozen {
            return false;
        }
        let flushing = matches!(session.state, BackendState::Flushing { end, .. } if end > flushed);
        let waits = matches!(session.state, BackendState::Waiting { .. });
        if matches!(session.state, BackendState::Flushing { .. }) && !flushing {
            self.on_commits_flushed();
            return true;
        }
        let orphan = session.orphan_exit_at.is_some_and(|at| at <= now || waits);
        if orphan && !flushing {
            // The backend notices that the postmaster has died.
            self.abort_sync_wait(pid);
            self.close_session(pid);
            return true;
        }
        if session.reload_at.is_some_and(|at| at <= now) {
            session.reload_at = None;
            session.conf = self.run.postmaster.conf.clone();
            return true;
        }
        false
    }
}
