//! Translates Patroni's members and configuration into options of `hanode.toml`.
//!
//! Parameters and access rules are left to the adoption, which sees those that are really in force.
//! Every other key is either translated or listed. Values are not listed, because some are secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use quorate_config::{NewClusterOptions, former_reason, managed_setting};
use quorate_domain::spec::settings_catalog::parse_bool;
use quorate_domain::spec::validate_spec;
use quorate_domain::state::{ClusterSpec, SynchronousMode};
use quorate_http::patroni_write::ConfigPatch;
use quorate_types::MemberName;
use serde_json::{Map, Value};
use toml::Table;

use crate::cutover::patroni::commits_across_sites;
use crate::cutover::patroni_api::{ApiCredentials, is_nofailover, is_tag_set, max_lag_bytes, text};
use crate::failure::Failure;

/// Name of the file with the superuser's password, beside `hanode.toml`.
pub(crate) const PASSWORD_FILE: &str = "superuser.password";
const NO_EQUIVALENT: &str = "has no equivalent";

/// A Patroni cluster in Quorate's terms.
#[derive(Debug, Clone, Default)]
pub(crate) struct PatroniCluster {
    pub name: String,
    pub members: Vec<PatroniMember>,
    /// Options of `[[cluster]]`.
    pub options: Table,
    pub api_credentials: ApiCredentials,
    /// Whether commits wait for another site, which needs zones in Quorate.
    pub commits_across_sites: bool,
    /// Reasons by key.
    untranslated: BTreeMap<String, String>,
    pub notes: BTreeSet<String>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct PatroniMember {
    pub name: String,
    pub host: String,
    pub port: u16,
    pub http_port: Option<u16>,
    pub data_dir: String,
    pub listen_addresses: Option<String>,
    pub socket_dirs: Vec<String>,
    pub superuser_password: Option<String>,
    /// Further options of `[[member]]`.
    pub options: Table,
}

/// Translates the responses of `/cluster` and `/config`, and the members' `patroni.yml`.
pub(super) fn translate(
    cluster: &Value,
    config: &Value,
    files: &[Value],
    data_dir: Option<&Path>,
) -> Result<PatroniCluster, Failure> {
    let members = cluster["members"].as_array().map_or(&[][..], Vec::as_slice);
    if !members.iter().any(|member| member["role"] == "leader") {
        return Err(Failure::refused(
            "the Patroni cluster has no primary, or is a standby cluster",
            "only a primary can be adopted; check `patronictl list`",
        ));
    }
    let scope = text(&cluster["scope"]).unwrap_or_else(|| "main".to_owned());
    for file in files {
        if !file["citus"].is_null() {
            return Err(Failure::refused(
                "citus: Patroni updates pg_dist_node after a failover, and Quorate does not",
                "point pg_dist_node at addresses that follow each primary, such as a virtual IP, \
                 and remove the section from patroni.yml",
            ));
        }
        let is_member = |name: String| members.iter().any(|member| member["name"] == name);
        if text(&file["scope"]).is_some_and(|own| own != scope)
            || !text(&file["name"]).is_none_or(is_member)
        {
            return Err(Failure::Usage(format!(
                "--patroni-config: {} of scope {} is not a running member of cluster {scope}",
                file["name"], file["scope"]
            )));
        }
    }
    let mut result = PatroniCluster::default();
    result.name = result.rename(&scope);
    result.commits_across_sites = commits_across_sites(cluster, config);
    for member in members {
        let own = files.iter().find(|file| text(&file["name"]) == text(&member["name"]));
        let file = own.or(files.first()).unwrap_or(&Value::Null);
        result.add_member(member, config, file, data_dir)?;
    }
    result.translate_dynamic(config)?;
    for file in files {
        result.list_local(file);
    }
    if !cluster["scheduled_switchover"].is_null() {
        result.skip("scheduled_switchover", "schedule it again with `hactl switchover --at`");
    }
    Ok(result)
}

impl PatroniCluster {
    /// Describes the translation for the operator.
    pub(crate) fn report(&self) -> String {
        let mut lines = vec!["Members (Patroni does not list those that are down):".to_owned()];
        for PatroniMember { name, host, port, data_dir, .. } in &self.members {
            lines.push(format!("  {name}: host {host}, port {port}, data in {data_dir}"));
        }
        if self.members.is_empty() {
            lines = vec![
                "The new nodes get none of the members' paths, tags and replay delays.".to_owned(),
            ];
        }
        lines.push("The parameters, pg_hba and pg_ident are imported later.".to_owned());
        lines
            .extend(self.untranslated.iter().map(|(k, why)| format!("Not translated: {k}: {why}")));
        lines.extend(self.notes.iter().map(|note| format!("Note: {note}.")));
        lines.join("\n") + "\n"
    }

    fn skip(&mut self, key: impl Into<String>, reason: &str) {
        self.untranslated.insert(key.into(), reason.to_owned());
    }

    /// Returns a valid name for a member or cluster.
    fn rename(&mut self, old: &str) -> String {
        let is_invalid = |c: char| !c.is_ascii_alphanumeric() && c != '_';
        let mut name = old.replace(is_invalid, "-").to_ascii_lowercase();
        if !name.starts_with(|c: char| c.is_ascii_lowercase()) {
            name.insert_str(0, "pg-");
        }
        name.truncate(quorate_types::NAME_BYTES_MAX);
        if name != old {
            self.notes.insert(format!("{old:?} is not a valid name, and becomes {name}"));
        }
        name
    }

    /// `file` is the member's own `patroni.yml`, another member's, or null.
    fn add_member(
        &mut self,
        listed: &Value,
        config: &Value,
        file: &Value,
        data_dir: Option<&Path>,
    ) -> Result<(), Failure> {
        let old_name = text(&listed["name"]).unwrap_or_default();
        let host = text(&listed["host"]).ok_or_else(|| {
            Failure::refused(format!("Patroni has no address for {old_name}"), "start that member")
        })?;
        let other = text(&file["name"]).filter(|name| *name != old_name);
        let setting = |path: &str| {
            let path = format!("/postgresql/{path}");
            file.pointer(&path).or(config.pointer(&path)).and_then(text)
        };
        let is_usable = |dir: &String| {
            let is_specific = |name: &String| dir.contains(name.as_str());
            dir.starts_with('/') && !other.as_ref().is_some_and(is_specific)
        };
        let data_dir = data_dir.map(|dir| dir.to_string_lossy().into_owned());
        let data_dir = data_dir.or(setting("data_dir").filter(is_usable)).ok_or_else(|| {
            Failure::Usage(format!(
                "the absolute path of the data directory of {old_name} is unknown: give its \
                 patroni.yml with --patroni-config, or give --data-dir"
            ))
        })?;
        let api = listed["api_url"].as_str().and_then(|url| reqwest::Url::parse(url).ok());
        let sockets = setting("parameters/unix_socket_directories").unwrap_or_default();
        let sockets = sockets.split(',').map(|dir| dir.trim().to_owned());
        let (socket_dirs, dropped): (Vec<String>, Vec<String>) = sockets.partition(is_usable);
        if dropped.iter().any(|dir| !dir.is_empty()) {
            self.skip(
                "postgresql.parameters.unix_socket_directories",
                "only absolute paths that name no other member are kept; see extra_socket_dirs",
            );
        }
        let is_postgres =
            setting("authentication/superuser/username").is_none_or(|name| name == "postgres");
        let mut member = PatroniMember {
            name: self.rename(&old_name),
            port: text(&listed["port"]).and_then(|port| port.parse().ok()).unwrap_or(5432),
            http_port: api.and_then(|url| url.port_or_known_default()),
            listen_addresses: setting("listen")
                .map(|l| listen_hosts(&l, other.as_ref().map(|_| &*host))),
            socket_dirs,
            superuser_password: setting("authentication/superuser/password")
                .filter(|password| is_postgres && !password.is_empty()),
            options: Table::new(),
            host,
            data_dir,
        };
        if let Some(dir) = setting("bin_dir").filter(|dir| !dir.is_empty()) {
            member.options.insert("bin_dir".into(), dir.into());
        }
        let delay = text(&file["postgresql"]["recovery_conf"]["recovery_min_apply_delay"]);
        if let Some(delay) = delay.filter(|_| text(&file["name"]).as_ref() == Some(&old_name)) {
            let delay = delay.parse().map_or(delay.as_str().into(), toml::Value::Integer);
            member.options.insert("delay_ms".into(), delay);
        }
        if !listed["scheduled_restart"].is_null() {
            self.skip(format!("scheduled_restart of {old_name}"), "the adoption restarts it");
        }
        if !listed["site"].is_null() {
            self.skip(format!("site of {}", member.name), "its equivalent is --zone");
        }
        self.translate_tags(&listed["tags"], &mut member);
        self.members.push(member);
        Ok(())
    }

    fn translate_tags(&mut self, tags: &Value, member: &mut PatroniMember) {
        let mut custom = Table::new();
        for (tag, value) in entries(tags) {
            let key = format!("tags.{tag} of {}", member.name);
            let word = text(value).unwrap_or_default();
            let (option, value): (&str, toml::Value) = match (tag, word.parse::<i64>()) {
                ("nofailover" | "nosync" | "noloadbalance" | "clonefrom", _) => {
                    if is_tag_set(value) && parse_bool(&word) == Some(false) {
                        self.notes.insert(format!("{key} is text, which Patroni takes for true"));
                    }
                    (tag, is_tag_set(value).into())
                }
                ("failover_priority", Ok(..=0)) if is_nofailover(tags) => {
                    ("nofailover", true.into())
                }
                ("failover_priority", Ok(priority @ ..=1000)) => (tag, priority.max(0).into()),
                ("failover_priority", _) => {
                    self.skip(key, "must be a number up to 1000");
                    continue;
                }
                ("sync_priority", Ok(..=0)) if !tags["nosync"].is_null() => continue,
                ("sync_priority", Ok(..=0)) => ("nosync", true.into()),
                ("replicatefrom", _) => (tag, self.rename(&word).into()),
                _ => {
                    match custom_tag(tag, value) {
                        Some(value) => _ = custom.insert(tag.to_owned(), value),
                        None => self.skip(key, NO_EQUIVALENT),
                    }
                    continue;
                }
            };
            member.options.insert(option.to_owned(), value);
        }
        // Patroni's default, which is above Quorate's.
        member.options.entry("failover_priority").or_insert(1.into());
        if !custom.is_empty() {
            member.options.insert("tags".into(), custom.into());
        }
    }

    fn translate_dynamic(&mut self, config: &Value) -> Result<(), Failure> {
        let names = self.members.iter().filter_map(|member| MemberName::new(&*member.name).ok());
        let mut spec = ClusterSpec::new(names.collect::<BTreeSet<_>>().into_iter().collect());
        NewClusterOptions::for_members(self.members.len()).apply_to(&mut spec);
        let defaults = quorate_config::spec_to_document(&spec);
        // These are applied even if absent, because Patroni's defaults differ.
        let durability = ["synchronous_mode", "synchronous_node_count", "synchronous_mode_strict"];
        for key in durability {
            spec = patched(&spec, key, &config[key]).map_err(|why| {
                Failure::refused(
                    format!("cannot translate {key} without weakening it: {why}"),
                    "start all members, or change it with `patronictl edit-config`",
                )
            })?;
            if spec.synchronous == SynchronousMode::Async {
                spec.max_lag_bytes = max_lag_bytes(config);
                let note = "replication stays asynchronous, so a failover can lose commits: see \
                            docs/concepts.md";
                self.notes.insert(note.to_owned());
                break;
            }
        }
        for (key, value) in entries(config).filter(|(key, _)| !durability.contains(key)) {
            match key {
                "ttl" | "loop_wait" | "retry_timeout" => {
                    self.skip(key, "Quorate keeps its own lease timing");
                }
                "synchronous_cross_site" => {
                    self.skip(
                        key,
                        "with zones, commits wait for another zone; see cross_zone_commit",
                    );
                }
                "pause" => self.skip(key, "the new cluster is not paused"),
                "maximum_lag_on_failover" if spec.synchronous != SynchronousMode::Async => {
                    self.skip(key, "a failover loses no commits with synchronous replication");
                }
                "maximum_lag_on_failover" if spec.max_lag_bytes.is_none() => {
                    self.skip(key, "not a number of bytes; set max_lag_bytes");
                }
                "maximum_lag_on_failover" => {}
                "postgresql" => self.list_postgresql(value, false),
                "slots" => {
                    let is_logical = |slot: &Value| !slot["plugin"].is_null();
                    spec.failover_slots = entries(value).any(|(_, slot)| is_logical(slot));
                    self.skip(
                        key,
                        "an adoption keeps existing slots; after a cutover, create them again",
                    );
                }
                _ => match patched(&spec, key, value) {
                    Ok(changed) => spec = changed,
                    Err(why) => self.skip(key, &why),
                },
            }
        }
        self.options = quorate_config::spec_to_document(&spec);
        // The defaults of these depend on the number of members, which `--node` can change.
        let is_explicit =
            |key: &str| matches!(key, "synchronous" | "write_quorum" | "write_quorum_min");
        self.options.retain(|key, value| is_explicit(key) || defaults.get(key) != Some(value));
        Ok(())
    }

    /// Lists the keys of a `patroni.yml` that were not used.
    fn list_local(&mut self, file: &Value) {
        for (key, value) in entries(file) {
            match key {
                "scope" | "name" | "site" | "tags" => {}
                "postgresql" => self.list_postgresql(value, true),
                "restapi" => {
                    for (key, _) in entries(value).filter(|(key, _)| *key != "connect_address") {
                        let reason = match key {
                            "listen" => "only the port is kept; see listen in [http]",
                            _ => "see docs/security.md for API tokens and TLS",
                        };
                        self.skip(format!("restapi.{key}"), reason);
                    }
                }
                "etcd" | "etcd3" | "consul" | "zookeeper" | "exhibitor" | "kubernetes" | "raft"
                | "namespace" => self.skip(key, "there is no external DCS"),
                "bootstrap" => self.skip(key, "it applies only to a new cluster"),
                "watchdog" => self.skip(key, "fencing is built in"),
                "log" | "ctl" => {
                    self.skip(key, "see docs/reference/equivalents.md for the equivalent")
                }
                _ => self.skip(key, NO_EQUIVALENT),
            }
        }
    }

    fn list_postgresql(&mut self, section: &Value, is_local: bool) {
        for (key, value) in entries(section) {
            let path = format!("postgresql.{key}");
            match key {
                "data_dir" | "bin_dir" | "listen" | "connect_address" => {}
                "pg_hba" | "pg_ident" | "config_dir" | "custom_conf" => {}
                "pg_hba_primary" | "pg_ident_primary" | "parameters_primary" => {
                    self.skip(path, "it is imported later, and then applies to standbys too");
                }
                "use_pg_rewind" | "use_slots" if *value == true => {}
                "use_slots" if !is_local => {
                    self.skip(
                        path,
                        "it is always on, and `hactl cluster follow` needs it in Patroni",
                    );
                }
                "use_pg_rewind" | "use_slots" => self.skip(path, "it is always on"),
                "callbacks" | "pre_promote" => {
                    self.skip(path, "use [hooks], whose arguments differ")
                }
                "parameters" | "recovery_conf" | "authentication" => {
                    for (name, value) in entries(value) {
                        let managed = managed_setting(name).or_else(|| former_reason(name));
                        let is_postgres = text(&value["username"]).is_none_or(|n| n == "postgres");
                        let reason = match (key, name, managed) {
                            (_, "superuser", _) if is_postgres => continue,
                            ("authentication", ..) => "Quorate uses its own roles",
                            (_, "unix_socket_directories", _) => continue,
                            (_, _, Some(managed)) => {
                                &format!("managed by Quorate: {}", managed.reason)
                            }
                            ("parameters", ..) => continue,
                            (_, "recovery_min_apply_delay", _) if is_local => continue,
                            _ => NO_EQUIVALENT,
                        };
                        self.skip(format!("{path}.{name}"), reason);
                    }
                }
                _ => self.skip(path, NO_EQUIVALENT),
            }
        }
    }
}

/// Applies one key as `PATCH /config` does. The error is the reason why it cannot be applied.
fn patched(spec: &ClusterSpec, key: &str, value: &Value) -> Result<ClusterSpec, String> {
    let patch = ConfigPatch::merge(Map::from_iter([(key.to_owned(), value.clone())]));
    let changed = patch.apply(spec).map_err(|response| {
        let reason = response.body.trim().trim_start_matches(&format!("{key}: "));
        reason.trim_end_matches("; remove it").to_owned()
    })?;
    match validate_spec(&changed.spec, spec.bootstrap_members.len()).first() {
        Some(problem) => Err(problem.without_hint()),
        None => Ok(changed.spec),
    }
}

/// Returns the hosts of `postgresql.listen`. If the value is from another member's file,
/// `replacement` stands in for that member's addresses.
fn listen_hosts(listen: &str, replacement: Option<&str>) -> String {
    let has_port = |(_, port): &(&str, &str)| port.parse::<u16>().is_ok();
    let hosts = listen.rsplit_once(':').filter(has_port).map_or(listen, |(hosts, _)| hosts);
    let mut found = Vec::new();
    for host in hosts.split(',').map(|host| host.trim().trim_matches(['[', ']'])) {
        let is_generic = ["*", "0.0.0.0", "::", "localhost", "127.0.0.1", "::1"].contains(&host);
        let host = replacement.filter(|_| !is_generic).unwrap_or(host);
        if !found.contains(&host) {
            found.push(host);
        }
    }
    found.join(",")
}

fn custom_tag(name: &str, value: &Value) -> Option<toml::Value> {
    let value = match value {
        Value::Bool(flag) => (*flag).into(),
        _ => value.as_i64().map(toml::Value::from).or_else(|| Some(text(value)?.into()))?,
    };
    quorate_config::is_custom_tag(name, &value).then_some(value)
}

fn entries(value: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let all = value.as_object().into_iter().flatten();
    all.filter(|(_, value)| !value.is_null()).map(|(key, value)| (key.as_str(), value))
}
