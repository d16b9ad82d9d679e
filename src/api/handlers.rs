//! Handlers of the control API's gRPC methods, with one module per subject.

pub(crate) mod access;
pub(crate) mod activity;
pub(crate) mod clients;
pub(crate) mod describe_node;
pub(crate) mod doctor;
pub(crate) mod drain;
pub(crate) mod jobs;
pub(crate) mod logs;
pub(crate) mod membership;
pub(crate) mod move_node;
pub(crate) mod nodes;
pub(crate) mod operations;
pub(crate) mod spec;
pub(crate) mod spec_presence;
pub(crate) mod status;
pub(crate) mod upgrade;
pub(crate) mod watch;
