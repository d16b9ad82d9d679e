//! Replaces the member's data directory with restored data. See [`crate::postgres::restored`].

use quorate_agent::driver::Error;
use quorate_host::clock::{BootClock, Clock};
use quorate_postgres::data_dir::layout::{self, Layout};
use quorate_postgres::process::os_user::OsUser;
use quorate_types::lock::MutexExt;

use crate::error::{self, Result};
use crate::{PgDatabase, blocking};

impl PgDatabase {
    /// See [`quorate_agent::driver::DataImport::check_restored_data`].
    pub(crate) async fn check_restored_data(&self) -> Result<()> {
        let layout = self.settings.layout.clone();
        let found = blocking(move || {
            let layout = layout.for_new_data()?;
            Ok::<_, layout::Error>((layout.restored_dir(), layout.has_restored()?))
        });
        match found.await?.map_err(error::directory)? {
            (_, true) => Ok(()),
            (dir, false) => Err(Error::Failed(format!(
                "no restored data found in {}; `hactl restore --in-place` creates it",
                dir.display()
            ))),
        }
    }

    /// See [`quorate_agent::driver::DataImport::install_restored_data`].
    pub(crate) async fn install_restored_data(&self, operation: u64) -> Result<()> {
        let work = move |layout: &Layout, user: &OsUser| {
            layout.install_restored(operation, BootClock.wall(), user)
        };
        match self.swap_data_dir(work).await? {
            true => Ok(()),
            false => self.check_restored_data().await,
        }
    }

    /// See [`quorate_agent::driver::DataImport::undo_restore`].
    pub(crate) async fn undo_restore(&self, operation: u64) -> Result<bool> {
        let work =
            move |layout: &Layout, _: &OsUser| layout.undo_restore(operation, BootClock.wall());
        self.swap_data_dir(work).await
    }

    async fn swap_data_dir(
        &self,
        work: impl FnOnce(&Layout, &OsUser) -> std::result::Result<bool, layout::Error> + Send + 'static,
    ) -> Result<bool> {
        self.ensure_stopped()?;
        self.rewind_task.finished().await?;
        let (layout, user) = (self.settings.layout.clone(), self.user.clone());
        // The swap completes even if the caller is canceled.
        let change_guard = self.rewind_task.begin();
        let done = blocking(move || {
            let _change_guard = change_guard;
            let layout = layout.for_new_data()?;
            work(&layout, &user).map(|done| (layout, done))
        });
        let (layout, done) = done.await?.map_err(error::directory)?;
        if done {
            self.settings.move_to(layout);
        }
        let major = self.binaries.major();
        self.binaries.match_data_version(&self.settings.layout.pgdata, &self.user).await;
        if self.binaries.major() != major {
            self.reset_data_cache();
        }
        let mut memory = self.state.lock_unpoisoned();
        (memory.rewind_changed_data, memory.segment_bytes) = (false, 0);
        Ok(done)
    }
}
