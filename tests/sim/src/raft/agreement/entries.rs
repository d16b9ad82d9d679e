//! Log replication of the fast consensus model.
//!
//! An entry is committed and applied once a majority has it on disk.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError};

use quorate_domain::Reply;
use quorate_domain::apply::Position;
use quorate_raft::kv::{Batch, Error, KvEngine as _};
use quorate_raft::{Applied, FatalReason};
use quorate_world::exec;
use tokio::sync::oneshot;

use super::{Body, Controller, Entry, State, note_members};

impl State {
    /// Appends an entry to a leader's log. The optional channel receives the result of applying it.
    pub(crate) fn append(&mut self, id: u64, body: Body, answer: Option<oneshot::Sender<Reply>>) {
        let entry = self.entries.len();
        let leader = self.controllers.get_mut(&id).filter(|c| c.lead().is_some());
        let Some(controller) = leader else { return };
        let before = controller.log;
        let index = self.entries[before].index + 1;
        let members = match &body {
            Body::Members(members) => Arc::new(members.clone()),
            _ => self.entries[before].members.clone(),
        };
        self.entries.push(Entry { before, index, term: controller.term, body, members });
        controller.log = entry;
        let lead = controller.life.as_mut().and_then(|life| life.lead.as_mut());
        if let Some((lead, answer)) = lead.zip(answer) {
            lead.waiting.push((entry, answer));
        }
        self.write(id);
        self.send_to_all(id);
    }

    pub(super) fn send_to_all(&mut self, id: u64) {
        self.receivers(id).into_iter().for_each(|other| self.send(id, other));
    }

    /// Sends a leader's log, which also serves as a heartbeat.
    fn send(&mut self, from: u64, to: u64) {
        let Some(delay) = self.way(from, to) else { return };
        let Controller { term, log, agreed, applied, .. } = &self.controllers[&from];
        let (term, log, agreed, applied) = (*term, *log, *agreed, applied.clone());
        self.later(delay, move |state| state.deliver((from, to), term, log, (agreed, applied)));
    }

    fn deliver(
        &mut self,
        (from, to): (u64, u64),
        term: u64,
        log: usize,
        (agreed, applied): (usize, Arc<Applied>),
    ) {
        let Some(receiver) = self.controllers.get(&to).filter(|c| c.is_awake()) else { return };
        let known = receiver.term;
        if known > term {
            if let Some(delay) = self.way(to, from) {
                self.later(delay, move |state| state.depose(from, known));
            }
            return;
        }
        self.follow(to, term, Some(from));
        // A reordered, older message must not shorten the log.
        let newer = !self.begins(log, self.controllers[&to].log);
        let more = self.newest(agreed).1 > self.newest(self.controllers[&to].agreed).1;
        let Some(receiver) = self.controllers.get_mut(&to) else { return };
        if newer {
            receiver.log = log;
        }
        let Some(life) = &receiver.life else { return };
        if more {
            (receiver.agreed, receiver.applied) = (agreed, applied.clone());
            life.applied.send_replace(applied);
        }
        match life.stored == receiver.log {
            true => self.answer(to, from),
            false => self.write(to),
        }
    }

    /// Writes a controller's log to its disk, unless that write is already in progress.
    fn write(&mut self, id: u64) {
        let Some(controller) = self.controllers.get_mut(&id) else { return };
        let Some(life) = &mut controller.life else { return };
        let log = controller.log;
        let since = match life.writing {
            Some((under_way, _)) if under_way == log => return,
            Some((_, since)) => since,
            None => exec::now(),
        };
        life.writing = Some((log, since));
        let (own, number) = (self.own.clone(), life.number);
        let done = move |written: Result<(), Error>| {
            if let Some(own) = own.upgrade() {
                let mut state = own.lock().unwrap_or_else(PoisonError::into_inner);
                state.written((id, number), log, written);
            }
        };
        life.engine.submit(Batch::new(), true, Box::new(done));
    }

    fn written(&mut self, (id, number): (u64, u64), log: usize, written: Result<(), Error>) {
        let Some(controller) = self.controllers.get_mut(&id) else { return };
        let Some(life) = controller.life.as_mut().filter(|life| life.number == number) else {
            return;
        };
        if let Err(error) = written {
            let mut last = life.role.get();
            (last.leader, last.is_leader, last.established) = (None, false, false);
            last.ended = Some(FatalReason::Store(error.to_string()));
            life.role.send_replace(last);
            controller.life = None;
            return;
        }
        life.stored = log;
        life.writing =
            life.writing.filter(|(newest, _)| *newest != log).map(|w| (w.0, exec::now()));
        let leader = life.leader;
        match &mut life.lead {
            Some(lead) => {
                lead.stored.insert(id, log);
                self.agree(id);
            }
            None => leader.into_iter().for_each(|leader| self.answer(id, leader)),
        }
    }

    /// Reports the durable log to the leader.
    fn answer(&mut self, from: u64, to: u64) {
        let (Some(delay), Some(sender)) = (self.way(from, to), self.controllers.get(&from)) else {
            return;
        };
        let (term, stored) = (sender.term, sender.life.as_ref().map_or(0, |life| life.stored));
        self.later(delay, move |state| {
            let Some(leader) = state.controllers.get_mut(&to) else { return };
            let current = leader.is_awake() && leader.term == term;
            let lead = leader.life.as_mut().and_then(|life| life.lead.as_mut());
            if let Some(lead) = lead.filter(|_| current) {
                lead.heard.insert(from, exec::now());
                lead.stored.insert(from, stored);
                state.agree(to);
            }
        });
    }

    /// Commits the entries that a majority has on disk, once they include an entry of the leader's
    /// term.
    fn agree(&mut self, id: u64) {
        let (controller, voters) = (&self.controllers[&id], &self.members(id).voters);
        let Some(lead) = controller.lead() else { return };
        let has =
            |log: usize, voter: &u64| lead.stored.get(voter).is_some_and(|s| self.begins(log, *s));
        let mut chain = Vec::new();
        let mut at = controller.log;
        while at != controller.agreed {
            let count = voters.keys().filter(|voter| has(at, voter)).count();
            let own = self.entries[at].term == controller.term;
            if !chain.is_empty() || (own && 2 * count > voters.len()) {
                chain.push(at);
            }
            at = self.entries[at].before;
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
            let Entry { index, term, body, .. } = &self.entries[*number];
            (applied.index, applied.term) = (*index, *term);
            let position = Position { term: *term, index: *index };
            let reply = match body {
                Body::Nothing => Reply::default(),
                Body::Proposal(command) => {
                    command.apply(Arc::make_mut(&mut applied.state), position)
                }
                Body::Members(members) => {
                    note_members(&mut applied, members);
                    Reply::default()
                }
            };
            replies.insert(*number, reply);
        }
        (controller.agreed, controller.applied) = (last, Arc::new(applied));
        let stays = self.entries[last].members.voters.contains_key(&id);
        let Some(life) = &mut controller.life else { return };
        life.applied.send_replace(controller.applied.clone());
        let Some(lead) = &mut life.lead else { return };
        for (entry, answer) in std::mem::take(&mut lead.waiting) {
            match replies.remove(&entry) {
                // The proposer may have stopped waiting.
                Some(reply) => _ = answer.send(reply),
                None => lead.waiting.push((entry, answer)),
            }
        }
        if !stays {
            life.lead = None;
        }
        self.publish_role(id);
    }
}
