//! The checks before a write: the location holds the known repository, the cluster owns it, and it has all keys.
//!
//! A bucket charges for requests, so a check holds for a few seconds. A directory's file system can be mounted or unmounted at
//! any time, so its check also ends as soon as its `id` or the names of its keys change.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_config::place::Kind;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};
use tracing::info;

use super::{Claim, Id, NAME, Owner, foreign};
use crate::member_state::Identities;
use crate::mutant::{Mutant, without};
use crate::sites::site::Site;
use crate::sites::trouble::{Cause, Trouble};
use crate::{Error, Keys, Sites};

/// Time for which the result of a check stays valid.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for reading a directory's fingerprint. After it, the full check reports the failure.
const FINGERPRINT_TIMEOUT: Duration = Duration::from_secs(2);

/// The content of `id` and the names under `key/`, read directly from a directory. Empty for a bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Fingerprint {
    id: Vec<u8>,
    keys: BTreeSet<(OsString, OsString)>,
}

impl Fingerprint {
    fn read(prefix: &Path) -> Option<Self> {
        let entries = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten();
        let keys = entries(prefix.join(crate::keys::FOLDER)).flat_map(|key| {
            entries(key.path()).map(move |object| (key.file_name(), object.file_name()))
        });
        Some(Self { id: std::fs::read(prefix.join(NAME)).ok()?, keys: keys.collect() })
    }
}

/// A check that a repository has passed.
#[derive(Debug)]
struct Pass {
    at: Instant,
    key_count: usize,
    /// The fingerprint from before the check.
    fingerprint: Option<Fingerprint>,
}

/// The results of the checks, by location.
#[derive(Debug, Default)]
pub(super) struct Admissions {
    pub known: Identities,
    passed: BTreeMap<String, Pass>,
    /// When a location was last found not to hold the known repository, and why.
    rejected: BTreeMap<String, (Instant, String)>,
    /// The location of each admitted repository, by its ID.
    locations: BTreeMap<String, String>,
    /// An operator has accepted a new repository since this claim was made.
    is_replaced: bool,
    /// A check has found another owner, and that has not been handled yet.
    has_met_other_owner: bool,
    /// When each object under `key/` was verified, by location and name.
    pub verified: BTreeMap<(String, String), Instant>,
    /// Wrappings whose removal was requested. A repository may refuse it, so each is tried once.
    pub removed: BTreeSet<(String, String)>,
}

impl Admissions {
    pub(super) fn new(known: Identities) -> Self {
        Self { known, ..Self::default() }
    }
}

/// The location that identifies a configured repository. It includes the endpoint, since two stores
/// can have a bucket of the same name.
pub(super) fn location(site: &Site) -> String {
    let address = site.address().trim_end_matches('/');
    match &site.place().endpoint {
        Some(endpoint) => format!("{address} at {}", endpoint.trim_end_matches('/')),
        None => address.to_owned(),
    }
}

fn directory(site: &Site) -> Option<PathBuf> {
    match site.place().target().ok()?.kind {
        Kind::Directory(path) => Some(path),
        _ => None,
    }
}

impl Claim {
    fn reject(&self, site: &Site, problem: &str) -> Trouble {
        let cluster = self.base.split('/').next().unwrap_or_default();
        let why = format!(
            "{problem}, so nothing is written there. Hint: mount its file system, or check `address`. To use the location \
             as it is now, run `hactl backup accept-repository {} --cluster {cluster}`",
            site.address()
        );
        let mut admissions = self.admissions();
        admissions.passed.remove(&location(site));
        admissions.rejected.insert(location(site), (Instant::now(), why.clone()));
        Trouble::new(Cause::Lasting, why)
    }

    /// Parses an `id` and compares it with the known one, which needs no key.
    fn check_identity(&self, site: &Site, text: Option<&[u8]>) -> Result<Option<Id>, Trouble> {
        let known = self.admissions().known.get(&location(site)).cloned();
        let problem = match (text.map(Id::parse), known) {
            (None, None) => return Ok(None),
            (None, Some(known)) => {
                format!(
                    "backup repository {} is missing: the location is empty or has no object `id`",
                    known.id
                )
            }
            (Some(None), _) => {
                "the object `id` is damaged or belongs to another program".to_owned()
            }
            (Some(Some(id)), Some(known))
                if id.site != known.id && id.accepted <= known.accepted =>
            {
                format!("the location holds backup repository {} instead of {}", id.site, known.id)
            }
            (Some(Some(id)), Some(known)) if id.site == known.id && id.turn < known.turn => {
                "the object `id` was replaced by an older version".to_owned()
            }
            (Some(id), _) => return Ok(id),
        };
        Err(self.reject(site, &problem))
    }

    /// Like `check_identity`, and authenticates it.
    pub(super) fn check_id(&self, site: &Site, text: Option<&[u8]>) -> Result<Option<Id>, Trouble> {
        match self.check_identity(site, text)? {
            Some(id) if !id.is_authentic(self.keys.as_ref()) => {
                Err(self.reject(site, "the object `id` was not signed with a key of this cluster"))
            }
            id => Ok(id),
        }
    }

    /// Records that a repository has passed, unless another address has led to it before.
    fn pass(&self, site: &Site, id: &Id, pass: Pass) -> Result<(), Trouble> {
        let (mut admissions, here) = (self.admissions(), location(site));
        let first = admissions.locations.entry(id.site.clone()).or_insert_with(|| here.clone());
        if *first != here {
            let why = format!(
                "this is the same place as {first}, by another address, or a copy of it: use a place of its own. If it \
                 is a copy, remove its object `{}`",
                self.full(NAME)
            );
            return Err(Trouble::new(Cause::Foreign, why));
        }
        let before = admissions.known.insert(here.clone(), id.identity());
        let was_rejected = admissions.rejected.remove(&here).is_some();
        let is_replaced = before.is_some_and(|before| before.id != id.site);
        if is_replaced {
            info!(repository = site.address(), id = id.site, "using the accepted repository");
            admissions.is_replaced = true;
        }
        if is_replaced || was_rejected {
            site.doubt();
        }
        admissions.passed.insert(here, pass);
        Ok(())
    }

    async fn admit(
        &self,
        site: &Site,
        owner: &Owner,
        fingerprint: Option<Fingerprint>,
    ) -> Result<(), Trouble> {
        let (name, keys) = (self.full(NAME), self.keys.as_ref());
        let mut text = site.get(&name, None).await?;
        self.check_identity(site, text.as_deref())?;
        // After `id`: its writer stored the key that signed it first.
        let mut listed = self.load_keys(site).await?;
        if text.is_none() {
            self.store_keys(site, &listed).await?;
            let new = Id::new(owner, self.turn.load(Ordering::Relaxed))?;
            match site.create(&name, &new.text(keys)).await {
                Err(trouble) if trouble.cause != Cause::Exists => return Err(trouble),
                _ => text = site.get(&name, None).await?,
            }
            listed = self.load_keys(site).await?;
        }
        let id = self.check_id(site, text.as_deref())?;
        let mut id =
            id.ok_or_else(|| Trouble::new(Cause::Soon, "it does not keep what is written"))?;
        let turn = self.turn.load(Ordering::Relaxed);
        if id.owner != *owner && id.turn < turn && !without(Mutant::AbsentSiteNotTold) {
            // The repository was unreachable when the owner changed.
            id = Id { owner: owner.clone(), turn, ..id };
            site.replace(&name, &id.text(keys)).await?;
        }
        if id.owner != *owner && !without(Mutant::ForeignAdmitted) {
            let mut admissions = self.admissions();
            admissions.passed.remove(&location(site));
            admissions.has_met_other_owner = true;
            return Err(Trouble::new(Cause::Foreign, foreign(&id)));
        }
        let key_count = keys.map_or(0, Keys::count);
        self.store_keys(site, &listed).await?;
        self.pass(site, &id, Pass { at: Instant::now(), key_count, fingerprint })
    }

    /// Reads a repository's fingerprint; `None` for a directory whose `id` cannot be read.
    async fn fingerprint(&self, site: &Site) -> Option<Fingerprint> {
        let Some(path) = directory(site) else { return Some(Fingerprint::default()) };
        let prefix = path.join(&self.base);
        timeout(FINGERPRINT_TIMEOUT, spawn_blocking(move || Fingerprint::read(&prefix)))
            .await
            .ok()?
            .ok()?
    }

    /// The result of an earlier check, if nothing is known to have changed and a pass is younger than `max_age`.
    fn recent_result(
        &self,
        site: &Site,
        now: Option<&Fingerprint>,
        max_age: Duration,
    ) -> Option<Result<(), Trouble>> {
        let key_count = self.keys.as_ref().map_or(0, Keys::count);
        let (admissions, here) = (self.admissions(), location(site));
        if let Some((at, why)) = admissions.rejected.get(&here) {
            let holds = at.elapsed() < CHECK_INTERVAL && directory(site).is_none();
            return holds.then(|| Err(Trouble::new(Cause::Lasting, why.clone())));
        }
        let pass = admissions.passed.get(&here)?;
        let is_unchanged = pass.key_count == key_count && pass.fingerprint.as_ref() == Some(now?);
        (is_unchanged && pass.at.elapsed() < max_age).then_some(Ok(()))
    }

    /// Loads the keys of a repository, unless it is not the known one.
    async fn inspect(&self, site: &Site) -> Result<(), Trouble> {
        let text = site.get(&self.full(NAME), None).await?;
        self.check_identity(site, text.as_deref())?;
        self.load_keys(site).await.map(drop)
    }

    /// The error for a reader if a location is empty or holds another repository than the known
    /// one. A lost or damaged `id` alone must not prevent a restore.
    async fn wrong_location(&self, site: &Site) -> Option<Error> {
        let known = self.admissions().known.get(&location(site))?.id.clone();
        let text = site.get(&self.full(NAME), None).await.ok()?;
        let why = self.check_identity(site, text.as_deref()).err()?.why;
        let is_wrong = match text {
            Some(text) => Id::parse(&text).is_some_and(|id| id.site != known),
            None => site.list(&self.full("backup"), "").await.ok()?.is_empty(),
        };
        is_wrong.then(|| Error::WrongRepository { site: site.address().to_owned(), why })
    }
}

impl Sites {
    /// Checks a repository before a write to it.
    pub(crate) async fn admit(&self, at: usize) -> Result<(), Trouble> {
        self.admit_within(at, CHECK_INTERVAL).await
    }

    async fn admit_within(&self, at: usize, max_age: Duration) -> Result<(), Trouble> {
        let site = &self.sites[at];
        let Some(claim) = &self.claim else { return Ok(()) };
        let Some(owner) = &claim.owner else { return Ok(()) };
        let fingerprint = claim.fingerprint(site).await;
        match claim.recent_result(site, fingerprint.as_ref(), max_age) {
            Some(result) => result,
            // Boxed, since the future of every write would otherwise grow by its size.
            None => Box::pin(claim.admit(site, owner, fingerprint)).await,
        }
    }

    /// Why the owner does not use this location, if it does not hold the known repository.
    pub(crate) fn rejected(&self, site: &Site) -> Option<Trouble> {
        let claim = self.claim.as_ref().filter(|claim| claim.owner.is_some())?;
        let why = claim.admissions().rejected.get(&location(site))?.1.clone();
        Some(Trouble::new(Cause::Lasting, why))
    }

    /// The error for the first location that does not hold the known repository.
    pub(crate) fn rejection(&self) -> Option<Error> {
        let admissions = self.claim.as_ref()?.admissions();
        self.sites.iter().find_map(|site| {
            let why = admissions.rejected.get(&location(site))?.1.clone();
            Some(Error::WrongRepository { site: site.address().to_owned(), why })
        })
    }

    /// Loads the keys of all known repositories without writing. Returns the first failure.
    pub(crate) async fn inspect(&self) -> Option<Error> {
        let claim = self.claim.as_ref()?;
        let answers =
            self.each(1, self.sites.iter().map(|site| claim.inspect(site)).collect()).await;
        let mut failures = self.sites.iter().zip(answers);
        let failure = failures.find_map(|(site, answer)| Some(Self::failed(site, &answer.err()?)));
        self.rejection().or(failure)
    }

    /// For a reader: the repositories without the locations that are empty or hold another one, and why each was left out.
    pub(crate) async fn known_only(&self, known: &Identities) -> Result<(Self, Vec<Error>), Error> {
        let claim = Claim::new(None, &self.base, None, known.clone());
        let (mut places, mut errors) = (Vec::new(), Vec::new());
        for site in self.sites.iter() {
            match claim.wrong_location(site).await {
                Some(error) => errors.push(error),
                None => places.push(site.place().clone()),
            }
        }
        match (places.is_empty(), errors.is_empty()) {
            (_, true) => Ok((self.clone(), errors)),
            (true, false) => Err(errors.swap_remove(0)),
            (false, false) => Ok((self.subset(&places)?, errors)),
        }
    }

    /// Whether an accepted repository has replaced a known one since the last call.
    pub(crate) fn take_replacement(&self) -> bool {
        self.claim.as_ref().is_some_and(|claim| std::mem::take(&mut claim.admissions().is_replaced))
    }

    /// Discards the cached check results.
    pub(crate) fn expire_checks(&self) {
        if let Some(claim) = &self.claim {
            claim.admissions().passed.clear();
        }
    }

    /// The longest time for which a writer relies on a check of these repositories.
    pub fn check_interval(&self) -> Duration {
        let has_bucket = self.sites.iter().any(|site| directory(site).is_none());
        if has_bucket { CHECK_INTERVAL } else { Duration::ZERO }
    }

    /// Checks the repositories: all of them, or only directories and rejected locations. Returns the first failure if too few
    /// are reachable.
    ///
    /// # Errors
    /// The owner has changed, too few locations hold the known repositories, or one was replaced.
    pub(crate) async fn recheck(&self, all: bool) -> Result<Option<Error>, Error> {
        let check = |at: usize| async move {
            let site = &self.sites[at];
            let is_polled = directory(site).is_some() || self.rejected(site).is_some();
            match (all, is_polled) {
                _ if site.rests() => Err(Self::silent(site)),
                // A request is also what finds out that a failed repository works again.
                (true, _) if site.why().is_some() => self.admit_within(at, Duration::ZERO).await,
                (true, _) => self.admit(at).await,
                (false, true) => self.admit_within(at, Duration::MAX).await,
                (false, false) => Ok(()),
            }
        };
        let answers = self.each(self.needed, (0..self.sites.len()).map(check).collect()).await;
        let failures = self.sites.iter().zip(answers);
        let failures: Vec<_> =
            failures.filter_map(|(site, answer)| Some((site, answer.err()?))).collect();
        let take = |claim: &Claim| std::mem::take(&mut claim.admissions().has_met_other_owner);
        if self.claim.as_deref().is_some_and(take) {
            self.confirm().await?;
        }
        if self.take_replacement() {
            let why = "a new backup repository was accepted: WAL archiving restarts";
            return Err(Error::Refused(why.to_owned()));
        }
        if self.sites.len() - failures.len() >= self.needed {
            return Ok(None);
        }
        match self.rejection() {
            Some(error) => Err(error),
            None => Ok(failures.first().map(|(site, trouble)| Self::failed(site, trouble))),
        }
    }

    /// Makes the check of the next write now, so that the object is encrypted with the newest key. The write
    /// reports any failure.
    pub(crate) async fn prepare_write(&self) {
        let check = |at: usize| async move {
            let site = &self.sites[at];
            // A failing repository must not delay the write twice.
            match site.why().is_some() || site.is_late() {
                true => Ok(()),
                false => self.admit(at).await,
            }
        };
        self.each(self.needed, (0..self.sites.len()).map(check).collect()).await;
    }

    /// Replaces an object that is known to be damaged, in every repository.
    pub(crate) async fn overwrite(&self, name: &str, content: &Bytes) -> Result<(), Error> {
        self.ensure_writable()?;
        let name = &self.full(name);
        let write = |at: usize| async move {
            let site = &self.sites[at];
            let written = match self.admit(at).await {
                Ok(()) => site.replace(name, content).await,
                refused => refused,
            };
            written.map_err(|trouble| {
                site.lacks(name, true);
                Self::failed(site, &trouble)
            })
        };
        let answers = join_all((0..self.sites.len()).map(write)).await;
        let mut errors: Vec<_> = answers.into_iter().filter_map(Result::err).collect();
        let is_enough = self.sites.len() - errors.len() >= self.needed;
        errors.pop().filter(|_| !is_enough).map_or(Ok(()), Err)
    }

    /// The location of the repository with this index.
    pub(crate) fn location(&self, index: usize) -> String {
        location(&self.sites[index])
    }

    /// Makes a location a repository of `owner`, whatever it holds now. The signed `id` says when that was, so every member
    /// prefers it to the identity in `before`.
    pub(crate) async fn accept(
        &self,
        index: usize,
        owner: &Owner,
        before: &Identities,
    ) -> Result<(), Error> {
        self.ensure_writable()?;
        let Some(claim) = &self.claim else { return Ok(()) };
        let mut turn = before.values().map(|identity| identity.turn).max().unwrap_or_default();
        if let Some(id) = self.newest().await.ok().flatten().filter(|id| id.turn >= turn) {
            if id.owner != *owner {
                return Err(Error::Refused(foreign(&id)));
            }
            turn = id.turn;
        }
        let latest = before.values().map(|identity| identity.accepted).max().unwrap_or_default();
        let (site, name) = (&self.sites[index], claim.full(NAME));
        let accept = async {
            let id = match site.get(&name, None).await?.as_deref().and_then(Id::parse) {
                Some(id) if id.owner != *owner => {
                    let why = format!(
                        "{}. If the object `{name}` is forged, remove it first",
                        foreign(&id)
                    );
                    return Err(Trouble::new(Cause::Foreign, why));
                }
                Some(id) => id,
                None => Id::new(owner, turn)?,
            };
            let accepted = crate::log::now().0.max(latest.saturating_add(1));
            claim.store_keys(site, &claim.load_keys(site).await?).await?;
            site.replace(&name, &Id { turn, accepted, ..id }.text(self.keys())).await
        };
        accept.await.map_err(|trouble| Self::failed(site, &trouble))
    }

    /// Whether `text` is an authentic `id`, and that of the repository known at this location.
    pub(crate) fn is_own_identity(&self, at: usize, text: &[u8]) -> bool {
        self.claim.as_ref().is_none_or(|claim| claim.check_id(&self.sites[at], Some(text)).is_ok())
    }
}
