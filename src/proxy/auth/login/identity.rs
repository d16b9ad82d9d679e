//! Identifies the role and the database of a server connection. The proxy logs in by name, and
//! either name can pass to another object.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use quorate_pgwire::error_response::ErrorResponse;
use tokio::time::timeout;

use super::defaults::DefaultsAccess;
use super::{LoginDefaults, LoginFailure};
use crate::auth::local_catalog::{QueryError, simple_query};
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
    let condition = if access == DefaultsAccess::Revoked { IF_REVOKED } else { "" };
    format!(
        "{QUERY_PREFIX} {ROLE_OID}, pg_catalog.current_setting('server_version_num'), {database}, \
         {defaults} {condition}"
    )
}

impl LoginIdentity {
    /// Queries a new connection. `None` if the server refuses the query, or the role was dropped.
    pub(super) async fn query(server: &mut MessageStream) -> Result<Option<Self>, LoginFailure> {
        let ask = async {
            // The client's statement_timeout applies until the first statement has run.
            for query in IDENTITY_QUERIES.iter().chain(IDENTITY_QUERIES.iter()) {
                match simple_query(server, query).await {
                    Err(QueryError::Rejected(_)) => {}
                    Ok(rows) if rows.is_empty() => {}
                    rows => return rows,
                }
            }
            Ok(Vec::new())
        };
        match timeout(QUERY_TIMEOUT, ask).await {
            Ok(Ok(rows)) => Ok(rows.first().and_then(Self::parse)),
            Ok(Err(error)) => Err(unidentified(&error.to_string())),
            Err(_) => Err(unidentified("timed out")),
        }
    }

    fn parse(row: &Row) -> Option<Self> {
        let text = |column: usize| str::from_utf8(row.get(column)?.as_deref()?).ok();
        Some(Self {
            role: text(0)?.parse().ok()?,
            database: text(2)?.parse().ok()?,
            major: text(1)?.parse::<u32>().ok()? / 10_000,
            defaults: Arc::new(LoginDefaults::parse(text(3)?, text(4))),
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

/// Returns the names of the settings that a new connection's libraries have defined, in lower case.
pub(super) async fn library_settings(
    server: &mut MessageStream,
) -> Result<Vec<Vec<u8>>, LoginFailure> {
    let query = format!(
        "{QUERY_PREFIX} name FROM pg_catalog.pg_show_all_settings() \
         WHERE name OPERATOR(pg_catalog.~~) '%.%'"
    );
    let failed = |reason: &str| {
        LoginFailure::TryNextServer(format!("could not list the settings of extensions: {reason}"))
    };
    let rows = timeout(QUERY_TIMEOUT, simple_query(server, &query)).await;
    let rows =
        rows.map_err(|_| failed("timed out"))?.map_err(|error| failed(&error.to_string()))?;
    Ok(rows.iter().flatten().flatten().map(|name| name.to_ascii_lowercase()).collect())
}

pub(crate) fn unidentified(reason: &str) -> LoginFailure {
    LoginFailure::TryNextServer(format!(
        "could not read the OIDs of the role and the database: {reason}"
    ))
}
