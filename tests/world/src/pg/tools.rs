//! Simulated tools that work on data directories: `pg_basebackup`, `pg_rewind` and single-user
//! mode.

use quorate_types::{BootTime, Lsn, Timeline};

use super::data_dir::{BackupLabel, DataDir, DbState};
use super::server::Server;
use super::timeline_history::TimelineHistory;
use super::types::ServerError;
use super::wal::{RecordKind, segment_start};

/// A base backup in progress.
#[derive(Debug, Clone)]
pub struct RunningBackup {
    label: BackupLabel,
    /// Timeline that the source was writing or replaying when the backup started.
    pub timeline: Timeline,
    from_standby: bool,
}

/// Result of `pg_rewind`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RewindOutcome {
    /// The directory now has the source's data, and must still replay WAL from the common
    /// checkpoint.
    Done {
        /// LSN at which the two servers diverged.
        diverged_at: Lsn,
        /// Their last common timeline.
        timeline: Timeline,
    },
    /// No divergence was found, and nothing was changed.
    NotRequired,
    /// Failed before changing anything.
    Refused(String),
}

impl Server {
    /// Starts a base backup (`pg_backup_start`) from the server's last checkpoint. On a primary,
    /// the caller requests a checkpoint just before.
    ///
    /// # Errors
    /// The server does not accept connections.
    pub fn begin_backup(&self) -> Result<RunningBackup, ServerError> {
        let (Some(dir), Some(run)) = (&self.dir, &self.run) else {
            return Err(ServerError::NotRunning);
        };
        self.rows()?;
        let control = &dir.control;
        let from_standby = run.startup.is_some();
        let label = BackupLabel {
            checkpoint: control.checkpoint,
            redo: control.redo,
            timeline: control.timeline,
            end_by_record: !from_standby,
        };
        let timeline = run.startup.as_ref().map_or(run.wal.timeline, |s| s.replay_timeline);
        Ok(RunningBackup { label, timeline, from_standby })
    }

    /// Finishes a base backup. Returns the copy, including all WAL that it needs to become
    /// consistent.
    ///
    /// # Errors
    /// The server was promoted in the meantime or is down, or required WAL was removed.
    pub fn end_backup(&mut self, now: BootTime, backup: &RunningBackup) -> Result<DataDir, String> {
        let Some(run) = &self.run else { return Err("the connection is lost".to_owned()) };
        if backup.from_standby && run.startup.is_none() {
            return Err("the standby was promoted during online backup".to_owned());
        }
        if self.env.disk.hung {
            return Err("the source does not answer".to_owned());
        }
        if !backup.from_standby {
            let start = backup.label.redo;
            self.with_running(now, |live| {
                let record = live.append(RecordKind::BackupEnd { start });
                // Does not wait for standbys, and waits for the disk no longer than the copy takes.
                let wal = &mut live.run.wal;
                wal.written = wal.written.max(record.end);
                wal.flushed = wal.flushed.max(record.end);
                live.on_commits_flushed();
            });
        }
        let (Some(dir), Some(run)) = (&self.dir, &self.run) else {
            return Err("the connection is lost".to_owned());
        };
        if dir.wal.oldest() > segment_start(backup.label.redo) {
            return Err("requested WAL segment has already been removed".to_owned());
        }
        let mut copy = dir.clone();
        copy.pages = run.pages.clone();
        copy.slots.clear();
        copy.label = Some(backup.label);
        copy.standby_signal = false;
        let (end, timeline) = match &run.startup {
            Some(startup) => (startup.replay, startup.replay_timeline),
            None => (run.wal.flushed, run.wal.timeline),
        };
        if let Some(startup) = &run.startup {
            // Pages are never ahead of the control file, which is copied last.
            copy.control.min_recovery = copy.control.min_recovery.max(startup.replay);
            copy.control.min_recovery_timeline = startup.replay_timeline;
        } else {
            copy.control.min_recovery = Lsn(0);
            copy.control.min_recovery_timeline = Timeline(0);
        }
        copy.wal.remove_before(backup.label.redo);
        copy.wal.retain(|t| t <= timeline);
        copy.wal.truncate(timeline, end);
        // Streamed WAL comes with the history file of its own timeline only.
        copy.histories.retain(|t| t == timeline);
        Ok(copy)
    }
}

/// The state that `pg_rewind` reads from its source server.
#[derive(Debug, Clone)]
pub struct RewindSource {
    dir: DataDir,
    pages: super::data_dir::Pages,
    end: Lsn,
    timeline: Timeline,
}

impl Server {
    /// Captures this running server as a source for `pg_rewind`.
    ///
    /// # Errors
    /// The server does not accept connections.
    pub fn rewind_source(&self) -> Result<RewindSource, ServerError> {
        let (Some(dir), Some(run)) = (&self.dir, &self.run) else {
            return Err(ServerError::NotRunning);
        };
        self.rows()?;
        let mut dir = dir.clone();
        // Consistency needs WAL up to a primary's `pg_current_wal_insert_lsn()`, because pages may
        // contain changes that are in no WAL file yet.
        let end = run.startup.as_ref().map_or(run.wal.inserted(), |s| s.replay);
        dir.wal.truncate(run.wal.timeline, run.wal.written);
        let timeline = dir.control.timeline;
        Ok(RewindSource { dir, pages: run.pages.clone(), end, timeline })
    }
}

/// Simulates `pg_rewind` of version 15 on a stopped directory. It compares the timelines in the two
/// *control files*, so a source that has not checkpointed since its promotion appears to be on its
/// old timeline.
pub fn rewind(target: &mut DataDir, source: &RewindSource) -> RewindOutcome {
    let refused = |reason: &str| RewindOutcome::Refused(reason.to_owned());
    let source_control = &source.dir.control;
    if target.control.system_id != source_control.system_id {
        return refused("source and target clusters are from different systems");
    }
    if !target.control.is_clean() {
        return refused("target server must be shut down cleanly");
    }
    if target.control.timeline == source_control.timeline {
        return RewindOutcome::NotRequired;
    }
    let target_history = target.history(target.control.timeline);
    let source_history = source.dir.history(source_control.timeline);
    let Some((diverged_at, timeline)) = target_history.common_ancestor(&source_history) else {
        return refused(
            "could not find common ancestor of the source and target cluster's timelines",
        );
    };
    let checkpoint = target.wal.read(&target_history, Timeline(0), target.control.checkpoint);
    let Some(checkpoint) = checkpoint else {
        return refused("could not read WAL record of the target's last checkpoint");
    };
    let end = checkpoint.end.max(target.control.min_recovery);
    if end <= diverged_at {
        return RewindOutcome::NotRequired;
    }
    let Some(found) = last_checkpoint(target, &target_history, diverged_at) else {
        return refused("could not find previous WAL record: no common checkpoint");
    };
    let mut dir = source.dir.clone();
    dir.pages = source.pages.clone();
    dir.slots.clear();
    dir.label = Some(BackupLabel { end_by_record: false, ..found });
    dir.control.state = DbState::InArchiveRecovery;
    dir.control.min_recovery = source.end;
    dir.control.min_recovery_timeline = source.timeline;
    dir.conf = target.conf.clone();
    *target = dir;
    RewindOutcome::Done { diverged_at, timeline }
}

/// Simulates a `pg_rewind` that is killed while copying. The control file is unchanged, because it
/// is written last. The WAL that it refers to is gone, because files that only the target has are
/// removed first.
pub fn rewind_interrupted(target: &mut DataDir, source: &RewindSource) {
    if matches!(rewind(&mut target.clone(), source), RewindOutcome::Done { .. }) {
        target.corruption = Some("pg_rewind was interrupted".to_owned());
    }
}

/// Finds the target's last checkpoint that starts before the divergence (`findLastCheckpoint`).
fn last_checkpoint(target: &DataDir, own: &TimelineHistory, before: Lsn) -> Option<BackupLabel> {
    let mut found = None;
    for (timeline, _, end) in own.oldest_first() {
        let Some(wal) = target.wal.on_timeline(timeline) else { continue };
        for record in wal.records() {
            let RecordKind::Checkpoint { redo, .. } = record.kind else { continue };
            if record.start < before && record.start < end {
                let checkpoint = record.start;
                found = Some(BackupLabel { checkpoint, redo, timeline, end_by_record: false });
            }
        }
    }
    found
}

/// Simulates `postgres --single`: crash recovery to the end of local WAL, then a clean shutdown.
/// Everything replayed is kept, including commits that no standby has.
///
/// # Errors
/// The server's error message.
pub fn recover_single_user(dir: DataDir, now: BootTime) -> Result<DataDir, String> {
    let mut server = Server::new(u32::MAX, 0);
    let conf = dir.conf.clone();
    let mut dir = dir;
    dir.conf = super::settings::Settings { synchronous: None, primary: None, ..conf.clone() };
    dir.standby_signal = false;
    server.set_dir(Some(dir));
    server.start(now, 0)?;
    server.tick(now);
    server.stop(now, super::shutdown::ShutdownMode::Fast);
    let events = server.take_events();
    let Some(mut dir) = server.set_dir(None).filter(|d| d.control.is_clean()) else {
        let reason = events.iter().find_map(|e| match e {
            super::types::ServerEvent::PostmasterExited { cause: how } => Some(how.clone()),
            _ => None,
        });
        return Err(reason.unwrap_or_else(|| "it did not stop".to_owned()));
    };
    dir.conf = conf;
    Ok(dir)
}
