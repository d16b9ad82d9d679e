//! The plan of a simulation run: topology, settings, faults and operations, and the guarantees that
//! must hold under them.

use quorate_domain::state::{ClusterSpec, SynchronousMode};
use quorate_types::{MemberName, NodeName, Tags, ZoneName};
use serde::{Deserialize, Serialize};

use super::fault::{Fault, FaultKind};
use super::fault_target::{DiskSelector, NodeIndex, NodeSelector, Traffic, WipeScope};
use super::operation::{OperatorAction, PlannedOperation, TriggerEvent};

/// A node's role in the control plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ControllerRole {
    /// Votes from the start.
    Voter,
    /// Waits with an empty store until an operator adds it.
    Spare,
    /// Not a controller.
    No,
}

/// The cluster member on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberPlan {
    /// Breaks ties between candidates.
    pub priority: i32,
    pub tags: Tags,
}

/// One machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodePlan {
    pub controller: ControllerRole,
    pub member: Option<MemberPlan>,
    /// Clock drift in parts per million: fast if positive, slow if negative.
    pub clock_ppm: i64,
}

/// All nodes of a run. Clients run on separate machines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Topology {
    pub nodes: Vec<NodePlan>,
    /// The zone of each node, by index. Empty if no node has one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub zones: Vec<Option<ZoneName>>,
    /// The nodes whose file system can clone files. The others use hard links in an upgrade.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub file_clones: Vec<NodeIndex>,
    /// The nodes that run a server of the source that the cluster follows, and nothing else. The
    /// first has its primary.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub source: Vec<NodeIndex>,
}

impl Topology {
    /// Creates `nodes` nodes with all roles and default settings.
    pub fn uniform(nodes: usize) -> Self {
        let member = Some(MemberPlan { priority: 0, tags: Tags::default() });
        let node = NodePlan { controller: ControllerRole::Voter, member, clock_ppm: 0 };
        Self::new(vec![node; nodes])
    }

    /// Creates a topology without zones.
    pub fn new(nodes: Vec<NodePlan>) -> Self {
        Self { nodes, zones: Vec::new(), file_clones: Vec::new(), source: Vec::new() }
    }

    pub fn zone(&self, node: NodeIndex) -> Option<&ZoneName> {
        self.zones.get(node)?.as_ref()
    }

    /// Returns the nodes that fail together with `node`: those of its zone, or itself alone.
    pub fn nodes_in_zone_of(&self, node: NodeIndex) -> Vec<NodeIndex> {
        let zone = self.zone(node);
        (0..self.nodes.len())
            .filter(|n| *n == node || zone.is_some() && self.zone(*n) == zone)
            .collect()
    }

    /// Returns the name of a node: `n0`, `n1` and so on.
    pub fn node_name(node: NodeIndex) -> NodeName {
        NodeName::new(format!("n{node}"))
            .unwrap_or_else(|_| unreachable!("a letter followed by a number is a valid name"))
    }

    /// Returns the name of a node's member: `m0` on `n0`, and so on.
    pub fn member_name(node: NodeIndex) -> MemberName {
        MemberName::new(format!("m{node}"))
            .unwrap_or_else(|_| unreachable!("a letter followed by a number is a valid name"))
    }

    /// Returns the node of a member; the inverse of [`Topology::member_name`].
    pub fn node_of(member: &MemberName) -> Option<NodeIndex> {
        member.as_str().strip_prefix('m')?.parse().ok()
    }

    /// Returns the nodes that have a member.
    pub fn members(&self) -> Vec<NodeIndex> {
        (0..self.nodes.len()).filter(|n| self.nodes[*n].member.is_some()).collect()
    }

    /// Returns the nodes that run PostgreSQL: the members, and then the source.
    pub fn servers(&self) -> Vec<NodeIndex> {
        [self.members(), self.source.clone()].concat()
    }

    /// Returns the nodes whose controller votes from the start.
    pub fn voters(&self) -> Vec<NodeIndex> {
        let votes = |n: &usize| self.nodes[*n].controller == ControllerRole::Voter;
        (0..self.nodes.len()).filter(votes).collect()
    }
}

/// Whether clocks stay within the configured error bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClockClass {
    /// Clock rates stay within the bound of the cluster configuration, and `CLOCK_BOOTTIME` never
    /// jumps.
    WithinBound,
    /// No bound holds. Two servers may both consider themselves primary, but no acknowledged write
    /// is lost.
    BeyondBound,
}

/// Whether disks honor fsync.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskClass {
    /// Synced data survives a crash.
    Honest,
    /// Synced data may be lost. Nothing is guaranteed once such a machine crashes.
    Lying,
}

/// The client workload, which runs throughout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Workload {
    /// Number of writers that open a new connection for every row, to any server that accepts
    /// writes.
    pub fresh_writers: u32,
    /// Number of writers that keep their connection until it breaks.
    pub held_writers: u32,
    /// Whether each server has a probe: a writer that stays connected to it and writes whenever it
    /// can.
    pub probes: bool,
    /// Whether the probes make their sessions writable, overriding the server's read-only default.
    pub rude: bool,
    /// Whether each server has a reader that reads all rows.
    pub readers: bool,
    /// Interval between a writer's writes.
    pub write_every_ms: u64,
    /// Interval between a reader's reads.
    pub read_every_ms: u64,
    /// Timeout of a client's request.
    pub timeout_ms: u64,
    /// Whether all client sessions set `synchronous_commit = off`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub async_commits: bool,
}

impl Default for Workload {
    fn default() -> Self {
        Self {
            fresh_writers: 1,
            held_writers: 1,
            probes: true,
            rude: false,
            readers: true,
            write_every_ms: 50,
            read_every_ms: 200,
            timeout_ms: 2000,
            async_commits: false,
        }
    }
}

/// How many times another primary opens for writes before the horizon, switchovers included.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FailoverBounds {
    pub min: u64,
    pub max: u64,
}

/// The CPU time that a daemon spends on one call, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CallCosts {
    /// Receiving any call or Raft message, even one that is then refused.
    pub receive_us: u64,
    /// Serving an admitted call other than a lease renewal.
    pub serve_us: u64,
    /// Serving a lease renewal.
    pub renew_us: u64,
}

impl CallCosts {
    /// Returns the number of calls per second that saturate a daemon.
    pub fn capacity(&self) -> u64 {
        1_000_000 / (self.receive_us + self.serve_us).max(1)
    }
}

/// Settings that apply to a whole run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlanSettings {
    pub clocks: ClockClass,
    pub disks: DiskClass,
    /// Minimum network latency, in microseconds.
    pub latency_us_min: u64,
    /// Maximum network latency, in microseconds.
    pub latency_us_max: u64,
    /// Maximum duration of a sync on a healthy disk, in microseconds.
    pub sync_us_max: u64,
    /// Number of Raft log entries between snapshots.
    pub snapshot_entries: u64,
    /// Number of Raft log entries that are kept although a snapshot covers them.
    pub keep_entries: u64,
    /// Whether controllers use a minimal consensus stub instead of the real Raft.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fast: bool,
    /// Whether controllers support all features, so that the leader raises the feature level to the
    /// highest. Otherwise they support only those that the cluster configuration needs, as during
    /// an unfinished upgrade.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub upgraded: bool,
    /// The number of failovers that the faults require and allow, if the plan states it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failovers: Option<FailoverBounds>,
    /// The longest allowed time without an acknowledged write, from the first fault or operation
    /// to the horizon.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause_ms_max: Option<u64>,
    /// The CPU time of calls. Without it, calls take no time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub call_costs: Option<CallCosts>,
    /// The number of clusters by which agents pace their calls, if it is not the true one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paced_clusters: Option<u32>,
    pub workload: Workload,
    /// Initial cluster configuration.
    pub spec: ClusterSpec,
}

/// The complete input of a run. Together with the code, it determines everything that happens.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FaultPlan {
    /// Seed of all random numbers in the run.
    pub seed: u64,
    /// Time by which all faults have ended, in milliseconds of true time since the start of the
    /// run.
    pub horizon_ms: u64,
    /// Time limit for the cluster to recover after the horizon.
    pub heal_ms: u64,
    pub topology: Topology,
    pub settings: PlanSettings,
    /// Faults in order of start time.
    pub faults: Vec<Fault>,
    /// Operator actions in order of start time.
    pub operations: Vec<PlannedOperation>,
}

/// The properties that must hold in the run of a plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Guarantees {
    /// Once a later epoch has acknowledged a write, no write that starts afterwards is acknowledged
    /// in an older epoch.
    pub one_writer: bool,
    /// At most one server is open for writes at any instant, so the open one has all data.
    pub one_open: bool,
    /// No acknowledged write is lost, and no row read on an open primary vanishes, except for
    /// losses that an operator or `max_lag_bytes` accepted.
    pub durable: bool,
    /// The cluster recovers automatically once the faults have ended.
    pub heals: bool,
    /// The replicated state is consistent: all nodes apply the same entry at each index.
    pub agreed: bool,
    /// The only node with faults, if they affect just its controller. No epoch may end while that
    /// controller is not the leader.
    pub faulty_follower: Option<NodeIndex>,
}

impl FaultPlan {
    /// Selects the consensus stub or the real Raft. A plan that counts failovers always uses the
    /// real Raft, since it depends on its timing.
    pub fn fast(mut self, fast: bool) -> Self {
        self.settings.fast = fast && self.settings.failovers.is_none();
        self
    }

    /// Returns the properties that must hold in this plan's run.
    ///
    /// - A clock beyond the bound can cause two writers. Durability does not depend on clocks.
    /// - After an early failover, the old primary stays open for a while but acknowledges nothing.
    /// - A disk that loses synced data voids every guarantee once its machine crashes.
    /// - Wiped data may be the only copy of an acknowledged commit. If commits are asynchronous or
    ///   may proceed without a standby, only the operator can let the cluster continue.
    /// - If tags leave fewer eligible standbys than commits must wait for, commits block.
    /// - Asynchronous commits survive a switchover unless the old primary or its disk fails. After
    ///   an early failover, the old primary still acknowledges them.
    pub fn guarantees(&self) -> Guarantees {
        let spec = &self.settings.spec;
        let ignores_fsync = self.settings.disks == DiskClass::Lying;
        let may_commit_alone =
            spec.synchronous == SynchronousMode::Async || spec.write_quorum_min == 0;
        let wipes = |what: &[WipeScope]| {
            let hit = |f: &&Fault| matches!(&f.what, FaultKind::WipeDisk { what: w, .. } if what.contains(w));
            self.faults.iter().filter(hit).count()
        };
        // A freshly rewound member counts in no quorum yet, so a wipe triggered by a rewind loses a
        // second copy.
        let follows_rewind = |f: &&Fault| {
            matches!(f.what, FaultKind::WipeDisk { .. })
                && f.on.is_some_and(|on| on.event == TriggerEvent::RewindDone)
        };
        let data_wipes = wipes(&[WipeScope::Data, WipeScope::Member, WipeScope::Machine])
            + self.faults.iter().filter(follows_rewind).count();
        let raft_wipes = wipes(&[WipeScope::Raft, WipeScope::Machine]);
        // With three members, another one may have no data at that time because it is being cloned.
        let others = self.topology.members().len().saturating_sub(data_wipes);
        let data = data_wipes == 0 || (data_wipes == 1 && !may_commit_alone && others > 2);
        let heals = data && raft_wipes <= 1 && self.min_sync_standbys() >= spec.write_quorum_min;
        let one_writer = self.settings.clocks == ClockClass::WithinBound && !ignores_fsync;
        let early = spec.early_takeover && spec.synchronous != SynchronousMode::Async;
        let async_commits = self.settings.workload.async_commits;
        Guarantees {
            one_writer: one_writer && !(early && async_commits),
            one_open: one_writer && !early,
            durable: !ignores_fsync && (!async_commits || self.keeps_old_primaries_up()),
            heals: heals && !ignores_fsync,
            agreed: !ignores_fsync,
            faulty_follower: self.only_follower().filter(|_| !ignores_fsync),
        }
    }

    /// Checks whether the plan only switches over and disturbs replication, so that every old
    /// primary restarts at once and stays reachable.
    fn keeps_old_primaries_up(&self) -> bool {
        let affects_only_replication = |fault: &Fault| match &fault.what {
            FaultKind::StuckWalsender { .. } => true,
            FaultKind::Loss { links, .. }
            | FaultKind::Delay { links, .. }
            | FaultKind::Cut { links } => links.traffic == Traffic::Replication,
            _ => false,
        };
        self.faults.iter().all(affects_only_replication)
            && self.operations.iter().all(|o| matches!(o.what, OperatorAction::Switchover { .. }))
    }

    /// Returns the node whose controller is the target of all faults, provided that two other
    /// voters remain.
    fn only_follower(&self) -> Option<NodeIndex> {
        let target_of = |fault: &Fault| match &fault.what {
            FaultKind::Loss { links, .. }
            | FaultKind::Delay { links, .. }
            | FaultKind::Cut { links }
                if links.traffic == Traffic::Raft =>
            {
                match (&links.from[..], &links.to[..]) {
                    ([NodeSelector::Node(node)], []) | ([], [NodeSelector::Node(node)]) => {
                        Some(*node)
                    }
                    _ => None,
                }
            }
            FaultKind::SlowDisk {
                node: NodeSelector::Node(node),
                disk: DiskSelector::Raft,
                ..
            } => Some(*node),
            _ => None,
        };
        let node = target_of(self.faults.first()?)?;
        let plain = self.operations.iter().all(|o| match o.what {
            OperatorAction::TransferLeadership { to: NodeSelector::Node(to) } => to != node,
            _ => false,
        });
        let same = self.faults.iter().all(|f| target_of(f) == Some(node));
        (plain && same && self.topology.voters().len() >= 3).then_some(node)
    }

    /// Returns the minimum number of standbys that can acknowledge commits, whichever member is
    /// primary. Members that ever have any tag do not count.
    fn min_sync_standbys(&self) -> u32 {
        let retagged = |node: NodeIndex| {
            self.operations.iter().any(|o| match o.what {
                OperatorAction::Retag { node: NodeSelector::Node(n), .. } => n == node,
                OperatorAction::Retag { .. } => true,
                _ => false,
            })
        };
        let plain = self.topology.members().into_iter().filter(|n| {
            let member = self.topology.nodes[*n].member.as_ref();
            member.is_some_and(|m| m.tags == Tags::default()) && !retagged(*n)
        });
        u32::try_from(plain.count().saturating_sub(1)).unwrap_or(u32::MAX)
    }

    /// Returns why the plan is invalid, if it is. Plans can be written by hand.
    pub fn validation_error(&self) -> Option<String> {
        let nodes = self.topology.nodes.len();
        if self.topology.voters().is_empty() || self.topology.members().is_empty() {
            return Some("the topology needs at least one voter and one member".to_owned());
        }
        if let Some(reason) = quorate_domain::state::invariants::spec_problem(&self.settings.spec) {
            return Some(reason);
        }
        for name in &self.settings.spec.bootstrap_members {
            let node = Topology::node_of(name).and_then(|n| self.topology.nodes.get(n));
            if node.is_none_or(|n| n.member.is_none()) {
                return Some(format!("initial member {name} is not in the topology"));
            }
        }
        let is_bare = |n: &NodePlan| n.member.is_none() && n.controller == ControllerRole::No;
        if !self.topology.source.iter().all(|n| self.topology.nodes.get(*n).is_some_and(is_bare)) {
            return Some("a server of the source needs a node of its own".to_owned());
        }
        let late =
            self.faults.iter().map(|f| f.at_ms).chain(self.operations.iter().map(|o| o.at_ms));
        if late.into_iter().any(|at| at >= self.horizon_ms) {
            return Some("a fault or operation starts at or after the horizon".to_owned());
        }
        if self.settings.latency_us_min > self.settings.latency_us_max {
            return Some("the minimum latency exceeds the maximum".to_owned());
        }
        let text = serde_json::to_value((&self.faults, &self.operations)).unwrap_or_default();
        if let Some(node) = largest_node(&text).filter(|n| *n >= nodes as u64) {
            return Some(format!("node {node} does not exist"));
        }
        let within = self.settings.clocks == ClockClass::WithinBound;
        let bound = i64::try_from(self.settings.spec.timing.clock_error_ppm).unwrap_or(i64::MAX);
        let rates = self.topology.nodes.iter().map(|n| n.clock_ppm);
        let bad = self.faults.iter().any(|f| match f.what {
            FaultKind::ClockRate { ppm, .. } => ppm.abs() > bound,
            FaultKind::BootJump { .. } | FaultKind::Freeze { .. } => true,
            _ => false,
        });
        if within && (bad || rates.into_iter().any(|ppm| ppm.abs() > bound)) {
            return Some("a clock exceeds the error bound that the plan declares".to_owned());
        }
        let overloads = self.faults.iter().any(|f| matches!(f.what, FaultKind::Overload { .. }));
        if overloads && self.settings.call_costs.is_none() {
            return Some("an overload needs the setting call_costs".to_owned());
        }
        let ignores_fsync =
            self.faults.iter().any(|f| matches!(f.what, FaultKind::LyingDisk { .. }));
        if ignores_fsync && self.settings.disks == DiskClass::Honest {
            return Some(
                "a disk ignores fsync, but the plan declares that all disks honor it".to_owned(),
            );
        }
        None
    }
}

/// Returns the largest node index that appears anywhere in `value`.
fn largest_node(value: &serde_json::Value) -> Option<u64> {
    match value {
        serde_json::Value::Array(items) => items.iter().filter_map(largest_node).max(),
        serde_json::Value::Object(map) => {
            let here = map.get("node").and_then(serde_json::Value::as_u64);
            map.values().filter_map(largest_node).chain(here).max()
        }
        _ => None,
    }
}
