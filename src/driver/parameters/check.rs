//! Checks the operator's settings on the running PostgreSQL after a reload, including that new
//! sessions still work.
//!
//! Rejected settings are rolled back at once.

use quorate_agent::driver::Error;
use quorate_postgres::config::conf;
use quorate_postgres::config::pg_settings::{self, ConfigFileError};
use quorate_postgres::sql::connection::{self, Connection};
use quorate_postgres::sql::session::SqlSession;
use quorate_types::lock::MutexExt;
use tracing::warn;

use crate::error::{self, Result};
use crate::parameters::conf::ConfigFiles;
use crate::parameters::validation::{ServerSettings, SettingsRejection};
use crate::{PgDatabase, STATEMENT_TIMEOUT};

impl PgDatabase {
    /// Checks newly loaded settings for file errors, and that the server still accepts connections.
    /// Rejected settings are rolled back at once, using the session that is still open.
    pub(crate) async fn check_loaded_settings(
        &self,
        session: &mut SqlSession,
        running: &ServerSettings,
    ) -> Result<()> {
        if self.state.lock_unpoisoned().settings_validation.is_checked(running) {
            return Ok(());
        }
        let found = self.config_file_errors(session).await?;
        let locked_out = self.detect_lockout(running).await?;
        let rejection =
            self.state.lock_unpoisoned().settings_validation.check(running, found, locked_out);
        let Some(rejection) = rejection else { return Ok(()) };
        self.roll_back_settings(running, rejection).await?;
        // Reload again to get a timestamp, which the next check waits for.
        let requested_us = session.reload_with_timestamp().await.map_err(error::sql)?;
        self.state.lock_unpoisoned().process.reloaded_us = requested_us;
        Ok(())
    }

    /// Rolls back settings that the running server rejects. This needs no session and completes
    /// even if the caller is canceled, because it could not be retried while the settings block
    /// every new session.
    async fn roll_back_settings(
        &self,
        running: &ServerSettings,
        rejection: SettingsRejection,
    ) -> Result<()> {
        let guard = self.running()?;
        warn!(
            why = %rejection.reason,
            "PostgreSQL rejected the parameters; keeping the last valid ones"
        );
        let files = {
            let memory = &mut *self.state.lock_unpoisoned();
            let fallback = memory.settings_validation.reject(running, rejection);
            match (memory.process.installed.clone(), fallback) {
                (Some(files), Some(fallback)) => {
                    files.with_server_settings(fallback, self.binaries.major())
                }
                _ => return Ok(()),
            }
        };
        let (write, memory) = (self.write_config_files(&files), self.state.clone());
        let work = async move {
            write.await?;
            guard.signal(libc::SIGHUP).await.map_err(error::guard)?;
            let mut memory = memory.lock_unpoisoned();
            memory.process.reload_due &= memory.process.installed.as_ref() != Some(&files);
            Ok(())
        };
        let done = tokio::spawn(work).await;
        done.map_err(|e| Error::Host(format!("could not roll back the parameters: {e}")))?
    }

    /// Rolls back settings that block all sessions. This is needed if the session that first
    /// checked them was lost before it finished.
    pub(crate) async fn recover_from_lockout(&self) -> Result<()> {
        let running = {
            let memory = self.state.lock_unpoisoned();
            let running = memory.process.installed.as_ref().map(ConfigFiles::server_settings);
            running.filter(|running| memory.settings_validation.may_lock_out(running))
        };
        let Some(running) = running else { return Ok(()) };
        match self.detect_lockout(&running).await? {
            Some(rejection) => self.roll_back_settings(&running, rejection).await,
            None => Ok(()),
        }
    }

    /// Returns why new sessions fail although an existing one works, for example a missing session
    /// preload library.
    async fn detect_lockout(&self, running: &ServerSettings) -> Result<Option<SettingsRejection>> {
        match Connection::open_as_client(&self.target(), STATEMENT_TIMEOUT).await {
            Err(connection::Error::Server { message, .. }) => {
                let setting = match running.parameter_in(&message) {
                    none if none.is_empty() => running
                        .parameters
                        .keys()
                        .find(|k| k.to_ascii_lowercase().ends_with("_preload_libraries"))
                        .cloned()
                        .unwrap_or_default(),
                    setting => setting,
                };
                let reason =
                    format!("with this value, PostgreSQL rejects all new connections: {message}");
                Ok(Some(SettingsRejection { setting, reason }))
            }
            Ok(_) | Err(connection::Error::TooManyConnections(_)) => Ok(None),
            Err(e) => Err(error::sql(e)),
        }
    }

    /// Records the errors in the current configuration files before new ones are written, so that
    /// the new settings are not blamed for them.
    pub(crate) async fn record_existing_file_errors(&self, session: &mut SqlSession) -> Result<()> {
        let found = self.config_file_errors(session).await?;
        self.state.lock_unpoisoned().settings_validation.record_existing_errors(&found);
        Ok(())
    }

    /// Returns PostgreSQL's errors for the current configuration files, without warnings. An access
    /// rule that cannot match, such as a TLS rule while TLS is off, is still accepted.
    async fn config_file_errors(&self, session: &mut SqlSession) -> Result<Vec<ConfigFileError>> {
        let found = pg_settings::file_errors(session, self.binaries.major()).await;
        let mut found = found.map_err(error::sql)?;
        found.retain(|f| !conf::is_managed(&f.setting) && !f.is_warning());
        Ok(found)
    }
}
