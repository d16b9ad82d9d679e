//! The data directory: adopting, cloning, rewinding, restoring and measuring it.

pub(crate) mod adopt;
pub(crate) mod copy;
pub(crate) mod directories;
pub(crate) mod disk_space;
pub(crate) mod disk_usage;
pub(crate) mod divergence;
pub(crate) mod record;
pub(crate) mod replica;
pub(crate) mod restored;
pub(crate) mod rewind;
pub(crate) mod tablespace_block;
