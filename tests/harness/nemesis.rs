//! Fault injection for real clusters: process, network, machine and operator faults.
//!
//! `strike` starts a fault on a node and returns a handle that ends it. `plan` generates a schedule
//! of faults from a seed.

mod catalog_lock;
mod degraded;
mod inject;
mod plan;
mod promotion;
mod replay;
pub mod witnesses;

pub use catalog_lock::lock_catalog;
pub use inject::{ActiveFault, inject};
pub use plan::{Step, Target, Xorshift, plan};
pub use promotion::{FailingPromotion, install_promotion_hook};
pub use replay::SlowReplay;

macro_rules! faults {
    ($($name:ident: $text:literal,)*) => {
        /// A fault or an operator action.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[allow(missing_docs)] // their texts say it
        pub enum Fault { $($name,)* }

        impl Fault {
            pub const ALL: &'static [Fault] = &[$(Fault::$name,)*];

            /// Returns a description of the fault.
            pub fn text(self) -> &'static str {
                match self { $(Fault::$name => $text,)* }
            }

            /// Checks whether the fault needs a dedicated test disk.
            pub fn is_of_disk(self) -> bool {
                matches!(self, Fault::DiskFull | Fault::DiskHangs | Fault::DiskSlow)
            }
        }
    };
}

faults! {
    // Process exits.
    PostmasterKilled: "the postmaster is killed",
    PostmasterInterrupted: "PostgreSQL is stopped without the daemon's knowledge",
    BackendKilled: "a client's backend is killed",
    WalsenderKilled: "a walsender is killed",
    WalreceiverKilled: "the walreceiver is killed",
    StartupKilled: "the startup process is killed",
    CheckpointerKilled: "the checkpointer is killed",
    AnyKilled: "a random PostgreSQL process is killed",
    GuardKilled: "the guard is killed",
    InitKilled: "the init process of PostgreSQL's PID namespace is killed",
    DaemonKilled: "the daemon is killed",
    DaemonRestarted: "the daemon restarts as for an upgrade",
    DaemonGone: "the daemon is killed and stays down",
    PowerLost: "the node loses power",
    NodeStopped: "the node is shut down cleanly",
    // Frozen processes.
    PostmasterFrozen: "the postmaster is frozen",
    WalsendersFrozen: "the walsenders are frozen",
    WalreceiverFrozen: "the walreceiver is frozen",
    StartupFrozen: "the startup process is frozen",
    CheckpointerFrozen: "the checkpointer is frozen",
    AnyFrozen: "a random PostgreSQL process is frozen",
    PostgresFrozen: "all PostgreSQL processes are frozen",
    GuardFrozen: "the guard is frozen",
    DaemonFrozen: "the daemon is frozen",
    NodeFrozen: "the whole node is frozen",
    // Network faults.
    Unplugged: "the node is disconnected from the network",
    CutFromPeers: "the node is partitioned from its peers, but not from clients",
    LinkCut: "one link between two nodes is cut",
    Split: "the node and one peer are partitioned from all others",
    Ring: "each node reaches only its two neighbors",
    Mute: "packets from the node to its peers are dropped",
    Deaf: "packets to the node from its peers are dropped",
    Flapping: "the node's network link flaps",
    Lossy: "20% of packets to the node are dropped",
    Slow: "packets to and from the node are delayed",
    ControlCut: "the node's API cannot be reached by its peers",
    ReplicationCut: "the node's PostgreSQL cannot be reached by its peers",
    RepliesSlow: "every round trip to the node takes 0.45 s",
    ReplicationBlocked: "no standby reaches the primary for half a minute",
    LargePacketsDropped: "the primary's large packets are dropped for half a minute",
    ConnectionsReset: "connections to the node's PostgreSQL are reset",
    // Machine faults.
    ProcessorsBusy: "other programs saturate the CPUs",
    DiskBusy: "another program saturates the disk with writes and fsyncs",
    DiskFull: "the node's disk is full",
    DiskHangs: "the node's disk hangs",
    DiskSlow: "writes to the node's disk are slow",
    ReplaySlow: "a standby replays slowly during a bulk load",
    DiskLies: "a standby loses power, and WAL that its disk reported as synced",
    WalDamaged: "acknowledged WAL of a standby is damaged, and the primary is lost",
    MemberReverted: "a standby is reverted to a snapshot, and the primary is lost",
    StandbyCloned: "a copy of a standby is started, and the primary is lost",
    ControllerReverted: "the Raft store of a follower is reverted to a snapshot",
    ClockSet: "the node's wall clock jumps",
    StoreDamaged: "the node's Raft store is damaged, and an operator replaces it",
    DataLost: "a member's data directory is lost",
    // Clients and operators.
    ConnectionsTaken: "clients exhaust all connection slots",
    SessionsEnded: "all sessions are terminated with pg_terminate_backend",
    TableLocked: "a session locks the table and stays idle",
    CatalogLocked: "the primary is lost while it holds a catalog lock",
    ReplayConflict: "a report on a standby holds up replay",
    SlotsDropped: "all inactive replication slots are dropped manually",
    PromotedByHand: "a standby is promoted manually",
    PromotionFails: "the primary crashes, and a standby cannot be promoted",
    Switchover: "an operator requests a switchover",
    Failover: "an operator requests a failover",
    MemberRestarted: "an operator restarts a member",
    AllRestarted: "an operator restarts all members",
    Reloaded: "an operator reloads the configuration",
    SettingChanged: "an operator changes a setting",
    Paused: "an operator pauses the cluster",
    Upgraded: "an operator upgrades to this version",
    CopiedAnew: "an operator reinitializes a member",
}

impl Fault {
    /// Checks whether the fault leaves a standby without WAL that it acknowledged.
    pub fn removes_a_witness(self) -> bool {
        matches!(self, Fault::WalDamaged | Fault::MemberReverted | Fault::StandbyCloned)
    }

    /// Checks whether the fault permanently destroys data that others may need, so that only a
    /// fully healthy cluster tolerates it.
    pub fn is_destructive(self) -> bool {
        self.removes_a_witness()
            || matches!(
                self,
                Fault::ReplicationBlocked | Fault::LargePacketsDropped | Fault::ControllerReverted
            )
            || matches!(
                self,
                Fault::DataLost | Fault::CopiedAnew | Fault::StoreDamaged | Fault::DiskLies
            )
    }
}
