//! Major version upgrades of a member's data. See [`quorate_domain::state::upgrade`].

use quorate_agent::driver::{Error, MajorUpgrade};
use quorate_domain::state::upgrade::StopCheckpoint;
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::tools::controldata;
use quorate_postgres::upgrade::paths::UpgradePaths;

use crate::PgDatabase;
use crate::error::{self, Result};

impl PgDatabase {
    /// Finds the binaries of a major version on this host. Unlike the member's own binaries, they
    /// never switch to the version of a data directory.
    pub async fn binaries_for(&self, major: u32) -> Result<Binaries> {
        self.binaries.for_major(major, &self.user).await.map_err(|e| Error::Host(e.to_string()))
    }

    pub fn upgrade_paths(&self, operation: u64) -> UpgradePaths {
        UpgradePaths::new(&self.settings.layout, operation)
    }

    /// See [`MajorUpgrade::stop_checkpoint`].
    pub(crate) async fn stop_checkpoint(&self) -> Result<Option<StopCheckpoint>> {
        self.ensure_stopped()?;
        let control = controldata::read(&self.binaries, &self.user, &self.settings.layout.pgdata);
        Ok(control.await.map_err(error::control)?.stop_checkpoint())
    }
}

// Each method delegates to an inherent method in the submodule for its topic.
impl MajorUpgrade for PgDatabase {
    async fn stop_checkpoint(&self) -> Result<Option<StopCheckpoint>> {
        self.stop_checkpoint().await
    }
}
