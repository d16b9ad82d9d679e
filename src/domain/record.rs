//! What a member remembers of itself across every restart: written and synced before it matters.

use quorate_types::{ClusterName, Epoch, GuardId, Lsn, MemberName, SystemId};
use serde::{Deserialize, Serialize};

use crate::adoption::Adopted;
use crate::generation::Generation;
use crate::mutant::{self, Mutant};
use crate::observation::Data;
use crate::place::{Part, Place, Reached};
use crate::restore::Displaced;

/// The durable record of a member. It lies beside the data directory, never in it, so that a
/// rewind or a clone does not replace it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    /// Which cluster it belongs to.
    pub cluster: ClusterName,
    /// Whose record this is.
    pub member: MemberName,
    /// The system identifier of its data, once it has any.
    pub system_id: Option<SystemId>,
    /// The highest epoch that it has promised: it never again takes WAL of an older one, and
    /// never holds an older one.
    pub promised: Epoch,
    /// The highest epoch that it accepted as primary, with the data directory untouched by a
    /// rewind or a clone since; 0 where there is none.
    pub held: Epoch,
    /// The last epochs that it held, also those from before its data was replaced; newest last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub led: Vec<Epoch>,
    /// The highest epoch that it has ended: it never runs that or an older one again.
    pub ended: Epoch,
    /// What is known of the data directory.
    pub data: DataMark,
    /// The life of the guard that was started last, until its process tree was proven empty.
    pub running: Option<GuardId>,
    /// The latest lives of the guard whose process trees were proven empty, newest last. Only they
    /// prove a stop: another machine with the same configuration has none of them.
    pub emptied: Vec<GuardId>,
    /// The last operation by which its data was copied anew; 0 for none.
    #[serde(default)]
    pub copied_for: u64,
    /// The highest generation of the control plane that it has obeyed: nothing of a lower one is
    /// ever done again.
    #[serde(default)]
    pub generation: Generation,
    /// Whether it made the first data directory, and the operator's program that runs after that
    /// has not run yet.
    #[serde(default)]
    pub bootstrap_hook: bool,
    /// The epoch whose WAL brings our users into adopted data: a copy marked with it as its source
    /// cannot be asked anything before that. 0 where the data was not adopted as a standby.
    #[serde(default)]
    pub users_from: Epoch,
    /// The life of an adopted cluster that all of this is of; 0 where none was adopted.
    #[serde(default)]
    pub life: u64,
    /// Where its data lay when it was last seen; `None` in a record of an earlier version.
    #[serde(default)]
    pub place: Option<Place>,
    /// The last position that its data is known to have had on disk, while it counts.
    #[serde(default)]
    pub reached: Option<Reached>,
    /// What of its data lies elsewhere, and where that was last seen.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<Part>,
    /// Whether data that counts for nothing is started all the same, since the operator accepts loss
    /// and it may be all that is left. It goes on to count for nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub offered: bool,
    /// Its own data, while that is aside for restored data and may come back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub displaced: Option<Displaced>,
}

/// How many emptied guards are remembered.
pub const EMPTIED_MAX: usize = 8;
/// How many epochs are remembered that a member held.
const LED_MAX: usize = 32;

/// What is known of a data directory from what was done to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataMark {
    /// Nothing unfinished.
    Intact,
    /// `initdb` was begun: what is there is worth nothing until it is finished.
    Initialising,
    /// A copy or a rewind was begun: what is there looks startable and is not.
    Replacing,
    /// A copy or a rewind is finished. It counts in no quorum until it has flushed past a position
    /// that the primary had after it ended.
    Copied {
        /// The epoch of the primary that it was copied from; 0 where that is not known.
        source: Epoch,
        /// That position, once known.
        until: Option<Lsn>,
    },
    /// It holds WAL of a timeline that nobody was granted: somebody promoted it past the control
    /// plane, or it streamed from one that was. It counts in no quorum, is never started, and is
    /// rewound, or copied where that is doubtful.
    Foreign,
}

impl MemberRecord {
    /// The record of a member that holds nothing.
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
            generation: Generation::FIRST,
            bootstrap_hook: false,
            users_from: Epoch(0),
            life: 0,
            place: None,
            reached: None,
            parts: Vec::new(),
            offered: false,
            displaced: None,
        }
    }

    /// Forgets what it promised and held in another life of the cluster: one that was removed, and
    /// whose data is not here any more, or is worth nothing by itself. Which of its guards have ended
    /// stays known, and which generation of the control plane is obeyed.
    pub fn begin_anew(&mut self, system_id: Option<SystemId>) {
        let (cluster, member) = (self.cluster.clone(), self.member.clone());
        let (running, emptied) = (self.running.take(), std::mem::take(&mut self.emptied));
        let generation = self.generation;
        *self = Self { system_id, running, emptied, generation, ..Self::new(cluster, member) };
    }

    /// Takes note of data that is there while the record knows of none. `known` says that it has run under
    /// this record: earlier versions did not write down whose data that was, where another record of it
    /// had been lost. Of any other data nobody knows that it has everything, whoever put it there.
    pub fn meet(&mut self, system_id: SystemId, known: bool) {
        if self.system_id.is_some() || self.data != DataMark::Intact {
            return;
        }
        match known {
            true => self.system_id = Some(system_id),
            false => self.data = DataMark::Copied { source: Epoch(0), until: None },
        }
    }

    /// Has the data that is there count from here on.
    pub fn trust(&mut self, data: &Data) {
        self.data = DataMark::Intact;
        if let Data::Present { system_id } = data {
            self.system_id = Some(*system_id);
        }
    }

    /// Whether it has taken over the data that the cluster began with.
    pub fn has_taken(&self, adopted: &Adopted) -> bool {
        self.life == adopted.life
            && self.system_id == Some(adopted.system_id)
            && (self.held, self.ended) == (adopted.base, adopted.base)
            && self.data == DataMark::Intact
    }

    /// Whether it is about data that is gone, of another cluster than the one with this system
    /// identifier: its promises say nothing of that.
    pub fn is_of_another(&self, data: &Data, system_id: Option<SystemId>) -> bool {
        let other = self.system_id.is_some_and(|own| system_id.is_some_and(|id| id != own));
        *data == Data::Empty && other
    }

    /// Whether it has made the data with this system identifier, for a cluster that had none, and
    /// nothing has happened to it since.
    pub fn has_made(&self, system_id: SystemId) -> bool {
        let first = Epoch(1);
        self.system_id == Some(system_id)
            && (self.held, self.ended, self.promised) == (first, first, Epoch(0))
            && self.data == DataMark::Intact
    }

    /// Notes that it holds an epoch as primary.
    pub fn hold(&mut self, epoch: Epoch) {
        self.held = self.held.max(epoch);
        if self.led.last() != Some(&epoch) {
            keep_last(&mut self.led, epoch, LED_MAX);
        }
    }

    /// Whether data that last ran as the primary of `led` was promoted by somebody else. An epoch that
    /// the member held before its data was replaced is its own: then somebody has put data of that time
    /// back.
    pub fn was_led_by_nobodys_leave(&self, led: Epoch) -> bool {
        led > self.held && !self.led.contains(&led)
    }

    /// Notes that nothing of the process tree that ran last is left. Only a proof is remembered as
    /// one.
    pub fn note_ended(&mut self, proven: bool) {
        if let Some(guard) = self.running.take().filter(|_| proven) {
            keep_last(&mut self.emptied, guard, EMPTIED_MAX);
        }
    }

    /// Whether it may run `epoch` as primary.
    pub fn may_hold(&self, epoch: Epoch) -> bool {
        self.may_run(epoch) && self.data == DataMark::Intact
    }

    /// Whether it may run `epoch` as primary where the operator's word gives it that, whatever its
    /// data lacks. What nobody was granted, or was never finished, no word makes whole.
    pub fn may_be_given(&self, epoch: Epoch) -> bool {
        self.may_run(epoch) && self.counts_for_nothing()
    }

    /// Whether its data is that of a copy that is not proven, or may be: it can be whole all the same.
    pub fn counts_for_nothing(&self) -> bool {
        matches!(self.data, DataMark::Copied { .. } | DataMark::Replacing)
    }

    /// Whether such data is worth to be started for the operator to choose from. Where a part of it was
    /// given up it is not: then the record knows of no data that could be replaced.
    pub fn may_be_whole(&self) -> bool {
        let given_up = self.data == DataMark::Replacing && self.system_id.is_none();
        self.counts_for_nothing() && !given_up
    }

    fn may_run(&self, epoch: Epoch) -> bool {
        let runs_again = mutant::without(Mutant::StopNotFinal);
        (epoch > self.ended || runs_again) && epoch >= self.promised
    }
}

/// Adds `newest`, and forgets the oldest beyond `most`.
fn keep_last<T>(all: &mut Vec<T>, newest: T, most: usize) {
    all.push(newest);
    all.drain(..all.len().saturating_sub(most));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, m};

    #[test]
    fn data_of_an_own_epoch_that_was_put_back_was_not_promoted_by_hand() {
        let mut record = MemberRecord::new(cluster(), m("a"));
        assert!(record.was_led_by_nobodys_leave(Epoch(2)));
        record.hold(Epoch(2));
        assert!(!record.was_led_by_nobodys_leave(Epoch(2)));
        // It was rewound since, and counts for what it got then.
        record.held = Epoch(0);
        assert!(!record.was_led_by_nobodys_leave(Epoch(2)));
        for other in [1, 3] {
            assert!(record.was_led_by_nobodys_leave(Epoch(other)), "{other}");
        }
    }
}
