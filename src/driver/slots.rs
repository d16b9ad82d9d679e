//! Replication slots of the running PostgreSQL.
//!
//! Manages the archive slot, and implements the calls with which `crate::agent::steps::slots`
//! maintains the other members' slots.

pub(crate) mod external;
pub(crate) mod logical;
pub(crate) mod member;

use std::time::Duration;

use quorate_agent::driver::{MaintenanceInput, MaintenanceResult};
use quorate_agent::steps::slots::{
    self, ARCHIVE_SLOT, SLOT_PREFIX, SlotAction, SlotState, advance_target,
};
use quorate_domain::state::alarm::{Alarm, AlarmCode, NoticeCode};
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::status::{PrimaryStatus, ReplicationSlot};
use quorate_postgres::sql::{connection, slot_xmin};
use quorate_types::lock::MutexExt;
use quorate_types::{Lsn, MemberName};

use crate::archive::WalRetention;
use crate::slots::member::SlotPurpose;
use crate::{PgDatabase, awake};

/// Timeout for releasing a slot's `xmin`.
const RELEASE_XMIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Chooses the action for the replication slot that retains WAL for the archive. `end` is the
/// highest LSN that the slot can advance to. On a full disk the slot is dropped, so that it retains
/// no WAL.
fn archive_slot_action(
    slot: Option<&ReplicationSlot>,
    retention: WalRetention,
    out_of_space: bool,
    end: Option<Lsn>,
) -> SlotAction {
    match (slot, retention) {
        (Some(_), WalRetention::Nothing) => SlotAction::Drop,
        (Some(_), _) if out_of_space => SlotAction::Drop,
        (Some(slot), WalRetention::From(_)) if slot.wal_status.as_deref() == Some("lost") => {
            SlotAction::Recreate
        }
        (Some(slot), WalRetention::From(from)) => {
            advance_target(slot, end, Some(&from)).map_or(SlotAction::Keep, SlotAction::Advance)
        }
        (None, WalRetention::From(_)) if !out_of_space => SlotAction::Create,
        // This includes unknown archive progress: the slot may retain the only copy.
        _ => SlotAction::Keep,
    }
}

fn reserved_prefix_alarm(name: &str) -> Alarm {
    let text = format!(
        "replication slot {name} has the reserved prefix {SLOT_PREFIX} but belongs to no member, \
         so it is not copied to standbys and a failover would lose it; create it under another \
         name, then run SELECT pg_drop_replication_slot('{name}')"
    );
    Alarm::with_subject(AlarmCode::SlotHoldsWal, format!("reserved name {name}"), text)
}

/// Replication slot operations, executed on one SQL session.
struct SessionSlots<'a> {
    database: &'a PgDatabase,
    session: &'a mut SqlSession,
}

impl slots::SlotOps for SessionSlots<'_> {
    type Error = connection::Error;

    fn is_in_use(error: &connection::Error) -> bool {
        // object_in_use
        matches!(error, connection::Error::Server { code, .. } if code == "55006")
    }

    fn with_state<T>(&self, f: impl FnOnce(&mut SlotState) -> T) -> T {
        f(&mut self.database.state.lock_unpoisoned().process.slots)
    }

    fn note(&self, code: NoticeCode, text: String) {
        self.database.queue_notice(code, text);
    }

    async fn create(&mut self, name: &str) -> Result<bool, connection::Error> {
        self.database.create_member_slot(self.session, name, SlotPurpose::Maintenance).await
    }

    async fn recreate(&mut self, name: &str) -> Result<(), connection::Error> {
        self.session.drop_slot(name).await?;
        self.session.create_slot(name, true).await.map(drop)
    }

    async fn remove(&mut self, name: &str) -> Result<bool, connection::Error> {
        self.session.drop_slot(name).await
    }

    async fn advance(&mut self, name: &str, to: Lsn) -> Result<(), connection::Error> {
        self.session.advance_slot(name, to).await
    }

    async fn release_xmin(&mut self, name: &str) -> Result<(), connection::Error> {
        let login = &self.database.settings.keyring.logins.active().replication.clone();
        Box::pin(slot_xmin::release_xmin(self.session, login, name, RELEASE_XMIN_TIMEOUT)).await?;
        Ok(())
    }
}

impl PgDatabase {
    /// Creates, advances, releases and drops the other members' slots. `replay` is a standby's
    /// replay LSN, or `None` on a primary.
    pub(super) async fn maintain_slots(
        &self,
        session: &mut SqlSession,
        status: &PrimaryStatus,
        replay: Option<Lsn>,
        duty: &MaintenanceInput,
        result: &mut MaintenanceResult,
    ) {
        let mut own = SessionSlots { database: self, session };
        let foreign =
            slots::maintain(&mut own, &status.slots, replay, duty, awake(), &mut result.problems)
                .await;
        result.alarms.extend(foreign.iter().map(|name| reserved_prefix_alarm(name)));
        if let Err(e) = self.maintain_archive_slot(session, status, replay, duty).await {
            result
                .problems
                .push(format!("could not maintain replication slot {ARCHIVE_SLOT}: {e}"));
        }
    }

    /// Maintains the replication slot that retains unarchived WAL. PostgreSQL itself retains such
    /// WAL only on the primary. A standby would remove it and could not archive it after a
    /// failover, and so would a former primary once it is a standby.
    async fn maintain_archive_slot(
        &self,
        session: &mut SqlSession,
        status: &PrimaryStatus,
        replay: Option<Lsn>,
        duty: &MaintenanceInput,
    ) -> Result<(), connection::Error> {
        let slot = status.slots.get(ARCHIVE_SLOT);
        let end = replay.or(status.flush);
        if slot.is_some() {
            // Reread it after reading the LSN, which may be on a timeline that was unknown at the
            // last check.
            self.read_backup_status().await;
        }
        let retention = self.state.lock_unpoisoned().archive.retention(end.unwrap_or_default());
        match archive_slot_action(slot, retention, duty.out_of_space, end) {
            SlotAction::Drop => {
                session.drop_slot(ARCHIVE_SLOT).await?;
                if retention != WalRetention::Nothing && replay.is_some() {
                    let text = "out of disk space: WAL that is not archived yet is now retained \
                                only on the primary";
                    self.queue_notice(NoticeCode::SlotDropped, text.to_owned());
                }
            }
            SlotAction::Recreate => {
                session.drop_slot(ARCHIVE_SLOT).await?;
                session.create_slot(ARCHIVE_SLOT, true).await?;
            }
            SlotAction::Advance(to) => session.advance_slot(ARCHIVE_SLOT, to).await?,
            SlotAction::Create => _ = session.create_slot(ARCHIVE_SLOT, true).await?,
            SlotAction::Keep | SlotAction::ReleaseXmin => {}
        }
        Ok(())
    }

    /// Advances the slots of members that stream from another standby, which need only the WAL
    /// after their current LSN. Otherwise an unused slot on a primary stays in place for a
    /// returning member.
    pub(super) async fn advance_slots(
        &self,
        members: &[(MemberName, Lsn)],
    ) -> crate::error::Result<()> {
        self.running()?;
        let mut session = self.take_worker_session();
        let slots = session.slots().await.map_err(crate::error::sql)?;
        for (member, at) in members {
            let slot = slots.get(&member.slot_name());
            if let Some((slot, to)) =
                slot.and_then(|s| Some((s, advance_target(s, Some(*at), Some(at))?)))
            {
                session.advance_slot(&slot.name, to).await.map_err(crate::error::sql)?;
            }
        }
        self.worker_session.put(session);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn slot() -> ReplicationSlot {
        ReplicationSlot {
            name: ARCHIVE_SLOT.into(),
            physical: true,
            temporary: false,
            active_pid: None,
            restart_lsn: Some(Lsn(10 * MIB)),
            wal_status: Some("reserved".into()),
            holds_xmin: false,
        }
    }

    #[test]
    fn retains_wal_that_may_be_the_only_copy() {
        let (unused, lost) =
            (slot(), ReplicationSlot { wal_status: Some("lost".into()), ..slot() });
        let (from, end) = (WalRetention::From(Lsn(15 * MIB)), Some(Lsn(20 * MIB)));
        // Slot, retention, out of space, expected action.
        let table = [
            (Some(&unused), WalRetention::Unknown, false, SlotAction::Keep),
            (Some(&lost), WalRetention::Unknown, false, SlotAction::Keep),
            (Some(&unused), WalRetention::Unknown, true, SlotAction::Drop),
            (Some(&unused), WalRetention::Nothing, false, SlotAction::Drop),
            (Some(&unused), from, false, SlotAction::Advance(Lsn(15 * MIB))),
            (Some(&unused), from, true, SlotAction::Drop),
            (Some(&lost), from, false, SlotAction::Recreate),
            (None, from, false, SlotAction::Create),
            (None, from, true, SlotAction::Keep),
            (None, WalRetention::Unknown, false, SlotAction::Keep),
            (None, WalRetention::Nothing, false, SlotAction::Keep),
        ];
        for (slot, retention, out_of_space, expected) in table {
            let done = archive_slot_action(slot, retention, out_of_space, end);
            assert_eq!(done, expected, "{slot:?} {retention:?} {out_of_space}");
        }
    }
}
