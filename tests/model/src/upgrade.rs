//! Model of a major version upgrade, from the stop of the old primary to a primary on either
//! version, and of an in-place restore to a time before it.
//!
//! Three members act as production's `upgrade_task`, `restore_task` and `desired` decide, each on
//! the last state that it received, however old.
//! The leader may propose any command that production's `apply`
//! accepts, from any subset of past reports. Data directories are abstract. Time is not modeled,
//! and neither are writes after the upgrade, which belong to the data model.

mod explore;
mod leader;
mod member;

use quorate_domain::mutant::Mutant;
use quorate_domain::state::upgrade::{Package, StopCheckpoint};
use quorate_types::{Epoch, Lsn, MemberName, SystemId};

use crate::report::{ExplorationResult, Scale};
use crate::search::{Violation, run_cases};

const OLD: SystemId = SystemId(15);
const NEW: SystemId = SystemId(18);
/// The old primary's shutdown checkpoint.
const CHECKPOINT: StopCheckpoint =
    StopCheckpoint { system_id: OLD, epoch: Epoch(2), lsn: Lsn(300) };
/// End of the last acknowledged commit, which precedes the checkpoint.
const COMMIT_END: Lsn = Lsn(280);
/// End of the old primary's WAL.
const WAL_END: Lsn = Lsn(400);
/// End of the WAL of restored data.
const RESTORED_END: Lsn = Lsn(150);
/// The member that restores.
const RESTORER: usize = 1;

/// Returns the name of a member. Member 0 is the old primary.
fn name(index: usize) -> MemberName {
    MemberName::new(["a", "b", "c"][index]).expect("a valid name")
}

fn package() -> Package {
    let digest = "0".repeat(64);
    Package { checkpoint: CHECKPOINT, system_id: NEW, start: Lsn(1000), digest, bytes: 1 }
}

#[derive(Debug, Clone, Copy)]
struct Bounds {
    /// End of each member's WAL when the primary has stopped.
    wal_ends: [Lsn; 3],
    /// Whether each member clones files instead of linking them.
    clones: [bool; 3],
    /// Whether the last member is kept back.
    keep_back: bool,
    /// Whether replication is asynchronous, and no standby may acknowledge commits.
    nosync: bool,
    /// Number of machine crashes.
    crashes: u8,
    /// Whether an operator may finish or revert the upgrade.
    has_operator: bool,
    /// Whether the operator restores old data in place instead.
    restores: bool,
}

const EXACT: Bounds = Bounds {
    wal_ends: [WAL_END; 3],
    clones: [false; 3],
    keep_back: false,
    nosync: false,
    crashes: 0,
    has_operator: true,
    restores: false,
};
/// One standby lacks an acknowledged commit.
const INEXACT: Bounds = Bounds { wal_ends: [WAL_END, WAL_END, Lsn(200)], ..EXACT };
const CLONES: Bounds = Bounds { clones: [false, true, false], ..INEXACT };
const KEEP_BACK: Bounds = Bounds { keep_back: true, ..EXACT };
const RESTORE: Bounds = Bounds { restores: true, ..INEXACT };
const NOSYNC: Bounds = Bounds { nosync: true, has_operator: false, ..INEXACT };
/// No standby has the shutdown checkpoint, so the upgrade must be aborted.
const NONE_EXACT: Bounds = Bounds { wal_ends: [WAL_END, COMMIT_END, Lsn(200)], ..EXACT };

pub fn run(scale: Scale) -> Vec<ExplorationResult> {
    let crashes = u8::from(scale == Scale::Full);
    let crash = Bounds { crashes: crashes + 1, has_operator: false, ..INEXACT };
    let cases = [
        ("upgrade-crash", None, crash),
        ("upgrade-exact", None, Bounds { has_operator: scale == Scale::Full, ..EXACT }),
        ("upgrade-inexact", None, Bounds { crashes, ..INEXACT }),
        ("upgrade-none-exact", None, Bounds { crashes: crashes + 1, ..NONE_EXACT }),
        ("upgrade-clones", None, Bounds { crashes, ..CLONES }),
        ("upgrade-keep-back", None, Bounds { crashes, ..KEEP_BACK }),
        ("upgrade-nosync", None, NOSYNC),
        ("upgrade-restore", None, Bounds { crashes, ..RESTORE }),
        ("upgrade-restore-keep-back", None, Bounds { restores: true, ..KEEP_BACK }),
        ("upgrade-restore-without-superseded-data", Some(Mutant::SupersededDataCounts), RESTORE),
        ("upgrade-restore-without-final-grant", Some(Mutant::GrantedRestoreRollsBack), RESTORE),
        ("upgrade-without-second-node", Some(Mutant::UpgradeCommitsAlone), NOSYNC),
        ("upgrade-without-held-data", Some(Mutant::HeldDataIsUpgraded), INEXACT),
        ("upgrade-without-exactness", Some(Mutant::InexactIsLinked), INEXACT),
        ("upgrade-without-ready-members", Some(Mutant::UpgradeCommitsEarly), INEXACT),
        ("upgrade-without-system-identifier", Some(Mutant::OldDataCounts), CLONES),
        ("upgrade-without-wait-for-commit", Some(Mutant::SwapsBeforeCommit), INEXACT),
        ("upgrade-without-lost-way-back", Some(Mutant::LinkedDataIsWayBack), INEXACT),
    ];
    run_cases(cases, explore::explore)
}
