//! One backup repository: requests with timeouts, its health, and the objects that it lacks.

mod deletion;
mod ordered_write;
mod read_back;
pub(super) mod requests;

use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use object_store::path::Path as ObjectPath;
use object_store::{GetOptions, GetResultPayload, PutMode};
use quorate_config::repository::{RepositoryAddress, RepositoryConfig, RepositoryKind};
use quorate_host::fs;
use quorate_host::mounts;
use quorate_types::backoff::exponential;
use quorate_types::lock::MutexExt;
use tokio::time::{Instant, sleep, timeout};

use super::store::StoreClient;
use super::store_error::{FailureKind, StoreError, StoreRefusal, classify_error};
use super::{ContentCheck, ObjectInfo};
use deletion::DeletionState;
use read_back::ReadBack;
use requests::{RequestCounters, RequestKind};

/// Timeout for a store's response, not counting the transfer of the content.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Total timeout for a request of many steps, each of which has its own timeout.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(600);
/// Slowest transfer rate that does not time out, in bytes per second.
const RATE_MIN: u64 = 128 * 1024;
/// Maximum buffer that is allocated for the length that a response declares.
const PREALLOCATION_MAX: u64 = 64 << 20;
/// Number of consecutive failures after which a repository is avoided for a while, if the others
/// suffice.
const FAILURES_MAX: u32 = 3;
/// Delays before the retries of a request to a healthy object store. Such a store still resets a
/// connection or answers 503 now and then, and not every caller has a retry loop.
const QUICK_RETRY_DELAYS: [Duration; 3] =
    [Duration::ZERO, Duration::from_millis(20), Duration::from_millis(100)];
/// Maximum time for which a failing repository is avoided.
const FAILURE_BACKOFF_MAX: Duration = Duration::from_secs(60);
/// Minimum age of a client that is replaced after a single failure. Opening one loads the system's
/// CA certificates, and may fetch credentials.
const REOPEN_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of objects that are tracked as missing from one repository. Any further ones are
/// found by comparing its listing with the other repositories.
const MISSING_MAX: usize = 10_000;

/// Returns the timeout for transferring `bytes` to or from a repository.
fn transfer_timeout(bytes: u64) -> Duration {
    RESPONSE_TIMEOUT + Duration::from_secs(bytes / RATE_MIN)
}

/// The recent failures of a repository.
#[derive(Debug, Default)]
struct HealthRecord {
    /// Number of consecutive failed requests to the repository.
    failures: u32,
    /// The repository is avoided until this time.
    backoff_until: Option<Instant>,
    /// The last error, until a request succeeds.
    last_error: Option<String>,
    /// Whether a request has timed out or was abandoned, and the repository has not responded
    /// since.
    unresponsive: bool,
}

/// The objects that a repository is known to lack.
#[derive(Debug, Default)]
struct MissingObjects {
    /// Names of the objects that the repository lacks. The value is true if the object exists but
    /// is damaged.
    names: BTreeMap<String, bool>,
    /// Whether the repository may lack further objects: there were too many to track, or other
    /// processes wrote while it was unreachable.
    may_be_more: bool,
}

/// One backup repository.
#[derive(Debug)]
pub(crate) struct Repository {
    config: RepositoryConfig,
    target: RepositoryAddress,
    store: Mutex<Option<Arc<StoreClient>>>,
    /// Device and inode of a directory repository at the last check.
    root: Mutex<Option<(u64, u64)>>,
    /// Whether the store supports conditional writes, which fail if the object exists.
    pub(super) conditional_writes: AtomicBool,
    health: Mutex<HealthRecord>,
    missing: Mutex<MissingObjects>,
    /// Number of responses received from this repository.
    response_count: AtomicU64,
    requests: Arc<RequestCounters>,
    deletion: Mutex<DeletionState>,
    read_back: Mutex<ReadBack>,
    /// False once the store has rejected the checksum header and accepted the same write without
    /// it.
    checksums: AtomicBool,
}

impl Repository {
    pub fn new(config: RepositoryConfig, target: RepositoryAddress) -> Self {
        Self {
            config,
            target,
            store: Mutex::default(),
            root: Mutex::default(),
            conditional_writes: AtomicBool::new(true),
            health: Mutex::default(),
            missing: Mutex::default(),
            response_count: AtomicU64::new(0),
            requests: Arc::default(),
            deletion: Mutex::default(),
            read_back: Mutex::default(),
            checksums: AtomicBool::new(true),
        }
    }

    /// Returns the repository's configured address.
    pub fn address(&self) -> &str {
        &self.config.address
    }

    pub fn config(&self) -> &RepositoryConfig {
        &self.config
    }

    /// Checks whether the repository is avoided after repeated failures.
    pub fn is_backing_off(&self) -> bool {
        self.health.lock_unpoisoned().backoff_until.is_some_and(|until| Instant::now() < until)
    }

    /// True from a timed-out or abandoned request until the repository responds again.
    pub fn is_unresponsive(&self) -> bool {
        self.health.lock_unpoisoned().unresponsive
    }

    /// A counter that increases as long as the repository responds.
    pub fn response_count(&self) -> u64 {
        self.response_count.load(Ordering::Relaxed)
    }

    /// Records that a caller has continued without this repository's response.
    pub fn mark_unresponsive(&self) {
        self.health.lock_unpoisoned().unresponsive = true;
    }

    /// Returns the repository's current error, if any.
    pub fn failure(&self) -> Option<String> {
        let reason = self.health.lock_unpoisoned().last_error.clone();
        reason.or_else(|| self.read_back_failure())
    }

    /// Records that an object is missing or damaged in this repository.
    pub fn mark_missing(&self, name: &str, damaged: bool) {
        let mut missing = self.missing.lock_unpoisoned();
        if missing.names.len() < MISSING_MAX || missing.names.contains_key(name) {
            *missing.names.entry(name.to_owned()).or_default() |= damaged;
        } else {
            missing.may_be_more = true;
        }
    }

    /// Records that the repository has the object now, or no longer needs it.
    pub fn clear_missing(&self, name: &str) {
        self.missing.lock_unpoisoned().names.remove(name);
    }

    /// Checks whether the repository is known to lack this object.
    pub fn is_missing(&self, name: &str) -> bool {
        self.missing.lock_unpoisoned().names.contains_key(name)
    }

    /// Records that the repository may lack more objects than are tracked.
    pub fn mark_may_differ(&self) {
        self.missing.lock_unpoisoned().may_be_more = true;
    }

    /// The objects that the repository lacks, with true for those that exist but are damaged.
    pub fn missing(&self) -> Vec<(String, bool)> {
        self.missing
            .lock_unpoisoned()
            .names
            .iter()
            .map(|(name, damaged)| (name.clone(), *damaged))
            .collect()
    }

    /// The number of objects known to be missing, and whether there may be more.
    pub fn missing_count(&self) -> (usize, bool) {
        let missing = self.missing.lock_unpoisoned();
        (missing.names.len(), missing.may_be_more)
    }

    /// Records the start of a comparison with the other repositories, which finds the missing
    /// objects that were not tracked.
    pub fn start_comparison(&self) {
        self.missing.lock_unpoisoned().may_be_more = false;
    }

    /// Returns the store client, and opens it on first use.
    async fn store(&self) -> Result<Arc<StoreClient>, StoreError> {
        if let RepositoryKind::Directory(path) = &self.target.kind {
            let timeout_error =
                |_| StoreError::new(FailureKind::Timeout, "timed out accessing the directory");
            timeout(RESPONSE_TIMEOUT, self.check_directory(path))
                .await
                .map_err(timeout_error)??;
        }
        if let Some(store) = self.store.lock_unpoisoned().clone() {
            return Ok(store);
        }
        let store = StoreClient::open(&self.config, &self.target, self.requests.clone()).await;
        let store = Arc::new(
            store.map_err(|error| StoreError::new(FailureKind::Permanent, error.to_string()))?,
        );
        *self.store.lock_unpoisoned() = Some(store.clone());
        Ok(store)
    }

    /// Checks that a directory is still the same one. If its disk was unmounted, the path is empty
    /// or missing, and writing there would fill the underlying disk.
    async fn check_directory(&self, path: &Path) -> Result<(), StoreError> {
        let found = fs::nonblocking::metadata(path).await.map_err(|error| {
            let reason = format!(
                "could not access the directory: {error}. Create it, or mount its file \
                     system"
            );
            StoreError::new(FailureKind::Permanent, reason)
        })?;
        let now = Some((found.dev(), found.ino()));
        let before = *self.root.lock_unpoisoned();
        if before.is_some() && before != now {
            let first = fs::nonblocking::run(path, |path| fs::read_dir(path)?.next().transpose());
            if !matches!(first.await, Ok(Some(_))) {
                let reason = "the directory was replaced by an empty one: check that its file system is \
                     mounted";
                return Err(StoreError::new(FailureKind::Permanent, reason));
            }
        }
        if before != now {
            // At first use, nothing in the directory tells a mount point from a new repository.
            let dir = path.to_owned();
            let check = tokio::task::spawn_blocking(move || mounts::missing_mount(&dir));
            if let Ok(Some(point)) = check.await {
                let point = point.display();
                let reason =
                    format!("the file system of {point} is not mounted: run `mount {point}`");
                return Err(StoreError::new(FailureKind::Permanent, reason));
            }
        }
        *self.root.lock_unpoisoned() = now;
        Ok(())
    }

    /// Sends a request within a timeout, and records the outcome in the repository's health.
    async fn tracked_request<T, F>(
        &self,
        time_limit: Duration,
        send: impl Fn(Arc<StoreClient>) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let response = self.request(time_limit, true, send).await;
        self.record_outcome(response.as_ref().err());
        response
    }

    /// Sends a request within a timeout. With `may_retry`, a refused request is repeated once with
    /// credentials and certificates read again, and a transient failure after each of
    /// [`QUICK_RETRY_DELAYS`].
    async fn request<T, F>(
        &self,
        time_limit: Duration,
        may_retry: bool,
        send: impl Fn(Arc<StoreClient>) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let is_remote = !matches!(self.target.kind, RepositoryKind::Directory(_));
        let is_healthy = self.health.lock_unpoisoned().failures == 0;
        let (started, mut reload, mut delays) =
            (Instant::now(), may_retry, QUICK_RETRY_DELAYS.iter());
        loop {
            let attempt = async {
                let store = self.store().await?;
                send(store).await.map_err(|error| classify_error(&error))
            };
            let response = timeout(time_limit, attempt).await.unwrap_or_else(|_| {
                let reason = format!("timed out after {} s", time_limit.as_secs());
                Err(StoreError::new(FailureKind::Timeout, reason))
            });
            match &response {
                Err(store_error) if store_error.kind == FailureKind::Permanent && reload => {
                    reload = false;
                    *self.store.lock_unpoisoned() = None;
                }
                Err(StoreError { kind: FailureKind::Transient, .. })
                    if may_retry
                        && is_remote
                        && is_healthy
                        && started.elapsed() < RESPONSE_TIMEOUT =>
                {
                    let Some(delay) = delays.next() else { return response };
                    sleep(*delay).await;
                }
                _ => return response,
            }
        }
    }

    /// Updates the repository's health with the outcome of a request.
    fn record_outcome(&self, store_error: Option<&StoreError>) {
        let mut health = self.health.lock_unpoisoned();
        let weight = match store_error.map(|store_error| store_error.kind) {
            None
            | Some(
                FailureKind::Missing
                | FailureKind::TooShort
                | FailureKind::Exists
                | FailureKind::Unsupported,
            ) => {
                if std::mem::take(&mut *health).backoff_until.is_some() {
                    self.mark_may_differ();
                }
                self.response_count.fetch_add(1, Ordering::Relaxed);
                return;
            }
            Some(FailureKind::Transient) => 1,
            Some(FailureKind::Timeout | FailureKind::Permanent | FailureKind::ForeignOwner) => {
                FAILURES_MAX
            }
        };
        health.last_error = store_error.map(|store_error| store_error.message.clone());
        health.unresponsive =
            store_error.is_some_and(|store_error| store_error.kind == FailureKind::Timeout);
        if health.backoff_until.is_some_and(|until| Instant::now() < until) {
            return;
        }
        health.failures = health.failures.saturating_add(weight);
        // Any error can come from a changed certificate or secret, so none is exempt. Age counts
        // too, because successful reads reset the number of failed writes.
        self.store.lock_unpoisoned().take_if(|store| {
            health.failures >= FAILURES_MAX || store.opened.elapsed() >= REOPEN_INTERVAL
        });
        if let Some(more) = health.failures.checked_sub(FAILURES_MAX) {
            let backoff = exponential(Duration::from_secs(1), FAILURE_BACKOFF_MAX, more);
            health.backoff_until = Some(Instant::now() + backoff);
        }
    }

    async fn put(&self, name: &str, content: &Bytes, mode: PutMode) -> Result<(), StoreError> {
        let (time_limit, mode) = (transfer_timeout(content.len() as u64), &mode);
        let put = |checksum| {
            self.request(time_limit, true, move |store: Arc<StoreClient>| async move {
                store.put(name, content.clone(), mode.clone(), checksum, None).await
            })
        };
        let checksum = self.checksums.load(Ordering::Relaxed);
        let mut response = put(checksum).await;
        // Object Lock requires the checksum header, and some stores reject it, each with an error
        // of its own.
        if self.target.kind == RepositoryKind::S3
            && response
                .as_ref()
                .is_err_and(|store_error| store_error.refusal == Some(StoreRefusal::BadRequest))
        {
            let other = put(!checksum).await;
            if other
                .as_ref()
                .err()
                .is_none_or(|store_error| store_error.kind == FailureKind::Exists)
            {
                self.checksums.store(!checksum, Ordering::Relaxed);
                response = other;
            } else if other
                .as_ref()
                .is_err_and(|store_error| store_error.kind == FailureKind::Unsupported)
            {
                // The store may support neither checksums nor conditional writes.
                response = other;
            }
        }
        self.record_outcome(response.as_ref().err());
        response
    }

    /// Writes an object, replacing any that has this name.
    pub async fn replace(&self, name: &str, content: &Bytes) -> Result<(), StoreError> {
        self.put(name, content, PutMode::Overwrite).await?;
        self.read_back(name, content).await
    }

    /// Writes an object unless one of this name exists. The same content is no error: a response
    /// may have been lost.
    pub async fn create(&self, name: &str, content: &Bytes) -> Result<(), StoreError> {
        match self.put_new(name, content).await {
            Ok(()) => self.read_back(name, content).await,
            // A store that corrupts objects must not look like a second writer when the write is
            // retried.
            Err(store_error) if store_error.kind == FailureKind::Exists => {
                Err(self.read_back_failure_of(name).unwrap_or(store_error))
            }
            Err(store_error) => Err(store_error),
        }
    }

    /// Completes a write whose earlier attempt was encrypted differently. An intact copy stays,
    /// because the store may forbid overwrites. The remains of an aborted request are replaced.
    pub async fn repair(
        &self,
        name: &str,
        content: &Bytes,
        is_intact: &ContentCheck<'_>,
    ) -> Result<(), StoreError> {
        let existing = self.get(name, None).await?;
        if existing.is_some_and(is_intact) {
            return Ok(());
        }
        self.replace(name, content).await
    }

    /// Checks whether only one of two concurrent calls of [`Self::create`] can succeed. Some stores
    /// ignore the condition, so this tries to create an `existing` object again.
    pub(super) async fn creates_atomically(&self, existing: &str, content: &Bytes) -> bool {
        self.conditional_writes.load(Ordering::Relaxed)
            && self
                .put(existing, content, PutMode::Create)
                .await
                .is_err_and(|error| error.kind == FailureKind::Exists)
    }

    async fn put_new(&self, name: &str, content: &Bytes) -> Result<(), StoreError> {
        if self.conditional_writes.load(Ordering::Relaxed) {
            match self.put(name, content, PutMode::Create).await {
                Err(store_error) if store_error.kind == FailureKind::Exists => {}
                Err(store_error) if store_error.kind == FailureKind::Unsupported => {
                    self.conditional_writes.store(false, Ordering::Relaxed);
                }
                response => return response,
            }
        }
        match self.get(name, None).await? {
            Some(existing) if existing == content => Ok(()),
            // A truncated copy is left from an interrupted write.
            Some(existing) if content.starts_with(&existing) => {
                self.put(name, content, PutMode::Overwrite).await
            }
            Some(_) => Err(StoreError::new(
                FailureKind::Exists,
                "the object already exists with different content",
            )),
            None if self.conditional_writes.load(Ordering::Relaxed) => {
                Err(self.read_back_failure_of(name).unwrap_or_else(|| {
                    StoreError::new(FailureKind::Transient, "another process is writing the object")
                }))
            }
            None => self.put(name, content, PutMode::Overwrite).await,
        }
    }

    /// Reads an object or a range of it, with fewer bytes if it ends earlier; `None` if the
    /// repository reports it as missing.
    pub async fn get(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<Option<Bytes>, StoreError> {
        let get = |store: Arc<StoreClient>| {
            store.count(RequestKind::Get, 1);
            let options = GetOptions::new().with_range(range.clone());
            async move {
                let found = with_timeout(RESPONSE_TIMEOUT, store.get(name, options)).await??;
                let length = found.range.end - found.range.start;
                let time_limit = transfer_timeout(length);
                let GetResultPayload::Stream(mut body) = found.payload else {
                    return with_timeout(time_limit, found.bytes()).await?;
                };
                // Concurrent downloads share the link, so only a stall counts as too slow.
                let mut content = Vec::with_capacity(length.min(PREALLOCATION_MAX) as usize);
                while let Some(bytes) = with_timeout(time_limit, body.next()).await? {
                    content.extend_from_slice(&bytes?);
                }
                Ok(Bytes::from(content))
            }
        };
        match self.tracked_request(TOTAL_TIMEOUT, get).await {
            Ok(content) => Ok(Some(content)),
            Err(store_error) => match store_error.kind {
                FailureKind::Missing => Ok(None),
                FailureKind::TooShort => Ok(Some(Bytes::new())),
                _ => Err(store_error),
            },
        }
    }

    /// Lists the objects below a prefix whose names sort after `after`.
    pub async fn list(&self, prefix: &str, after: &str) -> Result<Vec<ObjectInfo>, StoreError> {
        self.fold(prefix, after, &Vec::push).await
    }

    /// Like `list`, but folds the objects with `add`, in any order.
    pub async fn fold<T: Default>(
        &self,
        prefix: &str,
        after: &str,
        add: &impl Fn(&mut T, ObjectInfo),
    ) -> Result<T, StoreError> {
        let list = |store: Arc<StoreClient>| async move {
            store.count(RequestKind::List, 1);
            let prefix = Some(ObjectPath::from(prefix)).filter(|prefix| !prefix.is_root());
            let mut found = match after {
                "" => store.objects.list(prefix.as_ref()),
                after => store.objects.list_with_offset(prefix.as_ref(), &ObjectPath::from(after)),
            };
            let mut all = T::default();
            while let Some(object) =
                with_timeout(RESPONSE_TIMEOUT * 3, found.next()).await?.transpose()?
            {
                let object = ObjectInfo { name: object.location.to_string(), bytes: object.size };
                self.response_count.fetch_add(1, Ordering::Relaxed);
                // Not all stores support a start offset for listings.
                if object.name.as_str() > after {
                    add(&mut all, object);
                }
            }
            Ok(all)
        };
        self.tracked_request(TOTAL_TIMEOUT, list).await
    }

    /// Lists the folders directly below a prefix.
    pub async fn folders(&self, prefix: &str) -> Result<Vec<String>, StoreError> {
        let list = |store: Arc<StoreClient>| async move {
            store.count(RequestKind::List, 1);
            let prefix = Some(ObjectPath::from(prefix)).filter(|prefix| !prefix.is_root());
            let found = store.objects.list_with_delimiter(prefix.as_ref()).await?.common_prefixes;
            Ok(found.iter().filter_map(|path| path.filename().map(str::to_owned)).collect())
        };
        self.tracked_request(RESPONSE_TIMEOUT * 3, list).await
    }
}

/// Runs one step of a request with a timeout.
async fn with_timeout<T>(
    time_limit: Duration,
    step: impl Future<Output = T>,
) -> object_store::Result<T> {
    timeout(time_limit, step)
        .await
        .map_err(|error| object_store::Error::Generic { store: "site", source: error.into() })
}
