//! Exploration cases of the data model and their expected results.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_domain::mutant::{self, Mutant};

use super::bounds::{Bounds, MemberMutant, SyncChoice};
use super::explore::{Case, SearchKind};
use crate::report::{self, Expected, ExplorationResult, Scale};

/// Three members with one synchronous standby, and only clock and message faults. An epoch may be
/// closed under a healthy primary, which runs forever unless it learns of that.
const BASE: Bounds = Bounds {
    members: 3,
    write_quorum: 1,
    last_epoch: 3,
    writes: 1,
    faults: 0,
    changes: 0,
    operations: 0,
    choice: SyncChoice::Others,
    crash: false,
    wipe: false,
    wipe_all: false,
    interrupt: false,
    damage: false,
    revert: false,
    clone: false,
    lose: false,
    half_open: false,
    announce: false,
    cascade: false,
    catch_up: false,
    waits_for_standbys: false,
    excuses_majority_loss: false,
    ahead: 0,
    fresh: false,
    early: false,
    zones: "",
    member_mutant: None,
};

/// The base case with one more epoch.
const LONG: Bounds = Bounds { last_epoch: 4, ..BASE };

/// With changes of the synchronous configuration, to any set of members.
const CHANGES: Bounds = Bounds { changes: 1, choice: SyncChoice::Subsets, ..BASE };

/// One member may be lost permanently, and the leader waits for the others as long as necessary.
const MEMBER_LOSS: Bounds = Bounds {
    faults: 1,
    lose: true,
    changes: 1,
    choice: SyncChoice::Planned,
    waits_for_standbys: true,
    ..BASE
};

/// One member may lose its data, and one may be lost permanently. No primary is required while a
/// majority has no data that counts.
const REPLACED: Bounds =
    Bounds { faults: 2, lose: true, wipe: true, excuses_majority_loss: true, ..BASE };

/// An epoch begins while the previous primary still runs, forever unless it learns of that.
const EARLY: Bounds = Bounds { early: true, ..CHANGES };

/// One member may lack WAL that was acknowledged in its name.
const LOST_WAL: Bounds = Bounds { faults: 1, damage: true, revert: true, clone: true, ..BASE };

/// The first primary shares its zone with a standby. Every set of standbys is proposed, so `apply`
/// alone keeps the zone rule.
const ZONES: Bounds = Bounds { zones: "aab", ..CHANGES };

/// The standbys share a zone, so a failover changes the zone that the rule excludes.
const ZONES_MOVE: Bounds = Bounds { zones: "abb", ..ZONES };

/// One standby has no zone. There is no failover, because it could become the primary.
const ZONE_UNKNOWN: Bounds = Bounds { zones: "a-b", last_epoch: 2, ..ZONES };

/// Maximum number of states per exploration. Exceeding it means that the bounds are wrong.
const STATES_MAX: usize = 40_000_000;

fn case(name: &'static str, search: SearchKind, bounds: Bounds) -> Case {
    let expected = Expected::Holds;
    Case { name, search, bounds, mutant: None, expected, states_max: STATES_MAX }
}

fn safety_case(name: &'static str, bounds: Bounds) -> Case {
    case(name, SearchKind::Safety, bounds)
}

fn liveness_case(name: &'static str, bounds: Bounds) -> Case {
    case(name, SearchKind::Liveness, bounds)
}

fn mutant_case(name: &'static str, mutant: Mutant, bounds: Bounds) -> Case {
    let expected = Expected::Violated;
    Case { mutant: Some(mutant), expected, ..safety_case(name, bounds) }
}

fn member_mutant_case(name: &'static str, member_mutant: MemberMutant, bounds: Bounds) -> Case {
    let bounds = Bounds { member_mutant: Some(member_mutant), ..bounds };
    Case { expected: Expected::Violated, ..safety_case(name, bounds) }
}

fn liveness_mutant_case(
    name: &'static str,
    mutant: Mutant,
    bounds: Bounds,
    states_max: usize,
) -> Case {
    let expected = Expected::Violated;
    Case { mutant: Some(mutant), expected, states_max, ..liveness_case(name, bounds) }
}

fn quick() -> Vec<Case> {
    let all_faults = Bounds { crash: true, wipe: true, wipe_all: true, interrupt: true, ..BASE };
    vec![
        safety_case("data-faults", Bounds { faults: 1, ..all_faults }),
        safety_case("data-epochs", LONG),
        safety_case("data-lost-wal", LOST_WAL),
        safety_case("data-writes", Bounds { writes: 2, faults: 1, ..all_faults }),
        safety_case("data-changes", CHANGES),
        safety_case("data-two-confirm", Bounds { write_quorum: 2, half_open: true, ..CHANGES }),
        safety_case(
            "data-two-members",
            Bounds { members: 2, changes: 1, choice: SyncChoice::WithAsync, ..LONG },
        ),
        safety_case("data-cascade", Bounds { cascade: true, faults: 1, wipe: true, ..BASE }),
        safety_case("data-catch-up", Bounds { catch_up: true, ..BASE }),
        safety_case("data-announce", Bounds { announce: true, faults: 1, crash: true, ..BASE }),
        safety_case("data-operations", Bounds { operations: 1, ..BASE }),
        safety_case("data-early", EARLY),
        safety_case("data-early-faults", Bounds { early: true, faults: 1, ..all_faults }),
        safety_case(
            "data-early-two-members",
            Bounds { members: 2, choice: SyncChoice::WithAsync, ..EARLY },
        ),
        safety_case("data-zones", Bounds { faults: 1, crash: true, changes: 0, ..ZONES }),
        safety_case("data-zones-move", ZONES_MOVE),
        safety_case("data-zones-unknown", ZONE_UNKNOWN),
        safety_case("data-zones-early", Bounds { early: true, ..ZONES }),
        safety_case("data-zones-operations", Bounds { operations: 1, changes: 0, ..ZONES }),
        safety_case("data-beginning", Bounds { fresh: true, ..BASE }),
        safety_case(
            "data-old-view-after-crash",
            Bounds {
                member_mutant: Some(MemberMutant::OldViewAfterCrash),
                faults: 1,
                crash: true,
                ..BASE
            },
        ),
        liveness_case("data-heals-crashes", Bounds { faults: 2, crash: true, ..BASE }),
        liveness_case("data-heals-loss", Bounds { announce: true, ..MEMBER_LOSS }),
        liveness_case("data-heals-wipe-and-loss", REPLACED),
    ]
}

fn full() -> Vec<Case> {
    let crash = Bounds { faults: 1, crash: true, ..BASE };
    let all_faults = Bounds { wipe: true, wipe_all: true, interrupt: true, ..crash };
    vec![
        safety_case("data-full-faults", Bounds { faults: 2, crash: true, wipe: true, ..LONG }),
        safety_case(
            "data-full-all-faults",
            Bounds { faults: 2, last_epoch: 3, writes: 2, ..all_faults },
        ),
        safety_case("data-full-writes", Bounds { writes: 2, last_epoch: 4, ..crash }),
        safety_case("data-full-two-confirm", Bounds { write_quorum: 2, last_epoch: 4, ..crash }),
        safety_case("data-full-changes", Bounds { changes: 2, ..CHANGES }),
        safety_case(
            "data-full-planned-changes",
            Bounds { changes: 1, choice: SyncChoice::Planned, ..LONG },
        ),
        safety_case(
            "data-full-two-confirm-changes",
            Bounds { write_quorum: 2, half_open: true, faults: 1, crash: true, ..CHANGES },
        ),
        safety_case(
            "data-full-two-members",
            Bounds {
                members: 2,
                changes: 1,
                choice: SyncChoice::WithAsync,
                last_epoch: 4,
                ..crash
            },
        ),
        safety_case(
            "data-full-cascade",
            Bounds { cascade: true, faults: 2, wipe: true, interrupt: true, ..crash },
        ),
        safety_case("data-full-lost-wal", Bounds { faults: 2, crash: true, ..LOST_WAL }),
        safety_case("data-full-operations", Bounds { operations: 1, ..LONG }),
        safety_case("data-full-beginning", Bounds { fresh: true, ..crash }),
        safety_case(
            "data-full-early",
            Bounds { last_epoch: 4, choice: SyncChoice::Planned, ..EARLY },
        ),
        safety_case(
            "data-full-early-two-confirm",
            Bounds { write_quorum: 2, half_open: true, faults: 1, crash: true, ..EARLY },
        ),
        safety_case("data-full-zones", Bounds { last_epoch: 4, catch_up: true, ..ZONES }),
        safety_case("data-full-catch-up", Bounds { catch_up: true, ahead: 1, ..LONG }),
        safety_case("data-full-announce", Bounds { announce: true, catch_up: true, ..LONG }),
        liveness_case("data-full-heals-crashes", Bounds { announce: true, last_epoch: 4, ..crash }),
        liveness_case(
            "data-full-heals-loss",
            Bounds { announce: true, last_epoch: 4, ..MEMBER_LOSS },
        ),
    ]
}

#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn mutants() -> Vec<Case> {
    let crash = Bounds { faults: 1, crash: true, ..BASE };
    let ahead = Bounds { ahead: 1, ..LONG };
    vec![
        mutant_case("data-without-read-quorum", Mutant::NoReadQuorum, BASE),
        mutant_case("data-without-seal", Mutant::NoSeal, BASE),
        mutant_case(
            "data-without-order-by-epoch",
            Mutant::OrderByPosition,
            Bounds { writes: 3, ahead: 2, ..LONG },
        ),
        mutant_case("data-without-joint-change", Mutant::NoJointChange, CHANGES),
        mutant_case("data-without-compare-and-set", Mutant::NoCompareAndSet, CHANGES),
        mutant_case("data-without-barrier-after-change", Mutant::ChangeEndsUnconfirmed, CHANGES),
        mutant_case(
            "data-without-mixture",
            Mutant::NoMixture,
            Bounds { write_quorum: 2, ahead: 1, ..CHANGES },
        ),
        mutant_case("data-without-barrier", Mutant::NoBarrier, ahead),
        mutant_case(
            "data-without-older-configurations",
            Mutant::GrantReplacesSyncs,
            Bounds { choice: SyncChoice::Planned, ..ahead },
        ),
        mutant_case(
            "data-without-proof-of-implication",
            Mutant::OlderIsImplied,
            Bounds { choice: SyncChoice::Planned, ..ahead },
        ),
        mutant_case("data-without-epoch-of-holder", Mutant::AnyHolderCovers, LONG),
        mutant_case(
            "data-catch-up-without-prefix",
            Mutant::CatchUpDiverged,
            Bounds { catch_up: true, writes: 2, ..ahead },
        ),
        mutant_case("data-without-lineage", Mutant::ForeignEpochIsPrefix, ahead),
        mutant_case(
            "data-without-proof-of-copy",
            Mutant::CopyCountsAtOnce,
            Bounds { cascade: true, faults: 1, wipe: true, ahead: 1, ..BASE },
        ),
        mutant_case(
            "data-without-mark-of-replacement",
            Mutant::ReplacedCounts,
            Bounds { faults: 2, wipe: true, interrupt: true, ..BASE },
        ),
        mutant_case(
            "data-lost-wal-without-damage-check",
            Mutant::UnreadableWalCounts,
            Bounds { faults: 1, damage: true, ..BASE },
        ),
        mutant_case(
            "data-lost-wal-without-flush-mark",
            Mutant::RegressedCounts,
            Bounds { faults: 1, revert: true, ..BASE },
        ),
        mutant_case(
            "data-lost-wal-without-mark-of-clone",
            Mutant::RegressedCounts,
            Bounds { faults: 1, clone: true, ..BASE },
        ),
        mutant_case("data-zones-without-rule", Mutant::SameZoneAcknowledges, ZONES),
        mutant_case("data-zones-without-new-primary", Mutant::ZoneOfOldPrimary, ZONES_MOVE),
        mutant_case("data-zones-without-known-zone", Mutant::UnknownZoneIsOutside, ZONE_UNKNOWN),
        mutant_case("data-early-without-new-seal", Mutant::OldSealCounts, EARLY),
        mutant_case("data-early-without-older-configuration", Mutant::NewestIsSilenced, EARLY),
        mutant_case(
            "data-early-without-standbys",
            Mutant::AsyncIsSilenced,
            Bounds { members: 2, choice: SyncChoice::WithAsync, ..EARLY },
        ),
        member_mutant_case(
            "data-without-unique-timelines",
            MemberMutant::NextFreeTimeline,
            Bounds { writes: 2, ahead: 1, ..LONG },
        ),
        member_mutant_case(
            "data-without-names-before-promotion",
            MemberMutant::NamesAfterPromotion,
            LONG,
        ),
        member_mutant_case(
            "data-without-refresh-before-barrier",
            MemberMutant::BarrierBeforeRefresh,
            CHANGES,
        ),
        member_mutant_case("data-without-durable-promise", MemberMutant::VolatilePromise, crash),
        member_mutant_case("data-without-end-by-crash", MemberMutant::ReopensAfterCrash, crash),
        member_mutant_case(
            "data-without-epoch-of-flushed-wal",
            MemberMutant::FollowedEpochCounts,
            ahead,
        ),
        liveness_mutant_case(
            "data-without-cover-by-record",
            Mutant::NoCoverageByRecord,
            Bounds { last_epoch: 4, writes: 0, ..REPLACED },
            200_000,
        ),
        liveness_mutant_case(
            "data-without-cover-by-grantee",
            Mutant::GranteeIsNoHolder,
            Bounds { last_epoch: 4, ..MEMBER_LOSS },
            100_000,
        ),
        liveness_mutant_case(
            "data-without-record-before-following",
            Mutant::FollowsUnrecorded,
            Bounds { last_epoch: 4, writes: 0, ..MEMBER_LOSS },
            200_000,
        ),
        liveness_mutant_case(
            "data-without-patience-of-diverged",
            Mutant::RewindAtOnce,
            Bounds { last_epoch: 4, ..MEMBER_LOSS },
            300_000,
        ),
    ]
}

/// Checks the unmodified protocol, in which every property must hold. Runs one exploration per
/// thread.
pub fn run(scale: Scale) -> Vec<ExplorationResult> {
    let cases = match scale {
        Scale::Quick => quick(),
        Scale::Full => full(),
    };
    let cases: Vec<Case> = cases.into_iter().filter(|c| report::is_selected(c.name)).collect();
    let (next, outcomes) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..report::threads() {
            scope.spawn(|| {
                while let Some(case) = cases.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let outcome = case.explore();
                    outcome.print();
                    if let Ok(mut outcomes) = outcomes.lock() {
                        outcomes.push(outcome);
                    }
                }
            });
        }
    });
    outcomes.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Checks the protocol with one rule disabled at a time. Each mutant must have a counterexample.
pub fn mutations(_: Scale) -> Vec<ExplorationResult> {
    let cases = mutants().into_iter().filter(|c| report::is_selected(c.name));
    let explore = |case: Case| {
        // Run one at a time, because the mutant switch is process-wide.
        mutant::disable_rule(case.mutant);
        let outcome = case.explore();
        mutant::disable_rule(None);
        outcome.print();
        outcome
    };
    cases.map(explore).collect()
}
