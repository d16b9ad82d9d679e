//! Doctor checks of failsafe mode, in which the other members keep the primary running while no
//! controller responds: whether it can help, and which members it depends on.

use std::collections::BTreeSet;

use quorate_types::MemberName;

use super::{Diagnosis, DoctorInput, Symptom, Voter};
use crate::protocol::failsafe::PromiseQuorum;
use crate::state::Tenure;

const CHECK: &str = "cluster.failsafe";

pub(super) fn failsafe(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let tenure = input.state.open_tenure();
    let armed = tenure.filter(|t| t.failsafe);
    if !input.state.spec.failsafe && armed.is_none() {
        return;
    }
    match (tenure, armed) {
        (_, Some(tenure)) => {
            unavailable_promises(input, tenure, findings);
            if tenure.needs_peer_witness() {
                shared_hosts(input, findings);
                peer_count(tenure, findings);
            } else if tenure.peers.is_empty()
                && PromiseQuorum::for_round(input.state, tenure).is_none()
            {
                // Without synchronous standbys, the quorum rule depends on the peers too.
                peer_count(tenure, findings);
            }
        }
        (Some(tenure), None) if input.state.members.len() > 1 => findings.push(Diagnosis::warning(
            CHECK,
            format!(
                "failsafe is enabled but not in effect on timeline {}: primary {} will stop if \
                 the controllers are unreachable",
                tenure.epoch, tenure.member
            ),
            "run `hactl switchover` or restart the primary: failsafe takes effect at the next \
             promotion",
        )),
        (Some(tenure), None) => findings.push(Diagnosis::warning(
            CHECK,
            format!("failsafe is enabled but has no effect: {} is the only member", tenure.member),
            "add members on other nodes, or disable it with `hactl config set failsafe=false`",
        )),
        (None, None) => {}
    }
    if !input.state.spec.failsafe
        && let Some(tenure) = armed
    {
        findings.push(Diagnosis::warning(
            CHECK,
            format!("failsafe is disabled but still in effect on timeline {}", tenure.epoch),
            "run `hactl switchover` or restart the primary: the change takes effect at the next \
             promotion",
        ));
    }
}

/// Warns about controllers that share hosts with members. Failsafe mode cannot keep the primary
/// running when those hosts fail, because it needs a response from every member.
fn shared_hosts(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let voters = input.voters.len();
    let nodes: BTreeSet<&str> = input.state.members.values().map(|m| m.node.as_str()).collect();
    let host = |address: &str| address.rsplit_once(':').map(|(host, _)| host.to_owned());
    let addresses = input.state.members.values();
    let addresses = addresses.flat_map(|m| [Some(m.address.as_str()), m.agent_address.as_deref()]);
    let hosts: BTreeSet<String> = addresses.flatten().filter_map(host).collect();
    let shares = |v: &&Voter| {
        nodes.contains(v.name.as_str()) || (!v.host.is_empty() && hosts.contains(&v.host))
    };
    let shared: Vec<&str> = input.voters.iter().filter(shares).map(|v| v.name.as_str()).collect();
    // Number of lost controllers at which the majority is gone.
    let too_many = voters.div_ceil(2);
    if voters > 0 && voters - shared.len() < too_many {
        findings.push(Diagnosis::warning(
            CHECK,
            format!(
                "failsafe is enabled, but {} of {voters} controllers share a host with a member \
                 ({}): losing a majority of the controllers also loses a member, so the primary \
                 would still stop",
                shared.len(),
                shared.join(", ")
            ),
            "move the controllers to hosts without members, or run `hactl config set \
             failsafe=false`, since failsafe slows down failovers",
        ));
    }
}

/// Checks that enough members can extend the primary's lease by promising to stay out of failovers.
fn unavailable_promises(input: &DoctorInput<'_>, tenure: &Tenure, findings: &mut Vec<Diagnosis>) {
    let Some(quorum) = PromiseQuorum::for_round(input.state, tenure) else { return };
    let problems = quorum.members.iter().filter_map(|m| Some((m, peer_problem(input, tenure, m)?)));
    let problems: Vec<_> = problems.collect();
    if quorum.members.len() - problems.len() >= quorum.needed {
        return;
    }
    for (peer, reason) in problems {
        let message = format!(
            "primary {} will stop if the controllers are unreachable: failsafe peer {peer} \
             {reason}",
            tenure.member
        );
        let hint = "run `systemctl status quorate` on its node and check that the primary's node can \
             reach its node.listen address, or run `hactl member remove MEMBER`";
        let finding = Diagnosis::warning(CHECK, message, hint).showing(Symptom::Ineligible);
        findings.push(finding.for_member(peer, input.state));
    }
}

/// Checks that enough peers remain as witnesses for a failover.
fn peer_count(tenure: &Tenure, findings: &mut Vec<Diagnosis>) {
    let hint = "add a member, then run `hactl switchover` or restart the primary: new members become \
         failsafe peers at the next promotion";
    match tenure.peers.len() {
        // Possible in a state from before the removal of the last peer was rejected.
        0 => findings.push(Diagnosis::problem(
            CHECK,
            format!(
                "no failsafe peer is left on timeline {}: no failover is possible if {} fails",
                tenure.epoch, tenure.member
            ),
            hint,
        )),
        1 => findings.push(Diagnosis::warning(
            CHECK,
            format!(
                "{} has only one failsafe peer: no failover is possible while both are down, \
                 even to a new member",
                tenure.member
            ),
            hint,
        )),
        _ => {}
    }
}

/// Returns the known reason, if any, why this member would not extend the primary's lease in
/// failsafe mode by promising to stay out of failovers.
fn peer_problem(input: &DoctorInput<'_>, tenure: &Tenure, peer: &MemberName) -> Option<String> {
    if input.state.members.get(peer).is_none_or(|m| m.agent_address.is_none()) {
        return Some(
            "has not advertised its agent's address (node.listen, node.advertise)".to_owned(),
        );
    }
    match input.report_of(peer) {
        None => Some("is unreachable".to_owned()),
        Some(o) if o.report.promised > tenure.epoch => Some(format!(
            "has already stopped streaming for a failover to timeline {}",
            o.report.promised
        )),
        Some(_) => None,
    }
}
