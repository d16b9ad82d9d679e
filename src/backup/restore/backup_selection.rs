//! Selects the base backup for a recovery target, and computes recovery windows from the given
//! backups and WAL ranges. Performs no I/O.

use std::collections::BTreeSet;

use quorate_domain::protocol::lineage::WalRelation;
use quorate_types::{Lsn, WallMillis};

use super::recovery::{self, RecoveryTarget};
use crate::base::manifest::BackupSummary;
use crate::wal::WalRange;

/// A range of LSNs and times that a restore can reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecoveryWindow {
    /// The first and last LSN that a restore can reach.
    pub lsns: (Lsn, Lsn),
    /// The earliest and latest time that a restore can reach.
    pub times: (WallMillis, WallMillis),
}

impl std::fmt::Display for RecoveryWindow {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ((from, to), (first, last)) = (self.times, self.lsns);
        write!(f, "from {} to {} ({first} to {last})", recovery::time(from), recovery::time(to))
    }
}

/// The backup selected for a target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupChoice<'a> {
    pub backup: &'a BackupSummary,
    /// The recovery window that contains the target.
    pub window: RecoveryWindow,
}

/// The reason why no backup reaches a target.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SelectionError {
    /// No base backup is on the target timeline's history with all the WAL that it needs.
    #[error(
        "no base backup has all the WAL needed to reach timeline {epoch}: take one with `hactl \
         backup now`"
    )]
    NoBackup {
        /// The ID of the timeline to restore.
        epoch: u64,
    },
    /// The target is outside all recovery windows.
    #[error(
        "{target} cannot be reached: the recovery window is {}",
        recovery_windows.iter().map(RecoveryWindow::to_string).collect::<Vec<_>>().join(", and ")
    )]
    Outside {
        target: String,
        /// The recovery windows; more than one if the WAL has gaps.
        recovery_windows: Vec<RecoveryWindow>,
    },
}

/// Selects the backup that needs the least WAL replay to reach `target`. A backup with damaged
/// pages is used only if no other one reaches it.
///
/// # Errors
/// No backup reaches the target.
pub fn select_backup<'a>(
    backups: &'a [BackupSummary],
    wal_range: &WalRange,
    target: &RecoveryTarget,
) -> Result<BackupChoice<'a>, SelectionError> {
    let (wal_range, suspect) = (std::slice::from_ref(wal_range), &BTreeSet::new());
    select_backup_in_ranges(backups, wal_range, target, suspect).map(|(choice, _)| choice)
}

/// Like `choose`, for several WAL ranges, newest first. Returns the backup for the newest range
/// that can contain the target, and that range. A backup in `suspect` is used only if no other one
/// reaches the target.
///
/// # Errors
/// No backup reaches the target.
pub fn select_backup_in_ranges<'a, 'r>(
    backups: &'a [BackupSummary],
    wal_ranges: &'r [WalRange],
    target: &RecoveryTarget,
    suspect: &BTreeSet<String>,
) -> Result<(BackupChoice<'a>, &'r WalRange), SelectionError> {
    let found =
        |wal_range| Some((select_in_range(backups, wal_range, target, suspect)?, wal_range));
    wal_ranges.iter().find_map(found).ok_or_else(|| {
        let windows: Vec<_> =
            recovery_windows(backups, wal_ranges).map(|(window, _)| window).collect();
        let epoch = wal_ranges.first().map_or(0, |wal_range| wal_range.timeline().epoch().0);
        match windows.is_empty() {
            true => SelectionError::NoBackup { epoch },
            false => {
                SelectionError::Outside { target: target.describe(), recovery_windows: windows }
            }
        }
    })
}

/// Returns all recovery windows, each with its WAL range.
pub fn recovery_windows<'r>(
    backups: &[BackupSummary],
    wal_ranges: &'r [WalRange],
) -> impl Iterator<Item = (RecoveryWindow, &'r WalRange)> {
    let window =
        |wal_range| select_in_range(backups, wal_range, &RecoveryTarget::Latest, &BTreeSet::new());
    wal_ranges.iter().filter_map(move |wal_range| Some((window(wal_range)?.window, wal_range)))
}

fn select_in_range<'a>(
    backups: &'a [BackupSummary],
    wal_range: &WalRange,
    target: &RecoveryTarget,
    suspect: &BTreeSet<String>,
) -> Option<BackupChoice<'a>> {
    let mut usable: Vec<&BackupSummary> =
        backups.iter().filter(|backup| is_usable_with(backup, wal_range)).collect();
    usable.sort_by_key(|backup| (backup.stop, backup.ended));
    let (first, last) = (usable.first()?, usable.last()?);
    let window = RecoveryWindow {
        lsns: (first.stop, wal_range.to),
        times: (first.ended, wal_range.until.max(first.ended)),
    };
    let trust = |backup: &BackupSummary| (backup.is_good(), !suspect.contains(&backup.id));
    let oldest = usable.iter().find(|backup| !suspect.contains(&backup.id)).unwrap_or(first);
    let is_before = |backup: &&&BackupSummary| match target {
        RecoveryTarget::Latest => true,
        RecoveryTarget::Time(at) => backup.ended <= *at && *at <= window.times.1,
        RecoveryTarget::Lsn(lsn) => backup.stop <= *lsn && *lsn <= wal_range.to,
        // A transaction that began after the backup also committed after it.
        RecoveryTarget::Transaction(id) => {
            backup.next_xid <= full_xid(*id, first.next_xid, last.next_xid)
        }
        // The LSN of a restore point is unknown, so the oldest backup is the safest start.
        RecoveryTarget::Name(_) => backup.stop == oldest.stop,
    };
    // Among equally trusted backups, take the newest.
    let backup = usable.iter().filter(is_before).max_by_key(|backup| trust(backup))?;
    Some(BackupChoice { backup, window })
}

/// Extends a 32-bit transaction ID with its wraparound epoch, as backups record it. `first` and
/// `last` are the next IDs of the oldest and the newest backup. `xmin`, `pg_waldump` and
/// PostgreSQL's messages show only the lower half.
fn full_xid(id: u64, first: u64, last: u64) -> u64 {
    match u32::try_from(id) {
        // Take the nearest ID, as PostgreSQL's comparison does.
        Ok(half) if id < first => {
            let ahead = half.wrapping_sub(last as u32).cast_signed();
            last.checked_add_signed(ahead.into()).unwrap_or(id)
        }
        _ => id,
    }
}

/// Checks whether a WAL range continues from a backup's end and has all WAL that the backup needs.
fn is_usable_with(backup: &BackupSummary, wal_range: &WalRange) -> bool {
    let epoch = backup.stop_timeline.epoch();
    wal_range.from <= backup.start
        && backup.stop <= wal_range.to
        && wal_range.lineage.relation(epoch, backup.stop) == WalRelation::Prefix
}

impl RecoveryTarget {
    /// Describes the recovery target for messages.
    pub fn describe(&self) -> String {
        match self {
            Self::Latest => "the end of the WAL".to_owned(),
            Self::Time(at) => recovery::time(*at),
            Self::Lsn(lsn) => format!("LSN {lsn}"),
            Self::Name(name) => format!("restore point {name:?}"),
            Self::Transaction(id) => format!("transaction {id}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::protocol::lineage::Lineage;
    use quorate_types::{Epoch, SystemId};

    use super::*;

    /// Creates a test backup that uses the same numbers for its LSNs, times and transaction IDs.
    fn backup(id: &str, epoch: u64, stop: u64) -> BackupSummary {
        BackupSummary {
            id: id.to_owned(),
            label: String::new(),
            system: SystemId(1),
            version: 150_000,
            standby: false,
            timeline: Epoch(epoch).timeline(),
            start: Lsn(stop - 10),
            stop_timeline: Epoch(epoch).timeline(),
            stop: Lsn(stop),
            began: WallMillis(stop - 10),
            ended: WallMillis(stop),
            next_xid: stop,
            data_bytes: 0,
            new_bytes: 0,
            damaged: Vec::new(),
        }
    }

    fn wal_range(lineage: Lineage, from: u64, to: u64) -> WalRange {
        WalRange {
            lineage,
            from: Lsn(from),
            to: Lsn(to),
            until: WallMillis(to),
            ends_at_gap: false,
        }
    }

    #[test]
    fn targets_before_a_gap_are_reachable() {
        let first = Lineage::root(Epoch(1));
        let before = WalRange { ends_at_gap: true, ..wal_range(first.clone(), 50, 250) };
        let wal_ranges = [wal_range(first.with(Epoch(2), Lsn(320)), 300, 500), before];
        let backups = [backup("a", 1, 100), backup("b", 1, 200), backup("c", 2, 400)];
        let found = |backups, target, suspect: &[&str]| {
            let suspect = suspect.iter().map(|id| (*id).to_owned()).collect();
            let (choice, archived) =
                select_backup_in_ranges(backups, &wal_ranges, &target, &suspect)?;
            Ok::<_, SelectionError>((choice.backup.id.as_str(), archived.gap_lsn()))
        };
        let (time, gap) = (|at| RecoveryTarget::time(WallMillis(at)), Some(Lsn(250)));
        assert_eq!(found(&backups, RecoveryTarget::Latest, &[]), Ok(("c", None)));
        assert_eq!(found(&backups, time(150), &[]), Ok(("a", gap)));
        assert_eq!(found(&backups, RecoveryTarget::Lsn(Lsn(240)), &[]), Ok(("b", gap)));
        assert_eq!(found(&backups, RecoveryTarget::Transaction(240), &[]), Ok(("b", gap)));
        let refused = found(&backups, time(350), &[]).unwrap_err().to_string();
        assert!(refused.contains("(0/190 to 0/1F4), and from"), "{refused}");
        // The nodes were lost before a backup was taken after the gap.
        assert_eq!(found(&backups[..2], RecoveryTarget::Latest, &[]), Ok(("b", gap)));
        // Avoiding a suspect backup costs a longer replay, but never a commit.
        assert_eq!(found(&backups[..2], RecoveryTarget::Latest, &["b"]), Ok(("a", gap)));
        assert_eq!(found(&backups, RecoveryTarget::Latest, &["c"]), Ok(("c", None)));
        assert_eq!(
            found(&backups[..2], RecoveryTarget::Name("x".to_owned()), &["a"]),
            Ok(("b", gap))
        );
    }

    #[test]
    fn short_xid_is_resolved_across_wraparound() {
        const WRAPAROUND: u64 = 1 << 32;
        let lineage = Lineage::root(Epoch(1));
        let archived = wal_range(lineage, 50, 500);
        let backups = [("a", 100, 2 * WRAPAROUND - 50), ("b", 200, 2 * WRAPAROUND + 50)]
            .map(|(id, stop, next_xid)| BackupSummary { next_xid, ..backup(id, 1, stop) });
        let cases = [
            (WRAPAROUND - 51, None),
            (WRAPAROUND - 50, Some("a")),
            (49, Some("a")),
            (50, Some("b")),
            (2 * WRAPAROUND + 49, Some("a")),
            (WRAPAROUND + 50, None),
        ];
        for (id, expected) in cases {
            let chosen = select_backup(&backups, &archived, &RecoveryTarget::Transaction(id));
            assert_eq!(chosen.map(|c| &*c.backup.id).ok(), expected, "{id}");
        }
    }

    #[test]
    fn nearest_backup_on_the_lineage_is_selected() {
        let lineage = Lineage::root(Epoch(1)).with(Epoch(2), Lsn(250));
        let archived = wal_range(lineage, 50, 500);
        let damaged =
            BackupSummary { damaged: vec!["page 1 of x".to_owned()], ..backup("f", 2, 450) };
        let backups = [
            backup("a", 1, 40),
            backup("b", 1, 100),
            backup("c", 1, 200),
            // This backup ended in WAL that the second epoch abandoned.
            backup("d", 1, 300),
            backup("e", 2, 400),
            damaged,
        ];
        let (time, lsn) =
            (|at| RecoveryTarget::time(WallMillis(at)), |at| RecoveryTarget::Lsn(Lsn(at)));
        let name = RecoveryTarget::Name("x".to_owned());
        let cases = [
            (RecoveryTarget::Latest, Some("e")),
            (time(399), Some("c")),
            (time(400), Some("e")),
            (time(99), None),
            (time(501), None),
            (lsn(250), Some("c")),
            (lsn(460), Some("e")),
            (lsn(501), None),
            (RecoveryTarget::Transaction(150), Some("b")),
            (RecoveryTarget::Transaction(99), None),
            (name, Some("b")),
        ];
        for (target, expected) in cases {
            let chosen = select_backup(&backups, &archived, &target);
            assert_eq!(chosen.as_ref().map(|c| &*c.backup.id).ok(), expected, "{target:?}");
        }
        let outside = select_backup(&backups, &archived, &lsn(501)).unwrap_err();
        assert!(matches!(outside, SelectionError::Outside { .. }), "{outside}");
        let message = outside.to_string();
        assert!(message.contains("0/1F5") && message.contains("0/64"), "{message}");
        // A damaged backup is better than none.
        assert_eq!(
            select_backup(&backups[5..], &archived, &RecoveryTarget::Latest).unwrap().backup.id,
            "f"
        );
        let nothing = select_backup(&backups[..1], &archived, &RecoveryTarget::Latest);
        assert_eq!(nothing, Err(SelectionError::NoBackup { epoch: 2 }));
    }
}
