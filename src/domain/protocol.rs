//! The safety rules: leases, synchronous quorums, timelines and the choice of a failover candidate.

pub mod candidate;
pub mod catch_up;
pub mod cloned_standby;
pub mod connectivity;
pub mod failsafe;
pub mod flushed;
pub mod hardware;
pub mod lease;
pub mod lineage;
pub mod machine;
pub mod overload;
pub mod primary_probe;
pub mod source;
pub mod sync_config;
pub mod timing_change;
pub mod zones;
