//! Sorts the parameters of an adopted server into imported ones, omitted ones and reasons to refuse.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use quorate_config::{former_reason, managed_setting};
use quorate_domain::spec::hba_order::rule_parts;
use quorate_domain::spec::preload_libraries::{SHARED_SETTING, base_name, split_library_list};
use quorate_domain::spec::settings_catalog::parse_bool;
use quorate_domain::state::adoption::import::{check_parameter, has_safe_default};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::{ClusterSpec, SynchronousMode};
use quorate_host::fs;

use super::{AdoptedConfig, MANAGED_SLOTS};
use crate::config::standby_names::parse_write_quorum;
use crate::files;

/// Would hold logical consumers back until the slots of the former standbys advance, which they never do.
pub const SLOT_LIBRARY: &str = "pg_failover_slots";
/// Libraries whose work Quorate takes over. New hosts need not have them.
const REPLACED_LIBRARIES: [&str; 2] = [SLOT_LIBRARY, "repmgr"];

impl AdoptedConfig {
    pub(super) fn add_parameter(&mut self, name: String, mut value: String) {
        if self.source.is_foreign {
            let Some(kept) = self.without_old_topology(&name, value) else { return };
            value = kept;
        }
        if has_safe_default(&name) {
            value.make_ascii_lowercase();
        }
        if let Some(reason) = omission_reason(&name, &value) {
            return self.skipped.push(format!("{name}: {reason}"));
        }
        let check = |synchronous| {
            let spec = ClusterSpec { synchronous, ..ClusterSpec::new(Vec::new()) };
            check_parameter(&spec, 1, &name, &value)
        };
        match check(SynchronousMode::Async) {
            Ok(_) if check(SynchronousMode::Quorum) == Ok(FeatureLevel::FIRST) => {
                self.parameters.insert(name, value);
            }
            Ok(_) => _ = self.source.conditional_parameters.insert(name, value),
            Err(problem) if has_safe_default(&name) || !self.source.is_foreign => {
                self.skipped.push(format!("{name}: {}", problem.problem));
            }
            Err(problem) => self.problems.push(format!("cannot import {problem}")),
        }
    }

    /// Returns what remains of a value without the parts that served the server's former cluster.
    fn without_old_topology(&mut self, name: &str, value: String) -> Option<String> {
        let replaces = |library: &str| format!("{name}: Quorate replaces {library}");
        let prefix = name.split_once('.').map_or("", |(prefix, _)| prefix);
        if REPLACED_LIBRARIES.contains(&prefix) {
            self.skipped.push(replaces(prefix));
            return None;
        }
        // A primary ignores it, so it may be left over from the server's time as a standby.
        if name == "archive_cleanup_command" && !value.is_empty() {
            self.skipped.push(format!(
                "{name}: every standby would delete archived WAL, which backups may need; set it \
                 with `hactl config set` if that is intended"
            ));
            return None;
        }
        if name != SHARED_SETTING {
            return Some(value);
        }
        let (replaced, kept): (Vec<_>, Vec<_>) = split_library_list(&value)
            .into_iter()
            .partition(|library| REPLACED_LIBRARIES.contains(&base_name(library)));
        if replaced.is_empty() {
            return Some(value);
        }
        for library in replaced.iter().map(|library| base_name(library)) {
            self.source.copies_logical_slots |= library == SLOT_LIBRARY;
            self.skipped.push(replaces(library));
        }
        (!kept.is_empty()).then(|| kept.join(","))
    }

    /// Finds the protections among the parameters that Quorate manages.
    pub(super) fn check_managed(&mut self, values: &BTreeMap<String, String>) {
        let value = |name: &str| values.get(name).map(String::as_str);
        for (name, hint) in [
            ("default_transaction_read_only", "set it with ALTER ROLE or ALTER DATABASE instead"),
            ("db_user_namespace", "turn it off"),
        ] {
            if value(name).and_then(parse_bool) == Some(true) {
                self.problems.push(format!("{name} is on, and Quorate would turn it off; {hint}"));
            }
        }
        let mode = value("unix_socket_permissions").unwrap_or("0777");
        let mode = u32::from_str_radix(mode, if mode.starts_with('0') { 8 } else { 10 });
        let has_public_dir = value("unix_socket_directories")
            .is_none_or(|dirs| dirs.split(',').any(|dir| is_public(dir.trim().trim_matches('"'))));
        self.had_private_sockets = !(has_public_dir && mode.is_ok_and(|mode| mode & 0o002 != 0));
        self.listen_addresses = Some(value("listen_addresses").unwrap_or("localhost").to_owned());
        self.restore_command = values.get("restore_command").filter(|it| !it.is_empty()).cloned();
        self.source.write_quorum =
            parse_write_quorum(value("synchronous_standby_names").unwrap_or(""));
        self.source.delays_replay = value("recovery_min_apply_delay")
            .is_some_and(|delay| delay.contains(|c| matches!(c, '1'..='9')));
    }

    /// Refuses to expose a `trust` rule on a member's socket that other users can reach.
    pub fn check_shared_socket(&mut self) {
        let is_local_trust = |rule: &String| rule_parts(rule) == ["local", "", "trust"];
        if self.had_private_sockets && self.hba.iter().any(is_local_trust) {
            self.problems.push(
                "unix_socket_directories or unix_socket_permissions protects a local trust rule of \
                 pg_hba.conf, and a member's socket can be open to all users; change the rule to \
                 peer, or adopt the server without extra_socket_dirs and socket_dir in [[member]]"
                    .to_owned(),
            );
        }
    }

    /// Refuses to expose a `trust` rule on addresses on which the server did not listen.
    pub fn check_listen_addresses(&mut self, member_addresses: &str) {
        let Some(old) = &self.listen_addresses else { return };
        let had = |address: &str| old.split(',').any(|own| own.trim() == address);
        let was_reachable = |address: &str| {
            let host = address.split('/').next().unwrap_or_default();
            let wildcard = |ip: IpAddr| if ip.is_ipv4() { "0.0.0.0" } else { "::" };
            is_loopback(address) || host.parse().is_ok_and(|ip| had(wildcard(ip)))
        };
        let is_new = |address: &str| !had(address) && !was_reachable(address);
        if had("*") || !member_addresses.split(',').map(str::trim).any(is_new) {
            return;
        }
        let exposed = self.hba.iter().find(|rule| {
            let [kind, address, method] = rule_parts(rule);
            kind != "local" && method == "trust" && !was_reachable(&address)
        });
        self.problems.extend(exposed.map(|rule| {
            format!(
                "listen_addresses is '{old}', and the member's '{member_addresses}' would expose \
                 the pg_hba.conf rule \"{rule}\"; change the rule, or listen_addresses in the \
                 [[member]] section"
            )
        }));
    }
}

/// Whether every user can enter a socket directory. A relative one is inside the data directory.
fn is_public(dir: &str) -> bool {
    let is_open = |dir: &Path| fs::metadata(dir).is_ok_and(|meta| meta.mode() & 0o001 != 0);
    dir.starts_with('/') && Path::new(dir).ancestors().all(is_open)
}

pub(super) fn is_loopback(address: &str) -> bool {
    let (host, bits) = address.split_once('/').unwrap_or((address, "128"));
    let is_narrow = bits.parse().is_ok_and(|bits: u8| bits >= 8);
    matches!(host, "localhost" | "samehost")
        || is_narrow && host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Returns why a parameter does not belong into the configuration of all members.
fn omission_reason(name: &str, value: &str) -> Option<&'static str> {
    match name {
        // Debian's start script creates that directory.
        "stats_temp_directory" => Some("file locations are specific to each member"),
        "recovery_min_apply_delay" => Some("it would delay every standby; use member.delay_ms"),
        "max_wal_senders" | "max_replication_slots"
            if value.parse().is_ok_and(|count: u64| count <= MANAGED_SLOTS) =>
        {
            Some("every member has at least as many")
        }
        _ => managed_setting(name).or_else(|| former_reason(name)).map(|managed| managed.reason),
    }
}

/// Returns the number of standbys that Patroni insists on, if it chose the synchronous standbys.
pub(super) fn patroni_quorum_min(pgdata: &Path, main: &Path) -> Option<u32> {
    let text = files::read_if_exists(main).ok()??;
    let json = files::read_if_exists(&pgdata.join("patroni.dynamic.json")).ok()??;
    let config: serde_json::Value = serde_json::from_slice(&json).ok()?;
    let is_on = |key: &str| {
        let word = config[key].to_string().trim_matches('"').to_ascii_lowercase();
        word == "quorum" || parse_bool(&word) == Some(true)
    };
    let is_patronis = String::from_utf8_lossy(&text).contains("overwritten by Patroni");
    (is_patronis && is_on("synchronous_mode")).then(|| is_on("synchronous_mode_strict").into())
}
