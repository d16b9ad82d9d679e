//! Doctor checks that the cluster can be restored, even after the loss of all nodes.

use std::time::Duration;

use super::{Diagnosis, DoctorInput};
use crate::duration::format_duration;
use crate::state::backup::BackupCoverage;

/// Archive lag above which a problem is reported. WAL normally reaches the repositories within
/// seconds.
const MAX_ARCHIVE_LAG: Duration = Duration::from_secs(300);
/// Time that the first base backup after a major version upgrade may take.
const UPGRADE_BACKUP_GRACE: Duration = Duration::from_secs(24 * 3600);

pub(super) fn coverage(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let Some(backups) = BackupCoverage::from_observations(input.observations) else { return };
    let check = "cluster.backups";
    let lag = backups.recovery_lag(input.wall);
    let lacks_base_backup = lag.is_none() && backups.has_builtin_backups();
    // The coverage counts only base backups of the current version.
    let recent_upgrade = input.state.upgrade_in_effect().filter(|upgrade| {
        Duration::from_millis(input.wall.0.saturating_sub(upgrade.at.0)) < UPGRADE_BACKUP_GRACE
    });
    if let Some(upgrade) = recent_upgrade.filter(|_| lacks_base_backup) {
        findings.push(Diagnosis::warning(
            check,
            format!(
                "PostgreSQL {} has no base backup yet: a restore depends on the backups and \
                 binaries of PostgreSQL {}",
                upgrade.to, upgrade.from
            ),
            "wait for the base backup that follows an upgrade, or run `hactl backup now`",
        ));
    } else if lacks_base_backup {
        findings.push(Diagnosis::problem(
            check,
            "nothing can be restored: no base backup has the WAL that it needs in a repository",
            "run `hactl backup now` on a node, or wait for the first base backup if backups were \
             just configured",
        ));
    }
    // Without a primary there is no new WAL to archive.
    let late = lag.filter(|lag| *lag > MAX_ARCHIVE_LAG && input.primary().is_some());
    if let Some(lag) = late {
        findings.push(Diagnosis::problem(
            check,
            format!(
                "WAL archiving is behind: commits from the last {} are not yet restorable",
                format_duration(lag)
            ),
            "fix the error in the primary's backup alarm; if there is none, check `hactl logs \
             --only hanode` for why the `hanode backup` process is not running",
        ));
    }
    if backups.key_exported == Some(false) {
        findings.push(Diagnosis::warning(
            "cluster.backup-key",
            "the current backup encryption key has not been exported: if all nodes are lost, the \
             backups cannot be decrypted. A key exported before a key rotation or a change of \
             the shared secret does not decrypt newer backups",
            "run `hactl backup key` on a node, store the output away from the nodes, and update `key_file` of standby \
             clusters",
        ));
    }
}
