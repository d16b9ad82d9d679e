//! Calls with a deadline, over connections that are kept, and dialled anew where nobody answers.
//!
//! After a cut of some seconds TCP waits for its next retransmission, long after the network is well
//! again. So a connection on which nothing was answered for some time is left behind.
//!
//! But a node that is only busy gets busier by every greeting: with hundreds of callers it would never answer in time
//! again. So each connection in a row gets longer than the one before, and one that the kernel watches gets longest.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tonic::{Code, Request, Response, Status};

use crate::{Caller, Channel, DialOptions, Error, Identity, Stranger, dial};

/// How often connections are made anew while the secret changes.
const GREET_AGAIN: Duration = Duration::from_secs(5);

/// So much longer each connection in a row is waited for, and at most.
const PATIENCE: Duration = Duration::from_secs(1);
const PATIENCE_MAX: Duration = Duration::from_secs(4);

/// The calls of a node to others, over one connection to each address and lane. Lanes are
/// connections of their own: what goes over one never stands before what goes over another.
pub struct Calls<L> {
    identity: Identity,
    options: DialOptions,
    /// For how long calls may go unanswered until the connection is left.
    silent_max: Duration,
    /// Whether the kernel ends a connection that is cut.
    is_watched: bool,
    open: Mutex<BTreeMap<(String, L), Open>>,
}

struct Open {
    channel: Channel,
    /// What the node showed when it was dialled, and when that was.
    shown: u64,
    made: Instant,
    /// Tells this connection from one that was dialled after it.
    identity: Arc<()>,
    answered_at: Option<Instant>,
    /// When the first call began that was given up without an answer to it or to a later one.
    silent_since: Option<Instant>,
    /// For how much longer than usual it may be silent.
    patience: Duration,
    /// It was silent for too long.
    is_left: bool,
}

impl<L: Ord + Copy> Calls<L> {
    /// No connection yet.
    pub fn new(identity: Identity, options: DialOptions, silent_max: Duration) -> Self {
        let is_watched = options.unacknowledged_max.is_some() && identity.keys().is_some();
        Self { identity, options, silent_max, is_watched, open: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(String, L), Open>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes one call to the node at `address`, which is given up after `deadline`. Whoever gives it
    /// up before may just drop it. `send` is to send the request over the connection that it gets.
    ///
    /// # Errors
    /// What the node answered, or that nobody did.
    pub async fn call<M, R, F>(
        &self,
        (address, lane): (&str, L),
        deadline: Duration,
        message: M,
        send: impl FnOnce(Channel, Request<M>) -> F,
    ) -> Result<R, Status>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let call = self.begin(address, lane, deadline);
        let mut call = call.map_err(|error| Status::unavailable(error.to_string()))?;
        let mut request = Request::new(message);
        request.set_timeout(deadline);
        // The header tells the other side; this bound holds where nobody answers at all.
        let answer = tokio::time::timeout(deadline, send(call.channel.clone(), request)).await;
        let answer = answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time")));
        let answer = answer.map_err(|status| match Stranger::among(&status) {
            Some(stranger) => Status::permission_denied(stranger.to_string()),
            None => status,
        });
        call.end = match answer.as_ref().map_err(Status::code) {
            // The client's own timer ends a call with `Cancelled`.
            Err(Code::DeadlineExceeded | Code::Cancelled) => End::Silent,
            // What was shown over this connection is out of force.
            Err(Code::Unauthenticated) => End::Refused,
            _ => End::Answered,
        };
        answer.map(Response::into_inner)
    }

    /// The connection to the node at `address`, for whoever makes the calls himself.
    ///
    /// # Errors
    /// The address is none.
    pub fn channel(&self, address: &str, lane: L) -> Result<Channel, Error> {
        let mut open = self.lock();
        self.open(&mut open, (address.to_owned(), lane)).map(|known| known.channel.clone())
    }

    /// The connection that is kept, or another in its place: what a node shows may have changed since,
    /// and while the secret changes it finds out in a greeting whether the other side has the new one.
    fn open<'a>(
        &self,
        open: &'a mut BTreeMap<(String, L), Open>,
        key: (String, L),
    ) -> Result<&'a mut Open, Error> {
        let (shown, changes) = self.identity.version();
        let is_old =
            |known: &Open| known.shown != shown || changes && known.made.elapsed() >= GREET_AGAIN;
        let left = open.get(&key).filter(|known| known.is_left);
        let patience = left.map(|left| (left.patience + PATIENCE).min(PATIENCE_MAX));
        if patience.is_some() || open.get(&key).is_some_and(is_old) {
            open.remove(&key);
        }
        Ok(match open.entry(key) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(place) => {
                let caller = Caller::Node(self.identity.clone());
                let channel = dial(&place.key().0, caller, &self.options)?;
                place.insert(Open {
                    channel,
                    shown,
                    made: Instant::now(),
                    identity: Arc::default(),
                    answered_at: None,
                    silent_since: None,
                    patience: patience.unwrap_or_default(),
                    is_left: false,
                })
            }
        })
    }

    fn begin(&self, address: &str, lane: L, deadline: Duration) -> Result<Call<'_, L>, Error> {
        let key = (address.to_owned(), lane);
        let mut open = self.lock();
        let known = self.open(&mut open, key.clone())?;
        let (channel, identity) = (known.channel.clone(), known.identity.clone());
        let end = End::Dropped;
        Ok(Call { calls: self, key, channel, identity, begun: Instant::now(), deadline, end })
    }
}

/// How a call ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// Its caller gave it up: at its deadline, or before.
    Dropped,
    Answered,
    /// Another connection may be let in.
    Refused,
    Silent,
}

/// A call on its way.
struct Call<'a, L: Ord + Copy> {
    calls: &'a Calls<L>,
    key: (String, L),
    channel: Channel,
    identity: Arc<()>,
    begun: Instant,
    deadline: Duration,
    end: End,
}

impl<L: Ord + Copy> Drop for Call<'_, L> {
    fn drop(&mut self) {
        let now = Instant::now();
        let mut open = self.calls.lock();
        let Some(known) = open.get_mut(&self.key) else { return };
        if !Arc::ptr_eq(&known.identity, &self.identity) {
            return;
        }
        if self.end == End::Refused {
            open.remove(&self.key);
            return;
        }
        if self.end == End::Answered {
            (known.answered_at, known.silent_since) = (Some(now), None);
            known.patience = if self.calls.is_watched { PATIENCE_MAX } else { Duration::ZERO };
            return;
        }
        let in_time = self.end == End::Dropped && now < self.begun + self.deadline;
        if in_time || known.answered_at.is_some_and(|at| at >= self.begun) {
            return;
        }
        let since = *known.silent_since.get_or_insert(self.begun);
        known.is_left |=
            now.saturating_duration_since(since) >= self.calls.silent_max + known.patience;
    }
}
