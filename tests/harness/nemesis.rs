//! Fault injection for real clusters: process, network, machine and operator faults.
//!
//! `strike` starts a fault on a node and returns a handle that ends it. `plan` generates a schedule
//! of faults from a seed.

mod degraded;
mod inject;
mod plan;
mod promotion;
pub mod witnesses;

pub use inject::{ActiveFault, inject};
pub use plan::{Step, Target, Xorshift, plan};
pub use promotion::{FailingPromotion, install_promotion_hook};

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
    PostmasterInterrupted: "PostgreSQL is stopped past the daemon",
    BackendKilled: "a client's backend is killed",
    WalsenderKilled: "a walsender is killed",
    WalreceiverKilled: "the walreceiver is killed",
    StartupKilled: "the startup process is killed",
    CheckpointerKilled: "the checkpointer is killed",
    AnyKilled: "one process of PostgreSQL is killed",
    GuardKilled: "the guard is killed",
    InitKilled: "the init is killed",
    DaemonKilled: "the daemon is killed",
    DaemonRestarted: "the daemon ends as for an upgrade",
    DaemonGone: "the daemon is killed and stays away",
    PowerLost: "the node loses its power",
    NodeStopped: "the node is stopped in order",
    // Frozen processes.
    PostmasterFrozen: "the postmaster stands still",
    WalsendersFrozen: "the walsenders stand still",
    WalreceiverFrozen: "the walreceiver stands still",
    StartupFrozen: "the replay stands still",
    CheckpointerFrozen: "the checkpointer stands still",
    AnyFrozen: "one process of PostgreSQL stands still",
    PostgresFrozen: "all of PostgreSQL stands still",
    GuardFrozen: "the guard stands still",
    DaemonFrozen: "the daemon stands still",
    NodeFrozen: "the whole node stands still",
    // Network faults.
    Unplugged: "the node is unplugged",
    CutFromPeers: "the node is cut from its peers, not from clients",
    LinkCut: "one link between two nodes is cut",
    Split: "the node and one more are cut from all others",
    Ring: "each node hears only its two neighbours",
    Mute: "the node hears its peers, and they hear nothing of it",
    Deaf: "the node is heard by its peers, and hears nothing",
    Flapping: "the node is unplugged again and again",
    Lossy: "a fifth of all packets to the node is lost",
    Slow: "packets to and from the node take their time",
    ControlCut: "the node's API cannot be reached by its peers",
    ReplicationCut: "the node's PostgreSQL cannot be reached by its peers",
    RepliesSlow: "every round trip to the node takes 0.45 s",
    ReplicationBlocked: "no standby reaches the primary for half a minute",
    ConnectionsReset: "connections to the node's PostgreSQL are reset",
    // Machine faults.
    ProcessorsBusy: "other programs take the processors",
    DiskBusy: "another program writes and syncs all the time",
    DiskFull: "the disk of the node is full",
    DiskHangs: "the disk of the node stands still",
    DiskSlow: "the disk of the node takes long for each write",
    DiskLies: "a standby loses its power, and log that its disk had called synced",
    WalDamaged: "acknowledged WAL of a standby is damaged, and the primary is lost",
    MemberReverted: "a standby is reverted to a snapshot, and the primary is lost",
    StandbyCloned: "a copy of a standby is started, and the primary is lost",
    ControllerReverted: "the Raft store of a follower is reverted to a snapshot",
    ClockSet: "the clock of the node is set",
    StoreDamaged: "the node's Raft store is damaged, and an operator replaces it",
    DataLost: "a member's data is gone",
    // Clients and operators.
    ConnectionsTaken: "clients take all connections",
    SessionsEnded: "all sessions are ended by pg_terminate_backend",
    TableLocked: "a session locks the table and does nothing",
    SlotsDropped: "all replication slots are dropped by hand",
    PromotedByHand: "a standby is promoted by hand",
    PromotionFails: "the primary crashes, and a standby cannot be promoted",
    Switchover: "an operator switches over",
    Failover: "an operator asks for a failover",
    MemberRestarted: "an operator restarts a member",
    AllRestarted: "an operator restarts all members",
    Reloaded: "an operator reloads the configuration",
    SettingChanged: "an operator changes a setting",
    Paused: "an operator pauses the cluster",
    Upgraded: "an operator installs this version",
    CopiedAnew: "an operator has a member copied anew",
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
            || matches!(self, Fault::ReplicationBlocked | Fault::ControllerReverted)
            || matches!(
                self,
                Fault::DataLost | Fault::CopiedAnew | Fault::StoreDamaged | Fault::DiskLies
            )
    }
}
