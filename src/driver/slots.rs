//! Replication slots of the running PostgreSQL.
//!
//! Manages the archive slot, and implements the calls with which `crate::agent::steps::slots`
//! maintains the other members' slots.

use std::time::Duration;

use quorate_agent::driver::{Upkeep, UpkeepDuty};
use quorate_agent::steps::slots::{self, ARCHIVE, PREFIX, Step, Watch, target};
use quorate_domain::alarm::{Alarm, AlarmCode, NoticeCode};
use quorate_postgres::sql::Session;
use quorate_postgres::status::{PrimaryStatus, Slot};
use quorate_postgres::{connect, feedback};
use quorate_types::{Lsn, MemberName};

use crate::archive::Wanted;
use crate::member_slot::Need;
use crate::{PgDatabase, awake, lock};

/// Timeout for releasing a slot's `xmin`.
const RELEASE: Duration = Duration::from_secs(1);

/// Chooses the action for the slot that retains WAL for the archive. `end` is the highest LSN that
/// it can advance to. On a full disk nothing is retained.
fn step_for_archive(
    slot: Option<&Slot>,
    wanted: Wanted,
    out_of_space: bool,
    end: Option<Lsn>,
) -> Step {
    match (slot, wanted) {
        (Some(_), Wanted::Nothing) => Step::Drop,
        (Some(_), _) if out_of_space => Step::Drop,
        (Some(slot), Wanted::From(_)) if slot.wal_status.as_deref() == Some("lost") => Step::Remake,
        (Some(slot), Wanted::From(from)) => {
            target(slot, end, Some(&from)).map_or(Step::Leave, Step::Advance)
        }
        (None, Wanted::From(_)) if !out_of_space => Step::Make,
        // This includes unknown archive progress: the slot may retain the only copy.
        _ => Step::Leave,
    }
}

fn reserved_prefix(name: &str) -> Alarm {
    let text = format!(
        "slot {name} has the reserved prefix {PREFIX} and belongs to no member, so it is not copied \
         to standbys and a failover loses it; create it under another name, then run SELECT \
         pg_drop_replication_slot('{name}')"
    );
    Alarm::about(AlarmCode::SlotHoldsWal, format!("reserved name {name}"), text)
}

/// Slot operations on one session.
struct Kept<'a> {
    database: &'a PgDatabase,
    session: &'a mut Session,
}

impl slots::Slots for Kept<'_> {
    type Error = connect::Error;

    fn is_in_use(error: &connect::Error) -> bool {
        // object_in_use
        matches!(error, connect::Error::Server { code, .. } if code == "55006")
    }

    fn watch<T>(&self, look: impl FnOnce(&mut Watch) -> T) -> T {
        look(&mut lock(&self.database.memory).life.slots)
    }

    fn note(&self, code: NoticeCode, text: String) {
        self.database.note(code, text);
    }

    async fn make(&mut self, name: &str) -> Result<bool, connect::Error> {
        self.database.make_member_slot(self.session, name, Need::Upkeep).await
    }

    async fn remake(&mut self, name: &str) -> Result<(), connect::Error> {
        self.session.drop_slot(name).await?;
        self.session.create_slot(name, true).await.map(drop)
    }

    async fn remove(&mut self, name: &str) -> Result<bool, connect::Error> {
        self.session.drop_slot(name).await
    }

    async fn advance(&mut self, name: &str, to: Lsn) -> Result<(), connect::Error> {
        self.session.advance_slot(name, to).await
    }

    async fn release(&mut self, name: &str) -> Result<(), connect::Error> {
        let login = &self.database.settings.keyring.logins.now().replication.clone();
        Box::pin(feedback::release_xmin(self.session, login, name, RELEASE)).await?;
        Ok(())
    }
}

impl PgDatabase {
    /// Creates, advances, releases and drops the other members' slots. `replay` is a standby's
    /// replay LSN, or `None` on a primary.
    pub(super) async fn keep_slots(
        &self,
        session: &mut Session,
        status: &PrimaryStatus,
        replay: Option<Lsn>,
        duty: &UpkeepDuty,
        upkeep: &mut Upkeep,
    ) {
        let mut own = Kept { database: self, session };
        let foreign =
            slots::keep(&mut own, &status.slots, replay, duty, awake(), &mut upkeep.problems).await;
        upkeep.alarms.extend(foreign.iter().map(|name| reserved_prefix(name)));
        if let Err(e) = self.keep_for_archive(session, status, replay, duty).await {
            upkeep.problems.push(format!("slot {ARCHIVE} is not kept: {e}"));
        }
    }

    /// Maintains the archive slot. PostgreSQL retains unarchived WAL only on the primary. A standby
    /// would remove it and have nothing to backfill after a failover, and so would a former primary
    /// once it is a standby.
    async fn keep_for_archive(
        &self,
        session: &mut Session,
        status: &PrimaryStatus,
        replay: Option<Lsn>,
        duty: &UpkeepDuty,
    ) -> Result<(), connect::Error> {
        let slot = status.slots.get(ARCHIVE);
        let end = replay.or(status.flush);
        if slot.is_some() {
            // Reread it after reading the LSN, which may be on a timeline that was unknown at the
            // last check.
            self.read_note().await;
        }
        let wanted = lock(&self.memory).archive.wanted(end.unwrap_or_default());
        match step_for_archive(slot, wanted, duty.out_of_space, end) {
            Step::Drop => {
                session.drop_slot(ARCHIVE).await?;
                if wanted != Wanted::Nothing && replay.is_some() {
                    let text = "there is no room left: WAL that is not archived yet is kept on the \
                                primary alone";
                    self.note(NoticeCode::SlotDropped, text.to_owned());
                }
            }
            Step::Remake => {
                session.drop_slot(ARCHIVE).await?;
                session.create_slot(ARCHIVE, true).await?;
            }
            Step::Advance(to) => session.advance_slot(ARCHIVE, to).await?,
            Step::Make => _ = session.create_slot(ARCHIVE, true).await?,
            Step::Leave | Step::Release => {}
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
        let mut session = self.take_worker();
        let slots = session.slots().await.map_err(crate::error::sql)?;
        for (member, at) in members {
            let slot = slots.get(&member.slot_name());
            if let Some((slot, to)) = slot.and_then(|s| Some((s, target(s, Some(*at), Some(at))?)))
            {
                session.advance_slot(&slot.name, to).await.map_err(crate::error::sql)?;
            }
        }
        self.worker.put(session);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn slot() -> Slot {
        Slot {
            name: ARCHIVE.into(),
            physical: true,
            temporary: false,
            active_pid: None,
            restart: Some(Lsn(10 * MIB)),
            wal_status: Some("reserved".into()),
            holds_xmin: false,
        }
    }

    #[test]
    fn what_may_be_the_only_copy_for_the_archive_is_kept() {
        let (unused, lost) = (slot(), Slot { wal_status: Some("lost".into()), ..slot() });
        let (from, end) = (Wanted::From(Lsn(15 * MIB)), Some(Lsn(20 * MIB)));
        // Slot, retention, out of space, expected action.
        let table = [
            (Some(&unused), Wanted::Unknown, false, Step::Leave),
            (Some(&lost), Wanted::Unknown, false, Step::Leave),
            (Some(&unused), Wanted::Unknown, true, Step::Drop),
            (Some(&unused), Wanted::Nothing, false, Step::Drop),
            (Some(&unused), from, false, Step::Advance(Lsn(15 * MIB))),
            (Some(&unused), from, true, Step::Drop),
            (Some(&lost), from, false, Step::Remake),
            (None, from, false, Step::Make),
            (None, from, true, Step::Leave),
            (None, Wanted::Unknown, false, Step::Leave),
            (None, Wanted::Nothing, false, Step::Leave),
        ];
        for (slot, wanted, out_of_space, expected) in table {
            let done = step_for_archive(slot, wanted, out_of_space, end);
            assert_eq!(done, expected, "{slot:?} {wanted:?} {out_of_space}");
        }
    }
}
