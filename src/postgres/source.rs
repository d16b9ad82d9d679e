//! A superuser's session on a server that a cluster follows, or is about to follow.
//!
//! Everything goes through SQL, because the server may be on a host without Quorate.

pub mod access;
mod demotion;
pub(crate) mod fence;
pub mod inventory;
mod login;
pub mod primary_search;
pub mod unsafe_setting;

use std::time::Duration;

use quorate_config::Address;
use quorate_pgwire::quote;
use quorate_types::{Lsn, SystemId};
use tokio_postgres::Config;
use tokio_postgres::error::SqlState;

use crate::auth::credentials::Login;
use crate::auth::login_fallback::DEFAULT_DATABASE;
use crate::sql::connection::{APPLICATION_NAME, Connection, Error, Row, SQL_OPTIONS};
use crate::sql::session::single_row;
pub use demotion::Demoter;
pub use login::LoginPolicy;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Overrides the settings of the role and the database that would change our statements.
const OPTIONS: &str = "-c statement_timeout=0 -c lock_timeout=10000 \
    -c default_transaction_read_only=off -c synchronous_commit=local";

/// A session waits through prompts and long checkpoints. Older servers lack these timeouts.
const DISABLE_TIMEOUTS: &str = "SELECT set_config(name, '0', false) FROM pg_settings \
    WHERE name IN ('idle_session_timeout', 'transaction_timeout')";

/// A standby's timeline is that of its minimum recovery point or last restartpoint.
const STATE: &str = "\
SELECT system_identifier AS id, NOT pg_is_in_recovery() AS is_primary,
 current_setting('server_version_num')::int / 10000 AS major,
 CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END AS lsn,
 CASE WHEN pg_is_in_recovery() THEN greatest(timeline_id, min_recovery_end_timeline)
  ELSE ('x' || substr(pg_walfile_name(pg_current_wal_flush_lsn()), 1, 8))::bit(32)::bigint END AS timeline,
 coalesce(current_setting('quorate.role', true), '') <> '' AS is_member
FROM pg_control_system(), pg_control_checkpoint(), pg_control_recovery()";

/// A server's identity, role and progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServerState {
    pub system_id: SystemId,
    pub major: u32,
    pub is_primary: bool,
    /// Whether Quorate runs the server.
    pub is_member: bool,
    /// The primary's timeline, or a lower bound of the one that a standby replays.
    pub timeline: u64,
    /// The primary's flush LSN, or a standby's replay LSN.
    pub lsn: Lsn,
}

/// A superuser's connection over TCP.
pub struct SourceSession {
    pub address: Address,
    login: Login,
    policy: LoginPolicy,
    connection: Connection,
}

impl SourceSession {
    /// Connects to the database `postgres`, with TLS if the server offers it.
    pub async fn open(
        address: &Address,
        login: &Login,
        policy: LoginPolicy,
    ) -> Result<Self, Error> {
        Self::open_database(address, login, policy, DEFAULT_DATABASE).await
    }

    async fn open_database(
        address: &Address,
        login: &Login,
        policy: LoginPolicy,
        name: &str,
    ) -> Result<Self, Error> {
        let connect = |more_options: &str| {
            let mut config = Config::new();
            config.dbname(name).options(format!("{SQL_OPTIONS} {OPTIONS} {more_options}"));
            config.user(login.user()).password(login.password().reveal());
            config.application_name(APPLICATION_NAME);
            Box::pin(login::connect(address, config, policy))
        };
        let opening = async {
            let first = connect("").await;
            match &first {
                // A login trigger may have failed. Servers before PostgreSQL 17 reject this option.
                Err(Error::Server { code, .. }) if code != SqlState::INVALID_PASSWORD.code() => {
                    connect("-c event_triggers=off").await.or(first)
                }
                _ => first,
            }
        };
        let opened = tokio::time::timeout(CONNECT_TIMEOUT, opening).await;
        let connection = opened.unwrap_or(Err(Error::Timeout(CONNECT_TIMEOUT)))?;
        connection.query(DISABLE_TIMEOUTS, CONNECT_TIMEOUT).await?;
        Ok(Self { address: address.clone(), login: login.clone(), policy, connection })
    }

    pub(crate) async fn query(&self, sql: &str) -> Result<Vec<Row>, Error> {
        self.connection.query(sql, QUERY_TIMEOUT).await
    }

    /// Returns the column `value` of every row.
    pub(crate) async fn values(&self, sql: &str) -> Result<Vec<String>, Error> {
        self.query(sql).await?.iter().map(|row| row.parse("value")).collect()
    }

    pub async fn setting(&self, name: &str) -> Result<String, Error> {
        let sql = format!("SELECT current_setting({}) AS value", quote::literal(name));
        single_row(self.query(&sql).await?)?.parse("value")
    }

    pub async fn state(&self) -> Result<ServerState, Error> {
        let row = single_row(self.connection.query(STATE, CONNECT_TIMEOUT).await?)?;
        Ok(ServerState {
            system_id: SystemId(row.parse::<i64>("id")?.cast_unsigned()),
            major: row.parse("major")?,
            is_primary: row.flag("is_primary")?,
            is_member: row.flag("is_member")?,
            timeline: row.parse("timeline")?,
            lsn: row.lsn("lsn")?,
        })
    }

    /// Reads a file on the server's host. Returns `None` if it does not exist.
    pub(crate) async fn read_file(&self, path: &str) -> Result<Option<Vec<u8>>, Error> {
        let path = quote::literal(path);
        let sql = format!(
            "SELECT encode(pg_read_binary_file({path}, 0, size, true), 'hex') AS value \
             FROM pg_stat_file({path}, true) WHERE size IS NOT NULL"
        );
        let invalid = || Error::InvalidColumn("value".to_owned());
        let decode = |text: String| quorate_types::hex::decode(&text).ok_or_else(invalid);
        self.values(&sql).await?.pop().map(decode).transpose()
    }

    pub async fn has_tablespaces(&self) -> Result<bool, Error> {
        Ok(!self.query("SELECT FROM pg_tablespace WHERE oid >= 16384").await?.is_empty())
    }

    /// Writes all dirty buffers, so that a shutdown has few left.
    pub async fn checkpoint(&self, timeout: Duration) -> Result<(), Error> {
        self.connection.query("CHECKPOINT", timeout).await.map(drop)
    }

    /// Returns the WAL segments that wait for `archive_command`, oldest first.
    pub async fn unarchived_segments(&self) -> Result<Vec<String>, Error> {
        let sql = "SELECT left(name, 24) COLLATE \"C\" AS value FROM pg_ls_dir('pg_wal/archive_status') name \
                   WHERE name ~ '^[0-9A-F]{24}[.]ready$' AND current_setting('archive_mode') <> 'off' \
                   ORDER BY 1";
        self.values(sql).await
    }

    /// Has a primary archive a segment that it received as a standby. Returns `false` if it lacks the
    /// segment, or does not archive. A marker keeps a repeated call from archiving it twice. It holds for
    /// one timeline, like the queue.
    pub async fn queue_for_archiving(&self, segment: &str) -> Result<bool, Error> {
        let marker = format!("queued{}", self.state().await?.timeline);
        if self.read_file(&format!("pg_wal/archive_status/{segment}.{marker}")).await?.is_some() {
            return Ok(true);
        }
        let exists = format!(
            "SELECT FROM pg_ls_waldir() WHERE name = {} AND current_setting('archive_mode') <> 'off'",
            quote::literal(segment)
        );
        if self.query(&exists).await?.is_empty() {
            return Ok(false);
        }
        self.set_archive_status(
            segment,
            &format!(": >>$s.done && mv $s.done $s.ready && : >$s.{marker}"),
        )
        .await?;
        // A checkpoint may have removed it meanwhile.
        let is_queued = !self.query(&exists).await?.is_empty();
        if !is_queued {
            self.remove_queued_marker(segment).await?;
        }
        // This wakes the archiver.
        self.reload().await?;
        Ok(is_queued)
    }

    /// Removes a segment from the archiver's queue.
    pub async fn mark_archived(&self, segment: &str) -> Result<(), Error> {
        self.set_archive_status(segment, ": >>$s.ready && mv $s.ready $s.done").await
    }

    pub async fn remove_queued_marker(&self, segment: &str) -> Result<(), Error> {
        self.set_archive_status(segment, "rm -f $s.queued*").await
    }

    /// Runs a shell script in `archive_status`, with the segment's name in `$s`.
    async fn set_archive_status(&self, segment: &str, script: &str) -> Result<(), Error> {
        // The name comes from another server, and goes into a shell command.
        if !segment.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(Error::InvalidColumn("the name of a WAL segment".to_owned()));
        }
        let command = format!("cd pg_wal/archive_status && s={segment} && {script} && exec sync .");
        self.run_script(&command).await
    }

    /// Runs a shell script in the server's data directory.
    async fn run_script(&self, script: &str) -> Result<(), Error> {
        let sql = format!("COPY (SELECT WHERE false) TO PROGRAM {}", quote::literal(script));
        self.query(&sql).await.map(drop)
    }

    /// Drops a physical replication slot, if it exists and is not in use.
    pub async fn drop_unused_slot(&self, name: &str) -> Result<(), Error> {
        let sql = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots \
                   WHERE slot_type = 'physical' AND NOT active AND slot_name =";
        self.query(&format!("{sql} {}", quote::literal(name))).await.map(drop)
    }

    /// Sets a parameter with `ALTER SYSTEM`, and reloads the configuration.
    pub async fn alter_system(&self, name: &'static str, value: &str) -> Result<(), Error> {
        self.hide_statements().await?;
        self.query(&format!("ALTER SYSTEM SET {name} = {}", quote::literal(value))).await?;
        self.reload().await
    }

    async fn reload(&self) -> Result<(), Error> {
        self.query("SELECT pg_reload_conf()").await.map(drop)
    }
}
