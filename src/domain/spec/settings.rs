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

const RECOVERY_REASON: &str = "a recovery target would end or stop the replay of a standby";
const FILES_REASON: &str = "the files of the configuration are generated";
const CONNECT_REASON: &str = "the agent and the other members must find the member";

const DAMAGE_REASON: &str = "PostgreSQL must not go on with data that it knows to be damaged";
const PEERS_REASON: &str = "members must find each other gone within a lease";
const LOGICAL_REASON: &str =
    "logical slots are kept across failovers with it, from PostgreSQL 17 on";

/// Entry for the `quorate.*` settings, which show a member's role to PostgreSQL sessions. The whole
/// prefix is reserved.
const QUORATE_PREFIX_SETTING: ManagedSetting = owned("quorate", "it shows what the member is", "");

/// All settings that the operator may not set, sorted by name. The `quorate.*` prefix is reserved
/// in addition.
pub const MANAGED_SETTINGS: &[ManagedSetting] = &[
    owned("cluster_name", "it names the member", ""),
    owned("config_file", FILES_REASON, ""),
    owned("data_directory", "it is where the member's data is", "member.data_dir"),
    owned("data_sync_retry", DAMAGE_REASON, ""),
    owned("db_user_namespace", CONNECT_REASON, ""),
    owned("default_transaction_read_only", "it is on until a promotion has been confirmed", ""),
    owned("external_pid_file", FILES_REASON, ""),
    owned("hba_file", FILES_REASON, "cluster.hba"),
    owned("hot_standby", "members are judged by queries, so a standby must answer them", ""),
    owned("hot_standby_feedback", "a standby's queries must not hold up a failover", ""),
    owned("ident_file", FILES_REASON, ""),
    owned("ignore_checksum_failure", DAMAGE_REASON, ""),
    owned("ignore_invalid_pages", DAMAGE_REASON, ""),
    owned("listen_addresses", CONNECT_REASON, "member.listen_addresses"),
    owned("log_directory", "the agent looks for the logs there", "member.log_dir"),
    owned("logging_collector", "PostgreSQL is no service of its own that would have a log", ""),
    owned("password_encryption", "the rules of access want scram-sha-256", ""),
    owned("port", CONNECT_REASON, "member.address"),
    owned("primary_conninfo", "it is what makes a standby follow the primary of an epoch", ""),
    owned("primary_slot_name", "every member has a slot on every other member", ""),
    owned("promote_trigger_file", "only a granted epoch promotes", "hactl switchover"),
    owned("recovery_end_command", RECOVERY_REASON, ""),
    owned("recovery_target", RECOVERY_REASON, ""),
    owned("recovery_target_action", RECOVERY_REASON, ""),
    owned("recovery_target_inclusive", RECOVERY_REASON, ""),
    owned("recovery_target_lsn", RECOVERY_REASON, ""),
    owned("recovery_target_name", RECOVERY_REASON, ""),
    owned("recovery_target_time", RECOVERY_REASON, ""),
    owned("recovery_target_timeline", "a standby follows every granted epoch", ""),
    owned("recovery_target_xid", RECOVERY_REASON, ""),
    owned(
        "restart_after_crash",
        "a crash ends the epoch: PostgreSQL must not open again by itself, or it would show rows that no standby has",
        "",
    ),
    owned("restore_command", "WAL of an archive could be that of an epoch that is over", ""),
    owned("superuser_reserved_connections", "the agent must get in where nobody else does", ""),
    owned("sync_replication_slots", LOGICAL_REASON, ""),
    owned("synchronized_standby_slots", LOGICAL_REASON, ""),
    owned(
        "synchronous_standby_names",
        "it is the write quorum, and changes only through the control plane",
        "cluster.write_quorum",
    ),
    owned("transaction_read_only", "it is on until a promotion has been confirmed", ""),
    owned("unix_socket_directories", CONNECT_REASON, "member.socket_dir"),
    owned("unix_socket_group", CONNECT_REASON, ""),
    owned("unix_socket_permissions", CONNECT_REASON, ""),
    owned("wal_log_hints", "without it or data checksums pg_rewind is impossible", ""),
    owned("wal_receiver_create_temp_slot", "every member has a slot on every other member", ""),
    owned("wal_receiver_status_interval", PEERS_REASON, ""),
    owned("wal_receiver_timeout", PEERS_REASON, ""),
    owned("wal_retrieve_retry_interval", "its default of 5 s can delay a failover by 5 s", ""),
    owned("wal_sender_timeout", PEERS_REASON, ""),
    owned("zero_damaged_pages", DAMAGE_REASON, ""),
];

/// Settings that operators could set in earlier versions, each with the value that is written now.
/// An existing file or spec that has them stays valid, but they are ignored and cannot be set
/// again.
pub const FORMERLY_CONFIGURABLE: &[(ManagedSetting, &str)] = &[
    (
        owned(
            "idle_replication_slot_timeout",
            "it would take the slots of standbys that are away for a moment; slot_ttl_ms drops those \
             of members that are gone for long",
            "cluster.slot_ttl_ms",
        ),
        "0",
    ),
    (
        owned(
            "lc_messages",
            "Quorate reads in PostgreSQL's log, in English, why it ended; sessions can have another \
             language, with ALTER ROLE ALL SET lc_messages",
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
            format!("is below {least}: {what}"),
            format!("raise it to {least} or more, or remove it"),
        )),
        Ok(_) => None,
        Err(_) => Some(("is not a whole number".to_owned(), format!("write {least} or more"))),
    };
    match name {
        "fsync" if is_off(value) => {
            refuse("loses acknowledged commits when the machine fails", "remove it")
        }
        "fsync" if !["on", "true", "yes", "1"].contains(&value) => {
            refuse("is not a way to say that it is on", "remove it")
        }
        "full_page_writes" if is_off(value) => {
            refuse("breaks the data when the machine fails, and pg_rewind needs it", "remove it")
        }
        "full_page_writes" if !["on", "true", "yes", "1"].contains(&value) => {
            refuse("is not a way to say that it is on", "remove it")
        }
        "wal_level" if value.eq_ignore_ascii_case("minimal") => {
            refuse("leaves nothing for standbys to replay", "write \"replica\" or \"logical\"")
        }
        "wal_level" if !["replica", "logical"].contains(&value) => {
            refuse("is neither replica nor logical", "write \"replica\" or \"logical\"")
        }
        "synchronous_commit" if synchronous != SynchronousMode::Async => {
            let flushed = ["on", "true", "yes", "1", "remote_apply"];
            if flushed.contains(&value.to_ascii_lowercase().as_str()) {
                return None;
            }
            refuse(
                "would acknowledge commits that no standby has flushed, unless synchronous = \"async\"",
                "remove it, or lower it for single sessions or roles only",
            )
        }
        "max_wal_senders" => least(
            members.saturating_add(2),
            "every other member needs one, and base backups and pg_rewind need some",
        ),
        "max_replication_slots" => {
            least(members.max(2), "every member has a slot on every other member")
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
            refuse("", "is not the name of a setting of PostgreSQL", "correct or remove it");
        } else if let Some(owned) = managed_setting(&name) {
            let hint = match owned.instead {
                "" => "remove it".to_owned(),
                instead => format!("remove it; use {instead} instead"),
            };
            refuse("", &format!("is written by hanode itself: {}", owned.reason), &hint);
        } else if value.contains(char::is_control) {
            let problem = "contains a line end or another control character";
            refuse("", problem, "write it on one line");
        } else if let Some((problem, hint)) = unsafe_value(&name, value, spec.synchronous, members)
        {
            refuse(&format!("{value:?}"), &problem, &hint);
        } else if !seen.insert(name) {
            refuse("", "is given twice: names of settings have no case", "keep one of them");
        }
    }
}

#[cfg(test)]
mod unit {
    use super::*;

    #[test]
    fn the_list_is_sorted_and_unique() {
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
