//! Orders the writes of one file, which run in threads that cannot be canceled.

use std::sync::{Arc, Condvar, Mutex, PoisonError};

use quorate_agent::driver::Error;
use quorate_types::lock::MutexExt;

use crate::blocking;
use crate::error::Result;

/// Keeps file writes in the order of their requests. A write whose caller was canceled continues in
/// its thread, and must not land after a later one.
#[derive(Default)]
pub(crate) struct WriteSequencer {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    newest: u64,
    is_writing: bool,
}

/// Lets the next write start when dropped.
struct WriteGuard<'a>(&'a WriteSequencer);

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        self.0.state.lock_unpoisoned().is_writing = false;
        self.0.changed.notify_all();
    }
}

impl WriteSequencer {
    pub fn is_writing(&self) -> bool {
        self.state.lock_unpoisoned().is_writing
    }

    pub async fn write<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        let number = {
            let mut state = self.state.lock_unpoisoned();
            state.newest += 1;
            state.newest
        };
        self.changed.notify_all();
        let sequencer = self.clone();
        let result = blocking(move || sequencer.acquire(number).map(|_guard| work()));
        result.await?.ok_or_else(|| Error::NotReady("superseded by a later write".to_owned()))
    }

    /// Waits for the write in progress, but only until this one is superseded: retries on a hung disk
    /// would otherwise use up the blocking threads, which all members share.
    fn acquire(&self, number: u64) -> Option<WriteGuard<'_>> {
        let must_wait = |state: &mut State| state.is_writing && state.newest == number;
        let state = self.changed.wait_while(self.state.lock_unpoisoned(), must_wait);
        let mut state = state.unwrap_or_else(PoisonError::into_inner);
        if state.newest != number {
            return None;
        }
        state.is_writing = true;
        Some(WriteGuard(self))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn retries_on_a_hung_disk_do_not_accumulate_threads() {
        let sequencer = Arc::new(WriteSequencer::default());
        let written = Arc::new(Mutex::new(Vec::new()));
        let (release, released) = mpsc::channel::<()>();
        let (start, started) = tokio::sync::oneshot::channel();
        let log = written.clone();
        let hung = sequencer.write(move || {
            _ = start.send(());
            _ = released.recv();
            log.lock_unpoisoned().push(1);
        });
        let retry = |number| {
            let log = written.clone();
            sequencer.write(move || log.lock_unpoisoned().push(number))
        };
        let retries = async {
            started.await.unwrap();
            let superseded = async {
                let result = timeout(Duration::from_secs(10), retry(2)).await;
                assert!(sequencer.is_writing());
                drop(release);
                result
            };
            tokio::join!(biased; superseded, retry(3))
        };
        let (first, (second, third)) = tokio::join!(hung, retries);
        assert!(matches!(second, Ok(Err(Error::NotReady(_)))), "{second:?}");
        assert!(first.is_ok() && third.is_ok() && !sequencer.is_writing());
        assert_eq!(*written.lock_unpoisoned(), [1, 3]);
    }
}
