//! Doctor checks of the controllers: their number, their hosts and their Raft replication.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Diagnosis;

/// Time without a response to the leader after which a controller is reported as unreachable.
const SILENT: Duration = Duration::from_secs(5);
/// Number of missing Raft log entries above which a controller is reported as lagging.
const BEHIND_ENTRIES: u64 = 1000;

/// A controller that answers but accepts no entry for this long is reported.
const STALL_MAX: Duration = Duration::from_secs(10);

/// A voter of the control plane, as the leader sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Voter {
    /// Node name.
    pub name: String,
    /// Host part of the address.
    pub host: String,
    pub is_leader: bool,
    /// Time since the last response to the leader; `None` if unknown.
    pub silent: Option<Duration>,
    /// Number of Raft log entries that the voter lacks; `None` if it never responded.
    pub lag_entries: Option<u64>,
    /// Time for which the voter has responded without accepting the entries that it lacks.
    pub stalled: Option<Duration>,
    /// The address at which the leader contacts it.
    pub address: String,
    /// The address that the agent on its node advertises, while that agent reports.
    pub advertised: Option<String>,
}

/// Runs the checks of the controllers.
pub fn group(voters: &[Voter]) -> Vec<Diagnosis> {
    let mut found = Vec::new();
    number(voters, &mut found);
    hosts(voters, &mut found);
    for voter in voters.iter().filter(|v| !v.is_leader) {
        follows(voter, &mut found);
    }
    found
}

fn number(voters: &[Voter], found: &mut Vec<Diagnosis>) {
    let check = "control-plane.voters";
    match voters.len() {
        0 => {}
        1 => found.push(Diagnosis::warning(
            check,
            "there is one controller: while it is away nothing can be failed over",
            "run three controllers on three hosts; a witness needs no PostgreSQL",
        )),
        n if n.is_multiple_of(2) => found.push(Diagnosis::warning(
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

fn hosts(voters: &[Voter], found: &mut Vec<Diagnosis>) {
    let hosts: BTreeSet<&str> = voters.iter().map(|v| v.host.as_str()).collect();
    if voters.len() > 1 && hosts.len() == 1 {
        let host = hosts.first().copied().unwrap_or_default();
        found.push(Diagnosis::warning(
            "control-plane.hosts",
            format!(
                "all {} controllers are on host {host}: its loss is the loss of all",
                voters.len()
            ),
            "move them to hosts that do not fail together",
        ));
    }
}

fn follows(voter: &Voter, found: &mut Vec<Diagnosis>) {
    let check = "control-plane.follows";
    let Voter { name, address, .. } = voter;
    if let Some(stalled) = voter.stalled.filter(|stalled| *stalled > STALL_MAX) {
        let what = format!(
            "controller {name} answers but has accepted no Raft log entry for {} s: it does not \
             count toward a majority",
            stalled.as_secs()
        );
        let todo = format!(
            "check the log of hanode and the disk on {name}, and restart hanode there; if that does \
             not help, replace the controller as docs/nodes.md describes"
        );
        found.push(Diagnosis { node: Some(name.clone()), ..Diagnosis::warning(check, what, todo) });
        return;
    }
    let moved = voter.advertised.as_ref().filter(|advertised| *advertised != address);
    let todo = match moved {
        Some(advertised) => format!(
            "{name} runs at {advertised}, but the leader contacts it at {address}: set the new \
             address in [[controller]] on the other controllers and restart hanode there, one at a time"
        ),
        None => format!(
            "see that hanode runs on {name}, and that the leader can reach it at {address}; if that \
             address has changed, update [[controller]] on the other controllers"
        ),
    };
    let what = match (voter.silent, voter.lag_entries) {
        (Some(silent), _) if silent > SILENT => {
            format!("controller {} has not answered for {} s", voter.name, silent.as_secs())
        }
        (None, None) => {
            format!("controller {} has not answered since the leader's election", voter.name)
        }
        (_, Some(lag)) if lag > BEHIND_ENTRIES => {
            format!("controller {} is {lag} entries of the log behind", voter.name)
        }
        _ => return,
    };
    let node = Some(voter.name.clone());
    found.push(Diagnosis { node, ..Diagnosis::warning(check, what, todo) });
}
