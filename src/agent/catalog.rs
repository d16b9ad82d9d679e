//! Sends PostgreSQL's settings catalog to a leader that lacks it.
//!
//! Runs as a separate task, so that neither the worker nor the reporter waits for an unresponsive
//! database or leader.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::wire::{CatalogRequest, catalog_digest};
use quorate_agent_rpc::{RpcClient, Transport};
use quorate_domain::spec::settings_catalog::SettingsCatalog;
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
        let guard = shared.lock().postmaster.guard.clone();
        match RT::timeout(REQUEST_TIMEOUT, shared.database.catalog()).await {
            Ok(Ok(catalog)) => {
                // This read also answers the requests that arrived during it.
                std::pin::pin!(shared.catalog_wanted.notified()).enable();
                let digest = catalog_digest(&catalog);
                let is_reported = shared.update(|inner| {
                    inner.postmaster.guard == guard
                        && inner.postmaster.catalog_digest.replace(digest).is_some()
                });
                if !is_reported {
                    // The leader may have this catalog from another cluster. If not, it asks again.
                    continue;
                }
                send(&shared, &client, catalog).await;
            }
            Ok(Err(error)) => debug!(%error, "could not read the parameter catalog"),
            Err(_) => debug!("timed out reading the parameter catalog"),
        }
        RT::sleep(RETRY_BACKOFF).await;
    }
}

async fn send<T: Transport, D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    client: &RpcClient<T>,
    catalog: SettingsCatalog,
) {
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
