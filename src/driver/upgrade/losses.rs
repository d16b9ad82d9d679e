//! Accounts for the objects that only the old primary has: replication slots and unlogged tables.
//! See [`quorate_domain::state::upgrade::LossRecord`].

use quorate_agent::driver::Error;
use quorate_agent::steps::slots::SLOT_PREFIX;
use quorate_domain::state::alarm::NoticeCode;
use quorate_domain::state::upgrade::PrimaryContents;
use quorate_postgres::data_dir::slot_image;
use quorate_postgres::files;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::upgrade::convert::Converted;
use quorate_postgres::upgrade::package::{self, Manifest};
use quorate_types::lock::MutexExt;

use crate::error::{self, Result};
use crate::{PgDatabase, STATEMENT_TIMEOUT, blocking};

/// File in the state directory with the system identifier for which the slots were created.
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
        let pgdata = self.settings.layout.pgdata.clone();
        let physical = blocking(move || slot_image::list_physical_slots(&pgdata)).await?;
        primary.physical_slots = physical.map_err(error::file)?;
        primary.physical_slots.retain(|name| !name.starts_with(SLOT_PREFIX));
        Ok(())
    }

    /// See [`quorate_agent::driver::MajorUpgrade::restore_upgraded_slots`].
    pub(crate) async fn restore_upgraded_slots(&self, operation: u64) -> Result<()> {
        let path = self.upgrade_paths(operation).package_file();
        let manifest = match blocking(move || package::read_manifest(&path)).await? {
            Ok(manifest) => manifest,
            Err(error) => {
                let text = format!(
                    "could not read the list of replication slots from before the upgrade: \
                     {error}; recreate any that are missing"
                );
                self.queue_notice(NoticeCode::SlotDropped, text);
                return Ok(());
            }
        };
        if manifest.slots.is_empty() && manifest.primary.physical_slots.is_empty() {
            return Ok(());
        }
        let path = self.settings.state_dir.join(RECORD_FILE);
        let (record, system_id) = (path.clone(), manifest.system_id.to_string().into_bytes());
        let found = blocking(move || files::read_if_exists(&record)).await?.map_err(error::file)?;
        // Writes can be enabled again in the same epoch. A slot created then would skip changes.
        if found.as_ref() == Some(&system_id) {
            return Ok(());
        }
        self.running()?;
        self.create_carried_slots(&manifest).await?;
        let owner = self.owner.clone();
        let save = move || files::write_atomic(&path, &system_id, 0o600, &owner);
        blocking(save).await?.map_err(error::file)
    }

    /// See [`quorate_agent::driver::MajorUpgrade::primary_contents`].
    pub(crate) async fn primary_contents(&self) -> Result<PrimaryContents> {
        let mut session = SqlSession::new(self.target(), STATEMENT_TIMEOUT);
        let found = session.slot_listing().await.map_err(error::sql)?;
        Ok(PrimaryContents {
            slots: found.logical.into_keys().chain(found.physical.into_keys()).collect(),
            unlogged_from: self.state.lock_unpoisoned().process.unlogged_from,
        })
    }
}
