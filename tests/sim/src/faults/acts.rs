//! Operator actions of a plan, such as switchover, pause and controller changes.
//!
//! Sends each request to the Raft leader and runs the steps of multi-step actions. An operator may
//! retry a request that got no response, but normally accepts a refusal.

use std::time::Duration;

use quorate_controller::Consensus as _;
use quorate_types::MemberName;
use quorate_world::exec;
use quorate_world::schedule::{self, Act, Topology};
use tokio::sync::oneshot;

use super::Faults;
use crate::node::daemon::Signal;
use crate::operator::{self, Outcome, Request};
use crate::world::cluster_name;
use crate::{SimClock, node};

/// Delay before an operator retries a request.
const AGAIN: Duration = Duration::from_millis(500);

impl Faults {
    pub(super) fn act(&self, number: usize) {
        if exec::now() >= self.horizon() {
            return;
        }
        let own = self.clone();
        drop(exec::spawn_on(exec::ScopeId::WORLD, async move { own.carry_out(number).await }));
    }

    async fn carry_out(self, number: usize) {
        let act = self.0.plan.operations[number].what.clone();
        let roles = self.roles();
        let say = |text: &str| {
            crate::trace(|| format!("operator {number}: {text}"));
            self.0.observer.operator(number, || text.to_owned());
        };
        say(&format!("begins: {act}"));
        let outcome = match act {
            Act::Switchover { target } => {
                let target = Some(Topology::member_name(target.resolve(&roles)));
                self.ask(Request::Switchover { target }).await
            }
            Act::Failover { target, accept_data_loss } => {
                let target = target.map(|who| Topology::member_name(who.resolve(&roles)));
                self.ask(Request::Failover { target, accept_data_loss }).await
            }
            Act::Restart { node } => {
                let member = Topology::member_name(node.resolve(&roles));
                self.ask(Request::Restart { member: Some(member) }).await
            }
            Act::Roll => self.ask(Request::Restart { member: None }).await,
            Act::Reinitialise { node } => {
                let member = Topology::member_name(node.resolve(&roles));
                self.ask(Request::Reinitialise { member }).await
            }
            Act::Pause { length_ms } => self.pause(length_ms).await,
            Act::Leave { node, away_ms } => {
                self.leave(Topology::member_name(node.resolve(&roles)), away_ms).await
            }
            Act::Retag { node, tags } => {
                let node = &self.0.nodes[node.resolve(&roles)];
                node.configure(|_, old| *old = old.as_ref().map(|_| tags));
                node.signal(Signal::LeaveRunning);
                Outcome::Begun { text: "its daemon starts anew".to_owned() }
            }
            Act::Set(setting) => self.ask(Request::Set(setting)).await,
            Act::RestartDaemon { node } => {
                self.0.nodes[node.resolve(&roles)].signal(Signal::LeaveRunning);
                Outcome::Begun { text: "its daemon starts anew".to_owned() }
            }
            Act::TransferLeadership { to } => match self.0.nodes[to.resolve(&roles)].raft_id() {
                Some(to) => self.ask(Request::Transfer { to }).await,
                None => Outcome::Refused { why: "it is no controller".to_owned() },
            },
            Act::AddController { node } => self.add(node).await,
            Act::RemoveController { node } => self.remove(node.resolve(&roles)).await,
            Act::ReplaceController { node } => self.replace(node.resolve(&roles)).await,
        };
        say(&match outcome {
            Outcome::Begun { text } => text,
            Outcome::Invited { id } => format!("it comes in as controller {id}"),
            Outcome::NotLeader => "no leader was found".to_owned(),
            Outcome::Refused { why } => format!("refused: {why}"),
            Outcome::Unknown { why } => format!("nobody knows: {why}"),
        });
    }

    /// Sends a request to the current Raft leader and runs it as a task of that daemon.
    async fn ask(&self, request: Request) -> Outcome {
        let Some(leader) = self.roles().leader else { return Outcome::NotLeader };
        let node = &self.0.nodes[leader];
        let (Some(part), Some(scope)) = (node.part(), node.daemon()) else {
            return Outcome::NotLeader;
        };
        let clock: SimClock = exec::MachineClock(node.place().machine);
        let (answer, answered) = oneshot::channel();
        drop(exec::spawn_on(scope, async move {
            let outcome = operator::ask(&part, &clock, &cluster_name(), request).await;
            // The operator may have stopped waiting.
            let _ = answer.send(outcome);
        }));
        answered.await.unwrap_or(Outcome::Unknown { why: "the daemon died".to_owned() })
    }

    /// Pauses the cluster and resumes it later. The resume is retried until it succeeds, so no
    /// pause is left behind.
    async fn pause(&self, length_ms: u64) -> Outcome {
        let paused = self.ask(Request::Pause).await;
        if !matches!(paused, Outcome::Begun { .. } | Outcome::Unknown { .. }) {
            return paused;
        }
        exec::sleep(Duration::from_millis(length_ms)).await;
        loop {
            match self.ask(Request::Resume).await {
                Outcome::Begun { .. } => return Outcome::Begun { text: "it is over".to_owned() },
                // The pause never took effect or has already ended.
                Outcome::Refused { why } if why.contains("not paused") => return paused,
                _ => exec::sleep(AGAIN).await,
            }
        }
    }

    /// Removes a member and later permits it to rejoin, retrying until that succeeds.
    async fn leave(&self, member: MemberName, away_ms: u64) -> Outcome {
        let asked = self.ask(Request::Leave { member: member.clone() }).await;
        if !matches!(asked, Outcome::Begun { .. } | Outcome::Unknown { .. }) {
            return asked;
        }
        let stays = || Outcome::Refused { why: "it stays".to_owned() };
        loop {
            match self.ask(Request::Gone { member: member.clone() }).await {
                Outcome::Begun { .. } => break,
                Outcome::Refused { why } if why == "it stays" => return stays(),
                _ => exec::sleep(AGAIN).await,
            }
        }
        exec::sleep(Duration::from_millis(away_ms)).await;
        loop {
            match self.ask(Request::Permit { member: member.clone() }).await {
                Outcome::Begun { .. } => {
                    return Outcome::Begun { text: "it was removed, and may come back".to_owned() };
                }
                // An earlier attempt succeeded, but its response was lost.
                Outcome::Refused { why }
                    if why.contains("was not removed") || why.contains("already") =>
                {
                    return stays();
                }
                _ => exec::sleep(AGAIN).await,
            }
        }
    }

    /// Retries a request until it succeeds or the fault phase ends.
    async fn insist(&self, request: Request) -> Outcome {
        loop {
            let outcome = self.ask(request.clone()).await;
            match outcome {
                Outcome::Begun { .. } | Outcome::Invited { .. } => return outcome,
                _ if exec::now() + AGAIN.as_nanos() as u64 >= self.horizon() => return outcome,
                _ => exec::sleep(AGAIN).await,
            }
        }
    }

    /// Requests a Raft ID for the node, and reconfigures the node if its current ID differs.
    async fn add(&self, at: schedule::Node) -> Outcome {
        let node = &self.0.nodes[at];
        if node.raft_id().is_none() {
            return Outcome::Refused { why: "it is no controller".to_owned() };
        }
        let outcome = self.insist(Request::Add { name: Topology::node_name(at) }).await;
        if let Outcome::Invited { id } = outcome
            && node.raft_id() != Some(id)
        {
            let mut members = self.voters();
            members.insert(id, node.peer());
            node.configure(|raft, _| {
                if let Some(raft) = raft {
                    (raft.node_id, raft.members, raft.may_found) = (id, members, false);
                }
            });
            // A store with the old identity belongs to the old host.
            node.kill_daemon();
            node.disk().wipe();
        }
        outcome
    }

    async fn remove(&self, node: schedule::Node) -> Outcome {
        match self.0.nodes[node].raft_id() {
            Some(id) => self.insist(Request::Remove { id }).await,
            None => Outcome::Refused { why: "it is no controller".to_owned() },
        }
    }

    /// Removes the old identity, then adds a new one. The addition is refused until the removal is
    /// complete.
    async fn replace(&self, node: schedule::Node) -> Outcome {
        match self.remove(node).await {
            Outcome::Begun { .. } => self.add(node).await,
            outcome => outcome,
        }
    }

    /// Returns the voters according to the leader, or the plan's initial voters if there is none.
    fn voters(&self) -> std::collections::BTreeMap<u64, crate::raft::Peer> {
        let leader = self.roles().leader;
        let part = leader.and_then(|leader| self.0.nodes[leader].part());
        part.map(|part| part.raft.metrics().voters).unwrap_or_else(|| {
            let voters = self.0.plan.topology.voters();
            node::peers(voters.iter().map(|n| (*n, Topology::node_name(*n))))
        })
    }
}
