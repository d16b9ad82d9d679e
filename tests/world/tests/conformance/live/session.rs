//! SQL sessions with real servers.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::runtime::Runtime;
use tokio_postgres::{AsyncMessage, CancelToken, Client, NoTls, SimpleQueryMessage};

use crate::servers::Outcome;

/// Timeout for connecting, and for statements other than writes.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A session for statements that return without waiting.
pub struct Session {
    client: Client,
    warnings: Arc<Mutex<Vec<String>>>,
}

impl Session {
    /// Connects to the server on `port`.
    pub fn open(runtime: &Runtime, port: u16) -> Result<Self, String> {
        let mut config = tokio_postgres::Config::new();
        config.host("127.0.0.1").port(port).user("postgres").dbname("postgres");
        config.application_name("conformance");
        let warnings = Arc::new(Mutex::new(Vec::new()));
        let collected = Arc::clone(&warnings);
        let client = runtime.block_on(async {
            let connect = tokio::time::timeout(RESPONSE_TIMEOUT, config.connect(NoTls));
            let (client, mut connection) = connect
                .await
                .map_err(|_| "connection timed out".to_owned())?
                .map_err(|e| describe_error(&e))?;
            tokio::spawn(async move {
                while let Some(Ok(message)) =
                    std::future::poll_fn(|cx| connection.poll_message(cx)).await
                {
                    if let AsyncMessage::Notice(notice) = message
                        && notice.severity() == "WARNING"
                    {
                        collected.lock().unwrap().push(notice.message().to_owned());
                    }
                }
            });
            Ok::<_, String>(client)
        })?;
        Ok(Self { client, warnings })
    }

    /// Runs a statement and returns the rows as text, with NULL as an empty string.
    pub fn query(&self, runtime: &Runtime, sql: &str) -> Result<Vec<Vec<String>>, String> {
        let response = runtime.block_on(async {
            let query = self.client.simple_query(sql);
            tokio::time::timeout(RESPONSE_TIMEOUT, query)
                .await
                .map_err(|_| format!("query timed out: {sql}"))
        })?;
        let messages = response.map_err(|e| describe_error(&e))?;
        let row = |message: SimpleQueryMessage| match message {
            SimpleQueryMessage::Row(row) => {
                Some((0..row.len()).map(|i| row.get(i).unwrap_or_default().to_owned()).collect())
            }
            _ => None,
        };
        Ok(messages.into_iter().filter_map(row).collect())
    }

    /// Dedicates the session to one statement that may block.
    pub fn into_statement(self, runtime: &Runtime, sql: String) -> BlockingStatement {
        let pid = self.query(runtime, "SELECT pg_backend_pid()").unwrap()[0][0].parse().unwrap();
        let cancel = self.client.cancel_token();
        BlockingStatement { pid, cancel, sql, session: Some(self), outcome: Arc::default() }
    }
}

/// A statement that may block, with its session.
pub struct BlockingStatement {
    /// PID of the backend that executes it.
    pub pid: i32,
    sql: String,
    cancel: CancelToken,
    /// Present until the statement is sent.
    session: Option<Session>,
    outcome: Arc<Mutex<Option<Outcome>>>,
}

impl BlockingStatement {
    /// Returns the session. Panics if the statement was already sent.
    pub fn session(&self) -> &Session {
        self.session.as_ref().expect("the statement is not sent yet")
    }

    pub fn send(&mut self, runtime: &Runtime) {
        let session = self.session.take().expect("a statement is sent once");
        let (sql, response) = (self.sql.clone(), Arc::clone(&self.outcome));
        runtime.spawn(async move {
            let result = match session.client.batch_execute(&sql).await {
                Ok(()) if session.warnings.lock().unwrap().is_empty() => Outcome::Acknowledged,
                Ok(()) => Outcome::Warned,
                Err(e) if is_error(&e) => Outcome::Refused,
                Err(_) => Outcome::Lost,
            };
            *response.lock().unwrap() = Some(result);
        });
    }

    /// Returns the outcome, or `None` while the statement is pending.
    pub fn outcome(&self) -> Option<Outcome> {
        *self.outcome.lock().unwrap()
    }

    /// Sends a cancel request.
    pub fn cancel(&self, runtime: &Runtime) {
        runtime.block_on(self.cancel.cancel_query(NoTls)).unwrap();
    }
}

/// Checks for severity ERROR: the statement failed, but the session survives.
fn is_error(error: &tokio_postgres::Error) -> bool {
    error.as_db_error().is_some_and(|e| e.severity() == "ERROR")
}

/// Formats an error, using the server's severity and message if present.
fn describe_error(error: &tokio_postgres::Error) -> String {
    match error.as_db_error() {
        Some(cause) => format!("{}: {}", cause.severity(), cause.message()),
        None => error.to_string(),
    }
}
