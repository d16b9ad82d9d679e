//! Status and diagnosis without a Raft leader: which controllers respond, and what that implies.
//!
//! A leader responds within milliseconds, and an election takes about a second. So a command that
//! has waited longer asks all controllers whether there is a leader at all, instead of waiting for
//! its full timeout.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_client::{Client, NO_ANSWER, beyond, node_of};
use quorate_pb::v1;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::failure::{Failure, UNREACHABLE};
use crate::{Context, output};

/// Time to wait for the leader's response before the controllers are probed.
const GRACE: Duration = Duration::from_millis(700);
/// Timeout for probing one controller. The client gives half of it to each attempt.
const ASK: Duration = Duration::from_millis(1100);
/// Time to wait for an election if enough controllers respond.
const ELECTION_MAX: Duration = Duration::from_secs(5);
/// A controller that has not responded to the leader for longer than this, in milliseconds, does
/// not count as following it.
const CONTACT_MS_MAX: u64 = 1000;

/// The leader's response, or the controllers' states if there is no leader.
pub(super) enum Led<T> {
    Answer(T),
    Leaderless(Outlook),
}

/// The results of probing each controller individually.
#[derive(Debug, Clone, Default)]
pub(super) struct Outlook {
    /// Status from each node that responded, keyed by the address that was used.
    known: BTreeMap<String, v1::Status>,
    /// Every controller that any of those nodes knows.
    asked: Vec<Asked>,
}

/// The result of probing one controller.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
struct Asked {
    controller: String,
    address: String,
    /// Why the controller is unreachable, or `None` if it responded.
    silent: Option<String>,
    /// The leader according to this controller. Empty if it knows none that responds.
    leader: String,
}

/// Waits for the leader's response as long as a leader exists or may soon be elected.
pub(super) async fn led<T>(
    client: &Client,
    answer: impl Future<Output = Result<T, quorate_client::Error>>,
) -> Result<Led<T>, Failure> {
    let begun = Instant::now();
    let mut answer = std::pin::pin!(answer);
    loop {
        let looked = async {
            sleep(GRACE).await;
            look(client).await
        };
        tokio::select! {
            biased;
            answer = &mut answer => return match answer {
                Ok(answer) => Ok(Led::Answer(answer)),
                Err(quorate_client::Error::NoLeader(_)) => Ok(Led::Leaderless(look(client).await)),
                Err(error) => Err(error.into()),
            },
            outlook = looked => {
                let waits = outlook.has_leader()
                    || outlook.known.is_empty()
                    || (outlook.may_elect() && begun.elapsed() < ELECTION_MAX);
                if !waits {
                    return Ok(Led::Leaderless(outlook));
                }
            }
        }
    }
}

/// Concurrently probes the endpoints and every controller that they name.
async fn look(client: &Client) -> Outlook {
    let mut asking = JoinSet::new();
    let mut begun = BTreeSet::new();
    let mut ask = |asking: &mut JoinSet<_>, address: &str| {
        if begun.insert(address.to_owned()) {
            let address = address.to_owned();
            let one = client.of_one(&address, ASK);
            asking.spawn(async move { (ask(one).await, address) });
        }
    };
    client.endpoints().iter().for_each(|endpoint| ask(&mut asking, endpoint));
    let mut known: BTreeMap<String, v1::Status> = BTreeMap::new();
    let mut silent: BTreeMap<String, String> = BTreeMap::new();
    while let Some(answered) = asking.join_next().await {
        let Ok((answer, address)) = answered else { continue };
        match answer {
            Ok(status) => {
                let controllers = status.raft.iter().flat_map(|raft| &raft.controllers);
                controllers.for_each(|c| ask(&mut asking, &beyond(&address, &c.address)));
                known.insert(address, status);
            }
            Err(why) => _ = silent.insert(node_of(&address).to_owned(), why),
        }
    }
    let mut asked: BTreeMap<String, Asked> = BTreeMap::new();
    for controller in known.values().flat_map(|s| &s.raft).flat_map(|raft| &raft.controllers) {
        // The controller may have been reached at an address other than the one it advertises.
        let own = known.values().find(|status| status.node == controller.name);
        let silence = silent.get(&controller.address).cloned();
        let one = Asked {
            controller: controller.name.clone(),
            address: controller.address.clone(),
            silent: own.is_none().then(|| silence.unwrap_or_else(|| NO_ANSWER.to_owned())),
            leader: own.and_then(|s| s.raft.as_ref()).map(|r| r.leader.clone()).unwrap_or_default(),
        };
        asked.insert(controller.name.clone(), one);
    }
    let mut asked: Vec<Asked> = asked.into_values().collect();
    // Clear stale leader names: a follower remembers its leader until it votes again.
    let answers: BTreeSet<String> =
        asked.iter().filter(|a| a.silent.is_none()).map(|a| a.controller.clone()).collect();
    asked.iter_mut().filter(|a| !answers.contains(&a.leader)).for_each(|a| a.leader.clear());
    Outlook { known, asked }
}

async fn ask(mut client: Client) -> Result<v1::Status, String> {
    match client.status_of_any("").await {
        Ok(status) => Ok(status),
        Err(quorate_client::Error::Unreachable(silences)) => {
            Err(silences.into_iter().next().map_or_else(String::new, |s| s.why))
        }
        Err(error) => Err(error.to_string()),
    }
}

impl Outlook {
    /// Checks whether a controller is the leader and a majority follows it.
    fn has_leader(&self) -> bool {
        self.known.values().filter(|status| status.from_leader).any(|status| {
            let Some(raft) = &status.raft else { return false };
            let follows = |c: &&v1::Controller| {
                c.leader || c.last_contact_ms.is_some_and(|ms| ms <= CONTACT_MS_MAX)
            };
            raft.established
                && raft.controllers.iter().filter(follows).count() > raft.controllers.len() / 2
        })
    }

    /// Checks whether a majority responds or is merely slow, so that a leader may be elected soon.
    fn may_elect(&self) -> bool {
        let here = |a: &&Asked| a.silent.as_ref().is_none_or(|why| why == NO_ANSWER);
        self.asked.iter().filter(here).count() > self.asked.len() / 2
    }

    /// Returns the status of one cluster, or of all, from the responding node with the highest
    /// term. The leader is cleared, because that node no longer leads.
    pub(super) async fn status(
        &self,
        client: &Client,
        cluster: &str,
    ) -> Result<v1::Status, Failure> {
        let term = |status: &v1::Status| status.raft.as_ref().map_or(0, |raft| raft.term);
        let newest = self.known.iter().max_by_key(|(_, status)| term(status));
        let Some((address, status)) = newest else {
            return Err(Failure::refused("no controller answers", "is hanode running?"));
        };
        let mut status = match cluster {
            "" => status.clone(),
            _ => client.of_one(address, ASK).status_of_any(cluster).await?,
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
    pub(super) fn missing(&self) -> String {
        let silent = self.asked.iter().filter(|a| a.silent.is_some());
        let names: Vec<&str> = silent.map(|a| a.controller.as_str()).collect();
        match names.as_slice() {
            [] => "all controllers answer, and none of them leads".to_owned(),
            [one] => format!("controller {one} does not answer"),
            many => format!("controllers {} do not answer", many.join(", ")),
        }
    }

    /// Returns the note shown with a status that did not come from a leader.
    pub(super) fn note(&self) -> String {
        format!(
            "there is no leader: {}. This is what was agreed on, as far as one controller knows; what \
             the members do now is not known. `hactl explain` says what to do.",
            self.missing()
        )
    }

    /// Returns the missing leader as a `hactl doctor` finding.
    pub(super) fn diagnosis(&self) -> v1::Diagnosis {
        v1::Diagnosis {
            check: "control-plane.leader".to_owned(),
            severity: v1::Severity::Problem.into(),
            what: format!(
                "the control plane has no leader, so nothing is failed over: {}",
                self.missing()
            ),
            todo: "start the controllers that do not answer: more than half of them must run and \
                   reach each other; `hactl explain` says more"
                .to_owned(),
            ..Default::default()
        }
    }
}

/// Explains why there is no leader, as far as this client can tell.
pub(super) fn explain(context: &Context, outlook: &Outlook) -> Result<(), Failure> {
    let name = outlook.known.values().next().map_or("", |s| s.control_plane.as_str());
    output::value(context.format, &outlook.asked, || text(name, &outlook.asked))?;
    Err(Failure::Said(UNREACHABLE))
}

fn text(control_plane: &str, asked: &[Asked]) -> String {
    let answering = asked.iter().filter(|a| a.silent.is_none()).count();
    let majority = asked.len() / 2 + 1;
    let mut out = format!("control plane {control_plane}: no leader (rule leader.available)\n");
    for one in asked {
        let said = match &one.silent {
            Some(why) => format!("does not answer: {why}"),
            None if one.leader.is_empty() => "answers, and knows no leader".to_owned(),
            None => format!("answers, and takes {} for the leader", one.leader),
        };
        out.push_str(&format!("- controller {} ({}) {said}\n", one.controller, one.address));
    }
    if answering >= majority {
        out.push_str(
            "- enough of them answer here: an election may be going on, or they do not reach each \
             other; try again, and look at their logs\n",
        );
        return out;
    }
    out.push_str(&format!(
        "- {answering} of {} answer here, and {majority} are needed: nothing is decided\n- a primary \
         is killed when its lease runs out; standbys go on serving reads of what they have\n- start \
         the controllers that are missing: the cluster then recovers without your help. Only where a \
         majority of them is lost for good: `hactl recover --help` and docs/recovery.md\n",
        asked.len()
    ));
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one(name: &str, silent: Option<&str>) -> Asked {
        Asked {
            controller: name.to_owned(),
            address: format!("{name}:1"),
            silent: silent.map(str::to_owned),
            leader: String::new(),
        }
    }

    #[test]
    fn a_lost_majority_is_told_from_an_election() {
        let lost = vec![one("n1", None), one("n2", Some("refused")), one("n3", Some("refused"))];
        let told = text("cp", &lost);
        assert!(told.contains("1 of 3 answer here, and 2 are needed"), "{told}");
        assert!(told.contains("controller n2 (n2:1) does not answer: refused"), "{told}");
        let outlook = Outlook { asked: lost, ..Outlook::default() };
        assert!(!outlook.may_elect());
        assert!(outlook.note().contains("controllers n2, n3 do not answer"), "{}", outlook.note());

        let electing = vec![one("n1", None), one("n2", None), one("n3", Some("refused"))];
        let told = text("cp", &electing);
        assert!(told.contains("an election may be going on"), "{told}");
        assert!(Outlook { asked: electing, ..Outlook::default() }.may_elect());
        // A controller that is merely slow may be the leader.
        let slow = vec![one("n1", None), one("n2", Some(NO_ANSWER)), one("n3", Some("refused"))];
        assert!(Outlook { asked: slow, ..Outlook::default() }.may_elect());
    }

    #[test]
    fn a_leader_that_nobody_follows_is_none() {
        let controller = |name: &str, leader, last_contact_ms| v1::Controller {
            name: name.to_owned(),
            leader,
            last_contact_ms,
            ..Default::default()
        };
        let leads = |contact| {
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
            let known = BTreeMap::from([("n1:1".to_owned(), status)]);
            Outlook { known, ..Outlook::default() }.has_leader()
        };
        assert!(leads(40) && !leads(5_000));
    }
}
