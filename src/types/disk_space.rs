//! Free disk space and inodes, and the thresholds for alarms and promotions.

use serde::{Deserialize, Serialize};

const MIB: u64 = 1 << 20;

/// Free space below which a member is not promoted: two or three WAL segments and a checkpoint
/// would fill it.
pub const CRITICAL_BYTES: u64 = 64 * MIB;
/// Lower bound of the critical threshold on small file systems: the two WAL segments that every
/// promotion writes.
pub const CRITICAL_BYTES_MIN: u64 = 32 * MIB;
/// A low disk space alarm is raised if the free bytes are below both this value and a tenth of the
/// file system's size.
pub const LOW_BYTES: u64 = 2048 * MIB;

/// Free inodes below which a member is not promoted. A promotion creates signal, history, WAL and
/// state files.
const CRITICAL_INODES: u64 = 32;
/// An alarm is raised if free inodes are below both this and a twentieth of the total.
const LOW_INODES: u64 = 10_000;

/// The inodes of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inodes {
    /// Number of files that can still be created.
    pub free: u64,
    pub total: u64,
}

impl Inodes {
    fn level(self) -> SpaceLevel {
        if self.free < CRITICAL_INODES {
            SpaceLevel::Critical
        } else if self.free < (self.total / 20).clamp(2 * CRITICAL_INODES, LOW_INODES) {
            SpaceLevel::Low
        } else {
            SpaceLevel::Enough
        }
    }
}

/// Size and free space of a file system, as seen by unprivileged users.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpace {
    pub free_bytes: u64,
    pub total_bytes: u64,
    /// The file system's inode counts; `None` if it has no inode limit, or the report is from an
    /// older release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inodes: Option<Inodes>,
    /// Size of the WAL segments on this file system; `None` if it has none, or if they are no
    /// larger than the 16 MiB that the fixed thresholds allow for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wal_segment_bytes: Option<u64>,
}

/// Severity of a file system's free space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SpaceLevel {
    /// The file system is practically full.
    Critical,
    /// Free space is low enough to raise an alarm.
    Low,
    Enough,
}

impl DiskSpace {
    /// Raises the thresholds for a file system that holds WAL segments of this size.
    #[must_use]
    pub fn with_wal_segments(self, bytes: Option<u64>) -> Self {
        Self { wal_segment_bytes: bytes.filter(|bytes| *bytes > CRITICAL_BYTES_MIN / 2), ..self }
    }

    /// Returns the size of the two WAL segments that every promotion writes.
    fn promotion_bytes(&self) -> u64 {
        // The size can come from another node's report, and 1 GiB is PostgreSQL's maximum.
        self.wal_segment_bytes.map_or(CRITICAL_BYTES_MIN, |bytes| 2 * bytes.min(1024 * MIB))
    }

    /// Returns the free bytes below which the disk counts as full. On small file systems this is a
    /// fiftieth of the total, but never less than a promotion needs.
    pub fn critical_bytes(&self) -> u64 {
        CRITICAL_BYTES.min(self.total_bytes / 50).max(self.promotion_bytes())
    }

    /// Returns the free bytes below which an alarm is raised: a tenth of the total on small file
    /// systems, and always well above the critical threshold.
    pub fn low_bytes(&self) -> u64 {
        LOW_BYTES.min(self.total_bytes / 10).max(2 * self.critical_bytes())
    }

    /// Returns the severity of the free space: the worse of the levels for bytes and for inodes.
    pub fn level(&self) -> SpaceLevel {
        self.inodes.map_or(SpaceLevel::Enough, Inodes::level).min(self.level_by_bytes())
    }

    /// Returns the inode counts if the file system is closer to running out of inodes than of
    /// bytes.
    pub fn scarce_inodes(&self) -> Option<Inodes> {
        self.inodes.filter(|inodes| inodes.level() < self.level_by_bytes())
    }

    fn level_by_bytes(&self) -> SpaceLevel {
        if self.free_bytes < self.critical_bytes() {
            SpaceLevel::Critical
        } else if self.free_bytes < self.low_bytes() {
            SpaceLevel::Low
        } else {
            SpaceLevel::Enough
        }
    }

    /// Checks whether this dedicated WAL disk is too full for `pg_rewind`, so that its WAL must
    /// first be moved to the data disk. A rewind needs extra space for as much WAL as is written
    /// before the next checkpoint.
    pub fn is_short_for_wal(&self) -> bool {
        self.free_bytes < self.critical_bytes() + 2 * self.promotion_bytes()
    }

    /// Returns the severity of the free disk space, with hysteresis so that it does not flap: it
    /// improves on the previous severity, `before`, only once free space is a quarter above the
    /// threshold.
    pub fn level_with_hysteresis(&self, before: SpaceLevel) -> SpaceLevel {
        let now = self.level();
        if now <= before {
            return now;
        }
        let less = self.free_bytes - self.free_bytes / 5;
        let inodes = self.inodes.map(|i| Inodes { free: i.free - i.free / 5, ..i });
        DiskSpace { free_bytes: less, inodes, ..*self }.level().max(before)
    }
}

/// The file systems of a member. `None` means unknown, which is not treated as full.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disks {
    /// File system of the data directory.
    #[serde(default)]
    pub data: Option<DiskSpace>,
    /// File system of `pg_wal`, if it is separate.
    #[serde(default)]
    pub wal: Option<DiskSpace>,
}

impl Disks {
    /// Returns the most severe free space level among the member's data and WAL file systems.
    pub fn level(&self) -> SpaceLevel {
        let levels = [self.data, self.wal].into_iter().flatten().map(|s| s.level());
        levels.min().unwrap_or(SpaceLevel::Enough)
    }

    /// Checks whether a member has enough disk space for `pg_rewind`. If its dedicated WAL disk is
    /// full, where no space can be freed, the data disk must temporarily hold that WAL and as much
    /// again from the primary.
    pub fn have_space_for_rewind(&self) -> bool {
        let full = |space: &DiskSpace| space.level() == SpaceLevel::Critical;
        match (self.data, self.wal.filter(DiskSpace::is_short_for_wal)) {
            (Some(data), _) if full(&data) => false,
            (Some(data), Some(wal)) => {
                let used = wal.total_bytes.saturating_sub(wal.free_bytes);
                data.free_bytes.saturating_sub(data.critical_bytes()) >= used.saturating_mul(2)
            }
            _ => true,
        }
    }
}

/// An old data directory that was set aside when it was replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAsideDir {
    /// Absolute path.
    pub path: String,
    /// Total size of the replaced data directory, in bytes.
    pub bytes: u64,
    /// Why the data directory was replaced, taken from the name under which it was set aside.
    pub reason: String,
    /// When the data directory was replaced, in milliseconds since 1970 by its machine's wall
    /// clock; 0 if unknown.
    pub at_unix_ms: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_leave_space_for_two_large_wal_segments() {
        let level = |free: u64, segment: u64| {
            let (free_bytes, total_bytes) = (free * MIB, 1 << 40);
            let space =
                DiskSpace { free_bytes, total_bytes, inodes: None, wal_segment_bytes: None };
            space.with_wal_segments(Some(segment * MIB)).level()
        };
        assert_eq!([level(63, 1), level(64, 16)], [SpaceLevel::Critical, SpaceLevel::Low]);
        assert_eq!([level(511, 256), level(512, 256)], [SpaceLevel::Critical, SpaceLevel::Low]);
        assert_eq!([level(4095, 1024), level(4096, 1024)], [SpaceLevel::Low, SpaceLevel::Enough]);
    }

    #[test]
    fn thresholds_scale_down_on_small_disks() {
        let gib = 1024 * MIB;
        let level = |free: u64, total: u64| {
            DiskSpace {
                free_bytes: free,
                total_bytes: total,
                inodes: None,
                wal_segment_bytes: None,
            }
            .level()
        };
        assert_eq!(level(500 * gib, 1000 * gib), SpaceLevel::Enough);
        assert_eq!(level(3 * gib, 1000 * gib), SpaceLevel::Enough);
        assert_eq!(level(gib, 1000 * gib), SpaceLevel::Low);
        assert_eq!(level(63 * MIB, 1000 * gib), SpaceLevel::Critical);
        assert_eq!(level(100 * MIB, 400 * MIB), SpaceLevel::Enough);
        assert_eq!(level(60 * MIB, 400 * MIB), SpaceLevel::Low);
        assert_eq!(level(40 * MIB, 400 * MIB), SpaceLevel::Low);
        assert_eq!(level(31 * MIB, 400 * MIB), SpaceLevel::Critical);
        assert_eq!(Disks::default().level(), SpaceLevel::Enough);
    }

    #[test]
    fn rewind_with_full_wal_disk_needs_space_on_data_disk() {
        let space = |free: u64, total: u64| {
            Some(DiskSpace {
                free_bytes: free * MIB,
                total_bytes: total * MIB,
                inodes: None,
                wal_segment_bytes: None,
            })
        };
        let can_rewind = |data, wal| Disks { data, wal }.have_space_for_rewind();
        assert!(can_rewind(None, None) && can_rewind(space(900, 1000), None));
        assert!(
            !can_rewind(space(10, 1000), None) && !can_rewind(space(10, 1000), space(900, 1000))
        );
        assert!(can_rewind(space(900, 1000), space(0, 400)));
        assert!(!can_rewind(space(500, 1000), space(0, 400)));
        assert!(can_rewind(space(500, 1000), space(300, 400)), "the WAL stays on the WAL disk");
        assert!(
            !can_rewind(space(500, 1000), space(80, 400)),
            "the WAL must move before its disk is full"
        );
    }

    #[test]
    fn inodes_count_like_bytes() {
        let with = |free, total| {
            let inodes = Some(Inodes { free, total });
            DiskSpace { free_bytes: 1 << 40, total_bytes: 1 << 41, inodes, wal_segment_bytes: None }
        };
        assert_eq!(with(0, 6_000_000).level(), SpaceLevel::Critical);
        assert_eq!(with(9_000, 6_000_000).level(), SpaceLevel::Low);
        assert_eq!(with(11_000, 6_000_000).level(), SpaceLevel::Enough);
        assert_eq!(with(500, 3_000).level(), SpaceLevel::Enough);
        assert_eq!(
            with(33, 3_000).level_with_hysteresis(SpaceLevel::Critical),
            SpaceLevel::Critical
        );
        assert!(with(0, 3_000).scarce_inodes().is_some());
        assert!(DiskSpace { free_bytes: 0, ..with(500, 3_000) }.scarce_inodes().is_none());
    }

    #[test]
    fn space_level_does_not_flap() {
        let at = |free: u64| DiskSpace {
            free_bytes: free * MIB,
            total_bytes: 1000 * 1024 * MIB,
            inodes: None,
            wal_segment_bytes: None,
        };
        assert_eq!(
            at(63).level_with_hysteresis(SpaceLevel::Enough),
            SpaceLevel::Critical,
            "the level worsens immediately"
        );
        assert_eq!(at(65).level_with_hysteresis(SpaceLevel::Critical), SpaceLevel::Critical);
        assert_eq!(at(79).level_with_hysteresis(SpaceLevel::Critical), SpaceLevel::Critical);
        assert_eq!(at(81).level_with_hysteresis(SpaceLevel::Critical), SpaceLevel::Low);
        assert_eq!(at(2050).level_with_hysteresis(SpaceLevel::Low), SpaceLevel::Low);
        assert_eq!(
            at(2050).level_with_hysteresis(SpaceLevel::Critical),
            SpaceLevel::Low,
            "the level improves by at least one step"
        );
        assert_eq!(at(2561).level_with_hysteresis(SpaceLevel::Low), SpaceLevel::Enough);
        assert_eq!(at(2561).level_with_hysteresis(SpaceLevel::Critical), SpaceLevel::Enough);
    }
}
