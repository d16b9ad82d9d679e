//! Reports the refusal of a machine, on the controller that refuses it and on that machine.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_domain::protocol::machine::{MachineClaim, MachineRefusal, RefusedMachine};
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_domain::status::view::NodeView;
use quorate_host::clock::boot_now;
use quorate_host::watch;
use quorate_types::BootTime;
use quorate_types::lock::MutexExt as _;
use tokio::sync::Notify;
use tonic::Status;
use tonic::metadata::AsciiMetadataValue;
use tracing::warn;

use crate::alarms::NodeAlarms;

/// gRPC metadata key that marks the refusal of a machine.
const REFUSAL_HEADER: &str = "quorate-machine-refused";
/// Its value if the Raft leader knows that another machine is the node.
const FINAL: &str = "final";
/// A shorter refusal raises no alarm: a DNS change or a move was still on its way.
const ALARM_DELAY: Duration = Duration::from_secs(2);
/// Time after its last call at which a refused machine counts as stopped.
const REFUSAL_TTL: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum interval between two warnings on a refused machine.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of alarms, which leaves room for a member's others.
const ALARMS_MAX: usize = 8;

struct RefusedRun {
    machine: RefusedMachine,
    first: BootTime,
    last: BootTime,
}

impl RefusedRun {
    fn is_lasting(&self) -> bool {
        self.last.since(self.first) >= ALARM_DELAY
            || matches!(self.machine.refusal, MachineRefusal::OtherHardware(_))
    }
}

/// The machines that this controller has recently refused.
#[derive(Default)]
pub(crate) struct RefusalLog {
    runs: Mutex<BTreeMap<u64, RefusedRun>>,
    added: Notify,
    /// Those that keep calling.
    pub(crate) lasting: watch::Sender<Vec<RefusedMachine>>,
}

impl RefusalLog {
    /// Records a refusal, and returns the status for the caller.
    pub(super) fn record(&self, machine: RefusedMachine, is_final: bool) -> Status {
        let mut status = Status::permission_denied(describe(&machine));
        let kind = AsciiMetadataValue::from_static(if is_final { FINAL } else { "tentative" });
        status.metadata_mut().insert(REFUSAL_HEADER, kind);
        let (mut runs, last) = (self.runs.lock_unpoisoned(), boot_now());
        let first = runs.get(&machine.claim.run).map_or(last, |run| run.first);
        runs.insert(machine.claim.run, RefusedRun { machine, first, last });
        self.added.notify_one();
        status
    }

    pub(super) fn forget(&self, admitted: &MachineClaim) {
        self.runs.lock_unpoisoned().remove(&admitted.run);
    }

    /// Maintains `lasting` and the alarms, until the future is dropped.
    pub(crate) async fn publish(&self, alarms: NodeAlarms) {
        loop {
            if self.runs.lock_unpoisoned().is_empty() && self.lasting.borrow().is_empty() {
                self.added.notified().await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            // A restarted copy has another run, but is the same machine.
            let machines: BTreeMap<String, RefusedMachine> = {
                let (mut runs, now) = (self.runs.lock_unpoisoned(), boot_now());
                runs.retain(|_, run| now.since(run.last) < REFUSAL_TTL);
                let lasting = runs.values().filter(|run| run.is_lasting());
                lasting.map(|run| (subject(&run.machine), run.machine.clone())).collect()
            };
            let before = self.lasting.send_replace(machines.values().cloned().collect());
            let is_new = |m: &&RefusedMachine| before.iter().all(|b| subject(b) != subject(m));
            for machine in machines.values().filter(is_new) {
                warn!(hint = %machine.hint(), "{machine}");
            }
            let wanted = machines.iter().take(ALARMS_MAX).map(|(subject, machine)| {
                Alarm::with_subject(AlarmCode::NodeCopy, subject, describe(machine))
            });
            alarms.set(&[AlarmCode::NodeCopy], wanted.collect());
        }
    }
}

fn subject(machine: &RefusedMachine) -> String {
    format!("{} {}", machine.claim.node, machine.claim.address)
}

fn describe(machine: &RefusedMachine) -> String {
    format!("{machine}; {}", machine.hint())
}

/// The controllers' refusals of this machine. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct OwnRefusal {
    warned_at: Arc<Mutex<Option<BootTime>>>,
    last_final: watch::Sender<String>,
}

impl OwnRefusal {
    /// Examines the status of a failed call.
    pub(crate) fn note(&self, status: &Status) {
        let Some(kind) = status.metadata().get(REFUSAL_HEADER) else { return };
        if kind == FINAL {
            self.last_final.send_replace(status.message().to_owned());
        }
        let (mut warned_at, now) = (self.warned_at.lock_unpoisoned(), boot_now());
        if warned_at.is_none_or(|at| now.since(at) >= WARNING_INTERVAL) {
            *warned_at = Some(now);
            warn!(reason = status.message(), "a controller refuses this machine");
        }
    }

    /// Returns the reason once another machine is the node while PostgreSQL runs on this one, where
    /// it could acknowledge commits in a member's name.
    pub(crate) async fn until_replaced(self, view: watch::Receiver<Arc<NodeView>>) -> String {
        let mut refusals = self.last_final.subscribe();
        loop {
            refusals.changed_or_pending().await;
            let reason = refusals.borrow_and_update().clone();
            let view = view.get();
            if view.agent.iter().any(|agent| agent.members.iter().any(|member| member.responsive)) {
                return reason;
            }
        }
    }
}
