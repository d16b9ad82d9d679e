//! Records the members' flush LSNs in Raft, so that they outlive this leader.
//!
//! Many clusters share one entry, and the entries are paced, so the load on Raft is bounded however
//! many clusters are busy. `quorate_domain::protocol::flushed` decides what is recorded.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_domain::ControlState;
use quorate_domain::protocol::flushed::FlushRecord;
use quorate_domain::state::command::{Change, Command};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime as _;
use quorate_types::{BootTime, ClusterName};
use tracing::{debug, warn};

use crate::{Consensus, LeaderMemory};

const ROUND_INTERVAL: Duration = Duration::from_secs(1);
const CLUSTERS_PER_ENTRY: usize = 100;
/// Minimum time between two entries, and its minimum ratio to the time that a commit takes. Lease
/// renewals wait while a controller syncs an entry.
const ENTRY_INTERVAL: Duration = Duration::from_millis(100);
const PAUSE_FACTOR: u32 = 4;
/// Latency of the leader's disk above which nothing is recorded.
const DISK_TIMEOUT: Duration = Duration::from_millis(500);
/// A slower commit endangers the leases, so the recorder backs off.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(1500);
const BACKOFF_MAX: Duration = Duration::from_secs(300);

/// Runs until the future is dropped.
pub(super) async fn run<R: Consensus>(raft: &R, memory: &LeaderMemory, clock: &impl Clock) {
    let (mut backoff, mut is_failing) = (ROUND_INTERVAL, false);
    loop {
        R::Runtime::sleep(clock.until_tick(ROUND_INTERVAL)).await;
        let names: Vec<ClusterName> =
            memory.lock().iter().flat_map(|l| &l.unrecorded).cloned().collect();
        for names in names.chunks(CLUSTERS_PER_ENTRY) {
            let clusters = collect_records(memory, &raft.applied().get().state, names, clock.now());
            let Some(cluster) = clusters.keys().next().cloned() else { continue };
            if !raft.probe_disk(DISK_TIMEOUT).await {
                if !std::mem::replace(&mut is_failing, true) {
                    warn!("could not record the flush LSNs, because the Raft log's disk is slow");
                }
                R::Runtime::sleep(ROUND_INTERVAL).await;
                continue;
            }
            let (started, change) = (clock.now(), Change::RecordFlushed { clusters });
            let command = Command { cluster, at: clock.wall(), change };
            let pause = match raft.propose(command, COMMIT_TIMEOUT).await {
                Ok(_) => {
                    (backoff, is_failing) = (ROUND_INTERVAL, false);
                    let took = clock.now().since(started).min(COMMIT_TIMEOUT);
                    ENTRY_INTERVAL.max(PAUSE_FACTOR * took)
                }
                Err(error) => {
                    // A single failure is normal at the end of a term.
                    if backoff == ROUND_INTERVAL {
                        debug!(%error, "could not record the flush LSNs");
                    } else {
                        warn!(%error, "could not record the flush LSNs");
                    }
                    backoff = BACKOFF_MAX.min(2 * backoff);
                    backoff
                }
            };
            R::Runtime::sleep(pause).await;
        }
    }
}

/// Returns what these clusters have to record. A cluster stays listed until that is nothing, so a
/// failed proposal is repeated.
fn collect_records(
    memory: &LeaderMemory,
    state: &ControlState,
    names: &[ClusterName],
    now: BootTime,
) -> BTreeMap<ClusterName, FlushRecord> {
    let mut records = BTreeMap::new();
    let mut inner = memory.lock();
    let Some(leadership) = &mut *inner else { return records };
    for name in names {
        leadership.confirm(name);
        let observed = leadership.observations.get(name);
        match observed.and_then(|o| o.unrecorded_flushes(state, name, now)) {
            Some(record) => _ = records.insert(name.clone(), record),
            None => _ = leadership.unrecorded.remove(name),
        }
    }
    records
}
