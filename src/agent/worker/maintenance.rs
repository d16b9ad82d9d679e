//! Periodic maintenance while no action is due: replication slots, reloads, and verifying that a
//! copy has caught up.

use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::member::desired::{DesiredState, StandbyDuty, desired_on};
use quorate_domain::member::logical_slots::slot_source;
use quorate_domain::member::member_record::DataMark;
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::state::ClusterState;
use quorate_domain::state::alarm::{AlarmCode, NoticeCode};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::observation::ReloadResult;
use quorate_domain::state::source::source_name;
use quorate_host::clock::{Clock, next_tick};
use quorate_host::runtime::Runtime;
use quorate_types::disk_space::SpaceLevel;
use quorate_types::{BootTime, Epoch, Lsn, MemberName};

use super::{MAINTENANCE_INTERVAL, SHORT_OP_TIMEOUT, StepDelay, TICK_INTERVAL, Worker};
use crate::driver::{
    Database, Error, MAINTENANCE_ALARMS, MaintenanceInput, MaintenanceResult, PeerStatus,
    ServerStatus,
};
use crate::state_poll::AgentSnapshot;

/// Interval of maintenance while a standby lacks a usable copy of a logical slot.
const SLOT_COPY_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which the findings of maintenance count as current. Soon after it, a promotion drops a
/// standby's copies of logical slots.
const MAINTENANCE_TTL: Duration = Duration::from_secs(15);

/// Alarms that apply only to a primary.
const PRIMARY_ALARMS: &[AlarmCode] = &[
    AlarmCode::Wraparound,
    AlarmCode::StaleIndexes,
    AlarmCode::StaleSubscriptions,
    AlarmCode::StaleData,
    AlarmCode::WeakenedCommits,
    AlarmCode::LogicalSlots,
    AlarmCode::Impostor,
    AlarmCode::SlotHoldsWal,
    AlarmCode::ArchiveFailing,
    AlarmCode::ObjectsMissing,
    AlarmCode::AddressMissing,
    AlarmCode::UpgradeLoss,
];

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Runs the maintenance that is due while there is no other action.
    pub(super) async fn run_maintenance(
        &mut self,
        state: &ClusterState,
        snapshot: &AgentSnapshot,
    ) -> StepDelay {
        self.reload(state).await;
        self.schedule_access_rules(state);
        let desired = desired_on(state, &self.shared.member.name, &self.shared.options.node);
        let (process, mark, status) = {
            let inner = self.shared.lock();
            (inner.process.clone(), inner.record.data, inner.postmaster.status.clone())
        };
        if let (DesiredState::Follow(duty), ProcessState::Following { .. }) = (&desired, &process) {
            if let Some(delay) = self.restart_if_due(state).await {
                return delay;
            }
            if let DataMark::Copied { source, until } = mark
                && let Err(error) =
                    self.verify_copy_caught_up(duty, source, until, status.as_ref()).await
            {
                tracing::debug!(%error, "could not verify that the standby has caught up");
            }
            self.apply_stream_options(duty, state).await;
            self.unblock_reconnection(duty, state, snapshot).await;
        }
        let (primary, others) = match (&desired, &process) {
            (DesiredState::Primary(duty), ProcessState::Primary { promoted: true, .. }) => {
                self.checkpoint_for_standby(state, snapshot).await;
                (true, duty.others.clone())
            }
            (DesiredState::Follow(duty), ProcessState::Following { .. }) => {
                (false, duty.others.clone())
            }
            _ => {
                // Alarms of a former primary do not apply to its current role.
                self.shared.set_alarms(PRIMARY_ALARMS, Vec::new());
                self.idle_sealed_standby(state).await;
                return StepDelay::For(TICK_INTERVAL);
            }
        };
        // The server runs normally, so it no longer needs space for a copy.
        self.shared.set_alarms(&[AlarmCode::NoRoomForCopy], Vec::new());
        self.maintain_archive(state, snapshot, primary).await;
        let now = self.shared.clock.now();
        // The next failover step is milliseconds away. It would interrupt maintenance and need a
        // new connection.
        if state.active_primary().is_none() && now.since(self.tenure_at) < TICK_INTERVAL {
            return StepDelay::For(TICK_INTERVAL);
        }
        let others = self.observe_peers(snapshot, &others);
        // A returning member gets its slot without waiting for the next interval.
        let reachability = |o: &PeerStatus| {
            (o.member.clone(), o.has_reported && o.since_last_report < MAINTENANCE_INTERVAL)
        };
        let (peers, slots) =
            (others.iter().map(reachability).collect(), self.shared.database.server().client_slots);
        let inputs = (primary, state.spec_revision, peers, slots);
        if now < self.running.maintenance_at
            && self.running.maintenance_inputs.as_ref() == Some(&inputs)
        {
            return StepDelay::For(TICK_INTERVAL);
        }
        let addresses = state.members.values().map(|member| member.address.clone());
        self.shared.database.prefetch_addresses(&addresses.collect::<Vec<_>>());
        let maintenance_duty = self.maintenance_input(state, snapshot, others, primary);
        let database = self.shared.database.clone();
        if primary {
            self.advance_cascaded_slots(state, &maintenance_duty.peers).await;
            self.resume_consumer_check(state, &process).await;
        }
        match self
            .interruptible(
                "maintaining replication slots",
                SHORT_OP_TIMEOUT,
                database.maintain(&maintenance_duty),
            )
            .await
        {
            Ok(mut result) => {
                let is_copying = maintenance_duty.slot_source.is_some()
                    && result.slots.iter().any(|slot| slot.logical && !slot.copied);
                let interval = if is_copying { SLOT_COPY_INTERVAL } else { MAINTENANCE_INTERVAL };
                self.running.maintenance_at = next_tick(now, interval);
                self.running.maintenance_inputs = Some(inputs);
                self.running.maintained_at = Some(now);
                let restart = result.restart.take();
                self.publish_maintenance(state, &process, result).await;
                if let Some(reason) = restart.filter(|_| !primary && now >= self.restart_at) {
                    return self.restart_standby(reason).await;
                }
            }
            Err(Error::NotReady(_)) if self.is_superseded() => return StepDelay::None,
            Err(error) => self.record_maintenance_failure(&error, primary, now),
        }
        StepDelay::For(TICK_INTERVAL)
    }

    fn record_maintenance_failure(&mut self, error: &Error, primary: bool, started: BootTime) {
        let is_overdue = self.is_maintenance_overdue();
        if matches!(error, Error::NotReady(_)) && !is_overdue {
            self.running.maintenance_at = next_tick(started, TICK_INTERVAL);
            return;
        }
        self.running.maintenance_at = started.plus(MAINTENANCE_INTERVAL);
        self.shared.set_problem("maintenance", Some(error.to_string()));
        if !primary && is_overdue {
            let slots = &mut self.shared.lock().postmaster.slots;
            slots.iter_mut().for_each(|slot| slot.copied &= !slot.logical);
        }
    }

    /// Whether no run has succeeded for [`MAINTENANCE_TTL`], counted from the first call at most.
    pub(super) fn is_maintenance_overdue(&mut self) -> bool {
        let now = self.shared.clock.now();
        now.since(*self.running.maintained_at.get_or_insert(now)) >= MAINTENANCE_TTL
    }

    fn maintenance_input(
        &self,
        state: &ClusterState,
        snapshot: &AgentSnapshot,
        peers: Vec<PeerStatus>,
        primary: bool,
    ) -> MaintenanceInput {
        let source = state.source.as_ref().map(|_| source_name());
        let slotless = state.removed.keys().chain([&self.shared.member.name]).chain(&source);
        MaintenanceInput {
            has_outdated_nodes: snapshot.level < FeatureLevel::FOURTH,
            obsolete_slots: slotless.map(MemberName::slot_name).collect(),
            peers,
            source: self.source_peer(state),
            sync: state.current_sync().filter(|_| primary).cloned(),
            spec: state.spec.clone(),
            revision: state.spec_revision,
            active: primary && state.active_primary() == Some(&self.shared.member.name),
            has_active_primary: state.active_primary().is_some(),
            out_of_space: self.shared.lock().disks.level() == SpaceLevel::Critical,
            slot_source: slot_source(state, &self.shared.member.name).filter(|_| !primary),
        }
    }

    /// Makes the steps that write a follower's access rules due, after a comparison of collations.
    fn schedule_access_rules(&mut self, state: &ClusterState) {
        let is_cutover =
            state.followed_source().is_some_and(|source| source.stage.hold().is_some());
        if !is_cutover && std::mem::take(&mut self.shared.lock().postmaster.has_new_comparison) {
            self.running.maintenance_inputs = None;
            self.running.idle_at = Some(self.shared.clock.now());
        }
    }

    /// Returns what the leader knows of `others`, and tells the driver which are impersonated.
    fn observe_peers(&self, snapshot: &AgentSnapshot, others: &[MemberName]) -> Vec<PeerStatus> {
        let presence = snapshot.presence.get(&self.shared.member.cluster);
        let impersonated = presence.into_iter().flatten().filter(|(_, peer)| peer.impersonated);
        self.shared.database.set_impersonated(impersonated.map(|(m, _)| m.clone()).collect());
        let other = |member: &MemberName| {
            let peer = presence.and_then(|p| p.get(member));
            PeerStatus {
                member: member.clone(),
                lsn: peer.and_then(|p| p.position),
                rejoin: peer.and_then(|p| p.rejoin),
                has_reported: peer.is_some_and(|p| p.heard),
                since_last_report: peer
                    .map_or(Duration::ZERO, |p| Duration::from_millis(p.silent_ms)),
                preloaded: peer.map(|p| p.preloaded.clone()).unwrap_or_default(),
            }
        };
        others.iter().map(other).collect()
    }

    /// Continues the check of logical consumers after a restart of the daemon.
    async fn resume_consumer_check(&mut self, state: &ClusterState, process: &ProcessState) {
        if matches!(process, ProcessState::Primary { writes_open: true, .. })
            && let Err(error) = self.await_consumers(state, true).await
        {
            tracing::debug!(%error, "could not load the check of logical consumers");
        }
    }

    async fn advance_cascaded_slots(&mut self, state: &ClusterState, peers: &[PeerStatus]) {
        let database = self.shared.database.clone();
        let mut cascaded = cascaded_members(state, peers);
        // The source may stream without its slot.
        cascaded.extend(self.source_peer(state).and_then(|peer| Some((peer.member, peer.lsn?))));
        let work = database.advance_slots(&cascaded);
        if !cascaded.is_empty()
            && let Err(error) =
                self.interruptible("advancing replication slots", SHORT_OP_TIMEOUT, work).await
        {
            tracing::debug!(
                %error,
                "could not advance the replication slots of cascading standbys"
            );
        }
    }

    /// Puts the findings of a maintenance run into the member's report.
    async fn publish_maintenance(
        &mut self,
        state: &ClusterState,
        process: &ProcessState,
        result: MaintenanceResult,
    ) {
        let MaintenanceResult {
            problems,
            alarms,
            notices,
            settings,
            slots,
            unlogged_tables,
            keeps_unlogged,
            restart: _,
        } = result;
        let text = (!problems.is_empty()).then(|| problems.join("; "));
        self.shared.set_problem("maintenance", text);
        self.shared.set_alarms(MAINTENANCE_ALARMS, alarms);
        for (code, text) in notices {
            self.shared.notice(code, text);
        }
        self.report_settings(settings);
        let is_open = matches!(process, ProcessState::Primary { writes_open: true, .. });
        self.report_upgrade_losses(state, is_open).await;
        self.shared.lock().postmaster.slots = slots;
        self.shared.lock().postmaster.unlogged_tables = unlogged_tables;
        self.shared.lock().postmaster.keeps_unlogged = keeps_unlogged;
    }

    /// Marks the data that a standby copied from another member as trusted once the standby has
    /// flushed and replayed past an LSN that the primary had after the copy finished.
    pub(super) async fn verify_copy_caught_up(
        &mut self,
        duty: &StandbyDuty,
        source: Epoch,
        until: Option<Lsn>,
        status: Option<&ServerStatus>,
    ) -> Result<(), Error> {
        // It has acknowledged nothing that it could lack, and a cutover checks the end of its WAL.
        if duty.external
            && source == duty.epoch
            && matches!(status, Some(ServerStatus::Standby { .. }))
        {
            let data = self.shared.lock().data.clone();
            return self.update_record(|r| r.mark_intact(&data)).await;
        }
        let Some(ServerStatus::Standby { flushed, replay, streaming: Some(timeline), .. }) = status
        else {
            return Ok(());
        };
        match until {
            // An LSN of an older epoch does not apply to this one.
            Some(lsn) if source == duty.epoch => {
                if timeline.epoch() == duty.epoch && *flushed >= lsn && *replay >= lsn {
                    let data = self.shared.lock().data.clone();
                    self.update_record(|r| r.mark_intact(&data)).await?;
                    self.used_sources.clear();
                    let text = format!(
                        "caught up on timeline {} (LSN {lsn}) and counts toward the failover \
                         quorum again",
                        duty.epoch
                    );
                    self.shared.notice(NoticeCode::CopyProven, text);
                }
                Ok(())
            }
            _ => {
                let work = self.shared.database.primary_lsn(duty);
                let (source, lsn) =
                    self.interruptible("querying the primary", SHORT_OP_TIMEOUT, work).await?;
                self.update_record(|r| r.data = DataMark::Copied { source, until: Some(lsn) })
                    .await?;
                self.shared.wake.notify_one();
                Ok(())
            }
        }
    }

    /// Reloads PostgreSQL's configuration on the operator's request. Runs once per request in each
    /// agent process; a repetition is harmless.
    pub(super) async fn reload(&self, state: &ClusterState) {
        let Some(operation) = state.reload_operation_id(&self.shared.member.name) else { return };
        let runs = {
            let inner = self.shared.lock();
            let done =
                inner.epoch_memory.reloaded.as_ref().is_some_and(|r| r.operation >= operation);
            let opened = match &inner.process {
                ProcessState::Primary { writes_open, .. } => *writes_open,
                ProcessState::Following { .. } => true,
                _ => false,
            };
            !done && opened
        };
        if !runs {
            return;
        }
        let work = async {
            let problem = self.shared.database.reload(&state.spec).await?;
            let tags = self.shared.reload_tags().await.err();
            Ok(problem.into_iter().chain(tags).reduce(|a, b| format!("{a}; {b}")))
        };
        let problem =
            match self.interruptible("reloading the configuration", SHORT_OP_TIMEOUT, work).await {
                Ok(problem) => problem.unwrap_or_default(),
                // The server is not ready. The next step retries.
                Err(Error::NotReady(_)) => return,
                Err(error) => error.to_string(),
            };
        self.shared.update(|inner| {
            inner.epoch_memory.reloaded = Some(ReloadResult { operation, problem })
        });
    }
}

/// Returns the members that stream from another standby, with their reported LSNs.
fn cascaded_members(state: &ClusterState, others: &[PeerStatus]) -> Vec<(MemberName, Lsn)> {
    let entry = |other: &PeerStatus| {
        let member = state.members.get(&other.member)?;
        let is_cascaded = member.tags.replicatefrom.is_some();
        Some((other.member.clone(), other.lsn.filter(|_| is_cascaded)?))
    };
    others.iter().filter_map(entry).collect()
}
