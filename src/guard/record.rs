//! `guard.json`: identifies the guard and the postmaster's parent process. The agent reads it if
//! the guard has died.

use std::io::{self, Write};
use std::path::Path;

use quorate_host::fs;
use quorate_types::GuardId;
use serde::{Deserialize, Serialize};

use crate::status::FencingKind;
use crate::{RECORD_FILE, sys};

/// Contents of `guard.json`, which identifies the processes that supervise PostgreSQL. It is
/// written when the guard starts, and again after the postmaster's parent is forked but before that
/// may start anything. So PostgreSQL never runs without being recorded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuardRecord {
    pub guard_id: GuardId,
    /// The kernel's boot ID. The recorded PIDs are valid only during that boot.
    pub boot_id: String,
    /// The guard's PID namespace, in which the PIDs are valid.
    pub pid_namespace: String,
    pub guard_pid: i32,
    /// Start time of the guard, in clock ticks since boot.
    pub guard_starttime: u64,
    /// PID of the init process, the postmaster's parent. `None` until PostgreSQL is started.
    pub init_pid: Option<i32>,
    /// Start time of the init process (the postmaster's parent), in clock ticks since boot.
    pub init_starttime: Option<u64>,
    /// Method used to fence PostgreSQL. `None` until a process tree is started.
    pub fencing: Option<FencingKind>,
}

impl GuardRecord {
    /// Builds the `guard.json` record for the current process, a guard that has not started
    /// PostgreSQL yet.
    pub fn for_current_process(guard_id: GuardId) -> io::Result<GuardRecord> {
        let guard_pid = i32::try_from(std::process::id()).map_err(io::Error::other)?;
        let gone = || io::Error::other("could not find this process in /proc");
        Ok(GuardRecord {
            guard_id,
            boot_id: quorate_host::clock::boot_id()?,
            pid_namespace: sys::pid_namespace()?,
            guard_pid,
            guard_starttime: sys::start_ticks(guard_pid)?.ok_or_else(gone)?,
            init_pid: None,
            init_starttime: None,
            fencing: None,
        })
    }

    /// Reads the guard's record (`guard.json`) in `run_dir`. Returns `None` if it does not exist.
    pub fn read(run_dir: &Path) -> io::Result<Option<GuardRecord>> {
        match fs::read_own(run_dir.join(RECORD_FILE)) {
            Ok(bytes) => {
                let record: GuardRecord = serde_json::from_slice(&bytes)?;
                record.validate()?;
                Ok(Some(record))
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Rejects a `guard.json` with inconsistent contents. An invalid PID would be mistaken for a
    /// process that has exited.
    fn validate(&self) -> io::Result<()> {
        let init_ok = match (self.init_pid, self.init_starttime) {
            (None, None) => true,
            (Some(pid), Some(_)) => pid > 0 && self.fencing.is_some(),
            _ => false,
        };
        if self.guard_pid > 0 && init_ok {
            Ok(())
        } else {
            Err(io::Error::new(io::ErrorKind::InvalidData, "inconsistent guard record"))
        }
    }

    /// Atomically and durably replaces the guard's record (`guard.json`) in `run_dir`.
    pub fn write(&self, run_dir: &Path) -> io::Result<()> {
        let temporary = run_dir.join(format!("{RECORD_FILE}.new"));
        let mut file = fs::OpenOptions::new()
            .own_file()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&temporary)?;
        file.write_all(&serde_json::to_vec_pretty(self)?)?;
        file.sync_all()?;
        fs::rename(&temporary, run_dir.join(RECORD_FILE))?;
        fs::open(run_dir)?.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The format of `guard.json` must stay readable across versions: the fencing process that
    /// writes it outlives the daemon, so an upgraded daemon reads it.
    #[test]
    fn the_records_of_released_versions_are_read() {
        for release in ["b3ad1af", "c8ca20c1"] {
            let path = format!("../../tests/released/{release}/guard.json");
            let file = std::fs::read_to_string(path).unwrap();
            let record: GuardRecord = serde_json::from_str(&file).unwrap();
            assert_eq!(record.fencing, Some(FencingKind::PidNamespace));
            assert!(record.init_pid.is_some() && record.init_starttime.is_some());
        }
    }
}
