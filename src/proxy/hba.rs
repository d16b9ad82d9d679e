//! Enforces `pg_hba.conf` for a client's own address and encryption. The server sees only those of
//! the proxy.
//!
//! The rules come from the local member or the control plane. The submodules parse them, evaluate
//! regular expressions, interfaces and host names, find the rule that applies to a connection, and
//! determine the authentication that it requires.

mod admission;
mod matching;
mod network;
mod pattern;
mod rules;
mod source;

use std::net::IpAddr;
use std::sync::Arc;

pub(crate) use admission::{Admission, Authenticator, Challenge};
use admission::{refusal, rejection, undecided};
use matching::{Candidates, Login, Origin, ServerHost};
use rules::{Method, Rules};
pub(crate) use source::MemberRules;

use quorate_pgwire::refusal::Refusal;

use crate::opening::Start;
use crate::place::Now;
use crate::session::{Port, nobody};

/// Network addresses of a client.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientAddress {
    /// The client's own address, as reported by the load balancer if there is one.
    pub(crate) address: IpAddr,
    /// The peer address of the proxy's socket.
    pub(crate) peer: IpAddr,
}

/// Checks a client that has sent its startup message.
pub(crate) async fn check_login(
    port: &Port,
    client: ClientAddress,
    is_encrypted: bool,
    start: &Start,
) -> Result<Admission, Refusal> {
    let Some(rules) = rules_for(port, client).await? else { return Ok(Admission::default()) };
    let login = Login::new(start, port.place.verifiers.clone());
    Admission::decide(rules, &origin(port, client, is_encrypted), login).await
}

/// Checks a TLS passthrough client, whose user and database the proxy cannot see. Returns
/// `Ok(false)` if its rules admit only unencrypted connections.
pub(crate) async fn check_tunnel(port: &Port, client: ClientAddress) -> Result<bool, Refusal> {
    let Some(rules) = rules_for(port, client).await? else { return Ok(true) };
    // A member's file begins with Quorate's rules for replication and rewind, which admit every address.
    let configured = &port.place.now().cluster.hba;
    let configured =
        configured.as_ref().and_then(|_| source::of_control_plane(&port.place.name, configured));
    let rules = configured.unwrap_or(rules);
    let method = |index: usize| rules.rules[index].method;
    let admits = |found: &Candidates| found.indexes().any(|index| method(index) != Method::Reject);
    let encrypted = origin(port, client, true);
    let own = Candidates::find(&rules, &encrypted, None).await;
    if !admits(&own) {
        let plain = Candidates::find(&rules, &origin(port, client, false), None).await;
        let rejected = || rejection(&encrypted, None, own.certain.is_some());
        return if admits(&plain) { Ok(false) } else { Err(rejected()) };
    }
    if let Some(why) = own.address_doubt() {
        return Err(undecided(&encrypted, why));
    }
    // In the tunnel the client can name any role for which the server admits the proxy without a secret.
    let is_open = |index: &usize| matches!(method(*index), Method::Trust | Method::Ident);
    if !(0..rules.rules.len()).any(|index| is_open(&index)) {
        return Ok(true);
    }
    for server in servers(port) {
        // A server that cannot be resolved or routed to cannot be reached either.
        let addresses = network::resolve(&server).await.unwrap_or_default();
        for source in addresses.into_iter().filter_map(network::source_address) {
            let origin = Origin::new(source, true, ServerHost::Remote(vec![server.clone()]));
            let proxy = Candidates::find(&rules, &origin, None).await;
            // The rule is the client's too only if no other rule of the client can take precedence.
            let is_shared = |index: usize| {
                let mut earlier = own.indexes().take_while(|own| *own < index);
                method(index) == Method::Trust
                    && own.indexes().any(|own| own == index)
                    && earlier.all(|own| {
                        method(own) == Method::Trust || proxy.indexes().any(|i| i == own)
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
                return Err(refusal(message, hint));
            }
        }
    }
    Ok(true)
}

fn servers(port: &Port) -> Vec<String> {
    port.place.now().cluster.servers().map(|server| server.address.clone()).collect()
}

fn origin(port: &Port, client: ClientAddress, is_encrypted: bool) -> Origin {
    let host = match port.place.verifiers {
        Some(_) => ServerHost::Local,
        None => ServerHost::Remote(servers(port)),
    };
    Origin::new(client.address, is_encrypted, host)
}

/// Returns the rules to enforce for a client, or `None` if only the server's own check applies.
async fn rules_for(port: &Port, client: ClientAddress) -> Result<Option<Arc<Rules>>, Refusal> {
    let place = &port.place;
    let is_loopback = |address: IpAddr| address.to_canonical().is_loopback();
    // A loopback client of a host without a member is that host, whose address the server checks itself.
    let is_host =
        place.verifiers.is_none() && is_loopback(client.address) && is_loopback(client.peer);
    if !place.settings.enforce_hba || is_host {
        return Ok(None);
    }
    if let Some(member) = &place.verifiers
        && let Some(rules) = member.hba().current(member).await
    {
        return Ok(Some(rules));
    }
    // Until the control plane has answered, the rules are unknown and not absent.
    let heard = |now: &Now| {
        let cluster = &now.cluster;
        let is_heard = cluster.hba.is_some() || cluster.servers().next().is_some();
        is_heard.then_some(())
    };
    place.find(port.deadline(), heard).await.ok_or_else(|| nobody(port, None))?;
    let now = place.now();
    let last_known = place.verifiers.as_ref().and_then(|member| member.hba().last_known());
    Ok(match (&now.cluster.hba, last_known) {
        (None, Some(rules)) => Some(rules),
        (lines, _) => source::of_control_plane(&place.name, lines),
    })
}
