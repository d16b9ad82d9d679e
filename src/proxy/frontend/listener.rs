//! The proxy's listening sockets and worker threads.
//!
//! Each thread has its own runtime, and a session stays on its thread. All threads accept from the
//! same sockets, so that a busy one delays no accept.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener as StdListener, TcpStream as StdStream};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::{UnixListener as StdUnixListener, UnixStream as StdUnixStream};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use quorate_config::Consistency;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::auth::local_catalog::LocalCatalog;
use crate::backend::connector::{BackendConnector, CaBundle};
use crate::frontend::certificate::Certificate;
use crate::frontend::handshake::FrontendConfig;
use crate::frontend::thread_balancer::ThreadBalancer;
use crate::frontend::unix_socket::UnpublishedSocket;
use crate::message_stream::MessageStream;
use crate::pool::Pools;
use crate::processes::ProcessGroup;
use crate::routing::cluster::{self, ClusterHandle};
use crate::routing::routes::Routes;
use crate::routing::{read_consistency, siblings};
use crate::session::registry::SessionRegistry;
use crate::session::{PortPooling, ProxyPort, StandbyRouting, serve};
use crate::settings::{PortKind, Settings};
use crate::stats::StatsHandle;
use crate::stream::Stream;

/// The stack of a thread that serves sessions. In an unoptimized build, the futures that recover a
/// session can exceed the default of 2 MB. Only the used pages take memory.
const STACK_BYTES: usize = 16 << 20;
/// TCP keepalive idle time. A dead client is detected after this time plus three probes within the
/// same time again.
const CLIENT_KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// Listen backlog: maximum number of connections waiting to be accepted.
const BACKLOG: i32 = 1024;
/// Delay after a failed `accept`, for example when out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// Time for connections in mid-handshake to complete after the port is closed.
const CLOSE_GRACE: Duration = Duration::from_millis(200);
/// Maximum wait for clients to receive the shutdown error.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// Error from starting the proxy.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("could not listen on {address} for cluster {cluster}: {source}")]
    Listen { address: SocketAddr, cluster: String, source: io::Error },
    #[error("could not create a Unix socket in {}: {source}", dir.display())]
    Socket { dir: PathBuf, source: io::Error },
    #[error("could not initialize TLS: {0}")]
    Encryption(tokio_rustls::rustls::Error),
    #[error("could not start a thread: {0}")]
    Thread(io::Error),
}

/// The proxy's current TLS certificates, which can be reloaded at run time.
#[derive(Debug, Clone)]
pub struct TlsSources {
    /// Certificate presented to clients. Without one, clients cannot use TLS.
    pub certificate: watch::Receiver<Option<Certificate>>,
    /// Certificate presented to servers, for clients that the proxy has authenticated.
    pub login_certificate: watch::Receiver<Option<Certificate>>,
    /// CA that verifies server certificates.
    pub authority: watch::Receiver<Option<CaBundle>>,
}

/// A running proxy. Dropping it stops accepting clients.
pub struct Proxy {
    sessions: Arc<SessionRegistry>,
    stats: StatsHandle,
    closed: watch::Sender<bool>,
    threads: Vec<JoinHandle<()>>,
}

struct PortListener {
    listener: StdListener,
    unix: Option<StdUnixListener>,
    port: Arc<ProxyPort>,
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
        tls: TlsSources,
        shared: bool,
    ) -> Result<Self, StartError> {
        let sessions = Arc::new(SessionRegistry::new(settings));
        let frontend = Arc::new(FrontendConfig {
            certificate: tls.certificate,
            encryption_required: settings.encryption_required,
            reuse_passwords: settings.login.reuse_passwords.clone(),
            balancers: settings.proxy_protocol_from.clone(),
        });
        let connector =
            BackendConnector::new(settings.server_encryption, tls.authority, tls.login_certificate);
        let connector = Arc::new(connector.map_err(StartError::Encryption)?);
        let pools = Arc::new(Pools::new(settings));
        let (processes, mut joined) =
            (ProcessGroup::new(sessions.clone(), pools.clone()), BTreeSet::new());
        let (mut clusters, mut ports) = (Vec::new(), Vec::new());
        let mut tasks: Vec<Pin<Box<dyn Future<Output = ()> + Send>>> =
            vec![Box::pin(pools.clone().run_maintenance()), Box::pin(processes.clone().run())];
        let (mut sockets, report_due) = (Vec::new(), watch::Sender::new(()));
        let socket_failed = |dir: &Path, source| StartError::Socket { dir: dir.to_owned(), source };
        for cluster in &settings.clusters {
            let (verifiers, task) = cluster.verifiers.clone().map(LocalCatalog::new).unzip();
            tasks.extend(task.map(|task| Box::pin(task) as _));
            let handle = Arc::new(ClusterHandle::new(cluster.clone(), verifiers));
            tasks.push(Box::pin(read_consistency::run_lsn_polling(
                handle.clone(),
                connector.clone(),
                pools.clone(),
            )));
            for (name, kind, address, sharing) in port_modes(cluster, &pools) {
                let Some(address) = address else { continue };
                let failed =
                    |source| StartError::Listen { address, cluster: cluster.name.clone(), source };
                let listener = listen(address, shared).map_err(failed)?;
                let port = Arc::new(ProxyPort {
                    name,
                    address,
                    kind,
                    cluster: handle.clone(),
                    sessions: sessions.clone(),
                    frontend: frontend.clone(),
                    connector: connector.clone(),
                    pooling: sharing,
                    scans: pools.scans.clone(),
                    wait_timeout: settings.wait_timeout,
                    login_timeout: settings.login_timeout,
                });
                let sibling_task = siblings::join(
                    port.clone(),
                    processes.clone(),
                    &mut joined,
                    report_due.clone(),
                );
                tasks.push(Box::pin(sibling_task.map_err(failed)?));
                let mut unix = None;
                if let Some(dir) = &settings.login.socket_dir {
                    let (socket, listener) = UnpublishedSocket::bind(dir, address.port(), shared)
                        .map_err(|error| socket_failed(dir, error))?;
                    sockets.push((dir, socket));
                    unix = Some(listener);
                }
                ports.push(PortListener { listener, unix, port });
            }
            clusters.push(handle);
        }
        let drain = settings.drain_timeout;
        let stats = StatsHandle {
            sessions: sessions.clone(),
            cluster_handles: clusters.clone(),
            pools,
            processes,
            drain_timeout: drain,
            report_due: report_due.subscribe(),
        };
        let (closed, _) = watch::channel(false);
        let mut runtimes = Vec::new();
        for _ in 0..settings.threads.max(1) {
            let runtime = Builder::new_current_thread().enable_all().build();
            let listeners =
                ports.iter().map(PortListener::try_clone).collect::<io::Result<Vec<_>>>();
            let both = runtime.and_then(|runtime| Ok((runtime, listeners?)));
            runtimes.push(both.map_err(StartError::Thread)?);
        }
        // Only now, so that a process that cannot start leaves the sockets to its predecessor.
        for (dir, socket) in sockets {
            socket.publish().map_err(|error| socket_failed(dir, error))?;
        }
        let mut route_watcher =
            Some(cluster::watch_routes(clusters, routes, sessions.clone(), drain, report_due));
        let balancer = ThreadBalancer::new(runtimes.iter().map(|(runtime, _)| runtime.handle()));
        let mut threads = Vec::new();
        for (i, (runtime, ports)) in runtimes.into_iter().enumerate() {
            if let Some(route_watcher) = route_watcher.take() {
                runtime.spawn(route_watcher);
                tasks.drain(..).for_each(|task| drop(runtime.spawn(task)));
            }
            let (closed, sessions) = (closed.subscribe(), sessions.clone());
            let balancer = balancer.clone();
            let worker = move || run_worker(&runtime, ports, &balancer, closed, &sessions);
            let thread = thread::Builder::new().name(format!("proxy-{i}")).stack_size(STACK_BYTES);
            threads.push(thread.spawn(worker).map_err(StartError::Thread)?);
        }
        Ok(Self { sessions, stats, closed, threads })
    }

    /// Returns the number of connected clients.
    pub fn client_count(&self) -> usize {
        self.sessions.count()
    }

    /// Returns a handle for reading client statistics.
    pub fn stats(&self) -> StatsHandle {
        self.stats.clone()
    }

    /// Stops accepting clients, after a short grace period for those that are connecting. Existing
    /// sessions continue.
    pub fn stop_accepting(&self) {
        self.stats.processes.set_replaced();
        self.closed.send_replace(true);
    }

    /// Waits until the last client has disconnected.
    pub async fn wait_until_empty(&self) {
        if *self.closed.borrow() {
            // Each thread drops its receiver once it has stopped accepting.
            self.closed.closed().await;
        }
        self.sessions.wait_until_empty().await;
    }

    /// Sends all clients a shutdown error and waits for them to receive it.
    pub async fn shutdown(self) {
        self.stop_accepting();
        self.sessions.terminate_all();
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.sessions.wait_until_empty()).await;
        // Each thread exits once it has no clients.
        drop(self.threads);
    }
}

impl PortListener {
    /// Duplicates the listening socket for another worker thread.
    fn try_clone(&self) -> io::Result<Self> {
        let unix = self.unix.as_ref().map(StdUnixListener::try_clone).transpose()?;
        Ok(Self { listener: self.listener.try_clone()?, unix, port: self.port.clone() })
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
fn redirect_to_successor(listener: &TcpListener) -> io::Result<()> {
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

/// Returns the name, kind, address and pooling of each port that a cluster can have.
fn port_modes(
    cluster: &crate::ClusterSettings,
    pools: &Arc<Pools>,
) -> [(&'static str, PortKind, Option<SocketAddr>, Option<PortPooling>); 4] {
    let sharing = |spread| Some(PortPooling { pools: pools.clone(), standby_routing: spread });
    let (reads, readers) = match cluster.consistency {
        Consistency::Session => (PortKind::Ro, None),
        // A session pinned to one standby could only wait for it to catch up, so each
        // transaction is routed separately.
        Consistency::User => (PortKind::Rw, sharing(StandbyRouting::All)),
    };
    [
        ("rw", PortKind::Rw, cluster.rw, None),
        ("ro", reads, cluster.ro, readers),
        ("pool", PortKind::Rw, cluster.pool, sharing(StandbyRouting::Nothing)),
        ("auto", PortKind::Rw, cluster.auto, sharing(StandbyRouting::Reads)),
    ]
}

/// Main function of a worker thread: accepts clients until the ports close, then runs until the
/// last client has disconnected.
fn run_worker(
    runtime: &Runtime,
    ports: Vec<PortListener>,
    balancer: &ThreadBalancer,
    mut closed: watch::Receiver<bool>,
    sessions: &SessionRegistry,
) {
    runtime.block_on(async {
        let accept = |port| tokio::spawn(accept_loop(port, balancer.clone(), closed.clone()));
        let accepts = ports.into_iter().map(accept);
        for accepts in accepts.collect::<Vec<_>>() {
            let _ = accepts.await;
        }
        let _ = closed.wait_for(|closed| *closed).await;
        // Gives the last accepted client time to register its session.
        sleep(ACCEPT_BACKOFF).await;
        drop(closed);
        sessions.wait_until_empty().await;
    });
}

async fn accept_loop(port: PortListener, balancer: ThreadBalancer, closed: watch::Receiver<bool>) {
    let PortListener { listener, unix, port } = port;
    let (listener, unix) = match (
        TcpListener::from_std(listener),
        unix.map(UnixListener::from_std).transpose(),
    ) {
        (Ok(listener), Ok(unix)) => (listener, unix),
        (Err(error), _) | (_, Err(error)) => {
            return warn!(%error, "could not register the listening socket; this thread will not accept connections");
        }
    };
    let mut stopped = std::pin::pin!(async {
        let _ = closed.clone().wait_for(|closed| *closed).await;
        if let Err(error) = redirect_to_successor(&listener) {
            warn!(%error, "could not redirect new connections to the next proxy process; clients that \
                 connect now may have to retry");
        }
        sleep(CLOSE_GRACE).await;
    });
    loop {
        let accepted = tokio::select! {
            // Connections that the kernel has already established are still accepted.
            biased;
            accepted = accept(&listener, unix.as_ref()) => accepted,
            () = &mut stopped => return,
        };
        match accepted {
            Ok(client) => {
                // Other threads may exit once the ports are closed, which the borrow delays.
                let (is_closed, session) = (closed.borrow(), client.serve(port.clone()));
                match *is_closed || closed.has_changed().is_err() {
                    true => drop(tokio::spawn(session)),
                    false => balancer.spawn(session),
                }
            }
            Err(error) => {
                warn!(%error, cluster = port.cluster.settings.name, "could not accept a connection");
                // Without file descriptors, every attempt fails at once and hides the handover.
                if timeout(ACCEPT_BACKOFF, &mut stopped).await.is_ok() {
                    return;
                }
            }
        }
    }
}

/// A new client's socket, which is not registered with any thread's runtime.
enum NewClient {
    Tcp(StdStream, SocketAddr),
    Unix(StdUnixStream),
}

impl NewClient {
    async fn serve(self, port: Arc<ProxyPort>) {
        let (client, from) = match self.register() {
            Ok(registered) => registered,
            Err(error) => return warn!(%error, "could not register a client's socket"),
        };
        serve(client, from, port).await;
    }

    /// A client of the Unix socket counts as connecting from 127.0.0.1.
    fn register(self) -> io::Result<(MessageStream, SocketAddr)> {
        Ok(match self {
            Self::Tcp(socket, from) => {
                (MessageStream::new(TcpStream::from_std(socket)?, CLIENT_KEEPALIVE_IDLE), from)
            }
            Self::Unix(socket) => {
                let stream = Stream::Unix(UnixStream::from_std(socket)?);
                (MessageStream::from_stream(stream), (Ipv4Addr::LOCALHOST, 0).into())
            }
        })
    }
}

/// Cancel safe.
async fn accept(tcp: &TcpListener, unix: Option<&UnixListener>) -> io::Result<NewClient> {
    tokio::select! {
        accepted = tcp.accept() => {
            let (socket, from) = accepted?;
            Ok(NewClient::Tcp(socket.into_std()?, from))
        }
        Some(accepted) = async { Some(unix?.accept().await) } => {
            Ok(NewClient::Unix(accepted?.0.into_std()?))
        }
    }
}
