//! Detects a server that acknowledges WAL in a member's name, such as a cloned virtual machine.
//!
//! The primary identifies a standby by its name and slot, which a clone shares. Only the member's
//! own agent knows that the member is not the one that is streaming, so the leader compares the two
//! reports.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::{BootTime, Lsn, MemberName};

use crate::mutant::{self, Mutant};
use crate::state::observation::{MemberCondition, PrimaryView, REPORT_TTL, ReceivedReport};

/// How long the primary's and a standby's reports of the standby's flush LSN must disagree before
/// another server is assumed to stream in its name. A late report or a reconnecting standby
/// explains a shorter disagreement.
pub const DISAGREEMENT_MIN: Duration = Duration::from_secs(5);

/// How long the primary may try to disconnect a server that streams under a member's name before
/// that member is dropped from the synchronous standbys. That change restarts all walsenders, and
/// so does the member's return, which lets the impostor compete for the replication slot again.
pub const TERMINATION_GRACE: Duration = Duration::from_secs(5);

/// A sign that another server streams in a member's name: the primary has a walsender for the
/// member, although the member has stopped receiving WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Disagreement {
    /// Since when the primary has reported a higher flush LSN for a standby than the standby
    /// itself.
    since: BootTime,
    /// The member's flush LSN by its own report; 0 while it is down.
    own: Lsn,
    /// The member's flush LSN by the primary's last report.
    acknowledged: Lsn,
    /// When it became certain that another server streams in the member's name.
    confirmed: Option<BootTime>,
}

/// Members in whose name another server may be streaming, tracked for the current epoch of one
/// cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Impostors(BTreeMap<MemberName, Disagreement>);

/// A member's flush LSN by its own report. A server that is starting may be streaming without
/// knowing its LSN.
fn own_lsn(condition: &MemberCondition) -> Option<Lsn> {
    match condition {
        MemberCondition::Down => Some(Lsn(0)),
        MemberCondition::Standby(view) => Some(view.flushed),
        _ => None,
    }
}

impl Impostors {
    /// Whether another server has acknowledged WAL in this member's name since the member last
    /// received any.
    pub fn impersonates(&self, member: &MemberName) -> bool {
        self.confirmed(member).is_some()
    }

    /// Whether another server has streamed in the member's name for longer than
    /// [`TERMINATION_GRACE`].
    pub fn persists(&self, member: &MemberName, now: BootTime) -> bool {
        self.confirmed(member).is_some_and(|at| now.since(at) >= TERMINATION_GRACE)
    }

    fn confirmed(&self, member: &MemberName) -> Option<BootTime> {
        self.0.get(member)?.confirmed.filter(|_| !mutant::without(Mutant::CloneCounts))
    }

    /// Clears the suspicion that another server streams in a member's name, once the member
    /// receives WAL itself. Its status is not enough: a WAL receiver shows `streaming` for a moment
    /// before the primary refuses it the slot.
    pub fn note_member(&mut self, member: &MemberName, condition: &MemberCondition) {
        let is_over = |d: &Disagreement| match condition {
            MemberCondition::Unknown => d.confirmed.is_none(),
            known => own_lsn(known) != Some(d.own),
        };
        if self.0.get(member).is_some_and(is_over) {
            self.0.remove(member);
        }
    }

    /// Compares the flush LSNs in the primary's report with each standby's newest report, to detect
    /// other servers that stream in a standby's name.
    pub fn note_primary(
        &mut self,
        view: &PrimaryView,
        members: &BTreeMap<MemberName, ReceivedReport>,
        now: BootTime,
    ) {
        let fresh =
            |member: &MemberName| members.get(member).filter(|o| now.since(o.at) <= REPORT_TTL);
        let may_be_connected =
            |member: &MemberName| view.flushed.is_none() || view.standbys.contains_key(member);
        self.0.retain(|member, d| {
            fresh(member).is_some() && (d.confirmed.is_some() || may_be_connected(member))
        });
        for (member, progress) in &view.standbys {
            let Some(observed) = fresh(member) else { continue };
            let condition = &observed.report.condition;
            let acknowledged = progress.flushed;
            let Some(own) = own_lsn(condition).filter(|own| acknowledged > *own) else { continue };
            let streams =
                matches!(condition, MemberCondition::Standby(own) if own.streaming.is_some());
            if streams && !self.0.contains_key(member) {
                continue;
            }
            let new = Disagreement { since: now, own, acknowledged, confirmed: None };
            let disagreement = self.0.entry(member.clone()).or_insert(new);
            // A walsender outlives its standby for a while, but its flush LSN does not advance.
            let advances = acknowledged > disagreement.acknowledged;
            if advances && !streams && observed.at.since(disagreement.since) >= DISAGREEMENT_MIN {
                disagreement.confirmed.get_or_insert(now);
            }
            disagreement.acknowledged = acknowledged;
        }
    }
}
