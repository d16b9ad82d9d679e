//! Model of data safety: no acknowledged or observed write is lost, regardless of clocks.
//!
//! The model has one cluster with two or three members. The committed state is production's
//! `ClusterState`, changed only by production's `apply`. Members act as production's `desired` and
//! `reconcile` decide, and `candidate` and `sync` decide who may be promoted. The rest is modeled
//! here after production and PostgreSQL: WAL as a list of records, streaming, walsenders that each
//! have their own copy of the setting, acknowledgments, seals, promotions, barriers, rewinds and
//! clones.
//!
//! Time is not modeled. A lease that was acknowledged once never expires, and a closed epoch can be
//! followed by a new grant immediately, which is the worst case for clocks. Any message may be
//! delayed, so a member acts on the last state that it received, however old, and proposals may
//! rest on any subset of past reports. Leases, Raft and guards belong to the lease model.

mod bounds;
mod cases;
mod catch_up;
mod explore;
mod member_steps;
mod next_step;
mod oracle;
mod proposals;
mod state;
mod tables;
mod transitions;
mod wal;

pub use cases::{mutations, run};
