//! Converts the cluster configuration (`ClusterSpec`) to and from protobuf.

use std::collections::{BTreeMap, BTreeSet};

use quorate_domain::spec::settings_catalog::SettingsCatalog;
use quorate_domain::spec::{
    DatabaseSpec, PendingSetting, RefusedSpec, RoleSpec, SpecChange, SpecRevision, display_name,
};
use quorate_domain::state::observation::Observations;
use quorate_domain::state::{
    ClusterPhase, ClusterSpec, ClusterState, SynchronousMode, stored_text,
};
use quorate_pb::v1;
use quorate_types::ZoneName;

use super::zone;

pub(super) fn mode(mode: SynchronousMode) -> v1::SyncMode {
    match mode {
        SynchronousMode::Quorum => v1::SyncMode::Quorum,
        SynchronousMode::Priority => v1::SyncMode::Priority,
        SynchronousMode::Async => v1::SyncMode::Async,
    }
}

/// Converts a cluster configuration to protobuf, omitting its immutable options.
pub fn spec(spec: &ClusterSpec) -> v1::ClusterSpec {
    let role = |r: &RoleSpec| v1::RoleSpec {
        name: r.name.clone(),
        login: r.login,
        in_roles: r.in_roles.clone(),
        password_file: r.password_file.clone().unwrap_or_default(),
    };
    let database = |d: &DatabaseSpec| v1::DatabaseSpec {
        name: d.name.clone(),
        owner: d.owner.clone().unwrap_or_default(),
        extensions: d.extensions.clone(),
    };
    let parameter = |(name, value): (&String, &String)| v1::Parameter {
        name: name.clone(),
        value: value.clone(),
    };
    v1::ClusterSpec {
        synchronous: mode(spec.synchronous).into(),
        write_quorum: spec.write_quorum,
        write_quorum_min: spec.write_quorum_min,
        shrink_after_ms: spec.shrink_after_ms,
        sync_lag_bytes_max: spec.sync_lag_bytes_max,
        max_lag_bytes: spec.max_lag_bytes,
        slot_ttl_ms: spec.slot_ttl_ms,
        crash_failovers_max: spec.crash_failovers_max,
        crash_window_ms: spec.crash_window_ms,
        failsafe: spec.failsafe,
        timing: Some(super::timing::timing_spec(&spec.timing)),
        early_takeover: Some(spec.early_takeover),
        failover_slots: Some(spec.failover_slots),
        prewarm_ms: Some(spec.prewarm_ms),
        analyze_after_promotion: Some(spec.analyze_after_promotion),
        encryption_required: Some(spec.encryption_required),
        cross_zone_commit: Some(spec.cross_zone_commit.name().to_owned()),
        preferred_zone: Some(zone(spec.preferred_zone.as_ref())),
        initdb: (!spec.initdb.is_default()).then(|| super::initdb(&spec.initdb)),
        parameters: spec.parameters.iter().map(parameter).collect(),
        hba: spec.hba.clone(),
        ident: spec.ident.clone(),
        roles: spec.roles.iter().map(role).collect(),
        databases: spec.databases.iter().map(database).collect(),
    }
}

/// Parses the configuration that a caller requests. Immutable options, and optional fields that an
/// older client does not send, keep their values from `now`. An error names the field, its value,
/// and what is wrong.
pub fn spec_from(
    requested: v1::ClusterSpec,
    now: &ClusterSpec,
) -> Result<ClusterSpec, (&'static str, String, &'static str)> {
    let synchronous = match v1::SyncMode::try_from(requested.synchronous) {
        Ok(v1::SyncMode::Quorum) => SynchronousMode::Quorum,
        Ok(v1::SyncMode::Priority) => SynchronousMode::Priority,
        Ok(v1::SyncMode::Async) => SynchronousMode::Async,
        Ok(v1::SyncMode::Unspecified) | Err(_) => {
            let value = requested.synchronous.to_string();
            return Err(("spec.synchronous", value, "must be quorum, priority or async"));
        }
    };
    let mut parameters = BTreeMap::new();
    for parameter in requested.parameters {
        let name = parameter.name.clone();
        if parameters.insert(parameter.name, parameter.value).is_some() {
            return Err(("spec.parameters", name, "is specified more than once"));
        }
    }
    let cross_zone_commit = match requested.cross_zone_commit {
        None => now.cross_zone_commit,
        Some(text) => text.parse().map_err(|problem| ("spec.cross_zone_commit", text, problem))?,
    };
    let preferred_zone = match requested.preferred_zone {
        None => now.preferred_zone.clone(),
        Some(text) if text.is_empty() => None,
        Some(text) => Some(
            ZoneName::new(text)
                .map_err(|e| ("spec.preferred_zone", e.value, "is not a valid zone name"))?,
        ),
    };
    let some = |text: String| (!text.is_empty()).then_some(text);
    let role = |r: v1::RoleSpec| RoleSpec {
        name: r.name,
        login: r.login,
        in_roles: r.in_roles,
        password_file: some(r.password_file),
    };
    let database = |d: v1::DatabaseSpec| DatabaseSpec {
        name: d.name,
        owner: some(d.owner),
        extensions: d.extensions,
    };
    Ok(ClusterSpec {
        timing: super::timing_update_from(requested.timing).applied_to(&now.timing),
        bootstrap_members: now.bootstrap_members.clone(),
        synchronous,
        write_quorum: requested.write_quorum,
        write_quorum_min: requested.write_quorum_min,
        shrink_after_ms: requested.shrink_after_ms,
        sync_lag_bytes_max: requested.sync_lag_bytes_max,
        max_lag_bytes: requested.max_lag_bytes,
        slot_ttl_ms: requested.slot_ttl_ms,
        crash_failovers_max: requested.crash_failovers_max,
        crash_window_ms: requested.crash_window_ms,
        failsafe: requested.failsafe,
        early_takeover: requested.early_takeover.unwrap_or(now.early_takeover),
        failover_slots: requested.failover_slots.unwrap_or(now.failover_slots),
        prewarm_ms: requested.prewarm_ms.unwrap_or(now.prewarm_ms),
        analyze_after_promotion: requested
            .analyze_after_promotion
            .unwrap_or(now.analyze_after_promotion),
        encryption_required: requested.encryption_required.unwrap_or(now.encryption_required),
        cross_zone_commit,
        preferred_zone,
        initdb: requested.initdb.map_or(Ok(now.initdb.clone()), super::initdb::initdb_from)?,
        parameters,
        hba: requested.hba,
        ident: requested.ident,
        roles: requested.roles.into_iter().map(role).collect(),
        databases: requested.databases.into_iter().map(database).collect(),
    })
}

/// Converts one change of the cluster configuration to protobuf. PostgreSQL's settings catalog
/// tells whether it needs a restart.
pub fn spec_change(change: &SpecChange, catalog: Option<&SettingsCatalog>) -> v1::SpecChange {
    let parameter = change.key.strip_prefix("parameters.");
    let restart = parameter.and_then(|name| catalog?.needs_restart(name));
    v1::SpecChange {
        key: change.key.clone(),
        old: change.old.clone(),
        new: change.new.clone(),
        restart: restart.unwrap_or(false),
    }
}

/// Converts cluster configuration changes from the event history to protobuf.
pub(super) fn past_changes(changes: &[SpecChange]) -> Vec<v1::SpecChange> {
    changes.iter().map(|change| spec_change(&change.redacted(), None)).collect()
}

pub fn spec_revision(revision: &SpecRevision) -> v1::SpecRevision {
    v1::SpecRevision {
        revision: revision.revision,
        at_unix_ms: revision.at.0,
        requested_by: stored_text::revision_author(&revision.by),
        why: revision.why.clone().unwrap_or_default(),
        changes: past_changes(&revision.changes),
        spec: Some(spec(&revision.spec)),
    }
}

pub(super) fn pending(pending: &PendingSetting) -> v1::PendingSetting {
    let (running, wanted) = pending.redacted_values();
    v1::PendingSetting {
        name: pending.name.clone(),
        running: running.to_owned(),
        wanted: wanted.to_owned(),
        first: pending.first.clone(),
    }
}

pub(super) fn refused(refused: &RefusedSpec) -> v1::RefusedSpec {
    v1::RefusedSpec {
        revision: refused.revision,
        last_good: refused.last_good,
        setting: refused.setting.clone(),
        why: refused.why.clone(),
    }
}

/// Returns each registered member's progress in applying the current cluster configuration.
pub fn member_settings(
    state: &ClusterState,
    observations: &Observations,
) -> Vec<v1::MemberSettings> {
    let of = |member: &quorate_types::MemberName| {
        let report = observations.members.get(member).map(|o| &o.report.settings);
        v1::MemberSettings {
            member: member.to_string(),
            revision: report.map_or(0, |s| s.revision),
            pending_restart: report.iter().flat_map(|s| &s.pending).map(pending).collect(),
            refused: report.and_then(|s| s.refused.as_ref()).map(refused),
        }
    };
    let mut members: BTreeSet<_> = state.members.keys().collect();
    // Clients validate a change against these members, also before they have registered.
    if state.phase == ClusterPhase::AwaitingMembers {
        members.extend(&state.spec.bootstrap_members);
    }
    members.into_iter().map(of).collect()
}

/// Formats changes of the cluster configuration as one human-readable line.
pub(super) fn changes_text(changes: &[SpecChange], more: u64) -> String {
    let one = |change: &SpecChange| {
        let key = display_name(&change.key);
        match (&change.old, &change.new) {
            (None, Some(new)) => format!("{key} = {new} added"),
            (Some(old), None) => format!("{key} = {old} removed"),
            (Some(old), Some(new)) => format!("{key} from {old} to {new}"),
            (None, None) => key.to_owned(),
        }
    };
    let mut all: Vec<String> = changes.iter().map(|change| one(&change.redacted())).collect();
    if more > 0 {
        all.push(format!("{more} more"));
    }
    all.join("; ")
}
