//! Causes of replay lag: a limited replay rate, and recovery conflicts (PostgreSQL's standby.c).

use std::time::Duration;

use quorate_types::BootTime;

use super::server::{RunningServer, Server};
use super::wal::{RecordKind, WalRecord};

/// Why the startup process has not finished its current record. It reloads no settings and starts
/// no walreceiver meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplayWait {
    /// It reads data pages.
    Disk,
    /// It needs a lock that a query holds.
    Lock,
}

impl RunningServer<'_> {
    /// Starts the wait that the next record needs. Returns whether there is one.
    pub(super) fn begin_replay_wait(&mut self, record: &WalRecord) -> bool {
        let Some(startup) = &mut self.run.startup else { return false };
        // `Latencies::recover` covers the replay up to the minimum recovery point.
        if !startup.in_archive_recovery
            || record.end <= self.dir.control.min_recovery
            || startup.awaited_record == Some(record.start)
        {
            return false;
        }
        let (wait, length) = if record.kind == RecordKind::ExclusiveLock && startup.has_long_query {
            (ReplayWait::Lock, self.run.postmaster.conf.standby_delay)
        } else if let Some(rate) = self.env.replay_bytes_per_s {
            let bytes = record.end.0 - record.start.0;
            (ReplayWait::Disk, Duration::from_micros(bytes * 1_000_000 / rate.max(1)))
        } else {
            return false;
        };
        startup.wait = Some((wait, self.now.plus(length)));
        startup.awaited_record = Some(record.start);
        true
    }

    pub(super) fn is_replay_waiting(&self) -> bool {
        self.run.startup.as_ref().is_some_and(|startup| startup.wait.is_some())
    }
}

impl Server {
    /// Starts or ends a query on a standby that keeps the table locked.
    pub fn set_long_query(&mut self, now: BootTime, running: bool) {
        self.with_running(now, |live| {
            if let Some(startup) = &mut live.run.startup {
                startup.has_long_query = running;
                startup.wait.take_if(|(wait, _)| *wait == ReplayWait::Lock && !running);
            }
        });
    }

    /// Locks the table exclusively for a moment on a primary, as `ALTER TABLE` does.
    pub fn lock_table(&mut self, now: BootTime) {
        self.with_running(now, |live| {
            if live.run.startup.is_none() {
                let record = live.append(RecordKind::ExclusiveLock);
                live.request_flush(record.end);
            }
        });
    }
}
