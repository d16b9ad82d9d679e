//! Health probes of the server, and the activity of the processes that must answer them.
//!
//! Each probe has its own connection, so none waits for another. `domain::health` evaluates the
//! results.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use quorate_agent::steps::CheckpointSample;
use quorate_domain::member::health::{
    HealthProbe, HealthProbeResult, ProcessActivity, ProcessSnapshot,
};
use quorate_postgres::process::proc_stats::{self, BlockDevice, ProcessSample};
use quorate_postgres::process::titles;
use quorate_postgres::sql::connection::{Error, LocalTarget};
use quorate_postgres::sql::probe::{self, ProbeOutcome};
use quorate_postgres::sql::session::SqlSession;
use quorate_types::BootTime;
use quorate_types::lock::MutexExt;

use crate::{PgDatabase, SessionSlot};

/// Interval between checks for an overdue checkpoint.
const CHECKPOINT_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Timeout of the small queries that accompany a PostgreSQL health probe.
const AUXILIARY_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const TITLE_SEARCH_TIMEOUT: Duration = Duration::from_millis(500);

/// Probe connections and cached state for one run of the server.
#[derive(Default)]
pub(crate) struct HealthProbes {
    held: SessionSlot,
    writer: SessionSlot,
    memory: Mutex<ProbeCache>,
}

#[derive(Default)]
struct ProbeCache {
    /// Host PID of the postmaster.
    postmaster: Option<i32>,
    /// PID of the backend that serves the persistent health probe connection. Like the following
    /// PIDs, it is as seen inside PostgreSQL's PID namespace.
    held: Option<i32>,
    writer: Option<i32>,
    checkpointer: Option<i32>,
    /// Maps namespace PIDs to host PIDs.
    host_pids: BTreeMap<i32, i32>,
    /// Block device of the WAL; `Some(None)` if it is not on a single device.
    device: Option<Option<BlockDevice>>,
    overdue: bool,
    overdue_checked_at: Option<Instant>,
}

impl HealthProbes {
    /// Takes any open SQL session of the health probes.
    pub(crate) fn take_open(&self) -> Option<SqlSession> {
        self.held.take_open().or_else(|| self.writer.take_open())
    }

    /// Closes the sessions and clears the state of a server that has exited.
    pub(crate) fn reset(&self) {
        self.held.close();
        self.writer.close();
        *self.memory.lock_unpoisoned() = ProbeCache::default();
    }
}

impl PgDatabase {
    pub(crate) async fn probe(&self, kind: HealthProbe, timeout: Duration) -> HealthProbeResult {
        if let Err(e) = self.running() {
            return HealthProbeResult::Refused(e.to_string());
        }
        match kind {
            HealthProbe::Held => self.probe_held_connection(timeout).await,
            HealthProbe::New => match probe::new_connection(&self.target(), timeout).await {
                ProbeOutcome::Ok => HealthProbeResult::Ok { flushed: None },
                ProbeOutcome::TooManyConnections => HealthProbeResult::Exhausted,
                other => to_probe_result(other),
            },
            HealthProbe::Write => self.probe_wal_write(timeout).await,
        }
    }

    async fn probe_held_connection(&self, timeout: Duration) -> HealthProbeResult {
        let probes = &self.probes;
        // Log in by password, so that a change to one internal role does not break this session
        // along with the others.
        let mut session = probes
            .held
            .take(|| LocalTarget { fallback: self.access.prefer_password(), ..self.target() });
        let mut result = held(&mut session, probes, timeout).await;
        if matches!(result, Err(Error::ConnectionLost(_))) {
            // A terminated connection says nothing about the server's health.
            result = held(&mut session, probes, timeout).await;
        }
        let answer = match result {
            Ok(answer) => answer,
            Err(e) => {
                // A new login could wait for the catalog lock that has caused this error.
                if session.is_open() {
                    probes.held.put(session);
                }
                return to_probe_result(e.into());
            }
        };
        if let HealthProbeResult::Ok { flushed: Some(flushed) } = answer {
            self.track_probed_commits(flushed);
        }
        if probes.memory.lock_unpoisoned().checkpointer.is_none() {
            // If its PID stays unknown, the checkpointer is not evaluated.
            if let Ok(pid) = probe::checkpointer_pid(&mut session, AUXILIARY_QUERY_TIMEOUT).await {
                probes.memory.lock_unpoisoned().checkpointer = Some(pid);
            }
        }
        probes.held.put(session);
        answer
    }

    async fn probe_wal_write(&self, timeout: Duration) -> HealthProbeResult {
        let probes = &self.probes;
        self.find_device().await;
        let mut session = probes.writer.take(|| self.target());
        if !session.is_open() {
            // Get the writer's PID before it can hang.
            match probe::backend_pid(&mut session, timeout).await {
                Ok(pid) => probes.memory.lock_unpoisoned().writer = Some(pid),
                Err(e) => return to_probe_result(e.into()),
            }
        }
        let not_before = || self.state.lock_unpoisoned().process.write_probe_after;
        while let Some(time) = not_before().filter(|time| *time > tokio::time::Instant::now()) {
            tokio::time::sleep_until(time).await;
        }
        self.state.lock_unpoisoned().process.commits.activity.begin_probe();
        let outcome = probe::write(&mut session, timeout).await;
        self.state
            .lock_unpoisoned()
            .process
            .commits
            .activity
            .end_probe(outcome == ProbeOutcome::Ok);
        if outcome != ProbeOutcome::Ok {
            if matches!(outcome, ProbeOutcome::Refused(_)) {
                probes.writer.put(session);
            }
            return to_probe_result(outcome);
        }
        let checked_at = probes.memory.lock_unpoisoned().overdue_checked_at;
        if checked_at.is_none_or(|at| at.elapsed() >= CHECKPOINT_CHECK_INTERVAL) {
            let overdue = probe::checkpoint_overdue(&mut session, AUXILIARY_QUERY_TIMEOUT)
                .await
                .unwrap_or(false);
            let mut memory = probes.memory.lock_unpoisoned();
            memory.overdue = overdue;
            memory.overdue_checked_at = Some(Instant::now());
        }
        probes.writer.put(session);
        HealthProbeResult::Ok { flushed: None }
    }

    /// Finds the block device that holds the WAL. Runs once, while PostgreSQL is healthy, because
    /// the lookup can block on the disk.
    async fn find_device(&self) {
        if self.probes.memory.lock_unpoisoned().device.is_none() {
            let wal = self.settings.layout.wal_dir();
            let device = crate::blocking(move || BlockDevice::for_path(&wal)).await;
            let device = device.ok().and_then(std::result::Result::ok).flatten();
            self.probes.memory.lock_unpoisoned().device = Some(device);
        }
    }

    /// Returns the postmaster's host PID from the guard, which holds a descriptor of the process.
    pub(crate) async fn postmaster_pid(&self) -> Option<i32> {
        let cached = self.probes.memory.lock_unpoisoned().postmaster;
        if cached.is_some() {
            return cached;
        }
        let client = self.running().ok()?;
        let pid = client.status().await.ok()?.postmaster_pid.filter(|pid| *pid > 0);
        self.probes.memory.lock_unpoisoned().postmaster = pid;
        pid
    }

    pub(crate) async fn vitals(&self, since: Option<BootTime>) -> ProcessSnapshot {
        let Some(postmaster) = self.postmaster_pid().await else { return ProcessSnapshot::UNKNOWN };
        let (held, writer, device) = {
            let memory = self.probes.memory.lock_unpoisoned();
            (memory.held, memory.writer, memory.device.flatten())
        };
        let (pids, new_backends): (Vec<_>, _) =
            since.map(|at| new_children(postmaster, at)).unwrap_or_default().into_iter().unzip();
        let has_lock_waiter = !pids.is_empty() && {
            let search = crate::blocking(move || pids.into_iter().any(titles::awaits_lock));
            matches!(tokio::time::timeout(TITLE_SEARCH_TIMEOUT, search).await, Ok(Ok(true)))
        };
        ProcessSnapshot {
            postmaster: to_activity(proc_stats::sample_process(postmaster)),
            new_backends,
            has_lock_waiter,
            held: self.child_activity(postmaster, held),
            writer: self.child_activity(postmaster, writer),
            disk_writes: device.and_then(BlockDevice::completed_writes),
        }
    }

    pub(crate) async fn checkpointer(&self) -> (ProcessActivity, bool) {
        let (pid, overdue) = {
            let memory = self.probes.memory.lock_unpoisoned();
            (memory.checkpointer, memory.overdue)
        };
        match (pid, self.postmaster_pid().await) {
            (Some(_), Some(postmaster)) => (self.child_activity(postmaster, pid), overdue),
            _ => (ProcessActivity::Unknown, overdue),
        }
    }

    /// Identifies the checkpointer if no probe has. A server that shuts down accepts no connection.
    async fn find_checkpointer(&self) {
        if self.probes.memory.lock_unpoisoned().checkpointer.is_some() {
            return;
        }
        let search = async {
            let postmaster = self.postmaster_pid().await?;
            crate::blocking(move || titles::checkpointer(postmaster)).await.ok()?
        };
        if let Ok(Some(pid)) = tokio::time::timeout(TITLE_SEARCH_TIMEOUT, search).await {
            self.probes.memory.lock_unpoisoned().checkpointer = Some(pid);
        }
    }

    /// Samples checkpoint progress. Two equal samples mean that no work was done in between.
    pub(crate) async fn sample_checkpoint(&self) -> CheckpointSample {
        self.find_checkpointer().await;
        let device = self.probes.memory.lock_unpoisoned().device.flatten();
        CheckpointSample {
            activity: self.checkpointer().await.0,
            writes: device.and_then(BlockDevice::completed_writes),
        }
    }

    /// Returns the activity of the postmaster's child with this namespace PID.
    fn child_activity(&self, postmaster: i32, namespace_pid: Option<i32>) -> ProcessActivity {
        let Some(namespace_pid) = namespace_pid else { return ProcessActivity::Unknown };
        let cached = self.probes.memory.lock_unpoisoned().host_pids.get(&namespace_pid).copied();
        if let Some(pid) = cached {
            match proc_stats::sample_process(pid) {
                Ok(Some(p)) if p.inner_pid == namespace_pid => return to_activity(Ok(Some(p))),
                Ok(_) => {}
                Err(e) => return to_activity(Err(e)),
            }
        }
        let Ok(children) = proc_stats::children(postmaster) else {
            return ProcessActivity::Unknown;
        };
        for pid in children {
            if let Ok(Some(process)) = proc_stats::sample_process(pid)
                && process.inner_pid == namespace_pid
            {
                self.probes.memory.lock_unpoisoned().host_pids.insert(namespace_pid, pid);
                return to_activity(Ok(Some(process)));
            }
        }
        self.probes.memory.lock_unpoisoned().host_pids.remove(&namespace_pid);
        ProcessActivity::Gone
    }
}

/// Runs the health probe on the persistent connection, and records the PID of its backend.
async fn held(
    session: &mut SqlSession,
    probes: &HealthProbes,
    timeout: Duration,
) -> std::result::Result<HealthProbeResult, Error> {
    let has_pid = probes.memory.lock_unpoisoned().held.is_some();
    if !session.is_open() || !has_pid {
        // Until the connection is open, the postmaster is the process that must make progress.
        probes.memory.lock_unpoisoned().held = None;
        let pid = probe::backend_pid(session, timeout).await?;
        probes.memory.lock_unpoisoned().held = Some(pid);
    }
    let flushed = probe::existing_connection(session, timeout).await?;
    Ok(HealthProbeResult::Ok { flushed })
}

fn to_probe_result(outcome: ProbeOutcome) -> HealthProbeResult {
    match outcome {
        ProbeOutcome::Ok => HealthProbeResult::Ok { flushed: None },
        ProbeOutcome::TimedOut => HealthProbeResult::TimedOut,
        // A server without free connections is alive. The new-connection probe reports that
        // condition.
        ProbeOutcome::TooManyConnections => {
            HealthProbeResult::Refused("no connection slots are available".to_owned())
        }
        ProbeOutcome::Refused(reason) => HealthProbeResult::Refused(reason),
        ProbeOutcome::Barred(reason) => HealthProbeResult::AllSessionsRefused(reason),
    }
}

/// Returns the PID and activity of the processes that the postmaster has started since `at`.
fn new_children(postmaster: i32, at: BootTime) -> Vec<(i32, ProcessActivity)> {
    let at = proc_stats::ticks(at);
    let children = proc_stats::children(postmaster).unwrap_or_default();
    let processes = children.into_iter().map(|pid| (pid, proc_stats::sample_process(pid)));
    let new = processes.filter(|(_, sample)| matches!(sample, Ok(Some(p)) if p.started >= at));
    new.map(|(pid, sample)| (pid, to_activity(sample))).collect()
}

fn to_activity(process: std::io::Result<Option<ProcessSample>>) -> ProcessActivity {
    let Ok(process) = process else { return ProcessActivity::Unknown };
    let Some(ProcessSample { state, activity: work, .. }) = process else {
        return ProcessActivity::Gone;
    };
    match state {
        'R' => ProcessActivity::Runnable,
        'T' | 't' => ProcessActivity::Stopped,
        'Z' | 'X' | 'x' => ProcessActivity::Gone,
        'D' => ProcessActivity::Sleeping { work, for_disk: true },
        _ => ProcessActivity::Sleeping { work, for_disk: false },
    }
}
