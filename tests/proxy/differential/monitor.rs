//! Observes the clients' backends, transactions and locks on the primary and the standby.

use std::collections::BTreeMap;

use crate::connection::Connection;

/// The superuser (OID 10) is the test itself, or the proxy.
const BACKENDS: &str =
    "pg_stat_get_activity(NULL) WHERE backend_type = 'client backend' AND usesysid <> 10";

/// Lists session resources that other clients can observe, and that must disappear with the
/// session.
const RESOURCES: &str = "\
    SELECT concat_ws(' ', locktype, objid, mode) FROM pg_locks \
        WHERE locktype = 'advisory' OR relation = to_regclass('lock_target') \
    UNION ALL SELECT 'temporary table ' || relname FROM pg_class WHERE relpersistence = 't' AND relkind = 'r' \
    UNION ALL SELECT 'temporary function' FROM pg_proc WHERE proname = 'f'";

pub struct Monitor {
    /// The primary comes first.
    servers: Vec<Connection>,
    pub standby_was_used: bool,
}

impl Monitor {
    pub fn new(primary: Connection, standby: Option<Connection>) -> Monitor {
        let mut servers: Vec<_> = [primary].into_iter().chain(standby).collect();
        for server in &mut servers {
            server.query(&format!(
                "PREPARE roles AS SELECT usesysid FROM {BACKENDS}; PREPARE resources AS {RESOURCES}"
            ));
        }
        Monitor { servers, standby_was_used: false }
    }

    fn query_all(&mut self, sql: &str) -> Vec<String> {
        self.servers.iter_mut().flat_map(|server| server.query(sql)).collect()
    }

    fn queries_where(&mut self, condition: &str) -> Vec<String> {
        self.query_all(&format!(
            "SELECT concat(state, ': ', query) FROM {BACKENDS} AND {condition}"
        ))
    }

    /// Checks the number of backends on each server: of one role, and of all roles.
    pub fn check_backends(&mut self, role_max: usize, total_max: usize) -> Result<(), String> {
        for (index, server) in self.servers.iter_mut().enumerate() {
            let roles = server.query("EXECUTE roles");
            self.standby_was_used |= index > 0 && !roles.is_empty();
            let mut counts = BTreeMap::new();
            for role in &roles {
                *counts.entry(role).or_insert(0) += 1;
            }
            if roles.len() > total_max || counts.values().any(|count| *count > role_max) {
                return Err(format!("more than {role_max} backends, by role OID: {counts:?}"));
            }
        }
        Ok(())
    }

    /// Checks that every backend waits for its client or sleeps, and that at most `busy` are not
    /// idle.
    pub fn check_transactions(&mut self, busy: usize) -> Result<(), String> {
        let working =
            self.queries_where("(wait_event = 'ClientRead' OR wait_event = 'PgSleep' AND query ~ 'client') IS NOT TRUE");
        if !working.is_empty() {
            return Err(format!("backends are still working: {working:?}"));
        }
        let open = self.queries_where("state <> 'idle'");
        match open.len() <= busy {
            true => Ok(()),
            false => {
                Err(format!("{busy} clients are busy, but the non-idle backends are: {open:?}"))
            }
        }
    }

    pub fn is_sleeping(&mut self, marker: &str) -> bool {
        let condition = format!("wait_event = 'PgSleep' AND strpos(query, '{marker}') > 0");
        !self.queries_where(&condition).is_empty()
    }

    pub fn resources(&mut self) -> Vec<String> {
        let mut resources = self.servers[0].query("EXECUTE resources");
        if let Some(standby) = self.servers.get_mut(1) {
            // The standby's catalog repeats the primary's temporary objects.
            let locks = standby.query("EXECUTE resources");
            resources.extend(locks.into_iter().filter(|lock| !lock.starts_with("temporary")));
        }
        resources.sort();
        resources
    }

    /// Terminates the backends whose query contains the marker.
    pub fn terminate_backends(&mut self, marker: &str) {
        self.query_all(&format!(
            "SELECT pg_terminate_backend(pid) FROM {BACKENDS} AND strpos(query, '{marker}') > 0"
        ));
    }
}
