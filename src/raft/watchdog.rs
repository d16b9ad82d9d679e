//! A leader with a stuck disk gives up.
//!
//! Heartbeats need no disk, so a leader whose own log is not written any more would lead for ever
//! while it can neither vote nor restart safely. Once an append takes longer than an election
//! timeout, barriers and proposals are refused and the leadership is handed to the follower that
//! has the most; openraft stops heartbeats with it, so that an election follows in any case.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;
use openraft::async_runtime::WatchReceiver;
use openraft::{AsyncRuntime, Instant, RaftMetrics};
use quorate_host::watch;

use crate::append_monitor::AppendMonitor;
use crate::fitness;
use crate::role::{Role, own_leadership};
use crate::service::Core;
use crate::types::TypeConfig;

/// Times of the watchdog.
pub(super) struct Times {
    /// How often it looks while this node leads.
    pub(super) every: Duration,
    /// How long an append may take.
    pub(super) append_max: Duration,
    /// How long a vote may take. It needs a write, like an append.
    pub(super) vote_max: Duration,
}

/// Watches until the core ends. The disk counts as stalled while an append takes too long. Who does not lead only
/// has to say that its disk is slow.
pub(super) async fn watch<RT: AsyncRuntime>(
    core: Core<RT>,
    mut role: watch::Receiver<Role>,
    monitor: Arc<AppendMonitor<RT>>,
    fitness: fitness::Shared,
    times: Times,
) {
    let mut tried: Option<(RT::Instant, usize)> = None;
    let mut slow = false;
    loop {
        if role.borrow_and_update().is_leader {
            RT::sleep(times.every).await;
        } else {
            select(pin!(RT::sleep(times.append_max)), pin!(role.another())).await;
        }
        let now = RT::Instant::now();
        let took = monitor.last_append_latency();
        if took > times.vote_max / 2 && !slow {
            tracing::warn!(
                took_ms = took.as_millis(),
                vote_max_ms = times.vote_max.as_millis(),
                "the disk of the Raft store is slow: where a vote takes longer than it may, no \
                 controller is elected. Give node.data_dir a disk of its own, or raise \
                 raft.election_max_ms"
            );
        }
        slow = took > times.vote_max / 2;
        let stuck = monitor
            .append_in_flight_since()
            .is_some_and(|since| now.saturating_duration_since(since) > times.append_max);
        fitness.change(|f| f.disk_stalled = stuck);
        let candidates = {
            let metrics = core.metrics();
            let m = metrics.borrow_watched();
            if m.running_state.is_err() {
                return;
            }
            if !stuck || own_leadership(&m).is_none() {
                tried = None;
                continue;
            }
            successors(&m, now, times.append_max)
        };
        let due = match tried {
            None => Some(0),
            Some((at, n)) => {
                (now.saturating_duration_since(at) > 2 * times.append_max).then_some(n + 1)
            }
        };
        let Some(n) = due else { continue };
        let Some(target) = candidates.get(n % candidates.len().max(1)).copied() else { continue };
        tried = Some((now, n));
        tracing::warn!(
            target,
            "the own log has not been written for longer than an election timeout: giving the \
             leadership of the control plane up"
        );
        // A core that is stuck itself sends no heartbeats, and needs no push.
        let _ = RT::timeout(times.every, core.trigger().transfer_leader(target)).await;
    }
}

/// The other voters of a leader, those first that could lead best. One that has not answered within
/// `heard_max` comes last, whatever it has.
pub(super) fn successors<RT: AsyncRuntime>(
    m: &RaftMetrics<TypeConfig<RT>>,
    now: RT::Instant,
    heard_max: Duration,
) -> Vec<u64> {
    let voters: BTreeSet<u64> = m.membership_config.voter_ids().collect();
    let mut others: Vec<_> = m.replication.iter().flatten().collect();
    others.retain(|(id, _)| **id != m.id && voters.contains(id));
    let heard = |id: &u64| {
        let at = m.heartbeat.as_ref().and_then(|heard| heard.get(id)?.as_deref().copied());
        at.is_some_and(|at| now.saturating_duration_since(at) <= heard_max)
    };
    others.sort_by_key(|(id, matched)| std::cmp::Reverse((heard(id), **matched)));
    others.iter().map(|(id, _)| **id).collect()
}
