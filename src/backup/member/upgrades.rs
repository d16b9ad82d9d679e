//! The major version upgrades that a member has learned of from the control plane.
//!
//! Nothing in a data directory says whether its system identifier continues another one. The backup
//! process keeps the answer in a file, where it outlasts an outage of the control plane, and where
//! `hactl` finds it too.

use std::io;
use std::path::PathBuf;

use quorate_host::atomic_file;
use quorate_postgres::data_dir::layout::Layout;
use quorate_postgres::upgrade::paths::UpgradePaths;
use serde::{Deserialize, Serialize};

use super::BackupMember;
use crate::Error;
use crate::upgrade::UpgradeRecord;

const FILE: &str = "upgrades.json";

/// The cluster's system identifier and its upgrades, as last seen in the control plane.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct KnownUpgrades {
    /// Empty if the cluster has no data yet, or the control plane has never responded.
    system: String,
    /// Oldest first.
    upgrades: Vec<UpgradeRecord>,
    /// Whether all nodes read backups that share packs across an upgrade, and keep those packs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    reuses_backups: bool,
    /// The timeline since which the control plane has run the primary. It is saved together with
    /// the upgrades, so it reflects every failback before them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) primary_since: Option<u64>,
}

fn path(member: &BackupMember) -> PathBuf {
    member.status_file.with_file_name(FILE)
}

impl KnownUpgrades {
    /// Reads a member's file. If its content is invalid, the next status replaces it. Blocks.
    pub(crate) fn load(member: &BackupMember) -> io::Result<Self> {
        let text = match atomic_file::read(&path(member)) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => None,
            text => text?,
        };
        Ok(text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default())
    }

    /// Adds the cluster's system identifier and last upgrade to a member's file. Blocks.
    pub(crate) fn update(
        member: &BackupMember,
        system: &str,
        last: Option<UpgradeRecord>,
        primary_since: Option<u64>,
    ) -> io::Result<()> {
        let before = Self::load(member)?;
        let mut known = Self { system: system.to_owned(), primary_since, ..before.clone() };
        last.into_iter().for_each(|upgrade| known.add(upgrade));
        if !system.is_empty() && !known.includes(system) {
            // Another cluster has taken the name.
            known.upgrades.clear();
        }
        if known == before {
            return Ok(());
        }
        atomic_file::write(&path(member), &serde_json::to_string(&known)?, 0o600)
    }

    /// Records in a member's file that backups may share packs across an upgrade. Blocks.
    pub(crate) fn allow_reuse(member: &BackupMember) -> io::Result<()> {
        let mut known = Self::load(member)?;
        match std::mem::replace(&mut known.reuses_backups, true) {
            true => Ok(()),
            false => atomic_file::write(&path(member), &serde_json::to_string(&known)?, 0o600),
        }
    }

    /// Returns the upgrade that created `system`, if the backups from before it may be reused.
    pub(crate) fn reusable_origin(&self, system: &str) -> Option<&UpgradeRecord> {
        self.origin(system).filter(|_| self.reuses_backups)
    }

    fn add(&mut self, upgrade: UpgradeRecord) {
        match self.upgrades.iter_mut().find(|known| known.new_system == upgrade.new_system) {
            Some(known) => known.reverted |= upgrade.reverted,
            None => {
                // The status shows only the last upgrade, so a reversal may have been missed.
                for known in &mut self.upgrades {
                    known.reverted |= known.old_system == upgrade.old_system;
                }
                self.upgrades.push(upgrade);
            }
        }
    }

    /// Checks whether `system` is on either side of an upgrade.
    pub(crate) fn includes(&self, system: &str) -> bool {
        self.involving(system).next().is_some()
    }

    /// Returns the upgrades from or to `system`, oldest first.
    pub(crate) fn involving(&self, system: &str) -> impl Iterator<Item = &UpgradeRecord> {
        self.upgrades.iter().filter(move |upgrade| upgrade.counterpart(system).is_some())
    }

    pub(crate) fn all(&self) -> &[UpgradeRecord] {
        &self.upgrades
    }

    /// Returns the upgrade that created `system`.
    pub(crate) fn origin(&self, system: &str) -> Option<&UpgradeRecord> {
        self.upgrades.iter().find(|upgrade| upgrade.new_system == system)
    }

    /// Checks whether the cluster had another system identifier when it was last seen. An upgrade
    /// or its reversal may then be missing here.
    pub(crate) fn is_outdated(&self, system: &str) -> bool {
        !self.system.is_empty() && self.system != system
    }
}

impl BackupMember {
    pub(crate) async fn known_upgrades(&self) -> Result<KnownUpgrades, Error> {
        let loaded = self.blocking(KnownUpgrades::load).await?;
        loaded.map_err(|error| Error::Refused(format!("could not read {FILE}: {error}")))
    }

    /// Returns the paths at which the agent keeps the files of an upgrade.
    pub(crate) async fn upgrade_paths(&self, operation: u64) -> Result<UpgradePaths, Error> {
        let layout =
            self.blocking(|member| Layout::for_data_dir(&member.data)?.for_existing_data());
        let layout = layout.await?.map_err(|error| Error::Refused(error.to_string()))?;
        Ok(UpgradePaths::new(&layout, operation))
    }
}
