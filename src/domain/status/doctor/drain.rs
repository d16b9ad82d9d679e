//! Doctor check for nodes that were left drained.

use super::Diagnosis;
use crate::ControlState;

/// Reports each drained node.
pub fn check_drained_nodes(state: &ControlState) -> Vec<Diagnosis> {
    let mut findings = Vec::new();
    for (node, drain) in &state.nodes.drained {
        let stuck = state.clusters.iter().find(|(_, cluster)| cluster.has_primary_on(node));
        let mut message = format!("node {node} was drained by {}", drain.by);
        let mut hint = format!("run `hactl node undrain {node}` when its maintenance is complete");
        if let Some((cluster, _)) = stuck {
            message = format!("{message}, but has the primary of cluster {cluster}");
            hint = format!("do not stop it yet; `hactl node drain {node}` shows what it waits for");
        }
        let finding = Diagnosis::warning("control-plane.drained", message, hint);
        findings.push(Diagnosis { node: Some(node.to_string()), ..finding });
    }
    findings
}
