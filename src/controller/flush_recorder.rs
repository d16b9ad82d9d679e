//! Records the members' flush LSNs in Raft, so that they outlive this leader.
//!
//! Many clusters share one entry, and the entries are paced, so the load on Raft is bounded however
//! many clusters are busy. `quorate_domain::protocol::flushed` decides what is recorded.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_domain::protocol::flushed::{FlushRecord, is_bare_majority};
use quorate_domain::{ClusterState, ControlState};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime as _;
use quorate_types::{BootTime, ClusterName};
use tracing::info;

use crate::record_writer::RecordWriter;
use crate::{Consensus, LeaderMemory};

const CLUSTERS_PER_ENTRY: usize = 100;
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Time without a response after which a controller is not asked whether it is up.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time on a bare majority after which a gap is recorded. A restart of a daemon takes less, and so
/// does the failure of a whole site, after which any majority may fail over.
const GAP_DELAY: Duration = Duration::from_secs(10);

/// The voters of the Raft group, as the leader sees them.
struct Voters {
    nodes: BTreeSet<String>,
    followers: Vec<u64>,
    /// Number of followers that do not respond or lack entries.
    absent: usize,
}

impl Voters {
    fn of(raft: &impl Consensus) -> Self {
        let metrics = raft.metrics();
        let followers: Vec<u64> =
            metrics.voters.keys().copied().filter(|id| *id != raft.node_id()).collect();
        let is_current = |id: &&u64| {
            metrics.lag_entries.get(id) == Some(&Some(0))
                && metrics.contacts.get(id).is_some_and(|age| *age <= CONTACT_TIMEOUT)
        };
        let absent = followers.len() - followers.iter().filter(is_current).count();
        let nodes = metrics.voters.values().map(|peer| peer.name.clone()).collect();
        Self { nodes, followers, absent }
    }
}

/// Counts the cluster's members that share a machine, and so a snapshot, with one of `nodes`.
fn hosted_members(cluster: &ClusterState, nodes: &BTreeSet<String>) -> usize {
    cluster.members.values().filter(|member| nodes.contains(member.node.as_str())).count()
}

/// Returns the clusters that have a member on one of `nodes`, and no gap.
pub(super) fn clusters_without_gap(
    state: &ControlState,
    nodes: &BTreeSet<String>,
) -> impl Iterator<Item = ClusterName> {
    (state.clusters.iter())
        .filter(|(name, _)| !state.flush_gaps.contains_key(name))
        .filter(|(_, cluster)| hosted_members(cluster, nodes) > 0)
        .map(|(name, _)| name.clone())
}

/// The contents of one Raft entry.
#[derive(Default)]
struct Batch {
    clusters: BTreeMap<ClusterName, FlushRecord>,
    has_impostor: bool,
}

/// Runs until the future is dropped.
pub(super) async fn run<R: Consensus>(raft: &R, memory: &LeaderMemory, clock: &impl Clock) {
    let (mut writer, mut bare_since) = (RecordWriter::new(raft, clock), None);
    loop {
        R::Runtime::sleep(clock.until_tick(ROUND_INTERVAL)).await;
        let voters = Voters::of(raft);
        let gaps = wanted_gaps(&voters, &raft.applied().get().state, &mut bare_since, clock.now());
        let mut names: BTreeSet<ClusterName> = gaps.keys().cloned().collect();
        names.extend(memory.lock().iter().flat_map(|l| &l.unrecorded).cloned());
        let names = Vec::from_iter(names);
        for names in names.chunks(CLUSTERS_PER_ENTRY) {
            let batch = collect(memory, &raft.applied().get().state, names, &gaps, clock.now());
            if batch.clusters.is_empty() {
                continue;
            }
            let opened = batch.clusters.values().filter(|record| record.gap == Some(true)).count();
            let is_due = batch.has_impostor
                || (writer.is_disk_ready().await
                    && (opened > 0 || is_worth_recording(raft, &voters, &batch).await));
            if is_due && writer.write(batch.clusters).await && opened > 0 {
                info!(
                    clusters = opened,
                    "too few controllers are up to detect a reverted member; a failover will not \
                     rely on a restarted member alone"
                );
            }
            writer.pause().await;
        }
    }
}

/// Returns the clusters whose gap may have to change, each with whether it should have one.
/// `bare_since` is the time since which only a bare majority has kept up with the Raft log.
fn wanted_gaps(
    voters: &Voters,
    state: &ControlState,
    bare_since: &mut Option<BootTime>,
    now: BootTime,
) -> BTreeMap<ClusterName, bool> {
    let is_bare = is_bare_majority(voters.followers.len() + 1, voters.absent);
    *bare_since = is_bare.then(|| bare_since.unwrap_or(now));
    match *bare_since {
        None => state.flush_gaps.keys().map(|name| (name.clone(), false)).collect(),
        Some(since) if now.since(since) < GAP_DELAY => BTreeMap::new(),
        Some(_) => clusters_without_gap(state, &voters.nodes).map(|name| (name, true)).collect(),
    }
}

/// Whether an entry is worth its cost. It is not if it would reach only two voters that also host
/// the surviving members: the loss of one and a revert of the other would erase it, and leave the
/// first with a forked Raft log.
async fn is_worth_recording(raft: &impl Consensus, voters: &Voters, batch: &Batch) -> bool {
    let applied = raft.applied().get();
    let mut clusters = batch.clusters.keys().filter_map(|name| applied.state.cluster(name));
    if voters.followers.len() != 2
        || clusters.any(|cluster| hosted_members(cluster, &voters.nodes) < cluster.members.len())
    {
        return true;
    }
    if voters.absent > 0 {
        return false;
    }
    // One of them may have failed since its last heartbeat.
    let responding = raft.peer_levels(None).await;
    voters.followers.iter().all(|id| responding.contains_key(id))
}

/// Returns what these clusters have to record. A cluster stays listed until it has nothing to
/// record, so a failed proposal is repeated.
fn collect(
    memory: &LeaderMemory,
    state: &ControlState,
    names: &[ClusterName],
    gaps: &BTreeMap<ClusterName, bool>,
    now: BootTime,
) -> Batch {
    let mut batch = Batch::default();
    let mut inner = memory.lock();
    let Some(leadership) = &mut *inner else { return batch };
    for name in names {
        leadership.confirm(name);
        let observed = leadership.observations.get(name);
        batch.has_impostor |=
            observed.is_some_and(|o| o.has_unrecorded_impostor(state.flushed_lsns(name)));
        // The check of the contact rounds must find the gaps that it has opened.
        let wanted = gaps.get(name).filter(|has_gap| **has_gap || !leadership.may_lack_records);
        let gap = observed.zip(wanted).and_then(|(o, gap)| o.gap_record(state, name, *gap, now));
        match gap.or_else(|| observed?.unrecorded_flushes(state, name, now)) {
            Some(record) => _ = batch.clusters.insert(name.clone(), record),
            None => _ = leadership.unrecorded.remove(name),
        }
    }
    batch
}
