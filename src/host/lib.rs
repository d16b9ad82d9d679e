//! What every process here needs: the clock, priorities, names of other hosts, room on disks, small files, and values that change.
//!
//! Owns no rule of the product.

pub mod boot_runtime;
pub mod clock;
pub mod disk;
pub mod priority;
pub mod resolver;
pub mod runtime;
pub mod service_manager;
pub mod small_file;
pub mod watch;
