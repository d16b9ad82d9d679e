//! Base backups: copies the files of a running PostgreSQL to an object store.
//!
//! Several threads read the files directly while PostgreSQL is in backup mode. Blocks that are
//! unchanged since the last backup are referenced instead of stored, so every backup restores like
//! a full one but costs only the new data. The next backup reuses the packs of an interrupted one.
//!
//! Blocks and their lists are stored in packs. The manifest lists the whole backup and is written
//! last.

mod databases;
pub(crate) mod dedup;
mod file_index;
pub(crate) mod manifest;
pub(crate) mod pack;
pub(crate) mod part;
mod predecessor;
mod read;
pub(crate) mod scan;
mod session;
pub(crate) mod throttle;
mod varint;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use quorate_postgres::data_dir::page;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::wal::database_copy::UNREPEATABLE_COPY;
use quorate_types::lock::MutexExt;
use quorate_types::{Lsn, WallMillis, calendar};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_postgres::Client;

use self::databases::DatabaseCheck;
use self::dedup::{DedupIndex, PackTable};
pub use self::manifest::{BackupList, BackupSummary, find_missing_object, required_objects};
use self::manifest::{EntryKind, FileList, FilePath, Manifest, ManifestEntry, Pack, PackSlot};
use self::part::PART_BYTES;
pub use self::predecessor::Predecessor;
use self::scan::{DataDirListing, ReadError};
use self::session::BackupSession;
pub use self::throttle::Progress;
use self::throttle::RateLimiter;
use self::worker::{BackupRun, WorkerOutput};
use crate::{Cipher, Repositories};

/// Failure of a base backup.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A repository operation failed.
    #[error(transparent)]
    Repository(#[from] crate::Error),
    /// PostgreSQL refused a command, or the connection was lost.
    #[error("could not take a base backup from PostgreSQL: {0}")]
    Server(String),
    #[error("the standby was promoted during the base backup. Hint: run `hactl backup now` again")]
    Promoted,
    #[error(transparent)]
    Unassigned(#[from] quorate_postgres::sql::assignment::UnassignedTimeline),
    #[error("during the base backup, {UNREPEATABLE_COPY}. Hint: run `hactl backup now` again")]
    DatabaseCopied,
    #[error(
        "a database was created or altered during the base backup, and the WAL that shows whether \
         it can be restored could not be read. Hint: run `hactl backup now` again; if this \
         recurs, raise wal_keep_size"
    )]
    DatabaseUnchecked,
    #[error(transparent)]
    Unreadable(#[from] ReadError),
    /// A pack (a repository object with data blocks) that this backup shares with earlier ones was
    /// deleted, or found damaged.
    #[error(
        "{pack} was deleted from the repository or found damaged during the base backup. Hint: run \
         `hactl backup now` again"
    )]
    Removed { pack: String },
    /// The backup was canceled.
    #[error("the base backup was canceled")]
    Stopped,
}

/// Parameters of a base backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupJob {
    /// Data directory of the PostgreSQL server to back up.
    pub data: PathBuf,
    /// The server's OS user, with whose permissions the files are read.
    pub user: OsUser,
    /// The backup label.
    pub label: String,
    /// Whether to request an immediate checkpoint. A spread checkpoint reduces disk load but delays
    /// the start by minutes.
    pub fast: bool,
    /// Number of threads that read and compress. Each uses 20 MB of memory.
    pub threads: usize,
    /// Maximum rate at which the backup reads data files, in bytes per second.
    pub bytes_per_second: Option<u64>,
    /// Whether to also read files that are unchanged since the last backup. This detects pages
    /// corrupted by the disk.
    pub read_all: bool,
    /// The data from before an upgrade, whose blocks the first backup reuses.
    pub predecessor: Option<Predecessor>,
}

/// Stops the backup's worker threads when dropped.
struct StopOnDrop(Arc<AtomicBool>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Takes a base backup of the server that `client` is connected to, and closes the connection.
///
/// # Errors
/// No backup was created. The next attempt reuses what was uploaded.
pub async fn take_backup(
    job: &BackupJob,
    client: Client,
    repositories: &Repositories,
    cipher: &Cipher,
    progress: &Arc<Progress>,
) -> Result<BackupSummary, Error> {
    let server = BackupSession::new(&client).await?;
    let databases = server.databases().await?;
    let started = server.start(&job.label, job.fast).await?;
    let databases = DatabaseCheck::new(job, &server, databases, started.start);
    // A test restore can fail during the checkpoint, and this backup then counts as the full one.
    let load = DedupIndex::load(repositories, cipher, job.predecessor.as_ref());
    let (loaded, databases) = databases.follow(&server, load).await?;
    let (dedup, packs) = loaded?;
    let (data, tablespace_dir, user) =
        (job.data.clone(), server.tablespace_dir.clone(), job.user.clone());
    let found = tokio::task::spawn_blocking(move || scan::scan(&data, &tablespace_dir, &user));
    let (found, databases) = databases.follow(&server, found).await?;
    let DataDirListing { mut entries, tablespaces, mode } = found.map_err(|_| Error::Stopped)??;

    let control = FilePath(scan::CONTROL_FILE.into());
    let (mut files, mut todo, mut total) = (Vec::new(), Vec::new(), 0);
    for entry in &mut entries {
        let EntryKind::File { bytes, parts, seen: stamp } = &mut entry.kind else { continue };
        let number = files.len() as u32;
        files.push(entry.path.clone());
        match dedup.unchanged(&entry.path, *bytes, *stamp).filter(|_| !job.read_all) {
            Some(dedup) => *parts = dedup.to_vec(),
            None => {
                total += *bytes;
                todo.extend((0..parts.len() as u32).map(|nth| (number, nth)));
            }
        }
    }
    progress.total.store(total, Ordering::Relaxed);
    let stop = StopOnDrop(Arc::default());
    let run = Arc::new(BackupRun {
        id: new_id(started.at, dedup.newest.as_deref()),
        data: job.data.clone(),
        user: job.user.clone(),
        files,
        todo,
        segment_pages: server.checksums.then_some(server.segment_pages),
        repositories: repositories.clone(),
        cipher: cipher.clone(),
        limiter: RateLimiter::new(job.bytes_per_second),
        progress: Arc::clone(progress),
        dedup: Arc::new(dedup),
        packs: Arc::new(Mutex::new(packs)),
        pack_cache: dedup::PackCache::default(),
        checksum_failures: Mutex::default(),
        next: AtomicUsize::new(0),
        stop: Arc::clone(&stop.0),
        runtime: Handle::current(),
    });
    let (outputs, databases) = databases.follow(&server, work(&run, job.threads.max(1))).await?;
    let outputs = outputs?;
    // The control file is read last, because it holds a standby's consistency point.
    let (reader, path) = (Arc::clone(&run), control.clone());
    let last = tokio::task::spawn_blocking(move || reader.back_up_control_file(&path));
    let (bytes, slot) = last.await.map_err(|_| Error::Stopped)??;
    let ended = server.stop().await?;
    databases.finish(&server, ended.stop).await?;

    merge_outputs(&mut entries, outputs);
    let kind = EntryKind::File { bytes, parts: vec![Some(slot)], seen: None };
    entries.push(ManifestEntry { path: control, mode: 0o600, kind });
    let packs = std::mem::take(&mut *run.packs.lock_unpoisoned());
    let packs = referenced_packs(&mut entries, packs);
    let stored = dedup::usable_packs(repositories, cipher, &pack::systems(&packs)).await?;
    let gone = packs.iter().find(|pack| stored.get(&pack.id) != Some(&pack.bytes));
    if let Some(gone) = gone {
        return Err(Error::Removed { pack: pack::name(&gone.id) });
    }
    let checksum_failures = std::mem::take(&mut *run.checksum_failures.lock_unpoisoned());
    // Free the deduplication index before the new manifest is serialized.
    let id = run.id.clone();
    drop((run, stored));
    // Replay restores pages that were changed within the backup's WAL from full-page images.
    let repaired = |lsn: Lsn| started.start <= lsn && lsn <= ended.stop;
    let damaged =
        checksum_failures.into_iter().filter(|(_, lsn)| !repaired(*lsn)).map(|(page, _)| page);
    let summary = BackupSummary {
        id: id.clone(),
        label: job.label.clone(),
        system: server.system,
        version: server.version,
        standby: server.standby,
        timeline: ended.timeline,
        start: ended.start,
        stop_timeline: ended.stop_timeline,
        stop: ended.stop,
        began: started.at,
        ended: ended.at,
        next_xid: ended.next_xid,
        data_bytes: entries.iter().map(ManifestEntry::bytes).sum(),
        new_bytes: packs.iter().filter(|p| p.id.starts_with(&id)).map(|p| p.bytes).sum(),
        damaged: damaged.collect(),
    };
    let list = FileList { label: ended.label, mode, tablespaces, packs, entries };
    let manifest = Manifest { summary, list };
    manifest.create(repositories, cipher).await?;
    Ok(manifest.summary)
}

/// Runs the threads that read and upload the data files.
async fn work(run: &Arc<BackupRun>, threads: usize) -> Result<Vec<WorkerOutput>, Error> {
    let (sender, mut results) = mpsc::channel(threads);
    for _ in 0..threads {
        let (shared, sender) = (Arc::clone(run), sender.clone());
        let work = move || {
            let done = shared.run_worker();
            if done.is_err() {
                shared.stop.store(true, Ordering::Relaxed);
            }
            // The receiver may be gone.
            let _ = sender.blocking_send(done);
        };
        let thread = std::thread::Builder::new().name("backup".to_owned()).spawn(work);
        thread.map_err(ReadError::at(&run.data))?;
    }
    drop(sender);
    let (mut done, mut failed) = (Vec::new(), None);
    while let Some(result) = results.recv().await {
        match result {
            Ok(some) => done.push(some),
            // The other threads stop because of the failed one, so prefer its error.
            Err(error) if matches!(failed, None | Some(Error::Stopped)) => failed = Some(error),
            Err(_) => {}
        }
    }
    match failed {
        Some(error) => Err(error),
        None if done.len() < threads => Err(Error::Stopped),
        None => Ok(done),
    }
}

/// Merges the worker threads' results into the manifest entries, recording where each file part is
/// stored.
fn merge_outputs(entries: &mut Vec<ManifestEntry>, outputs: Vec<WorkerOutput>) {
    let gone: BTreeSet<u32> =
        outputs.iter().flat_map(|outputs| outputs.deleted.iter().copied()).collect();
    let mut files: Vec<&mut ManifestEntry> =
        entries.iter_mut().filter(|e| matches!(e.kind, EntryKind::File { .. })).collect();
    // A file's final length is known only after it has been read.
    let mut lengths: BTreeMap<u32, u64> = BTreeMap::new();
    for (file, nth, length, slot) in outputs.iter().flat_map(|outputs| &outputs.parts) {
        let EntryKind::File { parts, .. } = &mut files[*file as usize].kind else { continue };
        parts[*nth as usize] = Some(*slot);
        let end = u64::from(*nth) * PART_BYTES as u64 + u64::from(*length);
        let file_length = lengths.entry(*file).or_default();
        *file_length = end.max(*file_length);
    }
    for (file, length) in lengths {
        let EntryKind::File { bytes, parts, .. } = &mut files[file as usize].kind else { continue };
        *bytes = length;
        parts.truncate(length.div_ceil(PART_BYTES as u64) as usize);
    }
    let mut number = 0;
    entries.retain_mut(|entry| {
        let EntryKind::File { bytes, parts, .. } = &mut entry.kind else { return true };
        number += 1;
        if parts.iter().all(Option::is_none) {
            (*bytes, *parts) = (0, Vec::new());
        }
        !gone.contains(&(number - 1))
    });
}

/// Returns the packs (repository objects with data blocks) that the manifest entries refer to, and
/// renumbers those references to match the returned list.
fn referenced_packs(entries: &mut [ManifestEntry], packs: PackTable) -> Vec<Pack> {
    let mut numbers: BTreeMap<u32, u32> = BTreeMap::new();
    let mut slots: Vec<&mut PackSlot> = Vec::new();
    for entry in entries {
        if let EntryKind::File { parts, .. } = &mut entry.kind {
            slots.extend(parts.iter_mut().flatten());
        }
    }
    for PackSlot(pack, _) in &slots {
        numbers.insert(*pack, 0);
        numbers.extend(packs.all[*pack as usize].needs.iter().map(|need| (*need, 0)));
    }
    for (new, number) in (0..).zip(numbers.values_mut()) {
        *number = new;
    }
    let own: BTreeSet<u32> = slots.iter().map(|slot| slot.0).collect();
    for slot in slots {
        slot.0 = numbers[&slot.0];
    }
    let pack = |old: &u32| {
        let mut pack = packs.all[*old as usize].clone();
        // The table of contents of a pack that supplies only blocks is never read.
        pack.needs.retain(|_| own.contains(old));
        pack.needs.iter_mut().for_each(|need| *need = numbers[need]);
        pack
    };
    numbers.keys().map(pack).collect()
}

/// Formats a time as at the start of a backup ID.
pub(crate) fn id_time(at: WallMillis) -> String {
    let seconds = at.0 / 1000;
    let (year, month, day) = calendar::date(seconds / 86_400);
    let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    format!("{year:04}{month:02}{day:02}T{hour:02}{minute:02}{second:02}Z")
}

/// Returns a backup ID that sorts after all earlier ones, even if the clock went backward.
fn new_id(at: WallMillis, newest: Option<&str>) -> String {
    let random = || {
        let mut bytes = [0; 2];
        getrandom::fill(&mut bytes).expect("the system random number generator works");
        u16::from_ne_bytes(bytes)
    };
    let id = format!("{}-{:04x}", id_time(at), random());
    match newest {
        // Appending a suffix makes the ID sort after the newest one.
        Some(newest) if *newest >= *id => format!("{newest}{:04x}", random()),
        _ => id,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_backups_sort_last() {
        let at = WallMillis(1_798_086_000_000);
        let first = new_id(at, None);
        assert!(first.starts_with("20261224T"), "{first}");
        let mut newest = first;
        for earlier in 0..5 {
            let next = new_id(WallMillis(at.0 - earlier * 1000), Some(&newest));
            assert!(next > newest, "{next} {newest}");
            newest = next;
        }
    }

    #[test]
    fn backup_lists_only_referenced_packs() {
        let mut packs = PackTable::default();
        let describe = |packs: &mut PackTable, ids: &[&str]| {
            packs.record(&ids.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>(), 1, Some(0));
        };
        describe(&mut packs, &["a"]);
        describe(&mut packs, &["b", "a"]);
        describe(&mut packs, &["c", "b"]);
        let parts = vec![Some(PackSlot(2, 7)), None];
        let kind = EntryKind::File { bytes: 1, parts, seen: None };
        let mut entries = [ManifestEntry { path: FilePath(b"x".to_vec()), mode: 0, kind }];
        let packs = referenced_packs(&mut entries, packs);
        assert_eq!(packs.iter().map(|p| &*p.id).collect::<Vec<_>>(), ["b", "c"]);
        assert_eq!((&packs[0].needs, &packs[1].needs), (&vec![], &vec![0]));
        let EntryKind::File { parts, .. } = &entries[0].kind else { panic!() };
        assert_eq!(parts, &[Some(PackSlot(1, 7)), None]);
    }
}
