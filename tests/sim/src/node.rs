//! Simulated nodes: a machine, its disk, and the successive `hanode` processes that run on it.
//!
//! The daemon and its controller are assembled in the same way as in production.

pub mod alarms;
pub mod controller;
pub mod daemon;
pub mod services;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_agent::ManagedMember;
use quorate_host::watch;
use quorate_types::lock::MutexExt;
use quorate_types::{NodeName, Tags, ZoneName};
use quorate_world::exec::{self, MachineClock, MachineId, ScopeId};
use quorate_world::{net, schedule};

use crate::Rt;
use crate::database::SimMachines;
use crate::disk::Disk;
use crate::node::alarms::NodeAlarms;
use crate::node::controller::SimController;
use crate::node::daemon::{Daemon, DaemonError, Signal};
use crate::node::services::{ActiveController, NodeServices};
use crate::raft::{self, AsyncRuntime as _, FastConsensus, Peer};
use crate::transport::{self, SimTransport};
use crate::world::Observer;

/// Delay before the service manager restarts a daemon that has exited (the unit's `RestartSec`).
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Location of a node in the simulation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeLocation {
    /// Index of the node in the topology.
    pub node: schedule::NodeIndex,
    pub machine: MachineId,
}

/// Initial configuration of a node.
#[derive(Clone)]
pub struct NodeSetup {
    pub location: NodeLocation,
    pub name: NodeName,
    pub zone: Option<ZoneName>,
    /// Raft settings, if the node is a controller. Reconfiguration may change the Raft members.
    pub raft: Option<raft::Options>,
    /// The consensus model that replaces Raft in a fast run.
    pub fast_consensus: Option<FastConsensus>,
    /// The node's cluster member, if it has one.
    pub member: Option<ManagedMember>,
    /// Addresses of the controllers.
    pub controllers: Vec<String>,
    /// Interval between the agent's status reports.
    pub report_interval: Duration,
    /// Transport to the other nodes.
    pub transport: SimTransport,
    /// The CPU time of the calls that the daemon receives, if they take any.
    pub call_costs: Option<schedule::CallCosts>,
    /// The number of clusters that the controller tells agents, if it is not the true one.
    pub paced_clusters: Option<u32>,
}

struct NodeState {
    raft: Option<raft::Options>,
    member: Option<ManagedMember>,
    services: NodeServices,
    daemon: Option<ScopeId>,
    signal: Option<watch::Sender<Option<Signal>>>,
    /// Number of daemons started so far.
    daemon_starts: u64,
    /// Whether the service manager is running, or was running at power loss.
    started: bool,
    up: bool,
}

struct Inner {
    setup: NodeSetup,
    disk: Disk,
    databases: SimMachines,
    observer: Observer,
    state: Mutex<NodeState>,
    /// Number of faults that prevent the daemon from starting.
    held: watch::Sender<u32>,
}

/// A simulated node. Clones are handles to the same node. Only the simulation driver may call its
/// methods, never code that runs on the node.
#[derive(Clone)]
pub struct SimNode(Arc<Inner>);

impl SimNode {
    /// Creates a node whose machine is up and whose daemon is not yet running.
    pub fn new(setup: NodeSetup, disk: Disk, databases: SimMachines, observer: Observer) -> Self {
        let state = NodeState {
            raft: setup.raft.clone(),
            member: setup.member.clone(),
            services: NodeServices::default(),
            daemon: None,
            signal: None,
            daemon_starts: 0,
            started: false,
            up: true,
        };
        let (held, _) = watch::channel(0);
        let state = Mutex::new(state);
        Self(Arc::new(Inner { setup, disk, databases, observer, state, held }))
    }

    fn lock(&self) -> MutexGuard<'_, NodeState> {
        self.0.state.lock_unpoisoned()
    }

    pub fn location(&self) -> &NodeLocation {
        &self.0.setup.location
    }

    /// Returns the disk of the Raft store.
    pub fn disk(&self) -> &Disk {
        &self.0.disk
    }

    /// Returns the databases of all nodes.
    pub fn databases(&self) -> &SimMachines {
        &self.0.databases
    }

    /// Returns the node's controller, if it currently participates in the Raft group.
    pub fn active_controller(&self) -> Option<ActiveController> {
        self.lock().services.active_controller()
    }

    /// Returns the number of agent calls that wait for admission or for the CPU.
    pub fn queued_calls(&self) -> usize {
        self.lock().services.queued_calls()
    }

    pub fn transport(&self) -> &SimTransport {
        &self.0.setup.transport
    }

    /// Returns the daemon's process, if it is running.
    pub fn daemon(&self) -> Option<ScopeId> {
        self.lock().daemon.filter(|scope| exec::is_alive(*scope))
    }

    /// Returns the current Raft ID, if the node is a controller.
    pub fn raft_id(&self) -> Option<u64> {
        self.lock().raft.as_ref().map(|o| o.node_id)
    }

    /// Returns this node's name and address as a Raft peer.
    pub fn peer(&self) -> Peer {
        let name = self.0.setup.name.to_string();
        Peer { address: address(&name), name }
    }

    /// Returns whether the machine has power.
    pub fn is_up(&self) -> bool {
        self.lock().up
    }

    /// Changes the configuration. It takes effect at the next daemon start.
    pub fn configure(&self, change: impl FnOnce(&mut Option<raft::Options>, &mut Option<Tags>)) {
        let mut state = self.lock();
        let state = &mut *state;
        let mut tags = state.member.as_ref().map(|m| m.tags.clone());
        change(&mut state.raft, &mut tags);
        if let (Some(member), Some(tags)) = (&mut state.member, tags) {
            member.tags = tags;
        }
    }

    // ---- lifecycle ----

    /// Starts the service manager, which starts the daemon and restarts it whenever it exits.
    pub fn start(&self) {
        let started = std::mem::replace(&mut self.lock().started, true);
        // A machine that lost power earlier starts its service manager at boot.
        if started || !self.is_up() {
            return;
        }
        let scope = exec::scope(self.location().machine, "init");
        drop(exec::spawn_on(scope, supervise(self.clone())));
    }

    /// Asks the daemon to exit. It is then restarted.
    pub fn signal(&self, signal: Signal) {
        if let Some(sender) = &self.lock().signal {
            sender.send_replace(Some(signal));
        }
    }

    /// Kills the daemon. It is restarted unless it is held.
    pub fn kill_daemon(&self) {
        let Some(scope) = self.daemon() else { return };
        self.kill_scope(scope);
    }

    /// Adds or releases a hold that prevents the daemon from starting. Holds are counted.
    pub fn hold(&self, add: bool) {
        self.0.held.send_if_modified(|held| {
            *held = if add { *held + 1 } else { held.saturating_sub(1) };
            true
        });
    }

    /// Cuts the power. All processes on the machine die, and only part of the unsynced writes
    /// survives.
    pub fn power_off(&self, torn: bool) {
        if !std::mem::replace(&mut self.lock().up, false) {
            return;
        }
        let location = self.location().clone();
        net::set_off(location.machine, true);
        exec::crash(location.machine);
        self.on_daemon_exit();
        if torn {
            self.0.disk.set_torn_writes(true);
        }
        let (kept, lost) = self.0.disk.machine_died();
        if torn {
            self.0.disk.set_torn_writes(false);
        }
        self.0.databases.machine_died(&location, torn);
        let name = &self.0.setup.name;
        crate::trace(|| format!("{name} lost power; unsynced batches: {kept} kept, {lost} lost"));
    }

    /// Boots the machine if it is off.
    pub fn power_on(&self) {
        if std::mem::replace(&mut self.lock().up, true) {
            return;
        }
        net::set_off(self.location().machine, false);
        self.lock().started = false;
        self.0.databases.machine_started(self.location());
        let name = &self.0.setup.name;
        crate::trace(|| format!("{name} boots"));
        self.start();
    }

    fn kill_scope(&self, scope: ScopeId) {
        exec::kill(scope);
        self.on_daemon_exit();
    }

    /// Releases the daemon's resources after its tasks are dropped.
    fn on_daemon_exit(&self) {
        let services = {
            let mut state = self.lock();
            if state.daemon.take().is_none() {
                return;
            }
            state.signal = None;
            std::mem::take(&mut state.services)
        };
        services.clear();
        self.0.disk.process_died();
        self.0.observer.controller_exited(self.location().node);
        let name = &self.0.setup.name;
        crate::trace(|| format!("{name}: hanode is no longer running"));
    }

    /// Starts a daemon and returns its scope and join handle.
    fn launch(&self) -> (ScopeId, exec::JoinHandle<Result<(), DaemonError>>) {
        let setup = &self.0.setup;
        let machine = setup.location.machine;
        let clock = Arc::new(MachineClock(machine));
        let (signal, signal_rx) = watch::channel(None);
        let (shutdown, shutdown_rx) = watch::channel(false);
        let (alarms, alarms_rx) = NodeAlarms::new();
        let services = NodeServices::new(setup.call_costs, setup.paced_clusters);
        let (scope, raft, member) = {
            let mut state = self.lock();
            state.daemon_starts += 1;
            let scope = exec::scope(machine, &format!("hanode.{}", state.daemon_starts));
            state.daemon = Some(scope);
            state.signal = Some(signal);
            state.services = services.clone();
            (scope, state.raft.clone(), state.member.clone())
        };
        let controller = raft.map(|options| SimController {
            options,
            node: setup.name.to_string(),
            has_agent: member.is_some(),
            disk: self.0.disk.clone(),
            fast_consensus: setup.fast_consensus.clone(),
            transport: setup.transport.clone(),
            clock: clock.clone(),
            services: services.clone(),
            alarms: alarms.clone(),
            observer: self.0.observer.for_node(setup.location.node),
            shutdown_rx,
        });
        transport::serve(scope, &services);
        let own_address = address(setup.name.as_str());
        let mut controllers = setup.controllers.clone();
        // Try the local controller first, if there is one: it learns of the leader as early as any
        // other.
        controllers.sort_by_key(|address| *address != own_address);
        let daemon = Daemon {
            zone: setup.zone.clone(),
            node: setup.name.clone(),
            controller,
            members: member.into_iter().collect(),
            databases: self.0.databases.clone(),
            location: setup.location.clone(),
            transport: setup.transport.clone(),
            services: services.clone(),
            controllers,
            clock,
            report_interval: setup.report_interval,
            alarms: alarms_rx,
            shutdown,
            signal: signal_rx,
        };
        (scope, exec::spawn_on(scope, daemon.run()))
    }
}

/// Returns the address of the node with this name.
pub fn address(name: &str) -> String {
    format!("{name}:7400")
}

/// Runs a node's service manager.
async fn supervise(node: SimNode) {
    let mut held = node.0.held.subscribe();
    loop {
        if held.wait_for(|held| *held == 0).await.is_err() {
            return;
        }
        let (scope, ended) = node.launch();
        let ended = ended.await;
        crate::trace(|| match &ended {
            Ok(Ok(())) => "hanode exited cleanly".to_owned(),
            Ok(Err(error)) => format!("hanode exited: {error}"),
            Err(error) => format!("hanode exited: {error}"),
        });
        // Kill any remaining tasks of the process.
        if node.lock().daemon == Some(scope) {
            node.kill_scope(scope);
        }
        Rt::sleep(RESTART_DELAY).await;
    }
}

/// Builds the members of a Raft group, with IDs from 1 in node order.
pub fn peers(
    nodes: impl IntoIterator<Item = (schedule::NodeIndex, NodeName)>,
) -> BTreeMap<u64, Peer> {
    let peer = |name: NodeName| Peer { address: address(name.as_str()), name: name.to_string() };
    nodes.into_iter().map(|(node, name)| (initial_raft_id(node), peer(name))).collect()
}

/// Returns a node's initial Raft ID.
pub fn initial_raft_id(node: schedule::NodeIndex) -> u64 {
    node as u64 + 1
}
