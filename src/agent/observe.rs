//! Observer task: polls PostgreSQL for its role and replication status.

use std::sync::Arc;
use std::time::Duration;

use quorate_domain::alarm::{Alarm, AlarmCode, NoticeCode};
use quorate_domain::reconcile::Process;
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Runtime};

use crate::driver::{Database, Seen};
use crate::shared::{Inner, Shared};

/// Polling interval while the member is in transition.
const FAST: Duration = Duration::from_millis(100);
const ANSWER: Duration = Duration::from_secs(2);

pub(super) async fn run<RT: Runtime, D: Database, C: Clock>(shared: Arc<Shared<D, C>>) {
    loop {
        let before = {
            let inner = shared.lock();
            let running = !matches!(inner.process, Process::Down | Process::Ending);
            running.then(|| (inner.life.guard.clone(), is_standby(&inner.process)))
        };
        let Some((guard, was_standby)) = before else {
            RT::sleep(FAST).await;
            continue;
        };
        match RT::timeout(ANSWER, shared.database.observe()).await {
            Ok(Ok(seen)) => {
                let settled = settled(&shared, &seen);
                let lacking = match &seen {
                    Seen::Standby { lacks_wal, .. } => lacks_wal.clone(),
                    _ => None,
                };
                let lacks = lacking.is_some();
                let drifts = matches!(&seen, Seen::Primary { drift: Some(_), .. });
                let changed = {
                    let inner = &mut *shared.lock();
                    if inner.life.guard != guard {
                        // The response is from a server that has since exited.
                        continue;
                    }
                    inner.take_in(seen, was_standby)
                };
                let still = shared.lock().symptoms.source_lacks_wal;
                match lacking {
                    Some(why) => {
                        let text = format!("{why}: the member has to be copied");
                        shared.raise(Alarm::new(AlarmCode::WalMissing, text));
                    }
                    None if !still => shared.set_alarms(&[AlarmCode::WalMissing], Vec::new()),
                    None => {}
                }
                if changed || lacks || drifts {
                    shared.news.notify_one();
                    shared.wake.notify_one();
                }
                let pause = RT::sleep(if settled { shared.options.report_every } else { FAST });
                runtime::first_of(vec![Box::pin(pause), Box::pin(shared.look.notified())]).await;
            }
            Ok(Err(_)) | Err(_) => {
                // The status is unknown now, so keep the stale one out of the next report.
                shared.lock().life.seen = None;
                RT::sleep(FAST).await;
            }
        }
    }
}

impl Inner {
    /// Stores the observed server status. Returns whether it has changed significantly.
    fn take_in(&mut self, seen: Seen, was_standby: bool) -> bool {
        self.life.was_ready |= !matches!(seen, Seen::Starting);
        // A standby responds only once it is consistent.
        self.symptoms.consistent |= self.life.was_ready;
        match &seen {
            Seen::Starting => {}
            Seen::Standby { primary_end, streaming, lacks_wal, .. } => {
                // A timeline that was never granted says nothing about any primary.
                if let (Some(end), Some(timeline), Process::Following { epoch, .. }) =
                    (primary_end, streaming, &self.process)
                    && *epoch == timeline.epoch()
                {
                    self.past.primary_end = self.past.primary_end.max(Some((*epoch, *end)));
                }
                self.symptoms.source_lacks_wal |= lacks_wal.is_some() && !self.is_cascaded();
            }
            Seen::Primary { drift, .. } => {
                if was_standby && is_standby(&self.process) {
                    let why = "somebody promoted it by hand".to_owned();
                    self.symptoms.distrusted = Some((Some(NoticeCode::PromotedByHand), why));
                }
                match drift {
                    Some(drift) => _ = self.problems.insert("settings", drift.clone()),
                    None => _ = self.problems.remove("settings"),
                }
                if let (Some(_), Process::Primary { confirmed, .. }) = (drift, &mut self.process) {
                    // The settings must be written, reloaded and confirmed by a barrier again.
                    *confirmed = None;
                }
            }
        }
        let changed = self.life.seen.as_ref().map(kind) != Some(kind(&seen));
        self.life.seen = Some(seen);
        changed
    }
}

/// Returns the parts of a status whose change triggers a report.
fn kind(seen: &Seen) -> (u8, usize) {
    match seen {
        Seen::Starting => (0, 0),
        Seen::Standby { streaming, .. } => (1, usize::from(streaming.is_some())),
        Seen::Primary { standbys, .. } => (2, standbys.values().filter(|s| s.streaming).count()),
    }
}

fn is_standby(process: &Process) -> bool {
    matches!(process, Process::Sealed { .. } | Process::Following { .. })
}

/// Checks whether the member is in a steady state.
fn settled<D: Database, C: Clock>(shared: &Shared<D, C>, seen: &Seen) -> bool {
    let inner = shared.lock();
    match (&inner.process, seen) {
        (Process::Sealed { position: Some(_), .. }, Seen::Standby { .. }) => true,
        (Process::Following { .. }, Seen::Standby { streaming, .. }) => {
            let unproven = inner.record.data != quorate_domain::record::DataMark::Intact;
            streaming.is_some() && !unproven
        }
        (
            Process::Primary { promoted: true, writes_open: true, .. },
            Seen::Primary { standbys, .. },
        ) => standbys.values().all(|s| s.streaming),
        _ => false,
    }
}
