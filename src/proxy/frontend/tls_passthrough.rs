//! TLS passthrough: the client encrypts with the server itself, and the proxy forwards bytes that
//! it cannot read.
//!
//! The proxy can send such a client no messages, and its session cannot migrate to another server.
//! The connection is closed when the server's epoch ends.

use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll, ready};

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::auth::login::LoginFailure;
use crate::backend::cancel::cancel;
use crate::frontend::startup::CancelKey;
use crate::message_stream::MessageStream;
use crate::session::buffer::{READ_BUFFER, WriteBuffer, poll_read_some};
use crate::session::registry::{ConnectionSlot, signals};
use crate::session::{
    ChosenBackend, ProxyPort, RETRY_BACKOFF, choose_backend, no_server_error, wait_for_epoch_end,
};
use crate::settings::PortKind;
use crate::stats::increment;
use crate::stream::Stream;

/// A server connection that awaits the client's TLS handshake.
pub(crate) struct TlsTunnel {
    server: MessageStream,
    backend: ChosenBackend,
}

/// Connects to a server for a TLS client. With `send_request`, sends an SSLRequest first, as the
/// client did, and returns `None` if the server declines.
pub(crate) async fn open(
    client: &mut MessageStream,
    port: &ProxyPort,
    send_request: bool,
) -> Result<Option<TlsTunnel>, LoginFailure> {
    let find = async {
        let deadline = port.deadline();
        let (mut tried, mut last_error) = (Vec::new(), None);
        loop {
            match choose_backend(port, deadline, &tried).await {
                Some(target) => {
                    let offered = tokio::select! {
                        offered = port.connector.connect_for_passthrough(&target.address, send_request) => offered,
                        () = wait_for_epoch_end(&port.cluster, target.epoch) => continue,
                    };
                    match offered {
                        Ok(server) => {
                            return Ok(server.map(|server| TlsTunnel { server, backend: target }));
                        }
                        Err(reason) => {
                            last_error = Some(format!("{} is not available: {reason}", target.name))
                        }
                    }
                    if port.kind == PortKind::Ro {
                        tried.push(target.address);
                        continue;
                    }
                }
                None => tried.clear(),
            }
            if Instant::now() + RETRY_BACKOFF >= deadline {
                return Err(no_server_error(port, last_error).into());
            }
            sleep(RETRY_BACKOFF).await;
        }
    };
    tokio::select! {
        found = find => found,
        () = client.wait_for_close() => Err(LoginFailure::ClientClosed),
    }
}

impl TlsTunnel {
    /// Forwards the bytes of a TLS passthrough connection until either side disconnects or the
    /// server's epoch ends.
    pub(crate) async fn run(
        mut self,
        mut client: MessageStream,
        port: &ProxyPort,
        connected: &ConnectionSlot,
    ) {
        let Ok(open) = connected.register((&port.cluster.name, port.name), ("", ""), 4, None)
        else {
            return;
        };
        open.control.status.unmovable_reason(self.backend.epoch.map(|_| "it uses TLS passthrough"));
        let (mut up, mut down) = (WriteBuffer::default(), WriteBuffer::default());
        let (client, server) = (&mut client.stream, &mut self.server.stream);
        let is_cut_off =
            || self.backend.epoch.is_some() && port.cluster.snapshot().cluster.primary_isolated;
        let mut is_held = is_cut_off();
        let forwarding = poll_fn(|cx| {
            let signals = open.control.take_signals(cx);
            if signals & signals::CHECK_ROUTES != 0 {
                is_held = is_cut_off();
            }
            let is_replaced = signals & signals::CHECK_ROUTES != 0
                && port.cluster.snapshot().generation != self.backend.generation;
            let ends = signals & signals::TERMINATE != 0
                || is_replaced
                || !is_held
                    && (forward(cx, server, &mut down, client).is_ready()
                        || forward(cx, client, &mut up, server).is_ready());
            if ends { Poll::Ready(()) } else { Poll::Pending }
        });
        tokio::select! {
            () = forwarding => {}
            () = wait_for_epoch_end(&port.cluster, self.backend.epoch) => increment(&port.cluster.counters.ended),
        }
    }
}

/// Forwards the bytes of a TLS passthrough connection in one direction. Ready once either side has
/// disconnected.
fn forward(
    cx: &mut Context<'_>,
    from: &mut Stream,
    backlog: &mut WriteBuffer,
    to: &mut Stream,
) -> Poll<io::Result<()>> {
    READ_BUFFER.with_borrow_mut(|buffer| {
        loop {
            ready!(backlog.flush(to, cx))?;
            let bytes_read = ready!(poll_read_some(from, cx, buffer))?;
            backlog.send(&buffer[..bytes_read], to, cx)?;
        }
    })
}

/// Sends a cancel request to every server. A passthrough client has its server's key, and the proxy
/// cannot tell which server that is. The others ignore it.
pub(crate) async fn broadcast_cancel(port: &ProxyPort, key: &CancelKey) {
    let now = port.cluster.snapshot();
    join_all(now.cluster.servers().map(|server| cancel(&port.connector, &server.address, key)))
        .await;
}
