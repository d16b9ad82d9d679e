//! The backup configuration of this host, and the selection of members from it.

use std::io;
use std::path::Path;

use quorate_config::{BackupConfig, Config, MemberConfig};
use quorate_domain::state::backup::BackupStatus;
use quorate_host::atomic_file;
use quorate_types::{Lsn, Timeline};

use super::error::{Error, failed};
use super::source::system_with_backup;
use crate::Repositories;
use crate::base::manifest::list_manifests;
use crate::member::{BackupMember, node_config};
use crate::repositories::OpenRepository;
use crate::restore::Catalog;
use crate::upgrade::UpgradeChain;

/// The backup configuration, repositories and credentials on this machine.
#[derive(Clone)]
pub struct BackupContext {
    pub backup: BackupConfig,
    /// All repositories, or only the one that `--repository` selects (read-only then).
    pub repositories: Repositories,
    /// Index in the configuration of the repository that `--repository` selects.
    pub repository: Option<usize>,
    /// The node's configuration, if this machine is a node.
    pub node: Option<Config>,
    pub secrets: Vec<String>,
    pub key: Option<String>,
    /// Whether `--key-file` was given. Only the encryption key in that file is then used, which
    /// lets an operator test it.
    pub is_key_explicit: bool,
    /// Shows a note or a warning to the operator. If it fails, so does the operation.
    pub on_note: fn(&str) -> io::Result<()>,
}

impl BackupContext {
    pub(super) fn note(&self, text: &str) -> Result<(), Error> {
        Ok((self.on_note)(text)?)
    }

    /// Lists the clusters in the repositories, as pairs of name and system identifier.
    pub async fn list_clusters(
        &self,
        cluster: Option<&str>,
    ) -> Result<Vec<(String, String)>, Error> {
        // After the loss of one repository, another is enough.
        let (repositories, unreachable) = self.repositories.reachable().await.map_err(failed)?;
        for error in unreachable {
            self.note(&error.to_string())?;
        }
        let mut clusters = Vec::new();
        for name in repositories.folders("").await.map_err(failed)? {
            let name = name.rsplit('/').next().unwrap_or_default().to_owned();
            if cluster.is_some_and(|wanted| wanted != name) {
                continue;
            }
            for system in repositories.folders(&name).await.map_err(failed)? {
                clusters
                    .push((name.clone(), system.rsplit('/').next().unwrap_or_default().to_owned()));
            }
        }
        // A location that has lost its backups is an error, which `open` reports, and not an empty
        // list.
        for member in self.members().filter(|m| cluster.is_none_or(|name| name == m.cluster)) {
            if clusters.iter().all(|(name, _)| *name != member.cluster) {
                clusters.extend(member.known_system().map(|system| (member.cluster, system)));
            }
        }
        Ok(clusters)
    }

    /// Returns the members of this node, or none if the node's control plane secret is lost.
    pub(super) fn members(&self) -> impl Iterator<Item = BackupMember> {
        self.node.iter().flat_map(|node| node_config::members(node).unwrap_or_default())
    }

    /// Opens the backups of one cluster, read-only.
    pub async fn open(&self, cluster: &str, system: &str) -> Result<OpenRepository, Error> {
        let (repository, warnings) = self.open_quietly(cluster, system).await.map_err(failed)?;
        self.show_warnings(&repository, warnings)?;
        Ok(repository)
    }

    /// Like [`Self::open`], but returns the warnings instead of showing them.
    pub(super) async fn open_quietly(
        &self,
        cluster: &str,
        system: &str,
    ) -> Result<(OpenRepository, Vec<crate::Error>), crate::Error> {
        let (repositories, _) = self.repositories.reachable().await?;
        let repositories = repositories.with_prefix(&format!("{cluster}/{system}"));
        let secrets = if self.is_key_explicit { &[] } else { &self.secrets[..] };
        let key = self.key.as_deref();
        match self.members().find(|member| member.cluster == cluster) {
            Some(member) => {
                OpenRepository::read_on_node(&member, system, &repositories, key, secrets).await
            }
            None => OpenRepository::read(&repositories, key, secrets)
                .await
                .map(|repository| (repository, Vec::new())),
        }
    }

    pub(super) fn show_warnings(
        &self,
        repository: &OpenRepository,
        warnings: Vec<crate::Error>,
    ) -> Result<(), Error> {
        for warning in warnings.into_iter().chain(repository.keys.require_newest().err()) {
            self.note(&format!("warning: {warning}"))?;
        }
        Ok(())
    }

    /// Reads the catalog of what can be restored. On a node it also detects WAL that was archived
    /// and is now missing.
    pub async fn catalog(
        &self,
        repository: &OpenRepository,
        cluster: &str,
        timeline: Option<Timeline>,
    ) -> Result<Catalog, Error> {
        // Read the status files first. The repositories are listed later, so they must have at
        // least this much WAL.
        let statuses = self.node.iter().flat_map(|node| {
            let members = node.members.iter().filter(|member| member.cluster.as_str() == cluster);
            members.filter_map(|member| {
                atomic_file::read(&node.backup_status_path(member)).ok().flatten()
            })
        });
        let archived =
            statuses.filter_map(|text| serde_json::from_str::<BackupStatus>(&text).ok()?.log_until);
        let archived = archived.max();
        let mut catalog = repository.catalog(timeline).await.map_err(failed)?;
        let (chain, system) = (self.upgrades(repository).await?, repository.repositories.system());
        // A member that was kept back, or has not reported since, describes another system's WAL.
        let is_own = |(timeline, _): &(Timeline, Lsn)| {
            let is_later = chain.origin(system).is_none_or(|origin| *timeline > origin.timeline);
            is_later && chain.current() == system
        };
        archived.filter(is_own).into_iter().for_each(|wal_end| catalog.expect_wal(wal_end));
        chain.successor(system).into_iter().for_each(|upgrade| catalog.end_at_upgrade(upgrade));
        chain.abandoned(system).for_each(|upgrade| catalog.skip_abandoned_upgrade(upgrade));
        Ok(catalog)
    }

    /// Reads the upgrades that join these backups with others. A damaged record must not prevent
    /// every restore, so it only separates them.
    pub async fn upgrades(&self, repository: &OpenRepository) -> Result<UpgradeChain, Error> {
        match repository.upgrades().await {
            Err(error @ crate::Error::Damaged { .. }) => {
                self.note(&format!(
                    "warning: {error}; backups of other major versions need --system-id"
                ))?;
                Ok(UpgradeChain::single(repository.repositories.system()))
            }
            chain => chain.map_err(failed),
        }
    }

    /// Checks whether these are backups of a former system identifier, and have all expired.
    pub async fn is_expired(&self, repository: &OpenRepository) -> Result<bool, Error> {
        let (chain, repositories) = (self.upgrades(repository).await?, &repository.repositories);
        Ok(chain.current() != repositories.system()
            && list_manifests(repositories).await.map_err(failed)?.is_empty())
    }

    /// Returns the backups of the system identifier that has the base backup `backup`, among those
    /// that upgrades join with `repository`.
    pub async fn locate_backup(
        &self,
        repository: OpenRepository,
        backup: &str,
    ) -> Result<OpenRepository, Error> {
        let chain = self.upgrades(&repository).await?;
        let system = system_with_backup(&repository, &chain, backup).await?;
        Ok(system.map(|system| repository.for_system(&system)).unwrap_or(repository))
    }

    /// Selects the member of this node that the command applies to.
    pub fn select_local_member(
        &self,
        cluster: Option<&str>,
        member: Option<&str>,
    ) -> Result<&MemberConfig, Error> {
        let Some(node) = &self.node else {
            let message = "no node is configured on this host: run the command on the node of the member \
                 that it applies to";
            return Err(Error::InvalidInput(message.to_owned()));
        };
        let is_selected = |local: &&MemberConfig| {
            cluster.is_none_or(|name| local.cluster.as_str() == name)
                && member.is_none_or(|name| local.name.as_str() == name)
        };
        let mut matching = node.members.iter().filter(is_selected);
        let all: Vec<_> =
            node.members.iter().map(|m| format!("{} of {}", m.name, m.cluster)).collect();
        match (matching.next(), matching.next()) {
            (Some(local), None) => Ok(local),
            (None, _) => Err(Error::InvalidInput(format!(
                "this node has no such member: run the command on the member's node. Members on \
                 this node: {}",
                all.join(", ")
            ))),
            _ => Err(Error::InvalidInput(format!(
                "this node has several members; select one with --cluster and --member: {}",
                all.join(", ")
            ))),
        }
    }

    /// Returns the name of the local member whose data directory is `path`, if any.
    pub(super) fn member_with_data_dir(&self, path: &Path) -> Option<String> {
        let members = self.node.iter().flat_map(|node| &node.members);
        let same = |data: &Path| match (data.canonicalize(), path.canonicalize()) {
            (Ok(one), Ok(other)) => one == other,
            _ => data == path,
        };
        members
            .into_iter()
            .find(|member| same(&member.data_dir))
            .map(|member| member.name.to_string())
    }
}
