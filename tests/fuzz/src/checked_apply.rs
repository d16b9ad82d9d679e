//! Applies domain commands and checks the properties that must hold after any of them.

use quorate_domain::state::invariants;
use quorate_domain::{Command, CommandReply, ControlState, RaftPosition, apply};

/// Applies a command and panics if `apply` violates its contract: a rejected or no-op command
/// changes nothing, and all invariants hold afterward.
pub fn step(state: &mut ControlState, position: RaftPosition, command: &Command) -> CommandReply {
    let before = state.clone();
    let reply = apply(state, position, command);
    if matches!(reply, CommandReply::Applied { .. }) {
        let violations = invariants::check_command(&before, command);
        assert!(violations.is_empty(), "{violations:?} by {command:?} on {before:?}");
    } else {
        assert!(*state == before, "{reply:?} changed the state: {command:?}");
    }
    if let CommandReply::Rejected(rejection) = &reply {
        assert!(!rejection.rule().name.is_empty() && !rejection.to_string().is_empty());
    }
    let violations = invariants::check(state);
    assert!(violations.is_empty(), "{violations:?} after {command:?} on {before:?}");
    let violations = invariants::check_step(&before, state);
    assert!(violations.is_empty(), "{violations:?} after {command:?} on {before:?}");
    reply
}

/// Applies commands in order and replays them at the end, to check that every node would reach the
/// same state.
pub struct CheckedLog {
    initial: ControlState,
    state: ControlState,
    applied: Vec<(RaftPosition, Command, CommandReply)>,
}

impl CheckedLog {
    pub fn new(state: ControlState) -> Self {
        Self { initial: state.clone(), state, applied: Vec::new() }
    }

    pub fn state(&self) -> &ControlState {
        &self.state
    }

    /// Applies one command with the checks of [`step`].
    pub fn apply(&mut self, position: RaftPosition, command: Command) -> &CommandReply {
        let reply = step(&mut self.state, position, &command);
        self.applied.push((position, command, reply));
        &self.applied[self.applied.len() - 1].2
    }

    /// Replays all commands and returns the final state. Panics if the replay differs.
    pub fn finish(mut self) -> ControlState {
        for (position, command, reply) in &self.applied {
            let replayed = apply(&mut self.initial, *position, command);
            assert!(
                replayed == *reply,
                "replies differ ({reply:?}, then {replayed:?}) for {command:?}"
            );
        }
        assert!(
            self.initial == self.state,
            "two nodes applied the same commands but have different states"
        );
        assert_snapshot_round_trip(&self.state);
        self.state
    }
}

/// Asserts that the state survives a snapshot round trip.
fn assert_snapshot_round_trip(state: &ControlState) {
    let bytes = serde_json::to_vec(state).expect("serialize the state");
    let decoded: ControlState = serde_json::from_slice(&bytes).expect("deserialize the state");
    assert!(
        decoded == *state,
        "the state changed in a snapshot round trip: {}",
        String::from_utf8_lossy(&bytes)
    );
}
