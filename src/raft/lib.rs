//! The Raft layer of the control plane: openraft, its store, its network, and a handle.
//!
//! This is the only module that uses openraft. It knows nothing about PostgreSQL: it replicates the
//! domain's commands, applies them with `quorate_domain::apply`, and publishes the state. Everything is
//! generic over [`AsyncRuntime`], so that the simulator runs the same code.
//!
//! ```text
//! handle.propose -> core -> log_store -> kv (one writer, one sync a group)
//!                     |         network -> Transport -> service of the peers
//!                     v
//!               state_machine -> domain::apply -> watch<Applied>
//! ```

#![forbid(unsafe_code)]

mod addresses;
mod barrier;
mod commit_floor;
mod early_election;
pub mod error;
mod fork;
mod formation;
mod generation;
mod handle;
pub mod health;
mod membership;
mod options;
mod removal;
mod role;
mod start;
pub mod storage;
mod ticker;
mod transfer;
pub mod transport;
pub mod types;

pub use error::{BarrierError, FatalReason, LeaderInfo, ProposeError, StartError, TransferError};
pub use fork::AppliedDigest;
pub use formation::FormationError;
pub use handle::{RaftHandle, RaftNodeMetrics};
pub use health::fitness::LeaderFitness;
pub use membership::{MembershipError, MembershipPrecondition};
pub use openraft::AsyncRuntime;
pub use options::Options;
pub use role::Role;
pub use start::{StartingNode, open};
pub use storage::identity::IdentityError;
pub use storage::state_machine::AppliedState;
pub use transport::service::RaftService;
pub use transport::wire::{Method, Transport, TransportError};
pub use types::{Peer, Proposal};
