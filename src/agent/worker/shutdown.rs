//! Ends an epoch, stops the process tree, and shuts the member down.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::desired::{Desired, desired_on};
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::reconcile::{EndReason, Process};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::{Epoch, MemberName};
use tracing::warn;

use super::{BACKOFF_MIN, FAREWELL, Pause, QUICK, Running, SLOW, Worker};
use crate::driver::{Asked, Database, Emptiness, Error, Tree};
use crate::shared::Inner;

/// Maximum backoff before restarting a server that keeps crashing. A change of the desired state or
/// the spec ends it early.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Failed attempts to record that PostgreSQL has exited, after which a stopping agent exits anyway.
const STOP_ATTEMPTS: u32 = 5;

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    pub(super) async fn prove_end(&mut self) -> Pause {
        if let Err(error) = self.bring_down().await {
            return self.after(Err(error));
        }
        let deaths = self.shared.lock().symptoms.startup_deaths;
        match deaths.max(self.ends.starved).max(self.ends.in_a_row) {
            0 | 1 => Pause::None,
            ends => Pause::Firmly(BACKOFF_MIN.saturating_mul(1 << ends.min(8)).min(PAUSE_MAX)),
        }
    }

    /// Kills the remaining process tree, proves that it is gone, and persists that. Only then is
    /// the member down.
    async fn bring_down(&mut self) -> Result<(), Error> {
        let ending = self.shared.lock().life.ending;
        let ended = || *self.tree.borrow() != Tree::Running;
        let emptiness = match without(Mutant::DeathIsProof) && ended() {
            true => Emptiness::Proven,
            false => self.clear().await?,
        };
        // The worker caused this change itself, so it must not end a backoff.
        self.tree.borrow_and_update();
        self.record(|r| {
            if let Some((epoch, _)) = ending {
                r.ended = r.ended.max(epoch);
            }
            r.note_ended(emptiness == Emptiness::Proven);
        })
        .await?;
        self.running = Running::default();
        self.shared.update(Inner::end_life);
        // The exit is already being reported to the leader, so there is time to diagnose it.
        self.judge_end().await;
        Ok(())
    }

    /// Kills the remaining process tree and returns the proof that it is gone.
    async fn clear(&self) -> Result<Emptiness, Error> {
        let database = self.shared.database.clone();
        // Always kill, because an unfinished start may also have left processes.
        if let Err(error) = self.bounded("killing PostgreSQL", QUICK, database.kill()).await {
            warn!(%error, "the guard was not reached: waiting for its timer");
        }
        let work = database.prove_empty();
        self.bounded("proving that PostgreSQL has ended", SLOW, work).await
    }

    /// Marks the server as stopping. No further lease renewal is sent for its epoch.
    pub(super) fn begin_end(&self, by_itself: bool) {
        let now = self.shared.clock.now();
        self.shared.lock().begin_end(by_itself, now);
    }

    /// Ends an epoch: stops lease renewals, kills the process tree, then proves and persists its
    /// exit. The end is reported only after that.
    pub(super) async fn end_epoch(&mut self, epoch: Epoch, why: EndReason) -> Pause {
        warn!(member = %self.shared.member.name, %epoch, ?why, "ending the epoch");
        self.begin_end(why == EndReason::Hung);
        self.prove_end().await
    }

    pub(super) async fn disown(&mut self, epoch: Epoch) -> Result<(), Error> {
        self.record(|r| r.ended = r.ended.max(epoch)).await?;
        self.shared.update(|inner| {
            inner.life.claim = None;
            inner.past.crashed = false;
        });
        Ok(())
    }

    pub(super) async fn hand_over(&mut self, epoch: Epoch, target: &MemberName) -> Pause {
        let (news, shared, to) = (self.news.clone(), self.shared.clone(), target.clone());
        let asked: Asked = Arc::new(move || {
            let (member, node) = (&shared.member, &shared.options.node);
            let state = news.borrow().clusters.get(&member.cluster).cloned();
            matches!(
                state.map(|s| desired_on(&s, &member.name, node)),
                Some(Desired::Primary(duty)) if duty.epoch == epoch && duty.handover.as_ref() == Some(&to)
            )
        });
        if let Err(error) = self.await_proxies(epoch).await {
            return self.after(Err(error));
        }
        let work = self.bounded(
            "stopping PostgreSQL for the switchover",
            SLOW,
            self.shared.database.hand_over(target, &asked),
        );
        if let Err(error) = work.await {
            if *self.tree.borrow() == Tree::Running {
                // Nothing was stopped: the primary keeps running, and the operation times out.
                return self.after(Err(error));
            }
            warn!(%epoch, %error, "the ordered stop failed");
        }
        self.begin_end(false);
        self.prove_end().await
    }

    /// Shuts the member down cleanly and notifies the leader. Returns `true` when that is complete.
    pub(super) async fn stop(&mut self) -> bool {
        self.notice_end();
        let process = self.shared.lock().process.clone();
        match process {
            Process::Down => {
                // The reporter notifies the leader, which then need not wait for the lease to
                // expire.
                self.shared.news.notify_one();
                RT::sleep(FAREWELL).await;
                return true;
            }
            Process::Ending => match self.bring_down().await {
                Ok(()) => Pause::None,
                // The record can never be written on a read-only file system. Exiting without it is
                // as safe as a crash: the leader waits for the lease, and the next agent proves the
                // exit.
                Err(Error::Machine(error))
                    if self.failures >= STOP_ATTEMPTS && *self.tree.borrow() != Tree::Running =>
                {
                    warn!(member = %self.shared.member.name, %error, "PostgreSQL has exited; stopping without recording it");
                    return true;
                }
                Err(error) => self.after(Err(error)),
            },
            _ => self.retire().await,
        };
        false
    }

    /// Stops a standby for work that needs a stopped data directory.
    pub(super) async fn stop_server(&mut self) -> Result<(), Error> {
        if self.shared.lock().process == Process::Down {
            return Ok(());
        }
        self.begin_end(false);
        self.bounded("stopping the standby", SLOW, self.shared.database.stop()).await?;
        self.bring_down().await
    }
}
