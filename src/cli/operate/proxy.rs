//! `hactl proxy`: lists the pools, clients and server connections of proxies, and administers them.

use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_client::Connection;
use quorate_pb::v1::{self, ProxyAction, ProxyOutcome};

use crate::CommandContext;
use crate::confirm::Consent;
use crate::failure::{Failure, REFUSED, UNKNOWN};
use crate::operate::proxy_tables;
use crate::render::output::{self, counted};
use crate::render::table::Screen;

/// Time allowed for the Raft leader to answer a `hactl proxy` command, in addition to the time that
/// the command may wait for its effect.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time, in milliseconds, that the control API lets a proxy command, such as a pause, wait
/// for its effect.
const WAIT_MS_MAX: u32 = 600_000;

/// Arguments of `hactl proxy`.
#[derive(Debug, Args)]
pub(crate) struct ProxyArgs {
    /// Only the proxy on this node or host. Default: all proxies of the cluster
    #[arg(long, global = true, value_name = "NAME", value_parser = non_empty)]
    proxy: Option<String>,
    #[command(subcommand)]
    command: ProxyCommand,
}

#[derive(Debug, Subcommand)]
enum ProxyCommand {
    /// List connection pools and paused databases
    Pools(ListArgs),
    /// List the clients on all ports
    Clients(BackendListArgs),
    /// List pooled server connections
    Servers(BackendListArgs),
    /// Close pooled server connections, each once it is outside a transaction and not pinned
    Reconnect(LoginFilter),
    /// Terminate one client, or all clients of a user or database
    Kill {
        /// The client, from `hactl proxy clients`
        #[arg(value_parser = non_empty, required_unless_present_any = ["user", "database"])]
        id: Option<String>,
        #[command(flatten)]
        login: LoginFilter,
        #[command(flatten)]
        consent: Consent,
    },
    /// Hold new transactions of a database's pooled clients, and wait until its pooled connections
    /// are closed
    Pause {
        /// The database
        #[arg(value_parser = non_empty)]
        database: String,
        #[command(flatten)]
        consent: Consent,
    },
    /// Resume a paused database
    Resume {
        /// The database
        #[arg(value_parser = non_empty)]
        database: String,
    },
    /// List the processes of each proxy, including those that a restart or reload has replaced
    Processes,
    /// Disconnect the clients of replaced processes, each between two transactions
    Retire {
        /// Stop the processes now, whatever their version. Open transactions may be rolled back
        #[arg(long)]
        immediate: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Debug, Args)]
struct LoginFilter {
    /// Only this user
    #[arg(short = 'U', long, value_name = "NAME", value_parser = non_empty)]
    user: Option<String>,
    /// Only this database
    #[arg(short, long, value_name = "NAME", value_parser = non_empty)]
    database: Option<String>,
}

#[derive(Debug, Args)]
struct ListArgs {
    #[command(flatten)]
    login: LoginFilter,
    /// Maximum number of rows per proxy
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    limit: u32,
}

#[derive(Debug, Args)]
struct BackendListArgs {
    #[command(flatten)]
    listing: ListArgs,
    /// Only the backend with this process ID, as in pg_stat_activity
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pid: Option<u32>,
}

/// Rejects an empty filter argument. The API reads an empty filter as "all", which an unset shell
/// variable must not select.
fn non_empty(text: &str) -> Result<String, &'static str> {
    if text.is_empty() { Err("must not be empty") } else { Ok(text.to_owned()) }
}

impl ProxyArgs {
    /// Whether this proxy command waits for transactions to finish, and so gets the longer timeout
    /// of an operation.
    pub(crate) fn is_operation(&self) -> bool {
        matches!(self.command, ProxyCommand::Pause { .. } | ProxyCommand::Retire { .. })
    }
}

impl LoginFilter {
    fn command(&self, action: ProxyAction) -> v1::ProxyCommand {
        v1::ProxyCommand {
            action: action.into(),
            user: self.user.clone().unwrap_or_default(),
            database: self.database.clone().unwrap_or_default(),
            ..Default::default()
        }
    }
}

impl ListArgs {
    fn command(&self, action: ProxyAction, pid: Option<u32>) -> v1::ProxyCommand {
        let backend_pid = pid.unwrap_or_default();
        v1::ProxyCommand { limit: self.limit, backend_pid, ..self.login.command(action) }
    }
}

impl ProxyCommand {
    fn message(&self, timeout: Duration) -> v1::ProxyCommand {
        let wait_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).min(WAIT_MS_MAX);
        let for_database = |database: &String, action| {
            LoginFilter { user: None, database: Some(database.clone()) }.command(action)
        };
        match self {
            Self::Pools(listing) => listing.command(ProxyAction::ListPools, None),
            Self::Clients(args) => args.listing.command(ProxyAction::ListClients, args.pid),
            Self::Servers(args) => args.listing.command(ProxyAction::ListServers, args.pid),
            Self::Reconnect(login) => login.command(ProxyAction::Reconnect),
            Self::Kill { id, login, .. } => {
                let client_id = id.clone().unwrap_or_default();
                v1::ProxyCommand { client_id, wait_ms, ..login.command(ProxyAction::Kill) }
            }
            Self::Pause { database, .. } => {
                v1::ProxyCommand { wait_ms, ..for_database(database, ProxyAction::Pause) }
            }
            Self::Resume { database } => for_database(database, ProxyAction::Resume),
            Self::Processes => {
                v1::ProxyCommand { action: ProxyAction::Summarize.into(), ..Default::default() }
            }
            Self::Retire { immediate, .. } => {
                let action =
                    if *immediate { ProxyAction::StopPredecessors } else { ProxyAction::Retire };
                v1::ProxyCommand { action: action.into(), wait_ms, ..Default::default() }
            }
        }
    }

    /// Returns the confirmation prompt for a proxy command that interrupts clients.
    fn confirmation(&self) -> Option<(Consent, String)> {
        match self {
            Self::Kill { id, login, consent } => {
                let who = id.as_ref().map_or("all clients".to_owned(), |id| format!("client {id}"));
                let user = login.user.iter().map(|user| format!(" of user {user:?}"));
                let database = login.database.iter().map(|name| format!(" in database {name:?}"));
                let which: String = user.chain(database).collect();
                Some((
                    *consent,
                    format!("Terminate {who}{which}? Open transactions are rolled back."),
                ))
            }
            Self::Pause { database, consent } => Some((
                *consent,
                format!(
                    "Pause database {database:?}? Its pooled clients wait until it is resumed."
                ),
            )),
            Self::Retire { consent, .. } => {
                Some((*consent, "Disconnect all clients of replaced proxy processes?".to_owned()))
            }
            _ => None,
        }
    }
}

pub(crate) async fn run(mut context: CommandContext, args: &ProxyArgs) -> Result<(), Failure> {
    let confirmation = args.command.confirmation();
    if let Some((consent, _)) = &confirmation {
        consent.require_promptable()?;
    }
    let cluster = context.cluster().await?;
    if let Some((consent, question)) = &confirmation {
        consent.ask(question)?;
    }
    // Finds the leader with the usual timeout, so that an unresponsive node cannot use up the long
    // one.
    context.client.status(&cluster).await?;
    let command = v1::ProxyCommand { cluster, ..args.command.message(context.timeout) };
    let limit = LEADER_TIMEOUT + Duration::from_millis(command.wait_ms.into());
    let proxy = args.proxy.clone().unwrap_or_default();
    let request = v1::RunProxyCommandRequest { command: Some(command.clone()), proxy };
    let call = |mut c: Connection, request| async move { c.run_proxy_command(request).await };
    let response = context.client.with_limit(limit).ask(false, &request, call).await?;

    let results = &response.results;
    if results.is_empty() {
        let name = args.proxy.as_ref().map(|name| format!(" named {name:?}")).unwrap_or_default();
        let message = format!("no proxy{name} of cluster {} is connected", command.cluster);
        return Err(Failure::refused(message, "`hactl clients` lists the proxies"));
    }
    let table = || proxy_tables::render_results(&command, results, Screen::stdout());
    output::value(context.format, &response, table)?;
    let problems = problems(&command, results);
    problems.iter().try_for_each(|(_, message)| output::note(message))?;
    match problems.iter().map(|(code, _)| *code).max() {
        None | Some(0) => Ok(()),
        Some(code) => Err(Failure::AlreadyReported(code)),
    }
}

/// Returns an exit code and a message for each proxy that did not complete the command.
fn problems(command: &v1::ProxyCommand, results: &[v1::ProxyResult]) -> Vec<(u8, String)> {
    let (action, database) = (command.action(), &command.database);
    let mut problems = Vec::new();
    // A client is on one proxy, so once it is found the others do not matter.
    let is_found = !command.client_id.is_empty() && results.iter().any(|r| r.matched > 0);
    for result in results.iter().filter(|result| !is_found || result.matched > 0) {
        let mut add = |code: u8, what: &str, hint: &str| {
            let level = if code == 0 { "warning" } else { "error" };
            let (name, pid) = (&result.proxy, result.process);
            problems.push((
                code,
                format!("{level}: proxy {name} (process {pid}) {what}\n  hint: {hint}"),
            ));
        };
        let rows = result.pools.len() + result.clients.len() + result.servers.len();
        match (result.outcome(), action) {
            // Its successor reports on it.
            (_, ProxyAction::StopPredecessors) if proxy_tables::is_predecessor(result, results) => {
            }
            (ProxyOutcome::Unsupported, ProxyAction::Summarize) => {}
            (ProxyOutcome::Unsupported, _) => add(
                REFUSED,
                "runs an older version and did not execute the command",
                "upgrade it; `hactl proxy retire --immediate` stops a process from before an upgrade",
            ),
            (ProxyOutcome::NoAnswer | ProxyOutcome::Unspecified, _) => add(
                UNKNOWN,
                "did not respond, and may still execute the command",
                "check that it runs and can reach the controllers, then repeat the command",
            ),
            (_, ProxyAction::Pause) if !result.paused_databases.contains(database) => {
                add(REFUSED, "was resumed during the wait", "the proxy's log shows who resumed it");
            }
            (_, ProxyAction::Pause) if result.remaining > 0 => add(
                UNKNOWN,
                &format!(
                    "is paused, but still has {}",
                    counted(result.remaining, "open connection")
                ),
                "repeat the command to wait longer, or use `hactl proxy kill` or `hactl proxy resume`",
            ),
            (_, ProxyAction::Retire) if result.remaining > 0 => add(
                UNKNOWN,
                &format!("is retiring, but still has {}", counted(result.remaining, "client")),
                "repeat the command to wait longer, or add --immediate",
            ),
            (_, ProxyAction::StopPredecessors) if result.remaining > 0 => add(
                UNKNOWN,
                &format!("still has {}", counted(result.remaining, "running predecessor")),
                "`hactl proxy processes` lists their process IDs",
            ),
            (_, ProxyAction::Kill) if result.remaining > 0 => add(
                UNKNOWN,
                &format!("is still disconnecting {}", counted(result.remaining, "client")),
                "check `hactl proxy clients`",
            ),
            (_, ProxyAction::ListPools | ProxyAction::ListClients | ProxyAction::ListServers)
                if rows < result.matched as usize =>
            {
                let what = format!("returned only {rows} of {} rows", result.matched);
                add(0, &what, "raise --limit, or filter with --proxy, --user or --database");
            }
            _ => {}
        }
        if result.unpooled_clients > 0 {
            let what =
                format!("cannot pause {}", counted(result.unpooled_clients, "unpooled client"));
            add(
                0,
                &what,
                "`hactl proxy clients` lists them, and `hactl proxy kill` terminates them",
            );
        }
    }
    let id = &command.client_id;
    if !id.is_empty() && problems.is_empty() && !is_found {
        let message = format!("error: there is no client {id}\n  hint: see `hactl proxy clients`");
        problems.push((REFUSED, message));
    }
    problems
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::{Cli, Command};

    fn parse(arguments: &[&str]) -> Option<v1::ProxyCommand> {
        let cli = Cli::try_parse_from([&["hactl", "proxy"], arguments].concat()).ok()?;
        let Command::Proxy(args) = cli.command else { panic!("{arguments:?}") };
        Some(args.command.message(Duration::from_secs(1)))
    }

    #[test]
    fn a_missing_or_empty_filter_never_selects_everything() {
        assert_eq!(parse(&["kill", "--user", "app"]).unwrap().user, "app");
        for arguments in [
            &["kill"][..],
            &["kill", "", "--user", "app"],
            &["kill", "--user", "", "--database", "shop"],
            &["reconnect", "--proxy", ""],
            &["clients", "--pid", "0"],
        ] {
            assert_eq!(parse(arguments), None, "{arguments:?}");
        }
    }

    #[test]
    fn an_incomplete_result_has_an_exit_code() {
        let codes = |arguments: &[&str], change: fn(&mut v1::ProxyResult)| {
            let (outcome, paused_databases) = (ProxyOutcome::Done.into(), vec!["shop".to_owned()]);
            let mut result = v1::ProxyResult { outcome, paused_databases, ..Default::default() };
            change(&mut result);
            let problems = problems(&parse(arguments).unwrap(), &[result]);
            problems.into_iter().map(|(code, _)| code).collect::<Vec<_>>()
        };
        let (pause, kill) = (["pause", "shop"], ["kill", "0123456789ab"]);
        assert_eq!(codes(&pause, |_| {}), [0; 0]);
        assert_eq!(codes(&pause, |r| r.remaining = 1), [UNKNOWN]);
        assert_eq!(codes(&pause, |r| r.unpooled_clients = 1), [0]);
        assert_eq!(codes(&pause, |r| r.paused_databases.clear()), [REFUSED]);
        assert_eq!(codes(&pause, |r| r.set_outcome(ProxyOutcome::Unsupported)), [REFUSED]);
        assert_eq!(codes(&kill, |r| r.matched = 1), [0; 0]);
        assert_eq!(codes(&kill, |_| {}), [REFUSED]);
        assert_eq!(codes(&kill, |r| r.set_outcome(ProxyOutcome::NoAnswer)), [UNKNOWN]);
        assert_eq!(codes(&["retire"], |r| r.remaining = 1), [UNKNOWN]);
        assert_eq!(codes(&["clients"], |r| r.matched = 5), [0]);
    }
}
