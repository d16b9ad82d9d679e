//! Entry point of `hanode`, the daemon that runs on each node.

// Optimized builds compute the layout of the agent's deeply nested futures in this crate.
#![recursion_limit = "256"]

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use quorate_cli::manual::{self, ManualArgs};
use quorate_config::{Config, JoinOptions, LogFormat, ProxyHostConfig};
use quorate_host::fs;
use quorate_host::priority;
use quorate_host::workers::WorkerPool;
use quorate_node::{container, stop, telemetry};
use quorate_proxy::daemon::busy_ports;

/// The Quorate node daemon: high availability, connection routing and backups for PostgreSQL.
#[derive(Debug, Parser)]
#[command(name = "hanode", version = quorate_types::version::get())]
struct Arguments {
    #[command(subcommand)]
    command: NodeCommand,
}

#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// Run the node in the foreground.
    ///
    /// SIGTERM stops the daemon and leaves PostgreSQL running for the next daemon to take over.
    /// SIGINT stops PostgreSQL too.
    Run {
        /// The configuration file.
        #[arg(long, short)]
        config: PathBuf,
        /// Run as the main process of a container: SIGTERM switches over and stops PostgreSQL, and
        /// SIGHUP restarts only the daemon. This is the default for PID 1.
        #[arg(long)]
        container: bool,
    },
    /// Join a control plane with a join file from `hactl node add`.
    ///
    /// Writes the configuration files, the shared secret and copied credentials, then runs the node.
    Join {
        /// The join file. It contains credentials: delete it once the node is running.
        #[arg(long, short)]
        file: PathBuf,
        /// Path of the configuration file to write.
        #[arg(long, short, default_value = "/etc/quorate/hanode.toml")]
        config: PathBuf,
        /// Path of the secret file to write, with mode 0600. Default: `secret` next to the
        /// configuration file.
        #[arg(long)]
        secret_file: Option<PathBuf>,
        /// The node's data directory. Default: /var/lib/quorate, or for a node with members that of
        /// the node whose settings were copied.
        #[arg(long)]
        data_dir: Option<PathBuf>,
        /// Listen address, as IP:PORT. Default: like the other nodes, or else the address given to
        /// `hactl node add`.
        #[arg(long)]
        listen: Option<std::net::SocketAddr>,
        /// A TOML file with configuration sections, which replace the copied ones. With a `member`
        /// section, only the zone, the access setting and the proxy are copied.
        #[arg(long)]
        with: Option<PathBuf>,
        /// Only write the files; do not start the node.
        #[arg(long)]
        no_start: bool,
    },
    /// Run the proxy: connection routing, pooling and read/write splitting.
    ///
    /// A node starts its own proxy automatically; use this command for a standalone proxy on an
    /// application host. SIGTERM waits for clients to disconnect; SIGINT disconnects them. SIGHUP
    /// makes a standalone proxy reload its configuration and its executable.
    Proxy {
        /// The configuration file, with a `[proxy]` section.
        #[arg(long, short)]
        config: PathBuf,
    },
    /// Run backups and WAL archiving for this node's members (started automatically by the daemon).
    Backup {
        /// The configuration file, with a `[backup]` section.
        #[arg(long, short)]
        config: PathBuf,
    },
    /// Clone a standby from a backup (started automatically by the daemon).
    #[command(hide = true)]
    Copy {
        #[arg(long)]
        config: PathBuf,
        #[arg(long)]
        cluster: String,
        #[arg(long)]
        member: String,
        #[arg(long)]
        system: String,
        #[arg(long)]
        timeline: u32,
        #[arg(long)]
        into: PathBuf,
        #[arg(long)]
        wal: Option<PathBuf>,
        #[arg(long = "tablespace", value_parser = quorate_backup::operations::copy::parse_tablespace_mapping)]
        tablespaces: Vec<(u32, PathBuf)>,
    },
    /// Validate a configuration file and check that this host meets its requirements.
    Check {
        /// The configuration file.
        #[arg(long, short)]
        config: PathBuf,
    },
    /// Shut down this node's PostgreSQL servers and its daemon cleanly.
    Stop {
        /// The configuration file.
        #[arg(long, short)]
        config: PathBuf,
        /// How long to wait for the shutdown, such as 90s or 5m. A plain number means seconds.
        #[arg(long, default_value = "60s", value_name = "TIME", value_parser = parse_stop_timeout)]
        timeout: std::time::Duration,
    },
    /// Write man pages and shell completions to a directory.
    #[command(hide = true)]
    Manual(ManualArgs),
}

/// Parses the timeout of `hanode stop`. A plain number may be any number of seconds, including 0,
/// which signals the daemon without waiting for it.
fn parse_stop_timeout(text: &str) -> Result<std::time::Duration, String> {
    match text.parse() {
        Ok(seconds) => Ok(std::time::Duration::from_secs(seconds)),
        Err(_) => quorate_cli::parse_duration(text),
    }
}

fn main() -> ExitCode {
    quorate_types::version::set(quorate_build_id::version!());
    // The guard is a subcommand of this program. It must start before any thread is spawned or file
    // is opened.
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    if arguments.first().is_some_and(|a| a == "guard") {
        std::process::exit(quorate_guard::main(arguments.get(1..).unwrap_or_default()));
    }
    if let Some(code) = quorate_backup::operations::fetch::run_if_requested(&arguments) {
        return code;
    }
    // The installed `hactl` is this program under another name. A separate binary would add half
    // the size again.
    if program_name().is_some_and(|name| name == "hactl") {
        return quorate_cli::main();
    }
    match Arguments::parse().command {
        NodeCommand::Run { config, container } => run(config, container),
        NodeCommand::Join { file, config, secret_file, data_dir, listen, with, no_start } => {
            let paths = (config, secret_file, data_dir);
            match join(&file, paths, listen, with) {
                Ok(written) if no_start => {
                    let file = written.display();
                    println!(
                        "Wrote {file}. Start the node with `systemctl enable --now quorate \
                         quorate-members`, or without the package with `hanode run --config \
                         {file}`"
                    );
                    ExitCode::SUCCESS
                }
                Ok(written) => run(written, false),
                Err(error) => report(Err(error)),
            }
        }
        NodeCommand::Proxy { config } => report(proxy(&config).inspect_err(tell_supervisor)),
        NodeCommand::Backup { config } => report(backup(&config).inspect_err(tell_supervisor)),
        NodeCommand::Copy { config, cluster, member, system, timeline, into, wal, tablespaces } => {
            let job = quorate_backup::operations::copy::CopyJob {
                cluster,
                member,
                system,
                timeline,
                data_dir: into,
                wal,
                tablespaces,
            };
            report(copy(&config, &job))
        }
        NodeCommand::Check { config } => check(config),
        NodeCommand::Stop { config, timeout } => report(with_config(config, |config| {
            runtime()?.block_on(stop::stop(&config, timeout))?;
            Ok(())
        })),
        NodeCommand::Manual(args) => {
            report(manual::write(Arguments::command(), &args).map_err(anyhow::Error::from))
        }
    }
}

/// Returns the name that this program was invoked by.
fn program_name() -> Option<OsString> {
    let called = PathBuf::from(std::env::args_os().next()?);
    called.file_name().map(OsString::from)
}

fn run(file: PathBuf, is_container: bool) -> ExitCode {
    if is_container || std::process::id() == 1 {
        return container::run(&file).unwrap_or_else(|error| report(Err(error.into())));
    }
    // After a task panics, the others must not continue without it. The process aborts, PostgreSQL
    // continues under its guard, and the next daemon takes it over.
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        hook(panic);
        std::process::abort();
    }));
    report(with_config(file, |config| {
        let journal = telemetry::start(config.node.log_format);
        if priority::has_default_priority() {
            priority::raise_session(priority::DAEMON_NICE);
            priority::raise_thread(priority::DAEMON_NICE);
        }
        let workers = WorkerPool::start()?;
        let outcome = workers.block_on(quorate_node::run(config, journal));
        // A thread that is stuck on a frozen disk must not prevent the daemon from exiting.
        workers.shutdown(std::time::Duration::from_secs(1));
        outcome?;
        Ok(())
    }))
}

/// Runs the proxy. A panic terminates only its task, so that one failing session does not affect
/// the others.
fn proxy(file: &std::path::Path) -> anyhow::Result<()> {
    let (task, format) = match ProxyHostConfig::load(file)? {
        Some(host) => {
            (quorate_proxy::daemon::ProxyProcessConfig::from_host(&host)?, LogFormat::Text)
        }
        None => {
            let config = Config::load(file)?;
            (quorate_proxy::daemon::ProxyProcessConfig::from_node(&config)?, config.node.log_format)
        }
    };
    telemetry::start(format);
    // Client sessions run on their own threads.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(quorate_proxy::daemon::run(task))?;
    Ok(())
}

/// Runs the backup process. A failure for one member must not stop the others.
fn backup(file: &std::path::Path) -> anyhow::Result<()> {
    let config = Config::load(file)?;
    // A copy has the original's repositories.
    quorate_host::vm_resume::exit_on_resume()?;
    quorate_config::check_hardware(&config)?;
    telemetry::start(config.node.log_format);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(quorate_backup::daemon::run(&config))?;
    Ok(())
}

fn copy(
    file: &std::path::Path,
    job: &quorate_backup::operations::copy::CopyJob,
) -> anyhow::Result<()> {
    let config = Config::load(file)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(quorate_backup::operations::copy::copy(&config, job))?;
    Ok(())
}

/// Writes the configuration and secret from a join file. Returns the path of the configuration.
fn join(
    file: &std::path::Path,
    (config, secret, data_dir): (PathBuf, Option<PathBuf>, Option<PathBuf>),
    listen: Option<std::net::SocketAddr>,
    with: Option<PathBuf>,
) -> anyhow::Result<PathBuf> {
    let config = std::path::absolute(config)?;
    let secret = match secret {
        Some(secret) => std::path::absolute(secret)?,
        None => config.with_file_name("secret"),
    };
    let sections = match with {
        Some(with) => fs::read_own_to_string(&with)
            .map_err(|e| anyhow::anyhow!("could not read {}: {e}", with.display()))?,
        None => String::new(),
    };
    let data_dir = data_dir.map(std::path::absolute).transpose()?;
    let paths = JoinOptions { config: config.clone(), secret, data_dir, listen, sections };
    runtime()?.block_on(quorate_node::join::join(file, &paths))?;
    Ok(config)
}

fn check(file: PathBuf) -> ExitCode {
    match ProxyHostConfig::load(&file) {
        Ok(None) => {}
        Ok(Some(host)) => {
            for warning in host.proxy.machine_warnings().into_iter().chain(busy_ports(&host.proxy))
            {
                println!("warning: {warning}");
            }
            println!("{}: the proxy configuration is valid", file.display());
            return ExitCode::SUCCESS;
        }
        Err(error) => return report(Err(error.into())),
    }
    report(with_config(file, |config| {
        let mut host_warnings = quorate_config::machine_warnings(&config);
        host_warnings.extend(config.proxy.iter().flat_map(busy_ports));
        for warning in config.warnings.iter().chain(&host_warnings) {
            println!("warning: {warning}");
        }
        let mut problems = quorate_config::check_machine(&config);
        problems.extend(quorate_config::check_data_dirs(&config));
        problems.extend(runtime()?.block_on(quorate_node::check_locales(&config)));
        problems.extend(quorate_config::check_repositories(&config));
        let mut lines: Vec<String> = problems.iter().map(ToString::to_string).collect();
        lines.extend(quorate_config::check_hardware(&config).err().map(|error| error.to_string()));
        if lines.is_empty() {
            println!("{}: the configuration is valid and matches this host", config.file.display());
            return Ok(());
        }
        anyhow::bail!("{}: {}", config.file.display(), lines.join("\n  "))
    }))
}

fn with_config(
    file: PathBuf,
    action: impl FnOnce(Config) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    action(Config::load(&file)?)
}

fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.worker_threads(4).on_thread_start(priority::raise_daemon_thread);
    Ok(runtime.enable_all().build()?)
}

/// Passes the error of a child process to the daemon, which raises an alarm.
fn tell_supervisor(error: &anyhow::Error) {
    // Every viewer can read alarms, and such an error may quote a secret from the file.
    let text = match error.is::<quorate_config::Error>() {
        true => "the configuration file is unusable; `hanode check` shows why".to_owned(),
        false => error.to_string(),
    };
    quorate_node::send_exit_error(&text);
}

fn report(outcome: anyhow::Result<()>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("hanode: {error}");
            ExitCode::FAILURE
        }
    }
}
