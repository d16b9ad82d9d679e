//! Collects the contents of a report. Each part is fetched independently, so one failure does not
//! lose the others.

use std::fmt::Write as _;
use std::time::Duration;

use quorate_client::{Client, Error};
use quorate_pb::v1;
use serde::Serialize;
use tokio::task::JoinSet;

use super::archive::Archive;
use super::secrets::{HIDDEN, Secrets};
use super::timeline::timeline;
use crate::failure::Failure;
use crate::logs::{self, LINES_MAX, Line};
use crate::output::{bytes, time};
use crate::table::Screen;
use crate::{Context, doctor, explain, history, masked, status};

/// Maximum time for one node to send its logs.
const LOGS_MAX: Duration = Duration::from_secs(30);
/// Maximum number of events included per cluster.
const EVENTS_MAX: u32 = 400;
/// Screen settings for text written to a file: unlimited width, no colors.
const WIDE: Screen = Screen { width: None, colours: false };

/// A report under construction.
struct Report<'a> {
    archive: &'a mut Archive,
    secrets: Secrets,
    missing: Vec<String>,
}

impl Report<'_> {
    /// Adds a value as a JSON file, masking fields whose names suggest a secret.
    fn json(&mut self, name: &str, value: &impl Serialize) {
        let mut value = serde_json::to_value(value).unwrap_or_default();
        masked::mask(&mut value, HIDDEN);
        let text = serde_json::to_string_pretty(&value).unwrap_or_default();
        self.archive.add(name, text + "\n");
    }

    /// Returns the response, or records the error in the list of missing parts.
    fn got<T>(&mut self, what: &str, answer: Result<T, Error>) -> Option<T> {
        match answer {
            Ok(answer) => Some(answer),
            Err(error) => {
                self.missing.push(format!("{what}: {}", Failure::from(error).summary()));
                None
            }
        }
    }
}

/// Fills the archive, including logs since `since_ms`. Returns the missing parts, each with its
/// reason.
pub(super) async fn gather(
    mut context: Context,
    since_ms: u64,
    statements: bool,
    archive: &mut Archive,
) -> Result<Vec<String>, Failure> {
    let (known, leaderless) = context.status("").await?;
    let secrets = Secrets::new(statements);
    let mut report = Report { archive, secrets, missing: Vec::new() };
    let nodes: Vec<String> = logs::nodes(&known).into_iter().collect();
    // Query the nodes concurrently with the leader.
    let mut asked = JoinSet::new();
    for node in &nodes {
        let client = context.client.anew(context.client.limit());
        asked.spawn(one_node(client, node.clone(), since_ms));
    }
    report.missing.extend(context.outlook.take().map(|outlook| outlook.note()));
    let client = &mut context.client;
    let known = match leaderless {
        true => known,
        false => of_leader(client, &mut report).await.unwrap_or(known),
    };
    let mut histories = Vec::new();
    for cluster in &known.clusters {
        let name = cluster.name.as_str();
        if !leaderless {
            of_cluster(client, name, &mut report).await;
        }
        let events = client.history_of_any(name, EVENTS_MAX).await;
        let events =
            report.got(&format!("the history of {name}"), events).unwrap_or_default().events;
        report.archive.add(&format!("clusters/{name}/history.txt"), history::table(&events, WIDE));
        report.json(&format!("clusters/{name}/history.json"), &events);
        histories.push(events);
    }
    report.archive.add("status.txt", status::screenful(&known, false, WIDE));
    report.json("status.json", &known);

    let mut lines: Vec<Line> = Vec::new();
    let mut described = String::new();
    while let Some(answered) = asked.join_next().await {
        let Ok(node) = answered else { continue };
        lines.extend(add_node(node, &mut report, &mut described));
    }
    lines.sort_by_key(|line| line.line.at_unix_ms);
    let clusters = known.clusters.iter().zip(&histories);
    let told: Vec<String> = clusters.map(|(c, events)| timeline(c, events, &lines)).collect();
    report.archive.add("timeline.txt", told.join("\n"));
    report.archive.add("nodes.txt", described);
    let readme = readme(&known, since_ms, &report);
    report.archive.add("README.txt", readme);
    let Report { archive, secrets, missing } = report;
    // Redact last, because secrets are discovered while collecting.
    archive.change(|text| secrets.hide(text));
    Ok(missing)
}

/// Adds the control plane data that only the leader has. Returns the status with a summary of each
/// cluster.
async fn of_leader(client: &mut Client, report: &mut Report<'_>) -> Option<v1::Status> {
    let nodes = client.list_nodes().await;
    if let Some(nodes) = report.got("the nodes", nodes) {
        report.json("nodes.json", &nodes);
    }
    let request = v1::DiagnoseRequest::default();
    let answer = client.ask(true, &request, |mut c, r| async move { c.diagnose(r).await }).await;
    if let Some(answer) = report.got("the doctor", answer) {
        report.archive.add("doctor.txt", doctor::report(&answer));
    }
    let request = v1::GetStatusRequest { linearizable: true, glance: true, ..Default::default() };
    let answer = client.ask(true, &request, |mut c, r| async move { c.get_status(r).await }).await;
    report.got("the status", answer)?.status
}

/// Adds the data about a cluster that only the leader has.
async fn of_cluster(client: &mut Client, name: &str, report: &mut Report<'_>) {
    let cluster = name.to_owned();
    let request = v1::GetSpecRequest { cluster, revision: 0 };
    let answer = client.ask(true, &request, |mut c, r| async move { c.get_spec(r).await }).await;
    if let Some(answer) = report.got(&format!("the specification of {name}"), answer) {
        answer.spec.iter().for_each(|spec| report.secrets.learn(spec));
        report.json(&format!("clusters/{name}/specification.json"), &answer);
    }
    let request = v1::ExplainRequest { cluster: name.to_owned() };
    let answer = client.ask(true, &request, |mut c, r| async move { c.explain(r).await }).await;
    if let Some(answer) = report.got(&format!("the explanation of {name}"), answer) {
        report.archive.add(&format!("clusters/{name}/explain.txt"), explain::text(&answer));
    }
    let answer = client.operations(name, true).await;
    if let Some(answer) = report.got(&format!("the operations of {name}"), answer) {
        report.json(&format!("clusters/{name}/operations.json"), &answer);
    }
}

/// The description and logs that one node returned.
struct Node {
    name: String,
    about: Result<v1::DescribeNodeResponse, Error>,
    logs: Result<(Vec<v1::LogLine>, Vec<String>), Error>,
}

async fn one_node(mut client: Client, name: String, since_unix_ms: u64) -> Node {
    let request = v1::DescribeNodeRequest { node: name.clone() };
    let call = |mut c: quorate_client::Connection, r| async move { c.describe_node(r).await };
    let about = client.ask(true, &request, call).await;
    let request = v1::ReadLogsRequest {
        node: name.clone(),
        since_unix_ms,
        lines: LINES_MAX,
        ..Default::default()
    };
    let logs = logs::all(&mut client, &request, LOGS_MAX).await;
    Node { name, about, logs }
}

/// Adds a node's description, configuration and logs to the report. Returns its log lines.
fn add_node(node: Node, report: &mut Report<'_>, described: &mut String) -> Vec<Line> {
    let Node { name, about, logs } = node;
    if let Some(about) = report.got(&format!("node {name}"), about) {
        described.push_str(&machine(&about));
        match toml::from_str::<toml::Value>(&about.configuration) {
            // Comments are dropped, because they may contain anything.
            Ok(configuration) => {
                report.json(&format!("nodes/{name}/configuration.json"), &configuration);
            }
            Err(_) => report.missing.push(format!("the configuration of {name} cannot be read")),
        }
    }
    let Some((lines, notes)) = report.got(&format!("the logs of {name}"), logs) else {
        return Vec::new();
    };
    report.missing.extend(notes.into_iter().map(|note| format!("logs of {name}: {note}")));
    let mut members: Vec<&str> = lines.iter().map(|line| line.member.as_str()).collect();
    members.sort_unstable();
    members.dedup();
    for member in members {
        let of = lines.iter().filter(|line| line.member == member).map(|line| line.text.as_str());
        let (file, text) = match member {
            "" => ("hanode.log".to_owned(), of.collect::<Vec<_>>().join("\n") + "\n"),
            _ => (format!("{}.log", member.replace('/', ".")), report.secrets.of_postgres(of)),
        };
        report.archive.add(&format!("nodes/{name}/{file}"), text);
    }
    lines.into_iter().map(|line| Line { node: name.clone(), line }).collect()
}

fn machine(about: &v1::DescribeNodeResponse) -> String {
    // Writing to a `String` cannot fail.
    let mut out = String::new();
    let _ = writeln!(out, "{}: hanode {}", about.node, about.version);
    let _ = writeln!(out, "  its clock: {}", time(about.at_unix_ms));
    let _ = writeln!(out, "  hanode runs since: {}", time(about.started_unix_ms));
    for fact in &about.facts {
        let _ = writeln!(out, "  {}: {}", fact.name, fact.text);
    }
    for system in &about.file_systems {
        let room = match system.problem.as_str() {
            "" => format!("{} of {} free", bytes(system.free_bytes), bytes(system.total_bytes)),
            problem => problem.to_owned(),
        };
        let _ = writeln!(out, "  {}: {room}", system.path);
    }
    out.push('\n');
    out
}

fn readme(status: &v1::Status, since_ms: u64, report: &Report<'_>) -> String {
    let mut out = format!(
        "Report of control plane {}, made at {} by hactl {}\n\n\
         Begin with timeline.txt: the last changes of primary, phase by phase.\n\
         Logs begin at {}.\n\n\
         Missing:\n",
        status.control_plane,
        time(status.at_unix_ms),
        env!("CARGO_PKG_VERSION"),
        time(since_ms),
    );
    if report.missing.is_empty() {
        out.push_str("- nothing\n");
    }
    report.missing.iter().for_each(|missing| out.push_str(&format!("- {missing}\n")));
    out.push_str("\nFiles:\n");
    report.archive.names().for_each(|name| out.push_str(&format!("- {name}\n")));
    out.push_str(match report.secrets.statements {
        true => "\nPostgreSQL's logs hold statements and data of users.\n",
        false => {
            "\nStatements and data of users are left out of PostgreSQL's logs, and values that look \
             like secrets everywhere. No program finds all of them: look through the report before \
             you give it away.\n"
        }
    });
    out
}
