//! Looks after the backups of one member: sends the log while it leads, and takes base backups when they are due.
//!
//! It decides nothing about leadership, and needs no control plane. Each member's process does the same, and they find
//! out from the sites what the others have done: the primary sends the log, and the first standby that streams takes
//! the next base backup, or the primary if none does. The same holds for restores that are tried.
//!
//! ```text
//!   judge  what there is at the sites, and what follows from it
//!   due    whether something is due, and whose turn it is
//!   take   a base backup now
//!   tidy   what is needed no more
//!   heal   what only one site has
//! ```

pub mod due;
mod heal;
mod judge;
mod place;
mod restorable;
mod settings;
mod take;
mod tidy;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_domain::backup::{Coverage, Note};
use quorate_domain::types::{Lsn, Timeline, WallMillis};
use quorate_host::small_file;
use quorate_postgres::connect;
use quorate_postgres::sql::Session;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tracing::{debug, info, warn};

use self::heal::Healer;
use self::judge::Survey;
pub use self::place::{Place, place};
pub use self::settings::{Member, Plan};
pub use self::take::{Work, log_arrives, take};
use self::tidy::Tidier;
use crate::log::{self, Mark, Shipper, Source, now};
use crate::retention::Rules;
use crate::{Error, Sites};

/// The log that was flushed is sent so often.
const TICK: Duration = Duration::from_secs(1);
/// How often a standby looks how far the sites have the log.
const LOOK: Duration = Duration::from_secs(10);
/// How often a primary makes sure that no other data centre leads.
const CONFIRM: Duration = Duration::from_secs(30);
/// How often is looked whether something is due. Lists cost money in a cloud.
const JUDGE: Duration = Duration::from_secs(600);
/// The same while something is, and once that has lasted for long: a first backup may take hours.
const JUDGE_FIRST: Duration = Duration::from_secs(5);
const JUDGE_LATER: Duration = Duration::from_secs(60);
/// Longest wait for PostgreSQL.
const ANSWER: Duration = Duration::from_secs(5);
/// The agent is told at least so often how far the log has got: while nobody writes that is all the news.
const SAY: Duration = Duration::from_secs(5);
/// Pause after something has failed; it doubles with every time.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Tries to restore the newest backup, and says at the sites what came of it. An error is why it could not be tried on
/// this machine: it says nothing of the backup.
pub type Try = Arc<dyn Fn(Member, Place) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Ends the cluster here: the control plane of this name leads it in another data centre, and two must not lead.
pub type End = Arc<dyn Fn(Member, String) -> BoxFuture<'static, ()> + Send + Sync>;

/// Why it begins anew.
#[derive(Debug, thiserror::Error)]
enum Trouble {
    #[error(transparent)]
    Site(#[from] Error),
    #[error("PostgreSQL does not answer: {0}")]
    Server(#[from] connect::Error),
}

/// What the server says of itself.
#[derive(Debug, Clone, Copy)]
struct Sight {
    /// When it was asked.
    at: WallMillis,
    /// What a primary writes, and how far; `None` for a standby.
    leads: Option<Mark>,
    /// What a standby gets, if it does, and how far its files are whole.
    streams: Option<Mark>,
}

/// Looks after the backups of a member for as long as it is asked to.
pub async fn keep(member: Member, sites: Sites, plan: Plan, tries: Try, end: End) -> Infallible {
    // What the process before had not sent has to be kept, also while no site says how far that was.
    let path = member.note.clone();
    let before = tokio::task::spawn_blocking(move || small_file::read(&path).ok().flatten()).await;
    let before = before.ok().flatten().and_then(|text| serde_json::from_str(&text).ok());
    let Note { log_wanted, log_until, .. } = before.unwrap_or_default();
    let note = Note { log_wanted, log_until, log_bytes_max: plan.log_bytes_max, ..Note::default() };
    let mut keeper = Keeper {
        member,
        sites,
        plan,
        tries,
        note,
        written: None,
        none_since: None,
        hurries: true,
        lasting: Vec::new(),
        backup: None,
        failed: None,
        trial: None,
        untried: None,
    };
    let mut pause = PAUSE_MIN;
    loop {
        let begun = Instant::now();
        let trouble = match keeper.serve().await {
            Err(trouble) => trouble,
            Ok(never) => match never {},
        };
        // To ask the server costs nothing, and it may be the primary when it is back.
        if begun.elapsed() > PAUSE_MAX || matches!(trouble, Trouble::Server(_)) {
            pause = PAUSE_MIN;
        }
        match trouble {
            Trouble::Site(error) => {
                keeper.note.problems = vec![error.to_string()];
                keeper.write().await;
                if let Error::Deposed { leader, .. } = error {
                    end(keeper.member.clone(), leader).await;
                }
            }
            // What is wrong with the server is said by its agent.
            Trouble::Server(error) => debug!(%error, "PostgreSQL is not asked"),
        }
        sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

struct Keeper {
    member: Member,
    sites: Sites,
    plan: Plan,
    tries: Try,
    note: Note,
    written: Option<Note>,
    /// Since when it is known that one more backup cannot wait, if it cannot.
    none_since: Option<WallMillis>,
    /// Whether it looks again soon: something is due, and it may be this member's turn in a moment.
    hurries: bool,
    /// What is wrong until the next look at the backups.
    lasting: Vec<String>,
    /// The backup that is being taken, or why there was none.
    backup: Option<JoinHandle<Option<String>>>,
    /// Why the last one failed, until that is judged.
    failed: Option<String>,
    /// The restore that is being tried, or why it could not be.
    trial: Option<JoinHandle<Result<(), String>>>,
    /// Why the last one could not be tried here, and when that was.
    untried: Option<(Instant, String)>,
}

impl Keeper {
    async fn serve(&mut self) -> Result<Infallible, Trouble> {
        let mut session = Session::new(self.member.server.clone(), ANSWER);
        let ask = "SELECT s.system_identifier::text AS system, \
                   (SELECT setting FROM pg_settings WHERE name = 'wal_segment_size') AS segment, \
                   current_setting('wal_level') AS level FROM pg_control_system() s";
        let row = session.row(ask).await?;
        let (system, segment_bytes) = (row.text("system")?.to_owned(), row.parse("segment")?);
        if row.text("level")? == "minimal" {
            let why =
                "wal_level = minimal: the log has too little for a restore. Set it to replica";
            return Err(Error::Refused(why.to_owned()).into());
        }
        // Whatever this loop waits for, the log waits for. All else runs beside it, and has time for every site.
        let place = Place::of(&self.member, &system, &self.sites.hurried(true)).await?;
        let patient = Place { sites: place.sites.hurried(false), ..place.clone() };
        let source = Source { wal: self.member.data.join("pg_wal"), segment_bytes };
        let to = (&place.sites, &place.seal);
        let mut shipper: Option<(Timeline, Shipper)> = None;
        let (mut looked, mut judged) = (None::<Instant>, None::<Instant>);
        let (mut confirming, mut surveying) = (JoinSet::new(), JoinSet::new());
        let (mut healer, mut calm) = (Healer::begin(patient.clone()), Instant::now());
        let mut tidier: Option<(Timeline, Tidier)> = None;
        info!(
            cluster = self.member.cluster,
            member = self.member.name,
            "its backups are looked after"
        );
        loop {
            let sight = self.look(&mut session).await?;
            self.note.problems.clone_from(&self.lasting);
            if let Some((timeline, flushed)) = sight.leads {
                // What a deposed primary still sends of its epoch is never read. Another one it must not begin.
                let begins = shipper.as_ref().is_none_or(|(of, _)| *of != timeline);
                if let Some(Ok(confirmed)) = confirming.try_join_next() {
                    confirmed?;
                }
                if confirming.is_empty() {
                    let sites = patient.sites.clone();
                    confirming.spawn(async move {
                        sleep(CONFIRM).await;
                        sites.confirm().await
                    });
                }
                if begins {
                    place.sites.confirm().await?;
                    let (sites, seal) = (place.sites.clone(), place.seal.clone());
                    let begun = Shipper::begin(sites, seal, source.clone(), timeline, flushed);
                    let begun = begun.await?;
                    let (seen, reached) = (self.note.log_until, (timeline, begun.until()));
                    log::fill(to, &source, sight.leads, seen, reached).await?;
                    shipper = Some((timeline, begun));
                }
                if let Some((_, shipper)) = &mut shipper {
                    let gaps = if begins { 0 } else { shipper.gaps().len() };
                    self.ship(shipper, timeline, flushed, sight.at).await;
                    if shipper.gaps().len() > gaps {
                        // What was before it is out of reach, and a new backup is due.
                        (self.note.coverage.from, judged, surveying) = (None, None, JoinSet::new());
                    }
                }
                if tidier.as_ref().is_none_or(|(of, _)| *of != timeline) {
                    let rules = Rules {
                        window_ms: u64::try_from(self.plan.window.as_millis()).unwrap_or(u64::MAX),
                        current: Some(timeline),
                        segment_bytes: Some(segment_bytes),
                        ..Rules::default()
                    };
                    tidier = Some((timeline, Tidier::begin(patient.clone(), rules)));
                }
            } else {
                (shipper, tidier) = (None, None);
                if looked.is_none_or(|at| at.elapsed() > LOOK) {
                    looked = Some(Instant::now());
                    if let Some(reached) = log::reached(&place.sites).await?
                        && log::fill(to, &source, sight.streams, self.note.log_until, reached)
                            .await?
                    {
                        (self.note.log_wanted, self.note.log_until) =
                            (Some(reached.1), Some(reached));
                    }
                }
            }
            if !self.hurries {
                calm = Instant::now();
            }
            let soon = (calm.elapsed() / 60).clamp(JUDGE_FIRST, JUDGE_LATER);
            let pause = if self.hurries { soon } else { JUDGE };
            let ended = self.backup.as_ref().is_some_and(JoinHandle::is_finished)
                || self.trial.as_ref().is_some_and(JoinHandle::is_finished);
            if surveying.is_empty() && (ended || judged.is_none_or(|at| at.elapsed() > pause)) {
                judged = Some(Instant::now());
                if self.settle().await {
                    surveying.spawn(Survey::of(self.member.clone(), place.clone()));
                }
            }
            healer.leads(sight.leads.is_some());
            healer.problems().iter().for_each(|problem| self.say(problem));
            self.note.coverage.sites_away = 0;
            for site in place.sites.health() {
                if let Some(why) = site.why {
                    self.note.coverage.sites_away += 1;
                    self.say(&format!("{}: {why}", site.site));
                }
            }
            self.write().await;
            let next = Instant::now() + TICK;
            // At once: whose turn it is depends on marks that others make meanwhile.
            if let Ok(Some(Ok(survey))) = timeout_at(next, surveying.join_next()).await {
                self.judge(&patient, survey, sight);
            }
            sleep_until(next).await;
        }
    }

    async fn look(&self, session: &mut Session) -> Result<Sight, Trouble> {
        // The first segment of a timeline is received from its beginning, long after that was replayed.
        let ask = "SELECT r AS standby, \
                   CASE WHEN NOT r THEN substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8) END AS timeline, \
                   CASE WHEN NOT r THEN pg_current_wal_flush_lsn() END AS flushed, \
                   w.received_tli AS streams, least(pg_last_wal_replay_lsn(), w.flushed_lsn) AS whole \
                   FROM pg_is_in_recovery() r LEFT JOIN pg_stat_wal_receiver w ON w.status = 'streaming'";
        let at = now();
        let row = session.row(ask).await?;
        let streams = match row.optional("streams")? {
            Some(_) => Some((Timeline(row.parse("streams")?), row.lsn("whole")?)),
            None => None,
        };
        if row.flag("standby")? {
            return Ok(Sight { at, leads: None, streams });
        }
        let timeline = u32::from_str_radix(row.text("timeline")?, 16);
        let timeline = timeline.map_err(|_| connect::Error::Answer("timeline".to_owned()))?;
        Ok(Sight { at, leads: Some((Timeline(timeline), row.lsn("flushed")?)), streams })
    }

    /// Sends what was flushed at `at`. What fails is tried again with the next tick: the log is kept until then.
    async fn ship(
        &mut self,
        shipper: &mut Shipper,
        timeline: Timeline,
        flushed: Lsn,
        at: WallMillis,
    ) {
        while shipper.until() < flushed {
            if let Err(error) = shipper.ship(flushed).await {
                self.say(&error.to_string());
                break;
            }
        }
        if shipper.until() >= flushed {
            self.note.coverage.until = Some(at);
        }
        self.note.log_wanted = Some(shipper.until());
        self.note.log_until = Some((timeline, shipper.until()));
    }

    fn say(&mut self, problem: &str) {
        if !self.note.problems.iter().any(|known| known == problem) {
            self.note.problems.push(problem.to_owned());
        }
    }

    /// Tells the agent, if there is news. What fails is tried again with the next tick.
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

/// Whether an agent that knows `old` is to be told. The time alone is news now and then.
fn is_news(old: &Note, new: &Note) -> bool {
    let until = |note: &Note| note.coverage.until.unwrap_or_default().0;
    let coverage = Coverage { until: old.coverage.until, ..new.coverage.clone() };
    let later = u128::from(until(new).saturating_sub(until(old)));
    later >= SAY.as_millis() || Note { coverage, ..new.clone() } != *old
}
