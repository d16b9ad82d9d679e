//! Reads the collation libraries of this member and of its primary.

use std::time::Duration;

use quorate_agent::driver::{CollationLibraries, Error};
use quorate_domain::spec::CollationVersions;
use quorate_host::atomic_file;
use quorate_postgres::sql::collations;
use quorate_postgres::sql::session::SqlSession;

use super::admission::CollationCheck;
use crate::error::{self, Result};
use crate::{PgDatabase, blocking};

const STATEMENT_TIMEOUT: Duration = Duration::from_secs(5);
const REMOTE_TIMEOUT: Duration = Duration::from_secs(2);
/// Has the versions of the last known primary, in the member's state directory.
const PRIMARY_FILE: &str = "collations.json";

fn file_error(error: std::io::Error) -> Error {
    Error::Host(format!("could not use {PRIMARY_FILE}: {error}"))
}

impl PgDatabase {
    /// See [`quorate_agent::driver::Monitoring::collation_versions`].
    pub(crate) async fn collation_versions(
        &self,
        of: CollationLibraries<'_>,
    ) -> Result<CollationVersions> {
        match of {
            CollationLibraries::Own => {
                let mut session = SqlSession::new(self.target(), STATEMENT_TIMEOUT);
                collations::library_versions(&mut session).await.map_err(error::sql)
            }
            CollationLibraries::Server(address) => {
                let remote = self.remote_for_rejoin(address)?;
                remote
                    .library_versions(self.binaries.major(), REMOTE_TIMEOUT)
                    .await
                    .map_err(error::sql)
            }
            CollationLibraries::Repositories => {
                let plan = self.with_replay_files(|files| files.read_plan()).await?;
                Ok(plan.map(|plan| plan.collation_versions).unwrap_or_default())
            }
            CollationLibraries::Saved => {
                let path = self.settings.state_dir.join(PRIMARY_FILE);
                let text = blocking(move || atomic_file::read(&path)).await?.map_err(file_error)?;
                Ok(text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default())
            }
        }
    }

    /// See [`quorate_agent::driver::Monitoring::save_collation_versions`].
    pub(crate) async fn save_collation_versions(&self, versions: CollationVersions) -> Result<()> {
        if self.collation_versions(CollationLibraries::Saved).await.is_ok_and(|old| old == versions)
        {
            return Ok(());
        }
        let path = self.settings.state_dir.join(PRIMARY_FILE);
        let write = move || atomic_file::write(&path, &serde_json::to_string(&versions)?, 0o600);
        blocking(write).await?.map_err(file_error)
    }

    /// See [`quorate_agent::driver::Monitoring::collation_mismatch`].
    pub(crate) async fn collation_mismatch(
        &self,
        own: &CollationVersions,
        primary: &CollationVersions,
    ) -> Result<Option<String>> {
        self.load_collation_check().await?;
        let mut session = SqlSession::new(self.target(), STATEMENT_TIMEOUT);
        let found =
            collations::standby_mismatch(&mut session, own, primary).await.map_err(error::sql)?;
        // The catalogs alone do not show which of the two hosts has changed.
        let has_other_library = !primary.is_empty() && primary != own;
        self.set_collation_check(match (found.is_some(), has_other_library) {
            (true, true) => CollationCheck::Mismatch,
            (false, false) => CollationCheck::Passed,
            _ => CollationCheck::Doubtful,
        });
        if found.is_none() && !has_other_library && self.rejects_clients() {
            return Err(Error::NotReady("PostgreSQL does not admit clients yet".to_owned()));
        }
        Ok(found)
    }
}
