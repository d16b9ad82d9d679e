//! Finds controllers that may have been reverted while the Raft log stood still.
//!
//! The leader announces a growing number, the contact round, which every controller saves. A new
//! leader first compares the saved rounds, and opens a gap where they differ.
//! `quorate_domain::protocol::flushed` decides what a difference means.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_domain::protocol::flushed::{FlushRecord, doubted_voters};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime as _;
use tracing::info;

use crate::flush_recorder::clusters_without_gap;
use crate::record_writer::RecordWriter;
use crate::{Consensus, LeaderMemory};

const ROUND_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// No round is announced until all gaps are open, so entries are large: up to 500 kB of the 1 MiB allowed.
const GAPS_PER_ENTRY: usize = 5000;

/// Runs for one term as leader, until the future is dropped.
pub(super) async fn run<R: Consensus>(
    raft: &R,
    memory: &LeaderMemory,
    clock: &impl Clock,
    term: u64,
) {
    let mut round = 0;
    if records_gaps(raft) {
        let (doubted_nodes, latest) = compare_rounds(raft).await;
        open_gaps(raft, clock, &doubted_nodes).await;
        round = latest;
    }
    if let Some(leadership) = memory.lock().as_mut().filter(|l| l.ledger.term() == term) {
        leadership.may_lack_records = false;
    }
    // Only now may the saved rounds be overwritten.
    loop {
        if records_gaps(raft) && raft.is_fit() {
            round += 1;
            raft.announce_contact_round(round).await;
        }
        R::Runtime::sleep(clock.until_tick(ROUND_INTERVAL)).await;
    }
}

fn records_gaps(raft: &impl Consensus) -> bool {
    raft.applied().get().state.level >= FeatureLevel::FOURTH
}

/// Waits for the rounds of a majority. Returns the nodes in doubt, and the latest round.
async fn compare_rounds<R: Consensus>(raft: &R) -> (BTreeSet<String>, u64) {
    let mut rounds = BTreeMap::new();
    loop {
        rounds.extend(raft.contact_rounds().await);
        let voters = raft.metrics().voters;
        if let Some(doubted) = doubted_voters(&voters.keys().copied().collect(), &rounds) {
            let nodes = doubted.iter().filter_map(|id| Some(voters.get(id)?.name.clone()));
            return (nodes.collect(), rounds.into_values().flatten().max().unwrap_or(0));
        }
        R::Runtime::sleep(RETRY_INTERVAL).await;
    }
}

/// Returns once each cluster with a member on one of `nodes` has had a gap.
async fn open_gaps<R: Consensus>(raft: &R, clock: &impl Clock, nodes: &BTreeSet<String>) {
    let mut pending = Vec::from_iter(clusters_without_gap(&raft.applied().get().state, nodes));
    if !pending.is_empty() {
        info!(
            ?nodes,
            clusters = pending.len(),
            "these nodes were down for a while or were reverted; a failover will not rely on a \
             restarted member alone"
        );
    }
    let mut writer = RecordWriter::new(raft, clock);
    while !pending.is_empty() {
        let applied = raft.applied().get();
        let records = (pending.iter().take(GAPS_PER_ENTRY))
            .filter_map(|name| Some((name.clone(), applied.state.cluster(name)?.epoch)))
            .map(|(name, epoch)| (name, FlushRecord::opening_gap(epoch)));
        let records = records.collect();
        if !(writer.is_disk_ready().await && writer.write(records).await) {
            // An entry that has timed out may be committed meanwhile.
            writer.pause().await;
        }
        let state = &raft.applied().get().state;
        pending
            .retain(|name| state.cluster(name).is_some() && !state.flush_gaps.contains_key(name));
    }
}
