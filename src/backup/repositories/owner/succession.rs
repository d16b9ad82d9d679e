//! Lets only one control plane continue from a demotion.
//!
//! Two data centers may reach different repositories, so the demotion names one as the arbiter. The
//! first to create an object there wins. `id` cannot decide, because it is overwritten unconditionally.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_types::Timeline;

use super::admission::directory;
use crate::repositories::repository::Repository;
use crate::repositories::store_error::{FailureKind, StoreError};
use crate::{Error, Repositories};

/// The repositories that decide who continues from the demotion on one timeline.
pub(crate) struct Arbiters<'a> {
    winner: String,
    /// The prefix of one object per control plane that has tried to win.
    candidates: String,
    /// By ID, so that data centers that list them in different orders do not win one each.
    repositories: BTreeMap<String, &'a Repository>,
}

impl Arbiters<'_> {
    /// Makes `control_plane` the successor. Returns `false` if another came first.
    pub(crate) async fn reserve(&self, control_plane: &str) -> Result<bool, Error> {
        for repository in self.repositories.values() {
            if !self.reserve_in(repository, control_plane).await.map_err(error_of(repository))? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn reserve_in(
        &self,
        repository: &Repository,
        control_plane: &str,
    ) -> Result<bool, StoreError> {
        let content = Bytes::from(format!("{control_plane}\n"));
        if let Some(winner) =
            repository.get(&self.winner, None).await?.filter(|line| line.ends_with(b"\n"))
        {
            return Ok(winner == content);
        }
        let own = format!("{}/{control_plane}", self.candidates);
        repository.create(&own, &content).await?;
        // Of two candidates, at least the later one sees the other. Both may lose.
        if !repository.creates_atomically(&own, &content).await
            && !matches!(&repository.list(&self.candidates, "").await?[..], [only] if only.name == own)
        {
            return Ok(false);
        }
        match repository.create(&self.winner, &content).await {
            Err(error) if error.kind == FailureKind::Exists => Ok(false),
            created => created.map(|()| true),
        }
    }
}

fn error_of(repository: &Repository) -> impl Fn(StoreError) -> Error {
    move |error| Repositories::repository_error(repository, &error)
}

impl Repositories {
    fn succession_object(&self, timeline: Timeline, name: &str) -> String {
        self.full_name(&format!("successor/{:08X}.{name}", timeline.0))
    }

    /// Returns the repositories whose `id` is readable, each with its ID.
    async fn identified(&self) -> Vec<(String, &Repository)> {
        let mut found = Vec::new();
        for repository in self.repositories.iter() {
            if let Ok(Some(id)) = self.read_id(repository).await {
                found.push((id.site, repository));
            }
        }
        found
    }

    /// Chooses the arbiter of the demotion on `timeline`, and returns its ID. That is the first object
    /// store, or else the first directory, which another data center is less likely to reach.
    pub(crate) async fn choose_arbiter(&self, timeline: Timeline) -> Result<String, Error> {
        let all = self.identified().await.into_iter();
        let first = all.min_by_key(|(_, repository)| directory(repository).is_some());
        let (id, repository) =
            first.ok_or_else(|| Error::Refused("no repository responds".to_owned()))?;
        // It must accept writes.
        self.store_arbiter(repository, timeline, &id).await.map(|()| id)
    }

    /// Records the arbiter in every repository that may be released. All attempts must name the same.
    pub(crate) async fn name_arbiter(&self, timeline: Timeline, id: &str) -> Result<(), Error> {
        for repository in self.repositories.iter() {
            match self.read_id(repository).await {
                Ok(Some(_)) => self.store_arbiter(repository, timeline, id).await?,
                Err(error) if self.rejected(repository).is_none() => {
                    return Err(error_of(repository)(error));
                }
                _ => {}
            }
        }
        Ok(())
    }

    async fn store_arbiter(
        &self,
        repository: &Repository,
        timeline: Timeline,
        id: &str,
    ) -> Result<(), Error> {
        let object = self.succession_object(timeline, "arbiter");
        repository.create(&object, &format!("{id}\n").into()).await.map_err(error_of(repository))
    }

    /// Returns `None` if the arbiter does not respond. If no repository names one, all of the
    /// `configured` ones must decide together.
    pub(crate) async fn arbiters(
        &self,
        timeline: Timeline,
        configured: usize,
    ) -> Result<Option<Arbiters<'_>>, Error> {
        let mut repositories = BTreeMap::from_iter(self.identified().await);
        let (record, mut named) = (self.succession_object(timeline, "arbiter"), None);
        for repository in repositories.values() {
            named = named.or(repository.get(&record, None).await.map_err(error_of(repository))?);
        }
        let needed = if named.is_some() { 1 } else { configured };
        if let Some(named) = named {
            repositories.retain(|id, _| id.as_bytes() == named.trim_ascii());
        }
        let [winner, candidates] =
            ["winner", "candidates"].map(|name| self.succession_object(timeline, name));
        Ok((repositories.len() >= needed).then_some(Arbiters { winner, candidates, repositories }))
    }
}
