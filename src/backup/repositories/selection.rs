//! Selects single repositories, and tracks outages and damage per repository.

use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use quorate_types::lock::MutexExt;
use tokio::time::Instant;

use super::repository::Repository;
use super::{Backoff, Repositories, RepositoryConfig};
use crate::Error;

/// The outages and damaged objects that this process has observed in one repository.
#[derive(Debug, Default)]
pub(super) struct SharedObservations(Mutex<Observations>);

#[derive(Debug, Default)]
struct Observations {
    /// When the current outage began, and the repository's response count at that time.
    outage: Option<(Instant, u64)>,
    /// The first object that was damaged or missing in this repository and had to be read from
    /// another.
    first_damaged: Option<String>,
}

impl SharedObservations {
    fn lock(&self) -> MutexGuard<'_, Observations> {
        self.0.lock_unpoisoned()
    }
}

impl Repositories {
    /// The repositories' display names, in configuration order: the address, with the endpoint if
    /// two repositories have the same address.
    pub fn names(&self) -> Vec<String> {
        let name = |repository: &Repository| {
            let same =
                self.repositories.iter().filter(|other| other.address() == repository.address());
            match &repository.config().endpoint {
                Some(endpoint) if same.count() > 1 => {
                    format!("{} at {endpoint}", repository.address())
                }
                _ => repository.address().to_owned(),
            }
        };
        self.repositories.iter().map(name).collect()
    }

    /// The index of the repository with this address, or with this number counted from 1.
    ///
    /// # Errors
    /// No repository, or more than one, matches. The message lists all of them.
    pub fn index_of(&self, wanted: &str) -> Result<usize, Error> {
        let names = self.names();
        let matches = |index: &usize| {
            let address = self.repositories[*index].address();
            wanted.parse() == Ok(index + 1)
                || address.trim_end_matches('/') == wanted.trim_end_matches('/')
                || names[*index] == wanted
        };
        let found: Vec<_> = (0..names.len()).filter(matches).collect();
        if let [index] = found[..] {
            return Ok(index);
        }
        let reason = if found.is_empty() { "no such repository" } else { "ambiguous address" };
        let all: Vec<_> = (1..).zip(&names).map(|(n, name)| format!("{n} ({name})")).collect();
        Err(Error::Refused(format!("{reason}: use {}", all.join(" or "))))
    }

    /// One repository alone. It is read-only, because a write would make the repositories diverge.
    ///
    /// # Errors
    /// Its settings are invalid.
    ///
    /// # Panics
    /// There is no repository with this index.
    pub fn only(&self, index: usize) -> Result<Self, Error> {
        let one = self.subset(&[self.repositories[index].config().clone()])?;
        Ok(Self { read_only: true, ..one })
    }

    /// Returns a view of all repositories in `all` that keeps this view's prefix and encryption
    /// keys. It is for a caller that has opened only the reachable repositories.
    ///
    /// # Errors
    /// Their settings are invalid.
    pub fn widened(&self, all: &Self) -> Result<Self, Error> {
        self.subset(
            &all.repositories
                .iter()
                .map(|repository| repository.config().clone())
                .collect::<Vec<_>>(),
        )
    }

    /// Whether this is the prefix under which `owner` keeps its backups.
    pub(crate) fn is_prefix_of(&self, owner: &super::RepositoryOwner) -> bool {
        self.base == format!("{}/{}", owner.cluster, owner.system)
    }

    /// Whether writes are refused: see [`Repositories::only`].
    pub fn is_read_only(&self) -> bool {
        self.read_only
    }

    /// Returns a view of only the repositories in `configs`, keeping the current prefix, retry
    /// timeout and ownership claim.
    pub(super) fn subset(&self, configs: &[RepositoryConfig]) -> Result<Self, Error> {
        let (base, retry_timeout, read_only) =
            (self.base.clone(), self.retry_timeout, self.read_only);
        let claim = self.claim.clone();
        Ok(Self {
            base,
            retry_timeout,
            read_only,
            claim,
            ..Self::open(configs, self.write_quorum.min(configs.len()))?
        })
    }

    pub(super) fn ensure_writable(&self) -> Result<(), Error> {
        match self.read_only {
            true => Err(Error::Refused(
                "this command has to write to all repositories: run it without --repository"
                    .to_owned(),
            )),
            false => Ok(()),
        }
    }

    /// One message for each repository in which a read found a damaged or missing object that
    /// another repository could supply.
    pub fn damage_warnings(&self) -> Vec<String> {
        let message = |(name, observed): (String, &SharedObservations)| {
            let object = observed.lock().first_damaged.clone()?;
            Some(format!(
                "repository {name}: {object} is damaged or missing, and was read from another \
                 repository. Run `hactl backup check` to repair it"
            ))
        };
        self.names().into_iter().zip(self.observed.iter()).filter_map(message).collect()
    }

    fn observed_of(&self, repository: &Repository) -> &SharedObservations {
        let index = self.repositories.iter().position(|other| std::ptr::eq(other, repository));
        &self.observed[index.expect("the repository belongs to this set")]
    }

    pub(super) fn record_damage(&self, repository: &Repository, name: &str) {
        self.observed_of(repository).lock().first_damaged.get_or_insert_with(|| name.to_owned());
    }

    /// Whether retrying a repository that has just failed would only delay the caller: another one
    /// works, and this one has never responded or has been failing for the whole retry time.
    pub(super) fn is_down(&self, repository: &Repository) -> bool {
        if repository.failure().is_none() {
            return false;
        }
        let response_count = repository.response_count();
        let since = {
            let outage = &mut self.observed_of(repository).lock().outage;
            outage.take_if(|(_, then)| *then != response_count);
            outage.get_or_insert((Instant::now(), response_count)).0
        };
        let works = |other: &Repository| other.response_count() > 0 && other.failure().is_none();
        (response_count == 0 || since.elapsed() >= self.retry_timeout)
            && self.repositories.iter().any(works)
    }

    /// Checks whether to skip a repository without sending a request, because it is down and has
    /// just timed out.
    pub(super) fn is_skipped(&self, repository: &Repository) -> bool {
        repository.is_unresponsive() && repository.is_backing_off() && self.is_down(repository)
    }

    /// One repository's copy of an object; `None` if it has none.
    pub(crate) async fn read_copy(&self, index: usize, name: &str) -> Result<Option<Bytes>, Error> {
        let (repository, name) = (&self.repositories[index], self.full_name(name));
        let mut backoff = Backoff::new(self.retry_timeout);
        loop {
            match repository.get(&name, None).await {
                Ok(copy) => return Ok(copy),
                Err(store_error) => {
                    let is_final = store_error.kind == super::FailureKind::Permanent
                        || self.is_down(repository);
                    if is_final || !backoff.wait().await {
                        return Err(Self::repository_error(repository, &store_error));
                    }
                }
            }
        }
    }

    /// Overwrites one repository's copy of an object with validated content, and reads it back.
    pub(crate) async fn repair_copy(
        &self,
        index: usize,
        name: &str,
        content: &Bytes,
    ) -> Result<(), Error> {
        self.ensure_writable()?;
        let (repository, full_name) = (&self.repositories[index], self.full_name(name));
        let write = async {
            self.admit(index).await?;
            repository.replace(&full_name, content).await
        };
        write.await.map_err(|store_error| Self::repository_error(repository, &store_error))?;
        if self.read_copy(index, name).await?.as_ref() != Some(content) {
            let reason = format!("{name} does not read back as it was written");
            return Err(Error::Repository { repository: repository.address().to_owned(), reason });
        }
        repository.clear_missing(&full_name);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn directory(dir: &tempfile::TempDir) -> RepositoryConfig {
        RepositoryConfig {
            address: dir.path().display().to_string(),
            ..RepositoryConfig::default()
        }
    }

    #[tokio::test]
    async fn a_selected_repository_is_read_alone_and_never_written() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let both =
            Repositories::open(&dirs.each_ref().map(directory), 1).unwrap().with_prefix("main");
        both.create("a/1", "one".into()).await.unwrap();
        std::fs::remove_file(dirs[0].path().join("main/a/1")).unwrap();
        let second = format!("{}/", dirs[1].path().display());
        assert_eq!(["1", "2", &second].map(|name| both.index_of(name).unwrap()), [0, 1, 1]);
        for wrong in ["0", "3", "", "s3://other"] {
            let message = both.index_of(wrong).unwrap_err().to_string();
            assert!(message.contains("use 1 (") && message.contains(" or 2 ("), "{message}");
        }
        let (first, _) = both.only(0).unwrap().reachable().await.unwrap();
        assert_eq!(first.read("a/1").await.unwrap(), None);
        first.create("a/2", "two".into()).await.unwrap_err();
        both.only(1).unwrap().remove(&["a/1".to_owned()]).await.unwrap_err();
        assert_eq!(both.list("a", "").await.unwrap().len(), 1);
        assert_eq!(both.damage_warnings(), [""; 0]);
        assert_eq!(both.read("a/1").await.unwrap().unwrap(), "one");
        assert!(matches!(&both.damage_warnings()[..], [one] if one.contains("a/1 is damaged")));
    }

    #[tokio::test]
    async fn a_repository_that_refuses_connections_is_not_retried_while_another_works() {
        let dir = tempfile::tempdir().unwrap();
        // Bound but not listening, so connections are refused and no other test gets the port.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let refusing = RepositoryConfig {
            address: "s3://bucket".to_owned(),
            endpoint: Some(format!("http://{}", socket.local_addr().unwrap())),
            account: Some("tester".to_owned()),
            secret: Some("secret".to_owned()),
            ..RepositoryConfig::default()
        };
        // With this retry time the test hangs if any call waits for the first repository.
        let day = Duration::from_secs(86_400);
        let repositories =
            Repositories::open(&[refusing, directory(&dir)], 1).unwrap().retry_timeout(day);
        let calls = async {
            repositories.list("pack", "").await.unwrap_err();
            repositories.read("absent/1").await.unwrap_err();
            assert_eq!(repositories.reachable().await.unwrap().0.names().len(), 1);
        };
        tokio::time::timeout(Duration::from_secs(60), calls).await.unwrap();
    }
}
