//! Reverts manual changes to managed settings.
//!
//! `synchronous_standby_names` is never repaired here. Walsenders that have seen another value must
//! be restarted, and a barrier must follow. Confirming the synchronous configuration does both.

use quorate_agent::driver::{Error, MaintenanceInput};
use quorate_agent::steps::NAMES_CHANGED;
use quorate_agent::steps::following::FollowProgress;
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_postgres::config::manual_edits;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::status::PrimaryStatus;
use quorate_types::lock::MutexExt;
use tracing::info;

use crate::error::{self, Result};
use crate::parameters::conf::ReplicationRole;
use crate::{PgDatabase, blocking};

impl PgDatabase {
    /// Restores the running server's configuration files. Returns an alarm if that fails.
    pub(crate) async fn repair_settings(
        &self,
        session: &mut SqlSession,
        status: &PrimaryStatus,
        duty: &MaintenanceInput,
    ) -> Result<Option<Alarm>> {
        match self.try_repair_settings(session, status, duty).await {
            Ok(()) => Ok(None),
            Err(Error::Failed(reason) | Error::Host(reason)) => Ok(Some(Alarm::new(
                AlarmCode::SettingsChanged,
                format!("could not restore the managed PostgreSQL settings: {reason}"),
            ))),
            Err(e) => Err(e),
        }
    }

    async fn try_repair_settings(
        &self,
        session: &mut SqlSession,
        status: &PrimaryStatus,
        duty: &MaintenanceInput,
    ) -> Result<()> {
        let (installed, reattached) = {
            let memory = self.state.lock_unpoisoned();
            (memory.process.installed.clone(), memory.process.role_at_reattach.clone())
        };
        let was_installed = installed.is_some();
        let last = match installed {
            Some(files) => files,
            None => {
                let role = match &reattached {
                    Some(run) => self.reattached_role(run).await,
                    None => None,
                };
                // A reattached primary gets its settings when its synchronous configuration is
                // confirmed.
                let Some(role) = role else { return Ok(()) };
                self.config_files(role, self.standby_sync(), &duty.spec).await?
            }
        };
        let layout = self.settings.layout.clone();
        let (settings, rules) = (last.settings.clone(), last.rules.clone());
        let changed = blocking(move || manual_edits::detect(&layout, &settings, &rules))
            .await?
            .map_err(error::start)?;
        if !status.in_recovery {
            // The value in effect differs from the written one: it is being confirmed again, or was
            // just written.
            if status.synchronous_standby_names != last.settings.synchronous.render() {
                return Ok(());
            }
            if changed.synchronous {
                self.state.lock_unpoisoned().process.walsenders.invalidate(NAMES_CHANGED);
                return Ok(());
            }
        }
        if !changed.is_empty() || self.state.lock_unpoisoned().process.reload_due {
            self.reconfigure(session, &last).await?;
        }
        // The cluster configuration may have changed legitimately.
        let mut role = last.settings.role.clone();
        if let ReplicationRole::Standby { name, .. } = &mut role {
            // The secret for private names may have arrived since.
            let (member, names) = (&self.settings.member, &self.settings.keyring.names);
            *name = names.application_name(member, *name != member.as_str());
        }
        if let ReplicationRole::Standby { host, addresses, .. } = &mut role
            && !self
                .state
                .lock_unpoisoned()
                .process
                .following
                .as_ref()
                .is_some_and(FollowProgress::is_streaming)
        {
            // The primary may have moved to another address.
            *addresses = self.resolve_host(host).await;
        }
        let wanted = self.config_files(role, last.settings.synchronous.clone(), &duty.spec).await?;
        if wanted != last || !was_installed {
            if was_installed {
                info!("applying changed PostgreSQL settings");
            }
            self.record_existing_file_errors(session).await?;
            self.reconfigure(session, &wanted).await?;
        }
        Ok(())
    }
}
