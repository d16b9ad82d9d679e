//! The proxy's listening sockets and worker threads.
//!
//! Each thread has its own runtime, and a session stays on its thread. All threads accept from the
//! same sockets, so the first free thread takes the next client.

use std::io;
use std::net::{SocketAddr, TcpListener as StdListener};
use std::os::fd::AsRawFd as _;
use std::pin::Pin;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use crate::account::Ledger;
use crate::arrival::Entrance;
use crate::certificate::Certificate;
use crate::neighbours;
use crate::place::{self, Place};
use crate::pool::Pools;
use crate::positions;
use crate::reach::{Authority, Reach};
use crate::routes::Routes;
use crate::session::{Port, Sharing, Spread, serve};
use crate::sessions::Sessions;
use crate::settings::{Consistency, Kind, Settings};
use crate::verifiers::Verifiers;

/// Listen backlog: maximum number of connections waiting to be accepted.
const BACKLOG: i32 = 1024;
/// Delay after a failed `accept`, for example when out of file descriptors.
const PAUSE: Duration = Duration::from_millis(50);
/// Time for connections in mid-handshake to complete after the port is closed.
const HANDSHAKE: Duration = Duration::from_millis(200);
/// Maximum wait for clients to receive the shutdown error.
const FAREWELL: Duration = Duration::from_secs(3);

/// Error from starting the proxy.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot listen on {address} for cluster {cluster}: {source}")]
    Listen { address: SocketAddr, cluster: String, source: io::Error },
    #[error("cannot encrypt: {0}")]
    Encryption(tokio_rustls::rustls::Error),
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
}

/// The proxy's current TLS certificates, which can be reloaded at run time.
#[derive(Debug, Clone)]
pub struct Trust {
    /// Certificate presented to clients. Without one, clients cannot use TLS.
    pub certificate: watch::Receiver<Option<Certificate>>,
    /// CA that verifies server certificates.
    pub authority: watch::Receiver<Option<Authority>>,
}

/// A running proxy. Dropping it stops accepting clients.
pub struct Proxy {
    sessions: Arc<Sessions>,
    ledger: Ledger,
    closed: watch::Sender<bool>,
    threads: Vec<JoinHandle<()>>,
}

struct Listening {
    listener: StdListener,
    port: Arc<Port>,
}

impl Proxy {
    /// Listens on all ports and routes clients according to `routes`. With `shared`, another proxy
    /// of the same user may already be listening on them, which allows a handover without downtime.
    ///
    /// # Errors
    /// A port is in use, or a thread cannot be started. Nothing is left running.
    pub fn start(
        settings: &Settings,
        routes: watch::Receiver<Arc<Routes>>,
        trust: Trust,
        shared: bool,
    ) -> Result<Self, StartError> {
        let sessions = Arc::new(Sessions::new(settings));
        let entrance = Arc::new(Entrance {
            certificate: trust.certificate,
            encryption_required: settings.encryption_required,
            balancers: settings.balancers.clone(),
        });
        let reach = Reach::new(settings.server_encryption, trust.authority);
        let reach = Arc::new(reach.map_err(StartError::Encryption)?);
        let pools = Arc::new(Pools::new(settings));
        let (mut places, mut ports) = (Vec::new(), Vec::new());
        let mut keepers: Vec<Pin<Box<dyn Future<Output = ()> + Send>>> =
            vec![Box::pin(pools.clone().keep())];
        for cluster in &settings.clusters {
            let (verifiers, keeper) = cluster.verifiers.clone().map(Verifiers::new).unzip();
            keepers.extend(keeper.map(|keeper| Box::pin(keeper) as _));
            let place = Arc::new(Place::new(cluster.clone(), verifiers));
            keepers.push(Box::pin(positions::follow(place.clone(), reach.clone())));
            let sharing = |spread| Some(Sharing { pools: pools.clone(), spread });
            let (reads, readers) = match cluster.consistency {
                Consistency::Session => (Kind::Ro, None),
                // A session pinned to one standby could only wait for it to catch up, so each
                // transaction is routed separately.
                Consistency::User => (Kind::Rw, sharing(Spread::All)),
            };
            for (name, kind, address, sharing) in [
                ("rw", Kind::Rw, cluster.rw, None),
                ("ro", reads, cluster.ro, readers),
                ("pool", Kind::Rw, cluster.pool, sharing(Spread::Nothing)),
                ("auto", Kind::Rw, cluster.auto, sharing(Spread::Reads)),
            ] {
                let Some(address) = address else { continue };
                let failed =
                    |source| StartError::Listen { address, cluster: cluster.name.clone(), source };
                let listener = listen(address, shared).map_err(failed)?;
                let port = Arc::new(Port {
                    name,
                    address,
                    kind,
                    place: place.clone(),
                    sessions: sessions.clone(),
                    entrance: entrance.clone(),
                    reach: reach.clone(),
                    sharing,
                    wait: settings.wait,
                    login: settings.login,
                });
                keepers.push(Box::pin(neighbours::join(port.clone()).map_err(failed)?));
                ports.push(Listening { listener, port });
            }
            places.push(place);
        }
        let ((tell, news), drain) = (watch::channel(()), settings.drain);
        let ledger =
            Ledger { sessions: sessions.clone(), places: places.clone(), pools, drain, news };
        let (closed, _) = watch::channel(false);
        let mut runtimes = Vec::new();
        for _ in 0..settings.threads.max(1) {
            let runtime = Builder::new_current_thread().enable_all().build();
            let own = ports.iter().map(Listening::again).collect::<io::Result<Vec<_>>>();
            let both = runtime.and_then(|runtime| Ok((runtime, own?)));
            runtimes.push(both.map_err(StartError::Thread)?);
        }
        let mut follow = Some(place::follow(places, routes, sessions.clone(), drain, tell));
        let mut threads = Vec::new();
        for (i, (runtime, ports)) in runtimes.into_iter().enumerate() {
            if let Some(follow) = follow.take() {
                runtime.spawn(follow);
                keepers.drain(..).for_each(|keeper| drop(runtime.spawn(keeper)));
            }
            let (closed, sessions) = (closed.subscribe(), sessions.clone());
            let work = move || work(&runtime, ports, closed, &sessions);
            let thread = thread::Builder::new().name(format!("proxy-{i}")).spawn(work);
            threads.push(thread.map_err(StartError::Thread)?);
        }
        Ok(Self { sessions, ledger, closed, threads })
    }

    /// Returns the number of connected clients.
    pub fn clients(&self) -> usize {
        self.sessions.count()
    }

    /// Returns a handle for reading client statistics.
    pub fn ledger(&self) -> Ledger {
        self.ledger.clone()
    }

    /// Stops accepting clients, after a short grace period for those that are connecting. Existing
    /// sessions continue.
    pub fn close(&self) {
        self.closed.send_replace(true);
    }

    /// Waits until the last client has disconnected.
    pub async fn emptied(&self) {
        if *self.closed.borrow() {
            // Each thread drops its receiver once it has stopped accepting.
            self.closed.closed().await;
        }
        self.sessions.emptied().await;
    }

    /// Sends all clients a shutdown error and waits for them to receive it.
    pub async fn end(self) {
        self.close();
        self.sessions.end();
        let _ = tokio::time::timeout(FAREWELL, self.sessions.emptied()).await;
        // Each thread exits once it has no clients.
        drop(self.threads);
    }
}

impl Listening {
    /// Duplicates the socket for another thread.
    fn again(&self) -> io::Result<Self> {
        Ok(Self { listener: self.listener.try_clone()?, port: self.port.clone() })
    }
}

fn listen(address: SocketAddr, shared: bool) -> io::Result<StdListener> {
    let bind = |shared| {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        socket.set_reuse_address(true)?;
        socket.set_reuse_port(shared)?;
        socket.bind(&address.into()).map(|()| socket)
    };
    // `SO_REUSEPORT` is always set, so that a successor can bind. A proxy without a predecessor
    // first checks that the port is free.
    if !shared {
        bind(false)?;
    }
    let socket = bind(true)?;
    socket.set_nonblocking(true)?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Makes the kernel direct new connections to the second proxy bound to this port, if any.
/// Connections still queued on a socket are reset when it closes.
fn pass_on(listener: &TcpListener) -> io::Result<()> {
    let returns = (libc::BPF_RET | libc::BPF_K) as u16;
    // A BPF program that returns socket index 1. It is ignored if the port has no such socket
    // (socket(7)).
    let mut second = libc::sock_filter { code: returns, jt: 0, jf: 0, k: 1 };
    let program = libc::sock_fprog { len: 1, filter: &raw mut second };
    let (value, bytes) = ((&raw const program).cast(), size_of_val(&program) as libc::socklen_t);
    let option = libc::SO_ATTACH_REUSEPORT_CBPF;
    // SAFETY: the program outlives the call, which copies it.
    match unsafe { libc::setsockopt(listener.as_raw_fd(), libc::SOL_SOCKET, option, value, bytes) }
    {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Main function of a worker thread: accepts clients until the ports close, then runs until the
/// last client has disconnected.
fn work(
    runtime: &Runtime,
    ports: Vec<Listening>,
    mut closed: watch::Receiver<bool>,
    sessions: &Sessions,
) {
    runtime.block_on(async {
        let accepts = ports.into_iter().map(|port| tokio::spawn(accept(port, closed.clone())));
        for accepts in accepts.collect::<Vec<_>>() {
            let _ = accepts.await;
        }
        let _ = closed.wait_for(|closed| *closed).await;
        // Gives the last accepted client time to register its session.
        sleep(PAUSE).await;
        drop(closed);
        sessions.emptied().await;
    });
}

async fn accept(port: Listening, mut closed: watch::Receiver<bool>) {
    let Listening { listener, port } = port;
    let listener = match TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => return warn!(%error, "a thread takes no clients"),
    };
    let mut over = std::pin::pin!(async {
        let _ = closed.wait_for(|closed| *closed).await;
        if let Err(error) = pass_on(&listener) {
            warn!(%error, "a client that connects as the port is closed may have to try again");
        }
        sleep(HANDSHAKE).await;
    });
    loop {
        let taken = tokio::select! {
            // Connections that the kernel has already established are still accepted.
            biased;
            taken = listener.accept() => taken,
            () = &mut over => return,
        };
        match taken {
            Ok((stream, from)) => drop(tokio::spawn(serve(stream, from, port.clone()))),
            Err(error) => {
                warn!(%error, cluster = port.place.settings.name, "a client was not taken");
                sleep(PAUSE).await;
            }
        }
    }
}
