//! Selects the base backup for a recovery target, and computes recovery windows from the given
//! backups and WAL ranges. Performs no I/O.

use std::collections::BTreeSet;

use quorate_domain::lineage::Relation;
use quorate_types::{Lsn, WallMillis};

use super::recovery::{self, Target};
use crate::base::manifest::Summary;
use crate::log::Reach;

/// A range of LSNs and times that a restore can reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Window {
    /// The first and last LSN.
    pub positions: (Lsn, Lsn),
    /// The first and last time.
    pub times: (WallMillis, WallMillis),
}

impl std::fmt::Display for Window {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ((from, to), (first, last)) = (self.times, self.positions);
        write!(f, "from {} to {} ({first} to {last})", recovery::time(from), recovery::time(to))
    }
}

/// The backup selected for a target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice<'a> {
    pub backup: &'a Summary,
    /// The recovery window that contains the target.
    pub window: Window,
}

/// The reason why no backup reaches a target.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// No backup is on the lineage with all the WAL that it needs.
    #[error(
        "no base backup has all WAL that leads to timeline {epoch}: take one with `hactl backup now`"
    )]
    Nothing {
        /// The epoch to be restored.
        epoch: u64,
    },
    /// The target is outside all recovery windows.
    #[error(
        "{target} cannot be reached: everything {} can",
        windows.iter().map(Window::to_string).collect::<Vec<_>>().join(", and ")
    )]
    Outside {
        target: String,
        /// The recovery windows; more than one if the WAL has gaps.
        windows: Vec<Window>,
    },
}

/// Selects the backup that needs the least WAL replay to reach `target`. A backup with damaged
/// pages is used only if no other one reaches it.
///
/// # Errors
/// No backup reaches the target.
pub fn choose<'a>(
    backups: &'a [Summary],
    reach: &Reach,
    target: &Target,
) -> Result<Choice<'a>, Refusal> {
    let (reach, doubted) = (std::slice::from_ref(reach), &BTreeSet::new());
    find(backups, reach, target, doubted).map(|(choice, _)| choice)
}

/// Like `choose`, for several WAL ranges, newest first. Returns the backup for the newest range
/// that can contain the target, and that range. A backup in `doubted` is used only if no other one
/// reaches the target.
///
/// # Errors
/// No backup reaches the target.
pub fn find<'a, 'r>(
    backups: &'a [Summary],
    log: &'r [Reach],
    target: &Target,
    doubted: &BTreeSet<String>,
) -> Result<(Choice<'a>, &'r Reach), Refusal> {
    let found = |reach| Some((within(backups, reach, target, doubted)?, reach));
    log.iter().find_map(found).ok_or_else(|| {
        let windows: Vec<_> = windows(backups, log).map(|(window, _)| window).collect();
        let epoch = log.first().map_or(0, |reach| reach.timeline().epoch().0);
        match windows.is_empty() {
            true => Refusal::Nothing { epoch },
            false => Refusal::Outside { target: target.describe(), windows },
        }
    })
}

/// Returns all recovery windows, each with its WAL range.
pub fn windows<'r>(
    backups: &[Summary],
    log: &'r [Reach],
) -> impl Iterator<Item = (Window, &'r Reach)> {
    let window = |reach| within(backups, reach, &Target::Latest, &BTreeSet::new());
    log.iter().filter_map(move |reach| Some((window(reach)?.window, reach)))
}

fn within<'a>(
    backups: &'a [Summary],
    reach: &Reach,
    target: &Target,
    doubted: &BTreeSet<String>,
) -> Option<Choice<'a>> {
    let mut usable: Vec<&Summary> = backups.iter().filter(|backup| leads(backup, reach)).collect();
    usable.sort_by_key(|backup| (backup.stop, backup.ended));
    let (first, last) = (usable.first()?, usable.last()?);
    let window = Window {
        positions: (first.stop, reach.to),
        times: (first.ended, reach.until.max(first.ended)),
    };
    let trust = |backup: &Summary| (backup.is_good(), !doubted.contains(&backup.id));
    let oldest = usable.iter().find(|backup| !doubted.contains(&backup.id)).unwrap_or(first);
    let is_before = |backup: &&&Summary| match target {
        Target::Latest => true,
        Target::Time(at) => backup.ended <= *at && *at <= window.times.1,
        Target::Lsn(lsn) => backup.stop <= *lsn && *lsn <= reach.to,
        // A transaction that began after the backup also committed after it.
        Target::Transaction(id) => backup.next_xid <= whole(*id, first.next_xid, last.next_xid),
        // The LSN of a restore point is unknown, so the oldest backup is the safest start.
        Target::Name(_) => backup.stop == oldest.stop,
    };
    // Among equally trusted backups, take the newest.
    let backup = usable.iter().filter(is_before).max_by_key(|backup| trust(backup))?;
    Some(Choice { backup, window })
}

/// Extends a 32-bit transaction ID with its wraparound epoch, as backups record it. `first` and
/// `last` are the next IDs of the oldest and the newest backup. `xmin`, `pg_waldump` and
/// PostgreSQL's messages show only the lower half.
fn whole(id: u64, first: u64, last: u64) -> u64 {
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
fn leads(backup: &Summary, reach: &Reach) -> bool {
    let epoch = backup.stop_timeline.epoch();
    reach.from <= backup.start
        && backup.stop <= reach.to
        && reach.lineage.relation(epoch, backup.stop) == Relation::Prefix
}

impl Target {
    /// The target in messages.
    pub fn describe(&self) -> String {
        match self {
            Self::Latest => "the end of the WAL".to_owned(),
            Self::Time(at) => recovery::time(*at),
            Self::Lsn(lsn) => format!("position {lsn}"),
            Self::Name(name) => format!("restore point {name:?}"),
            Self::Transaction(id) => format!("transaction {id}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::lineage::Lineage;
    use quorate_types::{Epoch, SystemId};

    use super::*;

    /// A backup whose LSNs, times and transaction IDs have the same values.
    fn backup(id: &str, epoch: u64, stop: u64) -> Summary {
        Summary {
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

    fn reach(lineage: Lineage, from: u64, to: u64) -> Reach {
        Reach { lineage, from: Lsn(from), to: Lsn(to), until: WallMillis(to), is_cut: false }
    }

    #[test]
    fn what_lies_before_a_gap_can_be_reached() {
        let first = Lineage::root(Epoch(1));
        let before = Reach { is_cut: true, ..reach(first.clone(), 50, 250) };
        let log = [reach(first.with(Epoch(2), Lsn(320)), 300, 500), before];
        let backups = [backup("a", 1, 100), backup("b", 1, 200), backup("c", 2, 400)];
        let found = |backups, target, doubted: &[&str]| {
            let doubted = doubted.iter().map(|id| (*id).to_owned()).collect();
            let (choice, reach) = find(backups, &log, &target, &doubted)?;
            Ok::<_, Refusal>((choice.backup.id.as_str(), reach.cut()))
        };
        let (time, gap) = (|at| Target::time(WallMillis(at)), Some(Lsn(250)));
        assert_eq!(found(&backups, Target::Latest, &[]), Ok(("c", None)));
        assert_eq!(found(&backups, time(150), &[]), Ok(("a", gap)));
        assert_eq!(found(&backups, Target::Lsn(Lsn(240)), &[]), Ok(("b", gap)));
        assert_eq!(found(&backups, Target::Transaction(240), &[]), Ok(("b", gap)));
        let refused = found(&backups, time(350), &[]).unwrap_err().to_string();
        assert!(refused.contains("(0/190 to 0/1F4), and from"), "{refused}");
        // The nodes were lost before a backup was taken after the gap.
        assert_eq!(found(&backups[..2], Target::Latest, &[]), Ok(("b", gap)));
        // Avoiding a suspect backup costs a longer replay, but never a commit.
        assert_eq!(found(&backups[..2], Target::Latest, &["b"]), Ok(("a", gap)));
        assert_eq!(found(&backups, Target::Latest, &["c"]), Ok(("c", None)));
        assert_eq!(found(&backups[..2], Target::Name("x".to_owned()), &["a"]), Ok(("b", gap)));
    }

    #[test]
    fn the_lower_half_names_a_transaction_after_a_wraparound() {
        const ROUND: u64 = 1 << 32;
        let lineage = Lineage::root(Epoch(1));
        let reach = reach(lineage, 50, 500);
        let backups = [("a", 100, 2 * ROUND - 50), ("b", 200, 2 * ROUND + 50)]
            .map(|(id, stop, next_xid)| Summary { next_xid, ..backup(id, 1, stop) });
        let cases = [
            (ROUND - 51, None),
            (ROUND - 50, Some("a")),
            (49, Some("a")),
            (50, Some("b")),
            (2 * ROUND + 49, Some("a")),
            (ROUND + 50, None),
        ];
        for (id, expected) in cases {
            let chosen = choose(&backups, &reach, &Target::Transaction(id));
            assert_eq!(chosen.map(|c| &*c.backup.id).ok(), expected, "{id}");
        }
    }

    #[test]
    fn the_nearest_backup_on_the_way_serves() {
        let lineage = Lineage::root(Epoch(1)).with(Epoch(2), Lsn(250));
        let reach = reach(lineage, 50, 500);
        let spoiled = Summary { damaged: vec!["page 1 of x".to_owned()], ..backup("f", 2, 450) };
        let backups = [
            backup("a", 1, 40),
            backup("b", 1, 100),
            backup("c", 1, 200),
            // This backup ended in WAL that the second epoch abandoned.
            backup("d", 1, 300),
            backup("e", 2, 400),
            spoiled,
        ];
        let (time, lsn) = (|at| Target::time(WallMillis(at)), |at| Target::Lsn(Lsn(at)));
        let name = Target::Name("x".to_owned());
        let cases = [
            (Target::Latest, Some("e")),
            (time(399), Some("c")),
            (time(400), Some("e")),
            (time(99), None),
            (time(501), None),
            (lsn(250), Some("c")),
            (lsn(460), Some("e")),
            (lsn(501), None),
            (Target::Transaction(150), Some("b")),
            (Target::Transaction(99), None),
            (name, Some("b")),
        ];
        for (target, expected) in cases {
            let chosen = choose(&backups, &reach, &target);
            assert_eq!(chosen.as_ref().map(|c| &*c.backup.id).ok(), expected, "{target:?}");
        }
        let outside = choose(&backups, &reach, &lsn(501)).unwrap_err().to_string();
        assert!(
            outside.contains("0/1F5 cannot be reached") && outside.contains("0/64"),
            "{outside}"
        );
        // A damaged backup is better than none.
        assert_eq!(choose(&backups[5..], &reach, &Target::Latest).unwrap().backup.id, "f");
        let nothing = choose(&backups[..1], &reach, &Target::Latest);
        assert_eq!(nothing, Err(Refusal::Nothing { epoch: 2 }));
    }
}
