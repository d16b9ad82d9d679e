//! The agent: brings each member of a node to its desired state.
//!
//! Holds the reconciliation loop, lease renewal, fencing at lease expiry, and status reports.
//! Nothing here decides who may be primary; `domain::reconcile` does.
//!
//! Several tasks serve each member, so that slow work never delays urgent work:
//!
//! - the *worker* executes one action at a time, and abandons a restartable action as soon as
//!   another one is needed;
//! - the *renewer* renews the leases of all members of the node in one call, which is also the
//!   node's heartbeat;
//! - the *failsafe* asks the peers for promises while no controller responds;
//! - the *fence* kills the process tree when the lease expires, regardless of the worker;
//! - the *observer* queries PostgreSQL's status, and the *health check* detects hangs;
//! - the *readiness checks* test what a promotion will need;
//! - the *collation check* compares a standby's collation libraries with its primary's;
//! - the *locale check* tests that the node supports the cluster's `initdb` options;
//! - the *disk usage scan* measures the file systems;
//! - the *primary probe* connects to the primary's host if early failover is enabled;
//! - the *connectivity check* tests the path to the primary while a standby does not stream;
//! - the *upstream check* queries the standby that a cascaded member streams from;
//! - the *source probe* queries the external servers that the cluster follows, or that follow it;
//! - the *upgrade task* runs the check before a major version upgrade, and the work after it;
//! - the *reporter* sends changed reports, and a separate task sends the *settings catalog*;
//! - *hooks* run the operator's programs, if any are configured.

#![forbid(unsafe_code)]

mod catalog;
mod collations;
mod connectivity;
pub mod custom_tags;
mod disk_usage;
pub mod driver;
mod failsafe;
mod fence;
mod handover;
mod health;
mod heartbeat;
pub mod hooks;
mod initdb_support;
mod lease_renewal;
mod observe;
mod primary_probe;
mod problem_topic;
mod readiness;
mod report;
mod report_batch;
mod scoped_state;
mod shared;
mod source_probe;
mod state_poll;
pub mod steps;
mod upgrade;
mod upstream;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::{PromiseHandler, RpcClient, Transport};
use quorate_domain::protocol::lease::HolderLease;
use quorate_domain::state::alarm::Alarm;
use quorate_domain::state::{ClusterSpec, Tags};
use quorate_domain::status::local_member::LocalMember;
pub use quorate_domain::status::view::AgentSnapshot;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_host::watch;
use quorate_types::{ClusterName, MemberName, NodeName, ZoneName};

use driver::Database;
use shared::MemberContext;
use state_poll::StateCache;

/// Configuration of one member that this node runs.
#[derive(Debug, Clone)]
pub struct ManagedMember {
    pub cluster: ClusterName,
    pub name: MemberName,
    /// `host:port` at which others reach the member's PostgreSQL.
    pub address: String,
    /// `host:port` at which other agents reach this one; `None` if it does not listen.
    pub agent_address: Option<String>,
    /// Failover priority, which breaks ties between candidates for promotion.
    pub priority: i32,
    pub tags: Tags,
    /// Whether Quorate may take over (adopt) an existing data directory that it did not create.
    pub adopt: bool,
    /// Whether the member belongs to a standby cluster, which replicates from another data center
    /// until it is promoted.
    pub standby_cluster: bool,
    /// Cluster configuration from this node's file. Used only when the cluster is created.
    pub spec: ClusterSpec,
    /// Whether the file sets `failsafe`. If not, its value in `spec` is the default for new
    /// clusters, which a cluster from an earlier release does not share.
    pub sets_failsafe: bool,
}

/// Options of the agent.
#[derive(Debug, Clone)]
pub struct Options {
    /// Whether to run failover readiness checks. A simulated database has no binaries or collations
    /// to check.
    pub checks_readiness: bool,
    /// Name of this node.
    pub node: NodeName,
    /// Zone of this node.
    pub zone: Option<ZoneName>,
    /// Interval at which each member is observed and reported, apart from explicit requests.
    pub report_interval: Duration,
    /// Time without any progress after which PostgreSQL is considered hung.
    pub hang_timeout: Duration,
    /// Maximum time that a primary waits before a switchover for the open transactions of proxy
    /// clients. If zero, the leader is not asked about them.
    pub drain_timeout: Duration,
    /// Alarms of the node itself, which every member includes in its reports.
    pub node_alarms: watch::Receiver<Vec<Alarm>>,
}

/// The agent of a node, which brings each of the node's members to its desired state.
pub struct Agent<D, C> {
    options: Options,
    members: Vec<Arc<MemberContext<D, C>>>,
    state_cache: StateCache,
    renewed: watch::Sender<()>,
    clock: Arc<C>,
}

/// Callback that tells whether a member of this node may be primary, while the agent runs.
pub type LeadsFn = Arc<dyn Fn() -> bool + Send + Sync>;

/// Callback that returns the status of this node's members, while the agent runs.
pub type LocalMembersFn = Arc<dyn Fn() -> Vec<LocalMember> + Send + Sync>;

/// Callback that makes the agent query the PostgreSQL of a cluster's member immediately, ahead of
/// its schedule.
pub type ObserveFn = Arc<dyn Fn(&ClusterName) + Send + Sync>;

/// Callback that tells the agent under which lease its primary of a cluster is cut off from the
/// network, if it is. Returns whether that primary may currently be read-only for this reason.
pub type SetCutOffFn = Arc<dyn Fn(&ClusterName, Option<HolderLease>) -> bool + Send + Sync>;

impl<D: Database, C: Clock> Agent<D, C> {
    /// Creates an agent for these members without starting it.
    pub fn new(options: Options, members: Vec<(ManagedMember, Arc<D>)>, clock: Arc<C>) -> Self {
        let state_cache = StateCache::new();
        let shared = |(member, database): (ManagedMember, Arc<D>)| {
            let (options, state_cache) = (options.clone(), state_cache.clone());
            Arc::new(MemberContext::new(member, options, database, state_cache, clock.clone()))
        };
        let members = members.into_iter().map(shared).collect();
        Self { options, members, state_cache, renewed: watch::Sender::default(), clock }
    }

    /// Returns a receiver of the newest replicated state that the agent knows.
    pub fn watch_state(&self) -> watch::Receiver<Arc<AgentSnapshot>> {
        self.state_cache.watch()
    }

    /// Returns the handler for requests from primaries that cannot reach any controller and ask
    /// this node not to help replace them (failsafe mode).
    pub fn failsafe_handler(&self) -> PromiseHandler {
        let members = self.members.clone();
        Arc::new(move |request| failsafe::handle_promise_request(&members, request))
    }

    /// Returns a future that announces the node's shutdown to the Raft leader, and completes once
    /// the members can stop without clients noticing. Poll it only while the agent runs.
    pub fn handover<RT: Runtime>(&self) -> quorate_host::runtime::Boxed<'static, ()> {
        Box::pin(handover::run::<RT, D, C>(self.members.clone()))
    }

    /// Returns a callback that gives the current status of this node's members.
    pub fn local_members(&self) -> LocalMembersFn {
        let members = self.members.clone();
        Arc::new(move || members.iter().filter_map(|m| m.local_status()).collect())
    }

    /// Returns a callback that refreshes the status that [`Self::local_members`] gives for a
    /// member.
    pub fn observer(&self) -> ObserveFn {
        let members = self.members.clone();
        Arc::new(move |cluster| {
            let of_cluster = members.iter().filter(|m| m.member.cluster == *cluster);
            of_cluster.for_each(|m| m.wake_observer.notify_one());
        })
    }

    /// Subscribes to the leader's replies to lease renewals.
    pub fn renewals(&self) -> watch::Receiver<()> {
        self.renewed.subscribe()
    }

    /// Returns a callback that makes a primary read-only while it is cut off from the network.
    pub fn cut_off_handler(&self) -> SetCutOffFn {
        let members = self.members.clone();
        Arc::new(move |cluster, lease| {
            let of_cluster = members.iter().filter(|m| m.member.cluster == *cluster);
            of_cluster.filter(|m| m.set_cut_off(lease)).count() > 0
        })
    }

    /// Returns a callback that tells whether any member of this node is primary, is being cloned,
    /// or has not loaded its state yet. In the last case the agent may be about to reattach to a
    /// running primary.
    pub fn leads(&self) -> LeadsFn {
        let members = self.members.clone();
        Arc::new(move || {
            members.iter().any(|m| {
                let inner = m.lock();
                !inner.loaded || inner.primary_epoch().is_some() || inner.busy.is_some()
            })
        })
    }
}

/// Runs the agent of a node with all of its members. Once `stop` is true, it shuts every member
/// down cleanly, notifies the leader, and returns. Dropping the future leaves PostgreSQL running
/// under its guards, so that the next agent can reattach within the lease.
pub async fn run<RT, T, D, C>(agent: Agent<D, C>, client: RpcClient<T>, stop: watch::Receiver<bool>)
where
    RT: Runtime,
    T: Transport,
    D: Database,
    C: Clock,
{
    let Agent { options, members: all, state_cache, renewed, clock } = agent;
    let mut workers = Vec::new();
    let mut tasks: Vec<quorate_host::runtime::Boxed<'static, ()>> = Vec::new();
    let clusters = all.iter().map(|s| s.member.cluster.clone()).collect();
    let session = Arc::new(heartbeat::LeaderSession::new(clock.wall().0));
    tasks.push(Box::pin(state_poll::run::<RT, T, C>(
        (options.node.clone(), clusters),
        client.clone(),
        state_cache.clone(),
        session.clone(),
        clock.clone(),
    )));
    tasks.push(Box::pin(report_batch::run::<RT, T, D, C>(
        all.clone(),
        client.clone(),
        state_cache.clone(),
        session.clone(),
    )));
    tasks.push(Box::pin(state_poll::retry_unreachable::<RT, T, C>(client.clone(), clock.clone())));
    tasks.push(Box::pin(lease_renewal::run::<RT, T, D, C>(
        options.node.clone(),
        all.clone(),
        client.clone(),
        state_cache.clone(),
        session,
        renewed,
        clock,
    )));
    for shared in all {
        workers.push(RT::spawn(worker::run::<RT, T, D, C>(
            shared.clone(),
            client.clone(),
            state_cache.clone(),
            stop.clone(),
        )));
        tasks.push(Box::pin(failsafe::run::<RT, T, D, C>(shared.clone(), client.clone())));
        tasks.push(Box::pin(primary_probe::run::<RT, T, D, C>(shared.clone(), client.clone())));
        tasks.push(Box::pin(connectivity::run::<RT, D, C>(shared.clone())));
        tasks.push(Box::pin(fence::run::<RT, D, C>(shared.clone())));
        tasks.push(Box::pin(observe::run::<RT, D, C>(shared.clone())));
        tasks.push(Box::pin(health::run::<RT, D, C>(shared.clone())));
        tasks.push(Box::pin(disk_usage::run::<RT, D, C>(shared.clone())));
        if shared.options.checks_readiness {
            tasks.push(Box::pin(readiness::run::<RT, D, C>(shared.clone())));
            tasks.push(Box::pin(collations::run::<RT, D, C>(shared.clone())));
            tasks.push(Box::pin(initdb_support::run::<RT, D, C>(shared.clone())));
        }
        tasks.push(Box::pin(source_probe::run::<RT, D, C>(shared.clone())));
        tasks.push(Box::pin(upgrade::run::<RT, D, C>(shared.clone())));
        tasks.push(Box::pin(upstream::run::<RT, D, C>(shared.clone(), state_cache.clone())));
        if shared.has_hooks() {
            tasks.push(Box::pin(hooks::run::<RT, D, C>(shared.clone())));
        }
        tasks.push(Box::pin(catalog::run::<RT, T, D, C>(shared.clone(), client.clone())));
        tasks.push(Box::pin(report::run::<RT, T, D, C>(shared, client.clone())));
    }
    // Spawn each task separately, so that none waits for another to yield.
    let handles: Vec<_> = tasks.into_iter().map(RT::spawn).collect();
    let watched = handles.into_iter().map(|handle| -> quorate_host::runtime::Boxed<'static, ()> {
        Box::pin(async {
            // These tasks never return. A panic in one must terminate the process, rather than
            // leave a member unmanaged.
            drop(handle.await);
            tracing::error!("agent task failed; hanode is exiting and must be restarted");
        })
    });
    let mut exits: Vec<quorate_host::runtime::Boxed<'static, ()>> = watched.collect();
    exits.push(Box::pin(async {
        for worker in workers {
            if worker.await.is_err() {
                tracing::error!("member worker failed; hanode is exiting and must be restarted");
            }
        }
    }));
    quorate_host::runtime::first_of(exits).await;
}
