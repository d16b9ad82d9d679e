//! Takes a scheduled or manual base backup, and maintains the work markers that keep members from
//! duplicating work.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use quorate_postgres::connect::{self, Connection};
use quorate_types::WallMillis;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::{ANSWER, Member, Place, Plan, due, request_refresh};
use crate::base::{self, Backups, Progress};
use crate::log::now;
use crate::restore::{Target, choose};
use crate::{Error, Sites, trial};

/// Timeout and poll interval of the wait for a new backup's WAL.
const LOG: Duration = Duration::from_secs(60);
const LOG_AGAIN: Duration = Duration::from_millis(500);
/// Interval at which a running job renews its work marker.
const RENEW: Duration = Duration::from_secs(300);
/// Age at which a work marker is considered left behind by a killed process. It allows for 15
/// minutes of clock skew.
const STALE: Duration = Duration::from_secs(25 * 60);

/// A job that only one member needs to run at a time. A marker in the repositories announces it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    Backup,
    Trial,
}

impl Work {
    fn folder(self) -> &'static str {
        match self {
            Self::Backup => "busy",
            Self::Trial => "trying",
        }
    }

    /// Runs `work`, and keeps a marker in the repositories while it lasts.
    ///
    /// # Errors
    /// The marker cannot be written. The work is not started then.
    pub async fn does<T>(
        self,
        member: &str,
        sites: &Sites,
        work: impl Future<Output = T>,
    ) -> Result<T, Error> {
        self.mark(member, sites).await?;
        let done = tokio::select! {
            done = work => done,
            never = self.renew(member, sites) => match never {},
        };
        crate::return_memory();
        self.unmark(member, sites, None).await;
        Ok(done)
    }

    async fn renew(self, member: &str, sites: &Sites) -> Infallible {
        loop {
            sleep(RENEW).await;
            match self.mark(member, sites).await {
                Ok(name) => self.unmark(member, sites, Some(&name)).await,
                Err(error) => warn!(%error, "another member may begin the same work"),
            }
        }
    }

    async fn mark(self, member: &str, sites: &Sites) -> Result<String, Error> {
        let name = format!("{}/{}", self.folder(), due::name(member, now()));
        sites.create(&name, bytes::Bytes::from_static(b"\n")).await.map(|()| name)
    }

    /// Removes this member's markers except `stays`, and all stale markers.
    async fn unmark(self, member: &str, sites: &Sites, stays: Option<&str>) {
        let sites = sites.available();
        let marks = sites.list(self.folder(), "").await.unwrap_or_default().into_iter();
        let goes = |name: &String| {
            let is_over = |(who, at)| who == member || is_stale(at);
            Some(name.as_str()) != stays && due::mark(name).is_some_and(is_over)
        };
        let marks: Vec<_> = marks.map(|object| object.name).filter(goes).collect();
        if let Err(error) = sites.remove(&marks).await {
            warn!(%error, "a mark stays: the next time may come some minutes late");
        }
    }

    /// Returns the time of the newest valid marker of another member.
    pub(super) async fn of_others(
        self,
        member: &str,
        sites: &Sites,
    ) -> Result<Option<WallMillis>, Error> {
        let marks = sites.available().list(self.folder(), "").await?;
        let marks = marks.iter().filter_map(|object| due::mark(&object.name));
        Ok(marks.filter(|(who, at)| *who != member && !is_stale(*at)).map(|(_, at)| at).max())
    }
}

fn is_stale(mark: WallMillis) -> bool {
    Duration::from_millis(now().0.saturating_sub(mark.0)) > STALE
}

/// Takes a base backup of a member now.
///
/// # Errors
/// No backup was created. The next attempt resumes where this one stopped.
pub async fn take(
    member: &Member,
    place: &Place,
    plan: &Plan,
    fast: bool,
    progress: &Arc<Progress>,
) -> Result<base::Summary, base::Error> {
    let lost = |error: connect::Error| base::Error::Server(error.to_string());
    // A backup only reads to find what it can reuse, so it need not wait for a repository that is down.
    let place = &place.available();
    // After a failed test restore, nothing is reused from earlier backups.
    let trials = trial::read(&place.sites, &place.seal).await?;
    let backups = Backups::read(&place.sites, &place.seal).await?;
    let anew = trial::judge(&trials, backups.newest(), None).anew;
    let job = base::Job {
        data: member.data.clone(),
        user: member.user.clone(),
        label: format!("quorate {}", member.name),
        fast,
        threads: plan.threads,
        bytes_per_second: plan.bytes_per_second,
        read_all: false,
        anew,
    };
    let taken = async {
        let connection = Connection::open(&member.server, ANSWER).await.map_err(lost)?;
        let (client, _driver) = connection.into_client();
        base::take(&job, client, &place.sites, &place.seal, progress).await
    };
    let taken = Work::Backup.does(&member.name, &place.sites, taken).await?;
    // A standby's backup leaves no record in the WAL that would make the primary upload it.
    request_refresh(&member.note).await;
    let summary = taken?;
    info!(
        cluster = member.cluster,
        id = summary.id,
        bytes = summary.data_bytes,
        new_bytes = summary.new_bytes,
        anew,
        "a base backup"
    );
    Ok(summary)
}

/// Waits until a new backup can be restored: the WAL up to its end is archived separately, a moment
/// later. Returns `false` on timeout.
///
/// # Errors
/// No repository responds.
pub async fn log_arrives(place: &Place, backup: &base::Summary) -> Result<bool, Error> {
    let begun = Instant::now();
    loop {
        let reach = place.available().reach().await?;
        let alone = std::slice::from_ref(backup);
        if reach.is_some_and(|reach| choose(alone, &reach, &Target::Latest).is_ok()) {
            return Ok(true);
        }
        if begun.elapsed() > LOG {
            return Ok(false);
        }
        sleep(LOG_AGAIN).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn work_is_told_while_it_lasts_and_a_lost_node_is_soon_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let sites = Sites::directory(dir.path()).unwrap();
        let others = async || Work::Backup.of_others("b", &sites).await.unwrap();
        let marks = async || sites.list("busy", "").await.unwrap();
        let hour_ago = due::name("lost", WallMillis(now().0 - 3_600_000));
        sites.create(&format!("busy/{hour_ago}"), "\n".into()).await.unwrap();
        assert_eq!(others().await, None);
        let work = async {
            let first = others().await.unwrap();
            // Markers use the wall clock, which is not paused.
            while now() <= first {}
            sleep(RENEW + RENEW / 2).await;
            assert!(others().await > Some(first) && marks().await.len() == 1);
        };
        Work::Backup.does("a", &sites, work).await.unwrap();
        assert_eq!(marks().await, []);
    }
}
