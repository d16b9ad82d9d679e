//! Log replication of the fast consensus model.
//!
//! An entry is committed and applied once a majority has it on disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_domain::CommandReply;
use quorate_domain::apply::RaftPosition;
use quorate_raft::storage::kv::{Batch, Error, KvEngine as _};
use quorate_raft::{AppliedState, FatalReason};
use quorate_types::lock::MutexExt;
use quorate_world::exec;
use tokio::sync::oneshot;

use super::{ConsensusState, ControllerState, EntryBody, ModelEntry, apply_membership};

impl ConsensusState {
    /// Appends an entry to a leader's log. The optional channel receives the result of applying it.
    pub(crate) fn append(
        &mut self,
        id: u64,
        body: EntryBody,
        reply_tx: Option<oneshot::Sender<CommandReply>>,
    ) {
        let entry = self.entries.len();
        let leader = self.controllers.get_mut(&id).filter(|c| c.leadership().is_some());
        let Some(controller) = leader else { return };
        let previous = controller.log;
        let index = self.entries[previous].index + 1;
        let members = match &body {
            EntryBody::Members(members) => Arc::new(members.clone()),
            _ => self.entries[previous].members.clone(),
        };
        self.entries.push(ModelEntry { previous, index, term: controller.term, body, members });
        controller.log = entry;
        let lead = controller.process.as_mut().and_then(|process| process.leadership.as_mut());
        if let Some((lead, reply_tx)) = lead.zip(reply_tx) {
            lead.waiting.push((entry, reply_tx));
        }
        self.persist(id);
        self.send_to_all(id);
    }

    pub(super) fn send_to_all(&mut self, id: u64) {
        self.replication_targets(id).into_iter().for_each(|other| self.send(id, other));
    }

    /// Sends a leader's log, which also serves as a heartbeat.
    fn send(&mut self, from: u64, to: u64) {
        let Some(delay) = self.one_way_delay(from, to) else { return };
        let ControllerState { term, log, committed, applied, .. } = &self.controllers[&from];
        let (term, log, committed, applied) = (*term, *log, *committed, applied.clone());
        self.schedule(delay, move |state| {
            state.deliver((from, to), term, log, (committed, applied))
        });
    }

    fn deliver(
        &mut self,
        (from, to): (u64, u64),
        term: u64,
        log: usize,
        (committed, applied): (usize, Arc<AppliedState>),
    ) {
        let Some(receiver) = self.controllers.get(&to).filter(|c| c.is_running()) else { return };
        let receiver_term = receiver.term;
        if receiver_term > term {
            if let Some(delay) = self.one_way_delay(to, from) {
                self.schedule(delay, move |state| state.step_down(from, receiver_term));
            }
            return;
        }
        self.become_follower(to, term, Some(from));
        // A reordered, older message must not shorten the log.
        let newer = !self.is_prefix(log, self.controllers[&to].log);
        let more =
            self.last_log_id(committed).1 > self.last_log_id(self.controllers[&to].committed).1;
        let Some(receiver) = self.controllers.get_mut(&to) else { return };
        if newer {
            receiver.log = log;
        }
        let Some(process) = &receiver.process else { return };
        if more {
            (receiver.committed, receiver.applied) = (committed, applied.clone());
            process.applied.send_replace(applied);
        }
        match process.stored == receiver.log {
            true => self.acknowledge(to, from),
            false => self.persist(to),
        }
    }

    /// Writes a controller's log to its disk, unless that write is already in progress.
    fn persist(&mut self, id: u64) {
        let Some(controller) = self.controllers.get_mut(&id) else { return };
        let Some(process) = &mut controller.process else { return };
        let log = controller.log;
        let since = match process.writing {
            Some((in_progress, _)) if in_progress == log => return,
            Some((_, since)) => since,
            None => exec::now(),
        };
        process.writing = Some((log, since));
        let (weak_self, process_id) = (self.weak_self.clone(), process.process_id);
        let done = move |written: Result<(), Error>| {
            if let Some(weak_self) = weak_self.upgrade() {
                let mut state = weak_self.lock_unpoisoned();
                state.on_persisted((id, process_id), log, written);
            }
        };
        process.engine.submit(Batch::new(), true, Box::new(done));
    }

    fn on_persisted(
        &mut self,
        (id, process_id): (u64, u64),
        log: usize,
        result: Result<(), Error>,
    ) {
        let Some(controller) = self.controllers.get_mut(&id) else { return };
        let Some(process) =
            controller.process.as_mut().filter(|process| process.process_id == process_id)
        else {
            return;
        };
        if let Err(error) = result {
            let mut last = process.role.get();
            (last.leader, last.is_leader, last.established) = (None, false, false);
            last.ended = Some(FatalReason::Store(error.to_string()));
            process.role.send_replace(last);
            controller.process = None;
            return;
        }
        process.stored = log;
        process.writing =
            process.writing.filter(|(newest, _)| *newest != log).map(|w| (w.0, exec::now()));
        let leader = process.leader;
        match &mut process.leadership {
            Some(lead) => {
                lead.stored.insert(id, log);
                self.advance_commit(id);
            }
            None => leader.into_iter().for_each(|leader| self.acknowledge(id, leader)),
        }
    }

    /// Reports the durable log to the leader.
    fn acknowledge(&mut self, from: u64, to: u64) {
        let (Some(delay), Some(sender)) =
            (self.one_way_delay(from, to), self.controllers.get(&from))
        else {
            return;
        };
        let (term, stored) =
            (sender.term, sender.process.as_ref().map_or(0, |process| process.stored));
        self.schedule(delay, move |state| {
            let Some(leader) = state.controllers.get_mut(&to) else { return };
            let current = leader.is_running() && leader.term == term;
            let lead = leader.process.as_mut().and_then(|process| process.leadership.as_mut());
            if let Some(lead) = lead.filter(|_| current) {
                lead.last_contact.insert(from, exec::now());
                lead.stored.insert(from, stored);
                state.advance_commit(to);
            }
        });
    }

    /// Commits the entries that a majority has on disk, once they include an entry of the leader's
    /// term.
    fn advance_commit(&mut self, id: u64) {
        let (controller, voters) = (&self.controllers[&id], &self.members(id).voters);
        let Some(lead) = controller.leadership() else { return };
        let has = |log: usize, voter: &u64| {
            lead.stored.get(voter).is_some_and(|s| self.is_prefix(log, *s))
        };
        let mut chain = Vec::new();
        let mut at = controller.log;
        while at != controller.committed {
            let count = voters.keys().filter(|voter| has(at, voter)).count();
            let own_term = self.entries[at].term == controller.term;
            if !chain.is_empty() || (own_term && 2 * count > voters.len()) {
                chain.push(at);
            }
            at = self.entries[at].previous;
        }
        if let Some(last) = chain.first().copied() {
            chain.reverse();
            self.apply(id, last, &chain);
        }
    }

    fn apply(&mut self, id: u64, last: usize, chain: &[usize]) {
        let Some(controller) = self.controllers.get_mut(&id) else { return };
        let mut applied = (*controller.applied).clone();
        let mut replies = BTreeMap::new();
        for number in chain {
            let ModelEntry { index, term, body, .. } = &self.entries[*number];
            (applied.index, applied.term) = (*index, *term);
            let position = RaftPosition { term: *term, index: *index };
            let reply = match body {
                EntryBody::Blank => CommandReply::default(),
                EntryBody::Proposal(command) => {
                    command.apply(Arc::make_mut(&mut applied.state), position)
                }
                EntryBody::Members(members) => {
                    apply_membership(&mut applied, members);
                    CommandReply::default()
                }
            };
            replies.insert(*number, reply);
        }
        (controller.committed, controller.applied) = (last, Arc::new(applied));
        let stays = self.entries[last].members.voters.contains_key(&id);
        let Some(process) = &mut controller.process else { return };
        process.applied.send_replace(controller.applied.clone());
        let Some(lead) = &mut process.leadership else { return };
        for (entry, reply_tx) in std::mem::take(&mut lead.waiting) {
            match replies.remove(&entry) {
                // The proposer may have stopped waiting.
                Some(reply) => _ = reply_tx.send(reply),
                None => lead.waiting.push((entry, reply_tx)),
            }
        }
        if !stays {
            process.leadership = None;
        }
        self.publish_role(id);
    }
}
