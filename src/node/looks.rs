//! A bounded pool for blocking file operations, so that a hung disk can tie up only a few threads.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Maximum number of concurrent operations.
const LOOKS_MAX: usize = 4;

/// Limits concurrent blocking operations. Clones share the limit.
#[derive(Clone)]
pub(super) struct Looks(Arc<Semaphore>);

impl Looks {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(LOOKS_MAX)))
    }

    /// Runs `look` on a blocking thread and returns its result.
    ///
    /// # Errors
    /// Fails if no thread becomes free within the timeout, or if the operation itself exceeds it.
    pub(super) async fn at<T: Send + 'static>(
        &self,
        within: Duration,
        look: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, String> {
        let Ok(Ok(permit)) = timeout(within, self.0.clone().acquire_owned()).await else {
            return Err("the disk does not answer others who look".to_owned());
        };
        let looking = tokio::task::spawn_blocking(move || {
            let found = look();
            drop(permit);
            found
        });
        match timeout(within, looking).await {
            Ok(found) => found.map_err(|error| error.to_string()),
            Err(_) => Err("the disk does not answer".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_disk_that_hangs_takes_no_more_than_a_few_threads() {
        let looks = Looks::new();
        assert_eq!(looks.at(Duration::from_secs(60), || 7).await, Ok(7));
        let (end, hang) = std::sync::mpsc::channel::<()>();
        let hang = Arc::new(std::sync::Mutex::new(hang));
        let short = Duration::from_millis(20);
        for _ in 0..LOOKS_MAX {
            let hang = hang.clone();
            let hung = looks
                .at(short, move || {
                    let _ = hang.lock().unwrap().recv();
                })
                .await;
            assert!(hung.unwrap_err().contains("does not answer"));
        }
        let looked = Arc::new(std::sync::Mutex::new(false));
        let mark = looked.clone();
        assert!(looks.at(short, move || *mark.lock().unwrap() = true).await.is_err());
        assert!(!*looked.lock().unwrap(), "no further thread was taken");
        drop(end);
    }
}
