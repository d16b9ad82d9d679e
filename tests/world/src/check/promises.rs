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

use std::collections::BTreeMap;

use super::required::Required;
use super::rows::{Rows, Value};
use super::violation::{Micros, Rule, Violation};
use crate::schedule::Node;

/// Outcome of a write, as known to its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The commit was acknowledged without a notice.
    Acknowledged {
        /// Node of the acknowledging server.
        node: Node,
        /// Epoch (timeline ID) of the acknowledging server.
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
pub type Session = u64;

#[derive(Debug, Clone)]
struct Write {
    session: Session,
    begun: Micros,
    outcome: Option<Outcome>,
}

/// The rows that a client saw in one snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Read {
    pub session: Session,
    /// Node of the queried server.
    pub node: Node,
    /// Time just before the query was sent.
    pub begun: Micros,
    /// Time when the response arrived.
    pub ended: Micros,
    /// The epoch in which the server reported itself writable in this transaction, or `None` if it
    /// is a standby or is holding writes.
    pub open: Option<u64>,
    /// All rows, as inclusive ranges in any order.
    pub rows: Vec<(Value, Value)>,
}

/// Guarantees against which reads are checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Asked {
    /// Whether acknowledged writes must be durable.
    pub durable: bool,
    /// Whether at most one server is writable at a time. If not, a server of an old epoch may lack
    /// writes that a newer one acknowledged.
    pub one_open: bool,
}

/// The client-visible history of a run, and its checker.
#[derive(Debug, Clone)]
pub struct Promises {
    asked: Asked,
    /// Indexed by write ID.
    writes: Vec<Write>,
    sessions: Session,
    /// Writes of each session, oldest first.
    written: BTreeMap<Session, Vec<Value>>,
    /// Rows that each session last saw.
    seen_by: BTreeMap<Session, Rows>,
    acknowledged: Required,
    refused: Rows,
    /// Rows read on writable primaries.
    read: Required,
    read_rows: Rows,
    /// Rows of commits whose wait for standbys was canceled. Reading them guarantees nothing.
    cancelled: Rows,
    /// The latest epoch whose grant accepted data loss.
    gave_up: u64,
    waivers: Vec<(u64, Vec<Guard>)>,
    /// The latest epoch that acknowledged a write or was seen writable.
    newest: u64,
    /// Writes committed without a standby's acknowledgment.
    unconfirmed: Vec<Value>,
    found: Vec<Violation>,
}

/// A synchronous configuration that was in force when data loss was accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Guard {
    /// The epoch that created the configuration.
    pub epoch: u64,
    /// Whether all writes acknowledged under it are proven to be present.
    pub covered: bool,
}

/// Returns whether the loss of an epoch's acknowledged writes was accepted. They are protected by
/// the oldest configuration in force that is not older than the epoch.
fn waived(waivers: &[(u64, Vec<Guard>)], epoch: u64) -> bool {
    waivers.iter().filter(|(by, _)| epoch < *by).any(|(_, guards)| {
        let guard = guards.iter().map(|g| g.epoch).filter(|of| *of >= epoch).min();
        guard.is_none_or(|of| guards.iter().any(|g| g.epoch == of && !g.covered))
    })
}

/// Number of writes per outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    pub acknowledged: u64,
    pub refused: u64,
    /// Writes that are neither acknowledged nor refused.
    pub unknown: u64,
}

impl Promises {
    /// Creates an empty history.
    pub fn new(asked: Asked) -> Self {
        Self {
            asked,
            writes: Vec::new(),
            sessions: 0,
            written: BTreeMap::new(),
            seen_by: BTreeMap::new(),
            acknowledged: Required::default(),
            refused: Rows::default(),
            read: Required::default(),
            read_rows: Rows::default(),
            cancelled: Rows::default(),
            gave_up: 0,
            waivers: Vec::new(),
            newest: 0,
            unconfirmed: Vec::new(),
            found: Vec::new(),
        }
    }

    /// Records a new connection.
    pub fn connect(&mut self) -> Session {
        self.sessions += 1;
        self.sessions
    }

    /// Records the end of a connection.
    pub fn disconnect(&mut self, session: Session) {
        self.seen_by.remove(&session);
    }

    /// Records that a write is about to be sent, and returns its ID.
    pub fn begin(&mut self, at: Micros, session: Session) -> Value {
        let value = self.writes.len() as Value;
        self.writes.push(Write { session, begun: at, outcome: None });
        self.written.entry(session).or_default().push(value);
        value
    }

    /// Records the final outcome of a write. Only the first report counts.
    pub fn end(&mut self, at: Micros, value: Value, outcome: Outcome) {
        let Some(write) = self.writes.get_mut(value as usize) else { return };
        if write.outcome.is_some() {
            return;
        }
        write.outcome = Some(outcome);
        match outcome {
            Outcome::Acknowledged { epoch, .. } => {
                self.newest = self.newest.max(epoch);
                if !waived(&self.waivers, epoch) {
                    self.acknowledged.add(at, value);
                }
            }
            Outcome::Unconfirmed => self.unconfirmed.push(value),
            Outcome::Refused => self.refused.insert(value),
            Outcome::Unknown => {}
        }
    }

    /// Records that this write's commit stopped waiting for standbys.
    pub fn wait_cancelled(&mut self, value: Value) {
        self.cancelled.insert(value);
        self.read.forget(|v| v == value);
    }

    /// Records that the grant of `epoch` accepts the loss of writes that its member lacks, because
    /// an operator accepted it or allows that much lag. Writes acknowledged or read in later epochs
    /// must be durable again.
    pub fn gave_up(&mut self, epoch: u64, guards: &[Guard]) {
        if epoch <= self.gave_up {
            return;
        }
        self.gave_up = epoch;
        self.waivers.push((epoch, guards.to_vec()));
        let (writes, waivers) = (&self.writes, &self.waivers);
        let old = |value: Value| match writes.get(value as usize).and_then(|w| w.outcome) {
            Some(Outcome::Acknowledged { epoch: of, .. }) => waived(waivers, of),
            _ => true,
        };
        self.acknowledged.forget(old);
        if self.newest < epoch {
            self.read.forget(|_| true);
            self.read_rows = Rows::default();
        }
    }

    /// Checks the rows that a client read.
    pub fn read(&mut self, read: &Read) {
        let rows = match Rows::of_ranges(read.rows.clone()) {
            Ok(rows) => rows,
            Err(twice) => {
                let found = format!("m{} shows write {twice} twice", read.node);
                self.tell(read, Rule::Once, found, [twice]);
                read.rows.iter().flat_map(|(first, last)| *first..=*last).collect()
            }
        };
        self.nothing_invented(read, &rows);
        self.refused_absent(read, &rows);
        self.session_monotonic(read, &rows);
        self.session_in_order(read, &rows);
        if self.asked.durable {
            self.kept_on(read, &rows);
            self.in_order(read, &rows);
        }
        if let Some(epoch) = read.open {
            self.newest = self.newest.max(epoch);
            self.note_read(read.ended, epoch, &rows);
        }
        self.seen_by.insert(read.session, rows);
    }

    /// Returns the violations found since the last call.
    pub fn take(&mut self) -> Vec<Violation> {
        std::mem::take(&mut self.found)
    }

    /// Returns the number of writes per outcome so far.
    pub fn counts(&self) -> Counts {
        let mut counts = Counts::default();
        for write in &self.writes {
            match write.outcome {
                Some(Outcome::Acknowledged { .. }) => counts.acknowledged += 1,
                Some(Outcome::Refused) => counts.refused += 1,
                _ => counts.unknown += 1,
            }
        }
        counts
    }

    /// Returns the acknowledged writes whose loss was not accepted.
    pub fn kept(&self) -> Rows {
        self.acknowledged.all()
    }

    /// Describes the history of a write for a report.
    pub fn story(&self, value: Value) -> String {
        let Some(write) = self.writes.get(value as usize) else {
            return format!("write {value}: no client has submitted it");
        };
        let outcome = match write.outcome {
            None => "no answer yet".to_owned(),
            Some(Outcome::Acknowledged { node, epoch }) => {
                format!("acknowledged by m{node} in epoch {epoch}")
            }
            Some(Outcome::Unconfirmed) => "done, without a standby's confirmation".to_owned(),
            Some(Outcome::Refused) => "refused".to_owned(),
            Some(Outcome::Unknown) => "no clear answer".to_owned(),
        };
        let begun = write.begun as f64 / 1e6;
        format!("write {value}: begun at {begun:.3} s in session {}, {outcome}", write.session)
    }

    fn tell(
        &mut self,
        read: &Read,
        rule: Rule,
        found: String,
        values: impl IntoIterator<Item = Value>,
    ) {
        self.found.push(Violation::new(rule, read.ended, &[read.node], found).about(values));
    }

    fn nothing_invented(&mut self, read: &Read, rows: &Rows) {
        let submitted = self.writes.partition_point(|w| w.begun <= read.ended) as Value;
        if let Some(last) = rows.last().filter(|last| *last >= submitted) {
            let found = format!("m{} shows write {last}, which nobody had submitted", read.node);
            self.tell(read, Rule::NothingInvented, found, [last]);
        }
    }

    fn refused_absent(&mut self, read: &Read, rows: &Rows) {
        let absent = self.refused.without(rows);
        if absent.len() != self.refused.len() {
            let there = self.refused.without(&absent);
            let found = format!("m{} shows what was refused: {there}", read.node);
            self.tell(read, Rule::RefusedAbsent, found, there.iter());
        }
    }

    fn session_monotonic(&mut self, read: &Read, rows: &Rows) {
        let Some(before) = self.seen_by.get(&read.session) else { return };
        let gone = before.without(rows);
        if !gone.is_empty() {
            let found = format!("a session on m{} no longer sees {gone}", read.node);
            self.tell(read, Rule::SessionMonotonic, found, gone.iter());
        }
    }

    /// A session runs its statements sequentially, so their commits are in that order in any WAL.
    /// Stricter rules below cover acknowledged writes.
    fn session_in_order(&mut self, read: &Read, rows: &Rows) {
        let later_of = |value: &Value| {
            let values = &self.written[&self.writes[*value as usize].session];
            values.iter().rev().take_while(|v| *v > value).find(|v| rows.contains(**v)).copied()
        };
        let absent = self.unconfirmed.iter().filter(|value| !rows.contains(**value));
        let Some((earlier, later)) = absent.filter_map(|v| Some((*v, later_of(v)?))).next() else {
            return;
        };
        let found = format!(
            "m{} shows write {later}, and not write {earlier}, which its session had done before",
            read.node
        );
        self.tell(read, Rule::SessionInOrder, found, [earlier, later]);
    }

    fn kept_on(&mut self, read: &Read, rows: &Rows) {
        // With two writers, the one in an old epoch may lack writes of a newer one.
        let least = if self.asked.one_open { self.gave_up } else { self.newest };
        let Some(epoch) = read.open.filter(|epoch| *epoch >= least) else { return };
        let lost = self.acknowledged.missing(read.begun, rows);
        if !lost.is_empty() {
            let found = format!(
                "m{} is open for writes in epoch {epoch} and does not have what was acknowledged: {lost}",
                read.node
            );
            self.tell(read, Rule::AcknowledgedKept, found, lost.iter());
        }
        let vanished = self.read.missing(read.begun, rows).without(&lost);
        if !vanished.is_empty() {
            let found = format!(
                "m{} is open for writes in epoch {epoch} and does not show what was read before: \
                 {vanished}",
                read.node
            );
            self.tell(read, Rule::ReadKept, found, vanished.iter());
        }
    }

    /// Any WAL that contains a write also contains all writes acknowledged before that write
    /// started, because the server that accepted it had them.
    fn in_order(&mut self, read: &Read, rows: &Rows) {
        // Rows missing on a writable primary are already reported.
        if read.open.is_some() || !self.asked.one_open {
            return;
        }
        let Some(last) = rows.last() else { return };
        // Write IDs are assigned in start order.
        let begun = self.writes.get(last as usize).map_or(0, |w| w.begun);
        let missing = self.acknowledged.missing(begun, rows);
        if !missing.is_empty() {
            let found = format!(
                "m{} shows write {last}, and not what was acknowledged before that was begun: {missing}",
                read.node
            );
            self.tell(read, Rule::InOrder, found, missing.iter().chain([last]));
        }
    }

    fn note_read(&mut self, at: Micros, epoch: u64, rows: &Rows) {
        if epoch < self.gave_up {
            return;
        }
        let new = rows.without(&self.read_rows);
        if new.is_empty() {
            return;
        }
        for value in new.without(&self.cancelled).iter() {
            self.read.add(at, value);
        }
        self.read_rows = self.read_rows.union(&new);
    }
}

#[cfg(test)]
mod tests;
