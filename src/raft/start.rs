//! Startup of a Raft node.
//!
//! The order is: store, identity, RPC service (so that peers that are also starting can send
//! hellos), group formation, core, background tasks. Startup has two steps, because the service
//! must be reachable before the second can complete.

use std::sync::{Arc, Mutex};

use openraft::errors::{InitializeError, RaftError};
use openraft::{AsyncRuntime, Config, Raft};
use quorate_domain::generation::Generation;
use quorate_host::clock::Clock;
use quorate_host::watch;

use crate::barrier::Barriers;
use crate::error::StartError;
use crate::formation::{self, Verdict};
use crate::generation::{self, Standing};
use crate::handle::{Handle, Shared};
use crate::identity::{self, Keeper, PeerStores};
use crate::kv::KvEngine;
use crate::log_store::LogStore;
use crate::network::{Caller, Identity, NetworkFactory};
use crate::options::Options;
use crate::role::{self, fatal_reason};
use crate::service::Service;
use crate::stalls::Stalls;
use crate::state_machine::StateMachine;
use crate::watchdog::{self, Times};
use crate::wire::{Hello, StoreId, Transport};
use crate::{liveness, quiet, removal, unwritten};

/// A peer that has missed this many heartbeats is not offered the leadership. A single one may be
/// lost or late.
const HEARD_HEARTBEATS: u32 = 4;

/// A node whose store is open and whose service responds, but which does not participate in Raft
/// yet.
pub struct Starting<RT: AsyncRuntime, T> {
    options: Options,
    config: Arc<Config>,
    engine: Arc<dyn KvEngine>,
    clock: Arc<dyn Clock>,
    caller: Arc<Caller<T>>,
    log: LogStore<RT>,
    store: StoreId,
    service: Service<RT>,
    standing: Standing,
    identity: Arc<Keeper>,
}

/// Opens a node's store and creates its RPC service. Serve the service, then call
/// [`Starting::start`].
pub async fn open<RT: AsyncRuntime, T: Transport>(
    options: Options,
    engine: Arc<dyn KvEngine>,
    transport: T,
    clock: Arc<dyn Clock>,
) -> Result<Starting<RT, T>, StartError> {
    let config = options.config().map_err(|e| StartError::Options(e.to_string()))?;
    if !options.members.contains_key(&options.node_id) {
        return Err(StartError::NotAMember(options.node_id));
    }
    let Options { node_id, control_plane, members, level, .. } = options.clone();
    let store = identity::load_or_create::<RT>(&*engine, node_id, &control_plane).await?;
    if removal::is_marked(&*engine)? {
        return Err(StartError::Removed(node_id));
    }
    // Check the feature level before reading the log, which an older version may not understand.
    let keeper = Arc::new(Keeper::open(engine.clone(), level)?);
    let log = LogStore::open(engine.clone())?;
    log.check_vote()?;
    // Persist the generation before serving any request. An empty store gets it in
    // [`Starting::start`].
    if !log.is_empty() && keeper.generation() == Generation::NONE {
        keeper.join::<RT>(Generation::FIRST).await?;
    }
    let peers = Arc::new(PeerStores::open(engine.clone())?);
    let standing = Standing::new(keeper.generation());
    let (own_store, own_standing) = (store.clone(), standing.clone());
    let identity =
        Identity { control_plane, node_id, store: own_store, standing: own_standing, level };
    let digest = options.members_digest();
    let caller = Arc::new(Caller::new(transport, identity.clone(), peers.clone(), members));
    let service = Service::new(identity, digest, peers, log.clone(), caller.floor.clone());
    let identity = keeper;
    Ok(Starting { options, config, engine, clock, caller, log, store, service, standing, identity })
}

impl<RT: AsyncRuntime, T: Transport> Starting<RT, T> {
    /// Returns the service that handles peer RPCs during and after startup.
    pub fn service(&self) -> Service<RT> {
        self.service.clone()
    }

    /// Starts participating in Raft. With an empty store, first waits for the other controllers
    /// without a timeout; drop the future to cancel. Returns [`StartError::Formation`] if the group
    /// rejects this node.
    pub async fn start(self) -> Result<Handle<RT>, StartError> {
        let Self { options, config, engine, clock, caller, log, store, service, .. } = self;
        let (standing, identity) = (self.standing, self.identity);
        let Options { node_id, members, .. } = &options;
        let mut found = false;
        if log.is_empty() {
            let (verdict, generation) =
                formation::settle::<RT, T>(&caller, &store, &options).await?;
            found = verdict == Verdict::Found;
            // Persist the generation before it takes effect.
            identity.join::<RT>(generation).await?;
            standing.settle(generation);
            tracing::info!(node_id, found, "this controller's store is empty, taking part now");
        } else {
            let mut peers = options.learned.clone();
            peers.extend(members.clone());
            peers.remove(node_id);
            let hello = Hello { members: options.members_digest(), asks_disk: false };
            caller.floor.initialize::<RT, T>(caller.clone(), peers, store.clone(), hello);
        }
        let (machine, applied) = StateMachine::open(engine.clone())?;
        machine.check_reaches(&log)?;
        let machine = machine.of(identity.clone());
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
        drop(RT::spawn(liveness::watch(core.clone(), hangs)));
        let following =
            role::follow(core.clone(), members.clone(), clock, publish, standing.clone(), hung);
        drop(RT::spawn(following));
        let ending =
            generation::end_when_superseded::<RT>(standing.clone(), identity, core.clone());
        drop(RT::spawn(ending));
        let monitor = log.monitor();
        let (every, longest) = (options.heartbeat, options.election_max);
        // A follower waits for the leader's lease to expire and then for its own election timeout.
        let times = quiet::Times { every, after: 2 * longest, silent: 3 * longest, loud: longest };
        drop(RT::spawn(quiet::watch(core.clone(), role.clone(), fitness.clone(), times)));
        let times = Times { every, append_max: longest, vote_max: options.vote_max() };
        let dog =
            watchdog::watch(core.clone(), role.clone(), monitor.clone(), fitness.clone(), times);
        drop(RT::spawn(dog));
        let hello = Hello { members: options.members_digest(), asks_disk: false };
        let greeter =
            |hello| removal::greeter(&core, caller.clone(), members.clone(), *node_id, hello);
        let (greet, ask_disks) = (greeter(hello), greeter(Hello { asks_disk: true, ..hello }));
        drop(RT::spawn(unwritten::watch(
            core.clone(),
            role.clone(),
            monitor.clone(),
            ask_disks,
            (every, longest),
        )));
        let (told, removed) = watch::channel(false);
        let watching = (3 * longest, told);
        let watching = removal::watch(
            core.clone(),
            service.clone(),
            engine,
            greet.clone(),
            (*node_id, members.get(node_id).map(|own| own.address.clone()).unwrap_or_default()),
            watching,
        );
        drop(RT::spawn(watching));
        Ok(Handle(Arc::new(Shared {
            greet,
            removed,
            service,
            contact_max: 2 * longest,
            leader_max: longest,
            heard_max: HEARD_HEARTBEATS * options.heartbeat,
            node_id: *node_id,
            command_bytes_max: options.command_bytes_max,
            barriers: Barriers::new(
                core.clone(),
                applied.clone(),
                caller.acknowledgements.clone(),
                options.election_max,
            ),
            acknowledgements: caller.acknowledgements.clone(),
            stalls: Mutex::new(Stalls::new()),
            core,
            members: options.members,
            level: options.level,
            applied,
            role,
            log,
            monitor,
            commit_us: Default::default(),
            fitness,
            standing,
        })))
    }
}
