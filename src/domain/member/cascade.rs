//! Health tracking of a standby's upstream in cascading replication: when to fall back to the
//! primary and when to return.
//!
//! This module is pure: the agent probes the upstream and passes in the time. A failing upstream is
//! left quickly. The standby returns only after the upstream has been healthy for a backoff that
//! grows each time it is left, because constant switching is worse than staying on the primary.

use std::time::Duration;

use quorate_types::{BootTime, Epoch};

use crate::member::desired::Upstream;

/// Time without streaming after which a cascading standby leaves its upstream for the primary.
pub const STREAM_TIMEOUT: Duration = Duration::from_secs(4);
/// Time for which a cascading standby tolerates an unfit upstream (itself disconnected, or lagging
/// too far).
pub const UNFIT_TIMEOUT: Duration = Duration::from_secs(8);
/// Initial and maximum time for which an upstream must be healthy before the standby returns to it.
pub const MIN_RETURN_BACKOFF: Duration = Duration::from_secs(8);
pub const MAX_RETURN_BACKOFF: Duration = Duration::from_secs(300);
/// Time that a cascading standby must stay with one upstream before its backoff for returning to
/// the upstream is reset.
pub const BACKOFF_RESET_DELAY: Duration = Duration::from_secs(600);
/// Time for which a cascading standby's upstream may be unusable before an alarm is raised. A
/// change of primary should not raise one.
pub const ALARM_DELAY: Duration = Duration::from_secs(15);

/// Health of one member's cascading upstream.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UpstreamHealth {
    desired: Option<(Epoch, Upstream)>,
    /// When the cascading standby's upstream became unusable; `None` while it is usable.
    lost_since: Option<BootTime>,
    stalled_since: Option<BootTime>,
    unfit_since: Option<BootTime>,
    healthy_since: Option<BootTime>,
    usable_since: BootTime,
    /// Time for which a cascading upstream must be healthy before the standby streams from it
    /// again; zero if the standby never left it.
    backoff: Duration,
}

impl UpstreamHealth {
    /// Sets the upstream that a cascading standby should stream from in `epoch`. `streaming` says
    /// whether it already does. A new upstream or a new epoch resets the health state, so the
    /// upstream must be probed again.
    pub fn set_upstream(
        &mut self,
        epoch: Epoch,
        upstream: &Upstream,
        streaming: bool,
        now: BootTime,
    ) {
        if self.desired.as_ref().is_some_and(|(e, u)| *e == epoch && u == upstream) {
            return;
        }
        let same = self.desired.as_ref().is_some_and(|(_, u)| u.member == upstream.member);
        *self = Self {
            desired: Some((epoch, upstream.clone())),
            lost_since: (!streaming).then_some(now),
            usable_since: now,
            backoff: if same { self.backoff } else { Duration::ZERO },
            ..Self::default()
        };
    }

    /// Clears the cascading upstream, so that the standby streams from the primary.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Whether the standby's cascading upstream is currently considered unusable.
    pub fn is_lost(&self) -> bool {
        self.lost_since.is_some()
    }

    /// Whether the standby's cascading upstream has been unusable long enough to raise an alarm.
    pub fn is_alarm(&self, now: BootTime) -> bool {
        self.lost_since.is_some_and(|since| now.since(since) >= ALARM_DELAY)
    }

    /// Returns the upstream that the cascading standby should stream from, if any.
    pub fn upstream(&self) -> Option<&Upstream> {
        self.desired.as_ref().map(|(_, upstream)| upstream)
    }

    /// Records whether WAL is arriving from the upstream while it is in use.
    pub fn record_streaming(&mut self, streams: bool, now: BootTime) {
        if streams {
            self.stalled_since = None;
            if now.since(self.usable_since) >= BACKOFF_RESET_DELAY {
                self.backoff = Duration::ZERO;
            }
        } else if now.since(*self.stalled_since.get_or_insert(now)) >= STREAM_TIMEOUT {
            self.mark_lost(now);
        }
    }

    /// Records whether a health probe, made in `epoch`, found the cascading upstream fit to stream
    /// from.
    pub fn record_probe(&mut self, epoch: Epoch, fit: bool, now: BootTime) {
        if self.desired.as_ref().is_none_or(|(e, _)| *e != epoch) {
            return;
        }
        match (self.lost_since, fit) {
            (None, true) => self.unfit_since = None,
            (None, false) => {
                if now.since(*self.unfit_since.get_or_insert(now)) >= UNFIT_TIMEOUT {
                    self.mark_lost(now);
                }
            }
            (Some(_), true) => {
                if now.since(*self.healthy_since.get_or_insert(now)) >= self.backoff {
                    (self.lost_since, self.stalled_since, self.unfit_since) = (None, None, None);
                    self.usable_since = now;
                }
            }
            (Some(_), false) => self.healthy_since = None,
        }
    }

    /// Marks the cascading upstream as unusable and, if it was usable, doubles the backoff before
    /// the standby returns to it.
    pub fn mark_lost(&mut self, now: BootTime) {
        if self.lost_since.is_none() {
            self.lost_since = Some(now);
            self.backoff = (self.backoff * 2).clamp(MIN_RETURN_BACKOFF, MAX_RETURN_BACKOFF);
        }
        (self.stalled_since, self.unfit_since, self.healthy_since) = (None, None, None);
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::MemberName;

    use super::*;

    fn at(seconds: u64) -> BootTime {
        BootTime::from_nanos(seconds * 1_000_000_000)
    }

    fn upstream(name: &str) -> Upstream {
        Upstream { member: MemberName::new(name).unwrap(), address: format!("{name}:1") }
    }

    /// Returns a health tracker for a standby that has streamed from its cascading upstream from
    /// the start.
    fn followed() -> UpstreamHealth {
        let mut health = UpstreamHealth::default();
        health.set_upstream(Epoch(5), &upstream("b"), false, at(0));
        assert!(health.is_lost() && !health.is_alarm(at(14)) && health.is_alarm(at(15)));
        health.record_probe(Epoch(5), true, at(0));
        assert!(
            !health.is_lost(),
            "one successful probe suffices for an upstream with no earlier failure"
        );
        health
    }

    #[test]
    fn stalled_or_unfit_upstream_is_left_after_timeout() {
        let mut health = followed();
        health.record_streaming(false, at(10));
        health.record_streaming(true, at(13));
        health.record_streaming(false, at(14));
        health.record_streaming(false, at(17));
        assert!(!health.is_lost());
        health.record_streaming(false, at(18));
        assert!(health.is_lost());

        let mut health = followed();
        for (seconds, fit, lost) in
            [(10, false, false), (16, true, false), (17, false, false), (25, false, true)]
        {
            health.record_probe(Epoch(5), fit, at(seconds));
            assert_eq!(health.is_lost(), lost, "{seconds}");
        }
    }

    #[test]
    fn return_to_upstream_backs_off() {
        let mut health = followed();
        let mut now = 100;
        for wait in [8, 16, 32, 64, 128, 256, 300, 300] {
            health.mark_lost(at(now));
            health.record_probe(Epoch(5), true, at(now));
            health.record_probe(Epoch(5), false, at(now + 1));
            health.record_probe(Epoch(5), true, at(now + 2));
            health.record_probe(Epoch(5), true, at(now + 1 + wait));
            assert!(health.is_lost(), "the upstream has been healthy for only {} s", wait - 1);
            health.record_probe(Epoch(5), true, at(now + 2 + wait));
            assert!(!health.is_lost(), "the upstream has been healthy for {wait} s");
            now += 1000;
        }
        health.record_streaming(true, at(now + 600));
        health.mark_lost(at(now + 700));
        health.record_probe(Epoch(5), true, at(now + 700));
        health.record_probe(Epoch(5), true, at(now + 708));
        assert!(!health.is_lost(), "forgiven");
    }

    #[test]
    fn new_epoch_resets_upstream_health() {
        let mut health = followed();
        health.set_upstream(Epoch(5), &upstream("b"), false, at(1));
        assert!(!health.is_lost(), "an unchanged upstream needs no new probe");
        health.set_upstream(Epoch(6), &upstream("b"), false, at(2));
        assert!(health.is_lost());
        health.record_probe(Epoch(5), true, at(3));
        assert!(health.is_lost(), "a probe result from an earlier epoch is ignored");
        health.record_probe(Epoch(6), true, at(3));
        assert!(!health.is_lost());
        health.set_upstream(Epoch(6), &upstream("c"), false, at(4));
        assert!(health.is_lost());
        health.set_upstream(Epoch(7), &upstream("c"), true, at(5));
        assert!(
            !health.is_lost(),
            "an upstream that the standby already streams from needs no probe"
        );
        health.clear();
        assert!(!health.is_lost() && health.upstream().is_none());
    }
}
