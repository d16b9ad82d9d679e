//! Waits for an operation to complete and shows its progress.
//!
//! A command that starts an operation includes `#[command(flatten)] wait: Wait` in its arguments,
//! which adds `--no-wait`, and ends by calling [`await_operation`].

use std::time::Duration;

use clap::Args;
use quorate_pb::v1;
use tokio::signal::unix::{SignalKind, signal};

use crate::CommandContext;
use crate::failure::Failure;
use crate::operate::operation::{describe_operation, format_operation};
use crate::render::output;
use crate::render::progress::Progress;

/// Interval at which the elapsed time in the progress line is updated.
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// The `--no-wait` option.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct WaitArgs {
    /// Return as soon as the operation has started
    #[arg(long)]
    pub(crate) no_wait: bool,
}

/// Waits for an operation to complete and prints its result. `done` formats the human-readable text
/// on success. SIGINT and the deadline stop the wait, not the operation.
pub(crate) async fn await_operation(
    mut context: CommandContext,
    started: Option<v1::Operation>,
    wait: &WaitArgs,
    done: impl FnOnce(&v1::Operation) -> String,
) -> Result<(), Failure> {
    let finished = follow_operation(&mut context, started, wait).await?;
    match finished.state() {
        _ if !context.format.is_human_readable() => {
            output::value(context.format, &finished, String::new)?;
        }
        v1::OperationState::Done => output::line(done(&finished))?,
        v1::OperationState::Scheduled => output::line(format_operation(&finished))?,
        _ => {}
    }
    check_outcome(&finished, wait)
}

/// Announces an operation and shows its progress. Returns its last known state.
pub(crate) async fn follow_operation(
    context: &mut CommandContext,
    started: Option<v1::Operation>,
    wait: &WaitArgs,
) -> Result<v1::Operation, Failure> {
    let started = started.ok_or_else(|| {
        Failure::refused("the response contains no operation", "see `hactl history`")
    })?;
    if context.format.is_human_readable() && started.state() == v1::OperationState::Running {
        output::note(&format!("{} started", title(&started)))?;
    }
    match wait.no_wait || started.state() == v1::OperationState::Scheduled {
        true => Ok(started),
        false => follow_with_progress(context, started).await,
    }
}

/// Fails if an operation failed, was canceled, or was awaited and is still running.
pub(crate) fn check_outcome(finished: &v1::Operation, wait: &WaitArgs) -> Result<(), Failure> {
    match finished.state() {
        v1::OperationState::Done | v1::OperationState::Scheduled => Ok(()),
        v1::OperationState::Cancelled => Err(Failure::refused(
            format!("operation {} was {}", finished.id, finished.failure),
            "see `hactl history`",
        )),
        v1::OperationState::Failed => Err(Failure::refused(
            format!("operation {} failed: {}", finished.id, finished.failure),
            "see `hactl status` and `hactl history`",
        )),
        _ if wait.no_wait => Ok(()),
        _ => Err(Failure::StillRunning(finished.id)),
    }
}

/// Shows the progress of a cluster operation, and returns its state once it has completed or at the
/// deadline.
async fn follow_with_progress(
    context: &mut CommandContext,
    started: v1::Operation,
) -> Result<v1::Operation, Failure> {
    let (id, name) = (started.id, title(&started));
    let mut interrupt = signal(SignalKind::interrupt())?;
    let progress = std::cell::RefCell::new(Progress::new(context.format));
    progress.borrow_mut().show(&name);
    let finished = context.client.follow_with(started, |current| {
        if !current.progress.is_empty() {
            progress.borrow_mut().show(&format!("{name}: {}", current.progress));
        }
    });
    let mut finished = std::pin::pin!(finished);
    let mut tick = tokio::time::interval(TICK_INTERVAL);
    loop {
        tokio::select! {
            finished = &mut finished => return Ok(finished?),
            _ = interrupt.recv() => return Err(Failure::Interrupted(id)),
            _ = tick.tick() => progress.borrow_mut().tick(),
        }
    }
}

/// Formats a title such as `operation 3: switchover to b of cluster main`.
fn title(operation: &v1::Operation) -> String {
    format!(
        "operation {}: {} of cluster {}",
        operation.id,
        describe_operation(operation),
        operation.cluster
    )
}
