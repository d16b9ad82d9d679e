//! Quorate: high availability for PostgreSQL, with one binary per node and no etcd.
//!
//! This library is the stable Rust interface: the gRPC [`client`] and the generated messages in
//! [`pb`]. All other crates of the workspace are internal.

#![forbid(unsafe_code)]

pub use quorate_client as client;
pub use quorate_pb as pb;

// A build of the whole workspace enables the simulator's mutants, which only tests may do.
const _: () = assert!(
    cfg!(debug_assertions) || !quorate_domain::mutant::MUTANTS_ENABLED,
    "the product is compiled with mutants: build it without --workspace"
);
