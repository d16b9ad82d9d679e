//! A worker by itself: member `a`, on a node that reaches nobody.

use std::sync::Arc;
use std::time::Duration;

use super::Worker;
use crate::agent::driver::Database;
use crate::agent::poll::Known;
use crate::agent::shared::Shared;
use crate::agent::{Member, Options};
use crate::clock::BootClock;
use crate::domain::fixture_test::{cluster, m};
use crate::domain::state::{ClusterState, Tags};
use crate::domain::types::NodeName;
use crate::runtime::BootRuntime;
use crate::session::Client;
use crate::session::client::Nobody;
use crate::watch;

/// What a database of tests answers to those who watch over it: nothing.
macro_rules! unwatched {
    () => {
        async fn ask(
            &self,
            _: $crate::domain::health::Question,
            _: std::time::Duration,
        ) -> $crate::domain::health::Answer {
            $crate::domain::health::Answer::TimedOut
        }
        async fn vitals(
            &self,
            _: Option<$crate::domain::types::BootTime>,
        ) -> $crate::domain::health::Vitals {
            std::future::pending().await
        }
        async fn checkpointer(&self) -> ($crate::domain::health::Activity, bool) {
            ($crate::domain::health::Activity::Unknown, false)
        }
    };
}
pub(super) use unwatched;

pub(super) type OneWorker<D> = Worker<BootRuntime, Nobody, D, BootClock>;

/// The worker, and what moves it.
pub(super) struct Surroundings<D: Database> {
    pub(super) shared: Arc<Shared<D, BootClock>>,
    pub(super) known: Known,
    pub(super) stop: watch::Sender<bool>,
    pub(super) worker: OneWorker<D>,
}

/// Makes it, as the member is registered in `state`.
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
