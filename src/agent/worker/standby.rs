//! Actions of a standby: `initdb`, starting, sealing and following.

use quorate_agent_rpc::Transport;
use quorate_domain::member::desired::StandbyDuty;
use quorate_domain::member::member_record::DataMark;
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::plan::UNLOGGED_HOLDER_TIMEOUT;
use quorate_domain::state::ClusterState;
use quorate_domain::state::alarm::NoticeCode;
use quorate_domain::state::observation::{DataDirState, MemberCondition, SealedState};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::{BootTime, Epoch, Lsn};
use tracing::{error, warn};

use super::{
    BACKOFF_MAX, FIRST_EPOCH, LONG_OP_TIMEOUT, SEAL_STALL_TIMEOUT, SEAL_TIMEOUT, SEALED_IDLE_DELAY,
    SHORT_OP_TIMEOUT, SealProgress, StepDelay, UPSTREAM_CHECK_TIMEOUT, Worker,
};
use crate::driver::{Database, Error, RunRole, SealedWalEnd, ServerStatus, StartMode, StartedTree};
use crate::hooks::Hook;
use crate::scoped_state::PostmasterState;

/// Replication options of a standby other than its upstream: the replay delay and the kind of
/// `application_name`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StreamOptions {
    /// Configured WAL replay delay of the standby, in milliseconds.
    delay_ms: u64,
    /// Whether the standby streams under an unguessable (private) `application_name` instead of its
    /// member name.
    private: bool,
}

impl StreamOptions {
    pub(super) fn from_duty(duty: &StandbyDuty) -> Self {
        Self { delay_ms: duty.delay_ms, private: duty.private }
    }
}

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    pub(super) async fn initialize(&mut self, state: &ClusterState) -> StepDelay {
        let marked = self.update_record(|r| r.data = DataMark::Initialising).await;
        self.shared.update(|inner| inner.busy = Some(MemberCondition::Initialising));
        let initialized = match marked {
            Ok(()) => {
                self.with_timeout(
                    "initdb",
                    LONG_OP_TIMEOUT.saturating_mul(5),
                    self.shared.database.initialize(&state.spec),
                )
                .await
            }
            Err(error) => Err(error),
        };
        let recorded = match initialized {
            Ok(system_id) => {
                let has_hook = self.shared.database.hooks().has(Hook::AfterBootstrap);
                let done = self.reset_record(Some(system_id), |r| {
                    r.bootstrap_hook = has_hook;
                    // The first epoch has no primary, and all its WAL is here.
                    r.hold(FIRST_EPOCH);
                    r.ended = FIRST_EPOCH;
                });
                done.await.map(|()| system_id)
            }
            Err(error) => Err(error),
        };
        match recorded {
            Ok(system_id) => {
                self.shared.update(|inner| {
                    inner.data = DataDirState::Present { system_id };
                    inner.busy = None;
                });
                StepDelay::None
            }
            Err(error) => {
                error!(member = %self.shared.member.name, %error, "initdb failed");
                self.clean_up_failed_initdb().await;
                let reason = error.to_string();
                self.shared.update(|inner| {
                    inner.busy = Some(MemberCondition::BootstrapFailed { why: reason })
                });
                StepDelay::Backoff(BACKOFF_MAX)
            }
        }
    }

    /// Clears the member record's mark that `initdb` is in progress if a failed `initdb` left the
    /// directory empty, so that data appearing later is not mistaken for its output.
    async fn clean_up_failed_initdb(&self) {
        let inspected = self.shared.database.inspect();
        let left =
            self.with_timeout("inspecting the data directory", SHORT_OP_TIMEOUT, inspected).await;
        if matches!(left, Ok(DataDirState::Empty))
            && let Err(error) = self.update_record(|r| r.data = DataMark::Intact).await
        {
            warn!(%error, "could not update the member record after the failed initdb");
        }
    }

    pub(super) async fn start(
        &mut self,
        mode: StartMode,
        promise: Epoch,
        state: &ClusterState,
    ) -> Result<(), Error> {
        if let StartMode::Sealed { .. } = &mode
            && let Some(epoch) = self.externally_promoted_epoch().await?
        {
            let reason = format!("PostgreSQL was promoted manually to timeline {epoch}");
            self.shared.notice(NoticeCode::PromotedByHand, reason.clone());
            return self.distrust_data(&reason).await;
        }
        if let StartMode::Following(duty) = &mode
            && !self.is_upstream_usable(duty, state).await
        {
            return Ok(());
        }
        self.update_record(|r| r.promised = r.promised.max(promise)).await?;
        self.shared.update(|inner| inner.forget_upgrade_readiness());
        // The start saves each unlogged file, and the leader waits less long for a member that has failed.
        let timeout = match self.shared.lock().epoch_memory.unlogged_epoch == Some(state.epoch) {
            true => UNLOGGED_HOLDER_TIMEOUT,
            false => LONG_OP_TIMEOUT,
        };
        let started = self
            .with_timeout(
                "starting PostgreSQL",
                timeout,
                self.shared.database.start(&mode, &state.spec),
            )
            .await;
        let tree = match started {
            Ok(started) => started,
            Err(error) => {
                // Remove any remains of this attempt before the next one.
                self.mark_stopping(false);
                return Err(error);
            }
        };
        let (process, role) = match mode {
            StartMode::Sealed { promise } => {
                (ProcessState::Sealed { promise, position: None }, RunRole::Sealed { promise })
            }
            StartMode::Following(duty) => {
                let (epoch, address) = (duty.epoch, duty.streams_from().1.to_owned());
                self.running.stream = Some(StreamOptions::from_duty(&duty));
                let process = ProcessState::Following { epoch, address: address.clone() };
                (process, RunRole::Following { epoch, address })
            }
        };
        self.record_started(tree, process, role).await
    }

    pub(super) async fn record_started(
        &mut self,
        StartedTree { guard, fencing }: StartedTree,
        process: ProcessState,
        role: RunRole,
    ) -> Result<(), Error> {
        // Persist the guard ID before reporting it, so that no epoch is granted to a guard whose
        // exit could not be proven.
        let running = Some(guard.clone());
        if let Err(error) = self.update_record(|r| r.running = running).await {
            self.mark_stopping(false);
            return Err(error);
        }
        self.shared.update(|inner| {
            inner.postmaster =
                PostmasterState { guard: Some(guard), fencing, ..PostmasterState::default() };
            inner.process = process;
            // Clears the status of an earlier initialization attempt. The data exists now.
            inner.busy = None;
        });
        self.persist_run_state(role).await
    }

    pub(super) async fn seal(&mut self, promise: Epoch, state: &ClusterState) -> Result<(), Error> {
        self.update_record(|r| r.promised = r.promised.max(promise)).await?;
        // From here on the standby is no longer following, even if the seal fails.
        self.running.stream = None;
        let changed = {
            let mut inner = self.shared.lock();
            let sealed = ProcessState::Sealed { promise, position: None };
            let changed = inner.process != sealed;
            inner.process = sealed;
            changed
        };
        if changed {
            self.persist_run_state(RunRole::Sealed { promise }).await?;
        }
        let now = self.shared.clock.now();
        let replay = match &self.shared.lock().postmaster.status {
            Some(ServerStatus::Standby { replay, .. }) => *replay,
            _ => Lsn(0),
        };
        // A standby that is still replaying is not stuck.
        let since = match self.running.sealing {
            Some(s) if s.promise == promise && s.replay >= replay => s.since,
            _ => now,
        };
        self.running.sealing = Some(SealProgress { promise, since, replay });
        self.seal_early(promise, state).await;
        let work = self.shared.database.seal(promise, &state.spec);
        let position = match self
            .interruptible("stopping streaming for the failover", SEAL_TIMEOUT, work)
            .await
        {
            Ok(position) => position,
            Err(Error::NotReady(reason)) => {
                // The server is starting or busy. Restart the stall timer.
                self.running.sealing = None;
                return Err(Error::NotReady(reason));
            }
            Err(error @ Error::WrongTimeline(_)) => {
                warn!(member = %self.shared.member.name, %error, "stopping the standby");
                return self.stop_server().await;
            }
            Err(error) => {
                self.note_flushed_before_restart();
                if self.shared.clock.now().since(since) >= SEAL_STALL_TIMEOUT {
                    // The server may be hung. After a restart it is sealed from the beginning.
                    warn!(
                        member = %self.shared.member.name, %error,
                        "the standby did not stop streaming and replay for the failover; killing \
                         it"
                    );
                    let inner = &mut *self.shared.lock();
                    // If the end of a copy's WAL cannot be determined, a new copy is just as good.
                    let copied = matches!(inner.record.data, DataMark::Copied { .. });
                    inner.findings.unstartable |= copied;
                    inner.begin_exit(false, self.shared.clock.now());
                }
                return Err(error);
            }
        };
        self.running.sealing = None;
        self.running.is_sealed_without_tail = !position.has_tail;
        self.running.idle_at = Some(self.shared.clock.now().plus(SEALED_IDLE_DELAY));
        {
            let inner = &mut *self.shared.lock();
            inner.postmaster.early_seal = None;
            inner.postmaster.wal_time = position.wal_time;
            (inner.postmaster.was_ready, inner.findings.consistent) = (true, true);
            (inner.findings.start_failures, inner.findings.unstartable) = (0, false);
        }
        // The member may be a failover candidate now, so refresh its disk usage.
        self.shared.wake_disk_scanner.notify_one();
        // A standby follows a failover of the source before the control plane has recorded it.
        if position.wal_epoch > self.shared.lock().record.promised
            && state.followed_source().is_none()
        {
            return self
                .distrust_data(
                    "this standby has WAL from a newer timeline than the control plane assigned to \
                 it",
                )
                .await;
        }
        self.check_durable_lsn(&position).await?;
        let Some(sealed) = self.sealed_state(position) else {
            return Err(Error::NotReady("PostgreSQL has exited".to_owned()));
        };
        self.shared.update(|inner| {
            inner.process = ProcessState::Sealed { promise, position: Some(sealed) }
        });
        Ok(())
    }

    /// Reports the end of the flushed WAL if a failover would otherwise wait for its replay.
    async fn seal_early(&self, promise: Epoch, state: &ClusterState) {
        if state.open_tenure().is_some() || self.shared.lock().early_seal().is_some() {
            return;
        }
        let work = self.shared.database.seal_early(promise, &state.spec);
        match self.interruptible("stopping streaming for the failover", SEAL_TIMEOUT, work).await {
            Ok(Some(end)) if self.missed_flush(end.wal_epoch, end.lsn).is_none() => {
                let sealed = self.sealed_state(end).map(|s| SealedState { replaying: true, ..s });
                self.shared.update(|inner| inner.postmaster.early_seal = sealed);
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "could not determine the end of the flushed WAL"),
        }
    }

    /// Builds the seal to report; `None` if PostgreSQL has exited.
    fn sealed_state(&self, end: SealedWalEnd) -> Option<SealedState> {
        let guard = self.guard()?;
        let inner = self.shared.lock();
        Some(SealedState {
            member: self.shared.member.name.clone(),
            guard,
            promised: inner.record.promised,
            wal_epoch: end.wal_epoch,
            lsn: end.lsn,
            held: inner.record.held,
            lineage: end.lineage,
            no_room: false,
            replaying: false,
            system_id: match inner.data {
                DataDirState::Present { system_id } => Some(system_id),
                _ => inner.record.system_id,
            },
        })
    }

    /// Reduces WAL polling of a sealed standby that has been idle for a while.
    pub(super) async fn idle_sealed_standby(&mut self, state: &ClusterState) {
        let promise = match &self.shared.lock().process {
            ProcessState::Sealed { promise, position: Some(_) } => *promise,
            _ => return,
        };
        let now = self.shared.clock.now();
        if self.running.idle_at.is_none_or(|at| now < at) {
            return;
        }
        self.running.idle_at = None;
        let work = self.shared.database.idle_sealed(promise, &state.spec);
        if let Err(error) = self
            .interruptible("reducing the idle standby's WAL polling", SHORT_OP_TIMEOUT, work)
            .await
        {
            tracing::debug!(%error, "could not reduce the idle standby's WAL polling");
            self.running.idle_at = Some(now.plus(SEALED_IDLE_DELAY));
        }
    }

    /// Applies the desired replay delay and `application_name` to the running standby. Neither
    /// changes its upstream.
    pub(super) async fn apply_stream_options(&mut self, duty: &StandbyDuty, state: &ClusterState) {
        let desired = StreamOptions::from_duty(duty);
        // Clear the value, so that the mismatch does not interrupt this very change.
        let current = self.running.stream.take();
        if current == Some(desired) {
            self.running.stream = current;
            return;
        }
        let stream = match self.shared.lock().is_cascaded() {
            true => duty.clone(),
            false => duty.without_upstream(),
        };
        let work = self.shared.database.follow(&stream, &state.spec);
        match self.interruptible("changing the streaming settings", SHORT_OP_TIMEOUT, work).await {
            Ok(()) => self.running.stream = Some(desired),
            Err(error) => tracing::debug!(%error, "could not change the streaming settings"),
        }
    }

    pub(super) async fn follow(
        &mut self,
        duty: &StandbyDuty,
        state: &ClusterState,
    ) -> Result<(), Error> {
        if !self.is_upstream_usable(duty, state).await || self.is_ahead_of_source(duty, state).await
        {
            return Ok(());
        }
        // The catch-up target of a copy refers to another primary's WAL.
        self.update_record(|r| {
            r.offered = false;
            if let DataMark::Copied { source, until } = &mut r.data
                && *source != duty.epoch
            {
                (*source, *until) = (duty.epoch, None);
            }
        })
        .await?;
        // The standby may receive WAL from here on, so its reported LSN is no longer final. It is
        // marked as following only after success, so that a failed attempt is retried.
        self.shared.update(|inner| {
            let promise = inner.record.promised;
            inner.process = ProcessState::Sealed { promise, position: None };
            inner.postmaster.status = None;
        });
        let work = self.shared.database.follow(duty, &state.spec);
        match self
            .interruptible("configuring streaming from the primary", SHORT_OP_TIMEOUT, work)
            .await
        {
            Err(error @ Error::WrongTimeline(_)) => {
                warn!(member = %self.shared.member.name, %error, "stopping the standby");
                {
                    let symptoms = &mut self.shared.lock().findings;
                    symptoms.wrong_timeline_count += 1;
                    // If a restart did not help, re-clone.
                    symptoms.source_lacks_wal |= symptoms.wrong_timeline_count > 1;
                }
                return self.stop_server().await;
            }
            Err(error @ Error::AbandonedRecord) => {
                warn!(member = %self.shared.member.name, %error, "restarting the standby");
                return self.stop_server().await;
            }
            outcome => outcome?,
        }
        let (epoch, address) = (duty.epoch, duty.streams_from().1.to_owned());
        self.running.stream = Some(StreamOptions::from_duty(duty));
        self.shared.update(|inner| {
            let address = address.clone();
            // The new upstream may have the WAL that the previous one lacked.
            (inner.findings.source_lacks_wal, inner.findings.wrong_timeline_count) = (false, 0);
            inner.process = ProcessState::Following { epoch, address };
        });
        self.running.maintenance_at = BootTime::default();
        self.persist_run_state(RunRole::Following { epoch, address }).await
    }

    /// Queries the assigned cascading upstream, if any, right before streaming from it. WAL is
    /// accepted only from a standby that has itself promised to reject WAL from before the current
    /// epoch.
    async fn is_upstream_usable(&self, duty: &StandbyDuty, state: &ClusterState) -> bool {
        let Some(upstream) = &duty.upstream else { return true };
        let work = self.shared.database.check_standby(duty, upstream, &state.spec);
        let Err(error) =
            self.interruptible("querying the upstream standby", UPSTREAM_CHECK_TIMEOUT, work).await
        else {
            return true;
        };
        if self.is_superseded() {
            // An interruption is not the upstream's failure.
            return false;
        }
        warn!(upstream = %upstream.member, %error, "cannot stream from the upstream standby");
        let now = self.shared.clock.now();
        self.shared.lock().upstream.mark_lost(now);
        false
    }

    /// Returns the epoch in which this data directory last ran as a primary, if the control plane
    /// never gave that epoch to the member. That means that it was promoted externally while no
    /// agent was watching.
    async fn externally_promoted_epoch(&self) -> Result<Option<Epoch>, Error> {
        let record = self.shared.lock().record.clone();
        if record.data != DataMark::Intact {
            return Ok(None);
        }
        let work = self.shared.database.control_info();
        let control_info =
            self.with_timeout("reading the control file", SHORT_OP_TIMEOUT, work).await?;
        Ok(control_info.primary_epoch.filter(|led| record.was_promoted_externally(*led)))
    }

    /// Marks the data directory as untrusted after a promotion outside Quorate or a mismatch with
    /// the member record. It must not count in a failover quorum or serve as a replication source:
    /// the server is stopped, and rewound once there is a primary.
    pub(super) async fn distrust_data(&mut self, reason: &str) -> Result<(), Error> {
        let member = &self.shared.member.name;
        error!(
            %member, why = reason,
            "the data directory may have diverged and is excluded from quorums"
        );
        let text = format!("{reason}; this member will be rewound or re-cloned");
        self.shared.set_problem("data", Some(text));
        if self.shared.lock().process != ProcessState::Down {
            self.mark_stopping(false);
        }
        self.update_record(|r| {
            r.data = DataMark::Foreign;
            r.held = Epoch(0);
        })
        .await?;
        // Clear the flag only after it is persisted, so that it cannot be lost.
        let distrusted = self.shared.lock().findings.distrusted.take();
        if let Some((Some(code), reason)) = distrusted {
            self.shared.notice(code, reason);
        }
        Ok(())
    }
}
