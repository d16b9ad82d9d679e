//! The process of the simulated nodes and proxies. It executes the benchmark's commands.
//!
//! Calls between agents need no network here: a standby that follows its primary always gives a
//! failsafe promise. The reports that failsafe causes do reach the leader.

mod catalog;
mod cluster;
mod heartbeat;
mod layout;
mod member;
mod node;
mod overload;
mod proxy;
mod registration;
mod reports;
mod state_poll;
mod world;

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::RpcClient;
use quorate_agent_rpc::wire::PollRequest;
use quorate_bench::ms;
use quorate_bench::stats::Series;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::generation::Generation;
use quorate_harness::{STEP_TIMEOUT, until};
use quorate_host::clock::boot_now;
use quorate_host::priority;
use quorate_types::BootTime;
use quorate_types::lock::MutexExt;
use serde_json::{Value, json};
use tokio::runtime::{Builder, Handle};
use tokio::task::JoinHandle;

use crate::messages::{Census, FailoverTimes, FleetCommand, FleetSettings, Latencies};
use cluster::StepTimes;
use layout::ZONES;
use node::SimulatedNode;
use overload::ReportLoad;
use world::World;

/// Time in which a standby's probes find a host down.
const DETECTION_DELAY: Duration = Duration::from_millis(750);
/// Age of its last confirming heartbeat from which a node counts as lagging.
const CONFIRMATION_AGE_MAX: Duration = Duration::from_secs(1);
const LEVEL_POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// Executes commands from standard input, and exits when it ends.
pub fn serve() -> ! {
    // Real agents have the controllers' priority. Without it these would starve.
    priority::leave_session().expect("start a session");
    priority::raise_session(priority::DAEMON_NICE);
    let runtime = Builder::new_multi_thread()
        .worker_threads(2)
        .on_thread_start(priority::raise_daemon_thread)
        .enable_all()
        .build()
        .expect("create the runtime");
    let _context = runtime.enter();
    let mut fleet: Option<Fleet> = None;
    for line in std::io::stdin().lines().map_while(Result::ok) {
        let reply = match (serde_json::from_str(&line).expect("decode the command"), &mut fleet) {
            (FleetCommand::Start(settings), fleet) => {
                let fleet = fleet.insert(Fleet::start(settings));
                json!((fleet.agents.len(), proxy::start_all(&fleet.world, fleet.ramp())))
            }
            (command, fleet) => fleet.as_mut().expect("the nodes were started").execute(command),
        };
        println!("{reply}");
    }
    std::process::exit(0)
}

struct Fleet {
    world: Arc<World>,
    started: BootTime,
    /// `None` for a node that is powered off.
    agents: Vec<Option<(Arc<SimulatedNode>, JoinHandle<()>)>>,
    /// The time of the last power-off, and the clusters that lost their primary in it.
    lost: (BootTime, Vec<usize>),
}

impl Fleet {
    fn start(settings: FleetSettings) -> Self {
        let world = Arc::new(World::new(settings));
        Handle::current().block_on(wait_for_feature_level(&world));
        tokio::spawn(world.clone().measure_timer_delay());
        let agents = (0..world.layout.nodes()).map(|_| None).collect();
        let mut fleet = Self { world, started: boot_now(), agents, lost: Default::default() };
        fleet.power_on(fleet.ramp());
        fleet
    }

    fn ramp(&self) -> Duration {
        Duration::from_secs(self.world.settings.ramp_seconds)
    }

    fn execute(&mut self, command: FleetCommand) -> Value {
        match command {
            FleetCommand::Start(_) => unreachable!("handled by the caller"),
            FleetCommand::Census => json!(self.census()),
            FleetCommand::TakeHeartbeats => {
                let series = std::mem::take(&mut *self.world.heartbeat_ms.lock_unpoisoned());
                json!(Latencies::from(series))
            }
            FleetCommand::PowerOff { nodes } => json!(self.power_off(nodes)),
            FleetCommand::Failovers => json!(FailoverTimes {
                closed: self.time_until(|times| times.closed),
                writable: self.time_until(|times| times.writable),
                routed: self.time_until(|times| times.routed),
            }),
            FleetCommand::PowerOn => {
                self.power_on(Duration::ZERO);
                Value::Null
            }
            FleetCommand::Calibrate { leader } => json!(self.load(leader).calibrate()),
            FleetCommand::Overload { leader, calls_per_second, seconds } => {
                self.load(leader).start(calls_per_second, Duration::from_secs(seconds));
                Value::Null
            }
        }
    }

    fn running(&self) -> impl Iterator<Item = &SimulatedNode> {
        self.agents.iter().flatten().map(|(node, _)| &**node)
    }

    fn load(&self, leader: String) -> ReportLoad {
        ReportLoad::new(self.world.clone(), self.running(), leader)
    }

    /// Starts the nodes that are powered off, one after another within `ramp`.
    fn power_on(&mut self, ramp: Duration) {
        let (run, count) = (boot_now().as_nanos(), self.agents.len() as f64);
        for (index, agent) in self.agents.iter_mut().enumerate().filter(|(_, a)| a.is_none()) {
            let node = Arc::new(SimulatedNode::new(self.world.clone(), index, run));
            let task = tokio::spawn(node.clone().run(ramp.mul_f64(index as f64 / count)));
            *agent = Some((node, task));
        }
    }

    /// Powers off nodes of the zone with the most primaries. Returns the number of their primaries.
    fn power_off(&mut self, count: Option<usize>) -> usize {
        let world = self.world.clone();
        let primaries = |node: usize| {
            let members = world.layout.members_of(node);
            members.filter(|(n, m)| world.cluster(*n).primary() == Some(*m)).map(|(n, _)| n)
        };
        let zones = (0..ZONES).map(|zone| (zone..self.agents.len()).step_by(ZONES));
        let zone = zones.max_by_key(|zone| zone.clone().flat_map(primaries).count());
        let zone = zone.expect("there are zones");
        let nodes: Vec<usize> = match count {
            Some(count) => zone.filter(|node| primaries(*node).count() > 0).take(count).collect(),
            None => zone.collect(),
        };
        self.lost = (boot_now(), nodes.iter().flat_map(|node| primaries(*node)).collect());
        let agents: Vec<_> = nodes.iter().filter_map(|node| self.agents[*node].take()).collect();
        agents.iter().for_each(|(_, task)| task.abort());
        for (_, task) in agents {
            // A task that is still running could undo the power-off of its members.
            drop(Handle::current().block_on(task));
        }
        let members: Vec<_> =
            nodes.iter().flat_map(|node| world.layout.members_of(*node)).collect();
        members.iter().for_each(|(n, m)| world.update(*n, |cluster| cluster.power_off(*m)));
        tokio::spawn(async move {
            tokio::time::sleep(DETECTION_DELAY).await;
            for (n, m) in members {
                world.update(n, |cluster| cluster.detect_power_off(m));
            }
        });
        self.lost.1.len()
    }

    /// Returns the times from the last power-off until one step of its failovers.
    fn time_until(&self, step: impl Fn(&StepTimes) -> BootTime) -> Latencies {
        let (lost_at, clusters) = &self.lost;
        let reached = clusters.iter().map(|n| step(&self.world.cluster(*n).times));
        Series(reached.filter(|at| at > lost_at).map(|at| ms(at.since(*lost_at))).collect()).into()
    }

    fn census(&self) -> Census {
        let mut census = Census::default();
        for n in 0..self.world.layout.clusters {
            self.world.cluster(n).count_in(&mut census, self.started);
        }
        let is_lagging = |node: &&SimulatedNode| {
            boot_now().since(*node.confirmed_at.lock_unpoisoned()) > CONFIRMATION_AGE_MAX
        };
        census.lagging_nodes = self.running().filter(is_lagging).count();
        census.overload = *self.world.overload.lock_unpoisoned();
        let mut calls = self.world.calls();
        census.calls = calls.clone();
        calls.timer_delay_ms = 0.0;
        census
    }
}

/// Waits until the control plane has enabled heartbeats, as one that has been running would have.
async fn wait_for_feature_level(world: &World) {
    let client = RpcClient::new(Arc::new(world.transport()), world.settings.controllers.clone());
    let request = PollRequest {
        clusters: Vec::new(),
        known_index: 0,
        known_access: 0,
        wait_ms: 0,
        generation: Generation::FIRST,
        changes_only: None,
    };
    until("the control plane supports heartbeats", STEP_TIMEOUT, || async {
        let reply = client.poll(&request, LEVEL_POLL_TIMEOUT).await.ok()?;
        (reply.level >= FeatureLevel::THIRD).then_some(())
    })
    .await;
}
