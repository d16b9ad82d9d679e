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
    read(pid).trim_end_matches([' ', '\0']).ends_with(" waiting")
}

/// Checks whether a session of `user` waits for a lock on a standby that has no WAL receiver.
pub fn awaits_replayed_lock(postmaster: i32, user: &str) -> io::Result<bool> {
    // Without a free connection slot, a session runs in a walsender.
    let is_of_user = |pid: &i32| read(*pid).contains(&format!("walsender {user} "));
    let mut sessions =
        children(postmaster, user)?.chain(children(postmaster, "walsender")?.filter(is_of_user));
    Ok(children(postmaster, "startup")?.next().is_some()
        && children(postmaster, "walreceiver")?.next().is_none()
        && sessions.any(awaits_lock))
}

/// Returns the WAL segment that the startup process replays or waits for.
pub fn replayed_segment(postmaster: i32, segment_bytes: u64) -> Option<Segment> {
    let title = read(children(postmaster, "startup").ok()?.next()?);
    title.split([' ', '\0']).find_map(|word| Segment::parse(word, segment_bytes))
}
