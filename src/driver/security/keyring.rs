//! Credentials derived from the shared node secret: internal role passwords, private standby names
//! and the server certificate. They change at run time when the secret is rotated.
//!
//! The writable primary sets the new role passwords. Other members learn of the new secret at
//! different times, so each keeps both the old and the new passwords and uses whichever set works.

use std::sync::{Arc, RwLock};
use std::time::Duration;

use quorate_agent::driver::Error;
use quorate_config::Secret;
use quorate_host::fs;
use quorate_postgres::auth::credentials::{Credentials, Login};
use quorate_postgres::auth::internal_roles;
use quorate_postgres::config::standby_names::StandbyNames;
use quorate_postgres::config::tls::Certificate;
use quorate_postgres::sql::remote::RemoteServer;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::{connection, remote};
use quorate_types::lock::RwLockExt;
use tracing::info;

use crate::error::{self, Result};
use crate::{PgDatabase, blocking};

/// Timeout for logging in to the local PostgreSQL to test an internal role's password.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(2);
/// SQLSTATE `invalid_password`.
const INVALID_PASSWORD: &str = "28P01";

/// Passwords of Quorate's internal PostgreSQL roles. Clones of this value share the same passwords.
#[derive(Debug, Clone)]
pub struct RolePasswords(Arc<RwLock<PasswordSets>>);

#[derive(Debug)]
struct PasswordSets {
    /// Internal role passwords that this member currently logs in with.
    active: Arc<Credentials>,
    /// Internal role passwords derived from the current node secret.
    target: Arc<Credentials>,
    /// Internal role passwords derived from the previous node secret.
    previous: Option<Arc<Credentials>>,
    /// Whether this member, as primary, has set the internal roles' passwords to those of the
    /// current node secret.
    rotated: bool,
}

impl PasswordSets {
    fn inactive(&self) -> Option<Arc<Credentials>> {
        match Arc::ptr_eq(&self.active, &self.target) {
            true => self.previous.clone(),
            false => Some(self.target.clone()),
        }
    }
}

impl RolePasswords {
    pub(crate) fn new(credentials: Credentials) -> Self {
        let now = Arc::new(credentials);
        Self(Arc::new(RwLock::new(PasswordSets {
            target: now.clone(),
            active: now,
            previous: None,
            rotated: true,
        })))
    }

    /// Returns the internal role passwords that this member currently logs in with.
    pub fn active(&self) -> Arc<Credentials> {
        self.0.read_unpoisoned().active.clone()
    }

    fn update(&self, credentials: Credentials, previous: Option<Credentials>) {
        let mut sets = self.0.write_unpoisoned();
        if *sets.target != credentials {
            sets.target = Arc::new(credentials);
        }
        let other = previous.filter(|previous| *previous != *sets.target).map(Arc::new);
        if other.is_some() && sets.previous != other {
            (sets.previous, sets.rotated) = (other, false);
        }
    }

    /// Returns the passwords derived from the current node secret, which a primary must set on the
    /// internal roles.
    pub(crate) fn target(&self) -> Arc<Credentials> {
        self.0.read_unpoisoned().target.clone()
    }

    /// Returns the passwords derived from the previous node secret while a primary's internal roles
    /// may still have them.
    fn previous_if_rotating(&self) -> Option<Arc<Credentials>> {
        let sets = self.0.read_unpoisoned();
        sets.previous.clone().filter(|_| !sets.rotated)
    }

    /// Records that the internal roles have the passwords derived from the current node secret.
    fn finish_rotation(&self) {
        let mut sets = self.0.write_unpoisoned();
        (sets.active, sets.rotated) = (sets.target.clone(), true);
    }

    /// Returns the internal role passwords derived from the current node secret if they are not in
    /// use yet.
    fn pending(&self) -> Option<Arc<Credentials>> {
        let sets = self.0.read_unpoisoned();
        (!Arc::ptr_eq(&sets.active, &sets.target)).then(|| sets.target.clone())
    }

    /// Switches between the internal role passwords of the current and the previous node secret.
    /// Returns `false` if there is no other set.
    fn swap(&self) -> bool {
        let mut sets = self.0.write_unpoisoned();
        let other = sets.inactive();
        let any = other.is_some();
        sets.active = other.unwrap_or_else(|| sets.active.clone());
        any
    }
}

/// All credentials derived from the node secret. Clones share the state, so a new secret can be
/// passed to a running member.
#[derive(Debug, Clone)]
pub struct Keyring {
    /// Passwords of the internal roles.
    pub logins: RolePasswords,
    /// The `application_name` values under which members stream WAL.
    pub names: StandbyNames,
    certificate: Arc<RwLock<Option<Arc<Certificate>>>>,
}

impl Keyring {
    pub(crate) fn new(credentials: Credentials, names: StandbyNames) -> Self {
        Self { logins: RolePasswords::new(credentials), names, certificate: Arc::default() }
    }

    /// Replaces the credentials derived from the node secret. Without a certificate, TLS is not
    /// enabled automatically.
    pub fn update(
        &self,
        (credentials, previous): (Credentials, Option<Credentials>),
        names: &Secret,
        certificate: Option<Certificate>,
    ) {
        self.logins.update(credentials, previous);
        self.names.set_secret(names);
        *self.certificate.write_unpoisoned() = certificate.map(Arc::new);
    }

    pub(crate) fn certificate(&self) -> Option<Arc<Certificate>> {
        self.certificate.read_unpoisoned().clone()
    }
}

fn is_wrong_password(error: &connection::Error) -> bool {
    matches!(error, connection::Error::Server { code, .. } if code == INVALID_PASSWORD)
}

impl PgDatabase {
    /// Writes the password files for PostgreSQL's programs and for the operator.
    pub(crate) async fn write_passfiles(&self) -> Result<()> {
        let (settings, user) = (self.settings.clone(), self.user.clone());
        let (owner, source) = (self.owner.clone(), self.source_login());
        let write = move || {
            let credentials = settings.keyring.logins.active();
            credentials.write_passfile_with(source.as_ref(), &settings.passfile(), &user)?;
            // With it, `hactl psql` under PostgreSQL's OS user reaches a primary on another node.
            let for_postgres = settings.layout.run_dir.join(quorate_config::LocalAccess::PASSFILE);
            match settings.local_access.superuser_peer_auth {
                true => _ = credentials.write_superuser_passfile(&for_postgres, &user)?,
                false => _ = fs::remove_file(for_postgres),
            }
            credentials.write_superuser_passfile(&settings.operator_passfile(), &owner)
        };
        blocking(write).await?.map(drop).map_err(error::credentials)
    }

    /// On the writable primary, sets the internal roles' passwords to those of the current secret.
    pub(crate) async fn rotate_passwords(&self, session: &mut SqlSession) -> Result<()> {
        let logins = &self.settings.keyring.logins;
        let (wanted, Some(previous)) = (logins.target(), logins.previous_if_rotating()) else {
            return Ok(());
        };
        let target = self.target();
        let renew = |login: &Login| internal_roles::reset_password_sql(login);
        let mut changes = vec![renew(&wanted.replication), renew(&wanted.rewind)];
        let login = match self.settings.local_access.superuser_peer_auth {
            true => remote::test_password(&target, &previous.superuser, LOGIN_TIMEOUT).await,
            false => remote::test_rewind_login(&target, &previous.superuser, LOGIN_TIMEOUT).await,
        };
        match accepts_password(login) {
            Ok(true) => changes.push(renew(&wanted.superuser)),
            // The operator has changed the superuser's password or login, so it is left alone.
            Ok(false) => {}
            // The old password may still be valid, so the rotation is repeated.
            Err(error) => return Err(error::sql(error)),
        }
        session.query(&changes.concat()).await.map_err(error::sql)?;
        info!("rotated the passwords of the internal roles to match the new secret");
        logins.finish_rotation();
        // The change reaches the source by replication. The operator may have dropped that role.
        if let Some(login) = self.source_login()
            && let Err(error) = session.query(&renew(&login)).await
        {
            tracing::warn!(role = login.user(), %error, "could not rotate the password for the source");
        }
        self.write_passfiles().await
    }

    /// On a standby, switches to the new passwords once they have been replicated from the primary.
    pub(crate) async fn adopt_rotated_passwords(&self) -> Result<()> {
        let logins = &self.settings.keyring.logins;
        let Some(wanted) = logins.pending() else { return Ok(()) };
        match remote::test_rewind_login(&self.target(), &wanted.rewind, LOGIN_TIMEOUT).await {
            Ok(()) => self.swap_passwords().await.map(drop),
            Err(error) if is_wrong_password(&error) => Ok(()),
            Err(error) => Err(error::sql(error)),
        }
    }

    /// Switches between the internal role passwords of the current and the previous node secret.
    /// Returns `false` if there is no other set.
    async fn swap_passwords(&self) -> Result<bool> {
        let any = self.settings.keyring.logins.swap();
        if any {
            self.write_passfiles().await?;
        }
        Ok(any)
    }

    /// Checks whether another member has the passwords of a secret rotation that this one does not
    /// use. One of the two has then yet to replay the rotation.
    pub(crate) async fn has_other_passwords(&self, address: &str) -> bool {
        let other = self.settings.keyring.logins.0.read_unpoisoned().inactive();
        let (Some(other), Ok(remote)) = (other, self.remote(address)) else { return false };
        // An operator's password file stays the same.
        other.replication != self.settings.keyring.logins.active().replication
            && RemoteServer { login: other.rewind.clone(), ..remote }
                .wal_position(LOGIN_TIMEOUT)
                .await
                .is_ok()
    }

    /// Converts the result of a query to another member. If the password was rejected, the next
    /// query switches between the passwords of the current and the previous node secret, because
    /// that member may rotate the secret before or after this one.
    pub(crate) async fn handle_remote_result<T>(
        &self,
        remote: &RemoteServer,
        result: std::result::Result<T, connection::Error>,
    ) -> Result<T> {
        if let Err(error) = &result
            && is_wrong_password(error)
            // Switch only once if two concurrent queries are both rejected.
            && remote.login == self.settings.keyring.logins.active().rewind
            && self.swap_passwords().await?
        {
            return Err(Error::NotReady(format!(
                "retrying with the other password of the secret rotation: {error}"
            )));
        }
        result.map_err(error::sql)
    }
}

/// Returns whether a login has passed authentication, or its error if that is unknown.
fn accepts_password(
    login: std::result::Result<(), connection::Error>,
) -> std::result::Result<bool, connection::Error> {
    let Err(connection::Error::Server { code, .. }) = &login else { return login.map(|()| true) };
    match code.get(..2) {
        Some("28") => Ok(false),
        // A missing or closed database and a missing privilege are reported after authentication.
        Some("3D" | "42" | "55") => Ok(true),
        _ => login.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use quorate_postgres::auth::credentials::Password;

    use super::*;

    fn credentials(password: &str) -> Credentials {
        let login = |user: &str| Login::new(user, Password::new(password).unwrap()).unwrap();
        Credentials { superuser: login("s"), replication: login("r"), rewind: login("w") }
    }

    #[test]
    fn only_a_refused_authentication_shows_that_a_password_has_changed() {
        let after = |code: &str| {
            let error = connection::Error::Server { code: code.to_owned(), message: String::new() };
            accepts_password(Err(error)).ok()
        };
        assert_eq!(["28P01", "28000"].map(after), [Some(false); 2]);
        assert_eq!(["3D000", "42501", "55000"].map(after), [Some(true); 3]);
        assert_eq!(["53200", "57014"].map(after), [None; 2]);
    }

    #[test]
    fn previous_passwords_stay_usable() {
        let logins = RolePasswords::new(credentials("a"));
        assert!(!logins.swap() && logins.pending().is_none());
        logins.update(credentials("a"), None);
        assert!(logins.pending().is_none() && logins.previous_if_rotating().is_none());
        logins.update(credentials("b"), Some(credentials("a")));
        assert_eq!(*logins.active(), credentials("a"));
        assert_eq!(*logins.previous_if_rotating().unwrap(), credentials("a"));
        assert_eq!(*logins.pending().unwrap(), credentials("b"));
        // A member that switched too early can switch back.
        for wanted in ["b", "a", "b"] {
            assert!(logins.swap());
            assert_eq!(*logins.active(), credentials(wanted));
        }
        assert!(logins.pending().is_none());
        logins.finish_rotation();
        logins.update(credentials("b"), Some(credentials("a")));
        assert!(logins.previous_if_rotating().is_none(), "the password rotation runs only once");
    }
}
