//! Blocks new tablespaces while a member shares its WAL with another cluster, and its host with a
//! server that has the same data.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_agent::driver::Error;
use quorate_host::{atomic_file, fs};
use quorate_postgres::data_dir::tablespace_block::{self, LINKS_DIR};
use quorate_postgres::process::exit_reason::FatalError;
use quorate_postgres::sql::session::SqlSession;
use quorate_types::lock::MutexExt;
use tracing::debug;

use crate::error::{self, Result};
use crate::{PgDatabase, blocking};

/// File in the state directory with the servers found so far, which may be down at the next start.
const NEIGHBORS_FILE: &str = "neighbors.json";
/// Interval between searches for other servers. Each lists all processes.
const SEARCH_INTERVAL: Duration = Duration::from_secs(15);
const INSUFFICIENT_PRIVILEGE: &str = "42501";

/// The result of the last search.
#[derive(Default)]
pub(crate) struct TablespaceBlock {
    /// A data directory for whose sake tablespaces are blocked.
    neighbor: Option<PathBuf>,
    /// Whether the member shared its WAL with another cluster then, and the time.
    searched: Option<(bool, Instant)>,
}

fn find_neighbor(pgdata: &Path, file: &Path) -> io::Result<Option<PathBuf>> {
    let known = match atomic_file::read(file)?.as_deref().map(serde_json::from_str) {
        None => BTreeSet::new(),
        Some(Ok(known)) => known,
        // The file exists only if there has been a neighbor.
        Some(Err(_)) => return Ok(Some(file.to_owned())),
    };
    let mut found = tablespace_block::find_neighbors(pgdata, &known);
    if found != known {
        atomic_file::write(file, &serde_json::to_string(&found)?, 0o600)?;
    }
    Ok(found.pop_first())
}

impl PgDatabase {
    /// Whether the member follows a source, or has one that would replay a new tablespace unchecked.
    /// A standby cluster has its own block.
    pub(crate) fn shares_wal(&self) -> bool {
        self.follows_source()
            || self
                .known_source()
                .is_some_and(|source| !(source.config.is_empty() || source.config.uses_repository))
    }

    /// Blocks new tablespaces if the member `shares_wal` with another cluster and has a neighbor, and
    /// otherwise permits them.
    pub(crate) async fn update_tablespace_block(&self, shares_wal: bool) -> Result<()> {
        let (pgdata, user) = (self.settings.layout.pgdata.clone(), self.user.clone());
        let file = self.settings.state_dir.join(NEIGHBORS_FILE);
        let neighbor = if shares_wal {
            let update = move || {
                let neighbor = find_neighbor(&pgdata, &file)?;
                user.with_file_rights(|| {
                    tablespace_block::set_blocked(&pgdata, neighbor.is_some())
                })??;
                Ok(neighbor)
            };
            blocking(update).await?.map_err(|error: io::Error| {
                Error::Host(format!("could not protect the tablespaces of other servers: {error}"))
            })?
        } else {
            self.unblock_tablespaces().await;
            None
        };
        self.state.lock_unpoisoned().tablespace_block =
            TablespaceBlock { neighbor, searched: Some((shares_wal, Instant::now())) };
        Ok(())
    }

    /// Returns why the member must not replay another cluster's WAL in spite of the block.
    pub(crate) fn tablespace_hazard(&self) -> Option<String> {
        let neighbor = self.state.lock_unpoisoned().tablespace_block.neighbor.clone()?;
        let error = tablespace_block::check_version(&self.binaries).err()?;
        Some(format!("{} has the same data, and {error}; then restart hanode", neighbor.display()))
    }

    /// Also called when the server has exited, because a rewind or restore changes the links.
    pub(crate) async fn unblock_tablespaces(&self) {
        let (pgdata, user) = (self.settings.layout.pgdata.clone(), self.user.clone());
        let unblock =
            move || user.with_file_rights(|| tablespace_block::set_blocked(&pgdata, false))?;
        if let Ok(Err(error)) = blocking(unblock).await {
            debug!(%error, "could not make {LINKS_DIR} writable");
        }
    }

    /// Keeps the block of a running server current, and removes the links of dropped tablespaces.
    pub(crate) async fn maintain_tablespace_block(
        &self,
        session: &mut SqlSession,
        shares_wal: bool,
    ) -> Result<()> {
        let (was_blocked, searched) = {
            let block = &self.state.lock_unpoisoned().tablespace_block;
            (block.neighbor.is_some(), block.searched)
        };
        if searched.is_none_or(|(shared, at)| {
            shared != shares_wal || (shares_wal && at.elapsed() > SEARCH_INTERVAL)
        }) {
            self.update_tablespace_block(shares_wal).await?;
        }
        if !was_blocked {
            return Ok(());
        }
        let pgdata = self.settings.layout.pgdata.clone();
        for oid in blocking(move || tablespace_block::dangling_links(&pgdata)).await? {
            // Its disk may merely be unmounted.
            let query = format!("SELECT oid FROM pg_tablespace WHERE oid = '{oid}'");
            if session.query(&query).await.map_err(error::sql)?.is_empty() {
                let link = self.settings.layout.pgdata.join(LINKS_DIR).join(oid.to_string());
                if let Err(error) = blocking(move || fs::remove_file(link)).await? {
                    debug!(%error, oid, "could not remove the link of a dropped tablespace");
                }
            }
        }
        Ok(())
    }

    /// Adds the cause to the error with which a blocked server has exited.
    pub(crate) fn explain_tablespace_block(&self, mut fatal: FatalError) -> FatalError {
        if let Some(neighbor) = &self.state.lock_unpoisoned().tablespace_block.neighbor
            && fatal.code == INSUFFICIENT_PRIVILEGE
            && fatal.text.contains(LINKS_DIR)
        {
            fatal.text = format!(
                "replay of CREATE TABLESPACE would overwrite files of the server in {}; see \
                 docs/reference/storage.md#tablespaces ({})",
                neighbor.display(),
                fatal.text
            );
        }
        fatal
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_neighbor_is_forgotten_only_when_it_is_known_to_be_gone() {
        let dir = tempfile::tempdir().unwrap();
        let [own, other, file] = ["own", "other", NEIGHBORS_FILE].map(|name| dir.path().join(name));
        fs::create_dir_all(own.join("global")).unwrap();
        fs::write(own.join("global/pg_control"), "12345678").unwrap();
        fs::write(&file, "[").unwrap();
        assert!(find_neighbor(&own, &file).unwrap().is_some());

        // A directory cannot be read as a file.
        fs::create_dir_all(other.join("global/pg_control")).unwrap();
        fs::write(&file, serde_json::to_string(&[&other]).unwrap()).unwrap();
        assert_eq!(find_neighbor(&own, &file).unwrap().as_ref(), Some(&other));
        fs::remove_dir_all(&other).unwrap();
        assert_eq!(find_neighbor(&own, &file).unwrap(), None);
    }
}
