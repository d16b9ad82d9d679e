//! Surveys the repositories, updates the backup status from the result, and starts base backups and
//! test restores.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::backup::Base;
use quorate_types::WallMillis;
use tokio::time::Instant;
use tracing::warn;

use super::due::{self, Look, Turn};
use super::{Keeper, Place, Sight, Work, take};
use crate::base::manifest::Manifest;
use crate::base::{Backups, Summary};
use crate::log::{Reach, now};
use crate::restore::{Target, choose};
use crate::trial::Verification;
use crate::{Error, Sites};

/// Backoff after a test restore that could not run.
const TRY_AGAIN: Duration = Duration::from_secs(3600);

/// First delay before a failed base backup is retried. It doubles up to the survey interval.
const BACKUP_RETRY_MIN: Duration = Duration::from_secs(5);
/// How long after its end a backup's WAL may still be on its way to the repositories.
const WAL_ARRIVAL_TIMEOUT: Duration = Duration::from_secs(120);
/// Long waits end up to this much later, at random, so that two members do not start the same work together.
const JITTER_MAX: Duration = Duration::from_secs(120);

/// This member's last base backup failed.
pub(super) struct BackupFailure {
    message: String,
    at: Instant,
    backoff: Duration,
}

/// The inputs of a survey.
pub(super) struct SurveyRequest {
    member: String,
    is_primary: bool,
    /// Tablespaces that the newest backup should contain.
    tablespaces: BTreeSet<u32>,
    /// The records of the previous survey, which are not downloaded again.
    verification: Verification,
}

/// Names of all backups and test restores. A survey is needed when they change.
pub(super) async fn list_records(sites: Sites) -> Result<Vec<String>, Error> {
    let sites = sites.available();
    let objects = [sites.list("backup", "").await?, sites.list("trial", "").await?];
    Ok(objects.into_iter().flatten().map(|object| object.name).collect())
}

/// The state of the repositories at one survey.
pub(super) struct Survey {
    backups: Backups,
    verification: Verification,
    reach: Option<Reach>,
    key_exported: bool,
    /// Time of another member's marker for a running base backup.
    taking: Option<WallMillis>,
    /// Time of another member's marker for a running test restore.
    trying: Option<WallMillis>,
    records: Option<Vec<String>>,
    /// Whether the newest backup lacks one of the requested tablespaces.
    lacks_tablespace: bool,
}

impl Survey {
    /// Surveys the reachable repositories.
    pub(super) async fn of(request: SurveyRequest, place: Place) -> Result<Self, Error> {
        let there = place.available();
        // First, so that a change during the survey is noticed later.
        let records = match request.is_primary {
            true => Some(list_records(place.sites.clone()).await?),
            false => None,
        };
        let backups = Backups::read(&there.sites, &place.seal).await?;
        let mut lacks_tablespace = false;
        // A manifest that cannot be read is reported by test restores.
        if let Some(newest) = backups.newest().filter(|_| !request.tablespaces.is_empty())
            && let Ok(Some(manifest)) = Manifest::read(&there.sites, &place.seal, &newest.id).await
        {
            let has = |oid| manifest.list.tablespaces.contains_key(oid);
            lacks_tablespace = !request.tablespaces.iter().all(has);
        }
        let mut verification = request.verification;
        verification.refresh(&place.sites, &place.seal).await?;
        Ok(Self {
            records,
            lacks_tablespace,
            backups,
            verification,
            reach: there.reach().await?,
            key_exported: place.keys.are_exported(&there.sites).await?,
            taking: Work::Backup.of_others(&request.member, &place.sites).await?,
            trying: Work::Trial.of_others(&request.member, &place.sites).await?,
        })
    }
}

impl Keeper {
    pub(super) fn survey_request(&self, sight: Sight) -> SurveyRequest {
        let is_primary = sight.leads.is_some();
        let all = self.tablespaces.iter().flatten().filter(|_| is_primary);
        // One backup per tablespace is enough: manifests do not list those inside the data directory.
        let tablespaces = all.filter(|oid| !self.backed_up_tablespaces.contains(oid));
        let (member, tablespaces) = (self.member.name.clone(), tablespaces.copied().collect());
        SurveyRequest { member, is_primary, tablespaces, verification: self.verification.clone() }
    }

    /// Collects a finished backup or test restore. Returns whether a survey may start: not during a backup.
    pub(super) async fn settle(&mut self) -> bool {
        if let Some(ended) = self.trial.take_if(|trial| trial.is_finished()) {
            if let Ok(Err(why)) = ended.await {
                warn!(cluster = self.member.cluster, why, "no restore was tried");
                self.untried = Some((Instant::now(), why));
                self.survey.request();
            } else {
                self.untried = None;
                self.announce_change();
            }
        }
        if let Some(ended) = self.backup.take_if(|backup| backup.is_finished()) {
            let backoff = self.failed.take().map_or(BACKUP_RETRY_MIN, |last| last.backoff * 2);
            let backoff = backoff.min(self.plan.intervals.survey);
            if let Some(message) = ended.await.unwrap_or_else(|error| Some(error.to_string())) {
                self.failed = Some(BackupFailure { message, at: Instant::now(), backoff });
                self.backed_up_tablespaces.clear();
            }
            // After a failure another member may take it.
            self.announce_change();
        }
        self.backup.is_none()
    }

    /// Updates the status from a survey, starts a base backup or test restore if it is this member's turn, and plans the
    /// next survey.
    pub(super) fn judge(&mut self, place: &Place, survey: Result<Survey, Error>, sight: Sight) {
        // Without a conclusive result, retry soon.
        let (is_urgent, next) = self.evaluate(place, survey, sight).unwrap_or((true, None));
        self.survey.plan(is_urgent, next.map(with_jitter));
    }

    /// Returns whether work is overdue, and the time until this member may have to act.
    fn evaluate(
        &mut self,
        place: &Place,
        survey: Result<Survey, Error>,
        sight: Sight,
    ) -> Option<(bool, Option<Duration>)> {
        let survey = match survey {
            Ok(survey) => survey,
            // A failed survey must not stop WAL archiving, which may still succeed.
            Err(error) => {
                self.lasting = vec![error.to_string()];
                return None;
            }
        };
        let Survey { backups, verification, reach, key_exported, taking, trying, .. } = survey;
        (self.records, self.verification) = (survey.records, verification);
        let base = backups.newest().map(|base| Base { ended: base.ended, bytes: base.data_bytes });
        if self.note.coverage.base != base {
            self.failed = None;
        }
        self.lasting = backups.unreadable.iter().map(ToString::to_string).collect();
        self.lasting.extend(self.failed.as_ref().map(|failure| failure.message.clone()));
        self.lasting.extend(backups.newest().and_then(Summary::damage));
        let reach = reach?;
        // Damage that ends the WAL early, or that affects an object a backup needs, calls for a new
        // backup.
        let usable = self.verification.usable(&backups.readable, &reach);
        let found = choose(&usable, &reach, &Target::Latest).ok().filter(|_| !reach.is_cut);
        let window = found.map(|found| found.window);
        let newest = backups.newest().filter(|newest| window.is_some() && usable.contains(newest));
        let verdict = self.verification.judge(newest, self.plan.verify);
        let coverage = &mut self.note.coverage;
        coverage.looked = now();
        coverage.from = window.map(|window| window.times.0);
        // A primary may already know a later time.
        coverage.until = coverage.until.max(window.map(|window| window.times.1));
        if coverage.base != base {
            coverage.base = base;
            place.sites.doubt();
        }
        self.verification.describe(coverage);
        coverage.key_exported = Some(key_exported);
        let newest = newest.filter(|_| !verdict.anew);
        if newest.is_some() {
            self.none_since = None;
        }
        let turn = match sight {
            Sight { leads: Some(_), .. } => Turn::Primary,
            Sight { streams: Some(_), .. } => Turn::Standby,
            _ => return Some((false, newest.map(|_| self.plan.intervals.survey))),
        };
        if turn == Turn::Primary {
            self.lasting.extend(verdict.damage.clone());
            self.lasting.extend(self.verification.problems(now()));
        }
        // A standby's backup can end in WAL that the primary uploads only when it learns of the
        // backup.
        let awaits_wal = |backup: &Summary| {
            backup.stop > reach.to && due::until(now(), backup.ended) < WAL_ARRIVAL_TIMEOUT
        };
        if backups.newest().is_some_and(awaits_wal) {
            return None;
        }
        let mut look = Look {
            now: now(),
            newest: newest.map(|backup| backup.ended),
            none_since: match newest {
                Some(_) => now(),
                None => *self.none_since.get_or_insert_with(now),
            },
            busy: taking,
        };
        // Replay creates a tablespace at its original path, so a backup has to start after that record. Only on the primary
        // does a backup start at a new checkpoint.
        let for_tablespace =
            turn == Turn::Primary && (self.has_new_tablespace || survey.lacks_tablespace);
        let mut next = self.plan_backup(place, &look, turn, for_tablespace);
        let mut is_urgent = newest.is_none();
        if let Some(due) = verdict.due.filter(|_| self.backup.is_none()) {
            look.busy = trying;
            is_urgent |= due <= look.now
                && trying.is_none()
                && self.trial.is_none()
                && self.untried.is_none();
            next = next.min(self.plan_trial(place, due, &look, turn));
        }
        Some((is_urgent, Some(next)))
    }

    /// Starts a base backup if it is this member's turn. Returns the time until that could next be the case.
    fn plan_backup(&mut self, place: &Place, look: &Look, turn: Turn, at_once: bool) -> Duration {
        let Some(every) = self.plan.every else { return Duration::MAX };
        let own_turn = due::backup_turn(look, every, turn, &self.member.name);
        let wait = if at_once { Duration::ZERO } else { due::until(own_turn, look.now) };
        let backoff =
            self.failed.as_ref().map(|last| last.backoff.saturating_sub(last.at.elapsed()));
        let wait = wait.max(backoff.unwrap_or_default());
        if !wait.is_zero() {
            return wait;
        }
        if !due::is_busy(look) {
            let (member, place, plan) = (self.member.clone(), place.clone(), self.plan.clone());
            let taken = async move {
                let taken = take(&member, &place, &plan, false, &Arc::default()).await;
                taken.err().map(|error| format!("no base backup: {error}"))
            };
            self.backup = Some(tokio::spawn(taken));
            self.has_new_tablespace = false;
            self.backed_up_tablespaces = self.tablespaces.clone().unwrap_or_default();
        }
        // The member that does the work announces its completion, unless it crashes.
        self.plan.intervals.survey
    }

    /// Starts a test restore that is due at `due` if it is this member's turn. Returns the time
    /// until that could next be the case.
    fn plan_trial(&mut self, place: &Place, due: WallMillis, look: &Look, turn: Turn) -> Duration {
        if self.trial.is_some() {
            return Duration::MAX;
        }
        if let Some((_, why)) = &self.untried
            && self.plan.verify.is_some_and(|every| due::is_long_due(due, look.now, every))
        {
            self.lasting.push(format!("no restore has been tried for long: {why}"));
        }
        let backoff = self.untried.as_ref().map(|(at, _)| TRY_AGAIN.saturating_sub(at.elapsed()));
        let wait = due::until(due::trial_turn(due, turn, &self.member.name), look.now);
        let wait = wait.max(backoff.unwrap_or_default());
        if !wait.is_zero() {
            return wait;
        }
        if !due::is_busy(look) {
            self.trial = Some(tokio::spawn((self.tries)(self.member.clone(), place.clone())));
        }
        self.plan.intervals.survey
    }
}

fn with_jitter(wait: Duration) -> Duration {
    let fraction = f64::from(getrandom::u32().unwrap_or_default()) / f64::from(u32::MAX);
    wait.saturating_add(JITTER_MAX.min(wait / 20).mul_f64(fraction))
}
