//! Blocks new tablespaces while a member replays another cluster's WAL beside a server with the same data.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_agent::driver::Error;
use quorate_domain::state::source::SourceStage;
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
    /// Whether the member followed another cluster then, and the time.
    searched: Option<(bool, Instant)>,
}

fn find_neighbor(pgdata: &Path, file: &Path) -> io::Result<Option<PathBuf>> {
    let text = atomic_file::read(file)?.unwrap_or_default();
    let known: BTreeSet<PathBuf> = serde_json::from_str(&text).unwrap_or_default();
    let mut found = tablespace_block::find_neighbors(pgdata, &known);
    if found != known {
        atomic_file::write(file, &serde_json::to_string(&found)?, 0o600)?;
    }
    Ok(found.pop_first())
}

impl PgDatabase {
    pub(crate) fn follows_source(&self) -> bool {
        self.known_source().is_some_and(|source| {
            !matches!(source.stage, SourceStage::Promoted | SourceStage::Demoting { .. })
        })
    }

    /// Blocks new tablespaces if the member `follows` another cluster and has a neighbor, and
    /// otherwise permits them.
    pub(crate) async fn update_tablespace_block(&self, follows: bool) -> Result<()> {
        let (pgdata, user) = (self.settings.layout.pgdata.clone(), self.user.clone());
        let file = self.settings.state_dir.join(NEIGHBORS_FILE);
        let neighbor = if follows {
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
            TablespaceBlock { neighbor, searched: Some((follows, Instant::now())) };
        Ok(())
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
        follows: bool,
    ) -> Result<()> {
        let (was_blocked, searched) = {
            let block = &self.state.lock_unpoisoned().tablespace_block;
            (block.neighbor.is_some(), block.searched)
        };
        if searched.is_none_or(|(followed, at)| {
            followed != follows || (follows && at.elapsed() > SEARCH_INTERVAL)
        }) {
            self.update_tablespace_block(follows).await?;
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
