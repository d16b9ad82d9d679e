//! `min_pool_size`: keeps connections to the primary open for as long as a pool has clients.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_types::lock::MutexExt;
use tokio::time::sleep;
use tracing::debug;

use super::allocator::{Pool, Pools};
use super::connect::{PoolConnector, is_too_many_connections};
use super::group::PoolGroup;
use super::limits::min_pool_size;
use super::server::{ConnectTarget, NewSession, PooledServer};
use super::slot::{Slot, SlotUsage};
use crate::auth::credentials::Credentials;
use crate::auth::login::LoginFailure;
use crate::backend::connector::BackendConnector;
use crate::frontend::startup::StartupMessage;
use crate::routing::cluster::ClusterHandle;
use crate::session::ProxyPort;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The login of a pool's latest client. The proxy has no other way to connect as its user.
#[derive(Debug)]
pub(super) struct LatestLogin {
    start: Arc<StartupMessage>,
    keys: Credentials,
}

/// Starts keeping the minimum for a new client's pool, or updates the login that is used for it.
pub(super) fn keep_for(client: &PoolConnector, port: &ProxyPort) {
    let PoolConnector { pools, group, class, keys, .. } = client;
    let minimum = min_pool_size(&pools.settings, group);
    if minimum == 0 || port.is_read_only() {
        return;
    }
    let login = Arc::new(LatestLogin { start: class.start.clone(), keys: keys.clone() });
    if group.latest_login.lock_unpoisoned().replace(login).is_none() {
        let (cluster, connector) = (port.cluster.clone(), port.connector.clone());
        let (pools, group) = (pools.clone(), group.clone());
        tokio::spawn(MinimumKeeper { pools, group, cluster, connector, minimum }.run());
    }
}

struct MinimumKeeper {
    pools: Arc<Pools>,
    group: Arc<PoolGroup>,
    cluster: Arc<ClusterHandle>,
    connector: Arc<BackendConnector>,
    minimum: usize,
}

impl MinimumKeeper {
    async fn run(self) {
        let (mut kept, mut refused) = (None::<Arc<Pool>>, None);
        while let Some(login) = self.latest_login() {
            let routes = self.cluster.snapshot();
            let pool = routes.primary().map(|p| self.pools.pool(&self.group, &p.address));
            if kept.as_ref().map(Arc::as_ptr) != pool.as_ref().map(Arc::as_ptr) {
                stop_keeping(std::mem::replace(&mut kept, pool));
            }
            let (epoch, generation) = (Some(routes.cluster.epoch), routes.generation);
            // Repeating a refused password could lock the account.
            let may_open = refused.as_ref().is_none_or(|refused| !Arc::ptr_eq(refused, &login));
            for pool in kept.iter().cycle().take(self.minimum) {
                let Some(slot) = self.reserve(pool, epoch).filter(|_| may_open) else { break };
                let (connector, address) = (&*self.connector, &*pool.address);
                let LatestLogin { start, keys } = &*login;
                let target = ConnectTarget { connector, address, epoch, generation, start, keys };
                let opened = NewSession::open(target).await;
                let is_full = is_too_many_connections(&opened);
                match opened {
                    Ok(session) => self.pools.release(PooledServer::new(session, target, slot)),
                    Err(error) => {
                        debug!(%error, "could not open a connection for min_pool_size");
                        if !is_full && !matches!(error, LoginFailure::TryNextServer(_)) {
                            refused = Some(login.clone());
                        }
                        break;
                    }
                }
            }
            sleep(CHECK_INTERVAL).await;
        }
        stop_keeping(kept);
    }

    /// Returns `None` once the task has to end. The next client then starts another.
    fn latest_login(&self) -> Option<Arc<LatestLogin>> {
        let mut login = self.group.latest_login.lock_unpoisoned();
        if self.group.clients() == 0 || self.pools.is_replaced.load(Ordering::Relaxed) {
            *login = None;
        }
        login.clone()
    }

    /// Exempts the pool's oldest connections from the idle timeout, and reserves a slot if they are
    /// too few.
    fn reserve(&self, pool: &Pool, epoch: Option<u64>) -> Option<Slot> {
        self.pools.update(|registry, deferred| {
            let has_room = registry.has_room(pool) && !self.pools.is_paused(&self.group);
            let state = registry.pools.get_mut(&pool.id)?;
            let stale = state.free.extract_if(.., |server| server.epoch != epoch);
            stale.for_each(|server| deferred.close(server));
            let mut shared = state.slots.values().filter(|slot| slot.usage() != SlotUsage::Pinned);
            let last = shared.nth(self.minimum - 1).map(|slot| slot.id);
            pool.last_kept_slot.store(last.unwrap_or(u64::MAX), Ordering::Relaxed);
            (has_room && last.is_none()).then(|| self.pools.new_slot(state))
        })
    }
}

fn stop_keeping(pool: Option<Arc<Pool>>) {
    if let Some(pool) = pool {
        pool.last_kept_slot.store(0, Ordering::Relaxed);
    }
}
