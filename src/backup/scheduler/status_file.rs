//! The status file, through which the agent learns the state of the backups and which WAL
//! PostgreSQL must retain because it is not archived yet.

use std::time::Duration;

use quorate_domain::state::backup::{BackupCoverage, BackupStatus};
use quorate_host::atomic_file;
use tracing::warn;

use super::{BackupMember, BackupPolicy, BackupScheduler};

/// Interval at which the status file is rewritten when only the archived-until time has changed, as
/// on an idle cluster.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the status that a new process starts with.
pub(super) async fn initial_status(member: &BackupMember, policy: &BackupPolicy) -> BackupStatus {
    // WAL that the previous process had not archived must be retained, even while no repository can
    // say where archiving stopped.
    let path = member.status_file.clone();
    let before = tokio::task::spawn_blocking(move || atomic_file::read(&path).ok().flatten()).await;
    let before = before.ok().flatten().and_then(|text| serde_json::from_str(&text).ok());
    let BackupStatus { log_wanted, log_until, coverage, .. } = before.unwrap_or_default();
    let refresh_token = coverage.refresh_token.or(Some(0));
    BackupStatus {
        log_wanted,
        log_until,
        log_bytes_max: policy.wal_bytes_max,
        coverage: BackupCoverage { refresh_token, ..BackupCoverage::default() },
        ..BackupStatus::default()
    }
}

impl BackupScheduler {
    pub(super) fn report_problem(&mut self, problem: &str) {
        if !self.status.problems.iter().any(|known| known == problem) {
            self.status.problems.push(problem.to_owned());
        }
    }

    /// Writes the status file for the agent if the status has changed. A failure is retried at the
    /// next tick.
    pub(super) async fn write_status(&mut self) {
        if self.written_status.as_ref().is_some_and(|old| !needs_status_write(old, &self.status)) {
            return;
        }
        if self.written_status.as_ref().map(|old| &old.problems) != Some(&self.status.problems) {
            for problem in &self.status.problems {
                warn!(cluster = self.member.cluster, problem, "backups");
            }
        }
        let (path, status) = (self.member.status_file.clone(), self.status.clone());
        let write = move || {
            let text = serde_json::to_string(&status).unwrap_or_default();
            atomic_file::write(&path, &text, 0o600)
        };
        match tokio::task::spawn_blocking(write).await {
            Ok(Ok(())) => self.written_status = Some(self.status.clone()),
            Ok(Err(error)) => {
                warn!(%error, file = %self.member.status_file.display(), "could not write the backup status file")
            }
            Err(_) => {}
        }
    }
}

/// Checks whether the status file must be rewritten. A change of the archived-until time alone
/// counts only at intervals.
fn needs_status_write(old: &BackupStatus, new: &BackupStatus) -> bool {
    let until = |status: &BackupStatus| status.coverage.until.unwrap_or_default().0;
    let coverage = BackupCoverage { until: old.coverage.until, ..new.coverage.clone() };
    let later = u128::from(until(new).saturating_sub(until(old)));
    later >= STATUS_INTERVAL.as_millis() || BackupStatus { coverage, ..new.clone() } != *old
}
