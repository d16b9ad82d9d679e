//! Controller of a simulated node, assembled like the production one.
//!
//! It opens the store, starts Raft on it, and runs the planner and the services. If the store
//! fails, everything that uses it is shut down and the store is reopened in the same process.
//!
//! There is no server, because the simulated network calls the services directly, and no disk space
//! monitor.

use std::sync::Arc;
use std::time::Duration;

use quorate_controller::Consensus as _;
use quorate_controller::Memory;
use quorate_domain::alarm::{Alarm, AlarmCode};
use quorate_host::clock::Clock as _;
use quorate_host::runtime::{Boxed, first_of};
use quorate_host::watch;

use crate::disk::{Disk, Engine};
use crate::node::alarms::NodeAlarms;
use crate::node::front::{Fronts, Part};
use crate::raft::{self, Agreement, AsyncRuntime as _, Handle, Seat};
use crate::transport::Wire;
use crate::world::Observer;
use crate::{Rt, SimClock};

// Same values as in production.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(15);
const STEADY: Duration = Duration::from_secs(60);
const SETTLE: Duration = Duration::from_secs(5);
const LET_GO: Duration = Duration::from_secs(20);
const LET_GO_POLL: Duration = Duration::from_millis(20);

/// Reason why a controller does not participate in the Raft group.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The store cannot be opened.
    #[error(transparent)]
    Store(#[from] quorate_raft::kv::Error),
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
    fn may_pass(&self) -> bool {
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

    fn is_damage(&self) -> bool {
        matches!(
            self,
            Error::Store(quorate_raft::kv::Error::Corrupt { .. })
                | Error::Raft(raft::StartError::Store(quorate_raft::kv::Error::Corrupt { .. }))
        )
    }
}

/// Configuration and dependencies of a simulated controller.
pub struct Controller {
    /// Raft settings: this node's identity and its peers.
    pub options: raft::Options,
    /// Node name.
    pub node: String,
    /// Whether the node also runs members.
    pub has_agent: bool,
    /// Disk under the Raft store.
    pub disk: Disk,
    /// The consensus model that replaces Raft in a fast run.
    pub agreement: Option<Agreement>,
    /// Transport to the peers.
    pub wire: Wire,
    pub clock: Arc<SimClock>,
    /// Slots in which the controller registers its services.
    pub fronts: Fronts,
    pub alarms: NodeAlarms,
    /// Records the controller's role and applied state for the checkers.
    pub observer: Observer,
    /// Becomes true when the node shuts down.
    pub ending: watch::Receiver<bool>,
}

enum End {
    InOrder,
    Failed { error: Error, let_go: bool },
}

async fn ended(mut ending: watch::Receiver<bool>) {
    drop(ending.wait_for(|ending| *ending).await);
}

impl Controller {
    /// Runs until the node shuts down or the controller fails permanently.
    ///
    /// # Errors
    /// The permanent failure.
    pub async fn run(self) -> Result<(), Error> {
        let mut backoff = BACKOFF_MIN;
        loop {
            let begun = self.clock.now();
            let (error, let_go) = match self.take_part().await {
                End::InOrder => return Ok(()),
                End::Failed { error, let_go } => (error, let_go),
            };
            let passes = let_go && error.may_pass() && (self.has_agent || !error.is_damage());
            let what = if passes { "it is tried again" } else { "it is not tried again" };
            let text = format!("the controller takes no part: {error}; {what}");
            tracing::error!(%error, passes, "this node's controller takes no part");
            let alarm = Alarm::new(AlarmCode::ControllerDown, text);
            self.alarms.set(AlarmCode::ControllerDown, vec![alarm]);
            if error.is_removal() && self.has_agent {
                // The agent keeps running and follows the current leader of the control plane.
                ended(self.ending.clone()).await;
                return Ok(());
            }
            if !passes {
                return Err(error);
            }
            if self.clock.now().since(begun) >= STEADY {
                backoff = BACKOFF_MIN;
            }
            let over = first_of(vec![
                Box::pin(async {
                    ended(self.ending.clone()).await;
                    true
                }) as Boxed<'_, bool>,
                Box::pin(async {
                    Rt::sleep(backoff).await;
                    false
                }),
            ]);
            if over.await {
                return Ok(());
            }
            backoff = (2 * backoff).min(BACKOFF_MAX);
        }
    }

    /// Opens the store, participates in Raft until shutdown or failure, and releases everything.
    async fn take_part(&self) -> End {
        let opened = first_of(vec![
            Box::pin(async {
                ended(self.ending.clone()).await;
                None
            }) as Boxed<'_, Option<Result<Arc<Engine>, quorate_raft::kv::Error>>>,
            Box::pin(async { Some(self.disk.open().await) }),
        ]);
        let engine = match opened.await {
            None => return End::InOrder,
            Some(Err(error)) => return End::Failed { error: error.into(), let_go: true },
            Some(Ok(engine)) => engine,
        };
        let started = first_of(vec![
            Box::pin(async {
                ended(self.ending.clone()).await;
                Ok(None)
            }) as Boxed<'_, Result<Option<Handle<Rt>>, Error>>,
            Box::pin(async { self.start(&engine).await.map(Some) }),
        ]);
        let (raft, error) = match started.await {
            Ok(None) => (None, None),
            Err(error) => (None, Some(error)),
            Ok(Some(raft)) => {
                let error = self.stay(&raft).await;
                (Some(raft), error)
            }
        };
        if let Some(raft) = &raft {
            if error.is_none() {
                quorate_controller::leave_leadership(raft).await;
            }
            raft.shutdown().await;
        }
        self.fronts.clear();
        drop(raft);
        match error {
            None => End::InOrder,
            Some(error) => End::Failed { error, let_go: self.close(engine).await },
        }
    }

    /// Runs the planner and membership changes until the Raft core stops, the node shuts down, or
    /// the node is removed.
    async fn stay(&self, raft: &Handle<Rt>) -> Option<Error> {
        let part = self.fronts.part()?;
        let options = quorate_controller::Options::new(self.node.clone());
        let clock = self.clock.clone();
        let changing =
            quorate_controller::change_nodes(raft.clone(), part.memory.clone(), clock.clone());
        let planning = quorate_controller::run(options, raft.clone(), part.memory, clock);
        // The tasks are aborted when this function returns and drops the sender.
        let (_stop, stopped) = watch::channel(false);
        for task in [Box::pin(changing) as Boxed<'_, ()>, Box::pin(planning)] {
            drop(Rt::spawn(first_of(vec![Box::pin(ended(stopped.clone())), task])));
        }
        first_of(vec![
            Box::pin(async { Some(Error::Core(raft.fatal().await)) }) as Boxed<'_, Option<Error>>,
            Box::pin(async {
                raft.removed().await;
                Some(Error::Removed)
            }),
            Box::pin(async {
                ended(self.ending.clone()).await;
                None
            }),
            Box::pin(async {
                Rt::sleep(SETTLE).await;
                self.alarms.set(AlarmCode::ControllerDown, Vec::new());
                std::future::pending().await
            }),
        ])
        .await
    }

    async fn start(&self, engine: &Arc<Engine>) -> Result<Handle<Rt>, Error> {
        let (options, wire) = (self.options.clone(), self.wire.clone());
        let clock = self.clock.clone();
        let raft = if let Some(agreement) = &self.agreement {
            Handle::Fast(Seat::take(agreement, options, engine.clone()).await?)
        } else {
            let starting =
                raft::open::<Rt, _>(options, engine.clone(), wire, clock.clone()).await?;
            // Peers must be able to reach this node before it can join.
            self.fronts.greet(starting.service());
            Handle::Raft(starting.start().await?)
        };
        let memory = Arc::new(Memory::default());
        let service = quorate_controller::Service::new(raft.clone(), memory.clone(), clock)
            .with_forwarding(self.wire.clone());
        self.fronts.take_part(Part { raft: raft.clone(), memory }, service);
        drop(Rt::spawn(self.observer.clone().watch_role(raft.role())));
        drop(Rt::spawn(self.observer.clone().watch_applied(raft.applied())));
        Ok(raft)
    }

    /// Closes a failed store once no other references remain. Returns whether it closed in time.
    async fn close(&self, engine: Arc<Engine>) -> bool {
        let alone = async {
            while Arc::strong_count(&engine) > 1 {
                Rt::sleep(LET_GO_POLL).await;
            }
        };
        if Rt::timeout(LET_GO, alone).await.is_err() {
            tracing::error!(holders = Arc::strong_count(&engine) - 1, "the store is not let go of");
            return false;
        }
        drop(engine);
        let closed = async {
            while self.disk.is_open() {
                Rt::sleep(LET_GO_POLL).await;
            }
        };
        Rt::timeout(LET_GO, closed).await.is_ok()
    }
}
