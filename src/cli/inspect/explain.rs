//! `hactl explain`: shows what the control plane's Raft leader is waiting for in a cluster, and
//! why.

use quorate_pb::v1;

use crate::CommandContext;
use crate::failure::Failure;
use crate::inspect::leaderless::{self, LeaderResult};
use crate::render::output;

pub(crate) async fn run(mut context: CommandContext) -> Result<(), Failure> {
    let cluster = match context.cluster().await {
        // Without a leader, the explanation does not depend on the cluster.
        Err(_) if context.controller_states.is_some() => String::new(),
        cluster => cluster?,
    };
    let request = v1::ExplainRequest { cluster };
    let result = context
        .ask_leader(|mut c| {
            let request = request.clone();
            async move { c.explain(request).await }
        })
        .await?;
    let response = match result {
        LeaderResult::Response(response) => response,
        LeaderResult::Leaderless(states) => return leaderless::explain(&context, &states),
    };
    output::value(context.format, &response, || text(&response))
}

/// Formats the output of `hactl explain` as text.
pub(crate) fn text(response: &v1::ExplainResponse) -> String {
    let mut out = format!(
        "cluster {}: {} (reported by Raft leader {})\n",
        response.cluster, response.summary, response.leader
    );
    if response.findings.is_empty() {
        out.push_str("the Raft leader has not evaluated this cluster yet\n");
    }
    for finding in &response.findings {
        out.push_str(&format!("- {} (rule {})\n", finding.text, finding.rule));
        if !finding.todo.is_empty() {
            out.push_str(&format!("  hint: {}\n", finding.todo));
        }
    }
    out
}
