//! The WAL archive of a cluster: every flushed byte is archived within seconds, and a failover
//! leaves no gap.
//!
//! A *chunk* is a range of the WAL of one timeline. Its name gives the range and is never reused. A
//! timeline's history is stored before any of its chunks. Readers cut a timeline where the next one
//! of the lineage begins: WAL that a deposed primary still wrote lies after that point and is never
//! read.

mod archive_end;
mod backfill;
mod chunk;
mod chunk_writer;
mod coverage;
mod download;
pub(crate) mod drops;
mod idle;
mod record;
#[cfg(test)]
mod simulation;
mod task;
mod upload;

pub use backfill::{TimelineLsn, backfill_wal};
pub use chunk::{FOLDER_BYTES, SLICE_BYTES, WalChunk};
pub use coverage::*;
pub use download::*;
pub use idle::IDLE_UPLOAD_INTERVAL;
pub(crate) use idle::IdleScanner;
pub(crate) use record::durable_end;
pub use upload::{WalGap, WalSource, WalUploader, now};

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_postgres::wal::timeline_history::TimelineHistory;
use quorate_types::{Lsn, Timeline};
use tracing::warn;

use self::archive_end::{Precision, timeline_archive_end};
use crate::encryption::keys::signature::unsigned_digest;
use crate::{Cipher, Error, Keys, ObjectInfo, Repositories};

/// Folder of a backup repository that holds the timeline history files. They are signed but not
/// encrypted: they hold only numbers, which help in disaster recovery.
const HISTORY_FOLDER: &str = "timeline";
/// Prefix of the signature line that ends a signed timeline history file. PostgreSQL, and Quorate
/// versions that do not sign, treat the line as a comment.
const SIGNATURE_PREFIX: &str = "# signature: ";

fn history_name(timeline: Timeline) -> String {
    format!("{HISTORY_FOLDER}/{:08X}", timeline.0)
}

/// Lists all WAL chunks below a folder.
async fn list_chunks(repositories: &Repositories, folder: &str) -> Result<Vec<WalChunk>, Error> {
    let all = repositories.list(folder, "").await?;
    Ok(all.iter().filter_map(|object| WalChunk::parse(&object.name)).collect())
}

/// The history file of a timeline, as PostgreSQL reads it.
///
/// # Errors
/// It is not known whether the repositories have it, or no copy is authentic.
pub async fn history_text(
    repositories: &Repositories,
    timeline: Timeline,
) -> Result<Option<Bytes>, Error> {
    let name = history_name(timeline);
    repositories.read_as(&name, None, |object| open_history(repositories, &name, &object)).await
}

/// Verifies a repository object under `timeline/` and returns the timeline history file in it.
///
/// # Errors
/// The object is damaged or forged.
pub fn open_history(
    repositories: &Repositories,
    name: &str,
    object: &[u8],
) -> Result<Bytes, Error> {
    let damaged =
        |reason: &str| Error::Damaged { name: name.to_owned(), reason: reason.to_owned() };
    let object = str::from_utf8(object).map_err(|_| damaged("not a timeline history file"))?;
    let lines = object.strip_suffix('\n').ok_or_else(|| damaged("the object is truncated"))?;
    let (text, last) = object.split_at(lines.rfind('\n').map_or(0, |at| at + 1));
    let (text, signature) = match last.strip_prefix(SIGNATURE_PREFIX) {
        Some(signature) => (text, signature.strip_suffix('\n')),
        None => (object, None),
    };
    match (repositories.keys(), signature) {
        (Some(keys), Some(signature)) if !keys.verify(name, text.as_bytes(), signature) => {
            return Err(damaged("the signature does not match"));
        }
        (Some(keys), None) if !keys.allows_unsigned(name, text.as_bytes()) => {
            return Err(damaged("the signature is missing"));
        }
        _ => {}
    }
    let number = name.rsplit('/').next().and_then(|last| u32::from_str_radix(last, 16).ok());
    let timeline = Timeline(number.ok_or_else(|| damaged("the name is not a timeline ID"))?);
    TimelineHistory::parse(timeline, text).map_err(|error| damaged(&error.to_string()))?;
    Ok(Bytes::copy_from_slice(text.as_bytes()))
}

/// Returns the signed content of a timeline history, as stored under `timeline/` in a backup
/// repository.
pub fn signed_history(repositories: &Repositories, history: &TimelineHistory) -> Bytes {
    let text = history.render();
    let signature = |keys: &Keys| keys.sign(&history_name(history.timeline), text.as_bytes());
    match repositories.keys().map(signature) {
        Some(signature) => format!("{text}{SIGNATURE_PREFIX}{signature}\n").into(),
        None => text.into(),
    }
}

/// Stores the history of the primary's timeline in the repositories, unless they have it. Replaces
/// a damaged or forged copy.
async fn write_history(repositories: &Repositories, own: &TimelineHistory) -> Result<(), Error> {
    let (name, object) = (history_name(own.timeline), signed_history(repositories, own));
    // The reasons are free text, and may differ between members.
    let ends =
        |of: &TimelineHistory| of.entries.iter().map(|e| (e.timeline, e.end)).collect::<Vec<_>>();
    match history(repositories, own.timeline).await {
        Ok(Some(stored)) if ends(&stored) == ends(own) => Ok(()),
        Ok(Some(_)) => Err(Error::ForeignTimeline(own.timeline)),
        Ok(None) => repositories.create(&name, object).await,
        Err(error @ Error::Damaged { .. }) => {
            warn!(%error, "replacing a damaged timeline history file in the repositories");
            repositories.overwrite(&name, &object).await
        }
        Err(error) => Err(error),
    }
}

/// Checks that the archived WAL of `ancestor` belongs to the history `own`, before it is continued.
async fn verify_ancestor(
    repositories: &Repositories,
    own: &TimelineHistory,
    ancestor: Timeline,
) -> Result<(), Error> {
    match history(repositories, ancestor).await {
        Ok(Some(stored)) if stored.lineage().contradicts(&own.lineage()) => {
            Err(Error::ForeignTimeline(ancestor))
        }
        // A restore of the new timeline does not need that file.
        Ok(_) | Err(Error::Damaged { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Returns the digests of all intact timeline history files in the backup repositories. The digests
/// are stored alongside the first encryption key of backup format version 2.
pub(crate) async fn history_digests(repositories: &Repositories) -> Result<Vec<String>, Error> {
    let mut digests = Vec::new();
    for ObjectInfo { name, .. } in repositories.list(HISTORY_FOLDER, "").await? {
        match repositories
            .read_as(&name, None, |object| open_history(repositories, &name, &object))
            .await
        {
            Err(Error::Damaged { .. }) => {}
            text => digests.extend(text?.map(|text| unsigned_digest(&name, &text))),
        }
    }
    Ok(digests)
}

/// Reads the history of a timeline; `None` if the repositories have none, as for a cluster's first
/// timeline.
///
/// # Errors
/// It is unknown whether they have it, or it is invalid.
pub async fn history(
    repositories: &Repositories,
    timeline: Timeline,
) -> Result<Option<TimelineHistory>, Error> {
    let Some(text) = history_text(repositories, timeline).await? else { return Ok(None) };
    let history = TimelineHistory::parse(timeline, &String::from_utf8_lossy(&text));
    let damaged = |e: quorate_postgres::wal::timeline_history::Error| Error::Damaged {
        name: history_name(timeline),
        reason: e.to_string(),
    };
    history.map(Some).map_err(damaged)
}

/// Like `history`, but returns a history without ancestors if the repositories have none.
///
/// # Errors
/// It is unknown whether they have it, or it is invalid.
pub async fn ancestry(
    repositories: &Repositories,
    timeline: Timeline,
) -> Result<TimelineHistory, Error> {
    let known = history(repositories, timeline).await?;
    Ok(known.unwrap_or(TimelineHistory { timeline, entries: Vec::new() }))
}

/// Lists the timelines that have a history or WAL in the repositories.
///
/// # Errors
/// A repository does not respond.
pub async fn timelines(repositories: &Repositories) -> Result<BTreeSet<Timeline>, Error> {
    let number = |name: &str| {
        let last = name.rsplit('/').next()?;
        u32::from_str_radix(last, 16).ok().filter(|_| last.len() == 8).map(Timeline)
    };
    let histories = repositories.list(HISTORY_FOLDER, "").await?;
    let wal_folders = repositories.folders(chunk::WAL_PREFIX).await?;
    let names = histories.iter().map(|object| object.name.as_str());
    Ok(names.chain(wal_folders.iter().map(String::as_str)).filter_map(number).collect())
}

/// Returns the end of the archived WAL of the newest timeline; `None` if there is none. The
/// segments of `source` that end before it may be released.
///
/// # Errors
/// No repository responds, or `source` cannot be read.
pub async fn archived_end(
    (repositories, cipher): (&Repositories, &Cipher),
    source: &WalSource,
) -> Result<Option<TimelineLsn>, Error> {
    // A lagging repository only makes members retain more WAL than needed.
    let repositories = &repositories.skip_unreachable();
    let Some(newest) = timelines(repositories).await?.pop_last() else { return Ok(None) };
    let end =
        timeline_archive_end((repositories, cipher), source, (newest, Lsn(0)), Precision::Segment);
    if let Some((until, _)) = end.await? {
        return Ok(Some((newest, until)));
    }
    // A history is stored once all earlier WAL is archived, and before the timeline's own WAL.
    Ok(history(repositories, newest).await?.map(|history| (newest, history.start())))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt as _;
    use std::path::Path;

    use quorate_postgres::process::os_user::OsUser;
    use quorate_postgres::wal::Segment;

    use super::*;

    const MIB: u64 = 1 << 20;

    /// Writes synthetic test WAL from `from` to `to` into a `pg_wal` directory in PostgreSQL's
    /// layout. Each page holds its address, and the other bytes identify the timeline that wrote
    /// them.
    fn write(wal: &Path, name: u32, writer_timeline: u32, from: u64, to: u64) {
        let mut at = from;
        while at < to {
            let segment = Segment::containing(Timeline(name), Lsn(at), MIB);
            let path = wal.join(segment.file_name(MIB));
            let file = File::options().create(true).truncate(false).write(true).open(path).unwrap();
            file.set_len(MIB).unwrap();
            let end = to.min(at - at % 8192 + 8192);
            let page: Vec<u8> = (at..end).map(|lsn| byte(writer_timeline, lsn)).collect();
            file.write_all_at(&page, at % MIB).unwrap();
            at = end;
        }
    }

    fn byte(writer_timeline: u32, lsn: u64) -> u8 {
        match lsn % 8192 {
            at @ 8..16 => (lsn - lsn % 8192).to_ne_bytes()[usize::try_from(at).unwrap() - 8],
            _ => u8::try_from((u64::from(writer_timeline) * 31 + lsn / 7) % 251).unwrap(),
        }
    }

    fn user() -> OsUser {
        OsUser::current().unwrap()
    }

    fn is_written_by(wal: &[u8], writer_timeline: u32, from: u64) -> bool {
        wal.iter().zip(from..).all(|(found, lsn)| *found == byte(writer_timeline, lsn))
    }

    async fn upload_until(
        repositories: &Repositories,
        wal: &Path,
        timeline: u32,
        flushed: u64,
    ) -> WalUploader {
        let source = WalSource { wal: wal.to_owned(), segment_bytes: MIB, user: user() };
        let (cipher, timeline) = (Cipher::new(&[7; 32]), Timeline(timeline));
        let mut uploader =
            WalUploader::start(repositories.clone(), cipher, source, timeline, Lsn(flushed))
                .await
                .unwrap();
        while uploader.archived_lsn() < Lsn(flushed) {
            uploader.upload_next(Lsn(flushed)).await.unwrap();
        }
        uploader
    }

    #[tokio::test]
    async fn gap_is_backfilled_as_far_as_files_are_readable() {
        let [repository_dir, copied, other] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let (repositories, cipher) =
            (Repositories::directory(repository_dir.path()).unwrap(), Cipher::new(&[7; 32]));
        write(copied.path(), 1, 1, 4 * MIB, 4 * MIB + 64);
        let archive_end = (
            Timeline(1),
            upload_until(&repositories, copied.path(), 1, 4 * MIB + 64).await.archived_lsn(),
        );
        write(other.path(), 1, 1, 3 * MIB, 4 * MIB + 64);
        let unreadable = Segment { timeline: Timeline(1), number: 2 }.file_name(MIB);
        let unreadable = other.path().join(unreadable);
        std::fs::create_dir(&unreadable).unwrap();
        let source = WalSource { wal: other.path().to_owned(), segment_bytes: MIB, user: user() };
        assert!(
            !backfill_wal((&repositories, &cipher), &source, None, None, archive_end)
                .await
                .unwrap()
        );
        let fills = async || {
            backfill_wal((&repositories, &cipher), &source, Some(archive_end), None, archive_end)
                .await
        };
        assert!(!fills().await.unwrap(), "the backfill remains incomplete");
        let from = async || {
            WalRange::latest(&repositories, &cipher, Timeline(1)).await.unwrap().unwrap().from
        };
        assert_eq!(from().await, Lsn(3 * MIB));
        std::fs::remove_dir(&unreadable).unwrap();
        write(other.path(), 1, 1, 2 * MIB, 4 * MIB + 64);
        assert!(fills().await.unwrap());
        assert_eq!(from().await, Lsn(2 * MIB));

        // The remains of an aborted upload do not fill a gap.
        let chunks = async || list_chunks(&repositories, chunk::WAL_PREFIX).await.unwrap();
        std::fs::write(repository_dir.path().join(chunks().await[0].name()), "short").unwrap();
        assert!(fills().await.unwrap() && fills().await.unwrap());
        assert_eq!(chunks().await.iter().filter(|chunk| chunk.from == Lsn(2 * MIB)).count(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn failover_leaves_no_gap_and_deposed_primary_corrupts_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let [repository_dir, old, new, spool] = ["site", "old", "new", "spool"].map(|name| {
            let path = dir.path().join(name);
            std::fs::create_dir(&path).unwrap();
            path
        });
        let repositories = Repositories::directory(&repository_dir).unwrap();
        // The first primary uploads in steps, and fails before it has uploaded everything.
        write(&old, 1, 1, 3 * MIB, 18 * MIB + 500);
        let mut first = upload_until(&repositories, &old, 1, 15 * MIB + 1000).await;
        assert_eq!(first.gaps(), []);
        first.upload_next(Lsn(15 * MIB + 2000)).await.unwrap();
        first.upload_next(Lsn(18 * MIB + 500)).await.unwrap();
        assert_eq!(
            first.archived_lsn(),
            Lsn(16 * MIB),
            "the archived LSN stops at the slice boundary"
        );
        let parts = repositories.list("wal", "").await.unwrap();
        assert_eq!(parts.len(), 3, "replaced chunks are kept for the grace period: {parts:?}");
        tokio::time::advance(upload::REPLACED_CHUNK_GRACE).await;
        first.upload_next(Lsn(16 * MIB + 64)).await.unwrap();
        let parts = repositories.list("wal", "").await.unwrap();
        assert_eq!(parts.len(), 2, "one chunk replaces the partial chunks: {parts:?}");
        // Its successor has the same WAL up to 17.5 MiB, and continues as epoch 4.
        let switch = 17 * MIB + MIB / 2;
        write(&new, 1, 1, 14 * MIB, switch);
        write(&new, 4, 1, 17 * MIB, switch);
        write(&new, 4, 4, switch, 19 * MIB + 77);
        let history = format!("1\t{}\tno recovery target\n", Lsn(switch));
        std::fs::write(new.join("00000004.history"), &history).unwrap();
        let second = upload_until(&repositories, &new, 4, 19 * MIB + 77).await;
        assert_eq!(second.gaps(), []);
        // The first primary is unaware of the failover and keeps uploading.
        first.upload_next(Lsn(18 * MIB + 500)).await.unwrap();
        // A restarted uploader of the same primary resumes where the last one stopped.
        let third = upload_until(&repositories, &new, 4, 19 * MIB + 77).await;
        assert_eq!(third.archived_lsn(), second.archived_lsn());
        assert_eq!(timelines(&repositories).await.unwrap(), [1, 4].map(Timeline).into());

        let cipher = Cipher::new(&[7; 32]);
        let part = WalRange::latest(&repositories, &cipher, Timeline(4)).await.unwrap().unwrap();
        assert_eq!((part.from, part.to), (Lsn(3 * MIB), Lsn(19 * MIB + 77)));
        assert_eq!(part.lineage.0.len(), 2);
        let spooled = spool.clone();
        let fetcher = WalFetcher::new(repositories, cipher, Timeline(4), MIB, spooled).await;
        let mut fetcher = fetcher.unwrap();
        let mut get = async |timeline, number| {
            let name = Segment { timeline: Timeline(timeline), number }.file_name(MIB);
            let path = fetcher.get(&name).await.unwrap()?;
            Some(std::fs::read(path).unwrap())
        };
        for number in 3..17 {
            assert!(is_written_by(&get(1, number).await.unwrap(), 1, number * MIB), "{number}");
        }
        let half = usize::try_from(MIB / 2).unwrap();
        let switched = get(4, 17).await.unwrap();
        assert!(
            is_written_by(&switched[..half], 1, 17 * MIB)
                && is_written_by(&switched[half..], 4, switch)
        );
        // The old timeline is returned only up to the switch point.
        let left = get(1, 17).await.unwrap();
        assert!(
            is_written_by(&left[..half], 1, 17 * MIB) && left[half..].iter().all(|byte| *byte == 0)
        );
        assert_eq!(get(1, 18).await, None);
        assert!(is_written_by(&get(4, 18).await.unwrap(), 4, 18 * MIB));
        let last = get(4, 19).await.unwrap();
        assert!(
            is_written_by(&last[..77], 4, 19 * MIB) && last[77..].iter().all(|byte| *byte == 0)
        );
        assert_eq!(get(4, 20).await, None);
        let text = fetcher.get("00000004.history").await.unwrap().unwrap();
        assert_eq!(std::fs::read_to_string(text).unwrap(), history);
        assert_eq!(fetcher.get("00000005.history").await.unwrap(), None);
    }

    /// A cluster that starts twice from one disk snapshot begins the same timeline at the same LSN.
    #[tokio::test]
    async fn repeated_timeline_is_not_continued() {
        let [repository_dir, discarded, reverted] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let repositories = Repositories::directory(repository_dir.path()).unwrap();
        let (fork, archived) = (2 * MIB + 64, 4 * MIB + 64);
        let history = format!("1\t{}\tx\n", Lsn(fork));
        for (dir, writer) in [(&discarded, 2), (&reverted, 9)] {
            write(dir.path(), 2, 1, 2 * MIB, fork);
            write(dir.path(), 2, writer, fork, 6 * MIB);
            std::fs::write(dir.path().join("00000002.history"), &history).unwrap();
            write(dir.path(), 3, writer, 5 * MIB, 6 * MIB);
            let next = format!("{history}2\t{}\tx\n", Lsn(5 * MIB + 64));
            std::fs::write(dir.path().join("00000003.history"), next).unwrap();
        }
        upload_until(&repositories, discarded.path(), 2, archived).await;
        let is_refused = async |wal: &Path, timeline: u32, flushed: u64| {
            let foreign = foreign_timeline(&repositories, wal, timeline, flushed).await;
            foreign.inspect(|found| assert_eq!(*found, Timeline(2))).is_some()
        };
        // Before the end of the archive, after it, and after a failover.
        let starts = [(2, fork + 64), (2, archived + 64), (3, 6 * MIB)];
        for (timeline, flushed) in starts {
            assert!(is_refused(reverted.path(), timeline, flushed).await, "{timeline} {flushed}");
        }
        for (timeline, flushed) in starts {
            assert!(!is_refused(discarded.path(), timeline, flushed).await, "{timeline} {flushed}");
        }
        let incomplete = Segment { timeline: Timeline(2), number: 4 }.file_name(MIB);
        std::fs::write(discarded.path().join(incomplete), vec![0; 1 << 20]).unwrap();
        assert!(!is_refused(discarded.path(), 3, 6 * MIB).await, "an incomplete segment");
        // The archived WAL at the primary's LSN has expired.
        for chunk in list_chunks(&repositories, chunk::WAL_PREFIX).await.unwrap() {
            if chunk.from < Lsn(fork) {
                std::fs::remove_file(repository_dir.path().join(chunk.name())).unwrap();
            }
        }
        assert!(is_refused(reverted.path(), 2, fork + 64).await);
    }

    /// Returns the archived timeline for which a primary refuses to continue the archive.
    async fn foreign_timeline(
        repositories: &Repositories,
        wal: &Path,
        timeline: u32,
        flushed: u64,
    ) -> Option<Timeline> {
        let source = WalSource { wal: wal.to_owned(), segment_bytes: MIB, user: user() };
        let (cipher, timeline) = (Cipher::new(&[7; 32]), Timeline(timeline));
        let started =
            WalUploader::start(repositories.clone(), cipher, source, timeline, Lsn(flushed));
        match started.await {
            Err(Error::ForeignTimeline(found)) => Some(found),
            other => other.map(|_| None).unwrap(),
        }
    }

    async fn is_foreign(repositories: &Repositories, wal: &Path, flushed: u64) -> bool {
        let foreign = foreign_timeline(repositories, wal, 1, flushed).await;
        foreign.inspect(|found| assert_eq!(*found, Timeline(1))).is_some()
    }

    #[tokio::test]
    async fn archive_ahead_of_the_primary_is_continued_only_if_its_wal_matches() {
        let [repository_dir, discarded, reverted] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let repositories = Repositories::directory(repository_dir.path()).unwrap();
        let (first, archived) = (2 * MIB + 64, 4 * MIB);
        write(discarded.path(), 1, 1, 2 * MIB, 5 * MIB);
        for flushed in [first, 3 * MIB + 64, archived] {
            upload_until(&repositories, discarded.path(), 1, flushed).await;
        }
        let is_refused =
            async |wal: &Path, flushed: u64| is_foreign(&repositories, wal, flushed).await;
        write(reverted.path(), 1, 9, 2 * MIB, first);
        assert!(is_refused(reverted.path(), 3 * MIB).await, "padding after a segment switch");
        for chunk in list_chunks(&repositories, chunk::WAL_PREFIX).await.unwrap() {
            if chunk.to == Lsn(first) {
                std::fs::write(repository_dir.path().join(chunk.name()), "short").unwrap();
            }
        }
        assert!(is_refused(reverted.path(), first).await, "a damaged chunk");

        assert!(!is_refused(discarded.path(), 3 * MIB).await, "an outdated flush LSN");
        std::fs::remove_file(discarded.path().join(segment_name(3))).unwrap();
        for flushed in [archived, 5 * MIB] {
            assert!(!is_refused(discarded.path(), flushed).await, "a removed segment, {flushed}");
        }
    }

    /// A segment switch takes a reverted primary past the archive's end, and leaves zeros there.
    #[tokio::test]
    async fn segment_switch_does_not_hide_a_discarded_history() {
        let (start, snapshot, flushed) = (2 * MIB, 2 * MIB + 64, 3 * MIB + 64);
        // Offsets in the segment: the discarded switch record, the reverted one, and chunk ends.
        let cases = [
            ("the archive ends in the primary's padding", 3000, 504, [1000, 2000, 3000]),
            ("the archived padding begins first", 504, 1504, [1000, 2000, MIB]),
            ("the switch records are equal", 1000, 1000, [504, 1000, MIB]),
        ];
        for (case, discarded_switch, reverted_switch, chunk_ends) in cases {
            let [repository_dir, discarded, reverted] =
                [(); 3].map(|()| tempfile::tempdir().unwrap());
            let repositories = Repositories::directory(repository_dir.path()).unwrap();
            for (wal, writer, switch) in [
                (discarded.path(), 2, start + discarded_switch),
                (reverted.path(), 9, start + reverted_switch),
            ] {
                write(wal, 1, 1, start, snapshot);
                write(wal, 1, writer, snapshot, switch);
                // A switch record is only a header, which depends on nothing but its location.
                write(wal, 1, 1, switch, switch + 24);
                write(wal, 1, writer, 3 * MIB, flushed);
            }
            for end in chunk_ends {
                upload_until(&repositories, discarded.path(), 1, start + end).await;
            }
            assert!(is_foreign(&repositories, reverted.path(), flushed).await, "{case}");

            // The primary that wrote the archive continues it, even with an outdated flush LSN.
            for lsn in [start + chunk_ends[1], flushed] {
                assert!(!is_foreign(&repositories, discarded.path(), lsn).await, "{case}: {lsn}");
            }
            let path = discarded.path().join(segment_name(2));
            let incomplete = File::options().write(true).open(path).unwrap();
            for kept in [256, 0] {
                incomplete.set_len(kept).unwrap();
                incomplete.set_len(MIB).unwrap();
                let is_refused = is_foreign(&repositories, discarded.path(), flushed).await;
                assert!(!is_refused, "{case}: an incomplete segment of {kept} bytes");
            }
        }
    }

    /// Fails the upload of a slice while the next one is running. Returns whether a gap appeared.
    async fn failed_upload_leaves_gap() -> bool {
        let [repository_dir, wal] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let repositories = Repositories::directory(repository_dir.path()).unwrap();
        let file = |number| wal.path().join(segment_name(number));
        (15..32).for_each(|number| File::create(file(number)).unwrap().set_len(MIB).unwrap());
        let (archived, end) = (Lsn(15 * MIB + 64), Lsn(32 * MIB));
        let mut uploader = upload_until(&repositories, wal.path(), 1, archived.0).await;
        std::fs::remove_file(file(15)).unwrap();
        std::fs::create_dir(file(15)).unwrap();
        uploader.upload_next_until(end, async {}).await.unwrap();
        // The paused clock advances only when both uploads have finished.
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        uploader.upload_next(end).await.unwrap_err();
        assert_eq!(uploader.archived_lsn(), archived);
        list_chunks(&repositories, chunk::WAL_PREFIX).await.unwrap().len() > 1
    }

    #[tokio::test(start_paused = true)]
    async fn no_chunk_appears_after_a_failed_one() {
        use crate::mutant::{ACTIVE_MUTANT, Mutant};
        assert!(!failed_upload_leaves_gap().await);
        ACTIVE_MUTANT.set(Some(Mutant::UploadsUnordered));
        assert!(failed_upload_leaves_gap().await);
    }

    /// Creates WAL from 2 to 5 MiB and archives its first 1 MiB and 1000 bytes. Returns the
    /// uploader and a fetcher.
    async fn partly_archived() -> (tempfile::TempDir, WalUploader, WalFetcher) {
        let dir = tempfile::tempdir().unwrap();
        let [repository_dir, wal, spool] = ["site", "wal", "spool"].map(|name| {
            let path = dir.path().join(name);
            std::fs::create_dir(&path).unwrap();
            path
        });
        let repositories = Repositories::directory(&repository_dir).unwrap();
        write(&wal, 1, 1, 2 * MIB, 5 * MIB);
        let uploader = upload_until(&repositories, &wal, 1, 3 * MIB + 1000).await;
        let cipher = Cipher::new(&[7; 32]);
        let fetcher = WalFetcher::new(repositories, cipher, Timeline(1), MIB, spool).await;
        (dir, uploader, fetcher.unwrap())
    }

    /// The file name of a segment of timeline 1.
    fn segment_name(number: u64) -> String {
        Segment { timeline: Timeline(1), number }.file_name(MIB)
    }

    #[tokio::test]
    async fn standby_receives_partial_segments() {
        let (_dir, mut uploader, mut fetcher) = partly_archived().await;
        let mut has = async |number: u64| {
            let path = fetcher.get_incremental(&segment_name(number)).await.unwrap()?;
            let wal = std::fs::read(&path).unwrap();
            std::fs::remove_file(path).unwrap();
            let end = wal.iter().rposition(|byte| *byte != 0).map_or(0, |at| at as u64 + 1);
            assert!(is_written_by(&wal[..usize::try_from(end).unwrap()], 1, number * MIB));
            Some(end)
        };
        assert_eq!(has(2).await, Some(MIB));
        assert_eq!(has(3).await, Some(1000));
        assert_eq!(has(3).await, None, "no new WAL is available");
        uploader.upload_next(Lsn(3 * MIB + 2000)).await.unwrap();
        assert_eq!(has(3).await, Some(2000));
        uploader.upload_next(Lsn(4 * MIB + 20)).await.unwrap();
        assert_eq!(has(3).await, Some(MIB));
        assert_eq!(has(4).await, Some(20));
    }

    #[tokio::test]
    async fn incomplete_prefetched_segment_is_fetched_again() {
        let (_dir, mut uploader, mut fetcher) = partly_archived().await;
        assert!(fetcher.get(&segment_name(2)).await.unwrap().is_some());
        fetcher.wait_for_prefetches().await;
        uploader.upload_next(Lsn(4 * MIB + 20)).await.unwrap();
        for (number, bytes) in [(3, 1 << 20), (4, 20)] {
            let path = fetcher.get(&segment_name(number)).await.unwrap().unwrap();
            let wal = std::fs::read(path).unwrap();
            assert!(is_written_by(&wal[..bytes], 1, number * MIB), "{number}");
        }
    }

    #[tokio::test]
    async fn lost_tail_of_ancestor_is_a_gap_not_end_of_wal() {
        let (dir, ..) = partly_archived().await;
        let (new, repositories) =
            (dir.path().join("new"), Repositories::directory(&dir.path().join("site")).unwrap());
        std::fs::create_dir(&new).unwrap();
        write(&new, 2, 2, 5 * MIB, 6 * MIB);
        std::fs::write(new.join("00000002.history"), "1\t0/500100\tx\n").unwrap();
        assert_eq!(upload_until(&repositories, &new, 2, 6 * MIB).await.gaps().len(), 1);
        let all = WalRange::all(&repositories, &Cipher::new(&[7; 32]), Timeline(2)).await.unwrap();
        let all: Vec<_> = all.iter().map(|r| (r.timeline().0, r.from.0, r.gap_lsn())).collect();
        assert_eq!(all, [(2, 5 * MIB, None), (1, 2 * MIB, Some(Lsn(3 * MIB + 1000)))]);
        let fetcher = WalFetcher::new(
            repositories,
            Cipher::new(&[7; 32]),
            Timeline(2),
            MIB,
            dir.path().join("spool"),
        );
        let mut fetcher = fetcher.await.unwrap();
        let error = fetcher.get(&segment_name(3)).await.unwrap_err().to_string();
        assert!(error.contains("no WAL from 0/3003E8 to 0/500000"), "{error}");
        // A fetcher that is cut at the gap returns all WAL before it, and none after it.
        let mut fetcher = fetcher.cut_at(Some(Lsn(3 * MIB + 1000)));
        let wal = std::fs::read(fetcher.get(&segment_name(3)).await.unwrap().unwrap()).unwrap();
        assert!(is_written_by(&wal[..1000], 1, 3 * MIB));
        let behind = Segment { timeline: Timeline(2), number: 5 }.file_name(MIB);
        assert_eq!(fetcher.get(&behind).await.unwrap(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_cluster_has_few_chunks() {
        let (dir, mut uploader, mut fetcher) = partly_archived().await;
        let repositories = Repositories::directory(&dir.path().join("site")).unwrap();
        let (mut end, mut seen) = (3 * MIB + 1000, BTreeSet::new());
        for _ in 0..200 {
            end += 100;
            tokio::time::advance(upload::REPLACED_CHUNK_GRACE).await;
            uploader.upload_next(Lsn(end)).await.unwrap();
            let all = list_chunks(&repositories, chunk::WAL_PREFIX).await.unwrap();
            assert!(all.len() < 20, "{all:?}");
            seen.extend(all);
        }
        // The large first chunk is not uploaded repeatedly.
        let sent: u64 = seen.iter().map(WalChunk::bytes).sum();
        assert!(sent < MIB + 1000 + 10 * 200 * 100, "{sent}");
        let wal = std::fs::read(fetcher.get(&segment_name(3)).await.unwrap().unwrap()).unwrap();
        assert!(is_written_by(&wal[..21_000], 1, 3 * MIB));
    }

    #[tokio::test]
    async fn recovery_does_not_mistake_lost_wal_for_end_of_wal() {
        let dir = tempfile::tempdir().unwrap();
        let [repository_dir, wal, spool] = ["site", "wal", "spool"].map(|name| {
            let path = dir.path().join(name);
            std::fs::create_dir(&path).unwrap();
            path
        });
        let repositories = Repositories::directory(&repository_dir).unwrap();
        write(&wal, 1, 1, 2 * MIB, 3 * MIB);
        let mut uploader = upload_until(&repositories, &wal, 1, 3 * MIB).await;
        // PostgreSQL has removed the next segment, and uses its file for a later one.
        write(&wal, 1, 1, 4 * MIB, 5 * MIB);
        while uploader.archived_lsn() < Lsn(5 * MIB) {
            uploader.upload_next(Lsn(5 * MIB)).await.unwrap();
        }
        let gap = WalGap { timeline: Timeline(1), from: Lsn(3 * MIB), to: Lsn(4 * MIB) };
        assert_eq!(uploader.gaps(), [gap]);
        let cipher = Cipher::new(&[7; 32]);
        let part = WalRange::latest(&repositories, &cipher, Timeline(1)).await.unwrap().unwrap();
        assert_eq!((part.from, part.to), (Lsn(4 * MIB), Lsn(5 * MIB)));
        let fetcher = WalFetcher::new(repositories, cipher, Timeline(1), MIB, spool).await;
        let mut fetcher = fetcher.unwrap();
        assert!(fetcher.get(&segment_name(2)).await.unwrap().is_some());
        let error = fetcher.get(&segment_name(3)).await.unwrap_err().to_string();
        assert!(error.contains("no WAL from 0/300000 to 0/400000"), "{error}");
        assert!(fetcher.get(&segment_name(4)).await.unwrap().is_some());
    }
}
