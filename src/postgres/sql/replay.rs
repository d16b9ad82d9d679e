//! Identifies the session that a standby's replay waits for.

use std::time::Duration;

use quorate_domain::member::replay::BlockingSession;

use crate::sql::connection::Error;
use crate::sql::session::SqlSession;
use crate::sql::status::StandbyStatus;

const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

impl SqlSession {
    /// Returns the session behind the recovery conflict in `status`. PostgreSQL shows who holds a
    /// lock. For other conflicts this is the most likely session: the one with the oldest snapshot.
    pub async fn blocking_session(
        &mut self,
        status: &StandbyStatus,
    ) -> Result<Option<BlockingSession>, Error> {
        let Some(startup) = status.startup_pid else { return Ok(None) };
        let selection = match status.startup_wait_type.as_deref() {
            // `pg_blocking_pids` does not know the startup process.
            Some("Lock") => format!(
                "a.pid IN (WITH l AS (SELECT * FROM pg_lock_status()) \
                 SELECT h.pid FROM l w JOIN l h USING (locktype, database, relation) \
                 WHERE w.pid = {startup} AND NOT w.granted AND h.granted) ORDER BY a.xact_start"
            ),
            _ => "a.backend_xmin IS NOT NULL ORDER BY age(a.backend_xmin) DESC, a.xact_start"
                .to_owned(),
        };
        // Replay can lock the catalogs that hold the names.
        let sql = format!(
            "SET LOCAL lock_timeout = 20; \
             SELECT a.pid, pg_get_userbyid(a.usesysid)::text AS usename, a.application_name, \
             (SELECT datname FROM pg_database WHERE oid = a.datid) AS datname \
             FROM pg_stat_get_activity(NULL) a WHERE a.backend_type = 'client backend' \
             AND a.pid <> pg_backend_pid() AND {selection} LIMIT 1"
        );
        let rows = self.query_with_timeout(&sql, QUERY_TIMEOUT).await?;
        let Some(row) = rows.first() else { return Ok(None) };
        let text = |column| row.optional(column).map(|text| text.unwrap_or_default().to_owned());
        Ok(Some(BlockingSession {
            pid: row.parse("pid")?,
            user: text("usename")?,
            application: text("application_name")?,
            database: text("datname")?,
        }))
    }
}
