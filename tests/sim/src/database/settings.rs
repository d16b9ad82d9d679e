//! PostgreSQL settings for each member role, mirroring the ones that production generates.

use std::time::Duration;

use quorate_agent::driver::Error;
use quorate_domain::member::desired::StandbyDuty;
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_types::{Epoch, MemberName};
use quorate_world::pg::{Server, Settings, SyncNames, Upstream};

use super::SimDatabase;
use super::machine::timed_out;

/// Maximum time until new sessions see a reload.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(2);
/// `wal_retrieve_retry_interval` of a server that is sealed or is still connecting to its primary.
pub(super) const SEALED_RETRY_INTERVAL: Duration = Duration::from_millis(20);
const STREAMING_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The role that a server is configured for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ConfiguredRole<'a> {
    /// A standby that receives no WAL.
    Sealed(Epoch),
    /// A streaming standby. The flag selects the short retry interval, used while it connects to
    /// its primary.
    Standby(&'a StandbyDuty, bool),
    /// The primary, or a standby about to be promoted.
    Primary { epoch: Epoch, sync: &'a SyncConfig, read_only: bool },
}

/// Suffix of a private standby name. Nothing guesses names in the simulation, so it needs no
/// secret. As in production, a member name never contains a dot.
const PRIVATE_SUFFIX: &str = ".private";

/// Returns the `application_name` under which a member streams.
pub(super) fn standby_name(member: &MemberName, private: bool) -> String {
    format!("{member}{}", if private { PRIVATE_SUFFIX } else { "" })
}

/// Returns the member for a private or plain standby name.
pub(super) fn member_for_standby_name(name: &str) -> Option<MemberName> {
    MemberName::new(name.strip_suffix(PRIVATE_SUFFIX).unwrap_or(name)).ok()
}

/// Renders a synchronous configuration as `synchronous_standby_names`.
pub(super) fn render_sync_names(sync: &SyncConfig) -> String {
    sync_names(sync).map(|names| names.render()).unwrap_or_default()
}

/// Builds `synchronous_standby_names` in structured form.
fn sync_names(sync: &SyncConfig) -> Option<SyncNames> {
    let members = sync.in_order().map(|m| standby_name(m, sync.private));
    let (count, first) = (sync.w as usize, !sync.order.is_empty());
    (sync.w > 0).then(|| SyncNames { first, ..SyncNames::any(count, members) })
}

impl SimDatabase {
    pub(super) fn settings(&self, role: &ConfiguredRole<'_>) -> Settings {
        // A non-primary lists itself as its synchronous standby, so it acknowledges no commit if it
        // is promoted manually.
        let own = Some(SyncNames::any(1, [standby_name(&self.member, true)]));
        let mut settings = Settings { read_only: true, synchronous: own, ..Settings::default() };
        settings.restart_after_crash = without(Mutant::ReopensAfterCrash);
        match role {
            ConfiguredRole::Sealed(promised) => {
                settings.role = "sealed".to_owned();
                settings.epoch = promised.0;
                settings.wal_retrieve_retry_interval = SEALED_RETRY_INTERVAL;
            }
            ConfiguredRole::Standby(duty, eager) => {
                settings.role = "standby".to_owned();
                settings.epoch = duty.epoch.0;
                settings.wal_retrieve_retry_interval =
                    if *eager { SEALED_RETRY_INTERVAL } else { STREAMING_RETRY_INTERVAL };
                settings.apply_delay = Duration::from_millis(duty.delay_ms);
                settings.primary = Some(Upstream {
                    address: duty.streams_from().1.to_owned(),
                    name: standby_name(&self.member, duty.private),
                    slot: Some(self.member.slot_name()),
                });
            }
            ConfiguredRole::Primary { epoch, sync, read_only } => {
                settings.role = "primary".to_owned();
                settings.epoch = epoch.0;
                settings.read_only = *read_only;
                settings.synchronous = sync_names(sync);
            }
        }
        settings
    }

    /// Writes the running server's settings and reloads it. Returns before every process has read
    /// them.
    pub(super) async fn reconfigure(&self, settings: &Settings) -> Result<(), Error> {
        self.write_settings(settings).await?;
        self.machine
            .sql(|server, now| {
                server.status()?;
                server.reload(now);
                Ok(())
            })
            .await
    }

    /// Like [`Self::reconfigure`]. On return, every new process has the settings.
    pub(super) async fn reconfigure_without_sql(&self, settings: &Settings) -> Result<(), Error> {
        self.write_settings(settings).await?;
        let reload = self.machine.signal(|server, now| {
            server.reload(now);
            Ok(())
        });
        reload.await?;
        // Production sees the same from two pings.
        let is_loaded = |server: &Server, _| {
            server.run().is_some_and(|run| *run.postmaster.conf == *settings).then_some(())
        };
        let loaded = self.machine.until(RELOAD_TIMEOUT, is_loaded).await;
        loaded.ok_or_else(|| Error::NotReady("the postmaster does not respond".to_owned()))
    }

    async fn write_settings(&self, settings: &Settings) -> Result<(), Error> {
        self.machine.write_disk(true).await?;
        if self.machine.fails_settings_change() {
            return Err(Error::Failed("the settings cannot be written".to_owned()));
        }
        self.machine.with(|inner, _| inner.host.server.write_conf(settings.clone()));
        self.memory().installed = Some(settings.clone());
        Ok(())
    }

    /// Waits until sessions see the role and epoch of these settings.
    pub(super) async fn await_role(&self, settings: &Settings) -> Result<(), Error> {
        let is_applied = |server: &Server, _| {
            let status = server.status().ok()?;
            (status.role == settings.role && status.epoch == settings.epoch).then_some(())
        };
        let applied = self.machine.until(RELOAD_TIMEOUT, is_applied).await;
        applied.ok_or_else(|| timed_out("the reload of the settings", RELOAD_TIMEOUT))
    }
}
