//! A slot for a gRPC service that can be replaced while the server keeps running.

use std::sync::{Arc, Mutex};

use quorate_types::lock::MutexExt;
use tonic::Status;

/// Holds a gRPC service that exists only while the controller participates in the Raft group. When
/// a failed Raft store is reopened, the service is replaced. Clones share the slot.
pub struct ServiceSlot<S>(Arc<Mutex<Option<S>>>);

impl<S> Clone for ServiceSlot<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S> Default for ServiceSlot<S> {
    /// Creates a slot with no gRPC service installed.
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<S> From<S> for ServiceSlot<S> {
    fn from(service: S) -> Self {
        Self(Arc::new(Mutex::new(Some(service))))
    }
}

impl<S: Clone> ServiceSlot<S> {
    /// Installs the slot's gRPC service, or removes it if `service` is `None`.
    pub fn set(&self, service: Option<S>) {
        *self.0.lock_unpoisoned() = service;
    }

    /// Returns the current service.
    ///
    /// # Errors
    /// Returns `Unavailable` if the slot is empty.
    pub fn get(&self) -> Result<S, Status> {
        let service = self.0.lock_unpoisoned().clone();
        service.ok_or_else(|| Status::unavailable("this controller is unavailable"))
    }
}
