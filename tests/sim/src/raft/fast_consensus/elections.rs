//! Heartbeats and leader elections of the fast consensus model.
//!
//! An election takes one instant: every controller that is reachable at that moment grants or
//! denies its vote.

use std::collections::BTreeMap;

use quorate_raft::LeaderFitness;
use quorate_world::exec::{self, Nanos};

use super::{
    ConsensusState, ELECTION_BACKOFF, ELECTION_TIMEOUT, EntryBody, HEARTBEAT_INTERVAL,
    LEADER_LEASE, LeaderState, QUORUM_LOSS_TIMING,
};

impl ConsensusState {
    /// Sends leader heartbeats and starts elections on followers that have timed out.
    pub(super) fn heartbeat_tick(&mut self) {
        let now = exec::now();
        let ids: Vec<u64> = self.controllers.keys().copied().collect();
        for id in ids {
            let controller = &self.controllers[&id];
            let Some(process) = controller.process.as_ref().filter(|_| controller.is_running())
            else {
                continue;
            };
            let (leads, disk_stalled) = (process.leadership.is_some(), controller.is_stalled());
            let timed_out = now - process.last_contact > process.election_timeout;
            let without_quorum =
                (now - self.last_quorum_contact(id)).checked_sub(QUORUM_LOSS_TIMING.0);
            let quiet = leads
                && without_quorum.is_some_and(|over| {
                    over % (QUORUM_LOSS_TIMING.1 + QUORUM_LOSS_TIMING.2) < QUORUM_LOSS_TIMING.1
                });
            let fitness = LeaderFitness { disk_stalled, quorum_lost: quiet };
            if process.fitness.get() != fitness {
                process.fitness.send_replace(fitness);
            }
            let others = self.other_voters(id);
            match leads {
                // A leader with a stalled disk hands over its leadership.
                true if disk_stalled => {
                    _ = others.iter().any(|other| self.run_election(*other, true))
                }
                true if !quiet => self.send_to_all(id),
                false if timed_out => _ = self.run_election(id, false),
                _ => {}
            }
        }
        let next = self.rng.between(HEARTBEAT_INTERVAL.0, HEARTBEAT_INTERVAL.1);
        self.schedule(next, Self::heartbeat_tick);
    }

    /// Returns when a leader last had contact with a majority, including itself.
    fn last_quorum_contact(&self, id: u64) -> Nanos {
        let Some(lead) = self.controllers[&id].leadership() else { return exec::now() };
        let last_contact =
            |other: &u64| lead.last_contact.get(other).copied().unwrap_or(lead.since);
        let mut times: Vec<Nanos> = self.other_voters(id).iter().map(last_contact).collect();
        times.sort_unstable_by(|a, b| b.cmp(a));
        let needed = times.len().div_ceil(2);
        needed.checked_sub(1).map_or(exec::now(), |last| times[last])
    }

    /// Runs an election and returns whether a majority voted for the candidate. In a leadership
    /// transfer, controllers that still hear the current leader also vote.
    pub(crate) fn run_election(&mut self, id: u64, is_transfer: bool) -> bool {
        let now = exec::now();
        let Some(candidate) = self.controllers.get(&id).filter(|c| c.is_running()) else {
            return false;
        };
        let (voters, log, mut term) = (&self.members(id).voters, candidate.log, candidate.term);
        if !voters.contains_key(&id) || candidate.leadership().is_some() || candidate.is_stalled() {
            return false;
        }
        let mut votes: Vec<(Nanos, u64)> = vec![(0, id)];
        for other in self.other_voters(id) {
            let Some(delay) = self.round_trip(id, other) else { continue };
            let voter = &self.controllers[&other];
            let Some(process) = &voter.process else { continue };
            let last_contact = match process.leadership {
                Some(_) => self.last_quorum_contact(other),
                None => process.last_contact,
            };
            let has_leader = process.leader.is_some() || process.leadership.is_some();
            let leader_alive = has_leader && now - last_contact < LEADER_LEASE && !is_transfer;
            let knows = self.members(other).voters.contains_key(&id);
            let up_to_date = self.last_log_id(log) >= self.last_log_id(voter.log);
            term = term.max(voter.term);
            if !leader_alive && knows && up_to_date && !voter.is_stalled() {
                votes.push((delay, other));
            }
        }
        if 2 * votes.len() <= voters.len() {
            let election_timeout = self.rng.between(ELECTION_BACKOFF.0, ELECTION_BACKOFF.1);
            if let Some(process) = self.controllers.get_mut(&id).and_then(|c| c.process.as_mut()) {
                (process.last_contact, process.election_timeout, process.leader) =
                    (now, election_timeout, None);
            }
            self.publish_role(id);
            return false;
        }
        votes.sort_unstable();
        let counted = votes[voters.len() / 2].0;
        for (_, voter) in votes {
            self.become_follower(voter, term + 1, None);
        }
        self.schedule(counted, move |state| state.become_leader(id, term + 1));
        true
    }

    /// Makes a controller adopt a term and, if known, its leader.
    pub(super) fn become_follower(&mut self, id: u64, term: u64, leader: Option<u64>) {
        let election_timeout = self.rng.between(ELECTION_TIMEOUT.0, ELECTION_TIMEOUT.1);
        let Some(controller) = self.controllers.get_mut(&id) else { return };
        let Some(process) = &mut controller.process else { return };
        if controller.term < term {
            controller.term = term;
            // Dropping the leader state leaves pending proposals with an unknown outcome.
            (process.leadership, process.leader) = (None, None);
        }
        process.leader = leader.or(process.leader);
        (process.last_contact, process.election_timeout) = (exec::now(), election_timeout);
        self.publish_role(id);
    }

    fn become_leader(&mut self, id: u64, term: u64) {
        let now = exec::now();
        let Some(controller) = self.controllers.get_mut(&id) else { return };
        let (same, awake) = (controller.term == term, controller.is_running());
        let Some(process) = controller.process.as_mut().filter(|_| same && awake) else { return };
        let (stored, last_contact) = (BTreeMap::from([(id, process.stored)]), BTreeMap::new());
        process.leadership =
            Some(LeaderState { since: now, stored, last_contact, waiting: Vec::new() });
        self.append(id, EntryBody::Blank, None);
        self.publish_role(id);
    }

    pub(super) fn step_down(&mut self, id: u64, term: u64) {
        let older = self.controllers.get(&id).is_some_and(|c| c.is_running() && c.term < term);
        if older {
            self.become_follower(id, term, None);
        }
    }
}
