//! Keeps the connections of a busy pool on their threads.
//!
//! A handoff to another thread wakes that thread and registers the socket again. With TLS the socket
//! stays, so every reply wakes both threads. A client on the connection's thread may therefore
//! overtake clients that arrived just before it.

use std::time::Duration;

use tokio::time::Instant;

/// How much later than the first client one may have arrived and still overtake it: at most this
/// long, and at most one part in `WAIT_DIVISOR` of the first one's wait.
const OVERTAKE_MAX: Duration = Duration::from_millis(5);
const WAIT_DIVISOR: u32 = 4;
/// Maximum number of waiting clients that are examined for one handoff.
const CANDIDATES_MAX: usize = 64;

/// Returns the index of the client that gets a connection. `queue` has each client's time of
/// arrival, in order, and whether it can use the connection on the same thread.
pub(super) fn choose(
    mut queue: impl Iterator<Item = (Instant, bool)>,
    now: impl FnOnce() -> Instant,
) -> usize {
    let Some((first, false)) = queue.next() else { return 0 };
    let latest = first + OVERTAKE_MAX.min((now() - first) / WAIT_DIVISOR);
    let mut candidates = queue.take(CANDIDATES_MAX).take_while(|(since, _)| *since <= latest);
    candidates.position(|(_, is_local)| is_local).map_or(0, |index| index + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_client_that_arrived_just_after_the_first_overtakes_it() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let chosen = |queue: &[(u64, bool)], now| {
            choose(queue.iter().map(|(ms, is_local)| (at(*ms), *is_local)), || at(now))
        };
        assert_eq!(chosen(&[(0, true), (1, true)], 12), 0);
        assert_eq!(chosen(&[(0, false), (1, false)], 12), 0);
        assert_eq!(chosen(&[(0, false), (1, false), (2, true), (3, true)], 12), 2);
        assert_eq!(chosen(&[(0, false), (4, true)], 12), 0, "a third of the wait");
        assert_eq!(chosen(&[(0, false), (6, true)], 1000), 0, "the first must not starve");
    }
}
