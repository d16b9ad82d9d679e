//! Clean shutdown of a simulated database, including for a switchover. The sequence of steps is
//! production's.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use quorate_agent::driver::{PendingShutdown, StillRequested};
use quorate_agent::steps::{
    CheckpointSample, Checkpoints, Postmaster, PreCheckpoint, pre_checkpoint, stop,
};
use quorate_domain::plan::ReplayQuorum;
use quorate_types::pg_status::Walsender;
use quorate_types::{Lsn, MemberName};
use quorate_world::pg::wal::RecordKind;
use quorate_world::pg::{DbState, ShutdownMode};
use quorate_world::schedule::TriggerEvent;

use super::machine::{Machine, timed_out};
use super::primary::checkpoint;
use super::settings::member_for_standby_name;
use super::step_driver::SimSession;
use super::{Result, SimDatabase};
use crate::raft::AsyncRuntime as _;
use crate::{Rt, SimClock};

/// Timeout for a standby's clean shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

impl SimDatabase {
    pub(super) async fn await_replay(&self, quorum: &ReplayQuorum) -> Result<Vec<MemberName>> {
        self.running()?;
        stop::await_replay::<Rt, _, _>(self, &mut SimSession(&self.machine), quorum).await
    }

    pub(super) async fn pre_checkpoint(&self) -> Result<Option<PendingShutdown>> {
        self.running()?;
        pre_checkpoint::prepare_shutdown::<Rt, _>(self).await
    }

    pub(super) async fn hand_over(
        &self,
        target: &MemberName,
        resumable_slots: &BTreeSet<String>,
        asked: &StillRequested,
    ) -> Result<()> {
        self.running()?;
        self.machine.step(TriggerEvent::HandOver, format!("switching over to {target}"));
        let mut server = SimSession(&self.machine);
        stop::stop_for_switchover::<Rt, _, _>(self, &mut server, target, resumable_slots, asked)
            .await
    }

    pub(super) fn last_commit_end(&self) -> Lsn {
        let inner = self.machine.lock();
        let Some(dir) = inner.host.server.dir() else { return Lsn(0) };
        let records = dir.wal.timelines().last().map_or(&[][..], |(_, wal)| wal.records());
        let commit = records.iter().rfind(|r| matches!(r.kind, RecordKind::Commit { .. }));
        commit.map_or(Lsn(0), |record| record.end).max(dir.control.checkpoint)
    }

    pub(super) async fn stop(&self) -> Result<()> {
        match self.running() {
            Ok(_) => stop::stop(self, STOP_TIMEOUT).await,
            Err(_) => Ok(()),
        }
    }
}

impl Postmaster for SimDatabase {
    type Clock = SimClock;
    type Checkpoints = Machine;
    type ShutdownSession = Infallible;

    fn clock(&self) -> SimClock {
        quorate_world::exec::MachineClock(self.machine.id())
    }

    fn member(&self) -> &MemberName {
        &self.member
    }

    fn serves(&self, walsender: &Walsender, member: &MemberName) -> bool {
        walsender.slot.as_deref() == Some(member.slot_name().as_str())
            && member_for_standby_name(&walsender.application_name).as_ref() == Some(member)
    }

    fn checkpoints(&self) -> Machine {
        self.machine.clone()
    }

    fn with_pre_checkpoint<T>(&self, access: impl FnOnce(&mut Option<PreCheckpoint>) -> T) -> T {
        access(&mut self.memory().pre_checkpoint)
    }

    async fn sample_checkpoint(&self) -> CheckpointSample {
        CheckpointSample { activity: self.checkpointer().0, writes: None }
    }

    fn stopping(&self) -> &AtomicBool {
        &self.stopping
    }

    async fn open_shutdown_session(&self) -> Option<Infallible> {
        None
    }

    async fn begin_stop(&self) -> Result<()> {
        self.wait_for_guard().await?;
        self.machine.trace(|| "clean shutdown requested".to_owned());
        self.machine.with(|inner, now| inner.host.server.stop(now, ShutdownMode::Fast));
        Ok(())
    }

    async fn exits_within(&self, wait: Duration) -> bool {
        SimDatabase::ends_within(self, wait).await
    }

    async fn is_shut_down(&self) -> Result<bool> {
        let inner = self.machine.lock();
        Ok(inner.host.server.dir().is_some_and(|dir| dir.control.state == DbState::ShutDown))
    }

    async fn kill_and_wait(&self) -> Result<()> {
        self.machine.trace(|| "shutdown stalled; killing PostgreSQL".to_owned());
        SimDatabase::kill_and_wait(self).await
    }
}

impl Checkpoints for Machine {
    async fn checkpoint(&mut self, timeout: Duration) -> Result<bool> {
        match Rt::timeout(timeout, checkpoint(self)).await {
            Ok(result) => result.map(|()| true),
            Err(_) => Err(timed_out("a statement", timeout)),
        }
    }
}
