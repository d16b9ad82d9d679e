//! Checks and repairs the logins that a failover needs: for the agent, standbys, rewinds and
//! clones.
//!
//! The checks run on the writable primary, from which all other members replicate their roles. A
//! broken internal role is repaired at once through a session that is still open. Anything that
//! Quorate must not change, or cannot fix, raises an alarm. Real logins are also attempted, because
//! only they reveal a wrong password.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use quorate_domain::alarm::{Alarm, AlarmCode, NoticeCode};
use quorate_postgres::access::DATABASE;
use quorate_postgres::connect::{Error, Target};
use quorate_postgres::credentials::{Credentials, Login};
use quorate_postgres::logins::{self, Entrance, Fault};
use quorate_postgres::sql::Session;
use quorate_postgres::{feedback, remote};
use quorate_types::MemberName;
use tracing::{info, warn};

use crate::error::{self, Result};
use crate::{Memory, PgDatabase, lock};

/// Interval between login tests, and between retries after a failure.
const TRY_EVERY: Duration = Duration::from_secs(60);
const RETRY_EVERY: Duration = Duration::from_secs(10);
/// Interval between login tests while the primary waits for standbys.
const AGAIN: Duration = Duration::from_secs(2);
const LOGIN: Duration = Duration::from_secs(3);
/// Timeout for creating the internal database.
const MAKE: Duration = Duration::from_secs(60);

/// State of the login tests.
#[derive(Default)]
pub(super) struct Watch {
    /// Time of the last test, and a fingerprint of the passwords at that time.
    tried: Option<(Instant, String)>,
    /// Whether a test is in progress.
    running: bool,
    /// Problems found by the last test.
    alarms: Vec<Alarm>,
}

impl PgDatabase {
    /// Checks the attributes and privileges of the internal roles, and restores missing ones.
    pub(super) async fn keep_logins(&self, session: &mut Session) -> Result<Vec<Alarm>> {
        let looked = logins::entrance(session).await.map_err(error::sql)?;
        let (entrance, others, here) = looked;
        self.access.note_databases(others);
        let mut alarms = Vec::new();
        if entrance == Entrance::Open {
            if !here {
                // The internal database did not exist when these sessions were opened. The user may
                // want to drop or copy the database that they are connected to.
                session.close();
                self.observer.close();
                self.probes.forget();
            }
            let (credentials, major) =
                (self.settings.keyring.logins.wanted(), self.binaries.major());
            let mended = mend_roles(session, &credentials, major, &self.memory).await;
            alarms = mended.map_err(error::sql)?;
        }
        let credentials = self.settings.keyring.logins.wanted();
        let mark = logins::password_mark(session, &credentials).await.map_err(error::sql)?;
        let watch = &mut lock(&self.memory).life.logins;
        let every = if watch.alarms.is_empty() { TRY_EVERY } else { RETRY_EVERY };
        let tried = watch.tried.as_ref();
        let due = tried.is_none_or(|(at, of)| *of != mark || at.elapsed() >= every);
        if !watch.running && (due || entrance != Entrance::Open) {
            watch.running = true;
            watch.tried = Some((Instant::now(), mark));
            self.spawn_trial();
        }
        alarms.extend(watch.alarms.iter().cloned());
        Ok(alarms)
    }

    /// Repairs the standbys' login in the background while the primary is not writable yet. Without
    /// standbys it would never become writable, so the regular check would never run.
    pub(super) fn let_standbys_in(&self) {
        let watch = &mut lock(&self.memory).life.logins;
        let early = watch.tried.as_ref().is_some_and(|(at, _)| at.elapsed() < AGAIN);
        if !watch.running && !early {
            watch.running = true;
            watch.tried = Some((Instant::now(), String::new()));
            self.spawn_trial();
        }
    }

    /// Repairs the internal roles through a session that is still open, when new sessions are
    /// rejected.
    pub(super) async fn let_us_in(&self) {
        let Some(mut session) = self.observer.take_open().or_else(|| self.probes.take_open())
        else {
            return;
        };
        let (credentials, major) = (self.settings.keyring.logins.wanted(), self.binaries.major());
        match mend_roles(&mut session, &credentials, major, &self.memory).await {
            Ok(alarms) => lock(&self.memory).life.logins.alarms = alarms,
            Err(error) => warn!(%error, "our own roles were not looked at"),
        }
    }

    fn spawn_trial(&self) {
        let (target, memory) = (self.target(), self.memory.clone());
        let (credentials, major) = (self.settings.keyring.logins.wanted(), self.binaries.major());
        let member = self.settings.member.clone();
        // The task is bounded by its own timeouts, and its connections close when the server exits.
        tokio::spawn(async move {
            let mut alarms = Vec::new();
            match open(&target, &credentials, major, &memory).await {
                Ok(refused) => alarms.extend(refused),
                Err(e) => {
                    let text = format!("rewinds and copies need the database {DATABASE}: {e}");
                    alarms.push(refused(DATABASE, &text));
                }
            }
            for (login, what) in [
                (&credentials.replication, "no standby can follow, and none can be copied"),
                (&credentials.rewind, "no member can be rewound or copied"),
            ] {
                let tried = try_login(&target, &credentials, login, &memory).await;
                alarms.extend(tried.err().and_then(|e| problem(login, &member, what, &e)));
            }
            let watch = &mut lock(&memory).life.logins;
            watch.alarms = alarms;
            watch.running = false;
        });
    }
}

/// Restores what the internal roles are missing. Returns alarms for the repairs that failed.
async fn mend_roles(
    session: &mut Session,
    credentials: &Credentials,
    major: u32,
    memory: &Mutex<Memory>,
) -> std::result::Result<Vec<Alarm>, Error> {
    let mut alarms = Vec::new();
    for Fault { role, what, mend } in logins::faults(session, credentials, major).await? {
        let text = match session.query(&mend).await {
            Ok(_) if what == logins::SETTINGS => {
                info!(%role, "its settings are its own now");
                continue;
            }
            Ok(_) if what == logins::MISSING => {
                format!("role {role} was not there: no failover works without it, so it was made")
            }
            Ok(_) => {
                format!("role {role} {what}: no failover works without it, so that was undone")
            }
            Err(e) => {
                let text = format!("role {role} {what}, which was not put right: {e}");
                alarms.push(refused(&role, &text));
                continue;
            }
        };
        lock(memory).note(NoticeCode::SettingsRepaired, text);
    }
    Ok(alarms)
}

fn refused(subject: &str, text: &str) -> Alarm {
    Alarm::about(AlarmCode::ObjectsMissing, format!("login {subject}"), text)
}

/// Recreates or reopens the database that the internal roles connect to, and restores their
/// privileges in it.
async fn open(
    target: &Target,
    credentials: &Credentials,
    major: u32,
    memory: &Mutex<Memory>,
) -> std::result::Result<Vec<Alarm>, Error> {
    let mut session = Session::new(target.clone(), MAKE);
    session.query(&format!("SET statement_timeout = {}", MAKE.as_millis())).await?;
    let (entrance, ..) = logins::entrance(&mut session).await?;
    for statement in logins::open_entrance(&entrance, credentials) {
        match session.query(&statement).await {
            // duplicate_database: it was created concurrently.
            Err(Error::Server { code, .. }) if code == "42P04" => {}
            done => drop(done?),
        }
    }
    if entrance != Entrance::Open {
        let was = if entrance == Entrance::Missing { "gone" } else { "closed to everybody" };
        let text = format!(
            "the database {DATABASE} was {was}: rewinds and copies need it, so it is there again, \
             for superusers and for them alone"
        );
        lock(memory).note(NoticeCode::SettingsRepaired, text);
    }
    // The first session may be connected to another database.
    let mut session = Session::new(target.within(DATABASE), LOGIN);
    mend_roles(&mut session, credentials, major, memory).await
}

/// Logs in as another member would. A wrong password is reset to the managed one.
async fn try_login(
    target: &Target,
    credentials: &Credentials,
    login: &Login,
    memory: &Mutex<Memory>,
) -> std::result::Result<(), Error> {
    let replicates = login.user() == credentials.replication.user();
    let attempt = || async {
        match replicates {
            true => feedback::try_login(target, login, LOGIN).await,
            false => remote::try_login(target, login, LOGIN).await,
        }
    };
    match attempt().await {
        Err(Error::Server { code, .. }) if code == "28P01" => {}
        other => return other,
    }
    Session::new(target.clone(), LOGIN).query(&logins::mend_password(login)).await?;
    let text = format!(
        "the password of role {} was not the one that members log in with: it was set to that again",
        login.user()
    );
    lock(memory).note(NoticeCode::SettingsRepaired, text);
    attempt().await
}

/// Converts a failed login to an alarm, unless the error is inconclusive.
fn problem(login: &Login, member: &MemberName, what: &str, error: &Error) -> Option<Alarm> {
    let mend = match error {
        // A server without free connections is reported elsewhere, and says nothing about this
        // login.
        Error::TooManyConnections(why) if !why.contains("for ") => return None,
        Error::TooManyConnections(_) => {
            format!("ALTER DATABASE {DATABASE} CONNECTION LIMIT -1")
        }
        Error::Server { code, message } if code == "53300" && !message.contains("for ") => {
            return None;
        }
        Error::Server { code, .. } if code == "53300" => {
            format!("ALTER DATABASE {DATABASE} CONNECTION LIMIT -1")
        }
        Error::Server { code, .. } if code.starts_with("57P") => return None,
        Error::Server { code, .. } if code == "58P01" => {
            "install that library on this node, or take it out of session_preload_libraries"
                .to_owned()
        }
        Error::Server { .. } => "undo what was changed last for all roles or databases".to_owned(),
        // Unknown or transient error.
        _ => return None,
    };
    let user = login.user();
    Some(refused(
        user,
        &format!("{user} cannot log in to {member}, so {what}: {error}; to do: {mend}"),
    ))
}
