//! Withholds the reads of a member that may sort text differently than the primary cluster.

use std::sync::Mutex;
use std::time::Duration;

use quorate_domain::spec::CollationVersions;
use quorate_postgres::sql::collations::standby_mismatch;
use quorate_postgres::sql::connection::{Error, LocalTarget};
use quorate_postgres::sql::session::SqlSession;
use quorate_types::lock::MutexExt as _;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::REQUEST_TIMEOUT;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum ratio of the interval to the duration of a check, which grows with the databases.
const IDLE_RATIO: u32 = 20;

#[derive(Clone)]
pub(super) enum CollationVerdict {
    Equal,
    Mismatch(String),
    /// No check has completed, and this is the latest error.
    Unknown(String),
}

/// The periodic comparison of one member.
pub(super) struct CollationCheck<'a> {
    verdict: &'a Mutex<Option<CollationVerdict>>,
    due: Option<Instant>,
    running: JoinSet<(Result<Option<String>, Error>, Duration)>,
}

impl<'a> CollationCheck<'a> {
    /// The `verdict` outlives the check, so that a failover of the primary cluster interrupts no reads.
    pub(super) fn new(verdict: &'a Mutex<Option<CollationVerdict>>) -> Self {
        Self { verdict, due: None, running: JoinSet::new() }
    }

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
        let delay =
            if result.is_ok() { CHECK_INTERVAL.max(IDLE_RATIO * duration) } else { duration };
        self.due = Some(Instant::now() + delay);
        let verdict = &mut *self.verdict.lock_unpoisoned();
        *verdict = Some(match (result, verdict.take()) {
            (Ok(found), _) => found.map_or(CollationVerdict::Equal, CollationVerdict::Mismatch),
            (Err(error), None | Some(CollationVerdict::Unknown(_))) => {
                CollationVerdict::Unknown(format!("could not check the collations: {error}"))
            }
            // A recovery conflict changes nothing.
            (Err(_), Some(known)) => known,
        });
    }

    pub(super) fn permits_reads(&self) -> bool {
        matches!(*self.verdict.lock_unpoisoned(), Some(CollationVerdict::Equal))
    }

    pub(super) fn is_mismatch(&self) -> bool {
        matches!(*self.verdict.lock_unpoisoned(), Some(CollationVerdict::Mismatch(_)))
    }

    pub(super) fn problem(&self) -> Option<String> {
        let problem = match self.verdict.lock_unpoisoned().clone()? {
            CollationVerdict::Equal => return None,
            CollationVerdict::Mismatch(text) | CollationVerdict::Unknown(text) => text,
        };
        Some(format!(
            "{problem}; this member gets no reads; see docs/reference/standby-clusters.md#collations"
        ))
    }
}
