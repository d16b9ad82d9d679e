//! SQL that creates, checks and repairs Quorate's internal roles, used for local sessions and by
//! other members.
//!
//! Nothing else uses these roles, and no failover can succeed without them. Their names contain no
//! characters that need escaping inside quotes.

use crate::access::{AGENT, DATABASE};
use crate::connect::{Error, Row, literal};
use crate::credentials::{Credentials, Login};
use crate::sql::Session;

/// Functions that the rewind user must be able to execute: those that `pg_rewind` needs (PostgreSQL
/// manual, "pg_rewind", Notes) and those that [`super::remote`] calls. Most are granted to PUBLIC
/// by default, but that can be revoked.
const FUNCTIONS: [&str; 18] = [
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

/// Number of leading entries in `FUNCTIONS` that are superuser-only by default.
const GUARDED: usize = 4;

/// The definition of an internal role.
struct Role<'a> {
    name: &'a str,
    /// Role attribute, such as `REPLICATION`.
    right: &'static str,
    /// `None` for one that has no password.
    login: Option<&'a Login>,
}

fn roles(credentials: &Credentials) -> Vec<Role<'_>> {
    let (replication, rewind) = (&credentials.replication, &credentials.rewind);
    let of = |login, right| Role { name: Login::user(login), right, login: Some(login) };
    let mut all =
        vec![Role { name: AGENT, right: "SUPERUSER", login: None }, of(replication, "REPLICATION")];
    if rewind.user() != replication.user() {
        all.push(of(rewind, "NOSUPERUSER"));
    }
    all
}

impl Role<'_> {
    /// Returns SQL that creates the role if it is missing.
    fn make(&self) -> String {
        let name = self.name;
        format!(
            "DO $$BEGIN IF NOT EXISTS (SELECT FROM pg_catalog.pg_roles WHERE rolname = '{name}') \
             THEN CREATE ROLE \"{name}\"; END IF; END$$;"
        )
    }

    /// Returns SQL that resets the role's attributes and password.
    fn mend(&self) -> String {
        let Self { name, right, login } = self;
        let password = match login {
            Some(login) => format!("'{}'", login.password().verifier()),
            None => "NULL".to_owned(),
        };
        format!(
            "ALTER ROLE \"{name}\" LOGIN {right} CONNECTION LIMIT -1 VALID UNTIL 'infinity' \
             PASSWORD {password};"
        )
    }
}

/// Returns SQL that drops or renames a non-superuser role with the agent role's name. That role is
/// never made a superuser, because its creator, its members and anyone with its password would
/// become one too.
fn clear_agent() -> String {
    format!(
        "DO $$BEGIN IF EXISTS (SELECT FROM pg_catalog.pg_roles WHERE rolname = '{AGENT}' AND NOT \
         rolsuper) THEN BEGIN DROP ROLE \"{AGENT}\"; EXCEPTION WHEN OTHERS THEN EXECUTE \
         pg_catalog.format('ALTER ROLE \"{AGENT}\" RENAME TO %I', '{AGENT}_' || (SELECT oid FROM \
         pg_catalog.pg_roles WHERE rolname = '{AGENT}')); END; END IF; END$$;"
    )
}

/// Returns idempotent statements that create or repair our roles, one per line. Run them in the
/// database `postgres`.
pub fn statements(credentials: &Credentials) -> Vec<String> {
    let mut all = vec![clear_agent()];
    for role in roles(credentials) {
        all.extend([role.make(), role.mend()]);
    }
    let rewind = credentials.rewind.user();
    for function in FUNCTIONS.iter().take(GUARDED) {
        all.push(grant_function(function, rewind));
    }
    // PUBLIC has CONNECT by default, but that can be revoked.
    for user in [credentials.replication.user(), rewind] {
        all.push(grant_connect(user));
    }
    all
}

fn grant_function(function: &str, user: &str) -> String {
    format!("GRANT EXECUTE ON FUNCTION pg_catalog.{function} TO \"{user}\";")
}

fn grant_connect(user: &str) -> String {
    format!("GRANT CONNECT ON DATABASE \"{DATABASE}\" TO \"{user}\";")
}

/// A missing privilege or attribute of an internal role, with the SQL that restores it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    pub role: String,
    /// The problem, phrased to follow the role's name.
    pub what: String,
    /// SQL that fixes the problem. It can contain a SCRAM verifier, so it must never be shown.
    pub mend: String,
}

/// State of the database that our roles log in to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Entrance {
    Open,
    Missing,
    /// The database accepts no connections, or only those of superusers.
    Shut,
}

/// Returns the state of the login database, the names of other databases that accept connections,
/// and whether this session is in the login database. Works from any database.
pub async fn entrance(session: &mut Session) -> Result<(Entrance, Vec<String>, bool), Error> {
    let sql = "SELECT datname, datallowconn AND datconnlimit <> 0 AS open, \
               datname = current_database() AS here FROM pg_database \
               WHERE NOT datistemplate AND (datallowconn OR datname = 'postgres') \
               AND datconnlimit <> -2 ORDER BY oid LIMIT 100";
    let (mut entrance, mut others, mut here) = (Entrance::Missing, Vec::new(), false);
    for row in session.query(sql).await? {
        let name = row.text("datname")?;
        if name == DATABASE {
            entrance = if row.flag("open")? { Entrance::Open } else { Entrance::Shut };
            here = row.flag("here")?;
        } else if row.flag("open")? {
            others.push(name.to_owned());
        }
    }
    Ok((entrance, others, here))
}

/// Returns statements that reopen the login database for our roles only, so it stays closed to
/// other users. Run them one at a time.
pub fn open_entrance(entrance: &Entrance, credentials: &Credentials) -> Vec<String> {
    let mut all = match entrance {
        Entrance::Open => return Vec::new(),
        Entrance::Missing => vec![format!("CREATE DATABASE \"{DATABASE}\" TEMPLATE template0")],
        Entrance::Shut => Vec::new(),
    };
    all.push(format!("REVOKE CONNECT ON DATABASE \"{DATABASE}\" FROM PUBLIC"));
    all.extend([&credentials.replication, &credentials.rewind].map(|l| grant_connect(l.user())));
    if *entrance == Entrance::Shut {
        all.push(format!(
            "ALTER DATABASE \"{DATABASE}\" WITH ALLOW_CONNECTIONS true CONNECTION LIMIT -1"
        ));
    }
    all
}

/// Connection `options` for our roles. `local_preload_libraries` is cleared here and not on the role, because
/// `pg_dumpall` writes invalid SQL for a stored empty list.
pub const CONNECTION_OPTIONS: &str = "-c local_preload_libraries=";

/// Whether `session_preload_libraries` is set for sessions of our roles. This session overrides it, so
/// `current_setting` cannot tell.
const PRELOADS: &str = "\
SELECT EXISTS (SELECT FROM pg_db_role_setting s, unnest(s.setconfig) AS c(text)
  WHERE s.setrole = 0 AND c.text LIKE 'session_preload_libraries=_%'
  AND s.setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database())))
 OR EXISTS (SELECT FROM pg_show_all_file_settings()
  WHERE lower(name) = 'session_preload_libraries' AND setting <> '') AS preloads";

/// Role settings that override those of the database and the server, so that no library or trigger can fail a login
/// and no timeout can interrupt a copy or a rewind. Every value must survive `pg_dumpall`.
fn settings(major: u32, preloads: bool) -> Vec<(&'static str, &'static str)> {
    let mut all = vec![("role", "none")];
    if preloads {
        // Only a superuser may clear this in its connection options, and an empty list cannot be dumped. plpgsql is
        // always installed, but can fail to load between a minor update and the restart, so it is not the default.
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

/// Finds missing privileges and attributes of our roles. `session` must be an internal session in
/// the database `postgres`, on a server of this major version.
pub async fn faults(
    session: &mut Session,
    credentials: &Credentials,
    major: u32,
) -> Result<Vec<Fault>, Error> {
    let mut found = Vec::new();
    let settings = settings(major, session.row(PRELOADS).await?.flag("preloads")?);
    for role in roles(credentials) {
        let rows = session.query(&look(&role, &settings)).await?;
        let row = rows.first().ok_or_else(|| Error::Answer("a row".to_owned()))?;
        found.extend(faults_of(&role, row, &settings)?);
    }
    if found.iter().any(|fault| fault.what == MISSING) {
        // The remaining checks need the roles to exist.
        return Ok(found);
    }
    let rewind = credentials.rewind.user();
    let functions: Vec<_> = FUNCTIONS.iter().map(|f| format!("({})", literal(f))).collect();
    let sql = format!(
        "SELECT f.name FROM (VALUES {}) AS f(name) \
         WHERE NOT has_function_privilege('{rewind}', 'pg_catalog.' || f.name, 'EXECUTE')",
        functions.join(", ")
    );
    for row in session.query(&sql).await? {
        let function = row.text("name")?;
        found.push(Fault {
            role: rewind.to_owned(),
            what: format!("may not execute {function}"),
            mend: grant_function(function, rewind),
        });
    }
    // `pg_rewind` and our check before a copy both list the tablespaces.
    let sql = format!(
        "SELECT has_table_privilege('{rewind}', 'pg_catalog.pg_tablespace', 'SELECT') AS granted"
    );
    if !session.row(&sql).await?.flag("granted")? {
        found.push(Fault {
            role: rewind.to_owned(),
            what: "may not read pg_tablespace".to_owned(),
            mend: format!("GRANT SELECT ON pg_catalog.pg_tablespace TO \"{rewind}\";"),
        });
    }
    Ok(found)
}

/// Problem text for a role that was dropped, or that is new in this version.
pub const MISSING: &str = "is not there";

/// Returns the query for a role's attributes, privileges and settings.
fn look(role: &Role<'_>, settings: &[(&str, &str)]) -> String {
    let name = role.name;
    let settings: Vec<_> =
        settings.iter().map(|(name, value)| literal(&format!("{name}={value}"))).collect();
    let settings = settings.join(", ");
    format!(
        "SELECT r.oid IS NOT NULL AS there, coalesce(r.rolcanlogin, false) AS login, \
         coalesce(r.rolconnlimit = -1, false) AS unlimited, \
         coalesce(r.rolvaliduntil, 'infinity') = 'infinity' AS lasting, \
         coalesce(r.rolsuper, false) AS super, coalesce(r.rolreplication, false) AS replication, \
         CASE WHEN r.oid IS NOT NULL THEN has_database_privilege(r.oid, '{DATABASE}', 'CONNECT') \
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

fn faults_of(role: &Role<'_>, row: &Row, settings: &[(&str, &str)]) -> Result<Vec<Fault>, Error> {
    let name = role.name;
    let fault =
        |what: &str, mend: String| Fault { role: name.to_owned(), what: what.to_owned(), mend };
    if !row.flag("there")? {
        return Ok(vec![fault(MISSING, format!("{} {}", role.make(), role.mend()))]);
    }
    if role.name == AGENT && !row.flag("super")? {
        let mend = format!("{} {} {}", clear_agent(), role.make(), role.mend());
        return Ok(vec![fault("is no superuser", mend)]);
    }
    let mut found = Vec::new();
    let replicates = role.right != "REPLICATION" || row.flag("replication")?;
    for (right, what, mend) in [
        (row.flag("login")?, "may not log in", "LOGIN"),
        (row.flag("unlimited")?, "has a limit of connections", "CONNECTION LIMIT -1"),
        (row.flag("lasting")?, "has a password that expires", "VALID UNTIL 'infinity'"),
        (replicates, "may not replicate", "REPLICATION"),
    ] {
        if !right {
            found.push(fault(what, format!("ALTER ROLE \"{name}\" {mend};")));
        }
    }
    if role.login.is_none() {
        // Agent sessions pass their own settings, and can connect to every database.
        return Ok(found);
    }
    if !row.flag("connect")? {
        let what = format!("may not connect to the database {DATABASE}");
        found.push(fault(&what, grant_connect(name)));
    }
    if !row.flag("set")? {
        let mut mend = format!("ALTER ROLE \"{name}\" RESET ALL;");
        mend.push_str(row.optional("within")?.unwrap_or_default());
        for (setting, value) in settings {
            mend.push_str(&format!(" ALTER ROLE \"{name}\" SET {setting} = {value};"));
        }
        found.push(fault(SETTINGS, mend));
    }
    Ok(found)
}

/// Problem text for a role without its expected settings. This is normal for a role that has never
/// been checked.
pub const SETTINGS: &str = "has no settings of its own";

/// Returns a hash that changes with our roles' passwords but reveals nothing about them.
pub async fn password_mark(
    session: &mut Session,
    credentials: &Credentials,
) -> Result<String, Error> {
    let names: Vec<_> = roles(credentials).iter().map(|role| literal(role.name)).collect();
    let sql = format!(
        "SELECT coalesce(md5(string_agg(rolpassword, ',' ORDER BY oid)), '') AS mark \
         FROM pg_authid WHERE rolname IN ({})",
        names.join(", ")
    );
    Ok(session.row(&sql).await?.text("mark")?.to_owned())
}

/// Returns SQL that resets a role's password. It contains a SCRAM verifier.
pub fn mend_password(login: &Login) -> String {
    format!("ALTER ROLE \"{}\" PASSWORD '{}';", login.user(), login.password().verifier())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::credentials::Password;

    #[test]
    fn one_statement_is_one_line() {
        let login = |user: &str| Login::new(user, Password::new("x").unwrap()).unwrap();
        let credentials = Credentials {
            superuser: login("admin"),
            replication: login("replicator"),
            rewind: login("rewinder"),
        };
        let all = statements(&credentials);
        assert!(all.iter().all(|s| s.ends_with(';') && !s.contains('\n')), "{all:?}");
        assert!(!all.iter().any(|s| s.contains("admin")), "that one is the operator's");
        let shared = Credentials { rewind: login("replicator"), ..credentials };
        let made = |all: &[String]| all.iter().filter(|s| s.contains("CREATE ROLE")).count();
        assert_eq!((made(&all), made(&statements(&shared))), (3, 2));
        assert_eq!(open_entrance(&Entrance::Open, &shared), Vec::<String>::new());
    }
}
