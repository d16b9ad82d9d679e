//! One simulated `hanode` process, assembled like the production one: the agent with its members,
//! the controller, and their shutdown order.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent::{ManagedMember, driver};
use quorate_agent_rpc::RpcClient;
use quorate_domain::state::alarm::Alarm;
use quorate_host::runtime::{Boxed, first_of};
use quorate_host::watch;
use quorate_types::{NodeName, ZoneName};

use crate::database::SimMachines;
use crate::node::NodeLocation;
use crate::node::controller::{self, SimController};
use crate::node::services::NodeServices;
use crate::raft::AsyncRuntime as _;
use crate::transport::SimTransport;
use crate::{Rt, SimClock};

// Same values as in production.
const HANG_TIMEOUT: Duration = Duration::from_secs(10);
const CONTROLLER_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(6);
const CONTROLLER_FAILURE_GRACE: Duration = Duration::from_secs(10);
const PRIMARY_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Shutdown signal for a daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    /// PostgreSQL keeps running under its guard (SIGTERM).
    LeaveRunning,
    /// Everything stops at once (SIGINT twice).
    StopAll,
    /// Everything stops after the members' roles have moved to other nodes (SIGINT).
    HandOver,
}

/// Reason why a daemon exited without a signal.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// A member's database could not be attached.
    #[error("{member}: {source}")]
    Database { member: String, source: driver::Error },
    /// The controller failed permanently.
    #[error(transparent)]
    Controller(#[from] controller::Error),
    /// An agent task exited.
    #[error("the agent exited")]
    Agent,
}

/// Configuration and dependencies of a simulated daemon.
pub struct Daemon {
    pub node: NodeName,
    pub zone: Option<ZoneName>,
    /// The controller, if the node has one.
    pub controller: Option<SimController>,
    /// The members that the daemon runs.
    pub members: Vec<ManagedMember>,
    pub databases: SimMachines,
    pub location: NodeLocation,
    /// Transport to the controllers.
    pub transport: SimTransport,
    /// Slots in which the daemon registers its services.
    pub services: NodeServices,
    /// Controller addresses, the local one first.
    pub controllers: Vec<String>,
    pub clock: Arc<SimClock>,
    /// Interval between the agent's status reports.
    pub report_interval: Duration,
    pub alarms: watch::Receiver<Vec<Alarm>>,
    /// Set to true to stop the controller when the daemon exits.
    pub shutdown: watch::Sender<bool>,
    /// Receives the shutdown signal.
    pub signal: watch::Receiver<Option<Signal>>,
}

type Task<T> = <Rt as crate::raft::AsyncRuntime>::JoinHandle<T>;

impl Daemon {
    /// Runs until a shutdown signal arrives.
    ///
    /// # Errors
    /// The agent or the controller failed.
    pub async fn run(mut self) -> Result<(), DaemonError> {
        let (stop, stopping) = watch::channel(false);
        let (mut agent, runs_primary, handover) = match self.start_agent(stopping).await? {
            Some((handle, runs_primary, handover)) => (Some(handle), runs_primary, Some(handover)),
            None => (None, Arc::new(|| false) as quorate_agent::LeadsFn, None),
        };
        let controller = self.controller.take();
        let mut controller = controller.map(|controller| {
            Rt::spawn(async move {
                let result = controller.run().await;
                if result.is_err() {
                    // Stay up while this node runs a primary: the other controllers renew its
                    // lease.
                    Rt::sleep(CONTROLLER_FAILURE_GRACE).await;
                    while runs_primary() {
                        Rt::sleep(PRIMARY_POLL_INTERVAL).await;
                    }
                }
                result
            })
        });
        let (outcome, controller_exited) =
            self.supervise(&mut controller, &mut agent, handover, stop).await;
        self.shutdown.send_replace(true);
        if let Some(controller) = controller
            && !controller_exited
        {
            drop(Rt::timeout(CONTROLLER_SHUTDOWN_TIMEOUT, controller).await);
        }
        outcome
    }

    /// Waits for a signal, or for the agent or controller to exit. Also returns whether the
    /// controller has exited.
    async fn supervise(
        &mut self,
        controller: &mut Option<Task<Result<(), controller::Error>>>,
        agent: &mut Option<Task<()>>,
        handover: Option<Boxed<'static, ()>>,
        stop: watch::Sender<bool>,
    ) -> (Result<(), DaemonError>, bool) {
        enum ExitCause {
            Signaled(Signal),
            Controller(Result<(), DaemonError>),
            Agent,
        }
        let signal = &mut self.signal;
        let cause = first_of(vec![
            Box::pin(async {
                let received = signal.wait_for(Option::is_some).await.ok().flatten();
                match received {
                    Some(signal) => ExitCause::Signaled(signal),
                    None => std::future::pending().await,
                }
            }) as Boxed<'_, ExitCause>,
            Box::pin(async {
                match &mut *controller {
                    Some(handle) => match handle.await {
                        Ok(result) => ExitCause::Controller(result.map_err(DaemonError::from)),
                        Err(_) => ExitCause::Controller(Err(DaemonError::Controller(
                            controller::Error::Core(crate::raft::FatalReason::Panicked),
                        ))),
                    },
                    None => std::future::pending().await,
                }
            }),
            Box::pin(async {
                match &mut *agent {
                    Some(handle) => {
                        drop(handle.await);
                        ExitCause::Agent
                    }
                    None => std::future::pending().await,
                }
            }),
        ])
        .await;
        match cause {
            ExitCause::Controller(result) => (result, true),
            ExitCause::Agent => (Err(DaemonError::Agent), false),
            ExitCause::Signaled(signal) => {
                if let Some(handover) = handover.filter(|_| signal == Signal::HandOver) {
                    handover.await;
                }
                if signal != Signal::LeaveRunning
                    && let Some(handle) = agent.take()
                {
                    // The controller keeps running so that the members' shutdowns are recorded.
                    stop.send_replace(true);
                    if handle.await.is_err() {
                        return (Err(DaemonError::Agent), false);
                    }
                }
                (Ok(()), false)
            }
        }
    }

    async fn start_agent(
        &self,
        stopping: watch::Receiver<bool>,
    ) -> Result<Option<(Task<()>, quorate_agent::LeadsFn, Boxed<'static, ()>)>, DaemonError> {
        if self.members.is_empty() {
            return Ok(None);
        }
        let mut members = Vec::new();
        for member in &self.members {
            let database =
                self.databases.attach(&self.location, member).await.map_err(|source| {
                    DaemonError::Database { member: member.name.to_string(), source }
                })?;
            members.push((member.clone(), database));
        }
        let client = RpcClient::new(Arc::new(self.transport.clone()), self.controllers.clone());
        let (follower, mut leader) = (client.clone(), self.services.leader.subscribe());
        drop(Rt::spawn(async move {
            while leader.changed().await.is_ok() {
                follower.follow_leader(&leader.borrow_and_update());
            }
        }));
        let options = quorate_agent::Options {
            checks_readiness: false,
            zone: self.zone.clone(),
            node: self.node.clone(),
            report_interval: self.report_interval,
            hang_timeout: HANG_TIMEOUT,
            drain_timeout: Duration::ZERO,
            node_alarms: self.alarms.clone(),
        };
        let agent = quorate_agent::Agent::new(options, members, self.clock.clone());
        let runs_primary = agent.leads();
        let handover = agent.handover::<Rt>();
        self.services.register_promises(agent.failsafe_handler());
        let running = quorate_agent::run::<Rt, _, _, _>(agent, client, stopping);
        Ok(Some((Rt::spawn(running), runs_primary, handover)))
    }
}
