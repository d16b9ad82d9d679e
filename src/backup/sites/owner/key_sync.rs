//! Reads and maintains the objects under `key/`, in each repository separately.

use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

use super::Claim;
use super::admission::location;
use crate::keys::FOLDER;
use crate::keys::wrapping::record_name;
use crate::member_state::Identities;
use crate::sites::site::Site;
use crate::sites::trouble::{Cause, Trouble};
use crate::{Error, Keys, Sites};

/// How often a writer reads the stored wrappings. Nothing else would notice their damage: members have the keys in memory.
const VERIFY_INTERVAL: Duration = Duration::from_secs(24 * 3600);

impl Claim {
    /// Adds the keys of a repository that the secrets unwrap. Returns the names under `key/`.
    pub(super) async fn load_keys(&self, site: &Site) -> Result<Vec<String>, Trouble> {
        let Some(keys) = &self.keys else { return Ok(Vec::new()) };
        let prefix = self.full("");
        let listed = site.list(&self.full(FOLDER), "").await?.into_iter();
        let listed =
            listed.filter_map(|object| object.name.strip_prefix(&prefix).map(str::to_owned));
        let listed: Vec<_> = listed.collect();
        for name in &listed {
            if keys.can_learn_from(name) {
                let wrapping = site.get(&self.full(name), None).await?;
                // Another repository, or the printed key, may stand in for a damaged wrapping.
                let Some(key) = wrapping.and_then(|content| keys.unwrap(name, &content)) else {
                    continue;
                };
                let record = match record_name(&key) {
                    Some(name) => site.get(&self.full(&name), None).await?,
                    None => None,
                };
                keys.add(&key, record.as_deref());
            }
        }
        keys.note_listed(&listed);
        Ok(listed)
    }

    /// Reads the records of all keys: printed keys come without them, and one repository may have a damaged copy.
    async fn load_records(&self, site: &Site, keys: &Keys) -> Result<(), Trouble> {
        for key in keys.seal().keys() {
            if let Some(name) = record_name(&key) {
                keys.add(&key, site.get(&self.full(&name), None).await?.as_deref());
            }
        }
        Ok(())
    }

    /// Writes the wrappings and records that a repository lacks or has damaged, and then removes obsolete wrappings.
    pub(super) async fn store_keys(&self, site: &Site, listed: &[String]) -> Result<(), Trouble> {
        let Some(keys) = self.keys.as_ref().filter(|keys| keys.is_writer()) else { return Ok(()) };
        keys.require_newest().map_err(|error| Trouble::new(Cause::Lasting, error.to_string()))?;
        let entry = |name: &str| (location(site), name.to_owned());
        for name in keys.required_objects() {
            let is_listed = listed.contains(&name);
            let verified = self.admissions().verified.get(&entry(&name)).copied();
            if is_listed && verified.is_some_and(|at| at.elapsed() < VERIFY_INTERVAL) {
                continue;
            }
            let (full, Some(content)) = (self.full(&name), keys.content(&name)) else { continue };
            let stored = if is_listed { site.get(&full, None).await? } else { None };
            match stored.map(|stored| keys.is_intact(&name, &stored)) {
                Some(Some(false)) => {
                    warn!(repository = site.address(), name, "replacing a damaged key object");
                    site.replace(&full, &content).await?;
                }
                Some(_) => {}
                None => match site.create(&full, &content).await {
                    // Another member wrote the same record, with another nonce.
                    Err(trouble) if trouble.cause == Cause::Exists => {}
                    written => written?,
                },
            }
            keys.note_listed(std::slice::from_ref(&name));
            self.admissions().verified.insert(entry(&name), Instant::now());
        }
        let is_due = |name: &&String| {
            keys.is_obsolete(name) && self.admissions().removed.insert(entry(name))
        };
        let obsolete: Vec<_> = listed.iter().filter(is_due).map(|name| self.full(name)).collect();
        // Wrappings that remain only open old keys, so a repository that forbids deletion stays usable.
        if !obsolete.is_empty()
            && let Err(trouble) = site.remove(&obsolete).await
        {
            warn!(
                repository = site.address(),
                why = trouble.why,
                "could not remove the key wrappings of a former secret"
            );
        }
        Ok(())
    }
}

impl Sites {
    /// Adds to `keys` what its secrets unwrap in the reachable repositories. If that is nothing,
    /// all must respond.
    pub(crate) async fn load_keys(&self, keys: &Keys) -> Result<(), Error> {
        let claim = &Claim::new(None, &self.base, Some(keys.clone()), Identities::new());
        let load = |at: usize| async move {
            let site = &self.sites[at];
            self.rejected(site).map_or(Ok(()), Err)?;
            claim.load_keys(site).await?;
            claim.load_records(site, keys).await
        };
        let answers = self.each(1, (0..self.sites.len()).map(load).collect()).await;
        let is_enough = !keys.is_empty() && answers.iter().any(Result::is_ok);
        let mut answers = self.sites.iter().zip(answers);
        let failure = answers.find_map(|(site, answer)| Some(Self::failed(site, &answer.err()?)));
        failure.filter(|_| !is_enough).map_or(Ok(()), Err)
    }

    /// Searches the repositories for keys that objects have named, since another process may have rotated the key. Returns
    /// whether there are more than `before` now.
    pub(crate) async fn learn_keys(&self, before: usize) -> bool {
        let Some(keys) = self.keys() else { return false };
        let wanted = keys.seal().wanted_keys();
        if !wanted.is_empty() && Box::pin(self.load_keys(keys)).await.is_ok() {
            keys.note_needed(&wanted);
        }
        keys.count() > before
    }
}
