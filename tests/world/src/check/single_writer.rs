//! Split-brain checks: at most one server may acknowledge writes.
//!
//! One check is given, at every relevant instant, the servers that would acknowledge a write. The
//! other uses only acknowledgments, as a client could.

use std::collections::BTreeMap;

use super::rows::RowId;
use super::violation::{CheckRule, Micros, Violation};
use crate::schedule::NodeIndex;

/// Checks the single-writer rules.
#[derive(Debug, Clone, Default)]
pub struct SingleWriterChecker {
    /// For each epoch: the acknowledging node, and the time and ID of its earliest acknowledged
    /// write.
    epochs: BTreeMap<u64, (NodeIndex, Micros, RowId)>,
    /// The writers at the previous check. Consecutive checks are often identical.
    last_writers: Vec<(NodeIndex, u64)>,
}

/// An acknowledged write, as known to its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AcknowledgedWrite {
    pub value: RowId,
    /// Time just before the write was sent.
    pub started: Micros,
    /// Time when the response arrived.
    pub ended: Micros,
    /// Node of the acknowledging server.
    pub node: NodeIndex,
    /// Epoch of the acknowledging server.
    pub epoch: u64,
}

impl SingleWriterChecker {
    /// Checks the servers that would accept and acknowledge a write at this instant, given with
    /// their epochs.
    pub fn check_writers(&mut self, at: Micros, writers: &[(NodeIndex, u64)]) -> Option<Violation> {
        if self.last_writers == writers {
            return None;
        }
        self.last_writers = writers.to_vec();
        let [(a, epoch_a), (b, epoch_b), ..] = writers else { return None };
        let message = format!(
            "m{a} in epoch {epoch_a} and m{b} in epoch {epoch_b} would both acknowledge a write"
        );
        Some(Violation::new(CheckRule::OneWriter, at, &[*a, *b], message))
    }

    /// Checks an acknowledged write.
    pub fn check_acknowledged(&mut self, write: &AcknowledgedWrite) -> Option<Violation> {
        let AcknowledgedWrite { value, started, ended, node, epoch } = *write;
        let first = self.epochs.entry(epoch).or_insert((node, ended, value));
        if first.0 != node {
            let message = format!(
                "epoch {epoch} was written by m{} ({}) and by m{node} ({value})",
                first.0, first.2
            );
            let both = [first.0, node];
            let violation = Violation::new(CheckRule::EpochsInOrder, ended, &both, message);
            return Some(violation.with_rows([first.2, value]));
        }
        if ended < first.1 {
            *first = (node, ended, value);
        }
        let newer = self.epochs.range(epoch + 1..).min_by_key(|(_, first)| first.1);
        let (newer, (by, when, other)) = newer?;
        if started <= *when {
            return None;
        }
        let message = format!(
            "write {value} was started and acknowledged on m{node} in epoch {epoch}, {} ms after \
             write {other} was acknowledged by m{by} in epoch {newer}",
            (started - when) / 1000
        );
        let violation = Violation::new(CheckRule::EpochsInOrder, ended, &[node, *by], message);
        Some(violation.with_rows([value, *other]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ack(
        value: RowId,
        started: Micros,
        ended: Micros,
        node: NodeIndex,
        epoch: u64,
    ) -> AcknowledgedWrite {
        AcknowledgedWrite { value, started, ended, node, epoch }
    }

    #[test]
    fn successive_writers_pass() {
        let mut writers = SingleWriterChecker::default();
        assert_eq!(writers.check_writers(1, &[(0, 2)]), None);
        assert_eq!(writers.check_writers(2, &[]), None);
        assert_eq!(writers.check_writers(3, &[(1, 3)]), None);
        for write in [
            ack(1, 10, 20, 0, 2),
            // Write 2 is in flight when the next epoch starts.
            ack(3, 30, 90, 1, 3),
            ack(2, 25, 95, 0, 2),
            ack(4, 90, 99, 1, 3),
        ] {
            assert_eq!(writers.check_acknowledged(&write), None);
        }
    }

    #[test]
    fn detects_simultaneous_writers() {
        let mut writers = SingleWriterChecker::default();
        let found = writers.check_writers(5, &[(0, 2), (1, 3)]).unwrap();
        assert_eq!((found.rule, found.at, found.nodes), (CheckRule::OneWriter, 5, vec![0, 1]));
        // A violation is reported only once while it lasts.
        assert_eq!(writers.check_writers(6, &[(0, 2), (1, 3)]), None);
    }

    #[test]
    fn detects_late_write_in_old_epoch() {
        let mut writers = SingleWriterChecker::default();
        assert_eq!(writers.check_acknowledged(&ack(1, 10, 20, 0, 2)), None);
        assert_eq!(writers.check_acknowledged(&ack(2, 30, 40, 1, 3)), None);
        let found = writers.check_acknowledged(&ack(3, 41, 50, 0, 2)).unwrap();
        assert_eq!(found.rule, CheckRule::EpochsInOrder);
        assert!(found.values.iter().eq([2, 3]));
    }

    #[test]
    fn detects_two_writers_in_one_epoch() {
        let mut writers = SingleWriterChecker::default();
        assert_eq!(writers.check_acknowledged(&ack(1, 10, 20, 0, 2)), None);
        let found = writers.check_acknowledged(&ack(2, 10, 20, 1, 2)).unwrap();
        assert_eq!((found.rule, found.nodes), (CheckRule::EpochsInOrder, vec![0, 1]));
    }
}
