//! Keeps commits from waiting for the replay of a standby that they depend on.
//!
//! A standby starts its WAL receiver only once it has replayed all local WAL. After a lost
//! connection that is its backlog, and after a restart everything since its last restartpoint.

use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::member::desired::StandbyDuty;
use quorate_domain::member::logical_slots::SLOT_RESTART;
use quorate_domain::member::readiness::AUTOMATIC_RESTART;
use quorate_domain::member::replay::{ReplayActivity, ReplayCause};
use quorate_domain::plan::{StandbyNeed, commits_wait_for};
use quorate_domain::state::ClusterState;
use quorate_domain::state::alarm::NoticeCode;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::observation::REPORT_TTL;
use quorate_domain::status::view::MemberPresence;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::{BootTime, MemberName, millis};
use tracing::{debug, info, warn};

use super::{SHORT_OP_TIMEOUT, StepDelay, TICK_INTERVAL, Worker};
use crate::driver::{Database, Error, RedoDistance, ServerStatus};
use crate::state_poll::AgentSnapshot;

/// Amount of WAL that a restart may replay again, in about a second. The primary aims at half of it.
const REDO_BYTES_MAX: u64 = 64 << 20;
/// Time after which a standby restarts anyway, unless half of the operation's deadline is less.
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(300);

/// The checkpoints before the restart of one standby.
pub(super) struct RestartPreparation {
    operation: u64,
    standby: MemberName,
    started: BootTime,
    /// On the standby: the distance just after its latest restartpoint.
    latest: Option<RedoDistance>,
}

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Stops this standby for a requested restart, once that keeps commits waiting only briefly.
    pub(super) async fn stop_for_restart(
        &mut self,
        state: &ClusterState,
        snapshot: &AgentSnapshot,
    ) -> StepDelay {
        let name = self.shared.member.name.clone();
        // An earlier release writes no checkpoint as the primary.
        if snapshot.level >= FeatureLevel::FOURTH
            && self.is_streaming()
            && self.prepares_restart(&name, state, snapshot)
        {
            match self.run_restartpoint().await {
                Ok(true) => {}
                Ok(false) => {
                    _ = self.run_maintenance(state, snapshot).await;
                    return StepDelay::For(TICK_INTERVAL);
                }
                Err(_) if self.is_superseded() => return StepDelay::None,
                // This failure may be the reason for the restart.
                Err(error) => warn!(%error, "could not run a restartpoint; restarting anyway"),
            }
        }
        let text = match state.jobs.get(&name).map(|job| job.by.as_str()) {
            Some(AUTOMATIC_RESTART) => "restarting to load the installed PostgreSQL binaries",
            Some(SLOT_RESTART) => "restarting to load copies of logical replication slots",
            _ => "restarting PostgreSQL at the operator's request",
        };
        self.shared.notice(NoticeCode::Restarted, text);
        let outcome = self.stop_server().await;
        self.handle_outcome(outcome)
    }

    /// Returns whether little would be replayed again, or further restartpoints gain too little.
    async fn run_restartpoint(&mut self) -> Result<bool, Error> {
        let database = self.shared.database.clone();
        let work = async {
            if database.redo_distance().await?.bytes > REDO_BYTES_MAX {
                // The restart would end whatever keeps replay from the primary's checkpoint.
                database.unblock_replay().await?;
                if database.prepare_shutdown().await?.is_some() {
                    return Ok(None);
                }
            }
            database.redo_distance().await.map(Some)
        };
        let distance = self.interruptible("running a restartpoint", SHORT_OP_TIMEOUT, work).await?;
        let (Some(now), Some(preparation)) = (distance, &mut self.running.restart_preparation)
        else {
            return Ok(false);
        };
        let is_new = preparation.latest.is_none_or(|latest| latest.redo != now.redo);
        let previous = is_new.then(|| preparation.latest.replace(now)).flatten();
        Ok(now.bytes <= REDO_BYTES_MAX || previous.is_some_and(|old| now.bytes > old.bytes / 4 * 3))
    }

    /// Has this primary write checkpoints while an essential standby waits for one to restart.
    pub(super) async fn checkpoint_for_standby(
        &mut self,
        state: &ClusterState,
        snapshot: &AgentSnapshot,
    ) {
        if !state.members.keys().any(|name| self.prepares_restart(name, state, snapshot)) {
            return;
        }
        let database = self.shared.database.clone();
        let work = async {
            if database.redo_distance().await?.bytes > REDO_BYTES_MAX / 2 {
                database.prepare_shutdown().await?;
            }
            Ok(())
        };
        if let Err(error) = self.interruptible("writing a checkpoint", SHORT_OP_TIMEOUT, work).await
        {
            debug!(%error, "could not write a checkpoint for the restart of a standby");
        }
    }

    /// Whether `standby` is to restart, is essential, and may still wait for checkpoints.
    fn prepares_restart(
        &mut self,
        standby: &MemberName,
        state: &ClusterState,
        snapshot: &AgentSnapshot,
    ) -> bool {
        let operation = state.jobs.get(standby).or(state.operation.as_ref());
        let Some(op) = state.guard_to_restart(standby).and(operation) else { return false };
        if self.peer(standby, snapshot).is_some_and(|peer| peer.has_restarted)
            || StandbyNeed::of(state, standby, |other| self.peer_streams(other, snapshot))
                != StandbyNeed::Essential
        {
            return false;
        }
        let (now, current) = (self.shared.clock.now(), &mut self.running.restart_preparation);
        current.take_if(|old| old.operation != op.id || old.standby != *standby);
        let preparation = current.get_or_insert_with(|| {
            info!(%standby, "commits depend on this standby; preparing for its restart");
            RestartPreparation {
                operation: op.id,
                standby: standby.clone(),
                started: now,
                latest: None,
            }
        });
        let timeout = PREPARATION_TIMEOUT.min(Duration::from_millis(op.deadline_ms() / 2));
        now.since(preparation.started) < timeout
    }

    /// Terminates the queries that keep this standby from reconnecting, if commits wait for that.
    pub(super) async fn unblock_reconnection(
        &mut self,
        duty: &StandbyDuty,
        state: &ClusterState,
        snapshot: &AgentSnapshot,
    ) {
        let (database, member) = (self.shared.database.clone(), self.shared.member.name.clone());
        let is_blocked = !self.is_streaming()
            && matches!(
                database.server().replay,
                ReplayActivity::Replaying(ReplayCause::Query { .. })
            );
        if !is_blocked
            || !commits_wait_for(state, &member, |other| self.peer_streams(other, snapshot))
        {
            return;
        }
        let work = async {
            // While the primary is unreachable, the queries may as well continue.
            database.primary_lsn(duty).await?;
            database.unblock_replay().await
        };
        match self.interruptible("unblocking replay", SHORT_OP_TIMEOUT, work).await {
            Ok(()) => warn!(
                %member,
                "terminated the open transactions, because one of them kept this standby from \
                 reconnecting while commits waited for it"
            ),
            Err(error) => debug!(%error, "could not unblock replay"),
        }
    }

    fn is_streaming(&self) -> bool {
        let status = &self.shared.lock().postmaster.status;
        matches!(status, Some(ServerStatus::Standby { streaming: Some(_), .. }))
    }

    fn peer<'a>(
        &self,
        name: &MemberName,
        snapshot: &'a AgentSnapshot,
    ) -> Option<&'a MemberPresence> {
        snapshot.presence.get(&self.shared.member.cluster)?.get(name)
    }

    fn peer_streams(&self, name: &MemberName, snapshot: &AgentSnapshot) -> bool {
        self.peer(name, snapshot)
            .is_some_and(|peer| peer.received.is_some() && peer.silent_ms <= millis(REPORT_TTL))
    }
}
