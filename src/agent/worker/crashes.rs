//! Crash accounting: why and how often PostgreSQL exited unexpectedly, and whether its data is the
//! cause.

use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::state::alarm::{NoticeCode, bounded};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::BootTime;
use quorate_types::disk_space::SpaceLevel;
use tracing::{debug, error, warn};

use super::{SHORT_OP_TIMEOUT, STARTUP_FAILURE_GRACE, STARTUP_FAILURES_MAX, Worker};
use crate::driver::Database;

/// Uptime after which the crash count is reset.
const CRASH_RESET_DELAY: Duration = Duration::from_secs(30);
/// Key under which a PostgreSQL crash is listed among the member's reported problems.
const PROBLEM_KEY: &str = crate::problem_topic::EXIT;

/// Unexpected exits of the member's PostgreSQL.
#[derive(Debug, Default)]
pub(super) struct CrashHistory {
    /// Exit status of the last crash, until it is diagnosed.
    pub(super) exit_status: Option<String>,
    /// Number of consecutive crashes, each soon after a start.
    pub(super) consecutive: u32,
    /// Number of consecutive crashes with a full disk.
    pub(super) out_of_space: u32,
    /// Time since which the server has been running normally.
    stable_since: Option<BootTime>,
}

impl CrashHistory {
    /// Records a PostgreSQL crash. A primary's crash restarts the count of consecutive crashes,
    /// because it causes a failover and failovers are limited elsewhere.
    pub(super) fn record(&mut self, exit_status: String, of_primary: bool) {
        self.consecutive = if of_primary { 1 } else { self.consecutive.saturating_add(1) };
        (self.exit_status, self.stable_since) = (Some(exit_status), None);
    }

    /// Checks whether this crash goes into the event history: the 1st, 10th, 100th and so on. The
    /// history is short, and the events that led to the crash matter more.
    fn should_report(&self) -> bool {
        self.consecutive
            .checked_ilog10()
            .is_some_and(|digits| 10u32.pow(digits) == self.consecutive)
    }

    fn describe(&self, exit_status: &str, fatal_error: Option<&str>) -> String {
        let reason = match fatal_error {
            Some(fatal_error) => format!("{exit_status}: {fatal_error}"),
            None => exit_status.to_owned(),
        };
        match self.consecutive {
            0 | 1 => reason,
            times => format!("{times} times in a row, most recently: {reason}"),
        }
    }
}

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Diagnoses an unexpected exit once the process tree is gone. Data is discarded only if it is
    /// proven to be the cause, and never for lack of space, because a new copy would need even
    /// more.
    pub(super) async fn diagnose_exit(&mut self) {
        let Some(exit_status) = self.crashes.exit_status.take() else {
            self.crashes.out_of_space = 0;
            return;
        };
        let database = self.shared.database.clone();
        let fatal_error = self
            .with_timeout("reading the server log", SHORT_OP_TIMEOUT, database.last_fatal_error())
            .await;
        let fatal_error = fatal_error.unwrap_or_else(|error| {
            debug!(%error, "could not read the last fatal error from the server log");
            None
        });
        let text = self.crashes.describe(&exit_status, fatal_error.as_deref());
        if self.crashes.should_report() {
            self.shared.notice(NoticeCode::Ended, text.clone());
        }
        self.shared
            .set_problem(PROBLEM_KEY, Some(bounded(&format!("PostgreSQL has ended: {text}"))));

        let out_of_space_logged = self
            .with_timeout("reading the server log", SHORT_OP_TIMEOUT, database.logged_disk_full())
            .await;
        let out_of_space_logged = out_of_space_logged.unwrap_or_else(|error| {
            warn!(
                member = %self.shared.member.name, %error,
                "could not determine why PostgreSQL exited"
            );
            false
        });
        let member = &self.shared.member.name;
        let now = self.shared.clock.now();
        let full = {
            let mut inner = self.shared.lock();
            inner.exited_disk_full = out_of_space_logged;
            inner.disks.level() == SpaceLevel::Critical
        };
        if out_of_space_logged || full {
            self.crashes.out_of_space = self.crashes.out_of_space.saturating_add(1);
            self.shared.lock().findings.failing_since = now;
            warn!(%member, "PostgreSQL ran out of disk space and exited; retrying");
            self.shared.wake_disk_scanner.notify_one();
            return;
        }
        self.crashes.out_of_space = 0;
        // A brief host problem is no reason to discard data.
        let keeps_failing = {
            let symptoms = &self.shared.lock().findings;
            let long = now.since(symptoms.failing_since) >= STARTUP_FAILURE_GRACE;
            long && symptoms.start_failures >= STARTUP_FAILURES_MAX
        };
        if !keeps_failing {
            return;
        }
        let work = database.is_data_corrupt();
        if self
            .with_timeout("reading the server log", SHORT_OP_TIMEOUT, work)
            .await
            .unwrap_or(false)
        {
            error!(%member, "PostgreSQL cannot start because the data directory is damaged");
            self.shared.lock().findings.unstartable = true;
        } else {
            warn!(
                %member,
                "PostgreSQL fails to start; keeping the data directory because there is no \
                 evidence of corruption"
            );
        }
    }

    /// Resets the crash count when the server runs normally: immediately after one crash, after a
    /// delay following several.
    pub(super) fn reset_crashes_if_stable(&mut self) {
        if self.crashes.consecutive == 0 {
            return;
        }
        let runs = {
            let inner = self.shared.lock();
            let up = match &inner.process {
                ProcessState::Sealed { position, .. } => position.is_some(),
                ProcessState::Following { .. } | ProcessState::Primary { .. } => true,
                ProcessState::Down | ProcessState::Exiting => false,
            };
            up && inner.postmaster.was_ready
        };
        let now = self.shared.clock.now();
        if !runs {
            self.crashes.stable_since = None;
            return;
        }
        let since = *self.crashes.stable_since.get_or_insert(now);
        if self.crashes.consecutive == 1 || now.since(since) >= CRASH_RESET_DELAY {
            self.crashes.consecutive = 0;
            self.shared.set_problem(PROBLEM_KEY, None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_crashes_are_reported_sparsely() {
        let mut crashes = CrashHistory::default();
        let mut reported = Vec::new();
        for _ in 0..250 {
            crashes.record("exit code 1".to_owned(), false);
            if crashes.should_report() {
                reported.push(crashes.describe("exit code 1", Some("no directory")));
            }
        }
        assert_eq!(reported.len(), 3, "{reported:?}");
        assert_eq!(reported[0], "exit code 1: no directory");
        assert!(reported[2].starts_with("100 times in a row"), "{reported:?}");
        // Every crash of a primary is a failover and is reported.
        for _ in 0..3 {
            crashes.record("exit code 2".to_owned(), true);
            assert!(crashes.should_report());
        }
    }
}
