//! The `hactl` command-line interface: argument parsing, output and exit codes.
//!
//! It runs on an operator's machine with real sockets and terminals, so it uses tokio directly.

#![allow(clippy::disallowed_methods)]

mod backup;
mod config;
mod confirm;
mod cutover;
mod datetime;
mod failure;
mod help;
mod inspect;
pub mod manual;
mod operate;
mod recovery;
mod render;
mod target;

#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, CommandFactory, Parser, Subcommand};
use quorate_client::Client;
use quorate_pb::v1;

pub use config::settings::parse_duration;
use failure::Failure;
use inspect::leaderless::{ControllerStates, LeaderResult};
use render::output::{ColorMode, Format};
use target::ClusterArg;

/// Default timeout of `hactl` for a response from the control plane.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Default time that `hactl` waits for an operation, such as a failover, to complete.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Default timeout for an operation that stops the primary. A busy one first waits for replay and
/// checkpoints, which takes minutes.
const RESTART_TIMEOUT: Duration = Duration::from_secs(3600);
/// Default timeout for reinitializing a member.
const COPY_TIMEOUT: Duration = Duration::from_secs(86_400);

/// Manage the PostgreSQL clusters that Quorate runs.
#[derive(Debug, Parser)]
#[command(name = "hactl", version = quorate_types::version::get())]
#[command(after_help = failure::exit_codes(), max_term_width = 100)]
#[command(help_template = help::template())]
pub struct Cli {
    #[command(flatten)]
    common: GlobalOptions,
    #[command(subcommand)]
    command: Command,
}

/// Global options. They are listed apart from each command's own options in its help.
#[derive(Debug, Args)]
#[command(next_help_heading = "Global options")]
struct GlobalOptions {
    /// Nodes to connect to; one reachable node is enough. Default: the local node's socket, then
    /// `endpoints` in ~/.config/quorate/hactl.toml or /etc/quorate/hactl.toml, then the
    /// controllers in /etc/quorate/hanode.toml, then 127.0.0.1:7400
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
    /// Cluster name. Default: `cluster` in hactl.toml, or the only cluster
    #[arg(short, long, global = true, env = "HACTL_CLUSTER", value_name = "NAME")]
    cluster: Option<String>,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t = Format::Table)]
    output: Format,
    /// Whether to use colors
    #[arg(long, global = true, value_enum, value_name = "WHEN", default_value_t)]
    color: ColorMode,
    /// How long to wait, such as 500ms, 10s, 2m or 1h. Default: 10s for a response, 60s for an
    /// operation, 1h for a switchover, a drain, a restart, an upgrade or an in-place restore, 1d for
    /// reinit and `hactl operation wait`
    #[arg(long, global = true, value_parser = config::settings::parse_duration, value_name = "TIME")]
    timeout: Option<Duration>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Generate the configuration files for a new set of nodes
    Init(Box<operate::init::InitArgs>),
    /// Show each cluster's primary, standbys and replication lag
    Status(inspect::status::StatusArgs),
    /// Show a live full-screen view, with keys for common actions
    Top(ClusterArg),
    /// Same as `hactl status`
    List(inspect::status::StatusArgs),
    /// Same as `hactl status --topology`
    Topology(inspect::status::StatusArgs),
    /// Same as `hactl config show`
    ShowConfig(config::ShowArgs),
    /// Same as `hactl config edit`, or `hactl config set` with -s or -p
    EditConfig(config::EditConfigArgs),
    /// Move the primary role to a standby without losing commits (planned)
    Switchover(operate::switchover::SwitchoverArgs),
    /// Replace a failed primary manually, if automatic failover has not
    Failover(operate::switchover::FailoverArgs),
    /// Restart PostgreSQL on one member, or on all in a rolling restart
    Restart(operate::jobs::RestartArgs),
    /// Reload the PostgreSQL configuration files
    Reload(operate::jobs::ReloadArgs),
    /// Re-clone a standby from the primary, keeping its old data directory
    #[command(alias = "reinitialise", alias = "reinitialize")]
    Reinit(operate::jobs::ReinitArgs),
    /// Upgrade PostgreSQL to a new major version, with a short write pause
    ///
    /// Start with --to MAJOR --check. Without options, shows the last check and the last upgrade.
    /// See docs/upgrade.md.
    Upgrade(operate::upgrade::UpgradeArgs),
    /// Pause automatic failover and other automatic actions (maintenance mode)
    Pause(operate::jobs::PauseArgs),
    /// Resume automatic failover after a pause
    Resume(ClusterArg),
    /// List, wait for or cancel switchovers, restarts and other operations
    #[command(alias = "op")]
    Operation(operate::operation::OperationArgs),
    /// Show a cluster's recent events, such as failovers and switchovers
    History(inspect::history::HistoryArgs),
    /// Filter and follow the events of one cluster or of all
    Events(inspect::events::EventsArgs),
    /// Show the PostgreSQL and hanode logs of all nodes or of one
    #[command(alias = "log")]
    Logs(inspect::logs::LogsArgs),
    /// Write an incident report archive, with secrets redacted
    ///
    /// The archive contains recent failovers and switchovers step by step, the status, the cluster
    /// configuration and the logs.
    Report(inspect::report::ReportArgs),
    /// List, add and remove the nodes of the control plane
    Node(operate::node::NodeArgs),
    /// Manage API tokens and encryption between nodes, and show the audit log
    Access(operate::access::AccessArgs),
    /// Show and change the cluster configuration: replication, parameters, pg_hba rules
    Config(config::ConfigArgs),
    /// List, add and remove the members (PostgreSQL instances) of a cluster
    #[command(subcommand)]
    Member(operate::member::MemberCommand),
    /// List, create, adopt and remove clusters; follow another primary, and cut over
    #[command(subcommand)]
    Cluster(operate::clusters::ClusterCommand),
    /// Explain what a cluster is waiting for, and what to do about it
    Explain(ClusterArg),
    /// Run all health checks and suggest fixes
    ///
    /// Exits with 1 if there are warnings, and with 2 if there are problems.
    Doctor(inspect::doctor::DoctorArgs),
    /// List, take, verify, expire and export backups
    ///
    /// Run it on a node, or give --config a file that configures the repositories.
    Backup(backup::BackupArgs),
    /// Restore PostgreSQL data from a backup, to any point in time (PITR)
    ///
    /// Restores into a directory on this host with --into, or the whole cluster with --in-place.
    Restore(recovery::restore::RestoreArgs),
    /// List old data directories that were kept after a re-clone or restore
    OldData(ClusterArg),
    /// Former name of `hactl old-data`
    // A hidden alias would disappear from the shell completions.
    #[command(hide = true)]
    Aside(ClusterArg),
    /// Show proxy clients, and the sessions that a switchover would terminate
    Clients(ClusterArg),
    /// Inspect and control the proxies: pools, clients, servers, pause, kill
    Proxy(operate::proxy::ProxyArgs),
    /// Print a libpq connection string that always finds the primary
    Dsn(operate::connect::DsnCommandArgs),
    /// Run psql against the primary
    Psql(operate::connect::PsqlArgs),
    /// List the PostgreSQL processes on this host, with host and namespace PIDs
    Ps(inspect::ps::PsArgs),
    /// Save, show or restore the control plane's state (not PostgreSQL data)
    #[command(subcommand)]
    Snapshot(recovery::snapshot::SnapshotCommand),
    /// Rebuild the control plane from this node after a permanent loss of quorum
    ///
    /// Use it only if a majority of the controllers is permanently lost. Stop hanode on this node
    /// first. See docs/disaster-recovery.md.
    Recover(recovery::rescue::RecoverArgs),
    /// Retire this node's controller so that another node can run `hactl recover`
    ///
    /// Prints a receipt, which proves that this controller will never vote again. Stop hanode on
    /// this node first. See docs/disaster-recovery.md.
    Retire(recovery::rescue::RetireArgs),
    /// Print a shell completion script
    Completion(manual::CompletionArgs),
    /// Write manual pages, a Markdown reference and shell completions into a directory
    #[command(hide = true)]
    Manual(manual::ManualArgs),
    /// Print the version
    Version,
}

impl Command {
    /// Returns the cluster that was given as a positional argument.
    fn cluster_name(&self) -> Option<&str> {
        let target = match self {
            Self::Top(target)
            | Self::Resume(target)
            | Self::Explain(target)
            | Self::Clients(target)
            | Self::OldData(target)
            | Self::Aside(target) => target,
            Self::Status(args) | Self::List(args) | Self::Topology(args) => &args.target,
            Self::Switchover(args) => &args.target,
            Self::Failover(args) => &args.target,
            Self::Upgrade(args) => &args.target,
            Self::Pause(args) => &args.target,
            Self::History(args) => &args.target,
            Self::Dsn(args) => &args.target,
            Self::Psql(args) => &args.target,
            Self::ShowConfig(args) => &args.target,
            Self::EditConfig(args) => &args.target,
            Self::Config(args) => args.target()?,
            _ => return None,
        };
        target.cluster_name.as_deref()
    }
}

/// The API client and global options that a command runs with.
struct CommandContext {
    client: Client,
    cluster: Option<String>,
    format: Format,
    /// Timeout for a response, or for the requested operation to complete.
    timeout: Duration,
    /// Each controller's state, recorded if the command found no Raft leader.
    controller_states: Option<ControllerStates>,
}

impl CommandContext {
    fn new(common: &GlobalOptions, default_timeout: Duration) -> Result<Self, Failure> {
        let file = config::settings::HactlSettings::find()?;
        let timeout = common.timeout.unwrap_or(default_timeout);
        // Never send a change long after it was typed, however long the wait for its completion may
        // be.
        let request_timeout = timeout.min(READ_TIMEOUT);
        let announce_wait: fn(Duration, &str) = |limit, reason| {
            let _ = render::output::note(&format!("waiting up to {limit:?}: {reason}"));
        };
        let announce_wait = common.output.is_human_readable().then_some(announce_wait);
        Ok(Self {
            client: config::settings::client(&common.endpoints, &file, request_timeout)?
                .patient(timeout)
                .retrying_transient_refusals(request_timeout, announce_wait),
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
            [] => Err(Failure::refused("this control plane has no clusters yet", "")),
            many => Err(Failure::Usage(format!(
                "there are {} clusters; select one with --cluster: {}",
                many.len(),
                many.join(", ")
            ))),
        }
    }

    /// Fetches the cluster status from the Raft leader, or from any node if there is no leader. The
    /// returned flag is `true` in the second case.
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
    let Cli { mut common, command } = cli;
    if let Some(name) = command.cluster_name() {
        common.cluster = Some(name.to_owned());
    }
    let reading = || CommandContext::new(&common, READ_TIMEOUT);
    let operating = || CommandContext::new(&common, OPERATION_TIMEOUT);
    let with_timeout = |timeout| CommandContext::new(&common, timeout);
    match command {
        Command::Init(args) => operate::init::run(&args.read_source().await?),
        Command::Status(args) | Command::List(args) => {
            inspect::status::run(reading()?, &args).await
        }
        Command::Topology(args) => inspect::status::run(reading()?, &args.with_topology()).await,
        Command::ShowConfig(args) => config::show(operating()?, &args).await,
        Command::EditConfig(args) => config::edit_config(operating()?, &args).await,
        Command::Top(_) => inspect::top::run(reading()?).await,
        Command::Switchover(args) => {
            operate::switchover::switchover(with_timeout(RESTART_TIMEOUT)?, &args).await
        }
        Command::Failover(args) => operate::switchover::failover(operating()?, &args).await,
        Command::Restart(args) => {
            operate::jobs::restart(with_timeout(RESTART_TIMEOUT)?, &args).await
        }
        Command::Reload(args) => operate::jobs::reload(operating()?, &args).await,
        Command::Reinit(args) => operate::jobs::reinit(with_timeout(COPY_TIMEOUT)?, &args).await,
        Command::Upgrade(args) => {
            operate::upgrade::run(with_timeout(RESTART_TIMEOUT)?, &args).await
        }
        Command::Pause(args) => operate::jobs::pause(operating()?, &args).await,
        Command::Resume(_) => operate::jobs::resume(operating()?).await,
        Command::Operation(args) => {
            operate::operation::run(with_timeout(COPY_TIMEOUT)?, &args).await
        }
        Command::History(args) => inspect::history::run(reading()?, &args).await,
        Command::Events(args) => inspect::events::run(reading()?, &args).await,
        Command::Logs(args) => inspect::logs::run(reading()?, &args).await,
        Command::Report(args) => inspect::report::run(reading()?, &args).await,
        Command::Node(args) if args.is_drain() => {
            operate::node::run(with_timeout(RESTART_TIMEOUT)?, &args).await
        }
        Command::Node(args) => operate::node::run(operating()?, &args).await,
        Command::Access(args) => operate::access::run(reading()?, &args).await,
        Command::Config(args) => config::run(operating()?, &args).await,
        Command::Member(command) => operate::member::run(operating()?, &command).await,
        Command::Cluster(command) => {
            Box::pin(operate::clusters::run(with_timeout(command.default_timeout())?, &command))
                .await
        }
        Command::Explain(_) => inspect::explain::run(reading()?).await,
        Command::Doctor(args) => inspect::doctor::run(reading()?, &args).await,
        Command::Backup(args) => backup::run(&args, common.cluster.as_deref(), common.output).await,
        Command::Restore(args) => {
            if args.in_place.in_place {
                return recovery::in_place::run(with_timeout(RESTART_TIMEOUT)?, &args).await;
            }
            recovery::restore::run(&args, common.cluster.as_deref(), common.output).await
        }
        Command::OldData(_) | Command::Aside(_) => recovery::old_data::run(reading()?).await,
        Command::Clients(_) => inspect::clients::run(reading()?).await,
        Command::Proxy(args) if args.is_operation() => {
            operate::proxy::run(operating()?, &args).await
        }
        Command::Proxy(args) => operate::proxy::run(reading()?, &args).await,
        Command::Dsn(args) => operate::connect::dsn(reading()?, &args.dsn).await,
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
        Command::Version => {
            render::output::line(format!("hactl {}", quorate_types::version::get()))
        }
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
