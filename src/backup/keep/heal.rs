//! Background task that copies missing objects between repositories.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::{Place, TICK};
use crate::Error;
use crate::check::{Retained, validate};

/// Delay before a new primary compares repositories that are not suspected to differ.
const FIRST: Duration = Duration::from_secs(3600);
/// Interval between later comparisons.
const COMPARE: Duration = Duration::from_secs(24 * 3600);
/// Minimum time between two comparisons: a repository may flap, and cloud stores charge for
/// listings.
const APART: Duration = Duration::from_secs(300);
/// Time for which a repository may lack objects before that is reported.
const BEHIND: Duration = Duration::from_secs(60);

/// Synchronizes the repositories in the background, so that WAL archiving does not wait for hours
/// of missed objects. Dropping it stops the task.
pub(super) struct Healer {
    place: Place,
    leads: Arc<AtomicBool>,
    refused: watch::Receiver<Option<String>>,
    behind_since: Option<Instant>,
    _task: JoinSet<Infallible>,
}

impl Healer {
    pub(super) fn begin(place: Place) -> Self {
        let (leads, (tell, refused)) = (Arc::<AtomicBool>::default(), watch::channel(None));
        let mut task = JoinSet::new();
        task.spawn(heal(place.clone(), Arc::clone(&leads), tell));
        Self { place, leads, refused, behind_since: None, _task: task }
    }

    /// Sets whether this member is the primary. Every member copies the objects that it knows to be
    /// missing. The primary also searches for those that other members wrote and may have
    /// forgotten.
    pub(super) fn leads(&self, leads: bool) {
        self.leads.store(leads, Ordering::Relaxed);
    }

    /// The repositories that are down, or have lacked objects for a while, and cannot restore
    /// everything alone.
    pub(super) fn incomplete(&self) -> Vec<String> {
        let is_behind = self.behind_since.is_some_and(|since| since.elapsed() > BEHIND);
        let all = self.place.sites.names().into_iter().zip(self.place.sites.health());
        let lagging =
            all.filter(|(_, health)| health.why.is_some() || is_behind && health.lacks > 0);
        lagging.map(|(name, _)| name).collect()
    }

    /// Returns the problems of reachable repositories.
    pub(super) fn problems(&mut self) -> Vec<String> {
        let mut behind = self.place.sites.health();
        behind.retain(|site| site.why.is_none() && site.lacks > 0);
        let since = self.behind_since.unwrap_or_else(Instant::now);
        self.behind_since = Some(since).filter(|_| !behind.is_empty());
        let behind = behind.iter().filter(|_| since.elapsed() > BEHIND).map(|site| {
            format!(
                "{}: it lacks objects and cannot restore alone; they are being copied",
                site.site
            )
        });
        behind.chain(self.refused.borrow().clone()).collect()
    }
}

async fn heal(
    place: Place,
    leads: Arc<AtomicBool>,
    refused: watch::Sender<Option<String>>,
) -> Infallible {
    let (mut due, mut may) = (Instant::now() + FIRST, Instant::now());
    loop {
        let copied =
            place.sites.catch_up_with(|name, copy| validate(&place, name, copy).is_ok()).await;
        refused.send_replace(copied.err().map(|error| error.to_string()));
        let now = Instant::now();
        let is_calm = place.sites.health().iter().all(|site| site.why.is_none() && site.lacks == 0);
        if !leads.load(Ordering::Relaxed) {
            due = now + FIRST;
        } else if is_calm && now >= may && (now >= due || place.sites.may_differ()) {
            let compared = compare(&place).await;
            may = Instant::now() + APART;
            due = now + if compared.is_ok() { COMPARE } else { APART };
            if let Err(error) = compared {
                warn!(%error, "the sites are compared later");
            }
            continue;
        }
        sleep(TICK).await;
    }
}

async fn compare(place: &Place) -> Result<(), Error> {
    if place.sites.names().len() < 2 {
        return place.sites.compare(|_| false).await;
    }
    let retained = Retained::read(&place.sites, &place.seal).await?;
    place.sites.compare(|name| retained.has(name)).await
}
