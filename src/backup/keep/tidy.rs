//! The primary's background task that applies retention.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tracing::{info, warn};

use super::Place;
use crate::log::now;
use crate::retention::{self, Rules};

/// Delay before the first expiry: a newly promoted primary has more urgent work.
const FIRST: Duration = Duration::from_secs(3600);
/// Interval between expiry runs. Each run reads the manifests of all backups.
const TIDY: Duration = Duration::from_secs(6 * 3600);

/// Expires old backups periodically. Dropping it, when the member stops being the primary, aborts
/// the task.
pub(super) struct Tidier {
    task: JoinHandle<Infallible>,
    problem: watch::Receiver<Option<String>>,
    has_removed: Arc<AtomicBool>,
}

impl Tidier {
    /// Starts the task. It keeps what `rules` require, and the last verified backup.
    pub(super) fn begin(place: Place, rules: Rules) -> Self {
        let (report, problem) = watch::channel(None);
        let has_removed = Arc::<AtomicBool>::default();
        let task = tokio::spawn(tidy(place, rules, report, Arc::clone(&has_removed)));
        Self { task, problem, has_removed }
    }

    /// Whether objects have expired since the last call, which moves the start of the recovery window.
    pub(super) fn take_removed(&self) -> bool {
        self.has_removed.swap(false, Ordering::Relaxed)
    }

    /// The error of the last expiry, if it failed.
    pub(super) fn problem(&self) -> Option<String> {
        self.problem.borrow().clone()
    }
}

impl Drop for Tidier {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn tidy(
    place: Place,
    rules: Rules,
    report: watch::Sender<Option<String>>,
    has_removed: Arc<AtomicBool>,
) -> Infallible {
    sleep(FIRST).await;
    loop {
        let done = retention::tidy(&place.sites, &place.seal, &rules, now()).await;
        let problem =
            done.as_ref().err().map(|error| format!("old backups do not expire: {error}"));
        report.send_replace(problem);
        match done.as_ref().map(|tidied| tidied.removed) {
            Ok(0) => {}
            Ok(removed) => {
                info!(removed, "removed expired backup objects");
                has_removed.store(true, Ordering::Relaxed);
            }
            Err(error) => warn!(%error, "old backups do not expire"),
        }
        match place.sites.sweep().await {
            0 => {}
            swept => info!(swept, "removed leftovers of interrupted writes, and empty folders"),
        }
        // A failure raises an alarm, which should not outlast its cause by hours.
        sleep(if done.is_ok() { TIDY } else { FIRST }).await;
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::WallMillis;

    use super::*;
    use crate::retention::tidy::tests::one_day;
    use crate::trial::Trial;

    #[tokio::test(start_paused = true)]
    async fn old_backups_are_marked_but_for_the_verified_one() {
        let dir = tempfile::tempdir().unwrap();
        let place = Place::in_directory(dir.path()).await;
        let mut ids = Vec::new();
        for day in 1..=3 {
            ids.push(one_day(&place.sites, &place.seal, day).await);
        }
        let trial = Trial::passed(&ids[0], WallMillis(2));
        trial.create(&place.sites, &place.seal).await.unwrap();
        let tidier = Tidier::begin(place.clone(), Rules::default());
        sleep(FIRST + TIDY / 2).await;
        assert_eq!(place.doubted().await, [ids[1].clone()].into());
        assert_eq!(tidier.problem(), None);
        std::fs::write(dir.path().join("backup").join(&ids[2]), "damaged").unwrap();
        sleep(TIDY).await;
        assert!(tidier.problem().is_some_and(|problem| problem.contains(&ids[2])));
    }
}
