//! The zones of the nodes of `hactl init`.

use std::collections::BTreeMap;

use quorate_types::ZoneName;

use super::{Ask, InitNode, parse_config};
use crate::cutover::patroni::commits_across_zones;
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

/// Refuses node files with which some primary's commits would not wait for another zone.
pub(super) fn require_cross_zone_commits<'a>(
    files: impl Iterator<Item = &'a str>,
) -> Result<(), Failure> {
    let (mut members, mut specs) = (Vec::new(), Vec::new());
    for text in files {
        let node = parse_config(text)?;
        let zone = node.zone.as_ref().map_or("", ZoneName::as_str);
        members
            .extend(node.members.iter().map(|m| (m.name.clone(), m.tags.clone(), zone.to_owned())));
        specs.extend(node.clusters.values().cloned());
    }
    match specs.first().is_some_and(|spec| commits_across_zones(&members, spec)) {
        true => Ok(()),
        false => Err(Failure::refused(
            "cannot translate synchronous_cross_site without weakening it: a primary would have no \
             synchronous standby in another zone",
            "give each node its site with --zone NODE=ZONE; two zones need a member that has none \
             of nofailover, nosync, replicatefrom and a replay delay",
        )),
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
