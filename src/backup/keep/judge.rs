//! What there is at the sites, and what follows from it for this member.

use std::sync::Arc;
use std::time::Duration;

use quorate_domain::backup::Base;
use quorate_domain::types::WallMillis;
use tokio::time::Instant;
use tracing::warn;

use super::due::{self, Look, Turn};
use super::{Keeper, Member, Place, Sight, Work, take};
use crate::Error;
use crate::base::{Backups, Summary};
use crate::log::{Reach, now};
use crate::restore::{Target, choose};
use crate::trial::{self, Trial};

/// A restore that could not be tried is not tried again before that.
const TRY_AGAIN: Duration = Duration::from_secs(3600);

/// What the sites say.
pub(super) struct Survey {
    backups: Backups,
    trials: Vec<Trial>,
    reach: Option<Reach>,
    key_exported: bool,
    /// When another member has said that it takes a backup.
    taking: Option<WallMillis>,
    /// The same of a restore that it tries.
    trying: Option<WallMillis>,
}

impl Survey {
    /// Asks those that are there.
    pub(super) async fn of(member: Member, place: Place) -> Result<Self, Error> {
        let there = place.available();
        Ok(Self {
            backups: Backups::read(&there.sites, &place.seal).await?,
            trials: trial::read(&place.sites, &place.seal).await?,
            reach: there.reach().await?,
            key_exported: place.keys.are_exported(&there.sites).await?,
            taking: Work::Backup.of_others(&member.name, &place.sites).await?,
            trying: Work::Trial.of_others(&member.name, &place.sites).await?,
        })
    }
}

impl Keeper {
    /// Takes note of what has ended. Returns whether there is something to judge: not during a backup.
    pub(super) async fn settle(&mut self) -> bool {
        if let Some(ended) = self.trial.take_if(|trial| trial.is_finished())
            && let Ok(Err(why)) = ended.await
        {
            warn!(cluster = self.member.cluster, why, "no restore was tried");
            self.untried = Some((Instant::now(), why));
        }
        if let Some(ended) = self.backup.take_if(|backup| backup.is_finished()) {
            self.failed = ended.await.ok().flatten();
        }
        self.backup.is_none()
    }

    /// Takes a base backup, or tries a restore, if that is due and it is this member's turn.
    pub(super) fn judge(&mut self, place: &Place, survey: Result<Survey, Error>, sight: Sight) {
        let Survey { backups, trials, reach, key_exported, taking, trying } = match survey {
            Ok(survey) => survey,
            // No reason to hold up the log, which may still get through.
            Err(error) => {
                (self.lasting, self.hurries) = (vec![error.to_string()], true);
                return;
            }
        };
        self.lasting = backups.unreadable.iter().map(ToString::to_string).collect();
        let has_failed = self.failed.is_some();
        self.lasting.extend(self.failed.take());
        // Every member says it: whoever took the backup knows first, and the others within minutes.
        self.lasting.extend(backups.newest().and_then(Summary::damage));
        let Some(reach) = reach else { return };
        let window =
            choose(&backups.readable, &reach, &Target::Latest).ok().map(|found| found.window);
        let newest = backups.newest().filter(|_| window.is_some());
        let verdict = trial::judge(&trials, newest, self.plan.verify);
        let coverage = &mut self.note.coverage;
        coverage.looked = now();
        coverage.from = window.map(|window| window.times.0);
        // A primary knows better.
        coverage.until = coverage.until.max(window.map(|window| window.times.1));
        let base = backups.newest().map(|base| Base { ended: base.ended, bytes: base.data_bytes });
        if coverage.base != base {
            coverage.base = base;
            place.sites.doubt();
        }
        coverage.verified = verdict.verified.as_ref().map(|(_, at)| *at);
        coverage.key_exported = Some(key_exported);
        let newest = newest.filter(|_| !verdict.anew);
        self.hurries = newest.is_none();
        if newest.is_some() {
            self.none_since = None;
        }
        let turn = match sight {
            Sight { leads: Some(_), .. } => Turn::Primary,
            Sight { streams: Some(_), .. } => Turn::Standby,
            _ => return,
        };
        if turn == Turn::Primary {
            self.lasting.extend(verdict.damage.clone());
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
        // One that has failed is tried again a while later.
        let every = self.plan.every.filter(|_| !has_failed);
        if every.is_some_and(|every| due::is_due(&look, every, turn, &self.member.name)) {
            let (member, place, plan) = (self.member.clone(), place.clone(), self.plan.clone());
            let taken = async move {
                let taken = take(&member, &place, &plan, false, &Arc::default()).await;
                taken.err().map(|error| format!("no base backup: {error}"))
            };
            self.backup = Some(tokio::spawn(taken));
            return;
        }
        if let Some(due) = verdict.due {
            look.busy = trying;
            self.try_restore(place, due, &look, turn);
        }
    }

    /// Tries a restore that is due since `due`, if it is this member's turn.
    fn try_restore(&mut self, place: &Place, due: WallMillis, look: &Look, turn: Turn) {
        if self.trial.is_some() {
            return;
        }
        self.hurries |= due <= look.now && look.busy.is_none() && self.untried.is_none();
        if let Some((_, why)) = &self.untried
            && self.plan.verify.is_some_and(|every| due::is_long_due(due, look.now, every))
        {
            self.lasting.push(format!("no restore has been tried for long: {why}"));
        }
        let may = self.untried.as_ref().is_none_or(|(at, _)| at.elapsed() > TRY_AGAIN);
        if may && due::is_to_try(due, look, turn, &self.member.name) {
            self.trial = Some(tokio::spawn((self.tries)(self.member.clone(), place.clone())));
        }
    }
}
