//! Major version upgrades on directories. See [`quorate_domain::state::upgrade`].
//!
//! `pg_upgrade` converts a copy of the catalogs, and [`package`] stores the result in one file.
//! Each member unpacks it beside its data directory and links its own relation files into it
//! ([`stage`]). After the commit, it exchanges the two directories ([`swap`]).

pub mod access_rules;
pub mod cleanup;
pub mod convert;
mod data_entries;
pub mod finalize;
pub mod installation;
pub mod inventory;
pub mod link;
pub mod member_files;
pub mod package;
pub mod paths;
pub mod rehearsal;
pub(crate) mod relation_file;
pub mod skeleton;
pub mod stage;
pub mod stale_indexes;
pub mod swap;
mod sync;
#[cfg(test)]
mod tests;
pub mod unknown_files;
pub mod version_changes;
