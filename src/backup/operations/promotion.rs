//! The first phase of promoting a standby cluster: a test start before it takes ownership of the
//! repositories.
//!
//! `hactl` has the agent stop the member's server, and starts PostgreSQL itself: as a standby, at
//! the member's address, with the settings that it will have as the primary, until it has replayed
//! all WAL. The data directory remains a standby's, so after a refusal the member resumes following.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_domain::spec::CollationVersions;
use quorate_domain::state::ClusterSpec;
use quorate_host::fs::File;
use quorate_postgres::data_dir::replay_plan::{ReplayFiles, ReplayLock};
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::{collations, connection};
use quorate_postgres::tools::controldata;
use quorate_types::Lsn;
use tokio::time::{Instant, sleep};

use super::recover::{self, RecoveryJob, RecoveryProgress};
use super::rehearsal_settings::{RehearsalSettings, raise_limits};
use super::replay_state::{ReplayProgress, ReplaySample};
use crate::repositories::OpenRepository;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for acquiring a request lock. Other processes hold it briefly when testing it.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a standby cluster member's PostgreSQL to stop, which includes writing a
/// restartpoint.
const STOP_TIMEOUT: Duration = Duration::from_secs(1800);
/// WAL replay counts as complete once it has found no more WAL for this long.
const END_OF_WAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Replay that neither advances nor fetches WAL for this long has failed.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Why a promotion could not finish.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("another promotion of this member is running")]
    Busy,
    #[error("the member's standby server did not stop within {} s", STOP_TIMEOUT.as_secs())]
    StillFollowing,
    #[error("could not lock the member: {0}")]
    Lock(#[from] io::Error),
    /// PostgreSQL did not start, or exited.
    #[error(transparent)]
    Recovery(#[from] recover::Error),
    /// The control file cannot be read.
    #[error(transparent)]
    Control(#[from] controldata::Error),
    /// PostgreSQL started for the promotion's test, but refuses connections.
    #[error("PostgreSQL does not accept connections with these settings: {0}")]
    Session(connection::Error),
    /// The WAL cannot be replayed.
    #[error("replay stopped at {replayed}, but the WAL ends at {end}: {reason}")]
    Incomplete {
        /// End of the replayed WAL.
        replayed: Lsn,
        /// End of the WAL in the repository.
        end: Lsn,
        /// Why replay stopped before the end of the WAL, as far as it is known.
        reason: String,
    },
}

async fn lock_within(
    files: &ReplayFiles,
    lock: ReplayLock,
    timeout: Duration,
) -> io::Result<Option<File>> {
    let started = Instant::now();
    loop {
        match files.try_lock(lock)? {
            None if started.elapsed() < timeout => sleep(POLL_INTERVAL).await,
            lock => return Ok(lock),
        }
    }
}

/// Keeps other processes from using the data directory of a standby cluster's member until dropped.
#[derive(Debug)]
pub struct FollowerPause {
    _locks: [File; 2],
}

impl FollowerPause {
    /// Asks the agent to stop the server, and waits until it has released the data directory.
    ///
    /// # Errors
    /// Another process has made the same request, or the server does not stop.
    pub async fn request(files: &ReplayFiles, request: ReplayLock) -> Result<Self, Error> {
        let request = lock_within(files, request, LOCK_TIMEOUT).await?.ok_or(Error::Busy)?;
        let data = lock_within(files, ReplayLock::Data, STOP_TIMEOUT).await?;
        let data = data.ok_or(Error::StillFollowing)?;
        files.revoke_start()?;
        Ok(Self { _locks: [request, data] })
    }
}

/// A test start of PostgreSQL that verifies that a promotion can complete.
#[derive(Debug)]
pub struct PromotionRehearsal<'a> {
    pub member: &'a quorate_config::MemberConfig,
    /// The member's state directory.
    pub state_dir: &'a Path,
    /// The configuration that the cluster will have.
    pub spec: &'a ClusterSpec,
    /// End of the WAL in the repository. It may lie inside a record.
    pub end: Lsn,
    /// The LSN that replay must reach before the promotion: the end of the demoted cluster's WAL,
    /// if its demotion token was given.
    pub required: Lsn,
    /// The collation libraries of the last primary.
    pub collation_versions: CollationVersions,
}

/// The description of a collation that differs from the primary's, if any.
pub type CollationResult = Result<Option<String>, connection::Error>;

/// The result of one test start.
enum TestStart {
    /// Replay has paused at this LSN.
    Paused(Lsn),
    Complete(CollationResult),
}

impl PromotionRehearsal<'_> {
    /// Replays all WAL, compares the collations, and stops the server again.
    ///
    /// # Errors
    /// PostgreSQL does not start with these settings, or does not reach the end.
    pub async fn run(
        &self,
        job: &RecoveryJob<'_>,
        repository: &OpenRepository,
        recovery: &RecoveryProgress,
    ) -> Result<CollationResult, Error> {
        let (member, state_dir) = (self.member, self.state_dir);
        let server = RehearsalSettings { member, state_dir, user: job.user };
        let required =
            async || controldata::read(job.binaries, job.user, job.data).await.map(|c| c.floor);
        let mut floor = required().await?;
        loop {
            let adjust = |spool: &Path, options: &mut Vec<(String, String)>| {
                server.adjust_options(spool, self.spec, &floor, options);
                server.write_files(spool, self.spec)
            };
            let watch = |spool: PathBuf| -> BoxFuture<'_, Result<TestStart, Error>> {
                Box::pin(
                    self.examine(SqlSession::new(server.target(spool), QUERY_TIMEOUT), recovery),
                )
            };
            let outcome =
                recover::run_standby(job, repository, recovery, &floor, &adjust, watch).await;
            // If the WAL needs higher limits, the server pauses (version 13 exits) and the control
            // file has them.
            if matches!(outcome, Ok(Ok(TestStart::Complete(_))))
                || !raise_limits(&mut floor, &required().await?)
            {
                return match outcome?? {
                    TestStart::Complete(collations) => Ok(collations),
                    TestStart::Paused(paused) => {
                        Err(self.incomplete(paused, "replay is paused".to_owned()))
                    }
                };
            }
        }
    }

    async fn examine(
        &self,
        mut session: SqlSession,
        recovery: &RecoveryProgress,
    ) -> Result<TestStart, Error> {
        if let Some(paused) = self.wait_for_end_of_wal(&mut session, recovery).await? {
            return Ok(TestStart::Paused(paused));
        }
        let found = async {
            let own = collations::library_versions(&mut session).await?;
            collations::standby_mismatch(&mut session, &own, &self.collation_versions).await
        };
        Ok(TestStart::Complete(found.await))
    }

    /// Waits until the standby has replayed all WAL. Returns the replay LSN if it pauses earlier.
    async fn wait_for_end_of_wal(
        &self,
        session: &mut SqlSession,
        recovery: &RecoveryProgress,
    ) -> Result<Option<Lsn>, Error> {
        let mut progress = ReplayProgress::new(Instant::now());
        let mut fetched = (0, Instant::now());
        loop {
            match ReplaySample::take(session).await {
                Ok(sample) if sample.paused => return Ok(Some(sample.replayed)),
                Ok(sample) => _ = progress.record(&sample, Instant::now()),
                // SQLSTATE classes 57 (operator intervention) and 40 (transaction rollback) include
                // recovery conflicts, so retry.
                Err(connection::Error::Server { code, .. })
                    if code.starts_with("57") || code.starts_with("40") => {}
                Err(error @ connection::Error::Server { .. }) => return Err(Error::Session(error)),
                Err(_) => {}
            }
            let replayed = progress.replayed;
            if replayed >= self.end {
                return Ok(None);
            }
            if let Some(reason) = recovery.take_error() {
                return Err(self.incomplete(replayed, reason));
            }
            let files = recovery.segments.load(Ordering::Relaxed);
            if files != fetched.0 {
                fetched = (files, Instant::now());
            }
            let is_waiting = progress.is_exhausted_for(END_OF_WAL_TIMEOUT, Instant::now())
                && ReplaySample::take(session)
                    .await
                    .is_ok_and(|now| now.waits_for_wal && now.replayed == replayed);
            if is_waiting && fetched.1.elapsed() >= END_OF_WAL_TIMEOUT {
                return match replayed >= self.required {
                    true => Ok(None),
                    false => {
                        Err(self.incomplete(replayed, "the next record is invalid".to_owned()))
                    }
                };
            }
            if progress.advanced_at.max(fetched.1).elapsed() > STALL_TIMEOUT {
                return Err(self.incomplete(replayed, "replay does not advance".to_owned()));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn incomplete(&self, replayed: Lsn, reason: String) -> Error {
        Error::Incomplete { replayed, end: self.end, reason }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn promotion_and_wal_fetching_are_mutually_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let files = ReplayFiles::in_dir(dir.path());
        let following = files.try_lock(ReplayLock::Data).unwrap().unwrap();
        files.permit_start().unwrap();
        let agent = async {
            while !files.is_locked(ReplayLock::Promotion) {
                sleep(POLL_INTERVAL).await;
            }
            drop(following);
        };
        let request = || FollowerPause::request(&files, ReplayLock::Promotion);
        let (pause, ()) = tokio::join!(request(), agent);
        assert!(pause.is_ok() && files.is_locked(ReplayLock::Data) && !files.may_start());
        assert!(matches!(request().await, Err(Error::Busy)));
        drop(pause);
        assert!(lock_within(&files, ReplayLock::Data, STOP_TIMEOUT).await.unwrap().is_some());
    }
}
