//! Unit tests that span several modules.

pub(crate) mod candidate_property;
pub(crate) mod disk_space;
mod drain;
pub(crate) mod early;
pub(crate) mod failsafe_peers;
pub(crate) mod failsafe_walk;
pub(crate) mod jobs;
pub(crate) mod lease;
pub(crate) mod loss;
mod overload;
pub(crate) mod partition;
pub(crate) mod plan_modes;
mod replay_lag;
mod source;
pub(crate) mod spec;
pub(crate) mod sync_property;
mod tags;
mod upgrade;
pub(crate) mod version;
pub(crate) mod witnesses;
pub(crate) mod zones;
