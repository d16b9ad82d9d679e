//! Doctor checks of failsafe mode: whether it can help, and which peers it depends on.

use std::collections::BTreeSet;

use quorate_types::MemberName;

use super::{Diagnosis, DoctorInput, Voter};
use crate::state::Tenure;

const CHECK: &str = "cluster.failsafe";

pub(super) fn failsafe(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let tenure = input.state.open_tenure();
    let armed = tenure.filter(|t| t.failsafe);
    if !input.state.spec.failsafe && armed.is_none() {
        return;
    }
    shared_hosts(input, findings);
    match (tenure, armed) {
        (_, Some(tenure)) => peers(input, tenure, findings),
        (Some(tenure), None) if input.state.members.len() > 1 => findings.push(Diagnosis::warning(
            CHECK,
            format!(
                "failsafe is on, and epoch {} was granted without: without controllers {} stops",
                tenure.epoch, tenure.member
            ),
            "it holds from the next epoch on: `hactl switchover`, or `hactl restart` of the primary, \
             begins one",
        )),
        (Some(tenure), None) => findings.push(Diagnosis::warning(
            CHECK,
            format!("failsafe is on, and {} has no other member to ask", tenure.member),
            "add members on other nodes, or switch it off: `hactl config set failsafe=false`",
        )),
        (None, None) => {}
    }
    if !input.state.spec.failsafe
        && let Some(tenure) = armed
    {
        findings.push(Diagnosis::warning(
            CHECK,
            format!("failsafe is off, and still holds for epoch {}", tenure.epoch),
            "`hactl switchover`, or `hactl restart` of the primary, begins an epoch without it",
        ));
    }
}

/// Warns about controllers that share hosts with members. Failsafe cannot cover their loss, because
/// the primary continues only while all members respond.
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
                "failsafe is on, and {} of {voters} controllers are on hosts of members ({}): where \
                 their majority is lost a member is lost too, and then the primary stops",
                shared.len(),
                shared.join(", ")
            ),
            "move the controllers to hosts without members, or switch failsafe off: it makes \
             takeovers slower",
        ));
    }
}

/// Checks that every failsafe peer can give the promise that extends the primary's lease, and that
/// enough peers remain for a failover.
fn peers(input: &DoctorInput<'_>, tenure: &Tenure, findings: &mut Vec<Diagnosis>) {
    for peer in &tenure.peers {
        let Some(reason) = peer_problem(input, tenure, peer) else { continue };
        let message = format!("without controllers {} stops: {peer} {reason}", tenure.member);
        let hint = "see that hanode runs there, and that `node.listen` of its node is reached from \
                    the primary's; or remove the member";
        findings.push(Diagnosis::warning(CHECK, message, hint).for_member(peer, input.state));
    }
    let hint = "add a member; it is a peer from the next epoch on: `hactl switchover`, or \
                `hactl restart` of the primary, begins one";
    match tenure.peers.len() {
        // Possible in a state from before the removal of the last peer was rejected.
        0 => findings.push(Diagnosis::problem(
            CHECK,
            format!(
                "no peer of epoch {} is left: if {} is lost nobody can take over",
                tenure.epoch, tenure.member
            ),
            hint,
        )),
        1 => findings.push(Diagnosis::warning(
            CHECK,
            format!(
                "{} has one peer: while both are lost nobody can take over, whoever joins",
                tenure.member
            ),
            hint,
        )),
        _ => {}
    }
}

/// Returns the known reason, if any, why this failsafe peer would not give the promise that extends
/// the primary's lease.
fn peer_problem(input: &DoctorInput<'_>, tenure: &Tenure, peer: &MemberName) -> Option<String> {
    if input.state.members.get(peer).is_none_or(|m| m.agent_address.is_none()) {
        return Some(
            "has not said where its agent listens (node.listen, node.advertise)".to_owned(),
        );
    }
    match input.report_of(peer) {
        None => Some("does not report".to_owned()),
        Some(o) if o.report.promised > tenure.epoch => {
            Some(format!("has promised epoch {} to the control plane", o.report.promised))
        }
        Some(_) => None,
    }
}
