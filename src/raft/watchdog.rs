//! Disk watchdog: a leader with a stalled disk steps down.
//!
//! Heartbeats need no disk, so a leader that can no longer write its log would lead forever,
//! although it can neither vote nor restart safely. Once an append takes longer than an election
//! timeout, barriers and proposals are rejected and the leadership is transferred to the most
//! up-to-date follower. openraft then stops heartbeats, so an election follows in any case.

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

pub(super) struct Times {
    /// Check interval while this node is the leader.
    pub(super) every: Duration,
    /// An append that takes longer counts as stalled.
    pub(super) append_max: Duration,
    /// Time limit for a vote, which needs a disk write like an append.
    pub(super) vote_max: Duration,
}

/// Marks the disk as stalled while an append is overdue, until the core terminates. A follower only
/// reports its slow disk.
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
        // A core that is itself blocked sends no heartbeats, so it needs no transfer.
        let _ = RT::timeout(times.every, core.trigger().transfer_leader(target)).await;
    }
}

/// Returns the leader's other voters, best successor first. Voters that have not responded within
/// `heard_max` come last, regardless of their log.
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
