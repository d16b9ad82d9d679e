//! Identifies the role and the database of a server connection. The proxy logs in by name, and
//! either name can pass to another object.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use quorate_pgwire::error_response::ErrorResponse;
use tokio::time::timeout;

use super::defaults::DefaultsAccess;
use super::{FileValuesCache, LoginDefaults, LoginFailure};
use crate::auth::local_catalog::{QueryError, simple_query, simple_query_into};
use crate::frontend::startup::StartupMessage;
use crate::message_stream::MessageStream;
use crate::session::relay::Row;

/// Works under any settings that the client may have chosen.
const QUERY_PREFIX: &str = "SET LOCAL statement_timeout = 0; SET TRANSACTION ISOLATION LEVEL READ COMMITTED; \
    SELECT /* hanode proxy */";
const ROLE_OID: &str =
    "pg_catalog.to_regrole(pg_catalog.quote_ident(session_user))::pg_catalog.oid";
/// Keeps a query without `pg_db_role_setting` from standing in for one that has only timed out.
const IF_REVOKED: &str =
    "WHERE NOT pg_catalog.has_table_privilege('pg_catalog.pg_db_role_setting', 'SELECT')";
/// A statement of its own, so that the first row still arrives if the function is revoked. The
/// client's settings must not affect the format.
const THEN_LOAD_TIME: &str = "; SELECT \
    pg_catalog.encode(pg_catalog.timestamptz_send(pg_catalog.pg_conf_load_time()), 'hex')";
/// Expressions for the database's OID. The privilege for either may be revoked.
const DATABASE_OID: [&str; 2] = [
    "pg_catalog.substring(pg_catalog.pg_relation_filepath('pg_catalog.pg_class'), '([0-9]+)/[0-9]+$')",
    "(SELECT oid FROM pg_catalog.pg_database WHERE datname OPERATOR(pg_catalog.=) pg_catalog.current_database())",
];
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// The first major version whose `pg_upgrade` preserves the OIDs of databases.
pub(crate) const DATABASE_OID_MAJOR: u32 = 15;

/// The OIDs of a connection's role and database, and the defaults that it has got from them.
#[derive(Debug, Clone)]
pub(crate) struct LoginIdentity {
    pub(super) role: u32,
    database: u32,
    major: u32,
    pub(crate) defaults: Arc<LoginDefaults>,
}

/// One query for each combination of the privileges that may be missing.
static IDENTITY_QUERIES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let queries = |access| DATABASE_OID.map(|oid| identity_query(oid, access));
    [DefaultsAccess::Values, DefaultsAccess::Catalog, DefaultsAccess::Revoked].map(queries).concat()
});

fn identity_query(database: &str, access: DefaultsAccess) -> String {
    let defaults = LoginDefaults::columns(ROLE_OID, database, access);
    let end = if access == DefaultsAccess::Revoked { IF_REVOKED } else { THEN_LOAD_TIME };
    format!(
        "{QUERY_PREFIX} {ROLE_OID}, pg_catalog.current_setting('server_version_num'), {database}, \
         {defaults} {end}"
    )
}

impl LoginIdentity {
    /// Queries a new connection. `None` if the server refuses the query, or the role was dropped.
    pub(super) async fn query(
        server: &mut MessageStream,
        start: &StartupMessage,
        cache: &FileValuesCache,
    ) -> Result<Option<Self>, LoginFailure> {
        let ask = async {
            let mut rows = Vec::new();
            // The client's statement_timeout applies until the first statement has run.
            for query in IDENTITY_QUERIES.iter().chain(IDENTITY_QUERIES.iter()) {
                match simple_query_into(server, query, &mut rows).await {
                    Ok(()) | Err(QueryError::Rejected(_)) if rows.is_empty() => {}
                    Ok(()) | Err(QueryError::Rejected(_)) => break,
                    Err(error) => return Err(error),
                }
            }
            Ok(rows)
        };
        let rows = match timeout(QUERY_TIMEOUT, ask).await {
            Ok(Ok(rows)) => rows,
            Ok(Err(error)) => return Err(unidentified(&error.to_string())),
            Err(_) => return Err(unidentified("timed out")),
        };
        let Some(row) = rows.first() else { return Ok(None) };
        let Some(effective) = text(row, 3) else { return Ok(None) };
        let mut defaults = LoginDefaults::parse(effective, text(row, 4));
        let loaded_at = rows.get(1).and_then(|row| text(row, 0));
        defaults.add_removed(server, start, loaded_at, cache).await?;
        Ok(Self::parse(row, defaults))
    }

    fn parse(row: &Row, defaults: LoginDefaults) -> Option<Self> {
        Some(Self {
            role: text(row, 0)?.parse().ok()?,
            database: text(row, 2)?.parse().ok()?,
            major: text(row, 1)?.parse::<u32>().ok()? / 10_000,
            defaults: Arc::new(defaults),
        })
    }

    /// Refuses a connection whose database is not the one that the session has used `before`.
    pub(crate) fn require_database_of(
        &self,
        before: &Self,
        start: &StartupMessage,
    ) -> Result<(), LoginFailure> {
        let is_renumbered = self.major != before.major && self.major < DATABASE_OID_MAJOR;
        if self.database == before.database || is_renumbered {
            return Ok(());
        }
        let name = start.database();
        let text = format!("database \"{name}\" was replaced by another database of that name");
        Err(ErrorResponse { hint: "Reconnect.".to_owned(), ..ErrorResponse::primary_changed(text) }
            .into())
    }
}

fn text(row: &Row, column: usize) -> Option<&str> {
    str::from_utf8(row.get(column)?.as_deref()?).ok()
}

/// Returns the names of the settings that a new connection's libraries have defined.
pub(super) async fn library_settings(
    server: &mut MessageStream,
) -> Result<Vec<Vec<u8>>, LoginFailure> {
    setting_names(server, "name OPERATOR(pg_catalog.~~) '%.%'").await.map_err(|error| {
        LoginFailure::TryNextServer(format!("could not list the settings of extensions: {error}"))
    })
}

/// Returns the names of the settings that a new connection has got from `pg_db_role_setting`.
/// `None` if the server refuses the query.
pub(super) async fn settings_from_catalog(
    server: &mut MessageStream,
) -> Result<Option<Vec<Vec<u8>>>, LoginFailure> {
    let condition = "source OPERATOR(pg_catalog.=) ANY ('{global,database,user,database user}')";
    match setting_names(server, condition).await {
        Ok(names) => Ok(Some(names)),
        Err(QueryError::Rejected(_)) => Ok(None),
        Err(error) => Err(LoginFailure::TryNextServer(format!(
            "could not read the sources of the settings: {error}"
        ))),
    }
}

/// Returns the names in `pg_settings` that meet a condition, in lower case.
async fn setting_names(
    server: &mut MessageStream,
    condition: &str,
) -> Result<Vec<Vec<u8>>, QueryError> {
    let query =
        format!("{QUERY_PREFIX} name FROM pg_catalog.pg_show_all_settings() WHERE {condition}");
    let rows = timeout(QUERY_TIMEOUT, simple_query(server, &query)).await;
    let rows = rows.map_err(|elapsed| QueryError::Io(elapsed.into()))??;
    Ok(rows.iter().flatten().flatten().map(|name| name.to_ascii_lowercase()).collect())
}

pub(crate) fn unidentified(reason: &str) -> LoginFailure {
    LoginFailure::TryNextServer(format!(
        "could not read the OIDs of the role and the database: {reason}"
    ))
}
