//! Fallback roles and databases for the agent's own sessions on the local server.
//!
//! A failover must not depend on anything that SQL can take away, from a password to a whole
//! database, so there is always more than one way to log in. The first is our own passwordless
//! role, which only our OS user may log in as (`peer`, PostgreSQL manual, section 21.9). The second
//! is the superuser with its password. Both are tried in several databases.

use std::sync::{Arc, Mutex, MutexGuard};

use quorate_types::lock::MutexExt as _;

use crate::process::binaries::Binaries;
use crate::sql::connection::LocalTarget;

/// Role for the agent's own sessions: a superuser without a password.
pub const AGENT_ROLE: &str = "quorate_agent";
/// Name of the `pg_ident.conf` map that lists the OS users allowed to log in as the agent role.
pub const AGENT_IDENT_MAP: &str = "quorate";

/// Default database, for sessions that can use any database.
pub const DEFAULT_DATABASE: &str = "postgres";
/// Fallback database that `initdb` also creates.
const TEMPLATE_DATABASE: &str = "template1";
/// Maximum number of other databases remembered as fallbacks in case the default ones are dropped.
const DATABASES_MAX: usize = 4;

/// The PostgreSQL role that the agent logs in as on the local server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LoginRole {
    /// The passwordless role `quorate_agent`.
    Agent,
    /// The configured superuser, with its password.
    Login,
}

/// A combination of role and database with which the agent tries to log in to PostgreSQL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LoginMethod {
    pub role: LoginRole,
    pub dbname: String,
}

/// The roles and databases that the agent tries when logging in to PostgreSQL, and a cache of which
/// worked. Clones share the cache.
#[derive(Debug, Clone, Default)]
pub struct LoginFallback {
    /// Major version of the server, which determines the available settings.
    major: MajorVersion,
    /// The last working role and the known fallback databases. `None` if only the connection's
    /// configured login and database are tried.
    cache: Option<Arc<Mutex<LoginCache>>>,
    /// Whether the login must use the requested database instead of falling back to another.
    one_database: bool,
}

#[derive(Debug, Default, Clone)]
enum MajorVersion {
    #[default]
    Unknown,
    Fixed(u32),
    Of(Binaries),
}

#[derive(Debug, Default, Clone)]
struct LoginCache {
    /// The role that last logged in successfully. It is tried first.
    last_role: Option<LoginRole>,
    databases: Vec<String>,
}

/// The part of a login attempt, such as the role or the database, that PostgreSQL rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RejectedPart {
    Role,
    Database,
}

/// Maps the SQLSTATE of a rejected login to the part that caused it. Returns `None` if another
/// login method would fail in the same way (PostgreSQL manual, appendix A).
pub(crate) fn rejected_part(code: &str) -> Option<RejectedPart> {
    match code {
        // The database does not exist or does not accept connections.
        "3D000" | "55000" => Some(RejectedPart::Database),
        // Wrong password, or a role that is missing, cannot log in or lacks privileges.
        "42501" => Some(RejectedPart::Role),
        _ => code.starts_with("28").then_some(RejectedPart::Role),
    }
}

impl LoginFallback {
    /// Creates a login strategy that tries all fallback roles and databases, for a PostgreSQL
    /// server of this major version.
    pub fn new(major: u32) -> Self {
        Self { major: MajorVersion::Fixed(major), cache: Some(Arc::default()), one_database: false }
    }

    /// Like [`Self::new`], for the server of `binaries`, whose version changes with the data.
    pub fn following(binaries: &Binaries) -> Self {
        let major = MajorVersion::Of(binaries.clone());
        Self { major, cache: Some(Arc::default()), one_database: false }
    }

    /// Returns a copy of this login strategy for a PostgreSQL server of another major version.
    pub fn with_major(&self, major: u32) -> Self {
        Self { major: MajorVersion::Fixed(major), ..self.clone() }
    }

    /// Returns a copy of this login strategy that does not fall back to other databases.
    pub fn single_database(&self) -> Self {
        Self { one_database: true, ..self.clone() }
    }

    /// Returns a copy of this login strategy that tries the superuser's password first, for a
    /// long-lived session. Revoking privileges from the agent's own role would also affect that
    /// role's open sessions.
    pub fn prefer_password(&self) -> Self {
        let cache = self
            .cache()
            .map(|cache| LoginCache { last_role: Some(LoginRole::Login), ..cache.clone() });
        Self { cache: cache.map(|cache| Arc::new(Mutex::new(cache))), ..self.clone() }
    }

    pub(crate) fn major(&self) -> u32 {
        match &self.major {
            MajorVersion::Unknown => 0,
            MajorVersion::Fixed(major) => *major,
            MajorVersion::Of(binaries) => binaries.major(),
        }
    }

    fn cache(&self) -> Option<MutexGuard<'_, LoginCache>> {
        self.cache.as_ref().map(|cache| cache.lock_unpoisoned())
    }

    /// Remembers databases that accept connections, as login fallbacks in case the default ones are
    /// dropped.
    pub fn record_databases(&self, names: impl IntoIterator<Item = String>) {
        if let Some(mut cache) = self.cache() {
            let names =
                names.into_iter().filter(|n| n != DEFAULT_DATABASE && n != TEMPLATE_DATABASE);
            cache.databases = names.take(DATABASES_MAX).collect();
        }
    }

    /// Remembers the role that logged in. Returns whether it differs from the previous one.
    pub(crate) fn record_login(&self, role: LoginRole) -> bool {
        let Some(mut cache) = self.cache() else { return false };
        cache.last_role.replace(role).unwrap_or(LoginRole::Agent) != role
    }
}

impl LocalTarget {
    /// Returns the combinations of role and database to log in with, in the order in which they are
    /// tried.
    pub(crate) fn login_methods(&self) -> Vec<LoginMethod> {
        let Some(cache) = self.fallback.cache() else {
            return vec![LoginMethod { role: LoginRole::Login, dbname: self.dbname.clone() }];
        };
        let mut databases = vec![self.dbname.clone()];
        if !self.fallback.one_database {
            databases.extend(cache.databases.iter().cloned());
            // Last resort: `CREATE DATABASE` fails while a session is connected to `template1`.
            databases.push(TEMPLATE_DATABASE.to_owned());
        }
        let roles = match cache.last_role {
            Some(LoginRole::Login) => [LoginRole::Login, LoginRole::Agent],
            _ => [LoginRole::Agent, LoginRole::Login],
        };
        let both = |dbname: &String| roles.map(|role| LoginMethod { role, dbname: dbname.clone() });
        databases.iter().flat_map(both).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::credentials::{Login, Password};

    fn target(access: LoginFallback) -> LocalTarget {
        LocalTarget {
            socket_dir: "/run".into(),
            port: 1,
            login: Login::new("admin", Password::new("x").unwrap()).unwrap(),
            dbname: DEFAULT_DATABASE.into(),
            fallback: access,
        }
    }

    fn method(role: LoginRole, dbname: &str) -> LoginMethod {
        LoginMethod { role, dbname: dbname.into() }
    }

    #[test]
    fn last_successful_role_is_tried_first() {
        assert_eq!(
            target(LoginFallback::default()).login_methods(),
            [method(LoginRole::Login, DEFAULT_DATABASE)]
        );
        let access = LoginFallback::new(15);
        access.record_databases(["app", DEFAULT_DATABASE, "b", "c", "d", "e"].map(str::to_owned));
        let methods = target(access.clone()).login_methods();
        assert_eq!(methods.len(), 2 * (2 + DATABASES_MAX));
        assert_eq!(
            methods[..2],
            [
                method(LoginRole::Agent, DEFAULT_DATABASE),
                method(LoginRole::Login, DEFAULT_DATABASE)
            ]
        );
        assert_eq!(methods[2], method(LoginRole::Agent, "app"));
        assert_eq!(
            target(access.prefer_password()).login_methods()[0],
            method(LoginRole::Login, DEFAULT_DATABASE)
        );
        assert!(access.record_login(LoginRole::Login), "a change of the login role is reported");
        assert!(!access.record_login(LoginRole::Login));
        let one = LocalTarget { dbname: "b".into(), ..target(access.single_database()) };
        assert_eq!(
            one.login_methods(),
            [method(LoginRole::Login, "b"), method(LoginRole::Agent, "b")]
        );
    }

    #[test]
    fn only_role_and_database_errors_cause_fallback() {
        assert_eq!(rejected_part("28P01"), Some(RejectedPart::Role));
        assert_eq!(rejected_part("42501"), Some(RejectedPart::Role));
        assert_eq!(rejected_part("3D000"), Some(RejectedPart::Database));
        for code in ["53300", "57P03", "58P01", "XX000", "25006"] {
            assert_eq!(rejected_part(code), None, "{code}");
        }
    }
}
