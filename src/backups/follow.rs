//! A member whose cluster is led in another data centre: its data follows the backups of that, so that it is seconds old
//! when the cluster is promoted here.
//!
//! PostgreSQL runs as a standby that gets its log from the sites, or streams, and lets no client in. That happens only while
//! the cluster waits for its members here: from its adoption on the data is the agent's.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use quorate_backup::base::{Backups, Summary};
use quorate_backup::keep::{End, Member, Place};
use quorate_backup::log::{Reach, now, timelines};
use quorate_backup::restore::{self, Target, choose, find};
use quorate_backup::{Keys, Sites};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::recover::{self, Order, Watched, server_at};
use super::stream::Stream;
use crate::client::{self, Client};
use crate::config;
use crate::domain::backup::{Coverage, Note};
use crate::domain::lineage::{Lineage, Relation};
use crate::domain::types::{Epoch, Lsn, WallMillis};
use crate::pb::v1::{self, ClusterPhase};
use crate::postgres::adopt::end_of_checkpoint;
use crate::postgres::binaries::Binaries;
use crate::postgres::controldata::{self, ClusterState, ControlData, DataDirectory};
use crate::postgres::history::{self, History};
use crate::postgres::os_user::OsUser;
use crate::postgres::sql::Session;
use crate::small_file;

/// How often is looked whether it is still to follow, and whom.
const LOOK: Duration = Duration::from_secs(3);
/// How often the agent is told how far it is.
const SAY: Duration = Duration::from_secs(1);
/// Longest wait for PostgreSQL and for the control plane.
const ANSWER: Duration = Duration::from_secs(5);
/// Replay that does not move for so long has come to the end of the log.
const REST: Duration = Duration::from_secs(4);
/// How often it is looked whether replay that rests stands before a hole: that lists the log at the sites.
const HOLE_LOOK: Duration = Duration::from_secs(60);
/// Most letters of who asks, for the history.
const BY_MAX: usize = 90;
/// After so many starts that failed the data is restored anew.
const FAILURES_MAX: u32 = 2;

/// One member that follows.
pub(super) struct Follower {
    pub(super) member: Member,
    pub(super) own: config::Member,
    pub(super) threads: usize,
    pub(super) sites: Sites,
    /// The key as it was printed.
    pub(super) key: Option<String>,
    /// Where the control plane is asked.
    pub(super) endpoints: Vec<String>,
    pub(super) known: Arc<Known>,
}

/// What outlives one attempt.
#[derive(Default)]
pub(super) struct Known {
    /// Whether the cluster waits for its members, as the control plane last said.
    awaits: AtomicBool,
    failures: AtomicU32,
}

/// Whom it follows, and how far.
struct Course {
    place: Place,
    /// The control plane that leads; empty while none does.
    leader: String,
    reach: Reach,
    window: (WallMillis, WallMillis),
    base: Option<crate::domain::backup::Base>,
    backups: Vec<Summary>,
}

/// Follows for as long as it is asked to.
pub(super) async fn keep(follower: Follower) {
    let member = &follower.member;
    loop {
        if follower.awaits().await {
            match follower.follow().await {
                Ok(()) => {}
                Err(why) => {
                    warn!(
                        cluster = member.cluster,
                        member = member.name,
                        why,
                        "does not follow the other data centre"
                    );
                    follower.say(Note { problems: vec![why], ..Note::default() }).await;
                }
            }
        }
        sleep(LOOK).await;
    }
}

/// How a cluster ends here that another data centre leads by now: its PostgreSQL is stopped, and all data is kept.
/// Only one that `follows` if asked to: else nobody here has said that there is another data centre.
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
            let Ok(mut client) = Client::new(&endpoints, ANSWER) else { return };
            let call =
                |mut c: client::Connection, request| async move { c.remove_cluster(request).await };
            if let Err(error) = client.ask(false, &request, call).await {
                warn!(%error, "the cluster does not end here yet");
            }
        })
    })
}

/// Whether `agreed` goes on where a log ends: in this epoch, at `end`, with this history. After one data centre was taken
/// for lost, both may have given an epoch the same number.
fn begins(agreed: &Lineage, own: Option<&History>, epoch: Epoch, end: Lsn) -> bool {
    let own = own.map(|history| Lineage::default().with(epoch, history.start()));
    agreed.relation_of(own.as_ref().unwrap_or(agreed), epoch, end) == Relation::Prefix
}

/// Whether all that this data has replayed or written is of the lineage.
pub fn is_of(lineage: &Lineage, data: &Path, binaries: &Binaries, control: &ControlData) -> bool {
    let end = match control.state {
        ClusterState::ShutDown => {
            end_of_checkpoint(control.checkpoint, control.segment_bytes, binaries.major())
        }
        state if state.is_standby() => control.replayed(),
        // What it has beyond its last checkpoint nobody knows.
        _ => return false,
    };
    let timeline = control.newest_timeline();
    let Ok(own) = history::read(&data.join("pg_wal"), timeline) else {
        return false;
    };
    begins(lineage, own.as_ref(), timeline.epoch(), end)
}

/// Restores a backup in the place of a member's data, of which what fits stays.
///
/// # Errors
/// The sites or the disk fail.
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
        threads,
        ..restore::Job::default()
    };
    restore::restore(&job, &place.sites, &place.seal, &Arc::default()).await.map(drop)
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

impl Follower {
    /// Whether the cluster waits for its members. Where nobody says, it is as it was.
    async fn awaits(&self) -> bool {
        let status = match Client::new(&self.endpoints, ANSWER) {
            Ok(mut client) => client.status(&self.member.cluster).await.ok(),
            Err(_) => None,
        };
        if let Some(cluster) = status.as_ref().and_then(|status| status.clusters.first()) {
            let awaits = cluster.phase() == ClusterPhase::AwaitingMembers;
            self.known.awaits.store(awaits, Ordering::Relaxed);
        }
        self.known.awaits.load(Ordering::Relaxed)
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
        let user = OsUser::resolve(self.own.run_as.as_deref()).map_err(text)?;
        let found = self.data(&user).await?;
        let control = found.as_ref().map(|(_, control)| control);
        let Some(course) = self.course(&self.sites.available(), control).await? else {
            // It was promoted here, and is about to be adopted.
            return Ok(());
        };
        let goes_on = match &found {
            Some((binaries, control)) => self.goes_on(binaries, control, &course.reach),
            None => false,
        };
        if !goes_on {
            // This data may be the last copy of what only a site had that is lost: all have to answer before it goes.
            if let Some((binaries, control)) = &found
                && self
                    .course(&self.sites, Some(control))
                    .await?
                    .is_none_or(|whole| self.goes_on(binaries, control, &whole.reach))
            {
                return Ok(());
            }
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
        let watched = Watched::default();
        let look = |spool: PathBuf| -> futures_util::future::BoxFuture<'_, ()> {
            let stream = self.own.stream.as_ref().map(|settings| Stream {
                settings,
                member: &self.own,
                order: &order,
                system: control.system_id,
                spool: spool.clone(),
                state: Default::default(),
            });
            Box::pin(self.watch(&course, control.redo, &watched, spool, stream))
        };
        let followed = recover::follow(&order, &course.place, &watched, &control.floor, look).await;
        let failures = &self.known.failures;
        match followed {
            Ok(()) => failures.store(0, Ordering::Relaxed),
            Err(recover::Error::Recovery { .. }) => drop(failures.fetch_add(1, Ordering::Relaxed)),
            Err(_) => {}
        }
        followed.map_err(text)
    }

    /// The data that is there, if it is some.
    async fn data(&self, user: &OsUser) -> Result<Option<(Binaries, ControlData)>, String> {
        let data = &self.own.data_dir;
        if !data.join("global/pg_control").exists() {
            return Ok(None);
        }
        let major = crate::postgres::binaries::major_of(data);
        let binaries =
            Binaries::find(self.own.bin_dir.as_deref(), major, user).await.map_err(text)?;
        match controldata::inspect(&binaries, user, data).await.map_err(text)? {
            DataDirectory::Present(control) => Ok(Some((binaries, control))),
            _ => Ok(None),
        }
    }

    /// Whom to follow, and what there is; `None` where this control plane owns the cluster by now.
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
        let keys = match &self.key {
            Some(key) => Keys::typed(&sites, key, &[]).await,
            None => {
                let secrets: Vec<_> = self.member.secrets.iter().map(String::as_bytes).collect();
                Keys::open(&sites, &secrets).await
            }
        };
        let keys = keys.map_err(text)?;
        let place = Place { seal: keys.seal(), sites, keys };
        let reach = place.reach().await.map_err(text)?.ok_or("the sites have no log yet")?;
        let backups = Backups::read(&place.sites, &place.seal).await.map_err(text)?.readable;
        let choice = choose(&backups, &reach, &Target::Latest).map_err(text)?;
        let window = choice.window.times;
        let base = crate::domain::backup::Base {
            ended: choice.backup.ended,
            bytes: choice.backup.data_bytes,
        };
        let leader = owner.control_plane;
        Ok(Some(Course { place, leader, reach, window, base: Some(base), backups }))
    }

    /// Whether the log at the sites goes on where this data ends.
    fn goes_on(&self, binaries: &Binaries, control: &ControlData, reach: &Reach) -> bool {
        self.known.failures.load(Ordering::Relaxed) < FAILURES_MAX
            && reach.from <= control.redo
            && is_of(&reach.lineage, &self.own.data_dir, binaries, control)
    }

    /// Gets the newest backup.
    async fn fill(&self, course: &Course, user: &OsUser) -> Result<(), String> {
        let (place, log) = (&course.place, std::slice::from_ref(&course.reach));
        let found = find(&course.backups, log, &Target::Latest, &place.doubted().await);
        let backup = &found.map_err(text)?.0.backup.id;
        let (cluster, member) = (&self.member.cluster, &self.member.name);
        info!(cluster, member, backup, "is restored, to follow the other data centre");
        refill(&self.own.data_dir, user, self.threads, place, backup).await.map_err(text)?;
        self.known.failures.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Tells how far it is, until something else is to be done. Its replay began at `start`.
    async fn watch(
        &self,
        course: &Course,
        start: Lsn,
        watched: &Watched,
        spool: PathBuf,
        mut stream: Option<Stream<'_>>,
    ) {
        let mut session = Session::new(server_at(spool), ANSWER);
        let ask = "SELECT pg_last_wal_replay_lsn() AS here, pg_is_wal_replay_paused() AS waits, \
                   EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming') AS streams, \
                   (extract(epoch FROM pg_last_xact_replay_timestamp()) * 1000)::bigint::text AS committed";
        let (mut looked, mut moved) = (Instant::now(), (Lsn(0), Instant::now()));
        let (mut ends, mut leader, mut listed) = (false, course.leader.clone(), Instant::now());
        loop {
            let row = session.row(ask).await;
            let here = row.as_ref().ok().and_then(|row| row.lsn("here").ok());
            // Where the log asks for more connections and the like than there are, PostgreSQL waits.
            if row.as_ref().is_ok_and(|row| row.flag("waits").unwrap_or(false)) {
                return;
            }
            let streams = row.as_ref().is_ok_and(|row| row.flag("streams").unwrap_or(false));
            let committed = row.ok().and_then(|row| {
                row.optional("committed").ok()?.and_then(|ms| ms.parse().ok()).map(WallMillis)
            });
            if here.is_some_and(|here| here != moved.0) {
                moved = (here.unwrap_or_default(), Instant::now());
            }
            if ends && moved.1.elapsed() > REST {
                return;
            }
            let until = committed.max(Some(course.window.1));
            let coverage = Coverage {
                looked: now(),
                from: Some(course.window.0),
                until,
                base: course.base,
                follows: Some(leader.clone()),
                streams,
                ..Coverage::default()
            };
            self.say(Note {
                coverage,
                problems: watched
                    .told()
                    .into_iter()
                    .chain(stream.as_ref().and_then(Stream::problem))
                    .collect(),
                ..Note::default()
            })
            .await;
            if !ends && looked.elapsed() > LOOK {
                looked = Instant::now();
                if !self.awaits().await {
                    return;
                }
                let sites = &course.place.sites;
                if let Ok(Some(owner)) = sites.owner().await {
                    leader = owner.control_plane;
                }
                // All that is there is replayed before the promotion.
                ends = leader == self.member.control_plane;
                let own = Some(course.reach.timeline());
                let newest = timelines(sites).await.ok().and_then(|mut all| all.pop_last());
                if !ends && newest > own {
                    return;
                }
                if !ends && moved.1.max(listed).elapsed() > HOLE_LOOK {
                    listed = Instant::now();
                    let reach = course.place.reach().await.ok().flatten();
                    if reach.is_some_and(|reach| moved.0.max(start) < reach.from) {
                        return;
                    }
                }
                if let Some(stream) = stream.as_mut().filter(|_| !ends && here.is_some()) {
                    stream.keep(&mut session, !leader.is_empty(), streams).await;
                }
            }
            // A data centre that was taken for lost may go on writing for ever.
            if let Some(stream) = stream.as_mut().filter(|_| ends) {
                stream.keep(&mut session, false, streams).await;
            }
            sleep(SAY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::types::Timeline;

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
