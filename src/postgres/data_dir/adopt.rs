//! Adoption of an existing data directory that Quorate did not create (PostgreSQL manual, sections
//! 20.1 and 21.1).
//!
//! Locates and reads its configuration, and creates our roles in single-user mode with SCRAM
//! verifiers, so the operator need not supply a password. The original configuration is saved
//! before anything is changed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_config::{former_reason, managed_setting};
use quorate_domain::spec::preload_libraries;
use quorate_host::fs;
use quorate_types::{Epoch, Lsn};

use crate::auth::credentials::Credentials;
use crate::auth::internal_roles;
use crate::config::{conf, hba, tls};
use crate::data_dir::layout::Layout;
use crate::data_dir::standalone;
use crate::files;
use crate::process::autostart::HostServices;
use crate::process::binaries::Binaries;
use crate::process::os_user::{self, Command, OsUser};
use crate::process::start;
use crate::tools::controldata::ControlData;
use crate::wal::layout::{RECORD_ALIGNMENT, spans};

mod saved_config;

pub use saved_config::{clear_adopted_config, save_original_config};

/// Timeout for reading one WAL page with `pg_waldump`.
const WALDUMP_TIMEOUT: Duration = Duration::from_secs(10);
const SINGLE_USER_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum nesting depth of included files, as in PostgreSQL.
const DEPTH_MAX: usize = 10;
/// Maximum number and maximum total size of the configuration files read when adopting an existing
/// server.
const FILES_MAX: usize = 1000;
const BYTES_MAX: usize = 16 << 20;
/// `max_replication_slots` of every member, unless the operator asks for more.
const MANAGED_SLOTS: u64 = 32;
/// The `pg_hba.conf` rules that a member gets when the operator has configured none.
const DEFAULT_RULES: [&str; 2] = ["local all all scram-sha-256", "host all all all scram-sha-256"];

/// Errors from adopting (taking over) an existing data directory that Quorate did not create.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A statement failed in single-user mode.
    #[error("could not create the internal roles: {message}")]
    Users {
        /// PostgreSQL's error message.
        message: String,
    },
    /// A configuration file cannot be read or parsed.
    #[error("{}: {why}", path.display())]
    Conf { path: PathBuf, why: String },
    #[error(transparent)]
    Run(#[from] os_user::Error),
    /// PostgreSQL's signal file could not be set in the data directory being adopted.
    #[error(transparent)]
    Start(#[from] Box<start::Error>),
    #[error(transparent)]
    File(#[from] files::Error),
}

/// Paths of a server's configuration files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigPaths {
    /// Path of `postgresql.conf`.
    pub main: PathBuf,
    /// Path of `pg_hba.conf`.
    pub hba: PathBuf,
    /// Path of `pg_ident.conf`.
    pub ident: PathBuf,
    /// Human-readable problems found while locating the server's configuration files.
    pub problems: Vec<String>,
}

/// The existing configuration of a server that is being adopted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AdoptedConfig {
    /// The existing server's settings that are imported into the cluster configuration.
    pub parameters: BTreeMap<String, String>,
    /// The existing server's settings and access rules that are not imported into the cluster
    /// configuration, each with the reason.
    pub skipped: Vec<String>,
    /// Well-formed lines of `pg_hba.conf`.
    pub hba: Vec<String>,
    /// Well-formed lines of `pg_ident.conf`.
    pub ident: Vec<String>,
    /// Human-readable problems with the configuration.
    pub problems: Vec<String>,
}

impl AdoptedConfig {
    /// Drops imported `pg_hba.conf` rules that match those Quorate generates for the given users.
    /// They occur in a data directory that Quorate managed before.
    pub fn skip_generated_rules(&mut self, superuser: &str, replication: &str, rewind: &str) {
        let (skipped, ours) = (&mut self.skipped, "that Quorate generates");
        self.hba.retain(|line| {
            let own = hba::is_generated_rule(line, superuser, replication, rewind);
            if own {
                // Safe to show: the line ends with its method, so it has no options and no
                // password.
                skipped.push(format!("a pg_hba.conf rule {ours}: {line}"));
            }
            !own
        });
        self.ident.retain(|line| !hba::is_generated_map(line));
    }
}

/// Returns the size in bytes of a checkpoint record: record header, data header and `CheckPoint`.
fn checkpoint_record_bytes(major: u32) -> u64 {
    let checkpoint = if major >= 19 { 96 } else { 88 };
    24 + 2 + checkpoint
}

/// Returns the end of WAL of a cleanly shut down server: the end of the shutdown checkpoint record
/// that starts at `checkpoint`. `pg_control` stores only the start, but a standby that received all
/// WAL reports the end.
pub fn end_of_checkpoint(checkpoint: Lsn, segment_bytes: u64, major: u32) -> Lsn {
    let spans = spans(checkpoint.0, checkpoint_record_bytes(major), segment_bytes);
    spans.last().map_or(checkpoint, |last| Lsn(last.end.next_multiple_of(RECORD_ALIGNMENT)))
}

/// Checks whether `pg_wal` has a record of `timeline` that starts at or after `lsn`. A standby's
/// `pg_control` shows only the replay LSN; it may have received more WAL, which it would replay at
/// startup. Unexpected `pg_waldump` output counts as yes.
pub async fn has_wal_from(
    binaries: &Binaries,
    user: &OsUser,
    wal_dir: &Path,
    timeline: Epoch,
    lsn: Lsn,
) -> Result<bool, Error> {
    let output = Command::new(&binaries.program("pg_waldump"), user, WALDUMP_TIMEOUT)
        .arg("-p")
        .arg(wal_dir)
        .args(["-n", "1", "-t", &timeline.to_string(), "-s", &lsn.to_string()])
        .run()
        .await?;
    let none = |l: &str| l.contains("could not find");
    Ok(!output.stdout.trim().is_empty() || !output.stderr.lines().any(none))
}

/// Locates the configuration of a data directory: inside it or in Debian's location, following
/// `hba_file` and `ident_file` (PostgreSQL manual, section 20.2). Anyone who can write the
/// configuration chooses these paths, so call this as the PostgreSQL OS user ([`OsUser::run_as`]),
/// like [`read`].
pub fn locate_config(pgdata: &Path, machine: &HostServices) -> ConfigPaths {
    let own = pgdata.join("postgresql.conf");
    let mut unclear = Vec::new();
    let mut dir = pgdata.to_path_buf();
    if !own.exists() {
        match machine.debian(pgdata) {
            Ok(found) => {
                if let [first, second, ..] = &found[..] {
                    unclear.push(format!(
                        "two Debian clusters use this data directory, {} and {}; change \
                         data_directory in the wrong one",
                        first.dir.display(),
                        second.dir.display()
                    ));
                }
                if let Some(cluster) = found.into_iter().next() {
                    dir = cluster.dir;
                }
            }
            Err(e) => unclear.push(e.to_string()),
        }
    }
    let mut paths = ConfigPaths {
        main: dir.join("postgresql.conf"),
        hba: dir.join("pg_hba.conf"),
        ident: dir.join("pg_ident.conf"),
        problems: unclear,
    };
    // `read` reports read errors.
    let mut all = ParsedSettings::default();
    let _ = all.read(&paths.main);
    let _ = all.read(&pgdata.join("postgresql.auto.conf"));
    // A member overrides the locations in all other files, and keeps its own in the data directory.
    let all = if all.is_generated { BTreeMap::new() } else { all.values };
    let problems = &mut paths.problems;
    for (name, slot) in [("hba_file", &mut paths.hba), ("ident_file", &mut paths.ident)] {
        let Some(path) = all.get(name).filter(|p| !p.is_empty()).map(PathBuf::from) else {
            continue;
        };
        if !path.is_absolute() {
            problems.push(format!(
                "{name} is the relative path {}, which depends on where the server was started; \
                 use an absolute path",
                path.display()
            ));
        } else if !matches!(files::read_if_exists(&path), Ok(Some(_))) {
            problems.push(format!("{name} is {}, which could not be read", path.display()));
        }
        *slot = path;
    }
    if let Some(other) = all.get("data_directory").filter(|p| !p.is_empty()) {
        let (found, own) = (fs::canonicalize(other), fs::canonicalize(pgdata));
        let same = found.is_ok_and(|found| own.is_ok_and(|own| own == found));
        if !same || !Path::new(other).is_absolute() {
            problems.push(format!(
                "data_directory in {} is {other}, expected {}; set data_dir in the [[member]] \
                 section to the actual data directory",
                paths.main.display(),
                pgdata.display()
            ));
        }
    }
    paths
}

/// Reads the existing configuration of a PostgreSQL server that is being adopted. Values of
/// settings that Quorate manages are ignored.
pub fn read(pgdata: &Path, paths: &ConfigPaths) -> Result<AdoptedConfig, Error> {
    let mut all = ParsedSettings::default();
    all.read(&paths.main)?;
    let auto = pgdata.join("postgresql.auto.conf");
    if files::exists(&auto)? {
        all.read(&auto)?;
    }
    let mut config = AdoptedConfig { problems: paths.problems.clone(), ..AdoptedConfig::default() };
    if all.is_generated {
        conf::remove_defaults(&mut all.values);
    }
    if tls::remove_member_certificate(&mut all.values) {
        let reason = "they refer to one member's certificate, and each member gets its own";
        config.skipped.push(format!("ssl, ssl_cert_file, ssl_key_file: {reason}"));
    }
    for (name, mut value) in all.values {
        if name == "shared_preload_libraries"
            && let Some(others) = without_repmgr(&value)
        {
            let reason = "Quorate replaces repmgr, so new members do not need its library";
            config.skipped.push(format!("{name}: {reason}"));
            if others.is_empty() {
                continue;
            }
            value = others;
        }
        match check_importable(&name, &value) {
            Ok(()) => _ = config.parameters.insert(name, value),
            Err(reason) => config.skipped.push(format!("{name}: {reason}")),
        }
    }
    let hba = files::read_if_exists(&paths.hba)?;
    if hba.is_none() {
        config.problems.push(format!(
            "{} does not exist, so its rules cannot be imported",
            paths.hba.display()
        ));
    }
    let hba = hba.unwrap_or_default();
    for line in operator_rules(&hba) {
        let line = line.as_str();
        match quorate_config::hba_problem(line) {
            None => config.hba.push(line.to_owned()),
            // The line is not shown because its options can contain a password.
            Some((reason, _)) => config.skipped.push(format!("a pg_hba.conf rule that {reason}")),
        }
    }
    // `pg_ident.conf` is optional.
    let ident = files::read_if_exists(&paths.ident)?.unwrap_or_default();
    for line in lines(&ident).into_iter().filter(|line| !line.starts_with(standalone::IDENT_MAP)) {
        match quorate_config::check_ident_line(&line) {
            None => config.ident.push(line),
            Some((reason, _)) => config.skipped.push(format!("a pg_ident.conf line that {reason}")),
        }
    }
    Ok(config)
}

/// Returns the operator's rules in a `pg_hba.conf`: all except the rule that a Quorate restore
/// adds, and the default rules that Quorate writes when none are configured.
fn operator_rules(content: &[u8]) -> Vec<String> {
    let mut rules = lines(content);
    rules.retain(|rule| rule != standalone::HBA_RULE);
    let is_defaulted = content.starts_with(conf::HEADER.as_bytes())
        && rules.iter().filter(|rule| !standalone::is_member_rule(rule)).eq(DEFAULT_RULES);
    if is_defaulted {
        rules.retain(|rule| !DEFAULT_RULES.contains(&rule.as_str()));
    }
    rules
}

/// Returns the lines that are neither blank nor comments.
fn lines(content: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(content);
    let all = text.lines().map(str::trim).filter(|l| !l.is_empty() && !l.starts_with('#'));
    all.map(str::to_owned).collect()
}

/// Removes repmgr from a library list. Returns `None` if it is not in the list. PostgreSQL would
/// fail to start on a host without the repmgr package.
fn without_repmgr(list: &str) -> Option<String> {
    let names = preload_libraries::split_library_list(list);
    let others: Vec<&str> = names
        .iter()
        .map(String::as_str)
        .filter(|name| !["repmgr", "$libdir/repmgr"].contains(name))
        .collect();
    (others.len() < names.len()).then(|| others.join(","))
}

/// Checks whether a setting of an adopted server can be imported into the cluster configuration.
/// The error is the reason why not.
fn check_importable(name: &str, value: &str) -> Result<(), String> {
    let off = ["off", "false", "no", "0"].contains(&value.to_ascii_lowercase().as_str());
    match name {
        "data_directory"
        | "config_file"
        | "hba_file"
        | "ident_file"
        | "external_pid_file"
        | "stats_temp_directory" => Err("file locations are specific to each member".to_owned()),
        "fsync" | "full_page_writes" if off => Err("turning it off is unsafe".to_owned()),
        "wal_level" if !["replica", "logical"].contains(&value) => {
            Err("streaming replication requires replica or logical".to_owned())
        }
        "hot_standby_feedback" => {
            Err("it is on unless the cluster configuration turns it off".to_owned())
        }
        // An adoption does not wait for the feature level that these need.
        "wal_receiver_timeout" | "wal_sender_timeout" => {
            Err("members use their own; for other clients, set it with hactl config set".to_owned())
        }
        "synchronous_commit" => Err("the cluster's synchronous mode determines it".to_owned()),
        "log_destination" | "logging_collector" | "log_directory" => {
            Err("Quorate manages the server log's destination".to_owned())
        }
        // The data may have that many slots or subscriptions, and would not start with a lower
        // limit.
        "max_replication_slots" if value.parse().is_ok_and(|slots: u64| slots > MANAGED_SLOTS) => {
            Ok(())
        }
        // Quorate sizes these for the number of members.
        "max_wal_senders" | "max_replication_slots" => Err("Quorate manages it".to_owned()),
        _ => match managed_setting(name).or_else(|| former_reason(name)) {
            Some(owned) => Err(owned.reason.to_owned()),
            None => Ok(()),
        },
    }
}

/// Settings from configuration files and their includes. The last occurrence of a name wins.
#[derive(Debug, Default)]
pub(crate) struct ParsedSettings {
    pub values: BTreeMap<String, String>,
    /// Whether the existing server's configuration includes a file that Quorate generated for a
    /// member. That file's settings are specific to the member and are left out of `values`.
    is_generated: bool,
    /// Paths and contents of the included files.
    included: Vec<(PathBuf, Vec<u8>)>,
    /// Number of configuration files and of bytes read so far, for enforcing the limits.
    read: (usize, usize),
}

impl ParsedSettings {
    /// Reads a file and its includes. Settings read before an error are kept.
    pub fn read(&mut self, path: &Path) -> Result<(), Error> {
        self.read_nested(path, 0)
    }

    fn read_nested(&mut self, path: &Path, depth: usize) -> Result<(), Error> {
        let bad = |reason: &str| Error::Conf { path: path.to_path_buf(), why: reason.to_owned() };
        if depth > DEPTH_MAX {
            return Err(bad("maximum nesting depth of included files exceeded"));
        }
        let Some(content) = files::read_if_exists(path)? else {
            return Err(bad("no such file"));
        };
        self.read = (self.read.0 + 1, self.read.1 + content.len());
        if self.read.0 > FILES_MAX || self.read.1 > BYTES_MAX {
            return Err(bad("too many or too large configuration files"));
        }
        if depth > 0 {
            self.included.push((path.to_path_buf(), content.clone()));
        }
        let is_generated = content.starts_with(conf::HEADER.as_bytes())
            && [conf::MANAGED_FILE, conf::FLOOR_FILE].iter().any(|own| path.ends_with(own));
        self.is_generated |= is_generated;
        let dir = path.parent().unwrap_or(Path::new("/"));
        for (i, line) in content.split(|byte| *byte == b'\n').enumerate() {
            let bad = |reason| bad(&format!("line {}: {reason}", i + 1));
            // A comment may be in any encoding.
            let line = &String::from_utf8_lossy(line);
            let Some((name, value)) = parse_setting(line).map_err(bad)? else { continue };
            if value.contains(char::REPLACEMENT_CHARACTER) {
                return Err(bad("value is not valid UTF-8"));
            }
            match name.as_str() {
                // Only the generated file has the operator's value of these two.
                "wal_level" | "max_replication_slots" if is_generated => {
                    let is_raised = value == "logical"
                        || value.parse().is_ok_and(|slots: u64| slots > MANAGED_SLOTS);
                    self.values.remove(&name);
                    self.values.extend(is_raised.then_some((name, value)));
                }
                _ if is_generated => {}
                "include" => self.read_nested(&dir.join(&value), depth + 1)?,
                "include_if_exists" => {
                    let path = dir.join(&value);
                    if files::exists(&path)? {
                        self.read_nested(&path, depth + 1)?;
                    }
                }
                "include_dir" => {
                    for path in conf_files(&dir.join(&value))? {
                        self.read_nested(&path, depth + 1)?;
                    }
                }
                _ => _ = self.values.insert(name, value),
            }
        }
        Ok(())
    }
}

/// Lists the files of an `include_dir` in the order in which PostgreSQL reads them.
pub(crate) fn conf_files(dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let entries = fs::read_dir(dir).map_err(|e| files::Error::new("list", dir, e))?;
    let mut found: Vec<PathBuf> = entries
        .filter_map(|e| Some(e.ok()?.path()))
        .filter(|p| {
            let name = p.file_name().and_then(|n| n.to_str()).unwrap_or_default();
            name.ends_with(".conf") && !name.starts_with('.') && p.is_file()
        })
        .collect();
    found.sort();
    Ok(found)
}

/// Parses a configuration line into name and value. Returns `None` for a blank line or a comment.
pub(crate) fn parse_setting(line: &str) -> Result<Option<(String, String)>, &'static str> {
    let line = line.trim();
    if line.is_empty() || line.starts_with('#') {
        return Ok(None);
    }
    let end = line.find(|c: char| !(c.is_ascii_alphanumeric() || "_.$".contains(c)));
    let (name, rest) = line.split_at(end.unwrap_or(line.len()));
    if name.is_empty() {
        return Err("syntax error: expected a parameter name");
    }
    let rest = rest.trim_start();
    let rest = rest.strip_prefix('=').unwrap_or(rest).trim_start();
    let value = match rest.strip_prefix('\'') {
        Some(quoted) => unquote(quoted)?,
        None => {
            let end = rest.find(|c: char| c.is_whitespace() || c == '#').unwrap_or(rest.len());
            rest.get(..end).unwrap_or_default().to_owned()
        }
    };
    Ok(Some((name.to_ascii_lowercase(), value)))
}

/// Parses a quoted value, given the text after the opening quote. Embedded quotes are doubled or
/// backslash-escaped.
fn unquote(text: &str) -> Result<String, &'static str> {
    let mut value = String::new();
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\'' if chars.peek() == Some(&'\'') => {
                chars.next();
                value.push('\'');
            }
            '\'' => return Ok(value),
            '\\' => match chars.next() {
                Some(next @ ('\'' | '\\')) => value.push(next),
                Some('n') => value.push('\n'),
                Some('t') => value.push('\t'),
                _ => return Err("unsupported escape sequence"),
            },
            c => value.push(c),
        }
    }
    Err("unterminated quoted string")
}

/// Creates our roles, including the superuser, in a primary's stopped data directory. Roles that
/// already exist get our passwords.
pub async fn create_roles(
    binaries: &Binaries,
    user: &OsUser,
    layout: &Layout,
    credentials: &Credentials,
    control: &ControlData,
    parameters: &BTreeMap<String, String>,
) -> Result<(), Error> {
    start::set_signal_file(layout, user, start::SignalFile::None).map_err(Box::new)?;
    let conf = layout.pgdata.join("quorate.adopt.conf");
    files::write_atomic(&conf, b"", 0o600, user)?;
    let mut config = std::ffi::OsString::from("config_file=");
    config.push(&conf);
    let mut command = Command::new(&binaries.program("postgres"), user, SINGLE_USER_TIMEOUT)
        .arg("--single")
        .arg("-D")
        .arg(&layout.pgdata)
        .arg("-c")
        .arg(config)
        .args(["-c", "exit_on_error=on", "-c", "log_statement=none"])
        .args(["-c", "log_min_error_statement=panic"]);
    let slots = slots_in_use(&layout.pgdata);
    for (name, value) in single_user_settings(control, parameters, slots, binaries.major()) {
        command = command.arg("-c").arg(format!("{name}={value}"));
    }
    let output =
        command.arg("postgres").stdin(statements(credentials).join("\n") + "\n").run().await;
    files::remove_if_exists(&conf)?;
    let output = output?;
    let bad = |l: &&str| ["ERROR:", "FATAL:", "PANIC:"].iter().any(|level| l.contains(level));
    if let Some(line) = output.stderr.lines().find(bad) {
        return Err(Error::Users { message: line.to_owned() });
    }
    os_user::check_exit_status("postgres --single", output)?;
    Ok(())
}

/// Number of replication slots or of replication origins in a data directory, whichever is higher.
fn slots_in_use(pgdata: &Path) -> u64 {
    let slots = fs::read_dir(pgdata.join("pg_replslot")).map_or(0, |dir| dir.count() as u64);
    slots.max(super::origins::count(pgdata))
}

/// Returns overrides for single-user mode, for parameters whose defaults are incompatible with the
/// data or would make PostgreSQL discard something.
fn single_user_settings(
    control: &ControlData,
    parameters: &BTreeMap<String, String>,
    slots: u64,
    major: u32,
) -> BTreeMap<&'static str, String> {
    // Keep the limits that a standby must not set lower than its primary.
    let mut all: BTreeMap<_, _> =
        control.floor.iter().map(|(name, n)| (*name, n.to_string())).collect();
    let two_segments_mb = 2 * control.segment_bytes.div_ceil(1 << 20);
    all.insert("min_wal_size", format!("{}MB", two_segments_mb.max(80)));
    all.insert("max_wal_size", format!("{}MB", two_segments_mb.max(1024)));
    // Crash recovery may add origins to those on disk.
    let slots = (slots + MANAGED_SLOTS).to_string();
    if major >= 18 {
        all.insert("max_active_replication_origins", slots.clone());
    }
    all.insert("max_replication_slots", slots);
    all.insert("wal_log_hints", if control.wal_log_hints { "on" } else { "off" }.to_owned());
    // With the defaults it would refuse logical slots, delete the commit timestamps, and recycle
    // WAL that is not archived.
    for name in ["wal_level", "track_commit_timestamp", "archive_mode", "wal_keep_size"] {
        all.extend(parameters.get(name).map(|value| (name, value.clone())));
    }
    all
}

/// Returns the idempotent SQL that creates our roles, one statement per line.
fn statements(credentials: &Credentials) -> Vec<String> {
    let name = credentials.superuser.user();
    let verifier = credentials.superuser.password().verifier();
    let mut all = vec![
        format!(
            "DO $$BEGIN IF NOT EXISTS (SELECT FROM pg_catalog.pg_roles WHERE rolname = '{name}') \
             THEN CREATE ROLE \"{name}\"; END IF; END$$;"
        ),
        format!("ALTER ROLE \"{name}\" LOGIN SUPERUSER PASSWORD '{verifier}';"),
    ];
    all.extend(internal_roles::setup_statements(credentials));
    all
}

#[cfg(test)]
mod tests;
