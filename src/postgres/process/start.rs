//! Server startup: the command line, configuration and signal files, and preflight checks.
//!
//! The checks turn obscure startup failures into clear errors. The server is not started here but
//! by the guard.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io::ErrorKind;
use std::net::{TcpListener, ToSocketAddrs};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_host::fs;
use quorate_types::{SystemId, Timeline};
use serde::{Deserialize, Serialize};

use crate::config::{conf, hba, replication_conf};
use crate::data_dir::layout::{self, Layout};
use crate::files;
use crate::process::binaries::Binaries;
use crate::process::os_user::{self, Command, OsUser};
use crate::tools::controldata::{self, ControlData, DataDirectory};
use crate::wal::timeline_history;

const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// File in the log directory with the server's output before its logging collector starts.
pub(super) const START_LOG: &str = "postgres-start.log";

/// Error from preparing a server start or writing its configuration files.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("data directory {} does not exist or is empty", pgdata.display())]
    NoData { pgdata: PathBuf },
    #[error("{} is not a data directory: {reason}", pgdata.display())]
    NotData { pgdata: PathBuf, reason: String },
    #[error(
        "{} was initialized by PostgreSQL {found}, but the binaries are version {programs}; \
         install {}, or set bin_dir",
        pgdata.display(), super::distribution::server_package(found)
    )]
    OtherVersion {
        pgdata: PathBuf,
        /// Major version of the data directory.
        found: String,
        /// Major version of the binaries.
        programs: u32,
    },
    /// The data directory belongs to another cluster.
    #[error(
        "{} has system identifier {found}, but the cluster has {expected}", pgdata.display()
    )]
    Foreign { pgdata: PathBuf, found: SystemId, expected: SystemId },
    /// An operation on the data directory, such as a rewind, was interrupted.
    #[error(
        "cannot start PostgreSQL on {}: an operation on it was interrupted ({reason})",
        pgdata.display()
    )]
    Incomplete {
        pgdata: PathBuf,
        /// The interrupted operation on the data directory, such as a rewind.
        reason: String,
    },
    #[error(
        "data directory {} has invalid permissions {mode:04o}; PostgreSQL requires 0700 or 0750",
        pgdata.display()
    )]
    Mode { pgdata: PathBuf, mode: u32 },
    #[error(
        "data directory {} is owned by user ID {found}, but PostgreSQL runs as {user}",
        pgdata.display()
    )]
    Owner { pgdata: PathBuf, found: u32, user: String },
    /// The listen address cannot be resolved or bound.
    #[error("could not bind to port {port} on {address}: {reason}")]
    Port {
        address: String,
        port: u16,
        /// The operating system's error message.
        reason: String,
    },
    #[error("PostgreSQL rejected the configuration: {message}")]
    Settings { message: String },
    /// It could not be determined whether PostgreSQL accepts the settings.
    #[error("could not validate the PostgreSQL configuration: {reason}")]
    Unknown { reason: String },
    #[error(transparent)]
    Conf(#[from] conf::Error),
    #[error(transparent)]
    Hba(#[from] hba::Error),
    #[error(transparent)]
    History(#[from] timeline_history::Error),
    #[error(transparent)]
    Control(#[from] controldata::Error),
    #[error(transparent)]
    Run(#[from] os_user::Error),
    #[error(transparent)]
    Layout(#[from] layout::Error),
    #[error(transparent)]
    File(#[from] files::Error),
}

/// Command line, environment and OS user for starting a server. Contains no secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartSpec {
    pub program: PathBuf,
    pub args: Vec<OsString>,
    /// All environment variables of the PostgreSQL server process.
    pub env: BTreeMap<OsString, OsString>,
    /// User to switch to when started by root. `None` keeps the current user.
    pub user: Option<UserIds>,
    /// Working directory of the PostgreSQL server process.
    pub dir: PathBuf,
    /// File to which stdout and stderr are appended until the server's own logging starts.
    pub log_file: PathBuf,
    pub umask: u32,
}

/// User and group IDs that the server runs with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserIds {
    pub uid: u32,
    pub gid: u32,
    /// IDs of all groups that the PostgreSQL server runs with.
    pub groups: Vec<u32>,
}

/// Returns the arguments that locate the data directory and the configuration file.
/// `data_directory` is passed explicitly because a value in a copied configuration file would
/// override `-D`.
pub fn path_arguments(layout: &Layout) -> Vec<OsString> {
    arguments(layout, &layout.pgdata.join("postgresql.conf"))
}

fn arguments(layout: &Layout, config_file: &Path) -> Vec<OsString> {
    let setting = |name: &str, path: &Path| {
        let mut text = OsString::from(format!("{name}="));
        text.push(path);
        text
    };
    vec![
        "-D".into(),
        layout.pgdata.clone().into(),
        "-c".into(),
        setting("config_file", config_file),
        "-c".into(),
        setting("data_directory", &layout.pgdata),
    ]
}

/// Builds the start specification for the server of `layout`.
pub fn spec(binaries: &Binaries, user: &OsUser, layout: &Layout) -> StartSpec {
    let mut env = user.environment();
    // Otherwise backends would inherit the postmaster's protection from the OOM killer, and one
    // greedy query could get every other process on the host killed (PostgreSQL manual, section
    // 18.4.4).
    env.insert("PG_OOM_ADJUST_FILE".into(), "/proc/self/oom_score_adj".into());
    let ids = || UserIds { uid: user.uid(), gid: user.gid(), groups: user.groups().to_vec() };
    StartSpec {
        program: binaries.program("postgres"),
        args: arguments(layout, &replication_conf::config_file(layout)),
        env,
        user: user.needs_switch().then(ids),
        dir: layout.pgdata.clone(),
        log_file: layout.log_dir.join(START_LOG),
        umask: 0o077,
    }
}

/// The signal file in a data directory (PostgreSQL manual, section 20.5.5).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignalFile {
    /// `standby.signal`. Quorate always starts a server as a standby.
    Standby,
    /// No signal file. Used only for single-user mode.
    None,
}

/// Ensures that the data directory has this signal file and no other. Returns whether anything
/// changed.
pub fn set_signal_file(layout: &Layout, user: &OsUser, signal: SignalFile) -> Result<bool, Error> {
    let mut changed = files::remove_if_exists(&layout.pgdata.join("recovery.signal"))?;
    // A leftover promotion request would take effect at the next start.
    changed |= files::remove_if_exists(&layout.pgdata.join("promote"))?;
    let path = layout.pgdata.join("standby.signal");
    changed |= match signal {
        SignalFile::Standby => files::write_if_changed(&path, b"", 0o600, user)?,
        SignalFile::None => files::remove_if_exists(&path)?,
    };
    Ok(changed)
}

/// Result of writing PostgreSQL's configuration files with [`install`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InstallOutcome {
    /// Whether a configuration file changed, so that a running server must reload.
    pub changed: bool,
    /// Settings that Quorate manages but that were overridden with `ALTER SYSTEM`. They are removed
    /// from `postgresql.auto.conf` only if the server is stopped. Otherwise use
    /// [`crate::sql::session::SqlSession::reset_system_setting`].
    pub overridden: BTreeSet<String>,
}

/// Whether a server is running on the data directory. If so, only the server may write
/// `postgresql.auto.conf`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerRunState {
    Running,
    /// The caller has verified that no server is running on the data directory.
    Stopped,
}

/// Renders the configuration files in write order. Included files come first, so that the main file
/// never refers to a missing one.
pub(crate) fn render(
    settings: &conf::ManagedSettings,
    rules: &hba::HbaConfig,
) -> Result<[(&'static str, String); 5], Error> {
    Ok([
        ("quorate.spec.conf", conf::render_operator(&settings.operator)?),
        (conf::MANAGED_FILE, conf::render(settings)?),
        ("pg_hba.conf", hba::render(rules)?),
        ("pg_ident.conf", hba::render_ident(rules)?),
        ("postgresql.conf", conf::render_main()),
    ])
}

/// Writes each changed configuration file atomically. On the first call, the existing
/// `postgresql.conf` becomes `postgresql.base.conf`.
pub fn install(
    layout: &Layout,
    user: &OsUser,
    settings: &conf::ManagedSettings,
    rules: &hba::HbaConfig,
    server: ServerRunState,
) -> Result<InstallOutcome, Error> {
    // Render everything before the first file changes.
    let rendered = render(settings, rules)?;
    let path = |name: &str| layout.pgdata.join(name);
    let mut outcome = InstallOutcome::default();
    let auto = files::read_if_exists(&path("postgresql.auto.conf"))?.unwrap_or_default();
    let (kept, overridden) = conf::strip_managed(&String::from_utf8_lossy(&auto));
    if !overridden.is_empty() && server == ServerRunState::Stopped {
        files::write_atomic(&path("postgresql.auto.conf"), kept.as_bytes(), 0o600, user)?;
        outcome.changed = true;
    }
    outcome.overridden = overridden;
    let base = path("postgresql.base.conf");
    // The operator's original must not be lost.
    let read = if files::exists(&base)? { files::read_if_permitted } else { files::read_if_exists };
    let main = read(&path("postgresql.conf"))?;
    if let Some(text) = main
        && !text.starts_with(conf::HEADER.as_bytes())
    {
        // Only the first unmanaged file becomes the base configuration. A later one is saved but
        // not used.
        let kept = path("postgresql.conf.edited");
        let target = if files::exists(&base)? { kept } else { base };
        files::write_atomic(&target, &text, 0o600, user)?;
    }
    let floor = path(conf::FLOOR_FILE);
    if !files::exists(&floor)? {
        // Otherwise every PostgreSQL process would log the missing file at each reload.
        files::write_atomic(&floor, conf::HEADER.as_bytes(), 0o600, user)?;
    }
    outcome.changed |= replication_conf::install(layout, user, settings, server)?;
    for (name, text) in rendered {
        outcome.changed |= files::write_if_changed(&path(name), text.as_bytes(), 0o600, user)?;
    }
    Ok(outcome)
}

/// Returns the value that the configuration files give a parameter.
pub async fn configured_value(
    binaries: &Binaries,
    user: &OsUser,
    layout: &Layout,
    name: &str,
) -> Result<String, Error> {
    let output = Command::new(&binaries.program("postgres"), user, CHECK_TIMEOUT)
        .args(path_arguments(layout))
        .args(["-C", name])
        .run()
        .await?;
    match output.success {
        true => Ok(output.stdout.trim().to_owned()),
        false => Err(Error::Settings { message: output.stderr.trim().to_owned() }),
    }
}

/// Raises settings that are below the minimum that this data directory's WAL requires of a standby.
/// Quorate always starts a server as a standby, and PostgreSQL would refuse to start. As a result,
/// such a setting cannot be lowered on a cluster that has run with a higher value.
///
/// Returns the raised settings and their required values, to be reported but not as an error. Call
/// after [`install`].
pub async fn raise_to_floor(
    binaries: &Binaries,
    user: &OsUser,
    layout: &Layout,
    control: &ControlData,
) -> Result<BTreeMap<String, u64>, Error> {
    let path = layout.pgdata.join(conf::FLOOR_FILE);
    files::write_atomic(&path, conf::HEADER.as_bytes(), 0o600, user)?;
    let mut raised = BTreeMap::new();
    let mut text = conf::HEADER.to_owned();
    for (name, minimum) in &control.floor {
        // Raise a value that cannot be parsed: too high only costs memory, but too low prevents the
        // start.
        let found = configured_value(binaries, user, layout, name).await?.parse().unwrap_or(0);
        if minimum > &found {
            text.push_str(&format!("{name} = {minimum}\n"));
            raised.insert((*name).to_owned(), *minimum);
        }
    }
    if !raised.is_empty() {
        files::write_atomic(&path, text.as_bytes(), 0o600, user)?;
    }
    Ok(raised)
}

/// Checks the preconditions for a start, and removes timeline history files that would prevent it.
/// Returns the control data and the timelines whose history files were removed.
pub async fn preflight(
    binaries: &Binaries,
    user: &OsUser,
    layout: &Layout,
    expected: Option<SystemId>,
    listen_addresses: &str,
    port: u16,
) -> Result<(ControlData, Vec<Timeline>), Error> {
    let pgdata = || layout.pgdata.clone();
    let control = match controldata::inspect(binaries, user, &layout.pgdata).await? {
        DataDirectory::Absent | DataDirectory::Empty => {
            return Err(Error::NoData { pgdata: pgdata() });
        }
        DataDirectory::Foreign { why: reason } => {
            return Err(Error::NotData { pgdata: pgdata(), reason });
        }
        DataDirectory::OtherVersion { found } => {
            let programs = binaries.major();
            return Err(Error::OtherVersion { pgdata: pgdata(), found, programs });
        }
        DataDirectory::Present(control) => control,
    };
    if let Some(build) = control.unsupported.clone().filter(|build| build.prevents_failover()) {
        return Err(Error::Control(build.into()));
    }
    if let Some(reason) = layout.incomplete_reason()? {
        return Err(Error::Incomplete { pgdata: pgdata(), reason });
    }
    if let Some(expected) = expected.filter(|e| *e != control.system_id) {
        return Err(Error::Foreign { pgdata: pgdata(), found: control.system_id, expected });
    }
    let meta =
        fs::metadata(&layout.pgdata).map_err(|e| files::Error::new("stat", &layout.pgdata, e))?;
    let mode = meta.mode() & 0o7777;
    if mode & 0o027 != 0 {
        return Err(Error::Mode { pgdata: pgdata(), mode });
    }
    if meta.uid() != user.uid() {
        return Err(Error::Owner { pgdata: pgdata(), found: meta.uid(), user: user.name().into() });
    }
    check_port(listen_addresses, port)?;
    let wal = layout.wal_dir();
    let newest_timeline = control.newest_timeline();
    crate::wal::segment_repair::repair_first_segments(
        &wal,
        newest_timeline,
        control.segment_bytes,
    )?;
    let removed = timeline_history::remove_unwritten(&wal, newest_timeline, control.segment_bytes)?;
    Ok((control, removed))
}

/// Splits `listen_addresses` into pairs of the configured address and the host to bind.
fn addresses(listen_addresses: &str) -> impl Iterator<Item = (&str, &str)> {
    let all = listen_addresses.split(',').map(str::trim).filter(|a| !a.is_empty());
    all.map(|address| (address, if address == "*" { "0.0.0.0" } else { address }))
}

/// Checks whether PostgreSQL can listen on `port`. As for PostgreSQL, one usable address is enough:
/// an address that this host lacks may be a virtual IP that moves here later.
pub fn check_port(listen_addresses: &str, port: u16) -> Result<(), Error> {
    let (mut any, mut absent) = (false, None);
    for (address, host) in addresses(listen_addresses) {
        let error = |e: std::io::Error| Error::Port {
            address: address.to_owned(),
            port,
            reason: e.to_string(),
        };
        match (host, port).to_socket_addrs() {
            Ok(targets) => {
                for target in targets {
                    match TcpListener::bind(target) {
                        Ok(_) => any = true,
                        Err(e) if e.kind() == ErrorKind::AddrNotAvailable => {
                            absent = absent.or(Some(error(e)));
                        }
                        Err(e) => return Err(error(e)),
                    }
                }
            }
            Err(e) => absent = absent.or(Some(error(e))),
        }
    }
    absent.filter(|_| !any).map_or(Ok(()), Err)
}

/// Returns the PID of an unmanaged server running on this data directory. Besides the lock file,
/// this checks the program name and working directory, because the PID may have been reused. Call
/// only when no managed server is running.
pub fn unmanaged_postmaster_pid(layout: &Layout) -> Result<Option<i32>, files::Error> {
    let Some(content) = files::read_if_exists(&layout.pgdata.join("postmaster.pid"))? else {
        return Ok(None);
    };
    let text = String::from_utf8_lossy(&content);
    let pid: Option<i32> = text.lines().next().and_then(|line| line.trim().parse().ok());
    let Some(pid) = pid.filter(|pid| *pid > 0) else { return Ok(None) };
    let proc = Path::new("/proc").join(pid.to_string());
    let name = fs::read_to_string(proc.join("comm")).unwrap_or_default();
    let (Some(cwd), Ok(pgdata)) = (
        super::proc_stats::read_as_owner(&proc.join("cwd"), Path::read_link),
        fs::canonicalize(&layout.pgdata),
    ) else {
        return Ok(None);
    };
    // Older packages start the server as `postmaster`.
    let server = ["postgres", "postmaster"].contains(&name.trim());
    Ok((server && cwd == pgdata).then_some(pid))
}

/// Removes `postmaster.pid`, the socket and its lock file. Call only after verifying that all of
/// the server's processes have exited. The lock files contain PIDs from a destroyed PID namespace,
/// which may match unrelated processes here. Returns whether any file was removed.
pub fn remove_stale_locks(layout: &Layout, port: u16) -> Result<bool, Error> {
    if unmanaged_postmaster_pid(layout)?.is_some() {
        // An unmanaged server is running, and would shut down immediately without its lock file.
        return Ok(false);
    }
    let removed = files::remove_if_exists(&layout.pgdata.join("postmaster.pid"))?;
    Ok(super::sockets::remove_stale(&layout.socket_dir, port)? | removed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_usable_listen_address_is_enough() {
        // Reserved for documentation (RFC 5737), so no host has it.
        let non_local = "192.0.2.10";
        let both = format!("127.0.0.1, {non_local}");
        let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        check_port(&both, port).unwrap();
        // PostgreSQL needs at least one usable address.
        assert!(matches!(check_port(non_local, port), Err(Error::Port { .. })));
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        assert!(matches!(check_port(&both, port), Err(Error::Port { .. })));
    }
}
