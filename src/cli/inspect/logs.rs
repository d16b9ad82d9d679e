//! `hactl logs`: the server logs of PostgreSQL and the daemons, from any node.

mod read;

use std::collections::BTreeSet;

use clap::{Args, ValueEnum};
use quorate_pb::v1;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use crate::CommandContext;
use crate::datetime::{UnixMillis, parse_since};
use crate::failure::Failure;
use crate::render::output::{self, Format};
pub(crate) use read::read_all;
use read::{LogMessage, LogReader};

/// Number of lines shown if neither `--lines` nor `--since` is given.
const DEFAULT_LINES: u32 = 100;
/// Maximum number of log lines that are requested from one node.
pub(crate) const LINES_MAX: u32 = 20_000;
/// Maximum number of messages from the nodes' log readers that are queued for printing.
const QUEUE_CAPACITY: usize = 100;

/// Arguments of `hactl logs`.
#[derive(Debug, Args)]
pub(crate) struct LogsArgs {
    /// A member, as NAME or CLUSTER/NAME, or a node. Default: all nodes
    #[arg(value_name = "MEMBER|NODE")]
    of: Option<String>,
    /// Keep running, and show new lines
    #[arg(short, long)]
    follow: bool,
    /// Only lines from this time on: 15m, 2h or 1d ago, or a date and time (UTC unless it has a
    /// zone)
    #[arg(long, value_name = "TIME", value_parser = parse_since, allow_hyphen_values = true)]
    since: Option<UnixMillis>,
    /// Maximum number of lines. Default: 100, or 20000 per node with --since
    #[arg(
        short = 'n',
        long,
        value_name = "NUMBER",
        value_parser = clap::value_parser!(u32).range(1..=i64::from(LINES_MAX))
    )]
    lines: Option<u32>,
    /// Show only the log of this program
    #[arg(long, value_enum, value_name = "PROGRAM")]
    only: Option<Program>,
}

/// The program that wrote a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Program {
    /// PostgreSQL.
    Postgres,
    /// The daemon.
    Hanode,
}

/// A log line with the name of its node.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct NodeLogLine {
    pub(crate) node: String,
    #[serde(flatten)]
    pub(crate) line: v1::LogLine,
}

/// Output of `hactl logs` without `--follow`.
#[derive(Debug, Serialize)]
struct LogsOutput<'a> {
    lines: &'a [NodeLogLine],
}

/// Selects the logs that `hactl logs` reads: those of one node, or of one cluster member on it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct LogTarget {
    node: String,
    /// Cluster name and member name, if only one member's logs are read.
    member: Option<(String, String)>,
}

pub(crate) async fn run(mut context: CommandContext, args: &LogsArgs) -> Result<(), Failure> {
    let (status, _) = context.status("").await?;
    let targets = targets(&status, args.of.as_deref(), context.cluster.as_deref())?;
    let several = targets.len() > 1;
    let max_lines =
        args.lines.unwrap_or(if args.since.is_some() { LINES_MAX } else { DEFAULT_LINES });
    let (sender, mut receiver) = mpsc::channel(QUEUE_CAPACITY);
    for target in &targets {
        let client = context.client.anew(context.client.limit());
        let reader =
            LogReader { client, request: request(target, args, max_lines), sender: sender.clone() };
        tokio::spawn(reader.run());
    }
    drop(sender);
    let mut awaited: BTreeSet<String> = targets.iter().map(|t| t.node.clone()).collect();
    let (mut lines, mut failures) = (Vec::new(), Vec::new());
    let deadline = Instant::now() + context.timeout;
    while !awaited.is_empty() {
        let Ok(message) = timeout_at(deadline, receiver.recv()).await else {
            for node in &awaited {
                output::note(&format!("{node}: timed out waiting for logs"))?;
            }
            break;
        };
        match message {
            Some(LogMessage::Lines { node, lines: more, notes, caught_up }) => {
                for note in notes {
                    output::note(&format!("{node}: {note}"))?;
                }
                if caught_up {
                    awaited.remove(&node);
                }
                lines.extend(more.into_iter().map(|line| NodeLogLine { node: node.clone(), line }));
            }
            Some(LogMessage::Note { node, text }) => output::note(&format!("{node}: {text}"))?,
            Some(LogMessage::Failed { node, failure }) => {
                awaited.remove(&node);
                failures.push((node, failure));
            }
            None => break,
        }
    }
    if lines.is_empty() && failures.len() == targets.len() {
        return Err(failures.remove(0).1);
    }
    for (node, failure) in &failures {
        output::note(&format!("{node}: {}", failure.summary()))?;
    }
    lines.sort_by_key(|line: &NodeLogLine| line.line.at_unix_ms);
    if args.since.is_none() || args.lines.is_some() {
        lines.drain(..lines.len().saturating_sub(max_lines as usize));
    }
    let mut printer = LogPrinter { format: context.format, several, width: 0 };
    if !args.follow && !context.format.is_human_readable() {
        return output::value(context.format, &LogsOutput { lines: &lines }, String::new);
    }
    printer.width =
        lines.iter().map(|line| label(line, several).chars().count()).max().unwrap_or(0);
    lines.iter().try_for_each(|line| printer.show(line))?;
    while args.follow
        && let Some(message) = receiver.recv().await
    {
        match message {
            LogMessage::Lines { node, lines, notes, .. } => {
                for note in notes {
                    output::note(&format!("{node}: {note}"))?;
                }
                for line in lines {
                    printer.show(&NodeLogLine { node: node.clone(), line })?;
                }
            }
            LogMessage::Note { node, text } => output::note(&format!("{node}: {text}"))?,
            LogMessage::Failed { node, failure } => {
                output::note(&format!("{node}: {}", failure.summary()))?;
            }
        }
    }
    Ok(())
}

fn request(target: &LogTarget, args: &LogsArgs, lines: u32) -> v1::ReadLogsRequest {
    let (cluster, member) = target.member.clone().unwrap_or_default();
    v1::ReadLogsRequest {
        node: target.node.clone(),
        cluster,
        member,
        daemon: args.only == Some(Program::Hanode),
        postgres: args.only == Some(Program::Postgres),
        since_unix_ms: args.since.map_or(0, |since| since.0),
        lines,
        follow: args.follow,
    }
}

/// Returns the nodes that run a controller or a cluster member, whose logs can be read.
pub(crate) fn nodes(status: &v1::Status) -> BTreeSet<String> {
    let controllers = status.raft.iter().flat_map(|raft| &raft.controllers).map(|c| &c.name);
    let members = status.clusters.iter().flat_map(|cluster| &cluster.members).map(|m| &m.node);
    controllers.chain(members).cloned().collect()
}

/// Resolves the member or node name given to `hactl logs` to the logs to read. A member takes
/// precedence over a node of the same name.
fn targets(
    status: &v1::Status,
    target_name: Option<&str>,
    cluster: Option<&str>,
) -> Result<Vec<LogTarget>, Failure> {
    let nodes = nodes(status);
    let Some(name) = target_name else {
        return Ok(nodes.into_iter().map(|node| LogTarget { node, member: None }).collect());
    };
    let (within, member) = match name.split_once('/') {
        Some((cluster, member)) => (Some(cluster), member),
        None => (cluster, name),
    };
    let clusters = status.clusters.iter().filter(|c| within.is_none_or(|within| c.name == within));
    let found = clusters.flat_map(|c| c.members.iter().map(move |m| (&c.name, m)));
    let found: Vec<(&String, &v1::Member)> = found.filter(|(_, m)| m.name == member).collect();
    match found.as_slice() {
        [(cluster, m)] => {
            let member = Some(((*cluster).clone(), m.name.clone()));
            Ok(vec![LogTarget { node: m.node.clone(), member }])
        }
        [] if nodes.contains(name) => Ok(vec![LogTarget { node: name.to_owned(), member: None }]),
        [] => {
            let members = status
                .clusters
                .iter()
                .flat_map(|c| c.members.iter().map(move |m| format!("{}/{}", c.name, m.name)));
            let members: Vec<String> = members.collect();
            let nodes: Vec<String> = nodes.into_iter().collect();
            Err(Failure::refused(
                format!("no member or node is named {name}"),
                format!("members: {}; nodes: {}", members.join(", "), nodes.join(", ")),
            ))
        }
        several => {
            let names = several.iter().map(|(cluster, m)| format!("{cluster}/{}", m.name));
            Err(Failure::Usage(format!(
                "several clusters have a member named {member}: use one of {}",
                names.collect::<Vec<_>>().join(", ")
            )))
        }
    }
}

/// Prints log lines with aligned labels.
struct LogPrinter {
    format: Format,
    several: bool,
    width: usize,
}

impl LogPrinter {
    fn show(&mut self, line: &NodeLogLine) -> Result<(), Failure> {
        if !self.format.is_human_readable() {
            return output::item(self.format, line, String::new);
        }
        let label = label(line, self.several);
        self.width = self.width.max(label.chars().count());
        let (width, text) = (self.width, sanitize(&line.line.text));
        // Do not wrap: log lines are searched and copied.
        output::line(format!("{label:<width$}  {text}"))
    }
}

/// Returns the label of the program or member that wrote a line.
pub(crate) fn label(line: &NodeLogLine, several: bool) -> String {
    match (line.line.member.as_str(), several) {
        ("", false) => "hanode".to_owned(),
        ("", true) => format!("{} hanode", line.node),
        (member, _) => member.to_owned(),
    }
}

/// Replaces control characters in untrusted text, so that it cannot send escape sequences to the
/// terminal.
pub(crate) fn sanitize(text: &str) -> String {
    text.chars().map(|c| if c.is_control() && c != '\t' { '?' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status() -> v1::Status {
        let member = |name: &str, node: &str| v1::Member {
            name: name.to_owned(),
            node: node.to_owned(),
            ..Default::default()
        };
        let cluster = |name: &str, members| v1::Cluster {
            name: name.to_owned(),
            members,
            ..Default::default()
        };
        let controller = v1::Controller { name: "n1".to_owned(), ..Default::default() };
        let raft = v1::Raft { controllers: vec![controller], ..Default::default() };
        v1::Status {
            raft: Some(raft),
            clusters: vec![
                cluster("main", vec![member("a", "n1"), member("b", "n2")]),
                cluster("shop", vec![member("a", "n3"), member("n1", "n2")]),
            ],
            ..Default::default()
        }
    }

    #[test]
    fn members_and_nodes_are_found_by_name() {
        let found = |name: Option<&str>, cluster: Option<&str>| -> Result<Vec<String>, u8> {
            let all = targets(&status(), name, cluster).map_err(|failure| failure.exit_code())?;
            let text = |t: LogTarget| match t.member {
                Some((cluster, member)) => format!("{cluster}/{member} on {}", t.node),
                None => t.node,
            };
            Ok(all.into_iter().map(text).collect())
        };
        let one = |text: &str| Ok(vec![text.to_owned()]);
        assert_eq!(found(None, Some("main")).unwrap(), ["n1", "n2", "n3"]);
        assert_eq!(found(Some("b"), None), one("main/b on n2"));
        assert_eq!(found(Some("a"), None), Err(2));
        assert_eq!(found(Some("a"), Some("shop")), one("shop/a on n3"));
        assert_eq!(found(Some("main/a"), Some("shop")), one("main/a on n1"));
        assert_eq!(found(Some("n3"), None), one("n3"));
        assert_eq!(
            found(Some("n1"), None),
            one("shop/n1 on n2"),
            "a member takes precedence over a node of the same name"
        );
        assert_eq!(found(Some("n1"), Some("main")), one("n1"));
        assert_eq!(found(Some("z"), None), Err(1));
        assert_eq!(found(Some("main/n1"), None), Err(1));
    }

    #[test]
    fn control_characters_are_replaced() {
        assert_eq!(sanitize("a\tb\x1b[2J\u{9b}1mc\r"), "a\tb?[2J?1mc?");
    }
}
