//! Evidence of client commits, collected by the primary's agent.
//!
//! The Raft leader uses it to keep a failover from losing them. If one has lost them nevertheless,
//! the former primary or its standby finds out when it returns, and keeps its WAL.

use std::collections::BTreeMap;

use quorate_types::{Epoch, Lsn, MemberName};
use serde::{Deserialize, Serialize};

use crate::member::data_identity::DurableLsn;
use crate::member::desired::StandbyDuty;
use crate::member::member_record::{DataMark, MemberRecord};
use crate::protocol::lineage::WalRelation;
use crate::protocol::sync_config::still_able_to_commit;
use crate::state::ClusterState;
use crate::state::observation::SealedState;

/// The reason in the name of an old data or WAL directory that may hold acknowledged commits which
/// the cluster lacks. Only the operator removes such a directory.
pub const LOST_COMMITS: &str = "lost_commits";

/// Maximum number of [`ClusterState::unwitnessed_epochs`]. Most switchovers add one.
const UNWITNESSED_EPOCHS_MAX: usize = 64;

/// The part of a primary's report that tells which WAL a failover must preserve.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CommitEvidence {
    /// An LSN after which no client transaction has ended; `None` if unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_lsn: Option<Lsn>,
    /// The end of the WAL that another client may have acknowledged in place of each member.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub impersonated: BTreeMap<MemberName, Lsn>,
    /// While the status query fails: the flush LSN at the last health probe.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub probed_end: Option<Lsn>,
}

impl CommitEvidence {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Tells the transactions of clients from the agent's write probes, which also advance the WAL.
#[derive(Debug, Default)]
pub struct ClientActivity {
    /// Number of write probes that have committed. Each has used one transaction ID.
    probes: u64,
    /// Whether one more may have.
    is_probing: bool,
    /// The highest count of other transaction IDs so far, and the last digest of the open ones.
    seen: Option<(u64, i32)>,
    was_active: bool,
    lsn: Option<Lsn>,
}

impl ClientActivity {
    pub fn begin_probe(&mut self) {
        self.is_probing = true;
    }

    pub fn end_probe(&mut self, has_committed: bool) {
        self.probes += u64::from(has_committed);
        self.is_probing = false;
    }

    /// Records a sample of the primary. `next_xid` follows the newest completed transaction, and
    /// `open_digest` changes when an older one ends or is prepared.
    pub fn record(&mut self, flushed: Lsn, next_xid: u64, open_digest: i32) {
        let count = next_xid.saturating_sub(self.probes + u64::from(self.is_probing));
        let seen = (self.seen.map_or(count, |(before, _)| before.max(count)), open_digest);
        let is_active = self.seen.replace(seen) != Some(seen);
        // A sample reads the LSN first, so only the next one is sure to include the commit.
        if std::mem::replace(&mut self.was_active, is_active) || is_active {
            self.lsn = Some(flushed);
        }
    }

    /// See [`CommitEvidence::client_lsn`].
    pub fn lsn(&self) -> Option<Lsn> {
        self.lsn
    }
}

/// Returns the last epoch whose commits the operator has replaced with other data, by a restore or
/// an adoption; 0 for none.
pub(crate) fn last_replaced_epoch(state: &ClusterState) -> Epoch {
    state.restored_after.max(state.adopted.as_ref().map(|data| data.base)).unwrap_or_default()
}

/// Adds the epochs that a grant on this `evidence` ends to [`ClusterState::unwitnessed_epochs`]. An
/// earlier grant has ended those before `wal_epoch`, which is that of the new primary's last record.
pub(crate) fn note_unwitnessed_epochs(
    state: &mut ClusterState,
    evidence: &[SealedState],
    wal_epoch: Epoch,
    accepts_loss: bool,
) {
    let witnesses: Vec<&SealedState> = evidence.iter().filter(|_| !accepts_loss).collect();
    let unwitnessed = still_able_to_commit(&state.syncs, &witnesses);
    let epochs = unwitnessed.iter().map(|uncovered| uncovered.config.epoch);
    let epochs = Vec::from_iter(epochs.filter(|epoch| *epoch >= wal_epoch));
    add_unwitnessed_epochs(state, epochs.into_iter());
}

/// Adds ascending `epochs` to [`ClusterState::unwitnessed_epochs`], which keeps only the latest.
pub(crate) fn add_unwitnessed_epochs(
    state: &mut ClusterState,
    epochs: impl DoubleEndedIterator<Item = Epoch>,
) {
    state.unwitnessed_epochs.extend(epochs.rev().take(UNWITNESSED_EPOCHS_MAX));
    while state.unwitnessed_epochs.len() > UNWITNESSED_EPOCHS_MAX {
        state.unwitnessed_epochs.pop_first();
    }
}

/// Whether a member that has diverged in `epoch` as a standby may have acknowledged the WAL that its
/// new primary lacks. The primary of that epoch knows better, from the LSN that it has saved.
pub fn may_have_acknowledged(record: &MemberRecord, epoch: Epoch, duty: &StandbyDuty) -> bool {
    // A rewind that has begun has reset `held`.
    record.data != DataMark::Replacing
        && record.held < epoch
        && duty.unwitnessed_epochs.contains(&epoch)
}

/// Whether the primary of `duty` lacks WAL that was `acknowledged` to clients.
pub fn are_commits_lost(acknowledged: DurableLsn, duty: &StandbyDuty) -> bool {
    acknowledged.epoch > duty.last_replaced_epoch
        && duty.lineage.relation(acknowledged.epoch, acknowledged.lsn) != WalRelation::Prefix
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::standby_duty;

    #[test]
    fn only_client_transactions_advance_the_client_lsn() {
        let activity = &mut ClientActivity::default();
        let sample = |activity: &mut ClientActivity, lsn, next_xid, open| {
            activity.record(Lsn(lsn), next_xid, open);
            activity.lsn().unwrap().0
        };
        assert_eq!([1, 2, 3].map(|lsn| sample(activity, lsn, 700, 0)), [1, 2, 2]);
        activity.begin_probe();
        assert_eq!([700, 701].map(|xid| sample(activity, 4, xid, 0)), [2, 2]);
        activity.end_probe(true);
        assert_eq!(sample(activity, 5, 701, 0), 2);
        // A probe that fails hides no commit.
        activity.begin_probe();
        activity.end_probe(false);
        assert_eq!([6, 7, 8].map(|lsn| sample(activity, lsn, 702, 0)), [6, 7, 7]);
        assert_eq!(sample(activity, 9, 702, 1), 9, "a long transaction has ended");
    }

    #[test]
    fn commits_past_the_fork_are_lost_unless_a_restore_replaced_them() {
        let mut duty = standby_duty(4);
        duty.lineage = duty.lineage.with(Epoch(2), Lsn(100)).with(Epoch(4), Lsn(500));
        let at = |epoch, lsn| DurableLsn { epoch: Epoch(epoch), lsn: Lsn(lsn) };
        let ends = [at(2, 500), at(2, 501), at(3, 400)];
        assert_eq!(ends.map(|end| are_commits_lost(end, &duty)), [false, true, true]);
        duty.last_replaced_epoch = Epoch(2);
        assert_eq!(ends.map(|end| are_commits_lost(end, &duty)), [false, false, true]);
    }
}
