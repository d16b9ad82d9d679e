//! Checker for the history of client writes and reads: durability, ordering and visibility of rows.
//!
//! It never inspects a server. A write is what its client sent and was told, and a read is what
//! came back. A write with an unknown outcome may or may not be present. Rules are checked as reads
//! arrive, so reads need not be stored.
//!
//! Two facts that no client can know are reported separately: an operator's acceptance of data
//! loss, and a canceled wait for synchronous standbys. PostgreSQL makes the rows of such a commit
//! visible although no standby may have them (`SyncRepCancelWait` in `syncrep.c`), so having read
//! them guarantees nothing.

mod revert;

use std::collections::BTreeMap;

use super::required::RequiredRows;
use super::rows::{RowId, RowSet};
use super::violation::{CheckRule, Micros, Violation};
use crate::schedule::NodeIndex;

/// Outcome of a write, as known to its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The commit was acknowledged without a notice.
    Acknowledged {
        /// Node of the acknowledging server.
        node: NodeIndex,
        /// Epoch of the acknowledging server.
        epoch: u64,
    },
    /// The server committed locally, with a notice that the commit might not have been replicated.
    Unconfirmed,
    /// The write was not committed and never will be.
    Refused,
    /// The write was sent, but no definite response arrived.
    Unknown,
}

/// ID of a client connection.
pub type SessionId = u64;

#[derive(Debug, Clone)]
struct WriteRecord {
    session: SessionId,
    started: Micros,
    outcome: Option<WriteOutcome>,
}

/// The rows that a client saw in one snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadObservation {
    pub session: SessionId,
    /// Node of the queried server.
    pub node: NodeIndex,
    /// Time just before the query was sent.
    pub started: Micros,
    /// Time when the response arrived.
    pub ended: Micros,
    /// The epoch in which the server reported itself writable in this transaction, or `None` if it
    /// is a standby or is holding writes.
    pub writable_epoch: Option<u64>,
    /// All rows, as inclusive ranges in any order.
    pub rows: Vec<(RowId, RowId)>,
}

/// Guarantees against which reads are checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadGuarantees {
    /// Whether acknowledged writes must be durable.
    pub durable: bool,
    /// Whether at most one server is writable at a time. If not, a server of an old epoch may lack
    /// writes that a newer one acknowledged.
    pub one_open: bool,
}

/// The client-visible history of a run, and its checker.
#[derive(Debug, Clone)]
pub struct HistoryChecker {
    guarantees: ReadGuarantees,
    /// Indexed by write ID.
    writes: Vec<WriteRecord>,
    sessions: SessionId,
    /// Writes of each session, oldest first.
    written: BTreeMap<SessionId, Vec<RowId>>,
    /// Rows that each session last saw.
    seen_by: BTreeMap<SessionId, RowSet>,
    acknowledged: RequiredRows,
    refused: RowSet,
    /// Rows read on writable primaries.
    read: RequiredRows,
    read_rows: RowSet,
    /// Rows of commits whose wait for standbys was canceled. Reading them guarantees nothing.
    canceled: RowSet,
    /// The latest epoch whose grant accepted data loss.
    accepted_loss: u64,
    waivers: Vec<(u64, Vec<SyncCoverage>)>,
    /// The latest epoch that acknowledged a write or was seen writable.
    newest: u64,
    /// Writes committed without a standby's acknowledgment.
    unconfirmed: Vec<RowId>,
    reverts: revert::Reverts,
    violations: Vec<Violation>,
}

/// A synchronous configuration that was in force when data loss was accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SyncCoverage {
    /// The epoch that created the configuration.
    pub epoch: u64,
    /// Whether all writes acknowledged under it are proven to be present.
    pub covered: bool,
}

/// Returns whether the loss of an epoch's acknowledged writes was accepted. They are protected by
/// the oldest configuration in force that is not older than the epoch.
fn waived(waivers: &[(u64, Vec<SyncCoverage>)], epoch: u64) -> bool {
    waivers.iter().filter(|(by, _)| epoch < *by).any(|(_, coverage)| {
        let protecting_epoch = coverage.iter().map(|g| g.epoch).filter(|of| *of >= epoch).min();
        protecting_epoch.is_none_or(|of| coverage.iter().any(|g| g.epoch == of && !g.covered))
    })
}

/// Number of writes per outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WriteCounts {
    pub acknowledged: u64,
    pub refused: u64,
    /// Writes that are neither acknowledged nor refused.
    pub unknown: u64,
}

impl HistoryChecker {
    /// Creates an empty history.
    pub fn new(guarantees: ReadGuarantees) -> Self {
        Self {
            guarantees,
            writes: Vec::new(),
            sessions: 0,
            written: BTreeMap::new(),
            seen_by: BTreeMap::new(),
            acknowledged: RequiredRows::default(),
            refused: RowSet::default(),
            read: RequiredRows::default(),
            read_rows: RowSet::default(),
            canceled: RowSet::default(),
            accepted_loss: 0,
            waivers: Vec::new(),
            newest: 0,
            unconfirmed: Vec::new(),
            reverts: revert::Reverts::default(),
            violations: Vec::new(),
        }
    }

    /// Records a new connection.
    pub fn connect(&mut self) -> SessionId {
        self.sessions += 1;
        self.sessions
    }

    /// Records the end of a connection.
    pub fn disconnect(&mut self, session: SessionId) {
        self.seen_by.remove(&session);
    }

    /// Records that a write is about to be sent, and returns its ID.
    pub fn begin(&mut self, at: Micros, session: SessionId) -> RowId {
        let value = self.writes.len() as RowId;
        self.writes.push(WriteRecord { session, started: at, outcome: None });
        self.written.entry(session).or_default().push(value);
        value
    }

    /// Records the final outcome of a write. Only the first report counts.
    pub fn end(&mut self, at: Micros, value: RowId, outcome: WriteOutcome) {
        let Some(write) = self.writes.get_mut(value as usize) else { return };
        if write.outcome.is_some() {
            return;
        }
        write.outcome = Some(outcome);
        match outcome {
            WriteOutcome::Acknowledged { epoch, .. } => {
                self.newest = self.newest.max(epoch);
                let is_kept = self.reverts.record_acknowledged(epoch, value);
                if is_kept && !waived(&self.waivers, epoch) {
                    self.acknowledged.add(at, value);
                }
            }
            WriteOutcome::Unconfirmed => self.unconfirmed.push(value),
            WriteOutcome::Refused => self.refused.insert(value),
            WriteOutcome::Unknown => {}
        }
    }

    /// Records that this write's commit stopped waiting for standbys.
    pub fn sync_wait_canceled(&mut self, value: RowId) {
        self.canceled.insert(value);
        self.read.remove_matching(|v| v == value);
    }

    /// Records that the grant of `epoch` accepts the loss of writes that its member lacks, because
    /// an operator accepted it or allows that much lag. Writes acknowledged or read in later epochs
    /// must be durable again.
    pub fn accepted_loss(&mut self, epoch: u64, coverage: &[SyncCoverage]) {
        if epoch <= self.accepted_loss {
            return;
        }
        self.accepted_loss = epoch;
        self.waivers.push((epoch, coverage.to_vec()));
        let (writes, waivers) = (&self.writes, &self.waivers);
        let old = |value: RowId| match writes.get(value as usize).and_then(|w| w.outcome) {
            Some(WriteOutcome::Acknowledged { epoch: of, .. }) => waived(waivers, of),
            _ => true,
        };
        self.acknowledged.remove_matching(old);
        if self.newest < epoch {
            self.read.remove_matching(|_| true);
            self.read_rows = RowSet::default();
        }
    }

    /// Checks the rows that a client read.
    pub fn read(&mut self, read: &ReadObservation) {
        let rows = match RowSet::from_ranges(read.rows.clone()) {
            Ok(rows) => rows,
            Err(duplicate) => {
                let message = format!("m{} returned write {duplicate} twice", read.node);
                self.report(read, CheckRule::Once, message, [duplicate]);
                read.rows.iter().flat_map(|(first, last)| *first..=*last).collect()
            }
        };
        self.check_nothing_invented(read, &rows);
        self.check_refused_absent(read, &rows);
        self.check_session_monotonic(read, &rows);
        self.check_session_order(read, &rows);
        if self.guarantees.durable {
            self.check_durability(read, &rows);
            self.check_write_order(read, &rows);
        }
        if let Some(epoch) = read.writable_epoch {
            self.newest = self.newest.max(epoch);
            self.check_discarded_absent(read, epoch, &rows);
            self.record_read(read.ended, epoch, &rows);
        }
        self.seen_by.insert(read.session, rows);
    }

    /// Returns the violations found since the last call.
    pub fn take_violations(&mut self) -> Vec<Violation> {
        std::mem::take(&mut self.violations)
    }

    /// Returns the number of writes per outcome so far.
    pub fn counts(&self) -> WriteCounts {
        let mut counts = WriteCounts::default();
        for write in &self.writes {
            match write.outcome {
                Some(WriteOutcome::Acknowledged { .. }) => counts.acknowledged += 1,
                Some(WriteOutcome::Refused) => counts.refused += 1,
                _ => counts.unknown += 1,
            }
        }
        counts
    }

    /// Returns the acknowledged writes whose loss was not accepted.
    pub fn required_rows(&self) -> RowSet {
        self.acknowledged.all()
    }

    /// Describes the history of a write for a report.
    pub fn describe_write(&self, value: RowId) -> String {
        let Some(write) = self.writes.get(value as usize) else {
            return format!("write {value}: not submitted by any client");
        };
        let outcome = match write.outcome {
            None => "no response yet".to_owned(),
            Some(WriteOutcome::Acknowledged { node, epoch }) => {
                format!("acknowledged by m{node} in epoch {epoch}")
            }
            Some(WriteOutcome::Unconfirmed) => {
                "committed without a standby's acknowledgment".to_owned()
            }
            Some(WriteOutcome::Refused) => "refused".to_owned(),
            Some(WriteOutcome::Unknown) => "outcome unknown".to_owned(),
        };
        let started = write.started as f64 / 1e6;
        format!("write {value}: started at {started:.3} s in session {}, {outcome}", write.session)
    }

    fn report(
        &mut self,
        read: &ReadObservation,
        rule: CheckRule,
        message: String,
        values: impl IntoIterator<Item = RowId>,
    ) {
        self.violations
            .push(Violation::new(rule, read.ended, &[read.node], message).with_rows(values));
    }

    fn check_nothing_invented(&mut self, read: &ReadObservation, rows: &RowSet) {
        let submitted = self.writes.partition_point(|w| w.started <= read.ended) as RowId;
        if let Some(last) = rows.last().filter(|last| *last >= submitted) {
            let message =
                format!("m{} returned write {last}, which no client had submitted", read.node);
            self.report(read, CheckRule::NothingInvented, message, [last]);
        }
    }

    fn check_refused_absent(&mut self, read: &ReadObservation, rows: &RowSet) {
        let absent = self.refused.difference(rows);
        if absent.len() != self.refused.len() {
            let visible = self.refused.difference(&absent);
            let message = format!("m{} returned refused writes: {visible}", read.node);
            self.report(read, CheckRule::RefusedAbsent, message, visible.iter());
        }
    }

    fn check_session_monotonic(&mut self, read: &ReadObservation, rows: &RowSet) {
        let Some(before) = self.seen_by.get(&read.session) else { return };
        let missing = before.difference(rows);
        if !missing.is_empty() {
            let message = format!("a session on m{} no longer sees writes: {missing}", read.node);
            self.report(read, CheckRule::SessionMonotonic, message, missing.iter());
        }
    }

    /// A session runs its statements sequentially, so their commits are in that order in any WAL.
    /// Stricter rules below cover acknowledged writes.
    fn check_session_order(&mut self, read: &ReadObservation, rows: &RowSet) {
        let later_of = |value: &RowId| {
            let values = &self.written[&self.writes[*value as usize].session];
            values.iter().rev().take_while(|v| *v > value).find(|v| rows.contains(**v)).copied()
        };
        let absent = self.unconfirmed.iter().filter(|value| !rows.contains(**value));
        let Some((earlier, later)) = absent.filter_map(|v| Some((*v, later_of(v)?))).next() else {
            return;
        };
        let message = format!(
            "m{} returned write {later} but not the earlier write {earlier} of the same session",
            read.node
        );
        self.report(read, CheckRule::SessionInOrder, message, [earlier, later]);
    }

    fn check_durability(&mut self, read: &ReadObservation, rows: &RowSet) {
        // With two writers, the one in an old epoch may lack writes of a newer one.
        let min_epoch = if self.guarantees.one_open { self.accepted_loss } else { self.newest };
        let Some(epoch) = read.writable_epoch.filter(|epoch| *epoch >= min_epoch) else { return };
        let lost = self.acknowledged.missing(read.started, rows);
        if !lost.is_empty() {
            let message = format!(
                "m{} is writable in epoch {epoch} but lacks acknowledged writes: {lost}",
                read.node
            );
            self.report(read, CheckRule::AcknowledgedKept, message, lost.iter());
        }
        let vanished = self.read.missing(read.started, rows).difference(&lost);
        if !vanished.is_empty() {
            let message = format!(
                "m{} is writable in epoch {epoch} but lacks writes that an earlier read returned: \
                 {vanished}",
                read.node
            );
            self.report(read, CheckRule::ReadKept, message, vanished.iter());
        }
    }

    /// Any WAL that contains a write also contains all writes acknowledged before that write
    /// started, because the server that accepted it had them.
    fn check_write_order(&mut self, read: &ReadObservation, rows: &RowSet) {
        // Rows missing on a writable primary are already reported.
        if read.writable_epoch.is_some() || !self.guarantees.one_open {
            return;
        }
        let Some(last) = rows.last() else { return };
        // Write IDs are assigned in start order.
        let started = self.writes.get(last as usize).map_or(0, |w| w.started);
        let missing = self.acknowledged.missing(started, rows);
        if !missing.is_empty() {
            let message = format!(
                "m{} returned write {last} but lacks previously acknowledged writes: {missing}",
                read.node
            );
            self.report(read, CheckRule::InOrder, message, missing.iter().chain([last]));
        }
    }

    fn record_read(&mut self, at: Micros, epoch: u64, rows: &RowSet) {
        if epoch < self.accepted_loss || self.reverts.is_discarded(epoch) {
            return;
        }
        let new = rows.difference(&self.read_rows);
        if new.is_empty() {
            return;
        }
        for value in new.difference(&self.canceled).iter() {
            self.read.add(at, value);
        }
        self.reverts.record_first_read(epoch, &new);
        self.read_rows = self.read_rows.union(&new);
    }
}

#[cfg(test)]
mod tests;
