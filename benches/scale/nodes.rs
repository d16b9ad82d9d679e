//! Simulated nodes whose members have no PostgreSQL. Each has its own connections and sends the
//! controllers the same RPCs as a real agent, at the same rate.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use quorate_agent_rpc::RpcClient;
use quorate_agent_rpc::wire::{PollRequest, RegisterRequest, RenewRequest, Renewal, ReportRequest};
use quorate_bench::since_ms;
use quorate_bench::stats::Series;
use quorate_domain::ClusterState;
use quorate_domain::state::generation::Generation;
use quorate_domain::state::{ClusterSpec, TenureStage};
use quorate_net::{DialOptions, NodeIdentity};
use quorate_node::rpc::agent_client::GrpcTransport;
use quorate_types::lock::MutexExt;
use quorate_types::{MemberName, NodeName};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::member::{NAMES, SimulatedMember, cluster_name, member_name};

/// Intervals and timeouts of the real agent, with the default configuration.
const POLL_WAIT: Duration = Duration::from_millis(500);
const POLL_GRACE: Duration = Duration::from_millis(400);
const RENEW_INTERVAL: Duration = Duration::from_millis(500);
const LEASE_TTL: Duration = Duration::from_millis(2700);
const RENEW_TIMEOUT: Duration = Duration::from_millis(400);
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);
const REGISTER_TIMEOUT: Duration = Duration::from_secs(4);
const REGISTER_BACKOFF: Duration = Duration::from_millis(300);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// Epoch history of one cluster, as its members learned it.
#[derive(Debug, Default)]
pub struct EpochProgress {
    /// Highest granted epoch.
    pub epoch: u64,
    /// Last closed epoch, and when the members learned of it.
    pub closed: Option<(u64, Instant)>,
    /// Last epoch that accepted writes, its primary, and when the members learned of it.
    pub active: Option<(u64, MemberName, Instant)>,
}

pub struct SimulatedCluster {
    /// Whether each member's processes are running.
    alive: [AtomicBool; NAMES.len()],
    progress: Mutex<EpochProgress>,
}

impl SimulatedCluster {
    fn new() -> Self {
        Self { alive: NAMES.map(|_| AtomicBool::new(true)), progress: Mutex::default() }
    }

    pub fn progress(&self) -> MutexGuard<'_, EpochProgress> {
        self.progress.lock_unpoisoned()
    }

    /// Simulates killing or restarting all processes of a member.
    pub fn set_alive(&self, member: &MemberName, alive: bool) {
        let m =
            NAMES.iter().position(|name| *name == member.as_str()).expect("a known member name");
        self.alive[m].store(alive, Ordering::Relaxed);
    }

    fn is_alive(&self, m: usize) -> bool {
        self.alive[m].load(Ordering::Relaxed)
    }

    fn observe(&self, state: &ClusterState) {
        let now = Instant::now();
        let progress = &mut *self.progress();
        progress.epoch = progress.epoch.max(state.epoch.0);
        let Some(tenure) = state.tenure.as_ref().filter(|t| t.epoch.0 == progress.epoch) else {
            return;
        };
        // The next grant may arrive together with the close of the previous epoch.
        let closed_epoch = progress.epoch - u64::from(tenure.closed.is_none());
        if progress.closed.is_none_or(|(epoch, _)| epoch < closed_epoch) {
            progress.closed = Some((closed_epoch, now));
        }
        if tenure.closed.is_some() {
            return;
        }
        if matches!(tenure.stage, TenureStage::Active { .. })
            && progress.active.as_ref().is_none_or(|(epoch, ..)| *epoch < progress.epoch)
        {
            progress.active = Some((progress.epoch, tenure.member.clone(), now));
        }
    }
}

/// All simulated clusters, and their lease renewal statistics.
pub struct Fleet {
    pub clusters: Vec<SimulatedCluster>,
    /// Latencies of acknowledged renewals, in milliseconds.
    renewals: Mutex<Series>,
    /// Number of renewals that were not acknowledged.
    failed_renewals: Mutex<usize>,
    /// Number of times that a real primary would have been fenced because an acknowledgment came
    /// too late.
    pub expired: AtomicUsize,
}

/// A member on a node, with its cluster index `n` and member index `m`.
struct HostedMember {
    n: usize,
    m: usize,
    member: Mutex<SimulatedMember>,
    changed: Notify,
}

struct SimulatedNode {
    name: NodeName,
    world: Arc<Fleet>,
    members: Vec<HostedMember>,
    client: RpcClient<GrpcTransport>,
    generation: Mutex<Generation>,
    claims: Notify,
}

impl Fleet {
    /// Starts `clusters` clusters on nodes with `members_per_node` members each, all from different
    /// clusters. The nodes start one after another within `ramp`, and stop with the runtime.
    pub fn start(
        clusters: usize,
        members_per_node: usize,
        ramp: Duration,
        controllers: &[String],
        identity: &NodeIdentity,
    ) -> Arc<Fleet> {
        let fleet = Arc::new(Fleet {
            clusters: (0..clusters).map(|_| SimulatedCluster::new()).collect(),
            renewals: Mutex::default(),
            failed_renewals: Mutex::default(),
            expired: AtomicUsize::default(),
        });
        let numbers: Vec<usize> = (0..clusters).collect();
        for (i, cluster_indexes) in numbers.chunks(members_per_node).enumerate() {
            for (m, name) in NAMES.iter().enumerate() {
                let hosted = |n: &usize| HostedMember {
                    n: *n,
                    m,
                    member: Mutex::new(SimulatedMember::new(*n, m)),
                    changed: Notify::new(),
                };
                let transport = GrpcTransport::new(
                    identity.clone(),
                    DialOptions { connect_timeout: CONNECT_TIMEOUT, ..DialOptions::default() },
                );
                let node = Arc::new(SimulatedNode {
                    name: NodeName::new(format!("h{i:05}-{name}")).expect("a valid name"),
                    world: fleet.clone(),
                    members: cluster_indexes.iter().map(hosted).collect(),
                    client: RpcClient::new(Arc::new(transport), controllers.to_vec()),
                    generation: Mutex::default(),
                    claims: Notify::new(),
                });
                let delay = ramp.mul_f64(cluster_indexes[0] as f64 / clusters as f64);
                tokio::spawn(async move {
                    sleep(delay).await;
                    for hosted in 0..node.members.len() {
                        tokio::spawn(node.clone().report(hosted));
                    }
                    tokio::spawn(node.clone().poll());
                    node.renew().await;
                });
            }
        }
        fleet
    }

    /// Returns the number of clusters whose primary accepts writes.
    pub fn active(&self) -> usize {
        let is_active = |cluster: &&SimulatedCluster| {
            let progress = cluster.progress();
            progress.active.as_ref().is_some_and(|(epoch, ..)| *epoch == progress.epoch)
        };
        self.clusters.iter().filter(is_active).count()
    }

    /// Returns the sum of all clusters' epochs.
    pub fn epochs(&self) -> u64 {
        self.clusters.iter().map(|cluster| cluster.progress().epoch).sum()
    }

    /// Returns the renewal latencies and the number of unacknowledged renewals since the last call.
    pub fn take_renewals(&self) -> (Series, usize) {
        (
            std::mem::take(&mut *self.renewals.lock_unpoisoned()),
            std::mem::take(&mut *self.failed_renewals.lock_unpoisoned()),
        )
    }
}

impl SimulatedNode {
    fn is_alive(&self, hosted: &HostedMember) -> bool {
        self.world.clusters[hosted.n].is_alive(hosted.m)
    }

    /// Registers the member, then reports its status periodically and immediately after a change.
    async fn report(self: Arc<Self>, hosted: usize) {
        let hosted = &self.members[hosted];
        let (cluster, name) = (cluster_name(hosted.n), member_name(hosted.m));
        let request = RegisterRequest {
            cluster: cluster.clone(),
            spec: ClusterSpec::new((0..NAMES.len()).map(member_name).collect()),
            member: name.clone(),
            node: self.name.clone(),
            address: format!("127.0.0.{}:5432", hosted.m + 1),
            agent_address: None,
            priority: 0,
            tags: Default::default(),
            system_id: None,
            adopt: false,
            generation: Generation::default(),
        };
        while self.client.register(&request, REGISTER_TIMEOUT).await.is_err() {
            sleep(REGISTER_BACKOFF).await;
        }
        loop {
            if !self.is_alive(hosted) {
                sleep(RETRY_BACKOFF).await;
                continue;
            }
            let cluster_now = &self.world.clusters[hosted.n];
            let others = (0..NAMES.len()).filter(|m| *m != hosted.m && cluster_now.is_alive(*m));
            let report = hosted.member.lock_unpoisoned().report(others.map(member_name));
            let request = ReportRequest {
                cluster: cluster.clone(),
                member: name.clone(),
                node: self.name.clone(),
                report,
                generation: *self.generation.lock_unpoisoned(),
            };
            let delay = match self.client.report(&request, REPORT_TIMEOUT).await {
                Ok(_) => self.client.pacing().repeat_interval(REPORT_INTERVAL),
                Err(_) => self.client.retry_pacing().repeat_interval(RETRY_BACKOFF),
            };
            drop(tokio::time::timeout(delay, hosted.changed.notified()).await);
        }
    }

    /// Polls the committed cluster state and applies it to the members.
    async fn poll(self: Arc<Self>) {
        let (mut known_index, mut known_access) = (0, 0);
        loop {
            let living = self.members.iter().filter(|hosted| self.is_alive(hosted));
            let clusters: Vec<_> = living.map(|hosted| cluster_name(hosted.n)).collect();
            if clusters.is_empty() {
                known_index = 0;
                sleep(RETRY_BACKOFF).await;
                continue;
            }
            let generation = *self.generation.lock_unpoisoned();
            let wait = self.client.pacing().poll_wait(POLL_WAIT);
            let wait_ms = wait.as_millis() as u64;
            let request = PollRequest { clusters, known_index, known_access, wait_ms, generation };
            let Ok(reply) = self.client.poll(&request, wait + POLL_GRACE).await else {
                sleep(self.client.retry_pacing().repeat_interval(RETRY_BACKOFF)).await;
                continue;
            };
            self.client.update_controllers(reply.controllers, (reply.generation, reply.index));
            *self.generation.lock_unpoisoned() = reply.generation;
            if reply.index < known_index {
                continue;
            }
            known_index = reply.index;
            known_access = reply.access.map_or(known_access, |access| access.revision);
            for hosted in &self.members {
                let Some(state) = reply.clusters.get(&cluster_name(hosted.n)) else { continue };
                self.world.clusters[hosted.n].observe(state);
                hosted.member.lock_unpoisoned().apply_state(state);
                hosted.changed.notify_one();
            }
            self.claims.notify_one();
        }
    }

    /// Renews the leases of all members of the node in one call.
    async fn renew(self: Arc<Self>) {
        let mut held = Vec::new();
        let (mut due, mut renewed) = (Instant::now(), None::<Instant>);
        loop {
            let living = self.members.iter().filter(|hosted| self.is_alive(hosted));
            let claims: Vec<_> =
                living.filter_map(|hosted| hosted.member.lock_unpoisoned().claim()).collect();
            let fresh = claims.iter().any(|claim| !held.contains(claim));
            held.clone_from(&claims);
            renewed = renewed.filter(|_| !claims.is_empty());
            let now = Instant::now();
            if claims.is_empty() || (now < due && !fresh) {
                let wait = if claims.is_empty() { Duration::from_secs(1) } else { due - now };
                drop(tokio::time::timeout(wait, self.claims.notified()).await);
                continue;
            }
            let generation = *self.generation.lock_unpoisoned();
            let request = RenewRequest {
                node: self.name.clone(),
                claims: claims.clone(),
                generation,
                timing_changes: [].into(),
            };
            let Ok(reply) = self.client.renew(&request, RENEW_TIMEOUT).await else {
                *self.world.failed_renewals.lock_unpoisoned() += 1;
                sleep(self.client.retry_pacing().renew_backoff(RETRY_BACKOFF)).await;
                continue;
            };
            self.world.renewals.lock_unpoisoned().0.push(since_ms(now));
            if renewed.replace(now).is_some_and(|sent| sent.elapsed() > LEASE_TTL) {
                self.world.expired.fetch_add(claims.len(), Ordering::Relaxed);
            }
            for (claim, renewal) in claims.iter().zip(reply.renewals) {
                let hosted = self
                    .members
                    .iter()
                    .find(|p| p.member.lock_unpoisoned().cluster == claim.cluster);
                let Some(hosted) = hosted.filter(|_| renewal == Renewal::Acknowledged) else {
                    continue;
                };
                if hosted.member.lock_unpoisoned().on_lease_acknowledged(claim.epoch) {
                    hosted.changed.notify_one();
                }
            }
            due = now + RENEW_INTERVAL;
        }
    }
}
