//! The proxy's record of a pooled client's session state, and of the backend that currently serves
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::time::Instant;

use super::cached_types::CachedTypes;
use super::catalog::ChangeWatch;
use super::internal::PreparedSet;
use super::library::ServerLibrary;
use super::parameters::ReportedParameters;
use super::placeholders::Placeholders;
use super::startup_settings::StartupSettings;
use super::statements::{LoadedStatement, Statements};
use crate::reasons::PinReason;
use crate::recovery::{CommitProbe, DeliveryMark, LostServer};
use crate::sql::session_tracker::SessionTracker;
use crate::sql::setting_names::AFFECT_PARSING;

/// Whether a session can leave its server connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Mobility {
    /// The session can move to any connection.
    #[default]
    Free,
    /// The session keeps its connection, but continues on the next primary if the connection is
    /// lost.
    Sticky(PinReason),
    /// The session cannot leave its server connection and ends if that is lost. The string gives
    /// the reason.
    Pinned(PinReason, String),
}

/// The value of `default_transaction_isolation`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Isolation {
    #[default]
    ReadCommitted,
    Serializable,
    Other,
}

impl Isolation {
    pub(super) fn parse(value: &[u8]) -> Self {
        match value {
            b"read committed" => Self::ReadCommitted,
            b"serializable" => Self::Serializable,
            _ => Self::Other,
        }
    }
}

/// Setting names and values, in the session's client encoding.
pub(super) type SettingValues = Vec<(Vec<u8>, Vec<u8>)>;

/// The state that follows a client from one server connection to the next.
#[derive(Debug, Default)]
pub(super) struct SessionState {
    pub(super) statements: Statements,
    pub(super) trace: SessionTracker,
    pub(super) probe: Option<Box<CommitProbe>>,
    /// The ParameterStatus values that were last reported to the client.
    pub(super) parameters: Arc<ReportedParameters>,
    /// The values that `RESET` returns to.
    pub(super) startup: StartupSettings,
    /// The custom settings that exist in the session, even if they are empty.
    pub(super) placeholders: Arc<BTreeSet<String>>,
    /// Whether the client needs backends in which `temp_buffers` can still be changed.
    pub(super) sets_temp_buffers: bool,
    /// The settings changed in this session that appear in `pg_settings`.
    pub(super) settings: SettingValues,
    /// The custom settings that have a value.
    pub(super) custom_settings: SettingValues,
    /// The role, if it differs from that of a new session.
    pub(super) role: Option<Vec<u8>>,
    pub(super) channels: Vec<Vec<u8>>,
    pub(super) delivery_mark: Option<Box<(LostServer, DeliveryMark)>>,
    pub(super) isolation: Isolation,
    pub(super) mobility: Mobility,
    /// Hashes over all of a backend's setting values, one per cluster member, taken when `settings`
    /// was known to be current. A matching hash shows that no setting has changed.
    pub(super) digests: Vec<u64>,
    /// Whether the session has called `lastval` or `currval` for a sequence value from an earlier
    /// transaction. Only the backend that ran that transaction knows the value.
    pub(super) needs_sequences: bool,
    /// When the session lost a connection that it had used since its last inspection.
    pub(super) lost_uninspected: Option<Instant>,
    /// Whether the session's latest use of a backend had to be followed by an inspection.
    pub(super) was_inspected: bool,
    /// Whether `settings` includes what remains of those of a login trigger.
    pub(super) has_login_settings: bool,
}

impl SessionState {
    /// Whether the cached plans of functions may mean something else for this session, for a reason
    /// that its reported parameters do not show.
    pub(super) fn parses_differently(&self) -> bool {
        let affects = |name: &[u8]| AFFECT_PARSING.iter().any(|known| known.as_bytes() == name);
        self.trace.names.changes_parsing || self.settings.iter().any(|(name, _)| affects(name))
    }

    pub(super) fn new(
        parameters: Arc<ReportedParameters>,
        login_application: Option<Vec<u8>>,
        isolation: Isolation,
    ) -> Self {
        let startup = StartupSettings::new(login_application.as_deref());
        let mut state = Self { parameters, startup, isolation, ..Self::default() };
        state.apply_startup_values();
        state
    }

    /// Whether the record has nothing that `DISCARD ALL` would change.
    pub(super) fn is_login_state(&self) -> bool {
        let is_from_startup = |(name, value): &(Vec<u8>, Vec<u8>)| {
            self.startup.values().any(|(own, initial)| {
                name.eq_ignore_ascii_case(own.as_bytes()) && value == initial.as_bytes()
            })
        };
        self.settings.iter().chain(&self.custom_settings).all(is_from_startup)
            && self.role.is_none()
            && self.channels.is_empty()
            && !self.has_login_settings
            && self.statements.names().next().is_none()
    }

    /// Returns a reason to keep the connection that the proxy's own record shows.
    pub(super) fn sticky_reason(&self) -> Option<PinReason> {
        let reasons = [
            (!self.channels.is_empty(), PinReason::Listen),
            (self.needs_sequences, PinReason::Sequence),
            (self.statements.depend_on_parse_time(), PinReason::PreparedStatement),
        ];
        reasons.into_iter().find_map(|(holds, reason)| holds.then_some(reason))
    }

    /// Whether the proxy's own record may keep the session on its connection. An inspection decides.
    pub(super) fn may_be_pinned(&self) -> bool {
        self.trace.pin_reason.is_some() || self.trace.is_seeded || self.sticky_reason().is_some()
    }

    /// Withdraws the pin for settings of unknown names, because the server library has listed all.
    pub(super) fn forget_unknown_names(&mut self) {
        let trace = &mut self.trace;
        trace.names.computes_name = false;
        trace.pin_reason.take_if(|(reason, _)| *reason == PinReason::UnknownSetting);
        trace.check_names();
    }

    pub(super) fn custom_setting(&self, name: &str) -> Option<&[u8]> {
        let found = self.custom_settings.iter().find(|(known, _)| known == name.as_bytes());
        found.map(|(_, value)| &value[..])
    }
}

/// State of a backend, as far as the protocol shows it.
#[derive(Debug, Default)]
pub(super) struct BackendState {
    /// The named prepared statements that exist on the backend for the client that used it last.
    pub(super) statements: BTreeMap<Box<[u8]>, LoadedStatement>,
    /// Which of the proxy's internal SQL statements are prepared on the backend.
    pub(super) internal: PreparedSet,
    /// `None` until the backend's first inspection, and if it cannot be checked for DDL.
    pub(super) changes: Option<ChangeWatch>,
    /// Whether the inspection was skipped after the backend's latest use.
    pub(super) is_uninspected: bool,
    pub(super) library: ServerLibrary,
    /// The server's timeline ID, if the commit probe needs it.
    pub(super) timeline: Option<u64>,
    pub(super) parameters: ReportedParameters,
    /// Whether the backend's ParameterStatus values (`parameters`) may differ from those last sent
    /// to the client.
    pub(super) parameters_changed: bool,
    /// Whether the client has changed settings that affect how SQL constants are parsed. The
    /// backend's cached function plans may then reflect the old or the new settings.
    pub(super) has_mixed_plans: bool,
    /// Whether an earlier client may have left cached function plans.
    pub(super) has_inherited_plans: bool,
    pub(super) placeholders: Placeholders,
    pub(super) types: CachedTypes,
    /// Messages that follow the proxy's statements, to show the client's in `pg_stat_activity`.
    pub(super) activity: Vec<u8>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_startup_values_belong_to_the_login_state() {
        fn setting(name: &str) -> (Vec<u8>, Vec<u8>) {
            (name.into(), b"other".to_vec())
        }
        let login = || SessionState::new(Arc::default(), Some(b"app".to_vec()), Isolation::Other);
        assert!(login().is_login_state());
        let changes: [fn(&mut SessionState); _] = [
            |state| state.settings.push(setting("application_name")),
            |state| state.custom_settings.push(setting("app.tenant")),
            |state| state.role = Some(b"admin".to_vec()),
            |state| state.channels.push(b"news".to_vec()),
            |state| state.has_login_settings = true,
        ];
        for (index, change) in changes.into_iter().enumerate() {
            let mut state = login();
            change(&mut state);
            assert!(!state.is_login_state(), "change {index}");
        }
    }
}
