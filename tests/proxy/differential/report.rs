//! Describes a difference so that it can be reproduced.

use crate::reply::Reply;
use crate::runner::{Difference, Fault, Program};
use crate::step::Action;

/// Number of the client's steps that a report shows.
const RECENT_STEPS: usize = 12;

fn one_line(replies: &[Reply]) -> String {
    replies.iter().map(Reply::to_string).collect::<Vec<_>>().join(", ")
}

/// The reported parameters that differ, at each ReadyForQuery.
fn parameter_differences(expected: &[Reply], found: &[Reply]) -> Vec<String> {
    let mut lines = Vec::new();
    for pair in expected.iter().filter(|r| r.is_ready()).zip(found.iter().filter(|r| r.is_ready()))
    {
        if let (Reply::Ready { parameters: a, .. }, Reply::Ready { parameters: b, .. }) = pair {
            for name in a.keys().chain(b.keys().filter(|name| !a.contains_key(*name))) {
                let (expected, found) = (a.get(name), b.get(name));
                if expected != found {
                    lines.push(format!("  parameter {name}: {found:?} instead of {expected:?}"));
                }
            }
        }
    }
    lines
}

/// With `all_steps`, shows every step of every client up to the difference.
pub fn describe(program: &Program, difference: &Difference, all_steps: bool) -> String {
    let failed = &program.records[difference.index];
    let mut history = Vec::new();
    for (index, record) in program.records[..difference.index].iter().enumerate().rev() {
        let (client, action) = (record.step.client, &record.step.action);
        let own = client == failed.step.client;
        if all_steps || own || matches!(action, Action::Administer(_)) {
            let replies = one_line(&record.replies);
            history.push(format!("  {index}: client {client}: {action:?}\n      {replies:.300}"));
        }
        let begins_session = own && matches!(action, Action::Connect(_));
        if !all_steps && (begins_session || history.len() == RECENT_STEPS) {
            break;
        }
    }
    let mut lines = vec![format!("  features: {:?}", program.features)];
    lines.extend(history.into_iter().rev());
    let (index, step) = (difference.index, &failed.step);
    lines.push(format!("  differs at {index}: client {}: {:?}", step.client, step.action));
    match &difference.fault {
        Fault::State(text) => lines.push(format!("  state: {text}")),
        Fault::Replies(found) => {
            lines.push(format!("  expected: {}", one_line(&failed.replies)));
            lines.push(format!("  found:    {}", one_line(found)));
            lines.extend(parameter_differences(&failed.replies, found));
        }
    }
    lines.join("\n")
}
