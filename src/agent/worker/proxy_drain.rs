//! Asks the leader which proxies still have transactions on a server that is about to stop.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_agent_rpc::wire::{DrainRequest, TransportError};
use quorate_agent_rpc::{RpcFailure, Transport};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::{BootTime, Epoch};

use super::Worker;
use crate::driver::Database;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Time that a newly elected leader needs to learn of all running proxies.
const NEW_LEADER_GRACE: Duration = Duration::from_secs(2);

/// The time limits of a drain.
#[derive(Debug, Clone, Copy)]
pub(super) struct DrainLimits {
    /// Limit of the whole wait, in addition to the agent's drain timeout.
    pub(super) total: Duration,
    /// Time without any reply after which the wait ends.
    pub(super) unreachable: Duration,
    /// How long the leader may hold one request.
    pub(super) wait_ms: u64,
}

/// One wait for the proxies.
#[derive(Debug)]
pub(super) struct ProxyDrain {
    epoch: Epoch,
    started: BootTime,
    limits: DrainLimits,
    saw_proxies: bool,
    /// Whether the leader has reported listeners.
    pub(super) has_listeners: bool,
    /// The logical slots whose consumers can resume at the target, as of the leader's last reply.
    pub(super) resumable_slots: Option<BTreeSet<String>>,
    failing_since: Option<BootTime>,
    /// When the leader may have changed.
    leader_changed_at: Option<BootTime>,
}

impl ProxyDrain {
    pub(super) fn new(epoch: Epoch, started: BootTime, limits: DrainLimits) -> Self {
        Self {
            epoch,
            started,
            limits,
            saw_proxies: false,
            has_listeners: false,
            resumable_slots: None,
            failing_since: None,
            leader_changed_at: None,
        }
    }
}

/// The result of one request about a drain.
#[derive(Debug)]
pub(super) enum DrainProgress {
    /// These proxies have open transactions.
    Waiting(Vec<String>),
    /// The leader cannot tell yet.
    Unknown,
    /// The proxies have drained, or a time limit has expired.
    Finished,
}

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    pub(super) async fn poll_drain(&self, drain: &mut ProxyDrain) -> DrainProgress {
        let DrainLimits { total, unreachable, wait_ms } = drain.limits;
        let waited = self.shared.clock.now().since(drain.started);
        if waited >= self.shared.options.drain_timeout.min(total) {
            return DrainProgress::Finished;
        }
        let (cluster, waited_ms) = (self.shared.member.cluster.clone(), waited.as_millis() as u64);
        let request = DrainRequest { cluster, epoch: drain.epoch, waited_ms, wait_ms };
        let reply = self.client.drain(&request, REQUEST_TIMEOUT).await;
        let now = self.shared.clock.now();
        drain.has_listeners |= reply.as_ref().is_ok_and(|reply| reply.has_listeners);
        drain.resumable_slots = reply.as_ref().ok().and_then(|reply| reply.resumable_slots.clone());
        match reply {
            Ok(reply) if !reply.proxies.is_empty() => {
                (drain.saw_proxies, drain.failing_since) = (true, None);
                DrainProgress::Waiting(reply.proxies)
            }
            // Keep waiting even if a proxy was listed since: another may not have found the new
            // leader yet.
            Ok(_) if drain.leader_changed_at.is_some_and(|at| now.since(at) < NEW_LEADER_GRACE) => {
                drain.failing_since = None;
                DrainProgress::Unknown
            }
            // A refusal comes from an older version without proxy support.
            Ok(_) | Err(RpcFailure::Transport { error: TransportError::Refused(_), .. }) => {
                DrainProgress::Finished
            }
            Err(_) if now.since(*drain.failing_since.get_or_insert(now)) >= unreachable => {
                DrainProgress::Finished
            }
            Err(_) => {
                drain.leader_changed_at = drain.saw_proxies.then_some(now);
                DrainProgress::Unknown
            }
        }
    }
}
