//! Selects single repositories, and tracks outages and damage per repository.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::time::Instant;

use super::site::Site;
use super::{Place, Sites, Tries};
use crate::Error;

/// This process's observations of one repository, beyond its last error.
#[derive(Debug, Default)]
pub(super) struct Observed(Mutex<Observations>);

#[derive(Debug, Default)]
struct Observations {
    /// When the current outage began, and the repository's response count at that time.
    outage: Option<(Instant, u64)>,
    /// The first object that had to be read from another repository.
    first_damaged: Option<String>,
}

impl Observed {
    fn lock(&self) -> MutexGuard<'_, Observations> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Sites {
    /// The repositories' display names, in configuration order: the address, with the endpoint if
    /// two repositories have the same address.
    pub fn names(&self) -> Vec<String> {
        let name = |site: &Site| {
            let same = self.sites.iter().filter(|other| other.address() == site.address());
            match &site.place().endpoint {
                Some(endpoint) if same.count() > 1 => format!("{} at {endpoint}", site.address()),
                _ => site.address().to_owned(),
            }
        };
        self.sites.iter().map(name).collect()
    }

    /// The index of the repository with this address, or with this number counted from 1.
    ///
    /// # Errors
    /// No repository, or more than one, matches. The message lists all of them.
    pub fn index_of(&self, wanted: &str) -> Result<usize, Error> {
        let names = self.names();
        let matches = |index: &usize| {
            let address = self.sites[*index].address();
            wanted.parse() == Ok(index + 1)
                || address.trim_end_matches('/') == wanted.trim_end_matches('/')
                || names[*index] == wanted
        };
        let found: Vec<_> = (0..names.len()).filter(matches).collect();
        if let [index] = found[..] {
            return Ok(index);
        }
        let why = if found.is_empty() { "no such repository" } else { "ambiguous address" };
        let all: Vec<_> = (1..).zip(&names).map(|(n, name)| format!("{n} ({name})")).collect();
        Err(Error::Refused(format!("{why}: use {}", all.join(" or "))))
    }

    /// One repository alone. It is read-only, because a write would make the repositories diverge.
    ///
    /// # Errors
    /// Its settings are invalid.
    ///
    /// # Panics
    /// There is no repository with this index.
    pub fn only(&self, index: usize) -> Result<Self, Error> {
        let one = self.subset(&[self.sites[index].place().clone()])?;
        Ok(Self { read_only: true, ..one })
    }

    /// Returns a view with this prefix and these keys on the repositories of `all`, for a caller
    /// that has opened only the reachable ones.
    ///
    /// # Errors
    /// Their settings are invalid.
    pub fn widened(&self, all: &Self) -> Result<Self, Error> {
        self.subset(&all.sites.iter().map(|site| site.place().clone()).collect::<Vec<_>>())
    }

    /// Whether this is the prefix under which `owner` keeps its backups.
    pub(crate) fn is_prefix_of(&self, owner: &super::Owner) -> bool {
        self.base == format!("{}/{}", owner.cluster, owner.system)
    }

    /// Whether writes are refused: see [`Sites::only`].
    pub fn is_read_only(&self) -> bool {
        self.read_only
    }

    /// These repositories, with the same prefix, retry time and claim.
    pub(super) fn subset(&self, places: &[Place]) -> Result<Self, Error> {
        let (base, patience, read_only) = (self.base.clone(), self.patience, self.read_only);
        let claim = self.claim.clone();
        Ok(Self {
            base,
            patience,
            read_only,
            claim,
            ..Self::open(places, self.needed.min(places.len()))?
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
    pub fn damage_seen(&self) -> Vec<String> {
        let message = |(name, observed): (String, &Observed)| {
            let object = observed.lock().first_damaged.clone()?;
            Some(format!(
                "repository {name}: {object} is damaged or missing, and was read from another \
                 repository. Run `hactl backup check` to repair it"
            ))
        };
        self.names().into_iter().zip(self.observed.iter()).filter_map(message).collect()
    }

    fn observed_of(&self, site: &Site) -> &Observed {
        let index = self.sites.iter().position(|other| std::ptr::eq(other, site));
        &self.observed[index.expect("it is one of these repositories")]
    }

    pub(super) fn record_damage(&self, site: &Site, name: &str) {
        self.observed_of(site).lock().first_damaged.get_or_insert_with(|| name.to_owned());
    }

    /// Whether retrying a repository that has just failed would only delay the caller: another one
    /// works, and this one has never responded or has been failing for the whole retry time.
    pub(super) fn is_down(&self, site: &Site) -> bool {
        if site.why().is_none() {
            return false;
        }
        let answers = site.answers();
        let since = {
            let outage = &mut self.observed_of(site).lock().outage;
            outage.take_if(|(_, then)| *then != answers);
            outage.get_or_insert((Instant::now(), answers)).0
        };
        let works = |other: &Site| other.answers() > 0 && other.why().is_none();
        (answers == 0 || since.elapsed() >= self.patience) && self.sites.iter().any(works)
    }

    /// Whether even one request is not worth its timeout: the repository is down and has just
    /// timed out.
    pub(super) fn is_skipped(&self, site: &Site) -> bool {
        site.is_late() && site.rests() && self.is_down(site)
    }

    /// One repository's copy of an object; `None` if it has none.
    pub(crate) async fn read_copy(&self, index: usize, name: &str) -> Result<Option<Bytes>, Error> {
        let (site, name) = (&self.sites[index], self.full(name));
        let mut tries = Tries::new(self.patience);
        loop {
            match site.get(&name, None).await {
                Ok(copy) => return Ok(copy),
                Err(trouble) => {
                    let is_final = trouble.cause == super::Cause::Lasting || self.is_down(site);
                    if is_final || !tries.again().await {
                        return Err(Self::failed(site, &trouble));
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
        let (site, full) = (&self.sites[index], self.full(name));
        let write = async {
            self.admit(index).await?;
            site.replace(&full, content).await
        };
        write.await.map_err(|trouble| Self::failed(site, &trouble))?;
        if self.read_copy(index, name).await?.as_ref() != Some(content) {
            let why = format!("{name} does not read back as it was written");
            return Err(Error::Site { site: site.address().to_owned(), why });
        }
        site.lacks_no_more(&full);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn directory(dir: &tempfile::TempDir) -> Place {
        Place { address: dir.path().display().to_string(), ..Place::default() }
    }

    #[tokio::test]
    async fn a_selected_repository_is_read_alone_and_never_written() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let both = Sites::open(&dirs.each_ref().map(directory), 1).unwrap().below("main");
        both.create("a/1", "one".into()).await.unwrap();
        std::fs::remove_file(dirs[0].path().join("main/a/1")).unwrap();
        let second = format!("{}/", dirs[1].path().display());
        assert_eq!(["1", "2", &second].map(|name| both.index_of(name).unwrap()), [0, 1, 1]);
        for wrong in ["0", "3", "", "s3://other"] {
            let message = both.index_of(wrong).unwrap_err().to_string();
            assert!(message.contains("use 1 (") && message.contains(" or 2 ("), "{message}");
        }
        let (first, _) = both.only(0).unwrap().answering().await.unwrap();
        assert_eq!(first.read("a/1").await.unwrap(), None);
        first.create("a/2", "two".into()).await.unwrap_err();
        both.only(1).unwrap().remove(&["a/1".to_owned()]).await.unwrap_err();
        assert_eq!(both.list("a", "").await.unwrap().len(), 1);
        assert_eq!(both.damage_seen(), [""; 0]);
        assert_eq!(both.read("a/1").await.unwrap().unwrap(), "one");
        assert!(matches!(&both.damage_seen()[..], [one] if one.contains("a/1 is damaged")));
    }

    #[tokio::test]
    async fn a_repository_that_refuses_connections_is_not_retried_while_another_works() {
        let dir = tempfile::tempdir().unwrap();
        // Bound but not listening, so connections are refused and no other test gets the port.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let refusing = Place {
            address: "s3://bucket".to_owned(),
            endpoint: Some(format!("http://{}", socket.local_addr().unwrap())),
            account: Some("tester".to_owned()),
            secret: Some("secret".to_owned()),
            ..Place::default()
        };
        // With this retry time the test hangs if any call waits for the first repository.
        let day = Duration::from_secs(86_400);
        let sites = Sites::open(&[refusing, directory(&dir)], 1).unwrap().patience(day);
        let calls = async {
            sites.list("pack", "").await.unwrap_err();
            sites.read("absent/1").await.unwrap_err();
            assert_eq!(sites.answering().await.unwrap().0.names().len(), 1);
        };
        tokio::time::timeout(Duration::from_secs(60), calls).await.unwrap();
    }
}
