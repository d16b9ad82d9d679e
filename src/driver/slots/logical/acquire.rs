//! Gets a standby its copy of a logical slot.
//!
//! Every version can load the primary's state file at startup. The files wait in memory until the
//! Raft leader restarts the standby. From version 16, a standby first tries to create the slot
//! itself, which needs no restart but works only while the consumer keeps up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use quorate_agent::driver::StartMode;
use quorate_agent::steps::slots::{ARCHIVE_SLOT, LOGICAL_RESERVE_SLOT};
use quorate_domain::member::logical_slots::{CopyRecord, LogicalSlot};
use quorate_postgres::config::conf::{ManagedSettings, SLOT_SYNC_MAJOR};
use quorate_postgres::data_dir::slot_image::{self, SlotImage};
use quorate_postgres::sql::logical_slots::SlotListing;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::status::PrimaryStatus;
use quorate_types::lock::MutexExt;
use quorate_types::{Epoch, Lsn};

use super::jobs::{Job, JobKind, SEED_TIMEOUT};
use super::{QUERY_TIMEOUT, Round, STANDBY_DECODING_MAJOR};
use crate::error::{self, Result};
use crate::slots::external::places;
use crate::{PgDatabase, blocking};

/// Minimum time before a standby restarts again for a slot whose last copy never became usable.
const RETRY_INTERVAL: Duration = Duration::from_secs(120);
/// Time after which a maintenance round leaves the remaining slots' files to the next round.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a standby has no copy of a slot yet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Obstacle {
    #[error(
        "the standby must restart to load its copy. It does so automatically if commits can \
         continue without it and the cluster is not paused; otherwise run `hactl restart` with its \
         name"
    )]
    Restart,
    #[error("the slot is being copied")]
    Copying,
    #[error("the primary has not responded")]
    NoResponse,
    #[error(
        "the standby no longer has the WAL that the slot needs; it is copied once its consumer \
         advances"
    )]
    WalMissing,
    #[error("the standby has not replayed up to the slot yet")]
    Lagging,
    #[error("the standby has a slot of its own with that name; drop it there")]
    NameTaken,
    #[error("the remaining slots are reserved for members; raise max_replication_slots")]
    NoFreeSlot,
    #[error("the standby's disk is almost full")]
    DiskFull,
    #[error("the cluster does not set wal_level = logical")]
    WalLevel,
    #[error("the last copy was not usable; the next is made within two minutes")]
    Backoff,
    #[error("could not read the slot's files on the primary: {0}")]
    Unreadable(String),
}

/// The progress toward a usable copy of one slot of one primary.
#[derive(Clone)]
pub(super) struct Acquisition {
    epoch: Epoch,
    /// The primary's slot when the acquisition began.
    slot: LogicalSlot,
    seeded_at: Option<Instant>,
    /// The files to install at the next start.
    image: Option<std::sync::Arc<SlotImage>>,
    installed_at: Option<Instant>,
}

fn has_logical_wal(parameters: &BTreeMap<String, String>) -> bool {
    parameters.get("wal_level").is_some_and(|level| level == "logical")
}

impl PgDatabase {
    /// Works toward a copy of each of the primary's slots that has none, and returns why it has
    /// none yet.
    pub(super) async fn acquire_copies(
        &self,
        session: &mut SqlSession,
        round: &mut Round<'_>,
    ) -> Result<BTreeMap<String, Obstacle>> {
        let (primary, duty) = (round.primary, round.duty);
        let own = session.slot_listing().await.map_err(error::sql)?;
        let is_missing = |name: &String| !own.logical.contains_key(name);
        {
            let state = &mut *self.state.lock_unpoisoned();
            let acquisitions = &mut state.logical_slots.acquisitions;
            acquisitions.retain(|name, known| {
                let slot = primary.slots.get(name);
                known.epoch == primary.epoch && slot.is_some_and(|s| s.decodes_like(&known.slot))
            });
            let seeds = &mut state.process.slot_jobs.seeds;
            seeds.retain(|name, _| acquisitions.contains_key(name) && is_missing(name));
        }
        let lacks_copy =
            |s: &&LogicalSlot| is_missing(&s.name) || !round.records.contains_key(&s.name);
        let missing: Vec<&LogicalSlot> = primary.slots.values().filter(lacks_copy).collect();
        let mut free = if missing.is_empty() { 0 } else { free_slots(session, round).await? };
        let (mut obstacles, mut needed_from, started) =
            (BTreeMap::new(), None::<Lsn>, Instant::now());
        for slot in missing {
            let name = &slot.name;
            let mut acquisition = self.acquisition(primary.epoch, slot);
            let obstacle = if !is_missing(name) || own.physical.contains_key(name) {
                Obstacle::NameTaken
            } else if duty.out_of_space {
                Obstacle::DiskFull
            } else if !has_logical_wal(&duty.spec.parameters) {
                Obstacle::WalLevel
            } else if free <= 0 {
                Obstacle::NoFreeSlot
            } else {
                free -= 1;
                needed_from = Some(needed_from.map_or(slot.restart, |lsn| lsn.min(slot.restart)));
                match self.tend_seed(&own, slot, &mut acquisition, free > 0, round) {
                    true => Obstacle::Copying,
                    false => self.stage_image(slot, &mut acquisition, round, started).await?,
                }
            };
            if obstacle != Obstacle::Restart {
                acquisition.image = None;
            }
            let state = &mut self.state.lock_unpoisoned().logical_slots;
            state.acquisitions.insert(name.clone(), acquisition);
            obstacles.insert(name.clone(), obstacle);
        }
        // Without this, a standby could keep removing the WAL of a consumer that lags.
        let is_reserved = own.physical.contains_key(LOGICAL_RESERVE_SLOT);
        let reserved = match needed_from {
            None if is_reserved => session.drop_slot(LOGICAL_RESERVE_SLOT).await.map(drop),
            None => Ok(()),
            Some(from) => reserve_wal(session, from.min(round.wal.replay)).await,
        };
        reserved.map_err(error::sql)?;
        Ok(obstacles)
    }

    fn acquisition(&self, epoch: Epoch, slot: &LogicalSlot) -> Acquisition {
        let state = self.state.lock_unpoisoned();
        state.logical_slots.acquisitions.get(&slot.name).cloned().unwrap_or_else(|| Acquisition {
            epoch,
            slot: slot.clone(),
            seeded_at: None,
            image: None,
            installed_at: None,
        })
    }

    /// Starts a seed for the slot, or turns it into the copy. Returns whether that is still worth
    /// waiting for.
    fn tend_seed(
        &self,
        own: &SlotListing,
        slot: &LogicalSlot,
        acquisition: &mut Acquisition,
        has_spare_slot: bool,
        round: &mut Round<'_>,
    ) -> bool {
        let Some(seeded_at) = acquisition.seeded_at else {
            // A copy of a seed would not have the primary's `two_phase` state.
            let is_possible = self.binaries.major() >= STANDBY_DECODING_MAJOR
                && slot.active
                && !slot.two_phase
                && has_spare_slot
                && acquisition.image.is_none();
            if is_possible {
                acquisition.seeded_at = Some(Instant::now());
                self.start_seed(slot);
            }
            return is_possible;
        };
        let seeds = &mut self.state.lock_unpoisoned().process.slot_jobs.seeds;
        if seeded_at.elapsed() >= SEED_TIMEOUT {
            seeds.remove(&slot.name);
        }
        let Some(seed) = seeds.get(&slot.name) else { return false };
        if let Some(created) = own.logical.get(&seed.name)
            && !created.lost
            && (Lsn(1)..=slot.confirmed).contains(&created.confirmed)
        {
            round.records.insert(slot.name.clone(), CopyRecord::new(slot.confirmed));
            let (database, kind) = (slot.database.clone(), JobKind::CopyFrom(seed.name.clone()));
            round.jobs.push(Job { slot: slot.name.clone(), database, kind });
        }
        true
    }

    /// Fetches the slot's files for the next start, if this standby could use them.
    async fn stage_image(
        &self,
        slot: &LogicalSlot,
        acquisition: &mut Acquisition,
        round: &Round<'_>,
        started: Instant,
    ) -> Result<Obstacle> {
        if acquisition.installed_at.is_some_and(|at| at.elapsed() < RETRY_INTERVAL) {
            return Ok(Obstacle::Backoff);
        }
        if slot.restart < round.wal.from {
            return Ok(Obstacle::WalMissing);
        }
        if acquisition.image.as_ref().is_none_or(|image| image.restart != slot.restart) {
            if started.elapsed() >= FETCH_TIMEOUT {
                return Ok(Obstacle::Copying);
            }
            let remote = self.remote(&round.source.address)?;
            match remote.slot_image(&slot.name, slot.restart, QUERY_TIMEOUT).await {
                Ok(Some(image)) if image.database_oid == slot.database_oid => {
                    acquisition.image = Some(image.into());
                }
                Ok(_) => return Ok(Obstacle::Copying),
                Err(error) => return Ok(Obstacle::Unreadable(error.to_string())),
            }
        }
        Ok(match &acquisition.image {
            Some(image) if image.confirmed <= round.wal.replay => Obstacle::Restart,
            _ => Obstacle::Lagging,
        })
    }

    /// Drops the slot that retains WAL for copies that are still to be made.
    pub(super) async fn release_reserved_wal(
        &self,
        session: &mut SqlSession,
        status: &PrimaryStatus,
    ) -> Result<()> {
        if status.slots.contains_key(LOGICAL_RESERVE_SLOT) {
            session.drop_slot(LOGICAL_RESERVE_SLOT).await.map_err(error::sql)?;
        }
        Ok(())
    }

    /// Installs the waiting copies in the stopped server, or removes all copies if it could not
    /// start with them.
    pub(crate) async fn install_logical_slots(
        &self,
        mode: &StartMode,
        settings: &ManagedSettings,
    ) -> Result<()> {
        let (pgdata, user) = (&self.settings.layout.pgdata, &self.user);
        // PostgreSQL would no longer advance its own copies, and SQL cannot drop them.
        if let StartMode::Following(duty) = mode
            && (duty.upstream.is_some() || !has_logical_wal(&settings.operator))
            && self.binaries.major() >= SLOT_SYNC_MAJOR
        {
            let (pgdata, user) = (pgdata.clone(), user.clone());
            let remove = move || {
                let names = slot_image::list_synced_slots(&pgdata)?;
                names.iter().try_for_each(|name| slot_image::remove_slot(&pgdata, &user, name))
            };
            blocking(remove).await?.map_err(error::file)?;
        }
        let mut records = self.load_records().await?;
        if !has_logical_wal(&settings.operator) {
            for (name, _) in records.into_iter().filter(|(_, record)| !record.original) {
                let (pgdata, user) = (pgdata.clone(), user.clone());
                let remove = move || slot_image::remove_slot(&pgdata, &user, &name);
                blocking(remove).await?.map_err(error::file)?;
            }
            return Ok(());
        }
        let epoch = match mode {
            StartMode::Following(duty) => duty.epoch,
            StartMode::Sealed { promise } => *promise,
        };
        let mut images = Vec::new();
        for (name, known) in &mut self.state.lock_unpoisoned().logical_slots.acquisitions {
            // Another primary's files may refer to WAL that is not part of this history.
            if let Some(image) = known.image.take().filter(|_| known.epoch == epoch) {
                known.installed_at = Some(Instant::now());
                records.insert(name.clone(), CopyRecord::new(image.confirmed));
                images.push(image);
            }
        }
        // Record the slots before creating them: an unrecorded one would never be verified.
        self.save_records(&records).await?;
        let configured =
            settings.operator.get("max_replication_slots").and_then(|n| n.parse().ok());
        let slots_max = configured.unwrap_or(0).max(settings.max_replication_slots) as usize;
        for image in images {
            let (pgdata, user) = (pgdata.clone(), user.clone());
            blocking(move || image.install(&pgdata, &user, slots_max))
                .await?
                .map_err(error::file)?;
        }
        Ok(())
    }
}

/// Returns the number of slots that are available for copies.
async fn free_slots(session: &mut SqlSession, round: &Round<'_>) -> Result<i64> {
    let own = session.slot_entries().await.map_err(error::sql)?;
    let max = session.setting("max_replication_slots").await.map_err(error::sql)?;
    let members = round.duty.peers.iter().map(|peer| peer.member.slot_name());
    let wanted: BTreeSet<String> =
        members.chain([ARCHIVE_SLOT, LOGICAL_RESERVE_SLOT].map(str::to_owned)).collect();
    Ok(places(max.and_then(|n| n.parse().ok()).unwrap_or(0), &own, &wanted))
}

/// Retains the WAL that the standby has now, and releases what is before `from`.
async fn reserve_wal(
    session: &mut SqlSession,
    from: Lsn,
) -> std::result::Result<(), quorate_postgres::sql::connection::Error> {
    session.create_slot(LOGICAL_RESERVE_SLOT, true).await?;
    let sql = format!(
        "SELECT pg_replication_slot_advance(slot_name, '{from}') FROM pg_get_replication_slots() \
         WHERE slot_name = '{LOGICAL_RESERVE_SLOT}' AND restart_lsn < '{from}'"
    );
    session.query(&sql).await.map(drop)
}
