//! Raises an alarm when a commit's wait for synchronous standbys was interrupted.
//!
//! Such a commit is visible at once, and a failover can lose it. The proxy prevents that for its
//! own clients. For direct connections PostgreSQL has no setting against it and keeps no counter,
//! so the server log is the only evidence.

use std::time::{Duration, Instant};

use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_postgres::process::server_log::ServerLogReader;
use quorate_types::lock::MutexExt;
use tracing::debug;

use crate::{PgDatabase, blocking};

/// How long the alarm stays raised after a commit's wait for synchronous standbys was last
/// interrupted: long enough for alert rules to fire.
const ALARM_TTL: Duration = Duration::from_secs(5 * 60);

/// PostgreSQL's warnings for a cancel request and for `pg_terminate_backend`. A session with its own
/// `lc_messages` logs a translation, which is missed.
const WARNINGS: [&str; 2] = [
    "canceling wait for synchronous replication due to user request",
    "canceling the wait for synchronous replication and terminating connection",
];

/// Read position in the server log, and when the log last showed a commit whose wait for
/// synchronous standbys was interrupted.
#[derive(Debug, Default)]
pub(crate) struct CanceledCommitState {
    log: Option<ServerLogReader>,
    last_seen: Option<Instant>,
}

impl PgDatabase {
    /// Scans new server log lines for interrupted synchronous commit waits, and returns an alarm if
    /// one was recent. The first call only finds the end of the log.
    pub(crate) async fn canceled_commits(&self) -> Option<Alarm> {
        let log = self.state.lock_unpoisoned().process.canceled_commits.log.take();
        let mut log =
            log.unwrap_or_else(|| ServerLogReader::new(self.settings.layout.log_dir.clone(), 0, 0));
        let read = blocking(move || (log.read(), log)).await;

        let mut memory = self.state.lock_unpoisoned();
        let state = &mut memory.process.canceled_commits;
        if let Ok((lines, log)) = read {
            state.log = Some(log);
            match lines {
                Ok(lines) if lines.iter().any(|line| is_interrupted_wait(&line.text)) => {
                    state.last_seen = Some(Instant::now());
                }
                Ok(_) => {}
                Err(error) => debug!(%error, "could not read the server log"),
            }
        }
        let text = "a commit was canceled or terminated while it waited for synchronous standbys. \
             PostgreSQL makes such a commit visible at once, and a failover can lose it until a \
             standby has flushed it. Connect through the proxy, or make sure that retries write \
             again (ON CONFLICT DO UPDATE)";
        let is_recent = state.last_seen.is_some_and(|at| at.elapsed() < ALARM_TTL);
        is_recent.then(|| Alarm::with_subject(AlarmCode::WeakenedCommits, "canceled commits", text))
    }
}

fn is_interrupted_wait(line: &str) -> bool {
    line.contains("WARNING") && WARNINGS.iter().any(|warning| line.contains(warning))
}
