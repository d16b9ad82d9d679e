//! The feature level of the control plane, for rolling upgrades.
//!
//! A control plane is upgraded node by node, so controllers of two versions apply the same Raft
//! log, and agents of two versions read the same state. Anything that older versions would not
//! understand, or would apply differently, must wait until all nodes are upgraded. The leader
//! raises the level by a command once every controller and agent has reported support for it. The
//! level never decreases, and a version refuses a store whose level it does not know.

use serde::{Deserialize, Serialize};

use crate::state::command::CommandReply;

/// A control plane feature level, for rolling upgrades. All features up to and including this level
/// may be used.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// The lowest feature level for rolling upgrades, assumed for Quorate versions that predate
    /// feature levels.
    pub const FIRST: Self = Self(0);
    /// Feature level of the first release that had levels, covering for example its alarm and
    /// notice kinds. See `alarm`.
    pub const SECOND: Self = Self(1);
    /// Feature level that adds failover readiness, with its commands, events and alarms.
    pub const THIRD: Self = Self(2);
    /// Feature level that adds node identities and replicated flush LSNs, with their commands,
    /// events and alarms.
    pub const FOURTH: Self = Self(3);
    /// Highest level that this version supports. A release adds at most one level, however many
    /// features it has.
    pub const KNOWN: Self = Self::FOURTH;

    /// Whether this is the lowest feature level for rolling upgrades. It is not serialized, because
    /// older versions have no such field.
    #[allow(clippy::trivially_copy_pass_by_ref)] // signature required by serde
    pub fn is_first(&self) -> bool {
        *self == Self::FIRST
    }
}

impl std::fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Command that raises the feature level. Commands are told apart by their field names, so no other
/// command may have this field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaiseLevelCommand {
    /// Feature level to raise the control plane to.
    pub raise_level: FeatureLevel,
}

/// Raises the control plane's feature level to the one in the command, if that is higher.
pub fn apply(level: &mut FeatureLevel, command: RaiseLevelCommand) -> CommandReply {
    if command.raise_level <= *level {
        return CommandReply::Nothing;
    }
    *level = command.raise_level;
    CommandReply::Applied { operation: None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ControlState;

    #[test]
    fn level_only_rises_and_first_is_not_serialized() {
        let mut state = ControlState::default();
        let before = serde_json::to_string(&state).unwrap();
        assert!(!before.contains("level"), "{before}");
        let to = |level| RaiseLevelCommand { raise_level: FeatureLevel(level) };
        assert_eq!(apply(&mut state.level, to(2)), CommandReply::Applied { operation: None });
        assert_eq!(apply(&mut state.level, to(1)), CommandReply::Nothing);
        assert_eq!(state.level, FeatureLevel(2));
        let text = serde_json::to_string(&state).unwrap();
        assert_eq!(serde_json::from_str::<ControlState>(&text).unwrap(), state);
    }
}
