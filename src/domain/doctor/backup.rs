//! Doctor checks that the cluster can be restored, even after the loss of all nodes.

use std::time::Duration;

use super::{Diagnosis, Patient};
use crate::backup::Coverage;
use crate::glance::span;

/// Archive lag above which a problem is reported. WAL normally reaches the repositories within
/// seconds.
const BEHIND_MAX: Duration = Duration::from_secs(300);

pub(super) fn coverage(p: &Patient<'_>, found: &mut Vec<Diagnosis>) {
    let Some(known) = Coverage::of_members(p.observations) else { return };
    let check = "cluster.backups";
    let behind = known.behind(p.wall);
    if behind.is_none() && known.is_ours() {
        found.push(Diagnosis::problem(
            check,
            "nothing can be restored: there is no base backup with its log",
            "wait for the first one where backups were set up just now, or run `hactl backup now` on a node",
        ));
    }
    // Without a primary there is no new WAL to archive.
    let late = behind.filter(|behind| *behind > BEHIND_MAX && p.primary().is_some());
    if let Some(behind) = late {
        found.push(Diagnosis::problem(
            check,
            format!("what was committed in the last {} could not be restored", span(behind)),
            "do what the alarm `backup` of the primary says; where it has none, see in hanode's log there why \
             the process `hanode backup` does not run",
        ));
    }
    if known.key_exported == Some(false) {
        found.push(Diagnosis::warning(
            "cluster.backup-key",
            "the current backup encryption key has not been printed: if all nodes are lost, the backups cannot be read. \
             A key printed before a rotation or a change of the secret does not open newer backups",
            "run `hactl backup key` on a node, store the output away from the nodes, and update `key_file` of standby \
             clusters",
        ));
    }
}
