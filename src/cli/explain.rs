//! `hactl explain`: what the leader waits for, and why.

use quorate_pb::v1;

use crate::failure::Failure;
use crate::leaderless::{self, Led};
use crate::{Context, output};

pub(super) async fn run(mut context: Context) -> Result<(), Failure> {
    let cluster = match context.cluster().await {
        // Without a leader, the explanation does not depend on the cluster.
        Err(_) if context.outlook.is_some() => String::new(),
        cluster => cluster?,
    };
    let request = v1::ExplainRequest { cluster };
    let answered = context
        .ask_leader(|mut c| {
            let request = request.clone();
            async move { c.explain(request).await }
        })
        .await?;
    let answer = match answered {
        Led::Answer(answer) => answer,
        Led::Leaderless(outlook) => return leaderless::explain(&context, &outlook),
    };
    output::value(context.format, &answer, || text(&answer))
}

/// Formats an explanation as text.
pub(super) fn text(answer: &v1::ExplainResponse) -> String {
    let mut out = format!(
        "cluster {}: {} (says {}, the leader)\n",
        answer.cluster, answer.summary, answer.leader
    );
    if answer.findings.is_empty() {
        out.push_str("the leader has not looked at it yet\n");
    }
    for finding in &answer.findings {
        out.push_str(&format!("- {} (rule {})\n", finding.text, finding.rule));
        if !finding.todo.is_empty() {
            out.push_str(&format!("  to do: {}\n", finding.todo));
        }
    }
    out
}
