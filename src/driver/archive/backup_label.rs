//! Cleans up the `backup_label` that an exclusive backup leaves on a crashed primary.
//!
//! Up to PostgreSQL 14, an exclusive backup (PostgreSQL 14 manual, section 26.3.3.2) writes its
//! label into the data directory. If the server is killed during the backup, a restart as a standby
//! treats the directory as a base backup and waits forever for the end of that backup.

use quorate_agent::driver::RunRole;
use quorate_postgres::files;
use quorate_types::GuardId;
use tracing::warn;

use crate::error::{self, Result};
use crate::{PgDatabase, blocking};

/// The last major version with exclusive backups.
const EXCLUSIVE_MAJOR_MAX: u32 = 14;

impl PgDatabase {
    /// Renames a leftover label, as PostgreSQL does on a clean shutdown. Call this after the
    /// guard's process tree has exited. Only then, and only for a primary, is the label's origin
    /// known: a base backup needs its label, including one that the operator has put there since.
    pub(crate) async fn retire_backup_label(&self, guard: &GuardId) -> Result<()> {
        if self.binaries.major() > EXCLUSIVE_MAJOR_MAX {
            return Ok(());
        }
        let role = self.read_run(guard).await.map(|run| run.role);
        if !matches!(role, Some(RunRole::Primary { promoted: Some(_), .. })) {
            return Ok(());
        }
        let pgdata = self.settings.layout.pgdata.clone();
        let rename_files = move || {
            for name in ["backup_label", "tablespace_map"] {
                let (path, old) = (pgdata.join(name), pgdata.join(format!("{name}.old")));
                if files::exists(&path)? {
                    files::remove_if_exists(&old)?;
                    files::rename(&path, &old)?;
                    warn!(
                        name,
                        "renamed a file left by a backup that was in progress when the primary \
                         stopped"
                    );
                }
            }
            Ok(())
        };
        blocking(rename_files).await?.map_err(error::file)
    }
}
