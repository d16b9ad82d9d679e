//! A background transfer that ends with its owner.

use tokio::task::JoinHandle;

use crate::Error;

/// A spawned transfer. Dropping it aborts the task.
#[derive(Debug)]
pub(super) struct TransferTask<T>(JoinHandle<Result<T, Error>>);

impl<T: Send + 'static> TransferTask<T> {
    pub(super) fn spawn(transfer: impl Future<Output = Result<T, Error>> + Send + 'static) -> Self {
        Self(tokio::spawn(transfer))
    }

    /// Waits for the result. The wait may be canceled and repeated, until it has returned once.
    pub(super) async fn join(&mut self) -> Result<T, Error> {
        (&mut self.0)
            .await
            .map_err(|error| Error::Refused(format!("a background task failed: {error}")))?
    }

    #[cfg(test)]
    pub(super) fn is_finished(&self) -> bool {
        self.0.is_finished()
    }
}

impl<T> Drop for TransferTask<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
