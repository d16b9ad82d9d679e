//! Detection of a lost primary by TCP probes from its standbys.
//!
//! Late lease renewals prove little: an agent may be starved of CPU, or a controller may have
//! moved. The leader therefore waits for `suspect_ms` before it closes an epoch. It can skip that
//! wait if the standbys cannot reach the primary either. They connect to the primary's host, whose
//! kernel responds however busy its processes are.

use std::time::Duration;

use quorate_types::Epoch;

/// Interval between a standby's probes.
pub const EVERY: Duration = Duration::from_millis(250);
/// Time within which the kernel of the primary's host must respond.
pub const ANSWER_MAX: Duration = Duration::from_millis(250);
/// Number of consecutive failed probes required, because a single packet may be lost.
const IN_VAIN: u32 = 2;

/// Result of a TCP connection to the port of the primary's agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Knock {
    /// The connection was accepted.
    Answered,
    /// The host is up but nothing listens. The agent is gone, but PostgreSQL may still run.
    Refused,
    /// No response arrived.
    Silent,
}

/// A standby's probe results for the primary of one epoch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Lookout {
    epoch: Epoch,
    /// Whether a probe ever succeeded. If not, a firewall may be blocking all of them.
    answered: bool,
    in_vain: u32,
    silent: bool,
}

impl Lookout {
    /// Records the result of a probe of the primary of `epoch`.
    pub fn note(&mut self, epoch: Epoch, knock: Knock) {
        if self.epoch != epoch {
            *self = Self { epoch, ..Self::default() };
        }
        match knock {
            Knock::Answered => (self.answered, self.in_vain) = (true, 0),
            Knock::Refused | Knock::Silent => self.in_vain = self.in_vain.saturating_add(1),
        }
        self.silent = knock == Knock::Silent;
    }

    /// Whether the last connection was refused by the host, as opposed to accepted or lost.
    pub fn is_refused(&self) -> bool {
        self.in_vain > 0 && !self.silent
    }

    /// Whether the primary of `epoch` is gone. `streams` says whether WAL still appears to stream
    /// from it. That is ignored while probes time out, because a dead host does not close its
    /// connections.
    pub fn is_gone(&self, epoch: Epoch, streams: bool) -> bool {
        let in_vain = self.answered && self.in_vain >= IN_VAIN;
        self.epoch == epoch && in_vain && (self.silent || !streams)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_answers_or_streams_is_there() {
        use Knock::{Answered, Refused, Silent};
        let table: [(&[Knock], bool, bool); 10] = [
            (&[Answered], false, false),
            // One packet was lost.
            (&[Answered, Silent], true, false),
            (&[Answered, Silent, Answered, Silent], true, false),
            (&[Answered, Silent, Silent], true, true),
            // The agent is being replaced while PostgreSQL keeps running.
            (&[Answered, Refused, Refused, Refused], true, false),
            (&[Answered, Refused], false, false),
            (&[Answered, Refused, Refused], false, true),
            (&[Answered, Refused, Refused, Answered], false, false),
            // A firewall blocks all probes.
            (&[Silent, Silent, Silent], true, false),
            (&[], false, false),
        ];
        for (knocks, streams, gone) in table {
            let mut lookout = Lookout::default();
            for knock in knocks {
                lookout.note(Epoch(3), *knock);
            }
            assert_eq!(lookout.is_gone(Epoch(3), streams), gone, "{knocks:?} {streams}");
            assert!(!lookout.is_gone(Epoch(4), streams), "another primary");
        }
    }

    #[test]
    fn another_epoch_begins_anew() {
        let mut lookout = Lookout::default();
        for epoch in [3, 4] {
            lookout.note(Epoch(epoch), Knock::Answered);
            lookout.note(Epoch(epoch), Knock::Silent);
            assert!(!lookout.is_gone(Epoch(epoch), false));
        }
    }
}
