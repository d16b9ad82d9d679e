//! The SCRAM keys obtained from successful client logins, shared between the sessions of each role.
//!
//! The proxy logs in again for a session when the primary changes or a pool needs a connection.
//! After a password change the session's own keys no longer work, but those of any newer login of
//! the same role do. Roles are identified by OID, so a new role of the same name shares nothing
//! with the old one.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use quorate_types::lock::MutexExt;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::auth::local_catalog::LocalCatalog;
use crate::auth::scram::{ScramKeys, ServerFirst};
use crate::session::registry::SessionControl;

/// How often the keys of established sessions are compared with `pg_authid`.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Number of passwords kept per role. A lagging standby still asks for an older one.
const PASSWORDS_MAX: usize = 4;

/// Identifies a PostgreSQL role by OID and name. The name is included because the proxy logs in by
/// name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RoleId {
    pub(crate) oid: u32,
    pub(crate) name: String,
}

/// The credentials of all roles of one cluster. An entry lives as long as any [`ScramKeys`] refer
/// to it.
#[derive(Debug, Default)]
pub(crate) struct CredentialRegistry {
    roles: Mutex<BTreeMap<RoleId, Weak<RoleCredentials>>>,
    role_added: Notify,
}

/// The server that a password was verified against.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CheckedBy {
    /// The password was verified by a server that may be ahead of the local member. Such SCRAM keys
    /// are not lent to other sessions: a client could prove the old password against the lagging
    /// member and then be logged in with the new one.
    Server,
    LocalMember,
}

/// Credentials shared by the sessions of one role.
#[derive(Debug)]
pub(crate) struct RoleCredentials {
    id: RoleId,
    /// SCRAM keys from successful client logins as this role, newest last. These copies hold no
    /// reference back to this struct.
    proved: Mutex<Vec<(ScramKeys, CheckedBy)>>,
    is_outdated: AtomicBool,
    sessions: Mutex<Vec<Weak<SessionControl>>>,
}

impl CredentialRegistry {
    /// Records the SCRAM keys from a client's successful login as a role, and links them to that
    /// role's other keys.
    pub(crate) fn register(
        &self,
        id: &RoleId,
        mut keys: ScramKeys,
        mut by: CheckedBy,
    ) -> ScramKeys {
        let role = self.entry(id);
        keys.role = None;
        let mut proved = role.proved.lock_unpoisoned();
        let known = proved.iter().position(|(known, _)| *known == keys);
        let before = known.map(|index| proved.remove(index).1);
        by = by.max(before.unwrap_or(by));
        if proved.len() == PASSWORDS_MAX {
            proved.remove(0);
        }
        proved.push((keys.clone(), by));
        drop(proved);
        if before != Some(by) {
            role.set_outdated(false);
        }
        keys.role = Some(role);
        keys
    }

    fn entry(&self, id: &RoleId) -> Arc<RoleCredentials> {
        let mut roles = self.roles.lock_unpoisoned();
        if let Some(role) = roles.get(id).and_then(Weak::upgrade) {
            return role;
        }
        let role = Arc::new(RoleCredentials {
            id: id.clone(),
            proved: Mutex::default(),
            is_outdated: AtomicBool::new(false),
            sessions: Mutex::default(),
        });
        roles.insert(id.clone(), Arc::downgrade(&role));
        self.role_added.notify_one();
        role
    }

    /// Returns the credentials of the roles that have sessions, and drops the registry's
    /// unreferenced entries.
    fn in_use(&self) -> Vec<Arc<RoleCredentials>> {
        let mut roles = self.roles.lock_unpoisoned();
        roles.retain(|_, role| role.strong_count() > 0);
        roles.values().filter_map(Weak::upgrade).filter(|role| role.has_sessions()).collect()
    }

    /// Periodically compares the SCRAM keys of each role that has sessions with `pg_authid`, and
    /// marks the role as outdated if none match. While the local member is unreachable, the marks
    /// stay unchanged.
    pub(crate) async fn monitor(&self, member: &LocalCatalog) {
        loop {
            if self.roles.lock_unpoisoned().is_empty() {
                self.role_added.notified().await;
            }
            sleep(CHECK_INTERVAL).await;
            let roles = self.in_use();
            if roles.is_empty() {
                continue;
            }
            let oids: Vec<u32> = roles.iter().map(|role| role.id.oid).collect();
            let Some(stored) = member.role_verifiers(&oids).await else { continue };
            for role in roles {
                let verifier = stored.get(&role.id);
                let mut is_current = false;
                for (keys, by) in role.proved.lock_unpoisoned().iter_mut() {
                    if verifier.is_some_and(|verifier| verifier.accepts(keys)) {
                        (*by, is_current) = (CheckedBy::LocalMember, true);
                    }
                }
                role.set_outdated(!is_current);
            }
        }
    }
}

impl RoleCredentials {
    fn has_sessions(&self) -> bool {
        let mut sessions = self.sessions.lock_unpoisoned();
        sessions.retain(|session| session.strong_count() > 0);
        !sessions.is_empty()
    }

    fn set_outdated(&self, is_outdated: bool) {
        let sessions = self.sessions.lock_unpoisoned();
        if self.is_outdated.swap(is_outdated, Ordering::Relaxed) != is_outdated {
            for session in sessions.iter().filter_map(Weak::upgrade) {
                session.status.credentials_outdated(is_outdated);
            }
        }
    }
}

impl ScramKeys {
    /// The OID of the role that a client logged in as with these SCRAM keys, if it is known.
    pub(crate) fn role_oid(&self) -> Option<u32> {
        self.role.as_ref().map(|role| role.id.oid)
    }

    /// Whether the proxy cannot log in as the role any more: its password has changed and no client
    /// has logged in with the new one, or the role has expired, lost `LOGIN`, or was renamed or
    /// dropped.
    pub(crate) fn are_outdated(&self) -> bool {
        self.role.as_ref().is_some_and(|role| role.is_outdated.load(Ordering::Relaxed))
    }

    /// Registers a client session with its database role, so that the session's status shows, for
    /// as long as it exists, whether the proxy's credentials for that role are outdated.
    pub(crate) fn track(&self, session: &Arc<SessionControl>) {
        let Some(role) = &self.role else { return };
        let mut sessions = role.sessions.lock_unpoisoned();
        if sessions.len() == sessions.capacity() {
            sessions.retain(|session| session.strong_count() > 0);
        }
        sessions.push(Arc::downgrade(session));
        session.status.credentials_outdated(self.are_outdated());
    }

    /// Returns the role's newest SCRAM keys that match the salt in a server's challenge, or else a
    /// copy of `self`.
    pub(crate) fn newest_for(&self, challenge: &ServerFirst) -> Self {
        let Some(role) = &self.role else { return self.clone() };
        let fits = |(keys, by): &&(ScramKeys, CheckedBy)| {
            *by == CheckedBy::LocalMember && keys.matches_salt(challenge)
        };
        let found =
            role.proved.lock_unpoisoned().iter().rev().find(fits).map(|(keys, _)| keys.clone());
        if found.is_none() && !self.matches_salt(challenge) {
            role.set_outdated(true);
        }
        found.unwrap_or_else(|| self.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::scram::ScramClient;

    /// Returns the SCRAM keys of a test password, and the challenge of a server that stores that
    /// password.
    fn password(salt: &str) -> (ScramKeys, ServerFirst) {
        let (guest, first) = ScramClient::start(None).unwrap();
        let nonce = first.split_once("r=").unwrap().1;
        let challenge = guest.parse_server_first(&format!("r={nonce}x,s={salt},i=1")).unwrap();
        (ScramKeys::from_password(b"secret", &challenge).unwrap(), challenge)
    }

    #[test]
    fn scram_keys_are_shared_within_a_role_once_the_local_member_has_the_verifier() {
        let registry = CredentialRegistry::default();
        let role = |oid| RoleId { oid, name: "app".to_owned() };
        let ((old, before), (new, after)) = (password("AAAA"), password("BBBB"));
        let session = registry.register(&role(1), old.clone(), CheckedBy::LocalMember);
        let _namesake = registry.register(&role(2), new.clone(), CheckedBy::LocalMember);
        assert!(session.newest_for(&after) == old && session.are_outdated());
        let ahead = registry.register(&role(1), new.clone(), CheckedBy::Server);
        assert!(ahead.newest_for(&after) == new && session.newest_for(&after) == old);
        registry.register(&role(1), new.clone(), CheckedBy::LocalMember);
        assert!(session.newest_for(&after) == new && !session.are_outdated());
        // A lagging standby still has the old password.
        assert!(ahead.newest_for(&before) == old);
    }
}
