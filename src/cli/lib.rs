//! The `hactl` command-line interface: argument parsing, output and exit codes.
//!
//! It runs on an operator's machine with real sockets and terminals, so it uses tokio directly.

#![allow(clippy::disallowed_methods)]

mod backup;
mod config;
mod confirm;
mod datetime;
mod failure;
mod inspect;
pub mod manual;
mod operate;
mod recovery;
mod render;

#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, CommandFactory, Parser, Subcommand};
use quorate_client::Client;
use quorate_pb::v1;

use failure::Failure;
use inspect::leaderless::{ControllerStates, LeaderResult};
use render::output::{ColorMode, Format};

/// Default timeout of `hactl` for a response from the control plane.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Default time that `hactl` waits for an operation, such as a switchover, to complete.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Paths of the local node's API socket: with the `run_dir` of the example configuration, and with
/// the default.
const LOCAL_SOCKETS: [&str; 2] = ["/run/quorate/api.sock", "/var/lib/quorate/run/api.sock"];
/// Default timeout for a restart of all members.
const RESTART_TIMEOUT: Duration = Duration::from_secs(3600);
/// Default timeout for reinitializing a member.
const COPY_TIMEOUT: Duration = Duration::from_secs(86_400);

/// Shows and changes the PostgreSQL clusters that Quorate runs.
#[derive(Debug, Parser)]
#[command(name = "hactl", version, after_help = failure::exit_codes(), max_term_width = 100)]
pub struct Cli {
    #[command(flatten)]
    common: GlobalOptions,
    #[command(subcommand)]
    command: Command,
}

/// Global options. They are listed apart from each command's own options in its help.
#[derive(Debug, Args)]
#[command(next_help_heading = "Options of every command")]
struct GlobalOptions {
    /// Nodes to connect to. Any of them will do: hactl finds the leader. Default: the socket of the
    /// node on this machine, then `endpoints` in ~/.config/quorate/hactl.toml or
    /// /etc/quorate/hactl.toml, else 127.0.0.1:7401
    #[arg(
        short,
        long = "endpoint",
        visible_alias = "endpoints",
        global = true,
        env = "HACTL_ENDPOINTS",
        value_delimiter = ',',
        value_name = "HOST:PORT"
    )]
    endpoints: Vec<String>,
    /// The cluster. Default: `cluster` in the configuration file, else the only cluster
    #[arg(short, long, global = true, env = "HACTL_CLUSTER", value_name = "NAME")]
    cluster: Option<String>,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t = Format::Table)]
    output: Format,
    /// Whether to use colors
    #[arg(long, global = true, value_enum, value_name = "WHEN", default_value_t)]
    color: ColorMode,
    /// How long to wait, such as 500ms, 10s or 2m. Default: 10s for a response, 60s for an
    /// operation
    #[arg(long, global = true, value_parser = config::settings::parse_duration, value_name = "TIME")]
    timeout: Option<Duration>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Write the initial configuration of all nodes, after a few questions
    Init(operate::init::InitArgs),
    /// Show clusters and members
    Status(inspect::status::StatusArgs),
    /// Show a live view of clusters and members, with keys for common actions
    Top,
    /// Make a standby the primary, without losing a commit
    Switchover(operate::switchover::SwitchoverArgs),
    /// Replace a failed primary, if automatic failover does not
    Failover(operate::switchover::FailoverArgs),
    /// Restart a member, or all members one at a time
    Restart(operate::jobs::RestartArgs),
    /// Reload PostgreSQL's configuration
    Reload(operate::jobs::ReloadArgs),
    /// Re-clone a standby from the primary; its old data is kept aside
    #[command(alias = "reinitialise", alias = "reinitialize")]
    Reinit(operate::jobs::ReinitArgs),
    /// Disable automatic actions, including failover
    Pause(operate::jobs::PauseArgs),
    /// Enable automatic actions again after a pause
    Resume,
    /// Show operations, wait for one, or cancel one
    #[command(alias = "op")]
    Operation(operate::operation::OperationArgs),
    /// Show the history of a cluster
    History(inspect::history::HistoryArgs),
    /// Show the events of one cluster or of all, and follow them
    Events(inspect::events::EventsArgs),
    /// Show the logs of PostgreSQL and of hanode, of all nodes or of one
    #[command(alias = "log")]
    Logs(inspect::logs::LogsArgs),
    /// Write an incident report archive without secrets: recent failovers and switchovers step by
    /// step, status, cluster configuration and logs
    Report(inspect::report::ReportArgs),
    /// Show, add and remove the nodes of the control plane
    Node(operate::node::NodeArgs),
    /// Manage access to this control plane, and show the audit log
    Access(operate::access::AccessArgs),
    /// Show and change the cluster configuration: synchronous replication, parameters, access rules
    Config(config::ConfigArgs),
    /// Show, add and remove members
    #[command(subcommand)]
    Member(operate::member::MemberCommand),
    /// Show, create and remove clusters
    #[command(subcommand)]
    Cluster(operate::clusters::ClusterCommand),
    /// Explain what the cluster is waiting for, why, and what to do
    Explain,
    /// Run all checks and suggest fixes. Exits with 1 for warnings, 2 for problems
    Doctor(inspect::doctor::DoctorArgs),
    /// List base backups, take one, print the encryption key, or resume backups after a restore.
    /// Runs on a node, or with a file that configures the repositories
    Backup(backup::BackupArgs),
    /// Restore a cluster's data to this machine at any point in time (PITR), or restore the whole
    /// cluster in place
    Restore(recovery::restore::RestoreArgs),
    /// List data directories that were replaced and kept
    Aside,
    /// Show clients connected through proxies: which are waiting, and which sessions a switchover
    /// would terminate
    Clients,
    /// List the pools, clients and servers of proxies; reconnect, kill a client, pause a database
    Proxy(operate::proxy::ProxyArgs),
    /// Print a connection string for libpq that finds the primary
    Dsn(operate::connect::DsnArgs),
    /// Run psql against the primary
    Psql(operate::connect::PsqlArgs),
    /// List PostgreSQL's processes on this host, with the PIDs that PostgreSQL reports
    Ps(inspect::ps::PsArgs),
    /// Save, show or restore the replicated state of the control plane
    #[command(subcommand)]
    Snapshot(recovery::snapshot::SnapshotCommand),
    /// Recover from the loss of a majority of controllers, using the one on this node. Stop hanode
    /// first
    Recover(recovery::rescue::RecoverArgs),
    /// Retire the controller on this node for a recovery on another one. Stop hanode first
    Retire(recovery::rescue::RetireArgs),
    /// Print the completions for a shell
    Completion(manual::CompletionArgs),
    /// Write manual pages and completions for all shells into a directory
    #[command(hide = true)]
    Manual(manual::ManualArgs),
    /// Print the version
    Version,
}

/// The API client and global options that a command runs with.
struct CommandContext {
    client: Client,
    cluster: Option<String>,
    format: Format,
    /// Timeout for a response, or for the requested operation to complete.
    timeout: Duration,
    /// The controllers' responses, if none of them was the leader.
    controller_states: Option<ControllerStates>,
}

impl CommandContext {
    fn new(common: &GlobalOptions, default_timeout: Duration) -> Result<Self, Failure> {
        let file = config::settings::HactlSettings::find()?;
        let endpoints = config::settings::endpoints(&common.endpoints, &file, &LOCAL_SOCKETS);
        let timeout = common.timeout.unwrap_or(default_timeout);
        // Never send a change long after it was typed, however long the wait for its completion may
        // be.
        let request_timeout = timeout.min(READ_TIMEOUT);
        Ok(Self {
            client: Client::new(&endpoints, request_timeout)?
                .patient(timeout)
                .holding(file.credentials()?),
            cluster: common.cluster.clone().or(file.cluster),
            format: common.output,
            timeout,
            controller_states: None,
        })
    }

    /// Returns the cluster that was specified, or else the only one.
    async fn cluster(&mut self) -> Result<String, Failure> {
        if let Some(name) = &self.cluster {
            return Ok(name.clone());
        }
        let (status, _) = self.status("").await?;
        let names: Vec<&str> = status.clusters.iter().map(|c| c.name.as_str()).collect();
        match names.as_slice() {
            [only] => Ok((*only).to_owned()),
            [] => Err(Failure::refused("this control plane has no cluster yet", "")),
            many => Err(Failure::Usage(format!(
                "there are {} clusters, name one with --cluster: {}",
                many.len(),
                many.join(", ")
            ))),
        }
    }

    /// Returns the leader's status. Without a leader, returns what any node knows, and `true`.
    async fn status(&mut self, cluster: &str) -> Result<(v1::Status, bool), Failure> {
        let client = self.client.clone();
        match inspect::leaderless::await_leader(&client, self.client.status(cluster)).await? {
            LeaderResult::Response(status) => Ok((status, false)),
            LeaderResult::Leaderless(states) => {
                let status = states.status(&client, cluster).await?;
                self.controller_states = Some(states);
                Ok((status, true))
            }
        }
    }

    /// Sends a read-only request to the leader, or reports within two seconds that there is no
    /// leader.
    async fn ask_leader<T, F, Fut>(&mut self, call: F) -> Result<LeaderResult<T>, Failure>
    where
        F: FnMut(quorate_client::Connection) -> Fut,
        Fut: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        // A previous call may have just found that there is no leader.
        if let Some(states) = self.controller_states.take() {
            return Ok(LeaderResult::Leaderless(states));
        }
        let client = self.client.clone();
        inspect::leaderless::await_leader(&client, self.client.read(call)).await
    }
}

/// Runs `hactl` with the arguments of this process.
pub fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    if let Some(code) = quorate_backup::operations::fetch::run_if_requested(&arguments) {
        return code;
    }
    let cli = Cli::parse();
    render::output::set_color_mode(cli.common.color);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = match runtime {
        Ok(runtime) => runtime.block_on(run(cli)),
        Err(error) => Err(error.into()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            failure.print();
            ExitCode::from(failure.exit_code())
        }
    }
}

async fn run(cli: Cli) -> Result<(), Failure> {
    let Cli { common, command } = cli;
    let reading = || CommandContext::new(&common, READ_TIMEOUT);
    let operating = || CommandContext::new(&common, OPERATION_TIMEOUT);
    let with_timeout = |timeout| CommandContext::new(&common, timeout);
    match command {
        Command::Init(args) => operate::init::run(&args),
        Command::Status(args) => inspect::status::run(reading()?, &args).await,
        Command::Top => inspect::top::run(reading()?).await,
        Command::Switchover(args) => operate::switchover::switchover(operating()?, &args).await,
        Command::Failover(args) => operate::switchover::failover(operating()?, &args).await,
        Command::Restart(args) => {
            operate::jobs::restart(with_timeout(RESTART_TIMEOUT)?, &args).await
        }
        Command::Reload(args) => operate::jobs::reload(operating()?, &args).await,
        Command::Reinit(args) => operate::jobs::reinit(with_timeout(COPY_TIMEOUT)?, &args).await,
        Command::Pause(args) => operate::jobs::pause(operating()?, &args).await,
        Command::Resume => operate::jobs::resume(operating()?).await,
        Command::Operation(args) => {
            operate::operation::run(with_timeout(COPY_TIMEOUT)?, &args).await
        }
        Command::History(args) => inspect::history::run(reading()?, &args).await,
        Command::Events(args) => inspect::events::run(reading()?, &args).await,
        Command::Logs(args) => inspect::logs::run(reading()?, &args).await,
        Command::Report(args) => inspect::report::run(reading()?, &args).await,
        Command::Node(args) => operate::node::run(operating()?, &args).await,
        Command::Access(args) => operate::access::run(reading()?, &args).await,
        Command::Config(args) => config::run(operating()?, &args).await,
        Command::Member(command) => operate::member::run(operating()?, &command).await,
        Command::Cluster(command) => operate::clusters::run(reading()?, &command).await,
        Command::Explain => inspect::explain::run(reading()?).await,
        Command::Doctor(args) => inspect::doctor::run(reading()?, &args).await,
        Command::Backup(args) => backup::run(&args, common.cluster.as_deref(), common.output).await,
        Command::Restore(args) => {
            if args.in_place.in_place {
                return recovery::in_place::run(with_timeout(RESTART_TIMEOUT)?, &args).await;
            }
            recovery::restore::run(&args, common.cluster.as_deref(), common.output).await
        }
        Command::Aside => recovery::aside::run(reading()?).await,
        Command::Clients => inspect::clients::run(reading()?).await,
        Command::Proxy(args) if args.is_operation() => {
            operate::proxy::run(operating()?, &args).await
        }
        Command::Proxy(args) => operate::proxy::run(reading()?, &args).await,
        Command::Dsn(args) => operate::connect::dsn(reading()?, &args).await,
        Command::Psql(args) => operate::connect::psql(reading()?, &args).await,
        Command::Ps(args) => inspect::ps::run(&args, common.output),
        Command::Snapshot(subcommand) => match subcommand {
            recovery::snapshot::SnapshotCommand::Save(args) => {
                recovery::snapshot::save(reading, &args, common.output).await
            }
            recovery::snapshot::SnapshotCommand::Show(args) => {
                recovery::snapshot::show(&args, common.output)
            }
            recovery::snapshot::SnapshotCommand::Restore(args) => {
                recovery::snapshot::restore(&args, common.output)
            }
        },
        Command::Recover(args) => recovery::rescue::recover(&args, common.output),
        Command::Retire(args) => recovery::rescue::retire(&args, common.output),
        Command::Completion(args) => manual::completion(Cli::command(), &args),
        Command::Manual(args) => Ok(manual::write(Cli::command(), &args)?),
        Command::Version => render::output::line(concat!("hactl ", env!("CARGO_PKG_VERSION"))),
    }
}

/// Returns the paths at which `hactl` looks for its settings file, in order. Only the first that
/// exists is read.
fn settings_files() -> Vec<PathBuf> {
    let home = std::env::var_os("HOME").filter(|h| !h.is_empty());
    let config = std::env::var_os("XDG_CONFIG_HOME").filter(|c| !c.is_empty());
    let user = config.map(PathBuf::from).or(home.map(|h| PathBuf::from(h).join(".config")));
    let user = user.map(|u| u.join("quorate/hactl.toml"));
    user.into_iter().chain([PathBuf::from("/etc/quorate/hactl.toml")]).collect()
}
