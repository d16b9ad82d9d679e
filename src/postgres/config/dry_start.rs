//! Checks whether PostgreSQL would start with given settings, without starting it.
//!
//! Uses `postgres -C` (see that option on the `postgres` reference page). For an ordinary setting,
//! it only reads the configuration. For a runtime-computed setting, available since 15, it runs
//! startup up to shared memory and sockets: it validates combinations of settings, loads libraries,
//! and sets up TLS with its certificate, key and ciphers. That locks the data directory, so it runs
//! in a scratch directory with symlinks to everything in the real one except the lock file.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_host::fs::{self, symlink};
use quorate_types::lock::MutexExt as _;
use tracing::debug;

use crate::config::{conf, libraries, tls};
use crate::data_dir::layout::Layout;
use crate::files;
use crate::process::binaries::Binaries;
use crate::process::os_user::{self, Command, OsUser, Output};
use crate::process::start::Error;

/// Timeout for `postgres -C` to parse the configuration files.
const READ_CONFIG_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a dry start, which tests with `postgres -C` whether the server would start. It is
/// short because the test is optional.
const DRY_START_TIMEOUT: Duration = Duration::from_secs(4);
/// The first PostgreSQL major version in which `postgres -C` can test startup, including library
/// loading and TLS setup.
const DRY_START_MAJOR: u32 = 15;
const COMPUTED_SETTING: &str = "shared_memory_size";
/// PostgreSQL startup error texts that indicate a problem with the host rather than with the
/// settings being validated.
const HOST_ERRORS: &[&str] = &[
    "control file",
    "lock file",
    "No space left on device",
    "Disk quota exceeded",
    "out of memory",
    "Cannot allocate memory",
    "Too many open files",
    "Input/output error",
    "data directory",
    "could not access the server configuration file",
];
/// Name prefix of the temporary data directories in which PostgreSQL's startup is tested.
const SCRATCH_PREFIX: &str = "dry-start-";
/// Name of the temporary configuration file that holds the settings being validated.
const CHECK_FILE: &str = "quorate.check.conf";

/// Asks PostgreSQL whether it would accept the operator's settings and start with them, without
/// changing the active ones. A startup failure that the active settings also have is not blamed on
/// the new ones.
///
/// # Errors
/// [`Error::Settings`] if the settings are rejected. Any other error means that the result is
/// unknown.
pub async fn check_settings(
    binaries: &Binaries,
    user: &OsUser,
    layout: &Layout,
    operator: &BTreeMap<String, String>,
    active: &BTreeMap<String, String>,
) -> Result<(), Error> {
    let own = conf::render_operator(operator)?;
    let text = format!(
        "include_if_exists 'postgresql.base.conf'\n{own}include_if_exists 'quorate.conf'\n\
         include_if_exists '{}'\n{}",
        conf::FLOOR_FILE,
        tls_overrides(operator)?
    );
    let path = layout.pgdata.join(CHECK_FILE);
    let is_new = |(name, value): &(&String, &String)| active.get(*name) != Some(*value);
    let changed: BTreeMap<String, String> =
        operator.iter().filter(is_new).map(|(k, v)| (k.clone(), v.clone())).collect();
    let (at, content, owner) = (path.clone(), text.clone(), user.clone());
    run_blocking(move || files::write_atomic(&at, content.as_bytes(), 0o600, &owner)).await??;
    // One call returns the library search path and shows whether the files can be parsed.
    let result = read_setting(binaries, user, &layout.pgdata, &path, "dynamic_library_path").await;
    run_blocking(move || files::remove_if_exists(&path)).await??;
    let output = result?;
    if !output.success {
        let message = error_message(&output);
        return Err(match is_host_error(&message) {
            true => Error::Unknown { reason: message },
            false => Error::Settings { message },
        });
    }
    if libraries::has_preloads(&changed) {
        let (programs, pgdata, named) = (binaries.clone(), layout.pgdata.clone(), changed.clone());
        let find_missing = move || {
            let libdir = libraries::find_libdir(&programs)?;
            libraries::first_missing(&named, output.stdout.trim(), &libdir, &pgdata)
        };
        if let Some(missing) = run_blocking(find_missing).await? {
            return Err(Error::Settings { message: missing.to_string() });
        }
    }
    if binaries.major() < DRY_START_MAJOR {
        return check_tls_files(user, layout, operator, &changed).await;
    }
    let Some(message) = run_dry_start(binaries, user, layout, Some(&text)).await? else {
        return Ok(());
    };
    if run_dry_start(binaries, user, layout, None).await?.is_some() {
        // The active settings would not start either. The operator must be able to fix one fault at
        // a time.
        return Ok(());
    }
    Err(Error::Settings { message })
}

/// Returns overrides that cancel our TLS settings if the operator configures TLS, as will happen
/// once the change is applied.
fn tls_overrides(operator: &BTreeMap<String, String>) -> Result<String, Error> {
    if !operator.keys().any(|name| tls::is_operator_setting(name)) {
        return Ok(String::new());
    }
    let given = operator.iter().map(|(name, value)| (name.to_ascii_lowercase(), value.clone()));
    let defaults =
        [("ssl", "off"), ("ssl_cert_file", "server.crt"), ("ssl_key_file", "server.key")];
    let mut all: BTreeMap<String, String> =
        defaults.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    all.extend(given.filter(|(name, _)| tls::is_operator_setting(name)));
    Ok(conf::render_lines(&all)?)
}

/// Runs disk I/O on a blocking thread.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    let unfinished = |e: tokio::task::JoinError| Error::Unknown { reason: e.to_string() };
    tokio::task::spawn_blocking(work).await.map_err(unfinished)
}

fn is_host_error(message: &str) -> bool {
    message.is_empty() || HOST_ERRORS.iter().any(|words| message.contains(words))
}

/// Returns PostgreSQL's error if it would not start with the current configuration files. Always
/// `None` before version 15. The server may be running.
///
/// # Errors
/// The result cannot be determined.
pub async fn startup_error(
    binaries: &Binaries,
    user: &OsUser,
    layout: &Layout,
) -> Result<Option<String>, Error> {
    match binaries.major() {
        ..DRY_START_MAJOR => Ok(None),
        _ => run_dry_start(binaries, user, layout, None).await,
    }
}

async fn read_setting(
    binaries: &Binaries,
    user: &OsUser,
    pgdata: &Path,
    config: &Path,
    name: &str,
) -> Result<Output, Error> {
    let mut file = OsString::from("config_file=");
    file.push(config);
    let command = Command::new(&binaries.program("postgres"), user, READ_CONFIG_TIMEOUT)
        .arg("-D")
        .arg(pgdata)
        .arg("-c")
        .arg(file)
        .args(["-C", name]);
    Ok(command.run().await?)
}

/// Tests with `postgres -C` whether the server would start with `text` as its configuration, or
/// with the current one if there is no `text`. Returns PostgreSQL's error if it would not.
async fn run_dry_start(
    binaries: &Binaries,
    user: &OsUser,
    layout: &Layout,
    text: Option<&str>,
) -> Result<Option<String>, Error> {
    // Use a unique directory, so that an abandoned attempt that is still running cannot interfere.
    static ATTEMPTS: AtomicU64 = AtomicU64::new(0);
    let number = ATTEMPTS.fetch_add(1, Ordering::Relaxed);
    let name = format!("{SCRATCH_PREFIX}{}-{number}", std::process::id());
    let _attempt = ScratchDirGuard::register(name.clone());
    let (layout, owner, text) = (layout.clone(), user.clone(), text.map(str::to_owned));
    let (dir, config) = run_blocking(move || {
        // Prefer a sibling of the data directory, so that relative paths such as
        // `../tls/server.crt` resolve.
        let pgdata =
            crate::data_dir::volume::resolve_data_dir(&layout.pgdata).map_err(|e| e.source)?;
        let sibling = pgdata.parent().zip(pgdata.file_name()).map(|(parent, own)| {
            let mut prefix = OsString::from(".");
            prefix.push(own);
            prefix.push(".");
            (parent.to_owned(), prefix)
        });
        let fallback = (layout.run_dir.clone(), OsString::new());
        let mut last = io::ErrorKind::NotFound.into();
        for (parent, prefix) in sibling.into_iter().chain([fallback]) {
            match create_scratch_dir(&parent, &prefix, &name, &layout.pgdata, &owner, text.clone())
            {
                Ok(made) => return Ok(made),
                // For example, the parent directory is not writable.
                Err(e) => last = e,
            }
        }
        Err(last)
    })
    .await?
    .map_err(|e: io::Error| Error::Unknown {
        reason: format!("could not create a temporary directory for the startup test: {e}"),
    })?;
    let assign = |name: &str, value: &OsStr| {
        let mut argument = OsString::from(format!("{name}="));
        argument.push(value);
        [OsString::from("-c"), argument]
    };
    let output = Command::new(&binaries.program("postgres"), user, DRY_START_TIMEOUT)
        .arg("-D")
        .arg(&dir)
        .args(assign("config_file", config.as_os_str()))
        // Otherwise, a `data_directory` from the configuration files would be locked.
        .args(assign("data_directory", dir.as_os_str()))
        // Send messages to our stderr pipe, in a known format.
        .args(assign("log_destination", OsStr::new("stderr")))
        .args(assign("log_line_prefix", OsStr::new("")))
        .args(assign("log_min_messages", OsStr::new("warning")))
        .args(["-C", COMPUTED_SETTING])
        .run()
        .await;
    // If this attempt is canceled, the next one removes the directory.
    let removed = run_blocking(move || remove(&dir)).await?;
    debug!(?removed, "startup test finished");
    let output = match output {
        Ok(output) => output,
        // A timeout says nothing about the settings.
        Err(e @ os_user::Error::Timeout { .. }) => {
            return Err(Error::Unknown { reason: e.to_string() });
        }
        Err(e) => return Err(e.into()),
    };
    let message = error_message(&output);
    match output.success {
        true => Ok(None),
        false if is_host_error(&message) => Err(Error::Unknown { reason: message }),
        false => Ok(Some(message)),
    }
}

/// Names of the scratch directories of the startup tests (`postgres -C`) in progress. The member's
/// worker and the failover readiness checks run such tests independently, and must not remove each
/// other's directory.
static RUNNING: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Protects the scratch directory of a running startup test from [`remove_stale_scratch_dirs`]
/// until this value is dropped.
struct ScratchDirGuard(String);

impl ScratchDirGuard {
    fn register(name: String) -> Self {
        RUNNING.lock_unpoisoned().insert(name.clone());
        Self(name)
    }
}

impl Drop for ScratchDirGuard {
    fn drop(&mut self) {
        RUNNING.lock_unpoisoned().remove(&self.0);
    }
}

fn remove(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => Ok(()),
    }
}

/// Removes the scratch directories that this member's abandoned dry starts (startup tests) left
/// behind.
fn remove_stale_scratch_dirs(parent: &Path, prefix: &str) -> io::Result<()> {
    for entry in fs::read_dir(parent)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let in_use =
            RUNNING.lock_unpoisoned().iter().any(|attempt| name.ends_with(attempt.as_str()));
        if name.starts_with(prefix)
            && !in_use
            && let Err(error) = remove(&entry.path())
        {
            debug!(%error, "could not remove the temporary directory of an earlier startup test");
        }
    }
    Ok(())
}

/// Creates a scratch data directory in `parent`, in which PostgreSQL's startup can be tested
/// without locking the real one. Returns its path and that of the configuration file to test.
fn create_scratch_dir(
    parent: &Path,
    prefix: &OsStr,
    name: &str,
    pgdata: &Path,
    user: &OsUser,
    text: Option<String>,
) -> io::Result<(PathBuf, PathBuf)> {
    remove_stale_scratch_dirs(parent, &format!("{}{SCRATCH_PREFIX}", prefix.to_string_lossy()))?;
    let mut own = prefix.to_owned();
    own.push(name);
    let dir = parent.join(own);
    files::ensure_dir(&dir, 0o700, user).map_err(|e| e.source)?;
    let config = populate_scratch_dir(&dir, pgdata, user, text);
    if config.is_err() {
        let removed = remove(&dir);
        debug!(?removed, "could not populate the temporary directory for the startup test");
    }
    config.map(|config| (dir, config))
}

/// Fills a scratch directory for a startup test with symlinks to everything in the data directory
/// except the lock file. Returns the path of the configuration file to test.
fn populate_scratch_dir(
    dir: &Path,
    pgdata: &Path,
    user: &OsUser,
    text: Option<String>,
) -> io::Result<PathBuf> {
    for entry in fs::read_dir(pgdata)? {
        let name = entry?.file_name();
        let is_postmaster_file = name.to_string_lossy().starts_with("postmaster.");
        if !is_postmaster_file && name != CHECK_FILE {
            symlink(pgdata.join(&name), dir.join(&name))?;
        }
    }
    let Some(text) = text else { return Ok(dir.join("postgresql.conf")) };
    let path = dir.join(CHECK_FILE);
    files::write_atomic(&path, text.as_bytes(), 0o600, user).map_err(|e| e.source)?;
    Ok(path)
}

/// Extracts PostgreSQL's error messages, without warnings, timestamps and PIDs.
fn error_message(output: &Output) -> String {
    let lines = output.stderr.lines().filter(|l| !l.trim().is_empty() && !l.contains("WARNING:"));
    let plain = |line: &str| {
        let level = ["LOG:", "ERROR:", "FATAL:", "PANIC:"];
        let text = level.iter().find_map(|l| line.split_once(l).map(|(_, text)| text));
        text.unwrap_or(line).trim().to_owned()
    };
    lines.map(plain).take(5).collect::<Vec<_>>().join("; ")
}

/// The program used to check whether a user can read a file.
const TEST_PROGRAM: &str = "/usr/bin/test";

/// Checks that the TLS files are readable. Before PostgreSQL 15, the startup test with `postgres
/// -C` cannot validate TLS.
async fn check_tls_files(
    user: &OsUser,
    layout: &Layout,
    operator: &BTreeMap<String, String>,
    changed: &BTreeMap<String, String>,
) -> Result<(), Error> {
    // A change need not fix TLS settings that it does not touch.
    let changes_tls = changed.keys().any(|name| name.to_ascii_lowercase().starts_with("ssl"));
    if !changes_tls || !Path::new(TEST_PROGRAM).exists() {
        return Ok(());
    }
    let given = |name: &str| {
        operator.iter().find(|(k, _)| k.eq_ignore_ascii_case(name)).map(|(_, v)| v.as_str())
    };
    let on = given("ssl").is_some_and(|v| ["on", "true", "yes", "1"].contains(&v));
    if !on {
        return Ok(());
    }
    let named = [
        ("ssl_cert_file", given("ssl_cert_file").unwrap_or("server.crt")),
        ("ssl_key_file", given("ssl_key_file").unwrap_or("server.key")),
        ("ssl_ca_file", given("ssl_ca_file").unwrap_or_default()),
        ("ssl_crl_file", given("ssl_crl_file").unwrap_or_default()),
    ];
    for (setting, file) in named {
        if file.is_empty() {
            continue;
        }
        let path = layout.pgdata.join(file);
        // Run as the PostgreSQL OS user, because ours may have more privileges.
        let test =
            Command::new(Path::new(TEST_PROGRAM), user, READ_CONFIG_TIMEOUT).arg("-r").arg(&path);
        let readable = test.run().await?.success;
        if !readable {
            let message =
                format!("{setting} refers to {}, which could not be read", path.display());
            return Err(Error::Settings { message });
        }
    }
    Ok(())
}
