//! Deduplication index: the file parts (runs of up to 256 blocks) stored by the last backup and by
//! any interrupted backup after it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use futures_util::{StreamExt as _, stream};
use quorate_types::WallMillis;
use quorate_types::lock::MutexExt;
use tracing::{info, warn};

use super::file_index::FileIndex;
use super::manifest::{BackupList, EntryKind, FilePath, FileStamp, Manifest, Pack, PackSlot};
use super::pack::{self, PackContents};
use super::predecessor::Predecessor;
use crate::test_restore::{self, lost_objects};
use crate::{Cipher, Error, Repositories};

/// Number of packs (repository objects with data blocks) of an interrupted backup that are read
/// concurrently.
const READ_CONCURRENCY: usize = 8;
/// Number of packs (repository objects with data blocks) whose tables of contents are cached in
/// memory.
const PACK_CACHE_SIZE: usize = 12;

/// Locations of the file parts that the repositories already have.
#[derive(Default)]
pub struct DedupIndex {
    /// The files of the newest backup.
    files: FileIndex,
    /// File parts that an interrupted backup uploaded after the newest complete backup, by file and
    /// part index.
    newer: BTreeMap<FilePath, BTreeMap<u32, PackSlot>>,
    /// ID of the newest backup, if there is one.
    pub newest: Option<String>,
}

/// Table that assigns an index to every known pack (a repository object with data blocks).
#[derive(Default)]
pub struct PackTable {
    pub all: Vec<Pack>,
    numbers: BTreeMap<String, u32>,
}

impl PackTable {
    /// Returns the index of a pack (a repository object with data blocks) in the table of known
    /// packs, adding it with length 0 if it is new.
    pub fn index_of(&mut self, id: &str) -> u32 {
        if let Some(number) = self.numbers.get(id) {
            return *number;
        }
        let number = u32::try_from(self.all.len()).expect("the number of packs fits in u32");
        self.all.push(Pack { id: id.to_owned(), bytes: 0, contents: None, needs: Vec::new() });
        self.numbers.insert(id.to_owned(), number);
        number
    }

    /// Records the size and table of contents offset of the pack (repository object with data
    /// blocks) named first in `packs`. The other entries are the packs that it refers to.
    pub fn record(&mut self, packs: &[String], bytes: u64, contents: Option<u64>) {
        let needs: Vec<u32> = packs.iter().map(|id| self.index_of(id)).collect();
        if let [own, others @ ..] = &needs[..] {
            let pack = &mut self.all[*own as usize];
            (pack.bytes, pack.contents, pack.needs) = (bytes, contents, others.to_vec());
        }
    }
}

impl DedupIndex {
    /// Builds the deduplication index from the backup repositories. Unreadable data counts as
    /// absent and is uploaded again. After a failed test restore, it has only what interrupted
    /// backups have stored since.
    pub async fn load(
        repositories: &Repositories,
        cipher: &Cipher,
        predecessor: Option<&Predecessor>,
    ) -> Result<(Self, PackTable), Error> {
        let (mut dedup, mut packs) = (Self::default(), PackTable::default());
        let backups = BackupList::read(repositories, cipher).await?;
        let tests = test_restore::read(repositories, cipher).await?;
        let is_full = test_restore::evaluate(&tests, backups.newest(), None).needs_full_backup;
        let full_since = tests.last().filter(|_| is_full).map(|failed| failed.ended);
        let complete: Vec<String> = backups.readable.into_iter().map(|b| b.id).collect();
        let previous = match (complete.last(), predecessor) {
            (Some(newest), _) => Manifest::read(repositories, cipher, newest).await,
            (None, Some(predecessor)) => predecessor.manifest(repositories, cipher).await,
            (None, None) => Ok(None),
        };
        let previous = match previous {
            Err(error @ Error::Damaged { .. }) => {
                warn!(%error, "could not read the previous backup's manifest; taking a full backup");
                None
            }
            other => other?,
        };
        dedup.newest = complete.last().or(previous.as_ref().map(|m| &m.summary.id)).cloned();
        let earlier = previous.as_ref().map(|m| pack::systems(&m.list.packs)).unwrap_or_default();
        let mut stored = usable_packs(repositories, cipher, &earlier).await?;
        if let Some(since) = full_since {
            info!("taking a full backup, because the last test restore has failed");
            // IDs count in seconds.
            let first = super::id_time(WallMillis(since.0.saturating_add(1000)));
            stored.retain(|id, _| *id >= first && is_interrupted(id, &complete));
        } else if let Some(manifest) = previous {
            dedup.add_manifest(manifest, &stored, &mut packs);
        }
        let after = dedup.newest.clone().unwrap_or_default();
        let interrupted = stored.range(after..).filter(|(id, _)| is_interrupted(id, &complete));
        let interrupted: Vec<_> = interrupted.map(|(id, bytes)| (id.clone(), *bytes)).collect();
        let found = stream::iter(interrupted).map(|(id, bytes)| async move {
            (bytes, pack::contents(repositories, cipher, &id, bytes, None).await)
        });
        let mut found = found.buffered(READ_CONCURRENCY);
        while let Some((bytes, contents)) = found.next().await {
            match contents {
                Ok(contents) if contents.packs.iter().all(|id| stored.contains_key(id)) => {
                    for id in &contents.packs {
                        let number = packs.index_of(id);
                        packs.all[number as usize].bytes = stored[id];
                    }
                    packs.record(&contents.packs, bytes, None);
                    dedup.add_pack(&contents, packs.index_of(&contents.packs[0]));
                }
                Ok(_) => {}
                Err(error) => {
                    warn!(%error, "could not read a pack of an interrupted backup; uploading its data again")
                }
            }
        }
        Ok((dedup, packs))
    }

    /// Adds a backup's file parts to the deduplication index, except those that need a pack (a
    /// repository object with data blocks) that is missing.
    fn add_manifest(
        &mut self,
        manifest: Manifest,
        stored: &BTreeMap<String, u64>,
        packs: &mut PackTable,
    ) {
        for pack in &manifest.list.packs {
            packs.index_of(&pack.id);
        }
        packs.all = manifest.list.packs;
        let exists = |nth: &u32| {
            packs.all.get(*nth as usize).is_some_and(|p| stored.get(&p.id) == Some(&p.bytes))
        };
        let intact = |nth: u32| exists(&nth) && packs.all[nth as usize].needs.iter().all(exists);
        let intact: Vec<bool> = (0..packs.all.len() as u32).map(intact).collect();
        // A skipped file would keep its damaged pages without their being reported.
        let is_good = manifest.summary.is_good();
        self.files = FileIndex::with_capacity(manifest.list.entries.len());
        for entry in manifest.list.entries {
            if let EntryKind::File { bytes, mut parts, seen: stamp } = entry.kind {
                let mut stamp = stamp.filter(|_| is_good);
                for part in &mut parts {
                    if part
                        .is_some_and(|PackSlot(pack, _)| intact.get(pack as usize) != Some(&true))
                    {
                        (*part, stamp) = (None, None);
                    }
                }
                self.files.add(&entry.path, &parts, bytes, stamp);
            }
        }
        self.files.sort();
    }

    /// Adds the file parts stored in one pack (a repository object with data blocks) to the
    /// deduplication index.
    fn add_pack(&mut self, contents: &PackContents, pack: u32) {
        for nth in 0..contents.len() {
            let Ok(part) = contents.part(nth) else { continue };
            self.newer
                .entry(FilePath(part.path))
                .or_default()
                .insert(part.nth, PackSlot(pack, nth));
        }
    }

    /// Returns the location of the latest stored version of a file part.
    pub fn part(&self, path: &FilePath, nth: usize) -> Option<PackSlot> {
        let newer = self.newer.get(path).and_then(|parts| parts.get(&u32::try_from(nth).ok()?));
        newer.copied().or_else(|| self.files.get(path)?.parts.get(nth).copied().flatten())
    }

    /// Returns all parts of a file that has not been modified since the last backup.
    pub fn unchanged(
        &self,
        path: &FilePath,
        bytes: u64,
        stamp: Option<FileStamp>,
    ) -> Option<&[Option<PackSlot>]> {
        let file = self.files.get(path).filter(|_| !self.newer.contains_key(path))?;
        let same = stamp.is_some() && file.stamp == stamp && file.bytes == bytes;
        same.then_some(file.parts)
    }
}

/// Checks whether a pack is of this system, and belongs to none of the `complete` backups.
fn is_interrupted(pack: &str, complete: &[String]) -> bool {
    let backup = pack.rsplit_once('-').map_or("", |(backup, _)| backup);
    pack::split_system(pack).1.is_none() && !complete.iter().any(|complete| complete == backup)
}

/// Returns the sizes of the packs that a backup may refer to: those of this system and of the
/// `earlier` ones that the last check has not found damaged.
pub(super) async fn usable_packs(
    repositories: &Repositories,
    cipher: &Cipher,
    earlier: &BTreeSet<String>,
) -> Result<BTreeMap<String, u64>, Error> {
    let mut stored = pack::list_with(repositories, earlier).await?;
    let mut lost = lost_objects(repositories, cipher).await?;
    for system in earlier {
        let names = lost_objects(&repositories.for_system(system), cipher).await?;
        lost.extend(names.iter().map(|name| pack::qualify(name, system)));
    }
    stored.retain(|id, _| !lost.contains(&pack::name(id)));
    Ok(stored)
}

/// Cache of the most recently loaded tables of contents of packs (repository objects with data
/// blocks).
#[derive(Default)]
pub struct PackCache(Mutex<Vec<(String, Arc<PackContents>)>>);

impl PackCache {
    /// Returns the table of contents of a pack (a repository object with data blocks), loading it
    /// if it is not cached.
    pub async fn get(
        &self,
        repositories: &Repositories,
        cipher: &Cipher,
        pack: &Pack,
    ) -> Result<Arc<PackContents>, Error> {
        let cached = self
            .0
            .lock_unpoisoned()
            .iter()
            .find(|(id, _)| *id == pack.id)
            .map(|(_, c)| Arc::clone(c));
        if let Some(cached) = cached {
            return Ok(cached);
        }
        let read =
            pack::contents(repositories, cipher, &pack.id, pack.bytes, pack.contents).await?;
        let read = Arc::new(read);
        let mut cache = self.0.lock_unpoisoned();
        if cache.len() >= PACK_CACHE_SIZE {
            cache.remove(0);
        }
        cache.push((pack.id.clone(), Arc::clone(&read)));
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::{Lsn, SystemId, Timeline, WallMillis};

    use super::*;
    use crate::base::manifest::{BackupSummary, FileList, ManifestEntry};

    #[test]
    fn backup_with_damaged_page_forces_full_read() {
        let (path, stamp) =
            (FilePath(b"base/1/2".to_vec()), Some(FileStamp { changed: (1, 1), inode: 2 }));
        for damaged in [vec![], vec!["page 3 of base/1/2".to_owned()]] {
            let is_good = damaged.is_empty();
            let summary = BackupSummary {
                id: String::new(),
                label: String::new(),
                system: SystemId(1),
                version: 150_000,
                standby: false,
                timeline: Timeline(1),
                start: Lsn(1),
                stop_timeline: Timeline(1),
                stop: Lsn(2),
                began: WallMillis(1),
                ended: WallMillis(2),
                next_xid: 3,
                data_bytes: 4,
                new_bytes: 4,
                damaged,
            };
            let kind = EntryKind::File { bytes: 4, parts: vec![Some(PackSlot(0, 0))], seen: stamp };
            let entries = vec![ManifestEntry { path: path.clone(), mode: 0o600, kind }];
            let pack = Pack { id: "p".to_owned(), bytes: 4, contents: None, needs: Vec::new() };
            let list = FileList { entries, packs: vec![pack], ..FileList::default() };
            let (mut dedup, stored) = (DedupIndex::default(), [("p".to_owned(), 4)].into());
            dedup.add_manifest(Manifest { summary, list }, &stored, &mut PackTable::default());
            assert_eq!(dedup.unchanged(&path, 4, stamp).is_some(), is_good);
            assert!(dedup.part(&path, 0).is_some(), "an unchanged part is not uploaded again");
        }
    }
}
