//! PostgreSQL client connections for tests.

use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_types::lock::MutexExt;
use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::{AsyncMessage, Client, Config, NoTls, SimpleQueryMessage};

use crate::STEP_TIMEOUT;
use crate::address::SQL_PORT;
use crate::config::SUPERUSER_PASSWORD;
use crate::node::Node;
use crate::programs::CLIENT_TIMEOUT;

/// Name of the unprivileged application role.
pub const APP_USER: &str = "app";
pub const APP_PASSWORD: &str = "an-application-of-tests";
/// [`APP_PASSWORD`] with one SCRAM iteration instead of 4,096, because writers log in constantly.
pub(crate) const APP_VERIFIER: &str = "SCRAM-SHA-256$1:cXVvcmF0ZS10ZXN0LWFwcA==$\
    837NGTShabfzRrj/OLX/vU8hE3SfRHH1KDXsMWdcoj8=:IbU4CUv2MhUwrPqLBQmsVSCyAdfrBPrsG7LyEs0ENW0=";

/// Host and port of a server.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Endpoint {
    pub host: String,
    pub port: u16,
}

/// Returns an application's connection settings for all `endpoints`. With `read_write`, it picks
/// the first writable host, like `target_session_attrs=read-write` in libpq.
pub fn application(endpoints: &[Endpoint], read_write: bool) -> Config {
    let mut config = Config::new();
    for endpoint in endpoints {
        config.host(&endpoint.host).port(endpoint.port);
    }
    config.user(APP_USER).password(APP_PASSWORD).dbname("postgres");
    config.application_name("test").connect_timeout(Duration::from_secs(1));
    if read_write {
        config.target_session_attrs(TargetSessionAttrs::ReadWrite);
    }
    config
}

/// Returns the superuser's connection settings, through the node's Unix socket.
pub fn superuser(node: &Node) -> Config {
    let mut config = Config::new();
    config.host_path(node.socket_dir()).port(SQL_PORT).user("postgres");
    config.password(SUPERUSER_PASSWORD).dbname("postgres").application_name("test superuser");
    config.connect_timeout(Duration::from_secs(5));
    config
}

/// An open connection that collects the server's notices.
pub struct Conn {
    client: Client,
    notices: Arc<Mutex<Vec<String>>>,
}

impl Conn {
    pub async fn open(config: &Config) -> Result<Conn, tokio_postgres::Error> {
        let connected = tokio::time::timeout(CLIENT_TIMEOUT, config.connect(NoTls)).await;
        let (client, mut connection) = connected.expect("the login ends in time")?;
        let notices = Arc::new(Mutex::new(Vec::new()));
        let sink = notices.clone();
        // The task exits when the client is dropped.
        tokio::spawn(async move {
            while let Some(Ok(message)) = poll_fn(|cx| connection.poll_message(cx)).await {
                let text = match message {
                    AsyncMessage::Notice(it) => format!("{}: {}", it.severity(), it.message()),
                    AsyncMessage::Notification(it) => format!("{}: {}", it.channel(), it.payload()),
                    _ => continue,
                };
                sink.lock_unpoisoned().push(text);
            }
        });
        Ok(Conn { client, notices })
    }

    pub fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Returns the notices and notifications received since the last call.
    pub fn take_notices(&self) -> Vec<String> {
        std::mem::take(&mut self.notices.lock_unpoisoned())
    }

    /// Runs statements and returns all rows as text.
    pub async fn rows(&self, sql: &str) -> Result<Vec<Vec<String>>, tokio_postgres::Error> {
        let row = |message: SimpleQueryMessage| match message {
            SimpleQueryMessage::Row(row) => {
                Some((0..row.len()).map(|i| row.get(i).unwrap_or_default().to_owned()).collect())
            }
            _ => None,
        };
        Ok(self.client.simple_query(sql).await?.into_iter().filter_map(row).collect())
    }

    /// Runs a statement that makes the agent stop this server, possibly before the reply is sent.
    pub async fn must_or_disconnect(&self, sql: &str) {
        match tokio::time::timeout(STEP_TIMEOUT, self.rows(sql)).await {
            Ok(Ok(_)) => {}
            Ok(Err(e)) => {
                let is_refused = e.as_db_error().is_some_and(|e| e.severity() == "ERROR");
                assert!(!is_refused, "{sql}: {e:?}");
            }
            Err(_) => panic!("{sql}: timed out after {STEP_TIMEOUT:?}"),
        }
    }

    /// Runs statements that must succeed within the timeout. Returns the first column of the first
    /// row, or an empty string if there is none.
    pub async fn must(&self, sql: &str) -> String {
        let rows = match tokio::time::timeout(STEP_TIMEOUT, self.rows(sql)).await {
            Ok(rows) => rows.unwrap_or_else(|e| panic!("{sql}: {e:?}")),
            Err(_) => panic!("{sql}: timed out after {STEP_TIMEOUT:?}"),
        };
        rows.into_iter().next().and_then(|r| r.into_iter().next()).unwrap_or_default()
    }
}
