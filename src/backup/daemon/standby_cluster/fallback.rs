//! Keeps a member replaying if PostgreSQL does not start with the primary cluster's parameters, for
//! example on a smaller host.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::backoff;
use tokio::time::Instant;

/// Bounds of the backoff before the cluster's parameters are tried again.
const BACKOFF_MIN: Duration = Duration::from_secs(30);
const BACKOFF_MAX: Duration = Duration::from_secs(3600);

/// The settings that each further failed start overrides.
const STEPS: [&[(&str, &str)]; 2] = [
    &[
        ("listen_addresses", ""),
        ("ssl", "off"),
        ("shared_buffers", "128MB"),
        ("huge_pages", "off"),
        ("wal_buffers", "-1"),
    ],
    &[("shared_preload_libraries", ""), ("session_preload_libraries", "")],
];

#[derive(Debug, Default)]
pub(super) struct SettingsFallback {
    steps: usize,
    failures: u32,
    retry_at: Option<Instant>,
}

impl SettingsFallback {
    /// Returns the overrides for the next start. A member that does not know the primary cluster's
    /// access rules serves no reads either.
    pub(super) fn overrides(&self, knows_rules: bool) -> BTreeMap<String, String> {
        let steps = STEPS.into_iter().take(self.steps.max(usize::from(!knows_rules)));
        steps.flatten().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    /// Overrides more settings after a failed start. Returns `false` if none are left.
    pub(super) fn reduce(&mut self, now: Instant) -> bool {
        self.retry_at = Some(now + backoff::exponential(BACKOFF_MIN, BACKOFF_MAX, self.failures));
        self.failures = self.failures.saturating_add(1);
        self.steps += 1;
        self.steps <= STEPS.len()
    }

    /// Drops the overrides if another attempt is due, or the parameters have changed.
    pub(super) fn retry(&mut self, has_changed: bool, now: Instant) -> bool {
        let is_due = has_changed || self.retry_at.is_none_or(|at| at <= now);
        if is_due {
            self.steps = 0;
        }
        is_due
    }
}
