//! A short WAL with shutdown checkpoints. An LSN is a count of records.

use quorate_domain::member::data_identity::DurableLsn;
use quorate_domain::protocol::lineage::{Lineage, LineageEntry};
use quorate_types::{Epoch, Lsn};

const RECORDS_MAX: u32 = u128::BITS / 8;
/// A record is one byte. These two are above every epoch, which marks the start of its timeline.
const COMMIT: u8 = 0xFE;
const SHUTDOWN: u8 = 0xFF;

/// The last record is the lowest byte.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Wal(u128);

impl Wal {
    fn len(self) -> u32 {
        RECORDS_MAX - self.0.leading_zeros() / 8
    }

    fn with(self, record: u8) -> Self {
        assert!(self.len() + 1 < RECORDS_MAX, "the bounds allow too many WAL records");
        Self(self.0 << 8 | u128::from(record))
    }

    pub fn with_timeline(self, epoch: Epoch) -> Self {
        assert!(epoch.0 < COMMIT.into(), "the bounds allow too many epochs");
        self.with(epoch.0 as u8)
    }

    pub fn with_commit(self) -> Self {
        self.with(COMMIT)
    }

    pub fn with_shutdown(self) -> Self {
        self.with(SHUTDOWN)
    }

    pub fn is_shut_down(self) -> bool {
        self.0 as u8 == SHUTDOWN
    }

    pub fn starts_with(self, prefix: Self) -> bool {
        self.len().checked_sub(prefix.len()).is_some_and(|more| self.0 >> (8 * more) == prefix.0)
    }

    fn timelines(self) -> impl Iterator<Item = LineageEntry> {
        let records = self.0.to_be_bytes().into_iter().skip_while(|byte| *byte == 0).zip(0..);
        let starts = records.filter(|(record, _)| *record < COMMIT);
        starts.map(|(epoch, at)| LineageEntry { epoch: Epoch(epoch.into()), start: Lsn(at) })
    }

    pub fn lineage(self) -> Lineage {
        Lineage(self.timelines().collect())
    }

    pub fn epoch(self) -> Epoch {
        self.timelines().last().map_or(Epoch(0), |last| last.epoch)
    }

    pub fn end(self) -> DurableLsn {
        DurableLsn { epoch: self.epoch(), lsn: Lsn(self.len().into()) }
    }
}
