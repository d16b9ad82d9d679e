//! `hactl events`: past and live events of one cluster or of all.

mod cursor;
mod follow;

use clap::Args;
use quorate_pb::v1;
use serde::Serialize;

use crate::CommandContext;
use crate::datetime::{UnixMillis, parse_since};
use crate::failure::Failure;
use crate::render::event_kinds;
use crate::render::output::{self, Format, time};
use crate::render::table::{CellText, Column, Screen, render};
use cursor::EventCursor;

/// Maximum number of events retained per cluster.
const RETAINED_EVENTS_MAX: u32 = 400;

/// Arguments of `hactl events`.
#[derive(Debug, Args)]
pub(crate) struct EventsArgs {
    /// Cluster name. Default: all clusters
    #[arg(value_name = "CLUSTER")]
    of: Option<String>,
    /// Keep running and print new events. None is repeated or skipped, even if the Raft leader
    /// changes
    #[arg(short, long)]
    follow: bool,
    /// Only events after this time: 15m, 2h or 1d ago, or a date and time (UTC unless it has a
    /// zone). A plain number is an event ID; each cluster has its own
    #[arg(long, value_name = "TIME|ID", value_parser = parse_start, allow_hyphen_values = true, conflicts_with = "after")]
    since: Option<EventsStart>,
    /// Former option for --since with a time
    #[arg(long, hide = true, value_name = "TIME", value_parser = parse_since, allow_hyphen_values = true)]
    after: Option<UnixMillis>,
    /// Only events of this kind, such as activated or alarm-raised. May be given more than once
    #[arg(long = "kind", value_name = "KIND", value_parser = event_kinds::parse_kind)]
    kinds: Vec<String>,
}

/// The starting point of `hactl events`, from which events are listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EventsStart {
    Id(u64),
    Time(UnixMillis),
}

fn parse_start(text: &str) -> Result<EventsStart, String> {
    text.parse().map(EventsStart::Id).or_else(|_| parse_since(text).map(EventsStart::Time))
}

impl EventsArgs {
    fn after_id(&self) -> Option<u64> {
        match self.since {
            Some(EventsStart::Id(id)) => Some(id),
            _ => None,
        }
    }

    fn after_time(&self) -> Option<UnixMillis> {
        match self.since {
            Some(EventsStart::Time(time)) => Some(time),
            _ => self.after,
        }
    }

    /// Checks whether an event passes the command-line filters of `hactl events`.
    fn matches_filters(&self, event: &v1::Event) -> bool {
        let kind = event_kinds::kind_of(event);
        self.after_time().is_none_or(|after| event.at_unix_ms > after.0)
            && (self.kinds.is_empty() || self.kinds.contains(&kind))
    }
}

/// An event with the name of its cluster.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct ClusterEvent {
    cluster: String,
    #[serde(flatten)]
    event: v1::Event,
}

/// Output of `hactl events` without `--follow`.
#[derive(Debug, Serialize)]
struct EventsOutput {
    events: Vec<ClusterEvent>,
}

pub(crate) async fn run(mut context: CommandContext, args: &EventsArgs) -> Result<(), Failure> {
    let named = args.of.clone().or(context.cluster.clone());
    let clusters = match &named {
        Some(name) => vec![name.clone()],
        None => cluster_names(&mut context).await?,
    };
    if args.after_id().is_some() && clusters.len() > 1 {
        return Err(Failure::Usage(format!(
            "event IDs are per cluster: select one of {}",
            clusters.join(", ")
        )));
    }
    let mut lines = Vec::new();
    let mut cursors = Vec::new();
    for cluster in clusters {
        let mut cursor = EventCursor::after(args.after_id().unwrap_or_default());
        let history = past_events(&mut context, &cluster, cursor.last()).await?;
        let mut missing = 0;
        for event in history.events {
            let Some(gap) = cursor.advance(event.id) else { continue };
            missing += gap.map_or(0, |g| g.count());
            if args.matches_filters(&event) {
                lines.push(ClusterEvent { cluster: cluster.clone(), event });
            }
        }
        if missing > 0 && args.kinds.is_empty() && args.after_time().is_none() {
            output::note(&format!(
                "cluster {cluster}: older events no longer retained: {missing}"
            ))?;
        }
        cursors.push((cluster, cursor));
    }
    lines.sort_by(|a, b| {
        let key = |l: &ClusterEvent| (l.event.at_unix_ms, l.cluster.clone(), l.event.id);
        key(a).cmp(&key(b))
    });
    if args.follow {
        for line in &lines {
            show(context.format, line)?;
        }
        return follow::run(context, args, named.is_some(), cursors).await;
    }
    let several = named.is_none() && cursors.len() > 1;
    output::value(context.format, &EventsOutput { events: lines.clone() }, || {
        table(&lines, several, Screen::stdout())
    })
}

/// Returns the names of all clusters.
async fn cluster_names(context: &mut CommandContext) -> Result<Vec<String>, Failure> {
    let (status, _) = context.status("").await?;
    Ok(status.clusters.into_iter().map(|c| c.name).collect())
}

/// Fetches a cluster's retained events after the ID `after`: from the Raft leader, or from any node
/// if there is no leader.
async fn past_events(
    context: &mut CommandContext,
    cluster: &str,
    after: u64,
) -> Result<v1::HistoryResponse, Failure> {
    let request = |linearizable| v1::HistoryRequest {
        cluster: cluster.to_owned(),
        after_event: after,
        limit: RETAINED_EVENTS_MAX,
        linearizable,
    };
    match request_history(&mut context.client, request(true)).await {
        Err(quorate_client::Error::NoLeader(_)) => {
            output::note(
                "warning: no Raft leader; this history comes from one node and may be out of \
                 date",
            )?;
            Ok(request_history(&mut context.client, request(false)).await?)
        }
        response => Ok(response?),
    }
}

async fn request_history(
    client: &mut quorate_client::Client,
    request: v1::HistoryRequest,
) -> Result<v1::HistoryResponse, quorate_client::Error> {
    client
        .read(|mut c| {
            let request = request.clone();
            async move { c.history(request).await }
        })
        .await
}

/// Formats the operation that an event belongs to, and its requester.
fn operation_label(event: &v1::Event) -> String {
    match (event.operation, event.requested_by.as_str()) {
        (0, _) => String::new(),
        (id, "") => format!("#{id}"),
        (id, by) => format!("#{id} by {by}"),
    }
}

fn show(format: Format, line: &ClusterEvent) -> Result<(), Failure> {
    output::item(format, line, || {
        let (event, cluster) = (&line.event, &line.cluster);
        let at = time(event.at_unix_ms);
        let label = match operation_label(event) {
            none if none.is_empty() => none,
            label => format!("  [{label}]"),
        };
        format!(
            "{cluster}  {:>6}  {at}  timeline {:>3}{label}  {}",
            event.id, event.epoch, event.text
        )
    })
}

fn table(lines: &[ClusterEvent], several: bool, screen: Screen) -> String {
    if lines.is_empty() {
        return "no matching events".to_owned();
    }
    let mut columns = vec![
        Column::new("ID").right(),
        Column::new("TIME"),
        Column::new("TL").right(),
        Column::new("OPERATION"),
        Column::new("EVENT").prose(),
    ];
    if several {
        columns.insert(0, Column::new("CLUSTER"));
    }
    let row = |line: &ClusterEvent| -> Vec<CellText> {
        let event = &line.event;
        let mut row: Vec<CellText> = vec![
            event.id.to_string().into(),
            time(event.at_unix_ms).into(),
            event.epoch.to_string().into(),
            operation_label(event).into(),
            event.text.clone().into(),
        ];
        if several {
            row.insert(0, line.cluster.clone().into());
        }
        row
    };
    let rows: Vec<Vec<CellText>> = lines.iter().map(row).collect();
    render(&columns, &rows, screen)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(id: u64, operation: u64) -> ClusterEvent {
        let kind = v1::event::Kind::Activated(v1::Activated { member: "b".to_owned() });
        let by = if operation > 0 { "ada@ops" } else { "" };
        let event = v1::Event {
            id,
            epoch: 3,
            text: "b is open for writes".to_owned(),
            operation,
            requested_by: by.to_owned(),
            kind: Some(kind),
            ..Default::default()
        };
        ClusterEvent { cluster: "main".to_owned(), event }
    }

    #[test]
    fn json_event_has_cluster_operation_and_requester() {
        let json = serde_json::to_value(line(4, 7)).unwrap();
        assert_eq!((&json["cluster"], &json["id"]), (&"main".into(), &4.into()));
        assert_eq!((&json["operation"], &json["requested_by"]), (&7.into(), &"ada@ops".into()));
        assert_eq!(json["kind"]["activated"]["member"], "b");
    }

    #[test]
    fn tables_show_the_cluster_where_there_are_several() {
        let screen = Screen { width: None, colors: false };
        let one = table(&[line(4, 7), line(5, 0)], false, screen);
        assert!(one.contains("#7 by ada@ops") && !one.contains("CLUSTER"), "{one}");
        assert!(table(&[line(4, 7)], true, screen).contains("CLUSTER"));
        assert_eq!(table(&[], true, screen), "no matching events");
    }

    #[test]
    fn since_takes_an_event_id_or_a_time() {
        assert_eq!(parse_start("12"), Ok(EventsStart::Id(12)));
        assert_eq!(parse_start("1970-01-02"), Ok(EventsStart::Time(UnixMillis(86_400_000))));
        assert!(matches!(parse_start("15m"), Ok(EventsStart::Time(_))));
        assert!(parse_start("soon").is_err());
    }

    #[test]
    fn filters_are_by_kind_and_time() {
        let mut args = EventsArgs {
            of: None,
            follow: false,
            since: None,
            after: None,
            kinds: vec!["activated".to_owned()],
        };
        let mut event = line(1, 0).event;
        event.at_unix_ms = 100;
        assert!(args.matches_filters(&event));
        args.after = Some(UnixMillis(100));
        assert!(!args.matches_filters(&event));
        args.after = Some(UnixMillis(99));
        assert!(args.matches_filters(&event));
        args.kinds = vec!["granted".to_owned()];
        assert!(!args.matches_filters(&event));
    }
}
