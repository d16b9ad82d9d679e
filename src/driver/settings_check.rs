//! What the running PostgreSQL says of the operator's part of its files, and whether it still lets
//! anybody in with it.
//!
//! Owns the way back: a part that it does not take is taken back at once.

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
    /// Asks PostgreSQL what it says of a part that it has read for the first time, and whether it
    /// still takes connections with it. One that it does not take is taken back at once, by the
    /// session that is still held.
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
        // The same once more, by which it is known when: the next look waits for that.
        let asked_us = session.reload_at().await.map_err(error::sql)?;
        lock(&self.memory).life.reloaded_us = asked_us;
        Ok(())
    }

    /// Takes a part back that the running server does not take. That needs no session, and goes on
    /// where nobody waits for it any more: with a part that refuses every new session it could not
    /// be begun anew.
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

    /// Takes a part back with which no session can be had at all, so that nothing else could be
    /// asked of the server: the session that looked at it first was lost before it was done.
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

    /// Why no new session can be had while an old one works: a library that every session loads
    /// first is not there, say.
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

    /// Notes what PostgreSQL says of the files that are there, before others are written: that is
    /// no fault of theirs.
    pub(super) async fn note_remarks(&self, session: &mut Session) -> Result<()> {
        let found = self.remarks(session).await?;
        lock(&self.memory).trial.note_before(&found);
        Ok(())
    }

    /// What PostgreSQL says of the files that are there, without what only warns: a rule that
    /// cannot match, such as one for TLS where that is off, is taken all the same.
    async fn remarks(&self, session: &mut Session) -> Result<Vec<FileError>> {
        let found = settings_view::file_errors(session, self.binaries.major()).await;
        let mut found = found.map_err(error::sql)?;
        found.retain(|f| !conf::is_owned(&f.setting) && !f.is_warning());
        Ok(found)
    }
}
