//! The runtime trait that all async code is generic over, and a deterministic select.
//!
//! `tokio::select!` polls its branches in random order, which a simulation could not reproduce.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::Poll;

pub use crate::boot_runtime::{BootRuntime, sleep_until_tick};
pub use openraft_rt::AsyncRuntime as Runtime;

/// A boxed future.
pub type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Returns the result of the first of `futures` to complete, polling them in order, and drops the
/// others.
pub async fn first_of<T>(mut futures: Vec<Boxed<'_, T>>) -> T {
    poll_fn(move |cx| {
        for future in &mut futures {
            if let Poll::Ready(value) = future.as_mut().poll(cx) {
                return Poll::Ready(value);
            }
        }
        Poll::Pending
    })
    .await
}

/// Lets all tasks that are ready run first.
pub async fn yield_now() {
    let mut yielded = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
