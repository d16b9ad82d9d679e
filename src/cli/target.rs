//! Positional arguments that select a cluster or a member, in the order that `patronictl` uses.

use clap::Args;
use quorate_pb::v1;

use crate::CommandContext;
use crate::failure::Failure;

/// An optional cluster name, which takes precedence over `--cluster`.
#[derive(Debug, Args)]
pub(crate) struct ClusterArg {
    /// Cluster name; the same as --cluster
    #[arg(value_name = "CLUSTER")]
    pub(crate) cluster_name: Option<String>,
}

/// Resolves `[CLUSTER] MEMBER` to a cluster name and a member name.
pub(crate) async fn cluster_and_member(
    context: &mut CommandContext,
    names: &[String],
) -> Result<(String, String), Failure> {
    match names {
        [cluster, member] => Ok((cluster.clone(), member.clone())),
        [member] => Ok((context.cluster().await?, member.clone())),
        _ => Err(Failure::Usage("expected MEMBER, or CLUSTER MEMBER".to_owned())),
    }
}

/// Resolves `[CLUSTER] [MEMBER]`. A single name means a cluster only if no member has that name.
pub(crate) async fn cluster_or_member(
    context: &mut CommandContext,
    names: &[String],
) -> Result<(String, Option<String>), Failure> {
    if names.is_empty() {
        return Ok((context.cluster().await?, None));
    }
    if let [name] = names
        && is_only_a_cluster(&context.status("").await?.0, name)
    {
        return Ok((name.clone(), None));
    }
    let (cluster, member) = cluster_and_member(context, names).await?;
    Ok((cluster, Some(member)))
}

fn is_only_a_cluster(status: &v1::Status, name: &str) -> bool {
    let mut members = status.clusters.iter().flat_map(|cluster| &cluster.members);
    status.clusters.iter().any(|cluster| cluster.name == name)
        && members.all(|member| member.name != name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_takes_precedence_over_a_cluster_of_the_same_name() {
        let cluster = |name: &str, member: &str| v1::Cluster {
            name: name.to_owned(),
            members: vec![v1::Member { name: member.to_owned(), ..Default::default() }],
            ..Default::default()
        };
        let clusters = vec![cluster("main", "shop"), cluster("shop", "a")];
        let status = v1::Status { clusters, ..Default::default() };
        assert!(is_only_a_cluster(&status, "main"));
        for name in ["shop", "a", "unknown"] {
            assert!(!is_only_a_cluster(&status, name), "{name}");
        }
    }
}
