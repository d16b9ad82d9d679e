//! Tracks how far a primary's commits are acknowledged, and keeps that LSN on disk.
//!
//! Diverged WAL is normal after a failover. Only this LSN shows whether clients relied on it.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_domain::member::commits::{ClientActivity, are_commits_lost};
use quorate_domain::member::data_identity::DurableLsn;
use quorate_domain::member::desired::StandbyDuty;
use quorate_domain::member::member_record::MemberRecord;
use quorate_domain::protocol::flushed::{record_end, replayable};
use quorate_postgres::config::standby_names::{parse_sync_names, parse_write_quorum};
use quorate_postgres::data_dir::disk_reserve;
use quorate_postgres::files;
use quorate_postgres::sql::status::{Clients, PrimaryStatus, Walsender};
use quorate_types::lock::MutexExt;
use quorate_types::{Epoch, Lsn, SystemId};
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;
use tracing::{debug, warn};

use crate::error::{self, Result};
use crate::{PgDatabase, blocking};

/// Minimum interval between writes of the acknowledged LSN: just under two observations.
const SAVE_INTERVAL: Duration = Duration::from_millis(900);
/// How long the status query may go unanswered before other sources replace it.
const STATUS_OVERDUE: Duration = Duration::from_secs(3);

/// The client activity and acknowledged LSN of one run of PostgreSQL.
#[derive(Default)]
pub(crate) struct CommitState {
    pub activity: ClientActivity,
    /// See [`quorate_domain::member::commits::CommitEvidence::probed_end`].
    pub probed_end: Option<Lsn>,
    /// When the first status query since the last answer began.
    unanswered_since: Option<Instant>,
    /// Once the primary has opened for writes: its epoch, and whether it was last asynchronous.
    writable: Option<(Epoch, bool)>,
    acknowledged: Option<Lsn>,
    /// The LSN on disk, and whether the primary was asynchronous then.
    saved: Option<(DurableLsn, bool)>,
    /// The last write, and when it began.
    saving: Option<(JoinHandle<()>, Instant)>,
}

impl CommitState {
    pub fn begin_status_query(&mut self) {
        self.unanswered_since.get_or_insert_with(Instant::now);
    }

    pub fn is_status_overdue(&self) -> bool {
        self.unanswered_since.is_some_and(|at| at.elapsed() >= STATUS_OVERDUE)
    }

    pub fn end_status_query(&mut self) {
        (self.unanswered_since, self.probed_end) = (None, None);
    }
}

#[derive(Serialize, Deserialize)]
struct AcknowledgedFile {
    system_id: Option<SystemId>,
    acknowledged: DurableLsn,
    /// Whether the primary waited for no standby, and so also acknowledged its later WAL.
    is_asynchronous: bool,
}

/// Returns the end of a WAL record up to which the primary has released its commits.
fn acknowledged_lsn(status: &PrimaryStatus) -> Option<Lsn> {
    let setting = &status.synchronous_standby_names;
    let Some(rank) = (parse_write_quorum(setting) as usize).checked_sub(1) else {
        return record_end(status.flush?);
    };
    let is_listed = |w: &&Walsender| {
        parse_sync_names(setting).any(|name| name.eq_ignore_ascii_case(&w.application_name))
    };
    let end = |w: &Walsender| Some(replayable(w.flush?, w.replay.unwrap_or_default()));
    let mut ends: Vec<Lsn> = status.walsenders.iter().filter(is_listed).filter_map(end).collect();
    ends.sort_unstable();
    ends.into_iter().nth_back(rank)
}

/// Evaluates a serialized [`AcknowledgedFile`]. An unknown LSN or system may hide a loss, and so
/// counts as one.
fn shows_lost_commits(
    bytes: &[u8],
    duty: &StandbyDuty,
    system_id: SystemId,
    diverged_in: Option<Epoch>,
) -> bool {
    let mut file = match serde_json::from_slice::<AcknowledgedFile>(bytes) {
        Ok(file) => file,
        Err(error) => {
            warn!(%error, "the record of the acknowledged LSN is damaged; keeping the old WAL");
            return true;
        }
    };
    if file.is_asynchronous && diverged_in == Some(file.acknowledged.epoch) {
        file.acknowledged.lsn = Lsn(u64::MAX);
    }
    file.system_id.is_none_or(|id| id == system_id) && are_commits_lost(file.acknowledged, duty)
}

impl PgDatabase {
    /// Takes in an observation of the primary. Never waits for the disk.
    pub(crate) fn track_commits(&self, status: &PrimaryStatus, clients: &Clients) {
        let Some((flushed, timeline)) = status.flush.zip(status.timeline) else { return };
        let (epoch, state) = (timeline.epoch(), &mut self.state.lock_unpoisoned().process.commits);
        state.activity.record(flushed, clients.load.next_xid, clients.open_digest);
        // A failover may abandon an epoch that never opened for writes.
        if state.writable.is_none() && (status.read_only || status.epoch != Some(epoch.0)) {
            return;
        }
        state.writable = Some((epoch, status.synchronous_standby_names.is_empty()));
        state.acknowledged = state.acknowledged.max(acknowledged_lsn(status));
        if let Some(lsn) = state.acknowledged.min(state.activity.lsn()) {
            self.save_if_due(state, lsn);
        }
    }

    /// Takes in the flush LSN of a health probe. Without a status, all of it may be acknowledged.
    pub(crate) fn track_probed_commits(&self, flushed: Lsn) {
        let state = &mut self.state.lock_unpoisoned().process.commits;
        if !state.is_status_overdue() {
            return;
        }
        state.probed_end = Some(flushed);
        // A later status may lack the standby that acknowledged it.
        state.acknowledged = state.acknowledged.max(record_end(flushed));
        if let Some(lsn) = state.acknowledged {
            self.save_if_due(state, lsn);
        }
    }

    fn save_if_due(&self, state: &mut CommitState, lsn: Lsn) {
        let Some((epoch, is_asynchronous)) = state.writable else { return };
        let latest = (DurableLsn { epoch, lsn }, is_asynchronous);
        let is_due = (state.saving.as_ref())
            .is_none_or(|(task, at)| task.is_finished() && at.elapsed() >= SAVE_INTERVAL);
        if is_due && state.saved != Some(latest) {
            state.saving = Some((self.save_acknowledged(latest), Instant::now()));
        }
    }

    fn save_acknowledged(&self, latest: (DurableLsn, bool)) -> JoinHandle<()> {
        let (state, written) = (self.state.clone(), self.write_acknowledged(latest));
        tokio::spawn(async move {
            match written.await {
                Ok(()) => state.lock_unpoisoned().process.commits.saved = Some(latest),
                Err(error) => debug!(%error, "could not record the acknowledged LSN"),
            }
        })
    }

    /// Records that all WAL of `epoch` may have been acknowledged, so that it is also kept if a
    /// re-clone takes the place of the rewind.
    pub(crate) async fn assume_acknowledged(&self, epoch: Epoch) -> Result<()> {
        self.write_acknowledged((DurableLsn { epoch, lsn: Lsn(u64::MAX) }, false)).await
    }

    fn write_acknowledged(
        &self,
        (acknowledged, is_asynchronous): (DurableLsn, bool),
    ) -> impl Future<Output = Result<()>> + use<> {
        let (path, record_path) = (self.acknowledged_file(), self.settings.record_file());
        let (owner, writes) = (self.owner.clone(), self.acknowledged_writes.clone());
        let write = move || {
            let record = files::read_if_exists(&record_path)?.unwrap_or_default();
            let record = serde_json::from_slice::<MemberRecord>(&record).ok();
            let file = AcknowledgedFile {
                system_id: record.and_then(|r| r.system_id),
                acknowledged,
                is_asynchronous,
            };
            let bytes = serde_json::to_vec(&file).unwrap_or_default();
            disk_reserve::write_preallocated(&path, &bytes, true, &owner)
        };
        async move { writes.write(write).await?.map_err(error::file) }
    }

    /// Whether this member acknowledged WAL of the system `system_id` that its new primary lacks.
    /// `diverged_in` is the epoch in which its WAL is known to go on past the fork, if any.
    pub(crate) async fn has_lost_commits(
        &self,
        duty: &StandbyDuty,
        system_id: SystemId,
        diverged_in: Option<Epoch>,
    ) -> Result<bool> {
        let path = self.acknowledged_file();
        let bytes = blocking(move || files::read_if_exists(&path)).await?.map_err(error::file)?;
        Ok(bytes.is_some_and(|bytes| shows_lost_commits(&bytes, duty, system_id, diverged_in)))
    }

    /// Forgets the acknowledged LSN of data that has been replaced.
    pub(crate) async fn forget_acknowledged(&self) {
        let path = self.acknowledged_file();
        let removed = self.acknowledged_writes.write(move || files::remove_if_exists(&path)).await;
        if let Err(error) = removed.and_then(|removed| removed.map_err(error::file)) {
            warn!(%error, "could not remove the record of the acknowledged LSN");
        }
    }

    fn acknowledged_file(&self) -> PathBuf {
        self.settings.state_dir.join("acknowledged.json")
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::fixture::standby_duty;

    use super::*;

    #[test]
    fn unknown_acknowledgments_count_as_lost() {
        let is_lost = |bytes: &[u8]| shows_lost_commits(bytes, &standby_duty(1), SystemId(7), None);
        let file = |system_id: Option<u64>, epoch| {
            let acknowledged = DurableLsn { epoch: Epoch(epoch), lsn: Lsn(500) };
            let system_id = system_id.map(SystemId);
            serde_json::to_vec(&AcknowledgedFile {
                system_id,
                acknowledged,
                is_asynchronous: false,
            })
            .unwrap()
        };
        assert!(!is_lost(&file(Some(7), 1)));
        assert!(is_lost(&file(Some(7), 1)[..20]));
        assert!(is_lost(&file(Some(7), 2)));
        assert!(is_lost(&file(None, 2)));
        assert!(!is_lost(&file(Some(8), 2)));
    }
}
