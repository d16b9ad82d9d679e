//! Crash accounting: why and how often PostgreSQL exited unexpectedly, and whether its data is the
//! cause.

use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::alarm::{NoticeCode, bounded};
use quorate_domain::reconcile::Process;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::BootTime;
use quorate_types::space::Level;
use tracing::{debug, error, warn};

use super::{QUICK, STARTUP_DEATHS_MAX, STARTUP_TROUBLE, Worker};
use crate::driver::Database;

/// Uptime after which the crash count is reset.
const STEADY: Duration = Duration::from_secs(30);
/// Key of the crash entry in the member's problems.
const CONCERN: &str = "end";

/// Unexpected exits of the member's PostgreSQL.
#[derive(Debug, Default)]
pub(super) struct Ends {
    /// Exit status of the last crash, until it is diagnosed.
    pub(super) how: Option<String>,
    /// Number of consecutive crashes, each soon after a start.
    pub(super) in_a_row: u32,
    /// Number of consecutive crashes with a full disk.
    pub(super) starved: u32,
    /// Time since which the server has been running normally.
    steady_since: Option<BootTime>,
}

impl Ends {
    /// Records a crash. A primary's crash causes a failover, and failovers are limited elsewhere.
    pub(super) fn note(&mut self, how: String, of_primary: bool) {
        self.in_a_row = if of_primary { 1 } else { self.in_a_row.saturating_add(1) };
        (self.how, self.steady_since) = (Some(how), None);
    }

    /// Checks whether this crash goes into the event history: the 1st, 10th, 100th and so on. The
    /// history is short, and the events that led to the crash matter more.
    fn is_told(&self) -> bool {
        self.in_a_row.checked_ilog10().is_some_and(|digits| 10u32.pow(digits) == self.in_a_row)
    }

    fn text(&self, how: &str, words: Option<&str>) -> String {
        let why = match words {
            Some(words) => format!("{how}: {words}"),
            None => how.to_owned(),
        };
        match self.in_a_row {
            0 | 1 => why,
            times => format!("{times} times in a row, the last time: {why}"),
        }
    }
}

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Diagnoses an unexpected exit once the process tree is gone. Data is discarded only if it is
    /// proven to be the cause, and never for lack of space, because a new copy would need even
    /// more.
    pub(super) async fn judge_end(&mut self) {
        let Some(how) = self.ends.how.take() else {
            self.ends.starved = 0;
            return;
        };
        let database = self.shared.database.clone();
        let words = self.bounded("reading PostgreSQL's log", QUICK, database.last_words()).await;
        let words = words.unwrap_or_else(|error| {
            debug!(%error, "what PostgreSQL gave up with is not known");
            None
        });
        let text = self.ends.text(&how, words.as_deref());
        if self.ends.is_told() {
            self.shared.notice(NoticeCode::Ended, text.clone());
        }
        self.shared.problem(CONCERN, Some(bounded(&format!("PostgreSQL has ended: {text}"))));

        let said = self.bounded("reading PostgreSQL's log", QUICK, database.said_no_space()).await;
        let said = said.unwrap_or_else(|error| {
            warn!(member = %self.shared.member.name, %error, "why PostgreSQL ended is not known");
            false
        });
        let member = &self.shared.member.name;
        let now = self.shared.clock.now();
        let full = {
            let mut inner = self.shared.lock();
            inner.no_space_said = said;
            inner.disks.level() == Level::Critical
        };
        if said || full {
            self.ends.starved = self.ends.starved.saturating_add(1);
            self.shared.lock().symptoms.dying_since = now;
            warn!(%member, "PostgreSQL has ended for want of room: it is tried again");
            self.shared.survey.notify_one();
            return;
        }
        self.ends.starved = 0;
        // A brief host problem is no reason to discard data.
        let gives_up = {
            let symptoms = &self.shared.lock().symptoms;
            let long = now.since(symptoms.dying_since) >= STARTUP_TROUBLE;
            long && symptoms.startup_deaths >= STARTUP_DEATHS_MAX
        };
        if !gives_up {
            return;
        }
        let work = database.data_to_blame();
        if self.bounded("reading PostgreSQL's log", QUICK, work).await.unwrap_or(false) {
            error!(%member, "PostgreSQL cannot start from this data");
            self.shared.lock().symptoms.unstartable = true;
        } else {
            warn!(%member, "PostgreSQL does not start, and its data is not proven to be why: it stays");
        }
    }

    /// Resets the crash count when the server runs normally: immediately after one crash, after a
    /// delay following several.
    pub(super) fn notice_steady(&mut self) {
        if self.ends.in_a_row == 0 {
            return;
        }
        let runs = {
            let inner = self.shared.lock();
            let up = match &inner.process {
                Process::Sealed { position, .. } => position.is_some(),
                Process::Following { .. } | Process::Primary { .. } => true,
                Process::Down | Process::Ending => false,
            };
            up && inner.life.was_ready
        };
        let now = self.shared.clock.now();
        if !runs {
            self.ends.steady_since = None;
            return;
        }
        let since = *self.ends.steady_since.get_or_insert(now);
        if self.ends.in_a_row == 1 || now.since(since) >= STEADY {
            self.ends.in_a_row = 0;
            self.shared.problem(CONCERN, None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_ends_are_counted_and_not_repeated() {
        let mut ends = Ends::default();
        let mut told = Vec::new();
        for _ in 0..250 {
            ends.note("exit code 1".to_owned(), false);
            if ends.is_told() {
                told.push(ends.text("exit code 1", Some("no directory")));
            }
        }
        assert_eq!(told.len(), 3, "{told:?}");
        assert_eq!(told[0], "exit code 1: no directory");
        assert!(told[2].starts_with("100 times in a row"), "{told:?}");
        // Every crash of a primary is a failover and is reported.
        for _ in 0..3 {
            ends.note("exit code 2".to_owned(), true);
            assert!(ends.is_told());
        }
    }
}
