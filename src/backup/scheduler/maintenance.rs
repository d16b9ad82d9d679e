//! Background maintenance of the repositories: retention on the primary, and synchronization
//! between repositories on every member.

use quorate_types::Timeline;

use super::expirer::{Expirer, ExpirySchedule};
use super::repository_sync::RepositorySync;
use super::upgrade::UpgradeSync;
use super::{BackupMember, BackupPolicy, BackupScheduler, OpenRepository};
use crate::retention::RetentionRules;

/// One member's background tasks for retention and repository synchronization. Dropping it stops
/// them.
pub(super) struct Maintenance {
    /// The task that expires old backups, with the timeline that it was started for. Present only
    /// on the primary.
    expirer: Option<(Timeline, Expirer)>,
    /// Present only on the primary.
    upgrade_sync: Option<UpgradeSync>,
    repository_sync: RepositorySync,
    repository: OpenRepository,
}

impl Maintenance {
    pub(super) fn start(repository: OpenRepository) -> Self {
        let repository_sync = RepositorySync::start(repository.clone());
        Self { expirer: None, upgrade_sync: None, repository_sync, repository }
    }

    /// Starts applying retention, unless that already runs for this timeline.
    pub(super) fn start_retention(
        &mut self,
        policy: &BackupPolicy,
        timeline: Timeline,
        segment_bytes: u64,
        schedule: &mut Option<(Timeline, ExpirySchedule)>,
    ) {
        if self.expirer.as_ref().is_none_or(|(of, _)| *of != timeline) {
            let rules = RetentionRules {
                window_ms: u64::try_from(policy.window.as_millis()).unwrap_or(u64::MAX),
                counts: policy.retention_counts,
                current: Some(timeline),
                segment_bytes: Some(segment_bytes),
                ..RetentionRules::default()
            };
            schedule.take_if(|(of, _)| *of != timeline);
            let (_, due) =
                schedule.get_or_insert_with(|| (timeline, ExpirySchedule::after_promotion()));
            self.expirer =
                Some((timeline, Expirer::start(self.repository.clone(), rules, due.clone())));
        }
    }

    pub(super) fn start_upgrade_sync(&mut self, member: &BackupMember) {
        let start = || UpgradeSync::start(member.clone(), self.repository.clone());
        self.upgrade_sync.get_or_insert_with(start);
    }

    pub(super) fn stop_primary_tasks(&mut self) {
        (self.expirer, self.upgrade_sync) = (None, None);
    }
}

impl BackupScheduler {
    /// Passes this member's role to the maintenance tasks, and adds their results to the status.
    pub(super) fn poll_maintenance(&mut self, maintenance: &mut Maintenance, is_primary: bool) {
        let Maintenance { expirer, upgrade_sync, repository_sync, .. } = maintenance;
        if let Some(problem) = upgrade_sync.as_ref().and_then(UpgradeSync::problem) {
            self.report_problem(&problem);
        }
        if let Some((_, expirer)) = expirer {
            expirer.problem().iter().for_each(|problem| self.report_problem(problem));
            if expirer.take_removed() {
                self.survey.request();
            }
        }
        repository_sync.set_primary(is_primary);
        repository_sync.problems().iter().for_each(|problem| self.report_problem(problem));
        self.status.coverage.incomplete = repository_sync.incomplete();
    }

    /// Adds the failures and warnings of the repositories to the status.
    pub(super) fn report_repository_health(&mut self, repository: &OpenRepository) {
        self.status.coverage.sites_away = 0;
        for health in repository.repositories.health() {
            if let Some(reason) = health.failure {
                self.status.coverage.sites_away += 1;
                self.report_problem(&format!("{}: {reason}", health.address));
            }
        }
        repository.repositories.warnings().iter().for_each(|warning| self.report_problem(warning));
    }
}
