//! Records the members' flush LSNs in Raft, so that they outlive this leader.
//!
//! Many clusters share one entry, and the entries are paced, so the load on Raft is bounded however
//! many clusters are busy. `quorate_domain::protocol::flushed` decides what is recorded.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_domain::ControlState;
use quorate_domain::protocol::flushed::FlushRecord;
use quorate_domain::state::command::{Change, Command};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime as _;
use quorate_types::{BootTime, ClusterName};
use tracing::debug;

use crate::{Consensus, LeaderMemory};

const ROUND_INTERVAL: Duration = Duration::from_secs(1);
const CLUSTERS_PER_ENTRY: usize = 100;
/// Minimum time between two entries, and its minimum ratio to the time that the first took. A
/// decision waits while an entry is synced.
const ENTRY_INTERVAL: Duration = Duration::from_millis(100);
const PAUSE_FACTOR: u32 = 4;
/// Latency of the leader's disk above which nothing is recorded.
const DISK_TIMEOUT: Duration = Duration::from_millis(500);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time without a response after which a controller is not asked whether it is up.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs until the future is dropped.
pub(super) async fn run<R: Consensus>(raft: &R, memory: &LeaderMemory, clock: &impl Clock) {
    loop {
        R::Runtime::sleep(clock.until_tick(ROUND_INTERVAL)).await;
        let names: Vec<ClusterName> =
            memory.lock().iter().flat_map(|l| &l.unrecorded).cloned().collect();
        for names in names.chunks(CLUSTERS_PER_ENTRY) {
            let (clusters, has_impostor) =
                collect_records(memory, &raft.applied().get().state, names, clock.now());
            let Some(cluster) = clusters.keys().next().cloned() else { continue };
            let mut pause = ENTRY_INTERVAL;
            if has_impostor || can_record(raft, &clusters).await {
                let (started, change) = (clock.now(), Change::RecordFlushed { clusters });
                let command = Command { cluster, at: clock.wall(), change };
                if let Err(error) = raft.propose(command, COMMIT_TIMEOUT).await {
                    debug!(%error, "could not record the flush LSNs");
                }
                pause = pause.max(PAUSE_FACTOR * clock.now().since(started).min(COMMIT_TIMEOUT));
            }
            R::Runtime::sleep(pause).await;
        }
    }
}

/// Whether an entry for `clusters` is worth its cost. It is not if it would reach only two voters
/// that also host the surviving members: the loss of one and a revert of the other would erase it,
/// and leave the first with a forked Raft log.
async fn can_record<R: Consensus>(raft: &R, clusters: &BTreeMap<ClusterName, FlushRecord>) -> bool {
    if !raft.probe_disk(DISK_TIMEOUT).await {
        return false;
    }
    let (metrics, applied) = (raft.metrics(), raft.applied().get());
    let voters: BTreeSet<&str> = metrics.voters.values().map(|peer| peer.name.as_str()).collect();
    let mut members = (clusters.keys().filter_map(|name| applied.state.cluster(name)))
        .flat_map(|cluster| cluster.members.values());
    if voters.len() != 3 || members.any(|member| !voters.contains(member.node.as_str())) {
        return true;
    }
    let followers = || metrics.voters.keys().filter(|id| **id != raft.node_id());
    let is_current = |id: &u64| {
        metrics.lag_entries.get(id) == Some(&Some(0))
            && metrics.contacts.get(id).is_some_and(|age| *age <= CONTACT_TIMEOUT)
    };
    if !followers().all(is_current) {
        return false;
    }
    // One of them may have failed since its last heartbeat.
    let responding = raft.peer_levels(None).await;
    followers().all(|id| responding.contains_key(id))
}

/// Returns what these clusters have to record, and whether an impostor is the reason. A cluster
/// stays listed until it has nothing to record, so a failed proposal is repeated.
fn collect_records(
    memory: &LeaderMemory,
    state: &ControlState,
    names: &[ClusterName],
    now: BootTime,
) -> (BTreeMap<ClusterName, FlushRecord>, bool) {
    let (mut records, mut has_impostor) = (BTreeMap::new(), false);
    let mut inner = memory.lock();
    let Some(leadership) = &mut *inner else { return (records, false) };
    for name in names {
        leadership.confirm(name);
        let observed = leadership.observations.get(name);
        has_impostor |=
            observed.is_some_and(|o| o.has_unrecorded_impostor(state.flushed_lsns(name)));
        match observed.and_then(|o| o.unrecorded_flushes(state, name, now)) {
            Some(record) => _ = records.insert(name.clone(), record),
            None => _ = leadership.unrecorded.remove(name),
        }
    }
    (records, has_impostor)
}
