//! Rehearses the creation of the primary's logical slots, which otherwise follows the commit.

use std::collections::BTreeSet;

use quorate_domain::spec::preload_libraries::split_library_list;
use quorate_domain::state::upgrade::MemberCheck;
use quorate_postgres::sql::connection::{self, LocalTarget};
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::upgrade::package::LogicalSlot;

use super::{QUERY_TIMEOUT, failed};
use crate::PgDatabase;
use crate::error::{self, Result};
use crate::upgrade::slots::{create_logical_slot, definition};

const ALLOWED_PLUGINS: &str = "output_plugin_libraries";

impl PgDatabase {
    /// Lists the logical slots that the upgrade would create. A standby may have no copies of them,
    /// so it asks the primary at `address`.
    pub(super) async fn planned_slots(&self, address: Option<&str>) -> Result<Vec<LogicalSlot>> {
        let listing = match address {
            Some(address) => {
                self.remote(address)?.slot_listing(QUERY_TIMEOUT).await.map_err(failed)?
            }
            None => self.check_session(None).slot_listing().await.map_err(error::sql)?,
        };
        let slots = listing.logical.into_values().filter(|slot| !slot.temporary && !slot.lost);
        Ok(slots.map(definition).collect())
    }
}

/// Creates `slots` in the rehearsal's server.
pub(super) async fn rehearse(
    target: &LocalTarget,
    slots: &[LogicalSlot],
    check: &mut MemberCheck,
) -> Result<()> {
    let mut session = SqlSession::new(target.clone(), QUERY_TIMEOUT);
    let sql = format!("SELECT current_setting('{ALLOWED_PLUGINS}', true) AS list");
    let row = session.row(&sql).await.map_err(error::sql)?;
    let allowed = row.optional("list").map_err(error::sql)?.map(split_library_list);
    for slot in slots {
        let message = match create_logical_slot(target, slot).await {
            Ok(()) => continue,
            Err(connection::Error::Server { message, .. }) => message,
            Err(other) => return Err(error::sql(other)),
        };
        let remedy = match allowed.as_ref().filter(|allowed| !allowed.contains(&slot.plugin)) {
            Some(allowed) => {
                let used = slots.iter().map(|slot| &slot.plugin);
                let all: BTreeSet<&str> = allowed.iter().chain(used).map(String::as_str).collect();
                format!("add --set {ALLOWED_PLUGINS}={}", Vec::from_iter(all).join(","))
            }
            None => "fix that".to_owned(),
        };
        check.obstacles.push(format!(
            "the new version cannot create logical replication slot {}: {message}; {remedy}, or \
             drop the slot",
            slot.name
        ));
    }
    Ok(())
}
