//! Finds and disables the distribution's mechanisms that would start PostgreSQL on a data
//! directory.
//!
//! These are Debian's `start.conf` (`pg_createcluster(1)`) and systemd units that name the
//! directory (`systemd.unit(5)`). A unit is masked rather than disabled, which preserves its
//! enabled state, so `systemctl unmask` fully reverts the change. A script that undoes all changes
//! is saved next to the original configuration.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_host::fs;

mod exec_start;
mod start_conf;
mod systemd_units;
pub(crate) mod undo_script;

use crate::data_dir::adopt::ParsedSettings;
use crate::files;
use crate::process::os_user::{self, Command, OsUser};

pub use undo_script::permit_undo;

/// Timeout for `systemctl mask`, which waits for systemd to reload all units.
const MASK_TIMEOUT: Duration = Duration::from_secs(30);
/// File name of the script that re-enables PostgreSQL's autostart. It is stored with the saved
/// original configuration.
pub const UNDO_SCRIPT: &str = "undo.sh";
/// The file that [`UNDO_SCRIPT`] creates beside itself. It keeps the member from starting.
pub const UNDONE_FILE: &str = "undone";

/// Errors from disabling autostart.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// `systemctl` failed.
    #[error("could not mask {unit}: {source}; run as root: systemctl mask {unit}{}",
        if done.is_empty() { String::new() } else { format!("; already changed: {done}") })]
    Mask {
        unit: String,
        source: os_user::Error,
        /// The autostart mechanisms that were disabled before the failure, and how to re-enable
        /// them; empty if none were.
        done: String,
    },
    /// A precheck found an autostart mechanism that cannot be disabled. Nothing was changed.
    #[error("{why}")]
    Blocked {
        /// Why autostart cannot be disabled, with a hint.
        why: String,
    },
    /// The autostart configuration could not be determined.
    #[error(
        "could not determine whether another service starts PostgreSQL on this data directory: \
         {why}"
    )]
    Undetermined { why: String },
    /// Disabling an autostart mechanism reported success but had no effect.
    #[error("autostart is still enabled after this step: {step}; disable it manually")]
    StillEnabled {
        /// The attempt to disable autostart that had no effect.
        step: String,
    },
    #[error(transparent)]
    File(#[from] files::Error),
}

/// Paths of the host's service configuration.
#[derive(Debug, Clone)]
pub struct HostServices {
    /// Debian's directory of cluster configurations.
    pub debian: PathBuf,
    /// Directory of systemd's runtime units. It exists only while systemd runs.
    pub runtime_units: PathBuf,
    /// Directory of the operator's systemd units and masks.
    pub local_units: PathBuf,
    /// Directories of systemd units installed by packages.
    pub vendor_units: Vec<PathBuf>,
    pub systemctl: PathBuf,
}

impl Default for HostServices {
    fn default() -> Self {
        Self {
            debian: "/etc/postgresql".into(),
            runtime_units: "/run/systemd/system".into(),
            local_units: "/etc/systemd/system".into(),
            vendor_units: vec![
                "/usr/local/lib/systemd/system".into(),
                "/usr/lib/systemd/system".into(),
                "/lib/systemd/system".into(),
            ],
            systemctl: "systemctl".into(),
        }
    }
}

/// A cluster created by Debian's `pg_createcluster`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DebianCluster {
    /// Configuration directory of the Debian cluster.
    pub dir: PathBuf,
    /// PostgreSQL major version, as it appears in Debian's paths.
    pub version: String,
    pub name: String,
}

impl DebianCluster {
    /// Returns the name of the systemd unit that starts the cluster.
    pub fn unit(&self) -> String {
        format!("postgresql@{}-{}.service", self.version, self.name)
    }
}

/// A mechanism that would start a server on the data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Autostart {
    /// Debian's `start.conf` allows starting PostgreSQL on the data directory.
    StartConf {
        /// Path of `start.conf`, which may not exist.
        path: PathBuf,
        /// The start mode in `start.conf`, such as `auto`, if the file exists.
        mode: Option<&'static str>,
    },
    /// A systemd unit that is not masked.
    Unit {
        name: String,
        /// Path of the systemd unit file, if it occupies the path at which `systemctl mask` would
        /// create its symlink.
        local: Option<PathBuf>,
    },
}

impl Autostart {
    /// Tells the operator how to disable this autostart mechanism.
    pub fn disable_hint(&self) -> String {
        match self {
            Self::StartConf { path, .. } => format!("write `disabled` to {}", path.display()),
            Self::Unit { name, .. } => format!("systemctl mask {name}"),
        }
    }

    /// Describes which autostart mechanisms were disabled and how to undo that. Empty if none were.
    fn describe_changes(done: &[&Self], script: &Path) -> String {
        if done.is_empty() {
            return String::new();
        }
        let done: Vec<String> = done.iter().map(|starter| starter.describe_disabled()).collect();
        format!("{}; to undo, run: sh {}", done.join(", "), script.display())
    }

    /// Describes this autostart mechanism in its disabled state, for the operator.
    fn describe_disabled(&self) -> String {
        match self {
            Self::StartConf { path, .. } => format!("{} is set to `disabled`", path.display()),
            Self::Unit { name, .. } => format!("{name} is masked"),
        }
    }
}

impl HostServices {
    /// Returns the reason and a hint if neither our OS user (`us`) nor PostgreSQL's can disable the
    /// autostart mechanism `starter`.
    pub fn disable_blocker(
        &self,
        starter: &Autostart,
        us: &OsUser,
        postgres: &OsUser,
    ) -> Option<String> {
        match starter {
            Autostart::Unit { name, local: Some(path) } => Some(format!(
                "{name} would start PostgreSQL, and cannot be masked because {} exists; run as \
                 root: systemctl disable {name}, then move that file away",
                path.display()
            )),
            Autostart::Unit { name, .. } => (us.uid() != 0).then(|| {
                format!(
                    "{name} would start PostgreSQL, and hanode cannot mask it without root \
                     privileges; run as root: systemctl mask {name}"
                )
            }),
            Autostart::StartConf { path, .. } => {
                let writer =
                    start_conf::writer_for(&self.debian, files::parent(path), us, postgres);
                writer.is_none().then(|| {
                    format!(
                        "Debian would start PostgreSQL, and hanode, running as user {}, cannot \
                         prevent that; write `disabled` to {} (its directory is owned neither by \
                         user {} nor, with all its parents, by root alone)",
                        us.name(),
                        path.display(),
                        postgres.name()
                    )
                })
            }
        }
    }

    /// Finds the Debian clusters that use this data directory, by their `data_directory` or, if
    /// that is unset, by the directory's name. Call this as the PostgreSQL OS user
    /// ([`OsUser::run_as`]), who can write those files.
    ///
    /// # Errors
    /// A cluster's configuration cannot be read, so its data directory is unknown.
    pub fn debian(&self, pgdata: &Path) -> Result<Vec<DebianCluster>, Error> {
        let data_dir = canonical(pgdata);
        let mut found = Vec::new();
        for version in list_safe_names(&self.debian)? {
            for name in list_safe_names(&self.debian.join(&version))? {
                let dir = self.debian.join(&version).join(&name);
                let conf = dir.join("postgresql.conf");
                if !path_exists(&conf)? {
                    continue;
                }
                let mut all = ParsedSettings::default();
                all.read(&conf).map_err(|e| Error::Undetermined { why: e.to_string() })?;
                let is_match = match all.values.get("data_directory").filter(|p| !p.is_empty()) {
                    Some(path) => canonical(Path::new(path)) == data_dir,
                    None => data_dir.ends_with(Path::new(&version).join(&name)),
                };
                if is_match {
                    found.push(DebianCluster { dir, version: version.clone(), name });
                }
            }
        }
        Ok(found)
    }

    /// Finds everything that would start a server on this directory, at boot or on request.
    /// `postgres` is the PostgreSQL OS user.
    ///
    /// # Errors
    /// A file cannot be read, so the list would be incomplete.
    pub fn find_autostarts(
        &self,
        pgdata: &Path,
        postgres: &OsUser,
    ) -> Result<Vec<Autostart>, Error> {
        let mut autostarts = Vec::new();
        let debian = files::as_user(postgres, &self.debian, || {
            let debian = self.debian(pgdata)?;
            for cluster in &debian {
                let path = cluster.dir.join("start.conf");
                let mode = start_conf::read_mode(&path)?;
                if mode != Some("disabled") {
                    autostarts.push(Autostart::StartConf { path, mode });
                }
            }
            Ok::<_, Error>(debian)
        })?;
        if !path_exists(&self.runtime_units)? {
            return Ok(autostarts);
        }
        let mut names = self.units_starting(&canonical(pgdata), &debian)?;
        if self.unit_dirs().any(|dir| dir.join("postgresql@.service").exists()) {
            names.extend(debian.iter().map(DebianCluster::unit));
        }
        names.sort();
        names.dedup();
        for name in names.into_iter().filter(|name| !self.is_masked(name)) {
            let local = self.local_units.join(&name);
            let local = local.symlink_metadata().is_ok().then_some(local);
            autostarts.push(Autostart::Unit { name, local });
        }
        Ok(autostarts)
    }

    /// Returns a hint for the operator with the command that stops the PostgreSQL server on this
    /// data directory.
    pub fn stop_hint(&self, pgdata: &Path, postgres: &OsUser) -> String {
        let debian = files::as_user(postgres, &self.debian, || self.debian(pgdata));
        if let Some(d) = debian.unwrap_or_default().first() {
            return format!("stop it with: pg_ctlcluster {} {} stop", d.version, d.name);
        }
        let units = match self.runtime_units.exists() {
            true => self.units_starting(&canonical(pgdata), &[]).unwrap_or_default(),
            false => Vec::new(),
        };
        match units.first() {
            Some(unit) => format!("stop it with: systemctl stop {unit}"),
            None => format!("stop it with: pg_ctl stop -D {}", pgdata.display()),
        }
    }

    fn unit_dirs(&self) -> impl Iterator<Item = &PathBuf> {
        [&self.local_units, &self.runtime_units].into_iter().chain(&self.vendor_units)
    }

    /// Checks whether a unit is masked permanently. `systemctl mask --runtime` lasts only until
    /// reboot.
    fn is_masked(&self, unit: &str) -> bool {
        let path = self.local_units.join(unit);
        let empty = || fs::metadata(&path).is_ok_and(|m| m.is_file() && m.len() == 0);
        fs::read_link(&path).is_ok_and(|to| to == Path::new("/dev/null")) || empty()
    }

    /// Returns the systemd units that start PostgreSQL on this data directory.
    fn units_starting(
        &self,
        data_dir: &Path,
        debian: &[DebianCluster],
    ) -> Result<Vec<String>, Error> {
        let dirs: Vec<&Path> = self.unit_dirs().map(PathBuf::as_path).collect();
        Ok(systemd_units::starting_server_on(&dirs, data_dir, debian)?)
    }

    /// Disables everything that would start a server on `pgdata`, and returns a description of the
    /// changes. Writes the undo script to `aside` before changing anything. Idempotent.
    ///
    /// # Errors
    /// Something could not be disabled. Earlier changes stay in effect and are reported.
    pub async fn disable_autostart(
        &self,
        pgdata: &Path,
        aside: &Path,
        us: &OsUser,
        postgres: &OsUser,
    ) -> Result<Option<String>, Error> {
        let script = aside.join(UNDO_SCRIPT);
        let (machine, data, user) = (self.clone(), pgdata.to_path_buf(), postgres.clone());
        let (saved_dir, undo, current_user) = (aside.to_path_buf(), script.clone(), us.clone());
        let prepared = run_blocking(move || {
            let autostarts = machine.find_autostarts(&data, &user)?;
            machine.prepare_disable(&autostarts, &saved_dir, &undo, &current_user, &user)?;
            Ok(autostarts)
        });
        let autostarts = prepared.await?;
        if autostarts.is_empty() {
            return Ok(None);
        }
        let mut done = Vec::new();
        for starter in &autostarts {
            if let Autostart::Unit { name, .. } = starter {
                let masked =
                    Command::new(&self.systemctl, us, MASK_TIMEOUT).args(["mask", name]).run_ok();
                masked.await.map_err(|source| {
                    let done = Autostart::describe_changes(&done, &script);
                    Error::Mask { unit: name.clone(), source, done }
                })?;
            }
            done.push(starter);
        }
        let (machine, data, user) = (self.clone(), pgdata.to_path_buf(), postgres.clone());
        let remaining = run_blocking(move || machine.find_autostarts(&data, &user)).await?;
        if let Some(starter) = remaining.first() {
            return Err(Error::StillEnabled { step: starter.disable_hint() });
        }
        Ok(Some(Autostart::describe_changes(&done, &script)))
    }

    /// Checks that every autostart mechanism can be disabled, writes the undo script, and updates
    /// the `start.conf` files.
    fn prepare_disable(
        &self,
        autostarts: &[Autostart],
        aside: &Path,
        script: &Path,
        us: &OsUser,
        postgres: &OsUser,
    ) -> Result<(), Error> {
        let mut steps = Vec::new();
        let mut files = Vec::new();
        for starter in autostarts {
            if let Some(why) = self.disable_blocker(starter, us, postgres) {
                return Err(Error::Blocked { why });
            }
            match starter {
                Autostart::Unit { name, .. } => steps.push(undo_script::UndoStep::Unmask(name)),
                Autostart::StartConf { path, mode } => {
                    let dir = files::parent(path);
                    let writer = start_conf::writer_for(&self.debian, dir, us, postgres);
                    let writer = writer.unwrap_or(postgres);
                    steps.push(undo_script::UndoStep::StartConf { path, mode: *mode, by: writer });
                    files.push((path, writer));
                }
            }
        }
        if steps.is_empty() {
            return Ok(());
        }
        files::ensure_dir(aside, 0o700, us)?;
        undo_script::add_steps(script, &steps, us)?;
        for (path, writer) in files {
            start_conf::disable(path, script, writer)?;
        }
        Ok(())
    }
}

/// Runs file I/O on a blocking thread, so that a hung disk does not stall the runtime.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|e| Err(Error::Undetermined { why: e.to_string() }))
}

fn canonical(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf())
}

/// Checks whether a path exists, following symlinks.
fn path_exists(path: &Path) -> Result<bool, files::Error> {
    match fs::metadata(path) {
        Ok(_) => Ok(true),
        Err(e) if is_not_found(&e) => Ok(false),
        Err(e) => Err(files::Error::new("stat", path, e)),
    }
}

fn is_not_found(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{NotADirectory, NotFound};
    matches!(error.kind(), NotFound | NotADirectory)
}

/// Returns the sorted names in a directory, or none if it does not exist. Skips names with
/// shell-special characters: distribution tools never create them, and the names end up in a
/// script.
fn list_safe_names(dir: &Path) -> Result<Vec<String>, files::Error> {
    let failed = |e| files::Error::new("list", dir, e);
    let all = match fs::read_dir(dir) {
        Err(e) if is_not_found(&e) => return Ok(Vec::new()),
        all => all.map_err(failed)?,
    };
    let is_unsafe = |c: char| c.is_control() || c.is_whitespace() || "'\"`$".contains(c);
    let mut names = Vec::new();
    for entry in all {
        let name = entry.map_err(failed)?.file_name().into_string();
        names.extend(name.ok().filter(|name| !name.contains(is_unsafe)));
    }
    names.sort();
    Ok(names)
}

#[cfg(test)]
mod tests;
