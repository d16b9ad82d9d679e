//! Polls PostgreSQL for its role and replication status.
//!
//! These queries run constantly, so they are few and cheap: normally one statement on a persistent
//! connection.

use std::collections::BTreeMap;

use quorate_agent::driver::ServerStatus;
use quorate_agent::steps::following::{self, UPSTREAM_QUERY_TIMEOUT};
use quorate_agent::steps::seal::replay_activity;
use quorate_domain::member::replay::{ReplayActivity, ReplayCause};
use quorate_domain::state::observation::StandbyProgress;
use quorate_domain::status::local_member::{ReplicationConnection, ServerDetails};
use quorate_postgres::config::standby_names::{self, StandbyNames};
use quorate_postgres::sql::connection;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::status::{Clients, PrimaryStatus, StandbyStatus, Walsender};
use quorate_types::MemberName;
use quorate_types::lock::MutexExt;

use crate::error::{self, Result};
use crate::slots::external::usable_client_slots;
use crate::{PgDatabase, awake};

/// Wait events of a startup process that has replayed all local WAL (PostgreSQL manual, table
/// 28.11).
const WAL_WAIT_EVENTS: [&str; 2] = ["RecoveryRetrieveRetryInterval", "RecoveryWalStream"];

/// Cached results of polling the running PostgreSQL: whether it has responded, and its role.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LastObservation {
    /// Whether the server has ever responded.
    pub answered: bool,
    /// Whether the server was a primary at the last query.
    pub primary: bool,
}

impl PgDatabase {
    pub(crate) async fn observe(&self) -> Result<ServerStatus> {
        self.running()?;
        if let Some(status) = Box::pin(self.status_without_sql()).await {
            return Ok(status);
        }
        let last = self.state.lock_unpoisoned().process.known_status;
        self.state.lock_unpoisoned().process.commits.begin_status_query();
        let mut session = self.observer_session.take(|| self.target()).with_walsender_fallback();
        // This comes first, because the status query may hang.
        let is_checked = Box::pin(self.check_resumed_consumers(&mut session)).await;
        let mut result = query_status(&mut session, last.primary).await;
        if matches!(result, Err(connection::Error::ConnectionLost(_))) && last.answered {
            // A terminated connection says nothing about the server.
            result = query_status(&mut session, last.primary).await;
        }
        if let Ok(RoleStatus::Primary(status, clients)) = &result {
            Box::pin(self.terminate_impostors(&mut session, status)).await;
            self.track_commits(status, clients);
            if is_checked {
                self.resume_consumer_watch();
            }
        }
        let role_status = match result {
            Ok(role_status) => role_status,
            Err(error) if is_starting(&error, last) => {
                self.probe_primary_password().await;
                return Ok(self.starting_status());
            }
            Err(e) => return Err(error::sql(e)),
        };
        let mut server = role_status.server();
        if let RoleStatus::Standby(status) = &role_status
            && let ReplayActivity::Replaying(ReplayCause::Query { session: blocker }) =
                &mut server.replay
        {
            // The status is valid without the session's name.
            *blocker = Box::pin(session.blocking_session(status)).await.ok().flatten();
        }
        self.observer_session.put(session);
        let primary = matches!(role_status, RoleStatus::Primary(..));
        {
            let mut memory = self.state.lock_unpoisoned();
            memory.process.known_status = LastObservation { answered: true, primary };
            memory.process.server = server;
            memory.process.commits.end_status_query();
        }
        match role_status {
            RoleStatus::Primary(status, _) => {
                let (confirmed, doubted) = {
                    let last = &self.state.lock_unpoisoned().process.walsenders;
                    (last.names().map(str::to_owned), last.invalid_reason().map(str::to_owned))
                };
                let names = &self.settings.keyring.names;
                Ok(build_primary_status(&status, names, confirmed.as_deref(), doubted))
            }
            RoleStatus::Standby(status) => self.build_standby_status(&status).await,
        }
    }

    /// Finds out which of the internal role passwords (current or previous) the primary accepts. A
    /// starting standby may need WAL from the primary, and the passwords cannot be tested locally
    /// yet.
    async fn probe_primary_password(&self) {
        let address = self
            .state
            .lock_unpoisoned()
            .process
            .following
            .as_mut()
            .and_then(|f| f.address_to_query(awake()));
        if let Some(address) = address
            && let Ok(remote) = self.remote(&address)
        {
            // Only the login matters. The result is useless until the local server responds.
            let _ = self
                .handle_remote_result(&remote, remote.wal_position(UPSTREAM_QUERY_TIMEOUT).await)
                .await;
        }
    }

    fn starting_status(&self) -> ServerStatus {
        self.state.lock_unpoisoned().process.starting.record_starting();
        ServerStatus::Starting
    }

    async fn build_standby_status(&self, status: &StandbyStatus) -> Result<ServerStatus> {
        let Some(replay) = status.replay else { return Ok(self.starting_status()) };
        let flushed = status.receive.map_or(replay, |receive| receive.max(replay));
        let streams = status.receiver_status.as_deref() == Some("streaming");
        let streaming = status.received_timeline.filter(|_| streams);
        let awaits = status.startup_wait.as_deref().is_some_and(|w| WAL_WAIT_EVENTS.contains(&w));
        let lacks_wal =
            following::lacks_wal(self, streaming.is_some(), awaits, replay, flushed).await;
        let primary_end = status.primary_end;
        Ok(ServerStatus::Standby { replay, flushed, streaming, lacks_wal, primary_end })
    }
}

/// Checks whether this error means that the server is still starting.
fn is_starting(error: &connection::Error, last: LastObservation) -> bool {
    match error {
        connection::Error::CannotConnectNow(_) => true,
        connection::Error::ConnectionLost(_) => !last.answered,
        _ => false,
    }
}

enum RoleStatus {
    /// Status of a primary, with its client load and its oldest client transaction.
    Primary(PrimaryStatus, Clients),
    Standby(StandbyStatus),
}

impl RoleStatus {
    /// Extracts the PostgreSQL status details that are used for display and estimates.
    fn server(&self) -> ServerDetails {
        let (status, Clients { load, oldest, .. }) = match self {
            Self::Standby(status) => {
                return ServerDetails {
                    started_us: status.postmaster_start_us,
                    received: status.receive,
                    paused: status.replay_paused,
                    replay: replay_activity(status),
                    replayed_us: status.last_replayed_commit_us,
                    ..ServerDetails::default()
                };
            }
            Self::Primary(status, clients) => (status, clients.clone()),
        };
        let stream = |w: &Walsender| ReplicationConnection {
            name: w.application_name.clone(),
            address: w.client_address.clone().unwrap_or_default(),
            state: w.state.clone(),
            sync_state: w.sync_state.clone(),
            sync_priority: w.sync_priority,
        };
        let streams = status.walsenders.iter().map(stream).collect();
        ServerDetails {
            started_us: status.postmaster_start_us,
            streams,
            oldest,
            load: Some(load),
            client_slots: usable_client_slots(status).map(|slot| slot.name.clone()).collect(),
            ..ServerDetails::default()
        }
    }
}

/// Queries PostgreSQL's replication status, trying the last known role first because it rarely
/// changes.
async fn query_status(
    session: &mut SqlSession,
    primary: bool,
) -> std::result::Result<RoleStatus, connection::Error> {
    if primary {
        let (status, clients) = session.primary_status_with_clients().await?;
        if !status.in_recovery {
            return Ok(RoleStatus::Primary(status, clients));
        }
    }
    let status = session.standby_status().await?;
    if status.in_recovery || primary {
        return Ok(RoleStatus::Standby(status));
    }
    let (status, clients) = session.primary_status_with_clients().await?;
    Ok(RoleStatus::Primary(status, clients))
}

/// Builds a primary's status. Standbys are identified by the slots that they hold, because
/// `application_name` proves nothing.
fn build_primary_status(
    status: &PrimaryStatus,
    names: &StandbyNames,
    confirmed: Option<&str>,
    doubted: Option<String>,
) -> ServerStatus {
    let listed: BTreeMap<MemberName, &str> =
        standby_names::parse_sync_names(&status.synchronous_standby_names)
            .filter_map(|name| Some((names.member(name)?, name)))
            .collect();
    let mut standbys = BTreeMap::new();
    for walsender in &status.walsenders {
        if let Some(member) = names.served_member(walsender) {
            // A standby that is listed under its other name acknowledges nothing yet.
            let counts = listed.get(&member).is_none_or(|n| *n == walsender.application_name);
            standbys.insert(
                member,
                StandbyProgress {
                    streaming: walsender.state == "streaming" && counts,
                    flushed: walsender.flush.unwrap_or_default(),
                    replayed: walsender.replay.unwrap_or_default(),
                },
            );
        }
    }
    let found = &status.synchronous_standby_names;
    let drift = confirmed.filter(|names| names != found).map(|names| {
        format!("synchronous_standby_names is {found:?}, expected {names:?}; restoring it")
    });
    let drift = drift.or(doubted);
    ServerStatus::Primary { flushed: status.flush.unwrap_or_default(), standbys, drift }
}
