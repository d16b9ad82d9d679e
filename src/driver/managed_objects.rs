//! Creates the roles, databases and extensions in the cluster configuration. Nothing is dropped or
//! altered.
//!
//! The work runs in the background, one run at a time and on separate sessions, because creating a
//! database can take longer than the agent may block. Failures raise an alarm and are retried.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_agent::driver::MaintenanceInput;
use quorate_domain::spec::preload_libraries::split_library_list;
use quorate_domain::spec::{DatabaseSpec, RoleSpec, SettingsReport};
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_pgwire::quote;
use quorate_postgres::auth::credentials::Password;
use quorate_postgres::sql::connection::{Error, LocalTarget};
use quorate_postgres::sql::session::SqlSession;
use quorate_types::lock::MutexExt;
use tracing::info;

use crate::PgDatabase;

/// Timeout of one statement that creates a role, database or extension. A new database is a copy of
/// a small template.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between checks that all configured roles, databases and extensions exist, and between
/// retries after a failure.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of reported failures to create a role, database or extension.
const PROBLEMS_MAX: usize = 8;

/// State of the background task that creates the configured roles, databases and extensions.
#[derive(Default)]
pub(super) struct ManagedObjectState {
    /// Roles, databases and extensions that the last creation run had to ensure, and when it
    /// started.
    last_run: Option<(DesiredObjects, Instant)>,
    /// Whether roles, databases and extensions are being created in the background.
    running: bool,
    /// Errors from the last attempt to create the configured roles, databases and extensions.
    problems: Vec<String>,
}

/// Roles, databases and extensions that must exist, and the extensions that wait for their library
/// to be preloaded.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct DesiredObjects {
    roles: Vec<RoleSpec>,
    databases: Vec<DatabaseSpec>,
    /// Extensions whose library some members have not preloaded yet, each with a message.
    waiting: Vec<(String, String)>,
}

impl PgDatabase {
    /// Starts a background run that creates missing roles, databases and extensions, if one is due.
    /// Returns the alarm of the last run.
    pub(super) fn maintain_objects(
        &self,
        duty: &MaintenanceInput,
        own: &SettingsReport,
    ) -> Option<Alarm> {
        let wanted = DesiredObjects {
            roles: duty.spec.roles.clone(),
            databases: duty.spec.databases.clone(),
            waiting: waiting(duty, own),
        };
        let memory = &mut *self.state.lock_unpoisoned();
        let state = &mut memory.objects;
        if wanted.roles.is_empty() && wanted.databases.is_empty() {
            state.problems.clear();
            return None;
        }
        let interval = if state.problems.is_empty() { CHECK_INTERVAL } else { RETRY_INTERVAL };
        let due = match &state.last_run {
            Some((previous, at)) => *previous != wanted || at.elapsed() >= interval,
            None => true,
        };
        if due && duty.active && !state.running {
            state.running = true;
            state.last_run = Some((wanted.clone(), Instant::now()));
            self.spawn_object_creation(wanted);
        }
        let problems = &memory.objects.problems;
        (!problems.is_empty()).then(|| {
            let text = problems.join("; ");
            Alarm::new(
                AlarmCode::ObjectsMissing,
                format!("could not create objects from the cluster configuration: {text}"),
            )
        })
    }

    fn spawn_object_creation(&self, wanted: DesiredObjects) {
        let (target, memory) = (self.target(), self.state.clone());
        // The task is bounded by its own timeouts, and its connections close when the server exits.
        tokio::spawn(async move {
            let mut problems = create_objects(&target, &wanted).await;
            problems.truncate(PROBLEMS_MAX);
            let state = &mut memory.lock_unpoisoned().objects;
            state.problems = problems;
            state.running = false;
        });
    }
}

/// Returns the configured extensions whose library is not yet preloaded on every member. They would
/// stop working after a failover to such a member.
fn waiting(duty: &MaintenanceInput, own: &SettingsReport) -> Vec<(String, String)> {
    let libraries = duty.spec.parameters.get("shared_preload_libraries");
    let wanted: BTreeSet<String> =
        libraries.into_iter().flat_map(|l| split_library_list(l)).collect();
    let all: BTreeSet<&String> = duty.spec.databases.iter().flat_map(|d| &d.extensions).collect();
    let mut waiting = Vec::new();
    for extension in all.into_iter().filter(|e| wanted.contains(*e)) {
        let lacks = |preloaded: &[String]| !preloaded.contains(extension);
        let mut members: Vec<String> = Vec::new();
        if lacks(&own.preloaded) {
            members.push("this member".to_owned());
        }
        let others = duty.peers.iter().filter(|o| lacks(&o.preloaded));
        members.extend(others.map(|o| o.member.to_string()));
        if !members.is_empty() {
            let reason = format!(
                "extension {extension} cannot be created until its library is preloaded on {}; \
                 run `hactl restart --rolling --pending`",
                members.join(" and ")
            );
            waiting.push((extension.clone(), reason));
        }
    }
    waiting
}

async fn create_objects(target: &LocalTarget, wanted: &DesiredObjects) -> Vec<String> {
    let mut problems = Vec::new();
    let mut session = SqlSession::new(target.clone(), STATEMENT_TIMEOUT);
    if let Err(e) = prepare_session(&mut session, "").await {
        return vec![e.to_string()];
    }
    for role in &wanted.roles {
        if let Err(reason) = create_role(&mut session, role).await {
            problems.push(format!("role {}: {reason}", role.name));
        }
    }
    // Create all roles before granting memberships.
    for role in &wanted.roles {
        if let Err(reason) = grant_memberships(&mut session, role).await {
            problems.push(format!("role {}: {reason}", role.name));
        }
    }
    for database in &wanted.databases {
        if let Err(e) = create_database(&mut session, database).await {
            problems.push(format!("database {}: {e}", database.name));
            continue;
        }
        if database.extensions.is_empty() {
            continue;
        }
        let mut session = SqlSession::new(target.with_database(&database.name), STATEMENT_TIMEOUT);
        if let Err(e) = prepare_session(&mut session, "SET search_path = public").await {
            problems.push(format!("database {}: {e}", database.name));
            continue;
        }
        for extension in &database.extensions {
            if let Some((_, reason)) = wanted.waiting.iter().find(|(name, _)| name == extension) {
                problems.push(reason.clone());
            } else if let Err(e) = create_extension(&mut session, extension).await {
                problems.push(format!("extension {extension} in database {}: {e}", database.name));
            }
        }
    }
    problems
}

/// Prepares a session for creating roles, databases and extensions. Sets a server-side statement
/// timeout, and switches to the operator's superuser, if it still is one, so that it owns the new
/// objects.
async fn prepare_session(session: &mut SqlSession, extra_sql: &str) -> Result<(), Error> {
    let (limit, owner) =
        (STATEMENT_TIMEOUT.as_millis(), quote::literal(session.target().login.user()));
    let sql = format!(
        "SET statement_timeout = {limit}; SELECT set_config('role', rolname, false) \
         FROM pg_roles WHERE rolname = {owner} AND rolsuper; {extra_sql}"
    );
    session.query(&sql).await.map(drop)
}

async fn exists(session: &mut SqlSession, sql: &str, name: &str) -> Result<bool, Error> {
    let rows = session.query(&format!("{sql} = {}", quote::literal(name))).await?;
    Ok(!rows.is_empty())
}

const ROLE: &str = "SELECT rolname FROM pg_roles WHERE rolname";
const DATABASE: &str = "SELECT datname FROM pg_database WHERE datname";
const EXTENSION: &str = "SELECT extname FROM pg_extension WHERE extname";

async fn create_role(session: &mut SqlSession, role: &RoleSpec) -> Result<(), String> {
    let sql = |e: Error| e.to_string();
    if exists(session, ROLE, &role.name).await.map_err(sql)? {
        return Ok(());
    }
    let mut statement = format!("CREATE ROLE {}", quote::identifier(&role.name));
    statement.push_str(if role.login { " LOGIN" } else { " NOLOGIN" });
    if let Some(path) = &role.password_file {
        let path = PathBuf::from(path);
        // Read on a blocking thread. Send only the verifier, because the statement can appear in
        // the server log.
        let read = tokio::task::spawn_blocking(move || Password::load(&path)).await;
        let password = read.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
        statement.push_str(&format!(" PASSWORD {}", quote::literal(&password.verifier())));
    }
    match session.query(&statement).await {
        Ok(_) => info!(role = %role.name, "created role"),
        // duplicate_object: it was created concurrently.
        Err(Error::Server { code, .. }) if code == "42710" => {}
        Err(Error::Server { message, .. }) => return Err(message),
        Err(e) => return Err(e.to_string()),
    }
    Ok(())
}

async fn grant_memberships(session: &mut SqlSession, role: &RoleSpec) -> Result<(), Error> {
    for group in &role.in_roles {
        let sql = format!(
            "SELECT FROM pg_auth_members m JOIN pg_roles g ON g.oid = m.roleid \
             JOIN pg_roles r ON r.oid = m.member WHERE g.rolname = {} AND r.rolname = {}",
            quote::literal(group),
            quote::literal(&role.name)
        );
        if session.query(&sql).await?.is_empty() {
            let grant =
                format!("GRANT {} TO {}", quote::identifier(group), quote::identifier(&role.name));
            session.query(&grant).await?;
            info!(role = %role.name, %group, "granted role membership");
        }
    }
    Ok(())
}

async fn create_database(session: &mut SqlSession, database: &DatabaseSpec) -> Result<(), Error> {
    if exists(session, DATABASE, &database.name).await? {
        return Ok(());
    }
    let mut statement = format!("CREATE DATABASE {}", quote::identifier(&database.name));
    if let Some(owner) = &database.owner {
        statement.push_str(&format!(" OWNER {}", quote::identifier(owner)));
    }
    match session.query(&statement).await {
        // duplicate_database: it was created concurrently.
        Err(Error::Server { code, .. }) if code == "42P04" => Ok(()),
        Err(e) => Err(e),
        Ok(_) => {
            info!(database = %database.name, "created database");
            Ok(())
        }
    }
}

async fn create_extension(session: &mut SqlSession, extension: &str) -> Result<(), Error> {
    if exists(session, EXTENSION, extension).await? {
        return Ok(());
    }
    let statement =
        format!("CREATE EXTENSION IF NOT EXISTS {} CASCADE", quote::identifier(extension));
    session.query(&statement).await?;
    info!(%extension, "created extension");
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_agent::driver::PeerStatus;
    use quorate_domain::state::ClusterSpec;
    use quorate_types::MemberName;

    use super::*;

    #[test]
    fn an_extension_waits_for_its_library_everywhere() {
        let member = |name: &str| MemberName::new(name).unwrap();
        let mut spec = ClusterSpec::new(vec![member("a"), member("b")]);
        let libraries = "pg_stat_statements, \"auto_explain\"".to_owned();
        spec.parameters.insert("shared_preload_libraries".into(), libraries);
        spec.databases.push(DatabaseSpec {
            name: "app".into(),
            owner: None,
            extensions: vec!["hstore".into(), "pg_stat_statements".into()],
        });
        let mut duty = MaintenanceInput {
            slot_source: None,
            has_outdated_nodes: false,
            has_active_primary: true,
            obsolete_slots: Vec::new(),
            source: None,
            peers: vec![PeerStatus {
                member: member("b"),
                lsn: None,
                rejoin: None,
                has_reported: true,
                since_last_report: Duration::ZERO,
                preloaded: Vec::new(),
            }],
            sync: None,
            spec,
            revision: 1,
            active: true,
            out_of_space: false,
        };
        let loaded = vec!["pg_stat_statements".to_owned()];
        let own = SettingsReport { preloaded: loaded.clone(), ..Default::default() };
        let messages = waiting(&duty, &own);
        assert_eq!(messages.len(), 1);
        assert!(messages[0].1.contains("is preloaded on b;"), "{messages:?}");
        duty.peers[0].preloaded = loaded;
        assert_eq!(waiting(&duty, &own), vec![]);
        assert_eq!(
            waiting(&duty, &SettingsReport::default()).len(),
            1,
            "the local member has not preloaded the library"
        );
    }

    #[test]
    fn identifiers_are_escaped() {
        assert_eq!(quote::identifier("a\"; DROP"), "\"a\"\"; DROP\"");
    }
}
