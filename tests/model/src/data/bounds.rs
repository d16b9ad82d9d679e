//! Bounds of a data model exploration: its size, the enabled faults and the disabled member rule.

/// Maximum number of members in a model.
pub const MEMBERS_MAX: usize = 3;

/// Synchronous configurations that may be proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncChoice {
    /// All other members.
    Others,
    /// For grants, what production would propose. For changes, every subset.
    Planned,
    /// Every nonempty subset of the other members.
    Subsets,
    /// Every subset, including the empty one (asynchronous replication).
    WithAsync,
}

/// Mutant that disables one rule which members enforce locally, outside the committed state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberMutant {
    /// A promotion takes the next free timeline ID, as PostgreSQL does by default.
    NextFreeTimeline,
    /// Having followed an epoch counts as holding a record of it.
    FollowedEpochCounts,
    /// Synchronous standby names are written after the promotion.
    NamesAfterPromotion,
    /// A barrier does not wait for walsenders to have the new setting.
    BarrierBeforeRefresh,
    /// A crash loses the promise, and the first desired state after it may be stale.
    VolatilePromise,
    /// The first desired state after a crash may be stale.
    OldViewAfterCrash,
    /// PostgreSQL restarts automatically after a crash and accepts connections.
    ReopensAfterCrash,
}

/// The bounds of one exploration.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// Number of members, 1 to 3.
    pub members: usize,
    /// Number of standbys that must acknowledge a commit (W).
    pub write_quorum: u32,
    /// Last epoch that may be granted. The first is 2.
    pub last_epoch: u8,
    /// Maximum number of writes.
    pub writes: u8,
    /// Maximum number of faults of all kinds.
    pub faults: u8,
    /// Maximum number of synchronous configuration changes, excluding those that come with grants.
    pub changes: u8,
    /// Maximum number of operator operations.
    pub operations: u8,
    /// Configurations that a grant or a change may propose.
    pub choice: SyncChoice,
    /// Whether PostgreSQL, an agent or a node may crash.
    pub crash: bool,
    /// Whether a data directory may be lost while the member record survives.
    pub wipe: bool,
    /// Whether a machine may come back with neither data nor record.
    pub wipe_all: bool,
    /// Whether a rewind or a copy may be interrupted.
    pub interrupt: bool,
    /// Whether a member's WAL may become unreadable from some record on.
    pub damage: bool,
    /// Whether a member may be reverted to an older data directory and record. The leader knows its
    /// earlier flush LSN.
    pub revert: bool,
    /// Whether a clone may acknowledge WAL in a standby's name. The primary reports that LSN to the
    /// leader.
    pub clone: bool,
    /// Whether a member may be lost permanently.
    pub lose: bool,
    /// Whether a connection may outlive its standby and acknowledge late.
    pub half_open: bool,
    /// Whether promotions may fail, and sealed members may catch up from each other.
    pub catch_up: bool,
    /// Whether a holder may announce its lineage before its promotion.
    pub announce: bool,
    /// Whether standbys may stream from each other, and be copied from each other.
    pub cascade: bool,
    /// Whether the leader waits for a new primary's synchronous standbys, unless they are
    /// permanently lost, before it replaces them.
    pub waits_for_standbys: bool,
    /// Whether an active primary is not required while a majority of members is lost or has no data
    /// that counts.
    pub excuses_majority_loss: bool,
    /// Number of writes that initially exist only on the first member.
    pub ahead: u8,
    /// Whether the cluster starts right after bootstrap, before it has had a primary.
    pub fresh: bool,
    /// Whether every grant is an early failover, based only on sealed standbys.
    pub early: bool,
    /// The zone of each member as one letter, or `-` for none. Empty for a cluster without zones.
    pub zones: &'static str,
    /// Disabled member rule, if any.
    pub member_mutant: Option<MemberMutant>,
}

impl Bounds {
    pub fn zone(&self, member: usize) -> Option<char> {
        self.zones.chars().nth(member).filter(|zone| *zone != '-')
    }

    /// Checks whether this mutant is active.
    pub fn without(&self, member_mutant: MemberMutant) -> bool {
        self.member_mutant == Some(member_mutant)
    }
}
