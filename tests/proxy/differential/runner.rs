//! Records a program on direct connections, and replays it on a port.

use crate::allowed;
use crate::cluster::{Cluster, Endpoint, POOL_SIZE, Port};
use crate::connection::Connection;
use crate::generator::{CLIENTS, Generator};
use crate::reply::Reply;
use crate::request::{Request, encode_all};
use crate::statements::Feature;
use crate::step::{Action, Step, Usage, Wait, sleep_marker};
use crate::wait_until;

/// A step with its outcome on PostgreSQL.
pub struct Record {
    pub step: Step,
    pub replies: Vec<Reply>,
    usage: Usage,
    /// The locks and temporary objects, if the step has effects after its last reply.
    resources: Option<Vec<String>>,
}

pub struct Program {
    pub features: Vec<Feature>,
    pub records: Vec<Record>,
}

pub enum Fault {
    Replies(Vec<Reply>),
    State(String),
}

/// The first fault of a replay.
pub struct Difference {
    pub index: usize,
    pub fault: Fault,
}

struct Run<'a> {
    cluster: &'a mut Cluster,
    port: Port,
    clients: [Option<Connection>; CLIENTS],
    endpoint: Endpoint,
}

impl Run<'_> {
    fn new(cluster: &mut Cluster, port: Port) -> Run<'_> {
        let endpoint = cluster.prepare_run(port);
        Run { cluster, port, clients: Default::default(), endpoint }
    }

    fn execute(&mut self, Step { client, action }: &Step) -> Result<Vec<Reply>, String> {
        let (slot, monitor) = (&mut self.clients[*client], &mut self.cluster.monitor);
        let marker = sleep_marker(*client);
        let mut replies = Vec::new();
        match (action, slot.as_mut()) {
            (Action::Administer(sql), _) => _ = self.cluster.admin.query(sql),
            (Action::Connect(login), _) => {
                let connection;
                (connection, replies) = Connection::login(self.endpoint.address, login);
                *slot = replies.last().is_some_and(Reply::is_ready).then_some(connection);
            }
            (_, None) => panic!("client {client} is not connected"),
            (Action::Exchange(requests, wait), Some(connection)) => {
                connection.send(&encode_all(requests));
                replies = connection.receive(*wait);
            }
            (Action::Probe(_, sql), Some(connection)) => {
                connection.send(&Request::query(sql).encode());
                replies = connection.receive(Wait::Ready(1));
            }
            (Action::StartSleep(requests), Some(connection)) => {
                connection.send(&encode_all(requests));
                let missing = || "no server executes the query".to_owned();
                wait_until(|| monitor.is_sleeping(&marker).then_some(()).ok_or_else(missing))?;
            }
            (Action::Cancel, Some(connection)) => {
                connection.cancel();
                replies = connection.receive(Wait::Ready(1));
            }
            (Action::Disconnect { unanswered, cut }, Some(connection)) => {
                let bytes = encode_all(unanswered);
                connection.send(&bytes[..bytes.len() - cut]);
                *slot = None;
                // PostgreSQL finishes the query of a client that has left. A pool has to cancel it.
                if !self.port.is_pooled() && monitor.is_sleeping(&marker) {
                    monitor.terminate_backends(&marker);
                }
            }
        }
        Ok(replies)
    }

    /// Waits because a backend exits some time after its connection was closed.
    fn check_backends(&mut self, usage: Usage) -> Result<(), String> {
        let (role_max, total_max) = match self.port {
            Port::Pool => (POOL_SIZE + usage.pinned, usize::MAX),
            // One more connection polls the server's LSN.
            Port::Auto => (POOL_SIZE + usage.pinned + 1, usize::MAX),
            Port::Direct | Port::Rw => (usage.connected, usage.connected),
        };
        wait_until(|| self.cluster.monitor.check_backends(role_max, total_max)).map_err(|error| {
            let stats = self.endpoint.proxy.iter().flat_map(|proxy| proxy.stats().cluster_stats());
            format!("{error}; pinned: {:?}", Vec::from_iter(stats.flat_map(|stats| stats.pinned)))
        })
    }

    fn replay(&mut self, record: &Record) -> Result<(), Fault> {
        let replies = self.execute(&record.step).map_err(Fault::State)?;
        let probe = match record.step.action {
            Action::Probe(probe, _) => Some(probe),
            _ => None,
        };
        let equal = replies == record.replies
            || self.port.is_pooled() && allowed::equivalent(&record.replies, &replies, probe);
        if !equal {
            return Err(Fault::Replies(replies));
        }
        self.check_backends(record.usage).map_err(Fault::State)?;
        let Some(expected) = &record.resources else { return Ok(()) };
        wait_until(|| {
            self.cluster.monitor.check_transactions(record.usage.busy)?;
            let found = self.cluster.monitor.resources();
            if found != *expected {
                return Err(format!("sessions hold {found:?} instead of {expected:?}"));
            }
            match self.endpoint.proxy.as_ref().map(|proxy| proxy.client_count()) {
                Some(clients) if clients != record.usage.connected => {
                    Err(format!("the proxy has {clients} clients, not {}", record.usage.connected))
                }
                _ => Ok(()),
            }
        })
        .map_err(Fault::State)
    }
}

pub fn record(cluster: &mut Cluster, seed: u64) -> Program {
    let (mut run, mut generator) = (Run::new(cluster, Port::Direct), Generator::new(seed));
    let mut records = Vec::new();
    while let Some(step) = generator.next_step() {
        let outcome = run.execute(&step).and_then(|replies| {
            if replies.contains(&Reply::TimedOut) {
                return Err(format!("the step blocks after {replies:?}"));
            }
            if replies.contains(&Reply::Closed) && !matches!(step.action, Action::Connect(_)) {
                return Err(format!("PostgreSQL terminates the session: {replies:?}"));
            }
            generator.observe(&step, &replies);
            let usage = generator.usage();
            run.check_backends(usage)?;
            let mut resources = None;
            if !replies.last().is_some_and(Reply::is_ready) {
                wait_until(|| run.cluster.monitor.check_transactions(usage.busy))?;
                resources = Some(run.cluster.monitor.resources());
            }
            Ok(Record { step: step.clone(), replies, usage, resources })
        });
        records.push(outcome.unwrap_or_else(|e| panic!("seed {seed} is invalid: {step:?}: {e}")));
    }
    Program { features: generator.features, records }
}

/// With `until_drained`, also waits the seconds until the proxy has closed the connections that no
/// client needs.
pub fn replay(
    cluster: &mut Cluster,
    port: Port,
    program: &Program,
    until_drained: bool,
) -> Result<(), Difference> {
    let mut run = Run::new(cluster, port);
    for (index, record) in program.records.iter().enumerate() {
        match run.replay(record) {
            Err(Fault::Replies(found))
                if port.is_pooled()
                    && allowed::ends_comparison(&program.records[..=index], &found) =>
            {
                return Ok(());
            }
            result => result.map_err(|fault| Difference { index, fault })?,
        }
    }
    run.cluster.skipped_inspections += run.endpoint.skipped_inspections(run.cluster.primary.port);
    if !until_drained {
        return Ok(());
    }
    wait_until(|| run.cluster.monitor.check_backends(0, 0)).map_err(|text| Difference {
        index: program.records.len() - 1,
        fault: Fault::State(format!("after the last client left: {text}")),
    })
}
