//! Logins for which PostgreSQL accepts the proxy's certificate in place of the client's secret.
//!
//! The proxy then decides alone who the client is. Only this module lets a client's connections
//! carry the certificate, and only once the client has satisfied its own `pg_hba.conf` rule.
//! PostgreSQL still logs in the client's role, and its user name map limits the possible roles.

use crate::auth::credentials::{Credentials, SecretScope};
use crate::auth::hba::ProxyRule;
use crate::auth::login::{self, ClientProof, LoginFailure, unverifiable};
use crate::frontend::startup::{ReplicationMode, StartupMessage};
use crate::message_stream::MessageStream;
use crate::pool::PooledStartup;
use crate::session::{ProxyPort, no_server_error};

/// Authenticates a client whose server connections need the login certificate. Returns `None`,
/// having sent nothing, for every other client.
pub(crate) async fn authenticate(
    client: &mut MessageStream,
    port: &ProxyPort,
    start: &StartupMessage,
) -> Result<Option<ClientProof>, LoginFailure> {
    if !port.connector.has_login_certificate() || !start.admission.is_enforceable() {
        return Ok(None);
    }
    // The proxy's address, and so its rule, depends on the server.
    let has_server =
        port.cluster.wait_for(port.deadline(), |now| now.cluster.servers().next().map(drop));
    tokio::select! {
        biased;
        found = has_server => found.ok_or_else(|| no_server_error(port, None))?,
        () = client.wait_for_close() => return Err(LoginFailure::ClientClosed),
    }
    let rule = ProxyRule::new(port, start);
    // Physical replication with a password never gets the certificate.
    let is_possible =
        start.admission.is_certified() || start.replication != ReplicationMode::Physical;
    if !is_possible || !rule.needs_certificate().await {
        return Ok(None);
    }
    let exchange = async {
        let negotiation = PooledStartup::new(start).negotiation;
        client.send(&negotiation).await.map_err(|_| LoginFailure::ClientClosed)?;
        if start.admission.is_certified() {
            return Ok(ClientProof::verified(Credentials::default()));
        }
        // Also under a `trust` rule: the certificate is never lent to an unidentified client.
        let password = login::stored_password(port, start).await.map_err(unverifiable)?;
        let scope = match rule.needs_no_password().await {
            true => SecretScope::NoPassword,
            false => SecretScope::StoredPassword,
        };
        let proof = login::verify_password(client, port, start, password, scope).await?;
        Ok(proof.unconfirmed())
    };
    let mut proof = login::within_login_timeout(port, exchange).await?;
    proof.keys = proof.keys.with_login_certificate();
    Ok(Some(proof))
}
