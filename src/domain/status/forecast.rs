//! The expected failover time: how long writes would pause if the primary's host were lost now.

use std::fmt;
use std::time::Duration;

use quorate_types::MemberName;

use crate::duration::format_duration;
use crate::member::logical_slots::GAP_MARGIN_BYTES;
use crate::member::replay::ReplayStatus;
use crate::plan::standbys_needed;
use crate::protocol::candidate::allows_early_failover;
use crate::state::feature_level::FeatureLevel;
use crate::state::live_status::LiveStatus;
use crate::state::observation::MemberCondition;

/// Allowance for sealing, promoting and reconnecting standbys that have nothing to replay.
const PROMOTION_TIME: Duration = Duration::from_millis(250);
/// Allowance for writing the WAL that a new primary skips for logical consumers, and for sending it
/// to the standbys, at 64 MiB/s.
const WAL_SKIP_TIME: Duration = Duration::from_secs(GAP_MARGIN_BYTES / (64 << 20));

/// The expected write pause of a failover that starts now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailoverForecast {
    pub expected: Duration,
    /// The slowest standby that the failover needs, if its replay adds to the time.
    pub limited_by: Option<(MemberName, ReplayStatus)>,
    /// Whether the new primary would skip WAL for logical consumers first.
    pub skips_wal: bool,
}

impl fmt::Display for FailoverForecast {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "expected failover time: {}", format_duration(self.expected))?;
        if self.skips_wal {
            write!(f, ", of which {} for logical slots", format_duration(WAL_SKIP_TIME))?;
        }
        match &self.limited_by {
            Some((member, replay)) => write!(f, "; {member} has {replay}"),
            None => Ok(()),
        }
    }
}

struct Standby<'a> {
    name: &'a MemberName,
    replay: ReplayStatus,
    /// Time from the loss of the primary until the standby is sealed and has replayed its WAL.
    ready_after: Duration,
}

/// Returns the forecast, or `None` if there is no primary or too few standbys for writes to resume.
///
/// A failover needs one candidate and the standbys that acknowledge its commits. Each of them must
/// first replay its whole backlog.
pub fn failover_forecast(live: &LiveStatus<'_>) -> Option<FailoverForecast> {
    let (state, spec) = (live.state, &live.state.spec);
    let primary = live.primary().writable_member()?;
    let sync = state.current_sync()?;
    let detection = match sync.w > 0 && allows_early_failover(state) {
        true => state.timing_bound().overdue_timeout(),
        false => state.timing_bound().failover_wait(),
    };
    let others = state.members.keys().filter(|name| *name != primary);
    let mut standbys: Vec<_> = others.filter_map(|name| standby(live, name, detection)).collect();
    standbys.sort_by_key(|standby| (standby.ready_after, standby.replay.cause.is_hold()));
    let missing = sync.members.iter().filter(|m| standbys.iter().all(|s| s.name != *m)).count();
    if sync.w > 0 && missing >= sync.w as usize {
        return None;
    }
    let wanted = standbys_needed(spec);
    let required = wanted.min(spec.write_quorum_min as usize);
    let shrinks_after = detection + Duration::from_millis(spec.shrink_after_ms);
    let is_candidate =
        |s: &&Standby<'_>| state.members.get(s.name).is_some_and(|m| m.is_promotable());
    let slowest_needed = standbys.iter().filter(is_candidate).filter_map(|candidate| {
        let acknowledging = standbys
            .iter()
            .filter(|s| s.name != candidate.name && state.may_acknowledge(s.name, candidate.name))
            .take(wanted);
        let is_enough = acknowledging.clone().count() >= required;
        // The wait for a standby beyond the minimum is limited.
        let waits = acknowledging.enumerate().map(|(i, s)| match i < required {
            true => (s.ready_after, s),
            false => (s.ready_after.min(shrinks_after), s),
        });
        let waits = waits.chain([(candidate.ready_after, candidate)]);
        waits.max_by_key(|(wait, s)| (*wait, s.replay.cause.is_hold())).filter(|_| is_enough)
    });
    let (wait, limit) = slowest_needed.min_by_key(|(wait, s)| (*wait, s.replay.cause.is_hold()))?;
    let skips_wal = spec.failover_slots
        && live.fresh_report(primary).is_some_and(|r| r.report.slots.iter().any(|s| s.logical));
    Some(FailoverForecast {
        expected: wait + PROMOTION_TIME + if skips_wal { WAL_SKIP_TIME } else { Duration::ZERO },
        skips_wal,
        limited_by: (wait > detection || limit.replay.cause.is_hold())
            .then(|| (limit.name.clone(), limit.replay.clone())),
    })
}

fn standby<'a>(
    live: &LiveStatus<'_>,
    name: &'a MemberName,
    detection: Duration,
) -> Option<Standby<'a>> {
    let report = &live.fresh_report(name)?.report;
    let MemberCondition::Standby(view) = &report.condition else { return None };
    let mut replay = report.replay.clone().unwrap_or_default();
    if report.replay.is_none() && report.about.level < FeatureLevel::FOURTH {
        replay.backlog_bytes = view.flushed.0.saturating_sub(view.replay.0);
    }
    let replay_time = Duration::from_millis(replay.expected_ms());
    // Replay continues while the failure is being detected, but a hold ends only with the seal.
    let ready_after =
        if replay.cause.is_hold() { detection + replay_time } else { detection.max(replay_time) };
    view.counts.then_some(Standby { name, replay, ready_after })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{self, Bench, at_ms, m};
    use crate::member::replay::ReplayCause;
    use crate::state::observation::{ClientSlot, Observations};
    use crate::state::{ClusterState, SynchronousMode};

    /// Returns the expected seconds and the limiting member, given each standby's seconds of replay.
    fn forecast(
        state: &ClusterState,
        standbys: &[(&str, u64)],
        cause: ReplayCause,
    ) -> Option<(u64, Option<MemberName>)> {
        let (mut observations, now) = (Observations::default(), at_ms(1000));
        for (name, seconds) in standbys {
            let mut report = fixture::standby(name, 2, 500);
            report.replay = (*seconds > 0).then(|| ReplayStatus {
                backlog_bytes: seconds << 20,
                bytes_per_second: Some(1 << 20),
                cause: cause.clone(),
                ..ReplayStatus::default()
            });
            observations.record(m(name), report, now);
        }
        let live =
            LiveStatus { state, observations: &observations, lease_age: Some(Duration::ZERO), now };
        failover_forecast(&live).map(|f| (f.expected.as_secs(), f.limited_by.map(|(name, _)| name)))
    }

    #[test]
    fn only_the_standbys_that_a_failover_needs_count() {
        let mut state = Bench::active("a b c d", 1).state().clone();
        let with = |state: &ClusterState, b, c, d| {
            forecast(state, &[("b", b), ("c", c), ("d", d)], ReplayCause::Disk)
        };
        assert_eq!(with(&state, 60, 0, 0), Some((3, None)));
        assert_eq!(with(&state, 60, 0, 20), Some((20, Some(m("d")))));
        state.spec.early_takeover = true;
        assert!(with(&state, 60, 0, 0).is_some_and(|(seconds, _)| seconds < 3));
        state.members.get_mut(&m("d")).unwrap().tags.nofailover = true;
        assert_eq!(with(&state, 60, 0, 0), Some((60, Some(m("b")))));
        (state.spec.early_takeover, state.spec.write_quorum_min) = (false, 0);
        state.spec.shrink_after_ms = 10_000;
        assert_eq!(with(&state, 60, 0, 0), Some((13, Some(m("b")))));
        state.spec.synchronous = SynchronousMode::Async;
        assert_eq!(with(&state, 60, 10, 0), Some((10, Some(m("c")))));
    }

    #[test]
    fn held_replay_starts_after_the_failure_is_detected() {
        let bench = Bench::active("a b c", 1);
        let held = forecast(bench.state(), &[("b", 0), ("c", 10)], ReplayCause::Paused);
        assert_eq!(held, Some((13, Some(m("c")))));
    }

    #[test]
    fn logical_slots_add_the_skipped_wal() {
        let mut state = Bench::active("a b c", 1).state().clone();
        let mut summary = |failover_slots, logical| {
            state.spec.failover_slots = failover_slots;
            let (mut observations, now) = (Observations::default(), at_ms(1000));
            let mut primary = fixture::primary("a", 2, "b c", None);
            let name = "orders".to_owned();
            primary.slots = vec![ClientSlot { name, logical, copied: true, needs_restart: false }];
            observations.record(m("a"), primary, now);
            for name in ["b", "c"] {
                observations.record(m(name), fixture::standby(name, 2, 500), now);
            }
            let (observations, lease_age) = (&observations, Some(Duration::ZERO));
            let live = LiveStatus { state: &state, observations, lease_age, now };
            failover_forecast(&live).map(|f| (f.expected, f.to_string())).unwrap()
        };
        let plain = summary(false, true);
        assert_eq!(summary(true, false), plain);
        let (expected, text) = summary(true, true);
        assert_eq!(expected, plain.0 + Duration::from_secs(1));
        assert!(text.ends_with(", of which 1.0 s for logical slots"), "{text}");
    }

    #[test]
    fn there_is_no_forecast_without_a_read_quorum() {
        let bench = Bench::active("a b c d", 1);
        assert_eq!(forecast(bench.state(), &[("b", 0), ("c", 0)], ReplayCause::Disk), None);
    }
}
