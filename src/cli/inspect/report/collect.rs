//! Collects the contents of an incident report. Each part is fetched independently, so one failure
//! does not lose the others.

use std::fmt::Write as _;
use std::time::Duration;

use quorate_client::{Client, Error};
use quorate_pb::v1;
use serde::Serialize;
use tokio::task::JoinSet;

use super::redact::{HIDDEN, Redactor};
use super::tarball::Tarball;
use super::timeline::timeline;
use crate::CommandContext;
use crate::failure::Failure;
use crate::inspect::logs::{self, LINES_MAX, NodeLogLine};
use crate::inspect::{doctor, explain, history, status};
use crate::render::output::{bytes, time};
use crate::render::redact;
use crate::render::table::Screen;

/// Maximum time for one node to send its logs.
const LOGS_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of events per cluster in an incident report.
const EVENTS_MAX: u32 = 400;
/// Screen settings for text written to a file: unlimited width, no colors.
const FILE_SCREEN: Screen = Screen { width: None, colors: false };

/// The incident report that `hactl report` is assembling.
struct ReportBuilder<'a> {
    archive: &'a mut Tarball,
    secrets: Redactor,
    missing: Vec<String>,
}

impl ReportBuilder<'_> {
    /// Adds a value to the incident report as a JSON file, masking fields whose names suggest a
    /// secret.
    fn add_json(&mut self, name: &str, value: &impl Serialize) {
        let mut value = serde_json::to_value(value).unwrap_or_default();
        redact::mask(&mut value, HIDDEN);
        let text = serde_json::to_string_pretty(&value).unwrap_or_default();
        self.archive.add(name, text + "\n");
    }

    /// Returns an API response, or records its error in the incident report's list of missing
    /// parts.
    fn ok_or_record<T>(&mut self, what: &str, response: Result<T, Error>) -> Option<T> {
        match response {
            Ok(response) => Some(response),
            Err(error) => {
                self.missing.push(format!("{what}: {}", Failure::from(error).summary()));
                None
            }
        }
    }
}

/// Fills the archive of an incident report, including logs since `since_ms`. Returns the missing
/// parts, each with its reason.
pub(super) async fn collect_report(
    mut context: CommandContext,
    since_ms: u64,
    statements: bool,
    archive: &mut Tarball,
) -> Result<Vec<String>, Failure> {
    let (plane_status, leaderless) = context.status("").await?;
    let secrets = Redactor::new(statements);
    let mut report = ReportBuilder { archive, secrets, missing: Vec::new() };
    let nodes: Vec<String> = logs::nodes(&plane_status).into_iter().collect();
    // Query the nodes concurrently with the leader.
    let mut requests = JoinSet::new();
    for node in &nodes {
        let client = context.client.anew(context.client.limit());
        requests.spawn(fetch_node_data(client, node.clone(), since_ms));
    }
    report.missing.extend(context.controller_states.take().map(|outlook| outlook.note()));
    let client = &mut context.client;
    let plane_status = match leaderless {
        true => plane_status,
        false => add_leader_data(client, &mut report).await.unwrap_or(plane_status),
    };
    let mut histories = Vec::new();
    for cluster in &plane_status.clusters {
        let name = cluster.name.as_str();
        if !leaderless {
            add_cluster_data(client, name, &mut report).await;
        }
        let events = client.history_of_any(name, EVENTS_MAX).await;
        let events = report
            .ok_or_record(&format!("history of cluster {name}"), events)
            .unwrap_or_default()
            .events;
        report
            .archive
            .add(&format!("clusters/{name}/history.txt"), history::table(&events, FILE_SCREEN));
        report.add_json(&format!("clusters/{name}/history.json"), &events);
        histories.push(events);
    }
    let layout = status::MemberLayout { topology: false, wide: true };
    report.archive.add("status.txt", status::render_status(&plane_status, layout, FILE_SCREEN));
    report.add_json("status.json", &plane_status);

    let mut lines: Vec<NodeLogLine> = Vec::new();
    let mut host_descriptions = String::new();
    while let Some(joined) = requests.join_next().await {
        let Ok(node) = joined else { continue };
        lines.extend(add_node(node, &mut report, &mut host_descriptions));
    }
    lines.sort_by_key(|line| line.line.at_unix_ms);
    let clusters = plane_status.clusters.iter().zip(&histories);
    let timelines: Vec<String> = clusters.map(|(c, events)| timeline(c, events, &lines)).collect();
    report.archive.add("timeline.txt", timelines.join("\n"));
    report.archive.add("nodes.txt", host_descriptions);
    let readme = readme(&plane_status, since_ms, &report);
    report.archive.add("README.txt", readme);
    let ReportBuilder { archive, secrets, missing } = report;
    // Redact last, because secrets are discovered while collecting.
    archive.map_texts(|text| secrets.redact(text));
    Ok(missing)
}

/// Adds to the incident report the control plane data that only the Raft leader has. Returns the
/// status with a summary of each cluster.
async fn add_leader_data(
    client: &mut Client,
    report: &mut ReportBuilder<'_>,
) -> Option<v1::Status> {
    let nodes = client.list_nodes().await;
    if let Some(nodes) = report.ok_or_record("node list", nodes) {
        report.add_json("nodes.json", &nodes);
    }
    let request = v1::DiagnoseRequest::default();
    let response = client.ask(true, &request, |mut c, r| async move { c.diagnose(r).await }).await;
    if let Some(response) = report.ok_or_record("doctor output", response) {
        report.archive.add("doctor.txt", doctor::report(&response));
    }
    let request = v1::GetStatusRequest { linearizable: true, glance: true, ..Default::default() };
    let response =
        client.ask(true, &request, |mut c, r| async move { c.get_status(r).await }).await;
    report.ok_or_record("cluster status", response)?.status
}

/// Adds to the incident report the data about a cluster that only the Raft leader has.
async fn add_cluster_data(client: &mut Client, name: &str, report: &mut ReportBuilder<'_>) {
    let cluster = name.to_owned();
    let request = v1::GetSpecRequest { cluster, revision: 0 };
    let response = client.ask(true, &request, |mut c, r| async move { c.get_spec(r).await }).await;
    if let Some(response) =
        report.ok_or_record(&format!("configuration of cluster {name}"), response)
    {
        response.spec.iter().for_each(|spec| report.secrets.add_spec_secrets(spec));
        report.add_json(&format!("clusters/{name}/specification.json"), &response);
    }
    let request = v1::ExplainRequest { cluster: name.to_owned() };
    let response = client.ask(true, &request, |mut c, r| async move { c.explain(r).await }).await;
    if let Some(response) =
        report.ok_or_record(&format!("explain output of cluster {name}"), response)
    {
        report.archive.add(&format!("clusters/{name}/explain.txt"), explain::text(&response));
    }
    let response = client.operations(name, true).await;
    if let Some(response) = report.ok_or_record(&format!("operations of cluster {name}"), response)
    {
        report.add_json(&format!("clusters/{name}/operations.json"), &response);
    }
}

/// The description and logs that one node returned for an incident report.
struct NodeData {
    name: String,
    description: Result<v1::DescribeNodeResponse, Error>,
    logs: Result<(Vec<v1::LogLine>, Vec<String>), Error>,
}

async fn fetch_node_data(mut client: Client, name: String, since_unix_ms: u64) -> NodeData {
    let request = v1::DescribeNodeRequest { node: name.clone() };
    let call = |mut c: quorate_client::Connection, r| async move { c.describe_node(r).await };
    let description = client.ask(true, &request, call).await;
    let request = v1::ReadLogsRequest {
        node: name.clone(),
        since_unix_ms,
        lines: LINES_MAX,
        ..Default::default()
    };
    let logs = logs::read_all(&mut client, &request, LOGS_TIMEOUT).await;
    NodeData { name, description, logs }
}

/// Adds a node's description, configuration and logs to the report. Returns its log lines.
fn add_node(
    node: NodeData,
    report: &mut ReportBuilder<'_>,
    host_descriptions: &mut String,
) -> Vec<NodeLogLine> {
    let NodeData { name, description, logs } = node;
    if let Some(description) = report.ok_or_record(&format!("node {name}"), description) {
        host_descriptions.push_str(&describe_host(&description));
        match toml::from_str::<toml::Value>(&description.configuration) {
            // Comments are dropped, because they may contain anything.
            Ok(configuration) => {
                report.add_json(&format!("nodes/{name}/configuration.json"), &configuration);
            }
            Err(_) => {
                report.missing.push(format!("configuration of node {name}: could not be parsed"))
            }
        }
    }
    let Some((lines, notes)) = report.ok_or_record(&format!("logs of {name}"), logs) else {
        return Vec::new();
    };
    report.missing.extend(notes.into_iter().map(|note| format!("logs of {name}: {note}")));
    let mut members: Vec<&str> = lines.iter().map(|line| line.member.as_str()).collect();
    members.sort_unstable();
    members.dedup();
    for member in members {
        let texts =
            lines.iter().filter(|line| line.member == member).map(|line| line.text.as_str());
        let (file, text) = match member {
            "" => ("hanode.log".to_owned(), texts.collect::<Vec<_>>().join("\n") + "\n"),
            _ => (
                format!("{}.log", member.replace('/', ".")),
                report.secrets.redact_server_log(texts),
            ),
        };
        report.archive.add(&format!("nodes/{name}/{file}"), text);
    }
    lines.into_iter().map(|line| NodeLogLine { node: name.clone(), line }).collect()
}

fn describe_host(description: &v1::DescribeNodeResponse) -> String {
    // Writing to a `String` cannot fail.
    let mut out = String::new();
    let _ = writeln!(out, "{}: hanode {}", description.node, description.version);
    let _ = writeln!(out, "  system time: {}", time(description.at_unix_ms));
    let _ = writeln!(out, "  hanode started: {}", time(description.started_unix_ms));
    for fact in &description.facts {
        let _ = writeln!(out, "  {}: {}", fact.name, fact.text);
    }
    for system in &description.file_systems {
        let space = match system.problem.as_str() {
            "" => format!("{} of {} free", bytes(system.free_bytes), bytes(system.total_bytes)),
            problem => problem.to_owned(),
        };
        let _ = writeln!(out, "  {}: {space}", system.path);
    }
    out.push('\n');
    out
}

fn readme(status: &v1::Status, since_ms: u64, report: &ReportBuilder<'_>) -> String {
    let mut out = format!(
        "Incident report for control plane {}, created at {} by hactl {}\n\nStart with \
         timeline.txt, which shows recent failovers and switchovers phase by phase.\nLogs start \
         at {}.\n\nMissing:\n",
        status.control_plane,
        time(status.at_unix_ms),
        quorate_types::version::get(),
        time(since_ms),
    );
    if report.missing.is_empty() {
        out.push_str("- nothing\n");
    }
    report.missing.iter().for_each(|missing| out.push_str(&format!("- {missing}\n")));
    out.push_str("\nFiles:\n");
    report.archive.names().for_each(|name| out.push_str(&format!("- {name}\n")));
    out.push_str(match report.secrets.keep_statements {
        true => "\nThe PostgreSQL server logs contain SQL statements and user data.\n",
        false => {
            "\nSQL statements and user data were removed from the PostgreSQL server logs, and \
             values that look like secrets from all files. Automatic redaction can miss some: \
             review the report before you share it.\n"
        }
    });
    out
}
