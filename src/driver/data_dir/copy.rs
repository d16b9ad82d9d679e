//! Clones another member's data directory.
//!
//! The clone is placed on the same disks as the old data, and its source is checked before and
//! after. The old data is left untouched if the clone cannot start.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_agent::driver::{Error, ProgressCallback};
use quorate_domain::member::commits::LOST_COMMITS;
use quorate_domain::member::desired::StandbyDuty;
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::state::alarm::NoticeCode;
use quorate_host::clock::{BootClock, Clock};
use quorate_postgres::data_dir::copy_cleanup::CopyDirsGuard;
use quorate_postgres::data_dir::layout::Layout;
use quorate_postgres::data_dir::partial_copy::PartialCopy;
use quorate_postgres::process::binaries::data_major_version;
use quorate_postgres::sql::remote::{RemoteServer, RemoteSlot};
use quorate_postgres::tools::basebackup::{self, CustomCommand};
use quorate_postgres::wal::timeline_history;
use quorate_types::lock::MutexExt;
use quorate_types::{Epoch, SystemId, Timeline};
use tracing::{info, warn};

use crate::data_dir::disk_space;
use crate::data_dir::replica::QUERY_TIMEOUT;
use crate::error::{self, Result};
use crate::lifecycle::seal::lineage;
use crate::{PgDatabase, blocking};

/// Interval between liveness checks of the source while the clone makes no progress, and the
/// maximum number of consecutive failed checks.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(15);
const STALLS_MAX: u32 = 3;
/// Maximum time without progress of a clone whose source responds. Losing the source aborts the
/// clone within seconds.
const COPY_IDLE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Time after a clone from the backups during which the next clone uses a member instead.
const BACKUP_COPY_BACKOFF: Duration = Duration::from_secs(600);
/// Maximum time without progress while cloning from the backups.
const BACKUP_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Directories outside PGDATA that a clone of another member writes to.
struct CopyDirs {
    /// Tablespace locations of the server being cloned, by OID.
    source_tablespaces: BTreeMap<u32, PathBuf>,
    own: PartialCopy,
    /// Whether they hold the files of an interrupted clone.
    is_resumed: bool,
}

impl PgDatabase {
    /// See [`quorate_agent::driver::StandbyRole::clone_from`]. Prefers the backups, which puts no
    /// load on other members, and falls back to cloning a member.
    pub(crate) async fn clone_from(
        &self,
        duty: &StandbyDuty,
        progress: ProgressCallback,
    ) -> Result<SystemId> {
        let mut is_untouched = true;
        let is_in_backups =
            !duty.external || self.known_source().is_some_and(|s| s.config.uses_repository);
        if is_in_backups && self.may_use_backups(duty) && !self.has_partial_member_copy().await? {
            let started = Instant::now();
            let copied = self.copy_member(duty, progress.clone(), true).await;
            if copied.is_ok() || started.elapsed() > BACKUP_IDLE_TIMEOUT {
                self.state.lock_unpoisoned().restored_from_backup_at = Some(Instant::now());
            }
            match copied {
                Ok(system_id) => {
                    let text = "cloned from the backup repository, to avoid load on other members";
                    self.queue_notice(NoticeCode::Copied, text.to_owned());
                    return Ok(system_id);
                }
                Err(error) => {
                    info!(%error, "could not clone from the backup repository");
                    // Other errors can come after the old data directory was replaced.
                    is_untouched = matches!(error, Error::CopyFailed(_));
                }
            }
        }
        match self.copy_member(duty, progress, false).await {
            Err(Error::CopyFailed(reason)) if !is_untouched => Err(Error::Failed(reason)),
            copied => copied,
        }
    }

    /// Checks whether to clone from the backups before trying a member. The backups are skipped if
    /// they recently timed out, or if a recent clone from them already has to be replaced.
    ///
    /// They are also skipped until the primary accepts writes. It may be waiting for this standby,
    /// which would first have to replay all WAL since the backup, and it has no load to be spared.
    fn may_use_backups(&self, duty: &StandbyDuty) -> bool {
        let last = self.state.lock_unpoisoned().restored_from_backup_at;
        duty.active
            && self.settings.backups.is_some()
            && last.is_none_or(|at| at.elapsed() > BACKUP_COPY_BACKOFF)
    }

    /// Checks for an interrupted clone of a member, whose files are newer than any backup's.
    async fn has_partial_member_copy(&self) -> Result<bool> {
        let (layout, user) = (self.settings.layout.clone(), self.user.clone());
        let found = blocking(move || layout.for_new_data().ok()?.resumable_copy(&user)).await?;
        Ok(found.is_some_and(|copy| !copy.from_backups))
    }

    /// Removes an interrupted clone in the background, if the member runs without it.
    pub(crate) fn discard_unused_copy(&self) {
        if self.client().is_none() {
            return;
        }
        let (layout, user) = (self.settings.layout.clone(), self.user.clone());
        tokio::task::spawn_blocking(move || {
            if let Err(error) =
                layout.for_new_data().and_then(|new| new.discard_partial_copy(&user))
            {
                warn!(%error, "could not remove an interrupted clone");
            }
        });
    }

    /// Builds the command that clones from the backups.
    fn backup_copy_command(
        &self,
        duty: &StandbyDuty,
        system_id: SystemId,
        layout: &Layout,
        dirs: &CopyDirs,
    ) -> Option<CustomCommand> {
        let mut arguments: Vec<OsString> = vec!["copy".into()];
        let mut option = |name: &str, value: OsString| arguments.extend([name.into(), value]);
        option("--config", self.settings.backups.clone()?.into());
        option("--cluster", self.settings.cluster.as_str().into());
        option("--member", self.settings.member.as_str().into());
        option("--system", system_id.to_string().into());
        option("--timeline", duty.epoch.timeline().to_string().into());
        option("--into", layout.new_dir().into());
        if let Some(wal) = &dirs.own.wal {
            option("--wal", wal.into());
        }
        for (oid, ours) in &dirs.own.tablespaces {
            let mut value = OsString::from(format!("{oid}="));
            value.push(ours);
            option("--tablespace", value);
        }
        Some(CustomCommand { program: self.settings.guard_program.clone(), arguments })
    }

    /// Returns the replication slot for a clone from `address`, and whether it must be created.
    async fn choose_copy_slot(
        &self,
        duty: &StandbyDuty,
        address: &str,
        remote: &RemoteServer,
    ) -> Result<(Option<String>, bool)> {
        let from_standby = !duty.clone_sources.is_empty();
        let name = self.slot_on(address).unwrap_or_default();
        // A slot that has lost its WAL is unusable, and its server recreates it. An active slot on
        // a standby is unusable too. A temporary slot is enough there, because the WAL after the
        // clone comes from the primary.
        let found = remote.slot(&name, QUERY_TIMEOUT).await.map_err(error::sql)?;
        let create_slot = found.is_none() && !name.is_empty();
        if create_slot && duty.external {
            return Err(Error::Failed(format!(
                "replication slot {name} does not exist on {address} yet"
            )));
        }
        // `pg_basebackup` advances its slot. An optional copy must leave the member's slot where it
        // is, so that the old data can stream again if the copy fails.
        let is_optional = duty.reinitialize.is_some();
        let is_usable =
            |slot: &RemoteSlot| !(is_optional || slot.lost || from_standby && slot.active);
        let slot = found
            .is_none_or(|slot| is_usable(&slot))
            .then_some(name)
            .filter(|name| !name.is_empty());
        Ok((slot, create_slot))
    }

    async fn copy_member(
        &self,
        duty: &StandbyDuty,
        progress: ProgressCallback,
        from_backups: bool,
    ) -> Result<SystemId> {
        self.ensure_stopped()?;
        self.rewind_task.finished().await?;
        self.prepare_dirs().await?;
        let settings = &self.settings;
        let primary = self.await_primary(duty, false).await?;
        self.check_system_id(primary.system_id).await?;
        let has_lost_commits =
            Box::pin(self.replaces_lost_commits(duty, primary.system_id)).await?;
        let standby = duty.clone_sources.first();
        let address = standby.map_or(&duty.address, |s| &s.address);
        let remote = self.remote_for_rejoin(address)?;
        // The old data, or the newest installed version, may be of another major version.
        let major = remote.major_version(QUERY_TIMEOUT).await.map_err(error::sql)?;
        let binaries = self.binaries_for(major).await?;
        let pgdata = settings.layout.pgdata.clone();
        let old_major = blocking(move || data_major_version(&pgdata)).await?;
        let changes_version = old_major.unwrap_or(self.binaries.major()) != major;
        let (slot, create_slot) = self.choose_copy_slot(duty, address, &remote).await?;
        let (layout, dirs) = self.create_copy_dirs(&remote, primary.system_id).await?;
        if dirs.is_resumed {
            info!(bytes = dirs.own.bytes, from_backups, "resuming an interrupted clone");
            if !from_backups {
                // It starts at the source's latest checkpoint, which must be of this timeline.
                self.await_primary(duty, true).await?;
            }
        }
        let custom_command = match from_backups {
            true => self.backup_copy_command(duty, primary.system_id, &layout, &dirs),
            false => None,
        };
        let ours = dirs.own.tablespaces.values().cloned();
        let job = basebackup::CopyJob {
            custom_command,
            source: self.source(address, crate::REPLICATION_USER).await?,
            system_id: primary.system_id,
            slot,
            create_slot,
            tablespaces: dirs.source_tablespaces.into_values().zip(ours).collect(),
            wal_dir: dirs.own.wal.clone(),
            partial: Some(PartialCopy { from_backups, ..dirs.own }),
            resume_from: dirs.is_resumed.then(|| remote.clone()),
            keep_settings: !self.state.lock_unpoisoned().never_answered,
            timeout: COPY_IDLE_TIMEOUT,
            at: BootClock.wall(),
            reason: if has_lost_commits { LOST_COMMITS } else { "replaced" }.to_owned(),
        };
        let progress_count = Arc::new(AtomicU64::new(0));
        let count = progress_count.clone();
        let on_progress = move |p: basebackup::CopyProgress| {
            count.fetch_add(1, Ordering::Relaxed);
            progress(p.bytes_done, p.bytes_total);
        };
        // Moving the clone into place always completes, even if this future is dropped midway.
        let change_guard = self.rewind_task.begin();
        let finish = move || drop(change_guard);
        let copy = basebackup::copy_then(&binaries, &self.user, &layout, &job, on_progress, finish);
        let copied = tokio::select! {
            biased;
            copied = copy => copied.map_err(error::copy)?,
            () = await_idle(&progress_count), if from_backups => {
                let reason = "timed out waiting for data from the backup repository";
                return Err(Error::Failed(reason.to_owned()));
            }
            reason = await_stall(&remote, &progress_count) => return Err(Error::Failed(reason)),
        };
        self.state.lock_unpoisoned().rewind_changed_data = false;
        layout.clear_wal_disk().map_err(error::file)?;
        self.settings.move_to(layout);
        if duty.external {
            // The cluster configuration has what was imported from the source's files.
            self.clear_config_files().await?;
        }
        if changes_version {
            self.reset_data_cache();
        }
        self.binaries.match_data_version(&self.settings.layout.pgdata, &self.user).await;
        if let Some(standby) = standby.filter(|_| !from_backups)
            && !self.clone_ends_in_epoch(duty, copied.control.newest_timeline()).await?
        {
            self.check_clone_source(duty, standby).await?;
        }
        if from_backups {
            self.check_restored_history(duty).await?;
        }
        if copied.timeline > duty.epoch.timeline() {
            let found = copied.timeline;
            return Err(Error::Failed(format!(
                "discarded the clone because it is on unexpected timeline {found}"
            )));
        }
        let (start, end, aside) = (copied.start, copied.end, copied.old_data_dir);
        info!(%start, %end, old_data_dir = ?aside, from = address, "clone finished");
        self.state.lock_unpoisoned().segment_bytes = 0;
        self.prune_set_aside();
        if has_lost_commits && aside.is_none() {
            let text = "a failover lost commits that this member may have acknowledged, and \
                        its old data directory is gone";
            self.queue_notice(NoticeCode::Copied, text.to_owned());
        }
        self.forget_acknowledged().await;
        Ok(copied.control.system_id)
    }

    /// Checks that a clone from the backups has the primary's timeline history. An archive can hold
    /// another timeline with the same ID, which streaming would overwrite with the primary's WAL.
    async fn check_restored_history(&self, duty: &StandbyDuty) -> Result<()> {
        let (wal, user) = (self.settings.layout.wal_dir(), self.user.clone());
        let newest = blocking(move || user.run_as(|| timeline_history::newest(&wal))).await?;
        let problem = match newest {
            Ok(Ok(Some(history))) if history.lineage().contradicts(&duty.lineage) => {
                "its timeline history differs from the primary's".to_owned()
            }
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        Err(Error::Failed(format!("discarded the clone: {problem}")))
    }

    /// Checks whether the clone's own files prove that it is a prefix of the primary's WAL. It then
    /// does not matter what has become of its source, which may be sealed or down.
    async fn clone_ends_in_epoch(&self, duty: &StandbyDuty, in_control: Timeline) -> Result<bool> {
        let (wal, user) = (self.settings.layout.wal_dir(), self.user.clone());
        let lineage = duty.lineage.clone();
        let epoch = duty.epoch;
        let check = move || user.run_as(|| ends_in_epoch(&wal, in_control, epoch, &lineage));
        Ok(blocking(check).await?.unwrap_or(false))
    }

    /// Chooses the clone's data directory and creates its directories on other disks, unless an
    /// interrupted clone has them.
    async fn create_copy_dirs(
        &self,
        remote: &RemoteServer,
        system_id: SystemId,
    ) -> Result<(Layout, CopyDirs)> {
        let theirs = remote.tablespaces(QUERY_TIMEOUT).await.map_err(error::sql)?;
        let (layout, user) = (self.settings.layout.clone(), self.user.clone());
        // Nothing else may change the old directory meanwhile, even if this future is dropped.
        let change_guard = self.rewind_task.begin();
        let created = blocking(move || {
            let _change_guard = change_guard;
            let layout = layout.for_new_data().map_err(error::directory)?;
            let fits = |copy: &PartialCopy| {
                copy.system_id == system_id && copy.tablespaces.keys().eq(theirs.keys())
            };
            if let Some(own) = layout.keep_partial_copy(&user, fits).map_err(error::directory)? {
                return Ok((
                    layout,
                    CopyDirs { source_tablespaces: theirs, own, is_resumed: true },
                ));
            }
            let old = layout.latest_data_dir().map_err(error::directory)?;
            let mut wal = None;
            if let Some(old) = &old {
                disk_space::free_wal_disk(&layout, old, &user).map_err(error::file)?;
                wal = disk_space::wal_disk(&layout, old).map_err(error::file)?;
            }
            let at = BootClock.wall();
            let created =
                CopyDirsGuard::new(&layout, old.as_deref(), wal.as_deref(), &theirs, at, &user);
            let created = created.map_err(error::file)?;
            let ours = created.tablespaces.iter().map(|(_, ours)| ours.clone());
            let own = PartialCopy {
                system_id,
                from_backups: false,
                wal: created.wal.clone(),
                tablespaces: theirs.keys().copied().zip(ours).collect(),
                bytes: 0,
                stalled_attempts: 0,
                outdated_passes: 0,
            };
            created.finish();
            Ok((layout, CopyDirs { source_tablespaces: theirs, own, is_resumed: false }))
        });
        created.await?
    }

    /// Removes the oldest set-aside data directories that exceed the limits. Runs in the
    /// background, and a failure is only logged.
    pub(crate) fn prune_set_aside(&self) {
        let (layout, user) = (self.settings.layout.clone(), self.user.clone());
        let (count, bytes) = (self.settings.aside_count_max, self.settings.aside_bytes_max);
        let memory = self.state.clone();
        tokio::task::spawn_blocking(move || match layout.prune_aside(count, bytes, &user) {
            Ok(removed) => {
                for aside in removed {
                    let path = aside.path.display();
                    let text = format!("removed old data directory {path} ({} bytes)", aside.bytes);
                    info!("{text}");
                    memory.lock_unpoisoned().notices.push_back((NoticeCode::AsideRemoved, text));
                }
            }
            Err(e) => warn!(error = %e, "could not remove old data directories"),
        });
    }
}

/// Checks that a clone has reached the timeline of `epoch`, and no later one. Its `pg_control` is
/// copied last, so the timeline in it (`in_control`) covers all pages. Its `pg_wal` has the history
/// file of every timeline from which it received WAL.
fn ends_in_epoch(wal: &Path, in_control: Timeline, epoch: Epoch, primary: &Lineage) -> bool {
    let Ok(history) = timeline_history::newest(wal) else { return false };
    let own = lineage(in_control, history.as_ref());
    in_control <= epoch.timeline()
        && own.last().is_some_and(|last| last.epoch == epoch)
        && !own.contradicts(primary)
}

/// Completes when the cloning of a data directory has made no progress for a while.
async fn await_idle(progress_count: &AtomicU64) {
    let mut before = u64::MAX;
    loop {
        let now = progress_count.load(Ordering::Relaxed);
        if now == before {
            return;
        }
        before = now;
        tokio::time::sleep(BACKUP_IDLE_TIMEOUT).await;
    }
}

/// Completes when the clone makes no progress and its source does not respond either. A frozen
/// server keeps its connections open.
async fn await_stall(remote: &RemoteServer, progress_count: &AtomicU64) -> String {
    let (mut before, mut unanswered) = (progress_count.load(Ordering::Relaxed), 0);
    loop {
        tokio::time::sleep(STALL_CHECK_INTERVAL).await;
        let now = progress_count.load(Ordering::Relaxed);
        if now != before {
            (before, unanswered) = (now, 0);
        } else if remote.wal_position(QUERY_TIMEOUT).await.is_ok() {
            unanswered = 0;
        } else {
            unanswered += 1;
            if unanswered >= STALLS_MAX {
                return format!("cloning has stalled, and {} is not responding", remote.host);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::Lsn;

    use super::*;

    #[test]
    fn a_clone_proves_only_the_timeline_of_its_primary() {
        let primary = Lineage::root(Epoch(1)).with(Epoch(3), Lsn(0x30));
        let ours = (3, "1\t0/30\tx\n");
        // The history files, the timeline in `pg_control`, and the verdict.
        let cases = [
            (&[ours][..], 3, true),
            (&[ours], 1, true),
            (&[], 1, false),
            (&[ours], 4, false),
            (&[ours, (4, "1\t0/30\tx\n3\t0/40\tx\n")], 3, false),
            (&[(3, "1\t0/38\tx\n")], 3, false),
            (&[(3, "damaged\n")], 3, false),
        ];
        for (files, in_control, expected) in cases {
            let wal = tempfile::tempdir().unwrap();
            for (timeline, text) in files {
                let name = timeline_history::file_name(Timeline(*timeline));
                std::fs::write(wal.path().join(name), text).unwrap();
            }
            let found = ends_in_epoch(wal.path(), Timeline(in_control), Epoch(3), &primary);
            assert_eq!(found, expected, "{files:?} {in_control}");
        }
    }
}
