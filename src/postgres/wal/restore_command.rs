//! Looks for timeline history files in a WAL archive, with another server's `restore_command`.

use std::path::Path;
use std::time::{Duration, Instant};

use quorate_types::{Timeline, shell};

use super::timeline_history;
use crate::process::os_user::{Command, OsUser};

/// The value of `%p`. A running standby uses PostgreSQL's own name for it.
pub(crate) const FETCHED_FILE: &str = "pg_wal/QUORATEHISTORY";

/// Returns a script for the data directory that fetches `name` to [`FETCHED_FILE`], and has the exit
/// status of `restore_command`.
pub(crate) fn fetch_script(restore_command: &str, name: &str) -> String {
    let expand = |part: &str| {
        part.replace("%f", name).replace("%p", FETCHED_FILE).replace("%r", &"0".repeat(24))
    };
    let command = shell::quote(&Vec::from_iter(restore_command.split("%%").map(expand)).join("%"));
    format!("rm -f {FETCHED_FILE}; sh -c {command} </dev/null >/dev/null 2>&1")
}

/// Returns the last of the consecutive timelines after `known` that the archive has, or else `known`.
/// PostgreSQL searches likewise before a promotion. Returns `None` if the command gives no answer.
pub async fn newest_timeline(
    restore_command: &str,
    user: &OsUser,
    pgdata: &Path,
    known: Timeline,
    timeout: Duration,
) -> Option<Timeline> {
    let (started, mut newest) = (Instant::now(), known);
    while let Some(remaining) = timeout.checked_sub(started.elapsed()) {
        let next = Timeline(newest.0.checked_add(1)?);
        let fetch = fetch_script(restore_command, &timeline_history::file_name(next));
        // As in PostgreSQL, a higher status means that the command could not run, or was killed.
        let script = format!(
            "{fetch}; s=$?; [ $s = 0 ] && [ -f {FETCHED_FILE} ] && echo found; \
             rm -f {FETCHED_FILE}; [ $s -le 125 ]\n"
        );
        let sh = Command::new(Path::new("/bin/sh"), user, remaining).current_dir(pgdata);
        match sh.stdin(script).run_ok().await {
            Ok(output) if output.stdout.is_empty() => return Some(newest),
            Ok(_) => newest = next,
            Err(_) => break,
        }
    }
    (newest > known).then_some(newest)
}
