//! What is to blame where a server died before it answered: the machine, settings, or its data.
//!
//! Owns the questions, which PostgreSQL's last words answer. What follows for settings is
//! `settings_trial`.

use std::os::unix::fs::MetadataExt;

use quorate_postgres::words::{self, Words};
use tracing::warn;

use crate::error::Result;
use crate::settings_trial::ServerSettings;
use crate::{PgDatabase, blocking, lock, survey};

impl PgDatabase {
    /// Notes what the tree is started with.
    pub(super) fn note_start(&self, settings: ServerSettings) {
        lock(&self.memory).trial.begin(settings);
    }

    /// What the last server gave up with, where it said so since it was started.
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

    /// The tree before this start died before it answered: counts that against what it was started
    /// with, where PostgreSQL itself gave up, and not for want of something on the machine.
    pub(super) async fn note_death(&self) -> Result<()> {
        let Some(words) = self.said_last().await?.filter(|w| !w.blame_the_machine()) else {
            return Ok(());
        };
        // What ALTER SYSTEM has set has precedence over every part of the operator's.
        if self.judge_system(&words).await? {
            return Ok(());
        }
        lock(&self.memory).trial.count_death(words.text);
        Ok(())
    }

    /// Whether it is proven that the data is why the last server ended before it answered. Where a
    /// copy that was made for that reason ends the same way, it is not.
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
            // Its copy was not begun yet, or this is the copy.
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
