//! Predicts the `pg_hba.conf` rule that PostgreSQL applies to the proxy's own connection.
//!
//! The prediction chooses how to authenticate a client. A wrong one can make the login fail, but
//! never weakens it.

use super::admission::{AuthChallenge, can_issue};
use super::matching::{CandidateRules, ConnectionOrigin, LoginAttempt, ServerHost};
use super::rules::{AuthMethod, HbaRule};
use super::{network, source};
use crate::frontend::startup::StartupMessage;
use crate::session::ProxyPort;

/// The rule for the proxy's address and the user and database of a startup message.
#[derive(Clone, Copy)]
pub(crate) struct ProxyRule<'a>(pub(crate) &'a ProxyPort, pub(crate) &'a StartupMessage);

impl ProxyRule<'_> {
    /// Whether the server may ask for something that no stored password provides.
    pub(crate) async fn needs_client(self) -> bool {
        self.may_be(|rule| matches!(rule.method, AuthMethod::Password | AuthMethod::External(_)))
            .await
    }

    pub(crate) async fn needs_certificate(self) -> bool {
        self.may_be(HbaRule::requires_certificate).await
    }

    pub(crate) async fn needs_no_password(self) -> bool {
        self.may_be(|rule| {
            matches!(rule.method, AuthMethod::Trust | AuthMethod::Cert | AuthMethod::Ident)
        })
        .await
    }

    /// Whether the method that asks for a cleartext password is known to be in `reuse_passwords`.
    pub(crate) async fn allows_password_reuse(self) -> bool {
        let listed = &self.0.frontend.reuse_passwords;
        let is_listed = |rule: &HbaRule| listed.iter().any(|name| name == rule.method.name());
        let is_other =
            |rule: &HbaRule| can_issue(rule.method, AuthChallenge::Cleartext) && !is_listed(rule);
        self.may_be(is_listed).await && !self.may_be(is_other).await
    }

    async fn may_be(self, is_wanted: impl Fn(&HbaRule) -> bool) -> bool {
        let (handle, routes) = (&self.0.cluster, self.0.cluster.snapshot());
        let of_member = match &handle.verifiers {
            // The check of the client's own rule has just read them.
            Some(member) if handle.settings.enforce_hba => member.hba().last_known(),
            Some(member) => member.hba().current(member).await,
            None => None,
        };
        let configured = &routes.cluster.hba;
        let rules = of_member.or_else(|| {
            configured.as_ref().and_then(|_| source::from_control_plane(&handle.name, configured))
        });
        let rules = rules.filter(|rules| rules.rules.iter().any(&is_wanted));
        let server = routes.cluster.primary.as_ref().or_else(|| routes.cluster.servers().next());
        let (Some(rules), Some(server)) = (rules, server) else { return false };
        let login = LoginAttempt::new(self.1, handle.verifiers.clone());
        for address in network::resolve(&server.address).await.unwrap_or_default() {
            let Some(source) = network::source_address(address) else { continue };
            for is_encrypted in [true, false] {
                let host = ServerHost::Remote(vec![address.to_string()]);
                let origin = ConnectionOrigin::new(source, is_encrypted, host);
                let found = CandidateRules::find(&rules, &origin, Some(&login)).await;
                if found.indexes().any(|index| is_wanted(&rules.rules[index])) {
                    return true;
                }
            }
        }
        false
    }
}
