//! Clones another member's data directory.
//!
//! The clone is placed on the same disks as the old data, and its source is checked before and
//! after. The old data is left untouched if the clone cannot start.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_agent::driver::{Error, Progress};
use quorate_domain::alarm::NoticeCode;
use quorate_domain::desired::FollowDuty;
use quorate_host::clock::{BootClock, Clock};
use quorate_postgres::basebackup::{self, Instead};
use quorate_postgres::layout::Layout;
use quorate_postgres::made::Made;
use quorate_postgres::remote::{Remote, RemoteSlot};
use quorate_types::SystemId;
use tracing::{info, warn};

use crate::error::{self, Result};
use crate::replica::QUESTION;
use crate::{PgDatabase, blocking, disk_space, lock};

/// Interval between liveness checks of the source while the clone makes no progress, and the
/// maximum number of consecutive failed checks.
const STALL: Duration = Duration::from_secs(15);
const STALLS_MAX: u32 = 3;
/// Timeout of a clone. A lost source aborts it within seconds.
const COPY: Duration = Duration::from_secs(24 * 3600);

/// Time after a clone from the backups during which the next clone uses a member instead.
const AGAIN: Duration = Duration::from_secs(600);
/// Maximum time without progress while cloning from the backups.
const IDLE: Duration = Duration::from_secs(30);

/// Directories of a clone outside its data directory.
struct Places {
    /// The source's tablespaces, by OID.
    theirs: BTreeMap<u32, PathBuf>,
    made: Made,
}

impl PgDatabase {
    /// See [`crate::agent::driver::Database::clone_from`]. Prefers the backups, which puts no load
    /// on other members, and falls back to cloning a member.
    pub(super) async fn clone_from(
        &self,
        duty: &FollowDuty,
        progress: Progress,
    ) -> Result<SystemId> {
        let mut is_untouched = true;
        if self.may_use_backups() {
            let begun = Instant::now();
            let copied = self.copy_member(duty, progress.clone(), true).await;
            if copied.is_ok() || begun.elapsed() > IDLE {
                lock(&self.memory).from_backups = Some(Instant::now());
            }
            match copied {
                Ok(system_id) => {
                    let text = "its files came from the backups, which spares the other members";
                    self.note(NoticeCode::Copied, text.to_owned());
                    return Ok(system_id);
                }
                Err(error) => {
                    info!(%error, "the backups do not serve for a copy");
                    // Other errors can come after the old data directory was replaced.
                    is_untouched = matches!(error, Error::CopyFailed(_));
                }
            }
        }
        match self.copy_member(duty, progress, false).await {
            Err(Error::CopyFailed(why)) if !is_untouched => Err(Error::Failed(why)),
            copied => copied,
        }
    }

    /// Checks whether to try the backups first. They are skipped soon after a clone from them
    /// (which evidently did not last) and after they timed out.
    fn may_use_backups(&self) -> bool {
        let last = lock(&self.memory).from_backups;
        self.settings.backups.is_some() && last.is_none_or(|at| at.elapsed() > AGAIN)
    }

    /// Builds the command that clones from the backups.
    fn program_for_backups(
        &self,
        duty: &FollowDuty,
        system_id: SystemId,
        layout: &Layout,
        places: &Places,
    ) -> Option<Instead> {
        let mut arguments: Vec<OsString> = vec!["copy".into()];
        let mut option = |name: &str, value: OsString| arguments.extend([name.into(), value]);
        option("--config", self.settings.backups.clone()?.into());
        option("--cluster", self.settings.cluster.as_str().into());
        option("--member", self.settings.member.as_str().into());
        option("--system", system_id.to_string().into());
        option("--timeline", duty.epoch.timeline().to_string().into());
        option("--into", layout.new_dir().into());
        if let Some(wal) = &places.made.wal {
            option("--wal", wal.into());
        }
        for (oid, theirs) in &places.theirs {
            let (_, ours) = places.made.tablespaces.iter().find(|(dir, _)| dir == theirs)?;
            let mut value = OsString::from(format!("{oid}="));
            value.push(ours);
            option("--tablespace", value);
        }
        Some(Instead { program: self.settings.guard_program.clone(), arguments })
    }

    async fn copy_member(
        &self,
        duty: &FollowDuty,
        progress: Progress,
        from_backups: bool,
    ) -> Result<SystemId> {
        self.refuse_running()?;
        self.turning.ended().await?;
        self.prepare().await?;
        let settings = &self.settings;
        let place = self.await_primary(duty, false).await?;
        self.check_foreign(place.system_id).await?;
        let standby = duty.sources.first();
        let address = standby.map_or(&duty.address, |s| &s.address);
        let remote = self.remote(address)?;
        let name = settings.member.slot_name();
        // A slot that has lost its WAL is unusable, and its server recreates it. An active slot on
        // a standby is unusable too. A temporary slot is enough there, because the WAL after the
        // clone comes from the primary.
        let found = remote.slot(&name, QUESTION).await.map_err(error::sql)?;
        let create_slot = found.is_none();
        // `pg_basebackup` advances its slot. An optional copy must leave the member's slot where it is, so that the
        // old data can stream again if the copy fails.
        let is_optional = duty.copy_anew.is_some();
        let serves =
            |slot: &RemoteSlot| !(is_optional || slot.lost || standby.is_some() && slot.active);
        let slot = found.is_none_or(|slot| serves(&slot)).then_some(name);
        let (layout, places) = self.make_places(&remote).await?;
        let instead = match from_backups {
            true => self.program_for_backups(duty, place.system_id, &layout, &places),
            false => None,
        };
        let made = places.made;
        let job = basebackup::Job {
            instead,
            source: self.source(address, crate::REPLICATION_USER).await?,
            expected: place.system_id,
            slot,
            create_slot,
            tablespaces: made.tablespaces.clone(),
            wal_dir: made.wal.clone(),
            keep_settings: !lock(&self.memory).never_answered,
            deadline: COPY,
            at: BootClock.wall(),
            reason: "replaced".to_owned(),
        };
        let moved = Arc::new(AtomicU64::new(0));
        let count = moved.clone();
        let tell = move |p: basebackup::Progress| {
            count.fetch_add(1, Ordering::Relaxed);
            progress(p.bytes_done, p.bytes_total);
        };
        // Moving the clone into place always completes, even if this future is dropped midway.
        let turning = self.turning.begin();
        let finish = move || {
            let _turning = turning;
            made.finish();
        };
        let copy = basebackup::copy_then(&self.binaries, &self.user, &layout, &job, tell, finish);
        let copied = tokio::select! {
            biased;
            copied = copy => copied.map_err(error::copy)?,
            () = idle(&moved), if from_backups => {
                return Err(Error::Failed("nothing comes from the backups".to_owned()));
            }
            why = stalled(&remote, &moved) => return Err(Error::Failed(why)),
        };
        lock(&self.memory).turned = false;
        layout.forget_wal_disk().map_err(error::file)?;
        self.settings.move_to(layout);
        if let Some(standby) = standby {
            // A standby that now follows another primary may have sent that primary's WAL.
            self.check_promise(duty, standby).await?;
        }
        if copied.timeline > duty.epoch.timeline() {
            let found = copied.timeline;
            return Err(Error::Failed(format!("the copy is of timeline {found}: it is not used")));
        }
        let (start, end, aside) = (copied.start, copied.end, copied.kept_aside);
        info!(%start, %end, ?aside, from = address, "copied");
        lock(&self.memory).segment_bytes = 0;
        self.prune();
        Ok(copied.control.system_id)
    }

    /// Chooses the clone's data directory and creates its directories on other disks.
    async fn make_places(&self, remote: &Remote) -> Result<(Layout, Places)> {
        let theirs = remote.tablespaces(QUESTION).await.map_err(error::sql)?;
        let (layout, user) = (self.settings.layout.clone(), self.user.clone());
        // Nothing else may change the old directory meanwhile, even if this future is dropped.
        let turning = self.turning.begin();
        let made = blocking(move || {
            let _turning = turning;
            let layout = layout.for_new().map_err(error::place)?;
            // Leftovers of an earlier clone would be in the way.
            layout.remove_new_dir(&user).map_err(error::place)?;
            let old = layout.last_data().map_err(error::place)?;
            let mut wal = None;
            if let Some(old) = &old {
                disk_space::free_wal_disk(&layout, old, &user).map_err(error::file)?;
                wal = disk_space::wal_disk(&layout, old).map_err(error::file)?;
            }
            let at = BootClock.wall();
            let made = Made::new(old.as_deref(), wal.as_deref(), &theirs, at, &user);
            let made = made.map_err(error::file)?;
            Ok((layout, Places { theirs, made }))
        });
        made.await?
    }

    /// Removes the oldest set-aside data directories that exceed the limits. Runs in the
    /// background, and a failure is only logged.
    pub(super) fn prune(&self) {
        let (layout, user) = (self.settings.layout.clone(), self.user.clone());
        let (count, bytes) = (self.settings.aside_count_max, self.settings.aside_bytes_max);
        let memory = self.memory.clone();
        tokio::task::spawn_blocking(move || match layout.prune_aside(count, bytes, &user) {
            Ok(removed) => {
                for aside in removed {
                    let path = aside.path.display();
                    let text =
                        format!("{path}, of {} bytes, was kept aside, and is gone", aside.bytes);
                    info!("{text}");
                    lock(&memory).notices.push_back((NoticeCode::AsideRemoved, text));
                }
            }
            Err(e) => warn!(error = %e, "what is kept aside was not pruned"),
        });
    }
}

/// Completes when the clone has made no progress for a while.
async fn idle(moved: &AtomicU64) {
    let mut before = u64::MAX;
    loop {
        let now = moved.load(Ordering::Relaxed);
        if now == before {
            return;
        }
        before = now;
        tokio::time::sleep(IDLE).await;
    }
}

/// Completes when the clone makes no progress and its source does not respond either. A frozen
/// server keeps its connections open.
async fn stalled(remote: &Remote, moved: &AtomicU64) -> String {
    let (mut before, mut unanswered) = (moved.load(Ordering::Relaxed), 0);
    loop {
        tokio::time::sleep(STALL).await;
        let now = moved.load(Ordering::Relaxed);
        if now != before {
            (before, unanswered) = (now, 0);
        } else if remote.place(QUESTION).await.is_ok() {
            unanswered = 0;
        } else {
            unanswered += 1;
            if unanswered >= STALLS_MAX {
                return format!("the copy does not move, and {} does not answer", remote.host);
            }
        }
    }
}
