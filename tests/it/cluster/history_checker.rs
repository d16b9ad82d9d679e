//! Tests that the write history checker detects split brain and measures outages.

use std::time::{Duration, Instant};

use quorate_harness::{Entry, Journal, Outcome};

/// Builds a journal from rows of start time, end time, epoch and server.
fn journal(rows: &[(u64, u64, u64, &str)]) -> (Journal, Instant) {
    let start = Instant::now();
    let at = |ms| start + Duration::from_millis(ms);
    let journal = Journal::default();
    for (started, ended, epoch, server) in rows {
        let outcome = Outcome::Acknowledged { epoch: *epoch, server: (*server).to_owned() };
        let id = journal.next_id();
        journal.record(Entry { id, started: at(*started), ended: at(*ended), outcome });
    }
    (journal, start)
}

#[test]
fn split_brain_is_detected() {
    let fine = [(0, 10, 2, "a"), (10, 20, 2, "a"), (30, 40, 3, "b"), (50, 60, 4, "a")];
    assert_eq!(journal(&fine).0.find_split_brain(), None);
    // A write in flight when the next epoch started may have been acknowledged before that.
    let late = [(0, 10, 2, "a"), (10, 35, 2, "a"), (20, 30, 3, "b")];
    assert_eq!(journal(&late).0.find_split_brain(), None);
    let two = [(0, 10, 2, "a"), (20, 30, 3, "b"), (31, 40, 2, "a")];
    assert!(journal(&two).0.find_split_brain().is_some_and(|reason| reason.contains(" 1 ms ")));
    let shared = [(0, 10, 3, "a"), (20, 30, 3, "b")];
    assert!(journal(&shared).0.find_split_brain().is_some_and(|reason| reason.contains("epoch 3")));
}

#[test]
fn outages_are_measured() {
    let (journal, start) = journal(&[(0, 10, 2, "a"), (10, 20, 2, "a"), (700, 710, 3, "b")]);
    assert_eq!(journal.longest_outage(start), Duration::from_millis(690));
    assert_eq!(journal.latest_epoch(), 3);
    assert_eq!(journal.first_above(2), Some(start + Duration::from_millis(710)));
    assert_eq!(journal.acknowledged(), 3);
}
