//! Finds the databases of a restored server that a `DROP DATABASE` has made unusable.
//!
//! The scan of the WAL cannot avoid a drop that began before the base backup.

use std::path::PathBuf;
use std::time::Duration;

use quorate_postgres::auth::login_fallback::LoginFallback;
use quorate_postgres::sql::connection::Error;
use quorate_postgres::sql::session::SqlSession;

use super::recover::connection_target;

const QUERY_TIMEOUT: Duration = Duration::from_secs(60);
/// A connection limit of -2 marks a database as invalid.
const QUERY: &str = "SELECT datname, xmax, \
    pg_is_in_recovery() AND age(xmax) <= age(pg_snapshot_xmin(pg_current_snapshot())::xid) AS open \
    FROM pg_database WHERE datconnlimit = -2";

#[derive(Debug)]
pub(super) struct InvalidDatabase {
    pub(super) name: String,
    /// The transaction of the drop; 0 if it had not deleted the database's row yet.
    pub(super) xid: u32,
    /// Whether that transaction may be running at the target. A promoted server cannot tell.
    pub(super) is_open: bool,
}

/// Queries the server with its socket in `socket_dir`.
pub(super) async fn find(socket_dir: PathBuf, major: u32) -> Result<Vec<InvalidDatabase>, Error> {
    let mut target = connection_target(socket_dir);
    // The default database may be the invalid one.
    target.fallback = LoginFallback::new(major);
    let mut found = Vec::new();
    for row in SqlSession::new(target, QUERY_TIMEOUT).query(QUERY).await? {
        let name = row.text("datname")?.to_owned();
        found.push(InvalidDatabase { name, xid: row.parse("xmax")?, is_open: row.flag("open")? });
    }
    Ok(found)
}
