//! Test fixture: a standalone worker for member `a`, on a node that cannot reach any other.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::RpcClient;
use quorate_agent_rpc::client::UnreachableTransport;
use quorate_domain::fixture::{cluster, m};
use quorate_domain::state::{ClusterState, Tags};
use quorate_host::clock::BootClock;
use quorate_host::runtime::BootRuntime;
use quorate_host::watch;
use quorate_types::NodeName;

use super::Worker;
use crate::driver::Database;
use crate::shared::MemberContext;
use crate::state_poll::StateCache;
use crate::{ManagedMember, Options};

/// Implements the health probes of a test database as stubs that report nothing.
macro_rules! stub_health_probes {
    () => {
        async fn probe(
            &self,
            _: quorate_domain::member::health::HealthProbe,
            _: std::time::Duration,
        ) -> quorate_domain::member::health::HealthProbeResult {
            quorate_domain::member::health::HealthProbeResult::TimedOut
        }
        async fn vitals(
            &self,
            _: Option<quorate_types::BootTime>,
        ) -> quorate_domain::member::health::ProcessSnapshot {
            std::future::pending().await
        }
        async fn checkpointer(&self) -> (quorate_domain::member::health::ProcessActivity, bool) {
            (quorate_domain::member::health::ProcessActivity::Unknown, false)
        }
    };
}
pub(super) use stub_health_probes;

pub(super) type TestWorker<D> = Worker<BootRuntime, UnreachableTransport, D, BootClock>;

/// Test fixture: a member's reconciliation worker, and the handles through which a test drives it.
pub(super) struct WorkerFixture<D: Database> {
    pub(super) shared: Arc<MemberContext<D, BootClock>>,
    pub(super) cache: StateCache,
    pub(super) stop: watch::Sender<bool>,
    pub(super) worker: TestWorker<D>,
}

/// Creates a reconciliation worker for tests, for member `a` as it is registered in `state`.
pub(super) fn worker_fixture<D: Database>(
    state: &ClusterState,
    database: Arc<D>,
) -> WorkerFixture<D> {
    let member = ManagedMember {
        cluster: cluster(),
        name: m("a"),
        address: state.members[&m("a")].address.clone(),
        agent_address: None,
        priority: 0,
        tags: Tags::default(),
        adopt: false,
        standby_cluster: false,
        spec: state.spec.clone(),
        sets_failsafe: true,
    };
    let (_, node_alarms) = watch::channel(Vec::new());
    let options = Options {
        checks_readiness: true,
        zone: None,
        node: NodeName::new("node-a").unwrap(),
        report_interval: Duration::from_secs(1),
        hang_timeout: Duration::from_secs(5),
        drain_timeout: Duration::ZERO,
        node_alarms,
    };
    let (cache, clock) = (StateCache::new(), Arc::new(BootClock));
    let shared = Arc::new(MemberContext::new(member, options, database, cache.clone(), clock));
    let (stop, stopping) = watch::channel(false);
    let client = RpcClient::new(Arc::new(UnreachableTransport), vec!["nobody:1".to_owned()]);
    let worker = Worker::new(shared.clone(), client, &cache, stopping);
    WorkerFixture { shared, cache, stop, worker }
}
