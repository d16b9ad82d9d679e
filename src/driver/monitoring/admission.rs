//! Keeps direct clients off a member that follows another cluster, until it is known to sort text like
//! its primary.
//!
//! libpq does not try the next host after a rejection. So the standby of a primary cluster rejects
//! nobody, and a result holds across restarts for as long as the host's libraries are unchanged.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use quorate_host::{atomic_file, fs};
use quorate_postgres::config::hba::Admission;
use quorate_types::SystemId;
use quorate_types::lock::MutexExt as _;
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::error::Result;
use crate::parameters::conf::ReplicationRole;
use crate::{PgDatabase, blocking};

/// Has the [`CollationRecord`], in the member's state directory.
const RECORD_FILE: &str = "collation-check.json";
/// Every update of a system library rewrites this file.
const LINKER_CACHE: &str = "/etc/ld.so.cache";

/// The state of the comparison with the primary's collations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CollationCheck {
    #[default]
    Pending,
    Passed,
    /// A library differs that no database uses yet, or only the catalogs suggest a difference.
    Doubtful,
    Mismatch,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CollationRecord {
    check: CollationCheck,
    /// Identifies the data and the libraries with which the server was started, if that is known.
    started_with: Option<String>,
}

impl CollationRecord {
    fn read(path: &Path) -> Self {
        match atomic_file::read(path) {
            Ok(Some(text)) => serde_json::from_str(&text).unwrap_or_default(),
            // A server that an earlier release has started keeps its clients.
            Ok(None) => Self { check: CollationCheck::Passed, started_with: None },
            Err(_) => Self::default(),
        }
    }

    /// A failure, as on a full disk, must not prevent a start, nor leave an outdated result. An
    /// empty file reads as pending.
    fn save(&self, path: &Path) {
        let write = || atomic_file::write(path, &serde_json::to_string(self)?, 0o600);
        if let Err(error) = write() {
            warn!(%error, "could not update {RECORD_FILE}");
            _ = fs::create(path);
        }
    }
}

impl PgDatabase {
    pub(crate) fn collation_check(&self) -> CollationCheck {
        let state = self.state.lock_unpoisoned();
        state.collations.as_ref().map(|record| record.check).unwrap_or_default()
    }

    /// Keeps the last result in force after a restart of the agent.
    pub(crate) async fn load_collation_check(&self) -> Result<()> {
        if self.state.lock_unpoisoned().collations.is_none() {
            let path = self.settings.state_dir.join(RECORD_FILE);
            let record = blocking(move || CollationRecord::read(&path)).await?;
            self.state.lock_unpoisoned().collations.get_or_insert(record);
        }
        Ok(())
    }

    /// Discards the last result before a start with other data or libraries.
    pub(crate) async fn expire_collation_check(&self, system_id: SystemId) -> Result<()> {
        self.load_collation_check().await?;
        let mut record = self.state.lock_unpoisoned().collations.clone().unwrap_or_default();
        // Clients were reading this data on this host until a moment ago.
        let is_inherited = record.started_with.is_none()
            && self.known_source().is_some_and(|source| {
                !source.config.uses_repository && source.taken_over.contains(&self.settings.member)
            });
        let files = [self.binaries.program("postgres"), LINKER_CACHE.into()];
        let path = self.settings.state_dir.join(RECORD_FILE);
        let update = move || {
            let stamps = files.map(|file| fs::metadata(file).ok().map(|m| (m.len(), m.mtime())));
            let current = Some(format!("{system_id} {stamps:?}"));
            if record.started_with != current {
                record.started_with = current;
                if !is_inherited && record.check != CollationCheck::Mismatch {
                    record.check = CollationCheck::Pending;
                }
                record.save(&path);
            }
            record
        };
        let record = blocking(update).await?;
        self.state.lock_unpoisoned().collations = Some(record);
        Ok(())
    }

    /// Saves in the background, so that a slow disk does not delay the result. Only a pass is not
    /// saved again, in case it has overtaken a later result.
    pub(super) fn set_collation_check(&self, check: CollationCheck) {
        let mut state = self.state.lock_unpoisoned();
        let record = state.collations.get_or_insert_default();
        if std::mem::replace(&mut record.check, check) != check || check != CollationCheck::Passed {
            let (record, path) = (record.clone(), self.settings.state_dir.join(RECORD_FILE));
            tokio::spawn(blocking(move || record.save(&path)));
        }
    }

    /// Returns the users whom the server may admit in `role`.
    pub(crate) fn admission(&self, role: &ReplicationRole) -> Admission {
        let follows = match role {
            ReplicationRole::Primary { .. } => {
                return self.state.lock_unpoisoned().process.unlogged_admission.unwrap_or_default();
            }
            ReplicationRole::StandbyCluster { .. } => true,
            _ => self.follows_source(),
        };
        match self.collation_check() {
            CollationCheck::Pending | CollationCheck::Doubtful if follows => Admission::Superuser,
            CollationCheck::Mismatch if follows => Admission::Nobody,
            _ => Admission::All,
        }
    }

    pub(super) fn rejects_clients(&self) -> bool {
        let process = &self.state.lock_unpoisoned().process;
        process.installed.as_ref().is_some_and(|files| files.rules.admits != Admission::All)
    }
}
