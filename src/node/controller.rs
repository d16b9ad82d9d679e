//! Runs the node's controller: its participation in the Raft group and the monitoring of its disk.
//!
//! A control plane failure must not affect the databases. If the Raft store fails, the controller
//! stops participating immediately and everything that uses the store is shut down. The gRPC server
//! and the agent keep running, and the store is reopened until that succeeds.

pub(crate) mod announce;
pub(crate) mod cache;
mod contact_round;
pub(crate) mod zones;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::ProxyRegistry;
use quorate_config::{Config, Role};
use quorate_controller::LeaderMemory;
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_host::clock::{BootClock, Clock as _};
use quorate_host::fs;
use quorate_host::runtime::BootRuntime;
use quorate_host::runtime::sleep_until_tick;
use quorate_net::NodeIdentity;
use quorate_raft::Peer;
use quorate_store::kv_rocks::KvRocks;
use quorate_store::{StoreDisk, StoreSpace};
use quorate_types::backoff::exponential;
use quorate_types::disk_space::SpaceLevel;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};
use tracing::{error, info, warn};

use crate::alarms::NodeAlarms;
use crate::controller::cache::{ControllerCache, load_cached_controllers};
use crate::lifecycle::shutdown::wait_for_shutdown;
use crate::rpc::gate::MachineGate;
use crate::rpc::server::ControllerSlots;
use crate::view::RunningController;
use crate::{Error, Raft, dial_options};

/// Minimum and maximum delay before reopening a failed Raft store.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(15);
/// Once a controller has run this long, the backoff for reopening a failed Raft store is reset.
const BACKOFF_RESET_UPTIME: Duration = Duration::from_secs(60);
/// How long a restarted controller must run before the alarm about its failure is cleared, so that
/// even a brief failure is visible.
const ALARM_CLEAR_DELAY: Duration = Duration::from_secs(5);
/// Timeout for all tasks to drop their references to a failed Raft store, so that it can be
/// reopened.
const STORE_RELEASE_TIMEOUT: Duration = Duration::from_secs(20);
const STORE_RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval between checks of the free space on the Raft store's disk, normally and while space is
/// low.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const LOW_SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A disk space check that takes longer than this indicates a hung disk.
const DISK_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a controller listens for an existing Raft group before it founds one alone. Leaders and
/// candidates retry a member about twice a second.
const FOUNDING_DELAY: Duration = Duration::from_millis(1500);

const MIB: u64 = 1 << 20;

/// Error message for RPC callers while the controller is not participating in the Raft group
/// although nothing has failed.
pub(super) const WAITING_MESSAGE: &str =
    "this controller is unavailable: it is waiting for the other controllers or for its disk";

/// Configuration and dependencies of the node's controller.
pub(super) struct ControllerRunner {
    pub(super) node_id: u64,
    pub(super) config: Config,
    pub(super) identity: NodeIdentity,
    pub(super) clock: Arc<BootClock>,
    pub(super) alarms: NodeAlarms,
    /// Slots in the node's gRPC server that hold the controller's services while it runs.
    pub(super) service_slots: ControllerSlots,
    pub(super) shutting_down: watch::Receiver<bool>,
    pub(super) controller_cache: ControllerCache,
    /// The status reports that proxies have sent to this node.
    pub(super) proxies: Arc<ProxyRegistry>,
    pub(super) gate: Arc<MachineGate>,
}

/// Why the controller stopped participating in the Raft group: shutdown or failure.
enum RunOutcome {
    /// The node shut down cleanly.
    Shutdown,
    /// The controller failed. `store_closed` is true if the Raft store is closed and can be
    /// reopened.
    Failed { error: Error, store_closed: bool },
}

impl ControllerRunner {
    /// Runs the node's controller until the node shuts down or the controller fails permanently.
    pub(super) async fn run(self) -> Result<(), Error> {
        let dir = self.config.node.data_dir.join("raft");
        let disk = StoreDisk::new(&dir);
        let watcher = tokio::spawn(self.monitor_disk(disk.clone()));
        let outcome = self.run_with_retries(&disk).await;
        watcher.abort();
        outcome
    }

    async fn run_with_retries(&self, disk: &StoreDisk) -> Result<(), Error> {
        let mut retries = 0_u32;
        loop {
            let started_at = self.clock.now();
            let (error, store_closed) = match self.run_once(disk.dir()).await {
                RunOutcome::Shutdown => return Ok(()),
                RunOutcome::Failed { error, store_closed } => (error, store_closed),
            };
            let controller_only = !self.config.has_role(Role::Agent);
            let has_no_members = controller_only || self.config.members.is_empty();
            if (error.is_permanent() && !controller_only) || (error.is_removal() && !has_no_members)
            {
                // The agent keeps running and follows the control plane's current leader.
                error!(%error, "this node's controller is permanently disabled");
                self.report_down(&error, "it is permanently disabled");
                self.shutdown_requested().await;
                return Ok(());
            }
            if !store_closed || !error.is_transient() || (controller_only && error.is_corruption())
            {
                let hint = "run `systemctl restart quorate` there once the node hosts no primary";
                self.report_down(&error, hint);
                return Err(error);
            }
            error!(%error, "this node's controller is down; reopening its Raft store");
            self.report_down(&error, "retrying automatically");
            let disk = disk.clone();
            // The store may have failed because the disk is full.
            let release_reserve = spawn_blocking(move || match disk.check_space_and_release() {
                Ok(store) if store.level() == SpaceLevel::Critical => disk.release_reserve(),
                _ => false,
            });
            if let Ok(Ok(true)) = tokio::time::timeout(DISK_CHECK_TIMEOUT, release_reserve).await {
                warn!("released the Raft store's reserved disk space");
            }
            if self.clock.now().since(started_at) >= BACKOFF_RESET_UPTIME {
                retries = 0;
            }
            let backoff = exponential(BACKOFF_MIN, BACKOFF_MAX, retries);
            tokio::select! {
                biased;
                () = self.shutdown_requested() => return Ok(()),
                () = tokio::time::sleep(backoff) => {}
            }
            retries = retries.saturating_add(1);
        }
    }

    /// Completes when the node starts shutting down.
    fn shutdown_requested(&self) -> impl Future<Output = ()> + use<> {
        wait_for_shutdown(self.shutting_down.clone())
    }

    fn report_down(&self, error: &Error, hint: &str) {
        self.service_slots.set_controller(Err(format!("this controller is down: {error}")));
        let name = &self.config.node.name;
        let text = format!("the controller on node {name} is down: {error}; {hint}");
        let alarm = Alarm::new(AlarmCode::ControllerDown, text);
        self.alarms.set(&[AlarmCode::ControllerDown], vec![alarm]);
    }

    /// Opens the store, participates in the Raft group until shutdown or failure, and then releases
    /// everything.
    async fn run_once(&self, dir: &Path) -> RunOutcome {
        let opened = tokio::select! {
            biased;
            () = self.shutdown_requested() => return RunOutcome::Shutdown,
            opened = async {
                self.listen_before_founding(dir).await?;
                open_store(dir).await
            } => opened,
        };
        let engine = match opened {
            Ok(engine) => engine,
            // If the open hangs in the kernel, it never gets here, so no second attempt starts.
            Err(error) => return RunOutcome::Failed { error, store_closed: true },
        };
        let mut tasks = Vec::new();
        let outcome = tokio::select! {
            biased;
            () = self.shutdown_requested() => Ok(None),
            started = self.start(&engine, &mut tasks) => started.map(Some),
        };
        let (raft, error) = match outcome {
            Ok(None) => (None, None),
            Err(error) => (None, Some(error)),
            Ok(Some(raft)) => {
                let clear_alarm = async {
                    tokio::time::sleep(ALARM_CLEAR_DELAY).await;
                    self.alarms.set(&[AlarmCode::ControllerDown], Vec::new());
                    std::future::pending::<()>().await;
                };
                let error = tokio::select! {
                    biased;
                    reason = raft.wait_for_fatal() => Some(Error::Core(reason)),
                    error = second_group(&self.gate.other_group) => Some(error),
                    () = raft.wait_for_removal() => Some(Error::Removed {
                        name: self.config.node.name.to_string(),
                        id: self.node_id,
                    }),
                    () = self.shutdown_requested() => None,
                    () = clear_alarm => None,
                };
                (Some(raft), error)
            }
        };
        if let Some(raft) = &raft {
            if error.is_none() {
                quorate_controller::hand_over_leadership(raft).await;
            }
            raft.shutdown().await;
        }
        // Drop everything that holds the store open.
        self.service_slots.peers.set(None);
        self.service_slots.agents.set(None);
        self.service_slots.set_controller(Err(WAITING_MESSAGE.to_owned()));
        for task in tasks {
            task.abort();
        }
        drop(raft);
        match error {
            None => {
                drop(engine.flush());
                RunOutcome::Shutdown
            }
            Some(error) => {
                self.report_down(&error, "closing its Raft store");
                RunOutcome::Failed { error, store_closed: close_store(engine).await }
            }
        }
    }

    /// Keeps a controller that has lost its data directory, and whose file lists no other
    /// controller, from founding a second Raft group. It has no one to ask, but the group calls it.
    async fn listen_before_founding(&self, dir: &Path) -> Result<(), Error> {
        let store = dir.to_owned();
        let is_founding = self.config.controllers.len() == 1
            && !self.config.raft.join
            && spawn_blocking(move || KvRocks::is_absent(&store)).await.unwrap_or(false);
        if !is_founding {
            return Ok(());
        }
        let called = tokio::time::timeout(FOUNDING_DELAY, second_group(&self.gate.early_caller));
        called.await.map_or(Ok(()), Err)
    }

    async fn start(
        &self,
        engine: &Arc<KvRocks>,
        tasks: &mut Vec<JoinHandle<()>>,
    ) -> Result<Raft, Error> {
        let (config, slots) = (&self.config, &self.service_slots);
        let members: BTreeMap<u64, Peer> = config
            .controllers
            .iter()
            .map(|c| (c.id, Peer { name: c.name.to_string(), address: c.address.to_string() }))
            .collect();
        let learned = load_cached_controllers(config).into_iter();
        let learned: BTreeMap<u64, Peer> =
            learned.map(|c| (c.id, Peer { name: c.name, address: c.address })).collect();
        // Discovered controllers that are not in the configuration file prove that a group exists,
        // and any of the configured ones may have left it. With an empty store, join that group and
        // never bootstrap a new one.
        let grown = learned.keys().any(|id| !members.contains_key(id));
        let mut options = quorate_raft::Options::new(self.node_id, members, &config.control_plane);
        options.learned = learned;
        options.zone.clone_from(&config.zone);
        options.contact_round = Some(contact_round::load(&config.node.data_dir).await);
        options.may_found = !config.raft.join && !grown;
        options.heartbeat = Duration::from_millis(config.raft.heartbeat_ms);
        options.is_heartbeat_fixed = config.raft.is_heartbeat_set;
        options.election_min = Duration::from_millis(config.raft.election_min_ms);
        options.election_max = Duration::from_millis(config.raft.election_max_ms);
        let peers = crate::rpc::raft::GrpcTransport::new(self.identity.clone(), dial_options())
            .with_gate(self.gate.clone());
        let clock = self.clock.clone();
        let starting =
            quorate_raft::open::<BootRuntime, _>(options, engine.clone(), peers, clock.clone())
                .await?;
        // Peers must be able to reach this node before it can participate.
        slots.peers.set(Some(starting.service()));
        let raft = starting.start().await?;
        let saving =
            contact_round::save_changes(raft.contact_round(), config.node.data_dir.clone());
        tasks.push(tokio::spawn(saving));
        let memory = Arc::new(LeaderMemory::default());
        slots.set_controller(Ok(RunningController {
            raft: raft.clone(),
            memory: memory.clone(),
            refused: self.gate.refusals.lasting.subscribe(),
        }));
        let own = config.controllers.iter().find(|c| c.id == self.node_id);
        let (proxies, now) = (self.proxies.clone(), clock.clone());
        let awaited: quorate_controller::AwaitedProxies =
            Arc::new(move |of, waited| quorate_agent_rpc::wire::DrainReply {
                proxies: proxies.draining(now.now(), of, waited),
                has_listeners: proxies.has_listeners(now.now(), of),
                ..Default::default()
            });
        let service =
            quorate_controller::ControllerService::new(raft.clone(), memory.clone(), clock.clone())
                .with_forwarding(crate::rpc::agent_client::GrpcTransport::new(
                    self.identity.clone(),
                    dial_options(),
                ))
                .with_proxies(awaited, self.proxies.updates())
                .with_advertised_address(own.map(|c| c.address.to_string()));
        slots.agents.set(Some(service));
        let mut options = quorate_controller::Options::new(config.node.name.to_string());
        options.transfer_delay = Duration::from_millis(config.raft.transfer_delay_ms);
        let changing =
            quorate_controller::change_nodes(raft.clone(), memory.clone(), clock.clone());
        tasks.push(tokio::spawn(changing));
        tasks.push(tokio::spawn(raft.clone().follow_moves(clock.clone())));
        let agent = slots.agent_client.clone();
        let notify = move |leader: &str| {
            if let Ok(client) = agent.get() {
                client.follow_leader(leader);
            }
        };
        tasks.push(tokio::spawn(quorate_controller::announce_leaders(raft.clone(), notify)));
        let planning = quorate_controller::run(options, raft.clone(), memory, clock);
        tasks.push(tokio::spawn(planning));
        tasks.push(tokio::spawn(self.controller_cache.clone().sync_from_raft(raft.clone())));
        Ok(raft)
    }

    /// Monitors the free space on the Raft store's disk until the node shuts down.
    fn monitor_disk(&self, disk: StoreDisk) -> impl Future<Output = ()> + Send + 'static {
        let alarms = self.alarms.clone();
        let member_dirs: Vec<_> = self.config.members.iter().map(|m| m.data_dir.clone()).collect();
        async move {
            let mut last_code = None;
            loop {
                let (store_disk, member_dirs) = (disk.clone(), member_dirs.clone());
                let mut check = spawn_blocking(move || {
                    // On a disk shared with PostgreSQL, PostgreSQL would consume the released
                    // reserve first. So release it only after the store has failed.
                    let shared = member_dirs.iter().any(|dir| store_disk.shares_file_system(dir));
                    let store = if shared {
                        store_disk.check_space()
                    } else {
                        store_disk.check_space_and_release()
                    };
                    store.map(|store| (store, shared))
                });
                let result = match tokio::time::timeout(DISK_CHECK_TIMEOUT, &mut check).await {
                    Ok(result) => result,
                    Err(_) => {
                        warn!(dir = %disk.dir().display(), "the Raft store's disk is not responding");
                        check.await
                    }
                };
                let found = result.ok().and_then(Result::ok);
                let alarm =
                    found.and_then(|(store, shared)| space_alarm(disk.dir(), &store, shared));
                let is_low = alarm.is_some();
                let code = alarm.as_ref().map(|a| a.code);
                if code != last_code {
                    // Log it too, because a node without members has no other way to report alarms.
                    match &alarm {
                        Some(alarm) => {
                            warn!(alarm = alarm.code.name(), text = %alarm.text, "low disk space")
                        }
                        None => {
                            info!(dir = %disk.dir().display(), "the Raft store has enough disk space again")
                        }
                    }
                    last_code = code;
                }
                let codes = [AlarmCode::SpaceLow, AlarmCode::SpaceCritical];
                alarms.set(&codes, alarm.into_iter().collect());
                let interval = if is_low { LOW_SPACE_CHECK_INTERVAL } else { DISK_CHECK_INTERVAL };
                sleep_until_tick(interval).await;
            }
        }
    }
}

/// Builds the disk space alarm for the Raft store. On a disk shared with a PostgreSQL member, low
/// space is left to that member's own alarm.
fn space_alarm(dir: &Path, store: &StoreSpace, shared: bool) -> Option<Alarm> {
    let (free, total) = (store.space.free_bytes / MIB, store.space.total_bytes / MIB);
    let (code, hint) = match store.level() {
        SpaceLevel::Enough => return None,
        SpaceLevel::Low if shared => return None,
        SpaceLevel::Low => (AlarmCode::SpaceLow, "free disk space before the controller stops"),
        SpaceLevel::Critical if store.reserved => (
            AlarmCode::SpaceCritical,
            "free disk space now: the controller stops when the disk is full",
        ),
        SpaceLevel::Critical => (
            AlarmCode::SpaceCritical,
            "free disk space now: the controller has already released its reserved space",
        ),
    };
    let text = format!(
        "the file system of the Raft store {} has {free} MiB of {total} MiB free; {hint}",
        dir.display()
    );
    Some(Alarm::with_subject(code, dir.display().to_string(), text))
}

/// Waits until `caller` names a controller of an existing Raft group.
async fn second_group(caller: &quorate_host::watch::Sender<Option<u64>>) -> Error {
    let peer = caller.subscribe().wait_for(Option::is_some).await;
    Error::SecondGroup { peer: peer.ok().flatten().unwrap_or_default() }
}

/// Opens the Raft store on a blocking thread, so that a slow disk delays nothing else.
async fn open_store(dir: &Path) -> Result<Arc<KvRocks>, Error> {
    let path = dir.to_owned();
    let opened = spawn_blocking(move || {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&path)
            .map_err(|source| Error::Path { path: path.clone(), source })?;
        // Create the reserve before the store, so that it exists from the start.
        if let Err(error) = StoreDisk::new(&path).check_space() {
            warn!(%error, "could not reserve disk space for the Raft store");
        }
        Ok(Arc::new(KvRocks::open(&path)?))
    });
    opened.await.unwrap_or(Err(Error::Core(quorate_raft::FatalReason::Panicked)))
}

/// Closes a failed Raft store once all other references to it are dropped. Returns false on
/// timeout. The store cannot be reopened while it is still open.
async fn close_store(engine: Arc<KvRocks>) -> bool {
    let released = async {
        while Arc::strong_count(&engine) > 1 {
            tokio::time::sleep(STORE_RELEASE_POLL_INTERVAL).await;
        }
    };
    if tokio::time::timeout(STORE_RELEASE_TIMEOUT, released).await.is_err() {
        error!(
            holders = Arc::strong_count(&engine) - 1,
            "could not close the failed Raft store: it is still in use"
        );
        return false;
    }
    // Dropping the store waits for its writer, which waits for the disk. There is no timeout: the
    // store cannot be reopened until the disk is back, and nothing else waits for this.
    let mut closing = spawn_blocking(move || drop(engine));
    while tokio::time::timeout(STORE_RELEASE_TIMEOUT, &mut closing).await.is_err() {
        warn!("waiting for the disk to close the failed Raft store");
    }
    info!("closed the failed Raft store");
    true
}
