//! Limits the number of concurrent uploads, each of which holds an object in memory.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::Repositories;

/// Maximum number of concurrent transfers of one archiver or copy.
pub(crate) const TRANSFERS_MAX: usize = 8;
/// Number of copies between repositories that continue while WAL uploads use all their transfers.
const COPIES_MIN: usize = 2;
/// A transfer that takes longer shares a saturated link. With more of them, all would time out.
const SLOW_TRANSFER: Duration = Duration::from_secs(30);

/// The number of transfers that may run concurrently. It grows while they complete quickly.
#[derive(Debug)]
pub(crate) struct TransferWindow {
    size: usize,
    /// Number of transfers that may run whatever other windows use.
    reserved: usize,
    /// Further transfers start only while all windows together have fewer than this.
    shared_max: usize,
    shared: Arc<TransferCount>,
}

/// Counts the running transfers of all windows, as the weak references to it.
#[derive(Debug, Default)]
pub(super) struct TransferCount;

/// Counts as a running transfer until it is dropped.
#[derive(Debug)]
pub(crate) struct TransferSlot {
    started: Instant,
    _counted: std::sync::Weak<TransferCount>,
}

impl TransferWindow {
    /// A window for WAL uploads, with an initial size.
    pub fn for_uploads(repositories: &Repositories, size: usize) -> Self {
        let shared = Arc::clone(&repositories.transfers);
        Self { size, reserved: 1, shared_max: TRANSFERS_MAX + COPIES_MIN, shared }
    }

    /// A window for copies between repositories, which yield to WAL uploads.
    pub(super) fn for_copies(repositories: &Repositories) -> Self {
        let shared = Arc::clone(&repositories.transfers);
        Self { size: 1, reserved: COPIES_MIN, shared_max: TRANSFERS_MAX, shared }
    }

    /// Returns a slot if another transfer may start beside the caller's `running` ones.
    pub fn try_start(&self, running: usize) -> Option<TransferSlot> {
        let has_memory = running < self.reserved || Arc::weak_count(&self.shared) < self.shared_max;
        let slot =
            || TransferSlot { started: Instant::now(), _counted: Arc::downgrade(&self.shared) };
        (running < self.size && has_memory).then(slot)
    }

    /// Resizes the window after a transfer.
    pub fn finish(&mut self, slot: TransferSlot, has_succeeded: bool) {
        self.size = match has_succeeded {
            false => 1,
            true if slot.started.elapsed() > SLOW_TRANSFER => (self.size - 1).max(1),
            true => (self.size + 1).min(TRANSFERS_MAX),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(window: &TransferWindow) -> Vec<TransferSlot> {
        (0..).map_while(|running| window.try_start(running)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn windows_share_memory_and_shrink_on_a_slow_link() {
        let repositories = Repositories::directory(&std::env::temp_dir()).unwrap();
        let mut uploads = TransferWindow::for_uploads(&repositories, TRANSFERS_MAX);
        let mut copies = TransferWindow::for_copies(&repositories);
        for expected in [1, 2, 4, 8, 8] {
            let slots = fill(&copies);
            assert_eq!((slots.len(), fill(&uploads).len()), (expected, (10 - expected).min(8)));
            slots.into_iter().for_each(|slot| copies.finish(slot, true));
        }
        let slots = fill(&uploads);
        assert_eq!(fill(&copies).len(), 2);
        tokio::time::advance(2 * SLOW_TRANSFER).await;
        slots.into_iter().for_each(|slot| uploads.finish(slot, true));
        assert_eq!(fill(&uploads).len(), 1);
    }
}
