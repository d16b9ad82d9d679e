//! Choosing a server for a client, including read/write splitting.

pub(crate) mod cancel;
pub(crate) mod cluster;
pub(crate) mod lag;
pub(crate) mod read_classifier;
pub(crate) mod read_consistency;
pub(crate) mod routes;
pub(crate) mod siblings;
mod upgrade_pause;
