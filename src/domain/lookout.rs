//! Whether the primary is gone, as its standbys find it.
//!
//! That renewals are late says little: an agent may be starved, or a controller have moved. So a leader
//! waits for `suspect_ms` before it ends an epoch. It need not where the standbys find nobody either.
//! They knock at the machine of the primary, where the kernel answers, however busy all processes are.

use std::time::Duration;

use quorate_types::Epoch;

/// How often a standby knocks.
pub const EVERY: Duration = Duration::from_millis(250);
/// How long the kernel of the primary's machine may take to answer.
pub const ANSWER_MAX: Duration = Duration::from_millis(250);
/// So often in a row it must have knocked in vain: one packet may be lost.
const IN_VAIN: u32 = 2;

/// What came of a connection to the port of the primary's agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Knock {
    /// It was taken.
    Answered,
    /// The machine is there, and nobody listens: its agent is gone. PostgreSQL need not be.
    Refused,
    /// Nothing came back.
    Silent,
}

/// What a standby has found out about the primary of one epoch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Lookout {
    epoch: Epoch,
    /// Whether it was ever answered: else something may be between them that lets nobody through.
    answered: bool,
    in_vain: u32,
    silent: bool,
}

impl Lookout {
    /// Notes what came of knocking at the primary of `epoch`.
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

    /// Whether nobody is there who could be primary of `epoch`. `streams`: whether its log still seems to
    /// come. While a machine is silent that says nothing, since nobody has ended the connection.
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
            // The agent is being replaced, and PostgreSQL goes on.
            (&[Answered, Refused, Refused, Refused], true, false),
            (&[Answered, Refused], false, false),
            (&[Answered, Refused, Refused], false, true),
            (&[Answered, Refused, Refused, Answered], false, false),
            // A firewall lets nobody through.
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
