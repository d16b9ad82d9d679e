//! Tests of base backups and rewinds.

use std::time::Duration;

use quorate_types::Timeline;
use quorate_world::pg::{Harness, RequestOutcome, RewindOutcome, ShutdownMode};

use super::async_cluster;

const ACKED: Option<RequestOutcome> = Some(RequestOutcome::Acknowledged);
const WAIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Sets up a primary `a` with a row that its partitioned standby `b` lacks.
fn diverged_pair() -> Harness {
    let mut harness = async_cluster(&["b"]);
    assert_eq!(harness.put("a", 1), ACKED);
    harness.partition("a", "b");
    assert_eq!(harness.put("a", 10), ACKED);
    harness
}

fn rejoin_as_standby(harness: &mut Harness) {
    harness.create_slot("b", "slot_a").unwrap();
    harness.follow("a", "b", Some("slot_a"));
    harness.start("a", true).unwrap();
}

#[test]
fn rewind_discards_diverged_commits() {
    let mut harness = diverged_pair();
    assert!(harness.promote("b"));
    assert_eq!(harness.put("b", 20), ACKED);
    assert!(harness.checkpoint("b"));
    harness.stop("a", ShutdownMode::Fast);
    harness.advance(Duration::from_secs(11));
    assert!(!harness.is_running("a"));
    harness.heal("a", "b");
    let rewound = harness.rewind("a", "b").unwrap();
    assert!(matches!(rewound, RewindOutcome::Done { timeline: Timeline(1), .. }), "{rewound:?}");
    rejoin_as_standby(&mut harness);
    assert!(
        harness.advance_until(WAIT_TIMEOUT, |harness| harness.rows("a").ok() == Some(vec![1, 20])),
        "{:?}",
        harness.server_log()
    );
}

#[test]
fn rewind_before_first_checkpoint_does_nothing() {
    let mut harness = diverged_pair();
    // The checkpoint after the promotion is slow.
    let slow = quorate_world::pg::DurationRange::millis(60_000, 60_000);
    harness.set_latencies("b", quorate_world::pg::Latencies { spread: slow, ..Default::default() });
    assert!(harness.promote("b"));
    harness.kill_all("a");
    harness.heal("a", "b");
    harness.recover_single_user("a").unwrap();
    assert_eq!(harness.rewind("a", "b").unwrap(), RewindOutcome::NotRequired);
    rejoin_as_standby(&mut harness);
    harness.advance(WAIT_TIMEOUT);
    assert_eq!(
        harness.rows("a").unwrap(),
        [1, 10],
        "the old primary still has its diverged commit"
    );
    harness.stop("a", ShutdownMode::Fast);
    assert!(harness.checkpoint("b"));
    let rewound = harness.rewind("a", "b").unwrap();
    assert!(matches!(rewound, RewindOutcome::Done { .. }), "{rewound:?}");
}

#[test]
fn rewind_requires_clean_shutdown() {
    let mut harness = diverged_pair();
    assert!(harness.promote("b"));
    harness.kill_all("a");
    harness.heal("a", "b");
    let refused = harness.rewind("a", "b").unwrap();
    assert!(
        matches!(&refused, RewindOutcome::Refused(reason) if reason.contains("cleanly")),
        "{refused:?}"
    );
    harness.recover_single_user("a").unwrap();
    assert!(matches!(harness.rewind("a", "b").unwrap(), RewindOutcome::Done { .. }));
}

#[test]
fn wal_prefix_of_source_needs_no_rewind() {
    let mut harness = async_cluster(&["b"]);
    harness.put("a", 1);
    harness.stop("a", ShutdownMode::Fast);
    assert!(harness.promote("b"));
    assert!(harness.checkpoint("b"));
    assert_eq!(harness.rewind("a", "b").unwrap(), RewindOutcome::NotRequired);
}

#[test]
fn rewound_server_is_not_readable_until_consistent() {
    let mut harness = diverged_pair();
    assert!(harness.promote("b"));
    assert!(harness.checkpoint("b"));
    assert_eq!(harness.put("b", 20), ACKED);
    harness.kill_all("a");
    harness.recover_single_user("a").unwrap();
    harness.heal("a", "b");
    assert!(matches!(harness.rewind("a", "b").unwrap(), RewindOutcome::Done { .. }));
    let needs = harness.control("a").min_recovery;
    assert!(needs > harness.control("a").redo);
    rejoin_as_standby(&mut harness);
    assert!(harness.advance_until(WAIT_TIMEOUT, |harness| {
        harness.status("a").is_ok_and(|s| s.replay >= needs)
    }));
}

#[test]
fn base_backup_of_standby_has_its_lag() {
    let mut harness = async_cluster(&["b"]);
    harness.put("a", 1);
    harness.partition("a", "b");
    harness.put("a", 2);
    harness.base_backup("c", "b").unwrap();
    harness.start("c", true).unwrap();
    assert_eq!(harness.rows("c").unwrap(), [1]);
    assert!(harness.promote("c"));
    assert_eq!(harness.put("c", 3), ACKED);
}

#[test]
fn base_backup_has_no_slots_and_one_history_file() {
    let mut harness = async_cluster(&["b"]);
    for number in 2..=3 {
        harness
            .write_history("b", quorate_world::pg::TimelineHistory::placeholder(Timeline(number)));
    }
    assert!(harness.promote("b"));
    harness.base_backup("c", "b").unwrap();
    assert!(harness.slot("c", "slot_b").is_none());
    assert!(harness.history("c", 4).is_some() && harness.history("c", 3).is_none());
    harness.start("c", true).unwrap();
    assert!(harness.promote("c"));
    assert_eq!(harness.status("c").unwrap().timeline, Timeline(5));
}

#[test]
fn base_backup_fails_if_source_is_promoted() {
    let mut harness = async_cluster(&["b"]);
    let backup = harness.server("b").begin_backup().unwrap();
    assert!(harness.promote("b"));
    let now = harness.now();
    let result = harness.server_mut("b").end_backup(now, &backup);
    assert!(result.unwrap_err().contains("promoted"));
}

#[test]
fn wal_is_retained_only_for_slots() {
    let mut harness = async_cluster(&["b", "c"]);
    harness.stop("b", ShutdownMode::Fast);
    harness.stop("c", ShutdownMode::Fast);
    harness.drop_slot("a", "slot_c").unwrap();
    let now = harness.now();
    harness.server_mut("a").write_bulk_record(now, 1 << 30);
    harness.run_until_idle();
    harness.put("a", 1);
    assert!(harness.checkpoint("a"));
    harness.start("b", true).unwrap();
    assert!(
        harness.advance_until(WAIT_TIMEOUT, |harness| harness.rows("b").ok() == Some(vec![1])),
        "{:?}",
        harness.server_log()
    );
    assert!(harness.checkpoint("a"));
    assert!(harness.checkpoint("a"));
    harness.create_slot("a", "slot_c").unwrap();
    harness.start("c", true).unwrap();
    harness.advance(WAIT_TIMEOUT);
    assert!(
        harness.server_log().iter().any(|s| s.contains("already been removed")),
        "{:?}",
        harness.server_log()
    );
    assert!(harness.rows("c").unwrap().is_empty());
}
