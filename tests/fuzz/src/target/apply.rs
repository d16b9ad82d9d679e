//! Fuzz target for `domain::apply`: arbitrary commands on any reachable state.

use quorate_domain::Command;
use quorate_domain::apply::RaftPosition;
use quorate_types::WallMillis;

use crate::checked_apply::CheckedLog;
use crate::input::FuzzInput;
use crate::{generate, states};

/// Maximum number of commands per input. More would only slow fuzzing down, since few commands
/// reach any state.
const STEPS_MAX: usize = 48;

/// The first byte selects the initial state. The rest is a list of commands: JSON if it starts with
/// `[`, otherwise generated from the bytes.
pub fn run(bytes: &[u8]) {
    let mut input = FuzzInput::new(bytes);
    let mut log = CheckedLog::new(states::state(input.byte()));
    let rest = input.rest();
    if rest.first() == Some(&b'[') {
        apply_json(&mut log, rest);
    } else {
        apply_generated(&mut log, &mut FuzzInput::new(rest));
    }
    log.finish();
}

fn apply_json(log: &mut CheckedLog, text: &[u8]) {
    let Ok(commands) = serde_json::from_slice::<Vec<Command>>(text) else { return };
    for (index, command) in commands.into_iter().take(STEPS_MAX).enumerate() {
        let again = serde_json::to_vec(&command).expect("serialize the command");
        let again: Command = serde_json::from_slice(&again).expect("deserialize the command");
        assert_eq!(command, again, "the command changed in a serialization round trip");
        log.apply(RaftPosition { term: 1, index: index as u64 }, command);
    }
}

fn apply_generated(log: &mut CheckedLog, input: &mut FuzzInput<'_>) {
    let mut term = 1;
    for index in 0..STEPS_MAX {
        if input.is_empty() {
            break;
        }
        if input.rarely() {
            term += 1;
        }
        let at = WallMillis(states::BASE_TIME.0 + index as u64 * 1000);
        let command = generate::command(input, log.state(), at, term);
        log.apply(RaftPosition { term, index: index as u64 }, command);
    }
}
