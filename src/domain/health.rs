//! Health checks of a running PostgreSQL, which tell a hung server from a busy one.
//!
//! This module is pure: the agent runs the probes, reads the clock and inspects the processes. Each
//! probe depends on something different: the held connection on its backend, a new connection on
//! the postmaster, a write on the disk. A late probe raises an alarm. It counts toward declaring
//! the server failed only while its dependency makes no progress at all. A slow server or machine
//! still progresses; a process that is stopped, or blocked on an unresponsive disk, does not.
//!
//! A server that responds but refuses every new session is also useless. It is declared failed if
//! another member accepts sessions.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::{BootTime, Lsn};

use crate::alarm::{Alarm, AlarmCode};

/// The independent probes of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Question {
    /// A query on a connection that is kept open.
    Held,
    /// A query on a new connection.
    New,
    /// A small WAL record, flushed locally. Primary only.
    Write,
}

impl Question {
    pub const ALL: [Question; 3] = [Question::Held, Question::New, Question::Write];

    /// Returns the alarm code for this probe being late.
    pub fn alarm(self) -> AlarmCode {
        match self {
            Question::Held => AlarmCode::HeldConnection,
            Question::New => AlarmCode::NewConnection,
            Question::Write => AlarmCode::LocalWrite,
        }
    }
}

/// Result of a probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The probe succeeded.
    Ok {
        /// End of the flushed WAL, if the probe queried it.
        flushed: Option<Lsn>,
    },
    /// The server responds, but has no connection slot left for ordinary clients.
    Exhausted,
    /// No response arrived, and the probe was abandoned.
    TimedOut,
    /// The probe failed with an error. That is a response, not a hang.
    Refused(String),
    /// The server refuses every new session, for every user, for a server-side reason such as a
    /// missing library or file. It is running but unusable.
    Barred(String),
}

/// Scheduling state of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Activity {
    /// The process cannot be inspected.
    Unknown,
    /// The process has exited.
    Gone,
    /// The process was stopped by a signal, and does nothing until it is continued.
    Stopped,
    /// The process is running or waiting for a CPU.
    Runnable,
    /// The process is sleeping.
    Waits {
        /// Counter that grows whenever the process has run.
        work: u64,
        /// Whether the process is in uninterruptible disk sleep.
        for_disk: bool,
    },
}

/// Snapshot of the processes and the disk that the probes depend on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vitals {
    pub postmaster: Activity,
    /// Live children that the postmaster has forked since the new-connection probe started.
    pub newborns: Vec<Activity>,
    /// The backend of the held connection.
    pub held: Activity,
    /// The backend of the writing connection.
    pub writer: Activity,
    /// Number of writes that the WAL disk has completed since boot.
    pub disk_writes: Option<u64>,
}

impl Vitals {
    /// Snapshot for when nothing can be inspected.
    pub const UNKNOWN: Vitals = Vitals {
        postmaster: Activity::Unknown,
        newborns: Vec::new(),
        held: Activity::Unknown,
        writer: Activity::Unknown,
        disk_writes: None,
    };
}

/// Time limits of the health checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Response time above which a probe is late and raises an alarm.
    pub late: Duration,
    /// Maximum time for which the dependency of a late probe may be observed to make no progress.
    pub still: Duration,
    /// Maximum time without a response or a sign of progress, when progress cannot be observed
    /// reliably.
    pub unseen: Duration,
    /// Time for which the checkpointer may be stuck before an alarm is raised.
    pub checkpointer: Duration,
    /// Time for which an alarm stays raised after its cause is gone.
    pub calm: Duration,
    /// Maximum interval between samples. A longer gap proves no stall, so stall tracking restarts.
    pub gap: Duration,
}

impl Limits {
    /// Returns the default limits, with the given time after which a stalled server is declared
    /// failed.
    pub fn with(still: Duration) -> Self {
        Self {
            late: Duration::from_secs(3),
            still,
            unseen: still * 3,
            checkpointer: Duration::from_secs(30),
            calm: Duration::from_secs(5),
            gap: Duration::from_secs(4),
        }
    }
}

/// Overall result of the health checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// All probes succeed.
    Healthy,
    /// An alarm is raised, but the server is not declared failed.
    Degraded,
    /// The server hangs or refuses all new sessions.
    GiveUp {
        /// The probe that failed.
        rule: Question,
        /// Human-readable description of the observation.
        why: String,
    },
}

/// All alarm codes that [`Health`] can raise.
pub const HEALTH_ALARMS: &[AlarmCode] = &[
    AlarmCode::HeldConnection,
    AlarmCode::NewConnection,
    AlarmCode::LocalWrite,
    AlarmCode::Checkpointer,
    AlarmCode::ConnectionsExhausted,
];

/// One observation of the dependency of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sight {
    /// The dependency is making progress.
    Moves,
    /// Progress cannot be determined.
    Unclear,
    /// The dependency is stalled for as long as this mark stays the same.
    At(Mark),
}

/// Progress counters. Two equal marks mean that no progress was made in between.
type Mark = (u64, u64, u64);

/// A probe that has had no response since `since`.
#[derive(Debug, Clone, Copy)]
struct Silence {
    since: BootTime,
    /// When the dependency last made progress; initially, when the probe started.
    moved: BootTime,
    /// The last mark, and since when it has been unchanged.
    still: Option<(BootTime, Mark)>,
}

/// Health state of one PostgreSQL run in one role.
#[derive(Debug)]
pub struct Health {
    limits: Limits,
    silences: BTreeMap<Question, Silence>,
    refusals: BTreeMap<Question, BootTime>,
    new_answered: Option<BootTime>,
    exhausted: Option<BootTime>,
    /// Since when every new session has been refused, and why.
    barred: Option<(BootTime, String)>,
    /// Whether another member that accepts sessions could be promoted.
    relief: bool,
    flushed: Option<Lsn>,
    checkpointer: Option<(BootTime, Activity)>,
    /// When the processes were last sampled.
    looked: Option<BootTime>,
    /// Raised alarms, each with the time at which its cause was last observed.
    lit: BTreeMap<AlarmCode, (BootTime, Alarm)>,
}

impl Health {
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            silences: BTreeMap::new(),
            refusals: BTreeMap::new(),
            new_answered: None,
            exhausted: None,
            barred: None,
            relief: false,
            flushed: None,
            checkpointer: None,
            looked: None,
            lit: BTreeMap::new(),
        }
    }

    /// Records that a probe starts.
    pub fn asked(&mut self, question: Question, now: BootTime) {
        let silence = Silence { since: now, moved: now, still: None };
        self.silences.entry(question).or_insert(silence);
    }

    /// Records the result of a probe.
    pub fn answered(&mut self, question: Question, answer: &Answer, now: BootTime) {
        if *answer != Answer::TimedOut {
            self.silences.remove(&question);
        }
        if !matches!(answer, Answer::Refused(_) | Answer::Barred(_)) {
            self.refusals.remove(&question);
        }
        if question == Question::New {
            self.barred = match (answer, self.barred.take()) {
                (Answer::Barred(why), before) => {
                    Some((before.map_or(now, |(since, _)| since), why.clone()))
                }
                // A timeout is evaluated separately and says nothing about refusals.
                (Answer::TimedOut, before) => before,
                _ => None,
            };
            if *answer == Answer::Exhausted {
                self.exhausted.get_or_insert(now);
            } else if matches!(answer, Answer::Ok { .. }) {
                self.exhausted = None;
            }
        }
        match answer {
            Answer::Ok { flushed } => {
                // An advancing flush LSN proves that WAL is written, even if no process can be
                // inspected.
                if let (Some(before), Some(flushed)) = (self.flushed, *flushed)
                    && flushed > before
                    && let Some(write) = self.silences.get_mut(&Question::Write)
                {
                    write.note(Sight::Moves, now);
                }
                self.flushed = flushed.or(self.flushed);
                if question == Question::New {
                    self.new_answered = Some(now);
                }
            }
            Answer::Exhausted => self.new_answered = Some(now),
            Answer::Refused(why) | Answer::Barred(why) => {
                let since = *self.refusals.entry(question).or_insert(now);
                if now.since(since) >= self.limits.late {
                    let barred = matches!(answer, Answer::Barred(_));
                    let after = if barred { self.outlook() } else { "" };
                    let text = format!("{}: {why}{after}", refused(question));
                    self.light(Alarm::new(question.alarm(), text), now);
                }
            }
            Answer::TimedOut => {}
        }
    }

    /// Sets whether another member could be promoted immediately and was seen to accept sessions.
    /// Without one, a primary that refuses sessions stays: the fault may be on every member, and
    /// would follow the primary role around.
    pub fn relieved_by(&mut self, anybody: bool) {
        self.relief = anybody;
    }

    /// Returns the alarm text suffix that says what happens to a server that refuses all sessions.
    fn outlook(&self) -> &'static str {
        match self.relief {
            true => "; where that stays, another member takes over",
            false => "; no other member is known to let them in, so it is not given up",
        }
    }

    /// Whether a probe has been pending for at least `threshold`, so that [`Health::see`] needs
    /// process samples.
    pub fn is_waiting(&self, patience: Duration, now: BootTime) -> bool {
        self.silences.values().any(|s| now.since(s.since) >= patience)
    }

    /// Returns the time since which a probe has been pending.
    pub fn silent_since(&self, question: Question) -> Option<BootTime> {
        self.silences.get(&question).map(|s| s.since)
    }

    /// Records a sample of the processes.
    pub fn see(&mut self, vitals: &Vitals, now: BootTime) {
        let attentive = self.looked.is_some_and(|at| now.since(at) <= self.limits.gap);
        self.looked = Some(now);
        // The flush LSN comes from the held connection.
        let unheard =
            self.silences.get(&Question::Held).map_or(Duration::ZERO, |s| now.since(s.since));
        let flushed = self.flushed.filter(|_| unheard < self.limits.late);
        let answers = unheard < self.limits.late / 3;
        for (question, silence) in &mut self.silences {
            if !attentive {
                // The agent itself may have been stalled, with the response unread.
                silence.moved = now;
                silence.still = None;
            }
            let sight = match question {
                Question::New => opening(vitals),
                // If the backend has exited, a new connection is being opened.
                Question::Held if vitals.held == Activity::Gone => process(vitals.postmaster),
                Question::Held => process(vitals.held),
                Question::Write => write(vitals, flushed, answers),
            };
            silence.note(sight, now);
        }
    }

    /// Records the checkpointer's state, and whether a checkpoint is long overdue.
    pub fn see_checkpointer(&mut self, activity: Activity, overdue: bool, now: BootTime) {
        let before = self.checkpointer.take();
        let same = |stuck: bool| match before {
            _ if !stuck => None,
            Some((since, was)) if was == activity => Some((since, activity)),
            _ => Some((now, activity)),
        };
        self.checkpointer = match activity {
            Activity::Stopped => same(true),
            Activity::Waits { for_disk, .. } => same(for_disk || overdue),
            Activity::Unknown | Activity::Gone | Activity::Runnable => None,
        };
        if let Some((since, activity)) = self.checkpointer
            && now.since(since) >= self.limits.checkpointer
        {
            let how = match activity {
                Activity::Stopped => "is stopped",
                Activity::Waits { for_disk: true, .. } => "waits for the disk and does not go on",
                _ => "does not go on with a checkpoint that is overdue",
            };
            let text = format!(
                "the checkpointer {how}: commits work, but WAL is kept without bound, and neither \
                 CHECKPOINT nor an orderly stop ends"
            );
            self.light(Alarm::new(AlarmCode::Checkpointer, text), now);
        }
    }

    /// Returns the verdict and the current alarms.
    pub fn judge(&mut self, now: BootTime) -> (Verdict, Vec<Alarm>) {
        let late: Vec<(Question, Silence)> = self
            .silences
            .iter()
            .filter(|(_, s)| now.since(s.since) >= self.limits.late)
            .map(|(q, s)| (*q, *s))
            .collect();
        for (question, _) in &late {
            self.light(Alarm::new(question.alarm(), late_text(*question)), now);
        }
        if self.exhausted.is_some_and(|since| now.since(since) >= self.limits.late) {
            let text = "ordinary clients get no connection: max_connections is reached, see \
                        pg_stat_activity for who holds them";
            self.light(Alarm::new(AlarmCode::ConnectionsExhausted, text), now);
        }
        let calm = self.limits.calm;
        self.lit.retain(|_, (at, _)| now.since(*at) < calm);
        let alarms: Vec<Alarm> = self.lit.values().map(|(_, alarm)| alarm.clone()).collect();
        // The order determines the reported reason: the clearest symptom comes first.
        for question in [Question::New, Question::Held, Question::Write] {
            let silence = late.iter().find(|(q, _)| *q == question);
            if let Some((_, silence)) = silence
                && let Some(why) = self.hangs(question, silence, now)
            {
                return (Verdict::GiveUp { rule: question, why }, alarms);
            }
        }
        if let Some((since, why)) = &self.barred
            && self.relief
            && now.since(*since) >= self.limits.still
        {
            let seconds = now.since(*since).as_secs();
            let why = format!("every new connection is refused for {seconds} s: {why}");
            return (Verdict::GiveUp { rule: Question::New, why }, alarms);
        }
        let verdict = if alarms.is_empty() { Verdict::Healthy } else { Verdict::Degraded };
        (verdict, alarms)
    }

    /// Returns the reason to declare the server failed for this pending probe, if any.
    fn hangs(&self, question: Question, silence: &Silence, now: BootTime) -> Option<String> {
        if question == Question::Held && self.new_answered.is_some_and(|at| at > silence.since) {
            // Only this backend is unresponsive; new connections work.
            return None;
        }
        let seconds = now.since(silence.since).as_secs();
        let Limits { still, unseen, .. } = self.limits;
        if silence.still.is_some_and(|(since, _)| now.since(since) >= still) {
            return Some(format!(
                "{} for {seconds} s, and {} for {} s",
                late_text(question),
                still_text(question),
                still.as_secs()
            ));
        }
        (now.since(silence.moved) >= unseen)
            .then(|| format!("{} for {seconds} s, without a sign of progress", late_text(question)))
    }

    fn light(&mut self, alarm: Alarm, now: BootTime) {
        self.lit.insert(alarm.code, (now, alarm));
    }
}

impl Silence {
    fn note(&mut self, sight: Sight, now: BootTime) {
        match sight {
            Sight::Moves => {
                self.moved = now;
                self.still = None;
            }
            Sight::Unclear => self.still = None,
            Sight::At(mark) => match self.still {
                Some((_, before)) if before == mark => {}
                // The disk completed other writes but the probe did not advance: neither progress
                // nor a stall.
                Some((_, (a, b, _))) if (a, b) == (mark.0, mark.1) => {
                    self.still = Some((now, mark));
                }
                Some(_) => {
                    self.moved = now;
                    self.still = Some((now, mark));
                }
                None => self.still = Some((now, mark)),
            },
        }
    }
}

/// Derives a progress sample from the state of one process.
fn process(activity: Activity) -> Sight {
    match activity {
        Activity::Unknown => Sight::Unclear,
        // The exit of the process tree is detected elsewhere, and that of a backend by its
        // connection.
        Activity::Gone | Activity::Runnable => Sight::Moves,
        Activity::Stopped => Sight::At((u64::MAX, 0, 0)),
        Activity::Waits { work, .. } => Sight::At((work, 0, 0)),
    }
}

/// Derives the progress of a new connection, which depends on the postmaster and then on the forked
/// backend.
fn opening(vitals: &Vitals) -> Sight {
    let idle = matches!(vitals.postmaster, Activity::Waits { for_disk: false, .. });
    if !idle || vitals.newborns.is_empty() {
        return process(vitals.postmaster);
    }
    let mut done = 0_u64;
    for newborn in &vitals.newborns {
        match newborn {
            Activity::Waits { work, for_disk: true } => done = done.wrapping_add(*work),
            // The backend is starting, or waits for a lock of another session, such as on a
            // catalog.
            _ => return Sight::Moves,
        }
    }
    Sight::At((done, vitals.newborns.len() as u64, 0))
}

/// Derives the progress of the write probe, which waits for a WAL flush by any process.
/// `responsive` says whether the held connection responds promptly, so that `flushed` is current.
fn write(vitals: &Vitals, flushed: Option<Lsn>, answers: bool) -> Sight {
    let disk = vitals.disk_writes.unwrap_or_default();
    match vitals.writer {
        // A single stopped or exited backend says nothing about the disk.
        Activity::Unknown | Activity::Gone | Activity::Stopped => Sight::Unclear,
        Activity::Runnable => Sight::Moves,
        // A sleeping process has spurious wakeups, from the disk queue or from broadcast signals.
        // While the held connection responds, processes do get CPU time, so only the flush LSN
        // shows whether anything is written.
        Activity::Waits { for_disk, work } => match flushed {
            Some(Lsn(flushed)) if for_disk || answers => Sight::At((flushed, 0, disk)),
            None if for_disk => Sight::Unclear,
            _ => Sight::At((flushed.map_or(u64::MAX, |lsn| lsn.0), work, disk)),
        },
    }
}

fn late_text(question: Question) -> &'static str {
    match question {
        Question::Held => "an open connection is not answered",
        Question::New => "no new connection is answered",
        Question::Write => "nothing is flushed to disk",
    }
}

fn still_text(question: Question) -> &'static str {
    match question {
        Question::Held => "its backend has done nothing",
        Question::New => "the postmaster has done nothing",
        Question::Write => "the WAL on disk has not grown",
    }
}

fn refused(question: Question) -> &'static str {
    match question {
        Question::Held => "an open connection is refused its answer",
        Question::New => "new connections are refused",
        Question::Write => "writes are refused",
    }
}

#[cfg(test)]
mod tests;
