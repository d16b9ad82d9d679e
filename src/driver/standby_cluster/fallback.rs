//! Keeps a member replaying, without clients, if PostgreSQL does not start with the primary cluster's
//! parameters or on its port, or would return wrong results.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use quorate_postgres::data_dir::replay_plan::{FALLBACK_STEPS, ReplayPlan};
use quorate_types::backoff;

/// Bounds of the backoff before the cluster's parameters are tried again.
const BACKOFF_MIN: Duration = Duration::from_secs(30);
const BACKOFF_MAX: Duration = Duration::from_secs(3600);

/// The settings that each further failed start overrides.
const STEPS: [&[(&str, &str)]; FALLBACK_STEPS] = [
    &[
        ("listen_addresses", ""),
        ("ssl", "off"),
        ("shared_buffers", "128MB"),
        ("huge_pages", "off"),
        ("wal_buffers", "-1"),
    ],
    &[("shared_preload_libraries", ""), ("session_preload_libraries", "")],
];

/// Minimum values of server limits such as `max_connections`.
pub(super) type Limits = BTreeMap<&'static str, u64>;

/// The outcome of the earlier starts.
#[derive(Debug, Default)]
pub(crate) struct SettingsFallback {
    steps: usize,
    failures: u32,
    retry_at: Option<Instant>,
    /// The cluster's parameters at the last start.
    parameters: BTreeMap<String, String>,
    /// The highest limits that the WAL has required. A restart replays older, lower ones again.
    limits: Limits,
    /// Whether the last start had overrides; `None` if this agent has started no server.
    pub(super) is_reduced: Option<bool>,
    /// Why PostgreSQL did not start with the cluster's parameters.
    pub(super) start_error: Option<String>,
    pub(super) port_error: Option<String>,
    /// Whether a collation in use differed from the primary's when the port was last checked.
    pub(super) has_other_collations: bool,
}

impl SettingsFallback {
    /// Raises `floor` to the limits required earlier. Returns whether it requires more than those.
    pub(super) fn raise_limits(&mut self, floor: &mut Limits) -> bool {
        for (name, minimum) in &mut *floor {
            *minimum = self.limits.get(name).map_or(*minimum, |limit| (*limit).max(*minimum));
        }
        std::mem::replace(&mut self.limits, floor.clone()) != *floor
    }

    /// Overrides more settings after a failed start. If none are left, they were not the cause.
    pub(super) fn reduce(&mut self, error: Option<String>) {
        self.retry_at =
            Some(Instant::now() + backoff::exponential(BACKOFF_MIN, BACKOFF_MAX, self.failures));
        self.steps = (self.steps + 1) % (STEPS.len() + 1);
        self.failures = if self.steps == 0 { 0 } else { self.failures.saturating_add(1) };
        self.start_error = error.or(self.start_error.take());
    }

    /// Returns the overrides for a start.
    pub(super) fn begin_start(&mut self, plan: &ReplayPlan) -> Vec<(&'static str, &'static str)> {
        let steps = self.steps.max(usize::from(!self.may_listen(plan)));
        self.start_error.take_if(|_| self.steps == 0);
        self.parameters.clone_from(&plan.spec.parameters);
        self.is_reduced = Some(steps > 0);
        STEPS[..steps].concat()
    }

    fn may_listen(&self, plan: &ReplayPlan) -> bool {
        plan.has_rules && self.port_error.is_none() && !self.has_other_collations
    }

    /// Checks whether the running server should restart without its overrides, and if so drops them.
    pub(super) fn take_retry(&mut self, plan: &ReplayPlan) -> bool {
        if self.is_reduced != Some(true) {
            self.failures = 0;
            return false;
        }
        if self.parameters != plan.spec.parameters || self.retry_at <= Some(Instant::now()) {
            self.steps = 0;
        }
        self.steps == 0 && self.may_listen(plan)
    }
}
