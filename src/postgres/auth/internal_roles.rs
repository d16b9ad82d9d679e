//! SQL that creates, checks and repairs Quorate's internal roles, used for local sessions and by
//! other members.
//!
//! Nothing else uses these roles, and no failover can succeed without them. Their names contain no
//! characters that need escaping inside quotes.

use quorate_pgwire::quote;

use crate::auth::credentials::{Credentials, Login};
use crate::auth::login_fallback::{AGENT_ROLE, DEFAULT_DATABASE};
use crate::sql::connection::{Error, Row};
use crate::sql::session::SqlSession;

/// Functions that the rewind user must be able to execute: those that `pg_rewind` needs (PostgreSQL
/// manual, "pg_rewind", Notes) and those that [`crate::sql::remote`] calls. Most are granted to
/// PUBLIC by default, but that can be revoked.
pub(crate) const REWIND_FUNCTIONS: [&str; 18] = [
    "pg_ls_dir(text, boolean, boolean)",
    "pg_stat_file(text, boolean)",
    "pg_read_binary_file(text)",
    "pg_read_binary_file(text, bigint, bigint, boolean)",
    "pg_control_checkpoint()",
    "pg_control_system()",
    "pg_current_wal_flush_lsn()",
    "pg_current_wal_insert_lsn()",
    "pg_get_replication_slots()",
    "pg_is_in_recovery()",
    "pg_last_wal_receive_lsn()",
    "pg_last_wal_replay_lsn()",
    "pg_stat_get_wal_receiver()",
    "pg_tablespace_location(oid)",
    "pg_walfile_name(pg_lsn)",
    "current_setting(text)",
    "current_setting(text, boolean)",
    "set_config(text, text, boolean)",
];

/// Number of leading entries in `REWIND_FUNCTIONS` that only a superuser may execute by default.
pub(crate) const RESTRICTED_FUNCTION_COUNT: usize = 4;

/// Keeps the rest of a query string from firing event triggers, which may fail under our `search_path`.
pub(crate) const NO_TRIGGERS: &str = "SET LOCAL session_replication_role = replica;";

/// Condition that the row `r` of `pg_roles` has members.
const HAS_MEMBERS: &str = "EXISTS (SELECT FROM pg_catalog.pg_auth_members WHERE roleid = r.oid)";

/// Returns SQL that installs the language of `DO`, which some servers have dropped.
pub fn install_plpgsql_sql() -> String {
    format!("{NO_TRIGGERS} CREATE EXTENSION IF NOT EXISTS plpgsql;")
}

/// The definition of an internal role.
struct InternalRole<'a> {
    name: &'a str,
    /// Role attribute, such as `REPLICATION`.
    attribute: &'static str,
    /// The role's user name and password. `None` for a role that has no password.
    login: Option<&'a Login>,
}

fn roles(credentials: &Credentials) -> Vec<InternalRole<'_>> {
    let (replication, rewind) = (&credentials.replication, &credentials.rewind);
    let with_password =
        |login, attribute| InternalRole { name: Login::user(login), attribute, login: Some(login) };
    let mut all = vec![
        InternalRole { name: AGENT_ROLE, attribute: "SUPERUSER", login: None },
        with_password(replication, "REPLICATION"),
    ];
    if rewind.user() != replication.user() {
        all.push(with_password(rewind, "NOSUPERUSER"));
    }
    all
}

impl InternalRole<'_> {
    /// Returns SQL that creates the role if it is missing.
    fn create_sql(&self) -> String {
        let name = self.name;
        format!(
            "DO $$BEGIN IF NOT EXISTS (SELECT FROM pg_catalog.pg_roles WHERE rolname = '{name}') \
             THEN CREATE ROLE \"{name}\"; END IF; END$$;"
        )
    }

    /// Returns SQL that resets the role's attributes and password.
    fn alter_sql(&self) -> String {
        let Self { name, attribute, login } = self;
        let password = match login {
            Some(login) => format!("'{}'", login.password().verifier()),
            None => "NULL".to_owned(),
        };
        format!(
            "ALTER ROLE \"{name}\" LOGIN {attribute} CONNECTION LIMIT -1 VALID UNTIL 'infinity' \
             PASSWORD {password};"
        )
    }
}

/// Returns SQL that drops or renames an existing non-superuser role that has the name reserved for
/// the agent's own superuser role. The existing role is never made a superuser, because its
/// creator, its members and anyone with its password would become one too.
fn evict_agent_impostor_sql() -> String {
    evict_sql(AGENT_ROLE, "NOT rolsuper")
}

/// Returns SQL that drops or renames a role that has members and cannot read the server's files
/// yet. Its members would inherit that privilege.
pub(crate) fn evict_group_without_file_access_sql(name: &str) -> String {
    let function = "'pg_catalog.pg_read_binary_file(text)'";
    let has_access = format!("pg_catalog.has_function_privilege(r.oid, {function}, 'EXECUTE')");
    evict_sql(name, &format!("{HAS_MEMBERS} AND NOT {has_access}"))
}

/// Returns SQL that frees a name if its row `r` of `pg_roles` meets `condition`. The role is dropped,
/// or renamed if something depends on it.
fn evict_sql(name: &str, condition: &str) -> String {
    let (role, name) = (quote::identifier(name), quote::literal(name));
    let row = format!("FROM pg_catalog.pg_roles r WHERE rolname = {name}");
    format!(
        "DO $$BEGIN IF EXISTS (SELECT {row} AND {condition}) THEN BEGIN DROP ROLE {role}; \
         EXCEPTION WHEN OTHERS THEN EXECUTE pg_catalog.format('ALTER ROLE %I RENAME TO %I', \
         {name}, {name} || '_' || (SELECT oid {row})); END; END IF; END$$;"
    )
}

/// Returns idempotent statements that create or repair our roles, one per line. Run them in the
/// database `postgres`.
pub fn setup_statements(credentials: &Credentials) -> Vec<String> {
    let (replication, rewind) = (credentials.replication.user(), credentials.rewind.user());
    let mut all = vec![
        install_plpgsql_sql(),
        evict_agent_impostor_sql(),
        // Members could use the attribute after `SET ROLE`.
        evict_sql(replication, &format!("{HAS_MEMBERS} AND NOT rolreplication")),
        evict_group_without_file_access_sql(rewind),
    ];
    for role in roles(credentials) {
        all.extend([role.create_sql(), role.alter_sql()]);
    }
    for function in REWIND_FUNCTIONS.iter().take(RESTRICTED_FUNCTION_COUNT) {
        all.push(grant_function(function, rewind));
    }
    // PUBLIC has CONNECT by default, but that can be revoked.
    for user in [replication, rewind] {
        all.push(grant_connect(user));
    }
    all
}

fn grant_function(function: &str, user: &str) -> String {
    format!("{NO_TRIGGERS} GRANT EXECUTE ON FUNCTION pg_catalog.{function} TO \"{user}\";")
}

fn grant_connect(user: &str) -> String {
    format!("GRANT CONNECT ON DATABASE \"{DEFAULT_DATABASE}\" TO \"{user}\";")
}

/// Kind of a [`RoleProblem`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RoleProblemKind {
    /// The role does not exist, because it was dropped or is new in this Quorate version.
    Missing,
    /// The role lacks its role-level settings. This is normal if it has never been checked.
    Settings,
    /// A privilege or attribute of the role is wrong.
    Privilege,
}

/// A missing privilege or attribute of an internal role, with the SQL that restores it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoleProblem {
    pub role: String,
    pub kind: RoleProblemKind,
    /// Description of what is wrong with the role, phrased to follow the role's name in a message.
    pub description: String,
    /// SQL that fixes the problem. It can contain a SCRAM verifier, so it must never be shown.
    pub fix_sql: String,
}

/// State of the database that Quorate's internal roles log in to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LoginDatabaseState {
    Open,
    Missing,
    /// The database accepts no connections, or only those of superusers.
    Closed,
}

impl LoginDatabaseState {
    /// Returns why a server with such a database cannot be adopted or followed, and the fix.
    pub fn import_problem(&self) -> Option<&'static str> {
        match self {
            Self::Open => None,
            Self::Missing => Some(
                "database postgres does not exist, and Quorate's roles log in to it; on the running \
                 primary, run CREATE DATABASE postgres; REVOKE CONNECT ON DATABASE postgres FROM PUBLIC",
            ),
            Self::Closed => Some(
                "database postgres is closed to connections, and Quorate's roles log in to it; on \
                 the running primary, revoke CONNECT on it from PUBLIC and others who must stay out, \
                 and run ALTER DATABASE postgres ALLOW_CONNECTIONS true CONNECTION LIMIT -1",
            ),
        }
    }
}

/// What an adoption, or following a source, changes in the inherited data.
pub const SETUP_NOTICE: &str = "the roles quorate_agent, quorate_replication and quorate_rewind are \
    created, and take the place of any with these names; in database postgres, they get the \
    privileges that they need, and PL/pgSQL is installed if it is missing";

/// The rows of `pg_database` except those of an interrupted drop, and whether each accepts our roles.
const DATABASES_SQL: &str = "(SELECT *, datallowconn AND datconnlimit <> 0 AS open \
    FROM pg_database WHERE datconnlimit <> -2) d";

/// Returns a query for whether the login database accepts our roles. It has no row if there is none.
pub(crate) fn is_open_sql() -> String {
    format!("SELECT open FROM {DATABASES_SQL} WHERE datname = 'postgres'")
}

/// Returns the state of the database that Quorate's internal roles log in to, the names of other
/// databases that accept connections, and whether this session is in that login database. Works
/// from any database.
pub async fn login_database_state(
    session: &mut SqlSession,
) -> Result<(LoginDatabaseState, Vec<String>, bool), Error> {
    let sql = format!(
        "SELECT datname, open, datname = current_database() AS here FROM {DATABASES_SQL} \
         WHERE datallowconn AND NOT datistemplate OR datname = 'postgres' \
         ORDER BY datname <> 'postgres', oid LIMIT 100"
    );
    let (mut state, mut others, mut here) = (LoginDatabaseState::Missing, Vec::new(), false);
    for row in session.query(&sql).await?.iter().filter(|row| !row.is_unreadable("datname")) {
        let name = row.text("datname")?;
        if name == DEFAULT_DATABASE {
            state = if row.flag("open")? {
                LoginDatabaseState::Open
            } else {
                LoginDatabaseState::Closed
            };
            here = row.flag("here")?;
        } else if row.flag("open")? {
            others.push(name.to_owned());
        }
    }
    Ok((state, others, here))
}

/// Returns the quoted names of the roles, other than superusers, that hold CONNECT on the login
/// database. That includes its owner.
pub async fn login_database_grantees(session: &mut SqlSession) -> Result<Vec<String>, Error> {
    let sql = "SELECT DISTINCT rolname FROM pg_database, \
               aclexplode(coalesce(datacl, acldefault('d', datdba))) JOIN pg_roles r ON r.oid = grantee \
               WHERE datname = 'postgres' AND privilege_type = 'CONNECT' AND NOT rolsuper";
    let rows = session.query(sql).await?;
    let readable = rows.iter().filter(|row| !row.is_unreadable("rolname"));
    readable.map(|row| Ok(quote::identifier(row.text("rolname")?))).collect()
}

/// Returns statements that let Quorate's internal roles connect again to the database that they log
/// in to, after it was dropped or closed to connections. It stays closed to other users, including
/// the [`login_database_grantees`]. Run the statements one at a time.
pub fn reopen_login_database(
    state: &LoginDatabaseState,
    grantees: &[String],
    credentials: &Credentials,
) -> Vec<String> {
    let mut all = match state {
        LoginDatabaseState::Open => return Vec::new(),
        LoginDatabaseState::Missing => {
            vec![format!("CREATE DATABASE \"{DEFAULT_DATABASE}\" TEMPLATE template0")]
        }
        LoginDatabaseState::Closed => Vec::new(),
    };
    let others = [&["PUBLIC".to_owned()][..], grantees].concat().join(", ");
    all.push(format!("REVOKE CONNECT ON DATABASE \"{DEFAULT_DATABASE}\" FROM {others} CASCADE"));
    all.extend([&credentials.replication, &credentials.rewind].map(|l| grant_connect(l.user())));
    if *state == LoginDatabaseState::Closed {
        all.push(format!(
            "ALTER DATABASE \"{DEFAULT_DATABASE}\" WITH ALLOW_CONNECTIONS true CONNECTION LIMIT -1"
        ));
    }
    all
}

/// Connection `options` for our roles. `local_preload_libraries` is cleared here and not on the
/// role, because `pg_dumpall` writes invalid SQL for a stored empty list.
pub const CONNECTION_OPTIONS: &str = "-c local_preload_libraries=";

/// Query for whether `session_preload_libraries` is set for sessions of Quorate's internal roles.
/// The querying session overrides the setting, so `current_setting` cannot tell.
const PRELOADS_SQL: &str = "\
SELECT EXISTS (SELECT FROM pg_db_role_setting s, unnest(s.setconfig) AS c(text)
  WHERE s.setrole = 0 AND c.text LIKE 'session_preload_libraries=_%'
  AND s.setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database())))
 OR EXISTS (SELECT FROM pg_show_all_file_settings()
  WHERE lower(name) = 'session_preload_libraries' AND setting <> '') AS preloads";

/// Role settings that override those of the database and the server, so that no library or trigger
/// can fail a login and no timeout can interrupt a copy or a rewind. Every value must survive
/// `pg_dumpall`.
pub(crate) fn role_settings(major: u32, preloads: bool) -> Vec<(&'static str, &'static str)> {
    let mut all = vec![("role", "none")];
    if preloads {
        // Only a superuser may clear this in its connection options, and an empty list cannot be
        // dumped. plpgsql is always installed, but can fail to load between a minor update and the
        // restart, so it is not the default.
        all.push(("session_preload_libraries", "plpgsql"));
    }
    if major >= 14 {
        all.push(("idle_session_timeout", "0"));
    }
    if major >= 17 {
        all.extend([("event_triggers", "off"), ("transaction_timeout", "0")]);
    }
    all
}

pub(crate) fn settings_sql(role: &str, settings: &[(&str, &str)]) -> String {
    let role = quote::identifier(role);
    settings
        .iter()
        .map(|(name, value)| format!(" ALTER ROLE {role} SET {name} = {value};"))
        .collect()
}

/// Finds missing privileges and attributes of our roles. `session` must be an internal session in
/// the database `postgres`, on a server of this major version.
pub async fn find_problems(
    session: &mut SqlSession,
    credentials: &Credentials,
    major: u32,
) -> Result<Vec<RoleProblem>, Error> {
    let mut found = Vec::new();
    let settings = role_settings(major, session.row(PRELOADS_SQL).await?.flag("preloads")?);
    for role in roles(credentials) {
        let rows = session.query(&role_status_sql(&role, &settings)).await?;
        let row = rows.first().ok_or_else(|| Error::InvalidColumn("a row".to_owned()))?;
        found.extend(role_problems(&role, row, &settings)?);
    }
    if found.iter().any(|problem| problem.kind == RoleProblemKind::Missing) {
        // The remaining checks need the roles to exist.
        return Ok(found);
    }
    let rewind = credentials.rewind.user();
    let functions: Vec<_> =
        REWIND_FUNCTIONS.iter().map(|f| format!("({})", quote::literal(f))).collect();
    let sql = format!(
        "SELECT f.name FROM (VALUES {}) AS f(name) \
         WHERE NOT has_function_privilege('{rewind}', 'pg_catalog.' || f.name, 'EXECUTE')",
        functions.join(", ")
    );
    for row in session.query(&sql).await? {
        let function = row.text("name")?;
        found.push(RoleProblem {
            role: rewind.to_owned(),
            kind: RoleProblemKind::Privilege,
            description: format!("has no EXECUTE privilege on {function}"),
            fix_sql: grant_function(function, rewind),
        });
    }
    // `pg_rewind` and our check before a copy both list the tablespaces.
    let sql = format!(
        "SELECT has_table_privilege('{rewind}', 'pg_catalog.pg_tablespace', 'SELECT') AS granted"
    );
    if !session.row(&sql).await?.flag("granted")? {
        found.push(RoleProblem {
            role: rewind.to_owned(),
            kind: RoleProblemKind::Privilege,
            description: "has no SELECT privilege on pg_tablespace".to_owned(),
            fix_sql: format!(
                "{NO_TRIGGERS} GRANT SELECT ON pg_catalog.pg_tablespace TO \"{rewind}\";"
            ),
        });
    }
    let sql = format!(
        "SELECT has_database_privilege('{rewind}', '{DEFAULT_DATABASE}', 'TEMP') AS granted"
    );
    // The `pg_rewind` of later versions creates no temporary table.
    if major < 14 && !session.row(&sql).await?.flag("granted")? {
        found.push(RoleProblem {
            role: rewind.to_owned(),
            kind: RoleProblemKind::Privilege,
            description: format!("has no TEMPORARY privilege on database {DEFAULT_DATABASE}"),
            fix_sql: format!("GRANT TEMPORARY ON DATABASE \"{DEFAULT_DATABASE}\" TO \"{rewind}\";"),
        });
    }
    Ok(found)
}

/// Returns the query for a role's attributes, privileges and settings.
fn role_status_sql(role: &InternalRole<'_>, settings: &[(&str, &str)]) -> String {
    let name = role.name;
    let settings: Vec<_> =
        settings.iter().map(|(name, value)| quote::literal(&format!("{name}={value}"))).collect();
    let settings = settings.join(", ");
    format!(
        "SELECT r.oid IS NOT NULL AS there, coalesce(r.rolcanlogin, false) AS login, \
         coalesce(r.rolconnlimit = -1, false) AS unlimited, \
         coalesce(r.rolvaliduntil, 'infinity') = 'infinity' AS lasting, \
         coalesce(r.rolsuper, false) AS super, coalesce(r.rolreplication, false) AS replication, \
         CASE WHEN r.oid IS NOT NULL THEN has_database_privilege(r.oid, '{DEFAULT_DATABASE}', 'CONNECT') \
         ELSE false END AS connect, \
         coalesce((SELECT bool_and(s.setdatabase = 0 AND s.setconfig @> ARRAY[{settings}] \
         AND s.setconfig <@ ARRAY[{settings}]) FROM pg_db_role_setting s WHERE s.setrole = r.oid), \
         false) AS set, \
         (SELECT string_agg(format(' ALTER ROLE %I IN DATABASE %I RESET ALL;', r.rolname, \
         d.datname), '') FROM pg_db_role_setting s JOIN pg_database d ON d.oid = s.setdatabase \
         WHERE s.setrole = r.oid) AS within \
         FROM (SELECT '{name}'::name AS name) w LEFT JOIN pg_roles r ON r.rolname = w.name"
    )
}

fn role_problems(
    role: &InternalRole<'_>,
    row: &Row,
    settings: &[(&str, &str)],
) -> Result<Vec<RoleProblem>, Error> {
    let name = role.name;
    let problem = |kind: RoleProblemKind, description: &str, fix_sql: String| RoleProblem {
        role: name.to_owned(),
        kind,
        description: description.to_owned(),
        fix_sql,
    };
    if !row.flag("there")? {
        return Ok(vec![problem(
            RoleProblemKind::Missing,
            "does not exist",
            format!("CREATE ROLE \"{name}\"; {}", role.alter_sql()),
        )]);
    }
    if role.name == AGENT_ROLE && !row.flag("super")? {
        let fix_sql =
            format!("{} {} {}", evict_agent_impostor_sql(), role.create_sql(), role.alter_sql());
        return Ok(vec![problem(RoleProblemKind::Privilege, "is not a superuser", fix_sql)]);
    }
    let mut found = Vec::new();
    let replicates = role.attribute != "REPLICATION" || row.flag("replication")?;
    for (is_ok, description, fix_sql) in [
        (row.flag("login")?, "has no LOGIN attribute", "LOGIN"),
        (row.flag("unlimited")?, "has a connection limit", "CONNECTION LIMIT -1"),
        (row.flag("lasting")?, "has a password expiration date", "VALID UNTIL 'infinity'"),
        (replicates, "has no REPLICATION attribute", "REPLICATION"),
    ] {
        if !is_ok {
            let fix_sql = format!("ALTER ROLE \"{name}\" {fix_sql};");
            found.push(problem(RoleProblemKind::Privilege, description, fix_sql));
        }
    }
    if role.login.is_none() {
        // Agent sessions pass their own settings, and can connect to every database.
        return Ok(found);
    }
    if !row.flag("connect")? {
        let description = format!("has no CONNECT privilege on database {DEFAULT_DATABASE}");
        found.push(problem(RoleProblemKind::Privilege, &description, grant_connect(name)));
    }
    if !row.flag("set")? {
        let mut fix_sql = format!("ALTER ROLE \"{name}\" RESET ALL;");
        fix_sql.push_str(row.optional("within")?.unwrap_or_default());
        fix_sql.push_str(&settings_sql(name, settings));
        let description = "does not have its required settings";
        found.push(problem(RoleProblemKind::Settings, description, fix_sql));
    }
    Ok(found)
}

/// Returns a hash that changes with our roles' passwords but reveals nothing about them.
pub async fn password_fingerprint(
    session: &mut SqlSession,
    credentials: &Credentials,
) -> Result<String, Error> {
    let names: Vec<_> = roles(credentials).iter().map(|role| quote::literal(role.name)).collect();
    let sql = format!(
        "SELECT coalesce(md5(string_agg(rolpassword, ',' ORDER BY oid)), '') AS mark \
         FROM pg_authid WHERE rolname IN ({})",
        names.join(", ")
    );
    Ok(session.row(&sql).await?.text("mark")?.to_owned())
}

/// Returns SQL that resets a role's password. It contains a SCRAM verifier.
pub fn reset_password_sql(login: &Login) -> String {
    format!("ALTER ROLE \"{}\" PASSWORD '{}';", login.user(), login.password().verifier())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::credentials::Password;

    #[test]
    fn one_statement_is_one_line() {
        let login = |user: &str| Login::new(user, Password::new("x").unwrap()).unwrap();
        let credentials = Credentials {
            superuser: login("admin"),
            replication: login("replicator"),
            rewind: login("rewinder"),
        };
        let all = setup_statements(&credentials);
        assert!(all.iter().all(|s| s.ends_with(';') && !s.contains('\n')), "{all:?}");
        assert!(!all.iter().any(|s| s.contains("admin")), "the operator's role is left alone");
        let shared = Credentials { rewind: login("replicator"), ..credentials };
        let made = |all: &[String]| all.iter().filter(|s| s.contains("CREATE ROLE")).count();
        assert_eq!((made(&all), made(&setup_statements(&shared))), (3, 2));
        assert_eq!(
            reopen_login_database(&LoginDatabaseState::Open, &[], &shared),
            Vec::<String>::new()
        );
    }
}
