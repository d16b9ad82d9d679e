//! Tests of shutdowns, crashes and the guard's timer, and of the data that survives them.

use std::time::Duration;

use quorate_types::{BootTime, GuardId, SystemId};
use quorate_world::pg::guard::{ArmError, SimHost};
use quorate_world::pg::{
    DataDir, DbState, DiskFaults, DurationRange, Harness, Latencies, RequestOutcome, Server,
    ServerError, ShutdownMode, StoppedProcesses, SurvivingTail,
};

use super::{async_cluster, sync_cluster};

const ACKED: Option<RequestOutcome> = Some(RequestOutcome::Acknowledged);
const WAIT_TIMEOUT: Duration = Duration::from_secs(3);

#[test]
fn crash_recovery_exposes_unreplicated_commits() {
    let mut harness = sync_cluster(&["b"], 1);
    harness.partition("a", "b");
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    assert!(harness.rows("a").unwrap().is_empty());
    harness.kill_all("a");
    assert_eq!(harness.outcome(ticket), Some(RequestOutcome::Lost));
    harness.start("a", false).unwrap();
    assert_eq!(
        harness.rows("a").unwrap(),
        [1],
        "the row is visible although no standby acknowledged it"
    );
}

#[test]
fn restart_after_crash_restarts_automatically() {
    for restarts in [true, false] {
        let mut harness = sync_cluster(&["b"], 1);
        harness.configure("a", |conf| conf.restart_after_crash = restarts);
        harness.partition("a", "b");
        let client = harness.connect("a").unwrap();
        harness.write(&client, 1).unwrap();
        harness.crash_backend("a");
        assert_eq!(harness.is_running("a"), restarts);
        assert_eq!(harness.rows("a").ok(), restarts.then(|| vec![1]));
    }
}

#[test]
fn recovery_stops_at_last_complete_record() {
    // Row 1 is flushed. Row 2 is written, but the disk hangs. Then the host crashes.
    for (survive, rows) in [(0, vec![1]), (1, vec![1]), (2, vec![1, 2])] {
        let mut harness = async_cluster(&[]);
        assert_eq!(harness.put("a", 1), ACKED);
        harness.set_disk("a", DiskFaults { hung: true, ..DiskFaults::default() });
        assert_eq!(harness.put("a", 2), None);
        harness.crash("a", SurvivingTail { records: survive });
        harness.set_disk("a", DiskFaults::default());
        harness.start("a", false).unwrap();
        assert_eq!(harness.rows("a").unwrap(), rows, "{survive}");
        assert_eq!(harness.put("a", 3), ACKED);
    }
}

#[test]
fn a_checkpoint_writes_no_page_before_its_wal() {
    let (mut harness, second) = (async_cluster(&[]), Duration::from_secs(1));
    harness.set_disk("a", DiskFaults { extra_flush_time: 2 * second, ..DiskFaults::default() });
    harness.checkpoint("a");
    harness.advance(second);
    assert_eq!(harness.put("a", 1), None);
    harness.advance(2 * second);
    harness.crash("a", SurvivingTail::NONE);
    harness.set_disk("a", DiskFaults::default());
    harness.start("a", false).unwrap();
    assert!(harness.rows("a").unwrap().is_empty());
}

#[test]
fn disk_that_ignores_fsync_loses_acknowledged_commits() {
    let mut harness = async_cluster(&[]);
    assert_eq!(harness.put("a", 1), ACKED);
    harness.set_disk("a", DiskFaults { fake_sync: true, ..DiskFaults::default() });
    assert_eq!(harness.put("a", 2), ACKED);
    assert!(harness.checkpoint("a"));
    harness.crash("a", SurvivingTail::NONE);
    harness.start("a", false).unwrap();
    assert_eq!(harness.rows("a").unwrap(), [1]);
}

#[test]
fn disk_failure_terminates_server() {
    for disk in [
        DiskFaults { full: true, ..DiskFaults::default() },
        DiskFaults { fails: true, ..DiskFaults::default() },
    ] {
        let mut harness = async_cluster(&["b"]);
        harness.set_disk("a", disk);
        let client = harness.connect("a").unwrap();
        let ticket = harness.write(&client, 1).unwrap();
        assert_eq!(harness.outcome(ticket), Some(RequestOutcome::Lost));
        assert!(!harness.is_running("a"));
        assert!(harness.start("a", false).is_err());
        harness.set_disk("a", DiskFaults::default());
        harness.start("a", false).unwrap();
        assert_eq!(harness.rows("a").unwrap(), [1], "WAL that was written survives the crash");
    }
}

#[test]
fn server_crash_keeps_written_wal() {
    let mut harness = async_cluster(&[]);
    harness.set_disk("a", DiskFaults { hung: true, ..DiskFaults::default() });
    assert_eq!(harness.put("a", 1), None);
    harness.kill_all("a");
    harness.set_disk("a", DiskFaults::default());
    harness.start("a", false).unwrap();
    assert_eq!(harness.rows("a").unwrap(), [1]);
}

#[test]
fn orphaned_backends_keep_committing() {
    let mut harness = async_cluster(&["b"]);
    harness.set_latencies(
        "a",
        Latencies { orphan: DurationRange::millis(15_000, 15_000), ..Latencies::default() },
    );
    let client = harness.connect("a").unwrap();
    harness.kill_postmaster("a");
    let ticket = harness.write(&client, 1).unwrap();
    assert_eq!(harness.outcome(ticket), ACKED);
    assert!(harness.rows("b").unwrap().is_empty(), "the walsenders have exited");
    assert_eq!(harness.connect("a"), Err(ServerError::NotRunning));
    assert!(harness.start("a", false).unwrap_err().contains("still in use"));
    harness.advance(Duration::from_secs(16));
    assert!(!harness.is_running("a"));
    harness.start("a", false).unwrap();
    assert_eq!(harness.rows("a").unwrap(), [1]);
}

#[test]
fn orphan_does_not_acknowledge_waiting_commit_after_noticing_postmaster_death() {
    let mut harness = sync_cluster(&["b"], 1);
    harness.partition("a", "b");
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    harness.kill_postmaster("a");
    assert_eq!(harness.outcome(ticket), Some(RequestOutcome::Lost));
}

#[test]
fn stopped_orphan_executes_pending_write_on_resume() {
    for (names, outcome) in [(0, RequestOutcome::Acknowledged), (1, RequestOutcome::Lost)] {
        let mut harness = if names == 0 { async_cluster(&["b"]) } else { sync_cluster(&["b"], 1) };
        let client = harness.connect("a").unwrap();
        let now = harness.now();
        harness.server_mut("a").freeze(now, client.session, true);
        harness.server_mut("a").write(now, client.session, 1, 77);
        harness.kill_postmaster("a");
        assert!(harness.is_running("a") && harness.outcome(77).is_none());
        harness.server_mut("a").freeze(now, client.session, false);
        harness.run_until_idle();
        assert_eq!(harness.outcome(77), Some(outcome));
        assert!(!harness.is_running("a"));
        harness.start("a", false).unwrap();
        assert_eq!(harness.rows("a").unwrap(), [1]);
    }
}

#[test]
fn orphan_acknowledges_released_commit() {
    let mut harness = sync_cluster(&["b"], 1);
    harness.partition("a", "b");
    let client = harness.connect("a").unwrap();
    let ticket = harness.write(&client, 1).unwrap();
    let now = harness.now();
    harness.server_mut("a").freeze(now, client.session, true);
    harness.heal("a", "b");
    harness.kill_postmaster("a");
    assert_eq!(harness.outcome(ticket), None);
    harness.server_mut("a").freeze(now, client.session, false);
    harness.run_until_idle();
    assert_eq!(harness.outcome(ticket), ACKED);
}

#[test]
fn fast_shutdown_waits_for_standbys() {
    let mut harness = async_cluster(&["b"]);
    harness.put("a", 1);
    harness.stop("a", ShutdownMode::Fast);
    assert!(!harness.is_running("a"));
    assert_eq!(harness.control("a").state, DbState::ShutDown);
    // The standby has the shutdown checkpoint, so the old primary can follow it.
    assert!(harness.promote("b"));
    harness.create_slot("b", "slot_a").unwrap();
    harness.follow("a", "b", Some("slot_a"));
    harness.put("b", 2);
    harness.start("a", true).unwrap();
    assert!(
        harness.advance_until(WAIT_TIMEOUT, |harness| harness.rows("a").ok() == Some(vec![1, 2])),
        "{:?}",
        harness.server_log()
    );
}

#[test]
fn unresponsive_standby_delays_fast_shutdown() {
    let mut harness = async_cluster(&["b"]);
    harness.set_stopped("b", StoppedProcesses { all: true, ..StoppedProcesses::default() });
    harness.stop("a", ShutdownMode::Fast);
    assert!(harness.is_running("a"));
    assert_eq!(harness.control("a").state, DbState::ShutDown, "the shutdown checkpoint is written");
    assert_eq!(harness.connect("a"), Err(ServerError::ShuttingDown));
    harness.advance(Duration::from_secs(11));
    assert!(!harness.is_running("a"), "wal_sender_timeout");
}

#[test]
fn smart_shutdown_waits_for_clients() {
    let mut harness = async_cluster(&[]);
    let client = harness.connect("a").unwrap();
    harness.stop("a", ShutdownMode::Smart);
    assert!(harness.is_running("a"));
    harness.terminate(&client);
    assert!(!harness.is_running("a"));
    assert_eq!(harness.control("a").state, DbState::ShutDown);
}

#[test]
fn immediate_shutdown_acts_like_crash() {
    let mut harness = async_cluster(&[]);
    harness.put("a", 1);
    harness.stop("a", ShutdownMode::Immediate);
    assert_eq!(harness.control("a").state, DbState::InProduction);
    harness.start("a", false).unwrap();
    assert_eq!(harness.rows("a").unwrap(), [1]);
}

#[test]
fn shutdown_before_recovery_changes_nothing() {
    let mut harness = async_cluster(&[]);
    harness.put("a", 1);
    harness.kill_all("a");
    let before = harness.control("a");
    let now = harness.now();
    harness.server_mut("a").start(now, 0).unwrap();
    harness.stop("a", ShutdownMode::Fast);
    assert!(!harness.is_running("a"));
    assert_eq!(harness.control("a"), before);
    harness.start("a", false).unwrap();
    assert_eq!(harness.rows("a").unwrap(), [1]);
}

#[test]
fn killed_standby_resumes_replication() {
    let mut harness = async_cluster(&["b"]);
    harness.put("a", 1);
    harness.kill_all("b");
    harness.put("a", 2);
    harness.start("b", true).unwrap();
    assert!(
        harness.advance_until(WAIT_TIMEOUT, |harness| harness.rows("b").ok() == Some(vec![1, 2]))
    );
    harness.stop("b", ShutdownMode::Fast);
    assert_eq!(harness.control("b").state, DbState::ShutDownInRecovery);
    harness.put("a", 3);
    harness.start("b", true).unwrap();
    assert!(
        harness
            .advance_until(WAIT_TIMEOUT, |harness| harness.rows("b").ok() == Some(vec![1, 2, 3]))
    );
}

#[test]
fn idle_replication_connection_times_out() {
    let mut harness = async_cluster(&["b"]);
    harness.partition("a", "b");
    harness.advance(Duration::from_secs(4));
    assert!(harness.status("b").unwrap().streaming.is_some());
    harness.advance(Duration::from_secs(2));
    assert!(harness.status("b").unwrap().streaming.is_none(), "wal_receiver_timeout");
    assert!(harness.walsender("a", "b").is_some());
    harness.advance(Duration::from_secs(5));
    assert!(harness.walsender("a", "b").is_none(), "wal_sender_timeout");
    harness.heal("a", "b");
    assert!(harness.advance_until(WAIT_TIMEOUT, |harness| harness.walsender("a", "b").is_some()));
}

#[test]
fn a_half_open_walsender_keeps_its_slot() {
    let mut harness = async_cluster(&["b"]);
    harness.crash("b", SurvivingTail::NONE);
    harness.start("b", true).unwrap();
    harness.advance(Duration::from_secs(1));
    assert!(harness.status("b").unwrap().streaming.is_none(), "the slot is in use");
    harness.terminate_walsender("a", "b");
    assert!(
        harness.advance_until(WAIT_TIMEOUT, |harness| harness
            .status("b")
            .unwrap()
            .streaming
            .is_some())
    );
}

fn host() -> (SimHost, GuardId) {
    let mut server = Server::new(1, 1);
    server.set_dir(Some(DataDir::initdb(SystemId(7))));
    let mut host = SimHost::new(server);
    let id = GuardId::from_bytes([1; 16]);
    host.start(BootTime::default(), id.clone(), 0).unwrap();
    host.tick(BootTime::default());
    (host, id)
}

#[test]
fn deadline_kills_process_tree_even_if_stopped() {
    let (mut host, id) = host();
    let at = |s| BootTime::default().plus(Duration::from_secs(s));
    host.arm(&id, at(3)).unwrap();
    assert_eq!(host.arm(&id, at(2)), Err(ArmError::Backwards));
    host.server.set_stopped(at(0), StoppedProcesses { all: true, ..StoppedProcesses::default() });
    host.set_guard_responsive(false);
    assert_eq!(host.next_due(), Some(at(3)));
    host.tick(at(2));
    assert!(host.server.run().is_some());
    host.tick(at(3));
    assert!(host.server.run().is_none());
    assert!(host.dismiss());
}

#[test]
fn deadline_applies_to_one_guard_instance() {
    let (mut host, _) = host();
    let other = GuardId::from_bytes([2; 16]);
    assert_eq!(host.arm(&other, BootTime::default()), Err(ArmError::NoTree));
    host.kill_guard();
    assert!(host.server.run().is_none());
    let boot = host.boot();
    host.crash(SurvivingTail::NONE);
    assert_ne!(host.boot(), boot);
}

#[test]
fn stopped_postmaster_accepts_no_new_connections() {
    let mut harness: Harness = async_cluster(&[]);
    let client = harness.connect("a").unwrap();
    harness.set_stopped("a", StoppedProcesses { postmaster: true, ..StoppedProcesses::default() });
    assert_eq!(harness.connect("a"), Err(ServerError::Unresponsive));
    let ticket = harness.write(&client, 1).unwrap();
    assert_eq!(harness.outcome(ticket), ACKED, "an existing session keeps working");
}

#[test]
fn blocked_server_has_no_overdue_events() {
    // A standby that is paused or shutting down must have no overdue event.
    let mut harness = async_cluster(&["b"]);
    harness.unfollow("b");
    harness.advance(Duration::from_millis(150));
    harness.pause_replay("b", true);
    harness.advance(Duration::from_millis(150));
    let due =
        |harness: &Harness| harness.server("b").next_due().is_none_or(|at| at > harness.now());
    assert!(due(&harness), "paused");
    harness.pause_replay("b", false);
    harness.set_latencies(
        "b",
        Latencies { stop: DurationRange::millis(500, 500), ..Latencies::default() },
    );
    harness.stop("b", ShutdownMode::Fast);
    harness.advance(Duration::from_millis(200));
    assert!(harness.is_running("b") && due(&harness), "stopping");
}
