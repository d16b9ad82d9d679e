//! Waits for the logins that began before a reload, and so may have missed it.

use std::time::{Duration, Instant};

use quorate_agent::driver::Error;
use quorate_postgres::process::pending_logins::{LoginScope, PendingLogins};
use quorate_postgres::sql::session::SqlSession;
use tracing::warn;

use crate::error::{self, Result, timed_out};
use crate::{PgDatabase, blocking};

/// Time after which such a login is terminated. PostgreSQL would give it a minute by default.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl PgDatabase {
    /// Returns once each current connection in `scope` has exited or is visible in SQL.
    pub(crate) async fn await_logins(
        &self,
        session: &mut SqlSession,
        scope: LoginScope,
        timeout: Duration,
    ) -> Result<()> {
        let failed = |e: std::io::Error| {
            Error::Failed(format!("could not check for unfinished logins: {e}"))
        };
        let work = async {
            let postmaster = self.known_postmaster().await?;
            let list = move || PendingLogins::list(postmaster, scope);
            let mut pending = blocking(list).await?.map_err(failed)?;
            let (started, mut has_warned) = (Instant::now(), false);
            loop {
                let is_overdue = started.elapsed() >= LOGIN_TIMEOUT;
                let sessions = session.logged_in_pids().await.map_err(error::sql)?;
                let update = move || {
                    pending.update(&sessions)?;
                    if is_overdue {
                        pending.terminate()?;
                    }
                    Ok(pending)
                };
                pending = blocking(update).await?.map_err(failed)?;
                if pending.is_empty() {
                    return Ok(());
                }
                if is_overdue && !std::mem::replace(&mut has_warned, true) {
                    warn!(?pending, "terminated unfinished logins, which may have missed a reload");
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let outcome = tokio::time::timeout(timeout, work).await;
        outcome.unwrap_or_else(|_| Err(timed_out("waiting for unfinished logins", timeout)))
    }
}
