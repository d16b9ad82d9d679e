//! Queries to another member's server, over TCP, as the rewind user.
//!
//! That user can read little and change nothing. The queries are rare, so each opens its own
//! connection.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_host::resolver;
use quorate_pgwire::quote;
use tokio_postgres::config::{ChannelBinding, SslMode};
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{Config, NoTls, Socket};

use crate::auth::credentials::Login;
use crate::auth::internal_roles::CONNECTION_OPTIONS;
use crate::auth::login_fallback::DEFAULT_DATABASE;
use crate::sql::connection::{APPLICATION_NAME, Connection, Error, LocalTarget, Row, SQL_OPTIONS};
pub use quorate_types::pg_status::{UpstreamInfo, WalPosition, WritePosition};
use quorate_types::{Lsn, SystemId, Timeline};

use crate::config::tls;
use crate::sql::status::{self, SlotEntry};
use crate::wal::Segment;

/// Address and login of another member's server.
#[derive(Debug, Clone)]
pub struct RemoteServer {
    /// Host name or IP address.
    pub host: String,
    pub port: u16,
    /// Credentials of the database role that `pg_rewind` uses.
    pub login: Login,
    /// Login to retry with if only the connection slots reserved for superusers are left.
    pub superuser: Option<Login>,
    /// Whether TLS is required. Otherwise, it is used if both sides support it.
    pub encrypted: bool,
}

/// State of a member's replication slot on another member's server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoteSlot {
    /// Whether a walsender is using the replication slot.
    pub active: bool,
    /// Whether WAL that the replication slot needs has been removed (`wal_status` is `lost`).
    pub lost: bool,
}

/// The error text of `tokio_postgres` if the server offers TLS but the handshake fails.
const TLS_FAILED: &str = "error performing TLS handshake";

const WAL_POSITION_SQL: &str = "\
SELECT s.system_identifier AS system_id, c.timeline_id AS checkpoint_tli,
 CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_flush_lsn() END AS flush,
 CASE WHEN NOT pg_is_in_recovery()
  THEN ('x' || substr(pg_walfile_name(pg_current_wal_flush_lsn()), 1, 8))::bit(32)::bigint
  END AS tli
FROM pg_control_system() s CROSS JOIN pg_control_checkpoint() c";

const UPSTREAM_INFO_SQL: &str = "\
SELECT s.system_identifier AS system_id, pg_is_in_recovery() AS in_recovery,
 current_setting('quorate.role', true) AS role, current_setting('quorate.epoch', true) AS epoch,
 r.pid IS NOT NULL AS receives,
 CASE WHEN pg_is_in_recovery()
  THEN greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) END AS \"end\"
FROM pg_control_system() s LEFT JOIN pg_stat_get_wal_receiver() r ON true";

impl RemoteServer {
    /// Builds the connection settings with the host's cached addresses, so that a DNS outage does
    /// not make it unreachable.
    async fn config(&self, login: &Login, timeout: Duration) -> Config {
        let found = tokio::time::timeout(timeout, resolver::resolve_host(&self.host)).await;
        let mut config = config(login);
        config.port(self.port);
        if self.encrypted {
            config.ssl_mode(SslMode::Require).channel_binding(ChannelBinding::Require);
        }
        match found {
            Ok(Ok(found)) if !found.is_empty() => {
                for address in found {
                    config.host(&self.host).hostaddr(address);
                }
            }
            _ => _ = config.host(&self.host),
        }
        config
    }

    pub(super) async fn query(&self, sql: &str, timeout: Duration) -> Result<Vec<Row>, Error> {
        let started = Instant::now();
        let result = self.query_as(&self.login, sql, timeout).await;
        match (&result, &self.superuser) {
            (Err(Error::TooManyConnections(_)), Some(superuser)) => {
                let remaining = timeout.saturating_sub(started.elapsed());
                // The operator may not admit the superuser. The limit is then still the cause.
                self.query_as(superuser, sql, remaining).await.or(result)
            }
            _ => result,
        }
    }

    async fn query_as(
        &self,
        login: &Login,
        sql: &str,
        timeout: Duration,
    ) -> Result<Vec<Row>, Error> {
        let started = Instant::now();
        let config = self.config(login, timeout).await;
        let remaining = || timeout.saturating_sub(started.elapsed());
        match query(&config, tls::client(), sql, remaining()).await {
            // We may not support the server's certificate or TLS versions.
            Err(Error::ConnectionLost(reason))
                if !self.encrypted && reason.contains(TLS_FAILED) =>
            {
                query(&config, NoTls, sql, remaining()).await
            }
            result => result,
        }
    }

    /// Opens a connection for long work, which therefore never takes a reserved connection slot.
    pub(crate) async fn connect(&self, timeout: Duration) -> Result<Connection, Error> {
        let config = self.config(&self.login, timeout).await;
        match Connection::dial(&config, tls::client(), timeout).await {
            Err(Error::ConnectionLost(reason))
                if !self.encrypted && reason.contains(TLS_FAILED) =>
            {
                Connection::dial(&config, NoTls, timeout).await
            }
            result => result,
        }
    }

    /// Queries the server's system identifier and WAL position.
    pub async fn wal_position(&self, timeout: Duration) -> Result<WalPosition, Error> {
        let row = single_row(self.query(WAL_POSITION_SQL, timeout).await?)?;
        let flush: Option<Lsn> = row.parse_optional("flush")?;
        let timeline: Option<u32> = row.parse_optional("tli")?;
        Ok(WalPosition {
            // PostgreSQL shows it as a signed number.
            system_id: SystemId(row.parse::<i64>("system_id")?.cast_unsigned()),
            writes: timeline
                .zip(flush)
                .map(|(timeline, flush)| WritePosition { timeline: Timeline(timeline), flush }),
            checkpoint_timeline: Timeline(row.parse("checkpoint_tli")?),
        })
    }

    /// Queries a standby's role, epoch and streaming state. Our database user may not see which
    /// server the standby streams from, but can see whether it streams.
    pub async fn upstream_info(&self, timeout: Duration) -> Result<UpstreamInfo, Error> {
        let row = single_row(self.query(UPSTREAM_INFO_SQL, timeout).await?)?;
        Ok(UpstreamInfo {
            system_id: SystemId(row.parse::<i64>("system_id")?.cast_unsigned()),
            in_recovery: row.flag("in_recovery")?,
            role: row.optional("role")?.map(str::to_owned),
            epoch: row.optional("epoch")?.and_then(|e| e.parse().ok()),
            receives: row.flag("receives")?,
            end: row.parse_optional("end")?,
        })
    }

    /// Queries the server's major version.
    pub async fn major_version(&self, timeout: Duration) -> Result<u32, Error> {
        const SQL: &str = "SELECT current_setting('server_version_num')::int / 10000 AS major";
        single_row(self.query(SQL, timeout).await?)?.parse("major")
    }

    /// Queries whether the server's data has page checksums.
    pub async fn has_checksums(&self, timeout: Duration) -> Result<bool, Error> {
        const SQL: &str = "SELECT current_setting('data_checksums') <> 'off' AS checksums";
        single_row(self.query(SQL, timeout).await?)?.flag("checksums")
    }

    /// Queries a physical slot. Returns `None` if it does not exist.
    pub async fn slot(&self, name: &str, timeout: Duration) -> Result<Option<RemoteSlot>, Error> {
        let sql = format!(
            "SELECT active, coalesce(wal_status = 'lost', false) AS lost \
             FROM pg_get_replication_slots() WHERE slot_name = {}",
            quote::literal(name)
        );
        let rows = self.query(&sql, timeout).await?;
        let slot =
            |row: &Row| Ok(RemoteSlot { active: row.flag("active")?, lost: row.flag("lost")? });
        rows.first().map(slot).transpose()
    }

    /// Lists the server's replication slots.
    pub async fn slot_entries(&self, timeout: Duration) -> Result<Vec<SlotEntry>, Error> {
        status::slot_entries(&self.query(status::SLOT_ENTRIES, timeout).await?)
    }

    /// Returns the bytes that a base backup copies from the data directory (key `None`) and from each
    /// external tablespace (by OID), without WAL. Files created or removed meanwhile may be missed.
    pub async fn data_bytes(&self, timeout: Duration) -> Result<BTreeMap<Option<u32>, u64>, Error> {
        // A strict function returns no rows for NULL, so nothing is listed below a regular file.
        // SQL cannot tell a directory from a link, which is not copied, so only those with data are
        // entered. Nor are temporary files copied, unlogged relations, or another version's files in a
        // tablespace.
        const SQL: &str = "\
WITH RECURSIVE tree(path, dir, size) AS (
 SELECT '.', true, 0::bigint
 UNION ALL
 SELECT t.path || '/' || f.name, s.isdir, s.size
 FROM tree t
 CROSS JOIN LATERAL pg_ls_dir(CASE WHEN t.dir THEN t.path END, true, false) AS f(name)
 CROSS JOIN LATERAL pg_stat_file(t.path || '/' || f.name, true) s
 WHERE s.size IS NOT NULL AND f.name !~ '^(pgsql_tmp|t[0-9]+_[0-9])'
  AND (t.path <> '.' OR NOT s.isdir OR f.name IN ('base', 'global', 'pg_commit_ts', 'pg_logical',
   'pg_multixact', 'pg_tblspc', 'pg_twophase', 'pg_xact'))
  AND (t.path !~ '^./pg_tblspc/[0-9]+$'
   OR starts_with(f.name, concat('PG_', current_setting('server_version_num')::int / 10000, '_')))
), copied AS (
 SELECT regexp_replace(path, '(_fsm|_vm|_init)?([.][0-9]+)?$', '') AS relation, sum(size) AS size
 FROM tree WHERE NOT dir GROUP BY 1 HAVING NOT bool_or(path ~ '/[0-9]+_init$'))
SELECT CASE WHEN split_part(relation, '/', 2) = 'pg_tblspc' THEN split_part(relation, '/', 3) END AS oid,
 sum(size)::bigint AS n FROM copied GROUP BY 1";
        let rows = self.query(SQL, timeout).await?;
        let size = |row: &Row| Ok((row.parse_optional("oid")?, row.parse("n")?));
        rows.iter().map(size).collect()
    }

    /// Returns the locations of the external tablespaces, by OID.
    pub async fn tablespaces(&self, timeout: Duration) -> Result<BTreeMap<u32, PathBuf>, Error> {
        const SQL: &str = "SELECT oid, pg_tablespace_location(oid) AS dir FROM pg_tablespace \
                           WHERE pg_tablespace_location(oid) LIKE '/%'";
        let rows = self.query(SQL, timeout).await?;
        let space = |row: &Row| Ok((row.parse("oid")?, row.parse("dir")?));
        rows.iter().map(space).collect()
    }

    /// Checks whether the server still has the WAL segment that contains `lsn`, on any timeline.
    pub async fn has_wal(
        &self,
        lsn: Lsn,
        segment_bytes: u64,
        timeout: Duration,
    ) -> Result<bool, Error> {
        let name = Segment::containing(Timeline(0), lsn, segment_bytes).file_name(segment_bytes);
        let number = name.get(8..).unwrap_or_default();
        // Pass all arguments: the short form of the function is not granted to the user.
        let sql = format!(
            "SELECT count(*) AS n FROM pg_ls_dir('pg_wal', true, false) AS f(name) \
             WHERE length(name) = 24 AND substr(name, 9) = {}",
            quote::literal(number)
        );
        Ok(single_row(self.query(&sql, timeout).await?)?.parse::<u64>("n")? > 0)
    }
}

fn config(login: &Login) -> Config {
    let mut config = Config::new();
    config
        .user(login.user())
        .password(login.password().reveal())
        .dbname(DEFAULT_DATABASE)
        .application_name(APPLICATION_NAME)
        .options(format!("{SQL_OPTIONS} -c statement_timeout=10000 {CONNECTION_OPTIONS}"));
    config
}

async fn query<T>(config: &Config, tls: T, sql: &str, timeout: Duration) -> Result<Vec<Row>, Error>
where
    T: MakeTlsConnect<Socket, Stream: Send + 'static>,
{
    let attempt = async {
        let connection = Connection::dial(config, tls, timeout).await?;
        connection.query(sql, timeout).await
    };
    match tokio::time::timeout(timeout, attempt).await {
        Ok(result) => result,
        Err(_) => Err(Error::Timeout(timeout)),
    }
}

/// Tests on the local server whether another member could log in as the role that `pg_rewind` uses
/// and run a query.
pub async fn test_rewind_login(
    target: &LocalTarget,
    login: &Login,
    timeout: Duration,
) -> Result<(), Error> {
    let mut config = config(login);
    config.host_path(&target.socket_dir).port(target.port);
    query(&config, NoTls, WAL_POSITION_SQL, timeout).await.map(drop)
}

/// Tests the superuser's password on a local server that otherwise admits it by peer authentication.
pub async fn test_password(
    target: &LocalTarget,
    login: &Login,
    timeout: Duration,
) -> Result<(), Error> {
    /// SQLSTATE of a missing database, which the server reports only after authentication.
    const INVALID_CATALOG_NAME: &str = "3D000";
    let mut config = config(login);
    let database = crate::config::hba::PASSWORD_TEST_DATABASE;
    config.host_path(&target.socket_dir).port(target.port).dbname(database);
    match query(&config, NoTls, "SELECT 1", timeout).await {
        Err(Error::Server { code, .. }) if code == INVALID_CATALOG_NAME => Ok(()),
        result => result.map(drop),
    }
}

fn single_row(rows: Vec<Row>) -> Result<Row, Error> {
    rows.into_iter().next().ok_or_else(|| Error::InvalidColumn("a row".to_owned()))
}
