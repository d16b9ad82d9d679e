//! Doctor checks that the cluster can be restored, even after the loss of all nodes.

use std::time::Duration;

use super::{Diagnosis, DoctorInput};
use crate::duration::format_duration;
use crate::state::backup::BackupCoverage;

/// Archive lag above which a problem is reported. WAL normally reaches the repositories within
/// seconds.
const MAX_ARCHIVE_LAG: Duration = Duration::from_secs(300);

pub(super) fn coverage(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let Some(backups) = BackupCoverage::from_observations(input.observations) else { return };
    let check = "cluster.backups";
    let lag = backups.recovery_lag(input.wall);
    if lag.is_none() && backups.has_builtin_backups() {
        findings.push(Diagnosis::problem(
            check,
            "nothing can be restored: there is no base backup with its log",
            "wait for the first one where backups were set up just now, or run `hactl backup now` on a node",
        ));
    }
    // Without a primary there is no new WAL to archive.
    let late = lag.filter(|lag| *lag > MAX_ARCHIVE_LAG && input.primary().is_some());
    if let Some(lag) = late {
        findings.push(Diagnosis::problem(
            check,
            format!("what was committed in the last {} could not be restored", format_duration(lag)),
            "do what the alarm `backup` of the primary says; where it has none, see in hanode's log there why \
             the process `hanode backup` does not run",
        ));
    }
    if backups.key_exported == Some(false) {
        findings.push(Diagnosis::warning(
            "cluster.backup-key",
            "the current backup encryption key has not been printed: if all nodes are lost, the backups cannot be read. \
             A key printed before a rotation or a change of the secret does not open newer backups",
            "run `hactl backup key` on a node, store the output away from the nodes, and update `key_file` of standby \
             clusters",
        ));
    }
}
