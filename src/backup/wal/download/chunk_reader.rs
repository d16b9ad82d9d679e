//! Downloads WAL chunks concurrently, with a limit on the number that are in memory.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use quorate_types::WallMillis;
use quorate_types::lock::MutexExt;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore};

use super::read_chunk;
use crate::wal::WalChunk;
use crate::{Cipher, Error, Repositories};

/// Maximum number of chunks in memory. It exceeds the archiver's, so that a standby cluster can catch
/// up, and because a chunk's connection is idle while it is decrypted and written.
pub(super) const DOWNLOADS_MAX: usize = crate::repositories::TRANSFERS_MAX + 2;

/// A decrypted chunk. It counts against the limit until it is dropped.
#[derive(Debug)]
pub(super) struct LoadedChunk {
    pub(super) uploaded: WallMillis,
    pub(super) wal: Vec<u8>,
    _permit: Option<OwnedSemaphorePermit>,
}

type SharedDownload = OnceCell<Option<Arc<LoadedChunk>>>;

/// The downloads of one recovery.
#[derive(Debug)]
pub(super) struct ChunkReader {
    repositories: Repositories,
    cipher: Cipher,
    permits: Arc<Semaphore>,
    /// Running downloads, which the small segments of one chunk share.
    running: Mutex<BTreeMap<WalChunk, Weak<SharedDownload>>>,
}

impl ChunkReader {
    pub(super) fn new(repositories: Repositories, cipher: Cipher) -> Self {
        let permits = Arc::new(Semaphore::new(DOWNLOADS_MAX));
        Self { repositories, cipher, permits, running: Mutex::default() }
    }

    /// Returns a permit if no download is waiting for one.
    pub(super) fn spare_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).try_acquire_owned().ok()
    }

    /// Waits for a permit. The caller must hold no other, or two segments could wait for each other.
    pub(super) async fn permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).acquire_owned().await.ok()
    }

    /// Downloads a chunk; `None` if it no longer exists. Without `permit`, it joins a running
    /// download of that chunk or waits for a permit.
    pub(super) async fn read(
        &self,
        chunk: &WalChunk,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<Option<Arc<LoadedChunk>>, Error> {
        if permit.is_some() {
            return self.download(chunk, permit).await;
        }
        let shared = {
            let mut running = self.running.lock_unpoisoned();
            running.retain(|_, download| download.strong_count() > 0);
            let shared = running.get(chunk).and_then(Weak::upgrade).unwrap_or_default();
            running.insert(chunk.clone(), Arc::downgrade(&shared));
            shared
        };
        let download = || async { self.download(chunk, self.permit().await).await };
        shared.get_or_try_init(download).await.cloned()
    }

    async fn download(
        &self,
        chunk: &WalChunk,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<Option<Arc<LoadedChunk>>, Error> {
        let found = read_chunk(&self.repositories, &self.cipher, chunk).await?;
        Ok(found.map(|(uploaded, wal)| Arc::new(LoadedChunk { uploaded, wal, _permit: permit })))
    }
}
