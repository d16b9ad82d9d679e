//! Which backups and which log are still needed. Pure, but for `tidy`, which removes the rest.
//!
//! Decided by time and by lineage, never by the order of names: an older timeline may lead to a moment that the newest has not.
//! Everything is kept that takes the cluster back to some moment of the window, on each timeline that was in use then.
//! What is needed no more is marked first, and removed a day later, if nothing has changed until then.

mod counts;
mod holds;
pub mod manual;
pub(crate) mod tidy;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use quorate_types::{Lsn, Timeline, WallMillis};

pub use self::counts::Counts;
pub(crate) use self::holds::{Hold, Holds};
pub use self::tidy::{Tidied, Verdict, evaluate, marked, tidy};
use crate::log::FOLDER_BYTES;
use crate::mutant::{Mutant, without};

/// How long something stays after it was found to be needed no more.
pub const GRACE_MS: u64 = 24 * 3600 * 1000;
/// So much log behind the end of a backup stays with it: a server reads whole segments.
const BEHIND: u64 = 64 << 20;

/// The ancestors of each timeline, oldest first, and where each was left.
pub type Lineage = BTreeMap<Timeline, Vec<(Timeline, Lsn)>>;

/// A backup, as far as it matters here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backup {
    /// Its name.
    pub id: String,
    /// The log is needed from here on.
    pub start: (Timeline, Lsn),
    /// It is consistent from here on.
    pub stop: (Timeline, Lsn),
    /// When it began, and when it ended.
    pub began: WallMillis,
    /// What was committed later can be reached from it.
    pub ended: WallMillis,
    /// All of its pages were as they should be.
    pub good: bool,
}

/// What the operator wants, and what else has to stay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rules {
    /// How far back every moment can be reached.
    pub window_ms: u64,
    /// Backups that are kept however old they are.
    pub counts: Counts,
    /// Backups that the operator keeps.
    pub pinned: BTreeSet<String>,
    /// The backup that was restored and tried last.
    pub verified: Option<String>,
    /// The timeline that is being written.
    pub current: Option<Timeline>,
    /// Bytes of a segment, if not the most that there can be.
    pub segment_bytes: Option<u64>,
}

/// The rule that keeps a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// Point-in-time recovery within the window needs it.
    Window,
    /// It is one of the newest.
    Count,
    /// It is the last of its week.
    Weekly,
    /// It is the last of its month.
    Monthly,
    /// It is the last of its year.
    Yearly,
    /// An operator keeps it.
    Manual,
    /// It is the last one that passed a test restore.
    Verified,
}

impl Reason {
    /// For a table.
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

/// What has to stay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Needed {
    /// Backups by name, with the rules that keep them.
    pub backups: BTreeMap<String, BTreeSet<Reason>>,
    /// Parts of the log. They may overlap.
    pub log: BTreeMap<Timeline, Vec<Range<Lsn>>>,
}

/// What a restore to some point of a timeline reads: each timeline on the way, and which part of it counts.
fn path(lineage: &Lineage, timeline: Timeline) -> Vec<(Timeline, Range<Lsn>)> {
    let mut begins = Lsn(0);
    let mut path = Vec::new();
    for (ancestor, end) in lineage.get(&timeline).into_iter().flatten() {
        path.push((*ancestor, begins..*end));
        begins = *end;
    }
    path.push((timeline, begins..Lsn(u64::MAX)));
    path
}

/// Whether a backup leads to the end of this path.
fn leads(backup: &Backup, path: &[(Timeline, Range<Lsn>)]) -> bool {
    let ends_in = |part: &Range<Lsn>| backup.stop.1 <= part.end || without(Mutant::DivergedLeads);
    path.iter().any(|(timeline, part)| *timeline == backup.stop.0 && ends_in(part))
}

impl Needed {
    fn keep(&mut self, backup: &Backup, reason: Reason) {
        self.backups.entry(backup.id.clone()).or_default().insert(reason);
    }

    /// The log from a position on, to the end of a path, or to `until`.
    fn add(
        &mut self,
        path: &[(Timeline, Range<Lsn>)],
        from: (Timeline, Lsn),
        until: Option<(Timeline, Lsn)>,
    ) {
        if !path.iter().any(|(timeline, _)| *timeline == from.0) {
            // The history that leads there is lost: all of the log stays that may belong to it.
            for (timeline, begin) in path.iter().map(|(t, _)| (*t, Lsn(0))).chain([from]) {
                self.log.entry(timeline).or_default().push(begin..Lsn(u64::MAX));
            }
            return;
        }
        for (timeline, part) in path.iter().skip_while(|(timeline, _)| *timeline != from.0) {
            let begin = if *timeline == from.0 { from.1 } else { part.start };
            let last = until.filter(|(last, _)| last == timeline);
            let end = last.map_or(part.end, |(_, lsn)| Lsn(lsn.0.saturating_add(BEHIND)));
            self.log.entry(*timeline).or_default().push(begin..end);
            if last.is_some() {
                break;
            }
        }
    }

    /// Whether some of this part of the log is needed.
    pub fn has(&self, timeline: Timeline, part: &Range<Lsn>) -> bool {
        let kept = self.log.get(&timeline).into_iter().flatten();
        kept.into_iter().any(|kept| kept.start < part.end && part.start < kept.end)
    }
}

/// What has to stay of these backups and their log.
pub fn needed(backups: &[Backup], lineage: &Lineage, rules: &Rules, now: WallMillis) -> Needed {
    let mut needed = Needed::default();
    let mut newest: Vec<_> = backups.iter().filter(|backup| backup.good).collect();
    newest.sort_by_key(|backup| std::cmp::Reverse(backup.ended));
    let opens = WallMillis(now.0.saturating_sub(rules.window_ms));
    let opens = rules.counts.wal_from(&newest).map_or(opens, |from| from.min(opens));

    // Each timeline that was in use in the window: no later one had a backup before.
    let left = |timeline: Timeline| {
        if without(Mutant::NewestTimelineAlone) {
            return lineage.keys().last() != Some(&timeline);
        }
        let mut before = backups.iter().filter(|b| b.began <= opens).map(|b| b.start.0);
        before.any(|other| {
            let mut ancestors = lineage.get(&other).into_iter().flatten();
            // One that a restore in place has given up has no descendant. Epochs grow, up to the current one.
            ancestors.any(|(ancestor, _)| *ancestor == timeline)
                || rules.current.is_some_and(|current| timeline < other && other <= current)
        })
    };
    let known = lineage.keys().copied().chain(backups.iter().flat_map(|b| [b.start.0, b.stop.0]));
    for timeline in known.collect::<BTreeSet<_>>().into_iter().filter(|timeline| !left(*timeline)) {
        let path = path(lineage, timeline);
        let on_path = || backups.iter().filter(|backup| leads(backup, &path));
        // From this one the first moment of the window is reached, and all later ones.
        let is_good = |backup: &Backup| backup.good || without(Mutant::DamagedIsBase);
        let base = on_path()
            .filter(|backup| is_good(backup) && backup.ended <= opens)
            .max_by_key(|b| b.ended);
        match base {
            Some(base) => {
                needed.keep(base, Reason::Window);
                needed.add(&path, base.start, None);
            }
            None => {
                on_path().for_each(|backup| needed.keep(backup, Reason::Window));
                match on_path().min_by_key(|backup| backup.start) {
                    Some(oldest) => needed.add(&path, oldest.start, None),
                    // The first backup may be under way.
                    None => needed.add(&path, (path[0].0, Lsn(0)), None),
                }
            }
        }
    }

    // Backups that stay for another reason, each with the log that makes it consistent.
    let mut kept = rules.counts.select(&newest);
    for backup in backups {
        let verified =
            rules.verified.as_ref() == Some(&backup.id) && !without(Mutant::VerifiedGoes);
        let reasons = [
            (backup.ended > opens).then_some(Reason::Window),
            rules.pinned.contains(&backup.id).then_some(Reason::Manual),
            verified.then_some(Reason::Verified),
        ];
        kept.extend(reasons.into_iter().flatten().map(|reason| (backup, reason)));
    }
    for (backup, reason) in kept {
        needed.keep(backup, reason);
        needed.add(&path(lineage, backup.stop.0), backup.start, Some(backup.stop));
    }
    // A recovery reads a segment from its first byte on, wherever a backup or a timeline begins in it.
    let segment = rules.segment_bytes.unwrap_or(FOLDER_BYTES);
    for part in needed.log.values_mut().flatten().filter(|_| !without(Mutant::SegmentCut)) {
        part.start.0 -= part.start.0 % segment;
    }
    needed
}

/// What to do about objects that are needed no more.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Due {
    /// To be removed now: this was found a day ago, and ever since.
    pub remove: BTreeSet<String>,
    /// What is needed no more, and since when. To be remembered until the next time.
    pub marks: BTreeMap<String, WallMillis>,
}

/// Judges objects that are needed no more, by the marks of the last time. One that was needed in between begins anew.
pub fn due(
    unneeded: BTreeSet<String>,
    marks: &BTreeMap<String, WallMillis>,
    now: WallMillis,
) -> Due {
    let mut due = Due::default();
    for name in unneeded {
        let since = marks.get(&name).copied().unwrap_or(now);
        if since.0.saturating_add(GRACE_MS) <= now.0 {
            due.remove.insert(name.clone());
        }
        due.marks.insert(name, since);
    }
    due
}

#[cfg(test)]
mod tests;
