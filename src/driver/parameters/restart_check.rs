//! Checks, while PostgreSQL runs, that it would start again, and raises an alarm if not.
//!
//! A running server does not notice a certificate that was replaced by a bad one, or a library
//! whose package was removed. It keeps using what it has loaded, then fails at its next start. The
//! check loads the preloaded libraries in a separate process. It is skipped if a start would run
//! `ssl_passphrase_command`.

use std::time::{Duration, Instant};

use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_postgres::config::dry_start;
use quorate_postgres::process::start;
use quorate_postgres::sql::session::SqlSession;
use quorate_types::lock::MutexExt;
use tracing::debug;

use crate::error::{self, Result};
use crate::parameters::conf::ConfigFiles;
use crate::parameters::validation::ServerSettings;
use crate::{PgDatabase, blocking};

/// Interval between checks that PostgreSQL would start again, after a successful check.
const CHECK_INTERVAL: Duration = Duration::from_secs(300);
/// Interval between checks that PostgreSQL would start again, after a failed check. It is short so
/// that the operator soon sees a fix take effect.
const RECHECK_INTERVAL: Duration = Duration::from_secs(20);
/// Delay before the first check that PostgreSQL would start again. A server that has just started
/// has shown that it can.
const FIRST_CHECK_DELAY: Duration = Duration::from_secs(30);

/// Timeout of the check that PostgreSQL would start again. It is less than what remains of a
/// maintenance round that also validated settings.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for resolving the listen addresses.
const RESOLVE_TIMEOUT: Duration = Duration::from_millis(500);

/// Result of the last check that the running PostgreSQL would start again.
#[derive(Default)]
pub(crate) struct RestartCheck {
    /// The operator's current PostgreSQL settings, and when they were first seen or last checked
    /// for a successful restart.
    last_check: Option<(ServerSettings, Instant)>,
    /// Whether the check that PostgreSQL would start again has completed with the current settings.
    checked: bool,
    /// Error that PostgreSQL would fail with if it were restarted.
    error: Option<String>,
}

impl RestartCheck {
    /// Returns whether it is time to check that PostgreSQL would start again. Changed settings
    /// first get a short delay.
    fn is_due(&mut self, settings: &ServerSettings, now: Instant) -> bool {
        let interval = match (self.checked, &self.error) {
            (false, _) => FIRST_CHECK_DELAY,
            (true, Some(_)) => RECHECK_INTERVAL,
            (true, None) => CHECK_INTERVAL,
        };
        match &self.last_check {
            Some((of, at)) if of == settings => now.saturating_duration_since(*at) >= interval,
            _ => {
                (self.last_check, self.checked) = (Some((settings.clone(), now)), false);
                false
            }
        }
    }
}

impl PgDatabase {
    /// Returns an alarm if PostgreSQL would not start again.
    pub(crate) async fn restart_alarm(&self, session: &mut SqlSession) -> Result<Option<Alarm>> {
        let due = {
            let memory = &mut *self.state.lock_unpoisoned();
            let Some(settings) =
                memory.process.installed.as_ref().map(ConfigFiles::server_settings)
            else {
                return Ok(None);
            };
            memory.process.restart_check.is_due(&settings, Instant::now())
        };
        if due {
            let layout = &self.settings.layout;
            // A start would run this command, which can have side effects or prompt the operator.
            let passphrase_command =
                session.setting("ssl_passphrase_command").await.map_err(error::sql)?;
            let work = dry_start::startup_error(&self.binaries, &self.user, layout);
            let failure = match passphrase_command.is_some_and(|command| !command.is_empty()) {
                true => Ok(None),
                false => {
                    tokio::time::timeout(CHECK_TIMEOUT, work).await.unwrap_or(Err(timeout_error()))
                }
            };
            let check = &mut self.state.lock_unpoisoned().process.restart_check;
            match failure {
                Ok(failure) => (check.checked, check.error) = (true, failure),
                // Keep the last result, and retry at the usual interval.
                Err(error) => {
                    debug!(%error, "could not check whether PostgreSQL would start again")
                }
            }
            if let Some((_, at)) = &mut check.last_check {
                *at = Instant::now();
            }
        }
        Ok(self.state.lock_unpoisoned().process.restart_check.error.as_deref().map(alarm))
    }
}

impl PgDatabase {
    /// Records the listen addresses that this host does not have at this start.
    pub(crate) async fn record_absent_addresses(&self) -> Result<()> {
        let list = self.settings.listen_addresses.clone();
        let lookup = blocking(move || quorate_config::absent_addresses(&list));
        // Name resolution can be slow, and only an alarm depends on it.
        let absent = tokio::time::timeout(RESOLVE_TIMEOUT, lookup)
            .await
            .unwrap_or_else(|_| Ok(Vec::new()))?;
        self.state.lock_unpoisoned().absent_addresses = absent;
        Ok(())
    }

    /// Returns an alarm if PostgreSQL is not listening on every configured address. It binds them
    /// only at startup.
    pub(crate) fn listen_address_alarm(&self) -> Option<Alarm> {
        let absent = self.state.lock_unpoisoned().absent_addresses.join(", ");
        let text = format!(
            "PostgreSQL is not listening on {absent}, which this host did not have when the \
             server started; for a virtual IP, set listen_addresses = \"*\" in the [[member]] \
             section"
        );
        let alarm = Alarm::with_subject(AlarmCode::ParametersRefused, "listen_addresses", text);
        (!absent.is_empty()).then_some(alarm)
    }
}

fn timeout_error() -> start::Error {
    start::Error::Unknown { reason: format!("timed out after {CHECK_TIMEOUT:?}") }
}

fn alarm(failure: &str) -> Alarm {
    let text = format!(
        "PostgreSQL is running but would fail to restart: {failure}; fix this on the node before \
         PostgreSQL is stopped"
    );
    Alarm::new(AlarmCode::NextStart, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_runs_after_delay_and_then_rarely() {
        let mut check = RestartCheck::default();
        let started = Instant::now();
        let after = |seconds: u64| started + Duration::from_secs(seconds);
        let one = ServerSettings::default();
        let other =
            ServerSettings { hba: vec!["local all all trust".into()], ..Default::default() };
        assert!(!check.is_due(&one, started));
        assert!(!check.is_due(&one, after(29)));
        assert!(check.is_due(&one, after(30)));
        (check.checked, check.last_check) = (true, Some((one.clone(), after(30))));
        assert!(!check.is_due(&one, after(300)));
        assert!(check.is_due(&one, after(330)));
        check.error = Some("no certificate".to_owned());
        assert!(check.is_due(&one, after(50)));
        assert!(!check.is_due(&other, after(50)), "no check is due yet for different files");
        assert!(check.is_due(&other, after(80)));
        let raised = alarm("missing.so");
        assert!(
            raised.code == AlarmCode::NextStart && raised.text.contains("missing.so"),
            "{raised:?}"
        );
    }
}
