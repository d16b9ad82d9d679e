//! The steps of `hactl cluster follow`, `promote` and `demote`. Any number of these commands may run
//! at once, and each may stall or die between two steps.

use std::time::Duration;

use quorate_domain::member::data_identity::DurableLsn;
use quorate_domain::state::source::{Source, SourceConfig, SourceNote, SourceStage, SourceStep};
use quorate_types::Epoch;
use quorate_world::exec;
use quorate_world::pg::ShutdownMode;
use quorate_world::schedule::{CommandRun, OperatorAction};

use super::FaultInjector;
use crate::database::SourceManager;
use crate::operator::{OperatorOutcome, OperatorRequest};
use crate::world::cluster_name;

/// The value of `--max-pause`, in milliseconds.
const PAUSE_MS_MAX: u64 = 5000;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Limit of each wait, in polls.
const POLLS_MAX: u32 = 120;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Number of times that the first step of a cutover is tried.
const ATTEMPTS_MAX: u32 = 8;

/// The error says why the command has ended early.
type Result<T = ()> = std::result::Result<T, String>;

/// One run of `hactl`.
struct Command<'a> {
    injector: &'a FaultInjector,
    manager: &'a SourceManager,
    run: CommandRun,
}

impl FaultInjector {
    /// Makes the cluster follow its source. After the horizon, finishes any cutover that has left
    /// both sides without a primary, trying each direction in turn.
    pub(super) async fn attend_source(self, manager: SourceManager) {
        let command = Command { injector: &self, manager: &manager, run: CommandRun::default() };
        while command.status().is_err() {
            exec::sleep(RETRY_INTERVAL).await;
            _ = command.follow().await;
        }
        exec::sleep(Duration::from_nanos(self.horizon().saturating_sub(exec::now()))).await;
        let mut promotes = self.0.plan.seed.is_multiple_of(2);
        loop {
            exec::sleep(Duration::from_millis(PAUSE_MS_MAX)).await;
            let stage = command.status().map(|(source, _)| source.stage);
            if manager.is_demoted()
                && matches!(stage, Ok(SourceStage::Following | SourceStage::Released))
            {
                let result =
                    if promotes { command.promote(false).await } else { command.demote().await };
                self.0
                    .observer
                    .log_operation(self.0.plan.operations.len(), || format!("rerun: {result:?}"));
                promotes = !promotes;
            }
        }
    }

    pub(super) async fn act_on_source(&self, action: &OperatorAction) -> OperatorOutcome {
        let command = |manager, run| Command { injector: self, manager, run };
        let result = match (&self.0.source, action) {
            (Some(manager), &OperatorAction::Promote { run, waits_for_stop }) => {
                command(manager, run).promote(waits_for_stop).await
            }
            (Some(manager), &OperatorAction::Demote { run }) => {
                command(manager, run).demote().await
            }
            (Some(manager), &OperatorAction::StopSource { clean, fails_over, standby_lags }) => {
                let mode = if clean { ShutdownMode::Fast } else { ShutdownMode::Immediate };
                manager.stop_primary(mode, fails_over, standby_lags).await;
                Ok(())
            }
            _ => Err("the plan has no source".to_owned()),
        };
        match result {
            Ok(()) => OperatorOutcome::Accepted { text: "has taken its last step".to_owned() },
            Err(reason) => OperatorOutcome::Refused { reason },
        }
    }
}

async fn wait_for<T>(what: &str, check: impl Fn() -> Option<T>) -> Result<T> {
    for _ in 0..POLLS_MAX {
        if let Some(found) = check() {
            return Ok(found);
        }
        exec::sleep(POLL_INTERVAL).await;
    }
    Err(format!("timed out waiting for {what}"))
}

impl Command<'_> {
    /// Returns the committed source, with the stage in effect, and the cluster's epoch.
    fn status(&self) -> Result<(Source, Epoch)> {
        let newest = self.injector.0.observer.observed().newest.clone();
        let state = newest.state.cluster(&cluster_name()).ok_or("there is no cluster")?;
        let (source, stage) =
            state.attached_source().zip(state.source_stage()).ok_or("there is no source")?;
        Ok((Source { stage, ..source.clone() }, state.epoch))
    }

    /// Requests a step, and returns the round that it began.
    async fn send(&self, round: u64, step: SourceStep) -> Result<u64> {
        match self.injector.send_to_leader(OperatorRequest::ChangeSource { round, step }).await {
            OperatorOutcome::Accepted { .. } => Ok(round + 1),
            outcome => Err(format!("{outcome:?}")),
        }
    }

    /// Stalls or dies before a step.
    async fn before_step(&self, step: u64) -> Result {
        exec::sleep(Duration::from_millis(self.run.step_ms)).await;
        match self.run.dies_at_step == Some(step) {
            true => Err("hactl was killed".to_owned()),
            false => Ok(()),
        }
    }

    async fn follow(&self) -> Result<u64> {
        // This prefix gives a member the slot name that it has on other members.
        let slot_prefix = "quorate_".to_owned();
        let (addresses, user) = (self.manager.addresses(), "follower".to_owned());
        let config = SourceConfig { addresses, user, slot_prefix, ..SourceConfig::default() };
        let system_id = SourceManager::SYSTEM_ID;
        self.send(0, SourceStep::Configure { config, system_id, take_over: [].into(), life: 0 })
            .await
    }

    /// Returns the round of the hold, and the start time of the source's primary.
    async fn hold(&self, states_lsn: bool) -> Result<(u64, Option<i64>)> {
        let ((source, epoch), primary) = (self.status()?, self.manager.primary());
        let end =
            primary.as_ref().map(|s| DurableLsn { epoch: s.timeline.epoch(), lsn: s.flushed });
        if end.map_or(!self.manager.is_demoted(), |end| end.epoch != epoch) {
            return Err("the source has no primary on the cluster's timeline".to_owned());
        }
        let step = SourceStep::Hold { after: end.filter(|_| states_lsn), timeout_ms: PAUSE_MS_MAX };
        Ok((self.send(source.round, step).await?, primary.map(|status| status.started_us)))
    }

    async fn promote(&self, waits_for_stop: bool) -> Result {
        let mut held = self.hold(!waits_for_stop).await;
        for _ in 1..ATTEMPTS_MAX {
            if held.is_err() {
                exec::sleep(RETRY_INTERVAL).await;
                held = self.hold(!waits_for_stop).await;
            }
        }
        let (round, started_us) = held?;
        self.before_step(1).await?;
        if self.manager.primary().map(|status| status.started_us) != started_us {
            self.send(round, SourceStep::Abort { why: "it was canceled".to_owned() }).await?;
            return Err("the session on the source's primary was lost".to_owned());
        }
        self.manager.demote();
        if waits_for_stop {
            wait_for("the stop command", || self.manager.standbys()).await?;
        }
        self.before_step(2).await?;
        self.send(round, SourceStep::ConfirmFenced { stated_end: None }).await.map(drop)
    }

    /// Starts the demotion, unless it has begun.
    async fn begin_demotion(&self) -> Result {
        let (source, expect_epoch) = self.status()?;
        let standbys = self.manager.standbys().ok_or("the source is not a standby cluster")?;
        if standbys.iter().any(|status| status.timeline.epoch() < expect_epoch) {
            return Err("the source has not caught up".to_owned());
        }
        if !matches!(source.stage, SourceStage::Demoting { .. } | SourceStage::Released) {
            let step = SourceStep::Demote {
                expect_epoch,
                timeout_ms: PAUSE_MS_MAX,
                unconfirmed: false,
                protected: quorate_domain::state::source::UncopiedData {
                    unlogged_tables: true,
                    logical_slots: true,
                },
            };
            self.send(source.round, step).await?;
        }
        Ok(())
    }

    async fn demote(&self) -> Result {
        let mut begun = self.begin_demotion().await;
        for _ in 1..ATTEMPTS_MAX {
            if begun.is_err() {
                exec::sleep(RETRY_INTERVAL).await;
                begun = self.begin_demotion().await;
            }
        }
        begun?;
        self.before_step(1).await?;
        let round = wait_for("the release, and the source's replay", || {
            let (source, _) =
                self.status().ok().filter(|(s, _)| s.stage == SourceStage::Released)?;
            let standbys = self.manager.standbys()?;
            let ends =
                standbys.iter().map(|s| DurableLsn { epoch: s.timeline.epoch(), lsn: s.replay });
            let newest = ends.clone().chain(source.end.map(|end| end.at)).max();
            (ends.min() == newest).then_some(source.round)
        })
        .await?;
        let holder = format!("{:?} at {}", self.run, exec::now());
        let take = SourceStep::Note(SourceNote::TakePermit { holder: holder.clone() });
        let result = match self.send(round, take).await {
            Ok(_) => self.before_step(2).await.map(|()| self.manager.promote()),
            Err(refusal) => Err(refusal),
        };
        // If the command has died, this is the operator's `--revoke-permits`.
        let give_back = SourceStep::Note(SourceNote::ReturnPermit { holder });
        for _ in 0..ATTEMPTS_MAX {
            if self.send(round, give_back.clone()).await.is_ok() {
                break;
            }
            exec::sleep(RETRY_INTERVAL).await;
        }
        result
    }
}
