//! Pool slots: a server connection's entry in its pool's count, and the state that its client
//! shares with the allocator.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Context;

use futures_util::task::AtomicWaker;
use tokio::time::Instant;

use super::allocator::{Pool, Pools};
use super::server::ConnectionClass;

/// Usage state of a slot's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum SlotUsage {
    /// The connection is being opened or used, or its client is expected to use it again in a
    /// moment.
    Active,
    /// The client is between transactions. The allocator may reclaim the connection.
    Idle,
    /// The connection is about to be returned to the pool or closed.
    Releasing,
    /// The server connection is being closed, and its backend is exiting.
    Closing,
    /// The server connection is pinned to its client, which cannot return it to the pool.
    Pinned,
    /// The server connection has no client and is in the pool's free list.
    Free,
}

/// The state of a slot. Clients change it at each transaction boundary, without the allocator's
/// lock.
#[derive(Debug)]
pub(super) struct SlotStatus {
    pub(super) id: u64,
    pub(super) created: Instant,
    usage: AtomicU8,
    /// When the connection became idle, in microseconds since the slot was created.
    idle_since: AtomicU64,
    is_retired: AtomicBool,
    waker: AtomicWaker,
    /// Identifies the client that holds this server connection, by the process ID in the client's
    /// cancel key; 0 for none.
    pub(super) client: AtomicU32,
    /// The backend's process ID, and the class that tells which pooled connections are
    /// interchangeable with this one. Set once the connection is open.
    pub(super) backend: OnceLock<(u32, Arc<ConnectionClass>)>,
}

impl SlotStatus {
    pub(super) fn new(id: u64) -> Self {
        Self {
            id,
            created: Instant::now(),
            usage: AtomicU8::new(SlotUsage::Active as u8),
            idle_since: AtomicU64::new(0),
            is_retired: AtomicBool::new(false),
            waker: AtomicWaker::new(),
            client: AtomicU32::new(0),
            backend: OnceLock::new(),
        }
    }

    pub(super) fn usage(&self) -> SlotUsage {
        [
            SlotUsage::Active,
            SlotUsage::Idle,
            SlotUsage::Releasing,
            SlotUsage::Closing,
            SlotUsage::Pinned,
            SlotUsage::Free,
        ][usize::from(self.usage.load(Ordering::SeqCst))]
    }

    pub(super) fn set(&self, usage: SlotUsage) {
        self.usage.store(usage as u8, Ordering::SeqCst);
    }

    /// Atomically changes the slot's usage state from `from` to `to`. Returns `false` if the state
    /// was not `from`.
    pub(super) fn change(&self, from: SlotUsage, to: SlotUsage) -> bool {
        self.usage
            .compare_exchange(from as u8, to as u8, Ordering::SeqCst, Ordering::SeqCst)
            .is_ok()
    }

    pub(super) fn set_idle_since(&self, at: Instant) {
        let micros = u64::try_from(at.duration_since(self.created).as_micros()).unwrap_or(u64::MAX);
        self.idle_since.store(micros, Ordering::Relaxed);
    }

    pub(super) fn idle_since(&self) -> Instant {
        self.created + std::time::Duration::from_micros(self.idle_since.load(Ordering::Relaxed))
    }

    /// Asks an idle client to release the connection. Returns whether it was idle.
    pub(super) fn request_release(&self) -> bool {
        let was_idle = self.change(SlotUsage::Idle, SlotUsage::Releasing);
        if was_idle {
            self.waker.wake();
        }
        was_idle
    }

    /// Marks the connection to be closed as soon as its client no longer needs it.
    pub(super) fn retire(&self) {
        self.is_retired.store(true, Ordering::SeqCst);
        self.request_release();
    }

    pub(super) fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::SeqCst)
    }

    /// Checks whether the client must release the connection, and registers its task to be woken
    /// when it must.
    pub(super) fn poll_release(&self, cx: &Context<'_>) -> bool {
        self.waker.register(cx.waker());
        self.usage() == SlotUsage::Releasing
    }
}

/// A server connection's slot in its pool. It counts against the pool's limits until it is dropped,
/// which must not happen under the allocator's lock.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) pools: Arc<Pools>,
    pub(super) pool: Arc<Pool>,
    pub(super) status: Arc<SlotStatus>,
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.pools.remove_slot(&self.pool, self.status.id);
    }
}
