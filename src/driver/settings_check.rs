//! Checks the operator's settings on the running PostgreSQL after a reload, including that new
//! sessions still work.
//!
//! Rejected settings are rolled back at once.

use quorate_agent::driver::Error;
use quorate_postgres::conf;
use quorate_postgres::connect::{self, Connection};
use quorate_postgres::settings_view::{self, FileError};
use quorate_postgres::sql::Session;
use tracing::warn;

use crate::conf::Files;
use crate::error::{self, Result};
use crate::settings_trial::{ServerSettings, Verdict};
use crate::{PgDatabase, STATEMENT, lock};

impl PgDatabase {
    /// Checks newly loaded settings for file errors, and that the server still accepts connections.
    /// Rejected settings are rolled back at once, using the session that is still open.
    pub(super) async fn check_running(
        &self,
        session: &mut Session,
        running: &ServerSettings,
    ) -> Result<()> {
        if lock(&self.memory).trial.is_checked(running) {
            return Ok(());
        }
        let found = self.remarks(session).await?;
        let locked_out = self.locked_out(running).await?;
        let verdict = lock(&self.memory).trial.check(running, found, locked_out);
        let Some(verdict) = verdict else { return Ok(()) };
        self.go_back(running, verdict).await?;
        // Reload again to get a timestamp, which the next check waits for.
        let asked_us = session.reload_at().await.map_err(error::sql)?;
        lock(&self.memory).life.reloaded_us = asked_us;
        Ok(())
    }

    /// Rolls back settings that the running server rejects. This needs no session and completes
    /// even if the caller is canceled, because it could not be retried while the settings block
    /// every new session.
    async fn go_back(&self, running: &ServerSettings, verdict: Verdict) -> Result<()> {
        let guard = self.running()?;
        warn!(why = %verdict.why, "PostgreSQL refuses settings: the last good ones stay");
        let files = {
            let memory = &mut *lock(&self.memory);
            let back = memory.trial.refuse(running, verdict);
            match (memory.life.installed.clone(), back) {
                (Some(files), Some(back)) => {
                    files.with_server_settings(back, self.binaries.major())
                }
                _ => return Ok(()),
            }
        };
        let (write, memory) = (self.write_files(&files), self.memory.clone());
        let work = async move {
            write.await?;
            guard.signal(libc::SIGHUP).await.map_err(error::guard)?;
            let mut memory = lock(&memory);
            memory.life.reload_due &= memory.life.installed.as_ref() != Some(&files);
            Ok(())
        };
        let done = tokio::spawn(work).await;
        done.map_err(|e| Error::Machine(format!("settings were not taken back: {e}")))?
    }

    /// Rolls back settings that block all sessions. This is needed if the session that first
    /// checked them was lost before it finished.
    pub(super) async fn unlock(&self) -> Result<()> {
        let running = {
            let memory = lock(&self.memory);
            let running = memory.life.installed.as_ref().map(Files::server_settings);
            running.filter(|running| memory.trial.may_lock_out(running))
        };
        let Some(running) = running else { return Ok(()) };
        match self.locked_out(&running).await? {
            Some(verdict) => self.go_back(&running, verdict).await,
            None => Ok(()),
        }
    }

    /// Returns why new sessions fail although an existing one works, for example a missing session
    /// preload library.
    async fn locked_out(&self, running: &ServerSettings) -> Result<Option<Verdict>> {
        match Connection::open_as_client(&self.target(), STATEMENT).await {
            Err(connect::Error::Server { message, .. }) => {
                let setting = match running.named(&message) {
                    none if none.is_empty() => running
                        .parameters
                        .keys()
                        .find(|k| k.to_ascii_lowercase().ends_with("_preload_libraries"))
                        .cloned()
                        .unwrap_or_default(),
                    setting => setting,
                };
                let why = format!("with it PostgreSQL refuses every new session: {message}");
                Ok(Some(Verdict { setting, why }))
            }
            Ok(_) | Err(connect::Error::TooManyConnections(_)) => Ok(None),
            Err(e) => Err(error::sql(e)),
        }
    }

    /// Records the errors in the current files before new ones are written, so that the new
    /// settings are not blamed for them.
    pub(super) async fn note_remarks(&self, session: &mut Session) -> Result<()> {
        let found = self.remarks(session).await?;
        lock(&self.memory).trial.note_before(&found);
        Ok(())
    }

    /// Returns PostgreSQL's errors for the current files, without warnings. A rule that cannot
    /// match, such as a TLS rule while TLS is off, is still accepted.
    async fn remarks(&self, session: &mut Session) -> Result<Vec<FileError>> {
        let found = settings_view::file_errors(session, self.binaries.major()).await;
        let mut found = found.map_err(error::sql)?;
        found.retain(|f| !conf::is_owned(&f.setting) && !f.is_warning());
        Ok(found)
    }
}
