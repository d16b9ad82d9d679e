//! Tests of timelines: promotion, and which servers a standby can follow.

use std::time::Duration;

use quorate_types::{Lsn, Timeline};
use quorate_world::pg::{Harness, RequestOutcome, TimelineHistory};

use super::async_cluster;

const ACKED: Option<RequestOutcome> = Some(RequestOutcome::Acknowledged);
const WAIT_TIMEOUT: Duration = Duration::from_secs(3);

fn timeline(harness: &Harness, server: &str) -> u32 {
    harness.status(server).unwrap().timeline.0
}

#[test]
fn promotion_picks_timeline_after_newest_history_file() {
    let mut harness = async_cluster(&["b"]);
    for number in 2..=6 {
        harness.write_history("b", TimelineHistory::placeholder(Timeline(number)));
    }
    assert!(harness.promote("b"));
    assert_eq!(timeline(&harness, "b"), 7);
    assert_eq!(harness.history("b", 7).unwrap().ancestors.len(), 1);
}

#[test]
fn timeline_search_stops_at_gap() {
    let mut harness = async_cluster(&["b"]);
    harness.write_history("b", TimelineHistory::placeholder(Timeline(5)));
    assert!(harness.promote("b"));
    assert_eq!(timeline(&harness, "b"), 2);
}

#[test]
fn two_promoted_standbys_pick_same_timeline() {
    let mut harness = async_cluster(&["b", "c"]);
    harness.kill_all("a");
    assert!(harness.promote("b") && harness.promote("c"));
    assert_eq!((timeline(&harness, "b"), timeline(&harness, "c")), (2, 2));
}

#[test]
fn standby_follows_other_history_with_same_timeline_id() {
    // Two forks with the same timeline ID: the standby's rows match neither server, yet its
    // acknowledgment counts.
    let mut harness = async_cluster(&["b", "c"]);
    harness.kill_all("a");
    assert!(harness.promote("b") && harness.promote("c"));
    assert_eq!(harness.put("c", 30), ACKED);
    harness.kill_all("c");
    assert_eq!(harness.put("b", 20), ACKED);
    harness.create_slot("b", "slot_c").unwrap();
    harness.follow("c", "b", Some("slot_c"));
    harness.start("c", true).unwrap();
    assert_eq!(harness.status("c").unwrap().streaming, Some(Timeline(2)));
    harness.set_synchronous_names("b", Some(quorate_world::pg::SyncNames::any(1, ["c"])));
    assert_eq!(harness.put("b", 21), ACKED, "the standby acknowledges the commit");
    assert_eq!(
        harness.rows("c").unwrap(),
        [21, 30],
        "the acknowledging standby has different rows"
    );
    assert_eq!(harness.rows("b").unwrap(), [20, 21]);
}

#[test]
fn standbys_switch_to_new_timeline() {
    let mut harness = async_cluster(&["b", "c"]);
    assert_eq!(harness.put("a", 1), ACKED);
    harness.kill_all("a");
    assert!(harness.promote("b"));
    harness.create_slot("b", "slot_c").unwrap();
    assert_eq!(harness.put("b", 2), ACKED);
    harness.follow("c", "b", Some("slot_c"));
    assert!(
        harness.advance_until(WAIT_TIMEOUT, |harness| harness.rows("c").unwrap() == [1, 2]),
        "{:?}",
        harness.server_log()
    );
    assert_eq!(timeline(&harness, "c"), 2);
}

#[test]
fn standby_past_fork_does_not_switch_timeline() {
    let mut harness = async_cluster(&["b"]);
    harness.partition("a", "b");
    assert_eq!(harness.put("a", 1), ACKED);
    assert!(harness.promote("b"));
    harness.create_slot("b", "slot_a").unwrap();
    assert_eq!(harness.put("b", 2), ACKED);
    harness.kill_all("a");
    harness.heal("a", "b");
    harness.follow("a", "b", Some("slot_a"));
    harness.start("a", true).unwrap();
    harness.advance(WAIT_TIMEOUT);
    assert_eq!(harness.rows("a").unwrap(), [1]);
    assert_eq!(timeline(&harness, "a"), 1);
    assert!(
        harness.server_log().iter().any(|s| s.contains("forked off")),
        "{:?}",
        harness.server_log()
    );
}

#[test]
fn primary_on_older_timeline_is_refused() {
    let mut harness = async_cluster(&["b", "c"]);
    assert!(harness.promote("b"));
    harness.create_slot("b", "slot_c").unwrap();
    harness.follow("c", "b", Some("slot_c"));
    assert!(harness.advance_until(WAIT_TIMEOUT, |harness| timeline(harness, "c") == 2));
    harness.follow("c", "a", Some("slot_c"));
    harness.advance(WAIT_TIMEOUT);
    assert_eq!(harness.status("c").unwrap().streaming, None);
    assert!(harness.server_log().iter().any(|s| s.contains("is behind recovery timeline")));
}

#[test]
fn standby_needs_all_intermediate_history_files() {
    let mut harness = async_cluster(&["b", "c"]);
    for number in 2..=4 {
        harness.write_history("b", TimelineHistory::placeholder(Timeline(number)));
    }
    assert!(harness.promote("b"));
    harness.remove_history("b", 3);
    harness.create_slot("b", "slot_c").unwrap();
    harness.follow("c", "b", Some("slot_c"));
    harness.advance(WAIT_TIMEOUT);
    assert_eq!(harness.status("c").unwrap().streaming, None);
    harness.write_history("b", TimelineHistory::placeholder(Timeline(3)));
    assert!(
        harness.advance_until(WAIT_TIMEOUT, |harness| timeline(harness, "c") == 5),
        "{:?}",
        harness.server_log()
    );
}

#[test]
fn start_with_placeholder_history_fails() {
    let mut harness = async_cluster(&["b"]);
    harness.put("a", 1);
    harness.kill_all("b");
    harness.write_history("b", TimelineHistory::placeholder(Timeline(2)));
    let reason = harness.start("b", true).unwrap_err();
    assert!(reason.contains("not a child"), "{reason}");
}

#[test]
fn promotion_does_not_stop_old_primary() {
    let mut harness = async_cluster(&["b"]);
    harness.unfollow("b");
    assert!(harness.promote("b"));
    let begin = harness.history("b", 2).unwrap().start_lsn();
    assert_eq!(begin, harness.history("b", 2).unwrap().ancestors[0].end);
    assert!(begin > Lsn(0));
    assert_eq!(harness.put("a", 1), ACKED, "the old primary still acknowledges commits");
    assert_eq!(harness.put("b", 2), ACKED);
}
