//! Carries logical replication slots across a major version upgrade.
//!
//! The new version cannot decode the old WAL, so a slot is created again by name before the first
//! write. That loses nothing only if its consumer has confirmed every change. Before PostgreSQL 17,
//! `confirmed_flush_lsn` is not reliably saved at shutdown, so it is read just before. The WAL up to
//! the shutdown checkpoint then shows whether a change followed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use quorate_agent::driver::{CheckScope, Error};
use quorate_domain::member::logical_slots::LogicalSlot as LiveSlot;
use quorate_domain::state::alarm::NoticeCode;
use quorate_domain::state::upgrade::MemberCheck;
use quorate_pgwire::quote;
use quorate_postgres::data_dir::slot_image;
use quorate_postgres::sql::connection::{self, LocalTarget};
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::tools::controldata;
use quorate_postgres::upgrade::package::{LogicalSlot, Manifest};
use quorate_postgres::wal::logical_changes::{ChangeScan, WalSource};
use quorate_types::Lsn;
use quorate_types::lock::MutexExt;
use tracing::{info, warn};

use crate::error::{self, Result};
use crate::slots::logical::force_drop;
use crate::{PgDatabase, STATEMENT_TIMEOUT, blocking};

/// How long the shutdown waits for consumers. A walsender asks for a reply after 5 s.
const CONSUMER_TIMEOUT: Duration = Duration::from_secs(7);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for creating a slot, which waits for running transactions.
const CREATE_TIMEOUT: Duration = Duration::from_secs(5);
const CREATE_ATTEMPTS: u32 = 2;
const DUPLICATE_OBJECT: &str = "42710";

const WAL_END_SQL: &str = "\
SELECT pg_current_wal_flush_lsn() AS lsn,
 pg_size_bytes(current_setting('wal_segment_size')) AS segment_bytes";

/// The logical slots of a primary that is about to be upgraded. Without this state, an upgrade with
/// logical slots is aborted.
#[derive(Default)]
pub(crate) struct UpgradeSlotState {
    /// The upgrade for which the next shutdown waits for consumers, and its `accept_slot_loss`.
    pending: Option<(u64, bool)>,
    /// The output plugins that the check has tested.
    pub(super) checked_plugins: BTreeSet<String>,
    /// The slots as last seen on the running server.
    slots: BTreeMap<String, LiveSlot>,
    /// Those whose consumers awaited a check after a failover. The new version cannot make it.
    unchecked: BTreeSet<String>,
    /// By database OID.
    scans: BTreeMap<u32, ChangeScan>,
}

fn unchecked_slot(name: &str) -> String {
    format!(
        "logical replication slot {name} has a consumer that has not been checked since a failover; \
         let it connect, drop the slot, or use --accept-slot-loss"
    )
}

impl PgDatabase {
    /// Reports the logical slots that would lose changes.
    pub(super) async fn check_logical_slots(
        &self,
        session: &mut SqlSession,
        accept_slot_loss: bool,
        check: &mut MemberCheck,
    ) -> Result<()> {
        self.state.lock_unpoisoned().upgrade_slots = UpgradeSlotState::default();
        let (slots, unread, _) = self.survey_slots(session).await?;
        let unchecked = self.state.lock_unpoisoned().upgrade_slots.unchecked.clone();
        for LiveSlot { name, active, lost, .. } in &slots {
            let slot = format!("logical replication slot {name}");
            let is_unchecked = unchecked.contains(name);
            match (unread.contains(name) && !active, accept_slot_loss) {
                _ if *lost => check.warnings.push(format!("{slot} is invalid and will be dropped")),
                (false, false) if is_unchecked => check.obstacles.push(unchecked_slot(name)),
                (false, true) if is_unchecked => check.warnings.push(format!(
                    "{slot} will be dropped unless its consumer connects first, because it has not \
                     been checked since a failover"
                )),
                (true, false) => check.obstacles.push(format!(
                    "{slot} has unread changes and no active consumer; start the consumer, drop \
                     the slot, or use --accept-slot-loss"
                )),
                (true, true) => check.warnings.push(format!(
                    "{slot} has unread changes and will be dropped; resynchronize its consumer"
                )),
                (false, _) => check.warnings.push(format!(
                    "{slot} is kept if its consumer confirms all changes within {} s after writes \
                     pause; stop writers that bypass the proxy first",
                    CONSUMER_TIMEOUT.as_secs()
                )),
            }
        }
        Ok(())
    }

    /// Makes the next shutdown of this primary wait for logical consumers.
    pub(super) fn expect_upgrade_shutdown(&self, scope: &CheckScope, checked: &[LogicalSlot]) {
        let state = &mut self.state.lock_unpoisoned().upgrade_slots;
        state.pending = Some((scope.operation, scope.accept_slot_loss));
        state.checked_plugins = checked.iter().map(|slot| slot.plugin.clone()).collect();
    }

    /// Before the shutdown for an upgrade, lets logical consumers catch up and records how far they
    /// are. After a failure, [`PgDatabase::slots_to_carry`] uses the earlier, lower LSNs.
    pub(crate) async fn await_logical_consumers(&self) {
        let pending = self.state.lock_unpoisoned().upgrade_slots.pending;
        let Some((operation, accept_slot_loss)) = pending else { return };
        // The files of an aborted upgrade are removed.
        let work_dir = self.upgrade_paths(operation).work_dir();
        if blocking(move || work_dir.exists()).await == Ok(false) {
            self.state.lock_unpoisoned().upgrade_slots = UpgradeSlotState::default();
            return;
        }
        let wait = async {
            let mut session = SqlSession::new(self.target(), STATEMENT_TIMEOUT);
            let mut first_end = None;
            loop {
                let (slots, unread, end) = self.survey_slots(&mut session).await?;
                // A client that bypasses the proxy may never stop writing.
                let goal = *first_end.get_or_insert(end);
                let is_awaited = |slot: &LiveSlot| {
                    unread.contains(&slot.name)
                        && slot.confirmed < goal
                        && (slot.active || !accept_slot_loss)
                };
                if !slots.iter().any(is_awaited) {
                    return Ok::<_, Error>(());
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        match tokio::time::timeout(CONSUMER_TIMEOUT, wait).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => warn!(%error, "could not read the logical slots before the upgrade"),
            Err(_) => warn!("logical consumers did not confirm all changes before the upgrade"),
        }
    }

    /// Returns the persistent logical slots of the running primary, the names of those with unread
    /// changes, and the end of WAL.
    async fn survey_slots(
        &self,
        session: &mut SqlSession,
    ) -> Result<(Vec<LiveSlot>, BTreeSet<String>, Lsn)> {
        let mut listed = session.slot_listing().await.map_err(error::sql)?.logical;
        listed.retain(|_, slot| !slot.temporary && (slot.lost || slot.confirmed > Lsn(0)));
        let slots: Vec<LiveSlot> = listed.values().cloned().collect();
        let Some(unchecked) = self.unchecked_consumers().or(slots.is_empty().then(BTreeSet::new))
        else {
            let text = "the check of logical consumers is not loaded yet; try again";
            return Err(Error::NotReady(text.to_owned()));
        };
        {
            let state = &mut self.state.lock_unpoisoned().upgrade_slots;
            (state.slots, state.unchecked) = (listed, unchecked);
        }
        if slots.is_empty() {
            return Ok(Default::default());
        }
        let row = session.row(WAL_END_SQL).await.map_err(error::sql)?;
        let end = row.lsn("lsn").map_err(error::sql)?;
        let segment_bytes = row.parse("segment_bytes").map_err(error::sql)?;
        let unread = self.find_unread_slots(&slots, segment_bytes, end).await?;
        Ok((slots, unread, end))
    }

    async fn find_unread_slots(
        &self,
        slots: &[LiveSlot],
        segment_bytes: u64,
        until: Lsn,
    ) -> Result<BTreeSet<String>> {
        let mut databases: BTreeMap<u32, Vec<&LiveSlot>> = BTreeMap::new();
        for slot in slots.iter().filter(|slot| !slot.lost && slot.confirmed < until) {
            databases.entry(slot.database_oid).or_default().push(slot);
        }
        let (dir, major) = (self.settings.layout.wal_dir(), self.binaries.major());
        let mut unread = BTreeSet::new();
        for (database, slots) in databases {
            let restart = slots.iter().map(|slot| slot.restart).min().unwrap_or(until);
            let confirmed = slots.iter().map(|slot| slot.confirmed).max().unwrap_or(until);
            let earlier = self.state.lock_unpoisoned().upgrade_slots.scans.get(&database).cloned();
            let mut scan = earlier.unwrap_or_else(|| ChangeScan::new(database));
            let wal = WalSource { dir: dir.clone(), segment_bytes, major };
            let read = move || scan.advance(&wal, restart, confirmed, until).map(|()| scan);
            let scan = blocking(read).await?.map_err(|e| {
                Error::Failed(format!("could not look for unread changes of logical slots: {e}"))
            })?;
            let behind = slots.iter().filter(|slot| scan.has_unread(slot.confirmed));
            unread.extend(behind.map(|slot| slot.name.clone()));
            self.state.lock_unpoisoned().upgrade_slots.scans.insert(database, scan);
        }
        Ok(unread)
    }

    /// Returns the logical slots of the stopped primary that the new version must have. With
    /// `accept_slot_loss`, a slot whose consumer could skip changes is left out, so that it fails
    /// instead.
    ///
    /// # Errors
    /// There is such a slot, and `accept_slot_loss` is not set.
    pub async fn slots_to_carry(&self, accept_slot_loss: bool) -> Result<Vec<LogicalSlot>> {
        let pgdata = &self.settings.layout.pgdata;
        let dir = pgdata.clone();
        let stored = blocking(move || slot_image::read_logical_slots(&dir)).await?;
        let (mut seen, unchecked) = {
            let state = &mut self.state.lock_unpoisoned().upgrade_slots;
            state.pending = None;
            (state.slots.clone(), state.unchecked.clone())
        };
        let mut slots = Vec::new();
        for (name, image) in stored.map_err(error::file)? {
            match (seen.remove(&name), image) {
                (Some(slot), _) if slot.lost => self.note_dropped_slot(&name, "it was invalid"),
                (Some(_), _) if unchecked.contains(&name) => match accept_slot_loss {
                    true => self.note_dropped_slot(&name, "its consumer was not checked"),
                    false => return Err(Error::Failed(unchecked_slot(&name))),
                },
                (Some(slot), Some(image)) if slot.database_oid == image.database_oid => {
                    let confirmed = slot.confirmed.max(image.confirmed);
                    slots.push(LiveSlot { confirmed, restart: image.restart, ..slot });
                }
                _ => {
                    return Err(Error::Failed(format!(
                        "the state of logical replication slot {name} at the shutdown is unknown; \
                         run the upgrade again"
                    )));
                }
            }
        }
        if slots.is_empty() {
            return Ok(Vec::new());
        }
        let control = controldata::read(&self.binaries, &self.user, pgdata).await;
        let control = control.map_err(error::control)?;
        let unread =
            self.find_unread_slots(&slots, control.segment_bytes, control.checkpoint).await?;
        if !unread.is_empty() && !accept_slot_loss {
            return Err(Error::Failed(format!(
                "logical replication slots have unread changes: {}; let their consumers catch up \
                 and stop writers that bypass the proxy, or use --accept-slot-loss",
                Vec::from_iter(unread).join(", ")
            )));
        }
        unread.iter().for_each(|name| self.note_dropped_slot(name, "it had unread changes"));
        let carried = slots.into_iter().filter(|slot| !unread.contains(&slot.name));
        Ok(carried.map(definition).collect())
    }

    fn note_dropped_slot(&self, name: &str, reason: &str) {
        let text = format!(
            "the upgrade does not keep logical replication slot {name}: {reason}; recreate it and \
             resynchronize its consumer"
        );
        warn!("{text}");
        self.queue_notice(NoticeCode::SlotDropped, text);
    }

    /// Creates the old primary's slots. Call it only before the first write on the new version.
    pub(super) async fn create_carried_slots(&self, manifest: &Manifest) -> Result<()> {
        let target = self.target();
        let mut session = SqlSession::new(target.clone(), CREATE_TIMEOUT);
        for name in &manifest.primary.physical_slots {
            // It retains no WAL until its client returns, which may never happen.
            if let Err(error) = session.create_slot(name, false).await {
                warn!(name, %error, "could not create a physical slot from before the upgrade");
            }
        }
        if manifest.slots.is_empty() {
            return Ok(());
        }
        let started = Instant::now();
        for slot in &manifest.slots {
            let mut created = create_logical_slot(&target, slot).await;
            for _ in 1..CREATE_ATTEMPTS {
                if created.is_err() {
                    created = create_logical_slot(&target, slot).await;
                }
            }
            if let Err(error) = created {
                self.note_dropped_slot(&slot.name, &error.to_string());
            }
        }
        self.drop_overtaken_slots(manifest).await?;
        info!(elapsed = ?started.elapsed(), "created the logical slots from before the upgrade");
        Ok(())
    }

    /// Drops the new slots that have missed a change. Background workers, and sessions that
    /// override the read-only default, can write before the slots exist.
    async fn drop_overtaken_slots(&self, manifest: &Manifest) -> Result<()> {
        let mut session = SqlSession::new(self.target(), CREATE_TIMEOUT);
        let created = session.slot_listing().await.map_err(error::sql)?.logical;
        let row = session.row(WAL_END_SQL).await.map_err(error::sql)?;
        let segment_bytes = row.parse("segment_bytes").map_err(error::sql)?;
        for slot in manifest.slots.iter().filter_map(|slot| created.get(&slot.name)) {
            // A consumer that has already resumed may have confirmed later changes.
            let (start, until) = (manifest.start, slot.restart);
            let dir = self.settings.layout.wal_dir();
            let wal = WalSource { dir, segment_bytes, major: manifest.to };
            let mut scan = ChangeScan::new(slot.database_oid);
            let read = move || scan.advance(&wal, start, start, until).map(|()| scan);
            let reason = match blocking(read).await? {
                // A new slot also omits the transactions that are open at its `restart_lsn`.
                Ok(scan) if !scan.has_unread(start) && !scan.has_open_changes() => continue,
                Ok(_) => "a write preceded its creation".to_owned(),
                Err(error) => format!("a write may have preceded its creation ({error})"),
            };
            force_drop(&mut session, &slot.name).await.map_err(error::sql)?;
            self.note_dropped_slot(&slot.name, &reason);
        }
        Ok(())
    }
}

pub(super) fn definition(slot: LiveSlot) -> LogicalSlot {
    let LiveSlot { name, plugin, database, two_phase, native: failover, .. } = slot;
    LogicalSlot { name, plugin, database, two_phase, failover }
}

pub(super) async fn create_logical_slot(
    target: &LocalTarget,
    slot: &LogicalSlot,
) -> std::result::Result<(), connection::Error> {
    let sql = format!(
        "SET statement_timeout = {}; \
         SELECT pg_create_logical_replication_slot({}, {}, false, {}{})",
        CREATE_TIMEOUT.as_millis(),
        quote::literal(&slot.name),
        quote::literal(&slot.plugin),
        slot.two_phase,
        // The argument exists since version 17.
        if slot.failover { ", true" } else { "" }
    );
    let target = target.with_database(&slot.database);
    match SqlSession::new(target, CREATE_TIMEOUT + STATEMENT_TIMEOUT).query(&sql).await {
        Err(connection::Error::Server { code, .. }) if code == DUPLICATE_OBJECT => Ok(()),
        result => result.map(drop),
    }
}
