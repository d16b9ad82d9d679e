//! Clean shutdown of a simulated database, including for a switchover. The sequence of steps is
//! production's.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use quorate_agent::driver::{Asked, Unready};
use quorate_agent::steps::{Checkpoints, Postmaster, Readying, Sight, ready, stop};
use quorate_types::MemberName;
use quorate_types::shown::Walsender;
use quorate_world::pg::{Mode, State};
use quorate_world::schedule::Event;

use super::lead::checkpoint;
use super::machine::{Machine, timed_out};
use super::server::Session;
use super::settings::member_of;
use super::{Result, SimDatabase};
use crate::raft::AsyncRuntime as _;
use crate::{Rt, SimClock};

/// Timeout for a standby's clean shutdown.
const STOP: Duration = Duration::from_secs(5);

impl SimDatabase {
    pub(super) async fn get_ready(&self) -> Result<Option<Unready>> {
        self.running()?;
        ready::get_ready::<Rt, _>(self).await
    }

    pub(super) async fn hand_over(&self, target: &MemberName, asked: &Asked) -> Result<()> {
        self.running()?;
        self.machine.step(Event::HandOver, format!("it hands over to {target}"));
        let mut server = Session(&self.machine);
        stop::hand_over::<Rt, _, _>(self, &mut server, target, asked).await
    }

    pub(super) async fn stop(&self) -> Result<()> {
        match self.running() {
            Ok(_) => stop::stop(self, STOP).await,
            Err(_) => Ok(()),
        }
    }
}

impl Postmaster for SimDatabase {
    type Clock = SimClock;
    type Checkpoints = Machine;

    fn clock(&self) -> SimClock {
        quorate_world::exec::MachineClock(self.machine.id())
    }

    fn member(&self) -> &MemberName {
        &self.member
    }

    fn serves(&self, walsender: &Walsender, member: &MemberName) -> bool {
        walsender.slot.as_deref() == Some(member.slot_name().as_str())
            && member_of(&walsender.application_name).as_ref() == Some(member)
    }

    fn checkpoints(&self) -> Machine {
        self.machine.clone()
    }

    fn readying<T>(&self, look: impl FnOnce(&mut Option<Readying>) -> T) -> T {
        look(&mut self.memory().readying)
    }

    async fn see_checkpoint(&self) -> Sight {
        Sight { activity: self.checkpointer().0, writes: None }
    }

    fn stopping(&self) -> &AtomicBool {
        &self.stopping
    }

    async fn begin_stop(&self) -> Result<()> {
        self.ask_guard().await?;
        self.machine.trace(|| "it is told to stop in order".to_owned());
        self.machine.with(|inner, now| inner.host.server.stop(now, Mode::Fast));
        Ok(())
    }

    async fn ends_within(&self, wait: Duration) -> bool {
        SimDatabase::ends_within(self, wait).await
    }

    async fn is_shut_down(&self) -> Result<bool> {
        let inner = self.machine.lock();
        Ok(inner.host.server.dir().is_some_and(|dir| dir.control.state == State::ShutDown))
    }

    async fn kill_and_wait(&self) -> Result<()> {
        self.machine.trace(|| "the stop is held up: the tree is killed".to_owned());
        SimDatabase::kill_and_wait(self).await
    }
}

impl Checkpoints for Machine {
    async fn checkpoint(&mut self, patience: Duration) -> Result<bool> {
        match Rt::timeout(patience, checkpoint(self)).await {
            Ok(done) => done.map(|()| true),
            Err(_) => Err(timed_out("a statement", patience)),
        }
    }
}
