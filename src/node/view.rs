//! The single task that builds and publishes the node's view.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::Config;
use quorate_controller::Memory;
use quorate_domain::ControlState;
use quorate_domain::view::{AgentView, Controller, Leadership, Snapshot, View};
use quorate_host::clock::Clock;
use quorate_host::runtime::{Boxed, first_of};
use quorate_host::watch;
use quorate_raft::Peer;
use quorate_types::BootTime;

use crate::Raft;

/// Maximum age of the view. Changes to the replicated state, the Raft role and the agent's snapshot
/// appear immediately. The leader's observations and the contacts between controllers have no
/// change notification, so they are polled.
const AGE_MAX: Duration = Duration::from_millis(100);
/// Copying the leader's observations of a thousand clusters takes milliseconds. The interval
/// between copies is this many times the duration of a copy, which limits it to a fiftieth of a
/// core, but never longer than `COPY_AGE_MAX`.
const COPY_SHARE: u32 = 50;
const COPY_AGE_MAX: Duration = Duration::from_millis(500);

/// Handles to the controller while it participates in the Raft group. They are replaced whenever
/// the store is reopened.
#[derive(Clone)]
pub(super) struct Part {
    pub(super) raft: Raft,
    pub(super) memory: Arc<Memory>,
}

/// The running controller, or the reason why there is none.
pub(super) type Taken = Result<Part, String>;

/// Accessors for the state of the node's agent.
#[derive(Clone)]
pub(super) struct Shown {
    pub(super) told: watch::Receiver<Arc<Snapshot>>,
    pub(super) leads: quorate_agent::Leads,
    pub(super) own: quorate_agent::Owned,
    pub(super) observe: quorate_agent::Observe,
}

/// Builds and publishes the node's view.
pub(super) struct Writer<C> {
    clock: Arc<C>,
    part: watch::Receiver<Taken>,
    agent: Option<Shown>,
    view: watch::Sender<Arc<View>>,
    /// When the local members were last polled.
    looked: BootTime,
    /// When the leader's observations are next copied.
    copy_at: BootTime,
}

impl<C: Clock> Writer<C> {
    /// Creates the writer and publishes the first view.
    pub(super) fn new(
        config: &Config,
        clock: Arc<C>,
        part: watch::Receiver<Taken>,
        agent: Option<Shown>,
    ) -> Self {
        // The voters come from the Raft log. Until it is available, use the configured controllers.
        let configured = config.controllers.iter().map(|c| Controller {
            id: c.id,
            name: c.name.to_string(),
            address: c.address.to_string(),
            ..Controller::default()
        });
        let view = watch::Sender::new(Arc::new(View {
            control_plane: config.control_plane.clone(),
            node: config.node.name.to_string(),
            node_id: config.raft.node_id.unwrap_or_default(),
            controllers: configured.collect(),
            ..View::default()
        }));
        let (looked, copy_at) = Default::default();
        let mut writer = Self { clock, part, agent, view, looked, copy_at };
        writer.write();
        writer
    }

    /// Subscribes to the view.
    pub(super) fn view(&self) -> watch::Receiver<Arc<View>> {
        self.view.subscribe()
    }

    /// Updates the view until the future is dropped.
    pub(super) async fn run(mut self) {
        loop {
            // Mark the values as seen before reading them, so that no change is missed.
            let part = self.part.borrow_and_update().clone().ok();
            let raft = part.map(|Part { raft, .. }| (raft.applied(), raft.role(), raft.fitness()));
            let mut raft = raft.map(|(a, r, f)| (seen(a), seen(r), seen(f)));
            let mut told = self.agent.as_ref().map(|agent| seen(agent.told.clone()));
            self.write();
            let old = tokio::time::sleep(AGE_MAX);
            let mut news: Vec<Boxed<'_, ()>> = vec![Box::pin(self.part.another()), Box::pin(old)];
            if let Some((applied, role, fitness)) = &mut raft {
                news.push(Box::pin(applied.another()));
                news.push(Box::pin(role.another()));
                news.push(Box::pin(fitness.another()));
            }
            if let Some(told) = &mut told {
                news.push(Box::pin(told.another()));
            }
            first_of(news).await;
        }
    }

    /// Publishes a new view. Subscribers are woken only if the state or the leadership changed.
    fn write(&mut self) {
        let view = Arc::new(self.look());
        self.view.send_if_modified(|held| {
            let news = view.index != held.index
                || view.leadership != held.leadership
                || !Arc::ptr_eq(&view.state, &held.state);
            *held = view;
            news
        });
    }

    fn look(&mut self) -> View {
        let (now, before) = (self.clock.now(), self.view.get());
        let part = self.part.get().ok();
        let raft = part.as_ref().map(|part| &part.raft);
        let leadership = raft.map(leadership).unwrap_or_default();
        let due = now.since(self.looked) >= AGE_MAX || leadership != before.leadership;
        if due {
            self.looked = now;
        }
        let known = before.agent.as_ref();
        let agent = self.agent.as_ref().map(|agent| agent_view(agent, known, now, due));
        let (index, state) = match (raft.map(|raft| raft.applied().get()), &agent) {
            // A reopened store replays entries that the view already has, so never go back.
            (Some(applied), _) if applied.index >= before.index => {
                (applied.index, applied.state.clone())
            }
            (None, Some(agent)) if before.node_id == 0 => of_clusters(&agent.told, &before),
            _ => (before.index, before.state.clone()),
        };
        let clusters = match &part {
            None => Arc::default(),
            Some(_) if now < self.copy_at && leadership == before.leadership => {
                before.clusters.clone()
            }
            Some(part) => {
                let clusters = Arc::new(part.memory.clusters(now));
                let pause = COPY_SHARE * self.clock.now().since(now);
                self.copy_at = now.plus(pause.clamp(AGE_MAX, COPY_AGE_MAX));
                clusters
            }
        };
        let leader = leadership.leader.as_ref().map(|l| l.id);
        let leader = leader.or(leadership.is_leader.then_some(before.node_id));
        let numbers = raft.map(|raft| raft.metrics());
        let numbers = numbers.as_ref().filter(|numbers| !numbers.voters.is_empty());
        let known = |c: &Controller| Controller {
            is_leader: leader == Some(c.id),
            last_contact: None,
            lag_entries: None,
            stalled: None,
            ..c.clone()
        };
        View {
            now,
            wall: self.clock.wall(),
            control_plane: before.control_plane.clone(),
            node: before.node.clone(),
            node_id: before.node_id,
            generation: raft.map_or(0, |raft| raft.generation().0),
            state,
            index,
            controllers: match numbers {
                Some(numbers) => members(numbers, &numbers.voters, leader),
                None => before.controllers.iter().map(known).collect(),
            },
            learners: numbers.map(|n| members(n, &n.learners, leader)).unwrap_or_default(),
            reachable: raft.map(|raft| raft.reachable()).unwrap_or_default(),
            append_latency: numbers.map(|n| n.append_latency).unwrap_or_default(),
            commit_latency: numbers.map(|n| n.commit_latency).unwrap_or_default(),
            group: raft.and_then(|raft| raft.group()).map(|(group, _)| group),
            leadership,
            clusters,
            agent,
        }
    }
}

fn seen<T>(mut receiver: watch::Receiver<T>) -> watch::Receiver<T> {
    drop(receiver.borrow_and_update());
    receiver
}

fn leadership(raft: &Raft) -> Leadership {
    let role = raft.role().get();
    // An unfit leader may have been deposed long ago, so it is not shown as the leader.
    let fit = !role.is_leader || raft.is_fit();
    let known = if role.is_leader { role.leader } else { raft.known_leader() };
    Leadership {
        is_leader: role.is_leader && fit,
        established: role.established && fit,
        leader: known.filter(|_| fit).map(leader),
        term: role.term,
        since: role.since,
    }
}

/// Converts the Raft leader to its entry in the view.
pub(super) fn leader(quorate_raft::Leader { id, peer }: quorate_raft::Leader) -> Controller {
    let Peer { name, address } = peer;
    Controller { id, name, address, is_leader: true, ..Controller::default() }
}

/// Builds the view's entries for these Raft members, with their replication metrics.
fn members(
    numbers: &quorate_raft::Metrics,
    members: &BTreeMap<u64, Peer>,
    leader: Option<u64>,
) -> Vec<Controller> {
    let one = |(id, peer): (&u64, &Peer)| Controller {
        id: *id,
        name: peer.name.clone(),
        address: peer.address.clone(),
        is_leader: leader == Some(*id),
        last_contact: numbers.contacts.get(id).copied(),
        lag_entries: numbers.lag_entries.get(id).copied().flatten(),
        stalled: numbers.stalled.get(id).copied(),
    };
    members.iter().map(one).collect()
}

fn agent_view(agent: &Shown, before: Option<&AgentView>, now: BootTime, due: bool) -> AgentView {
    let told = agent.told.get();
    // Every response from the leader creates a new snapshot, even if nothing changed.
    let heard = match before {
        Some(before) if Arc::ptr_eq(&before.told, &told) => before.heard,
        _ => (told.index > 0).then_some(now),
    };
    let members = match before {
        Some(before) if !due => before.members.clone(),
        _ => Arc::new((agent.own)()),
    };
    AgentView { told, heard, leads: (agent.leads)(), members }
}

/// Builds the replicated state and its index from the agent's snapshot.
fn of_clusters(told: &Snapshot, before: &View) -> (u64, Arc<ControlState>) {
    let known = before.agent.as_ref().map(|agent| (agent.told.generation, agent.told.index));
    if known == Some((told.generation, told.index)) {
        return (before.index, before.state.clone());
    }
    let clusters = told.clusters.iter().map(|(name, c)| (name.clone(), (**c).clone().into()));
    let (level, access) = (told.level, (*told.access).clone());
    let state = ControlState { clusters: clusters.collect(), level, access, ..Default::default() };
    (told.index, Arc::new(state))
}

#[cfg(test)]
mod tests {
    use quorate_domain::state::{ClusterSpec, ClusterState};
    use quorate_host::clock::BootClock;
    use quorate_types::ClusterName;

    use super::*;

    #[test]
    fn a_node_without_a_controller_shows_what_its_agent_was_told() {
        let told = watch::Sender::<Arc<Snapshot>>::default();
        let part = watch::Sender::new(Err("this node has no controller".to_owned()));
        let mut writer = Writer {
            clock: Arc::new(BootClock),
            part: part.subscribe(),
            agent: Some(Shown {
                observe: Arc::new(|_| {}),
                told: told.subscribe(),
                leads: Arc::new(|| true),
                own: Arc::new(Vec::new),
            }),
            view: watch::Sender::default(),
            looked: BootTime::default(),
            copy_at: BootTime::default(),
        };
        let mut view = writer.view();
        writer.write();
        let first = view.borrow_and_update().agent.clone().unwrap();
        assert!(first.leads && first.heard.is_none());

        let main = ClusterName::new("main").unwrap();
        let state = Arc::new(ClusterState::new(ClusterSpec::of(Vec::new())));
        let tell = || {
            let clusters = BTreeMap::from([(main.clone(), state.clone())]);
            told.send_replace(Arc::new(Snapshot { index: 7, clusters, ..Snapshot::default() }));
        };
        tell();
        writer.write();
        let seen = view.borrow_and_update().clone();
        assert_eq!((seen.index, seen.state.cluster(&main)), (7, Some(&*state)));
        let heard = seen.agent.as_ref().unwrap().heard.unwrap();

        // Without a change no subscriber is woken, but the view's timestamp still advances.
        tell();
        writer.write();
        assert!(!view.has_changed());
        let later = view.get();
        assert!(Arc::ptr_eq(&later.state, &seen.state) && later.now > seen.now);
        assert!(later.agent.as_ref().unwrap().heard.unwrap() > heard);
    }
}
