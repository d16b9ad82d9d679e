//! Detects whether WAL replay is making progress on a standby whose replay LSN is not moving.
//!
//! One record can take minutes: creating or dropping a database, or a commit that drops thousands
//! of tables. The LSN does not move meanwhile, and killing the server would restart the work. We
//! therefore sample the startup process and check whether it is running, or waiting for a disk that
//! is completing writes. Other waits, such as for a lock, wake it periodically without any
//! progress.

use std::io;
use std::time::Duration;

use crate::activity::{self, Device, Process};
use crate::status::StandbyStatus;

/// A sample of the startup process and its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sight {
    /// `None` if the process has exited.
    pub process: Option<Process>,
    /// Number of writes that the disk has completed, if available.
    pub disk_writes: Option<u64>,
}

impl Sight {
    /// Checks whether there was progress between this sample and a later one.
    pub fn gets_on(&self, later: &Sight) -> bool {
        let (Some(before), Some(after)) = (self.process, later.process) else { return false };
        let disk_works = self.disk_writes.is_some() && self.disk_writes != later.disk_writes;
        (before.inner_pid, before.started) != (after.inner_pid, after.started)
            || before.work != after.work
            || after.state == 'R'
            || after.state == 'D' && disk_works
    }
}

/// Checks whether the startup process is making progress. Uses the wait event in the freshly read
/// `status`, and two kernel samples of that child of `postmaster`, taken `pause` apart.
///
/// # Errors
/// The process information cannot be read from `/proc`.
pub async fn gets_on(
    status: &StandbyStatus,
    postmaster: i32,
    disk: Option<Device>,
    pause: Duration,
) -> io::Result<bool> {
    let works = matches!(status.startup_wait_type.as_deref(), None | Some("IO"));
    let Some(startup) = status.startup_pid.filter(|_| works) else { return Ok(false) };
    let before = look(postmaster, startup, disk)?;
    tokio::time::sleep(pause).await;
    Ok(before.gets_on(&look(postmaster, startup, disk)?))
}

/// Samples the startup process. `startup` is its PID in the innermost PID namespace.
fn look(postmaster: i32, startup: i32, disk: Option<Device>) -> io::Result<Sight> {
    let mut process = None;
    for child in activity::children(postmaster)? {
        process = process.or(activity::look(child)?.filter(|p| p.inner_pid == startup));
    }
    Ok(Sight { process, disk_writes: disk.and_then(Device::writes) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sight(state: char, work: u64, disk_writes: Option<u64>) -> Sight {
        let process = Some(Process { state, started: 7, work, cpu: 0, inner_pid: 3 });
        Sight { process, disk_writes }
    }

    #[test]
    fn work_and_a_disk_that_works_are_life() {
        for (before, after, alive) in [
            (sight('S', 5, None), sight('S', 6, None), true),
            (sight('R', 5, None), sight('R', 5, None), true),
            // The process waits for one slow write while the disk completes others.
            (sight('D', 5, Some(1)), sight('D', 5, Some(2)), true),
            (sight('D', 5, Some(1)), sight('D', 5, Some(1)), false),
            (sight('D', 5, None), sight('D', 5, None), false),
            (sight('S', 5, Some(1)), sight('S', 5, Some(2)), false),
            (sight('T', 5, Some(1)), sight('T', 5, Some(2)), false),
        ] {
            assert_eq!(before.gets_on(&after), alive, "{before:?}, {after:?}");
        }
        let gone = Sight { process: None, disk_writes: None };
        assert!(!sight('S', 5, None).gets_on(&gone));
    }
}
