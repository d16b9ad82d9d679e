//! Joining a control plane, and starting and stopping the daemon.

pub mod container;
pub(crate) mod hardware;
pub mod join;
pub(crate) mod locale_check;
pub(crate) mod preflight;
pub(crate) mod shutdown;
pub(crate) mod startup;
pub mod stop;
