//! A cleartext password that the proxy keeps, for a method such as `ldap`.
//!
//! A directory locks an account after a few failures, so an outdated password must be sent rarely,
//! also when all sessions migrate at once.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use quorate_types::lock::MutexExt;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::auth::login::LoginFailure;

/// A rejection is not final, because an unreachable directory causes one too.
const REJECTION_TTL: Duration = Duration::from_secs(900);
/// For this time after a success, logins run concurrently.
const SUCCESS_TTL: Duration = Duration::from_secs(2);
/// Maximum wait for the outcome of another login, whose server may hang.
const TURN_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct CleartextPassword {
    /// The body of the client's PasswordMessage.
    pub(super) response: Vec<u8>,
    /// When each server was last asked, and whether it accepted the password.
    outcomes: Mutex<BTreeMap<Option<SocketAddr>, (Instant, bool)>>,
    /// Rejections before this time no longer prevent a login.
    expired_before: Mutex<Option<Instant>>,
    turn: Semaphore,
}

impl CleartextPassword {
    pub(super) fn new(response: Vec<u8>) -> Self {
        Self {
            response,
            outcomes: Mutex::default(),
            expired_before: Mutex::default(),
            turn: Semaphore::new(1),
        }
    }

    /// Whether the last login with this password was rejected.
    pub(super) fn has_failed(&self) -> bool {
        matches!(self.outcomes.lock_unpoisoned().values().max(), Some((_, false)))
    }

    pub(super) fn expire_rejections(&self) {
        *self.expired_before.lock_unpoisoned() = Some(Instant::now());
    }

    /// Runs a login that sends the password, unless `server` has recently rejected it.
    pub(super) async fn attempt<T>(
        &self,
        server: Option<SocketAddr>,
        login: impl Future<Output = Result<T, LoginFailure>>,
    ) -> Option<Result<T, LoginFailure>> {
        let turn = timeout(TURN_TIMEOUT, self.turn.acquire()).await;
        let last = self.outcomes.lock_unpoisoned().get(&server).copied();
        let expired_before = *self.expired_before.lock_unpoisoned();
        match last {
            Some((at, false)) if at.elapsed() < REJECTION_TTL && Some(at) > expired_before => {
                return None;
            }
            Some((at, true)) if at.elapsed() < SUCCESS_TTL => drop(turn),
            _ => {}
        }
        let outcome = login.await;
        if outcome.as_ref().err().is_none_or(LoginFailure::is_unauthorized) {
            self.outcomes.lock_unpoisoned().insert(server, (Instant::now(), outcome.is_ok()));
        }
        Some(outcome)
    }
}

impl fmt::Debug for CleartextPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CleartextPassword(hidden)")
    }
}

#[cfg(test)]
mod tests {
    use quorate_pgwire::error_response::ErrorResponse;

    use super::*;

    #[tokio::test]
    async fn concurrent_logins_send_a_wrong_password_once() {
        let password = CleartextPassword::new(Vec::new());
        let login = || async {
            tokio::task::yield_now().await;
            Err::<(), _>(ErrorResponse::invalid_password("app").into())
        };
        let all = futures_util::future::join_all((0..5).map(|_| password.attempt(None, login())));
        assert_eq!(all.await.iter().flatten().count(), 1);
        assert!(password.has_failed());
    }
}
