//! Creates a member's replication slot, evicting another slot if necessary.
//!
//! PostgreSQL has a fixed number of slots, and mirrored external slots can use them all. A standby
//! without slots for the other members could not be promoted.

use std::collections::BTreeSet;

use quorate_agent::steps::slots::PREFIX;
use quorate_domain::alarm::NoticeCode;
use quorate_postgres::connect::Error;
use quorate_postgres::sql::Session;
use quorate_postgres::status::SlotEntry;

use crate::{PgDatabase, lock};

/// SQLSTATE `configuration_limit_exceeded`: all slots are in use.
const NO_SLOT_LEFT: &str = "53400";

/// Reason for creating a member's slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// Routine maintenance.
    Upkeep,
    /// The promotion cannot complete without it.
    Promotion,
}

/// Chooses the external slot to drop for a member's slot. A mirrored slot is recreated once one is
/// free. Any other unused slot is dropped only if the cluster would otherwise have no primary.
fn makes_way<'a>(
    slots: &'a [SlotEntry],
    copies: &BTreeSet<String>,
    need: Need,
) -> Option<&'a SlotEntry> {
    let others = slots.iter().filter(|s| s.physical && !s.temporary && !s.active).filter(|s| {
        let copied = copies.contains(&s.name);
        !s.name.starts_with(PREFIX) && (copied || need == Need::Promotion)
    });
    // Prefer a slot that has lost its WAL, because it is useless.
    others.max_by_key(|s| (s.lost, copies.contains(&s.name)))
}

impl PgDatabase {
    /// Creates a member's slot if it does not exist. Returns whether it was created.
    pub(super) async fn make_member_slot(
        &self,
        session: &mut Session,
        name: &str,
        need: Need,
    ) -> Result<bool, Error> {
        let full = match session.create_slot(name, true).await {
            Err(e @ Error::Server { .. }) if is_full(&e) => e,
            done => return done,
        };
        let slots = session.slot_entries().await?;
        let copies = lock(&self.memory).life.others.copies();
        let Some(other) = makes_way(&slots, &copies, need) else { return Err(full) };
        session.drop_slot(&other.name).await?;
        let text = format!(
            "all replication slots were in use: {} was dropped here to make room for {name}",
            other.name
        );
        self.note(NoticeCode::SlotDropped, text);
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
    fn copies_make_way_first_and_what_is_used_never() {
        let copies = BTreeSet::from(["copied".to_owned(), "lost".to_owned(), "used".to_owned()]);
        let way = |slots: &[SlotEntry], need| {
            makes_way(slots, &copies, need).map(|slot| slot.name.clone())
        };
        let all = [slot("by-hand"), slot("copied"), slot("quorate_b")];
        for need in [Need::Upkeep, Need::Promotion] {
            assert_eq!(way(&all, need).as_deref(), Some("copied"));
            let lost = SlotEntry { lost: true, ..slot("lost") };
            assert_eq!(way(&[slot("copied"), lost], need).as_deref(), Some("lost"));
            let used = SlotEntry { active: true, ..slot("used") };
            let logical = SlotEntry { physical: false, ..slot("copied") };
            assert_eq!(way(&[used, logical, slot("quorate_b")], need), None);
        }
        assert_eq!(way(&[slot("by-hand")], Need::Upkeep), None);
        assert_eq!(way(&[slot("by-hand")], Need::Promotion).as_deref(), Some("by-hand"));
    }
}
