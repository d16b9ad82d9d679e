//! The secrets obtained from successful client logins, shared between the sessions of each role.
//!
//! The proxy logs in again for a session when the primary changes or a pool needs a connection.
//! After a password change the session's own secret no longer works, but that of any newer login of
//! the same role does. Only established sessions borrow a secret, never a client that is logging
//! in. Roles are identified by OID, so a new role of the same name shares nothing with the old one.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use quorate_types::Lsn;
use quorate_types::lock::MutexExt;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::auth::cleartext::CleartextPassword;
use crate::auth::local_catalog::{LocalCatalog, WalProgress};
use crate::auth::md5::Md5Hash;
use crate::auth::scram::{ScramKeys, ScramVerifier, ServerFirst};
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

/// A password as `pg_authid` stores it.
#[derive(Debug, Clone)]
pub(crate) enum Verifier {
    Scram(ScramVerifier),
    Md5(Md5Hash),
}

impl Verifier {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        ScramVerifier::parse(text).map(Self::Scram).or_else(|| Md5Hash::parse(text).map(Self::Md5))
    }

    pub(crate) fn accepts(&self, secret: &Secret) -> bool {
        match (self, secret) {
            (Self::Scram(verifier), Secret::Scram(keys)) => verifier.accepts(keys),
            (Self::Md5(stored), Secret::Md5(hash)) => stored == hash,
            _ => false,
        }
    }
}

/// The secret that a client has proved it knows.
#[derive(Debug, Clone, Default)]
pub(crate) enum Secret {
    #[default]
    None,
    Scram(ScramKeys),
    Md5(Md5Hash),
    Cleartext(Arc<CleartextPassword>),
}

impl Secret {
    /// Only a SCRAM challenge shows which password a server has, so other kinds keep the newest.
    fn replaces(&self, older: &Self) -> bool {
        match (self, older) {
            (Self::Scram(new), Self::Scram(old)) => new == old,
            _ => std::mem::discriminant(self) == std::mem::discriminant(older),
        }
    }
}

/// The sessions of a role that share secrets.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SecretScope {
    /// The server checks the password in `pg_authid`.
    StoredPassword,
    /// Each database can have another directory, which must not learn the passwords of the others.
    Cleartext { database: Vec<u8> },
    /// The server asks the proxy for no password.
    NoPassword,
}

/// The credentials with which the proxy logs in again for one client.
#[derive(Debug, Clone, Default)]
pub(crate) struct Credentials {
    pub(crate) secret: Secret,
    /// `None` until the role is identified.
    role: Option<Arc<RoleCredentials>>,
    may_borrow: bool,
    uses_login_certificate: bool,
}

/// The credentials of all roles of one cluster. An entry lives as long as any [`Credentials`] refer
/// to it.
#[derive(Debug, Default)]
pub(crate) struct CredentialRegistry {
    roles: Mutex<BTreeMap<(RoleId, SecretScope), Weak<RoleCredentials>>>,
    role_added: Notify,
}

/// Credentials shared by the sessions of one role.
#[derive(Debug)]
struct RoleCredentials {
    id: RoleId,
    scope: SecretScope,
    /// Secrets from successful client logins as this role, newest last.
    proved: Mutex<Vec<Secret>>,
    last_login: Mutex<Instant>,
    is_outdated: AtomicBool,
    sessions: Mutex<Vec<Weak<SessionControl>>>,
}

impl CredentialRegistry {
    /// Records the secret that a client has proved, and links it to the role's other secrets.
    pub(crate) fn register(
        &self,
        id: RoleId,
        scope: SecretScope,
        keys: Credentials,
    ) -> Credentials {
        let role = self.entry((id, scope));
        role.add(keys.secret.clone());
        *role.last_login.lock_unpoisoned() = Instant::now();
        role.set_outdated(false);
        Credentials { role: Some(role), may_borrow: true, ..keys }
    }

    fn entry(&self, key: (RoleId, SecretScope)) -> Arc<RoleCredentials> {
        let mut roles = self.roles.lock_unpoisoned();
        if let Some(role) = roles.get(&key).and_then(Weak::upgrade) {
            return role;
        }
        roles.retain(|_, role| role.strong_count() > 0);
        let (id, scope) = key.clone();
        let role = Arc::new(RoleCredentials {
            id,
            scope,
            proved: Mutex::default(),
            last_login: Mutex::new(Instant::now()),
            is_outdated: AtomicBool::new(false),
            sessions: Mutex::default(),
        });
        roles.insert(key, Arc::downgrade(&role));
        self.role_added.notify_one();
        role
    }

    /// Lets each rejected cleartext password be sent once more. The new primary may have rejected it
    /// as a standby that lagged.
    pub(crate) fn note_new_primary(&self) {
        for role in self.in_use() {
            for secret in role.proved.lock_unpoisoned().iter() {
                if let Secret::Cleartext(password) = secret {
                    password.expire_rejections();
                }
            }
        }
    }

    /// Returns the credentials of the roles that have sessions, and drops the registry's
    /// unreferenced entries.
    fn in_use(&self) -> Vec<Arc<RoleCredentials>> {
        let mut roles = self.roles.lock_unpoisoned();
        roles.retain(|_, role| role.strong_count() > 0);
        roles.values().filter_map(Weak::upgrade).filter(|role| role.has_sessions()).collect()
    }

    /// Periodically compares the secrets of each role that has sessions with `pg_authid`, and
    /// marks the role as outdated if none match. While the local member is unreachable, the marks
    /// stay unchanged.
    pub(crate) async fn monitor(&self, member: &LocalCatalog) {
        let mut replay = ReplayHorizon::default();
        loop {
            if self.roles.lock_unpoisoned().is_empty() {
                self.role_added.notified().await;
            }
            sleep(CHECK_INTERVAL).await;
            let mut roles = self.in_use();
            if roles.is_empty() {
                continue;
            }
            let asked = Instant::now();
            let Some(progress) = member.wal_progress().await else { continue };
            // A later login may have used a role or a password that the member has yet to replay.
            let horizon = replay.advance(asked, progress);
            roles.retain(|role| Some(*role.last_login.lock_unpoisoned()) < horizon);
            if roles.is_empty() {
                continue;
            }
            let oids: Vec<u32> = roles.iter().map(|role| role.id.oid).collect();
            let Some(stored) = member.role_verifiers(&oids).await else { continue };
            for role in roles {
                let is_current =
                    stored.get(&role.id).is_some_and(|stored| role.refresh(stored.as_ref()));
                role.set_outdated(!is_current);
            }
        }
    }
}

/// Tracks the latest time whose commits the local member has replayed.
#[derive(Default)]
struct ReplayHorizon {
    /// An earlier time, and the LSN that the member had received by then.
    pending: Option<(Instant, Lsn)>,
    reached: Option<(Instant, Lsn)>,
}

impl ReplayHorizon {
    fn advance(&mut self, now: Instant, progress: WalProgress) -> Option<Instant> {
        // A rewind or a restore moves the LSNs back.
        self.pending.take_if(|(_, lsn)| progress.received < Some(*lsn));
        self.reached.take_if(|(_, lsn)| progress.replayed < *lsn);
        for mark in [self.pending.take(), progress.received.map(|lsn| (now, lsn))] {
            match mark {
                Some((_, lsn)) if lsn <= progress.replayed => self.reached = mark,
                _ => self.pending = self.pending.or(mark),
            }
        }
        self.reached.map(|(at, _)| at)
    }
}

impl RoleCredentials {
    fn add(&self, secret: Secret) {
        let mut proved = self.proved.lock_unpoisoned();
        proved.retain(|older| !secret.replaces(older));
        if proved.len() == PASSWORDS_MAX {
            proved.remove(0);
        }
        proved.push(secret);
    }

    /// Follows a change of the stored password if possible. Returns whether the proxy can log in.
    fn refresh(&self, stored: Option<&Verifier>) -> bool {
        let mut proved = self.proved.lock_unpoisoned();
        proved.iter_mut().any(|secret| match (secret, stored) {
            _ if self.scope == SecretScope::NoPassword => true,
            (Secret::Cleartext(password), _) => !password.has_failed(),
            (Secret::Md5(hash), Some(Verifier::Md5(stored))) => {
                hash.clone_from(stored);
                true
            }
            (secret, stored) => stored.is_some_and(|stored| stored.accepts(secret)),
        })
    }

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

impl From<Secret> for Credentials {
    fn from(secret: Secret) -> Self {
        Self { secret, ..Self::default() }
    }
}

impl Credentials {
    /// The credentials for the client's first login. It may have proved an old password against a
    /// lagging member, and must not be let in with the new one.
    pub(crate) fn without_borrowing(&self) -> Self {
        Self { may_borrow: false, ..self.clone() }
    }

    /// Lets the proxy present its login certificate, for a client that it has authenticated itself.
    pub(super) fn with_login_certificate(self) -> Self {
        Self { uses_login_certificate: true, ..self }
    }

    pub(crate) fn uses_login_certificate(&self) -> bool {
        self.uses_login_certificate
    }

    /// The OID of the role that a client logged in as with these credentials, if it is known.
    pub(crate) fn role_oid(&self) -> Option<u32> {
        self.role.as_ref().map(|role| role.id.oid)
    }

    pub(super) fn scope(&self) -> Option<SecretScope> {
        self.role.as_ref().map(|role| role.scope.clone())
    }

    /// When a client last proved a secret that these credentials can borrow.
    pub(crate) fn last_login(&self) -> Option<Instant> {
        self.role.as_ref().map(|role| *role.last_login.lock_unpoisoned())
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

    /// Selects from the role's secrets, newest first, and then from the client's own.
    fn newest<T>(&self, select: impl Fn(&Secret) -> Option<T>) -> Option<T> {
        let role = self.role.as_ref().filter(|_| self.may_borrow);
        role.and_then(|role| role.proved.lock_unpoisoned().iter().rev().find_map(&select))
            .or_else(|| select(&self.secret))
    }

    fn set_outdated(&self, is_outdated: bool) {
        if let Some(role) = self.role.as_ref().filter(|_| self.may_borrow) {
            role.set_outdated(is_outdated);
        }
    }

    /// Returns the newest SCRAM keys that match the salt in a server's challenge, or else the
    /// client's own, so that the server reports the failure.
    pub(super) fn scram_keys(&self, challenge: &ServerFirst) -> Option<ScramKeys> {
        let keys = |secret: &Secret| match secret {
            Secret::Scram(keys) => Some(keys.clone()),
            _ => None,
        };
        self.newest(|secret| keys(secret).filter(|keys| keys.matches_salt(challenge)))
            .or_else(|| keys(&self.secret))
    }

    /// Records that the primary has refused these credentials. A standby's refusal may only be lag.
    pub(crate) fn note_refusal_by_primary(&self) {
        if matches!(self.secret, Secret::Scram(_)) {
            self.set_outdated(true);
        }
    }

    pub(super) fn md5_hash(&self) -> Option<Md5Hash> {
        self.newest(|secret| match secret {
            Secret::Md5(hash) => Some(hash.clone()),
            _ => None,
        })
    }

    pub(super) fn cleartext_password(&self) -> Option<Arc<CleartextPassword>> {
        self.newest(|secret| match secret {
            Secret::Cleartext(password) => Some(password.clone()),
            _ => None,
        })
    }

    /// Tells the role's sessions whether the newest cleartext password still works.
    pub(super) fn publish_cleartext_outcome(&self) {
        self.set_outdated(self.cleartext_password().is_some_and(|newest| newest.has_failed()));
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
    fn replay_horizon_follows_a_member_that_never_catches_up() {
        let (mut horizon, start) = (ReplayHorizon::default(), Instant::now());
        let mut advance = |second, replayed, received: Option<u64>| {
            let progress = WalProgress { replayed: Lsn(replayed), received: received.map(Lsn) };
            let reached = horizon.advance(start + Duration::from_secs(second), progress);
            reached.map(|at| (at - start).as_secs())
        };
        assert_eq!(advance(1, 10, Some(20)), None);
        assert_eq!(advance(2, 19, Some(30)), None);
        assert_eq!(advance(3, 20, Some(40)), Some(1));
        // The member stops streaming, and is then restored to an earlier LSN.
        assert_eq!(advance(4, 25, None), Some(1));
        assert_eq!(advance(5, 5, Some(6)), None);
        assert_eq!(advance(6, 7, Some(7)), Some(6));
    }

    #[test]
    fn only_established_sessions_of_the_same_role_borrow_keys() {
        let registry = CredentialRegistry::default();
        let register = |oid, keys: &ScramKeys| {
            let id = RoleId { oid, name: "app".to_owned() };
            registry.register(id, SecretScope::StoredPassword, Secret::Scram(keys.clone()).into())
        };
        let ((old, before), (new, after)) = (password("AAAA"), password("BBBB"));
        let (session, _namesake) = (register(1, &old), register(2, &new));
        assert!(session.scram_keys(&after).unwrap() == old && !session.are_outdated());
        session.note_refusal_by_primary();
        assert!(session.are_outdated());
        let newer = register(1, &new);
        assert!(session.without_borrowing().scram_keys(&after).unwrap() == old);
        assert!(session.scram_keys(&after).unwrap() == new && !session.are_outdated());
        // A lagging standby still has the old password.
        assert!(newer.scram_keys(&before).unwrap() == old);
    }
}
