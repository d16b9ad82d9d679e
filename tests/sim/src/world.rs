//! A complete simulation built from a plan.
//!
//! [`Sim`] holds the nodes, the network and the faults. The [`Observer`] watches all controllers
//! and feeds the checkers.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_agent::Member;
use quorate_host::watch;
use quorate_types::{BootTime, ClusterName};
use quorate_world::check::Judge;
use quorate_world::exec::{self, MachineId, World};
use quorate_world::net::{Network, Quality};
use quorate_world::schedule::{self, Controller, Event, Plan, Topology};
use quorate_world::timeline::{Class, Timeline};

use crate::database::Databases;
use crate::disk::{Disk, Speed};
use crate::faults::{self, Faults};
use crate::log;
use crate::node::{self, Node, Place, Setup};
use crate::raft::{self, Agreement, Applied, Role};
use crate::transport::{Book, Wire};

/// Name of the control plane.
const CONTROL_PLANE: &str = "sim";
/// Name of the cluster.
const CLUSTER: &str = "main";
/// Interval between a member's reports, as in the default configuration.
const REPORT_EVERY: Duration = Duration::from_millis(500);

/// Returns the name of the simulated cluster.
pub fn cluster_name() -> ClusterName {
    ClusterName::new(CLUSTER).unwrap_or_else(|_| unreachable!("it is a name"))
}

/// An omniscient view of all controllers.
pub struct Seen {
    pub judge: Judge,
    /// The role that each controller last reported.
    pub roles: BTreeMap<schedule::Node, Role>,
    /// The state that each controller has applied.
    pub applied: BTreeMap<schedule::Node, Arc<Applied>>,
    /// The newest state that any controller has applied, even if that controller has since stopped.
    pub newest: Arc<Applied>,
    /// Human-readable record of events.
    pub timeline: Timeline,
}

type Listener = Arc<dyn Fn(Event) + Send + Sync>;

/// Watches all controllers. Clones share the observations.
#[derive(Clone)]
pub struct Observer {
    node: schedule::Node,
    seen: Arc<Mutex<Seen>>,
    /// Callback for trigger events.
    listener: Arc<Mutex<Option<Listener>>>,
}

fn micros() -> u64 {
    exec::now() / 1_000
}

impl Observer {
    /// Creates an observer that reports to this checker.
    pub fn new(judge: Judge) -> Self {
        let seen = Seen {
            judge,
            roles: BTreeMap::new(),
            applied: BTreeMap::new(),
            newest: Arc::default(),
            timeline: Timeline::default(),
        };
        Self { node: 0, seen: Arc::new(Mutex::new(seen)), listener: Arc::default() }
    }

    /// Returns a clone that attributes observations to this node.
    pub fn of(&self, node: schedule::Node) -> Self {
        Self { node, ..self.clone() }
    }

    /// Registers a callback for events. The callback must not access the observations.
    pub fn listen(&self, listener: impl Fn(Event) + Send + Sync + 'static) {
        let mut place = self.listener.lock().unwrap_or_else(PoisonError::into_inner);
        *place = Some(Arc::new(listener));
    }

    /// Reports an event that may trigger faults.
    pub fn event(&self, event: Event) {
        let listener = self.listener.lock().unwrap_or_else(PoisonError::into_inner).clone();
        crate::trace(|| format!("event: {event}"));
        if let Some(listener) = listener {
            listener(event);
        }
    }

    /// Adds an entry to the event log.
    pub fn note(&self, node: Option<schedule::Node>, class: Class, text: impl Into<String>) {
        self.seen().timeline.note(micros(), node, class, text);
    }

    /// Logs the start or end of a planned fault.
    pub fn fault(&self, number: usize, node: Option<schedule::Node>, text: impl Fn() -> String) {
        self.note(node, Class::Fault, format!("{number} {}", text()));
    }

    /// Logs the progress of a planned operator action.
    pub fn operator(&self, number: usize, text: impl Fn() -> String) {
        self.note(None, Class::Operator, format!("{number} {}", text()));
    }

    /// Locks and returns the observations.
    pub fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that this node's controller process has exited.
    pub fn ended(&self, node: schedule::Node) {
        let mut seen = self.seen();
        seen.roles.remove(&node);
        seen.applied.remove(&node);
        seen.judge.controller_ended(node);
    }

    /// Watches a controller's role. Runs as a task of its process.
    pub async fn watch_role(self, mut role: watch::Receiver<Role>) {
        loop {
            let now = role.get();
            crate::trace(|| {
                let leader = now.leader.as_ref().map(|l| l.id);
                let (term, leads, sure) = (now.term, now.is_leader, now.established);
                let ended = now.ended.as_ref().map(ToString::to_string).unwrap_or_default();
                format!("role term={term} leads={leads} sure={sure} leader={leader:?} {ended}")
            });
            let (elected, term) = {
                let mut seen = self.seen();
                if now.is_leader {
                    seen.judge.leads(micros(), self.node, now.term);
                }
                let (leads, term) = (now.is_leader, now.term);
                let before = seen.roles.insert(self.node, now);
                let led = before.is_some_and(|before| before.is_leader && before.term == term);
                (leads && !led, term)
            };
            if elected {
                self.note(Some(self.node), Class::Leader, format!("leads term {term}"));
                self.event(Event::Elected);
            }
            if role.changed().await.is_err() {
                return;
            }
        }
    }

    /// Watches a controller's applied state. Runs as a task of its process. A controller that is
    /// reopened after a disk failure resumes from its durable state, as after a restart.
    pub async fn watch_applied(self, mut applied: watch::Receiver<Arc<Applied>>) {
        self.seen().judge.controller_ended(self.node);
        loop {
            let now = applied.get();
            crate::trace(|| format!("applied index={} term={}", now.index, now.term));
            let before = {
                let mut seen = self.seen();
                seen.judge.applied(micros(), self.node, now.index, &now.state);
                seen.applied.insert(self.node, now.clone());
                let newer = now.index > seen.newest.index;
                newer.then(|| std::mem::replace(&mut seen.newest, now.clone()))
            };
            let name = cluster_name();
            if let Some((before, after)) = before.zip(now.state.cluster(&name)) {
                for event in faults::events(before.state.cluster(&name), after) {
                    self.note(None, Class::Control, format!("epoch {}: {event}", after.epoch));
                    self.event(event);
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
    nodes: Vec<Node>,
    faults: Faults,
    databases: Databases,
    world: World,
    _network: Network,
    observer: Observer,
    clients: MachineId,
    plan: Plan,
}

impl Sim {
    /// Builds the world that the plan describes, without starting it.
    pub fn build(plan: &Plan) -> Self {
        log::install();
        let world = World::new(plan.seed);
        let network = Network::new();
        let settings = &plan.settings;
        let (least, most) = (settings.latency_us_min, settings.latency_us_max);
        let jitter_us = most.saturating_sub(least);
        let usual = Quality { delay_us: least, jitter_us, ..Quality::default() };
        let observer = Observer::new(Judge::new(plan.guarantees()));
        let mut boots = exec::stream("boots");
        let machine = |node: schedule::Node| {
            let name = Topology::node_name(node);
            // Give each machine a long and different uptime, to expose code that compares the
            // clocks of two machines.
            let uptime_ns = boots.between(100_000_000_000, 1_000_000_000_000);
            let machine = world.machine(name.as_str(), uptime_ns);
            (name, machine)
        };
        let machines: Vec<_> = (0..plan.topology.nodes.len()).map(machine).collect();
        let wire = Wire::new(Book::new(machines.iter().map(|(n, m)| (n.to_string(), *m))));
        let voters = plan.topology.voters();
        let named = |node: schedule::Node| (node, Topology::node_name(node));
        let group = node::peers(voters.iter().map(|n| named(*n)));
        let agreement = settings.fast.then(|| Agreement::new(group.clone()));
        let is_controller =
            |n: &schedule::Node| plan.topology.nodes[*n].controller != Controller::No;
        let controllers: Vec<String> = (0..machines.len())
            .filter(is_controller)
            .map(|n| node::address(Topology::node_name(n).as_str()))
            .collect();
        let place = |(node, (_, machine)): (_, &(_, MachineId))| Place { node, machine: *machine };
        let places: Vec<Place> = machines.iter().enumerate().map(place).collect();
        let databases = Databases::new(&plan.topology, &places, &observer);
        let nodes = machines.iter().enumerate().map(|(index, (name, machine))| {
            let planned = &plan.topology.nodes[index];
            exec::set_rate(*machine, planned.clock_ppm);
            let raft = is_controller(&index).then(|| {
                let mut members = group.clone();
                members.extend(node::peers([named(index)]));
                let id = node::first_id(index);
                let mut options = raft::Options::new(id, members, CONTROL_PLANE);
                options.snapshot_entries = settings.snapshot_entries;
                options.keep_entries = settings.keep_entries;
                if !settings.upgraded {
                    options.level = settings.spec.level();
                }
                options
            });
            let member = planned.member.as_ref().map(|member| Member {
                cluster: cluster_name(),
                name: Topology::member_name(index),
                address: format!("{name}:5432"),
                agent_address: Some(node::address(name.as_str())),
                priority: member.priority,
                tags: member.tags.clone(),
                adopt: false,
                follow: false,
                spec: settings.spec.clone(),
            });
            let setup = Setup {
                place: places[index].clone(),
                name: name.clone(),
                raft,
                agreement: agreement.clone(),
                member,
                controllers: controllers.clone(),
                report_every: REPORT_EVERY,
                wire: wire.clone(),
            };
            let sync_us = (settings.sync_us_max / 10, settings.sync_us_max);
            let speed = Speed { sync_us, ..Speed::default() };
            let disk = Disk::new(exec::stream(&format!("disk/{name}")), speed);
            Node::new(setup, disk, databases.clone(), observer.clone())
        });
        let nodes: Vec<Node> = nodes.collect();
        let clients = world.machine("clients", 1_000_000_000);
        let faults = Faults::new(plan, &nodes, vec![clients], observer.clone(), usual);
        let listener = faults.clone();
        observer.listen(move |event| listener.note(event));
        let plan = plan.clone();
        Self { nodes, faults, databases, world, _network: network, observer, clients, plan }
    }

    /// Starts each node at a random time within one second, and schedules the plan's faults.
    pub fn start(&self) {
        self.faults.start();
        let mut delays = exec::stream("starts");
        for node in &self.nodes {
            let node = node.clone();
            exec::at(delays.below(1_000_000_000), move || node.start());
        }
    }

    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    pub fn world(&self) -> &World {
        &self.world
    }

    /// Returns the nodes, by index.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the databases of all members.
    pub fn databases(&self) -> &Databases {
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
            if let ControlFlow::Break(why) = hook(self) {
                stopped = Some(why);
            }
            stopped.is_none()
        });
        match stopped {
            Some(why) => ControlFlow::Break(why),
            None => ControlFlow::Continue(()),
        }
    }

    /// Returns the established leader with the highest term, according to the controllers.
    pub fn leader(&self) -> Option<schedule::Node> {
        let seen = self.observer.seen();
        let sure = seen.roles.iter().filter(|(_, role)| role.established);
        sure.max_by_key(|(_, role)| role.term).map(|(node, _)| *node)
    }

    /// Returns what the leader is waiting for, as it would explain it to an operator.
    pub fn findings(&self) -> Vec<String> {
        let part = self.leader().and_then(|node| self.nodes.get(node)?.part());
        let Some(part) = part else { return vec!["no controller leads".to_owned()] };
        let clusters = part.memory.clusters(BootTime::default());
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
