//! Demotes and promotes a Patroni cluster, by making it a standby cluster of ours and back.
//!
//! The setting is in Patroni's DCS, so it holds for all members and across restarts. Stopping
//! PostgreSQL would not do: Patroni starts it again as a primary.

use std::path::Path;

use quorate_config::Address;
use quorate_domain::spec::settings_catalog::parse_bool;
use quorate_domain::state::source::source_name;
use quorate_domain::state::{ClusterSpec, SynchronousMode};
use quorate_pb::v1;
use quorate_types::{MemberName, Tags};
use reqwest::Url;
use serde_json::{Value, json};

use super::import::name_and_tags;
use super::patroni_api::{
    ACCESS_HINT, ApiCredentials, PatroniApi, is_nofailover, max_lag_bytes, parse_url, read_yaml,
    text,
};
use super::servers::{LocalMember, Servers};
use super::side::{CutoverSide, POLL_INTERVAL, parse_address};
use crate::failure::Failure;

/// Prefix of the keys in `SourceConfig.manager` that have the API URL of each server address.
const URL_PREFIX: &str = "patroni ";
/// From version 5, the rules for a server's role replace `pg_hba`.
const HBA_KEYS: [&str; 4] = ["pg_hba", "pg_hba_primary", "pg_hba_replica", "pg_hba_standby_leader"];
/// Earlier versions demote with an immediate shutdown, which can leave commits unsent.
const VERSION_MIN: [u32; 2] = [4, 1];
/// Patroni does nothing for a second after it reloads PostgreSQL. That must not fall into the pause.
const RELOAD_DELAY: std::time::Duration = std::time::Duration::from_secs(2);

/// A member as Patroni's DCS lists it.
pub(super) struct PatroniMember {
    /// `host:port` of its PostgreSQL.
    pub address: String,
    url: Url,
    is_leader: bool,
    is_candidate: bool,
}

/// A Patroni cluster as of the last [`Patroni::refresh`].
pub(super) struct Patroni {
    api: PatroniApi,
    urls: Vec<Url>,
    pub members: Vec<PatroniMember>,
    config: Value,
    /// Whether a switchover or restart is pending, whose shutdown would look like the demotion.
    has_schedule: bool,
    commits_across_sites: bool,
}

fn is_on(value: &Value) -> bool {
    text(value)
        .is_some_and(|word| word.eq_ignore_ascii_case("quorum") || parse_bool(&word) == Some(true))
}

/// Returns a problem if an asynchronous failover could lose more with `spec` than under Patroni.
fn lag_problem(config: &Value, spec: &ClusterSpec) -> Option<String> {
    let own = spec.max_lag_bytes.filter(|_| spec.synchronous == SynchronousMode::Async)?;
    let limit = max_lag_bytes(config).unwrap_or(0);
    (own > limit).then(|| {
        format!(
            "max_lag_bytes = {own} lets a failover lose more than Patroni's maximum_lag_on_failover; \
             run `hactl config set max_lag_bytes={limit} --no-wait`"
        )
    })
}

/// Checks whether Patroni takes its synchronous standbys from other sites, as it can from version 5.
/// The arguments are the responses of `/cluster` and `/config`.
pub(crate) fn commits_across_sites(cluster: &Value, config: &Value) -> bool {
    let mode = text(&config["synchronous_cross_site"]).unwrap_or_default().to_ascii_lowercase();
    let mut members = cluster["members"].as_array().into_iter().flatten();
    is_on(&config["synchronous_mode"])
        && ["remote_only", "prefer_remote"].contains(&mode.as_str())
        && members.any(|member| !member["site"].is_null())
}

/// Checks whether the commits of every possible primary would wait for another zone. The last field of
/// a member is its zone, or empty.
pub(crate) fn commits_across_zones(
    members: &[(MemberName, Tags, String)],
    spec: &ClusterSpec,
) -> bool {
    let needed = spec.write_quorum_min.max(1) as usize;
    let mut primaries = members.iter().filter(|(_, tags, _)| tags.is_promotable()).peekable();
    spec.wants_cross_zone_commits()
        && primaries.peek().is_some()
        && primaries.all(|(primary, _, zone)| {
            let outside = members.iter().filter(|(_, tags, other)| {
                !other.is_empty() && other != zone && tags.may_acknowledge(primary)
            });
            !zone.is_empty() && outside.count() >= needed
        })
}

/// Returns the keys of the dynamic configuration that have access rules.
fn dynamic_rule_keys(config: &Value) -> impl Iterator<Item = &'static str> {
    let has_rules = move |key: &&str| {
        config["postgresql"][*key].as_array().is_some_and(|rules| !rules.is_empty())
    };
    HBA_KEYS.into_iter().filter(has_rules)
}

/// Returns the API URL of the Patroni that runs the server at `address`.
pub(super) fn stored_url(config: &v1::SourceConfig, address: &str) -> Option<Url> {
    config.manager.get(&format!("{URL_PREFIX}{address}"))?.parse().ok()
}

impl Patroni {
    /// Reads the cluster from `url`, or else from the source's servers.
    pub async fn open(
        url: Option<&str>,
        config: &v1::SourceConfig,
        local: &LocalMember,
        file: Option<&Path>,
    ) -> Result<Self, Failure> {
        let urls = match url {
            Some(url) => vec![parse_url(url)?],
            None => config.addresses.iter().filter_map(|at| stored_url(config, at)).collect(),
        };
        let first =
            urls.first().ok_or_else(|| Failure::refused("the source has no server left", ""))?;
        let credentials = match file {
            Some(file) => ApiCredentials::from_config(&read_yaml(file)?, first)?,
            None => ApiCredentials::load(&local.file)?,
        };
        let api = PatroniApi::new(first, &credentials)?;
        let mut patroni = Self {
            api,
            urls,
            members: Vec::new(),
            config: Value::Null,
            has_schedule: false,
            commits_across_sites: false,
        };
        patroni.refresh().await?;
        Ok(patroni)
    }

    pub async fn refresh(&mut self) -> Result<(), Failure> {
        for _ in 1..self.urls.len() {
            if self.read().await.is_ok() {
                return Ok(());
            }
            self.urls.rotate_left(1);
        }
        self.read().await
    }

    async fn read(&mut self) -> Result<(), Failure> {
        let url = &self.urls[0];
        let (cluster, config) =
            tokio::try_join!(self.api.get(url, "cluster"), self.api.get(url, "config"))?;
        let member = |listed: &Value| {
            let port = text(&listed["port"]).and_then(|port| port.parse().ok()).unwrap_or(5432);
            let address = crate::operate::init::host_port(listed["host"].as_str()?, port);
            let is_leader = listed["role"] == "leader" || listed["role"] == "standby_leader";
            let is_excluded = is_nofailover(&listed["tags"]) || listed["state"] == "stopped";
            Some(PatroniMember {
                address: parse_address(&address).ok()?.to_string(),
                url: listed["api_url"].as_str()?.parse().ok()?,
                is_leader,
                is_candidate: is_leader || !is_excluded,
            })
        };
        self.members =
            cluster["members"].as_array().into_iter().flatten().filter_map(member).collect();
        self.commits_across_sites = commits_across_sites(&cluster, &config);
        self.config = config;
        // `/config` comes from the member's cache, and `/cluster` from the DCS.
        self.config["pause"] = cluster["pause"].clone();
        let mut listed = cluster["members"].as_array().into_iter().flatten();
        self.has_schedule = !cluster["scheduled_switchover"].is_null()
            || listed.any(|member| !member["scheduled_restart"].is_null());
        Ok(())
    }

    /// Only the member that receives a change acts on it at once, so it is sent to the leader.
    async fn patch(&mut self, patch: Value) -> Result<(), Failure> {
        let leader = self.members.iter().find(|member| member.is_leader);
        let url = leader.map_or(&self.urls[0], |leader| &leader.url);
        self.config = self.api.patch_config(url, &patch).await?;
        Ok(())
    }

    pub fn has_leader(&self) -> bool {
        self.members.iter().any(|member| member.is_leader)
    }

    pub fn is_standby_cluster(&self) -> bool {
        ["host", "port", "restore_command"]
            .iter()
            .any(|key| !self.config["standby_cluster"][key].is_null())
    }

    /// Returns the numbers of synchronous standbys that Patroni wants and insists on, if it chooses them.
    pub fn write_quorum(&self) -> Option<(u32, u32)> {
        let wanted = text(&self.config["synchronous_node_count"]).and_then(|n| n.parse().ok());
        let is_strict = is_on(&self.config["synchronous_mode_strict"]);
        is_on(&self.config["synchronous_mode"])
            .then_some((wanted.unwrap_or(1).max(1), is_strict.into()))
    }

    /// Returns a problem if the cluster could lose commits that Patroni would keep.
    pub fn durability_problem(&self, members: &[v1::Member], spec: &ClusterSpec) -> Option<String> {
        let placed = members.iter().filter_map(|member| {
            name_and_tags(member).map(|(name, tags)| (name, tags, member.zone.clone()))
        });
        if self.commits_across_sites && !commits_across_zones(&Vec::from_iter(placed), spec) {
            let text = "Patroni's synchronous_cross_site makes commits wait for another site, and \
                        the cluster's would not; set zone in each hanode.toml, have members without \
                        nofailover, nosync, delay_ms or replicatefrom in two zones, and keep \
                        cross_zone_commit on; or remove the key with `patronictl edit-config`";
            return Some(text.to_owned());
        }
        lag_problem(&self.config, spec)
    }

    /// Whether the server at `address` runs and may become the leader.
    pub fn is_candidate(&self, address: &str) -> bool {
        self.members.iter().any(|member| member.address == address && member.is_candidate)
    }

    /// Returns the `restore_command` that Patroni gives its standbys. One from `patroni.yml` shows
    /// only on them.
    pub async fn restore_command(&self, servers: &Servers) -> Result<Option<String>, Failure> {
        for server in servers.reached.iter().filter(|server| !server.state.is_primary) {
            let command = server.session.setting("restore_command").await?;
            if !command.is_empty() {
                return Ok(Some(command));
            }
        }
        Ok(text(&self.config["postgresql"]["recovery_conf"]["restore_command"]))
    }

    pub fn has_dynamic_rules(&self) -> bool {
        dynamic_rule_keys(&self.config).next().is_some()
    }

    /// Returns the members, except those that were taken over. Patroni lists them until their TTL ends.
    fn remaining<'a>(&'a self, side: &'a CutoverSide) -> impl Iterator<Item = &'a PatroniMember> {
        let taken = side.source().taken_over;
        self.members.iter().filter(move |listed| {
            let is_taken =
                |own: &v1::Member| own.address == listed.address && taken.contains(&own.name);
            !side.status.members.iter().any(is_taken)
        })
    }

    /// Records the members in `config`. A server that shares a member's address stays listed until it
    /// is taken over.
    pub fn describe(&self, side: &CutoverSide, config: &mut v1::SourceConfig) {
        config.addresses.retain(|at| side.status.members.iter().any(|own| own.address == *at));
        for PatroniMember { address, url, .. } in self.remaining(side) {
            config.manager.insert(format!("{URL_PREFIX}{address}"), url.to_string());
            config.addresses.push(address.clone());
        }
    }

    /// Lists the reasons why a cutover would fail, or would not be safe.
    pub async fn problems(&self, side: &CutoverSide, config: &v1::SourceConfig) -> Vec<String> {
        let mut found =
            Vec::from_iter(self.require_active().err().map(|failure| failure.summary()));
        for member in self.remaining(side) {
            let address = &member.address;
            if !config.addresses.contains(address) {
                found.push(format!(
                    "Patroni has the new member {address}; run `hactl cluster follow`"
                ));
            }
            match self.api.get(&member.url, "patroni").await {
                Ok(status) => match version_problem(&status) {
                    Some(problem) => found.push(format!("{address} {problem}")),
                    // Only a write needs permission. Removing an absent key stores nothing.
                    None if member.is_leader => {
                        let probe = json!({"quorate_probe": null});
                        let result = self.api.patch_config(&member.url, &probe).await;
                        found.extend(
                            result
                                .err()
                                .map(|failure| format!("{}; {ACCESS_HINT}", failure.summary())),
                        );
                    }
                    None => {}
                },
                Err(failure) if member.is_leader => found.push(failure.summary()),
                Err(_) => {}
            }
        }
        if self.has_schedule {
            found.push(
                "Patroni has a scheduled switchover or restart; run `patronictl flush`".to_owned(),
            );
        }
        // Patroni sets `target_session_attrs` only together with `primary_slot_name`.
        if self.config["postgresql"].get("use_slots").is_some_and(|value| !is_on(value)) {
            found.push(
                "Patroni has use_slots off, so after a cutover it would follow any member, even a \
                 delayed one; run `patronictl edit-config --set postgresql.use_slots=true`"
                    .to_owned(),
            );
        }
        let upstream = &self.config["standby_cluster"];
        let own = side.own_addresses().unwrap_or_default();
        let hosts = upstream["host"].as_str().unwrap_or_default();
        let is_ours = upstream["primary_slot_name"] == source_name().slot_name()
            && hosts.split(',').any(|host| own.iter().any(|address| address.host() == host));
        if self.is_standby_cluster() && !is_ours {
            found.push(format!("Patroni is a standby cluster of another primary ({hosts})"));
        }
        if own.windows(2).any(|pair| pair[0].port() != pair[1].port()) {
            found.push(
                "Patroni can follow the members only if they all use the same port".to_owned(),
            );
        }
        found
    }

    fn require_active(&self) -> Result<(), Failure> {
        match is_on(&self.config["pause"]) {
            true => Err(Failure::refused("Patroni is paused; run `patronictl resume`", "")),
            false => Ok(()),
        }
    }

    /// Keeps Patroni from removing the members' access rules and replication slots.
    pub async fn admit(
        &mut self,
        side: &CutoverSide,
        prefix: &str,
        rules: &[String],
    ) -> Result<(), Failure> {
        self.refresh().await?;
        let naming = quorate_domain::state::source::SourceConfig {
            slot_prefix: prefix.to_owned(),
            ..Default::default()
        };
        let slots =
            side.status.members.iter().filter_map(|m| naming.slot_name(&m.name.parse().ok()?));
        let slots = slots.map(|name| json!({"name": name, "type": "physical"}));
        let mut patch = json!({"ignore_slots": prepended(slots, &self.config["ignore_slots"])});
        for key in dynamic_rule_keys(&self.config) {
            let rules = rules.iter().map(|rule| json!(rule));
            patch["postgresql"][key] = prepended(rules, &self.config["postgresql"][key]);
        }
        self.patch(patch).await
    }

    /// Sets parameters, which take effect with the restart of the demotion.
    pub async fn set_parameters(&mut self, values: &[(&str, u64)]) -> Result<(), Failure> {
        for &(name, value) in values {
            self.patch(json!({"postgresql": {"parameters": {name: value}}})).await?;
            tokio::time::sleep(RELOAD_DELAY).await;
        }
        Ok(())
    }

    /// Returns before PostgreSQL has stopped.
    pub async fn demote(&mut self, upstream: &[Address]) -> Result<(), Failure> {
        let hosts: Vec<_> = upstream.iter().map(Address::host).collect();
        self.patch(json!({"standby_cluster": {
            "host": hosts.join(","),
            "port": upstream.first().map(Address::port),
            "primary_slot_name": source_name().slot_name(),
        }}))
        .await?;
        match self.is_standby_cluster() {
            true => self.require_active(),
            false => Err(Failure::refused("Patroni did not store standby_cluster", "")),
        }
    }

    /// Waits until the leader has acted on the demotion. Until then it may be promoting its server.
    pub async fn await_standby_leader(
        &mut self,
        limit: std::time::Duration,
    ) -> Result<(), Failure> {
        let poll = async {
            loop {
                if self.refresh().await.is_ok()
                    && let Some(leader) = self.members.iter().find(|member| member.is_leader)
                    && let Ok(status) = self.api.get(&leader.url, "patroni").await
                    && status["role"] == "standby_leader"
                {
                    return;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let result = tokio::time::timeout(limit, poll).await;
        result.map_err(|_| Failure::refused("Patroni has no standby leader", ""))
    }

    /// Returns before PostgreSQL is promoted.
    pub async fn promote(&mut self) -> Result<(), Failure> {
        self.patch(json!({"standby_cluster": null})).await?;
        self.require_active()
    }
}

fn prepended(items: impl Iterator<Item = Value>, list: &Value) -> Value {
    let old = list.as_array().map_or(&[][..], Vec::as_slice);
    items.filter(|item| !old.contains(item)).chain(old.iter().cloned()).collect()
}

/// `status` is a member's response to `GET /patroni`.
fn version_problem(status: &Value) -> Option<String> {
    if !status["quorate"].is_null() {
        return Some("is run by Quorate; use --source-config".to_owned());
    }
    let version = status["patroni"]["version"].as_str().unwrap_or("of an unknown version");
    let numbers: Vec<u32> = version.split('.').map_while(|part| part.parse().ok()).collect();
    (numbers[..] < VERSION_MIN[..]).then(|| {
        format!(
            "runs Patroni {version}, which cannot demote a cluster cleanly; upgrade it to 4.1, or use \
             `hactl cluster adopt`"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failover_may_lose_no_more_than_under_patroni() {
        let spec = ClusterSpec { max_lag_bytes: Some(1 << 20), ..ClusterSpec::new(Vec::new()) };
        for (limit, is_refused) in [
            (json!(null), false),
            (json!("2097152"), false),
            (json!(0), true),
            (json!(-1), true),
            (json!("0x400"), true),
        ] {
            let problem = lag_problem(&json!({"maximum_lag_on_failover": limit}), &spec);
            assert_eq!(problem.is_some(), is_refused, "{limit}");
        }
    }

    #[test]
    fn commits_across_sites_need_a_synchronous_standby_in_another_zone() {
        let patroni = Patroni {
            api: PatroniApi::new(&parse_url("unused").unwrap(), &ApiCredentials::default())
                .unwrap(),
            urls: Vec::new(),
            members: Vec::new(),
            config: Value::Null,
            has_schedule: false,
            commits_across_sites: true,
        };
        let spec =
            ClusterSpec { synchronous: SynchronousMode::Quorum, ..ClusterSpec::new(Vec::new()) };
        for (zones, nofailover, is_refused) in [
            (["a", "a", "b"], "", false),
            (["a", "a", "b"], "n1", false),
            (["", "", ""], "", true),
            (["a", "a", "a"], "", true),
            (["a", "", "b"], "", true),
            (["a", "a", "b"], "n2", true),
        ] {
            let members = [0, 1, 2].map(|at: usize| {
                let (name, zone) = (format!("n{at}"), zones[at].to_owned());
                let mut member = v1::Member { name, zone, ..Default::default() };
                member.tags.get_or_insert_default().nofailover = member.name == nofailover;
                member
            });
            let problem = patroni.durability_problem(&members, &spec);
            assert_eq!(problem.is_some(), is_refused, "{zones:?}, nofailover: {nofailover}");
        }
    }

    #[test]
    fn quorum_mode_is_recognized_in_any_case() {
        assert!(is_on(&json!("Quorum")));
    }

    #[test]
    fn rules_for_a_role_are_found() {
        let config =
            json!({"postgresql": {"pg_hba": [], "pg_hba_primary": ["local all all peer"]}});
        assert_eq!(dynamic_rule_keys(&config).collect::<Vec<_>>(), ["pg_hba_primary"]);
    }

    #[test]
    fn only_versions_that_demote_cleanly_are_accepted() {
        for (version, is_accepted) in
            [("3.3.8", false), ("4.0.7", false), ("", false), ("4.1.0", true), ("10.0", true)]
        {
            let problem = version_problem(&json!({"patroni": {"version": version}}));
            assert_eq!(problem.is_none(), is_accepted, "{version}");
        }
    }
}
