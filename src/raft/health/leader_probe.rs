//! Detects a dead Raft leader before the election timeout, and starts an early election.
//!
//! Once a heartbeat is overdue, a follower probes the leader's port. The kernel responds however
//! busy the leader is, so a slow or stopped process keeps the full election timeout.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;
use openraft::{AsyncRuntime, Instant};
use quorate_domain::protocol::primary_probe::ProbeResult;
use quorate_host::watch;

use crate::early_election;
use crate::health::leader_contact::{LeaderContact, SharedContact};
use crate::options::Options;
use crate::role::Role;
use crate::transport::network::PeerCaller;
use crate::transport::service::RaftCore;
use crate::transport::wire::Transport;
use crate::types::Peer;

const PROBE_TIMEOUT_MIN: Duration = Duration::from_millis(150);
/// Number of consecutive probe timeouts after which a leader is down. One packet may be lost.
const TIMEOUTS_MAX: u32 = 2;
/// For this many election timeouts after a leader's host did not respond, its successors get the
/// full timeout. A congested network or a full listen backlog would otherwise depose each in turn.
const DAMPING_FACTOR: u32 = 10;

/// Probes the leader on behalf of one follower.
pub(crate) struct LeaderProbe<RT: AsyncRuntime, T> {
    core: RaftCore<RT>,
    caller: Arc<PeerCaller<T>>,
    contact: SharedContact<RT::Instant>,
    options: Options,
    /// The last term whose leader was probed, and whether it has ever responded in time. A timeout
    /// is no evidence on a link that is always slower than the probe.
    baseline: Option<(u64, bool)>,
    /// The last term whose leader was found down by timeouts, and when.
    timed_out: Option<(u64, RT::Instant)>,
}

impl<RT: AsyncRuntime, T: Transport> LeaderProbe<RT, T> {
    pub(crate) fn new(
        core: RaftCore<RT>,
        caller: Arc<PeerCaller<T>>,
        contact: SharedContact<RT::Instant>,
        options: Options,
    ) -> Self {
        Self { core, caller, contact, options, baseline: None, timed_out: None }
    }

    /// Runs until the core terminates.
    pub(crate) async fn run(mut self, mut role: watch::Receiver<Role>) {
        let mut contacts = self.contact.subscribe();
        loop {
            let Role { leader, term, ended, .. } = role.borrow_and_update().clone();
            if ended.is_some() {
                return;
            }
            let contact = *contacts.borrow_and_update();
            let followed = contact.zip(leader).filter(|(contact, leader)| {
                (contact.vote.leader_id.term, contact.vote.leader_id.voted_for) == (term, leader.id)
            });
            let Some((contact, leader)) = followed else {
                select(pin!(contacts.changed_or_pending()), pin!(role.changed_or_pending())).await;
                continue;
            };
            if self.baseline.is_none_or(|(probed, _)| probed != term) {
                self.baseline = Some((term, false));
                self.probe(term, &leader.peer).await;
            }
            let next_message =
                contacts.wait_for(|c| c.is_none_or(|c| !c.is_same_message(&contact)));
            let probing = async {
                self.probe_while_overdue(contact, &leader.peer).await;
                std::future::pending::<()>().await;
            };
            let (next_message, next_role) = (pin!(next_message), pin!(role.changed_or_pending()));
            select(select(next_message, next_role), pin!(probing)).await;
        }
    }

    async fn probe(&mut self, term: u64, leader: &Peer) -> ProbeResult {
        let timeout = (self.options.heartbeat * 3 / 2).max(PROBE_TIMEOUT_MIN);
        let result = self.caller.probe_host::<RT>(leader, timeout).await;
        if result == ProbeResult::Accepted {
            self.baseline = Some((term, true));
        }
        result
    }

    /// Probes from when the message after `contact` is overdue until the regular election is due.
    async fn probe_while_overdue(&mut self, contact: LeaderContact<RT::Instant>, leader: &Peer) {
        let term = contact.vote.leader_id.term;
        let (mut timeouts, mut was_down) = (0, false);
        RT::sleep_until(contact.at + self.options.heartbeat_overdue()).await;
        while RT::Instant::now() < contact.at + self.options.election_max {
            let started = RT::Instant::now();
            let result = self.probe(term, leader).await;
            timeouts = if result == ProbeResult::TimedOut { timeouts + 1 } else { 0 };
            let is_unreachable = timeouts >= TIMEOUTS_MAX && self.trusts_timeouts(term);
            if is_unreachable {
                self.timed_out = Some((term, RT::Instant::now()));
            }
            let is_down = is_unreachable || result == ProbeResult::Refused;
            self.contact.update(&contact, |c| c.is_down = is_down);
            if is_down {
                if !std::mem::replace(&mut was_down, true) {
                    tracing::info!(%leader, ?result, "the Raft leader appears to be down");
                }
                let (core, caller) = (&self.core, &*self.caller);
                early_election::campaign(core, caller, &self.contact, contact.vote, &self.options)
                    .await;
            }
            RT::sleep_until(started + self.options.heartbeat).await;
        }
        self.contact.update(&contact, |c| c.is_down = false);
    }

    fn trusts_timeouts(&self, term: u64) -> bool {
        let is_damped = self.timed_out.is_some_and(|(earlier, at)| {
            earlier != term && RT::Instant::now() < at + DAMPING_FACTOR * self.options.election_max
        });
        self.baseline == Some((term, true)) && !is_damped
    }
}
