//! WAL archive state across failovers, for the operator's `archive_command`.
//!
//! Each member keeps an archive record on disk and raises alarms from it. Once per epoch, the
//! writable primary queues the files that earlier primaries did not archive (see [`super::desk`]).
//! Every primary reports its archive progress to all members, and a stopped primary reports its
//! final progress, because an `archive_command` that rejects existing files must not get them
//! twice. WAL that the primary never had remains a *hole*: any member that still has that WAL
//! retains it until it is archived or no longer needed.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_agent::driver::Error;
use quorate_config::{BACKUP_NOTE, COMMAND_NOTE};
use quorate_domain::alarm::{Alarm, AlarmCode};
use quorate_domain::archive::{Archived, Hole};
use quorate_domain::backup::{Note, Ran};
use quorate_domain::level::Level;
use quorate_host::small_file;
use quorate_postgres::sql::Session;
use quorate_postgres::{archive, history, reserve};
use quorate_types::{Epoch, Lsn, SystemId, Timeline};
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use crate::desk::Desk;
use crate::doubts::{Doubts, Stats};
use crate::error::{self, Result};
use crate::{PgDatabase, blocking, lock};

/// Interval between archive checks.
const EVERY: Duration = Duration::from_secs(1);
/// Maximum wait for the previous primary's final archive report. Its node may be down.
const PATIENCE: Duration = Duration::from_secs(30);

/// `archive_mode` (PostgreSQL manual, section 20.5.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// Nothing is archived.
    Off,
    /// The primary archives.
    On,
    /// Every member archives what it receives.
    Always,
}

/// Oldest WAL that must be retained for the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    /// Not reported yet. The retained WAL may be the only copy.
    Unknown,
    Nothing,
    From(Lsn),
}

/// The member's persistent archive state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Book {
    /// System identifier of the data that this record describes.
    #[serde(default)]
    pub(super) system_id: Option<SystemId>,
    /// Archive progress, from the newest primary that has reported it.
    pub(super) known: Option<Archived>,
    /// Last epoch in which this member queued the earlier timeline history files.
    pub(super) histories_of: Epoch,
    /// Last epoch in which this member queued the earlier WAL segments.
    pub(super) segments_of: Epoch,
    /// WAL that was missing when the segments were queued.
    #[serde(default)]
    pub(super) hole: Option<Hole>,
    /// Queued files that may already be in the archive.
    #[serde(default)]
    pub(super) doubts: Doubts,
    /// Directory with copies of the files that the archive has permanently rejected.
    #[serde(default)]
    pub(super) refused: Option<PathBuf>,
    /// A base backup that started before this LSN may be a member's clone rather than a real
    /// backup.
    #[serde(default)]
    pub(super) copies_until: Lsn,
}

/// In-memory archive state for one run of the agent.
#[derive(Debug, Default)]
pub(super) struct Watch {
    pub(super) book: Option<Book>,
    looked: Option<Instant>,
    /// `archive_mode` of the running server.
    pub(super) mode: Option<Mode>,
    /// Epoch in which this member is primary, and since when.
    leads: Option<(Epoch, Instant)>,
    /// Alarms about missing and rejected files.
    alarms: Vec<Alarm>,
    /// Whether this member has none of the WAL that is missing from the archive.
    pub(super) lacks_hole: bool,
    /// Whether the archive status files have not been reconciled since this standby started.
    unsettled: bool,
    /// Status of the backup process, which keeps its own WAL archive.
    pub(super) backup: Option<Note>,
}

impl Watch {
    pub(super) fn forget_tree(&mut self) {
        let book = self.book.take();
        *self = Self { book, unsettled: true, ..Self::default() };
    }

    pub(super) fn known(&self) -> Option<Archived> {
        self.book.as_ref().and_then(|book| book.known)
    }

    /// Returns the oldest WAL to retain for archiving, if any. `end` is the end of the member's
    /// WAL. A primary retains it too: WAL that is unarchived when it stops would be removed soon
    /// after it restarts as a standby.
    pub(super) fn wanted(&self, end: Lsn) -> Wanted {
        let by_command = match (self.mode, self.known()) {
            (Some(Mode::Off | Mode::Always), _) => Wanted::Nothing,
            (Some(Mode::On), Some(known)) => {
                let hole = known.hole.0.filter(|_| !self.lacks_hole);
                Wanted::From(hole.map_or(known.until, |hole| hole.from.min(known.until)))
            }
            (None, _) | (_, None) => Wanted::Unknown,
        };
        let Some(backup) = &self.backup else { return Wanted::Unknown };
        let oldest = Lsn(backup.log_bytes_max.map_or(0, |most| end.0.saturating_sub(most)));
        match (by_command, backup.log_wanted.map(|from| from.max(oldest))) {
            (Wanted::Nothing, Some(from)) => Wanted::From(from),
            (Wanted::From(known), Some(from)) => Wanted::From(known.min(from)),
            (by_command, _) => by_command,
        }
    }

    pub(super) fn alarms(&self) -> impl Iterator<Item = Alarm> {
        let problems = self.backup.iter().flat_map(|note| &note.problems);
        let problems = problems.map(String::as_str).collect::<Vec<_>>().join("; ");
        let of_backup = (!problems.is_empty()).then(|| Alarm::new(AlarmCode::Backup, problems));
        self.alarms.clone().into_iter().chain(of_backup)
    }
}

impl PgDatabase {
    fn book_file(&self) -> PathBuf {
        self.settings.state_dir.join("archive.json")
    }

    /// Loads the archive record. An unreadable record is discarded, which only causes more files to
    /// be queued.
    async fn book(&self) -> Result<Book> {
        if let Some(book) = &lock(&self.memory).archive.book {
            return Ok(book.clone());
        }
        let whose = |book: &Book| book.system_id;
        let (book, system_id) = self.read_about_data(self.book_file(), whose).await?;
        let book = book.unwrap_or_else(|| Book { system_id, ..Book::default() });
        lock(&self.memory).archive.book = Some(book.clone());
        Ok(book)
    }

    async fn keep_book(&self, book: Book) -> Result<()> {
        if lock(&self.memory).archive.book.as_ref() == Some(&book) {
            return Ok(());
        }
        let (path, owner, kept) = (self.book_file(), self.owner.clone(), book.clone());
        let write = move || {
            let bytes = serde_json::to_vec_pretty(&kept).unwrap_or_default();
            reserve::write_twin(&path, &bytes, true, &owner)
        };
        self.book_turn.write(write).await?.map_err(error::file)?;
        lock(&self.memory).archive.book = Some(book);
        Ok(())
    }

    async fn archive_mode(&self, session: &mut Session) -> Result<Mode> {
        if let Some(mode) = lock(&self.memory).archive.mode {
            return Ok(mode);
        }
        let mode = match session.setting("archive_mode").await.map_err(error::sql)?.as_deref() {
            Some("on") => Mode::On,
            Some("always") => Mode::Always,
            _ => Mode::Off,
        };
        lock(&self.memory).archive.mode = Some(mode);
        Ok(mode)
    }

    /// See [`quorate_agent::driver::Database::keep_archive`].
    pub(super) async fn keep_archive(
        &self,
        epoch: Epoch,
        leads: bool,
        heard: Option<Archived>,
        level: Level,
    ) -> Result<()> {
        self.running()?;
        {
            let watch = &mut lock(&self.memory).archive;
            if watch.looked.is_some_and(|at| at.elapsed() < EVERY) {
                return Ok(());
            }
            watch.looked = Some(Instant::now());
        }
        self.read_note().await;
        let mut session = self.take_worker();
        let mode = self.archive_mode(&mut session).await?;
        if mode == Mode::Off {
            self.worker.put(session);
            let system_id = self.book().await?.system_id;
            return self.keep_book(Book { system_id, ..Book::default() }).await;
        }
        let mut book = self.book().await?;
        let before = book.known;
        // A report from a future epoch belongs to an earlier cluster with the same name.
        let agreed = |known: &Archived| known.epoch <= epoch;
        book.known = before.filter(agreed).max(heard.filter(agreed));
        if leads {
            book = self.serve_archive(&mut session, book, epoch, mode, level).await?;
        } else {
            let desk = self.desk(mode, self.segment_bytes().await?);
            let settle = book.known != before || lock(&self.memory).archive.unsettled;
            let work = move || {
                if settle {
                    desk.settle(&mut book, None)?;
                }
                let (held, lacks_hole) = desk.held(&book)?;
                Ok::<_, Error>((desk.alarms_of_standby(&mut book, held)?, lacks_hole, book))
            };
            let (alarms, lacks_hole, done) = blocking(work).await??;
            book = done;
            let watch = &mut lock(&self.memory).archive;
            (watch.alarms, watch.lacks_hole, watch.unsettled) = (alarms, lacks_hole, false);
        }
        self.worker.put(session);
        self.keep_book(book).await
    }

    /// Reads the status of the backup process. If it is unreadable, the previous status stays, so
    /// no WAL is released.
    pub(super) async fn read_note(&self) {
        let dir = self.settings.state_dir.clone();
        let read = move || {
            (small_file::read(&dir.join(BACKUP_NOTE)), small_file::read(&dir.join(COMMAND_NOTE)))
        };
        let Ok((note, ran)) = blocking(read).await else { return };
        let note: Option<Note> = match note {
            Ok(Some(text)) => serde_json::from_str(&text).ok(),
            Ok(None) => Some(Note::default()),
            Err(_) => None,
        };
        if let Some(mut note) = note {
            if let Some((timeline, until)) = note.log_until {
                let wal = self.settings.layout.wal_dir();
                let own = blocking(move || history::own_part(&wal, timeline, until)).await;
                note.log_wanted = Some(own.ok().and_then(|own| own.ok()).unwrap_or_default());
            }
            let ran: Option<Ran> = ran.ok().flatten().and_then(|t| serde_json::from_str(&t).ok());
            note.problems.extend(ran.iter().filter_map(|ran| ran.problem.clone()));
            note.coverage.command = ran;
            lock(&self.memory).archive.backup = Some(note);
        }
    }

    /// On the primary of `epoch`, queues missed files and determines the archive progress.
    async fn serve_archive(
        &self,
        session: &mut Session,
        book: Book,
        epoch: Epoch,
        mode: Mode,
        level: Level,
    ) -> Result<Book> {
        let since = {
            let watch = &mut lock(&self.memory).archive;
            let since = watch.leads.filter(|(led, _)| *led == epoch);
            watch.leads.insert(since.unwrap_or_else(|| (epoch, Instant::now()))).1
        };
        // Versions that predate feature levels do not label their clones.
        let labelled = level >= Level::SECOND;
        let impatient = since.elapsed() >= PATIENCE;
        let desk = Desk { impatient, labelled, ..self.desk(mode, self.segment_bytes().await?) };
        let stats = Stats::ask(session).await.map_err(error::sql)?;
        let written = match labelled {
            true => None,
            false => session.primary_status().await.map_err(error::sql)?.flush,
        };
        let work = move || {
            let mut book = book;
            let mut marks = desk.hand_over(&mut book, epoch)?;
            if marks.is_empty() {
                marks = book.doubts.judge(&desk.look()?, &stats);
                desk.put_aside(&mut book, &mut marks)?;
                desk.mark(&marks)?;
            }
            desk.doubt_backups(&mut book, written);
            desk.close_hole(&mut book, epoch)?;
            // Status files from before the backfill say nothing about the archive.
            if marks.is_empty() && book.segments_of == epoch {
                book.known = desk.judge(&book, epoch, false)?.or(book.known);
            }
            let alarms = desk.alarms_of_primary(&mut book, epoch)?;
            Ok::<_, Error>((book, marks, alarms))
        };
        let (book, marks, alarms) = blocking(work).await??;
        {
            let watch = &mut lock(&self.memory).archive;
            // The part of the hole that this member had is now queued.
            (watch.alarms, watch.lacks_hole) = (alarms, book.segments_of == epoch);
        }
        if !marks.is_empty() {
            info!(files = ?marks.keys(), "the archive gets what it lacks from before this primary");
            // The archiver runs when it is signaled, or once a minute.
            session.reload().await.map_err(error::sql)?;
        }
        Ok(book)
    }

    /// Queues the just-written history files of unused epochs before a promotion. Recovery finds
    /// the newest timeline by probing consecutive numbers, so the archive must never have the new
    /// history file alone. Nothing is synced here: the writable primary redoes whatever fails or is
    /// lost in a crash.
    pub(super) async fn hand_over_histories(&self, session: &mut Session, written: Vec<Timeline>) {
        let hand_over = async {
            if self.archive_mode(session).await? == Mode::Off {
                return Ok(());
            }
            let known = lock(&self.memory).archive.known().map(|known| known.histories);
            let (wal, user) = (self.settings.layout.wal_dir(), self.user.clone());
            let offer = move || {
                for timeline in written.into_iter().filter(|t| known.is_none_or(|known| *t > known))
                {
                    let history = history::read(&wal, timeline).ok().flatten();
                    // For a file that is not a placeholder, the archive may have the real one.
                    if known.is_some() || history.is_some_and(|history| history.is_placeholder()) {
                        archive::offer(&wal, &history::file_name(timeline), &user)?;
                    }
                }
                Ok(())
            };
            blocking(offer).await?.map_err(error::file)
        };
        if let Err(e) = hand_over.await {
            warn!(error = %e, "the archive gets the histories of unused epochs after the promotion");
        }
    }

    fn desk(&self, mode: Mode, segment_bytes: u64) -> Desk {
        Desk {
            layout: self.settings.layout.clone(),
            segment_bytes,
            user: self.user.clone(),
            mode,
            impatient: false,
            labelled: false,
        }
    }

    /// Records a stopped primary's final archive progress from its status files, before it restarts
    /// in another role. Errors are only logged.
    pub(super) async fn say_last_word(&self, segment_bytes: u64) {
        let say = async {
            let book = self.book().await?;
            let said = |k: &Archived| k.ended || k.epoch != book.segments_of;
            let Some(known) = book.known.filter(|k| !said(k)) else { return Ok(()) };
            let desk = self.desk(Mode::On, segment_bytes);
            let mut last = book.clone();
            let judge = move || desk.judge(&book, known.epoch, true);
            last.known = blocking(judge).await??.or(last.known);
            self.keep_book(last).await
        };
        if let Err(e) = say.await {
            warn!(error = %e, "what is archived is not known");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cmp::Reverse;

    use super::*;

    #[test]
    fn the_archive_state_of_release_b3ad1af_is_read() {
        let file = include_str!("../../tests/released/b3ad1af/archive.json");
        let book: Book = serde_json::from_str(file).unwrap();
        assert!(book.system_id.is_some());
        assert_eq!(book.known.map(|known| known.epoch), Some(book.segments_of));
    }

    #[test]
    fn what_is_not_known_of_the_archive_is_not_taken_for_nothing() {
        let (epoch, until, start) = (Epoch(3), Lsn(5 << 20), Lsn(0));
        let (histories, hole) = (Timeline(3), Reverse(None));
        let known = Archived { epoch, ended: false, until, histories, start, hole };
        let wanted = |mode, known, log_wanted| {
            let book = Some(Book { known, ..Book::default() });
            let backup =
                Some(Note { log_wanted, log_bytes_max: Some(19 << 20), ..Note::default() });
            Watch { book, mode, backup, ..Watch::default() }.wanted(Lsn(20 << 20))
        };
        // WAL that the repositories lack is retained too, whatever the operator's archive has.
        let earlier = Lsn(2 << 20);
        assert_eq!(wanted(Some(Mode::On), Some(known), Some(earlier)), Wanted::From(earlier));
        assert_eq!(wanted(Some(Mode::On), Some(known), Some(Lsn(9 << 20))), Wanted::From(until));
        assert_eq!(wanted(Some(Mode::Off), None, Some(earlier)), Wanted::From(earlier));
        // Retention is capped at the configured limit.
        assert_eq!(wanted(Some(Mode::Off), None, Some(Lsn(0))), Wanted::From(Lsn(1 << 20)));
        let wanted = |mode, known| wanted(mode, known, None);
        assert_eq!(wanted(Some(Mode::On), Some(known)), Wanted::From(until));
        assert_eq!(wanted(Some(Mode::On), None), Wanted::Unknown);
        assert_eq!(wanted(None, Some(known)), Wanted::Unknown);
        for mode in [Mode::Off, Mode::Always] {
            assert_eq!(wanted(Some(mode), Some(known)), Wanted::Nothing);
        }
        // PostgreSQL has restarted and has not been queried yet.
        let book = Some(Book { known: Some(known), ..Book::default() });
        let mut watch = Watch { book, mode: Some(Mode::On), ..Watch::default() };
        watch.forget_tree();
        assert_eq!(watch.wanted(until), Wanted::Unknown);
    }
}
