//! `hactl node`: lists, adds, drains and removes the nodes of the control plane.

mod hba;
mod move_node;
mod settings;
mod sync_config;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, Subcommand, ValueEnum};
use quorate_config::{JoinFile, JoiningNode, KnownController, Secret};
use quorate_host::fs::OpenOptions;
use quorate_pb::v1;

use crate::CommandContext;
use crate::confirm::Consent;
use crate::failure::Failure;
use crate::inspect::leaderless::LeaderResult;
use crate::operate::drain;
use crate::operate::switchover::requested_by;
use crate::render::output::{self, Format, age, time};
use crate::render::table::{CellText, Column, Screen, Tone, render};

/// Default path of the file with the control plane's shared secret, as in the example
/// configuration.
const SECRET_FILE: &str = "/etc/quorate/secret";
/// Interval between checks whether the removal of a node has completed.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Arguments of `hactl node`.
#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    #[command(subcommand)]
    verb: NodeCommand,
}

impl NodeArgs {
    pub(crate) fn is_drain(&self) -> bool {
        matches!(self.verb, NodeCommand::Drain(_))
    }
}

#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// List the nodes of the control plane
    List,
    /// Add a node, and write the join file for `hanode join` on the new host
    Add(Box<AddArgs>),
    /// Remove a controller permanently. Its node ID is never reused
    Remove(RemoveArgs),
    /// Give a node a new address. The machine at its old address is refused from then on
    Move(move_node::MoveArgs),
    /// Write the current controllers into hanode.toml and hactl.toml on this host
    SyncConfig(sync_config::SyncConfigArgs),
    /// Move all primaries and Raft leadership off a node and keep them off, for maintenance
    Drain(drain::DrainArgs),
    /// Let a drained node have primaries and Raft leadership again
    Undrain(drain::UndrainArgs),
    /// Show the history of node changes
    History,
}

#[derive(Debug, Args)]
struct AddArgs {
    /// Name of the new node
    name: String,
    /// The address at which the other nodes reach it
    #[arg(long, value_name = "HOST:PORT")]
    address: String,
    /// Roles of the node: `controller` votes in Raft, `agent` runs PostgreSQL, `proxy` routes and
    /// pools connections
    #[arg(long, value_delimiter = ',', value_enum, default_values_t = [RoleArg::Controller])]
    roles: Vec<RoleArg>,
    /// The join file to write. Default: NAME.join.toml
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// File with the nodes' shared secret. Needed only if you have no API token and are not on a
    /// node
    #[arg(long, value_name = "FILE", default_value = SECRET_FILE)]
    secret_file: PathBuf,
    /// Abort the join if it has not completed within this time, such as 90m, 12h or 7d. A plain
    /// number means hours
    #[arg(long = "expires", value_name = "TIME", default_value = "24h", value_parser = parse_expiry_ms)]
    expires_ms: u64,
    /// Add a pg_hba.conf rule for this network to the node's clusters, for example for its proxy.
    /// May be given more than once
    #[arg(long = "clients", value_name = "NETWORK")]
    clients: Vec<String>,
    #[command(flatten)]
    settings: settings::SettingsArgs,
}

/// Parses `--expires` into milliseconds. A plain number means hours.
fn parse_expiry_ms(text: &str) -> Result<u64, String> {
    let text = text.parse::<u64>().map_or_else(|_| text.to_owned(), |hours| format!("{hours}h"));
    match crate::datetime::parse_duration_ms(&text, &["s", "m", "min", "h", "d"])? {
        ms @ 60_000..=604_800_000 => Ok(ms),
        _ => Err("must be between 1m and 7d".to_owned()),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum RoleArg {
    Controller,
    Agent,
    Proxy,
}

impl RoleArg {
    fn name(self) -> &'static str {
        match self {
            Self::Controller => "controller",
            Self::Agent => "agent",
            Self::Proxy => "proxy",
        }
    }
}

#[derive(Debug, Args)]
#[command(mut_arg("yes", crate::confirm::without_force_alias))]
struct RemoveArgs {
    /// Name of the node
    name: String,
    /// Remove the node even if members are registered on it. Only for a node that is permanently
    /// down
    #[arg(long)]
    force: bool,
    /// Cancel a pending removal
    #[arg(long, conflicts_with = "force")]
    cancel: bool,
    #[command(flatten)]
    consent: Consent,
}

const COLUMNS: [Column; 9] = [
    Column::new("ID").right(),
    Column::new("NAME"),
    Column::new("ADDRESS").optional(2),
    Column::new("ROLES"),
    Column::new("RAFT"),
    Column::new("LAG").right().optional(3),
    Column::new("CONTACT").right(),
    Column::new("VERSION").optional(1),
    Column::new("CHANGE"),
];

const EVENT_COLUMNS: [Column; 4] = [
    Column::new("ID").right(),
    Column::new("TIME"),
    Column::new("NODE"),
    Column::new("EVENT").prose(),
];

pub(crate) async fn run(context: CommandContext, args: &NodeArgs) -> Result<(), Failure> {
    match &args.verb {
        NodeCommand::List => list(context).await,
        NodeCommand::Add(args) => add(context, args).await,
        NodeCommand::Remove(args) => remove(context, args).await,
        NodeCommand::Move(args) => move_node::run(context, args).await,
        NodeCommand::SyncConfig(args) => sync_config::run(context, args).await,
        NodeCommand::Drain(args) => drain::drain(context, args).await,
        NodeCommand::Undrain(args) => drain::undrain(context, args).await,
        NodeCommand::History => history(context).await,
    }
}

/// Fetches the list of nodes from the leader.
async fn nodes(context: &mut CommandContext) -> Result<v1::ListNodesResponse, Failure> {
    let call = |mut c: quorate_client::Connection| async move {
        c.list_nodes(v1::ListNodesRequest {}).await
    };
    match context.ask_leader(call).await? {
        LeaderResult::Response(response) => Ok(response),
        LeaderResult::Leaderless(states) => Err(Failure::Leaderless(states.unreachable_text())),
    }
}

async fn list(mut context: CommandContext) -> Result<(), Failure> {
    let response = nodes(&mut context).await?;
    output::value(context.format, &response, || table(&response, Screen::stdout()))
}

fn table(response: &v1::ListNodesResponse, screen: Screen) -> String {
    let row = |n: &v1::Node| -> Vec<CellText> {
        let change = drain::drain_text(n).filter(|_| n.change.is_empty()).unwrap_or(&n.change);
        let tone = if change.is_empty() { Tone::Plain } else { Tone::Changing };
        let in_group = n.id != 0;
        let contact = match n.last_contact_ms {
            Some(ms) => age(ms),
            None if n.leader || !in_group => String::new(),
            None => "never".to_owned(),
        };
        vec![
            if in_group { n.id.to_string() } else { String::new() }.into(),
            n.name.clone().into(),
            n.address.clone().into(),
            n.roles.join(",").into(),
            if n.leader { "leader" } else { "" }.into(),
            n.lag_entries.map(|lag| lag.to_string()).unwrap_or_default().into(),
            contact.into(),
            n.version.clone().into(),
            CellText::toned(change.to_owned(), tone),
        ]
    };
    let rows: Vec<Vec<CellText>> = response.nodes.iter().map(row).collect();
    let mut out = render(&COLUMNS, &rows, screen);
    if !response.change.is_empty() {
        out.push_str(&format!("{}\n", response.change));
    }
    out
}

async fn history(mut context: CommandContext) -> Result<(), Failure> {
    let response = nodes(&mut context).await?;
    output::value(context.format, &response.events, || {
        if response.events.is_empty() {
            return "no events yet".to_owned();
        }
        let row = |e: &v1::NodeEvent| -> Vec<CellText> {
            let node = match e.node {
                0 => e.name.clone(),
                id => format!("{} ({id})", e.name),
            };
            vec![
                e.id.to_string().into(),
                time(e.at_unix_ms).into(),
                node.into(),
                e.text.clone().into(),
            ]
        };
        let rows: Vec<Vec<CellText>> = response.events.iter().map(row).collect();
        render(&EVENT_COLUMNS, &rows, Screen::stdout())
    })
}

async fn add(mut context: CommandContext, args: &AddArgs) -> Result<(), Failure> {
    let out = args.out.clone().unwrap_or_else(|| format!("{}.join.toml", args.name).into());
    if out.exists() {
        return Err(Failure::Usage(format!(
            "{} already exists: choose another file with --out",
            out.display()
        )));
    }
    let node = JoiningNode {
        id: 0,
        name: args.name.clone(),
        address: args.address.clone(),
        roles: args.roles.iter().map(|r| r.name().to_owned()).collect(),
    };
    let copied = args.settings.derive(&mut context, &node).await?;
    let proxy = args.roles.contains(&RoleArg::Proxy).then_some(args.address.as_str());
    let rules = hba::HbaChanges::plan(&mut context, &copied.clusters, &args.clients, proxy).await?;
    let request = v1::AddNodeRequest {
        name: args.name.clone(),
        address: args.address.clone(),
        expires_in_ms: args.expires_ms,
        requested_by: requested_by(),
        agent_only: !args.roles.contains(&RoleArg::Controller),
    };
    let response = context.client.add_node(request).await?;
    // Without a join token, the file holds the secret itself: see the documentation of the
    // response.
    let secret = match response.token.is_empty() {
        true => Some(Secret::load(&args.secret_file).map_err(|problem| {
            let text = "The join file must contain the shared secret, because you used no API token or \
                 a node runs an older version. Run this command as root on a node, or add \
                 --secret-file.";
            Failure::Usage(format!("{problem} {text}"))
        })?),
        false => None,
    };
    let non_empty = |text: &String| (!text.is_empty()).then(|| text.clone());
    let settings = |list: &[v1::Setting]| list.iter().map(|s| (s.name.clone(), s.value)).collect();
    let to_peer = |n: &v1::Node| KnownController {
        id: n.id,
        name: n.name.clone(),
        address: n.address.clone(),
    };
    let join = JoinFile {
        control_plane: response.control_plane.clone(),
        secret: secret.map(|secret| secret.expose().to_owned()),
        token: non_empty(&response.token),
        authority: non_empty(&response.authority).filter(|_| !response.token.is_empty()),
        expires_unix_ms: response.expires_unix_ms,
        node: JoiningNode {
            id: response.id,
            name: response.name.clone(),
            address: response.address.clone(),
            roles: node.roles,
        },
        raft: settings(&response.raft),
        timing: settings(&response.timing),
        controller: response.controllers.iter().map(to_peer).collect(),
        settings: copied.settings,
        files: copied.files,
    };
    let text = join.text().map_err(std::io::Error::other)?;
    write_secret(&out, &text)?;
    if let Err(failure) = rules.apply(&mut context).await {
        output::note(&format!(
            "the node is added and {} is written, but the hba rules are not: add them with `hactl \
             config edit`",
            out.display()
        ))?;
        return Err(failure);
    }
    for note in copied.notes.iter().chain(&rules.notes) {
        output::note(note)?;
    }
    // The token goes only into the file, not into the output.
    let redacted = v1::AddNodeResponse { token: String::new(), ..response.clone() };
    output::value(context.format, &redacted, || {
        let what = match response.id {
            0 => format!("node {} can join until", response.name),
            id => format!(
                "node {} was assigned ID {id}. It becomes a voter once it is running and has \
                 caught up; the join expires at",
                response.name
            ),
        };
        let holds = match response.token.is_empty() {
            true => "It contains the control plane's shared secret",
            false => "Whoever uses it first obtains the control plane's shared secret",
        };
        format!(
            "{what} {}\nWrote {}. {holds}. Copy it to the new node over a secure channel, and \
             run there:\n  hanode join --file {} --no-start\n  \
             systemctl enable --now quorate quorate-members\nThen delete both copies.{}",
            time(response.expires_unix_ms),
            out.display(),
            out.file_name().unwrap_or_default().to_string_lossy(),
            match response.id {
                0 => "",
                _ => " Once it is a voter, run `hactl node sync-config` on the other nodes.",
            },
        )
    })
}

/// Writes a file that only its owner can read, from its creation on.
fn write_secret(path: &Path, text: &str) -> Result<(), Failure> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())?;
    Ok(file.sync_all()?)
}

/// Cancels the pending removal of a node from the control plane.
async fn cancel_removal(mut context: CommandContext, args: &RemoveArgs) -> Result<(), Failure> {
    let request = v1::RemoveNodeRequest {
        name: args.name.clone(),
        requested_by: requested_by(),
        cancel: true,
        ..Default::default()
    };
    let response = context.client.remove_node(request).await?;
    output::value(context.format, &response, || {
        format!("canceled the removal of node {} (ID {})", args.name, response.id)
    })
}

async fn remove(mut context: CommandContext, args: &RemoveArgs) -> Result<(), Failure> {
    if args.cancel {
        return cancel_removal(context, args).await;
    }
    args.consent.require_promptable()?;
    args.consent.ask(&format!(
        "Remove node {} from the control plane? It cannot rejoin with the same node ID.",
        args.name
    ))?;
    let request = v1::RemoveNodeRequest {
        name: args.name.clone(),
        force: args.force,
        requested_by: requested_by(),
        ..Default::default()
    };
    let response = context.client.remove_node(request).await?;
    let deadline = Instant::now() + context.client.limit();
    loop {
        match context.client.list_nodes().await {
            Ok(nodes) if nodes.nodes.iter().all(|n| n.id != response.id) => break,
            // The removed node may have been the leader, so keep asking.
            Ok(_)
            | Err(quorate_client::Error::NoLeader(_) | quorate_client::Error::Unreachable(_)) => {}
            Err(error) => return Err(error.into()),
        }
        if Instant::now() >= deadline {
            return Err(Failure::refused(
                format!("timed out waiting for the removal of node {}", args.name),
                "the removal continues; check `hactl node list`",
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    output::value(context.format, &response, || {
        format!("node {} (ID {}) was removed", args.name, response.id)
    })?;
    if context.format == Format::Table {
        output::note(
            "hanode on that node exits automatically, unless it has members, which it continues \
             to run. The node ID is never reused.",
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_takes_units_and_a_plain_number_means_hours() {
        for (text, hours) in [("24", 24), ("120m", 2), ("12h", 12), ("7d", 168)] {
            assert_eq!(parse_expiry_ms(text), Ok(hours * 3_600_000), "{text}");
        }
        for text in ["", "0", "169", "8d", "30s", "1.5h", "-1"] {
            assert!(parse_expiry_ms(text).is_err(), "{text}");
        }
    }

    #[test]
    fn nodes_are_shown() {
        let voter = |id: u64, name: &str| v1::Node {
            id,
            name: name.to_owned(),
            address: format!("10.0.0.{id}:7400"),
            roles: vec!["voter".to_owned()],
            version: "0.1.0".to_owned(),
            ..Default::default()
        };
        let mut nodes = vec![voter(1, "n1"), voter(4, "n4")];
        nodes[0].leader = true;
        nodes[1].last_contact_ms = Some(70);
        nodes[1].lag_entries = Some(2);
        nodes[1].change = "joining".to_owned();
        nodes.push(v1::Node {
            name: "db".to_owned(),
            roles: vec!["agent".to_owned()],
            ..Default::default()
        });
        let response = v1::ListNodesResponse {
            nodes,
            change: "node n4 (id 4) is being added".to_owned(),
            ..Default::default()
        };
        let text = table(&response, Screen { width: None, colors: false });
        assert_eq!(
            text,
            "ID  NAME  ADDRESS        ROLES  RAFT    LAG  CONTACT  VERSION  CHANGE\n \
             1  n1    10.0.0.1:7400  voter  leader                0.1.0\n \
             4  n4    10.0.0.4:7400  voter            2    0.1 s  0.1.0    joining\n    \
             db                   agent\n\
             node n4 (id 4) is being added\n"
        );
    }
}
