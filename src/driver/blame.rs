//! Finds the cause of a failed start: the host, the settings or the data.
//!
//! The evidence is PostgreSQL's last fatal error. Settings validation decides what follows for the
//! settings.

use std::os::unix::fs::MetadataExt;

use quorate_postgres::words::{self, Words};
use tracing::warn;

use crate::error::Result;
use crate::settings_trial::ServerSettings;
use crate::{PgDatabase, blocking, lock, survey};

impl PgDatabase {
    /// Records the settings that the server is started with.
    pub(super) fn note_start(&self, settings: ServerSettings) {
        lock(&self.memory).trial.begin(settings);
    }

    /// Returns the last server's fatal error, if it logged one since it was started.
    pub(super) async fn said_last(&self) -> Result<Option<Words>> {
        let dir = self.settings.layout.log_dir.clone();
        let marks = {
            let memory = lock(&self.memory);
            if memory.trial.killed {
                return Ok(None);
            }
            memory.log_marks.clone()
        };
        let mark = words::mark(&self.settings.cluster, &self.settings.member);
        blocking(move || survey::said_last(&dir, &marks, &mark)).await
    }

    /// Counts a failed start against the settings it used, if PostgreSQL itself exited with an
    /// error that is not caused by the host.
    pub(super) async fn note_death(&self) -> Result<()> {
        let Some(words) = self.said_last().await?.filter(|w| !w.blame_the_machine()) else {
            return Ok(());
        };
        // ALTER SYSTEM overrides all of the cluster's settings.
        if self.judge_system(&words).await? {
            return Ok(());
        }
        lock(&self.memory).trial.count_death(words.text);
        Ok(())
    }

    /// Checks whether the data is proven to have caused the last failed start. Returns `false` if a
    /// clone made for that reason fails in the same way.
    pub(super) async fn data_to_blame(&self) -> Result<bool> {
        let Some(words) = self.said_last().await?.filter(Words::blame_the_data) else {
            return Ok(false);
        };
        self.load_kept().await?;
        let global = self.settings.layout.pgdata.join("global");
        let data = blocking(move || std::fs::metadata(global).map(|m| m.ino()).ok()).await?;
        let given_up = {
            let trial = &lock(&self.memory).trial;
            if data.is_none() || trial.may_be_to_blame() {
                return Ok(false);
            }
            trial.kept.as_ref().and_then(|kept| kept.given_up)
        };
        if given_up.is_some() {
            // Either the clone has not started yet, or this directory is the clone.
            return Ok(given_up == data);
        }
        warn!(why = %words.text, "PostgreSQL finds its data damaged");
        self.save_kept(|kept| kept.given_up = data).await?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_directory_without_logs_says_nothing() {
        let none = survey::said_last(std::path::Path::new("/nonexistent"), &Default::default(), "");
        assert_eq!(none, None);
    }
}
