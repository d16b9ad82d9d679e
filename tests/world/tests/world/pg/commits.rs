//! Tests of commits that wait for synchronous standbys.

use std::time::Duration;

use quorate_world::pg::{DiskFaults, RequestOutcome, ServerError, SyncNames, SynchronousCommit};

use super::{async_cluster, sync_cluster};

const ACKED: Option<RequestOutcome> = Some(RequestOutcome::Acknowledged);

#[test]
fn writes_replicate_to_standbys() {
    let mut harness = async_cluster(&["b", "c"]);
    for value in 1..=3 {
        assert_eq!(harness.put("a", value), ACKED);
    }
    for server in ["a", "b", "c"] {
        assert_eq!(harness.rows(server).unwrap(), [1, 2, 3], "{server}");
    }
    assert_eq!(harness.put("b", 9), Some(RequestOutcome::Refused(ServerError::ReadOnly)));
}

#[test]
fn commit_waits_for_configured_number_of_standbys() {
    let mut harness = sync_cluster(&["b", "c", "d"], 2);
    assert_eq!(harness.put("a", 1), ACKED);
    harness.partition("a", "b");
    harness.partition("a", "c");
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 2).unwrap();
    assert_eq!(harness.outcome(ticket), None);
    assert_eq!(harness.rows("a").unwrap(), [1], "a waiting commit is invisible on the primary");
    assert_eq!(
        harness.rows("d").unwrap(),
        [1, 2],
        "a waiting commit is visible on a standby that replayed it"
    );
    harness.heal("a", "c");
    assert_eq!(harness.outcome(ticket), ACKED);
    assert_eq!(harness.rows("a").unwrap(), [1, 2]);
}

#[test]
fn first_waits_for_highest_priority_connected_standby() {
    let mut harness = async_cluster(&["b", "c"]);
    harness.set_synchronous_names("a", Some(SyncNames::first(1, ["b", "c"])));
    harness.partition("a", "b");
    // Another standby's acknowledgment releases nothing while the first is connected.
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    assert_eq!(harness.outcome(ticket), None);
    harness.terminate_walsender("a", "b");
    assert_eq!(
        harness.outcome(ticket),
        None,
        "only a standby's acknowledgment releases the commit"
    );
    harness.advance(Duration::from_secs(2));
    assert_eq!(harness.outcome(ticket), ACKED);
}

#[test]
fn canceled_wait_warns_and_commit_is_visible() {
    let mut harness = sync_cluster(&["b"], 1);
    harness.partition("a", "b");
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    harness.cancel(&client);
    assert_eq!(harness.outcome(ticket), Some(RequestOutcome::AckedWithWarning));
    assert_eq!(harness.rows("a").unwrap(), [1]);
    assert!(harness.rows("b").unwrap().is_empty());
}

#[test]
fn terminated_wait_closes_connection_and_commit_is_visible() {
    let mut harness = sync_cluster(&["b"], 1);
    harness.partition("a", "b");
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    harness.terminate(&client);
    assert_eq!(harness.outcome(ticket), Some(RequestOutcome::Lost));
    assert_eq!(harness.rows("a").unwrap(), [1]);
}

#[test]
fn empty_standby_names_release_all_waiters() {
    let mut harness = sync_cluster(&["b"], 1);
    harness.partition("a", "b");
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    harness.set_synchronous_names("a", None);
    assert_eq!(harness.outcome(ticket), ACKED);
}

#[test]
fn new_standby_names_apply_at_next_acknowledgment() {
    let mut harness = sync_cluster(&["b", "c"], 1);
    harness.partition("a", "b");
    harness.set_synchronous_names("a", Some(SyncNames::any(1, ["b"])));
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    assert_eq!(harness.outcome(ticket), None);
    harness.set_synchronous_names("a", Some(SyncNames::any(1, ["c"])));
    assert_eq!(harness.outcome(ticket), None);
    harness.emit_local("a").unwrap();
    assert_eq!(harness.outcome(ticket), ACKED);
}

#[test]
fn walsender_uses_its_loaded_settings() {
    // The setting changes from ANY 1 (b, c) to ANY 2 (b, c) while b's walsender is stuck. Under the
    // old setting, b's own acknowledgment would be enough for it.
    let mut harness = sync_cluster(&["b", "c"], 1);
    harness.set_walsender_stuck("a", "b", true);
    harness.set_synchronous_names("a", Some(SyncNames::any(2, ["b", "c"])));
    harness.partition("a", "c");
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    assert_eq!(harness.outcome(ticket), None);
    harness.set_walsender_stuck("a", "b", false);
    assert_eq!(
        harness.outcome(ticket),
        None,
        "the walsender reloads its settings before it releases commits"
    );
    harness.heal("a", "c");
    assert_eq!(harness.outcome(ticket), ACKED);
}

#[test]
fn stuck_walsender_keeps_published_priority() {
    let mut harness = sync_cluster(&["b", "c"], 2);
    assert_eq!(harness.put("a", 1), ACKED);
    harness.set_walsender_stuck("a", "b", true);
    // b is no longer listed, but still has a priority in shared memory. c alone must acknowledge,
    // and b's published LSN is no newer than the last commit.
    harness.set_synchronous_names("a", Some(SyncNames::any(1, ["c"])));
    assert_eq!(harness.walsender("a", "b").unwrap().priority, 1);
    assert_eq!(harness.put("a", 2), ACKED);
    harness.set_walsender_stuck("a", "b", false);
    assert_eq!(harness.walsender("a", "b").unwrap().priority, 0);
}

#[test]
fn local_commits_wait_for_no_standby() {
    let mut harness = sync_cluster(&["b"], 1);
    harness.partition("a", "b");
    for (level, value) in [(SynchronousCommit::Local, 1), (SynchronousCommit::Off, 2)] {
        let client = harness.connect("a").unwrap();
        harness.set_synchronous_commit(&client, level).unwrap();
        let ticket = harness.write(&client, value).unwrap();
        assert_eq!(harness.outcome(ticket), ACKED, "{level:?}");
    }
}

#[test]
fn asynchronous_commit_is_lost_in_crash() {
    let mut harness = async_cluster(&[]);
    let client = harness.connect("a").unwrap();
    harness.set_synchronous_commit(&client, SynchronousCommit::Off).unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    assert_eq!(harness.outcome(ticket), ACKED);
    harness.kill_all("a");
    harness.start("a", false).unwrap();
    assert!(harness.rows("a").unwrap().is_empty());
}

#[test]
fn standby_names_apply_after_checkpointer_reload() {
    let mut harness = async_cluster(&["b"]);
    harness.partition("a", "b");
    harness.set_stopped(
        "a",
        quorate_world::pg::StoppedProcesses { checkpointer: true, ..Default::default() },
    );
    harness.set_synchronous_names("a", Some(SyncNames::any(1, ["b"])));
    assert_eq!(harness.put("a", 1), ACKED, "commits do not wait until the checkpointer reloads");
    harness.set_stopped("a", Default::default());
    assert_eq!(harness.put("a", 2), None);
}

#[test]
fn hung_disk_blocks_only_commits() {
    let mut harness = async_cluster(&["b"]);
    harness.set_disk("a", DiskFaults { hung: true, ..DiskFaults::default() });
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    harness.advance(Duration::from_secs(60));
    assert_eq!(harness.outcome(ticket), None);
    assert!(harness.rows("a").unwrap().is_empty());
    harness.set_disk("a", DiskFaults::default());
    assert_eq!(harness.outcome(ticket), ACKED);
}

#[test]
fn diverged_standby_acknowledges_wal_it_lacks() {
    // A member whose WAL extends past the primary's acknowledges commits that it was never sent:
    // its first reply reports its own LSN, and the primary trusts LSNs.
    let mut harness = sync_cluster(&["b", "c"], 1);
    assert_eq!(harness.put("a", 1), ACKED);
    harness.partition("a", "c");
    harness.unfollow("c");
    for value in 2..=9 {
        assert_eq!(harness.put("a", value), ACKED);
    }
    harness.kill_all("a");
    // c is promoted with less WAL, and a returns as its standby with more.
    assert!(harness.promote("c"));
    harness.set_synchronous_names("c", Some(SyncNames::any(1, ["a", "b"])));
    harness.create_slot("c", "slot_a").unwrap();
    harness.heal("a", "c");
    harness.configure("a", |conf| conf.synchronous = None);
    harness.follow("a", "c", Some("slot_a"));
    harness.start("a", true).unwrap();
    harness.unfollow("b");
    assert_eq!(harness.put("c", 30), ACKED, "a acknowledges a commit that it lacks");
    assert_eq!(harness.rows("c").unwrap(), [1, 30]);
    for server in ["a", "b"] {
        assert_eq!(harness.rows(server).unwrap(), (1..=9).collect::<Vec<_>>(), "{server}");
    }
}
