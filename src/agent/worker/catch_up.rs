//! Fetches missing WAL during a failover from another standby that has stopped streaming (is
//! sealed): see `domain::catch_up`.

use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::protocol::catch_up::{self, CatchUp};
use quorate_domain::state::ClusterState;
use quorate_domain::state::alarm::NoticeCode;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::Lsn;
use tracing::{info, warn};

use super::{SHORT_OP_TIMEOUT, StepDelay, Worker};
use crate::driver::{Database, Error, ServerStatus};

/// Time without any WAL received or replayed after which a standby stops fetching missing WAL from
/// another standby during a failover.
const STALL_TIMEOUT: Duration = Duration::from_secs(4);
/// Time for which the standby stays sealed after it failed to fetch WAL from another member during
/// a failover, so that the leader can use its reported end of WAL.
const RETRY_BACKOFF: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Fetches missing WAL from another standby during a failover, if that is due. Whatever the
    /// outcome, the next step cuts this standby off from all WAL sources again (seals it).
    pub(super) async fn catch_up(&mut self, state: &ClusterState) -> Option<StepDelay> {
        let order = catch_up::current(state)?;
        let (promise, duty) = match &self.shared.lock().process {
            ProcessState::Sealed { promise, position: Some(own) } => {
                (*promise, catch_up::duty(state, own)?)
            }
            _ => return None,
        };
        if self.shared.clock.now() < self.catch_up_at {
            return None;
        }
        let (source, lsn) = (&order.source.member, order.source.lsn);
        info!(
            member = %self.shared.member.name, %source, %lsn,
            "fetching missing WAL from another standby"
        );
        self.shared.update(|inner| {
            inner.process = ProcessState::Sealed { promise, position: None };
            inner.postmaster.status = None;
        });
        let work = self.shared.database.follow(&duty, &state.spec);
        let outcome = match self
            .with_timeout("connecting to the source standby", SHORT_OP_TIMEOUT, work)
            .await
        {
            Ok(()) => self.await_replay(order).await,
            Err(Error::AbandonedRecord) => self.stop_server().await.map(|()| false),
            Err(error) => Err(error),
        };
        match outcome {
            Ok(false) => {}
            Ok(true) => {
                let text = format!(
                    "fetched WAL up to LSN {lsn} from {source}, in order to be promoted instead \
                     of it"
                );
                self.shared.notice(NoticeCode::CaughtUp, text);
            }
            Err(error) => {
                warn!(
                    member = %self.shared.member.name, %source, %error,
                    "could not fetch missing WAL from another standby"
                );
                self.catch_up_at = self.shared.clock.now().plus(RETRY_BACKOFF);
            }
        }
        Some(StepDelay::None)
    }

    /// Waits until the standby has replayed the missing WAL that it fetches from another standby
    /// during a failover. Returns `false` if that WAL should no longer be fetched.
    async fn await_replay(&self, order: &CatchUp) -> Result<bool, Error> {
        let (mut reached, mut moved_at) = ((Lsn(0), Lsn(0)), self.shared.clock.now());
        loop {
            let state = self.shared.state();
            if *self.stop.borrow() || state.as_deref().and_then(catch_up::current) != Some(order) {
                return Ok(false);
            }
            self.shared.wake_observer.notify_one();
            RT::sleep(POLL_INTERVAL).await;
            let (seen, now) =
                (self.shared.lock().postmaster.status.clone(), self.shared.clock.now());
            if let Some(ServerStatus::Standby { replay, flushed, .. }) = seen {
                if replay >= order.source.lsn {
                    return Ok(true);
                }
                if (replay, flushed) > reached {
                    (reached, moved_at) = ((replay, flushed), now);
                }
            }
            if now.since(moved_at) >= STALL_TIMEOUT {
                let what = format!("fetching missing WAL (stalled at LSN {})", reached.0);
                return Err(Error::TimedOut { what, seconds: STALL_TIMEOUT.as_secs() });
            }
        }
    }
}
