//! The objects that a major version upgrade has lost. The primary reports them as alarms.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::state::alarm::{Alarm, AlarmCode};

/// Subject of the alarm about unlogged tables. No slot can have it as its name.
const UNLOGGED_SUBJECT: &str = "unlogged tables";
/// Leaves room for the member's other alarms.
const ALARMS_MAX: usize = 16;

/// Objects of the primary that an upgrade has lost, or can lose.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeLosses {
    /// Names of replication slots.
    pub slots: BTreeSet<String>,
    /// Whether they include the rows of unlogged tables.
    pub unlogged: bool,
}

impl UpgradeLosses {
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty() && !self.unlogged
    }

    /// Returns one name for each loss.
    pub fn subjects(&self) -> impl Iterator<Item = &str> {
        let unlogged = self.unlogged.then_some(UNLOGGED_SUBJECT);
        unlogged.into_iter().chain(self.slots.iter().map(String::as_str))
    }

    fn from_subjects<'a>(subjects: impl Iterator<Item = &'a str>) -> Self {
        let mut slots: BTreeSet<String> = subjects.map(str::to_owned).collect();
        Self { unlogged: slots.remove(UNLOGGED_SUBJECT), slots }
    }

    pub fn alarms(&self) -> Vec<Alarm> {
        let alarm = |subject: &str| {
            let text = match subject {
                UNLOGGED_SUBJECT => "the upgrade has emptied the unlogged tables".to_owned(),
                slot => format!("the upgrade has lost replication slot {slot}"),
            };
            Alarm::with_subject(AlarmCode::UpgradeLoss, subject, text)
        };
        self.subjects().take(ALARMS_MAX).map(alarm).collect()
    }

    pub fn from_alarms(alarms: &[Alarm]) -> Self {
        let losses = alarms.iter().filter(|alarm| alarm.code == AlarmCode::UpgradeLoss);
        Self::from_subjects(losses.map(|alarm| alarm.subject.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losses_are_found_among_other_alarms() {
        let losses = UpgradeLosses { slots: ["cdc".to_owned()].into(), unlogged: true };
        let mut alarms = losses.alarms();
        alarms.push(Alarm::with_subject(AlarmCode::LogicalSlots, "other", ""));
        assert_eq!(UpgradeLosses::from_alarms(&alarms), losses);
    }
}
