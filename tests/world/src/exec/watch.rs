//! Watch channel of the simulated runtime.
//!
//! Unlike `crate::watch`, it counts its receivers and allows concurrent borrows of the value, as
//! openraft's trait requires. Waiters are woken in FIFO order.

use std::future::poll_fn;
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard};
use std::task::{Poll, Waker};

use openraft_rt::watch::{RecvError, SendError, Watch};
use openraft_rt::{OptionalSend, OptionalSync};
use quorate_types::lock::{MutexExt, RwLockExt};

#[derive(Debug, Default)]
struct ChannelState {
    /// Incremented on every change.
    version: u64,
    senders: usize,
    receivers: usize,
    last_waiter_id: u64,
    /// Waiters, oldest first.
    waiting: Vec<(u64, Waker)>,
}

#[derive(Debug)]
struct Shared<T> {
    value: RwLock<T>,
    state: Mutex<ChannelState>,
}

impl<T> Shared<T> {
    fn state(&self) -> MutexGuard<'_, ChannelState> {
        self.state.lock_unpoisoned()
    }

    fn borrow(&self) -> SimWatchRef<'_, T> {
        SimWatchRef(self.value.read_unpoisoned())
    }

    /// Wakes all waiters. None is polled until the caller yields.
    fn wake(&self) {
        let waiting = std::mem::take(&mut self.state().waiting);
        waiting.into_iter().for_each(|(_, waker)| waker.wake());
    }
}

/// A borrow of the value. Changing the value while it is held would deadlock, so it panics instead.
#[derive(Debug)]
pub struct SimWatchRef<'a, T>(RwLockReadGuard<'a, T>);

impl<T> Deref for SimWatchRef<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// Watch channels.
#[derive(Debug)]
pub struct SimWatch;

/// Publishes a value.
#[derive(Debug)]
pub struct WatchSender<T>(Arc<Shared<T>>);

/// Watches a value. A clone starts at the version that the original has seen.
#[derive(Debug)]
pub struct WatchReceiver<T> {
    shared: Arc<Shared<T>>,
    seen: u64,
}

impl<T> Clone for WatchSender<T> {
    fn clone(&self) -> Self {
        self.0.state().senders += 1;
        Self(self.0.clone())
    }
}

impl<T> Drop for WatchSender<T> {
    fn drop(&mut self) {
        let left = {
            let mut state = self.0.state();
            state.senders -= 1;
            state.senders
        };
        if left == 0 {
            self.0.wake();
        }
    }
}

impl<T> Clone for WatchReceiver<T> {
    fn clone(&self) -> Self {
        self.shared.state().receivers += 1;
        Self { shared: self.shared.clone(), seen: self.seen }
    }
}

impl<T> Drop for WatchReceiver<T> {
    fn drop(&mut self) {
        self.shared.state().receivers -= 1;
    }
}

impl Watch for SimWatch {
    type Sender<T: OptionalSend + OptionalSync> = WatchSender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = WatchReceiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = SimWatchRef<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(init: T) -> (WatchSender<T>, WatchReceiver<T>) {
        let state = ChannelState { senders: 1, receivers: 1, ..ChannelState::default() };
        let shared = Arc::new(Shared { value: RwLock::new(init), state: Mutex::new(state) });
        (WatchSender(shared.clone()), WatchReceiver { shared, seen: 0 })
    }
}

impl<T: OptionalSend + OptionalSync> openraft_rt::WatchSender<SimWatch, T> for WatchSender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.state().receivers == 0 {
            return Err(SendError(value));
        }
        self.send_if_modified(|current| {
            *current = value;
            true
        });
        Ok(())
    }

    fn send_if_modified<F>(&self, modify: F) -> bool
    where
        F: FnOnce(&mut T) -> bool,
    {
        let modified = {
            // There is only one thread, so a held lock belongs to the caller and would never be
            // released.
            let mut value = match self.0.value.try_write() {
                Ok(value) => value,
                Err(std::sync::TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
                Err(std::sync::TryLockError::WouldBlock) => {
                    panic!("cannot change a watched value while it is borrowed")
                }
            };
            modify(&mut value)
        };
        if modified {
            self.0.state().version += 1;
            self.0.wake();
        }
        modified
    }

    fn borrow_watched(&self) -> SimWatchRef<'_, T> {
        self.0.borrow()
    }

    fn subscribe(&self) -> WatchReceiver<T> {
        let seen = {
            let mut state = self.0.state();
            state.receivers += 1;
            state.version
        };
        WatchReceiver { shared: self.0.clone(), seen }
    }
}

/// An entry in the waiter list, removed on drop.
struct Waiter<'a, T> {
    shared: &'a Shared<T>,
    id: Option<u64>,
}

impl<T> Drop for Waiter<'_, T> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.shared.state().waiting.retain(|(waiting, _)| *waiting != id);
        }
    }
}

impl<T: OptionalSend + OptionalSync> openraft_rt::WatchReceiver<SimWatch, T> for WatchReceiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        let mut waiter = Waiter { shared: &self.shared, id: None };
        let seen = &mut self.seen;
        poll_fn(|cx| {
            let mut state = waiter.shared.state();
            if state.version != *seen {
                *seen = state.version;
                return Poll::Ready(Ok(()));
            }
            if state.senders == 0 {
                return Poll::Ready(Err(RecvError(())));
            }
            let id = *waiter.id.get_or_insert_with(|| {
                state.last_waiter_id += 1;
                state.last_waiter_id
            });
            let waker = cx.waker().clone();
            match state.waiting.iter_mut().find(|(waiting, _)| *waiting == id) {
                Some((_, waiting)) => *waiting = waker,
                None => state.waiting.push((id, waker)),
            }
            Poll::Pending
        })
        .await
    }

    fn borrow_watched(&self) -> SimWatchRef<'_, T> {
        self.shared.borrow()
    }

    fn borrow_and_update(&mut self) -> SimWatchRef<'_, T> {
        self.seen = self.shared.state().version;
        self.shared.borrow()
    }
}
