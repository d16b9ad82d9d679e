//! Replaces a member's data with `pg_rewind` or `pg_basebackup`.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::alarm::{Alarm, AlarmCode, NoticeCode, bounded};
use quorate_domain::desired::{Desired, FollowDuty, Upstream, desired_on};
use quorate_domain::level::Level;
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::observation::{AbandonedCopy, Condition, Data};
use quorate_domain::record::{DataMark, MemberRecord};
use quorate_domain::state::ClusterSpec;
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Runtime};
use quorate_host::watch;
use quorate_types::{Epoch, MemberName, NodeName};
use tracing::{info, warn};

use super::copy_failures::CopyFailures;
use super::sight::Before;
use super::{QUICK, SLOW, Worker};
use crate::driver::{Database, Error, Rewound};
use crate::life::Symptoms;
use crate::poll::Snapshot;

/// Timeout of the check of a standby before it is used as a base backup source.
const QUESTION: Duration = Duration::from_secs(4);
/// Time during which a standby is not used for a second base backup.
const SPENT: Duration = Duration::from_secs(600);

/// How long a reinitialization waits for an unavailable standby after all other sources have failed.
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(15);

/// Source of the next base backup.
enum CopySource {
    Primary,
    Standby(Upstream),
    /// Every available source keeps failing. `is_final` once no other one is worth waiting for.
    None {
        is_final: bool,
    },
}

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Completes when the desired state no longer includes `duty`.
    pub(super) async fn overtaken(
        mut news: watch::Receiver<Arc<Snapshot>>,
        (member, node): (crate::Member, NodeName),
        duty: FollowDuty,
    ) {
        loop {
            let snapshot = news.borrow_and_update().clone();
            let state = snapshot.clusters.get(&member.cluster);
            let wanted = state.map(|s| desired_on(s, &member.name, &node));
            let same = matches!(
                &wanted,
                Some(Desired::Follow(now)) if now.epoch == duty.epoch && now.address == duty.address
            );
            if (wanted.is_some() && !same) || news.changed().await.is_err() {
                return;
            }
        }
    }

    pub(super) async fn unless_overtaken<V: Send>(
        &self,
        duty: &FollowDuty,
        work: impl Future<Output = Result<V, Error>> + Send,
    ) -> Result<V, Error> {
        let own = (self.shared.member.clone(), self.shared.options.node.clone());
        let overtaken = Self::overtaken(self.news.clone(), own, duty.clone());
        runtime::first_of(vec![
            Box::pin(work),
            Box::pin(async {
                overtaken.await;
                Err(Error::NotReady("the primary has changed".to_owned()))
            }),
        ])
        .await
    }

    pub(super) async fn rewind(
        &mut self,
        duty: &FollowDuty,
        spec: &ClusterSpec,
    ) -> Result<(), Error> {
        self.disk_space_for_rewind()?;
        let database = self.shared.database.clone();
        // Detect an unsuitable source before anything is modified.
        let work = self.unless_overtaken(duty, database.may_rewind(duty));
        if let Err(error) = self.bounded("asking the primary", SLOW, work).await {
            return Err(self.patient(error));
        }
        self.shared.update(|inner| inner.busy = Some(Condition::Rewinding));
        self.stop_server().await?;
        // Preparation can take long, but the data stays valid whatever its outcome.
        match self.unless_overtaken(duty, database.prepare_rewind(duty)).await {
            Ok(None) => {}
            Ok(Some(why)) => return self.copy_instead(&why),
            Err(error) => {
                // The canceled work may still be running.
                self.shared.lock().data = Data::Unknown;
                return Err(self.patient(error));
            }
        }
        let before = Before::of(&self.shared.lock().record);
        self.begin_replacing(duty).await?;
        match self.unless_overtaken(duty, database.rewind(duty, spec)).await {
            Ok(Rewound::Done) => {
                self.shared.set_alarms(&[AlarmCode::NoRoomForCopy], Vec::new());
                let source = duty.epoch;
                self.record(|r| r.data = DataMark::Copied { source, until: None }).await?;
                self.shared.problem("data", None);
                let text = format!("it was rewound to epoch {source} of {}", duty.primary);
                self.shared.notice(NoticeCode::Rewound, text);
                Ok(())
            }
            Ok(Rewound::Untouched { why }) => {
                self.record(|r| before.restore(r)).await?;
                Err(self.patient(Error::NotReady(why)))
            }
            Ok(Rewound::Impossible { why }) => self.copy_instead(&why),
            Err(error @ Error::NotReady(_)) => {
                // The primary changed. If the rewind wrote anything, a marker next to the directory
                // says so. Otherwise the data is unchanged and is evaluated again. The directory is
                // inspected until that is known.
                self.before_rewind = Some(before);
                self.shared.lock().data = Data::Unknown;
                Err(error)
            }
            Err(error) => {
                // The rewind neither completed nor was refused, so the state of the data is
                // unknown.
                let mut inner = self.shared.lock();
                (inner.symptoms.rewind_failed, inner.data) = (true, Data::Unknown);
                Err(error)
            }
        }
    }

    fn copy_instead(&self, why: &str) -> Result<(), Error> {
        warn!(member = %self.shared.member.name, %why, "rewind is impossible: copying instead");
        self.shared.lock().symptoms.rewind_failed = true;
        Ok(())
    }

    /// Marks the data directory as invalid until the replacement completes.
    async fn begin_replacing(&mut self, duty: &FollowDuty) -> Result<(), Error> {
        self.record(|r| {
            if !without(Mutant::ReplacingNotMarked) {
                (r.data, r.held, r.reached) = (DataMark::Replacing, Epoch(0), None);
            }
            r.promised = r.promised.max(duty.epoch);
            r.offered = false;
        })
        .await?;
        self.shared.lock().symptoms = Symptoms::default();
        Ok(())
    }

    /// Returns a standby that can serve a base backup and has not been used for one recently.
    async fn copy_source(&mut self, duty: &FollowDuty, spec: &ClusterSpec) -> Option<Upstream> {
        let now = self.shared.clock.now();
        self.spent_sources.retain(|_, at| now.since(*at) < SPENT);
        for source in &duty.sources {
            if self.spent_sources.contains_key(&source.member) {
                continue;
            }
            let work = self.shared.database.check_standby(duty, source, spec);
            match self.interruptible("asking a standby", QUESTION, work).await {
                Ok(()) => return Some(source.clone()),
                Err(error) => {
                    info!(source = %source.member, %error, "it is not copied from this standby");
                }
            }
        }
        None
    }

    /// Returns the `hactl reinit` operation that is the only reason for this copy: without it, the
    /// member could stream with its existing data.
    fn optional_copy(&self, duty: &FollowDuty) -> Option<u64> {
        // An older leader would report an abandoned operation as completed.
        let is_understood = self.news.borrow().level >= Level::THIRD;
        let inner = self.shared.lock();
        let symptoms = &inner.symptoms;
        let is_usable = inner.record.data == DataMark::Intact
            && matches!(inner.data, Data::Present { .. })
            && !(symptoms.rewind_failed || symptoms.source_lacks_wal || symptoms.unstartable);
        duty.copy_anew.filter(|id| is_understood && is_usable && inner.record.copied_for < *id)
    }

    /// Prefers a standby tagged `clonefrom`, then the primary, then any other standby.
    async fn choose_source(
        &mut self,
        duty: &FollowDuty,
        spec: &ClusterSpec,
        is_optional: bool,
    ) -> CopySource {
        if let Some(standby) = self.copy_source(duty, spec).await {
            self.spent_sources.insert(standby.member.clone(), self.shared.clock.now());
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
        let state = self.news.borrow().clusters.get(&self.shared.member.cluster).cloned();
        let fallbacks: Vec<Upstream> = duty
            .others
            .iter()
            .filter(|name| {
                **name != duty.primary
                    && !is_avoided(name)
                    && !self.spent_sources.contains_key(*name)
            })
            .filter_map(|name| {
                let address = state.as_ref()?.members.get(name)?.address.clone();
                Some(Upstream { member: name.clone(), address })
            })
            .collect();
        let is_final = fallbacks.is_empty() || failures.since_last(now) >= FALLBACK_TIMEOUT;
        for standby in fallbacks {
            let work = self.shared.database.check_standby(duty, &standby, spec);
            if self.interruptible("asking a standby", QUESTION, work).await.is_ok() {
                return CopySource::Standby(standby);
            }
        }
        CopySource::None { is_final }
    }

    /// Fails a `hactl reinit`, so that the member streams again with its old data.
    async fn abandon_copy(&mut self, operation: u64, error: &str) -> Result<(), Error> {
        warn!(member = %self.shared.member.name, %error, "reinitialization abandoned; keeping the old data");
        // Set first: a report with only the new `copied_for` would mean success.
        self.shared.lock().past.abandoned_copy =
            Some(AbandonedCopy { operation, error: bounded(error) });
        // The leader counts on this data again only once the request is durably void.
        self.record(|r| r.copied_for = r.copied_for.max(operation)).await?;
        self.shared.news.notify_one();
        Ok(())
    }

    fn note_copy_failure(&mut self, source: &MemberName, error: &str, took: Duration) {
        warn!(member = %self.shared.member.name, %source, %error, "pg_basebackup attempt failed");
        self.copy_failures.record(source, error, took, self.shared.clock.now());
        if let Some(summary) = self.copy_failures.summary() {
            self.shared.raise(Alarm::new(AlarmCode::CopyFailing, summary));
        }
    }

    pub(super) async fn clone_from(
        &mut self,
        duty: &FollowDuty,
        spec: &ClusterSpec,
    ) -> Result<(), Error> {
        let database = self.shared.database.clone();
        // Also needed when copying a standby: only the primary knows what the copy lacks and when
        // it can count in a quorum.
        let work = database.primary_position(duty);
        if let Err(error) = self.interruptible("asking the primary", QUICK, work).await {
            return Err(self.patient(error));
        }
        self.disk_space_for_copy(duty).await.map_err(|error| self.patient(error))?;
        self.copy_failures.enter(duty.epoch, duty.copy_anew);
        let optional = self.optional_copy(duty);
        let source = self.choose_source(duty, spec, optional.is_some()).await;
        if self.is_overtaken() {
            // Nothing has been modified yet.
            return Err(Error::NotReady("the copy is not asked for any more".to_owned()));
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
        let duty = &FollowDuty { sources: standby.into_iter().collect(), ..duty.clone() };
        let from = source.clone();
        let cloning = move |done_bytes, total_bytes| Condition::Cloning {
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
        info!(member = %self.shared.member.name, source = %from, "a copy is begun");
        let shared = self.shared.clone();
        let progress = Arc::new(move |done, total| {
            shared.update(|inner| inner.busy = Some(cloning(done, total)));
        });
        // The driver sees the request only if the old data is to stay usable.
        let job = FollowDuty { copy_anew: optional, ..duty.clone() };
        let copying = self.unless_overtaken(duty, D::clone_from(&database, &job, spec, progress));
        // A copy can take hours, and starts over after a stop anyway.
        let copied = self.unless_ended(copying).await;
        let copied = copied.unwrap_or_else(|| Err(Error::NotReady("the agent stops".to_owned())));
        if let Err(Error::CopyFailed(error)) = &copied {
            self.note_copy_failure(&from, error, self.shared.clock.now().since(started));
            if optional.is_some() {
                // The old data is untouched, and the member returns to it if no source works.
                self.record(|r| *r = MemberRecord { promised: r.promised, ..before }).await?;
            }
        }
        let record = self.shared.lock().record.clone();
        let sight = self.see(&record).await;
        self.take_sight(sight);
        let system_id = copied?;
        if from != duty.primary {
            self.spent_sources.insert(from.clone(), self.shared.clock.now());
        }
        self.copy_failures = CopyFailures::default();
        self.shared.set_alarms(&[AlarmCode::CopyFailing], Vec::new());
        let place = database.place().await.ok().map(|(place, _)| place);
        // Whatever triggered this copy, it satisfies a `hactl reinit` that was requested before or
        // during it.
        let asked = {
            let member = &self.shared.member;
            let state = self.news.borrow().clusters.get(&member.cluster).cloned();
            state.and_then(|s| s.reinitialisation_of(&member.name)).max(duty.copy_anew)
        };
        self.record(|r| {
            r.data = match without(Mutant::CopyCountsAtOnce) {
                true => DataMark::Intact,
                false => DataMark::Copied { source: duty.epoch, until: None },
            };
            r.system_id = Some(system_id);
            r.place = place.or(r.place.take());
            r.copied_for = asked.map_or(r.copied_for, |id| id.max(r.copied_for));
        })
        .await?;
        self.shared.problem("data", None);
        let text = format!("it was copied from {from}, in epoch {}", duty.epoch);
        self.shared.notice(NoticeCode::Copied, text);
        Ok(())
    }

    /// Turns a not-ready error from another server into a failure, so that it is retried with
    /// backoff. A superseded action is not a failure.
    fn patient(&self, error: Error) -> Error {
        match error {
            Error::NotReady(why) if !self.is_overtaken() => Error::Failed(why),
            other => other,
        }
    }
}
