//! The zones of the nodes of `hactl init`.

use std::collections::BTreeMap;

use quorate_types::ZoneName;

use super::{Ask, InitNode};
use crate::failure::Failure;

/// Parses the values of `--zone` into the zone of each node. Either all nodes have one or none.
pub(super) fn parse(
    given: &[String],
    nodes: &[InitNode],
) -> Result<BTreeMap<String, ZoneName>, Failure> {
    let mut zones = BTreeMap::new();
    for text in given {
        let invalid = |reason: String| {
            Failure::Usage(format!(
                "invalid --zone {text:?}: {reason}; expected NODE=ZONE, such as n1=eu-west-1a"
            ))
        };
        let (node, zone) = text.split_once('=').ok_or_else(|| invalid("missing \"=\"".into()))?;
        let (node, zone) = (node.trim(), zone.trim());
        if nodes.iter().all(|known| known.name != node) {
            return Err(invalid(format!("there is no node {node}")));
        }
        let zone = ZoneName::new(zone).map_err(|e| invalid(e.to_string()))?;
        if zones.insert(node.to_owned(), zone).is_some() {
            return Err(invalid(format!("node {node} already has a zone")));
        }
    }
    match nodes.iter().find(|node| !zones.is_empty() && !zones.contains_key(&node.name)) {
        None => Ok(zones),
        Some(InitNode { name, .. }) => Err(Failure::Usage(format!(
            "node {name} has no zone, although other nodes do: add --zone {name}=ZONE"
        ))),
    }
}

/// Asks for each node's zone, and returns the answers as values of `--zone`.
pub(super) fn prompt(nodes: &[InitNode], ask: Ask<'_>) -> Result<Vec<String>, Failure> {
    let mut given = Vec::new();
    for InitNode { name, .. } in nodes {
        let none = if given.is_empty() { " (empty for no zones)" } else { "" };
        let zone = ask(&format!("Zone of node {name}{none}: "))?;
        if zone.is_empty() {
            break;
        }
        given.push(format!("{name}={zone}"));
    }
    Ok(given)
}
