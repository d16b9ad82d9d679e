//! Doctor checks of the controllers: their number, their hosts and their Raft replication.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_types::ZoneName;
use quorate_types::plural::counted;

use super::{Causality, Diagnosis, Evidence};
use crate::protocol::machine::RefusedMachine;
use crate::state::alarm::bounded;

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
    /// The controller's zone; `None` if it has none or the leader has not learned it.
    pub zone: Option<ZoneName>,
}

impl Voter {
    pub(crate) fn responds(&self) -> bool {
        self.is_leader || self.since_last_response.is_some_and(|since| since < UNREACHABLE_TIMEOUT)
    }
}

/// Checks that the Raft leader is not known to have lost its majority.
pub(super) fn has_quorum(voters: &[Voter]) -> bool {
    voters.is_empty() || voters.iter().filter(|voter| voter.responds()).count() > voters.len() / 2
}

/// Reports a control plane without a Raft leader. `suspects` are the controllers to look at.
pub fn no_leader(reason: &str, suspects: &[&str]) -> Diagnosis {
    let nodes =
        if suspects.is_empty() { "each controller".to_owned() } else { suspects.join(", ") };
    let finding = Diagnosis::problem(
        "control-plane.leader",
        format!("the control plane has no Raft leader, so no failover is possible: {reason}"),
        format!(
            "run `systemctl status quorate` on {nodes}; the cluster recovers automatically once a \
             majority of the controllers can reach each other"
        ),
    );
    Diagnosis { causality: Causality::RootCause, ..finding }
}

/// Runs the doctor checks of the controllers: their number, hosts and Raft replication.
pub fn check_controllers(voters: &[Voter]) -> Vec<Diagnosis> {
    let mut findings = Vec::new();
    voter_count(voters, &mut findings);
    hosts(voters, &mut findings);
    super::zones::controllers(voters, &mut findings);
    for voter in voters.iter().filter(|v| !v.is_leader) {
        replication(voter, &mut findings);
    }
    let evidence = Evidence::about_controllers(voters);
    findings.iter_mut().for_each(|finding| evidence.restrict(finding));
    findings
}

/// Reports controllers that run different builds, given the version by node name. An empty version
/// is unknown.
pub fn check_controller_versions(versions: &BTreeMap<String, String>) -> Option<Diagnosis> {
    let mut nodes: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (node, version) in versions.iter().filter(|(_, version)| !version.is_empty()) {
        nodes.entry(bounded(version)).or_default().push(node);
    }
    let groups: Vec<String> =
        nodes.iter().map(|(version, nodes)| format!("{version} ({})", nodes.join(", "))).collect();
    (groups.len() > 1).then(|| {
        Diagnosis::warning(
            "control-plane.versions",
            format!("controllers run different versions of hanode: {}", groups.join(", ")),
            "finish the upgrade: install the latest version on every node and run `systemctl \
             restart quorate` there",
        )
    })
}

/// Reports a machine that claims a node's identity.
pub fn check_refused_machine(machine: &RefusedMachine) -> Diagnosis {
    Diagnosis {
        node: Some(machine.claim.node.to_string()),
        ..Diagnosis::problem("control-plane.identity", machine.to_string(), machine.hint())
    }
}

/// Reports a controller whose Raft store takes `latency` for a sync.
pub fn check_slow_disk(name: &str, latency: Duration) -> Diagnosis {
    let message = format!(
        "the disk of controller {name} is slow: a write to its Raft store takes at least {} ms, \
         which delays elections and failovers",
        latency.as_millis()
    );
    let hint = format!("check `iostat -x 1` on {name}, and put node.data_dir on a dedicated disk");
    Diagnosis {
        node: Some(name.to_owned()),
        ..Diagnosis::warning("control-plane.disk", message, hint)
    }
}

fn voter_count(voters: &[Voter], findings: &mut Vec<Diagnosis>) {
    let check = "control-plane.voters";
    match voters.len() {
        0 => {}
        1 => findings.push(Diagnosis::warning(
            check,
            "there is only one controller: no failover is possible while it is down",
            "run three controllers on three hosts: add them with `hactl node add`; a witness \
             does not need PostgreSQL",
        )),
        n if n.is_multiple_of(2) => findings.push(Diagnosis::warning(
            check,
            format!(
                "{n} voters tolerate {}, the same as {}",
                counted((n - 1) / 2, "failure"),
                n - 1
            ),
            "add a controller, such as a witness, with `hactl node add`, or remove one with \
             `hactl node remove NAME`",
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
                "all {} controllers are on host {host}, which is a single point of failure",
                voters.len()
            ),
            "move the controllers to hosts that fail independently (see docs/operations.md)",
        ));
    }
}

fn replication(voter: &Voter, findings: &mut Vec<Diagnosis>) {
    let check = "control-plane.follows";
    let Voter { name, address, .. } = voter;
    if let Some(stalled) = voter.stalled.filter(|stalled| *stalled > STALL_TIMEOUT) {
        let message = format!(
            "controller {name} responds but has accepted no Raft log entry for {} s: it does not \
             count toward a majority",
            stalled.as_secs()
        );
        let hint = format!(
            "check `hactl logs {name}` and the disk on {name}, then run `systemctl restart \
             quorate` there; if that does not help, replace the controller (see docs/operations.md)"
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
            "{name} runs at {advertised}, but the Raft leader contacts it at {address}: check \
             that the controllers can reach the new address; `hactl logs` on the Raft leader says \
             why it was refused"
        ),
        None => format!(
            "run `systemctl status quorate` on {name} and check that the Raft leader can reach \
             it at {address}; if that address has changed, set the new one in the configuration \
             file of {name} and run `hactl node move`; if {name} runs and is reachable, `hactl logs` \
             on the Raft leader says why it is refused"
        ),
    };
    let message = match (voter.since_last_response, voter.lag_entries) {
        (Some(elapsed), _) if elapsed > UNREACHABLE_TIMEOUT => {
            format!("controller {} has been unreachable for {} s", voter.name, elapsed.as_secs())
        }
        (None, None) => {
            format!(
                "controller {} has been unreachable since the Raft leader was elected",
                voter.name
            )
        }
        (_, Some(lag)) if lag > MAX_LAG_ENTRIES => {
            format!("controller {} is {lag} entries behind in the Raft log", voter.name)
        }
        _ => return,
    };
    let node = Some(voter.name.clone());
    findings.push(Diagnosis { node, ..Diagnosis::warning(check, message, hint) });
}
