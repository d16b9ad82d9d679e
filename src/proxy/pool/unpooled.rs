//! Counts the server connections of logins, dedicated sessions and the proxy's own queries against
//! the limits of the pools.
//!
//! Each kind has a pool of its own that never has a free connection, so the allocator queues these
//! clients and makes room for them as for any other.

use std::sync::Arc;
use std::time::Duration;

use quorate_pgwire::error_response::ErrorResponse;
use quorate_types::lock::MutexExt;
use tokio::time::{sleep, timeout_at};

use super::allocator::{Allocation, ConnectionRequest, Pool, Pools};
use super::connect::{evict_free_connection, is_too_many_connections};
use super::group::GroupMembership;
use super::limits::PoolKind;
use super::server::ConnectionClass;
use super::slot::{Slot, SlotUsage};
use crate::auth::login::LoginFailure;
use crate::frontend::startup::StartupMessage;
use crate::session::ProxyPort;

/// Time after which an unauthenticated client loses its connection to a login that waits for one.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time for which a pool without connections waits before the proxy gives up one of its own.
const STARVATION_TIMEOUT: Duration = Duration::from_millis(100);

fn request(start: &StartupMessage) -> ConnectionRequest {
    ConnectionRequest {
        class: Arc::new(ConnectionClass::unknown(start)),
        epoch: None,
        previous: None,
        can_open: true,
        needs_unused: None,
        placeholders: None,
        types: None,
    }
}

/// Counts one connection until it is dropped.
#[derive(Debug)]
pub(crate) struct UnpooledSlot(Slot);

impl UnpooledSlot {
    /// Waits until the limits allow a login at `address`. Returns `None` on a port without pooling.
    pub(crate) async fn for_login(
        port: &ProxyPort,
        address: &str,
        start: &StartupMessage,
        is_authenticated: bool,
    ) -> Result<Option<Self>, ErrorResponse> {
        let Some(pools) = port.pooling.as_ref().map(|pooling| &pooling.pools) else {
            return Ok(None);
        };
        let kind = if is_authenticated { PoolKind::Login } else { PoolKind::Authentication };
        let membership = pools.join(&port.cluster.settings.name, start);
        let pool = pools.pool_of_kind(&membership.0, address, kind);
        loop {
            let granted = timeout_at(port.deadline(), pools.acquire(&pool, request(start))).await;
            if let Ok(Some(Allocation::Slot(slot))) = granted {
                return Ok(Some(Self(slot)));
            }
            if !pools.is_paused(&pool.group) {
                break;
            }
            pools.until_paused(&pool.group.cluster, &pool.group.database, false).await;
        }
        let ((option, limit), wait) = (pools.limit_reached(&pool), port.wait_timeout.as_millis());
        let text =
            format!("no server connection is free for a login (limit {limit}); waited {wait} ms");
        Err(ErrorResponse::too_many_connections(text, &format!("Raise {option} in [proxy].")))
    }

    /// Waits until the limits allow a lasting connection of the proxy. `None` if that would be the
    /// only one. The caller sets the deadline.
    pub(crate) async fn for_polling(
        pools: &Arc<Pools>,
        cluster: &str,
        address: &str,
        start: &StartupMessage,
    ) -> Option<Self> {
        let membership = pools.join(cluster, start);
        let pool = pools.pool_of_kind(&membership.0, address, PoolKind::Internal);
        if pool.limits.shared.iter().any(|limit| limit.max < 2) {
            return None;
        }
        match pools.acquire(&pool, request(start)).await? {
            Allocation::Slot(slot) => Some(Self(slot)),
            Allocation::Server(_) => None,
        }
    }

    /// Counts a connection that checks a commit. It cannot wait for room, because all other
    /// connections may be waiting for that check.
    pub(crate) fn for_commit_check(
        pools: &Arc<Pools>,
        cluster: &str,
        address: &str,
        start: &StartupMessage,
    ) -> Option<Self> {
        let membership = pools.join(cluster, start);
        let pool = pools.pool_of_kind(&membership.0, address, PoolKind::Internal);
        let mut registry = pools.registry.lock_unpoisoned();
        Some(Self(pools.new_slot(registry.pools.get_mut(&pool.id)?)))
    }

    /// Checks whether clients wait under the same limit while no connection is left for them to share.
    pub(crate) fn starves_clients(&self) -> bool {
        let Slot { pools, pool, .. } = &self.0;
        if pool.limits.shared.is_empty() {
            return false;
        }
        let registry = pools.registry.lock_unpoisoned();
        pool.limits.shared.iter().any(|limit| {
            let mut waiters =
                registry.covered(pool, limit).filter_map(|state| state.waiters.front());
            let mut shared = registry.covered(pool, limit).filter(|state| state.is_shared());
            waiters.any(|waiter| waiter.since.elapsed() > STARVATION_TIMEOUT)
                && shared.all(|state| state.count(SlotUsage::Pinned) == state.slots.len())
        })
    }

    /// Returns the error for a client that takes long to authenticate while other logins wait.
    pub(crate) async fn wait_for_eviction(&self) -> ErrorResponse {
        let Slot { pools, pool, .. } = &self.0;
        let blocks = |other: &Pool| {
            [pool.limits.kind, other.limits.kind] == [PoolKind::Authentication; 2]
                && other.address == pool.address
                && (Arc::ptr_eq(&other.group, &pool.group)
                    || other.limits.shared.iter().any(|limit| limit.covers(&pool.group)))
        };
        let is_wanted = || {
            let registry = pools.registry.lock_unpoisoned();
            registry.pools.values().any(|state| !state.waiters.is_empty() && blocks(&state.pool))
        };
        sleep(STALL_TIMEOUT).await;
        while !is_wanted() {
            sleep(STALL_POLL_INTERVAL).await;
        }
        ErrorResponse::protocol_violation("authentication timed out while other logins waited")
    }

    /// Closes a free pooled connection if a connection limit has refused `login`.
    /// Returns whether another attempt may succeed.
    pub(crate) async fn make_room_for<T>(&self, login: &Result<T, LoginFailure>) -> bool {
        let Slot { pools, pool, .. } = &self.0;
        is_too_many_connections(login)
            && evict_free_connection(pools, &pools.pool(&pool.group, &pool.address)).await
    }

    /// Keeps a login's connection for its whole session. Does not wait, because other dedicated
    /// sessions may never end.
    pub(crate) fn dedicate(&mut self) -> Result<(), ErrorResponse> {
        let Slot { pools, pool, .. } = &self.0;
        let membership = GroupMembership::new(pool.group.clone());
        let dedicated = pools.pool_of_kind(&membership.0, &pool.address, PoolKind::Dedicated);
        self.0 = pools.transfer_to(&dedicated).map_err(|(option, limit)| {
            let text = format!("too many sessions that cannot be pooled (limit {limit})");
            let hint = format!("Connect to rw_port, or raise {option} in [proxy].");
            ErrorResponse::too_many_connections(text, &hint)
        })?;
        Ok(())
    }
}
