//! Writes an object that must appear after another one.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use object_store::PutMode;

use super::{Repository, transfer_timeout};
use crate::repositories::store::StoreClient;
use crate::repositories::store_error::{FailureKind, StoreError};
use crate::repositories::write_order::WriteGate;

/// Time that a request may spend waiting for earlier writes, in addition to its own timeout.
const HOLD_TIMEOUT: Duration = Duration::from_secs(30);

impl Repository {
    /// Like [`Repository::create`], but the object appears only once `gate` is open.
    pub async fn create_after(
        &self,
        name: &str,
        content: &Bytes,
        gate: &WriteGate,
    ) -> Result<(), StoreError> {
        // Boxed, since the future of every write would otherwise grow by its size.
        if !gate.is_open() && Box::pin(self.send_ahead(name, content, gate)).await {
            self.record_outcome(None);
            return self.read_back(name, content).await;
        }
        let opened = gate.opened().await;
        opened.map_err(|error| StoreError::new(FailureKind::Permanent, error.to_string()))?;
        self.create(name, content).await
    }

    /// Transfers an object while `gate` is closed, and returns whether it was stored. A failure
    /// says nothing about the repository's health: stores close a request that waits too long.
    async fn send_ahead(&self, name: &str, content: &Bytes, gate: &WriteGate) -> bool {
        let mode = if self.conditional_writes.load(Ordering::Relaxed) {
            &PutMode::Create
        } else if matches!(self.get(name, None).await, Ok(None)) {
            &PutMode::Overwrite
        } else {
            return false;
        };
        let checksum = self.checksums.load(Ordering::Relaxed);
        let put = |store: Arc<StoreClient>| async move {
            store.put(name, content.clone(), mode.clone(), checksum, Some(gate)).await
        };
        let time_limit = transfer_timeout(content.len() as u64) + HOLD_TIMEOUT;
        self.request(time_limit, false, put).await.is_ok()
    }
}
