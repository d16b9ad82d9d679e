//! A pool of gRPC connections that enforces call timeouts and reconnects when a peer stops
//! responding.
//!
//! After an outage of a few seconds, TCP waits for its next retransmission long after the network
//! has recovered. So a connection without any response for some time is replaced.
//!
//! However, every handshake adds load to a node that is merely busy, and with hundreds of callers
//! it would never catch up. So each consecutive connection gets a longer timeout than the previous
//! one, and a connection that the kernel monitors gets the longest.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tonic::{Code, Request, Response, Status};

use crate::{Caller, Channel, DialOptions, Error, Identity, Stranger, dial};

/// Interval between reconnects while the shared secret is being rotated.
const GREET_AGAIN: Duration = Duration::from_secs(5);

/// Increase of the stall timeout with each consecutive reconnect, up to `PATIENCE_MAX`.
const PATIENCE: Duration = Duration::from_secs(1);
const PATIENCE_MAX: Duration = Duration::from_secs(4);

/// A node's connections to other nodes, one per address and lane. Separate lanes avoid head-of-line
/// blocking between kinds of traffic.
pub struct Calls<L> {
    identity: Identity,
    options: DialOptions,
    /// Time without a response after which a connection is replaced.
    silent_max: Duration,
    /// Whether the kernel closes a broken connection.
    is_watched: bool,
    open: Mutex<BTreeMap<(String, L), Open>>,
}

struct Open {
    channel: Channel,
    /// Version of the node's credentials when the connection was dialed.
    shown: u64,
    made: Instant,
    /// Distinguishes this connection from later ones with the same key.
    identity: Arc<()>,
    answered_at: Option<Instant>,
    /// Start time of the first call that timed out with no response since.
    silent_since: Option<Instant>,
    /// Time added to the stall timeout for this connection.
    patience: Duration,
    /// Set when the connection has been unresponsive for too long and must be replaced.
    is_left: bool,
}

impl<L: Ord + Copy> Calls<L> {
    /// Creates an empty pool.
    pub fn new(identity: Identity, options: DialOptions, silent_max: Duration) -> Self {
        let is_watched = options.unacknowledged_max.is_some() && identity.keys().is_some();
        Self { identity, options, silent_max, is_watched, open: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(String, L), Open>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes one call to the node at `address`, with `deadline` as its timeout. Dropping the future
    /// cancels the call. `send` must send the request over the given channel.
    ///
    /// # Errors
    /// Returns the node's error status, or a timeout or connection failure.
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
        // The gRPC header informs the peer. The local timeout covers a peer that does not respond
        // at all.
        let answer = tokio::time::timeout(deadline, send(call.channel.clone(), request)).await;
        let answer = answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time")));
        let answer = answer.map_err(|status| match Stranger::among(&status) {
            Some(stranger) => Status::permission_denied(stranger.to_string()),
            None => status,
        });
        call.end = match answer.as_ref().map_err(Status::code) {
            // The client's own timer fails a call with `Cancelled`.
            Err(Code::DeadlineExceeded | Code::Cancelled) => End::Silent,
            // The credentials used on this connection are no longer valid.
            Err(Code::Unauthenticated) => End::Refused,
            _ => End::Answered,
        };
        answer.map(Response::into_inner)
    }

    /// Returns the channel to the node at `address`, for callers that make their own calls.
    ///
    /// # Errors
    /// Fails if the address is malformed.
    pub fn channel(&self, address: &str, lane: L) -> Result<Channel, Error> {
        let mut open = self.lock();
        self.open(&mut open, (address.to_owned(), lane)).map(|known| known.channel.clone())
    }

    /// Returns the pooled connection, or replaces it if it has stalled or the node's credentials
    /// have changed. During secret rotation it also reconnects periodically, because only a
    /// handshake reveals whether the peer has the new secret.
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

/// The outcome of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// The caller dropped the call, at or before its deadline.
    Dropped,
    Answered,
    /// Authentication failed. A new connection may succeed.
    Refused,
    Silent,
}

/// A call in flight. Dropping it updates the health of its connection.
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
