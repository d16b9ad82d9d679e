//! Test harness that connects a few simulated servers by a zero-latency network, for step-by-step
//! tests of single rules.
//!
//! Each call returns once all instantaneous effects have happened. Time passes only with
//! [`Harness::advance`]. A server's name is also its address.

mod operations;

pub use operations::ClientSession;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_types::{BootTime, SystemId};

use super::data_dir::DataDir;
use super::replication_protocol::ReplicationMessage;
use super::server::Server;
use super::types::{ConnId, Latencies, RequestOutcome, ServerError, ServerEvent, Ticket};

/// A message or connection close in transit.
#[derive(Debug, Clone)]
enum Packet {
    Wire(ReplicationMessage),
    Close,
}

/// Names of the two servers of a connection.
#[derive(Debug, Clone)]
struct Endpoints {
    initiator: String,
    acceptor: String,
}

/// A set of simulated servers and the network between them.
#[derive(Debug, Default)]
pub struct Harness {
    now: BootTime,
    servers: BTreeMap<String, Server>,
    ends: BTreeMap<ConnId, Endpoints>,
    /// Packets in transit, by connection and recipient.
    in_transit: BTreeMap<(ConnId, String), VecDeque<Packet>>,
    partition: BTreeSet<(String, String)>,
    outcomes: BTreeMap<Ticket, RequestOutcome>,
    last_ticket: Ticket,
    server_log: Vec<String>,
}

impl Harness {
    /// Creates a harness without servers.
    pub fn new() -> Self {
        Self::default()
    }

    // ---- servers ----

    /// Adds a server without a data directory.
    pub fn add(&mut self, name: &str) {
        let number = self.servers.len() as u32 + 1;
        self.servers.insert(name.to_owned(), Server::new(number, u64::from(number)));
    }

    /// Adds a server with a fresh data directory, and does not start it.
    pub fn initdb(&mut self, name: &str) {
        self.add(name);
        self.server_mut(name).set_dir(Some(DataDir::initdb(SystemId(7))));
    }

    pub fn server(&self, name: &str) -> &Server {
        self.servers.get(name).unwrap_or_else(|| panic!("unknown server {name}"))
    }

    /// Returns a server for changes that bypass the harness. Call [`Harness::run_until_idle`]
    /// afterwards.
    pub fn server_mut(&mut self, name: &str) -> &mut Server {
        self.servers.get_mut(name).unwrap_or_else(|| panic!("unknown server {name}"))
    }

    fn dir_mut(&mut self, name: &str) -> &mut DataDir {
        self.server_mut(name).dir_mut().unwrap_or_else(|| panic!("{name} has no data directory"))
    }

    /// Sets how long a server's operations take. By default they take no time.
    pub fn set_latencies(&mut self, name: &str, latencies: Latencies) {
        self.server_mut(name).env_mut().latencies = latencies;
    }

    /// Returns the log messages of all servers.
    pub fn server_log(&self) -> &[String] {
        &self.server_log
    }

    pub fn now(&self) -> BootTime {
        self.now
    }

    // ---- time and network ----

    /// Processes events and messages until nothing more can happen without time passing.
    pub fn run_until_idle(&mut self) {
        loop {
            let names: Vec<String> = self.servers.keys().cloned().collect();
            let mut progressed = false;
            for name in &names {
                let now = self.now;
                self.server_mut(name).tick(now);
                for event in self.server_mut(name).take_events() {
                    progressed = true;
                    self.handle_event(name, event);
                }
            }
            progressed |= self.deliver();
            if !progressed {
                return;
            }
        }
    }

    /// Advances the clock by `time`, running everything that becomes due.
    pub fn advance(&mut self, time: Duration) {
        let until = self.now.plus(time);
        loop {
            self.run_until_idle();
            let due = self.servers.values().filter_map(Server::next_due).min();
            match due {
                Some(at) if at <= until => self.now = self.now.max(at),
                _ => break,
            }
        }
        self.now = until;
        self.run_until_idle();
    }

    /// Advances the clock until the condition holds, for at most `limit`. Returns whether it holds.
    pub fn advance_until(
        &mut self,
        limit: Duration,
        mut condition: impl FnMut(&Harness) -> bool,
    ) -> bool {
        let end = self.now.plus(limit);
        self.run_until_idle();
        while !condition(self) {
            if self.now >= end {
                return false;
            }
            self.advance(Duration::from_millis(5));
        }
        true
    }

    fn handle_event(&mut self, name: &str, event: ServerEvent) {
        match event {
            ServerEvent::Connect { conn, address, hello } => {
                let endpoints = Endpoints { initiator: name.to_owned(), acceptor: address.clone() };
                self.ends.insert(conn, endpoints);
                if self.is_partitioned(name, &address) {
                    return;
                }
                let now = self.now;
                let accepted = match self.servers.get_mut(&address) {
                    Some(server) => server.accept(now, conn, &hello),
                    None => Err(ServerError::NotRunning),
                };
                if accepted == Err(ServerError::NotRunning) {
                    self.server_mut(name).on_connection_closed(now, conn);
                }
            }
            ServerEvent::Send { conn, wire } => self.enqueue(name, conn, Packet::Wire(wire)),
            ServerEvent::Close { conn } => self.enqueue(name, conn, Packet::Close),
            ServerEvent::Answered { ticket, outcome } => _ = self.outcomes.insert(ticket, outcome),
            ServerEvent::SessionEnded { .. }
            | ServerEvent::AllExited
            | ServerEvent::SyncWaitCanceled { .. }
            | ServerEvent::StreamingStarted { .. } => {}
            ServerEvent::PostmasterExited { cause: how } => {
                self.server_log.push(format!("{name}: {how}"))
            }
            ServerEvent::Log { text } => self.server_log.push(format!("{name}: {text}")),
        }
    }

    fn enqueue(&mut self, from: &str, conn: ConnId, packet: Packet) {
        let Some(endpoints) = self.ends.get(&conn) else { return };
        let to = if endpoints.initiator == from {
            endpoints.acceptor.clone()
        } else {
            endpoints.initiator.clone()
        };
        self.in_transit.entry((conn, to)).or_default().push_back(packet);
    }

    /// Delivers the next packet on a link that is not partitioned. Returns whether there was one.
    fn deliver(&mut self) -> bool {
        let now = self.now;
        let keys: Vec<(ConnId, String)> = self.in_transit.keys().cloned().collect();
        for (conn, to) in keys {
            let Some(endpoints) = self.ends.get(&conn) else { continue };
            let from = if endpoints.initiator == to {
                endpoints.acceptor.clone()
            } else {
                endpoints.initiator.clone()
            };
            if self.is_partitioned(&from, &to) {
                continue;
            }
            let queue = self.in_transit.get_mut(&(conn, to.clone()));
            let Some(packet) = queue.and_then(VecDeque::pop_front) else { continue };
            let Some(server) = self.servers.get_mut(&to) else { continue };
            match packet {
                Packet::Wire(wire) if server.has_connection(conn) => {
                    server.receive(now, conn, wire)
                }
                // The host resets the unknown connection.
                Packet::Wire(_) => self.server_mut(&from).on_connection_closed(now, conn),
                Packet::Close => server.on_connection_closed(now, conn),
            }
            return true;
        }
        self.in_transit.retain(|_, queue| !queue.is_empty());
        false
    }

    fn is_partitioned(&self, from: &str, to: &str) -> bool {
        self.partition.contains(&(from.to_owned(), to.to_owned()))
    }

    /// Partitions two servers in both directions. Packets are delayed, not lost.
    pub fn partition(&mut self, one: &str, two: &str) {
        self.partition.insert((one.to_owned(), two.to_owned()));
        self.partition.insert((two.to_owned(), one.to_owned()));
    }

    /// Heals the partition between two servers.
    pub fn heal(&mut self, one: &str, two: &str) {
        self.partition.remove(&(one.to_owned(), two.to_owned()));
        self.partition.remove(&(two.to_owned(), one.to_owned()));
        self.run_until_idle();
    }
}
