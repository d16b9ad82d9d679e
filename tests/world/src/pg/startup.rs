//! The startup process: crash and archive recovery (PostgreSQL's xlogrecovery.c and xlog.c).
//!
//! Replays local WAL, streams from a primary, looks for newer timelines, and ends recovery on
//! promotion.

use std::collections::VecDeque;

use quorate_types::{BootTime, Lsn, Timeline};

use super::catalog_lock;
use super::checkpoint::CheckpointKind;
use super::data_dir::DbState;
use super::replay_wait::ReplayWait;
use super::server::{RunningServer, ServerPhase};
use super::timeline_history::TimelineHistory;
use super::types::{ServerError, Ticket};
use super::wal::{RecordKind, SEGMENT_SIZE, WalRecord, segment_start};

/// Where the startup process reads WAL from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WalSource {
    /// From `pg_wal`.
    Local,
    /// From a walreceiver.
    Stream,
    /// No WAL was found; sleeping before a retry (`RecoveryRetrieveRetryInterval`).
    Sleeping { until: BootTime },
}

/// Progress of a promotion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PromotionState {
    Requested,
    /// Recovery has ended and the new timeline's history file is written. The server opens at `at`.
    Ending {
        at: BootTime,
        timeline: Timeline,
    },
}

/// The last replayed checkpoint, from which a restartpoint can be made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ReplayedCheckpoint {
    pub start: Lsn,
    pub redo: Lsn,
    pub timeline: Timeline,
}

/// State of the startup process.
#[derive(Debug, Clone)]
pub struct StartupProcess {
    /// Recovery target timeline (`recoveryTargetTLI`).
    pub target: Timeline,
    /// Timeline of the last replayed record.
    pub replay_timeline: Timeline,
    /// LSN up to which WAL is replayed.
    pub replay: Lsn,
    /// The last record replayed.
    pub last: Option<WalRecord>,
    /// Whether recovery has reached a consistent state, so that queries may run.
    pub consistent: bool,
    pub source: WalSource,
    /// Whether replay is paused by `pg_wal_replay_pause`.
    pub paused: bool,
    /// The current record's wait, and its deadline.
    pub(super) wait: Option<(ReplayWait, BootTime)>,
    /// Start of the last record that had to wait.
    pub(super) awaited_record: Option<Lsn>,
    /// Whether to report the replay LSN once replay has caught up (`WalRcvForceReply`). PostgreSQL
    /// always does. To save messages, the model does only after a wait or a record of the agent.
    is_reply_due: bool,
    /// Whether a query on this standby keeps the table locked.
    pub(super) has_long_query: bool,
    /// The replay LSN at which a changed upstream takes effect (`pendingWalRcvRestart`).
    restart_receiver_at: Option<Lsn>,
    pub(super) standby: bool,
    /// Whether it is in archive recovery. A standby may start in crash recovery.
    pub(super) in_archive_recovery: bool,
    pub(super) expected_history: TimelineHistory,
    pub(super) checkpoint: Option<ReplayedCheckpoint>,
    pub(super) promotion: Option<PromotionState>,
    pub(super) promote_ticket: Option<Ticket>,
    /// Flushed WAL awaiting replay: when it is due, and up to which LSN.
    replay_queue: VecDeque<(BootTime, Lsn)>,
    pub(super) conf_reload_at: Option<BootTime>,
}

impl StartupProcess {
    pub(super) fn next_due(&self) -> Option<BootTime> {
        if let Some(PromotionState::Ending { at, .. }) = self.promotion {
            return Some(at);
        }
        if let Some((_, until)) = self.wait {
            return Some(until);
        }
        let sleep = match self.source {
            // While paused it could not replay anything, so it does not wake up.
            WalSource::Sleeping { until } if !self.paused || self.promotion.is_some() => {
                Some(until)
            }
            _ => None,
        };
        let arrival = self.replay_queue.front().filter(|_| !self.paused).map(|(at, _)| *at);
        [sleep, arrival, self.conf_reload_at].into_iter().flatten().min()
    }
}

impl RunningServer<'_> {
    /// Starts recovery. An error terminates the server.
    pub(super) fn begin_recovery(&mut self) -> Result<(), String> {
        if let Some(reason) = self.env.disk.write_error() {
            return Err(format!("FATAL: could not write lock file \"postmaster.pid\": {reason}"));
        }
        if let Some(reason) = &self.dir.corruption {
            return Err(format!("PANIC: the directory is no whole one: {reason}"));
        }
        let standby = self.dir.standby_signal;
        let label = self.dir.label;
        let control = &self.dir.control;
        let control_timeline = control.newest_timeline();
        let target =
            if standby { self.dir.histories.newest(control_timeline) } else { control_timeline };
        let expected = self.dir.histories.history_of(target);
        let (checkpoint, redo, timeline) = match label {
            Some(label) => (label.checkpoint, label.redo, label.timeline),
            None => (control.checkpoint, control.redo, control.timeline),
        };
        if expected.timeline_of(checkpoint) != timeline {
            let switch_point = expected.switch_point(timeline).map(|(at, _)| at);
            return Err(format!(
                "FATAL: requested timeline {target} is not a child of this server's history: latest \
                 checkpoint is at {checkpoint} on timeline {timeline}, which the requested timeline \
                 left at {switch_point:?}"
            ));
        }
        let record = self.dir.wal.read(&expected, Timeline(0), checkpoint).copied();
        let Some(record) = record.filter(|r| matches!(r.kind, RecordKind::Checkpoint { .. }))
        else {
            return Err("PANIC: could not locate a valid checkpoint record".to_owned());
        };
        let (min, min_timeline) = (control.min_recovery, control.min_recovery_timeline);
        if label.is_none() && min > Lsn(0) && expected.timeline_of(Lsn(min.0 - 1)) != min_timeline {
            return Err(format!(
                "FATAL: requested timeline {target} does not contain minimum recovery point {min} \
                 on timeline {min_timeline}"
            ));
        }
        let needs = min > Lsn(0) || control.backup_start > Lsn(0);
        let archive = label.is_some() || (standby && (needs || control.state == DbState::ShutDown));
        let control = &mut self.dir.control;
        (control.checkpoint, control.redo, control.timeline) = (checkpoint, redo, timeline);
        control.state = if archive { DbState::InArchiveRecovery } else { DbState::InCrashRecovery };
        if let Some(label) = self.dir.label.take() {
            control.backup_start = label.redo;
            control.backup_end = if label.end_by_record { Lsn(0) } else { control.min_recovery };
        }
        if archive && control.min_recovery < redo {
            (control.min_recovery, control.min_recovery_timeline) = (redo, timeline);
        }
        self.run.pages = self.dir.pages.clone();
        self.run.pages.apply(record.kind);
        let shutdown = redo == checkpoint;
        self.run.startup = Some(StartupProcess {
            target,
            replay_timeline: timeline,
            replay: if shutdown { record.end } else { redo },
            last: shutdown.then_some(record),
            consistent: false,
            source: WalSource::Local,
            paused: false,
            is_reply_due: false,
            wait: None,
            awaited_record: None,
            has_long_query: false,
            restart_receiver_at: None,
            standby,
            in_archive_recovery: archive,
            expected_history: expected,
            checkpoint: None,
            promotion: None,
            promote_ticket: None,
            replay_queue: VecDeque::new(),
            conf_reload_at: None,
        });
        self.replay_local()?;
        if !standby {
            return self.open_after_crash();
        }
        self.find_wal_end();
        Ok(())
    }

    /// Sets the end of WAL to where replay ends. Anything after it in `pg_wal` is invalid and will
    /// be overwritten.
    fn find_wal_end(&mut self) {
        let Some(startup) = &self.run.startup else { return };
        let (mut timeline, mut end, mut last) =
            (startup.replay_timeline, startup.replay, startup.last);
        while let Some(record) = self.record_after(last, end) {
            (timeline, end, last) = (record.timeline, record.end, Some(record));
        }
        let wal = &mut self.run.wal;
        wal.timeline = timeline;
        wal.end_found = true;
        (wal.written, wal.flushed) = (end, end);
        self.mark_persisted_wal_end(timeline, end);
    }

    /// Finishes crash recovery of a server without `standby.signal`. It opens on its old timeline
    /// with every commit that it finds, whether or not a standby acknowledged it.
    fn open_after_crash(&mut self) -> Result<(), String> {
        self.check_wal_reaches_consistency()?;
        let Some(startup) = self.run.startup.take() else { return Ok(()) };
        self.begin_writing_wal(startup.last, startup.replay_timeline, startup.replay);
        self.run.pages.discard_uncommitted();
        self.dir.control.state = DbState::InProduction;
        // Until the checkpoint, only the minimum recovery point may name a promotion's timeline.
        self.run.phase = ServerPhase::Primary;
        self.begin_checkpoint(CheckpointKind::Online, true);
        Ok(())
    }

    /// Makes this server the writer of WAL, continuing after `last`.
    fn begin_writing_wal(&mut self, last: Option<WalRecord>, timeline: Timeline, end: Lsn) {
        self.dir.wal.truncate(timeline, end);
        self.run.has_catalog_lock = false;
        let wal = &mut self.run.wal;
        wal.timeline = timeline;
        wal.last = last;
        wal.end_found = true;
        (wal.written, wal.flushed) = (end, end);
        (wal.flush_requested, wal.flush) = (end, None);
        self.mark_persisted_wal_end(timeline, end);
    }

    fn check_wal_reaches_consistency(&self) -> Result<(), String> {
        let Some(startup) = &self.run.startup else { return Ok(()) };
        let control = &self.dir.control;
        if control.backup_start > Lsn(0) {
            return Err("FATAL: WAL ends before end of online backup".to_owned());
        }
        if startup.standby && startup.in_archive_recovery && startup.replay < control.min_recovery {
            return Err("FATAL: WAL ends before consistent recovery point".to_owned());
        }
        Ok(())
    }

    /// Replays the WAL in `pg_wal`, then switches to archive recovery if this is a standby.
    fn replay_local(&mut self) -> Result<(), String> {
        self.replay_to(Lsn(u64::MAX))?;
        let Some(startup) = &mut self.run.startup else { return Ok(()) };
        if startup.standby && !startup.in_archive_recovery {
            startup.in_archive_recovery = true;
            let control = &mut self.dir.control;
            control.state = DbState::InArchiveRecovery;
            if control.min_recovery < startup.replay {
                control.min_recovery = startup.replay;
                control.min_recovery_timeline = startup.replay_timeline;
            }
        }
        self.check_consistency();
        Ok(())
    }

    /// Reads the record at `at`, which is valid only if its `xl_prev` points to `last`.
    fn record_after(&self, last: Option<WalRecord>, at: Lsn) -> Option<WalRecord> {
        let oldest = last.map_or(Timeline(0), |r| r.timeline);
        let read = self.dir.wal.read(&self.run.startup.as_ref()?.expected_history, oldest, at);
        read.filter(|r| last.is_none_or(|last| last.start == r.prev)).copied()
    }

    /// Replays valid records that end at or before `upto`, until one has to wait.
    fn replay_to(&mut self, upto: Lsn) -> Result<(), String> {
        loop {
            let next = self.run.startup.as_ref().and_then(|s| self.record_after(s.last, s.replay));
            let Some(record) = next.filter(|r| r.end <= upto) else { return Ok(()) };
            if self.is_replay_waiting() || self.begin_replay_wait(&record) {
                return Ok(());
            }
            let Some(startup) = &mut self.run.startup else { return Ok(()) };
            let switches = matches!(
                record.kind,
                RecordKind::EndOfRecovery { .. } | RecordKind::Checkpoint { shutdown: true, .. }
            );
            if switches && record.timeline != startup.replay_timeline {
                let (old, new) = (startup.replay_timeline, record.timeline);
                let of_target = startup.expected_history.newest_first().any(|(t, _)| t == new);
                if new < old || !of_target {
                    return Err(format!("PANIC: unexpected timeline ID {new} (after {old})"));
                }
                startup.replay_timeline = new;
            }
            self.run.has_catalog_lock =
                catalog_lock::is_held_after(self.run.has_catalog_lock, startup.last, record.kind);
            startup.replay = record.end;
            startup.last = Some(record);
            startup.is_reply_due |= record.kind == RecordKind::Message;
            self.run.pages.apply(record.kind);
            match record.kind {
                RecordKind::Checkpoint { redo, .. } => {
                    let timeline = record.timeline;
                    startup.checkpoint =
                        Some(ReplayedCheckpoint { start: record.start, redo, timeline });
                }
                RecordKind::BackupEnd { start } if start == self.dir.control.backup_start => {
                    self.end_of_backup();
                }
                _ => {}
            }
        }
    }

    fn end_of_backup(&mut self) {
        let Some(startup) = &self.run.startup else { return };
        let control = &mut self.dir.control;
        (control.backup_start, control.backup_end) = (Lsn(0), Lsn(0));
        if control.min_recovery < startup.replay {
            control.min_recovery = startup.replay;
            control.min_recovery_timeline = startup.replay_timeline;
        }
    }

    /// Opens for read-only queries once recovery is consistent (`CheckRecoveryConsistency`).
    fn check_consistency(&mut self) {
        let Some(startup) = &self.run.startup else { return };
        let control = &self.dir.control;
        if control.backup_end > Lsn(0) && startup.replay >= control.backup_end {
            self.end_of_backup();
        }
        let control = &self.dir.control;
        let Some(startup) = &mut self.run.startup else { return };
        if startup.in_archive_recovery
            && !startup.consistent
            && control.backup_start == Lsn(0)
            && startup.replay >= control.min_recovery
        {
            startup.consistent = true;
            if matches!(self.run.phase, ServerPhase::Recovering | ServerPhase::Starting { .. }) {
                self.run.phase = ServerPhase::Standby;
            }
        }
    }

    /// Schedules the replay of WAL that the walreceiver has flushed up to `upto`.
    pub(super) fn schedule_replay(&mut self, upto: Lsn) {
        let delay = self.run.postmaster.conf.apply_delay;
        let at = self.env.after(self.now, self.env.latencies.apply).plus(delay);
        let Some(startup) = &mut self.run.startup else { return };
        let at = startup.replay_queue.back().map_or(at, |(last, _)| at.max(*last));
        startup.replay_queue.push_back((at, upto));
    }

    /// Requests a promotion (`pg_promote`).
    pub(super) fn request_promotion(&mut self, ticket: Option<Ticket>) -> Result<(), ServerError> {
        let Some(startup) = &mut self.run.startup else { return Err(ServerError::NotInRecovery) };
        startup.promotion.get_or_insert(PromotionState::Requested);
        startup.promote_ticket = ticket.or(startup.promote_ticket);
        Ok(())
    }

    /// Runs one step of the startup process. Returns whether it made progress; an error terminates
    /// the server.
    pub(super) fn step_startup(&mut self) -> Result<bool, String> {
        let now = self.now;
        if matches!(self.run.phase, ServerPhase::Stopping(_) | ServerPhase::Starting { .. })
            || self.run.startup_exited
        {
            return Ok(false);
        }
        let Some(startup) = &mut self.run.startup else { return Ok(false) };
        if self.run.receiver.as_ref().is_some_and(|r| r.exit_requested) {
            return Ok(false);
        }
        if let Some(PromotionState::Ending { at, timeline }) = startup.promotion {
            if at > now {
                return Ok(false);
            }
            self.open_after_promotion(timeline);
            return Ok(true);
        }
        if let Some((wait, until)) = startup.wait {
            if until > now {
                return Ok(false);
            }
            // A conflict that lasts this long cancels the query.
            startup.has_long_query &= wait != ReplayWait::Lock;
            startup.wait = None;
            startup.is_reply_due = true;
        }
        let (replay, streams) = (startup.replay, startup.source == WalSource::Stream);
        if startup.restart_receiver_at.take_if(|at| *at <= replay || !streams).is_some() {
            self.restart_receiver();
            return Ok(true);
        }
        if startup.conf_reload_at.is_some_and(|at| at <= now) {
            startup.conf_reload_at = None;
            self.reload_upstream();
            return Ok(true);
        }
        if startup.paused && startup.promotion.is_none() {
            return Ok(false);
        }
        match startup.source {
            WalSource::Sleeping { until } => {
                if until > now && startup.promotion.is_none() {
                    return Ok(false);
                }
                startup.source = WalSource::Local;
                Ok(true)
            }
            WalSource::Local => {
                self.replay_local()?;
                let Some(startup) = &mut self.run.startup else { return Ok(true) };
                if startup.wait.is_some() {
                    return Ok(true);
                }
                startup.replay_queue.clear();
                if startup.promotion.is_some() {
                    if self.awaits_receiver() {
                        return Ok(false);
                    }
                    self.terminate_receiver(true);
                    return self.end_recovery().map(|()| true);
                }
                let (timeline, replay) =
                    (startup.expected_history.timeline_of(startup.replay), startup.replay);
                match self.run.upstream.clone() {
                    Some(upstream) => {
                        startup.source = WalSource::Stream;
                        self.start_receiver(&upstream, timeline, replay);
                    }
                    None => self.wait_for_wal(),
                }
                Ok(true)
            }
            WalSource::Stream => self.replay_stream(),
        }
    }

    fn replay_stream(&mut self) -> Result<bool, String> {
        let now = self.now;
        if self.run.receiver.is_none() {
            // The next walreceiver starts only after all local WAL is replayed.
            self.replay_local()?;
            if self.is_replay_waiting() {
                return Ok(true);
            }
        }
        let Some(startup) = &mut self.run.startup else { return Ok(false) };
        if startup.promotion.is_some() || self.run.receiver.is_none() {
            // WAL received so far is in `pg_wal` and is replayed from there.
            if startup.promotion.is_none() && !self.run.end_of_timeline {
                self.wait_for_wal();
            } else {
                startup.source = WalSource::Local;
                if std::mem::take(&mut self.run.end_of_timeline) {
                    self.replay_local()?;
                    if !self.rescan_latest_timeline() {
                        self.wait_for_wal();
                    }
                }
            }
            return Ok(true);
        }
        let Some((at, upto)) = startup.replay_queue.front().copied() else { return Ok(false) };
        if at > now {
            return Ok(false);
        }
        startup.replay_queue.pop_front();
        self.replay_to(upto)?;
        self.check_consistency();
        let Some(startup) = &mut self.run.startup else { return Ok(true) };
        if startup.wait.is_some() {
            startup.replay_queue.push_front((at, upto));
        } else if startup.replay >= upto {
            if startup.replay_queue.is_empty() && std::mem::take(&mut startup.is_reply_due) {
                self.send_status_update(true, false);
            }
        } else if self.has_invalid_continuation(upto) {
            // The received WAL does not continue the replayed WAL.
            self.env.log("invalid record: terminating walreceiver");
            self.terminate_receiver(true);
        }
        Ok(true)
    }

    /// Checks whether the WAL between the replay LSN and `upto` is not a valid continuation.
    fn has_invalid_continuation(&self, upto: Lsn) -> bool {
        let Some(startup) = &self.run.startup else { return false };
        let oldest = startup.last.map_or(Timeline(0), |r| r.timeline);
        match self.dir.wal.read(&startup.expected_history, oldest, startup.replay) {
            Some(record) if record.end <= upto => true,
            Some(_) => false,
            None => true,
        }
    }

    /// Handles the end of available WAL: looks for a newer timeline, and otherwise sleeps.
    fn wait_for_wal(&mut self) {
        if self.rescan_latest_timeline() {
            return;
        }
        let retry = self.run.postmaster.conf.wal_retrieve_retry_interval;
        let until = self.now.plus(retry.max(std::time::Duration::from_millis(1)));
        if let Some(startup) = &mut self.run.startup {
            startup.replay_queue.clear();
            startup.source = WalSource::Sleeping { until };
        }
    }

    /// Switches to a newer target timeline if it descends from the current target and did not fork
    /// off before the replay LSN (`rescanLatestTimeLine`). Returns whether it switched.
    fn rescan_latest_timeline(&mut self) -> bool {
        let Some(startup) = &mut self.run.startup else { return false };
        let newest = self.dir.histories.newest(startup.target);
        if newest == startup.target {
            return false;
        }
        let history = self.dir.histories.history_of(newest);
        let Some((switch_point, _)) = history.switch_point(startup.target) else {
            let target = startup.target;
            let text = format!("new timeline {newest} is not a child of timeline {target}");
            self.env.log(text);
            return false;
        };
        if switch_point < startup.replay {
            let text = format!(
                "new timeline {newest} forked off timeline {} before {}",
                startup.target, startup.replay
            );
            self.env.log(text);
            return false;
        }
        startup.target = newest;
        startup.expected_history = history;
        startup.source = WalSource::Local;
        true
    }

    /// Applies reloaded settings. A changed upstream restarts the walreceiver
    /// (`StartupRequestWalReceiverRestart`).
    fn reload_upstream(&mut self) {
        let conf = self.run.postmaster.conf.clone();
        if conf.apply_delay.is_zero()
            && let Some(startup) = &mut self.run.startup
        {
            let now = self.now;
            startup.replay_queue.iter_mut().for_each(|(at, _)| *at = (*at).min(now));
        }
        if self.run.upstream == conf.primary {
            return;
        }
        self.run.upstream.clone_from(&conf.primary);
        if let Some(startup) = &mut self.run.startup
            && let Some(receiver) = &self.run.receiver
            && startup.awaited_record == Some(startup.replay)
        {
            // With a backlog, this happens only when replay next asks for WAL: at the end of the
            // segment, or of what it knows to be flushed.
            let segment_end = Lsn(segment_start(startup.replay).0 + SEGMENT_SIZE);
            startup.restart_receiver_at.get_or_insert(segment_end.min(receiver.flush));
            return;
        }
        self.restart_receiver();
    }

    fn restart_receiver(&mut self) {
        if self.run.receiver.is_some() {
            if !self.awaits_receiver() {
                self.terminate_receiver(true);
            }
            if let Some(startup) = &mut self.run.startup {
                startup.source = WalSource::Local;
            }
            self.rescan_latest_timeline();
        }
    }

    /// Ends recovery once all WAL is replayed and a promotion was requested. The new timeline gets
    /// the ID after the newest history file, and a history file of its own.
    fn end_recovery(&mut self) -> Result<(), String> {
        self.check_wal_reaches_consistency()?;
        let at = self.env.after(self.now, self.env.latencies.promote);
        let Some(startup) = &mut self.run.startup else { return Ok(()) };
        let timeline = Timeline(self.dir.histories.newest(startup.target).0 + 1);
        // The parent is the target timeline, regardless of which timeline wrote the last record.
        let history = self.dir.histories.history_of(startup.target).child(timeline, startup.replay);
        self.dir.histories.put(history);
        startup.promotion = Some(PromotionState::Ending { at, timeline });
        Ok(())
    }

    fn open_after_promotion(&mut self, timeline: Timeline) {
        let Some(startup) = self.run.startup.take() else { return };
        self.dir.wal.truncate_other_timelines(timeline, startup.replay);
        self.begin_writing_wal(startup.last, timeline, startup.replay);
        self.run.pages.discard_uncommitted();
        self.dir.standby_signal = false;
        let record = self.append(RecordKind::EndOfRecovery { previous: startup.replay_timeline });
        let wal = &mut self.run.wal;
        (wal.written, wal.flushed) = (record.end, record.end);
        let control = &mut self.dir.control;
        control.min_recovery = record.end;
        control.min_recovery_timeline = timeline;
        control.state = DbState::InProduction;
        self.run.phase = ServerPhase::Primary;
        if let Some(ticket) = startup.promote_ticket {
            self.env.respond(ticket, super::types::RequestOutcome::Acknowledged);
        }
        self.begin_checkpoint(CheckpointKind::Online, false);
    }
}
