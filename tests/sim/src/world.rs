//! A complete simulation built from a plan.
//!
//! [`Sim`] holds the nodes, the network and the faults. The [`Observer`] watches all controllers
//! and feeds the checkers.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_agent::ManagedMember;
use quorate_host::watch;
use quorate_types::lock::MutexExt;
use quorate_types::{BootTime, ClusterName, Epoch};
use quorate_world::check::RunChecker;
use quorate_world::exec::{self, MachineId, World};
use quorate_world::net::{LinkQuality, Network};
use quorate_world::schedule::{self, ControllerRole, FaultPlan, Topology, TriggerEvent};
use quorate_world::timeline::{EventClass, EventLog};

use crate::database::SimMachines;
use crate::disk::{Disk, DiskLatency};
use crate::faults::{self, FaultInjector};
use crate::log;
use crate::node::{self, NodeLocation, NodeSetup, SimNode};
use crate::raft::{self, AppliedState, FastConsensus, Role};
use crate::transport::{AddressBook, SimTransport};

/// Name of the control plane.
const CONTROL_PLANE: &str = "sim";
/// Name of the cluster.
const CLUSTER: &str = "main";
/// Interval between a member's reports, as in the default configuration.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the name of the simulated cluster.
pub fn cluster_name() -> ClusterName {
    ClusterName::new(CLUSTER).unwrap_or_else(|_| unreachable!("CLUSTER is a valid name"))
}

/// An omniscient view of all controllers.
pub struct Observed {
    pub checker: RunChecker,
    /// The role that each controller last reported.
    pub roles: BTreeMap<schedule::NodeIndex, Role>,
    /// The state that each controller has applied.
    pub applied: BTreeMap<schedule::NodeIndex, Arc<AppliedState>>,
    /// The newest state that any controller has applied, even if that controller has since stopped.
    pub newest: Arc<AppliedState>,
    /// Human-readable record of events.
    pub event_log: EventLog,
    /// The epoch whose read quorum a wipe has made impossible.
    pub read_quorum_lost: Option<Epoch>,
}

type Listener = Arc<dyn Fn(TriggerEvent) + Send + Sync>;

/// Watches all controllers. Clones share the observations.
#[derive(Clone)]
pub struct Observer {
    node: schedule::NodeIndex,
    observed: Arc<Mutex<Observed>>,
    /// Callback for trigger events.
    listener: Arc<Mutex<Option<Listener>>>,
}

fn micros() -> u64 {
    exec::now() / 1_000
}

impl Observer {
    /// Creates an observer that reports to this checker.
    pub fn new(checker: RunChecker) -> Self {
        let observed = Observed {
            checker,
            roles: BTreeMap::new(),
            applied: BTreeMap::new(),
            newest: Arc::default(),
            event_log: EventLog::default(),
            read_quorum_lost: None,
        };
        Self { node: 0, observed: Arc::new(Mutex::new(observed)), listener: Arc::default() }
    }

    /// Returns a clone that attributes observations to this node.
    pub fn for_node(&self, node: schedule::NodeIndex) -> Self {
        Self { node, ..self.clone() }
    }

    /// Registers a callback for events. The callback must not access the observations.
    pub fn listen(&self, listener: impl Fn(TriggerEvent) + Send + Sync + 'static) {
        let mut slot = self.listener.lock_unpoisoned();
        *slot = Some(Arc::new(listener));
    }

    /// Reports an event that may trigger faults.
    pub fn emit_trigger(&self, event: TriggerEvent) {
        let listener = self.listener.lock_unpoisoned().clone();
        crate::trace(|| format!("event: {event}"));
        if let Some(listener) = listener {
            listener(event);
        }
    }

    /// Adds an entry to the event log.
    pub fn log_event(
        &self,
        node: Option<schedule::NodeIndex>,
        class: EventClass,
        text: impl Into<String>,
    ) {
        self.observed().event_log.record(micros(), node, class, text);
    }

    /// Logs the start or end of a planned fault.
    pub fn log_fault(
        &self,
        index: usize,
        node: Option<schedule::NodeIndex>,
        text: impl Fn() -> String,
    ) {
        self.log_event(node, EventClass::Fault, format!("{index} {}", text()));
    }

    /// Logs the progress of a planned operator action.
    pub fn log_operation(&self, index: usize, text: impl Fn() -> String) {
        self.log_event(None, EventClass::Operator, format!("{index} {}", text()));
    }

    /// Locks and returns the observations.
    pub fn observed(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock_unpoisoned()
    }

    /// Records that this node's controller process has exited.
    pub fn controller_exited(&self, node: schedule::NodeIndex) {
        let mut observed = self.observed();
        observed.roles.remove(&node);
        observed.applied.remove(&node);
        observed.checker.controller_exited(node);
    }

    /// Watches a controller's role. Runs as a task of its process.
    pub async fn watch_role(self, mut role: watch::Receiver<Role>) {
        loop {
            let now = role.get();
            crate::trace(|| {
                let leader = now.leader.as_ref().map(|l| l.id);
                let (term, leads, established) = (now.term, now.is_leader, now.established);
                let ended = now.ended.as_ref().map(ToString::to_string).unwrap_or_default();
                format!(
                    "role term={term} is_leader={leads} established={established} \
                     leader={leader:?} {ended}"
                )
            });
            let (elected, term) = {
                let mut observed = self.observed();
                if now.is_leader {
                    observed.checker.check_leader(micros(), self.node, now.term);
                }
                let (leads, term) = (now.is_leader, now.term);
                let before = observed.roles.insert(self.node, now);
                let led = before.is_some_and(|before| before.is_leader && before.term == term);
                (leads && !led, term)
            };
            if elected {
                self.log_event(
                    Some(self.node),
                    EventClass::Leader,
                    format!("Raft leader in term {term}"),
                );
                self.emit_trigger(TriggerEvent::Elected);
            }
            if role.changed().await.is_err() {
                return;
            }
        }
    }

    /// Watches a controller's applied state. Runs as a task of its process. A controller that is
    /// reopened after a disk failure resumes from its durable state, as after a restart.
    pub async fn watch_applied(self, mut applied: watch::Receiver<Arc<AppliedState>>) {
        self.observed().checker.controller_exited(self.node);
        loop {
            let now = applied.get();
            crate::trace(|| format!("applied index={} term={}", now.index, now.term));
            let before = {
                let mut observed = self.observed();
                observed.checker.check_applied(micros(), self.node, now.index, &now.state);
                observed.applied.insert(self.node, now.clone());
                let newer = now.index > observed.newest.index;
                newer.then(|| std::mem::replace(&mut observed.newest, now.clone()))
            };
            let name = cluster_name();
            if let Some((before, after)) = before.zip(now.state.cluster(&name)) {
                for event in faults::events(before.state.cluster(&name), after) {
                    self.log_event(
                        None,
                        EventClass::Control,
                        format!("epoch {}: {event}", after.epoch),
                    );
                    self.emit_trigger(event);
                }
            }
            if applied.changed().await.is_err() {
                return;
            }
        }
    }
}

/// A simulated world with its nodes. Dropping it stops everything.
pub struct Sim {
    // Fields are declared in the required drop order.
    nodes: Vec<SimNode>,
    faults: FaultInjector,
    databases: SimMachines,
    world: World,
    _network: Network,
    observer: Observer,
    clients: MachineId,
    plan: FaultPlan,
}

impl Sim {
    /// Builds the world that the plan describes, without starting it.
    pub fn build(plan: &FaultPlan) -> Self {
        log::install();
        let world = World::new(plan.seed);
        let network = Network::new();
        let settings = &plan.settings;
        let (min_us, max_us) = (settings.latency_us_min, settings.latency_us_max);
        let jitter_us = max_us.saturating_sub(min_us);
        let baseline = LinkQuality { delay_us: min_us, jitter_us, ..LinkQuality::default() };
        let observer = Observer::new(RunChecker::new(plan.guarantees()));
        let mut boots = exec::rng_stream("boots");
        let machine = |node: schedule::NodeIndex| {
            let name = Topology::node_name(node);
            // Give each machine a long and different uptime, to expose code that compares the
            // clocks of two machines.
            let uptime_ns = boots.between(100_000_000_000, 1_000_000_000_000);
            let machine = world.machine(name.as_str(), uptime_ns);
            (name, machine)
        };
        let machines: Vec<_> = (0..plan.topology.nodes.len()).map(machine).collect();
        let transport =
            SimTransport::new(AddressBook::new(machines.iter().map(|(n, m)| (n.to_string(), *m))));
        let voters = plan.topology.voters();
        let named = |node: schedule::NodeIndex| (node, Topology::node_name(node));
        let group = node::peers(voters.iter().map(|n| named(*n)));
        let fast_consensus = settings.fast.then(|| FastConsensus::new(group.clone()));
        let is_controller =
            |n: &schedule::NodeIndex| plan.topology.nodes[*n].controller != ControllerRole::No;
        let controllers: Vec<String> = (0..machines.len())
            .filter(is_controller)
            .map(|n| node::address(Topology::node_name(n).as_str()))
            .collect();
        let location =
            |(node, (_, machine)): (_, &(_, MachineId))| NodeLocation { node, machine: *machine };
        let locations: Vec<NodeLocation> = machines.iter().enumerate().map(location).collect();
        let databases = SimMachines::new(plan, &locations, &observer);
        let nodes = machines.iter().enumerate().map(|(index, (name, machine))| {
            let planned = &plan.topology.nodes[index];
            exec::set_rate(*machine, planned.clock_ppm);
            let raft = is_controller(&index).then(|| {
                let mut members = group.clone();
                members.extend(node::peers([named(index)]));
                let id = node::initial_raft_id(index);
                let mut options = raft::Options::new(id, members, CONTROL_PLANE);
                options.snapshot_entries = settings.snapshot_entries;
                options.keep_entries = settings.keep_entries;
                if !settings.upgraded {
                    options.level = settings.spec.required_level();
                }
                options
            });
            let member = planned.member.as_ref().map(|member| ManagedMember {
                cluster: cluster_name(),
                name: Topology::member_name(index),
                address: format!("{name}:5432"),
                agent_address: Some(node::address(name.as_str())),
                priority: member.priority,
                tags: member.tags.clone(),
                adopt: false,
                standby_cluster: !plan.topology.source.is_empty(),
                spec: settings.spec.clone(),
                sets_failsafe: true,
            });
            let setup = NodeSetup {
                location: locations[index].clone(),
                name: name.clone(),
                zone: plan.topology.zone(index).cloned(),
                raft,
                fast_consensus: fast_consensus.clone(),
                member,
                controllers: controllers.clone(),
                report_interval: REPORT_INTERVAL,
                transport: transport.clone(),
                call_costs: settings.call_costs,
                paced_clusters: settings.paced_clusters,
            };
            let sync_us = (settings.sync_us_max / 10, settings.sync_us_max);
            let latency = DiskLatency { sync_us, ..DiskLatency::default() };
            let disk = Disk::new(exec::rng_stream(&format!("disk/{name}")), latency);
            SimNode::new(setup, disk, databases.clone(), observer.clone())
        });
        let nodes: Vec<SimNode> = nodes.collect();
        let clients = world.machine("clients", 1_000_000_000);
        let faults = FaultInjector::new(plan, &nodes, vec![clients], observer.clone(), baseline);
        let listener = faults.clone();
        observer.listen(move |event| listener.on_event(event));
        let plan = plan.clone();
        Self { nodes, faults, databases, world, _network: network, observer, clients, plan }
    }

    /// Starts each node at a random time within one second, and schedules the plan's faults.
    pub fn start(&self) {
        self.faults.start();
        let mut delays = exec::rng_stream("starts");
        for node in &self.nodes {
            let node = node.clone();
            exec::at(delays.below(1_000_000_000), move || node.start());
        }
    }

    pub fn plan(&self) -> &FaultPlan {
        &self.plan
    }

    pub fn world(&self) -> &World {
        &self.world
    }

    /// Returns the nodes, by index.
    pub fn nodes(&self) -> &[SimNode] {
        &self.nodes
    }

    /// Returns the databases of all members.
    pub fn databases(&self) -> &SimMachines {
        &self.databases
    }

    /// Returns the machine on which clients run.
    pub fn clients(&self) -> MachineId {
        self.clients
    }

    pub fn observer(&self) -> &Observer {
        &self.observer
    }

    /// Runs until `at_ms` milliseconds of true time since the start. `hook` is called after each
    /// step and may stop the run with a reason.
    pub fn run_until(
        &self,
        at_ms: u64,
        hook: &mut dyn FnMut(&Self) -> ControlFlow<String>,
    ) -> ControlFlow<String> {
        let mut stopped = None;
        self.world.run_until(at_ms * 1_000_000, &mut || {
            if let ControlFlow::Break(reason) = hook(self) {
                stopped = Some(reason);
            }
            stopped.is_none()
        });
        match stopped {
            Some(reason) => ControlFlow::Break(reason),
            None => ControlFlow::Continue(()),
        }
    }

    /// Returns the established leader with the highest term, according to the controllers.
    pub fn leader(&self) -> Option<schedule::NodeIndex> {
        let observed = self.observer.observed();
        let established = observed.roles.iter().filter(|(_, role)| role.established);
        established.max_by_key(|(_, role)| role.term).map(|(node, _)| *node)
    }

    /// Returns what the leader is waiting for, as it would explain it to an operator.
    pub fn findings(&self) -> Vec<String> {
        let controller = self.leader().and_then(|node| self.nodes.get(node)?.active_controller());
        let Some(controller) = controller else { return vec!["no Raft leader".to_owned()] };
        let clusters = controller.memory.clusters(BootTime::default());
        let cluster = clusters.get(&cluster_name());
        cluster.iter().flat_map(|c| c.findings.iter().map(ToString::to_string)).collect()
    }
}

impl Drop for Sim {
    fn drop(&mut self) {
        // Drop the nodes' daemon state while the world still exists.
        self.nodes.clear();
    }
}
