//! Disk watchdog: a leader with a stalled disk steps down.
//!
//! Heartbeats need no disk, so a leader that can no longer write its log would lead forever,
//! although it can neither vote nor restart safely. Once an append takes longer than an election
//! timeout, barriers and proposals are rejected and the leadership is transferred to the most
//! up-to-date follower. openraft then stops heartbeats, so an election follows in any case.
//! If the other disks are slow too, that waits until the disk counts as hung.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;
use openraft::async_runtime::WatchReceiver;
use openraft::{AsyncRuntime, Instant, RaftMetrics};
use quorate_host::watch;

use crate::health::append_monitor::AppendMonitor;
use crate::health::disk_probe::can_elect;
use crate::health::fitness;
use crate::health::slow_disks::{HUNG_SYNC, SyncLatencies};
use crate::role::{Role, leader_term};
use crate::transport::service::RaftCore;
use crate::types::TypeConfig;

pub(crate) struct WatchdogTiming {
    /// Interval between checks for a stalled disk while an append is in flight.
    pub(crate) poll_interval: Duration,
    /// The disk counts as stalled when an append to the Raft log takes longer than this.
    pub(crate) append_timeout: Duration,
    /// Time limit for a vote, which needs a disk write like an append.
    pub(crate) vote_timeout: Duration,
}

/// Marks the disk as stalled while an append is overdue, until the core terminates. A follower only
/// reports its slow disk.
pub(crate) async fn monitor_appends<RT: AsyncRuntime>(
    core: RaftCore<RT>,
    mut role: watch::Receiver<Role>,
    monitor: Arc<AppendMonitor<RT>>,
    syncs: SyncLatencies,
    fitness: fitness::SharedFitness,
    timing: WatchdogTiming,
) {
    let mut last_attempt: Option<(RT::Instant, usize)> = None;
    let mut slow = false;
    let mut writes = monitor.writes();
    loop {
        if monitor.append_in_flight_since().is_none() && !fitness.get().disk_stalled {
            select(pin!(writes.changed_or_pending()), pin!(role.changed_or_pending())).await;
        }
        RT::sleep(timing.poll_interval).await;
        let now = RT::Instant::now();
        let latency = monitor.last_append_latency();
        if latency > timing.vote_timeout / 2 && !slow {
            tracing::warn!(
                took_ms = latency.as_millis(),
                vote_max_ms = timing.vote_timeout.as_millis(),
                "the Raft store's disk is slow, which delays elections and failovers. Hint: put \
                 node.data_dir on a dedicated disk"
            );
        }
        slow = latency > timing.vote_timeout / 2;
        let waited = monitor.append_in_flight_since().map(|at| now.saturating_duration_since(at));
        let stalled = waited.is_some_and(|waited| {
            waited > timing.append_timeout
                && (waited > HUNG_SYNC
                    || fitness.get().disk_stalled
                    || !is_needed_as_leader(&core.metrics().borrow_watched(), &syncs, &timing))
        });
        fitness.update(|f| f.disk_stalled = stalled);
        let candidates = {
            let metrics = core.metrics();
            let m = metrics.borrow_watched();
            if m.running_state.is_err() {
                return;
            }
            if !stalled || leader_term(&m).is_none() {
                last_attempt = None;
                continue;
            }
            successors(&m, now, timing.append_timeout)
        };
        let due = match last_attempt {
            None => Some(0),
            Some((at, n)) => {
                (now.saturating_duration_since(at) > 2 * timing.append_timeout).then_some(n + 1)
            }
        };
        let Some(n) = due else { continue };
        let Some(target) = candidates.get(n % candidates.len().max(1)).copied() else { continue };
        last_attempt = Some((now, n));
        tracing::warn!(
            target,
            "a write to the local Raft log is taking longer than the election timeout; \
             transferring Raft leadership"
        );
        // A core that is itself blocked sends no heartbeats, so it needs no transfer.
        let _ = RT::timeout(timing.poll_interval, core.trigger().transfer_leader(target)).await;
    }
}

/// Whether this node leads, and the controllers with fast disks could not elect a successor.
fn is_needed_as_leader<RT: AsyncRuntime>(
    m: &RaftMetrics<TypeConfig<RT>>,
    syncs: &SyncLatencies,
    timing: &WatchdogTiming,
) -> bool {
    let is_fast = |id: &u64| {
        *id != m.id
            && syncs.of(*id) <= timing.vote_timeout
            && is_responsive(m, *id, RT::Instant::now(), timing.append_timeout)
    };
    let fast = m.membership_config.voter_ids().filter(is_fast).collect();
    leader_term(m).is_some()
        && !can_elect(m.membership_config.membership().get_joint_config(), &fast)
}

fn is_responsive<RT: AsyncRuntime>(
    m: &RaftMetrics<TypeConfig<RT>>,
    id: u64,
    now: RT::Instant,
    timeout: Duration,
) -> bool {
    let at = m.heartbeat.as_ref().and_then(|all| all.get(&id)?.as_deref().copied());
    at.is_some_and(|at| now.saturating_duration_since(at) <= timeout)
}

/// Returns the leader's other voters, best successor first. Voters that have not responded within
/// `contact_timeout` come last, regardless of their log.
pub(crate) fn successors<RT: AsyncRuntime>(
    m: &RaftMetrics<TypeConfig<RT>>,
    now: RT::Instant,
    contact_timeout: Duration,
) -> Vec<u64> {
    let voters: BTreeSet<u64> = m.membership_config.voter_ids().collect();
    let mut others: Vec<_> = m.replication.iter().flatten().collect();
    others.retain(|(id, _)| **id != m.id && voters.contains(id));
    let responsive = |id: &u64| is_responsive(m, *id, now, contact_timeout);
    others.sort_by_key(|(id, matched)| std::cmp::Reverse((responsive(id), **matched)));
    others.iter().map(|(id, _)| **id).collect()
}
