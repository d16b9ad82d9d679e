//! Sends PostgreSQL's settings catalog to a leader that lacks it.
//!
//! Runs as a separate task, so that neither the worker nor the reporter waits for an unresponsive
//! database or leader.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::wire::CatalogRequest;
use quorate_agent_rpc::{RpcClient, Transport};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use tracing::debug;

use crate::driver::Database;
use crate::shared::MemberContext;

/// Timeout for reading PostgreSQL's settings catalog, and for sending it to the leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after each attempt to send the settings catalog. A leader that still lacks it asks again
/// in its reply to a status report.
const RETRY_BACKOFF: Duration = Duration::from_secs(2);

pub(super) async fn run<RT: Runtime, T: Transport, D: Database, C: Clock>(
    shared: Arc<MemberContext<D, C>>,
    client: RpcClient<T>,
) {
    loop {
        shared.catalog_wanted.notified().await;
        send::<RT, T, D, C>(&shared, &client).await;
        RT::sleep(RETRY_BACKOFF).await;
    }
}

async fn send<RT: Runtime, T: Transport, D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    client: &RpcClient<T>,
) {
    let catalog = match RT::timeout(REQUEST_TIMEOUT, shared.database.catalog()).await {
        Ok(Ok(catalog)) => catalog,
        Ok(Err(error)) => return debug!(%error, "could not read the parameter catalog"),
        Err(_) => return debug!("timed out reading the parameter catalog"),
    };
    let request = CatalogRequest {
        cluster: shared.member.cluster.clone(),
        member: shared.member.name.clone(),
        node: shared.options.node.clone(),
        catalogue: catalog,
    };
    if let Err(failure) = client.send_catalog(&request, REQUEST_TIMEOUT).await {
        debug!(%failure, "could not send the parameter catalog");
    }
}
