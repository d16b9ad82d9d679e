//! Deduplication index: the parts stored by the last backup and by any interrupted backup after it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use futures_util::{StreamExt as _, stream};
use tracing::warn;

use super::index::Files;
use super::manifest::{Backups, Kind, Manifest, Name, Pack, Place, Seen};
use super::pack::{self, Contents};
use crate::{Error, Seal, Sites};

/// Number of packs of an interrupted backup that are read concurrently.
const ASKED: usize = 8;
/// Number of pack tables of contents kept in memory.
const SHELF: usize = 12;

/// Locations of the file parts that the repositories already have.
#[derive(Default)]
pub struct Known {
    /// The files of the newest backup.
    files: Files,
    /// Parts that an interrupted backup has written since, by file and part index.
    newer: BTreeMap<Name, BTreeMap<u32, Place>>,
    /// ID of the newest backup, if there is one.
    pub newest: Option<String>,
}

/// All known packs, each identified by an index.
#[derive(Default)]
pub struct Packs {
    pub all: Vec<Pack>,
    numbers: BTreeMap<String, u32>,
}

impl Packs {
    /// Returns the index of a pack, adding it with length 0 if it is new.
    pub fn number(&mut self, id: &str) -> u32 {
        if let Some(number) = self.numbers.get(id) {
            return *number;
        }
        let number = u32::try_from(self.all.len()).expect("so many packs fit nowhere");
        self.all.push(Pack { id: id.to_owned(), bytes: 0, contents: None, needs: Vec::new() });
        self.numbers.insert(id.to_owned(), number);
        number
    }

    /// Records the length, table of contents offset and dependencies of the first pack in `packs`.
    pub fn describe(&mut self, packs: &[String], bytes: u64, contents: Option<u64>) {
        let needs: Vec<u32> = packs.iter().map(|id| self.number(id)).collect();
        if let [own, others @ ..] = &needs[..] {
            let pack = &mut self.all[*own as usize];
            (pack.bytes, pack.contents, pack.needs) = (bytes, contents, others.to_vec());
        }
    }
}

impl Known {
    /// Builds the index from the repositories. Unreadable data counts as absent and is uploaded
    /// again.
    pub async fn find(sites: &Sites, seal: &Seal) -> Result<(Self, Packs), Error> {
        let (mut known, mut packs) = (Self::default(), Packs::default());
        let mut there = pack::list(sites).await?;
        let lost = crate::trial::lost_objects(sites, seal).await?;
        there.retain(|id, _| !lost.contains(&pack::name(id)));
        let backups = Backups::read(sites, seal).await?;
        let complete: Vec<String> = backups.readable.into_iter().map(|b| b.id).collect();
        if let Some(newest) = complete.last() {
            known.newest = Some(newest.clone());
            match Manifest::read(sites, seal, newest).await {
                Ok(Some(manifest)) => known.take(manifest, &there, &mut packs),
                Ok(None) => {}
                Err(error @ Error::Damaged { .. }) => {
                    warn!(%error, "the next backup is a full one")
                }
                Err(error) => return Err(error),
            }
        }
        let after = known.newest.clone().unwrap_or_default();
        let begun = there.range(after..).filter(|(id, _)| {
            let backup = id.rsplit_once('-').map_or("", |(backup, _)| backup);
            !complete.iter().any(|complete| complete == backup)
        });
        let begun: Vec<_> = begun.map(|(id, bytes)| (id.clone(), *bytes)).collect();
        let found = stream::iter(begun).map(|(id, bytes)| async move {
            (bytes, pack::contents(sites, seal, &id, bytes, None).await)
        });
        let mut found = found.buffered(ASKED);
        while let Some((bytes, contents)) = found.next().await {
            match contents {
                Ok(contents) if contents.packs.iter().all(|id| there.contains_key(id)) => {
                    for id in &contents.packs {
                        let number = packs.number(id);
                        packs.all[number as usize].bytes = there[id];
                    }
                    packs.describe(&contents.packs, bytes, None);
                    known.add(&contents, packs.number(&contents.packs[0]));
                }
                Ok(_) => {}
                Err(error) => warn!(%error, "what it has is written once more"),
            }
        }
        Ok((known, packs))
    }

    /// Indexes those parts of a backup whose packs all exist.
    fn take(&mut self, manifest: Manifest, there: &BTreeMap<String, u64>, packs: &mut Packs) {
        for pack in &manifest.list.packs {
            packs.number(&pack.id);
        }
        packs.all = manifest.list.packs;
        let is_there = |nth: &u32| {
            packs.all.get(*nth as usize).is_some_and(|p| there.get(&p.id) == Some(&p.bytes))
        };
        let whole = |nth: u32| is_there(&nth) && packs.all[nth as usize].needs.iter().all(is_there);
        let whole: Vec<bool> = (0..packs.all.len() as u32).map(whole).collect();
        // A skipped file would keep its damaged pages without their being reported.
        let is_good = manifest.summary.is_good();
        self.files = Files::with_capacity(manifest.list.entries.len());
        for entry in manifest.list.entries {
            if let Kind::File { bytes, mut parts, seen } = entry.kind {
                let mut seen = seen.filter(|_| is_good);
                for part in &mut parts {
                    if part.is_some_and(|Place(pack, _)| whole.get(pack as usize) != Some(&true)) {
                        (*part, seen) = (None, None);
                    }
                }
                self.files.add(&entry.path, &parts, bytes, seen);
            }
        }
        self.files.sort();
    }

    /// Indexes the parts in a pack.
    fn add(&mut self, contents: &Contents, pack: u32) {
        for nth in 0..contents.len() {
            let Ok(part) = contents.part(nth) else { continue };
            self.newer.entry(Name(part.path)).or_default().insert(part.nth, Place(pack, nth));
        }
    }

    /// Clears the index, so that everything is uploaded again.
    pub fn forget(&mut self) {
        (self.files, self.newer) = Default::default();
    }

    /// Returns the location of the latest stored version of a file part.
    pub fn part(&self, path: &Name, nth: usize) -> Option<Place> {
        let newer = self.newer.get(path).and_then(|parts| parts.get(&u32::try_from(nth).ok()?));
        newer.copied().or_else(|| self.files.get(path)?.parts.get(nth).copied().flatten())
    }

    /// Returns all parts of a file that has not been modified since the last backup.
    pub fn unchanged(
        &self,
        path: &Name,
        bytes: u64,
        seen: Option<Seen>,
    ) -> Option<&[Option<Place>]> {
        let file = self.files.get(path).filter(|_| !self.newer.contains_key(path))?;
        let same = seen.is_some() && file.seen == seen && file.bytes == bytes;
        same.then_some(file.parts)
    }
}

/// Cache of the most recently loaded pack tables of contents.
#[derive(Default)]
pub struct Shelf(Mutex<Vec<(String, Arc<Contents>)>>);

impl Shelf {
    /// Returns a pack's table of contents, loading it if needed.
    pub async fn get(
        &self,
        sites: &Sites,
        seal: &Seal,
        pack: &Pack,
    ) -> Result<Arc<Contents>, Error> {
        let lock = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let kept = lock().iter().find(|(id, _)| *id == pack.id).map(|(_, c)| Arc::clone(c));
        if let Some(kept) = kept {
            return Ok(kept);
        }
        let read = pack::contents(sites, seal, &pack.id, pack.bytes, pack.contents).await?;
        let read = Arc::new(read);
        let mut shelf = lock();
        if shelf.len() >= SHELF {
            shelf.remove(0);
        }
        shelf.push((pack.id.clone(), Arc::clone(&read)));
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::{Lsn, SystemId, Timeline, WallMillis};

    use super::*;
    use crate::base::manifest::{Entry, List, Summary};

    #[test]
    fn all_is_read_after_a_backup_with_a_damaged_page() {
        let (path, seen) = (Name(b"base/1/2".to_vec()), Some(Seen { changed: (1, 1), inode: 2 }));
        for damaged in [vec![], vec!["page 3 of base/1/2".to_owned()]] {
            let is_good = damaged.is_empty();
            let summary = Summary {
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
            let kind = Kind::File { bytes: 4, parts: vec![Some(Place(0, 0))], seen };
            let entries = vec![Entry { path: path.clone(), mode: 0o600, kind }];
            let pack = Pack { id: "p".to_owned(), bytes: 4, contents: None, needs: Vec::new() };
            let list = List { entries, packs: vec![pack], ..List::default() };
            let (mut known, there) = (Known::default(), [("p".to_owned(), 4)].into());
            known.take(Manifest { summary, list }, &there, &mut Packs::default());
            assert_eq!(known.unchanged(&path, 4, seen).is_some(), is_good);
            assert!(known.part(&path, 0).is_some(), "what is the same is not sent again");
        }
    }
}
