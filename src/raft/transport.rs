//! Raft messages between controllers.

pub(crate) mod network;
pub mod service;
pub mod wire;
