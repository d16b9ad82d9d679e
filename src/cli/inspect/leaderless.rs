//! Status and diagnosis without a Raft leader: which controllers respond, and what that implies.
//!
//! A leader responds within milliseconds, and an election takes about a second. So a command that
//! has waited longer asks all controllers whether there is a leader at all, instead of waiting for
//! its full timeout.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_client::{Client, NO_ANSWER, beyond, node_of};
use quorate_domain::status::doctor;
use quorate_pb::v1;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::CommandContext;
use crate::failure::{Failure, UNREACHABLE};
use crate::render::output;

/// Time to wait for the Raft leader's response before probing the controllers to learn whether
/// there is a leader.
const LEADER_GRACE: Duration = Duration::from_millis(700);
/// Timeout for probing one controller's status. The API client gives half of it to each attempt.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1100);
/// Time to wait for an election if enough controllers respond.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time, in milliseconds, since a controller last responded to the Raft leader for it to
/// still count as a follower.
const CONTACT_MS_MAX: u64 = 1000;

/// The result of a request to the Raft leader: its response, or each controller's state if there is
/// no leader.
pub(crate) enum LeaderResult<T> {
    Response(T),
    Leaderless(ControllerStates),
}

/// The results of probing each controller individually.
#[derive(Debug, Clone, Default)]
pub(crate) struct ControllerStates {
    /// Status from each node that responded to the probe, keyed by the address at which it was
    /// reached.
    statuses: BTreeMap<String, v1::Status>,
    /// Probe results for every controller that any responding node knows.
    controllers: Vec<ControllerProbe>,
}

/// The result of probing one controller.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
struct ControllerProbe {
    controller: String,
    address: String,
    /// Why the controller is unreachable, or `None` if it responded.
    silent: Option<String>,
    /// The leader according to this controller. Empty if it knows none that responds.
    leader: String,
    /// Time that a write to its Raft store takes, if that delays elections.
    #[serde(skip_serializing_if = "Option::is_none")]
    slow_sync_ms: Option<u64>,
}

/// Waits for the leader's response as long as a leader exists or may soon be elected.
pub(crate) async fn await_leader<T>(
    client: &Client,
    response: impl Future<Output = Result<T, quorate_client::Error>>,
) -> Result<LeaderResult<T>, Failure> {
    let started = Instant::now();
    let mut response = std::pin::pin!(response);
    loop {
        let probe = async {
            sleep(LEADER_GRACE).await;
            probe_controllers(client).await
        };
        tokio::select! {
            biased;
            response = &mut response => return match response {
                Ok(response) => Ok(LeaderResult::Response(response)),
                Err(quorate_client::Error::NoLeader(_)) => Ok(LeaderResult::Leaderless(probe_controllers(client).await)),
                Err(error) => Err(error.into()),
            },
            states = probe => {
                let keep_waiting = states.has_leader()
                    || states.statuses.is_empty()
                    || (states.may_elect() && started.elapsed() < ELECTION_TIMEOUT);
                if !keep_waiting {
                    return Ok(LeaderResult::Leaderless(states));
                }
            }
        }
    }
}

/// Concurrently probes the endpoints and every controller that they name.
async fn probe_controllers(client: &Client) -> ControllerStates {
    let mut tasks = JoinSet::new();
    let mut probed = BTreeSet::new();
    let mut spawn_probe = |tasks: &mut JoinSet<_>, address: &str| {
        if probed.insert(address.to_owned()) {
            let address = address.to_owned();
            let one = client.of_one(&address, PROBE_TIMEOUT);
            tasks.spawn(async move { (request_status(one).await, address) });
        }
    };
    client.endpoints().iter().for_each(|endpoint| spawn_probe(&mut tasks, endpoint));
    let mut statuses: BTreeMap<String, v1::Status> = BTreeMap::new();
    let mut unreachable: BTreeMap<String, String> = BTreeMap::new();
    while let Some(joined) = tasks.join_next().await {
        let Ok((response, address)) = joined else { continue };
        match response {
            Ok(status) => {
                let controllers = status.raft.iter().flat_map(|raft| &raft.controllers);
                controllers.for_each(|c| spawn_probe(&mut tasks, &beyond(&address, &c.address)));
                statuses.insert(address, status);
            }
            Err(reason) => _ = unreachable.insert(node_of(&address).to_owned(), reason),
        }
    }
    let mut probes: BTreeMap<String, ControllerProbe> = BTreeMap::new();
    for controller in statuses.values().flat_map(|s| &s.raft).flat_map(|raft| &raft.controllers) {
        // The controller may have been reached at an address other than the one it advertises.
        let own_status = statuses.values().find(|status| status.node == controller.name);
        let error = unreachable.get(&controller.address).cloned();
        let one = ControllerProbe {
            controller: controller.name.clone(),
            address: controller.address.clone(),
            slow_sync_ms: own_status.and_then(|status| {
                status
                    .raft
                    .as_ref()?
                    .controllers
                    .iter()
                    .find(|c| c.id == controller.id)?
                    .slow_sync_ms
            }),
            silent: own_status.is_none().then(|| error.unwrap_or_else(|| NO_ANSWER.to_owned())),
            leader: own_status
                .and_then(|s| s.raft.as_ref())
                .map(|r| r.leader.clone())
                .unwrap_or_default(),
        };
        probes.insert(controller.name.clone(), one);
    }
    let mut probes: Vec<ControllerProbe> = probes.into_values().collect();
    // Clear stale leader names: a follower remembers its leader until it votes again.
    let reachable: BTreeSet<String> =
        probes.iter().filter(|a| a.silent.is_none()).map(|a| a.controller.clone()).collect();
    probes.iter_mut().filter(|a| !reachable.contains(&a.leader)).for_each(|a| a.leader.clear());
    ControllerStates { statuses, controllers: probes }
}

async fn request_status(mut client: Client) -> Result<v1::Status, String> {
    match client.status_of_any("").await {
        Ok(status) => Ok(status),
        Err(quorate_client::Error::Unreachable(failures)) => {
            Err(failures.into_iter().next().map_or_else(String::new, |s| s.why))
        }
        Err(error) => Err(error.to_string()),
    }
}

impl ControllerStates {
    /// Checks whether a controller is the leader and a majority follows it.
    fn has_leader(&self) -> bool {
        self.statuses.values().filter(|status| status.from_leader).any(|status| {
            let Some(raft) = &status.raft else { return false };
            let follows = |c: &&v1::Controller| {
                c.leader || c.last_contact_ms.is_some_and(|ms| ms <= CONTACT_MS_MAX)
            };
            raft.established
                && raft.controllers.iter().filter(follows).count() > raft.controllers.len() / 2
        })
    }

    /// Checks whether a majority of the controllers responds or is merely slow, so that a Raft
    /// leader may be elected soon.
    fn may_elect(&self) -> bool {
        let may_be_up =
            |a: &&ControllerProbe| a.silent.as_ref().is_none_or(|reason| reason == NO_ANSWER);
        self.controllers.iter().filter(may_be_up).count() > self.controllers.len() / 2
    }

    /// Returns the status of one cluster, or of all, from the responding node with the highest Raft
    /// term. The leader fields are cleared, because the node that they name is no longer the Raft
    /// leader.
    pub(crate) async fn status(
        &self,
        client: &Client,
        cluster: &str,
    ) -> Result<v1::Status, Failure> {
        let term = |status: &v1::Status| status.raft.as_ref().map_or(0, |raft| raft.term);
        let newest = self.statuses.iter().max_by_key(|(_, status)| term(status));
        let Some((address, status)) = newest else {
            return Err(Failure::refused(
                "no controller is reachable",
                "check that hanode is running: `systemctl status quorate`",
            ));
        };
        let mut status = match cluster {
            "" => status.clone(),
            _ => client.of_one(address, PROBE_TIMEOUT).status_of_any(cluster).await?,
        };
        status.from_leader = false;
        if let Some(raft) = &mut status.raft {
            raft.leader.clear();
            raft.leader_address.clear();
            raft.controllers.iter_mut().for_each(|c| c.leader = false);
        }
        Ok(status)
    }

    /// Describes the unreachable controllers.
    pub(crate) fn unreachable_text(&self) -> String {
        match unreachable(&self.controllers).as_slice() {
            [] => "all controllers are reachable, but none has been elected".to_owned(),
            [one] => format!("controller {one} is unreachable"),
            many => format!("controllers {} are unreachable", many.join(", ")),
        }
    }

    /// Returns the note that `hactl` shows with a cluster status that did not come from a Raft
    /// leader.
    pub(crate) fn note(&self) -> String {
        format!(
            "warning: no Raft leader: {}. This is the last committed state that one controller \
             knows; the current state of the members is unknown. Run `hactl explain` for what to \
             do.",
            self.unreachable_text()
        )
    }

    /// Builds the `hactl doctor` finding that the control plane has no Raft leader.
    pub(crate) fn diagnosis(&self) -> v1::Diagnosis {
        let finding = doctor::no_leader(&self.unreachable_text(), &unreachable(&self.controllers));
        quorate_api::convert::diagnosis("", &finding)
    }
}

fn unreachable(probes: &[ControllerProbe]) -> Vec<&str> {
    probes.iter().filter(|a| a.silent.is_some()).map(|a| a.controller.as_str()).collect()
}

/// Explains why there is no leader, as far as this client can tell.
pub(crate) fn explain(context: &CommandContext, states: &ControllerStates) -> Result<(), Failure> {
    let name = states.statuses.values().next().map_or("", |s| s.control_plane.as_str());
    output::value(context.format, &states.controllers, || text(name, &states.controllers))?;
    Err(Failure::AlreadyReported(UNREACHABLE))
}

fn text(control_plane: &str, probes: &[ControllerProbe]) -> String {
    let reachable = probes.iter().filter(|a| a.silent.is_none()).count();
    let majority = probes.len() / 2 + 1;
    let mut out =
        format!("control plane {control_plane}: no Raft leader (rule leader.available)\n");
    if reachable < majority {
        out.push_str(&format!(
            "- cause: quorum lost: {reachable} of {} controllers reachable from here, {majority} \
             required\n  next step: run `systemctl start quorate` on {}; the cluster then recovers \
             automatically\n- as a result: no failover or change is possible. A primary is fenced \
             when its lease expires, unless failsafe mode keeps it running; standbys continue to \
             serve reads\n  last resort: only if a majority is permanently lost, see `hactl recover \
             --help` and docs/disaster-recovery.md\n",
            probes.len(),
            unreachable(probes).join(", ")
        ));
    }
    for one in probes {
        let state = match &one.silent {
            Some(reason) => format!("is unreachable: {reason}"),
            None if one.leader.is_empty() => "is reachable and knows no Raft leader".to_owned(),
            None => format!("is reachable and reports {} as Raft leader", one.leader),
        };
        out.push_str(&format!("- controller {} ({}) {state}\n", one.controller, one.address));
    }
    if reachable >= majority {
        for one in probes {
            let Some(latency) = one.slow_sync_ms.map(Duration::from_millis) else { continue };
            let finding = doctor::check_slow_disk(&one.controller, latency);
            out.push_str(&format!("- {}\n  hint: {}\n", finding.message, finding.hint));
        }
        out.push_str(
            "- a majority is reachable from here: an election may be in progress, or the \
             controllers cannot reach each other\n  hint: try again, and check `journalctl -u \
             quorate` on each controller\n",
        );
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one(name: &str, unreachable: Option<&str>) -> ControllerProbe {
        ControllerProbe {
            controller: name.to_owned(),
            address: format!("{name}:1"),
            silent: unreachable.map(str::to_owned),
            leader: String::new(),
            slow_sync_ms: (name == "n2").then_some(2000),
        }
    }

    #[test]
    fn lost_majority_is_distinguished_from_election() {
        let lost = vec![one("n1", None), one("n2", Some("refused")), one("n3", Some("refused"))];
        let explanation = text("cp", &lost);
        assert!(
            explanation.contains("1 of 3 controllers reachable from here, 2 required"),
            "{explanation}"
        );
        assert!(
            explanation.contains("controller n2 (n2:1) is unreachable: refused"),
            "{explanation}"
        );
        let states = ControllerStates { controllers: lost, ..ControllerStates::default() };
        assert!(!states.may_elect());
        assert!(states.note().contains("controllers n2, n3 are unreachable"), "{}", states.note());

        let electing = vec![one("n1", None), one("n2", None), one("n3", Some("refused"))];
        let explanation = text("cp", &electing);
        assert!(explanation.contains("an election may be in progress"), "{explanation}");
        assert!(explanation.contains("the disk of controller n2 is slow"), "{explanation}");
        assert!(
            ControllerStates { controllers: electing, ..ControllerStates::default() }.may_elect()
        );
        // A controller that is merely slow may be the leader.
        let slow = vec![one("n1", None), one("n2", Some(NO_ANSWER)), one("n3", Some("refused"))];
        assert!(ControllerStates { controllers: slow, ..ControllerStates::default() }.may_elect());
    }

    #[test]
    fn leader_without_majority_does_not_count() {
        let controller = |name: &str, leader, last_contact_ms| v1::Controller {
            name: name.to_owned(),
            leader,
            last_contact_ms,
            ..Default::default()
        };
        let has_leader = |contact| {
            let raft = v1::Raft {
                established: true,
                controllers: vec![
                    controller("n1", true, None),
                    controller("n2", false, Some(contact)),
                    controller("n3", false, Some(60_000)),
                ],
                ..Default::default()
            };
            let status = v1::Status { from_leader: true, raft: Some(raft), ..Default::default() };
            let statuses = BTreeMap::from([("n1:1".to_owned(), status)]);
            ControllerStates { statuses, ..ControllerStates::default() }.has_leader()
        };
        assert!(has_leader(40) && !has_leader(5_000));
    }
}
