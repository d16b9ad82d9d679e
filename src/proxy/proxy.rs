//! Ports and threads.
//!
//! Each thread has a runtime of its own, and a session stays on its thread. All threads take clients from the
//! same ports: whoever has time takes the next one.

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

/// How many clients may wait for being taken.
const BACKLOG: i32 = 1024;
/// Pause after a client could not be taken, for want of file descriptors, say.
const PAUSE: Duration = Duration::from_millis(50);
/// How long a client may take that has begun to connect when its port is closed.
const HANDSHAKE: Duration = Duration::from_millis(200);
/// How long clients have to hear that the proxy ends.
const FAREWELL: Duration = Duration::from_secs(3);

/// Why a proxy does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A port cannot be listened on.
    #[error("cannot listen on {address} for cluster {cluster}: {source}")]
    Listen {
        /// Which.
        address: SocketAddr,
        /// Of which cluster.
        cluster: String,
        /// What the system says.
        source: io::Error,
    },
    /// Connections cannot be encrypted.
    #[error("cannot encrypt: {0}")]
    Encryption(tokio_rustls::rustls::Error),
    /// A thread cannot be had.
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
}

/// What connections are encrypted with, at each moment.
#[derive(Debug, Clone)]
pub struct Trust {
    /// What clients are shown; without, none can encrypt.
    pub certificate: watch::Receiver<Option<Certificate>>,
    /// Who vouches for servers.
    pub authority: watch::Receiver<Option<Authority>>,
}

/// A proxy that runs. Dropped, it takes no more clients.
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
    /// Listens on all ports, and leads clients by `routes` from then on. With `shared` another proxy of the
    /// same user may listen on them already, so that one can follow the other without a gap.
    ///
    /// # Errors
    /// A port is taken, or there are no threads. Nothing runs then.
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
                // A session that stays with its standby could only wait for it. So each transaction finds its server.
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

    /// How many clients are connected.
    pub fn clients(&self) -> usize {
        self.sessions.count()
    }

    /// What is to be told of its clients, at any time.
    pub fn ledger(&self) -> Ledger {
        self.ledger.clone()
    }

    /// Takes no more clients, after a moment for those that are on their way. Those that are there go on.
    pub fn close(&self) {
        self.closed.send_replace(true);
    }

    /// Returns once the last client has gone.
    pub async fn emptied(&self) {
        if *self.closed.borrow() {
            // Each thread lets go of it once it takes nobody any more.
            self.closed.closed().await;
        }
        self.sessions.emptied().await;
    }

    /// Tells all clients that it ends, and waits until they have heard it.
    pub async fn end(self) {
        self.close();
        self.sessions.end();
        let _ = tokio::time::timeout(FAREWELL, self.sessions.emptied()).await;
        // Each ends by itself once it has no clients.
        drop(self.threads);
    }
}

impl Listening {
    /// The same port for another thread.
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
    // Every proxy can be followed by another. One that follows nobody makes sure that it is alone.
    if !shared {
        bind(false)?;
    }
    let socket = bind(true)?;
    socket.set_nonblocking(true)?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Has the system give new connections to the proxy that came second to this port, if there is one. Those that wait at a
/// socket when it is closed are reset.
fn pass_on(listener: &TcpListener) -> io::Result<()> {
    let returns = (libc::BPF_RET | libc::BPF_K) as u16;
    // A program that answers 1. Where a port has no socket of that number, it counts for nothing (socket(7)).
    let mut second = libc::sock_filter { code: returns, jt: 0, jf: 0, k: 1 };
    let program = libc::sock_fprog { len: 1, filter: &raw mut second };
    let (value, bytes) = ((&raw const program).cast(), size_of_val(&program) as libc::socklen_t);
    let option = libc::SO_ATTACH_REUSEPORT_CBPF;
    // SAFETY: the program lives for the call, which copies it.
    match unsafe { libc::setsockopt(listener.as_raw_fd(), libc::SOL_SOCKET, option, value, bytes) }
    {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// What one thread does: takes clients until the ports are closed, and goes on until the last one has gone.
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
        // Whoever was taken last is one of them by then.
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
            // Whoever was let in by the system is not turned away.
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
