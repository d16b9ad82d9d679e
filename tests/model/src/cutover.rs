//! Model of a cluster that follows a source, is promoted, and is demoted again.
//!
//! Two members follow one or two servers, which write, restart, crash and fail over. Production's
//! planner sees any subset of them, and its proposal may commit at any later time. Operators run
//! concurrently, and may stall forever before any step. Time is not modeled, and seals and barriers
//! are single steps, because they belong to the data model.
//!
//! Assumed of the source: it loses no commit in its own failovers, and once demoted it promotes no
//! server. A restart that was under way ignores the demotion.

mod explore;
mod leader;
mod source;
mod wal;

use quorate_domain::mutant::Mutant;

use crate::report::{ExplorationResult, Scale};
use crate::search::run_cases;

/// How often each event may still happen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Budget {
    writes: u8,
    /// Shutdowns and crashes of the source's primary.
    source_faults: u8,
    /// Losses of the member that holds an epoch.
    member_faults: u8,
    /// Runs of `hactl cluster promote`.
    promotions: u8,
    /// Runs of `hactl cluster demote` that stop a primary. Other runs are unlimited.
    demotions: u8,
}

/// An event that ends the guarantees of a planned cutover.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Disaster {
    /// The source is down for good, and the operator accepts data loss.
    SourceLost,
    /// After a demotion, a server that lacks commits is promoted by hand.
    WrongServerPromoted,
}

#[derive(Debug, Clone, Copy)]
struct Bounds {
    servers: usize,
    /// Runs of `hactl cluster demote` that can have a permit at the same time.
    permits: usize,
    budget: Budget,
    disaster: Option<Disaster>,
}

const ONCE: Budget =
    Budget { writes: 1, source_faults: 0, member_faults: 0, promotions: 1, demotions: 0 };

const fn planned(servers: usize, budget: Budget) -> Bounds {
    Bounds { servers, permits: 1, budget, disaster: None }
}

const FAILOVER: Bounds = planned(2, Budget { source_faults: 1, ..ONCE });
const OPERATORS: Bounds = planned(1, Budget { promotions: 2, ..ONCE });
const REPEATED_DEMOTE: Bounds = Bounds { permits: 2, ..OPERATORS };
const ROUND_TRIP: Bounds = planned(1, Budget { member_faults: 1, demotions: 1, ..ONCE });
const FORCED: Bounds = Bounds {
    disaster: Some(Disaster::SourceLost),
    ..planned(2, Budget { promotions: 0, ..FAILOVER.budget })
};
const WRONG_SERVER: Bounds = Bounds {
    disaster: Some(Disaster::WrongServerPromoted),
    ..planned(2, Budget { demotions: 1, ..ONCE })
};

pub fn run(scale: Scale) -> Vec<ExplorationResult> {
    let mut cases = vec![
        ("cutover-source-failover", None, FAILOVER),
        ("cutover-two-operators", None, REPEATED_DEMOTE),
        ("cutover-round-trip", None, ROUND_TRIP),
        ("cutover-forced", None, FORCED),
        ("cutover-wrong-server", None, WRONG_SERVER),
        ("cutover-without-demotion", Some(Mutant::GrantWhileFollowing), ROUND_TRIP),
        ("cutover-without-last-record", Some(Mutant::GrantBelowSourceEnd), ROUND_TRIP),
        ("cutover-without-new-shutdown", Some(Mutant::OldShutdownCounts), FAILOVER),
        (
            "cutover-without-rounds",
            Some(Mutant::SourceRoundIgnored),
            planned(1, Budget { source_faults: 1, ..OPERATORS.budget }),
        ),
        ("cutover-without-final-release", Some(Mutant::HoldWhileReleased), OPERATORS),
        ("cutover-without-permits", Some(Mutant::PermitsIgnored), REPEATED_DEMOTE),
        ("cutover-without-standby-signal", Some(Mutant::SourceRestartsWritable), FAILOVER),
        ("cutover-without-new-timeline", Some(Mutant::SourceTimelineReused), FORCED),
        ("cutover-without-own-end", Some(Mutant::TracksSourceBehindEnd), WRONG_SERVER),
        ("cutover-without-stop", Some(Mutant::ReleaseWithoutStop), ROUND_TRIP),
        ("cutover-without-replay", Some(Mutant::ReleaseBeforeReplay), ROUND_TRIP),
    ];
    if scale == Scale::Full {
        let twice = Budget { promotions: 2, source_faults: 1, ..ONCE };
        cases.extend([
            ("cutover-full-failovers", None, planned(2, Budget { source_faults: 2, ..ONCE })),
            ("cutover-full-operators", None, planned(1, twice)),
            (
                "cutover-full-round-trips",
                None,
                planned(1, Budget { promotions: 2, demotions: 2, ..ROUND_TRIP.budget }),
            ),
        ]);
    }
    run_cases(cases, explore::explore)
}
