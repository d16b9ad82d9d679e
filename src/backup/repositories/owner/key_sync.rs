//! Reads and maintains the objects under `key/`, in each repository separately.

use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

use super::OwnershipClaim;
use super::admission::location;
use crate::encryption::keys::FOLDER;
use crate::encryption::keys::wrapping::record_name;
use crate::member::state::RepositoryIdentities;
use crate::repositories::repository::Repository;
use crate::repositories::store_error::{FailureKind, StoreError};
use crate::{Error, Keys, Repositories};

/// Interval at which a writer verifies the wrapped keys in the repositories. Nothing else would
/// notice their damage: members have the keys in memory.
const VERIFY_INTERVAL: Duration = Duration::from_secs(24 * 3600);

impl OwnershipClaim {
    /// Adds the keys of a repository that the secrets unwrap. Returns the names under `key/`.
    pub(super) async fn load_keys(
        &self,
        repository: &Repository,
    ) -> Result<Vec<String>, StoreError> {
        let Some(keys) = &self.keys else { return Ok(Vec::new()) };
        let prefix = self.full_name("");
        let listed = repository.list(&self.full_name(FOLDER), "").await?.into_iter();
        let listed =
            listed.filter_map(|object| object.name.strip_prefix(&prefix).map(str::to_owned));
        let listed: Vec<_> = listed.collect();
        for name in &listed {
            if keys.can_learn_from(name) {
                let wrapping = repository.get(&self.full_name(name), None).await?;
                // Another repository, or the printed key, may stand in for a damaged wrapping.
                let Some(key) = wrapping.and_then(|content| keys.unwrap(name, &content)) else {
                    continue;
                };
                let record = match record_name(&key) {
                    Some(name) => repository.get(&self.full_name(&name), None).await?,
                    None => None,
                };
                keys.add(&key, record.as_deref());
            }
        }
        keys.record_listed(&listed);
        Ok(listed)
    }

    /// Reads the metadata records of all encryption keys from the repositories. Keys imported from
    /// their printed form come without records, and one repository may have a damaged copy.
    async fn load_records(&self, repository: &Repository, keys: &Keys) -> Result<(), StoreError> {
        for key in keys.cipher().keys() {
            if let Some(name) = record_name(&key) {
                keys.add(&key, repository.get(&self.full_name(&name), None).await?.as_deref());
            }
        }
        Ok(())
    }

    /// Writes the wrapped encryption keys and their metadata records that are missing or damaged in
    /// a repository, and then removes the copies wrapped with obsolete secrets.
    pub(super) async fn store_keys(
        &self,
        repository: &Repository,
        listed: &[String],
    ) -> Result<(), StoreError> {
        let Some(keys) = self.keys.as_ref().filter(|keys| keys.is_writer()) else { return Ok(()) };
        keys.require_newest()
            .map_err(|error| StoreError::new(FailureKind::Permanent, error.to_string()))?;
        let entry = |name: &str| (location(repository), name.to_owned());
        for name in keys.required_objects() {
            let is_listed = listed.contains(&name);
            let verified = self.admissions().verified.get(&entry(&name)).copied();
            if is_listed && verified.is_some_and(|at| at.elapsed() < VERIFY_INTERVAL) {
                continue;
            }
            let (full_name, Some(content)) = (self.full_name(&name), keys.content(&name)) else {
                continue;
            };
            let stored = if is_listed { repository.get(&full_name, None).await? } else { None };
            match stored.map(|stored| keys.is_intact(&name, &stored)) {
                Some(Some(false)) => {
                    warn!(
                        repository = repository.address(),
                        name, "replacing a damaged key object"
                    );
                    repository.replace(&full_name, &content).await?;
                }
                Some(_) => {}
                None => match repository.create(&full_name, &content).await {
                    // Another member wrote the same record, with another nonce.
                    Err(store_error) if store_error.kind == FailureKind::Exists => {}
                    written => written?,
                },
            }
            keys.record_listed(std::slice::from_ref(&name));
            self.admissions().verified.insert(entry(&name), Instant::now());
        }
        let is_due = |name: &&String| {
            keys.is_obsolete(name) && self.admissions().removed.insert(entry(name))
        };
        let obsolete: Vec<_> =
            listed.iter().filter(is_due).map(|name| self.full_name(name)).collect();
        // Wrappings that remain only open old keys, so a repository that forbids deletion stays
        // usable.
        if !obsolete.is_empty()
            && let Err(store_error) = repository.remove(&obsolete).await
        {
            warn!(
                repository = repository.address(),
                reason = store_error.message,
                "could not remove the key wrappings of a former secret"
            );
        }
        Ok(())
    }
}

impl Repositories {
    /// Adds to `keys` the encryption keys that its secrets unwrap in the reachable repositories. If
    /// none is found, all repositories must respond.
    pub(crate) async fn load_keys(&self, keys: &Keys) -> Result<(), Error> {
        let claim =
            &OwnershipClaim::new(None, &self.base, Some(keys.clone()), RepositoryIdentities::new());
        let load = |at: usize| async move {
            let repository = &self.repositories[at];
            self.rejected(repository).map_or(Ok(()), Err)?;
            claim.load_keys(repository).await?;
            claim.load_records(repository, keys).await
        };
        let responses = self.fan_out(1, (0..self.repositories.len()).map(load).collect()).await;
        let is_enough = !keys.is_empty() && responses.iter().any(Result::is_ok);
        let mut responses = self.repositories.iter().zip(responses);
        let failure = responses.find_map(|(repository, response)| {
            Some(Self::repository_error(repository, &response.err()?))
        });
        failure.filter(|_| !is_enough).map_or(Ok(()), Err)
    }

    /// Brings the keys under the prefix of a former system identifier up to date, so that the
    /// current secret opens its backups and a retired one does not. See [`Self::for_system`].
    pub(crate) async fn share_keys(&self) -> Result<(), Error> {
        let claim = &OwnershipClaim::new(
            None,
            &self.base,
            self.keys().cloned(),
            RepositoryIdentities::new(),
        );
        let share = |at: usize| async move {
            let repository = &self.repositories[at];
            self.admit(at).await?;
            let listed = claim.load_keys(repository).await?;
            claim.store_keys(repository, &listed).await
        };
        let requests = (0..self.repositories.len()).map(share).collect();
        let responses = self.fan_out(self.write_quorum, requests).await;
        let is_enough =
            responses.iter().filter(|response| response.is_ok()).count() >= self.write_quorum;
        let failure = self.repositories.iter().zip(responses).find_map(|(repository, response)| {
            Some(Self::repository_error(repository, &response.err()?))
        });
        failure.filter(|_| !is_enough).map_or(Ok(()), Err)
    }

    /// Searches the repositories for unknown keys that encrypted objects refer to, since another
    /// process may have rotated the key. Returns whether more than `before` keys are now known.
    pub(crate) async fn learn_keys(&self, before: usize) -> bool {
        let Some(keys) = self.keys() else { return false };
        let wanted = keys.cipher().wanted_keys();
        if !wanted.is_empty() && Box::pin(self.load_keys(keys)).await.is_ok() {
            keys.record_needed(&wanted);
        }
        keys.count() > before
    }
}
