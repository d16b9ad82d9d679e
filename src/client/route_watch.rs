//! Follows the routes of some clusters across changes of the Raft leader.
//!
//! A leader that is slow is usually overloaded, and all proxies notice that at the same time. They
//! must not add to its load, so they keep their streams, ask only the other controllers whether
//! there is a new leader, and back off after timeouts.

use std::time::Duration;

use quorate_pb::v1;
use tokio::time::{Instant, sleep, timeout};

use crate::{Client, Error, MIN_ENDPOINT_TIMEOUT, RouteStream};

/// After this long without an update the watch looks for another leader. It keeps listening to the
/// current one, which sends a heartbeat every second.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1300);
/// After this long without an update the watch drops its stream and tries all controllers.
const STREAM_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before searching for the leader again.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// Delay after the leader has refused the watch, for example because it has too many.
const REFUSAL_BACKOFF: Duration = Duration::from_secs(1);
/// Maximum number of times that consecutive slow attempts double the timeout and the backoff.
const DOUBLINGS_MAX: u32 = 3;
/// Time for which a late update extends the heartbeat timeout, and the longest extension.
const LATENESS_TTL: Duration = Duration::from_secs(10);
const EXTENSION_MAX: Duration = Duration::from_secs(5);

/// A change of routes, or a heartbeat.
#[derive(Debug)]
pub struct RouteUpdate {
    /// The changes. The first update of a stream lists all requested clusters that exist.
    pub changes: v1::WatchRoutesResponse,
    /// For the first update of a stream, a client that is connected to its leader.
    pub new_leader: Option<Client>,
}

/// A watch of routes that finds the leader, and finds it again when it changes.
#[derive(Debug)]
pub struct RouteWatch {
    client: Client,
    request: v1::WatchRoutesRequest,
    stream: Option<RouteStream>,
    /// By how much a recent update was late, and when it arrived.
    lateness: Option<(Duration, Instant)>,
}

impl RouteWatch {
    /// Creates the watch. It connects when [`Self::next`] is called.
    pub fn new(client: Client, request: v1::WatchRoutesRequest) -> Self {
        Self { client, request, stream: None, lateness: None }
    }

    /// Waits for the next update, however long there is no leader. Calls `on_failure` with the
    /// reason of each failed search for one.
    pub async fn next(&mut self, mut on_failure: impl FnMut(&str) + Send) -> RouteUpdate {
        let (client, request) = (&self.client, &self.request);
        let mut replacement = None;
        if let Some(stream) = &mut self.stream {
            let started = Instant::now();
            // A leader that was slow is likely to be slow again, and each search costs connections.
            let lateness = self.lateness.filter(|(_, at)| started - *at < LATENESS_TTL);
            let search_delay = HEARTBEAT_TIMEOUT
                + lateness
                    .map_or(Duration::ZERO, |(by, _)| (HEARTBEAT_TIMEOUT + by).min(EXTENSION_MAX));
            let search = async {
                sleep(search_delay).await;
                let others = Client { excluded: client.leader.clone(), ..client.clone() };
                // Boxed, so that each heartbeat does not move a large future.
                let among_others = Box::pin(find_leader(others, request, &mut on_failure));
                timeout(STREAM_TIMEOUT - search_delay, among_others).await.ok()
            };
            tokio::select! {
                biased;
                message = stream.message() => match message {
                    Ok(Some(changes)) => {
                        if let Some(by) = started.elapsed().checked_sub(HEARTBEAT_TIMEOUT) {
                            self.lateness = Some((by, Instant::now()));
                        }
                        return self.update(changes, None);
                    }
                    Ok(None) | Err(_) => sleep(jittered(RETRY_BACKOFF)).await,
                },
                found = search => replacement = found,
            }
        }
        (self.stream, self.lateness) = (None, None);
        let (client, stream, first) = match replacement {
            Some(found) => found,
            None => Box::pin(find_leader(client.clone(), request, &mut on_failure)).await,
        };
        (self.client, self.stream) = (client.clone(), Some(stream));
        self.update(first, Some(client))
    }

    fn update(&self, changes: v1::WatchRoutesResponse, new_leader: Option<Client>) -> RouteUpdate {
        if !changes.controllers.is_empty() {
            self.client.remember_controllers(changes.controllers.iter().cloned());
        }
        RouteUpdate { changes, new_leader }
    }
}

/// Retries until a leader has sent its first update.
async fn find_leader(
    mut client: Client,
    request: &v1::WatchRoutesRequest,
    on_failure: &mut (impl FnMut(&str) + Send),
) -> (Client, RouteStream, v1::WatchRoutesResponse) {
    let (limit, mut doublings) = (client.limit, 0);
    loop {
        let started = Instant::now();
        client.limit = limit * (1 << doublings);
        let mut backoff = RETRY_BACKOFF * (1 << doublings);
        let reason = match client.watch_routes(request).await {
            Ok(mut stream) => match timeout(client.limit, stream.message()).await {
                Ok(Ok(Some(first))) => {
                    return (Client { limit, excluded: None, ..client }, stream, first);
                }
                Ok(Ok(None)) => "the Raft leader closed the stream".to_owned(),
                Ok(Err(status)) => status.message().to_owned(),
                Err(_) => "timed out waiting for the Raft leader".to_owned(),
            },
            Err(error @ Error::Refused(_)) => {
                backoff = REFUSAL_BACKOFF;
                error.to_string()
            }
            Err(error) => error.to_string(),
        };
        on_failure(&reason);
        let was_slow = started.elapsed() >= MIN_ENDPOINT_TIMEOUT;
        doublings = if was_slow { DOUBLINGS_MAX.min(doublings + 1) } else { 0 };
        sleep(jittered(backoff)).await;
    }
}

/// Returns 50 to 150 percent of `delay`, so that proxies do not retry in step.
fn jittered(delay: Duration) -> Duration {
    let random = getrandom::u32().unwrap_or(u32::MAX / 2);
    delay.mul_f64(0.5 + f64::from(random) / f64::from(u32::MAX))
}
