//! Heartbeats and leader elections of the fast consensus model.
//!
//! An election takes one instant: every controller that is reachable at that moment grants or
//! denies its vote.

use std::collections::BTreeMap;

use quorate_raft::Fitness;
use quorate_world::exec::{self, Nanos};

use super::{AGAIN, BEAT, Body, LEASE, Lead, PATIENCE, QUIET, State};

impl State {
    /// Sends leader heartbeats and starts elections on followers that have timed out.
    pub(super) fn beat(&mut self) {
        let now = exec::now();
        let ids: Vec<u64> = self.controllers.keys().copied().collect();
        for id in ids {
            let controller = &self.controllers[&id];
            let Some(life) = controller.life.as_ref().filter(|_| controller.is_awake()) else {
                continue;
            };
            let (leads, disk_stalled) = (life.lead.is_some(), controller.is_stalled());
            let impatient = now - life.heard > life.patience;
            let unheard = (now - self.heard_by_majority(id)).checked_sub(QUIET.0);
            let quiet = leads && unheard.is_some_and(|over| over % (QUIET.1 + QUIET.2) < QUIET.1);
            let fitness = Fitness { disk_stalled, quiet };
            if life.fitness.get() != fitness {
                life.fitness.send_replace(fitness);
            }
            let others = self.others(id);
            match leads {
                // A leader with a stalled disk hands over its leadership.
                true if disk_stalled => _ = others.iter().any(|other| self.stand(*other, true)),
                true if !quiet => self.send_to_all(id),
                false if impatient => _ = self.stand(id, false),
                _ => {}
            }
        }
        let next = self.draws.between(BEAT.0, BEAT.1);
        self.later(next, Self::beat);
    }

    /// Returns when a leader last had contact with a majority, including itself.
    fn heard_by_majority(&self, id: u64) -> Nanos {
        let Some(lead) = self.controllers[&id].lead() else { return exec::now() };
        let heard = |other: &u64| lead.heard.get(other).copied().unwrap_or(lead.since);
        let mut times: Vec<Nanos> = self.others(id).iter().map(heard).collect();
        times.sort_unstable_by(|a, b| b.cmp(a));
        let needed = times.len().div_ceil(2);
        needed.checked_sub(1).map_or(exec::now(), |last| times[last])
    }

    /// Runs an election and returns whether a majority voted for the candidate. In a leadership
    /// transfer, controllers that still hear the current leader also vote.
    pub(crate) fn stand(&mut self, id: u64, called: bool) -> bool {
        let now = exec::now();
        let Some(candidate) = self.controllers.get(&id).filter(|c| c.is_awake()) else {
            return false;
        };
        let (voters, log, mut term) = (&self.members(id).voters, candidate.log, candidate.term);
        if !voters.contains_key(&id) || candidate.lead().is_some() || candidate.is_stalled() {
            return false;
        }
        let mut votes: Vec<(Nanos, u64)> = vec![(0, id)];
        for other in self.others(id) {
            let Some(delay) = self.round(id, other) else { continue };
            let voter = &self.controllers[&other];
            let Some(life) = &voter.life else { continue };
            let heard = match life.lead {
                Some(_) => self.heard_by_majority(other),
                None => life.heard,
            };
            let has_leader = life.leader.is_some() || life.lead.is_some();
            let content = has_leader && now - heard < LEASE && !called;
            let knows = self.members(other).voters.contains_key(&id);
            let complete = self.newest(log) >= self.newest(voter.log);
            term = term.max(voter.term);
            if !content && knows && complete && !voter.is_stalled() {
                votes.push((delay, other));
            }
        }
        if 2 * votes.len() <= voters.len() {
            let patience = self.draws.between(AGAIN.0, AGAIN.1);
            if let Some(life) = self.controllers.get_mut(&id).and_then(|c| c.life.as_mut()) {
                (life.heard, life.patience, life.leader) = (now, patience, None);
            }
            self.publish_role(id);
            return false;
        }
        votes.sort_unstable();
        let counted = votes[voters.len() / 2].0;
        for (_, voter) in votes {
            self.follow(voter, term + 1, None);
        }
        self.later(counted, move |state| state.elected(id, term + 1));
        true
    }

    /// Makes a controller adopt a term and, if known, its leader.
    pub(super) fn follow(&mut self, id: u64, term: u64, leader: Option<u64>) {
        let patience = self.draws.between(PATIENCE.0, PATIENCE.1);
        let Some(controller) = self.controllers.get_mut(&id) else { return };
        let Some(life) = &mut controller.life else { return };
        if controller.term < term {
            controller.term = term;
            // Dropping the leader state leaves pending proposals with an unknown outcome.
            (life.lead, life.leader) = (None, None);
        }
        life.leader = leader.or(life.leader);
        (life.heard, life.patience) = (exec::now(), patience);
        self.publish_role(id);
    }

    fn elected(&mut self, id: u64, term: u64) {
        let now = exec::now();
        let Some(controller) = self.controllers.get_mut(&id) else { return };
        let (same, awake) = (controller.term == term, controller.is_awake());
        let Some(life) = controller.life.as_mut().filter(|_| same && awake) else { return };
        let (stored, heard) = (BTreeMap::from([(id, life.stored)]), BTreeMap::new());
        life.lead = Some(Lead { since: now, stored, heard, waiting: Vec::new() });
        self.append(id, Body::Nothing, None);
        self.publish_role(id);
    }

    pub(super) fn depose(&mut self, id: u64, term: u64) {
        let older = self.controllers.get(&id).is_some_and(|c| c.is_awake() && c.term < term);
        if older {
            self.follow(id, term, None);
        }
    }
}
