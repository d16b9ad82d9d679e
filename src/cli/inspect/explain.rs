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
    let mut findings = Vec::from_iter(&response.findings);
    findings.sort_by_key(|finding| (!finding.root_cause, !finding.consequence));
    for finding in findings {
        let (role, label, advice) = match (finding.root_cause, finding.consequence) {
            (true, _) => ("cause: ", "next step", &finding.todo),
            (_, true) => ("as a result: ", "last resort", &finding.last_resort),
            _ => ("", "hint", &finding.todo),
        };
        let text = with_member(&finding.member, &finding.text);
        out.push_str(&format!("- {role}{text} (rule {})\n", finding.rule));
        if !advice.is_empty() {
            out.push_str(&format!("  {label}: {advice}\n"));
        }
    }
    out
}

/// Names the member in a message that does not, such as an error of PostgreSQL.
pub(super) fn with_member(member: &str, text: &str) -> String {
    let mut words = text.split(|c: char| !c.is_alphanumeric() && !"-_".contains(c));
    match member.is_empty() || words.any(|word| word == member) {
        true => text.to_owned(),
        false => format!("{member}: {text}"),
    }
}
