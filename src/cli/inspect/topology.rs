//! Arranges the members of a cluster as a replication tree.

use std::collections::BTreeSet;

use quorate_pb::v1;

/// Returns the members in replication tree order, each with its depth and after its upstream
/// server. The roots are the primary, then every member without an upstream. A replication cycle,
/// which can only be transient, is listed from its first member.
pub(crate) fn replication_tree(cluster: &v1::Cluster) -> Vec<(usize, &v1::Member)> {
    let members = &cluster.members;
    let primary = members.iter().filter(|m| m.name == cluster.primary);
    let others = members.iter().filter(|m| upstream_name(cluster, m).is_empty());
    let mut out = Vec::new();
    let mut visited = BTreeSet::new();
    for root in primary.chain(others).chain(members) {
        add_subtree(root, 0, cluster, &mut visited, &mut out);
    }
    out
}

/// Returns the name of a member's upstream; empty if it has none in the cluster.
fn upstream_name<'a>(cluster: &'a v1::Cluster, member: &'a v1::Member) -> &'a str {
    let source = match member.upstream.as_str() {
        "" if member.streaming => &cluster.primary,
        upstream => upstream,
    };
    let is_in_cluster = source != member.name && cluster.members.iter().any(|m| m.name == source);
    if is_in_cluster { source } else { "" }
}

fn add_subtree<'a>(
    member: &'a v1::Member,
    depth: usize,
    cluster: &'a v1::Cluster,
    visited: &mut BTreeSet<&'a str>,
    out: &mut Vec<(usize, &'a v1::Member)>,
) {
    if !visited.insert(&member.name) {
        return;
    }
    out.push((depth, member));
    for downstream in cluster.members.iter().filter(|m| upstream_name(cluster, m) == member.name) {
        add_subtree(downstream, depth + 1, cluster, visited, out);
    }
}

/// Indents a member name for its depth: `a`, `+ b`, `  + c`.
pub(crate) fn tree_label(depth: usize, name: &str) -> String {
    match depth {
        0 => name.to_owned(),
        _ => format!("{}+ {name}", "  ".repeat(depth - 1)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Renders a tree from tuples of name, reported upstream and streaming flag.
    fn render_tree(members: &[(&str, &str, bool)]) -> Vec<String> {
        let one = |(name, upstream, streaming): &(&str, &str, bool)| v1::Member {
            name: (*name).to_owned(),
            upstream: (*upstream).to_owned(),
            streaming: *streaming,
            ..Default::default()
        };
        let members = members.iter().map(one).collect();
        let cluster = v1::Cluster { primary: "p".to_owned(), members, ..Default::default() };
        replication_tree(&cluster)
            .into_iter()
            .map(|(depth, m)| tree_label(depth, &m.name))
            .collect()
    }

    #[test]
    fn each_member_is_listed_once_below_its_upstream() {
        let cascade = [
            ("a", "", true),
            ("b", "a", true),
            ("c", "b", false),
            ("d", "", false),
            ("p", "", false),
            ("z", "", true),
        ];
        assert_eq!(render_tree(&cascade), ["p", "+ a", "  + b", "    + c", "+ z", "d"]);
        let cycle = [("a", "b", true), ("b", "a", true), ("c", "gone", true)];
        assert_eq!(render_tree(&cycle), ["c", "a", "+ b"]);
        assert_eq!(render_tree(&[]), [""; 0]);
    }
}
