//! Fuzz target for the protocol between the agent and a guard, which may be of another version.

use quorate_guard::protocol::{PACKET_BYTES_MAX, Reply, Request};
use quorate_guard::status::TreeState;

use crate::alloc;

/// Decodes the input both as a request and as a reply.
pub fn run(bytes: &[u8]) {
    let packet = bytes.get(..PACKET_BYTES_MAX).unwrap_or(bytes);
    let bytes_max = 16 * 1024 + 64 * packet.len();
    let mut written = Vec::new();
    let request = alloc::with_memory_limit(bytes_max, "a request", || Request::decode(packet));
    if let Ok((id, request)) = request {
        request.encode(id, &mut written);
        // Requests are strict: each has exactly one encoding.
        assert_eq!(written, packet, "{request:?}");
    }
    let reply = alloc::with_memory_limit(bytes_max, "a reply", || Reply::decode(packet));
    if let Ok((id, reply)) = reply {
        reply.encode(id, &mut written);
        assert_eq!(Reply::decode(&written), Ok((id, reply.clone())));
        // Later versions may append bytes.
        assert!(packet.starts_with(&written), "{reply:?}");
        assert_ne!(reply, Reply::Event(TreeState::Lost), "the guard never sends TreeState::Lost");
    }
}
