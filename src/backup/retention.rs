//! Retention: decides which backups and WAL are still needed. The decision performs no I/O;
//! `expire` removes the rest.
//!
//! It depends on time and lineage, never on the order of names: an older timeline may lead to a
//! point that the newest does not. Everything is kept that is needed to restore any point of the
//! recovery window, on each timeline that was in use then. Unneeded objects are marked first, and
//! removed a day later if they are still unneeded.

mod counts;
pub(crate) mod expire;
mod holds;
pub mod manual;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use quorate_types::{Lsn, Timeline, WallMillis};

pub use self::counts::RetentionCounts;
pub use self::expire::{
    ExpiryResult, RetentionDecision, evaluate, expire_backups, marked_for_expiry,
};
pub(crate) use self::holds::{Hold, Holds};
use crate::mutant::{Mutant, without};
use crate::wal::FOLDER_BYTES;

/// Time between marking an object as unneeded and removing it.
pub const GRACE_MS: u64 = 24 * 3600 * 1000;
/// Amount of WAL that is kept after the end of a backup, because a server reads whole segments.
const WAL_AFTER_BACKUP_BYTES: u64 = 64 << 20;

/// The ancestors of each timeline, oldest first, each with its switch point.
pub type TimelineAncestors = BTreeMap<Timeline, Vec<(Timeline, Lsn)>>;

/// The properties of a backup that retention depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetentionBackup {
    pub id: String,
    /// Timeline and LSN from which the base backup needs WAL.
    pub start: (Timeline, Lsn),
    /// Timeline and LSN at which the base backup becomes consistent.
    pub stop: (Timeline, Lsn),
    /// Start time of the base backup.
    pub began: WallMillis,
    /// End time of the base backup. Later commits can be reached from this backup.
    pub ended: WallMillis,
    /// Whether the backup has no known damage.
    pub good: bool,
}

/// The retention settings, and the backups that are exempt from them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RetentionRules {
    /// Length of the point-in-time recovery window.
    pub window_ms: u64,
    /// Numbers of backups that are kept regardless of age.
    pub counts: RetentionCounts,
    /// Backups that an operator has exempted from expiry.
    pub pinned: BTreeSet<String>,
    /// The last backup that passed a test restore.
    pub verified: Option<String>,
    /// The timeline that is being written.
    pub current: Option<Timeline>,
    /// WAL segment size; `None` assumes the largest possible.
    pub segment_bytes: Option<u64>,
}

/// The rule that keeps a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum KeepReason {
    /// The backup is needed for point-in-time recovery within the recovery window.
    Window,
    /// The backup is among the configured number of newest backups to keep.
    Count,
    /// The backup is the last of its week.
    Weekly,
    /// The backup is the last of its month.
    Monthly,
    /// The backup is the last of its year.
    Yearly,
    /// An operator has exempted the backup from expiry.
    Manual,
    /// The backup is the last one that passed a test restore.
    Verified,
}

impl KeepReason {
    /// Returns the label that tables show for this reason to keep a backup.
    pub fn text(self) -> &'static str {
        match self {
            Self::Window => "recovery window",
            Self::Count => "keep_backups",
            Self::Weekly => "keep_weekly",
            Self::Monthly => "keep_monthly",
            Self::Yearly => "keep_yearly",
            Self::Manual => "hactl backup keep",
            Self::Verified => "last verified",
        }
    }
}

/// The backups and WAL that retention keeps.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RetainedSet {
    /// Backups by name, with the rules that keep them.
    pub backups: BTreeMap<String, BTreeSet<KeepReason>>,
    /// WAL ranges that retention keeps, by timeline. They may overlap.
    pub wal: BTreeMap<Timeline, Vec<Range<Lsn>>>,
}

/// Returns the timelines that a restore along `timeline` replays, each with the range that it uses.
fn replay_path(lineage: &TimelineAncestors, timeline: Timeline) -> Vec<(Timeline, Range<Lsn>)> {
    let mut begins = Lsn(0);
    let mut path = Vec::new();
    for (ancestor, end) in lineage.get(&timeline).into_iter().flatten() {
        path.push((*ancestor, begins..*end));
        begins = *end;
    }
    path.push((timeline, begins..Lsn(u64::MAX)));
    path
}

/// Checks whether a backup lies on the timelines and WAL ranges that a restore replays.
fn is_on_path(backup: &RetentionBackup, path: &[(Timeline, Range<Lsn>)]) -> bool {
    let ends_in =
        |part: &Range<Lsn>| backup.stop.1 <= part.end || without(Mutant::DivergedBackupCounts);
    path.iter().any(|(timeline, part)| *timeline == backup.stop.0 && ends_in(part))
}

impl RetainedSet {
    fn keep(&mut self, backup: &RetentionBackup, reason: KeepReason) {
        self.backups.entry(backup.id.clone()).or_default().insert(reason);
    }

    /// Marks WAL as retained along `path`, the timelines that a restore replays, from `from` to
    /// `until` or to the end.
    fn keep_wal(
        &mut self,
        path: &[(Timeline, Range<Lsn>)],
        from: (Timeline, Lsn),
        until: Option<(Timeline, Lsn)>,
    ) {
        if !path.iter().any(|(timeline, _)| *timeline == from.0) {
            // The history that leads there is lost, so all WAL that may belong to it is kept.
            for (timeline, begin) in path.iter().map(|(t, _)| (*t, Lsn(0))).chain([from]) {
                self.wal.entry(timeline).or_default().push(begin..Lsn(u64::MAX));
            }
            return;
        }
        for (timeline, part) in path.iter().skip_while(|(timeline, _)| *timeline != from.0) {
            let begin = if *timeline == from.0 { from.1 } else { part.start };
            let last = until.filter(|(last, _)| last == timeline);
            let end =
                last.map_or(part.end, |(_, lsn)| Lsn(lsn.0.saturating_add(WAL_AFTER_BACKUP_BYTES)));
            self.wal.entry(*timeline).or_default().push(begin..end);
            if last.is_some() {
                break;
            }
        }
    }

    /// Checks whether any of this WAL range is needed.
    pub fn needs_wal(&self, timeline: Timeline, part: &Range<Lsn>) -> bool {
        let kept = self.wal.get(&timeline).into_iter().flatten();
        kept.into_iter().any(|kept| kept.start < part.end && part.start < kept.end)
    }
}

/// Computes which of these backups, and which WAL, must be kept.
pub fn compute_retained(
    backups: &[RetentionBackup],
    lineage: &TimelineAncestors,
    rules: &RetentionRules,
    now: WallMillis,
) -> RetainedSet {
    let mut retained = RetainedSet::default();
    let mut newest: Vec<_> = backups.iter().filter(|backup| backup.good).collect();
    newest.sort_by_key(|backup| std::cmp::Reverse(backup.ended));
    let window_start = WallMillis(now.0.saturating_sub(rules.window_ms));
    let window_start =
        rules.counts.wal_from(&newest).map_or(window_start, |from| from.min(window_start));

    // A timeline was in use during the window unless a later one had a backup before the window
    // opened.
    let is_superseded = |timeline: Timeline| {
        if without(Mutant::NewestTimelineAlone) {
            return lineage.keys().last() != Some(&timeline);
        }
        let mut before = backups.iter().filter(|b| b.began <= window_start).map(|b| b.start.0);
        before.any(|other| {
            let mut ancestors = lineage.get(&other).into_iter().flatten();
            // A timeline abandoned by an in-place restore has no descendant. Epochs increase up to
            // the current one.
            ancestors.any(|(ancestor, _)| *ancestor == timeline)
                || rules.current.is_some_and(|current| timeline < other && other <= current)
        })
    };
    let known = lineage.keys().copied().chain(backups.iter().flat_map(|b| [b.start.0, b.stop.0]));
    for timeline in
        known.collect::<BTreeSet<_>>().into_iter().filter(|timeline| !is_superseded(*timeline))
    {
        let path = replay_path(lineage, timeline);
        let on_path = || backups.iter().filter(|backup| is_on_path(backup, &path));
        // The base backup reaches the start of the window and all later points.
        let is_good = |backup: &RetentionBackup| backup.good || without(Mutant::DamagedIsBase);
        let base = on_path()
            .filter(|backup| is_good(backup) && backup.ended <= window_start)
            .max_by_key(|b| b.ended);
        match base {
            Some(base) => {
                retained.keep(base, KeepReason::Window);
                retained.keep_wal(&path, base.start, None);
            }
            None => {
                on_path().for_each(|backup| retained.keep(backup, KeepReason::Window));
                match on_path().min_by_key(|backup| backup.start) {
                    Some(oldest) => retained.keep_wal(&path, oldest.start, None),
                    // The first backup may still be running.
                    None => retained.keep_wal(&path, (path[0].0, Lsn(0)), None),
                }
            }
        }
    }

    // Backups that are kept for another reason, each with the WAL that makes it consistent.
    let mut kept = rules.counts.select(&newest);
    for backup in backups {
        let verified =
            rules.verified.as_ref() == Some(&backup.id) && !without(Mutant::VerifiedBackupExpires);
        let reasons = [
            (backup.ended > window_start).then_some(KeepReason::Window),
            rules.pinned.contains(&backup.id).then_some(KeepReason::Manual),
            verified.then_some(KeepReason::Verified),
        ];
        kept.extend(reasons.into_iter().flatten().map(|reason| (backup, reason)));
    }
    for (backup, reason) in kept {
        retained.keep(backup, reason);
        retained.keep_wal(&replay_path(lineage, backup.stop.0), backup.start, Some(backup.stop));
    }
    // A recovery reads a segment from its first byte, wherever a backup or a timeline begins in it.
    let segment = rules.segment_bytes.unwrap_or(FOLDER_BYTES);
    for part in
        retained.wal.values_mut().flatten().filter(|_| !without(Mutant::SegmentStartExpired))
    {
        part.start.0 -= part.start.0 % segment;
    }
    retained
}

/// Which unneeded repository objects to remove now, and which to mark for later removal.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ExpiryPlan {
    /// Objects to remove now: they have been unneeded for the whole grace period.
    pub remove: BTreeSet<String>,
    /// All repository objects that retention no longer needs, and since when. The list is stored
    /// for the next expiry run.
    pub marks: BTreeMap<String, WallMillis>,
}

/// Decides which unneeded repository objects have passed the grace period and can be removed.
/// `marks` says since when each was unneeded, as of the last run. The period restarts for an object
/// that was needed in between.
pub fn plan_expiry(
    unneeded: BTreeSet<String>,
    marks: &BTreeMap<String, WallMillis>,
    now: WallMillis,
) -> ExpiryPlan {
    let mut plan = ExpiryPlan::default();
    for name in unneeded {
        let since = marks.get(&name).copied().unwrap_or(now);
        if since.0.saturating_add(GRACE_MS) <= now.0 {
            plan.remove.insert(name.clone());
        }
        plan.marks.insert(name, since);
    }
    plan
}

#[cfg(test)]
mod tests;
