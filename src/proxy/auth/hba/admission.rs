//! Determines the authentication that a client's own `pg_hba.conf` rule requires.
//!
//! The server chooses a method by the proxy's address. That method is used only if it is at least
//! as strict as the client's own.

use std::sync::Arc;

use quorate_pgwire::error_response::ErrorResponse;
use rustls::pki_types::CertificateDer;

use super::certificate;
use super::matching::{CandidateRules, ConnectionOrigin, LoginAttempt, ServerHost, Uncertainty};
use super::rules::{AuthMethod, HbaRule, HbaRules};
use crate::message_stream::MessageStream;

/// The first authentication request of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuthChallenge {
    /// The server sent AuthenticationOk at once: it accepts the proxy's connection without a
    /// password.
    None,
    Cleartext,
    Md5,
    Scram,
    /// The server requests GSSAPI, SSPI or OAuth authentication.
    Other,
}

/// The party that authenticates the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Authenticator {
    /// PostgreSQL authenticates the client, because its method is strict enough for the client's
    /// `pg_hba.conf` rule.
    Server,
    /// PostgreSQL asks the proxy for no password, so the proxy has to verify the client's.
    Proxy,
}

/// The result of checking a client against `pg_hba.conf`: the authentication that its rule
/// requires. The default value imposes no requirement.
#[derive(Debug, Clone, Default)]
pub(crate) struct Admission(Option<Arc<HbaDecision>>);

#[derive(Debug)]
struct HbaDecision {
    /// The authentication method that the client's `pg_hba.conf` rule requires. `Err` if the proxy
    /// cannot enforce the rule: the client then gets this error, unless PostgreSQL applies the same
    /// rule to the proxy's connection. `Cert` if its verified certificate is all that it needs.
    method: Result<AuthMethod, ErrorResponse>,
    rules: Arc<HbaRules>,
    candidates: CandidateRules,
    login: LoginAttempt,
}

impl Admission {
    pub(super) async fn decide(
        rules: Arc<HbaRules>,
        origin: &ConnectionOrigin,
        login: LoginAttempt,
        chain: Option<&[CertificateDer<'static>]>,
    ) -> Result<Self, ErrorResponse> {
        let candidates = CandidateRules::find(&rules, origin, Some(&login)).await;
        let possible: Vec<&HbaRule> =
            candidates.indexes().map(|index| &rules.rules[index]).collect();
        if possible.iter().all(|rule| rule.method == AuthMethod::Reject) {
            return Err(rejection(origin, Some(&login), candidates.certain.is_some()));
        }
        // If every candidate takes a password or less, the strictest of them is safe.
        let strictness = |rule: &&HbaRule| {
            let order =
                [AuthMethod::Trust, AuthMethod::Password, AuthMethod::Md5, AuthMethod::Scram];
            let rank = order.iter().position(|method| *method == rule.method)?;
            (!rule.requires_certificate()).then_some((rank, rule.method))
        };
        let ranked: Option<Vec<_>> = possible.iter().map(strictness).collect();
        let strictest = ranked.and_then(|ranked| ranked.into_iter().max_by_key(|(rank, _)| *rank));
        let method = match (strictest, candidates.certain, candidates.uncertain.first()) {
            (Some((_, method)), Some(_), _) => Ok(method),
            (_, _, Some((_, reason))) => {
                let doubt = candidates.address_uncertainty();
                let reason = doubt.unwrap_or(*reason);
                let refusal = ErrorResponse {
                    code: login.sqlstate(reason),
                    ..undecidable_error(origin, reason)
                };
                if doubt.is_some() || possible.iter().any(|rule| rule.method == AuthMethod::Ident) {
                    return Err(refusal);
                }
                Err(refusal)
            }
            // The server would ask the ident service of the proxy's host.
            _ if possible[0].method == AuthMethod::Ident => {
                return Err(unsupported(AuthMethod::Ident));
            }
            _ if possible[0].requires_certificate() => {
                let chain = chain.ok_or_else(no_certificates)?;
                certificate::check(&rules, possible[0], &login, chain).await?;
                match possible[0].method {
                    AuthMethod::Trust => Ok(AuthMethod::Cert),
                    method @ AuthMethod::External(_) => Err(unsupported(method)),
                    method => Ok(method),
                }
            }
            _ => Err(unsupported(possible[0].method)),
        };
        Ok(Self(Some(Arc::new(HbaDecision { method, rules, candidates, login }))))
    }

    /// Whether a SCRAM exchange with the proxy satisfies the client's `pg_hba.conf` rule.
    pub(crate) fn accepts_scram(&self) -> bool {
        self.0.is_none() || self.is_enforceable()
    }

    /// Whether an MD5 exchange with the proxy satisfies the client's `pg_hba.conf` rule.
    pub(crate) fn accepts_md5(&self) -> bool {
        self.accepts_scram() && self.method() != Some(AuthMethod::Scram)
    }

    /// Whether the proxy knows the client's rule and can apply it without the server.
    pub(crate) fn is_enforceable(&self) -> bool {
        self.method().is_some()
    }

    /// Whether the client has a verified certificate, and its rule requires nothing else.
    pub(crate) fn is_certified(&self) -> bool {
        self.method() == Some(AuthMethod::Cert)
    }

    fn method(&self) -> Option<AuthMethod> {
        self.0.as_ref()?.method.as_ref().ok().copied()
    }

    /// Compares the authentication that `server` requests from the proxy with what the client's
    /// rule requires.
    pub(crate) async fn authenticator(
        &self,
        challenge: AuthChallenge,
        server: &MessageStream,
    ) -> Result<Authenticator, ErrorResponse> {
        let Some(verdict) = &self.0 else { return Ok(Authenticator::Server) };
        match (&verdict.method, challenge) {
            (Ok(AuthMethod::Trust | AuthMethod::Cert), _)
            | (Ok(_), AuthChallenge::Scram)
            | (Ok(AuthMethod::Password | AuthMethod::Md5), AuthChallenge::Md5) => {
                Ok(Authenticator::Server)
            }
            _ if verdict.is_applied_by(server, challenge).await => Ok(Authenticator::Server),
            (Ok(_), AuthChallenge::None) => Ok(Authenticator::Proxy),
            (Ok(method), _) => Err(unsupported(*method)),
            (Err(refusal), _) => Err(refusal.clone()),
        }
    }

    /// Returns the error for a client whose password the proxy must verify
    /// ([`Authenticator::Proxy`]) but cannot, because it cannot read SCRAM verifiers.
    pub(crate) fn unverifiable() -> ErrorResponse {
        authorization_error(
            "the client's pg_hba.conf rule requires a password, which the server does not ask of the proxy \
             and the proxy cannot verify without a running member on its host"
                .into(),
            "Use scram-sha-256 instead of trust for the proxy's address.",
        )
    }
}

impl HbaDecision {
    /// Whether PostgreSQL's `pg_hba.conf` decision for the proxy's connection is the one that it
    /// would make for the client.
    async fn is_applied_by(&self, server: &MessageStream, challenge: AuthChallenge) -> bool {
        let Ok((own, peer)) = server.stream.addresses() else { return false };
        let host = ServerHost::Remote(vec![peer.to_string()]);
        let origin = ConnectionOrigin::new(own.ip(), server.stream.is_encrypted(), host);
        let proxy = CandidateRules::find(&self.rules, &origin, Some(&self.login)).await;
        let rule = |index: usize| &self.rules.rules[index];
        let is_same = match (self.candidates.certain, proxy.certain) {
            (Some(a), Some(b)) if a != b => {
                let (a, b) = (rule(a), rule(b));
                let has_options = self.rules.has_options || a.method == AuthMethod::Password;
                // With no uncertain rule before it, the proxy has checked the certificate.
                let is_open = |option: &&Vec<u8>| {
                    !(self.candidates.uncertain.is_empty() && option.starts_with(b"clientcert="))
                };
                a.method == b.method
                    && has_options
                    && a.options.iter().filter(is_open).eq(b.options.iter().filter(is_open))
            }
            (a, b) => a == b,
        };
        // Address translation can make the server apply another rule than the one found here.
        let explains = |index| can_issue(rule(index).method, challenge);
        is_same
            && proxy.uncertain == self.candidates.uncertain
            && proxy.address_uncertainty().is_none()
            && proxy.indexes().any(explains)
    }
}

/// Whether a server that uses authentication `method` can send `challenge` as its first request.
pub(super) fn can_issue(method: AuthMethod, challenge: AuthChallenge) -> bool {
    match method {
        AuthMethod::Trust => challenge == AuthChallenge::None,
        AuthMethod::Md5 => matches!(challenge, AuthChallenge::Md5 | AuthChallenge::Scram),
        AuthMethod::Scram => challenge == AuthChallenge::Scram,
        AuthMethod::External("gss" | "sspi" | "oauth") => challenge == AuthChallenge::Other,
        AuthMethod::Password | AuthMethod::External(_) => challenge == AuthChallenge::Cleartext,
        AuthMethod::Reject | AuthMethod::Cert | AuthMethod::Ident => false,
    }
}

pub(super) fn authorization_error(message: String, hint: &str) -> ErrorResponse {
    ErrorResponse { code: "28000", message, hint: hint.to_owned() }
}

/// PostgreSQL's own error for a `reject` rule (`is_explicit`), or for no matching rule.
pub(super) fn rejection(
    origin: &ConnectionOrigin,
    login: Option<&LoginAttempt>,
    is_explicit: bool,
) -> ErrorResponse {
    let lead = match (is_explicit, login.is_some_and(|login| login.is_replication)) {
        (true, false) => "pg_hba.conf rejects connection for",
        (true, true) => "pg_hba.conf rejects replication connection for",
        (false, false) => "no pg_hba.conf entry for",
        (false, true) => "no pg_hba.conf entry for replication connection from",
    };
    let mut message = format!("{lead} host \"{}\", ", origin.address);
    if let Some(login) = login {
        message += &format!("user \"{}\", ", String::from_utf8_lossy(&login.user));
        if !login.is_replication {
            message += &format!("database \"{}\", ", String::from_utf8_lossy(&login.database));
        }
    }
    message += if origin.is_encrypted { "SSL encryption" } else { "no encryption" };
    authorization_error(
        message,
        "The proxy applies the cluster's hba rules to the client's own address.",
    )
}

pub(super) fn undecidable_error(origin: &ConnectionOrigin, reason: Uncertainty) -> ErrorResponse {
    authorization_error(
        format!("the proxy cannot evaluate pg_hba.conf for host \"{}\": {reason}", origin.address),
        "Put a rule with plain names and an IP range for this client first.",
    )
}

fn unsupported(method: AuthMethod) -> ErrorResponse {
    let message = format!(
        "the client's pg_hba.conf rule requires \"{}\" authentication, which the proxy cannot apply",
        method.name()
    );
    let hint = match method {
        AuthMethod::Ident => "Connect to the server directly, or use scram-sha-256.",
        _ => "Let the same rule cover the proxy's address, or connect to the server directly.",
    };
    authorization_error(message, hint)
}

fn no_certificates() -> ErrorResponse {
    let message = "the client's pg_hba.conf rule requires a client certificate, which the proxy \
                   does not check";
    let hint = "Set login_certificate_file or encryption = \"pass\" for the proxy.";
    authorization_error(message.to_owned(), hint)
}
