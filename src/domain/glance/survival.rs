//! Fault tolerance: how many nodes a cluster can lose and still accept writes.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_types::MemberName;

use crate::doctor::Patient;

/// Time without a response after which a controller counts as lost.
const SILENT: Duration = Duration::from_secs(5);
/// Maximum number of simultaneous losses examined. The number of combinations grows binomially.
const LOSSES_MAX: usize = 3;
/// With more nodes than this, only single losses are examined.
const NODES_MAX: usize = 12;

/// Returns how many arbitrary nodes can be lost while the cluster still accepts writes and loses no
/// acknowledged commit. The result is at most three.
pub fn losses_survived(p: &Patient<'_>) -> usize {
    let members = p.state.members.values().map(|m| m.node.as_str());
    let nodes: BTreeSet<&str> = members.chain(p.voters.iter().map(|v| v.name.as_str())).collect();
    let nodes: Vec<&str> = nodes.into_iter().collect();
    let most = if nodes.len() > NODES_MAX { 1 } else { LOSSES_MAX };
    let holds = |losses: &usize| all(&nodes, *losses, &mut Vec::new(), &|lost| survives(p, lost));
    (1..=most.min(nodes.len())).take_while(holds).last().unwrap_or(0)
}

/// Whether `holds` is true for every way to extend `chosen` by `more` of `nodes`.
fn all<'a>(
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
        let held = nodes.len() - at < more || all(&nodes[at + 1..], more - 1, chosen, holds);
        chosen.pop();
        held
    })
}

fn survives(p: &Patient<'_>, lost: &[&str]) -> bool {
    let answers = |v: &&crate::doctor::Voter| {
        !lost.contains(&v.name.as_str()) && (v.is_leader || v.silent.is_some_and(|s| s < SILENT))
    };
    if p.voters.iter().filter(answers).count() * 2 <= p.voters.len() {
        return false;
    }
    let (Some(primary), Some(sync)) = (p.state.active_primary(), p.state.current_sync()) else {
        return false;
    };
    let stays = |m: &MemberName| {
        p.state.members.get(m).is_some_and(|known| !lost.contains(&known.node.as_str()))
    };
    let follows = |m: &MemberName| stays(m) && p.present().keeps_up(m);
    let (w, left) = (sync.w as usize, sync.members.iter().filter(|m| follows(m)).count());
    if stays(primary) {
        return left >= p.state.spec.write_quorum_min as usize;
    }
    match w {
        // Without synchronous standbys no failover is proven safe, so one needs `max_lag_bytes`.
        0 => {
            let able = p.state.members.iter().filter(|(_, m)| m.may_lead());
            p.state.spec.max_lag_bytes.is_some() && able.into_iter().any(|(name, _)| follows(name))
        }
        // Any N - W + 1 synchronous standbys include one with every acknowledged commit.
        w => left > 0 && left + w > sync.members.len(),
    }
}
