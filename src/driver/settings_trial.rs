//! Which part of the operator's settings is tried, good, refused or dead.
//!
//! Owns that judgement and what is remembered for it: it does no I/O, and reads no clock. A part is
//! refused by its form, by `postgres -C`, by what PostgreSQL says of its files after a reload and had not
//! said before, or by experiment: the server died twice before it answered, with last words in its log,
//! and another part made it answer.
//!
//! A reload does not prove a part: with `ssl = on` and no certificate it only logs, and the next
//! start fails. So the part of the last start that was answered is kept beside it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use quorate_domain::specification::{RefusedSpec, SettingsReport};
use quorate_domain::state::ClusterSpec;
use quorate_postgres::settings_view::FileError;
use serde::{Deserialize, Serialize};

/// So often in a row a server has to die with new settings until the last good ones are tried.
const DEATHS_MAX: u32 = 2;
/// So many parts with which it died are remembered.
const DEAD_MAX: usize = 4;
/// How often a part that was refused before its use is judged anew.
const JUDGE_AGAIN: Duration = Duration::from_secs(20);

/// What PostgreSQL reads of a specification.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ServerSettings {
    pub parameters: BTreeMap<String, String>,
    pub hba: Vec<String>,
    pub ident: Vec<String>,
}

impl ServerSettings {
    pub(super) fn of(spec: &ClusterSpec) -> Self {
        let ClusterSpec { parameters, hba, ident, .. } = spec.clone();
        Self { parameters, hba, ident }
    }

    /// The parameter that a message names; empty where it names none.
    pub(super) fn named(&self, message: &str) -> String {
        let words = |c: char| !(c.is_ascii_alphanumeric() || "_.$".contains(c));
        let message = message.to_ascii_lowercase();
        let mut named = message.split(words).map(|word| word.trim_end_matches('.'));
        let found = named.find(|word| self.parameters.keys().any(|k| k.eq_ignore_ascii_case(word)));
        found.unwrap_or_default().to_owned()
    }
}

/// A part that PostgreSQL ran with, with nothing waiting for a restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Good {
    pub revision: u64,
    #[serde(rename = "operator")]
    pub settings: ServerSettings,
    /// What PostgreSQL said of its files all the same.
    #[serde(default)]
    remarks: BTreeSet<String>,
}

impl Good {
    pub(super) fn new(revision: u64, settings: ServerSettings) -> Self {
        Self { revision, settings, remarks: BTreeSet::new() }
    }
}

/// What is remembered on disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Kept {
    /// The last part that a running server took.
    #[serde(default)]
    pub good: Option<Good>,
    /// The last part that a postmaster was started with, and answered. Its revision is 0 where that
    /// is not known.
    #[serde(default)]
    started: Option<Good>,
    /// The data directory that was given up last since PostgreSQL did not start from it, until a
    /// server has answered: by the inode of its `global`, which no copy has in common with it.
    #[serde(default)]
    pub given_up: Option<u64>,
}

/// A part with which a server died before it answered.
#[derive(Debug, Clone)]
struct Death {
    settings: ServerSettings,
    /// How often since a server answered.
    times: u32,
    /// Its last words.
    words: String,
}

impl Death {
    fn verdict(&self) -> Verdict {
        let why = format!("PostgreSQL does not start with it: {}", self.words);
        Verdict { setting: self.settings.named(&self.words), why }
    }
}

/// Why a part is not taken.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Verdict {
    pub setting: String,
    pub why: String,
}

/// What is known of the operator's parts.
#[derive(Default)]
pub(super) struct SettingsTrial {
    /// What is on disk, once it was looked for.
    pub kept: Option<Kept>,
    /// Whether the last server was killed: it had no last words, and what it said before is not why.
    pub killed: bool,
    /// The part last judged before use, and the verdict.
    judged: Option<(ServerSettings, Option<Verdict>)>,
    /// When that was.
    judged_at: Option<Instant>,
    /// The part of which it could not be found out, and why not.
    unknown: Option<(ServerSettings, String)>,
    /// A part that PostgreSQL was seen to refuse.
    refused: Option<(ServerSettings, Verdict)>,
    /// What the tree was started with.
    started_with: Option<ServerSettings>,
    /// With what it died since it answered last.
    deaths: Vec<Death>,
    /// The part whose files PostgreSQL was asked about after a reload, and what it said.
    checked: Option<(ServerSettings, BTreeSet<String>)>,
    /// What it said of the files right before another part was written.
    before: BTreeSet<String>,
}

/// What is known.
impl SettingsTrial {
    fn good(&self) -> Option<&Good> {
        self.kept.as_ref()?.good.as_ref()
    }

    /// Parts that worked once, the best first.
    pub(super) fn others<'a, 'w>(
        &'a self,
        wanted: &'w ServerSettings,
    ) -> impl Iterator<Item = &'a Good> + use<'a, 'w> {
        let kept = self.kept.iter().flat_map(|k| k.good.iter().chain(&k.started));
        kept.filter(move |good| good.settings != *wanted)
    }

    /// `wal_level` of the running server, by what it was started with; `None` where that is not known.
    pub(super) fn running_level(&self) -> Option<String> {
        let kept = || self.kept.as_ref()?.started.as_ref().map(|started| &started.settings);
        let started = self.started_with.as_ref().or_else(kept)?;
        let level = started.parameters.iter().find(|(k, _)| k.eq_ignore_ascii_case("wal_level"));
        Some(level.map_or("replica", |(_, level)| level).to_owned())
    }

    fn death(&self, settings: &ServerSettings) -> Option<&Death> {
        self.deaths.iter().find(|d| d.settings == *settings && d.times >= DEATHS_MAX)
    }

    fn is_refused(&self, settings: &ServerSettings) -> bool {
        self.refused.as_ref().is_some_and(|(refused, _)| refused == settings)
    }

    /// The part to go back to from one that is refused.
    fn way_back(&self, wanted: &ServerSettings) -> Option<&Good> {
        let usable = |g: &&Good| self.death(&g.settings).is_none() && !self.is_refused(&g.settings);
        self.others(wanted).find(usable)
    }

    /// Why this part is not to be used, as far as known without asking.
    pub(super) fn verdict(&self, wanted: &ServerSettings) -> Option<Verdict> {
        if let Some((refused, verdict)) = &self.refused
            && refused == wanted
        {
            return Some(verdict.clone());
        }
        if let Some(death) = self.death(wanted)
            && self.way_back(wanted).is_some()
        {
            return Some(death.verdict());
        }
        self.judged.as_ref().filter(|(judged, _)| judged == wanted).and_then(|(_, v)| v.clone())
    }

    /// Why it could not be found out whether PostgreSQL takes this part.
    pub(super) fn unknown(&self, wanted: &ServerSettings) -> Option<&str> {
        self.unknown.as_ref().filter(|(of, _)| of == wanted).map(|(_, why)| why.as_str())
    }
}

/// Before a part is used.
impl SettingsTrial {
    /// Whether the verdict from before its use may have changed: what was missing on this node can
    /// have been installed since.
    pub(super) fn is_stale(&self, wanted: &ServerSettings, now: Instant) -> bool {
        let refused = self.judged.as_ref().is_some_and(|(j, v)| j == wanted && v.is_some());
        let again = |at| now.saturating_duration_since(at) >= JUDGE_AGAIN;
        refused && self.judged_at.is_none_or(again)
    }

    /// Whether there is a verdict from before its use.
    pub(super) fn is_judged(&self, wanted: &ServerSettings) -> bool {
        self.judged.as_ref().is_some_and(|(judged, _)| judged == wanted)
    }

    /// Takes the verdict from before its use. Returns why it is refused, where that is news.
    pub(super) fn judge(
        &mut self,
        wanted: &ServerSettings,
        verdict: Option<Verdict>,
        now: Instant,
    ) -> Option<String> {
        let before = self.judged.take().filter(|(judged, _)| judged == wanted);
        let news = verdict.clone().filter(|v| before.and_then(|(_, v)| v).as_ref() != Some(v));
        (self.judged, self.judged_at) = (Some((wanted.clone(), verdict)), Some(now));
        news.map(|verdict| verdict.why)
    }

    /// The part that the files are to have, once `wanted` was judged or could not be. `None` is what lies
    /// in them; `installed` what they were last made from. What is not found out is no approval: then
    /// they stay as they are.
    pub(super) fn choose(
        &mut self,
        wanted: &ServerSettings,
        judged: Result<(), String>,
        installed: Option<ServerSettings>,
    ) -> Option<ServerSettings> {
        let why = judged.err().filter(|_| !self.is_judged(wanted));
        self.unknown = why.map(|why| (wanted.clone(), why));
        if self.verdict(wanted).is_none() {
            let ran = self.good().is_some_and(|good| good.settings == *wanted);
            // Where no other part has ever worked there is nothing to stay with.
            let first = installed.is_none() && self.way_back(wanted).is_none();
            if self.unknown.is_none() || ran || first {
                self.unknown = None;
                return Some(wanted.clone());
            }
            if installed.is_some() {
                return installed;
            }
        }
        self.way_back(wanted).map(|good| good.settings.clone()).or(installed)
    }
}

/// Starts and deaths.
impl SettingsTrial {
    /// The tree is started with this.
    pub(super) fn begin(&mut self, settings: ServerSettings) {
        (self.started_with, self.killed, self.checked) = (Some(settings), false, None);
    }

    /// The tree died before it answered, and its last words blame what it was started with.
    pub(super) fn count_death(&mut self, words: String) {
        let Some(settings) = self.started_with.clone() else { return };
        match self.deaths.iter_mut().find(|d| d.settings == settings) {
            Some(death) => (death.times, death.words) = (death.times.saturating_add(1), words),
            None => {
                if self.deaths.len() >= DEAD_MAX {
                    self.deaths.remove(0);
                }
                self.deaths.push(Death { settings, times: 1, words });
            }
        }
    }

    /// Whether settings can be why the tree died: another part is left to try.
    pub(super) fn may_be_to_blame(&self) -> bool {
        let Some(died) = &self.started_with else { return false };
        let times = |o: &ServerSettings| {
            self.deaths.iter().find(|d| d.settings == *o).map_or(0, |d| d.times)
        };
        // The last death is counted when the next start begins.
        times(died) + 1 < DEATHS_MAX && self.others(died).next().is_some()
            || self.others(died).any(|g| times(&g.settings) < DEATHS_MAX)
    }

    /// The server answers, and runs with `running`. Returns whether what is kept has changed.
    pub(super) fn answered(&mut self, wanted: &Good, running: &ServerSettings) -> bool {
        let settled = self.settle(running);
        let given_up = self.kept.as_ref().is_some_and(|kept| kept.given_up.is_some());
        self.note_answer(wanted) || settled || given_up
    }

    /// A server that answers with what it was started with, after others died with other parts, has
    /// shown which of them are wrong. Returns whether what is kept has changed.
    fn settle(&mut self, running: &ServerSettings) -> bool {
        if self.started_with.as_ref() != Some(running) {
            return false;
        }
        let deaths = std::mem::take(&mut self.deaths);
        let wrong = deaths.into_iter().filter(|d| d.settings != *running && d.times >= DEATHS_MAX);
        let mut changed = false;
        for death in wrong {
            if let Some(kept) = &mut self.kept
                && kept.good.as_ref().is_some_and(|good| good.settings == death.settings)
            {
                // A reload took it, and no start does.
                kept.good = kept.started.clone().filter(|s| s.settings != death.settings);
                changed = true;
            }
            self.refused = Some((death.settings.clone(), death.verdict()));
        }
        changed
    }

    /// Notes that what the tree was started with has answered. Returns whether that is news.
    fn note_answer(&mut self, wanted: &Good) -> bool {
        let Some(settings) = self.started_with.clone() else { return false };
        let Some(kept) = &mut self.kept else { return false };
        let known = |g: &&Good| g.settings == settings;
        let known = kept.good.iter().chain(&kept.started).find(known);
        let revision = match settings == wanted.settings {
            true => wanted.revision,
            false => known.map_or(0, |g| g.revision),
        };
        let started = Some(Good::new(revision, settings));
        let news = kept.started != started;
        kept.started = started;
        news
    }
}

/// What the running server says.
impl SettingsTrial {
    /// Whether it was asked what it says of this part.
    pub(super) fn is_checked(&self, running: &ServerSettings) -> bool {
        self.checked.as_ref().is_some_and(|(of, _)| of == running)
    }

    /// Notes what it says of the files that are there, before others are written: that is no fault of
    /// theirs.
    pub(super) fn note_before(&mut self, found: &[FileError]) {
        self.before = found.iter().map(FileError::text).collect();
    }

    /// Takes what it says of a part that it has read for the first time, and why it takes no connections
    /// with it. Returns why that part is to be taken back.
    pub(super) fn check(
        &mut self,
        running: &ServerSettings,
        found: Vec<FileError>,
        locked_out: Option<Verdict>,
    ) -> Option<Verdict> {
        self.checked = Some((running.clone(), found.iter().map(FileError::text).collect()));
        let back = self.way_back(running)?;
        let old = |text: &String| back.remarks.contains(text) || self.before.contains(text);
        let new = found.into_iter().find(|f| !old(&f.text()));
        locked_out.or(new.map(|f| Verdict { why: f.text(), setting: f.setting }))
    }

    /// It refuses this part. Returns the one to go back to.
    pub(super) fn refuse(
        &mut self,
        running: &ServerSettings,
        verdict: Verdict,
    ) -> Option<ServerSettings> {
        self.refused = Some((running.clone(), verdict));
        self.way_back(running).map(|good| good.settings.clone())
    }

    /// Whether this part can be why no session can be had, and there is another.
    pub(super) fn may_lock_out(&self, running: &ServerSettings) -> bool {
        let worked = self.is_checked(running) && !self.is_refused(running);
        !worked && self.way_back(running).is_some()
    }

    /// Says in `report` what of `wanted` runs and what is refused. Returns the part to keep as good, where
    /// that is news; `settled` is whether nothing waits for a reload or a restart.
    pub(super) fn report(
        &self,
        wanted: &Good,
        running: &ServerSettings,
        settled: bool,
        report: &mut SettingsReport,
    ) -> Option<Good> {
        let good = self.good();
        if *running == wanted.settings {
            report.revision = wanted.revision;
        } else if let Some(good) = good.filter(|good| good.settings == *running) {
            report.revision = good.revision;
        }
        let refused = self.verdict(&wanted.settings).map(|Verdict { setting, why }| RefusedSpec {
            revision: wanted.revision,
            last_good: good.map_or(0, |good| good.revision),
            setting,
            why,
        });
        report.refused = refused;
        let checked = self.checked.as_ref().filter(|(of, _)| of == running);
        let remarks = checked.map(|(_, said)| said.clone()).unwrap_or_default();
        let new = Good { remarks, ..wanted.clone() };
        let settled = settled && *running == wanted.settings && report.refused.is_none();
        (settled && good != Some(&new)).then_some(new)
    }
}

#[cfg(test)]
mod tests;
