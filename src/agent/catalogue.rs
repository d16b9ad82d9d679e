//! Sends PostgreSQL's settings catalog to a leader that lacks it.
//!
//! Runs as a separate task, so that neither the worker nor the reporter waits for an unresponsive
//! database or leader.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::wire::CatalogueRequest;
use quorate_agent_rpc::{Client, Transport};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use tracing::debug;

use crate::driver::Database;
use crate::shared::Shared;

/// Timeout for reading the catalog, and for sending it.
const ATTEMPT: Duration = Duration::from_secs(10);
/// Delay after each attempt. The leader asks again in its reply to a report.
const PAUSE: Duration = Duration::from_secs(2);

pub(super) async fn run<RT: Runtime, T: Transport, D: Database, C: Clock>(
    shared: Arc<Shared<D, C>>,
    client: Client<T>,
) {
    loop {
        shared.catalogue_wanted.notified().await;
        send::<RT, T, D, C>(&shared, &client).await;
        RT::sleep(PAUSE).await;
    }
}

async fn send<RT: Runtime, T: Transport, D: Database, C: Clock>(
    shared: &Shared<D, C>,
    client: &Client<T>,
) {
    let catalogue = match RT::timeout(ATTEMPT, shared.database.catalogue()).await {
        Ok(Ok(catalogue)) => catalogue,
        Ok(Err(error)) => return debug!(%error, "the catalogue is not known yet"),
        Err(_) => return debug!("the catalogue is not known yet: PostgreSQL does not answer"),
    };
    let request = CatalogueRequest {
        cluster: shared.member.cluster.clone(),
        member: shared.member.name.clone(),
        node: shared.options.node.clone(),
        catalogue,
    };
    if let Err(failure) = client.catalogue(&request, ATTEMPT).await {
        debug!(%failure, "the catalogue was not delivered");
    }
}
