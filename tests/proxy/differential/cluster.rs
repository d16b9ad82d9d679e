//! The servers and the proxy that programs run against.

use std::net::SocketAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use quorate_config::{Consistency, Encryption, PoolSettings, PrimaryReads, ServerEncryption};
use quorate_proxy::{ClusterSettings, Proxy, Routes, Settings, StandbyRoute, TlsSources};
use quorate_servers::proxied_postgres::{PASSWORD, Postgres, USER, free_port};
use sha2::{Digest as _, Sha256};
use tokio::sync::watch;

use crate::connection::Connection;
use crate::monitor::Monitor;
use crate::step::Login;
use crate::{timeout, wait_until};

pub const POOL_SIZE: usize = 2;
/// The role that programs rename, recreate and restrict.
pub const GUEST: &str = "guest";

/// The port that clients connect to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Port {
    Direct,
    Rw,
    Pool,
    Auto,
}

impl Port {
    pub fn is_pooled(self) -> bool {
        matches!(self, Port::Pool | Port::Auto)
    }
}

/// A SCRAM verifier of [`PASSWORD`] with one iteration, which keeps thousands of logins cheap.
fn verifier(salt: usize) -> String {
    let hmac = |key: &[u8], text: &[u8]| {
        let mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts any key length");
        mac.chain_update(text).finalize().into_bytes()
    };
    let salt = format!("{salt:016}");
    let salted = hmac(PASSWORD.as_bytes(), &[salt.as_bytes(), &[0, 0, 0, 1]].concat());
    let stored_key = STANDARD.encode(Sha256::digest(hmac(&salted, b"Client Key")));
    let server_key = STANDARD.encode(hmac(&salted, b"Server Key"));
    format!("SCRAM-SHA-256$1:{}${stored_key}:{server_key}", STANDARD.encode(salt))
}

pub fn create_guest(salt: usize) -> String {
    format!(
        "CREATE ROLE {GUEST} LOGIN PASSWORD '{}'; GRANT CONNECT ON DATABASE postgres TO {GUEST}",
        verifier(salt)
    )
}

fn loopback(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

fn superuser(server: &Postgres) -> Connection {
    let login = Login { user: "postgres", password: "", parameters: Vec::new() };
    Connection::login(loopback(server.port), &login).0
}

pub struct Cluster {
    pub admin: Connection,
    pub monitor: Monitor,
    /// Holds a snapshot during a run, so that pruning causes no recovery conflict on the standby.
    horizon: Connection,
    pub standby: Option<Postgres>,
    pub primary: Postgres,
    pub resolve_commits: bool,
    /// The total of all runs, on the primary.
    pub skipped_inspections: u64,
}

/// The address of one run, and the proxy behind it if there is one.
pub struct Endpoint {
    pub address: SocketAddr,
    pub proxy: Option<Proxy>,
    _routes: Option<watch::Sender<Arc<Routes>>>,
}

impl Cluster {
    pub fn start(with_standby: bool) -> Cluster {
        let primary = Postgres::primary();
        let mut admin = superuser(&primary);
        let hba_file = admin.query("SHOW hba_file").remove(0);
        let rules = std::fs::read_to_string(&hba_file).expect("pg_hba.conf");
        std::fs::write(hba_file, format!("{rules}host all {GUEST} all scram-sha-256\n"))
            .expect("pg_hba.conf");
        admin.query(&format!("ALTER ROLE {USER} PASSWORD '{}'", verifier(0)));
        admin.query("ALTER SYSTEM SET autovacuum = off");
        let standby = with_standby.then(|| primary.standby());
        if with_standby {
            // A standby may lag behind other clients' writes. Without lag, every read has one
            // correct answer.
            admin.query("ALTER SYSTEM SET synchronous_commit = remote_apply");
            admin.query("ALTER SYSTEM SET synchronous_standby_names = '*'");
        }
        admin.query("SELECT pg_reload_conf()");
        wait_until(|| {
            let sql = "SELECT current_setting('autovacuum') || count(*) FROM pg_stat_replication \
                       WHERE sync_state = 'sync'";
            let state = admin.query(sql).remove(0);
            (state == format!("off{}", u8::from(with_standby))).then_some(()).ok_or(state)
        })
        .expect("the configuration is reloaded");
        let monitor = Monitor::new(superuser(&primary), standby.as_ref().map(superuser));
        Cluster {
            admin,
            monitor,
            horizon: superuser(&primary),
            standby,
            primary,
            resolve_commits: false,
            skipped_inspections: 0,
        }
    }

    /// Recreates the schema and the roles, and starts a new proxy if the port needs one.
    pub fn prepare_run(&mut self, port: Port) -> Endpoint {
        self.monitor.terminate_backends("");
        wait_until(|| self.monitor.check_backends(0, 0)).expect("all backends exit");
        self.horizon.query("ROLLBACK");
        self.admin.query(include_str!("schema.sql"));
        self.admin.query(&format!("ALTER ROLE {USER} RESET ALL; {}", create_guest(0)));
        self.horizon.query("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT");
        match port {
            Port::Direct => {
                Endpoint { address: loopback(self.primary.port), proxy: None, _routes: None }
            }
            _ => self.start_proxy(port),
        }
    }

    pub fn start_proxy(&self, port: Port) -> Endpoint {
        let address = loopback(free_port());
        let cluster = ClusterSettings {
            name: "main".to_owned(),
            rw: (port == Port::Rw).then_some(address),
            ro: None,
            pool: (port == Port::Pool).then_some(address),
            auto: (port == Port::Auto).then_some(address),
            lag_bytes_max: None,
            lag_ms_max: None,
            primary_reads: PrimaryReads::Fallback,
            consistency: Consistency::Session,
            encryption: Encryption::Terminate,
            enforce_hba: true,
            resolve_commits: self.resolve_commits,
            verifiers: Some(self.primary.verifier_source()),
        };
        let settings = Settings {
            clusters: vec![cluster],
            clients_max: 100,
            user_clients_max: None,
            address_clients_max: None,
            pool_size: POOL_SIZE,
            pool: PoolSettings::default(),
            // Shorter than the clients' timeout, so that an exhausted pool reports itself.
            wait_timeout: timeout() * 3 / 4,
            login_timeout: timeout(),
            drain_timeout: timeout(),
            retire_after: None,
            paused: Vec::new(),
            login: quorate_config::LoginSettings::default(),
            encryption_required: false,
            server_encryption: ServerEncryption::Disable,
            proxy_protocol_from: Vec::new(),
            threads: 2,
        };
        let standbys = self.standby.iter().map(|standby| StandbyRoute {
            server: standby.endpoint(),
            lag_bytes: Some(0),
            lag_ms: Some(0),
            noloadbalance: false,
        });
        let cluster = quorate_proxy::ClusterRoutes {
            epoch: 1,
            primary: Some(self.primary.endpoint()),
            standbys: standbys.collect(),
            ..Default::default()
        };
        let clusters = [("main".to_owned(), cluster)].into();
        let (routes, receiver) = watch::channel(Arc::new(Routes { clusters }));
        let trust = TlsSources {
            login_certificate: watch::channel(None).1,
            certificate: watch::channel(None).1,
            authority: watch::channel(None).1,
        };
        let proxy = Proxy::start(&settings, receiver, trust, false).expect("start the proxy");
        Endpoint { address, proxy: Some(proxy), _routes: Some(routes) }
    }
}

impl Endpoint {
    /// Counts the inspections that the pools of the server with this port have skipped.
    pub fn skipped_inspections(&self, server: u16) -> u64 {
        let pools =
            self.proxy.iter().flat_map(|proxy| proxy.stats().pools("main", &Default::default()));
        let of_server = pools.filter(|pool| pool.address.ends_with(&format!(":{server}")));
        of_server.map(|pool| pool.stats.skipped_inspections).sum()
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        if let Some(proxy) = self.proxy.take() {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("create a runtime").block_on(proxy.shutdown());
        }
    }
}
