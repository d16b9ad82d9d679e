//! One simulated `hanode` process, assembled like the production one: the agent with its members,
//! the controller, and their shutdown order.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent::{Member, driver};
use quorate_agent_rpc::Client;
use quorate_domain::alarm::Alarm;
use quorate_host::runtime::{Boxed, first_of};
use quorate_host::watch;
use quorate_types::NodeName;

use crate::database::Databases;
use crate::node::Place;
use crate::node::controller::{self, Controller};
use crate::node::front::Fronts;
use crate::raft::AsyncRuntime as _;
use crate::transport::Wire;
use crate::{Rt, SimClock};

// Same values as in production.
const HUNG_AFTER: Duration = Duration::from_secs(10);
const FAREWELL: Duration = Duration::from_secs(6);
const REPRIEVE: Duration = Duration::from_secs(10);
const LEADS_POLL: Duration = Duration::from_millis(500);

/// Shutdown signal for a daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    /// PostgreSQL keeps running under its guard (SIGTERM).
    LeaveRunning,
    /// Everything stops (SIGINT).
    StopAll,
}

/// Reason why a daemon exited without a signal.
#[derive(Debug, thiserror::Error)]
pub enum Failed {
    /// A member's database could not be attached.
    #[error("{member}: {source}")]
    Database { member: String, source: driver::Error },
    /// The controller failed permanently.
    #[error(transparent)]
    Controller(#[from] controller::Error),
    /// An agent task exited.
    #[error("the agent ended")]
    Agent,
}

/// Configuration and dependencies of a simulated daemon.
pub struct Daemon {
    pub node: NodeName,
    /// The controller, if the node has one.
    pub controller: Option<Controller>,
    /// The members that the daemon runs.
    pub members: Vec<Member>,
    pub databases: Databases,
    pub place: Place,
    /// Transport to the controllers.
    pub wire: Wire,
    /// Slots in which the daemon registers its services.
    pub fronts: Fronts,
    /// Controller addresses, the local one first.
    pub controllers: Vec<String>,
    pub clock: Arc<SimClock>,
    /// Interval between the agent's status reports.
    pub report_every: Duration,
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
    pub async fn run(mut self) -> Result<(), Failed> {
        let (stop, stopping) = watch::channel(false);
        let (mut agent, leads) = match self.start_agent(stopping).await? {
            Some((handle, leads)) => (Some(handle), leads),
            None => (None, Arc::new(|| false) as quorate_agent::Leads),
        };
        let controller = self.controller.take();
        let mut controller = controller.map(|controller| {
            Rt::spawn(async move {
                let ended = controller.run().await;
                if ended.is_err() {
                    // Stay up while this node runs a primary: the other controllers renew its
                    // lease.
                    Rt::sleep(REPRIEVE).await;
                    while leads() {
                        Rt::sleep(LEADS_POLL).await;
                    }
                }
                ended
            })
        });
        let (outcome, over) = self.supervise(&mut controller, &mut agent, stop).await;
        self.shutdown.send_replace(true);
        if let Some(controller) = controller
            && !over
        {
            drop(Rt::timeout(FAREWELL, controller).await);
        }
        outcome
    }

    /// Waits for a signal, or for the agent or controller to exit. Also returns whether the
    /// controller has exited.
    async fn supervise(
        &mut self,
        controller: &mut Option<Task<Result<(), controller::Error>>>,
        agent: &mut Option<Task<()>>,
        stop: watch::Sender<bool>,
    ) -> (Result<(), Failed>, bool) {
        enum First {
            Asked(Signal),
            Controller(Result<(), Failed>),
            Agent,
        }
        let signal = &mut self.signal;
        let first = first_of(vec![
            Box::pin(async {
                let asked = signal.wait_for(Option::is_some).await.ok().flatten();
                match asked {
                    Some(signal) => First::Asked(signal),
                    None => std::future::pending().await,
                }
            }) as Boxed<'_, First>,
            Box::pin(async {
                match &mut *controller {
                    Some(handle) => match handle.await {
                        Ok(ended) => First::Controller(ended.map_err(Failed::from)),
                        Err(_) => First::Controller(Err(Failed::Controller(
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
                        First::Agent
                    }
                    None => std::future::pending().await,
                }
            }),
        ])
        .await;
        match first {
            First::Controller(ended) => (ended, true),
            First::Agent => (Err(Failed::Agent), false),
            First::Asked(signal) => {
                if signal == Signal::StopAll
                    && let Some(handle) = agent.take()
                {
                    // The controller keeps running so that the members' shutdowns are recorded.
                    stop.send_replace(true);
                    if handle.await.is_err() {
                        return (Err(Failed::Agent), false);
                    }
                }
                (Ok(()), false)
            }
        }
    }

    async fn start_agent(
        &self,
        stopping: watch::Receiver<bool>,
    ) -> Result<Option<(Task<()>, quorate_agent::Leads)>, Failed> {
        if self.members.is_empty() {
            return Ok(None);
        }
        let mut members = Vec::new();
        for member in &self.members {
            let database =
                self.databases.take_on(&self.place, member).await.map_err(|source| {
                    Failed::Database { member: member.name.to_string(), source }
                })?;
            members.push((member.clone(), database));
        }
        let client = Client::new(Arc::new(self.wire.clone()), self.controllers.clone());
        let options = quorate_agent::Options {
            checks_readiness: false,
            node: self.node.clone(),
            report_every: self.report_every,
            hung_after: HUNG_AFTER,
            notice: Duration::ZERO,
            node_alarms: self.alarms.clone(),
        };
        let agent = quorate_agent::Agent::new(options, members, self.clock.clone());
        let leads = agent.leads();
        self.fronts.promise(agent.promises());
        let running = quorate_agent::run::<Rt, _, _, _>(agent, client, stopping);
        Ok(Some((Rt::spawn(running), leads)))
    }
}
