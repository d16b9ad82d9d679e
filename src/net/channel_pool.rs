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
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use quorate_types::lock::MutexExt;
use tonic::{Code, Request, Response, Status};

use crate::{CallerCredentials, Channel, DialOptions, Error, NodeIdentity, UntrustedPeer, dial};

/// Interval at which pooled connections are re-established while the nodes' shared secret is being
/// rotated, to learn whether the peer has the new secret.
const ROTATION_RECONNECT_INTERVAL: Duration = Duration::from_secs(5);

/// Amount added to an unresponsive gRPC connection's timeout with each consecutive reconnect, up to
/// `STALL_BACKOFF_MAX`.
const STALL_BACKOFF: Duration = Duration::from_secs(1);
const STALL_BACKOFF_MAX: Duration = Duration::from_secs(4);

/// A node's pooled gRPC connections to other nodes, one per address and kind of traffic (lane).
/// Separate lanes avoid head-of-line blocking.
pub struct ChannelPool<L> {
    identity: NodeIdentity,
    options: DialOptions,
    /// Time without a response after which a connection is replaced.
    stall_timeout: Duration,
    /// Whether `TCP_USER_TIMEOUT` is set, so that the kernel closes a broken connection.
    has_tcp_timeout: bool,
    connections: Mutex<BTreeMap<(String, L), PooledChannel>>,
}

struct PooledChannel {
    channel: Channel,
    /// Version of the node's credentials when the connection was dialed.
    credentials_version: u64,
    created_at: Instant,
    /// Distinguishes this pooled connection from later ones that replace it for the same address
    /// and kind of traffic.
    id: Arc<()>,
    last_response_at: Option<Instant>,
    /// Start time of the earliest RPC that has timed out since this connection's last response.
    stalled_since: Option<Instant>,
    /// Extra time that this connection may stay unresponsive before it is replaced, on top of the
    /// pool's stall timeout.
    extra_timeout: Duration,
    /// Set when the connection has been unresponsive for too long and must be replaced.
    is_stalled: bool,
}

impl<L: Ord + Copy> ChannelPool<L> {
    /// Creates an empty pool of gRPC connections to other nodes.
    pub fn new(identity: NodeIdentity, options: DialOptions, stall_timeout: Duration) -> Self {
        let has_tcp_timeout =
            options.tcp_user_timeout.is_some() && identity.certificates().is_some();
        Self { identity, options, stall_timeout, has_tcp_timeout, connections: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(String, L), PooledChannel>> {
        self.connections.lock_unpoisoned()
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
        let call = self.begin_call(address, lane, deadline);
        let mut call = call.map_err(|error| Status::unavailable(error.to_string()))?;
        let mut request = Request::new(message);
        request.set_timeout(deadline);
        // The gRPC header informs the peer. The local timeout covers a peer that does not respond
        // at all.
        let result = tokio::time::timeout(deadline, send(call.channel.clone(), request)).await;
        let result =
            result.unwrap_or_else(|_| Err(Status::deadline_exceeded("the request timed out")));
        let result = result.map_err(|status| match UntrustedPeer::find_in(&status) {
            Some(untrusted) => Status::permission_denied(untrusted.to_string()),
            None => status,
        });
        call.outcome = match result.as_ref().map_err(Status::code) {
            // The client's own timer fails a call with `Cancelled`.
            Err(Code::DeadlineExceeded | Code::Cancelled) => CallOutcome::TimedOut,
            // The credentials used on this connection are no longer valid.
            Err(Code::Unauthenticated) => CallOutcome::Unauthenticated,
            _ => CallOutcome::Responded,
        };
        result.map(Response::into_inner)
    }

    /// Returns the channel to the node at `address`, for callers that make their own calls.
    ///
    /// # Errors
    /// Fails if the address is malformed.
    pub fn channel(&self, address: &str, lane: L) -> Result<Channel, Error> {
        let mut connections = self.lock();
        self.connections(&mut connections, (address.to_owned(), lane))
            .map(|pooled| pooled.channel.clone())
    }

    /// Returns the pooled connection, or replaces it if it has stalled or the node's credentials
    /// have changed. During secret rotation it also reconnects periodically, because only a
    /// handshake reveals whether the peer has the new secret.
    fn connections<'a>(
        &self,
        connections: &'a mut BTreeMap<(String, L), PooledChannel>,
        key: (String, L),
    ) -> Result<&'a mut PooledChannel, Error> {
        let (version, rotating) = self.identity.version();
        let is_old = |pooled: &PooledChannel| {
            pooled.credentials_version != version
                || rotating && pooled.created_at.elapsed() >= ROTATION_RECONNECT_INTERVAL
        };
        let stalled = connections.get(&key).filter(|pooled| pooled.is_stalled);
        let extra_timeout =
            stalled.map(|stalled| (stalled.extra_timeout + STALL_BACKOFF).min(STALL_BACKOFF_MAX));
        if extra_timeout.is_some() || connections.get(&key).is_some_and(is_old) {
            connections.remove(&key);
        }
        Ok(match connections.entry(key) {
            Entry::Occupied(pooled) => pooled.into_mut(),
            Entry::Vacant(slot) => {
                let caller = CallerCredentials::Node(self.identity.clone());
                let channel = dial(&slot.key().0, caller, &self.options)?;
                slot.insert(PooledChannel {
                    channel,
                    credentials_version: version,
                    created_at: Instant::now(),
                    id: Arc::default(),
                    last_response_at: None,
                    stalled_since: None,
                    extra_timeout: extra_timeout.unwrap_or_default(),
                    is_stalled: false,
                })
            }
        })
    }

    fn begin_call(
        &self,
        address: &str,
        lane: L,
        deadline: Duration,
    ) -> Result<InFlightCall<'_, L>, Error> {
        let key = (address.to_owned(), lane);
        let mut connections = self.lock();
        let pooled = self.connections(&mut connections, key.clone())?;
        let (channel, channel_id) = (pooled.channel.clone(), pooled.id.clone());
        let outcome = CallOutcome::Dropped;
        Ok(InFlightCall {
            pool: self,
            key,
            channel,
            channel_id,
            started_at: Instant::now(),
            timeout: deadline,
            outcome,
        })
    }
}

/// The outcome of an RPC, used to track the health of its connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CallOutcome {
    /// The caller dropped the call, at or before its deadline.
    Dropped,
    Responded,
    /// The RPC failed authentication. It may succeed on a new connection.
    Unauthenticated,
    TimedOut,
}

/// A call in flight. Dropping it updates the health of its connection.
struct InFlightCall<'a, L: Ord + Copy> {
    pool: &'a ChannelPool<L>,
    key: (String, L),
    channel: Channel,
    channel_id: Arc<()>,
    started_at: Instant,
    timeout: Duration,
    outcome: CallOutcome,
}

impl<L: Ord + Copy> Drop for InFlightCall<'_, L> {
    fn drop(&mut self) {
        let now = Instant::now();
        let mut connections = self.pool.lock();
        let Some(pooled) = connections.get_mut(&self.key) else { return };
        if !Arc::ptr_eq(&pooled.id, &self.channel_id) {
            return;
        }
        if self.outcome == CallOutcome::Unauthenticated {
            connections.remove(&self.key);
            return;
        }
        if self.outcome == CallOutcome::Responded {
            (pooled.last_response_at, pooled.stalled_since) = (Some(now), None);
            pooled.extra_timeout =
                if self.pool.has_tcp_timeout { STALL_BACKOFF_MAX } else { Duration::ZERO };
            return;
        }
        let in_time = self.outcome == CallOutcome::Dropped && now < self.started_at + self.timeout;
        if in_time || pooled.last_response_at.is_some_and(|at| at >= self.started_at) {
            return;
        }
        let since = *pooled.stalled_since.get_or_insert(self.started_at);
        pooled.is_stalled |=
            now.saturating_duration_since(since) >= self.pool.stall_timeout + pooled.extra_timeout;
    }
}
