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
        "The primary renews, at once the leadership of the control plane is transferred and the \
         primary is cut off. The new leader knows of no renewal, closes after suspect_ms and finds \
         the lease run out since long: it grants while the old one writes on.",
    )
    .with(Precondition::Elections),
    case(
        Mutant::PendingNotCounted,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "A renewal waits at the leader for its barrier while the last acknowledged one gets old: \
         the leader grants, then acknowledges the one that waited.",
    )
    .with(Precondition::Elections),
    case(
        Mutant::NoClockFactor,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "The holder's clock is slow, the leader's is fast, both within the bound; the holder is cut \
         off right after a renewal.",
    )
    .with(Precondition::WideClocks),
    case(
        Mutant::NoLease,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "The granted member is cut off before its first renewal is acknowledged and promotes all \
         the same, under no timer; the leader grants another epoch after suspect_ms.",
    )
    .with(Precondition::Hands),
    case(
        Mutant::NoReadQuorum,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "One standby confirms a write, the other lags. The primary and the first standby are lost; \
         the one that lags is promoted alone.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::OrderByPosition,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A primary with much WAL that nobody confirmed is lost; its successor acknowledges a little \
         and is lost with it, while the first one is back: the greater position of the older epoch \
         wins.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::NoJointChange,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A standby goes silent and is dropped from the configuration at once; the primary, still \
         with the old one, acknowledges by that standby alone and is lost. Who is left covers the \
         new configuration and lacks the write.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::ChangeEndsUnconfirmed,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "As without a joint change: the old configuration is given up before the primary runs with \
         the new one, and the primary is lost in between.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::NoMixture,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "From ANY 2 of two to ANY 1 of one: a walsender that has the new number takes the other's \
         confirmation, and the primary is lost before the change is done.",
    )
    .with(Precondition::TwoConfirm),
    case(
        Mutant::NoCompareAndSet,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "The planner decides on a set of configurations, and another is put beside them before its \
         grant is applied: a primary whose clock stands still changes its configuration and \
         acknowledges by it.",
    )
    .with(Precondition::BadClocks),
    case(
        Mutant::GrantReplacesSyncs,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "The chosen member dies before its barrier. Its configuration names only a standby that \
         lacks what the epoch before had acknowledged, and that one is promoted by it.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::OlderIsImplied,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "As above, where the newer configuration is not such that whoever covers it covers the \
         older.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::AnyHolderCovers,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "The holder of an old epoch returns, diverged, when the holder of a newer one is lost, and \
         is taken for a proof of what the newer one acknowledged.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::NoCoverageByRecord,
        ExpectedChecker::Heals,
        RunKind::Fast,
        "A granted member dies for good before it is active, after another has flushed records of \
         its epoch: the two that have everything are never enough.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::GranteeIsNoHolder,
        ExpectedChecker::Heals,
        RunKind::Fast,
        "A member is granted an epoch, never hears of it, and comes back sealed when the others are \
         lost for good: it covers everything and is not believed.",
    ),
    case(
        Mutant::RewindAtOnce,
        ExpectedChecker::Heals,
        RunKind::Fast,
        "The old primary is rewound while its successor is not active yet; the successor's data is \
         lost for good, and nobody covers the old epoch any more.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::ForeignEpochIsPrefix,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A member promoted for an epoch that was never recorded dies, and comes back under the next \
         primary: its log is taken for a beginning of the agreed one, it confirms, and its rows are \
         others.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::FollowsDiverged,
        ExpectedChecker::Heals,
        RunKind::Fast,
        "A primary is killed with WAL that nobody had. It comes back, is never rewound, and the \
         new primary refuses to send to it for ever.",
    ),
    case(
        Mutant::NoBarrier,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "One standby confirms a write that the other lacks, and the primary is lost. The first is \
         promoted and active at once, with a configuration of the other alone; the link between \
         them is cut, and the new primary is lost before the other has anything of it.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::OpensBeforeActive,
        ExpectedChecker::Read,
        RunKind::Fast,
        "As without the barrier, but the old configurations still hold: clients read on the new \
         primary what only it has, it is lost, and the old primary with the others is back without \
         it.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::OpensWithNewest,
        ExpectedChecker::Heals,
        RunKind::Fast,
        "A new primary is active, and its postmaster stands still for longer than the opening has: the \
         old one comes back, a change of the synchronous standbys is begun, and from then on opening \
         and confirming wait for each other.",
    )
    .with(Precondition::Openings),
    case(
        Mutant::ReplacedCounts,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A rewind or a copy is interrupted. What is there is started and counts for what it once \
         confirmed; or it is waited for, and never comes up.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::OldSealCounts,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A standby that has just begun to follow is still known by what it said when it was sealed, \
         and the primary is cut off from the controllers: it is taken for sealed, and confirms on.",
    )
    .with(Precondition::Early),
    case(
        Mutant::NewestIsSilenced,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "The configuration is being changed when the primary is cut off from all but one standby: \
         that one still confirms by the old configuration.",
    )
    .with(Precondition::Early),
    case(
        Mutant::AsyncIsSilenced,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "Commits wait for nobody, and the primary is cut off, its clients not.",
    )
    .with(Precondition::Early),
    // ---- Raft ----
    case(
        Mutant::LeaderRestored,
        ExpectedChecker::Agreed,
        RunKind::Raft,
        "The leader's disk is slow. An entry is committed by the others' disks, the leader's \
         machine loses power before its own, and is back within an election timeout: it leads on \
         and writes another entry under the same log id.",
    )
    .with(Precondition::Elections),
    case(
        Mutant::VoteNotSynced,
        ExpectedChecker::Agreed,
        RunKind::Raft,
        "A controller votes and its machine loses power before the vote is on disk. The elected \
         leader is cut off, and the controller, back again, votes for another in the same term: \
         two leaders write different entries under the same log ids.",
    )
    .with(Precondition::Elections),
    case(
        Mutant::AppendNotSynced,
        ExpectedChecker::Agreed,
        RunKind::Raft,
        "Disks are slow. A grant is committed, and the machines of the leader and of a follower \
         lose power at once: the third controller never had it. The same epoch is granted again, to \
         another or with another configuration.",
    )
    .with(Precondition::Elections),
    case(
        Mutant::OtherStoreAdmitted,
        ExpectedChecker::Agreed,
        RunKind::Raft,
        "A follower is cut off while entries are committed by the two others. The other follower's \
         Raft store is wiped, the leader is isolated: the wiped one elects the one that has \
         nothing.",
    )
    .with(Precondition::Elections),
    case(
        Mutant::PreVoteGranted,
        ExpectedChecker::Calm,
        RunKind::Raft,
        "A follower that hears nobody, and is heard, asks for votes in ever higher terms: each time \
         the leader is forced out, until the primary has not been renewed for a lease.",
    )
    .with(Precondition::OneFollower),
    case(
        Mutant::BarrierSkipped,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "Primary and leader of the control plane are on one node, as for some seconds after a \
         failover, and the node is cut off: it renews its own lease for ever while the others grant \
         the next epoch.",
    )
    .with(Precondition::Elections),
    case(
        Mutant::BarrierShared,
        ExpectedChecker::OneWriter,
        RunKind::Raft,
        "The daemon with the leader and the primary stands still just when the answers to a barrier \
         are on their way, for longer than an election takes. When it goes on, a renewal of now \
         joins the barrier of before and is acknowledged by a leader that was deposed; then the node \
         is cut off.",
    )
    .with(Precondition::Elections),
    // ---- controller, agent and RPC ----
    case(
        Mutant::LedgerKept,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "A controller leads, loses the leadership and gains it again, right after the leader in \
         between has acknowledged a renewal, and the primary is cut off.",
    )
    .with(Precondition::Elections),
    case(
        Mutant::LeaseFromAnswer,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "The daemon of the primary stands still for about two seconds while a renewal is on its \
         way, and the node is cut off meanwhile, its clients not. When it goes on, the answer of \
         long ago is good for a whole lease from now.",
    )
    .with(Precondition::Hands),
    case(
        Mutant::GrantIsLease,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "A granted member stands still, or is cut off, right when it learns of the grant. The epoch \
         has no renewal, so the next is granted as soon as it is closed; the first one goes on, \
         promotes and writes by a lease that nobody gave.",
    )
    .with(Precondition::Directed),
    case(
        Mutant::GuardNotArmed,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "The daemon of the primary is killed, or stands still, for longer than a lease.",
    )
    .with(Precondition::RudeClients),
    case(
        Mutant::DeathIsProof,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "The postmaster alone is killed: its backends go on with their sessions, and the next epoch \
         is active within a second.",
    )
    .with(Precondition::RudeClients),
    case(
        Mutant::ReplacingNotMarked,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A member's machine loses power in the middle of a rewind or a copy. What is there looks \
         startable; it is sealed, counts, and lacks what it once confirmed, when another of the \
         quorum is lost.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::CopyCountsAtOnce,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A standby that confirmed a write is wiped and copied anew from another standby, which lags. \
         Primary and the rest of the quorum are lost: the copy stands for a write that it lacks.",
    )
    .with(Precondition::CloneFrom),
    case(
        Mutant::FrozenKeepsLease,
        ExpectedChecker::Heals,
        RunKind::Fast,
        "The postmaster stands still and nobody wakes it: the primary is renewed for ever, and takes \
         no connection.",
    )
    .with(Precondition::RudeClients),
    case(
        Mutant::CountingMemberLeaves,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A standby that confirmed a write is removed before another configuration is in force. The \
         primary is lost: those that are left are taken for enough, and none of them has it.",
    )
    .with(Precondition::Leavers),
    case(
        Mutant::AsksOneController,
        ExpectedChecker::Heals,
        RunKind::Fast,
        "Whoever is asked first does not lead.",
    ),
    // ---- degraded networks and reverted controllers ----
case(Mutant::LateReplyDropped, ExpectedChecker::Failovers, RunKind::Raft, "Every round trip takes 0.45 s, and the healthy primary loses its lease.").with(Precondition::Degraded),
case(Mutant::NoForwarding, ExpectedChecker::Failovers, RunKind::Raft, "Only the link between the primary and the Raft leader is cut.").with(Precondition::Degraded),
case(Mutant::UnreachablePrimaryKept, ExpectedChecker::Failovers, RunKind::Raft, "No standby reaches the primary, which renews its lease while all commits wait.").with(Precondition::Degraded),
case(Mutant::NoDamping, ExpectedChecker::Failovers, RunKind::Raft, "Each primary in turn is cut off for a second.").with(Precondition::Degraded),
case(Mutant::RevertedNotResent, ExpectedChecker::Failovers, RunKind::Raft, "A follower is reverted, the other one is lost, and then the primary.").with(Precondition::Degraded),
case(Mutant::RevertedVotes, ExpectedChecker::Agreed, RunKind::Raft, "A reverted follower elects the controller that never had the entries it forgot.").with(Precondition::Degraded),
// ---- failsafe ----
    case(
        Mutant::PeerMissing,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "The primary and a standby hear each other and no controller; the other standby hears the \
         controllers, is sealed, waits and is promoted, while the first two go on.",
    )
    .with(Precondition::Failsafe),
    case(
        Mutant::PromiseNotKept,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "The primary hears no controller, its peers hear both. They promise, are sealed a moment \
         later, and one is granted the next epoch while the lease that they kept runs.",
    )
    .with(Precondition::Failsafe),
    case(
        Mutant::PromiseForgotten,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "As above, and the daemon of a peer is killed right after it has promised: it comes back, \
         knows nothing of it, and is promoted.",
    )
    .with(Precondition::Failsafe),
    case(
        Mutant::AnyMemberIsPeer,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "A member joins after the grant. Primary and peers are cut off from the controllers and from \
         it: nobody asked it to promise anything, and it is promoted.",
    )
    .with(Precondition::Failsafe),
    case(
        Mutant::OldPeersAsked,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "A member joins, and an epoch is granted to another: it is a peer of that one. Primary and \
         the other peers are cut off from the controllers and from it, and go on without its promise; \
         it is promoted.",
    )
    .with(Precondition::Failsafe),
    // ---- database driver ----
    case(
        Mutant::GuardCountsMonotonic,
        ExpectedChecker::OneWriter,
        RunKind::Fast,
        "The daemon of the primary is killed, its machine is suspended for longer than a lease, and \
         goes on while another is primary: the guard believes that little time has passed.",
    )
    .with(Precondition::RudeClients),
    case(
        Mutant::ReopensAfterCrash,
        ExpectedChecker::Read,
        RunKind::Fast,
        "Replication is cut and a commit waits. A backend crashes, PostgreSQL opens by itself and \
         shows the row, and the node is lost: it was read, and is gone.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::NoSeal,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A primary whose clock stands still writes on after its lease. A standby that was sealed \
         for the next epoch goes on confirming what its position does not tell of.",
    )
    .with(Precondition::BadClocks),
    case(
        Mutant::NamesAfterPromotion,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "The daemon is killed between the promotion and the setting of the names: until the guard's \
         timer fires the primary acknowledges what nobody else has.",
    )
    .with(Precondition::Directed),
    case(
        Mutant::TimelineNotEpoch,
        ExpectedChecker::Heals,
        RunKind::Fast,
        "Any promotion after one that was never done: the number is not that of the epoch, and \
         nothing agrees any more. Where two promotions took one number a fork is taken for a \
         beginning, and a write is lost.",
    ),
    case(
        Mutant::WalsendersNotRefreshed,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A walsender is stuck over a change from one confirmation to two: the barrier passes by others, \
         the old configuration is given up, and the stuck one releases a write by it.",
    )
    .with(Precondition::Directed),
    case(
        Mutant::FailedPromotionKeepsRank,
        ExpectedChecker::Heals,
        RunKind::Fast,
        "The primary crashes, and neither it nor the first standby can be promoted: they are chosen \
         again and again, and the healthy standby never.",
    )
    .with(Precondition::Directed),
    case(
        Mutant::NoCatchUp,
        ExpectedChecker::Heals,
        RunKind::Fast,
        "The only member that can be promoted lags when the primary crashes: it may lack \
         acknowledged commits, and never gets them.",
    )
    .with(Precondition::Directed),
case(Mutant::FollowedEpochCounts,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A standby that lags is told to follow a new primary, cannot reach it, and the new primary \
         is lost: it counts as if it had a record of that epoch, and so covers the one before.",
    )
    .with(Precondition::Losses),
    case(
        Mutant::RecordNotSynced,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A member's machine loses power in the middle of a copy or rewind, before the mark of it is \
         on disk.",
    )
    .with(Precondition::Losses),
    // ---- disagreeing reports of one fact ----
    case(
        Mutant::UnreadableWalCounts,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "One standby acknowledges commits, and one of their records is damaged on its disk. The primary \
         and the leader crash, and the new leader takes the end of replay for all that was flushed.",
    )
    .with(Precondition::Witnesses),
    case(
        Mutant::RegressedCounts,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "One standby acknowledges commits, and is reverted to a snapshot together with its record. The \
         primary crashes, and the reverted standby completes the read quorum.",
    )
    .with(Precondition::Witnesses),
    case(
        Mutant::CloneCounts,
        ExpectedChecker::Kept,
        RunKind::Fast,
        "A clone holds a member's slot for a long time, and is the only one to acknowledge some commits. \
         The primary and the leader crash, and the member completes the read quorum without them.",
    )
    .with(Precondition::Witnesses),
];

/// Mutants of redundant rules, each with the mechanism that still protects the invariant. No
/// checker can detect them in a simulation.
pub const REDUNDANT_RULES: &[(Mutant, &str)] = &[
    (
        Mutant::ExpiryOfAnyTerm,
        "a close is committed before any expiry is judged, and no later leader renews a closed \
         epoch: the complete search of the model finds nothing either",
    ),
    (
        Mutant::StopNotFinal,
        "an epoch belongs to one life of the guard, and a stopped tree needs another",
    ),
    (
        Mutant::GuardNotCompared,
        "the leader compares the guard at every renewal, so another life has no lease",
    ),
    (
        Mutant::ProofOfAnyGuard,
        "it takes a second machine with the identity of the first, which no simulation has",
    ),
    (
        Mutant::LeaseNeverEnds,
        "the kernel's timer in the guard ends the tree before any lease can be granted again",
    ),
];

/// Mutants that generated plans rarely or never expose, each with the test that detects it in every
/// `make test`. The simulation searches for them only when they are requested by name.
pub const DETECTED_ELSEWHERE: &[(Mutant, &str)] = &[
    (Mutant::AsyncIsSilenced, MODEL),
    (Mutant::CatchUpDiverged, MODEL),
    (Mutant::NewestIsSilenced, MODEL),
    (Mutant::NoCompareAndSet, MODEL),
    (Mutant::NoCoverageByRecord, MODEL),
    (Mutant::NoMixture, MODEL),
    (Mutant::OldSealCounts, MODEL),
    (Mutant::PendingNotCounted, MODEL),
    (Mutant::ReplacedCounts, MODEL),
    (Mutant::RewindAtOnce, MODEL),
    (Mutant::LateReplyConfirms, "the test of a Raft group with slow replies"),
    (Mutant::BarrierShared, "the test of `raft::barrier`"),
];

const MODEL: &str = "the model checker";
