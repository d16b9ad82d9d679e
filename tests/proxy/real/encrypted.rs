//! Tests of TLS to clients and servers, and of the PROXY protocol.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_proxy::{
    Authority, Certificate, Cluster, Encryption, Network, ServerEncryption, Settings,
};
use quorate_servers::proxied_postgres::{Postgres, psql, psql_command};
use rcgen::{CertificateParams, KeyPair};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tokio_rustls::{TlsConnector, rustls};

use crate::{
    PORT, SOON, Way, ask, cancel, code, enter, follows, free, led_by, raw, refused, start, until,
};

pub const ASKS: &[u8] = b"\0\0\0\x08\x04\xd2\x16\x2f";

/// A self-signed certificate for 127.0.0.1.
pub struct Own {
    pub pem: String,
    pub key: String,
    pub shown: Certificate,
    roots: RootCertStore,
}

impl Own {
    pub fn new() -> Own {
        let key = KeyPair::generate().expect("a key");
        let own = CertificateParams::new(["127.0.0.1".to_owned()]).expect("a name");
        let own = own.self_signed(&key).expect("a certificate");
        let shown = Certificate::read(&own.pem(), &key.serialize_pem()).expect("a certificate");
        let mut roots = RootCertStore::empty();
        roots.add(own.der().clone()).expect("a certificate");
        Own { pem: own.pem(), key: key.serialize_pem(), shown, roots }
    }

    /// Performs a client TLS handshake, either after an SSLRequest or directly.
    pub async fn greet(
        &self,
        stream: TcpStream,
        speaks: &[&[u8]],
    ) -> std::io::Result<TlsStream<TcpStream>> {
        #[allow(deprecated)]
        let provider = Arc::new(ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider);
        let config = config.with_safe_default_protocol_versions().expect("a version");
        let mut config = config.with_root_certificates(self.roots.clone()).with_no_client_auth();
        config.alpn_protocols = speaks.iter().map(|name| name.to_vec()).collect();
        let name = rustls::pki_types::ServerName::try_from("127.0.0.1").expect("a name");
        TlsConnector::from(Arc::new(config)).connect(name, stream).await
    }
}

async fn connect(port: SocketAddr) -> TcpStream {
    TcpStream::connect(port).await.expect("a way")
}

/// Reads until the peer closes the connection.
async fn hear(stream: &mut (impl AsyncRead + Unpin)) -> Vec<u8> {
    let mut heard = Vec::new();
    let end = tokio::time::timeout(SOON, stream.read_to_end(&mut heard)).await;
    let _ = end.expect("an end");
    heard
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_encrypt_as_with_postgresql_itself() {
    let a = Postgres::primary();
    let (own, next) = (Own::new(), Own::new());
    let way = Way::with(|settings| settings.clusters[0].verifiers = Some(a.source()));
    way.tell(led_by(1, &a.server()));
    let dir = tempfile::tempdir().expect("a directory");
    let root = dir.path().join("root.crt");
    std::fs::write(&root, &own.pem).expect("a file");
    let sure = format!("sslmode=verify-full sslrootcert={}", root.display());
    let port = way.rw.port();
    let ask = |more: &str| psql(port, more, "SELECT 'here'");

    // Without a certificate, TLS is neither available nor required.
    assert!(ask("sslmode=require").is_err_and(|why| why.contains("does not support SSL")));
    assert_eq!(ask("sslmode=prefer").as_deref(), Ok("here"));
    way.certificate.send_replace(Some(own.shown.clone()));
    for more in ["sslmode=disable", "sslmode=prefer", "sslmode=require", &sure] {
        assert_eq!(ask(more).as_deref(), Ok("here"), "{more}");
    }
    // Channel binding uses the proxy's certificate.
    let bound = format!("{sure} channel_binding=require");
    assert_eq!(ask(&bound).as_deref(), Ok("here"));
    assert_eq!(ask("sslmode=require channel_binding=disable").as_deref(), Ok("here"));
    way.certificate.send_replace(Some(next.shown.clone()));
    assert!(ask(&sure).is_err_and(|why| why.contains("certificate")));
    way.certificate.send_replace(Some(own.shown.clone()));

    // Direct TLS, as in PostgreSQL 17 clients, requires ALPN.
    let packet = start(b"user\0app\0\0");
    let mut direct = own.greet(connect(way.rw).await, &[b"postgresql"]).await.expect("TLS");
    direct.write_all(&packet).await.expect("room");
    let mut first = [0; 1];
    direct.read_exact(&mut first).await.expect("an answer");
    assert_eq!(&first, b"R");
    if let Ok(mut nameless) = own.greet(connect(way.rw).await, &[]).await {
        let _ = nameless.write_all(&packet).await;
        assert_eq!(hear(&mut nameless).await, b"");
    }

    // A client that disconnects while waiting for a server is released.
    let waits = Way::with(|_| {});
    waits.certificate.send_replace(Some(own.shown.clone()));
    let mut impatient = own.greet(connect(waits.rw).await, &[b"postgresql"]).await.expect("TLS");
    impatient.write_all(&packet).await.expect("room");
    impatient.shutdown().await.expect("an end");
    assert_eq!(hear(&mut impatient).await, b"");
    tokio::time::timeout(SOON / 4, waits.proxy.emptied()).await.expect("who leaves is forgotten");

    // Plaintext injected between the SSLRequest and the handshake is rejected.
    let answer = raw(way.rw, &[ASKS, &packet].concat()).await;
    assert_eq!(code(&answer), "08P01");
}

/// The servers accept only TLS connections.
#[tokio::test(flavor = "multi_thread")]
async fn the_way_to_servers_is_encrypted_where_they_can() {
    const SSL: &str = "SELECT ssl::text FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
    let a = Postgres::primary();
    let (own, shown) = (Own::new(), Own::new());
    a.encrypt(&own.pem, &own.key);
    let b = a.standby();
    let way = |change: &dyn Fn(&mut Settings)| {
        let way = Way::with(|settings| {
            settings.wait = Duration::from_secs(2);
            change(settings);
        });
        way.certificate.send_replace(Some(shown.shown.clone()));
        way.tell(led_by(1, &a.server()));
        way
    };
    let never = way(&|settings| settings.server_encryption = ServerEncryption::Disable);
    assert_eq!(refused(never.rw, "app").await.0, "28000");

    // A standalone proxy, which has no verifiers.
    let pool = free();
    let host = way(&|settings| settings.clusters[0].pool = Some(pool));
    assert_eq!(ask(&enter(host.rw).await, SSL).await, "true");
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
    let why = psql(port, "sslmode=require password=another", SSL).unwrap_err();
    assert!(why.contains("password authentication failed"), "{why}");
    assert!(psql(port, "sslmode=require channel_binding=require", SSL).is_err());

    // The server must prove its identity, by its certificate or by channel binding.
    let sure = way(&|settings| settings.server_encryption = ServerEncryption::Verify);
    let (state, why) = refused(sure.rw, "app").await;
    assert!(state == "57P03" && why.contains("not by the authority"), "{why}");
    assert_eq!(psql(sure.rw.port(), "sslmode=require", SSL).as_deref(), Ok("true"));
    sure.authority.send_replace(Some(Authority::read(&own.pem).expect("a certificate")));
    assert_eq!(ask(&enter(sure.rw).await, SSL).await, "true");

    // `pg_hba.conf` can also forbid TLS.
    a.lets_in("hostssl", "hostnossl");
    let plain = async {
        while psql(port, "sslmode=require", SSL).as_deref() != Ok("false") {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(SOON, plain).await.expect("it is asked again without encryption");
    assert_eq!(ask(&enter(host.rw).await, SSL).await, "false");
    a.lets_in("hostnossl", "hostssl");
    let encrypted = async {
        while psql(port, "sslmode=require", SSL).as_deref() != Ok("true") {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(SOON, encrypted).await.expect("and with it");

    // A client crash must not cause errors in the server log.
    let dies = "\\! kill -9 $PPID";
    assert!(psql(port, "sslmode=require", dies).is_err());
    assert_eq!(psql(port, "sslmode=require", SSL).as_deref(), Ok("true"));
    let log = a.log();
    assert!(!log.contains("SSL error") && !log.contains("could not receive"), "{log}");

    // A node's proxy, which has verifiers.
    let node = way(&|settings| {
        settings.server_encryption = ServerEncryption::Verify;
        settings.clusters[0].verifiers = Some(a.source());
    });
    let bound = "sslmode=require channel_binding=require";
    assert_eq!(psql(node.rw.port(), bound, SSL).as_deref(), Ok("true"));
    // The client's own connection has to satisfy `hostssl`, unless the rules are not enforced.
    assert_eq!(refused(node.rw, "app").await.0, "28000");
    let node = way(&|settings| {
        settings.server_encryption = ServerEncryption::Verify;
        settings.clusters[0].verifiers = Some(a.source());
        settings.clusters[0].enforce_hba = false;
    });
    let client = enter(node.rw).await;
    cancel(node.rw, &client).await;
    node.drain(led_by(1, &a.server())).await;
    a.stop();
    b.promote();
    node.tell(led_by(2, &b.server()));
    assert_eq!(ask(&client, PORT).await, b.port.to_string());
    assert_eq!(ask(&client, SSL).await, "true");
}

#[tokio::test(flavor = "multi_thread")]
async fn who_does_not_encrypt_can_be_refused() {
    let own = Own::new();
    let way = Way::with(|settings| {
        settings.encryption_required = true;
        settings.wait = Duration::from_millis(100);
        settings.login = Duration::from_millis(500);
    });
    let ask = |more: &str| psql(way.rw.port(), more, "SELECT 1").unwrap_err();
    let why = ask("sslmode=disable");
    assert!(why.contains("encrypted connections only") && why.contains("its log"), "{why}");
    way.certificate.send_replace(Some(own.shown.clone()));
    let why = ask("sslmode=disable");
    assert!(why.contains("encrypted connections only") && why.contains("sslmode=require"), "{why}");
    let why = ask("sslmode=require");
    assert!(why.contains("takes writes"), "{why}");
    // Most clients send cancel requests without TLS, which leaks nothing.
    let cancel = b"\0\0\0\x10\x04\xd2\x16\x2e\0\0\0\x07abcd";
    assert_eq!(raw(way.rw, cancel).await, b"");
    let mut stream = connect(way.rw).await;
    stream.write_all(ASKS).await.expect("room");
    assert_eq!(stream.read_u8().await.expect("an answer"), b'S');
    let mut stream = own.greet(stream, &[]).await.expect("TLS");
    stream.write_all(cancel).await.expect("room");
    // The proxy sends `close_notify`. Anything else is an error for the client.
    assert_eq!(stream.read(&mut [0]).await.expect("an end in order"), 0);
    // The login timeout also limits the TLS handshake.
    let mut stream = connect(way.rw).await;
    stream.write_all(ASKS).await.expect("room");
    assert_eq!(hear(&mut stream).await, b"S");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_load_balancer_says_whose_a_connection_is() {
    let balanced = |from: &str| {
        let balancers = vec![Network { address: from.parse().expect("an address"), bits: 8 }];
        Way::with(|settings| {
            settings.balancers = balancers;
            settings.wait = Duration::from_millis(100);
        })
    };
    let (listed, other) = (balanced("127.0.0.0"), balanced("10.0.0.0"));
    let packet = start(b"user\0app\0\0");
    let text = |answer: &[u8]| String::from_utf8_lossy(answer).into_owned();
    for header in [
        &b"PROXY TCP4 10.0.0.7 10.0.0.1 40000 6432\r\n"[..],
        b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\x0a\0\0\x07\x0a\0\0\x01\x01\x02\x03\x04",
    ] {
        let passed = [header, &packet].concat();
        assert_eq!(code(&raw(listed.rw, &passed).await), "57P03");
        let refused = text(&raw(other.rw, &passed).await);
        assert!(refused.contains("127.0.0.1, which is not in proxy_protocol_from"), "{refused}");
    }
    let refused = text(&raw(listed.rw, &packet).await);
    assert!(refused.contains("no PROXY header came from 127.0.0.1"), "{refused}");
    assert_eq!(code(&raw(other.rw, &packet).await), "57P03");
    // TLS starts after the PROXY header.
    let own = Own::new();
    listed.certificate.send_replace(Some(own.shown.clone()));
    let mut stream = connect(listed.rw).await;
    stream.write_all(b"PROXY UNKNOWN\r\n").await.expect("room");
    let mut stream = own.greet(stream, &[b"postgresql"]).await.expect("TLS");
    stream.write_all(&packet).await.expect("room");
    assert_eq!(code(&hear(&mut stream).await), "57P03");
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_can_encrypt_with_the_server_itself() {
    let (a, own) = (Postgres::primary(), Own::new());
    let b = a.standby();
    let way = Way::with(|settings| settings.clusters[0].encryption = Encryption::Pass);
    way.certificate.send_replace(Some(Own::new().shown));
    let gone = quorate_proxy::Server { name: "c".to_owned(), address: free().to_string() };
    way.tell(Cluster {
        standbys: vec![follows(gone), follows(b.server())],
        ..led_by(1, &a.server())
    });
    let (rw, ro) = (way.rw.port(), way.ro.port());
    // A server's refusal of TLS is passed through as well.
    assert_eq!(psql(rw, "sslmode=prefer", PORT), Ok(a.port.to_string()));
    assert!(psql(rw, "sslmode=require", PORT).unwrap_err().contains("does not support SSL"));

    let root = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&root, &own.pem).expect("room");
    let sure =
        format!("sslmode=verify-ca sslrootcert={} channel_binding=require", root.path().display());
    for (server, port) in [(&a, rw), (&b, ro)] {
        server.encrypt(&own.pem, &own.key);
        until("it encrypts", async || psql(server.port, &sure, PORT).is_ok()).await;
        assert_eq!(psql(port, &sure, PORT), Ok(server.port.to_string()));
    }
    assert_eq!(psql(rw, &sure, "SELECT repeat('x', 9000000)").map(|x| x.len()), Ok(9_000_000));

    let other = a.superuser().await;
    let sleeper = async || {
        let mut psql = psql_command(rw, &sure, "SELECT pg_sleep(60)");
        let child = psql.stderr(std::process::Stdio::piped()).spawn().expect("psql");
        let sleeps = "SELECT count(*)::text FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        until("it sleeps", async || ask(&other, sleeps).await == "1").await;
        child
    };
    let said = |child: std::process::Child| {
        String::from_utf8(child.wait_with_output().expect("an end").stderr).expect("text")
    };
    let cancelled = sleeper().await;
    let interrupt = format!("kill -INT {}", cancelled.id());
    assert!(
        std::process::Command::new("sh").args(["-c", &interrupt]).status().expect("sh").success()
    );
    assert!(said(cancelled).contains("canceling statement"));
    let cut = sleeper().await;
    way.tell(Cluster { ended: true, ..led_by(1, &a.server()) });
    assert!(said(cut).contains("connection to server was lost"));
}
