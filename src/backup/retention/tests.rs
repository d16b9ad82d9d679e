//! Retention tests on generated cluster histories: every point of the window that was restorable
//! before expiry stays restorable.

use proptest::prelude::*;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::*;
use crate::mutant::ACTIVE_MUTANT;

/// A point in a cluster's history, with its timeline and LSN.
#[derive(Debug, Clone, Copy)]
struct HistoryPoint {
    at: u64,
    timeline: Timeline,
    lsn: Lsn,
}

/// A random cluster history with one event per tick.
#[derive(Debug, Default)]
struct ClusterHistory {
    lineage: TimelineAncestors,
    backups: Vec<RetentionBackup>,
    points: Vec<HistoryPoint>,
}

const TICK_MS: u64 = 1000;
const SEGMENT: u64 = 32 << 20;

fn generate_history(events: &[(u8, u8)]) -> ClusterHistory {
    let mut history = ClusterHistory::default();
    let (mut timeline, mut lsn) = (Timeline(1), Lsn(1 << 30));
    history.lineage.insert(timeline, Vec::new());
    for (tick, (event, size)) in events.iter().enumerate() {
        let at = (tick as u64 + 1) * TICK_MS;
        let (began, from) = (WallMillis(at), lsn);
        // Advance by more than the WAL that is always kept after a backup.
        lsn.0 += (u64::from(*size) + 1) * (WAL_AFTER_BACKUP_BYTES + 8192);
        match event % 8 {
            // A backup, sometimes a damaged one.
            0..=2 => history.backups.push(RetentionBackup {
                id: format!("b{tick}"),
                start: (timeline, from),
                stop: (timeline, lsn),
                began,
                ended: WallMillis(at + 1),
                good: size % 5 != 0,
            }),
            // A failover, or a restore to an earlier point.
            3 | 4 => {
                let back = (event % 8 == 4 && !history.points.is_empty())
                    .then(|| history.points[usize::from(*size) % history.points.len()]);
                let (parent, end) = back.map_or((timeline, lsn), |back| (back.timeline, back.lsn));
                let mut ancestors = history.lineage[&parent].clone();
                ancestors.push((parent, end));
                timeline =
                    Timeline(history.lineage.keys().last().unwrap().0 + 1 + u32::from(size % 3));
                lsn = end;
                history.lineage.insert(timeline, ancestors);
            }
            _ => {}
        }
        history.points.push(HistoryPoint { at: at + 2, timeline, lsn });
    }
    history
}

/// Checks whether a backup and the WAL reach a point. It walks backward, independently of the code
/// under test.
fn can_restore(
    history: &ClusterHistory,
    backup: &RetentionBackup,
    point: HistoryPoint,
    has_wal: impl Fn(Timeline, Range<Lsn>) -> bool,
) -> bool {
    if !backup.good || backup.ended.0 > point.at {
        return false;
    }
    let (mut timeline, mut end) = (point.timeline, point.lsn);
    let mut ancestors = history.lineage[&timeline].clone();
    loop {
        let own = ancestors.last().map_or(Lsn(0), |(_, end)| *end);
        let first = timeline == backup.stop.0;
        if first && backup.stop.1 > end {
            return false;
        }
        let begin = if first { backup.start.1 } else { own };
        if begin < end && !has_wal(timeline, Lsn(begin.0 - begin.0 % SEGMENT)..end) {
            return false;
        }
        if first {
            return true;
        }
        let Some((parent, left)) = ancestors.pop() else { return false };
        (timeline, end) = (parent, left);
    }
}

/// Checks whether every byte of a WAL range is kept.
fn is_retained(needed: &RetainedSet, timeline: Timeline, part: Range<Lsn>) -> bool {
    let mut at = part.start;
    while at < part.end {
        let kept = needed.wal.get(&timeline).into_iter().flatten();
        let next = kept.filter(|kept| kept.start <= at && at < kept.end).map(|kept| kept.end).max();
        let Some(next) = next else { return false };
        at = next;
    }
    true
}

/// Checks that retention keeps everything that this history needs.
fn check(events: &[(u8, u8)], window: u64, pinned: usize) -> Result<(), TestCaseError> {
    let history = generate_history(events);
    let now = events.len() as u64 * TICK_MS + 10;
    let pinned = history.backups.get(pinned).map(|backup| backup.id.clone());
    let rules = RetentionRules {
        window_ms: window * TICK_MS,
        pinned: pinned.iter().cloned().collect(),
        verified: history.backups.first().map(|backup| backup.id.clone()),
        current: history.lineage.keys().last().copied(),
        segment_bytes: Some(SEGMENT),
        counts: RetentionCounts { backups: events.len() % 4, ..RetentionCounts::NONE },
    };
    let needed = compute_retained(&history.backups, &history.lineage, &rules, WallMillis(now));
    let counted =
        history.backups.iter().rev().filter(|backup| backup.good).take(rules.counts.backups);
    let counted = counted.last().filter(|_| rules.counts.backups > 1).map(|backup| backup.ended.0);
    let from = now.saturating_sub(rules.window_ms).min(counted.unwrap_or(u64::MAX));
    for point in history.points.iter().filter(|point| point.at >= from) {
        let before = history.backups.iter().any(|b| can_restore(&history, b, *point, |_, _| true));
        let mut kept =
            history.backups.iter().filter(|backup| needed.backups.contains_key(&backup.id));
        let after = kept.any(|b| {
            can_restore(&history, b, *point, |timeline, part| is_retained(&needed, timeline, part))
        });
        prop_assert_eq!(before, after, "{:?} of {:?}, with {:?}", point, history, needed);
    }
    // Every kept backup can be restored.
    for backup in history.backups.iter().filter(|b| needed.backups.contains_key(&b.id)) {
        prop_assert!(is_retained(&needed, backup.stop.0, backup.start.1..backup.stop.1));
    }
    let newest = history.backups.iter().rfind(|backup| backup.good).map(|backup| backup.id.clone());
    for kept in rules.pinned.iter().chain(&rules.verified).chain(&newest) {
        prop_assert!(needed.backups.contains_key(kept));
    }
    Ok(())
}

#[test]
fn every_mutant_is_detected() {
    use Mutant::*;
    for mutant in [
        DamagedIsBase,
        DivergedBackupCounts,
        NewestTimelineAlone,
        SegmentStartExpired,
        VerifiedBackupExpires,
    ] {
        let fails = |seed| {
            let mut rng = StdRng::seed_from_u64(seed);
            let events: Vec<_> = (0..30).map(|_| (rng.random(), rng.random())).collect();
            check(&events, rng.random_range(0..30), rng.random_range(0..40)).is_err()
        };
        ACTIVE_MUTANT.set(Some(mutant));
        let seed = (0..2000).find(|seed| fails(*seed));
        ACTIVE_MUTANT.set(None);
        assert!(
            seed.is_some_and(|seed| !fails(seed)),
            "mutant {mutant:?} was not detected: {seed:?}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn every_point_of_the_window_stays_restorable(
        events in prop::collection::vec((any::<u8>(), any::<u8>()), 1..40),
        window in 0_u64..30,
        pinned in 0_usize..40,
    ) {
        check(&events, window, pinned)?;
    }
}

fn backup(id: &str, timeline: u32, lsn: u64, at: u64) -> RetentionBackup {
    let point = |lsn| (Timeline(timeline), Lsn(lsn));
    let (start, stop) = (point(lsn), point(lsn + 10));
    let (began, ended) = (WallMillis(at), WallMillis(at + 1));
    RetentionBackup { id: id.to_owned(), start, stop, began, ended, good: true }
}

#[test]
fn backups_and_wal_before_the_window_expire() {
    let far = WAL_AFTER_BACKUP_BYTES * 10;
    let backups =
        [backup("a", 1, far, 100), backup("b", 1, far * 2, 200), backup("c", 1, far * 3, 300)];
    let lineage = TimelineAncestors::from([(Timeline(1), Vec::new())]);
    let rules = RetentionRules {
        window_ms: 150,
        segment_bytes: Some(SEGMENT),
        ..RetentionRules::default()
    };
    let kept =
        |rules: &RetentionRules| compute_retained(&backups, &lineage, rules, WallMillis(400));
    let needed = kept(&rules);
    assert_eq!(needed.backups.keys().collect::<Vec<_>>(), ["b", "c"]);
    assert!(!needed.needs_wal(Timeline(1), &(Lsn(far)..Lsn(far * 2))));
    assert!(needed.needs_wal(Timeline(1), &(Lsn(far * 2)..Lsn(far * 2 + 1))));
    assert!(needed.needs_wal(Timeline(1), &(Lsn(far * 9)..Lsn(far * 10))));
    // A pinned backup keeps only the WAL that makes it consistent.
    let pinned = kept(&RetentionRules { pinned: ["a".to_owned()].into(), ..rules });
    assert_eq!(pinned.backups.len(), 3);
    assert!(pinned.needs_wal(Timeline(1), &(Lsn(far)..Lsn(far + 10))));
    assert!(!pinned.needs_wal(Timeline(1), &(Lsn(far + WAL_AFTER_BACKUP_BYTES * 2)..Lsn(far * 2))));
}

#[test]
fn abandoned_timeline_expires_with_the_window() {
    let far = WAL_AFTER_BACKUP_BYTES * 10;
    let backups =
        [backup("a", 1, far, 100), backup("b", 2, far * 3, 200), backup("c", 3, far * 3, 300)];
    let fork = vec![(Timeline(1), Lsn(far * 2))];
    let lineage = TimelineAncestors::from([
        (Timeline(1), Vec::new()),
        (Timeline(2), fork.clone()),
        (Timeline(3), fork),
    ]);
    let has_it = |current, window_ms| {
        let rules = RetentionRules {
            window_ms,
            current: Some(Timeline(current)),
            ..RetentionRules::default()
        };
        let needed = compute_retained(&backups, &lineage, &rules, WallMillis(400));
        (
            needed.backups.contains_key("b"),
            needed.needs_wal(Timeline(2), &(Lsn(far * 9)..Lsn(far * 10))),
        )
    };
    assert_eq!(has_it(3, 150), (true, true));
    assert_eq!(has_it(3, 50), (false, false));
    assert_eq!(
        has_it(2, 50),
        (true, true),
        "the timeline being written is retained, whatever its ID"
    );
}

#[test]
fn lost_timeline_history_expires_no_wal() {
    let mut followed = backup("a", 2, 500, 100);
    followed.start = (Timeline(1), Lsn(400));
    let lineage = TimelineAncestors::from([(Timeline(1), Vec::new()), (Timeline(2), Vec::new())]);
    let needed =
        compute_retained(&[followed], &lineage, &RetentionRules::default(), WallMillis(1000));
    assert!(needed.needs_wal(Timeline(1), &(Lsn(400)..Lsn(401))));
    assert!(needed.needs_wal(Timeline(2), &(Lsn(1)..Lsn(2))));
}

#[test]
fn removal_waits_for_a_one_day_grace_period() {
    let names =
        |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>();
    let at = |days: u64| WallMillis(days * GRACE_MS);
    let first = plan_expiry(names(&["a", "b"]), &BTreeMap::new(), at(1));
    assert_eq!((first.remove.len(), first.marks.len()), (0, 2));
    // One of the objects is temporarily needed again.
    let second = plan_expiry(names(&["a"]), &first.marks, WallMillis(at(2).0 - 1));
    assert_eq!((second.remove.len(), second.marks.len()), (0, 1));
    let third = plan_expiry(names(&["a", "b"]), &second.marks, at(2));
    assert_eq!(third.remove, names(&["a"]));
    assert_eq!(third.marks["b"], at(2));
}

#[test]
fn weekly_monthly_and_yearly_backups_are_the_last_good_ones_of_their_periods() {
    use quorate_types::calendar::{date, days_since_1970};
    let far = WAL_AFTER_BACKUP_BYTES * 10;
    let days = days_since_1970(2024, 6, 1) as u64..=days_since_1970(2026, 12, 23) as u64;
    let daily = |day: u64| {
        let (year, month, of_month) = date(day);
        let id = format!("{year}-{month:02}-{of_month:02}");
        RetentionBackup { good: id != "2026-11-30", ..backup(&id, 1, far * day, day * GRACE_MS) }
    };
    let backups: Vec<_> = days.map(daily).collect();
    let lineage = TimelineAncestors::from([(Timeline(1), Vec::new())]);
    let counts = RetentionCounts { backups: 2, weekly: 3, monthly: 3, yearly: 5 };
    let rules =
        RetentionRules { counts, segment_bytes: Some(SEGMENT), ..RetentionRules::default() };
    // Long after the last backup: periods without one do not count.
    let needed = compute_retained(&backups, &lineage, &rules, WallMillis(40_000 * GRACE_MS));
    let kept_by = |reason| -> Vec<&str> {
        let all = needed.backups.iter().filter(|(_, reasons)| reasons.contains(&reason));
        all.map(|(id, _)| id.as_str()).collect()
    };
    assert_eq!(kept_by(KeepReason::Count), ["2026-12-22", "2026-12-23"]);
    assert_eq!(kept_by(KeepReason::Weekly), ["2026-12-13", "2026-12-20", "2026-12-23"]);
    assert_eq!(kept_by(KeepReason::Monthly), ["2026-10-31", "2026-11-29", "2026-12-23"]);
    assert_eq!(kept_by(KeepReason::Yearly), ["2024-12-31", "2025-12-31", "2026-12-23"]);
    assert_eq!(needed.backups.len(), 8);
    for backup in backups.iter().filter(|backup| needed.backups.contains_key(&backup.id)) {
        assert!(is_retained(&needed, Timeline(1), backup.start.1..backup.stop.1));
        let until_next = Lsn(backup.start.1.0 + far / 2)..Lsn(backup.start.1.0 + far / 2 + 1);
        assert_eq!(needed.needs_wal(Timeline(1), &until_next), backup.id.as_str() >= "2026-12-22");
    }
}
