//! Tracks the source's primary, and completes or aborts a cutover.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

use quorate_types::{Lsn, MemberName};

use super::{Finding, PlanPass, SWITCHOVER_LAG_BYTES_MAX};
use crate::member::collations::CollationVerdict;
use crate::member::data_identity::DurableLsn;
use crate::member::source::is_reverted_source_alarm;
use crate::member::standby_cluster::StandbyCluster;
use crate::mutant::{Mutant, without};
use crate::protocol::lineage::Lineage;
use crate::protocol::source::{
    SourceEvidence, check_promotion, check_release, check_timeline, expect_no_primary,
};
use crate::spec::settings_catalog::parse_bool;
use crate::state::alarm::AlarmCode;
use crate::state::archive::ArchiveProgress;
use crate::state::command::Change;
use crate::state::live_status::LiveStatus;
use crate::state::source::{
    Source, SourceChange, SourceRefusal, SourceServerState, SourceStage, SourceStep, UncopiedData,
};
use crate::state::{SynchronousMode, Tenure};

/// The smallest WAL segment. An archiving primary starts a new one for its shutdown checkpoint, so
/// it leaves less than this unarchived exactly if it has archived every complete segment.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;

fn propose(source: &Source, step: SourceStep) -> Change {
    Change::Source(Box::new(SourceChange { expect_round: source.round, step, by: String::new() }))
}

impl<'a> LiveStatus<'a> {
    /// Returns the members' reports on the source from the current round.
    pub fn source_evidence(&self) -> SourceEvidence {
        let reports = self.state.members.keys().filter_map(|name| {
            let report = self.fresh_report(name)?.report.source.as_ref()?;
            self.state.source.as_ref()?.expect_round(report.round).ok()?;
            Some((name.clone(), report.clone()))
        });
        reports.collect()
    }

    /// Returns the most advanced state of each server that a member reports, in any round.
    pub fn source_servers(&self) -> BTreeMap<&'a String, &'a SourceServerState> {
        let reports = self
            .state
            .members
            .keys()
            .filter_map(|name| self.fresh_report(name)?.report.source.as_ref());
        let mut servers: Vec<_> = reports.flat_map(|report| &report.servers).collect();
        servers.sort_by_key(|(_, server)| server.end);
        servers.into_iter().collect()
    }

    /// Returns the flush LSN of the primary that the cluster follows, if it responds.
    pub fn source_lsn(&self) -> Option<Lsn> {
        let address = self.state.followed_source()?.primary.as_ref()?;
        let server = self.source_servers().remove(address)?;
        (server.lineage.is_some() && server.end.epoch == self.state.epoch).then_some(server.end.lsn)
    }

    /// Returns the address and history of the primary that members should follow, if one responds.
    pub fn source_primary(
        &self,
        source: &Source,
    ) -> Result<Option<(String, Lineage)>, SourceRefusal> {
        let servers = self.source_evidence().into_values().flat_map(|report| report.servers);
        let servers = servers.filter(|(_, server)| !server.is_unassigned);
        let mut found: Vec<_> =
            servers.filter_map(|(address, s)| Some((s.end, address, s.lineage?))).collect();
        found.sort_by_key(|(end, ..)| *end);
        let mut found: BTreeMap<_, _> =
            found.into_iter().map(|(_, address, lineage)| (address, lineage)).collect();
        if found.len() > 1 {
            let addresses = found.into_keys().collect::<Vec<_>>().join(" and ");
            return Err(SourceRefusal::Invalid {
                why: format!("{addresses} are primaries at the same time"),
            });
        }
        let Some((address, lineage)) = found.pop_first() else { return Ok(None) };
        check_timeline(self.state, source, &lineage)?;
        Ok(Some((address, lineage)))
    }

    /// Refuses a requested step that the members' reports do not support.
    pub fn check_source_step(
        &self,
        step: &SourceStep,
        unconfirmed: bool,
    ) -> Result<(), SourceRefusal> {
        match step {
            SourceStep::Hold { after, .. } => {
                self.check_same_history()?;
                self.check_collations()?;
                self.check_hold(*after)
            }
            SourceStep::Demote { .. } => {
                self.check_demotion(unconfirmed)?;
                self.check_archiver()
            }
            // A detached owner of the repositories could be promoted without a token.
            SourceStep::Detach
                if !unconfirmed
                    && self.state.may_return_to_repository()
                    && StandbyCluster::from_status(self)
                        .is_none_or(|standby| standby.source.is_empty()) =>
            {
                let stage = "may still own the backup repositories; finish the switchover first";
                Err(SourceRefusal::WrongStage { stage: stage.to_owned() })
            }
            _ => Ok(()),
        }
    }

    /// Returns the progress of the epoch's primary, or `None` if it has no `archive_command` to run.
    fn archive_progress(
        &self,
        primary: &MemberName,
    ) -> Result<Option<ArchiveProgress>, SourceRefusal> {
        let mode = self.state.spec.parameters.get("archive_mode");
        match self.observations.members.get(primary).and_then(|o| o.report.archived) {
            Some(progress) if progress.epoch == self.state.epoch => Ok(Some(progress)),
            None if mode.is_none_or(|mode| parse_bool(mode) == Some(false)) => Ok(None),
            _ => Err(SourceRefusal::Lagging {
                why: format!("{primary} has not begun to archive WAL"),
            }),
        }
    }

    /// Refuses to stop a primary whose archiver is known not to finish.
    fn check_archiver(&self) -> Result<(), SourceRefusal> {
        let Some(primary) = self.state.active_primary() else { return Ok(()) };
        let mut alarms = self.fresh_report(primary).into_iter().flat_map(|o| &o.report.alarms);
        match alarms.find(|alarm| alarm.code == AlarmCode::ArchiveFailing) {
            Some(alarm) => Err(SourceRefusal::Unarchived { why: alarm.text.clone() }),
            None => self.archive_progress(primary).map(drop),
        }
    }

    /// Checks that the stopped primary has archived its WAL up to the segment of `end`. The source
    /// archives only from there on. [`SourceRefusal::Unarchived`] is final.
    fn check_archived(&self, primary: &MemberName, end: Lsn) -> Result<(), SourceRefusal> {
        let Some(progress) = self.archive_progress(primary)? else { return Ok(()) };
        let from = progress.hole.0.map_or(progress.until, |hole| hole.from);
        let why = format!("{primary} has not archived the WAL from {from} to {end}");
        match end.0.saturating_sub(from.0) {
            ..SEGMENT_BYTES_MIN => Ok(()),
            _ if progress.ended => Err(SourceRefusal::Unarchived { why }),
            _ => Err(SourceRefusal::Lagging { why }),
        }
    }

    /// Checks that the stopped primary has no `protected` data. Clients can create it until the
    /// shutdown, and a restart in place keeps it. [`SourceRefusal::Uncopied`] is final.
    fn check_uncopied(
        &self,
        primary: &MemberName,
        protected: UncopiedData,
    ) -> Result<(), SourceRefusal> {
        if protected == UncopiedData::NONE {
            return Ok(());
        }
        let Some(observed) = self.observations.members.get(primary) else {
            return Err(SourceRefusal::Lagging { why: format!("{primary} has not reported") });
        };
        let what = match observed.report.uncopied.filter(|(epoch, _)| *epoch == self.state.epoch) {
            Some((_, found)) if found.unlogged_tables && protected.unlogged_tables => {
                "has unlogged tables"
            }
            Some((_, found)) if found.logical_slots && protected.logical_slots => {
                "has logical replication slots"
            }
            Some(_) => return Ok(()),
            None => "could not look for unlogged tables and logical replication slots",
        };
        Err(SourceRefusal::Uncopied { why: format!("{primary} {what}") })
    }

    /// Refuses if a member has replayed WAL that the source has lost. Its LSN then proves nothing.
    fn check_same_history(&self) -> Result<(), SourceRefusal> {
        let reports = self.state.members.keys().filter_map(|name| self.fresh_report(name));
        match reports.flat_map(|o| &o.report.alarms).find(|alarm| is_reverted_source_alarm(alarm)) {
            Some(alarm) => Err(SourceRefusal::MissingWal { why: alarm.text.clone() }),
            None => Ok(()),
        }
    }

    /// Refuses if a member has found that it sorts text unlike the source. An unknown verdict is no
    /// reason: members also report it for a differing library that no database uses.
    fn check_collations(&self) -> Result<(), SourceRefusal> {
        let differs = |name: &&MemberName| {
            self.fresh_report(name)
                .is_some_and(|o| o.report.service.collations == Some(CollationVerdict::Mismatch))
        };
        match self.state.members.keys().find(differs) {
            Some(member) => Err(SourceRefusal::CollationMismatch { member: member.clone() }),
            None => Ok(()),
        }
    }

    /// Checks that enough members have caught up with `target` for a short pause, and that one of
    /// them could commit with the others.
    fn check_hold(&self, target: Option<DurableLsn>) -> Result<(), SourceRefusal> {
        let (state, evidence) = (self.state, self.source_evidence());
        // A busy source has written more since the members' reports, however fast they replay.
        let reported = self.source_lsn().unwrap_or(Lsn(u64::MAX));
        let target = target.map(|at| DurableLsn { lsn: at.lsn.min(reported), ..at });
        let ready = evidence.iter().filter(|(name, report)| {
            let is_close = |at: DurableLsn| {
                at.epoch == state.epoch && target.is_none_or(|target| is_near(at, target))
            };
            state.members[*name].is_promotable()
                && report.own.is_some_and(|own| is_close(own.replayed))
                && self.fresh_report(name).is_some_and(|o| !super::replay::is_slow(&o.report))
        });
        let standbys = match state.spec.synchronous {
            SynchronousMode::Async => 0,
            _ => state.spec.write_quorum_min as usize,
        };
        let names: Vec<_> = ready.map(|(name, _)| name).collect();
        let group_size = |primary: &&MemberName| {
            names
                .iter()
                .filter(|name| *name == primary || state.may_acknowledge(name, primary))
                .count()
        };
        let ready = names.iter().map(group_size).max().unwrap_or(0);
        let needed = (standbys + 1).min(state.members.len());
        if ready >= needed {
            return Ok(());
        }
        let mut why =
            format!("members that have caught up with the source: {ready}, required: {needed}");
        if names.len() > ready {
            why.push_str(
                "; those that a tag or their zone keeps from being synchronous do not count",
            );
        }
        Err(SourceRefusal::Lagging { why })
    }

    /// Checks that the source has no primary and, unless `unconfirmed`, that it has caught up.
    fn check_demotion(&self, unconfirmed: bool) -> Result<(), SourceRefusal> {
        expect_no_primary(&self.source_evidence())?;
        let own = self.primary_lsn().map(|lsn| DurableLsn { epoch: self.state.epoch, lsn });
        if unconfirmed
            || self.state.followed_source().is_some()
            || self.source_replayed().zip(own).is_some_and(|(at, own)| is_near(at, own))
        {
            return Ok(());
        }
        let why = "no server of the source has caught up with the primary".to_owned();
        Err(SourceRefusal::Lagging { why })
    }

    /// Returns the most that a standby of the source has replayed on the cluster's timeline.
    fn source_replayed(&self) -> Option<DurableLsn> {
        let servers =
            self.source_evidence().into_values().flat_map(|report| report.servers.into_values());
        servers
            .filter(|s| s.lineage.is_none() && s.end.epoch == self.state.epoch)
            .map(|s| s.end)
            .max()
    }
}

fn is_near(at: DurableLsn, target: DurableLsn) -> bool {
    at.epoch == target.epoch && target.lsn.0.saturating_sub(at.lsn.0) <= SWITCHOVER_LAG_BYTES_MAX
}

impl PlanPass<'_> {
    pub(super) fn plan_following(&self, findings: &mut Vec<Finding>) -> Option<Change> {
        let (source, live) = (self.state.followed_source()?, self.live_status());

        if let Ok(Some((address, lineage))) = live.source_primary(source)
            && (source.stage == SourceStage::Released
                || source.primary.as_ref() != Some(&address)
                || lineage != self.state.lineage)
        {
            findings.push(Finding::AwaitingSource {
                text: format!("{address} is the source's primary"),
            });
            return Some(propose(source, SourceStep::Track { address, lineage }));
        }
        findings.extend(live.source_wait().map(|text| Finding::AwaitingSource { text }));
        let (hold, evidence) = (source.stage.hold()?, live.source_evidence());
        let why = match (source.stage, check_promotion(self.state, &evidence, false)) {
            _ if self.state.paused.is_some() => "the cluster is paused".to_owned(),
            (_, Ok(_)) => {
                return Some(propose(source, SourceStep::Promote { evidence, forced: false }));
            }
            (SourceStage::Holding(_), _) => {
                "the source's demotion was not confirmed in time".to_owned()
            }
            (_, Err(refusal)) => refusal.to_string(),
        };
        // A clock that steps back must not hold clients for longer.
        let is_overdue = self.wall.0.abs_diff(hold.since.0) >= hold.timeout_ms;
        is_overdue.then(|| propose(source, SourceStep::Abort { why }))
    }

    /// Returns a finding if the source has a primary again before the first grant after a cutover.
    pub(super) fn writable_source(&self) -> Option<Finding> {
        self.state.cutover_point()?;
        let refusal = expect_no_primary(&self.live_status().source_evidence()).err()?;
        Some(Finding::AwaitingSource { text: format!("no member is promoted while {refusal}") })
    }

    /// Releases the source once the primary has stopped for a demotion. A primary that was lost
    /// instead is replaced as usual.
    pub(super) fn plan_release(
        &self,
        tenure: &Tenure,
        findings: &mut Vec<Finding>,
    ) -> ControlFlow<Option<Change>> {
        let (Some(source), Some(SourceStage::Demoting { timeout_ms, protected, .. }), true) = (
            &self.state.source,
            self.state.source_stage(),
            tenure.stopped || without(Mutant::ReleaseWithoutStop),
        ) else {
            return ControlFlow::Continue(());
        };
        let (evidence, replayed) = (self.quorum_evidence(), self.live_status().source_replayed());
        let checked = self
            .live_status()
            .check_uncopied(&tenure.member, protected)
            .and_then(|()| check_release(self.state, &evidence, replayed))
            .and_then(|end| self.live_status().check_archived(&tenure.member, end.lsn))
            .and_then(|()| self.check_last_commit(&evidence));
        let Err(refusal) = checked else {
            findings
                .push(Finding::AwaitingSource { text: "the source can be promoted".to_owned() });
            return ControlFlow::Break(Some(propose(
                source,
                SourceStep::Release { evidence, replayed },
            )));
        };
        findings.push(Finding::AwaitingSource {
            text: format!("the demotion waits, because {refusal}"),
        });
        let waited = self.observed.closed_seen.map(|(_, at)| self.now.since(at));
        let has_failed = waited >= Some(Duration::from_millis(timeout_ms))
            || matches!(refusal, SourceRefusal::Unarchived { .. } | SourceRefusal::Uncopied { .. });
        // The restart continues, so that the primary with the unreplicated data is promoted again.
        let abort = || propose(source, SourceStep::Abort { why: refusal.to_string() });
        ControlFlow::Break(has_failed.then(abort))
    }
}
