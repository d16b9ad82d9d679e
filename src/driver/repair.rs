//! Reverts manual changes to managed settings.
//!
//! `synchronous_standby_names` is never repaired here. Walsenders that have seen another value must
//! be restarted, and a barrier must follow. Confirming the synchronous configuration does both.

use quorate_agent::driver::{Error, UpkeepDuty};
use quorate_agent::steps::NAMES_CHANGED;
use quorate_agent::steps::following::Following;
use quorate_domain::alarm::{Alarm, AlarmCode};
use quorate_postgres::manual_edits;
use quorate_postgres::sql::Session;
use quorate_postgres::status::PrimaryStatus;
use tracing::info;

use crate::conf::Role;
use crate::error::{self, Result};
use crate::{PgDatabase, blocking, lock};

impl PgDatabase {
    /// Restores the running server's configuration files. Returns an alarm if that fails.
    pub(super) async fn put_right(
        &self,
        session: &mut Session,
        status: &PrimaryStatus,
        duty: &UpkeepDuty,
    ) -> Result<Option<Alarm>> {
        match self.repair(session, status, duty).await {
            Ok(()) => Ok(None),
            Err(Error::Failed(why) | Error::Machine(why)) => Ok(Some(Alarm::new(
                AlarmCode::SettingsChanged,
                format!("settings differ from what they have to be, and are not put right: {why}"),
            ))),
            Err(e) => Err(e),
        }
    }

    async fn repair(
        &self,
        session: &mut Session,
        status: &PrimaryStatus,
        duty: &UpkeepDuty,
    ) -> Result<()> {
        let (installed, taken_over) = {
            let memory = lock(&self.memory);
            (memory.life.installed.clone(), memory.life.taken_over.clone())
        };
        let known = installed.is_some();
        let last = match installed {
            Some(files) => files,
            None => {
                let role = match &taken_over {
                    Some(run) => self.taken_over_role(run).await,
                    None => None,
                };
                // A reattached primary gets its settings when its synchronous configuration is
                // confirmed.
                let Some(role) = role else { return Ok(()) };
                self.files(role, self.standby_sync(), &duty.spec).await?
            }
        };
        let layout = self.settings.layout.clone();
        let (settings, rules) = (last.settings.clone(), last.rules.clone());
        let changed = blocking(move || manual_edits::changed(&layout, &settings, &rules))
            .await?
            .map_err(error::start)?;
        if !status.in_recovery {
            // The value in effect differs from the written one: it is being confirmed again, or was
            // just written.
            if status.synchronous_standby_names != last.settings.synchronous.render() {
                return Ok(());
            }
            if changed.synchronous {
                lock(&self.memory).life.walsenders.doubt(NAMES_CHANGED);
                return Ok(());
            }
        }
        if !changed.is_nothing() || lock(&self.memory).life.reload_due {
            self.reconfigure(session, &last).await?;
        }
        // The cluster configuration may have changed legitimately.
        let mut role = last.settings.role.clone();
        if let Role::Standby { name, .. } = &mut role {
            // The secret for private names may have arrived since.
            let (member, names) = (&self.settings.member, &self.settings.keyring.names);
            *name = names.of(member, *name != member.as_str());
        }
        if let Role::Standby { host, addresses, .. } = &mut role
            && !lock(&self.memory).life.following.as_ref().is_some_and(Following::streams)
        {
            // The primary may have moved to another address.
            *addresses = self.addresses_of(host).await;
        }
        let wanted = self.files(role, last.settings.synchronous.clone(), &duty.spec).await?;
        if wanted != last || !known {
            if known {
                info!("what the operator asks of the settings has changed");
            }
            self.note_remarks(session).await?;
            self.reconfigure(session, &wanted).await?;
        }
        Ok(())
    }
}
