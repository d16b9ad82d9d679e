//! Overloads the Raft leader with status reports.
//!
//! Agents cannot do that, because each has one call open at a time and merges the changes that
//! happen meanwhile. This load therefore repeats the nodes' current reports without any backoff.
//! The leader decodes each and plans its cluster, as it does for a changed report. The calls are
//! encoded only once, and have their own thread and connections so that they delay no heartbeat in
//! this process.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use quorate_agent_rpc::wire::{ReportsRequest, decode, encode};
use quorate_agent_rpc::{Method, RpcError, Transport};
use quorate_node::rpc::agent_client::GrpcTransport;
use quorate_types::lock::MutexExt;
use serde::de::IgnoredAny;
use tokio::task::JoinSet;

use super::node::{HostedMember, SimulatedNode};
use super::reports::REQUEST_TIMEOUT;
use super::world::World;
use crate::messages::OverloadCounts;

const CONNECTIONS: usize = 32;
/// Maximum number of reports in one call, as for an agent.
const BATCH_MAX: usize = 32;
/// Maximum number of calls that await a reply. It bounds the memory of this process.
const OPEN_CALLS_MAX: usize = 16_384;
const CALIBRATION_PERIOD: Duration = Duration::from_secs(5);
const SEND_INTERVAL: Duration = Duration::from_millis(5);

pub struct ReportLoad {
    world: Arc<World>,
    /// The encoded reports of each node.
    bodies: Vec<Vec<u8>>,
    transports: Vec<GrpcTransport>,
    leader: Mutex<String>,
}

impl ReportLoad {
    pub fn new<'a>(
        world: Arc<World>,
        nodes: impl Iterator<Item = &'a SimulatedNode>,
        leader: String,
    ) -> Self {
        let body = |node: &SimulatedNode| {
            let report = |hosted: &HostedMember| {
                node.report_request(hosted, world.cluster(hosted.n).report(hosted.m, node.run))
            };
            let reports = node.members.iter().take(BATCH_MAX).map(report).collect();
            encode(&ReportsRequest { run: node.run, reports }).expect("encode the reports")
        };
        *world.overload.lock_unpoisoned() = OverloadCounts::default();
        Self {
            bodies: nodes.map(body).collect(),
            transports: (0..CONNECTIONS).map(|_| world.transport()).collect(),
            leader: Mutex::new(leader),
            world,
        }
    }

    /// Returns the calls per second that the leader serves while each connection has one open.
    pub fn calibrate(self) -> f64 {
        let thread = spawn_thread(async move {
            let (load, started) = (&self, Instant::now());
            let caller = |connection: usize| async move {
                let numbers = (connection..).step_by(CONNECTIONS);
                for number in numbers.take_while(|_| started.elapsed() < CALIBRATION_PERIOD) {
                    load.call(number).await;
                }
            };
            join_all((0..CONNECTIONS).map(caller)).await;
            self.world.overload.lock_unpoisoned().served as f64 / started.elapsed().as_secs_f64()
        });
        thread.join().expect("the calibration did not panic")
    }

    /// Begins to send calls at a fixed rate.
    pub fn start(self, calls_per_second: f64, duration: Duration) {
        spawn_thread(async move {
            let (load, started) = (Arc::new(self), Instant::now());
            let (mut calls, mut next) = (JoinSet::new(), 0);
            while started.elapsed() < duration {
                while calls.try_join_next().is_some() {}
                let due = (started.elapsed().as_secs_f64() * calls_per_second) as usize;
                for number in (next..due).take(OPEN_CALLS_MAX - calls.len()) {
                    let load = load.clone();
                    calls.spawn(async move { load.call(number).await });
                }
                next = due;
                tokio::time::sleep(SEND_INTERVAL).await;
            }
            calls.join_all().await;
        });
    }

    async fn call(&self, number: usize) {
        self.world.overload.lock_unpoisoned().sent += 1;
        let leader = self.leader.lock_unpoisoned().clone();
        let body = self.bodies[number % self.bodies.len()].clone();
        let transport = &self.transports[number % CONNECTIONS];
        let reply = transport.call(&leader, Method::Reports, body, REQUEST_TIMEOUT).await;
        let outcome = reply.and_then(|bytes| decode::<Result<IgnoredAny, RpcError>>(&bytes));
        let mut counts = self.world.overload.lock_unpoisoned();
        match outcome {
            Ok(Ok(_)) => counts.served += 1,
            Ok(Err(RpcError::Busy)) => counts.refused += 1,
            Ok(Err(RpcError::NotLeader { leader: Some(leader) })) => {
                counts.failed += 1;
                *self.leader.lock_unpoisoned() = leader;
            }
            Ok(Err(_)) | Err(_) => counts.failed += 1,
        }
    }
}

/// Runs `work` on a new thread with its own runtime.
fn spawn_thread<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> std::thread::JoinHandle<T> {
    std::thread::spawn(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("create the runtime").block_on(work)
    })
}
