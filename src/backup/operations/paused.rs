//! A restore that stays in recovery: a stopped standby whose WAL ends at the target.

use std::path::Path;

use quorate_postgres::data_dir::standalone::PAUSED_FILE;
use quorate_postgres::files;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::tools::controldata::{ControlData, DbState};
use quorate_types::{Lsn, SystemId, Timeline};
use serde::{Deserialize, Serialize};

use super::recover::RecoveryJob;
use crate::restore::{RecoveryTarget, server_in};
use crate::wal::WalRange;

/// Record of where a restore has paused. Every replay removes it before starting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PausedRestore {
    timeline: Timeline,
    /// The end of the replayed WAL.
    end: Lsn,
    /// The recovery target as text, only compared for equality.
    target: String,
    time_micros: Option<u64>,
}

fn describe(target: &RecoveryTarget, inclusive: bool) -> String {
    format!("{target:?}, inclusive: {inclusive}")
}

impl PausedRestore {
    fn new(timeline: Timeline, end: Lsn, target: &RecoveryTarget, inclusive: bool) -> Self {
        let time_micros = if let RecoveryTarget::Time(at) = target { Some(at.0) } else { None };
        Self { timeline, end, target: describe(target, inclusive), time_micros }
    }

    /// Makes the data directory a standby that has paused at `end`.
    pub(super) fn write(job: &RecoveryJob<'_>, end: Lsn) -> Result<(), files::Error> {
        let paused = Self::new(job.timeline, end, &job.target, job.inclusive);
        let (data, user) = (job.data, job.user);
        files::as_user(user, data, || {
            files::write_atomic(&data.join("standby.signal"), b"", 0o600, user)?;
            files::remove_if_exists(&data.join("recovery.signal"))?;
            let text = serde_json::to_vec(&paused).unwrap_or_default();
            files::write_atomic(&data.join(PAUSED_FILE), &text, 0o600, user)
        })
    }

    /// Reads the record of where a restore has paused. Returns `None` if there is none or a server
    /// is running in the data directory.
    pub fn read(data: &Path, user: &OsUser) -> Option<Self> {
        let text = files::as_user(user, data, || files::read_if_exists(&data.join(PAUSED_FILE)));
        serde_json::from_slice(&text.ok()??).ok().filter(|_| server_in(data).is_none())
    }

    /// Checks whether a paused restore can continue: the data directory is still this cluster's
    /// paused standby, and `wal_range` has the WAL that follows.
    pub fn is_continued_by(
        &self,
        control: &ControlData,
        system: SystemId,
        wal_range: &WalRange,
    ) -> bool {
        control.system_id == system
            && control.state == DbState::ShutDownInRecovery
            && control.replayed_lsn() <= self.end
            && self.timeline == wal_range.timeline()
            && wal_range.from <= control.redo
            && self.end <= wal_range.to
    }

    /// Whether it is certain that the replay has not passed `target`. PostgreSQL would not always
    /// notice that it has.
    pub fn precedes(&self, target: &RecoveryTarget, inclusive: bool) -> bool {
        self.target == describe(target, inclusive)
            || match target {
                RecoveryTarget::Latest => true,
                RecoveryTarget::Lsn(lsn) => *lsn >= self.end,
                RecoveryTarget::Time(at) => self.time_micros.is_some_and(|paused| at.0 > paused),
                RecoveryTarget::Name(_) | RecoveryTarget::Transaction(_) => false,
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restore::WallMicros;

    #[test]
    fn a_replay_continues_only_to_a_target_that_is_certainly_ahead() {
        let (time, lsn) =
            (|at| RecoveryTarget::Time(WallMicros(at)), |at| RecoveryTarget::Lsn(Lsn(at)));
        let cases = [
            (time(50), time(51), true, true),
            (time(50), time(50), true, true),
            (time(50), time(50), false, false),
            (time(50), time(49), true, false),
            (time(50), lsn(100), false, true),
            (time(50), lsn(99), true, false),
            (time(50), RecoveryTarget::Latest, true, true),
            (lsn(90), time(u64::MAX), true, false),
            (RecoveryTarget::Transaction(7), RecoveryTarget::Transaction(7), true, true),
            (RecoveryTarget::Transaction(7), RecoveryTarget::Transaction(8), true, false),
        ];
        for (first, next, inclusive, expected) in cases {
            let paused = PausedRestore::new(Timeline(1), Lsn(100), &first, true);
            assert_eq!(paused.precedes(&next, inclusive), expected, "{first:?}, {next:?}");
        }
    }
}
