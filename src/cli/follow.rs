//! Waits for an operation to complete and shows its progress.
//!
//! A command that starts an operation includes `#[command(flatten)] wait: Wait` in its arguments,
//! which adds `--no-wait`, and ends by calling [`finish`].

use std::time::Duration;

use clap::Args;
use quorate_pb::v1;
use tokio::signal::unix::{SignalKind, signal};

use crate::failure::Failure;
use crate::operation::{one, what};
use crate::progress::Progress;
use crate::{Context, output};

/// Interval at which the elapsed time in the progress line is updated.
const TICK: Duration = Duration::from_millis(100);

/// The `--no-wait` option.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(super) struct Wait {
    /// Return as soon as the operation has started
    #[arg(long)]
    pub(super) no_wait: bool,
}

/// Waits for an operation to complete and prints its result. `done` formats the human-readable text
/// on success. SIGINT and the deadline stop the wait, not the operation.
pub(super) async fn finish(
    mut context: Context,
    begun: Option<v1::Operation>,
    wait: &Wait,
    done: impl FnOnce(&v1::Operation) -> String,
) -> Result<(), Failure> {
    let begun = begun
        .ok_or_else(|| Failure::refused("the answer names no operation", "see `hactl history`"))?;
    let people = context.format.is_for_people();
    let scheduled = begun.state() == v1::OperationState::Scheduled;
    if people && begun.state() == v1::OperationState::Running {
        output::note(&format!("{} began", title(&begun)))?;
    }
    let ended = if wait.no_wait || scheduled { begun } else { follow(&mut context, begun).await? };
    if !people {
        output::value(context.format, &ended, String::new)?;
    }
    match ended.state() {
        v1::OperationState::Done if people => output::line(done(&ended)),
        v1::OperationState::Done => Ok(()),
        v1::OperationState::Scheduled if people => output::line(one(&ended)),
        v1::OperationState::Scheduled => Ok(()),
        v1::OperationState::Cancelled => Err(Failure::refused(
            format!("operation {} was {}", ended.id, ended.failure),
            "see `hactl history`",
        )),
        v1::OperationState::Failed => Err(Failure::refused(
            format!("operation {} failed: {}", ended.id, ended.failure),
            "see `hactl status` and `hactl history`",
        )),
        _ if wait.no_wait => Ok(()),
        _ => Err(Failure::StillRunning(ended.id)),
    }
}

/// Returns the operation once it has completed, or as it is at the deadline.
async fn follow(context: &mut Context, begun: v1::Operation) -> Result<v1::Operation, Failure> {
    let (id, name) = (begun.id, title(&begun));
    let mut interrupt = signal(SignalKind::interrupt())?;
    let progress = std::cell::RefCell::new(Progress::new(context.format));
    progress.borrow_mut().show(&name);
    let ended = context.client.follow_with(begun, |known| {
        if !known.progress.is_empty() {
            progress.borrow_mut().show(&format!("{name}: {}", known.progress));
        }
    });
    let mut ended = std::pin::pin!(ended);
    let mut tick = tokio::time::interval(TICK);
    loop {
        tokio::select! {
            ended = &mut ended => return Ok(ended?),
            _ = interrupt.recv() => return Err(Failure::Interrupted(id)),
            _ = tick.tick() => progress.borrow_mut().tick(),
        }
    }
}

/// Formats a title such as `operation 3: switchover to b of cluster main`.
fn title(operation: &v1::Operation) -> String {
    format!("operation {}: {} of cluster {}", operation.id, what(operation), operation.cluster)
}
