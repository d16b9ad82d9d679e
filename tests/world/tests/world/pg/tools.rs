//! Tests of base backups and rewinds.

use std::time::Duration;

use quorate_types::Timeline;
use quorate_world::pg::{Harness, Mode, Outcome, Rewound};

use super::fleet;

const ACKED: Option<Outcome> = Some(Outcome::Acknowledged);
const SOON: Duration = Duration::from_secs(3);

/// Sets up a primary `a` with a row that its partitioned standby `b` lacks.
fn parted() -> Harness {
    let mut harness = fleet(&["b"]);
    assert_eq!(harness.put("a", 1), ACKED);
    harness.cut("a", "b");
    assert_eq!(harness.put("a", 10), ACKED);
    harness
}

fn follow_back(harness: &mut Harness) {
    harness.create_slot("b", "slot_a").unwrap();
    harness.follow("a", "b", Some("slot_a"));
    harness.start("a", true).unwrap();
}

#[test]
fn a_rewind_takes_back_what_nobody_else_has() {
    let mut harness = parted();
    assert!(harness.promote("b"));
    assert_eq!(harness.put("b", 20), ACKED);
    assert!(harness.checkpoint("b"));
    harness.stop("a", Mode::Fast);
    harness.advance(Duration::from_secs(11));
    assert!(!harness.is_running("a"));
    harness.join("a", "b");
    let rewound = harness.rewind("a", "b").unwrap();
    assert!(matches!(rewound, Rewound::Done { timeline: Timeline(1), .. }), "{rewound:?}");
    follow_back(&mut harness);
    assert!(
        harness.until(SOON, |harness| harness.rows("a").ok() == Some(vec![1, 20])),
        "{:?}",
        harness.said()
    );
}

#[test]
fn a_rewind_before_the_first_checkpoint_does_nothing() {
    let mut harness = parted();
    // The checkpoint after the promotion is slow.
    let slow = quorate_world::pg::Span::millis(60_000, 60_000);
    harness.pace("b", quorate_world::pg::Pace { spread: slow, ..Default::default() });
    assert!(harness.promote("b"));
    harness.kill_all("a");
    harness.join("a", "b");
    harness.recover_alone("a").unwrap();
    assert_eq!(harness.rewind("a", "b").unwrap(), Rewound::NotRequired);
    follow_back(&mut harness);
    harness.advance(SOON);
    assert_eq!(harness.rows("a").unwrap(), [1, 10], "it still has what nobody else has");
    harness.stop("a", Mode::Fast);
    assert!(harness.checkpoint("b"));
    let rewound = harness.rewind("a", "b").unwrap();
    assert!(matches!(rewound, Rewound::Done { .. }), "{rewound:?}");
}

#[test]
fn a_rewind_wants_an_orderly_stop() {
    let mut harness = parted();
    assert!(harness.promote("b"));
    harness.kill_all("a");
    harness.join("a", "b");
    let refused = harness.rewind("a", "b").unwrap();
    assert!(matches!(&refused, Rewound::Refused(why) if why.contains("cleanly")), "{refused:?}");
    harness.recover_alone("a").unwrap();
    assert!(matches!(harness.rewind("a", "b").unwrap(), Rewound::Done { .. }));
}

#[test]
fn a_prefix_needs_no_rewind() {
    let mut harness = fleet(&["b"]);
    harness.put("a", 1);
    harness.stop("a", Mode::Fast);
    assert!(harness.promote("b"));
    assert!(harness.checkpoint("b"));
    assert_eq!(harness.rewind("a", "b").unwrap(), Rewound::NotRequired);
}

#[test]
fn a_rewound_directory_is_not_readable_before_it_has_caught_up() {
    let mut harness = parted();
    assert!(harness.promote("b"));
    assert!(harness.checkpoint("b"));
    assert_eq!(harness.put("b", 20), ACKED);
    harness.kill_all("a");
    harness.recover_alone("a").unwrap();
    harness.join("a", "b");
    assert!(matches!(harness.rewind("a", "b").unwrap(), Rewound::Done { .. }));
    let needs = harness.control("a").min_recovery;
    assert!(needs > harness.control("a").redo);
    follow_back(&mut harness);
    assert!(harness.until(SOON, |harness| harness.status("a").is_ok_and(|s| s.replay >= needs)));
}

#[test]
fn a_copy_of_a_standby_lags_like_it() {
    let mut harness = fleet(&["b"]);
    harness.put("a", 1);
    harness.cut("a", "b");
    harness.put("a", 2);
    harness.copy("c", "b").unwrap();
    harness.start("c", true).unwrap();
    assert_eq!(harness.rows("c").unwrap(), [1]);
    assert!(harness.promote("c"));
    assert_eq!(harness.put("c", 3), ACKED);
}

#[test]
fn a_copy_carries_no_slots_and_one_history() {
    let mut harness = fleet(&["b"]);
    for number in 2..=3 {
        harness.write_history("b", quorate_world::pg::History::placeholder(Timeline(number)));
    }
    assert!(harness.promote("b"));
    harness.copy("c", "b").unwrap();
    assert!(harness.slot("c", "slot_b").is_none());
    assert!(harness.history("c", 4).is_some() && harness.history("c", 3).is_none());
    harness.start("c", true).unwrap();
    assert!(harness.promote("c"));
    assert_eq!(harness.status("c").unwrap().timeline, Timeline(5));
}

#[test]
fn a_copy_fails_where_its_source_is_promoted() {
    let mut harness = fleet(&["b"]);
    let backup = harness.server("b").begin_backup().unwrap();
    assert!(harness.promote("b"));
    let now = harness.now();
    let ended = harness.server_mut("b").end_backup(now, &backup);
    assert!(ended.unwrap_err().contains("promoted"));
}

#[test]
fn wal_is_kept_for_slots_and_removed_without() {
    let mut harness = fleet(&["b", "c"]);
    harness.stop("b", Mode::Fast);
    harness.stop("c", Mode::Fast);
    harness.drop_slot("a", "slot_c").unwrap();
    let now = harness.now();
    harness.server_mut("a").bulk(now, 1 << 30);
    harness.settle();
    harness.put("a", 1);
    assert!(harness.checkpoint("a"));
    harness.start("b", true).unwrap();
    assert!(
        harness.until(SOON, |harness| harness.rows("b").ok() == Some(vec![1])),
        "{:?}",
        harness.said()
    );
    assert!(harness.checkpoint("a"));
    assert!(harness.checkpoint("a"));
    harness.create_slot("a", "slot_c").unwrap();
    harness.start("c", true).unwrap();
    harness.advance(SOON);
    assert!(
        harness.said().iter().any(|s| s.contains("already been removed")),
        "{:?}",
        harness.said()
    );
    assert!(harness.rows("c").unwrap().is_empty());
}
