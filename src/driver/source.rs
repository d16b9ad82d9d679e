//! Logins and queries to the cluster's source: the external servers that it follows, or that follow it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_agent::driver::{Error, SourceAccess};
use quorate_domain::member::data_identity::DurableLsn;
use quorate_domain::member::source::{RecordHeaderBytes, ReplayedRecord};
use quorate_domain::protocol::flushed::replayable;
use quorate_domain::state::ClusterState;
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_domain::state::source::{FollowerWal, Source, SourceServerState, SourceStage};
use quorate_postgres::auth::credentials::Login;
use quorate_postgres::auth::internal_roles;
use quorate_postgres::source::unsafe_setting::UnsafeSettings;
use quorate_postgres::sql::remote::RemoteServer;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::source_probe::SourceProbe;
use quorate_postgres::wal::{self, reader, timeline_history};
use quorate_types::SystemId;
use quorate_types::lock::MutexExt;
use tracing::warn;

use crate::error::{self, Result};
use crate::parameters::conf::host_and_port;
use crate::{PgDatabase, SessionSlot, blocking};

/// The driver's copy of the cluster's source, and its connections.
#[derive(Default)]
pub(crate) struct SourceState {
    known: Mutex<Option<(Arc<Source>, SystemId)>>,
    probes: Mutex<BTreeMap<String, SourceProbe>>,
    /// The login for the source that is in the password file.
    saved_login: Mutex<Option<Login>>,
    /// The last failure to maintain the slot, so that it is logged once.
    slot_error: Mutex<String>,
    /// The unsafe settings in each server's last answer.
    unsafe_settings: Mutex<BTreeMap<String, UnsafeSettings>>,
    pub(crate) local_session: SessionSlot,
}

impl PgDatabase {
    pub(crate) fn known_source(&self) -> Option<Arc<Source>> {
        self.source_state.known.lock_unpoisoned().as_ref().map(|(source, _)| source.clone())
    }

    pub(crate) fn follows_source(&self) -> bool {
        self.known_source().is_some_and(|source| {
            !matches!(source.stage, SourceStage::Promoted | SourceStage::Demoting { .. })
        })
    }

    /// Returns an alarm for each unsafe setting of the external primary that this member follows.
    pub(crate) fn source_alarms(&self) -> Vec<Alarm> {
        let Some(address) = self.known_source().and_then(|source| source.primary.clone()) else {
            return Vec::new();
        };
        let found = self.source_state.unsafe_settings.lock_unpoisoned().get(&address).cloned();
        let alarm = |(name, problem): (&str, String)| {
            let text = format!("on the source's primary {address}, {problem}");
            Alarm::with_subject(AlarmCode::SettingsChanged, format!("source {name}"), text)
        };
        found.into_iter().flatten().map(alarm).collect()
    }

    /// Returns the source if this server belongs to it.
    fn source_at(&self, host: &str, port: u16) -> Option<Arc<Source>> {
        self.known_source().filter(|source| {
            let mut addresses = source.config.addresses.iter().chain(&source.primary);
            addresses
                .any(|address| host_and_port(address).is_ok_and(|(h, p)| h == host && p == port))
        })
    }

    pub(crate) fn is_source(&self, address: &str) -> bool {
        host_and_port(address).is_ok_and(|(host, port)| self.source_at(&host, port).is_some())
    }

    /// Returns the one login with which members stream from the source, query it and rewind.
    pub(crate) fn source_login(&self) -> Option<Login> {
        let password = self.settings.keyring.logins.active().replication.password().clone();
        Login::new(self.known_source()?.config.user.clone(), password).ok()
    }

    /// Returns how to log in to this server, if it belongs to the source.
    pub(crate) fn source_remote(&self, host: &str, port: u16) -> Option<RemoteServer> {
        let encrypted = self.source_at(host, port)?.config.encryption_required;
        Some(RemoteServer {
            host: host.to_owned(),
            port,
            login: self.source_login()?,
            superuser: None,
            encrypted,
        })
    }

    /// Returns the name of this member's replication slot on a server, if it has one there.
    pub(crate) fn slot_on(&self, address: &str) -> Option<String> {
        match self.known_source().filter(|_| self.is_source(address)) {
            Some(source) => source.config.slot_name(&self.settings.member),
            None => Some(self.settings.member.slot_name()),
        }
    }

    /// Gives the internal roles this cluster's passwords on the first primary after a cutover. With
    /// those of another Quorate cluster, no standby could connect for the barrier.
    pub(crate) async fn claim_internal_roles(&self, session: &mut SqlSession) {
        if self.known_source().is_none_or(|source| source.end.is_none()) {
            return;
        }
        let statements = internal_roles::setup_statements(&self.settings.keyring.logins.active());
        if let Err(error) = session.query(&statements.concat()).await {
            // A barrier that takes long repairs them too.
            warn!(%error, "could not reset the internal roles after the cutover");
        }
    }

    async fn save_source_login(&self) -> Result<()> {
        let login = self.source_login();
        if *self.source_state.saved_login.lock_unpoisoned() != login {
            self.write_passfiles().await?;
            *self.source_state.saved_login.lock_unpoisoned() = login;
        }
        Ok(())
    }

    async fn query_server(
        &self,
        address: &str,
        wants_slot: bool,
        timeout: Duration,
    ) -> Result<SourceServerState> {
        let state = &self.source_state;
        let open =
            state.probes.lock_unpoisoned().remove(address).filter(|probe| !probe.is_closed());
        let mut probe = match open {
            Some(probe) => probe,
            None => {
                SourceProbe::connect(&self.remote(address)?, timeout).await.map_err(error::sql)?
            }
        };
        let slot = self.slot_on(address).filter(|_| self.is_source(address));
        let sample = probe.sample(slot.as_deref().unwrap_or_default()).await.map_err(error::sql)?;
        if state.known.lock_unpoisoned().as_ref().is_none_or(|(_, id)| *id != sample.system_id) {
            return Err(Error::Failed(format!(
                "it has another system identifier, {}",
                sample.system_id
            )));
        }
        // A primary must be reported even if it has no free slot.
        if let Some(slot) = slot
            && let Err(error) = probe.maintain_slot(&slot, wants_slot, &sample).await
            && std::mem::replace(&mut *state.slot_error.lock_unpoisoned(), error.to_string())
                != error.to_string()
        {
            warn!(address, slot, %error, "could not maintain the replication slot on the source");
        }
        state.probes.lock_unpoisoned().insert(address.to_owned(), probe);
        state.unsafe_settings.lock_unpoisoned().insert(address.to_owned(), sample.unsafe_settings);
        Ok(sample.server)
    }
}

impl SourceAccess for PgDatabase {
    fn set_source(&self, state: &ClusterState) {
        let source = state.source.as_deref();
        let mut known = self.source_state.known.lock_unpoisoned();
        // A failed demotion changes the stage, and a new primary the end, without beginning a round.
        let stage = state.source_stage().unwrap_or_default();
        let version = source.zip(state.system_id).map(|(new, id)| (new.round, stage, new.end, id));
        if known.as_ref().map(|(old, id)| (old.round, old.stage, old.end, *id)) == version {
            return;
        }
        if known.as_ref().map(|(old, _)| &old.config) != source.map(|new| &new.config) {
            self.source_state.probes.lock_unpoisoned().clear();
        }
        *known = source.map(|new| Arc::new(Source { stage, ..new.clone() })).zip(state.system_id);
    }

    async fn query_source(
        &self,
        address: &str,
        wants_slot: bool,
        timeout: Duration,
    ) -> Result<SourceServerState> {
        // A member that does not run yet gets the file when it starts.
        if self.running().is_ok()
            && let Err(error) = self.save_source_login().await
        {
            warn!(%error, "could not write the password for the source");
        }
        Box::pin(self.query_server(address, wants_slot, timeout)).await
    }

    async fn replayed_record(&self, replayed: DurableLsn) -> Option<ReplayedRecord> {
        let (dir, bytes) = (self.settings.layout.wal_dir(), self.segment_bytes().await.ok()?);
        blocking(move || reader::replayed_record(&dir, bytes, replayed)).await.ok()?
    }

    async fn source_record_header(
        &self,
        address: &str,
        record: ReplayedRecord,
    ) -> Result<Option<RecordHeaderBytes>> {
        let segment_bytes = self.segment_bytes().await?;
        // A new connection could reach another server than the last query did.
        let probe = self.source_state.probes.lock_unpoisoned().remove(address);
        let Some(probe) = probe else { return Ok(None) };
        let header = probe.read_record_header(record, segment_bytes).await;
        // A server that refuses the read must not cost a login at every poll.
        if header.as_ref().err().is_none_or(|error| error.is_from_server()) {
            self.source_state.probes.lock_unpoisoned().insert(address.to_owned(), probe);
        }
        header.map_err(error::sql)
    }

    async fn follower_wal(&self) -> Result<FollowerWal> {
        self.running()?;
        let mut session =
            self.source_state.local_session.take(|| self.target()).with_walsender_fallback();
        let status = session.standby_status().await.map_err(error::sql)?;
        self.source_state.local_session.put(session);
        let replay = status.replay.filter(|_| status.in_recovery);
        let lsn = replay.ok_or_else(|| Error::NotReady("it is not a standby".to_owned()))?;
        let flushed = replayable(status.receive.unwrap_or(lsn), lsn);
        let (dir, segment_bytes) = (self.settings.layout.wal_dir(), self.segment_bytes().await?);
        let is_held = self.known_source().is_some_and(|source| source.stage.hold().is_some());
        let read = blocking(move || {
            let timeline =
                wal::newest_timeline_at(&dir, lsn, segment_bytes).map_err(|e| e.to_string())?;
            let histories = timeline_history::list(&dir).map_err(|e| e.to_string())?;
            Ok(FollowerWal {
                replayed: DurableLsn { epoch: timeline.epoch(), lsn },
                flushed,
                is_shutdown: is_held && reader::ends_with_shutdown(&dir, segment_bytes, lsn),
                highest: histories.into_iter().fold(timeline, Ord::max).epoch(),
            })
        });
        read.await?.map_err(Error::Failed)
    }
}
