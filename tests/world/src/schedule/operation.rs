//! Operator actions in a plan, and the protocol events that can trigger faults and actions.

use quorate_domain::protocol::lease::LeaseTiming;
use quorate_domain::state::{ClusterSpec, SynchronousMode};
use quorate_types::Tags;
use serde::{Deserialize, Serialize};

use super::fault_target::{NodeIndex, NodeSelector};

/// A protocol event that can trigger a fault. Steps of the protocol can be milliseconds apart, so a
/// fault at a fixed time would rarely fall between them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TriggerEvent {
    /// A controller becomes Raft leader.
    Elected,
    /// An epoch is closed.
    Closed,
    /// A standby's PostgreSQL is sealed.
    Sealed,
    /// An epoch is granted.
    Granted,
    /// PostgreSQL has left recovery.
    Promoted,
    /// The promotion is recorded in the replicated state.
    Recorded,
    /// An epoch is open for writes.
    Active,
    /// A new synchronous configuration takes effect beside the old one.
    SyncChangeBegun,
    /// The old synchronous configuration ends.
    SyncChangeEnded,
    /// A standby starts streaming from a primary.
    Streams,
    /// A rewind starts changing files.
    RewindBegun,
    /// A rewind completes.
    RewindDone,
    /// A base backup for a clone starts.
    CopyBegun,
    /// A base backup for a clone completes.
    CopyDone,
    /// The primary starts its clean shutdown for a switchover.
    HandOver,
    /// The old primary starts to convert its catalogs.
    Converting,
    /// The package of an upgrade is recorded in the replicated state.
    Packaged,
    /// A member has linked its files.
    Linked,
    /// An upgrade is committed.
    Upgraded,
    /// A member starts to exchange its data directory.
    Swapping,
    /// The reversal of an upgrade is committed.
    Reverted,
    /// The promotion of a following cluster begins.
    Holding,
    /// The source's primary starts to shut down.
    SourceStopping,
    /// The source's primary is down for a restart or failover.
    SourceStopped,
    /// The demotion of the source is confirmed.
    Fenced,
    /// The source may be promoted.
    Released,
}

/// An event and a delay after which a fault or operation starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Trigger {
    /// The event. Its first occurrence at or after the fault's `at_ms` counts.
    pub event: TriggerEvent,
    /// Delay between the event and the start.
    pub after_ms: u64,
}

/// A change of the cluster configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SpecChange {
    /// Number of standbys that commits wait for.
    WriteQuorum(u32),
    /// How synchronous standbys are chosen.
    Synchronous(SynchronousMode),
    /// Time after which commits stop waiting for an unreachable standby, in milliseconds.
    ShrinkAfterMs(u64),
    /// The lease timing.
    Timing(LeaseTiming),
}

impl SpecChange {
    /// Returns a copy of `spec` with this change applied.
    pub fn applied_to(self, spec: &ClusterSpec) -> ClusterSpec {
        let mut spec = spec.clone();
        match self {
            Self::WriteQuorum(w) => {
                (spec.write_quorum, spec.write_quorum_min) = (w, spec.write_quorum_min.min(w));
            }
            Self::Synchronous(mode) => spec.synchronous = mode,
            Self::ShrinkAfterMs(after) => spec.shrink_after_ms = after,
            Self::Timing(timing) => spec.timing = timing,
        }
        spec
    }
}

/// How a command of several steps runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CommandRun {
    /// Time between two steps.
    pub step_ms: u64,
    /// The step before which the command is killed, counted from 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dies_at_step: Option<u64>,
}

/// An operator's action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum OperatorAction {
    /// Requests a switchover.
    Switchover { target: NodeSelector },
    /// Requests a failover.
    Failover {
        /// The new primary; the best candidate if omitted.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        target: Option<NodeSelector>,
        /// Whether acknowledged commits may be lost.
        accept_data_loss: bool,
    },
    /// Requests a restart of a member. A primary is restarted in place.
    Restart { node: NodeSelector },
    /// Requests a rolling restart of all members.
    Roll,
    /// Requests the reinitialization of a standby.
    Reinitialise { node: NodeSelector },
    /// Pauses the cluster for a limited time.
    Pause { length_ms: u64 },
    /// Removes a standby from the cluster, and later lets it rejoin with its existing data.
    Leave {
        node: NodeSelector,
        /// Time from the completed removal until it may rejoin, in milliseconds.
        away_ms: u64,
    },
    /// Changes the tags in a member's configuration, and restarts its `hanode`.
    Retag { node: NodeSelector, tags: Tags },
    /// Changes the cluster configuration.
    Set(SpecChange),
    /// Restarts a `hanode` cleanly.
    RestartDaemon { node: NodeSelector },
    /// Drains a node for a limited time.
    Drain { node: NodeSelector, length_ms: u64 },
    /// Stops a node after a handover, as when its host reboots, and starts it again.
    ShutDown { node: NodeSelector },
    /// Requests an upgrade to the next major version. A member that is still kept back at the
    /// horizon is then released.
    Upgrade {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        keep_back: Option<NodeSelector>,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        check_only: bool,
    },
    /// Cancels the running operation.
    Cancel,
    /// Requests the reversal of the last upgrade.
    RevertUpgrade,
    /// Releases the data from before the last upgrade.
    FinishUpgrade,
    /// Demotes the source, and promotes the cluster.
    Promote {
        run: CommandRun,
        /// Whether the demotion returns only once the source runs as a standby, unlike Patroni's.
        waits_for_stop: bool,
    },
    /// Demotes the cluster, and promotes the source.
    Demote { run: CommandRun },
    /// Has the source's own manager restart or replace its primary.
    StopSource {
        clean: bool,
        fails_over: bool,
        /// Whether its standby misses the shutdown, so that members can be ahead of it.
        standby_lags: bool,
    },
    /// Transfers Raft leadership.
    TransferLeadership { to: NodeSelector },
    /// Makes a node's controller a voter, under an identity that was never used.
    AddController { node: NodeIndex },
    /// Removes a node's controller.
    RemoveController { node: NodeSelector },
    /// Replaces a controller whose store was wiped: removes its old identity, adds a new one.
    ReplaceController { node: NodeSelector },
}

/// An operator's action with its timing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlannedOperation {
    /// Start in milliseconds of true time since the start of the run; with `on`, the time from
    /// which it waits for the trigger.
    pub at_ms: u64,
    /// Event that triggers the action.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on: Option<Trigger>,
    pub what: OperatorAction,
}
