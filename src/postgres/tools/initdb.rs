//! Creates a new data directory (PostgreSQL manual, "initdb").
//!
//! The directory appears atomically, and never next to existing data. Our roles are created before
//! any server starts on it, so the first start can be as a standby that receives no WAL (a sealed
//! standby). No password reaches a log or an argument: `initdb` reads it from a file, and the roles
//! are created in single-user mode with SCRAM verifiers.

mod options;

use std::path::PathBuf;
use std::time::Duration;

use quorate_domain::spec::initdb::InitdbOptions;
use quorate_types::WallMillis;

pub use options::{find_host_problem, host_problem};

use crate::auth::credentials::Credentials;
use crate::auth::internal_roles;
use crate::config::conf::ManagedSettings;
use crate::data_dir::layout::{self, Layout};
use crate::files;
use crate::process::binaries::Binaries;
use crate::process::os_user::{self, Command, OsUser};
use crate::tools::controldata::{self, ControlData, DataDirectory};

const INITDB_TIMEOUT: Duration = Duration::from_secs(300);
const SINGLE_USER_TIMEOUT: Duration = Duration::from_secs(60);

/// Errors from creating a data directory.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The path for the new data directory is already in use.
    #[error("cannot run initdb: {} is already in use ({what})", pgdata.display())]
    Occupied {
        pgdata: PathBuf,
        /// Description of what already exists at the path for the new data directory.
        what: String,
    },
    /// A set-aside data directory exists, so this member had data before.
    #[error(
        "cannot run initdb: old data directory {} shows that this member had data; move or \
         remove it before creating a new cluster here", aside.display()
    )]
    SetAsideDataExists { aside: PathBuf },
    /// A statement that creates Quorate's roles failed in single-user mode.
    #[error("could not create the internal roles: {message}")]
    Users {
        /// PostgreSQL's error message.
        message: String,
    },
    #[error(transparent)]
    Run(#[from] os_user::Error),
    /// The new directory's `pg_control` cannot be read.
    #[error(transparent)]
    Control(#[from] controldata::Error),
    #[error(transparent)]
    Layout(#[from] layout::Error),
    #[error(transparent)]
    File(#[from] files::Error),
}

/// Creates a data directory at `layout.pgdata` on timeline 1, with the superuser and our roles.
/// Does not start the server. Before starting it, call
/// [`crate::process::start::install`] with the same `settings`: those that a standby must not set
/// lower are recorded in the new directory.
pub async fn create(
    binaries: &Binaries,
    user: &OsUser,
    layout: &Layout,
    credentials: &Credentials,
    options: &InitdbOptions,
    settings: &ManagedSettings,
) -> Result<ControlData, Error> {
    ensure_no_existing_data(binaries, user, layout).await?;
    let new = layout.make_new_dir(user)?;
    let pwfile = layout.run_dir.join("initdb.password");
    let line = format!("{}\n", credentials.superuser.password().reveal());
    files::write_atomic(&pwfile, line.as_bytes(), 0o600, user)?;
    let result = Command::new(&binaries.program("initdb"), user, INITDB_TIMEOUT)
        .args(options::arguments(options, binaries.major()))
        .args(["--auth", "scram-sha-256"])
        .args(["--username", credentials.superuser.user()])
        .arg("--pwfile")
        .arg(&pwfile)
        .arg("--pgdata")
        .arg(&new)
        .run_ok()
        .await;
    files::remove_if_exists(&pwfile)?;
    result?;
    let program = binaries.program("postgres");
    let output = Command::new(&program, user, SINGLE_USER_TIMEOUT)
        .arg("--single")
        .arg("-D")
        .arg(&new)
        .args(["-c", "exit_on_error=on", "-c", "log_statement=none"])
        .args(["-c", "log_min_error_statement=panic"])
        .args(floor_arguments(settings))
        .arg("postgres")
        .stdin(internal_roles::setup_statements(credentials).join("\n") + "\n")
        .run()
        .await?;
    // Single-user mode can end with status 0 after an error.
    let bad = |l: &&str| ["ERROR:", "FATAL:", "PANIC:"].iter().any(|level| l.contains(level));
    if let Some(line) = output.stderr.lines().find(bad) {
        return Err(Error::Users { message: line.to_owned() });
    }
    os_user::check_exit_status("postgres --single", output)?;
    let control = controldata::read_new(binaries, user, &new).await?;
    layout.install_new(WallMillis(0), "empty")?;
    Ok(control)
}

/// Returns arguments for the settings that are recorded in `pg_control` and set a minimum for every
/// later start as a standby. With PostgreSQL's defaults recorded there, lower values could never be
/// used.
fn floor_arguments(settings: &ManagedSettings) -> Vec<String> {
    let mut arguments = Vec::new();
    for (name, _) in controldata::FLOOR_SETTINGS {
        let ours = settings.max_wal_senders.to_string();
        let value = match name {
            "max_wal_senders" => Some(&ours),
            _ => settings.operator.get(name),
        };
        if let Some(value) = value {
            arguments.extend(["-c".to_owned(), format!("{name}={value}")]);
        }
    }
    arguments
}

async fn ensure_no_existing_data(
    binaries: &Binaries,
    user: &OsUser,
    layout: &Layout,
) -> Result<(), Error> {
    let occupied = |what: String| Err(Error::Occupied { pgdata: layout.pgdata.clone(), what });
    match controldata::inspect(binaries, user, &layout.pgdata).await? {
        DataDirectory::Absent | DataDirectory::Empty => {}
        DataDirectory::Foreign { why } => return occupied(why),
        DataDirectory::OtherVersion { found } => {
            return occupied(format!("a data directory of PostgreSQL {found}"));
        }
        DataDirectory::Present(control) => {
            return occupied(format!(
                "a data directory with system identifier {}",
                control.system_id
            ));
        }
    }
    if let Some(why) = layout.incomplete_reason()? {
        return occupied(format!("an interrupted operation: {why}"));
    }
    // A crash between the two renames of a replacement leaves the only copy set aside.
    match layout.list_aside()?.pop() {
        Some(aside) => Err(Error::SetAsideDataExists { aside: aside.path }),
        None => Ok(()),
    }
}
