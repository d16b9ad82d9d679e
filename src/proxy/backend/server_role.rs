//! Detects whether a server is a primary or a standby, from the parameters it reports at login or
//! else by a query.

use std::time::Duration;

use quorate_pgwire::frames::{HEADER_BYTES, message};
use quorate_pgwire::protocol::{backend, frontend};
use tokio::time::sleep;

use crate::auth::login::LoginFailure;
use crate::message_stream::MessageStream;

/// Bounds of the growing interval for checking whether a newly promoted primary accepts writes yet.
const HOLD_POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const HOLD_POLL_INTERVAL_MAX: Duration = Duration::from_millis(50);
/// Maximum wait for a newly promoted primary, which starts out read-only, to accept writes. That
/// takes milliseconds, unless it first skips WAL for logical consumers.
const WRITE_HOLD_TIMEOUT: Duration = Duration::from_secs(3);

/// Query for the recovery and read-only state, which servers before PostgreSQL 14 do not report at
/// login, and for the source of a read-only default. Every name is schema-qualified because the
/// client may have set `search_path`.
const ROLE_QUERY: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; \
                        SELECT pg_catalog.pg_is_in_recovery(), s.setting, s.source FROM \
                        pg_catalog.pg_show_all_settings() s WHERE s.name OPERATOR(pg_catalog.=) \
                        'default_transaction_read_only'";

/// Every waiting login repeats this query while the new primary needs its CPUs. [`ROLE_QUERY`] would
/// format all settings each time.
const HOLD_QUERY: &str = "SHOW default_transaction_read_only";

/// Whether a server reports being a primary or a standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServerRole {
    /// The server is a primary that accepts writes.
    Primary,
    /// The server was promoted but does not accept writes yet.
    WritesHeld,
    /// The server is a standby in recovery.
    Standby,
    /// The server did not report whether it is a primary or a standby.
    Unknown,
}

/// Role-related ParameterStatus values that a server sent at login.
#[derive(Debug, Default)]
pub(crate) struct RoleParameters {
    in_recovery: Option<bool>,
    read_only: Option<bool>,
}

impl RoleParameters {
    pub(crate) fn observe(&mut self, tag: u8, body: &[u8]) {
        let mut words = body.split(|b| *b == 0);
        match (tag, words.next(), words.next()) {
            (backend::PARAMETER_STATUS, Some(b"in_hot_standby"), Some(value)) => {
                self.in_recovery = Some(value == b"on")
            }
            (backend::PARAMETER_STATUS, Some(b"default_transaction_read_only"), Some(value)) => {
                self.read_only = Some(value == b"on");
            }
            _ => {}
        }
    }

    /// Derives from the reported parameters whether a server is a primary or a standby. A read-only
    /// default may also come from the client or its database role.
    pub(crate) fn role(&self, client_read_only: bool) -> ServerRole {
        match (self.in_recovery, self.read_only) {
            (Some(true), _) => ServerRole::Standby,
            (Some(false), Some(false)) => ServerRole::Primary,
            (Some(false), Some(true)) if client_read_only => ServerRole::Primary,
            _ => ServerRole::Unknown,
        }
    }
}

/// Queries a server's role, retrying while writes are held after a promotion. Asynchronous messages
/// are appended to `for_client`.
pub(crate) async fn detect_role(
    server: &mut MessageStream,
    for_client: &mut Vec<u8>,
    on_io_error: impl Fn(std::io::Error) -> LoginFailure,
) -> Result<ServerRole, LoginFailure> {
    let (mut sql, mut waited) = (ROLE_QUERY, Duration::ZERO);
    loop {
        let role = query_role(server, sql, for_client, &on_io_error).await?;
        if role != ServerRole::WritesHeld || waited >= WRITE_HOLD_TIMEOUT {
            return Ok(role);
        }
        let interval = (waited / 10).clamp(HOLD_POLL_INTERVAL_MIN, HOLD_POLL_INTERVAL_MAX);
        sleep(interval).await;
        (sql, waited) = (HOLD_QUERY, waited + interval);
    }
}

/// Queries a server's role once. Asynchronous messages are appended to `for_client`.
async fn query_role(
    server: &mut MessageStream,
    sql: &str,
    for_client: &mut Vec<u8>,
    on_io_error: impl Fn(std::io::Error) -> LoginFailure,
) -> Result<ServerRole, LoginFailure> {
    let query = message(frontend::QUERY, &[sql.as_bytes(), &[0]].concat());
    server.send(&query).await.map_err(&on_io_error)?;
    let mut role = ServerRole::Unknown;
    loop {
        let (tag, response) = server.read_message().await.map_err(&on_io_error)?;
        match tag {
            backend::READY_FOR_QUERY => return Ok(role),
            backend::ERROR_RESPONSE => return Err(LoginFailure::ServerError(response)),
            backend::PARAMETER_STATUS | backend::NOTICE_RESPONSE => for_client.extend(response),
            backend::DATA_ROW => role = role_from_row(&parse_data_row(&response[HEADER_BYTES..])),
            _ => {}
        }
    }
}

/// Interprets the result of [`ROLE_QUERY`] or [`HOLD_QUERY`].
fn role_from_row(row: &[Option<&[u8]>]) -> ServerRole {
    match row {
        [Some(b"t"), ..] => ServerRole::Standby,
        // Quorate holds writes through the configuration files. A role or database may be
        // permanently read-only.
        [_, Some(b"on"), Some(b"configuration file")] | [Some(b"on")] => ServerRole::WritesHeld,
        _ => ServerRole::Primary,
    }
}

/// Parses the columns of a DataRow (PostgreSQL manual, section 55.7).
pub(crate) fn parse_data_row(body: &[u8]) -> Vec<Option<&[u8]>> {
    let mut rest = body.get(2..).unwrap_or_default();
    let mut out = Vec::new();
    while let Some((length, after)) = rest.split_first_chunk::<4>() {
        let length = i32::from_be_bytes(*length);
        match usize::try_from(length).ok().and_then(|n| after.split_at_checked(n)) {
            Some((value, after)) => {
                out.push(Some(value));
                rest = after;
            }
            None => {
                out.push(None);
                rest = after;
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn role_follows_parameters_and_query() {
        let role = |pairs: &[(&str, &str)], client| {
            let mut parameters = RoleParameters::default();
            for (name, value) in pairs {
                parameters
                    .observe(backend::PARAMETER_STATUS, format!("{name}\0{value}\0").as_bytes());
            }
            parameters.role(client)
        };
        let (recovery, reads) = ("in_hot_standby", "default_transaction_read_only");
        assert_eq!(role(&[(recovery, "on"), (reads, "off")], false), ServerRole::Standby);
        assert_eq!(role(&[(recovery, "off"), (reads, "off")], false), ServerRole::Primary);
        assert_eq!(role(&[(recovery, "off"), (reads, "on")], true), ServerRole::Primary);
        // A query is needed to find the source of a read-only default, and always before PostgreSQL
        // 14.
        assert_eq!(role(&[(recovery, "off"), (reads, "on")], false), ServerRole::Unknown);
        assert_eq!(role(&[("server_version", "13.4")], false), ServerRole::Unknown);
        let queried = |row: [&str; 3]| role_from_row(&row.map(|v| Some(v.as_bytes())));
        assert_eq!(queried(["t", "on", "configuration file"]), ServerRole::Standby);
        assert_eq!(queried(["f", "on", "configuration file"]), ServerRole::WritesHeld);
        assert_eq!(queried(["f", "on", "user"]), ServerRole::Primary);
        assert_eq!(queried(["f", "off", "default"]), ServerRole::Primary);
    }

    #[test]
    fn parses_data_rows() {
        let row = b"\0\x03\0\0\0\x01a\xff\xff\xff\xff\0\0\0\0";
        assert_eq!(parse_data_row(row), [Some(&b"a"[..]), None, Some(&b""[..])]);
        assert!(parse_data_row(b"").is_empty() && parse_data_row(b"\0\x01\0\0").is_empty());
    }
}
