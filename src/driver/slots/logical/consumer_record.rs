//! The record of the logical consumers that a failover may have left ahead of the cluster.
//!
//! A promotion that may have lost WAL marks every slot as pending. A slot stays pending until its
//! consumer has been judged and the verdict is saved. The record is kept in the WAL, so a later
//! primary that has a commit which a consumer could miss also has the record.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_domain::member::logical_slots::{ConsumerLsns, Resumption, judge_resumption};
use quorate_domain::protocol::lineage::LineageEntry;
use quorate_types::{Epoch, Lsn, MemberName, WallMillis};
use serde::{Deserialize, Serialize};

use super::LOST_ALARM_DURATION;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ConsumerRecord {
    /// The primary that wrote the record, which covers all promotions up to its own.
    pub epoch: Epoch,
    pub member: Option<MemberName>,
    /// The LSN from which that primary's clients could commit.
    pub opened_at: Lsn,
    /// Whether the next primary may run a release that does not keep the record.
    pub has_outdated_nodes: bool,
    /// The highest LSN at which each pending slot's consumer can resume without missing a commit.
    pub pending: BTreeMap<String, Lsn>,
    /// The slots that have left `pending` while others remain in it.
    pub judged: BTreeSet<String>,
    pub alarms: BTreeMap<String, ConsumerAlarm>,
}

/// A consumer that has missed rows, or may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ConsumerAlarm {
    pub at: WallMillis,
    /// The LSN at which it resumed, if that proves a gap. Its slot is pending until it is dropped.
    pub ahead: Option<Lsn>,
}

/// The state of a new primary when it loads the record.
pub(super) struct Promotion {
    pub epoch: Epoch,
    pub wal_end: Lsn,
    /// Whether clients may have committed already.
    pub is_open: bool,
    /// The timelines whose parents may have had more WAL, oldest first.
    pub lossy_forks: Vec<LineageEntry>,
    /// The restart LSN of each slot that can have survived them.
    pub slots: BTreeMap<String, Lsn>,
}

impl ConsumerRecord {
    /// Extends an earlier primary's record to the promotions since.
    pub fn inherit(earlier: Option<Self>, promotion: &Promotion) -> Self {
        let Promotion { epoch, wal_end, is_open, lossy_forks, slots } = promotion;
        let covered = earlier.as_ref().filter(|r| !r.has_outdated_nodes).map(|r| r.epoch);
        let mut record = Self { epoch: *epoch, opened_at: *wal_end, ..earlier.unwrap_or_default() };
        for (name, restart) in slots {
            // The copy of a dropped slot can outlive it, and its consumer would keep the gap.
            if !record.pending.contains_key(name) {
                record.withdraw_verdict(name);
            }
            let limit = lossy_forks.iter().find_map(|fork| {
                if fork.epoch == *epoch && !is_open {
                    return Some(*wal_end);
                }
                // Without a record, a slot that is past the fork may have been created after it.
                let is_unchecked = covered.map_or(*restart <= fork.start, |e| fork.epoch > e);
                is_unchecked.then_some(fork.start)
            });
            if let Some(limit) = limit {
                record.pending.entry(name.clone()).or_insert(limit);
            }
        }
        record
    }

    /// Makes `member` the record's primary. If it has been another's standby, its `unprotected`
    /// slots may lack catalog rows, so this raises their alarms and returns them.
    pub fn take_over(
        &mut self,
        member: &MemberName,
        unprotected: Vec<String>,
        now: WallMillis,
    ) -> Vec<String> {
        if self.member.replace(member.clone()).is_none_or(|last| last == *member) {
            return Vec::new();
        }
        for name in &unprotected {
            self.alarms.entry(name.clone()).or_insert(ConsumerAlarm { at: now, ahead: None });
        }
        unprotected
    }

    /// Judges the pending consumers that have resumed, and returns those whose LSN proves nothing.
    pub fn judge(
        &mut self,
        consumers: &BTreeMap<String, ConsumerLsns>,
        is_watched: bool,
        now: WallMillis,
    ) -> Vec<String> {
        let copies = self.add_copies(consumers);
        self.judged.extend(self.pending.keys().cloned());
        let mut unverified = Vec::new();
        self.pending.retain(|name, limit| {
            if self.alarms.get(name).is_some_and(|alarm| alarm.ahead.is_some()) {
                return true;
            }
            // A new slot of this name has nothing to do with the old primary.
            let Some(consumer) = consumers.get(name) else { return false };
            // The source of a copy may have passed the check, and advanced since.
            let is_watched = is_watched && !copies.contains(name);
            let ahead = match judge_resumption(self.opened_at, *limit, is_watched, *consumer) {
                None => return true,
                Some(Resumption::Complete) => return false,
                Some(Resumption::Ahead(lsn)) => Some(lsn),
                Some(Resumption::Unknown) => None,
            };
            self.alarms.insert(name.clone(), ConsumerAlarm { at: now, ahead });
            unverified.extend(ahead.is_none().then(|| name.clone()));
            ahead.is_some()
        });
        let pending = &self.pending;
        self.judged.retain(|name| {
            !pending.is_empty() && !pending.contains_key(name) && consumers.contains_key(name)
        });
        unverified
    }

    /// Marks and returns the slots that `pg_copy_logical_replication_slot` may have made from a
    /// pending one, which is how a slot is renamed. Any other new slot starts after the failover.
    fn add_copies(&mut self, consumers: &BTreeMap<String, ConsumerLsns>) -> BTreeSet<String> {
        let limits: BTreeSet<Lsn> = self.pending.values().copied().collect();
        let mut copies = BTreeSet::new();
        for (name, consumer) in consumers {
            let limit = limits.iter().find(|limit| consumer.restart.is_some_and(|at| at < **limit));
            if let Some(limit) = limit
                && !self.judged.contains(name)
                && !self.pending.contains_key(name)
            {
                self.withdraw_verdict(name);
                self.pending.insert(name.clone(), *limit);
                copies.insert(name.clone());
            }
        }
        copies
    }

    /// Keeps the alarm about a dropped slot for a new one of its name, but does not drop that too.
    fn withdraw_verdict(&mut self, name: &str) {
        if let Some(alarm) = self.alarms.get_mut(name) {
            alarm.ahead = None;
        }
    }

    /// Returns the slots that must be dropped, each with the LSN at which its consumer resumed.
    pub fn slots_to_drop(&self) -> Vec<(String, Lsn)> {
        let pending = self.alarms.iter().filter(|(name, _)| self.pending.contains_key(*name));
        pending.filter_map(|(name, alarm)| Some((name.clone(), alarm.ahead?))).collect()
    }

    /// Ends the check of a dropped slot, which an observation that is under way may still list.
    pub fn note_dropped(&mut self, name: &str) {
        self.pending.remove(name);
        self.judged.insert(name.to_owned());
    }

    /// Removes the alarms that are old, or whose slots the operator has dropped or recreated.
    pub fn expire_alarms(&mut self, exists: impl Fn(&str) -> bool, now: WallMillis) {
        self.alarms.retain(|name, alarm| {
            let age = Duration::from_millis(now.0.saturating_sub(alarm.at.0));
            let is_ahead = alarm.ahead.is_some();
            is_ahead && self.pending.contains_key(name)
                || age < LOST_ALARM_DURATION && exists(name) != is_ahead
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: WallMillis = WallMillis(1);

    /// Timeline N starts at LSN N * 100, and its primary opens for writes 50 bytes later.
    fn promotion(epoch: u64, lossy: &[u64], restart: u64) -> Promotion {
        let fork = |epoch: &u64| LineageEntry { epoch: Epoch(*epoch), start: Lsn(epoch * 100) };
        Promotion {
            epoch: Epoch(epoch),
            wal_end: Lsn(epoch * 100 + 50),
            is_open: false,
            lossy_forks: lossy.iter().map(fork).collect(),
            slots: [("feed".to_owned(), Lsn(restart))].into(),
        }
    }

    fn limit(earlier: Option<&ConsumerRecord>, promotion: &Promotion) -> Option<u64> {
        ConsumerRecord::inherit(earlier.cloned(), promotion).pending.get("feed").map(|lsn| lsn.0)
    }

    /// Judges slots, each given by its name, its restart LSN and the LSN that its consumer requests.
    fn judge(record: &mut ConsumerRecord, slots: &[(&str, u64, Option<u64>)]) -> Vec<String> {
        let consumers = slots.iter().map(|&(name, restart, requested)| {
            let (requested, confirmed) = (requested.map(Lsn), Lsn(restart));
            let restart = Some(confirmed);
            (name.to_owned(), ConsumerLsns { requested, confirmed, restart, wal_end: Lsn(999) })
        });
        record.judge(&consumers.collect(), true, NOW)
    }

    fn resume(record: &mut ConsumerRecord, lsn: u64) -> Vec<String> {
        judge(record, &[("feed", 1, Some(lsn))])
    }

    #[test]
    fn copy_of_a_slot_that_has_passed_is_not_dropped() {
        let mut record = ConsumerRecord::inherit(None, &promotion(3, &[3], 10));
        let (requested, restart) = (Some(Lsn(400)), Some(Lsn(10)));
        let lsns = ConsumerLsns { requested, confirmed: Lsn(400), restart, wal_end: Lsn(999) };
        assert_eq!(record.judge(&[("copy".to_owned(), lsns)].into(), true, NOW), ["copy"]);
        assert_eq!(record.slots_to_drop(), []);
    }

    #[test]
    fn verdict_does_not_pass_to_a_new_slot_of_the_same_name() {
        let mut record = ConsumerRecord::inherit(None, &promotion(3, &[3], 10));
        let slots = [("feed", 10, Some(400)), ("other", 10, None)];
        judge(&mut record, &slots);
        record.note_dropped("feed");
        // This was observed before the drop.
        judge(&mut record, &slots);
        assert_eq!(record.slots_to_drop(), []);
        judge(&mut record, &slots[1..]);
        judge(&mut record, &[("feed", 10, None), slots[1]]);
        assert!(record.pending.contains_key("feed") && record.slots_to_drop().is_empty());
    }

    #[test]
    fn copy_of_a_pending_slot_is_pending_until_its_own_verdict() {
        let mut record = ConsumerRecord::inherit(None, &promotion(3, &[3], 10));
        judge(&mut record, &[("a", 10, None), ("b", 10, None), ("new", 350, None)]);
        assert_eq!(Vec::from_iter(record.pending.keys()), ["a", "b"]);
        judge(&mut record, &[("a", 10, Some(20)), ("b", 10, None)]);
        // The second connection of `a` is past the failover, although its slot is not.
        judge(&mut record, &[("a", 10, Some(400)), ("b", 10, Some(400))]);
        assert_eq!(record.slots_to_drop(), [("b".to_owned(), Lsn(400))]);
    }

    #[test]
    fn slot_is_pending_until_its_consumer_resumes() {
        let mut record = ConsumerRecord::inherit(None, &promotion(3, &[3], 10));
        // Neither the slot's LSN nor the cluster's history matters any more.
        assert_eq!(limit(Some(&record), &promotion(4, &[], 390)), Some(350));
        assert_eq!(limit(Some(&record), &promotion(4, &[3, 4], 390)), Some(350));
        assert!(resume(&mut record, 350).is_empty() && record.alarms.is_empty());
        assert_eq!(limit(Some(&record), &promotion(4, &[3], 10)), None);
        assert_eq!(limit(Some(&record), &promotion(4, &[3, 4], 10)), Some(450));
    }

    #[test]
    fn failover_that_was_not_recorded_is_checked_from_its_fork() {
        let mut record = ConsumerRecord::inherit(None, &promotion(2, &[], 10));
        let reattached = Promotion { is_open: true, ..promotion(3, &[3], 340) };
        for late in [reattached, promotion(4, &[3], 390)] {
            record.has_outdated_nodes = false;
            assert_eq!(limit(Some(&record), &late), Some(300));
            record.has_outdated_nodes = true;
            assert_eq!((limit(Some(&record), &late), limit(None, &late)), (None, None));
        }
        assert_eq!(limit(None, &promotion(4, &[3], 300)), Some(300));
    }

    #[test]
    fn verdict_outlasts_the_primary() {
        let mut record = ConsumerRecord::inherit(None, &promotion(3, &[3], 10));
        resume(&mut record, 351);
        let mut next = ConsumerRecord::inherit(Some(record.clone()), &promotion(4, &[3, 4], 390));
        resume(&mut next, 0);
        next.expire_alarms(|_| true, WallMillis(u64::MAX));
        assert_eq!(next.slots_to_drop(), [("feed".to_owned(), Lsn(351))]);

        // The slot was dropped, but a standby still had its copy.
        record.pending.clear();
        let mut next = ConsumerRecord::inherit(Some(record.clone()), &promotion(4, &[3, 4], 390));
        resume(&mut next, 400);
        next.expire_alarms(|_| true, NOW);
        assert_eq!(next.alarms["feed"].ahead, None);

        record.expire_alarms(|_| false, NOW);
        assert_eq!(record.alarms.len(), 1);
        record.expire_alarms(|_| true, NOW);
        assert!(record.alarms.is_empty(), "the slot was recreated");
    }
}
