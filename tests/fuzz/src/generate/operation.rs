//! Generates operator commands.

use quorate_domain::ClusterState;
use quorate_domain::state::command::Change;
use quorate_domain::state::operation::{OperationStep, Restart, ScheduledAction};
use quorate_domain::state::request_token::RequestToken;
use quorate_types::{Epoch, WallMillis};

use super::{guard, member};
use crate::input::FuzzInput;

/// Generates a command that starts, advances or finishes an operation or a pause.
pub fn operation(input: &mut FuzzInput<'_>, state: &ClusterState, current: Epoch) -> Change {
    let next_operation = state.next_operation;
    match input.below(12) {
        0 => Change::StartRestart {
            expect_epoch: current,
            restart: restart(input),
            deadline_ms: input.number(0),
            by: input.text(),
        },
        1 => Change::StartReload { member: member(input), by: input.text() },
        2 => Change::StartReinitialise {
            expect_epoch: current,
            member: member(input),
            deadline_ms: input.number(0),
            by: input.text(),
        },
        3 => Change::StepOperation {
            operation: input.number(next_operation),
            step: match input.below(3) {
                0 => OperationStep::Restart(member(input)),
                1 => OperationStep::HandOver(member(input)),
                _ => OperationStep::Copy,
            },
        },
        4 => Change::Schedule {
            at: WallMillis(input.number(1)),
            what: scheduled_operation(input),
            by: input.text(),
        },
        5 => {
            let change = Box::new(match input.below(3) {
                0 => Change::StartSwitchover {
                    expect_epoch: current,
                    target: member(input),
                    by: input.text(),
                    requires_slots: false,
                },
                1 => Change::StartRestart {
                    expect_epoch: current,
                    restart: restart(input),
                    deadline_ms: input.number(0),
                    by: input.text(),
                },
                _ => Change::Resume {
                    over: input.option(|i| WallMillis(i.number(1))),
                    by: input.text(),
                },
            });
            Change::StartScheduled { operation: input.number(next_operation), change }
        }
        6 => Change::CancelOperation { operation: input.number(next_operation), by: input.text() },
        7 => Change::Pause { until: input.option(|i| WallMillis(i.number(1))), by: input.text() },
        8 => Change::Resume { over: input.option(|i| WallMillis(i.number(1))), by: input.text() },
        9 => Change::Requested {
            // Few distinct IDs, so that some repeat.
            token: RequestToken { id: input.below(3).to_string(), content: input.number(1) },
            change: Box::new(Change::Resume { over: None, by: input.text() }),
        },
        10 => {
            Change::StartRestore { expect_epoch: current, member: member(input), by: input.text() }
        }
        _ => Change::StartSwitchover {
            expect_epoch: current,
            target: member(input),
            by: input.text(),
            requires_slots: false,
        },
    }
}

fn restart(input: &mut FuzzInput<'_>) -> Restart {
    match input.below(3) {
        0 => Restart::Member { member: member(input), guard: guard(input) },
        1 => Restart::Primary { member: member(input) },
        _ => {
            let named = input.list(4, |i| (member(i), guard(i)));
            Restart::Rolling { guards: named.into_iter().collect() }
        }
    }
}

fn scheduled_operation(input: &mut FuzzInput<'_>) -> ScheduledAction {
    match input.flag() {
        true => ScheduledAction::Switchover { target: input.option(member) },
        false => ScheduledAction::Restart {
            member: input.option(member),
            pending_only: input.flag(),
            in_place: input.flag(),
        },
    }
}
