//! Health probes of the server, and the activity of the processes that must answer them.
//!
//! Each probe has its own connection, so none waits for another. `domain::health` evaluates the
//! results.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use quorate_agent::steps::Sight;
use quorate_domain::health::{Activity, Answer, Question, Vitals};
use quorate_postgres::activity::{self, Device, Process};
use quorate_postgres::connect::{Error, Target};
use quorate_postgres::probe::{self, Outcome};
use quorate_postgres::sql::Session;
use quorate_types::BootTime;

use crate::{Held, PgDatabase, lock};

/// Interval between checks for an overdue checkpoint.
const CHECKPOINT_ASK_EVERY: Duration = Duration::from_secs(30);
/// Timeout of the small queries that accompany a probe.
const BESIDE: Duration = Duration::from_secs(2);

/// Probe connections and cached state for one run of the server.
#[derive(Default)]
pub(super) struct Probes {
    held: Held,
    writer: Held,
    memory: Mutex<Memory>,
}

#[derive(Default)]
struct Memory {
    /// Host PID of the postmaster.
    postmaster: Option<i32>,
    /// PIDs inside the PID namespace.
    held: Option<i32>,
    writer: Option<i32>,
    checkpointer: Option<i32>,
    /// Maps namespace PIDs to host PIDs.
    host: BTreeMap<i32, i32>,
    /// Block device of the WAL; `Some(None)` if it is not on a single device.
    device: Option<Option<Device>>,
    overdue: bool,
    overdue_asked: Option<Instant>,
}

impl Probes {
    /// Takes any probe session that is open.
    pub(super) fn take_open(&self) -> Option<Session> {
        self.held.take_open().or_else(|| self.writer.take_open())
    }

    /// Closes the sessions and clears the state of a server that has exited.
    pub(super) fn forget(&self) {
        self.held.close();
        self.writer.close();
        *lock(&self.memory) = Memory::default();
    }
}

impl PgDatabase {
    pub(super) async fn ask(&self, question: Question, patience: Duration) -> Answer {
        if let Err(e) = self.running() {
            return Answer::Refused(e.to_string());
        }
        match question {
            Question::Held => self.ask_held(patience).await,
            Question::New => match probe::fresh(&self.target(), patience).await {
                Outcome::Ok => Answer::Ok { flushed: None },
                Outcome::TooManyConnections => Answer::Exhausted,
                other => answer(other),
            },
            Question::Write => self.ask_write(patience).await,
        }
    }

    async fn ask_held(&self, patience: Duration) -> Answer {
        let probes = &self.probes;
        // Log in by password, so that a change to one internal role does not break this session
        // along with the others.
        let mut session =
            probes.held.take(|| Target { access: self.access.by_password(), ..self.target() });
        let mut asked = held(&mut session, probes, patience).await;
        if matches!(asked, Err(Error::Lost(_))) {
            // A terminated connection says nothing about the server's health.
            asked = held(&mut session, probes, patience).await;
        }
        let answer = match asked {
            Ok(answer) => answer,
            Err(e) => return answer(e.into()),
        };
        if lock(&probes.memory).checkpointer.is_none() {
            // If its PID stays unknown, the checkpointer is not evaluated.
            if let Ok(pid) = probe::checkpointer(&mut session, BESIDE).await {
                lock(&probes.memory).checkpointer = Some(pid);
            }
        }
        probes.held.put(session);
        answer
    }

    async fn ask_write(&self, patience: Duration) -> Answer {
        let probes = &self.probes;
        self.find_device().await;
        let mut session = probes.writer.take(|| self.target());
        if !session.is_open() {
            // Get the writer's PID before it can hang.
            match probe::backend(&mut session, patience).await {
                Ok(pid) => lock(&probes.memory).writer = Some(pid),
                Err(e) => return answer(e.into()),
            }
        }
        let outcome = probe::write(&mut session, patience).await;
        if outcome != Outcome::Ok {
            if matches!(outcome, Outcome::Refused(_)) {
                probes.writer.put(session);
            }
            return answer(outcome);
        }
        let asked = lock(&probes.memory).overdue_asked;
        if asked.is_none_or(|at| at.elapsed() >= CHECKPOINT_ASK_EVERY) {
            let overdue = probe::checkpoint_overdue(&mut session, BESIDE).await.unwrap_or(false);
            let mut memory = lock(&probes.memory);
            memory.overdue = overdue;
            memory.overdue_asked = Some(Instant::now());
        }
        probes.writer.put(session);
        Answer::Ok { flushed: None }
    }

    /// Finds the WAL device once, while the server is healthy, because the lookup can block on the
    /// disk.
    async fn find_device(&self) {
        if lock(&self.probes.memory).device.is_none() {
            let wal = self.settings.layout.wal_dir();
            let device = crate::blocking(move || Device::of(&wal)).await;
            let device = device.ok().and_then(std::result::Result::ok).flatten();
            lock(&self.probes.memory).device = Some(device);
        }
    }

    /// Returns the postmaster's host PID from the guard, which holds a descriptor of the process.
    pub(super) async fn postmaster_pid(&self) -> Option<i32> {
        let known = lock(&self.probes.memory).postmaster;
        if known.is_some() {
            return known;
        }
        let client = self.running().ok()?;
        let pid = client.status().await.ok()?.postmaster_pid.filter(|pid| *pid > 0);
        lock(&self.probes.memory).postmaster = pid;
        pid
    }

    pub(super) async fn vitals(&self, since: Option<BootTime>) -> Vitals {
        let Some(postmaster) = self.postmaster_pid().await else { return Vitals::UNKNOWN };
        let (held, writer, device) = {
            let memory = lock(&self.probes.memory);
            (memory.held, memory.writer, memory.device.flatten())
        };
        Vitals {
            postmaster: see(activity::look(postmaster)),
            newborns: since.map(|at| newborns(postmaster, at)).unwrap_or_default(),
            held: self.see_inner(postmaster, held),
            writer: self.see_inner(postmaster, writer),
            disk_writes: device.and_then(Device::writes),
        }
    }

    pub(super) async fn checkpointer(&self) -> (Activity, bool) {
        let (pid, overdue) = {
            let memory = lock(&self.probes.memory);
            (memory.checkpointer, memory.overdue)
        };
        match (pid, self.postmaster_pid().await) {
            (Some(_), Some(postmaster)) => (self.see_inner(postmaster, pid), overdue),
            _ => (Activity::Unknown, overdue),
        }
    }

    /// Samples checkpoint progress. Two equal samples mean that no work was done in between.
    pub(super) async fn see_checkpoint(&self) -> Sight {
        let device = lock(&self.probes.memory).device.flatten();
        Sight { activity: self.checkpointer().await.0, writes: device.and_then(Device::writes) }
    }

    /// Returns the activity of the postmaster's child with this namespace PID.
    fn see_inner(&self, postmaster: i32, inner: Option<i32>) -> Activity {
        let Some(inner) = inner else { return Activity::Unknown };
        let known = lock(&self.probes.memory).host.get(&inner).copied();
        if let Some(pid) = known {
            match activity::look(pid) {
                Ok(Some(p)) if p.inner_pid == inner => return see(Ok(Some(p))),
                Ok(_) => {}
                Err(e) => return see(Err(e)),
            }
        }
        let Ok(children) = activity::children(postmaster) else { return Activity::Unknown };
        for pid in children {
            if let Ok(Some(process)) = activity::look(pid)
                && process.inner_pid == inner
            {
                lock(&self.probes.memory).host.insert(inner, pid);
                return see(Ok(Some(process)));
            }
        }
        lock(&self.probes.memory).host.remove(&inner);
        Activity::Gone
    }
}

/// Probes the persistent connection, and records the PID of its backend.
async fn held(
    session: &mut Session,
    probes: &Probes,
    patience: Duration,
) -> std::result::Result<Answer, Error> {
    if !session.is_open() {
        // Until the connection is open, the postmaster is the process that must make progress.
        lock(&probes.memory).held = None;
        let pid = probe::backend(session, patience).await?;
        lock(&probes.memory).held = Some(pid);
    }
    let flushed = probe::held(session, patience).await?;
    Ok(Answer::Ok { flushed })
}

fn answer(outcome: Outcome) -> Answer {
    match outcome {
        Outcome::Ok => Answer::Ok { flushed: None },
        Outcome::TimedOut => Answer::TimedOut,
        // A server without free connections is alive. The new-connection probe reports that
        // condition.
        Outcome::TooManyConnections => Answer::Refused("there is no free connection".to_owned()),
        Outcome::Refused(why) => Answer::Refused(why),
        Outcome::Barred(why) => Answer::Barred(why),
    }
}

/// Returns the activity of the processes that the postmaster has started since `at`.
fn newborns(postmaster: i32, at: BootTime) -> Vec<Activity> {
    let at = activity::ticks(at);
    let children = activity::children(postmaster).unwrap_or_default();
    let seen = children.into_iter().map(activity::look);
    seen.filter(|p| matches!(p, Ok(Some(p)) if p.started >= at)).map(see).collect()
}

fn see(looked: std::io::Result<Option<Process>>) -> Activity {
    let Ok(looked) = looked else { return Activity::Unknown };
    let Some(Process { state, work, .. }) = looked else { return Activity::Gone };
    match state {
        'R' => Activity::Runnable,
        'T' | 't' => Activity::Stopped,
        'Z' | 'X' | 'x' => Activity::Gone,
        'D' => Activity::Waits { work, for_disk: true },
        _ => Activity::Waits { work, for_disk: false },
    }
}
