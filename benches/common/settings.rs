//! Copies PostgreSQL settings from a managed server to the baseline, and compares the settings of
//! two servers.

use std::collections::BTreeMap;

use quorate_harness::Conn;

/// Settings that identify an instance or its role. They always differ and do not affect
/// performance.
const INSTANCE_SETTINGS: [&str; 13] = [
    "cluster_name",
    "config_file",
    "data_directory",
    "external_pid_file",
    "hba_file",
    "ident_file",
    "listen_addresses",
    "log_directory",
    "port",
    "primary_conninfo",
    "primary_slot_name",
    "synchronous_standby_names",
    "unix_socket_directories",
];

/// Prefix of the managed server's custom settings, which PostgreSQL ignores.
const QUORATE_PREFIX: &str = "quorate.";

/// All settings of a server, as `pg_settings` shows them (PostgreSQL manual, section 54.24).
#[derive(Debug, Clone)]
pub struct ServerSettings {
    values: BTreeMap<String, (String, String)>,
}

impl ServerSettings {
    /// Reads the settings of a server.
    pub async fn query(conn: &Conn) -> ServerSettings {
        let sql = "SELECT name, coalesce(setting, ''), source FROM pg_settings";
        let rows = conn.rows(sql).await.expect("query the settings");
        let values = rows.into_iter().filter_map(|row| match <[String; 3]>::try_from(row) {
            Ok([name, value, source]) => Some((name, (value, source))),
            Err(_) => None,
        });
        ServerSettings { values: values.collect() }
    }

    /// Returns the value of one setting, as `pg_settings` shows it.
    pub fn value(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(|(value, _)| value.as_str())
    }

    fn is_instance_specific(name: &str) -> bool {
        INSTANCE_SETTINGS.contains(&name) || name.starts_with(QUORATE_PREFIX)
    }

    /// Returns configuration file lines for all explicitly set parameters, except instance-specific
    /// ones. Values without a unit are in the unit of `pg_settings`.
    pub fn lines(&self) -> String {
        let is_set = |source: &str| {
            ["configuration file", "command line", "environment variable", "database", "user"]
                .contains(&source)
        };
        let set = self
            .values
            .iter()
            .filter(|(n, (_, source))| is_set(source) && !Self::is_instance_specific(n));
        set.map(|(name, (value, _))| format!("{name} = '{}'\n", value.replace('\'', "''")))
            .collect()
    }

    /// Returns the differing settings: name, value in `self`, value in `other`. Settings made by
    /// the client are skipped, because the same client queried both servers.
    pub fn differences(&self, other: &ServerSettings) -> Vec<(String, String, String)> {
        let none = (String::from("(not there)"), String::new());
        let names = self.values.keys().chain(other.values.keys());
        let names: std::collections::BTreeSet<&String> = names.collect();
        let mut found = Vec::new();
        for name in names {
            let here = self.values.get(name).unwrap_or(&none);
            let there = other.values.get(name).unwrap_or(&none);
            if here.0 != there.0 && !Self::is_instance_specific(name) && here.1 != "client" {
                found.push((name.clone(), here.0.clone(), there.0.clone()));
            }
        }
        found
    }
}
