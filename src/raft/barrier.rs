//! Linearizable read barriers (Raft ReadIndex), batched across callers.
//!
//! A barrier proves that this node was leader after the barrier began: it sends a heartbeat to all
//! members, and a majority acknowledges it. A caller that arrives while a barrier is in flight must
//! not use it, because it began before the call, and so joins the next one. At most one barrier
//! runs and one collects callers, however many there are.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::BoxFuture;
use openraft::async_runtime::{Oneshot, OneshotSender, WatchReceiver};
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::{AsyncRuntime, LinearizerOption};
use quorate_domain::mutant::{Mutant, without};
use quorate_host::runtime::yield_now;
use quorate_host::watch;
use quorate_types::lock::MutexExt;

use crate::error::{BarrierError, FatalReason, LeaderInfo};
use crate::health::slow_peers::Acknowledgements;
use crate::role::{fatal_reason, leader_term};
use crate::storage::state_machine::AppliedState;
use crate::transport::service::RaftCore;

type Outcome = Result<Arc<AppliedState>, BarrierError>;
type Waiter<RT> = <<RT as AsyncRuntime>::Oneshot as Oneshot>::Sender<Outcome>;
type BarrierFn = Box<dyn Fn() -> BoxFuture<'static, Outcome> + Send + Sync>;

struct BarrierQueue<RT: AsyncRuntime> {
    waiting: Vec<Waiter<RT>>,
    running: bool,
}

/// Batches the read barriers of one node.
pub(super) struct ReadBarriers<RT: AsyncRuntime> {
    /// Function that runs one Raft read barrier (ReadIndex).
    run: BarrierFn,
    /// Timeout for one Raft read barrier (ReadIndex).
    timeout: Duration,
    queue: Mutex<BarrierQueue<RT>>,
}

impl<RT: AsyncRuntime> ReadBarriers<RT> {
    /// Creates a batcher that calls `run` for each barrier, with the given timeout.
    fn with_runner(run: BarrierFn, timeout: Duration) -> Arc<Self> {
        let queue = Mutex::new(BarrierQueue { waiting: Vec::new(), running: false });
        Arc::new(Self { run, timeout, queue })
    }

    /// Creates a batcher for the read barriers of `core`.
    pub(super) fn new(
        core: RaftCore<RT>,
        applied: watch::Receiver<Arc<AppliedState>>,
        acknowledgements: Acknowledgements,
        timeout: Duration,
    ) -> Arc<Self> {
        let run = move || -> BoxFuture<'static, Outcome> {
            Box::pin(read_index(core.clone(), applied.clone(), acknowledgements.clone(), timeout))
        };
        Self::with_runner(Box::new(run), timeout)
    }

    fn lock(&self) -> MutexGuard<'_, BarrierQueue<RT>> {
        self.queue.lock_unpoisoned()
    }

    /// Waits for a barrier that begins after this call.
    pub(super) async fn pass(self: &Arc<Self>) -> Outcome {
        let (tx, rx) = <RT::Oneshot as Oneshot>::channel();
        let start = {
            let mut queue = self.lock();
            queue.waiting.push(tx);
            !std::mem::replace(&mut queue.running, true)
        };
        if start {
            // Dropping the handle detaches the task.
            drop(RT::spawn(self.clone().run_all()));
        }
        rx.await.unwrap_or(Err(BarrierError::Fatal(FatalReason::Stopped)))
    }

    async fn run_all(self: Arc<Self>) {
        // Callers that were woken together with the first would otherwise need a second barrier.
        yield_now().await;
        loop {
            let mut waiters = {
                let mut queue = self.lock();
                if queue.waiting.is_empty() {
                    queue.running = false;
                    return;
                }
                std::mem::take(&mut queue.waiting)
            };
            let run = RT::timeout(self.timeout, (self.run)());
            let outcome = run.await.unwrap_or(Err(BarrierError::NoQuorum));
            if without(Mutant::BarrierShared) {
                waiters.append(&mut self.lock().waiting);
            }
            for waiter in waiters {
                // The caller may have timed out.
                let _ = waiter.send(outcome.clone());
            }
        }
    }
}

/// Runs one barrier: returns the state at a read index that a majority confirms now.
async fn read_index<RT: AsyncRuntime>(
    core: RaftCore<RT>,
    mut applied: watch::Receiver<Arc<AppliedState>>,
    acknowledgements: Acknowledgements,
    timeout: Duration,
) -> Outcome {
    let started = acknowledgements.mark();
    // Accept only fresh acknowledgments, never a clock-based lease.
    let options = LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(timeout);
    let read_log_id = match core.get_read_log_id(options).await {
        Ok((read_log_id, _)) => read_log_id,
        Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => {
            let leader = to.leader_id.zip(to.leader_node);
            let leader = leader.map(|(id, peer)| LeaderInfo { id, peer });
            return Err(BarrierError::NotLeader { leader });
        }
        Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
            return Err(BarrierError::NoQuorum);
        }
        Err(RaftError::Fatal(e)) => return Err(BarrierError::Fatal(fatal_reason(&e))),
    };
    if acknowledgements.substituted_since(started) && !without(Mutant::LateReplyConfirms) {
        // openraft may have counted the reply to a heartbeat from before this barrier.
        let (own, configs) = {
            let metrics = core.metrics();
            let m = metrics.borrow_watched();
            (m.id, m.membership_config.membership().get_joint_config().clone())
        };
        let leader = (own, read_log_id.committed_leader_id().term);
        acknowledgements.majority_after(started, leader, &configs).await;
    }
    let index = read_log_id.index();
    let applied = applied
        .wait_for(|a| a.index >= index)
        .await
        .map_err(|_| BarrierError::Fatal(FatalReason::Stopped))?;
    // The read index is at or after the first entry of this node's term, which is therefore
    // committed. If the leadership has ended meanwhile, that entry may be another leader's.
    let own = leader_term(&core.metrics().borrow_watched());
    if own != Some(read_log_id.committed_leader_id().term) {
        return Err(BarrierError::NotLeader { leader: None });
    }
    Ok(applied)
}

#[cfg(test)]
mod tests {
    use futures_util::future::try_join_all;
    use quorate_host::boot_runtime::BootRuntime;

    use super::*;

    #[test]
    fn callers_that_are_ready_together_share_one_barrier() {
        BootRuntime::new(1).block_on(async {
            let started = watch::Sender::new(0);
            let run = move || -> BoxFuture<'static, Outcome> {
                started.send_replace(started.get() + 1);
                let applied = AppliedState { index: started.get(), ..AppliedState::default() };
                Box::pin(async move { Ok(Arc::new(applied)) })
            };
            let barriers =
                ReadBarriers::<BootRuntime>::with_runner(Box::new(run), Duration::from_secs(60));
            let call = move |_| {
                let barriers = barriers.clone();
                BootRuntime::spawn(async move { barriers.pass().await.unwrap().index })
            };
            // Spawned by the only worker, so that none of them starts before all are ready.
            let calls = BootRuntime::spawn(async move { try_join_all((0..10).map(call)).await });
            assert_eq!(calls.await.unwrap().unwrap(), [1; 10]);
        });
    }

    /// A caller that arrives during a barrier is served by the next one, together with all others
    /// that arrived meanwhile.
    #[test]
    fn a_late_caller_joins_the_next_barrier() {
        BootRuntime::new(2).block_on(async {
            let started = watch::channel::<u64>(0);
            let allowed = watch::channel::<u64>(0);
            let (started_tx, mut started) = (Arc::new(started.0), started.1);
            let (allow, allowed) = allowed;
            let run = move || -> BoxFuture<'static, Outcome> {
                let number = started_tx.get() + 1;
                started_tx.send_replace(number);
                let mut allowed = allowed.clone();
                Box::pin(async move {
                    allowed.wait_for(|upto| *upto >= number).await.unwrap();
                    Ok(Arc::new(AppliedState { index: number, ..AppliedState::default() }))
                })
            };
            let barriers =
                ReadBarriers::<BootRuntime>::with_runner(Box::new(run), Duration::from_secs(60));
            let call = |n: u64| {
                let barriers = barriers.clone();
                BootRuntime::spawn(async move { (n, barriers.pass().await.unwrap().index) })
            };
            let first = call(1);
            started.wait_for(|n| *n == 1).await.unwrap();
            let late: Vec<_> = (2..=4).map(call).collect();
            // They are queued, and no second barrier has started.
            while barriers.lock().waiting.len() < 3 {
                BootRuntime::sleep(Duration::from_millis(1)).await;
            }
            assert_eq!(started.get(), 1);
            allow.send_replace(1);
            assert_eq!(first.await.unwrap(), (1, 1));
            started.wait_for(|n| *n == 2).await.unwrap();
            allow.send_replace(2);
            for (n, late) in (2..).zip(late) {
                assert_eq!(late.await.unwrap(), (n, 2));
            }
            assert_eq!(started.get(), 2);
        });
    }
}
