//! The backup catalog: the restorable ranges of all timelines, and the restore plan for a recovery
//! target.

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::{Lsn, Timeline, WallMillis, calendar};

use super::timeline::{Skip, TimelineInfo, split};
use crate::base::{self, Backups, Summary};
use crate::keep::Place;
use crate::log::{self, Mark, Piece, Reach, WalDamage, WalIndex};
use crate::restore::{self, Target, Window, find, windows};
use crate::trial::{self, Verification};
use crate::{Error, retention};

/// The backups and timelines of a cluster. Damaged objects shorten its ranges; they never make
/// reading it fail.
#[derive(Debug)]
pub struct Catalog {
    pub backups: Backups,
    /// The timelines that have WAL in the repositories.
    pub timelines: BTreeMap<Timeline, TimelineInfo>,
    /// The test restores and the last repository check.
    pub verification: Verification,
    /// Error messages for the WAL objects that were found unreadable.
    pub damaged_wal: Vec<String>,
    /// The timeline that the operator named.
    requested: Option<Timeline>,
    /// Backups that need an object that no repository has intact.
    broken: BTreeSet<String>,
    /// Backups that are used only if no other one reaches the target.
    doubted: BTreeSet<String>,
    /// The highest LSN that is known to have existed.
    expected: Option<Mark>,
}

/// A range of time that can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestorableRange {
    /// The range's times and LSNs.
    pub window: Window,
    pub end: RangeEnd,
}

/// The reason why a restorable range ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RangeEnd {
    /// The timeline's WAL ends.
    EndOfWal,
    /// WAL is missing or damaged.
    Gap,
    /// A period that belongs to an abandoned timeline.
    Fork,
}

/// The base backup and WAL with which a restore reaches its target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestorePlan {
    /// The base backup to start from.
    pub backup: Summary,
    /// The WAL to replay.
    pub reach: Reach,
    /// The first and last point that this WAL leads to.
    pub window: Window,
    /// Whether a restore without a target is known to lack later commits.
    pub incomplete: bool,
    /// Warnings for the operator.
    pub notes: Vec<String>,
}

/// Why a target cannot be restored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unreachable {
    /// The timeline has no WAL.
    #[error("there is no WAL that leads there: see `hactl backup timelines`")]
    NoWal,
    /// The operator named a backup that does not exist, or cannot be read.
    #[error("there is no readable backup {0}: see `hactl backup list`")]
    NoBackup(String),
    /// The target is on another timeline.
    #[error(
        "{target} is not on timeline {followed} but on timeline {timeline}: add --timeline {timeline}, which \
         restores {ranges}"
    )]
    OtherTimeline {
        target: String,
        /// The timeline that the restore would follow.
        followed: Timeline,
        /// The timeline that the cluster was on.
        timeline: Timeline,
        /// The ranges of that timeline.
        ranges: String,
    },
    /// Two timelines have different WAL at this LSN.
    #[error(
        "{target} exists on timeline {followed} and on abandoned timeline {timeline}: add --timeline {timeline} or \
         --timeline {followed}"
    )]
    Ambiguous {
        target: String,
        /// The newest timeline.
        followed: Timeline,
        /// The abandoned timeline.
        timeline: Timeline,
    },
    /// The time is on an abandoned timeline that cannot be restored that far.
    #[error(
        "{target} cannot be reached: timeline {followed} skips that time, and the WAL or the base backup that \
         the abandoned timeline needs for it has expired or is missing. Timeline {followed} restores {ranges}. \
         For the ranges that --timeline can restore, run `hactl backup timelines`"
    )]
    ExpiredTime {
        target: String,
        /// The timeline that the restore would follow.
        followed: Timeline,
        /// The ranges of that timeline.
        ranges: String,
    },
    /// The LSN also existed on an abandoned timeline that cannot be restored that far.
    #[error(
        "{target} exists on timeline {followed} and existed on abandoned timeline {timeline}, where the WAL or \
         the base backup for it has expired or is missing. Timeline {timeline} restores {ranges}. To restore \
         that LSN of timeline {followed}, add --timeline {followed}"
    )]
    ExpiredLsn {
        target: String,
        /// The newest timeline.
        followed: Timeline,
        /// The abandoned timeline.
        timeline: Timeline,
        /// The ranges of the abandoned timeline.
        ranges: String,
    },
    /// No range contains the target.
    #[error("{refusal}{}", damage.iter().map(|why| format!(". {why}")).collect::<String>())]
    Outside {
        /// The target and the ranges.
        refusal: restore::Refusal,
        /// The first damaged objects, which may be the cause.
        damage: Vec<String>,
    },
}

impl Place {
    /// Reads what can be restored. A restore follows `timeline`, or else the newest.
    ///
    /// # Errors
    /// A repository does not respond.
    pub async fn catalog(&self, timeline: Option<Timeline>) -> Result<Catalog, Error> {
        let verification = Verification::read(&self.sites, &self.seal).await?;
        let known = KnownDamage::of(&verification);
        let mut catalog = Catalog::read(self, timeline, &known).await?;
        let marks =
            retention::marked(&self.sites.available(), &self.seal).await.unwrap_or_default();
        let marked = marks.keys().filter_map(|name| name.strip_prefix("backup/"));
        catalog
            .doubted
            .extend(marked.map(str::to_owned).chain(trial::failed(&verification.trials)));
        catalog.expected = catalog.expected.max(verification.wal_end());
        catalog.verification = verification;
        Ok(catalog)
    }
}

/// Damage that a listing does not show.
#[derive(Debug, Default)]
pub(crate) struct KnownDamage {
    /// WAL objects to read before they are relied on.
    pub(crate) suspects: Vec<Piece>,
    /// Backups that need a damaged or missing object.
    pub(crate) broken: BTreeSet<String>,
    /// The WAL segment size. Recovery needs each segment from its first byte.
    pub(crate) segment_bytes: Option<u64>,
}

impl KnownDamage {
    fn of(verification: &Verification) -> Self {
        let Some(check) = &verification.check else { return Self::default() };
        Self {
            suspects: check.lost_wal().collect(),
            broken: check.broken_backups.clone(),
            segment_bytes: check.segment_bytes,
        }
    }
}

impl Catalog {
    pub(crate) async fn read(
        place: &Place,
        requested: Option<Timeline>,
        known: &KnownDamage,
    ) -> Result<Self, Error> {
        let (sites, seal) = (&place.sites, &place.seal);
        let backups = Backups::read(sites, seal).await?;
        let (mut index, mut timelines) = (WalIndex::new(sites, seal), BTreeMap::new());
        let mut expected = backups.readable.iter().map(|b| (b.stop_timeline, b.stop)).max();
        for piece in &known.suspects {
            match index.probe(piece).await {
                Err(Error::Damaged { .. }) => break,
                probed => probed?,
            };
        }
        let with_wal = sites.folders(log::WAL_FOLDER).await?;
        let all = log::timelines(sites).await?;
        for &timeline in &all {
            let has_wal = with_wal.contains(&format!("{:08X}", timeline.0));
            if !has_wal && all.last() != Some(&timeline) {
                continue;
            }
            let history = log::usable_ancestry(sites, seal, timeline).await?;
            // The history of a timeline is uploaded before its WAL.
            expected = expected.max(Some((timeline, history.start())));
            let mut reaches = match index.reaches(&history, usize::MAX).await {
                Err(Error::Damaged { .. }) => Vec::new(),
                reaches => reaches?,
            };
            for reach in &mut reaches {
                reach.from.0 = reach.from.0.next_multiple_of(known.segment_bytes.unwrap_or(1));
            }
            if !reaches.is_empty() {
                let info =
                    TimelineInfo::read((sites, seal), history, reaches, &timelines, &all).await?;
                timelines.insert(timeline, info);
            }
        }
        Ok(Self {
            backups,
            timelines,
            verification: Verification::default(),
            damaged_wal: index.unreadable.into_values().collect(),
            requested,
            broken: known.broken.clone(),
            doubted: known.broken.clone(),
            expected,
        })
    }

    /// The timeline that a restore follows; `None` if it has no WAL.
    pub fn followed(&self) -> Option<Timeline> {
        let newest = self.timelines.keys().next_back().copied();
        self.requested.or(newest).filter(|timeline| self.timelines.contains_key(timeline))
    }

    /// Whether a timeline has commits that the newest one does not.
    pub fn is_abandoned(&self, timeline: Timeline) -> bool {
        let Some((&newest, info)) = self.timelines.last_key_value() else { return false };
        let entries = &info.history.entries;
        match entries.iter().position(|entry| entry.timeline == timeline) {
            Some(index) => {
                let child = entries.get(index + 1).map_or(newest, |entry| entry.timeline);
                self.timelines.get(&child).is_some_and(|child| child.abandons_parent)
            }
            None => timeline != newest,
        }
    }

    /// The end of the WAL on the newest timeline.
    pub fn wal_end(&self) -> Option<Mark> {
        self.timelines.last_key_value().map(|(timeline, info)| (*timeline, info.reaches[0].to))
    }

    /// Records that WAL up to `mark` once existed. A listing cannot show that its last objects
    /// were removed.
    pub fn expect_wal(&mut self, mark: Mark) {
        self.expected = self.expected.max(Some(mark));
    }

    /// The LSN up to which WAL existed, if the repositories end before it.
    pub fn missing_tail(&self) -> Option<Mark> {
        self.expected.filter(|expected| Some(*expected) > self.wal_end())
    }

    /// Whether the target is a time after the last upload.
    pub fn is_after_end(&self, target: &Target) -> bool {
        let until = self.followed().map(|timeline| self.timelines[&timeline].reaches[0].until);
        matches!((target, until), (Target::Time(at), Some(until)) if *at > until)
    }

    /// Records that the cluster had archived all commits until this time. An idle cluster uploads
    /// nothing, so only the cluster knows.
    pub fn extend_until(&mut self, until: WallMillis) {
        let is_complete = self.missing_tail().is_none();
        let newest = self.timelines.values_mut().next_back().map(|info| &mut info.reaches[0]);
        if let Some(newest) = newest.filter(|newest| is_complete && !newest.is_cut) {
            newest.until = newest.until.max(until);
        }
    }

    /// The WAL ranges for a restore along a timeline, newest first. If its ancestors are unknown,
    /// the previous timeline stands in for them and counts as ending at a gap.
    fn wal(&self, timeline: Timeline) -> Vec<Reach> {
        let Some(info) = self.timelines.get(&timeline) else { return Vec::new() };
        let previous = self.timelines.range(..timeline).next_back();
        let previous = previous.filter(|_| info.history.entries.is_empty());
        let older = previous.map_or_else(Vec::new, |(previous, _)| self.wal(*previous));
        let older = older.into_iter().map(|reach| Reach { is_cut: true, ..reach });
        info.reaches.iter().cloned().chain(older).collect()
    }

    /// The periods that a WAL range skips, oldest first.
    fn skips(&self, reach: &Reach) -> Vec<Skip> {
        let forks = reach.lineage.0.iter().filter(|entry| entry.start >= reach.from);
        let skip = |entry: &quorate_domain::lineage::Entry| {
            let period = self.timelines.get(&entry.epoch.timeline())?.skipped.clone()?;
            Some(Skip { fork: entry.start, period })
        };
        forks.filter_map(skip).collect()
    }

    /// Whether a backup needs an object that no repository has intact.
    pub fn is_broken(&self, backup: &str) -> bool {
        self.broken.contains(backup)
    }

    fn intact_backups(&self) -> Vec<Summary> {
        self.backups.readable.iter().filter(|b| !self.is_broken(&b.id)).cloned().collect()
    }

    /// The ranges that can be restored along a timeline, newest first.
    pub fn ranges_of(&self, timeline: Timeline) -> Vec<RestorableRange> {
        self.ranges_from(&self.intact_backups(), timeline)
    }

    fn ranges_from(&self, backups: &[Summary], timeline: Timeline) -> Vec<RestorableRange> {
        let mut ranges = Vec::new();
        for (whole, reach) in windows(backups, &self.wal(timeline)) {
            let last = if reach.is_cut { RangeEnd::Gap } else { RangeEnd::EndOfWal };
            for window in split(whole, &self.skips(reach)).into_iter().rev() {
                let end = if window.times.1 == whole.times.1 { last } else { RangeEnd::Fork };
                ranges.push(RestorableRange { window, end });
            }
        }
        ranges
    }

    /// The ranges of the timeline that a restore follows, newest first.
    pub fn ranges(&self) -> Vec<RestorableRange> {
        self.followed().map_or_else(Vec::new, |timeline| self.ranges_of(timeline))
    }

    /// Formats the ranges for messages: "from A to B, and from C to D", or "nothing".
    pub fn ranges_text(&self) -> String {
        text(&self.ranges())
    }

    /// Chooses the backup and the WAL for a target. `backup` is the operator's choice.
    ///
    /// # Errors
    /// The target cannot be reached. The message says what can.
    pub fn plan(&self, target: &Target, backup: Option<&str>) -> Result<RestorePlan, Unreachable> {
        let followed = self.followed().ok_or(Unreachable::NoWal)?;
        let all = &self.backups.readable[..];
        let among = match backup {
            None => all,
            Some(id) => {
                let named = all.iter().find(|backup| backup.id == id);
                std::slice::from_ref(named.ok_or_else(|| Unreachable::NoBackup(id.to_owned()))?)
            }
        };
        let wal = self.wal(followed);
        let found = find(among, &wal, target, &self.doubted);
        let is_skipped = |reach| self.is_skipped(reach, target);
        let (choice, reach) = match found {
            Ok((choice, reach)) if !is_skipped(reach) => (choice, reach),
            found => return Err(self.refusal(target, among, followed, found.err())),
        };
        if let (Target::Lsn(_), None) = (target, self.requested)
            && !self.skips(reach).is_empty()
            && let Some(timeline) = self.other_timeline(target, followed)
        {
            return Err(Unreachable::Ambiguous { target: target.describe(), followed, timeline });
        }
        if let (Target::Lsn(lsn), None) = (target, self.requested)
            && let Some(timeline) = self.abandoned_timeline_at(*lsn, followed)
        {
            let is_restorable = self.reaches(&self.timelines[&timeline], target);
            let (target, ranges) = (target.describe(), text(&self.ranges_of(timeline)));
            return Err(match is_restorable {
                true => Unreachable::Ambiguous { target, followed, timeline },
                false => Unreachable::ExpiredLsn { target, followed, timeline, ranges },
            });
        }
        let (backup, window) = (choice.backup.clone(), choice.window);
        let mut plan =
            RestorePlan { backup, reach: reach.clone(), window, incomplete: false, notes: vec![] };
        self.add_notes(&mut plan, target);
        Ok(plan)
    }

    fn is_skipped(&self, reach: &Reach, target: &Target) -> bool {
        matches!(target, Target::Time(at) if self.skips(reach).iter().any(|s| s.period.contains(at)))
    }

    /// Finds an abandoned timeline that had other WAL at `lsn` than `followed`, even if that WAL
    /// has expired.
    fn abandoned_timeline_at(&self, lsn: Lsn, followed: Timeline) -> Option<Timeline> {
        let own = &self.timelines[&followed].history;
        self.timelines.iter().rev().find_map(|(&timeline, info)| {
            let start = info.history.start();
            let shared = own.common(timeline, start).max(start);
            let had_lsn = shared < lsn && lsn <= info.reaches[0].to;
            (had_lsn && self.is_abandoned(timeline)).then_some(timeline)
        })
    }

    /// Finds the timeline other than `followed` that a time or an LSN belongs to.
    fn other_timeline(&self, target: &Target, followed: Timeline) -> Option<Timeline> {
        let own = &self.timelines[&followed];
        let mut others = self.timelines.values().rev().filter(|t| t.history.timeline != followed);
        let other = match target {
            Target::Time(at) => {
                let mut begun = others.filter(|info| {
                    info.began.is_none_or(|began| began <= *at)
                        && !info.skipped.as_ref().is_some_and(|period| period.contains(at))
                });
                match own.reaches.iter().any(|reach| self.is_skipped(reach, target)) {
                    // The cluster was on the last one that had begun. If the first WAL of a timeline
                    // has expired, only its ranges tell whether it had.
                    true => begun.find(|info| info.began.is_some() || self.reaches(info, target)),
                    false => begun.find(|info| self.reaches(info, target)),
                }
            }
            Target::Lsn(lsn) => others.find(|info| {
                let start = info.history.start();
                let shared = own.history.common(info.history.timeline, start).max(start);
                *lsn > shared && self.reaches(info, target)
            }),
            _ => None,
        };
        other.map(|info| info.history.timeline)
    }

    fn reaches(&self, info: &TimelineInfo, target: &Target) -> bool {
        let found = find(&self.backups.readable, &info.reaches, target, &self.doubted);
        found.is_ok_and(|(_, reach)| !self.is_skipped(reach, target))
    }

    fn refusal(
        &self,
        target: &Target,
        among: &[Summary],
        followed: Timeline,
        refusal: Option<restore::Refusal>,
    ) -> Unreachable {
        const NAMED: usize = 3;
        let target_text = target.describe();
        let is_choice_of_backup = among.len() < self.backups.readable.len()
            && self.reaches(&self.timelines[&followed], target);
        let other = self.other_timeline(target, followed).filter(|timeline| {
            !is_choice_of_backup && self.reaches(&self.timelines[timeline], target)
        });
        if let Some(timeline) = other {
            let ranges = text(&self.ranges_of(timeline));
            return Unreachable::OtherTimeline { target: target_text, followed, timeline, ranges };
        }
        if self.timelines[&followed].reaches.iter().any(|reach| self.is_skipped(reach, target)) {
            let ranges = text(&self.ranges_of(followed));
            return Unreachable::ExpiredTime { target: target_text, followed, ranges };
        }
        let refusal = match refusal {
            Some(nothing @ restore::Refusal::Nothing { .. }) => nothing,
            _ => {
                let ranges = self.ranges_from(among, followed).into_iter();
                let windows = ranges.map(|range| range.window).collect();
                restore::Refusal::Outside { target: target_text, windows }
            }
        };
        let manifests = self.backups.unreadable.iter().map(ToString::to_string);
        let damage = manifests.chain(self.damaged_wal.iter().cloned()).take(NAMED).collect();
        Unreachable::Outside { refusal, damage }
    }

    fn add_notes(&self, plan: &mut RestorePlan, target: &Target) {
        let RestorePlan { backup, reach, incomplete, notes, .. } = plan;
        let skipped = self.backups.unreadable.iter();
        notes.extend(skipped.map(|error| format!("{error}; that backup is not used")));
        let (end, until) = (reach.to, calendar::second(reach.until.0));
        let cause = self.damaged_wal.first().map_or_else(String::new, |why| format!(" ({why})"));
        let lacks = format!("LACKS WHAT WAS COMMITTED AFTER {until}, or some time before that");
        let is_newest = self.followed().as_ref() == self.timelines.keys().next_back();
        match (target, self.missing_tail().filter(|_| is_newest)) {
            (Target::Latest, _) if reach.is_cut => {
                *incomplete = true;
                notes.push(format!(
                    "WARNING: the WAL has a gap from {end} on{cause}. This restore ends there, and {lacks}"
                ));
            }
            (Target::Latest, Some((timeline, lsn))) => {
                *incomplete = true;
                notes.push(format!(
                    "WARNING: the WAL in the repository ends at {end}, but the cluster had reached {lsn} on timeline \
                     {timeline}. This restore {lacks}"
                ));
            }
            (Target::Transaction(_) | Target::Name(_), _) if reach.is_cut => notes.push(format!(
                "the WAL has a gap from {end} on{cause}: the restore fails unless its target is before that"
            )),
            _ => {}
        }
        if matches!(target, Target::Transaction(_) | Target::Name(_))
            && self.requested.is_none()
            && !self.skips(reach).is_empty()
        {
            notes.push(format!(
                "this restore follows timeline {}. For a target on an abandoned timeline add --timeline: see \
                 `hactl backup timelines`",
                reach.timeline()
            ));
        }
        let older: Vec<_> =
            self.backups.readable.iter().filter(|b| b.id < backup.id).cloned().collect();
        if let Target::Name(_) = target
            && let Ok((other, _)) = find(&older, std::slice::from_ref(reach), target, &self.doubted)
        {
            notes.push(format!(
                "a restore point from before {} is not found from backup {}: for that add --backup {}",
                calendar::second(backup.ended.0),
                backup.id,
                other.backup.id
            ));
        }
    }

    /// Builds the hint for a restore that failed because `object` is damaged or missing. It names a
    /// backup that does not need the object, or the ranges that are left.
    pub async fn advice_without(
        &self,
        place: &Place,
        target: &Target,
        plan: &RestorePlan,
        object: &str,
    ) -> String {
        // Parts of an object are named OBJECT@PART.
        let object = object.split('@').next().unwrap_or(object);
        let mut others = Vec::new();
        for backup in self.intact_backups().into_iter().filter(|b| b.id != plan.backup.id) {
            let needs = base::needs(&place.sites, &place.seal, &backup.id).await;
            if needs.is_ok_and(|needs| needs.is_some_and(|all| all.iter().all(|n| n != object))) {
                others.push(backup);
            }
        }
        match find(&others, std::slice::from_ref(&plan.reach), target, &self.doubted) {
            Ok((other, _)) => {
                format!("Another backup leads there without it: add --backup {}", other.backup.id)
            }
            Err(_) => {
                let timeline = self.followed().unwrap_or(plan.reach.timeline());
                left(&self.ranges_from(&others, timeline))
            }
        }
    }

    /// Builds the error message for a replay that ended at `damage`, with the ranges that can still
    /// be restored.
    pub async fn refusal_after(
        &self,
        place: &Place,
        target: &Target,
        damage: &WalDamage,
        segment_bytes: u64,
    ) -> String {
        let mut known = KnownDamage::of(&self.verification);
        known.suspects.extend(damage.objects.iter().cloned());
        known.segment_bytes = Some(segment_bytes);
        let failure = format!(
            "{} was not reached: the WAL has a gap from {} on ({})",
            target.describe(),
            damage.at,
            damage.why
        );
        let now = match Self::read(place, self.requested, &known).await {
            Ok(now) => now,
            Err(error) => return format!("{failure}. What can be restored is unknown: {error}"),
        };
        match now.plan(target, None) {
            Ok(plan) if *target == Target::Latest => format!(
                "{failure}. {}. To restore up to the gap add --backup {}",
                left(&now.ranges()),
                plan.backup.id
            ),
            _ => format!("{failure}. {}", left(&now.ranges())),
        }
    }
}

fn text(ranges: &[RestorableRange]) -> String {
    let all: Vec<_> = ranges.iter().map(|range| range.window.to_string()).collect();
    if all.is_empty() { "nothing".to_owned() } else { all.join(", and ") }
}

fn left(ranges: &[RestorableRange]) -> String {
    match ranges {
        [] => "Nothing can be reached without it".to_owned(),
        _ => format!("Everything {} can be reached", text(ranges)),
    }
}
