//! Fault injection: executes the faults and operator actions of a plan.
//!
//! [`FaultInjector`] decides when each fault starts and ends and which node it targets. Faults
//! overlap in any order, so a node's state is always recomputed from all active faults. Every fault
//! ends at the plan's horizon.
//!
//! Submodules cover network faults, node faults, background load, target and trigger resolution, operator actions,
//! and wipes that rule out an automatic failover.

mod cutover;
mod load;
mod machines;
mod network;
mod operations;
pub(crate) mod read_quorum;
mod roles;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use quorate_types::lock::MutexExt;
use quorate_world::exec::{self, JoinHandle, MachineId, Nanos};
use quorate_world::net::LinkQuality;
use quorate_world::schedule::{
    self, FaultKind, FaultPlan, NodeSelector, Roles, Traffic, Trigger, TriggerEvent, WipeScope,
};

use crate::database::SourceManager;
use crate::node::SimNode;
use crate::world::{Observer, cluster_name};
use machines::MachineFaults;
use network::{LinkEffect, LinkRule, NetworkFaults};

pub(crate) use roles::events;

const MILLI: Nanos = 1_000_000;

/// A fault or operator action that waits for an event: its index in the plan and its trigger.
#[derive(Debug, Clone, Copy)]
enum PendingTrigger {
    Fault(usize, Trigger),
    Operation(usize, Trigger),
}

struct Inner {
    plan: FaultPlan,
    nodes: Vec<SimNode>,
    clients: Vec<MachineId>,
    observer: Observer,
    source: Option<SourceManager>,
    state: Mutex<FaultState>,
    waiting: Mutex<Vec<PendingTrigger>>,
}

struct FaultState {
    links: NetworkFaults,
    machines: MachineFaults,
    /// Active faults, keyed by index in the plan.
    active: BTreeMap<usize, schedule::NodeIndex>,
    /// The tasks that send the calls of active overloads, keyed by index in the plan.
    callers: BTreeMap<usize, JoinHandle<()>>,
}

/// The fault injector of a run. Clones share state.
#[derive(Clone)]
pub struct FaultInjector(Arc<Inner>);

impl FaultInjector {
    /// Creates the injector for a plan, given the nodes, the client machines and the baseline
    /// network quality.
    pub fn new(
        plan: &FaultPlan,
        nodes: &[SimNode],
        clients: Vec<MachineId>,
        observer: Observer,
        baseline: LinkQuality,
    ) -> Self {
        let rates = plan.topology.nodes.iter().map(|node| node.clock_ppm).collect();
        let state = FaultState {
            links: NetworkFaults::new(baseline),
            machines: MachineFaults::new(nodes.to_vec(), rates),
            active: BTreeMap::new(),
            callers: BTreeMap::new(),
        };
        Self(Arc::new(Inner {
            plan: plan.clone(),
            nodes: nodes.to_vec(),
            clients,
            observer,
            source: SourceManager::new(&plan.topology, nodes[0].databases()),
            state: Mutex::new(state),
            waiting: Mutex::default(),
        }))
    }

    fn state(&self) -> MutexGuard<'_, FaultState> {
        self.0.state.lock_unpoisoned()
    }

    fn waiting(&self) -> MutexGuard<'_, Vec<PendingTrigger>> {
        self.0.waiting.lock_unpoisoned()
    }

    fn horizon(&self) -> Nanos {
        self.0.plan.horizon_ms * MILLI
    }

    /// Schedules every fault and operator action of the plan.
    pub fn start(&self) {
        if let Some(manager) = &self.0.source {
            // No hanode ever starts there.
            self.0.plan.topology.source.iter().for_each(|node| self.0.nodes[*node].hold(true));
            drop(exec::spawn_on(exec::ScopeId::WORLD, manager.clone().run()));
            drop(exec::spawn_on(exec::ScopeId::WORLD, self.clone().attend_source(manager.clone())));
        }
        for (index, fault) in self.0.plan.faults.iter().enumerate() {
            let injector = self.clone();
            let on = fault.on;
            exec::at(fault.at_ms * MILLI, move || match on {
                Some(trigger) => injector.waiting().push(PendingTrigger::Fault(index, trigger)),
                None => injector.begin(index),
            });
        }
        for (index, operation) in self.0.plan.operations.iter().enumerate() {
            let injector = self.clone();
            let on = operation.on;
            exec::at(operation.at_ms * MILLI, move || match on {
                Some(trigger) => injector.waiting().push(PendingTrigger::Operation(index, trigger)),
                None => injector.start_operation(index),
            });
        }
        let injector = self.clone();
        exec::at(self.horizon(), move || injector.end_all());
    }

    /// Fires the faults and operator actions that wait for this event.
    pub fn on_event(&self, event: TriggerEvent) {
        let due: Vec<PendingTrigger> = {
            let mut waiting = self.waiting();
            let is_due = |w: &mut PendingTrigger| {
                let (PendingTrigger::Fault(_, trigger) | PendingTrigger::Operation(_, trigger)) = w;
                trigger.event == event
            };
            waiting.extract_if(.., is_due).collect()
        };
        for pending in due {
            let injector = self.clone();
            let (PendingTrigger::Fault(_, trigger) | PendingTrigger::Operation(_, trigger)) =
                pending;
            exec::at(exec::now() + trigger.after_ms * MILLI, move || match pending {
                PendingTrigger::Fault(index, _) => injector.begin(index),
                PendingTrigger::Operation(index, _) => injector.start_operation(index),
            });
        }
    }

    fn roles(&self) -> Roles {
        let topology = &self.0.plan.topology;
        roles::roles(&self.0.observer.observed(), topology.members(), topology.voters())
    }

    fn begin(&self, index: usize) {
        if exec::now() >= self.horizon() {
            return;
        }
        let fault = &self.0.plan.faults[index];
        let roles = self.roles();
        let kind = roles::resolve(&fault.what, &roles);
        let at = roles::target_node(&kind);
        crate::trace(|| format!("fault {index} begins: {kind}"));
        self.0.observer.log_fault(index, at, || format!("begins: {kind}"));
        if let (FaultKind::WipeDisk { what, .. }, Some(node)) = (&kind, at)
            && *what != WipeScope::Raft
        {
            self.record_data_wipe(index, node);
        }
        {
            let mut state = self.state();
            let state = &mut *state;
            if let Some(rules) = self.link_rule(&kind) {
                state.links.begin(index, rules);
            }
            match (&kind, at) {
                (FaultKind::LoseZone { power: true, .. }, Some(node)) => {
                    for lost in self.0.plan.topology.nodes_in_zone_of(node) {
                        let node = NodeSelector::Node(lost);
                        let crash = FaultKind::CrashMachine { node, torn: false };
                        state.machines.begin(self.zone_fault_key(index, lost), lost, &crash);
                    }
                }
                (FaultKind::Overload { percent }, _) => {
                    state.callers.insert(index, self.start_callers(*percent));
                }
                (FaultKind::LoseZone { .. }, _) | (_, None) => {}
                (_, Some(node)) => state.machines.begin(index, node, &kind),
            }
            if fault.what.lasts() {
                state.active.insert(index, at.unwrap_or_default());
            }
        }
        if let (true, Some(length)) = (fault.what.lasts(), fault.for_ms) {
            let injector = self.clone();
            exec::at(exec::now() + length * MILLI, move || injector.end(index));
        }
    }

    /// Starts the callers of an overload on the clients' machine.
    fn start_callers(&self, percent: u64) -> JoinHandle<()> {
        let Inner { plan, nodes, clients, observer, .. } = &*self.0;
        let per_second = plan.settings.call_costs.map_or(0, |c| c.capacity()) * percent / 100;
        let scope = exec::scope(clients[0], "callers");
        exec::spawn_on(scope, load::send_calls(nodes.clone(), observer.clone(), per_second))
    }

    /// Records whether the wipe of this node's data, which is about to start, loses the read
    /// quorum.
    fn record_data_wipe(&self, index: usize, node: schedule::NodeIndex) {
        let observer = &self.0.observer;
        let newest = observer.observed().newest.clone();
        let Some(cluster) = newest.state.cluster(&cluster_name()) else { return };
        let machines = self.0.nodes[node].databases();
        if let Some(epoch) = read_quorum::epoch_lost_by_wipe(cluster, node, machines) {
            observer.observed().read_quorum_lost = Some(epoch);
            observer.log_fault(index, Some(node), || "makes a read quorum impossible".to_owned());
        }
    }

    fn end(&self, index: usize) {
        let mut state = self.state();
        if state.active.remove(&index).is_none() {
            return;
        }
        crate::trace(|| format!("fault {index} ends"));
        let kind = &self.0.plan.faults[index].what;
        self.0.observer.log_fault(index, None, || format!("ends: {kind}"));
        // Calls that were already sent stay open.
        state.callers.remove(&index).iter().for_each(JoinHandle::abort);
        state.links.end(index);
        state.machines.end(index);
        (0..self.0.nodes.len()).for_each(|n| state.machines.end(self.zone_fault_key(index, n)));
    }

    /// Returns the key of one node's part in the loss of a zone. It is above every plan index.
    fn zone_fault_key(&self, index: usize, node: schedule::NodeIndex) -> usize {
        index + self.0.plan.faults.len() * (node + 1)
    }

    fn end_all(&self) {
        crate::trace(|| "all faults have ended".to_owned());
        self.waiting().clear();
        let active: Vec<usize> = self.state().active.keys().copied().collect();
        for index in active {
            self.end(index);
        }
    }

    /// Returns the link rule of a network fault, or `None` for other faults.
    fn link_rule(&self, kind: &FaultKind) -> Option<LinkRule> {
        let all: Vec<schedule::NodeIndex> = (0..self.0.nodes.len()).collect();
        let machine = |n: schedule::NodeIndex| self.0.nodes[n].location().machine;
        let named = |target: &[NodeSelector]| -> Vec<schedule::NodeIndex> {
            let nodes: Vec<_> = target.iter().filter_map(|w| resolved_node(*w)).collect();
            if nodes.is_empty() { all.clone() } else { nodes }
        };
        let directed_links = |links: &schedule::Links| {
            let (from, to) = (named(&links.from), named(&links.to));
            let pairs = from.iter().flat_map(|f| to.iter().map(move |t| (*f, *t)));
            pairs.filter(|(f, t)| f != t).map(|(f, t)| (machine(f), machine(t))).collect()
        };
        let rule_for = |links: &schedule::Links, effect| {
            Some(LinkRule { directions: directed_links(links), traffic: links.traffic, effect })
        };
        let cut_both_ways = |pairs: Vec<(MachineId, MachineId)>| {
            let directed_links = pairs.iter().flat_map(|(a, b)| [(*a, *b), (*b, *a)]).collect();
            Some(LinkRule {
                directions: directed_links,
                traffic: Traffic::All,
                effect: LinkEffect::Cut,
            })
        };
        let clients_of = |node: schedule::NodeIndex| {
            self.0.clients.iter().map(move |client| (*client, machine(node)))
        };
        match kind {
            FaultKind::Loss { links, permille } => rule_for(links, LinkEffect::Loss(*permille)),
            FaultKind::Delay { links, add_ms, jitter_ms } => {
                rule_for(links, LinkEffect::Delay(*add_ms, add_ms + jitter_ms))
            }
            FaultKind::Duplicate { links, permille } => {
                rule_for(links, LinkEffect::Duplicate(*permille))
            }
            FaultKind::Reorder { links, permille, by_ms } => {
                rule_for(links, LinkEffect::Reorder(*permille, *by_ms))
            }
            FaultKind::DropLargePackets { links, mtu } => rule_for(links, LinkEffect::Mtu(*mtu)),
            FaultKind::Cut { links } => rule_for(links, LinkEffect::Cut),
            FaultKind::Isolate { node: target, clients } => {
                let isolated = resolved_node(*target)?;
                let others = all.iter().filter(|n| **n != isolated);
                let mut pairs: Vec<_> = others.map(|n| (machine(*n), machine(isolated))).collect();
                if *clients {
                    pairs.extend(clients_of(isolated));
                }
                cut_both_ways(pairs)
            }
            FaultKind::Split { left, right } => {
                let (left, right): (Vec<_>, Vec<_>) = (
                    left.iter().filter_map(|w| resolved_node(*w)).collect(),
                    right.iter().filter_map(|w| resolved_node(*w)).collect(),
                );
                let pairs = left.iter().flat_map(|l| right.iter().map(move |r| (*l, *r)));
                cut_both_ways(
                    pairs.filter(|(l, r)| l != r).map(|(l, r)| (machine(l), machine(r))).collect(),
                )
            }
            FaultKind::LoseZone { node, power: false } => {
                let inside = self.0.plan.topology.nodes_in_zone_of(resolved_node(*node)?);
                let outside = all.iter().filter(|n| !inside.contains(n));
                let pairs = outside.flat_map(|o| inside.iter().map(move |i| (*o, *i)));
                cut_both_ways(pairs.map(|(o, i)| (machine(o), machine(i))).collect())
            }
            FaultKind::Ring => {
                let count = all.len();
                let near =
                    |a: usize, b: usize| a == b || (a + 1) % count == b || (b + 1) % count == a;
                let pairs = all.iter().flat_map(|a| all.iter().map(move |b| (*a, *b)));
                let apart = pairs.filter(|(a, b)| a < b && !near(*a, *b));
                cut_both_ways(apart.map(|(a, b)| (machine(a), machine(b))).collect())
            }
            FaultKind::CutClients { node: target } => {
                cut_both_ways(clients_of(resolved_node(*target)?).collect())
            }
            _ => None,
        }
    }
}

/// Returns the node of an already resolved fault target.
fn resolved_node(target: NodeSelector) -> Option<schedule::NodeIndex> {
    match target {
        NodeSelector::Node(node) => Some(node),
        _ => None,
    }
}
