//! What the primary does about old backups.

use std::convert::Infallible;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::sleep;
use tracing::{info, warn};

use super::Place;
use crate::log::now;
use crate::retention::{self, Rules};
use crate::trial;

/// Whoever has just taken over has better things to do.
const FIRST: Duration = Duration::from_secs(3600);
/// How often it removes what is needed no more. Each time it reads the lists of all backups.
const TIDY: Duration = Duration::from_secs(6 * 3600);

/// Ends with the leadership.
pub(super) struct Tidier(JoinHandle<Infallible>);

impl Tidier {
    /// Keeps what these rules ask for, and the backup that was verified last.
    pub(super) fn begin(place: Place, rules: Rules) -> Self {
        Self(tokio::spawn(tidy(place, rules)))
    }
}

impl Drop for Tidier {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn tidy(place: Place, rules: Rules) -> Infallible {
    sleep(FIRST).await;
    loop {
        let done = async {
            let trials = trial::read(&place.sites, &place.seal).await?;
            let verified = trial::judge(&trials, None, None).verified.map(|(backup, _)| backup);
            let rules = Rules { verified, ..rules.clone() };
            retention::tidy(&place.sites, &place.seal, &rules, now()).await
        };
        match done.await.map(|tidied| tidied.removed) {
            Ok(0) => {}
            Ok(removed) => info!(removed, "objects of backups that were needed no more"),
            Err(error) => warn!(%error, "backups that are needed no more stay"),
        }
        sleep(TIDY).await;
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::types::{Lsn, Timeline, WallMillis};

    use super::*;
    use crate::retention::tests_of_days::one_day;
    use crate::trial::Trial;

    #[tokio::test(start_paused = true)]
    async fn old_backups_are_marked_but_for_the_verified_one() {
        let dir = tempfile::tempdir().unwrap();
        let place = Place::in_directory(dir.path()).await;
        let mut ids = Vec::new();
        for day in 1..=3 {
            ids.push(one_day(&place.sites, &place.seal, day).await);
        }
        let trial = Trial {
            backup: ids[0].clone(),
            member: "a".to_owned(),
            began: WallMillis(1),
            ended: WallMillis(2),
            until: (Timeline(1), Lsn(7)),
            checked: Vec::new(),
            damage: None,
        };
        trial.create(&place.sites, &place.seal).await.unwrap();
        let _tidier = Tidier::begin(place.clone(), Rules::default());
        sleep(FIRST + TIDY / 2).await;
        assert_eq!(place.doubted().await, [ids[1].clone()].into());
    }
}
