//! Fallback roles and databases for the agent's own sessions on the local server.
//!
//! A failover must not depend on anything that SQL can take away, from a password to a whole
//! database, so there is always more than one way to log in. The first is our own passwordless
//! role, which only our OS user may log in as (`peer`, PostgreSQL manual, section 21.9). The second
//! is the superuser with its password. Both are tried in several databases.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::connect::Target;

/// Role for the agent's own sessions: a superuser without a password.
pub const AGENT: &str = "quorate_agent";
/// Name of the `pg_ident.conf` map that lists the OS users allowed to log in as the agent role.
pub const MAP: &str = "quorate";

/// Default database, for sessions that can use any database.
pub const DATABASE: &str = "postgres";
/// Fallback database that `initdb` also creates.
const TEMPLATE: &str = "template1";
/// Maximum number of other databases remembered as fallbacks in case the default ones are dropped.
const DATABASES_MAX: usize = 4;

/// The role to log in as.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// Our own passwordless role.
    Agent,
    /// The target's superuser, with its password.
    Login,
}

/// A role and database to try.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Way {
    pub role: Role,
    pub dbname: String,
}

/// The available login methods and a cache of what worked. Clones share the cache.
#[derive(Debug, Clone, Default)]
pub struct Access {
    /// Major version of the server, which determines the available settings; 0 if unknown.
    major: u32,
    /// `None` if only the target's own login and database are tried.
    known: Option<Arc<Mutex<Known>>>,
    /// Whether only the target's database is acceptable.
    one_database: bool,
}

#[derive(Debug, Default, Clone)]
struct Known {
    /// The role that last logged in successfully. It is tried first.
    last: Option<Role>,
    databases: Vec<String>,
}

/// The part of a login method that the server rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shut {
    Role,
    Database,
}

/// Maps the SQLSTATE of a rejected login to the part that caused it. Returns `None` if another
/// login method would fail in the same way (PostgreSQL manual, appendix A).
pub(super) fn shut(code: &str) -> Option<Shut> {
    match code {
        // The database does not exist or does not accept connections.
        "3D000" | "55000" => Some(Shut::Database),
        // Wrong password, or a role that is missing, cannot log in or lacks privileges.
        "42501" => Some(Shut::Role),
        _ => code.starts_with("28").then_some(Shut::Role),
    }
}

impl Access {
    /// Enables all login methods for a server of this major version.
    pub fn new(major: u32) -> Self {
        Self { major, known: Some(Arc::default()), one_database: false }
    }

    /// Returns a clone for a server of another major version.
    pub fn of(&self, major: u32) -> Self {
        Self { major, ..self.clone() }
    }

    /// Returns a clone that does not fall back to other databases.
    pub fn into_one(&self) -> Self {
        Self { one_database: true, ..self.clone() }
    }

    /// Returns a copy that tries the superuser's password first, for a long-lived session. Revoking
    /// privileges from the agent role also affects that role's open sessions.
    pub fn by_password(&self) -> Self {
        let known = self.known().map(|known| Known { last: Some(Role::Login), ..known.clone() });
        Self { known: known.map(|known| Arc::new(Mutex::new(known))), ..self.clone() }
    }

    pub(super) fn major(&self) -> u32 {
        self.major
    }

    fn known(&self) -> Option<MutexGuard<'_, Known>> {
        self.known.as_ref().map(|known| known.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Remembers databases that accept connections.
    pub fn note_databases(&self, names: impl IntoIterator<Item = String>) {
        if let Some(mut known) = self.known() {
            let names = names.into_iter().filter(|n| n != DATABASE && n != TEMPLATE);
            known.databases = names.take(DATABASES_MAX).collect();
        }
    }

    /// Remembers the role that logged in. Returns whether it differs from the previous one.
    pub(super) fn note(&self, role: Role) -> bool {
        let Some(mut known) = self.known() else { return false };
        known.last.replace(role).unwrap_or(Role::Agent) != role
    }
}

impl Target {
    /// Returns all login methods in the order in which they are tried.
    pub(super) fn ways(&self) -> Vec<Way> {
        let Some(known) = self.access.known() else {
            return vec![Way { role: Role::Login, dbname: self.dbname.clone() }];
        };
        let mut databases = vec![self.dbname.clone()];
        if !self.access.one_database {
            databases.extend(known.databases.iter().cloned());
            // Last resort: `CREATE DATABASE` fails while a session is connected to `template1`.
            databases.push(TEMPLATE.to_owned());
        }
        let roles = match known.last {
            Some(Role::Login) => [Role::Login, Role::Agent],
            _ => [Role::Agent, Role::Login],
        };
        let both = |dbname: &String| roles.map(|role| Way { role, dbname: dbname.clone() });
        databases.iter().flat_map(both).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::credentials::{Login, Password};

    fn target(access: Access) -> Target {
        Target {
            socket_dir: "/run".into(),
            port: 1,
            login: Login::new("admin", Password::new("x").unwrap()).unwrap(),
            dbname: DATABASE.into(),
            access,
        }
    }

    fn way(role: Role, dbname: &str) -> Way {
        Way { role, dbname: dbname.into() }
    }

    #[test]
    fn who_was_let_in_comes_first() {
        assert_eq!(target(Access::default()).ways(), [way(Role::Login, DATABASE)]);
        let access = Access::new(15);
        access.note_databases(["app", DATABASE, "b", "c", "d", "e"].map(str::to_owned));
        let ways = target(access.clone()).ways();
        assert_eq!(ways.len(), 2 * (2 + DATABASES_MAX));
        assert_eq!(ways[..2], [way(Role::Agent, DATABASE), way(Role::Login, DATABASE)]);
        assert_eq!(ways[2], way(Role::Agent, "app"));
        assert_eq!(target(access.by_password()).ways()[0], way(Role::Login, DATABASE));
        assert!(access.note(Role::Login), "that is news");
        assert!(!access.note(Role::Login));
        let one = Target { dbname: "b".into(), ..target(access.into_one()) };
        assert_eq!(one.ways(), [way(Role::Login, "b"), way(Role::Agent, "b")]);
    }

    #[test]
    fn only_what_another_way_mends_is_tried_again() {
        assert_eq!(shut("28P01"), Some(Shut::Role));
        assert_eq!(shut("42501"), Some(Shut::Role));
        assert_eq!(shut("3D000"), Some(Shut::Database));
        for code in ["53300", "57P03", "58P01", "XX000", "25006"] {
            assert_eq!(shut(code), None, "{code}");
        }
    }
}
