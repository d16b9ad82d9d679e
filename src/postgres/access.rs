//! The ways into the server of this machine, for our own sessions.
//!
//! Owns that none of them is the only one: whatever SQL can take away, from a password to a whole
//! database, a failover must not need. The first way is a role of our own without a password, which
//! nobody but the user that we run as gets in as (`peer`, PostgreSQL manual, section 21.9). The
//! second is the superuser with its password. Either is tried in several databases.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::connect::Target;

/// The role of our own sessions: a superuser without a password.
pub const AGENT: &str = "quorate_agent";
/// The map of `pg_ident.conf` that says who may be it.
pub const MAP: &str = "quorate";

/// The database that every server is made with, for sessions that need just any.
pub const DATABASE: &str = "postgres";
/// The next one that is there from the beginning.
const TEMPLATE: &str = "template1";
/// So many databases are remembered, and tried where those two are gone.
const DATABASES_MAX: usize = 4;

/// As whom.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// The role of our own.
    Agent,
    /// The superuser of the target.
    Login,
}

/// One way in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Way {
    pub role: Role,
    pub dbname: String,
}

/// Which ways there are, and what is known of them. Clones share what they know.
#[derive(Debug, Clone, Default)]
pub struct Access {
    /// Major version of the server, whose settings differ; 0 where not known.
    major: u32,
    /// `None` where only the target's login is tried, and only in its database.
    known: Option<Arc<Mutex<Known>>>,
    /// Whether no other database will do.
    one_database: bool,
}

#[derive(Debug, Default, Clone)]
struct Known {
    /// Who was let in last, and is tried first.
    last: Option<Role>,
    databases: Vec<String>,
}

/// Which part of a way was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shut {
    Role,
    Database,
}

/// What the server's refusal of a session says of the way; `None` where another way would end in
/// the same (PostgreSQL manual, appendix A).
pub(super) fn shut(code: &str) -> Option<Shut> {
    match code {
        // No such database, or one that takes no connections.
        "3D000" | "55000" => Some(Shut::Database),
        // No password, no such role, none that may log in, or that may do what we have to.
        "42501" => Some(Shut::Role),
        _ => code.starts_with("28").then_some(Shut::Role),
    }
}

impl Access {
    /// All ways into a server of this major version.
    pub fn new(major: u32) -> Self {
        Self { major, known: Some(Arc::default()), one_database: false }
    }

    /// The same for a server of another major version.
    pub fn of(&self, major: u32) -> Self {
        Self { major, ..self.clone() }
    }

    /// The same into one database only.
    pub fn into_one(&self) -> Self {
        Self { one_database: true, ..self.clone() }
    }

    /// The same for a session that is held as the superuser with a password, where it gets in: what
    /// is done to our own role takes the rights of that one's open sessions as well.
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

    /// Remembers databases that take connections.
    pub fn note_databases(&self, names: impl IntoIterator<Item = String>) {
        if let Some(mut known) = self.known() {
            let names = names.into_iter().filter(|n| n != DATABASE && n != TEMPLATE);
            known.databases = names.take(DATABASES_MAX).collect();
        }
    }

    /// Remembers who was let in. Returns whether that is another one than before.
    pub(super) fn note(&self, role: Role) -> bool {
        let Some(mut known) = self.known() else { return false };
        known.last.replace(role).unwrap_or(Role::Agent) != role
    }
}

impl Target {
    /// All ways in, in the order in which they are tried.
    pub(super) fn ways(&self) -> Vec<Way> {
        let Some(known) = self.access.known() else {
            return vec![Way { role: Role::Login, dbname: self.dbname.clone() }];
        };
        let mut databases = vec![self.dbname.clone()];
        if !self.access.one_database {
            databases.extend(known.databases.iter().cloned());
            // The last resort: while anybody is in it, no database can be made.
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
