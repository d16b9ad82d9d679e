//! Builds and publishes the node's view: its snapshot of the replicated state, Raft status and local
//! members.
//!
//! There is no timer. A task rebuilds the view when its sources notify a change, and a reader
//! rebuilds it when it is outdated. A rebuild does not depend on the number of clusters.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_config::Config;
use quorate_controller::LeaderMemory;
use quorate_domain::ControlState;
use quorate_domain::protocol::machine::RefusedMachine;
use quorate_domain::state::cow::CowArc;
use quorate_domain::status::cluster_views::{ClusterViews, ObservationVersions};
use quorate_domain::status::view::{
    AgentSnapshot, AgentView, ControllerInfo, NodeView, RaftLeadership,
};
use quorate_host::clock::Clock;
use quorate_host::runtime::{Boxed, first_of};
use quorate_host::watch;
use quorate_raft::Peer;
use quorate_types::BootTime;
use quorate_types::lock::MutexExt;

use crate::Raft;
use crate::controller::zones::{self, ControllerZones};

/// Maximum age of the view that a reader gets. Changes to the replicated state, the Raft role, the
/// agent's state and the leader's observations appear immediately.
const VIEW_AGE_MAX: Duration = Duration::from_millis(100);

/// Handles to the controller while it participates in the Raft group. They are replaced whenever
/// the store is reopened.
#[derive(Clone)]
pub(super) struct RunningController {
    pub(super) raft: Raft,
    pub(super) memory: Arc<LeaderMemory>,
    pub(super) refused: watch::Receiver<Vec<RefusedMachine>>,
}

/// The running controller, or the reason why there is none.
pub(super) type ControllerAvailability = Result<RunningController, String>;

/// Read access to the state of the node's agent.
#[derive(Clone)]
pub(super) struct AgentAccessors {
    pub(super) snapshot: watch::Receiver<Arc<AgentSnapshot>>,
    pub(super) has_primary: quorate_agent::LeadsFn,
    pub(super) local_members: quorate_agent::LocalMembersFn,
    pub(super) observe: quorate_agent::ObserveFn,
    pub(super) set_cut_off: quorate_agent::SetCutOffFn,
    pub(super) renewals: watch::Receiver<()>,
    pub(super) pacing: Arc<dyn Fn() -> quorate_agent_rpc::pacing::Pacing + Send + Sync>,
    /// The controllers as the Raft leader last reported them to the agent.
    pub(super) controllers: watch::Receiver<Vec<quorate_agent_rpc::wire::ControllerInfo>>,
}

/// Keeps the node's view current. Its channel closes when the last clone is dropped.
pub(super) struct ViewWriter<C>(Arc<Mutex<ViewBuilder<C>>>);

impl<C> Clone for ViewWriter<C> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

/// The sources of the view, and the channel on which it is published.
struct ViewBuilder<C> {
    clock: Arc<C>,
    controller: watch::Receiver<ControllerAvailability>,
    agent: Option<AgentAccessors>,
    view: watch::Sender<Arc<NodeView>>,
    zones: watch::Receiver<ControllerZones>,
    /// When the local members were last polled.
    members_polled_at: BootTime,
    /// Whether the leader's observations have changed since the view was built.
    is_outdated: bool,
}

impl<C: Clock> ViewWriter<C> {
    /// Creates the publisher of the node's state snapshot (its view), and publishes the first
    /// snapshot.
    pub(super) fn new(
        config: &Config,
        clock: Arc<C>,
        controller: watch::Receiver<ControllerAvailability>,
        agent: Option<AgentAccessors>,
    ) -> Self {
        // The voters come from the Raft log. Until it is available, use the configured controllers.
        let configured = config.controllers.iter().map(|c| ControllerInfo {
            id: c.id,
            name: c.name.to_string(),
            address: c.address.to_string(),
            ..ControllerInfo::default()
        });
        let view = watch::Sender::new(Arc::new(NodeView {
            control_plane: config.control_plane.clone(),
            node: config.node.name.to_string(),
            node_id: config.raft.node_id.unwrap_or_default(),
            controllers: configured.collect(),
            local_access: crate::security::api_access::load(config),
            ..NodeView::default()
        }));
        let zones = zones::track(config, controller.clone());
        let (members_polled_at, is_outdated) = Default::default();
        let mut builder =
            ViewBuilder { clock, controller, agent, view, zones, members_polled_at, is_outdated };
        builder.write();
        Self(Arc::new(Mutex::new(builder)))
    }

    /// Subscribes to the node's view. Reading it rebuilds it if it is outdated.
    pub(super) fn view(&self) -> watch::Receiver<Arc<NodeView>> {
        let builder = Arc::downgrade(&self.0);
        self.0.lock_unpoisoned().view.subscribe().with_refresh(move || {
            if let Some(builder) = builder.upgrade() {
                builder.lock_unpoisoned().write_if_outdated();
            }
        })
    }

    /// Rebuilds the view whenever Raft or the agent has a change, until the future is dropped.
    pub(super) async fn run(self) {
        let mut controllers = self.0.lock_unpoisoned().controller.clone();
        let agent = self.0.lock_unpoisoned().agent.clone();
        loop {
            // Mark the values as seen before reading them, so that no change is missed.
            let controller = controllers.borrow_and_update().clone().ok();
            let raft = controller.map(|RunningController { raft, .. }| {
                (raft.applied(), raft.role(), raft.fitness())
            });
            let mut raft = raft.map(|(a, r, f)| (mark_seen(a), mark_seen(r), mark_seen(f)));
            let mut snapshot = agent.as_ref().map(|agent| mark_seen(agent.snapshot.clone()));
            self.0.lock_unpoisoned().write();
            let mut wakeups: Vec<Boxed<'_, ()>> = vec![Box::pin(controllers.changed_or_pending())];
            if let Some((applied, role, fitness)) = &mut raft {
                wakeups.push(Box::pin(applied.changed_or_pending()));
                wakeups.push(Box::pin(role.changed_or_pending()));
                wakeups.push(Box::pin(fitness.changed_or_pending()));
            }
            if let Some(snapshot) = &mut snapshot {
                wakeups.push(Box::pin(snapshot.changed_or_pending()));
            }
            first_of(wakeups).await;
        }
    }

    /// Publishes which clusters have new reports or findings, until the future is dropped.
    pub(super) async fn publish_observations(self, versions: watch::Sender<ObservationVersions>) {
        let mut controllers = self.0.lock_unpoisoned().controller.clone();
        let mut state = Arc::<ControlState>::default();
        loop {
            // The Raft handle is not kept, because it would keep a failed store open.
            let controller = controllers.borrow_and_update().clone().ok();
            let Some((memory, applied)) = controller.map(|c| (c.memory, c.raft.applied())) else {
                controllers.changed_or_pending().await;
                continue;
            };
            tokio::select! {
                () = controllers.changed_or_pending() => continue,
                () = memory.changed() => {}
            }
            let changed = memory.take_changed();
            // Before the notification, so that a woken subscriber reads the new observations.
            self.0.lock_unpoisoned().is_outdated = true;
            let before = std::mem::replace(&mut state, applied.get().state.clone());
            versions.send_if_modified(|versions| {
                versions.extend(changed.into_iter().map(|name| (name, CowArc::default())));
                for name in state.removed_since(&before) {
                    versions.remove(&name);
                }
                true
            });
            // Under a steady stream of reports nothing above suspends.
            tokio::task::yield_now().await;
        }
    }
}

impl<C: Clock> ViewBuilder<C> {
    fn write_if_outdated(&mut self) {
        // The local members are the oldest part of the view.
        if self.is_outdated || self.clock.now().since(self.members_polled_at) >= VIEW_AGE_MAX {
            self.write();
        }
    }

    /// Publishes a new snapshot of the node's state. Subscribers are woken only if the replicated
    /// state or the Raft leadership changed.
    fn write(&mut self) {
        self.is_outdated = false;
        let view = Arc::new(self.build_view().with_current_access());
        self.view.send_if_modified(|current| {
            let changed = view.index != current.index
                || view.leadership != current.leadership
                || !Arc::ptr_eq(&view.state, &current.state);
            *current = view;
            changed
        });
    }

    /// Returns the controllers while no local one runs. The agent's list is newer than the
    /// configuration file, in which a controller may be missing or have its former address.
    fn controllers_without_raft(&self, before: &NodeView) -> Vec<ControllerInfo> {
        let reported = self.agent.as_ref().map(|agent| agent.controllers.get());
        let Some(reported) = reported.filter(|reported| !reported.is_empty()) else {
            return before.controllers.clone();
        };
        let info = |c: quorate_agent_rpc::wire::ControllerInfo| ControllerInfo {
            id: c.id,
            name: c.name,
            address: c.address,
            ..ControllerInfo::default()
        };
        reported.into_iter().map(info).collect()
    }

    fn build_view(&mut self) -> NodeView {
        let (now, before) = (self.clock.now(), self.view.get());
        let controller = self.controller.get().ok();
        let raft = controller.as_ref().map(|controller| &controller.raft);
        let leadership = raft.map(leadership).unwrap_or_default();
        let due =
            now.since(self.members_polled_at) >= VIEW_AGE_MAX || leadership != before.leadership;
        if due {
            self.members_polled_at = now;
        }
        let known = before.agent.as_ref();
        let agent = self.agent.as_ref().map(|agent| agent_view(agent, known, now, due));
        let (index, state) = match (raft.map(|raft| raft.applied().get()), &agent) {
            // A reopened store replays entries that the view already has, so never go back.
            (Some(applied), _) if applied.index >= before.index => {
                (applied.index, applied.state.clone())
            }
            (None, Some(agent)) if before.node_id == 0 => {
                state_from_snapshot(&agent.snapshot, &before)
            }
            _ => (before.index, before.state.clone()),
        };
        let clusters = controller.as_ref().map(|controller| {
            let memory = controller.memory.clone();
            Arc::new(ClusterViews::lazy(move |name| memory.cluster(name, now)))
        });
        let leader = leadership.leader.as_ref().map(|l| l.id);
        let leader = leader.or(leadership.is_leader.then_some(before.node_id));
        let metrics = raft.map(|raft| raft.metrics());
        let metrics = metrics.as_ref().filter(|metrics| !metrics.voters.is_empty());
        let known = |c: &ControllerInfo| ControllerInfo {
            is_leader: leader == Some(c.id),
            last_contact: None,
            lag_entries: None,
            stalled: None,
            ..c.clone()
        };
        NodeView {
            now,
            wall: self.clock.wall(),
            control_plane: before.control_plane.clone(),
            node: before.node.clone(),
            node_id: before.node_id,
            local_access: before.local_access,
            generation: raft.map_or(0, |raft| raft.generation().0),
            state,
            index,
            controllers: match metrics {
                Some(metrics) => controller_infos(metrics, &metrics.voters, leader),
                None => self.controllers_without_raft(&before).iter().map(known).collect(),
            },
            learners: metrics.map(|n| controller_infos(n, &n.learners, leader)).unwrap_or_default(),
            controller_zones: self.zones.get(),
            reachable: raft.map(|raft| raft.reachable()).unwrap_or_default(),
            refused_machines: controller.as_ref().map(|c| c.refused.get()).unwrap_or_default(),
            slow_disks: raft.map(|raft| raft.slow_disks()).unwrap_or_default(),
            append_latency: metrics.map(|n| n.append_latency).unwrap_or_default(),
            commit_latency: metrics.map(|n| n.commit_latency).unwrap_or_default(),
            group: raft.and_then(|raft| raft.group()).map(|(group, _)| group),
            leadership,
            clusters: clusters.unwrap_or_default(),
            agent,
        }
    }
}

fn mark_seen<T>(mut receiver: watch::Receiver<T>) -> watch::Receiver<T> {
    drop(receiver.borrow_and_update());
    receiver
}

fn leadership(raft: &Raft) -> RaftLeadership {
    let role = raft.role().get();
    // An unfit leader may have been deposed long ago, so it is not shown as the leader.
    let fit = !role.is_leader || raft.is_fit();
    let known = if role.is_leader { role.leader } else { raft.known_leader() };
    RaftLeadership {
        is_leader: role.is_leader && fit,
        established: role.established && fit,
        leader: known.filter(|_| fit).map(leader),
        term: role.term,
        since: role.since,
    }
}

/// Builds the description of the Raft leader for the node's state snapshot.
pub(super) fn leader(
    quorate_raft::LeaderInfo { id, peer }: quorate_raft::LeaderInfo,
) -> ControllerInfo {
    let Peer { name, address } = peer;
    ControllerInfo { id, name, address, is_leader: true, ..ControllerInfo::default() }
}

/// Describes these Raft members, with their replication metrics, for the node's state snapshot.
fn controller_infos(
    metrics: &quorate_raft::RaftNodeMetrics,
    members: &BTreeMap<u64, Peer>,
    leader: Option<u64>,
) -> Vec<ControllerInfo> {
    let one = |(id, peer): (&u64, &Peer)| ControllerInfo {
        id: *id,
        name: peer.name.clone(),
        address: peer.address.clone(),
        is_leader: leader == Some(*id),
        last_contact: metrics.contacts.get(id).copied(),
        lag_entries: metrics.lag_entries.get(id).copied().flatten(),
        stalled: metrics.stalled.get(id).copied(),
    };
    members.iter().map(one).collect()
}

fn agent_view(
    agent: &AgentAccessors,
    before: Option<&AgentView>,
    now: BootTime,
    due: bool,
) -> AgentView {
    let snapshot = agent.snapshot.get();
    // Every response from the leader creates a new snapshot, even if nothing changed.
    let received_at = match before {
        Some(before) if Arc::ptr_eq(&before.snapshot, &snapshot) => before.received_at,
        _ => (snapshot.index > 0).then_some(now),
    };
    let members = match before {
        Some(before) if !due => before.members.clone(),
        _ => Arc::new((agent.local_members)()),
    };
    AgentView { snapshot, received_at, has_primary: (agent.has_primary)(), members }
}

/// Returns the replicated cluster state and its Raft log index, built from the copy that this
/// node's agent has received.
fn state_from_snapshot(snapshot: &AgentSnapshot, before: &NodeView) -> (u64, Arc<ControlState>) {
    let known =
        before.agent.as_ref().map(|agent| (agent.snapshot.generation, agent.snapshot.index));
    if known == Some((snapshot.generation, snapshot.index)) {
        return (before.index, before.state.clone());
    }
    let clusters = snapshot.clusters.iter().map(|(name, c)| (name.clone(), (**c).clone().into()));
    let (level, access) = (snapshot.level, (*snapshot.access).clone());
    let state = ControlState { clusters: clusters.collect(), level, access, ..Default::default() };
    (snapshot.index, Arc::new(state))
}

#[cfg(test)]
mod tests {
    use quorate_domain::state::{ClusterSpec, ClusterState};
    use quorate_host::clock::BootClock;
    use quorate_types::ClusterName;

    use super::*;

    #[test]
    fn node_without_controller_shows_its_agents_snapshot() {
        let snapshot = watch::Sender::<Arc<AgentSnapshot>>::default();
        let controller = watch::Sender::new(Err("this node has no controller".to_owned()));
        let mut writer = ViewBuilder {
            clock: Arc::new(BootClock),
            controller: controller.subscribe(),
            agent: Some(AgentAccessors {
                renewals: watch::Sender::default().subscribe(),
                pacing: Arc::new(Default::default),
                observe: Arc::new(|_| {}),
                set_cut_off: Arc::new(|_, _| false),
                controllers: watch::Sender::default().subscribe(),
                snapshot: snapshot.subscribe(),
                has_primary: Arc::new(|| true),
                local_members: Arc::new(Vec::new),
            }),
            view: watch::Sender::default(),
            zones: watch::Sender::default().subscribe(),
            members_polled_at: BootTime::default(),
            is_outdated: false,
        };
        let mut view = writer.view.subscribe();
        writer.write();
        let first = view.borrow_and_update().agent.clone().unwrap();
        assert!(first.has_primary && first.received_at.is_none());

        let main = ClusterName::new("main").unwrap();
        let state = Arc::new(ClusterState::new(ClusterSpec::new(Vec::new())));
        let send_snapshot = || {
            let clusters = BTreeMap::from([(main.clone(), state.clone())]);
            snapshot.send_replace(Arc::new(AgentSnapshot {
                index: 7,
                clusters,
                ..AgentSnapshot::default()
            }));
        };
        send_snapshot();
        writer.write();
        let second = view.borrow_and_update().clone();
        assert_eq!((second.index, second.state.cluster(&main)), (7, Some(&*state)));
        let received_at = second.agent.as_ref().unwrap().received_at.unwrap();

        // Without a change no subscriber is woken, but the view's timestamp still advances.
        send_snapshot();
        writer.write();
        assert!(!view.has_changed());
        let later = view.get();
        assert!(Arc::ptr_eq(&later.state, &second.state) && later.now > second.now);
        assert!(later.agent.as_ref().unwrap().received_at.unwrap() > received_at);
    }

    #[test]
    fn reader_rebuilds_an_old_view() {
        let controller = watch::Sender::new(Err("this node has no controller".to_owned()));
        let writer = ViewWriter(Arc::new(Mutex::new(ViewBuilder {
            clock: Arc::new(BootClock),
            controller: controller.subscribe(),
            agent: None,
            view: watch::Sender::default(),
            zones: watch::Sender::default().subscribe(),
            members_polled_at: BootTime::default(),
            is_outdated: false,
        })));
        let (view, before) = (writer.view(), BootClock.now());
        let first = view.get();
        assert!(first.now >= before);

        // A view that stays young, however slowly this test runs.
        writer.0.lock_unpoisoned().members_polled_at = before.plus(Duration::from_secs(3600));
        assert!(Arc::ptr_eq(&view.get(), &first));
        writer.0.lock_unpoisoned().is_outdated = true;
        let second = view.get();
        assert!(!Arc::ptr_eq(&second, &first) && Arc::ptr_eq(&view.get(), &second));
    }
}
