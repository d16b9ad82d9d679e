//! Builds a cluster's status from the committed state and the leader's observations.

use std::time::Duration;

use quorate_domain::member::collations::CollationVerdict;
use quorate_domain::member::desired::{DesiredState, desired};
use quorate_domain::member::standby_cluster::{StandbyCluster, StandbyClusterMember};
use quorate_domain::state::alarm::AlarmCode;
use quorate_domain::state::backup::BackupCoverage;
use quorate_domain::state::cause::CauseKind;
use quorate_domain::state::live_status::{LiveStatus, Reachability};
use quorate_domain::state::observation::{
    DataDirState, Fencing, MemberCondition, Observations, PrimaryView, PromotionProgress,
};
use quorate_domain::state::{ClusterPhase, ClusterState, Member, Tags, Tenure, TenureStage};
use quorate_domain::status::source::describe_following;
use quorate_domain::status::upgrade::{pausing_operation, unpromoted_version};
use quorate_pb::v1::{self, MemberRole};
use quorate_types::disk_space::{DiskSpace, SetAsideDir, SpaceLevel};
use quorate_types::{BootTime, ClusterName, Epoch, Lsn, MemberName, WallMillis};

use super::history::{close_reason, close_text};
use super::{lsn, millis, operation, sync_config, zone};

/// The leader's live view of one cluster. Other nodes have none.
#[derive(Debug, Clone, Copy)]
pub struct LeaderView<'a> {
    /// The members' latest reports.
    pub observations: &'a Observations,
    /// Time since the leader last acknowledged a lease renewal, or `None` if it has not yet.
    pub lease_age: Option<Duration>,
    /// The leader's monotonic clock, which also timestamps the reports.
    pub now: BootTime,
    /// The leader's wall-clock time, read at the same moment as its monotonic clock.
    pub wall: WallMillis,
}

impl<'a> LeaderView<'a> {
    /// Combines the members' latest reports with the committed cluster state into a live status.
    pub fn live_status(self, state: &'a ClusterState) -> LiveStatus<'a> {
        let Self { observations, lease_age, now, .. } = self;
        LiveStatus { state, observations, lease_age, now }
    }
}

/// Returns the status of a cluster. Without the leader's view it contains only the committed state,
/// and everything else is reported as unknown.
pub fn cluster(
    name: &ClusterName,
    state: &ClusterState,
    leader_view: Option<LeaderView<'_>>,
) -> v1::Cluster {
    let live = leader_view.map(|s| s.live_status(state));
    let primary = live.and_then(|p| p.primary_view());
    let standby = live.as_ref().and_then(StandbyCluster::from_status);
    let members = state.members.iter().map(|(name, committed)| {
        let reported = member(name, committed, state, live);
        match standby.as_ref().and_then(|standby| standby.member(name)) {
            Some(state) => standby_cluster_member(reported, state),
            // Only its backup process knows the lag of a standby cluster's member.
            None if state.replays_repositories() => v1::Member { reads_withheld: true, ..reported },
            None => reported,
        }
    });
    let members: Vec<v1::Member> = members.collect();
    // The primary runs with the last configuration.
    let commits = live.and_then(|p| p.commit_status());
    let syncs = state.syncs.iter().map(|config| {
        let streaming = commits.filter(|c| c.config == config).map(|c| c.streaming);
        sync_config(config, streaming.and_then(|n| u32::try_from(n).ok()))
    });
    let open = live.map_or(state.active_primary(), |p| p.primary().writable_member());
    let observations = leader_view.map(|s| s.observations);
    v1::Cluster {
        name: name.to_string(),
        phase: phase(&state.phase).into(),
        system_id: state.system_id.map(|id| id.to_string()).unwrap_or_default(),
        epoch: state.epoch.0,
        primary: open.map(ToString::to_string).unwrap_or_default(),
        summary: status_text(state, live),
        tenure: state.tenure.as_ref().map(tenure),
        lease_age_ms: leader_view.and_then(|s| s.lease_age).map(millis),
        syncs: syncs.collect(),
        timing: Some(super::timing::timing(state, leader_view.map(|s| (s.observations, s.now)))),
        operation: state
            .operation
            .as_ref()
            .map(|o| operation::in_progress(name, state, observations, o)),
        paused: state.paused.as_ref().map(operation::paused),
        jobs: state
            .jobs
            .values()
            .map(|o| operation::in_progress(name, state, observations, o))
            .collect(),
        scheduled: operation::scheduled(name, state).collect(),
        lineage: state.lineage.0.iter().map(lineage_entry).collect(),
        members,
        last_operation: state.next_operation.saturating_sub(1),
        sync_policy: Some(policy(state)),
        removed_members: state
            .removed
            .iter()
            .map(|(name, removed)| super::membership::removed_member(name, removed))
            .collect(),
        failsafe: failsafe(state, primary).into(),
        recent_crashes: u32::try_from(state.crashes.len()).unwrap_or(u32::MAX),
        spec_revision: state.spec_revision,
        glance: None,
        source: super::source::source(state, live),
        primary_since_timeline: state.primary_since().map(|epoch| epoch.0),
        restored_after_timeline: state.restored_after.map(|epoch| epoch.0),
        failover_forecast: live.as_ref().and_then(super::failover_forecast),
        backups: leader_view.and_then(backups),
        host_rules: match &standby {
            Some(standby) => standby_rules(standby),
            None => super::hba::host_rules(&state.spec.hba),
        },
        standby: standby.as_ref().map(standby_cluster),
        upgrade: super::upgrade::last_upgrade(state, live),
        upgrade_pause_limit_ms: super::upgrade::pause_limit_ms(state),
        upgrade_stops_standbys: super::upgrade::stops_standbys(state),
    }
}

fn standby_cluster(standby: &StandbyCluster<'_>) -> v1::StandbyCluster {
    let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    let serving = standby.following.iter().filter(|(_, state)| state.serves_reads);
    v1::StandbyCluster {
        source: standby.source.clone(),
        members_following: count(standby.following.len()),
        members_serving_reads: count(serving.count()),
    }
}

/// Returns the `pg_hba.conf` rules of a standby cluster, from its most advanced member that serves
/// reads. They come from the backup repository, not from this control plane.
fn standby_rules(standby: &StandbyCluster<'_>) -> Option<v1::HostRules> {
    let serving = standby.following.iter().filter(|(_, state)| state.serves_reads);
    match serving.max_by_key(|(_, state)| state.replayed) {
        Some((_, state)) => super::hba::host_rules(&state.hba),
        None => Some(v1::HostRules::default()),
    }
}

/// Adjusts the status of a standby cluster member. Only its backup process knows the lag, and the
/// agent of an earlier release reports it as down.
fn standby_cluster_member(member: v1::Member, state: &StandbyClusterMember) -> v1::Member {
    let StandbyClusterMember { streaming, serves_reads, lag_ms, .. } = *state;
    v1::Member {
        role: MemberRole::Standby.into(),
        last_role: MemberRole::Standby.into(),
        epoch: state.timeline.map_or(0, |timeline| timeline.epoch().0),
        flush_lsn: lsn(state.replayed),
        replay_lsn: lsn(state.replayed),
        replay_lag_bytes: Some(state.lag_bytes),
        following: Some(v1::Following { streaming, serves_reads, lag_ms }),
        ..member
    }
}

fn backups(leader_view: LeaderView<'_>) -> Option<v1::Backups> {
    let coverage = BackupCoverage::from_observations(leader_view.observations)?;
    Some(v1::Backups {
        from_unix_ms: coverage.from.map(|at| at.0),
        until_unix_ms: coverage.until.map(|at| at.0),
        behind_ms: coverage.recovery_lag(leader_view.wall).map(millis),
        base_unix_ms: coverage.base.map(|base| base.ended.0),
        base_bytes: coverage.base.map_or(0, |base| base.bytes),
        verified_unix_ms: coverage.verified.map(|at| at.0),
        sites_away: coverage.sites_away,
        summary: coverage.summary(leader_view.wall),
        command_ended_unix_ms: coverage.command.as_ref().and_then(|ran| Some(ran.ended?.0)),
        command_since_unix_ms: coverage.command.as_ref().and_then(|ran| Some(ran.since?.0)),
        refresh_token: coverage.refresh_token,
    })
}

/// Returns the API status of the cluster's failsafe mode, which keeps the primary running while no
/// controller responds. `primary` is the leader's view of the primary, if it has one.
fn failsafe(state: &ClusterState, primary: Option<&PrimaryView>) -> v1::Failsafe {
    // The grant decides, because a spec change takes effect only in the next epoch.
    match state.open_tenure() {
        Some(t) if t.failsafe && primary.is_some_and(|p| p.failsafe) => v1::Failsafe::Active,
        Some(t) if t.failsafe => v1::Failsafe::Armed,
        _ if state.spec.failsafe => v1::Failsafe::Pending,
        _ => v1::Failsafe::Off,
    }
}

fn policy(state: &ClusterState) -> v1::SyncPolicy {
    let spec = &state.spec;
    let leaves_zone = |tenure: &Tenure| {
        let mut configs = state.syncs.iter().filter(|config| config.epoch == tenure.epoch);
        configs.all(|config| state.commits_leave_zone(config, &tenure.member))
    };
    let mode = super::spec::mode(spec.synchronous);
    v1::SyncPolicy {
        mode: mode.into(),
        write_quorum: spec.write_quorum,
        write_quorum_min: spec.write_quorum_min,
        max_lag_bytes: spec.max_lag_bytes,
        early_takeover: spec.early_takeover,
        failover_slots: spec.failover_slots,
        cross_zone_commit: spec.cross_zone_commit.name().to_owned(),
        preferred_zone: zone(spec.preferred_zone.as_ref()),
        commits_leave_zone: state.open_tenure().is_some_and(leaves_zone),
    }
}

fn tags(tags: &Tags) -> v1::Tags {
    v1::Tags {
        nofailover: tags.nofailover,
        nosync: tags.nosync,
        noloadbalance: tags.noloadbalance,
        clonefrom: tags.clonefrom,
        replicatefrom: tags.replicatefrom.as_ref().map(ToString::to_string).unwrap_or_default(),
        delay_ms: tags.delay_ms,
        custom: tags.custom.iter().map(|(name, value)| (name.clone(), value.to_string())).collect(),
    }
}

fn space(space: &DiskSpace) -> v1::Space {
    let level = match space.level() {
        SpaceLevel::Enough => v1::SpaceLevel::Enough,
        SpaceLevel::Low => v1::SpaceLevel::Low,
        SpaceLevel::Critical => v1::SpaceLevel::Critical,
    };
    v1::Space { free_bytes: space.free_bytes, total_bytes: space.total_bytes, level: level.into() }
}

fn aside(aside: &SetAsideDir) -> v1::Aside {
    v1::Aside {
        path: aside.path.clone(),
        bytes: aside.bytes,
        reason: aside.reason.clone(),
        at_unix_ms: aside.at_unix_ms,
    }
}

fn upstream(condition: &MemberCondition) -> String {
    match condition {
        MemberCondition::Standby(view) => {
            view.upstream.as_ref().map(ToString::to_string).unwrap_or_default()
        }
        _ => String::new(),
    }
}

/// Describes the cluster's current status in one sentence.
pub fn status_text(state: &ClusterState, live: Option<LiveStatus<'_>>) -> String {
    let standby =
        live.as_ref().and_then(StandbyCluster::from_status).map(|standby| standby.summary());
    standby
        .or_else(|| live.filter(|_| pausing_operation(state).is_none())?.describe_primary_problem())
        .unwrap_or_else(|| committed_status_text(state))
}

/// Describes the cluster's committed state in one sentence.
pub fn committed_status_text(state: &ClusterState) -> String {
    match &state.phase {
        ClusterPhase::AwaitingMembers => {
            let names: Vec<&str> =
                state.spec.bootstrap_members.iter().map(|m| m.as_str()).collect();
            format!("not initialized: waiting for {} to report", names.join(", "))
        }
        ClusterPhase::Bootstrapping { member } => {
            format!("initializing the data directory on {member}")
        }
        ClusterPhase::Adopting { member, .. } => format!("adopting the data directory of {member}"),
        ClusterPhase::Following => describe_following(state),
        ClusterPhase::Running if pausing_operation(state).is_some() => {
            "writes are paused for a change of the major version".to_owned()
        }
        ClusterPhase::Running => match (&state.tenure, unpromoted_version(state)) {
            (None, _) => "initialized, waiting for the first promotion".to_owned(),
            (_, Some(major)) => {
                format!("no primary: upgraded to PostgreSQL {major}, waiting for a promotion")
            }
            (Some(t), None) => tenure_summary(t),
        },
    }
}

fn tenure_summary(t: &Tenure) -> String {
    let (member, epoch) = (&t.member, t.epoch);
    if let Some(closed) = &t.closed {
        let proof =
            if t.stopped { "its shutdown is confirmed" } else { "its shutdown is not confirmed" };
        let reason = close_text(closed.reason);
        return format!(
            "no primary: {member} was primary on timeline {epoch} ({reason}), {proof}, and no \
             candidate has been selected yet"
        );
    }
    match t.stage {
        TenureStage::Granted => {
            format!("{member} is being promoted to timeline {epoch}")
        }
        TenureStage::Promoted => {
            format!("{member} was promoted to timeline {epoch} and is not accepting writes yet")
        }
        TenureStage::Active { .. } => {
            format!("{member} is primary on timeline {epoch}, accepting writes")
        }
    }
}

fn member(
    name: &MemberName,
    member: &Member,
    state: &ClusterState,
    live: Option<LiveStatus<'_>>,
) -> v1::Member {
    // Only a primary that is reporting can tell whether commits are waiting.
    let held = state.alarms.get(name).into_iter().flatten();
    let alarms =
        held.filter(|a| !matches!(a.code, AlarmCode::CommitsWait | AlarmCode::SingleZoneCommits));
    let committed = v1::Member {
        name: name.to_string(),
        node: member.node.to_string(),
        zone: zone(state.zones.get(name)),
        address: member.address.clone(),
        role: MemberRole::Unknown.into(),
        last_role: MemberRole::Unknown.into(),
        reachability: v1::Reachability::Unknown.into(),
        synchronous: state.current_sync().is_some_and(|c| c.members.contains(name)),
        fencing: v1::Fencing::Unknown.into(),
        priority: member.priority,
        nofailover: member.tags.nofailover,
        tags: Some(tags(&member.tags)),
        alarms: alarms.map(super::alarm).collect(),
        data: v1::DataState::Unknown.into(),
        leaving: state.leaving.contains_key(name),
        drained: state.is_drained(name),
        wanted: desired_role(state, name).into(),
        ..Default::default()
    };
    let Some(live) = live else { return committed };
    let contact = live.reachability(name);
    let reachability = match contact {
        Reachability::Reporting => v1::Reachability::Reporting,
        Reachability::Unreachable(_) => v1::Reachability::Silent,
        Reachability::Awaited => v1::Reachability::Awaited,
        Reachability::NeverReported => v1::Reachability::NeverHeard,
    };
    let Some(observed) = live.observations.members.get(name) else {
        return v1::Member { reachability: reachability.into(), ..committed };
    };
    let report = &observed.report;
    let reporting = contact == Reachability::Reporting;
    let role_now =
        if reporting { role(name, &report.condition, state) } else { MemberRole::Unknown };
    let last_role = if reporting { role_now } else { last_role(&report.condition) };
    let alarms = match reporting {
        true => report.alarms.iter().map(super::alarm).collect(),
        false => committed.alarms.clone(),
    };
    let commit_alarms = [live.commit_wait_alarm(name, Duration::ZERO), live.zone_alarm(name)];
    // Omit problems that an alarm already reports.
    let is_not_alarm = |text: &&String| !report.alarms.iter().any(|a| a.text == **text);
    let primary = live.primary_view();
    let progress = primary.and_then(|p| p.standbys.get(name));
    let mut position = member_lsns(&report.condition);
    if state.active_primary() == Some(name) {
        position.flushed = live.primary_lsn().unwrap_or(position.flushed);
    }
    let primary_lsn = live.primary_lsn().or_else(|| live.source_lsn());
    let behind = |standby_lsn: Lsn| {
        let primary = primary_lsn.filter(|_| position.is_standby && standby_lsn != Lsn(0))?;
        Some(primary.0.saturating_sub(standby_lsn.0))
    };
    v1::Member {
        role: role_now.into(),
        last_role: last_role.into(),
        reachability: reachability.into(),
        report_age_ms: Some(millis(live.now.since(observed.at))),
        epoch: position.epoch.0,
        flush_lsn: lsn(position.flushed),
        replay_lsn: lsn(position.replayed),
        lag_bytes: behind(progress.map_or(position.flushed, |p| p.flushed)),
        replay_lag_bytes: behind(progress.map_or(position.replayed, |p| p.replayed)),
        replay_backlog: report
            .replay
            .as_ref()
            .filter(|_| reporting)
            .map(super::forecast::replay_backlog),
        streaming: reporting && position.is_standby && live.is_streaming(name),
        counts: position.counts,
        shutting_down: reporting && report.service.shutdown_ms.is_some(),
        preparing_shutdown: Some(report.problem(CauseKind::PreparingShutdown).is_some()),
        fencing: fencing(report.fencing).into(),
        clone: clone_progress(&report.condition),
        problems: report.problems.iter().filter(is_not_alarm).cloned().collect(),
        data: data(&report.data).into(),
        reads_withheld: report.service.withholds_reads()
            || state.withholds_reads(name)
            || may_have_discarded_data(state, &position),
        collation_mismatch: report.service.collations == Some(CollationVerdict::Mismatch),
        former_data: report.former_system_id(state).is_some(),
        alarms: [alarms, commit_alarms.iter().flatten().map(super::alarm).collect()].concat(),
        data_space: report.disks.data.as_ref().map(space),
        wal_space: report.disks.wal.as_ref().map(space),
        aside: report.aside.iter().map(aside).collect(),
        upstream: upstream(&report.condition),
        spec_revision: report.settings.revision,
        postgres_version: report.about.postgresql.clone(),
        node_version: report.about.hanode.clone(),
        zone: zone(state.zones.get(name).or(report.about.zone.as_ref())),
        pending_restart: report.settings.pending.iter().map(super::spec::pending).collect(),
        refused_spec: report.settings.refused.as_ref().map(super::spec::refused),
        ..committed
    }
}

/// Returns the role that the committed state requires of a member.
fn desired_role(state: &ClusterState, name: &MemberName) -> MemberRole {
    match desired(state, name) {
        DesiredState::Bootstrap | DesiredState::Adopt { .. } => MemberRole::Initialising,
        DesiredState::Sealed { .. } => MemberRole::Sealed,
        DesiredState::Primary(duty) if duty.handover.as_ref().is_some_and(|to| to != name) => {
            MemberRole::Standby
        }
        DesiredState::Primary(_) => MemberRole::Primary,
        DesiredState::Follow(_) => MemberRole::Standby,
        DesiredState::Removed => MemberRole::Down,
        DesiredState::Register | DesiredState::Wait { .. } => MemberRole::Unknown,
    }
}

fn role(name: &MemberName, condition: &MemberCondition, state: &ClusterState) -> MemberRole {
    match condition {
        MemberCondition::Primary(view) => match state.open_tenure() {
            Some(t) if t.member == *name && t.epoch == view.epoch => match t.stage {
                TenureStage::Active { .. } => MemberRole::Primary,
                TenureStage::Granted | TenureStage::Promoted => MemberRole::Promoting,
            },
            _ => MemberRole::Ending,
        },
        other => role_from_condition(other),
    }
}

/// Returns the role of a member that is not being promoted or demoted.
fn role_from_condition(condition: &MemberCondition) -> MemberRole {
    match condition {
        MemberCondition::Unknown => MemberRole::Unknown,
        MemberCondition::Down
        | MemberCondition::BootstrapFailed { .. }
        | MemberCondition::Adoptable(_) => MemberRole::Down,
        MemberCondition::Starting => MemberRole::Starting,
        MemberCondition::Initialising => MemberRole::Initialising,
        MemberCondition::Rewinding => MemberRole::Rewinding,
        MemberCondition::Cloning { .. } => MemberRole::Cloning,
        MemberCondition::Standby(view) if view.sealed.is_some() => MemberRole::Sealed,
        MemberCondition::Standby(_) => MemberRole::Standby,
        MemberCondition::Primary(_) => MemberRole::Primary,
    }
}

/// Returns the role that an unreachable member had in its last report. The current committed state
/// is not consulted, because it may be newer than that report.
fn last_role(condition: &MemberCondition) -> MemberRole {
    match condition {
        MemberCondition::Primary(PrimaryView {
            progress: PromotionProgress::Promoted { .. },
            confirmed,
            ..
        }) if confirmed.is_some() => MemberRole::Primary,
        MemberCondition::Primary(_) => MemberRole::Promoting,
        other => role_from_condition(other),
    }
}

/// A member's WAL position.
#[derive(Default)]
struct MemberLsns {
    epoch: Epoch,
    flushed: Lsn,
    replayed: Lsn,
    counts: bool,
    is_standby: bool,
}

fn member_lsns(condition: &MemberCondition) -> MemberLsns {
    match condition {
        MemberCondition::Standby(view) => MemberLsns {
            epoch: view.wal_epoch,
            flushed: view.flushed.max(view.replay),
            replayed: view.replay,
            counts: view.counts,
            is_standby: true,
        },
        MemberCondition::Primary(view) => MemberLsns {
            epoch: view.epoch,
            flushed: view.flushed.unwrap_or_default(),
            counts: true,
            ..Default::default()
        },
        _ => MemberLsns::default(),
    }
}

/// Whether a standby may still have commits that an in-place restore has discarded. One that is
/// neither streaming nor sealed reports no epoch.
fn may_have_discarded_data(state: &ClusterState, position: &MemberLsns) -> bool {
    let is_restoring =
        state.operation.as_ref().is_some_and(|op| Some(op.id) == state.restore_operation);
    position.is_standby
        && Some(position.epoch) <= state.restored_after
        && (position.epoch.0 > 0 || is_restoring)
}

fn clone_progress(condition: &MemberCondition) -> Option<v1::CloneProgress> {
    match condition {
        MemberCondition::Cloning { source, done_bytes, total_bytes } => Some(v1::CloneProgress {
            source: source.to_string(),
            done_bytes: *done_bytes,
            total_bytes: *total_bytes,
        }),
        _ => None,
    }
}

fn fencing(fencing: Fencing) -> v1::Fencing {
    match fencing {
        Fencing::Unknown => v1::Fencing::Unknown,
        Fencing::PidNamespace => v1::Fencing::PidNamespace,
        Fencing::Cgroup => v1::Fencing::Cgroup,
        Fencing::BestEffort => v1::Fencing::BestEffort,
    }
}

fn data(data: &DataDirState) -> v1::DataState {
    match data {
        DataDirState::Unknown => v1::DataState::Unknown,
        DataDirState::Empty => v1::DataState::Empty,
        DataDirState::Present { .. } => v1::DataState::Present,
        DataDirState::Incomplete => v1::DataState::Incomplete,
    }
}

fn phase(phase: &ClusterPhase) -> v1::ClusterPhase {
    match phase {
        ClusterPhase::AwaitingMembers => v1::ClusterPhase::AwaitingMembers,
        ClusterPhase::Bootstrapping { .. } => v1::ClusterPhase::Bootstrapping,
        ClusterPhase::Adopting { .. } => v1::ClusterPhase::Adopting,
        ClusterPhase::Running => v1::ClusterPhase::Running,
        ClusterPhase::Following => v1::ClusterPhase::Following,
    }
}

fn tenure(tenure: &Tenure) -> v1::Tenure {
    let stage = match tenure.stage {
        TenureStage::Granted => v1::TenureStage::Granted,
        TenureStage::Promoted => v1::TenureStage::Promoted,
        TenureStage::Active { .. } => v1::TenureStage::Active,
    };
    let closed = tenure
        .closed
        .as_ref()
        .map(|c| v1::Closed { reason: close_reason(c.reason).into(), at_unix_ms: c.at.0 });
    v1::Tenure {
        epoch: tenure.epoch.0,
        member: tenure.member.to_string(),
        stage: stage.into(),
        closed,
        stopped: tenure.stopped,
    }
}

fn lineage_entry(entry: &quorate_domain::protocol::lineage::LineageEntry) -> v1::LineageEntry {
    v1::LineageEntry { epoch: entry.epoch.0, start_lsn: entry.start.to_string() }
}

#[cfg(test)]
mod tests {
    use quorate_domain::fixture::{self, Bench, TestLeader};
    use quorate_domain::state::SynchronousMode;
    use quorate_domain::state::source::Source;

    use super::*;

    #[test]
    fn a_standby_cluster_member_of_unknown_state_gets_no_reads() {
        let gets_reads = |phase, uses_repository, following| {
            let mut state = Bench::registered("a", SynchronousMode::Async, 1).state().clone();
            let mut source = Source::default();
            source.config.uses_repository = uses_repository;
            source.compatible.extend(state.members.values().map(|m| (m.address.clone(), true)));
            (state.phase, state.source) = (phase, Some(source.into()));
            let (mut leader, mut report) = (TestLeader::new(), fixture::standby("a", 2, 500));
            let (looked, follows) = (WallMillis(1), Some("east".to_owned()));
            report.about.wall = looked;
            report.backups =
                Some(BackupCoverage { looked, follows, following, ..Default::default() });
            leader.receive("a", report);
            let view = LeaderView {
                observations: &leader.observed,
                lease_age: None,
                now: leader.now,
                wall: looked,
            };
            !cluster(&fixture::cluster(), &state, Some(view)).members[0].reads_withheld
        };
        assert!(!gets_reads(ClusterPhase::AwaitingMembers, false, None));
        assert!(!gets_reads(ClusterPhase::Following, true, None));
        assert!(gets_reads(ClusterPhase::Following, true, Some(Default::default())));
        assert!(gets_reads(ClusterPhase::Following, false, None));
    }

    #[test]
    fn after_a_restore_only_a_standby_with_earlier_data_gets_no_reads() {
        let mut state = Bench::active("a b", 1).state().clone();
        state.restored_after = Some(quorate_types::Epoch(3));
        for (epoch, is_withheld) in [(3, true), (4, false), (0, false)] {
            let position = member_lsns(&fixture::standby("b", epoch, 500).condition);
            assert_eq!(may_have_discarded_data(&state, &position), is_withheld, "{epoch}");
        }
    }
}
