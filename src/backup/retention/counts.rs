//! Retention by count: the newest backups, and one for each week, month and year.

use std::collections::BTreeSet;

use quorate_types::{WallMillis, calendar};

use super::{KeepReason, RetentionBackup};

const DAY_MS: u64 = 86_400_000;

/// How many backups to keep, however old they are. Periods are in UTC, and weeks start on Monday.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RetentionCounts {
    /// Number of newest backups to keep, with all WAL since the oldest of them. One is always kept.
    pub backups: usize,
    /// Number of weeks for which the last backup of the week is kept.
    pub weekly: usize,
    /// Number of months for which the last backup of the month is kept.
    pub monthly: usize,
    /// Number of years for which the last backup of the year is kept.
    pub yearly: usize,
}

impl RetentionCounts {
    /// Keeps only the newest backup.
    pub const NONE: Self = Self { backups: 0, weekly: 0, monthly: 0, yearly: 0 };

    /// Selects the backups that count-based retention keeps, from undamaged backups sorted newest
    /// first. Weeks, months and years without a backup do not count, so a long outage expires
    /// nothing.
    pub(super) fn select<'a>(
        self,
        newest: &[&'a RetentionBackup],
    ) -> Vec<(&'a RetentionBackup, KeepReason)> {
        let counted = newest.iter().take(self.backups.max(1));
        let mut kept: Vec<_> = counted.map(|backup| (*backup, KeepReason::Count)).collect();
        let mut last_of_each = |count: usize, reason: KeepReason, period: fn(u64) -> u64| {
            let mut seen = BTreeSet::new();
            let last = newest.iter().filter(|backup| seen.insert(period(backup.ended.0 / DAY_MS)));
            kept.extend(last.take(count).map(|backup| (*backup, reason)));
        };
        // 1970 began on a Thursday.
        last_of_each(self.weekly, KeepReason::Weekly, |day| (day + 3) / 7);
        last_of_each(self.monthly, KeepReason::Monthly, |day| {
            let (year, month, _) = calendar::date(day);
            year * 12 + month
        });
        last_of_each(self.yearly, KeepReason::Yearly, |day| calendar::date(day).0);
        kept
    }

    /// Returns the time from which count-based retention keeps all WAL, if it keeps more than the
    /// newest backup.
    pub(super) fn wal_from(self, newest: &[&RetentionBackup]) -> Option<WallMillis> {
        let oldest = newest.iter().take(self.backups).next_back();
        oldest.filter(|_| self.backups > 1).map(|backup| backup.ended)
    }
}
