//! Detects a server that acknowledges WAL in a member's name, such as a cloned virtual machine.
//!
//! The primary identifies a standby by its name and slot, which a clone shares. Only the member's own agent knows that the
//! member is not the one that is streaming, so the leader compares the two reports.

use std::collections::BTreeMap;
use std::time::Duration;

use super::mutant::{self, Mutant};
use super::observation::{Condition, Observed, PrimaryView};
use super::plan::FRESH;
use super::types::{BootTime, Lsn, MemberName};

/// How long the reports must disagree. A late report or a reconnecting standby explains a shorter disagreement.
pub const DISAGREEMENT_MIN: Duration = Duration::from_secs(5);

/// The primary has a walsender for a member that reports that it is not streaming.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Disagreement {
    since: BootTime,
    /// The member's flush LSN by its own report; 0 while it is down.
    own: Lsn,
    /// Its flush LSN by the primary's last report.
    acknowledged: Lsn,
    confirmed: bool,
}

/// The disagreements in the current epoch of one cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Impostors(BTreeMap<MemberName, Disagreement>);

/// The flush LSN of a member that reports that it is not streaming. A server that is starting may be streaming already.
fn idle_at(condition: &Condition) -> Option<Lsn> {
    match condition {
        Condition::Down => Some(Lsn(0)),
        Condition::Standby(view) if view.streaming.is_none() => Some(view.flushed),
        _ => None,
    }
}

impl Impostors {
    /// Whether another server has acknowledged WAL in this member's name since the member last streamed.
    pub fn impersonates(&self, member: &MemberName) -> bool {
        self.0.get(member).is_some_and(|d| d.confirmed) && !mutant::without(Mutant::CloneCounts)
    }

    /// Ends the disagreement about a member that streams or receives WAL itself.
    pub fn note_member(&mut self, member: &MemberName, condition: &Condition) {
        let is_over = |d: &Disagreement| match condition {
            Condition::Unknown => !d.confirmed,
            known => idle_at(known) != Some(d.own),
        };
        if self.0.get(member).is_some_and(is_over) {
            self.0.remove(member);
        }
    }

    /// Compares the primary's report with the newest report of each standby.
    pub fn note_primary(
        &mut self,
        view: &PrimaryView,
        members: &BTreeMap<MemberName, Observed>,
        now: BootTime,
    ) {
        let fresh = |member: &MemberName| members.get(member).filter(|o| now.since(o.at) <= FRESH);
        self.0.retain(|member, d| {
            fresh(member).is_some() && (d.confirmed || view.standbys.contains_key(member))
        });
        for (member, progress) in &view.standbys {
            let Some(observed) = fresh(member) else { continue };
            let Some(own) = idle_at(&observed.report.condition) else { continue };
            let acknowledged = progress.flushed;
            let new = Disagreement { since: now, own, acknowledged, confirmed: false };
            let disagreement = self.0.entry(member.clone()).or_insert(new);
            // A walsender outlives its standby for a while, but its flush LSN does not advance.
            let advances = acknowledged > disagreement.acknowledged.max(own);
            disagreement.confirmed |=
                advances && observed.at.since(disagreement.since) >= DISAGREEMENT_MIN;
            disagreement.acknowledged = acknowledged;
        }
    }
}
