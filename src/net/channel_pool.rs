//! A pool of gRPC connections that enforces call timeouts and reconnects when a peer stops
//! responding.
//!
//! After an outage of a few seconds, TCP waits for its next retransmission long after the network
//! has recovered. So a connection without any response for some time is replaced.
//!
//! However, every handshake adds load to a node that is merely busy, and with hundreds of callers
//! it would never catch up. So each consecutive connection gets a longer timeout than the previous
//! one, and a connection that the kernel monitors gets a long one from its handshake on.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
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
/// The extra timeout of a connection that the kernel closes if the network fails, and that of each
/// replacement. If such a connection is open but silent, the peer is most likely busy.
const MONITORED_TIMEOUT: Duration = Duration::from_secs(4);
const MONITORED_TIMEOUT_MAX: Duration = Duration::from_secs(8);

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
    dialed: AtomicU64,
}

/// Distinguishes a pooled connection from those that replace it. It is in the extensions of each
/// request, for callers that keep a stream open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChannelId(u64);

struct PooledChannel {
    channel: Channel,
    /// Version of the node's credentials when the connection was dialed.
    credentials_version: u64,
    created_at: Instant,
    id: ChannelId,
    last_response_at: Option<Instant>,
    /// Start time of the earliest RPC that has timed out since this connection's last response.
    stalled_since: Option<Instant>,
    /// Number of connections before this one that stalled, with no response since.
    stalls: u32,
    /// Set when the connection has been unresponsive for too long and must be replaced.
    is_stalled: bool,
}

impl<L: Ord + Copy> ChannelPool<L> {
    /// Creates an empty pool of gRPC connections to other nodes.
    pub fn new(identity: NodeIdentity, options: DialOptions, stall_timeout: Duration) -> Self {
        let has_tcp_timeout =
            options.tcp_user_timeout.is_some() && identity.certificates().is_some();
        let (connections, dialed) = Default::default();
        Self { identity, options, stall_timeout, has_tcp_timeout, connections, dialed }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(String, L), PooledChannel>> {
        self.connections.lock_unpoisoned()
    }

    /// Returns the extra timeout of a connection after this many consecutive ones have stalled.
    fn extra_timeout(&self, stalls: u32) -> Duration {
        match (self.has_tcp_timeout, stalls) {
            (true, 0) => MONITORED_TIMEOUT,
            (true, _) => MONITORED_TIMEOUT_MAX,
            (false, _) => STALL_BACKOFF.saturating_mul(stalls).min(STALL_BACKOFF_MAX),
        }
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
        request.extensions_mut().insert(call.channel_id);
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
        let stalls = stalled.map(|stalled| stalled.stalls.saturating_add(1));
        if stalls.is_some() || connections.get(&key).is_some_and(is_old) {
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
                    id: ChannelId(self.dialed.fetch_add(1, Ordering::Relaxed)),
                    last_response_at: None,
                    stalled_since: None,
                    stalls: stalls.unwrap_or_default(),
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
        let (channel, channel_id) = (pooled.channel.clone(), pooled.id);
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
    channel_id: ChannelId,
    started_at: Instant,
    timeout: Duration,
    outcome: CallOutcome,
}

impl<L: Ord + Copy> Drop for InFlightCall<'_, L> {
    fn drop(&mut self) {
        let now = Instant::now();
        let mut connections = self.pool.lock();
        let Some(pooled) = connections.get_mut(&self.key) else { return };
        if pooled.id != self.channel_id {
            return;
        }
        if self.outcome == CallOutcome::Unauthenticated {
            connections.remove(&self.key);
            return;
        }
        if self.outcome == CallOutcome::Responded {
            (pooled.last_response_at, pooled.stalled_since) = (Some(now), None);
            pooled.stalls = 0;
            return;
        }
        let in_time = self.outcome == CallOutcome::Dropped && now < self.started_at + self.timeout;
        if in_time || pooled.last_response_at.is_some_and(|at| at >= self.started_at) {
            return;
        }
        let since = *pooled.stalled_since.get_or_insert(self.started_at);
        let timeout = self.pool.stall_timeout + self.pool.extra_timeout(pooled.stalls);
        pooled.is_stalled |= now.saturating_duration_since(since) >= timeout;
    }
}
