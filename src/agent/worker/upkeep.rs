//! Periodic maintenance while no action is due: replication slots, reloads, and verifying that a
//! copy has caught up.

use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::alarm::{AlarmCode, NoticeCode};
use quorate_domain::desired::{Desired, FollowDuty, desired_on};
use quorate_domain::observation::Reloaded;
use quorate_domain::reconcile::Process;
use quorate_domain::record::DataMark;
use quorate_domain::state::ClusterState;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::space::Level;
use quorate_types::{Epoch, Lsn, MemberName};

use super::{Pause, QUICK, TICK, UPKEEP_EVERY, Worker};
use crate::driver::{Database, Error, Other, Seen, UPKEEP_ALARMS, Upkeep, UpkeepDuty};
use crate::poll::Snapshot;

/// Alarms that apply only to a primary.
const PRIMARY_ALARMS: &[AlarmCode] = &[
    AlarmCode::Wraparound,
    AlarmCode::WeakenedCommits,
    AlarmCode::LogicalSlots,
    AlarmCode::Impostor,
    AlarmCode::SlotHoldsWal,
    AlarmCode::ArchiveFailing,
    AlarmCode::ObjectsMissing,
];

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Runs the maintenance that is due while there is no other action.
    pub(super) async fn upkeep(&mut self, state: &ClusterState, snapshot: &Snapshot) -> Pause {
        self.reload(state).await;
        let wanted = desired_on(state, &self.shared.member.name, &self.shared.options.node);
        let (process, mark, seen) = {
            let inner = self.shared.lock();
            (inner.process.clone(), inner.record.data, inner.life.seen.clone())
        };
        if let (Desired::Follow(duty), Process::Following { .. }) = (&wanted, &process) {
            if let Some(pause) = self.restart_if_due(state).await {
                return pause;
            }
            if let DataMark::Copied { source, until } = mark
                && let Err(error) = self.prove_copy(duty, source, until, seen.as_ref()).await
            {
                tracing::debug!(%error, "the copy is not proven yet");
            }
            self.keep_stream(duty, state).await;
        }
        let (primary, others) = match (&wanted, &process) {
            (Desired::Primary(duty), Process::Primary { promoted: true, .. }) => {
                (true, duty.others.clone())
            }
            (Desired::Follow(duty), Process::Following { .. }) => (false, duty.others.clone()),
            _ => {
                // Alarms of a former primary do not apply to its current role.
                self.shared.set_alarms(PRIMARY_ALARMS, Vec::new());
                self.let_rest(state).await;
                return Pause::For(TICK);
            }
        };
        // The server runs normally, so it no longer needs space for a copy.
        self.shared.set_alarms(&[AlarmCode::NoRoomForCopy], Vec::new());
        self.keep_archive(state, snapshot, primary).await;
        let now = self.shared.clock.now();
        // The next failover step is milliseconds away. It would interrupt maintenance and need a
        // new connection.
        if state.active_primary().is_none() && now.since(self.tenure_at) < TICK {
            return Pause::For(TICK);
        }
        let presence = snapshot.presence.get(&self.shared.member.cluster);
        let impersonated = presence.into_iter().flatten().filter(|(_, known)| known.impersonated);
        self.shared.database.set_impersonated(impersonated.map(|(m, _)| m.clone()).collect());
        let other = |member: &MemberName| {
            let known = presence.and_then(|p| p.get(member));
            Other {
                member: member.clone(),
                position: known.and_then(|p| p.position),
                heard: known.is_some_and(|p| p.heard),
                silent: known.map_or(Duration::ZERO, |p| Duration::from_millis(p.silent_ms)),
                preloaded: known.map(|p| p.preloaded.clone()).unwrap_or_default(),
            }
        };
        let others: Vec<Other> = others.iter().map(other).collect();
        // A returning member gets its slot without waiting for the next interval.
        let heard = |o: &Other| (o.member.clone(), o.heard && o.silent < UPKEEP_EVERY);
        let revision = state.spec_revision;
        let kept_as = (primary, revision, others.iter().map(heard).collect());
        if now < self.running.upkeep_at && self.running.kept_as.as_ref() == Some(&kept_as) {
            return Pause::For(TICK);
        }
        let addresses = state.members.values().map(|member| member.address.clone());
        self.shared.database.learn_addresses(&addresses.collect::<Vec<_>>());
        let slotless = state.removed.keys().chain([&self.shared.member.name]);
        let obsolete_slots = slotless.map(MemberName::slot_name).collect();
        let upkeep_duty = UpkeepDuty {
            obsolete_slots,
            others,
            sync: state.current_sync().filter(|_| primary).cloned(),
            spec: state.spec.clone(),
            revision,
            active: primary && state.active_primary() == Some(&self.shared.member.name),
            out_of_space: self.shared.lock().disks.level() == Level::Critical,
        };
        let database = self.shared.database.clone();
        if primary {
            let cascaded = cascaded(state, &upkeep_duty.others);
            let work = database.advance_slots(&cascaded);
            if !cascaded.is_empty()
                && let Err(error) = self.interruptible("moving slots forward", QUICK, work).await
            {
                tracing::debug!(%error, "slots of cascaded members were not moved");
            }
        }
        match self
            .interruptible("looking after slots", QUICK, database.maintain(&upkeep_duty))
            .await
        {
            Ok(Upkeep { problems, alarms, notices, settings, slots, unlogged_tables, restart }) => {
                self.running.upkeep_at = now.plus(UPKEEP_EVERY);
                self.running.kept_as = Some(kept_as);
                let text = (!problems.is_empty()).then(|| problems.join("; "));
                self.shared.problem("maintenance", text);
                self.shared.set_alarms(UPKEEP_ALARMS, alarms);
                for (code, text) in notices {
                    self.shared.notice(code, text);
                }
                self.note_settings(settings);
                self.shared.lock().life.slots = slots;
                self.shared.lock().life.unlogged_tables = unlogged_tables;
                if let Some(why) = restart.filter(|_| !primary && now >= self.restart_at) {
                    return self.restart_standby(why).await;
                }
            }
            Err(Error::NotReady(_)) if self.is_overtaken() => return Pause::None,
            Err(Error::NotReady(_)) => self.running.upkeep_at = now.plus(TICK),
            Err(error) => {
                self.running.upkeep_at = now.plus(UPKEEP_EVERY);
                self.shared.problem("maintenance", Some(error.to_string()));
            }
        }
        Pause::For(TICK)
    }

    /// Marks a copy as trusted once it has flushed and replayed past an LSN that the primary had
    /// after the copy finished.
    pub(super) async fn prove_copy(
        &mut self,
        duty: &FollowDuty,
        source: Epoch,
        until: Option<Lsn>,
        seen: Option<&Seen>,
    ) -> Result<(), Error> {
        let Some(Seen::Standby { flushed, replay, streaming: Some(timeline), .. }) = seen else {
            return Ok(());
        };
        match until {
            // An LSN of an older epoch does not apply to this one.
            Some(lsn) if source == duty.epoch => {
                if timeline.epoch() == duty.epoch && *flushed >= lsn && *replay >= lsn {
                    let data = self.shared.lock().data.clone();
                    self.record(|r| r.trust(&data)).await?;
                    self.spent_sources.clear();
                    let text = format!("it has all of {} up to {lsn}: it counts again", duty.epoch);
                    self.shared.notice(NoticeCode::CopyProven, text);
                }
                Ok(())
            }
            _ => {
                let work = self.shared.database.primary_position(duty);
                let (source, lsn) = self.interruptible("asking the primary", QUICK, work).await?;
                self.record(|r| r.data = DataMark::Copied { source, until: Some(lsn) }).await?;
                self.shared.wake.notify_one();
                Ok(())
            }
        }
    }

    /// Reloads PostgreSQL's configuration on the operator's request. Runs once per request in each
    /// agent process; a repetition is harmless.
    pub(super) async fn reload(&self, state: &ClusterState) {
        let Some(operation) = state.reload_of(&self.shared.member.name) else { return };
        let runs = {
            let inner = self.shared.lock();
            let done = inner.past.reloaded.as_ref().is_some_and(|r| r.operation >= operation);
            let opened = match &inner.process {
                Process::Primary { writes_open, .. } => *writes_open,
                Process::Following { .. } => true,
                _ => false,
            };
            !done && opened
        };
        if !runs {
            return;
        }
        let work = self.shared.database.reload(&state.spec);
        let problem = match self.interruptible("reading the configuration again", QUICK, work).await
        {
            Ok(problem) => problem.unwrap_or_default(),
            // The server is not ready. The next step retries.
            Err(Error::NotReady(_)) => return,
            Err(error) => error.to_string(),
        };
        self.shared.update(|inner| inner.past.reloaded = Some(Reloaded { operation, problem }));
    }
}

/// Returns the members that stream from another standby, with their reported LSNs.
fn cascaded(state: &ClusterState, others: &[Other]) -> Vec<(MemberName, Lsn)> {
    let of = |other: &Other| {
        let member = state.members.get(&other.member)?;
        let behind = member.tags.replicatefrom.is_some();
        Some((other.member.clone(), other.position.filter(|_| behind)?))
    };
    others.iter().filter_map(of).collect()
}
