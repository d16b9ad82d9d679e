//! Looks for timeline history files in a WAL archive, with another server's `restore_command`.

use std::path::Path;
use std::time::{Duration, Instant};

use quorate_types::{Timeline, shell};

use super::timeline_history;
use crate::process::os_user::{Command, OsUser};

const CLEANUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The value of `%p`. It differs from `RECOVERYHISTORY`, which a running standby may be using.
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

/// The result of a search of a WAL archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ArchivedTimelines {
    /// The newest timeline known to exist; `None` if the command seems not to work.
    pub newest: Option<Timeline>,
    /// Whether the search ended at a missing file, rather than at an error or its timeout.
    pub is_complete: bool,
}

/// The WAL archive of the server in `pgdata`.
pub struct Archive<'a> {
    pub restore_command: &'a str,
    pub user: &'a OsUser,
    pub pgdata: &'a Path,
}

impl Archive<'_> {
    /// Looks for consecutive timelines after `known`, as PostgreSQL does before a promotion. The server
    /// is on timeline `own`. The search continues from the result of an `earlier` one.
    pub async fn search(
        &self,
        own: Timeline,
        known: Timeline,
        earlier: Option<Timeline>,
        timeout: Duration,
    ) -> ArchivedTimelines {
        let (deadline, first) = (Instant::now() + timeout, earlier.unwrap_or(known).max(known));
        let mut newest = first;
        let is_complete = loop {
            let Some(next) = newest.0.checked_add(1).map(Timeline) else { break true };
            match self.has_history(next, deadline).await {
                Some(true) => newest = next,
                answer => break answer.is_some(),
            }
        };
        if !is_complete || newest > first {
            return ArchivedTimelines { newest: (newest > known).then_some(newest), is_complete };
        }
        if first > known {
            // The operator may have removed that timeline since.
            let is_kept = self.has_history(first, deadline).await != Some(false);
            return ArchivedTimelines { newest: is_kept.then_some(first), is_complete: is_kept };
        }
        // A broken command finds nothing either. Timeline 1 has no history file to test it with.
        let works = own.0 == 1 || self.has_history(own, deadline).await == Some(true);
        ArchivedTimelines { newest: works.then_some(known), is_complete }
    }

    /// Checks for the history file of `timeline`. Returns `None` if the command gives no answer.
    async fn has_history(&self, timeline: Timeline, deadline: Instant) -> Option<bool> {
        let remaining = deadline.checked_duration_since(Instant::now())?;
        let fetch = fetch_script(self.restore_command, &timeline_history::file_name(timeline));
        // As in PostgreSQL, a higher status means that the command could not run, or was killed.
        let script = format!(
            "{fetch}; s=$?; [ $s = 0 ] && [ -f {FETCHED_FILE} ] && echo found; \
             rm -f {FETCHED_FILE}; [ $s -le 125 ]\n"
        );
        let output = self.shell(script, remaining).run_ok().await.ok();
        if output.is_none() {
            // A script that timed out has not removed it.
            _ = self.shell(format!("rm -f {FETCHED_FILE}\n"), CLEANUP_TIMEOUT).run().await;
        }
        output.map(|output| !output.stdout.is_empty())
    }

    fn shell(&self, script: String, timeout: Duration) -> Command {
        Command::new(Path::new("/bin/sh"), self.user, timeout)
            .current_dir(self.pgdata)
            .stdin(script)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches with a server on timeline `own`, and an archive that has timelines 2 to 4.
    async fn search(command: &str, own: u32, earlier: Option<u32>) -> (Option<u32>, bool) {
        let (dir, user) = (tempfile::tempdir().unwrap(), OsUser::current().unwrap());
        std::fs::create_dir(dir.path().join("pg_wal")).unwrap();
        for name in (2..=4).map(Timeline).map(timeline_history::file_name) {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        let archive = Archive { restore_command: command, user: &user, pgdata: dir.path() };
        let (own, timeout) = (Timeline(own), Duration::from_secs(3));
        let found = archive.search(own, own, earlier.map(Timeline), timeout).await;
        assert!(!dir.path().join(FETCHED_FILE).exists());
        (found.newest.map(|timeline| timeline.0), found.is_complete)
    }

    #[tokio::test]
    async fn a_broken_command_differs_from_an_archive_without_later_timelines() {
        assert_eq!(search("cp %f %p", 1, None).await, (Some(4), true));
        assert_eq!(search("cp %f %p", 4, None).await, (Some(4), true));
        assert_eq!(search("exit 1", 4, None).await, (None, true));
        assert_eq!(search("exit 1", 1, None).await, (Some(1), true));
        assert_eq!(search("exit 127", 1, None).await, (None, false));
    }

    #[tokio::test]
    async fn a_search_that_times_out_is_incomplete_and_can_continue() {
        let slow = "cp %f %p && { [ %f != 00000003.history ] || sleep 60; }";
        assert_eq!(search(slow, 1, None).await, (Some(2), false));
        assert_eq!(search(slow, 1, Some(3)).await, (Some(4), true));
        assert_eq!(search(slow, 1, Some(4)).await, (Some(4), true));
        assert_eq!(search(slow, 1, Some(5)).await, (None, false), "it was removed");
    }
}
