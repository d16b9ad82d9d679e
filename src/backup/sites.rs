//! All backup repositories of a cluster as one object store: writes go to all, reads come from any,
//! and missing objects are copied between them.
//!
//! A write goes to all repositories concurrently, and succeeds if `write_sites` of them have it. A
//! read takes the first valid copy. An object is missing only if every repository says so: an error
//! proves nothing.

// This module uses real stores and real time, which the simulator lacks.
#![allow(clippy::disallowed_methods)]

mod heal;
mod owner;
mod selection;
#[cfg(test)]
mod simulation;
mod site;
mod store;
mod trouble;

use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout};

use crate::mutant::{Mutant, without};
use crate::{Error, Seal};
use owner::Claim;
pub use owner::Owner;
pub use quorate_config::place::{Place, problems};
use selection::Observed;
use site::Site;
pub use site::requests::Requests;
use trouble::{Cause, Trouble};

/// Time for which a failed request is retried if no other repository can serve it.
const PATIENCE: Duration = Duration::from_secs(30);
/// Wait for the remaining repositories in quorum-only mode, once enough have responded.
const GRACE: Duration = Duration::from_secs(2);
/// Maximum attempts of a write to one repository after enough others have succeeded.
const TRIES_BESIDE: u32 = 3;
/// Initial and maximum backoff between retries.
const PAUSE: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// An entry of a listing.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Object {
    /// The object's name, relative to the prefix.
    pub name: String,
    /// The object's size.
    pub bytes: u64,
}

/// The health of one repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Health {
    /// The repository's configured address.
    pub site: String,
    /// The current failure, with a hint if one is known.
    pub why: Option<String>,
    /// Number of objects that it is known to lack and another repository has.
    pub lacks: usize,
}

/// All backup repositories of a cluster, used as one store.
#[derive(Debug, Clone)]
pub struct Sites {
    sites: Arc<[Site]>,
    /// The prefix of all names.
    base: String,
    /// Number of repositories that must have an object before it counts as written.
    needed: usize,
    patience: Duration,
    /// Whether reads and listings skip unreachable repositories.
    spares_absent: bool,
    /// Whether an unresponsive repository is abandoned once enough others have responded.
    hurried: bool,
    /// The owner and identities that are checked before any write.
    claim: Option<Arc<Claim>>,
    /// Set for a selection of the repositories, which must not be written to.
    read_only: bool,
    /// One entry for each of `sites`.
    observed: Arc<[Observed]>,
}

/// Exponential backoff with a total timeout.
struct Tries {
    began: Instant,
    pause: Duration,
    patience: Duration,
    count: u32,
}

impl Tries {
    fn new(patience: Duration) -> Self {
        Self { began: Instant::now(), pause: PAUSE, patience, count: 0 }
    }

    /// Waits for the next attempt. Returns false if the timeout allows none.
    async fn again(&mut self) -> bool {
        self.count += 1;
        if self.began.elapsed() + self.pause > self.patience {
            return false;
        }
        sleep(self.pause).await;
        self.pause = (self.pause * 2).min(PAUSE_MAX);
        true
    }
}

impl Sites {
    /// Opens these repositories without sending a request, so an unreachable one does not matter
    /// while another works.
    ///
    /// # Errors
    /// The settings are invalid. The message lists all problems, with hints.
    pub fn open(places: &[Place], write_sites: usize) -> Result<Self, Error> {
        let mut problems = problems(places);
        if places.is_empty() {
            problems.push("there is no site: name one with its `address`".to_owned());
        } else if write_sites == 0 || write_sites > places.len() {
            let most = places.len();
            problems.push(format!(
                "`write_sites = {write_sites}`: set a number from 1 to {most}, as there are sites"
            ));
        }
        if !problems.is_empty() {
            return Err(Error::Refused(problems.join("; ")));
        }
        let site = |place: &Place| Ok(Site::new(place.clone(), place.target()?));
        let sites: Result<Vec<_>, String> = places.iter().map(site).collect();
        let sites = sites.map_err(Error::Refused)?.into();
        let base = String::new();
        Ok(Self {
            sites,
            base,
            needed: write_sites,
            patience: PATIENCE,
            spares_absent: false,
            hurried: false,
            claim: None,
            read_only: false,
            observed: places.iter().map(|_| Observed::default()).collect(),
        })
    }

    /// Opens a single directory repository.
    ///
    /// # Errors
    /// The directory does not exist.
    pub fn directory(path: &Path) -> Result<Self, Error> {
        let address = path.display().to_string();
        if !path.is_dir() {
            return Err(Error::Refused(format!("{address} is no directory: make it first")));
        }
        Self::open(&[Place { address, ..Place::default() }], 1)
    }

    /// Returns a view of the objects below a prefix, such as `main/7318…`. The repositories and
    /// their health stay shared.
    #[must_use]
    pub fn below(&self, parts: &str) -> Self {
        Self { base: self.full(parts), ..self.clone() }
    }

    /// Sets the time for which failed requests are retried.
    #[must_use]
    pub fn patience(self, patience: Duration) -> Self {
        Self { patience, ..self }
    }

    /// Returns a view in which only the reachable repositories serve reads and listings. "Missing"
    /// may then be wrong: use it if the caller writes again or retries later, and never to delete
    /// objects or to end a recovery.
    #[must_use]
    pub fn available(&self) -> Self {
        Self { spares_absent: true, ..self.clone() }
    }

    /// Returns a view with quorum-only mode on or off. In that mode, which WAL archiving uses, an
    /// unresponsive repository is neither awaited nor retried if the others suffice. That is left
    /// to [`Sites::catch_up`], which must run concurrently.
    #[must_use]
    pub fn hurried(&self, hurried: bool) -> Self {
        Self { hurried, ..self.clone() }
    }

    /// Checks whether a repository is avoided if the others suffice.
    fn rests(&self, site: &Site) -> bool {
        site.rests() || self.hurried && site.is_late() || self.rejected(site).is_some()
    }

    /// Checks whether a read or listing may do without this repository.
    fn spares(&self, site: &Site) -> bool {
        self.spares_absent && self.rests(site) && self.sites.iter().any(|other| !self.rests(other))
    }

    /// Returns the error for a repository that is not even asked, because it is unresponsive and
    /// `enough` others are available.
    fn leaves(&self, site: &Site, enough: usize) -> Option<Trouble> {
        let others = || self.sites.iter().filter(|other| !self.rests(other)).count();
        let is_left = self.hurried && site.is_late() || self.is_skipped(site);
        (is_left && others() >= enough).then(|| Self::silent(site))
    }

    fn silent(site: &Site) -> Trouble {
        Trouble::new(Cause::Silent, site.why().unwrap_or_else(|| "it is late".to_owned()))
    }

    /// Runs one request per repository and returns the results in order. In quorum-only mode,
    /// `enough` successes suffice.
    async fn each<T, F>(&self, enough: usize, requests: Vec<F>) -> Vec<Result<T, Trouble>>
    where
        F: Future<Output = Result<T, Trouble>>,
    {
        let mut answers: Vec<_> =
            self.sites.iter().map(|site| self.leaves(site, enough).map(Err)).collect();
        let mut open = FuturesUnordered::new();
        for (at, request) in requests.into_iter().enumerate() {
            if answers[at].is_none() {
                open.push(async move { (at, request.await) });
            }
        }
        loop {
            let done = answers.iter().flatten().filter(|answer| answer.is_ok()).count();
            let next = match self.hurried && done >= enough {
                true => timeout(GRACE, open.next()).await.ok().flatten(),
                false => open.next().await,
            };
            let Some((at, answer)) = next else { break };
            answers[at] = Some(answer);
        }
        let answer = |(site, answer): (&Site, Option<_>)| {
            answer.unwrap_or_else(|| {
                site.was_left();
                Err(Self::silent(site))
            })
        };
        self.sites.iter().zip(answers).map(answer).collect()
    }

    fn full(&self, name: &str) -> String {
        match (self.base.as_str(), name) {
            ("", name) => name.to_owned(),
            (base, "") => base.to_owned(),
            (base, name) => format!("{base}/{name}"),
        }
    }

    /// Strips the prefix from a full object name.
    fn short<'a>(&self, full: &'a str) -> &'a str {
        full.strip_prefix(&self.base).unwrap_or(full).trim_start_matches('/')
    }

    fn failed(site: &Site, trouble: &Trouble) -> Error {
        Error::Site { site: site.address().to_owned(), why: trouble.why.clone() }
    }

    /// Returns the health of each repository.
    pub fn health(&self) -> Vec<Health> {
        let health = |site: &Site| Health {
            site: site.address().to_owned(),
            why: self.rejected(site).map(|trouble| trouble.why).or_else(|| site.why()),
            lacks: site.lacking_count().0,
        };
        self.sites.iter().map(health).collect()
    }

    /// A counter that increases as long as some repository responds.
    pub fn answers(&self) -> u64 {
        self.sites.iter().map(Site::answers).sum()
    }

    /// Writes a new object. An existing one with the same content is no error, since a response may
    /// have been lost.
    ///
    /// # Errors
    /// Too few repositories have it, or one has different content under this name.
    pub async fn create(&self, name: &str, content: Bytes) -> Result<(), Error> {
        self.ensure_writable()?;
        let name = &self.full(name);
        let awake = self.sites.iter().filter(|site| !site.rests()).count();
        let done = &AtomicUsize::new(0);
        let write = |at| self.write(at, name, &content, awake >= self.needed, done);
        let mut failed = None;
        let answers = self.each(self.needed, (0..self.sites.len()).map(write).collect()).await;
        for (site, answer) in self.sites.iter().zip(answers) {
            match answer {
                Ok(()) => site.lacks_no_more(name),
                Err(trouble) if trouble.cause == Cause::Exists => {
                    let (site, name) = (site.address().to_owned(), self.short(name).to_owned());
                    return Err(Error::Taken { site, name });
                }
                Err(trouble) => {
                    if !without(Mutant::LackForgotten) {
                        site.lacks(name, false);
                    }
                    failed.get_or_insert_with(|| Self::failed(site, &trouble));
                }
            }
        }
        match failed {
            Some(error) if done.load(Ordering::Relaxed) < self.needed => Err(error),
            _ => Ok(()),
        }
    }

    /// Writes to one repository, and retries as long as the result matters.
    async fn write(
        &self,
        at: usize,
        name: &str,
        content: &Bytes,
        may_rest: bool,
        done: &AtomicUsize,
    ) -> Result<(), Trouble> {
        let site = &self.sites[at];
        if may_rest && site.rests() {
            return Err(Trouble::new(Cause::Soon, site.why().unwrap_or_default()));
        }
        let mut tries = Tries::new(self.patience);
        loop {
            let written = match self.admit(at).await {
                Ok(()) => site.create(name, content).await,
                Err(trouble) => Err(trouble),
            };
            let trouble = match written {
                Ok(()) => {
                    done.fetch_add(1, Ordering::Relaxed);
                    return Ok(());
                }
                Err(trouble) => trouble,
            };
            let others = done.load(Ordering::Relaxed) >= self.needed;
            let over = match trouble.cause {
                Cause::Exists | Cause::Lasting | Cause::Foreign => true,
                Cause::Silent => others,
                _ => others && tries.count + 1 >= TRIES_BESIDE,
            };
            if over || !tries.again().await {
                return Err(trouble);
            }
        }
    }

    /// Reads an object; `None` if every repository reports it as missing.
    ///
    /// # Errors
    /// It is unknown whether the object exists.
    pub async fn read(&self, name: &str) -> Result<Option<Bytes>, Error> {
        self.read_as(name, None, Ok).await
    }

    /// Reads a range of an object; `None` as with [`Sites::read`].
    ///
    /// # Errors
    /// As there, or the object is too short.
    pub async fn read_range(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>, Error> {
        self.read_as(name, Some(range), Ok).await
    }

    /// Reads and decrypts an object of at most `length` bytes. If one repository's copy is damaged,
    /// another's is used and the first is repaired later.
    ///
    /// # Errors
    /// As with [`Sites::read`], or no repository has an intact copy.
    pub async fn open_sealed(
        &self,
        seal: &Seal,
        name: &str,
        length: usize,
    ) -> Result<Option<Vec<u8>>, Error> {
        self.read_as(name, None, |sealed| seal.open(name, &sealed, length)).await
    }

    /// Reads an object or a range of it, and returns the result of `open` for the first copy that
    /// `open` accepts.
    ///
    /// # Errors
    /// As with [`Sites::read_range`], or the error of `open` if it accepts no copy.
    pub async fn read_as<T>(
        &self,
        name: &str,
        range: Option<Range<u64>>,
        open: impl Fn(Bytes) -> Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        let full = &self.full(name);
        // Stores reject an empty range, which callers compute for an object truncated to nothing.
        let requested = range.clone().filter(|range| !range.is_empty());
        let whole = |content: Bytes| match &range {
            Some(range) if range.is_empty() => open(Bytes::new()),
            Some(range) if content.len() as u64 != range.end.saturating_sub(range.start) => {
                Err(Error::Damaged {
                    name: name.to_owned(),
                    why: "it is shorter than it was".to_owned(),
                })
            }
            _ => open(content),
        };
        let mut tries = Tries::new(self.patience);
        loop {
            let (mut lacking, mut damaged, mut failed) = (Vec::new(), None, Vec::new());
            let key_count = self.keys().map_or(0, crate::Keys::count);
            // Try healthy repositories first.
            let (awake, resting): (Vec<_>, Vec<_>) =
                self.sites.iter().partition(|site| !self.rests(site));
            for site in awake.into_iter().chain(resting) {
                if self.spares(site) && !lacking.is_empty() {
                    continue;
                }
                let answer = match self.rejected(site) {
                    Some(trouble) => Err(trouble),
                    None if self.is_skipped(site) => Err(Self::silent(site)),
                    None => site.get(full, requested.clone()).await,
                };
                match answer {
                    Ok(Some(content)) => match whole(content) {
                        Ok(found) => {
                            for &(site, is_damaged) in &lacking {
                                self.record_damage(site, name);
                                site.lacks(full, is_damaged);
                            }
                            return Ok(Some(found));
                        }
                        Err(error) => {
                            lacking.push((site, true));
                            damaged.get_or_insert(error);
                        }
                    },
                    Ok(None) => lacking.push((site, false)),
                    Err(_) if without(Mutant::ErrorIsMissing) => {}
                    Err(trouble) => {
                        failed.push((site, trouble));
                    }
                }
            }
            if damaged.is_some() && self.learn_keys(key_count).await {
                continue;
            }
            let lasting = failed
                .iter()
                .all(|(site, trouble)| trouble.cause == Cause::Lasting || self.is_down(site));
            let failed = failed.iter().find(|(site, _)| !self.spares(site) || lacking.is_empty());
            match (failed.map(|(site, trouble)| Self::failed(site, trouble)), damaged) {
                (None, None) => return Ok(None),
                (None, Some(error)) => return Err(error),
                (Some(error), _) if lasting || !tries.again().await => return Err(error),
                _ => {}
            }
        }
    }

    /// Lists the objects below `prefix` (whole path components) whose names sort after `after`, in
    /// name order.
    ///
    /// # Errors
    /// A repository does not respond, so the listing could be incomplete. [`Sites::answering`]
    /// leaves such repositories out.
    pub async fn list(&self, prefix: &str, after: &str) -> Result<Vec<Object>, Error> {
        let prefix = &self.full(prefix);
        let after = &if after.is_empty() { String::new() } else { self.full(after) };
        let mut all = BTreeMap::new();
        for objects in self.ask_all(|site| site.list(prefix, after)).await? {
            for object in objects {
                // A shorter copy is left from an interrupted write.
                let bytes: &mut u64 = all.entry(object.name).or_default();
                *bytes = object.bytes.max(*bytes);
            }
        }
        let object =
            |(name, bytes): (String, u64)| Object { name: self.short(&name).to_owned(), bytes };
        Ok(all.into_iter().map(object).collect())
    }

    /// Folds each repository's objects below `prefix` with `add`, in any order. It is meant for
    /// listings that are too long to keep in memory.
    ///
    /// # Errors
    /// As with [`Sites::list`].
    pub async fn fold<T: Default>(
        &self,
        prefix: &str,
        add: impl Fn(&mut T, Object),
    ) -> Result<Vec<T>, Error> {
        let prefix = &self.full(prefix);
        let add = &|all: &mut T, object: Object| {
            add(all, Object { name: self.short(&object.name).to_owned(), ..object });
        };
        self.ask_all(|site| site.fold(prefix, "", add)).await
    }

    /// Lists the folders directly below `prefix` in order, such as all clusters of a repository.
    ///
    /// # Errors
    /// As with [`Sites::list`].
    pub async fn folders(&self, prefix: &str) -> Result<Vec<String>, Error> {
        let prefix = &self.full(prefix);
        let mut all: Vec<_> =
            self.ask_all(|site| site.folders(prefix)).await?.into_iter().flatten().collect();
        all.sort();
        all.dedup();
        Ok(all)
    }

    /// Removes objects. A missing one is no error. A repository that has failed recently is not
    /// awaited.
    ///
    /// # Errors
    /// A repository may still have one of the objects. The others have removed them.
    pub async fn remove(&self, names: &[String]) -> Result<(), Error> {
        self.remove_where(names, |_| true).await
    }

    /// Removes objects that `by` has replaced. A repository that lacks `by` keeps them.
    ///
    /// # Errors
    /// As with [`Sites::remove`].
    pub async fn remove_replaced(&self, names: &[String], by: &str) -> Result<(), Error> {
        let by = self.full(by);
        self.remove_where(names, |site| !site.is_without(&by)).await
    }

    async fn remove_where(
        &self,
        names: &[String],
        may: impl Fn(&Site) -> bool,
    ) -> Result<(), Error> {
        self.ensure_writable()?;
        let may = &may;
        let names: &Vec<_> = &names.iter().map(|name| self.full(name)).collect();
        for site in self.sites.iter() {
            names.iter().for_each(|name| site.lacks_no_more(name));
        }
        let gone = self.ask_all(|site| async move {
            match self.rests(site) {
                _ if !may(site) => Ok(()),
                true => Err(Trouble::new(Cause::Lasting, Self::silent(site).why)),
                false => {
                    let at = self.sites.iter().position(|other| std::ptr::eq(other, site));
                    self.admit(at.expect("it is one of these repositories")).await?;
                    site.remove(names).await
                }
            }
        });
        gone.await.map(drop)
    }

    /// Sends a request to all repositories concurrently, with retries. Each must respond unless it
    /// may be skipped.
    async fn ask_all<'a, T, F>(&'a self, ask: impl Fn(&'a Site) -> F) -> Result<Vec<T>, Error>
    where
        F: Future<Output = Result<T, Trouble>>,
    {
        let ask = &ask;
        let until = |site: &'a Site| async move {
            let mut tries = Tries::new(self.patience);
            loop {
                if let Some(trouble) = self.rejected(site) {
                    return Err(Self::failed(site, &trouble));
                }
                if self.spares(site) || self.is_skipped(site) {
                    return Err(Self::failed(site, &Self::silent(site)));
                }
                match ask(site).await {
                    Ok(answer) => return Ok(answer),
                    Err(_) if self.spares(site) => {}
                    Err(trouble)
                        if matches!(trouble.cause, Cause::Lasting | Cause::Foreign)
                            || self.is_down(site)
                            || !tries.again().await =>
                    {
                        return Err(Self::failed(site, &trouble));
                    }
                    Err(_) => {}
                }
            }
        };
        let all = join_all(self.sites.iter().map(until)).await;
        // Decide only after all have finished: a recovered repository may respond after another has
        // failed.
        let is_enough = self.spares_absent && all.iter().any(Result::is_ok);
        all.into_iter().filter(|answer| answer.is_ok() || !is_enough).collect()
    }

    /// Returns the repositories that respond now, and the errors of the others. It is meant for a
    /// restore after a repository was lost: objects that only the lost one had are not found.
    ///
    /// # Errors
    /// None responds within the retry timeout.
    pub async fn answering(&self) -> Result<(Self, Vec<Error>), Error> {
        let mut tries = Tries::new(self.patience);
        loop {
            let requests = self.sites.iter().map(|site| site.folders(&self.base)).collect();
            let answers = self.each(1, requests).await;
            let (mut places, mut errors, mut lasting) = (Vec::new(), Vec::new(), true);
            for (site, answer) in self.sites.iter().zip(answers) {
                match self.rejected(site).map_or(answer, Err) {
                    Ok(_) => places.push(site.place().clone()),
                    Err(trouble) => {
                        lasting &= trouble.cause == Cause::Lasting;
                        errors.push(Self::failed(site, &trouble));
                    }
                }
            }
            if !places.is_empty() {
                return Ok((self.subset(&places)?, errors));
            }
            if lasting || !tries.again().await {
                return Err(errors.swap_remove(0));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_object_is_written_once() {
        let dir = tempfile::tempdir().unwrap();
        let sites = Sites::directory(dir.path()).unwrap();
        sites.create("a/1", Bytes::from_static(b"one")).await.unwrap();
        sites.create("a/1", Bytes::from_static(b"one")).await.unwrap();
        let taken = sites.create("a/1", Bytes::from_static(b"two")).await.unwrap_err();
        assert!(matches!(taken, Error::Taken { .. }), "{taken}");
        sites.create("a/2", Bytes::from_static(b"two")).await.unwrap();
        assert_eq!(sites.read("a/1").await.unwrap().unwrap(), "one");
        assert_eq!(sites.read_range("a/1", 1..3).await.unwrap().unwrap(), "ne");
        sites.read_range("a/1", 1..9).await.unwrap_err();
        assert_eq!(sites.read("a/3").await.unwrap(), None);
        let two = Object { name: "a/2".to_owned(), bytes: 3 };
        assert_eq!(sites.list("a", "a/1").await.unwrap(), [two]);
        assert_eq!(sites.below("a").list("", "1").await.unwrap()[0].name, "2");
        assert_eq!(sites.folders("").await.unwrap(), ["a"]);
        sites.remove(&["a/1".to_owned(), "a/3".to_owned()]).await.unwrap();
        assert_eq!(sites.list("a", "").await.unwrap().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_site_that_is_back_suffices_whichever_answers_first() {
        // The order of responses depends on the threads that read directories.
        for round in 0..20 {
            let dir = tempfile::tempdir().unwrap();
            let site = |n: usize| dir.path().join(n.to_string());
            let place = |n| Place { address: site(n).display().to_string(), ..Place::default() };
            let sites = Sites::open(&[0, 1].map(place), 1).unwrap().available();
            sites.folders("").await.unwrap_err();
            std::fs::create_dir_all(site(round % 2).join("a")).unwrap();
            assert_eq!(sites.folders("").await.unwrap(), ["a"]);
        }
    }

    #[tokio::test]
    async fn one_object_that_differs_does_not_keep_a_site_from_the_others() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let alone = dirs.each_ref().map(|dir| Sites::directory(dir.path()).unwrap());
        for (site, name, content) in [(0, "a/1", "long"), (1, "a/1", "x"), (0, "a/2", "two")] {
            alone[site].create(name, content.into()).await.unwrap();
        }
        let places = alone.each_ref().map(|one| one.sites[0].place().clone());
        let both = Sites::open(&places, 1).unwrap();
        both.compare(|_| true).await.unwrap();
        assert!(matches!(both.catch_up().await, Err(Error::Taken { .. })));
        assert_eq!(alone[1].read("a/2").await.unwrap().unwrap(), "two");
        assert_eq!(both.health()[1].lacks, 0);
        // A repository also keeps objects whose replacement it has not received yet.
        alone[0].create("a/3", "both".into()).await.unwrap();
        both.compare(|name| name == "a/3").await.unwrap();
        both.remove_replaced(&["a/2".to_owned()], "a/3").await.unwrap();
        assert_eq!(alone[0].read("a/2").await.unwrap(), None);
        assert!(alone[1].read("a/2").await.unwrap().is_some());
    }

    #[test]
    fn all_of_it_can_be_spawned() {
        fn spawned(_: impl Future + Send) {}
        let sites = Sites::directory(Path::new("/")).unwrap();
        let text = String::new;
        let owner = Owner { cluster: text(), system: text(), control_plane: text() };
        spawned(sites.claim(owner));
        spawned(sites.create("a", Bytes::new()));
        spawned(sites.read("a"));
        spawned(sites.list("a", ""));
        spawned(sites.folders("a"));
        spawned(sites.remove(&[]));
        spawned(sites.answering());
        spawned(sites.catch_up());
        spawned(sites.compare(|name| name != "a"));
        spawned(crate::Keys::open(&sites, &[b"secret"]));
    }
}
