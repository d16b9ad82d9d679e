//! `hactl history`: the event history of a cluster.

use clap::Args;
use quorate_pb::v1;

use crate::CommandContext;
use crate::failure::Failure;
use crate::inspect::leaderless::LeaderResult;
use crate::render::output::{self, Format, time};
use crate::render::table::{CellText, Column, Screen, render};
use crate::target::ClusterArg;

/// Arguments of `hactl history`.
#[derive(Debug, Args)]
pub(crate) struct HistoryArgs {
    #[command(flatten)]
    pub(crate) target: ClusterArg,
    /// Keep running, and show new events
    #[arg(short, long)]
    follow: bool,
    /// Number of most recent events to show: 1 to 400
    #[arg(short = 'n', long, default_value_t = 30, value_name = "N",
          value_parser = clap::value_parser!(u32).range(1..=400))]
    limit: u32,
}

const COLUMNS: [Column; 4] = [
    Column::new("ID").right(),
    Column::new("TIME").shrinkable(),
    Column::new("TL").right().optional(1),
    Column::new("EVENT").prose(),
];

pub(crate) async fn run(mut context: CommandContext, args: &HistoryArgs) -> Result<(), Failure> {
    let cluster = context.cluster().await?;
    let response = match leader_history(&mut context, &cluster, args.limit).await? {
        LeaderResult::Response(response) => response,
        LeaderResult::Leaderless(_) => {
            output::note(
                "warning: no Raft leader; this history comes from one node and may be out of \
                 date",
            )?;
            context.client.history_of_any(&cluster, args.limit).await?
        }
    };
    if args.follow {
        for event in &response.events {
            show(context.format, event)?;
        }
        let last = response.events.last().map_or(0, |e| e.id);
        return follow(context, cluster, last).await;
    }
    output::value(context.format, &response, || table(&response.events, Screen::stdout()))
}

async fn leader_history(
    context: &mut CommandContext,
    cluster: &str,
    limit: u32,
) -> Result<LeaderResult<v1::HistoryResponse>, Failure> {
    let (cluster, after_event, linearizable) = (cluster.to_owned(), 0, true);
    let request = v1::HistoryRequest { cluster, after_event, limit, linearizable };
    context
        .ask_leader(|mut c| {
            let request = request.clone();
            async move { c.history(request).await }
        })
        .await
}

/// Formats events as a table.
pub(crate) fn table(events: &[v1::Event], screen: Screen) -> String {
    if events.is_empty() {
        return "no events yet".to_owned();
    }
    let rows: Vec<Vec<CellText>> = events
        .iter()
        .map(|e| {
            let (id, epoch) = (e.id.to_string(), e.epoch.to_string());
            vec![id.into(), time(e.at_unix_ms).into(), epoch.into(), e.text.clone().into()]
        })
        .collect();
    render(&COLUMNS, &rows, screen)
}

fn show(format: Format, event: &v1::Event) -> Result<(), Failure> {
    output::item(format, event, || {
        let (at, epoch) = (time(event.at_unix_ms), event.epoch);
        format!("{:>6}  {at}  timeline {epoch:>3}  {}", event.id, event.text)
    })
}

/// Prints new events from whichever node responds, without gaps or duplicates.
async fn follow(
    mut context: CommandContext,
    cluster: String,
    mut last: u64,
) -> Result<(), Failure> {
    loop {
        let request = v1::WatchHistoryRequest { cluster: cluster.clone(), after_event: last };
        let opened = context
            .client
            .read(|mut c| {
                let request = request.clone();
                async move { c.watch_history(request).await }
            })
            .await;
        let mut stream = match opened {
            Ok(stream) => stream,
            Err(quorate_client::Error::NoLeader(_)) => continue,
            Err(error) => return Err(error.into()),
        };
        while let Ok(Some(message)) = stream.message().await {
            let Some(event) = message.event else { continue };
            last = event.id;
            show(context.format, &event)?;
        }
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    }
}
