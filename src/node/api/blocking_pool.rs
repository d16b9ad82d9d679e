//! A bounded pool for blocking file operations, so that a hung disk can tie up only a few threads.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Maximum number of concurrent operations.
const THREADS_MAX: usize = 4;

/// Limits concurrent blocking operations. Clones share the limit.
#[derive(Clone)]
pub(crate) struct BlockingPool(Arc<Semaphore>);

impl BlockingPool {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(THREADS_MAX)))
    }

    /// Runs `operation` on a blocking thread and returns its result.
    ///
    /// # Errors
    /// Fails if no thread becomes free within the timeout, or if the operation itself exceeds it.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        time_limit: Duration,
        operation: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, String> {
        let Ok(Ok(permit)) = timeout(time_limit, self.0.clone().acquire_owned()).await else {
            return Err("timed out waiting for earlier disk reads".to_owned());
        };
        let task = tokio::task::spawn_blocking(move || {
            let result = operation();
            drop(permit);
            result
        });
        match timeout(time_limit, task).await {
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(_) => Err("timed out reading from disk".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn hung_disk_ties_up_a_bounded_number_of_threads() {
        let pool = BlockingPool::new();
        assert_eq!(pool.run(Duration::from_secs(60), || 7).await, Ok(7));
        let (end, hang) = std::sync::mpsc::channel::<()>();
        let hang = Arc::new(std::sync::Mutex::new(hang));
        let short = Duration::from_millis(20);
        for _ in 0..THREADS_MAX {
            let hang = hang.clone();
            let hung = pool
                .run(short, move || {
                    let _ = hang.lock().unwrap().recv();
                })
                .await;
            assert!(hung.unwrap_err().contains("timed out"));
        }
        let ran = Arc::new(std::sync::Mutex::new(false));
        let mark = ran.clone();
        assert!(pool.run(short, move || *mark.lock().unwrap() = true).await.is_err());
        assert!(!*ran.lock().unwrap(), "no additional thread was used");
        drop(end);
    }
}
