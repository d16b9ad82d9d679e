//! Doctor checks of the controllers: their number, their hosts and their Raft replication.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Diagnosis;

/// Time without a response to the leader after which a controller is reported as unreachable.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of missing Raft log entries above which a controller is reported as lagging.
const MAX_LAG_ENTRIES: u64 = 1000;

/// Time after which a controller that responds but accepts no Raft log entries is reported as
/// stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A voter of the control plane, as the leader sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Voter {
    /// Node name.
    pub name: String,
    /// Host part of the controller's address.
    pub host: String,
    pub is_leader: bool,
    /// Time since the last response to the leader; `None` if unknown.
    pub since_last_response: Option<Duration>,
    /// Number of Raft log entries that the voter lacks; `None` if it never responded.
    pub lag_entries: Option<u64>,
    /// Time for which the voter has responded without accepting the entries that it lacks.
    pub stalled: Option<Duration>,
    /// Address at which the Raft leader contacts this controller.
    pub address: String,
    /// Address that the agent on this controller's node advertises, while that agent reports.
    pub advertised: Option<String>,
}

/// Runs the doctor checks of the controllers: their number, hosts and Raft replication.
pub fn check_controllers(voters: &[Voter]) -> Vec<Diagnosis> {
    let mut findings = Vec::new();
    voter_count(voters, &mut findings);
    hosts(voters, &mut findings);
    for voter in voters.iter().filter(|v| !v.is_leader) {
        replication(voter, &mut findings);
    }
    findings
}

fn voter_count(voters: &[Voter], findings: &mut Vec<Diagnosis>) {
    let check = "control-plane.voters";
    match voters.len() {
        0 => {}
        1 => findings.push(Diagnosis::warning(
            check,
            "there is one controller: while it is away nothing can be failed over",
            "run three controllers on three hosts; a witness needs no PostgreSQL",
        )),
        n if n.is_multiple_of(2) => findings.push(Diagnosis::warning(
            check,
            format!(
                "there are {n} controllers: an even number outlives the loss of {} of them, as \
                 {} would",
                (n - 1) / 2,
                n - 1
            ),
            "add a controller, such as a witness, or remove one",
        )),
        _ => {}
    }
}

fn hosts(voters: &[Voter], findings: &mut Vec<Diagnosis>) {
    let hosts: BTreeSet<&str> = voters.iter().map(|v| v.host.as_str()).collect();
    if voters.len() > 1 && hosts.len() == 1 {
        let host = hosts.first().copied().unwrap_or_default();
        findings.push(Diagnosis::warning(
            "control-plane.hosts",
            format!(
                "all {} controllers are on host {host}: its loss is the loss of all",
                voters.len()
            ),
            "move them to hosts that do not fail together",
        ));
    }
}

fn replication(voter: &Voter, findings: &mut Vec<Diagnosis>) {
    let check = "control-plane.follows";
    let Voter { name, address, .. } = voter;
    if let Some(stalled) = voter.stalled.filter(|stalled| *stalled > STALL_TIMEOUT) {
        let message = format!(
            "controller {name} answers but has accepted no Raft log entry for {} s: it does not \
             count toward a majority",
            stalled.as_secs()
        );
        let hint = format!(
            "check the log of hanode and the disk on {name}, and restart hanode there; if that does \
             not help, replace the controller as docs/nodes.md describes"
        );
        findings.push(Diagnosis {
            node: Some(name.clone()),
            ..Diagnosis::warning(check, message, hint)
        });
        return;
    }
    let moved = voter.advertised.as_ref().filter(|advertised| *advertised != address);
    let hint = match moved {
        Some(advertised) => format!(
            "{name} runs at {advertised}, but the leader contacts it at {address}: set the new \
             address in [[controller]] on the other controllers and restart hanode there, one at a time"
        ),
        None => format!(
            "see that hanode runs on {name}, and that the leader can reach it at {address}; if that \
             address has changed, update [[controller]] on the other controllers"
        ),
    };
    let message = match (voter.since_last_response, voter.lag_entries) {
        (Some(elapsed), _) if elapsed > UNREACHABLE_TIMEOUT => {
            format!("controller {} has not answered for {} s", voter.name, elapsed.as_secs())
        }
        (None, None) => {
            format!("controller {} has not answered since the leader's election", voter.name)
        }
        (_, Some(lag)) if lag > MAX_LAG_ENTRIES => {
            format!("controller {} is {lag} entries of the log behind", voter.name)
        }
        _ => return,
    };
    let node = Some(voter.name.clone());
    findings.push(Diagnosis { node, ..Diagnosis::warning(check, message, hint) });
}
