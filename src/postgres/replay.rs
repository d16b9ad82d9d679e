//! Whether a standby that does not come to rest gets on with its replay.
//!
//! Owns the judgement. One record can take minutes: the copy or the end of a database, a commit that
//! drops thousands of tables. The position stands still meanwhile, and a server that is killed then
//! begins anew. So the startup process itself is looked at: whether it runs, or waits for a disk that
//! works. What it waits for otherwise, such as a lock, wakes it up in between for nothing.

use std::io;
use std::time::Duration;

use crate::activity::{self, Device, Process};
use crate::status::StandbyStatus;

/// What is seen of the startup process at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sight {
    /// The process; `None` where it is gone.
    pub process: Option<Process>,
    /// How many writes the disk has finished, where that can be told.
    pub disk_writes: Option<u64>,
}

impl Sight {
    /// Whether something was done between this look and a later one.
    pub fn gets_on(&self, later: &Sight) -> bool {
        let (Some(before), Some(after)) = (self.process, later.process) else { return false };
        let disk_works = self.disk_writes.is_some() && self.disk_writes != later.disk_writes;
        (before.inner_pid, before.started) != (after.inner_pid, after.started)
            || before.work != after.work
            || after.state == 'R'
            || after.state == 'D' && disk_works
    }
}

/// Looks twice, `pause` apart, whether the startup process gets on: by `status`, which the server has
/// just shown, and by what the kernel says of the child of `postmaster`.
///
/// # Errors
/// The kernel does not tell us.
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

/// `startup` is its number in the innermost PID namespace.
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
            // It waits for one slow write, and the disk finishes others.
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
