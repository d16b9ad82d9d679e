//! Finds the cause of a failed PostgreSQL start: the host, the settings or the data.
//!
//! The evidence is PostgreSQL's last fatal error. If the settings are the cause, the settings
//! validator decides whether to fall back to earlier ones.

use std::os::unix::fs::MetadataExt;

use quorate_host::fs;
use quorate_postgres::process::exit_reason::{self, FatalError};
use quorate_types::lock::MutexExt;
use tracing::warn;

use crate::data_dir::disk_usage;
use crate::error::Result;
use crate::parameters::validation::ServerSettings;
use crate::{PgDatabase, blocking};

impl PgDatabase {
    /// Records the settings that PostgreSQL is started with, so that a failed start can be
    /// attributed to them.
    pub(crate) fn record_start(&self, settings: ServerSettings) {
        self.state.lock_unpoisoned().settings_validation.record_start(settings);
    }

    /// Returns the fatal error that PostgreSQL logged since it was last started, if any.
    pub(crate) async fn read_fatal_error(&self) -> Result<Option<FatalError>> {
        let dir = self.settings.layout.log_dir.clone();
        let marks = {
            let memory = self.state.lock_unpoisoned();
            if memory.settings_validation.killed {
                return Ok(None);
            }
            memory.log_marks.clone()
        };
        let mark = exit_reason::log_marker(&self.settings.cluster, &self.settings.member);
        let fatal = blocking(move || disk_usage::find_fatal_error(&dir, &marks, &mark)).await?;
        Ok(fatal.map(|fatal| self.explain_tablespace_block(fatal)))
    }

    /// Records a failed PostgreSQL start as possibly caused by its settings, if PostgreSQL itself
    /// exited with an error that is not caused by the host.
    pub(crate) async fn record_start_failure(&self) -> Result<()> {
        let Some(fatal) = self.read_fatal_error().await?.filter(|w| !w.is_host_fault()) else {
            return Ok(());
        };
        // ALTER SYSTEM overrides all of the cluster's settings.
        if self.blame_alter_system(&fatal).await? {
            return Ok(());
        }
        self.state.lock_unpoisoned().settings_validation.record_start_failure(fatal.text);
        Ok(())
    }

    /// Checks whether corrupt data is proven to have caused PostgreSQL's last failed start. Returns
    /// `false` if the data is already a fresh clone that replaced corrupt data, and fails in the
    /// same way.
    pub(crate) async fn is_data_corrupt(&self) -> Result<bool> {
        let Some(fatal) = self.read_fatal_error().await?.filter(FatalError::proves_data_damage)
        else {
            return Ok(false);
        };
        self.load_settings_record().await?;
        let global = self.settings.layout.pgdata.join("global");
        let data = blocking(move || fs::metadata(global).map(|m| m.ino()).ok()).await?;
        let discarded = {
            let validation = &self.state.lock_unpoisoned().settings_validation;
            if data.is_none() || validation.may_cause_start_failure() {
                return Ok(false);
            }
            validation.record.as_ref().and_then(|kept| kept.given_up)
        };
        if discarded.is_some() {
            // Either the clone has not started yet, or this directory is the clone.
            return Ok(discarded == data);
        }
        warn!(why = %fatal.text, "PostgreSQL reports data corruption");
        self.update_settings_record(|kept| kept.given_up = data).await?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_log_directory_has_no_fatal_error() {
        let none = disk_usage::find_fatal_error(
            std::path::Path::new("/nonexistent"),
            &Default::default(),
            "",
        );
        assert_eq!(none, None);
    }
}
