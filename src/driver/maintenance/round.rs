//! Collects the findings of a maintenance round, so that a step that keeps failing stops no other.

use std::collections::BTreeMap;

use quorate_agent::driver::{Error, MaintenanceResult};
use quorate_domain::state::alarm::Alarm;
use quorate_types::lock::MutexExt as _;

use crate::PgDatabase;
use crate::error::Result;

/// Alarms by the task that found them.
pub(crate) type LastAlarms = BTreeMap<&'static str, Vec<Alarm>>;

pub(super) struct Round<'a> {
    database: &'a PgDatabase,
    pub result: MaintenanceResult,
}

impl<'a> Round<'a> {
    pub fn new(database: &'a PgDatabase) -> Self {
        Self { database, result: MaintenanceResult::default() }
    }

    /// Reports a failure of `task` as a problem.
    ///
    /// # Errors
    /// The server accepts no connections, so the other steps would fail too.
    pub fn step<T>(&mut self, task: &str, outcome: Result<T>) -> Result<Option<T>> {
        match outcome {
            Ok(value) => Ok(Some(value)),
            Err(error @ Error::NotReady(_)) => Err(error),
            Err(error) => {
                self.result.problems.push(format!("could not {task}: {error}"));
                Ok(None)
            }
        }
    }

    /// Like [`Round::step`], for a task that finds alarms. If it fails, its earlier ones remain.
    pub fn check(
        &mut self,
        task: &'static str,
        outcome: Result<impl IntoIterator<Item = Alarm>>,
    ) -> Result<()> {
        let found = self.step(task, outcome)?;
        let mut state = self.database.state.lock_unpoisoned();
        let alarms = state.process.last_alarms.entry(task).or_default();
        if let Some(found) = found {
            *alarms = found.into_iter().collect();
        }
        self.result.alarms.extend(alarms.iter().cloned());
        Ok(())
    }
}
