//! Tests of TLS to clients and servers, and of the PROXY protocol.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::{Encryption, Network, ServerEncryption};
use quorate_pgwire::protocol::{backend, ssl_response};
use quorate_proxy::{CaBundle, Certificate, ClusterRoutes, Settings};
use quorate_servers::proxied_postgres::{Postgres, psql, psql_command};
use rcgen::{CertificateParams, KeyPair};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tokio_rustls::{TlsConnector, rustls};

use crate::{
    PORT_QUERY, TEST_TIMEOUT, TestProxy, check_cancel, connect_app, free_address, login_error,
    query_value, response_sqlstate, routes_with_primary, send_raw, standby_route, startup_packet,
    until,
};

pub const SSL_REQUEST: &[u8] = b"\0\0\0\x08\x04\xd2\x16\x2f";

/// A self-signed certificate for 127.0.0.1.
#[derive(Clone)]
pub struct TestCertificate {
    pub pem: String,
    pub key: String,
    pub certificate: Certificate,
    roots: RootCertStore,
    /// The certificate and key that a client presents, as PEM.
    client: Option<String>,
}

impl TestCertificate {
    pub fn new() -> TestCertificate {
        let key = KeyPair::generate().expect("generate a key pair");
        let mut cert = CertificateParams::new(["127.0.0.1".to_owned()])
            .expect("create the certificate parameters");
        // Before version 15, libpq ignores an IP address among the alternative names.
        cert.distinguished_name.push(rcgen::DnType::CommonName, "127.0.0.1");
        let cert = cert.self_signed(&key).expect("sign the certificate");
        let certificate = Certificate::from_pem(&cert.pem(), &key.serialize_pem())
            .expect("parse the certificate");
        let mut roots = RootCertStore::empty();
        roots.add(cert.der().clone()).expect("add the root certificate");
        TestCertificate {
            pem: cert.pem(),
            key: key.serialize_pem(),
            certificate,
            roots,
            client: None,
        }
    }

    pub fn with_client_certificate(&self, pem: String) -> TestCertificate {
        TestCertificate { client: Some(pem), ..self.clone() }
    }

    /// Performs a client TLS handshake, either after an SSLRequest or directly.
    pub async fn handshake(
        &self,
        stream: TcpStream,
        alpn_protocols: &[&[u8]],
    ) -> std::io::Result<TlsStream<TcpStream>> {
        #[allow(deprecated)]
        let provider = Arc::new(ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider);
        let config = config.with_safe_default_protocol_versions().expect("select the TLS versions");
        let config = config.with_root_certificates(self.roots.clone());
        let mut config = match self.client.as_ref().map(String::as_bytes) {
            Some(pem) => {
                let chain = vec![PemObject::from_pem_slice(pem).expect("parse the certificate")];
                let key = PemObject::from_pem_slice(pem).expect("parse the key");
                config.with_client_auth_cert(chain, key).expect("use the client certificate")
            }
            None => config.with_no_client_auth(),
        };
        config.alpn_protocols = alpn_protocols.iter().map(|name| name.to_vec()).collect();
        let name =
            rustls::pki_types::ServerName::try_from("127.0.0.1").expect("parse the server name");
        TlsConnector::from(Arc::new(config)).connect(name, stream).await
    }
}

async fn connect(port: SocketAddr) -> TcpStream {
    TcpStream::connect(port).await.expect("open a TCP connection")
}

/// Reads until the peer closes the connection.
async fn read_until_closed(stream: &mut (impl AsyncRead + Unpin)) -> Vec<u8> {
    let mut received = Vec::new();
    let end = tokio::time::timeout(TEST_TIMEOUT, stream.read_to_end(&mut received)).await;
    let _ = end.expect("the connection closes in time");
    received
}

#[tokio::test(flavor = "multi_thread")]
async fn client_tls_works_as_with_postgresql() {
    let a = Postgres::primary();
    let (cert, next) = (TestCertificate::new(), TestCertificate::new());
    let proxy =
        TestProxy::start(|settings| settings.clusters[0].verifiers = Some(a.verifier_source()));
    proxy.set_routes(routes_with_primary(1, &a.endpoint()));
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let root = dir.path().join("root.crt");
    std::fs::write(&root, &cert.pem).expect("write the file");
    let verified = format!("sslmode=verify-full sslrootcert={}", root.display());
    let port = proxy.rw.port();
    let ask = |options: &str| psql(port, options, "SELECT 'here'");

    // Without a certificate, TLS is neither available nor required.
    assert!(ask("sslmode=require").is_err_and(|error| error.contains("does not support SSL")));
    assert_eq!(ask("sslmode=prefer").as_deref(), Ok("here"));
    proxy.certificate.send_replace(Some(cert.certificate.clone()));
    for options in ["sslmode=disable", "sslmode=prefer", "sslmode=require", &verified] {
        assert_eq!(ask(options).as_deref(), Ok("here"), "{options}");
    }
    // Channel binding uses the proxy's certificate.
    let bound = format!("{verified} channel_binding=require");
    assert_eq!(ask(&bound).as_deref(), Ok("here"));
    assert_eq!(ask("sslmode=require channel_binding=disable").as_deref(), Ok("here"));
    proxy.certificate.send_replace(Some(next.certificate.clone()));
    assert!(ask(&verified).is_err_and(|error| error.contains("certificate")));
    proxy.certificate.send_replace(Some(cert.certificate.clone()));

    // Direct TLS, as in PostgreSQL 17 clients, requires ALPN.
    let packet = startup_packet(b"user\0app\0\0");
    let mut direct = cert
        .handshake(connect(proxy.rw).await, &[b"postgresql"])
        .await
        .expect("complete the TLS handshake");
    direct.write_all(&packet).await.expect("write to the socket");
    let mut first = [0; 1];
    direct.read_exact(&mut first).await.expect("read the response");
    assert_eq!(first, [backend::AUTHENTICATION]);
    if let Ok(mut without_alpn) = cert.handshake(connect(proxy.rw).await, &[]).await {
        let _ = without_alpn.write_all(&packet).await;
        assert_eq!(read_until_closed(&mut without_alpn).await, b"");
    }

    // A client that disconnects while waiting for a server is released.
    let no_server = TestProxy::start(|_| {});
    no_server.certificate.send_replace(Some(cert.certificate.clone()));
    let mut leaving = cert
        .handshake(connect(no_server.rw).await, &[b"postgresql"])
        .await
        .expect("complete the TLS handshake");
    leaving.write_all(&packet).await.expect("write to the socket");
    leaving.shutdown().await.expect("shut down the TLS stream");
    assert_eq!(read_until_closed(&mut leaving).await, b"");
    tokio::time::timeout(TEST_TIMEOUT / 4, no_server.inner.wait_until_empty())
        .await
        .expect("the proxy removes disconnected clients");

    // Plaintext injected between the SSLRequest and the handshake is rejected.
    let answer = send_raw(proxy.rw, &[SSL_REQUEST, &packet].concat()).await;
    assert_eq!(response_sqlstate(&answer), "08P01");
}

/// The servers accept only TLS connections.
#[tokio::test(flavor = "multi_thread")]
async fn server_connections_use_tls_when_available() {
    const SSL: &str = "SELECT ssl::text FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
    let a = Postgres::primary();
    let (server_cert, proxy_cert) = (TestCertificate::new(), TestCertificate::new());
    a.require_tls(&server_cert.pem, &server_cert.key);
    let b = a.standby();
    let proxy = |change: &dyn Fn(&mut Settings)| {
        let proxy = TestProxy::start(|settings| {
            settings.wait_timeout = Duration::from_secs(2);
            change(settings);
        });
        proxy.certificate.send_replace(Some(proxy_cert.certificate.clone()));
        proxy.set_routes(routes_with_primary(1, &a.endpoint()));
        proxy
    };
    let without_tls = proxy(&|settings| settings.server_encryption = ServerEncryption::Disable);
    assert_eq!(login_error(without_tls.rw, "app").await.0, "28000");

    // A standalone proxy, which has no verifiers.
    let pool = free_address();
    let host = proxy(&|settings| settings.clusters[0].pool = Some(pool));
    assert_eq!(query_value(&connect_app(host.rw).await, SSL).await, "true");
    let port = host.rw.port();
    assert_eq!(psql(port, "sslmode=require", SSL).as_deref(), Ok("true"));
    // Enough data to cause backpressure in both directions.
    let table = "CREATE TABLE t (a text)";
    assert_eq!(psql(port, "sslmode=require", table).as_deref(), Ok(""));
    let fill = "\\copy t FROM PROGRAM 'yes 0123456789 | head -n 1000000'";
    assert_eq!(psql(port, "sslmode=require", fill).as_deref(), Ok(""));
    let read = "\\copy t TO PROGRAM 'sleep 0.2; wc -c'";
    assert_eq!(psql(port, "sslmode=require", read).as_deref(), Ok("11000000"));
    // Pooled connections use TLS too.
    assert_eq!(psql(pool.port(), "sslmode=require", SSL).as_deref(), Ok("true"));
    let error = psql(port, "sslmode=require password=another", SSL).unwrap_err();
    assert!(error.contains("password authentication failed"), "{error}");
    assert!(psql(port, "sslmode=require channel_binding=require", SSL).is_err());

    // The server must prove its identity, by its certificate or by channel binding.
    let verified = proxy(&|settings| settings.server_encryption = ServerEncryption::Verify);
    let (state, error) = login_error(verified.rw, "app").await;
    assert!(state == "57P03" && error.contains("not signed by the control plane's CA"), "{error}");
    assert_eq!(psql(verified.rw.port(), "sslmode=require", SSL).as_deref(), Ok("true"));
    verified
        .authority
        .send_replace(Some(CaBundle::from_pem(&server_cert.pem).expect("parse the CA bundle")));
    assert_eq!(query_value(&connect_app(verified.rw).await, SSL).await, "true");

    // `pg_hba.conf` can also forbid TLS.
    a.change_hba_type("hostssl", "hostnossl");
    let plain = async {
        while psql(port, "sslmode=require", SSL).as_deref() != Ok("false") {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, plain)
        .await
        .expect("the proxy reconnects to the server without TLS");
    assert_eq!(query_value(&connect_app(host.rw).await, SSL).await, "false");
    a.change_hba_type("hostnossl", "hostssl");
    let encrypted = async {
        while psql(port, "sslmode=require", SSL).as_deref() != Ok("true") {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, encrypted)
        .await
        .expect("the proxy reconnects to the server with TLS");

    // A client crash must not cause errors in the server log.
    let dies = "\\! kill -9 $PPID";
    assert!(psql(port, "sslmode=require", dies).is_err());
    assert_eq!(psql(port, "sslmode=require", SSL).as_deref(), Ok("true"));
    let log = a.log();
    assert!(!log.contains("SSL error") && !log.contains("could not receive"), "{log}");

    // A node's proxy, which has verifiers.
    let node = proxy(&|settings| {
        settings.server_encryption = ServerEncryption::Verify;
        settings.clusters[0].verifiers = Some(a.verifier_source());
    });
    let bound = "sslmode=require channel_binding=require";
    assert_eq!(psql(node.rw.port(), bound, SSL).as_deref(), Ok("true"));
    // The client's own connection has to satisfy `hostssl`, unless the rules are not enforced.
    assert_eq!(login_error(node.rw, "app").await.0, "28000");
    let node = proxy(&|settings| {
        settings.server_encryption = ServerEncryption::Verify;
        settings.clusters[0].verifiers = Some(a.verifier_source());
        settings.clusters[0].enforce_hba = false;
    });
    let client = connect_app(node.rw).await;
    check_cancel(node.rw, &client).await;
    node.drain(routes_with_primary(1, &a.endpoint())).await;
    a.stop();
    b.promote();
    node.set_routes(routes_with_primary(2, &b.endpoint()));
    assert_eq!(query_value(&client, PORT_QUERY).await, b.port.to_string());
    assert_eq!(query_value(&client, SSL).await, "true");
}

#[tokio::test(flavor = "multi_thread")]
async fn plaintext_clients_can_be_refused() {
    let cert = TestCertificate::new();
    let proxy = TestProxy::start(|settings| {
        settings.encryption_required = true;
        settings.wait_timeout = Duration::from_millis(100);
    });
    let ask = |options: &str| psql(proxy.rw.port(), options, "SELECT 1").unwrap_err();
    let error = ask("sslmode=disable");
    assert!(error.contains("only TLS connections") && error.contains("its log"), "{error}");
    proxy.certificate.send_replace(Some(cert.certificate.clone()));
    let error = ask("sslmode=disable");
    assert!(error.contains("only TLS connections") && error.contains("sslmode=require"), "{error}");
    let error = ask("sslmode=require");
    assert!(error.contains("accepts writes"), "{error}");
    // Most clients send cancel requests without TLS, which leaks nothing.
    let cancel = b"\0\0\0\x10\x04\xd2\x16\x2e\0\0\0\x07abcd";
    assert_eq!(send_raw(proxy.rw, cancel).await, b"");
    let mut stream = connect(proxy.rw).await;
    stream.write_all(SSL_REQUEST).await.expect("write to the socket");
    assert_eq!(stream.read_u8().await.expect("read the response"), ssl_response::ACCEPTED);
    let mut stream = cert.handshake(stream, &[]).await.expect("complete the TLS handshake");
    stream.write_all(cancel).await.expect("write to the socket");
    // The proxy sends `close_notify`. Anything else is an error for the client.
    assert_eq!(stream.read(&mut [0]).await.expect("the TLS connection closes cleanly"), 0);
    // The login timeout also limits the TLS handshake.
    let proxy = TestProxy::start(|settings| {
        settings.encryption_required = true;
        settings.login_timeout = Duration::from_millis(500);
    });
    proxy.certificate.send_replace(Some(cert.certificate.clone()));
    let mut stream = connect(proxy.rw).await;
    stream.write_all(SSL_REQUEST).await.expect("write to the socket");
    assert_eq!(read_until_closed(&mut stream).await, [ssl_response::ACCEPTED]);
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_protocol_is_accepted_only_from_listed_networks() {
    let balanced = |from: &str| {
        let balancers =
            vec![Network { address: from.parse().expect("parse the address"), bits: 8 }];
        TestProxy::start(|settings| {
            settings.proxy_protocol_from = balancers;
            settings.wait_timeout = Duration::from_millis(100);
        })
    };
    let (listed, other) = (balanced("127.0.0.0"), balanced("10.0.0.0"));
    let packet = startup_packet(b"user\0app\0\0");
    let text = |answer: &[u8]| String::from_utf8_lossy(answer).into_owned();
    for header in [
        &b"PROXY TCP4 10.0.0.7 10.0.0.1 40000 6432\r\n"[..],
        b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\x0a\0\0\x07\x0a\0\0\x01\x01\x02\x03\x04",
    ] {
        let passed = [header, &packet].concat();
        assert_eq!(response_sqlstate(&send_raw(listed.rw, &passed).await), "57P03");
        let refused = text(&send_raw(other.rw, &passed).await);
        assert!(refused.contains("127.0.0.1, which is not in proxy_protocol_from"), "{refused}");
    }
    let refused = text(&send_raw(listed.rw, &packet).await);
    assert!(refused.contains("no PROXY header received from 127.0.0.1"), "{refused}");
    assert_eq!(response_sqlstate(&send_raw(other.rw, &packet).await), "57P03");
    // TLS starts after the PROXY header.
    let cert = TestCertificate::new();
    listed.certificate.send_replace(Some(cert.certificate.clone()));
    let mut stream = connect(listed.rw).await;
    stream.write_all(b"PROXY UNKNOWN\r\n").await.expect("write to the socket");
    let mut stream =
        cert.handshake(stream, &[b"postgresql"]).await.expect("complete the TLS handshake");
    stream.write_all(&packet).await.expect("write to the socket");
    assert_eq!(response_sqlstate(&read_until_closed(&mut stream).await), "57P03");
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_passthrough_reaches_the_server() {
    let (a, cert) = (Postgres::primary(), TestCertificate::new());
    let b = a.standby();
    let proxy =
        TestProxy::start(|settings| settings.clusters[0].encryption = Encryption::Passthrough);
    proxy.certificate.send_replace(Some(TestCertificate::new().certificate));
    let unreachable =
        quorate_proxy::ServerEndpoint { name: "c".to_owned(), address: free_address().to_string() };
    proxy.set_routes(ClusterRoutes {
        standbys: vec![standby_route(unreachable), standby_route(b.endpoint())],
        ..routes_with_primary(1, &a.endpoint())
    });
    let (rw, ro) = (proxy.rw.port(), proxy.ro.port());
    // A server's refusal of TLS is passed through as well.
    assert_eq!(psql(rw, "sslmode=prefer", PORT_QUERY), Ok(a.port.to_string()));
    assert!(psql(rw, "sslmode=require", PORT_QUERY).unwrap_err().contains("does not support SSL"));

    let root = tempfile::NamedTempFile::new().expect("create a temporary file");
    std::fs::write(&root, &cert.pem).expect("write the certificate");
    let verified =
        format!("sslmode=verify-ca sslrootcert={} channel_binding=require", root.path().display());
    for (server, port) in [(&a, rw), (&b, ro)] {
        server.require_tls(&cert.pem, &cert.key);
        until("the server accepts TLS connections", async || {
            psql(server.port, &verified, PORT_QUERY).is_ok()
        })
        .await;
        assert_eq!(psql(port, &verified, PORT_QUERY), Ok(server.port.to_string()));
    }
    assert_eq!(psql(rw, &verified, "SELECT repeat('x', 9000000)").map(|x| x.len()), Ok(9_000_000));

    let other = a.superuser().await;
    let sleeper = async || {
        let mut psql = psql_command(rw, &verified, "SELECT pg_sleep(60)");
        let child = psql.stderr(std::process::Stdio::piped()).spawn().expect("psql");
        let sleeps = "SELECT count(*)::text FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        until("the query is in pg_sleep", async || query_value(&other, sleeps).await == "1").await;
        child
    };
    let stderr_of = |child: std::process::Child| {
        String::from_utf8(child.wait_with_output().expect("wait for psql").stderr).expect("UTF-8")
    };
    let canceled = sleeper().await;
    let interrupt = format!("kill -INT {}", canceled.id());
    assert!(
        std::process::Command::new("sh").args(["-c", &interrupt]).status().expect("sh").success()
    );
    assert!(stderr_of(canceled).contains("canceling statement"));
    let cut = sleeper().await;
    proxy.set_routes(ClusterRoutes { ended: true, ..routes_with_primary(1, &a.endpoint()) });
    assert!(stderr_of(cut).contains("connection to server was lost"));
}
