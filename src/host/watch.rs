//! A deterministic watch channel that works on any runtime.
//!
//! It has the interface of tokio's watch channel. Tokio wakes receivers in random order, which a
//! simulation could not reproduce. This channel wakes them in the order in which they started
//! waiting.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};

use quorate_types::lock::MutexExt;

/// All senders were dropped, so no further value will arrive.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the publisher is gone")]
pub struct Closed;

#[derive(Debug)]
struct Inner<T> {
    value: T,
    /// Version of the watch channel's value, incremented on every change.
    version: u64,
    senders: usize,
    next_waiter: u64,
    /// Wakers of the waiting receivers, oldest first.
    waiting: BTreeMap<u64, Waker>,
}

type Shared<T> = Arc<Mutex<Inner<T>>>;

/// A borrow of the watch channel's value, which locks the channel. Do not hold it across an await
/// or while borrowing from the same channel again.
pub struct Ref<'a, T>(MutexGuard<'a, Inner<T>>);

impl<T> Deref for Ref<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.value
    }
}

/// The sending half of the channel.
#[derive(Debug)]
pub struct Sender<T>(Shared<T>);

/// The receiving half of the channel. A clone inherits the original's last seen version.
#[derive(Debug)]
pub struct Receiver<T> {
    shared: Shared<T>,
    seen: u64,
    refresh: Option<RefreshHook>,
}

/// Brings a channel's value up to date before it is read.
#[derive(Clone)]
struct RefreshHook(Arc<dyn Fn() + Send + Sync>);

impl std::fmt::Debug for RefreshHook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RefreshHook")
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone(), seen: self.seen, refresh: self.refresh.clone() }
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.lock_unpoisoned().senders += 1;
        Self(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut inner = self.0.lock_unpoisoned();
        inner.senders -= 1;
        if inner.senders == 0 {
            let waiting = std::mem::take(&mut inner.waiting);
            drop(inner);
            waiting.into_values().for_each(Waker::wake);
        }
    }
}

impl<T: Default> Default for Sender<T> {
    fn default() -> Self {
        Self::new(T::default())
    }
}

/// Creates a channel with an initial value.
pub fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let sender = Sender::new(value);
    let receiver = sender.subscribe();
    (sender, receiver)
}

impl<T> Sender<T> {
    /// Creates a channel with an initial value and no receivers.
    pub fn new(value: T) -> Self {
        let waiting = BTreeMap::new();
        let inner = Inner { value, version: 0, senders: 1, next_waiter: 0, waiting };
        Self(Arc::new(Mutex::new(inner)))
    }

    /// Creates a receiver, with the current value marked as seen.
    pub fn subscribe(&self) -> Receiver<T> {
        let seen = self.0.lock_unpoisoned().version;
        Receiver { shared: self.0.clone(), seen, refresh: None }
    }

    /// Borrows the watch channel's current value.
    pub fn borrow(&self) -> Ref<'_, T> {
        Ref(self.0.lock_unpoisoned())
    }

    /// Returns a clone of the watch channel's current value.
    pub fn get(&self) -> T
    where
        T: Clone,
    {
        self.borrow().clone()
    }

    /// Publishes `value`, even if there are no receivers, and returns the previous value.
    pub fn send_replace(&self, value: T) -> T {
        let mut before = None;
        self.send_if_modified(|current| {
            before = Some(std::mem::replace(current, value));
            true
        });
        // The closure runs exactly once.
        before.unwrap_or_else(|| unreachable!("the value was replaced"))
    }

    /// Modifies the value in place, and notifies receivers if `change` returns true.
    pub fn send_if_modified(&self, change: impl FnOnce(&mut T) -> bool) -> bool {
        let mut inner = self.0.lock_unpoisoned();
        if !change(&mut inner.value) {
            return false;
        }
        inner.version += 1;
        let waiting = std::mem::take(&mut inner.waiting);
        drop(inner);
        waiting.into_values().for_each(Waker::wake);
        true
    }
}

impl<T> Receiver<T> {
    /// Makes this receiver and its clones call `refresh` before each read, while the channel is
    /// not locked. A value that ages can then be renewed on demand instead of by a timer.
    pub fn with_refresh(self, refresh: impl Fn() + Send + Sync + 'static) -> Self {
        Self { refresh: Some(RefreshHook(Arc::new(refresh))), ..self }
    }

    fn run_refresh(&self) {
        if let Some(RefreshHook(refresh)) = &self.refresh {
            refresh();
        }
    }

    /// Borrows the latest value without marking it as seen.
    pub fn borrow(&self) -> Ref<'_, T> {
        self.run_refresh();
        Ref(self.shared.lock_unpoisoned())
    }

    /// Returns a clone of the latest value without marking it as seen.
    pub fn get(&self) -> T
    where
        T: Clone,
    {
        self.borrow().clone()
    }

    /// Borrows the latest value and marks it as seen.
    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        self.run_refresh();
        let inner = self.shared.lock_unpoisoned();
        self.seen = inner.version;
        Ref(inner)
    }

    /// Checks whether the watch channel has a value that this receiver has not seen.
    pub fn has_changed(&self) -> bool {
        self.shared.lock_unpoisoned().version != self.seen
    }

    /// Waits until the watch channel has a value that this receiver has not seen. Cancel-safe.
    pub async fn changed(&mut self) -> Result<(), Closed> {
        // The queue position is kept across polls and released when the future is dropped.
        let mut slot = WaiterSlot { shared: &self.shared, key: None };
        let seen = &mut self.seen;
        poll_fn(|cx| {
            let mut inner = slot.shared.lock_unpoisoned();
            if inner.version != *seen {
                *seen = inner.version;
                return Poll::Ready(Ok(()));
            }
            if inner.senders == 0 {
                return Poll::Ready(Err(Closed));
            }
            let key = *slot.key.get_or_insert_with(|| {
                inner.next_waiter += 1;
                inner.next_waiter
            });
            inner.waiting.insert(key, cx.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// Waits for an unseen value, and stays pending forever once all senders are dropped. This
    /// keeps a `select!` loop from spinning on a closed channel. Cancel-safe.
    pub async fn changed_or_pending(&mut self) {
        if self.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Waits, without a timeout, until the value satisfies `wanted`. Cancel-safe.
    pub async fn wait_for(&mut self, mut wanted: impl FnMut(&T) -> bool) -> Result<T, Closed>
    where
        T: Clone,
    {
        loop {
            {
                let current = self.borrow_and_update();
                if wanted(&current) {
                    return Ok(current.clone());
                }
            }
            self.changed().await?;
        }
    }
}

struct WaiterSlot<'a, T> {
    shared: &'a Shared<T>,
    key: Option<u64>,
}

impl<T> Drop for WaiterSlot<'_, T> {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            self.shared.lock_unpoisoned().waiting.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Mutex;
    use std::task::{Context, Wake};

    use super::*;

    struct RecordingWaker(u32, Arc<Mutex<Vec<u32>>>);

    impl Wake for RecordingWaker {
        fn wake(self: Arc<Self>) {
            self.1.lock().unwrap().push(self.0);
        }
    }

    #[test]
    fn receivers_are_woken_in_fifo_order() {
        let (sender, receiver) = channel(0);
        let woken = Arc::new(Mutex::new(Vec::new()));
        let mut receivers: Vec<_> = (0..5).map(|_| receiver.clone()).collect();
        let mut waits: Vec<_> = receivers.iter_mut().map(|r| Box::pin(r.changed())).collect();
        for i in [3, 0, 4, 2, 1, 3] {
            let waker = Arc::new(RecordingWaker(i, woken.clone())).into();
            assert!(waits[i as usize].as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        }
        // A dropped waiter is not woken.
        drop(waits.remove(4));
        sender.send_replace(1);
        assert_eq!(*woken.lock().unwrap(), [3, 0, 2, 1]);
        let mut cx = Context::from_waker(Waker::noop());
        assert_eq!(waits[0].as_mut().poll(&mut cx), Poll::Ready(Ok(())));
    }

    #[test]
    fn seen_value_is_not_reported_as_changed() {
        let (sender, mut receiver) = channel("a");
        let mut cx = Context::from_waker(Waker::noop());
        assert!(!receiver.has_changed());
        assert!(!sender.send_if_modified(|_| false));
        assert!(!receiver.has_changed());
        assert_eq!(sender.send_replace("b"), "a");
        assert!(receiver.has_changed());
        assert_eq!(*receiver.borrow_and_update(), "b");
        assert!(pin!(receiver.changed()).poll(&mut cx).is_pending());
        let other = sender.clone();
        drop(sender);
        assert!(pin!(receiver.changed()).poll(&mut cx).is_pending());
        drop(other);
        assert_eq!(pin!(receiver.changed()).poll(&mut cx), Poll::Ready(Err(Closed)));
        assert!(pin!(receiver.changed_or_pending()).poll(&mut cx).is_pending());
        let seen = pin!(receiver.wait_for(|v| *v == "b")).poll(&mut cx);
        assert_eq!(seen, Poll::Ready(Ok("b")));
    }
}
