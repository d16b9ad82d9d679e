//! Runs a member of a standby cluster: it replays the WAL of a cluster in another control plane,
//! from the repository or by streaming, and serves reads.
//!
//! This happens only while the local cluster is awaiting its members. Once the cluster is adopted,
//! the agent owns the data.

mod watch;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_client::Client;
use quorate_domain::backup::{Coverage, Note};
use quorate_domain::lineage::{Lineage, Relation};
use quorate_domain::state::ClusterSpec;
use quorate_host::small_file;
use quorate_pb::v1::{self, ClusterPhase};
use quorate_postgres::adopt::end_of_checkpoint;
use quorate_postgres::binaries::Binaries;
use quorate_postgres::controldata::{self, ClusterState, ControlData, DataDirectory};
use quorate_postgres::history::{self, History};
use quorate_postgres::os_user::OsUser;
use quorate_types::{Epoch, Lsn, WallMillis};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use self::watch::{KnownEnd, Sources, Watch};
use super::configuration::{self, Current};
use super::hot_standby::{HotStandby, Mode, raise};
use super::promotion;
use super::recover::{self, Order, Watched};
use super::spool::is_in_use;
use super::stream::Stream;
use crate::Sites;
use crate::base::{Backups, Summary};
use crate::keep::{End, Member, Place};
use crate::log::{Reach, now};
use crate::restore::{self, Target, choose, find};

/// Interval between checks with the control plane that the cluster is still a standby cluster.
const CONTROL_INTERVAL: Duration = Duration::from_secs(3);
/// Timeout for PostgreSQL and for the control plane.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum backoff after failed attempts. Each attempt reads the repository.
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Bounds of the backoff before a server that failed to start with the cluster's settings tries
/// them again.
const READS_RETRY_MIN: Duration = Duration::from_secs(30);
const READS_RETRY_MAX: Duration = Duration::from_secs(3600);
/// Maximum number of characters of the requester's name in the history.
const BY_MAX: usize = 90;
/// Number of failed starts after which the data is restored again.
const FAILURES_MAX: u32 = 2;

/// A member of a standby cluster.
pub(super) struct Follower {
    pub(super) member: Member,
    pub(super) own: quorate_config::Member,
    pub(super) threads: usize,
    pub(super) sites: Sites,
    /// File with the exported encryption key. It is read on each attempt, so a new key needs no
    /// restart.
    pub(super) key_file: Option<PathBuf>,
    /// The member's state directory.
    pub(super) state_dir: PathBuf,
    /// The shortest time between two polls of the repository.
    pub(super) archive_interval: Duration,
    /// Control plane endpoints.
    pub(super) endpoints: Vec<String>,
    pub(super) known: Arc<Known>,
}

/// State that persists across attempts.
#[derive(Default)]
pub(super) struct Known {
    /// Whether the cluster is awaiting its members, according to the control plane's last response.
    awaits: AtomicBool,
    failures: AtomicU32,
    /// This control plane's configuration of the cluster.
    configuration: Mutex<Option<Current>>,
    fallback: Mutex<Option<Fallback>>,
    /// The highest limits that the WAL has required.
    floor: Mutex<BTreeMap<&'static str, u64>>,
}

/// Records that the server failed to start with the cluster's settings and replays without them.
struct Fallback {
    mode: Mode,
    why: String,
    /// When to retry the settings. The next field is the length of that delay.
    retry_at: Instant,
    backoff: Duration,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The primary cluster to follow, and the WAL and backups that its repository has.
struct Course {
    place: Place,
    /// The control plane that owns the repository, or empty if none does.
    leader: String,
    reach: Reach,
    window: (WallMillis, WallMillis),
    base: Option<quorate_domain::backup::Base>,
    backups: Vec<Summary>,
}

impl Course {
    /// Returns the restorable range, without the state of the server.
    fn coverage(&self, leader: &str) -> Coverage {
        Coverage {
            looked: now(),
            from: Some(self.window.0),
            until: Some(self.window.1),
            base: self.base,
            follows: Some(leader.to_owned()),
            ..Coverage::default()
        }
    }

    fn end(&self) -> KnownEnd {
        let backup_time = self.base.map_or(self.window.0, |base| base.ended);
        KnownEnd { lsn: self.reach.to, time: self.window.1, backup_time }
    }
}

/// Follows the primary cluster whenever the local cluster is awaiting its members, and retries with
/// backoff.
pub(super) async fn keep(follower: Follower) {
    let (member, mut pause) = (&follower.member, CONTROL_INTERVAL);
    loop {
        let begun = Instant::now();
        let attempt = match follower.awaits().await {
            true => follower.follow().await,
            false => Ok(()),
        };
        if attempt.is_ok() || begun.elapsed() > RETRY_BACKOFF_MAX {
            pause = CONTROL_INTERVAL;
        }
        if let Err(why) = attempt {
            warn!(
                cluster = member.cluster,
                member = member.name,
                why,
                "could not follow the primary cluster"
            );
            follower.say(Note { problems: vec![why], ..Note::default() }).await;
            pause = (pause + pause / 4).min(RETRY_BACKOFF_MAX);
        }
        sleep(pause).await;
    }
}

/// Returns the callback for when another data center has promoted the cluster. It removes the local
/// cluster, which stops PostgreSQL and keeps all data.
///
/// The callback acts only if `follows` is set, because otherwise the local configuration does not
/// mention another data center.
pub(super) fn end(endpoints: Vec<String>, follows: bool) -> End {
    Arc::new(move |member, leader| {
        let endpoints = endpoints.clone();
        Box::pin(async move {
            if !follows {
                return;
            }
            let (cluster, by) = (member.cluster, format!("the promotion in {leader}"));
            warn!(cluster, leader, "another data centre leads: the cluster ends here");
            let request = v1::RemoveClusterRequest {
                cluster,
                force: true,
                requested_by: by.chars().take(BY_MAX).collect(),
                dry_run: false,
            };
            let Ok(mut client) = Client::new(&endpoints, REQUEST_TIMEOUT) else { return };
            let call = |mut c: quorate_client::Connection, request| async move {
                c.remove_cluster(request).await
            };
            if let Err(error) = client.ask(false, &request, call).await {
                warn!(%error, "the cluster does not end here yet");
            }
        })
    })
}

/// Checks whether local WAL that ends in `epoch` at `end`, with history `own`, is a prefix of
/// `agreed`. After one data center was presumed lost, both may have used the same epoch number.
fn begins(agreed: &Lineage, own: Option<&History>, epoch: Epoch, end: Lsn) -> bool {
    let own = own.map(|history| Lineage::default().with(epoch, history.start()));
    agreed.relation_of(own.as_ref().unwrap_or(agreed), epoch, end) == Relation::Prefix
}

/// Checks whether all WAL that this data directory has replayed or written belongs to the lineage.
pub fn is_of(lineage: &Lineage, data: &Path, binaries: &Binaries, control: &ControlData) -> bool {
    let end = match control.state {
        ClusterState::ShutDown => {
            end_of_checkpoint(control.checkpoint, control.segment_bytes, binaries.major())
        }
        state if state.is_standby() => control.replayed(),
        // The WAL after the last checkpoint is unknown in this state.
        _ => return false,
    };
    let timeline = control.newest_timeline();
    let Ok(own) = history::read(&data.join("pg_wal"), timeline) else {
        return false;
    };
    begins(lineage, own.as_ref(), timeline.epoch(), end)
}

/// Restores a backup over a member's data directory, keeping the data that already matches.
///
/// # Errors
/// The repositories or the disk fail.
pub async fn refill(
    data: &Path,
    user: &OsUser,
    threads: usize,
    place: &Place,
    backup: &str,
) -> Result<(), restore::Error> {
    let job = restore::Job {
        data: data.to_owned(),
        backup: backup.to_owned(),
        owner: Some((user.uid(), user.gid())),
        user: Some(user.clone()),
        threads,
        ..restore::Job::default()
    };
    restore::restore(&job, &place.sites, &place.seal, &Arc::default()).await.map(drop)
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

impl Follower {
    /// Checks whether the cluster is awaiting its members, and refreshes the cached configuration.
    /// Returns the last known value if the control plane is unreachable.
    async fn awaits(&self) -> bool {
        let name = &self.member.cluster;
        if let Ok(mut client) = Client::new(&self.endpoints, REQUEST_TIMEOUT)
            && let Ok(status) = client.status("").await
        {
            let cluster = status.clusters.iter().find(|cluster| cluster.name == *name);
            let cluster = cluster.filter(|c| c.phase() == ClusterPhase::AwaitingMembers);
            self.known.awaits.store(cluster.is_some(), Ordering::Relaxed);
            let known = self
                .own_configuration()
                .map(|own| (own.revision, own.spec.bootstrap_members.len()));
            match cluster.map(|cluster| (cluster.spec_revision, cluster.members.len())) {
                None => *lock(&self.known.configuration) = None,
                current if current == known => {}
                Some(_) => {
                    if let Ok(own) = Current::fetch(&mut client, name).await {
                        *lock(&self.known.configuration) = Some(own);
                    }
                }
            }
        }
        self.known.awaits.load(Ordering::Relaxed)
    }

    fn own_configuration(&self) -> Option<Current> {
        lock(&self.known.configuration).clone()
    }

    /// Decides whether a replay-only server should restart with the cluster's settings.
    fn retries_reads(&self, has_changed: bool, is_known: bool) -> bool {
        match lock(&self.known.fallback).as_mut() {
            Some(fallback) if is_known && (has_changed || fallback.retry_at <= Instant::now()) => {
                fallback.mode = Mode::Reads;
                true
            }
            Some(_) => false,
            None => is_known,
        }
    }

    fn reads_problem(&self) -> Option<String> {
        let fallback = lock(&self.known.fallback);
        let why = &fallback.as_ref().filter(|fallback| fallback.mode != Mode::Reads)?.why;
        Some(format!(
            "PostgreSQL does not start with the cluster's settings, so this member serves no reads and a promotion \
             would be refused: {why}. Fix the cause, or override the parameter with `hactl config set`"
        ))
    }

    /// Continues with fewer settings after a start in `failed` mode. Returns false if there are no fewer.
    fn fall_back(&self, failed: Mode, why: &str, log: &str) -> bool {
        let mode = match failed {
            Mode::Reads | Mode::Rehearsal => Mode::ReplayOnly,
            Mode::ReplayOnly => Mode::NoLibraries,
            Mode::NoLibraries => return false,
        };
        let mut fallback = lock(&self.known.fallback);
        let backoff =
            fallback.as_ref().map_or(READS_RETRY_MIN, |old| (old.backoff * 2).min(READS_RETRY_MAX));
        let fatal =
            log.lines().rev().find_map(|line| Some(line.split_once("FATAL:")?.1.trim().to_owned()));
        let why = fatal.unwrap_or_else(|| {
            format!("{why}; see the server log in {}", self.own.log_dir.display())
        });
        *fallback = Some(Fallback { mode, why, retry_at: Instant::now() + backoff, backoff });
        true
    }

    async fn say(&self, note: Note) {
        let path = self.member.note.clone();
        let write = move || {
            let text = serde_json::to_string(&note).unwrap_or_default();
            small_file::write(&path, &text, 0o600)
        };
        if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
            warn!(%error, file = %self.member.note.display(), "cannot be written");
        }
    }

    async fn follow(&self) -> Result<(), String> {
        let Some(_lock) = promotion::lock_for_follower(&self.state_dir).map_err(text)? else {
            return Ok(());
        };
        // After a demotion the agent may still be stopping its server. The agent reports any other server.
        if is_in_use(&self.own.data_dir) && crate::restore::server_in(&self.own.data_dir).is_some()
        {
            return Ok(());
        }
        let user = OsUser::resolve(self.own.run_as.as_deref()).map_err(text)?;
        let found = self.data(&user).await?;
        let control = found.as_ref().map(|(_, control)| control);
        let Some(course) = self.course(&self.sites.available(), control).await? else {
            // The cluster was promoted here and is about to be adopted.
            return Ok(());
        };
        let goes_on = match &found {
            Some((binaries, control)) => self.goes_on(binaries, control, &course.reach),
            None => false,
        };
        if !goes_on {
            // This data may be the last copy of WAL that only an unreachable repository had. All
            // repositories must respond before it is overwritten.
            if let Some((binaries, control)) = &found
                && self
                    .course(&self.sites, Some(control))
                    .await?
                    .is_none_or(|whole| self.goes_on(binaries, control, &whole.reach))
            {
                return Ok(());
            }
            self.say(Note { coverage: course.coverage(&course.leader), ..Note::default() }).await;
            self.fill(&course, &user).await?;
        }
        let (binaries, control) = self.data(&user).await?.ok_or("the data is gone")?;
        let timeline = course.reach.timeline();
        let program = std::env::current_exe().map_err(text)?;
        let order = Order {
            data: &self.own.data_dir,
            others: &[],
            target: Target::Latest,
            inclusive: true,
            cut: None,
            timeline,
            segment_bytes: control.segment_bytes,
            binaries: &binaries,
            user: &user,
            program: &program,
        };
        let (cluster, leader) = (&self.member.cluster, &course.leader);
        info!(cluster, member = self.member.name, leader, %timeline, "follows the other data centre");
        let (stored, _) = configuration::read_newest(&course.place).await.map_err(text)?;
        let sources = Sources { own: self.own_configuration(), stored };
        let spec = sources.merged();
        let mode =
            lock(&self.known.fallback).as_ref().map_or(Mode::Reads, |fallback| fallback.mode);
        let mode = if spec.is_some() { mode } else { mode.max(Mode::ReplayOnly) };
        let spec = spec.unwrap_or_else(|| ClusterSpec::of(Vec::new()));
        let server =
            HotStandby { member: &self.own, state_dir: &self.state_dir, user: &user, mode };
        raise(&mut lock(&self.known.floor), &control.floor);
        let floor = lock(&self.known.floor).clone();
        let adjust = |spool: &Path, options: &mut Vec<(String, String)>| {
            server.adjust(spool, &spec, &floor, options);
            server.write_files(spool, &spec, self.archive_interval).map(drop)
        };
        let (watched, answered) = (Watched::default(), AtomicBool::new(false));
        let watch = Watch {
            follower: self,
            course: &course,
            server: &server,
            watched: &watched,
            sources: &sources,
            start: control.redo,
            answered: &answered,
        };
        let look = |spool: PathBuf| -> futures_util::future::BoxFuture<'_, ()> {
            let stream = self.own.stream.as_ref().map(|settings| Stream {
                settings,
                member: &self.own,
                order: &order,
                system: control.system_id,
                spool: spool.clone(),
                state: Default::default(),
            });
            Box::pin(watch.run(spool, stream))
        };
        let followed =
            recover::follow_with(&order, &course.place, &watched, &floor, &adjust, look).await;
        let (failures, answered) = (&self.known.failures, answered.load(Ordering::Relaxed));
        if answered && server.serves_reads() {
            *lock(&self.known.fallback) = None;
        }
        match &followed {
            Ok(()) => failures.store(0, Ordering::Relaxed),
            // Suspect the settings before suspecting the data.
            Err(recover::Error::Recovery { why, log })
                if !answered && self.fall_back(mode, why, log) => {}
            Err(recover::Error::Recovery { .. }) => drop(failures.fetch_add(1, Ordering::Relaxed)),
            Err(_) => {}
        }
        followed.map_err(text)
    }

    /// Returns the binaries and control data of the data directory, or `None` if there is no data.
    async fn data(&self, user: &OsUser) -> Result<Option<(Binaries, ControlData)>, String> {
        let data = &self.own.data_dir;
        if !data.join("global/pg_control").exists() {
            return Ok(None);
        }
        let major = quorate_postgres::binaries::major_of(data);
        let binaries =
            Binaries::find(self.own.bin_dir.as_deref(), major, user).await.map_err(text)?;
        match controldata::inspect(&binaries, user, data).await.map_err(text)? {
            DataDirectory::Present(control) => Ok(Some((binaries, control))),
            _ => Ok(None),
        }
    }

    /// Finds the primary cluster and its WAL and backups. Returns `None` if this control plane now
    /// owns the cluster.
    async fn course(
        &self,
        sites: &Sites,
        found: Option<&ControlData>,
    ) -> Result<Option<Course>, String> {
        let cluster = &self.member.cluster;
        let system = match found {
            Some(control) => control.system_id.to_string(),
            None => {
                let folders = sites.folders(cluster).await.map_err(text)?;
                match folders.as_slice() {
                    [one] => one.rsplit('/').next().unwrap_or_default().to_owned(),
                    [] => return Err(format!("there are no backups of cluster {cluster} yet")),
                    _ => {
                        return Err(format!(
                            "there are backups of several clusters with the name {cluster}: restore the right one here \
                             with `hactl restore --into {}`",
                            self.own.data_dir.display()
                        ));
                    }
                }
            }
        };
        let sites = sites.below(&format!("{cluster}/{system}"));
        let Some(owner) = sites.owner().await.map_err(text)? else {
            return Err(format!("there are no backups of cluster {cluster} with this data yet"));
        };
        if owner.control_plane == self.member.control_plane {
            return Ok(None);
        }
        let key = self.key_file.as_deref().map(super::key).transpose().map_err(text)?;
        let secrets = self.member.current_secrets();
        let opened = Place::read_on_node(&self.member, &system, &sites, key.as_deref(), &secrets);
        let (place, _) = opened.await.map_err(text)?;
        place.keys.require_newest().map_err(text)?;
        let reach = place.reach().await.map_err(text)?.ok_or("the sites have no log yet")?;
        let backups = Backups::read(&place.sites, &place.seal).await.map_err(text)?.readable;
        let choice = choose(&backups, &reach, &Target::Latest).map_err(text)?;
        let window = choice.window.times;
        let base = quorate_domain::backup::Base {
            ended: choice.backup.ended,
            bytes: choice.backup.data_bytes,
        };
        let leader = owner.control_plane;
        Ok(Some(Course { place, leader, reach, window, base: Some(base), backups }))
    }

    /// Checks whether the archived WAL continues from the end of this data directory.
    fn goes_on(&self, binaries: &Binaries, control: &ControlData, reach: &Reach) -> bool {
        self.known.failures.load(Ordering::Relaxed) < FAILURES_MAX
            && reach.from <= control.redo
            && is_of(&reach.lineage, &self.own.data_dir, binaries, control)
    }

    /// Restores the newest usable backup.
    async fn fill(&self, course: &Course, user: &OsUser) -> Result<(), String> {
        let (place, log) = (&course.place, std::slice::from_ref(&course.reach));
        let found = find(&course.backups, log, &Target::Latest, &place.doubted().await);
        let backup = &found.map_err(text)?.0.backup.id;
        let (cluster, member) = (&self.member.cluster, &self.member.name);
        info!(cluster, member, backup, "is restored, to follow the other data centre");
        refill(&self.own.data_dir, user, self.threads, place, backup).await.map_err(text)?;
        self.known.failures.store(0, Ordering::Relaxed);
        *lock(&self.known.fallback) = None;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::Timeline;

    use super::*;

    #[test]
    fn an_epoch_of_the_same_number_is_not_the_same_log() {
        let root = Lineage::root(Epoch(6));
        let agreed = root.with(Epoch(7), Lsn(0x306_D050)).with(Epoch(8), Lsn(0x308_4E98));
        let of = |end| History::parse(Timeline(7), &format!("6\t{}\ta\n", Lsn(end))).unwrap();
        let begins = |own: Option<&History>, end| begins(&agreed, own, Epoch(7), Lsn(end));
        assert!(begins(Some(&of(0x306_D050)), 0x308_0000) && begins(None, 0x308_0000));
        assert!(!begins(Some(&of(0x306_D050)), 0x309_0000), "it ends behind the next epoch");
        assert!(!begins(Some(&of(0x307_71B8)), 0x308_0000), "it began elsewhere");
    }
}
