//! Records member alarms, notices and the primary's LSN in the replicated state.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_types::MemberName;

use super::PlanPass;
use crate::member::logical_slots::is_skip_pending;
use crate::state::TenureStage;
use crate::state::alarm::{ALARMS_MAX, Alarm, AlarmCode};
use crate::state::command::Change;
use crate::state::observation::ReportSequence;

/// Interval at which the primary's LSN is recorded, if `max_lag_bytes` is set.
const RECORD_LSN_INTERVAL_MS: u64 = 2000;

impl PlanPass<'_> {
    /// Records the primary's LSN if failovers are limited by `max_lag_bytes` or must skip its WAL for
    /// logical consumers, because the next Raft leader may never get a report from this primary.
    pub(super) fn record_primary_lsn(&self) -> Option<Change> {
        let (spec, tenure) = (&self.state.spec, self.state.open_tenure()?);
        let has_logical_slots = || {
            self.fresh_report(&tenure.member).is_some_and(|o| {
                o.report.has_unlisted_slots || o.report.slots.iter().any(|s| s.logical)
            })
        };
        if spec.max_lag_bytes.is_none() && !(spec.failover_slots && has_logical_slots()) {
            return None;
        }
        let lsn = self.primary_view(tenure)?.wal_end()?;
        if is_skip_pending(self.state, lsn) && has_logical_slots() {
            return None;
        }
        let recorded_at = self.state.primary_end_at;
        let due =
            self.wall.0.checked_sub(recorded_at.0).is_none_or(|age| age >= RECORD_LSN_INTERVAL_MS);
        let advanced = Some((tenure.epoch, lsn)) > self.state.primary_end;
        (matches!(tenure.stage, TenureStage::Active { .. }) && due && advanced)
            .then_some(Change::NotePosition { expect_epoch: tenure.epoch, lsn })
    }

    /// Records the new alarms and notices of one member in the history.
    pub(super) fn record_health(&self) -> Option<Change> {
        let recorded_alarms = |member: &MemberName| {
            self.state.alarms.get(member).map(Vec::as_slice).unwrap_or_default()
        };
        // A wait that ends before the synchronous standby list would shrink is not worth an event.
        let min_wait = Duration::from_millis(self.state.spec.shrink_after_ms) / 2;
        for member in self.state.members.keys() {
            let Some(observed) = self.fresh_report(member) else { continue };
            let report = &observed.report;
            let mut alarms: Vec<Alarm> = report.alarms.iter().map(Alarm::bounded).collect();
            alarms.extend(self.live_status().commit_wait_alarm(member, min_wait));
            alarms.extend(self.live_status().zone_alarm(member));
            // A restarted daemon has not examined PostgreSQL until it knows the revision. Unknown
            // is not cleared.
            if report.settings.revision == 0 {
                let is_primary = self.state.active_primary() == Some(member);
                let is_unknown = |alarm: &&Alarm| {
                    needs_examination(alarm.code, is_primary)
                        && report.alarms.iter().all(|reported| reported.code != alarm.code)
                };
                alarms.extend(recorded_alarms(member).iter().filter(is_unknown).cloned());
            }
            alarms.truncate(ALARMS_MAX);
            let keys = |list: &[Alarm]| -> BTreeSet<(AlarmCode, String)> {
                list.iter().map(|a| (a.code, a.subject.clone())).collect()
            };
            let run = report.sequence.run;
            let last_recorded = self.state.noticed.get(member).filter(|s| s.run == run);
            let last_recorded = last_recorded.map_or(0, |s| s.number);
            let new: Vec<_> =
                report.notices.iter().filter(|n| n.number > last_recorded).cloned().collect();
            if new.is_empty() && keys(&alarms) == keys(recorded_alarms(member)) {
                continue;
            }
            let number = new.iter().map(|n| n.number).max().unwrap_or(last_recorded);
            return Some(Change::NoteHealth {
                member: member.clone(),
                alarms,
                notices: new,
                upto: ReportSequence { run, number },
            });
        }
        None
    }
}

/// Whether this kind of alarm can be detected only while the agent can examine a running
/// PostgreSQL.
fn needs_examination(code: AlarmCode, is_primary: bool) -> bool {
    match code {
        AlarmCode::PendingRestart
        | AlarmCode::ParametersRefused
        | AlarmCode::SettingsChanged
        | AlarmCode::UnsupportedBuild
        | AlarmCode::NextStart => true,
        AlarmCode::WeakenedCommits
        | AlarmCode::LogicalSlots
        | AlarmCode::SlotHoldsWal
        | AlarmCode::StaleIndexes
        | AlarmCode::StaleSubscriptions
        | AlarmCode::StaleData
        | AlarmCode::UpgradeLoss
        | AlarmCode::ArchiveFailing
        | AlarmCode::ObjectsMissing => is_primary,
        _ => false,
    }
}
