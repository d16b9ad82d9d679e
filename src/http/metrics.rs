//! Collects metric values for a request and renders them in the Prometheus text format.
//!
//! Each node exports metrics for its own members and controller. Only the leader exports
//! cluster-wide metrics, so that they appear once.

mod definitions;
mod failover_counter;

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};
use std::time::Duration;

use quorate_domain::state::backup::BackupCoverage;
use quorate_domain::state::event::EventKind;
use quorate_domain::state::observation::{MemberCondition, StandbyView};
use quorate_domain::state::{ClusterPhase, ClusterState};
use quorate_domain::status::local_member::LocalMember;
use quorate_domain::status::upgrade::pausing_operation;
use quorate_types::{Epoch, WallMillis};

use crate::patroni::{self, PatroniRole, PatroniState, is_streaming};
use crate::patroni_json::dcs_last_seen;
use crate::routes::HttpPort;
use crate::snapshot::{LeaderClusterStatus, NodeSnapshot, RaftSnapshot, SyncState};
pub use definitions::{METRICS, Metric, MetricKind};
pub use failover_counter::FailoverCounter;

/// Samples by metric name, each as (labels, value).
#[derive(Default)]
struct Samples(BTreeMap<&'static str, Vec<(String, String)>>);

impl Samples {
    /// Adds a sample. `labels` holds the label values in the order that the metric's definition
    /// lists them.
    fn put(&mut self, name: &str, labels: &[&str], value: impl Display) {
        let Some(metric) = definitions::find_metric(name) else {
            debug_assert!(false, "{name} is not in the table");
            return;
        };
        let names = metric.labels.split_whitespace();
        debug_assert_eq!(names.clone().count(), labels.len(), "{name}");
        let pairs: Vec<_> = names
            .zip(labels)
            .map(|(name, value)| format!("{name}=\"{}\"", escape_label(value)))
            .collect();
        self.0.entry(metric.name).or_default().push((pairs.join(","), value.to_string()));
    }
}

/// Escapes a label value (Prometheus docs, "Text-based format").
fn escape_label(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

/// Renders all metrics that one HTTP port exports, in the Prometheus text format.
pub(crate) fn render(
    port: &HttpPort,
    snapshot: &NodeSnapshot,
    failovers: &FailoverCounter,
) -> String {
    let mut samples = Samples::default();
    let is_selected = |local: &&LocalMember| {
        let named = port.member.as_ref();
        port.is_node_port || named.is_some_and(|(c, m)| (c, m) == (&local.cluster, &local.name))
    };
    for local in snapshot.members.iter().filter(is_selected) {
        add_patroni_metrics(&mut samples, snapshot, local);
        add_member_metrics(&mut samples, snapshot, local);
    }
    if port.is_node_port {
        samples.put(
            "quorate_info",
            &[&snapshot.control_plane, &snapshot.node, snapshot.version],
            1,
        );
        samples.put("quorate_node_drained", &[], u8::from(snapshot.is_drained()));
        if let Some(raft) = &snapshot.raft {
            add_raft_metrics(&mut samples, raft);
        }
        add_all_cluster_metrics(&mut samples, snapshot, failovers);
        for (name, labels, value) in &snapshot.proxy_metrics {
            let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
            match name.contains("_seconds") {
                true => samples.put(name, &labels, Duration::from_micros(*value).as_secs_f64()),
                false => samples.put(name, &labels, value),
            }
        }
    }
    let mut out = String::new();
    for metric in METRICS {
        let Some(values) = samples.0.get(metric.replacement.unwrap_or(metric.name)) else {
            continue;
        };
        let (name, kind) = (metric.name, metric.kind.as_str());
        let (help, replacement) = (metric.help, metric.replacement.unwrap_or_default());
        // Writing to a String cannot fail.
        let _ = writeln!(out, "# HELP {name} {help}{replacement}\n# TYPE {name} {kind}");
        for (labels, value) in values {
            let _ = match labels.is_empty() {
                true => writeln!(out, "{name} {value}"),
                false => writeln!(out, "{name}{{{labels}}} {value}"),
            };
        }
    }
    out
}

/// Adds the `patroni_*` metrics. All are always exported, because an alert rule that joins two
/// metrics never fires if one is missing.
fn add_patroni_metrics(samples: &mut Samples, snapshot: &NodeSnapshot, local: &LocalMember) {
    let labels = [local.cluster.as_str(), local.name.as_str()];
    let mut put = |name: &str, value: f64| samples.put(&format!("patroni_{name}"), &labels, value);
    let flag = |is: bool| if is { 1.0 } else { 0.0 };
    let (role, state) =
        (PatroniRole::from_member(local, snapshot.now), PatroniState::from_member(local));
    let running = state == PatroniState::Running;
    let seconds = |us: i64| us as f64 / 1e6;
    let cluster_state = snapshot.clusters.get(&local.cluster).map(|cluster| &cluster.state);
    let sync_state = snapshot.sync_state(local).filter(|_| role == PatroniRole::Replica);
    let (mut written, mut received, mut replayed, mut timeline) = (0, 0, 0, 0);
    let mut failsafe = false;
    match &local.report.condition {
        MemberCondition::Primary(view) => {
            (written, timeline, failsafe) =
                (view.flushed.unwrap_or_default().0, view.epoch.0, view.failsafe);
        }
        MemberCondition::Standby(StandbyView { replay, flushed, wal_epoch, .. }) => {
            received = local.server.received.unwrap_or(*flushed).0;
            (replayed, timeline) = (replay.0, wal_epoch.0);
        }
        _ => {}
    }
    let following = patroni::standby_cluster_replay(local);
    if let Some(state) = following {
        (received, replayed) = (state.replayed.0, state.replayed.0);
        timeline = state.timeline.map_or(0, |timeline| timeline.epoch().0);
    }
    put("version", patroni::version_number(patroni::PATRONI_VERSION).into());
    put("postgres_running", flag(running));
    put("postmaster_start_time", seconds(local.server.started_us));
    put("primary", flag(role == PatroniRole::Primary));
    put("xlog_location", written as f64);
    put("standby_leader", flag(following.is_some()));
    put("replica", flag(role == PatroniRole::Replica && running));
    put("sync_standby", flag(sync_state == Some(SyncState::Priority)));
    put("quorum_standby", flag(sync_state == Some(SyncState::Quorum)));
    put("xlog_received_location", received as f64);
    put("xlog_replayed_location", replayed as f64);
    put("xlog_replayed_timestamp", seconds(local.server.replayed_us.unwrap_or(0)));
    put("xlog_paused", flag(local.server.paused));
    put("postgres_streaming", flag(is_streaming(local)));
    let archive = role == PatroniRole::Replica && running && !is_streaming(local);
    put("postgres_in_archive_recovery", flag(archive));
    put("postgres_server_version", patroni::server_version(&local.report.about.postgresql).into());
    let has_no_primary = cluster_state.is_none_or(|state| state.active_primary().is_none());
    put("cluster_unlocked", flag(has_no_primary && following.is_none()));
    put("failsafe_mode_is_active", flag(failsafe));
    put("postgres_timeline", timeline as f64);
    put("dcs_last_seen", dcs_last_seen(snapshot).unwrap_or(0) as f64);
    put("pending_restart", flag(!local.report.settings.pending.is_empty()));
    put("is_paused", flag(cluster_state.is_some_and(|state| state.paused.is_some())));
    put("postgres_state", state.number().into());
    let enabled = cluster_state.is_some_and(|state| state.spec.failsafe);
    put("failsafe_mode_enabled", flag(enabled));
    let is_failsafe_peer = |state: &ClusterState| {
        state.open_tenure().is_some_and(|t| t.failsafe && t.peers.contains(&local.name))
    };
    put("failsafe_member", flag(cluster_state.is_some_and(|state| is_failsafe_peer(state))));
    put("failover_priority", patroni::failover_priority(&local.tags, local.priority).into());
}

fn add_member_metrics(samples: &mut Samples, snapshot: &NodeSnapshot, local: &LocalMember) {
    let labels = [local.cluster.as_str(), local.name.as_str()];
    if let Some(lease) = local.lease.filter(|_| local.writable_epoch.is_some()) {
        let remaining = lease.stop_at.since(snapshot.now).as_secs_f64();
        samples.put("quorate_lease_remaining_seconds", &labels, remaining);
    }
    if let Some((_, replayed)) = snapshot.lag(local) {
        samples.put("quorate_replication_lag_bytes", &labels, replayed);
        let age = local.server.replayed_us.map(|at| snapshot.wall.0 as f64 / 1e3 - at as f64 / 1e6);
        let age = if replayed == 0 { Some(0.0) } else { age.map(|age| age.max(0.0)) };
        let age =
            patroni::standby_cluster_replay(local).map(|state| state.lag_ms as f64 / 1e3).or(age);
        if let Some(age) = age {
            samples.put("quorate_replication_lag_seconds", &labels, age);
        }
    }
    let replay = local.report.replay.as_ref();
    if replay.is_some() || matches!(local.report.condition, MemberCondition::Standby(_)) {
        let (cause, ms) = replay.map_or(("none", 0), |r| (r.cause.name(), r.expected_ms()));
        samples.put(
            "quorate_replay_backlog_seconds",
            &[labels[0], labels[1], cause],
            ms as f64 / 1e3,
        );
    }
    let disks = local.report.disks;
    for (volume, space) in [("data", disks.data), ("wal", disks.wal)] {
        let Some(space) = space else { continue };
        let labels = [labels[0], labels[1], volume];
        samples.put("quorate_disk_free_bytes", &labels, space.free_bytes);
        samples.put("quorate_disk_size_bytes", &labels, space.total_bytes);
    }
    if matches!(local.report.condition, MemberCondition::Primary(_)) {
        for slot in &local.report.slots {
            let labels = [labels[0], labels[1], &slot.name];
            samples.put("quorate_slot_survives_failover", &labels, u8::from(slot.copied));
        }
    } else {
        for slot in local.report.slots.iter().filter(|slot| slot.logical) {
            let labels = [labels[0], labels[1], &slot.name];
            samples.put("quorate_slot_copy_usable", &labels, u8::from(slot.copied));
        }
    }
    let mut alarms: BTreeMap<&str, u32> = BTreeMap::new();
    for alarm in &local.report.alarms {
        *alarms.entry(alarm.code.name()).or_default() += 1;
    }
    for (code, count) in alarms {
        samples.put("quorate_alarm", &[labels[0], labels[1], code], count);
    }
}

fn add_raft_metrics(samples: &mut Samples, raft: &RaftSnapshot) {
    samples.put("quorate_raft_term", &[], raft.term);
    samples.put("quorate_raft_applied_index", &[], raft.applied);
    samples.put("quorate_raft_leader", &[], u8::from(raft.is_leader));
    samples.put("quorate_raft_has_leader", &[], u8::from(raft.has_leader));
    samples.put("quorate_raft_append_seconds", &[], raft.append_latency.as_secs_f64());
    if !raft.is_leader {
        return;
    }
    if let Some(commit) = raft.commit_latency {
        samples.put("quorate_raft_commit_seconds", &[], commit.as_secs_f64());
    }
    let (reachable, majority) =
        (raft.voters.iter().filter(|peer| peer.reachable).count(), raft.voters.len() / 2 + 1);
    samples.put("quorate_raft_failure_tolerance", &[], reachable.saturating_sub(majority));
    for peer in &raft.voters {
        if let Some(contact) = peer.contact_age {
            samples.put("quorate_raft_contact_age_seconds", &[&peer.name], contact.as_secs_f64());
        }
        if let Some(lag) = peer.lag_entries {
            samples.put("quorate_raft_lag_entries", &[&peer.name], lag);
        }
    }
}

fn add_all_cluster_metrics(
    samples: &mut Samples,
    snapshot: &NodeSnapshot,
    failovers: &FailoverCounter,
) {
    let Some(control_state) = &snapshot.control_state else { return };
    for ((cluster, reason), count) in failovers.count(control_state) {
        samples.put("quorate_failovers_total", &[cluster.as_str(), reason], count);
    }
    if !snapshot.raft.as_ref().is_some_and(|raft| raft.is_leader) {
        return;
    }
    for (name, state) in &control_state.clusters {
        let leader_status = snapshot.leader_status.get(name).cloned().unwrap_or_default();
        add_cluster_metrics(samples, name.as_str(), state, &leader_status);
        if let Some(backups) = &leader_status.backups {
            self::add_backup_metrics(samples, name.as_str(), backups, snapshot.wall);
        }
    }
}

fn add_cluster_metrics(
    samples: &mut Samples,
    name: &str,
    state: &ClusterState,
    leader_status: &LeaderClusterStatus,
) {
    let labels = [name];
    samples.put("quorate_epoch", &labels, state.epoch);
    samples.put("quorate_members", &labels, state.members.len());
    // A standby cluster has no primary that members could stream from or acknowledge to.
    let is_standby_cluster =
        leader_status.backups.as_ref().is_some_and(|backups| backups.follows.is_some());
    if is_standby_cluster && state.phase == ClusterPhase::AwaitingMembers {
        return;
    }
    samples.put("quorate_standbys_streaming", &labels, leader_status.streaming);
    samples.put("quorate_write_quorum", &labels, state.current_sync().map_or(0, |sync| sync.w));
    let wanted = match state.spec.synchronous {
        quorate_domain::state::SynchronousMode::Async => 0,
        _ => state.spec.write_quorum,
    };
    samples.put("quorate_write_quorum_wanted", &labels, wanted);
    samples.put("quorate_upgrade_pause", &labels, u8::from(pausing_operation(state).is_some()));
    if let Some(age) = leader_status.lease_age {
        samples.put("quorate_lease_age_seconds", &labels, age.as_secs_f64());
    }
    if let Some(expected) = leader_status.expected_failover {
        samples.put("quorate_expected_failover_seconds", &labels, expected.as_secs_f64());
    }
    let Some(failover) = FailoverTiming::last(state) else { return };
    for (phase, duration) in failover.phases {
        samples.put("quorate_failover_seconds", &[name, phase], duration.as_secs_f64());
    }
    samples.put("quorate_failover_timestamp_seconds", &labels, failover.at.0 as f64 / 1e3);
}

fn add_backup_metrics(
    samples: &mut Samples,
    cluster: &str,
    coverage: &BackupCoverage,
    now: WallMillis,
) {
    let seconds = |at: WallMillis| at.0 as f64 / 1e3;
    let age = |at: WallMillis| Duration::from_millis(now.0.saturating_sub(at.0)).as_secs_f64();
    let all = [
        ("oldest_timestamp_seconds", coverage.from.map(seconds)),
        ("newest_timestamp_seconds", coverage.from.and(coverage.until).map(seconds)),
        ("behind_seconds", coverage.recovery_lag(now).map(|behind| behind.as_secs_f64())),
        ("base_age_seconds", coverage.last_base_backup_time().map(age)),
        ("base_bytes", coverage.base.map(|base| base.bytes as f64)),
        ("verified_timestamp_seconds", coverage.verified.map(seconds)),
        ("repositories_unreachable", Some(coverage.sites_away.into())),
    ];
    for (name, value) in all {
        if let Some(value) = value {
            samples.put(&format!("quorate_backup_{name}"), &[cluster], value);
        }
    }
}

/// Timing of the last completed failover or switchover.
struct FailoverTiming {
    phases: [(&'static str, Duration); 3],
    at: WallMillis,
}

impl FailoverTiming {
    fn last(state: &ClusterState) -> Option<Self> {
        let events = || state.history.iter().rev();
        let at = |epoch: Epoch, is: fn(&EventKind) -> bool| {
            events().find(|event| event.epoch == epoch && is(&event.kind)).map(|event| event.at)
        };
        let active = events().find(|event| matches!(event.kind, EventKind::Activated { .. }))?;
        let epoch = active.epoch;
        let granted = at(epoch, |kind| matches!(kind, EventKind::Granted { .. }))?;
        let promoted = at(epoch, |kind| matches!(kind, EventKind::Promoted { .. }))?;
        // The first epoch has no closed predecessor.
        let closed = events().find_map(|event| match &event.kind {
            EventKind::EpochClosed { closed, .. } if *closed < epoch => Some(event.at),
            _ => None,
        });
        let duration =
            |from: WallMillis, to: WallMillis| Duration::from_millis(to.0.saturating_sub(from.0));
        let phases = [
            ("grant", duration(closed.unwrap_or(granted), granted)),
            ("promote", duration(granted, promoted)),
            ("activate", duration(promoted, active.at)),
        ];
        Some(Self { phases, at: active.at })
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::fixture::{cluster, m};
    use quorate_domain::state::alarm::{Alarm, AlarmCode};
    use quorate_domain::state::observation::ClientSlot;
    use quorate_types::disk_space::DiskSpace;

    use super::*;
    use crate::fixture::{MemberCase, snapshot_for};

    /// Renders the Prometheus output lines of test nodes, set up so that every metric has a value.
    fn lines() -> Vec<String> {
        let port = HttpPort { is_node_port: true, ..HttpPort::default() };
        let mut out = Vec::new();
        for state in [MemberCase::Primary, MemberCase::Quorum] {
            let mut snapshot = snapshot_for(state);
            let mut local = snapshot.members[0].clone();
            let space = Some(DiskSpace {
                free_bytes: 5,
                total_bytes: 9,
                inodes: None,
                wal_segment_bytes: None,
            });
            (local.report.disks.data, local.report.disks.wal) = (space, space);
            let slot = ClientSlot {
                name: "cdc".to_owned(),
                logical: true,
                copied: true,
                needs_restart: false,
            };
            local.report.slots = vec![slot];
            local.report.alarms = ["/", "/\"x\"\\"]
                .map(|subject| Alarm::with_subject(AlarmCode::SpaceLow, subject, "low"))
                .to_vec();
            snapshot.members = vec![local].into();
            let failovers = FailoverCounter::default();
            failovers.count(&quorate_domain::ControlState::default());
            out.extend(render(&port, &snapshot, &failovers).lines().map(str::to_owned));
        }
        out
    }

    #[test]
    fn every_defined_metric_is_exported() {
        let lines = lines();
        for metric in METRICS {
            let value = |line: &&String| {
                line.strip_prefix(metric.name).is_some_and(|rest| rest.starts_with(['{', ' ']))
            };
            assert!(lines.iter().any(|line| value(&line)), "{} is never exported", metric.name);
            assert_eq!(metric.kind == MetricKind::Counter, {
                metric.name.ends_with("_total") || metric.name.contains("_location")
            });
        }
        assert_eq!(METRICS.iter().filter(|m| m.name.starts_with("patroni_")).count(), 26);
    }

    #[test]
    fn output_is_in_prometheus_format() {
        let lines = lines();
        for line in [
            "# TYPE patroni_primary gauge",
            "patroni_primary{scope=\"main\",name=\"a\"} 1",
            "patroni_primary{scope=\"main\",name=\"b\"} 0",
            "patroni_version{scope=\"main\",name=\"a\"} 40104",
            "patroni_xlog_location{scope=\"main\",name=\"a\"} 10485760",
            "patroni_postmaster_start_time{scope=\"main\",name=\"a\"} 1700000000",
            "quorate_alarm{cluster=\"main\",member=\"a\",code=\"space-low\"} 2",
            "quorate_replication_lag_bytes{cluster=\"main\",member=\"b\"} 5242880",
            "quorate_replication_lag_seconds{cluster=\"main\",member=\"b\"} 1",
            "quorate_raft_failure_tolerance 1",
            "# HELP quorate_takeovers_total Deprecated alias of quorate_failovers_total",
            "quorate_takeovers_total{cluster=\"main\",reason=\"crashed\"} 0",
            "quorate_standbys_streaming{cluster=\"main\"} 2",
            "quorate_failovers_total{cluster=\"main\",reason=\"crashed\"} 0",
            "quorate_proxy_pool_wait_seconds_total{cluster=\"cluster\",proxy=\"proxy\",user=\"user\",database=\"database\"} 0.000001",
            "quorate_backup_behind_seconds{cluster=\"main\"} 2",
            "quorate_backup_base_age_seconds{cluster=\"main\"} 3600",
        ] {
            assert!(lines.iter().any(|l| l == line), "{line} is missing in\n{}", lines.join("\n"));
        }
        assert_eq!(escape_label("a\"b\\c\nd"), "a\\\"b\\\\c\\nd");
    }

    #[test]
    fn member_port_exports_only_that_member() {
        let snapshot = snapshot_for(MemberCase::Primary);
        let exported = |member| {
            let port = HttpPort { member: Some((cluster(), m(member))), ..HttpPort::default() };
            render(&port, &snapshot, &FailoverCounter::default())
        };
        assert!(
            exported("a").contains("patroni_primary") && !exported("a").contains("quorate_raft")
        );
        assert_eq!(exported("z"), "");
    }
}
