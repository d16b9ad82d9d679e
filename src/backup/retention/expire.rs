//! Expiry: lists the repositories, marks unneeded objects, and removes them in a safe order.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorate_types::{Lsn, WallMillis};

use super::holds::{Hold, Holds};
use super::{
    RetainedSet, RetentionBackup, RetentionRules, TimelineAncestors, compute_retained, plan_expiry,
};
use crate::base::{self, BackupList, BackupSummary};
use crate::upgrade::{UpgradeChain, package, shared_packs};
use crate::{Cipher, Error, Repositories, test_restore, wal};

/// The repository folder that records which objects are marked for expiry. Each object in it holds
/// all marks, and only the newest is used.
const MARKS_FOLDER: &str = "mark";
/// Maximum size of the stored list of objects that are marked for expiry.
const MARKS_BYTES_MAX: usize = 256 << 20;

/// The result of one expiry run.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ExpiryResult {
    /// The objects that are marked for expiry, and since when. [`Repositories::compare`] must not
    /// cause them to be copied back from another repository.
    pub marks: BTreeMap<String, WallMillis>,
    /// Number of removed objects.
    pub removed: usize,
}

impl From<&BackupSummary> for RetentionBackup {
    fn from(summary: &BackupSummary) -> Self {
        Self {
            id: summary.id.clone(),
            start: (summary.timeline, summary.start),
            stop: (summary.stop_timeline, summary.stop),
            began: summary.began,
            ended: summary.ended,
            good: summary.is_good(),
        }
    }
}

/// The backups in the repositories, and which of them the rules keep.
#[derive(Debug)]
pub struct RetentionDecision {
    /// All backups, oldest first, including those from before major version upgrades.
    pub backups: Vec<RetentionBackup>,
    /// The backups and WAL to keep.
    pub retained: RetainedSet,
    chain: UpgradeChain,
    inventories: Vec<Inventory>,
}

/// The backups and timelines of one system identifier.
#[derive(Debug)]
struct Inventory {
    repositories: Repositories,
    backups: Vec<RetentionBackup>,
    lineage: TimelineAncestors,
    holds: Holds,
    /// The last backup that passed a test restore.
    verified: Option<String>,
}

/// Determines which backups and WAL to keep, from the retention rules, the backups that an operator
/// has pinned or expired, and the last test restore. Changes nothing.
///
/// # Errors
/// A repository does not answer, or a backup cannot be read.
pub async fn evaluate(
    repositories: &Repositories,
    cipher: &Cipher,
    rules: &RetentionRules,
    now: WallMillis,
) -> Result<RetentionDecision, Error> {
    // Timelines and LSNs continue across an upgrade, so one decision covers all system identifiers.
    // The data of a reverted upgrade is on abandoned timelines.
    let chain = UpgradeChain::read(repositories, cipher).await?;
    let (mut inventories, mut backups) = (Vec::new(), Vec::<RetentionBackup>::new());
    let (mut rules, mut lineage) = (rules.clone(), TimelineAncestors::new());
    let (mut expired, mut verified) = (BTreeSet::new(), None);
    for system in chain.systems() {
        let inventory = read_inventory(&repositories.for_system(system), cipher).await?;
        backups.extend(inventory.backups.iter().cloned());
        for (timeline, ancestors) in &inventory.lineage {
            lineage.entry(*timeline).or_insert_with(|| ancestors.clone());
        }
        rules.pinned.extend(inventory.holds.backups_with(Hold::Keep));
        expired.extend(inventory.holds.backups_with(Hold::Expire));
        if system == chain.current() || chain.successor(system).is_some() {
            verified = inventory.verified.clone().or(verified);
        }
        inventories.push(inventory);
    }
    rules.verified = verified;
    backups.sort_by(|one, other| one.id.cmp(&other.id));
    let mut wanted = backups.clone();
    // The last good backup stays even if it was expired by hand.
    if backups.iter().any(|backup| backup.good && !expired.contains(&backup.id)) {
        wanted.retain(|backup| !expired.contains(&backup.id));
    }
    let retained = compute_retained(&wanted, &lineage, &rules, now);
    Ok(RetentionDecision { backups, retained, chain, inventories })
}

async fn read_inventory(repositories: &Repositories, cipher: &Cipher) -> Result<Inventory, Error> {
    // Every repository must respond to this listing: the next read is satisfied with one.
    let all = base::manifest::list_manifests(repositories).await?;
    let found = BackupList::read(repositories, cipher).await?;
    if let Some(error) = found.unreadable.into_iter().next() {
        return Err(Error::Refused(format!(
            "{error}. Retention is suspended, because the data that this backup needs is \
             unknown. Hint: repair the backup with `hactl backup check`, or remove it with \
             `hactl backup expire`"
        )));
    }
    let test_restore::Verification { test_restores, check, .. } =
        test_restore::Verification::read(repositories, cipher).await?;
    // A backup that has lost data must not take the place of an intact one.
    let broken = check.map(|check| check.broken_backups).unwrap_or_default();
    let backup = |summary: &BackupSummary| RetentionBackup {
        good: summary.is_good() && !broken.contains(&summary.id),
        ..summary.into()
    };
    let backups: Vec<_> = found.readable.iter().map(backup).collect();

    let names: BTreeSet<_> = backups.iter().map(manifest_name).collect();
    if let Some(lost) = all.into_iter().find(|object| !names.contains(&object.name)) {
        let reason = "the repository that has this backup is unreachable".to_owned();
        return Err(Error::Damaged { name: lost.name, reason });
    }
    let mut lineage = TimelineAncestors::new();
    for timeline in wal::timelines(repositories).await? {
        let ancestors =
            wal::usable_ancestry(repositories, cipher, timeline).await?.entries.into_iter();
        lineage.insert(timeline, ancestors.map(|entry| (entry.timeline, entry.end)).collect());
    }
    let holds = Holds::read(repositories, cipher).await?;
    let verified =
        test_restore::evaluate(&test_restores, None, None).verified.map(|(backup, _)| backup);
    Ok(Inventory { repositories: repositories.clone(), backups, lineage, holds, verified })
}

fn manifest_name(backup: &RetentionBackup) -> String {
    format!("backup/{}", backup.id)
}

/// Marks unneeded objects, and removes those that have been marked for a day. One process per
/// cluster should call it every few hours. Backups may run meanwhile.
///
/// # Errors
/// The content of the repositories, or the objects that a backup needs, cannot be determined.
/// Nothing is removed then.
pub async fn expire_backups(
    repositories: &Repositories,
    cipher: &Cipher,
    rules: &RetentionRules,
    now: WallMillis,
) -> Result<ExpiryResult, Error> {
    let decision = evaluate(repositories, cipher, rules, now).await?;
    let mut result = ExpiryResult::default();
    for inventory in &decision.inventories {
        let ExpiryResult { marks, removed } =
            expire_system(&decision, inventory, cipher, now).await?;
        let (system, own) = (inventory.repositories.system(), repositories.system());
        let qualify = |name: String| if system == own { name } else { format!("{system}/{name}") };
        result.marks.extend(marks.into_iter().map(|(name, since)| (qualify(name), since)));
        result.removed += removed;
    }
    Ok(result)
}

/// Marks and removes the unneeded objects of one system identifier.
async fn expire_system(
    decision: &RetentionDecision,
    inventory: &Inventory,
    cipher: &Cipher,
    now: WallMillis,
) -> Result<ExpiryResult, Error> {
    let RetentionDecision { retained, chain, inventories, .. } = decision;
    let Inventory { repositories, backups, lineage, holds, .. } = inventory;
    let is_current = repositories.system() == chain.current();
    let old = backups.iter().filter(|backup| !retained.backups.contains_key(&backup.id));
    let old: BTreeSet<_> = old.map(manifest_name).collect();
    let mut unneeded = unneeded_packs(repositories, cipher, backups, retained, is_current).await?;
    shared_packs::keep_shared(repositories, cipher, now, &mut unneeded).await?;
    if let Some(upgrade) = chain.origin(repositories.system()) {
        let is_old = |other: &&Inventory| other.repositories.system() == upgrade.old_system;
        let is_unused = inventories.iter().filter(is_old).all(|old| old.backups.is_empty());
        if is_unused
            || !is_current && lineage.keys().all(|timeline| !retained.wal.contains_key(timeline))
        {
            unneeded.extend(package::stored_parts(repositories, upgrade).await?);
        }
    }
    for timeline in lineage.keys() {
        let folder = format!("wal/{:08X}", timeline.0);
        let found = repositories.fold(&folder, |names: &mut Vec<String>, object| {
            let chunk = wal::WalChunk::parse(&object.name);
            if chunk
                .is_some_and(|chunk| !retained.needs_wal(chunk.timeline, &(chunk.from..chunk.to)))
            {
                names.push(object.name);
            }
        });
        let mut expired: BTreeSet<String> = found.await?.into_iter().flatten().collect();
        if let Some(last) = end_marker(&expired, backups, retained) {
            expired.remove(&last.name());
        }
        unneeded.extend(expired);
    }
    unneeded.extend(old.iter().cloned());
    unneeded.extend(holds.obsolete(|id| backups.iter().any(|backup| backup.id == id)));

    let (earlier, marks) = marks(repositories, cipher).await?;
    let plan = plan_expiry(unneeded, &marks, now);
    if plan.marks != marks {
        let name = format!("{MARKS_FOLDER}/{:016x}", now.0);
        let text = serde_json::to_vec(&plan.marks).expect("the marks have only names and numbers");
        repositories.create(&name, cipher.encrypt(&name, &text).into()).await?;
        repositories.remove(&earlier).await?;
    }
    // Listing takes long, and an operator may have kept a backup meanwhile.
    if !plan.remove.is_empty()
        && Holds::read(repositories, cipher).await?.backups_with(Hold::Keep)
            != holds.backups_with(Hold::Keep)
    {
        return Ok(ExpiryResult { marks: plan.marks, removed: 0 });
    }
    // Manifests are removed first: no backup may exist without the objects that it needs.
    let (first, rest): (Vec<_>, Vec<_>) =
        plan.remove.into_iter().partition(|name| old.contains(name));
    repositories.remove_in_order(&first, &rest).await?;
    Ok(ExpiryResult { marks: plan.marks, removed: first.len() + rest.len() })
}

/// Returns a timeline's last WAL object if it is among `expired` but must be kept. Without it an
/// abandoned timeline would seem to end at its fork, as after a failover, and a recovery target on
/// it would restore the wrong state. It is kept while a retained backup is on that timeline or an
/// earlier one, or ends at a lower LSN.
fn end_marker(
    expired: &BTreeSet<String>,
    backups: &[RetentionBackup],
    retained: &RetainedSet,
) -> Option<wal::WalChunk> {
    let chunks = expired.iter().filter_map(|name| wal::WalChunk::parse(name));
    let last = chunks.max_by_key(|chunk| (chunk.to, Reverse(chunk.from)))?;
    let is_last = !retained.needs_wal(last.timeline, &(last.to..Lsn(u64::MAX)));
    let mut kept = backups.iter().filter(|backup| retained.backups.contains_key(&backup.id));
    let is_after_backup =
        kept.any(|backup| backup.start.0 <= last.timeline || backup.stop.1 < last.to);
    (is_last && is_after_backup).then_some(last)
}

/// Finds the packs (repository objects that bundle backed-up blocks) that no base backup needs.
/// Packs newer than the newest backup belong to a backup that is running or will be resumed.
async fn unneeded_packs(
    repositories: &Repositories,
    cipher: &Cipher,
    backups: &[RetentionBackup],
    retained: &RetainedSet,
    is_current: bool,
) -> Result<BTreeSet<String>, Error> {
    let newest = backups.iter().map(|backup| format!("pack/{}", backup.id)).max();
    if newest.is_none() && is_current {
        return Ok(BTreeSet::new());
    }
    // No backup of a former system identifier can be running.
    let is_complete = |name: &String| !is_current || Some(name) < newest.as_ref();
    let all = repositories.list("pack", "").await?.into_iter().map(|object| object.name);
    let mut unneeded: BTreeSet<_> = all.filter(is_complete).collect();
    let kept = backups.iter().map(|backup| &backup.id);
    let kept: Vec<_> = kept.filter(|id| retained.backups.contains_key(*id)).collect();
    for id in kept {
        for name in base::required_objects(repositories, cipher, id).await?.into_iter().flatten() {
            unneeded.remove(&name);
        }
    }
    Ok(unneeded)
}

/// Returns the objects that are marked for expiry, and since when.
///
/// # Errors
/// The marks cannot be read.
pub async fn marked_for_expiry(
    repositories: &Repositories,
    cipher: &Cipher,
) -> Result<BTreeMap<String, WallMillis>, Error> {
    Ok(marks(repositories, cipher).await?.1)
}

/// Returns the names of all stored lists of expiry marks, and the marks in the newest list.
async fn marks(
    repositories: &Repositories,
    cipher: &Cipher,
) -> Result<(Vec<String>, BTreeMap<String, WallMillis>), Error> {
    let names: Vec<_> =
        repositories.list(MARKS_FOLDER, "").await?.into_iter().map(|object| object.name).collect();
    let Some(newest) = names.last() else { return Ok((names, BTreeMap::new())) };
    let marks = match repositories.read_decrypted(cipher, newest, MARKS_BYTES_MAX).await {
        Ok(text) => text.and_then(|text| serde_json::from_slice(&text).ok()),
        // Without the marks everything is marked again, and stays one more day.
        Err(Error::Damaged { .. }) => None,
        Err(error) => return Err(error),
    };
    Ok((names, marks.unwrap_or_default()))
}

#[cfg(test)]
pub(crate) mod tests {
    use quorate_types::{Lsn, SystemId, Timeline};

    use super::*;
    use crate::base::manifest::{FileList, Manifest, Pack};

    const DAY: u64 = 24 * 3600 * 1000;

    /// Creates a test backup with one data object, and the archived WAL until the next day.
    pub(crate) async fn one_day(repositories: &Repositories, cipher: &Cipher, day: u64) -> String {
        let id = format!("2026010{day}T000000Z-0001");
        let pack = format!("{id}-000000");
        repositories.create(&format!("pack/{pack}"), "pack".into()).await.unwrap();
        let (from, to) = (Lsn(day << 30), Lsn((day + 1) << 30));
        let chunk = wal::WalChunk { timeline: Timeline(1), from, to, writer: "w".to_owned() };
        repositories.create(&chunk.name(), "log".into()).await.unwrap();
        let summary = BackupSummary {
            id: id.clone(),
            label: String::new(),
            system: SystemId(7),
            version: 150_013,
            standby: false,
            timeline: Timeline(1),
            start: from,
            stop_timeline: Timeline(1),
            stop: Lsn(from.0 + 100),
            began: WallMillis(day * DAY),
            ended: WallMillis(day * DAY + 1),
            next_xid: 3,
            data_bytes: 4,
            new_bytes: 4,
            damaged: Vec::new(),
        };
        let packs = vec![Pack { id: pack, bytes: 4, contents: None, needs: Vec::new() }];
        let list = FileList { packs, ..FileList::default() };
        Manifest { summary, list }.create(repositories, cipher).await.unwrap();
        id
    }

    #[test]
    fn expiry_future_is_send() {
        fn assert_send(_: impl Future + Send) {}
        let repositories = Repositories::directory(std::path::Path::new("/")).unwrap();
        let (cipher, rules) = (Cipher::new(&[7; 32]), RetentionRules::default());
        assert_send(expire_backups(&repositories, &cipher, &rules, WallMillis(0)));
    }

    #[tokio::test]
    async fn old_objects_expire_after_grace_and_other_backups_stay_intact() {
        let dir = tempfile::tempdir().unwrap();
        let (repositories, cipher) =
            (Repositories::directory(dir.path()).unwrap(), Cipher::new(&[7; 32]));
        for day in 1..=4 {
            one_day(&repositories, &cipher, day).await;
        }
        // A pack of a running backup.
        repositories.create("pack/20260105T000000Z-0001-000000", "new".into()).await.unwrap();
        let rules = RetentionRules { window_ms: DAY * 3 / 2, ..RetentionRules::default() };
        let at = |days: u64| WallMillis(days * DAY + 10);
        let first = expire_backups(&repositories, &cipher, &rules, at(4)).await.unwrap();
        assert_eq!((first.removed, first.marks.len()), (0, 3), "{:?}", first.marks);
        assert_eq!(expire_backups(&repositories, &cipher, &rules, at(4)).await.unwrap(), first);
        let second = expire_backups(&repositories, &cipher, &rules, at(5)).await.unwrap();
        assert_eq!((second.removed, second.marks.len()), (3, 6), "{:?}", second.marks);
        let left = BackupList::read(&repositories, &cipher).await.unwrap().readable;
        assert_eq!(left.len(), 3);
        for backup in left {
            for name in
                base::required_objects(&repositories, &cipher, &backup.id).await.unwrap().unwrap()
            {
                assert!(repositories.read(&name).await.unwrap().is_some(), "{name}");
            }
        }
        let count = async |prefix| repositories.list(prefix, "").await.unwrap().len();
        assert_eq!((count("pack").await, count("wal").await, count("mark").await), (4, 3, 1));
    }
}
