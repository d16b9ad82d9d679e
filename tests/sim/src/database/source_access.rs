//! A member's queries to the servers of its source, and to the end of its own WAL.

use std::time::Duration;

use quorate_agent::driver::{Error, SourceAccess};
use quorate_domain::member::data_identity::DurableLsn;
use quorate_domain::state::source::{FollowerWal, SourceServerState};
use quorate_types::{Epoch, Timeline};
use quorate_world::pg::wal::RecordKind;
use quorate_world::pg::{DataDir, Server, ServerError, SimStatus};

use super::SimDatabase;
use super::remote::Remote;
use super::seal::lineage_of;

fn highest(dir: &DataDir, own: Timeline) -> Epoch {
    dir.histories.iter().map(|history| history.timeline).fold(own, Ord::max).epoch()
}

/// Returns the newest timeline of which `dir` has WAL.
pub(super) fn newest_written(dir: &DataDir) -> Timeline {
    dir.wal.timelines().map(|(timeline, _)| timeline).max().unwrap_or_default()
}

/// As in production, a standby's timeline comes from the names of its WAL files.
pub(super) fn server_state(status: &SimStatus, dir: &DataDir) -> SourceServerState {
    let timeline = if status.in_recovery { newest_written(dir) } else { status.timeline };
    SourceServerState {
        end: DurableLsn { epoch: timeline.epoch(), lsn: status.replay },
        highest: highest(dir, timeline),
        lineage: (!status.in_recovery).then(|| lineage_of(dir, timeline)),
        is_unassigned: false,
    }
}

fn follower_wal(server: &Server) -> Result<FollowerWal, ServerError> {
    let (status, dir) = (server.status()?, server.dir().ok_or(ServerError::NotRunning)?);
    let timeline = dir.wal.newest_timeline_at(status.replay).ok_or(ServerError::Missing)?;
    let last = dir.wal.on_timeline(timeline).and_then(|wal| wal.ending_at(status.replay));
    Ok(FollowerWal {
        replayed: DurableLsn { epoch: timeline.epoch(), lsn: status.replay },
        flushed: status.flushed,
        is_shutdown: last
            .is_some_and(|r| matches!(r.kind, RecordKind::Checkpoint { shutdown: true, .. })),
        highest: highest(dir, timeline),
    })
}

impl SourceAccess for SimDatabase {
    async fn query_source(
        &self,
        address: &str,
        wants_slot: bool,
        timeout: Duration,
    ) -> Result<SourceServerState, Error> {
        let slot = wants_slot.then(|| self.member.slot_name());
        Remote::new(&self.machine, address).source_state(slot, timeout).await
    }

    async fn follower_wal(&self) -> Result<FollowerWal, Error> {
        self.running()?;
        self.machine.sql(|server, _| follower_wal(server)).await
    }
}
