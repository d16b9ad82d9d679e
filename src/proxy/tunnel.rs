//! TLS passthrough: the client encrypts with the server itself, and the proxy forwards bytes that
//! it cannot read.
//!
//! The proxy can send such a client no messages, and its session cannot migrate. The connection is
//! closed when the server's epoch ends.

use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll, ready};

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::account::count;
use crate::flow::{BUFFER, Backlog, read};
use crate::login::Failure;
use crate::opening::Key;
use crate::reach::offers_tls;
use crate::session::{At, PAUSE, Port, cancel, choose, nobody, over};
use crate::sessions::{Connected, order};
use crate::settings::Kind;
use crate::stream::Stream;
use crate::wire::Wire;

/// A server connection that awaits the client's TLS handshake.
pub(crate) struct Tunnel {
    server: Wire,
    at: At,
}

/// Connects to a server for a TLS client. With `send_request`, sends an SSLRequest first, as the
/// client did, and returns `None` if the server declines.
pub(crate) async fn open(
    client: &mut Wire,
    port: &Port,
    asks: bool,
) -> Result<Option<Tunnel>, Failure> {
    let find = async {
        let deadline = port.deadline();
        let (mut tried, mut last) = (Vec::new(), None);
        loop {
            match choose(port, deadline, &tried).await {
                Some(at) => {
                    let offered = tokio::select! {
                        offered = offers_tls(&at.address, asks) => offered,
                        () = over(&port.place, at.epoch) => continue,
                    };
                    match offered {
                        Ok(server) => return Ok(server.map(|server| Tunnel { server, at })),
                        Err(why) => last = Some(format!("{} cannot be had: {why}", at.name)),
                    }
                    if port.kind == Kind::Ro {
                        tried.push(at.address);
                        continue;
                    }
                }
                None => tried.clear(),
            }
            if Instant::now() + PAUSE >= deadline {
                return Err(nobody(port, last).into());
            }
            sleep(PAUSE).await;
        }
    };
    tokio::select! {
        found = find => found,
        () = client.gone() => Err(Failure::Gone),
    }
}

impl Tunnel {
    /// Forwards bytes until either side disconnects or the server's epoch ends.
    pub(crate) async fn run(mut self, mut client: Wire, port: &Port, connected: &Connected) {
        let Ok(open) = connected.open((&port.place.name, port.name), ("", ""), 4, None) else {
            return;
        };
        open.control.note.bound(self.at.epoch.map(|_| "it encrypts with the server itself"));
        let (mut up, mut down) = (Backlog::default(), Backlog::default());
        let (client, server) = (&mut client.stream, &mut self.server.stream);
        let is_cut_off = || self.at.epoch.is_some() && port.place.now().cluster.cut_off;
        let mut is_held = is_cut_off();
        let passes = poll_fn(|cx| {
            let orders = open.control.take(cx);
            if orders & order::LOOK != 0 {
                is_held = is_cut_off();
            }
            let ends = orders & order::END != 0
                || !is_held
                    && (pass(cx, server, &mut down, client).is_ready()
                        || pass(cx, client, &mut up, server).is_ready());
            if ends { Poll::Ready(()) } else { Poll::Pending }
        });
        tokio::select! {
            () = passes => {}
            () = over(&port.place, self.at.epoch) => count(&port.place.counts.ended),
        }
    }
}

/// Forwards one direction. Ready once either side has disconnected.
fn pass(
    cx: &mut Context<'_>,
    from: &mut Stream,
    backlog: &mut Backlog,
    to: &mut Stream,
) -> Poll<io::Result<()>> {
    BUFFER.with_borrow_mut(|buffer| {
        loop {
            ready!(backlog.flush(to, cx))?;
            let said = ready!(read(from, cx, buffer))?;
            backlog.send(&buffer[..said], to, cx)?;
        }
    })
}

/// Sends a cancel request to every server. A passthrough client has its server's key, and the proxy
/// cannot tell which server that is. The others ignore it.
pub(crate) async fn cancel_anywhere(port: &Port, key: &Key) {
    let now = port.place.now();
    join_all(now.cluster.servers().map(|server| cancel(port, &server.address, key))).await;
}
