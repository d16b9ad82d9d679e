//! `hactl operation`: lists, shows, waits for and cancels operations.

use clap::{Args, Subcommand};
use quorate_pb::{text, v1};

use crate::CommandContext;
use crate::failure::Failure;
use crate::operate::operation_wait::{WaitArgs, await_operation};
use crate::operate::switchover::requested_by;
use crate::render::output::{self, time};
use crate::render::table::{CellText, Column, Screen, Tone, render};

/// Arguments of `hactl operation`.
#[derive(Debug, Args)]
pub(crate) struct OperationArgs {
    #[command(subcommand)]
    verb: OperationCommand,
}

#[derive(Debug, Subcommand)]
enum OperationCommand {
    /// List running and scheduled operations
    List {
        /// Include the last 50 finished operations
        #[arg(short, long)]
        all: bool,
    },
    /// Show one operation
    Show {
        /// The operation ID. Default: the latest
        #[arg(value_name = "ID", default_value_t = 0, hide_default_value = true)]
        id: u64,
    },
    /// Wait for an operation to finish
    Wait {
        /// The operation ID
        #[arg(value_name = "ID")]
        id: u64,
    },
    /// Cancel a scheduled operation, a job on a standby, a rolling restart, or an upgrade before
    /// its commit
    Cancel {
        /// The operation ID
        #[arg(value_name = "ID")]
        id: u64,
    },
}

const COLUMNS: [Column; 6] = [
    Column::new("ID").right(),
    Column::new("OPERATION").shrinkable(),
    Column::new("STATE"),
    Column::new("TIME").shrinkable(),
    Column::new("BY").optional(1),
    Column::new("RESULT").prose(),
];

pub(crate) async fn run(mut context: CommandContext, args: &OperationArgs) -> Result<(), Failure> {
    let cluster = context.cluster().await?;
    match args.verb {
        OperationCommand::List { all } => {
            let response = context.client.operations(&cluster, all).await?;
            output::value(context.format, &response, || {
                table(&response.operations, Screen::stdout())
            })
        }
        OperationCommand::Show { id } => {
            let operation = context.client.get_operation(&cluster, id).await?;
            output::value(context.format, &operation, || format_operation(&operation))
        }
        OperationCommand::Wait { id } => {
            let operation = context.client.get_operation(&cluster, id).await?;
            let operation = match operation.state() {
                v1::OperationState::Scheduled => context.client.follow(operation).await?,
                _ => operation,
            };
            match operation.state() {
                v1::OperationState::Scheduled => Err(Failure::StillRunning(id)),
                _ => {
                    await_operation(
                        context,
                        Some(operation),
                        &WaitArgs { no_wait: false },
                        format_operation,
                    )
                    .await
                }
            }
        }
        OperationCommand::Cancel { id } => {
            let request = v1::CancelOperationRequest {
                cluster,
                operation: id,
                requested_by: requested_by(),
                ..Default::default()
            };
            let operation = context.client.cancel(request).await?;
            output::value(context.format, &operation, || format_operation(&operation))
        }
    }
}

/// Returns a short description of an operation, such as `switchover to b`.
pub(crate) fn describe_operation(operation: &v1::Operation) -> String {
    let name = |kind: i32| text::of::<v1::OperationKind>(kind);
    let mut out = match operation.later() {
        v1::OperationKind::Unspecified => name(operation.kind),
        _ => name(operation.later),
    };
    if !operation.member.is_empty() {
        out.push_str(&format!(" of {}", operation.member));
    }
    if !operation.target.is_empty() {
        out.push_str(&format!(" to {}", operation.target));
    }
    if operation.to_major != 0 {
        out.push_str(&format!(" to PostgreSQL {}", operation.to_major));
    }
    out
}

/// Returns the progress of a running operation, or the result of a finished one.
fn progress_or_result(operation: &v1::Operation) -> String {
    match operation.state() {
        v1::OperationState::Done if operation.primary.is_empty() => String::new(),
        v1::OperationState::Done => format!("{} is primary", operation.primary),
        v1::OperationState::Running => operation.progress.clone(),
        _ => operation.failure.clone(),
    }
}

/// Formats an operation as one line.
pub(crate) fn format_operation(operation: &v1::Operation) -> String {
    let state = text::of::<v1::OperationState>(operation.state);
    let mut out = format!("operation {}: {}, {state}", operation.id, describe_operation(operation));
    if operation.state() == v1::OperationState::Scheduled {
        out.push_str(&format!(" for {}", time(operation.scheduled_unix_ms)));
    }
    let result = progress_or_result(operation);
    if !result.is_empty() {
        out.push_str(&format!(": {result}"));
    }
    out
}

fn table(operations: &[v1::Operation], screen: Screen) -> String {
    if operations.is_empty() {
        return "no running or scheduled operations".to_owned();
    }
    let row = |o: &v1::Operation| -> Vec<CellText> {
        let tone = match o.state() {
            v1::OperationState::Done => Tone::Good,
            v1::OperationState::Failed => Tone::Bad,
            v1::OperationState::Running => Tone::Changing,
            _ => Tone::Plain,
        };
        let state = text::of::<v1::OperationState>(o.state);
        let at = [o.ended_unix_ms, o.started_unix_ms, o.scheduled_unix_ms];
        let at = at.into_iter().find(|at| *at > 0).unwrap_or_default();
        vec![
            o.id.to_string().into(),
            describe_operation(o).into(),
            CellText::toned(state, tone),
            time(at).into(),
            o.requested_by.clone().into(),
            progress_or_result(o).into(),
        ]
    };
    let rows: Vec<Vec<CellText>> = operations.iter().map(row).collect();
    render(&COLUMNS, &rows, screen)
}
