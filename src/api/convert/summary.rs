//! Converts cluster summaries and diagnoses to protobuf.

use quorate_domain::plan::{Finding, Successor, successors};
use quorate_domain::state::ClusterState;
use quorate_domain::status::doctor::{self, Causality, Diagnosis, DoctorInput, Severity};
use quorate_domain::status::summary::{self, ClusterSummary, FailoverRecord, Urgency};
use quorate_pb::v1;

use super::history::close_reason;

/// Returns the summary of a cluster as the control plane leader sees it.
pub fn live_summary(p: &DoctorInput<'_>, findings: &[Finding]) -> v1::Glance {
    let summary = summary::summarize(p, findings);
    let next = successors(p.state, p.observations, p.now);
    v1::Glance {
        successors: next.into_iter().map(successor).collect(),
        findings: doctor::cluster(p).iter().map(|d| diagnosis(p.name.as_str(), d)).collect(),
        ..summary_message(&summary, p.state)
    }
}

/// Returns the summary from the committed state alone, for when no leader is known.
pub fn committed_summary(state: &ClusterState) -> v1::Glance {
    summary_message(&summary::summarize_without_leader(state), state)
}

/// Sorts clusters by urgency, the most urgent first, and then by name.
pub fn sort_by_urgency(clusters: &mut [v1::Cluster]) {
    let standing = |c: &v1::Cluster| c.glance.as_ref().map_or(0, |g| g.standing);
    clusters.sort_by(|a, b| standing(b).cmp(&standing(a)).then_with(|| a.name.cmp(&b.name)));
}

/// Converts a finding about a cluster, or about the control plane if `cluster` is empty.
pub fn diagnosis(cluster: &str, found: &Diagnosis) -> v1::Diagnosis {
    let severity = match found.severity {
        Severity::Warning => v1::Severity::Warning,
        Severity::Problem => v1::Severity::Problem,
    };
    v1::Diagnosis {
        check: found.check.to_owned(),
        severity: severity.into(),
        cluster: cluster.to_owned(),
        member: found.member.as_ref().map(ToString::to_string).unwrap_or_default(),
        node: found.node.clone().unwrap_or_default(),
        what: found.message.clone(),
        todo: found.hint.clone(),
        root_cause: found.causality == Causality::RootCause,
        consequence: found.causality == Causality::Consequence,
        last_resort: doctor::last_resort(&found.hint).to_owned(),
    }
}

fn summary_message(summary: &ClusterSummary, state: &ClusterState) -> v1::Glance {
    let standing = match summary.urgency {
        Urgency::Healthy => v1::Standing::Well,
        Urgency::Degraded => v1::Standing::Weak,
        Urgency::Changing => v1::Standing::Changing,
        Urgency::Unknown => v1::Standing::Unknown,
        Urgency::Stopped => v1::Standing::Stopped,
    };
    v1::Glance {
        sentence: summary.sentence.clone(),
        standing: standing.into(),
        takeovers: summary::recent_failovers(state).into_iter().map(failover).collect(),
        ..Default::default()
    }
}

fn failover(t: FailoverRecord) -> v1::Takeover {
    v1::Takeover {
        epoch: t.closed.0,
        from: t.from.to_string(),
        to: t.to.map(|to| to.to_string()).unwrap_or_default(),
        reason: close_reason(t.reason).into(),
        requested_by: t.by,
        begun_unix_ms: t.started.0,
        before_ms: t.before_ms,
        stopped_ms: t.stopped_ms,
        granted_ms: t.granted_ms,
        promoted_ms: t.promoted_ms,
        active_ms: t.active_ms,
        grants: t.grants,
        data_loss_accepted: t.loss_accepted,
        upgrade: t.is_upgrade,
    }
}

fn successor(s: Successor) -> v1::Successor {
    v1::Successor {
        member: s.member.to_string(),
        next: s.is_next,
        problems: s.problems.iter().map(ToString::to_string).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sorts_by_urgency_then_name() {
        let cluster = |name: &str, standing: v1::Standing| {
            let standing = standing.into();
            let glance = Some(v1::Glance { standing, ..Default::default() });
            v1::Cluster { name: name.to_owned(), glance, ..Default::default() }
        };
        use v1::Standing::{Changing, Stopped, Well};
        let mut all =
            [cluster("d", Well), cluster("c", Stopped), cluster("b", Changing), cluster("a", Well)];
        sort_by_urgency(&mut all);
        assert!(all.iter().map(|c| c.name.as_str()).eq(["c", "b", "a", "d"]));
    }
}
