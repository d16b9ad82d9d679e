//! Lists the client sessions that an upgrade would terminate.
//!
//! The server cannot see whether a TCP connection comes from a proxy, only its address. Nor can it
//! see another session's holdable cursors or loaded libraries, which also keep it from migrating.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, UdpSocket};

use quorate_domain::state::upgrade::MemberCheck;
use quorate_postgres::sql::connection::{self, Row};

use super::objects::list_objects;
use crate::PgDatabase;
use crate::error::{self, Result};
use crate::maintenance::quoted;
use crate::settings::{REPLICATION_USER, REWIND_USER};

/// Before version 16, a temporary schema cannot be traced to an idle session, so the owner of its
/// tables stands for the session.
const TEMPORARY_SQL: &str = "\
SELECT pg_get_userbyid(c.relowner) AS usename, count(DISTINCT c.relnamespace) AS sessions
FROM pg_class c WHERE c.relpersistence = 't' GROUP BY 1";

const SESSIONS_SQL: &str = "\
SELECT a.usename, coalesce(a.datname, '') AS datname, a.application_name,
 host(a.client_addr) AS address, a.backend_type = 'walsender' AS is_replication,
 a.pid IN (SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND granted)
  AND a.xact_start IS NULL AS has_lock,
 coalesce(a.client_addr IN (SELECT client_addr FROM pg_stat_activity WHERE usename = '{members}')
  OR host(a.client_addr) IN (SELECT sender_host FROM pg_stat_wal_receiver), false) AS from_member
FROM pg_stat_activity a
WHERE a.backend_type IN ('client backend', 'walsender') AND a.usename NOT IN ('{members}', '{rewind}')
 AND a.application_name NOT IN ('quorate', 'hanode proxy') AND a.pid <> pg_backend_pid()";

const MD5_ROLES_SQL: &str = "\
SELECT rolname FROM pg_authid WHERE rolcanlogin AND rolpassword LIKE 'md5%' ORDER BY 1";

fn count(sessions: usize) -> String {
    format!("{sessions} session{}", if sessions == 1 { "" } else { "s" })
}

fn is_own_address(address: IpAddr) -> bool {
    address.is_loopback() || UdpSocket::bind((address, 0)).is_ok()
}

/// Returns why a session would be terminated, or `None` if it seems to use a member's proxy.
fn reason(row: &Row) -> std::result::Result<Option<String>, connection::Error> {
    let address: Option<IpAddr> = row.parse_optional("address")?;
    Ok(Some(match address {
        _ if row.flag("is_replication")? => "replication connection".to_owned(),
        None => "connected directly through the Unix socket".to_owned(),
        _ if row.flag("has_lock")? => "holds a session-level advisory lock".to_owned(),
        Some(address) if row.flag("from_member")? || is_own_address(address) => return Ok(None),
        Some(address) => format!("connected directly, unless a proxy runs on {address}"),
    }))
}

impl PgDatabase {
    pub(super) async fn list_ending_sessions(
        &self,
        is_primary: bool,
        check: &mut MemberCheck,
    ) -> Result<()> {
        self.query_ending_sessions(is_primary, check).await.map_err(error::sql)
    }

    async fn query_ending_sessions(
        &self,
        is_primary: bool,
        check: &mut MemberCheck,
    ) -> std::result::Result<(), connection::Error> {
        let sql =
            SESSIONS_SQL.replace("{members}", REPLICATION_USER).replace("{rewind}", REWIND_USER);
        let mut groups: BTreeMap<String, usize> = BTreeMap::new();
        let mut others = 0;
        // Temporary objects exist only on the primary, and only where sessions are connected.
        let mut databases = BTreeSet::new();
        for row in self.check_session(None).query(&sql).await? {
            let database = row.text("datname")?;
            if is_primary && !database.is_empty() {
                databases.insert(database.to_owned());
            }
            let Some(reason) = reason(&row)? else {
                others += 1;
                continue;
            };
            let mut group = format!("user {}", quoted(row.text("usename")?));
            for (label, name) in
                [("database", database), ("application", row.text("application_name")?)]
            {
                if !name.is_empty() {
                    group.push_str(&format!(", {label} {}", quoted(name)));
                }
            }
            *groups.entry(format!("{group}: {reason}")).or_default() += 1;
        }
        for database in databases {
            for row in self.check_session(Some(&database)).query(TEMPORARY_SQL).await? {
                let (user, database) = (quoted(row.text("usename")?), quoted(&database));
                let group = format!("user {user}, database {database}: has temporary tables");
                groups.insert(group, row.parse("sessions")?);
            }
        }
        let describe = |(group, sessions)| format!("{} of {group}", count(sessions));
        check.ending_sessions.extend(groups.into_iter().map(describe));
        if is_primary {
            let rows = self.check_session(None).query(MD5_ROLES_SQL).await?;
            let roles = rows.iter().map(|row| row.text("rolname").map(quoted));
            let roles = roles.collect::<std::result::Result<Vec<_>, _>>()?;
            let heading = "md5 passwords are deprecated since PostgreSQL 18; set these roles' \
                           passwords again with password_encryption = scram-sha-256, and \
                           let their clients reconnect";
            check.warnings.extend(list_objects(heading, &roles));
        }
        if others > 0 {
            check.warnings.push(format!(
                "{} from the hosts of members will continue only if connected through the proxy, \
                 and if `hactl switchover --dry-run` does not list them",
                count(others)
            ));
        }
        Ok(())
    }
}
