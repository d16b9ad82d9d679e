//! Finds out from the files of a stopped member whether a re-clone would replace lost commits.
//!
//! A rewind follows a seal that has shown the divergence. A re-clone can come without any start.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;

use quorate_domain::member::desired::StandbyDuty;
use quorate_domain::protocol::lineage::{Lineage, WalRelation};
use quorate_host::fs;
use quorate_postgres::tools::controldata::{self, ControlData};
use quorate_postgres::wal;
use quorate_types::{Epoch, Lsn, SystemId, Timeline};
use tracing::warn;

use crate::data_dir::disk_usage::segment_file_bytes;
use crate::error::Result;
use crate::{PgDatabase, blocking};

impl PgDatabase {
    /// Whether the data may have acknowledged WAL of the system `system_id` that its primary lacks.
    pub(crate) async fn replaces_lost_commits(
        &self,
        duty: &StandbyDuty,
        system_id: SystemId,
    ) -> Result<bool> {
        let layout = &self.settings.layout;
        // A damaged control file is a reason to re-clone, and the WAL is evidence without it.
        let control = controldata::read(&self.binaries, &self.user, &layout.pgdata).await.ok();
        let mut diverged = BTreeSet::new();
        if control.as_ref().is_none_or(|control| control.system_id == system_id) {
            let (wal_dir, lineage) = (layout.wal_dir(), duty.lineage.clone());
            diverged =
                blocking(move || diverged_epochs(&wal_dir, control.as_ref(), &lineage)).await?;
        }
        // The primary of an epoch knows better, from the LSN that it has saved.
        let led = self.load_record().await?.map(|record| record.led).unwrap_or_default();
        let may_have_acknowledged = |epoch: &Epoch| {
            *epoch > duty.last_replaced_epoch
                && duty.unwitnessed_epochs.contains(epoch)
                && !led.contains(epoch)
        };
        let as_primary = diverged.iter().copied().rfind(|epoch| led.contains(epoch));
        Ok(diverged.iter().any(may_have_acknowledged)
            || self.has_lost_commits(duty, system_id, as_primary).await?)
    }
}

/// Returns the epochs in which the data has WAL that `lineage` lacks. Unreadable WAL counts as such.
fn diverged_epochs(
    wal_dir: &Path,
    control: Option<&ControlData>,
    lineage: &Lineage,
) -> BTreeSet<Epoch> {
    let is_unknown = |kind: ErrorKind| {
        let is_unknown = kind != ErrorKind::NotFound;
        if is_unknown {
            warn!(error = %kind, "could not read the WAL of the old data directory");
        }
        is_unknown
    };
    if fs::read_dir(wal_dir).is_err_and(|error| is_unknown(error.kind())) {
        return lineage.0.iter().rev().skip(1).map(|entry| entry.epoch).collect();
    }
    let segment_bytes = control.map(|control| control.segment_bytes);
    let segment_bytes = segment_bytes.or_else(|| segment_file_bytes(wal_dir));
    let Some(segment_bytes) = segment_bytes.filter(|bytes| wal::is_segment_size(*bytes)) else {
        return BTreeSet::new();
    };
    // Replay can lag by whole timelines. Files of earlier ones may be left over from a rewind.
    let replayed = control.map(|control| (control.newest_timeline(), control.replayed_lsn()));
    let segments = wal::segments(wal_dir, segment_bytes).unwrap_or_default();
    let timelines = segments.iter().map(|segment| segment.timeline);
    let timelines: BTreeSet<_> = timelines
        .chain(replayed.map(|(timeline, _)| timeline))
        .filter(|timeline| replayed.is_none_or(|(newest, _)| *timeline >= newest))
        .collect();
    let has_diverged = |timeline: &Timeline| {
        let epoch = timeline.epoch();
        let WalRelation::Diverged { common } = lineage.relation(epoch, Lsn(u64::MAX)) else {
            return false;
        };
        !lineage.0.iter().any(|entry| entry.epoch == epoch)
            || replayed.is_some_and(|(newest, lsn)| newest == *timeline && lsn > common)
            || wal::tail::has_record_after(wal_dir, segment_bytes, *timeline, common)
                .unwrap_or_else(|error| is_unknown(error.source.kind()))
    };
    timelines.into_iter().filter(has_diverged).map(|timeline| timeline.epoch()).collect()
}
