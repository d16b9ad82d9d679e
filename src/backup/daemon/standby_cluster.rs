//! Runs a member of a standby cluster: it replays the WAL of a cluster in another control plane,
//! from the repository or by streaming, and serves reads.
//!
//! This happens only while the local cluster is awaiting its members. Once the cluster is adopted,
//! the agent owns the data.

mod monitor;
mod upgrade;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_client::Client;
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::backup::{BackupCoverage, BackupStatus, BaseBackupInfo};
use quorate_host::atomic_file;
use quorate_pb::v1::{self, ClusterPhase};
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::tools::controldata::{self, ControlData, DataDirectory};
use quorate_types::lock::MutexExt as _;
use quorate_types::{SystemId, WallMillis, backoff};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use self::monitor::{ArchiveEnd, SpecSources, StandbyMonitor};
use self::upgrade::{LINK_OPERATION, SourceVersion};
use super::streaming::RemoteStreaming;
use crate::Repositories;
use crate::base::{BackupList, BackupSummary};
use crate::member::BackupMember;
use crate::operations::configuration::{self, CurrentSpec};
use crate::operations::hot_standby::{HotStandby, StandbyMode, raise_limits};
use crate::operations::local_data::{belongs_to_lineage, restore_over};
use crate::operations::recover::{self, RecoveryJob, RecoveryProgress};
use crate::operations::spool::is_in_use;
use crate::operations::{conversion, promotion};
use crate::repositories::OpenRepository;
use crate::restore::{RecoveryTarget, select_backup, select_backup_in_ranges};
use crate::scheduler::OnDeposedFn;
use crate::wal::{WalRange, now};

/// Interval between checks with the control plane that the cluster is still a standby cluster.
const CONTROL_POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Timeout for requests to PostgreSQL and to the control plane.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum backoff between failed attempts to follow the primary cluster. Each attempt reads the
/// backup repository.
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Bounds of the backoff before a server that failed to start with the cluster's settings tries
/// them again.
const READS_BACKOFF_MIN: Duration = Duration::from_secs(30);
const READS_BACKOFF_MAX: Duration = Duration::from_secs(3600);
/// Maximum number of characters of a requester's name that are recorded in the event history.
const REQUESTER_CHARS_MAX: usize = 90;
/// Number of failed PostgreSQL starts after which the member's data is restored from a backup
/// again.
const FAILURES_MAX: u32 = 2;

/// A member of a standby cluster.
pub(super) struct StandbyClusterTask {
    pub(super) member: BackupMember,
    pub(super) settings: quorate_config::MemberConfig,
    pub(super) threads: usize,
    pub(super) repositories: Repositories,
    /// File with the exported encryption key. It is read on each attempt, so a new key needs no
    /// restart.
    pub(super) key_file: Option<PathBuf>,
    /// The member's state directory.
    pub(super) state_dir: PathBuf,
    /// The shortest time between two polls of the repository.
    pub(super) archive_interval: Duration,
    /// Control plane endpoints.
    pub(super) endpoints: Vec<String>,
    pub(super) state: Arc<FollowerState>,
}

/// State of a standby cluster member that persists across its attempts to follow the primary
/// cluster.
#[derive(Default)]
pub(super) struct FollowerState {
    /// Whether the local cluster is still a standby cluster (in the phase `AwaitingMembers`),
    /// according to the control plane's last response.
    awaiting_members: AtomicBool,
    failures: AtomicU32,
    link_attempts: AtomicU32,
    /// The cluster configuration as stored in the local control plane, as opposed to the copy in
    /// the backup repository.
    configuration: Mutex<Option<CurrentSpec>>,
    fallback: Mutex<Option<SettingsFallback>>,
    /// The highest values of server limits, such as `max_connections`, that the replayed WAL has
    /// required.
    required_limits: Mutex<BTreeMap<&'static str, u64>>,
}

/// Retry state of a standby whose PostgreSQL failed to start with the cluster's settings, and now
/// replays WAL without them.
struct SettingsFallback {
    mode: StandbyMode,
    reason: String,
    /// When to try again to start PostgreSQL with the cluster's settings. `backoff` is the length
    /// of that delay.
    retry_at: Instant,
    backoff: Duration,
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

/// Replicates from the primary cluster whenever the local cluster is a standby cluster (in the
/// phase `AwaitingMembers`), and retries with backoff.
pub(super) async fn run(follower: StandbyClusterTask) {
    let (member, mut delay) = (&follower.member, CONTROL_POLL_INTERVAL);
    loop {
        let started = Instant::now();
        let attempt = match follower.is_awaiting_members().await {
            true => follower.follow().await,
            false => Ok(()),
        };
        if attempt.is_ok() || started.elapsed() > RETRY_BACKOFF_MAX {
            delay = CONTROL_POLL_INTERVAL;
        }
        if let Err(reason) = attempt {
            warn!(
                cluster = member.cluster,
                member = member.name,
                reason,
                "could not follow the primary cluster"
            );
            follower
                .write_status(BackupStatus { problems: vec![reason], ..BackupStatus::default() })
                .await;
            delay = (delay + delay / 4).min(RETRY_BACKOFF_MAX);
        }
        sleep(delay).await;
    }
}

/// Returns the callback that runs when a standby cluster in another data center has been promoted.
/// It removes the local cluster, which stops PostgreSQL and keeps all data.
///
/// The callback acts only if `follows` is set, because otherwise the local configuration does not
/// mention another data center.
pub(super) fn on_remote_promotion(endpoints: Vec<String>, follows: bool) -> OnDeposedFn {
    Arc::new(move |member, new_owner| {
        let endpoints = endpoints.clone();
        Box::pin(async move {
            if !follows {
                return;
            }
            let (cluster, requester) = (member.cluster, format!("the promotion in {new_owner}"));
            warn!(
                cluster,
                control_plane = new_owner,
                "the cluster was promoted in another data center; removing it from this control \
                 plane"
            );
            let request = v1::RemoveClusterRequest {
                cluster,
                force: true,
                requested_by: requester.chars().take(REQUESTER_CHARS_MAX).collect(),
                dry_run: false,
            };
            let Ok(mut client) = Client::new(&endpoints, REQUEST_TIMEOUT) else { return };
            let call = |mut c: quorate_client::Connection, request| async move {
                c.remove_cluster(request).await
            };
            if let Err(error) = client.ask(false, &request, call).await {
                warn!(%error, "could not remove the cluster from this control plane yet");
            }
        })
    })
}

fn error_text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

impl StandbyClusterTask {
    /// Checks whether the local cluster is still a standby cluster (in the phase
    /// `AwaitingMembers`), and refreshes the cached configuration. Returns the last known value if
    /// the control plane is unreachable.
    async fn is_awaiting_members(&self) -> bool {
        let name = &self.member.cluster;
        if let Ok(mut client) = Client::new(&self.endpoints, REQUEST_TIMEOUT)
            && let Ok(status) = client.status("").await
        {
            let cluster = status.clusters.iter().find(|cluster| cluster.name == *name);
            let cluster = cluster.filter(|c| c.phase() == ClusterPhase::AwaitingMembers);
            self.state.awaiting_members.store(cluster.is_some(), Ordering::Relaxed);
            let cached = self
                .local_configuration()
                .map(|local| (local.revision, local.spec.bootstrap_members.len()));
            match cluster.map(|cluster| (cluster.spec_revision, cluster.members.len())) {
                None => *self.state.configuration.lock_unpoisoned() = None,
                current if current == cached => {}
                Some(_) => {
                    if let Ok(local) = CurrentSpec::fetch(&mut client, name).await {
                        *self.state.configuration.lock_unpoisoned() = Some(local);
                    }
                }
            }
        }
        self.state.awaiting_members.load(Ordering::Relaxed)
    }

    fn local_configuration(&self) -> Option<CurrentSpec> {
        self.state.configuration.lock_unpoisoned().clone()
    }

    /// Decides whether a standby that only replays WAL, and serves no reads, should restart with
    /// the cluster's PostgreSQL settings to serve them.
    fn retries_reads(&self, has_changed: bool, is_known: bool) -> bool {
        match self.state.fallback.lock_unpoisoned().as_mut() {
            Some(fallback) if is_known && (has_changed || fallback.retry_at <= Instant::now()) => {
                fallback.mode = StandbyMode::Reads;
                true
            }
            Some(_) => false,
            None => is_known,
        }
    }

    fn reads_problem(&self) -> Option<String> {
        let fallback = self.state.fallback.lock_unpoisoned();
        let reason =
            &fallback.as_ref().filter(|fallback| fallback.mode != StandbyMode::Reads)?.reason;
        Some(format!(
            "PostgreSQL does not start with the cluster's parameters, so this member serves no \
             reads and cannot be promoted: {reason}. Hint: fix the cause, or override the \
             parameter with `hactl config set`"
        ))
    }

    /// Falls back to a mode with fewer of the cluster's settings after PostgreSQL failed to start
    /// in mode `failed`. Returns false if no such mode is left.
    fn fall_back(&self, failed: StandbyMode, reason: &str, log: &str) -> bool {
        let mode = match failed {
            StandbyMode::Reads | StandbyMode::Rehearsal => StandbyMode::ReplayOnly,
            StandbyMode::ReplayOnly => StandbyMode::NoLibraries,
            StandbyMode::NoLibraries => return false,
        };
        let mut fallback = self.state.fallback.lock_unpoisoned();
        let backoff = fallback.as_ref().map_or(READS_BACKOFF_MIN, |old| {
            backoff::exponential(old.backoff, READS_BACKOFF_MAX, 1)
        });
        let fatal =
            log.lines().rev().find_map(|line| Some(line.split_once("FATAL:")?.1.trim().to_owned()));
        let reason = fatal.unwrap_or_else(|| {
            format!("{reason}; see the server log in {}", self.settings.log_dir.display())
        });
        *fallback =
            Some(SettingsFallback { mode, reason, retry_at: Instant::now() + backoff, backoff });
        true
    }

    async fn write_status(&self, status: BackupStatus) {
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
        let Some(_lock) = promotion::lock_for_follower(&self.state_dir).map_err(error_text)? else {
            return Ok(());
        };
        // After a demotion the agent may still be stopping its server. The agent reports any other
        // server.
        if is_in_use(&self.settings.data_dir)
            && crate::restore::server_in(&self.settings.data_dir).is_some()
        {
            return Ok(());
        }
        let user = OsUser::resolve(self.settings.run_as.as_deref()).map_err(error_text)?;
        conversion::clean_up(&self.settings.data_dir, LINK_OPERATION, &user)
            .await
            .map_err(error_text)?;
        let found = self.inspect_data(&user).await?;
        let own_system = found.as_ref().map(|(_, control)| control.system_id);
        let mut system = match own_system {
            Some(system) => system.to_string(),
            None => self.initial_system().await?,
        };
        let (mut found, mut upgrade_problem) = (found, None);
        match self.source_version(&system, &user).await? {
            SourceVersion::Same => {}
            SourceVersion::Linkable(upgrade) => {
                if let Some((_, control)) = &found
                    && self.link_upgrade(&upgrade, control, &user).await?
                {
                    return Ok(());
                }
            }
            SourceVersion::Changed(current) => (system, found) = (current, None),
            SourceVersion::Blocked(problem) => upgrade_problem = Some(problem),
        }
        let reachable = self.repositories.skip_unreachable();
        let primary = match self.find_primary_cluster(&reachable, &system).await {
            Ok(Some(primary)) => primary,
            // Without a problem, the cluster was promoted here and is about to be adopted.
            Ok(None) => return upgrade_problem.map_or(Ok(()), Err),
            Err(reason) => return Err(upgrade_problem.unwrap_or(reason)),
        };
        let can_continue = match &found {
            Some((binaries, control)) => {
                self.can_continue_replay(binaries, control, &primary.wal_range)
            }
            None => false,
        };
        if !can_continue {
            // This data may be the last copy of WAL that only an unreachable repository had. All
            // repositories must respond before it is overwritten.
            if let Some((binaries, control)) = &found
                && self.find_primary_cluster(&self.repositories, &system).await?.is_none_or(
                    |from_all| self.can_continue_replay(binaries, control, &from_all.wal_range),
                )
            {
                return Ok(());
            }
            self.write_status(BackupStatus {
                coverage: primary.coverage(&primary.owner),
                ..BackupStatus::default()
            })
            .await;
            self.restore_newest_backup(&primary, &user, own_system).await?;
        }
        let (binaries, control) =
            self.inspect_data(&user).await?.ok_or("the data directory is missing or empty")?;
        let timeline = primary.wal_range.timeline();
        let program = std::env::current_exe().map_err(error_text)?;
        let job = RecoveryJob {
            data: &self.settings.data_dir,
            others: &[],
            target: RecoveryTarget::Latest,
            inclusive: true,
            cut: None,
            timeline,
            segment_bytes: control.segment_bytes,
            binaries: &binaries,
            user: &user,
            program: &program,
        };
        let (cluster, control_plane) = (&self.member.cluster, &primary.owner);
        info!(cluster, member = self.member.name, control_plane, %timeline, "replaying WAL from the primary cluster");
        let (stored, _) =
            configuration::read_newest(&primary.repository).await.map_err(error_text)?;
        let sources = SpecSources { local: self.local_configuration(), stored };
        let spec = sources.merged();
        let mode = self
            .state
            .fallback
            .lock_unpoisoned()
            .as_ref()
            .map_or(StandbyMode::Reads, |fallback| fallback.mode);
        let mode = if spec.is_some() { mode } else { mode.max(StandbyMode::ReplayOnly) };
        let spec = spec.unwrap_or_else(|| ClusterSpec::new(Vec::new()));
        let server =
            HotStandby { member: &self.settings, state_dir: &self.state_dir, user: &user, mode };
        raise_limits(&mut self.state.required_limits.lock_unpoisoned(), &control.floor);
        let floor = self.state.required_limits.lock_unpoisoned().clone();
        let adjust = |spool: &Path, options: &mut Vec<(String, String)>| {
            server.adjust_options(spool, &spec, &floor, options);
            server.write_files(spool, &spec, self.archive_interval).map(drop)
        };
        let (progress, responded) = (RecoveryProgress::default(), AtomicBool::new(false));
        let monitor = StandbyMonitor {
            follower: self,
            primary: &primary,
            server: &server,
            recovery: &progress,
            sources: &sources,
            start: control.redo,
            upgrade_problem,
            responded: &responded,
        };
        let supervise = |spool: PathBuf| -> futures_util::future::BoxFuture<'_, ()> {
            let stream = self.settings.stream.as_ref().map(|settings| RemoteStreaming {
                settings,
                member: &self.settings,
                job: &job,
                system: control.system_id,
                spool: spool.clone(),
                state: Default::default(),
            });
            Box::pin(monitor.run(spool, stream))
        };
        let result =
            recover::run_standby(&job, &primary.repository, &progress, &floor, &adjust, supervise)
                .await;
        let (failures, responded) = (&self.state.failures, responded.load(Ordering::Relaxed));
        if responded && server.serves_reads() {
            *self.state.fallback.lock_unpoisoned() = None;
        }
        match &result {
            Ok(()) => failures.store(0, Ordering::Relaxed),
            // Suspect the settings before suspecting the data.
            Err(recover::Error::Recovery { reason, log })
                if !responded && self.fall_back(mode, reason, log) => {}
            Err(recover::Error::Recovery { .. }) => drop(failures.fetch_add(1, Ordering::Relaxed)),
            Err(_) => {}
        }
        result.map_err(error_text)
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
        if owner.control_plane == self.member.control_plane {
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
        let leader = owner.control_plane;
        Ok(Some(PrimaryCluster { repository, owner: leader, wal_range, window, base, backups }))
    }

    /// Checks whether the archived WAL continues from the end of this data directory.
    fn can_continue_replay(
        &self,
        binaries: &Binaries,
        control: &ControlData,
        wal_range: &WalRange,
    ) -> bool {
        self.state.failures.load(Ordering::Relaxed) < FAILURES_MAX
            && wal_range.from <= control.redo
            && belongs_to_lineage(&wal_range.lineage, &self.settings.data_dir, binaries, control)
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
        let backup = &found.map_err(error_text)?.0.backup.id;
        let (cluster, member) = (&self.member.cluster, &self.member.name);
        info!(cluster, member, backup, "restoring a base backup for the standby cluster");
        restore_over(&self.settings.data_dir, user, self.threads, repository, backup, replaces)
            .await
            .map_err(error_text)?;
        self.state.failures.store(0, Ordering::Relaxed);
        self.state.link_attempts.store(0, Ordering::Relaxed);
        *self.state.fallback.lock_unpoisoned() = None;
        Ok(())
    }
}
