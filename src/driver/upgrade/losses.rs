//! Accounts for the objects that only the old primary has: replication slots and unlogged tables.
//!
//! The conversion lists them in the manifest. A primary of the new version compares that list with
//! what it has before it accepts writes, and records the difference for an alarm.

use std::collections::BTreeSet;

use quorate_agent::driver::Error;
use quorate_agent::steps::slots::SLOT_PREFIX;
use quorate_domain::state::alarm::NoticeCode;
use quorate_domain::status::upgrade_losses::UpgradeLosses;
use quorate_host::fs;
use quorate_postgres::data_dir::slot_image;
use quorate_postgres::files;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::upgrade::convert::Converted;
use quorate_postgres::upgrade::package::{self, Manifest};
use quorate_types::SystemId;
use quorate_types::lock::MutexExt;

use crate::error::{self, Result};
use crate::{PgDatabase, STATEMENT_TIMEOUT, blocking};

/// File in the state directory. Its first line is the system identifier for which the slots were
/// created, and each further line names a loss.
const RECORD_FILE: &str = "upgraded-slots";

impl PgDatabase {
    /// Completes the manifest from the stopped primary. Fails if a slot that appeared after the
    /// check would be lost without the operator's consent.
    pub(super) async fn list_primary_objects(
        &self,
        converted: &mut Converted,
        accept_slot_loss: bool,
    ) -> Result<()> {
        let checked_plugins = self.state.lock_unpoisoned().upgrade_slots.checked_plugins.clone();
        let Manifest { slots, primary, .. } = &mut converted.manifest;
        for slot in slots.iter().filter(|_| !accept_slot_loss) {
            let risk = if !checked_plugins.contains(&slot.plugin) {
                "has an output plugin that the check has not tested"
            } else if converted.subscribing_databases.contains(&slot.database) {
                "would miss the writes of a subscription that the check has not seen"
            } else {
                continue;
            };
            let name = &slot.name;
            let why = format!("logical replication slot {name} {risk}; run the upgrade again");
            return Err(Error::Failed(why));
        }
        let old_files = primary.unlogged.iter().map(|file| file.old.clone()).collect();
        primary.unlogged_bytes = self.total_bytes(old_files).await?;
        let pgdata = self.settings.layout.pgdata.clone();
        let list = move || {
            (slot_image::list_physical_slots(&pgdata), slot_image::read_logical_slots(&pgdata))
        };
        let (physical, logical) = blocking(list).await?;
        primary.physical_slots = physical.map_err(error::file)?;
        primary.physical_slots.retain(|name| !name.starts_with(SLOT_PREFIX));
        // Otherwise only invalid slots are left out, which were lost before the upgrade.
        if accept_slot_loss {
            let names = logical.map_err(error::file)?.into_iter().map(|(name, _)| name);
            primary.dropped_slots = names.filter(|n| slots.iter().all(|s| s.name != *n)).collect();
        }
        Ok(())
    }

    /// Adds the sizes of those files in the data directory that exist.
    async fn total_bytes(&self, names: Vec<String>) -> Result<u64> {
        let pgdata = self.settings.layout.pgdata.clone();
        let bytes = move |name: String| fs::metadata(pgdata.join(name)).map_or(0, |m| m.len());
        blocking(move || names.into_iter().map(bytes).sum()).await
    }

    /// See [`quorate_agent::driver::MajorUpgrade::restore_upgraded_slots`].
    pub(crate) async fn restore_upgraded_slots(
        &self,
        operation: u64,
        is_first: bool,
    ) -> Result<()> {
        let path = self.upgrade_paths(operation).package_file();
        let manifest = match blocking(move || package::read_manifest(&path)).await? {
            Ok(manifest) => manifest,
            // A re-cloned member has no package.
            Err(_) if !is_first => return Ok(()),
            Err(error) => {
                let text = format!(
                    "could not read the list of replication slots from before the upgrade: \
                     {error}; recreate any that are missing"
                );
                self.queue_notice(NoticeCode::SlotDropped, text);
                return Ok(());
            }
        };
        let Manifest { slots, primary, system_id, .. } = &manifest;
        let mut expected: BTreeSet<String> = slots.iter().map(|slot| slot.name.clone()).collect();
        expected.extend(primary.physical_slots.iter().chain(&primary.dropped_slots).cloned());
        // Writes can be enabled again in the same epoch. A slot created then would skip changes.
        if (expected.is_empty() && primary.unlogged.is_empty())
            || self.read_losses(*system_id).await?.is_some()
        {
            return Ok(());
        }
        self.running()?;
        if is_first {
            self.create_carried_slots(&manifest).await;
        }
        let new_files = primary.unlogged.iter().map(|file| file.new.clone()).collect();
        let unlogged = self.total_bytes(new_files).await? < primary.unlogged_bytes;
        let losses = UpgradeLosses { slots: self.missing_slots(expected).await?, unlogged };
        self.save_losses(*system_id, &losses).await
    }

    /// See [`quorate_agent::driver::MajorUpgrade::upgrade_losses`].
    pub(crate) async fn upgrade_losses(&self, system_id: SystemId) -> Result<UpgradeLosses> {
        let mut losses = self.read_losses(system_id).await?.unwrap_or_default();
        let missing = self.missing_slots(losses.slots.clone()).await?;
        if missing != losses.slots {
            losses.slots = missing;
            self.save_losses(system_id, &losses).await?;
        }
        Ok(losses)
    }

    async fn missing_slots(&self, mut names: BTreeSet<String>) -> Result<BTreeSet<String>> {
        if !names.is_empty() {
            let mut session = SqlSession::new(self.target(), STATEMENT_TIMEOUT);
            let found = session.slot_listing().await.map_err(error::sql)?;
            names.retain(|n| !found.logical.contains_key(n) && !found.physical.contains_key(n));
        }
        Ok(names)
    }

    async fn read_losses(&self, system_id: SystemId) -> Result<Option<UpgradeLosses>> {
        let path = self.settings.state_dir.join(RECORD_FILE);
        let found = blocking(move || files::read_if_exists(&path)).await?.map_err(error::file)?;
        let text = String::from_utf8(found.unwrap_or_default()).unwrap_or_default();
        let mut lines = text.lines();
        let is_current = lines.next() == Some(system_id.to_string().as_str());
        Ok(is_current.then(|| UpgradeLosses::from_subjects(lines)))
    }

    async fn save_losses(&self, system_id: SystemId, losses: &UpgradeLosses) -> Result<()> {
        let mut text = system_id.to_string();
        text.extend(losses.subjects().flat_map(|subject| ["\n", subject]));
        let (path, owner) = (self.settings.state_dir.join(RECORD_FILE), self.owner.clone());
        let save = move || files::write_atomic(&path, text.as_bytes(), 0o600, &owner);
        blocking(save).await?.map_err(error::file)
    }
}
