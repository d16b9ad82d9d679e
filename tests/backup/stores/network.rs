//! Tests of the connection to an object store: HTTP proxies, TLS, and hosts without CA
//! certificates.

use std::io::Write as _;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::*;

/// Handles each connection to a new loopback port on its own thread.
pub fn listen(handle: impl Fn(TcpStream) + Clone + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for connection in listener.incoming().flatten() {
            let handle = handle.clone();
            std::thread::spawn(move || handle(connection));
        }
    });
    address
}

/// An HTTP proxy that connects every client to one fixed server.
pub struct Proxy {
    address: SocketAddr,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Proxy {
    /// `login` is the Base64 text that clients must present.
    pub fn start(server: SocketAddr, login: Option<&'static str>) -> Self {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let recorded = requests.clone();
        let address = listen(move |mut client| {
            let (mut reader, mut head) =
                (BufReader::new(client.try_clone().unwrap()), String::new());
            while reader.read_line(&mut head).is_ok_and(|length| length > 2) {}
            recorded.lock().unwrap().push(head.lines().next().unwrap_or_default().to_owned());
            if login.is_some_and(|login| !head.contains(&format!("Basic {login}\r\n"))) {
                _ = client.write_all(
                    b"HTTP/1.1 407 Login\r\nConnection: close\r\nContent-Length: 0\r\n\r\n",
                );
                // Closing with unread data would reset the connection.
                _ = std::io::copy(&mut reader, &mut std::io::sink());
                return;
            }
            let mut upstream = TcpStream::connect(server).unwrap();
            _ = match head.starts_with("CONNECT") {
                true => client.write_all(b"HTTP/1.1 200 OK\r\n\r\n"),
                false => upstream.write_all(head.as_bytes()),
            };
            let mut responses = upstream.try_clone().unwrap();
            std::thread::spawn(move || std::io::copy(&mut responses, &mut client));
            _ = std::io::copy(&mut reader, &mut upstream);
            _ = upstream.shutdown(Shutdown::Both);
        });
        Self { address, requests }
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns the request line of each connection.
    pub fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }
}

/// Serves the store over TLS with a self-signed certificate. Returns its address and the
/// certificate's file.
fn serve_tls(server: &MockStore, dir: &Path) -> (SocketAddr, PathBuf) {
    let arguments = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=store \
                     -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE \
                     -keyout store.key -out store.crt";
    let output =
        Command::new("openssl").args(arguments.split(' ')).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let certificate = CertificateDer::from_pem_file(dir.join("store.crt")).unwrap();
    let key = PrivateKeyDer::from_pem_file(dir.join("store.key")).unwrap();
    #[allow(deprecated, reason = "the product uses this provider")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config =
        rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.unwrap().with_no_client_auth().with_single_cert(vec![certificate], key);
    let (config, server) = (Arc::new(config.unwrap()), server.clone());
    let address = listen(move |connection| {
        let tls = rustls::ServerConnection::new(config.clone()).unwrap();
        server.serve(rustls::StreamOwned::new(tls, connection));
    });
    (address, dir.join("store.crt"))
}

#[tokio::test]
async fn a_proxy_carries_plain_requests_and_tunnels() {
    for is_tls in [false, true] {
        let (server, dir) = (MockStore::start(SECRET), tempfile::tempdir().unwrap());
        let (mut config, mut address) = (s3(&server, "s3://bucket"), server.address);
        if is_tls {
            let (tls, certificate) = serve_tls(&server, dir.path());
            address = tls;
            (config.endpoint, config.authority_file) =
                (Some(format!("https://{tls}")), Some(certificate));
            server.intercept(|request| {
                request
                    .headers
                    .contains_key("proxy-authorization")
                    .then(|| error_response(400, "PasswordLeaked", ""))
            });
        }
        // Base64 of `user:p@ss:word`.
        let proxy = Proxy::start(address, Some("dXNlcjpwQHNzOndvcmQ="));
        let file = dir.path().join("proxy");
        (config.proxy, config.proxy_secret_file) = (Some(proxy.url()), Some(file.clone()));
        for (wrong, hint) in
            [("user:hunter2", "requires authentication"), ("hunter2", "USER:PASSWORD")]
        {
            std::fs::write(&file, wrong).unwrap();
            let error = write_error(config.clone()).await;
            assert_contains(&error, hint);
            assert!(!error.contains("hunter2"), "{error}");
        }
        assert_eq!(server.count(""), 0, "the proxy was bypassed");
        std::fs::write(&file, "user:p@ss:word\n").unwrap();
        assert_store_works(config).await;
        assert_contains(
            &proxy.requests()[0],
            if is_tls { "CONNECT 127.0.0.1:" } else { "PUT http://127.0.0.1:" },
        );
    }
}

#[tokio::test]
async fn a_host_without_ca_certificates_needs_them_only_for_https() {
    const CHILD: &str = "QUORATE_TEST_WITHOUT_CA";
    let dir = tempfile::tempdir().unwrap();
    if std::env::var_os(CHILD).is_none() {
        // The environment decides where the system's certificates are, so the test runs again in a
        // new process.
        let mut child = Command::new(std::env::current_exe().unwrap());
        child
            .args(["--exact", "network::a_host_without_ca_certificates_needs_them_only_for_https"]);
        child.env(CHILD, "1").env("SSL_CERT_FILE", "/dev/null").env("SSL_CERT_DIR", dir.path());
        let output = child.output().unwrap();
        return assert_contains(&String::from_utf8_lossy(&output.stdout), "ok. 1 passed");
    }
    let server = MockStore::start(SECRET);
    assert_store_works(s3(&server, "s3://plain")).await;
    let (address, certificate) = serve_tls(&server, dir.path());
    let https = RepositoryConfig {
        endpoint: Some(format!("https://{address}")),
        ..s3(&server, "s3://tls")
    };
    assert_contains(&write_error(https.clone()).await, "install the package ca-certificates");
    let with = |file| RepositoryConfig { authority_file: Some(file), ..https.clone() };
    assert_contains(
        &write_error(with(dir.path().join("store.key"))).await,
        "contains no certificate",
    );
    assert_store_works(with(certificate)).await;
}

#[tokio::test]
async fn ca_file_is_read_again_after_a_tls_error() {
    let (server, [old, new]) =
        (MockStore::start(SECRET), [(); 2].map(|()| tempfile::tempdir().unwrap()));
    let ((_, ca_file), (address, certificate)) =
        (serve_tls(&server, old.path()), serve_tls(&server, new.path()));
    let config = RepositoryConfig {
        endpoint: Some(format!("https://{address}")),
        authority_file: Some(ca_file.clone()),
        ..s3(&server, "s3://bucket")
    };
    let repositories = open(&[config], 1);
    repositories.create("a", sample_content()).await.unwrap_err();
    std::fs::copy(certificate, ca_file).unwrap();
    repositories
        .retry_timeout(Duration::from_secs(30))
        .create("a", sample_content())
        .await
        .unwrap();
}
