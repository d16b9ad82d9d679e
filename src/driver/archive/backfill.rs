//! Queues WAL for `archive_command` that a failed primary did not archive, and derives the archive
//! progress from `archive_status`.
//!
//! PostgreSQL archives only the WAL that it wrote itself. Nothing would archive a lost primary's
//! backlog, or the history files of epochs without a promotion, and recovery from the archive would
//! silently stop before them. This module finds those files. A file that the archive may lack is
//! kept until an operator has reviewed it.

use std::cmp::Reverse;

use quorate_agent::driver::Error;
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_domain::state::archive::{ArchiveGap, ArchiveProgress};
use quorate_host::clock::{BootClock, Clock};
use quorate_host::fs;
use quorate_postgres::data_dir::layout::Layout;
use quorate_postgres::data_dir::set_aside;
use quorate_postgres::files;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::tools::basebackup;
use quorate_postgres::wal::Segment;
use quorate_postgres::wal::archive_status::{ArchiveDir, ArchiveStatus, set_status};
use quorate_postgres::wal::timeline_history::{self, TimelineHistory};
use quorate_types::{Epoch, Lsn, Timeline};
use tracing::{info, warn};

use crate::archive::retry::StatusChanges;
use crate::archive::{ArchiveMode, ArchiveRecord};
use crate::error::{self, Result};

/// Inputs for finding the files in one member's `pg_wal` that earlier primaries did not archive.
pub(crate) struct ArchiveBackfill {
    pub layout: Layout,
    pub segment_bytes: u64,
    pub user: OsUser,
    pub mode: ArchiveMode,
    /// Whether the wait for the previous primary's final WAL archive report has timed out.
    pub skip_previous_primary: bool,
    /// Whether every base backup taken to clone a member has Quorate's backup label. One taken by
    /// an earlier version cannot be told from the operator's own base backup.
    pub clones_labeled: bool,
}

impl ArchiveBackfill {
    pub fn scan(&self) -> Result<ArchiveDir> {
        ArchiveDir::scan(&self.layout.wal_dir(), self.segment_bytes).map_err(error::file)
    }

    fn history(&self, timeline: Timeline) -> Result<Option<TimelineHistory>> {
        timeline_history::read(&self.layout.wal_dir(), timeline)
            .map_err(|e| Error::Failed(e.to_string()))
    }

    pub fn apply_statuses(&self, marks: &StatusChanges) -> Result<()> {
        for (name, mark) in marks {
            set_status(&self.layout.wal_dir(), name, *mark, &self.user).map_err(error::file)?;
        }
        Ok(())
    }

    /// Returns the `archive_status` changes for the timeline history files before timeline `own`.
    /// If no archive progress is known, only the placeholder files of skipped timelines are queued,
    /// because primaries of older Quorate versions never archived those.
    fn history_statuses(
        &self,
        archive_dir: &ArchiveDir,
        record: &ArchiveRecord,
        own: Timeline,
    ) -> Result<StatusChanges> {
        let mut marks = StatusChanges::new();
        let progress = record.known.map(|k| k.histories);
        for (timeline, mark) in archive_dir.histories(progress.unwrap_or(Timeline(1)), own) {
            let is_trusted = mark == Some(ArchiveStatus::Ready)
                || self.mode == ArchiveMode::Always && mark.is_some();
            if is_trusted {
                continue;
            }
            let needs_archiving = progress.is_some()
                || self.history(timeline)?.is_some_and(|history| history.is_placeholder());
            let wanted = if needs_archiving { ArchiveStatus::Ready } else { ArchiveStatus::Done };
            if mark != Some(wanted) {
                marks.insert(timeline_history::file_name(timeline), Some(wanted));
            }
        }
        Ok(marks)
    }

    /// Marks as done the WAL files that are still pending from this member's time as primary but
    /// were archived by another primary since. `archive_command` might reject them, which would
    /// block all archiving. The other pending files are recorded as possibly archived.
    pub fn reconcile_pending(
        &self,
        record: &mut ArchiveRecord,
        own: Option<Epoch>,
    ) -> Result<StatusChanges> {
        let Some(progress) = record.known.filter(|_| self.mode == ArchiveMode::On) else {
            return Ok(StatusChanges::new());
        };
        let Some(history) = self.history(progress.epoch.timeline())? else {
            return Ok(StatusChanges::new());
        };
        let mut waiting = self.scan()?.ready_files(&history, progress.until, progress.histories);
        for (name, archived) in &mut waiting {
            let segment = Segment::parse(name, self.segment_bytes);
            let begins = segment.map(|s| s.start(self.segment_bytes));
            *archived &=
                !begins.is_some_and(|at| progress.hole.0.is_some_and(|hole| hole.contains(at)));
        }
        // Files that this primary wrote itself cannot be in the archive yet.
        let own = own.map(|epoch| format!("{:08X}", epoch.timeline().0));
        let maybe_archived = |(name, archived): &(&String, &bool)| {
            !**archived && own.as_ref().is_none_or(|own| !name.starts_with(own))
        };
        record.doubts.add(waiting.iter().filter(maybe_archived).map(|(name, _)| name));
        let archived = waiting.into_iter().filter(|(_, archived)| *archived);
        let marks = archived.map(|(name, _)| (name, Some(ArchiveStatus::Done))).collect();
        self.apply_statuses(&marks)?;
        Ok(marks)
    }

    /// Queues the files that the primaries before `epoch` are known not to have archived. Returns
    /// the status changes made.
    pub fn queue_missed_files(
        &self,
        record: &mut ArchiveRecord,
        epoch: Epoch,
    ) -> Result<StatusChanges> {
        if (record.histories_of, record.segments_of) == (epoch, epoch) {
            return Ok(StatusChanges::new());
        }
        let Some(history) = self.history(epoch.timeline())? else {
            return Ok(StatusChanges::new());
        };
        let mut marks = StatusChanges::new();
        if record.histories_of != epoch {
            marks = self.reconcile_pending(record, Some(epoch))?;
        }
        let archive_dir = self.scan()?;
        if record.histories_of != epoch {
            marks.extend(self.history_statuses(&archive_dir, record, epoch.timeline())?);
            // Some were queued before the promotion.
            let before = archive_dir.histories(Timeline(1), epoch.timeline());
            let waits = before.filter(|(_, mark)| *mark == Some(ArchiveStatus::Ready));
            let waits: Vec<String> = waits.map(|(t, _)| timeline_history::file_name(t)).collect();
            record.doubts.add(waits.iter());
            record.histories_of = epoch;
        }
        if record.segments_of != epoch {
            let from = record.known.map_or(history.start(), |k| self.archived_until(&history, &k));
            let mut backlog = archive_dir.backlog(&history, from, history.start());
            if let Some(hole) = record.known.and_then(|k| k.hole.0) {
                let before = archive_dir.backlog(&history, hole.from, hole.end.min(from));
                backlog.segments.extend(before.segments);
                backlog.missing = match (before.missing, backlog.missing) {
                    (Some((first, _)), Some((_, last))) => Some((first, last)),
                    (before, after) => before.or(after),
                };
            }
            let has_final_report = record.known.is_some_and(|k| {
                k.ended && history.parent().is_none_or(|parent| k.epoch.timeline() >= parent)
            });
            let nothing = backlog.segments.is_empty() && backlog.missing.is_none();
            if nothing
                || has_final_report
                || self.skip_previous_primary
                || self.mode == ArchiveMode::Always
            {
                for segment in backlog.segments.iter().filter(|_| self.mode != ArchiveMode::Always)
                {
                    let name = segment.file_name(self.segment_bytes);
                    if archive_dir.status_of(&name) != Some(Some(ArchiveStatus::Ready)) {
                        marks.insert(name, Some(ArchiveStatus::Ready));
                    }
                }
                record.hole = backlog.missing.map(|(first, last)| {
                    warn!(?first, ?last, "WAL was removed before it was archived");
                    let behind = Segment { number: last.number + 1, ..last };
                    let start = |segment: Segment| segment.start(self.segment_bytes);
                    ArchiveGap { from: start(first), end: start(behind) }
                });
                record.segments_of = epoch;
            }
        }
        record
            .doubts
            .add(marks.iter().filter(|(_, m)| **m == Some(ArchiveStatus::Ready)).map(|(n, _)| n));
        self.apply_statuses(&marks)?;
        Ok(marks)
    }

    /// Records that a base backup started at or before `written` may be a member's clone, made by
    /// an older version without Quorate's backup label. Its backup history file remains after all
    /// members have been upgraded.
    pub fn record_unlabeled_clones(&self, record: &mut ArchiveRecord, written: Option<Lsn>) {
        // A backup starts in a new segment. Rounding up writes the record only once per segment.
        let end = written.map(|at| Lsn(at.0.next_multiple_of(self.segment_bytes)));
        record.copies_until = record.copies_until.max(end.unwrap_or_default());
    }

    /// Clears the recorded gap in the WAL archive once a base backup has started after it, because
    /// recovery no longer needs that WAL.
    pub fn close_hole(&self, record: &mut ArchiveRecord, epoch: Epoch) -> Result<()> {
        let Some(hole) = record.hole.filter(|_| self.clones_labeled) else { return Ok(()) };
        let Some(history) = self.history(epoch.timeline())? else { return Ok(()) };
        for name in self.scan()?.backups_since(&history, hole.end.max(record.copies_until)) {
            let path = self.layout.wal_dir().join(name);
            let about = files::read_if_exists(&path).map_err(error::file)?.unwrap_or_default();
            // A member clone is not a backup.
            let ours = format!("LABEL: {}", basebackup::APPLICATION_NAME);
            if !String::from_utf8_lossy(&about).lines().any(|line| line == ours) {
                info!(
                    backup = name,
                    "a newer base backup exists; recovery no longer needs the WAL that is \
                     missing from the archive"
                );
                record.hole = None;
                break;
            }
        }
        Ok(())
    }

    /// Saves a copy of each file that `archive_command` rejected before it is marked as archived,
    /// because the archive's version may be truncated. Placeholder history files of unused
    /// timelines are skipped, since any content will do.
    pub fn save_rejected_files(
        &self,
        record: &mut ArchiveRecord,
        marks: &mut StatusChanges,
    ) -> Result<()> {
        let rejected = marks.iter().filter(|(_, mark)| **mark == Some(ArchiveStatus::Done));
        let rejected: Vec<String> = rejected.map(|(name, _)| name.clone()).collect();
        for name in rejected {
            if let Some(timeline) = timeline_history::parse_file_name(&name)
                && self.history(timeline)?.is_none_or(|history| history.is_placeholder())
            {
                continue;
            }
            if let Err(e) = self.save_rejected_file(record, &name) {
                warn!(
                    file = %name, error = %e,
                    "could not save a copy of a WAL file that the archive rejected; archiving \
                     will be retried"
                );
                marks.remove(&name);
                record.doubts.add([name].iter());
            }
        }
        Ok(())
    }

    fn save_rejected_file(&self, record: &mut ArchiveRecord, name: &str) -> Result<()> {
        let dir = match record.refused.take().filter(|dir| dir.exists()) {
            Some(dir) => dir,
            None => self
                .layout
                .aside_path(BootClock.wall(), set_aside::REFUSED_BY_ARCHIVE)
                .map_err(error::directory)?,
        };
        let to = dir.join(name);
        let copied = files::ensure_dir(&dir, 0o700, &self.user)
            .and_then(|()| files::remove_if_exists(&to))
            .and_then(|_| files::copy_file(&self.layout.wal_dir().join(name), &to, &self.user))
            .and_then(|_| files::sync_dir(&dir));
        if copied.is_err() {
            // A partial file would be mistaken for a complete one, and an empty directory for saved
            // files.
            let _ = fs::remove_file(&to);
            let _ = fs::remove_dir(&dir);
        }
        record.refused = Some(dir);
        copied.map_err(error::file)
    }

    /// On a standby, returns the range of local WAL segments that the archive lacks, and a flag
    /// that is true if this standby is known to have no such segment.
    pub fn segments_in_hole(&self, record: &ArchiveRecord) -> Result<(Option<String>, bool)> {
        let progress = record.known.filter(|_| self.mode == ArchiveMode::On);
        let Some((progress, hole)) = progress.and_then(|k| Some((k, k.hole.0?))) else {
            return Ok((None, true));
        };
        let Some(history) = self.history(progress.epoch.timeline())? else {
            return Ok((None, false));
        };
        let here = self.scan()?.backlog(&history, hole.from, hole.end).segments;
        let ends = here.first().zip(here.last());
        Ok((ends.map(|(first, last)| self.format_range(*first, *last)), here.is_empty()))
    }

    fn format_range(&self, first: Segment, last: Segment) -> String {
        let name = |segment: Segment| segment.file_name(self.segment_bytes);
        if first == last { name(first) } else { format!("{} to {}", name(first), name(last)) }
    }

    /// Returns the archive alarms of the primary of `epoch`.
    pub fn primary_alarms(&self, record: &mut ArchiveRecord, epoch: Epoch) -> Result<Vec<Alarm>> {
        let about = |subject, text| Alarm::with_subject(AlarmCode::ArchiveFailing, subject, text);
        let mut alarms = self.rejected_files_alarm(record)?;
        if let Some(hole) = record.hole
            && let Some(history) = self.history(epoch.timeline())?
        {
            let (archive_dir, bytes) = (self.scan()?, self.segment_bytes);
            let names = self.format_range(
                archive_dir.segment_file(&history, hole.from.0 / bytes),
                archive_dir.segment_file(&history, (hole.end.0 / bytes).saturating_sub(1)),
            );
            let when = if self.clones_labeled {
                ""
            } else {
                " after all nodes are upgraded to this version"
            };
            let text = format!(
                "WAL is missing from both the archive and this primary: {names}; recovery from \
                 the archive stops at the gap. Take a new base backup{when}, or switch over to a \
                 member whose alarm says that it still has this WAL"
            );
            alarms.push(about("hole", text));
        }
        if let Some(names) = record.doubts.rejected_segments() {
            let text = format!(
                "archiving fails for these WAL files but works for others, so a previous primary \
                 may already have archived them: {names}; check that the archived copies are \
                 complete. The files are kept, and retried for a few minutes"
            );
            alarms.push(about("refused", text));
        }
        Ok(alarms)
    }

    /// Returns the alarms of a standby whose segments `held` are missing from the WAL archive.
    pub fn standby_alarms(
        &self,
        record: &mut ArchiveRecord,
        held: Option<String>,
    ) -> Result<Vec<Alarm>> {
        let mut alarms = self.rejected_files_alarm(record)?;
        alarms.extend(held.map(|names| {
            let text = format!(
                "this member still has WAL that is missing from both the archive and the \
                 primary: {names}; it retains this and all later WAL until it becomes primary \
                 and archives it, or until a new base backup is taken"
            );
            Alarm::with_subject(AlarmCode::ArchiveFailing, "hole", text)
        }));
        Ok(alarms)
    }

    /// Returns an alarm about the saved copies of files that the WAL archive rejected, until the
    /// operator removes them.
    fn rejected_files_alarm(&self, record: &mut ArchiveRecord) -> Result<Vec<Alarm>> {
        let Some(dir) = &record.refused else { return Ok(Vec::new()) };
        if !files::exists(dir).map_err(error::file)? {
            record.refused = None;
            return Ok(Vec::new());
        }
        let text = format!(
            "the archive rejected the WAL files saved in {}, because it has different, possibly \
             incomplete files with the same names; compare them, make sure that the archive has \
             the complete ones, then remove the directory",
            dir.display()
        );
        Ok(vec![Alarm::with_subject(AlarmCode::ArchiveFailing, "kept", text)])
    }

    /// Computes the archive progress from the status files of the primary of `epoch`, which are
    /// authoritative.
    pub fn compute_progress(
        &self,
        record: &ArchiveRecord,
        epoch: Epoch,
        ended: bool,
    ) -> Result<Option<ArchiveProgress>> {
        let timeline = epoch.timeline();
        let Some(history) = self.history(timeline)? else { return Ok(None) };
        let archive_dir = self.scan()?;
        let (until, histories) = match record.known {
            Some(k) if k.epoch == epoch => (k.until, k.histories),
            Some(k) => {
                let until =
                    self.archived_until(&history, &k).min(self.segment_start(history.start()));
                // The local part of the hole was queued too.
                (k.hole.0.map_or(until, |hole| until.min(hole.from)), k.histories)
            }
            None => (self.segment_start(history.start()), Timeline(1)),
        };
        Ok(Some(ArchiveProgress {
            epoch,
            ended,
            until: archive_dir.archived_until(&history, until),
            histories: archive_dir.archived_histories(timeline, histories),
            start: history.start(),
            hole: Reverse(record.hole),
        }))
    }

    /// Returns the LSN up to which the WAL of timeline `history` is archived, according to the
    /// `progress` reported by the primary of another epoch. That report does not apply past the
    /// point where the two timelines diverge.
    fn archived_until(&self, history: &TimelineHistory, progress: &ArchiveProgress) -> Lsn {
        progress.until.min(
            self.segment_start(history.shared_until(progress.epoch.timeline(), progress.start)),
        )
    }

    /// Returns the start of the segment that contains `lsn`.
    fn segment_start(&self, lsn: Lsn) -> Lsn {
        Lsn(lsn.0 - lsn.0 % self.segment_bytes)
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::state::backup::BackupStatus;

    use super::*;
    use crate::archive::{ArchiveState, WalRetention};

    const MIB: u64 = 1 << 20;

    /// Creates the `pg_wal` of a member that followed epoch 3 and was promoted in epoch 6. Epochs 4
    /// and 5 never had a primary.
    fn promoted(mode: ArchiveMode) -> (tempfile::TempDir, ArchiveBackfill) {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let layout = Layout::new(path("data"), path("run"), path("run"), path("log")).unwrap();
        let wal = &layout.wal_dir();
        std::fs::create_dir_all(wal.join("archive_status")).unwrap();
        let user = OsUser::current().unwrap();
        let write = |name: &str, text: String, done: bool| {
            std::fs::write(wal.join(name), text).unwrap();
            set_status(wal, name, done.then_some(ArchiveStatus::Done), &user).unwrap();
        };
        let start = Lsn(13 * MIB + 77);
        write("00000003.history", format!("2\t{}\ta\n", Lsn(MIB)), true);
        timeline_history::fill_history_gaps(wal, Timeline(3), Timeline(6), &user).unwrap();
        let text = format!("2\t{}\ta\n3\t{start}\tb\n", Lsn(MIB));
        write("00000006.history", text, true);
        for number in 8..14 {
            let segment = Segment { timeline: Timeline(3), number };
            // WAL received by streaming.
            write(&segment.file_name(MIB), String::new(), number < 13);
        }
        let own = Segment { timeline: Timeline(6), number: 13 };
        write(&own.file_name(MIB), String::new(), false);
        (
            dir,
            ArchiveBackfill {
                layout,
                segment_bytes: MIB,
                user,
                mode,
                skip_previous_primary: false,
                clones_labeled: true,
            },
        )
    }

    fn record_until(until: u64, ended: bool) -> ArchiveRecord {
        let (epoch, until) = (Epoch(3), Lsn(until * MIB));
        let (start, hole) = (Lsn(MIB), Reverse(None));
        let progress =
            Some(ArchiveProgress { epoch, ended, until, histories: Timeline(3), start, hole });
        ArchiveRecord { known: progress, ..ArchiveRecord::default() }
    }

    /// Runs the WAL archive backfill and returns the shortened names of the files queued for
    /// archiving.
    fn queued_files(backfill: &ArchiveBackfill, record: &mut ArchiveRecord) -> Vec<String> {
        let marks = backfill.queue_missed_files(record, Epoch(6)).unwrap();
        assert_eq!(record.hole, None);
        let ready = marks.into_iter().filter(|(_, mark)| *mark == Some(ArchiveStatus::Ready));
        let short = |name: String| name.trim_start_matches('0').replace("0000000000", "");
        ready.map(|(name, _)| short(name)).collect()
    }

    #[test]
    fn new_primary_queues_only_unarchived_files() {
        let (_dir, backfill) = promoted(ArchiveMode::On);
        let mut record = record_until(11, false);
        // History files are queued at once. Segments wait for the old primary's final report.
        assert_eq!(queued_files(&backfill, &mut record), ["4.history", "5.history"]);
        assert_eq!(queued_files(&backfill, &mut record), Vec::<String>::new());
        assert_eq!(record.segments_of, Epoch(0));
        record.known = record_until(12, true).known;
        assert_eq!(queued_files(&backfill, &mut record), ["300000C"]);
        assert_eq!(record.segments_of, Epoch(6));
        assert_eq!(
            queued_files(&backfill, &mut record),
            Vec::<String>::new(),
            "files are queued only once"
        );

        // First none of it is archived, then all of it.
        let progress = |record: &ArchiveRecord| {
            backfill.compute_progress(record, Epoch(6), false).unwrap().unwrap()
        };
        assert_eq!(
            (progress(&record).until, progress(&record).histories),
            (Lsn(12 * MIB), Timeline(3))
        );
        for name in ["00000004.history", "00000005.history", "00000003000000000000000C"] {
            set_status(&backfill.layout.wal_dir(), name, Some(ArchiveStatus::Done), &backfill.user)
                .unwrap();
        }
        assert_eq!(
            (progress(&record).until, progress(&record).histories),
            (Lsn(13 * MIB), Timeline(6))
        );
    }

    #[test]
    fn pending_files_of_earlier_epoch_are_reconciled() {
        let (_dir, backfill) = promoted(ArchiveMode::On);
        let mark = |name| {
            set_status(&backfill.layout.wal_dir(), name, Some(ArchiveStatus::Ready), &backfill.user)
                .unwrap()
        };
        for name in ["00000003.history", "00000003000000000000000A", "00000003000000000000000B"] {
            mark(name);
        }
        mark("00000006.history");
        let mut record = record_until(11, true);
        let marks = backfill.queue_missed_files(&mut record, Epoch(6)).unwrap();
        for name in ["00000003.history", "00000003000000000000000A"] {
            assert_eq!(marks.get(name), Some(&Some(ArchiveStatus::Done)), "{name}");
        }
        let maybe_archived = |name: &str| record.doubts.contains(name);
        assert!(maybe_archived("00000003000000000000000B") && !maybe_archived("00000006.history"));
    }

    #[test]
    fn wait_for_final_report_times_out() {
        let (_dir, backfill) = promoted(ArchiveMode::On);
        let backfill = ArchiveBackfill { skip_previous_primary: true, ..backfill };
        let all = ["4.history", "5.history", "300000B", "300000C"];
        let mut marks = queued_files(&backfill, &mut record_until(11, false));
        marks.sort_by_key(|name| !name.contains('.'));
        assert_eq!(marks, all);
    }

    #[test]
    fn placeholders_of_earlier_versions_are_queued() {
        let (_dir, backfill) = promoted(ArchiveMode::On);
        for name in ["00000004.history", "00000005.history"] {
            // This is their status on a standby that followed the member that wrote them.
            set_status(&backfill.layout.wal_dir(), name, Some(ArchiveStatus::Done), &backfill.user)
                .unwrap();
        }
        let mut record = ArchiveRecord::default();
        assert_eq!(queued_files(&backfill, &mut record), ["4.history", "5.history"]);
        assert_eq!(record.segments_of, Epoch(6), "the epoch of the segments is still unknown");
    }

    /// Removes the given WAL segments of epoch 3 from the test's `pg_wal`.
    fn remove_segments(backfill: &ArchiveBackfill, numbers: std::ops::Range<u64>) {
        for number in numbers {
            let name = Segment { timeline: Timeline(3), number }.file_name(MIB);
            std::fs::remove_file(backfill.layout.wal_dir().join(&name)).unwrap();
            set_status(&backfill.layout.wal_dir(), &name, None, &backfill.user).unwrap();
        }
    }

    fn summarize_alarms(alarms: Vec<Alarm>) -> Vec<(String, bool)> {
        let names = "000000030000000000000008 to 000000030000000000000009";
        alarms.into_iter().map(|a| (a.subject.clone(), a.text.contains(names))).collect()
    }

    #[test]
    fn standby_retains_wal_missing_from_primary() {
        // The primary lacks segments 8 and 9, and archives all others.
        let (_a, primary) = promoted(ArchiveMode::On);
        remove_segments(&primary, 8..10);
        let mut record = record_until(8, true);
        primary.queue_missed_files(&mut record, Epoch(6)).unwrap();
        for number in 10..13 {
            let name = Segment { timeline: Timeline(3), number }.file_name(MIB);
            set_status(&primary.layout.wal_dir(), &name, Some(ArchiveStatus::Done), &primary.user)
                .unwrap();
        }
        let hole = ArchiveGap { from: Lsn(8 * MIB), end: Lsn(10 * MIB) };
        assert_eq!(record.hole, Some(hole));
        record.known = primary.compute_progress(&record, Epoch(6), false).unwrap();
        let reported = record.known.unwrap();
        assert_eq!((reported.until, reported.hole.0), (Lsn(13 * MIB), Some(hole)));
        let alarms = |record: &mut ArchiveRecord| {
            summarize_alarms(primary.primary_alarms(record, Epoch(6)).unwrap())
        };
        assert_eq!(alarms(&mut record), [("hole".to_owned(), true)]);

        // A standby that has them retains them and queues them after its promotion. Files still
        // pending from its own time as primary are not assumed to be archived.
        let (_c, standby) = promoted(ArchiveMode::On);
        let third = "000000030000000000000009";
        set_status(&standby.layout.wal_dir(), third, Some(ArchiveStatus::Ready), &standby.user)
            .unwrap();
        let mut theirs = ArchiveRecord { known: Some(reported), ..ArchiveRecord::default() };
        let (held, lacks) = standby.segments_in_hole(&theirs).unwrap();
        assert!(!lacks);
        assert_eq!(
            summarize_alarms(standby.standby_alarms(&mut theirs, held).unwrap()),
            [("hole".to_owned(), true)]
        );
        let wanted = |lacks_hole| {
            let mut watch = ArchiveState::default();
            (watch.record, watch.mode) = (Some(theirs.clone()), Some(ArchiveMode::On));
            (watch.lacks_hole, watch.backup) = (lacks_hole, Some(BackupStatus::default()));
            watch.retention(Lsn(0))
        };
        assert_eq!(wanted(false), WalRetention::From(Lsn(8 * MIB)));
        assert_eq!(wanted(true), WalRetention::From(Lsn(13 * MIB)));
        assert_eq!(standby.reconcile_pending(&mut theirs, None).unwrap().get(third), None);
        let text = format!(
            "2\t{}\ta\n3\t{}\tb\n6\t{}\tc\n",
            Lsn(MIB),
            Lsn(13 * MIB + 77),
            Lsn(13 * MIB + 99)
        );
        std::fs::write(standby.layout.wal_dir().join("00000007.history"), text).unwrap();
        theirs.known = Some(ArchiveProgress { ended: true, ..reported });
        standby.queue_missed_files(&mut theirs, Epoch(7)).unwrap();
        let archive_dir = standby.scan().unwrap();
        for name in ["000000030000000000000008", third] {
            assert_eq!(archive_dir.status_of(name), Some(Some(ArchiveStatus::Ready)), "{name}");
        }
        let computed = standby.compute_progress(&theirs, Epoch(7), false).unwrap().unwrap();
        assert_eq!((computed.until, computed.hole.0), (Lsn(8 * MIB), None), "not archived yet");
        assert!(computed > reported);
    }

    #[test]
    fn an_archive_gap_is_closed_by_a_base_backup() {
        let (_dir, backfill) = promoted(ArchiveMode::On);
        remove_segments(&backfill, 8..10);
        let mut record = record_until(8, true);
        backfill.queue_missed_files(&mut record, Epoch(6)).unwrap();
        let backup = |name: &str, label: &str| {
            let text = format!("START TIMELINE: 6\nLABEL: {label}\n");
            std::fs::write(backfill.layout.wal_dir().join(name), text).unwrap();
        };
        backup("00000003000000000000000A.00000028.backup", basebackup::APPLICATION_NAME);
        backup("000000030000000000000009.00000028.backup", "nightly");
        backfill.close_hole(&mut record, Epoch(6)).unwrap();
        assert!(
            record.hole.is_some(),
            "neither a clone nor a backup that starts inside the gap closes it"
        );
        backup("00000006000000000000000E.00000028.backup", "nightly");
        backfill.close_hole(&mut record, Epoch(6)).unwrap();
        assert_eq!(record.hole, None);
        let before = ArchiveProgress {
            hole: Reverse(Some(ArchiveGap { from: Lsn(0), end: Lsn(1) })),
            ..backfill.compute_progress(&record, Epoch(6), false).unwrap().unwrap()
        };
        assert!(
            backfill.compute_progress(&record, Epoch(6), false).unwrap().unwrap() > before,
            "progress without the gap is newer"
        );
    }

    #[test]
    fn unlabeled_clone_does_not_close_archive_gap() {
        let (_dir, backfill) = promoted(ArchiveMode::On);
        remove_segments(&backfill, 8..10);
        let mut record = record_until(8, true);
        backfill.queue_missed_files(&mut record, Epoch(6)).unwrap();
        let backup = |number| {
            let start_segment = Segment { timeline: Timeline(6), number }.file_name(MIB);
            let name = format!("{start_segment}.00000028.backup");
            let text = "START TIMELINE: 6\nLABEL: pg_basebackup base backup\n";
            std::fs::write(backfill.layout.wal_dir().join(name), text).unwrap();
        };
        backup(14);
        let old = ArchiveBackfill {
            clones_labeled: false,
            layout: backfill.layout.clone(),
            ..promoted(ArchiveMode::On).1
        };
        old.record_unlabeled_clones(&mut record, Some(Lsn(14 * MIB + 99)));
        old.close_hole(&mut record, Epoch(6)).unwrap();
        assert!(record.hole.is_some());
        let text = &old.primary_alarms(&mut record, Epoch(6)).unwrap()[0].text;
        assert!(text.contains("after all nodes are upgraded"), "{text}");
        // All nodes are upgraded now, but the clone's backup history file remains.
        backfill.record_unlabeled_clones(&mut record, None);
        backfill.close_hole(&mut record, Epoch(6)).unwrap();
        assert!(record.hole.is_some());
        backup(15);
        backfill.close_hole(&mut record, Epoch(6)).unwrap();
        assert_eq!(record.hole, None);
    }

    #[test]
    fn progress_of_abandoned_timeline_is_ignored() {
        let (_dir, backfill) = promoted(ArchiveMode::On);
        // Epoch 5 started at segment 10, and its primary was abandoned with all of its WAL.
        let mut record = record_until(12, true);
        let progress = record.known.as_mut().unwrap();
        (progress.epoch, progress.start) = (Epoch(5), Lsn(10 * MIB + 7));
        let all = ["300000A", "300000B", "300000C", "4.history", "5.history"];
        assert_eq!(queued_files(&backfill, &mut record), all);
    }

    #[test]
    fn rejected_files_are_saved() {
        let (_dir, backfill) = promoted(ArchiveMode::On);
        let (mut record, name) = (ArchiveRecord::default(), "00000003000000000000000A");
        std::fs::write(backfill.layout.wal_dir().join(name), "whole").unwrap();
        let done = |name: &str| (name.to_owned(), Some(ArchiveStatus::Done));
        let mut marks = StatusChanges::from([done(name), done("00000004.history")]);
        backfill.save_rejected_files(&mut record, &mut marks).unwrap();
        assert_eq!(marks.len(), 2);
        let dir = record.refused.clone().unwrap();
        let kept: Vec<_> =
            std::fs::read_dir(&dir).unwrap().map(|e| e.unwrap().file_name()).collect();
        assert_eq!(kept, [name], "placeholders are not saved");
        assert_eq!(std::fs::read(dir.join(name)).unwrap(), b"whole");
        assert!(backfill.layout.prune_aside(1, 0, &backfill.user).unwrap().is_empty());
        let mut more = StatusChanges::from([done("00000003000000000000000B")]);
        backfill.save_rejected_files(&mut record, &mut more).unwrap();
        assert_eq!(
            backfill.layout.list_aside().unwrap().len(),
            1,
            "all rejected files are saved in one directory"
        );
        let alarms = backfill.standby_alarms(&mut record, None).unwrap();
        assert!(alarms[0].text.contains(dir.to_str().unwrap()), "{alarms:?}");
        std::fs::remove_dir_all(&dir).unwrap();
        assert!(backfill.standby_alarms(&mut record, None).unwrap().is_empty());
        // A file that cannot be saved is not marked as archived.
        let mut gone = StatusChanges::from([done("0000000300000000000000FF")]);
        backfill.save_rejected_files(&mut record, &mut gone).unwrap();
        assert!(gone.is_empty() && record.doubts.contains("0000000300000000000000FF"));
    }

    #[test]
    fn status_files_are_trusted_with_archive_mode_always() {
        let (_dir, backfill) = promoted(ArchiveMode::Always);
        let mut record = record_until(11, true);
        assert_eq!(queued_files(&backfill, &mut record), ["4.history", "5.history"]);
        assert_eq!(record.segments_of, Epoch(6));
    }
}
