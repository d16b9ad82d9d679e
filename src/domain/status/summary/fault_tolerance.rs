//! Fault tolerance: how many nodes a cluster can lose and still accept writes.

use std::collections::BTreeSet;

use quorate_types::MemberName;

use crate::status::doctor::{DoctorInput, Voter};

/// Maximum number of simultaneous node losses examined when computing fault tolerance. The number
/// of combinations grows binomially.
const LOSSES_MAX: usize = 3;
/// Number of nodes above which the fault tolerance computation examines only single-node losses.
const NODES_MAX: usize = 12;

/// Returns how many arbitrary nodes can be lost while the cluster still accepts writes and loses no
/// acknowledged commit. The result is at most three.
pub fn losses_survived(input: &DoctorInput<'_>) -> usize {
    let members = input.state.members.values().map(|m| m.node.as_str());
    let nodes: BTreeSet<&str> =
        members.chain(input.voters.iter().map(|v| v.name.as_str())).collect();
    let nodes: Vec<&str> = nodes.into_iter().collect();
    let most = if nodes.len() > NODES_MAX { 1 } else { LOSSES_MAX };
    let holds = |losses: &usize| {
        all_combinations(&nodes, *losses, &mut Vec::new(), &|lost| survives(input, lost))
    };
    (1..=most.min(nodes.len())).take_while(holds).last().unwrap_or(0)
}

/// Checks whether the predicate `holds` is true for every set made of `chosen` plus `more`
/// additional nodes from `nodes`.
fn all_combinations<'a>(
    nodes: &[&'a str],
    more: usize,
    chosen: &mut Vec<&'a str>,
    holds: &impl Fn(&[&str]) -> bool,
) -> bool {
    if more == 0 {
        return holds(chosen);
    }
    nodes.iter().enumerate().all(|(at, node)| {
        chosen.push(node);
        let held =
            nodes.len() - at < more || all_combinations(&nodes[at + 1..], more - 1, chosen, holds);
        chosen.pop();
        held
    })
}

fn survives(input: &DoctorInput<'_>, lost: &[&str]) -> bool {
    let responds = |v: &&Voter| !lost.contains(&v.name.as_str()) && v.responds();
    if input.voters.iter().filter(responds).count() * 2 <= input.voters.len() {
        return false;
    }
    let (Some(primary), Some(sync)) = (input.state.active_primary(), input.state.current_sync())
    else {
        return false;
    };
    let stays = |m: &MemberName| {
        input.state.members.get(m).is_some_and(|member| !lost.contains(&member.node.as_str()))
    };
    let streams = |m: &MemberName| stays(m) && input.live_status().is_streaming_or_reconnecting(m);
    let (w, remaining) = (sync.w as usize, sync.members.iter().filter(|m| streams(m)).count());
    if stays(primary) {
        return remaining >= input.state.spec.write_quorum_min as usize;
    }
    match w {
        // Without synchronous standbys no failover is proven safe, so one needs `max_lag_bytes`.
        0 => {
            let promotable = input.state.members.iter().filter(|(_, m)| m.is_promotable());
            input.state.spec.max_lag_bytes.is_some()
                && promotable.into_iter().any(|(name, _)| streams(name))
        }
        // Any N - W + 1 synchronous standbys include one with every acknowledged commit.
        w => {
            let can_commit = |m: &MemberName| streams(m) && input.state.can_commit(m, streams);
            remaining > 0
                && remaining + w > sync.members.len()
                && input.state.members.keys().any(can_commit)
        }
    }
}
