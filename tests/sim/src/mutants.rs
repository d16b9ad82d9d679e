//! Table of mutants: which safety rule each one disables, and which checker must detect it.
//!
//! Each case names a [`Mutant`], the expected checker, and the scenario in which the mutant does
//! harm: which faults, in which order, and why. Checkers use only what clients and an observer of
//! all machines can see. None of them inspects the mutated code.

use quorate_domain::mutant::Mutant;

/// The checker expected to detect a mutant. Detection by any other checker also counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ExpectedChecker {
    /// At most one PostgreSQL server acknowledges writes at any instant.
    OneWriter,
    /// No acknowledged write is lost.
    Kept,
    /// Rows read on an active primary do not disappear.
    Read,
    /// No two controllers apply different commands at the same Raft log index.
    Agreed,
    /// After faults end, the cluster recovers within a time limit.
    Heals,
    /// Faults that affect only a minority of controllers end no epoch.
    Calm,
    /// The faults cause as many failovers as the plan states.
    Failovers,
    /// Every acknowledged write exists outside its primary's zone.
    OutsideZone,
    /// Epochs are granted only to data of the committed major version.
    OneVersion,
    /// No server starts on files that do not match its catalogs.
    IntactData,
}

/// The fastest kind of run that can expose a mutant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RunKind {
    /// Fast runs, which replace Raft with a simplified consensus model.
    Fast,
    /// Runs with production Raft.
    Raft,
}

/// Settings and conditions required to detect a mutant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Precondition {
    /// Nothing special.
    Nothing,
    /// Asynchronous commits, and clients that make their own session writable:
    /// `default_transaction_read_only` is not a fence.
    RudeClients,
    /// Clock drift within the configured bound, with a bound wide enough to exceed the lease
    /// margins: 100,000 ppm with the default timings.
    WideClocks,
    /// Clock drift beyond the bound.
    BadClocks,
    /// A write quorum of two.
    TwoConfirm,
    /// Standbys that serve as clone sources (`clonefrom`).
    CloneFrom,
    /// Five members.
    Five,
    /// Elections, Raft leadership transfers and slow disks at critical moments.
    Elections,
    /// Faults on one Raft follower only.
    OneFollower,
    /// Standbys that have received different amounts of WAL.
    Losses,
    /// Primary processes that hang or die, and clients that can detect it.
    Hands,
    /// Members that are removed and rejoin.
    Leavers,
    /// Failsafe mode, with controllers on other nodes than the members.
    Failsafe,
    /// New primaries that are delayed before they accept writes.
    Openings,
    /// Early failovers, which do not wait for the lease to expire.
    Early,
    /// Damaged WAL, reverted members and cloned standbys.
    Witnesses,
    /// Faults that leave most of the cluster working.
    Degraded,
    /// Changes of the lease timing.
    TimingChanges,
    /// Members in three zones.
    Zones,
    /// Major version upgrades.
    Upgrades,
    /// A source, and cutovers in both directions.
    Cutovers,
    /// More calls than the Raft leader can serve.
    Overload,
    /// Timing too precise for generated plans. The plan named after the mutant in `directed/` runs
    /// with successive seeds.
    Directed,
}

/// One mutant and how to detect it.
#[derive(Debug, Clone, Copy)]
pub struct MutantCase {
    /// The mutant. Its documentation says which rule it disables.
    pub mutant: Mutant,
    /// The checker expected to detect it.
    pub checker: ExpectedChecker,
    /// The kind of run that exposes it.
    pub run_kind: RunKind,
    /// The conditions required to detect it.
    pub precondition: Precondition,
    /// The scenario in which it does harm.
    pub scenario: &'static str,
}

const fn case(
    mutant: Mutant,
    checker: ExpectedChecker,
    run_kind: RunKind,
    scenario: &'static str,
) -> MutantCase {
    MutantCase { mutant, checker, run_kind, precondition: Precondition::Nothing, scenario }
}

impl MutantCase {
    const fn with(self, precondition: Precondition) -> Self {
        Self { precondition, ..self }
    }

    /// Returns the name used on the command line, such as `vote-not-synced`.
    pub fn name(&self) -> String {
        name(self.mutant)
    }
}

/// Returns a mutant's name in kebab case.
pub fn name(mutant: Mutant) -> String {
    let mut name = String::new();
    for c in format!("{mutant:?}").chars() {
        if c.is_ascii_uppercase() && !name.is_empty() {
            name.push('-');
        }
        name.push(c.to_ascii_lowercase());
    }
    name
}

/// All mutants that the simulation must detect.
pub const CASES: &[MutantCase] = &[
    // ---- the domain ----
    case(
        Mutant::NoFullWindow,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "The primary renews its lease. Raft leadership is then transferred at once and the \
         primary is partitioned. The new leader knows of no renewal, closes the epoch after \
         suspect_ms and considers the lease long expired. It grants the next epoch while the old \
         primary still accepts writes.",
    )
    .with(Precondition::Elections),
    case(
        Mutant::PendingNotCounted,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "A lease renewal waits at the leader for its read barrier while the last acknowledged one \
         expires. The leader grants the next epoch, then acknowledges the waiting renewal.",
    )
    .with(Precondition::Elections),
    case(
        Mutant::NoClockFactor,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "The primary's clock is slow and the leader's is fast, both within the drift bound. The \
         primary is partitioned right after a lease renewal.",
    )
    .with(Precondition::WideClocks),
    case(
        Mutant::NoLease,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "The chosen member is partitioned before its first lease renewal is acknowledged, and \
         promotes anyway, without a fencing timer. The leader grants another epoch after \
         suspect_ms.",
    )
    .with(Precondition::Hands),
    case(
        Mutant::NoReadQuorum,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "One standby acknowledges a write while the other lags. The primary and the first standby \
         fail, and the lagging standby is promoted on its own.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::OrderByPosition,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A primary with much unacknowledged WAL fails. Its successor acknowledges a few writes \
         and also fails, while the first primary is back. The higher LSN of the older epoch wins.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::NoJointChange,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A standby becomes unreachable and is dropped from the synchronous configuration at once. \
         The primary, still using the old configuration, commits with only that standby and then \
         fails. The remaining members cover the new configuration but lack the write.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::ChangeEndsUnconfirmed,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "The old synchronous configuration is dropped before the primary uses the new one, and \
         the primary fails in between, as with no-joint-change.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::NoMixture,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "During a change from ANY 2 of two standbys to ANY 1 of one, a walsender that has the new \
         count accepts the other standby's acknowledgment. The primary fails before the change \
         completes.",
    )
    .with(Precondition::TwoConfirm),
    case(
        Mutant::NoCompareAndSet,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "The planner decides on a set of synchronous configurations, and another is added before \
         its grant is applied: a primary whose clock has stopped changes its configuration and \
         acknowledges commits under it.",
    )
    .with(Precondition::BadClocks),
    case(
        Mutant::GrantReplacesSyncs,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "The chosen member crashes before its barrier. Its synchronous configuration names only a \
         standby that lacks commits of the previous epoch, and that standby is promoted.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::OlderIsImplied,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "As with grant-replaces-syncs, where covering the newer synchronous configuration does \
         not imply covering the older one.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::AnyHolderCovers,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "The diverged primary of an old epoch returns when the primary of a newer epoch fails, \
         and is treated as evidence of what the newer one acknowledged.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::NoCoverageByRecord,
        ExpectedChecker::Heals,
        RunKind::Fast,
        "The chosen member fails permanently before it is active, after another member has \
         flushed WAL of its epoch. The two members that have all commits never form a read \
         quorum.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::GranteeIsNoHolder,
        ExpectedChecker::Heals,
        RunKind::Fast,
        "A member is granted an epoch, never learns of it, and returns sealed after the others \
         have failed permanently. It has every commit but is not counted.",
    ),
    case(
        Mutant::RewindAtOnce,
        ExpectedChecker::Heals,
        RunKind::Fast,
        "The old primary is rewound before its successor is active. The successor's data is \
         permanently lost, and no member covers the old epoch any more.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::ForeignEpochIsPrefix,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A member crashes after a promotion that was never recorded, and returns under the next \
         primary. Its WAL is mistaken for a prefix of the cluster's, so it acknowledges commits \
         although its rows differ.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::FollowsDiverged,
        ExpectedChecker::Heals,
        RunKind::Fast,
        "A primary is killed with WAL that no standby has. It returns and is never rewound, so \
         the new primary refuses to stream to it forever.",
    ),
    case(
        Mutant::NoBarrier,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "One standby acknowledges a write that the other lacks, and the primary fails. The first \
         standby is promoted and active at once, with the other as its only synchronous standby. \
         The link between them is cut, and the new primary fails before the other has received \
         anything.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::OpensBeforeActive,
        ExpectedChecker::Read,
        RunKind::Fast,
        "As with no-barrier, but the old synchronous configurations still apply. Clients read \
         rows that only the new primary has. It fails, and the old primary and the other members \
         return without those rows.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::OpensWithNewest,
        ExpectedChecker::Heals,
        RunKind::Fast,
        "A new primary is active, and its postmaster hangs for longer than the timeout for \
         enabling writes. The old primary returns and a change of the synchronous standbys \
         starts. From then on, enabling writes and confirming the change wait for each other.",
    )
    .with(Precondition::Openings),
    case(
        Mutant::ReplacedCounts,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A rewind or re-clone is interrupted. The partial data directory is started and counted \
         for the commits that it once acknowledged, or the failover waits for it and it never \
         starts.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::OldSealCounts,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A standby that has just started streaming is still known by its report from when it was \
         sealed, and the primary is partitioned from the controllers. The standby is considered \
         sealed but keeps acknowledging commits.",
    )
    .with(Precondition::Early),
    case(
        Mutant::NewestIsSilenced,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "The primary is partitioned from all but one standby while the synchronous configuration \
         is changing. That standby still acknowledges commits under the old configuration.",
    )
    .with(Precondition::Early),
    case(
        Mutant::AsyncIsSilenced,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "Replication is asynchronous, and the primary is partitioned from everything but its \
         clients.",
    )
    .with(Precondition::Early),
    // ---- Raft ----
    case(
        Mutant::LeaderRestored,
        ExpectedChecker::Agreed,
        RunKind::Raft,
        "The leader's disk is slow. An entry is committed on the followers' disks, and the leader \
         loses power before its own flush. It restarts within an election timeout, remains leader \
         and writes another entry with the same log ID.",
    )
    .with(Precondition::Elections),
    case(
        Mutant::VoteNotSynced,
        ExpectedChecker::Agreed,
        RunKind::Raft,
        "A controller votes and loses power before the vote is on disk. The elected leader is \
         partitioned, and the restarted controller votes for another candidate in the same term. \
         Two leaders write different entries with the same log IDs.",
    )
    .with(Precondition::Elections),
    case(
        Mutant::AppendNotSynced,
        ExpectedChecker::Agreed,
        RunKind::Raft,
        "Disks are slow. A grant is committed, and the leader and one follower lose power \
         together. The third controller never had the entry, so the same epoch is granted again, \
         to another member or with another configuration.",
    )
    .with(Precondition::Elections),
    case(
        Mutant::OtherStoreAdmitted,
        ExpectedChecker::Agreed,
        RunKind::Raft,
        "A follower is partitioned while the other two controllers commit entries. The other \
         follower's Raft store is wiped and the leader is isolated. The wiped controller elects \
         the one that lacks the entries.",
    )
    .with(Precondition::Elections),
    case(
        Mutant::PreVoteGranted,
        ExpectedChecker::Calm,
        RunKind::Raft,
        "A follower that can send but not receive requests votes in ever higher terms. Each \
         request deposes the leader, until the primary's lease expires.",
    )
    .with(Precondition::OneFollower),
    case(
        Mutant::BarrierSkipped,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "The primary and the Raft leader are on one node, as they are for a few seconds after a \
         failover, and that node is partitioned. It renews its own lease forever while the others \
         grant the next epoch.",
    )
    .with(Precondition::Elections),
    case(
        Mutant::BarrierShared,
        ExpectedChecker::OneWriter,
        RunKind::Raft,
        "The daemon that runs the Raft leader and the primary hangs for longer than an election, \
         while the replies to a read barrier are in flight. When it resumes, a new lease renewal \
         joins the old read barrier and is acknowledged by the deposed leader. The node is then \
         partitioned.",
    )
    .with(Precondition::Elections),
    // ---- controller, agent and RPC ----
    case(
        Mutant::LedgerKept,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "A controller loses Raft leadership and regains it right after the intermediate leader \
         has acknowledged a lease renewal, and the primary is partitioned.",
    )
    .with(Precondition::Elections),
    case(
        Mutant::LeaseFromAnswer,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "The primary's daemon hangs for about two seconds with a lease renewal in flight, and the \
         node is meanwhile partitioned from everything but its clients. When the daemon resumes, \
         the stale reply gives it a full lease from that moment.",
    )
    .with(Precondition::Hands),
    case(
        Mutant::GrantIsLease,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "The chosen member hangs or is partitioned just as it learns of its grant. The epoch has \
         no lease renewal, so the next one is granted as soon as it is closed. The first member \
         resumes, promotes and accepts writes under a lease that was never issued.",
    )
    .with(Precondition::Directed),
    case(
        Mutant::GuardNotArmed,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "The primary's daemon is killed, or hangs, for longer than a lease.",
    )
    .with(Precondition::RudeClients),
    case(
        Mutant::DeathIsProof,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "Only the postmaster is killed. Its backends continue their sessions, and the next epoch \
         is active within a second.",
    )
    .with(Precondition::RudeClients),
    case(
        Mutant::ReplacingNotMarked,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "One standby acknowledges commits, and is wiped before the leader learns its flush LSN, \
         which would expose the loss. It is re-cloned from a lagging standby, and loses power \
         between installing the clone and recording it. The primary fails, and the clone \
         completes the read quorum without those commits.",
    )
    .with(Precondition::Directed),
    case(
        Mutant::CopyCountsAtOnce,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A standby that acknowledged a write is wiped and re-cloned from a lagging standby. The \
         primary and the rest of the quorum fail, and the clone is counted for a write that it \
         lacks.",
    )
    .with(Precondition::CloneFrom),
    case(
        Mutant::FrozenKeepsLease,
        ExpectedChecker::Heals,
        RunKind::Fast,
        "The postmaster hangs and never resumes. The primary's lease is renewed forever, although \
         it accepts no connections.",
    )
    .with(Precondition::RudeClients),
    case(
        Mutant::CountingMemberLeaves,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A standby that acknowledged a write is removed before another synchronous configuration \
         is in force. The primary fails, and the remaining members count as a read quorum \
         although none has the write.",
    )
    .with(Precondition::Leavers),
    case(
        Mutant::AsksOneController,
        ExpectedChecker::Heals,
        RunKind::Fast,
        "The first controller that the agent contacts is not the Raft leader.",
    ),
    // ---- degraded networks and reverted controllers ----
    case(
        Mutant::LateReplyDropped,
        ExpectedChecker::Failovers,
        RunKind::Raft,
        "Every round trip takes 0.45 s, and the healthy primary loses its lease.",
    )
    .with(Precondition::Degraded),
    case(
        Mutant::NoForwarding,
        ExpectedChecker::Failovers,
        RunKind::Raft,
        "Only the link between the primary and the Raft leader is cut.",
    )
    .with(Precondition::Degraded),
    case(
        Mutant::UnreachablePrimaryKept,
        ExpectedChecker::Failovers,
        RunKind::Raft,
        "No standby can reach the primary, which renews its lease while all commits wait.",
    )
    .with(Precondition::Degraded),
    case(
        Mutant::NoDamping,
        ExpectedChecker::Failovers,
        RunKind::Raft,
        "Each successive primary is partitioned for a second.",
    )
    .with(Precondition::Degraded),
    case(
        Mutant::NoAdmission,
        ExpectedChecker::Failovers,
        RunKind::Raft,
        "The leader receives three times the calls that it can serve. Lease renewals wait behind \
         them until the lease of a healthy primary expires.",
    )
    .with(Precondition::Overload),
    case(
        Mutant::LatenessIsSilence,
        ExpectedChecker::Failovers,
        RunKind::Raft,
        "The only controller stalls for longer than suspect_ms but less than the lease. It plans \
         before it reads the waiting renewal, and deposes a healthy primary.",
    )
    .with(Precondition::Overload),
    case(
        Mutant::RevertedNotResent,
        ExpectedChecker::Failovers,
        RunKind::Raft,
        "One follower is reverted to a snapshot, then the other fails, then the primary.",
    )
    .with(Precondition::Degraded),
    case(
        Mutant::RevertedVotes,
        ExpectedChecker::Agreed,
        RunKind::Raft,
        "A reverted follower elects the controller that never had the entries it lost.",
    )
    .with(Precondition::Degraded),
    // ---- failsafe ----
    case(
        Mutant::PeerMissing,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "The primary and one standby reach each other but no controller. The other standby \
         reaches the controllers, is sealed, waits and is promoted, while the first two keep \
         running.",
    )
    .with(Precondition::Failsafe),
    case(
        Mutant::PromiseNotKept,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "The primary reaches no controller, but its peers reach both it and the controllers. They \
         give the failsafe promise and are sealed a moment later. One is granted the next epoch \
         while the lease that they extended is still valid.",
    )
    .with(Precondition::Failsafe),
    case(
        Mutant::PromiseForgotten,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "As with promise-not-kept, and a peer's daemon is killed right after its failsafe \
         promise. It restarts with no record of the promise, and the peer is promoted.",
    )
    .with(Precondition::Failsafe),
    case(
        Mutant::AnyMemberIsPeer,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "A member joins after the grant. The primary and its peers are partitioned from the \
         controllers and from that member. It was never asked for a failsafe promise, and is \
         promoted.",
    )
    .with(Precondition::Failsafe),
    case(
        Mutant::OldPeersAsked,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "A member joins and becomes a failsafe peer of the next primary. The primary and its \
         other peers are partitioned from the controllers and from that member, and keep running \
         without its promise. The member is promoted.",
    )
    .with(Precondition::Failsafe),
    // ---- database driver ----
    case(
        Mutant::GuardCountsMonotonic,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "The primary's daemon is killed, and its host is suspended for longer than a lease. The \
         host resumes while another member is primary, and the guard's clock shows that little \
         time has passed.",
    )
    .with(Precondition::RudeClients),
    case(
        Mutant::ReopensAfterCrash,
        ExpectedChecker::Read,
        RunKind::Fast,
        "Replication is cut and a commit waits. A backend crashes, PostgreSQL restarts \
         automatically and shows the row, and the node fails. A row that was read is lost.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::NoSeal,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A primary whose clock has stopped keeps writing after its lease has expired. A standby \
         that was sealed for the next epoch keeps acknowledging WAL beyond its reported LSN.",
    )
    .with(Precondition::BadClocks),
    case(
        Mutant::NamesAfterPromotion,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "The daemon is killed between the promotion and setting synchronous_standby_names. Until \
         the guard's timer fires, the primary acknowledges commits that no standby has.",
    )
    .with(Precondition::Directed),
    case(
        Mutant::TimelineNotEpoch,
        ExpectedChecker::Heals,
        RunKind::Fast,
        "After a promotion that never happened, the next one gets a timeline ID that differs from \
         its epoch. If two promotions use the same timeline ID, diverged WAL is mistaken for a \
         prefix and a write is lost.",
    ),
    case(
        Mutant::WalsendersNotRefreshed,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A walsender hangs during a change from one required acknowledgment to two. The barrier \
         passes through other walsenders, the old configuration is dropped, and the hung \
         walsender releases a commit under it.",
    )
    .with(Precondition::Directed),
    case(
        Mutant::EarlySealAtReplayLsn,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "Only a standby with slow replay has the last acknowledged commits when the primary \
         crashes. It appears to be behind, so another one is promoted without them.",
    )
    .with(Precondition::Directed),
    case(
        Mutant::EarlySealKeepsReceiver,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "The primary reaches only a standby with slow replay. That keeps acknowledging commits \
         after an early failover has relied on its seal.",
    )
    .with(Precondition::Directed),
    case(
        Mutant::FailedPromotionKeepsRank,
        ExpectedChecker::Heals,
        RunKind::Fast,
        "The primary crashes, and neither it nor the first standby can be promoted. They are \
         chosen repeatedly, and the healthy standby never is.",
    )
    .with(Precondition::Directed),
    case(
        Mutant::NoCatchUp,
        ExpectedChecker::Heals,
        RunKind::Fast,
        "The only member that can be promoted is lagging when the primary crashes. It may lack \
         acknowledged commits, and never receives them.",
    )
    .with(Precondition::Directed),
    case(
        Mutant::LastCommitNotAwaited,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "The walsenders hang during a switchover while clients commit asynchronously. The shutdown \
         stalls, the old primary is killed, and the target is promoted without those commits.",
    )
    .with(Precondition::Directed),
    case(
        Mutant::FollowedEpochCounts,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A lagging standby is told to follow a new primary but cannot reach it, and the new \
         primary fails. The standby is counted as if it had WAL of that epoch, and so as covering \
         the previous one.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::RecordNotSynced,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A member's host loses power during a re-clone or rewind, before the in-progress marker \
         is on disk.",
    )
    .with(Precondition::Losses),
    // ---- disagreeing reports of one fact ----
    case(
        Mutant::UnreadableWalCounts,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "One standby acknowledges commits, and one of their WAL records is corrupted on its disk. \
         The primary and the Raft leader crash, and the new leader mistakes the end of replay for \
         the flush LSN.",
    )
    .with(Precondition::Witnesses),
    case(
        Mutant::RegressedCounts,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "One standby acknowledges commits, and is reverted to a snapshot together with its member \
         record. The primary crashes, and the reverted standby completes the read quorum.",
    )
    .with(Precondition::Witnesses),
    case(
        Mutant::FlushNotRecorded,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "One standby acknowledges commits, and is reverted to a snapshot. The primary and the Raft \
         leader crash, and the new leader knows of no LSN that the standby has lost.",
    )
    .with(Precondition::Witnesses),
    case(
        Mutant::RestartedCounts,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "One of three nodes is down. The standby's node is reverted to a snapshot as the primary \
         fails, and the third node returns with no LSN that the standby has lost.",
    )
    .with(Precondition::Directed),
    case(
        Mutant::ContactRoundsIgnored,
        ExpectedChecker::Kept,
        RunKind::Raft,
        "The witness fails just before an idle cluster commits. The standby's node is reverted as \
         the primary fails, and the witness returns with the same Raft log as that snapshot.",
    )
    .with(Precondition::Directed),
    case(
        Mutant::CloneCounts,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A clone holds a member's replication slot for a long time, and is the only one to \
         acknowledge some commits. The primary and the Raft leader crash, and the member \
         completes the read quorum without them.",
    )
    .with(Precondition::Witnesses),
    // ---- zones ----
    case(
        Mutant::SameZoneAcknowledges,
        ExpectedChecker::OutsideZone,
        RunKind::Fast,
        "The standby in the primary's zone is the first to flush a commit.",
    )
    .with(Precondition::Zones),
    case(
        Mutant::ZoneOfOldPrimary,
        ExpectedChecker::OutsideZone,
        RunKind::Fast,
        "The primary moves to another zone, and a standby there acknowledges one of the first \
         commits.",
    )
    .with(Precondition::Zones),
    case(
        Mutant::UnknownZoneIsOutside,
        ExpectedChecker::OutsideZone,
        RunKind::Fast,
        "The member without a zone is the first to flush a commit.",
    )
    .with(Precondition::Zones),
    // ---- changes of the lease timing ----
    case(
        Mutant::TimingShortenedAtOnce,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "The lease is shortened, and the primary is cut off while its last long lease runs. The \
         leader waits only for a short one.",
    )
    .with(Precondition::TimingChanges),
    case(
        Mutant::OldLeasesIgnored,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "As with timing-shortened-at-once, after the primary has confirmed the change. Its \
         guard is still armed with the last long lease.",
    )
    .with(Precondition::TimingChanges),
    case(
        Mutant::EarlierTimingForgotten,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "As with timing-shortened-at-once, after a second change between two short leases.",
    )
    .with(Precondition::TimingChanges),
    // ---- cutovers ----
    case(
        Mutant::GrantBelowSourceEnd,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A member that was cut off from the source is sealed first, and gets the epoch.",
    )
    .with(Precondition::Cutovers),
    case(
        Mutant::OldShutdownCounts,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "The members were cut off at a restart of the source, which has taken writes since.",
    )
    .with(Precondition::Cutovers),
    case(
        Mutant::HoldWhileReleased,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "The cluster is promoted while another command is about to promote the source.",
    )
    .with(Precondition::Cutovers),
    // ---- major version upgrades ----
    case(
        Mutant::InexactIsLinked,
        ExpectedChecker::IntactData,
        RunKind::Fast,
        "A standby misses the last commits of the old primary, and starts on the new catalogs.",
    )
    .with(Precondition::Upgrades),
    case(
        Mutant::OldDataCounts,
        ExpectedChecker::OneVersion,
        RunKind::Fast,
        "An upgrade is reverted. The discarded data has the most WAL, and gets the next epoch.",
    )
    .with(Precondition::Upgrades),
    case(
        Mutant::SwapsBeforeCommit,
        ExpectedChecker::Heals,
        RunKind::Fast,
        "An upgrade is aborted after members have installed new data that the cluster never accepts.",
    )
    .with(Precondition::Upgrades),
    case(
        Mutant::LinkedDataIsWayBack,
        ExpectedChecker::IntactData,
        RunKind::Fast,
        "An upgrade is reverted to old data whose files the new version has changed.",
    )
    .with(Precondition::Upgrades),
];

/// Mutants of redundant rules, each with the mechanism that still protects the invariant. No
/// checker can detect them in a simulation.
pub const REDUNDANT_RULES: &[(Mutant, &str)] = &[
    (
        Mutant::ExpiryOfAnyTerm,
        "an epoch is closed before its lease expiry is checked, and no later leader renews a \
         closed epoch; the exhaustive model check finds no violation either",
    ),
    (
        Mutant::StopNotFinal,
        "an epoch belongs to one run of the guard, and restarting PostgreSQL needs a new guard",
    ),
    (
        Mutant::GuardNotCompared,
        "the leader compares the guard ID at every renewal, so a new guard gets no lease",
    ),
    (
        Mutant::ProofOfAnyGuard,
        "a violation needs a second host with the identity of the first, which no plan has",
    ),
    (
        Mutant::LeaseNeverEnds,
        "the guard's kernel timer kills PostgreSQL before a new lease can be granted",
    ),
];

/// Mutants that generated plans rarely or never expose, each with the test that detects it in every
/// `make test-all`. The simulation searches for them only when they are requested by name.
pub const DETECTED_ELSEWHERE: &[(Mutant, &str)] = &[
    (Mutant::AbstainsByNewTiming, MODEL),
    (Mutant::AnyTimingChangeFinishes, MODEL),
    (Mutant::AsyncIsSilenced, MODEL),
    (Mutant::CatchUpDiverged, MODEL),
    (Mutant::FollowsUnrecorded, MODEL),
    (Mutant::DroppedSyncLeaseIgnored, MODEL),
    (Mutant::NewestIsSilenced, MODEL),
    (Mutant::NewestSyncWitnessed, MODEL),
    (Mutant::OldestSyncPromises, MODEL),
    (Mutant::OneWitnessSuffices, MODEL),
    (Mutant::NoCompareAndSet, MODEL),
    (Mutant::NoCoverageByRecord, MODEL),
    (Mutant::NoMixture, MODEL),
    (Mutant::OldSealCounts, MODEL),
    (Mutant::PendingNotCounted, MODEL),
    (Mutant::ReplacedCounts, MODEL),
    (Mutant::RewindAtOnce, MODEL),
    (Mutant::UpgradeCommitsEarly, MODEL),
    (Mutant::UpgradeCommitsAlone, MODEL),
    (Mutant::HeldDataIsUpgraded, MODEL),
    (Mutant::SupersededDataCounts, MODEL),
    (Mutant::GrantedRestoreRollsBack, MODEL),
    (Mutant::GrantWhileFollowing, MODEL),
    (Mutant::GrantBelowSourceEnd, MODEL),
    (Mutant::OldShutdownCounts, MODEL),
    (Mutant::SourceRoundIgnored, MODEL),
    (Mutant::HoldWhileReleased, MODEL),
    (Mutant::PermitsIgnored, MODEL),
    (Mutant::SourceRestartsWritable, MODEL),
    (Mutant::SourceTimelineReused, MODEL),
    (Mutant::TracksSourceBehindEnd, MODEL),
    (Mutant::ReleaseWithoutStop, MODEL),
    (Mutant::ReleaseBeforeReplay, MODEL),
    (Mutant::LateReplyConfirms, "the Raft group test with slow replies"),
    (Mutant::BarrierShared, "the test of `raft::barrier`"),
    (Mutant::ChangedReportConfirmed, "the tests of `agent_rpc::reports`"),
    (Mutant::NoMassDamping, "the test of `is_mass_outage`"),
];

const MODEL: &str = "the model checker";
