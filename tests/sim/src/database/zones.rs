//! Ground truth for the zone rule: which machines have a commit when it is acknowledged.

use quorate_world::check::RowId;
use quorate_world::pg::DataDir;
use quorate_world::pg::wal::RecordKind;
use quorate_world::schedule::NodeIndex;

use super::SimMachines;

impl SimMachines {
    /// Checks whether `primary` has a zone, and no machine in another zone has the commit of `row`.
    pub(super) fn is_only_in_zone_of(&self, primary: NodeIndex, row: RowId) -> bool {
        let zone_of = |node: NodeIndex| self.zones.get(node)?.as_ref();
        let Some(zone) = zone_of(primary) else { return false };
        !self.machines.iter().any(|(node, machine)| {
            zone_of(*node).is_some_and(|own| own != zone)
                && machine.lock().host.server.dir().is_some_and(|dir| has_commit(dir, row))
        })
    }

    /// Returns the rows that were acknowledged before they left their primary's zone, since the
    /// last call.
    pub fn take_single_zone_commits(&self) -> Vec<(NodeIndex, RowId)> {
        self.registry.take_single_zone_commits()
    }
}

fn has_commit(dir: &DataDir, row: RowId) -> bool {
    let is_in_wal = dir.wal.timelines().any(|(_, wal)| {
        let mut committed = Vec::new();
        wal.records().iter().rev().any(|record| match record.kind {
            RecordKind::Commit { xid } => {
                committed.push(xid);
                false
            }
            RecordKind::Insert { xid, value } => value == row && committed.contains(&xid),
            _ => false,
        })
    });
    is_in_wal || dir.pages.rows().contains(row)
}
