//! Turns the configuration in a restored data directory into that of a standalone server.
//!
//! A base backup contains the files that Quorate wrote for the member it was taken from: its
//! addresses, paths, certificate and synchronous standbys. [`convert`] replaces them, so that plain
//! `pg_ctl start` gives a server that listens only on a socket in its own directory, and neither
//! archives nor connects anywhere. Nothing in the result names the directory, so it can be moved.
//!
//! All overrides are in `quorate.conf`, which adoption ignores and the agent overwrites. The
//! operator's parameters and rules stay in the other files, where adoption finds them.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use quorate_config::is_setting_name;

use crate::auth::credentials::{REPLICATION_USER, REWIND_USER, SUPERUSER};
use crate::config::conf::{self, FLOOR_FILE, HEADER, MANAGED_FILE};
use crate::config::hba;
use crate::data_dir::adopt::{conf_files, parse_setting};
use crate::files;
use crate::process::binaries::Binaries;
use crate::process::os_user::{self, Command, OsUser};
use crate::tools::controldata::FLOOR_SETTINGS;

/// Port number in the name of the standalone server's Unix socket.
pub const PORT: &str = "5432";

const MAIN: &str = "postgresql.conf";
const BASE: &str = "postgresql.base.conf";
const SPEC: &str = "quorate.spec.conf";
const AUTO: &str = "postgresql.auto.conf";
const HBA: &str = "pg_hba.conf";
const IDENT: &str = "pg_ident.conf";
/// File in a restored data directory that records where recovery has paused.
pub const PAUSED_FILE: &str = "quorate.paused";
/// Files in a restored data directory that are left over from an earlier server. `pg_ctl restart`
/// would take its command line from the first.
const OBSOLETE: [&str; 6] = [
    "postmaster.opts",
    conf::REPLICATION_FILE,
    "current_logfiles",
    "quorate.conf.edited",
    "quorate.restored",
    PAUSED_FILE,
];

const INTRO: &str = "# Overrides for a restored server. They are not adopted into a cluster.\n";
const SET_SECTION: &str = "# Given with --set:\n";
/// `pg_hba.conf` rule that lets root and PostgreSQL's OS user connect to restored data without the
/// lost cluster's password.
const HBA_RULE: &str = "local all \"postgres\" peer map=quorate_restored";
/// Prefix of the `pg_ident.conf` lines for `HBA_RULE`: the name of the user map for restored
/// data.
pub(crate) const IDENT_MAP: &str = "quorate_restored ";

/// Maximum nesting depth of included files, as in PostgreSQL.
const INCLUDE_DEPTH_MAX: usize = 10;
const INCLUDES_MAX: usize = 1000;
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

const OVERRIDES: [(&str, &str); 24] = [
    ("listen_addresses", ""),
    ("port", PORT),
    // Relative to the data directory, so no client of a member finds it.
    ("unix_socket_directories", "."),
    ("unix_socket_permissions", "0700"),
    ("ssl", "off"),
    ("logging_collector", "off"),
    ("log_destination", "stderr"),
    ("lc_messages", "C"),
    // The archive belongs to the cluster.
    ("archive_mode", "off"),
    ("archive_command", ""),
    ("archive_cleanup_command", ""),
    ("synchronous_standby_names", ""),
    ("recovery_min_apply_delay", "0"),
    // Subscriptions would consume the cluster's changes, and scheduled jobs would run twice.
    ("max_logical_replication_workers", "0"),
    ("max_worker_processes", "0"),
    // A hot standby would refuse the line above.
    ("hot_standby", "off"),
    // The machine may be smaller than the member's, or run the member as well.
    ("shared_buffers", "128MB"),
    ("huge_pages", "off"),
    ("wal_buffers", "-1"),
    ("fsync", "on"),
    ("full_page_writes", "on"),
    ("wal_log_hints", "on"),
    ("password_encryption", "scram-sha-256"),
    ("default_transaction_read_only", "off"),
];
/// Parameter overrides for a standalone server that some PostgreSQL major versions do not know.
/// Each is written only if a configuration file already sets that parameter.
const OVERRIDES_IF_SET: [(&str, &str); 2] =
    [("archive_library", ""), ("min_dynamic_shared_memory", "0")];
/// PostgreSQL parameters that restored data depends on. They keep their values from the backed-up
/// member's configuration files.
const PRESERVED_SETTINGS: [&str; 7] = [
    "wal_level",
    "max_replication_slots",
    "max_active_replication_origins",
    "max_wal_senders",
    "max_connections",
    "max_prepared_transactions",
    "max_locks_per_transaction",
];

/// Errors from converting a restored data directory to a standalone server, or from validating a
/// `--set` parameter.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The argument of `--set` cannot be used.
    #[error("--set {name}: {why}")]
    Setting {
        /// Name of the rejected parameter. Its value may be a secret.
        name: String,
        /// Why the `--set` argument was rejected, and how to fix it.
        why: &'static str,
    },
    /// PostgreSQL rejects the name or value of a configuration parameter.
    #[error("--set: {0}")]
    Refused(String),
    /// The include directives of the configuration files form a cycle, or include too many files.
    #[error("{}: configuration files are included too deeply or too often", .0.display())]
    Includes(PathBuf),
    #[error(transparent)]
    File(#[from] files::Error),
    /// PostgreSQL cannot be run.
    #[error(transparent)]
    Run(#[from] os_user::Error),
}

/// Parameters given with `--set`. They take precedence over every file in the backup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SetOverrides(BTreeMap<String, String>);

impl SetOverrides {
    /// Parses `NAME=VALUE` arguments. The last value of a name counts.
    pub fn parse(arguments: &[String]) -> Result<Self, Error> {
        let mut all = BTreeMap::new();
        for argument in arguments {
            let refuse = |name: &str, why| Err(Error::Setting { name: name.to_owned(), why });
            let Some((name, value)) = argument.split_once('=') else {
                return refuse(argument, "the value is missing; write NAME=VALUE");
            };
            let name = name.trim().to_ascii_lowercase();
            if !is_setting_name(&name) || is_include(&name) {
                return refuse(
                    &name,
                    "not a parameter name; write NAME=VALUE, such as work_mem=64MB",
                );
            }
            if name.starts_with("recovery_target") || name == "restore_command" {
                return refuse(
                    &name,
                    "the restore sets it; use the options of the command instead",
                );
            }
            if ["data_directory", "config_file", "primary_conninfo"].contains(&name.as_str()) {
                return refuse(&name, "a restored server uses only its own data; remove it");
            }
            if conf::quote(value).is_none() {
                return refuse(&name, "the value contains a line break; write it on one line");
            }
            all.insert(name, value.to_owned());
        }
        Ok(Self(all))
    }

    /// Returns the value of a parameter. `name` must be lowercase.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Has PostgreSQL validate the names and values of the `--set` parameters. Needs no data
    /// directory.
    pub async fn check(&self, binaries: &Binaries, user: &OsUser) -> Result<(), Error> {
        if self.0.is_empty() {
            return Ok(());
        }
        let options =
            self.0.iter().flat_map(|(name, value)| ["-c".to_owned(), format!("{name}={value}")]);
        let output = Command::new(&binaries.program("postgres"), user, CHECK_TIMEOUT)
            .args(["-D", "/", "-c", "config_file=/dev/null"])
            .args(options)
            .args(["-C", "port"])
            .run()
            .await?;
        if output.success {
            return Ok(());
        }
        let message =
            output.stderr.lines().map(|line| line.split_once(":  ").map_or(line, |(_, text)| text));
        Err(Error::Refused(message.collect::<Vec<_>>().join(". ")))
    }
}

/// Read access to the configuration files of a backup. Relative paths start at the data directory.
pub trait ConfigFiles {
    /// The content of a file, or `None` if it does not exist.
    fn read(&self, path: &Path) -> Result<Option<Vec<u8>>, files::Error>;
    /// The files that `include_dir` reads, in order, or `None` if the directory does not exist.
    fn list(&self, dir: &Path) -> Option<Vec<PathBuf>>;
}

impl ConfigFiles for BTreeMap<PathBuf, Vec<u8>> {
    fn read(&self, path: &Path) -> Result<Option<Vec<u8>>, files::Error> {
        Ok(self.get(path).cloned())
    }

    fn list(&self, dir: &Path) -> Option<Vec<PathBuf>> {
        let is_read = |path: &&PathBuf| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            path.parent() == Some(dir) && name.ends_with(".conf") && !name.starts_with('.')
        };
        Some(self.keys().filter(is_read).cloned().collect())
    }
}

struct DataDirFiles<'a>(&'a Path);

impl ConfigFiles for DataDirFiles<'_> {
    fn read(&self, path: &Path) -> Result<Option<Vec<u8>>, files::Error> {
        files::read_if_exists(&self.0.join(path))
    }

    fn list(&self, dir: &Path) -> Option<Vec<PathBuf>> {
        let found = conf_files(&self.0.join(dir)).ok()?;
        Some(found.iter().filter_map(|path| Some(dir.join(path.file_name()?))).collect())
    }
}

/// Changes that convert a restored data directory to a standalone server: its top-level files with
/// their new content, or `None` to remove them. An interrupted conversion loses no parameter if
/// they are written in this order.
pub type FileChanges = Vec<(&'static str, Option<Vec<u8>>)>;

/// Computes the standalone configuration for a server that runs as `os_user`. Converting its result
/// changes nothing.
pub fn convert(files: &impl ConfigFiles, os_user: &str) -> Result<FileChanges, Error> {
    Ok(plan(files, os_user, None, &[])?.0)
}

/// Converts a stopped, restored data directory to a standalone configuration, acting with the file
/// permissions of its OS user. If `set` is `None`, keeps the `--set` values of an earlier call.
/// Returns the included configuration files that the backup lacks.
pub fn detach(
    data: &Path,
    user: &OsUser,
    set: Option<&SetOverrides>,
) -> Result<Vec<PathBuf>, Error> {
    apply(data, user, set, &[])
}

/// Converts a restored data directory to a standalone configuration like [`detach`], but after WAL
/// replay. `required` has the parameters without which PostgreSQL would not start on the data.
pub fn finish(data: &Path, user: &OsUser, required: &[(&str, String)]) -> Result<(), Error> {
    apply(data, user, None, required).map(drop)
}

/// Removes the source member's generated configuration from a data directory copy that becomes
/// another member. The operator's own files stay as `pg_basebackup` would leave them.
pub fn prepare_member_copy(data: &Path, user: &OsUser) -> Result<(), Error> {
    files::as_user(user, data, || {
        let mut changes = convert(&DataDirFiles(data), user.name())?;
        changes.retain(|(name, _)| ![MAIN, BASE, SPEC, AUTO].contains(name));
        write(data, user, changes)
    })
}

/// The configuration files of a member's copy, saved while a standalone server runs on it.
pub struct SavedConfig(FileChanges);

impl SavedConfig {
    pub fn read(data: &Path, user: &OsUser) -> Result<Self, Error> {
        let names =
            [MAIN, BASE, SPEC, AUTO, MANAGED_FILE, FLOOR_FILE, HBA, IDENT, "recovery.signal"];
        let read = |name| Ok((name, files::read_if_exists(&data.join(name))?));
        files::as_user(user, data, || {
            names.into_iter().chain(OBSOLETE).map(read).collect::<Result<_, Error>>()
        })
        .map(Self)
    }

    pub fn restore(self, data: &Path, user: &OsUser) -> Result<(), Error> {
        files::as_user(user, data, || write(data, user, self.0))
    }
}

/// Returns the `--set` values stored in a converted directory.
pub fn read_set_overrides(data: &Path) -> Result<SetOverrides, Error> {
    let own = files::read_if_exists(&data.join(MANAGED_FILE))?;
    Ok(split_managed_file(&own.unwrap_or_default()).1)
}

fn apply(
    data: &Path,
    user: &OsUser,
    set: Option<&SetOverrides>,
    required: &[(&str, String)],
) -> Result<Vec<PathBuf>, Error> {
    files::as_user(user, data, || {
        let (changes, missing) = plan(&DataDirFiles(data), user.name(), set, required)?;
        write(data, user, changes).map(|()| missing)
    })
}

fn write(data: &Path, user: &OsUser, changes: FileChanges) -> Result<(), Error> {
    for (name, content) in changes {
        match content {
            Some(content) => files::write_if_changed(&data.join(name), &content, 0o600, user)?,
            None => files::remove_if_exists(&data.join(name))?,
        };
    }
    Ok(())
}

fn plan(
    files: &impl ConfigFiles,
    os_user: &str,
    set: Option<&SetOverrides>,
    required: &[(&str, String)],
) -> Result<(FileChanges, Vec<PathBuf>), Error> {
    let read = |name: &str| files.read(Path::new(name)).map(Option::unwrap_or_default);
    let (mut old, old_set) = split_managed_file(&read(MANAGED_FILE)?);
    old.extend(values(&read(FLOOR_FILE)?));
    let set = set.unwrap_or(&old_set);

    let old_data = old.get("hba_file").and_then(|file| Path::new(file).parent());
    let mut inliner = Inliner { files, old_data, includes: 0, missing: Vec::new() };
    let main = read(MAIN)?;
    let is_generated = main.is_empty() || main.starts_with(HEADER.as_bytes());
    let base =
        inliner.inline(Path::new(BASE), &if is_generated { read(BASE)? } else { main }, 0)?;
    let mut spec = inliner.inline(Path::new(SPEC), &read(SPEC)?, 0)?;
    let auto = inliner.inline(Path::new(AUTO), &read(AUTO)?, 0)?;

    let configured = values(&[&base[..], &spec, &auto].concat());
    let mut own: BTreeMap<&str, &str> = OVERRIDES.into();
    own.extend(OVERRIDES_IF_SET.into_iter().filter(|(name, _)| configured.contains_key(*name)));
    own.extend(
        PRESERVED_SETTINGS.into_iter().filter_map(|name| Some((name, old.get(name)?.as_str()))),
    );
    own.extend(required.iter().map(|(name, value)| (*name, value.as_str())));

    // ALTER SYSTEM would win over the overrides. At the end of the cluster's parameters it still
    // wins at an adoption.
    let mut kept = Vec::new();
    for line in lines(&auto) {
        let name = parameter_name(line);
        let is_overridden = own.contains_key(name.as_str())
            || set.get(&name).is_some()
            || FLOOR_SETTINGS.iter().any(|(limit, _)| *limit == name);
        push_line(if is_overridden { &mut spec } else { &mut kept }, line);
    }

    let mut text = format!("{HEADER}{INTRO}");
    render(&mut text, own.into_iter());
    text.push_str(SET_SECTION);
    render(&mut text, set.0.iter().map(|(name, value)| (name.as_str(), value.as_str())));

    let maps = ["root", os_user]
        .map(|name| format!("{IDENT_MAP}\"{}\" \"{SUPERUSER}\"", name.replace('"', "\"\"")));
    let old_rules = read(HBA)?;
    // One of the operator's rules may trust all users.
    let [local, host] = hba::internal_role_rejections(&String::from_utf8_lossy(&old_rules));
    let rules = replace_rules(&old_rules, &[HBA_RULE.to_owned(), local, host], |line| {
        is_restore_rule(line) || is_member_rule(line)
    });
    let ident = replace_rules(&read(IDENT)?, &maps, |line| {
        line.starts_with(IDENT_MAP) || hba::is_generated_map(line)
    });
    let mut changes = vec![
        (BASE, Some(base)),
        (SPEC, Some(spec)),
        (AUTO, Some(kept)),
        (MANAGED_FILE, Some(text.into_bytes())),
        (FLOOR_FILE, Some(HEADER.into())),
        (MAIN, Some(conf::render_main().into_bytes())),
        (HBA, Some(rules)),
        (IDENT, Some(ident)),
    ];
    changes.extend(OBSOLETE.map(|name| (name, None)));
    Ok((changes, inliner.missing))
}

/// Replaces the include directives of a configuration file by the included text, and drops the
/// parameters that are specific to the backed-up member.
///
/// This is needed because an included file may not exist on the machine that runs the restored
/// data, and a later line cannot reset `data_directory` or `hba_file`.
struct Inliner<'a, F> {
    files: &'a F,
    /// The data directory of the member that was backed up.
    old_data: Option<&'a Path>,
    includes: usize,
    missing: Vec<PathBuf>,
}

impl<F: ConfigFiles> Inliner<'_, F> {
    fn inline(&mut self, path: &Path, content: &[u8], depth: usize) -> Result<Vec<u8>, Error> {
        self.includes += 1;
        if depth > INCLUDE_DEPTH_MAX || self.includes > INCLUDES_MAX {
            return Err(Error::Includes(path.to_owned()));
        }
        let mut text = Vec::new();
        for line in lines(content) {
            let name = parameter_name(line);
            let target = match parse_setting(&String::from_utf8_lossy(line)) {
                Ok(Some((_, value))) if is_include(&name) => self.resolve(path, &value),
                _ if describes_member(&name) => continue,
                _ => {
                    push_line(&mut text, line);
                    continue;
                }
            };
            let included = match name.as_str() {
                "include_dir" => self.files.list(&target),
                _ => Some(vec![target.clone()]),
            };
            if included.is_none() {
                self.missing.push(target);
            }
            for file in included.unwrap_or_default() {
                if [SPEC, MANAGED_FILE, FLOOR_FILE].iter().any(|own| file == Path::new(own)) {
                    continue;
                }
                match self.files.read(&file) {
                    Ok(Some(content)) => text.extend(self.inline(&file, &content, depth + 1)?),
                    Ok(None) if name == "include_if_exists" => {}
                    Err(error) if file.is_relative() => return Err(error.into()),
                    Ok(None) | Err(_) => self.missing.push(file),
                }
            }
        }
        Ok(text)
    }

    fn resolve(&self, including: &Path, target: &str) -> PathBuf {
        let path = including.parent().unwrap_or(Path::new("")).join(target);
        let path = self.old_data.and_then(|old| path.strip_prefix(old).ok()).unwrap_or(&path);
        path.components().filter(|part| *part != Component::CurDir).collect()
    }
}

/// Whether a line of `pg_hba.conf` is one that Quorate generates to admit its agent or the other
/// cluster members.
pub(crate) fn is_member_rule(line: &str) -> bool {
    hba::is_generated_rule(line, SUPERUSER, REPLICATION_USER, REWIND_USER)
}

/// Whether a line of `pg_hba.conf` is one that [`convert`] adds.
pub(crate) fn is_restore_rule(line: &str) -> bool {
    line == HBA_RULE || hba::is_internal_role_rejection(line)
}

fn is_include(name: &str) -> bool {
    ["include", "include_if_exists", "include_dir"].contains(&name)
}

fn describes_member(name: &str) -> bool {
    (conf::is_managed(name) && !conf::is_tunable(name))
        || ["hot_standby_feedback", "stats_temp_directory"].contains(&name)
}

/// Splits a configuration file into lines of bytes, because it may be in any encoding.
fn lines(content: &[u8]) -> impl Iterator<Item = &[u8]> {
    content.split_inclusive(|byte| *byte == b'\n')
}

fn push_line(text: &mut Vec<u8>, line: &[u8]) {
    text.extend_from_slice(line);
    if !line.ends_with(b"\n") {
        text.push(b'\n');
    }
}

/// Returns the lowercase name of the parameter that a line sets, or an empty string for a comment.
fn parameter_name(line: &[u8]) -> String {
    let is_of_name = |byte: &&u8| byte.is_ascii_alphanumeric() || b"_.$".contains(byte);
    let name = line.trim_ascii_start().iter().take_while(is_of_name);
    name.map(|byte| char::from(byte.to_ascii_lowercase())).collect()
}

fn values(content: &[u8]) -> BTreeMap<String, String> {
    String::from_utf8_lossy(content).lines().filter_map(|line| parse_setting(line).ok()?).collect()
}

/// Splits the parameters in `quorate.conf` into those that Quorate generated and those that the
/// operator gave with `--set`.
fn split_managed_file(content: &[u8]) -> (BTreeMap<String, String>, SetOverrides) {
    let text = String::from_utf8_lossy(content);
    let (own, set) = text.split_once(SET_SECTION).unwrap_or((&text, ""));
    (values(own.as_bytes()), SetOverrides(values(set.as_bytes())))
}

fn render<'a>(text: &mut String, settings: impl Iterator<Item = (&'a str, &'a str)>) {
    for (name, value) in settings {
        if let Some(value) = conf::quote(value) {
            let _ = writeln!(text, "{name} = {value}");
        }
    }
}

/// Puts `first` before all other rules of `pg_hba.conf` or `pg_ident.conf`, and removes the
/// generated ones.
fn replace_rules(content: &[u8], first: &[String], is_generated: impl Fn(&str) -> bool) -> Vec<u8> {
    let (mut text, rest) = match content.strip_prefix(HEADER.as_bytes()) {
        Some(rest) => (Vec::from(HEADER), rest),
        None => (Vec::new(), content),
    };
    first.iter().for_each(|line| push_line(&mut text, line.as_bytes()));
    for line in lines(rest).filter(|line| !is_generated(String::from_utf8_lossy(line).trim())) {
        push_line(&mut text, line);
    }
    text
}

#[cfg(test)]
mod tests;
