//! Tests of in-process Raft groups: elections, partitions, restarts and wiped stores.
//!
//! The nodes are the production code. The network is an in-memory map whose links can be cut.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::future::pending;
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::command::Change;
use quorate_domain::state::nodes::MembershipStep;
use quorate_domain::{Command, CommandReply};
use quorate_host::boot_runtime::BootRuntime;
use quorate_host::clock::BootClock;
use quorate_net::{DialOptions, NodeIdentity};
use quorate_node::rpc::raft::{self, GrpcTransport};
use quorate_raft::storage::kv::{Error, KvEngine};
use quorate_raft::storage::kv_mem::KvMem;
use quorate_raft::{
    AsyncRuntime, BarrierError, FatalReason, FormationError, MembershipError,
    MembershipPrecondition, Method, Options, Peer, ProposeError, RaftHandle, RaftService,
    StartError, StartingNode, TransferError, Transport, TransportError,
};
use quorate_store::kv_rocks::KvRocks;
use quorate_types::{ClusterName, MemberName, WallMillis};
use tonic::service::Routes;

pub(crate) type Rt = BootRuntime;

/// Generous timeout that only bounds a hanging test.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(40);
pub(crate) const SHORT_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) fn run(future: impl Future<Output = ()> + Send) {
    Rt::new(2).block_on(async { Rt::timeout(3 * WAIT_TIMEOUT, future).await.unwrap() });
}

pub(crate) async fn until(what: &str, mut holds: impl FnMut() -> bool + Send) {
    let wait = async {
        while !holds() {
            Rt::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(Rt::timeout(WAIT_TIMEOUT, wait).await.is_ok(), "timed out waiting for: {what}");
}

#[derive(Default)]
pub(crate) struct MemoryNetwork {
    services: Mutex<BTreeMap<String, RaftService<Rt>>>,
    cut: Mutex<BTreeSet<(u64, String)>>,
    /// Number of calls by caller and method, including dropped calls.
    calls: Mutex<BTreeMap<(u64, Method), u64>>,
    dropped: Mutex<Option<Method>>,
    reply_delay: Mutex<Duration>,
}

impl MemoryNetwork {
    fn cut(&self, from: u64, to: &str) -> bool {
        self.cut.lock().unwrap().contains(&(from, to.to_owned()))
    }

    pub(crate) fn isolate(&self, node: u64, all: impl IntoIterator<Item = u64>) {
        let mut cut = self.cut.lock().unwrap();
        for other in all {
            cut.insert((node, address(other)));
            cut.insert((other, address(node)));
        }
    }

    pub(crate) fn calls(&self, from: u64, method: Method) -> u64 {
        self.calls.lock().unwrap().get(&(from, method)).copied().unwrap_or_default()
    }

    /// Drops all calls of this method on every link.
    pub(crate) fn drop_method(&self, method: Option<Method>) {
        *self.dropped.lock().unwrap() = method;
    }

    pub(crate) fn delay_replies(&self, delay: Duration) {
        *self.reply_delay.lock().unwrap() = delay;
    }

    pub(crate) fn heal(&self) {
        self.cut.lock().unwrap().clear();
    }
}

fn address(node: u64) -> String {
    format!("n{node}:1")
}

pub(crate) struct MemoryTransport {
    net: Arc<MemoryNetwork>,
    from: u64,
}

impl Transport for MemoryTransport {
    async fn call(
        &self,
        target: &Peer,
        method: Method,
        payload: Vec<u8>,
        deadline: Duration,
    ) -> Result<Vec<u8>, TransportError> {
        *self.net.calls.lock().unwrap().entry((self.from, method)).or_default() += 1;
        let gone = || TransportError::Unreachable("nobody listens".to_owned());
        let dropped = *self.net.dropped.lock().unwrap() == Some(method);
        if dropped || self.net.cut(self.from, &target.address) {
            Rt::sleep(deadline).await;
            return Err(TransportError::Timeout);
        }
        let service = self.net.services.lock().unwrap().get(&target.address).cloned();
        let service = service.ok_or_else(gone)?;
        // The peer keeps processing even if the caller cancels.
        let served = Rt::spawn(async move { service.handle(method, &payload).await });
        let reply = served.await.map_err(|_| gone())?;
        let to: u64 = target.address[1..].split(':').next().unwrap().parse().unwrap();
        if self.net.cut(to, &address(self.from)) {
            Rt::sleep(deadline).await;
            return Err(TransportError::Timeout);
        }
        let delay = *self.net.reply_delay.lock().unwrap();
        if !delay.is_zero() {
            Rt::sleep(delay).await;
        }
        Ok(reply)
    }
}

pub(crate) fn members(count: u64) -> BTreeMap<u64, Peer> {
    let peer = |id| Peer { name: format!("node-{id}"), address: address(id) };
    (1..=count).map(|id| (id, peer(id))).collect()
}

/// Lengthens the election timeouts, so that a busy machine alone does not depose a healthy leader.
pub(crate) fn stable_leader(options: Options) -> Options {
    Options {
        election_min: Duration::from_secs(2),
        election_max: Duration::from_secs(3),
        ..options
    }
}

pub(crate) struct Group {
    pub(crate) net: Arc<MemoryNetwork>,
    pub(crate) stores: BTreeMap<u64, KvMem>,
    pub(crate) nodes: BTreeMap<u64, RaftHandle<Rt>>,
    pub(crate) options: fn(Options) -> Options,
    command: fn() -> Command,
}

impl Group {
    pub(crate) fn new(count: u64) -> Self {
        let stores = (1..=count).map(|id| (id, KvMem::new())).collect();
        Self { net: Arc::default(), stores, nodes: BTreeMap::new(), options: |o| o, command: add }
    }

    async fn open(&self, id: u64) -> StartingNode<Rt, MemoryTransport> {
        self.open_among(id, members(self.stores.len() as u64)).await
    }

    pub(crate) async fn open_among(
        &self,
        id: u64,
        members: BTreeMap<u64, Peer>,
    ) -> StartingNode<Rt, MemoryTransport> {
        self.try_open(id, members).await.unwrap()
    }

    pub(crate) async fn try_open(
        &self,
        id: u64,
        members: BTreeMap<u64, Peer>,
    ) -> Result<StartingNode<Rt, MemoryTransport>, StartError> {
        let options = Options::new(id, members, "cp");
        let engine: Arc<dyn KvEngine> = Arc::new(self.stores[&id].clone());
        let link = MemoryTransport { net: self.net.clone(), from: id };
        let clock = Arc::new(BootClock);
        let starting =
            quorate_raft::open::<Rt, _>((self.options)(options), engine, link, clock).await;
        let starting = starting?;
        self.net.services.lock().unwrap().insert(address(id), starting.service());
        Ok(starting)
    }

    pub(crate) async fn start(&mut self, ids: &[u64]) {
        let mut tasks = Vec::new();
        for id in ids {
            let starting = self.open(*id).await;
            tasks.push((*id, Rt::spawn(starting.start())));
        }
        for (id, task) in tasks {
            self.nodes.insert(id, task.await.unwrap().unwrap());
        }
    }

    pub(crate) async fn stop(&mut self, id: u64) {
        self.net.services.lock().unwrap().remove(&address(id));
        self.nodes.remove(&id).unwrap().shutdown().await;
    }

    /// Waits for an established leader among `ids`.
    pub(crate) async fn leader(&self, ids: &[u64]) -> u64 {
        let mut found = None;
        until("a leader is elected", || {
            found = ids.iter().copied().find(|id| {
                let role = self.nodes[id].role().get();
                role.established
            });
            found.is_some()
        })
        .await;
        found.unwrap()
    }

    /// Creates another cluster through the current leader and returns the new number of clusters.
    pub(crate) async fn add_cluster(&self, ids: &[u64]) -> usize {
        self.create(ids, (self.command)()).await
    }

    /// Commits a command that creates a cluster, and returns the number of clusters.
    async fn create(&self, ids: &[u64], command: Command) -> usize {
        loop {
            let node = &self.nodes[&self.leader(ids).await];
            match node.propose(command.clone(), SHORT_TIMEOUT).await {
                Ok(CommandReply::Applied { .. } | CommandReply::Nothing) => {
                    return cluster_count(node);
                }
                Ok(reply) => panic!("{reply:?}"),
                // Retrying is safe: the command is a no-op if it was applied after all.
                Err(e) if matches!(e, ProposeError::NotLeader { .. }) || e.is_unknown() => {
                    Rt::sleep(Duration::from_millis(20)).await
                }
                Err(e) => panic!("{e}"),
            }
        }
    }

    pub(crate) async fn wait_for_count(&self, value: usize) {
        for (id, node) in &self.nodes {
            until(&format!("node {id} has {value}"), || cluster_count(node) == value).await;
        }
    }
}

/// Performs one membership step once the group is ready for it, and returns the anchor that it was
/// bound to.
async fn membership_step(
    leader: &RaftHandle<Rt>,
    step: MembershipStep,
    peer: Peer,
) -> MembershipPrecondition {
    let mut bound = None;
    until("the group is ready for a membership change", || {
        bound = leader.group().filter(|(group, _)| match step {
            MembershipStep::Promote(id) => group.committed && group.caught_up.contains(&id),
            _ => group.committed,
        });
        bound.is_some()
    })
    .await;
    let (_, anchor) = bound.unwrap();
    leader.change_nodes(step, peer, anchor, WAIT_TIMEOUT).await.unwrap();
    until("the membership change is published", || {
        let moved = |(group, now): (quorate_domain::state::nodes::RaftGroupView, _)| {
            group.committed && group.configs.len() == 1 && now != anchor
        };
        leader.group().is_some_and(moved)
    })
    .await;
    anchor
}

/// Adds a running node as a learner and then promotes it to voter.
pub(crate) async fn add_voter(leader: &RaftHandle<Rt>, id: u64, peer: Peer) {
    membership_step(leader, MembershipStep::AddLearner(id), peer).await;
    membership_step(leader, MembershipStep::Promote(id), Peer::default()).await;
}

/// Returns a command that creates a uniquely named cluster, which increments [`cluster_count`].
pub(crate) fn add() -> Command {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let spec = ClusterSpec::new(vec![MemberName::new("m1").unwrap()]);
    let name = format!("c{}", NEXT.fetch_add(1, Ordering::Relaxed));
    let cluster = ClusterName::new(name).unwrap();
    Command { cluster, at: WallMillis(1), change: Change::CreateCluster { spec } }
}

pub(crate) fn cluster_count(node: &RaftHandle<Rt>) -> usize {
    node.applied().get().state.clusters.len()
}

#[test]
fn a_group_elects_applies_and_survives_restarts() {
    run(async {
        let mut group = Group::new(3);
        group.options = stable_leader;
        group.start(&[1, 2, 3]).await;
        for n in 1..=20 {
            assert_eq!(group.add_cluster(&[1, 2, 3]).await, n);
        }
        group.wait_for_count(20).await;
        let leader = group.leader(&[1, 2, 3]).await;
        let read = group.nodes[&leader].read_barrier(SHORT_TIMEOUT).await.unwrap();
        assert_eq!(read.state.clusters.len(), 20);
        let metrics = group.nodes[&leader].metrics();
        assert_eq!((metrics.state.as_str(), metrics.voters.len()), ("leader", 3));
        assert!(!metrics.disk_stalled);
        let follower = (1..=3).find(|id| *id != leader).unwrap();
        let refused = group.nodes[&follower].read_barrier(SHORT_TIMEOUT).await.unwrap_err();
        let BarrierError::NotLeader { leader: Some(hint) } = refused else { panic!("{refused}") };
        assert_eq!(hint.id, leader);
        let refused = group.nodes[&follower].propose(add(), SHORT_TIMEOUT).await.unwrap_err();
        let ProposeError::NotLeader { leader: Some(hint) } = refused else { panic!("{refused}") };
        assert_eq!(hint.id, leader);

        for id in 1..=3 {
            group.stop(id).await;
        }
        // Any leader will do from here on, and the default timeouts elect one sooner.
        group.options = |o| o;
        group.start(&[1, 2, 3]).await;
        assert_eq!(group.add_cluster(&[1, 2, 3]).await, 21);
        group.wait_for_count(21).await;
    });
}

#[test]
fn partitioned_leader_fails_the_read_barrier() {
    run(async {
        let mut group = Group::new(3);
        group.start(&[1, 2, 3]).await;
        group.add_cluster(&[1, 2, 3]).await;
        let old = group.leader(&[1, 2, 3]).await;
        let rest: Vec<u64> = (1..=3).filter(|id| *id != old).collect();
        group.net.isolate(old, rest.clone());
        let refused = group.nodes[&old].read_barrier(SHORT_TIMEOUT).await.unwrap_err();
        assert!(matches!(refused, BarrierError::NoQuorum | BarrierError::NotLeader { .. }));
        let refused = group.nodes[&old].propose(add(), Duration::from_millis(200)).await;
        assert!(refused.is_err());
        assert_eq!(group.add_cluster(&rest).await, 2);
        let refused = group.nodes[&old].read_barrier(SHORT_TIMEOUT).await;
        assert!(refused.is_err(), "a deposed leader must fail the read barrier");
        group.net.heal();
        until("the old leader follows", || !group.nodes[&old].role().get().is_leader).await;
        // The unanswered command may or may not have been committed, but all nodes agree.
        let value = group.add_cluster(&[1, 2, 3]).await;
        assert!(value == 3 || value == 4, "{value}");
        group.wait_for_count(value).await;
    });
}

#[test]
fn leader_that_can_send_but_not_receive_is_replaced() {
    run(async {
        let mut group = Group::new(3);
        group.start(&[1, 2, 3]).await;
        group.add_cluster(&[1, 2, 3]).await;
        let deaf = group.leader(&[1, 2, 3]).await;
        let rest: Vec<u64> = (1..=3).filter(|id| *id != deaf).collect();
        {
            let mut cut = group.net.cut.lock().unwrap();
            cut.extend(rest.iter().map(|id| (*id, address(deaf))));
        }
        // The leader's heartbeats keep reaching the followers. It also gets barrier requests and
        // keeps replicating one entry.
        let asking = group.nodes[&deaf].clone();
        drop(Rt::spawn(async move {
            let _ = asking.propose(add(), Duration::from_millis(100)).await;
            while asking.role().get().ended.is_none() {
                let _ = asking.read_barrier(SHORT_TIMEOUT).await;
                Rt::sleep(Duration::from_millis(100)).await;
            }
        }));
        group.leader(&rest).await;
        // The old leader's entry may be committed although it never received an acknowledgment.
        let value = group.add_cluster(&rest).await;
        assert!(value == 2 || value == 3, "{value}");
        group.net.heal();
        group.wait_for_count(value).await;
        until("the old leader steps down", || !group.nodes[&deaf].role().get().is_leader).await;
    });
}

#[test]
fn rejoining_follower_does_not_depose_a_healthy_leader() {
    run(async {
        let mut group = Group::new(3);
        group.options = stable_leader;
        group.start(&[1, 2, 3]).await;
        let leader = group.leader(&[1, 2, 3]).await;
        let follower = (1..=3).find(|id| *id != leader).unwrap();
        let before = group.nodes[&leader].role().get();
        let voted = group.net.calls(follower, Method::Vote);
        group.net.isolate(follower, (1..=3).filter(|id| *id != follower));
        // The isolated follower keeps sending pre-votes to both peers without success.
        let asked = group.net.calls(follower, Method::PreVote);
        let asks = || group.net.calls(follower, Method::PreVote) >= asked + 8;
        until("the follower requests pre-votes", asks).await;
        assert_eq!(
            group.net.calls(follower, Method::Vote),
            voted,
            "the follower requested a real vote"
        );
        assert_eq!(
            group.nodes[&follower].metrics().term,
            before.term,
            "the follower's term increased"
        );
        group.net.heal();
        let value = group.add_cluster(&[leader]).await;
        until("the follower catches up", || cluster_count(&group.nodes[&follower]) == value).await;
        let after = group.nodes[&leader].role().get();
        assert_eq!((after.term, after.since, after.is_leader), (before.term, before.since, true));
    });
}

#[test]
fn a_wiped_controller_is_refused_and_a_late_one_is_not() {
    run(async {
        let mut group = Group::new(3);
        // The third node only reports that it knows no group, and joins long after the others.
        let third = group.open(3).await;
        group.start(&[1, 2]).await;
        group.add_cluster(&[1, 2]).await;
        drop(third);
        group.start(&[3]).await;
        group.wait_for_count(1).await;

        group.stop(3).await;
        group.stores.insert(3, KvMem::new());
        let refused = group.open(3).await.start().await.err().unwrap();
        let StartError::Formation(FormationError::Wiped { node_id: 3, .. }) = &refused else {
            panic!("{refused}");
        };
        assert!(refused.to_string().contains("assigns a new ID"), "{refused}");
        // The other nodes continue.
        assert_eq!(group.add_cluster(&[1, 2]).await, 2);
    });
}

#[test]
fn two_of_three_form_a_group_in_any_order() {
    run(async {
        let mut group = Group::new(3);
        let _third = group.open(3).await;
        let first = group.open(1).await;
        let second = group.open(2).await;
        // The second node forms the group before the first has sent any request.
        group.nodes.insert(2, second.start().await.unwrap());
        until("node 2 requests votes", || group.net.calls(2, Method::Vote) > 0).await;
        group.nodes.insert(1, first.start().await.unwrap());
        assert_eq!(group.add_cluster(&[1, 2]).await, 1);
        group.wait_for_count(1).await;
    });
}

#[test]
fn a_lost_controller_is_replaced_under_a_new_id() {
    run(async {
        let mut group = Group::new(3);
        group.options = stable_leader;
        group.start(&[1, 2, 3]).await;
        group.add_cluster(&[1, 2, 3]).await;
        group.stop(3).await;
        let leader = group.leader(&[1, 2]).await;
        let other = 3 - leader;
        let handle = group.nodes[&leader].clone();
        assert!(group.nodes[&other].group().is_none(), "only the leader changes membership");
        let before =
            membership_step(&handle, MembershipStep::RemoveVoter(3), Peer::default()).await;
        let follower = &group.nodes[&other];
        let asked = follower.change_nodes(
            MembershipStep::RemoveVoter(leader),
            Peer::default(),
            before,
            SHORT_TIMEOUT,
        );
        assert!(matches!(asked.await, Err(MembershipError::NotLeader { .. })));
        let late = handle.change_nodes(
            MembershipStep::RemoveVoter(other),
            Peer::default(),
            before,
            SHORT_TIMEOUT,
        );
        assert_eq!(late.await, Err(MembershipError::InProgress), "the membership has changed");

        group.stores.insert(4, KvMem::new());
        let mut among = members(4);
        among.remove(&3);
        let peer = among[&4].clone();
        let starting = group.open_among(4, among).await;
        group.nodes.insert(4, starting.start().await.unwrap());
        add_voter(&handle, 4, peer).await;
        let voters = handle.metrics().voters.into_keys().collect::<Vec<_>>();
        assert_eq!(voters, [1, 2, 4]);
        group.wait_for_count(1).await;
        // The new node counts for the quorum: the remaining two continue without the old leader.
        group.stop(leader).await;
        assert_eq!(group.add_cluster(&[other, 4]).await, 2);
        group.wait_for_count(2).await;
    });
}

#[test]
fn empty_node_waits_for_unreachable_peers() {
    run(async {
        let mut group = Group::new(3);
        let third = group.open(3).await;
        group.start(&[1, 2]).await;
        group.add_cluster(&[1, 2]).await;
        drop(third);
        // Node 2 might be the only node that ever counted a vote of node 3.
        group.stop(2).await;
        let starting = group.open(3).await;
        let started = Rt::spawn(starting.start());
        // Neither one nor two empty nodes form a group, because the third may know an existing one.
        let alone = Group::new(3);
        let starting = alone.open(1).await;
        assert!(Rt::timeout(SHORT_TIMEOUT, starting.start()).await.is_err());
        let (first, second) = (alone.open(1).await, alone.open(2).await);
        let second = Rt::spawn(second.start());
        assert!(Rt::timeout(SHORT_TIMEOUT, first.start()).await.is_err());
        drop(second);

        // Node 3 of the first group has had all this time to start.
        let started = Rt::timeout(Duration::from_millis(100), started).await;
        assert!(started.is_err(), "the empty node must wait for node 2");
    });
}

#[test]
fn leadership_moves_on_request() {
    run(async {
        let mut group = Group::new(3);
        group.options = stable_leader;
        group.start(&[1, 2, 3]).await;
        let mut value = group.add_cluster(&[1, 2, 3]).await;
        for _ in 0..3 {
            let leader = group.leader(&[1, 2, 3]).await;
            let to = leader % 3 + 1;
            let handle = &group.nodes[&leader];
            assert_eq!(
                handle.transfer_leadership(leader, SHORT_TIMEOUT).await,
                Err(TransferError::BadTarget(leader))
            );
            handle.transfer_leadership(to, WAIT_TIMEOUT).await.unwrap();
            assert_eq!(group.leader(&[to]).await, to);
            value += 1;
            assert_eq!(group.add_cluster(&[1, 2, 3]).await, value);
        }
    });
}

#[test]
fn a_follower_far_behind_gets_a_snapshot() {
    run(async {
        let mut group = Group::new(3);
        group.options = |o| Options { snapshot_entries: 50, keep_entries: 10, ..o };
        // Large enough that a snapshot needs several messages.
        group.command = || {
            let mut command = add();
            if let Change::CreateCluster { spec } = &mut command.change {
                spec.hba.push("x".repeat(10_000));
            }
            command
        };
        group.start(&[1, 2, 3]).await;
        group.add_cluster(&[1, 2, 3]).await;
        group.stop(3).await;
        for n in 2..300 {
            assert_eq!(group.add_cluster(&[1, 2]).await, n);
        }
        // A snapshot of a large state waits for up to six entries per cluster on these nodes.
        let repeated = add();
        for _ in 0..1700 {
            assert_eq!(group.create(&[1, 2], repeated.clone()).await, 300);
        }
        until("the Raft log is purged", || {
            group.nodes.values().all(|node| node.metrics().purged > Some(100))
        })
        .await;
        let net = group.net.clone();
        let sent = || (1..=2).map(|id| net.calls(id, Method::Snapshot)).sum::<u64>();
        let before = sent();
        group.start(&[3]).await;
        group.wait_for_count(300).await;
        assert!(sent() >= before + 3);
        // After a restart, each node recovers from its own snapshot.
        for id in 1..=3 {
            group.stop(id).await;
        }
        group.start(&[1, 2, 3]).await;
        assert_eq!(group.add_cluster(&[1, 2, 3]).await, 301);
        group.wait_for_count(301).await;
    });
}

/// Returns a store that completes writes immediately, and a flag that stalls it.
fn stallable_store() -> (KvMem, Arc<AtomicBool>) {
    let stalled = Arc::new(AtomicBool::new(false));
    let own: Arc<OnceLock<KvMem>> = Arc::default();
    let (hook_own, hook_stalled) = (own.clone(), stalled.clone());
    let store = KvMem::queued(move || {
        while !hook_stalled.load(Ordering::SeqCst) && hook_own.get().is_some_and(KvMem::step) {}
    });
    assert!(own.set(store.clone()).is_ok());
    (store, stalled)
}

/// Returns a group of three with stallable stores, and the stall flag of each.
fn stallable_group() -> (Group, BTreeMap<u64, Arc<AtomicBool>>) {
    let mut group = Group::new(3);
    let stall_flags = (1..=3).map(|id| {
        let (store, stalled) = stallable_store();
        group.stores.insert(id, store);
        (id, stalled)
    });
    let stall_flags = stall_flags.collect();
    (group, stall_flags)
}

#[test]
fn leader_with_a_stalled_disk_steps_down() {
    run(async {
        let (mut group, stall_flags) = stallable_group();
        group.start(&[1, 2, 3]).await;
        group.add_cluster(&[1, 2, 3]).await;
        let old = group.leader(&[1, 2, 3]).await;
        let rest: Vec<u64> = (1..=3).filter(|id| *id != old).collect();
        stall_flags[&old].store(true, Ordering::SeqCst);
        // The followers commit this entry without the leader's disk.
        let _ = group.nodes[&old].propose(add(), SHORT_TIMEOUT).await;
        until("the disk stall is detected", || group.nodes[&old].metrics().disk_stalled).await;
        let refused = group.nodes[&old].read_barrier(SHORT_TIMEOUT).await.unwrap_err();
        assert_eq!(refused, BarrierError::DiskStalled);
        group.leader(&rest).await;
        let value = group.add_cluster(&rest).await;
        assert_eq!(value, 3);
        stall_flags[&old].store(false, Ordering::SeqCst);
        while group.stores[&old].step() {}
        group.wait_for_count(value).await;
        until("the disk stall is over", || !group.nodes[&old].metrics().disk_stalled).await;
    });
}

/// Writes that can wait are not sent to an unresponsive disk, so no append reveals the failure.
#[test]
fn idle_leader_with_a_stalled_disk_steps_down_if_others_can_write() {
    run(async {
        let (mut group, stall_flags) = stallable_group();
        group.start(&[1, 2, 3]).await;
        let value = group.add_cluster(&[1, 2, 3]).await;
        group.wait_for_count(value).await;
        let old = group.leader(&[1, 2, 3]).await;
        let rest: Vec<u64> = (1..=3).filter(|id| *id != old).collect();
        let node = group.nodes[&old].clone();

        // All disks stall. The leader stays, because lease renewals need no disk and no other node
        // could be elected.
        stall_flags.values().for_each(|stalled| stalled.store(true, Ordering::SeqCst));
        assert!(!node.probe_disk(Duration::from_millis(20)).await);
        let asked = || group.net.calls(old, Method::Hello);
        let before = asked();
        until("the leader has queried its peers twice", || asked() >= before + 4).await;
        node.read_barrier(SHORT_TIMEOUT).await.expect("the node is still the leader");

        for id in &rest {
            stall_flags[id].store(false, Ordering::SeqCst);
            while group.stores[id].step() {}
        }
        group.leader(&rest).await;
        let value = group.add_cluster(&rest).await;
        stall_flags[&old].store(false, Ordering::SeqCst);
        while group.stores[&old].step() {}
        group.wait_for_count(value).await;
    });
}

/// Saving the vote for a new leader blocks the Raft core task on the disk, so it processes no
/// messages meanwhile.
#[test]
fn long_disk_stall_fails_the_store_until_reopened() {
    run(async {
        let mut group = Group::new(3);
        let (store, stalled) = stallable_store();
        group.stores.insert(3, store);
        group.start(&[1, 2, 3]).await;
        group.add_cluster(&[1, 2, 3]).await;
        while group.leader(&[1, 2, 3]).await == 3 {
            let _ = group.nodes[&3].transfer_leadership(1, SHORT_TIMEOUT).await;
        }
        stalled.store(true, Ordering::SeqCst);
        assert!(!group.nodes[&3].probe_disk(Duration::from_millis(20)).await);
        let leader = group.leader(&[1, 2]).await;
        group.nodes[&leader].transfer_leadership(3 - leader, WAIT_TIMEOUT).await.unwrap();
        group.add_cluster(&[1, 2]).await;
        // The node reports the failure itself, so that its supervisor can reopen the store.
        let reason = Rt::timeout(WAIT_TIMEOUT, group.nodes[&3].wait_for_fatal())
            .await
            .expect("the store fails");
        assert!(matches!(&reason, FatalReason::Store(e) if e.contains("vote")), "{reason}");
        stalled.store(false, Ordering::SeqCst);
        while group.stores[&3].step() {}
        group.stop(3).await;
        group.start(&[3]).await;
        assert!(group.nodes[&3].probe_disk(SHORT_TIMEOUT).await);
        let value = group.add_cluster(&[1, 2, 3]).await;
        group.wait_for_count(value).await;
    });
}

/// A transfer cannot be canceled: once it starts, the followers ignore the old leader.
#[test]
fn leadership_is_not_transferred_to_an_unreachable_controller() {
    run(async {
        let mut group = Group::new(3);
        group.options = stable_leader;
        group.start(&[1, 2, 3]).await;
        group.add_cluster(&[1, 2, 3]).await;
        let leader = group.leader(&[1, 2, 3]).await;
        let node = group.nodes[&leader].clone();
        let ids = || node.successors(100).into_iter().map(|(id, _)| id).collect::<BTreeSet<_>>();
        until("both followers are transfer candidates", || ids().len() == 2).await;
        let [cut, third] = [1, 2, 3].into_iter().filter(|id| *id != leader).collect::<Vec<_>>()[..]
        else {
            panic!("expected two followers")
        };
        // Both stay connected to the third node, which remains a follower.
        group.net.isolate(cut, [leader]);
        let contact_age = Duration::from_secs(1);
        until("the isolated follower times out", || {
            node.metrics().contacts.get(&cut) > Some(&contact_age)
        })
        .await;
        let before = node.role().get();
        let refused = node.transfer_leadership(cut, Duration::from_millis(300)).await;
        assert_eq!(refused, Err(TransferError::Behind(cut)));
        assert!(!ids().contains(&cut));
        until("only the third node is a transfer candidate", || ids() == BTreeSet::from([third]))
            .await;
        node.read_barrier(SHORT_TIMEOUT).await.expect("the node is still the leader");
        assert_eq!(node.role().get(), before);
        node.transfer_leadership(third, WAIT_TIMEOUT).await.unwrap();
    });
}

/// A client that is redirected to a dead leader would lose as much time as an election takes.
#[test]
fn dead_leader_is_not_advertised() {
    run(async {
        let mut group = Group::new(3);
        group.start(&[1, 2, 3]).await;
        let leader = group.leader(&[1, 2, 3]).await;
        let [other, last] =
            [1, 2, 3].into_iter().filter(|id| *id != leader).collect::<Vec<_>>()[..]
        else {
            panic!("expected two followers")
        };
        let node = group.nodes[&last].clone();
        until("the leader is advertised", || node.known_leader().is_some_and(|l| l.id == leader))
            .await;
        // No quorum is left for an election.
        group.stop(other).await;
        group.stop(leader).await;
        until("the leader is no longer advertised", || node.known_leader().is_none()).await;
        let refused = node.propose(add(), SHORT_TIMEOUT).await;
        assert_eq!(refused, Err(ProposeError::NotLeader { leader: None }));
    });
}

#[test]
fn a_failed_store_is_fatal() {
    run(async {
        let mut group = Group::new(3);
        group.start(&[1, 2, 3]).await;
        group.add_cluster(&[1, 2, 3]).await;
        let leader = group.leader(&[1, 2, 3]).await;
        group.stores[&leader].fail(Error::Io("no space left".to_owned()));
        let _ = group.nodes[&leader].propose(add(), SHORT_TIMEOUT).await;
        let reason =
            Rt::timeout(WAIT_TIMEOUT, group.nodes[&leader].wait_for_fatal()).await.unwrap();
        assert!(matches!(&reason, FatalReason::Store(e) if e.contains("no space")), "{reason}");
        assert!(!group.nodes[&leader].role().get().is_leader);
        let rest: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
        group.add_cluster(&rest).await;
    });
}

#[test]
fn clean_stop_is_distinguished_and_oversized_commands_are_refused() {
    run(async {
        let mut group = Group::new(1);
        group.start(&[1]).await;
        group.leader(&[1]).await;
        let node = group.nodes[&1].clone();
        let (member, why) = (MemberName::new("m1").unwrap(), "x".repeat(2 << 20));
        let long = Command { change: Change::AbandonBootstrap { member, why }, ..add() };
        let refused = node.propose(long, SHORT_TIMEOUT).await.unwrap_err();
        assert!(matches!(refused, ProposeError::TooLong { .. }));
        node.shutdown().await;
        assert_eq!(node.wait_for_fatal().await, FatalReason::Stopped);
        assert!(matches!(node.propose(add(), SHORT_TIMEOUT).await, Err(ProposeError::Fatal(_))));
        assert!(matches!(node.read_barrier(SHORT_TIMEOUT).await, Err(BarrierError::Fatal(_))));
    });
}

#[test]
fn group_works_over_grpc_on_rocksdb_and_refuses_untrusted_peers() {
    run(async {
        let identity = NodeIdentity::new("cp", "secret").unwrap();
        let mut listeners = Vec::new();
        let mut members = BTreeMap::new();
        for id in 1..=3 {
            let listener = quorate_net::bind("127.0.0.1:0").await.unwrap();
            let address = listener.address.to_string();
            members.insert(id, Peer { name: format!("node-{id}"), address });
            listeners.push((id, listener));
        }
        let (mut starting, mut dirs) = (Vec::new(), Vec::new());
        for (id, listener) in listeners {
            let options = stable_leader(Options::new(id, members.clone(), "cp"));
            let transport = GrpcTransport::new(identity.clone(), DialOptions::default());
            let dir = tempfile::TempDir::new().unwrap();
            let engine = Arc::new(KvRocks::open(dir.path()).unwrap());
            dirs.push(dir);
            let clock = Arc::new(BootClock);
            let node =
                quorate_raft::open::<Rt, _>(options, engine, transport, clock).await.unwrap();
            let services = Routes::new(raft::server(None, node.service()));
            drop(Rt::spawn(quorate_net::serve(listener, services, identity.clone(), pending())));
            starting.push(Rt::spawn(node.start()));
        }
        let mut nodes = BTreeMap::new();
        for (id, task) in (1..).zip(starting) {
            nodes.insert(id, task.await.unwrap().unwrap());
        }
        let group = Group { nodes, ..Group::new(0) };
        for n in 1..=10 {
            assert_eq!(group.add_cluster(&[1, 2, 3]).await, n);
        }
        group.wait_for_count(10).await;
        let leader = group.leader(&[1, 2, 3]).await;
        let read = group.nodes[&leader].read_barrier(SHORT_TIMEOUT).await.unwrap();
        assert_eq!(read.state.clusters.len(), 10);

        for (control_plane, token) in [("other", "secret"), ("cp", "wrong")] {
            let untrusted = NodeIdentity::new(control_plane, token).unwrap();
            let transport = GrpcTransport::new(untrusted, DialOptions::default());
            let reply =
                transport.call(&members[&1], Method::Hello, Vec::new(), SHORT_TIMEOUT).await;
            assert!(matches!(reply, Err(TransportError::Refused(_))), "{reply:?}");
        }
        let closed_peer = Peer { name: "x".to_owned(), address: "127.0.0.1:1".to_owned() };
        let transport = GrpcTransport::new(identity, DialOptions::default());
        let reply = transport.call(&closed_peer, Method::Hello, Vec::new(), SHORT_TIMEOUT).await;
        assert!(matches!(reply, Err(TransportError::Unreachable(_))), "{reply:?}");
    });
}
