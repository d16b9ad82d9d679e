//! Tests of shutdowns, crashes and the guard's timer, and of the data that survives them.

use std::time::Duration;

use quorate_types::{BootTime, GuardId, SystemId};
use quorate_world::pg::guard::{Host, Refusal};
use quorate_world::pg::{
    DataDir, Disk, Harness, Mode, Outcome, Pace, Refused, Server, Span, State, Stopped, Tail,
};

use super::{fleet, synchronous_fleet};

const ACKED: Option<Outcome> = Some(Outcome::Acknowledged);
const SOON: Duration = Duration::from_secs(3);

#[test]
fn re_opening_after_a_crash_shows_what_no_standby_has() {
    let mut harness = synchronous_fleet(&["b"], 1);
    harness.cut("a", "b");
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    assert!(harness.rows("a").unwrap().is_empty());
    harness.kill_all("a");
    assert_eq!(harness.outcome(ticket), Some(Outcome::Lost));
    harness.start("a", false).unwrap();
    assert_eq!(harness.rows("a").unwrap(), [1], "though nobody confirmed it");
}

#[test]
fn restart_after_crash_opens_by_itself() {
    for again in [true, false] {
        let mut harness = synchronous_fleet(&["b"], 1);
        harness.configure("a", |conf| conf.restart_after_crash = again);
        harness.cut("a", "b");
        let client = harness.connect("a").unwrap();
        harness.write(&client, 1).unwrap();
        harness.crash_backend("a");
        assert_eq!(harness.is_running("a"), again);
        assert_eq!(harness.rows("a").ok(), again.then(|| vec![1]));
    }
}

#[test]
fn a_torn_tail_ends_at_the_last_whole_record() {
    // Row 1 is flushed. Row 2 is written, but the disk hangs. Then the host crashes.
    for (survive, rows) in [(0, vec![1]), (1, vec![1]), (2, vec![1, 2])] {
        let mut harness = fleet(&[]);
        assert_eq!(harness.put("a", 1), ACKED);
        harness.set_disk("a", Disk { hung: true, ..Disk::default() });
        assert_eq!(harness.put("a", 2), None);
        harness.crash("a", Tail { records: survive });
        harness.set_disk("a", Disk::default());
        harness.start("a", false).unwrap();
        assert_eq!(harness.rows("a").unwrap(), rows, "{survive}");
        assert_eq!(harness.put("a", 3), ACKED);
    }
}

#[test]
fn a_disk_that_lies_loses_what_it_has_confirmed() {
    let mut harness = fleet(&[]);
    assert_eq!(harness.put("a", 1), ACKED);
    harness.set_disk("a", Disk { lies: true, ..Disk::default() });
    assert_eq!(harness.put("a", 2), ACKED);
    assert!(harness.checkpoint("a"));
    harness.crash("a", Tail::NONE);
    harness.start("a", false).unwrap();
    assert_eq!(harness.rows("a").unwrap(), [1]);
}

#[test]
fn a_disk_that_fails_ends_the_server() {
    for disk in [Disk { full: true, ..Disk::default() }, Disk { fails: true, ..Disk::default() }] {
        let mut harness = fleet(&["b"]);
        harness.set_disk("a", disk);
        let client = harness.connect("a").unwrap();
        let ticket = harness.write(&client, 1).unwrap();
        assert_eq!(harness.outcome(ticket), Some(Outcome::Lost));
        assert!(!harness.is_running("a"));
        assert!(harness.start("a", false).is_err());
        harness.set_disk("a", Disk::default());
        harness.start("a", false).unwrap();
        assert_eq!(harness.rows("a").unwrap(), [1], "it was written, and may be there");
    }
}

#[test]
fn the_death_of_the_server_loses_nothing_that_was_written() {
    let mut harness = fleet(&[]);
    harness.set_disk("a", Disk { hung: true, ..Disk::default() });
    assert_eq!(harness.put("a", 1), None);
    harness.kill_all("a");
    harness.set_disk("a", Disk::default());
    harness.start("a", false).unwrap();
    assert_eq!(harness.rows("a").unwrap(), [1]);
}

#[test]
fn orphans_go_on_committing() {
    let mut harness = fleet(&["b"]);
    harness.pace("a", Pace { orphan: Span::millis(15_000, 15_000), ..Pace::default() });
    let client = harness.connect("a").unwrap();
    harness.kill_postmaster("a");
    let ticket = harness.write(&client, 1).unwrap();
    assert_eq!(harness.outcome(ticket), ACKED);
    assert!(harness.rows("b").unwrap().is_empty(), "the walsenders have ended");
    assert_eq!(harness.connect("a"), Err(Refused::NotRunning));
    assert!(harness.start("a", false).unwrap_err().contains("still in use"));
    harness.advance(Duration::from_secs(16));
    assert!(!harness.is_running("a"));
    harness.start("a", false).unwrap();
    assert_eq!(harness.rows("a").unwrap(), [1]);
}

#[test]
fn a_waiting_commit_of_an_orphan_is_not_acknowledged_once_it_notices() {
    let mut harness = synchronous_fleet(&["b"], 1);
    harness.cut("a", "b");
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    harness.kill_postmaster("a");
    assert_eq!(harness.outcome(ticket), Some(Outcome::Lost));
}

#[test]
fn a_stopped_orphan_does_what_it_was_sent_when_it_goes_on() {
    for (names, outcome) in [(0, Outcome::Acknowledged), (1, Outcome::Lost)] {
        let mut harness = if names == 0 { fleet(&["b"]) } else { synchronous_fleet(&["b"], 1) };
        let client = harness.connect("a").unwrap();
        let now = harness.now();
        harness.server_mut("a").freeze(now, client.session, true);
        harness.server_mut("a").write(now, client.session, 1, 77);
        harness.kill_postmaster("a");
        assert!(harness.is_running("a") && harness.outcome(77).is_none());
        harness.server_mut("a").freeze(now, client.session, false);
        harness.settle();
        assert_eq!(harness.outcome(77), Some(outcome));
        assert!(!harness.is_running("a"));
        harness.start("a", false).unwrap();
        assert_eq!(harness.rows("a").unwrap(), [1]);
    }
}

#[test]
fn a_released_commit_is_acknowledged_also_by_an_orphan() {
    let mut harness = synchronous_fleet(&["b"], 1);
    harness.cut("a", "b");
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    let now = harness.now();
    harness.server_mut("a").freeze(now, client.session, true);
    harness.join("a", "b");
    harness.kill_postmaster("a");
    assert_eq!(harness.outcome(ticket), None);
    harness.server_mut("a").freeze(now, client.session, false);
    harness.settle();
    assert_eq!(harness.outcome(ticket), ACKED);
}

#[test]
fn a_fast_stop_waits_until_the_standbys_have_all() {
    let mut harness = fleet(&["b"]);
    harness.put("a", 1);
    harness.stop("a", Mode::Fast);
    assert!(!harness.is_running("a"));
    assert_eq!(harness.control("a").state, State::ShutDown);
    // The standby has the shutdown checkpoint, so the old primary can follow it.
    assert!(harness.promote("b"));
    harness.create_slot("b", "slot_a").unwrap();
    harness.follow("a", "b", Some("slot_a"));
    harness.put("b", 2);
    harness.start("a", true).unwrap();
    assert!(
        harness.until(SOON, |harness| harness.rows("a").ok() == Some(vec![1, 2])),
        "{:?}",
        harness.said()
    );
}

#[test]
fn a_standby_that_does_not_answer_holds_a_fast_stop_up() {
    let mut harness = fleet(&["b"]);
    harness.set_stopped("b", Stopped { all: true, ..Stopped::default() });
    harness.stop("a", Mode::Fast);
    assert!(harness.is_running("a"));
    assert_eq!(harness.control("a").state, State::ShutDown, "its own work is done");
    assert_eq!(harness.connect("a"), Err(Refused::ShuttingDown));
    harness.advance(Duration::from_secs(11));
    assert!(!harness.is_running("a"), "wal_sender_timeout");
}

#[test]
fn a_smart_stop_waits_for_clients() {
    let mut harness = fleet(&[]);
    let client = harness.connect("a").unwrap();
    harness.stop("a", Mode::Smart);
    assert!(harness.is_running("a"));
    harness.terminate(&client);
    assert!(!harness.is_running("a"));
    assert_eq!(harness.control("a").state, State::ShutDown);
}

#[test]
fn an_immediate_stop_is_a_crash() {
    let mut harness = fleet(&[]);
    harness.put("a", 1);
    harness.stop("a", Mode::Immediate);
    assert_eq!(harness.control("a").state, State::InProduction);
    harness.start("a", false).unwrap();
    assert_eq!(harness.rows("a").unwrap(), [1]);
}

#[test]
fn a_stop_before_recovery_changes_nothing() {
    let mut harness = fleet(&[]);
    harness.put("a", 1);
    harness.kill_all("a");
    let before = harness.control("a");
    let now = harness.now();
    harness.server_mut("a").start(now, 0).unwrap();
    harness.stop("a", Mode::Fast);
    assert!(!harness.is_running("a"));
    assert_eq!(harness.control("a"), before);
    harness.start("a", false).unwrap();
    assert_eq!(harness.rows("a").unwrap(), [1]);
}

#[test]
fn a_killed_standby_starts_where_it_was() {
    let mut harness = fleet(&["b"]);
    harness.put("a", 1);
    harness.kill_all("b");
    harness.put("a", 2);
    harness.start("b", true).unwrap();
    assert!(harness.until(SOON, |harness| harness.rows("b").ok() == Some(vec![1, 2])));
    harness.stop("b", Mode::Fast);
    assert_eq!(harness.control("b").state, State::ShutDownInRecovery);
    harness.put("a", 3);
    harness.start("b", true).unwrap();
    assert!(harness.until(SOON, |harness| harness.rows("b").ok() == Some(vec![1, 2, 3])));
}

#[test]
fn a_silent_connection_is_given_up() {
    let mut harness = fleet(&["b"]);
    harness.cut("a", "b");
    harness.advance(Duration::from_secs(4));
    assert!(harness.status("b").unwrap().streaming.is_some());
    harness.advance(Duration::from_secs(2));
    assert!(harness.status("b").unwrap().streaming.is_none(), "wal_receiver_timeout");
    assert!(harness.walsender("a", "b").is_some());
    harness.advance(Duration::from_secs(5));
    assert!(harness.walsender("a", "b").is_none(), "wal_sender_timeout");
    harness.join("a", "b");
    assert!(harness.until(SOON, |harness| harness.walsender("a", "b").is_some()));
}

#[test]
fn a_half_open_walsender_keeps_its_slot() {
    let mut harness = fleet(&["b"]);
    harness.crash("b", Tail::NONE);
    harness.start("b", true).unwrap();
    harness.advance(Duration::from_secs(1));
    assert!(harness.status("b").unwrap().streaming.is_none(), "the slot is in use");
    harness.end_walsender("a", "b");
    assert!(harness.until(SOON, |harness| harness.status("b").unwrap().streaming.is_some()));
}

fn host() -> (Host, GuardId) {
    let mut server = Server::new(1, 1);
    server.set_dir(Some(DataDir::initdb(SystemId(7))));
    let mut host = Host::new(server);
    let id = GuardId::from_bytes([1; 16]);
    host.start(BootTime::default(), id.clone(), 0).unwrap();
    host.tick(BootTime::default());
    (host, id)
}

#[test]
fn the_kernel_kills_the_tree_at_its_deadline_whatever_is_stopped() {
    let (mut host, id) = host();
    let at = |s| BootTime::default().plus(Duration::from_secs(s));
    host.arm(&id, at(3)).unwrap();
    assert_eq!(host.arm(&id, at(2)), Err(Refusal::Backwards));
    host.server.set_stopped(at(0), Stopped { all: true, ..Stopped::default() });
    host.set_guard_answers(false);
    assert_eq!(host.due(), Some(at(3)));
    host.tick(at(2));
    assert!(host.server.run().is_some());
    host.tick(at(3));
    assert!(host.server.run().is_none());
    assert!(host.dismiss());
}

#[test]
fn a_deadline_is_taken_for_one_life_of_the_guard() {
    let (mut host, _) = host();
    let other = GuardId::from_bytes([2; 16]);
    assert_eq!(host.arm(&other, BootTime::default()), Err(Refusal::NoTree));
    host.kill_guard();
    assert!(host.server.run().is_none());
    let boot = host.boot();
    host.crash(Tail::NONE);
    assert_ne!(host.boot(), boot);
}

#[test]
fn a_stopped_postmaster_answers_no_new_connection() {
    let mut harness: Harness = fleet(&[]);
    let client = harness.connect("a").unwrap();
    harness.set_stopped("a", Stopped { postmaster: true, ..Stopped::default() });
    assert_eq!(harness.connect("a"), Err(Refused::Silent));
    let ticket = harness.write(&client, 1).unwrap();
    assert_eq!(harness.outcome(ticket), ACKED, "an old one goes on");
}

#[test]
fn nothing_is_due_of_who_is_held_up() {
    // A standby that is paused or shutting down must have no overdue event.
    let mut harness = fleet(&["b"]);
    harness.unfollow("b");
    harness.advance(Duration::from_millis(150));
    harness.pause_replay("b", true);
    harness.advance(Duration::from_millis(150));
    let due = |harness: &Harness| harness.server("b").due().is_none_or(|at| at > harness.now());
    assert!(due(&harness), "paused");
    harness.pause_replay("b", false);
    harness.pace("b", Pace { stop: Span::millis(500, 500), ..Pace::default() });
    harness.stop("b", Mode::Fast);
    harness.advance(Duration::from_millis(200));
    assert!(harness.is_running("b") && due(&harness), "stopping");
}
