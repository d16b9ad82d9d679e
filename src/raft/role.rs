//! This node's Raft [`Role`], and the task that derives it from openraft's metrics.

use std::pin::pin;
use std::sync::Arc;

use futures_util::future::{Either, select};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use openraft::{AsyncRuntime, RaftMetrics};
use quorate_host::clock::Clock;
use quorate_host::watch;
use quorate_types::BootTime;

use crate::addresses::AddressBook;
use crate::error::{FatalReason, LeaderInfo};
use crate::generation::GenerationTracker;
use crate::transport::service::RaftCore;
use crate::types::TypeConfig;

/// This node's view of its role in the Raft group. A partitioned leader does not know that it was
/// deposed: only a read barrier proves leadership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Role {
    /// The leader known to this node, possibly itself.
    pub leader: Option<LeaderInfo>,
    pub is_leader: bool,
    /// This node is the leader and has applied an entry of its own term, so its applied state
    /// includes everything that earlier leaders acknowledged.
    pub established: bool,
    /// The current Raft term. It must not be used as a fencing token for PostgreSQL primaries.
    pub term: u64,
    /// When this node noticed that it gained or lost leadership. Never earlier than the election
    /// itself.
    pub since: BootTime,
    /// Why the Raft core terminated, if it has.
    pub ended: Option<FatalReason>,
}

pub(super) fn fatal_reason<RT: AsyncRuntime>(e: &Fatal<TypeConfig<RT>>) -> FatalReason {
    match e {
        Fatal::StorageError(e) => FatalReason::Store(e.to_string()),
        Fatal::Panicked => FatalReason::Panicked,
        Fatal::Stopped => FatalReason::Stopped,
    }
}

/// Returns the role at startup.
pub(super) fn initial(now: BootTime) -> Role {
    let (leader, is_leader, established) = (None, false, false);
    Role { leader, is_leader, established, term: 0, since: now, ended: None }
}

/// Returns the term if the metrics show this node as the leader.
pub(super) fn leader_term<RT: AsyncRuntime>(m: &RaftMetrics<TypeConfig<RT>>) -> Option<u64> {
    (m.running_state.is_ok() && m.state.is_leader()).then_some(m.vote.leader_id.term)
}

/// Waits until this node is the leader or its core has terminated. Lets leader-only monitors stay
/// idle until then.
pub(super) async fn wait_until_leader(
    role: &mut watch::Receiver<Role>,
) -> Result<(), watch::Closed> {
    role.wait_for(|role| role.is_leader || role.ended.is_some()).await.map(drop)
}

fn role_from_metrics<RT: AsyncRuntime>(
    m: &RaftMetrics<TypeConfig<RT>>,
    addresses: &AddressBook,
    since: BootTime,
) -> Role {
    let own = leader_term(m);
    let leader_id = m.current_leader.filter(|id| own.is_some() || *id != m.id);
    let peer = |id: &u64| {
        let stored = m.membership_config.membership().get_node(id);
        Some(addresses.resolve(*id, stored.or(addresses.configured().get(id))?))
    };
    Role {
        leader: leader_id.and_then(|id| Some(LeaderInfo { id, peer: peer(&id)? })),
        is_leader: own.is_some(),
        established: m.last_applied.is_some_and(|id| Some(id.leader_id.term) == own),
        term: m.current_term,
        since,
        ended: m.running_state.as_ref().err().map(fatal_reason),
    }
}

/// Publishes this node's Raft role from openraft's metrics, until the Raft core terminates or
/// `hangs` is set.
pub(super) async fn publish_role<RT: AsyncRuntime>(
    core: RaftCore<RT>,
    addresses: AddressBook,
    clock: Arc<dyn Clock>,
    publish: watch::Sender<Role>,
    standing: GenerationTracker,
    mut hangs: watch::Receiver<bool>,
) {
    let mut metrics = core.metrics();
    drop(core);
    let mut leadership = None;
    let mut since = clock.now();
    loop {
        let role = {
            let m = metrics.borrow_and_update();
            if leader_term(&m) != leadership {
                leadership = leader_term(&m);
                since = clock.now();
            }
            role_from_metrics(&m, &addresses, since)
        };
        if role.ended.is_some() && standing.superseded().is_some() {
            // Published below, with the reason.
            break;
        }
        if publish.get() != role {
            publish.send_replace(role);
        }
        let hung = pin!(async {
            // The liveness task drops its sender when the core terminates, which the metrics
            // report.
            if hangs.wait_for(|hangs| *hangs).await.is_err() {
                std::future::pending::<()>().await;
            }
        });
        match select(pin!(metrics.changed()), hung).await {
            Either::Left((Ok(()), _)) => {}
            Either::Left((Err(_), _)) => break,
            Either::Right(_) => {
                let mut last = publish.get();
                last.ended = Some(FatalReason::Unresponsive);
                publish.send_replace(last);
                break;
            }
        }
    }
    let mut last = publish.get();
    if let Some(by) = standing.superseded() {
        last.ended = Some(FatalReason::Superseded { own: standing.own(), by });
    }
    if last.ended.is_none() {
        // The core disappeared without reporting an error.
        last.ended = Some(FatalReason::Panicked);
    }
    if last.is_leader {
        last.since = clock.now();
    }
    (last.leader, last.is_leader, last.established) = (None, false, false);
    publish.send_replace(last);
}

#[cfg(test)]
mod tests {
    use openraft::ServerState;
    use quorate_host::boot_runtime::BootRuntime;

    use super::*;
    use crate::types::{Vote, log_id};

    /// Status requests read the applied state of an established leader without a read barrier.
    #[test]
    fn leader_is_established_only_after_applying_an_entry_of_its_term() {
        let mut metrics = RaftMetrics::<TypeConfig<BootRuntime>>::new_initial(1);
        metrics.state = ServerState::Leader;
        metrics.vote = Vote::new_committed(3, 1);
        metrics.local_committed = Some(log_id(3, 9));
        for (applied, established) in
            [(None, false), (Some(log_id(2, 7)), false), (Some(log_id(3, 9)), true)]
        {
            metrics.last_applied = applied;
            let addresses = AddressBook::new(1, std::collections::BTreeMap::new());
            let role = role_from_metrics(&metrics, &addresses, BootTime::default());
            assert!(role.is_leader);
            assert_eq!(role.established, established, "applied: {applied:?}");
        }
    }
}
