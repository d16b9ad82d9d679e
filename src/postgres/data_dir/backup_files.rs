//! The files that a base backup leaves out, as in PostgreSQL's `backup/basebackup.c`. Paths are
//! relative to the data directory.

use std::path::Path;

use super::page::RelationFile;

/// Directories that are backed up empty, because their content belongs to the running server.
pub const EMPTY_DIRS: [&str; 8] = [
    "pg_dynshmem",
    "pg_notify",
    "pg_replslot",
    "pg_serial",
    "pg_snapshots",
    "pg_stat_tmp",
    "pg_subtrans",
    "pg_wal",
];
/// Excluded files: state of the running server, startup files, and leftovers of other backups.
const EXCLUDED_FILES: [&str; 12] = [
    "backup_label",
    "backup_manifest",
    "current_logfiles",
    "current_logfiles.tmp",
    "postgresql.auto.conf.tmp",
    "postmaster.opts",
    "postmaster.pid",
    "quorate.check.conf",
    "quorate.reserve",
    "recovery.signal",
    "standby.signal",
    "tablespace_map",
];
/// Prefix of PostgreSQL's temporary files, and suffix of Quorate's.
const PG_TEMP_PREFIX: &str = "pgsql_tmp";
const QUORATE_TEMP_SUFFIX: &str = ".quorate-tmp";
/// The relation cache file, which every server rebuilds.
const RELCACHE_FILE: &str = "pg_internal.init";
/// The control file, which is read after all others.
pub const CONTROL_FILE: &str = "global/pg_control";
/// Directory of the tablespace links.
pub const TABLESPACE_DIR: &str = "pg_tblspc";

/// Checks whether the path is in a directory that holds relation files.
pub fn has_pages(path: &Path) -> bool {
    ["base", "global", TABLESPACE_DIR].iter().any(|dir| path.starts_with(dir))
}

/// Checks whether the entry `name` of `dir` is left out.
pub fn is_excluded(dir: &Path, name: &str) -> bool {
    let temporary = name.strip_prefix('t').and_then(|rest| rest.split_once('_'));
    let temporary = temporary.is_some_and(|(session, rest)| {
        session.parse::<u32>().is_ok() && RelationFile::parse(rest).is_some()
    });
    let top = dir.as_os_str().is_empty() && EXCLUDED_FILES.contains(&name);
    let control = dir.join(name).as_os_str() == CONTROL_FILE;
    top || control
        || temporary
        || name.starts_with(PG_TEMP_PREFIX)
        || name.starts_with(RELCACHE_FILE)
        || name.ends_with(QUORATE_TEMP_SUFFIX)
}

/// Checks whether a file belongs to an unlogged relation and is not its `init` fork. Such relations
/// are empty after a restore.
pub fn is_unlogged(dir: &Path, name: &str, exists: impl Fn(&str) -> bool) -> bool {
    let of_database = dir.starts_with("base") || dir.starts_with(TABLESPACE_DIR);
    let relation = RelationFile::parse(name).filter(|r| of_database && r.fork != "init");
    relation.is_some_and(|relation| exists(&format!("{}_init", relation.node)))
}
