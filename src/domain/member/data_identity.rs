//! Detects unmounted or reverted data directories by their volume identity and last durable LSN.
//!
//! A missing or empty directory proves nothing by itself: its file system may not be mounted yet.
//! Existing data may be stale, if an old volume was mounted over newer data or was restored. Both
//! cases are checked against the member's record, which is stored elsewhere.

use quorate_types::{Epoch, Lsn};
use serde::{Deserialize, Serialize};

use crate::member::desired::DesiredState;
use crate::member::member_record::MemberRecord;
use crate::protocol::lineage::{Lineage, WalRelation};

/// Identifies the location of a directory across reboots, where device names and mount order may
/// change. Fields that the system does not provide are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeIdentity {
    /// File system UUID.
    #[serde(default)]
    pub uuid: String,
    /// File system ID from the kernel; 0 if it has none of its own.
    #[serde(default)]
    pub id: u64,
    /// Mount source: a device or an export.
    #[serde(default)]
    pub source: String,
    /// Path within the file system. Distinguishes a bind mount from the directory that it covers.
    #[serde(default)]
    pub path: String,
}

impl VolumeIdentity {
    /// Checks whether two volume identities refer to the same directory location, using the
    /// strongest identifier that both have.
    pub fn is_same_location(&self, other: &VolumeIdentity) -> bool {
        let same = if !self.uuid.is_empty() && !other.uuid.is_empty() {
            self.uuid == other.uuid
        } else if self.id != 0 && other.id != 0 {
            self.id == other.id
        } else {
            self.source == other.source
        };
        same && self.path == other.path
    }
}

/// A WAL or tablespace directory outside the data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalVolume {
    /// Absolute path of the WAL or tablespace directory.
    pub dir: String,
    /// Volume that holds the WAL or tablespace directory.
    pub place: VolumeIdentity,
    /// Whether this is the WAL directory, without which the server cannot start.
    #[serde(skip)]
    pub wal: bool,
    /// Whether the WAL or tablespace directory contains any PostgreSQL files.
    #[serde(skip)]
    pub holds: bool,
}

impl ExternalVolume {
    /// Returns a copy of this external directory's description with only the persisted fields set.
    pub fn to_persisted(&self) -> ExternalVolume {
        ExternalVolume { wal: false, holds: false, ..self.clone() }
    }
}

/// Returns an external directory that appears to be unmounted, if any. The server must not start
/// without it. A directory that is empty on its recorded volume does not count as unmounted.
pub fn find_unmounted<'a>(
    record: &MemberRecord,
    current: &'a [ExternalVolume],
) -> Option<&'a ExternalVolume> {
    current.iter().filter(|part| !part.holds).find(|part| {
        match record.parts.iter().find(|recorded| recorded.dir == part.dir) {
            Some(recorded) => !recorded.place.is_same_location(&part.place),
            None => part.wal,
        }
    })
}

/// Interpretation of a missing or empty data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DataAbsence {
    /// The data directory is missing or empty because the data never existed or was deleted.
    Gone,
    /// The data directory's volume may be unmounted: data existed, and nothing shows that the
    /// current volume is the one that held it.
    MaybeUnmounted,
}

/// Classifies a missing or empty data directory on the volume `current`. Only the volume that held
/// the data can prove that it is gone.
pub fn classify_absence(record: &MemberRecord, current: &VolumeIdentity) -> DataAbsence {
    let never = record.system_id.is_none();
    if never || record.place.as_ref().is_some_and(|recorded| recorded.is_same_location(current)) {
        DataAbsence::Gone
    } else {
        DataAbsence::MaybeUnmounted
    }
}

/// Checks whether unreadable data may be replaced with a new clone, as the operator requested.
/// Existing data must stay untouched until no quorum depends on it. Data that is `absent`
/// acknowledges nothing and is not modified, so the request alone declares it lost, and the member
/// continues like one that never had data.
pub fn may_discard_data(desired: &DesiredState, record: &MemberRecord, absent: bool) -> bool {
    let DesiredState::Follow(duty) = desired else { return false };
    let requested = duty.reinitialize.is_some_and(|id| record.copied_for < id);
    duty.active && requested && (absent || duty.expendable)
}

/// End of a WAL record that a member is known to have on disk. Ordered by epoch, then by LSN.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DurableLsn {
    /// Epoch in which the WAL record was written.
    pub epoch: Epoch,
    /// End LSN of the WAL record known to be on disk.
    pub lsn: Lsn,
}

impl DurableLsn {
    /// Creates the position of a WAL record known to be on disk, from its end `lsn` in an epoch
    /// that starts at `begin`. Returns `None` if `lsn` may still belong to the previous epoch's
    /// WAL.
    pub fn new(epoch: Epoch, begin: Lsn, lsn: Lsn) -> Option<Self> {
        (lsn > begin).then_some(Self { epoch, lsn })
    }

    /// Checks whether WAL with history `lineage` that ends at `end` still contains this previously
    /// flushed WAL record.
    pub fn is_contained_in(&self, lineage: &Lineage, end: Lsn) -> bool {
        end >= self.lsn && lineage.relation(self.epoch, self.lsn) == WalRelation::Prefix
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::SystemId;

    use super::*;
    use crate::fixture::{cluster, m};

    fn location(uuid: &str, id: u64, source: &str, path: &str) -> VolumeIdentity {
        VolumeIdentity { uuid: uuid.into(), id, source: source.into(), path: path.into() }
    }

    #[test]
    fn volumes_are_compared_by_strongest_identifier() {
        let recorded = location("u1", 7, "/dev/sda1", "/main");
        assert!(
            recorded.is_same_location(&location("u1", 8, "/dev/sdb1", "/main")),
            "a renamed device is the same volume"
        );
        assert!(!recorded.is_same_location(&location("u2", 7, "/dev/sda1", "/main")));
        assert!(
            !recorded.is_same_location(&location("u1", 7, "/dev/sda1", "/srv/main")),
            "the directory beneath a bind mount is another location"
        );
        assert!(
            recorded.is_same_location(&location("", 7, "/dev/sdb1", "/main")),
            "the file system ID is compared if no UUID is available"
        );
        assert!(!recorded.is_same_location(&location("", 8, "/dev/sda1", "/main")));
        let export = location("", 0, "server:/export", "/main");
        assert!(export.is_same_location(&export.clone()) && !export.is_same_location(&recorded));
    }

    #[test]
    fn data_on_another_volume_is_not_considered_deleted() {
        let current = location("u1", 0, "", "/main");
        let mut record = MemberRecord::new(cluster(), m("a"));
        assert_eq!(
            classify_absence(&record, &current),
            DataAbsence::Gone,
            "the member never had data"
        );
        record.system_id = Some(SystemId(1));
        assert_eq!(
            classify_absence(&record, &current),
            DataAbsence::MaybeUnmounted,
            "a record from an earlier version has no volume to compare"
        );
        record.place = Some(location("u2", 0, "", "/main"));
        assert_eq!(classify_absence(&record, &current), DataAbsence::MaybeUnmounted);
        record.place = Some(current.clone());
        assert_eq!(
            classify_absence(&record, &current),
            DataAbsence::Gone,
            "the data was deleted from its recorded volume"
        );
    }

    #[test]
    fn unmounted_wal_volume_is_detected() {
        let part = |dir: &str, uuid: &str, holds: bool| ExternalVolume {
            dir: dir.into(),
            place: location(uuid, 0, "", "/"),
            wal: dir == "/wal",
            holds,
        };
        let mut record = MemberRecord::new(cluster(), m("a"));
        let is_missing =
            |record: &MemberRecord, part: ExternalVolume| find_unmounted(record, &[part]).is_some();
        assert!(
            is_missing(&record, part("/wal", "root", false)),
            "a record from an earlier version has no volume to compare"
        );
        assert!(!is_missing(&record, part("/space", "root", false)));
        record.parts =
            ["/wal", "/space"].map(|dir| part(dir, "disk", true).to_persisted()).to_vec();
        assert!(is_missing(&record, part("/wal", "root", false)));
        assert!(is_missing(&record, part("/space", "root", false)));
        assert!(
            !is_missing(&record, part("/wal", "new disk", true)),
            "the WAL was moved to the new disk"
        );
        assert!(
            !is_missing(&record, part("/wal", "disk", false)),
            "an emptied volume is damaged, not unmounted"
        );
        let text = serde_json::to_string(&record).unwrap();
        assert_eq!(serde_json::from_str::<MemberRecord>(&text).unwrap(), record);
    }

    #[test]
    fn reverted_data_is_detected() {
        let lineage = Lineage::root(Epoch(1)).with(Epoch(2), Lsn(100)).with(Epoch(5), Lsn(200));
        let has = |epoch, lsn, end| {
            DurableLsn { epoch: Epoch(epoch), lsn: Lsn(lsn) }.is_contained_in(&lineage, Lsn(end))
        };
        assert!(has(5, 250, 250) && has(5, 250, 300) && has(2, 150, 300) && has(2, 200, 200));
        assert!(!has(5, 250, 249), "the WAL ends before the durable LSN");
        assert!(!has(2, 201, 300), "the WAL diverged before the durable LSN");
        assert!(
            !has(6, 250, 300) && !has(3, 150, 300),
            "the lineage lacks the epoch of the durable LSN"
        );
        assert_eq!(DurableLsn::new(Epoch(2), Lsn(100), Lsn(100)), None);
        assert!(DurableLsn::new(Epoch(2), Lsn(100), Lsn(101)).is_some());
    }
}
