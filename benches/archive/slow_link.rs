//! A relay on loopback that makes a local object store behave like a distant one. It terminates
//! TLS, which pgBackRest requires.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rustls::pki_types::PrivatePkcs8KeyDer;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep_until};
use tokio_rustls::TlsAcceptor;

/// Delay in each direction.
const DELAY: Duration = Duration::from_millis(25);
/// Rate of each connection in each direction.
const BYTES_PER_SECOND: f64 = 4e6;
/// Reads of at least this size belong to the content of an object.
const BULK_BYTES: usize = 8192;

#[derive(Default)]
struct BusyConnections {
    current: AtomicUsize,
    peak: AtomicUsize,
}

/// A running relay. It stops with the runtime.
pub struct SlowLink {
    pub port: u16,
    /// The relay's certificate in PEM format.
    pub certificate: String,
    busy: Arc<BusyConnections>,
}

impl SlowLink {
    pub async fn start(store_port: u16) -> Self {
        let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])
            .expect("create a certificate");
        let key = PrivatePkcs8KeyDer::from(issued.signing_key.serialize_der());
        #[allow(deprecated, reason = "the product uses this provider")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .and_then(|config| {
                config
                    .with_no_client_auth()
                    .with_single_cert(vec![issued.cert.der().clone()], key.into())
            });
        let tls = TlsAcceptor::from(Arc::new(config.expect("configure TLS")));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("listen");
        let (port, busy) = (listener.local_addr().expect("get the port").port(), Arc::default());
        let link = Self { port, certificate: issued.cert.pem(), busy: Arc::clone(&busy) };
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(relay(client, tls.clone(), store_port, Arc::clone(&busy)));
            }
        });
        link
    }

    /// Returns the most connections that transferred content together since the last call.
    pub fn take_peak_connections(&self) -> usize {
        self.busy.peak.swap(0, Ordering::Relaxed)
    }
}

async fn relay(
    client: TcpStream,
    tls: TlsAcceptor,
    store_port: u16,
    busy: Arc<BusyConnections>,
) -> io::Result<()> {
    let store = TcpStream::connect(("127.0.0.1", store_port)).await?;
    client.set_nodelay(true).and(store.set_nodelay(true))?;
    let (client, store) = (tokio::io::split(tls.accept(client).await?), store.into_split());
    let (up, down) =
        tokio::join!(forward(client.0, store.1, &busy), forward(store.0, client.1, &busy));
    up.and(down)
}

async fn forward(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    busy: &BusyConnections,
) -> io::Result<()> {
    let (sender, mut in_transit) = tokio::sync::mpsc::channel(64);
    let receive = async move {
        let (mut buffer, mut sent_at) = (vec![0; 64 << 10], Instant::now());
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            sent_at = sent_at.max(Instant::now())
                + Duration::from_secs_f64(length as f64 / BYTES_PER_SECOND);
            if sender.send((sent_at + DELAY, buffer[..length].to_vec())).await.is_err() {
                break;
            }
        }
    };
    let deliver = async move {
        while let Some((arrival, bytes)) = in_transit.recv().await {
            let bulk = usize::from(bytes.len() >= BULK_BYTES);
            let before = busy.current.fetch_add(bulk, Ordering::Relaxed);
            busy.peak.fetch_max(before + bulk, Ordering::Relaxed);
            sleep_until(arrival).await;
            busy.current.fetch_sub(bulk, Ordering::Relaxed);
            to.write_all(&bytes).await?;
            to.flush().await?;
        }
        to.shutdown().await
    };
    tokio::join!(receive, deliver).1
}
