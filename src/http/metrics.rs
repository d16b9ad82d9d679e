//! Collects metric values for a request and renders them in the Prometheus text format.
//!
//! Each node exports metrics for its own members and controller. Only the leader exports
//! cluster-wide metrics, so that they appear once.

mod table;
mod tally;

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};
use std::time::Duration;

use quorate_domain::backup::Coverage;
use quorate_domain::event::EventKind;
use quorate_domain::observation::{Condition, StandbyView};
use quorate_domain::own::Own;
use quorate_domain::state::{ClusterState, Phase};
use quorate_types::{Epoch, WallMillis};

use crate::answer::Port;
use crate::document::last_seen;
use crate::sight::{Confirms, Led, Raft, Sight};
use crate::words::{self, Role, State, streams};
pub use table::{Kind, Metric, TABLE, page};
pub use tally::Tally;

/// Samples by metric name, each as (labels, value).
#[derive(Default)]
struct Samples(BTreeMap<&'static str, Vec<(String, String)>>);

impl Samples {
    /// Adds a sample. `labels` holds the label values in the order that the metric's definition
    /// lists them.
    fn put(&mut self, name: &str, labels: &[&str], value: impl Display) {
        let Some(metric) = table::metric(name) else {
            debug_assert!(false, "{name} is not in the table");
            return;
        };
        let names = metric.labels.split_whitespace();
        debug_assert_eq!(names.clone().count(), labels.len(), "{name}");
        let pairs: Vec<_> = names
            .zip(labels)
            .map(|(name, value)| format!("{name}=\"{}\"", escaped(value)))
            .collect();
        self.0.entry(metric.name).or_default().push((pairs.join(","), value.to_string()));
    }
}

/// Escapes a label value (Prometheus docs, "Text-based format").
fn escaped(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

/// Renders all metrics of a port.
pub(crate) fn text(port: &Port, sight: &Sight, tally: &Tally) -> String {
    let mut samples = Samples::default();
    let is_asked = |own: &&Own| {
        let named = port.member.as_ref();
        port.of_node || named.is_some_and(|(c, m)| (c, m) == (&own.cluster, &own.name))
    };
    for own in sight.members.iter().filter(is_asked) {
        as_patroni(&mut samples, sight, own);
        member(&mut samples, sight, own);
    }
    if port.of_node {
        samples.put("quorate_info", &[&sight.control_plane, &sight.node, sight.version], 1);
        if let Some(raft) = &sight.raft {
            controller(&mut samples, raft);
        }
        clusters(&mut samples, sight, tally);
        for (name, labels, value) in &sight.told {
            let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
            match name.contains("_seconds") {
                true => samples.put(name, &labels, Duration::from_micros(*value).as_secs_f64()),
                false => samples.put(name, &labels, value),
            }
        }
    }
    let mut out = String::new();
    for metric in TABLE {
        let Some(values) = samples.0.get(metric.name) else { continue };
        let (name, kind) = (metric.name, metric.kind.word());
        // Writing to a String cannot fail.
        let _ = writeln!(out, "# HELP {name} {}\n# TYPE {name} {kind}", metric.help);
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
fn as_patroni(samples: &mut Samples, sight: &Sight, own: &Own) {
    let labels = [own.cluster.as_str(), own.name.as_str()];
    let mut put = |name: &str, value: f64| samples.put(&format!("patroni_{name}"), &labels, value);
    let flag = |is: bool| if is { 1.0 } else { 0.0 };
    let (role, state) = (Role::of(own, sight.now), State::of(own));
    let running = state == State::Running;
    let seconds = |us: i64| us as f64 / 1e6;
    let known = sight.clusters.get(&own.cluster).map(|cluster| &cluster.state);
    let confirms = sight.confirms(own).filter(|_| role == Role::Replica);
    let (mut written, mut received, mut replayed, mut timeline) = (0, 0, 0, 0);
    let mut failsafe = false;
    match &own.report.condition {
        Condition::Primary(view) => {
            (written, timeline, failsafe) = (view.flushed.0, view.epoch.0, view.failsafe);
        }
        Condition::Standby(StandbyView { replay, flushed, wal_epoch, .. }) => {
            received = own.server.received.unwrap_or(*flushed).0;
            (replayed, timeline) = (replay.0, wal_epoch.0);
        }
        _ => {}
    }
    let following = words::following(own);
    if let Some(state) = following {
        (received, replayed) = (state.replayed.0, state.replayed.0);
        timeline = state.timeline.map_or(0, |timeline| timeline.epoch().0);
    }
    put("version", words::version_number(words::PATRONI).into());
    put("postgres_running", flag(running));
    put("postmaster_start_time", seconds(own.server.started_us));
    put("primary", flag(role == Role::Primary));
    put("xlog_location", written as f64);
    put("standby_leader", flag(following.is_some()));
    put("replica", flag(role == Role::Replica && running));
    put("sync_standby", flag(confirms == Some(Confirms::ByPriority)));
    put("quorum_standby", flag(confirms == Some(Confirms::InQuorum)));
    put("xlog_received_location", received as f64);
    put("xlog_replayed_location", replayed as f64);
    put("xlog_replayed_timestamp", seconds(own.server.replayed_us.unwrap_or(0)));
    put("xlog_paused", flag(own.server.paused));
    put("postgres_streaming", flag(streams(own)));
    let archive = role == Role::Replica && running && !streams(own);
    put("postgres_in_archive_recovery", flag(archive));
    put("postgres_server_version", words::server_version(&own.report.about.postgresql).into());
    let has_no_primary = known.is_none_or(|state| state.active_primary().is_none());
    put("cluster_unlocked", flag(has_no_primary && following.is_none()));
    put("failsafe_mode_is_active", flag(failsafe));
    put("postgres_timeline", timeline as f64);
    put("dcs_last_seen", last_seen(sight).unwrap_or(0) as f64);
    put("pending_restart", flag(!own.report.settings.pending.is_empty()));
    put("is_paused", flag(known.is_some_and(|state| state.paused.is_some())));
    put("postgres_state", state.number().into());
    let enabled = known.is_some_and(|state| state.spec.failsafe);
    put("failsafe_mode_enabled", flag(enabled));
    let asked = |state: &ClusterState| {
        state.open_tenure().is_some_and(|t| t.failsafe && t.peers.contains(&own.name))
    };
    put("failsafe_member", flag(known.is_some_and(|state| asked(state))));
    put("failover_priority", words::failover_priority(&own.tags, own.priority).into());
}

fn member(samples: &mut Samples, sight: &Sight, own: &Own) {
    let labels = [own.cluster.as_str(), own.name.as_str()];
    if let Some(lease) = own.lease.filter(|_| own.open.is_some()) {
        let left = lease.stop_at.since(sight.now).as_secs_f64();
        samples.put("quorate_lease_remaining_seconds", &labels, left);
    }
    if let Some((_, replayed)) = sight.lag(own) {
        samples.put("quorate_replication_lag_bytes", &labels, replayed);
        let age = own.server.replayed_us.map(|at| sight.wall.0 as f64 / 1e3 - at as f64 / 1e6);
        let age = if replayed == 0 { Some(0.0) } else { age.map(|age| age.max(0.0)) };
        let age = words::following(own).map(|state| state.lag_ms as f64 / 1e3).or(age);
        if let Some(age) = age {
            samples.put("quorate_replication_lag_seconds", &labels, age);
        }
    }
    let disks = own.report.disks;
    for (volume, space) in [("data", disks.data), ("wal", disks.wal)] {
        let Some(space) = space else { continue };
        let labels = [labels[0], labels[1], volume];
        samples.put("quorate_disk_free_bytes", &labels, space.free_bytes);
        samples.put("quorate_disk_size_bytes", &labels, space.total_bytes);
    }
    if matches!(own.report.condition, Condition::Primary(_)) {
        for slot in &own.report.slots {
            let labels = [labels[0], labels[1], &slot.name];
            samples.put("quorate_slot_survives_failover", &labels, u8::from(slot.copied));
        }
    }
    let mut alarms: BTreeMap<&str, u32> = BTreeMap::new();
    for alarm in &own.report.alarms {
        *alarms.entry(alarm.code.name()).or_default() += 1;
    }
    for (code, count) in alarms {
        samples.put("quorate_alarm", &[labels[0], labels[1], code], count);
    }
}

fn controller(samples: &mut Samples, raft: &Raft) {
    samples.put("quorate_raft_term", &[], raft.term);
    samples.put("quorate_raft_applied_index", &[], raft.applied);
    samples.put("quorate_raft_leader", &[], u8::from(raft.leads));
    samples.put("quorate_raft_has_leader", &[], u8::from(raft.has_leader));
    samples.put("quorate_raft_append_seconds", &[], raft.append.as_secs_f64());
    if !raft.leads {
        return;
    }
    if let Some(commit) = raft.commit {
        samples.put("quorate_raft_commit_seconds", &[], commit.as_secs_f64());
    }
    let (answer, majority) =
        (raft.voters.iter().filter(|peer| peer.answers).count(), raft.voters.len() / 2 + 1);
    samples.put("quorate_raft_failure_tolerance", &[], answer.saturating_sub(majority));
    for peer in &raft.voters {
        if let Some(contact) = peer.contact {
            samples.put("quorate_raft_contact_age_seconds", &[&peer.name], contact.as_secs_f64());
        }
        if let Some(lag) = peer.lag_entries {
            samples.put("quorate_raft_lag_entries", &[&peer.name], lag);
        }
    }
}

fn clusters(samples: &mut Samples, sight: &Sight, tally: &Tally) {
    let Some(agreed) = &sight.agreed else { return };
    for ((cluster, reason), count) in tally.count(agreed) {
        samples.put("quorate_takeovers_total", &[cluster.as_str(), reason], count);
    }
    if !sight.raft.as_ref().is_some_and(|raft| raft.leads) {
        return;
    }
    for (name, state) in &agreed.clusters {
        let led = sight.led.get(name).cloned().unwrap_or_default();
        cluster(samples, name.as_str(), state, &led);
        if let Some(backups) = &led.backups {
            self::backups(samples, name.as_str(), backups, sight.wall);
        }
    }
}

fn cluster(samples: &mut Samples, name: &str, state: &ClusterState, led: &Led) {
    let labels = [name];
    samples.put("quorate_epoch", &labels, state.epoch);
    samples.put("quorate_members", &labels, state.members.len());
    // A standby cluster has no primary that members could stream from or acknowledge to.
    let follows = led.backups.as_ref().is_some_and(|backups| backups.follows.is_some());
    if follows && state.phase == Phase::AwaitingMembers {
        return;
    }
    samples.put("quorate_standbys_streaming", &labels, led.streaming);
    samples.put("quorate_write_quorum", &labels, state.current_sync().map_or(0, |sync| sync.w));
    let wanted = match state.spec.synchronous {
        quorate_domain::state::SynchronousMode::Async => 0,
        _ => state.spec.write_quorum,
    };
    samples.put("quorate_write_quorum_wanted", &labels, wanted);
    if let Some(age) = led.lease_age {
        samples.put("quorate_lease_age_seconds", &labels, age.as_secs_f64());
    }
    let Some(takeover) = Takeover::last(state) else { return };
    for (phase, took) in takeover.phases {
        samples.put("quorate_takeover_seconds", &[name, phase], took.as_secs_f64());
    }
    samples.put("quorate_takeover_timestamp_seconds", &labels, takeover.at.0 as f64 / 1e3);
}

fn backups(samples: &mut Samples, cluster: &str, known: &Coverage, now: WallMillis) {
    let seconds = |at: WallMillis| at.0 as f64 / 1e3;
    let age = |at: WallMillis| Duration::from_millis(now.0.saturating_sub(at.0)).as_secs_f64();
    let all = [
        ("oldest_timestamp_seconds", known.from.map(seconds)),
        ("newest_timestamp_seconds", known.from.and(known.until).map(seconds)),
        ("behind_seconds", known.behind(now).map(|behind| behind.as_secs_f64())),
        ("base_age_seconds", known.newest().map(age)),
        ("base_bytes", known.base.map(|base| base.bytes as f64)),
        ("verified_timestamp_seconds", known.verified.map(seconds)),
        ("sites_away", Some(known.sites_away.into())),
    ];
    for (name, value) in all {
        if let Some(value) = value {
            samples.put(&format!("quorate_backup_{name}"), &[cluster], value);
        }
    }
}

/// Timing of the last completed failover or switchover.
struct Takeover {
    phases: [(&'static str, Duration); 3],
    at: WallMillis,
}

impl Takeover {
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
        let took =
            |from: WallMillis, to: WallMillis| Duration::from_millis(to.0.saturating_sub(from.0));
        let phases = [
            ("grant", took(closed.unwrap_or(granted), granted)),
            ("promote", took(granted, promoted)),
            ("activate", took(promoted, active.at)),
        ];
        Some(Self { phases, at: active.at })
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::alarm::{Alarm, AlarmCode};
    use quorate_domain::fixture::{cluster, m};
    use quorate_domain::observation::ClientSlot;
    use quorate_types::space::Space;

    use super::*;
    use crate::fixture::{Case, case};

    /// Renders the metrics of nodes on which every metric has a value.
    fn lines() -> Vec<String> {
        let port = Port { of_node: true, ..Port::default() };
        let mut out = Vec::new();
        for state in [Case::Primary, Case::Quorum] {
            let mut sight = case(state);
            let mut own = sight.members[0].clone();
            let space = Some(Space { free_bytes: 5, total_bytes: 9, inodes: None });
            (own.report.disks.data, own.report.disks.wal) = (space, space);
            let slot = ClientSlot { name: "cdc".to_owned(), logical: true, copied: true };
            own.report.slots = vec![slot];
            own.report.alarms = ["/", "/\"x\"\\"]
                .map(|subject| Alarm::about(AlarmCode::SpaceLow, subject, "low"))
                .to_vec();
            sight.members = vec![own].into();
            let tally = Tally::default();
            tally.count(&quorate_domain::ControlState::default());
            out.extend(text(&port, &sight, &tally).lines().map(str::to_owned));
        }
        out
    }

    #[test]
    fn the_table_has_what_is_told_and_nothing_else() {
        let lines = lines();
        for metric in TABLE {
            let value = |line: &&String| {
                line.strip_prefix(metric.name).is_some_and(|rest| rest.starts_with(['{', ' ']))
            };
            assert!(lines.iter().any(|line| value(&line)), "{} is never told", metric.name);
            assert_eq!(metric.kind == Kind::Counter, {
                metric.name.ends_with("_total") || metric.name.contains("_location")
            });
        }
        assert_eq!(TABLE.iter().filter(|m| m.name.starts_with("patroni_")).count(), 26);
    }

    #[test]
    fn values_and_labels_are_as_prometheus_reads_them() {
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
            "quorate_standbys_streaming{cluster=\"main\"} 2",
            "quorate_takeovers_total{cluster=\"main\",reason=\"crashed\"} 0",
            "quorate_proxy_pool_wait_seconds_total{cluster=\"cluster\",proxy=\"proxy\",user=\"user\",database=\"database\"} 0.000001",
            "quorate_backup_behind_seconds{cluster=\"main\"} 2",
            "quorate_backup_base_age_seconds{cluster=\"main\"} 3600",
        ] {
            assert!(lines.iter().any(|l| l == line), "{line} is missing in\n{}", lines.join("\n"));
        }
        assert_eq!(escaped("a\"b\\c\nd"), "a\\\"b\\\\c\\nd");
    }

    #[test]
    fn a_port_of_a_member_tells_of_that_alone() {
        let sight = case(Case::Primary);
        let told = |member| {
            let port = Port { member: Some((cluster(), m(member))), ..Port::default() };
            text(&port, &sight, &Tally::default())
        };
        assert!(told("a").contains("patroni_primary") && !told("a").contains("quorate_raft"));
        assert_eq!(told("z"), "");
    }
}
