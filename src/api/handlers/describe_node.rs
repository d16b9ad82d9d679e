//! The `DescribeNode` call: a node's version, configuration, file systems and host facts.

use std::sync::Arc;

use quorate_pb::v1;
use tonic::{Request, Status};

use crate::forward::{self, TargetNode};
use crate::source::NodeSource;

/// Describes the requested node, forwarding the call if it is another one.
pub(crate) async fn describe(
    source: &Arc<dyn NodeSource>,
    call: Request<v1::DescribeNodeRequest>,
) -> Result<v1::DescribeNodeResponse, Status> {
    let (metadata, _, query) = call.into_parts();
    let TargetNode { node, address } = TargetNode::find(&source.view(), &query.node, None)?;
    if let Some(address) = address {
        let query = v1::DescribeNodeRequest { node: node.clone() };
        let response = forward::call_node(source, (&node, &address), &metadata, query, {
            |mut client, request| async move { client.describe_node(request).await }
        });
        return response.await;
    }
    let described = source.describe().await;
    let file_systems = described.file_systems.into_iter().map(|system| v1::FileSystem {
        path: system.path,
        free_bytes: system.free_bytes,
        total_bytes: system.total_bytes,
        problem: system.problem,
    });
    Ok(v1::DescribeNodeResponse {
        node,
        version: described.version,
        at_unix_ms: source.wall().0,
        started_unix_ms: described.started_ms,
        configuration: described.configuration,
        file_systems: file_systems.collect(),
        facts: described.facts.into_iter().map(|(name, text)| v1::Fact { name, text }).collect(),
    })
}
