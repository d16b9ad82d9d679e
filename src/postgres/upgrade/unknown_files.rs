//! Finds entries of a data directory that an upgrade cannot convert.
//!
//! An extension can keep data in files that no catalog lists. They may refer to file numbers or
//! formats of the old version, and `pg_upgrade` ignores them.

use std::path::Path;

use quorate_host::fs;

use super::data_entries;
use crate::config::local_files;
use crate::files;

/// Other entries of PostgreSQL 13 to 19, of file systems, and of common tools.
const KNOWN_NAMES: &[&str] = &[
    "conf.d",
    "core",
    "current_logfiles",
    "delete_old_cluster.sh",
    "log",
    "logfile",
    "logs",
    "lost+found",
    "pg_log",
    "pg_upgrade_output.d",
    "promote",
    "serverlog",
    "update_extensions.sql",
];
const KNOWN_PREFIXES: &[&str] = &[
    ".",
    "analyze_new_cluster",
    "autoprewarm.blocks",
    "backup_label",
    "backup_manifest",
    "core.",
    "current_logfiles.",
    "logrotate",
    "patroni.",
    "pg_hba",
    "pg_ident",
    "pg_wal.quorate",
    "pgsql_tmp",
    "postgresql.",
    "postmaster.",
    "quorate",
    "recovery.",
    "tablespace_map",
];
const KNOWN_SUFFIXES: &[&str] =
    &[".backup", ".bak", ".conf", ".edited", ".log", ".old", ".orig", ".signal", ".tmp", "~"];

/// Lists the unknown entries directly in `pgdata`. Empty directories hold no data, and do not count.
/// Blocks on disk I/O.
pub fn list(pgdata: &Path) -> Result<Vec<String>, files::Error> {
    let local = local_files::list(pgdata, false);
    let failed = |error| files::Error::new("list", pgdata, error);
    let mut unknown = Vec::new();
    for entry in fs::read_dir(pgdata).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_known = data_entries::contains(&name)
            || KNOWN_NAMES.contains(&name.as_str())
            || KNOWN_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
            || KNOWN_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
            || local.iter().any(|path| path.starts_with(&name));
        if !is_known && !fs::read_dir(entry.path()).is_ok_and(|mut inner| inner.next().is_none()) {
            unknown.push(name);
        }
    }
    unknown.sort();
    Ok(unknown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_entries_that_may_hold_data_are_unknown() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["tls", "empty", "columnar_data"] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
        }
        let names = "PG_VERSION backup_label.old quorate.conf patroni.dynamic.json server.key \
                     pg_hba.conf.backup tls/ca.crt columnar_data/1 search.idx";
        for name in names.split(' ') {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        assert_eq!(list(dir.path()).unwrap(), ["columnar_data", "search.idx"]);
    }
}
