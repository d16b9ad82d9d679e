//! The PostgreSQL settings of the test start before a standby cluster's promotion.
//!
//! The server reads a configuration file in the recovery directory instead of the base backup's, so
//! it has the cluster's current parameters and rules and this node's certificate. Its only Unix
//! socket is in that private directory: clients connect by TCP.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use quorate_domain::state::ClusterSpec;
use quorate_host::fs;
use quorate_postgres::config::{conf, hba, tls};
use quorate_postgres::files;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::sql::connection::LocalTarget;

use super::recover::connection_target;

const CONFIG_FILE: &str = "standby.conf";
const HBA_FILE: &str = "standby_hba.conf";
const IDENT_FILE: &str = "standby_ident.conf";
/// The `pg_hba.conf` rule for TCP connections if the cluster configuration has no rules.
const DEFAULT_RULE: &str = "host all all all scram-sha-256";
/// Replaces an unlimited `max_standby_*_delay`, with which one query could stop replay for good.
const CONFLICT_DELAY: &str = "30s";
const REPLICATION_SLOTS_MIN: u32 = 32;

/// The PostgreSQL options of a replay-only recovery that also apply to a standby that serves
/// clients.
const RECOVERY_OPTIONS: [&str; 18] = [
    "archive_cleanup_command",
    "archive_mode",
    "data_directory",
    "external_pid_file",
    "hot_standby_feedback",
    "lc_messages",
    "log_destination",
    "log_min_messages",
    "logging_collector",
    "max_logical_replication_workers",
    "primary_conninfo",
    "primary_slot_name",
    "recovery_end_command",
    "recovery_min_apply_delay",
    "restore_command",
    "track_activities",
    "unix_socket_directories",
    "wal_retrieve_retry_interval",
];

/// PostgreSQL settings for a promotion's test start.
pub(crate) struct RehearsalSettings<'a> {
    pub(crate) member: &'a quorate_config::MemberConfig,
    /// The member's state directory, where its agent keeps the certificate.
    pub(crate) state_dir: &'a Path,
    pub(crate) user: &'a OsUser,
}

impl RehearsalSettings<'_> {
    /// Returns the connection target for the server's private socket.
    pub(crate) fn target(&self, spool: PathBuf) -> LocalTarget {
        LocalTarget { port: self.member.address.port(), ..connection_target(spool) }
    }

    /// Adapts the command-line options of a replay-only recovery for a standby cluster member.
    /// `floor` has the minimum server limits that the WAL requires.
    pub(crate) fn adjust_options(
        &self,
        spool: &Path,
        spec: &ClusterSpec,
        floor: &BTreeMap<&'static str, u64>,
        options: &mut Vec<(String, String)>,
    ) {
        let path = |path: &Path| path.to_string_lossy().into_owned();
        options.retain(|(name, _)| {
            RECOVERY_OPTIONS.contains(&name.as_str())
                || name.starts_with("recovery_target")
                || floor.contains_key(name.as_str())
        });
        for (name, value) in options.iter_mut() {
            let configured = spec.parameters.get(name).and_then(|text| text.parse::<u64>().ok());
            if floor.contains_key(name.as_str()) && configured > value.parse().ok() {
                *value = configured.unwrap_or_default().to_string();
            }
        }
        let mut set = |name: &str, value: &str| options.push((name.to_owned(), value.to_owned()));
        set("config_file", &path(&spool.join(CONFIG_FILE)));
        set("listen_addresses", &self.member.listen_addresses);
        set("port", &self.member.address.port().to_string());
        set("unix_socket_permissions", "0700");
        set("hba_file", &path(&spool.join(HBA_FILE)));
        set("ident_file", &path(&spool.join(IDENT_FILE)));
        set("cluster_name", &format!("{}/{}", self.member.cluster, self.member.name));
        set("hot_standby", "on");
        // As on any member: a demoted primary's slots and the WAL's replication origins need them.
        let slots = spec.parameters.get("max_replication_slots").and_then(|text| text.parse().ok());
        set("max_replication_slots", &slots.unwrap_or(0).max(REPLICATION_SLOTS_MIN).to_string());
        set("wal_level", spec.parameters.get("wal_level").map_or("replica", String::as_str));
        // The crash of a client's backend must not stop replay.
        set("restart_after_crash", "on");
        // If a superuser calls pg_promote(), no commit is acknowledged until the server has been
        // stopped.
        set("default_transaction_read_only", "on");
        set("synchronous_standby_names", "quorate_standby_cluster");
        for name in ["max_standby_archive_delay", "max_standby_streaming_delay"] {
            let bounded = spec.parameters.get(name).filter(|value| !value.trim().starts_with('-'));
            set(name, bounded.map_or(CONFLICT_DELAY, String::as_str));
        }
    }

    /// Writes the server's configuration files.
    pub(crate) fn write_files(&self, spool: &Path, spec: &ClusterSpec) -> io::Result<()> {
        let quoted = |path: &Path| {
            conf::quote(&path.to_string_lossy())
                .ok_or_else(|| io::Error::other("a path contains a line break"))
        };
        let base = quoted(&self.member.data_dir.join("postgresql.base.conf"))?;
        let mut text = format!("include_if_exists {base}\n");
        text += &conf::render_operator(&spec.parameters).map_err(io::Error::other)?;
        let tls::CertificateFiles { certificate, key } =
            tls::CertificateFiles::in_dir(self.state_dir);
        if fs::metadata(&certificate).is_ok()
            && !spec.parameters.keys().any(|name| tls::is_operator_setting(name))
        {
            let (certificate, key) = (quoted(&certificate)?, quoted(&key)?);
            text += &format!("ssl = on\nssl_cert_file = {certificate}\nssl_key_file = {key}\n");
        }
        let contents = [
            (HBA_FILE, render_hba(&spec.hba)),
            (IDENT_FILE, spec.ident.join("\n") + "\n"),
            (CONFIG_FILE, text),
        ];
        let write = || {
            contents.iter().try_for_each(|(name, text)| {
                files::write_atomic(&spool.join(name), text.as_bytes(), 0o600, self.user)
            })
        };
        files::as_user::<_, files::Error>(self.user, spool, write).map_err(io::Error::other)
    }
}

/// Raises the server limits in `floor` to the values in a `pg_control` file. A restart replays
/// older, lower values again, so none is lowered. Returns whether one rose.
pub(crate) fn raise_limits(
    floor: &mut BTreeMap<&'static str, u64>,
    required: &BTreeMap<&'static str, u64>,
) -> bool {
    let before = floor.clone();
    for (name, value) in required {
        let current = floor.entry(name).or_default();
        *current = (*current).max(*value);
    }
    *floor != before
}

/// Builds `pg_hba.conf` for a standby cluster member. Only this node reaches the Unix socket, so a
/// leading `trust` rule overrides the operator's `local` rules.
fn render_hba(rules: &[String]) -> String {
    let default = [DEFAULT_RULE.to_owned()];
    let rules = if rules.is_empty() { &default[..] } else { rules };
    format!("local all all trust\n{}", hba::render_operator_rules(rules))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trust_rule_admits_no_internal_role() {
        let trust = "host all all 10.0.0.0/8 trust";
        let text = render_hba(&[trust.to_owned()]);
        let (before, _) = text.split_once(trust).unwrap();
        assert!(before.contains(r#""quorate_agent" all reject"#), "{text}");
        let password = r#""quorate_replication","quorate_rewind" 10.0.0.0/8 scram-sha-256"#;
        assert!(before.contains(password), "{text}");
    }
}
