//! The backup catalog: the restorable ranges of all timelines, and the restore plan for a recovery
//! target.

#[cfg(test)]
mod tests;
mod timeline;

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::{Lsn, Timeline, WallMillis, calendar};

pub use self::timeline::TimelineInfo;
use self::timeline::{SkippedPeriod, split_window};
use crate::base::{self, BackupList, BackupSummary};
use crate::repositories::OpenRepository;
use crate::restore::{
    self, RecoveryTarget, RecoveryWindow, recovery_windows, select_backup_in_ranges,
};
use crate::test_restore::{self, Verification};
use crate::upgrade::UpgradeRecord;
use crate::wal::{self, TimelineLsn, WalChunk, WalDamage, WalIndex, WalRange};
use crate::{Error, retention};

/// The backups and timelines of a cluster. Damaged objects shorten its ranges; they never make
/// reading it fail.
#[derive(Debug)]
pub struct Catalog {
    pub backups: BackupList,
    /// The timelines that have WAL in the repositories.
    pub timelines: BTreeMap<Timeline, TimelineInfo>,
    /// The test restores and the last repository check.
    pub verification: Verification,
    /// Error messages for the WAL objects that were found unreadable.
    pub damaged_wal: Vec<String>,
    /// The timeline that the operator asked to restore, if any.
    requested: Option<Timeline>,
    /// Backups that need an object that no repository has intact.
    broken: BTreeSet<String>,
    /// Backups that are used only if no other one reaches the target.
    suspect: BTreeSet<String>,
    /// The highest LSN known to have been archived, for detecting that the newest WAL is missing.
    expected: Option<TimelineLsn>,
    /// The data at the start of an upgraded cluster's WAL, described as a backup. It has the name
    /// of the old version's backup from which it can be converted.
    conversion: Option<BackupSummary>,
}

/// A range of time that can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestorableRange {
    /// The first and last time and LSN of the restorable range.
    pub window: RecoveryWindow,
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
    /// The restorable range ends at a fork: the following period belongs to an abandoned timeline.
    Fork,
}

/// The base backup and WAL with which a restore reaches its target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestorePlan {
    /// The base backup to start from.
    pub backup: BackupSummary,
    /// The WAL to replay.
    pub wal_range: WalRange,
    /// The first and last recovery target that the planned WAL can reach.
    pub window: RecoveryWindow,
    /// Whether a restore without a target is known to lack later commits.
    pub incomplete: bool,
    /// Warnings for the operator.
    pub notes: Vec<String>,
}

/// Why a target cannot be restored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnreachableTarget {
    /// The timeline has no WAL.
    #[error(
        "the repositories have no WAL for the requested timeline: run `hactl backup timelines`"
    )]
    NoWal,
    /// The operator named a backup that does not exist, or cannot be read.
    #[error("backup {0} does not exist or is unreadable: run `hactl backup list`")]
    NoBackup(String),
    /// The recovery target is not on the timeline that the restore would follow.
    #[error(
        "{target} is not on timeline {followed} but on timeline {timeline}: add --timeline {timeline}, which \
         restores {ranges}"
    )]
    OtherTimeline {
        target: String,
        /// The timeline that the restore would follow.
        followed: Timeline,
        /// The timeline that the cluster was on at the recovery target.
        timeline: Timeline,
        /// The restorable ranges of the timeline that contains the target, as text.
        ranges: String,
    },
    /// The target LSN is ambiguous: two timelines have different WAL there.
    #[error(
        "{target} exists on timeline {followed} and on abandoned timeline {timeline}: add --timeline {timeline} or \
         --timeline {followed}"
    )]
    Ambiguous {
        target: String,
        /// The newest timeline, which a restore follows by default.
        followed: Timeline,
        /// The abandoned timeline that has different WAL at the target LSN.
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
        /// The restorable ranges of the timeline that the restore would follow, as text.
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
        /// The newest timeline, which a restore follows by default.
        followed: Timeline,
        /// The abandoned timeline on which the target LSN also existed.
        timeline: Timeline,
        /// The restorable ranges of the abandoned timeline, as text.
        ranges: String,
    },
    /// No restorable range contains the recovery target.
    #[error("{refusal}{}", damage.iter().map(|why| format!(". {why}")).collect::<String>())]
    Outside {
        /// The backup selection error, which names the target and the restorable ranges.
        refusal: restore::SelectionError,
        /// The first damaged repository objects, which may be why the target cannot be reached.
        damage: Vec<String>,
    },
}

impl OpenRepository {
    /// Reads what can be restored. A restore follows `timeline`, or else the newest.
    ///
    /// # Errors
    /// A repository does not respond.
    pub async fn catalog(&self, timeline: Option<Timeline>) -> Result<Catalog, Error> {
        let reachable = self.repositories.skip_unreachable();
        let (verification, marks) = tokio::join!(
            Box::pin(Verification::read(&self.repositories, &self.cipher)),
            Box::pin(retention::marked_for_expiry(&reachable, &self.cipher))
        );
        let (verification, marks) = (verification?, marks.unwrap_or_default());
        let known_damage = KnownDamage::from_verification(&verification);
        let mut catalog = Catalog::read(self, timeline, &known_damage).await?;
        let marked = marks.keys().filter_map(|name| name.strip_prefix("backup/"));
        catalog.suspect.extend(
            marked.map(str::to_owned).chain(test_restore::failed(&verification.test_restores)),
        );
        catalog.expected = catalog.expected.max(verification.wal_end());
        catalog.verification = verification;
        Ok(catalog)
    }
}

/// Known damage to backups and WAL that a repository listing does not show.
#[derive(Debug, Default)]
pub(crate) struct KnownDamage {
    /// WAL objects that may be damaged, and must be read before a restore relies on them.
    pub(crate) suspects: Vec<WalChunk>,
    /// Backups that need a damaged or missing object.
    pub(crate) broken: BTreeSet<String>,
    /// The WAL segment size. Recovery needs each segment from its first byte.
    pub(crate) segment_bytes: Option<u64>,
}

impl KnownDamage {
    fn from_verification(verification: &Verification) -> Self {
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
        repository: &OpenRepository,
        requested: Option<Timeline>,
        known_damage: &KnownDamage,
    ) -> Result<Self, Error> {
        let (repositories, cipher) = (&repository.repositories, &repository.cipher);
        let backups = BackupList::read(repositories, cipher).await?;
        let (mut index, mut timelines) = (WalIndex::new(repositories, cipher), BTreeMap::new());
        let mut expected = backups.readable.iter().map(|b| (b.stop_timeline, b.stop)).max();
        for chunk in &known_damage.suspects {
            match index.probe(chunk).await {
                Err(Error::Damaged { .. }) => break,
                probed => probed?,
            };
        }
        let (with_wal, all) =
            tokio::try_join!(repositories.folders(wal::WAL_FOLDER), wal::timelines(repositories))?;
        for &timeline in &all {
            let has_wal = with_wal.contains(&format!("{:08X}", timeline.0));
            if !has_wal && all.last() != Some(&timeline) {
                continue;
            }
            let history = wal::usable_ancestry(repositories, cipher, timeline).await?;
            // The history of a timeline is uploaded before its WAL.
            expected = expected.max(Some((timeline, history.start())));
            let mut wal_ranges = match index.ranges(&history, usize::MAX).await {
                Err(Error::Damaged { .. }) => Vec::new(),
                wal_ranges => wal_ranges?,
            };
            for wal_range in &mut wal_ranges {
                wal_range.from.0 =
                    wal_range.from.0.next_multiple_of(known_damage.segment_bytes.unwrap_or(1));
            }
            if !wal_ranges.is_empty() {
                let info = TimelineInfo::read(
                    (repositories, cipher),
                    history,
                    wal_ranges,
                    &timelines,
                    &all,
                )
                .await?;
                timelines.insert(timeline, info);
            }
        }
        Ok(Self {
            backups,
            timelines,
            verification: Verification::default(),
            damaged_wal: index.unreadable.into_values().collect(),
            requested,
            broken: known_damage.broken.clone(),
            suspect: known_damage.broken.clone(),
            expected,
            conversion: None,
        })
    }

    /// The timeline that a restore follows; `None` if it has no WAL.
    pub fn target_timeline(&self) -> Option<Timeline> {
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
    pub fn wal_end(&self) -> Option<TimelineLsn> {
        self.timelines.last_key_value().map(|(timeline, info)| (*timeline, info.wal_ranges[0].to))
    }

    /// Records that WAL up to `mark` was once archived. A repository listing alone cannot show that
    /// the newest WAL objects were removed.
    pub fn expect_wal(&mut self, mark: TimelineLsn) {
        self.expected = self.expected.max(Some(mark));
    }

    /// The LSN up to which WAL existed, if the repositories end before it.
    pub fn missing_tail(&self) -> Option<TimelineLsn> {
        self.expected.filter(|expected| Some(*expected) > self.wal_end())
    }

    /// Whether the recovery target is a time after the last WAL upload.
    pub fn is_after_end(&self, target: &RecoveryTarget) -> bool {
        let until =
            self.target_timeline().map(|timeline| self.timelines[&timeline].wal_ranges[0].until);
        matches!((target, until), (RecoveryTarget::Time(at), Some(until)) if *at > until)
    }

    /// Records that the cluster had archived all commits until this time. An idle cluster uploads
    /// nothing, so only the cluster knows.
    pub fn extend_until(&mut self, until: WallMillis) {
        let is_complete = self.missing_tail().is_none();
        let newest = self.timelines.values_mut().next_back().map(|info| &mut info.wal_ranges[0]);
        if let Some(newest) = newest.filter(|newest| is_complete && !newest.ends_at_gap) {
            newest.until = newest.until.max(until);
        }
    }

    /// Lets restores start from the converted data of an upgrade, if no backup reaches the target.
    pub(crate) fn add_conversion(&mut self, conversion: BackupSummary) {
        self.suspect.insert(conversion.id.clone());
        self.conversion = Some(conversion);
    }

    /// Records that the WAL ends at `upgrade`. If all of it is archived, it restores every time up
    /// to the upgrade, whenever it was uploaded. Otherwise its end is a gap.
    pub fn end_at_upgrade(&mut self, upgrade: &UpgradeRecord) {
        // A deposed data center has returned to this data.
        if self.timelines.keys().next_back() > Some(&upgrade.timeline) {
            return self.skip_abandoned_upgrade(upgrade);
        }
        self.expect_wal((upgrade.timeline, Lsn(upgrade.checkpoint.0 + 1)));
        let is_complete = self.missing_tail().is_none();
        let newest = self.timelines.values_mut().next_back().map(|info| &mut info.wal_ranges[0]);
        if let Some(newest) = newest {
            newest.ends_at_gap |= !is_complete;
            newest.until =
                if newest.ends_at_gap { newest.until.min(upgrade.at) } else { upgrade.at };
        }
    }

    /// Records that the cluster ran another major version from `upgrade` until it returned to this
    /// data. The WAL skips that period, and would silently yield the state at the upgrade.
    pub fn skip_abandoned_upgrade(&mut self, upgrade: &UpgradeRecord) {
        let at = restore::WallMicros::from(upgrade.at);
        for (&timeline, info) in self.timelines.range_mut(upgrade.timeline..) {
            let newest = &mut info.wal_ranges[0];
            // The WAL may have been uploaded after the upgrade.
            if timeline == upgrade.timeline {
                newest.until = newest.until.min(upgrade.at);
            } else if info.history.parent().is_some_and(|parent| parent <= upgrade.timeline) {
                let period = match info.skipped.take() {
                    Some(period) => period.start.min(at)..period.end,
                    None => at..info.began.unwrap_or_else(|| newest.until.into()),
                };
                info.skipped = Some(period).filter(|period| !period.is_empty());
            }
        }
    }

    /// The WAL ranges for a restore along a timeline, newest first. If the timeline's ancestors are
    /// unknown, the ranges of the next lower timeline are used instead, each marked as ending at a
    /// gap.
    fn wal(&self, timeline: Timeline) -> Vec<WalRange> {
        let Some(info) = self.timelines.get(&timeline) else { return Vec::new() };
        let previous = self.timelines.range(..timeline).next_back();
        let previous = previous.filter(|_| info.history.entries.is_empty());
        let older = previous.map_or_else(Vec::new, |(previous, _)| self.wal(*previous));
        let older = older.into_iter().map(|wal_range| WalRange { ends_at_gap: true, ..wal_range });
        info.wal_ranges.iter().cloned().chain(older).collect()
    }

    /// Returns the periods that a restore along this WAL range cannot reach because they belong to
    /// abandoned timelines, oldest first.
    fn skips(&self, wal_range: &WalRange) -> Vec<SkippedPeriod> {
        let forks = wal_range.lineage.0.iter().filter(|entry| entry.start >= wal_range.from);
        let skip = |entry: &quorate_domain::protocol::lineage::LineageEntry| {
            let period = self.timelines.get(&entry.epoch.timeline())?.skipped.clone()?;
            Some(SkippedPeriod { fork: entry.start, period })
        };
        forks.filter_map(skip).collect()
    }

    /// Whether a backup needs an object that no repository has intact.
    pub fn is_broken(&self, backup: &str) -> bool {
        self.broken.contains(backup)
    }

    fn intact_backups(&self) -> Vec<BackupSummary> {
        let all = self.conversion.iter().chain(&self.backups.readable);
        all.filter(|b| !self.is_broken(&b.id)).cloned().collect()
    }

    /// The ranges that can be restored along a timeline, newest first.
    pub fn ranges_of(&self, timeline: Timeline) -> Vec<RestorableRange> {
        self.ranges_from(&self.intact_backups(), timeline)
    }

    fn ranges_from(&self, backups: &[BackupSummary], timeline: Timeline) -> Vec<RestorableRange> {
        let mut ranges = Vec::new();
        for (whole, wal_range) in recovery_windows(backups, &self.wal(timeline)) {
            let last = if wal_range.ends_at_gap { RangeEnd::Gap } else { RangeEnd::EndOfWal };
            for window in split_window(whole, &self.skips(wal_range)).into_iter().rev() {
                let end = if window.times.1 == whole.times.1 { last } else { RangeEnd::Fork };
                ranges.push(RestorableRange { window, end });
            }
        }
        ranges
    }

    /// The ranges of the timeline that a restore follows, newest first.
    pub fn ranges(&self) -> Vec<RestorableRange> {
        self.target_timeline().map_or_else(Vec::new, |timeline| self.ranges_of(timeline))
    }

    /// Formats the ranges for messages: "from A to B, and from C to D", or "nothing".
    pub fn ranges_text(&self) -> String {
        format_ranges(&self.ranges())
    }

    /// Chooses the backup and the WAL for a target. `backup` is the operator's choice.
    ///
    /// # Errors
    /// The target cannot be reached. The message says what can.
    pub fn plan(
        &self,
        target: &RecoveryTarget,
        backup: Option<&str>,
    ) -> Result<RestorePlan, UnreachableTarget> {
        let followed = self.target_timeline().ok_or(UnreachableTarget::NoWal)?;
        let all: Vec<_> = self.conversion.iter().chain(&self.backups.readable).cloned().collect();
        let candidates = match backup {
            None => &all[..],
            Some(id) => {
                let named = all.iter().find(|backup| backup.id == id);
                std::slice::from_ref(
                    named.ok_or_else(|| UnreachableTarget::NoBackup(id.to_owned()))?,
                )
            }
        };
        let wal = self.wal(followed);
        let found = select_backup_in_ranges(candidates, &wal, target, &self.suspect);
        let is_skipped = |wal_range| self.is_skipped(wal_range, target);
        let (choice, wal_range) = match found {
            Ok((choice, wal_range)) if !is_skipped(wal_range) => (choice, wal_range),
            found => {
                return Err(self.explain_unreachable(target, candidates, followed, found.err()));
            }
        };
        if let (RecoveryTarget::Lsn(_), None) = (target, self.requested)
            && !self.skips(wal_range).is_empty()
            && let Some(timeline) = self.other_timeline(target, followed)
        {
            return Err(UnreachableTarget::Ambiguous {
                target: target.describe(),
                followed,
                timeline,
            });
        }
        if let (RecoveryTarget::Lsn(lsn), None) = (target, self.requested)
            && let Some(timeline) = self.abandoned_timeline_at(*lsn, followed)
        {
            let is_restorable = self.can_reach(&self.timelines[&timeline], target);
            let (target, ranges) = (target.describe(), format_ranges(&self.ranges_of(timeline)));
            return Err(match is_restorable {
                true => UnreachableTarget::Ambiguous { target, followed, timeline },
                false => UnreachableTarget::ExpiredLsn { target, followed, timeline, ranges },
            });
        }
        let (backup, window) = (choice.backup.clone(), choice.window);
        let mut plan = RestorePlan {
            backup,
            wal_range: wal_range.clone(),
            window,
            incomplete: false,
            notes: vec![],
        };
        self.add_notes(&mut plan, target);
        Ok(plan)
    }

    fn is_skipped(&self, wal_range: &WalRange, target: &RecoveryTarget) -> bool {
        matches!(target, RecoveryTarget::Time(at) if self.skips(wal_range).iter().any(|s| s.period.contains(at)))
    }

    /// Finds an abandoned timeline that had other WAL at `lsn` than `followed`, even if that WAL
    /// has expired.
    fn abandoned_timeline_at(&self, lsn: Lsn, followed: Timeline) -> Option<Timeline> {
        let own = &self.timelines[&followed].history;
        self.timelines.iter().rev().find_map(|(&timeline, info)| {
            let start = info.history.start();
            let shared = own.shared_until(timeline, start).max(start);
            let had_lsn = shared < lsn && lsn <= info.wal_ranges[0].to;
            (had_lsn && self.is_abandoned(timeline)).then_some(timeline)
        })
    }

    /// Finds the timeline other than `followed` that a time or an LSN belongs to.
    fn other_timeline(&self, target: &RecoveryTarget, followed: Timeline) -> Option<Timeline> {
        let own = &self.timelines[&followed];
        let mut others = self.timelines.values().rev().filter(|t| t.history.timeline != followed);
        let other = match target {
            RecoveryTarget::Time(at) => {
                let mut started = others.filter(|info| {
                    info.began.is_none_or(|began| began <= *at)
                        && !info.skipped.as_ref().is_some_and(|period| period.contains(at))
                });
                match own.wal_ranges.iter().any(|wal_range| self.is_skipped(wal_range, target)) {
                    // The cluster was on the last one that had begun. If the first WAL of a
                    // timeline has expired, only its ranges tell whether it had.
                    true => {
                        started.find(|info| info.began.is_some() || self.can_reach(info, target))
                    }
                    false => started.find(|info| self.can_reach(info, target)),
                }
            }
            RecoveryTarget::Lsn(lsn) => others.find(|info| {
                let start = info.history.start();
                let shared = own.history.shared_until(info.history.timeline, start).max(start);
                *lsn > shared && self.can_reach(info, target)
            }),
            _ => None,
        };
        other.map(|info| info.history.timeline)
    }

    fn can_reach(&self, info: &TimelineInfo, target: &RecoveryTarget) -> bool {
        let found = select_backup_in_ranges(
            &self.backups.readable,
            &info.wal_ranges,
            target,
            &self.suspect,
        );
        found.is_ok_and(|(_, wal_range)| !self.is_skipped(wal_range, target))
    }

    fn explain_unreachable(
        &self,
        target: &RecoveryTarget,
        candidates: &[BackupSummary],
        followed: Timeline,
        refusal: Option<restore::SelectionError>,
    ) -> UnreachableTarget {
        const LISTED_DAMAGE_MAX: usize = 3;
        let target_text = target.describe();
        let is_choice_of_backup = candidates.len() < self.backups.readable.len()
            && self.can_reach(&self.timelines[&followed], target);
        let other = self.other_timeline(target, followed).filter(|timeline| {
            !is_choice_of_backup && self.can_reach(&self.timelines[timeline], target)
        });
        if let Some(timeline) = other {
            let ranges = format_ranges(&self.ranges_of(timeline));
            return UnreachableTarget::OtherTimeline {
                target: target_text,
                followed,
                timeline,
                ranges,
            };
        }
        if self.timelines[&followed]
            .wal_ranges
            .iter()
            .any(|wal_range| self.is_skipped(wal_range, target))
        {
            let ranges = format_ranges(&self.ranges_of(followed));
            return UnreachableTarget::ExpiredTime { target: target_text, followed, ranges };
        }
        let refusal = match refusal {
            Some(nothing @ restore::SelectionError::NoBackup { .. }) => nothing,
            _ => {
                let ranges = self.ranges_from(candidates, followed).into_iter();
                let windows = ranges.map(|range| range.window).collect();
                restore::SelectionError::Outside { target: target_text, recovery_windows: windows }
            }
        };
        let manifests = self.backups.unreadable.iter().map(ToString::to_string);
        let damage =
            manifests.chain(self.damaged_wal.iter().cloned()).take(LISTED_DAMAGE_MAX).collect();
        UnreachableTarget::Outside { refusal, damage }
    }

    fn add_notes(&self, plan: &mut RestorePlan, target: &RecoveryTarget) {
        let RestorePlan { backup, wal_range, incomplete, notes, .. } = plan;
        let skipped = self.backups.unreadable.iter();
        notes.extend(skipped.map(|error| format!("{error}; skipping that backup")));
        let (end, until) = (wal_range.to, calendar::format_timestamp(wal_range.until.0));
        let cause =
            self.damaged_wal.first().map_or_else(String::new, |reason| format!(" ({reason})"));
        let lacks = format!(
            "LOSES ALL TRANSACTIONS COMMITTED AFTER {until}, and possibly some earlier ones"
        );
        let is_newest = self.target_timeline().as_ref() == self.timelines.keys().next_back();
        match (target, self.missing_tail().filter(|_| is_newest)) {
            (RecoveryTarget::Latest, _) if wal_range.ends_at_gap => {
                *incomplete = true;
                notes.push(format!(
                    "WARNING: the WAL has a gap from {end} on{cause}. This restore ends there, and {lacks}"
                ));
            }
            (RecoveryTarget::Latest, Some((timeline, lsn))) => {
                *incomplete = true;
                notes.push(format!(
                    "WARNING: the WAL in the repository ends at {end}, but the cluster had reached {lsn} on timeline \
                     {timeline}. This restore {lacks}"
                ));
            }
            (RecoveryTarget::Transaction(_) | RecoveryTarget::Name(_), _) if wal_range.ends_at_gap => notes.push(format!(
                "the WAL has a gap from {end} on{cause}: the restore will fail unless its target \
                 is before the gap"
            )),
            _ => {}
        }
        if matches!(target, RecoveryTarget::Transaction(_) | RecoveryTarget::Name(_))
            && self.requested.is_none()
            && !self.skips(wal_range).is_empty()
        {
            notes.push(format!(
                "this restore follows timeline {}. For a target on an abandoned timeline add --timeline: see \
                 `hactl backup timelines`",
                wal_range.timeline()
            ));
        }
        let older: Vec<_> =
            self.backups.readable.iter().filter(|b| b.id < backup.id).cloned().collect();
        if let RecoveryTarget::Name(_) = target
            && let Ok((other, _)) = select_backup_in_ranges(
                &older,
                std::slice::from_ref(wal_range),
                target,
                &self.suspect,
            )
        {
            notes.push(format!(
                "a restore point created before {} cannot be reached from backup {}: for such a \
                 target, add --backup {}",
                calendar::format_timestamp(backup.ended.0),
                backup.id,
                other.backup.id
            ));
        }
    }

    /// Builds the hint for a restore that failed because `object` is damaged or missing. It names a
    /// backup that does not need the object, or the ranges that are left.
    pub async fn hint_for_damaged_object(
        &self,
        repository: &OpenRepository,
        target: &RecoveryTarget,
        plan: &RestorePlan,
        object: &str,
    ) -> String {
        // Parts of an object are named OBJECT@PART.
        let object = object.split('@').next().unwrap_or(object);
        let mut others = Vec::new();
        for backup in self.intact_backups().into_iter().filter(|b| b.id != plan.backup.id) {
            let needs =
                base::required_objects(&repository.repositories, &repository.cipher, &backup.id)
                    .await;
            if needs.is_ok_and(|needs| needs.is_some_and(|all| all.iter().all(|n| n != object))) {
                others.push(backup);
            }
        }
        match select_backup_in_ranges(
            &others,
            std::slice::from_ref(&plan.wal_range),
            target,
            &self.suspect,
        ) {
            Ok((other, _)) => {
                format!(
                    "Another backup reaches the target without that object: add --backup {}",
                    other.backup.id
                )
            }
            Err(_) => {
                let timeline = self.target_timeline().unwrap_or(plan.wal_range.timeline());
                format_remaining_ranges(&self.ranges_from(&others, timeline))
            }
        }
    }

    /// Builds the error message for a replay that ended at `damage`, with the ranges that can still
    /// be restored.
    pub async fn explain_wal_damage(
        &self,
        repository: &OpenRepository,
        target: &RecoveryTarget,
        damage: &WalDamage,
        segment_bytes: u64,
    ) -> String {
        let mut known_damage = KnownDamage::from_verification(&self.verification);
        known_damage.suspects.extend(damage.objects.iter().cloned());
        known_damage.segment_bytes = Some(segment_bytes);
        let failure = format!(
            "{} was not reached: the WAL has a gap from {} on ({})",
            target.describe(),
            damage.at,
            damage.reason
        );
        let catalog = match Self::read(repository, self.requested, &known_damage).await {
            Ok(catalog) => catalog,
            Err(error) => {
                return format!(
                    "{failure}. Could not determine the remaining recovery window: {error}"
                );
            }
        };
        match catalog.plan(target, None) {
            Ok(plan) if *target == RecoveryTarget::Latest => format!(
                "{failure}. {}. To restore up to the gap add --backup {}",
                format_remaining_ranges(&catalog.ranges()),
                plan.backup.id
            ),
            _ => format!("{failure}. {}", format_remaining_ranges(&catalog.ranges())),
        }
    }
}

fn format_ranges(ranges: &[RestorableRange]) -> String {
    let all: Vec<_> = ranges.iter().map(|range| range.window.to_string()).collect();
    if all.is_empty() { "nothing".to_owned() } else { all.join(", and ") }
}

fn format_remaining_ranges(ranges: &[RestorableRange]) -> String {
    match ranges {
        [] => "Nothing can be restored without it".to_owned(),
        _ => format!("The remaining recovery window is {}", format_ranges(ranges)),
    }
}
