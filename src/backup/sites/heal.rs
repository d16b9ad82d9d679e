//! Compares repositories and copies missing or damaged objects between them.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_types::Lsn;

use super::site::Site;
use super::{Cause, Sites, owner};
use crate::Error;
use crate::log::{Piece, SLICE_BYTES};
use crate::mutant::{Mutant, without};

/// The folder that is copied last, because its manifests refer to other objects.
const LAST: &str = "backup";

/// The greatest length of each object, and the repositories that have that length.
type Listing = BTreeMap<String, (u64, Vec<usize>)>;

impl Sites {
    /// Whether a repository has a larger WAL object that contains this one. A repository that may
    /// not delete keeps the small ones forever.
    fn has_replacement(&self, all: &Listing, name: &str, at: usize) -> bool {
        let Some(piece) = Piece::parse(self.short(name)) else { return false };
        // Names sort by LSN, and no object crosses a slice boundary.
        let from = Lsn(piece.from.0 - piece.from.0 % SLICE_BYTES);
        let first = self.full(&Piece { from, to: from, ..piece.clone() }.name());
        let candidates = all
            .range(first..)
            .filter_map(|(name, (_, having))| Some((Piece::parse(self.short(name))?, having)));
        let mut candidates = candidates
            .take_while(|(other, _)| other.timeline == piece.timeline && other.from <= piece.from);
        candidates.any(|(other, having)| {
            other.to >= piece.to && other.bytes() > piece.bytes() && having.contains(&at)
        })
    }

    /// Checks whether a repository may lack more objects than are recorded. [`Sites::compare`]
    /// finds them.
    pub fn may_differ(&self) -> bool {
        self.sites.iter().any(|site| site.lacking_count().1)
    }

    /// Records that the repositories may differ: another process has written, and may have
    /// forgotten the writes that one of them missed.
    pub fn doubt(&self) {
        self.sites.iter().for_each(Site::doubt);
    }

    /// Compares the repositories, and records the objects that each lacks for [`Sites::catch_up`].
    /// Only names that `wanted` accepts count, so that a deleted object which one repository has
    /// kept does not come back. Names without `/` belong to each repository alone.
    ///
    /// # Errors
    /// A repository cannot be listed.
    pub async fn compare(&self, wanted: impl Fn(&str) -> bool) -> Result<(), Error> {
        self.sites.iter().for_each(Site::is_compared);
        if self.sites.len() < 2 {
            return Ok(());
        }
        let mut folders = self.folders("").await?;
        folders.sort_by_key(|folder| folder == LAST);
        for folder in folders {
            let folder = &self.full(&folder);
            let mut all = Listing::new();
            let lists = join_all(self.sites.iter().map(|site| site.list(folder, ""))).await;
            for (at, list) in lists.into_iter().enumerate() {
                for object in list.map_err(|trouble| Self::failed(&self.sites[at], &trouble))? {
                    let (bytes, having) = all.entry(object.name).or_default();
                    if object.bytes > *bytes {
                        having.clear();
                    }
                    if object.bytes >= *bytes {
                        having.push(at);
                        *bytes = object.bytes;
                    }
                }
            }
            for (name, (_, having)) in &all {
                let is_wanted = wanted(self.short(name)) || without(Mutant::RemovedComesBack);
                if having.len() < self.sites.len() && is_wanted && !without(Mutant::NothingCompared)
                {
                    let lacks =
                        self.sites.iter().enumerate().filter(|(at, _)| !having.contains(at));
                    for (_, site) in lacks.filter(|(at, _)| !self.has_replacement(&all, name, *at))
                    {
                        site.lacks(name, false);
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

    /// Like [`Sites::catch_up`], but copies only content that `is_intact` accepts for its name. A
    /// read proves only the bytes that it asked for, and the source may be damaged elsewhere.
    ///
    /// # Errors
    /// As with [`Sites::catch_up`].
    pub async fn catch_up_with(
        &self,
        is_intact: impl Fn(&str, &[u8]) -> bool,
    ) -> Result<usize, Error> {
        let (mut copied, mut failed) = (0, None);
        for (at, site) in self
            .sites
            .iter()
            .enumerate()
            .filter(|(_, site)| !site.rests() && self.rejected(site).is_none())
        {
            let mut lacking = site.lacking();
            lacking.sort_by_key(|(name, _)| name.rsplit('/').nth(1) == Some(LAST));
            if lacking.is_empty() && site.is_late() {
                // Probe the repository: quorum-only callers skip it until it has responded again.
                drop(site.get(&self.full(owner::NAME), None).await);
            }
            for (name, damaged) in lacking {
                match self.copy(at, &name, damaged, &is_intact).await {
                    Ok(done) => copied += usize::from(done),
                    // A WAL chunk that was uploaded twice was encrypted twice, so the copies differ
                    // for good.
                    Err(error @ Error::Taken { .. }) => {
                        site.lacks_no_more(&name);
                        failed = Some(error);
                    }
                    Err(error) => {
                        // Any other error would affect the remaining objects too.
                        failed = Some(error);
                        break;
                    }
                }
            }
        }
        failed.map_or(Ok(copied), Err)
    }

    /// Copies one object to a repository. False if no other has it intact: it was removed, or is left to a check.
    async fn copy(
        &self,
        at: usize,
        name: &str,
        damaged: bool,
        is_intact: &impl Fn(&str, &[u8]) -> bool,
    ) -> Result<bool, Error> {
        let to = &self.sites[at];
        let Some(content) = self.elsewhere(to, name, is_intact).await? else {
            to.lacks_no_more(name);
            return Ok(false);
        };
        let written = match self.admit(at).await {
            Ok(()) if damaged && !without(Mutant::DamageStays) => to.replace(name, &content).await,
            Ok(()) => to.create(name, &content).await,
            Err(trouble) => Err(trouble),
        };
        match written {
            Ok(()) => {
                to.lacks_no_more(name);
                Ok(true)
            }
            Err(trouble) if trouble.cause == Cause::Exists => {
                Err(Error::Taken { site: to.address().to_owned(), name: name.to_owned() })
            }
            Err(trouble) => Err(Self::failed(to, &trouble)),
        }
    }

    /// Another repository's intact copy of an object; `None` if all respond and none has one.
    async fn elsewhere(
        &self,
        site: &Site,
        name: &str,
        is_intact: &impl Fn(&str, &[u8]) -> bool,
    ) -> Result<Option<Bytes>, Error> {
        let mut failed = None;
        for other in self.sites.iter().filter(|other| !std::ptr::eq(*other, site)) {
            match other.get(name, None).await {
                Ok(Some(content)) if is_intact(self.short(name), &content) => {
                    return Ok(Some(content));
                }
                Ok(_) => {}
                Err(trouble) => failed = Some(Self::failed(other, &trouble)),
            }
        }
        failed.map_or(Ok(None), Err)
    }
}
