//! The Raft layer of the control plane: openraft, its store, its network, and a handle.
//!
//! This is the only module that uses openraft. It knows nothing about PostgreSQL: it replicates the
//! domain's commands, applies them with `domain::apply`, and publishes the state. Everything is
//! generic over [`AsyncRuntime`], so that the simulator runs the same code.
//!
//! ```text
//! handle.propose -> core -> log_store -> kv (one writer, one sync a group)
//!                     |         network -> Transport -> service of the peers
//!                     v
//!               state_machine -> domain::apply -> watch<Applied>
//! ```

pub mod append_monitor;
mod barrier;
mod commit_floor;
pub mod error;
mod fitness;
mod formation;
mod generation;
mod handle;
pub mod identity;
pub mod kv;
pub mod kv_mem;
mod liveness;
pub mod log_store;
mod log_tail;
mod membership;
mod network;
pub mod offline;
mod options;
mod quiet;
pub mod record;
mod removal;
mod role;
pub mod service;
mod slow_peers;
mod snapshot;
mod stalls;
mod start;
pub mod state_machine;
mod transfer;
pub mod types;
mod unwritten;
mod watchdog;
pub mod wire;

pub use error::{BarrierError, FatalReason, LeaderInfo, ProposeError, StartError, TransferError};
pub use fitness::LeaderFitness;
pub use formation::FormationError;
pub use handle::{RaftHandle, RaftNodeMetrics};
pub use identity::IdentityError;
pub use membership::{MembershipError, MembershipPrecondition};
pub use openraft::AsyncRuntime;
pub use options::Options;
pub use role::Role;
pub use service::RaftService;
pub use start::{StartingNode, open};
pub use state_machine::AppliedState;
pub use types::{Peer, Proposal};
pub use wire::{Method, Transport, TransportError};
