//! Observer task: polls PostgreSQL for its role and replication status.

use std::sync::Arc;
use std::time::Duration;

use quorate_domain::member::ack_timer::{AckTimer, ack_timeout};
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::member::replay::{ReplayActivity, ReplayPoll, ReplayStatus};
use quorate_domain::state::alarm::{Alarm, AlarmCode, NoticeCode};
use quorate_domain::status::local_member::ServerDetails;
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Runtime};
use quorate_types::BootTime;

use crate::driver::{Database, ServerStatus};
use crate::shared::{MemberContext, MemberRuntime};

/// Interval between polls of PostgreSQL's status while the member is in transition.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn run<RT: Runtime, D: Database, C: Clock>(shared: Arc<MemberContext<D, C>>) {
    loop {
        let before = {
            let inner = shared.lock();
            let running = !matches!(inner.process, ProcessState::Down | ProcessState::Exiting);
            running.then(|| (inner.postmaster.guard.clone(), is_standby(&inner.process)))
        };
        let Some((guard, was_standby)) = before else {
            RT::sleep(FAST_POLL_INTERVAL).await;
            continue;
        };
        match RT::timeout(QUERY_TIMEOUT, shared.database.observe()).await {
            Ok(Ok(status)) => {
                let steady = is_steady(&shared, &status);
                let lacking = match &status {
                    ServerStatus::Standby { lacks_wal, .. } => lacks_wal.clone(),
                    _ => None,
                };
                let lacks = lacking.is_some();
                let drifts = matches!(&status, ServerStatus::Primary { drift: Some(_), .. });
                let (server, now) = (shared.database.server(), shared.clock.now());
                let changed = {
                    let inner = &mut *shared.lock();
                    if inner.postmaster.guard != guard {
                        // The response is from a server that has since exited.
                        continue;
                    }
                    inner.track_replay(&status, server, now);
                    inner.record_wal_arrival(&status, now);
                    track_acks(&shared, inner, &status);
                    inner.apply_status(status, was_standby)
                };
                let still_lacks_wal = shared.lock().findings.source_lacks_wal;
                match lacking {
                    Some(reason) => {
                        let text = format!("{reason}; this member must be re-cloned");
                        shared.raise_alarm(Alarm::new(AlarmCode::WalMissing, text));
                    }
                    None if !still_lacks_wal => {
                        shared.set_alarms(&[AlarmCode::WalMissing], Vec::new())
                    }
                    None => {}
                }
                if changed && shared.lock().postmaster.collations.is_none() {
                    shared.wake_collations.notify_one();
                }
                if changed || lacks || drifts {
                    shared.wake_reporter.notify_one();
                    shared.wake.notify_one();
                }
                let delay = RT::sleep(if steady {
                    shared.clock.until_tick(shared.options.report_interval)
                } else {
                    FAST_POLL_INTERVAL
                });
                runtime::first_of(vec![Box::pin(delay), Box::pin(shared.wake_observer.notified())])
                    .await;
            }
            Ok(Err(_)) | Err(_) => {
                // The status is unknown now, so keep the stale one out of the next report.
                shared.lock().postmaster.status = None;
                RT::sleep(FAST_POLL_INTERVAL).await;
            }
        }
    }
}

impl MemberRuntime {
    fn track_replay(&mut self, status: &ServerStatus, server: ServerDetails, at: BootTime) {
        let ServerStatus::Standby { replay, flushed, streaming, .. } = status else { return };
        // After a restart, PostgreSQL does not know where its local WAL ends until it gets there.
        let replays_local_wal =
            server.received.is_none() && matches!(server.replay, ReplayActivity::Replaying(_));
        let earlier = self.findings.flushed.as_ref().filter(|_| replays_local_wal);
        self.postmaster.replay.record(ReplayPoll {
            at,
            replayed: *replay,
            flushed: earlier.map_or(*flushed, |durable| durable.lsn.max(*flushed)),
            streaming: streaming.is_some(),
            activity: server.replay,
        });
    }

    /// Returns the replay backlog as of the last successful poll.
    pub fn replay_status(&self) -> Option<ReplayStatus> {
        match self.process {
            ProcessState::Following { .. } | ProcessState::Sealed { position: None, .. } => {
                self.postmaster.replay.status()
            }
            _ => None,
        }
    }

    /// Stores the observed server status. Returns whether it has changed significantly.
    fn apply_status(&mut self, status: ServerStatus, was_standby: bool) -> bool {
        self.postmaster.was_ready |= !matches!(status, ServerStatus::Starting);
        // A standby responds only once it is consistent.
        self.findings.consistent |= self.postmaster.was_ready;
        match &status {
            ServerStatus::Starting | ServerStatus::Locked { .. } => {}
            ServerStatus::Standby { flushed, primary_end, streaming, lacks_wal, .. } => {
                // A timeline that was never granted says nothing about any primary.
                if let (Some(end), Some(timeline), ProcessState::Following { epoch, .. }) =
                    (primary_end, streaming, &self.process)
                    && *epoch == timeline.epoch()
                {
                    let memory = &mut self.epoch_memory;
                    memory.primary_end = memory.primary_end.max(Some((*epoch, *end)));
                    let first = *memory.first_primary_end.get_or_insert((*epoch, *end));
                    memory.has_caught_up |= (*epoch, *flushed) >= first;
                }
                self.findings.source_lacks_wal |= lacks_wal.is_some() && !self.is_cascaded();
            }
            ServerStatus::Primary { drift, .. } => {
                self.epoch_memory.has_caught_up |= self.primary_epoch().is_some();
                if was_standby && is_standby(&self.process) {
                    let reason = "PostgreSQL was promoted manually".to_owned();
                    self.findings.distrusted = Some((Some(NoticeCode::PromotedByHand), reason));
                }
                match drift {
                    Some(drift) => _ = self.problems.insert("settings", drift.clone()),
                    None => _ = self.problems.remove("settings"),
                }
                if let (Some(_), ProcessState::Primary { confirmed, .. }) =
                    (drift, &mut self.process)
                {
                    // The settings must be written, reloaded and confirmed by a barrier again.
                    *confirmed = None;
                }
            }
        }
        let changed = self.postmaster.status.as_ref().map(change_key) != Some(change_key(&status));
        self.postmaster.status = Some(status);
        changed
    }
}

/// Times a primary's standbys, and reports at once when commits need no longer wait for one.
fn track_acks<D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    inner: &mut MemberRuntime,
    status: &ServerStatus,
) {
    let ServerStatus::Primary { flushed, standbys, .. } = status else { return };
    let Some(state) = shared.state() else { return };
    let timed_out = |timer: &AckTimer| {
        let waits = timer.stalled(&state).into_values().map(Duration::from_millis);
        waits.filter(|waited| *waited >= ack_timeout(&state.spec)).count()
    };
    let timer = &mut inner.postmaster.ack_timer;
    let before = timed_out(timer);
    timer.record(*flushed, standbys, shared.clock.now(), shared.options.report_interval);
    if timed_out(timer) != before {
        shared.wake_reporter.notify_one();
    }
}

/// Returns the parts of PostgreSQL's status whose change triggers a report to the leader.
fn change_key(status: &ServerStatus) -> (u8, usize) {
    match status {
        ServerStatus::Starting => (0, 0),
        ServerStatus::Locked { .. } => (0, 1),
        ServerStatus::Standby { streaming, .. } => (1, usize::from(streaming.is_some())),
        ServerStatus::Primary { standbys, .. } => {
            (2, standbys.values().filter(|s| s.streaming).count())
        }
    }
}

pub(super) fn is_standby(process: &ProcessState) -> bool {
    matches!(process, ProcessState::Sealed { .. } | ProcessState::Following { .. })
}

/// Checks whether the member has settled in its role, as a standby or a writable primary, and is
/// not in transition.
fn is_steady<D: Database, C: Clock>(shared: &MemberContext<D, C>, status: &ServerStatus) -> bool {
    let inner = shared.lock();
    match (&inner.process, status) {
        (ProcessState::Sealed { position: Some(_), .. }, ServerStatus::Standby { .. }) => true,
        (ProcessState::Following { .. }, ServerStatus::Standby { streaming, .. }) => {
            let unproven =
                inner.record.data != quorate_domain::member::member_record::DataMark::Intact;
            streaming.is_some() && !unproven
        }
        (
            ProcessState::Primary { promoted: true, writes_open: true, .. },
            ServerStatus::Primary { standbys, .. },
        ) => standbys.values().all(|s| s.streaming),
        _ => false,
    }
}
