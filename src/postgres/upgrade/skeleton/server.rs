//! Settings and single-user mode of the temporary servers that run during a conversion.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use quorate_types::hex;
use serde::de::DeserializeOwned;

use super::Error;
use crate::process::binaries::Binaries;
use crate::process::os_user::{Command, OsUser};
use crate::tools::controldata::ControlData;

/// Timeout of single-user mode, which may replay all WAL since a restartpoint.
const SINGLE_USER_TIMEOUT: Duration = Duration::from_secs(3600);
const MAX_CONNECTIONS: u64 = 40;
/// Capacity for the replication origins of subscriptions.
pub const ORIGINS_MAX: &str = "1024";

/// The operator's settings that the servers need to load the libraries of extensions.
pub const LIBRARY_SETTINGS: [&str; 2] = ["shared_preload_libraries", "dynamic_library_path"];

/// Settings with the first major version that has them. Nothing runs in the background, nothing
/// leaves the host, and nothing is synced.
const FIXED_SETTINGS: [(u32, &str, &str); 22] = [
    (0, "archive_mode", "off"),
    (0, "autovacuum", "off"),
    // Unlike POSIX shared memory, these files are removed with the directory of a killed server.
    (0, "dynamic_shared_memory_type", "mmap"),
    (0, "fsync", "off"),
    (0, "full_page_writes", "off"),
    (0, "hot_standby", "off"),
    (0, "huge_pages", "off"),
    (0, "jit", "off"),
    (0, "lc_messages", "C"),
    (0, "listen_addresses", ""),
    (0, "max_logical_replication_workers", "0"),
    (0, "max_parallel_maintenance_workers", "0"),
    (0, "max_parallel_workers_per_gather", "0"),
    (0, "max_replication_slots", ORIGINS_MAX),
    (0, "max_wal_senders", "0"),
    (0, "max_worker_processes", "0"),
    (0, "synchronous_commit", "off"),
    (0, "wal_init_zero", "off"),
    (0, "wal_recycle", "off"),
    // A login trigger could read a hole.
    (17, "event_triggers", "off"),
    (18, "io_method", "sync"),
    (18, "max_active_replication_origins", ORIGINS_MAX),
];

/// Whether a server needs this setting, named in lowercase, to load or run extensions.
pub(in crate::upgrade) fn is_library_setting(name: &str) -> bool {
    name.contains('.') || name == "extension_control_path" || LIBRARY_SETTINGS.contains(&name)
}

/// Returns the settings of a server of version `major`, for old data with this control file and
/// number of relations.
pub(in crate::upgrade) fn settings(
    major: u32,
    control: &ControlData,
    relations: u64,
    parameters: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let mut all = parameters.clone();
    all.retain(|name, _| is_library_setting(&name.to_ascii_lowercase()));
    let fixed = FIXED_SETTINGS.iter().filter(|(since, ..)| major >= *since);
    all.extend(fixed.map(|(_, name, value)| ((*name).to_owned(), (*value).to_owned())));
    let floor = |name: &str| control.floor.get(name).copied().unwrap_or(0);
    let segment_mb = control.segment_bytes >> 20;
    let computed = [
        ("max_connections", MAX_CONNECTIONS),
        // `pg_dump` locks all tables in one transaction, and `pg_restore` batches its commands.
        ("max_locks_per_transaction", 256 + 2 * relations / MAX_CONNECTIONS),
        ("max_prepared_transactions", floor("max_prepared_transactions")),
        ("min_wal_size", 2 * segment_mb),
        ("max_wal_size", 1024 + 2 * segment_mb),
    ];
    all.extend(computed.map(|(name, value)| (name.to_owned(), value.to_string())));
    all
}

/// Starts a server in single-user mode, runs one line of `sql`, and shuts it down cleanly. Returns
/// its standard output. `action` describes the purpose in an error.
pub(in crate::upgrade) async fn single_user(
    binaries: &Binaries,
    user: &OsUser,
    pgdata: &Path,
    arguments: &[String],
    sql: &str,
    action: &'static str,
) -> Result<String, Error> {
    single_user_in(binaries, user, pgdata, "template1", arguments, sql, action).await
}

/// Parses the JSON that a query has returned in hexadecimal after the marker `json:`.
pub(in crate::upgrade) fn parse_json<T: DeserializeOwned>(output: &str) -> Option<T> {
    let digits = output.split_once("json:")?.1.split(|c: char| !c.is_ascii_hexdigit()).next()?;
    serde_json::from_slice(&hex::decode(digits)?).ok()
}

/// Like [`single_user`], in any database.
pub(in crate::upgrade) async fn single_user_in(
    binaries: &Binaries,
    user: &OsUser,
    pgdata: &Path,
    database: &str,
    arguments: &[String],
    sql: &str,
    action: &'static str,
) -> Result<String, Error> {
    let output = Command::new(&binaries.program("postgres"), user, SINGLE_USER_TIMEOUT)
        .args(["--single", "-D"])
        .arg(pgdata)
        .args(["-c", "exit_on_error=on", "-c", "log_line_prefix="])
        .args(arguments)
        .args(["--", database])
        .stdin(format!("{sql}\n"))
        .supervised()
        .run()
        .await?;
    let is_error = |line: &&str| ["ERROR:", "FATAL:", "PANIC:"].iter().any(|l| line.starts_with(l));
    let error: Vec<_> = output.stderr.lines().skip_while(|line| !is_error(line)).take(3).collect();
    if output.success && error.is_empty() {
        return Ok(output.stdout);
    }
    let message = if error.is_empty() {
        format!("{} ({})", output.stderr.lines().last().unwrap_or_default(), output.status)
    } else {
        error.join(" ")
    };
    Err(Error::SingleUser { action, message })
}
