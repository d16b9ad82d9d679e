//! Keeps the data directory from before a major version upgrade until its WAL is archived.
//!
//! The new data directory starts with an empty `pg_wal`, so the old one may have the only copy of
//! the last commits' WAL. The backup process uploads it from there before any WAL of the new
//! version. Nothing runs `archive_command` for it, so that is left to the operator.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use quorate_config::BACKUP_STATUS_FILE;
use quorate_domain::member::upgrade::RetainedFiles;
use quorate_domain::state::backup::BackupStatus;
use quorate_host::atomic_file;
use quorate_host::fs;
use quorate_postgres::files;
use quorate_postgres::upgrade::paths::{self, UpgradePaths};
use quorate_postgres::wal::timeline_history;
use quorate_types::Timeline;

use crate::error::{self, Result};
use crate::{PgDatabase, blocking};

impl PgDatabase {
    /// Returns the upgrade operations that are not `retained` and whose old data has unarchived
    /// WAL, each with a message for the operator.
    pub(crate) async fn unarchived_old_wal(
        &self,
        retained: &RetainedFiles,
    ) -> Result<BTreeMap<u64, String>> {
        let (layout, retained) = (self.settings.layout.clone(), retained.clone());
        let status_file = self.settings.state_dir.join(BACKUP_STATUS_FILE);
        let find = move || {
            let mut found = BTreeMap::new();
            for operation in paths::list_operations(&layout)? {
                if operation < retained.unknown_from && !retained.all.contains(&operation) {
                    let wal = UpgradePaths::new(&layout, operation).old_dir().join("pg_wal");
                    let why = why_needed(&wal, &status_file, operation)?;
                    found.extend(why.map(|why| (operation, why)));
                }
            }
            Ok::<_, files::Error>(found)
        };
        blocking(find).await?.map_err(error::file)
    }
}

fn why_needed(
    wal: &Path,
    status_file: &Path,
    operation: u64,
) -> std::result::Result<Option<String>, files::Error> {
    let statuses = wal.join("archive_status");
    let entries = match fs::read_dir(&statuses) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(files::Error::new("list", &statuses, e)),
    };
    let is_ready =
        |entry: &fs::DirEntry| entry.path().extension().is_some_and(|end| end == "ready");
    let waiting = entries.flatten().filter(is_ready).count();
    if waiting > 0 {
        return Ok(Some(format!(
            "archive_command did not archive {waiting} WAL files from before the upgrade; copy \
             each file that has a .ready file in {} to the old version's archive, then delete the \
             .ready files to free the old data directory",
            statuses.display()
        )));
    }
    let status =
        atomic_file::read(status_file).map_err(|e| files::Error::new("read", status_file, e))?;
    let status = status.and_then(|text| serde_json::from_str::<BackupStatus>(&text).ok());
    // It is read second, because it is written before the status shows later WAL.
    let marker = quorate_config::unarchived_wal_marker(status_file, operation);
    if files::exists(&marker)? {
        return Ok(Some(format!(
            "could not archive the WAL in {}; see the log, or delete {} to discard that WAL",
            wal.display(),
            marker.display()
        )));
    }
    let Some((archived, _)) = status.and_then(|status| status.log_until) else { return Ok(None) };
    // The backup process could not upload WAL whose history is unreadable.
    let last = timeline_history::newest(wal).ok().flatten().map_or(Timeline(1), |h| h.timeline);
    Ok((archived <= last).then(|| {
        format!(
            "the WAL from before the upgrade is kept in {} until the backup repositories have it; \
             check the backup alarms in `hactl status`",
            wal.display()
        )
    }))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use quorate_types::Lsn;

    use super::*;

    #[test]
    fn old_wal_is_needed_until_both_archives_have_it() {
        let dir = tempfile::tempdir().unwrap();
        let (wal, status_file) = (dir.path().join("pg_wal"), dir.path().join("backup.json"));
        let needed = || why_needed(&wal, &status_file, 7).unwrap();
        assert_eq!(needed(), None);
        fs::create_dir_all(wal.join("archive_status")).unwrap();
        fs::write(wal.join("00000002.history"), "1\t0/3000000\tpromotion\n").unwrap();
        assert_eq!(needed(), None, "there are no backups");

        for (timeline, is_needed) in [(2, true), (4, false)] {
            let log_until = Some((Timeline(timeline), Lsn(0x500_0000)));
            let status = BackupStatus { log_until, ..BackupStatus::default() };
            fs::write(&status_file, serde_json::to_string(&status).unwrap()).unwrap();
            assert_eq!(needed().is_some(), is_needed);
        }
        fs::write(quorate_config::unarchived_wal_marker(&status_file, 7), "").unwrap();
        assert!(needed().unwrap().contains("could not archive"));
        fs::write(wal.join("archive_status/000000020000000000000004.ready"), "").unwrap();
        assert!(needed().unwrap().contains("did not archive 1 WAL files"));
    }
}
