//! Adapter that runs production's promotion and sealing steps against the PostgreSQL model.
//!
//! Translates each single call to the model. The production code in `crate::agent::steps` decides
//! the order of the calls.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_agent::driver::Error;
use quorate_agent::steps::promote::Access;
use quorate_agent::steps::{self, EffectiveSettings, WalsenderState};
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_types::pg_status::{PrimaryStatus, ReplicationSlot, StandbyStatus, Walsender};
use quorate_types::{BootTime, Epoch, GuardId, Lsn, MemberName, Timeline};
use quorate_world::pg::walsender::SenderState;
use quorate_world::pg::{DataDir, Pid, Server, ServerError, SimStatus, TimelineHistory};

use super::SimDatabase;
use super::machine::{Machine, STATEMENT_TIMEOUT, refusal_to_error};
use super::seal::lineage_of;
use super::settings::{ConfiguredRole, SEALED_RETRY_INTERVAL, render_sync_names, standby_name};

type Result<T> = std::result::Result<T, Error>;

/// `application_name` of the agent's sessions.
const AGENT_APPLICATION_NAME: &str = "quorate";
/// Maximum gap between two timeline IDs that is filled with placeholder history files.
const PLACEHOLDERS_MAX: u32 = 10_000;

/// Ensures that a standby on timeline `own` gets timeline ID `wanted` when it is promoted. Mirrors
/// production's handling of history files.
fn fill_below(dir: &mut DataDir, own: Timeline, wanted: Timeline) -> Result<()> {
    if wanted <= own || wanted.0 - own.0 > PLACEHOLDERS_MAX {
        return Err(Error::Failed(format!("timeline {wanted} cannot follow timeline {own}")));
    }
    if dir.histories.has(wanted) {
        return Err(Error::Failed(format!("timeline {wanted} has a history file already")));
    }
    let histories: Vec<TimelineHistory> =
        dir.histories.iter().filter(|h| !h.is_placeholder()).cloned().collect();
    let first = wanted.0.saturating_sub(PLACEHOLDERS_MAX).max(2);
    for timeline in (first..wanted.0).map(Timeline) {
        if timeline == own || dir.histories.has(timeline) {
            continue;
        }
        let of_ancestor = |history: &TimelineHistory| {
            let at = history.ancestors.iter().position(|a| a.timeline == timeline)?;
            Some(TimelineHistory { timeline, ancestors: history.ancestors[..at].to_vec() })
        };
        let content = histories.iter().rev().find_map(of_ancestor);
        dir.histories.put(content.unwrap_or_else(|| TimelineHistory::placeholder(timeline)));
    }
    Ok(())
}

/// Converts the server's clock to microseconds.
fn micros(at: BootTime) -> i64 {
    (at.as_nanos() / 1_000) as i64
}

/// Returns the server's status and data directory. If the server does not accept sessions, the
/// rejection must come from the postmaster, so a suspended postmaster gives no response.
fn status_and_dir(server: &Server) -> std::result::Result<(SimStatus, &DataDir), ServerError> {
    match server.status() {
        Err(ServerError::Starting | ServerError::ShuttingDown) if server.stopped().postmaster => {
            Err(ServerError::Unresponsive)
        }
        status => Ok((status?, server.dir().ok_or(ServerError::NotRunning)?)),
    }
}

fn to_standby_status(status: SimStatus, dir: &DataDir) -> StandbyStatus {
    let word = |holds: bool, word: &str| holds.then(|| word.to_owned());
    StandbyStatus {
        in_recovery: status.in_recovery,
        replay: Some(status.replay),
        receive: status.receive,
        received_timeline: status.streaming,
        has_receiver: status.has_receiver,
        receiver_status: word(status.streaming.is_some(), "streaming"),
        replay_paused: status.paused,
        startup_wait: status.startup_wait_event().map(|(_, event)| event.to_owned()),
        startup_wait_type: status.startup_wait_event().map(|(kind, _)| kind.to_owned()),
        startup_pid: None,
        primary_end: status.primary_end,
        postmaster_start_us: status.started_us,
        last_replayed_commit_us: None,
        checkpoint_us: None,
        checkpoint_timeline: dir.control.timeline,
        control_timeline: dir.control.newest_timeline(),
        role: Some(status.role),
        epoch: Some(status.epoch),
    }
}

fn to_primary_status(status: SimStatus, dir: &DataDir) -> PrimaryStatus {
    let oldest = dir.wal.oldest();
    let slot = |(name, slot): (&String, &quorate_world::pg::data_dir::Slot)| {
        let lost = slot.restart_lsn.is_some_and(|at| at < oldest);
        let converted = ReplicationSlot {
            name: name.clone(),
            physical: true,
            temporary: slot.temporary,
            active_pid: slot.active_pid.map(|pid| pid as i32),
            restart_lsn: slot.restart_lsn,
            wal_status: Some(if lost { "lost" } else { "reserved" }.to_owned()),
            holds_xmin: slot.holds_xmin,
        };
        (name.clone(), converted)
    };
    let slots: BTreeMap<_, _> = dir.slots.iter().map(slot).collect();
    let walsender = |w: quorate_world::pg::status::WalsenderRow| Walsender {
        pid: w.pid as i32,
        slot_is_temporary: w
            .slot
            .as_ref()
            .is_some_and(|s| slots.get(s).is_some_and(|s| s.temporary)),
        application_name: w.name,
        client_address: None,
        slot: w.slot,
        state: match w.state {
            SenderState::Startup => "startup",
            SenderState::Catchup => "catchup",
            SenderState::Streaming => "streaming",
            SenderState::Stopping => "stopping",
        }
        .to_owned(),
        backend_start_us: micros(w.started_at),
        sent: Some(w.sent),
        write: Some(w.write),
        flush: Some(w.flush),
        replay: Some(w.apply),
        sync_state: String::new(),
        sync_priority: w.priority as i32,
        reply_time_us: None,
    };
    let walsenders = status.walsenders.into_iter().map(walsender).collect();
    PrimaryStatus {
        in_recovery: status.in_recovery,
        write: Some(status.flushed),
        flush: Some(status.flushed),
        timeline: (!status.in_recovery).then_some(status.timeline),
        postmaster_start_us: status.started_us,
        synchronous_standby_names: status.synchronous,
        read_only: status.read_only,
        role: Some(status.role),
        epoch: Some(status.epoch),
        walsenders,
        slots,
    }
}

/// A SQL session with a machine's server.
pub struct SimSession<'a>(pub(super) &'a Machine);

impl steps::Server for SimSession<'_> {
    const SEALED_RETRY_INTERVAL: Duration = SEALED_RETRY_INTERVAL;

    fn now(&self) -> BootTime {
        self.0.now()
    }

    async fn clock_us(&mut self) -> Result<i64> {
        self.0.sql(|_, now| Ok(micros(now))).await
    }

    async fn accepts_sessions(&mut self) -> Result<bool> {
        self.0.status().await.map(|_| true)
    }

    fn close_session(&mut self) {}

    async fn is_in_recovery(&mut self) -> Result<bool> {
        self.0.sql(|server, _| Ok(status_and_dir(server)?.0.in_recovery)).await
    }

    async fn standby_status(&mut self) -> Result<StandbyStatus> {
        self.0
            .sql(|server, _| {
                status_and_dir(server).map(|(status, dir)| to_standby_status(status, dir))
            })
            .await
    }

    async fn primary_status(&mut self) -> Result<PrimaryStatus> {
        self.0
            .sql(|server, _| {
                status_and_dir(server).map(|(status, dir)| to_primary_status(status, dir))
            })
            .await
    }

    async fn current_timeline(&mut self) -> Result<Timeline> {
        let status = self.0.status().await?;
        match status.in_recovery {
            true => Err(Error::Failed("recovery is in progress".to_owned())),
            false => Ok(status.timeline),
        }
    }

    async fn resume_replay(&mut self) -> Result<()> {
        let resumed = self.0.sql(|server, now| {
            server.pause_replay(now, false);
            Ok(())
        });
        resumed.await
    }

    async fn terminate_transactions(&mut self) -> Result<()> {
        let ended = self.0.sql(|server, now| {
            server.status()?;
            server.set_long_query(now, false);
            Ok(())
        });
        ended.await
    }

    async fn terminate_clients(&mut self, before_us: Option<i64>) -> Result<u64> {
        let terminated = self.0.sql(|server, now| {
            let run = server.run().ok_or(ServerError::NotRunning)?;
            let old = |started| before_us.is_none_or(|before| micros(started) < before);
            let targets = run
                .sessions
                .iter()
                .filter(|(_, s)| s.name != AGENT_APPLICATION_NAME && old(s.started_at));
            let pids: Vec<Pid> = targets.map(|(pid, _)| *pid).collect();
            for pid in &pids {
                server.terminate(now, *pid);
            }
            Ok(pids.len() as u64)
        });
        terminated.await
    }

    async fn terminate_walsenders(&mut self, pids: &[i32]) -> Result<()> {
        for pid in pids {
            let ended = self.0.sql(|server, now| {
                server.status()?;
                server.terminate(now, *pid as Pid);
                Ok(())
            });
            ended.await?;
        }
        Ok(())
    }

    async fn terminate_all_connections(&mut self) -> Result<()> {
        self.0.lock().has_agent_session = false;
        let terminated = self.0.signal(|server, now| {
            let run = server.run().ok_or(ServerError::NotRunning)?;
            let pids: Vec<Pid> = run.sessions.keys().chain(run.senders.keys()).copied().collect();
            for pid in pids {
                server.terminate(now, pid);
            }
            Ok(())
        });
        terminated.await
    }

    async fn request_promotion(&mut self, access: Access) -> Result<()> {
        if access == Access::Sql {
            return self.0.sql(|server, now| server.promote(now, None)).await;
        }
        self.0.write_disk(true).await?;
        self.0.signal(|server, now| server.signal_promotion(now, None)).await?;
        let is_primary = |server: &Server, _| server.status().ok().filter(|s| !s.in_recovery);
        while self.0.until(STATEMENT_TIMEOUT, is_primary).await.is_none() {
            // Production's reload signal fails once the postmaster is gone.
            self.0.signal(|_, _| Ok(())).await?;
        }
        Ok(())
    }

    async fn emit_wal_record(&mut self) -> Result<Lsn> {
        self.0.emit_wal_record().await
    }

    async fn is_promoting_to(&mut self, timeline: Timeline) -> Result<bool> {
        Ok(self.0.lock().host.server.is_promoting_to(timeline))
    }

    async fn fill_history_gap(&mut self, own: Timeline, wanted: Timeline) -> Result<()> {
        self.0.write_disk(true).await?;
        self.0.with(|inner, _| match inner.host.server.dir_mut() {
            Some(dir) => fill_below(dir, own, wanted),
            None => Err(Error::Failed("there is no data directory".to_owned())),
        })
    }

    async fn lineage(&mut self, timeline: Timeline) -> Result<Option<Lineage>> {
        let inner = self.0.lock();
        let dir =
            inner.host.server.dir().ok_or_else(|| refusal_to_error(ServerError::NotRunning))?;
        Ok(dir.histories.has(timeline).then(|| lineage_of(dir, timeline)))
    }
}

impl<'a> steps::Driver for &'a SimDatabase {
    type Server = SimSession<'a>;

    fn guard(&self) -> Result<GuardId> {
        self.running()
    }

    fn member(&self) -> &MemberName {
        &self.member
    }

    fn major(&self) -> u32 {
        15
    }

    fn standby_names(&self, sync: &SyncConfig) -> String {
        render_sync_names(sync)
    }

    fn standby_name(&self, member: &MemberName, private: bool) -> String {
        standby_name(member, private)
    }

    fn walsenders<T>(&self, f: impl FnOnce(&mut WalsenderState) -> T) -> T {
        f(&mut self.memory().walsenders)
    }

    async fn write_sealed(&self, _: &mut SimSession<'a>, promise: Epoch) -> Result<()> {
        self.reconfigure(&self.settings(&ConfiguredRole::Sealed(promise))).await
    }

    async fn write_primary(
        &self,
        _: &mut SimSession<'a>,
        epoch: Epoch,
        sync: &SyncConfig,
        held: bool,
    ) -> Result<()> {
        self.reconfigure(&self.settings(&ConfiguredRole::Primary { epoch, sync, read_only: held }))
            .await
    }

    async fn apply_primary_without_sql(&self, epoch: Epoch, sync: &SyncConfig) -> Result<()> {
        let role = ConfiguredRole::Primary { epoch, sync, read_only: true };
        self.reconfigure_without_sql(&self.settings(&role)).await
    }

    async fn ping_postmaster(&self) -> bool {
        let (is_locked, stopped) = {
            let inner = self.machine.lock();
            (inner.host.server.blocks_logins(), inner.host.server.stopped())
        };
        match is_locked {
            // A ping does not log in.
            true => !stopped.all && !stopped.postmaster,
            false => self.effective_settings().await.is_ok(),
        }
    }

    async fn effective_settings(&self) -> Result<EffectiveSettings> {
        let status = self.machine.sql(|server, _| {
            match server.stopped().postmaster || server.blocks_logins() {
                true => Err(ServerError::Unresponsive),
                false => server.status(),
            }
        });
        let SimStatus { synchronous, read_only, epoch, .. } = status.await?;
        Ok(EffectiveSettings { names: synchronous, held: Some(read_only), epoch: Some(epoch) })
    }

    async fn create_slot(
        &self,
        _: &mut SimSession<'a>,
        member: &MemberName,
        _: bool,
    ) -> Result<()> {
        SimDatabase::ensure_slot(self, &member.slot_name()).await.map(drop)
    }

    async fn kill(&self) -> Result<()> {
        SimDatabase::kill(self).await
    }

    async fn is_making_progress(&self, last: &StandbyStatus) -> bool {
        last.startup_wait_type.as_deref() == Some("IO")
    }

    async fn stop_receiver(&self) -> Result<bool> {
        self.machine.sql(|server, now| server.status().map(|_| server.stop_receiver(now))).await
    }

    async fn last_record_end(&self, _: Timeline, _: Lsn, received: Lsn) -> Result<Lsn> {
        Ok(received)
    }

    async fn timeline_at(&self, lsn: Lsn) -> Result<Timeline> {
        let inner = self.machine.lock();
        let found = inner.host.server.dir().and_then(|dir| dir.wal.newest_timeline_at(lsn));
        found.ok_or_else(|| Error::Failed(format!("no WAL segment holds the bytes before {lsn}")))
    }

    async fn unreadable_wal(
        &self,
        _: Timeline,
        replayed: Lsn,
        _: Option<Lsn>,
    ) -> Result<Option<String>> {
        let inner = self.machine.lock();
        let damaged = inner.host.server.dir().is_some_and(|dir| dir.wal.is_damaged_at(replayed));
        Ok(damaged.then(|| format!("the record at {replayed} has an incorrect checksum")))
    }

    fn unblock_standbys(&self) {
        self.checkpoint_once();
    }

    fn followed_epoch(&self) -> Epoch {
        self.machine.lock().files.followed
    }
}
