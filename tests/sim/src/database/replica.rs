//! Simulated data directory operations: initdb, following a primary, rewind and clone.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_agent::driver::{ControlInfo, Error, ProgressCallback, RewindOutcome};
use quorate_agent::steps::following::FollowProgress;
use quorate_agent::steps::source::{self, QUERY_TIMEOUT};
use quorate_domain::member::desired::StandbyDuty;
use quorate_domain::member::member_record::DataMark;
use quorate_domain::state::observation::DataDirState;
use quorate_types::disk_space::SetAsideDir;
use quorate_types::{Epoch, Lsn, SystemId, Timeline};
use quorate_world::exec;
use quorate_world::pg::tools::{self, RewindOutcome as Outcome};
use quorate_world::pg::{DataDir, DbState};
use quorate_world::schedule::TriggerEvent;

use super::SimDatabase;
use super::machine::Machine;
use super::remote::Remote;
use super::seal::lineage_of;
use super::settings::ConfiguredRole;
use crate::Rt;

/// Maximum time to retry a lost chunk of a copy. Models `tcp_user_timeout`.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(20);
/// Minimum and maximum number of chunks in which a directory is fetched.
const CHUNK_COUNT_RANGE: (u64, u64) = (3, 20);
/// Range of the transfer time per chunk, in microseconds.
const CHUNK_TIME_US: (u64, u64) = (20_000, 400_000);
/// Reported size of a data directory.
const DATA_DIR_BYTES: u64 = 64 << 20;
/// Maximum number of replaced data directories to keep.
const ASIDE_MAX: usize = 2;

/// Marks the data directory as incomplete until the operation explicitly clears the mark.
struct IncompleteMarker<'a>(&'a Machine);

impl<'a> IncompleteMarker<'a> {
    fn begin(machine: &'a Machine, what: &str) -> Self {
        machine.lock().files.incomplete = Some(what.to_owned());
        Self(machine)
    }

    fn clear(self) {
        self.0.lock().files.incomplete = None;
    }
}

impl SimDatabase {
    pub(super) async fn inspect(&self) -> Result<DataDirState, Error> {
        self.machine.lag((1_000, 8_000)).await;
        let inner = self.machine.lock();
        let incomplete = inner.files.incomplete.is_some();
        Ok(match inner.host.server.dir() {
            Some(_) if incomplete => DataDirState::Incomplete,
            Some(dir) => DataDirState::Present { system_id: dir.control.system_id },
            None if incomplete || !inner.files.aside.is_empty() => DataDirState::Incomplete,
            None => DataDirState::Empty,
        })
    }

    pub(super) async fn initialize(&self) -> Result<SystemId, Error> {
        self.ensure_not_running()?;
        let started = {
            let inner = self.machine.lock();
            inner.files.record().is_some_and(|r| r.data == DataMark::Initialising)
        };
        if let (true, DataDirState::Present { system_id }) = (started, self.inspect().await?) {
            // The directory gets its final name in the last step, so this one is ours and complete.
            // Only its record was not written.
            return Ok(system_id);
        }
        self.machine.lag((600_000, 2_500_000)).await;
        self.machine.write_disk(true).await?;
        let system_id = SystemId(exec::with_rng(self.machine.id(), |rng| rng.draw()));
        let settings = self.settings(&ConfiguredRole::Sealed(Epoch(0)));
        self.machine.with(|inner, _| {
            let mut dir = DataDir::initdb(system_id);
            dir.conf = settings;
            inner.host.server.set_dir(Some(dir));
        });
        self.machine.trace(|| format!("initdb finished: system identifier {system_id}"));
        Ok(system_id)
    }

    pub(super) async fn follow(&self, duty: &StandbyDuty) -> Result<(), Error> {
        self.running()?;
        self.reject_foreign_timeline(duty)?;
        let settings = self.settings(&ConfiguredRole::Standby(duty, true));
        let is_locked = {
            let mut memory = self.memory();
            memory.only_sealed = false;
            memory.last_seal.take().is_some_and(|seal| seal.is_locked)
        };
        if is_locked {
            self.reconfigure_without_sql(&settings).await?;
        } else {
            self.reconfigure(&settings).await?;
            self.await_role(&settings).await?;
        }
        self.record_followed_epoch(duty);
        let steady_settings = self.settings(&ConfiguredRole::Standby(duty, false));
        let mut memory = self.memory();
        memory.following =
            Some(FollowProgress::new(duty.streams_from().1, self.machine.monotonic_now()));
        memory.connected_settings = Some(steady_settings);
        Ok(())
    }

    /// Rejects a data directory that knows a timeline outside the lineage, as production does.
    fn reject_foreign_timeline(&self, duty: &StandbyDuty) -> Result<(), Error> {
        let inner = self.machine.lock();
        let Some(dir) = inner.host.server.dir() else { return Ok(()) };
        let lineage: BTreeSet<Timeline> =
            duty.lineage.0.iter().map(|e| e.epoch.timeline()).collect();
        let written = |t: &Timeline| dir.wal.on_timeline(*t).is_some();
        let Some(own) = lineage.iter().copied().rfind(written) else { return Ok(()) };
        let newest = dir.histories.newest(own);
        let unknown = |t: &Timeline| !lineage.contains(t) && !written(t);
        let mut found = (own.0 + 1..=newest.0).map(Timeline).filter(unknown);
        match found.rfind(|t| !dir.histories.history_of(*t).is_placeholder()) {
            Some(found) => Err(Error::WrongTimeline(format!("timeline {found}"))),
            None => Ok(()),
        }
    }

    /// Records that this member follows the primary of the duty's epoch, whether or not it has a
    /// WAL record of that epoch.
    pub(super) fn record_followed_epoch(&self, duty: &StandbyDuty) {
        let mut inner = self.machine.lock();
        inner.files.followed = inner.files.followed.max(duty.epoch);
    }

    pub(super) async fn read_control_info(&self) -> Result<ControlInfo, Error> {
        self.machine.lag((1_000, 8_000)).await;
        let inner = self.machine.lock();
        let Some(dir) = inner.host.server.dir() else {
            return Err(Error::Failed("there is no data directory".to_owned()));
        };
        let control = &dir.control;
        let was_primary = matches!(
            control.state,
            DbState::ShutDown | DbState::ShuttingDown | DbState::InProduction
        );
        Ok(ControlInfo {
            self_contained: dir.label.is_none() && control.backup_start == Lsn(0),
            primary_epoch: was_primary.then(|| control.newest_timeline().epoch()),
        })
    }

    // ---- rewind ----

    pub(super) async fn rewind(&self, duty: &StandbyDuty) -> Result<RewindOutcome, Error> {
        self.ensure_not_running()?;
        let position = match source::await_primary::<Rt>(self, duty, true).await {
            Ok(position) => position,
            Err(Error::NotReady(reason)) => return Ok(RewindOutcome::Untouched { reason }),
            Err(e) => return Err(e),
        };
        source::check_system_id(self, position.system_id).await?;
        if let Some(reason) = self.rewind_obstacle(duty, position.system_id) {
            return Ok(RewindOutcome::Impossible { reason });
        }
        let (dir, clean) = {
            let inner = self.machine.lock();
            let Some(dir) = inner.host.server.dir() else {
                return Err(Error::Failed("there is no data directory".to_owned()));
            };
            (dir.clone(), dir.control.is_clean())
        };
        let mut dir = dir;
        if !clean {
            // From here on the directory is modified, even if the rewind never starts.
            let mark = IncompleteMarker::begin(&self.machine, "crash recovery before pg_rewind");
            self.machine.lag((200_000, 2_000_000)).await;
            self.machine.write_disk(true).await?;
            match tools::recover_single_user(dir, self.machine.now()) {
                Ok(recovered) => dir = recovered,
                Err(reason) => {
                    mark.clear();
                    return Ok(RewindOutcome::Impossible {
                        reason: format!("crash recovery failed: {reason}"),
                    });
                }
            }
            self.machine.with(|inner, _| inner.host.server.set_dir(Some(dir.clone())));
        }
        let mark = IncompleteMarker::begin(&self.machine, "pg_rewind was running");
        let outcome = self.fetch_rewind(duty, dir).await;
        match outcome {
            RewindFetch::Done => {
                mark.clear();
                self.machine
                    .step(TriggerEvent::RewindDone, format!("rewound to epoch {}", duty.epoch));
                Ok(RewindOutcome::Done)
            }
            RewindFetch::NotRequired => {
                mark.clear();
                Ok(RewindOutcome::Impossible { reason: "pg_rewind sees no divergence".to_owned() })
            }
            RewindFetch::Failed { reason, touched: false } => {
                mark.clear();
                let lost = reason.contains("connection") || reason.contains("within");
                // Crash recovery writes a checkpoint, so a directory that needed it is no longer
                // untouched.
                Ok(match lost && clean {
                    true => RewindOutcome::Untouched { reason },
                    false => RewindOutcome::Impossible { reason },
                })
            }
            RewindFetch::Failed { reason, touched: true } => {
                Ok(RewindOutcome::Impossible { reason })
            }
        }
    }

    async fn fetch_rewind(&self, duty: &StandbyDuty, mut dir: DataDir) -> RewindFetch {
        let remote = Remote::new(&self.machine, &duty.address);
        let failed = |e: Error, touched| RewindFetch::Failed { reason: e.to_string(), touched };
        let source = match remote.rewind_source(QUERY_TIMEOUT).await {
            Ok(source) => source,
            Err(e) => return failed(e, false),
        };
        match tools::rewind(&mut dir.clone(), &source) {
            Outcome::Done { .. } => {}
            Outcome::NotRequired => return RewindFetch::NotRequired,
            Outcome::Refused(reason) => return RewindFetch::Failed { reason, touched: false },
        }
        self.machine.step(TriggerEvent::RewindBegun, "pg_rewind is modifying files");
        self.machine.with(|inner, _| {
            if let Some(dir) = inner.host.server.dir_mut() {
                dir.corruption = Some("pg_rewind was interrupted".to_owned());
            }
        });
        if let Err(e) = self.fetch_chunks(&remote, &|_, _| {}).await {
            return failed(e, true);
        }
        // The result depends on the source's control file and WAL at the end of the transfer.
        let source = match remote.rewind_source(QUERY_TIMEOUT).await {
            Ok(source) => source,
            Err(e) => return failed(e, true),
        };
        let Outcome::Done { .. } = tools::rewind(&mut dir, &source) else {
            return RewindFetch::Failed {
                reason: "the source has changed".to_owned(),
                touched: true,
            };
        };
        if let Err(e) = self.machine.write_disk(true).await {
            return failed(e, true);
        }
        // Remove all foreign timelines: future epochs may reuse their IDs.
        let lineage: Vec<_> = duty.lineage.0.iter().map(|e| e.epoch.timeline()).collect();
        let newest = lineage.last().copied().unwrap_or_default();
        dir.wal.retain(|t| lineage.contains(&t));
        dir.histories.retain(|t| t <= newest);
        self.machine.with(|inner, _| {
            inner.files.followed = Epoch(0);
            inner.host.server.set_dir(Some(dir));
        });
        RewindFetch::Done
    }

    /// Fetches all chunks of a directory and reports progress.
    async fn fetch_chunks(
        &self,
        remote: &Remote<'_>,
        report_progress: &ProgressFn<'_>,
    ) -> Result<(), Error> {
        let chunks = exec::with_rng(self.machine.id(), |rng| {
            rng.between(CHUNK_COUNT_RANGE.0, CHUNK_COUNT_RANGE.1)
        });
        for chunk in 1..=chunks {
            self.machine.lag(CHUNK_TIME_US).await;
            remote.fetch_chunk(CHUNK_TIMEOUT).await?;
            self.machine.write_disk(false).await?;
            if self.machine.lock().host.server.env().disk.full {
                return Err(Error::Failed("No space left on device".to_owned()));
            }
            report_progress(chunk * (DATA_DIR_BYTES / chunks), DATA_DIR_BYTES);
        }
        Ok(())
    }

    /// Returns the reason why a rewind is impossible, checked before anything is modified.
    fn rewind_obstacle(&self, duty: &StandbyDuty, source: SystemId) -> Option<String> {
        let inner = self.machine.lock();
        let dir = inner.host.server.dir()?;
        let control = &dir.control;
        if let Some(reason) = &inner.files.incomplete {
            return Some(format!("an earlier change did not finish: {reason}"));
        }
        if control.system_id != source {
            return Some("the system identifier is another".to_owned());
        }
        if dir.label.is_some() || control.backup_start > Lsn(0) {
            let reason = "the directory is a copy that has not replayed to the end of its backup";
            return Some(reason.to_owned());
        }
        if inner.files.record().is_none_or(|r| r.data != DataMark::Foreign) {
            return None;
        }
        // `pg_rewind` finds the divergence point by timeline ID. If a foreign timeline's ID has
        // since been granted as an epoch, it would find the wrong point.
        let own = control.newest_timeline();
        let lineage = lineage_of(dir, own);
        if duty.lineage.0.iter().any(|e| e.epoch == own.epoch()) {
            Some(format!("its timeline {own} has the number of an epoch of the lineage"))
        } else if !dir.histories.has(own) || lineage.contradicts(&duty.lineage) {
            Some(format!("how its timeline {own} came about is not known"))
        } else {
            None
        }
    }

    // ---- copy ----

    pub(super) async fn clone_from(
        &self,
        duty: &StandbyDuty,
        progress: ProgressCallback,
    ) -> Result<SystemId, Error> {
        self.ensure_not_running()?;
        let position = source::await_primary::<Rt>(self, duty, false).await?;
        source::check_system_id(self, position.system_id).await?;
        let standby = duty.clone_sources.first();
        let address = standby.map_or(&duty.address, |s| &s.address);
        let remote = Remote::new(&self.machine, address);
        let name = self.member.slot_name();
        match remote.slot(&name, QUERY_TIMEOUT).await? {
            None => remote.create_slot(&name, QUERY_TIMEOUT).await?,
            Some(slot) if slot.lost && standby.is_none() => {
                self.machine
                    .trace(|| format!("the replication slot at {address} has lost its WAL"));
            }
            Some(_) => {}
        }
        let backup = remote.begin_backup(CHUNK_TIMEOUT).await?;
        self.machine.step(TriggerEvent::CopyBegun, format!("cloning from {address}"));
        let report_progress = |done, total| progress(done, total);
        self.fetch_chunks(&remote, &report_progress).await?;
        let copy = remote.end_backup(backup, CHUNK_TIMEOUT).await?;
        let system_id = copy.control.system_id;
        if system_id != position.system_id {
            return Err(Error::Failed(format!("the copy is of another cluster: {system_id}")));
        }
        self.machine.write_disk(true).await?;
        let timeline = copy.wal.timelines().map(|(timeline, _)| timeline).max().unwrap_or_default();
        self.install(copy);
        self.machine.step(TriggerEvent::CopyDone, format!("cloned from {address}"));
        if let Some(standby) = standby {
            source::check_clone_source::<Rt>(self, duty, standby).await?;
        }
        if timeline > duty.epoch.timeline() {
            return Err(Error::Failed(format!("the copy is of timeline {timeline}")));
        }
        Ok(system_id)
    }

    /// Installs a copy as the data directory and sets the old directory aside.
    fn install(&self, copy: DataDir) {
        let at_unix_ms = exec::now() / 1_000_000;
        self.machine.with(|inner, _| {
            let old = inner.host.server.set_dir(Some(copy));
            (inner.files.incomplete, inner.files.followed) = (None, Epoch(0));
            if old.is_some() {
                let path = format!("/data/aside-{at_unix_ms}");
                let reason = "replaced".to_owned();
                inner.files.aside.push(SetAsideDir {
                    path,
                    bytes: DATA_DIR_BYTES,
                    reason,
                    at_unix_ms,
                });
            }
            let excess = inner.files.aside.len().saturating_sub(ASIDE_MAX);
            inner.files.aside.drain(..excess);
        });
    }
}

type ProgressFn<'a> = dyn Fn(u64, u64) + Send + Sync + 'a;

enum RewindFetch {
    Done,
    NotRequired,
    Failed { reason: String, touched: bool },
}
