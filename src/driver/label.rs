//! What a backup leaves in the data directory of a primary that is lost.
//!
//! Owns the one case of it. Up to PostgreSQL 14 an exclusive backup (manual of 14, section 26.3.3.2)
//! puts its label into the data directory itself. Where the server is killed meanwhile, a start as a
//! standby takes the directory for a copy, and waits for ever for the end of its backup.

use quorate_agent::driver::RunRole;
use quorate_postgres::files;
use quorate_types::GuardId;
use tracing::warn;

use crate::error::{self, Result};
use crate::{PgDatabase, blocking};

/// The last major version with exclusive backups.
const EXCLUSIVE_MAJOR_MAX: u32 = 14;

impl PgDatabase {
    /// Takes such a label away, as PostgreSQL does when it is shut down cleanly. To be called where
    /// the tree of this guard has ended. Only then, and only of a primary, is it known whose label it
    /// is: a copy needs its own, also one that the operator has put there since.
    pub(super) async fn put_label_away(&self, guard: &GuardId) -> Result<()> {
        if self.binaries.major() > EXCLUSIVE_MAJOR_MAX {
            return Ok(());
        }
        let role = self.read_run(guard).await.map(|run| run.role);
        if !matches!(role, Some(RunRole::Primary { promoted: Some(_), .. })) {
            return Ok(());
        }
        let pgdata = self.settings.layout.pgdata.clone();
        let put_away = move || {
            for name in ["backup_label", "tablespace_map"] {
                let (path, old) = (pgdata.join(name), pgdata.join(format!("{name}.old")));
                if files::exists(&path)? {
                    files::remove_if_exists(&old)?;
                    files::rename(&path, &old)?;
                    warn!(name, "a backup was under way when this primary ended");
                }
            }
            Ok(())
        };
        blocking(put_away).await?.map_err(error::file)
    }
}
