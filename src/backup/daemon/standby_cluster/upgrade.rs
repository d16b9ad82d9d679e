//! Follows the primary cluster through a major version upgrade or its reversal.
//!
//! The member replays the old version's WAL to its end, and links its files under the upgrade's
//! package as the primary cluster's members did. If that is impossible, as after a reversal, a base
//! backup of the other version replaces its data. It serves reads while it waits for either.

use std::sync::atomic::Ordering;

use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::tools::controldata::ControlData;
use tracing::info;

use super::{StandbyClusterTask, error_text};
use crate::Repositories;
use crate::base::BackupList;
use crate::operations::conversion;
use crate::repositories::OpenRepository;
use crate::restore::{RecoveryTarget, select_backup};
use crate::upgrade::{UpgradeRecord, package, record_names};

/// Names the files of a conversion. The agent deletes those of its own control plane's operations,
/// whose IDs are lower.
pub(super) const LINK_OPERATION: u64 = 999_999_999_999_999_999;
/// Number of attempts to reach an upgrade's checkpoint or to link, before a backup is used instead.
const LINK_ATTEMPTS_MAX: u32 = 4;

/// The relation between a member's data and the primary cluster's present data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SourceVersion {
    /// Both have the same system identifier.
    Same,
    /// The member can link its data under this upgrade's package once it has replayed all WAL.
    Linkable(Box<UpgradeRecord>),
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

    /// Checks whether the repositories have the package and the WAL on both sides of the upgrade.
    async fn is_linkable(
        &self,
        old: &OpenRepository,
        upgrade: &UpgradeRecord,
        user: &OsUser,
    ) -> Result<bool, crate::Error> {
        let new = old.for_system(&upgrade.new_system);
        Ok(self.state.link_attempts.load(Ordering::Relaxed) < LINK_ATTEMPTS_MAX
            && Binaries::find(self.settings.bin_dir.as_deref(), Some(upgrade.to), user)
                .await
                .is_ok()
            && package::is_stored(&new.repositories, upgrade).await?
            && old.latest_wal_range().await?.is_some_and(|wal| wal.to > upgrade.checkpoint)
            && new.latest_wal_range().await?.is_some_and(|wal| wal.from <= upgrade.start))
    }

    /// Converts the data to the new version. Returns `false` if it has WAL to replay first.
    pub(super) async fn link_upgrade(
        &self,
        upgrade: &UpgradeRecord,
        control: &ControlData,
        user: &OsUser,
    ) -> Result<bool, String> {
        self.state.link_attempts.fetch_add(1, Ordering::Relaxed);
        let stopped_at = control.stop_checkpoint();
        if stopped_at.is_none_or(|at| at.lsn != upgrade.checkpoint) {
            return Ok(false);
        }
        info!(member = self.member.name, %upgrade, "converting the standby cluster's data");
        let repositories = self.repositories.skip_unreachable();
        let new = self.open_system(&repositories, &upgrade.new_system).await?;
        conversion::convert(
            &new,
            upgrade,
            LINK_OPERATION,
            &self.settings.data_dir,
            stopped_at,
            user,
        )
        .await
        .map_err(|error| format!("could not follow the {upgrade}: {error}"))?;
        self.state.link_attempts.store(0, Ordering::Relaxed);
        Ok(true)
    }

    async fn find_successor(&self, system: &str, user: &OsUser) -> Result<SourceVersion, String> {
        let repository = self.open_system(&self.repositories.skip_unreachable(), system).await?;
        let chain = repository.upgrades().await.map_err(error_text)?;
        let (Some(why), current) = (chain.why_former(system), chain.current()) else {
            return Ok(SourceVersion::Same);
        };
        if let Some(upgrade) = chain.successor(system)
            && let Some((_, control)) = self.inspect_data(user).await?
            && control.newest_timeline() > upgrade.timeline
        {
            return Ok(SourceVersion::Blocked(format!(
                "this member's data continues after the {upgrade}, but no reachable repository shows \
                 a reversal. Hint: if the upgrade is in effect, move the data directory away"
            )));
        }
        if let Some(upgrade) = chain.successor(system)
            && self.is_linkable(&repository, upgrade, user).await.map_err(error_text)?
        {
            return Ok(SourceVersion::Linkable(Box::new(upgrade.clone())));
        }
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
        // The data is overwritten next, and an unreachable repository may know of a later change.
        let all = self.open_system(&self.repositories, system).await?;
        if all.upgrades().await.map_err(error_text)?.current() != current {
            return Err("the repositories disagree".to_owned());
        }
        Ok(SourceVersion::Changed(current.to_owned()))
    }
}
