//! The agent of a simulated node: one task, and no timers for single members.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_agent_rpc::RpcClient;
use quorate_agent_rpc::reports::Outbox;
use quorate_agent_rpc::wire::ReportRequest;
use quorate_domain::state::generation::Generation;
use quorate_domain::state::observation::MemberReport;
use quorate_node::rpc::agent_client::GrpcTransport;
use quorate_types::lock::MutexExt;
use quorate_types::{BootTime, ClusterName, MemberName, NodeName};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use super::member::{cluster_name, member_name};
use super::world::World;
use super::{heartbeat, registration, reports, state_poll};

/// Interval and timeout of attempts to reach controllers that did not answer.
const UNREACHABLE_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// A member on a node, with its cluster index `n` and member index `m`.
pub struct HostedMember {
    pub n: usize,
    pub m: usize,
    pub cluster: ClusterName,
    pub name: MemberName,
}

/// One run of a node's agent.
pub struct SimulatedNode {
    pub world: Arc<World>,
    pub index: usize,
    pub name: NodeName,
    pub run: u64,
    pub members: Vec<HostedMember>,
    pub client: RpcClient<GrpcTransport>,
    /// Whether a poll has shown that the control plane supports heartbeats.
    pub has_heartbeat: watch::Sender<bool>,
    /// The leader's Raft term as of the last heartbeat; 0 if unknown.
    pub term: watch::Sender<u64>,
    /// The last time at which the leader may not have had the node's long poll.
    pub poll_doubted_at: watch::Sender<BootTime>,
    /// The time of the last answered heartbeat that confirmed all reports.
    pub confirmed_at: Mutex<BootTime>,
    /// Wakes the reporter when a new leader needs all reports.
    pub new_leader: Notify,
    pub wake_renewer: Notify,
    pub wake_registrar: Notify,
    outbox: Mutex<Outbox>,
}

impl SimulatedNode {
    pub fn new(world: Arc<World>, index: usize, run: u64) -> Self {
        let hosted = |(n, m)| HostedMember { n, m, cluster: cluster_name(n), name: member_name(m) };
        Self {
            index,
            name: NodeName::new(format!("h{index:05}")).expect("a valid name"),
            run,
            members: world.layout.members_of(index).map(hosted).collect(),
            client: RpcClient::new(Arc::new(world.transport()), world.settings.controllers.clone()),
            has_heartbeat: watch::Sender::default(),
            term: watch::Sender::default(),
            poll_doubted_at: watch::Sender::default(),
            confirmed_at: Mutex::default(),
            new_leader: Notify::new(),
            wake_renewer: Notify::new(),
            wake_registrar: Notify::new(),
            outbox: Mutex::new(Outbox::new(run)),
            world,
        }
    }

    /// Runs the agent after `delay`, until its task is aborted.
    pub async fn run(self: Arc<Self>, delay: Duration) {
        sleep(delay).await;
        let once_supported = async {
            drop(self.has_heartbeat.subscribe().wait_for(|supported| *supported).await);
            self.client.set_heartbeat(true);
            tokio::join!(heartbeat::run(&self), reports::run(&self));
        };
        tokio::join!(
            once_supported,
            state_poll::run(&self),
            registration::run(&self),
            self.retry_unreachable()
        );
    }

    pub fn outbox(&self) -> MutexGuard<'_, Outbox> {
        self.outbox.lock_unpoisoned()
    }

    pub fn report_request(&self, hosted: &HostedMember, report: MemberReport) -> ReportRequest {
        ReportRequest {
            cluster: hosted.cluster.clone(),
            member: hosted.name.clone(),
            node: self.name.clone(),
            report,
            generation: Generation::FIRST,
        }
    }

    async fn retry_unreachable(&self) {
        loop {
            sleep(UNREACHABLE_RETRY_INTERVAL).await;
            self.client.retry_unreachable(UNREACHABLE_RETRY_INTERVAL).await;
        }
    }
}

/// Sleeps until `at`, or forever without one.
pub async fn sleep_until(at: Option<BootTime>) {
    match at {
        Some(at) => sleep(at.since(quorate_host::clock::boot_now())).await,
        None => std::future::pending().await,
    }
}
