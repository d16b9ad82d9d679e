//! The checks before a write to a backup repository: its location holds the expected repository,
//! that repository names this cluster as its owner, and it has all encryption keys.
//!
//! A bucket charges for requests, so a check stays valid for a few seconds. A directory's file
//! system can be mounted or unmounted at any time, so its check also expires as soon as its `id` or
//! the names of its keys change.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_config::repository::RepositoryKind;
use quorate_host::fs;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};
use tracing::info;

use super::{
    ID_OBJECT, IdObject, OwnershipClaim, Predecessor, RepositoryOwner, foreign_owner_message,
};
use crate::member::state::RepositoryIdentities;
use crate::mutant::{Mutant, without};
use crate::repositories::repository::Repository;
use crate::repositories::store_error::{FailureKind, StoreError};
use crate::{Error, Keys, Repositories};

/// Time for which a check of a repository's identity, owner and keys stays valid for writes.
const CHECK_TTL: Duration = Duration::from_secs(10);
/// Timeout for reading the `id` object and key names of a directory repository. After it, the full
/// pre-write check reports the failure.
const FINGERPRINT_TIMEOUT: Duration = Duration::from_secs(2);

/// The content of `id` and the names under `key/`, read directly from a directory. Empty for a
/// bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Fingerprint {
    id: Vec<u8>,
    keys: BTreeSet<(OsString, OsString)>,
}

impl Fingerprint {
    fn read(prefix: &Path) -> Option<Self> {
        let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten();
        let keys = entries(prefix.join(crate::encryption::keys::FOLDER)).flat_map(|key| {
            entries(key.path()).map(move |object| (key.file_name(), object.file_name()))
        });
        Some(Self { id: fs::read_own(prefix.join(ID_OBJECT)).ok()?, keys: keys.collect() })
    }
}

/// A cached successful check of a repository's identity, owner and keys.
#[derive(Debug)]
struct PassedCheck {
    at: Instant,
    key_count: usize,
    /// The repository's `id` content and key names from before the check, to detect later changes.
    fingerprint: Option<Fingerprint>,
}

/// Cached results of the pre-write checks of identity, owner and keys, by repository location.
#[derive(Debug, Default)]
pub(super) struct Admissions {
    pub known: RepositoryIdentities,
    passed: BTreeMap<String, PassedCheck>,
    /// For each storage location that did not hold the expected backup repository: when that was
    /// last detected, and why it was rejected.
    rejected: BTreeMap<String, (Instant, String)>,
    /// The location of each repository that passed the pre-write check, by repository ID.
    locations: BTreeMap<String, String>,
    /// Whether an operator has accepted a replacement repository since this process claimed the
    /// repositories.
    is_replaced: bool,
    /// Whether a pre-write check has found that a repository has another owner, and that is not
    /// handled yet.
    found_other_owner: bool,
    /// When each object under `key/` was verified, by location and name.
    pub verified: BTreeMap<(String, String), Instant>,
    /// Wrapped keys whose deletion was requested. A repository may refuse deletions, so each is
    /// tried only once.
    pub removed: BTreeSet<(String, String)>,
}

impl Admissions {
    pub(super) fn new(known: RepositoryIdentities) -> Self {
        Self { known, ..Self::default() }
    }
}

/// The location that identifies a configured repository. It includes the endpoint, since two stores
/// can have a bucket of the same name.
pub(super) fn location(repository: &Repository) -> String {
    let address = repository.address().trim_end_matches('/');
    match &repository.config().endpoint {
        Some(endpoint) => format!("{address} at {}", endpoint.trim_end_matches('/')),
        None => address.to_owned(),
    }
}

pub(super) fn directory(repository: &Repository) -> Option<PathBuf> {
    match repository.config().parse_address().ok()?.kind {
        RepositoryKind::Directory(path) => Some(path),
        _ => None,
    }
}

impl OwnershipClaim {
    fn reject(&self, repository: &Repository, problem: &str) -> StoreError {
        let cluster = self.base.split('/').next().unwrap_or_default();
        let reason = format!(
            "{problem}, so writes to it are suspended. Hint: mount its file system, or check \
             `address`. To use the location as it is now, run `hactl backup accept-repository {} \
             --cluster {cluster}`",
            repository.address()
        );
        let mut admissions = self.admissions();
        admissions.passed.remove(&location(repository));
        admissions.rejected.insert(location(repository), (Instant::now(), reason.clone()));
        StoreError::new(FailureKind::Permanent, reason)
    }

    /// Parses a repository's `id` object and compares it with the identity known for that location.
    /// Needs no encryption key.
    fn check_identity(
        &self,
        repository: &Repository,
        text: Option<&[u8]>,
    ) -> Result<Option<IdObject>, StoreError> {
        let known = self.admissions().known.get(&location(repository)).cloned();
        let problem = match (text.map(IdObject::parse), known) {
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
        Err(self.reject(repository, &problem))
    }

    /// Compares a repository's `id` object with the known identity like `check_identity`, and also
    /// verifies its signature.
    pub(super) fn check_id(
        &self,
        repository: &Repository,
        text: Option<&[u8]>,
    ) -> Result<Option<IdObject>, StoreError> {
        match self.check_identity(repository, text)? {
            Some(id) if !id.is_authentic(self.keys.as_ref()) => Err(self
                .reject(repository, "the object `id` was not signed with a key of this cluster")),
            id => Ok(id),
        }
    }

    /// Records that a repository has passed the pre-write check, unless the same repository was
    /// already seen at another address.
    fn record_pass(
        &self,
        repository: &Repository,
        id: &IdObject,
        pass: PassedCheck,
    ) -> Result<(), StoreError> {
        let (mut admissions, this_location) = (self.admissions(), location(repository));
        let first =
            admissions.locations.entry(id.site.clone()).or_insert_with(|| this_location.clone());
        if *first != this_location {
            let reason = format!(
                "this is the same repository as {first} under another address, or a copy of it: \
                 use a separate location. If it is a copy, remove its object `{}`",
                self.full_name(ID_OBJECT)
            );
            return Err(StoreError::new(FailureKind::ForeignOwner, reason));
        }
        let before = admissions.known.insert(this_location.clone(), id.identity());
        let was_rejected = admissions.rejected.remove(&this_location).is_some();
        let is_replaced = before.is_some_and(|before| before.id != id.site);
        if is_replaced {
            info!(repository = repository.address(), id = id.site, "using the accepted repository");
            admissions.is_replaced = true;
        }
        if is_replaced || was_rejected {
            repository.mark_may_differ();
        }
        admissions.passed.insert(this_location, pass);
        Ok(())
    }

    /// Checks that a location still holds the repository that it held before an upgrade.
    async fn check_predecessor(
        &self,
        repository: &Repository,
        predecessor: &Predecessor,
    ) -> Result<(), StoreError> {
        let Some(known) = predecessor.known.get(&location(repository)) else { return Ok(()) };
        let text = repository.get(&format!("{}/{ID_OBJECT}", predecessor.base), None).await?;
        match text.as_deref().and_then(IdObject::parse) {
            Some(id) if id.site == known.id || id.accepted > known.accepted => Ok(()),
            _ => {
                let problem =
                    format!("backup repository {} from before the upgrade is missing", known.id);
                Err(self.reject(repository, &problem))
            }
        }
    }

    async fn admit(
        &self,
        repository: &Repository,
        owner: &RepositoryOwner,
        predecessor: Option<&Predecessor>,
        fingerprint: Option<Fingerprint>,
    ) -> Result<(), StoreError> {
        let (name, keys) = (self.full_name(ID_OBJECT), self.keys.as_ref());
        let mut text = repository.get(&name, None).await?;
        self.check_identity(repository, text.as_deref())?;
        // After `id`: its writer stored the key that signed it first.
        let mut listed = self.load_keys(repository).await?;
        if text.is_none() {
            if let Some(predecessor) = predecessor {
                self.check_predecessor(repository, predecessor).await?;
            }
            self.store_keys(repository, &listed).await?;
            let new = IdObject::new(owner, self.change_number)?;
            let new = IdObject { promotions: self.promotions.clone(), ..new };
            match repository.create(&name, &new.to_bytes(keys)).await {
                Err(store_error) if store_error.kind != FailureKind::Exists => {
                    return Err(store_error);
                }
                _ => text = repository.get(&name, None).await?,
            }
            listed = self.load_keys(repository).await?;
        }
        let id = self.check_id(repository, text.as_deref())?;
        let mut id = id.ok_or_else(|| {
            StoreError::new(
                FailureKind::Transient,
                "the object `id` is missing right after it was written",
            )
        })?;
        let change_number = self.change_number;
        if id.owner != *owner
            && id.precedes(change_number, &owner.control_plane)
            && !without(Mutant::StaleOwnerNotUpdated)
        {
            // The repository was unreachable when the owner changed.
            let promotions = self.promotions.clone();
            id = IdObject { owner: owner.clone(), turn: change_number, promotions, ..id };
            repository.replace(&name, &id.to_bytes(keys)).await?;
        }
        if id.owner != *owner && !without(Mutant::ForeignAdmitted) {
            let mut admissions = self.admissions();
            admissions.passed.remove(&location(repository));
            admissions.found_other_owner = true;
            return Err(StoreError::new(FailureKind::ForeignOwner, foreign_owner_message(&id)));
        }
        let key_count = keys.map_or(0, Keys::count);
        self.store_keys(repository, &listed).await?;
        self.record_pass(
            repository,
            &id,
            PassedCheck { at: Instant::now(), key_count, fingerprint },
        )
    }

    /// Reads the `id` content and key names that reveal changes to a directory repository; `None`
    /// if its `id` cannot be read.
    async fn fingerprint(&self, repository: &Repository) -> Option<Fingerprint> {
        let Some(path) = directory(repository) else { return Some(Fingerprint::default()) };
        let prefix = path.join(&self.base);
        timeout(FINGERPRINT_TIMEOUT, spawn_blocking(move || Fingerprint::read(&prefix)))
            .await
            .ok()?
            .ok()?
    }

    /// Returns the cached result of a repository's pre-write check, if nothing is known to have
    /// changed. A success must be younger than `max_age`.
    fn recent_result(
        &self,
        repository: &Repository,
        now: Option<&Fingerprint>,
        max_age: Duration,
    ) -> Option<Result<(), StoreError>> {
        let key_count = self.keys.as_ref().map_or(0, Keys::count);
        let (admissions, this_location) = (self.admissions(), location(repository));
        if let Some((at, reason)) = admissions.rejected.get(&this_location) {
            let holds = at.elapsed() < CHECK_TTL && directory(repository).is_none();
            return holds.then(|| Err(StoreError::new(FailureKind::Permanent, reason.clone())));
        }
        let pass = admissions.passed.get(&this_location)?;
        let is_unchanged = pass.key_count == key_count && pass.fingerprint.as_ref() == Some(now?);
        (is_unchanged && pass.at.elapsed() < max_age).then_some(Ok(()))
    }

    /// Loads a repository's encryption keys, unless its identity differs from the one known for its
    /// location.
    async fn inspect(&self, repository: &Repository) -> Result<(), StoreError> {
        let text = repository.get(&self.full_name(ID_OBJECT), None).await?;
        self.check_identity(repository, text.as_deref())?;
        self.load_keys(repository).await.map(drop)
    }

    /// The error for a reader if a location is empty or holds another repository than the known
    /// one. A lost or damaged `id` alone must not prevent a restore.
    async fn wrong_location(&self, repository: &Repository) -> Option<Error> {
        let known = self.admissions().known.get(&location(repository))?.id.clone();
        let text = repository.get(&self.full_name(ID_OBJECT), None).await.ok()?;
        let reason = self.check_identity(repository, text.as_deref()).err()?.message;
        let is_wrong = match text {
            Some(text) => IdObject::parse(&text).is_some_and(|id| id.site != known),
            None => repository.list(&self.full_name("backup"), "").await.ok()?.is_empty(),
        };
        is_wrong
            .then(|| Error::WrongRepository { repository: repository.address().to_owned(), reason })
    }
}

impl Repositories {
    /// Checks a repository's identity, owner and keys before a write to it.
    pub(crate) async fn admit(&self, at: usize) -> Result<(), StoreError> {
        self.admit_within(at, CHECK_TTL).await
    }

    async fn admit_within(&self, at: usize, max_age: Duration) -> Result<(), StoreError> {
        let repository = &self.repositories[at];
        let Some(claim) = &self.claim else { return Ok(()) };
        let Some(owner) = &claim.owner else { return Ok(()) };
        let fingerprint = claim.fingerprint(repository).await;
        match claim.recent_result(repository, fingerprint.as_ref(), max_age) {
            Some(result) => result,
            // Boxed, since the future of every write would otherwise grow by its size.
            None => {
                Box::pin(claim.admit(repository, owner, self.predecessor.as_deref(), fingerprint))
                    .await
            }
        }
    }

    /// Returns why writes to a location are refused, if it does not hold the expected repository.
    pub(crate) fn rejected(&self, repository: &Repository) -> Option<StoreError> {
        let claim = self.claim.as_ref().filter(|claim| claim.owner.is_some())?;
        let reason = claim.admissions().rejected.get(&location(repository))?.1.clone();
        Some(StoreError::new(FailureKind::Permanent, reason))
    }

    /// The error for the first location that does not hold the known repository.
    pub(crate) fn rejection(&self) -> Option<Error> {
        let admissions = self.claim.as_ref()?.admissions();
        self.repositories.iter().find_map(|repository| {
            let reason = admissions.rejected.get(&location(repository))?.1.clone();
            Some(Error::WrongRepository { repository: repository.address().to_owned(), reason })
        })
    }

    /// Loads the keys of all known repositories without writing. Returns the first failure.
    pub(crate) async fn inspect(&self) -> Option<Error> {
        let claim = self.claim.as_ref()?;
        let responses = self
            .fan_out(
                1,
                self.repositories.iter().map(|repository| claim.inspect(repository)).collect(),
            )
            .await;
        let mut failures = self.repositories.iter().zip(responses);
        let failure = failures.find_map(|(repository, response)| {
            Some(Self::repository_error(repository, &response.err()?))
        });
        self.rejection().or(failure)
    }

    /// Returns a view for reading that omits the locations that are empty or hold an unexpected
    /// repository, and the reason for each omission.
    pub(crate) async fn known_only(
        &self,
        known: &RepositoryIdentities,
    ) -> Result<(Self, Vec<Error>), Error> {
        let claim = OwnershipClaim::new(None, &self.base, None, known.clone());
        let (mut configs, mut errors) = (Vec::new(), Vec::new());
        for repository in self.repositories.iter() {
            match claim.wrong_location(repository).await {
                Some(error) => errors.push(error),
                None => configs.push(repository.config().clone()),
            }
        }
        match (configs.is_empty(), errors.is_empty()) {
            (_, true) => Ok((self.clone(), errors)),
            (true, false) => Err(errors.swap_remove(0)),
            (false, false) => Ok((self.subset(&configs)?, errors)),
        }
    }

    /// Returns whether, since the last call, a known repository was replaced by another that an
    /// operator has approved for its location.
    pub(crate) fn take_replacement(&self) -> bool {
        self.claim.as_ref().is_some_and(|claim| std::mem::take(&mut claim.admissions().is_replaced))
    }

    /// Discards the cached checks of the repositories' identity, owner and keys.
    pub(crate) fn expire_checks(&self) {
        if let Some(claim) = &self.claim {
            claim.admissions().passed.clear();
        }
    }

    /// Returns the longest time for which a writer relies on a cached check of the repositories'
    /// identity, owner and keys.
    pub fn check_interval(&self) -> Duration {
        let has_bucket = self.repositories.iter().any(|repository| directory(repository).is_none());
        if has_bucket { CHECK_TTL } else { Duration::ZERO }
    }

    /// Checks the repositories: all of them, or only directories and rejected locations. Returns
    /// the first failure if too few are reachable.
    ///
    /// # Errors
    /// The owner has changed, too few locations hold the known repositories, or one was replaced.
    pub(crate) async fn recheck(&self, all: bool) -> Result<Option<Error>, Error> {
        let check = |at: usize| async move {
            let repository = &self.repositories[at];
            let is_polled = directory(repository).is_some() || self.rejected(repository).is_some();
            match (all, is_polled) {
                _ if repository.is_backing_off() => Err(Self::unreachable_error(repository)),
                // A request is also what finds out that a failed repository works again.
                (true, _) if repository.failure().is_some() => {
                    self.admit_within(at, Duration::ZERO).await
                }
                (true, _) => self.admit(at).await,
                (false, true) => self.admit_within(at, Duration::MAX).await,
                (false, false) => Ok(()),
            }
        };
        let responses = self
            .fan_out(self.write_quorum, (0..self.repositories.len()).map(check).collect())
            .await;
        let failures = self.repositories.iter().zip(responses);
        let failures: Vec<_> = failures
            .filter_map(|(repository, response)| Some((repository, response.err()?)))
            .collect();
        let take =
            |claim: &OwnershipClaim| std::mem::take(&mut claim.admissions().found_other_owner);
        if self.claim.as_deref().is_some_and(take) {
            self.verify_ownership().await?;
        }
        if self.take_replacement() {
            let reason = "a new backup repository was accepted; restarting WAL archiving";
            return Err(Error::Refused(reason.to_owned()));
        }
        if self.repositories.len() - failures.len() >= self.write_quorum {
            return Ok(None);
        }
        match self.rejection() {
            Some(error) => Err(error),
            None => Ok(failures
                .first()
                .map(|(repository, store_error)| Self::repository_error(repository, store_error))),
        }
    }

    /// Runs the repositories' pre-write check early, so that the next object is encrypted with the
    /// newest key. The write itself reports any failure.
    pub(crate) async fn prepare_write(&self) {
        let check = |at: usize| async move {
            let repository = &self.repositories[at];
            // A failing repository must not delay the write twice.
            match repository.failure().is_some() || repository.is_unresponsive() {
                true => Ok(()),
                false => self.admit(at).await,
            }
        };
        self.fan_out(self.write_quorum, (0..self.repositories.len()).map(check).collect()).await;
    }

    /// Replaces an object that is known to be damaged, in every repository.
    pub(crate) async fn overwrite(&self, name: &str, content: &Bytes) -> Result<(), Error> {
        self.ensure_writable()?;
        let name = &self.full_name(name);
        let write = |at: usize| async move {
            let repository = &self.repositories[at];
            let written = match self.admit(at).await {
                Ok(()) => repository.replace(name, content).await,
                refused => refused,
            };
            written.map_err(|store_error| {
                repository.mark_missing(name, true);
                Self::repository_error(repository, &store_error)
            })
        };
        let responses = join_all((0..self.repositories.len()).map(write)).await;
        let mut errors: Vec<_> = responses.into_iter().filter_map(Result::err).collect();
        let is_enough = self.repositories.len() - errors.len() >= self.write_quorum;
        errors.pop().filter(|_| !is_enough).map_or(Ok(()), Err)
    }

    /// The location of the repository with this index.
    pub(crate) fn location(&self, index: usize) -> String {
        location(&self.repositories[index])
    }

    /// Makes a storage location a backup repository of `owner`, whatever it holds now. Its signed
    /// `id` object records the time of this decision, so every member prefers it to the previously
    /// known identity in `before`.
    pub(crate) async fn accept(
        &self,
        index: usize,
        owner: &RepositoryOwner,
        before: &RepositoryIdentities,
    ) -> Result<(), Error> {
        self.ensure_writable()?;
        let Some(claim) = &self.claim else { return Ok(()) };
        let mut promotions = None;
        let mut change_number =
            before.values().map(|identity| identity.turn).max().unwrap_or_default();
        if let Some(id) =
            self.newest_id().await.ok().flatten().filter(|id| id.turn >= change_number)
        {
            if id.owner != *owner {
                return Err(Error::Refused(foreign_owner_message(&id)));
            }
            (change_number, promotions) = (id.turn, id.promotions);
        }
        let latest = before.values().map(|identity| identity.accepted).max().unwrap_or_default();
        let (repository, name) = (&self.repositories[index], claim.full_name(ID_OBJECT));
        let accept = async {
            let id = match repository.get(&name, None).await?.as_deref().and_then(IdObject::parse) {
                Some(id) if id.owner != *owner => {
                    let reason = format!(
                        "{}. If the object `{name}` is forged, remove it first",
                        foreign_owner_message(&id)
                    );
                    return Err(StoreError::new(FailureKind::ForeignOwner, reason));
                }
                Some(id) => id,
                None => IdObject::new(owner, change_number)?,
            };
            let id = IdObject { promotions: promotions.or(id.promotions), ..id };
            let accepted = crate::wal::now().0.max(latest.saturating_add(1));
            claim.store_keys(repository, &claim.load_keys(repository).await?).await?;
            repository
                .replace(
                    &name,
                    &IdObject { turn: change_number, accepted, ..id }.to_bytes(self.keys()),
                )
                .await
        };
        accept.await.map_err(|store_error| Self::repository_error(repository, &store_error))
    }

    /// Checks whether `text` is an authentic identity object (`id`) of the repository that is
    /// expected at this location.
    pub(crate) fn is_own_identity(&self, at: usize, text: &[u8]) -> bool {
        self.claim
            .as_ref()
            .is_none_or(|claim| claim.check_id(&self.repositories[at], Some(text)).is_ok())
    }
}
