//! The part of a request that asks a follower to forward it to the leader.
//!
//! It is one more field of the request's JSON object. Versions that do not forward ignore it.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::wire::{self, TransportError};

/// Maximum time that a Raft follower waits for the leader's reply to a forwarded request.
const TIMEOUT_MAX: Duration = Duration::from_secs(30);

#[derive(Serialize, Deserialize)]
struct Forward {
    /// Addresses of the controllers that the caller cannot reach.
    unreachable: BTreeSet<String>,
    timeout_ms: u64,
}

#[derive(Serialize)]
struct Envelope<'a, Q> {
    #[serde(flatten)]
    request: &'a Q,
    forward: Forward,
}

/// Encodes a request that is to be forwarded if the leader is one of `unreachable`.
pub fn encode<Q: Serialize>(
    request: &Q,
    unreachable: BTreeSet<String>,
    timeout: Duration,
) -> Result<Vec<u8>, TransportError> {
    if unreachable.is_empty() {
        return wire::encode(request);
    }
    let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
    wire::encode(&Envelope { request, forward: Forward { unreachable, timeout_ms } })
}

/// Returns the request to forward to `leader` and its timeout, if the caller asked for forwarding.
/// The returned request no longer asks for forwarding, so a request is forwarded at most once.
pub fn unwrap_for(body: &[u8], leader: &str) -> Option<(Vec<u8>, Duration)> {
    let mut request: Map<String, Value> = wire::decode(body).ok()?;
    let forward: Forward = serde_json::from_value(request.remove("forward")?).ok()?;
    if !forward.unreachable.contains(leader) {
        return None;
    }
    let timeout = Duration::from_millis(forward.timeout_ms).min(TIMEOUT_MAX);
    Some((wire::encode(&request).ok()?, timeout))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::PollRequest;

    #[test]
    fn a_request_is_forwarded_once_and_only_to_an_unreachable_leader() {
        let request: PollRequest =
            wire::decode(br#"{"clusters":["main"],"known_index":7,"wait_ms":500}"#).unwrap();
        let second = Duration::from_secs(1);
        let body = encode(&request, BTreeSet::from(["n1:7400".to_owned()]), second).unwrap();
        assert_eq!(wire::decode::<PollRequest>(&body).unwrap(), request);
        assert_eq!(unwrap_for(&body, "n2:7400"), None);
        let (forwarded, timeout) = unwrap_for(&body, "n1:7400").unwrap();
        assert_eq!((wire::decode::<PollRequest>(&forwarded).unwrap(), timeout), (request, second));
        assert_eq!(unwrap_for(&forwarded, "n1:7400"), None);
    }
}
