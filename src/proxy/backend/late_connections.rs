//! Lets a server that accepts connections slowly recover.
//!
//! An attempt that its caller has given up stays in the postmaster's backlog, and still costs a
//! fork. If each retry added another, a delay above the timeout would last forever. Such an attempt
//! is therefore completed and passed to another caller: until the server has answered its
//! SSLRequest, a connection belongs to no user.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_pgwire::protocol::ssl_response;
use quorate_types::lock::MutexExt;
use tokio::io::AsyncReadExt as _;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::connector::connect_tcp;
use crate::frontend::startup;
use crate::message_stream::MessageStream;

/// Number of abandoned attempts from which callers wait for these instead of connecting.
const ABANDONED_MAX: usize = 8;
/// Time for which an abandoned attempt is completed. Keepalive ends it earlier if the host is lost.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which a late connection is kept for a caller that is about to retry. A promotion waits
/// for unfinished logins.
const UNCLAIMED_TIMEOUT: Duration = Duration::from_millis(100);

/// A connection whose server has answered the SSLRequest.
pub(super) struct Answered {
    pub(super) server: MessageStream,
    pub(super) accepts_tls: bool,
}

/// The abandoned connection attempts of a proxy, by address.
#[derive(Default)]
pub(super) struct LateConnections(Mutex<BTreeMap<String, Arc<Backlog>>>);

#[derive(Default)]
struct Backlog {
    /// Number of abandoned attempts that the server has yet to answer.
    abandoned: watch::Sender<usize>,
    unclaimed: Mutex<VecDeque<(Instant, Answered)>>,
    has_unclaimed: Notify,
}

impl LateConnections {
    /// Returns a new connection, or a late one if that comes first. The caller sets the deadline.
    pub(super) async fn request_tls(&self, address: &str) -> io::Result<Answered> {
        let backlog = self.0.lock_unpoisoned().entry(address.to_owned()).or_default().clone();
        let own = async {
            _ = backlog.abandoned.subscribe().wait_for(|count| *count < ABANDONED_MAX).await;
            let mut server = connect_tcp(address).await?;
            server.send(&startup::ssl_request()).await?;
            let mut attempt = Attempt { server: Some(server), backlog: &backlog };
            attempt.answer().await
        };
        tokio::select! {
            biased;
            late = backlog.claim() => Ok(late),
            own = own => own,
        }
    }
}

impl Backlog {
    async fn claim(&self) -> Answered {
        loop {
            let next = self.unclaimed.lock_unpoisoned().pop_front();
            let Some((_, Answered { server, accepts_tls })) = next else {
                self.has_unclaimed.notified().await;
                continue;
            };
            if let Some(stream) = server.stream.move_to_this_thread() {
                return Answered { server: MessageStream::from_stream(stream), accepts_tls };
            }
        }
    }

    /// Wakes the waiting callers only when they may connect again.
    fn count(&self, change: impl FnOnce(usize) -> usize) {
        self.abandoned.send_if_modified(|count| {
            let was_full = *count >= ABANDONED_MAX;
            *count = change(*count);
            was_full && *count < ABANDONED_MAX
        });
    }

    async fn complete(self: Arc<Self>, mut server: MessageStream) {
        let answer = timeout(ANSWER_TIMEOUT, read_answer(&mut server)).await;
        if let Ok(Ok(accepts_tls)) = answer {
            let late = (Instant::now(), Answered { server, accepts_tls });
            self.unclaimed.lock_unpoisoned().push_back(late);
            self.has_unclaimed.notify_one();
        }
        self.count(|count| count - 1);
        sleep(UNCLAIMED_TIMEOUT).await;
        self.unclaimed.lock_unpoisoned().retain(|(at, _)| at.elapsed() < UNCLAIMED_TIMEOUT);
    }
}

/// A connection that awaits the server's answer. It continues in the background if it is dropped.
struct Attempt<'a> {
    server: Option<MessageStream>,
    backlog: &'a Arc<Backlog>,
}

impl Attempt<'_> {
    async fn answer(&mut self) -> io::Result<Answered> {
        let answer = read_answer(self.server.as_mut().ok_or(io::ErrorKind::NotConnected)?).await;
        let server = self.server.take().ok_or(io::ErrorKind::NotConnected)?;
        Ok(Answered { server, accepts_tls: answer? })
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if let (Some(server), Ok(runtime)) = (self.server.take(), Handle::try_current()) {
            self.backlog.count(|count| count + 1);
            runtime.spawn(self.backlog.clone().complete(server));
        }
    }
}

/// Returns whether the server accepts TLS.
async fn read_answer(server: &mut MessageStream) -> io::Result<bool> {
    // Read exactly one byte: any plaintext after it could have been injected.
    match server.stream.read_u8().await? {
        ssl_response::ACCEPTED => Ok(true),
        ssl_response::REFUSED => Ok(false),
        _ => Err(io::Error::other("invalid response to the SSL request")),
    }
}
