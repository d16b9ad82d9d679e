//! Servers that many clients share, each for the time of a transaction.
//!
//! A client has a server while it has something under way. Between two transactions the server is free for others,
//! and what the client has of its own comes along to the next one. What cannot come along keeps the server for it.
//!
//! ```text
//!   whose        which clients can share
//!   statements   names of prepared statements that hold on every server
//!   speech       from a client to a server
//!   answers      from a server to a client
//!   client       the life of a client
//!   work         what it has under way with a server
//! ```

mod admin;
mod answers;
mod client;
mod speech;
mod statements;
#[cfg(feature = "trial")]
pub(crate) mod trial;
mod whose;
mod work;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::thread::{self, ThreadId};
use std::time::Duration;

use tokio::io::{AsyncRead as _, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::frames::HEAD;
use crate::login::{self, Failure, Role};
use crate::opening::{Key, Start};
use crate::reach::Reach;
use crate::refusal::{Refusal, field};
use crate::relay::ask;
use crate::scram::Keys;
use crate::sessions::lock;
use crate::state::State;
use crate::wire::Wire;

pub use admin::{PoolInfo, PoolStats, ServerInfo, ServerState};
pub(crate) use client::{Welcome, adopt, begin, serve};
use statements::Id;

/// A server that nobody needs is left after this time.
const IDLE: Duration = Duration::from_secs(60);
/// How long a server serves at most: its rules for logging in may have changed.
const LIFE: Duration = Duration::from_secs(3600);
/// Most kinds of clients whose greeting is remembered. Then all are forgotten.
const GREETINGS_MAX: usize = 1000;
/// Most statements that a server is to keep.
const STATEMENTS_MAX: usize = 500;
/// Longest time for a login, and for making a session that of another client.
const ARRIVE: Duration = Duration::from_secs(10);

/// A session with a server.
#[derive(Debug)]
pub(crate) struct Server {
    wire: Wire,
    /// The packet that it began with: it serves only clients that would begin with the same.
    began: Box<[u8]>,
    /// What a client hears of it after its login.
    greeting: Arc<[u8]>,
    key: Option<Key>,
    /// The statements that it has.
    known: BTreeSet<Id>,
    /// What the session has beside that.
    state: Arc<State>,
    /// The client that may have set more there than the server says.
    touched_by: Option<u32>,
    /// The epoch in which it was the primary.
    epoch: Option<u64>,
    /// The thread that hears from it: any other one has to be woken by that.
    home: ThreadId,
    born: Instant,
    idle: Instant,
}

/// The servers of one user and database at one address.
#[derive(Debug)]
struct Pool {
    address: String,
    idle: Mutex<Vec<Server>>,
    /// For those that are at work.
    room: Arc<Semaphore>,
    /// Whether a client has asked one of them for the last number from a sequence.
    asks_numbers: AtomicBool,
}

/// Clients that can share, of a cluster by its name, by what their servers begin with.
type Crowd = (String, Vec<u8>);

fn crowd(of: &str, start: &Start) -> Crowd {
    (of.to_owned(), start.raw.clone())
}

/// All servers that are shared.
#[derive(Debug)]
pub(crate) struct Pools {
    /// By address, user and database.
    pools: Mutex<BTreeMap<[String; 3], Arc<Pool>>>,
    /// What a client hears after its login, by what its server begins with.
    greetings: Mutex<BTreeMap<Crowd, Arc<[u8]>>>,
    size: usize,
}

/// A server for one client, for as long as this is held. Dropped, it is left.
#[derive(Debug)]
pub(crate) struct Lease {
    server: Server,
    pool: Arc<Pool>,
    _permit: OwnedSemaphorePermit,
}

/// Where a client wants to go, and by what the proxy logs in for it.
#[derive(Clone, Copy)]
pub(crate) struct Wanted<'a> {
    pub(crate) reach: &'a Reach,
    pub(crate) address: &'a str,
    /// The epoch of the primary, where that is meant.
    pub(crate) epoch: Option<u64>,
    pub(crate) start: &'a Start,
    pub(crate) keys: &'a Keys,
}

impl Pools {
    /// With so many servers at most for one user and database at one address.
    pub(crate) fn new(size: usize) -> Self {
        let (pools, greetings) = Default::default();
        Self { pools, greetings, size }
    }

    /// What such a client of a cluster hears after its login; `None` before the first one.
    fn greeting(&self, cluster: &str, start: &Start) -> Option<Arc<[u8]>> {
        lock(&self.greetings).get(&crowd(cluster, start)).cloned()
    }

    fn remember(&self, cluster: &str, start: &Start, greeting: &Arc<[u8]>) {
        let mut greetings = lock(&self.greetings);
        if greetings.len() >= GREETINGS_MAX {
            greetings.clear();
        }
        greetings.insert(crowd(cluster, start), greeting.clone());
    }

    /// Whoever may not come in any more hears it at the next login.
    fn forget(&self, cluster: &str, start: &Start) {
        lock(&self.greetings).remove(&crowd(cluster, start));
    }

    /// The servers at these addresses: how many are at work, and how many are free.
    pub(crate) fn count(&self, addresses: &[&str]) -> (usize, usize) {
        let pools = lock(&self.pools);
        let there = pools.values().filter(|pool| addresses.contains(&&*pool.address));
        there.fold((0, 0), |(busy, free), pool| {
            let taken = self.size.saturating_sub(pool.room.available_permits());
            (busy + taken, free + lock(&pool.idle).len())
        })
    }

    /// Leaves all servers at this address that nobody uses.
    fn leave(pool: &Pool) {
        let left = std::mem::take(&mut *lock(&pool.idle));
        drop(left);
    }

    /// That a client has waited for so long in vain.
    fn full(&self, start: &Start, wait: Duration) -> Refusal {
        let (user, size, wait) = (&start.user, self.size, wait.as_millis());
        let text = format!("all {size} servers of user \"{user}\" are in use; waited {wait} ms");
        Refusal::full(text, "Raise pool_size in [proxy], or use shorter transactions.")
    }

    /// The servers of such clients at this address.
    fn pool(&self, address: &str, start: &Start) -> Arc<Pool> {
        let new = || Pool::new(address.to_owned(), self.size);
        let key = [address.to_owned(), start.user.clone(), start.database()];
        lock(&self.pools).entry(key).or_insert_with(new).clone()
    }

    /// A server, once there is one; a new one where none is free, and there is room. `None` at the deadline.
    pub(crate) async fn lease(
        &self,
        wanted: Wanted<'_>,
        deadline: Instant,
    ) -> Result<Option<Lease>, Failure> {
        let pool = self.pool(wanted.address, wanted.start);
        let Ok(Ok(permit)) = timeout_at(deadline, pool.room.clone().acquire_owned()).await else {
            return Ok(None);
        };
        let permit = match pool.free(wanted.start, wanted.epoch, permit).await {
            Ok(lease) => return Ok(Some(lease)),
            Err(permit) => permit,
        };
        pool.make_room();
        let opened = timeout(ARRIVE, open(wanted)).await;
        let opened = opened.unwrap_or_else(|_| Err(Failure::Elsewhere("it is slow".to_owned())));
        Ok(Some(Lease { server: opened?, pool, _permit: permit }))
    }

    /// Leaves servers that nobody needs, for as long as the proxy runs.
    pub(crate) async fn keep(self: Arc<Self>) {
        loop {
            sleep(IDLE / 4).await;
            let left: Vec<Server> = {
                let mut pools = lock(&self.pools);
                let left = pools.values().flat_map(|pool| pool.unneeded()).collect();
                // Whoever holds one besides this map has a server, or waits for one.
                pools.retain(|_, pool| Arc::strong_count(pool) > 1 || !lock(&pool.idle).is_empty());
                left
            };
            drop(left);
        }
    }
}

impl Pool {
    fn new(address: String, size: usize) -> Arc<Self> {
        let room = Arc::new(Semaphore::new(size));
        Arc::new(Self {
            address,
            idle: Mutex::default(),
            room,
            asks_numbers: AtomicBool::default(),
        })
    }

    /// A server that nobody uses, where there is one.
    async fn at_once(self: &Arc<Self>, start: &Start, epoch: Option<u64>) -> Option<Lease> {
        let permit = self.room.clone().try_acquire_owned().ok()?;
        self.free(start, epoch, permit).await.ok()
    }

    /// The same for whoever may have one; else the permit is given back.
    async fn free(
        self: &Arc<Self>,
        start: &Start,
        epoch: Option<u64>,
        permit: OwnedSemaphorePermit,
    ) -> Result<Lease, OwnedSemaphorePermit> {
        loop {
            let Some(server) = self.take(start) else { return Err(permit) };
            if server.epoch != epoch {
                continue;
            }
            let Some(mut server) = server.come_here() else { continue };
            if server.is_there().await {
                return Ok(Lease { server, pool: self.clone(), _permit: permit });
            }
        }
    }

    /// The one that was used last: the others may be left.
    fn take(&self, start: &Start) -> Option<Server> {
        let (mut idle, here) = (lock(&self.idle), thread::current().id());
        let fits = |server: &Server| *server.began == *start.raw;
        let near = idle.iter().rposition(|server| server.home == here && fits(server));
        near.or_else(|| idle.iter().rposition(fits)).map(|i| idle.remove(i))
    }

    /// Leaves the servers of other kinds of clients that were free for longest, where a new one would be too many.
    fn make_room(&self) {
        let mut idle = lock(&self.idle);
        let many = idle.len().saturating_sub(self.room.available_permits());
        let left: Vec<Server> = idle.drain(..many).collect();
        drop(idle);
        drop(left);
    }

    fn unneeded(&self) -> Vec<Server> {
        let mut idle = lock(&self.idle);
        let (left, kept) = idle.drain(..).partition(|server| server.idle.elapsed() > IDLE);
        *idle = kept;
        left
    }
}

/// Logs in at a server.
async fn open(wanted: Wanted<'_>) -> Result<Server, Failure> {
    let wire = wanted.reach.begin(wanted.address, wanted.start).await?;
    let entered = match login::again(wire, wanted.start, wanted.keys).await {
        // It has room again as soon as somebody leaves.
        Err(Failure::Words(words)) if is_full(&words) => {
            return Err(Failure::Elsewhere(Failure::Words(words).to_string()));
        }
        entered => entered?,
    };
    match (wanted.epoch, entered.role) {
        (Some(_), Role::Primary) | (None, Role::Standby) => {}
        (Some(_), _) => {
            return Err(Failure::Elsewhere("it does not take writes yet".to_owned()));
        }
        (None, _) => return Err(Failure::Elsewhere("it is no standby any more".to_owned())),
    }
    let now = Instant::now();
    Ok(Server {
        wire: entered.server,
        began: wanted.start.raw.as_slice().into(),
        greeting: entered.greeting.into(),
        key: entered.key,
        known: BTreeSet::new(),
        state: Arc::default(),
        touched_by: None,
        epoch: wanted.epoch,
        home: thread::current().id(),
        born: now,
        idle: now,
    })
}

/// Whether a server refuses since it has too many sessions.
fn is_full(words: &[u8]) -> bool {
    words.get(HEAD..).and_then(|body| field(body, b'C')) == Some("53300")
}

impl Server {
    /// Has this thread hear from it.
    fn come_here(mut self) -> Option<Self> {
        let here = thread::current().id();
        if self.home != here && !self.wire.stream.is_encrypted() {
            self.wire.stream = self.wire.stream.come_here()?;
            self.home = here;
        }
        Some(self)
    }

    /// Whether it is still there. What it has said meanwhile is for its next client.
    async fn is_there(&mut self) -> bool {
        let mut room = [0; 1024];
        let mut room = ReadBuf::new(&mut room);
        let stream = &mut self.wire.stream;
        let said = std::future::poll_fn(|cx| {
            Poll::Ready(std::pin::Pin::new(&mut *stream).poll_read(cx, &mut room))
        });
        match said.await {
            Poll::Pending => true,
            Poll::Ready(Ok(())) if !room.filled().is_empty() => {
                self.wire.rest.extend_from_slice(room.filled());
                // Settings that were changed, and notices. An error is its end.
                self.wire.rest.first() != Some(&b'E')
            }
            Poll::Ready(_) => false,
        }
    }

    /// Makes the session that of a client with this state.
    async fn become_that_of(&mut self, client: u32, state: &Arc<State>) -> Result<(), Failure> {
        let more = self.touched_by.is_some_and(|before| before != client);
        if !more && (Arc::ptr_eq(&self.state, state) || self.state == *state) {
            return Ok(());
        }
        let (messages, answers) = self.state.change(state, more);
        if self.state.has_sql() {
            self.known.clear();
        }
        // What it says of its settings the client knows.
        let mut aside = Vec::new();
        let changed = ask(&mut self.wire, &messages, answers, &mut aside);
        match timeout(ARRIVE, changed).await {
            Ok(Ok(Some(_))) => {
                (self.state, self.touched_by) = (state.clone(), self.touched_by.filter(|_| !more));
                Ok(())
            }
            Ok(Ok(None)) => {
                let text = "the server does not give the session what it had";
                Err(Refusal::over(text.to_owned()).into())
            }
            Ok(Err(error)) => Err(login::gone(error)),
            Err(_) => Err(Failure::Elsewhere("it is slow".to_owned())),
        }
    }
}

impl Lease {
    /// Leaves the server to others.
    fn give_back(mut self) {
        let server = &mut self.server;
        if server.born.elapsed() > LIFE || server.known.len() > STATEMENTS_MAX {
            return;
        }
        server.idle = Instant::now();
        let Self { server, pool, _permit, .. } = self;
        lock(&pool.idle).push(server);
    }
}
