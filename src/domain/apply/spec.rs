//! Applies changes to the cluster configuration, as compare-and-set on its revision.

use std::collections::BTreeSet;

use quorate_types::{MemberName, WallMillis};

use super::{APPLIED, bounded, record_event};
use crate::spec::{
    CHANGES_MAX, REVISIONS_MAX, SpecChange, SpecRevision, change_problem, diff_specs,
};
use crate::state::command::{CommandReply, Rejection};
use crate::state::event::EventKind;
use crate::state::{ClusterPhase, ClusterSpec, ClusterState};

/// A setting that PostgreSQL rejected, for which the Raft leader proposes to roll the cluster
/// configuration back.
pub(super) struct RejectedSetting<'a> {
    pub(super) member: &'a MemberName,
    pub(super) setting: &'a str,
    pub(super) reason: &'a str,
}

pub(super) fn update(
    state: &mut ClusterState,
    at: WallMillis,
    expect_revision: u64,
    spec: &ClusterSpec,
    by: &str,
) -> Result<CommandReply, Rejection> {
    check_spec(state, expect_revision, spec)?;
    if *spec == state.spec {
        return Ok(CommandReply::Nothing);
    }
    import(state, at, spec.clone(), by);
    Ok(APPLIED)
}

/// Stores an already validated configuration as a new revision. Also imports the settings of an
/// adopted server.
pub(super) fn import(state: &mut ClusterState, at: WallMillis, spec: ClusterSpec, by: &str) {
    if spec == state.spec {
        return;
    }
    let (changes, more) = summarize_changes(&state.spec, &spec);
    let by = bounded(by);
    push_revision(state, at, spec, by.clone(), changes.clone(), None);
    let revision = state.spec_revision;
    record_event(state, at, EventKind::SpecChanged { revision, by, changes, more });
}

/// Validates a new cluster configuration, regardless of its source. The API runs the same check for
/// a dry run.
pub fn check_spec(
    state: &ClusterState,
    expect_revision: u64,
    spec: &ClusterSpec,
) -> Result<(), Rejection> {
    expect_current_revision(state, expect_revision)?;
    if spec.bootstrap_members != state.spec.bootstrap_members {
        return Err(Rejection::SpecFixed {
            key: "bootstrap_members".to_owned(),
            why: "it only lists the members that had to report before initdb; members that \
                 register later join automatically"
                .to_owned(),
        });
    }
    if state.phase != ClusterPhase::AwaitingMembers
        && let Some(option) = spec.initdb.first_difference(&state.spec.initdb)
    {
        return Err(Rejection::SpecFixed {
            key: format!("initdb.{option}"),
            why: "the cluster already has data; for another locale or encoding use CREATE \
                  DATABASE with TEMPLATE template0, or else create a new cluster and move the \
                  data with pg_dump or logical replication"
                .to_owned(),
        });
    }
    let members: BTreeSet<&MemberName> = match state.phase {
        ClusterPhase::Running => state.members.keys().collect(),
        _ => state.members.keys().chain(&state.spec.bootstrap_members).collect(),
    };
    match change_problem(spec, members.len()) {
        Some(problem) => Err(Rejection::BadSpec { why: problem.to_string() }),
        None => Ok(crate::protocol::zones::check_spec(state, spec)?),
    }
}

/// Rolls the cluster configuration back to its last working revision, after a member's PostgreSQL
/// rejected the current one and reverted. Only the settings that PostgreSQL reads are rolled back.
/// The synchronous mode and the other control plane settings stay.
pub(super) fn roll_back(
    state: &mut ClusterState,
    at: WallMillis,
    expect_revision: u64,
    to: u64,
    rejected: &RejectedSetting<'_>,
) -> Result<CommandReply, Rejection> {
    expect_current_revision(state, expect_revision)?;
    super::expect_member(state, rejected.member)?;
    if state.is_rolled_back() {
        let reason =
            "the current revision is itself a rollback; change the cluster configuration instead";
        return Err(Rejection::BadSpec { why: reason.to_owned() });
    }
    let older = state.spec_history.iter().find(|r| r.revision == to && to < expect_revision);
    let Some(older) = older else {
        let available = state.spec_history.iter().map(|r| r.revision).collect();
        return Err(Rejection::NoSuchRevision { revision: to, kept: available });
    };
    let spec = state.spec.with_server_files_of(&older.spec);
    if spec == state.spec {
        return Ok(CommandReply::Nothing);
    }
    let (changes, more) = summarize_changes(&state.spec, &spec);
    let reason = bounded(rejected.reason);
    // Replicated text that must never change; see `stored_text`.
    let by = format!("the control plane, for {}", rejected.member);
    push_revision(state, at, spec, by, changes.clone(), Some(reason.clone()));
    let kind = EventKind::SpecRolledBack {
        revision: state.spec_revision,
        refused: expect_revision,
        to,
        member: rejected.member.clone(),
        setting: bounded(rejected.setting),
        why: reason,
        changes,
        more,
    };
    record_event(state, at, kind);
    Ok(APPLIED)
}

fn expect_current_revision(state: &ClusterState, expected: u64) -> Result<(), Rejection> {
    if state.spec_revision == expected {
        return Ok(());
    }
    Err(Rejection::StaleRevision { expected, actual: state.spec_revision })
}

/// Returns the changes between two cluster configurations to list in the event history, and the
/// number of changes omitted.
fn summarize_changes(old: &ClusterSpec, new: &ClusterSpec) -> (Vec<SpecChange>, u64) {
    let all = diff_specs(old, new);
    let more = all.len().saturating_sub(CHANGES_MAX) as u64;
    (all.iter().take(CHANGES_MAX).map(SpecChange::for_history).collect(), more)
}

fn push_revision(
    state: &mut ClusterState,
    at: WallMillis,
    spec: ClusterSpec,
    by: String,
    changes: Vec<SpecChange>,
    reason: Option<String>,
) {
    if state.spec_history.back().is_none_or(|r| r.revision != state.spec_revision) {
        // Record the current revision first if the history lacks it: it is the initial one, or
        // predates the revision history.
        state.spec_history.push_back(SpecRevision {
            revision: state.spec_revision,
            at: state.history.front().map_or(at, |e| e.at),
            // Replicated text that must never change; see `stored_text`.
            by: "the configuration of a node".to_owned(),
            changes: Vec::new(),
            why: None,
            spec: state.spec.clone(),
        });
    }
    state.spec_revision += 1;
    let revision = state.spec_revision;
    state.begin_timing_change(revision, &spec.timing);
    state.spec = spec.clone();
    state.spec_history.push_back(SpecRevision { revision, at, by, changes, why: reason, spec });
    while state.spec_history.len() > REVISIONS_MAX {
        state.spec_history.pop_front();
    }
}
