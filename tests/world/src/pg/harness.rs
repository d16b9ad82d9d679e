//! Test harness that connects a few simulated servers by a zero-latency network, for step-by-step
//! tests of single rules.
//!
//! Each call returns once all instantaneous effects have happened. Time passes only with
//! [`Harness::advance`]. A server's name is also its address.

mod calls;

pub use calls::Client;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_types::{BootTime, SystemId};

use super::base::{Conn, Event, Outcome, Pace, Refused, Ticket};
use super::directory::DataDir;
use super::server::Server;
use super::stream::Wire;

/// A message or connection close in transit.
#[derive(Debug, Clone)]
enum Parcel {
    Wire(Wire),
    Close,
}

/// Names of the two servers of a connection.
#[derive(Debug, Clone)]
struct Ends {
    dialler: String,
    other: String,
}

/// A set of simulated servers and the network between them.
#[derive(Debug, Default)]
pub struct Harness {
    now: BootTime,
    servers: BTreeMap<String, Server>,
    ends: BTreeMap<Conn, Ends>,
    /// Packets in transit, by connection and recipient.
    under_way: BTreeMap<(Conn, String), VecDeque<Parcel>>,
    cut: BTreeSet<(String, String)>,
    answers: BTreeMap<Ticket, Outcome>,
    tickets: Ticket,
    said: Vec<String>,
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
        self.servers.get(name).unwrap_or_else(|| panic!("there is no server {name}"))
    }

    /// Returns a server for changes that bypass the harness. Call [`Harness::settle`] afterwards.
    pub fn server_mut(&mut self, name: &str) -> &mut Server {
        self.servers.get_mut(name).unwrap_or_else(|| panic!("there is no server {name}"))
    }

    fn dir_mut(&mut self, name: &str) -> &mut DataDir {
        self.server_mut(name).dir_mut().unwrap_or_else(|| panic!("{name} has no data directory"))
    }

    /// Sets how long a server's operations take. By default they take no time.
    pub fn pace(&mut self, name: &str, pace: Pace) {
        self.server_mut(name).env_mut().pace = pace;
    }

    /// Returns the log messages of all servers.
    pub fn said(&self) -> &[String] {
        &self.said
    }

    pub fn now(&self) -> BootTime {
        self.now
    }

    // ---- time and network ----

    /// Processes events and messages until nothing more can happen without time passing.
    pub fn settle(&mut self) {
        loop {
            let names: Vec<String> = self.servers.keys().cloned().collect();
            let mut did = false;
            for name in &names {
                let now = self.now;
                self.server_mut(name).tick(now);
                for event in self.server_mut(name).take_events() {
                    did = true;
                    self.happened(name, event);
                }
            }
            did |= self.deliver();
            if !did {
                return;
            }
        }
    }

    /// Advances the clock by `time`, running everything that becomes due.
    pub fn advance(&mut self, time: Duration) {
        let until = self.now.plus(time);
        loop {
            self.settle();
            let due = self.servers.values().filter_map(Server::due).min();
            match due {
                Some(at) if at <= until => self.now = self.now.max(at),
                _ => break,
            }
        }
        self.now = until;
        self.settle();
    }

    /// Advances the clock until the condition holds, for at most `limit`. Returns whether it holds.
    pub fn until(&mut self, limit: Duration, mut wanted: impl FnMut(&Harness) -> bool) -> bool {
        let end = self.now.plus(limit);
        self.settle();
        while !wanted(self) {
            if self.now >= end {
                return false;
            }
            self.advance(Duration::from_millis(5));
        }
        true
    }

    fn happened(&mut self, name: &str, event: Event) {
        match event {
            Event::Dial { conn, address, hello } => {
                let ends = Ends { dialler: name.to_owned(), other: address.clone() };
                self.ends.insert(conn, ends);
                if self.is_cut(name, &address) {
                    return;
                }
                let now = self.now;
                let accepted = match self.servers.get_mut(&address) {
                    Some(server) => server.accept(now, conn, &hello),
                    None => Err(Refused::NotRunning),
                };
                if accepted == Err(Refused::NotRunning) {
                    self.server_mut(name).closed(now, conn);
                }
            }
            Event::Send { conn, wire } => self.post(name, conn, Parcel::Wire(wire)),
            Event::Close { conn } => self.post(name, conn, Parcel::Close),
            Event::Answered { ticket, outcome } => _ = self.answers.insert(ticket, outcome),
            Event::SessionEnded { .. }
            | Event::Empty
            | Event::GivenUp { .. }
            | Event::Streams { .. } => {}
            Event::Ended { how } => self.said.push(format!("{name}: {how}")),
            Event::Said { text } => self.said.push(format!("{name}: {text}")),
        }
    }

    fn post(&mut self, from: &str, conn: Conn, parcel: Parcel) {
        let Some(ends) = self.ends.get(&conn) else { return };
        let to = if ends.dialler == from { ends.other.clone() } else { ends.dialler.clone() };
        self.under_way.entry((conn, to)).or_default().push_back(parcel);
    }

    /// Delivers the next packet on a link that is not partitioned. Returns whether there was one.
    fn deliver(&mut self) -> bool {
        let now = self.now;
        let keys: Vec<(Conn, String)> = self.under_way.keys().cloned().collect();
        for (conn, to) in keys {
            let Some(ends) = self.ends.get(&conn) else { continue };
            let from = if ends.dialler == to { ends.other.clone() } else { ends.dialler.clone() };
            if self.is_cut(&from, &to) {
                continue;
            }
            let queue = self.under_way.get_mut(&(conn, to.clone()));
            let Some(parcel) = queue.and_then(VecDeque::pop_front) else { continue };
            let Some(server) = self.servers.get_mut(&to) else { continue };
            match parcel {
                Parcel::Wire(wire) if server.knows(conn) => server.receive(now, conn, wire),
                // The host resets the unknown connection.
                Parcel::Wire(_) => self.server_mut(&from).closed(now, conn),
                Parcel::Close => server.closed(now, conn),
            }
            return true;
        }
        self.under_way.retain(|_, queue| !queue.is_empty());
        false
    }

    fn is_cut(&self, from: &str, to: &str) -> bool {
        self.cut.contains(&(from.to_owned(), to.to_owned()))
    }

    /// Partitions two servers in both directions. Packets are delayed, not lost.
    pub fn cut(&mut self, one: &str, two: &str) {
        self.cut.insert((one.to_owned(), two.to_owned()));
        self.cut.insert((two.to_owned(), one.to_owned()));
    }

    /// Heals the partition between two servers.
    pub fn join(&mut self, one: &str, two: &str) {
        self.cut.remove(&(one.to_owned(), two.to_owned()));
        self.cut.remove(&(two.to_owned(), one.to_owned()));
        self.settle();
    }
}
