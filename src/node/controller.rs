//! Runs the node's controller: its participation in the Raft group and the monitoring of its disk.
//!
//! A control plane failure must not affect the databases. If the Raft store fails, the controller
//! stops participating immediately and everything that uses the store is shut down. The gRPC server
//! and the agent keep running, and the store is reopened until that succeeds.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::Proxies;
use quorate_config::{Config, Role};
use quorate_controller::Memory;
use quorate_domain::alarm::{Alarm, AlarmCode};
use quorate_host::clock::{BootClock, Clock as _};
use quorate_host::runtime::BootRuntime;
use quorate_net::Identity;
use quorate_raft::Peer;
use quorate_store::kv_rocks::KvRocks;
use quorate_store::{Disk, StoreSpace};
use quorate_types::space::Level;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};
use tracing::{error, info, warn};

use crate::alarms::NodeAlarms;
use crate::learned::{Keeper, known};
use crate::server::Fronts;
use crate::view::Part;
use crate::{Error, Raft, dial_options, ended};

/// Minimum and maximum delay before reopening the store.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(15);
/// A controller that has run this long resets the backoff.
const STEADY: Duration = Duration::from_secs(60);
/// How long the controller must run before its alarm is cleared, so that even a brief failure is
/// visible.
const SETTLE: Duration = Duration::from_secs(5);
/// Timeout for all users of a failed store to release it.
const LET_GO: Duration = Duration::from_secs(20);
const LET_GO_POLL: Duration = Duration::from_millis(20);
/// Interval between disk space checks, normally and while space is low.
const LOOK_EVERY: Duration = Duration::from_secs(5);
const LOOK_EVERY_SHORT: Duration = Duration::from_secs(1);
/// A disk space check that takes longer than this indicates a hung disk.
const LOOK: Duration = Duration::from_secs(5);

const MIB: u64 = 1 << 20;

/// Message for callers while the controller is not participating but nothing has failed.
pub(super) const WAITS: &str =
    "this controller takes no part now: it waits for the others, or for its disk";

/// Configuration and dependencies of the node's controller.
pub(super) struct Controller {
    pub(super) node_id: u64,
    pub(super) config: Config,
    pub(super) identity: Identity,
    pub(super) clock: Arc<BootClock>,
    pub(super) alarms: NodeAlarms,
    /// Slots through which the controller's services are served.
    pub(super) fronts: Fronts,
    pub(super) shutting_down: watch::Receiver<bool>,
    pub(super) keeper: Keeper,
    /// Reports that this node has received from proxies.
    pub(super) proxies: Arc<Proxies>,
}

/// How a period of participation in the Raft group ended.
enum End {
    /// The node shut down cleanly.
    InOrder,
    /// The controller failed. `let_go` is true if the store is closed and can be reopened.
    Failed { error: Error, let_go: bool },
}

impl Controller {
    /// Runs until the node shuts down or the controller fails permanently.
    pub(super) async fn run(self) -> Result<(), Error> {
        let dir = self.config.node.data_dir.join("raft");
        let disk = Disk::new(&dir);
        let watcher = tokio::spawn(self.watch(disk.clone()));
        let outcome = self.keep_taking_part(&disk).await;
        watcher.abort();
        outcome
    }

    async fn keep_taking_part(&self, disk: &Disk) -> Result<(), Error> {
        let mut backoff = BACKOFF_MIN;
        loop {
            let begun = self.clock.now();
            let (error, let_go) = match self.take_part(disk.dir()).await {
                End::InOrder => return Ok(()),
                End::Failed { error, let_go } => (error, let_go),
            };
            let alone = !self.config.has_role(Role::Agent);
            let bare = alone || self.config.members.is_empty();
            if (error.is_for_good() && !alone) || (error.is_removal() && !bare) {
                // The agent keeps running and follows the control plane's current leader.
                error!(%error, "this node's controller never takes part again");
                self.say_down(&error, "it never takes part again");
                self.ended().await;
                return Ok(());
            }
            if !let_go || !error.may_pass() || (alone && error.is_damage()) {
                let hint = "restart hanode there once no member leads on it";
                self.say_down(&error, hint);
                return Err(error);
            }
            error!(%error, "this node's controller takes no part: its store will be opened anew");
            self.say_down(&error, "it is tried again");
            let disk = disk.clone();
            // The store may have failed because the disk is full.
            let spend = spawn_blocking(move || match disk.look_and_spend() {
                Ok(store) if store.level() == Level::Critical => disk.spend(),
                _ => false,
            });
            if let Ok(Ok(true)) = tokio::time::timeout(LOOK, spend).await {
                warn!("the reserve of the Raft store is spent, so that it has room");
            }
            if self.clock.now().since(begun) >= STEADY {
                backoff = BACKOFF_MIN;
            }
            tokio::select! {
                biased;
                () = self.ended() => return Ok(()),
                () = tokio::time::sleep(backoff) => {}
            }
            backoff = (2 * backoff).min(BACKOFF_MAX);
        }
    }

    /// Completes when the node starts shutting down.
    fn ended(&self) -> impl Future<Output = ()> + use<> {
        ended(self.shutting_down.clone())
    }

    fn say_down(&self, error: &Error, then: &str) {
        self.fronts.take(Err(format!("this controller takes no part: {error}")));
        let name = &self.config.node.name;
        let text = format!("the controller of node {name} takes no part: {error}; {then}");
        let alarm = Alarm::new(AlarmCode::ControllerDown, text);
        self.alarms.set(&[AlarmCode::ControllerDown], vec![alarm]);
    }

    /// Opens the store, participates in the Raft group until shutdown or failure, and then releases
    /// everything.
    async fn take_part(&self, dir: &Path) -> End {
        let opened = tokio::select! {
            biased;
            () = self.ended() => return End::InOrder,
            opened = open_store(dir) => opened,
        };
        let engine = match opened {
            Ok(engine) => engine,
            // If the open hangs in the kernel, it never gets here, so no second attempt starts.
            Err(error) => return End::Failed { error, let_go: true },
        };
        let mut tasks = Vec::new();
        let outcome = tokio::select! {
            biased;
            () = self.ended() => Ok(None),
            started = self.start(&engine, &mut tasks) => started.map(Some),
        };
        let (raft, error) = match outcome {
            Ok(None) => (None, None),
            Err(error) => (None, Some(error)),
            Ok(Some(raft)) => {
                let settle = async {
                    tokio::time::sleep(SETTLE).await;
                    self.alarms.set(&[AlarmCode::ControllerDown], Vec::new());
                    std::future::pending::<()>().await;
                };
                let error = tokio::select! {
                    biased;
                    reason = raft.fatal() => Some(Error::Core(reason)),
                    () = raft.removed() => Some(Error::Removed {
                        name: self.config.node.name.to_string(),
                        id: self.node_id,
                    }),
                    () = self.ended() => None,
                    () = settle => None,
                };
                (Some(raft), error)
            }
        };
        if let Some(raft) = &raft {
            if error.is_none() {
                quorate_controller::leave_leadership(raft).await;
            }
            raft.shutdown().await;
        }
        // Drop everything that holds the store open.
        self.fronts.peers.set(None);
        self.fronts.agents.set(None);
        self.fronts.take(Err(WAITS.to_owned()));
        for task in tasks {
            task.abort();
        }
        drop(raft);
        match error {
            None => {
                drop(engine.flush());
                End::InOrder
            }
            Some(error) => {
                self.say_down(&error, "its store is being closed");
                End::Failed { error, let_go: close(engine).await }
            }
        }
    }

    async fn start(
        &self,
        engine: &Arc<KvRocks>,
        tasks: &mut Vec<JoinHandle<()>>,
    ) -> Result<Raft, Error> {
        let (config, fronts) = (&self.config, &self.fronts);
        let members: BTreeMap<u64, Peer> = config
            .controllers
            .iter()
            .map(|c| (c.id, Peer { name: c.name.to_string(), address: c.address.to_string() }))
            .collect();
        let learned = known(config).into_iter();
        let learned: BTreeMap<u64, Peer> =
            learned.map(|c| (c.id, Peer { name: c.name, address: c.address })).collect();
        // Discovered controllers that are not in the configuration file prove that a group exists,
        // and any of the configured ones may have left it. With an empty store, join that group and
        // never bootstrap a new one.
        let grown = learned.keys().any(|id| !members.contains_key(id));
        let mut options = quorate_raft::Options::new(self.node_id, members, &config.control_plane);
        options.learned = learned;
        options.may_found = !config.raft.join && !grown;
        options.heartbeat = Duration::from_millis(config.raft.heartbeat_ms);
        options.election_min = Duration::from_millis(config.raft.election_min_ms);
        options.election_max = Duration::from_millis(config.raft.election_max_ms);
        let peers = crate::rpc::raft::GrpcTransport::new(self.identity.clone(), dial_options());
        let clock = self.clock.clone();
        let starting =
            quorate_raft::open::<BootRuntime, _>(options, engine.clone(), peers, clock.clone())
                .await?;
        // Peers must be able to reach this node before it can participate.
        fronts.peers.set(Some(starting.service()));
        let raft = starting.start().await?;
        let memory = Arc::new(Memory::default());
        fronts.take(Ok(Part { raft: raft.clone(), memory: memory.clone() }));
        let own = config.controllers.iter().find(|c| c.id == self.node_id);
        let (proxies, now) = (self.proxies.clone(), clock.clone());
        let awaited: quorate_controller::Awaited =
            Arc::new(move |of, waited| proxies.awaited(now.now(), of, waited));
        let service = quorate_controller::Service::new(raft.clone(), memory.clone(), clock.clone())
            .with_forwarding(crate::rpc::agent_client::GrpcTransport::new(
                self.identity.clone(),
                dial_options(),
            ))
            .with_proxies(awaited, self.proxies.news())
            .asked_at(own.map(|c| c.address.to_string()));
        fronts.agents.set(Some(service));
        let options = quorate_controller::Options::new(config.node.name.to_string());
        let changing =
            quorate_controller::change_nodes(raft.clone(), memory.clone(), clock.clone());
        tasks.push(tokio::spawn(changing));
        let planning = quorate_controller::run(options, raft.clone(), memory, clock);
        tasks.push(tokio::spawn(planning));
        tasks.push(tokio::spawn(self.keeper.clone().follow_group(raft.clone())));
        Ok(raft)
    }

    /// Monitors the free space on the store's disk until the node shuts down.
    fn watch(&self, disk: Disk) -> impl Future<Output = ()> + Send + 'static {
        let alarms = self.alarms.clone();
        let neighbours: Vec<_> = self.config.members.iter().map(|m| m.data_dir.clone()).collect();
        async move {
            let mut known = None;
            loop {
                let (own, neighbours) = (disk.clone(), neighbours.clone());
                let mut look = spawn_blocking(move || {
                    // On a disk shared with PostgreSQL, PostgreSQL would consume the released
                    // reserve first. So release it only after the store has failed.
                    let shared = neighbours.iter().any(|dir| own.shares_with(dir));
                    let store = if shared { own.look() } else { own.look_and_spend() };
                    store.map(|store| (store, shared))
                });
                let looked = match tokio::time::timeout(LOOK, &mut look).await {
                    Ok(looked) => looked,
                    Err(_) => {
                        warn!(dir = %disk.dir().display(), "the disk of the Raft store hangs");
                        look.await
                    }
                };
                let found = looked.ok().and_then(Result::ok);
                let alarm = found.and_then(|(store, shared)| alarm(disk.dir(), &store, shared));
                let short = alarm.is_some();
                let code = alarm.as_ref().map(|a| a.code);
                if code != known {
                    // Log it too, because a node without members has no other way to report alarms.
                    match &alarm {
                        Some(alarm) => warn!(alarm = alarm.code.name(), text = %alarm.text, "room"),
                        None => info!(dir = %disk.dir().display(), "the Raft store has room again"),
                    }
                    known = code;
                }
                let codes = [AlarmCode::SpaceLow, AlarmCode::SpaceCritical];
                alarms.set(&codes, alarm.into_iter().collect());
                tokio::time::sleep(if short { LOOK_EVERY_SHORT } else { LOOK_EVERY }).await;
            }
        }
    }
}

/// Builds the disk space alarm for the store. On a disk shared with a member, low space is left to
/// that member's own alarm.
fn alarm(dir: &Path, store: &StoreSpace, shared: bool) -> Option<Alarm> {
    let (free, total) = (store.space.free_bytes / MIB, store.space.total_bytes / MIB);
    let (code, what) = match store.level() {
        Level::Enough => return None,
        Level::Low if shared => return None,
        Level::Low => (AlarmCode::SpaceLow, "make room before the controller stops"),
        Level::Critical if store.reserved => {
            (AlarmCode::SpaceCritical, "the controller stops once it is full: make room")
        }
        Level::Critical => (
            AlarmCode::SpaceCritical,
            "the controller lives on its reserve, which is spent: make room",
        ),
    };
    let text = format!(
        "the file system of the Raft store {} has {free} MiB left of {total} MiB: {what}",
        dir.display()
    );
    Some(Alarm::about(code, dir.display().to_string(), text))
}

/// Opens the store on a blocking thread, so that a slow disk delays nothing else.
async fn open_store(dir: &Path) -> Result<Arc<KvRocks>, Error> {
    let own = dir.to_owned();
    let opened = spawn_blocking(move || {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&own)
            .map_err(|source| Error::Path { path: own.clone(), source })?;
        // Create the reserve before the store, so that it exists from the start.
        if let Err(error) = Disk::new(&own).look() {
            warn!(%error, "no reserve is kept for the Raft store");
        }
        Ok(Arc::new(KvRocks::open(&own)?))
    });
    opened.await.unwrap_or(Err(Error::Core(quorate_raft::FatalReason::Panicked)))
}

/// Closes a failed store once all other references are dropped. Returns false on timeout. The store
/// cannot be reopened while it is still open.
async fn close(engine: Arc<KvRocks>) -> bool {
    let alone = async {
        while Arc::strong_count(&engine) > 1 {
            tokio::time::sleep(LET_GO_POLL).await;
        }
    };
    if tokio::time::timeout(LET_GO, alone).await.is_err() {
        error!(holders = Arc::strong_count(&engine) - 1, "the failed Raft store is not let go of");
        return false;
    }
    // Dropping the store waits for its writer, which waits for the disk. There is no timeout: the
    // store cannot be reopened until the disk is back, and nothing else waits for this.
    let mut closing = spawn_blocking(move || drop(engine));
    while tokio::time::timeout(LET_GO, &mut closing).await.is_err() {
        warn!("the failed Raft store waits for its disk");
    }
    info!("the failed Raft store is closed");
    true
}
