//! Test fixture: a standalone worker for member `a`, on a node that cannot reach any other.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::Client;
use quorate_agent_rpc::client::Nobody;
use quorate_domain::fixture::{cluster, m};
use quorate_domain::state::{ClusterState, Tags};
use quorate_host::clock::BootClock;
use quorate_host::runtime::BootRuntime;
use quorate_host::watch;
use quorate_types::NodeName;

use super::Worker;
use crate::driver::Database;
use crate::poll::Known;
use crate::shared::Shared;
use crate::{Member, Options};

/// Implements the health probes of a test database as stubs that report nothing.
macro_rules! unwatched {
    () => {
        async fn ask(
            &self,
            _: quorate_domain::health::Question,
            _: std::time::Duration,
        ) -> quorate_domain::health::Answer {
            quorate_domain::health::Answer::TimedOut
        }
        async fn vitals(
            &self,
            _: Option<quorate_types::BootTime>,
        ) -> quorate_domain::health::Vitals {
            std::future::pending().await
        }
        async fn checkpointer(&self) -> (quorate_domain::health::Activity, bool) {
            (quorate_domain::health::Activity::Unknown, false)
        }
    };
}
pub(super) use unwatched;

pub(super) type OneWorker<D> = Worker<BootRuntime, Nobody, D, BootClock>;

/// A worker and the handles that drive it.
pub(super) struct Surroundings<D: Database> {
    pub(super) shared: Arc<Shared<D, BootClock>>,
    pub(super) known: Known,
    pub(super) stop: watch::Sender<bool>,
    pub(super) worker: OneWorker<D>,
}

/// Creates a worker for the member as it is registered in `state`.
pub(super) fn surround<D: Database>(state: &ClusterState, database: Arc<D>) -> Surroundings<D> {
    let member = Member {
        cluster: cluster(),
        name: m("a"),
        address: state.members[&m("a")].address.clone(),
        agent_address: None,
        priority: 0,
        tags: Tags::default(),
        adopt: false,
        follow: false,
        spec: state.spec.clone(),
    };
    let (_, node_alarms) = watch::channel(Vec::new());
    let options = Options {
        checks_readiness: true,
        node: NodeName::new("node-a").unwrap(),
        report_every: Duration::from_secs(1),
        hung_after: Duration::from_secs(5),
        notice: Duration::ZERO,
        node_alarms,
    };
    let (known, clock) = (Known::new(), Arc::new(BootClock));
    let shared = Arc::new(Shared::new(member, options, database, known.clone(), clock));
    let (stop, stopping) = watch::channel(false);
    let client = Client::new(Arc::new(Nobody), vec!["nobody:1".to_owned()]);
    let worker = Worker::new(shared.clone(), client, &known, stopping);
    Surroundings { shared, known, stop, worker }
}
