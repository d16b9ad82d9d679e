//! Simulated nodes whose members have no PostgreSQL. Each has its own connections and sends the
//! controllers the same RPCs as a real agent, at the same rate.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quorate_agent_rpc::Client;
use quorate_agent_rpc::wire::{PollRequest, RegisterRequest, RenewRequest, Renewal, ReportRequest};
use quorate_bench::figures::Series;
use quorate_bench::since_ms;
use quorate_domain::ClusterState;
use quorate_domain::generation::Generation;
use quorate_domain::state::{ClusterSpec, Stage};
use quorate_net::{DialOptions, Identity};
use quorate_node::rpc::agent_client::GrpcTransport;
use quorate_types::{MemberName, NodeName};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::member::{Member, NAMES, cluster_name, member_name};

/// Intervals and timeouts of the real agent, with the default configuration.
const POLL_WAIT: Duration = Duration::from_millis(500);
const POLL_GRACE: Duration = Duration::from_millis(400);
const RENEW_EVERY: Duration = Duration::from_millis(500);
const LEASE: Duration = Duration::from_millis(2700);
const RENEW_MAX: Duration = Duration::from_millis(400);
const REPORT_EVERY: Duration = Duration::from_millis(500);
const REPORT_MAX: Duration = Duration::from_millis(500);
const REGISTER_MAX: Duration = Duration::from_secs(4);
const REGISTER_AGAIN: Duration = Duration::from_millis(300);
const CONNECT_MAX: Duration = Duration::from_millis(300);
const PAUSE: Duration = Duration::from_millis(50);

fn lock<T>(what: &Mutex<T>) -> MutexGuard<'_, T> {
    what.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Epoch history of one cluster, as its members learned it.
#[derive(Debug, Default)]
pub struct Told {
    /// Highest granted epoch.
    pub epoch: u64,
    /// Last closed epoch, and when the members learned of it.
    pub closed: Option<(u64, Instant)>,
    /// Last epoch that accepted writes, its primary, and when the members learned of it.
    pub active: Option<(u64, MemberName, Instant)>,
}

pub struct Cluster {
    /// Whether each member's processes are running.
    alive: [AtomicBool; NAMES.len()],
    told: Mutex<Told>,
}

impl Cluster {
    fn new() -> Self {
        Self { alive: NAMES.map(|_| AtomicBool::new(true)), told: Mutex::default() }
    }

    pub fn told(&self) -> MutexGuard<'_, Told> {
        lock(&self.told)
    }

    /// Simulates killing or restarting all processes of a member.
    pub fn set_alive(&self, member: &MemberName, alive: bool) {
        let m = NAMES.iter().position(|name| *name == member.as_str()).expect("a member");
        self.alive[m].store(alive, Ordering::Relaxed);
    }

    fn lives(&self, m: usize) -> bool {
        self.alive[m].load(Ordering::Relaxed)
    }

    fn hear(&self, state: &ClusterState) {
        let now = Instant::now();
        let told = &mut *self.told();
        told.epoch = told.epoch.max(state.epoch.0);
        let Some(tenure) = state.tenure.as_ref().filter(|t| t.epoch.0 == told.epoch) else {
            return;
        };
        // The next grant may arrive together with the close of the previous epoch.
        let over = told.epoch - u64::from(tenure.closed.is_none());
        if told.closed.is_none_or(|(epoch, _)| epoch < over) {
            told.closed = Some((over, now));
        }
        if tenure.closed.is_some() {
            return;
        }
        if matches!(tenure.stage, Stage::Active { .. })
            && told.active.as_ref().is_none_or(|(epoch, ..)| *epoch < told.epoch)
        {
            told.active = Some((told.epoch, tenure.member.clone(), now));
        }
    }
}

/// All simulated clusters, and their lease renewal statistics.
pub struct World {
    pub clusters: Vec<Cluster>,
    /// Latencies of acknowledged renewals, in milliseconds.
    renewals: Mutex<Series>,
    /// Number of renewals that were not acknowledged.
    lost: Mutex<usize>,
    /// Number of times that a real primary would have been fenced because an acknowledgment came
    /// too late.
    pub expired: AtomicUsize,
}

/// A member on a node, with its cluster index `n` and member index `m`.
struct Place {
    n: usize,
    m: usize,
    member: Mutex<Member>,
    news: Notify,
}

struct Node {
    name: NodeName,
    world: Arc<World>,
    places: Vec<Place>,
    client: Client<GrpcTransport>,
    generation: Mutex<Generation>,
    claims: Notify,
}

impl World {
    /// Starts `clusters` clusters on nodes with `together` members each, all from different
    /// clusters. The nodes start one after another within `ramp`, and stop with the runtime.
    pub fn start(
        clusters: usize,
        together: usize,
        ramp: Duration,
        controllers: &[String],
        identity: &Identity,
    ) -> Arc<World> {
        let world = Arc::new(World {
            clusters: (0..clusters).map(|_| Cluster::new()).collect(),
            renewals: Mutex::default(),
            lost: Mutex::default(),
            expired: AtomicUsize::default(),
        });
        let numbers: Vec<usize> = (0..clusters).collect();
        for (i, some) in numbers.chunks(together).enumerate() {
            for (m, name) in NAMES.iter().enumerate() {
                let place = |n: &usize| Place {
                    n: *n,
                    m,
                    member: Mutex::new(Member::new(*n, m)),
                    news: Notify::new(),
                };
                let transport = GrpcTransport::new(
                    identity.clone(),
                    DialOptions { connect_timeout: CONNECT_MAX, ..DialOptions::default() },
                );
                let node = Arc::new(Node {
                    name: NodeName::new(format!("h{i:05}-{name}")).expect("a name"),
                    world: world.clone(),
                    places: some.iter().map(place).collect(),
                    client: Client::new(Arc::new(transport), controllers.to_vec()),
                    generation: Mutex::default(),
                    claims: Notify::new(),
                });
                let later = ramp.mul_f64(some[0] as f64 / clusters as f64);
                tokio::spawn(async move {
                    sleep(later).await;
                    for place in 0..node.places.len() {
                        tokio::spawn(node.clone().report(place));
                    }
                    tokio::spawn(node.clone().poll());
                    node.renew().await;
                });
            }
        }
        world
    }

    /// Returns the number of clusters whose primary accepts writes.
    pub fn active(&self) -> usize {
        let is_active = |cluster: &&Cluster| {
            let told = cluster.told();
            told.active.as_ref().is_some_and(|(epoch, ..)| *epoch == told.epoch)
        };
        self.clusters.iter().filter(is_active).count()
    }

    /// Returns the sum of all clusters' epochs.
    pub fn epochs(&self) -> u64 {
        self.clusters.iter().map(|cluster| cluster.told().epoch).sum()
    }

    /// Returns the renewal latencies and the number of unacknowledged renewals since the last call.
    pub fn take_renewals(&self) -> (Series, usize) {
        (std::mem::take(&mut *lock(&self.renewals)), std::mem::take(&mut *lock(&self.lost)))
    }
}

impl Node {
    fn lives(&self, place: &Place) -> bool {
        self.world.clusters[place.n].lives(place.m)
    }

    /// Registers the member, then reports its status periodically and immediately after a change.
    async fn report(self: Arc<Self>, place: usize) {
        let place = &self.places[place];
        let (cluster, name) = (cluster_name(place.n), member_name(place.m));
        let request = RegisterRequest {
            cluster: cluster.clone(),
            spec: ClusterSpec::of((0..NAMES.len()).map(member_name).collect()),
            member: name.clone(),
            node: self.name.clone(),
            address: format!("127.0.0.{}:5432", place.m + 1),
            agent_address: None,
            priority: 0,
            tags: Default::default(),
            system_id: None,
            adopt: false,
            generation: Generation::default(),
        };
        while self.client.register(&request, REGISTER_MAX).await.is_err() {
            sleep(REGISTER_AGAIN).await;
        }
        loop {
            if !self.lives(place) {
                sleep(PAUSE).await;
                continue;
            }
            let cluster_now = &self.world.clusters[place.n];
            let others = (0..NAMES.len()).filter(|m| *m != place.m && cluster_now.lives(*m));
            let report = lock(&place.member).report(others.map(member_name));
            let request = ReportRequest {
                cluster: cluster.clone(),
                member: name.clone(),
                node: self.name.clone(),
                report,
                generation: *lock(&self.generation),
            };
            let pause = match self.client.report(&request, REPORT_MAX).await {
                Ok(_) => self.client.crowd().again(REPORT_EVERY),
                Err(_) => self.client.crowd_in_vain().again(PAUSE),
            };
            drop(tokio::time::timeout(pause, place.news.notified()).await);
        }
    }

    /// Polls the committed cluster state and applies it to the members.
    async fn poll(self: Arc<Self>) {
        let (mut known_index, mut known_access) = (0, 0);
        loop {
            let living = self.places.iter().filter(|place| self.lives(place));
            let clusters: Vec<_> = living.map(|place| cluster_name(place.n)).collect();
            if clusters.is_empty() {
                known_index = 0;
                sleep(PAUSE).await;
                continue;
            }
            let generation = *lock(&self.generation);
            let wait = self.client.crowd().poll_wait(POLL_WAIT);
            let wait_ms = wait.as_millis() as u64;
            let request = PollRequest { clusters, known_index, known_access, wait_ms, generation };
            let Ok(reply) = self.client.poll(&request, wait + POLL_GRACE).await else {
                sleep(self.client.crowd_in_vain().again(PAUSE)).await;
                continue;
            };
            self.client.learn(reply.controllers, (reply.generation, reply.index));
            *lock(&self.generation) = reply.generation;
            if reply.index < known_index {
                continue;
            }
            known_index = reply.index;
            known_access = reply.access.map_or(known_access, |access| access.revision);
            for place in &self.places {
                let Some(state) = reply.clusters.get(&cluster_name(place.n)) else { continue };
                self.world.clusters[place.n].hear(state);
                lock(&place.member).obey(state);
                place.news.notify_one();
            }
            self.claims.notify_one();
        }
    }

    /// Renews the leases of all members of the node in one call.
    async fn renew(self: Arc<Self>) {
        let mut held = Vec::new();
        let (mut due, mut renewed) = (Instant::now(), None::<Instant>);
        loop {
            let living = self.places.iter().filter(|place| self.lives(place));
            let claims: Vec<_> = living.filter_map(|place| lock(&place.member).claim()).collect();
            let fresh = claims.iter().any(|claim| !held.contains(claim));
            held.clone_from(&claims);
            renewed = renewed.filter(|_| !claims.is_empty());
            let now = Instant::now();
            if claims.is_empty() || (now < due && !fresh) {
                let wait = if claims.is_empty() { Duration::from_secs(1) } else { due - now };
                drop(tokio::time::timeout(wait, self.claims.notified()).await);
                continue;
            }
            let generation = *lock(&self.generation);
            let request =
                RenewRequest { node: self.name.clone(), claims: claims.clone(), generation };
            let Ok(reply) = self.client.renew(&request, RENEW_MAX).await else {
                *lock(&self.world.lost) += 1;
                sleep(self.client.crowd_in_vain().renew_again(PAUSE)).await;
                continue;
            };
            lock(&self.world.renewals).0.push(since_ms(now));
            if renewed.replace(now).is_some_and(|sent| sent.elapsed() > LEASE) {
                self.world.expired.fetch_add(claims.len(), Ordering::Relaxed);
            }
            for (claim, renewal) in claims.iter().zip(reply.renewals) {
                let place = self.places.iter().find(|p| lock(&p.member).cluster == claim.cluster);
                let Some(place) = place.filter(|_| renewal == Renewal::Acknowledged) else {
                    continue;
                };
                if lock(&place.member).leased(claim.epoch) {
                    place.news.notify_one();
                }
            }
            due = now + RENEW_EVERY;
        }
    }
}
