//! Tests of the history checker. Each rule has a history that violates only that rule, and a
//! similar one that passes.

use super::{
    HistoryChecker, ReadGuarantees, ReadObservation, SessionId, SyncCoverage, WriteOutcome,
};
use crate::check::rows::RowId;
use crate::check::violation::{CheckRule, Micros};
use crate::schedule::NodeIndex;

struct Fixture {
    history: HistoryChecker,
    now: Micros,
}

impl Fixture {
    fn new() -> Self {
        Self::with_guarantees(true, true)
    }

    fn with_guarantees(durable: bool, one_open: bool) -> Self {
        Self { history: HistoryChecker::new(ReadGuarantees { durable, one_open }), now: 0 }
    }

    fn tick(&mut self) -> Micros {
        self.now += 10;
        self.now
    }

    fn begin(&mut self, session: SessionId) -> RowId {
        let at = self.tick();
        self.history.begin(at, session)
    }

    fn end(&mut self, value: RowId, outcome: WriteOutcome) {
        let at = self.tick();
        self.history.end(at, value, outcome);
    }

    /// Records an acknowledged write on a new connection.
    fn ack(&mut self, node: NodeIndex, epoch: u64) -> RowId {
        let session = self.history.connect();
        let value = self.begin(session);
        self.end(value, WriteOutcome::Acknowledged { node, epoch });
        value
    }

    /// Records a write with an unknown outcome.
    fn unknown(&mut self) -> RowId {
        let session = self.history.connect();
        let value = self.begin(session);
        self.end(value, WriteOutcome::Unknown);
        value
    }

    /// Records a read on a new connection, and returns the rules that it violates.
    fn read(&mut self, node: NodeIndex, open: Option<u64>, values: &[RowId]) -> Vec<CheckRule> {
        let session = self.history.connect();
        self.read_in(session, node, open, values)
    }

    fn read_in(
        &mut self,
        session: SessionId,
        node: NodeIndex,
        open: Option<u64>,
        values: &[RowId],
    ) -> Vec<CheckRule> {
        let (started, ended) = (self.tick(), self.tick());
        let rows = values.iter().map(|v| (*v, *v)).collect();
        self.history.read(&ReadObservation {
            session,
            node,
            started,
            ended,
            writable_epoch: open,
            rows,
        });
        self.history.take_violations().iter().map(|v| v.rule).collect()
    }
}

const NONE: [CheckRule; 0] = [];

#[test]
fn valid_history_passes() {
    let mut p = Fixture::new();
    let session = p.history.connect();
    let a = p.ack(0, 2);
    let b = p.unknown();
    assert_eq!(p.read_in(session, 0, Some(2), &[a]), NONE);
    assert_eq!(p.read_in(session, 0, Some(2), &[b, a]), NONE);
    // A standby may lag.
    assert_eq!(p.read(1, None, &[]), NONE);
    assert_eq!(p.read(1, None, &[a]), NONE);
    let c = p.ack(1, 3);
    assert_eq!(p.read(1, Some(3), &[a, b, c]), NONE);
    let counts = p.history.counts();
    assert_eq!((counts.acknowledged, counts.refused, counts.unknown), (2, 0, 1));
    assert!(p.history.required_rows().iter().eq([a, c]));
}

#[test]
fn detects_lost_acknowledged_write() {
    let mut p = Fixture::new();
    let a = p.ack(0, 2);
    let b = p.ack(0, 2);
    assert_eq!(p.read(1, Some(3), &[a]), [CheckRule::AcknowledgedKept]);
    assert_eq!(p.read(1, Some(3), &[a, b]), NONE);
    // Durability is not guaranteed when disks fake syncs.
    let mut p = Fixture::with_guarantees(false, false);
    p.ack(0, 2);
    assert_eq!(p.read(1, Some(3), &[]), NONE);
}

#[test]
fn read_may_miss_concurrently_acknowledged_write() {
    let mut p = Fixture::new();
    let session = p.history.connect();
    let value = p.begin(session);
    let started = p.tick();
    p.end(value, WriteOutcome::Acknowledged { node: 0, epoch: 2 });
    let ended = p.tick();
    let read = ReadObservation {
        session: 9,
        node: 0,
        started,
        ended,
        writable_epoch: Some(2),
        rows: vec![],
    };
    p.history.read(&read);
    assert_eq!(p.history.take_violations(), vec![]);
}

#[test]
fn detects_row_lost_after_read() {
    let mut p = Fixture::new();
    let b = p.unknown();
    assert_eq!(p.read(0, Some(2), &[b]), NONE);
    assert_eq!(p.read(1, Some(3), &[]), [CheckRule::ReadKept]);
    // The row was read only on a standby, or on a primary that was holding writes.
    let mut p = Fixture::new();
    let b = p.unknown();
    assert_eq!(p.read(0, None, &[b]), NONE);
    assert_eq!(p.read(1, Some(3), &[]), NONE);
    // The commit's wait for standbys was canceled.
    let mut p = Fixture::new();
    let b = p.unknown();
    p.history.sync_wait_canceled(b);
    assert_eq!(p.read(0, Some(2), &[b]), NONE);
    assert_eq!(p.read(1, Some(3), &[]), NONE);
}

#[test]
fn detects_gap_on_standby() {
    let mut p = Fixture::new();
    let a = p.ack(0, 2);
    let b = p.ack(0, 2);
    assert_eq!(p.read(1, None, &[b]), [CheckRule::InOrder]);
    // Concurrent writes may be in any order in the WAL.
    let mut p = Fixture::new();
    let (s, t) = (p.history.connect(), p.history.connect());
    let (c, d) = (p.begin(s), p.begin(t));
    p.end(c, WriteOutcome::Acknowledged { node: 0, epoch: 2 });
    p.end(d, WriteOutcome::Acknowledged { node: 0, epoch: 2 });
    assert_eq!(p.read(1, None, &[d]), NONE);
    assert_eq!((a, c), (0, 0));
}

#[test]
fn detects_session_writes_out_of_order() {
    let mut p = Fixture::new();
    let session = p.history.connect();
    let a = p.begin(session);
    p.end(a, WriteOutcome::Unconfirmed);
    let b = p.begin(session);
    p.end(b, WriteOutcome::Unknown);
    assert_eq!(p.read(1, None, &[b]), [CheckRule::SessionInOrder]);
    assert_eq!(p.read(1, None, &[a, b]), NONE);
    assert_eq!(p.read(1, None, &[a]), NONE);
    // A write of another session implies no order.
    let c = p.unknown();
    assert_eq!(p.read(1, None, &[c]), NONE);
}

#[test]
fn detects_non_monotonic_session() {
    let mut p = Fixture::new();
    let b = p.unknown();
    let session = p.history.connect();
    assert_eq!(p.read_in(session, 1, None, &[b]), NONE);
    assert_eq!(p.read_in(session, 1, None, &[]), [CheckRule::SessionMonotonic]);
    // A new connection to a standby may see fewer rows.
    assert_eq!(p.read_in(session, 1, None, &[b]), NONE);
    p.history.disconnect(session);
    assert_eq!(p.read_in(session, 1, None, &[]), NONE);
}

#[test]
fn detects_visible_refused_write() {
    let mut p = Fixture::new();
    let session = p.history.connect();
    let a = p.begin(session);
    // Before the response, the row may or may not be visible.
    assert_eq!(p.read(1, None, &[a]), NONE);
    p.end(a, WriteOutcome::Refused);
    assert_eq!(p.read(1, None, &[a]), [CheckRule::RefusedAbsent]);
    assert_eq!(p.read(1, None, &[]), NONE);
}

#[test]
fn detects_invented_row() {
    let mut p = Fixture::new();
    let a = p.ack(0, 2);
    assert_eq!(p.read(0, Some(2), &[a, a + 1]), [CheckRule::NothingInvented]);
}

#[test]
fn detects_duplicate_row() {
    let mut p = Fixture::new();
    let a = p.ack(0, 2);
    assert_eq!(p.read(0, Some(2), &[a, a]), [CheckRule::Once]);
}

#[test]
fn only_accepted_loss_is_allowed() {
    let mut p = Fixture::new();
    let a = p.ack(0, 2);
    let b = p.ack(0, 2);
    assert_eq!(p.read(0, Some(2), &[a, b]), NONE);
    p.history.accepted_loss(3, &[SyncCoverage { epoch: 2, covered: false }]);
    // The first write survives. The loss of the second is accepted, although it was read.
    assert_eq!(p.read(1, Some(3), &[a]), NONE);
    assert_eq!(p.read(2, None, &[]), NONE);
    // From then on, rows that are read or acknowledged must be durable again.
    assert_eq!(p.read(1, Some(3), &[]), [CheckRule::ReadKept]);
    let c = p.ack(1, 3);
    assert_eq!(p.read(1, Some(3), &[a]), [CheckRule::AcknowledgedKept]);
    assert!(p.history.required_rows().iter().eq([c]));
    // A late acknowledgment from the old epoch.
    let session = p.history.connect();
    let late = p.begin(session);
    p.end(late, WriteOutcome::Acknowledged { node: 0, epoch: 2 });
    assert_eq!(p.read(1, Some(3), &[a, c]), NONE);
}

#[test]
fn covered_configurations_keep_their_writes() {
    let mut p = Fixture::new();
    let a = p.ack(0, 2);
    let b = p.ack(1, 3);
    let c = p.ack(2, 5);
    // Epoch 4 never opened. The writes that its configuration protects are present, and those of
    // epoch 5 are not.
    let coverage =
        [SyncCoverage { epoch: 4, covered: true }, SyncCoverage { epoch: 5, covered: false }];
    p.history.accepted_loss(6, &coverage);
    assert_eq!(p.read(0, Some(6), &[a, b]), NONE);
    assert_eq!(p.read(0, Some(6), &[a]), [CheckRule::AcknowledgedKept]);
    assert!(p.history.required_rows().iter().eq([a, b]));
    // Both configurations of one epoch must be covered.
    let mut p = Fixture::new();
    p.ack(0, 2);
    let coverage =
        [SyncCoverage { epoch: 2, covered: true }, SyncCoverage { epoch: 2, covered: false }];
    p.history.accepted_loss(3, &coverage);
    assert_eq!(p.read(1, Some(3), &[]), NONE);
    assert_eq!(c, 2);
}

#[test]
fn with_two_writers_only_newest_epoch_is_checked() {
    let mut p = Fixture::with_guarantees(true, false);
    let a = p.ack(0, 2);
    let b = p.ack(1, 3);
    assert_eq!(p.read(0, Some(2), &[a]), NONE);
    assert_eq!(p.read(2, None, &[b]), NONE);
    assert_eq!(p.read(1, Some(3), &[b]), [CheckRule::AcknowledgedKept]);
    // With the single-writer guarantee, a still writable server of an old epoch is also reported.
    let mut p = Fixture::new();
    let a = p.ack(0, 2);
    p.ack(1, 3);
    assert_eq!(p.read(0, Some(2), &[a]), [CheckRule::AcknowledgedKept]);
}

#[test]
fn every_write_can_be_described() {
    let mut p = Fixture::new();
    let a = p.ack(0, 2);
    let session = p.history.connect();
    let b = p.begin(session);
    assert!(p.history.describe_write(a).contains("acknowledged by m0 in epoch 2"));
    assert!(p.history.describe_write(b).contains("no response yet"));
    assert!(p.history.describe_write(77).contains("not submitted"));
}
