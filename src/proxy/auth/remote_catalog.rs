//! Reads password verifiers from another member while the local one lags or is unreachable, as
//! during the rewind or clone that follows a crash.
//!
//! The proxy logs in as the superuser, which the operator's `pg_hba.conf` rules may forbid. The
//! verifiers only serve logins that a server checks as well.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_pgwire::frames::message;
use quorate_pgwire::protocol::frontend;
use quorate_types::backoff;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tracing::warn;

use crate::auth::local_catalog::{
    QUERY_TIMEOUT, QueryError, QueryRequest, RETRY_BACKOFF, VerifierSource, await_ready,
    query_reconnecting,
};
use crate::auth::login::log_in_with_channel_binding;
use crate::backend::connector::BackendConnector;
use crate::message_stream::MessageStream;
use crate::session::relay::Row;

/// Time without a query after which the connections are closed. Each may hold a slot that is
/// reserved for superusers.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time for which a failing server is not asked again. It logs every refused login.
const BACKOFF_MAX: Duration = Duration::from_secs(300);

/// The member that answers a query if the local one cannot.
#[derive(Clone)]
pub(crate) struct FallbackServer {
    pub(crate) connector: Arc<BackendConnector>,
    pub(crate) address: String,
}

/// Runs the queued queries one at a time, so that a flood of logins opens one connection per server.
pub(super) async fn serve_queries(
    source: VerifierSource,
    mut queue: mpsc::Receiver<(FallbackServer, QueryRequest)>,
) {
    let mut catalog = RemoteCatalog { source, open: BTreeMap::new(), failing: BTreeMap::new() };
    loop {
        let next = match catalog.open.is_empty() {
            true => Ok(queue.recv().await),
            false => timeout(IDLE_TIMEOUT, queue.recv()).await,
        };
        match next {
            Ok(Some((server, QueryRequest { sql, reply }))) if !reply.is_closed() => {
                let _ = reply.send(catalog.handle_query(&server, &sql).await);
            }
            Ok(Some(_)) => {}
            Ok(None) => return,
            Err(_) => _ = timeout(QUERY_TIMEOUT, catalog.close()).await,
        }
    }
}

struct RemoteCatalog {
    source: VerifierSource,
    /// The open connections, by address.
    open: BTreeMap<String, MessageStream>,
    /// For each address that fails: the number of failures in a row, and when to ask again.
    failing: BTreeMap<String, (u32, Instant)>,
}

impl RemoteCatalog {
    async fn handle_query(&mut self, server: &FallbackServer, sql: &str) -> Option<Vec<Row>> {
        let failures = match self.failing.get(&server.address) {
            Some((_, retry_at)) if *retry_at > Instant::now() => return None,
            Some((failures, _)) => *failures,
            None => 0,
        };
        self.failing.remove(&server.address);
        let result = timeout(QUERY_TIMEOUT, self.query(server, sql)).await;
        let error = match result.unwrap_or(Err(QueryError::Timeout)) {
            Ok(rows) => return Some(rows),
            // One client's odd user name must not suspend the queries for all others.
            Err(QueryError::Rejected(_)) => return None,
            Err(error) => error,
        };
        let retry_at = Instant::now() + backoff::exponential(RETRY_BACKOFF, BACKOFF_MAX, failures);
        self.failing.insert(server.address.clone(), (failures.saturating_add(1), retry_at));
        warn!(
            server = server.address, %error,
            "could not read password verifiers from another member; new unencrypted sessions may \
             not survive a failover or switchover"
        );
        None
    }

    async fn query(&mut self, server: &FallbackServer, sql: &str) -> Result<Vec<Row>, QueryError> {
        let mut kept = self.open.remove(&server.address);
        let result = query_reconnecting(&mut kept, self.connect(server), sql).await;
        self.open.extend(kept.map(|stream| (server.address.clone(), stream)));
        result
    }

    async fn connect(&self, server: &FallbackServer) -> Result<MessageStream, QueryError> {
        let password = self.source.read_password().await?;
        let mut stream =
            server.connector.connect(&server.address).await.map_err(QueryError::Login)?;
        stream.send(&self.source.startup_packet(&[])).await?;
        let logged_in = match log_in_with_channel_binding(&mut stream, password).await {
            Ok(()) => await_ready(&mut stream).await?,
            failure => failure,
        };
        logged_in.map_err(|failure| QueryError::Login(failure.to_string()))?;
        Ok(stream)
    }

    /// Does not wait for the servers, one of which may be dead.
    async fn close(&mut self) {
        for mut stream in std::mem::take(&mut self.open).into_values() {
            let _ = stream.send(&message(frontend::TERMINATE, &[])).await;
        }
    }
}
