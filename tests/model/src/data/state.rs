//! One state of the data model: the committed cluster state, each member, and the oracle's
//! bookkeeping.
//!
//! It is small and flat because millions are stored. Production code works on production types,
//! which the intern tables derive from it.

use std::fmt;

use super::bounds::MEMBERS_MAX;
use super::wal::ModelWal;

/// Index of an interned cluster state, synchronous configuration, configuration list or desired
/// state.
pub type Id = u16;

/// Condition of a data directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DataCondition {
    /// No copy or rewind is unfinished.
    #[default]
    Intact,
    /// A copy or a rewind has started.
    Replacing,
    /// Copied from the primary of this epoch, and not yet proven to have caught up.
    Copied(u8),
}

/// State of a member's PostgreSQL.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ModelProcess {
    #[default]
    Down,
    /// A sealed standby whose LSN is known.
    Sealed {
        /// Epoch promised by the seal.
        promise: u8,
    },
    /// A standby that follows a primary.
    Following {
        epoch: u8,
        /// The member at the primary's address.
        source: u8,
    },
    /// A primary, or a member that is becoming one.
    Primary {
        epoch: u8,
        /// Whether a renewal was ever acknowledged. With a bad clock, the lease then lasts forever.
        leased: bool,
        promoted: bool,
        /// Whether it is open for writes.
        open: bool,
        /// List of configurations that a barrier confirmed, or 0.
        confirmed: Id,
    },
}

/// A standby's walsender on the primary.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WalSender {
    /// Configuration that the walsender runs with, or 0 if there is no walsender.
    pub config: Id,
    /// Flush LSN that the standby last reported. Tracked only if a connection may outlive its
    /// standby; otherwise the standby's own LSN is used.
    pub flushed: u8,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ModelMember {
    /// Flushed WAL.
    pub wal: ModelWal,
    /// Epoch promised on disk.
    pub promised: u8,
    /// Epoch that the member held, if its data is untouched since.
    pub held: u8,
    /// Last epoch that the member has ended.
    pub ended: u8,
    pub mark: DataCondition,
    /// Whether there is a data directory.
    pub present: bool,
    /// Incarnation of the guard, or 0 if none runs.
    pub guard: u8,
    pub process: ModelProcess,
    /// Last desired state that the member received, or 0.
    pub view: Id,
    /// Last seal evidence reported to the leader, as long as it can still count.
    pub evidence: Id,
    /// Configuration written for the walsenders, or 0.
    pub config: Id,
    /// Walsenders, indexed by standby.
    pub senders: [WalSender; MEMBERS_MAX],
    /// Last epoch that the member followed. Tracked only for mutants that use it.
    pub followed: u8,
    /// Whether a damaged record follows `log`. The next seal detects it.
    pub unreadable: bool,
    /// Highest flushed epoch and LSN known to the leader, tracked only while it may be past `log`.
    pub flush_mark: (u8, u8),
    /// Whether the member is permanently lost.
    pub lost: bool,
}

/// Violated safety property.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Violation {
    /// No violation.
    #[default]
    No,
    /// An acknowledged write is missing.
    AcknowledgedLost,
    /// A write that a client could read is missing.
    SeenLost,
    /// An invariant of the committed state is violated.
    Invariant,
    /// Two members wrote one timeline.
    Fork,
    /// The loss of one zone would lose an acknowledged write.
    OneZone,
}

/// One state of the model.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DataState {
    /// Committed cluster state.
    pub cluster: Id,
    /// Reported WAL of the open epoch's holder at its promotion, or empty.
    pub reported_promotion: ModelWal,
    /// Reported configuration list that the barrier of the open epoch's holder confirmed, or 0.
    pub reported_confirmed: Id,
    pub members: [ModelMember; MEMBERS_MAX],
    /// Number of writes so far.
    pub writes: u8,
    /// Bit mask of acknowledged writes.
    pub acknowledged: u8,
    /// Bit mask of writes that a session on an active primary could have read.
    pub observed: u8,
    /// Number of faults so far.
    pub faults: u8,
    /// Number of synchronous configuration changes started.
    pub changes: u8,
    /// Number of operations started.
    pub operations: u8,
    /// Violation in this state, if any.
    pub violation: Violation,
}

/// Returns the name of member `i`.
pub fn name(i: usize) -> char {
    char::from(b'a' + i as u8)
}

impl ModelMember {
    /// Returns the epoch in which the member runs as a promoted primary.
    pub fn primary(&self) -> Option<u8> {
        match self.process {
            ModelProcess::Primary { epoch, promoted: true, .. } => Some(epoch),
            _ => None,
        }
    }

    /// Terminates the process tree and records that.
    pub fn stop(&mut self) {
        self.ended = self.ended.max(self.held);
        self.guard = 0;
        self.process = ModelProcess::Down;
        self.config = 0;
        self.senders = Default::default();
    }
}

impl fmt::Display for ModelMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.process {
            ModelProcess::Down => write!(f, "down")?,
            ModelProcess::Sealed { promise } => write!(f, "sealed for epoch {promise}")?,
            ModelProcess::Following { epoch, source } => {
                write!(f, "follows {} in epoch {epoch}", name(usize::from(source)))?;
            }
            ModelProcess::Primary { epoch, promoted, open, .. } => {
                let how = match (promoted, open) {
                    (false, _) => "accepted",
                    (true, false) => "promoted",
                    (true, true) => "open",
                };
                write!(f, "primary in epoch {epoch}, {how}")?;
            }
        }
        write!(f, " [{:?}]", self.wal)?;
        match self.mark {
            DataCondition::Intact if !self.present => write!(f, " empty"),
            DataCondition::Intact => Ok(()),
            DataCondition::Replacing => write!(f, " replacing"),
            DataCondition::Copied(epoch) => write!(f, " cloned from epoch {epoch}"),
        }
    }
}

impl fmt::Debug for DataState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, member) in self.members.iter().enumerate() {
            write!(f, "{} {member}; ", name(i))?;
        }
        write!(f, "acknowledged {:b}, read {:b}", self.acknowledged, self.observed)
    }
}
