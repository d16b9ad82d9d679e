//! PostgreSQL settings that Quorate manages itself, and unsafe values of the others.

use std::collections::BTreeSet;

use super::validation::ConfigProblem;
use super::{ClusterSpec, SynchronousMode};

/// A setting that `hanode` manages itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ManagedSetting {
    /// Name of the managed PostgreSQL setting, in lowercase.
    pub name: &'static str,
    /// Why the operator cannot set this PostgreSQL setting, as a clause for an error message.
    pub reason: &'static str,
    /// The option or command to use instead of the managed PostgreSQL setting; empty if there is
    /// none.
    pub instead: &'static str,
}

const fn owned(name: &'static str, reason: &'static str, instead: &'static str) -> ManagedSetting {
    ManagedSetting { name, reason, instead }
}

const RECOVERY_REASON: &str = "a recovery target would stop WAL replay on a standby";
const FILES_REASON: &str = "Quorate generates the configuration files";
const CONNECT_REASON: &str = "the agent and the other members must be able to connect";

const DAMAGE_REASON: &str = "PostgreSQL must not continue with data that it knows is corrupt";
const PEERS_REASON: &str = "members must detect a lost replication connection within one lease";
const LOGICAL_REASON: &str =
    "it keeps logical replication slots across failovers in PostgreSQL 17 and later";

/// Entry for the `quorate.*` settings, which show a member's role to PostgreSQL sessions. The whole
/// prefix is reserved.
const QUORATE_PREFIX_SETTING: ManagedSetting = owned("quorate", "it reports the member's role", "");

/// All settings that the operator may not set, sorted by name. The `quorate.*` prefix is reserved
/// in addition.
pub const MANAGED_SETTINGS: &[ManagedSetting] = &[
    owned("cluster_name", "it identifies the member", ""),
    owned("config_file", FILES_REASON, ""),
    owned("data_directory", "it is set per member", "member.data_dir"),
    owned("data_sync_retry", DAMAGE_REASON, ""),
    owned("db_user_namespace", CONNECT_REASON, ""),
    owned("default_transaction_read_only", "it stays on until a promotion is complete", ""),
    owned("external_pid_file", FILES_REASON, ""),
    owned("hba_file", FILES_REASON, "cluster.hba"),
    owned("hot_standby", "the agent monitors standbys with queries", ""),
    owned("ident_file", FILES_REASON, ""),
    owned("ignore_checksum_failure", DAMAGE_REASON, ""),
    owned("ignore_invalid_pages", DAMAGE_REASON, ""),
    owned("listen_addresses", CONNECT_REASON, "member.listen_addresses"),
    owned("log_directory", "the agent reads the server log from there", "member.log_dir"),
    owned("logging_collector", "PostgreSQL runs under hanode and has no other log destination", ""),
    owned("password_encryption", "the generated pg_hba.conf rules require scram-sha-256", ""),
    owned("port", CONNECT_REASON, "member.address"),
    owned("primary_conninfo", "it points each standby at the current primary", ""),
    owned("primary_slot_name", "every member has a replication slot on every other member", ""),
    owned(
        "promote_trigger_file",
        "only the control plane may promote a standby",
        "hactl switchover",
    ),
    owned("recovery_end_command", RECOVERY_REASON, ""),
    owned("recovery_target", RECOVERY_REASON, ""),
    owned("recovery_target_action", RECOVERY_REASON, ""),
    owned("recovery_target_inclusive", RECOVERY_REASON, ""),
    owned("recovery_target_lsn", RECOVERY_REASON, ""),
    owned("recovery_target_name", RECOVERY_REASON, ""),
    owned("recovery_target_time", RECOVERY_REASON, ""),
    owned("recovery_target_timeline", "a standby must follow every timeline switch", ""),
    owned("recovery_target_xid", RECOVERY_REASON, ""),
    owned(
        "restart_after_crash",
        "after an automatic restart, a crashed primary could show rows that no standby has",
        "",
    ),
    owned("restore_command", "archived WAL could belong to an abandoned timeline", ""),
    owned(
        "superuser_reserved_connections",
        "the agent must be able to connect when all other connection slots are in use",
        "",
    ),
    owned("sync_replication_slots", LOGICAL_REASON, ""),
    owned("synchronized_standby_slots", LOGICAL_REASON, ""),
    owned(
        "synchronous_standby_names",
        "the control plane chooses the synchronous standbys",
        "cluster.write_quorum",
    ),
    owned("transaction_read_only", "it stays on until a promotion is complete", ""),
    owned("unix_socket_directories", CONNECT_REASON, "member.socket_dir"),
    owned("unix_socket_group", CONNECT_REASON, ""),
    owned("unix_socket_permissions", CONNECT_REASON, ""),
    owned("wal_log_hints", "pg_rewind requires it or data checksums", ""),
    owned(
        "wal_receiver_create_temp_slot",
        "every member has a replication slot on every other member",
        "",
    ),
    owned("wal_receiver_status_interval", PEERS_REASON, ""),
    owned("wal_retrieve_retry_interval", "its default of 5 s can delay a failover by 5 s", ""),
    owned("zero_damaged_pages", DAMAGE_REASON, ""),
];

impl ClusterSpec {
    /// Whether a replication timeout is among the parameters, which earlier releases reject.
    pub(crate) fn sets_replication_timeout(&self) -> bool {
        let is_set = |name| self.parameters.keys().any(|key| key.eq_ignore_ascii_case(name));
        is_set("wal_receiver_timeout") || is_set("wal_sender_timeout")
    }
}

/// Settings that operators could set in earlier versions, each with the value that is written now.
/// An existing file or spec that has them stays valid, but they are ignored and cannot be set
/// again.
pub const FORMERLY_CONFIGURABLE: &[(ManagedSetting, &str)] = &[
    (
        owned(
            "idle_replication_slot_timeout",
            "it would invalidate the slots of standbys that are down briefly, whereas \
             slot_ttl_ms drops slots only after a long outage",
            "cluster.slot_ttl_ms",
        ),
        "0",
    ),
    (
        owned(
            "lc_messages",
            "Quorate reads the cause of a crash from the server log in English (for sessions, \
             use ALTER ROLE ALL SET lc_messages)",
            "",
        ),
        "C",
    ),
];

fn former(name: &str) -> Option<&'static (ManagedSetting, &'static str)> {
    FORMERLY_CONFIGURABLE.iter().find(|(setting, _)| setting.name.eq_ignore_ascii_case(name))
}

/// Returns why the formerly configurable setting `name` is now managed; `None` for any other
/// setting.
pub fn former_reason(name: &str) -> Option<&'static ManagedSetting> {
    former(name).map(|(setting, _)| setting)
}

/// Returns the value written for a formerly configurable setting; `None` for any other setting.
pub fn former_value(name: &str) -> Option<&'static str> {
    former(name).map(|(_, value)| *value)
}

/// Returns why the operator may not set `name`, or `None` if it is allowed. Names are
/// case-insensitive, as in PostgreSQL.
pub fn managed_setting(name: &str) -> Option<&'static ManagedSetting> {
    let name = name.to_ascii_lowercase();
    if name.starts_with("quorate.") {
        return Some(&QUORATE_PREFIX_SETTING);
    }
    MANAGED_SETTINGS.iter().find(|o| o.name == name)
}

/// Checks whether `value` means "off" in `postgresql.conf`, which accepts any unambiguous prefix
/// (PostgreSQL manual, section 20.1.1).
fn is_off(value: &str) -> bool {
    let value = value.to_ascii_lowercase();
    value == "0"
        || (value.len() >= 2 && "off".starts_with(&value))
        || (!value.is_empty() && ("false".starts_with(&value) || "no".starts_with(&value)))
}

/// Checks whether `name` is a valid setting name: one identifier, or two joined by a dot.
pub fn is_setting_name(name: &str) -> bool {
    let part = |p: &str| {
        p.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'$')
            && p.bytes().next().is_some_and(|b| b.is_ascii_alphabetic() || b == b'_')
    };
    name.len() <= 126 && name.split('.').count() <= 2 && name.split('.').all(part)
}

/// Returns the problem and a hint if `value` is unsafe for the setting `name` (lowercase).
fn unsafe_value(
    name: &str,
    value: &str,
    synchronous: SynchronousMode,
    members: usize,
) -> Option<(String, String)> {
    let refuse = |problem: &str, hint: &str| Some((problem.to_owned(), hint.to_owned()));
    // Quorate derives its own value for these from the operator's, so it must be able to parse
    // that. Other invalid values are left for PostgreSQL to reject: `postgres -C` runs before they
    // are used.
    let least = |least: usize, what: &str| match value.parse::<u32>() {
        Ok(n) if (n as usize) < least => Some((
            format!("must be at least {least}: {what}"),
            format!("raise it to {least} or more, or remove it"),
        )),
        Ok(_) => None,
        Err(_) => Some((
            "must be an integer".to_owned(),
            format!("use an integer of at least {least}, or remove the parameter"),
        )),
    };
    match name {
        "fsync" if is_off(value) => refuse(
            "would lose acknowledged commits in an operating system crash or power failure",
            "remove the parameter",
        ),
        "fsync" if !["on", "true", "yes", "1"].contains(&value) => {
            refuse("must be \"on\"", "remove the parameter")
        }
        "full_page_writes" if is_off(value) => refuse(
            "risks data corruption in an operating system crash or power failure, and \
                 pg_rewind requires it",
            "remove the parameter",
        ),
        "full_page_writes" if !["on", "true", "yes", "1"].contains(&value) => {
            refuse("must be \"on\"", "remove the parameter")
        }
        "pg_tde.wal_encrypt" if !is_off(value) => refuse(
            "encrypts the WAL, which failover and backups must read",
            "remove the parameter, and encrypt the file system instead",
        ),
        "wal_level" if value.eq_ignore_ascii_case("minimal") => refuse(
            "does not write enough WAL for standbys to replay",
            "use \"replica\" or \"logical\"",
        ),
        "wal_level" if !["replica", "logical"].contains(&value) => {
            refuse("must be \"replica\" or \"logical\"", "use \"replica\" or \"logical\"")
        }
        "synchronous_commit" if synchronous != SynchronousMode::Async => {
            let flushed = ["on", "true", "yes", "1", "remote_apply"];
            if flushed.contains(&value.to_ascii_lowercase().as_str()) {
                return None;
            }
            refuse(
                "would acknowledge commits that no standby has flushed, which is allowed only \
                 with synchronous = \"async\"",
                "remove the parameter; set it per session or role for transactions that you can \
                 afford to lose",
            )
        }
        "max_wal_senders" => least(
            members.saturating_add(2),
            "each other member needs a WAL sender, and base backups and pg_rewind need more",
        ),
        "max_replication_slots" => {
            least(members.max(2), "every member has a replication slot on every other member")
        }
        _ => None,
    }
}

/// Appends the problems of the operator's parameters, for a cluster with this many members.
pub(super) fn check_parameters(
    spec: &ClusterSpec,
    members: usize,
    problems: &mut Vec<ConfigProblem>,
) {
    let mut seen = BTreeSet::new();
    for (key, value) in &spec.parameters {
        let name = key.to_ascii_lowercase();
        // Omit most values from messages, because a connection string can hold a password.
        let mut refuse = |value: &str, problem: &str, hint: &str| {
            problems.push(ConfigProblem::new(format!("parameters.{key}"), value, problem, hint));
        };
        if !is_setting_name(key)
            || ["include", "include_dir", "include_if_exists"].contains(&name.as_str())
        {
            refuse(
                "",
                "is not a valid PostgreSQL parameter name",
                "correct the name, or remove the parameter",
            );
        } else if let Some(owned) = managed_setting(&name) {
            let hint = match owned.instead {
                "" => "remove the parameter".to_owned(),
                instead => format!("remove the parameter and use {instead} instead"),
            };
            refuse("", &format!("is managed by Quorate: {}", owned.reason), &hint);
        } else if value.contains(char::is_control) {
            let problem = "contains a line break or another control character";
            refuse("", problem, "write it on one line");
        } else if let Some((problem, hint)) = unsafe_value(&name, value, spec.synchronous, members)
        {
            refuse(&format!("{value:?}"), &problem, &hint);
        } else if !seen.insert(name) {
            refuse(
                "",
                "is set twice (parameter names are case-insensitive)",
                "remove the duplicate",
            );
        }
    }
}

#[cfg(test)]
mod unit {
    use super::*;

    #[test]
    fn settings_list_is_sorted_and_unique() {
        assert!(MANAGED_SETTINGS.windows(2).all(|w| w[0].name < w[1].name));
        assert!(FORMERLY_CONFIGURABLE.iter().all(|(f, _)| managed_setting(f.name).is_none()));
        assert!(MANAGED_SETTINGS.iter().all(|o| o.name == o.name.to_ascii_lowercase()));
    }

    #[test]
    fn all_spellings_of_off_are_recognized() {
        for off in ["off", "OFF", "of", "false", "f", "no", "n", "0"] {
            assert!(is_off(off), "{off}");
        }
        for on in ["on", "true", "yes", "1", "o", ""] {
            assert!(!is_off(on), "{on}");
        }
    }
}
