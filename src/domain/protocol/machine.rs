//! Decides which machine may act as a node.
//!
//! A copy of a machine has the node's secret, Raft store and member records, so nothing on its disk
//! tells it from the original. A node is therefore the daemon that its recorded address leads to,
//! and only an operator changes that address.

use core::net::{IpAddr, SocketAddr};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use quorate_types::{NodeId, NodeName};
use serde::{Deserialize, Serialize};

use crate::protocol::hardware::HardwareChange;
use crate::state::feature_level::FeatureLevel;
use crate::{ClusterState, ControlState};

/// The identity that a daemon presents in each call to another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineClaim {
    pub node: NodeName,
    /// Its `node.advertise`.
    pub address: String,
    /// A random number that the daemon draws at startup and never stores.
    pub run: u64,
    /// IP addresses of the machine's interfaces at startup.
    pub interfaces: Vec<IpAddr>,
}

impl MachineClaim {
    /// Whether a connection from `source` shows that the claimed address, which resolves to
    /// `resolved`, leads to the caller.
    pub fn is_proven_by_source(&self, source: Option<IpAddr>, resolved: &[IpAddr]) -> bool {
        let matches = |source: IpAddr| {
            resolved.iter().any(|ip| *ip == source || ip.is_loopback() && source.is_loopback())
        };
        // A loopback address leads nowhere from another machine, so there is nothing to verify.
        self.address.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback())
            || source.map(|source| source.to_canonical()).is_some_and(matches)
    }

    /// Whether a connection from `source` has passed a NAT, which a copy may share.
    pub fn is_translated(&self, source: Option<IpAddr>) -> bool {
        source.is_none_or(|source| !source.is_loopback() && !self.interfaces.contains(&source))
    }

    /// Whether the caller has the claimed IP address, and connects directly from another interface.
    /// A host name never counts, because a copy often resolves its own name to itself.
    pub fn is_multihomed(&self, source: Option<IpAddr>) -> bool {
        !self.is_translated(source)
            && self.address.parse().is_ok_and(|at: SocketAddr| self.interfaces.contains(&at.ip()))
    }

    /// Judges the result of calling the node's address. `found` is the daemon that responded. A
    /// firewall may block that call, so none has to if the caller's connection `is_plausible`.
    pub fn check_callback(
        &self,
        found: Option<&Self>,
        is_plausible: bool,
    ) -> Result<(), MachineRefusal> {
        match found.filter(|found| found.node == self.node) {
            Some(found) if found.run == self.run => Ok(()),
            Some(_) => Err(MachineRefusal::OtherDaemon),
            None if is_plausible => Ok(()),
            None => Err(MachineRefusal::Unverified),
        }
    }
}

/// Why a machine may not act as the node that it claims to be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MachineRefusal {
    /// The node has another address.
    OtherAddress { recorded: String },
    /// Another daemon responds as this node at the claimed address.
    OtherDaemon,
    /// The call does not come from the claimed address, and the node does not respond there.
    Unverified,
    /// The machine has found that the node's data directory is not its own.
    OtherHardware(HardwareChange),
}

/// A machine whose calls a controller refuses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedMachine {
    pub claim: MachineClaim,
    /// Where its connection came from.
    pub source: Option<IpAddr>,
    pub refusal: MachineRefusal,
}

impl RefusedMachine {
    pub fn hint(&self) -> String {
        let MachineClaim { node, address, .. } = &self.claim;
        let otherwise = match self.refusal {
            MachineRefusal::OtherAddress { .. } => {
                format!("run `hactl node move {node} --address {address}`")
            }
            MachineRefusal::OtherDaemon | MachineRefusal::Unverified => {
                format!("check that the controllers reach this machine at {address}")
            }
            MachineRefusal::OtherHardware(change) => {
                format!("turn off any other copy, and delete {} in node.data_dir", change.file())
            }
        };
        format!("if it is a copy, stop hanode on it; if it is {node} now, {otherwise}")
    }
}

impl fmt::Display for RefusedMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let MachineClaim { node, address, .. } = &self.claim;
        let source = self.source.map_or("a former address".to_owned(), |ip| ip.to_string());
        let (at, reason) = match &self.refusal {
            MachineRefusal::OtherAddress { recorded } => (address, format!("is at {recorded}")),
            MachineRefusal::OtherDaemon => (&source, format!("runs at {address}")),
            MachineRefusal::Unverified => (&source, format!("does not respond at {address}")),
            MachineRefusal::OtherHardware(change) => (&source, change.to_string()),
        };
        write!(f, "the machine at {at} is refused as node {node}, which {reason}")
    }
}

/// The part of a node that makes a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallerRole {
    Controller(NodeId),
    Agent,
}

/// The recorded addresses of all nodes. A lookup does not depend on the number of clusters.
#[derive(Debug, Default)]
pub struct NodeDirectory {
    state: Arc<ControlState>,
    /// The number of each node's members by the agent address with which they registered.
    agents: BTreeMap<NodeName, BTreeMap<String, isize>>,
}

impl NodeDirectory {
    /// Brings the directory to `state`.
    pub fn update(&mut self, state: &Arc<ControlState>) {
        if Arc::ptr_eq(&self.state, state) {
            return;
        }
        let before = std::mem::replace(&mut self.state, state.clone());
        let removed = state.removed_since(&before);
        for name in state.changed_since(&before).into_iter().chain(&removed) {
            self.count(state.cluster(name), 1);
            self.count(before.cluster(name), -1);
        }
    }

    fn count(&mut self, cluster: Option<&ClusterState>, change: isize) {
        for member in cluster.into_iter().flat_map(|cluster| cluster.members.values()) {
            let Some(address) = &member.agent_address else { continue };
            let addresses = self.agents.entry(member.node.clone()).or_default();
            *addresses.entry(address.clone()).or_default() += change;
            addresses.retain(|_, members| *members > 0);
            if addresses.is_empty() {
                self.agents.remove(&member.node);
            }
        }
    }

    /// Checks that a caller has its node's address, or that the node is new. `moving_to` returns
    /// the address of a controller whose authorized move this state does not show yet.
    pub fn check(
        &self,
        claim: &MachineClaim,
        role: CallerRole,
        moving_to: impl Fn(NodeId) -> Option<String>,
    ) -> Result<(), MachineRefusal> {
        // Below this level no move can be recorded, so the state's addresses may be outdated.
        if self.state.level < FeatureLevel::THIRD {
            return Ok(());
        }
        let mut controllers = self.state.nodes.members.iter();
        let controller = controllers.find(|(id, controller)| match role {
            CallerRole::Controller(caller) => **id == caller,
            // A mistyped `node add` must not lock out a running agent of that name.
            CallerRole::Agent => controller.voter && controller.name == claim.node.as_str(),
        });
        let recorded = match (controller, self.agents.get(&claim.node)) {
            (Some((id, node)), _) => moving_to(*id).or_else(|| Some(node.address.clone())),
            (None, Some(all)) if role == CallerRole::Agent && !all.contains_key(&claim.address) => {
                all.keys().next().cloned()
            }
            (None, _) => None,
        };
        match recorded.filter(|recorded| *recorded != claim.address) {
            Some(recorded) => Err(MachineRefusal::OtherAddress { recorded }),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::{ClusterName, MemberName};

    use super::*;
    use crate::state::nodes::RaftMember;
    use crate::state::{ClusterSpec, Member, Tags};

    fn claim(address: &str) -> MachineClaim {
        let node = NodeName::new("n1").unwrap();
        MachineClaim { node, address: address.to_owned(), run: 1, interfaces: Vec::new() }
    }

    /// Returns a state with one cluster for each address with which n1 has registered a member.
    fn state(addresses: &[&str]) -> ControlState {
        let cluster = |(i, address): (usize, &&str)| {
            let MachineClaim { node, address, .. } = claim(address);
            let agent_address = Some(address.clone());
            let member =
                Member { node, address, agent_address, priority: 0, tags: Tags::default() };
            let mut cluster = ClusterState::new(ClusterSpec::new(Vec::new()));
            cluster.members.insert(MemberName::new("a").unwrap(), member);
            (ClusterName::new(format!("c{i}")).unwrap(), cluster.into())
        };
        let clusters = addresses.iter().enumerate().map(cluster).collect();
        ControlState { clusters, level: FeatureLevel::THIRD, ..ControlState::default() }
    }

    fn admitted(directory: &NodeDirectory, role: CallerRole, moving: Option<&str>) -> String {
        let is_admitted = |address: &&str| {
            directory.check(&claim(address), role, |_| moving.map(str::to_owned)).is_ok()
        };
        ["a", "b", "c"].into_iter().filter(is_admitted).collect()
    }

    #[test]
    fn an_agent_is_bound_to_the_address_of_its_members() {
        let mut directory = NodeDirectory::default();
        for (addresses, expected) in
            [(&["a", "a"][..], "a"), (&["a"], "a"), (&["b"], "b"), (&[], "abc")]
        {
            directory.update(&Arc::new(state(addresses)));
            assert_eq!(admitted(&directory, CallerRole::Agent, None), expected);
        }
    }

    #[test]
    fn a_controller_has_one_address_at_a_time() {
        let (mut directory, mut state) = (NodeDirectory::default(), state(&["a"]));
        for (voter, as_agent) in [(false, "a"), (true, "b")] {
            let member = RaftMember { name: "n1".to_owned(), address: "b".to_owned(), voter };
            state.nodes.members.insert(1, member);
            directory.update(&Arc::new(state.clone()));
            assert_eq!(admitted(&directory, CallerRole::Agent, None), as_agent);
            assert_eq!(admitted(&directory, CallerRole::Controller(1), None), "b");
            assert_eq!(admitted(&directory, CallerRole::Controller(1), Some("c")), "c");
            // This state may predate the node's replacement under a new ID.
            assert_eq!(admitted(&directory, CallerRole::Controller(4), None), "abc");
        }
    }

    #[test]
    fn a_copy_with_an_unchanged_file_is_refused_even_if_the_original_is_down() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let original = claim("db1:7400");
        let copy = MachineClaim { run: 2, ..original.clone() };
        assert!(original.is_proven_by_source(Some(ip("::ffff:10.0.0.1")), &[ip("10.0.0.1")]));
        assert!(!copy.is_proven_by_source(Some(ip("10.0.0.7")), &[ip("10.0.0.1")]));
        assert!(!copy.is_proven_by_source(Some(ip("10.0.0.7")), &[ip("127.0.1.1")]));
        assert_eq!(original.check_callback(Some(&original), false), Ok(()));
        assert_eq!(copy.check_callback(Some(&original), true), Err(MachineRefusal::OtherDaemon));
        assert_eq!(copy.check_callback(None, false), Err(MachineRefusal::Unverified));
        let interfaces = vec![ip("10.0.0.1"), ip("10.0.1.1")];
        let with_address = MachineClaim { interfaces, ..claim("10.0.0.1:7400") };
        assert!(with_address.is_multihomed(Some(ip("10.0.1.1"))));
        assert!(!with_address.is_multihomed(Some(ip("10.0.0.254"))), "a copy behind a NAT");
    }
}
