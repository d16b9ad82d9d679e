//! The primary's background task that applies retention.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_types::lock::MutexExt as _;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use super::OpenRepository;
use crate::retention::{self, RetentionRules};
use crate::wal::now;

/// Delay before the first expiry: a newly promoted primary has more urgent work.
const FIRST_EXPIRY_DELAY: Duration = Duration::from_secs(3600);
/// Interval between expiry runs. Each run reads the manifests of all backups.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(6 * 3600);

/// When the next expiry is due. It outlives the task, which every error of the scheduler restarts.
#[derive(Clone)]
pub(super) struct ExpirySchedule(Arc<Mutex<Instant>>);

impl ExpirySchedule {
    pub(super) fn after_promotion() -> Self {
        Self(Arc::new(Mutex::new(Instant::now() + FIRST_EXPIRY_DELAY)))
    }
}

/// Expires old backups periodically. Dropping it, when the member stops being the primary, aborts
/// the task.
pub(super) struct Expirer {
    task: JoinHandle<Infallible>,
    problem: watch::Receiver<Option<String>>,
    has_removed: Arc<AtomicBool>,
}

impl Expirer {
    /// Starts the task that expires old backups. It keeps what `rules` require, and the last
    /// verified backup.
    pub(super) fn start(
        repository: OpenRepository,
        rules: RetentionRules,
        schedule: ExpirySchedule,
    ) -> Self {
        let (report, problem) = watch::channel(None);
        let has_removed = Arc::<AtomicBool>::default();
        let task =
            tokio::spawn(run_expiry(repository, rules, schedule, report, Arc::clone(&has_removed)));
        Self { task, problem, has_removed }
    }

    /// Whether objects have expired since the last call, which moves the start of the recovery
    /// window.
    pub(super) fn take_removed(&self) -> bool {
        self.has_removed.swap(false, Ordering::Relaxed)
    }

    /// The error of the last expiry, if it failed.
    pub(super) fn problem(&self) -> Option<String> {
        self.problem.borrow().clone()
    }
}

impl Drop for Expirer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn run_expiry(
    repository: OpenRepository,
    rules: RetentionRules,
    schedule: ExpirySchedule,
    report: watch::Sender<Option<String>>,
    has_removed: Arc<AtomicBool>,
) -> Infallible {
    loop {
        let due = *schedule.0.lock_unpoisoned();
        sleep_until(due).await;
        let result =
            retention::expire_backups(&repository.repositories, &repository.cipher, &rules, now())
                .await;
        let problem =
            result.as_ref().err().map(|error| format!("could not expire old backups: {error}"));
        report.send_replace(problem);
        match result.as_ref().map(|expiry| expiry.removed) {
            Ok(0) => {}
            Ok(removed) => {
                info!(removed, "removed expired backup objects");
                has_removed.store(true, Ordering::Relaxed);
            }
            Err(error) => warn!(%error, "could not expire old backups"),
        }
        match repository.repositories.sweep().await {
            0 => {}
            swept => info!(swept, "removed leftovers of interrupted writes, and empty directories"),
        }
        // A failure raises an alarm, which should not outlast its cause by hours.
        let interval = if result.is_ok() { EXPIRY_INTERVAL } else { FIRST_EXPIRY_DELAY };
        *schedule.0.lock_unpoisoned() = Instant::now() + interval;
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::WallMillis;
    use tokio::time::sleep;

    use super::*;
    use crate::retention::expire::tests::one_day;
    use crate::test_restore::TestRestoreRecord;

    #[tokio::test(start_paused = true)]
    async fn old_backups_are_marked_except_the_verified_one() {
        let dir = tempfile::tempdir().unwrap();
        let repository = OpenRepository::in_directory(dir.path()).await;
        let mut ids = Vec::new();
        for day in 1..=3 {
            ids.push(one_day(&repository.repositories, &repository.cipher, day).await);
        }
        let test_restore = TestRestoreRecord::passed(&ids[0], WallMillis(2));
        test_restore.create(&repository.repositories, &repository.cipher).await.unwrap();
        let schedule = ExpirySchedule::after_promotion();
        let start =
            || Expirer::start(repository.clone(), RetentionRules::default(), schedule.clone());
        // Restarts do not postpone the expiry.
        let mut expirer = start();
        for _ in 0..4 {
            expirer = start();
            sleep(FIRST_EXPIRY_DELAY * 3 / 4).await;
        }
        assert_eq!(repository.suspect_backups().await, [ids[1].clone()].into());
        assert_eq!(expirer.problem(), None);
        std::fs::write(dir.path().join("backup").join(&ids[2]), "damaged").unwrap();
        sleep(EXPIRY_INTERVAL).await;
        assert!(expirer.problem().is_some_and(|problem| problem.contains(&ids[2])));
    }
}
