//! A response stream that ends when its caller loses the permission for it.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use hyper::body::{Bytes, Frame};
use quorate_types::lock::MutexExt as _;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::HeaderMap;

use crate::timer::{sleep, spawn};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

enum StreamState {
    /// The response, and the task that last waited for it.
    Open(Body, Waker),
    /// The refusal, until it is sent.
    Revoked(Option<Status>),
}

struct RevocableBody(Arc<Mutex<StreamState>>);

/// Passes `body` on until `authorize` fails, and then ends with that status.
pub(super) fn revocable(
    body: Body,
    authorize: impl Fn() -> Result<(), Status> + Send + 'static,
) -> Body {
    let state = Arc::new(Mutex::new(StreamState::Open(body, Waker::noop().clone())));
    let watched = Arc::downgrade(&state);
    // The body is not polled while the client does not read, but must release what it holds.
    spawn(async move {
        loop {
            sleep(CHECK_INTERVAL).await;
            let Some(state) = watched.upgrade() else { return };
            let Err(refusal) = authorize() else { continue };
            let revoked = StreamState::Revoked(Some(refusal));
            let before = std::mem::replace(&mut *state.lock_unpoisoned(), revoked);
            if let StreamState::Open(_, waker) = before {
                waker.wake();
            }
            return;
        }
    });
    Body::new(RevocableBody(state))
}

impl hyper::body::Body for RevocableBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match &mut *self.0.lock_unpoisoned() {
            StreamState::Open(body, waker) => {
                waker.clone_from(cx.waker());
                Pin::new(body).poll_frame(cx)
            }
            StreamState::Revoked(refusal) => Poll::Ready(refusal.take().map(|refusal| {
                let mut trailers = HeaderMap::new();
                refusal.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
            })),
        }
    }

    // gRPC requires that a response without a body ends with its headers.
    fn is_end_stream(&self) -> bool {
        match &*self.0.lock_unpoisoned() {
            StreamState::Open(body, _) => body.is_end_stream(),
            StreamState::Revoked(refusal) => refusal.is_none(),
        }
    }
}
