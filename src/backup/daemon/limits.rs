//! The server limits that a replay needs.
//!
//! A base backup has the configuration of its day, and the primary may have raised a limit since. PostgreSQL copies each
//! such change from the WAL into `pg_control`, so a replay that finds higher values there is restarted with them.

use std::collections::BTreeMap;

use quorate_postgres::controldata::{self, Error};
use quorate_postgres::standalone::Settings;

use super::recover::Order;

/// Only a hot standby needs this limit. Any other replay runs no background workers.
const WORKERS: &str = "max_worker_processes";
/// PostgreSQL's message when the WAL has more replication origins than fit. `pg_control` does not record that limit.
const TOO_MANY_ORIGINS: &str = "could not find free replication state";
const ORIGINS_FIRST: u64 = 128;
const ORIGINS_MAX: u64 = 32_768;

/// The highest value seen for each limit. A restart replays older and lower values again, so they never decrease.
#[derive(Debug, Clone)]
pub(super) struct Limits {
    values: BTreeMap<&'static str, u64>,
    hot_standby: bool,
}

impl Limits {
    /// Reads the limits from the data directory's `pg_control`.
    pub(super) async fn read(order: &Order<'_>, hot_standby: bool) -> Result<Self, Error> {
        let mut limits = Self { values: BTreeMap::new(), hot_standby };
        limits.include(&controldata::read(order.binaries, order.user, order.data).await?.floor);
        Ok(limits)
    }

    /// Raises the limits to at least `required`. Returns whether any rose.
    pub(super) fn include(&mut self, required: &BTreeMap<&'static str, u64>) -> bool {
        let before = self.values.clone();
        for (name, value) in
            required.iter().filter(|(name, _)| self.hot_standby || **name != WORKERS)
        {
            let own = self.values.entry(name).or_default();
            *own = (*own).max(*value);
        }
        self.values != before
    }

    /// Raises the limits to the higher values that were given with `--set`.
    pub(super) fn include_settings(&mut self, settings: &Settings) {
        let given = |name: &&'static str| Some((*name, settings.get(name)?.parse().ok()?));
        let given = self.values.keys().filter_map(given).collect();
        self.include(&given);
    }

    /// Raises the limits to the values that replay has encountered so far. `log` is the server log.
    /// Returns whether any rose.
    pub(super) async fn raise(&mut self, order: &Order<'_>, log: &str) -> bool {
        let mut required = match controldata::read(order.binaries, order.user, order.data).await {
            Ok(control) => control.floor,
            Err(_) => BTreeMap::new(),
        };
        if log.contains(TOO_MANY_ORIGINS) {
            let name = match order.binaries.major() {
                ..18 => "max_replication_slots",
                _ => "max_active_replication_origins",
            };
            let next = self.values.get(name).map_or(ORIGINS_FIRST, |tried| tried * 4);
            required.insert(name, next.min(ORIGINS_MAX));
        }
        self.include(&required)
    }

    /// The limits as PostgreSQL parameters.
    pub(super) fn parameters(&self) -> Vec<(&'static str, String)> {
        self.values.iter().map(|(name, value)| (*name, value.to_string())).collect()
    }
}
