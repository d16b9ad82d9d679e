//! Major version upgrades on directories. See [`quorate_domain::state::upgrade`].
//!
//! `pg_upgrade` converts a copy of the catalogs, and [`package`] stores the result in one file.
//! Each member unpacks it beside its data directory and links its own relation files into it.

pub mod package;
pub mod paths;
mod relation_file;
mod sync;
