//! Compares the data directory of a standby cluster's member with the repository.

use std::path::Path;

use quorate_domain::protocol::lineage::{Lineage, WalRelation};
use quorate_postgres::data_dir::adopt::end_of_checkpoint;
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::tools::controldata::{ControlData, DbState};
use quorate_postgres::wal::timeline_history::{self, TimelineHistory};
use quorate_types::{Epoch, Lsn};

/// Checks whether the local WAL, which has the timeline history `local` and ends at `end` on
/// timeline `epoch`, is a prefix of the history `agreed`. The timeline ID alone cannot tell: after
/// one data center was presumed lost, both may have used the same ID.
fn is_prefix_of(agreed: &Lineage, local: Option<&TimelineHistory>, epoch: Epoch, end: Lsn) -> bool {
    let local = local.map(|history| Lineage::default().with(epoch, history.start()));
    agreed.relation_of(local.as_ref().unwrap_or(agreed), epoch, end) == WalRelation::Prefix
}

/// Checks whether all WAL that this data directory has replayed or written lies on the timeline
/// history `lineage`, and so has not diverged from it.
pub(crate) fn belongs_to_lineage(
    lineage: &Lineage,
    data: &Path,
    binaries: &Binaries,
    control: &ControlData,
) -> bool {
    let end = match control.state {
        DbState::ShutDown => {
            end_of_checkpoint(control.checkpoint, control.segment_bytes, binaries.major())
        }
        state if state.is_standby() => control.replayed_lsn(),
        // The WAL after the last checkpoint is unknown in this state.
        _ => return false,
    };
    let timeline = control.newest_timeline();
    let Ok(local) = timeline_history::read(&data.join("pg_wal"), timeline) else {
        return false;
    };
    is_prefix_of(lineage, local.as_ref(), timeline.epoch(), end)
}

#[cfg(test)]
mod tests {
    use quorate_types::Timeline;

    use super::*;

    #[test]
    fn same_epoch_number_does_not_imply_same_wal() {
        let root = Lineage::root(Epoch(6));
        let agreed = root.with(Epoch(7), Lsn(0x306_D050)).with(Epoch(8), Lsn(0x308_4E98));
        let history_at =
            |end| TimelineHistory::parse(Timeline(7), &format!("6\t{}\ta\n", Lsn(end))).unwrap();
        let is_prefix =
            |own: Option<&TimelineHistory>, end| is_prefix_of(&agreed, own, Epoch(7), Lsn(end));
        assert!(
            is_prefix(Some(&history_at(0x306_D050)), 0x308_0000) && is_prefix(None, 0x308_0000)
        );
        assert!(
            !is_prefix(Some(&history_at(0x306_D050)), 0x309_0000),
            "the local WAL extends past the start of the next epoch"
        );
        assert!(
            !is_prefix(Some(&history_at(0x307_71B8)), 0x308_0000),
            "the local timeline forked at another LSN"
        );
    }
}
