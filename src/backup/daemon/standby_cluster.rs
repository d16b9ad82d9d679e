//! Supplies a member of a standby cluster with data and WAL from the backup repositories.
//!
//! The agent runs the server, as this module's `ReplayPlan` says. Before each start, the data is
//! compared with the repositories, and restored or upgraded if necessary.

mod monitor;
mod role;
mod upgrade;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_domain::state::backup::{BackupCoverage, BackupStatus, BaseBackupInfo};
use quorate_host::atomic_file;
use quorate_postgres::data_dir::replay_plan::{FALLBACK_STEPS, ReplayFiles, ReplayLock};
use quorate_postgres::data_dir::standalone;
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::tools::controldata::{self, ControlData, DataDirectory};
use quorate_postgres::wal::timeline_history;
use quorate_postgres::wal::wal_truncate::truncate_ancestors;
use quorate_types::lock::MutexExt as _;
use quorate_types::{SystemId, WallMillis};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use self::monitor::{ArchiveEnd, ReplayEnd, StandbyMonitor};
pub(super) use self::role::on_remote_promotion;
use self::upgrade::{LINK_OPERATION, SourceVersion};
use crate::Repositories;
use crate::base::{BackupList, BackupSummary};
use crate::member::BackupMember;
use crate::operations::configuration::CurrentSpec;
use crate::operations::local_data::belongs_to_lineage;
use crate::operations::promotion::FollowerPause;
use crate::operations::recover::{self, RecoveryJob, RecoveryProgress};
use crate::operations::{conversion, fetch, spool, work_dir};
use crate::repositories::OpenRepository;
use crate::restore::{
    RecoveryTarget, RestoreJob, restore_member, select_backup, select_backup_in_ranges, server_in,
};
use crate::wal::{WalFetcher, WalRange, now};

/// Interval between checks whether the server has stopped, or the data is available.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between checks with the control plane that the cluster is still a standby cluster.
const CONTROL_POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Timeout for requests to PostgreSQL and to the control plane.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum backoff between failed attempts to follow the primary cluster. Each attempt reads the
/// backup repository.
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Number of failed PostgreSQL starts after which the member's data is restored from a backup
/// again.
const FAILURES_MAX: u32 = 2;

/// A member of a standby cluster.
pub(super) struct StandbyClusterTask {
    pub(super) member: BackupMember,
    pub(super) settings: quorate_config::MemberConfig,
    /// The data directories of all members of this node.
    pub(super) data_dirs: Vec<PathBuf>,
    pub(super) threads: usize,
    pub(super) repositories: Repositories,
    /// File with the exported encryption key. It is read on each attempt, so a new key needs no
    /// restart.
    pub(super) key_file: Option<PathBuf>,
    pub(super) files: ReplayFiles,
    /// The shortest time between two polls of the repository.
    pub(super) archive_interval: Duration,
    /// Control plane endpoints.
    pub(super) endpoints: Vec<String>,
    /// Whether the local cluster is a standby cluster, by the control plane's last response.
    pub(super) is_standby: watch::Sender<bool>,
    pub(super) state: FollowerState,
}

/// State of a standby cluster member that persists across its attempts to follow the primary
/// cluster.
#[derive(Default)]
pub(super) struct FollowerState {
    /// Whether the control plane tracks the primary cluster as its source, for planned switchovers.
    has_source: AtomicBool,
    /// Whether the running server must stop, so that its data can be compared with the repositories.
    needs_inspection: AtomicBool,
    failures: AtomicU32,
    link_attempts: AtomicU32,
    /// The cluster configuration as stored in the local control plane, as opposed to the copy in
    /// the backup repository.
    configuration: Mutex<Option<CurrentSpec>>,
    /// Number of consecutive starts after which PostgreSQL never responded.
    failed_starts: AtomicUsize,
}

/// The primary cluster to follow, and the WAL and backups that its repository has.
struct PrimaryCluster {
    repository: OpenRepository,
    /// Name of the control plane that is allowed to write to the backup repository, or empty if
    /// there is none.
    owner: String,
    wal_range: WalRange,
    window: (WallMillis, WallMillis),
    base: Option<BaseBackupInfo>,
    backups: Vec<BackupSummary>,
}

impl PrimaryCluster {
    /// Returns the recovery window of the primary cluster's backups for a status report. The local
    /// server's state is not filled in.
    fn coverage(&self, leader: &str) -> BackupCoverage {
        BackupCoverage {
            looked: now(),
            from: Some(self.window.0),
            until: Some(self.window.1),
            base: self.base,
            follows: Some(leader.to_owned()),
            ..BackupCoverage::default()
        }
    }

    fn archive_end(&self) -> ArchiveEnd {
        let backup_time = self.base.map_or(self.window.0, |base| base.ended);
        ArchiveEnd { lsn: self.wal_range.to, time: self.window.1, backup_time }
    }
}

/// Supplies the member whenever its cluster is a standby cluster.
pub(super) async fn run(follower: Arc<StandbyClusterTask>) {
    tokio::join!(follower.watch_role(), follower.follow_with_retries());
}

fn error_text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

impl StandbyClusterTask {
    async fn follow_with_retries(&self) {
        let (member, mut backoff) = (&self.member, CONTROL_POLL_INTERVAL);
        let mut is_standby = self.is_standby.subscribe();
        loop {
            if !self.is_standby() {
                if let Err(error) = self.files.remove_plan() {
                    warn!(%error, "could not remove the replay plan");
                }
                self.state.needs_inspection.store(false, Ordering::Relaxed);
                drop(is_standby.wait_for(|is_standby| *is_standby).await);
            }
            let started = Instant::now();
            let attempt = Box::pin(self.follow()).await;
            if attempt.is_ok() || started.elapsed() > RETRY_BACKOFF_MAX {
                backoff = CONTROL_POLL_INTERVAL;
            }
            let Err(reason) = attempt else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            let (cluster, member) = (&member.cluster, &member.name);
            warn!(cluster, member, reason, "could not follow the primary cluster");
            self.write_status(BackupStatus { problems: vec![reason], ..BackupStatus::default() })
                .await;
            backoff = (backoff + backoff / 4).min(RETRY_BACKOFF_MAX);
            sleep(backoff).await;
        }
    }

    fn is_standby(&self) -> bool {
        *self.is_standby.borrow()
    }

    /// Whether the member should replay: no promotion is running or has completed.
    fn is_wanted(&self) -> bool {
        self.is_standby() && !self.files.is_locked(ReplayLock::Promotion)
    }

    fn has_server(&self) -> bool {
        server_in(&self.settings.data_dir).is_some()
    }

    fn local_configuration(&self) -> Option<CurrentSpec> {
        self.state.configuration.lock_unpoisoned().clone()
    }

    /// Returns the control plane that the member follows, given the owner of the repositories. A
    /// cluster that a switchover has demoted owns them until the other one takes them over.
    fn leader(&self, owner: String) -> String {
        let is_demoted = self.state.has_source.load(Ordering::Relaxed);
        if is_demoted && owner == self.member.control_plane { String::new() } else { owner }
    }

    async fn write_status(&self, status: BackupStatus) {
        // After a promotion, the file is the scheduler's.
        if !self.is_standby() {
            return;
        }
        let path = self.member.status_file.clone();
        let write = move || {
            let text = serde_json::to_string(&status).unwrap_or_default();
            atomic_file::write(&path, &text, 0o600)
        };
        if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
            warn!(%error, file = %self.member.status_file.display(), "could not write the backup status file");
        }
    }

    async fn follow(&self) -> Result<(), String> {
        if !self.is_wanted() || self.local_configuration().is_none() {
            return Ok(());
        }
        // A server that is already running keeps its clients, unless it proves unable to continue.
        let mut pause = None;
        if self.state.needs_inspection.swap(false, Ordering::Relaxed) || !self.has_server() {
            let request = async {
                let pause = FollowerPause::request(&self.files, ReplayLock::Inspection).await;
                while pause.is_ok() && self.has_server() {
                    sleep(POLL_INTERVAL).await;
                }
                pause
            };
            let unwanted = async {
                while self.is_wanted() {
                    sleep(POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                requested = request => pause = Some(requested.map_err(error_text)?),
                () = unwanted => return Ok(()),
            }
            if !self.confirm_standby().await? {
                return Ok(());
            }
        }
        let user = OsUser::resolve(self.settings.run_as.as_deref()).map_err(error_text)?;
        let Some((primary, upgrade_problem)) = self.prepare_data(&user, pause.is_some()).await?
        else {
            drop(pause);
            sleep(CONTROL_POLL_INTERVAL).await;
            return Ok(());
        };
        let end = self.supply_wal(&primary, upgrade_problem, &user, pause).await?;
        let ReplayEnd::Exited { has_responded } = end else {
            let needs_inspection = end == ReplayEnd::Inspect;
            self.state.needs_inspection.store(needs_inspection, Ordering::Relaxed);
            self.state.failures.store(0, Ordering::Relaxed);
            self.state.failed_starts.store(0, Ordering::Relaxed);
            return Ok(());
        };
        if has_responded {
            self.state.failed_starts.store(0, Ordering::Relaxed);
        }
        if has_responded
            || self.state.failed_starts.fetch_add(1, Ordering::Relaxed) >= FALLBACK_STEPS
        {
            self.state.failures.fetch_add(1, Ordering::Relaxed);
        }
        Err(format!("PostgreSQL exited; see the server log in {}", self.settings.log_dir.display()))
    }

    /// Finds the primary cluster, and why the member cannot follow its upgrade. If the server
    /// `is_stopped`, also brings the data to a state from which the archived WAL continues. Returns
    /// `None` if there is nothing to replay now.
    async fn prepare_data(
        &self,
        user: &OsUser,
        is_stopped: bool,
    ) -> Result<Option<(PrimaryCluster, Option<String>)>, String> {
        if is_stopped {
            let cleaned = conversion::clean_up(&self.settings.data_dir, LINK_OPERATION, user);
            cleaned.await.map_err(error_text)?;
        }
        let (mut found, mut upgrade_problem) = (self.inspect_data(user).await?, None);
        let own_system = found.as_ref().map(|(_, control)| control.system_id);
        let mut system = match own_system {
            Some(system) => system.to_string(),
            None => self.initial_system().await?,
        };
        match self.source_version(&system, user).await? {
            SourceVersion::Blocked(problem) => upgrade_problem = Some(problem),
            SourceVersion::Same => {}
            _ if !is_stopped => {}
            SourceVersion::Linkable(upgrade) => {
                self.detach_source(&system).await?;
                if let Some((_, control)) = &found
                    && self.link_upgrade(&upgrade, control, user).await?
                {
                    return Ok(None);
                }
            }
            SourceVersion::Changed(current) => {
                self.detach_source(&system).await?;
                (system, found) = (current, None);
            }
        }
        let reachable = self.repositories.skip_unreachable();
        let primary = match self.find_primary_cluster(&reachable, &system).await {
            Ok(Some(primary)) => primary,
            // Without a problem, the cluster was promoted here and is about to be adopted.
            Ok(None) => {
                self.state.needs_inspection.store(true, Ordering::Relaxed);
                return upgrade_problem.map_or(Ok(None), Err);
            }
            Err(reason) => return Err(upgrade_problem.unwrap_or(reason)),
        };
        let continues = |primary: &PrimaryCluster| {
            found.as_ref().is_some_and(|(binaries, control)| {
                self.can_continue_replay(binaries, control, &primary.wal_range)
            })
        };
        if is_stopped && !continues(&primary) {
            // This data may be the last copy of WAL that only an unreachable repository had. All
            // repositories must respond before it is overwritten.
            if found.is_some() {
                let from_all = self.find_primary_cluster(&self.repositories, &system).await?;
                if from_all.as_ref().is_none_or(continues) {
                    return Ok(None);
                }
                if primary.owner.is_empty() && self.state.has_source.load(Ordering::Relaxed) {
                    return Err("this member must be restored, but may have WAL that is not \
                                archived; it waits until a cluster is promoted"
                        .to_owned());
                }
            }
            if !self.is_standby() {
                return Ok(None);
            }
            let coverage = primary.coverage(&primary.owner);
            self.write_status(BackupStatus { coverage, ..BackupStatus::default() }).await;
            self.restore_newest_backup(&primary, user, own_system).await?;
        }
        Ok(Some((primary, upgrade_problem)))
    }

    /// Serves the WAL of the primary cluster's newest timeline. With a `pause`, the agent starts the
    /// server first.
    async fn supply_wal(
        &self,
        primary: &PrimaryCluster,
        upgrade_problem: Option<String>,
        user: &OsUser,
        pause: Option<FollowerPause>,
    ) -> Result<ReplayEnd, String> {
        let (binaries, control) =
            self.inspect_data(user).await?.ok_or("the data directory is missing or empty")?;
        let (data, timeline) = (&self.settings.data_dir, primary.wal_range.timeline());
        let (program, segment_bytes) = (std::env::current_exe(), control.segment_bytes);
        let job = RecoveryJob {
            data,
            others: &[],
            target: RecoveryTarget::Latest,
            inclusive: true,
            cut: None,
            timeline,
            segment_bytes,
            binaries: &binaries,
            user,
            program: &program.map_err(error_text)?,
        };
        let (spool, OpenRepository { repositories, cipher, .. }) =
            (spool::path_for(data), primary.repository.clone());
        let fetcher = WalFetcher::new(repositories, cipher, timeline, segment_bytes, spool.clone());
        let fetcher = fetcher.await.map_err(error_text)?;
        if !self.is_wanted() {
            return Ok(ReplayEnd::Reread);
        }
        let _lock = spool::acquire(user, &spool).await.map_err(error_text)?;
        let listener = recover::listen(user, &spool).map_err(error_text)?;
        if pause.is_some() {
            let truncate =
                || truncate_ancestors(&data.join("pg_wal"), fetcher.history(), segment_bytes);
            user.run_as(truncate).map_err(error_text)?.map_err(error_text)?;
            spool::clear_stale_lock_file(user, data).map_err(error_text)?;
            standalone::detach(data, user, None).map_err(error_text)?;
        }
        let (cluster, control_plane) = (&self.member.cluster, &primary.owner);
        info!(cluster, member = self.member.name, control_plane, %timeline, "replaying WAL from the primary cluster");
        let recovery = RecoveryProgress::for_member();
        let monitor = StandbyMonitor {
            follower: self,
            primary,
            job: &job,
            timeline_start: fetcher.history().start(),
            recovery: &recovery,
            control: &control,
            is_inspected: pause.is_some(),
        };
        let end = tokio::select! {
            end = monitor.run(&spool, upgrade_problem, pause) => end,
            failed = fetch::serve_member(listener, fetcher, &job, &recovery) => {
                failed.map(|()| ReplayEnd::Reread).map_err(error_text)
            }
        };
        self.files.revoke_start().map_err(error_text)?;
        // The next attempt empties what a canceled download may still write.
        _ = work_dir::remove(user, &spool);
        // Neither a shutdown nor WAL that requires higher limits says anything about the data.
        if let Ok(ReplayEnd::Exited { has_responded }) = end
            && let Some((_, after)) = self.inspect_data(user).await?
            && ((has_responded && after.state.is_clean())
                || after.floor.iter().any(|(name, limit)| Some(limit) > control.floor.get(name)))
        {
            return Ok(ReplayEnd::Inspect);
        }
        end
    }

    /// Returns the PostgreSQL binaries that match the data directory, and its `pg_control` data;
    /// `None` if there is no data.
    async fn inspect_data(&self, user: &OsUser) -> Result<Option<(Binaries, ControlData)>, String> {
        let data = &self.settings.data_dir;
        if !data.join("global/pg_control").exists() {
            return Ok(None);
        }
        let major = quorate_postgres::process::binaries::data_major_version(data);
        let binaries = Binaries::find(self.settings.bin_dir.as_deref(), major, user)
            .await
            .map_err(error_text)?;
        match controldata::inspect(&binaries, user, data).await.map_err(error_text)? {
            DataDirectory::Present(control) => Ok(Some((binaries, control))),
            _ => Ok(None),
        }
    }

    /// Finds the primary cluster and its WAL and backups in the repositories. Returns `None` if
    /// they name the local control plane as their writer, as after this standby cluster's
    /// promotion.
    async fn find_primary_cluster(
        &self,
        repositories: &Repositories,
        system: &str,
    ) -> Result<Option<PrimaryCluster>, String> {
        let cluster = &self.member.cluster;
        let prefixed = repositories.with_prefix(&format!("{cluster}/{system}"));
        let Some(owner) = prefixed.owner().await.map_err(error_text)? else {
            return Err(format!(
                "the repositories have no backups of cluster {cluster} with this system \
                 identifier yet"
            ));
        };
        let leader = self.leader(owner.control_plane);
        if leader == self.member.control_plane {
            return Ok(None);
        }
        let repository = self.open_system(repositories, system).await?;
        repository.keys.require_newest().map_err(error_text)?;
        let wal_range = repository
            .latest_wal_range()
            .await
            .map_err(error_text)?
            .ok_or("the repositories have no WAL yet")?;
        let backups = BackupList::read(&repository.repositories, &repository.cipher)
            .await
            .map_err(error_text)?
            .readable;
        let (window, base) = match select_backup(&backups, &wal_range, &RecoveryTarget::Latest) {
            Ok(choice) => {
                let (ended, bytes) = (choice.backup.ended, choice.backup.data_bytes);
                (choice.window.times, Some(BaseBackupInfo { ended, bytes }))
            }
            // Linked data needs no base backup of the new version, which may take hours.
            Err(refusal) => match repository.upgrades().await.map_err(error_text)?.origin(system) {
                Some(upgrade) if wal_range.from <= upgrade.start => {
                    ((upgrade.at, wal_range.until), None)
                }
                _ => return Err(refusal.to_string()),
            },
        };
        Ok(Some(PrimaryCluster { repository, owner: leader, wal_range, window, base, backups }))
    }

    /// Checks whether the archived WAL continues from the end of this data directory.
    fn can_continue_replay(
        &self,
        binaries: &Binaries,
        control: &ControlData,
        wal_range: &WalRange,
    ) -> bool {
        let (data, archived) = (&self.settings.data_dir, wal_range.timeline());
        // Streaming may have brought a timeline that is not archived yet.
        let own = timeline_history::read(&data.join("pg_wal"), control.newest_timeline());
        let is_ahead = control.state.is_standby()
            && own
                .ok()
                .flatten()
                .is_some_and(|own| own.entries.iter().any(|e| e.timeline == archived));
        self.state.failures.load(Ordering::Relaxed) < FAILURES_MAX
            && wal_range.from <= control.redo
            && (is_ahead || belongs_to_lineage(&wal_range.lineage, data, binaries, control))
    }

    /// Restores the newest usable backup.
    async fn restore_newest_backup(
        &self,
        primary: &PrimaryCluster,
        user: &OsUser,
        replaces: Option<SystemId>,
    ) -> Result<(), String> {
        let (repository, ranges) = (&primary.repository, std::slice::from_ref(&primary.wal_range));
        let found = select_backup_in_ranges(
            &primary.backups,
            ranges,
            &RecoveryTarget::Latest,
            &repository.suspect_backups().await,
        );
        let (choice, _) = found.map_err(error_text)?;
        let (cluster, member, backup) =
            (&self.member.cluster, &self.member.name, &choice.backup.id);
        info!(cluster, member, backup, "restoring a base backup for the standby cluster");
        let job = RestoreJob {
            data: self.settings.data_dir.clone(),
            backup: backup.clone(),
            other_data_dirs: self.data_dirs.clone(),
            threads: self.threads,
            replaces,
            ..RestoreJob::default()
        };
        // The settings may be why PostgreSQL does not start, or be unknown to another major version.
        let keeps_settings = replaces == Some(choice.backup.system)
            && self.state.failed_starts.load(Ordering::Relaxed) <= FALLBACK_STEPS;
        restore_member(job, user, keeps_settings, &repository.repositories, &repository.cipher)
            .await
            .map_err(error_text)?;
        self.state.failures.store(0, Ordering::Relaxed);
        self.state.link_attempts.store(0, Ordering::Relaxed);
        self.state.failed_starts.store(0, Ordering::Relaxed);
        Ok(())
    }
}
