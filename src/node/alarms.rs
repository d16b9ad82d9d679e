//! Alarms about the node itself. They are reported through its members, because that is where
//! operators look.

use std::sync::Arc;

use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_host::watch;

/// The node's alarms, set by several tasks. Clones share them.
#[derive(Debug, Clone)]
pub(super) struct NodeAlarms(Arc<watch::Sender<Vec<Alarm>>>);

impl NodeAlarms {
    pub(super) fn new() -> (Self, watch::Receiver<Vec<Alarm>>) {
        let (sender, receiver) = watch::channel(Vec::new());
        (Self(Arc::new(sender)), receiver)
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Vec<Alarm>> {
        self.0.subscribe()
    }

    /// Sets or clears the alarm with this code and `subject`.
    pub(super) fn set_about(&self, code: AlarmCode, subject: &str, wanted: Option<Alarm>) {
        self.replace_matching(|alarm| alarm.key() == (code, subject), wanted);
    }

    /// Replaces all alarms that have one of these codes with `wanted`.
    pub(super) fn set(&self, codes: &[AlarmCode], wanted: Vec<Alarm>) {
        self.replace_matching(|alarm| codes.contains(&alarm.code), wanted);
    }

    fn replace_matching(
        &self,
        is_replaced: impl Fn(&Alarm) -> bool,
        wanted: impl IntoIterator<Item = Alarm>,
    ) {
        self.0.send_if_modified(|all| {
            let before = all.clone();
            all.retain(|alarm| !is_replaced(alarm));
            all.extend(wanted);
            *all != before
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_one_code_keeps_other_alarms() {
        let (alarms, mut receiver) = NodeAlarms::new();
        let low = Alarm::with_subject(AlarmCode::SpaceLow, "/raft", "low");
        let down = Alarm::new(AlarmCode::ControllerDown, "down");
        let space = [AlarmCode::SpaceLow, AlarmCode::SpaceCritical];
        alarms.set(&space, vec![low.clone()]);
        alarms.set(&[AlarmCode::ControllerDown], vec![down.clone()]);
        assert_eq!(*receiver.borrow_and_update(), [low, down.clone()]);
        alarms.set(&[AlarmCode::ControllerDown], vec![down.clone()]);
        assert!(!receiver.has_changed());
        alarms.set(&space, Vec::new());
        assert_eq!(*receiver.borrow_and_update(), [down]);
    }
}
