//! A copy of another member.
//!
//! Owns that it is made on the disks where the old data is, and what is asked of its source before and
//! after. Nothing of the old data is touched where the copy could not even begin.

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

/// How often a source is asked for a sign of life while nothing of its copy comes, and how often in
/// a row it may not answer.
const STALL: Duration = Duration::from_secs(15);
const STALLS_MAX: u32 = 3;
/// How long a copy may take. A source that is gone ends it within seconds.
const COPY: Duration = Duration::from_secs(24 * 3600);

/// For how long after a copy from the backups the next one is of a member.
const AGAIN: Duration = Duration::from_secs(600);
/// For how long nothing may come from the backups.
const IDLE: Duration = Duration::from_secs(30);

/// Directories of a copy outside of its data directory.
struct Places {
    /// The tablespaces of the source, by their numbers.
    theirs: BTreeMap<u32, PathBuf>,
    made: Made,
}

impl PgDatabase {
    /// See [`quorate_agent::driver::Database::clone_from`]. What the backups have spares the members; where
    /// they do not serve, a member is copied.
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

    /// Whether the backups are tried first: not soon after a copy from them, which did not last, nor after
    /// they did not answer.
    fn may_use_backups(&self) -> bool {
        let last = lock(&self.memory).from_backups;
        self.settings.backups.is_some() && last.is_none_or(|at| at.elapsed() > AGAIN)
    }

    /// The program that copies from the backups.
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
        // A slot that has lost its WAL serves nobody; its server makes it anew. On a standby one
        // that is held does not either: a temporary one will do, since what comes after the copy is
        // taken from the primary.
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
        // The copy is put into its place as a whole, also where it is given up in the middle of that.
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
            // One that follows another primary by now may have given WAL of that.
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

    /// Where the copy is made: its data directory, and what of it lies on other disks.
    async fn make_places(&self, remote: &Remote) -> Result<(Layout, Places)> {
        let theirs = remote.tablespaces(QUESTION).await.map_err(error::sql)?;
        let (layout, user) = (self.settings.layout.clone(), self.user.clone());
        // Nobody else changes the old directory meanwhile, also where this is given up.
        let turning = self.turning.begin();
        let made = blocking(move || {
            let _turning = turning;
            let layout = layout.for_new().map_err(error::place)?;
            // What an earlier one has left would be in the way.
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

    /// Removes the oldest of what is kept aside, by the bounds. Nobody waits for it, and not having
    /// done it is no reason to fail what was done.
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

/// Ends when nothing of a copy has come for a while.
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

/// Ends when nothing of a copy comes any more and its source does not answer either. A server that
/// is stopped keeps its connections.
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
