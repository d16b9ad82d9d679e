//! Mutants: protocol rules that can be disabled one at a time, to show that each is necessary.
//!
//! Only the model checker and the simulator can disable a rule. Without their compiler flag,
//! [`without`] is constant `false` and costs nothing. The production build has no such flag and no
//! way to set one.
//!
//! Some rules are enforced behind an interface (PostgreSQL, the guard, the disk). The simulation
//! disables those in its model of that component. They are listed here too, so that there is one
//! list.

/// A protocol rule to disable. Each variant describes the resulting faulty behavior.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Mutant {
    /// Injected fault: a primary may run an epoch again after it reported that it had stopped.
    StopNotFinal,
    /// Injected fault: a new Raft leader does not wait a full lease period from its election before
    /// it considers the primary's lease expired.
    NoFullWindow,
    /// Injected fault: choosing a new primary discards the earlier synchronous configurations,
    /// although a later failover may still need them.
    GrantReplacesSyncs,
    /// Injected fault: a failover ignores that a member with a WAL record of a later epoch has
    /// every commit acknowledged under an older synchronous configuration.
    NoCoverageByRecord,
    /// Injected fault: the primary of any epoch satisfies the read quorum of every synchronous
    /// configuration.
    AnyHolderCovers,
    /// Injected fault: a failover needs no read quorum for the weakest mixture of an old and a new
    /// `synchronous_standby_names`, which PostgreSQL briefly uses during a change.
    NoMixture,
    /// Injected fault: WAL with an epoch that is not in the cluster's timeline history is treated
    /// as a prefix of that history.
    ForeignEpochIsPrefix,
    /// Injected fault: a cloned standby counts in failover quorums as soon as the copy is finished,
    /// before it has caught up.
    CopyCountsAtOnce,
    /// Injected fault: a data directory that is being re-cloned or rewound counts in failover
    /// quorums.
    ReplacedCounts,
    /// Injected fault: failover candidates are ranked by LSN alone, ignoring the epoch.
    OrderByPosition,
    /// Injected fault: a new synchronous configuration replaces the old one at once, instead of
    /// both being in force during the change.
    NoJointChange,
    /// Injected fault: the command that chooses a new primary is not checked against the
    /// synchronous configurations in force.
    NoCompareAndSet,
    /// Injected fault: a failover chooses the next primary without a read quorum.
    NoReadQuorum,
    /// Injected fault: a standby that has reported its final LSN for a failover may keep receiving
    /// WAL from the old primary.
    NoSeal,
    /// Injected fault: a new primary opens for writes without a barrier.
    NoBarrier,
    /// Injected fault: the old synchronous configuration is dropped before standbys have flushed a
    /// barrier under the new one.
    ChangeEndsUnconfirmed,
    /// Injected fault: a synchronous configuration is dropped as soon as an epoch with another one
    /// is granted and no configuration change is in progress.
    OlderIsImplied,
    /// Injected fault: in a failover's read quorum, the member that was last chosen as primary
    /// counts as the former primary only if it had learned of that choice.
    GranteeIsNoHolder,
    /// Injected fault: a member is removed from the cluster although it is still a synchronous
    /// standby.
    CountingMemberLeaves,
    /// Injected fault: a member with diverged WAL discards its data before the new primary is open
    /// for writes, even if a failover still needs that data.
    RewindAtOnce,
    /// Injected fault: a member is promoted without holding a lease.
    NoLease,
    /// Injected fault: a failover accepts that the old primary's lease has expired although that
    /// was determined in another Raft term.
    ExpiryOfAnyTerm,
    /// Injected fault: proof that the old primary has stopped is accepted from any guard process,
    /// not only from the one that ran that primary.
    ProofOfAnyGuard,
    /// Injected fault: the Raft leader ignores lease renewals that it has not answered yet when it
    /// computes lease expiry.
    PendingNotCounted,
    /// Injected fault: the Raft leader waits exactly one lease period by its own clock before a
    /// failover, as if all clocks ran at the same rate.
    NoClockFactor,
    /// Injected fault: the primary does not check its lease against the clock before it acts.
    LeaseNeverEnds,
    /// Injected fault: any guard of a member may run PostgreSQL as primary, not only the one that
    /// the epoch was granted to.
    GuardNotCompared,
    /// Injected fault: a primary opens for writes before the control plane has recorded it as
    /// active.
    OpensBeforeActive,
    /// Injected fault: a primary opens for writes with the newest synchronous configuration, not
    /// with the one under which standbys flushed its barrier WAL record.
    OpensWithNewest,
    /// Injected fault: a standby whose WAL has diverged streams from the primary without being
    /// rewound.
    FollowsDiverged,
    /// Injected fault: a standby's seal from an earlier failover counts for the next one.
    OldSealCounts,
    /// Injected fault: an early failover checks only the newest synchronous configuration, not all
    /// that are in force.
    NewestIsSilenced,
    /// Injected fault: a failover treats a primary with asynchronous replication as unable to
    /// acknowledge commits.
    AsyncIsSilenced,
    /// Injected fault: a primary that no standby can connect to stays primary while it renews its
    /// lease.
    UnreachablePrimaryKept,
    /// Injected fault: every short network outage causes an early failover.
    NoDamping,
    /// Injected fault: lease renewals wait in one queue with all other calls of agents.
    NoAdmission,
    /// Injected fault: time in which the Raft leader was late counts against the primary.
    LatenessIsSilence,
    /// Injected fault: epochs are closed as usual when many nodes become unreachable at once.
    NoMassDamping,
    /// Injected fault: a heartbeat confirms a status report that has changed since.
    ChangedReportConfirmed,
    /// Injected fault: a switchover does not wait for the old primary's WAL although the candidate
    /// lacks its last commit.
    LastCommitNotAwaited,

    // ---- failed promotions ----
    /// Injected fault: a member whose promotion failed is ranked like any other failover candidate.
    FailedPromotionKeepsRank,
    /// Injected fault: in a failover, no standby fetches the WAL that exists only on a member that
    /// cannot be promoted.
    NoCatchUp,
    /// Injected fault: in a failover, a standby fetches missing WAL from a member although its own
    /// WAL has diverged from that member's.
    CatchUpDiverged,
    /// Injected fault: standbys follow a new primary as soon as it is chosen, before its timeline
    /// history is recorded.
    FollowsUnrecorded,

    // ---- zones ----
    /// Injected fault: a standby in the primary's zone may be a synchronous standby.
    SameZoneAcknowledges,
    /// Injected fault: a new primary's first synchronous standbys are chosen by the zone of the
    /// previous primary.
    ZoneOfOldPrimary,
    /// Injected fault: a member without a zone counts as outside the primary's zone.
    UnknownZoneIsOutside,

    // ---- Raft ----
    /// Injected fault: a restarted Raft leader resumes leading without an election.
    LeaderRestored,
    /// Injected fault: a controller gives a Raft vote before the vote is on disk.
    VoteNotSynced,
    /// Injected fault: Raft log entries are reported as stored before they are on disk.
    AppendNotSynced,
    /// Injected fault: a controller whose Raft store was wiped takes part again under its old
    /// identity.
    OtherStoreAdmitted,
    /// Injected fault: a Raft Pre-Vote is treated as granted without asking the other controllers.
    PreVoteGranted,
    /// Injected fault: a controller replies without a quorum confirming that it is still the Raft
    /// leader.
    BarrierSkipped,
    /// Injected fault: a Raft leadership check (read barrier) also serves requests that arrived
    /// after it started.
    BarrierShared,
    /// Injected fault: the leader does not resend its Raft log to a follower that was reverted to a
    /// snapshot.
    RevertedNotResent,
    /// Injected fault: a controller whose store was reverted to an earlier state votes for a Raft
    /// candidate that lacks committed entries.
    RevertedVotes,
    /// Injected fault: a late reply to an earlier heartbeat counts toward a Raft leadership check
    /// (read barrier).
    LateReplyConfirms,

    // ---- controller, agent and RPC ----
    /// Injected fault: a re-elected Raft leader counts the primaries' leases from the start of its
    /// previous term.
    LedgerKept,
    /// Injected fault: the agent counts its lease from the renewal's reply, not from before it sent
    /// the request.
    LeaseFromAnswer,
    /// Injected fault: the agent starts its lease when it learns that its member was chosen as
    /// primary, without an acknowledged renewal.
    GrantIsLease,
    /// Injected fault: lease renewals do not move the guard's kernel timer, which kills PostgreSQL
    /// before the lease ends.
    GuardNotArmed,
    /// Injected fault: the exit of the postmaster is taken as proof that its whole process tree has
    /// exited.
    DeathIsProof,
    /// Injected fault: a member does not record that its data directory is being replaced.
    ReplacingNotMarked,
    /// Injected fault: a primary that hangs keeps its lease.
    FrozenKeepsLease,
    /// Injected fault: an agent contacts only the first controller that it tried.
    AsksOneController,
    /// Injected fault: the agent discards controller replies that take longer than a fixed timeout.
    LateReplyDropped,
    /// Injected fault: Raft followers do not forward agents' requests to the leader.
    NoForwarding,

    // ---- failsafe ----
    /// Injected fault: a primary in failsafe mode extends its lease although one of its peers has
    /// not promised to abstain from a failover.
    PeerMissing,
    /// Injected fault: a peer takes part in a failover while its failsafe promise to abstain is
    /// still in force.
    PromiseNotKept,
    /// Injected fault: a restarted agent takes part in a failover immediately, as if it had made no
    /// failsafe promise.
    PromiseForgotten,
    /// Injected fault: any member that takes part in a failover counts as proof that the failsafe
    /// promises to the old primary have lapsed, even one that the primary never had to ask.
    AnyMemberIsPeer,
    /// Injected fault: the primary asks the cluster's initial members for failsafe promises, not
    /// the members at the time its epoch was granted.
    OldPeersAsked,
    /// Injected fault: one sealed synchronous standby counts as proof that the failsafe promises
    /// have lapsed, although W others are left.
    OneWitnessSuffices,
    /// Injected fault: only the newest synchronous configuration in force needs failsafe witnesses.
    NewestSyncWitnessed,
    /// Injected fault: the primary asks the standbys of the oldest synchronous configuration that it
    /// knows for failsafe promises.
    OldestSyncPromises,
    /// Injected fault: a grant does not wait for a lease that was extended under a synchronous
    /// configuration that has since been dropped.
    DroppedSyncLeaseIgnored,

    // ---- changes of the lease timing ----
    /// Injected fault: a shorter lease timing applies to the Raft leader once it is committed.
    TimingShortenedAtOnce,
    /// Injected fault: a timing change ends when the primary confirms it, although its old leases
    /// still run.
    OldLeasesIgnored,
    /// Injected fault: a second timing change forgets the timing from before the first.
    EarlierTimingForgotten,
    /// Injected fault: the command that ends one timing change also ends a later one.
    AnyTimingChangeFinishes,
    /// Injected fault: a restarted failsafe peer abstains for the new lease duration during a
    /// timing change.
    AbstainsByNewTiming,

    // ---- major version upgrades ----
    /// Injected fault: a member links its files although it did not stop at the old primary's last
    /// checkpoint.
    InexactIsLinked,
    /// Injected fault: an upgrade is committed before the primary and enough standbys are linked.
    UpgradeCommitsEarly,
    /// Injected fault: an upgrade is committed while only the primary's node has the package.
    UpgradeCommitsAlone,
    /// Injected fault: a member upgrades the old data that it has offered to a reversal.
    HeldDataIsUpgraded,
    /// Injected fault: data with a former system identifier is sealed and counts in quorums.
    OldDataCounts,
    /// Injected fault: a member installs its new data before the upgrade is committed.
    SwapsBeforeCommit,
    /// Injected fault: old data that shares its files with the new data stays startable.
    LinkedDataIsWayBack,

    // ---- in-place restores ----
    /// Injected fault: data from before a restore counts in the failovers after its grant.
    SupersededDataCounts,
    /// Injected fault: a member that missed the grant to its restored data puts its own data back.
    GrantedRestoreRollsBack,

    // ---- behind the agent's interface to the database ----
    /// Injected fault: the timer that kills PostgreSQL before its lease expires uses
    /// CLOCK_MONOTONIC, which stops while a machine is suspended.
    GuardCountsMonotonic,
    /// Injected fault: PostgreSQL restarts automatically after a crash (`restart_after_crash`).
    ReopensAfterCrash,
    /// Injected fault: `synchronous_standby_names` is set after the promotion instead of before.
    NamesAfterPromotion,
    /// Injected fault: a promotion takes the next free timeline, not that of its epoch, and this is
    /// not checked.
    TimelineNotEpoch,
    /// Injected fault: a barrier does not wait until every walsender has the new configuration.
    WalsendersNotRefreshed,
    /// Injected fault: a standby that is still replaying is sealed at its replay LSN.
    EarlySealAtReplayLsn,
    /// Injected fault: a standby that is still replaying is sealed while its WAL receiver runs.
    EarlySealKeepsReceiver,
    /// Injected fault: the epoch that a standby followed is used in place of the epoch of its last
    /// WAL record.
    FollowedEpochCounts,
    /// Injected fault: the agent acts on the member's durable record before the record is fsynced.
    RecordNotSynced,

    // ---- cross-checks of two reports ----
    /// Injected fault: a member counts in quorums although it cannot replay all WAL that it has
    /// flushed.
    UnreadableWalCounts,
    /// Injected fault: a member counts in quorums although its WAL ends before an LSN that it was
    /// known to have flushed.
    RegressedCounts,
    /// Injected fault: the members' flush LSNs are kept only in the Raft leader's memory.
    FlushNotRecorded,
    /// Injected fault: a restarted member completes a read quorum although no recorded LSN could
    /// show that it was reverted.
    RestartedCounts,
    /// Injected fault: a controller that has missed contact rounds is not suspected of a revert.
    ContactRoundsIgnored,
    /// Injected fault: a cluster grants an epoch while it follows a source.
    GrantWhileFollowing,
    /// Injected fault: the first primary after a cutover need not have the source's last record.
    GrantBelowSourceEnd,
    /// Injected fault: any shutdown checkpoint counts as the source's last record.
    OldShutdownCounts,
    /// Injected fault: commands and reports from an earlier round of a cutover are accepted.
    SourceRoundIgnored,
    /// Injected fault: a promotion may begin while the source is being promoted.
    HoldWhileReleased,
    /// Injected fault: a promotion may begin while a command still has a permit to promote the source.
    PermitsIgnored,
    /// Injected fault: the source's primary gets no `standby.signal` before its demotion.
    SourceRestartsWritable,
    /// Injected fault: a cutover ignores timelines of the source that the cluster never followed.
    SourceTimelineReused,
    /// Injected fault: a demoted cluster follows a source that lacks the end of its WAL.
    TracksSourceBehindEnd,
    /// Injected fault: the source may be promoted although the primary is not proven to have stopped.
    ReleaseWithoutStop,
    /// Injected fault: the source may be promoted before it has replayed the primary's last record.
    ReleaseBeforeReplay,
    /// Injected fault: a server that streams under a member's name and replication slot is always
    /// taken for that member.
    CloneCounts,
}

/// Whether this build can disable protocol rules, for mutation testing in the model checker and the
/// simulator.
pub const MUTANTS_ENABLED: bool = cfg!(feature = "mutants");

#[cfg(feature = "mutants")]
mod switch {
    use super::Mutant;
    use std::sync::atomic::{AtomicU8, Ordering};

    /// Discriminant of the protocol rule disabled for mutation testing, plus one; 0 for none.
    static ACTIVE: AtomicU8 = AtomicU8::new(0);

    fn number(mutant: Mutant) -> u8 {
        mutant as u8 + 1
    }

    /// Disables one protocol rule in the whole process, for mutation testing. `None` enables all
    /// rules again.
    pub fn disable_rule(mutant: Option<Mutant>) {
        ACTIVE.store(mutant.map_or(0, number), Ordering::SeqCst);
    }

    /// Whether the given protocol rule is disabled for mutation testing.
    pub fn without(mutant: Mutant) -> bool {
        ACTIVE.load(Ordering::Relaxed) == number(mutant)
    }
}

#[cfg(feature = "mutants")]
pub use switch::{disable_rule, without};

/// Whether the given protocol rule is disabled for mutation testing: always `false` without the
/// `mutants` feature.
#[cfg(not(feature = "mutants"))]
#[inline(always)]
pub const fn without(_: Mutant) -> bool {
    false
}
