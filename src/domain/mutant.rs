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
    /// An epoch may run again after its stop was reported.
    StopNotFinal,
    /// A new leader does not wait a full lease period from its election.
    NoFullWindow,
    /// A grant replaces the synchronous configurations in force.
    GrantReplacesSyncs,
    /// A WAL record of a later epoch does not cover a configuration.
    NoCoverageByRecord,
    /// The holder of any epoch covers every configuration.
    AnyHolderCovers,
    /// The weakest combination of two configurations of an epoch need not be covered.
    NoMixture,
    /// WAL with an epoch that is not in the lineage is treated as a prefix.
    ForeignEpochIsPrefix,
    /// A clone counts in quorums as soon as it is finished.
    CopyCountsAtOnce,
    /// A data directory that is being replaced counts in quorums.
    ReplacedCounts,
    /// Candidates are ranked by LSN alone.
    OrderByPosition,
    /// A change of the synchronous configuration replaces the old one at once.
    NoJointChange,
    /// A grant is not compared with the configurations in force.
    NoCompareAndSet,
    /// A grant needs no read quorum.
    NoReadQuorum,
    /// A sealed standby may keep receiving WAL of an older epoch.
    NoSeal,
    /// A primary opens for writes without a barrier.
    NoBarrier,
    /// A change of the synchronous configuration ends without a barrier.
    ChangeEndsUnconfirmed,
    /// A configuration ends as soon as an epoch with another one is granted and none is changing.
    OlderIsImplied,
    /// The grantee of a closed epoch counts as its holder only if it knew of the grant.
    GranteeIsNoHolder,
    /// A member is removed although it is in a synchronous configuration.
    CountingMemberLeaves,
    /// A diverged member discards its data before the new primary is active, even if a failover
    /// still needs it.
    RewindAtOnce,
    /// Members promote without a lease.
    NoLease,
    /// A lease expiry that was determined in another Raft term is accepted.
    ExpiryOfAnyTerm,
    /// A proof of stop is accepted from any guard instance.
    ProofOfAnyGuard,
    /// A renewal that was not answered yet does not count in the leader's ledger.
    PendingNotCounted,
    /// The leader waits exactly one lease by its own clock, as if all clocks ran at the same rate.
    NoClockFactor,
    /// The holder does not check the clock before it acts.
    LeaseNeverEnds,
    /// Any guard instance of a member may run an epoch that was granted to another instance.
    GuardNotCompared,
    /// A primary opens for writes before it is active.
    OpensBeforeActive,
    /// A primary opens for writes with the newest configuration, not with the one that its barrier
    /// used.
    OpensWithNewest,
    /// A member with diverged WAL streams anyway.
    FollowsDiverged,
    /// A standby's seal for an older epoch counts for the next one.
    OldSealCounts,
    /// An early failover checks only the newest synchronous configuration, not all that are in
    /// force.
    NewestIsSilenced,
    /// An asynchronous primary is treated as unable to acknowledge commits.
    AsyncIsSilenced,
    /// A primary that no standby can connect to stays primary while it renews its lease.
    UnreachablePrimaryKept,
    /// Every short network outage causes an early failover.
    NoDamping,

    // ---- failed promotions ----
    /// A member whose promotion failed is ranked like any other.
    FailedPromotionKeepsRank,
    /// No standby fetches the WAL that only a member which cannot be promoted has.
    NoCatchUp,
    /// A standby catches up from a member although its own WAL has diverged from that member's.
    CatchUpDiverged,

    // ---- Raft ----
    /// A restarted leader resumes leading without an election.
    LeaderRestored,
    /// A vote is given before it is on disk.
    VoteNotSynced,
    /// Raft log entries are reported as stored before they are on disk.
    AppendNotSynced,
    /// A controller whose store was wiped takes part again under its old identity.
    OtherStoreAdmitted,
    /// A Pre-Vote is treated as granted without asking the other controllers.
    PreVoteGranted,
    /// A controller replies without a quorum confirming that it is still the leader.
    BarrierSkipped,
    /// A read barrier also serves requests that arrived after it started.
    BarrierShared,
    /// The leader does not resend its Raft log to a follower that was reverted to a snapshot.
    RevertedNotResent,
    /// A reverted controller votes for a candidate that lacks committed entries.
    RevertedVotes,
    /// A late reply to an earlier heartbeat confirms a read barrier.
    LateReplyConfirms,

    // ---- controller, agent and RPC ----
    /// A re-elected leader counts leases from the start of its previous term.
    LedgerKept,
    /// The agent counts a lease from the reply, not from before the request.
    LeaseFromAnswer,
    /// The agent treats a grant that it learns of as a first lease.
    GrantIsLease,
    /// Renewals do not move the guard's kernel timer.
    GuardNotArmed,
    /// The exit of the postmaster is taken as proof that its whole process tree has exited.
    DeathIsProof,
    /// The replacement of a data directory is not recorded.
    ReplacingNotMarked,
    /// A primary that hangs keeps its lease.
    FrozenKeepsLease,
    /// An agent contacts only the first controller that it tried.
    AsksOneController,
    /// Replies that take longer than a fixed timeout are discarded.
    LateReplyDropped,
    /// Followers do not forward requests to the leader.
    NoForwarding,

    // ---- failsafe ----
    /// A primary extends its lease although one of its peers has not promised.
    PeerMissing,
    /// A peer takes part in a grant while its promise is still in force.
    PromiseNotKept,
    /// A restarted agent takes part in a grant immediately, as if it had promised nothing.
    PromiseForgotten,
    /// Any sealed member shows that the failsafe promises have lapsed, even one that was not a
    /// peer.
    AnyMemberIsPeer,
    /// The primary asks the cluster's initial members, not the members at the time of the grant.
    OldPeersAsked,

    // ---- behind the agent's interface to the database ----
    /// The guard's timer uses CLOCK_MONOTONIC, which stops while a machine is suspended.
    GuardCountsMonotonic,
    /// PostgreSQL restarts automatically after a crash (`restart_after_crash`).
    ReopensAfterCrash,
    /// `synchronous_standby_names` is set after the promotion instead of before.
    NamesAfterPromotion,
    /// A promotion takes the next free timeline, not that of its epoch, and this is not checked.
    TimelineNotEpoch,
    /// A barrier does not wait until every walsender has the new configuration.
    WalsendersNotRefreshed,
    /// The epoch that a standby followed is used in place of the epoch of its last WAL record.
    FollowedEpochCounts,
    /// The member's record is not synced before it is acted on.
    RecordNotSynced,

    // ---- cross-checks of two reports ----
    /// A member counts although it cannot replay all WAL that it has flushed.
    UnreadableWalCounts,
    /// A member counts although its WAL ends before an LSN that it was known to have flushed.
    RegressedCounts,
    /// A server that streams under a member's name and slot is always taken for the member.
    CloneCounts,
}

/// Whether this build can disable rules.
pub const MUTANTS_ENABLED: bool = cfg!(feature = "mutants");

#[cfg(feature = "mutants")]
mod switch {
    use super::Mutant;
    use std::sync::atomic::{AtomicU8, Ordering};

    /// Discriminant of the disabled rule plus one; 0 for none.
    static ACTIVE: AtomicU8 = AtomicU8::new(0);

    fn number(mutant: Mutant) -> u8 {
        mutant as u8 + 1
    }

    /// Disables a rule for the whole process. `None` enables all rules again.
    pub fn disable_rule(mutant: Option<Mutant>) {
        ACTIVE.store(mutant.map_or(0, number), Ordering::SeqCst);
    }

    /// Whether this rule is disabled.
    pub fn without(mutant: Mutant) -> bool {
        ACTIVE.load(Ordering::Relaxed) == number(mutant)
    }
}

#[cfg(feature = "mutants")]
pub use switch::{disable_rule, without};

/// Whether this rule is disabled: never in this build.
#[cfg(not(feature = "mutants"))]
#[inline(always)]
pub const fn without(_: Mutant) -> bool {
    false
}
