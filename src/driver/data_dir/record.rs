//! Reads and writes the durable member record and the run state (the role of the running
//! PostgreSQL), which are stored outside the data directory.
//!
//! The record is replaced atomically and synced before a step continues. An unreadable record is an
//! error and is never treated as absent, because the member would forget its promises to accept no
//! WAL from older epochs.

use std::path::PathBuf;

use quorate_agent::driver::{Error, RunState};
use quorate_domain::member::member_record::MemberRecord;
use quorate_postgres::data_dir::disk_reserve;
use quorate_postgres::files;
use quorate_types::{GuardId, SystemId};
use serde::de::DeserializeOwned;

use crate::error::{self, Result};
use crate::{PgDatabase, blocking};

impl PgDatabase {
    /// Reads a JSON state file that belongs to the current data directory, and returns it with that
    /// directory's system identifier. A file that is invalid or has another system identifier is
    /// treated as absent.
    pub(crate) async fn read_state_file<T: DeserializeOwned>(
        &self,
        path: PathBuf,
        system_id_of: impl Fn(&T) -> Option<SystemId>,
    ) -> Result<(Option<T>, Option<SystemId>)> {
        let read = blocking(move || files::read_if_exists(&path)).await?.map_err(error::file)?;
        let system_id = self.load_record().await?.and_then(|record| record.system_id);
        let found = read.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        Ok((found.filter(|found| system_id_of(found) == system_id), system_id))
    }

    pub(crate) async fn load_record(&self) -> Result<Option<MemberRecord>> {
        let path = self.settings.record_file();
        let read = blocking(move || {
            let bytes = files::read_if_exists(&path)?;
            // If the previous daemon died before syncing the rename, the record is visible but not
            // durable. Sync it before acting on it.
            if bytes.is_some() {
                files::sync_file(&path)?;
                files::sync_parent(&path)?;
            }
            Ok(bytes)
        });
        let read = read.await?;
        let Some(bytes) = read.map_err(error::file)? else { return Ok(None) };
        let path = self.settings.record_file();
        let record: MemberRecord = serde_json::from_slice(&bytes).map_err(|e| {
            Error::Failed(format!(
                "could not read member record {}: {e}; the record holds state that safe failover \
                 depends on, so restore the file, or remove the member and add it again as a \
                 fresh clone",
                path.display()
            ))
        })?;
        if record.cluster != self.settings.cluster || record.member != self.settings.member {
            return Err(Error::Failed(format!(
                "member record {} belongs to member {} of cluster {}, expected member {} of \
                 cluster {}",
                path.display(),
                record.member,
                record.cluster,
                self.settings.member,
                self.settings.cluster
            )));
        }
        Ok(Some(record))
    }

    pub(crate) async fn save_record(&self, record: &MemberRecord) -> Result<()> {
        let path = self.settings.record_file();
        let bytes = to_json(record)?;
        let owner = self.owner.clone();
        // This must work on a full disk too, or the end of an epoch could not be proven.
        self.record_writes
            .write(move || disk_reserve::write_preallocated(&path, &bytes, true, &owner))
            .await?
            .map_err(error::file)
    }

    pub(crate) async fn save_run(&self, run: &RunState) -> Result<()> {
        let path = self.settings.run_file();
        let bytes = to_json(run)?;
        let owner = self.owner.clone();
        // Serialize the writes: a canceled one on a slow disk must not overwrite a later one.
        self.run_state_writes
            .write(move || disk_reserve::write_preallocated(&path, &bytes, false, &owner))
            .await?
            .map_err(error::file)
    }

    /// Reads the saved role and readiness of the PostgreSQL server whose supervising guard process
    /// has this ID, if they were saved.
    pub(crate) async fn read_run(&self, guard: &GuardId) -> Option<RunState> {
        let path = self.settings.run_file();
        let bytes = blocking(move || files::read_if_exists(&path)).await.ok()?.ok()??;
        // The file is not synced, so it may be torn after a host crash. In that case nothing is
        // running either.
        serde_json::from_slice(&bytes).ok().filter(|run: &RunState| run.guard == *guard)
    }
}

fn to_json<T: serde::Serialize>(value: &T) -> Result<Vec<u8>> {
    serde_json::to_vec_pretty(value).map_err(|e| Error::Failed(e.to_string()))
}
