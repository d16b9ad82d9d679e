//! Facade over all checkers. It calls them in order and applies only those that the plan's
//! guarantees allow.

use std::ops::RangeInclusive;
use std::sync::Arc;

use quorate_domain::state::ControlState;

use super::agreement::AgreementChecker;
use super::convergence::{FinalState, check_convergence};
use super::history::{
    HistoryChecker, ReadGuarantees, ReadObservation, SessionId, SyncCoverage, WriteCounts,
    WriteOutcome,
};
use super::rows::RowId;
use super::single_writer::{AcknowledgedWrite, SingleWriterChecker};
use super::violation::{CheckRule, Micros, Violation};
use crate::schedule::{FailoverBounds, Guarantees, NodeIndex};

/// Checks one run. Observations must be reported in order of true time.
#[derive(Debug, Clone)]
pub struct RunChecker {
    guarantees: Guarantees,
    history: HistoryChecker,
    writers: SingleWriterChecker,
    agreement: AgreementChecker,
    write_starts: Vec<Micros>,
    acknowledged_at: Vec<Micros>,
    /// True while the controller targeted by faults has never been the Raft leader.
    only_follower_faults: bool,
    violations: Vec<Violation>,
}

impl RunChecker {
    /// Creates a checker for a run with these guarantees.
    pub fn new(guarantees: Guarantees) -> Self {
        let Guarantees { one_open, durable, .. } = guarantees;
        Self {
            guarantees,
            history: HistoryChecker::new(ReadGuarantees { durable, one_open }),
            writers: SingleWriterChecker::default(),
            agreement: AgreementChecker::default(),
            write_starts: Vec::new(),
            acknowledged_at: Vec::new(),
            only_follower_faults: true,
            violations: Vec::new(),
        }
    }

    /// Records a new client connection.
    pub fn connect(&mut self) -> SessionId {
        self.history.connect()
    }

    /// Records the end of a client connection.
    pub fn disconnect(&mut self, session: SessionId) {
        self.history.disconnect(session);
    }

    /// Records that a client is about to send a write, and returns the write's ID.
    pub fn begin_write(&mut self, at: Micros, session: SessionId) -> RowId {
        self.write_starts.push(at);
        self.history.begin(at, session)
    }

    /// Records the final outcome of a write, as known to its client.
    pub fn end_write(&mut self, at: Micros, value: RowId, outcome: WriteOutcome) {
        self.history.end(at, value, outcome);
        if let WriteOutcome::Acknowledged { node, epoch } = outcome
            && let Some(started) = self.write_starts.get(value as usize)
        {
            self.acknowledged_at.push(at);
            let write = AcknowledgedWrite { value, started: *started, ended: at, node, epoch };
            let violation = self.writers.check_acknowledged(&write);
            self.violations.extend(violation.filter(|_| self.guarantees.one_writer));
        }
    }

    /// Checks the rows that a client read.
    pub fn check_read(&mut self, read: &ReadObservation) {
        self.history.read(read);
        self.violations.extend(self.history.take_violations());
    }

    /// Records a server's report that this write's commit stopped waiting for standbys.
    pub fn sync_wait_canceled(&mut self, value: RowId) {
        self.history.sync_wait_canceled(value);
    }

    /// Records that, according to the committed state, the grant of this epoch accepts the loss of
    /// writes that its member lacks.
    pub fn accept_loss(&mut self, epoch: u64, coverage: &[SyncCoverage]) {
        self.history.accepted_loss(epoch, coverage);
    }

    /// Checks the servers that would accept a write at this instant, given with their epochs.
    pub fn check_writers(&mut self, at: Micros, writers: &[(NodeIndex, u64)]) {
        let violation = self.writers.check_writers(at, writers);
        self.violations.extend(violation.filter(|_| self.guarantees.one_open));
    }

    /// Records that a server of the source accepts writes while the cluster may grant epochs.
    pub fn source_writable(&mut self, at: Micros, node: NodeIndex) {
        let message =
            format!("m{node} of the source accepts writes although the cluster is promoted");
        self.violations.push(Violation::new(CheckRule::OneWriter, at, &[node], message));
    }

    /// Checks a controller's state after it has applied all entries up to `index`.
    pub fn check_applied(
        &mut self,
        at: Micros,
        node: NodeIndex,
        index: u64,
        state: &Arc<ControlState>,
    ) {
        let found = self.agreement.applied(at, node, index, state);
        self.violations.extend(found.into_iter().filter(|_| self.guarantees.agreed));
    }

    /// Records that the committed state closed an epoch.
    pub fn epoch_closed(&mut self, at: Micros, epoch: u64) {
        if let Some(node) = self.guarantees.faulty_follower.filter(|_| self.only_follower_faults) {
            let message =
                format!("epoch {epoch} was closed although only Raft follower n{node} had faults");
            self.violations.push(Violation::new(CheckRule::Calm, at, &[node], message));
        }
    }

    /// Records that a primary acknowledged a write that no other zone had.
    pub fn acknowledged_in_one_zone(&mut self, at: Micros, node: NodeIndex, row: RowId) {
        let message = format!("m{node} acknowledged row {row}, which no other zone has");
        let violation = Violation::new(CheckRule::OutsideZone, at, &[node], message);
        self.violations.push(violation.with_rows([row]));
    }

    /// Records that the reversal of an upgrade discards all writes of these epochs.
    pub fn discard_epochs(&mut self, epochs: RangeInclusive<u64>) {
        self.history.discard_epochs(epochs);
    }

    /// Records that a member has data of another version than the cluster where that is forbidden.
    pub fn wrong_version(&mut self, at: Micros, node: NodeIndex, message: String) {
        let violation = Violation::new(CheckRule::OneVersion, at, &[node], message);
        self.violations.extend(self.guarantees.agreed.then_some(violation));
    }

    /// Records that a server started on files that do not match its catalogs.
    pub fn mismatched_data_started(&mut self, at: Micros, node: NodeIndex, reason: &str) {
        let message = format!("m{node} starts on corrupt data: {reason}");
        let violation = Violation::new(CheckRule::IntactData, at, &[node], message);
        self.violations.extend(self.guarantees.durable.then_some(violation));
    }

    /// Checks the number of failovers at the plan's horizon.
    pub fn check_failover_count(&mut self, at: Micros, count: u64, expected: FailoverBounds) {
        if !(expected.min..=expected.max).contains(&count) {
            let message = format!("{count} failovers happened, expected {expected:?}");
            self.violations.push(Violation::new(CheckRule::Failovers, at, &[], message));
        }
    }

    /// Checks the longest time without an acknowledged write between `from` and `at`.
    pub fn check_write_pause(&mut self, from: Micros, at: Micros, max_ms: u64) {
        let writes = self.acknowledged_at.iter().copied().filter(|time| *time > from);
        let starts = std::iter::once(from).chain(writes.clone());
        let pauses = starts.zip(writes.chain([at])).map(|(start, end)| (end - start, start));
        if let Some((pause, start)) = pauses.max().filter(|(pause, _)| *pause > max_ms * 1000) {
            let (pause, start) = (pause / 1000, start / 1000);
            let message =
                format!("writes paused for {pause} ms at {start} ms, allowed {max_ms} ms");
            self.violations.push(Violation::new(CheckRule::WritePause, at, &[], message));
        }
    }

    /// Records that the control plane has not come to rest after an overload.
    pub fn not_at_rest(&mut self, at: Micros, reason: String) {
        self.violations.push(Violation::new(CheckRule::AtRest, at, &[], reason));
    }

    /// Records that a controller's process has exited.
    pub fn controller_exited(&mut self, node: NodeIndex) {
        self.agreement.process_exited(node);
    }

    /// Checks a controller's claim to lead a term.
    pub fn check_leader(&mut self, at: Micros, node: NodeIndex, term: u64) {
        // From now on, faults on that controller may affect the leader.
        self.only_follower_faults &= self.guarantees.faulty_follower != Some(node);
        let violation = self.agreement.check_leader(at, node, term);
        self.violations.extend(violation.filter(|_| self.guarantees.agreed));
    }

    /// Records a process panic.
    pub fn panicked(&mut self, at: Micros, node: NodeIndex, what: &str) {
        self.violations.push(Violation::new(
            CheckRule::NoPanic,
            at,
            &[node],
            format!("n{node}: {what}"),
        ));
    }

    /// Records that the run ended without clients being served again.
    pub fn not_recovered(&mut self, at: Micros, reason: &str) {
        if self.guarantees.heals {
            self.violations.push(Violation::new(CheckRule::Heals, at, &[], reason));
        }
    }

    /// Checks the members' final responses at the end of the run.
    pub fn check_final_states(&mut self, at: Micros, final_states: &[FinalState]) {
        if self.guarantees.heals {
            let required = match self.guarantees.durable {
                true => self.history.required_rows(),
                false => Default::default(),
            };
            self.violations.extend(check_convergence(at, final_states, &required));
        }
    }

    /// Returns the first violation. Later ones may be mere consequences of it.
    pub fn violation(&self) -> Option<&Violation> {
        self.violations.first()
    }

    /// Returns the number of writes per outcome so far.
    pub fn counts(&self) -> WriteCounts {
        self.history.counts()
    }

    /// Returns the write history, for describing individual writes.
    pub fn history(&self) -> &HistoryChecker {
        &self.history
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guarantees(one_writer: bool) -> Guarantees {
        let one_open = one_writer;
        Guarantees {
            one_writer,
            one_open,
            durable: true,
            heals: true,
            agreed: true,
            faulty_follower: None,
        }
    }

    #[test]
    fn two_writers_are_reported_only_within_clock_bound() {
        for (one_writer, rule) in [(true, Some(CheckRule::OneWriter)), (false, None)] {
            let mut checker = RunChecker::new(guarantees(one_writer));
            checker.check_writers(5, &[(0, 2), (1, 3)]);
            assert_eq!(checker.violation().map(|v| v.rule), rule);
        }
    }

    #[test]
    fn first_violation_is_reported() {
        let mut checker = RunChecker::new(guarantees(true));
        let session = checker.connect();
        let value = checker.begin_write(1, session);
        checker.end_write(2, value, WriteOutcome::Acknowledged { node: 0, epoch: 2 });
        let empty = ReadObservation {
            session,
            node: 0,
            started: 3,
            ended: 4,
            writable_epoch: Some(2),
            rows: Vec::new(),
        };
        checker.check_read(&empty);
        checker.panicked(5, 1, "index out of bounds");
        let first = checker.violation().unwrap();
        assert_eq!((first.rule, first.at), (CheckRule::AcknowledgedKept, 4));
        assert_eq!(checker.counts().acknowledged, 1);
        let unreachable = FinalState { node: 0, response: Err("no route".to_owned()) };
        checker.check_final_states(9, &[unreachable]);
        assert_eq!(checker.violation().map(|v| v.at), Some(4));
    }
}
