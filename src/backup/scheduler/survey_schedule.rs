//! Decides when a member surveys the backup repositories, that is, reads their current state. A
//! survey costs about ten requests plus one per backup.

use std::time::Duration;

use tokio::time::Instant;

/// Minimum and maximum interval between repository surveys while work is urgent. The interval grows
/// because a first backup can take hours.
const RETRY_INTERVAL_MIN: Duration = Duration::from_secs(5);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Maximum time between two surveys of the backup repositories.
pub(super) const SURVEY_INTERVAL_MAX: Duration = Duration::from_secs(24 * 3600);

/// Decides when one member next surveys the backup repositories.
#[derive(Debug, Default)]
pub(super) struct SurveySchedule {
    /// Start of the last repository survey; `None` if a new one is requested.
    started: Option<Instant>,
    /// Since when the repositories must be polled frequently, because it could be this member's
    /// turn to start a backup or test restore at any moment.
    urgent_since: Option<Instant>,
    /// When the state of the repositories is next read, provided that members notify each other of
    /// their changes; `None` to retry soon.
    planned: Option<Instant>,
}

impl SurveySchedule {
    /// Requests that the state of the backup repositories is read again without delay.
    pub(super) fn request(&mut self) {
        self.started = None;
    }

    pub(super) fn mark_started(&mut self) {
        self.started = Some(Instant::now());
    }

    /// Plans the next survey of the backup repositories from the result of the last one.
    pub(super) fn plan(&mut self, is_urgent: bool, next: Option<Duration>) {
        self.urgent_since = is_urgent.then(|| self.urgent_since.unwrap_or_else(Instant::now));
        self.planned = next.map(|next| Instant::now() + next.min(SURVEY_INTERVAL_MAX));
    }

    /// Checks whether it is time to reread the state of the backup repositories. `poll_interval` is
    /// `None` while members notify each other of their changes.
    pub(super) fn is_due(&self, poll_interval: Option<Duration>) -> bool {
        let Some(started) = self.started else { return true };
        let urgent_for = self.urgent_since.map(|since| since.elapsed());
        let retry =
            (urgent_for.unwrap_or_default() / 60).clamp(RETRY_INTERVAL_MIN, RETRY_INTERVAL_MAX);
        match (self.planned, poll_interval) {
            (None, _) => started.elapsed() > retry,
            (Some(planned), None) => Instant::now() >= planned,
            (Some(_), Some(_)) if urgent_for.is_some() => started.elapsed() > retry,
            (Some(_), Some(interval)) => started.elapsed() > interval,
        }
    }
}
