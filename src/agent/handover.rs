//! The first phase of a node's shutdown: its members keep running until the Raft leader has moved
//! their primaries, commits and reads elsewhere.
//!
//! The members announce the shutdown in their reports, and each reply says whether to keep waiting.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::wire::ShutdownAdvice;
use quorate_domain::protocol::lease::LeaseTiming;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::BootTime;
use tracing::{info, warn};

use crate::driver::Database;
use crate::shared::MemberContext;

/// Maximum duration of the handover. `hanode stop` waits 60 s by default for the whole shutdown.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(45);
/// Time without a reply after which a member stops anyway, because the other controllers may have
/// shut down too. It is longer than an election.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// Number of report intervals to wait for the cluster's state. That leaves a primary enough of its
/// lease for a clean shutdown.
const FIRST_STATE_CHECKS: u32 = 10;

/// A member's progress in the handover.
#[derive(Debug)]
pub(super) struct Handover {
    started: BootTime,
    last_reply: BootTime,
    /// The leader's latest advice; `None` before the first.
    advice: Option<ShutdownAdvice>,
}

impl Handover {
    /// Returns the time since the shutdown began, in milliseconds.
    pub(super) fn age_ms(&self, now: BootTime) -> u64 {
        u64::try_from(now.since(self.started).as_millis()).unwrap_or(u64::MAX)
    }
}

/// Announces the shutdown for all members, and returns when they can stop.
pub(super) async fn run<RT: Runtime, D: Database, C: Clock>(
    mut members: Vec<Arc<MemberContext<D, C>>>,
) {
    // A daemon that has only just started does not know the leader's feature level yet.
    for _ in 0..FIRST_STATE_CHECKS {
        if members.iter().all(|member| member.state().is_some()) {
            break;
        }
        RT::sleep(REPORT_INTERVAL).await;
    }
    // An older leader would never reply with advice.
    members.retain(|member| member.state_cache.get().level >= FeatureLevel::THIRD);
    for member in &members {
        let now = member.clock.now();
        member.lock().handover = Some(Handover { started: now, last_reply: now, advice: None });
    }
    while !members.is_empty() {
        for member in &members {
            member.wake_reporter.notify_one();
        }
        RT::sleep(REPORT_INTERVAL).await;
        if let Some(primary) = members.iter().find(|member| member.is_lease_running_out()) {
            let member = &primary.member.name;
            warn!(%member, "the primary's lease is not being renewed; stopping without a switchover");
            return;
        }
        members.retain(|member| member.awaits_handover());
    }
}

/// Returns how much of a lease to keep for a clean shutdown: half of it, unless a lease that is
/// renewed on time falls that low.
fn shutdown_reserve(timing: &LeaseTiming) -> Duration {
    let overdue = timing.renew_interval() * 3 / 2;
    (Duration::from_millis(timing.ttl_ms) / 2).min(timing.write_window().saturating_sub(overdue))
}

impl<D: Database, C: Clock> MemberContext<D, C> {
    /// Records the leader's reply to a report that announced the shutdown.
    pub(super) fn record_advice(&self, advice: ShutdownAdvice) {
        let now = self.clock.now();
        let mut inner = self.lock();
        let Some(handover) = &mut inner.handover else { return };
        handover.last_reply = now;
        let is_new = handover.advice.replace(advice.clone()).as_ref() != Some(&advice);
        drop(inner);
        if let (ShutdownAdvice::Wait(reason), true) = (advice, is_new) {
            info!(member = %self.member.name, "shutdown is waiting for {reason}");
        }
    }

    /// Checks whether the member is a primary that needs the rest of its lease for a clean
    /// shutdown.
    fn is_lease_running_out(&self) -> bool {
        let Some(state) = self.state() else { return false };
        let lease = self.lock().running_lease();
        let reserve = shutdown_reserve(&state.spec.timing);
        // A switchover ends the lease itself, and its old primary may be needed as a standby.
        state.operation.is_none()
            && lease.is_some_and(|lease| lease.stop_at.since(self.clock.now()) < reserve)
    }

    fn awaits_handover(&self) -> bool {
        let now = self.clock.now();
        let problem = match &self.lock().handover {
            None | Some(Handover { advice: Some(ShutdownAdvice::Stop), .. }) => return false,
            Some(handover) if now.since(handover.started) >= HANDOVER_TIMEOUT => {
                "the handover timed out"
            }
            Some(handover) if now.since(handover.last_reply) >= REPLY_TIMEOUT => {
                "no Raft leader responds"
            }
            Some(_) => return true,
        };
        warn!(member = %self.member.name, "{problem}; stopping anyway");
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_that_is_renewed_on_time_stays_above_the_reserve() {
        let default = LeaseTiming::default();
        assert_eq!(shutdown_reserve(&default), Duration::from_millis(1500));
        for (renew_ms, fence_margin_ms) in [(1000, 600), (500, 1600)] {
            let timing = LeaseTiming { renew_ms, fence_margin_ms, ..default };
            assert!(shutdown_reserve(&timing) + timing.renew_interval() < timing.write_window());
        }
    }
}
