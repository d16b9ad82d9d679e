//! Creates a member's replication slot, evicting another slot if necessary.
//!
//! PostgreSQL has a fixed number of slots, and mirrored external slots can use them all. A standby
//! without slots for the other members could not be promoted.

use std::collections::BTreeSet;

use quorate_agent::steps::slots::SLOT_PREFIX;
use quorate_domain::state::alarm::NoticeCode;
use quorate_postgres::sql::connection::Error;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::status::SlotEntry;
use quorate_types::lock::MutexExt;

use crate::PgDatabase;

/// SQLSTATE `configuration_limit_exceeded`: all slots are in use.
const NO_SLOT_LEFT: &str = "53400";

/// Reason for creating the replication slot of another cluster member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SlotPurpose {
    /// The replication slot is created during routine maintenance.
    Maintenance,
    /// The replication slot is needed for a promotion to complete.
    Promotion,
}

/// Chooses the external slot to drop for a member's slot. A mirrored slot is recreated once one is
/// free. Any other unused slot is dropped only if the cluster would otherwise have no primary.
fn choose_slot_to_evict<'a>(
    slots: &'a [SlotEntry],
    copies: &BTreeSet<String>,
    purpose: SlotPurpose,
) -> Option<&'a SlotEntry> {
    let others = slots.iter().filter(|s| s.physical && !s.temporary && !s.active).filter(|s| {
        let copied = copies.contains(&s.name);
        !s.name.starts_with(SLOT_PREFIX) && (copied || purpose == SlotPurpose::Promotion)
    });
    // Prefer a slot that has lost its WAL, because it is useless.
    others.max_by_key(|s| (s.lost, copies.contains(&s.name)))
}

impl PgDatabase {
    /// Creates a member's slot if it does not exist. Returns whether it was created.
    pub(crate) async fn create_member_slot(
        &self,
        session: &mut SqlSession,
        name: &str,
        purpose: SlotPurpose,
    ) -> Result<bool, Error> {
        let full = match session.create_slot(name, true).await {
            Err(e @ Error::Server { .. }) if is_full(&e) => e,
            done => return done,
        };
        let slots = session.slot_entries().await?;
        let copies = self.state.lock_unpoisoned().process.external_slots.copies();
        let Some(other) = choose_slot_to_evict(&slots, &copies, purpose) else { return Err(full) };
        session.drop_slot(&other.name).await?;
        let text = format!(
            "all replication slots were in use; dropped {} on this member in order to create \
             {name}",
            other.name
        );
        self.queue_notice(NoticeCode::SlotDropped, text);
        session.create_slot(name, true).await
    }
}

fn is_full(error: &Error) -> bool {
    matches!(error, Error::Server { code, .. } if code == NO_SLOT_LEFT)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(name: &str) -> SlotEntry {
        SlotEntry {
            name: name.to_owned(),
            physical: true,
            temporary: false,
            active: false,
            restart: None,
            lost: false,
            failover: false,
            synced: false,
        }
    }

    #[test]
    fn evicts_mirrored_slots_first_and_never_active_ones() {
        let copies = BTreeSet::from(["copied".to_owned(), "lost".to_owned(), "used".to_owned()]);
        let evicted = |slots: &[SlotEntry], purpose| {
            choose_slot_to_evict(slots, &copies, purpose).map(|slot| slot.name.clone())
        };
        let all = [slot("by-hand"), slot("copied"), slot("quorate_b")];
        for purpose in [SlotPurpose::Maintenance, SlotPurpose::Promotion] {
            assert_eq!(evicted(&all, purpose).as_deref(), Some("copied"));
            let lost = SlotEntry { lost: true, ..slot("lost") };
            assert_eq!(evicted(&[slot("copied"), lost], purpose).as_deref(), Some("lost"));
            let used = SlotEntry { active: true, ..slot("used") };
            let logical = SlotEntry { physical: false, ..slot("copied") };
            assert_eq!(evicted(&[used, logical, slot("quorate_b")], purpose), None);
        }
        assert_eq!(evicted(&[slot("by-hand")], SlotPurpose::Maintenance), None);
        assert_eq!(evicted(&[slot("by-hand")], SlotPurpose::Promotion).as_deref(), Some("by-hand"));
    }
}
