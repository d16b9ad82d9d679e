//! The durable per-member record that survives restarts. It is written and fsynced before anything
//! relies on it.

use quorate_types::{ClusterName, Epoch, GuardId, Lsn, MemberName, SystemId};
use serde::{Deserialize, Serialize};

use crate::member::data_identity::{DurableLsn, ExternalVolume, VolumeIdentity};
use crate::member::restore::DisplacedData;
use crate::member::upgrade::{DataSwap, OldData};
use crate::mutant::{self, Mutant};
use crate::state::adoption::AdoptedData;
use crate::state::generation::Generation;
use crate::state::observation::{AbandonedCopy, DataDirState};

/// The durable record of a member. It is stored outside the data directory so that a rewind or
/// clone does not replace it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    pub cluster: ClusterName,
    pub member: MemberName,
    /// PostgreSQL system identifier of the member's data, once it has any.
    pub system_id: Option<SystemId>,
    /// Lowest epoch that the member still accepts, raised by each failover that it takes part in.
    /// It never again accepts WAL from an older epoch, or is primary in one.
    pub promised: Epoch,
    /// Highest epoch in which the member accepted the primary role, if its data has not been
    /// rewound or cloned since; otherwise 0.
    pub held: Epoch,
    /// Most recent epochs in which the member was primary, including those from before its data was
    /// replaced; newest last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub led: Vec<Epoch>,
    /// Highest epoch that the member has ended as primary. It never runs that epoch, or an older
    /// one, again.
    pub ended: Epoch,
    pub data: DataMark,
    /// ID of the most recently started guard, until all processes under it are proven to have
    /// exited.
    pub running: Option<GuardId>,
    /// IDs of the most recent guards under which all processes are proven to have exited, newest
    /// last. Only these prove that PostgreSQL stopped: another machine with the same configuration
    /// has none of them.
    pub emptied: Vec<GuardId>,
    /// ID of the last reinitialization that the member completed or abandoned; 0 for none.
    #[serde(default)]
    pub copied_for: u64,
    /// The last reinitialization that failed and left the old data in place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub abandoned_copy: Option<AbandonedCopy>,
    /// Highest control plane generation that the member has obeyed; each manual recovery of the
    /// control plane raises it. Instructions from a lower one are ignored.
    #[serde(default)]
    pub generation: Generation,
    /// Whether this member ran `initdb` and the post-bootstrap hook has not run yet.
    #[serde(default)]
    pub bootstrap_hook: bool,
    /// Epoch whose WAL creates Quorate's internal roles in data taken over from an existing
    /// installation. A clone with this epoch as its source cannot be queried before it replays that
    /// WAL. 0 unless the data was taken over as a standby.
    #[serde(default)]
    pub users_from: Epoch,
    /// Incarnation number of this record's cluster, which increases each time the cluster is
    /// created from existing data; 0 if it was not created that way.
    #[serde(default)]
    pub life: u64,
    /// Volume on which the data was last seen; `None` in records from older versions.
    #[serde(default)]
    pub place: Option<VolumeIdentity>,
    /// Last LSN known to be on the member's disk, kept while its data counts in quorums.
    #[serde(default)]
    pub reached: Option<DurableLsn>,
    /// External WAL and tablespace directories, with the volumes on which they were last seen.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<ExternalVolume>,
    /// Whether PostgreSQL is started on data that counts in no quorum, because the operator accepts
    /// data loss and it may be all that is left. Starting it does not make it count.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub offered: bool,
    /// The member's record of its original data directory, while that directory is set aside for an
    /// in-place restore and may be put back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub displaced: Option<DisplacedData>,
    /// Set while the data directory is being exchanged for a major version upgrade.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub swap: Option<DataSwap>,
    /// The member's data from before an upgrade, while the upgrade can be reverted to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_data: Option<OldData>,
    /// The cluster's members in the last state that was known to be current. A recovered control
    /// plane may have forgotten some.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub known_members: Vec<MemberName>,
    /// Whether the cluster last followed a source. A recovered control plane may have forgotten that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows_source: bool,
    /// The replay LSN at which the source's primary was found to have less or other WAL of the same timeline.
    /// Only a clone or a promotion clears it: the source reuses those LSNs, and `pg_rewind` sees no fork.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ahead_of_source: Option<DurableLsn>,
}

/// Maximum number of past guards that a member's durable record lists as proven to have no
/// processes left.
pub const EMPTIED_MAX: usize = 8;
/// Maximum number of epochs that a member's durable record lists as held as primary.
const LED_MAX: usize = 32;

/// Trust state of a data directory, based on what was done to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataMark {
    /// No operation on the data is unfinished.
    Intact,
    /// `initdb` has started; the contents are worthless until it finishes.
    Initialising,
    /// A clone or rewind has started; the contents look startable but are not.
    Replacing,
    /// A clone or rewind of the data directory has finished. The data counts in no failover quorum
    /// until the member has flushed past an LSN that the primary had afterwards.
    Copied {
        /// Epoch of the primary that the data was cloned from or rewound to; 0 if unknown.
        source: Epoch,
        /// LSN that the cloned or rewound data must flush past before it counts in quorums, once
        /// known.
        until: Option<Lsn>,
    },
    /// The data has WAL of a timeline that was never granted: it was promoted outside the control
    /// plane, or streamed from a server that was. It counts in no quorum, is never started, and is
    /// rewound, or cloned if a rewind is doubtful.
    Foreign,
}

impl MemberRecord {
    /// Creates the record of a member without data.
    pub fn new(cluster: ClusterName, member: MemberName) -> Self {
        Self {
            cluster,
            member,
            system_id: None,
            promised: Epoch(0),
            held: Epoch(0),
            led: Vec::new(),
            ended: Epoch(0),
            data: DataMark::Intact,
            running: None,
            emptied: Vec::new(),
            copied_for: 0,
            abandoned_copy: None,
            generation: Generation::FIRST,
            bootstrap_hook: false,
            users_from: Epoch(0),
            life: 0,
            place: None,
            reached: None,
            parts: Vec::new(),
            offered: false,
            displaced: None,
            swap: None,
            old_data: None,
            known_members: Vec::new(),
            follows_source: false,
            ahead_of_source: None,
        }
    }

    /// Resets the member's record for a re-created cluster: forgets the epochs of the removed
    /// cluster, whose data is gone or worthless by itself. Keeps the history of guard processes and
    /// the control plane generation.
    pub fn reset_for_new_cluster(&mut self, system_id: Option<SystemId>) {
        let (cluster, member) = (self.cluster.clone(), self.member.clone());
        let (running, emptied) = (self.running.take(), std::mem::take(&mut self.emptied));
        let generation = self.generation;
        *self = Self { system_id, running, emptied, generation, ..Self::new(cluster, member) };
    }

    /// Records a data directory that exists although the member's durable record knows of none.
    /// `known` means that the data has run under this record: older versions did not store the
    /// system identifier after a record was lost. Any other data may be incomplete, and is marked
    /// as a clone that counts in no quorum yet.
    pub fn record_found_data(&mut self, system_id: SystemId, known: bool) {
        if self.system_id.is_some() || self.data != DataMark::Intact {
            return;
        }
        match known {
            true => self.system_id = Some(system_id),
            false => self.data = DataMark::Copied { source: Epoch(0), until: None },
        }
    }

    /// Marks the member's existing data as intact, so that it counts in quorums from now on.
    pub fn mark_intact(&mut self, data: &DataDirState) {
        self.data = DataMark::Intact;
        if let DataDirState::Present { system_id } = data {
            self.system_id = Some(*system_id);
        }
    }

    /// Checks whether this member's existing data directory has been taken over as the cluster's
    /// initial data.
    pub fn has_adopted(&self, adopted: &AdoptedData) -> bool {
        self.life == adopted.life
            && self.system_id == Some(adopted.system_id)
            && (self.held, self.ended) == (adopted.base, adopted.base)
            && self.data == DataMark::Intact
    }

    /// Checks whether the member's record describes deleted data of a cluster with a different
    /// system identifier, so that the epochs promised in the record do not apply.
    pub fn is_for_other_cluster(&self, data: &DataDirState, system_id: Option<SystemId>) -> bool {
        let other = self.system_id.is_some_and(|own| system_id.is_some_and(|id| id != own));
        *data == DataDirState::Empty && other
    }

    /// Checks whether this member bootstrapped the data with this system identifier, and nothing
    /// has happened to it since.
    pub fn has_bootstrapped(&self, system_id: SystemId) -> bool {
        let first = Epoch(1);
        self.system_id == Some(system_id)
            && (self.held, self.ended, self.promised) == (first, first, Epoch(0))
            && self.data == DataMark::Intact
    }

    /// Records that the member has accepted the primary role in `epoch`.
    pub fn hold(&mut self, epoch: Epoch) {
        self.held = self.held.max(epoch);
        if self.led.last() != Some(&epoch) {
            push_bounded(&mut self.led, epoch, LED_MAX);
        }
    }

    /// Records that the member accepts the grant of `epoch`, which makes its data authoritative even
    /// if an operator forced the grant. Data that a restore has displaced stays set aside.
    pub fn accept(&mut self, epoch: Epoch) {
        self.hold(epoch);
        self.promised = self.promised.max(epoch);
        (self.data, self.offered, self.displaced) = (DataMark::Intact, false, None);
    }

    /// Checks whether data that last ran as primary on timeline `led` was promoted outside Quorate.
    /// Returns `false` if the member was the rightful primary of that timeline before its data was
    /// replaced, because then an old data directory was merely put back.
    pub fn was_promoted_externally(&self, led: Epoch) -> bool {
        led > self.held && !self.led.contains(&led)
    }

    /// Records that the member's last PostgreSQL process tree has exited. The fencing process
    /// (guard) that ran it is listed as having no processes left only if that is `proven`.
    pub fn record_exit(&mut self, proven: bool) {
        if let Some(guard) = self.running.take().filter(|_| proven) {
            push_bounded(&mut self.emptied, guard, EMPTIED_MAX);
        }
    }

    /// Checks whether the member may run `epoch` as primary.
    pub fn may_hold(&self, epoch: Epoch) -> bool {
        self.may_run(epoch) && self.data == DataMark::Intact
    }

    /// Checks whether the member may run `epoch` as primary by operator override, even if its data
    /// lacks WAL. No override applies to externally promoted data or an unfinished `initdb`.
    pub fn may_hold_by_override(&self, epoch: Epoch) -> bool {
        self.may_run(epoch) && self.is_uncounted()
    }

    /// Checks whether the member's data is, or may be, a clone that does not count in quorums yet.
    /// It may still be complete.
    pub fn is_uncounted(&self) -> bool {
        matches!(self.data, DataMark::Copied { .. } | DataMark::Replacing)
    }

    /// Checks whether PostgreSQL is worth starting on possibly incomplete data, as a candidate for
    /// a failover in which the operator accepts data loss. Returns `false` if part of the data was
    /// discarded, in which case the member's record has no system identifier.
    pub fn may_be_complete(&self) -> bool {
        let discarded = self.data == DataMark::Replacing && self.system_id.is_none();
        self.is_uncounted() && !discarded
    }

    fn may_run(&self, epoch: Epoch) -> bool {
        let runs_again = mutant::without(Mutant::StopNotFinal);
        (epoch > self.ended || runs_again) && epoch >= self.promised
    }
}

/// Appends `newest` and drops the oldest entries beyond `max_len`.
fn push_bounded<T>(items: &mut Vec<T>, newest: T, max_len: usize) {
    items.push(newest);
    items.drain(..items.len().saturating_sub(max_len));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, m};

    #[test]
    fn reverted_data_of_own_epoch_is_not_an_external_promotion() {
        let mut record = MemberRecord::new(cluster(), m("a"));
        assert!(record.was_promoted_externally(Epoch(2)));
        record.hold(Epoch(2));
        assert!(!record.was_promoted_externally(Epoch(2)));
        // The data was rewound since, which resets `held`.
        record.held = Epoch(0);
        assert!(!record.was_promoted_externally(Epoch(2)));
        for other in [1, 3] {
            assert!(record.was_promoted_externally(Epoch(other)), "{other}");
        }
    }
}
