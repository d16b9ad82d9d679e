//! Streams the cluster state as server-sent events: a `hello` event that identifies the node, then
//! the full state on every change.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Bytes, Frame};
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::Instant;

use crate::server::Body;

struct EventStream {
    hello: Option<String>,
    states: watch::Receiver<Arc<str>>,
    deadline: Instant,
    _permit: OwnedSemaphorePermit,
}

/// Builds the web UI's stream of server-sent events, which ends after the duration `left`. The
/// browser then reconnects.
pub(super) fn body(
    hello: &Value,
    mut states: watch::Receiver<Arc<str>>,
    left: Duration,
    permit: OwnedSemaphorePermit,
) -> Body {
    states.mark_changed();
    let hello = Some(event("hello", &hello.to_string()));
    let source = EventStream { hello, states, deadline: Instant::now() + left, _permit: permit };
    let events = stream::unfold(source, |mut source| async move {
        let event = source.next().await?;
        Some((Ok::<_, Infallible>(Frame::data(Bytes::from(event))), source))
    });
    StreamBody::new(events).boxed_unsync()
}

impl EventStream {
    async fn next(&mut self) -> Option<String> {
        if let Some(hello) = self.hello.take() {
            return Some(hello);
        }
        loop {
            let changed = tokio::time::timeout_at(self.deadline, self.states.changed());
            // Ends on timeout or when the node shuts down.
            changed.await.ok()?.ok()?;
            let state = self.states.borrow_and_update().clone();
            if !state.is_empty() {
                return Some(event("state", &state));
            }
        }
    }
}

/// Formats one server-sent event. `data` is JSON without line breaks.
fn event(name: &str, data: &str) -> String {
    format!("event: {name}\ndata: {data}\n\n")
}
