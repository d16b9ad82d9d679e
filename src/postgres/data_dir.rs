//! The data directory on disk: its layout, its replacement, and the adoption of one that Quorate
//! did not create.

pub mod adopt;
pub mod backup_files;
pub mod backup_label;
pub mod copy_cleanup;
pub mod disk_reserve;
pub mod external_dirs;
pub mod format;
pub mod layout;
pub mod origins;
pub mod page;
pub mod partial_copy;
pub mod prewarm;
pub mod replay_plan;
pub mod restore_swap;
pub mod set_aside;
pub mod slot_image;
pub mod stale_subscriptions;
pub mod standalone;
pub mod subscription_block;
pub mod tablespace_block;
mod tablespace_users;
pub mod unlogged;
pub mod volume;
pub mod xattr;
