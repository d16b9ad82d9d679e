//! Credentials derived from the shared node secret: internal role passwords, private standby names
//! and the server certificate. They change at run time when the secret is rotated.
//!
//! The writable primary sets the new role passwords. Other members learn of the new secret at
//! different times, so each keeps both the old and the new passwords and uses whichever set works.

use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use quorate_agent::driver::Error;
use quorate_config::Secret;
use quorate_postgres::credentials::{Credentials, Login};
use quorate_postgres::names::Names;
use quorate_postgres::remote::Remote;
use quorate_postgres::sql::Session;
use quorate_postgres::tls::Certificate;
use quorate_postgres::{connect, logins, remote};
use tracing::info;

use crate::error::{self, Result};
use crate::{PgDatabase, blocking};

/// Timeout of a local login.
const LOGIN: Duration = Duration::from_secs(2);
/// SQLSTATE `invalid_password`.
const WRONG_PASSWORD: &str = "28P01";

/// Passwords of the internal roles. Clones share the state.
#[derive(Debug, Clone)]
pub struct Logins(Arc<RwLock<Known>>);

#[derive(Debug)]
struct Known {
    /// Passwords in use.
    now: Arc<Credentials>,
    /// Passwords derived from the current secret.
    wanted: Arc<Credentials>,
    /// Passwords derived from the previous secret.
    former: Option<Arc<Credentials>>,
    /// Whether this member, as primary, has set the passwords of the current secret.
    settled: bool,
}

impl Logins {
    pub(super) fn new(credentials: Credentials) -> Self {
        let now = Arc::new(credentials);
        Self(Arc::new(RwLock::new(Known { wanted: now.clone(), now, former: None, settled: true })))
    }

    /// Returns the passwords in use.
    pub fn now(&self) -> Arc<Credentials> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).now.clone()
    }

    fn change(&self, credentials: Credentials, former: Option<Credentials>) {
        let mut known = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if *known.wanted != credentials {
            known.wanted = Arc::new(credentials);
        }
        let other = former.filter(|former| *former != *known.wanted).map(Arc::new);
        if other.is_some() && known.former != other {
            (known.former, known.settled) = (other, false);
        }
    }

    /// Returns the passwords of the current secret, which a primary must set on its roles.
    pub(super) fn wanted(&self) -> Arc<Credentials> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).wanted.clone()
    }

    /// Returns the passwords of the previous secret while a primary's roles may still have them.
    fn unsettled(&self) -> Option<Arc<Credentials>> {
        let known = self.0.read().unwrap_or_else(PoisonError::into_inner);
        known.former.clone().filter(|_| !known.settled)
    }

    /// Records that the roles have the passwords of the current secret.
    fn settle(&self) {
        let mut known = self.0.write().unwrap_or_else(PoisonError::into_inner);
        (known.now, known.settled) = (known.wanted.clone(), true);
    }

    /// Returns the passwords of the current secret if they are not in use yet.
    fn pending(&self) -> Option<Arc<Credentials>> {
        let known = self.0.read().unwrap_or_else(PoisonError::into_inner);
        (!Arc::ptr_eq(&known.now, &known.wanted)).then(|| known.wanted.clone())
    }

    /// Switches to the other set of passwords. Returns `false` if there is none.
    fn swap(&self) -> bool {
        let mut known = self.0.write().unwrap_or_else(PoisonError::into_inner);
        let other = match Arc::ptr_eq(&known.now, &known.wanted) {
            true => known.former.clone(),
            false => Some(known.wanted.clone()),
        };
        let any = other.is_some();
        known.now = other.unwrap_or_else(|| known.now.clone());
        any
    }
}

/// All credentials derived from the node secret. Clones share the state, so a new secret can be
/// passed to a running member.
#[derive(Debug, Clone)]
pub struct Keyring {
    /// Passwords of the internal roles.
    pub logins: Logins,
    /// Names under which members stream.
    pub names: Names,
    certificate: Arc<RwLock<Option<Arc<Certificate>>>>,
}

impl Keyring {
    pub(super) fn new(credentials: Credentials, names: Names) -> Self {
        Self { logins: Logins::new(credentials), names, certificate: Arc::default() }
    }

    /// Replaces the credentials. Without a certificate, TLS is not enabled automatically.
    pub fn change(
        &self,
        (credentials, former): (Credentials, Option<Credentials>),
        names: &Secret,
        certificate: Option<Certificate>,
    ) {
        self.logins.change(credentials, former);
        self.names.learn(names);
        *self.certificate.write().unwrap_or_else(PoisonError::into_inner) =
            certificate.map(Arc::new);
    }

    pub(super) fn certificate(&self) -> Option<Arc<Certificate>> {
        self.certificate.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

fn is_wrong_password(error: &connect::Error) -> bool {
    matches!(error, connect::Error::Server { code, .. } if code == WRONG_PASSWORD)
}

impl PgDatabase {
    /// Writes the password files for PostgreSQL's programs and for the operator.
    pub(super) async fn write_passfiles(&self) -> Result<()> {
        let (settings, user) = (self.settings.clone(), self.user.clone());
        let owner = self.owner.clone();
        let write = move || {
            let credentials = settings.keyring.logins.now();
            credentials.write_passfile(&settings.passfile(), &user)?;
            credentials.write_superuser_passfile(&settings.operator_passfile(), &owner)
        };
        blocking(write).await?.map(drop).map_err(error::credentials)
    }

    /// On the writable primary, sets the internal roles' passwords to those of the current secret.
    pub(super) async fn renew_passwords(&self, session: &mut Session) -> Result<()> {
        let logins = &self.settings.keyring.logins;
        let (wanted, Some(former)) = (logins.wanted(), logins.unsettled()) else { return Ok(()) };
        let target = self.target();
        let renew = |login: &Login| logins::mend_password(login);
        let mut changes = vec![renew(&wanted.replication), renew(&wanted.rewind)];
        // Leave the superuser's password alone if the operator has changed it.
        if remote::try_login(&target, &former.superuser, LOGIN).await.is_ok() {
            changes.push(renew(&wanted.superuser));
        }
        session.query(&changes.concat()).await.map_err(error::sql)?;
        info!("our roles have new passwords, made of the new secret");
        logins.settle();
        self.write_passfiles().await
    }

    /// On a standby, switches to the new passwords once they have been replicated from the primary.
    pub(super) async fn follow_passwords(&self) -> Result<()> {
        let logins = &self.settings.keyring.logins;
        let Some(wanted) = logins.pending() else { return Ok(()) };
        match remote::try_login(&self.target(), &wanted.rewind, LOGIN).await {
            Ok(()) => self.swap_passwords().await.map(drop),
            Err(error) if is_wrong_password(&error) => Ok(()),
            Err(error) => Err(error::sql(error)),
        }
    }

    /// Switches to the other set of passwords. Returns `false` if there is none.
    async fn swap_passwords(&self) -> Result<bool> {
        let any = self.settings.keyring.logins.swap();
        if any {
            self.write_passfiles().await?;
        }
        Ok(any)
    }

    /// Converts the result of a query to another member. If the password was rejected, the next
    /// query uses that of the other secret, because that member may rotate before or after this
    /// one.
    pub(super) async fn heard<T>(
        &self,
        remote: &Remote,
        answer: std::result::Result<T, connect::Error>,
    ) -> Result<T> {
        if let Err(error) = &answer
            && is_wrong_password(error)
            // Switch only once if two concurrent queries are both rejected.
            && remote.login == self.settings.keyring.logins.now().rewind
            && self.swap_passwords().await?
        {
            return Err(Error::NotReady(format!("another password is tried: {error}")));
        }
        answer.map_err(error::sql)
    }
}

#[cfg(test)]
mod tests {
    use quorate_postgres::credentials::Password;

    use super::*;

    fn credentials(password: &str) -> Credentials {
        let login = |user: &str| Login::new(user, Password::new(password).unwrap()).unwrap();
        Credentials { superuser: login("s"), replication: login("r"), rewind: login("w") }
    }

    #[test]
    fn the_passwords_from_before_stay_at_hand() {
        let logins = Logins::new(credentials("a"));
        assert!(!logins.swap() && logins.pending().is_none());
        logins.change(credentials("a"), None);
        assert!(logins.pending().is_none() && logins.unsettled().is_none());
        logins.change(credentials("b"), Some(credentials("a")));
        assert_eq!(*logins.now(), credentials("a"));
        assert_eq!(*logins.unsettled().unwrap(), credentials("a"));
        assert_eq!(*logins.pending().unwrap(), credentials("b"));
        // A member that switched too early can switch back.
        for wanted in ["b", "a", "b"] {
            assert!(logins.swap());
            assert_eq!(*logins.now(), credentials(wanted));
        }
        assert!(logins.pending().is_none());
        logins.settle();
        logins.change(credentials("b"), Some(credentials("a")));
        assert!(logins.unsettled().is_none(), "it is done once");
    }
}
