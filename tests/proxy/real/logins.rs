//! Logins through the proxy, compared with direct logins to PostgreSQL.

mod certificates;
mod outdated_member;
mod passwords;
mod replaced_objects;
mod slow_server;
mod unix_socket;

use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;
use std::time::Duration;

use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, ScramSha256};
use quorate_config::{Encryption, Network};
use quorate_pgwire::protocol::{authentication, backend, field, frontend, ssl_response};
use quorate_proxy::{ClusterRoutes, Settings};
use quorate_servers::proxied_postgres::{PASSWORD, Postgres, USER};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio_postgres::Client;

use crate::tls::{SSL_REQUEST, TestCertificate};
use crate::{
    PORT_QUERY, TEST_TIMEOUT, TestProxy, config, connect_app, free_address, query_value,
    routes_with_primary, send_raw, until,
};

trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> Duplex for S {}

/// The SQLSTATE and the primary message.
type Error = (String, String);

/// A login at the level of the protocol.
#[derive(Clone)]
struct Login<'a> {
    /// The client connects from 127.0.0.x.
    host: u8,
    user: &'a str,
    database: &'a str,
    password: &'a [u8],
    tls: Option<&'a TestCertificate>,
    minor_version: u8,
    parameters: &'a [(&'a str, &'a str)],
    proxy_header: &'a str,
}

const LOGIN: Login<'static> = Login {
    host: 1,
    user: USER,
    database: "postgres",
    password: PASSWORD.as_bytes(),
    tls: None,
    minor_version: 0,
    parameters: &[],
    proxy_header: "",
};

/// A login as observed by the client.
struct ObservedLogin {
    stream: Box<dyn Duplex>,
    /// The bodies of NegotiateProtocolVersion messages.
    negotiations: Vec<Vec<u8>>,
    /// The first authentication request.
    request: Vec<u8>,
    /// The salt and the iteration count of SCRAM.
    salt: String,
    cancel_key: Vec<u8>,
    /// The field types of the ErrorResponse.
    error_fields: Vec<u8>,
    result: Result<(), Error>,
}

impl ObservedLogin {
    async fn send(&mut self, tag: u8, body: &[u8]) {
        let length = (body.len() as u32 + 4).to_be_bytes();
        self.stream
            .write_all(&[&[tag], &length[..], body].concat())
            .await
            .expect("write to the socket");
        self.stream.flush().await.expect("flush the socket");
    }

    async fn receive(&mut self) -> (u8, Vec<u8>) {
        let read = async {
            let tag = self.stream.read_u8().await?;
            let mut body = vec![0; self.stream.read_u32().await? as usize - 4];
            self.stream.read_exact(&mut body).await.map(|_| (tag, body))
        };
        tokio::time::timeout(TEST_TIMEOUT, read)
            .await
            .expect("a message arrives in time")
            .expect("read a protocol message")
    }

    /// The only value that a query returns, or its error.
    async fn value(&mut self, sql: &str) -> String {
        assert_eq!(self.result, Ok(()));
        self.send(frontend::QUERY, format!("{sql}\0").as_bytes()).await;
        let mut value = String::new();
        loop {
            match self.receive().await {
                (backend::DATA_ROW, row) => value = String::from_utf8_lossy(&row[6..]).into_owned(),
                (backend::ERROR_RESPONSE, body) => return format!("{:?}", error(&body)),
                (backend::READY_FOR_QUERY, _) => return value,
                _ => {}
            }
        }
    }

    fn was_asked_for_password(&self) -> bool {
        self.request != [0; 4]
    }
}

fn error(body: &[u8]) -> Error {
    let value = |wanted: u8| {
        let found = body.split(|b| *b == 0).find_map(|field| field.strip_prefix(&[wanted]));
        String::from_utf8_lossy(found.unwrap_or_default()).into_owned()
    };
    (value(field::CODE), value(field::MESSAGE))
}

async fn connect_from(host: u8, to: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().expect("create a socket");
    socket.bind((IpAddr::from([127, 0, 0, host]), 0).into()).expect("bind the source address");
    socket.connect(to).await.expect("open a TCP connection")
}

impl Login<'_> {
    async fn attempt(&self, to: SocketAddr) -> ObservedLogin {
        let mut tcp = connect_from(self.host, to).await;
        tcp.write_all(self.proxy_header.as_bytes()).await.expect("write to the socket");
        let mut stream: Box<dyn Duplex> = match self.tls {
            Some(certificate) => {
                tcp.write_all(SSL_REQUEST).await.expect("write to the socket");
                assert_eq!(tcp.read_u8().await.expect("read the response"), ssl_response::ACCEPTED);
                Box::new(certificate.handshake(tcp, &[]).await.expect("complete the TLS handshake"))
            }
            None => Box::new(tcp),
        };
        let pairs = [&[("user", self.user), ("database", self.database)], self.parameters].concat();
        let pairs: String =
            pairs.iter().map(|(name, value)| format!("{name}\0{value}\0")).collect();
        let mut packet = crate::startup_packet(format!("{pairs}\0").as_bytes());
        packet[7] = self.minor_version;
        stream.write_all(&packet).await.expect("write to the socket");
        stream.flush().await.expect("flush the socket");
        let mut outcome = ObservedLogin {
            stream,
            negotiations: Vec::new(),
            request: Vec::new(),
            salt: String::new(),
            cancel_key: Vec::new(),
            error_fields: Vec::new(),
            result: Ok(()),
        };
        let mut scram = ScramSha256::new(self.password, ChannelBinding::unsupported());
        loop {
            match outcome.receive().await {
                (backend::NEGOTIATE_PROTOCOL_VERSION, body) => {
                    assert!(
                        outcome.request.is_empty(),
                        "protocol negotiation must precede authentication"
                    );
                    outcome.negotiations.push(body);
                }
                (backend::AUTHENTICATION, body) => {
                    self.answer(&mut outcome, &mut scram, &body).await
                }
                (backend::BACKEND_KEY_DATA, body) => outcome.cancel_key = body,
                (backend::ERROR_RESPONSE, body) => {
                    let fields = body.split(|b| *b == 0);
                    outcome.error_fields =
                        fields.filter_map(|field| field.first().copied()).collect();
                    outcome.result = Err(error(&body));
                    return outcome;
                }
                (backend::READY_FOR_QUERY, _) => return outcome,
                _ => {}
            }
        }
    }

    async fn answer(&self, outcome: &mut ObservedLogin, scram: &mut ScramSha256, request: &[u8]) {
        if outcome.request.is_empty() {
            outcome.request = request.to_vec();
        }
        let data = &request[4..];
        let answer = match u32::from(request[3]) {
            authentication::OK => return,
            authentication::CLEARTEXT_PASSWORD => [self.password, b"\0"].concat(),
            authentication::MD5_PASSWORD => {
                let salt = data.try_into().expect("the MD5 request has a 4-byte salt");
                (md5_hash(self.user.as_bytes(), self.password, salt) + "\0").into_bytes()
            }
            authentication::SASL => {
                let is_bound = String::from_utf8_lossy(data).contains("PLUS");
                assert!(!is_bound || self.tls.is_some(), "channel binding offered without TLS");
                let length = (scram.message().len() as u32).to_be_bytes();
                [b"SCRAM-SHA-256\0", &length[..], scram.message()].concat()
            }
            authentication::SASL_CONTINUE => {
                let text = String::from_utf8_lossy(data);
                outcome.salt =
                    text.split_once(',').expect("the server-first-message has a salt").1.to_owned();
                scram.update(data).expect("process the server-first-message");
                scram.message().to_vec()
            }
            authentication::SASL_FINAL => {
                return scram.finish(data).expect("verify the server's SCRAM signature");
            }
            other => panic!("unexpected authentication request {other}"),
        };
        outcome.send(frontend::PASSWORD, &answer).await;
    }

    async fn result(&self, to: SocketAddr) -> Result<(), Error> {
        self.attempt(to).await.result
    }

    /// Asserts that the login is refused with 28000 and a message that contains `text`.
    async fn assert_refused(&self, to: SocketAddr, text: &str) {
        let (code, message) = self.result(to).await.expect_err(text);
        assert!(code == "28000" && message.contains(text), "{code} {message}");
    }
}

/// A primary with TLS, and a superuser session that outlives changes of the rules.
struct Fixture {
    postgres: Postgres,
    admin: Client,
    certificate: TestCertificate,
    direct: SocketAddr,
}

/// A proxy and all its ports.
struct Ports {
    proxy: TestProxy,
    all: [SocketAddr; 4],
}

impl Fixture {
    async fn new(setup: &str) -> Self {
        let (postgres, certificate) = (Postgres::primary(), TestCertificate::new());
        postgres.require_tls(&certificate.pem, &certificate.key);
        let admin = postgres.superuser().await;
        for statement in setup.replace("$PW", &format!("PASSWORD '{PASSWORD}'")).split(';') {
            admin.batch_execute(statement).await.expect(statement);
        }
        let direct = ([127, 0, 0, 1], postgres.port).into();
        let fixture = Self { postgres, admin, certificate, direct };
        fixture.set_rules("host all all all scram-sha-256").await;
        fixture
    }

    /// Logs in. The proxy words its refusals like PostgreSQL 14, so those of 13 are reworded.
    async fn outcome(&self, login: &Login<'_>, to: SocketAddr) -> Result<(), Error> {
        let result = login.result(to).await;
        if to != self.direct || self.postgres.major() >= 14 {
            return result;
        }
        let user = format!("user \"{}\"", login.user);
        let with_database = format!("{user}, database \"{}\"", login.database);
        let mut changes = vec![("SSL off", "no encryption"), ("SSL on", "SSL encryption")];
        if login.parameters.contains(&("replication", "database")) {
            changes.extend([
                ("for replication connection from", "for"),
                ("replication connection", "connection"),
                (&user, &with_database),
            ]);
        }
        let reword =
            |text| changes.iter().fold(text, |text: String, (old, new)| text.replace(old, new));
        result.map_err(|(code, text)| (code, reword(text)))
    }

    async fn write_rules(&self, rules: &str) {
        let file = query_value(&self.admin, "SHOW hba_file").await;
        std::fs::write(file, format!("local all all trust\n{rules}\n")).expect("pg_hba.conf");
    }

    async fn set_rules(&self, rules: &str) {
        const LOADED: &str = "SELECT pg_conf_load_time()::text";
        self.write_rules(rules).await;
        let before = query_value(&self.admin, LOADED).await;
        self.admin
            .batch_execute("SELECT pg_reload_conf()")
            .await
            .expect("reload the configuration");
        until("PostgreSQL has reloaded its configuration", async || {
            query_value(&self.admin, LOADED).await != before
        })
        .await;
        // The postmaster accepts a connection only after it has signaled every backend.
        let mut probe = connect_from(1, self.direct).await;
        probe.write_all(SSL_REQUEST).await.expect("write to the socket");
        probe.read_u8().await.expect("read the response");
    }

    async fn backends(&self, user: &str) -> usize {
        let sql = format!("SELECT count(*)::text FROM pg_stat_activity WHERE usename = '{user}'");
        query_value(&self.admin, &sql).await.parse().expect("parse the number")
    }

    /// Switches over to `next`, and checks that each session continues there as its user.
    async fn switch_over(
        &self,
        proxy: &TestProxy,
        next: &Postgres,
        sessions: Vec<(&str, ObservedLogin)>,
    ) {
        proxy.drain(self.cluster(None)).await;
        self.postgres.stop();
        next.promote();
        proxy.set_routes(routes_with_primary(2, &next.endpoint()));
        for (user, mut session) in sessions {
            let found = session.value("SELECT session_user || ' ' || inet_server_port()").await;
            assert_eq!(found, format!("{user} {}", next.port));
        }
    }

    /// A proxy on the host of the member.
    fn node(&self, change: impl FnOnce(&mut Settings)) -> Ports {
        self.proxy(None, |settings| {
            settings.clusters[0].verifiers = Some(self.postgres.verifier_source());
            change(settings);
        })
    }

    /// A proxy that gets `rules` from the control plane.
    fn proxy(&self, rules: Option<&str>, change: impl FnOnce(&mut Settings)) -> Ports {
        let (pool, auto) = (free_address(), free_address());
        let proxy = TestProxy::start(|settings| {
            (settings.clusters[0].pool, settings.clusters[0].auto) = (Some(pool), Some(auto));
            change(settings);
        });
        proxy.certificate.send_replace(Some(self.certificate.certificate.clone()));
        proxy.set_routes(self.cluster(rules));
        Ports { all: [proxy.rw, proxy.ro, pool, auto], proxy }
    }

    fn cluster(&self, rules: Option<&str>) -> ClusterRoutes {
        let hba = rules.map(|rules| rules.lines().map(str::to_owned).collect());
        ClusterRoutes { hba, ..routes_with_primary(1, &self.postgres.endpoint()) }
    }
}

fn unmovable_users(proxy: &TestProxy) -> Vec<String> {
    let sessions = proxy.inner.stats().cluster_stats().remove(0).sessions.into_iter();
    let unmovable = sessions.filter(|session| session.unmovable_reason.is_some());
    unmovable.map(|session| session.client.user).collect()
}

fn behind_balancer(settings: &mut Settings) {
    settings.proxy_protocol_from = vec![Network { address: [127, 0, 0, 99].into(), bits: 32 }];
}

fn balanced(proxy_header: &str) -> Login<'_> {
    Login { host: 99, proxy_header, ..LOGIN }
}

const REMOTE: &str = "PROXY TCP4 10.1.2.3 10.0.0.1 40000 6432\r\n";

#[tokio::test(flavor = "multi_thread")]
async fn hba_rules_match_as_in_postgresql() {
    let long = "l".repeat(63);
    let fixture = Fixture::new(&format!(
        "CREATE ROLE staff; CREATE ROLE team NOINHERIT IN ROLE staff; \
         CREATE ROLE anna LOGIN REPLICATION IN ROLE team $PW; CREATE ROLE \"all\" LOGIN $PW; \
         CREATE ROLE boss LOGIN SUPERUSER $PW; CREATE ROLE \"a, \"\"b\" LOGIN $PW; \
         CREATE ROLE {long} LOGIN $PW; CREATE DATABASE anna; CREATE DATABASE staff"
    ))
    .await;
    fixture
        .set_rules(&format!(
            "host all,replication all 127.0.0.1/32 scram-sha-256\n\
             hostssl all anna 127.0.0.2/32 scram-sha-256 # a comment\n\
             hostnossl all anna, boss 127.0.0.3/32 md5\n\
             hostgssenc all all 127.0.0.0/8 reject\n\
             hostnogssenc sameuser all 127.0.0.4 255.255.255.255 scram-sha-256\n\
             host samerole all 127.0.0.5/32 scram-sha-256\n\
             host all +staff 127.0.0.6/31 scram-sha-256\n\
             host all \"all\",\"+staff\",\"a, \"\"b\" 127.0.0.8/32 scram-sha-256\n\
             host replication all 127.0.0.9/32 scram-sha-256\n\
             host \"replication\",\"sameuser\" all 127.0.0.10/32 scram-sha-256\n\
             host all /^a.*a$ 127.0.0.10/32 scram-sha-256\n\
             host all all ::ffff:127.0.0.11/128 scram-sha-256\n\
             host all all samehost scram-sha-256\n\
             host staff,replication all 127.0.0.12/32 reject\n\
             host all {long} 127.0.0.12/32 reject\n\
             host all all 127.9.9.12 255.0.0.255 scram-sha-256\n\
             host anna boss samenet scram-sha-256"
        ))
        .await;
    let node = fixture.node(|_| {});
    let too_long = format!("{long}x");
    let mut logins = Vec::new();
    for (user, database) in [
        ("anna", "anna"),
        ("anna", "staff"),
        ("boss", "staff"),
        ("boss", "anna"),
        ("all", "postgres"),
        ("a, \"b", "postgres"),
        (&too_long, "postgres"),
    ] {
        logins.push(Login { user, database, ..LOGIN });
    }
    let anna = Login { user: "anna", ..LOGIN };
    logins.push(Login { tls: Some(&fixture.certificate), ..anna });
    logins.push(Login { parameters: &[("database", "staff")], ..anna });
    logins.push(Login { parameters: &[("replication", "true")], ..anna });
    logins.push(Login { parameters: &[("replication", "database")], ..anna });
    let (mut admitted, mut refused) = (0, 0);
    for host in 2..=12 {
        for (number, login) in logins.iter().enumerate() {
            let login = Login { host, ..*login };
            let expected = fixture.outcome(&login, fixture.direct).await;
            // Refusals are cheap, so every port is checked. Successful logins rotate through the
            // ports, and only `rw_port` serves replication.
            let replicates = login.parameters.iter().any(|(name, _)| *name == "replication");
            let ports = match expected {
                _ if replicates => &node.all[..1],
                Ok(()) => std::slice::from_ref(&node.all[admitted % 4]),
                Err(_) => &node.all[..],
            };
            for port in ports {
                let found = fixture.outcome(&login, *port).await;
                assert_eq!(found, expected, "login {number} from .{host}");
            }
            *(if expected.is_ok() { &mut admitted } else { &mut refused }) += 1;
        }
    }
    assert!(admitted > 20 && refused > 20, "{admitted} admitted, {refused} refused");
}

#[tokio::test(flavor = "multi_thread")]
async fn hba_rules_change_when_postgresql_reloads_them() {
    const PROXY: &str = "host all all 127.0.0.1/32 scram-sha-256";
    let fixture = Fixture::new("").await;
    let (node, lax) = (fixture.node(|_| {}), fixture.node(|s| s.clusters[0].enforce_hba = false));
    let other = Login { host: 2, ..LOGIN };
    let agree = async |login: &Login<'_>, is_admitted: bool| {
        let expected = fixture.outcome(login, fixture.direct).await;
        assert_eq!(expected.is_ok(), is_admitted, "{expected:?}");
        assert_eq!(fixture.outcome(login, node.proxy.rw).await, expected);
    };
    agree(&other, true).await;
    fixture.write_rules(PROXY).await;
    agree(&other, true).await;
    fixture.set_rules(PROXY).await;
    agree(&other, false).await;
    assert_eq!(other.result(lax.proxy.rw).await, Ok(()));
    // The proxy replaces a dead connection to its member at once, whatever settings the superuser
    // has.
    let disturb = "ALTER ROLE postgres SET search_path = none; ALTER ROLE postgres SET role = app; \
                   SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'hanode proxy'";
    fixture.admin.batch_execute(disturb).await.expect("alter the roles");
    fixture.set_rules("host all all all scram-sha-256").await;
    agree(&other, true).await;
    fixture.set_rules(PROXY).await;
    agree(&other, false).await;
    // PostgreSQL keeps its rules if the new file has an error.
    fixture.set_rules("host all all all scram-sha-256\nhost all all all nonsense").await;
    agree(&other, false).await;

    let names = std::path::PathBuf::from(query_value(&fixture.admin, "SHOW data_directory").await);
    std::fs::write(names.join("names"), "app\n").expect("write the file");
    fixture.set_rules(&format!("{PROXY}\nhost all @names 127.0.0.2/32 scram-sha-256")).await;
    agree(&other, true).await;
    agree(&Login { user: "postgres", ..other }, false).await;

    // Only 127.0.0.1 has a name without DNS.
    let named = "host all app LocalHost reject\nhost all all all scram-sha-256";
    fixture.set_rules(named).await;
    let hosts = std::fs::read_to_string("/etc/hosts").expect("/etc/hosts");
    let name =
        hosts.lines().find_map(|line| line.strip_prefix("127.0.0.1")?.split_whitespace().next());
    let named = named
        .replace("LocalHost", &name.expect("/etc/hosts has a name for the address").to_uppercase());
    fixture.set_rules(&named).await;
    let sqlstate = |result: Result<(), Error>| result.expect_err("the login is refused").0;
    assert_eq!(sqlstate(LOGIN.result(fixture.direct).await), "28000");
    // The server admits the proxy, so the refusal is the proxy's own.
    fixture.set_rules(&format!("hostssl all all all scram-sha-256\n{named}")).await;
    LOGIN.assert_refused(node.proxy.rw, "pg_hba.conf rejects connection").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_client_authenticates_more_weakly_than_its_rule_demands() {
    let fixture = Fixture::new(
        "SET password_encryption = md5; CREATE ROLE old LOGIN $PW; CREATE ROLE plain LOGIN $PW",
    )
    .await;
    let rules = "host all old 127.0.0.1/32 md5\n\
                 host all plain 127.0.0.0/30 password\n\
                 host all all 127.0.0.1/32 trust\n\
                 host all old 127.0.0.3/32 md5\n\
                 host all all 127.0.0.3/32 trust\n\
                 hostssl all all 127.0.0.4/32 scram-sha-256 clientcert=verify-full\n\
                 host all all 127.0.0.5/32 radius radiusservers=127.0.0.1 radiussecrets=unused\n\
                 host all all 127.0.0.6/32 ident\n\
                 host all all all scram-sha-256";
    fixture.set_rules(rules).await;
    let node = fixture.node(|_| {});
    for port in node.all {
        for user in [USER, "postgres", "nobody"] {
            let intruder = Login { host: 2, user, password: b"wrong", ..LOGIN };
            assert_eq!(intruder.result(port).await, intruder.result(fixture.direct).await);
        }
        let outcome = Login { host: 2, ..LOGIN }.attempt(port).await;
        assert!(outcome.result.is_ok() && outcome.was_asked_for_password());
        let tls = Some(&fixture.certificate);
        Login { host: 4, tls, ..LOGIN }.assert_refused(port, "client certificate").await;
        Login { host: 5, ..LOGIN }.assert_refused(port, "\"radius\"").await;
        Login { host: 6, ..LOGIN }.assert_refused(port, "\"ident\"").await;
        Login { host: 2, user: "old", ..LOGIN }.assert_refused(port, "\"scram-sha-256\"").await;
        assert_eq!(Login { host: 3, user: "old", ..LOGIN }.result(port).await, Ok(()));
        assert_eq!(Login { host: 2, user: "plain", ..LOGIN }.result(port).await, Ok(()));
    }
    let trusted = Login { host: 3, ..LOGIN }.attempt(node.proxy.rw).await;
    assert!(trusted.result.is_ok() && !trusted.was_asked_for_password());

    // Without a member the proxy has no verifiers.
    let host = fixture.proxy(Some(rules), behind_balancer);
    for port in host.all {
        balanced(REMOTE).assert_refused(port, "cannot verify").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn external_authentication_is_used_if_the_server_applies_the_same_method() {
    let fixture = Fixture::new("").await;
    let service = UdpSocket::bind("127.0.0.1:0").await.expect("create a socket");
    let port = service.local_addr().expect("get the local address").port();
    let radius = format!("radius radiusservers=127.0.0.1 radiusports={port} radiussecrets");
    fixture
        .set_rules(&format!(
            "host all all 127.0.0.1/32 {radius}=a\nhost all all 127.0.0.2/32 {radius}=a\n\
             host all all 127.0.0.3/32 {radius}=b\nhost all all 127.0.0.4/32 password"
        ))
        .await;
    let node = fixture.node(|_| {});
    Login { host: 3, ..LOGIN }.assert_refused(node.proxy.rw, "\"radius\"").await;
    Login { host: 4, ..LOGIN }.assert_refused(node.proxy.rw, "\"password\"").await;
    let (login, mut request) = (Login { host: 2, ..LOGIN }, [0; 1024]);
    tokio::select! {
        biased;
        received = service.recv(&mut request) => assert!(received.expect("a RADIUS request") > 0),
        result = login.result(node.proxy.rw) => panic!("no RADIUS request was sent: {result:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_member_the_rules_of_the_control_plane_apply() {
    let fixture = Fixture::new("CREATE ROLE staff ROLE app").await;
    let rules = "host all app 10.1.0.0/16 scram-sha-256\nhost all +staff 10.2.0.0/16 scram-sha-256";
    let host = fixture.proxy(Some(rules), behind_balancer);
    let down = fixture.proxy(Some(rules), |settings| {
        let mut source = fixture.postgres.verifier_source();
        source.socket.set_file_name("no-socket");
        settings.clusters[0].verifiers = Some(source);
        behind_balancer(settings);
    });
    let mapped = "PROXY TCP6 ::ffff:10.1.2.3 ::1 40000 6432\r\n";
    let (staff, stranger) = (REMOTE.replace("10.1.", "10.2."), REMOTE.replace("10.1.", "10.3."));
    for port in host.all.into_iter().chain(down.all) {
        assert_eq!(balanced(REMOTE).result(port).await, Ok(()));
        assert_eq!(balanced(mapped).result(port).await, Ok(()));
        balanced(&stranger)
            .assert_refused(port, "no pg_hba.conf entry for host \"10.3.2.3\"")
            .await;
        let (code, text) = balanced(&staff).result(port).await.expect_err("unknown membership");
        let expected = if down.all.contains(&port) { "57P03" } else { "28000" };
        assert!(code == expected && text.contains("role membership"), "{code} {text}");
    }
    // Loopback clients of an application host count as that host. Those of a node do not.
    assert_eq!(LOGIN.result(host.proxy.rw).await, Ok(()));
    LOGIN.assert_refused(down.proxy.rw, "no pg_hba.conf entry for host \"127.0.0.1\"").await;

    // The server decides a rule that the proxy cannot, if it matches the proxy's connection too.
    let shared = "host all +staff all scram-sha-256";
    fixture.set_rules(shared).await;
    let host = fixture.proxy(Some(shared), behind_balancer);
    assert_eq!(balanced(REMOTE).result(host.proxy.rw).await, Ok(()));
    let outsider = Login { user: "postgres", ..balanced(REMOTE) };
    outsider.assert_refused(host.proxy.rw, "no pg_hba.conf entry").await;

    // An older control plane sends no rules.
    let older = fixture.proxy(None, behind_balancer);
    assert_eq!(balanced(&stranger).result(older.proxy.rw).await, Ok(()));

    // A client that arrives before the rules does not escape them.
    let starting = TestProxy::start(behind_balancer);
    let early = balanced(&stranger);
    tokio::join!(early.assert_refused(starting.rw, "no pg_hba.conf entry"), async {
        until("the client waits", async || starting.inner.stats().cluster_stats()[0].waiting == 1)
            .await;
        starting.set_routes(fixture.cluster(Some(rules)));
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn passed_through_tls_is_checked_by_address() {
    let fixture = Fixture::new("").await;
    let rules = "host all all 127.0.0.1/32 scram-sha-256\nhostssl all app 127.0.0.2/32 scram-sha-256\n\
                 hostnossl all app 127.0.0.3/32 scram-sha-256";
    fixture.set_rules(rules).await;
    let node = fixture.node(|settings| settings.clusters[0].encryption = Encryption::Passthrough);
    let answer = async |host| {
        let mut stream = connect_from(host, node.proxy.rw).await;
        stream.write_all(SSL_REQUEST).await.expect("write to the socket");
        stream.read_u8().await.expect("read the response")
    };
    assert_eq!(
        [answer(2).await, answer(3).await, answer(4).await],
        [ssl_response::ACCEPTED, ssl_response::REFUSED, backend::ERROR_RESPONSE]
    );
    let encrypted = Login { host: 2, tls: Some(&fixture.certificate), ..LOGIN };
    assert_eq!(encrypted.result(node.proxy.rw).await, Ok(()));
    assert_eq!(Login { host: 3, ..LOGIN }.result(node.proxy.rw).await, Ok(()));
    // Inside the tunnel the client could name the role that the server trusts the proxy for.
    fixture.set_rules(&format!("host all postgres 127.0.0.1/32 trust\n{rules}")).await;
    assert_eq!(
        [answer(1).await, answer(2).await],
        [ssl_response::ACCEPTED, backend::ERROR_RESPONSE]
    );
    // Quorate's own rule for replication does not open the tunnel to every address.
    fixture.set_rules(&format!("host replication replicator all scram-sha-256\n{rules}")).await;
    node.proxy.set_routes(fixture.cluster(Some(rules)));
    until("the address is refused", async || answer(4).await == backend::ERROR_RESPONSE).await;
    assert_eq!(answer(2).await, ssl_response::ACCEPTED);
}

#[tokio::test(flavor = "multi_thread")]
async fn protocol_negotiation_and_cancel_keys_are_those_of_postgresql() {
    let fixture = Fixture::new("").await;
    let (node, host) = (fixture.node(|_| {}), fixture.proxy(None, |_| {}));
    let option = [("_pq_.unknown", "on")];
    // With the second rule the proxy has to reconnect without TLS.
    for (kind, tls) in [("host", None), ("host", Some(&fixture.certificate)), ("hostnossl", None)] {
        fixture.set_rules(&format!("{kind} all all all scram-sha-256")).await;
        for (minor_version, parameters) in [(2, &[][..]), (0, &option), (9, &option)] {
            let login = Login { minor_version, parameters, tls, ..LOGIN };
            let expected = login.attempt(fixture.direct).await;
            for port in [node.proxy.rw, node.proxy.ro, host.proxy.rw] {
                let mut outcome = login.attempt(port).await;
                assert_eq!(outcome.result, Ok(()));
                assert_eq!(outcome.negotiations, expected.negotiations);
                assert_eq!(outcome.cancel_key.len(), expected.cancel_key.len());
                if minor_version == 2 {
                    cancel_sleep(&fixture.admin, port, &mut outcome).await;
                }
            }
        }
    }
}

async fn cancel_sleep(admin: &Client, port: SocketAddr, outcome: &mut ObservedLogin) {
    const SLEEPING: &str =
        "SELECT count(*)::text FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    outcome.send(frontend::QUERY, b"SELECT pg_sleep(60)\0").await;
    until("the query runs", async || query_value(admin, SLEEPING).await == "1").await;
    let length = (8 + outcome.cancel_key.len() as u32).to_be_bytes();
    send_raw(port, &[&length[..], b"\x04\xd2\x16\x2e", &outcome.cancel_key].concat()).await;
    loop {
        if let (backend::ERROR_RESPONSE, body) = outcome.receive().await {
            return assert_eq!(error(&body).0, "57014");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_login_does_not_reveal_whether_the_role_exists() {
    let fixture = Fixture::new(
        "CREATE ROLE expired LOGIN $PW VALID UNTIL '2001-01-01'; CREATE ROLE locked $PW; \
         CREATE ROLE passwordless LOGIN",
    )
    .await;
    let node = fixture.node(|_| {});
    for tls in [None, Some(&fixture.certificate)] {
        let wrong = Login { password: b"wrong", tls, ..LOGIN };
        for port in [node.proxy.rw, node.all[2]] {
            let existing = wrong.attempt(port).await;
            for user in ["nobody", "expired", "locked", "passwordless"] {
                let login = Login { user, ..wrong };
                let (outcome, direct) =
                    (login.attempt(port).await, login.attempt(fixture.direct).await);
                assert_eq!(outcome.request, existing.request, "{user}");
                assert_eq!(outcome.error_fields, existing.error_fields, "{user}");
                assert_eq!((outcome.salt, outcome.result), (direct.salt, direct.result), "{user}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_that_the_local_standby_has_not_replayed_can_log_in() {
    let fixture = Fixture::new("").await;
    fixture
        .set_rules("host all,replication postgres all trust\nhost all all all scram-sha-256")
        .await;
    let standby = fixture.postgres.standby();
    let paused = standby.superuser().await;
    paused.batch_execute("SELECT pg_wal_replay_pause()").await.expect("pause WAL replay");
    let create = format!("CREATE ROLE late LOGIN PASSWORD '{PASSWORD}'");
    fixture.admin.batch_execute(&create).await.expect("create the role");
    let node = fixture.proxy(None, |s| s.clusters[0].verifiers = Some(standby.verifier_source()));
    for tls in [None, Some(&fixture.certificate)] {
        assert_eq!(Login { user: "late", tls, ..LOGIN }.result(node.proxy.rw).await, Ok(()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn outdated_memberships_of_the_local_standby_admit_nobody() {
    let fixture = Fixture::new("CREATE ROLE staff ROLE app; CREATE ROLE banned").await;
    let rules = [
        "host all,replication postgres all trust",
        "host all +banned 10.1.0.0/16 reject",
        "host all +staff,late 10.1.0.0/16 scram-sha-256",
        "host all all 127.0.0.1/32 scram-sha-256",
    ];
    fixture.set_rules(&rules.join("\n")).await;
    let standby = fixture.postgres.standby();
    let local = standby.superuser().await;
    let node = fixture.proxy(None, |settings| {
        settings.clusters[0].verifiers = Some(standby.verifier_source());
        behind_balancer(settings);
    });
    let change = async |sql: &str, step: &str| {
        fixture.admin.batch_execute(sql).await.expect(sql);
        let end = query_value(&fixture.admin, "SELECT pg_current_wal_flush_lsn()::text").await;
        let has_it = format!("SELECT (pg_last_wal_{step}_lsn() >= '{end}' IS TRUE)::text");
        until("the standby has the change", async || query_value(&local, &has_it).await == "true")
            .await;
    };
    change("CREATE TABLE locked ()", "replay").await;
    assert_eq!(balanced(REMOTE).result(node.proxy.rw).await, Ok(()));

    local.batch_execute("BEGIN; TABLE locked").await.expect("hold up replay");
    let create =
        format!("DROP TABLE locked; CREATE ROLE late LOGIN PASSWORD '{PASSWORD}' IN ROLE banned");
    change(&create, "receive").await;
    assert_eq!(balanced(REMOTE).result(node.proxy.rw).await, Ok(()), "ordinary lag");
    let late = Login { user: "late", ..balanced(REMOTE) };
    let is_late_admitted = late.result(node.proxy.rw).await.is_ok();

    local.batch_execute("SELECT pg_wal_replay_pause(); END").await.expect("pause replay");
    change("REVOKE staff FROM app", "receive").await;
    assert_eq!(
        (is_late_admitted, balanced(REMOTE).result(node.proxy.rw).await.is_ok()),
        (false, false)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_password_need_not_be_utf8() {
    let password = b"gr\xfc\xdfe";
    let verifier = postgres_protocol::password::scram_sha_256(password);
    let fixture = Fixture::new(&format!("ALTER ROLE app PASSWORD '{verifier}'")).await;
    let login = Login { password, tls: Some(&fixture.certificate), ..LOGIN };
    assert_eq!(login.result(fixture.proxy(None, |_| {}).proxy.rw).await, Ok(()));
}

#[tokio::test(flavor = "multi_thread")]
async fn terminate_instead_of_a_startup_message_closes_silently() {
    assert_eq!(
        send_raw(TestProxy::start(|_| {}).rw, &[frontend::TERMINATE, 0, 0, 0, 4]).await,
        b""
    );
}

/// The messages of all warnings in this process.
static WARNINGS: Mutex<Vec<String>> = Mutex::new(Vec::new());

struct WarningRecorder;

impl tracing::Subscriber for WarningRecorder {
    fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() == tracing::Level::WARN
    }

    fn event(&self, event: &tracing::Event<'_>) {
        event.record(&mut |_: &tracing::field::Field, value: &dyn std::fmt::Debug| {
            WARNINGS.lock().expect("lock the recorded warnings").push(format!("{value:?}"));
        });
    }

    fn new_span(&self, _: &tracing::span::Attributes<'_>) -> tracing::Id {
        tracing::Id::from_u64(1)
    }

    fn record(&self, _: &tracing::Id, _: &tracing::span::Record<'_>) {}
    fn record_follows_from(&self, _: &tracing::Id, _: &tracing::Id) {}
    fn enter(&self, _: &tracing::Id) {}
    fn exit(&self, _: &tracing::Id) {}
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_logins_are_logged_with_the_address_of_the_client() {
    tracing::subscriber::set_global_default(WarningRecorder)
        .expect("install the tracing subscriber");
    let fixture = Fixture::new("").await;
    fixture.set_rules("host all app all scram-sha-256").await;
    let node = fixture.node(behind_balancer);
    let header = REMOTE.replace("10.1.2.3", "10.7.7.7");
    let client = balanced(&header);
    assert_eq!(client.result(node.proxy.rw).await, Ok(()));
    let mut expected = Vec::new();
    for (port, name) in node.all.into_iter().zip(["rw", "ro", "pool", "auto"]) {
        assert!(Login { password: b"wrong", ..client }.result(port).await.is_err());
        expected.push(format!(
            r#"28P01 cluster=main port={name} user="app" database="postgres" reason="password authentication failed for user \"app\"""#
        ));
    }
    assert!(Login { database: "none", ..client }.result(node.proxy.rw).await.is_err());
    expected.push(r#"3D000 cluster=main port=rw user="app" database="none" reason="#.to_owned());
    assert!(Login { user: "x\nclient=10.0.0.1", ..client }.result(node.proxy.rw).await.is_err());
    expected.push(r#"28000 cluster=main port=rw user="x\nclient\x3d10.0.0.1" "#.to_owned());
    let warnings = WARNINGS.lock().expect("lock the recorded warnings").clone();
    let prefix = "login refused: client=10.7.7.7 sqlstate=";
    let lines: Vec<&str> = warnings.iter().filter_map(|line| line.strip_prefix(prefix)).collect();
    assert_eq!(lines.len(), expected.len(), "{lines:#?}");
    for (line, expected) in lines.iter().zip(&expected) {
        assert!(line.starts_with(expected) && !line.contains(['\n']), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_are_reported_while_their_credentials_are_outdated() {
    let fixture = Fixture::new("CREATE ROLE anna LOGIN $PW").await;
    let proxy = fixture.node(|_| {}).proxy;
    let _sessions =
        (connect_app(proxy.rw).await, connect_with_password(proxy.rw, "anna", PASSWORD).await);
    let reported = || unmovable_users(&proxy);
    assert!(reported().is_empty());
    let changes = "ALTER ROLE app PASSWORD 'new'; ALTER ROLE anna VALID UNTIL '2001-01-01'";
    fixture.admin.batch_execute(changes).await.expect("alter the roles");
    until("both roles are reported as outdated", async || reported().len() == 2).await;
    let _newer = connect_with_password(proxy.rw, USER, "new").await;
    until("the new login renews the keys", async || reported() == ["anna"]).await;
    fixture
        .admin
        .batch_execute("ALTER ROLE anna VALID UNTIL 'infinity'")
        .await
        .expect("change the role's access");
    until("the password is valid again", async || reported().is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_are_served_while_the_local_member_hangs() {
    let fixture = Fixture::new("").await;
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let socket = directory.path().join("socket");
    let _never_accepts = tokio::net::UnixListener::bind(&socket).expect("create a socket");
    let source = quorate_proxy::VerifierSource { socket, ..fixture.postgres.verifier_source() };
    let rules = "host all all 127.0.0.1/32 scram-sha-256";
    let node = fixture.proxy(Some(rules), |s| s.clusters[0].verifiers = Some(source));
    for port in node.all {
        assert_eq!(LOGIN.result(port).await, Ok(()));
        Login { host: 2, ..LOGIN }.assert_refused(port, "no pg_hba.conf entry").await;
    }
}

async fn connect_with_password(port: SocketAddr, user: &str, password: &str) -> Client {
    let connected = config(port, user).password(password).connect(tokio_postgres::NoTls).await;
    let (client, connection) = connected.expect("log in");
    tokio::spawn(connection);
    client
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_migrate_with_the_newest_keys_of_their_role() {
    let fixture = Fixture::new("CREATE ROLE anna LOGIN $PW; CREATE ROLE bert LOGIN $PW").await;
    fixture
        .set_rules("host all,replication postgres all trust\nhost all all all scram-sha-256")
        .await;
    let (a, b) = (&fixture.postgres, fixture.postgres.standby());
    let proxy = TestProxy::start(|settings| {
        settings.clusters[0].verifiers = Some(a.verifier_source());
        settings.wait_timeout = Duration::from_secs(10);
    });
    proxy.set_routes(routes_with_primary(1, &a.endpoint()));
    let same = connect_app(proxy.rw).await;
    let anna = connect_with_password(proxy.rw, "anna", PASSWORD).await;
    let bert = connect_with_password(proxy.rw, "bert", PASSWORD).await;
    let hash =
        query_value(&fixture.admin, "SELECT rolpassword FROM pg_authid WHERE rolname = 'bert'")
            .await;
    let changes = format!(
        "ALTER ROLE app PASSWORD 'new'; \
         ALTER ROLE anna RENAME TO anna_old; CREATE ROLE anna LOGIN PASSWORD 'other'; \
         ALTER ROLE bert RENAME TO bert_old; CREATE ROLE bert LOGIN PASSWORD '{hash}'"
    );
    fixture.admin.batch_execute(&changes).await.expect("alter the roles");
    let _newer = (
        connect_with_password(proxy.rw, USER, "new").await,
        connect_with_password(proxy.rw, "anna", "other").await,
    );
    proxy.drain(routes_with_primary(1, &a.endpoint())).await;
    a.stop();
    b.promote();
    proxy.set_routes(routes_with_primary(2, &b.endpoint()));
    assert_eq!(query_value(&same, PORT_QUERY).await, b.port.to_string());
    for replaced in [anna, bert] {
        assert!(replaced.simple_query("SELECT 1").await.is_err());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_rules_apply_although_another_configuration_file_has_an_error() {
    let fixture = Fixture::new("").await;
    let (node, other) = (fixture.node(|_| {}), Login { host: 2, ..LOGIN });
    assert_eq!(other.result(node.proxy.rw).await, Ok(()));
    let file = query_value(&fixture.admin, "SHOW config_file").await;
    let text = std::fs::read_to_string(&file).expect("read the configuration");
    std::fs::write(file, text + "\nwork_men = 1\n").expect("write the configuration");
    fixture.write_rules("host all all 127.0.0.1/32 scram-sha-256").await;
    fixture.admin.batch_execute("SELECT pg_reload_conf()").await.expect("reload the configuration");
    for port in [fixture.direct, node.proxy.rw] {
        until("the client is refused", async || other.result(port).await.is_err()).await;
    }
}
