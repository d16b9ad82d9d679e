//! Decisions of an agent about one member: its desired state, and the next action toward it.

pub mod ack_timer;
pub mod cascade;
pub mod collations;
pub mod commits;
pub mod data_identity;
pub mod desired;
pub mod failsafe_episode;
pub mod health;
pub mod logical_slots;
pub mod member_record;
pub mod promotion;
pub mod readiness;
pub mod reconcile;
pub mod replay;
pub mod restore;
pub mod source;
pub mod standby_cluster;
pub mod upgrade;
