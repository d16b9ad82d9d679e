//! Status queries and health probes of a simulated PostgreSQL.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_agent::driver::{Error, Seen};
use quorate_agent::steps::Walsenders;
use quorate_agent::steps::following::lacks_wal;
use quorate_domain::health::{Activity, Answer, Question, Vitals};
use quorate_domain::observation::StandbyProgress;
use quorate_types::Lsn;
use quorate_world::pg::sender::SenderState;
use quorate_world::pg::{Refused, Server, Status};

use super::SimDatabase;
use super::machine::STATEMENT;
use super::settings::member_of;
use crate::Rt;
use crate::raft::AsyncRuntime as _;

impl SimDatabase {
    pub(super) async fn observe(&self) -> Result<Seen, Error> {
        self.running()?;
        let status = self.machine.sql(|server, _| Ok(server.status())).await?;
        let status = match status {
            Ok(status) => status,
            Err(Refused::Starting | Refused::ShuttingDown) => return Ok(Seen::Starting),
            Err(why) => return Err(super::machine::refused(why)),
        };
        self.memory().known_primary = !status.in_recovery;
        if status.in_recovery {
            return Ok(self.seen_standby(&status).await);
        }
        let memory = self.memory();
        Ok(seen_primary(&status, &memory.walsenders))
    }

    async fn seen_standby(&self, status: &Status) -> Seen {
        let (replay, flushed, streaming) = (status.replay, status.flushed, status.streaming);
        let lacks_wal = lacks_wal(self, streaming.is_some(), status.rests, replay, flushed).await;
        Seen::Standby { replay, flushed, streaming, lacks_wal, primary_end: status.primary_end }
    }

    // ---- health ----

    pub(super) async fn ask(&self, question: Question, patience: Duration) -> Answer {
        if let Err(e) = self.running() {
            return Answer::Refused(e.to_string());
        }
        match question {
            Question::Held => {
                let flushed = |server: &Server| {
                    server.status().ok().filter(|s| !s.in_recovery).map(|s| s.flushed)
                };
                self.probe(patience, |stopped| stopped.all, flushed).await
            }
            Question::New => {
                self.probe(patience, |stopped| stopped.all || stopped.postmaster, |_| None).await
            }
            Question::Write => self.ask_write(patience).await,
        }
    }

    async fn probe(
        &self,
        patience: Duration,
        silent: impl Fn(quorate_world::pg::Stopped) -> bool,
        flushed: impl Fn(&Server) -> Option<Lsn>,
    ) -> Answer {
        self.machine.lag((100, 1_000)).await;
        let answers = |server: &Server, _| (!silent(server.stopped())).then_some(());
        if self.machine.until(patience, answers).await.is_none() {
            return Answer::TimedOut;
        }
        let inner = self.machine.lock();
        match inner.host.server.status() {
            Ok(_) => Answer::Ok { flushed: flushed(&inner.host.server) },
            Err(why) => Answer::Refused(why.to_string()),
        }
    }

    async fn ask_write(&self, patience: Duration) -> Answer {
        match self.machine.status().await {
            // A standby cannot write, so the probe only queries its replay status.
            Ok(status) if status.in_recovery => return Answer::Ok { flushed: None },
            Ok(_) => {}
            Err(Error::TimedOut { .. }) => {
                Rt::sleep(patience.saturating_sub(STATEMENT)).await;
                return Answer::TimedOut;
            }
            Err(e) => return Answer::Refused(e.to_string()),
        }
        match self.machine.write_locally(patience).await {
            Ok(()) => Answer::Ok { flushed: None },
            Err(Error::TimedOut { .. }) => Answer::TimedOut,
            Err(e) => Answer::Refused(e.to_string()),
        }
    }

    pub(super) async fn vitals(&self) -> Vitals {
        self.machine.lag((50, 500)).await;
        let mut inner = self.machine.lock();
        if inner.host.server.run().is_none() {
            return Vitals::UNKNOWN;
        }
        let (stopped, disk) = (inner.host.server.stopped(), inner.host.server.env().disk);
        // A process that is not stopped does a little work from time to time.
        inner.work += 1;
        let work = inner.work;
        let seen = |stopped: bool| match stopped {
            true => Activity::Stopped,
            false => Activity::Waits { work, for_disk: false },
        };
        let writer = match (stopped.all, disk.hung) {
            (true, _) => Activity::Stopped,
            (false, true) => Activity::Waits { work: 0, for_disk: true },
            (false, false) => Activity::Waits { work, for_disk: false },
        };
        Vitals {
            postmaster: seen(stopped.all || stopped.postmaster),
            newborns: Vec::new(),
            held: seen(stopped.all),
            writer,
            disk_writes: Some(if disk.hung { 0 } else { work }),
        }
    }

    pub(super) fn checkpointer(&self) -> (Activity, bool) {
        let mut inner = self.machine.lock();
        if inner.host.server.run().is_none() {
            return (Activity::Unknown, false);
        }
        let (stopped, disk) = (inner.host.server.stopped(), inner.host.server.env().disk);
        inner.work += 1;
        let activity = match (stopped.all || stopped.checkpointer, disk.hung) {
            (true, _) => Activity::Stopped,
            (false, true) => Activity::Waits { work: 0, for_disk: true },
            (false, false) => Activity::Waits { work: inner.work, for_disk: false },
        };
        (activity, false)
    }
}

/// Standbys are identified by the slots that they hold, since their `application_name` proves
/// nothing.
fn seen_primary(status: &Status, known: &Walsenders) -> Seen {
    let mut standbys = BTreeMap::new();
    for walsender in &status.walsenders {
        let Some(member) = member_of(&walsender.name) else { continue };
        if walsender.slot.as_deref() != Some(member.slot_name().as_str()) {
            continue;
        }
        let progress = StandbyProgress {
            streaming: walsender.state == SenderState::Streaming,
            flushed: walsender.flush,
            replayed: walsender.apply,
        };
        standbys.insert(member, progress);
    }
    let found = &status.synchronous;
    let drift = known.names().filter(|names| names != found).map(|names| {
        format!("synchronous_standby_names is {found:?} and has to be {names:?}: it is put right")
    });
    let drift = drift.or_else(|| known.doubted().map(str::to_owned));
    Seen::Primary { flushed: status.flushed, standbys, drift }
}
