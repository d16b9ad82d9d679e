//! The data directory on disk: its layout, replacement and adoption.

pub mod adopt;
pub mod copy_cleanup;
pub mod disk_reserve;
pub mod external_dirs;
pub mod layout;
pub mod restore_swap;
pub mod set_aside;
pub mod standalone;
pub mod volume;
pub mod xattr;
