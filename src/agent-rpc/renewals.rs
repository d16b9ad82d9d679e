//! Decides when a node sends its next lease renewal, which is also its heartbeat.
//!
//! A renewal that is repeated through a follower costs the control plane several times as much as
//! the first. If all nodes did that to a slow leader, it would never catch up. So only a node whose
//! primary would otherwise stop keeps sending. The others wait for each reply, and their load falls
//! as the leader's latency rises.

use std::time::Duration;

use quorate_domain::protocol::lease::LeaseTiming;
use quorate_types::BootTime;

use crate::client::RpcClient;
use crate::pipeline::{CompletedCall, Pipeline};
use crate::wire::{Method, RenewReply, RenewRequest, Transport};

/// Delay after which an unanswered renewal is also sent to the next controller. The first request
/// stays open.
const HEDGE_DELAY: Duration = Duration::from_millis(400);
/// Maximum timeout of a request that a lease depends on. It bounds the number of open requests when
/// leases are very long.
const TIMEOUT_MAX: Duration = Duration::from_secs(10);
/// Time added to the timeout of any other request, as a multiple of the pacing's reply allowance.
const TIMEOUT_PER_ALLOWANCE: u32 = 20;
/// Delay after a failed renewal.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// Renewal timing requirements, combined over all leases of a node.
#[derive(Debug, Clone, Copy)]
pub struct RenewalNeeds {
    /// The shortest renewal interval.
    pub interval: Duration,
    /// The longest time after a request in which its reply extends a lease; `None` without leases.
    window: Option<Duration>,
    /// The shortest time by which a renewal may be late before the leader suspects its primary.
    margin: Duration,
    /// Whether failsafe extends every lease that the leader does not.
    has_failsafe: bool,
}

impl Default for RenewalNeeds {
    fn default() -> Self {
        let interval = LeaseTiming::default().renew_interval();
        Self { interval, window: None, margin: Duration::MAX, has_failsafe: true }
    }
}

impl RenewalNeeds {
    /// Adds a lease that the node holds or asks for.
    pub fn add_lease(&mut self, timing: &LeaseTiming, has_failsafe: bool) {
        let margin = timing.suspect_timeout().saturating_sub(timing.renew_interval());
        self.interval = self.interval.min(timing.renew_interval());
        self.window = self.window.max(Some(timing.write_window()));
        self.margin = self.margin.min(margin);
        self.has_failsafe &= has_failsafe;
    }
}

/// The open renewals of a node, each with a key `K` of the caller, and the time of the next.
pub struct Renewals<'a, T, K> {
    client: &'a RpcClient<T>,
    requests: Pipeline<'a, T, K, RenewReply>,
    needs: RenewalNeeds,
    due: BootTime,
    /// Whether the next renewal does not wait for the reply to the previous one.
    is_forced: bool,
}

impl<'a, T: Transport, K> Renewals<'a, T, K> {
    /// Creates a schedule whose first renewal is due at once.
    pub fn new(client: &'a RpcClient<T>) -> Self {
        let requests = Pipeline::new(client, Method::Renew, HEDGE_DELAY);
        let (needs, due) = Default::default();
        Self { client, requests, needs, due, is_forced: false }
    }

    /// Takes the node's current needs. Returns `true` if a renewal has become overdue. The next one
    /// is then due at once, and goes to another controller.
    pub fn update(&mut self, needs: RenewalNeeds, now: BootTime) -> bool {
        if !needs.has_failsafe && !self.allowance().is_zero() {
            self.requests.shorten_waits(|_| true);
        }
        self.needs = needs;
        let is_overdue = self.requests.expire(now);
        self.is_forced |= is_overdue;
        is_overdue
    }

    /// Makes a renewal due at once, for a new claim or a new leader.
    pub fn force(&mut self) {
        self.is_forced = true;
    }

    /// Returns the extra time that the leader gets for its reply. A node that has only lost its link
    /// to the leader must still have time to renew through a follower.
    fn allowance(&self) -> Duration {
        let spare = self.needs.margin.saturating_sub(2 * HEDGE_DELAY);
        match self.needs.has_failsafe {
            true => self.client.heartbeat_pacing().reply_allowance().min(spare),
            false => Duration::ZERO,
        }
    }

    /// Returns when the next renewal is due, unless a reply arrives first.
    pub fn due_at(&self) -> BootTime {
        let awaits_reply = self.needs.window.is_none() || !self.allowance().is_zero();
        match self.requests.overdue_at() {
            _ if self.is_forced => BootTime::default(),
            Some(overdue_at) if awaits_reply => overdue_at,
            Some(overdue_at) => overdue_at.min(self.due),
            None => self.due,
        }
    }

    /// Sends a renewal. `now` must have been read before this call.
    pub fn send(&mut self, request: &RenewRequest, key: K, now: BootTime) {
        let window = self.needs.window.unwrap_or(2 * LeaseTiming::default().write_window());
        let (mut timeout, allowance) = (window.clamp(HEDGE_DELAY, TIMEOUT_MAX), self.allowance());
        let mut wait = self.requests.usual_wait(timeout);
        if !allowance.is_zero() {
            // A reply that is too late for any lease still tells how slow the leader is.
            timeout += TIMEOUT_PER_ALLOWANCE * allowance;
            // This can exceed the margin: a slow link looks the same as an overloaded leader.
            let slow = (2 * self.requests.latency()).min(timeout / 4);
            wait = wait.max(HEDGE_DELAY + allowance).max(slow);
        }
        self.requests.send_with_wait(request, key, now, wait, timeout);
        (self.due, self.is_forced) = (now.plus(self.needs.interval.max(HEDGE_DELAY)), false);
    }

    /// Waits for the outcome of a renewal, and schedules the next. Cancel safe.
    pub async fn next(&mut self, now: impl Fn() -> BootTime) -> CompletedCall<K, RenewReply> {
        let completed = self.requests.next(&now).await;
        match completed.result {
            Ok(_) if completed.is_newest => self.due = completed.sent.plus(self.needs.interval),
            Ok(_) => {}
            Err(_) => self.retry(now()),
        }
        completed
    }

    /// Schedules a retry soon, because the lease has to outlive a Raft election.
    pub fn retry(&mut self, now: BootTime) {
        self.due = now.plus(self.client.retry_pacing().renew_backoff(RETRY_BACKOFF));
    }

    /// Moves the next renewal forward to `at`, if it is due later.
    pub fn advance_to(&mut self, at: BootTime) {
        self.due = self.due.min(at);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_domain::fixture::at_ms;
    use quorate_types::NodeName;

    use super::*;
    use crate::client::UnreachableTransport;
    use crate::pacing::Pacing;

    /// Returns the times of the renewals in the first two seconds without a reply. Each must go to
    /// another controller than the previous one.
    fn unanswered(clusters: u32, timing: LeaseTiming, has_failsafe: fn(u64) -> bool) -> Vec<u64> {
        let client = RpcClient::new(Arc::new(UnreachableTransport), vec!["n1".into(), "n2".into()]);
        client.set_heartbeat(true);
        client.set_pacing(Pacing(clusters));
        let request = RenewRequest {
            node: NodeName::new("n4").unwrap(),
            claims: Vec::new(),
            timing_changes: Default::default(),
            generation: Default::default(),
            heartbeat: None,
        };
        let mut renewals = Renewals::new(&client);
        let mut previous = String::new();
        let is_sent = |ms: &u64| {
            let (mut needs, now) = (RenewalNeeds::default(), at_ms(*ms));
            needs.add_lease(&timing, has_failsafe(*ms));
            renewals.update(needs, now);
            let is_due = now >= renewals.due_at();
            if is_due {
                assert_ne!(std::mem::replace(&mut previous, client.target()), previous, "{ms}");
                renewals.send(&request, (), now);
            }
            is_due
        };
        (0..2000).filter(is_sent).collect()
    }

    #[test]
    fn only_a_failsafe_lease_in_a_large_control_plane_waits_for_a_slow_leader() {
        let (timing, eager) = (LeaseTiming::default(), [0, 400, 800, 1200, 1600]);
        assert_eq!(unanswered(10_000, timing, |_| true), [0, 1200]);
        assert_eq!(unanswered(10_000, timing, |_| false), eager);
        assert_eq!(unanswered(10, timing, |_| true), eager);
    }

    #[test]
    fn wait_ends_when_failsafe_fails() {
        let sent = unanswered(10_000, LeaseTiming::default(), |ms| ms < 700);
        assert_eq!(sent, [0, 700, 1100, 1500, 1900]);
    }

    #[test]
    fn short_suspicion_timeout_shortens_the_wait() {
        let timing = LeaseTiming { suspect_ms: 1500, ..LeaseTiming::default() };
        assert_eq!(unanswered(10_000, timing, |_| true), [0, 600, 1200, 1800]);
    }
}
