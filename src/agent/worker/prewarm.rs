//! Holds a switchover while its target warms its cache. The primary keeps serving clients.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::state::ClusterState;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_host::watch;
use quorate_types::disk_space::SpaceLevel;
use quorate_types::{BootTime, MemberName};

use super::Worker;
use crate::driver::{Database, PendingShutdown, PrewarmJob, StillRequested};

/// Minimum duration of the wait. Proxies resume their clients when they learn of it, and the primary
/// must not stop on a drain that they reported before.
const WAIT_MIN: Duration = Duration::from_secs(1);

/// A primary's wait for the target's cache during one operation.
pub(super) struct PrewarmWait {
    operation: u64,
    started: BootTime,
    /// `None` if nothing was started.
    has_ended: Option<watch::Receiver<bool>>,
}

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Starts the warming once per operation, and describes it until it has ended.
    pub(super) async fn pending_prewarm(
        &mut self,
        state: &ClusterState,
    ) -> Option<PendingShutdown> {
        let operation = state.operation.as_ref()?;
        let target = operation.kind.handover_target();
        let target = target.filter(|target| **target != self.shared.member.name)?;
        if self.running.prewarm.as_ref().is_none_or(|wait| wait.operation != operation.id) {
            let has_ended = match self.prewarm_job(state, operation.id, target) {
                Some(job) => self.shared.database.start_prewarm(job).await,
                None => None,
            };
            let started = self.shared.clock.now();
            self.running.prewarm =
                Some(PrewarmWait { operation: operation.id, started, has_ended });
        }
        let wait = self.running.prewarm.as_ref()?;
        let has_ended = *wait.has_ended.as_ref()?.borrow();
        let waited = self.shared.clock.now().since(wait.started);
        let limit = Duration::from_millis(state.spec.prewarm_ms);
        let is_pending = waited < WAIT_MIN || (waited < limit && !has_ended);
        is_pending.then(|| PendingShutdown {
            // Proxies of older versions resume their clients on these first words.
            description: format!(
                "before PostgreSQL is stopped a checkpoint is written, once {target} has warmed \
                 its cache (up to prewarm_ms); clients are still being served"
            ),
            is_progressing: true,
        })
    }

    fn prewarm_job(
        &self,
        state: &ClusterState,
        operation: u64,
        target: &MemberName,
    ) -> Option<PrewarmJob> {
        let (snapshots, shared, to) = (self.snapshots.clone(), self.shared.clone(), target.clone());
        let still_requested: StillRequested = Arc::new(move || {
            let (snapshot, cluster) = (snapshots.borrow().clone(), &shared.member.cluster);
            let is_running = snapshot.clusters.get(cluster).is_some_and(|state| {
                state.active_primary() == Some(&shared.member.name)
                    && state.operation.as_ref().is_some_and(|running| running.id == operation)
            });
            let members = || snapshot.presence.get(cluster).into_iter().flatten();
            // A primary whose replication is blocked is not replaced during an operation.
            let is_cut_off = members()
                .any(|(name, member)| *name == to && member.heard && member.received.is_none());
            let own = shared.lock();
            // The shutdown of any member's node waits for the switchover.
            let is_urgent = own.handover.is_some()
                || members().any(|(_, member)| member.shutting_down)
                || own.postmaster.service.barred
                || own.disks.level() == SpaceLevel::Critical;
            is_running && !is_cut_off && !is_urgent
        });
        let timeout = Duration::from_millis(state.spec.prewarm_ms);
        let address = state.members.get(target)?.agent_address.clone()?;
        (!timeout.is_zero() && still_requested()).then(|| PrewarmJob {
            target: target.clone(),
            address,
            timeout,
            still_requested,
        })
    }
}
