//! Follows the primary cluster through a major version upgrade or its reversal.
//!
//! The member keeps replaying and serving reads until the repositories have a base backup of the
//! other version and this node has its binaries. Then that backup replaces its data.

use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::process::os_user::OsUser;

use super::{StandbyClusterTask, error_text};
use crate::Repositories;
use crate::base::BackupList;
use crate::repositories::OpenRepository;
use crate::restore::{RecoveryTarget, select_backup};
use crate::upgrade::record_names;

/// The relation between a member's data and the primary cluster's present data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SourceVersion {
    /// Both have the same system identifier.
    Same,
    /// The primary cluster has this other system identifier, and the member can restore it.
    Changed(String),
    /// The member cannot follow the change yet. The text says why, and what to do.
    Blocked(String),
}

impl StandbyClusterTask {
    /// Opens the backups of one system identifier of the primary cluster.
    pub(super) async fn open_system(
        &self,
        repositories: &Repositories,
        system: &str,
    ) -> Result<OpenRepository, String> {
        let repositories = repositories.with_prefix(&format!("{}/{system}", self.member.cluster));
        let key = self.key_file.as_deref().map(crate::daemon::read_key_file);
        let (key, secrets) = (key.transpose().map_err(error_text)?, self.member.current_secrets());
        let (member, key) = (&self.member, key.as_deref());
        let opened = OpenRepository::read_on_node(member, system, &repositories, key, &secrets);
        Ok(opened.await.map_err(error_text)?.0)
    }

    /// Returns the system identifier that a member without data restores.
    pub(super) async fn initial_system(&self) -> Result<String, String> {
        let (cluster, repositories) = (&self.member.cluster, self.repositories.skip_unreachable());
        let folders = repositories.folders(cluster).await.map_err(error_text)?;
        let systems: Vec<_> = folders.iter().filter_map(|name| name.rsplit('/').next()).collect();
        let newest = match systems[..] {
            [] => return Err(format!("the repositories have no backups of cluster {cluster} yet")),
            [one] => return Ok(one.to_owned()),
            [.., newest] => newest,
        };
        if self.has_upgrades(newest).await? {
            let repository = self.open_system(&repositories, newest).await?;
            let chain = repository.upgrades().await.map_err(error_text)?;
            if systems.iter().all(|system| chain.systems().contains(system)) {
                return Ok(chain.current().to_owned());
            }
        }
        Err(format!(
            "the repositories have backups of several clusters named {cluster}. Hint: restore the \
             right one with `hactl restore --system NUMBER --into {}`",
            self.settings.data_dir.display()
        ))
    }

    async fn has_upgrades(&self, system: &str) -> Result<bool, String> {
        let prefix = format!("{}/{system}", self.member.cluster);
        let repositories = self.repositories.skip_unreachable().with_prefix(&prefix);
        Ok(!record_names(&repositories).await.map_err(error_text)?.is_empty())
    }

    /// Checks whether the primary cluster still has the system identifier `system`. Fails if the
    /// repositories cannot be listed.
    pub(super) async fn source_version(
        &self,
        system: &str,
        user: &OsUser,
    ) -> Result<SourceVersion, String> {
        if !self.has_upgrades(system).await? {
            return Ok(SourceVersion::Same);
        }
        Ok(self.find_successor(system, user).await.unwrap_or_else(|reason| {
            SourceVersion::Blocked(format!(
                "could not check which major version the primary cluster runs: {reason}"
            ))
        }))
    }

    async fn find_successor(&self, system: &str, user: &OsUser) -> Result<SourceVersion, String> {
        let repository = self.open_system(&self.repositories.skip_unreachable(), system).await?;
        let chain = repository.upgrades().await.map_err(error_text)?;
        let (Some(why), current) = (chain.why_former(system), chain.current()) else {
            return Ok(SourceVersion::Same);
        };
        let major = match chain.origin(current) {
            Some(upgrade) => Some(upgrade.to),
            None => chain.upgrades().first().map(|upgrade| upgrade.from),
        };
        let blocked = |hint: String| {
            Ok(SourceVersion::Blocked(format!(
                "this member's data lacks the primary cluster's latest commits, because {why}. \
                 {hint}"
            )))
        };
        if let Err(error) = Binaries::find(self.settings.bin_dir.as_deref(), major, user).await {
            return blocked(format!(
                "Hint: install PostgreSQL {} on this node, and use {{major}} in `bin_dir` if it \
                 is set; the member then follows automatically ({error})",
                major.unwrap_or_default()
            ));
        }
        let next = repository.for_system(current);
        let wal_range = next.latest_wal_range().await.map_err(error_text)?;
        let backups = BackupList::read(&next.repositories, &next.cipher).await;
        let backups = backups.map_err(error_text)?.readable;
        if wal_range
            .is_none_or(|wal| select_backup(&backups, &wal, &RecoveryTarget::Latest).is_err())
        {
            return blocked(
                "The member follows as soon as the primary cluster has a base backup. Hint: if \
                 none is running there, run `hactl backup now`"
                    .to_owned(),
            );
        }
        Ok(SourceVersion::Changed(current.to_owned()))
    }
}
