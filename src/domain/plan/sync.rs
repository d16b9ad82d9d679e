//! Plans the synchronous configuration: which standbys should acknowledge commits, and the
//! transition to it, during which the old and new configurations are both in force.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_types::{Epoch, MemberName};

use super::replay::standbys_needed;
use super::{FIRST_SYNC_TIMEOUT, Finding, PlanPass, SYNC_WIDEN_DELAY};
use crate::member::ack_timer::ack_timeout;
use crate::mutant::{self, Mutant};
use crate::protocol::sync_config::SyncConfig;
use crate::state::alarm::HEALTH_ALARMS;
use crate::state::command::Change;
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{
    MemberCondition, PrimaryView, ReceivedReport, SealedState, StandbyProgress,
};
use crate::state::{SynchronousMode, Tenure, TenureStage};

impl PlanPass<'_> {
    pub(super) fn finish_sync_change(
        &self,
        tenure: &Tenure,
        view: Option<&PrimaryView>,
        findings: &mut Vec<Finding>,
    ) -> Option<Change> {
        let [older @ .., newest] = self.state.syncs.as_slice() else { return None };
        let from = older.last()?;
        findings.push(Finding::ChangingSync { from: from.clone(), to: newest.clone() });
        let confirmed = view?.confirmed.as_ref()?;
        let ends =
            confirmed.syncs == self.state.syncs || mutant::without(Mutant::ChangeEndsUnconfirmed);
        ends.then(|| Change::FinishSyncChange {
            expect_epoch: tenure.epoch,
            expect_syncs: self.state.syncs.clone(),
        })
    }

    /// Proposes a change if the desired synchronous configuration differs from the current one.
    pub(super) fn plan_sync_change(
        &self,
        tenure: &Tenure,
        view: Option<&PrimaryView>,
        findings: &mut Vec<Finding>,
    ) -> Option<Change> {
        let current = self.state.current_sync()?;
        let view = view?;
        let lag_max = self.state.spec.sync_lag_bytes_max;
        let caught_up = |name: &MemberName, p: &StandbyProgress| {
            // Hysteresis: a standby that lagged rejoins only once it has nearly caught up.
            let max = if current.members.contains(name) { lag_max } else { lag_max / 4 };
            p.streaming && view.lag_bytes(p) <= max
        };
        let streaming: BTreeSet<MemberName> = view
            .standbys
            .iter()
            .filter(|(name, p)| caught_up(name, p) && self.may_count(&tenure.member, name))
            .map(|(name, _)| name.clone())
            .collect();
        let acknowledges = |name: &&MemberName| {
            let tagged =
                self.state.members.get(*name).is_some_and(|m| m.may_acknowledge(&tenure.member));
            tagged
                && view.standbys.get(*name).is_some_and(|p| caught_up(name, p))
                && !self.has_stopped_acknowledging(name)
                && self.counts_in_quorum(name)
        };
        let count_acknowledging =
            |config: &SyncConfig| config.members.iter().filter(acknowledges).count();
        let acknowledging = count_acknowledging(current);
        let waits = |c: &&SyncConfig| count_acknowledging(c) < c.w as usize;
        if let Some(config) = self.live_status().possible_sync_configs().iter().find(waits) {
            let streaming = count_acknowledging(config);
            findings.push(Finding::CommitsWait { config: config.clone(), streaming });
        }
        let active = matches!(tenure.stage, TenureStage::Active { .. });
        // A change before activation only delays it, so make one only if nothing else helps.
        let since = self.observed.epoch_seen.map_or(self.now, |(_, at)| at);
        let early = self.now.since(since) < FIRST_SYNC_TIMEOUT;
        if !active
            && (tenure.stage == TenureStage::Granted
                || early
                || acknowledging >= current.w as usize)
        {
            return None;
        }
        let is_widened = !active && self.now.since(since) >= SYNC_WIDEN_DELAY;
        // A standby that does not stream may stay listed, but must not raise the quorum, nor keep a
        // new primary from opening.
        let w_max = (streaming.len().max(standbys_needed(&self.state.spec)) as u32)
            .max(if is_widened { 0 } else { current.w });
        let mut wanted = streaming;
        if is_widened {
            let is_reporting = |m: &&MemberName| {
                self.may_acknowledge(&tenure.member, m) && self.fresh_report(m).is_some()
            };
            wanted.extend(self.state.members.keys().filter(is_reporting).cloned());
        }
        let mut target = self.target_sync(tenure, current, &wanted)?;
        if target.w == 0 && current.w > 0 && self.state.spec.synchronous != SynchronousMode::Async {
            // Never become asynchronous while any standby streams, however far behind.
            let all = view
                .standbys
                .iter()
                .filter(|(name, p)| p.streaming && self.may_count(&tenure.member, name));
            let all: BTreeSet<MemberName> = all.map(|(name, _)| name.clone()).collect();
            if !all.is_empty() {
                target = self.build_sync_config(tenure.epoch, all);
            }
        }
        target.w = target.w.min(w_max);
        if target.private != current.private && !self.may_rename(tenure, &target, view) {
            target.private = current.private;
        }
        if target.same_as(current) {
            return None;
        }
        // A change makes every backend reload. While enough standbys acknowledge, delay
        // additions until the new primary's clients have reconnected.
        let only_adds = target.w == current.w && target.members.is_superset(&current.members);
        if active && only_adds && early && acknowledging >= current.w as usize {
            return None;
        }
        // One change at a time, unless the pending one cannot be confirmed.
        if self.state.syncs.len() > 1 && active && acknowledging >= current.w as usize {
            return None;
        }
        findings.push(Finding::ChangingSync { from: current.clone(), to: target.clone() });
        Some(Change::BeginSyncChange {
            expect_epoch: tenure.epoch,
            expect_syncs: self.state.syncs.clone(),
            to: target,
        })
    }

    /// Checks whether the standbys can switch to other replication names. They and the primary must
    /// switch together: a streaming standby whose agent is unreachable would keep its old name and
    /// stop counting, and a primary that fails to apply the change would wait for names that no
    /// longer exist. A standby that lags in replay would reconnect late.
    fn may_rename(&self, tenure: &Tenure, target: &SyncConfig, view: &PrimaryView) -> bool {
        let streams = |m: &MemberName| view.standbys.get(m).is_some_and(|p| p.streaming);
        let confirmed =
            view.confirmed.as_ref().is_some_and(|c| c.syncs.last() == self.state.current_sync());
        let is_unhealthy =
            |o: &ReceivedReport| o.report.alarms.iter().any(|a| HEALTH_ALARMS.contains(&a.code));
        confirmed
            && self.fresh_report(&tenure.member).is_some_and(|o| !is_unhealthy(o))
            && target.members.iter().all(|m| {
                !streams(m) || self.fresh_report(m).is_some_and(|o| o.report.replay.is_none())
            })
    }

    /// Returns a new configuration for `epoch` with no synchronous standbys, so that replication is
    /// asynchronous.
    fn async_config(&self, epoch: Epoch) -> SyncConfig {
        let private = self.supports_private_names();
        SyncConfig { private, ..SyncConfig::asynchronous(epoch, self.state.next_sync) }
    }

    /// Checks whether all nodes support standbys streaming under unguessable private names instead
    /// of their member names.
    fn supports_private_names(&self) -> bool {
        self.observed.level >= FeatureLevel::SECOND
    }

    /// Checks whether this primary's commits may wait for the member. A member must leave the
    /// configuration before it is reinitialized. Until the primary is active, no data is discarded
    /// and all members are needed.
    fn may_acknowledge(&self, primary: &MemberName, name: &MemberName) -> bool {
        let leaves =
            self.state.active_primary().is_some() && self.state.reinit_operation_id(name).is_some();
        self.state.may_acknowledge(name, primary)
            && !leaves
            && !self.leaves_sync_for_shutdown(name)
            && !self.leaves_sync_for_restart(name)
            && !self.state.is_data_discarded(name)
            && !self.is_outdated(name)
    }

    pub(super) fn may_count(&self, primary: &MemberName, name: &MemberName) -> bool {
        self.may_acknowledge(primary, name)
            && self.counts_in_quorum(name)
            && !self.is_impersonated(name)
            && !self.has_stopped_acknowledging(name)
    }

    /// Returns how long the primary has had no acknowledgment from a stalled standby.
    pub(super) fn unacknowledged_for(&self, name: &MemberName) -> Option<Duration> {
        let report = &self.fresh_report(&self.state.open_tenure()?.member)?.report;
        report.connectivity.unacknowledged_ms.get(name).copied().map(Duration::from_millis)
    }

    /// Whether commits have waited long enough for a standby that is down or lags.
    pub(super) fn has_timed_out(&self, name: &MemberName) -> bool {
        let since = self.clamp_to_election(self.observed.epoch_seen.map(|(_, at)| at));
        let last = self.observed.last_streaming.get(name).copied().unwrap_or(since);
        self.now.since(last.max(since)) >= self.shrink_delay(name)
            || self.has_stopped_acknowledging(name)
    }

    pub(super) fn has_stopped_acknowledging(&self, name: &MemberName) -> bool {
        self.unacknowledged_for(name) >= Some(ack_timeout(&self.state.spec))
    }

    /// Checks whether the member's current report says that its data counts in quorums.
    pub(super) fn counts_in_quorum(&self, name: &MemberName) -> bool {
        self.fresh_report(name).filter(|_| !self.is_outdated(name)).is_some_and(
            |o| matches!(&o.report.condition, MemberCondition::Standby(view) if view.counts),
        )
    }

    fn target_sync(
        &self,
        tenure: &Tenure,
        current: &SyncConfig,
        streaming: &BTreeSet<MemberName>,
    ) -> Option<SyncConfig> {
        let spec = &self.state.spec;
        if spec.synchronous == SynchronousMode::Async {
            return Some(self.async_config(tenure.epoch));
        }
        let allowed = |name: &MemberName| {
            self.may_acknowledge(&tenure.member, name) && !self.is_impersonated(name)
        };
        let retained = current.members.iter().filter(|m| allowed(m) && !self.has_timed_out(m));
        let mut members: BTreeSet<MemberName> = retained.chain(streaming).cloned().collect();
        members.remove(&tenure.member);
        let floor = spec.write_quorum_min as usize;
        if members.is_empty() && floor == 0 {
            // No standby is available, and `write_quorum_min` lets the primary continue alone.
            return Some(self.async_config(tenure.epoch));
        }
        if members.len() < floor.max(1) {
            let in_zone = |m: &MemberName| !self.state.zone_may_acknowledge(m, &tenure.member);
            if current.w as usize >= floor && !current.members.iter().any(in_zone) {
                // Never go below `write_quorum_min`; commits wait instead.
                return None;
            }
            // The minimum was raised or the zone rule has begun to apply, so wait for every member
            // that may return.
            members = self.state.members.keys().filter(|m| allowed(m)).cloned().collect();
            members.remove(&tenure.member);
            if members.len() < floor.max(1) {
                return None;
            }
        }
        Some(self.build_sync_config(tenure.epoch, members))
    }

    /// Builds the synchronous configuration with `members` as standbys, from the cluster's
    /// synchronous mode and member priorities.
    fn build_sync_config(&self, epoch: Epoch, members: BTreeSet<MemberName>) -> SyncConfig {
        let spec = &self.state.spec;
        let w = spec.write_quorum.max(1).min(members.len() as u32);
        let mut order = Vec::new();
        if spec.synchronous == SynchronousMode::Priority {
            order = members.iter().cloned().collect();
            let priority = |m: &MemberName| self.state.members.get(m).map_or(0, |x| x.priority);
            // The stable sort keeps name order among equal priorities.
            order.sort_by_key(|m| std::cmp::Reverse(priority(m)));
        }
        let private = self.supports_private_names();
        SyncConfig { epoch, seq: self.state.next_sync, w, members, order, private }
    }

    /// Chooses the initial synchronous standbys of a new primary.
    ///
    /// It uses the sealed members. If they are too few, it uses the recently seen ones, such as the
    /// old primary that a switchover just stopped. If those are also too few, it uses all members
    /// that may return. If no other member is sealed and `write_quorum_min` is 0, replication is
    /// asynchronous. Long-unreachable members are avoided because the next failover would need them
    /// for its read quorum. Members that are not sealed raise the write quorum only to its minimum.
    pub(super) fn initial_sync_config(
        &self,
        primary: &MemberName,
        evidence: &[SealedState],
    ) -> SyncConfig {
        let epoch = self.state.epoch.next();
        let others = |name: &&MemberName| *name != primary && self.may_acknowledge(primary, name);
        let sealed_members: BTreeSet<MemberName> = evidence
            .iter()
            .filter(|s| !s.replaying)
            .map(|s| &s.member)
            .filter(others)
            .cloned()
            .collect();
        let all: BTreeSet<MemberName> = self.state.members.keys().filter(others).cloned().collect();
        let recent: BTreeSet<MemberName> =
            all.iter().filter(|m| !self.is_long_unreachable(m)).cloned().collect();
        let spec = &self.state.spec;
        let floor = spec.write_quorum_min as usize;
        let alone = sealed_members.is_empty() && floor == 0;
        let enough = |members: &BTreeSet<MemberName>| members.len() >= floor.max(1);
        let w_max = sealed_members.len().max(standbys_needed(spec)) as u32;
        let members = [sealed_members, recent].into_iter().find(enough).unwrap_or(all);
        if spec.synchronous == SynchronousMode::Async || members.is_empty() || alone {
            return self.async_config(epoch);
        }
        let config = self.build_sync_config(epoch, members);
        SyncConfig { w: config.w.min(w_max), ..config }
    }

    /// Checks whether this leader has had no report from the member for `shrink_after_ms`.
    fn is_long_unreachable(&self, name: &MemberName) -> bool {
        let elected = self.ledger.elected();
        let last = self.observed.members.get(name).map_or(elected, |o| o.at.max(elected));
        self.now.since(last) >= Duration::from_millis(self.state.spec.shrink_after_ms)
    }
}
