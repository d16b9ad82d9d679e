//! Checks that the member's data directory is available and is the one that it had before.
//!
//! Unavailable data, for example on an unmounted volume, is never re-cloned or reinitialized
//! automatically. The member waits and checks again. Only an operator override replaces it; see
//! `domain::place`.

use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::member::data_identity::{
    DataAbsence, DurableLsn, VolumeIdentity, classify_absence, find_unmounted, may_discard_data,
};
use quorate_domain::member::desired::DesiredState;
use quorate_domain::member::member_record::{DataMark, MemberRecord};
use quorate_domain::member::reconcile::{Action, ProcessState};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::observation::DataDirState;
use quorate_domain::state::operation::requested_primary;
use quorate_domain::state::{ClusterState, Operation};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::{Epoch, SystemId};
use tracing::{info, warn};

use super::{SHORT_OP_TIMEOUT, Worker};
use crate::driver::{Database, Error};

/// Head start for promotion after the operator accepts data loss: members whose data may be
/// incomplete wait this long, so that members with trusted data come first.
const TRUSTED_FIRST_DELAY: Duration = Duration::from_secs(10);
/// Key under which an unavailable data directory is listed among the member's reported problems.
const PROBLEM_KEY: &str = "sight";

/// Result of inspecting the data directory.
pub(super) struct DataCheck {
    pub data: DataDirState,
    /// Reason why the state of the data is unknown, if it is.
    reason: Option<String>,
    allowed_override: OperatorOverride,
}

/// The ways to end a member's wait for its unavailable data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OperatorOverride {
    /// No operator override applies to the member's data directory.
    Nothing,
    /// The operator can have the member's unavailable data directory replaced, once nothing depends
    /// on it.
    Replace,
    /// Declare the member's missing data directory permanently lost.
    DataLost,
    /// Declare a missing WAL or tablespace directory permanently lost, which invalidates the rest
    /// of the member's data.
    ExternalDirLost,
}

impl DataCheck {
    pub(super) fn new(data: DataDirState) -> Self {
        Self { data, reason: None, allowed_override: OperatorOverride::Nothing }
    }

    fn unavailable(reason: String, allowed_override: OperatorOverride) -> Self {
        Self { data: DataDirState::Unknown, reason: Some(reason), allowed_override }
    }
}

/// The member record's description of the data directory before a `pg_rewind`, kept in case
/// the rewind changes nothing.
#[derive(Debug, Clone, Copy)]
pub(super) struct PreRewindState {
    data: DataMark,
    held: Epoch,
    reached: Option<DurableLsn>,
}

impl PreRewindState {
    pub(super) fn from_record(record: &MemberRecord) -> Self {
        Self { data: record.data, held: record.held, reached: record.reached }
    }

    /// Resets the data directory's state in the agent's durable record to what it was before a
    /// `pg_rewind` that changed nothing.
    pub(super) fn restore(self, record: &mut MemberRecord) {
        (record.data, record.held, record.reached) = (self.data, self.held, self.reached);
    }
}

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Inspects the data directory and compares it with `record`.
    pub(super) async fn check_data(&self, record: &MemberRecord) -> DataCheck {
        let database = &self.shared.database;
        let work = database.inspect();
        let mut found =
            self.with_timeout("inspecting the data directory", SHORT_OP_TIMEOUT, work).await;
        if matches!(found, Err(Error::Host(_)))
            && record.swap.is_none()
            && let Some(system_id) = self.former_system_id().await
        {
            // Such data is only linked or replaced, so the missing binaries must not keep it.
            found = Ok(DataDirState::Present { system_id });
        }
        let data = match found {
            Ok(data) => data,
            // Damaged data may be replaced, but data that Quorate never owned may not.
            Err(Error::Failed(reason)) => {
                return DataCheck::unavailable(reason, OperatorOverride::Replace);
            }
            Err(error) => {
                return DataCheck::unavailable(error.to_string(), OperatorOverride::Nothing);
            }
        };
        if matches!(data, DataDirState::Present { .. }) {
            return self.check_external_dirs(record, data).await;
        }
        if data == DataDirState::Unknown
            || record.system_id.is_none()
            || self.is_of_removed_cluster(record)
        {
            return DataCheck::new(data);
        }
        match self
            .with_timeout(
                "identifying the data directory's file system",
                SHORT_OP_TIMEOUT,
                database.data_location(),
            )
            .await
        {
            Ok((_, true)) => DataCheck::new(data),
            Ok((volume, false)) if classify_absence(record, &volume) == DataAbsence::Gone => {
                DataCheck::new(data)
            }
            Ok((volume, false)) => {
                let recorded = record.place.as_ref().filter(|recorded| !recorded.source.is_empty());
                let was = recorded.map_or(String::new(), |recorded| {
                    let at =
                        |volume: &VolumeIdentity| format!("{} on {}", volume.path, volume.source);
                    format!(" (previously {}, now {})", at(recorded), at(&volume))
                });
                DataCheck::unavailable(
                    format!(
                        "the data directory is missing or empty, but this member had data{was}; \
                         check that its file system is mounted. The member is not re-cloned or \
                         initialized, and starts automatically when the data is back; {}",
                        self.data_lost_hint(record)
                    ),
                    OperatorOverride::DataLost,
                )
            }
            Err(error) => DataCheck::unavailable(error.to_string(), OperatorOverride::Replace),
        }
    }

    /// Returns the data directory's system identifier, if the cluster had it before a major version
    /// upgrade or its reversal.
    async fn former_system_id(&self) -> Option<SystemId> {
        let state = self.shared.state().filter(|state| !state.former_system_ids.is_empty())?;
        let work = self.shared.database.stored_system_id();
        let found = self.with_timeout("reading the control file", SHORT_OP_TIMEOUT, work).await;
        found.ok()?.filter(|system_id| state.is_former_system(*system_id))
    }

    /// Checks that the WAL and tablespace directories, which may be on other volumes, are present.
    async fn check_external_dirs(&self, record: &MemberRecord, data: DataDirState) -> DataCheck {
        let work = self.shared.database.external_dirs();
        let parts = match self
            .with_timeout("checking the WAL and tablespace directories", SHORT_OP_TIMEOUT, work)
            .await
        {
            Ok(parts) => parts,
            Err(error) => {
                return DataCheck::unavailable(error.to_string(), OperatorOverride::Nothing);
            }
        };
        let Some(part) = find_unmounted(record, &parts) else { return DataCheck::new(data) };
        let what = if part.wal { "WAL" } else { "tablespace" };
        let reason = format!(
            "{what} directory {} is missing or empty; check that its file system is mounted. \
             PostgreSQL starts automatically when the directory is back; {}",
            part.dir,
            self.data_lost_hint(record)
        );
        DataCheck::unavailable(reason, OperatorOverride::ExternalDirLost)
    }

    /// Returns the hint on how to declare missing data permanently lost.
    fn data_lost_hint(&self, record: &MemberRecord) -> String {
        let text = format!("if the data is permanently lost, run `hactl reinit {}`", record.member);
        match self.shared.database.record_path() {
            path if path.is_empty() => text,
            path => format!("{text} or, if no primary accepts writes, remove {path}"),
        }
    }

    /// Checks whether the member record describes data of a removed cluster. The member does not
    /// wait for such data to reappear.
    fn is_of_removed_cluster(&self, record: &MemberRecord) -> bool {
        let Some(id) = record.system_id.filter(|_| !self.shared.member.adopt) else { return false };
        let snapshot = self.snapshots.borrow();
        let cluster = &self.shared.member.cluster;
        let state = snapshot.clusters.get(cluster);
        match state.map(|state| state.system_id) {
            _ if state.is_some_and(|state| state.is_former_system(id)) => false,
            Some(Some(own)) => own != id,
            Some(None) => snapshot.former.get(cluster).is_some_and(|ids| ids.contains(&id)),
            None => false,
        }
    }

    /// Inspects the data directory again if its state is unknown or it was empty. Until the member
    /// creates data there, a volume can be mounted or data can be copied in.
    pub(super) async fn poll_data(&mut self, desired: &DesiredState) {
        let should_check = {
            let inner = self.shared.lock();
            let made = |id: &SystemId| inner.record.has_bootstrapped(*id);
            let open = match &inner.data {
                DataDirState::Unknown => true,
                DataDirState::Empty => {
                    matches!(desired, DesiredState::Wait { .. } | DesiredState::Bootstrap)
                }
                DataDirState::Present { system_id } => {
                    *desired == DesiredState::Bootstrap && !made(system_id)
                }
                DataDirState::Incomplete => false,
            };
            open && inner.process == ProcessState::Down
        };
        if should_check {
            self.recheck_data(desired).await;
        }
    }

    /// Inspects the data directory again right before a clone or a start. Returns whether its state
    /// differs from the one for which `action` was chosen, for example after a volume was mounted.
    pub(super) async fn has_data_changed(
        &mut self,
        action: &Action,
        desired: &DesiredState,
    ) -> bool {
        let (record, before) = {
            let inner = self.shared.lock();
            (inner.record.clone(), inner.data.clone())
        };
        match action {
            Action::Clone(_) if before == DataDirState::Empty => self.recheck_data(desired).await,
            Action::StartSealed { .. } | Action::StartFollowing(_) => {
                let check = self.check_external_dirs(&record, before.clone()).await;
                if check.data != before {
                    self.apply_data_check(check);
                }
            }
            _ => return false,
        }
        self.shared.lock().data != before
    }

    pub(super) async fn recheck_data(&mut self, desired: &DesiredState) {
        let record = self.shared.lock().record.clone();
        let mut check = self.check_data(&record).await;
        let absent = matches!(
            check.allowed_override,
            OperatorOverride::DataLost | OperatorOverride::ExternalDirLost
        );
        if check.allowed_override != OperatorOverride::Nothing
            && may_discard_data(desired, &record, absent)
        {
            info!(
                member = %record.member,
                "replacing the data directory at the operator's request"
            );
            check = DataCheck::new(DataDirState::Incomplete);
        } else if absent && self.is_record_deleted().await {
            info!(
                member = %record.member,
                "the member record was removed; starting as a new member"
            );
            let part_gone = check.allowed_override == OperatorOverride::ExternalDirLost;
            let renewed = self.reset_record(None, |r| {
                if part_gone {
                    // After a restart the remaining data would look complete, so mark it.
                    r.data = DataMark::Replacing;
                }
            });
            if let Err(error) = renewed.await {
                return warn!(%error, "could not write the new member record");
            }
            check = DataCheck::new(if part_gone {
                DataDirState::Incomplete
            } else {
                DataDirState::Empty
            });
        }
        if let Err(error) = self.sync_record_with_data(&mut check, &record, desired).await {
            warn!(%error, "could not update the member record to match the data directory");
            check = DataCheck::unavailable(error.to_string(), OperatorOverride::Nothing);
        }
        self.apply_data_check(check);
    }

    /// Checks whether the operator deleted the agent's state file for this member, to end the wait
    /// for an unavailable data directory. This override needs no primary.
    async fn is_record_deleted(&self) -> bool {
        let work = self.shared.database.load_record();
        matches!(
            self.with_timeout("reading the member record", SHORT_OP_TIMEOUT, work).await,
            Ok(None)
        )
    }

    /// Updates the member record for a data directory that has reappeared or is found for the first
    /// time.
    async fn sync_record_with_data(
        &mut self,
        check: &mut DataCheck,
        record: &MemberRecord,
        desired: &DesiredState,
    ) -> Result<(), Error> {
        if check.data == DataDirState::Unknown {
            return Ok(());
        }
        let before = self.before_rewind.take();
        let DataDirState::Present { system_id } = check.data else { return Ok(()) };
        if let Some(before) = before {
            // The interrupted rewind changed nothing.
            let restored = self.update_record(|r| before.restore(r)).await;
            if restored.is_err() {
                self.before_rewind = Some(before);
            }
            return restored;
        }
        let initializing = record.data == DataMark::Initialising;
        if *desired == DesiredState::Bootstrap
            && !initializing
            && !record.has_bootstrapped(system_id)
        {
            let reason = "cannot initialize a new cluster: the data directory contains data that \
                          this member did not create; move it away, or set adopt = true in the \
                          [[member]] section to adopt it";
            *check = DataCheck::unavailable(reason.to_owned(), OperatorOverride::Nothing);
            return Ok(());
        }
        self.update_record(|r| r.record_found_data(system_id, false)).await
    }

    /// Allows untrusted data to be started when there is no primary and the operator accepts data
    /// loss. The data may be complete and may be the only copy left. The operator's failover
    /// decides whether it is used.
    pub(super) async fn offer_data(
        &mut self,
        state: &ClusterState,
        desired: &DesiredState,
    ) -> Result<(), Error> {
        let failover = state.operation.as_ref().filter(|op| op.accepts_loss());
        let Some(failover) = failover.filter(|_| matches!(desired, DesiredState::Sealed { .. }))
        else {
            return Ok(());
        };
        self.trust_after_accepted_loss(failover).await?;
        let (record, down) = {
            let inner = self.shared.lock();
            (inner.record.clone(), inner.process == ProcessState::Down)
        };
        if record.offered || !record.may_be_complete() {
            return Ok(());
        }
        if down {
            // Partially modified data has a marker next to the directory and is never started.
            let check = self.check_data(&record).await;
            let complete = matches!(check.data, DataDirState::Present { .. });
            self.apply_data_check(check);
            if !complete {
                return Ok(());
            }
        }
        info!(
            member = %self.shared.member.name,
            "starting PostgreSQL so that the operator can choose this member for a forced failover"
        );
        self.update_record(|r| r.offered = true).await
    }

    /// Marks the member's possibly incomplete data as trusted after the operator accepts data loss,
    /// if a controller may run an older version that never promotes a member with untrusted data.
    /// Members whose data is already trusted, or the named failover target, get priority.
    async fn trust_after_accepted_loss(&mut self, failover: &Operation) -> Result<(), Error> {
        if self.snapshots.borrow().level >= FeatureLevel::SECOND {
            return Ok(());
        }
        let now = self.shared.clock.now();
        let since = {
            let first_seen = &mut self.shared.lock().epoch_memory.accepted_loss;
            first_seen
                .filter(|(id, _)| *id == failover.id)
                .unwrap_or_else(|| *first_seen.insert((failover.id, now)))
                .1
        };
        let due = match requested_primary(failover) {
            Some(named) => named == self.shared.member.name,
            None => now.since(since) >= TRUSTED_FIRST_DELAY,
        };
        let (data, sealed) = {
            let inner = self.shared.lock();
            let sealed = matches!(inner.process, ProcessState::Sealed { position: Some(_), .. });
            let copied = matches!(inner.record.data, DataMark::Copied { .. });
            (inner.data.clone(), sealed && copied)
        };
        if !due || !sealed {
            return Ok(());
        }
        warn!(
            member = %self.shared.member.name,
            "counting this member in the failover quorum because the operator accepted data loss"
        );
        self.update_record(|r| r.mark_intact(&data)).await
    }

    pub(super) fn apply_data_check(&self, check: DataCheck) {
        let already_reported =
            self.shared.lock().problems.get(PROBLEM_KEY) == check.reason.as_ref();
        if let (Some(reason), false) = (&check.reason, already_reported) {
            warn!(
                member = %self.shared.member.name, why = %reason,
                "data directory is unavailable"
            );
        }
        self.shared.set_problem(PROBLEM_KEY, check.reason);
        self.shared.update_if(|inner| (inner.data != check.data).then(|| inner.data = check.data));
    }
}

#[cfg(test)]
mod tests;
