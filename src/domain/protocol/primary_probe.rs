//! Detection of a lost primary by TCP probes from its standbys.
//!
//! Late lease renewals prove little: an agent may be starved of CPU, or a controller may have
//! moved. The Raft leader therefore waits for `suspect_ms` before it deposes the primary. It can
//! skip that wait if the standbys cannot reach the primary either. They connect to the primary's
//! host, whose kernel responds however busy its processes are.

use std::time::Duration;

use quorate_types::Epoch;

/// Interval between a standby's TCP probes of the primary's host.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// Time within which the kernel of the primary's host must respond to a standby's TCP probe.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// Number of consecutive failed TCP probes before a standby considers the primary gone. One is not
/// enough, because a single packet may be lost.
const FAILURE_THRESHOLD: u32 = 2;

/// Result of a TCP connection to the port of the primary's agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeResult {
    /// The primary's host accepted the standby's TCP probe.
    Accepted,
    /// The primary's host is up but refused the standby's TCP probe. Its agent is gone, but
    /// PostgreSQL may still run.
    Refused,
    /// The primary's host did not respond to the standby's TCP probe in time.
    TimedOut,
}

/// A standby's probe results for the primary of one epoch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PrimaryProbe {
    epoch: Epoch,
    /// Whether a TCP probe of the primary ever succeeded. If not, a firewall may be blocking all of
    /// them.
    ever_accepted: bool,
    failures: u32,
    timed_out: bool,
}

impl PrimaryProbe {
    /// Records the result of a probe of the primary of `epoch`.
    pub fn record(&mut self, epoch: Epoch, result: ProbeResult) {
        if self.epoch != epoch {
            *self = Self { epoch, ..Self::default() };
        }
        match result {
            ProbeResult::Accepted => (self.ever_accepted, self.failures) = (true, 0),
            ProbeResult::Refused | ProbeResult::TimedOut => {
                self.failures = self.failures.saturating_add(1)
            }
        }
        self.timed_out = result == ProbeResult::TimedOut;
    }

    /// Whether the primary's host refused the last TCP probe, as opposed to accepting it or not
    /// responding.
    pub fn is_refused(&self) -> bool {
        self.failures > 0 && !self.timed_out
    }

    /// Whether the primary of `epoch` is gone. `streams` says whether WAL still appears to stream
    /// from it. That is ignored while probes time out, because a dead host does not close its
    /// connections.
    pub fn is_gone(&self, epoch: Epoch, streams: bool) -> bool {
        let failing = self.ever_accepted && self.failures >= FAILURE_THRESHOLD;
        self.epoch == epoch && failing && (self.timed_out || !streams)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn primary_that_responds_or_streams_is_not_gone() {
        use ProbeResult::{Accepted, Refused, TimedOut};
        let table: [(&[ProbeResult], bool, bool); 10] = [
            (&[Accepted], false, false),
            // One packet was lost.
            (&[Accepted, TimedOut], true, false),
            (&[Accepted, TimedOut, Accepted, TimedOut], true, false),
            (&[Accepted, TimedOut, TimedOut], true, true),
            // The agent is being replaced while PostgreSQL keeps running.
            (&[Accepted, Refused, Refused, Refused], true, false),
            (&[Accepted, Refused], false, false),
            (&[Accepted, Refused, Refused], false, true),
            (&[Accepted, Refused, Refused, Accepted], false, false),
            // A firewall blocks all probes.
            (&[TimedOut, TimedOut, TimedOut], true, false),
            (&[], false, false),
        ];
        for (results, streams, gone) in table {
            let mut probe = PrimaryProbe::default();
            for result in results {
                probe.record(Epoch(3), *result);
            }
            assert_eq!(probe.is_gone(Epoch(3), streams), gone, "{results:?} {streams}");
            assert!(!probe.is_gone(Epoch(4), streams), "the probe results are for another epoch");
        }
    }

    #[test]
    fn new_epoch_resets_probe_state() {
        let mut probe = PrimaryProbe::default();
        for epoch in [3, 4] {
            probe.record(Epoch(epoch), ProbeResult::Accepted);
            probe.record(Epoch(epoch), ProbeResult::TimedOut);
            assert!(!probe.is_gone(Epoch(epoch), false));
        }
    }
}
