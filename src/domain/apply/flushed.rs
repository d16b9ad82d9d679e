//! Maintains the members' recorded flush LSNs. See [`crate::protocol::flushed`].

use std::collections::BTreeMap;

use quorate_types::ClusterName;

use super::APPLIED;
use crate::protocol::candidate::CandidateRefusal;
use crate::protocol::flushed::{FlushRecord, has_regressed, is_binding};
use crate::state::ControlState;
use crate::state::command::{Change, Command, CommandReply, Rejection};

/// Raises the recorded LSNs, and opens or closes gaps. An outdated record is skipped, so that it does
/// not fail the others.
pub(super) fn record(
    state: &mut ControlState,
    clusters: &BTreeMap<ClusterName, FlushRecord>,
) -> CommandReply {
    let mut reply = CommandReply::Nothing;
    for (name, record) in clusters {
        let Some(cluster) = state.cluster(name).filter(|c| c.epoch == record.expect_epoch) else {
            continue;
        };
        let mut lsns = state.flushed_lsns(name).cloned().unwrap_or_default();
        let mut raised = record.members.clone();
        raised.retain(|member, mark| {
            is_binding(cluster, member, *mark) && lsns.get(member).copied() < Some(*mark)
        });
        if !raised.is_empty() {
            lsns.extend(raised);
            state.flushed.insert(name.clone(), lsns.into());
            reply = APPLIED;
        }
        let has_changed = match record.gap {
            Some(true) => state.flush_gaps.insert(name.clone(), ().into()).is_none(),
            Some(false) => state.flush_gaps.remove(name).is_some(),
            None => false,
        };
        if has_changed {
            reply = APPLIED;
        }
    }
    reply
}

/// Rejects a grant that counts a member whose WAL ends before its recorded LSN.
pub(super) fn check_grant(state: &ControlState, command: &Command) -> Result<(), Rejection> {
    let (Change::Grant(grant), Some(lsns)) =
        (&command.change, state.flushed_lsns(&command.cluster))
    else {
        return Ok(());
    };
    for sealed in grant.evidence.iter().filter(|s| !grant.uncounted.contains(&s.member)) {
        let mark = lsns.get(&sealed.member);
        if mark.is_some_and(|mark| has_regressed(*mark, sealed.wal_epoch, sealed.lsn)) {
            return Err(Rejection::Candidate(CandidateRefusal::BadEvidence {
                member: sealed.member.clone(),
                why: "it lacks WAL that was acknowledged under its name".to_owned(),
            }));
        }
    }
    Ok(())
}

/// Drops the LSNs that a command has voided. A later state may no longer show the reason.
pub(super) fn drop_void(state: &mut ControlState, name: &ClusterName) {
    if let Some((cluster, lsns)) = state.clusters.get(name).zip(state.flushed.get_mut(name)) {
        lsns.retain(|member, mark| is_binding(cluster, member, *mark));
    }
}
