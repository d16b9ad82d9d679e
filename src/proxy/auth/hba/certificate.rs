//! Applies the `cert` method and the `clientcert` option as the local member would.

use std::sync::atomic::{AtomicBool, Ordering};

use quorate_pgwire::error_response::ErrorResponse;
use rustls::pki_types::CertificateDer;

use super::admission::authorization_error;
use super::matching::LoginAttempt;
use super::rules::{AuthMethod, Dialect, HbaRule, HbaRules};
use super::user_map::UserMaps;
use crate::auth::client_certificate::ClientAuthority;
use crate::auth::local_catalog::{LocalCatalog, unhex};

/// `ssl_crl_dir` exists since PostgreSQL 14, and `pg_ident.conf` is optional.
const FILES_QUERY: &str = "SELECT nullif(current_setting('ssl_crl_dir', true), ''), \
    encode(pg_read_binary_file(nullif(current_setting('ssl_ca_file'), '')), 'hex'), \
    encode(pg_read_binary_file(nullif(current_setting('ssl_crl_file'), '')), 'hex'), \
    encode(pg_read_binary_file(f, 0, (pg_stat_file(f, true)).size), 'hex') \
    FROM current_setting('ident_file') f";

/// The files with which the local member checks a client certificate, as of its last reload.
#[derive(Debug)]
pub(super) struct CertificatePolicy {
    authority: ClientAuthority,
    maps: UserMaps,
    is_stale: AtomicBool,
}

/// Why the proxy cannot check client certificates.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub(super) enum NoPolicy {
    #[error("no member runs on its host")]
    NoMember,
    /// `pg_hba_file_rules` does not show `clientname`.
    #[error("pg_hba.conf includes other files or uses an unusual notation")]
    Includes,
    #[error("ssl_ca_file, ssl_crl_file or pg_ident.conf could not be read")]
    Unreadable,
    #[error("ssl_ca_file has no valid root certificate, or ssl_crl_file is not a version 2 list")]
    Unusable,
    #[error("ssl_crl_dir is not supported")]
    RevocationDirectory,
    #[error("clientname=DN is not supported")]
    DistinguishedName,
    #[error("pg_hba.conf has an error")]
    Stale,
}

impl From<NoPolicy> for ErrorResponse {
    fn from(reason: NoPolicy) -> Self {
        let message = format!("the proxy cannot check the client certificate: {reason}");
        match reason {
            // Lets the client try its next host.
            NoPolicy::NoMember | NoPolicy::Unreadable => Self::no_server(message),
            _ => authorization_error(
                message,
                "Correct the cause, or connect to the server directly.",
            ),
        }
    }
}

impl CertificatePolicy {
    pub(super) async fn load(member: &LocalCatalog, dialect: Dialect) -> Result<Self, NoPolicy> {
        let row = member.query(FILES_QUERY.to_owned()).await.and_then(|mut rows| rows.pop());
        let Some([directory, authorities, revocations, maps]) = row.as_deref() else {
            return Err(NoPolicy::Unreadable);
        };
        if directory.is_some() {
            return Err(NoPolicy::RevocationDirectory);
        }
        let [authorities, revocations, maps] = [authorities, revocations, maps]
            .map(|file| file.as_deref().map(|hex| unhex(hex).unwrap_or_default()));
        let authority =
            ClientAuthority::from_pem(&authorities.unwrap_or_default(), revocations.as_deref());
        Ok(Self {
            authority: authority.ok_or(NoPolicy::Unusable)?,
            maps: UserMaps::parse(&maps.unwrap_or_default(), dialect),
            is_stale: AtomicBool::new(false),
        })
    }

    /// Records that the member has kept its rules at a reload, but may have read new revocations.
    pub(super) fn invalidate(&self) {
        self.is_stale.store(true, Ordering::Relaxed);
    }
}

/// Checks a client's certificate against a rule that requires one.
pub(super) async fn check(
    rules: &HbaRules,
    rule: &HbaRule,
    login: &LoginAttempt,
    chain: &[CertificateDer<'static>],
) -> Result<(), ErrorResponse> {
    let policy = rules.certificates.as_ref().map_err(|reason| *reason)?;
    if policy.is_stale.load(Ordering::Relaxed) {
        return Err(NoPolicy::Stale.into());
    }
    let name = policy.authority.verify(chain).map_err(|error| {
        authorization_error(format!("connection requires a valid client certificate: {error}"), "")
    })?;
    if rule.method != AuthMethod::Cert
        && matches!(rule.option("clientcert"), Some(b"verify-ca" | b"1"))
    {
        return Ok(());
    }
    if rule.option("clientname").is_some_and(|kind| kind != b"CN") {
        return Err(NoPolicy::DistinguishedName.into());
    }
    let is_allowed = match (name, rule.option("map").filter(|map| !map.is_empty())) {
        (Some(name), Some(map)) => {
            policy.maps.allows(map, &name, login).await.map_err(|reason| {
                let message = format!("the proxy cannot evaluate pg_ident.conf: {reason}");
                ErrorResponse { code: login.sqlstate(reason), message, hint: String::new() }
            })?
        }
        (Some(name), None) => name == login.user,
        (None, _) => false,
    };
    is_allowed.then_some(()).ok_or_else(|| {
        let user = String::from_utf8_lossy(&login.user);
        authorization_error(format!("certificate authentication failed for user \"{user}\""), "")
    })
}
