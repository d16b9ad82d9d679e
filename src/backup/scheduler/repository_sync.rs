//! Background task that copies missing objects between repositories.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::OpenRepository;
use super::intervals::TICK;
use crate::Error;
use crate::base::manifest::RETENTION_LOCK;
use crate::check::{RetainedObjects, validate};
use crate::upgrade::{record_names, shared_packs};

/// Delay before a new primary compares repositories that are not suspected to differ.
const FIRST_COMPARE_DELAY: Duration = Duration::from_secs(3600);
/// Interval between the primary's comparisons of the backup repositories, after the first.
const COMPARE_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Minimum time between two comparisons: a repository may flap, and cloud stores charge for
/// listings.
const COMPARE_INTERVAL_MIN: Duration = Duration::from_secs(300);
/// Time for which a repository may lack objects before that is reported.
const LAG_GRACE: Duration = Duration::from_secs(60);

/// Synchronizes the repositories in the background, so that WAL archiving does not wait for hours
/// of missed objects. Dropping it stops the task.
pub(super) struct RepositorySync {
    repository: OpenRepository,
    is_primary: Arc<AtomicBool>,
    copy_error: watch::Receiver<Option<String>>,
    behind_since: Option<Instant>,
    _task: JoinSet<Infallible>,
}

impl RepositorySync {
    pub(super) fn start(repository: OpenRepository) -> Self {
        let (is_primary, (error_sender, copy_error)) =
            (Arc::<AtomicBool>::default(), watch::channel(None));
        let mut task = JoinSet::new();
        task.spawn(sync_repositories(repository.clone(), Arc::clone(&is_primary), error_sender));
        Self { repository, is_primary, copy_error, behind_since: None, _task: task }
    }

    /// Sets whether this member is the primary. Every member copies the objects that it knows to be
    /// missing from a repository. The primary also compares the repositories, to find missed writes
    /// that other members may have lost track of.
    pub(super) fn set_primary(&self, is_primary: bool) {
        self.is_primary.store(is_primary, Ordering::Relaxed);
    }

    /// The repositories that are down, or have lacked objects for a while, and cannot restore
    /// everything alone.
    pub(super) fn incomplete(&self) -> Vec<String> {
        let is_behind = self.behind_since.is_some_and(|since| since.elapsed() > LAG_GRACE);
        let all = self
            .repository
            .repositories
            .names()
            .into_iter()
            .zip(self.repository.repositories.health());
        let lagging = all.filter(|(_, health)| {
            health.failure.is_some() || is_behind && health.missing_objects > 0
        });
        lagging.map(|(name, _)| name).collect()
    }

    /// Returns the problems of reachable repositories.
    pub(super) fn problems(&mut self) -> Vec<String> {
        let mut behind = self.repository.repositories.health();
        behind.retain(|health| health.failure.is_none() && health.missing_objects > 0);
        let since = self.behind_since.unwrap_or_else(Instant::now);
        self.behind_since = Some(since).filter(|_| !behind.is_empty());
        let behind = behind.iter().filter(|_| since.elapsed() > LAG_GRACE).map(|health| {
            format!(
                "{}: the repository is missing objects and cannot serve a restore on its own; \
                 they are being copied from the other repositories",
                health.address
            )
        });
        behind.chain(self.copy_error.borrow().clone()).collect()
    }
}

async fn sync_repositories(
    repository: OpenRepository,
    is_primary: Arc<AtomicBool>,
    copy_error: watch::Sender<Option<String>>,
) -> Infallible {
    let (mut due, mut earliest) = (Instant::now() + FIRST_COMPARE_DELAY, Instant::now());
    loop {
        let copied = repository
            .repositories
            .catch_up_with(|name, copy| {
                validate(&repository, without_prefix(&repository, name), copy).is_ok()
            })
            .await;
        copy_error.send_replace(copied.err().map(|error| error.to_string()));
        let now = Instant::now();
        let is_healthy = repository
            .repositories
            .health()
            .iter()
            .all(|health| health.failure.is_none() && health.missing_objects == 0);
        if !is_primary.load(Ordering::Relaxed) {
            due = now + FIRST_COMPARE_DELAY;
        } else if is_healthy
            && now >= earliest
            && (now >= due || repository.repositories.may_differ())
        {
            let compared = compare(&repository).await;
            earliest = Instant::now() + COMPARE_INTERVAL_MIN;
            due = now + if compared.is_ok() { COMPARE_INTERVAL } else { COMPARE_INTERVAL_MIN };
            if let Err(error) = compared {
                warn!(%error, "could not compare the repositories; retrying later");
            }
            continue;
        }
        sleep(TICK).await;
    }
}

async fn compare(repository: &OpenRepository) -> Result<(), Error> {
    if repository.repositories.names().len() < 2 {
        return repository.repositories.compare(|_| false).await;
    }
    let chain = repository.upgrades().await?;
    // After the old version was restored as another cluster, its prefix is not in the chain.
    let first = repository.repositories.for_system(chain.systems()[0]);
    let is_separated = record_names(&first).await?.values().any(|[_, new]| new == first.system());
    for system in chain.systems() {
        let repositories = repository.repositories.for_system(system);
        let retained = RetainedObjects::read(&repositories, &repository.cipher).await?;
        repositories.compare(|name| retained.contains(name)).await?;
        if is_separated {
            let shared =
                shared_packs::needed_by(&repositories, &repository.cipher, crate::wal::now());
            for (earlier, packs) in shared.await? {
                repositories
                    .for_system(&earlier)
                    .compare(|name| name == RETENTION_LOCK || packs.contains(name))
                    .await?;
            }
        }
    }
    Ok(())
}

/// Strips `CLUSTER/SYSTEM/` from the name of a missing object of another system identifier.
fn without_prefix<'a>(repository: &OpenRepository, name: &'a str) -> &'a str {
    let cluster = repository.repositories.for_system("");
    let rest = name.strip_prefix(cluster.prefix()).and_then(|rest| rest.split_once('/'));
    // A cluster can have the name of a folder, such as `wal`, but no folder has such a long number.
    let is_system = |system: &str| system.parse::<u64>().is_ok_and(|id| id > u64::from(u32::MAX));
    rest.filter(|(system, _)| is_system(system)).map_or(name, |(_, rest)| rest)
}
