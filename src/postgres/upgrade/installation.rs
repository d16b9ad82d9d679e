//! Inspects the installation of another major version without a data directory: its extensions,
//! its libraries, and the settings that it accepts.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::config::{conf, libraries};
use crate::files;
use crate::process::binaries::Binaries;
use crate::process::os_user::{self, Command, OsUser};

/// Programs that a conversion runs from the new version, besides those that every member has.
pub const NEW_PROGRAMS: [&str; 8] = [
    "pg_upgrade",
    "pg_ctl",
    "pg_dump",
    "pg_dumpall",
    "pg_restore",
    "pg_resetwal",
    "psql",
    "vacuumdb",
];
/// Programs that a conversion runs from the old version.
pub const OLD_PROGRAMS: [&str; 2] = ["pg_ctl", "pg_resetwal"];

const PROGRAM_TIMEOUT: Duration = Duration::from_secs(30);
/// Name of the temporary file with the settings being tested.
const SETTINGS_FILE: &str = "upgrade-check.conf";

/// Errors from inspecting an installation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "could not find the extension and library directories of the installation in {}; install \
         its pg_config", .0.display()
    )]
    NoDirectories(PathBuf),
    #[error(transparent)]
    Setting(#[from] conf::Error),
    #[error(transparent)]
    File(#[from] files::Error),
    #[error(transparent)]
    Run(#[from] os_user::Error),
    #[error("a file operation was interrupted: {0}")]
    Interrupted(#[from] tokio::task::JoinError),
}

/// The directories of an installation that hold extensions.
#[derive(Debug, Clone)]
pub struct ExtensionDirs {
    /// Directory of the control files.
    pub control: PathBuf,
    /// The value of `$libdir`.
    pub libdir: PathBuf,
}

impl ExtensionDirs {
    /// Asks `pg_config`, which some distributions package separately, or tries the usual places.
    pub async fn find(binaries: &Binaries, user: &OsUser) -> Result<Self, Error> {
        let ask = Command::new(&binaries.program("pg_config"), user, PROGRAM_TIMEOUT);
        let answer = ask.args(["--sharedir", "--pkglibdir"]).run_ok().await;
        let answer = answer.map(|output| output.stdout).unwrap_or_default();
        let (dir, major) = (binaries.dir(), binaries.major());
        let search = move || {
            let server = dir.join("postgres").canonicalize().ok();
            let prefix = server.as_deref().and_then(|server| server.parent()?.parent());
            let first = |parts: &[&str], marker: &str| {
                let below = parts.iter().filter_map(|part| Some(prefix?.join(part)));
                let mut all = answer.lines().map(PathBuf::from).chain(below);
                all.find(|dir| dir.join(marker).is_file())
            };
            let debian = format!("../../../share/postgresql/{major}");
            let shares = ["share", "share/postgresql", "share/pgsql", &debian];
            let libs = ["lib", "lib/postgresql", "lib64", "lib64/postgresql", "lib64/pgsql"];
            let found = first(&shares, "extension/plpgsql.control").zip(first(&libs, "plpgsql.so"));
            let dirs =
                found.map(|(share, libdir)| Self { control: share.join("extension"), libdir });
            dirs.ok_or(Error::NoDirectories(dir))
        };
        tokio::task::spawn_blocking(search).await?
    }

    /// Blocks on disk I/O.
    pub fn has_extension(&self, name: &str) -> bool {
        self.control.join(format!("{name}.control")).is_file()
    }

    /// Checks whether `LOAD` would find `library` with this `dynamic_library_path`. Blocks on disk
    /// I/O.
    pub fn has_library(&self, library: &str, path: &str, pgdata: &Path) -> bool {
        libraries::find(library, path, &self.libdir, pgdata).is_some()
    }
}

/// Asks a version of PostgreSQL whether it accepts settings. `postgres -C` only parses them.
pub struct SettingsProbe<'a> {
    pub binaries: &'a Binaries,
    pub user: &'a OsUser,
    /// A private directory of the PostgreSQL OS user that is not a data directory.
    pub dir: &'a Path,
}

impl SettingsProbe<'_> {
    /// Returns PostgreSQL's error for each setting that it rejects.
    pub async fn rejected(
        &self,
        settings: &BTreeMap<String, String>,
    ) -> Result<BTreeMap<String, String>, Error> {
        let mut rejected = BTreeMap::new();
        if settings.is_empty() || self.text_error(conf::render_lines(settings)?).await?.is_none() {
            return Ok(rejected);
        }
        // PostgreSQL checks no values in a file that has an unknown name.
        for (name, value) in settings {
            let line = conf::render_lines(&BTreeMap::from([(name.clone(), value.clone())]))?;
            rejected.extend(self.text_error(line).await?.map(|error| (name.clone(), error)));
        }
        Ok(rejected)
    }

    async fn text_error(&self, text: String) -> Result<Option<String>, Error> {
        // Values can contain passwords, so they are not passed as arguments.
        let (path, user) = (self.dir.join(SETTINGS_FILE), self.user.clone());
        let file = path.clone();
        let write = move || files::write_atomic(&file, text.as_bytes(), 0o600, &user);
        tokio::task::spawn_blocking(write).await??;
        let error = self.file_error(&path).await;
        let location = format!(" in file \"{}\" line 2", path.display());
        tokio::task::spawn_blocking(move || files::remove_if_exists(&path)).await??;
        Ok(error?.map(|error| error.replace(&location, "")))
    }

    /// Returns PostgreSQL's errors for a configuration file and the files that it includes.
    pub async fn file_error(&self, path: &Path) -> Result<Option<String>, Error> {
        let assign = |name: &str, value: &Path| {
            let mut argument = OsString::from(format!("--{name}="));
            argument.push(value);
            argument
        };
        let output = Command::new(&self.binaries.program("postgres"), self.user, PROGRAM_TIMEOUT)
            .arg("-D")
            .arg(self.dir)
            .args([assign("config_file", path), assign("data_directory", self.dir)])
            .args(["--log_destination=stderr", "--log_line_prefix=", "--lc_messages=C"])
            .args(["--log_min_messages=warning", "-C", "work_mem"])
            .run()
            .await?;
        Ok((!output.success).then(|| server_errors(&output.stderr)))
    }
}

/// Extracts the messages from the output of a server that did not start.
pub fn server_errors(stderr: &str) -> String {
    let message = |line: &'_ str| {
        let levels = ["LOG:", "ERROR:", "FATAL:", "PANIC:", "DETAIL:", "HINT:"];
        levels.iter().find_map(|level| Some(line.split_once(level)?.1.trim().to_owned()))
    };
    let mut messages: Vec<String> = stderr.lines().filter_map(message).collect();
    messages.retain(|message| {
        !message.ends_with("contains errors") && !message.starts_with("skipping missing")
    });
    match messages.is_empty() {
        true => stderr.trim().to_owned(),
        false => messages.join("; "),
    }
}
