//! Admits a call to this node's controller only from the machine that holds the caller's identity.
//!
//! The rules are in [`quorate_domain::protocol::machine`]. An agent that is refused receives no
//! state, and so never starts PostgreSQL.

mod refusals;
mod verifier;

use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use quorate_config::Config;
use quorate_domain::protocol::hardware::HardwareChange;
use quorate_domain::protocol::machine::{
    CallerRole, MachineClaim, MachineRefusal, NodeDirectory, RefusedMachine,
};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_host::runtime::BootRuntime;
use quorate_host::watch;
use quorate_net::{MACHINE_HEADER, NodeIdentity, PeerInfo, ServiceSlot};
use quorate_raft::transport::wire;
use quorate_raft::{Method, RaftService};
use quorate_types::NodeId;
use quorate_types::lock::MutexExt as _;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

pub(crate) use self::refusals::OwnRefusal;
use self::refusals::RefusalLog;
use self::verifier::Verifier;
use crate::Error;
use crate::rpc::server::ControllerSlots;
use crate::view::ControllerAvailability;

/// Maximum number of a machine's IP addresses that it sends with each call.
const INTERFACES_MAX: usize = 16;

/// Describes this run of the daemon, and makes `identity` present that in every call.
pub(crate) fn identify(
    config: &Config,
    identity: NodeIdentity,
) -> Result<(MachineClaim, NodeIdentity), Error> {
    let address = config.node.advertise.to_string();
    let mut run = [0; 8];
    getrandom::fill(&mut run).map_err(Error::Random)?;
    let claim = MachineClaim {
        node: config.node.name.clone(),
        interfaces: quorate_net::interface_addresses().into_iter().take(INTERFACES_MAX).collect(),
        address,
        run: u64::from_le_bytes(run),
    };
    let text = serde_json::to_string(&claim).expect("a claim has only plain fields");
    let identity = identity.with_machine(&text)?.with_address(claim.address.clone());
    Ok((claim, identity))
}

/// The sender of a call or a reply.
pub(crate) enum Sender {
    Daemon {
        claim: MachineClaim,
        source: Option<IpAddr>,
    },
    /// Another program that has the shared secret, such as `hanode join`.
    Program,
    /// A release that does not identify its machine.
    Outdated,
}

impl Sender {
    pub(crate) fn of<T>(request: &Request<T>) -> Self {
        let peer = request.extensions().get::<PeerInfo>().and_then(|peer| peer.address);
        Self::parse(request.metadata(), peer.map(|peer| peer.ip().to_canonical()))
    }

    fn parse(metadata: &MetadataMap, source: Option<IpAddr>) -> Self {
        match metadata.get(MACHINE_HEADER).map(|value| serde_json::from_slice(value.as_bytes())) {
            Some(Ok(Some(claim))) => Self::Daemon { claim, source },
            Some(Ok(None)) => Self::Program,
            Some(Err(_)) | None => Self::Outdated,
        }
    }
}

/// Checks the machines that call this node.
pub struct MachineGate {
    pub(crate) own: MachineClaim,
    node_id: Option<NodeId>,
    identity: NodeIdentity,
    raft: ServiceSlot<RaftService<BootRuntime>>,
    controller: watch::Receiver<ControllerAvailability>,
    directory: Mutex<NodeDirectory>,
    verifier: Arc<Verifier>,
    pub(crate) refusals: RefusalLog,
    pub(crate) own_refusal: OwnRefusal,
    /// A controller that has called this one before its Raft store was open.
    pub(crate) early_caller: watch::Sender<Option<NodeId>>,
    /// A controller of another Raft group that has called this one as a member of that group.
    pub(crate) other_group: watch::Sender<Option<NodeId>>,
}

impl MachineGate {
    pub(crate) fn new(
        config: &Config,
        (own, own_refusal): (MachineClaim, OwnRefusal),
        identity: &NodeIdentity,
        slots: &ControllerSlots,
    ) -> Arc<Self> {
        Arc::new(Self {
            own,
            node_id: config.raft.node_id,
            identity: identity.clone(),
            raft: slots.peers.clone(),
            controller: slots.controller.subscribe(),
            directory: Mutex::default(),
            verifier: Arc::new(Verifier::new(config, identity.clone())),
            refusals: RefusalLog::default(),
            own_refusal,
            early_caller: watch::Sender::default(),
            other_group: watch::Sender::default(),
        })
    }

    /// Admits an agent's call.
    pub(crate) async fn admit_agent(
        &self,
        sender: &Sender,
        is_renewal: bool,
    ) -> Result<(), Status> {
        // A copy of the only controller elects itself.
        if let Err(refusal) = self.check_address(&self.own, CallerRole::Agent) {
            return Err(Status::unavailable(self.refuse(&self.own, None, refusal).message()));
        }
        // A renewal must not wait for DNS or a callback. It names the guard that was granted the
        // epoch, which does not run on a copy of the disk.
        if let (Sender::Daemon { claim, source }, true) = (sender, is_renewal)
            && self.check_address(claim, CallerRole::Agent).is_ok()
        {
            if *claim != self.own {
                self.verifier.prepare(claim, *source);
            }
            return Ok(());
        }
        self.admit(sender, CallerRole::Agent).await
    }

    /// Raises the alarm for a daemon that has found itself on a copy, and exits.
    pub(crate) fn note_copy(&self, sender: &Sender, change: HardwareChange) {
        if let Sender::Daemon { claim, source } = sender {
            self.refuse(claim, *source, MachineRefusal::OtherHardware(change));
        }
    }

    /// Admits a Raft message.
    pub(crate) async fn admit_peer(
        self: &Arc<Self>,
        sender: Sender,
        method: Method,
        message: &[u8],
    ) -> Result<(), Status> {
        // The Raft service rejects a malformed message.
        let Ok(wire::Message { header, .. }) = wire::decode(message) else { return Ok(()) };
        let raft = self.raft.get().inspect_err(|_| {
            self.early_caller.send_replace(Some(header.from));
        })?;
        let role = CallerRole::Controller(header.from);
        // A forced move begins with a hello, which counts for nothing. But one of a higher
        // generation stops this controller, and may come from a copy that was recovered for a test.
        if method == Method::Hello && header.generation <= raft.generation() {
            let gate = self.clone();
            tokio::spawn(async move { gate.admit(&sender, role).await });
            return Ok(());
        }
        self.admit(&sender, role).await?;
        if (header.generation, Some(header.to)) == (raft.generation(), self.node_id)
            && raft
                .applied()
                .is_some_and(|a| a.state.nodes.is_from_other_group(header.to, header.from))
        {
            self.other_group.send_replace(Some(header.from));
            return Err(Status::unavailable("this controller belongs to another Raft group"));
        }
        Ok(())
    }

    /// Adds this daemon's claim to its reply to a Raft message.
    pub(crate) fn sign<T>(&self, reply: &mut Response<T>) {
        reply.metadata_mut().insert(MACHINE_HEADER, self.identity.machine());
    }

    /// Admits a controller's vote or acknowledgment. A connection outlasts the DNS record with which
    /// it was opened, so it may lead to a machine that another has replaced.
    pub(crate) async fn admit_reply(
        &self,
        metadata: &MetadataMap,
        message: &[u8],
    ) -> Result<(), Status> {
        let (Sender::Daemon { claim, .. }, Ok(message)) =
            (Sender::parse(metadata, None), wire::decode(message))
        else {
            return Ok(());
        };
        let role = CallerRole::Controller(message.header.from);
        self.verifier.watch_name(&claim);
        if self.check_address(&claim, role).is_ok() && !self.verifier.may_be_replaced(&claim) {
            return Ok(());
        }
        let outcome = self.check(&claim, None, role).await;
        // This code makes the pool open a new connection.
        outcome.map_err(|refusal| {
            Status::unauthenticated(self.refuse(&claim, None, refusal).message())
        })
    }

    async fn admit(&self, sender: &Sender, role: CallerRole) -> Result<(), Status> {
        let (claim, source) = match sender {
            Sender::Daemon { claim, source } => (claim, *source),
            Sender::Outdated if self.level() >= FeatureLevel::FOURTH => {
                return Err(Status::permission_denied(
                    "the caller runs an older version of hanode than this control plane requires",
                ));
            }
            Sender::Outdated | Sender::Program => return Ok(()),
        };
        if role != CallerRole::Agent {
            self.verifier.watch_name(claim);
        }
        let outcome = self.check(claim, source, role).await;
        outcome.map_err(|refusal| self.refuse(claim, source, refusal))?;
        self.refusals.forget(claim);
        Ok(())
    }

    async fn check(
        &self,
        claim: &MachineClaim,
        source: Option<IpAddr>,
        role: CallerRole,
    ) -> Result<(), MachineRefusal> {
        let before = self.check_address(claim, role);
        if *claim == self.own {
            return before;
        }
        // A daemon that still responds at the recorded address has only changed its name for it.
        let address = match &before {
            Err(MachineRefusal::OtherAddress { recorded }) => recorded,
            _ => &claim.address,
        };
        if self.verifier.is_verified(claim, address) {
            return Ok(());
        }
        let verdict = self.verifier.verify(claim, address, source).await;
        match (self.check_address(claim, role), verdict) {
            // The node has moved meanwhile. The caller retries.
            (now, _) if now != before => Err(MachineRefusal::Unverified),
            (Err(refusal), Err(_)) => Err(refusal),
            (_, verdict) => verdict,
        }
    }

    fn level(&self) -> FeatureLevel {
        let applied = self.raft.get().ok().and_then(|raft| raft.applied());
        applied.map_or(FeatureLevel::FIRST, |applied| applied.state.level)
    }

    fn check_address(&self, claim: &MachineClaim, role: CallerRole) -> Result<(), MachineRefusal> {
        // Without a state, the controller serves nothing but hellos.
        let Ok(raft) = self.raft.get() else { return Ok(()) };
        let Some(applied) = raft.applied() else { return Ok(()) };
        let mut directory = self.directory.lock_unpoisoned();
        directory.update(&applied.state);
        directory.check(claim, role, |id| raft.authorized_address(id))
    }

    fn refuse(
        &self,
        claim: &MachineClaim,
        source: Option<IpAddr>,
        refusal: MachineRefusal,
    ) -> Status {
        // A follower may not know of a move yet.
        let is_leader =
            self.controller.get().is_ok_and(|c| c.raft.role().get().established && c.raft.is_fit());
        let is_final = is_leader && refusal != MachineRefusal::Unverified;
        self.refusals.record(RefusedMachine { claim: claim.clone(), source, refusal }, is_final)
    }
}
