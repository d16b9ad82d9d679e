//! A fake node with real state, the real `apply` and injectable failures, for tests of the API, its
//! client and `hactl` that need no PostgreSQL.

#![allow(clippy::disallowed_methods)] // tests run on tokio, over real sockets

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_api::*;
use quorate_domain::plan::Finding;
use quorate_domain::protocol::failsafe::FailsafeRule;
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::event::{Event, EventKind};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::observation::{
    DataDirState, Fencing, MemberCondition, MemberReport, Observations, PrimaryView,
    PromotionProgress, ReportSequence, StandbyProgress, StandbyView,
};
use quorate_domain::state::{ClusterPhase, ClusterSpec, ClusterState, Member, Tenure, TenureStage};
use quorate_domain::status::cluster_views::ObservationVersions;
use quorate_domain::status::view::{ClusterView, ControllerInfo, NodeView, RaftLeadership};
use quorate_domain::{Command, CommandReply, ControlState, RaftPosition, apply};
use quorate_net::NodeIdentity;
use quorate_types::{
    BootTime, ClusterName, Epoch, GuardId, Lsn, MemberName, NodeName, SystemId, WallMillis,
};
use tokio::sync::watch;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::service::Routes;

pub fn main_cluster() -> ClusterName {
    ClusterName::new("main").unwrap()
}

pub fn member(name: &str) -> MemberName {
    MemberName::new(name).unwrap()
}

const WALL: WallMillis = WallMillis(1_790_000_000_000);

/// How the fake node handles proposals.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ProposalMode {
    Apply,
    /// Applies the command but reports an unknown outcome.
    UnknownOutcome,
    Unavailable,
}

pub struct FakeNode {
    view: quorate_host::watch::Sender<Arc<NodeView>>,
    observations: quorate_host::watch::Sender<ObservationVersions>,
    pub proposals: Mutex<ProposalMode>,
    pub barriers: Mutex<u64>,
    /// The API that receives all forwarded calls, whatever their address.
    pub forward_target: Mutex<Option<Routes>>,
}

impl FakeNode {
    pub fn leader() -> Arc<FakeNode> {
        Self::new(
            "n1",
            RaftLeadership {
                is_leader: true,
                established: true,
                term: 7,
                ..RaftLeadership::default()
            },
        )
    }

    fn new(name: &str, leadership: RaftLeadership) -> Arc<FakeNode> {
        let view = NodeView { node: name.to_owned(), leadership, ..view() };
        Arc::new(FakeNode {
            view: quorate_host::watch::Sender::new(Arc::new(view)),
            observations: quorate_host::watch::Sender::default(),
            proposals: Mutex::new(ProposalMode::Apply),
            barriers: Mutex::new(0),
            forward_target: Mutex::new(None),
        })
    }

    pub fn follower_of(leader: Option<SocketAddr>) -> Arc<FakeNode> {
        let leader = leader.map(|a| ControllerInfo {
            id: 1,
            name: "n1".to_owned(),
            address: a.to_string(),
            ..ControllerInfo::default()
        });
        Self::new("n2", RaftLeadership { leader, term: 7, ..RaftLeadership::default() })
    }

    /// Modifies the node's view.
    pub fn update_view(&self, change: impl FnOnce(&mut NodeView)) {
        self.view.send_if_modified(|view| {
            change(Arc::make_mut(view));
            true
        });
    }

    /// Announces that the members' reports have changed or expired, as the planner would.
    pub fn announce_observations(&self) {
        self.observations.send_if_modified(|versions| {
            versions.insert(main_cluster(), Default::default());
            true
        });
    }

    /// Changes the state as a committed command would.
    pub fn update_cluster(&self, f: impl FnOnce(&mut ClusterState)) {
        self.update_view(|view| {
            view.index += 1;
            f(Arc::make_mut(&mut view.state).clusters.get_mut(&main_cluster()).unwrap());
        });
    }

    pub fn cluster(&self) -> ClusterState {
        (*self.view().state.clusters[&main_cluster()]).clone()
    }
}

#[tonic::async_trait]
impl NodeSource for FakeNode {
    fn watch_view(&self) -> quorate_host::watch::Receiver<Arc<NodeView>> {
        self.view.subscribe()
    }
    fn watch_observations(&self) -> quorate_host::watch::Receiver<ObservationVersions> {
        self.observations.subscribe()
    }

    async fn propose(&self, command: Command) -> Result<CommandReply, ProposeError> {
        let proposals = *self.proposals.lock().unwrap();
        if proposals == ProposalMode::Unavailable {
            return Err(ProposeError::Unavailable { why: "no quorum".to_owned() });
        }
        let mut reply = CommandReply::Nothing;
        self.update_view(|view| {
            view.index += 1;
            let position = RaftPosition { term: 7, index: view.index };
            reply = apply(Arc::make_mut(&mut view.state), position, &command);
        });
        if proposals == ProposalMode::UnknownOutcome {
            Err(ProposeError::Unknown)
        } else {
            Ok(reply)
        }
    }
    async fn read_barrier(&self) -> Result<(), ProposeError> {
        *self.barriers.lock().unwrap() += 1;
        Ok(())
    }
    fn wall(&self) -> WallMillis {
        WALL
    }
    async fn forward_call(
        &self,
        _address: &str,
        call: http::Request<Body>,
    ) -> http::Response<Body> {
        let target = self.forward_target.lock().unwrap().clone();
        let Some(mut target) = target else {
            return tonic::Status::unavailable("this node does not forward requests").into_http();
        };
        let response = Service::call(&mut target, call);
        response.await.unwrap()
    }
}

/// Returns a state with three members: `a` is the primary of epoch 3, and `b` and `c` are standbys.
fn state() -> ControlState {
    let names = ["a", "b", "c"];
    let spec = ClusterSpec::new(names.map(member).to_vec());
    let mut cluster = ClusterState::new(spec);
    cluster.phase = ClusterPhase::Running;
    cluster.system_id = Some(SystemId(7_300_000_000_000_000_001));
    for (i, name) in names.iter().enumerate() {
        let node = NodeName::new(format!("n{}", i + 1)).unwrap();
        let address = format!("10.0.0.{}:5432", i + 1);
        let one =
            Member { node, address, agent_address: None, priority: 0, tags: Default::default() };
        cluster.members.insert(member(name), one);
    }
    cluster.epoch = Epoch(3);
    cluster.tenure = Some(Tenure {
        epoch: Epoch(3),
        member: member("a"),
        guard: GuardId::from_bytes([1; 16]),
        stage: TenureStage::Active { postmaster_start_us: 1 },
        closed: None,
        stopped: false,
        failsafe: false,
        failsafe_rule: FailsafeRule::AllPeers,
        peers: BTreeSet::new(),
        waived: false,
    });
    let members = BTreeSet::from([member("b"), member("c")]);
    cluster.syncs = vec![SyncConfig {
        epoch: Epoch(3),
        seq: 1,
        w: 1,
        members,
        order: Vec::new(),
        private: false,
    }];
    cluster.lineage = Lineage::root(Epoch(1)).with(Epoch(2), Lsn(0x100)).with(Epoch(3), Lsn(0x200));
    for id in 1..=5 {
        let kind = EventKind::Activated { member: member("a") };
        cluster.history.push_back(Event::new(id, WallMillis(id), Epoch(3), kind));
    }
    (cluster.next_event, cluster.next_sync) = (6, 2);
    ControlState {
        clusters: [(main_cluster(), cluster.into())].into(),
        level: FeatureLevel::KNOWN,
        ..ControlState::default()
    }
}

fn report(condition: MemberCondition) -> MemberReport {
    MemberReport {
        guard: Some(GuardId::from_bytes([1; 16])),
        sequence: ReportSequence::default(),
        ended: Epoch(0),
        promised: Epoch(0),
        emptied: Vec::new(),
        crashed: false,
        data: DataDirState::Present { system_id: SystemId(7_300_000_000_000_000_001) },
        condition,
        fencing: Fencing::PidNamespace,
        problems: Vec::new(),
        alarms: Vec::new(),
        notices: Vec::new(),
        disks: Default::default(),
        aside: Vec::new(),
        life: 0,
        copied_for: 0,
        oldest: None,
        connectivity: Default::default(),
        abandoned_copy: None,
        upgrade: None,
        known_members: Vec::new(),
        old_data: None,
        unlogged_tables: Vec::new(),
        keeps_unlogged: false,
        unlogged_epoch: None,
        declined: None,
        last_commit: None,
        uncopied: None,
        source: None,
        upgrade_losses: None,
        load: None,
        backups: None,
        inspections: None,
        service: Default::default(),
        slots: Vec::new(),
        has_unlisted_slots: false,
        continuity: Default::default(),
        wal_time: None,
        reloaded: None,
        restored: None,
        about: Default::default(),
        archived: None,
        early_seal: None,
        replay: None,
        problem_causes: Vec::new(),
        settings: Default::default(),
    }
}

/// Returns the leader's view of that state, in which `c` lags by 1 MiB and reports a problem.
fn view() -> NodeView {
    let now = BootTime::from_nanos(100_000_000_000);
    let end = 0x300_0000;
    let (b_at, c_at) = (Lsn(end), Lsn(end - (1 << 20)));
    let progress = |at| StandbyProgress { streaming: true, flushed: at, replayed: at };
    let standby = |at| {
        report(MemberCondition::Standby(StandbyView {
            streaming: Some(Epoch(3)),
            replay: at,
            flushed: at,
            wal_epoch: Epoch(3),
            held: Epoch(0),
            sealed: None,
            counts: true,
            primary_end: None,
            upstream: None,
            gone: None,
        }))
    };
    let primary = report(MemberCondition::Primary(PrimaryView {
        epoch: Epoch(3),
        progress: PromotionProgress::Promoted { lineage: Lineage::root(Epoch(3)) },
        flushed: Some(Lsn(end)),
        standbys: BTreeMap::from([(member("b"), progress(b_at)), (member("c"), progress(c_at))]),
        confirmed: None,
        failsafe: false,
        commits: Default::default(),
    }));
    let mut c = standby(c_at);
    c.problems.push("the disk is almost full".to_owned());
    let mut observations = Observations::default();
    observations.record(member("a"), primary, now);
    observations.record(member("b"), standby(b_at), now);
    observations.record(member("c"), c, now);
    let findings = vec![Finding::MemberProblem {
        member: member("c"),
        problem: "the disk is almost full".to_owned(),
    }];
    let lease_age = Some(Duration::from_millis(230));
    let cluster = ClusterView { observations, findings, lease_age, catalog: None };
    let controller = |id, name: &str, last_contact| ControllerInfo {
        id,
        name: name.to_owned(),
        // A closed port, because a client that searches for the leader tries these addresses.
        address: format!("127.0.0.{id}:1"),
        is_leader: id == 1,
        last_contact,
        lag_entries: Some(0),
        stalled: None,
    };
    let second = controller(2, "n2", Some(Duration::from_millis(40)));
    NodeView {
        now,
        wall: WALL,
        control_plane: "demo".to_owned(),
        node_id: 1,
        state: Arc::new(state()),
        index: 1,
        controllers: vec![controller(1, "n1", None), second],
        clusters: Arc::new([(main_cluster(), cluster)].into_iter().collect()),
        ..NodeView::default()
    }
}

/// A gRPC server for a fake node. It stops on drop.
pub struct FakeServer {
    pub fake: Arc<FakeNode>,
    pub address: SocketAddr,
    pub shutdown: watch::Sender<bool>,
    task: tokio::task::JoinHandle<()>,
}

impl FakeServer {
    pub async fn new(fake: Arc<FakeNode>) -> FakeServer {
        let listener = quorate_net::bind("127.0.0.1:0").await.unwrap();
        let address = listener.address;
        let shutdown = watch::Sender::new(false);
        let routes = routes(fake.clone(), shutdown.subscribe()).unwrap();
        let identity = NodeIdentity::new("demo", "secret").unwrap();
        let mut stop = shutdown.subscribe();
        let task = tokio::spawn(async move {
            let ended = async move { drop(stop.wait_for(|s| *s).await) };
            quorate_net::serve(listener, routes, identity, ended).await.unwrap();
        });
        FakeServer { fake, address, shutdown, task }
    }

    pub async fn channel(&self) -> tonic::transport::Channel {
        let url = format!("http://{}", self.address);
        tonic::transport::Endpoint::from_shared(url).unwrap().connect().await.unwrap()
    }

    /// Waits until the server has shut down gracefully.
    pub async fn join(mut self) {
        (&mut self.task).await.unwrap();
    }
}

impl Drop for FakeServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}
