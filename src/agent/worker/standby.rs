//! Actions of a standby: `initdb`, starting, sealing and following.

use quorate_agent_rpc::Transport;
use quorate_domain::alarm::NoticeCode;
use quorate_domain::desired::FollowDuty;
use quorate_domain::observation::{Condition, Data, Sealed};
use quorate_domain::reconcile::Process;
use quorate_domain::record::DataMark;
use quorate_domain::state::ClusterState;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::{BootTime, Epoch, Lsn};
use tracing::{error, warn};

use super::{
    BACKOFF_MAX, FIRST_EPOCH, Pause, QUICK, REST_AFTER, SEAL, SEAL_MAX, SLOW, Sealing, UPSTREAM,
    Worker,
};
use crate::driver::{Database, Error, RunRole, Seen, StartMode, Started};
use crate::hooks::Hook;
use crate::life::Life;

/// Streaming options of a standby, apart from its upstream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stream {
    /// Replay delay.
    delay_ms: u64,
    /// Whether it streams under its private name.
    private: bool,
}

impl Stream {
    pub(super) fn of(duty: &FollowDuty) -> Self {
        Self { delay_ms: duty.delay_ms, private: duty.private }
    }
}

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    pub(super) async fn initialise(&mut self, state: &ClusterState) -> Pause {
        let begun = self.record(|r| r.data = DataMark::Initialising).await;
        self.shared.update(|inner| inner.busy = Some(Condition::Initialising));
        let made = match begun {
            Ok(()) => {
                self.bounded(
                    "initdb",
                    SLOW.saturating_mul(5),
                    self.shared.database.initialise(&state.spec),
                )
                .await
            }
            Err(error) => Err(error),
        };
        let recorded = match made {
            Ok(system_id) => {
                let hooked = self.shared.database.hooks().has(Hook::AfterBootstrap);
                let done = self.begin_anew(Some(system_id), |r| {
                    r.bootstrap_hook = hooked;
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
                    inner.data = Data::Present { system_id };
                    inner.busy = None;
                });
                Pause::None
            }
            Err(error) => {
                error!(member = %self.shared.member.name, %error, "initdb failed");
                self.end_attempt().await;
                let why = error.to_string();
                self.shared.update(|inner| inner.busy = Some(Condition::BootstrapFailed { why }));
                Pause::Firmly(BACKOFF_MAX)
            }
        }
    }

    /// Clears the initialization mark if `initdb` left nothing, so that data appearing later is not
    /// mistaken for its output.
    async fn end_attempt(&self) {
        let inspected = self.shared.database.inspect();
        let left = self.bounded("looking at the data", QUICK, inspected).await;
        if matches!(left, Ok(Data::Empty))
            && let Err(error) = self.record(|r| r.data = DataMark::Intact).await
        {
            warn!(%error, "that nothing was made is not written down");
        }
    }

    pub(super) async fn start(
        &mut self,
        mode: StartMode,
        promise: Epoch,
        state: &ClusterState,
    ) -> Result<(), Error> {
        if let StartMode::Sealed { .. } = &mode
            && let Some(epoch) = self.led_by_nobodys_leave().await?
        {
            let why = format!("it was made the primary of epoch {epoch} by hand");
            self.shared.notice(NoticeCode::PromotedByHand, why.clone());
            return self.disown_data(&why).await;
        }
        if let StartMode::Following(duty) = &mode
            && !self.upstream_serves(duty, state).await
        {
            return Ok(());
        }
        self.record(|r| r.promised = r.promised.max(promise)).await?;
        let started = self
            .bounded("starting PostgreSQL", SLOW, self.shared.database.start(&mode, &state.spec))
            .await;
        let Started { guard, fencing } = match started {
            Ok(started) => started,
            Err(error) => {
                // Remove any remains of this attempt before the next one.
                self.begin_end(false);
                return Err(error);
            }
        };
        let (process, role) = match mode {
            StartMode::Sealed { promise } => {
                (Process::Sealed { promise, position: None }, RunRole::Sealed { promise })
            }
            StartMode::Following(duty) => {
                let (epoch, address) = (duty.epoch, duty.streams_from().1.to_owned());
                self.running.stream = Some(Stream::of(&duty));
                let process = Process::Following { epoch, address: address.clone() };
                (process, RunRole::Following { epoch, address })
            }
        };
        // Persist the guard ID before reporting it, so that no epoch is granted to a guard whose
        // exit could not be proven.
        let running = Some(guard.clone());
        if let Err(error) = self.record(|r| r.running = running).await {
            self.begin_end(false);
            return Err(error);
        }
        self.shared.update(|inner| {
            inner.life = Life { guard: Some(guard), fencing, ..Life::default() };
            inner.process = process;
            // Clears the status of an earlier initialization attempt. The data exists now.
            inner.busy = None;
        });
        self.remember(role).await
    }

    pub(super) async fn seal(&mut self, promise: Epoch, state: &ClusterState) -> Result<(), Error> {
        self.record(|r| r.promised = r.promised.max(promise)).await?;
        // From here on the standby is no longer following, even if the seal fails.
        self.running.stream = None;
        let changed = {
            let mut inner = self.shared.lock();
            let sealed = Process::Sealed { promise, position: None };
            let changed = inner.process != sealed;
            inner.process = sealed;
            changed
        };
        if changed {
            self.remember(RunRole::Sealed { promise }).await?;
        }
        let now = self.shared.clock.now();
        let replay = match &self.shared.lock().life.seen {
            Some(Seen::Standby { replay, .. }) => *replay,
            _ => Lsn(0),
        };
        // A standby that is still replaying is not stuck.
        let since = match self.running.sealing {
            Some(s) if s.promise == promise && s.replay >= replay => s.since,
            _ => now,
        };
        self.running.sealing = Some(Sealing { promise, since, replay });
        let work = self.shared.database.seal(promise, &state.spec);
        let position = match self.interruptible("sealing", SEAL, work).await {
            Ok(position) => position,
            Err(Error::NotReady(why)) => {
                // The server is starting or busy. Restart the stall timer.
                self.running.sealing = None;
                return Err(Error::NotReady(why));
            }
            Err(error @ Error::Astray(_)) => {
                warn!(member = %self.shared.member.name, %error, "the standby is stopped");
                return self.stop_server().await;
            }
            Err(error) => {
                self.note_flushed_before_restart();
                if self.shared.clock.now().since(since) >= SEAL_MAX {
                    // The server may be hung. After a restart it is sealed from the beginning.
                    warn!(member = %self.shared.member.name, %error, "it cannot be sealed: killed");
                    let inner = &mut *self.shared.lock();
                    // If the end of a copy's WAL cannot be determined, a new copy is just as good.
                    let copied = matches!(inner.record.data, DataMark::Copied { .. });
                    inner.symptoms.unstartable |= copied;
                    inner.begin_end(false, self.shared.clock.now());
                }
                return Err(error);
            }
        };
        self.running.sealing = None;
        self.running.rest_at = Some(self.shared.clock.now().plus(REST_AFTER));
        {
            let inner = &mut *self.shared.lock();
            (inner.life.was_ready, inner.symptoms.consistent) = (true, true);
            (inner.symptoms.startup_deaths, inner.symptoms.unstartable) = (0, false);
        }
        // The member may be a failover candidate now, so refresh its disk usage.
        self.shared.survey.notify_one();
        if position.wal_epoch > self.shared.lock().record.promised {
            return self.disown_data("it holds WAL of an epoch that it never promised").await;
        }
        self.check_reached(&position).await?;
        let Some(guard) = self.guard() else {
            return Err(Error::NotReady("PostgreSQL has ended".to_owned()));
        };
        self.shared.update(|inner| {
            let sealed = Sealed {
                member: self.shared.member.name.clone(),
                guard,
                promised: inner.record.promised,
                wal_epoch: position.wal_epoch,
                lsn: position.lsn,
                held: inner.record.held,
                lineage: position.lineage,
                no_room: false,
            };
            inner.process = Process::Sealed { promise, position: Some(sealed) };
        });
        Ok(())
    }

    /// Reduces WAL polling of a sealed standby that has been idle for a while.
    pub(super) async fn let_rest(&mut self, state: &ClusterState) {
        let promise = match &self.shared.lock().process {
            Process::Sealed { promise, position: Some(_) } => *promise,
            _ => return,
        };
        let now = self.shared.clock.now();
        if self.running.rest_at.is_none_or(|at| now < at) {
            return;
        }
        self.running.rest_at = None;
        let work = self.shared.database.rest(promise, &state.spec);
        if let Err(error) = self.interruptible("letting it rest", QUICK, work).await {
            tracing::debug!(%error, "the sealed standby does not rest yet");
            self.running.rest_at = Some(now.plus(REST_AFTER));
        }
    }

    /// Applies the duty's replay delay and replication name to the running standby. Neither changes
    /// its upstream.
    pub(super) async fn keep_stream(&mut self, duty: &FollowDuty, state: &ClusterState) {
        let wanted = Stream::of(duty);
        // Clear the value, so that the mismatch does not interrupt this very change.
        let known = self.running.stream.take();
        if known == Some(wanted) {
            self.running.stream = known;
            return;
        }
        let stream = match self.shared.lock().is_cascaded() {
            true => duty.clone(),
            false => duty.from_primary(),
        };
        let work = self.shared.database.follow(&stream, &state.spec);
        match self.interruptible("changing how it streams", QUICK, work).await {
            Ok(()) => self.running.stream = Some(wanted),
            Err(error) => tracing::debug!(%error, "it does not stream as it should yet"),
        }
    }

    pub(super) async fn follow(
        &mut self,
        duty: &FollowDuty,
        state: &ClusterState,
    ) -> Result<(), Error> {
        if !self.upstream_serves(duty, state).await {
            return Ok(());
        }
        // The catch-up target of a copy refers to another primary's WAL.
        self.record(|r| {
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
            inner.process = Process::Sealed { promise, position: None };
            inner.life.seen = None;
        });
        let work = self.shared.database.follow(duty, &state.spec);
        match self.interruptible("following the primary", QUICK, work).await {
            Err(error @ Error::Astray(_)) => {
                warn!(member = %self.shared.member.name, %error, "the standby is stopped");
                {
                    let symptoms = &mut self.shared.lock().symptoms;
                    symptoms.astray += 1;
                    // If a restart did not help, re-clone.
                    symptoms.source_lacks_wal |= symptoms.astray > 1;
                }
                return self.stop_server().await;
            }
            outcome => outcome?,
        }
        let (epoch, address) = (duty.epoch, duty.streams_from().1.to_owned());
        self.running.stream = Some(Stream::of(duty));
        self.shared.update(|inner| {
            let address = address.clone();
            // The new upstream may have the WAL that the previous one lacked.
            (inner.symptoms.source_lacks_wal, inner.symptoms.astray) = (false, 0);
            inner.process = Process::Following { epoch, address };
        });
        self.running.upkeep_at = BootTime::default();
        self.remember(RunRole::Following { epoch, address }).await
    }

    /// Queries the duty's upstream, if any, right before following it. WAL is accepted only from a
    /// standby that has itself promised the epoch.
    async fn upstream_serves(&self, duty: &FollowDuty, state: &ClusterState) -> bool {
        let Some(upstream) = &duty.upstream else { return true };
        let work = self.shared.database.check_standby(duty, upstream, &state.spec);
        let Err(error) = self.interruptible("asking the upstream", UPSTREAM, work).await else {
            return true;
        };
        if self.is_overtaken() {
            // An interruption is not the upstream's failure.
            return false;
        }
        warn!(upstream = %upstream.member, %error, "the upstream is not followed");
        let now = self.shared.clock.now();
        self.shared.lock().upstream.lose(now);
        false
    }

    /// Returns the epoch in which this directory last ran as a primary if the member never held
    /// that epoch, which means that it was promoted externally while no agent was watching.
    async fn led_by_nobodys_leave(&self) -> Result<Option<Epoch>, Error> {
        let record = self.shared.lock().record.clone();
        if record.data != DataMark::Intact {
            return Ok(None);
        }
        let work = self.shared.database.examine();
        let examined = self.bounded("looking into the data directory", QUICK, work).await?;
        Ok(examined.led.filter(|led| record.was_led_by_nobodys_leave(*led)))
    }

    /// Marks the data as untrusted after an external promotion or a mismatch with the record. It
    /// must not count in a quorum or be followed: the server is stopped, and rewound once there is
    /// a primary.
    pub(super) async fn disown_data(&mut self, why: &str) -> Result<(), Error> {
        let member = &self.shared.member.name;
        error!(%member, why, "its data is not trusted any more");
        let text = format!("{why}: its data will be rewound, or replaced by a copy");
        self.shared.problem("data", Some(text));
        if self.shared.lock().process != Process::Down {
            self.begin_end(false);
        }
        self.record(|r| {
            r.data = DataMark::Foreign;
            r.held = Epoch(0);
        })
        .await?;
        // Clear the flag only after it is persisted, so that it cannot be lost.
        let told = self.shared.lock().symptoms.distrusted.take();
        if let Some((Some(code), why)) = told {
            self.shared.notice(code, why);
        }
        Ok(())
    }
}
