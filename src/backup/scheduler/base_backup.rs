//! Takes a scheduled or manual base backup, and maintains the work markers that keep members from
//! duplicating work.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use quorate_postgres::sql::connection::{self, Connection};
use quorate_types::WallMillis;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::{BackupMember, BackupPolicy, OpenRepository, QUERY_TIMEOUT, request_refresh, turns};
use crate::base::{self, BackupList, Progress};
use crate::restore::{RecoveryTarget, select_backup};
use crate::upgrade::shared_packs;
use crate::wal::now;
use crate::{Error, Repositories};

/// Timeout and poll interval of the wait for a new backup's WAL.
const WAL_WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const WAL_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a running backup or test restore renews the repository marker that announces
/// it to other members.
const MARKER_RENEW_INTERVAL: Duration = Duration::from_secs(300);
/// Age at which the repository marker of a running backup or test restore is considered left behind
/// by a killed process. It allows for 15 minutes of clock skew.
const MARKER_TTL: Duration = Duration::from_secs(25 * 60);

/// A job that only one member needs to run at a time. A marker in the repositories announces it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkKind {
    Backup,
    TestRestore,
}

impl WorkKind {
    fn folder(self) -> &'static str {
        match self {
            Self::Backup => "busy",
            Self::TestRestore => "trying",
        }
    }

    /// Runs `work`, and keeps a marker in the repositories while it lasts.
    ///
    /// # Errors
    /// The marker cannot be written. The work is not started then.
    pub async fn run_with_marker<T>(
        self,
        member: &str,
        repositories: &Repositories,
        work: impl Future<Output = T>,
    ) -> Result<T, Error> {
        self.write_marker(member, repositories).await?;
        let done = tokio::select! {
            done = work => done,
            never = self.renew_marker(member, repositories) => match never {},
        };
        crate::trim_memory();
        self.remove_markers(member, repositories, None).await;
        Ok(done)
    }

    async fn renew_marker(self, member: &str, repositories: &Repositories) -> Infallible {
        loop {
            sleep(MARKER_RENEW_INTERVAL).await;
            match self.write_marker(member, repositories).await {
                Ok(name) => self.remove_markers(member, repositories, Some(&name)).await,
                Err(error) => {
                    warn!(%error, "could not renew the in-progress marker; another member may start the same \
                     job")
                }
            }
        }
    }

    async fn write_marker(
        self,
        member: &str,
        repositories: &Repositories,
    ) -> Result<String, Error> {
        let name = format!("{}/{}", self.folder(), turns::marker_name(member, now()));
        repositories.create(&name, bytes::Bytes::from_static(b"\n")).await.map(|()| name)
    }

    /// Removes this member's work-in-progress markers from the repositories except `retained`, and
    /// all stale markers.
    async fn remove_markers(
        self,
        member: &str,
        repositories: &Repositories,
        retained: Option<&str>,
    ) {
        let repositories = repositories.skip_unreachable();
        let markers = repositories.list(self.folder(), "").await.unwrap_or_default().into_iter();
        let should_remove = |name: &String| {
            let is_obsolete = |(owner, at)| owner == member || is_stale(at);
            Some(name.as_str()) != retained && turns::parse_marker(name).is_some_and(is_obsolete)
        };
        let markers: Vec<_> = markers.map(|object| object.name).filter(should_remove).collect();
        if let Err(error) = repositories.remove(&markers).await {
            warn!(%error, "could not remove an in-progress marker; the next job may be delayed by a few \
                 minutes");
        }
    }

    /// Returns the time of the newest valid repository marker by which another member announces a
    /// running job.
    pub(super) async fn other_member_marker(
        self,
        member: &str,
        repositories: &Repositories,
    ) -> Result<Option<WallMillis>, Error> {
        let markers = repositories.skip_unreachable().list(self.folder(), "").await?;
        let markers = markers.iter().filter_map(|object| turns::parse_marker(&object.name));
        Ok(markers.filter(|(owner, at)| *owner != member && !is_stale(*at)).map(|(_, at)| at).max())
    }
}

fn is_stale(mark: WallMillis) -> bool {
    Duration::from_millis(now().0.saturating_sub(mark.0)) > MARKER_TTL
}

/// Takes a base backup of a member now.
///
/// # Errors
/// No backup was created. The next attempt resumes where this one stopped.
pub async fn take_base_backup(
    member: &BackupMember,
    repository: &OpenRepository,
    policy: &BackupPolicy,
    fast: bool,
    progress: &Arc<Progress>,
) -> Result<base::BackupSummary, base::Error> {
    let server_error = |error: connection::Error| base::Error::Server(error.to_string());
    // A backup only reads to find what it can reuse, so it need not wait for a repository that is
    // down.
    let repository = &repository.skip_unreachable();
    let backups = BackupList::read(&repository.repositories, &repository.cipher).await?;
    let job = base::BackupJob {
        data: member.data.clone(),
        user: member.user.clone(),
        label: format!("quorate {}", member.name),
        fast,
        threads: policy.threads,
        bytes_per_second: policy.bytes_per_second,
        read_all: false,
        predecessor: match backups.newest() {
            None => shared_packs::predecessor(member, repository).await?,
            Some(_) => None,
        },
    };
    let taken = async {
        let connection =
            Connection::open(&member.server, QUERY_TIMEOUT).await.map_err(server_error)?;
        // The server may have been upgraded since the repositories were opened.
        let query = "SELECT system_identifier::text AS system FROM pg_control_system()";
        let rows = connection.query(query, QUERY_TIMEOUT).await.map_err(server_error)?;
        let system = rows.first().and_then(|row| row.text("system").ok()).unwrap_or_default();
        let opened = repository.repositories.system();
        if opened.parse::<u64>().is_ok() && opened != system {
            let reason = format!("the system identifier has changed from {opened} to {system}");
            return Err(base::Error::Server(reason));
        }
        let (client, _driver) = connection.into_client();
        base::take_backup(&job, client, &repository.repositories, &repository.cipher, progress)
            .await
    };
    let taken =
        WorkKind::Backup.run_with_marker(&member.name, &repository.repositories, taken).await?;
    // A standby's backup leaves no record in the WAL that would make the primary upload it.
    request_refresh(&member.status_file).await;
    let summary = taken?;
    info!(
        cluster = member.cluster,
        id = summary.id,
        bytes = summary.data_bytes,
        new_bytes = summary.new_bytes,
        "base backup completed"
    );
    Ok(summary)
}

/// Waits until a new backup can be restored: the WAL up to its end is archived separately, a moment
/// later. Returns `false` on timeout.
///
/// # Errors
/// No repository responds.
pub async fn wait_for_backup_wal(
    repository: &OpenRepository,
    backup: &base::BackupSummary,
) -> Result<bool, Error> {
    let started = Instant::now();
    loop {
        let wal_range = repository.skip_unreachable().latest_wal_range().await?;
        let alone = std::slice::from_ref(backup);
        if wal_range.is_some_and(|wal_range| {
            select_backup(alone, &wal_range, &RecoveryTarget::Latest).is_ok()
        }) {
            return Ok(true);
        }
        if started.elapsed() > WAL_WAIT_TIMEOUT {
            return Ok(false);
        }
        sleep(WAL_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn marker_is_renewed_during_work_and_stale_markers_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let repositories = Repositories::directory(dir.path()).unwrap();
        let others =
            async || WorkKind::Backup.other_member_marker("b", &repositories).await.unwrap();
        let markers = async || repositories.list("busy", "").await.unwrap();
        let hour_ago = turns::marker_name("lost", WallMillis(now().0 - 3_600_000));
        repositories.create(&format!("busy/{hour_ago}"), "\n".into()).await.unwrap();
        assert_eq!(others().await, None);
        let work = async {
            let first = others().await.unwrap();
            // Markers use the wall clock, which is not paused.
            while now() <= first {}
            sleep(MARKER_RENEW_INTERVAL + MARKER_RENEW_INTERVAL / 2).await;
            assert!(others().await > Some(first) && markers().await.len() == 1);
        };
        WorkKind::Backup.run_with_marker("a", &repositories, work).await.unwrap();
        assert_eq!(markers().await, []);
    }
}
