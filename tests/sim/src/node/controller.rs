//! Controller of a simulated node, assembled like the production one.
//!
//! It opens the store, starts Raft on it, and runs the planner and the services. If the store
//! fails, everything that uses it is shut down and the store is reopened in the same process.
//!
//! There is no server, because the simulated network calls the services directly, and no disk space
//! monitor.

use std::sync::Arc;
use std::time::Duration;

use quorate_controller::{Consensus as _, LeaderMemory};
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_host::clock::Clock as _;
use quorate_host::runtime::{Boxed, first_of};
use quorate_host::watch;

use crate::disk::{Disk, SimKvEngine};
use crate::node::alarms::NodeAlarms;
use crate::node::services::{ActiveController, NodeServices};
use crate::raft::{self, AsyncRuntime as _, FastConsensus, FastHandle, RaftHandle};
use crate::transport::SimTransport;
use crate::world::Observer;
use crate::{Rt, SimClock};

// Same values as in production.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(15);
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(60);
const ALARM_CLEAR_DELAY: Duration = Duration::from_secs(5);
const STORE_RELEASE_TIMEOUT: Duration = Duration::from_secs(20);
const STORE_RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Reason why a controller does not participate in the Raft group.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The store cannot be opened.
    #[error(transparent)]
    Store(#[from] quorate_raft::storage::kv::Error),
    /// Raft failed to start, or the group rejected this node.
    #[error(transparent)]
    Raft(#[from] raft::StartError),
    /// The Raft core stopped.
    #[error("{0}")]
    Core(raft::FatalReason),
    #[error("this node was removed from the control plane")]
    Removed,
}

impl Error {
    /// Returns whether the controller may recover within this process.
    fn is_transient(&self) -> bool {
        match self {
            Error::Store(_) | Error::Core(_) => true,
            Error::Removed => false,
            Error::Raft(error) => {
                matches!(error, raft::StartError::Store(_) | raft::StartError::Fatal(_))
            }
        }
    }

    /// Returns whether the operator removed this node from the group.
    fn is_removal(&self) -> bool {
        use raft::{FormationError, StartError};
        matches!(
            self,
            Error::Removed
                | Error::Raft(
                    StartError::Removed(_) | StartError::Formation(FormationError::Removed { .. })
                )
        )
    }

    fn is_corruption(&self) -> bool {
        matches!(
            self,
            Error::Store(quorate_raft::storage::kv::Error::Corrupt { .. })
                | Error::Raft(raft::StartError::Store(
                    quorate_raft::storage::kv::Error::Corrupt { .. }
                ))
        )
    }
}

/// Configuration and dependencies of a simulated controller.
pub struct SimController {
    /// Raft settings: this node's identity and its peers.
    pub options: raft::Options,
    /// Node name.
    pub node: String,
    /// Whether the node also runs members.
    pub has_agent: bool,
    /// Disk under the Raft store.
    pub disk: Disk,
    /// The consensus model that replaces Raft in a fast run.
    pub fast_consensus: Option<FastConsensus>,
    /// Transport to the peers.
    pub transport: SimTransport,
    pub clock: Arc<SimClock>,
    /// Slots in which the controller registers its services.
    pub services: NodeServices,
    pub alarms: NodeAlarms,
    /// Records the controller's role and applied state for the checkers.
    pub observer: Observer,
    /// Becomes true when the node shuts down.
    pub shutdown_rx: watch::Receiver<bool>,
}

enum RunResult {
    Shutdown,
    Failed { error: Error, released: bool },
}

async fn wait_for_shutdown(mut shutdown_rx: watch::Receiver<bool>) {
    drop(shutdown_rx.wait_for(|shutdown_rx| *shutdown_rx).await);
}

impl SimController {
    /// Runs until the node shuts down or the controller fails permanently.
    ///
    /// # Errors
    /// The permanent failure.
    pub async fn run(self) -> Result<(), Error> {
        let mut backoff = BACKOFF_MIN;
        loop {
            let started = self.clock.now();
            let (error, released) = match self.run_once().await {
                RunResult::Shutdown => return Ok(()),
                RunResult::Failed { error, released } => (error, released),
            };
            let will_retry =
                released && error.is_transient() && (self.has_agent || !error.is_corruption());
            let what = if will_retry { "it is tried again" } else { "it is not tried again" };
            let text = format!("the controller takes no part: {error}; {what}");
            tracing::error!(%error, will_retry, "this node's controller failed");
            let alarm = Alarm::new(AlarmCode::ControllerDown, text);
            self.alarms.set(AlarmCode::ControllerDown, vec![alarm]);
            if error.is_removal() && self.has_agent {
                // The agent keeps running and follows the current leader of the control plane.
                wait_for_shutdown(self.shutdown_rx.clone()).await;
                return Ok(());
            }
            if !will_retry {
                return Err(error);
            }
            if self.clock.now().since(started) >= BACKOFF_RESET_AFTER {
                backoff = BACKOFF_MIN;
            }
            let shut_down = first_of(vec![
                Box::pin(async {
                    wait_for_shutdown(self.shutdown_rx.clone()).await;
                    true
                }) as Boxed<'_, bool>,
                Box::pin(async {
                    Rt::sleep(backoff).await;
                    false
                }),
            ]);
            if shut_down.await {
                return Ok(());
            }
            backoff = (2 * backoff).min(BACKOFF_MAX);
        }
    }

    /// Opens the store, participates in Raft until shutdown or failure, and releases everything.
    async fn run_once(&self) -> RunResult {
        let opened = first_of(vec![
            Box::pin(async {
                wait_for_shutdown(self.shutdown_rx.clone()).await;
                None
            })
                as Boxed<'_, Option<Result<Arc<SimKvEngine>, quorate_raft::storage::kv::Error>>>,
            Box::pin(async { Some(self.disk.open().await) }),
        ]);
        let engine = match opened.await {
            None => return RunResult::Shutdown,
            Some(Err(error)) => return RunResult::Failed { error: error.into(), released: true },
            Some(Ok(engine)) => engine,
        };
        let started = first_of(vec![
            Box::pin(async {
                wait_for_shutdown(self.shutdown_rx.clone()).await;
                Ok(None)
            }) as Boxed<'_, Result<Option<RaftHandle<Rt>>, Error>>,
            Box::pin(async { self.start(&engine).await.map(Some) }),
        ]);
        let (raft, error) = match started.await {
            Ok(None) => (None, None),
            Err(error) => (None, Some(error)),
            Ok(Some(raft)) => {
                let error = self.run_tasks(&raft).await;
                (Some(raft), error)
            }
        };
        if let Some(raft) = &raft {
            if error.is_none() {
                quorate_controller::hand_over_leadership(raft).await;
            }
            raft.shutdown().await;
        }
        self.services.clear();
        drop(raft);
        match error {
            None => RunResult::Shutdown,
            Some(error) => RunResult::Failed { error, released: self.close_store(engine).await },
        }
    }

    /// Runs the planner and membership changes until the Raft core stops, the node shuts down, or
    /// the node is removed.
    async fn run_tasks(&self, raft: &RaftHandle<Rt>) -> Option<Error> {
        let active = self.services.active_controller()?;
        let options = quorate_controller::Options::new(self.node.clone());
        let clock = self.clock.clone();
        let changing =
            quorate_controller::change_nodes(raft.clone(), active.memory.clone(), clock.clone());
        let planning = quorate_controller::run(options, raft.clone(), active.memory, clock);
        let leader = self.services.leader.clone();
        let notify = move |address: &str| drop(leader.send_replace(address.to_owned()));
        let announcing = quorate_controller::announce_leaders(raft.clone(), notify);
        // The tasks are aborted when this function returns and drops the sender.
        let (_stop, stopped) = watch::channel(false);
        for task in [Box::pin(changing) as Boxed<'_, ()>, Box::pin(planning), Box::pin(announcing)]
        {
            drop(Rt::spawn(first_of(vec![Box::pin(wait_for_shutdown(stopped.clone())), task])));
        }
        first_of(vec![
            Box::pin(async { Some(Error::Core(raft.wait_for_fatal().await)) })
                as Boxed<'_, Option<Error>>,
            Box::pin(async {
                raft.wait_for_removal().await;
                Some(Error::Removed)
            }),
            Box::pin(async {
                wait_for_shutdown(self.shutdown_rx.clone()).await;
                None
            }),
            Box::pin(async {
                Rt::sleep(ALARM_CLEAR_DELAY).await;
                self.alarms.set(AlarmCode::ControllerDown, Vec::new());
                std::future::pending().await
            }),
        ])
        .await
    }

    async fn start(&self, engine: &Arc<SimKvEngine>) -> Result<RaftHandle<Rt>, Error> {
        let (mut options, transport) = (self.options.clone(), self.transport.clone());
        options.contact_round = Some(self.disk.contact_round());
        let clock = self.clock.clone();
        let raft = if let Some(agreement) = &self.fast_consensus {
            RaftHandle::Fast(FastHandle::join(agreement, options, engine.clone()).await?)
        } else {
            let starting =
                raft::open::<Rt, _>(options, engine.clone(), transport, clock.clone()).await?;
            // Peers must be able to reach this node before it can join.
            self.services.register_peer_service(starting.service());
            let raft = starting.start().await?;
            let (mut rounds, disk) = (raft.contact_round(), self.disk.clone());
            drop(Rt::spawn(async move {
                while rounds.changed().await.is_ok() {
                    rounds.get().into_iter().for_each(|round| disk.save_contact_round(round));
                }
            }));
            RaftHandle::Raft(raft)
        };
        let memory = Arc::new(LeaderMemory::default());
        let service =
            quorate_controller::ControllerService::new(raft.clone(), memory.clone(), clock)
                .with_forwarding(self.transport.clone());
        self.services.register_controller(ActiveController { raft: raft.clone(), memory }, service);
        drop(Rt::spawn(self.observer.clone().watch_role(raft.role())));
        drop(Rt::spawn(self.observer.clone().watch_applied(raft.applied())));
        Ok(raft)
    }

    /// Closes a failed store once no other references remain. Returns whether it closed in time.
    async fn close_store(&self, engine: Arc<SimKvEngine>) -> bool {
        let unshared = async {
            while Arc::strong_count(&engine) > 1 {
                Rt::sleep(STORE_RELEASE_POLL_INTERVAL).await;
            }
        };
        if Rt::timeout(STORE_RELEASE_TIMEOUT, unshared).await.is_err() {
            tracing::error!(
                holders = Arc::strong_count(&engine) - 1,
                "the Raft store is still in use"
            );
            return false;
        }
        drop(engine);
        let closed = async {
            while self.disk.is_open() {
                Rt::sleep(STORE_RELEASE_POLL_INTERVAL).await;
            }
        };
        Rt::timeout(STORE_RELEASE_TIMEOUT, closed).await.is_ok()
    }
}
