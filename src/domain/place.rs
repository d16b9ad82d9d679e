//! Whether a member's data is what it had: where it lies, and how far it once was.
//!
//! A directory that is absent or empty says nothing by itself: its file system may not be mounted
//! yet. And data that is there may be that of long ago, where an old volume appeared above newer
//! data, or was restored. Both are judged by what the member remembers, which lies elsewhere.

use quorate_types::{Epoch, Lsn};
use serde::{Deserialize, Serialize};

use crate::desired::Desired;
use crate::lineage::{Lineage, Relation};
use crate::record::MemberRecord;

/// Where a directory lies, as it is known again after a restart of the machine: device names and
/// the order of mounts may change. What the machine does not tell is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// The UUID of the file system.
    #[serde(default)]
    pub uuid: String,
    /// What the kernel calls the file system; 0 where it has no number of its own.
    #[serde(default)]
    pub id: u64,
    /// What was mounted: a device, or an export.
    #[serde(default)]
    pub source: String,
    /// The path within the file system. It tells a bind mount from the directory that it covers.
    #[serde(default)]
    pub path: String,
}

impl Place {
    /// Whether both are one place, by the best that is known of both.
    pub fn is(&self, other: &Place) -> bool {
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

/// A directory of the data that lies elsewhere: that of its WAL, or a tablespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// Its absolute path.
    pub dir: String,
    /// Where that lies.
    pub place: Place,
    /// Whether it is that of the WAL, without which nothing can be started.
    #[serde(skip)]
    pub wal: bool,
    /// Whether anything of a server is in it.
    #[serde(skip)]
    pub holds: bool,
}

impl Part {
    /// What is remembered of it.
    pub fn known(&self) -> Part {
        Part { wal: false, holds: false, ..self.clone() }
    }
}

/// Which part of the data is not to be seen, if one is not: nothing may be started without it. One that
/// is empty where it always was is not looked for elsewhere.
pub fn missing<'a>(record: &MemberRecord, now: &'a [Part]) -> Option<&'a Part> {
    now.iter().filter(|part| !part.holds).find(|part| {
        match record.parts.iter().find(|known| known.dir == part.dir) {
            Some(known) => !known.place.is(&part.place),
            None => part.wal,
        }
    })
}

/// What it means that there is no data at a data directory's place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Absence {
    /// There is none: there never was any, or it was removed.
    Gone,
    /// There was some, and nothing says that this is the place where it was.
    Unseen,
}

/// Judges a data directory that is absent or empty, at `now`. Unknown is not absent: only the place
/// that the data was at can say that it is there no more.
pub fn absence(record: &MemberRecord, now: &Place) -> Absence {
    let never = record.system_id.is_none();
    if never || record.place.as_ref().is_some_and(|known| known.is(now)) {
        Absence::Gone
    } else {
        Absence::Unseen
    }
}

/// Whether the operator has said that data which cannot be read is to be replaced by a copy. Data that
/// is there has to rest until nothing counts on it. Data that is `absent` confirms nothing, and nothing
/// is done to it: the word alone says that it is gone for good, and the member goes on like one that
/// never had any.
pub fn is_given_up(wanted: &Desired, record: &MemberRecord, absent: bool) -> bool {
    let Desired::Follow(duty) = wanted else { return false };
    let asked = duty.copy_anew.is_some_and(|id| record.copied_for < id);
    duty.active && asked && (absent || duty.expendable)
}

/// The end of a record that a member is known to have on its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reached {
    /// The epoch that the record is of.
    pub epoch: Epoch,
    /// Where it ends.
    pub lsn: Lsn,
}

impl Reached {
    /// The position `lsn` in an epoch that begins at `begin`; `None` where it may still be in the log
    /// of the epoch before.
    pub fn new(epoch: Epoch, begin: Lsn, lsn: Lsn) -> Option<Self> {
        (lsn > begin).then_some(Self { epoch, lsn })
    }

    /// Whether a log that ends at `end` still has it.
    pub fn is_in(&self, lineage: &Lineage, end: Lsn) -> bool {
        end >= self.lsn && lineage.relation(self.epoch, self.lsn) == Relation::Prefix
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::SystemId;

    use super::*;
    use crate::fixture::{cluster, m};

    fn place(uuid: &str, id: u64, source: &str, path: &str) -> Place {
        Place { uuid: uuid.into(), id, source: source.into(), path: path.into() }
    }

    #[test]
    fn a_place_is_known_again_by_the_best_that_is_known() {
        let known = place("u1", 7, "/dev/sda1", "/main");
        assert!(known.is(&place("u1", 8, "/dev/sdb1", "/main")), "devices change their names");
        assert!(!known.is(&place("u2", 7, "/dev/sda1", "/main")));
        assert!(!known.is(&place("u1", 7, "/dev/sda1", "/srv/main")), "what a bind mount covered");
        assert!(known.is(&place("", 7, "/dev/sdb1", "/main")), "without a list of UUIDs");
        assert!(!known.is(&place("", 8, "/dev/sda1", "/main")));
        let export = place("", 0, "server:/export", "/main");
        assert!(export.is(&export.clone()) && !export.is(&known));
    }

    #[test]
    fn what_cannot_be_seen_is_not_gone() {
        let now = place("u1", 0, "", "/main");
        let mut record = MemberRecord::new(cluster(), m("a"));
        assert_eq!(absence(&record, &now), Absence::Gone, "it never had any");
        record.system_id = Some(SystemId(1));
        assert_eq!(absence(&record, &now), Absence::Unseen, "a record of an earlier version");
        record.place = Some(place("u2", 0, "", "/main"));
        assert_eq!(absence(&record, &now), Absence::Unseen);
        record.place = Some(now.clone());
        assert_eq!(absence(&record, &now), Absence::Gone, "it was removed from where it was");
    }

    #[test]
    fn a_disk_of_its_wal_that_is_not_mounted_is_missed() {
        let part = |dir: &str, uuid: &str, holds: bool| Part {
            dir: dir.into(),
            place: place(uuid, 0, "", "/"),
            wal: dir == "/wal",
            holds,
        };
        let mut record = MemberRecord::new(cluster(), m("a"));
        let is_missing = |record: &MemberRecord, part: Part| missing(record, &[part]).is_some();
        assert!(is_missing(&record, part("/wal", "root", false)), "of an earlier version");
        assert!(!is_missing(&record, part("/space", "root", false)));
        record.parts = ["/wal", "/space"].map(|dir| part(dir, "disk", true).known()).to_vec();
        assert!(is_missing(&record, part("/wal", "root", false)));
        assert!(is_missing(&record, part("/space", "root", false)));
        assert!(!is_missing(&record, part("/wal", "new disk", true)), "it was moved there");
        assert!(
            !is_missing(&record, part("/wal", "disk", false)),
            "it was emptied: that is damage"
        );
        let text = serde_json::to_string(&record).unwrap();
        assert_eq!(serde_json::from_str::<MemberRecord>(&text).unwrap(), record);
    }

    #[test]
    fn data_of_long_ago_is_known() {
        let lineage = Lineage::root(Epoch(1)).with(Epoch(2), Lsn(100)).with(Epoch(5), Lsn(200));
        let has = |epoch, lsn, end| {
            Reached { epoch: Epoch(epoch), lsn: Lsn(lsn) }.is_in(&lineage, Lsn(end))
        };
        assert!(has(5, 250, 250) && has(5, 250, 300) && has(2, 150, 300) && has(2, 200, 200));
        assert!(!has(5, 250, 249), "it ends before");
        assert!(!has(2, 201, 300), "its log went on elsewhere");
        assert!(!has(6, 250, 300) && !has(3, 150, 300), "it lacks the whole epoch");
        assert_eq!(Reached::new(Epoch(2), Lsn(100), Lsn(100)), None);
        assert!(Reached::new(Epoch(2), Lsn(100), Lsn(101)).is_some());
    }
}
