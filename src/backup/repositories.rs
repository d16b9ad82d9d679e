//! All backup repositories of a cluster as one object store: writes go to all, reads come from any,
//! and missing objects are copied between them.
//!
//! A write goes to all repositories concurrently, and succeeds if `write_repositories` have it. A
//! read takes the first valid copy. An object is missing only if every repository says so: an error
//! proves nothing.

// This module uses real stores and real time, which the simulator lacks.
#![allow(clippy::disallowed_methods)]

pub mod configuration;
mod open;
pub(crate) mod owner;
mod repository;
mod selection;
#[cfg(test)]
mod simulation;
mod store;
mod store_error;
mod sync;
mod transfer_window;
mod write_order;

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
use quorate_types::backoff;
use tokio::time::{Instant, sleep, timeout};

use crate::mutant::{Mutant, without};
use crate::{Cipher, Error};
pub use open::{
    OpenRepository, RepositoryWatch, SecretSource, Secrets, accept_repository, open_repository,
    rotate_key,
};
pub use owner::RepositoryOwner;
use owner::{OwnershipClaim, Predecessor};
pub use quorate_config::repository::{RepositoryConfig, problems};
use repository::Repository;
pub use repository::requests::RequestCounts;
use selection::SharedObservations;
use store_error::{FailureKind, StoreError};
use transfer_window::TransferCount;
pub(crate) use transfer_window::{TRANSFERS_MAX, TransferSlot, TransferWindow};
pub(crate) use write_order::{WriteSequence, WriteTicket};

/// Time for which a failed request is retried if no other repository can serve it.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Time to wait for the remaining repositories once enough have responded, in the mode that does
/// not need them all (quorum-only).
const STRAGGLER_GRACE: Duration = Duration::from_secs(2);
/// Maximum attempts of a write to one repository after enough others have succeeded.
const ATTEMPTS_AFTER_QUORUM: u32 = 3;
/// Initial and maximum backoff between retries.
const RETRY_BACKOFF_MIN: Duration = Duration::from_millis(100);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(5);

/// The name and size of an object in a repository listing.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectInfo {
    /// The object's name, relative to the prefix.
    pub name: String,
    /// Size of the object in bytes.
    pub bytes: u64,
}

/// The health of one repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RepositoryHealth {
    /// The repository's configured address.
    pub address: String,
    /// The repository's current error, with a hint if one is known.
    pub failure: Option<String>,
    /// Number of objects that this repository is known to lack and another repository has.
    pub missing_objects: usize,
}

/// All backup repositories of a cluster, used as one store.
#[derive(Debug, Clone)]
pub struct Repositories {
    repositories: Arc<[Repository]>,
    /// The path prefix of all object names accessed through this view of the repositories.
    base: String,
    /// Number of repositories that must have an object before it counts as written.
    write_quorum: usize,
    retry_timeout: Duration,
    /// Whether reads and listings skip unreachable repositories.
    skips_unreachable: bool,
    /// Whether an unresponsive repository is abandoned once enough others have responded.
    quorum_only: bool,
    /// The expected owner (the control plane allowed to write) and repository identities, which
    /// each repository must match before any write.
    claim: Option<Arc<OwnershipClaim>>,
    /// The repositories from before an upgrade, beside which those of this prefix must be created.
    predecessor: Option<Arc<Predecessor>>,
    /// Whether writes are refused because this view covers only some of the configured
    /// repositories.
    read_only: bool,
    /// Outages and damage that this process has observed, one entry per repository.
    observed: Arc<[SharedObservations]>,
    transfers: Arc<TransferCount>,
}

/// Checks whether a stored copy of an object is intact.
pub(crate) type ContentCheck<'a> = dyn Fn(Bytes) -> bool + Sync + 'a;

/// The arguments of [`Repositories::create_in_order`], with the object's full name.
struct NewObject<'a> {
    name: &'a str,
    content: Bytes,
    ticket: &'a WriteTicket,
    is_intact: Option<&'a ContentCheck<'a>>,
}

/// Exponential backoff with a total timeout.
struct Backoff {
    started: Instant,
    delay: Duration,
    timeout: Duration,
    attempts: u32,
}

impl Backoff {
    fn new(retry_timeout: Duration) -> Self {
        Self {
            started: Instant::now(),
            delay: RETRY_BACKOFF_MIN,
            timeout: retry_timeout,
            attempts: 0,
        }
    }

    /// Sleeps until the next retry. Returns false if the total timeout allows no further retry.
    async fn wait(&mut self) -> bool {
        self.attempts += 1;
        if self.started.elapsed() + self.delay > self.timeout {
            return false;
        }
        sleep(self.delay).await;
        self.delay = backoff::exponential(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX, self.attempts);
        true
    }
}

impl Repositories {
    /// Opens these repositories without sending a request, so an unreachable one does not matter
    /// while another works.
    ///
    /// # Errors
    /// The settings are invalid. The message lists all problems, with hints.
    pub fn open(configs: &[RepositoryConfig], write_quorum: usize) -> Result<Self, Error> {
        let mut problems = problems(configs);
        if configs.is_empty() {
            problems.push(
                "no backup repository is configured: add [[backup.repository]] with an `address`"
                    .to_owned(),
            );
        } else if write_quorum == 0 || write_quorum > configs.len() {
            let count = configs.len();
            problems.push(format!(
                "`write_repositories = {write_quorum}` is out of range: set a value from 1 to \
                 {count}, the number of repositories"
            ));
        }
        if !problems.is_empty() {
            return Err(Error::Refused(problems.join("; ")));
        }
        let repository = |config: &RepositoryConfig| {
            Ok(Repository::new(config.clone(), config.parse_address()?))
        };
        let repositories: Result<Vec<_>, String> = configs.iter().map(repository).collect();
        let repositories = repositories.map_err(Error::Refused)?.into();
        let base = String::new();
        Ok(Self {
            repositories,
            base,
            write_quorum,
            retry_timeout: RETRY_TIMEOUT,
            skips_unreachable: false,
            quorum_only: false,
            claim: None,
            predecessor: None,
            read_only: false,
            observed: configs.iter().map(|_| SharedObservations::default()).collect(),
            transfers: Arc::default(),
        })
    }

    /// Opens a single directory repository.
    ///
    /// # Errors
    /// The directory does not exist.
    pub fn directory(path: &Path) -> Result<Self, Error> {
        let address = path.display().to_string();
        if !path.is_dir() {
            return Err(Error::Refused(format!("{address} is not a directory: create it first")));
        }
        Self::open(&[RepositoryConfig { address, ..RepositoryConfig::default() }], 1)
    }

    /// Returns a view of the objects below a prefix, such as `main/7318…`. The repositories and
    /// their health stay shared.
    #[must_use]
    pub fn with_prefix(&self, parts: &str) -> Self {
        Self { base: self.full_name(parts), ..self.clone() }
    }

    /// Returns the system identifier in the prefix `CLUSTER/SYSTEM`.
    pub fn system(&self) -> &str {
        self.base.rsplit('/').next().unwrap_or_default()
    }

    /// Returns a view of another system identifier of the same cluster. Writes are still checked
    /// against this view's own prefix: its owner manages the backups from before an upgrade too.
    #[must_use]
    pub fn for_system(&self, system: &str) -> Self {
        let cluster = self.base.strip_suffix(self.system()).unwrap_or_default();
        Self { base: format!("{cluster}{system}"), ..self.clone() }
    }

    /// Number of repositories that must have an object before it counts as written.
    pub(crate) fn write_quorum(&self) -> usize {
        self.write_quorum
    }

    /// Sets the time for which failed requests are retried.
    #[must_use]
    pub fn retry_timeout(self, retry_timeout: Duration) -> Self {
        Self { retry_timeout, ..self }
    }

    /// Returns a view in which only the reachable repositories serve reads and listings. "Missing"
    /// may then be wrong: use it if the caller writes again or retries later, and never to delete
    /// objects or to end a recovery.
    #[must_use]
    pub fn skip_unreachable(&self) -> Self {
        Self { skips_unreachable: true, ..self.clone() }
    }

    /// Returns a view with quorum-only mode on or off. In that mode, which WAL archiving uses, an
    /// unresponsive repository is neither awaited nor retried if the others suffice. That is left
    /// to [`Repositories::catch_up`], which must run concurrently.
    #[must_use]
    pub fn quorum_only(&self, quorum_only: bool) -> Self {
        Self { quorum_only, ..self.clone() }
    }

    /// Checks whether requests should bypass a failing repository when the other repositories
    /// suffice.
    fn is_avoided(&self, repository: &Repository) -> bool {
        repository.is_backing_off()
            || self.quorum_only && repository.is_unresponsive()
            || self.rejected(repository).is_some()
    }

    /// Checks whether a read or listing may do without this repository.
    fn may_skip(&self, repository: &Repository) -> bool {
        self.skips_unreachable
            && self.is_avoided(repository)
            && self.repositories.iter().any(|other| !self.is_avoided(other))
    }

    /// Decides whether to skip a repository because it is unresponsive and `enough` others are
    /// available. If so, returns the error to report in place of its response.
    fn skip_error(&self, repository: &Repository, enough: usize) -> Option<StoreError> {
        let others = || self.repositories.iter().filter(|other| !self.is_avoided(other)).count();
        let is_unresponsive =
            self.quorum_only && repository.is_unresponsive() || self.is_skipped(repository);
        (is_unresponsive && others() >= enough).then(|| Self::unreachable_error(repository))
    }

    fn unreachable_error(repository: &Repository) -> StoreError {
        StoreError::new(
            FailureKind::Timeout,
            repository
                .failure()
                .unwrap_or_else(|| "the repository did not respond in time".to_owned()),
        )
    }

    /// Runs one request per repository and returns the results in order. If this view waits only
    /// for a quorum, unresponsive repositories are abandoned once `enough` requests have succeeded.
    async fn fan_out<T, F>(&self, enough: usize, requests: Vec<F>) -> Vec<Result<T, StoreError>>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        let mut responses: Vec<_> = self
            .repositories
            .iter()
            .map(|repository| self.skip_error(repository, enough).map(Err))
            .collect();
        let mut open = FuturesUnordered::new();
        for (index, request) in requests.into_iter().enumerate() {
            if responses[index].is_none() {
                open.push(async move { (index, request.await) });
            }
        }
        loop {
            let done = responses.iter().flatten().filter(|response| response.is_ok()).count();
            let next = match self.quorum_only && done >= enough {
                true => timeout(STRAGGLER_GRACE, open.next()).await.ok().flatten(),
                false => open.next().await,
            };
            let Some((index, response)) = next else { break };
            responses[index] = Some(response);
        }
        let response = |(repository, response): (&Repository, Option<_>)| {
            response.unwrap_or_else(|| {
                repository.mark_unresponsive();
                Err(Self::unreachable_error(repository))
            })
        };
        self.repositories.iter().zip(responses).map(response).collect()
    }

    fn full_name(&self, name: &str) -> String {
        if name.starts_with("pack/")
            && let (name, Some(system)) = crate::base::pack::split_system(name)
        {
            return self.for_system(system).full_name(name);
        }
        match (self.base.as_str(), name) {
            ("", name) => name.to_owned(),
            (base, "") => base.to_owned(),
            (base, name) => format!("{base}/{name}"),
        }
    }

    /// Strips the prefix from a full object name.
    fn relative_name<'a>(&self, full: &'a str) -> &'a str {
        full.strip_prefix(&self.base).unwrap_or(full).trim_start_matches('/')
    }

    fn repository_error(repository: &Repository, store_error: &StoreError) -> Error {
        Error::Repository {
            repository: repository.address().to_owned(),
            reason: store_error.message.clone(),
        }
    }

    /// Returns the health of each repository.
    pub fn health(&self) -> Vec<RepositoryHealth> {
        let health = |repository: &Repository| RepositoryHealth {
            address: repository.address().to_owned(),
            failure: self
                .rejected(repository)
                .map(|store_error| store_error.message)
                .or_else(|| repository.failure()),
            missing_objects: repository.missing_count().0,
        };
        self.repositories.iter().map(health).collect()
    }

    /// A counter that increases as long as some repository responds.
    pub fn response_count(&self) -> u64 {
        self.repositories.iter().map(Repository::response_count).sum()
    }

    /// Writes a new object. An existing one with the same content is no error, since a response may
    /// have been lost.
    ///
    /// # Errors
    /// Too few repositories have it, or one has different content under this name.
    pub async fn create(&self, name: &str, content: Bytes) -> Result<(), Error> {
        self.create_in_order(name, content, &WriteTicket::default(), None).await
    }

    /// Like [`Repositories::create`], but the object appears only after the one before `ticket`.
    /// With `is_intact`, other content under this name is from an earlier attempt: see
    /// [`Repository::repair`].
    pub(crate) async fn create_in_order(
        &self,
        name: &str,
        content: Bytes,
        ticket: &WriteTicket,
        is_intact: Option<&ContentCheck<'_>>,
    ) -> Result<(), Error> {
        self.ensure_writable()?;
        let name = &self.full_name(name);
        let healthy =
            self.repositories.iter().filter(|repository| !repository.is_backing_off()).count();
        let done = &AtomicUsize::new(0);
        let object = &NewObject { name, content, ticket, is_intact };
        let write = |index| self.write(index, object, healthy >= self.write_quorum, done);
        let mut failed = None;
        let responses = self
            .fan_out(self.write_quorum, (0..self.repositories.len()).map(write).collect())
            .await;
        for (repository, response) in self.repositories.iter().zip(responses) {
            match response {
                Ok(()) => repository.clear_missing(name),
                Err(store_error) if store_error.kind == FailureKind::Exists => {
                    let (repository, name) =
                        (repository.address().to_owned(), self.relative_name(name).to_owned());
                    return Err(Error::Conflict { repository, name });
                }
                Err(store_error) => {
                    if !without(Mutant::MissedWriteForgotten) {
                        repository.mark_missing(name, false);
                    }
                    failed.get_or_insert_with(|| Self::repository_error(repository, &store_error));
                }
            }
        }
        match failed {
            Some(error) if done.load(Ordering::Relaxed) < self.write_quorum => Err(error),
            _ => Ok(()),
        }
    }

    /// Writes an object to one repository, and retries as long as the result matters for the write
    /// quorum.
    async fn write(
        &self,
        index: usize,
        object: &NewObject<'_>,
        may_skip: bool,
        done: &AtomicUsize,
    ) -> Result<(), StoreError> {
        let NewObject { name, content, ticket, is_intact } = object;
        let repository = &self.repositories[index];
        if may_skip && repository.is_backing_off() {
            return Err(StoreError::new(
                FailureKind::Transient,
                repository.failure().unwrap_or_default(),
            ));
        }
        let mut backoff = Backoff::new(self.retry_timeout);
        loop {
            let written = match self.admit(index).await {
                Ok(()) => repository.create_after(name, content, &ticket.gate(index)).await,
                Err(store_error) => Err(store_error),
            };
            let written = match (written, *is_intact) {
                (Err(StoreError { kind: FailureKind::Exists, .. }), Some(is_intact)) => {
                    Box::pin(repository.repair(name, content, is_intact)).await
                }
                (written, _) => written,
            };
            let store_error = match written {
                Ok(()) => {
                    done.fetch_add(1, Ordering::Relaxed);
                    ticket.mark_stored(index);
                    return Ok(());
                }
                Err(store_error) => store_error,
            };
            let others = done.load(Ordering::Relaxed) >= self.write_quorum;
            let is_final = match store_error.kind {
                FailureKind::Exists | FailureKind::Permanent | FailureKind::ForeignOwner => true,
                FailureKind::Timeout => others,
                _ => others && backoff.attempts + 1 >= ATTEMPTS_AFTER_QUORUM,
            };
            if is_final || !backoff.wait().await {
                return Err(store_error);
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

    /// Reads a range of an object; `None` as with [`Repositories::read`].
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
    /// As with [`Repositories::read`], or no repository has an intact copy.
    pub async fn read_decrypted(
        &self,
        cipher: &Cipher,
        name: &str,
        length: usize,
    ) -> Result<Option<Vec<u8>>, Error> {
        self.read_as(name, None, |ciphertext| cipher.decrypt(name, &ciphertext, length)).await
    }

    /// Reads an object or a range of it, and returns the result of `open` for the first copy that
    /// `open` accepts.
    ///
    /// # Errors
    /// As with [`Repositories::read_range`], or the error of `open` if it accepts no copy.
    pub async fn read_as<T>(
        &self,
        name: &str,
        range: Option<Range<u64>>,
        open: impl Fn(Bytes) -> Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        let full = &self.full_name(name);
        // Stores reject an empty range, which callers compute for an object truncated to nothing.
        let requested = range.clone().filter(|range| !range.is_empty());
        let whole = |content: Bytes| match &range {
            Some(range) if range.is_empty() => open(Bytes::new()),
            Some(range) if content.len() as u64 != range.end.saturating_sub(range.start) => {
                Err(Error::Damaged {
                    name: name.to_owned(),
                    reason: "the object is truncated".to_owned(),
                })
            }
            _ => open(content),
        };
        let mut backoff = Backoff::new(self.retry_timeout);
        loop {
            let (mut bad_copies, mut damaged, mut failed) = (Vec::new(), None, Vec::new());
            let key_count = self.keys().map_or(0, crate::Keys::count);
            // Try healthy repositories first.
            let (healthy, avoided): (Vec<_>, Vec<_>) =
                self.repositories.iter().partition(|repository| !self.is_avoided(repository));
            for repository in healthy.into_iter().chain(avoided) {
                if self.may_skip(repository) && !bad_copies.is_empty() {
                    continue;
                }
                let response = match self.rejected(repository) {
                    Some(store_error) => Err(store_error),
                    None if self.is_skipped(repository) => Err(Self::unreachable_error(repository)),
                    None => repository.get(full, requested.clone()).await,
                };
                match response {
                    Ok(Some(content)) => match whole(content) {
                        Ok(found) => {
                            for &(repository, is_damaged) in &bad_copies {
                                self.record_damage(repository, name);
                                repository.mark_missing(full, is_damaged);
                            }
                            return Ok(Some(found));
                        }
                        Err(error) => {
                            bad_copies.push((repository, true));
                            damaged.get_or_insert(error);
                        }
                    },
                    Ok(None) => bad_copies.push((repository, false)),
                    Err(_) if without(Mutant::ErrorIsMissing) => {}
                    Err(store_error) => {
                        failed.push((repository, store_error));
                    }
                }
            }
            if damaged.is_some() && self.learn_keys(key_count).await {
                continue;
            }
            let is_permanent = failed.iter().all(|(repository, store_error)| {
                store_error.kind == FailureKind::Permanent || self.is_down(repository)
            });
            let failed = failed
                .iter()
                .find(|(repository, _)| !self.may_skip(repository) || bad_copies.is_empty());
            match (
                failed.map(|(repository, store_error)| {
                    Self::repository_error(repository, store_error)
                }),
                damaged,
            ) {
                (None, None) => return Ok(None),
                (None, Some(error)) => return Err(error),
                (Some(error), _) if is_permanent || !backoff.wait().await => return Err(error),
                _ => {}
            }
        }
    }

    /// Lists the objects below `prefix` (whole path components) whose names sort after `after`, in
    /// name order.
    ///
    /// # Errors
    /// A repository does not respond, so the listing could be incomplete.
    /// [`Repositories::reachable`] leaves such repositories out.
    pub async fn list(&self, prefix: &str, after: &str) -> Result<Vec<ObjectInfo>, Error> {
        let prefix = &self.full_name(prefix);
        let after = &if after.is_empty() { String::new() } else { self.full_name(after) };
        let mut all = BTreeMap::new();
        for objects in self.request_all(|repository| repository.list(prefix, after)).await? {
            for object in objects {
                // A shorter copy is left from an interrupted write.
                let bytes: &mut u64 = all.entry(object.name).or_default();
                *bytes = object.bytes.max(*bytes);
            }
        }
        let object = |(name, bytes): (String, u64)| ObjectInfo {
            name: self.relative_name(&name).to_owned(),
            bytes,
        };
        Ok(all.into_iter().map(object).collect())
    }

    /// Folds each repository's objects below `prefix` with `add`, in any order. It is meant for
    /// listings that are too long to keep in memory.
    ///
    /// # Errors
    /// As with [`Repositories::list`].
    pub async fn fold<T: Default>(
        &self,
        prefix: &str,
        add: impl Fn(&mut T, ObjectInfo),
    ) -> Result<Vec<T>, Error> {
        let prefix = &self.full_name(prefix);
        let add = &|all: &mut T, object: ObjectInfo| {
            add(all, ObjectInfo { name: self.relative_name(&object.name).to_owned(), ..object });
        };
        self.request_all(|repository| repository.fold(prefix, "", add)).await
    }

    /// Lists the folders directly below `prefix` in order, such as all clusters of a repository.
    ///
    /// # Errors
    /// As with [`Repositories::list`].
    pub async fn folders(&self, prefix: &str) -> Result<Vec<String>, Error> {
        let prefix = &self.full_name(prefix);
        let mut all: Vec<_> = self
            .request_all(|repository| repository.folders(prefix))
            .await?
            .into_iter()
            .flatten()
            .collect();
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
    /// As with [`Repositories::remove`].
    pub async fn remove_replaced(&self, names: &[String], by: &str) -> Result<(), Error> {
        let by = self.full_name(by);
        self.remove_where(names, |repository| !repository.is_missing(&by)).await
    }

    async fn remove_where(
        &self,
        names: &[String],
        should_remove: impl Fn(&Repository) -> bool,
    ) -> Result<(), Error> {
        self.ensure_writable()?;
        let should_remove = &should_remove;
        let names: &Vec<_> = &names.iter().map(|name| self.full_name(name)).collect();
        for repository in self.repositories.iter() {
            names.iter().for_each(|name| repository.clear_missing(name));
        }
        let gone = self.request_all(|repository| async move {
            match self.is_avoided(repository) {
                _ if !should_remove(repository) => Ok(()),
                true => Err(StoreError::new(
                    FailureKind::Permanent,
                    Self::unreachable_error(repository).message,
                )),
                false => {
                    let index =
                        self.repositories.iter().position(|other| std::ptr::eq(other, repository));
                    self.admit(index.expect("the repository belongs to this set")).await?;
                    repository.remove(names).await
                }
            }
        });
        gone.await.map(drop)
    }

    /// Sends a request to all repositories concurrently, with retries. Each must respond unless it
    /// may be skipped.
    async fn request_all<'a, T, F>(
        &'a self,
        request: impl Fn(&'a Repository) -> F,
    ) -> Result<Vec<T>, Error>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        let request = &request;
        let until = |repository: &'a Repository| async move {
            let mut backoff = Backoff::new(self.retry_timeout);
            loop {
                if let Some(store_error) = self.rejected(repository) {
                    return Err(Self::repository_error(repository, &store_error));
                }
                if self.may_skip(repository) || self.is_skipped(repository) {
                    return Err(Self::repository_error(
                        repository,
                        &Self::unreachable_error(repository),
                    ));
                }
                match request(repository).await {
                    Ok(response) => return Ok(response),
                    Err(_) if self.may_skip(repository) => {}
                    Err(store_error)
                        if matches!(
                            store_error.kind,
                            FailureKind::Permanent | FailureKind::ForeignOwner
                        ) || self.is_down(repository)
                            || !backoff.wait().await =>
                    {
                        return Err(Self::repository_error(repository, &store_error));
                    }
                    Err(_) => {}
                }
            }
        };
        let all = join_all(self.repositories.iter().map(until)).await;
        // Decide only after all have finished: a recovered repository may respond after another has
        // failed.
        let is_enough = self.skips_unreachable && all.iter().any(Result::is_ok);
        all.into_iter().filter(|response| response.is_ok() || !is_enough).collect()
    }

    /// Returns the repositories that respond now, and the errors of the others. It is meant for a
    /// restore after a repository was lost: objects that only the lost one had are not found.
    ///
    /// # Errors
    /// None responds within the retry timeout.
    pub async fn reachable(&self) -> Result<(Self, Vec<Error>), Error> {
        let mut backoff = Backoff::new(self.retry_timeout);
        loop {
            let requests =
                self.repositories.iter().map(|repository| repository.folders(&self.base)).collect();
            let responses = self.fan_out(1, requests).await;
            let (mut configs, mut errors, mut is_permanent) = (Vec::new(), Vec::new(), true);
            for (repository, response) in self.repositories.iter().zip(responses) {
                match self.rejected(repository).map_or(response, Err) {
                    Ok(_) => configs.push(repository.config().clone()),
                    Err(store_error) => {
                        is_permanent &= store_error.kind == FailureKind::Permanent;
                        errors.push(Self::repository_error(repository, &store_error));
                    }
                }
            }
            if !configs.is_empty() {
                return Ok((self.subset(&configs)?, errors));
            }
            if is_permanent || !backoff.wait().await {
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
        let repositories = Repositories::directory(dir.path()).unwrap();
        repositories.create("a/1", Bytes::from_static(b"one")).await.unwrap();
        repositories.create("a/1", Bytes::from_static(b"one")).await.unwrap();
        let taken = repositories.create("a/1", Bytes::from_static(b"two")).await.unwrap_err();
        assert!(matches!(taken, Error::Conflict { .. }), "{taken}");
        repositories.create("a/2", Bytes::from_static(b"two")).await.unwrap();
        assert_eq!(repositories.read("a/1").await.unwrap().unwrap(), "one");
        assert_eq!(repositories.read_range("a/1", 1..3).await.unwrap().unwrap(), "ne");
        repositories.read_range("a/1", 1..9).await.unwrap_err();
        assert_eq!(repositories.read("a/3").await.unwrap(), None);
        let two = ObjectInfo { name: "a/2".to_owned(), bytes: 3 };
        assert_eq!(repositories.list("a", "a/1").await.unwrap(), [two]);
        assert_eq!(repositories.with_prefix("a").list("", "1").await.unwrap()[0].name, "2");
        assert_eq!(repositories.folders("").await.unwrap(), ["a"]);
        repositories.remove(&["a/1".to_owned(), "a/3".to_owned()]).await.unwrap();
        assert_eq!(repositories.list("a", "").await.unwrap().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn recovered_repository_suffices_in_any_response_order() {
        // The order of responses depends on the threads that read directories.
        for round in 0..20 {
            let dir = tempfile::tempdir().unwrap();
            let repository = |n: usize| dir.path().join(n.to_string());
            let config = |n| RepositoryConfig {
                address: repository(n).display().to_string(),
                ..RepositoryConfig::default()
            };
            let repositories =
                Repositories::open(&[0, 1].map(config), 1).unwrap().skip_unreachable();
            repositories.folders("").await.unwrap_err();
            std::fs::create_dir_all(repository(round % 2).join("a")).unwrap();
            assert_eq!(repositories.folders("").await.unwrap(), ["a"]);
        }
    }

    #[tokio::test]
    async fn conflicting_object_does_not_block_sync_of_others() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let alone = dirs.each_ref().map(|dir| Repositories::directory(dir.path()).unwrap());
        for (repository, name, content) in [(0, "a/1", "long"), (1, "a/1", "x"), (0, "a/2", "two")]
        {
            alone[repository].create(name, content.into()).await.unwrap();
        }
        let configs = alone.each_ref().map(|one| one.repositories[0].config().clone());
        let both = Repositories::open(&configs, 1).unwrap();
        both.compare(|_| true).await.unwrap();
        assert!(matches!(both.catch_up().await, Err(Error::Conflict { .. })));
        assert_eq!(alone[1].read("a/2").await.unwrap().unwrap(), "two");
        assert_eq!(both.health()[1].missing_objects, 0);
        // A repository also keeps objects whose replacement it has not received yet.
        alone[0].create("a/3", "both".into()).await.unwrap();
        both.compare(|name| name == "a/3").await.unwrap();
        both.remove_replaced(&["a/2".to_owned()], "a/3").await.unwrap();
        assert_eq!(alone[0].read("a/2").await.unwrap(), None);
        assert!(alone[1].read("a/2").await.unwrap().is_some());
    }

    #[test]
    fn all_futures_are_send() {
        fn assert_send(_: impl Future + Send) {}
        let repositories = Repositories::directory(Path::new("/")).unwrap();
        let text = String::new;
        let owner = RepositoryOwner { cluster: text(), system: text(), control_plane: text() };
        assert_send(repositories.claim(owner));
        assert_send(repositories.create("a", Bytes::new()));
        assert_send(repositories.read("a"));
        assert_send(repositories.list("a", ""));
        assert_send(repositories.folders("a"));
        assert_send(repositories.remove(&[]));
        assert_send(repositories.reachable());
        assert_send(repositories.catch_up());
        assert_send(repositories.compare(|name| name != "a"));
        assert_send(crate::Keys::open(&repositories, &[b"secret"]));
    }
}
