//! The server limits, such as `max_connections`, that PostgreSQL needs to replay WAL.
//!
//! A base backup has the configuration of its day, and the primary may have raised a limit since.
//! PostgreSQL copies each such change from the WAL into `pg_control`, so a replay that finds higher
//! values there is restarted with them.

use std::collections::BTreeMap;

use quorate_postgres::data_dir::standalone::SetOverrides;
use quorate_postgres::tools::controldata::{self, Error};

use super::recover::RecoveryJob;

/// A server limit that only a hot standby has to raise for WAL replay. Any other replay runs no
/// background workers.
const MAX_WORKER_PROCESSES: &str = "max_worker_processes";
/// PostgreSQL's message when the WAL has more replication origins than fit. `pg_control` does not
/// record that limit.
const TOO_MANY_ORIGINS: &str = "could not find free replication state";
const ORIGINS_INITIAL: u64 = 128;
const ORIGINS_MAX: u64 = 32_768;

/// The highest value that WAL replay has seen for each server limit, such as `max_connections`. A
/// restart replays older and lower values again, so they never decrease.
#[derive(Debug, Clone)]
pub(super) struct ReplayLimits {
    values: BTreeMap<&'static str, u64>,
    hot_standby: bool,
}

impl ReplayLimits {
    /// Reads the limits from the data directory's `pg_control`.
    pub(super) async fn read(job: &RecoveryJob<'_>, hot_standby: bool) -> Result<Self, Error> {
        let mut limits = Self { values: BTreeMap::new(), hot_standby };
        limits.include(&controldata::read(job.binaries, job.user, job.data).await?.floor);
        Ok(limits)
    }

    /// Raises the server limits for WAL replay to at least `required`. Returns whether any rose.
    pub(super) fn include(&mut self, required: &BTreeMap<&'static str, u64>) -> bool {
        let before = self.values.clone();
        for (name, value) in
            required.iter().filter(|(name, _)| self.hot_standby || **name != MAX_WORKER_PROCESSES)
        {
            let current = self.values.entry(name).or_default();
            *current = (*current).max(*value);
        }
        self.values != before
    }

    /// Raises the server limits for WAL replay to any higher values given with `--set`.
    pub(super) fn include_settings(&mut self, settings: &SetOverrides) {
        let given = |name: &&'static str| Some((*name, settings.get(name)?.parse().ok()?));
        let given = self.values.keys().filter_map(given).collect();
        self.include(&given);
    }

    /// Raises the limits to the values that replay has encountered so far. `log` is the server log.
    /// Returns whether any rose.
    pub(super) async fn raise(&mut self, job: &RecoveryJob<'_>, log: &str) -> bool {
        let mut required = match controldata::read(job.binaries, job.user, job.data).await {
            Ok(control) => control.floor,
            Err(_) => BTreeMap::new(),
        };
        if log.contains(TOO_MANY_ORIGINS) {
            let name = match job.binaries.major() {
                ..18 => "max_replication_slots",
                _ => "max_active_replication_origins",
            };
            let next = self.values.get(name).map_or(ORIGINS_INITIAL, |tried| tried * 4);
            required.insert(name, next.min(ORIGINS_MAX));
        }
        self.include(&required)
    }

    /// Returns the server limits for WAL replay as PostgreSQL parameter names and values.
    pub(super) fn parameters(&self) -> Vec<(&'static str, String)> {
        self.values.iter().map(|(name, value)| (*name, value.to_string())).collect()
    }
}
