//! One backup repository: requests with timeouts, its health, and the objects that it lacks.

mod deletion;
mod read_back;
pub(super) mod requests;

use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use object_store::path::Path as Name;
use object_store::{GetOptions, PutMode};
use quorate_config::place::{Kind, Place, Target};
use tokio::time::{Instant, timeout};

use super::Object;
use super::store::Store;
use super::trouble::{Cause, Refusal, Trouble, judge};
use deletion::DeletionState;
use read_back::ReadBack;
use requests::{RequestCounters, RequestKind};

/// Timeout for a store's response, not counting the transfer of the content.
const ANSWER: Duration = Duration::from_secs(10);
/// Total timeout for a request of many steps, each of which has its own timeout.
const WHOLE: Duration = Duration::from_secs(600);
/// Slowest transfer rate that does not time out, in bytes per second.
const RATE_MIN: u64 = 128 * 1024;
/// Number of consecutive failures after which a repository is avoided for a while, if the others
/// suffice.
const FAILURES_MAX: u32 = 3;
/// Maximum time for which a failing repository is avoided.
const REST_MAX: Duration = Duration::from_secs(60);
/// Maximum number of missing objects that are tracked. A comparison finds the rest.
const LACKING_MAX: usize = 10_000;

/// The timeout for a transfer of this size.
fn limit(bytes: u64) -> Duration {
    ANSWER + Duration::from_secs(bytes / RATE_MIN)
}

/// The recent failures of a repository.
#[derive(Debug, Default)]
struct Record {
    /// Number of consecutive failures.
    failures: u32,
    /// The repository is avoided until this time.
    rests: Option<Instant>,
    /// The last error, until a request succeeds.
    why: Option<String>,
    /// A request has timed out or was abandoned, and the repository has not responded since.
    late: bool,
}

/// The objects that a repository is known to lack.
#[derive(Debug, Default)]
struct Lacking {
    /// By name: true if the object exists but is damaged.
    names: BTreeMap<String, bool>,
    /// More may be missing: there were too many to track, or other processes wrote while the
    /// repository was unreachable.
    more: bool,
}

/// One backup repository.
#[derive(Debug)]
pub(crate) struct Site {
    place: Place,
    target: Target,
    store: Mutex<Option<Arc<Store>>>,
    /// Device and inode of a directory repository at the last check.
    root: Mutex<Option<(u64, u64)>>,
    /// Whether the store supports conditional writes, which fail if the object exists.
    conditions: AtomicBool,
    record: Mutex<Record>,
    lacking: Mutex<Lacking>,
    /// Number of responses received.
    answers: AtomicU64,
    requests: Arc<RequestCounters>,
    deletion: Mutex<DeletionState>,
    read_back: Mutex<ReadBack>,
    /// False once the store has rejected the checksum header and accepted the same write without it.
    checksums: AtomicBool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Site {
    pub fn new(place: Place, target: Target) -> Self {
        Self {
            place,
            target,
            store: Mutex::default(),
            root: Mutex::default(),
            conditions: AtomicBool::new(true),
            record: Mutex::default(),
            lacking: Mutex::default(),
            answers: AtomicU64::new(0),
            requests: Arc::default(),
            deletion: Mutex::default(),
            read_back: Mutex::default(),
            checksums: AtomicBool::new(true),
        }
    }

    /// The configured address.
    pub fn address(&self) -> &str {
        &self.place.address
    }

    pub fn place(&self) -> &Place {
        &self.place
    }

    /// Checks whether the repository is avoided after repeated failures.
    pub fn rests(&self) -> bool {
        lock(&self.record).rests.is_some_and(|until| Instant::now() < until)
    }

    /// True from a timed-out or abandoned request until the repository responds again.
    pub fn is_late(&self) -> bool {
        lock(&self.record).late
    }

    /// A counter that increases as long as the repository responds.
    pub fn answers(&self) -> u64 {
        self.answers.load(Ordering::Relaxed)
    }

    /// Records that a caller has continued without this repository's response.
    pub fn was_left(&self) {
        lock(&self.record).late = true;
    }

    /// The current failure, if any.
    pub fn why(&self) -> Option<String> {
        let why = lock(&self.record).why.clone();
        why.or_else(|| self.read_back_failure())
    }

    /// Records that an object is missing or damaged here.
    pub fn lacks(&self, name: &str, damaged: bool) {
        let mut lacking = lock(&self.lacking);
        if lacking.names.len() < LACKING_MAX || lacking.names.contains_key(name) {
            *lacking.names.entry(name.to_owned()).or_default() |= damaged;
        } else {
            lacking.more = true;
        }
    }

    /// Records that the repository has the object now, or no longer needs it.
    pub fn lacks_no_more(&self, name: &str) {
        lock(&self.lacking).names.remove(name);
    }

    /// Checks whether the repository is known to lack this object.
    pub fn is_without(&self, name: &str) -> bool {
        lock(&self.lacking).names.contains_key(name)
    }

    /// Records that the repository may lack more objects than are tracked.
    pub fn doubt(&self) {
        lock(&self.lacking).more = true;
    }

    /// The objects that the repository lacks, with true for those that exist but are damaged.
    pub fn lacking(&self) -> Vec<(String, bool)> {
        lock(&self.lacking).names.iter().map(|(name, damaged)| (name.clone(), *damaged)).collect()
    }

    /// The number of objects known to be missing, and whether there may be more.
    pub fn lacking_count(&self) -> (usize, bool) {
        let lacking = lock(&self.lacking);
        (lacking.names.len(), lacking.more)
    }

    /// Records the start of a comparison, which finds the missing objects that were not tracked.
    pub fn is_compared(&self) {
        lock(&self.lacking).more = false;
    }

    /// Returns the store client, and opens it on first use.
    async fn store(&self) -> Result<Arc<Store>, Trouble> {
        if let Kind::Directory(path) = &self.target.kind {
            let silent = |_| Trouble::new(Cause::Silent, "the directory does not answer");
            timeout(ANSWER, self.see(path)).await.map_err(silent)??;
        }
        if let Some(store) = lock(&self.store).clone() {
            return Ok(store);
        }
        let store = Store::open(&self.place, &self.target, self.requests.clone()).await;
        let store =
            Arc::new(store.map_err(|error| Trouble::new(Cause::Lasting, error.to_string()))?);
        *lock(&self.store) = Some(store.clone());
        Ok(store)
    }

    /// Checks that a directory is still the same one. If its disk was unmounted, the path is empty
    /// or missing, and writing there would fill the underlying disk.
    async fn see(&self, path: &Path) -> Result<(), Trouble> {
        let found = tokio::fs::metadata(path).await.map_err(|error| {
            let why = format!("the directory cannot be used: {error}. Make it, or mount its disk");
            Trouble::new(Cause::Lasting, why)
        })?;
        let now = Some((found.dev(), found.ino()));
        let before = *lock(&self.root);
        if before.is_some() && before != now {
            let mut entries = tokio::fs::read_dir(path).await;
            let first = match &mut entries {
                Ok(entries) => entries.next_entry().await.ok().flatten(),
                Err(_) => None,
            };
            if first.is_none() {
                let why = "the directory has been replaced by an empty one: is its disk mounted?";
                return Err(Trouble::new(Cause::Lasting, why));
            }
        }
        *lock(&self.root) = now;
        Ok(())
    }

    /// Sends a request within a timeout, and records the outcome in the repository's health.
    async fn ask<T, F>(&self, limit: Duration, what: impl Fn(Arc<Store>) -> F) -> Result<T, Trouble>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let answer = self.request(limit, true, what).await;
        self.judge(answer.as_ref().err());
        answer
    }

    /// Sends a request within a timeout. With `reload`, a refused request is repeated once with credentials and
    /// certificates read again.
    async fn request<T, F>(
        &self,
        limit: Duration,
        mut reload: bool,
        what: impl Fn(Arc<Store>) -> F,
    ) -> Result<T, Trouble>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        loop {
            let asked = async {
                let store = self.store().await?;
                what(store).await.map_err(|said| judge(&said))
            };
            let answer = timeout(limit, asked).await.unwrap_or_else(|_| {
                let why = format!("there was no answer within {} seconds", limit.as_secs());
                Err(Trouble::new(Cause::Silent, why))
            });
            match &answer {
                Err(trouble) if trouble.cause == Cause::Lasting && reload => {
                    reload = false;
                    *lock(&self.store) = None;
                }
                _ => return answer,
            }
        }
    }

    /// Updates the repository's health with the outcome of a request.
    fn judge(&self, trouble: Option<&Trouble>) {
        let mut record = lock(&self.record);
        let weight = match trouble.map(|trouble| trouble.cause) {
            None | Some(Cause::Missing | Cause::Short | Cause::Exists | Cause::Unsupported) => {
                if std::mem::take(&mut *record).rests.is_some() {
                    self.doubt();
                }
                self.answers.fetch_add(1, Ordering::Relaxed);
                return;
            }
            Some(Cause::Soon) => 1,
            Some(Cause::Silent | Cause::Lasting | Cause::Foreign) => FAILURES_MAX,
        };
        record.why = trouble.map(|trouble| trouble.why.clone());
        record.late = trouble.is_some_and(|trouble| trouble.cause == Cause::Silent);
        if record.rests.is_some_and(|until| Instant::now() < until) {
            return;
        }
        record.failures = record.failures.saturating_add(weight);
        if let Some(more) = record.failures.checked_sub(FAILURES_MAX) {
            let rest = Duration::from_secs(1 << more.min(6)).min(REST_MAX);
            record.rests = Some(Instant::now() + rest);
        }
    }

    async fn put(&self, name: &str, content: &Bytes, mode: PutMode) -> Result<(), Trouble> {
        let (limit, mode) = (limit(content.len() as u64), &mode);
        let put = |checksum| {
            self.request(limit, true, move |store: Arc<Store>| async move {
                store.put(name, content.clone(), mode.clone(), checksum).await
            })
        };
        let checksum = self.checksums.load(Ordering::Relaxed);
        let mut answer = put(checksum).await;
        // Object Lock requires the checksum header, and some stores reject it, each with an error of its own.
        if self.target.kind == Kind::S3
            && answer.as_ref().is_err_and(|trouble| trouble.refusal == Some(Refusal::BadRequest))
        {
            let other = put(!checksum).await;
            if other.as_ref().err().is_none_or(|trouble| trouble.cause == Cause::Exists) {
                self.checksums.store(!checksum, Ordering::Relaxed);
                answer = other;
            } else if other.as_ref().is_err_and(|trouble| trouble.cause == Cause::Unsupported) {
                // The store may support neither checksums nor conditional writes.
                answer = other;
            }
        }
        self.judge(answer.as_ref().err());
        answer
    }

    /// Writes an object, replacing any that has this name.
    pub async fn replace(&self, name: &str, content: &Bytes) -> Result<(), Trouble> {
        self.put(name, content, PutMode::Overwrite).await?;
        self.read_back(name, content).await
    }

    /// Writes an object unless one of this name exists. The same content is no error: a response may have been lost.
    pub async fn create(&self, name: &str, content: &Bytes) -> Result<(), Trouble> {
        match self.put_new(name, content).await {
            Ok(()) => self.read_back(name, content).await,
            // A store that corrupts objects must not look like a second writer when the write is retried.
            Err(trouble) if trouble.cause == Cause::Exists => {
                Err(self.read_back_failure_of(name).unwrap_or(trouble))
            }
            Err(trouble) => Err(trouble),
        }
    }

    async fn put_new(&self, name: &str, content: &Bytes) -> Result<(), Trouble> {
        if self.conditions.load(Ordering::Relaxed) {
            match self.put(name, content, PutMode::Create).await {
                Err(trouble) if trouble.cause == Cause::Exists => {}
                Err(trouble) if trouble.cause == Cause::Unsupported => {
                    self.conditions.store(false, Ordering::Relaxed);
                }
                answer => return answer,
            }
        }
        match self.get(name, None).await? {
            Some(there) if there == content => Ok(()),
            // A truncated copy is left from an interrupted write.
            Some(there) if content.starts_with(&there) => {
                self.put(name, content, PutMode::Overwrite).await
            }
            Some(_) => Err(Trouble::new(Cause::Exists, "it is there with another content")),
            None if self.conditions.load(Ordering::Relaxed) => Err(self
                .read_back_failure_of(name)
                .unwrap_or_else(|| Trouble::new(Cause::Soon, "somebody else is writing it"))),
            None => self.put(name, content, PutMode::Overwrite).await,
        }
    }

    /// Reads an object or a range of it, with fewer bytes if it ends earlier; `None` if the
    /// repository reports it as missing.
    pub async fn get(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<Option<Bytes>, Trouble> {
        let get = |store: Arc<Store>| {
            store.count(RequestKind::Get, 1);
            let options = GetOptions::new().with_range(range.clone());
            async move {
                let found =
                    within(ANSWER, store.objects.get_opts(&Name::from(name), options)).await??;
                let length = found.range.end - found.range.start;
                within(limit(length), found.bytes()).await?
            }
        };
        match self.ask(WHOLE, get).await {
            Ok(content) => Ok(Some(content)),
            Err(trouble) => match trouble.cause {
                Cause::Missing => Ok(None),
                Cause::Short => Ok(Some(Bytes::new())),
                _ => Err(trouble),
            },
        }
    }

    /// Lists the objects below a prefix whose names sort after `after`.
    pub async fn list(&self, prefix: &str, after: &str) -> Result<Vec<Object>, Trouble> {
        self.fold(prefix, after, &Vec::push).await
    }

    /// Like `list`, but folds the objects with `add`, in any order.
    pub async fn fold<T: Default>(
        &self,
        prefix: &str,
        after: &str,
        add: &impl Fn(&mut T, Object),
    ) -> Result<T, Trouble> {
        let list = |store: Arc<Store>| async move {
            store.count(RequestKind::List, 1);
            let prefix = Some(Name::from(prefix)).filter(|prefix| !prefix.is_root());
            let mut found = match after {
                "" => store.objects.list(prefix.as_ref()),
                after => store.objects.list_with_offset(prefix.as_ref(), &Name::from(after)),
            };
            let mut all = T::default();
            while let Some(object) = within(ANSWER * 3, found.next()).await?.transpose()? {
                let object = Object { name: object.location.to_string(), bytes: object.size };
                self.answers.fetch_add(1, Ordering::Relaxed);
                // Not all stores support a start offset for listings.
                if object.name.as_str() > after {
                    add(&mut all, object);
                }
            }
            Ok(all)
        };
        self.ask(WHOLE, list).await
    }

    /// Lists the folders directly below a prefix.
    pub async fn folders(&self, prefix: &str) -> Result<Vec<String>, Trouble> {
        let list = |store: Arc<Store>| async move {
            store.count(RequestKind::List, 1);
            let prefix = Some(Name::from(prefix)).filter(|prefix| !prefix.is_root());
            let found = store.objects.list_with_delimiter(prefix.as_ref()).await?.common_prefixes;
            Ok(found.iter().filter_map(|path| path.filename().map(str::to_owned)).collect())
        };
        self.ask(ANSWER * 3, list).await
    }
}

/// Runs one step of a request with a timeout.
async fn within<T>(limit: Duration, step: impl Future<Output = T>) -> object_store::Result<T> {
    timeout(limit, step)
        .await
        .map_err(|error| object_store::Error::Generic { store: "site", source: error.into() })
}
