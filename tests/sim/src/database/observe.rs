//! Status queries and health probes of a simulated PostgreSQL.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_agent::driver::{Error, ServerStatus};
use quorate_agent::steps::WalsenderState;
use quorate_agent::steps::following::lacks_wal;
use quorate_domain::member::commits::ClientActivity;
use quorate_domain::member::health::{
    HealthProbe, HealthProbeResult, ProcessActivity, ProcessSnapshot,
};
use quorate_domain::state::observation::StandbyProgress;
use quorate_types::Lsn;
use quorate_world::pg::walsender::SenderState;
use quorate_world::pg::{Server, ServerError, SimStatus};

use super::SimDatabase;
use super::machine::STATEMENT_TIMEOUT;
use super::settings::member_for_standby_name;
use crate::Rt;
use crate::raft::AsyncRuntime as _;

impl SimDatabase {
    pub(super) async fn observe(&self) -> Result<ServerStatus, Error> {
        self.running()?;
        if let Some(status) = self.status_without_sql() {
            return Ok(status);
        }
        let now = self.machine.now();
        self.memory().unanswered_since.get_or_insert(now);
        let status = self.machine.sql(|server, _| Ok(server.status())).await?;
        self.memory().unanswered_since = None;
        let status = match status {
            Ok(status) => status,
            Err(ServerError::Starting | ServerError::ShuttingDown) => {
                return Ok(ServerStatus::Starting);
            }
            Err(refusal) => return Err(super::machine::refusal_to_error(refusal)),
        };
        self.memory().known_primary = !status.in_recovery;
        if status.in_recovery {
            self.memory().activity = ClientActivity::default();
            return Ok(self.standby_status(&status).await);
        }
        let mut memory = self.memory();
        // A simulated write probe uses no transaction ID, so there is none to subtract.
        let open_digest = status.open_xids.iter().fold(0, |sum, xid| sum + xid + 1) as i32;
        memory.activity.record(status.flushed, status.next_xid, open_digest);
        Ok(primary_status(&status, &memory.walsenders))
    }

    async fn standby_status(&self, status: &SimStatus) -> ServerStatus {
        let (replay, flushed, streaming) = (status.replay, status.flushed, status.streaming);
        let lacks_wal =
            lacks_wal(self, streaming.is_some(), status.waits_for_wal, replay, flushed).await;
        ServerStatus::Standby {
            replay,
            flushed,
            streaming,
            lacks_wal,
            primary_end: status.primary_end,
        }
    }

    // ---- health ----

    pub(super) async fn run_probe(
        &self,
        question: HealthProbe,
        timeout: Duration,
    ) -> HealthProbeResult {
        if let Err(e) = self.running() {
            return HealthProbeResult::Refused(e.to_string());
        }
        match question {
            HealthProbe::Held => {
                let flushed = |server: &Server| {
                    server.status().ok().filter(|s| !s.in_recovery).map(|s| s.flushed)
                };
                self.probe_connection(timeout, |server| server.stopped().all, flushed).await
            }
            HealthProbe::New => {
                let is_unresponsive = |server: &Server| {
                    server.stopped().all || server.stopped().postmaster || server.blocks_logins()
                };
                self.probe_connection(timeout, is_unresponsive, |_| None).await
            }
            HealthProbe::Write => self.probe_write(timeout).await,
        }
    }

    async fn probe_connection(
        &self,
        timeout: Duration,
        is_unresponsive: impl Fn(&Server) -> bool,
        flushed: impl Fn(&Server) -> Option<Lsn>,
    ) -> HealthProbeResult {
        self.machine.lag((100, 1_000)).await;
        let responds = |server: &Server, _| (!is_unresponsive(server)).then_some(());
        if self.machine.until(timeout, responds).await.is_none() {
            return HealthProbeResult::TimedOut;
        }
        let inner = self.machine.lock();
        match inner.host.server.status() {
            Ok(_) => HealthProbeResult::Ok { flushed: flushed(&inner.host.server) },
            Err(refusal) => HealthProbeResult::Refused(refusal.to_string()),
        }
    }

    async fn probe_write(&self, timeout: Duration) -> HealthProbeResult {
        match self.machine.status().await {
            // A standby cannot write, so the probe only queries its replay status.
            Ok(status) if status.in_recovery => return HealthProbeResult::Ok { flushed: None },
            Ok(_) => {}
            Err(Error::TimedOut { .. }) => {
                Rt::sleep(timeout.saturating_sub(STATEMENT_TIMEOUT)).await;
                return HealthProbeResult::TimedOut;
            }
            Err(e) => return HealthProbeResult::Refused(e.to_string()),
        }
        match self.machine.write_locally(timeout).await {
            Ok(()) => HealthProbeResult::Ok { flushed: None },
            Err(Error::TimedOut { .. }) => HealthProbeResult::TimedOut,
            Err(e) => HealthProbeResult::Refused(e.to_string()),
        }
    }

    pub(super) async fn vitals(&self) -> ProcessSnapshot {
        self.machine.lag((50, 500)).await;
        let mut inner = self.machine.lock();
        if inner.host.server.run().is_none() {
            return ProcessSnapshot::UNKNOWN;
        }
        let (stopped, disk) = (inner.host.server.stopped(), inner.host.server.env().disk);
        // A process that is not stopped does a little work from time to time.
        inner.work += 1;
        let work = inner.work;
        let activity = |stopped: bool| match stopped {
            true => ProcessActivity::Stopped,
            false => ProcessActivity::Sleeping { work, for_disk: false },
        };
        let writer = match (stopped.all, disk.hung) {
            (true, _) => ProcessActivity::Stopped,
            (false, true) => ProcessActivity::Sleeping { work: 0, for_disk: true },
            (false, false) => ProcessActivity::Sleeping { work, for_disk: false },
        };
        ProcessSnapshot {
            postmaster: activity(stopped.all || stopped.postmaster),
            new_backends: Vec::new(),
            has_lock_waiter: false,
            held: activity(stopped.all),
            writer,
            disk_writes: Some(if disk.hung { 0 } else { work }),
        }
    }

    pub(super) fn checkpointer(&self) -> (ProcessActivity, bool) {
        let mut inner = self.machine.lock();
        if inner.host.server.run().is_none() {
            return (ProcessActivity::Unknown, false);
        }
        let (stopped, disk) = (inner.host.server.stopped(), inner.host.server.env().disk);
        inner.work += 1;
        let activity = match (stopped.all || stopped.checkpointer, disk.hung) {
            (true, _) => ProcessActivity::Stopped,
            (false, true) => ProcessActivity::Sleeping { work: 0, for_disk: true },
            (false, false) => ProcessActivity::Sleeping { work: inner.work, for_disk: false },
        };
        (activity, false)
    }
}

/// Standbys are identified by the slots that they hold, since their `application_name` proves
/// nothing.
fn primary_status(status: &SimStatus, walsenders: &WalsenderState) -> ServerStatus {
    let mut standbys = BTreeMap::new();
    for walsender in &status.walsenders {
        let Some(member) = member_for_standby_name(&walsender.name) else { continue };
        if walsender.slot.as_deref() != Some(member.slot_name().as_str()) {
            continue;
        }
        let progress = StandbyProgress {
            streaming: walsender.state == SenderState::Streaming,
            flushed: walsender.flush,
            replayed: walsender.apply,
        };
        standbys.insert(member, progress);
    }
    let found = &status.synchronous;
    let drift = walsenders.names().filter(|names| names != found).map(|names| {
        format!("synchronous_standby_names is {found:?} and has to be {names:?}: it is put right")
    });
    let drift = drift.or_else(|| walsenders.invalid_reason().map(str::to_owned));
    ServerStatus::Primary { flushed: status.flushed, standbys, drift }
}
