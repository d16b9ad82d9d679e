//! Enforces `pg_hba.conf` for a client's own address and encryption. The server sees only those of
//! the proxy.
//!
//! The rules come from the local member or the control plane. The submodules parse them, evaluate
//! regular expressions, interfaces and host names, find the rule that applies to a connection, and
//! determine the authentication that it requires.

mod admission;
mod certificate;
mod matching;
mod network;
mod pattern;
mod proxy_rule;
mod rules;
mod source;
mod user_map;

use std::net::IpAddr;
use std::sync::Arc;

pub(crate) use admission::{Admission, AuthChallenge, Authenticator};
use admission::{authorization_error, rejection, undecidable_error};
use matching::{CandidateRules, ConnectionOrigin, LoginAttempt, ServerHost};
pub(crate) use proxy_rule::ProxyRule;
use rules::{AuthMethod, HbaRules};
pub(crate) use source::MemberRules;

use quorate_pgwire::error_response::ErrorResponse;
use rustls::pki_types::CertificateDer;

use crate::frontend::startup::StartupMessage;
use crate::routing::cluster::RouteSnapshot;
use crate::session::{ProxyPort, no_server_error};

/// Network addresses of a client.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientAddress {
    /// The client's own address, as reported by the load balancer if there is one.
    pub(crate) address: IpAddr,
    /// The peer address of the proxy's socket.
    pub(crate) peer: IpAddr,
}

/// Checks a client against `pg_hba.conf` once it has sent its startup message. `chain` is `None`
/// if the proxy does not ask clients for certificates.
pub(crate) async fn check_login(
    port: &ProxyPort,
    client: ClientAddress,
    is_encrypted: bool,
    chain: Option<&[CertificateDer<'static>]>,
    start: &StartupMessage,
) -> Result<Admission, ErrorResponse> {
    let Some(rules) = rules_for(port, client).await? else { return Ok(Admission::default()) };
    let login = LoginAttempt::new(start, port.cluster.verifiers.clone());
    Admission::decide(rules, &origin(port, client, is_encrypted), login, chain).await
}

/// Checks a TLS passthrough client, whose user and database the proxy cannot see. Returns
/// `Ok(false)` if its rules admit only unencrypted connections.
pub(crate) async fn check_tunnel(
    port: &ProxyPort,
    client: ClientAddress,
) -> Result<bool, ErrorResponse> {
    let Some(rules) = rules_for(port, client).await? else { return Ok(true) };
    // A member's file begins with Quorate's rules for replication and rewind, which admit every
    // address.
    let configured = &port.cluster.snapshot().cluster.hba;
    let configured = configured
        .as_ref()
        .and_then(|_| source::from_control_plane(&port.cluster.name, configured));
    let rules = configured.unwrap_or(rules);
    let method = |index: usize| rules.rules[index].method;
    let admits =
        |found: &CandidateRules| found.indexes().any(|index| method(index) != AuthMethod::Reject);
    let encrypted = origin(port, client, true);
    let own = CandidateRules::find(&rules, &encrypted, None).await;
    if !admits(&own) {
        let plain = CandidateRules::find(&rules, &origin(port, client, false), None).await;
        let rejected = || rejection(&encrypted, None, own.certain.is_some());
        return if admits(&plain) { Ok(false) } else { Err(rejected()) };
    }
    if let Some(reason) = own.address_uncertainty() {
        return Err(undecidable_error(&encrypted, reason));
    }
    // In the tunnel the client can name any role for which the server admits the proxy without a
    // secret.
    let is_open = |index: &usize| matches!(method(*index), AuthMethod::Trust | AuthMethod::Ident);
    if !(0..rules.rules.len()).any(|index| is_open(&index)) {
        return Ok(true);
    }
    for server in server_addresses(port) {
        // A server that cannot be resolved or routed to cannot be reached either.
        let addresses = network::resolve(&server).await.unwrap_or_default();
        for source in addresses.into_iter().filter_map(network::source_address) {
            let origin =
                ConnectionOrigin::new(source, true, ServerHost::Remote(vec![server.clone()]));
            let proxy = CandidateRules::find(&rules, &origin, None).await;
            // The rule is the client's too only if no other rule of the client can take precedence.
            let is_shared = |index: usize| {
                let mut earlier = own.indexes().take_while(|own| *own < index);
                method(index) == AuthMethod::Trust
                    && own.indexes().any(|own| own == index)
                    && earlier.all(|own| {
                        method(own) == AuthMethod::Trust || proxy.indexes().any(|i| i == own)
                    })
            };
            if let Some(index) = proxy.indexes().filter(is_open).find(|index| !is_shared(*index)) {
                let message = format!(
                    "pg_hba.conf admits the proxy by \"{}\" authentication, which must not extend to host \"{}\"",
                    method(index).name(),
                    encrypted.address
                );
                let hint =
                    "Use scram-sha-256 for the proxy's address, or set encryption = \"terminate\".";
                return Err(authorization_error(message, hint));
            }
        }
    }
    Ok(true)
}

fn server_addresses(port: &ProxyPort) -> Vec<String> {
    port.cluster.snapshot().cluster.servers().map(|server| server.address.clone()).collect()
}

fn origin(port: &ProxyPort, client: ClientAddress, is_encrypted: bool) -> ConnectionOrigin {
    let host = match port.cluster.verifiers {
        Some(_) => ServerHost::Local,
        None => ServerHost::Remote(server_addresses(port)),
    };
    ConnectionOrigin::new(client.address, is_encrypted, host)
}

/// Returns the `pg_hba.conf` rules that the proxy enforces for a client, or `None` if only
/// PostgreSQL's own check applies.
async fn rules_for(
    port: &ProxyPort,
    client: ClientAddress,
) -> Result<Option<Arc<HbaRules>>, ErrorResponse> {
    let handle = &port.cluster;
    let is_loopback = |address: IpAddr| address.to_canonical().is_loopback();
    // A loopback client of a host without a member is that host, whose address the server checks
    // itself.
    let is_host =
        handle.verifiers.is_none() && is_loopback(client.address) && is_loopback(client.peer);
    if !handle.settings.enforce_hba || is_host {
        return Ok(None);
    }
    if let Some(member) = &handle.verifiers
        && let Some(rules) = member.hba().current(member).await
    {
        return Ok(Some(rules));
    }
    // Until the control plane has answered, the rules are unknown and not absent.
    let has_routes = |now: &RouteSnapshot| {
        let cluster = &now.cluster;
        let is_known = cluster.hba.is_some() || cluster.servers().next().is_some();
        is_known.then_some(())
    };
    handle
        .wait_for(port.deadline(), has_routes)
        .await
        .ok_or_else(|| no_server_error(port, None))?;
    let now = handle.snapshot();
    let last_known = handle.verifiers.as_ref().and_then(|member| member.hba().last_known());
    Ok(match (&now.cluster.hba, last_known) {
        (None, Some(rules)) => Some(rules),
        (lines, _) => source::from_control_plane(&handle.name, lines),
    })
}
