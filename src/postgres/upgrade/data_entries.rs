//! The entries of a data directory that hold database content.

pub(super) const DIRECTORIES: [&str; 20] = [
    "base",
    "global",
    "pg_commit_ts",
    "pg_dynshmem",
    "pg_logical/mappings",
    "pg_logical/snapshots",
    "pg_multixact/members",
    "pg_multixact/offsets",
    "pg_notify",
    "pg_replslot",
    "pg_serial",
    "pg_snapshots",
    "pg_stat",
    "pg_stat_tmp",
    "pg_subtrans",
    "pg_tblspc",
    "pg_twophase",
    "pg_wal/archive_status",
    "pg_wal/summaries",
    "pg_xact",
];

/// Checks whether an entry directly in a data directory holds database content.
pub(super) fn contains(name: &str) -> bool {
    name == "PG_VERSION" || DIRECTORIES.iter().any(|dir| dir.split('/').next() == Some(name))
}
