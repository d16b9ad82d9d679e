//! Withholds the reads of a member that may sort text differently than the primary cluster.

use std::time::Duration;

use quorate_domain::spec::CollationVersions;
use quorate_postgres::sql::collations::standby_mismatch;
use quorate_postgres::sql::connection::{Error, LocalTarget};
use quorate_postgres::sql::session::SqlSession;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::REQUEST_TIMEOUT;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum ratio of the interval to the duration of a check, which grows with the databases.
const IDLE_RATIO: u32 = 20;

/// The periodic comparison of one member.
#[derive(Default)]
pub(super) struct CollationCheck {
    has_passed: bool,
    problem: Option<String>,
    due: Option<Instant>,
    running: JoinSet<(Result<Option<String>, Error>, Duration)>,
}

impl CollationCheck {
    /// Starts a check if one is due. A long one continues in the background.
    pub(super) async fn refresh(&mut self, server: &LocalTarget, primary: CollationVersions) {
        if self.running.is_empty() && self.due <= Some(Instant::now()) {
            let mut session = SqlSession::new(server.clone(), REQUEST_TIMEOUT);
            self.running.spawn(async move {
                let started = Instant::now();
                (standby_mismatch(&mut session, &primary).await, started.elapsed())
            });
        }
        let finished = timeout(REQUEST_TIMEOUT, self.running.join_next()).await;
        let Ok(Some(Ok((result, duration)))) = finished else { return };
        match result {
            Ok(mismatch) => {
                self.due = Some(Instant::now() + CHECK_INTERVAL.max(IDLE_RATIO * duration));
                (self.has_passed, self.problem) = (mismatch.is_none(), mismatch);
            }
            // A recovery conflict changes no verdict.
            Err(error) => {
                self.due = Some(Instant::now() + duration);
                if !self.has_passed {
                    self.problem.get_or_insert(format!("could not check the collations: {error}"));
                }
            }
        }
    }

    pub(super) fn permits_reads(&self) -> bool {
        self.has_passed
    }

    pub(super) fn problem(&self) -> Option<String> {
        let problem = self.problem.as_ref()?;
        Some(format!(
            "{problem}; this member gets no reads; see docs/reference/standby-clusters.md#collations"
        ))
    }
}
