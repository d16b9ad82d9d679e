//! Whether PostgreSQL would start again, looked at while it runs.
//!
//! Owns when that is looked at, and the alarm. A running server says nothing of a certificate that
//! was replaced by a bad one, or of a library whose package was removed: it goes on with what it has
//! loaded, and does not come back from its next stop. The look loads the libraries that a start
//! preloads, in a process of its own; it is not taken where a start would run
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

/// How often it is looked at where nothing was found.
const LOOK_EVERY: Duration = Duration::from_secs(300);
/// How often where something was: who mends it wants to see that.
const LOOK_AGAIN: Duration = Duration::from_secs(20);
/// A server that has just been started has shown that it can.
const FIRST: Duration = Duration::from_secs(30);

/// How long a look may take: less than is left of an upkeep, in which settings were tried as well.
const LIMIT: Duration = Duration::from_secs(3);

/// How long the addresses to listen at may be looked for.
const RESOLVE: Duration = Duration::from_millis(500);

/// What was found.
#[derive(Default)]
pub(super) struct Watch {
    /// With which part of the operator's, and when it was looked at, or that was first seen.
    looked: Option<(ServerSettings, Instant)>,
    /// Whether it was looked at with that.
    known: bool,
    /// What PostgreSQL would say.
    said: Option<String>,
}

impl Watch {
    /// Whether it is to be looked at now. Another part is given a moment to be settled.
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
    /// The alarm that PostgreSQL would not start again.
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
            // A start would run it, and it can have effects, or ask a person.
            let asks = session.setting("ssl_passphrase_command").await.map_err(error::sql)?;
            let work = dry_start::would_say(&self.binaries, &self.user, layout);
            let said = match asks.is_some_and(|command| !command.is_empty()) {
                true => Ok(None),
                false => tokio::time::timeout(LIMIT, work).await.unwrap_or(Err(unknown())),
            };
            let watch = &mut lock(&self.memory).life.next_start;
            match said {
                Ok(said) => (watch.known, watch.said) = (true, said),
                // What was found last holds, and it is tried again as seldom as ever.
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
    /// Notes which addresses PostgreSQL cannot listen at from this start on.
    pub(super) async fn note_addresses(&self) -> Result<()> {
        let list = self.settings.listen_addresses.clone();
        let look = blocking(move || quorate_config::absent_addresses(&list));
        // Names can take long to resolve, and nothing but a word to the operator hangs on it.
        let absent =
            tokio::time::timeout(RESOLVE, look).await.unwrap_or_else(|_| Ok(Vec::new()))?;
        lock(&self.memory).absent_addresses = absent;
        Ok(())
    }

    /// The alarm that it does not listen everywhere: it looks for its addresses at a start only.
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
