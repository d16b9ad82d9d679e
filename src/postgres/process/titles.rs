//! Identifies the postmaster's children by their process titles. Reading a title can block.

use std::io;

use quorate_host::fs;

use super::proc_stats;
use crate::wal::Segment;

/// Returns the title of a process, which is empty once it has exited.
pub(super) fn read(pid: i32) -> String {
    let title = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&title).into_owned()
}

/// Returns `None` if the process has not set its title yet, or is exiting. A backend's title has
/// its user in this place.
pub(super) fn process_type(title: &str) -> Option<&str> {
    // `cluster_name` comes first.
    let activity = title.strip_prefix("postgres: ")?.rsplit(": ").next()?;
    activity.split([' ', '\0']).next()
}

/// Returns the PIDs of the postmaster's children of one type, oldest first.
pub(super) fn children(postmaster: i32, kind: &str) -> io::Result<impl Iterator<Item = i32>> {
    let all = proc_stats::children(postmaster)?.into_iter();
    Ok(all.filter(move |child| process_type(&read(*child)) == Some(kind)))
}

/// Returns the PID of the checkpointer, in PostgreSQL's PID namespace.
pub fn checkpointer(postmaster: i32) -> Option<i32> {
    let pid = children(postmaster, "checkpointer").ok()?.next()?;
    Some(proc_stats::sample_process(pid).ok()??.inner_pid)
}

/// Checks whether a process waits for a heavyweight lock. That needs `update_process_title`.
pub fn awaits_lock(pid: i32) -> bool {
    is_waiting(&read(pid))
}

fn is_waiting(title: &str) -> bool {
    title.trim_end_matches([' ', '\0']).ends_with(" waiting")
}

/// What the WAL receiver of a standby does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReceiverActivity {
    Absent,
    /// It has flushed no WAL since it connected, or is still connecting.
    Idle,
    Streaming,
}

/// Returns the WAL receiver's activity if the server is in recovery, and a session of `user` waits
/// for a lock.
pub fn locked_standby(postmaster: i32, user: &str) -> io::Result<Option<ReceiverActivity>> {
    let titles: Vec<String> = proc_stats::children(postmaster)?.into_iter().map(read).collect();
    let of_type = |kind| titles.iter().filter(move |title| process_type(title) == Some(kind));
    // Without a free connection slot, a session runs in a walsender.
    let fallback = format!("walsender {user} ");
    let mut sessions = of_type(user).chain(of_type("walsender").filter(|t| t.contains(&fallback)));
    let is_locked = of_type("startup").next().is_some() && sessions.any(|title| is_waiting(title));
    Ok(is_locked.then(|| match of_type("walreceiver").next() {
        None => ReceiverActivity::Absent,
        Some(title) if title.contains("walreceiver streaming") => ReceiverActivity::Streaming,
        Some(_) => ReceiverActivity::Idle,
    }))
}

/// Returns the WAL segment that the startup process replays or waits for.
pub fn replayed_segment(postmaster: i32, segment_bytes: u64) -> Option<Segment> {
    let title = read(children(postmaster, "startup").ok()?.next()?);
    title.split([' ', '\0']).find_map(|word| Segment::parse(word, segment_bytes))
}
