//! Checks that the control API is linearizable. Clients use one number in the cluster configuration
//! as a register: they read it with its revision and replace it by compare-and-set. Each client
//! prefers a different node.
//!
//! Revisions order all calls, so no search is needed: that order must agree with the values and
//! with real time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_client::{Client, Connection, Error};
use quorate_pb::v1;
use tokio::task::JoinHandle;

use crate::{CLUSTER, Cluster, Node};

/// Initial value. The register is `crash_window_ms`, for which values of about ten minutes have no
/// effect on the test.
const INITIAL_VALUE: u64 = 600_000;
const CALL_INTERVAL: Duration = Duration::from_millis(300);
/// Number of reads per write. Writes are rarer because each must reach every member.
const READS_PER_WRITE: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallOutcome {
    Read,
    Written,
    Refused,
    Unknown,
}

/// One API call. For a write, `revision` is the revision that it tries to create.
#[derive(Debug, Clone, Copy)]
pub struct Call {
    pub started: Instant,
    pub ended: Instant,
    pub outcome: CallOutcome,
    pub revision: u64,
    pub value: u64,
}

/// The running register clients.
pub struct RegisterWorkload {
    stop: Arc<AtomicBool>,
    clients: Vec<JoinHandle<Vec<Call>>>,
}

impl RegisterWorkload {
    pub fn start(cluster: &Cluster) -> Self {
        let (stop, values) =
            (Arc::<AtomicBool>::default(), Arc::new(AtomicU64::new(INITIAL_VALUE + 1)));
        let mut endpoints: Vec<String> = cluster.controllers().iter().map(Node::api).collect();
        let start = |_| {
            endpoints.rotate_left(1);
            let client = Client::new(&endpoints, Duration::from_secs(3)).expect("addresses");
            tokio::spawn(run_client(client, values.clone(), stop.clone()))
        };
        let clients = (0..3).map(start).collect();
        Self { stop, clients }
    }

    /// Stops the clients and returns all their calls.
    pub async fn stop(self) -> Vec<Call> {
        self.stop.store(true, Ordering::Relaxed);
        let all = futures_util::future::join_all(self.clients).await;
        all.into_iter().flat_map(|calls| calls.expect("the client task does not panic")).collect()
    }
}

async fn run_client(
    mut client: Client,
    values: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
) -> Vec<Call> {
    let get = |mut c: Connection, request| async move { c.get_spec(request).await };
    let update = |mut c: Connection, request| async move { c.update_spec(request).await };
    let mut calls = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        tokio::time::sleep(CALL_INTERVAL).await;
        let (started, request) =
            (Instant::now(), v1::GetSpecRequest { cluster: CLUSTER.to_owned(), revision: 0 });
        let Ok(read) = client.ask(true, &request, get).await else { continue };
        let (revision, spec) =
            (read.revision, read.spec.expect("the response has a cluster configuration"));
        calls.push(Call {
            started,
            ended: Instant::now(),
            outcome: CallOutcome::Read,
            revision,
            value: spec.crash_window_ms,
        });
        if calls.len() % READS_PER_WRITE != 0 {
            continue;
        }
        let (started, value) = (Instant::now(), values.fetch_add(1, Ordering::Relaxed));
        let request = v1::UpdateSpecRequest {
            cluster: CLUSTER.to_owned(),
            expect_revision: revision,
            spec: Some(v1::ClusterSpec { crash_window_ms: value, ..spec }),
            ..Default::default()
        };
        let outcome = match client.ask(false, &request, update).await {
            Ok(_) => CallOutcome::Written,
            Err(Error::UnknownOutcome { .. }) => CallOutcome::Unknown,
            Err(_) => CallOutcome::Refused,
        };
        calls.push(Call { started, ended: Instant::now(), outcome, revision: revision + 1, value });
    }
    calls
}

/// Returns the number of acknowledged writes, or describes the calls that violate linearizability.
pub fn check_linearizable(calls: &[Call]) -> Result<usize, String> {
    let writes: BTreeMap<_, _> =
        calls.iter().filter(|c| c.outcome != CallOutcome::Read).map(|c| (c.value, c)).collect();
    let mut definite: Vec<_> = calls
        .iter()
        .filter(|c| matches!(c.outcome, CallOutcome::Read | CallOutcome::Written))
        .collect();
    definite.sort_by_key(|call| (call.revision, call.outcome == CallOutcome::Read, call.started));
    // Among the calls ordered earlier: the one that started last, and the immediate predecessor.
    let (mut latest, mut before) = (None::<&Call>, None::<&Call>);
    for call in definite {
        if let Some(latest) = latest.filter(|latest| call.ended < latest.started) {
            return Err(format!(
                "{latest:?} is ordered before {call:?}, but started after it completed"
            ));
        }
        // Other changes also create revisions, which leave the value unchanged.
        let (revision, value) =
            before.map_or((0, INITIAL_VALUE), |before| (before.revision, before.value));
        let explains = |write: &&Call| {
            write.outcome != CallOutcome::Refused
                && write.started <= call.ended
                && (revision + 1..=call.revision).contains(&write.revision)
        };
        if call.value != value && !writes.get(&call.value).is_some_and(explains) {
            return Err(format!("no write explains the change from {before:?} to {call:?}"));
        }
        (latest, before) = (latest.into_iter().chain([call]).max_by_key(|c| c.started), Some(call));
    }
    Ok(writes.values().filter(|write| write.outcome == CallOutcome::Written).count())
}
