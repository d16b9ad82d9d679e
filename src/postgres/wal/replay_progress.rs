//! Detects whether WAL replay is making progress on a standby whose replay LSN is not moving.
//!
//! One record can take minutes: creating or dropping a database, or a commit that drops thousands
//! of tables. The LSN does not move meanwhile, and killing the server would restart the work. We
//! therefore sample the startup process and check whether it is running, or waiting for a disk that
//! is completing writes. Other waits, such as for a lock, wake it periodically without any
//! progress.

use std::io;
use std::time::Duration;

use crate::process::proc_stats::{self, BlockDevice, ProcessSample};
use crate::sql::status::StandbyStatus;

/// A sample of the startup process and its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplaySample {
    /// Counters of PostgreSQL's startup process; `None` if it has exited.
    pub process: Option<ProcessSample>,
    /// Number of writes that the disk has completed, if available.
    pub disk_writes: Option<u64>,
}

impl ReplaySample {
    /// Checks whether WAL replay made progress between this sample of the startup process and a
    /// later one.
    pub fn is_progressing(&self, later: &ReplaySample) -> bool {
        let (Some(before), Some(after)) = (self.process, later.process) else { return false };
        let disk_progressed = self.disk_writes.is_some() && self.disk_writes != later.disk_writes;
        (before.inner_pid, before.started) != (after.inner_pid, after.started)
            || before.activity != after.activity
            || after.state == 'R'
            || after.state == 'D' && disk_progressed
    }
}

/// Checks whether the startup process is making progress. Uses the wait event in the freshly read
/// `status`, and two kernel samples of that child of `postmaster`, taken `interval` apart.
///
/// # Errors
/// The process information cannot be read from `/proc`.
pub async fn is_progressing(
    status: &StandbyStatus,
    postmaster: i32,
    disk: Option<BlockDevice>,
    interval: Duration,
) -> io::Result<bool> {
    let is_working = matches!(status.startup_wait_type.as_deref(), None | Some("IO"));
    let Some(startup) = status.startup_pid.filter(|_| is_working) else { return Ok(false) };
    let before = sample_startup(postmaster, startup, disk)?;
    tokio::time::sleep(interval).await;
    Ok(before.is_progressing(&sample_startup(postmaster, startup, disk)?))
}

/// Samples the startup process. `startup` is its PID in the innermost PID namespace.
fn sample_startup(
    postmaster: i32,
    startup: i32,
    disk: Option<BlockDevice>,
) -> io::Result<ReplaySample> {
    let mut process = None;
    for child in proc_stats::children(postmaster)? {
        process = process.or(proc_stats::sample_process(child)?.filter(|p| p.inner_pid == startup));
    }
    Ok(ReplaySample { process, disk_writes: disk.and_then(BlockDevice::completed_writes) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(state: char, work: u64, disk_writes: Option<u64>) -> ReplaySample {
        let process =
            Some(ProcessSample { state, started: 7, activity: work, cpu: 0, inner_pid: 3 });
        ReplaySample { process, disk_writes }
    }

    #[test]
    fn cpu_activity_or_disk_writes_count_as_progress() {
        for (before, after, alive) in [
            (sample('S', 5, None), sample('S', 6, None), true),
            (sample('R', 5, None), sample('R', 5, None), true),
            // The process waits for one slow write while the disk completes others.
            (sample('D', 5, Some(1)), sample('D', 5, Some(2)), true),
            (sample('D', 5, Some(1)), sample('D', 5, Some(1)), false),
            (sample('D', 5, None), sample('D', 5, None), false),
            (sample('S', 5, Some(1)), sample('S', 5, Some(2)), false),
            (sample('T', 5, Some(1)), sample('T', 5, Some(2)), false),
        ] {
            assert_eq!(before.is_progressing(&after), alive, "{before:?}, {after:?}");
        }
        let gone = ReplaySample { process: None, disk_writes: None };
        assert!(!sample('S', 5, None).is_progressing(&gone));
    }
}
