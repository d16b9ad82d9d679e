//! PostgreSQL's settings for what the member has to be, as production's `postgres::conf` makes them.

use std::time::Duration;

use quorate_agent::driver::Error;
use quorate_domain::desired::FollowDuty;
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::sync::SyncConfig;
use quorate_types::{Epoch, MemberName};
use quorate_world::pg::{Server, Settings, SyncNames, Upstream};

use super::SimDatabase;
use super::machine::timed_out;

/// How long a reload may take to be seen by new sessions.
const RELOAD: Duration = Duration::from_secs(2);
/// `wal_retrieve_retry_interval` of a server that is sealed, or looks for its primary.
pub(super) const SEALED_RETRY: Duration = Duration::from_millis(20);
const FOLLOWING_RETRY: Duration = Duration::from_millis(100);

/// What a server is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Role<'a> {
    /// A standby that takes WAL from nobody.
    Sealed(Epoch),
    /// A standby that follows; eager while it looks for its primary.
    Standby(&'a FollowDuty, bool),
    /// The primary, also just before its promotion.
    Primary { epoch: Epoch, sync: &'a SyncConfig, read_only: bool },
}

/// What a private name ends with. Nobody guesses names here, so it needs no secret; but as in
/// production no member's own name has a point.
const MARK: &str = ".private";

/// The name that a member streams under.
pub(super) fn name_of(member: &MemberName, private: bool) -> String {
    format!("{member}{}", if private { MARK } else { "" })
}

/// Whose name this is, the private one or the own.
pub(super) fn member_of(name: &str) -> Option<MemberName> {
    MemberName::new(name.strip_suffix(MARK).unwrap_or(name)).ok()
}

/// `synchronous_standby_names` of a synchronous configuration.
pub(super) fn setting_of(sync: &SyncConfig) -> String {
    names(sync).map(|names| names.render()).unwrap_or_default()
}

/// The same, not as a text yet.
fn names(sync: &SyncConfig) -> Option<SyncNames> {
    let members = sync.in_order().map(|m| name_of(m, sync.private));
    let (count, first) = (sync.w as usize, !sync.order.is_empty());
    (sync.w > 0).then(|| SyncNames { first, ..SyncNames::any(count, members) })
}

impl SimDatabase {
    pub(super) fn settings(&self, role: &Role<'_>) -> Settings {
        // A server that is no primary waits for itself: promoted by hand it acknowledges nothing.
        let own = Some(SyncNames::any(1, [name_of(&self.member, true)]));
        let mut settings = Settings { read_only: true, synchronous: own, ..Settings::default() };
        settings.restart_after_crash = without(Mutant::ReopensAfterCrash);
        match role {
            Role::Sealed(promised) => {
                settings.role = "sealed".to_owned();
                settings.epoch = promised.0;
                settings.retry = SEALED_RETRY;
            }
            Role::Standby(duty, eager) => {
                settings.role = "standby".to_owned();
                settings.epoch = duty.epoch.0;
                settings.retry = if *eager { SEALED_RETRY } else { FOLLOWING_RETRY };
                settings.apply_delay = Duration::from_millis(duty.delay_ms);
                settings.primary = Some(Upstream {
                    address: duty.streams_from().1.to_owned(),
                    name: name_of(&self.member, duty.private),
                    slot: Some(self.member.slot_name()),
                });
            }
            Role::Primary { epoch, sync, read_only } => {
                settings.role = "primary".to_owned();
                settings.epoch = epoch.0;
                settings.read_only = *read_only;
                settings.synchronous = names(sync);
            }
        }
        settings
    }

    /// Writes the settings of the running server and reloads it. Returns before every process has
    /// read them.
    pub(super) async fn reconfigure(&self, settings: &Settings) -> Result<(), Error> {
        self.machine.write_disk(true).await?;
        if self.machine.keeps_settings() {
            return Err(Error::Failed("the settings cannot be written".to_owned()));
        }
        self.machine.with(|inner, _| inner.host.server.write_conf(settings.clone()));
        self.memory().installed = Some(settings.clone());
        self.machine
            .sql(|server, now| {
                server.status()?;
                server.reload(now);
                Ok(())
            })
            .await
    }

    /// Waits until the settings of a role have reached the sessions.
    pub(super) async fn await_role(&self, settings: &Settings) -> Result<(), Error> {
        let there = |server: &Server, _| {
            let status = server.status().ok()?;
            (status.role == settings.role && status.epoch == settings.epoch).then_some(())
        };
        let seen = self.machine.until(RELOAD, there).await;
        seen.ok_or_else(|| timed_out("the reload of the settings", RELOAD))
    }
}
