//! Adoption of an existing data directory that Quorate did not create (PostgreSQL manual, sections
//! 20.1 and 21.1).
//!
//! Locates and reads its configuration, and creates our roles in single-user mode with SCRAM
//! verifiers, so the operator need not supply a password. The original configuration is saved
//! before anything is changed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_domain::state::adoption::SourceServer;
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

mod auth_files;
mod parameters;
pub(crate) mod passwordless_rules;
pub mod remote;
pub mod running_server;
mod saved_config;
mod start_options;

use auth_files::AuthFileReader;
use start_options::StartOptions;

pub use parameters::SLOT_LIBRARY;
pub use saved_config::{clear_adopted_config, save_original_config};

/// Timeout for reading one WAL page with `pg_waldump`.
const WALDUMP_TIMEOUT: Duration = Duration::from_secs(10);
const SINGLE_USER_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for writing the dirty pages of a data directory's file systems.
const SYNC_TIMEOUT: Duration = Duration::from_secs(600);
/// Calls `syncfs` once for each file system. A sync of each file would take longer with every table.
const SYNC_SCRIPT: &str = r#"synced=
for dir in . base global pg_* pg_tblspc/*; do
    [ -d "$dir" ] || continue
    device=$(stat -Lc %d "$dir") || exit
    case "$synced " in *" $device "*) continue ;; esac
    sync -f "$dir" || exit
    synced="$synced $device"
done"#;
/// Maximum nesting depth of included files, as in PostgreSQL.
const DEPTH_MAX: usize = 10;
/// Maximum number and maximum total size of the configuration files read when adopting an existing
/// server.
const FILES_MAX: usize = 1000;
const BYTES_MAX: usize = 16 << 20;
/// `max_replication_slots` and `max_wal_senders` of every member, unless the operator asks for more.
const MANAGED_SLOTS: u64 = 32;
/// The `pg_hba.conf` rules that a member gets when the operator has configured none.
pub const DEFAULT_RULES: [&str; 2] =
    ["local all all scram-sha-256", "host all all all scram-sha-256"];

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
    /// Parameters that take precedence over the files, such as those on the command line.
    pub overrides: BTreeMap<String, String>,
    /// Whether the server took its configuration directory from `PGDATA` or a relative path, so
    /// that these are only the likeliest files.
    pub is_guess: bool,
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
    pub source: SourceServer,
    /// The files that were read, unless Quorate generated the configuration.
    pub file_times: running_server::FileTimes,
    /// The server's `restore_command`, which is not imported.
    pub restore_command: Option<String>,
    listen_addresses: Option<String>,
    /// Whether file permissions kept other users from the server's Unix sockets.
    had_private_sockets: bool,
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

/// Syncs a stopped data directory, with its WAL and tablespaces. PostgreSQL does that at startup only
/// after a crash, and a clean shutdown with `fsync = off` syncs nothing.
pub async fn sync_data_dir(user: &OsUser, pgdata: &Path) -> Result<(), Error> {
    let sh = Command::new(Path::new("/bin/sh"), user, SYNC_TIMEOUT).current_dir(pgdata);
    sh.args(["-c", SYNC_SCRIPT]).run_ok().await?;
    Ok(())
}

/// Locates the configuration with which the server was last started, following `hba_file` and
/// `ident_file` (PostgreSQL manual, section 20.2). Without a command line, it is inside the data
/// directory or in Debian's location. Anyone who can write the configuration chooses these paths, so
/// call this as the PostgreSQL OS user ([`OsUser::run_as`]), like [`read`].
pub fn locate_config(pgdata: &Path, machine: &HostServices) -> ConfigPaths {
    locate_config_in(pgdata, machine, None)
}

/// Like [`locate_config`], with the directory to use if the command line names none.
pub fn locate_config_in(pgdata: &Path, machine: &HostServices, dir: Option<&Path>) -> ConfigPaths {
    let own = pgdata.join("postgresql.conf");
    let mut unclear = Vec::new();
    let options = StartOptions::read(pgdata).map_err(|e| unclear.push(e.to_string()));
    let has_run = matches!(options, Ok(Some(_)));
    let mut options = options.ok().flatten().unwrap_or_default();
    if options.config_dir.is_none() && (has_run || !is_generated_file(&own)) {
        options.config_dir = dir.map(Path::to_owned);
    }
    let mut dir = options.config_dir.clone().unwrap_or_else(|| pgdata.to_path_buf());
    let named = options.config_file();
    if let Some(path) = named.as_ref().filter(|path| path.is_relative()) {
        unclear.push(format!(
            "the server was started with the relative config_file {}; start it once with an \
             absolute path",
            path.display()
        ));
    }
    if named.is_none() && !is_generated_file(&own) {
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
                    let other = dir.join("postgresql.conf");
                    if own.exists() && fs::canonicalize(&own).ok() != fs::canonicalize(&other).ok()
                    {
                        unclear.push(format!(
                            "postmaster.opts does not say whether the server ran with {} or {}; \
                             remove the unused file",
                            own.display(),
                            other.display()
                        ));
                    }
                }
            }
            Err(e) => unclear.push(e.to_string()),
        }
    }
    let mut paths = ConfigPaths {
        is_guess: has_run && named.is_none(),
        main: named.unwrap_or_else(|| dir.join("postgresql.conf")),
        overrides: options.settings,
        hba: dir.join("pg_hba.conf"),
        ident: dir.join("pg_ident.conf"),
        problems: unclear,
    };
    // `read` reports read errors.
    let mut all = ParsedSettings::default();
    let _ = all.read(&paths.main);
    let _ = all.read(&pgdata.join("postgresql.auto.conf"));
    // A member overrides the locations in all other files, and keeps its own in the data directory.
    let mut all = if all.is_generated { BTreeMap::new() } else { all.values };
    all.extend(paths.overrides.clone());
    // The access rules are in that directory too, unless the configuration names their files.
    let names_files = all.contains_key("hba_file") && all.contains_key("ident_file");
    paths.is_guess |= has_run && options.config_dir.is_none() && !names_files;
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
        } else if !files::read_if_exists(&path).is_ok_and(|content| {
            // Patroni names `pg_ident.conf` even if there is none, and PostgreSQL runs without it.
            content.is_some() || name == "ident_file" && files::parent(&path).is_dir()
        }) {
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
    all.values.extend(paths.overrides.clone());
    let mut config = AdoptedConfig { problems: paths.problems.clone(), ..AdoptedConfig::default() };
    if all.is_generated {
        conf::remove_defaults(&mut all.values);
    }
    if tls::remove_member_certificate(&mut all.values) {
        let reason = "they refer to one member's certificate, and each member gets its own";
        config.skipped.push(format!("ssl, ssl_cert_file, ssl_key_file: {reason}"));
    }
    let mut reader = AuthFileReader::default();
    if let Err(error) = read_access_rules(&mut reader, &paths.hba, &paths.ident, &mut config) {
        config.problems.push(format!("cannot import the access rules: {error}"));
    }
    if !all.is_generated {
        config.source.is_foreign = true;
        config.check_managed(&all.values);
        config.check_passwordless_rules();
        let quorum = config.source.write_quorum;
        config.source.write_quorum_min =
            parameters::patroni_quorum_min(pgdata, &paths.main).unwrap_or(quorum).min(quorum);
        let included = all.included.into_iter().map(|(path, _)| path);
        for path in [paths.main.clone(), auto].into_iter().chain(included).chain(reader.sources) {
            let modified = fs::metadata(&path).and_then(|meta| meta.modified());
            config.file_times.push((path, modified.ok()));
        }
    }
    for (name, value) in all.values {
        config.add_parameter(name, value);
    }
    Ok(config)
}

/// Reads the operator's lines of `pg_hba.conf` and `pg_ident.conf`: all except those that a Quorate
/// restore adds, and the default rules that Quorate writes when none are configured.
fn read_access_rules(
    reader: &mut AuthFileReader,
    hba: &Path,
    ident: &Path,
    config: &mut AdoptedConfig,
) -> Result<(), Error> {
    let mut rules = reader.read(hba, 0)?;
    rules.retain(|rule| !standalone::is_restore_rule(&rule.text));
    let texts = rules.iter().map(|rule| rule.text.as_str());
    if reader.content(hba)?.is_some_and(|text| text.starts_with(conf::HEADER.as_bytes()))
        && texts.filter(|rule| !standalone::is_member_rule(rule)).eq(DEFAULT_RULES)
    {
        rules.retain(|rule| !DEFAULT_RULES.contains(&rule.text.as_str()));
    }
    let mut maps = match reader.content(ident)?.is_some() {
        true => reader.read(ident, 0)?,
        false => Vec::new(),
    };
    maps.retain(|map| !map.text.starts_with(standalone::IDENT_MAP));
    let checks = [quorate_config::hba_problem, quorate_config::check_ident_line];
    let lists = [(rules, &mut config.hba), (maps, &mut config.ident)];
    for ((lines, imported), check) in lists.into_iter().zip(checks) {
        for line in lines {
            match check(&line.text) {
                None => imported.push(line.text),
                // The line is not shown because its options can contain a password.
                Some((why, hint)) => {
                    config.problems.push(format!("{} {why}; {hint}", line.location))
                }
            }
        }
    }
    Ok(())
}

/// Checks whether Patroni has run this data directory, and no member has since.
pub fn belongs_to_patroni(pgdata: &Path) -> bool {
    files::exists(&pgdata.join("patroni.dynamic.json")).unwrap_or(false)
        && !is_generated_file(&pgdata.join("postgresql.conf"))
}

fn is_generated_file(path: &Path) -> bool {
    let content = files::read_if_exists(path).ok().flatten();
    content.is_some_and(|content| content.starts_with(conf::HEADER.as_bytes()))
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
                Some('n') => value.push('\n'),
                Some('t') => value.push('\t'),
                Some('b' | 'f' | 'r' | '0'..='7') | None => {
                    return Err("unsupported escape sequence");
                }
                Some(next) => value.push(next),
            },
            c => value.push(c),
        }
    }
    Err("unterminated quoted string")
}

/// Creates our roles in a primary's stopped data directory. Those that already exist get our
/// passwords, and so does the operator's superuser if it can log in.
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
        internal_roles::install_plpgsql_sql(),
        // The role is never created or given an attribute. A rule that admits its name without a
        // password, which was harmless so far, would then admit a superuser.
        format!(
            "DO $$BEGIN IF EXISTS (SELECT FROM pg_catalog.pg_roles WHERE rolname = '{name}' AND \
             rolsuper AND rolcanlogin) THEN ALTER ROLE \"{name}\" PASSWORD '{verifier}'; END IF; \
             END$$;"
        ),
    ];
    all.extend(internal_roles::setup_statements(credentials));
    all
}

#[cfg(test)]
mod tests;
