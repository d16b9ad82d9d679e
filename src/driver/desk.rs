//! Queues WAL for `archive_command` that a failed primary did not archive, and derives the archive
//! progress from `archive_status`.
//!
//! PostgreSQL archives only the WAL that it wrote itself. Nothing would archive a lost primary's
//! backlog, or the history files of epochs without a promotion, and recovery from the archive would
//! silently stop before them. This module finds those files. A file that the archive may lack is
//! kept until an operator has reviewed it.

use std::cmp::Reverse;

use quorate_agent::driver::Error;
use quorate_domain::alarm::{Alarm, AlarmCode};
use quorate_domain::archive::{Archived, Hole};
use quorate_host::clock::{BootClock, Clock};
use quorate_postgres::archive::{Mark, Shelf, set_mark};
use quorate_postgres::history::{self, History};
use quorate_postgres::layout::Layout;
use quorate_postgres::os_user::OsUser;
use quorate_postgres::wal::Segment;
use quorate_postgres::{aside, basebackup, files};
use quorate_types::{Epoch, Lsn, Timeline};
use tracing::{info, warn};

use crate::archive::{Book, Mode};
use crate::doubts::Marks;
use crate::error::{self, Result};

/// Inputs for backfilling the archive from one member's `pg_wal`.
pub(super) struct Desk {
    pub layout: Layout,
    pub segment_bytes: u64,
    pub user: OsUser,
    pub mode: Mode,
    /// Whether the wait for the previous primary's final report has timed out.
    pub impatient: bool,
    /// Whether every member clone carries Quorate's backup label. A clone made by an earlier
    /// version looks like the operator's base backup.
    pub labelled: bool,
}

impl Desk {
    pub fn look(&self) -> Result<Shelf> {
        Shelf::look(&self.layout.wal_dir(), self.segment_bytes).map_err(error::file)
    }

    fn history(&self, timeline: Timeline) -> Result<Option<History>> {
        history::read(&self.layout.wal_dir(), timeline).map_err(|e| Error::Failed(e.to_string()))
    }

    pub fn mark(&self, marks: &Marks) -> Result<()> {
        for (name, mark) in marks {
            set_mark(&self.layout.wal_dir(), name, *mark, &self.user).map_err(error::file)?;
        }
        Ok(())
    }

    /// Returns the status changes for the history files before timeline `own`. A primary of a
    /// version that did not queue placeholders has archived none of them.
    fn histories(&self, shelf: &Shelf, book: &Book, own: Timeline) -> Result<Marks> {
        let mut marks = Marks::new();
        let known = book.known.map(|k| k.histories);
        for (timeline, mark) in shelf.histories(known.unwrap_or(Timeline(1)), own) {
            let true_mark =
                mark == Some(Mark::Ready) || self.mode == Mode::Always && mark.is_some();
            if true_mark {
                continue;
            }
            let owed = known.is_some()
                || self.history(timeline)?.is_some_and(|history| history.is_placeholder());
            let wanted = if owed { Mark::Ready } else { Mark::Done };
            if mark != Some(wanted) {
                marks.insert(history::file_name(timeline), Some(wanted));
            }
        }
        Ok(marks)
    }

    /// Marks as done the files that are still pending from this member's time as primary but were
    /// archived by another primary since. The command might reject them, which would block all
    /// archiving. The other pending files are recorded as possibly archived.
    pub fn settle(&self, book: &mut Book, own: Option<Epoch>) -> Result<Marks> {
        let Some(known) = book.known.filter(|_| self.mode == Mode::On) else {
            return Ok(Marks::new());
        };
        let Some(history) = self.history(known.epoch.timeline())? else { return Ok(Marks::new()) };
        let mut waiting = self.look()?.waiting(&history, known.until, known.histories);
        for (name, archived) in &mut waiting {
            let segment = Segment::parse(name, self.segment_bytes);
            let begins = segment.map(|s| s.start(self.segment_bytes));
            *archived &= !begins.is_some_and(|at| known.hole.0.is_some_and(|hole| hole.has(at)));
        }
        // Files that this primary wrote itself cannot be in the archive yet.
        let own = own.map(|epoch| format!("{:08X}", epoch.timeline().0));
        let doubtful = |(name, archived): &(&String, &bool)| {
            !**archived && own.as_ref().is_none_or(|own| !name.starts_with(own))
        };
        book.doubts.add(waiting.iter().filter(doubtful).map(|(name, _)| name));
        let archived = waiting.into_iter().filter(|(_, archived)| *archived);
        let marks = archived.map(|(name, _)| (name, Some(Mark::Done))).collect();
        self.mark(&marks)?;
        Ok(marks)
    }

    /// Queues the files that the primaries before `epoch` are known not to have archived. Returns
    /// the status changes made.
    pub fn hand_over(&self, book: &mut Book, epoch: Epoch) -> Result<Marks> {
        if (book.histories_of, book.segments_of) == (epoch, epoch) {
            return Ok(Marks::new());
        }
        let Some(history) = self.history(epoch.timeline())? else { return Ok(Marks::new()) };
        let mut marks = Marks::new();
        if book.histories_of != epoch {
            marks = self.settle(book, Some(epoch))?;
        }
        let shelf = self.look()?;
        if book.histories_of != epoch {
            marks.extend(self.histories(&shelf, book, epoch.timeline())?);
            // Some were queued before the promotion.
            let before = shelf.histories(Timeline(1), epoch.timeline());
            let waits = before.filter(|(_, mark)| *mark == Some(Mark::Ready));
            let waits: Vec<String> = waits.map(|(t, _)| history::file_name(t)).collect();
            book.doubts.add(waits.iter());
            book.histories_of = epoch;
        }
        if book.segments_of != epoch {
            let from = book.known.map_or(history.start(), |k| self.until(&history, &k));
            let mut owed = shelf.owed(&history, from, history.start());
            if let Some(hole) = book.known.and_then(|k| k.hole.0) {
                let before = shelf.owed(&history, hole.from, hole.end.min(from));
                owed.segments.extend(before.segments);
                owed.missing = match (before.missing, owed.missing) {
                    (Some((first, _)), Some((_, last))) => Some((first, last)),
                    (before, after) => before.or(after),
                };
            }
            let last_word = book.known.is_some_and(|k| {
                k.ended && history.parent().is_none_or(|parent| k.epoch.timeline() >= parent)
            });
            let nothing = owed.segments.is_empty() && owed.missing.is_none();
            if nothing || last_word || self.impatient || self.mode == Mode::Always {
                for segment in owed.segments.iter().filter(|_| self.mode != Mode::Always) {
                    let name = segment.file_name(self.segment_bytes);
                    if shelf.mark_of(&name) != Some(Some(Mark::Ready)) {
                        marks.insert(name, Some(Mark::Ready));
                    }
                }
                book.hole = owed.missing.map(|(first, last)| {
                    warn!(?first, ?last, "WAL that was not archived is not there any more");
                    let behind = Segment { number: last.number + 1, ..last };
                    let start = |segment: Segment| segment.start(self.segment_bytes);
                    Hole { from: start(first), end: start(behind) }
                });
                book.segments_of = epoch;
            }
        }
        book.doubts.add(marks.iter().filter(|(_, m)| **m == Some(Mark::Ready)).map(|(n, _)| n));
        self.mark(&marks)?;
        Ok(marks)
    }

    /// Records that a backup started at or before `written` may be an unlabeled member clone. Its
    /// backup history file remains after all members have been upgraded.
    pub fn doubt_backups(&self, book: &mut Book, written: Option<Lsn>) {
        // A backup starts in a new segment. Rounding up writes the record only once per segment.
        let end = written.map(|at| Lsn(at.0.next_multiple_of(self.segment_bytes)));
        book.copies_until = book.copies_until.max(end.unwrap_or_default());
    }

    /// Clears the hole once a base backup has started after it, because recovery no longer needs
    /// that WAL.
    pub fn close_hole(&self, book: &mut Book, epoch: Epoch) -> Result<()> {
        let Some(hole) = book.hole.filter(|_| self.labelled) else { return Ok(()) };
        let Some(history) = self.history(epoch.timeline())? else { return Ok(()) };
        for name in self.look()?.backups_since(&history, hole.end.max(book.copies_until)) {
            let path = self.layout.wal_dir().join(name);
            let about = files::read_if_exists(&path).map_err(error::file)?.unwrap_or_default();
            // A member clone is not a backup.
            let ours = format!("LABEL: {}", basebackup::APPLICATION_NAME);
            if !String::from_utf8_lossy(&about).lines().any(|line| line == ours) {
                info!(backup = name, "no recovery needs the WAL that the archive lacks any more");
                book.hole = None;
                break;
            }
        }
        Ok(())
    }

    /// Saves a copy of each rejected file before it is marked as archived, because the archive's
    /// version may be truncated. Placeholders are skipped, since any content will do.
    pub fn put_aside(&self, book: &mut Book, marks: &mut Marks) -> Result<()> {
        let given_up = marks.iter().filter(|(_, mark)| **mark == Some(Mark::Done));
        let given_up: Vec<String> = given_up.map(|(name, _)| name.clone()).collect();
        for name in given_up {
            if let Some(timeline) = history::parse_file_name(&name)
                && self.history(timeline)?.is_none_or(|history| history.is_placeholder())
            {
                continue;
            }
            if let Err(e) = self.keep(book, &name) {
                warn!(file = %name, error = %e, "it is not kept aside, so it is offered again");
                marks.remove(&name);
                book.doubts.add([name].iter());
            }
        }
        Ok(())
    }

    fn keep(&self, book: &mut Book, name: &str) -> Result<()> {
        let dir = match book.refused.take().filter(|dir| dir.exists()) {
            Some(dir) => dir,
            None => {
                self.layout.aside_path(BootClock.wall(), aside::REFUSED).map_err(error::place)?
            }
        };
        let to = dir.join(name);
        let copied = files::ensure_dir(&dir, 0o700, &self.user)
            .and_then(|()| files::remove_if_exists(&to))
            .and_then(|_| files::copy_file(&self.layout.wal_dir().join(name), &to, &self.user))
            .and_then(|_| files::sync_dir(&dir));
        if copied.is_err() {
            // A partial file would be mistaken for a complete one, and an empty directory for saved
            // files.
            let _ = std::fs::remove_file(&to);
            let _ = std::fs::remove_dir(&dir);
        }
        book.refused = Some(dir);
        copied.map_err(error::file)
    }

    /// On a standby, returns the range of local segments that the archive lacks, and whether there
    /// are none.
    pub fn held(&self, book: &Book) -> Result<(Option<String>, bool)> {
        let known = book.known.filter(|_| self.mode == Mode::On);
        let Some((known, hole)) = known.and_then(|k| Some((k, k.hole.0?))) else {
            return Ok((None, true));
        };
        let Some(history) = self.history(known.epoch.timeline())? else { return Ok((None, false)) };
        let here = self.look()?.owed(&history, hole.from, hole.end).segments;
        let ends = here.first().zip(here.last());
        Ok((ends.map(|(first, last)| self.names(*first, *last)), here.is_empty()))
    }

    fn names(&self, first: Segment, last: Segment) -> String {
        let name = |segment: Segment| segment.file_name(self.segment_bytes);
        if first == last { name(first) } else { format!("{} to {}", name(first), name(last)) }
    }

    /// Returns the archive alarms of the primary of `epoch`.
    pub fn alarms_of_primary(&self, book: &mut Book, epoch: Epoch) -> Result<Vec<Alarm>> {
        let about = |subject, text| Alarm::about(AlarmCode::ArchiveFailing, subject, text);
        let mut alarms = self.alarm_of_kept(book)?;
        if let Some(hole) = book.hole
            && let Some(history) = self.history(epoch.timeline())?
        {
            let (shelf, bytes) = (self.look()?, self.segment_bytes);
            let names = self.names(
                shelf.file(&history, hole.from.0 / bytes),
                shelf.file(&history, (hole.end.0 / bytes).saturating_sub(1)),
            );
            let when = if self.labelled { "" } else { " once all nodes have this version" };
            let text = format!(
                "the archive lacks WAL that this primary does not have: {names}; a recovery from the \
                 archive ends there. Take a new base backup{when}, or switch over to a member that \
                 says it still has it"
            );
            alarms.push(about("hole", text));
        }
        if let Some(names) = book.doubts.refused() {
            let text = format!(
                "the archive takes other files, and refuses these, which another primary may have \
                 archived before: {names}; see that the archive has them whole. They are kept, and \
                 offered again for some minutes"
            );
            alarms.push(about("refused", text));
        }
        Ok(alarms)
    }

    /// Returns the archive alarms of a standby that holds the missing segments `held`.
    pub fn alarms_of_standby(&self, book: &mut Book, held: Option<String>) -> Result<Vec<Alarm>> {
        let mut alarms = self.alarm_of_kept(book)?;
        alarms.extend(held.map(|names| {
            let text = format!(
                "this member still has WAL that neither the archive nor the primary has: {names}; it \
                 keeps it, and all later WAL, until it is the primary and archives it, or until a \
                 new base backup was taken"
            );
            Alarm::about(AlarmCode::ArchiveFailing, "hole", text)
        }));
        Ok(alarms)
    }

    /// Returns an alarm about the saved rejected files until the operator removes them.
    fn alarm_of_kept(&self, book: &mut Book) -> Result<Vec<Alarm>> {
        let Some(dir) = &book.refused else { return Ok(Vec::new()) };
        if !files::exists(dir).map_err(error::file)? {
            book.refused = None;
            return Ok(Vec::new());
        }
        let text = format!(
            "the archive has refused the files in {}, since it has others of these names, which may be \
             torn: compare them, see that the archive has the whole ones, and remove the directory",
            dir.display()
        );
        Ok(vec![Alarm::about(AlarmCode::ArchiveFailing, "kept", text)])
    }

    /// Computes the archive progress from the status files of the primary of `epoch`, which are
    /// authoritative.
    pub fn judge(&self, book: &Book, epoch: Epoch, ended: bool) -> Result<Option<Archived>> {
        let timeline = epoch.timeline();
        let Some(history) = self.history(timeline)? else { return Ok(None) };
        let shelf = self.look()?;
        let (until, histories) = match book.known {
            Some(k) if k.epoch == epoch => (k.until, k.histories),
            Some(k) => {
                let until = self.until(&history, &k).min(self.begin(history.start()));
                // The local part of the hole was queued too.
                (k.hole.0.map_or(until, |hole| until.min(hole.from)), k.histories)
            }
            None => (self.begin(history.start()), Timeline(1)),
        };
        Ok(Some(Archived {
            epoch,
            ended,
            until: shelf.archived_until(&history, until),
            histories: shelf.archived_histories(timeline, histories),
            start: history.start(),
            hole: Reverse(book.hole),
        }))
    }

    /// Returns the LSN up to which WAL with this history is archived, according to the primary of
    /// another epoch. Its report does not apply past the point where the two timelines diverge.
    fn until(&self, history: &History, known: &Archived) -> Lsn {
        known.until.min(self.begin(history.common(known.epoch.timeline(), known.start)))
    }

    /// Returns the start of the segment that contains `lsn`.
    fn begin(&self, lsn: Lsn) -> Lsn {
        Lsn(lsn.0 - lsn.0 % self.segment_bytes)
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::backup::Note;

    use super::*;
    use crate::archive::{Wanted, Watch};

    const MIB: u64 = 1 << 20;

    /// Creates the `pg_wal` of a member that followed epoch 3 and was promoted in epoch 6. Epochs 4
    /// and 5 never had a primary.
    fn promoted(mode: Mode) -> (tempfile::TempDir, Desk) {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let layout = Layout::new(path("data"), path("run"), path("run"), path("log")).unwrap();
        let wal = &layout.wal_dir();
        std::fs::create_dir_all(wal.join("archive_status")).unwrap();
        let user = OsUser::current().unwrap();
        let write = |name: &str, text: String, done: bool| {
            std::fs::write(wal.join(name), text).unwrap();
            set_mark(wal, name, done.then_some(Mark::Done), &user).unwrap();
        };
        let start = Lsn(13 * MIB + 77);
        write("00000003.history", format!("2\t{}\ta\n", Lsn(MIB)), true);
        history::fill_below(wal, Timeline(3), Timeline(6), &user).unwrap();
        let text = format!("2\t{}\ta\n3\t{start}\tb\n", Lsn(MIB));
        write("00000006.history", text, true);
        for number in 8..14 {
            let segment = Segment { timeline: Timeline(3), number };
            // WAL received by streaming.
            write(&segment.file_name(MIB), String::new(), number < 13);
        }
        let own = Segment { timeline: Timeline(6), number: 13 };
        write(&own.file_name(MIB), String::new(), false);
        (dir, Desk { layout, segment_bytes: MIB, user, mode, impatient: false, labelled: true })
    }

    fn knows(until: u64, ended: bool) -> Book {
        let (epoch, until) = (Epoch(3), Lsn(until * MIB));
        let (start, hole) = (Lsn(MIB), Reverse(None));
        let known = Some(Archived { epoch, ended, until, histories: Timeline(3), start, hole });
        Book { known, ..Book::default() }
    }

    /// Runs the backfill and returns the shortened names of the queued files.
    fn handed(desk: &Desk, book: &mut Book) -> Vec<String> {
        let marks = desk.hand_over(book, Epoch(6)).unwrap();
        assert_eq!(book.hole, None);
        let ready = marks.into_iter().filter(|(_, mark)| *mark == Some(Mark::Ready));
        let short = |name: String| name.trim_start_matches('0').replace("0000000000", "");
        ready.map(|(name, _)| short(name)).collect()
    }

    #[test]
    fn a_successor_hands_over_what_is_owed_and_no_more() {
        let (_dir, desk) = promoted(Mode::On);
        let mut book = knows(11, false);
        // History files are queued at once. Segments wait for the old primary's final report.
        assert_eq!(handed(&desk, &mut book), ["4.history", "5.history"]);
        assert_eq!(handed(&desk, &mut book), Vec::<String>::new());
        assert_eq!(book.segments_of, Epoch(0));
        book.known = knows(12, true).known;
        assert_eq!(handed(&desk, &mut book), ["300000C"]);
        assert_eq!(book.segments_of, Epoch(6));
        assert_eq!(handed(&desk, &mut book), Vec::<String>::new(), "once");

        // First none of it is archived, then all of it.
        let known = |book: &Book| desk.judge(book, Epoch(6), false).unwrap().unwrap();
        assert_eq!((known(&book).until, known(&book).histories), (Lsn(12 * MIB), Timeline(3)));
        for name in ["00000004.history", "00000005.history", "00000003000000000000000C"] {
            set_mark(&desk.layout.wal_dir(), name, Some(Mark::Done), &desk.user).unwrap();
        }
        assert_eq!((known(&book).until, known(&book).histories), (Lsn(13 * MIB), Timeline(6)));
    }

    #[test]
    fn what_waits_from_an_earlier_leadership_is_settled() {
        let (_dir, desk) = promoted(Mode::On);
        let mark =
            |name| set_mark(&desk.layout.wal_dir(), name, Some(Mark::Ready), &desk.user).unwrap();
        for name in ["00000003.history", "00000003000000000000000A", "00000003000000000000000B"] {
            mark(name);
        }
        mark("00000006.history");
        let mut book = knows(11, true);
        let marks = desk.hand_over(&mut book, Epoch(6)).unwrap();
        for name in ["00000003.history", "00000003000000000000000A"] {
            assert_eq!(marks.get(name), Some(&Some(Mark::Done)), "{name}");
        }
        let doubtful = |name: &str| book.doubts.has(name);
        assert!(doubtful("00000003000000000000000B") && !doubtful("00000006.history"));
    }

    #[test]
    fn nobody_waits_for_ever_for_a_last_word() {
        let (_dir, desk) = promoted(Mode::On);
        let desk = Desk { impatient: true, ..desk };
        let all = ["4.history", "5.history", "300000B", "300000C"];
        let mut marks = handed(&desk, &mut knows(11, false));
        marks.sort_by_key(|name| !name.contains('.'));
        assert_eq!(marks, all);
    }

    #[test]
    fn placeholders_of_earlier_versions_are_handed_over() {
        let (_dir, desk) = promoted(Mode::On);
        for name in ["00000004.history", "00000005.history"] {
            // This is their status on a standby that followed the member that wrote them.
            set_mark(&desk.layout.wal_dir(), name, Some(Mark::Done), &desk.user).unwrap();
        }
        let mut book = Book::default();
        assert_eq!(handed(&desk, &mut book), ["4.history", "5.history"]);
        assert_eq!(book.segments_of, Epoch(6), "of segments nothing is known");
    }

    /// Removes these segments of epoch 3.
    fn lose(desk: &Desk, numbers: std::ops::Range<u64>) {
        for number in numbers {
            let name = Segment { timeline: Timeline(3), number }.file_name(MIB);
            std::fs::remove_file(desk.layout.wal_dir().join(&name)).unwrap();
            set_mark(&desk.layout.wal_dir(), &name, None, &desk.user).unwrap();
        }
    }

    fn told(alarms: Vec<Alarm>) -> Vec<(String, bool)> {
        let names = "000000030000000000000008 to 000000030000000000000009";
        alarms.into_iter().map(|a| (a.subject.clone(), a.text.contains(names))).collect()
    }

    #[test]
    fn what_the_primary_lacks_is_kept_by_who_has_it() {
        // The primary lacks segments 8 and 9, and archives all others.
        let (_a, primary) = promoted(Mode::On);
        lose(&primary, 8..10);
        let mut book = knows(8, true);
        primary.hand_over(&mut book, Epoch(6)).unwrap();
        for number in 10..13 {
            let name = Segment { timeline: Timeline(3), number }.file_name(MIB);
            set_mark(&primary.layout.wal_dir(), &name, Some(Mark::Done), &primary.user).unwrap();
        }
        let hole = Hole { from: Lsn(8 * MIB), end: Lsn(10 * MIB) };
        assert_eq!(book.hole, Some(hole));
        book.known = primary.judge(&book, Epoch(6), false).unwrap();
        let said = book.known.unwrap();
        assert_eq!((said.until, said.hole.0), (Lsn(13 * MIB), Some(hole)));
        let alarms = |book: &mut Book| told(primary.alarms_of_primary(book, Epoch(6)).unwrap());
        assert_eq!(alarms(&mut book), [("hole".to_owned(), true)]);

        // A standby that has them retains them and queues them after its promotion. Files still
        // pending from its own time as primary are not assumed to be archived.
        let (_c, standby) = promoted(Mode::On);
        let third = "000000030000000000000009";
        set_mark(&standby.layout.wal_dir(), third, Some(Mark::Ready), &standby.user).unwrap();
        let mut theirs = Book { known: Some(said), ..Book::default() };
        let (held, lacks) = standby.held(&theirs).unwrap();
        assert!(!lacks);
        assert_eq!(
            told(standby.alarms_of_standby(&mut theirs, held).unwrap()),
            [("hole".to_owned(), true)]
        );
        let wanted = |lacks_hole| {
            let mut watch = Watch::default();
            (watch.book, watch.mode) = (Some(theirs.clone()), Some(Mode::On));
            (watch.lacks_hole, watch.backup) = (lacks_hole, Some(Note::default()));
            watch.wanted(Lsn(0))
        };
        assert_eq!(wanted(false), Wanted::From(Lsn(8 * MIB)));
        assert_eq!(wanted(true), Wanted::From(Lsn(13 * MIB)));
        assert_eq!(standby.settle(&mut theirs, None).unwrap().get(third), None);
        let text = format!(
            "2\t{}\ta\n3\t{}\tb\n6\t{}\tc\n",
            Lsn(MIB),
            Lsn(13 * MIB + 77),
            Lsn(13 * MIB + 99)
        );
        std::fs::write(standby.layout.wal_dir().join("00000007.history"), text).unwrap();
        theirs.known = Some(Archived { ended: true, ..said });
        standby.hand_over(&mut theirs, Epoch(7)).unwrap();
        let shelf = standby.look().unwrap();
        for name in ["000000030000000000000008", third] {
            assert_eq!(shelf.mark_of(name), Some(Some(Mark::Ready)), "{name}");
        }
        let judged = standby.judge(&theirs, Epoch(7), false).unwrap().unwrap();
        assert_eq!((judged.until, judged.hole.0), (Lsn(8 * MIB), None), "not archived yet");
        assert!(judged > said);
    }

    #[test]
    fn a_hole_is_closed_by_a_base_backup() {
        let (_dir, desk) = promoted(Mode::On);
        lose(&desk, 8..10);
        let mut book = knows(8, true);
        desk.hand_over(&mut book, Epoch(6)).unwrap();
        let backup = |name: &str, label: &str| {
            let text = format!("START TIMELINE: 6\nLABEL: {label}\n");
            std::fs::write(desk.layout.wal_dir().join(name), text).unwrap();
        };
        backup("00000003000000000000000A.00000028.backup", basebackup::APPLICATION_NAME);
        backup("000000030000000000000009.00000028.backup", "nightly");
        desk.close_hole(&mut book, Epoch(6)).unwrap();
        assert!(book.hole.is_some(), "a new member, and one that begins in the hole");
        backup("00000006000000000000000E.00000028.backup", "nightly");
        desk.close_hole(&mut book, Epoch(6)).unwrap();
        assert_eq!(book.hole, None);
        let before = Archived {
            hole: Reverse(Some(Hole { from: Lsn(0), end: Lsn(1) })),
            ..desk.judge(&book, Epoch(6), false).unwrap().unwrap()
        };
        assert!(desk.judge(&book, Epoch(6), false).unwrap().unwrap() > before, "it is newer");
    }

    #[test]
    fn a_copy_for_an_earlier_version_closes_no_hole() {
        let (_dir, desk) = promoted(Mode::On);
        lose(&desk, 8..10);
        let mut book = knows(8, true);
        desk.hand_over(&mut book, Epoch(6)).unwrap();
        let backup = |number| {
            let begun = Segment { timeline: Timeline(6), number }.file_name(MIB);
            let name = format!("{begun}.00000028.backup");
            let text = "START TIMELINE: 6\nLABEL: pg_basebackup base backup\n";
            std::fs::write(desk.layout.wal_dir().join(name), text).unwrap();
        };
        backup(14);
        let old = Desk { labelled: false, layout: desk.layout.clone(), ..promoted(Mode::On).1 };
        old.doubt_backups(&mut book, Some(Lsn(14 * MIB + 99)));
        old.close_hole(&mut book, Epoch(6)).unwrap();
        assert!(book.hole.is_some());
        let text = &old.alarms_of_primary(&mut book, Epoch(6)).unwrap()[0].text;
        assert!(text.contains("once all nodes have this version"), "{text}");
        // All nodes are upgraded now, but the clone's backup history file remains.
        desk.doubt_backups(&mut book, None);
        desk.close_hole(&mut book, Epoch(6)).unwrap();
        assert!(book.hole.is_some());
        backup(15);
        desk.close_hole(&mut book, Epoch(6)).unwrap();
        assert_eq!(book.hole, None);
    }

    #[test]
    fn what_a_lost_epoch_has_archived_is_of_another_log() {
        let (_dir, desk) = promoted(Mode::On);
        // Epoch 5 started at segment 10, and its primary was abandoned with all of its WAL.
        let mut book = knows(12, true);
        let known = book.known.as_mut().unwrap();
        (known.epoch, known.start) = (Epoch(5), Lsn(10 * MIB + 7));
        let all = ["300000A", "300000B", "300000C", "4.history", "5.history"];
        assert_eq!(handed(&desk, &mut book), all);
    }

    #[test]
    fn what_the_archive_refuses_is_kept_aside() {
        let (_dir, desk) = promoted(Mode::On);
        let (mut book, name) = (Book::default(), "00000003000000000000000A");
        std::fs::write(desk.layout.wal_dir().join(name), "whole").unwrap();
        let done = |name: &str| (name.to_owned(), Some(Mark::Done));
        let mut marks = Marks::from([done(name), done("00000004.history")]);
        desk.put_aside(&mut book, &mut marks).unwrap();
        assert_eq!(marks.len(), 2);
        let dir = book.refused.clone().unwrap();
        let kept: Vec<_> =
            std::fs::read_dir(&dir).unwrap().map(|e| e.unwrap().file_name()).collect();
        assert_eq!(kept, [name], "a placeholder is nothing to keep");
        assert_eq!(std::fs::read(dir.join(name)).unwrap(), b"whole");
        assert!(desk.layout.prune_aside(1, 0, &desk.user).unwrap().is_empty());
        let mut more = Marks::from([done("00000003000000000000000B")]);
        desk.put_aside(&mut book, &mut more).unwrap();
        assert_eq!(desk.layout.list_aside().unwrap().len(), 1, "all are in one place");
        let alarms = desk.alarms_of_standby(&mut book, None).unwrap();
        assert!(alarms[0].text.contains(dir.to_str().unwrap()), "{alarms:?}");
        std::fs::remove_dir_all(&dir).unwrap();
        assert!(desk.alarms_of_standby(&mut book, None).unwrap().is_empty());
        // A file that cannot be saved is not marked as archived.
        let mut gone = Marks::from([done("0000000300000000000000FF")]);
        desk.put_aside(&mut book, &mut gone).unwrap();
        assert!(gone.is_empty() && book.doubts.has("0000000300000000000000FF"));
    }

    #[test]
    fn where_every_member_archives_its_marks_are_true() {
        let (_dir, desk) = promoted(Mode::Always);
        let mut book = knows(11, true);
        assert_eq!(handed(&desk, &mut book), ["4.history", "5.history"]);
        assert_eq!(book.segments_of, Epoch(6));
    }
}
