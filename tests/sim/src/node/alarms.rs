//! Node-level alarms, which the node's members include in their reports.

use std::sync::Arc;

use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_host::watch;

/// Alarms of a node. Clones share them.
#[derive(Debug, Clone)]
pub struct NodeAlarms(Arc<watch::Sender<Vec<Alarm>>>);

impl NodeAlarms {
    /// Creates an empty set of alarms and a receiver for its changes.
    pub fn new() -> (Self, watch::Receiver<Vec<Alarm>>) {
        let (sender, receiver) = watch::channel(Vec::new());
        (Self(Arc::new(sender)), receiver)
    }

    /// Replaces all alarms that have this code with `wanted`.
    pub fn set(&self, code: AlarmCode, wanted: Vec<Alarm>) {
        self.0.send_if_modified(|all| {
            let before = all.clone();
            all.retain(|alarm| alarm.code != code);
            all.extend(wanted);
            *all != before
        });
    }
}
