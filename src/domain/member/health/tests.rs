//! Tests of every health rule against a simulated server. Each of its processes works, is slow, is
//! stalled or cannot be inspected, and the agent probes and samples as in production.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;
use quorate_types::{BootTime, Lsn};

use super::{
    HealthLimits, HealthMonitor, HealthProbe, HealthProbeResult, HealthVerdict, ProcessActivity,
    ProcessSnapshot,
};
use crate::state::alarm::AlarmCode;

const STEP_MS: u64 = 250;
const PROBE_INTERVAL_MS: u64 = 2_000;
const SAMPLE_INTERVAL_MS: u64 = 1_000;
const STALL_TIMEOUT_MS: u64 = 10_000;
/// Extra time that health monitor tests allow until a fault is first probed and sampled. Several
/// samples are needed, because the first is only the baseline for the next.
const SLACK_MS: u64 = PROBE_INTERVAL_MS + 3 * SAMPLE_INTERVAL_MS + STEP_MS;

/// Simulated behavior of one server process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProcessBehavior {
    /// The simulated process responds immediately.
    Works,
    /// The simulated process makes progress but never responds.
    Slow,
    /// The simulated process is runnable but gets no CPU.
    Starved,
    /// The simulated process was stopped by a signal.
    Stopped,
    /// The simulated process sleeps and never wakes up.
    Asleep,
    /// The simulated process waits for the disk, with spurious wakeups.
    Throttled,
    /// The simulated process waits for the disk.
    Disk,
    /// The simulated process does not respond and cannot be inspected.
    Hidden,
}

use ProcessBehavior::*;

#[derive(Debug, Clone)]
struct FakeServer {
    postmaster: ProcessBehavior,
    new_backends: Vec<ProcessBehavior>,
    held: ProcessBehavior,
    writer: ProcessBehavior,
    /// Whether other sessions of the simulated server advance its WAL flush LSN.
    wal_grows: bool,
    /// Whether the disk completes any writes.
    disk_progresses: bool,
    exhausted: bool,
    refuses: Option<HealthProbe>,
}

const HEALTHY: FakeServer = FakeServer {
    postmaster: Works,
    new_backends: Vec::new(),
    held: Works,
    writer: Works,
    wal_grows: false,
    disk_progresses: false,
    exhausted: false,
    refuses: None,
};

/// Simulated agent with its health monitor and its own clock.
struct HealthHarness {
    health: HealthMonitor,
    now_ms: u64,
    ticks: u64,
    outstanding: BTreeMap<HealthProbe, u64>,
    due: BTreeMap<HealthProbe, u64>,
    sampled_ms: u64,
    flushed: u64,
    raised: Vec<AlarmCode>,
    ever_raised: Vec<AlarmCode>,
    failed: Option<(u64, HealthProbe)>,
}

impl HealthHarness {
    fn new() -> Self {
        Self {
            health: HealthMonitor::new(HealthLimits::with_stall_timeout(Duration::from_millis(
                STALL_TIMEOUT_MS,
            ))),
            now_ms: 1_000,
            ticks: 0,
            outstanding: BTreeMap::new(),
            due: BTreeMap::new(),
            sampled_ms: 0,
            flushed: 0,
            raised: Vec::new(),
            ever_raised: Vec::new(),
            failed: None,
        }
    }

    fn now(&self) -> BootTime {
        BootTime::from_nanos(self.now_ms * 1_000_000)
    }

    fn activity(&self, part: ProcessBehavior) -> ProcessActivity {
        let waits = |work, for_disk| ProcessActivity::Sleeping { work, for_disk };
        match part {
            Works | Slow => waits(self.ticks, false),
            Starved => ProcessActivity::Runnable,
            Stopped => ProcessActivity::Stopped,
            Asleep => waits(7, false),
            Throttled => waits(self.ticks, true),
            Disk => waits(7, true),
            Hidden => ProcessActivity::Unknown,
        }
    }

    /// Simulates `server` for `ms` milliseconds, or until it is declared failed.
    fn run(&mut self, server: &FakeServer, ms: u64) -> &mut Self {
        let end = self.now_ms + ms;
        while self.now_ms < end && self.failed.is_none() {
            self.step(server);
        }
        self
    }

    fn step(&mut self, server: &FakeServer) {
        self.now_ms += STEP_MS;
        self.ticks += 1;
        self.flushed += u64::from(server.wal_grows);
        let now = self.now();
        for probe in HealthProbe::ALL {
            let due = self.due.get(&probe).is_none_or(|due| self.now_ms >= *due);
            if due && !self.outstanding.contains_key(&probe) {
                self.health.record_start(probe, now);
                self.outstanding.insert(probe, self.now_ms);
            }
            let Some(started_ms) = self.outstanding.get(&probe).copied() else { continue };
            let result = self.probe_result(server, probe);
            let result = match result {
                None if self.now_ms - started_ms >= 15_000 => Some(HealthProbeResult::TimedOut),
                other => other,
            };
            if let Some(result) = result {
                self.health.record_result(probe, &result, now);
                self.outstanding.remove(&probe);
                self.due.insert(probe, self.now_ms + PROBE_INTERVAL_MS);
            }
        }
        if self.health.is_waiting(Duration::from_secs(1), now)
            && self.now_ms >= self.sampled_ms + SAMPLE_INTERVAL_MS
        {
            self.sampled_ms = self.now_ms;
            let snapshot = self.snapshot(server);
            self.health.record_snapshot(&snapshot, now);
        }
        let (verdict, alarms) = self.health.evaluate(now);
        self.raised = alarms.iter().map(|a| a.code).collect();
        self.ever_raised.extend(&self.raised);
        if let HealthVerdict::Failed { probe: rule, reason } = verdict {
            assert!(reason.len() > 20, "{reason}");
            self.failed = Some((self.now_ms, rule));
        }
    }

    fn probe_result(
        &mut self,
        server: &FakeServer,
        probe: HealthProbe,
    ) -> Option<HealthProbeResult> {
        if server.refuses == Some(probe) {
            return Some(HealthProbeResult::Refused("no".to_owned()));
        }
        let part = match probe {
            HealthProbe::Held => server.held,
            HealthProbe::New if server.new_backends.iter().any(|n| *n != Works) => return None,
            HealthProbe::New => server.postmaster,
            HealthProbe::Write => server.writer,
        };
        if part != Works {
            return None;
        }
        Some(match probe {
            HealthProbe::New if server.exhausted => HealthProbeResult::Exhausted,
            HealthProbe::Held => HealthProbeResult::Ok { flushed: Some(Lsn(self.flushed)) },
            _ => HealthProbeResult::Ok { flushed: None },
        })
    }

    fn snapshot(&self, server: &FakeServer) -> ProcessSnapshot {
        ProcessSnapshot {
            postmaster: self.activity(server.postmaster),
            new_backends: server.new_backends.iter().map(|n| self.activity(*n)).collect(),
            has_lock_waiter: false,
            held: self.activity(server.held),
            writer: self.activity(server.writer),
            disk_writes: server.disk_progresses.then_some(self.ticks),
        }
    }
}

const NEW: HealthProbe = HealthProbe::New;
const HELD: HealthProbe = HealthProbe::Held;
const WRITE: HealthProbe = HealthProbe::Write;

/// A server that responds but refuses all sessions is declared failed only if another member
/// accepts them. Otherwise a cluster-wide fault would cause endless failovers.
#[test]
fn server_refusing_all_sessions_fails_only_with_replacement() {
    let at = |ms: u64| BootTime::from_nanos(ms * 1_000_000);
    let refused = HealthProbeResult::AllSessionsRefused("a library is gone".to_owned());
    for has_replacement in [false, true] {
        let mut health = HealthMonitor::new(HealthLimits::with_stall_timeout(
            Duration::from_millis(STALL_TIMEOUT_MS),
        ));
        health.set_has_replacement(has_replacement);
        let mut ask = |result: &HealthProbeResult, ms| {
            health.record_start(NEW, at(ms));
            health.record_result(NEW, result, at(ms));
            health.evaluate(at(ms))
        };
        let has_failed =
            |verdict: &HealthVerdict| matches!(verdict, HealthVerdict::Failed { probe: NEW, .. });
        // The timer restarts when the server accepts a session or reports that it is full.
        for (ms, result) in
            [(1_000, &refused), (9_000, &HealthProbeResult::Exhausted), (10_000, &refused)]
        {
            assert!(!has_failed(&ask(result, ms).0));
        }
        let (verdict, alarms) = ask(&refused, 10_000 + STALL_TIMEOUT_MS - 1);
        assert!(!has_failed(&verdict));
        let alarm = alarms
            .iter()
            .find(|a| a.code == AlarmCode::NewConnection)
            .expect("a NewConnection alarm is raised");
        assert!(alarm.text.contains("a library is gone"), "{alarm:?}");
        assert_eq!(alarm.text.contains("no failover will start"), !has_replacement, "{alarm:?}");
        let (verdict, _) = ask(&refused, 10_000 + STALL_TIMEOUT_MS);
        assert_eq!(has_failed(&verdict), has_replacement, "{verdict:?}");
    }
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn each_fault_gives_expected_verdict_and_alarm() {
    let h = || HEALTHY.clone();
    let asleep_all = || FakeServer {
        postmaster: Slow,
        new_backends: vec![Asleep],
        held: Asleep,
        writer: Asleep,
        ..h()
    };
    // (description, server, probe that fails it and the earliest time, expected alarm)
    type Case = (&'static str, FakeServer, Option<(HealthProbe, u64)>, Option<AlarmCode>);
    let cases: Vec<Case> = vec![
        ("healthy", h(), None, None),
        (
            "the postmaster is stopped",
            FakeServer { postmaster: Stopped, ..h() },
            Some((NEW, 10_000)),
            Some(AlarmCode::NewConnection),
        ),
        (
            "the postmaster sleeps indefinitely",
            FakeServer { postmaster: Asleep, ..h() },
            Some((NEW, 10_000)),
            Some(AlarmCode::NewConnection),
        ),
        (
            "the postmaster waits for the disk",
            FakeServer { postmaster: Disk, ..h() },
            Some((NEW, 10_000)),
            Some(AlarmCode::NewConnection),
        ),
        (
            "the postmaster is stopped after forking a backend",
            FakeServer { postmaster: Stopped, new_backends: vec![Asleep], ..h() },
            Some((NEW, 10_000)),
            Some(AlarmCode::NewConnection),
        ),
        (
            "the postmaster cannot be observed",
            FakeServer { postmaster: Hidden, ..h() },
            Some((NEW, 30_000)),
            Some(AlarmCode::NewConnection),
        ),
        (
            "the postmaster is slow",
            FakeServer { postmaster: Slow, ..h() },
            None,
            Some(AlarmCode::NewConnection),
        ),
        (
            "the postmaster gets no CPU",
            FakeServer { postmaster: Starved, ..h() },
            None,
            Some(AlarmCode::NewConnection),
        ),
        (
            "a catalog is locked: backends start and wait",
            FakeServer { postmaster: Asleep, new_backends: vec![Asleep, Asleep], ..h() },
            None,
            Some(AlarmCode::NewConnection),
        ),
        (
            "backends start and wait for the disk",
            FakeServer { postmaster: Asleep, new_backends: vec![Disk, Disk], ..h() },
            Some((NEW, 10_000)),
            Some(AlarmCode::NewConnection),
        ),
        (
            "one backend is stopped, but others respond",
            FakeServer { held: Stopped, ..h() },
            None,
            Some(AlarmCode::HeldConnection),
        ),
        (
            "all backends wait for an internal lock that is never released",
            asleep_all(),
            Some((HELD, 10_000)),
            Some(AlarmCode::HeldConnection),
        ),
        (
            "every backend is slow",
            FakeServer {
                postmaster: Slow,
                new_backends: vec![Slow],
                held: Slow,
                writer: Slow,
                ..h()
            },
            None,
            Some(AlarmCode::HeldConnection),
        ),
        (
            "no process gets CPU",
            FakeServer { postmaster: Starved, held: Starved, writer: Starved, ..h() },
            None,
            Some(AlarmCode::LocalWrite),
        ),
        (
            "the disk hangs",
            FakeServer { writer: Disk, ..h() },
            Some((WRITE, 10_000)),
            Some(AlarmCode::LocalWrite),
        ),
        (
            "the WAL flush hangs, and the probe's backend wakes up without progress",
            FakeServer { writer: Slow, ..h() },
            Some((WRITE, 10_000)),
            Some(AlarmCode::LocalWrite),
        ),
        (
            "the disk hangs, and its queue is full",
            FakeServer { writer: Throttled, ..h() },
            Some((WRITE, 10_000)),
            Some(AlarmCode::LocalWrite),
        ),
        (
            "the WAL flush hangs",
            FakeServer { writer: Asleep, ..h() },
            Some((WRITE, 10_000)),
            Some(AlarmCode::LocalWrite),
        ),
        (
            "WAL advances while the write probe waits for the disk",
            FakeServer { writer: Disk, wal_grows: true, ..h() },
            None,
            Some(AlarmCode::LocalWrite),
        ),
        (
            "WAL advances while the write probe's backend is stopped",
            FakeServer { writer: Stopped, wal_grows: true, ..h() },
            None,
            Some(AlarmCode::LocalWrite),
        ),
        (
            "WAL advances while the write probe's backend cannot be observed",
            FakeServer { writer: Hidden, wal_grows: true, ..h() },
            None,
            Some(AlarmCode::LocalWrite),
        ),
        (
            "WAL does not advance, and the write probe's backend cannot be observed",
            FakeServer { writer: Hidden, ..h() },
            Some((WRITE, 30_000)),
            Some(AlarmCode::LocalWrite),
        ),
        (
            "the disk keeps completing other writes",
            FakeServer { writer: Disk, disk_progresses: true, ..h() },
            Some((WRITE, 30_000)),
            Some(AlarmCode::LocalWrite),
        ),
        (
            "connections are exhausted",
            FakeServer { exhausted: true, ..h() },
            None,
            Some(AlarmCode::ConnectionsExhausted),
        ),
        (
            "new connections are refused",
            FakeServer { refuses: Some(NEW), ..h() },
            None,
            Some(AlarmCode::NewConnection),
        ),
        (
            "writes are refused",
            FakeServer { refuses: Some(WRITE), ..h() },
            None,
            Some(AlarmCode::LocalWrite),
        ),
    ];
    for (description, server, expected, alarm) in cases {
        let mut bench = HealthHarness::new();
        bench.run(&HEALTHY, 7_000);
        assert_eq!((bench.failed, &bench.ever_raised), (None, &Vec::new()), "{description}");
        let started = bench.now_ms;
        bench.run(&server, 90_000);
        let (rule, after) = match bench.failed {
            Some((at, rule)) => (Some(rule), at - started),
            None => (None, 0),
        };
        assert_eq!(rule, expected.map(|e| e.0), "{description}, after {after} ms");
        if let Some((_, earliest)) = expected {
            assert!((earliest..=earliest + SLACK_MS).contains(&after), "{description}: {after} ms");
        }
        if let Some(alarm) = alarm {
            assert!(bench.raised.contains(&alarm), "{description}: {:?}", bench.raised);
        } else {
            assert_eq!(bench.ever_raised, [], "{description}");
        }
        if bench.failed.is_none() {
            bench.run(&HEALTHY, 10_000);
            assert_eq!(
                (bench.failed, &bench.raised),
                (None, &Vec::new()),
                "{description}: the failure and its alarms must clear"
            );
        }
    }
}

#[test]
fn suspended_agent_does_not_fail_the_server() {
    let mut bench = HealthHarness::new();
    bench.run(&HEALTHY, 5_000);
    let stopped = FakeServer { postmaster: Stopped, ..HEALTHY };
    bench.run(&stopped, 8_000);
    // The agent was suspended along with everything else.
    bench.now_ms += 600_000;
    bench.run(&stopped, STEP_MS);
    assert_eq!(bench.failed, None);
    bench.run(&HEALTHY, 10_000);
    assert_eq!((bench.failed, &bench.raised), (None, &Vec::new()));
}

#[test]
fn stuck_checkpointer_only_raises_alarm() {
    let waits = |work, for_disk| ProcessActivity::Sleeping { work, for_disk };
    type Case = (&'static str, fn(u64) -> ProcessActivity, bool, bool);
    let moving = |t| ProcessActivity::Sleeping { work: t, for_disk: true };
    let cases: Vec<Case> = vec![
        ("stopped", |_| ProcessActivity::Stopped, false, true),
        (
            "waiting for the disk, without progress",
            |_| ProcessActivity::Sleeping { work: 1, for_disk: true },
            false,
            true,
        ),
        ("waiting for the disk, with progress", moving, true, false),
        ("idle", |_| ProcessActivity::Sleeping { work: 1, for_disk: false }, false, false),
        (
            "idle and overdue",
            |_| ProcessActivity::Sleeping { work: 1, for_disk: false },
            true,
            true,
        ),
        (
            "busy and overdue",
            |t| ProcessActivity::Sleeping { work: t, for_disk: false },
            true,
            false,
        ),
        ("starved of CPU", |_| ProcessActivity::Runnable, true, false),
        ("not observable", |_| ProcessActivity::Unknown, true, false),
    ];
    for (description, activity, overdue, alarm) in cases {
        let mut health =
            HealthMonitor::new(HealthLimits::with_stall_timeout(Duration::from_secs(10)));
        let at = |s: u64| BootTime::from_nanos(s * 1_000_000_000);
        for s in (0..60).step_by(2) {
            health.record_checkpointer(activity(s), overdue, at(s));
            let (verdict, alarms) = health.evaluate(at(s));
            assert!(!matches!(verdict, HealthVerdict::Failed { .. }), "{description}");
            let raised = alarms.iter().any(|a| a.code == AlarmCode::Checkpointer);
            assert_eq!(raised, alarm && s >= 30, "{description} after {s} s");
        }
        health.record_checkpointer(waits(99, false), false, at(61));
        assert_eq!(
            health.evaluate(at(70)),
            (HealthVerdict::Healthy, vec![]),
            "{description}: the failure and its alarms must clear"
        );
    }
}

fn any_behavior() -> impl Strategy<Value = ProcessBehavior> {
    prop_oneof![
        Just(Works),
        Just(Slow),
        Just(Starved),
        Just(Stopped),
        Just(Asleep),
        Just(Throttled),
        Just(Disk),
        Just(Hidden)
    ]
}

fn any_server() -> impl Strategy<Value = FakeServer> {
    let new_backends = proptest::collection::vec(any_behavior(), 0..3);
    (any_behavior(), new_backends, any_behavior(), any_behavior(), any::<(bool, bool, bool)>())
        .prop_map(
            |(postmaster, new_backends, held, writer, (wal_grows, disk_progresses, exhausted))| {
                FakeServer {
                    postmaster,
                    new_backends,
                    held,
                    writer,
                    wal_grows,
                    disk_progresses,
                    exhausted,
                    refuses: None,
                }
            },
        )
}

proptest! {
    // The default location is a directory in `src/`, which holds only crates.
    #![proptest_config(ProptestConfig::with_failure_persistence(
        FileFailurePersistence::SourceParallel("../proptest-regressions/domain")
    ))]

    /// A server that makes progress in every interval is never declared failed by the health
    /// monitor, whatever happens in between.
    #[test]
    fn progress_in_every_interval_is_enough(
        phases in proptest::collection::vec((any_server(), 250u64..7_000, any::<bool>()), 1..20)
    ) {
        let mut bench = HealthHarness::new();
        for (server, ms, starved) in phases {
            bench.run(&server, ms);
            // Every process progresses long enough for two samples. The write probe progresses with
            // the flush LSN, which the held connection reports.
            let (part, held) = if starved { (Starved, Starved) } else { (Slow, Works) };
            let moving = FakeServer {
                postmaster: part, new_backends: vec![], held, writer: part, wal_grows: true, ..server
            };
            bench.run(&moving, 2 * SAMPLE_INTERVAL_MS + STEP_MS);
            prop_assert_eq!(bench.failed, None);
        }
    }

    /// The health monitor detects a permanent stall of PostgreSQL in time, whatever came before.
    #[test]
    fn permanent_stall_is_detected_in_time(
        before in any_server(), ms in 0u64..9_000, part in 0usize..3, how in 0usize..2
    ) {
        let mut bench = HealthHarness::new();
        bench.run(&before, ms);
        prop_assume!(bench.failed.is_none());
        let started = bench.now_ms;
        let server = match (part, how) {
            (0, 0) => FakeServer { postmaster: Stopped, ..HEALTHY },
            (0, _) => FakeServer { postmaster: Disk, ..HEALTHY },
            (1, 0) => FakeServer { writer: Disk, ..HEALTHY },
            (1, _) => FakeServer { writer: Throttled, ..HEALTHY },
            // All processes stall at once.
            (_, 0) => FakeServer { postmaster: Stopped, held: Stopped, writer: Stopped, ..HEALTHY },
            (_, _) => FakeServer { postmaster: Asleep, held: Asleep, writer: Asleep, ..HEALTHY },
        };
        bench.run(&server, 60_000);
        let after = bench.failed.map(|(at, _)| at - started);
        prop_assert!(after.is_some_and(|ms| ms <= STALL_TIMEOUT_MS + SLACK_MS), "{:?} {:?}", after, server);
    }
}

#[test]
fn write_alarm_lasts_while_syncs_are_slow() {
    let at = |seconds: u64| crate::fixture::at_ms(seconds * 1000);
    let mut health = HealthMonitor::new(HealthLimits::with_stall_timeout(Duration::from_secs(10)));
    let writes = [(0, 2), (4, 8), (10, 12), (14, 16), (18, 20), (22, 22), (26, 26)];
    let raised = writes.map(|(start, end)| {
        health.record_start(HealthProbe::Write, at(start));
        let (_, alarms) = health.evaluate(at(end));
        health.record_result(HealthProbe::Write, &HealthProbeResult::Ok { flushed: None }, at(end));
        !alarms.is_empty()
    });
    assert_eq!(raised, [false, true, true, true, true, true, false]);
}

#[test]
fn probes_that_cannot_log_in_are_excused_only_by_a_lock() {
    let asleep = ProcessActivity::Sleeping { work: 0, for_disk: false };
    for has_lock_waiter in [true, false] {
        let snapshot = ProcessSnapshot {
            postmaster: asleep,
            new_backends: vec![asleep],
            has_lock_waiter,
            ..ProcessSnapshot::UNKNOWN
        };
        let limits = HealthLimits::with_stall_timeout(Duration::from_millis(STALL_TIMEOUT_MS));
        let at = |second| BootTime::from_nanos(0).plus(Duration::from_secs(second));
        let mut monitor = HealthMonitor::new(limits);
        HealthProbe::ALL.into_iter().for_each(|probe| monitor.record_start(probe, at(1)));
        (1..=60).for_each(|second| monitor.record_snapshot(&snapshot, at(second)));
        let (verdict, _) = monitor.evaluate(at(60));
        assert_eq!(verdict == HealthVerdict::Degraded, has_lock_waiter, "{verdict:?}");
    }
}
