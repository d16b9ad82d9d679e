//! Remembers failed `pg_basebackup` attempts, so that a source that keeps failing is not tried
//! again right away.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::backoff;
use quorate_types::{BootTime, Epoch, MemberName};

const RETRY_BACKOFF_MIN: Duration = Duration::from_secs(10);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(300);
/// Maximum backoff after a long-running `pg_basebackup` attempt failed. It is capped because
/// commits may be waiting for this member.
const LONG_ATTEMPT_BACKOFF_MAX: Duration = Duration::from_secs(900);
/// Number of failed `pg_basebackup` attempts after which a source is avoided even if the errors
/// differ.
const ATTEMPTS_MAX: u32 = 4;

/// The failed `pg_basebackup` attempts, by source, within one epoch and one `hactl reinit`.
#[derive(Debug, Default)]
pub(super) struct CopyFailures {
    scope: (Epoch, Option<u64>),
    sources: BTreeMap<MemberName, SourceFailures>,
}

#[derive(Debug, Default)]
struct SourceFailures {
    error: String,
    attempts: u32,
    /// Number of failed base backups since the source was classified as failing persistently,
    /// including the failure that caused that.
    repeats: u32,
    failed_at: BootTime,
    retry_at: BootTime,
}

impl CopyFailures {
    /// Forgets all `pg_basebackup` failures if the primary has changed or the operator has run
    /// `hactl reinit` again.
    pub(super) fn enter(&mut self, epoch: Epoch, operation: Option<u64>) {
        if self.scope != (epoch, operation) {
            *self = Self { scope: (epoch, operation), sources: BTreeMap::new() };
        }
    }

    pub(super) fn record(
        &mut self,
        source: &MemberName,
        error: &str,
        took: Duration,
        now: BootTime,
    ) {
        // Process IDs, LSNs and block numbers differ between attempts.
        let strip_digits = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
        let failures = self.sources.entry(source.clone()).or_default();
        failures.attempts += 1;
        if strip_digits(&failures.error) == strip_digits(error) || failures.attempts >= ATTEMPTS_MAX
        {
            let delay =
                backoff::exponential(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX, failures.repeats);
            // A long attempt has put load on the source, so wait longer.
            let cooldown = took.saturating_mul(4).min(LONG_ATTEMPT_BACKOFF_MAX);
            failures.retry_at = now.plus(delay.max(cooldown));
            failures.repeats += 1;
        }
        (failures.error, failures.failed_at) = (error.to_owned(), now);
    }

    /// Checks whether `pg_basebackup` from `source` has failed twice with the same error, or too
    /// often.
    pub(super) fn is_persistent(&self, source: &MemberName) -> bool {
        self.sources.get(source).is_some_and(|failures| failures.repeats > 0)
    }

    pub(super) fn is_backing_off(&self, source: &MemberName, now: BootTime) -> bool {
        self.sources.get(source).is_some_and(|failures| now < failures.retry_at)
    }

    pub(super) fn since_last(&self, now: BootTime) -> Duration {
        self.sources
            .values()
            .map(|failures| now.since(failures.failed_at))
            .min()
            .unwrap_or_default()
    }

    /// Returns the error of each base backup source that fails persistently, or `None` if none
    /// does.
    pub(super) fn summary(&self) -> Option<String> {
        let persistent = self.sources.iter().filter(|(_, failures)| failures.repeats > 0);
        let errors: Vec<_> = persistent
            .map(|(source, failures)| format!("could not clone from {source}: {}", failures.error))
            .collect();
        (!errors.is_empty()).then(|| errors.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> BootTime {
        BootTime::default().plus(Duration::from_secs(seconds))
    }

    #[test]
    fn the_second_equal_error_starts_a_growing_backoff() {
        let (mut failures, a) = (CopyFailures::default(), MemberName::new("a").unwrap());
        failures.record(&a, "bad block 1", Duration::ZERO, at(0));
        assert!(!failures.is_backing_off(&a, at(0)) && failures.summary().is_none());
        failures.record(&a, "bad block 27", Duration::ZERO, at(1));
        assert_eq!(failures.summary().unwrap(), "could not clone from a: bad block 27");
        assert!(failures.is_backing_off(&a, at(10)) && !failures.is_backing_off(&a, at(11)));
        failures.record(&a, "bad block 27", Duration::ZERO, at(11));
        assert!(failures.is_backing_off(&a, at(30)) && !failures.is_backing_off(&a, at(31)));
        failures.record(&a, "bad block 27", Duration::from_secs(1000), at(2000));
        assert!(failures.is_backing_off(&a, at(2899)) && !failures.is_backing_off(&a, at(2900)));
        failures.enter(Epoch(0), Some(7));
        assert!(!failures.is_persistent(&a));
    }

    #[test]
    fn differing_errors_are_retried_a_few_times() {
        let (mut failures, a) = (CopyFailures::default(), MemberName::new("a").unwrap());
        for error in ["reset", "timeout", "reset", "timeout"] {
            assert!(!failures.is_persistent(&a));
            failures.record(&a, error, Duration::ZERO, at(0));
        }
        assert!(failures.is_persistent(&a));
    }
}
