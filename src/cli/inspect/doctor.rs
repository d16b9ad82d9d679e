//! `hactl doctor`: health checks with suggested fixes.

use std::fmt::Write as _;

use clap::Args;
use quorate_pb::{text, v1};

use crate::CommandContext;
use crate::failure::{Failure, PROBLEMS, WARNINGS};
use crate::inspect::explain::with_member;
use crate::inspect::leaderless::LeaderResult;
use crate::render::output;

/// Arguments of `hactl doctor`.
#[derive(Debug, Args)]
pub(crate) struct DoctorArgs {
    /// Cluster name. Default: all clusters
    #[arg(value_name = "CLUSTER")]
    of: Option<String>,
}

pub(crate) async fn run(mut context: CommandContext, args: &DoctorArgs) -> Result<(), Failure> {
    let cluster = args.of.clone().or(context.cluster.clone()).unwrap_or_default();
    let request = v1::DiagnoseRequest { cluster };
    let response = context
        .ask_leader(|mut c| {
            let request = request.clone();
            async move { c.diagnose(request).await }
        })
        .await?;
    let response = match response {
        LeaderResult::Response(response) => response,
        // Only a leader knows the state of the members, so the missing leader is the only finding.
        LeaderResult::Leaderless(states) => v1::DiagnoseResponse {
            findings: vec![states.diagnosis()],
            checks: vec!["control-plane.leader".to_owned()],
            ..Default::default()
        },
    };
    output::value(context.format, &response, || report(&response))?;
    match worst_severity(&response) {
        None => Ok(()),
        Some(v1::Severity::Problem) => Err(Failure::AlreadyReported(PROBLEMS)),
        Some(_) => Err(Failure::AlreadyReported(WARNINGS)),
    }
}

fn worst_severity(response: &v1::DiagnoseResponse) -> Option<v1::Severity> {
    response.findings.iter().map(v1::Diagnosis::severity).max_by_key(|s| *s as i32)
}

fn count(response: &v1::DiagnoseResponse, severity: v1::Severity) -> usize {
    response.findings.iter().filter(|d| d.severity() == severity).count()
}

fn write_finding(out: &mut String, finding: &v1::Diagnosis) {
    let mut location = vec![finding.check.as_str()];
    location.extend(
        [finding.cluster.as_str(), finding.member.as_str()].iter().filter(|t| !t.is_empty()),
    );
    let severity = text::of::<v1::Severity>(finding.severity).to_ascii_uppercase();
    let node = if finding.node.is_empty() || finding.member == finding.node {
        String::new()
    } else {
        format!(" (node {})", finding.node)
    };
    // Writing to a `String` cannot fail.
    let _ = writeln!(out, "{severity:<8} {}{node}", location.join("  "));
    let _ = writeln!(out, "         {}", finding.what);
    let label = if finding.root_cause { "next step" } else { "hint" };
    let _ = writeln!(out, "         {label}: {}", finding.todo);
}

/// Formats the root causes, their consequences, the other findings and a summary.
pub(crate) fn report(response: &v1::DiagnoseResponse) -> String {
    let mut out = String::new();
    let all = || response.findings.iter();
    all().filter(|f| f.root_cause).for_each(|f| write_finding(&mut out, f));
    for (index, finding) in all().filter(|f| f.consequence).enumerate() {
        if index == 0 {
            out.push_str("As a result (`hactl explain` has the details):\n");
        }
        let cluster = if response.clusters.len() > 1 { finding.cluster.as_str() } else { "" };
        let location = format!("{} {cluster}", finding.check);
        let text = with_member(&finding.member, &finding.what);
        let _ = writeln!(out, "       - {text} ({})", location.trim_end());
        if !finding.last_resort.is_empty() {
            let _ = writeln!(out, "         last resort: {}", finding.last_resort);
        }
    }
    all().filter(|f| !f.root_cause && !f.consequence).for_each(|f| write_finding(&mut out, f));
    let (problems, warnings) =
        (count(response, v1::Severity::Problem), count(response, v1::Severity::Warning));
    let scope = match response.clusters.as_slice() {
        [] => "the control plane".to_owned(),
        [cluster] => format!("the control plane and cluster {cluster}"),
        clusters => format!("the control plane and clusters {}", clusters.join(", ")),
    };
    if !response.unheard.is_empty() {
        let _ = writeln!(out, "{}", response.unheard);
    }
    let _ = match (problems, warnings) {
        (0, 0) if !response.unheard.is_empty() => {
            writeln!(out, "no other problems found in {scope}")
        }
        (0, 0) => {
            writeln!(out, "no problems found: {} checks passed for {scope}", response.checks.len())
        }
        _ => {
            let (problems, warnings) =
                (output::counted(problems, "problem"), output::counted(warnings, "warning"));
            writeln!(out, "{problems}, {warnings} in {scope}")
        }
    };
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(severity: v1::Severity) -> v1::Diagnosis {
        v1::Diagnosis {
            check: "member.clock".to_owned(),
            severity: severity.into(),
            cluster: "main".to_owned(),
            member: "b".to_owned(),
            node: "n2".to_owned(),
            what: "its clock is wrong".to_owned(),
            todo: "fix it".to_owned(),
            ..Default::default()
        }
    }

    fn response_with(findings: Vec<v1::Diagnosis>) -> v1::DiagnoseResponse {
        let clusters = vec!["main".to_owned()];
        let checks = vec!["a".to_owned(), "b".to_owned()];
        v1::DiagnoseResponse { findings, clusters, checks, ..Default::default() }
    }

    #[test]
    fn findings_show_location_problem_and_fix() {
        let text = report(&response_with(vec![finding(v1::Severity::Warning)]));
        let want = "WARNING  member.clock  main  b (node n2)\n         its clock is wrong\n         \
                    hint: fix it\n0 problems, 1 warning in the control plane and cluster main\n";
        assert_eq!(text, want);
        let well = report(&response_with(vec![]));
        assert_eq!(
            well,
            "no problems found: 2 checks passed for the control plane and cluster main\n"
        );
    }

    #[test]
    fn the_worst_finding_decides_the_exit_code() {
        use v1::Severity::{Problem, Warning};
        assert_eq!(worst_severity(&response_with(vec![])), None);
        assert_eq!(worst_severity(&response_with(vec![finding(Warning)])), Some(Warning));
        let both = response_with(vec![finding(Problem), finding(Warning)]);
        assert_eq!(worst_severity(&both), Some(Problem));
    }
}
