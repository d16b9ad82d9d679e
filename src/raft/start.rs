//! Startup of a Raft node.
//!
//! The order is: store, identity, RPC service (so that peers that are also starting can send
//! hellos), group formation, core, background tasks. Startup has two steps, because the service
//! must be reachable before the second can complete.

use std::sync::{Arc, Mutex};

use openraft::errors::{InitializeError, RaftError};
use openraft::{AsyncRuntime, Config, Raft};
use quorate_domain::state::generation::Generation;
use quorate_host::clock::Clock;
use quorate_host::watch;

use crate::addresses;
use crate::barrier::ReadBarriers;
use crate::error::StartError;
use crate::fork::DigestChain;
use crate::formation::{self, FormationDecision};
use crate::generation::{self, GenerationTracker};
use crate::handle::{HandleState, RaftHandle};
use crate::health::leader_probe::LeaderProbe;
use crate::health::slow_disks::SyncLatencies;
use crate::health::stalls::StallTracker;
use crate::health::watchdog::{self, WatchdogTiming};
use crate::health::{disk_probe, liveness, quorum_loss};
use crate::options::Options;
use crate::removal;
use crate::role::{self, fatal_reason};
use crate::storage::identity::{self, IdentityManager, PeerStores};
use crate::storage::kv::KvEngine;
use crate::storage::log_store::LogStore;
use crate::storage::state_machine::StateMachine;
use crate::ticker;
use crate::transport::network::{NetworkFactory, NodeIdentity, PeerCaller};
use crate::transport::service::RaftService;
use crate::transport::wire::{Hello, StoreId, Transport};

/// A peer that has missed this many heartbeats is not offered the leadership. A single one may be
/// lost or late.
const MISSED_HEARTBEATS_MAX: u32 = 4;

/// A node whose store is open and whose service responds, but which does not participate in Raft
/// yet.
pub struct StartingNode<RT: AsyncRuntime, T> {
    options: Options,
    config: Arc<Config>,
    engine: Arc<dyn KvEngine>,
    clock: Arc<dyn Clock>,
    caller: Arc<PeerCaller<T>>,
    log: LogStore<RT>,
    store: StoreId,
    service: RaftService<RT>,
    standing: GenerationTracker,
    identity: Arc<IdentityManager>,
}

/// Opens a node's store and creates its RPC service. Serve the service, then call
/// [`StartingNode::start`].
pub async fn open<RT: AsyncRuntime, T: Transport>(
    options: Options,
    engine: Arc<dyn KvEngine>,
    transport: T,
    clock: Arc<dyn Clock>,
) -> Result<StartingNode<RT, T>, StartError> {
    let config = options.config().map_err(|e| StartError::Options(e.to_string()))?;
    if !options.members.contains_key(&options.node_id) {
        return Err(StartError::NotAMember(options.node_id));
    }
    let Options { node_id, control_plane, members, level, zone, .. } = options.clone();
    let store = identity::load_or_create::<RT>(&*engine, node_id, &control_plane).await?;
    if removal::is_removed(&*engine)? {
        return Err(StartError::Removed(node_id));
    }
    // Check the feature level before reading the log, which an older version may not understand.
    let identity_store = Arc::new(IdentityManager::open(engine.clone(), level)?);
    let log = LogStore::open(engine.clone())?;
    log.check_vote()?;
    // Persist the generation before serving any request. An empty store gets it in
    // [`StartingNode::start`].
    if !log.is_empty() && identity_store.generation() == Generation::NONE {
        identity_store.set_generation::<RT>(Generation::FIRST).await?;
    }
    let peers = Arc::new(PeerStores::open(engine.clone())?);
    let standing = GenerationTracker::new(identity_store.generation());
    let (own_store, own_standing) = (store.clone(), standing.clone());
    let identity = NodeIdentity {
        control_plane,
        node_id,
        store: own_store,
        standing: own_standing,
        level,
        zone,
        contact_round: watch::Sender::new(options.contact_round),
        syncs: SyncLatencies::new(node_id, log.monitor()),
        chain: DigestChain::default(),
    };
    let digest = options.members_digest();
    let caller = Arc::new(PeerCaller::new(transport, identity.clone(), peers.clone(), members));
    let (floor, addresses) = (caller.floor.clone(), caller.addresses.clone());
    let service = RaftService::new(identity, digest, peers, log.clone(), floor, addresses);
    let identity = identity_store;
    Ok(StartingNode {
        options,
        config,
        engine,
        clock,
        caller,
        log,
        store,
        service,
        standing,
        identity,
    })
}

impl<RT: AsyncRuntime, T: Transport> StartingNode<RT, T> {
    /// Returns the service that handles peer RPCs during and after startup.
    pub fn service(&self) -> RaftService<RT> {
        self.service.clone()
    }

    /// Waits until this node may start. Returns whether it founds the Raft group.
    async fn await_formation(&self) -> Result<bool, StartError> {
        let Self { options, caller, log, store, standing, identity, .. } = self;
        let Options { node_id, members, .. } = options;
        let mut found = false;
        if log.is_empty() {
            let (verdict, generation) =
                formation::await_decision::<RT, T>(caller, store, options).await?;
            found = verdict == FormationDecision::Create;
            // Persist the generation before it takes effect.
            identity.set_generation::<RT>(generation).await?;
            standing.set_own(generation);
            tracing::info!(node_id, found, "starting the controller with an empty Raft store");
        } else {
            // Either list may have the current address of a controller that has moved.
            let peers = options.learned.iter().chain(members).filter(|(id, _)| *id != node_id);
            let peers = peers.map(|(id, peer)| (*id, peer.clone())).collect();
            let hello = Hello::new(options.members_digest());
            caller.floor.initialize::<RT, T>(caller.clone(), peers, store.clone(), hello);
        }
        Ok(found)
    }

    /// Starts participating in Raft. With an empty store, first waits for the other controllers
    /// without a timeout; drop the future to cancel. Returns [`StartError::Formation`] if the group
    /// rejects this node.
    #[expect(clippy::too_many_lines, reason = "starts each task of the core")]
    pub async fn start(self) -> Result<RaftHandle<RT>, StartError> {
        let found = self.await_formation().await?;
        let Self { options, config, engine, clock, caller, log, service, .. } = self;
        let (standing, identity) = (self.standing, self.identity);
        let Options { node_id, members, .. } = &options;
        let (machine, applied) = StateMachine::open(engine.clone())?;
        let machine = machine.staggered(options.node_id);
        machine.check_snapshot_covers_purged(&log)?;
        caller.addresses.follow(applied.clone());
        let machine = machine.with_identity(identity.clone()).with_chain(caller.chain());
        let fitness = caller.fitness();
        let network =
            NetworkFactory { caller: caller.clone(), append_timeout: options.append_timeout() };
        let core = Raft::new(*node_id, config, network, log.clone(), machine)
            .await
            .map_err(|e| StartError::Fatal(fatal_reason(&e)))?;
        service.serve_core(core.clone(), applied.clone());
        if found {
            match core.initialize(members.clone()).await {
                // Another founder was faster and has already requested a vote. It will send the
                // same first entry.
                Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
                Err(RaftError::APIError(e)) => return Err(StartError::Options(e.to_string())),
                Err(RaftError::Fatal(e)) => return Err(StartError::Fatal(fatal_reason(&e))),
            }
        }
        let (publish, role) = watch::channel(role::initial(clock.now()));
        // Dropping a handle detaches its task. All tasks exit with the core.
        let (hangs, hung) = watch::channel(false);
        drop(RT::spawn(liveness::monitor_core(core.clone(), hangs)));
        let role_task = role::publish_role(
            core.clone(),
            caller.addresses.clone(),
            clock,
            publish,
            standing.clone(),
            hung,
        );
        drop(RT::spawn(role_task));
        let supersede_task =
            generation::stop_when_superseded::<RT>(standing.clone(), identity, core.clone());
        drop(RT::spawn(supersede_task));
        let (contact, acks) = (service.leader_contact(), caller.acknowledgements.clone());
        let probe =
            LeaderProbe::new(core.clone(), caller.clone(), contact.clone(), options.clone());
        drop(RT::spawn(probe.run(role.clone())));
        drop(RT::spawn(ticker::run(core.clone(), role.clone(), contact, acks, options.clone())));
        let monitor = log.monitor();
        let (heartbeat, election_max) = (options.heartbeat, options.election_max);
        // A follower waits for the leader's lease to expire and then for its own election timeout.
        let times = quorum_loss::QuietSchedule {
            poll_interval: heartbeat,
            start_delay: 2 * election_max,
            quiet_period: 3 * election_max,
            retry_period: election_max,
        };
        drop(RT::spawn(quorum_loss::monitor_quorum(
            core.clone(),
            role.clone(),
            fitness.clone(),
            times,
        )));
        let times = WatchdogTiming {
            poll_interval: heartbeat,
            append_timeout: election_max,
            vote_timeout: options.vote_timeout(),
        };
        let watchdog_task = watchdog::monitor_appends(
            core.clone(),
            role.clone(),
            monitor.clone(),
            caller.syncs().clone(),
            fitness.clone(),
            times,
        );
        drop(RT::spawn(watchdog_task));
        let hello = Hello::new(options.members_digest());
        let greeter =
            |hello| removal::hello_broadcaster(&core, caller.clone(), *node_id, move || hello);
        let round = caller.contact_round().clone();
        let with_round = move || Hello { contact_round: round.get(), ..hello };
        let announce_round =
            removal::hello_broadcaster(&core, caller.clone(), *node_id, with_round);
        let (greet, probe_disks) = (greeter(hello), greeter(Hello { asks_disk: true, ..hello }));
        drop(RT::spawn(disk_probe::monitor_idle_disk(
            core.clone(),
            role.clone(),
            monitor.clone(),
            probe_disks.clone(),
            (heartbeat, election_max),
        )));
        let (removed_tx, removed) = watch::channel(false);
        let removal_task = (3 * election_max, removed_tx);
        let removal_task = removal::monitor_removal(
            core.clone(),
            service.clone(),
            engine,
            greet.clone(),
            (*node_id, caller.addresses.own_address()),
            removal_task,
        );
        drop(RT::spawn(removal_task));
        Ok(RaftHandle(Arc::new(HandleState {
            hello_all: greet,
            probe_disks,
            announce_round,
            contact_round: caller.contact_round().clone(),
            syncs: caller.syncs().clone(),
            vote_timeout: options.vote_timeout(),
            removed,
            service,
            contact_timeout: 2 * election_max,
            leader_hint_timeout: election_max,
            transfer_contact_timeout: MISSED_HEARTBEATS_MAX * options.heartbeat,
            node_id: *node_id,
            command_bytes_max: options.command_bytes_max,
            barriers: ReadBarriers::new(
                core.clone(),
                applied.clone(),
                caller.acknowledgements.clone(),
                options.election_max,
            ),
            acknowledgements: caller.acknowledgements.clone(),
            stalls: Mutex::new(StallTracker::new()),
            core,
            addresses: caller.addresses.clone(),
            announce: addresses::announcer::<RT, T>(caller.clone(), options.members_digest()),
            level: options.level,
            applied,
            role,
            log,
            monitor,
            commit_us: Default::default(),
            fitness,
            generation: standing,
        })))
    }
}
