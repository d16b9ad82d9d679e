//! Builds PostgreSQL's configuration files for the member's role and applies them.
//!
//! The choice of the operator's settings is made in the cluster settings module.

use std::collections::BTreeMap;
use std::future::Future;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use quorate_agent::driver::{Error, RunRole};
use quorate_agent::steps::{InForce, NAMES_CHANGED};
use quorate_domain::alarm::NoticeCode;
use quorate_domain::desired::FollowDuty;
use quorate_domain::state::ClusterSpec;
use quorate_domain::sync::SyncConfig;
use quorate_host::disk;

use crate::error::{self, Result};
use crate::settings_trial::ServerSettings;
use crate::{PgDatabase, STATEMENT, blocking, lock};
use quorate_host::resolver;
pub(super) use quorate_postgres::conf::{Role, Synchronous};
use quorate_postgres::connect::{self, Connection};
use quorate_postgres::names::Names;
use quorate_postgres::sql::Session;
use quorate_postgres::start::{self, ServerIs};
use quorate_postgres::{conf, files, hba, manual_edits, tls};

/// Equal on all members, because a standby must not have a lower value than its primary (PostgreSQL
/// manual, section 27.4.3).
pub(super) const WAL_SENDERS_MAX: u32 = 32;
const REPLICATION_SLOTS_MAX: u32 = 32;

/// Free space that exceeds the WAL written in the seconds until a standby has connected to its
/// primary.
const SPACE_FOR_LOG: u64 = 1 << 30;

/// Timeout for resolving a host name. Cached addresses are returned sooner.
const RESOLVE: Duration = Duration::from_millis(400);
/// Maximum number of addresses tried per host.
const ADDRESSES_MAX: usize = 4;
/// Interval between DNS lookups of all other members.
const LOOK_UP_EVERY: Duration = Duration::from_secs(30);

/// Inputs from which the managed configuration files are rendered.
#[derive(Clone, PartialEq)]
pub(super) struct Files {
    pub settings: conf::Settings,
    pub rules: hba::Rules,
}

/// Converts a synchronous configuration to its PostgreSQL setting.
pub(super) fn synchronous(sync: &SyncConfig, names: &Names) -> Synchronous {
    if sync.w == 0 {
        return Synchronous::Nobody;
    }
    let members = sync.in_order().map(|m| names.standby(m, sync.private)).collect();
    let count = sync.w;
    match sync.order.is_empty() {
        true => Synchronous::Any { count, members },
        false => Synchronous::First { count, members },
    }
}

/// Splits `host:port`; an IPv6 address is in brackets.
pub(super) fn host_and_port(address: &str) -> Result<(String, u16)> {
    let invalid = || Error::Failed(format!("{address:?} is not an address"));
    let (host, port) = address.rsplit_once(':').ok_or_else(invalid)?;
    let port = port.parse().map_err(|_| invalid())?;
    let host = host.strip_prefix('[').and_then(|h| h.strip_suffix(']')).unwrap_or(host);
    if host.is_empty() { Err(invalid()) } else { Ok((host.to_owned(), port)) }
}

impl PgDatabase {
    /// Returns the synchronous setting of a server that is not primary, which names only the server
    /// itself. It is never empty, because the checkpointer applies a change from an empty setting
    /// asynchronously. A manually promoted server also acknowledges no commits with it.
    pub(super) fn standby_sync(&self) -> Synchronous {
        let own = &self.settings;
        Synchronous::Any { count: 1, members: vec![own.keyring.names.standby(&own.member, true)] }
    }

    /// Renders `synchronous_standby_names` for a synchronous configuration.
    pub(super) fn names_of(&self, sync: &SyncConfig) -> String {
        synchronous(sync, &self.settings.keyring.names).render()
    }

    /// Builds the standby role for `duty`.
    pub(super) async fn standby_role(&self, duty: &FollowDuty, eager: bool) -> Result<Role> {
        let (host, port) = host_and_port(duty.streams_from().1)?;
        let own = &self.settings;
        Ok(Role::Standby {
            epoch: duty.epoch,
            addresses: self.addresses_of(&host).await,
            host,
            port,
            slot: own.member.slot_name(),
            name: own.keyring.names.of(&own.member, duty.private),
            eager,
            roomy: eager && self.has_space_for_log().await,
            delay_ms: duty.delay_ms,
        })
    }

    /// Checks whether the WAL disk has too much free space to fill up within seconds.
    async fn has_space_for_log(&self) -> bool {
        let wal = self.settings.layout.wal_dir();
        let space = blocking(move || disk::space(&wal)).await;
        space.is_ok_and(|space| space.is_ok_and(|space| space.free_bytes >= SPACE_FOR_LOG))
    }

    /// Rebuilds the role of a reattached standby, which connected to its primary long ago.
    pub(super) async fn taken_over_role(&self, run: &RunRole) -> Option<Role> {
        let RunRole::Following { epoch, address } = run else { return None };
        let (host, port) = host_and_port(address).ok()?;
        let own = &self.settings;
        // The run state holds neither the standby name nor the replay delay. The worker supplies
        // both before any repair. Failing that, the existing file shows the name. Older releases
        // keep that file in the data directory.
        let paths = [
            own.layout.pgdata.join(conf::OWN_SETTINGS),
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
        let private = own.keyring.names.of(&own.member, true);
        let streams_so = format!("application_name=''{private}''");
        let private = String::from_utf8_lossy(&text).contains(&streams_so);
        Some(Role::Standby {
            epoch: *epoch,
            addresses: self.addresses_of(&host).await,
            host,
            port,
            slot: own.member.slot_name(),
            name: own.keyring.names.of(&own.member, private),
            eager: false,
            roomy: false,
            delay_ms: 0,
        })
    }

    /// Resolves another member's host, falling back to the cached addresses. PostgreSQL itself
    /// would block on an unresponsive resolver, and could neither follow nor be sealed meanwhile.
    pub(super) async fn addresses_of(&self, host: &str) -> Vec<IpAddr> {
        if host.parse::<IpAddr>().is_ok() {
            return Vec::new();
        }
        look_up(host).await
    }

    /// Periodically resolves the hosts of all other members. The next primary may be one that this
    /// member has never followed, and the DNS server may fail together with the primary.
    pub(super) fn learn_addresses(&self, others: &[String]) {
        {
            let memory = &mut lock(&self.memory);
            if memory.addresses_at.is_some_and(|at| at.elapsed() < LOOK_UP_EVERY) {
                return;
            }
            memory.addresses_at = Some(Instant::now());
        }
        let hosts = others.iter().filter_map(|address| Some(host_and_port(address).ok()?.0));
        let names: Vec<String> = hosts.filter(|host| host.parse::<IpAddr>().is_err()).collect();
        if names.is_empty() {
            return;
        }
        // The resolver caches the results.
        tokio::spawn(async move {
            for host in names {
                let _ = look_up(&host).await;
            }
        });
    }

    /// Builds the configuration, using only parameters that PostgreSQL accepts.
    pub(super) async fn files(
        &self,
        role: Role,
        synchronous: Synchronous,
        spec: &ClusterSpec,
    ) -> Result<Files> {
        self.note_encryption(spec);
        Ok(self.files_with(role, synchronous, self.server_settings(spec).await?))
    }

    /// Builds the configuration for a server start.
    pub(super) async fn files_at_start(
        &self,
        role: Role,
        synchronous: Synchronous,
        spec: &ClusterSpec,
    ) -> Result<Files> {
        self.note_encryption(spec);
        Ok(self.files_with(role, synchronous, self.server_settings_at_start(spec).await?))
    }

    /// Builds the configuration with the operator settings that the running server already has.
    pub(super) async fn files_in_force(
        &self,
        role: Role,
        synchronous: Synchronous,
        spec: &ClusterSpec,
    ) -> Result<Files> {
        self.note_encryption(spec);
        Ok(self.files_with(role, synchronous, self.server_settings_in_force(spec).await?))
    }

    fn files_with(&self, role: Role, synchronous: Synchronous, part: ServerSettings) -> Files {
        let own = &self.settings;
        let credentials = own.keyring.logins.now();
        let ServerSettings { parameters: operator, hba, ident } = part;
        let major = self.binaries.major();
        let encryption = lock(&self.memory).encryption.files();
        let waits_for_logical = conf::syncs_slots(major, &operator)
            && lock(&self.memory).trial.running_level().is_some_and(|level| level != "logical");
        Files {
            settings: conf::Settings {
                cluster: own.cluster.clone(),
                member: own.member.clone(),
                pgdata: own.layout.pgdata.clone(),
                listen_addresses: own.listen_addresses.clone(),
                port: own.port,
                socket_dir: own.layout.socket_dir.clone(),
                log_dir: own.layout.log_dir.clone(),
                passfile: own.passfile(),
                replication_user: credentials.replication.user().to_owned(),
                connection: conf::connection(self.encrypts_only()),
                encryption: encryption
                    .filter(|_| !operator.keys().any(|name| tls::is_operators(name))),
                major,
                max_wal_senders: WAL_SENDERS_MAX,
                max_replication_slots: REPLICATION_SLOTS_MAX,
                operator: operator.clone(),
                synchronous,
                role,
                waits_for_logical,
                telling: false,
            },
            rules: hba::Rules {
                agent: self.owner.name().to_owned(),
                superuser: credentials.superuser.user().to_owned(),
                replication: credentials.replication.user().to_owned(),
                rewind: credentials.rewind.user().to_owned(),
                peers: Vec::new(),
                peers_tls: self.encrypts_only(),
                slot_sync: conf::syncs_slots(major, &operator),
                operator: hba,
                ident,
            },
        }
    }

    /// Writes the running server's configuration files and reloads it. Returns before every process
    /// has read them.
    pub(super) async fn reconfigure(&self, session: &mut Session, files: &Files) -> Result<()> {
        let overridden = self.write_files(files).await?;
        // ALTER SYSTEM has precedence over our files.
        let layout = &self.settings.layout;
        let back = manual_edits::take_back(session, layout, &self.user, &overridden);
        back.await.map_err(error::take_back)?;
        for name in &overridden {
            self.note(
                NoticeCode::SettingsRepaired,
                format!("{name} was set with ALTER SYSTEM, but is managed here: it was taken back"),
            );
        }
        // Reload even if nothing changed: an earlier call may have been canceled between the write
        // and the reload.
        let asked_us = session.reload_at().await.map_err(error::sql)?;
        let mut memory = lock(&self.memory);
        (memory.life.reloaded_us, memory.life.reload_due) = (asked_us, false);
        Ok(())
    }

    /// Writes the running server's configuration files without reloading. Returns the managed
    /// settings that ALTER SYSTEM overrides. Safe to cancel: the write is still recorded.
    pub(super) fn write_files(
        &self,
        files: &Files,
    ) -> impl Future<Output = Result<Vec<String>>> + Send + use<> {
        let (layout, user) = (self.settings.layout.clone(), self.user.clone());
        let (memory, new) = (self.memory.clone(), files.clone());
        let write = move || {
            let before = lock(&memory).life.installed.clone();
            // Any difference from the last write is a manual edit.
            let changed = match &before {
                Some(last) => manual_edits::changed(&layout, &last.settings, &last.rules)?,
                None => manual_edits::Changed::default(),
            };
            if changed.synchronous {
                lock(&memory).life.walsenders.doubt(NAMES_CHANGED);
            }
            let edited = changed.files;
            manual_edits::keep(&layout, &user, &edited)?;
            let running = ServerIs::Running;
            let done = start::install(&layout, &user, &new.settings, &new.rules, running)?;
            let mut memory = lock(&memory);
            // Record it here, not in the caller. If the caller is canceled, this write must not be
            // mistaken for a manual edit.
            memory.life.installed = Some(new);
            memory.life.reload_due = true;
            for name in edited {
                let text = format!(
                    "{name} was changed by hand: it was written again, and what it held is kept in \
                     {name}.edited"
                );
                memory.note(NoticeCode::SettingsRepaired, text);
            }
            Ok(done.overridden.into_iter().collect())
        };
        let turn = self.settings_turn.clone();
        async move { turn.write(write).await?.map_err(error::start) }
    }

    /// Returns the settings of a *new* session. The postmaster has them too, as will every process
    /// that it starts from now on.
    pub(super) async fn look_at_new_session(&self) -> Result<InForce> {
        let sql = "SELECT current_setting('synchronous_standby_names') AS names, \
                   current_setting('quorate.read_only', true) AS read_only, \
                   current_setting('quorate.epoch', true) AS epoch";
        let ask = async {
            let connection = Connection::open(&self.target(), STATEMENT).await?;
            let rows = connection.query(sql, STATEMENT).await?;
            let row = rows.first().ok_or_else(|| connect::Error::Answer("a row".to_owned()))?;
            Ok::<_, connect::Error>(InForce {
                names: row.text("names")?.to_owned(),
                held: match row.optional("read_only")? {
                    Some("on") => Some(true),
                    Some("off") => Some(false),
                    _ => None,
                },
                epoch: row.optional("epoch")?.and_then(|epoch| epoch.parse().ok()),
            })
        };
        ask.await.map_err(error::sql)
    }
}

/// Resolves a host. Returns no addresses on error or timeout.
async fn look_up(host: &str) -> Vec<IpAddr> {
    let found = tokio::time::timeout(RESOLVE, resolver::addresses(host)).await;
    let mut found = found.ok().and_then(std::result::Result::ok).unwrap_or_default();
    // Keep the order stable: any change would restart streaming.
    found.sort_unstable();
    found.dedup();
    found.truncate(ADDRESSES_MAX);
    found
}

/// Parses the output of `postgres::conf::render_operator`, omitting the defaults that it adds.
/// Never fails.
pub(super) fn parse_operator(text: &str) -> BTreeMap<String, String> {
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
        assert_eq!(parse_operator(&text), given);
        assert_eq!(parse_operator(&conf::render_operator(&BTreeMap::new()).unwrap()).len(), 0);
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
        assert_eq!(first.setting(), "FIRST 1 (\"b-2\", \"a\")");
        let secret = quorate_config::Secret::new(&"0".repeat(32)).unwrap();
        let cluster = quorate_types::ClusterName::new("main").unwrap();
        let own = Names::new(secret, cluster);
        for sync in [SyncConfig::asynchronous(Epoch(3), 1), any.clone(), first] {
            assert_eq!(synchronous(&sync, &own).render(), sync.setting());
        }
        let private = synchronous(&SyncConfig { private: true, ..any }, &own).render();
        assert!(private.starts_with("ANY 1 (\"a.") && private.contains("\"b-2."), "{private}");
    }
}
