//! Builds PostgreSQL's configuration files for the member's role and applies them.
//!
//! The choice of the operator's settings is made in the cluster settings module.

use std::collections::BTreeMap;
use std::future::Future;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use quorate_agent::driver::{Error, RunRole};
use quorate_agent::steps::{EffectiveSettings, NAMES_CHANGED};
use quorate_domain::member::desired::StandbyDuty;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::alarm::NoticeCode;
use quorate_host::{disk, resolver};
use quorate_types::lock::MutexExt;

use crate::error::{self, Result};
use crate::parameters::validation::ServerSettings;
use crate::{PgDatabase, STATEMENT_TIMEOUT, blocking};
pub(crate) use quorate_postgres::config::conf::{ReplicationRole, SyncStandbyNames};
use quorate_postgres::config::standby_names::StandbyNames;
use quorate_postgres::config::{conf, hba, manual_edits, replication_conf, tls};
use quorate_postgres::files;
use quorate_postgres::process::start::{self, ServerRunState};
use quorate_postgres::sql::connection::{self, Connection};
use quorate_postgres::sql::session::SqlSession;

/// Value of `max_wal_senders`. It is equal on all members, because a standby must not have a lower
/// value than its primary (PostgreSQL manual, section 27.4.3).
pub(crate) const WAL_SENDERS_MAX: u32 = 32;
pub(crate) const REPLICATION_SLOTS_MAX: u32 = 32;

/// Free space on the WAL disk that counts as ample: more than the WAL written in the seconds until
/// a standby has connected to its primary.
const WAL_HEADROOM_BYTES: u64 = 1 << 30;

/// Timeout for resolving a host name. Cached addresses are returned sooner.
const RESOLVE_TIMEOUT: Duration = Duration::from_millis(400);
/// Maximum number of resolved IP addresses tried when connecting to another member's host.
const ADDRESSES_MAX: usize = 4;
/// Interval between DNS lookups of all other members.
const DNS_REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// Inputs from which the managed configuration files are rendered.
#[derive(Clone, PartialEq)]
pub(crate) struct ConfigFiles {
    pub settings: conf::ManagedSettings,
    pub rules: hba::HbaConfig,
}

/// Converts a synchronous configuration to its PostgreSQL setting.
pub(crate) fn synchronous(sync: &SyncConfig, names: &StandbyNames) -> SyncStandbyNames {
    if sync.w == 0 {
        return SyncStandbyNames::Empty;
    }
    let members = sync.in_order().map(|m| names.standby(m, sync.private)).collect();
    let count = sync.w;
    match sync.order.is_empty() {
        true => SyncStandbyNames::Any { count, members },
        false => SyncStandbyNames::First { count, members },
    }
}

/// Splits `host:port`; an IPv6 address is in brackets.
pub(crate) fn host_and_port(address: &str) -> Result<(String, u16)> {
    let invalid = || Error::Failed(format!("invalid address {address:?}, expected HOST:PORT"));
    let (host, port) = address.rsplit_once(':').ok_or_else(invalid)?;
    let port = port.parse().map_err(|_| invalid())?;
    let host = host.strip_prefix('[').and_then(|h| h.strip_suffix(']')).unwrap_or(host);
    if host.is_empty() { Err(invalid()) } else { Ok((host.to_owned(), port)) }
}

impl PgDatabase {
    /// Returns the `synchronous_standby_names` of a server that is not primary, which names only
    /// the server itself. It is never empty, because the checkpointer applies a change from an
    /// empty setting asynchronously. It also keeps a manually promoted server from acknowledging
    /// commits.
    pub(crate) fn standby_sync(&self) -> SyncStandbyNames {
        let own = &self.settings;
        SyncStandbyNames::Any {
            count: 1,
            members: vec![own.keyring.names.standby(&own.member, true)],
        }
    }

    /// Renders `synchronous_standby_names` for a synchronous configuration.
    pub(crate) fn render_standby_names(&self, sync: &SyncConfig) -> String {
        synchronous(sync, &self.settings.keyring.names).render()
    }

    /// Builds the replication settings with which a standby follows the upstream assigned in
    /// `duty`.
    pub(crate) async fn standby_role(
        &self,
        duty: &StandbyDuty,
        eager: bool,
    ) -> Result<ReplicationRole> {
        let (host, port) = host_and_port(duty.streams_from().1)?;
        let own = &self.settings;
        Ok(ReplicationRole::Standby {
            epoch: duty.epoch,
            addresses: self.resolve_host(&host).await,
            host,
            port,
            slot: self.slot_on(duty.streams_from().1).unwrap_or_default(),
            name: own.keyring.names.application_name(&own.member, duty.private),
            fast_retry: eager,
            has_wal_space: eager && self.has_wal_headroom().await,
            delay_ms: duty.delay_ms,
        })
    }

    /// Checks whether the WAL disk has enough free space that it cannot fill up within seconds.
    async fn has_wal_headroom(&self) -> bool {
        let wal = self.settings.layout.wal_dir();
        let space = blocking(move || disk::space(&wal)).await;
        space.is_ok_and(|space| space.is_ok_and(|space| space.free_bytes >= WAL_HEADROOM_BYTES))
    }

    /// Rebuilds the replication settings of a running standby that the agent has reattached to, and
    /// that connected to its primary long ago.
    pub(crate) async fn reattached_role(&self, run: &RunRole) -> Option<ReplicationRole> {
        let RunRole::Following { epoch, address } = run else { return None };
        let (host, port) = host_and_port(address).ok()?;
        let own = &self.settings;
        // The run state holds neither the standby name nor the replay delay. The worker supplies
        // both before any repair. Failing that, the existing file shows the name. Older releases
        // keep that file in the data directory.
        let paths = [
            own.layout.pgdata.join(conf::MANAGED_FILE),
            own.layout.run_dir.join(conf::REPLICATION_FILE),
        ];
        let read = move || {
            let [main, replication] = paths;
            let main = files::read_if_exists(&main).ok()??;
            match String::from_utf8_lossy(&main).contains(conf::REPLICATION_FILE) {
                true => files::read_if_exists(&replication).ok()?,
                false => Some(main),
            }
        };
        let text = blocking(read).await.ok()??;
        let private = own.keyring.names.application_name(&own.member, true);
        let name_option = format!("application_name=''{private}''");
        let private = String::from_utf8_lossy(&text).contains(&name_option);
        Some(ReplicationRole::Standby {
            epoch: *epoch,
            addresses: self.resolve_host(&host).await,
            host,
            port,
            slot: self.slot_on(address).unwrap_or_default(),
            name: own.keyring.names.application_name(&own.member, private),
            fast_retry: false,
            has_wal_space: false,
            delay_ms: 0,
        })
    }

    /// Resolves another member's host, falling back to the cached addresses. PostgreSQL itself
    /// would block on an unresponsive resolver, and meanwhile could neither follow a primary nor
    /// stop streaming for a failover.
    pub(crate) async fn resolve_host(&self, host: &str) -> Vec<IpAddr> {
        if host.parse::<IpAddr>().is_ok() {
            return Vec::new();
        }
        resolve(host).await
    }

    /// Periodically resolves the hosts of all other members. The next primary may be one that this
    /// member has never followed, and the DNS server may fail together with the primary.
    pub(crate) fn prefetch_addresses(&self, others: &[String]) {
        {
            let memory = &mut self.state.lock_unpoisoned();
            if memory.addresses_resolved_at.is_some_and(|at| at.elapsed() < DNS_REFRESH_INTERVAL) {
                return;
            }
            memory.addresses_resolved_at = Some(Instant::now());
        }
        let hosts = others.iter().filter_map(|address| Some(host_and_port(address).ok()?.0));
        let names: Vec<String> = hosts.filter(|host| host.parse::<IpAddr>().is_err()).collect();
        if names.is_empty() {
            return;
        }
        // The resolver caches the results.
        tokio::spawn(async move {
            for host in names {
                let _ = resolve(&host).await;
            }
        });
    }

    /// Builds PostgreSQL's configuration files, using only parameters that PostgreSQL accepts.
    pub(crate) async fn config_files(
        &self,
        role: ReplicationRole,
        synchronous: SyncStandbyNames,
        spec: &ClusterSpec,
    ) -> Result<ConfigFiles> {
        self.record_tls_requirement(spec);
        self.load_collation_check().await?;
        Ok(self.build_config_files(role, synchronous, self.server_settings(spec).await?))
    }

    /// Builds the configuration for a server start.
    pub(crate) async fn config_files_at_start(
        &self,
        role: ReplicationRole,
        synchronous: SyncStandbyNames,
        spec: &ClusterSpec,
    ) -> Result<ConfigFiles> {
        self.record_tls_requirement(spec);
        self.load_collation_check().await?;
        Ok(self.build_config_files(role, synchronous, self.server_settings_at_start(spec).await?))
    }

    /// Builds PostgreSQL's configuration files with the user-configured parameters that the running
    /// server already has, not newer ones.
    pub(crate) async fn config_files_in_effect(
        &self,
        role: ReplicationRole,
        synchronous: SyncStandbyNames,
        spec: &ClusterSpec,
    ) -> Result<ConfigFiles> {
        self.record_tls_requirement(spec);
        self.load_collation_check().await?;
        Ok(self.build_config_files(role, synchronous, self.server_settings_in_effect(spec).await?))
    }

    fn build_config_files(
        &self,
        role: ReplicationRole,
        synchronous: SyncStandbyNames,
        server_settings: ServerSettings,
    ) -> ConfigFiles {
        let own = &self.settings;
        let credentials = own.keyring.logins.active();
        let ServerSettings { parameters: operator, hba, ident } = server_settings;
        let major = self.binaries.major();
        let encryption = self.state.lock_unpoisoned().encryption.files();
        let has_outdated_nodes = self.state.lock_unpoisoned().has_outdated_nodes;
        let may_have_subscriptions = !self.state.lock_unpoisoned().process.had_no_subscriptions;
        let xid_bound = self.state.lock_unpoisoned().process.xid_bound.published;
        let waits_for_logical = conf::syncs_slots(major, &operator)
            && self
                .state
                .lock_unpoisoned()
                .settings_validation
                .running_wal_level()
                .is_some_and(|level| level != "logical");
        let source = match &role {
            ReplicationRole::Standby { host, port, .. } => self.source_remote(host, *port),
            _ => None,
        };
        let admits = self.admission(&role);
        let upstream_login = source.as_ref().map_or(&credentials.replication, |s| &s.login);
        ConfigFiles {
            settings: conf::ManagedSettings {
                cluster: own.cluster.clone(),
                member: own.member.clone(),
                pgdata: own.layout.pgdata.clone(),
                listen_addresses: own.listen_addresses.clone(),
                port: own.port,
                socket_dir: own.layout.socket_dir.clone(),
                extra_socket_dirs: own.local_access.extra_socket_dirs.clone(),
                log_dir: own.layout.log_dir.clone(),
                passfile: own.passfile(),
                replication_user: upstream_login.user().to_owned(),
                connection: conf::connection(
                    source.as_ref().map_or(self.requires_tls(), |s| s.encrypted),
                ),
                tls_files: encryption
                    .filter(|_| !operator.keys().any(|name| tls::is_operator_setting(name))),
                major,
                max_wal_senders: WAL_SENDERS_MAX,
                max_replication_slots: REPLICATION_SLOTS_MAX,
                operator: operator.clone(),
                synchronous,
                role,
                logical_pending_restart: waits_for_logical,
                startup_diagnostics: false,
                has_outdated_nodes,
                may_have_subscriptions,
                xid_bound,
            },
            rules: hba::HbaConfig {
                superuser_peers: self.superuser_peers(),
                agent_os_user: self.owner.name().to_owned(),
                superuser: credentials.superuser.user().to_owned(),
                replication: credentials.replication.user().to_owned(),
                rewind: credentials.rewind.user().to_owned(),
                peers: Vec::new(),
                peers_tls: self.requires_tls(),
                slot_sync: conf::syncs_slots(major, &operator),
                admits,
                operator: hba,
                ident,
            },
        }
    }

    /// Writes the running server's configuration files and reloads it. Returns before every process
    /// has read them.
    pub(crate) async fn reconfigure(
        &self,
        session: &mut SqlSession,
        files: &ConfigFiles,
    ) -> Result<()> {
        let overridden = self.write_config_files(files).await?;
        // ALTER SYSTEM has precedence over our files.
        let layout = &self.settings.layout;
        let back = manual_edits::reset_overrides(session, layout, &self.user, &overridden);
        back.await.map_err(error::revert)?;
        for name in &overridden {
            self.queue_notice(
                NoticeCode::SettingsRepaired,
                format!("reset {name}, which was set with ALTER SYSTEM but is managed by Quorate"),
            );
        }
        // Reload even if nothing changed: an earlier call may have been canceled between the write
        // and the reload.
        let requested_us = session.reload_with_timestamp().await.map_err(error::sql)?;
        // A library path on the command line or from ALTER SYSTEM outlasts the reload, and also
        // blocks a WAL receiver.
        if files.settings.role.receives_wal() {
            self.unblock_subscriptions().await?;
        }
        let mut memory = self.state.lock_unpoisoned();
        (memory.process.reloaded_us, memory.process.reload_due) = (requested_us, false);
        Ok(())
    }

    /// Writes the running server's configuration files without reloading. Returns the managed
    /// settings that ALTER SYSTEM overrides. Safe to cancel: the write is still recorded.
    pub(crate) fn write_config_files(
        &self,
        files: &ConfigFiles,
    ) -> impl Future<Output = Result<Vec<String>>> + Send + use<> {
        let (layout, user) = (self.settings.layout.clone(), self.user.clone());
        let (memory, new) = (self.state.clone(), files.clone());
        let write = move || {
            let before = memory.lock_unpoisoned().process.installed.clone();
            // Any difference from the last write is a manual edit.
            let changed = match &before {
                Some(last) => manual_edits::detect(&layout, &last.settings, &last.rules)?,
                None => manual_edits::ManualEdits::default(),
            };
            if changed.synchronous {
                memory.lock_unpoisoned().process.walsenders.invalidate(NAMES_CHANGED);
            }
            let edited = changed.files;
            let saved = manual_edits::save_edited_files(&layout, &user, &edited)?;
            let running = ServerRunState::Running;
            let done = start::install(&layout, &user, &new.settings, &new.rules, running)?;
            let mut memory = memory.lock_unpoisoned();
            // Record it here, not in the caller. If the caller is canceled, this write must not be
            // mistaken for a manual edit.
            memory.process.installed = Some(new);
            memory.process.reload_due = true;
            for name in edited {
                let mut text = format!("{name} was edited manually and has been regenerated");
                if saved.contains(&name) {
                    text += &format!("; the edited version is saved as {name}.edited");
                }
                memory.queue_notice(NoticeCode::SettingsRepaired, text);
            }
            Ok(done.overridden.into_iter().collect())
        };
        let turn = self.settings_writes.clone();
        async move { turn.write(write).await?.map_err(error::start) }
    }

    /// See [`replication_conf::add_sender_timeout`]. Leaves the reload to the caller.
    pub(crate) async fn add_sender_timeout(&self) -> Result<()> {
        if self.state.lock_unpoisoned().process.has_sender_timeout {
            return Ok(());
        }
        let (layout, user) = (self.settings.layout.clone(), self.user.clone());
        let memory = self.state.clone();
        let write = move || {
            let installed = memory.lock_unpoisoned().process.installed.clone();
            let Some(files) = installed else { return Ok(()) };
            let changed = replication_conf::add_sender_timeout(&layout, &user, &files.settings)?;
            let process = &mut memory.lock_unpoisoned().process;
            process.reload_due |= changed;
            process.has_sender_timeout = true;
            Ok(())
        };
        self.settings_writes.write(write).await?.map_err(error::start)
    }

    /// Returns the settings of a *new* session. The postmaster has them too, as will every process
    /// that it starts from now on.
    pub(crate) async fn new_session_settings(&self) -> Result<EffectiveSettings> {
        let sql = "SELECT current_setting('synchronous_standby_names') AS names, \
                   current_setting('quorate.read_only', true) AS read_only, \
                   current_setting('quorate.epoch', true) AS epoch";
        let query = async {
            let connection =
                Connection::open_with_walsender_fallback(&self.target(), STATEMENT_TIMEOUT).await?;
            let rows = connection.query(sql, STATEMENT_TIMEOUT).await?;
            let row =
                rows.first().ok_or_else(|| connection::Error::InvalidColumn("a row".to_owned()))?;
            Ok::<_, connection::Error>(EffectiveSettings {
                names: row.text("names")?.to_owned(),
                held: match row.optional("read_only")? {
                    Some("on") => Some(true),
                    Some("off") => Some(false),
                    _ => None,
                },
                epoch: row.optional("epoch")?.and_then(|epoch| epoch.parse().ok()),
            })
        };
        query.await.map_err(error::sql)
    }
}

/// Resolves a host. Returns no addresses on error or timeout.
async fn resolve(host: &str) -> Vec<IpAddr> {
    let found = tokio::time::timeout(RESOLVE_TIMEOUT, resolver::resolve_host(host)).await;
    let mut found = found.ok().and_then(std::result::Result::ok).unwrap_or_default();
    // Keep the order stable: any change would restart streaming.
    found.sort_unstable();
    found.dedup();
    found.truncate(ADDRESSES_MAX);
    found
}

/// Parses the output of `postgres::conf::render_operator`, omitting the defaults that it adds.
/// Never fails.
pub(crate) fn parse_parameters(text: &str) -> BTreeMap<String, String> {
    let defaults = conf::render_operator(&BTreeMap::new()).unwrap_or_default();
    let parse = |line: &str| {
        let (name, value) = line.split_once(" = ")?;
        let value = value.strip_prefix('\'')?.strip_suffix('\'')?;
        Some((name.to_owned(), value.replace("''", "'").replace("\\\\", "\\")))
    };
    text.lines().filter(|line| !defaults.lines().any(|d| d == *line)).filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use quorate_types::{Epoch, MemberName};

    use super::*;

    #[test]
    fn parameters_are_read_back() {
        let given = BTreeMap::from([
            ("work_mem".to_owned(), "4MB".to_owned()),
            ("search_path".to_owned(), "\"it's\", 'x\\y'".to_owned()),
        ]);
        let text = conf::render_operator(&given).unwrap();
        assert_eq!(parse_parameters(&text), given);
        assert_eq!(parse_parameters(&conf::render_operator(&BTreeMap::new()).unwrap()).len(), 0);
    }

    #[test]
    fn addresses_are_split() {
        assert_eq!(host_and_port("10.0.0.1:5432").unwrap(), ("10.0.0.1".to_owned(), 5432));
        assert_eq!(host_and_port("[fe80::1]:1").unwrap(), ("fe80::1".to_owned(), 1));
        for bad in ["", "x", ":1", "x:", "x:y"] {
            assert!(host_and_port(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn both_renderings_of_a_configuration_agree() {
        let names = ["a", "b-2"].map(|m| MemberName::new(m).unwrap());
        let any = SyncConfig {
            epoch: Epoch(3),
            seq: 2,
            w: 1,
            members: names.clone().into(),
            order: Vec::new(),
            private: false,
        };
        let first = SyncConfig { order: names.into_iter().rev().collect(), ..any.clone() };
        assert_eq!(first.standby_names_setting(), "FIRST 1 (\"b-2\", \"a\")");
        let secret = quorate_config::Secret::new(&"0".repeat(32)).unwrap();
        let cluster = quorate_types::ClusterName::new("main").unwrap();
        let own = StandbyNames::new(secret, cluster);
        for sync in [SyncConfig::asynchronous(Epoch(3), 1), any.clone(), first] {
            assert_eq!(synchronous(&sync, &own).render(), sync.standby_names_setting());
        }
        let private = synchronous(&SyncConfig { private: true, ..any }, &own).render();
        assert!(private.starts_with("ANY 1 (\"a.") && private.contains("\"b-2."), "{private}");
    }
}
