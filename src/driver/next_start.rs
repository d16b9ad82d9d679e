//! Checks, while PostgreSQL runs, that it would start again, and raises an alarm if not.
//!
//! A running server does not notice a certificate that was replaced by a bad one, or a library
//! whose package was removed. It keeps using what it has loaded, then fails at its next start. The
//! check loads the preloaded libraries in a separate process. It is skipped if a start would run
//! `ssl_passphrase_command`.

use std::time::{Duration, Instant};

use quorate_domain::alarm::{Alarm, AlarmCode};
use quorate_postgres::sql::Session;
use quorate_postgres::{dry_start, start};
use tracing::debug;

use crate::conf::Files;
use crate::error::{self, Result};
use crate::settings_trial::ServerSettings;
use crate::{PgDatabase, blocking, lock};

/// Interval between checks after a success.
const LOOK_EVERY: Duration = Duration::from_secs(300);
/// Interval between checks after a failure, so that the operator soon sees a fix take effect.
const LOOK_AGAIN: Duration = Duration::from_secs(20);
/// Delay before the first check. A server that has just started has shown that it can.
const FIRST: Duration = Duration::from_secs(30);

/// Timeout of a check. It is less than what remains of a maintenance round that also validated
/// settings.
const LIMIT: Duration = Duration::from_secs(3);

/// Timeout for resolving the listen addresses.
const RESOLVE: Duration = Duration::from_millis(500);

/// Result of the last restart check.
#[derive(Default)]
pub(super) struct Watch {
    /// Current operator settings, and when they were last checked or first seen.
    looked: Option<(ServerSettings, Instant)>,
    /// Whether a check has completed with those settings.
    known: bool,
    /// Error that a start would fail with.
    said: Option<String>,
}

impl Watch {
    /// Checks whether a restart check is due. Changed settings first get a short delay.
    fn is_due(&mut self, part: &ServerSettings, now: Instant) -> bool {
        let every = match (self.known, &self.said) {
            (false, _) => FIRST,
            (true, Some(_)) => LOOK_AGAIN,
            (true, None) => LOOK_EVERY,
        };
        match &self.looked {
            Some((of, at)) if of == part => now.saturating_duration_since(*at) >= every,
            _ => {
                (self.looked, self.known) = (Some((part.clone(), now)), false);
                false
            }
        }
    }
}

impl PgDatabase {
    /// Returns an alarm if PostgreSQL would not start again.
    pub(super) async fn next_start(&self, session: &mut Session) -> Result<Option<Alarm>> {
        let due = {
            let memory = &mut *lock(&self.memory);
            let Some(part) = memory.life.installed.as_ref().map(Files::server_settings) else {
                return Ok(None);
            };
            memory.life.next_start.is_due(&part, Instant::now())
        };
        if due {
            let layout = &self.settings.layout;
            // A start would run this command, which can have side effects or prompt the operator.
            let asks = session.setting("ssl_passphrase_command").await.map_err(error::sql)?;
            let work = dry_start::would_say(&self.binaries, &self.user, layout);
            let said = match asks.is_some_and(|command| !command.is_empty()) {
                true => Ok(None),
                false => tokio::time::timeout(LIMIT, work).await.unwrap_or(Err(unknown())),
            };
            let watch = &mut lock(&self.memory).life.next_start;
            match said {
                Ok(said) => (watch.known, watch.said) = (true, said),
                // Keep the last result, and retry at the usual interval.
                Err(error) => debug!(%error, "whether PostgreSQL would start again is not known"),
            }
            if let Some((_, at)) = &mut watch.looked {
                *at = Instant::now();
            }
        }
        Ok(lock(&self.memory).life.next_start.said.as_deref().map(alarm))
    }
}

impl PgDatabase {
    /// Records the listen addresses that this host does not have at this start.
    pub(super) async fn note_addresses(&self) -> Result<()> {
        let list = self.settings.listen_addresses.clone();
        let look = blocking(move || quorate_config::absent_addresses(&list));
        // Name resolution can be slow, and only an alarm depends on it.
        let absent =
            tokio::time::timeout(RESOLVE, look).await.unwrap_or_else(|_| Ok(Vec::new()))?;
        lock(&self.memory).absent_addresses = absent;
        Ok(())
    }

    /// Returns an alarm if PostgreSQL is not listening on every configured address. It binds them
    /// only at startup.
    pub(super) fn absent_addresses(&self) -> Option<Alarm> {
        let absent = lock(&self.memory).absent_addresses.join(", ");
        let text = format!(
            "PostgreSQL does not listen at {absent}, which this machine did not have when it was \
             started: where an address moves, write listen_addresses = \"*\" in the [[member]]"
        );
        let alarm = Alarm::about(AlarmCode::ParametersRefused, "listen_addresses", text);
        (!absent.is_empty()).then_some(alarm)
    }
}

fn unknown() -> start::Error {
    start::Error::Unknown { why: format!("it took longer than {LIMIT:?}") }
}

fn alarm(said: &str) -> Alarm {
    let text = format!(
        "PostgreSQL runs, and would not start again: {said}; put that right on this node before \
         PostgreSQL is stopped"
    );
    Alarm::new(AlarmCode::NextStart, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_looked_at_once_files_are_settled_and_then_seldom() {
        let mut watch = Watch::default();
        let begun = Instant::now();
        let after = |seconds: u64| begun + Duration::from_secs(seconds);
        let one = ServerSettings::default();
        let other =
            ServerSettings { hba: vec!["local all all trust".into()], ..Default::default() };
        assert!(!watch.is_due(&one, begun));
        assert!(!watch.is_due(&one, after(29)));
        assert!(watch.is_due(&one, after(30)));
        (watch.known, watch.looked) = (true, Some((one.clone(), after(30))));
        assert!(!watch.is_due(&one, after(300)));
        assert!(watch.is_due(&one, after(330)));
        watch.said = Some("no certificate".to_owned());
        assert!(watch.is_due(&one, after(50)));
        assert!(!watch.is_due(&other, after(50)), "other files");
        assert!(watch.is_due(&other, after(80)));
        assert!(alarm("x").text.contains("would not start again: x"));
    }
}
