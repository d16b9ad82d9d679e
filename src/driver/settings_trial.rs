//! State machine that validates the operator's settings and falls back to the last known-good ones.
//!
//! It does no I/O and reads no clock. Settings are rejected by a syntax check, by `postgres -C`, by
//! a new file error after a reload, or by experiment: the server exited twice with a fatal error
//! before it accepted connections, and then started with other settings.
//!
//! A reload does not prove that settings are good. With `ssl = on` and no certificate it only logs
//! an error, but the next start fails. The settings of the last successful start are therefore
//! saved as well.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use quorate_domain::specification::{RefusedSpec, SettingsReport};
use quorate_domain::state::ClusterSpec;
use quorate_postgres::settings_view::FileError;
use serde::{Deserialize, Serialize};

/// Consecutive failed starts with new settings after which the last known-good ones are tried.
const DEATHS_MAX: u32 = 2;
/// Maximum number of remembered settings that failed to start.
const DEAD_MAX: usize = 4;
/// Interval at which settings that were rejected before use are validated again.
const JUDGE_AGAIN: Duration = Duration::from_secs(20);

/// The operator's settings: the parts of the cluster configuration that PostgreSQL reads.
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

    /// Returns the parameter that `message` mentions, or an empty string.
    pub(super) fn named(&self, message: &str) -> String {
        let words = |c: char| !(c.is_ascii_alphanumeric() || "_.$".contains(c));
        let message = message.to_ascii_lowercase();
        let mut named = message.split(words).map(|word| word.trim_end_matches('.'));
        let found = named.find(|word| self.parameters.keys().any(|k| k.eq_ignore_ascii_case(word)));
        found.unwrap_or_default().to_owned()
    }
}

/// Settings that PostgreSQL ran with while no restart was pending.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Good {
    pub revision: u64,
    #[serde(rename = "operator")]
    pub settings: ServerSettings,
    /// File errors that PostgreSQL reported despite accepting the settings.
    #[serde(default)]
    remarks: BTreeSet<String>,
}

impl Good {
    pub(super) fn new(revision: u64, settings: ServerSettings) -> Self {
        Self { revision, settings, remarks: BTreeSet::new() }
    }
}

/// Persistent validation state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Kept {
    /// Last settings that a running server accepted.
    #[serde(default)]
    pub good: Option<Good>,
    /// Last settings with which a postmaster started successfully. The revision is 0 if unknown.
    #[serde(default)]
    started: Option<Good>,
    /// Data directory that was last discarded because PostgreSQL failed to start from it. Cleared
    /// once a server responds. It is identified by the inode of `global`, which no clone shares.
    #[serde(default)]
    pub given_up: Option<u64>,
}

/// Settings with which the server exited before it accepted connections.
#[derive(Debug, Clone)]
struct Death {
    settings: ServerSettings,
    /// Number of failures since a server last responded.
    times: u32,
    /// The last fatal error.
    words: String,
}

impl Death {
    fn verdict(&self) -> Verdict {
        let why = format!("PostgreSQL does not start with it: {}", self.words);
        Verdict { setting: self.settings.named(&self.words), why }
    }
}

/// Reason for rejecting settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Verdict {
    pub setting: String,
    pub why: String,
}

/// Validation state of the operator's settings.
#[derive(Default)]
pub(super) struct SettingsTrial {
    /// Persistent state, once loaded.
    pub kept: Option<Kept>,
    /// Whether the last server was killed. If so it logged no fatal error, and earlier errors are
    /// not the cause.
    pub killed: bool,
    /// Settings last validated before use, and the rejection, if any.
    judged: Option<(ServerSettings, Option<Verdict>)>,
    /// Time of that validation.
    judged_at: Option<Instant>,
    /// Settings whose validation did not complete, and the reason.
    unknown: Option<(ServerSettings, String)>,
    /// Settings that a running or starting PostgreSQL rejected.
    refused: Option<(ServerSettings, Verdict)>,
    /// Settings that the server was started with.
    started_with: Option<ServerSettings>,
    /// Failed starts since the server last responded.
    deaths: Vec<Death>,
    /// Settings that were checked after a reload, and the file errors found.
    checked: Option<(ServerSettings, BTreeSet<String>)>,
    /// File errors that existed just before new settings were written.
    before: BTreeSet<String>,
}

/// Queries.
impl SettingsTrial {
    fn good(&self) -> Option<&Good> {
        self.kept.as_ref()?.good.as_ref()
    }

    /// Returns other settings that have worked before, best first.
    pub(super) fn others<'a, 'w>(
        &'a self,
        wanted: &'w ServerSettings,
    ) -> impl Iterator<Item = &'a Good> + use<'a, 'w> {
        let kept = self.kept.iter().flat_map(|k| k.good.iter().chain(&k.started));
        kept.filter(move |good| good.settings != *wanted)
    }

    /// Returns the `wal_level` that the running server was started with, if known.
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

    /// Returns the settings to fall back to if `wanted` is rejected.
    fn way_back(&self, wanted: &ServerSettings) -> Option<&Good> {
        let usable = |g: &&Good| self.death(&g.settings).is_none() && !self.is_refused(&g.settings);
        self.others(wanted).find(usable)
    }

    /// Returns the known reason not to use these settings, without querying PostgreSQL.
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

    /// Returns why the validation of these settings did not complete.
    pub(super) fn unknown(&self, wanted: &ServerSettings) -> Option<&str> {
        self.unknown.as_ref().filter(|(of, _)| of == wanted).map(|(_, why)| why.as_str())
    }
}

/// Validation before use.
impl SettingsTrial {
    /// Checks whether a rejection should be reevaluated. A missing file may have been installed on
    /// this node since.
    pub(super) fn is_stale(&self, wanted: &ServerSettings, now: Instant) -> bool {
        let refused = self.judged.as_ref().is_some_and(|(j, v)| j == wanted && v.is_some());
        let again = |at| now.saturating_duration_since(at) >= JUDGE_AGAIN;
        refused && self.judged_at.is_none_or(again)
    }

    /// Checks whether these settings were validated before use.
    pub(super) fn is_judged(&self, wanted: &ServerSettings) -> bool {
        self.judged.as_ref().is_some_and(|(judged, _)| judged == wanted)
    }

    /// Records the result of a validation before use. Returns the reason for a new rejection.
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

    /// Chooses the settings to write, after the validation of `wanted` has completed or failed.
    /// `installed` is what the files were last written from, and `None` means their current
    /// content. An incomplete validation is not an approval, so the files then stay unchanged.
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
            // If no other settings have ever worked, there is nothing to keep.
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

/// Starts and failed starts.
impl SettingsTrial {
    /// Records a start with these settings.
    pub(super) fn begin(&mut self, settings: ServerSettings) {
        (self.started_with, self.killed, self.checked) = (Some(settings), false, None);
    }

    /// Records a failed start whose fatal error points to the settings.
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

    /// Checks whether the settings may have caused the failed start, that is, whether others are
    /// left to try.
    pub(super) fn may_be_to_blame(&self) -> bool {
        let Some(died) = &self.started_with else { return false };
        let times = |o: &ServerSettings| {
            self.deaths.iter().find(|d| d.settings == *o).map_or(0, |d| d.times)
        };
        // The last failure is counted only when the next start begins.
        times(died) + 1 < DEATHS_MAX && self.others(died).next().is_some()
            || self.others(died).any(|g| times(&g.settings) < DEATHS_MAX)
    }

    /// Records that the server responds and runs with `running`. Returns whether the persistent
    /// state has changed.
    pub(super) fn answered(&mut self, wanted: &Good, running: &ServerSettings) -> bool {
        let settled = self.settle(running);
        let given_up = self.kept.as_ref().is_some_and(|kept| kept.given_up.is_some());
        self.note_answer(wanted) || settled || given_up
    }

    /// Rejects the settings that failed to start, now that a start with other settings has
    /// succeeded. Returns whether the persistent state has changed.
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
                // They survived a reload, but fail at startup.
                kept.good = kept.started.clone().filter(|s| s.settings != death.settings);
                changed = true;
            }
            self.refused = Some((death.settings.clone(), death.verdict()));
        }
        changed
    }

    /// Records the settings of a successful start. Returns whether they have changed.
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

/// Checks on the running server.
impl SettingsTrial {
    /// Checks whether these settings were verified on the running server.
    pub(super) fn is_checked(&self, running: &ServerSettings) -> bool {
        self.checked.as_ref().is_some_and(|(of, _)| of == running)
    }

    /// Records the errors in the current files before new ones are written, so that the new
    /// settings are not blamed for them.
    pub(super) fn note_before(&mut self, found: &[FileError]) {
        self.before = found.iter().map(FileError::text).collect();
    }

    /// Records the file errors and any lockout for newly loaded settings. Returns the reason to
    /// roll them back.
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

    /// Records that the server rejects these settings. Returns the ones to fall back to.
    pub(super) fn refuse(
        &mut self,
        running: &ServerSettings,
        verdict: Verdict,
    ) -> Option<ServerSettings> {
        self.refused = Some((running.clone(), verdict));
        self.way_back(running).map(|good| good.settings.clone())
    }

    /// Checks whether these settings may be blocking all sessions while a fallback exists.
    pub(super) fn may_lock_out(&self, running: &ServerSettings) -> bool {
        let worked = self.is_checked(running) && !self.is_refused(running);
        !worked && self.way_back(running).is_some()
    }

    /// Fills `report` with the revision in effect and any rejection of `wanted`. Returns new
    /// known-good settings to save. `settled` is whether no reload or restart is pending.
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
