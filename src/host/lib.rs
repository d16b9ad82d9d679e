//! Host utilities shared by all processes: clock, CPU priority, DNS cache, disk space, atomic files
//! and a watch channel.
//!
//! This crate contains no product logic.

pub mod atomic_file;
pub mod boot_runtime;
pub mod clock;
pub mod container;
pub mod disk;
pub mod fs;
pub mod memory;
pub mod mounts;
pub mod priority;
pub mod resolver;
pub mod runtime;
pub mod secret_file;
pub mod systemd;
mod timers;
pub mod vm_resume;
pub mod watch;
pub mod workers;
