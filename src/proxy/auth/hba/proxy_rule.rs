//! Predicts the `pg_hba.conf` rule that PostgreSQL applies to the proxy's own connection.
//!
//! The prediction chooses how to authenticate a client. A wrong one can make the login fail, but
//! never weakens it.

use std::sync::Arc;

use tokio::sync::OnceCell;

use super::admission::{AuthChallenge, can_issue};
use super::matching::{CandidateRules, ConnectionOrigin, LoginAttempt, ServerHost};
use super::rules::{AuthMethod, HbaRule, HbaRules};
use super::{network, source};
use crate::frontend::startup::StartupMessage;
use crate::session::ProxyPort;

/// The rule for the proxy's address and the user and database of a startup message.
pub(crate) struct ProxyRule<'a> {
    port: &'a ProxyPort,
    start: &'a StartupMessage,
    rules: OnceCell<Option<Arc<HbaRules>>>,
    /// The indexes of the rules that may apply. Most questions are answered without them.
    candidates: OnceCell<Vec<usize>>,
}

impl<'a> ProxyRule<'a> {
    pub(crate) fn new(port: &'a ProxyPort, start: &'a StartupMessage) -> Self {
        Self { port, start, rules: OnceCell::new(), candidates: OnceCell::new() }
    }

    /// Whether the server may ask for something that no stored password provides.
    pub(crate) async fn needs_client(&self) -> bool {
        self.may_be(|rule| matches!(rule.method, AuthMethod::Password | AuthMethod::External(_)))
            .await
    }

    pub(crate) async fn needs_certificate(&self) -> bool {
        self.may_be(HbaRule::requires_certificate).await
    }

    pub(crate) async fn needs_no_password(&self) -> bool {
        self.may_be(|rule| {
            matches!(rule.method, AuthMethod::Trust | AuthMethod::Cert | AuthMethod::Ident)
        })
        .await
    }

    /// Whether the method that asks for a cleartext password is known to be in `reuse_passwords`.
    pub(crate) async fn allows_password_reuse(&self) -> bool {
        let listed = &self.port.frontend.reuse_passwords;
        let is_listed = |rule: &HbaRule| listed.iter().any(|name| name == rule.method.name());
        let is_other =
            |rule: &HbaRule| can_issue(rule.method, AuthChallenge::Cleartext) && !is_listed(rule);
        self.may_be(is_listed).await && !self.may_be(is_other).await
    }

    async fn may_be(&self, is_wanted: impl Fn(&HbaRule) -> bool) -> bool {
        let rules = self.rules.get_or_init(|| self.read_rules()).await.as_ref();
        let Some(rules) = rules.filter(|rules| rules.rules.iter().any(&is_wanted)) else {
            return false;
        };
        let candidates = self.candidates.get_or_init(|| self.find_candidates(rules)).await;
        candidates.iter().any(|index| is_wanted(&rules.rules[*index]))
    }

    async fn read_rules(&self) -> Option<Arc<HbaRules>> {
        let (handle, routes) = (&self.port.cluster, self.port.cluster.snapshot());
        let of_member = match &handle.verifiers {
            // The check of the client's own rule has just read them.
            Some(member) if handle.settings.enforce_hba => member.hba().last_known(),
            Some(member) => member.hba().current(member).await,
            None => None,
        };
        let configured = &routes.cluster.hba;
        of_member.or_else(|| {
            configured.as_ref().and_then(|_| source::from_control_plane(&handle.name, configured))
        })
    }

    async fn find_candidates(&self, rules: &Arc<HbaRules>) -> Vec<usize> {
        let (routes, mut candidates) = (self.port.cluster.snapshot(), Vec::new());
        let server = routes.cluster.primary.as_ref().or_else(|| routes.cluster.servers().next());
        let Some(server) = server else { return candidates };
        let login = LoginAttempt::new(self.start, self.port.cluster.verifiers.clone());
        for address in network::resolve(&server.address).await.unwrap_or_default() {
            let Some(source) = network::source_address(address) else { continue };
            for is_encrypted in [true, false] {
                let host = ServerHost::Remote(vec![address.to_string()]);
                let origin = ConnectionOrigin::new(source, is_encrypted, host);
                candidates
                    .extend(CandidateRules::find(rules, &origin, Some(&login)).await.indexes());
            }
        }
        candidates
    }
}
