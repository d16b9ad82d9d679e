//! What of a member is made of the secret that the nodes share, and changes with it while it runs: the
//! passwords of our roles, the names of standbys, the certificate of the server.
//!
//! The open primary gives the roles their new passwords. Another member hears of the new secret at its
//! own time, so it keeps the passwords from before beside the new ones, and goes on with those that let
//! it in.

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

/// How long a login on this machine may take.
const LOGIN: Duration = Duration::from_secs(2);
/// What a server says to a wrong password.
const WRONG_PASSWORD: &str = "28P01";

/// The passwords of our roles. Clones share them.
#[derive(Debug, Clone)]
pub struct Logins(Arc<RwLock<Known>>);

#[derive(Debug)]
struct Known {
    /// Those that are used.
    now: Arc<Credentials>,
    /// Those of the secret in force.
    wanted: Arc<Credentials>,
    /// Those of the secret before.
    former: Option<Arc<Credentials>>,
    /// Whether this member has led, and given the roles those of the secret in force.
    settled: bool,
}

impl Logins {
    pub(super) fn new(credentials: Credentials) -> Self {
        let now = Arc::new(credentials);
        Self(Arc::new(RwLock::new(Known { wanted: now.clone(), now, former: None, settled: true })))
    }

    /// Those that are used now.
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

    /// Those of the secret in force. A primary goes by them: its roles are to have them.
    pub(super) fn wanted(&self) -> Arc<Credentials> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).wanted.clone()
    }

    /// Those of the secret before, while the roles of a primary may still have them.
    fn unsettled(&self) -> Option<Arc<Credentials>> {
        let known = self.0.read().unwrap_or_else(PoisonError::into_inner);
        known.former.clone().filter(|_| !known.settled)
    }

    /// The roles have those of the secret in force.
    fn settle(&self) {
        let mut known = self.0.write().unwrap_or_else(PoisonError::into_inner);
        (known.now, known.settled) = (known.wanted.clone(), true);
    }

    /// Those of the secret in force, where others are used.
    fn pending(&self) -> Option<Arc<Credentials>> {
        let known = self.0.read().unwrap_or_else(PoisonError::into_inner);
        (!Arc::ptr_eq(&known.now, &known.wanted)).then(|| known.wanted.clone())
    }

    /// Goes on with the others; `false` where there are none.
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

/// All of it. Clones share it, so that whoever learns of another secret can tell the member.
#[derive(Debug, Clone)]
pub struct Keyring {
    /// The passwords of our roles.
    pub logins: Logins,
    /// Under which names members stream.
    pub names: Names,
    certificate: Arc<RwLock<Option<Arc<Certificate>>>>,
}

impl Keyring {
    pub(super) fn new(credentials: Credentials, names: Names) -> Self {
        Self { logins: Logins::new(credentials), names, certificate: Arc::default() }
    }

    /// From now on it is this. Without a certificate the server does not encrypt by itself.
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

    /// The certificate of the server.
    pub(super) fn certificate(&self) -> Option<Arc<Certificate>> {
        self.certificate.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Whether this is what a server says whose role has another password.
fn is_wrong_password(error: &connect::Error) -> bool {
    matches!(error, connect::Error::Server { code, .. } if code == WRONG_PASSWORD)
}

impl PgDatabase {
    /// Writes the files from which PostgreSQL's programs and the operator have the passwords.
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

    /// On the open primary: gives our roles the passwords of the secret in force.
    pub(super) async fn renew_passwords(&self, session: &mut Session) -> Result<()> {
        let logins = &self.settings.keyring.logins;
        let (wanted, Some(former)) = (logins.wanted(), logins.unsettled()) else { return Ok(()) };
        let target = self.target();
        let renew = |login: &Login| logins::mend_password(login);
        let mut changes = vec![renew(&wanted.replication), renew(&wanted.rewind)];
        // The superuser's is the operator's where he has changed it.
        if remote::try_login(&target, &former.superuser, LOGIN).await.is_ok() {
            changes.push(renew(&wanted.superuser));
        }
        session.query(&changes.concat()).await.map_err(error::sql)?;
        info!("our roles have new passwords, made of the new secret");
        logins.settle();
        self.write_passfiles().await
    }

    /// On a standby: goes on with the passwords that its roles have, which are those of the primary.
    pub(super) async fn follow_passwords(&self) -> Result<()> {
        let logins = &self.settings.keyring.logins;
        let Some(wanted) = logins.pending() else { return Ok(()) };
        match remote::try_login(&self.target(), &wanted.rewind, LOGIN).await {
            Ok(()) => self.swap_passwords().await.map(drop),
            Err(error) if is_wrong_password(&error) => Ok(()),
            Err(error) => Err(error::sql(error)),
        }
    }

    /// Goes on with the other passwords, where there are any.
    async fn swap_passwords(&self) -> Result<bool> {
        let any = self.settings.keyring.logins.swap();
        if any {
            self.write_passfiles().await?;
        }
        Ok(any)
    }

    /// What another member has answered. Where it refuses the password that it was asked with, the next
    /// question comes with the one of the other secret: that member has changed before this one, or after.
    pub(super) async fn heard<T>(
        &self,
        remote: &Remote,
        answer: std::result::Result<T, connect::Error>,
    ) -> Result<T> {
        if let Err(error) = &answer
            && is_wrong_password(error)
            // Two questions at once are refused alike.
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
        // There and back: whoever was too early can go back.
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
