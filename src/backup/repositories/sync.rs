//! Compares repositories and copies missing or damaged objects between them.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesOrdered;
use quorate_types::Lsn;

use super::repository::Repository;
use super::write_order::WriteGate;
use super::{FailureKind, Repositories, TransferWindow, WriteSequence, owner};
use crate::Error;
use crate::mutant::{Mutant, without};
use crate::wal::{SLICE_BYTES, WalChunk};

/// The folder of backup manifests. It is copied between repositories last, because manifests refer
/// to other objects.
const MANIFEST_FOLDER: &str = "backup";

/// For each object name, its greatest size in any repository and the repositories whose copy has
/// that size.
type Listing = BTreeMap<String, (u64, Vec<usize>)>;

impl Repositories {
    /// Whether a repository has a larger WAL object that contains this one. A repository that may
    /// not delete keeps the small ones forever.
    fn has_replacement(&self, all: &Listing, name: &str, index: usize) -> bool {
        let Some(chunk) = WalChunk::parse(self.relative_name(name)) else { return false };
        // Names sort by LSN, and no object crosses a slice boundary.
        let from = Lsn(chunk.from.0 - chunk.from.0 % SLICE_BYTES);
        let first = self.full_name(&WalChunk { from, to: from, ..chunk.clone() }.name());
        let candidates = all.range(first..).filter_map(|(name, (_, holders))| {
            Some((WalChunk::parse(self.relative_name(name))?, holders))
        });
        let mut candidates = candidates
            .take_while(|(other, _)| other.timeline == chunk.timeline && other.from <= chunk.from);
        candidates.any(|(other, holders)| {
            other.to >= chunk.to && other.bytes() > chunk.bytes() && holders.contains(&index)
        })
    }

    /// Checks whether a repository may lack more objects than are recorded.
    /// [`Repositories::compare`] finds them.
    pub fn may_differ(&self) -> bool {
        self.repositories.iter().any(|repository| repository.missing_count().1)
    }

    /// Records that the repositories may hold different objects: another process has written to
    /// them, and may have lost track of the writes that one repository missed.
    pub fn mark_may_differ(&self) {
        self.repositories.iter().for_each(Repository::mark_may_differ);
    }

    /// Compares the repositories, and records the objects that each lacks for
    /// [`Repositories::catch_up`]. Only names that `wanted` accepts count, so that a deleted object
    /// which one repository has kept does not come back. Names without `/` belong to each
    /// repository alone.
    ///
    /// # Errors
    /// A repository cannot be listed.
    pub async fn compare(&self, wanted: impl Fn(&str) -> bool) -> Result<(), Error> {
        self.repositories.iter().for_each(Repository::start_comparison);
        if self.repositories.len() < 2 {
            return Ok(());
        }
        let mut folders = self.folders("").await?;
        folders.sort_by_key(|folder| folder == MANIFEST_FOLDER);
        for folder in folders {
            let folder = &self.full_name(&folder);
            let mut all = Listing::new();
            let lists =
                join_all(self.repositories.iter().map(|repository| repository.list(folder, "")))
                    .await;
            for (index, list) in lists.into_iter().enumerate() {
                for object in list.map_err(|store_error| {
                    Self::repository_error(&self.repositories[index], &store_error)
                })? {
                    let (bytes, holders) = all.entry(object.name).or_default();
                    if object.bytes > *bytes {
                        holders.clear();
                    }
                    if object.bytes >= *bytes {
                        holders.push(index);
                        *bytes = object.bytes;
                    }
                }
            }
            for (name, (_, holders)) in &all {
                let is_wanted =
                    wanted(self.relative_name(name)) || without(Mutant::DeletedObjectRestored);
                if holders.len() < self.repositories.len()
                    && is_wanted
                    && !without(Mutant::NothingCompared)
                {
                    let incomplete = self
                        .repositories
                        .iter()
                        .enumerate()
                        .filter(|(index, _)| !holders.contains(index));
                    for (_, repository) in
                        incomplete.filter(|(index, _)| !self.has_replacement(&all, name, *index))
                    {
                        repository.mark_missing(name, false);
                    }
                }
            }
        }
        Ok(())
    }

    /// Copies the objects that repositories are known to lack from those that have them, and
    /// returns their number. Call it periodically: nothing else updates a repository that was
    /// unreachable.
    ///
    /// # Errors
    /// A repository rejects a copy. The others have received theirs.
    pub async fn catch_up(&self) -> Result<usize, Error> {
        self.catch_up_with(|_, _| true).await
    }

    /// Like [`Repositories::catch_up`], but copies only content that `is_intact` accepts for its
    /// name. A read proves only the bytes that it asked for, and the source may be damaged
    /// elsewhere.
    ///
    /// # Errors
    /// As with [`Repositories::catch_up`].
    pub async fn catch_up_with(
        &self,
        is_intact: impl Fn(&str, &[u8]) -> bool,
    ) -> Result<usize, Error> {
        let (mut copied, mut failed) = (0, None);
        for (index, repository) in self.repositories.iter().enumerate().filter(|(_, repository)| {
            !repository.is_backing_off() && self.rejected(repository).is_none()
        }) {
            let mut missing = repository.missing();
            missing.sort_by_key(|(name, _)| name.rsplit('/').nth(1) == Some(MANIFEST_FOLDER));
            if missing.is_empty() && repository.is_unresponsive() {
                // Probe the repository: quorum-only callers skip it until it has responded again.
                drop(repository.get(&self.full_name(owner::ID_OBJECT), None).await);
            }
            let (mut window, mut sequence) =
                (TransferWindow::for_copies(self), WriteSequence::default());
            let (mut missing, mut copies) = (missing.into_iter(), FuturesOrdered::new());
            loop {
                while let Some(slot) = window.try_start(copies.len())
                    && let Some((name, damaged)) = missing.next()
                {
                    let (ticket, is_intact) = (sequence.next_ticket(), &is_intact);
                    copies.push_back(async move {
                        let gate = ticket.gate(index);
                        (
                            self.copy_object(index, &name, damaged, &gate, is_intact).await,
                            name,
                            slot,
                            ticket,
                        )
                    });
                }
                let Some((result, name, slot, ticket)) = copies.next().await else { break };
                window.finish(slot, result.is_ok());
                match result {
                    Ok(done) => copied += usize::from(done),
                    // A WAL chunk that was uploaded twice was encrypted twice, so the copies differ
                    // for good.
                    Err(error @ Error::Conflict { .. }) => {
                        repository.clear_missing(&name);
                        failed = Some(error);
                    }
                    Err(error) => {
                        // Any other error would affect the remaining objects too.
                        failed = Some(error);
                        break;
                    }
                }
                ticket.complete();
            }
        }
        failed.map_or(Ok(copied), Err)
    }

    /// Copies one object to a repository that lacks it. Returns false if no other repository has an
    /// intact copy: the object was deleted, or its damage is left for the repository integrity
    /// check to handle.
    async fn copy_object(
        &self,
        index: usize,
        name: &str,
        damaged: bool,
        gate: &WriteGate,
        is_intact: &impl Fn(&str, &[u8]) -> bool,
    ) -> Result<bool, Error> {
        let to = &self.repositories[index];
        let Some(content) = self.read_other_copy(to, name, is_intact).await? else {
            to.clear_missing(name);
            return Ok(false);
        };
        let written = match self.admit(index).await {
            Ok(()) if damaged && !without(Mutant::DamageNotRepaired) => {
                to.replace(name, &content).await
            }
            Ok(()) => to.create_after(name, &content, gate).await,
            Err(store_error) => Err(store_error),
        };
        match written {
            Ok(()) => {
                to.clear_missing(name);
                Ok(true)
            }
            Err(store_error) if store_error.kind == FailureKind::Exists => {
                Err(Error::Conflict { repository: to.address().to_owned(), name: name.to_owned() })
            }
            Err(store_error) => Err(Self::repository_error(to, &store_error)),
        }
    }

    /// Another repository's intact copy of an object; `None` if all respond and none has one.
    async fn read_other_copy(
        &self,
        repository: &Repository,
        name: &str,
        is_intact: &impl Fn(&str, &[u8]) -> bool,
    ) -> Result<Option<Bytes>, Error> {
        let mut failed = None;
        for other in self.repositories.iter().filter(|other| !std::ptr::eq(*other, repository)) {
            match other.get(name, None).await {
                Ok(Some(content)) if is_intact(self.relative_name(name), &content) => {
                    return Ok(Some(content));
                }
                Ok(_) => {}
                Err(store_error) => failed = Some(Self::repository_error(other, &store_error)),
            }
        }
        failed.map_or(Ok(None), Err)
    }
}
