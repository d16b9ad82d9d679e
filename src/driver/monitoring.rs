//! Checks of a running server that feed status, alarms and failover readiness.

pub(crate) mod admission;
pub(crate) mod canceled_commits;
pub(crate) mod collations;
pub(crate) mod commits;
pub(crate) mod health;
pub(crate) mod observe;
pub(crate) mod readiness;
pub(crate) mod unlogged;
