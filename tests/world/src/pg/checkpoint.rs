//! The checkpointer: checkpoints, restartpoints, and the flag that enables synchronous replication.

use std::sync::Arc;

use quorate_types::{BootTime, Lsn, Timeline};

use super::data_dir::{DbState, Pages};
use super::server::{RunningServer, ServerPhase};
use super::settings::Settings;
use super::types::{RequestOutcome, Ticket};
use super::wal::{RecordKind, WalRecord, segment_start};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CheckpointKind {
    /// A checkpoint, or a restartpoint on a standby.
    Online,
    /// The shutdown checkpoint.
    Shutdown,
}

/// A checkpoint in progress.
#[derive(Debug, Clone)]
pub(super) struct RunningCheckpoint {
    kind: CheckpointKind,
    redo: Lsn,
    until: BootTime,
    record: Option<WalRecord>,
    /// The pages as of `record`. The WAL of later changes may not be flushed with it.
    pages: Pages,
    tickets: Vec<Ticket>,
}

/// The checkpointer.
#[derive(Debug, Clone)]
pub(super) struct Checkpointer {
    pub conf: Arc<Settings>,
    pub reload_at: Option<BootTime>,
    pub running: Option<RunningCheckpoint>,
    /// Requests that wait for the next checkpoint.
    pub waiting: Vec<Ticket>,
    pub next_at: BootTime,
}

impl Checkpointer {
    pub(super) fn next_due(&self) -> Option<BootTime> {
        let running = self.running.as_ref().filter(|d| d.record.is_none()).map(|d| d.until);
        let next = self.running.is_none().then_some(self.next_at);
        [running, next, self.reload_at].into_iter().flatten().min()
    }

    /// Returns all requests that wait for a checkpoint.
    pub(super) fn tickets(&self) -> impl Iterator<Item = Ticket> {
        let running = self.running.iter().flat_map(|d| d.tickets.iter());
        running.chain(&self.waiting).copied()
    }
}

impl RunningServer<'_> {
    /// Starts a checkpoint unless one is in progress. A requested checkpoint is fast, and any other
    /// is spread.
    pub(super) fn begin_checkpoint(&mut self, kind: CheckpointKind, fast: bool) {
        let span = match (kind, fast) {
            (CheckpointKind::Shutdown, _) => self.env.latencies.stop,
            (CheckpointKind::Online, true) => self.env.latencies.checkpoint,
            (CheckpointKind::Online, false) => self.env.latencies.spread,
        };
        let until = self.env.after(self.now, span);
        let redo = self.run.wal.inserted();
        let checkpointer = &mut self.run.checkpointer;
        checkpointer.next_at = self.now.plus(checkpointer.conf.checkpoint_timeout);
        let tickets = match checkpointer.running.take() {
            // A shutdown does not wait for a checkpoint in progress.
            Some(running) if kind == CheckpointKind::Shutdown => running.tickets,
            Some(running) => {
                checkpointer.running = Some(running);
                return;
            }
            None => Vec::new(),
        };
        checkpointer.running = Some(RunningCheckpoint {
            kind,
            redo,
            until,
            record: None,
            pages: Pages::default(),
            tickets,
        });
    }

    /// Handles `CHECKPOINT`, which waits for a checkpoint that starts after the request. A spread
    /// checkpoint in progress is sped up.
    pub(super) fn request_checkpoint(&mut self, ticket: Ticket) {
        if self.run.checkpointer.running.is_none() {
            self.begin_checkpoint(CheckpointKind::Online, true);
            if let Some(running) = &mut self.run.checkpointer.running {
                running.tickets.push(ticket);
            }
            return;
        }
        let soon = self.env.after(self.now, self.env.latencies.checkpoint);
        self.run.checkpointer.waiting.push(ticket);
        if let Some(running) = &mut self.run.checkpointer.running {
            running.until = running.until.min(soon);
        }
    }

    /// Advances the checkpointer. Returns whether it did anything.
    pub(super) fn step_checkpointer(&mut self) -> bool {
        let now = self.now;
        let primary = self.run.startup.is_none();
        let checkpointer = &mut self.run.checkpointer;
        if checkpointer.reload_at.is_some_and(|at| at <= now) {
            checkpointer.reload_at = None;
            checkpointer.conf = self.run.postmaster.conf.clone();
            self.update_sync_standbys_defined();
            return true;
        }
        let Some(running) = &mut checkpointer.running else {
            if checkpointer.next_at > now {
                return false;
            }
            checkpointer.next_at = now.plus(checkpointer.conf.checkpoint_timeout);
            self.begin_checkpoint(CheckpointKind::Online, false);
            return true;
        };
        match running.record {
            None if running.until > now => false,
            None if !primary => {
                self.finish_restartpoint();
                true
            }
            None => {
                let (kind, redo) = (running.kind, running.redo);
                let shutdown = kind == CheckpointKind::Shutdown;
                if shutdown {
                    self.dir.control.state = DbState::ShuttingDown;
                } else if self.run.has_catalog_lock {
                    self.append(RecordKind::CatalogLock);
                } else {
                    self.append(RecordKind::Message);
                }
                let redo = if shutdown { self.run.wal.inserted() } else { redo };
                let next_xid = self.run.pages.next_xid();
                let record = self.append(RecordKind::Checkpoint { redo, shutdown, next_xid });
                if let Some(running) = &mut self.run.checkpointer.running {
                    running.record = Some(record);
                    running.pages = self.run.pages.clone();
                    running.redo = redo;
                }
                self.request_flush(record.end);
                true
            }
            Some(record) if record.end <= self.run.wal.flushed => {
                self.finish_checkpoint(record);
                true
            }
            Some(_) => false,
        }
    }

    fn finish_checkpoint(&mut self, record: WalRecord) {
        let Some(running) = self.run.checkpointer.running.take() else { return };
        self.save_persisted_files();
        let control = &mut self.dir.control;
        control.checkpoint = record.start;
        control.redo = running.redo;
        control.timeline = record.timeline;
        (control.min_recovery, control.min_recovery_timeline) = (Lsn(0), Timeline(0));
        if running.kind == CheckpointKind::Shutdown {
            control.state = DbState::ShutDown;
        }
        let keep = self.run.postmaster.conf.wal_keep;
        self.flush_pages(running.pages.clone(), running.redo, record.end, keep);
        self.checkpoint_done(running);
    }

    /// Completes a restartpoint, so that recovery can start at the last replayed checkpoint
    /// (`CreateRestartPoint`).
    fn finish_restartpoint(&mut self) {
        let Some(running) = self.run.checkpointer.running.take() else { return };
        let Some(startup) = &self.run.startup else { return };
        let (checkpoint, replay, timeline) =
            (startup.checkpoint, startup.replay, startup.replay_timeline);
        let archive = startup.in_archive_recovery;
        self.save_persisted_files();
        let control = &mut self.dir.control;
        if archive {
            if control.min_recovery < replay {
                (control.min_recovery, control.min_recovery_timeline) = (replay, timeline);
            }
            if running.kind == CheckpointKind::Shutdown {
                control.state = DbState::ShutDownInRecovery;
            }
            if let Some(last) = checkpoint.filter(|c| c.redo > control.redo) {
                control.checkpoint = last.start;
                control.redo = last.redo;
                control.timeline = last.timeline;
                let keep = self.run.postmaster.conf.wal_keep;
                self.flush_pages(self.run.pages.clone(), last.redo, replay, keep);
            }
        }
        self.checkpoint_done(running);
    }

    /// Flushes all changed pages and removes WAL that is no longer needed.
    fn flush_pages(&mut self, pages: Pages, redo: Lsn, end: Lsn, keep: u64) {
        self.dir.pages = pages;
        let mut oldest = redo.min(Lsn(end.0.saturating_sub(keep)));
        for slot in self.dir.slots.values_mut() {
            slot.saved_restart_lsn = slot.restart_lsn;
            oldest = slot.restart_lsn.map_or(oldest, |restart| oldest.min(restart));
        }
        self.dir.wal.remove_before(segment_start(oldest));
    }

    fn checkpoint_done(&mut self, running: RunningCheckpoint) {
        for ticket in running.tickets {
            self.env.respond(ticket, RequestOutcome::Acknowledged);
        }
        if running.kind == CheckpointKind::Shutdown {
            if let ServerPhase::Stopping(stopping) = &mut self.run.phase {
                stopping.checkpointed = true;
            }
            return;
        }
        let waiting = std::mem::take(&mut self.run.checkpointer.waiting);
        if !waiting.is_empty() {
            self.begin_checkpoint(CheckpointKind::Online, true);
            if let Some(running) = &mut self.run.checkpointer.running {
                running.tickets = waiting;
            }
        }
    }

    /// Enables or disables waiting for standbys according to the settings that the checkpointer
    /// last read.
    pub(super) fn update_sync_standbys_defined(&mut self) {
        let defined = self.run.checkpointer.conf.synchronous.is_some();
        for session in self.run.sync.set_standbys_defined(defined) {
            self.complete_commit(session);
        }
    }
}
