//! Tests of commits that wait for synchronous standbys.

use std::time::Duration;

use quorate_world::pg::{Disk, Level, Outcome, Refused, SyncNames};

use super::{fleet, synchronous_fleet};

const ACKED: Option<Outcome> = Some(Outcome::Acknowledged);

#[test]
fn a_standby_has_what_was_written() {
    let mut harness = fleet(&["b", "c"]);
    for value in 1..=3 {
        assert_eq!(harness.put("a", value), ACKED);
    }
    for server in ["a", "b", "c"] {
        assert_eq!(harness.rows(server).unwrap(), [1, 2, 3], "{server}");
    }
    assert_eq!(harness.put("b", 9), Some(Outcome::Refused(Refused::ReadOnly)));
}

#[test]
fn a_commit_waits_for_as_many_as_the_setting_says() {
    let mut harness = synchronous_fleet(&["b", "c", "d"], 2);
    assert_eq!(harness.put("a", 1), ACKED);
    harness.cut("a", "b");
    harness.cut("a", "c");
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 2).unwrap();
    assert_eq!(harness.outcome(ticket), None);
    assert_eq!(harness.rows("a").unwrap(), [1], "nobody sees it before");
    assert_eq!(harness.rows("d").unwrap(), [1, 2], "but where it was applied");
    harness.join("a", "c");
    assert_eq!(harness.outcome(ticket), ACKED);
    assert_eq!(harness.rows("a").unwrap(), [1, 2]);
}

#[test]
fn first_waits_for_the_first_that_are_there() {
    let mut harness = fleet(&["b", "c"]);
    harness.synchronous("a", Some(SyncNames::first(1, ["b", "c"])));
    harness.cut("a", "b");
    // Another standby's acknowledgment releases nothing while the first is connected.
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    assert_eq!(harness.outcome(ticket), None);
    harness.end_walsender("a", "b");
    assert_eq!(harness.outcome(ticket), None, "it is released by a confirmation only");
    harness.advance(Duration::from_secs(2));
    assert_eq!(harness.outcome(ticket), ACKED);
}

#[test]
fn a_cancelled_wait_ends_with_a_warning_and_is_visible() {
    let mut harness = synchronous_fleet(&["b"], 1);
    harness.cut("a", "b");
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    harness.cancel(&client);
    assert_eq!(harness.outcome(ticket), Some(Outcome::AckedWithWarning));
    assert_eq!(harness.rows("a").unwrap(), [1]);
    assert!(harness.rows("b").unwrap().is_empty());
}

#[test]
fn a_terminated_wait_loses_the_connection_and_is_visible() {
    let mut harness = synchronous_fleet(&["b"], 1);
    harness.cut("a", "b");
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    harness.terminate(&client);
    assert_eq!(harness.outcome(ticket), Some(Outcome::Lost));
    assert_eq!(harness.rows("a").unwrap(), [1]);
}

#[test]
fn emptied_names_release_everybody() {
    let mut harness = synchronous_fleet(&["b"], 1);
    harness.cut("a", "b");
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    harness.synchronous("a", None);
    assert_eq!(harness.outcome(ticket), ACKED);
}

#[test]
fn another_list_releases_nobody_until_a_confirmation_comes() {
    let mut harness = synchronous_fleet(&["b", "c"], 1);
    harness.cut("a", "b");
    harness.synchronous("a", Some(SyncNames::any(1, ["b"])));
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    assert_eq!(harness.outcome(ticket), None);
    harness.synchronous("a", Some(SyncNames::any(1, ["c"])));
    assert_eq!(harness.outcome(ticket), None);
    harness.emit_local("a").unwrap();
    assert_eq!(harness.outcome(ticket), ACKED);
}

#[test]
fn a_walsender_counts_by_the_settings_that_it_has_read() {
    // The setting changes from ANY 1 (b, c) to ANY 2 (b, c) while b's walsender is stuck. Under the
    // old setting, b's own acknowledgment would be enough for it.
    let mut harness = synchronous_fleet(&["b", "c"], 1);
    harness.stick("a", "b", true);
    harness.synchronous("a", Some(SyncNames::any(2, ["b", "c"])));
    harness.cut("a", "c");
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    assert_eq!(harness.outcome(ticket), None);
    harness.stick("a", "b", false);
    assert_eq!(harness.outcome(ticket), None, "it reads its settings first");
    harness.join("a", "c");
    assert_eq!(harness.outcome(ticket), ACKED);
}

#[test]
fn a_stuck_walsender_goes_on_counting_with_what_it_has_published() {
    let mut harness = synchronous_fleet(&["b", "c"], 2);
    assert_eq!(harness.put("a", 1), ACKED);
    harness.stick("a", "b", true);
    // b is no longer listed, but still has a priority in shared memory. c alone must acknowledge,
    // and b's published LSN is no newer than the last commit.
    harness.synchronous("a", Some(SyncNames::any(1, ["c"])));
    assert_eq!(harness.walsender("a", "b").unwrap().priority, 1);
    assert_eq!(harness.put("a", 2), ACKED);
    harness.stick("a", "b", false);
    assert_eq!(harness.walsender("a", "b").unwrap().priority, 0);
}

#[test]
fn local_commits_wait_for_no_standby() {
    let mut harness = synchronous_fleet(&["b"], 1);
    harness.cut("a", "b");
    for (level, value) in [(Level::Local, 1), (Level::Off, 2)] {
        let client = harness.connect("a").unwrap();
        harness.level(&client, level).unwrap();
        let ticket = harness.write(&client, value).unwrap();
        assert_eq!(harness.outcome(ticket), ACKED, "{level:?}");
    }
}

#[test]
fn a_commit_that_is_off_is_lost_with_the_server() {
    let mut harness = fleet(&[]);
    let client = harness.connect("a").unwrap();
    harness.level(&client, Level::Off).unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    assert_eq!(harness.outcome(ticket), ACKED);
    harness.kill_all("a");
    harness.start("a", false).unwrap();
    assert!(harness.rows("a").unwrap().is_empty());
}

#[test]
fn names_bind_only_once_the_checkpointer_has_read_them() {
    let mut harness = fleet(&["b"]);
    harness.cut("a", "b");
    harness
        .set_stopped("a", quorate_world::pg::Stopped { checkpointer: true, ..Default::default() });
    harness.synchronous("a", Some(SyncNames::any(1, ["b"])));
    assert_eq!(harness.put("a", 1), ACKED, "nobody waits yet");
    harness.set_stopped("a", Default::default());
    assert_eq!(harness.put("a", 2), None);
}

#[test]
fn a_hung_disk_holds_commits_and_nothing_else() {
    let mut harness = fleet(&["b"]);
    harness.set_disk("a", Disk { hung: true, ..Disk::default() });
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    harness.advance(Duration::from_secs(60));
    assert_eq!(harness.outcome(ticket), None);
    assert!(harness.rows("a").unwrap().is_empty());
    harness.set_disk("a", Disk::default());
    assert_eq!(harness.outcome(ticket), ACKED);
}

#[test]
fn the_standby_says_what_it_has_before_it_is_sent_anything() {
    // A member whose WAL extends past the primary's acknowledges commits that it was never sent:
    // its first reply reports its own LSN, and the primary trusts LSNs.
    let mut harness = synchronous_fleet(&["b", "c"], 1);
    assert_eq!(harness.put("a", 1), ACKED);
    harness.cut("a", "c");
    harness.unfollow("c");
    for value in 2..=9 {
        assert_eq!(harness.put("a", value), ACKED);
    }
    harness.kill_all("a");
    // c is promoted with less WAL, and a returns as its standby with more.
    assert!(harness.promote("c"));
    harness.synchronous("c", Some(SyncNames::any(1, ["a", "b"])));
    harness.create_slot("c", "slot_a").unwrap();
    harness.join("a", "c");
    harness.configure("a", |conf| conf.synchronous = None);
    harness.follow("a", "c", Some("slot_a"));
    harness.start("a", true).unwrap();
    harness.unfollow("b");
    assert_eq!(harness.put("c", 30), ACKED, "a has confirmed it, and does not have it");
    assert_eq!(harness.rows("c").unwrap(), [1, 30]);
    for server in ["a", "b"] {
        assert_eq!(harness.rows(server).unwrap(), (1..=9).collect::<Vec<_>>(), "{server}");
    }
}
