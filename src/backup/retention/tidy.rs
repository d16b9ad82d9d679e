//! Expiry: lists the repositories, marks unneeded objects, and removes them in a safe order.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorate_types::{Lsn, WallMillis};

use super::holds::{Hold, Holds};
use super::{Backup, Lineage, Needed, Rules, due, needed};
use crate::base::{self, Backups, Summary};
use crate::{Error, Seal, Sites, log, trial};

/// The folder of expiry marks. Each object holds all marks, and the newest counts.
const MARKS: &str = "mark";
/// Maximum size of an object with marks.
const MARKS_BYTES_MAX: usize = 256 << 20;

/// The result of one expiry run.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Tidied {
    /// The unneeded objects, and since when. [`Sites::compare`] must not restore them.
    pub marks: BTreeMap<String, WallMillis>,
    /// Number of removed objects.
    pub removed: usize,
}

impl From<&Summary> for Backup {
    fn from(summary: &Summary) -> Self {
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
pub struct Verdict {
    /// All backups, oldest first.
    pub backups: Vec<Backup>,
    /// The backups and WAL to keep.
    pub needed: Needed,
    lineage: Lineage,
    holds: Holds,
}

/// Applies the rules, together with the operator's decisions and the last test restore, and
/// changes nothing.
///
/// # Errors
/// A repository does not answer, or a backup cannot be read.
pub async fn evaluate(
    sites: &Sites,
    seal: &Seal,
    rules: &Rules,
    now: WallMillis,
) -> Result<Verdict, Error> {
    // Every repository must respond to this listing: the next read is satisfied with one.
    let all = sites.list("backup", "").await?;
    let found = Backups::read(sites, seal).await?;
    if let Some(error) = found.unreadable.into_iter().next() {
        return Err(Error::Refused(format!(
            "{error}. The data that it needs is unknown, so nothing expires: repair it with \
             `hactl backup check`, or remove it with `hactl backup expire`"
        )));
    }
    let trial::Verification { trials, check, .. } = trial::Verification::read(sites, seal).await?;
    // A backup that has lost data must not take the place of an intact one.
    let broken = check.map(|check| check.broken_backups).unwrap_or_default();
    let backup = |summary: &Summary| Backup {
        good: summary.is_good() && !broken.contains(&summary.id),
        ..summary.into()
    };
    let backups: Vec<_> = found.readable.iter().map(backup).collect();

    let names: BTreeSet<_> = backups.iter().map(name).collect();
    if let Some(lost) = all.into_iter().find(|object| !names.contains(&object.name)) {
        let why = "the site that has it does not answer".to_owned();
        return Err(Error::Damaged { name: lost.name, why });
    }
    let mut lineage = Lineage::new();
    for timeline in log::timelines(sites).await? {
        let ancestors = log::usable_ancestry(sites, seal, timeline).await?.entries.into_iter();
        lineage.insert(timeline, ancestors.map(|entry| (entry.timeline, entry.end)).collect());
    }
    let holds = Holds::read(sites, seal).await?;

    let mut rules = rules.clone();
    rules.pinned.extend(holds.with(Hold::Keep));
    rules.verified = trial::judge(&trials, None, None).verified.map(|(backup, _)| backup);
    let expired = holds.with(Hold::Expire);
    let mut wanted = backups.clone();
    // The last good backup stays even if it was expired by hand.
    if backups.iter().any(|backup| backup.good && !expired.contains(&backup.id)) {
        wanted.retain(|backup| !expired.contains(&backup.id));
    }
    let needed = needed(&wanted, &lineage, &rules, now);
    Ok(Verdict { backups, needed, lineage, holds })
}

fn name(backup: &Backup) -> String {
    format!("backup/{}", backup.id)
}

/// Marks unneeded objects, and removes those that have been marked for a day. One process per
/// cluster should call it every few hours. Backups may run meanwhile.
///
/// # Errors
/// The content of the repositories, or the objects that a backup needs, cannot be determined.
/// Nothing is removed then.
pub async fn tidy(
    sites: &Sites,
    seal: &Seal,
    rules: &Rules,
    now: WallMillis,
) -> Result<Tidied, Error> {
    let Verdict { backups, needed, lineage, holds } = evaluate(sites, seal, rules, now).await?;

    let old = backups.iter().filter(|backup| !needed.backups.contains_key(&backup.id));
    let old: BTreeSet<_> = old.map(name).collect();
    let mut unneeded = packs(sites, seal, &backups, &needed).await?;
    for timeline in lineage.keys() {
        let folder = format!("wal/{:08X}", timeline.0);
        let found = sites.fold(&folder, |names: &mut Vec<String>, object| {
            let piece = log::Piece::parse(&object.name);
            if piece.is_some_and(|piece| !needed.has(piece.timeline, &(piece.from..piece.to))) {
                names.push(object.name);
            }
        });
        let mut expired: BTreeSet<String> = found.await?.into_iter().flatten().collect();
        if let Some(last) = end_marker(&expired, &backups, &needed) {
            expired.remove(&last.name());
        }
        unneeded.extend(expired);
    }
    unneeded.extend(old.iter().cloned());
    unneeded.extend(holds.obsolete(|id| backups.iter().any(|backup| backup.id == id)));

    let (earlier, marks) = marks(sites, seal).await?;
    let due = due(unneeded, &marks, now);
    if due.marks != marks {
        let name = format!("{MARKS}/{:016x}", now.0);
        let text = serde_json::to_vec(&due.marks).expect("it has names and numbers only");
        sites.create(&name, seal.close(&name, &text).into()).await?;
        sites.remove(&earlier).await?;
    }
    // Listing takes long, and an operator may have kept a backup meanwhile.
    if !due.remove.is_empty()
        && Holds::read(sites, seal).await?.with(Hold::Keep) != holds.with(Hold::Keep)
    {
        return Ok(Tidied { marks: due.marks, removed: 0 });
    }
    // Manifests are removed first: no backup may exist without the objects that it needs.
    let (first, rest): (Vec<_>, Vec<_>) =
        due.remove.into_iter().partition(|name| old.contains(name));
    sites.remove_in_order(&first, &rest).await?;
    Ok(Tidied { marks: due.marks, removed: first.len() + rest.len() })
}

/// The last WAL object of a timeline, if it is among the `expired` ones of that timeline and has to
/// stay. Without it an abandoned timeline would seem to end at its fork, as after a failover, and a
/// target on it would restore another state. It stays while a kept backup is on that timeline or an
/// earlier one, or ends at a lower LSN.
fn end_marker(
    expired: &BTreeSet<String>,
    backups: &[Backup],
    needed: &Needed,
) -> Option<log::Piece> {
    let pieces = expired.iter().filter_map(|name| log::Piece::parse(name));
    let last = pieces.max_by_key(|piece| (piece.to, Reverse(piece.from)))?;
    let is_last = !needed.has(last.timeline, &(last.to..Lsn(u64::MAX)));
    let mut kept = backups.iter().filter(|backup| needed.backups.contains_key(&backup.id));
    let is_after_backup =
        kept.any(|backup| backup.start.0 <= last.timeline || backup.stop.1 < last.to);
    (is_last && is_after_backup).then_some(last)
}

/// Finds the packs that no backup needs. Those after the newest backup belong to one that is
/// running or will be resumed.
async fn packs(
    sites: &Sites,
    seal: &Seal,
    backups: &[Backup],
    needed: &Needed,
) -> Result<BTreeSet<String>, Error> {
    let Some(newest) = backups.iter().map(|backup| &backup.id).max() else {
        return Ok(BTreeSet::new());
    };
    let begun = format!("pack/{newest}");
    let all = sites.list("pack", "").await?.into_iter().map(|object| object.name);
    let mut unneeded: BTreeSet<_> = all.filter(|name| *name < begun).collect();
    for id in needed.backups.keys() {
        for name in base::needs(sites, seal, id).await?.into_iter().flatten() {
            unneeded.remove(&name);
        }
    }
    Ok(unneeded)
}

/// Returns the objects that are marked for expiry, and since when.
///
/// # Errors
/// The marks cannot be read.
pub async fn marked(sites: &Sites, seal: &Seal) -> Result<BTreeMap<String, WallMillis>, Error> {
    Ok(marks(sites, seal).await?.1)
}

/// Returns the names of all objects with marks, and the marks in the newest.
async fn marks(
    sites: &Sites,
    seal: &Seal,
) -> Result<(Vec<String>, BTreeMap<String, WallMillis>), Error> {
    let names: Vec<_> =
        sites.list(MARKS, "").await?.into_iter().map(|object| object.name).collect();
    let Some(newest) = names.last() else { return Ok((names, BTreeMap::new())) };
    let marks = match sites.open_sealed(seal, newest, MARKS_BYTES_MAX).await {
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
    use crate::base::manifest::{List, Manifest, Pack};

    const DAY: u64 = 24 * 3600 * 1000;

    /// Creates a backup of one pack, and the WAL until the next day.
    pub(crate) async fn one_day(sites: &Sites, seal: &Seal, day: u64) -> String {
        let id = format!("2026010{day}T000000Z-0001");
        let pack = format!("{id}-000000");
        sites.create(&format!("pack/{pack}"), "pack".into()).await.unwrap();
        let (from, to) = (Lsn(day << 30), Lsn((day + 1) << 30));
        let piece = log::Piece { timeline: Timeline(1), from, to, writer: "w".to_owned() };
        sites.create(&piece.name(), "log".into()).await.unwrap();
        let summary = Summary {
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
        let list = List { packs, ..List::default() };
        Manifest { summary, list }.create(sites, seal).await.unwrap();
        id
    }

    #[test]
    fn it_can_be_spawned() {
        fn spawned(_: impl Future + Send) {}
        let sites = Sites::directory(std::path::Path::new("/")).unwrap();
        let (seal, rules) = (Seal::new(&[7; 32]), Rules::default());
        spawned(tidy(&sites, &seal, &rules, WallMillis(0)));
    }

    #[tokio::test]
    async fn what_is_old_goes_a_day_later_and_the_rest_stays_whole() {
        let dir = tempfile::tempdir().unwrap();
        let (sites, seal) = (Sites::directory(dir.path()).unwrap(), Seal::new(&[7; 32]));
        for day in 1..=4 {
            one_day(&sites, &seal, day).await;
        }
        // A pack of a running backup.
        sites.create("pack/20260105T000000Z-0001-000000", "new".into()).await.unwrap();
        let rules = Rules { window_ms: DAY * 3 / 2, ..Rules::default() };
        let at = |days: u64| WallMillis(days * DAY + 10);
        let first = tidy(&sites, &seal, &rules, at(4)).await.unwrap();
        assert_eq!((first.removed, first.marks.len()), (0, 3), "{:?}", first.marks);
        assert_eq!(tidy(&sites, &seal, &rules, at(4)).await.unwrap(), first);
        let second = tidy(&sites, &seal, &rules, at(5)).await.unwrap();
        assert_eq!((second.removed, second.marks.len()), (3, 6), "{:?}", second.marks);
        let left = Backups::read(&sites, &seal).await.unwrap().readable;
        assert_eq!(left.len(), 3);
        for backup in left {
            for name in base::needs(&sites, &seal, &backup.id).await.unwrap().unwrap() {
                assert!(sites.read(&name).await.unwrap().is_some(), "{name}");
            }
        }
        let count = async |prefix| sites.list(prefix, "").await.unwrap().len();
        assert_eq!((count("pack").await, count("wal").await, count("mark").await), (4, 3, 1));
    }
}
