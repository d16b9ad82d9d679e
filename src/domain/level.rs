//! The level of features that the control plane uses.
//!
//! A control plane is upgraded node by node, so controllers of two versions apply the same log, and
//! agents of two versions read the same state. What the older ones would not understand, or would
//! apply otherwise, is therefore not used before all of them are new: the leader raises the level by
//! a command once every controller and every agent has said that it knows it. It never sinks, and a
//! version that does not know the level of a store refuses the store.

use serde::{Deserialize, Serialize};

use crate::command::Reply;

/// A level: everything up to it may be used.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Level(pub u32);

impl Level {
    /// Of versions from before there were levels, and of what they understand.
    pub const FIRST: Self = Self(0);
    /// What came with the first release that has levels: kinds of alarms and notices, see `alarm`.
    pub const SECOND: Self = Self(1);
    /// Failover readiness, and the commands, events and alarms that came with it.
    pub const THIRD: Self = Self(2);
    /// The highest that this version knows. One release has one level, however many features it adds.
    pub const KNOWN: Self = Self::THIRD;

    /// Whether it is the first, which is not written down: versions from before know no field for it.
    #[allow(clippy::trivially_copy_pass_by_ref)] // serde's form
    pub fn is_first(&self) -> bool {
        *self == Self::FIRST
    }
}

impl std::fmt::Display for Level {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Raises the level. No field of it is one of another command, by which they are told apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Raise {
    /// To this one.
    pub raise_level: Level,
}

/// Applies the command.
pub fn apply(level: &mut Level, command: Raise) -> Reply {
    if command.raise_level <= *level {
        return Reply::Nothing;
    }
    *level = command.raise_level;
    Reply::Applied { operation: None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ControlState;

    #[test]
    fn it_only_rises_and_the_first_is_not_written() {
        let mut state = ControlState::default();
        let before = serde_json::to_string(&state).unwrap();
        assert!(!before.contains("level"), "{before}");
        let to = |level| Raise { raise_level: Level(level) };
        assert_eq!(apply(&mut state.level, to(2)), Reply::Applied { operation: None });
        assert_eq!(apply(&mut state.level, to(1)), Reply::Nothing);
        assert_eq!(state.level, Level(2));
        let text = serde_json::to_string(&state).unwrap();
        assert_eq!(serde_json::from_str::<ControlState>(&text).unwrap(), state);
    }
}
