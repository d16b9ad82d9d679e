//! Runs async production code on one thread with virtual time.

use std::cell::RefCell;

thread_local! {
    // The clock is paused, so sleeping takes no real time.
    static RUNTIME: RefCell<tokio::runtime::Runtime> = RefCell::new(
        tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("create the runtime"),
    );
}

/// Runs `future` to completion.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    RUNTIME.with_borrow(|runtime| runtime.block_on(future))
}
