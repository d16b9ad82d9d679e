//! The backup scheduler of one member: archives WAL while the member is the primary, and takes base
//! backups when they are due.
//!
//! It decides nothing about leadership and works without the control plane. Every member runs the
//! same loop and learns from a survey of the repositories what the others have done. The first
//! streaming standby takes the next base backup or test restore, or the primary if none does.
//! Requests cost money, so the loop polls only the local server; see `docs/backup-cost.md`.

mod archiver;
pub mod due;
mod heal;
mod intervals;
mod judge;
mod place;
mod refresh;
mod release;
mod restorable;
mod schedule;
mod settings;
mod take;
mod tidy;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_domain::backup::{Coverage, Note};
use quorate_host::small_file;
use quorate_postgres::connect;
use quorate_postgres::sql::Session;
use quorate_types::{Timeline, WallMillis};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tracing::{debug, info, warn};

use self::archiver::{Archiver, FlushPoint};
use self::heal::Healer;
pub use self::intervals::Intervals;
use self::intervals::TICK;
use self::judge::{BackupFailure, Survey, list_records};
pub use self::place::{
    Place, RepositoryWatch, SecretSource, Secrets, accept_repository, place, rotate_key,
};
pub use self::refresh::{Signals, archive_target, request_refresh};
use self::release::ReleaseSchedule;
pub use self::restorable::*;
use self::schedule::SurveySchedule;
pub use self::settings::{Member, Plan};
pub use self::take::{Work, log_arrives, take};
use self::tidy::Tidier;
use crate::log::{self, Mark, Shipper, Source, now};
use crate::retention::Rules;
use crate::trial::Verification;
use crate::{Error, Sites};

/// Timeout for queries to PostgreSQL.
const ANSWER: Duration = Duration::from_secs(5);
/// Interval at which the status file is rewritten when only the archived-until time has changed, as
/// on an idle cluster.
const SAY: Duration = Duration::from_secs(5);
/// Initial backoff after a failure. It doubles with each retry.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Maximum backoff while a location lacks its repository: status shows no recovery window until
/// every member has seen it return.
const WRONG_REPOSITORY_BACKOFF_MAX: Duration = Duration::from_secs(8);

/// Runs a test restore of the newest backup and records the result in the repositories. An error
/// means that the test could not run on this machine; it says nothing about the backup.
pub type Try = Arc<dyn Fn(Member, Place) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Stops the cluster here because the named control plane has promoted it in another data center.
/// This prevents split brain.
pub type End = Arc<dyn Fn(Member, String) -> BoxFuture<'static, ()> + Send + Sync>;

/// An error that restarts the scheduler loop.
#[derive(Debug, thiserror::Error)]
enum Trouble {
    #[error(transparent)]
    Site(#[from] Error),
    #[error("PostgreSQL does not answer: {0}")]
    Server(#[from] connect::Error),
}

/// The local server's role and WAL position at one tick.
#[derive(Debug, Clone, Copy)]
struct Sight {
    /// Time of the query.
    at: WallMillis,
    /// A primary's timeline and flush LSN; `None` for a standby.
    leads: Option<Mark>,
    /// A streaming standby's timeline, and the LSN up to which its WAL files are complete.
    streams: Option<Mark>,
    /// The next transaction ID, read after the LSNs.
    next_xid: u32,
}

/// Manages the backups of a member until the process stops, and then archives the remaining WAL.
pub async fn keep(
    member: Member,
    sites: Sites,
    plan: Plan,
    tries: Try,
    end: End,
    signals: Signals,
) {
    // WAL that the previous process had not archived must be retained, even while no repository can
    // say where archiving stopped.
    let path = member.note.clone();
    let before = tokio::task::spawn_blocking(move || small_file::read(&path).ok().flatten()).await;
    let before = before.ok().flatten().and_then(|text| serde_json::from_str(&text).ok());
    let Note { log_wanted, log_until, coverage, .. } = before.unwrap_or_default();
    let refresh_token = coverage.refresh_token.or(Some(0));
    let note = Note {
        log_wanted,
        log_until,
        log_bytes_max: plan.log_bytes_max,
        coverage: Coverage { refresh_token, ..Coverage::default() },
        ..Note::default()
    };
    let mut stopping = signals.stopping.clone();
    let mut keeper = Keeper {
        member,
        sites,
        plan,
        tries,
        signals,
        note,
        written: None,
        archiver: None,
        cluster_token: None,
        survey: SurveySchedule::default(),
        records: None,
        tablespaces: None,
        has_new_tablespace: false,
        backed_up_tablespaces: BTreeSet::new(),
        none_since: None,
        lasting: Vec::new(),
        backup: None,
        failed: None,
        trial: None,
        untried: None,
        verification: Verification::default(),
    };
    tokio::select! {
        never = keeper.run(&end) => match never {},
        Ok(_) = stopping.wait_for(|stopping| *stopping) => {}
    }
    keeper.drain().await;
}

struct Keeper {
    member: Member,
    sites: Sites,
    plan: Plan,
    tries: Try,
    signals: Signals,
    note: Note,
    written: Option<Note>,
    /// Present on the primary. It outlives the connection to the server, to archive the WAL of a shutdown.
    archiver: Option<Archiver>,
    /// The last combined refresh token that was acted on.
    cluster_token: Option<u64>,
    survey: SurveySchedule,
    /// Names of the backups and test restores at the primary's last survey.
    records: Option<Vec<String>>,
    /// OIDs of the server's user tablespaces; `None` until it has answered.
    tablespaces: Option<BTreeSet<u32>>,
    /// Whether a tablespace was created and this member has not started a base backup since.
    has_new_tablespace: bool,
    /// The tablespaces at the start of this member's last base backup, unless it failed.
    backed_up_tablespaces: BTreeSet<u32>,
    /// Since when a new base backup is known to be needed at once; `None` while a usable one
    /// exists.
    none_since: Option<WallMillis>,
    /// Problems that are reported until the next survey.
    lasting: Vec<String>,
    /// The running base backup. It yields an error message if it fails.
    backup: Option<JoinHandle<Option<String>>>,
    failed: Option<BackupFailure>,
    /// The running test restore. It yields an error if the test could not run.
    trial: Option<JoinHandle<Result<(), String>>>,
    /// When and why the last test restore could not run on this machine.
    untried: Option<(Instant, String)>,
    /// The test restores and the repository check, as of the last survey.
    verification: Verification,
}

impl Keeper {
    /// Runs the scheduler loop, and restarts it after each error.
    async fn run(&mut self, end: &End) -> Infallible {
        let mut pause = PAUSE_MIN;
        loop {
            let begun = Instant::now();
            let Err(trouble) = self.serve().await;
            // Querying the server costs nothing, and it may be the primary when it returns.
            if begun.elapsed() > PAUSE_MAX || matches!(trouble, Trouble::Server(_)) {
                pause = PAUSE_MIN;
            }
            match trouble {
                Trouble::Site(error) => {
                    self.archiver = None;
                    self.note.problems = vec![error.to_string()];
                    if matches!(error, Error::WrongRepository { .. }) {
                        let refresh_token = self.note.coverage.refresh_token;
                        self.note.coverage =
                            Coverage { looked: now(), refresh_token, ..Coverage::default() };
                        pause = pause.min(WRONG_REPOSITORY_BACKOFF_MAX);
                    }
                    self.write().await;
                    if let Error::Deposed { leader, .. } = error {
                        end(self.member.clone(), leader).await;
                    }
                }
                // The agent reports problems of the server.
                Trouble::Server(error) => {
                    debug!(%error, "PostgreSQL is not asked");
                    self.drain().await;
                }
            }
            sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    async fn serve(&mut self) -> Result<Infallible, Trouble> {
        let mut session = Session::new(self.member.server.clone(), ANSWER);
        let ask = "SELECT s.system_identifier::text AS system, \
                   (SELECT setting FROM pg_settings WHERE name = 'wal_segment_size') AS segment, \
                   current_setting('wal_level') AS level FROM pg_control_system() s";
        let row = session.row(ask).await?;
        self.archiver = None;
        let (system, segment_bytes) = (row.text("system")?.to_owned(), row.parse("segment")?);
        if row.text("level")? == "minimal" {
            let why =
                "wal_level = minimal: the log has too little for a restore. Set it to replica";
            return Err(Error::Refused(why.to_owned()).into());
        }
        // Any wait in this loop delays WAL archiving. Other work runs concurrently and can wait for
        // every repository.
        let watch = RepositoryWatch::open(&self.member, &system, &self.sites.hurried(true)).await?;
        let (place, watch) = (watch.place().clone(), Arc::new(watch));
        let patient = Place { sites: place.sites.hurried(false), ..place.clone() };
        let source = Source {
            wal: self.member.data.join("pg_wal"),
            user: self.member.user.clone(),
            segment_bytes,
        };
        let intervals = self.plan.intervals;
        let mut releases = ReleaseSchedule::new(intervals, segment_bytes);
        let (mut confirming, mut surveying, mut listing) =
            (JoinSet::new(), JoinSet::new(), JoinSet::new());
        let (mut confirmed, mut listed) = ((Instant::now(), self.note.log_until), Instant::now());
        let mut healer = Healer::begin(patient.clone());
        let mut tidier: Option<(Timeline, Tidier)> = None;
        self.survey.request();
        info!(cluster = self.member.cluster, member = self.member.name, "managing backups");
        loop {
            let tick = Instant::now();
            let token = self.cluster_token;
            let is_announced = self.receive_refresh().await;
            // Another member may have announced a new key or an accepted repository.
            let has_new_key = if token == self.cluster_token {
                watch.poll().await?
            } else {
                watch.reload().await?
            };
            if has_new_key {
                self.announce_change();
            }
            let sight = self.look(&mut session).await?;
            self.note.problems.clone_from(&self.lasting);
            if let Some((timeline, lsn)) = sight.leads {
                let flush = FlushPoint { lsn, next_xid: sight.next_xid, at: tick };
                if self.archiver.as_ref().is_none_or(|one| one.archived().0 != timeline) {
                    self.start_archiver(&place, &source, timeline, flush).await?;
                }
                if self.archive(flush, sight.at, is_announced).await {
                    // The backups before the gap no longer lead to the present, so a new one is due.
                    (self.note.coverage.from, surveying) = (None, JoinSet::new());
                    self.announce_change();
                }
                if tidier.as_ref().is_none_or(|(of, _)| *of != timeline) {
                    let rules = Rules {
                        window_ms: u64::try_from(self.plan.window.as_millis()).unwrap_or(u64::MAX),
                        counts: self.plan.keep,
                        current: Some(timeline),
                        segment_bytes: Some(segment_bytes),
                        ..Rules::default()
                    };
                    tidier = Some((timeline, Tidier::begin(patient.clone(), rules)));
                }
                if listing.is_empty() && listed.elapsed() >= intervals.listing {
                    listed = tick;
                    listing.spawn(list_records(place.sites.clone()));
                }
            } else {
                (self.archiver, tidier) = (None, None);
                if releases.start_check(sight.streams, self.note.log_until) {
                    self.release_wal(&place, &source, sight.streams).await?;
                }
            }
            if let Some(Ok(Ok(records))) = listing.try_join_next()
                && self.records.as_ref().is_some_and(|known| *known != records)
            {
                self.announce_change();
            }
            if let Some(Ok(result)) = confirming.try_join_next() {
                result?;
            }
            // The ownership check also finds out when a failed repository works again.
            let has_failed = place.sites.health().iter().any(|site| site.why.is_some());
            let since = confirmed.0.elapsed();
            let is_needed = self.note.log_until != confirmed.1 || since > intervals.idle * 2;
            if confirming.is_empty()
                && since >= intervals.ownership
                && (has_failed || sight.leads.is_some() && is_needed)
            {
                confirmed = (tick, self.note.log_until);
                let watch = Arc::clone(&watch);
                confirming.spawn(async move { watch.refresh().await });
            }
            let poll_interval = (!is_announced).then_some(intervals.survey);
            if self.settle().await && surveying.is_empty() && self.survey.is_due(poll_interval) {
                self.survey.mark_started();
                surveying.spawn(Survey::of(self.survey_request(sight), place.clone()));
            }
            if let Some((_, tidier)) = &tidier {
                tidier.problem().iter().for_each(|problem| self.say(problem));
                if tidier.take_removed() {
                    self.survey.request();
                }
            }
            healer.leads(sight.leads.is_some());
            healer.problems().iter().for_each(|problem| self.say(problem));
            self.note.coverage.incomplete = healer.incomplete();
            self.note.coverage.sites_away = 0;
            for site in place.sites.health() {
                if let Some(why) = site.why {
                    self.note.coverage.sites_away += 1;
                    self.say(&format!("{}: {why}", site.site));
                }
            }
            place.sites.warnings().iter().for_each(|warning| self.say(warning));
            self.write().await;
            let next = tick + if sight.leads.is_some() { intervals.tick() } else { TICK };
            // Evaluate the survey at once: whose turn it is depends on work markers that other
            // members may write meanwhile.
            if let Ok(Some(Ok(survey))) = timeout_at(next, surveying.join_next()).await {
                self.judge(&patient, survey, sight);
            }
            sleep_until(next).await;
        }
    }

    async fn look(&mut self, session: &mut Session) -> Result<Sight, Trouble> {
        // The first segment of a timeline is received from its beginning, long after that was replayed.
        // age() counts from the next transaction ID without assigning it; 3 is the first normal one.
        let ask = "SELECT r AS standby, \
                   CASE WHEN NOT r THEN substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8) END AS timeline, \
                   CASE WHEN NOT r THEN pg_current_wal_flush_lsn() END AS flushed, age('3'::xid) AS xid_age, \
                   w.received_tli AS streams, least(pg_last_wal_replay_lsn(), w.flushed_lsn) AS whole, \
                   (SELECT string_agg(oid::text, ' ') FROM pg_tablespace WHERE oid >= 16384) AS tablespaces \
                   FROM pg_is_in_recovery() r LEFT JOIN pg_stat_wal_receiver w ON w.status = 'streaming'";
        let at = now();
        let row = session.row(ask).await?;
        let next_xid = row.parse::<i32>("xid_age")?.cast_unsigned().wrapping_add(3);
        let streams = match row.optional("streams")? {
            Some(_) => Some((Timeline(row.parse("streams")?), row.lsn("whole")?)),
            None => None,
        };
        let oids = row.optional("tablespaces")?.unwrap_or_default().split(' ');
        let oids: BTreeSet<u32> = oids.filter_map(|oid| oid.parse().ok()).collect();
        let has_more = self.tablespaces.as_ref().is_some_and(|known| !oids.is_subset(known));
        self.tablespaces = Some(oids);
        if row.flag("standby")? {
            return Ok(Sight { at, leads: None, streams, next_xid });
        }
        if has_more {
            self.has_new_tablespace = true;
            self.survey.request();
        }
        let timeline = u32::from_str_radix(row.text("timeline")?, 16);
        let timeline = timeline.map_err(|_| connect::Error::Answer("timeline".to_owned()))?;
        Ok(Sight { at, leads: Some((Timeline(timeline), row.lsn("flushed")?)), streams, next_xid })
    }

    /// Acts on refresh requests from this node and from other members. Returns whether all members announce their changes.
    async fn receive_refresh(&mut self) -> bool {
        if refresh::take_request(&self.member.note).await {
            self.announce_change();
        }
        let token = *self.signals.refresh_token.borrow();
        if token.is_some() && token != self.cluster_token {
            self.cluster_token = token;
            self.refresh();
        }
        token.is_some()
    }

    /// Makes all members refresh, this one included.
    fn announce_change(&mut self) {
        let token = self.note.coverage.refresh_token.get_or_insert(0);
        *token = now().0.max(token.wrapping_add(1));
        self.refresh();
    }

    fn refresh(&mut self) {
        self.survey.request();
        if let Some(archiver) = &mut self.archiver {
            archiver.request_upload();
        }
    }

    /// Starts archiving a timeline, after what the repositories lack of earlier ones.
    async fn start_archiver(
        &mut self,
        place: &Place,
        source: &Source,
        timeline: Timeline,
        flush: FlushPoint,
    ) -> Result<(), Error> {
        // WAL that a deposed primary still uploads for its epoch is never read, but it must not
        // start archiving another epoch.
        place.sites.confirm().await?;
        let (sites, seal) = (place.sites.clone(), place.seal.clone());
        let shipper = Shipper::begin(sites, seal, source.clone(), timeline, flush.lsn).await?;
        let (own, reached) = (Some((timeline, flush.lsn)), (timeline, shipper.until()));
        log::fill((&place.sites, &place.seal), source, own, self.note.log_until, reached).await?;
        let has_gap = !shipper.gaps().is_empty();
        self.archiver =
            Some(Archiver::new(shipper, source.clone(), timeline, self.plan.intervals, flush));
        if has_gap {
            self.note.coverage.from = None;
            self.announce_change();
        }
        self.survey.request();
        Ok(())
    }

    /// Archives the WAL that was flushed at `at`, if that is due. Returns whether some of it was already removed.
    async fn archive(&mut self, flush: FlushPoint, at: WallMillis, may_defer: bool) -> bool {
        let Some(archiver) = &mut self.archiver else { return false };
        let gaps = archiver.gap_count();
        let (has_all_commits, error) = archiver.tick(flush, may_defer).await;
        let (archived, has_new_gap) = (archiver.archived(), archiver.gap_count() > gaps);
        if has_all_commits {
            self.note.coverage.until = Some(at);
        }
        if let Some(error) = error {
            self.say(&error.to_string());
        }
        self.set_archived(archived);
        has_new_gap
    }

    /// Archives the WAL of a primary that has stopped or is stopping.
    async fn drain(&mut self) {
        let Some(archiver) = &mut self.archiver else { return };
        let before = archiver.archived();
        let (result, archived) = (archiver.drain().await, archiver.archived());
        match result {
            Ok(true) => {}
            Ok(false) => self.archiver = None,
            Err(error) => warn!(%error, "could not archive the last WAL of a stopped primary"),
        }
        if archived != before {
            self.set_archived(archived);
            self.write().await;
        }
    }

    /// On a standby: releases the WAL that the repositories have, after uploading what they lack before its end.
    async fn release_wal(
        &mut self,
        place: &Place,
        source: &Source,
        own: Option<Mark>,
    ) -> Result<(), Error> {
        let Some(reached) = log::reached(&place.sites).await? else { return Ok(()) };
        let to = (&place.sites, &place.seal);
        if log::fill(to, source, own, self.note.log_until, reached).await? {
            self.set_archived(reached);
        }
        Ok(())
    }

    fn set_archived(&mut self, archived: Mark) {
        (self.note.log_wanted, self.note.log_until) = (Some(archived.1), Some(archived));
    }

    fn say(&mut self, problem: &str) {
        if !self.note.problems.iter().any(|known| known == problem) {
            self.note.problems.push(problem.to_owned());
        }
    }

    /// Writes the status file for the agent if the status has changed. A failure is retried at the
    /// next tick.
    async fn write(&mut self) {
        if self.written.as_ref().is_some_and(|old| !is_news(old, &self.note)) {
            return;
        }
        if self.written.as_ref().map(|old| &old.problems) != Some(&self.note.problems) {
            for problem in &self.note.problems {
                warn!(cluster = self.member.cluster, problem, "backups");
            }
        }
        let (path, note) = (self.member.note.clone(), self.note.clone());
        let write = move || {
            let text = serde_json::to_string(&note).unwrap_or_default();
            small_file::write(&path, &text, 0o600)
        };
        match tokio::task::spawn_blocking(write).await {
            Ok(Ok(())) => self.written = Some(self.note.clone()),
            Ok(Err(error)) => {
                warn!(%error, file = %self.member.note.display(), "cannot be written")
            }
            Err(_) => {}
        }
    }
}

/// Checks whether the status file must be rewritten. A change of the archived-until time alone
/// counts only at intervals.
fn is_news(old: &Note, new: &Note) -> bool {
    let until = |note: &Note| note.coverage.until.unwrap_or_default().0;
    let coverage = Coverage { until: old.coverage.until, ..new.coverage.clone() };
    let later = u128::from(until(new).saturating_sub(until(old)));
    later >= SAY.as_millis() || Note { coverage, ..new.clone() } != *old
}
