//! Commands that change a cluster, its members or its proxies.

pub(crate) mod access;
pub(crate) mod clusters;
pub(crate) mod connect;
mod drain;
pub(crate) mod init;
mod initdb_args;
pub(crate) mod jobs;
pub(crate) mod member;
pub(crate) mod node;
pub(crate) mod operation;
pub(crate) mod operation_wait;
pub(crate) mod proxy;
pub(crate) mod proxy_tables;
pub(crate) mod switchover;
pub(crate) mod upgrade;
