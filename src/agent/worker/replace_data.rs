//! Replaces a member's data with `pg_rewind` or `pg_basebackup`.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::member::desired::{DesiredState, StandbyDuty, Upstream, desired_on};
use quorate_domain::member::member_record::{DataMark, MemberRecord};
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::alarm::{Alarm, AlarmCode, NoticeCode, bounded};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::observation::{AbandonedCopy, DataDirState, MemberCondition};
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Runtime};
use quorate_host::watch;
use quorate_types::{Epoch, MemberName, NodeName};
use tracing::{info, warn};

use super::copy_failures::CopyFailures;
use super::data_check::PreRewindState;
use super::{LONG_OP_TIMEOUT, SHORT_OP_TIMEOUT, Worker};
use crate::driver::{Database, Error, RewindOutcome};
use crate::scoped_state::DataFindings;
use crate::state_poll::AgentSnapshot;

/// Timeout of the check of a standby before it is used as a base backup source.
const SOURCE_CHECK_TIMEOUT: Duration = Duration::from_secs(4);
/// Time during which a standby is not used for a second base backup.
const SOURCE_REUSE_DELAY: Duration = Duration::from_secs(600);

/// How long a reinitialization waits for an unavailable standby after all other sources have
/// failed.
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(15);

/// Source of the next base backup.
enum CopySource {
    Primary,
    Standby(Upstream),
    /// Every available base backup source keeps failing. `is_final` is set once no other source is
    /// worth waiting for.
    None {
        is_final: bool,
    },
}

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Completes when the member's desired state is no longer the standby assignment `duty`.
    pub(super) async fn await_duty_change(
        mut snapshots: watch::Receiver<Arc<AgentSnapshot>>,
        (member, node): (crate::ManagedMember, NodeName),
        duty: StandbyDuty,
    ) {
        loop {
            let snapshot = snapshots.borrow_and_update().clone();
            let state = snapshot.clusters.get(&member.cluster);
            let desired = state.map(|s| desired_on(s, &member.name, &node));
            let same = matches!(
                &desired,
                Some(DesiredState::Follow(now)) if now.epoch == duty.epoch && now.address == duty.address
            );
            if (desired.is_some() && !same) || snapshots.changed().await.is_err() {
                return;
            }
        }
    }

    pub(super) async fn unless_duty_changes<V: Send>(
        &self,
        duty: &StandbyDuty,
        work: impl Future<Output = Result<V, Error>> + Send,
    ) -> Result<V, Error> {
        let identity = (self.shared.member.clone(), self.shared.options.node.clone());
        let duty_changed = Self::await_duty_change(self.snapshots.clone(), identity, duty.clone());
        runtime::first_of(vec![
            Box::pin(work),
            Box::pin(async {
                duty_changed.await;
                Err(Error::NotReady("the primary has changed".to_owned()))
            }),
        ])
        .await
    }

    pub(super) async fn rewind(
        &mut self,
        duty: &StandbyDuty,
        spec: &ClusterSpec,
    ) -> Result<(), Error> {
        self.check_space_for_rewind()?;
        let database = self.shared.database.clone();
        // Detect an unsuitable source before anything is modified.
        let work = self.unless_duty_changes(duty, database.may_rewind(duty));
        if let Err(error) = self.with_timeout("querying the primary", LONG_OP_TIMEOUT, work).await {
            return Err(self.with_backoff(error));
        }
        self.shared.update(|inner| inner.busy = Some(MemberCondition::Rewinding));
        self.stop_server().await?;
        // Preparation can take long, but the data stays valid whatever its outcome.
        match self.unless_duty_changes(duty, database.prepare_rewind(duty)).await {
            Ok(None) => {}
            Ok(Some(reason)) => return self.fall_back_to_copy(&reason),
            Err(error) => {
                // The canceled work may still be running.
                self.shared.lock().data = DataDirState::Unknown;
                return Err(self.with_backoff(error));
            }
        }
        let before = PreRewindState::from_record(&self.shared.lock().record);
        self.begin_replacing(duty).await?;
        match self.unless_duty_changes(duty, database.rewind(duty, spec)).await {
            Ok(RewindOutcome::Done) => {
                self.shared.set_alarms(&[AlarmCode::NoRoomForCopy], Vec::new());
                let source = duty.epoch;
                self.update_record(|r| r.data = DataMark::Copied { source, until: None }).await?;
                self.shared.set_problem("data", None);
                let text = format!(
                    "rewound with pg_rewind to follow {} on timeline {source}",
                    duty.primary
                );
                self.shared.notice(NoticeCode::Rewound, text);
                Ok(())
            }
            Ok(RewindOutcome::Untouched { reason }) => {
                self.update_record(|r| before.restore(r)).await?;
                Err(self.with_backoff(Error::NotReady(reason)))
            }
            Ok(RewindOutcome::Impossible { reason }) => self.fall_back_to_copy(&reason),
            Err(error @ Error::NotReady(_)) => {
                // The primary changed. If the rewind wrote anything, a marker next to the directory
                // says so. Otherwise the data is unchanged and is evaluated again. The directory is
                // inspected until that is known.
                self.before_rewind = Some(before);
                self.shared.lock().data = DataDirState::Unknown;
                Err(error)
            }
            Err(error) => {
                // The rewind neither completed nor was refused, so the state of the data is
                // unknown.
                let mut inner = self.shared.lock();
                (inner.findings.rewind_failed, inner.data) = (true, DataDirState::Unknown);
                Err(error)
            }
        }
    }

    fn fall_back_to_copy(&self, reason: &str) -> Result<(), Error> {
        warn!(
            member = %self.shared.member.name, why = %reason,
            "cannot rewind; re-cloning instead"
        );
        self.shared.lock().findings.rewind_failed = true;
        Ok(())
    }

    /// Marks the data directory as invalid until `pg_rewind` or `pg_basebackup` has finished
    /// replacing it.
    async fn begin_replacing(&mut self, duty: &StandbyDuty) -> Result<(), Error> {
        self.update_record(|r| {
            if !without(Mutant::ReplacingNotMarked) {
                (r.data, r.held, r.reached) = (DataMark::Replacing, Epoch(0), None);
            }
            r.promised = r.promised.max(duty.epoch);
            r.offered = false;
        })
        .await?;
        self.shared.lock().findings = DataFindings::default();
        Ok(())
    }

    /// Returns a standby that can serve a base backup and has not been used for one recently.
    async fn preferred_standby(
        &mut self,
        duty: &StandbyDuty,
        spec: &ClusterSpec,
    ) -> Option<Upstream> {
        let now = self.shared.clock.now();
        self.used_sources.retain(|_, at| now.since(*at) < SOURCE_REUSE_DELAY);
        for source in &duty.clone_sources {
            if self.used_sources.contains_key(&source.member) {
                continue;
            }
            let work = self.shared.database.check_standby(duty, source, spec);
            match self.interruptible("querying a standby", SOURCE_CHECK_TIMEOUT, work).await {
                Ok(()) => return Some(source.clone()),
                Err(error) => {
                    info!(source = %source.member, %error, "cannot clone from this standby");
                }
            }
        }
        None
    }

    /// Returns the ID of the `hactl reinit` operation if it is the only reason for this re-clone:
    /// without it, the member could stream with its existing data.
    fn optional_copy(&self, duty: &StandbyDuty) -> Option<u64> {
        // An older leader would report an abandoned operation as completed.
        let is_understood = self.snapshots.borrow().level >= FeatureLevel::THIRD;
        let inner = self.shared.lock();
        let symptoms = &inner.findings;
        let is_usable = inner.record.data == DataMark::Intact
            && matches!(inner.data, DataDirState::Present { .. })
            && !(symptoms.rewind_failed || symptoms.source_lacks_wal || symptoms.unstartable);
        duty.reinitialize.filter(|id| is_understood && is_usable && inner.record.copied_for < *id)
    }

    /// Chooses the source of a base backup: preferably a standby tagged `clonefrom`, then the
    /// primary, then any other standby.
    async fn choose_source(
        &mut self,
        duty: &StandbyDuty,
        spec: &ClusterSpec,
        is_optional: bool,
    ) -> CopySource {
        if let Some(standby) = self.preferred_standby(duty, spec).await {
            self.used_sources.insert(standby.member.clone(), self.shared.clock.now());
            return CopySource::Standby(standby);
        }
        let (now, failures) = (self.shared.clock.now(), &self.copy_failures);
        let is_avoided = |source: &MemberName| match is_optional {
            true => failures.is_persistent(source),
            false => failures.is_backing_off(source, now),
        };
        if !is_avoided(&duty.primary) {
            return CopySource::Primary;
        }
        let state = self.snapshots.borrow().clusters.get(&self.shared.member.cluster).cloned();
        let fallbacks: Vec<Upstream> = duty
            .others
            .iter()
            .filter(|name| {
                **name != duty.primary
                    && !is_avoided(name)
                    && !self.used_sources.contains_key(*name)
            })
            .filter_map(|name| {
                let address = state.as_ref()?.members.get(name)?.address.clone();
                Some(Upstream { member: name.clone(), address })
            })
            .collect();
        let is_final = fallbacks.is_empty() || failures.since_last(now) >= FALLBACK_TIMEOUT;
        for standby in fallbacks {
            let work = self.shared.database.check_standby(duty, &standby, spec);
            if self.interruptible("querying a standby", SOURCE_CHECK_TIMEOUT, work).await.is_ok() {
                return CopySource::Standby(standby);
            }
        }
        CopySource::None { is_final }
    }

    /// Fails a `hactl reinit`, so that the member streams again with its old data.
    pub(super) async fn abandon_copy(&mut self, operation: u64, error: &str) -> Result<(), Error> {
        warn!(
            member = %self.shared.member.name, %error,
            "re-clone aborted; keeping the old data directory"
        );
        let abandoned = AbandonedCopy { operation, error: bounded(error) };
        // The leader counts on this data again only once the request is durably void.
        self.update_record(|r| {
            r.copied_for = r.copied_for.max(operation);
            r.abandoned_copy = Some(abandoned);
        })
        .await?;
        self.shared.wake_reporter.notify_one();
        Ok(())
    }

    fn note_copy_failure(&mut self, source: &MemberName, error: &str, took: Duration) {
        warn!(member = %self.shared.member.name, %source, %error, "pg_basebackup attempt failed");
        self.copy_failures.record(source, error, took, self.shared.clock.now());
        if let Some(summary) = self.copy_failures.summary() {
            self.shared.raise_alarm(Alarm::new(AlarmCode::CopyFailing, summary));
        }
    }

    pub(super) async fn clone_from(
        &mut self,
        duty: &StandbyDuty,
        spec: &ClusterSpec,
    ) -> Result<(), Error> {
        self.shared.expect_initdb_support(spec)?;
        let database = self.shared.database.clone();
        // Also needed when copying a standby: only the primary knows what the copy lacks and when
        // it can count in a quorum.
        let work = database.primary_lsn(duty);
        if let Err(error) = self.interruptible("querying the primary", SHORT_OP_TIMEOUT, work).await
        {
            return Err(self.with_backoff(error));
        }
        self.check_space_for_copy(duty).await.map_err(|error| self.with_backoff(error))?;
        self.copy_failures.enter(duty.epoch, duty.reinitialize);
        let optional = self.optional_copy(duty);
        let source = self.choose_source(duty, spec, optional.is_some()).await;
        if self.is_superseded() {
            // Nothing has been modified yet.
            return Err(Error::NotReady("the re-clone is no longer needed".to_owned()));
        }
        let standby = match source {
            CopySource::Primary => None,
            CopySource::Standby(standby) => Some(standby),
            CopySource::None { is_final } => {
                let error = self.copy_failures.summary().unwrap_or_default();
                return match optional.filter(|_| is_final) {
                    Some(operation) => self.abandon_copy(operation, &error).await,
                    None => Err(Error::Failed(error)),
                };
            }
        };
        let source = standby.as_ref().map_or(&duty.primary, |s| &s.member).clone();
        let duty = &StandbyDuty { clone_sources: standby.into_iter().collect(), ..duty.clone() };
        let from = source.clone();
        let cloning = move |done_bytes, total_bytes| MemberCondition::Cloning {
            source: source.clone(),
            done_bytes,
            total_bytes,
        };
        self.shared.update(|inner| inner.busy = Some(cloning(0, 0)));
        self.stop_server().await?;
        let (before, started) = (self.shared.lock().record.clone(), self.shared.clock.now());
        // Stopping the server can reveal that its data is not usable after all.
        let optional = optional.and(self.optional_copy(duty));
        self.begin_replacing(duty).await?;
        info!(member = %self.shared.member.name, source = %from, "cloning started");
        let shared = self.shared.clone();
        let progress = Arc::new(move |done, total| {
            shared.update(|inner| inner.busy = Some(cloning(done, total)));
        });
        // The driver sees the request only if the old data is to stay usable.
        let job = StandbyDuty { reinitialize: optional, ..duty.clone() };
        let copying =
            self.unless_duty_changes(duty, D::clone_from(&database, &job, spec, progress));
        // A copy can take hours, and resumes after a stop.
        let copied = self.unless_stopped(copying).await;
        let copied =
            copied.unwrap_or_else(|| Err(Error::NotReady("hanode is shutting down".to_owned())));
        if let Err(Error::CopyFailed(error)) = &copied {
            self.note_copy_failure(&from, error, self.shared.clock.now().since(started));
            if optional.is_some() {
                // The old data is untouched, and the member returns to it if no source works.
                self.update_record(|r| *r = MemberRecord { promised: r.promised, ..before })
                    .await?;
            }
        }
        let record = self.shared.lock().record.clone();
        let check = self.check_data(&record).await;
        self.apply_data_check(check);
        let system_id = copied?;
        if from != duty.primary {
            self.used_sources.insert(from.clone(), self.shared.clock.now());
        }
        self.copy_failures = CopyFailures::default();
        self.shared.set_alarms(&[AlarmCode::CopyFailing], Vec::new());
        let volume = database.data_location().await.ok().map(|(volume, _)| volume);
        // Whatever triggered this copy, it satisfies a `hactl reinit` that was requested before or
        // during it.
        let requested = {
            let member = &self.shared.member;
            let state = self.snapshots.borrow().clusters.get(&member.cluster).cloned();
            state.and_then(|s| s.reinit_operation_id(&member.name)).max(duty.reinitialize)
        };
        self.update_record(|r| {
            r.data = match without(Mutant::CopyCountsAtOnce) {
                true => DataMark::Intact,
                false => DataMark::Copied { source: duty.epoch, until: None },
            };
            r.system_id = Some(system_id);
            r.ahead_of_source = None;
            r.place = volume.or(r.place.take());
            r.copied_for = requested.map_or(r.copied_for, |id| id.max(r.copied_for));
        })
        .await?;
        self.shared.set_problem("data", None);
        let text = format!("cloned from {from} on timeline {}", duty.epoch);
        self.shared.notice(NoticeCode::Copied, text);
        Ok(())
    }

    /// Turns a not-ready error from another server into a failure, so that it is retried with
    /// backoff. A superseded action is not a failure.
    fn with_backoff(&self, error: Error) -> Error {
        match error {
            Error::NotReady(reason) if !self.is_superseded() => Error::Failed(reason),
            other => other,
        }
    }
}
