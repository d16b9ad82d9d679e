//! Facade over all checkers. It calls them in order and applies only those that the plan's
//! guarantees allow.

use std::sync::Arc;

use quorate_domain::state::ControlState;

use super::agreement::Agreement;
use super::finale::{Final, finale};
use super::promises::{Asked, Counts, Guard, Outcome, Promises, Read, Session};
use super::rows::Value;
use super::violation::{Micros, Rule, Violation};
use super::writers::{Acknowledged, Writers};
use crate::schedule::{Failovers, Guarantees, Node};

/// Checks one run. Observations must be reported in order of true time.
#[derive(Debug, Clone)]
pub struct Judge {
    guarantees: Guarantees,
    promises: Promises,
    writers: Writers,
    agreement: Agreement,
    begun: Vec<Micros>,
    /// True while the controller targeted by faults has never been the Raft leader.
    calm: bool,
    found: Vec<Violation>,
}

impl Judge {
    /// Creates a checker for a run with these guarantees.
    pub fn new(guarantees: Guarantees) -> Self {
        let Guarantees { one_open, durable, .. } = guarantees;
        Self {
            guarantees,
            promises: Promises::new(Asked { durable, one_open }),
            writers: Writers::default(),
            agreement: Agreement::default(),
            begun: Vec::new(),
            calm: true,
            found: Vec::new(),
        }
    }

    /// Records a new client connection.
    pub fn connect(&mut self) -> Session {
        self.promises.connect()
    }

    /// Records the end of a client connection.
    pub fn disconnect(&mut self, session: Session) {
        self.promises.disconnect(session);
    }

    /// Records that a client is about to send a write, and returns the write's ID.
    pub fn begin_write(&mut self, at: Micros, session: Session) -> Value {
        self.begun.push(at);
        self.promises.begin(at, session)
    }

    /// Records the final outcome of a write, as known to its client.
    pub fn end_write(&mut self, at: Micros, value: Value, outcome: Outcome) {
        self.promises.end(at, value, outcome);
        if let Outcome::Acknowledged { node, epoch } = outcome
            && let Some(begun) = self.begun.get(value as usize)
        {
            let write = Acknowledged { value, begun: *begun, ended: at, node, epoch };
            let violation = self.writers.acknowledged(&write);
            self.found.extend(violation.filter(|_| self.guarantees.one_writer));
        }
    }

    /// Checks the rows that a client read.
    pub fn read(&mut self, read: &Read) {
        self.promises.read(read);
        self.found.extend(self.promises.take());
    }

    /// Records a server's report that this write's commit stopped waiting for standbys.
    pub fn wait_cancelled(&mut self, value: Value) {
        self.promises.wait_cancelled(value);
    }

    /// Records that, according to the committed state, the grant of this epoch accepts the loss of
    /// writes that its member lacks.
    pub fn gave_up(&mut self, epoch: u64, guards: &[Guard]) {
        self.promises.gave_up(epoch, guards);
    }

    /// Checks the servers that would accept a write at this instant, given with their epochs.
    pub fn look_at_writers(&mut self, at: Micros, writers: &[(Node, u64)]) {
        let violation = self.writers.look(at, writers);
        self.found.extend(violation.filter(|_| self.guarantees.one_open));
    }

    /// Checks a controller's state after it has applied all entries up to `index`.
    pub fn applied(&mut self, at: Micros, node: Node, index: u64, state: &Arc<ControlState>) {
        let found = self.agreement.applied(at, node, index, state);
        self.found.extend(found.into_iter().filter(|_| self.guarantees.agreed));
    }

    /// Records that the committed state closed an epoch.
    pub fn closed(&mut self, at: Micros, epoch: u64) {
        if let Some(node) = self.guarantees.calm.filter(|_| self.calm) {
            let found = format!(
                "epoch {epoch} was ended, and nothing was wrong but n{node}'s part in the control plane"
            );
            self.found.push(Violation::new(Rule::Calm, at, &[node], found));
        }
    }

    /// Checks the number of failovers at the plan's horizon.
    pub fn failovers(&mut self, at: Micros, count: u64, expected: Failovers) {
        if !(expected.min..=expected.max).contains(&count) {
            let found = format!("{count} failovers happened, expected {expected:?}");
            self.found.push(Violation::new(Rule::Failovers, at, &[], found));
        }
    }

    /// Records that a controller's process has exited.
    pub fn controller_ended(&mut self, node: Node) {
        self.agreement.ended(node);
    }

    /// Checks a controller's claim to lead a term.
    pub fn leads(&mut self, at: Micros, node: Node, term: u64) {
        // From now on, faults on that controller may affect the leader.
        self.calm &= self.guarantees.calm != Some(node);
        let violation = self.agreement.leads(at, node, term);
        self.found.extend(violation.filter(|_| self.guarantees.agreed));
    }

    /// Records a process panic.
    pub fn panicked(&mut self, at: Micros, node: Node, what: &str) {
        self.found.push(Violation::new(Rule::NoPanic, at, &[node], format!("n{node}: {what}")));
    }

    /// Records that the run ended without clients being served again.
    pub fn unhealed(&mut self, at: Micros, why: &str) {
        if self.guarantees.heals {
            self.found.push(Violation::new(Rule::Heals, at, &[], why));
        }
    }

    /// Checks the members' final responses at the end of the run.
    pub fn end(&mut self, at: Micros, finals: &[Final]) {
        if self.guarantees.heals {
            let kept = match self.guarantees.durable {
                true => self.promises.kept(),
                false => Default::default(),
            };
            self.found.extend(finale(at, finals, &kept));
        }
    }

    /// Returns the first violation. Later ones may be mere consequences of it.
    pub fn violation(&self) -> Option<&Violation> {
        self.found.first()
    }

    /// Returns the number of writes per outcome so far.
    pub fn counts(&self) -> Counts {
        self.promises.counts()
    }

    /// Returns the write history, for describing individual writes.
    pub fn promises(&self) -> &Promises {
        &self.promises
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guarantees(one_writer: bool) -> Guarantees {
        let one_open = one_writer;
        Guarantees { one_writer, one_open, durable: true, heals: true, agreed: true, calm: None }
    }

    #[test]
    fn two_writers_are_told_only_where_clocks_keep_their_bound() {
        for (one_writer, rule) in [(true, Some(Rule::OneWriter)), (false, None)] {
            let mut judge = Judge::new(guarantees(one_writer));
            judge.look_at_writers(5, &[(0, 2), (1, 3)]);
            assert_eq!(judge.violation().map(|v| v.rule), rule);
        }
    }

    #[test]
    fn what_comes_first_counts() {
        let mut judge = Judge::new(guarantees(true));
        let session = judge.connect();
        let value = judge.begin_write(1, session);
        judge.end_write(2, value, Outcome::Acknowledged { node: 0, epoch: 2 });
        let empty = Read { session, node: 0, begun: 3, ended: 4, open: Some(2), rows: Vec::new() };
        judge.read(&empty);
        judge.panicked(5, 1, "index out of bounds");
        let first = judge.violation().unwrap();
        assert_eq!((first.rule, first.at), (Rule::AcknowledgedKept, 4));
        assert_eq!(judge.counts().acknowledged, 1);
        let silent = Final { node: 0, answer: Err("no route".to_owned()) };
        judge.end(9, &[silent]);
        assert_eq!(judge.violation().map(|v| v.at), Some(4));
    }
}
