//! Tests of timelines: promotion, and which servers a standby can follow.

use std::time::Duration;

use quorate_types::{Lsn, Timeline};
use quorate_world::pg::{Harness, History, Outcome};

use super::fleet;

const ACKED: Option<Outcome> = Some(Outcome::Acknowledged);
const SOON: Duration = Duration::from_secs(3);

fn timeline(harness: &Harness, server: &str) -> u32 {
    harness.status(server).unwrap().timeline.0
}

#[test]
fn a_promotion_takes_the_number_after_the_newest_history() {
    let mut harness = fleet(&["b"]);
    for number in 2..=6 {
        harness.write_history("b", History::placeholder(Timeline(number)));
    }
    assert!(harness.promote("b"));
    assert_eq!(timeline(&harness, "b"), 7);
    assert_eq!(harness.history("b", 7).unwrap().ancestors.len(), 1);
}

#[test]
fn a_gap_ends_the_search_for_the_number() {
    let mut harness = fleet(&["b"]);
    harness.write_history("b", History::placeholder(Timeline(5)));
    assert!(harness.promote("b"));
    assert_eq!(timeline(&harness, "b"), 2);
}

#[test]
fn two_standbys_take_the_same_number() {
    let mut harness = fleet(&["b", "c"]);
    harness.kill_all("a");
    assert!(harness.promote("b") && harness.promote("c"));
    assert_eq!((timeline(&harness, "b"), timeline(&harness, "c")), (2, 2));
}

#[test]
fn a_server_of_an_equal_number_is_followed_whoever_wrote_it() {
    // Two forks with the same timeline ID: the standby's rows match neither server, yet its
    // acknowledgment counts.
    let mut harness = fleet(&["b", "c"]);
    harness.kill_all("a");
    assert!(harness.promote("b") && harness.promote("c"));
    assert_eq!(harness.put("c", 30), ACKED);
    harness.kill_all("c");
    assert_eq!(harness.put("b", 20), ACKED);
    harness.create_slot("b", "slot_c").unwrap();
    harness.follow("c", "b", Some("slot_c"));
    harness.start("c", true).unwrap();
    assert_eq!(harness.status("c").unwrap().streaming, Some(Timeline(2)));
    harness.synchronous("b", Some(quorate_world::pg::SyncNames::any(1, ["c"])));
    assert_eq!(harness.put("b", 21), ACKED, "acknowledged by a standby");
    assert_eq!(harness.rows("c").unwrap(), [21, 30], "which holds different rows");
    assert_eq!(harness.rows("b").unwrap(), [20, 21]);
}

#[test]
fn standbys_go_over_to_the_new_timeline() {
    let mut harness = fleet(&["b", "c"]);
    assert_eq!(harness.put("a", 1), ACKED);
    harness.kill_all("a");
    assert!(harness.promote("b"));
    harness.create_slot("b", "slot_c").unwrap();
    assert_eq!(harness.put("b", 2), ACKED);
    harness.follow("c", "b", Some("slot_c"));
    assert!(
        harness.until(SOON, |harness| harness.rows("c").unwrap() == [1, 2]),
        "{:?}",
        harness.said()
    );
    assert_eq!(timeline(&harness, "c"), 2);
}

#[test]
fn who_has_more_than_the_fork_stays_where_it_is() {
    let mut harness = fleet(&["b"]);
    harness.cut("a", "b");
    assert_eq!(harness.put("a", 1), ACKED);
    assert!(harness.promote("b"));
    harness.create_slot("b", "slot_a").unwrap();
    assert_eq!(harness.put("b", 2), ACKED);
    harness.kill_all("a");
    harness.join("a", "b");
    harness.follow("a", "b", Some("slot_a"));
    harness.start("a", true).unwrap();
    harness.advance(SOON);
    assert_eq!(harness.rows("a").unwrap(), [1]);
    assert_eq!(timeline(&harness, "a"), 1);
    assert!(harness.said().iter().any(|s| s.contains("forked off")), "{:?}", harness.said());
}

#[test]
fn a_primary_of_an_older_timeline_is_refused() {
    let mut harness = fleet(&["b", "c"]);
    assert!(harness.promote("b"));
    harness.create_slot("b", "slot_c").unwrap();
    harness.follow("c", "b", Some("slot_c"));
    assert!(harness.until(SOON, |harness| timeline(harness, "c") == 2));
    harness.follow("c", "a", Some("slot_c"));
    harness.advance(SOON);
    assert_eq!(harness.status("c").unwrap().streaming, None);
    assert!(harness.said().iter().any(|s| s.contains("is behind recovery timeline")));
}

#[test]
fn a_standby_needs_every_history_in_between() {
    let mut harness = fleet(&["b", "c"]);
    for number in 2..=4 {
        harness.write_history("b", History::placeholder(Timeline(number)));
    }
    assert!(harness.promote("b"));
    harness.remove_history("b", 3);
    harness.create_slot("b", "slot_c").unwrap();
    harness.follow("c", "b", Some("slot_c"));
    harness.advance(SOON);
    assert_eq!(harness.status("c").unwrap().streaming, None);
    harness.write_history("b", History::placeholder(Timeline(3)));
    assert!(harness.until(SOON, |harness| timeline(harness, "c") == 5), "{:?}", harness.said());
}

#[test]
fn a_start_with_a_history_that_was_never_written_fails() {
    let mut harness = fleet(&["b"]);
    harness.put("a", 1);
    harness.kill_all("b");
    harness.write_history("b", History::placeholder(Timeline(2)));
    let why = harness.start("b", true).unwrap_err();
    assert!(why.contains("not a child"), "{why}");
}

#[test]
fn a_standby_does_not_follow_a_promotion_that_it_was_not_told_of() {
    let mut harness = fleet(&["b"]);
    harness.unfollow("b");
    assert!(harness.promote("b"));
    let begin = harness.history("b", 2).unwrap().begin();
    assert_eq!(begin, harness.history("b", 2).unwrap().ancestors[0].end);
    assert!(begin > Lsn(0));
    assert_eq!(harness.put("a", 1), ACKED, "two primaries");
    assert_eq!(harness.put("b", 2), ACKED);
}
