//! Restores that were tried: what became of each, written at the sites, so that all members know it.
//!
//! Somebody else restores. This says when that is due, what follows from it for the next base backup, and what a person
//! is told. A trial proves a backup and the log behind it, or finds out what is wrong while there is still another way.
//!
//! ```text
//!   trial/WHEN-MEMBER   one trial, sealed
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_domain::types::{Lsn, Timeline, WallMillis};
use serde::{Deserialize, Serialize};

use crate::base::Summary;
use crate::{Error, Seal, Sites};

/// Where they are.
const FOLDER: &str = "trial";
/// Most bytes of one.
const BYTES_MAX: usize = 1 << 20;
/// So many are kept, and the last good one: the last ones decide, and the others are for people.
const KEPT: usize = 12;

/// A restore that was tried.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trial {
    /// The backup.
    pub backup: String,
    /// Who tried.
    pub member: String,
    /// When it began.
    pub began: WallMillis,
    /// When it ended.
    pub ended: WallMillis,
    /// Up to where the log was replayed.
    pub until: (Timeline, Lsn),
    /// What was looked at, besides that every block and the whole log are there.
    #[serde(default)]
    pub checked: Vec<String>,
    /// What is wrong; `None` if all is well.
    #[serde(default)]
    pub damage: Option<String>,
}

impl Trial {
    /// A successful test restore of `backup`.
    #[cfg(test)]
    pub(crate) fn passed(backup: &str, ended: WallMillis) -> Self {
        Self {
            backup: backup.to_owned(),
            member: "a".to_owned(),
            began: ended,
            ended,
            until: (Timeline(1), Lsn(7)),
            checked: Vec::new(),
            damage: None,
        }
    }

    /// Tells all members.
    ///
    /// # Errors
    /// Nobody knows of it then.
    pub async fn create(&self, sites: &Sites, seal: &Seal) -> Result<(), Error> {
        let name = self.name();
        let text = serde_json::to_vec(self).expect("it has texts and numbers only");
        sites.create(&name, seal.close(&name, &text).into()).await?;
        let mut all = sites.list(FOLDER, "").await?;
        all.truncate(all.len().saturating_sub(KEPT));
        if all.is_empty() {
            return Ok(());
        }
        // Its backup stays for as long as it does.
        let good = read(sites, seal).await?.into_iter().rfind(|trial| trial.damage.is_none());
        let good = good.map(|trial| trial.name());
        let old = all.into_iter().map(|object| object.name);
        sites.remove(&old.filter(|name| Some(name) != good.as_ref()).collect::<Vec<_>>()).await
    }

    fn name(&self) -> String {
        format!("{FOLDER}/{:013}-{}", self.ended.0, self.member)
    }
}

/// All that are known, the newest last.
///
/// # Errors
/// It is not known which there are.
pub async fn read(sites: &Sites, seal: &Seal) -> Result<Vec<Trial>, Error> {
    // After the loss of one site the other is enough.
    let (there, _) = sites.answering().await?;
    let mut trials = Vec::new();
    for object in there.list(FOLDER, "").await? {
        let text = match sites.open_sealed(seal, &object.name, BYTES_MAX).await {
            // One that cannot be read proves nothing.
            Err(Error::Damaged { .. }) => None,
            read => read?,
        };
        trials.extend(text.and_then(|text| serde_json::from_slice::<Trial>(&text).ok()));
    }
    Ok(trials)
}

/// The backups whose last trial has failed. The newest trial is the last.
pub fn failed(trials: &[Trial]) -> BTreeSet<String> {
    let mut failed = BTreeSet::new();
    for trial in trials {
        match trial.damage {
            Some(_) => failed.insert(trial.backup.clone()),
            None => failed.remove(&trial.backup),
        };
    }
    failed
}

/// What follows from the trials until now.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The last backup that was proven, and when.
    pub verified: Option<(String, WallMillis)>,
    /// What is wrong, and what happens about it.
    pub damage: Option<String>,
    /// Whether the next base backup must refer to nothing that is there, and cannot wait.
    pub anew: bool,
    /// Since when a restore is to be tried; in the future if it is not due yet. `None` if there is nothing to try, or
    /// nobody wants to.
    pub due: Option<WallMillis>,
}

/// Judges the trials, the newest last, by the newest base backup.
pub fn judge(trials: &[Trial], newest: Option<&Summary>, every: Option<Duration>) -> Verdict {
    let good = trials.iter().rfind(|trial| trial.damage.is_none());
    let verified = good.map(|trial| (trial.backup.clone(), trial.ended));
    let later = |at: WallMillis, time: Duration| {
        WallMillis(at.0.saturating_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX)))
    };
    let due = newest.zip(every);
    let Some(last) = trials.last() else {
        return Verdict {
            verified,
            due: due.map(|(newest, _)| newest.ended),
            ..Verdict::default()
        };
    };
    let Some(what) = &last.damage else {
        let due = due.map(|(_, every)| later(last.ended, every));
        return Verdict { verified, due, ..Verdict::default() };
    };
    // One that was taken anew shows whether the backup was damaged, or the data itself is.
    let since = newest.filter(|newest| newest.began > last.began);
    let first = trials.iter().rev().nth(1).is_none_or(|before| before.damage.is_none());
    let next = match (first, since.is_some()) {
        (true, false) => "the next base backup is taken anew",
        (true, true) => "a new one was taken, and will be tried",
        (false, _) => {
            "so did the one before, and this backup was taken anew: see whether the data itself is damaged, with \
             pg_amcheck on each member"
        }
    };
    let (backup, member) = (&last.backup, &last.member);
    let damage = format!("a trial restore of backup {backup} on {member} failed: {what}; {next}");
    let due = since.zip(every).map(|(newest, every)| match first {
        true => newest.ended,
        false => newest.ended.max(later(last.ended, every)),
    });
    Verdict { verified, damage: Some(damage), anew: first && since.is_none(), due }
}

#[cfg(test)]
mod tests {
    use quorate_domain::types::SystemId;

    use super::*;

    const EVERY: Duration = Duration::from_millis(100);

    fn trial(at: u64, damage: Option<&str>) -> Trial {
        let passed = Trial::passed(&format!("b{at}"), WallMillis(at + 5));
        Trial { began: WallMillis(at), damage: damage.map(str::to_owned), ..passed }
    }

    fn backup(at: u64) -> Summary {
        Summary {
            id: format!("b{at}"),
            label: String::new(),
            system: SystemId(1),
            version: 150_000,
            standby: false,
            timeline: Timeline(1),
            start: Lsn(1),
            stop_timeline: Timeline(1),
            stop: Lsn(2),
            began: WallMillis(at),
            ended: WallMillis(at + 5),
            next_xid: 3,
            data_bytes: 0,
            new_bytes: 0,
            damaged: Vec::new(),
        }
    }

    #[test]
    fn what_a_trial_means_for_the_next_backup_and_the_next_trial() {
        let (good, bad) = (|at| trial(at, None), |at| trial(at, Some("no log")));
        // Trials, the newest backup, and then: what was verified, whether to take one anew, and when to try.
        let cases = [
            (vec![], None, None, false, None),
            (vec![], Some(10), None, false, Some(15)),
            (vec![good(20)], Some(10), Some("b20"), false, Some(125)),
            (vec![good(20)], Some(30), Some("b20"), false, Some(125)),
            // At once, and then it is tried at once.
            (vec![good(20), bad(130)], Some(120), Some("b20"), true, None),
            (vec![good(20), bad(130)], Some(140), Some("b20"), false, Some(145)),
            // That did not help: no more often than usual from now on.
            (vec![bad(130), bad(150)], Some(140), None, false, None),
            (vec![bad(130), bad(150)], Some(240), None, false, Some(255)),
            (vec![bad(130), good(150)], Some(140), Some("b150"), false, Some(255)),
        ];
        for (trials, newest, verified, anew, due) in cases {
            let newest = newest.map(backup);
            let found = judge(&trials, newest.as_ref(), Some(EVERY));
            let is = (
                found.verified.as_ref().map(|(id, _)| id.as_str()),
                found.anew,
                found.due.map(|at| at.0),
            );
            assert_eq!(is, (verified, anew, due), "{trials:?} {newest:?}");
            let is_bad = trials.last().is_some_and(|last| last.damage.is_some());
            assert_eq!(found.damage.is_some(), is_bad);
            assert_eq!(judge(&trials, newest.as_ref(), None).due, None);
        }
    }

    #[tokio::test]
    async fn all_members_know_the_last_ones() {
        let dir = tempfile::tempdir().unwrap();
        let (sites, seal) = (Sites::directory(dir.path()).unwrap(), Seal::new(&[7; 32]));
        let all: Vec<_> = (1..=14).map(|at| trial(at, (at == 14).then_some("spoiled"))).collect();
        for trial in &all {
            trial.create(&sites, &seal).await.unwrap();
        }
        assert_eq!(read(&sites, &seal).await.unwrap(), all[2..]);
        assert_eq!(failed(&all), ["b14".to_owned()].into());
        // However many fail after it.
        for at in 15..30 {
            trial(at, Some("spoiled")).create(&sites, &seal).await.unwrap();
        }
        let left = read(&sites, &seal).await.unwrap();
        assert_eq!((left.len(), &left[0]), (KEPT + 1, &all[12]));
    }
}
