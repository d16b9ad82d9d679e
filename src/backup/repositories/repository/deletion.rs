//! Deletion of objects, and repositories that do not allow it.
//!
//! A repository that refuses deletions still holds every backup, so the refusal is a warning and
//! not a failure.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_types::lock::MutexExt;
use tokio::time::{Instant, timeout};

use super::{RESPONSE_TIMEOUT, Repository, TOTAL_TIMEOUT};
use crate::repositories::store::StoreClient;
use crate::repositories::store_error::{StoreError, StoreRefusal};
use crate::{Error, Repositories};

/// Number of objects deleted per batch. Each batch has its own timeout.
const BATCH_SIZE: usize = 200;
/// How often credentials are read again while deletions are refused.
const RELOAD_INTERVAL: Duration = Duration::from_secs(600);

/// The outcome of the last deletion.
#[derive(Debug, Default)]
pub(super) struct DeletionState {
    /// The object store's error code, if it refused the last deletion.
    refused: Option<String>,
    reloaded: Option<Instant>,
}

impl Repository {
    /// False if the repository is append-only, or refused the last deletion.
    pub fn can_delete(&self) -> bool {
        !self.config.append_only && self.deletion.lock_unpoisoned().refused.is_none()
    }

    /// Deletes objects. It is not an error if one is missing, or if the repository keeps them: see
    /// [`Repository::can_delete`].
    pub async fn remove(&self, names: &[String]) -> Result<(), StoreError> {
        if self.config.append_only || names.is_empty() {
            return Ok(());
        }
        let was_refused = {
            let mut state = self.deletion.lock_unpoisoned();
            if state.reloaded.is_some_and(|at| at.elapsed() > RELOAD_INTERVAL) {
                state.reloaded = Some(Instant::now());
                *self.store.lock_unpoisoned() = None;
            }
            state.refused.is_some()
        };
        // One request is enough to find out that deletions are still refused.
        let (first, rest) = names.split_at(usize::from(was_refused));
        let batches: Vec<&[String]> = first.chunks(1).chain(rest.chunks(BATCH_SIZE)).collect();
        for batch in batches {
            let delete = |store: Arc<StoreClient>| async move { store.delete(batch).await };
            let result = self.request(RESPONSE_TIMEOUT * 6, !was_refused, delete).await;
            let mut state = self.deletion.lock_unpoisoned();
            match result {
                Ok(deleted) => {
                    if deleted > 0 {
                        (state.refused, state.reloaded) = (None, None);
                    }
                    self.record_outcome(None);
                }
                Err(StoreError { refusal: Some(StoreRefusal::Denied(code)), .. }) => {
                    state.refused = Some(code);
                    state.reloaded.get_or_insert_with(Instant::now);
                    return Ok(());
                }
                Err(store_error) => {
                    self.record_outcome(Some(&store_error));
                    return Err(store_error);
                }
            }
        }
        Ok(())
    }

    async fn sweep(&self, prefix: &str) -> usize {
        if self.config.append_only || self.is_backing_off() {
            return 0;
        }
        let swept = async { self.store().await.ok()?.sweep(prefix).await.ok() };
        timeout(TOTAL_TIMEOUT, swept).await.ok().flatten().unwrap_or(0)
    }
}

impl Repositories {
    /// Deletes the objects `first`, and then the objects `rest`, except in repositories that did
    /// not allow deleting `first`. A backup whose manifest cannot be deleted yet thus keeps its
    /// data.
    ///
    /// # Errors
    /// As with [`Repositories::remove`].
    pub async fn remove_in_order(&self, first: &[String], rest: &[String]) -> Result<(), Error> {
        if !first.is_empty() {
            self.remove(first).await?;
        }
        if rest.is_empty() {
            return Ok(());
        }
        self.remove_where(rest, |repository| first.is_empty() || repository.can_delete()).await
    }

    /// Addresses of the repositories that keep what [`Repositories::remove`] was asked to delete:
    /// they are append-only, or they refused the last deletion. Neither is an error of `remove`, so
    /// call this after it.
    pub fn undeletable(&self) -> Vec<String> {
        let keeping = self.repositories.iter().filter(|repository| !repository.can_delete());
        keeping.map(|repository| repository.address().to_owned()).collect()
    }

    /// One warning for each repository that refuses deletions and is not configured as append-only.
    pub fn warnings(&self) -> Vec<String> {
        let warning = |repository: &Repository| {
            let code = repository.deletion.lock_unpoisoned().refused.clone()?;
            Some(format!(
                "{}: deleting objects is not permitted ({code}). Backups continue, but retention \
                 cannot expire anything there: allow deletion, or set `append_only = true`",
                repository.address()
            ))
        };
        self.repositories.iter().filter_map(warning).collect()
    }

    /// Removes temporary files of killed writes, and empty folders, from directory repositories
    /// once they are a day old. Returns their number. Entries that cannot be removed stay until the
    /// next call.
    pub async fn sweep(&self) -> usize {
        join_all(self.repositories.iter().map(|repository| repository.sweep(&self.base)))
            .await
            .into_iter()
            .sum()
    }
}
