//! Raft leadership transfer.
//!
//! Once a transfer starts, openraft sends no heartbeats and accepts no proposals. It does not
//! resume if the target never becomes leader, so an election follows. A transfer is therefore
//! started only to a controller that responded very recently.

use std::time::Duration;

use futures_util::future::join;
use openraft::{AsyncRuntime, Instant};

use crate::error::{FatalReason, TransferError};
use crate::handle::{RaftHandle, RaftNodeMetrics};
use crate::role::{Role, fatal_reason};
use crate::types::Peer;

const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl<RT: AsyncRuntime> RaftHandle<RT> {
    /// Returns the voters that could take over now, least lag first: they responded very recently
    /// and lag by at most `lag_max` entries. Meaningful only on the leader.
    pub fn successors(&self, lag_max: u64) -> Vec<(u64, Peer)> {
        let metrics = self.metrics();
        let lag = metrics.lag_entries.iter();
        let near = lag.filter_map(|(id, lag)| Some((lag.filter(|lag| *lag <= lag_max)?, *id)));
        let mut near: Vec<_> = near.filter(|(_, id)| self.is_responsive(&metrics, *id)).collect();
        near.sort_unstable();
        let peer = |(_, id)| Some((id, metrics.voters.get(&id)?.clone()));
        near.into_iter().filter_map(peer).collect()
    }

    /// Whether slow disks would make the election of `to` take seconds. If so, they are measured
    /// again for the next call.
    pub fn is_slow_to_elect(&self, to: u64) -> bool {
        let (slow, reachable, voters) =
            (self.slow_disks(), self.reachable(), self.metrics().voters);
        let fast = voters.keys().filter(|id| reachable.contains(id) && !slow.contains_key(id));
        let is_slow =
            slow.contains_key(&to) || !slow.is_empty() && 2 * fast.count() <= voters.len();
        if is_slow {
            let raft = self.clone();
            drop(RT::spawn(async move {
                join((raft.0.probe_disks)(None), raft.probe_disk(Duration::ZERO)).await;
            }));
        }
        is_slow
    }

    fn is_responsive(&self, metrics: &RaftNodeMetrics, id: u64) -> bool {
        // A slow peer may be unable to collect votes in time.
        !self.0.acknowledgements.is_slow(id)
            && metrics
                .contacts
                .get(&id)
                .is_some_and(|since| *since <= self.0.transfer_contact_timeout)
    }

    /// Transfers the leadership to `to`. Changes nothing unless `to` is responsive and up to date.
    /// No proposals are accepted during the transfer. If the target fails, an election follows.
    pub async fn transfer_leadership(
        &self,
        to: u64,
        deadline: Duration,
    ) -> Result<(), TransferError> {
        if to == self.0.node_id || !self.metrics().voters.contains_key(&to) {
            return Err(TransferError::BadTarget(to));
        }
        let until = RT::Instant::now() + deadline;
        let ready = async {
            loop {
                let role = self.0.role.get();
                if let Some(reason) = role.ended {
                    return Err(TransferError::Fatal(reason));
                }
                if !role.is_leader {
                    return Err(TransferError::NotLeader { leader: role.leader });
                }
                let metrics = self.metrics();
                if metrics.lag_entries.get(&to) == Some(&Some(0))
                    && self.is_responsive(&metrics, to)
                {
                    return Ok(());
                }
                RT::sleep(CATCH_UP_POLL_INTERVAL).await;
            }
        };
        RT::timeout_at(until, ready).await.map_err(|_| TransferError::Behind(to))??;
        let moved = async {
            let trigger = self.0.core.trigger().transfer_leader(to).await;
            trigger.map_err(|e| TransferError::Fatal(fatal_reason(&e)))?;
            let mut role = self.0.role.clone();
            let other = |r: &Role| {
                r.ended.is_some()
                    || r.leader.as_ref().is_some_and(|l| l.id != self.0.node_id && !r.is_leader)
            };
            let role = role.wait_for(other).await;
            role.map_err(|_| TransferError::Fatal(FatalReason::Stopped))
        };
        let role = RT::timeout_at(until, moved).await.map_err(|_| TransferError::Timeout)??;
        match (role.ended, role.leader) {
            (Some(reason), _) => Err(TransferError::Fatal(reason)),
            (None, Some(leader)) if leader.id != to => Err(TransferError::OtherLeader(leader)),
            _ => Ok(()),
        }
    }
}
