//! `hactl access`: API tokens, encryption between nodes, and the audit log.

use clap::{Args, Subcommand, ValueEnum};
use quorate_client::Connection;
use quorate_pb::{text, v1};

use crate::failure::Failure;
use crate::render::output::{self, Format, time};
use crate::render::table::{CellText, Column, Screen, Tone, render};
use crate::{CommandContext, datetime};

/// Arguments of `hactl access`.
#[derive(Debug, Args)]
pub(crate) struct AccessArgs {
    #[command(subcommand)]
    verb: Option<AccessCommand>,
}

#[derive(Debug, Subcommand)]
enum AccessCommand {
    /// Show the API tokens, and how callers and nodes are authenticated
    List,
    /// Create an API token, and print the hactl.toml for its owner. It is shown only once
    Add(AddArgs),
    /// Revoke an API token
    Remove {
        /// Name of the token
        name: String,
    },
    /// Require an API token from every caller, except hactl run on a node
    Close,
    /// Allow anyone who can reach a node to use the API without a token
    Open,
    /// Set whether connections between nodes must be encrypted
    Encryption {
        /// `automatic` requires encryption once all nodes use it, `required` requires it now,
        /// `optional` allows unencrypted connections
        #[arg(value_name = "MODE")]
        how: EncryptionArg,
    },
    /// Show the audit log: who changed what, how and from where
    Log,
    /// Print the CA certificate with which curl and other HTTPS clients verify the nodes
    Ca,
}

#[derive(Debug, Args)]
struct AddArgs {
    /// Name of the token's owner: a person or a program
    name: String,
    /// The role: `viewer` can read, `operator` can also switch over, restart and pause, `admin` can
    /// do everything
    #[arg(long, value_enum)]
    role: RoleArg,
    /// How long the token is valid, such as 90d or 12h. Default: no expiry
    #[arg(long = "expires", visible_alias = "for", value_name = "TIME", value_parser = datetime::parse_long_duration)]
    holds: Option<std::time::Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum RoleArg {
    Viewer,
    Operator,
    Admin,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum EncryptionArg {
    Automatic,
    Required,
    Optional,
}

const TOKEN_COLUMNS: [Column; 4] = [
    Column::new("NAME"),
    Column::new("ROLE"),
    Column::new("EXPIRES"),
    Column::new("CREATED").optional(1),
];

const AUDIT_COLUMNS: [Column; 4] = [
    Column::new("TIME"),
    Column::new("WHO").shrinkable(),
    Column::new("CLUSTER"),
    Column::new("CHANGE").prose(),
];

pub(crate) async fn run(mut context: CommandContext, args: &AccessArgs) -> Result<(), Failure> {
    match args.verb.as_ref().unwrap_or(&AccessCommand::List) {
        AccessCommand::List => {
            let response = get_access(&mut context).await?;
            let listed = v1::GetAccessResponse { log: Vec::new(), ..response };
            output::value(context.format, &listed, || table(&listed, Screen::stdout()))
        }
        AccessCommand::Log => {
            let response = get_access(&mut context).await?;
            output::value(context.format, &response.log, || {
                render_audit_log(&response.log, Screen::stdout())
            })
        }
        AccessCommand::Ca => {
            let authority = get_access(&mut context).await?.https_authority;
            if authority.is_empty() {
                let message = "the Raft leader runs a version without a CA for HTTPS";
                return Err(Failure::refused(message, "upgrade all nodes to this version first"));
            }
            output::value(context.format, &authority, || authority.replace('\r', ""))
        }
        AccessCommand::Add(args) => add_token(context, args).await,
        AccessCommand::Remove { name } => {
            let request = v1::RemoveKeyRequest { name: name.clone() };
            let call = |mut c: Connection, request| async move { c.remove_key(request).await };
            context.client.ask(false, &request, call).await?;
            output::note(&format!("API token {name} revoked"))
        }
        AccessCommand::Close => {
            // A caller without a token cannot read anything once the API is closed.
            let before = describe_remaining_access(&mut context).await?;
            set_access(&mut context, Some(true), v1::Encryption::Unspecified).await?;
            output::note("the API now requires an API token, except for hactl run on a node")?;
            output::note(&describe_remaining_access(&mut context).await.unwrap_or(before))
        }
        AccessCommand::Open => {
            set_access(&mut context, Some(false), v1::Encryption::Unspecified).await?;
            output::note("the API now accepts anyone who can reach a node, without authentication")
        }
        AccessCommand::Encryption { how } => {
            let (encryption, note) = match how {
                EncryptionArg::Automatic => (
                    v1::Encryption::Automatic,
                    "encryption between nodes will be required once all nodes use it",
                ),
                EncryptionArg::Required => {
                    (v1::Encryption::Required, "encryption between nodes is now required")
                }
                EncryptionArg::Optional => (
                    v1::Encryption::Optional,
                    "unencrypted connections between nodes are now allowed",
                ),
            };
            set_access(&mut context, None, encryption).await?;
            output::note(note)
        }
    }
}

/// Lists the API tokens and nodes that keep access once the control API requires authentication.
/// While it did not, any caller could add a token or a node.
async fn describe_remaining_access(context: &mut CommandContext) -> Result<String, Failure> {
    let access = get_access(context).await?;
    let nodes = context.client.list_nodes().await?.nodes;
    let list = |names: Vec<String>| match names.is_empty() {
        true => "none".to_owned(),
        false => names.join(", "),
    };
    let token =
        |key: &v1::AccessKey| format!("{} ({})", key.name, text::of::<v1::AccessRole>(key.role));
    let monitoring = match access.closed_initially {
        true => "",
        false => {
            "\nThe HTTP endpoints /cluster, /history and /config now answer 403. If monitoring such \
             as check_patroni reads them, set patroni_reads = true under [http] on each node and \
             restart hanode. With open = true, the web UI stays readable too."
        }
    };
    Ok(format!(
        "These keep their access. Check that you know them all:\n  \
         API tokens: {}\n  nodes: {}\n  unused join files: {}{monitoring}",
        list(access.keys.iter().map(token).collect()),
        list(nodes.iter().map(|node| node.name.clone()).collect()),
        list(access.invited_nodes.clone()),
    ))
}

async fn get_access(context: &mut CommandContext) -> Result<v1::GetAccessResponse, Failure> {
    let call = |mut c: Connection| async move { c.get_access(v1::GetAccessRequest {}).await };
    Ok(context.client.read(call).await?)
}

async fn set_access(
    context: &mut CommandContext,
    closed: Option<bool>,
    encryption: v1::Encryption,
) -> Result<(), Failure> {
    let request = v1::SetAccessRequest { closed, encryption: encryption.into(), initial: false };
    let call = |mut c: Connection, request| async move { c.set_access(request).await };
    context.client.ask(false, &request, call).await?;
    Ok(())
}

async fn add_token(mut context: CommandContext, args: &AddArgs) -> Result<(), Failure> {
    let role = match args.role {
        RoleArg::Viewer => v1::AccessRole::Viewer,
        RoleArg::Operator => v1::AccessRole::Operator,
        RoleArg::Admin => v1::AccessRole::Admin,
    };
    let expires_in_ms = args.holds.map_or(0, quorate_api::convert::millis);
    let request = v1::AddKeyRequest { name: args.name.clone(), role: role.into(), expires_in_ms };
    let call = |mut c: Connection, request| async move { c.add_key(request).await };
    let added = context.client.ask(false, &request, call).await?;
    if context.format != Format::Table {
        return output::value(context.format, &added, String::new);
    }
    output::line(render_settings_file(&args.name, &added).trim_end())
}

/// Renders the `hactl.toml` for the owner of an API token.
fn render_settings_file(name: &str, added: &v1::AddKeyResponse) -> String {
    let endpoints: Vec<String> = added.endpoints.iter().map(|e| format!("\"{e}\"")).collect();
    format!(
        "# API token of {name} for control plane {}. Keep it secret: save this file as\n# \
         ~/.config/quorate/hactl.toml with mode 0600.\nendpoints = [{}]\nkey = \"{}\"\nauthority \
         = \"\"\"\n{}\"\"\"\n",
        added.control_plane,
        endpoints.join(", "),
        added.key,
        added.authority.replace('\r', ""),
    )
}

fn table(access: &v1::GetAccessResponse, screen: Screen) -> String {
    let api = match access.closed {
        true => "closed; an API token is required, except for hactl run on a node",
        false => {
            "open to anyone who can reach a node; run `hactl access close` to require an API \
             token"
        }
    };
    let mut out = format!("API: {api}\n");
    out.push_str(match access.encryption() {
        v1::Encryption::Required => "Encryption between nodes: required\n",
        v1::Encryption::Optional => "Encryption between nodes: optional\n",
        _ => {
            "Encryption between nodes: automatic (used where possible, required once all nodes \
             use it)\n"
        }
    });
    if access.secret_changes {
        let waits = match access.secret_waits_for.is_empty() {
            true => "all nodes have the new secret".to_owned(),
            false => format!("waiting for {}", access.secret_waits_for.join(", ")),
        };
        out.push_str(&format!("Secret rotation in progress: {waits}\n"));
    }
    if !access.invited_nodes.is_empty() {
        out.push_str(&format!("Unused join files: {}\n", access.invited_nodes.join(", ")));
    }
    if !access.plain.is_empty() {
        out.push_str(&format!("Recent unencrypted connections: {}\n", access.plain.join(", ")));
    }
    if !access.keys.is_empty() {
        let row = |key: &v1::AccessKey| -> Vec<CellText> {
            let ends = match key.until_unix_ms {
                0 => CellText::from("never"),
                at if at <= now_ms() => {
                    CellText::toned(format!("{} (expired)", time(at)), Tone::Bad)
                }
                at => time(at).into(),
            };
            let role = text::of::<v1::AccessRole>(key.role);
            vec![key.name.clone().into(), role.into(), ends, time(key.made_unix_ms).into()]
        };
        let rows: Vec<Vec<CellText>> = access.keys.iter().map(row).collect();
        out.push('\n');
        out.push_str(&render(&TOKEN_COLUMNS, &rows, screen));
    }
    out
}

fn now_ms() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    now.map_or(0, quorate_api::convert::millis)
}

fn render_audit_log(entries: &[v1::AccessEntry], screen: Screen) -> String {
    if entries.is_empty() {
        return "the audit log is empty".to_owned();
    }
    let row = |entry: &v1::AccessEntry| -> Vec<CellText> {
        vec![
            time(entry.at_unix_ms).into(),
            entry.caller.clone().into(),
            entry.cluster.clone().into(),
            entry.text.clone().into(),
        ]
    };
    let rows: Vec<Vec<CellText>> = entries.iter().map(row).collect();
    render(&AUDIT_COLUMNS, &rows, screen)
}
