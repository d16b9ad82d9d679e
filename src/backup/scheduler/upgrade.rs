//! The scheduler's steps after a major version upgrade or its reversal: it changes to the other
//! system identifier, archives the last WAL of the old version, and stores the package.

use std::convert::Infallible;
use std::time::Duration;

use quorate_config::unarchived_wal_marker;
use quorate_domain::state::backup::BackupCoverage;
use quorate_host::{atomic_file, fs};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::{BackupMember, BackupScheduler, OpenRepository, RETRY_BACKOFF_MAX};
use crate::Error;
use crate::base::BackupList;
use crate::member::upgrades::KnownUpgrades;
use crate::test_restore::Verification;
use crate::upgrade::{UpgradeRecord, package};
use crate::wal::{self, TimelineLsn, WalSource, WalUploader};

/// Longest wait for the control plane to confirm the server's system identifier.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);
const CONFIRMATION_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which the primary looks for new upgrades and keys, which costs no request.
const CHANGE_POLL_INTERVAL: Duration = Duration::from_secs(2);

impl BackupScheduler {
    /// Makes `system` the identifier whose backups are managed, and forgets all about another one.
    pub(super) async fn select_system(&mut self, system: &str) -> Result<(), Error> {
        if self.system.as_deref() == Some(system) {
            return Ok(());
        }
        if let Some(former) = self.system.replace(system.to_owned()) {
            info!(cluster = self.member.cluster, former, system, "the system identifier changed");
            self.backup.take().inspect(|backup| backup.abort());
            (self.records, self.tablespaces, self.backup_needed_since) = (None, None, None);
            (self.backup_failure, self.verification) = (None, Verification::default());
            self.backed_up_tablespaces.clear();
            self.survey_problems.clear();
            // The archived LSN stays: the agent keeps the old WAL until it is on a later timeline.
            let refresh_token = self.status.coverage.refresh_token;
            self.status.coverage = BackupCoverage { refresh_token, ..BackupCoverage::default() };
            self.write_status().await;
        }
        let started = Instant::now();
        while self.member.known_upgrades().await?.is_outdated(system)
            && started.elapsed() < CONFIRMATION_TIMEOUT
        {
            sleep(CONFIRMATION_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Archives the WAL from before the upgrade that created the repository's system, unless this
    /// member has already seen later WAL in the repositories. Returns the task that repeats what has
    /// failed, now or earlier.
    pub(super) async fn archive_old_wal(
        &mut self,
        repository: &OpenRepository,
        source: &WalSource,
    ) -> Result<JoinSet<()>, Error> {
        let known = self.member.known_upgrades().await?;
        let origin = known.origin(repository.repositories.system());
        self.is_upgraded = origin.is_some();
        let reusable = known.reusable_origin(repository.repositories.system());
        self.reused_system = reusable.map(|upgrade| upgrade.old_system.clone());
        let seen = self.status.log_until;
        let is_pending = |upgrade: &&UpgradeRecord| {
            seen.is_none_or(|(timeline, _)| timeline <= upgrade.timeline)
        };
        if let Some(upgrade) = origin.filter(is_pending) {
            let is_archived =
                match upload_old_wal(&self.member, repository, source, upgrade, seen).await {
                    // An unreadable file must not stop the archiving of new WAL.
                    Err(
                        error @ (Error::Refused(_)
                        | Error::Damaged { .. }
                        | Error::Conflict { .. }
                        | Error::ForeignTimeline(_)),
                    ) => {
                        warn!(%error, "could not archive the last WAL from before the upgrade");
                        false
                    }
                    result => result?,
                };
            let marker = unarchived_wal_marker(&self.member.status_file, upgrade.operation);
            if !is_archived && !fs::nonblocking::exists(&marker).await.unwrap_or(false) {
                let write = self.member.blocking(move |_| atomic_file::write(&marker, "", 0o600));
                let refuse =
                    |error| Error::Refused(format!("could not record unarchived WAL: {error}"));
                write.await?.map_err(refuse)?;
            }
        }
        let mut retries = JoinSet::new();
        for upgrade in known.all() {
            let (member, repository) = (self.member.clone(), repository.clone());
            retries.spawn(retry_old_wal(member, repository, source.clone(), upgrade.clone()));
        }
        Ok(retries)
    }
}

/// Uploads the WAL from before an upgrade for as long as its marker makes the agent keep it.
async fn retry_old_wal(
    member: BackupMember,
    repository: OpenRepository,
    source: WalSource,
    upgrade: UpgradeRecord,
) {
    let marker = unarchived_wal_marker(&member.status_file, upgrade.operation);
    while fs::nonblocking::exists(&marker).await.unwrap_or(true) {
        match upload_old_wal(&member, &repository, &source, &upgrade, None).await {
            Ok(true) => _ = fs::nonblocking::remove_file(&marker).await,
            Ok(false) => {}
            Err(error) => warn!(%error, "could not archive the last WAL from before the upgrade"),
        }
        sleep(RETRY_BACKOFF_MAX).await;
    }
}

/// Returns whether the archive has all the WAL that the member has kept from before `upgrade`.
async fn upload_old_wal(
    member: &BackupMember,
    repository: &OpenRepository,
    source: &WalSource,
    upgrade: &UpgradeRecord,
    seen: Option<TimelineLsn>,
) -> Result<bool, Error> {
    let wal = member.upgrade_paths(upgrade.operation).await?.old_dir().join("pg_wal");
    // A member that was re-cloned has no old data.
    if !fs::nonblocking::exists(&wal).await.unwrap_or(true) {
        return Ok(true);
    }
    let source = &WalSource { wal, ..source.clone() };
    let old = repository.skip_unreachable().for_system(&upgrade.old_system);
    if old.repositories.folders("").await?.is_empty() {
        // An unreachable repository may be the only one with the old backups.
        let all = repository.repositories.quorum_only(false).for_system(&upgrade.old_system);
        return Ok(all.folders("").await.is_ok_and(|folders| folders.is_empty()));
    }
    let (timeline, end) = (upgrade.timeline, upgrade.old_wal_end(source.segment_bytes));
    let (repositories, cipher) = (old.repositories.clone(), old.cipher.clone());
    let mut uploader =
        WalUploader::start(repositories, cipher, source.clone(), timeline, end).await?;
    while uploader.archived_lsn() < end {
        uploader.upload_next(end).await?;
    }
    let (to, end) = ((&old.repositories, &old.cipher), (timeline, end));
    wal::backfill_wal(to, source, Some(end), seen, end).await
}

/// The primary's background task that keeps the records, the package and the keys of all the
/// cluster's system identifiers in the repositories. Dropping it stops the task.
pub(super) struct UpgradeSync {
    problem: watch::Receiver<Option<String>>,
    _task: JoinSet<Infallible>,
}

impl UpgradeSync {
    pub(super) fn start(member: BackupMember, repository: OpenRepository) -> Self {
        let ((report, problem), mut task) = (watch::channel(None), JoinSet::new());
        task.spawn(async move {
            let mut synced = None;
            loop {
                let known = member.known_upgrades().await.unwrap_or_default();
                let wanted = (known, repository.keys.required_objects());
                if synced.as_ref() != Some(&wanted) {
                    if let Err(error) = sync(&member, &repository, &wanted.0).await {
                        // Unreachable repositories are reported by their health.
                        let is_reported = matches!(error, Error::Repository { .. });
                        let text = format!("could not back up the major version upgrade: {error}");
                        report.send_replace((!is_reported).then_some(text));
                        sleep(RETRY_BACKOFF_MAX).await;
                        continue;
                    }
                    report.send_replace(None);
                    synced = Some(wanted);
                }
                sleep(CHANGE_POLL_INTERVAL).await;
            }
        });
        Self { problem, _task: task }
    }

    pub(super) fn problem(&self) -> Option<String> {
        self.problem.borrow().clone()
    }
}

async fn sync(
    member: &BackupMember,
    repository: &OpenRepository,
    known: &KnownUpgrades,
) -> Result<(), Error> {
    let repository = &repository.skip_unreachable();
    let system = repository.repositories.system();
    for upgrade in known.involving(system).cloned().collect::<Vec<_>>() {
        upgrade.store(repository).await?;
    }
    let chain = repository.upgrades().await?;
    for other in chain.systems() {
        let repositories = repository.repositories.for_system(other);
        // The data of a reverted upgrade may never have been backed up.
        if other != system && !repositories.folders("").await?.is_empty() {
            repositories.share_keys().await?;
        }
    }
    // Only the control plane that ran the upgrade has the package.
    let Some(upgrade) = chain.origin(system).and(known.origin(system)) else { return Ok(()) };
    let file = member.upgrade_paths(upgrade.operation).await?.package_file();
    if !fs::nonblocking::exists(&file).await.unwrap_or(true)
        || package::is_stored(&repository.repositories, upgrade).await?
    {
        return Ok(());
    }
    // The package expires with the last backup that it could convert.
    let old = repository.for_system(&upgrade.old_system);
    if BackupList::read(&old.repositories, &old.cipher).await?.readable.is_empty() {
        return Ok(());
    }
    package::upload(repository, upgrade, &file, &member.user).await
}
