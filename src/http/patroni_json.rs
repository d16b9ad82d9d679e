//! Patroni-compatible JSON for `/patroni`, `/cluster`, `/history` and `/config`.
//!
//! Field names and structure follow Patroni. Fields that Patroni omits when they do not apply are
//! omitted here too, because tools test for their presence.

use quorate_domain::spec::{REDACTED, redacted_value, without_auth_options};
use quorate_domain::state::event::EventKind;
use quorate_domain::state::observation::{MemberCondition, StandbyView};
use quorate_domain::state::operation::ScheduledAction;
use quorate_domain::state::{ClusterSpec, ClusterState, OperationKind, SynchronousMode};
use quorate_domain::status::local_member::LocalMember;
use quorate_types::{Lsn, MemberName, WallMillis};
use serde_json::{Map, Value, json};

use crate::health::READY_LAG_BYTES;
use crate::patroni::{self, PATRONI_VERSION, PatroniRole, PatroniState, is_streaming};
use crate::snapshot::{ClusterSnapshot, MemberSnapshot, NodeSnapshot, SyncState};

/// The reason that PostgreSQL writes to a timeline history file when there is no recovery target,
/// which is always the case here.
const TIMELINE_SWITCH_REASON: &str = "no recovery target specified";

/// Builds the member JSON for a caller that may be a cross-origin web page. Addresses and setting
/// values are masked, but no field is removed, because tools treat a missing field as healthy.
pub(crate) fn masked_member_json(snapshot: &NodeSnapshot, local: &LocalMember) -> Value {
    let mut out = member_json(snapshot, local);
    let streams = out.get_mut("replication").and_then(Value::as_array_mut);
    for stream in streams.into_iter().flatten() {
        stream["client_addr"] = json!(REDACTED);
    }
    let reasons = out.get_mut("pending_restart_reason").and_then(Value::as_object_mut);
    for reason in reasons.into_iter().flat_map(|reasons| reasons.values_mut()) {
        *reason = json!({ "old_value": REDACTED, "new_value": REDACTED });
    }
    out
}

/// Builds the JSON for `/patroni` and the health checks.
pub(crate) fn member_json(snapshot: &NodeSnapshot, local: &LocalMember) -> Value {
    let mut out = Map::new();
    let mut put = |name: &str, value: Value| _ = out.insert(name.to_owned(), value);
    put("state", json!(PatroniState::from_member(local).as_str()));
    put("role", json!(PatroniRole::from_member(local, snapshot.now).as_str()));
    if local.responsive {
        put("server_version", json!(patroni::server_version(&local.report.about.postgresql)));
    }
    let patroni = json!({
        "version": PATRONI_VERSION, "scope": local.cluster.as_str(), "name": local.name.as_str(),
    });
    put("patroni", patroni);
    if local.responsive {
        add_server_fields(local, &mut put);
    }
    if let Some(state) = patroni::standby_cluster_replay(local) {
        put("xlog", json!({ "replayed_location": state.replayed.0, "paused": false }));
        put(
            "replication_state",
            json!(if state.streaming { "streaming" } else { "in archive recovery" }),
        );
    }
    if let Some(seen) = dcs_last_seen(snapshot) {
        put("dcs_last_seen", json!(seen));
    }
    let tags = patroni::tags(&local.tags, local.priority);
    if !tags.is_empty() {
        put("tags", Value::Object(tags));
    }
    match snapshot
        .sync_state(local)
        .filter(|_| PatroniRole::from_member(local, snapshot.now) == PatroniRole::Replica)
    {
        Some(SyncState::Priority) => put("sync_standby", json!(true)),
        Some(SyncState::Quorum) => put("quorum_standby", json!(true)),
        _ => {}
    }
    let mut epoch = None;
    if let Some(ClusterSnapshot { state, .. }) = snapshot.clusters.get(&local.cluster) {
        epoch = Some(state.epoch.0);
        if let Some(id) = snapshot.former_system_id(local).or(state.system_id) {
            put("database_system_identifier", json!(id.to_string()));
        }
        if state.paused.is_some() {
            put("pause", json!(true));
        }
        if let Some(at) = scheduled_restart(state, &local.name) {
            put("scheduled_restart", json!({ "schedule": iso_timestamp(at) }));
        }
        if state.active_primary().is_none() && patroni::standby_cluster_replay(local).is_none() {
            put("cluster_unlocked", json!(true));
        }
    }
    if matches!(&local.report.condition, MemberCondition::Primary(view) if view.failsafe) {
        put("failsafe_mode_is_active", json!(true));
    }
    let pending = &local.report.settings.pending;
    if !pending.is_empty() {
        let change = |p: &quorate_domain::spec::PendingSetting| {
            let (old, new) = p.redacted_values();
            (p.name.clone(), json!({ "old_value": old, "new_value": new }))
        };
        put("pending_restart", json!(true));
        put("pending_restart_reason", Value::Object(pending.iter().map(change).collect()));
    }
    let lease = local.lease.filter(|_| local.accepts_writes(snapshot.now));
    put(
        "quorate",
        json!({
            "version": snapshot.version,
            "control_plane": snapshot.control_plane,
            "node": snapshot.node,
            "epoch": epoch,
            "lease_seconds": lease.map(|lease| lease.stop_at.since(snapshot.now).as_secs_f64()),
        }),
    );
    Value::Object(out)
}

/// Adds the values reported by the member's PostgreSQL server to its Patroni-compatible JSON.
fn add_server_fields(local: &LocalMember, put: &mut impl FnMut(&str, Value)) {
    let server = &local.server;
    if server.started_us > 0 {
        put("postmaster_start_time", json!(patroni::format_timestamp(server.started_us, ' ')));
    }
    match &local.report.condition {
        MemberCondition::Primary(view) => {
            put("xlog", json!({ "location": view.flushed.unwrap_or_default().0 }));
            put("timeline", json!(view.epoch.0));
        }
        MemberCondition::Standby(StandbyView { replay, flushed, wal_epoch, .. }) => {
            put(
                "xlog",
                json!({
                    "received_location": server.received.unwrap_or(*flushed).0,
                    "replayed_location": replay.0,
                    "replayed_timestamp": server.replayed_us.map(|us| patroni::format_timestamp(us, ' ')),
                    "paused": server.paused,
                }),
            );
            if wal_epoch.0 > 0 {
                put("timeline", json!(wal_epoch.0));
            }
            if is_streaming(local) {
                put("replication_state", json!("streaming"));
            }
        }
        _ => {}
    }
    if !server.streams.is_empty() {
        let stream = |s: &quorate_domain::status::local_member::ReplicationConnection| {
            json!({
                "application_name": s.name,
                "client_addr": Some(&s.address).filter(|a| !a.is_empty()),
                "state": s.state,
                "sync_state": s.sync_state,
                "sync_priority": s.sync_priority,
            })
        };
        put("replication", Value::Array(server.streams.iter().map(stream).collect()));
    }
}

/// Returns the time of the agent's last response from a controller, in seconds since the Unix
/// epoch.
pub(crate) fn dcs_last_seen(snapshot: &NodeSnapshot) -> Option<u64> {
    let ago =
        u64::try_from(snapshot.now.since(snapshot.last_contact?).as_millis()).unwrap_or(u64::MAX);
    Some(snapshot.wall.0.saturating_sub(ago) / 1000)
}

/// Builds the JSON for Patroni's `/cluster` endpoint. Assumes that all members serve HTTP on
/// `port`.
pub(crate) fn cluster_json(snapshot: &NodeSnapshot, local: &LocalMember, port: u16) -> Value {
    let Some(cluster_info) = snapshot.clusters.get(&local.cluster) else {
        return json!({ "scope": local.cluster.as_str(), "members": [] });
    };
    let state = &cluster_info.state;
    let members =
        state.members.keys().map(|name| cluster_member_json(cluster_info, local, name, port));
    let mut out =
        json!({ "scope": local.cluster.as_str(), "members": members.collect::<Vec<_>>() });
    if state.paused.is_some() {
        out["pause"] = json!(true);
    }
    if let Some(switchover) = scheduled_switchover(state) {
        out["scheduled_switchover"] = switchover;
    }
    out
}

fn scheduled_switchover(state: &ClusterState) -> Option<Value> {
    state.scheduled.values().find_map(|operation| match &operation.kind {
        OperationKind::Later { at, what: ScheduledAction::Switchover { target } } => {
            let mut out = json!({ "at": iso_timestamp(*at) });
            if let Some(from) = state.active_primary() {
                out["from"] = json!(from.as_str());
            }
            if let Some(to) = target {
                out["to"] = json!(to.as_str());
            }
            Some(out)
        }
        _ => None,
    })
}

fn scheduled_restart(state: &ClusterState, name: &MemberName) -> Option<WallMillis> {
    state.scheduled.values().find_map(|operation| match &operation.kind {
        OperationKind::Later { at, what: ScheduledAction::Restart { member, .. } } => {
            (member.as_ref() == Some(name)).then_some(*at)
        }
        _ => None,
    })
}

fn iso_timestamp(at: WallMillis) -> String {
    patroni::format_timestamp(i64::try_from(at.0.saturating_mul(1000)).unwrap_or(i64::MAX), 'T')
}

fn cluster_member_json(
    cluster_info: &ClusterSnapshot,
    local: &LocalMember,
    name: &MemberName,
    port: u16,
) -> Value {
    let state = &cluster_info.state;
    let Some(member) = state.members.get(name) else { return Value::Null };
    let other = cluster_info.members.get(name).cloned().unwrap_or_default();
    let is_primary = state.active_primary() == Some(name);
    let role = match cluster_info.sync_state(name) {
        _ if is_primary => "leader",
        SyncState::Priority => "sync_standby",
        SyncState::Quorum => "quorum_standby",
        SyncState::Async => "replica",
    };
    let status = match &other {
        _ if *name == local.name && !is_streaming(local) => {
            PatroniState::from_member(local).as_str()
        }
        other if !other.is_reporting() => "unknown",
        _ if is_primary => "running",
        // A standby's LSN is known only while it streams.
        MemberSnapshot { lsn: Some(_), .. } => "streaming",
        _ => "running",
    };
    let (host, sql_port) = member.address.rsplit_once(':').unwrap_or((&member.address, "5432"));
    let at = member.agent_address.as_deref().and_then(|a| a.rsplit_once(':')).map_or(host, |a| a.0);
    let mut out = json!({
        "name": name.as_str(),
        "role": role,
        "state": status,
        "api_url": format!("http://{at}:{port}/patroni"),
        "host": host.trim_matches(['[', ']']),
        "port": sql_port.parse::<u16>().unwrap_or(5432),
    });
    if is_primary || status == "streaming" {
        out["timeline"] = json!(state.epoch.0);
    }
    let tags = patroni::tags(&member.tags, member.priority);
    if !tags.is_empty() {
        out["tags"] = Value::Object(tags);
    }
    if *name == local.name && !local.report.settings.pending.is_empty() {
        out["pending_restart"] = json!(true);
    }
    if !is_primary {
        let (replayed, end) = (other.lsn, cluster_info.primary_lsn());
        let received = match &local.report.condition {
            MemberCondition::Standby(view) if *name == local.name => Some(view.flushed),
            _ => other.flush_lsn,
        };
        let lag = |at: Option<Lsn>| {
            end.zip(at).map_or(json!("unknown"), |(end, at)| json!(end.0.saturating_sub(at.0)))
        };
        let lsn_json = |at: Option<Lsn>| at.map_or(json!("unknown"), |at| json!(at.to_string()));
        out["lsn"] = lsn_json(received.max(replayed));
        out["lag"] = lag(received.max(replayed));
        out["receive_lsn"] = lsn_json(received);
        out["receive_lag"] = lag(received);
        out["replay_lsn"] = lsn_json(replayed);
        out["replay_lag"] = lag(replayed);
    }
    out
}

/// Builds the JSON for `/history`: the end LSN of each timeline, and which member started the next
/// one and when. Nodes without a controller have only the LSNs.
pub(crate) fn history_json(snapshot: &NodeSnapshot, local: &LocalMember) -> Value {
    let Some(ClusterSnapshot { state, .. }) = snapshot.clusters.get(&local.cluster) else {
        return json!([]);
    };
    let control_state = snapshot
        .control_state
        .as_ref()
        .and_then(|control_state| control_state.cluster(&local.cluster));
    let line = |pair: &[quorate_domain::protocol::lineage::LineageEntry]| {
        let [before, next] = pair else { return Value::Null };
        let promoted = control_state.into_iter().flat_map(|state| &state.history).find_map(
            |event| match &event.kind {
                EventKind::Promoted { member, .. } if event.epoch == next.epoch => {
                    Some((iso_timestamp(event.at), member.to_string()))
                }
                _ => None,
            },
        );
        match promoted {
            Some((at, by)) => json!([before.epoch.0, next.start.0, TIMELINE_SWITCH_REASON, at, by]),
            None => json!([before.epoch.0, next.start.0, TIMELINE_SWITCH_REASON]),
        }
    };
    Value::Array(state.lineage.0.windows(2).map(line).collect())
}

/// The cluster configuration without its secrets: this endpoint has no authentication.
pub(crate) fn config_json(snapshot: &NodeSnapshot, local: &LocalMember) -> Option<Value> {
    let state = &snapshot.clusters.get(&local.cluster)?.state;
    Some(spec_json(&state.spec, state.paused.is_some()))
}

/// Returns a `pg_hba.conf` rule without its authentication options, which may hold passwords.
pub(crate) fn masked_hba_rule(line: &str) -> String {
    match line.contains('=') {
        true => format!("{} {REDACTED}", without_auth_options(line)),
        false => line.to_owned(),
    }
}

pub(crate) fn spec_json(spec: &ClusterSpec, is_paused: bool) -> Value {
    let synchronous = match spec.synchronous {
        SynchronousMode::Quorum => json!("quorum"),
        SynchronousMode::Priority => json!(true),
        SynchronousMode::Async => json!(false),
    };
    let parameters = spec.parameters.iter();
    let parameters: Map<String, Value> = parameters
        .map(|(name, value)| (name.clone(), json!(redacted_value(name, value))))
        .collect();
    let hba: Vec<String> = spec.hba.iter().map(|line| masked_hba_rule(line)).collect();
    let mut out = json!({
        "ttl": spec.timing.ttl_ms.div_ceil(1000),
        "loop_wait": spec.timing.renew_ms.div_ceil(1000),
        "retry_timeout": spec.timing.suspect_ms.div_ceil(1000),
        "maximum_lag_on_failover": spec.max_lag_bytes.unwrap_or(READY_LAG_BYTES),
        "synchronous_mode": synchronous,
        "synchronous_mode_strict": spec.write_quorum_min > 0,
        "synchronous_node_count": spec.write_quorum,
        "maximum_lag_on_syncnode": spec.sync_lag_bytes_max,
        "member_slots_ttl": spec.slot_ttl_ms.div_ceil(1000),
        "failsafe_mode": spec.failsafe,
        "postgresql": {
            "use_pg_rewind": true,
            "use_slots": true,
            "parameters": parameters,
            "pg_hba": hba,
            "pg_ident": spec.ident,
        },
    });
    if is_paused {
        out["pause"] = json!(true);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{MemberCase, snapshot_for};

    #[test]
    fn member_json_has_patroni_fields() {
        let snapshot = snapshot_for(MemberCase::Primary);
        let body = member_json(&snapshot, &snapshot.members[0]);
        for (name, value) in [
            ("state", json!("running")),
            ("role", json!("primary")),
            ("server_version", json!(150_006)),
            ("postmaster_start_time", json!("2023-11-14 22:13:20.000000+00:00")),
            ("xlog", json!({ "location": 10 << 20 })),
            ("timeline", json!(2)),
            ("dcs_last_seen", json!(1_700_000_060)),
            ("database_system_identifier", json!("7000000000000000001")),
            ("patroni", json!({ "version": "4.1.4", "scope": "main", "name": "a" })),
        ] {
            assert_eq!(body[name], value, "{name}");
        }
        assert_eq!(body["replication"][0]["application_name"], "b");
        for absent in ["pause", "cluster_unlocked", "sync_standby", "quorum_standby", "tags"] {
            assert!(body.get(absent).is_none(), "{absent}");
        }
        let snapshot = snapshot_for(MemberCase::Quorum);
        let body = member_json(&snapshot, &snapshot.members[0]);
        assert_eq!((&body["role"], &body["quorum_standby"]), (&json!("replica"), &json!(true)));
        assert_eq!(body["replication_state"], "streaming");
        assert_eq!(body["xlog"]["replayed_location"], 5 << 20);
        assert_eq!(body["xlog"]["replayed_timestamp"], "2023-11-14 22:14:19.000000+00:00");
        let snapshot = snapshot_for(MemberCase::Down);
        let body = member_json(&snapshot, &snapshot.members[0]);
        assert_eq!((&body["state"], body.get("xlog")), (&json!("crashed"), None));
    }

    #[test]
    fn a_cluster_lists_its_members_with_their_lag() {
        let snapshot = snapshot_for(MemberCase::Quorum);
        let body = cluster_json(&snapshot, &snapshot.members[0], 8008);
        let members = body["members"].as_array().unwrap();
        let of = |i: usize, name: &str| members[i][name].clone();
        assert_eq!(body["scope"], "main");
        assert_eq!([of(0, "role"), of(0, "state")], [json!("leader"), json!("running")]);
        assert_eq!([of(1, "role"), of(1, "state")], [json!("quorum_standby"), json!("streaming")]);
        assert_eq!([of(1, "lag"), of(1, "replay_lag")], [json!(0), json!(5 << 20)]);
        assert_eq!([of(2, "state"), of(2, "lag")], [json!("unknown"), json!("unknown")]);
        assert!(members[0].get("lag").is_none());
        assert!(of(1, "api_url").as_str().unwrap().ends_with(":8008/patroni"));
    }

    #[test]
    fn history_lists_each_timeline_switch() {
        let snapshot = snapshot_for(MemberCase::Primary);
        let body = history_json(&snapshot, &snapshot.members[0]);
        let at = "2023-11-14T22:13:20.000000+00:00";
        assert_eq!(body, json!([[1, 200, TIMELINE_SWITCH_REASON, at, "a"]]));
    }

    #[test]
    fn config_is_stable_over_time() {
        let mut snapshot = snapshot_for(MemberCase::Primary);
        let before = config_json(&snapshot, &snapshot.members[0]).unwrap();
        assert_eq!((&before["ttl"], &before["synchronous_mode"]), (&json!(3), &json!("quorum")));
        snapshot.wall = WallMillis(snapshot.wall.0 + 5000);
        assert_eq!(config_json(&snapshot, &snapshot.members[0]), Some(before));
    }

    #[test]
    fn the_receive_lag_of_other_standbys_is_known() {
        let snapshot = snapshot_for(MemberCase::Primary);
        let body = cluster_json(&snapshot, &snapshot.members[0], 8008);
        assert_eq!(body["members"][1]["receive_lag"], 0);
        assert_eq!(body["members"][1]["replay_lag"], 5 << 20);
    }

    #[test]
    fn a_configuration_has_no_secrets() {
        let mut snapshot = snapshot_for(MemberCase::Primary);
        let state = &mut snapshot.clusters.values_mut().next().unwrap().state;
        let spec = &mut std::sync::Arc::make_mut(state).spec;
        spec.hba = vec!["host all all all ldap ldapbindpasswd=hunter2".to_owned()];
        for (name, value) in [("ai.api_key", "hunter2"), ("work_mem", "8MB")] {
            spec.parameters.insert(name.to_owned(), value.to_owned());
        }
        let body = config_json(&snapshot, &snapshot.members[0]).unwrap();
        let parameters = json!({ "ai.api_key": REDACTED, "work_mem": "8MB" });
        assert_eq!(body["postgresql"]["parameters"], parameters);
        assert_eq!(body["postgresql"]["pg_hba"], json!(["host all all all ldap (not shown)"]));
    }
}
