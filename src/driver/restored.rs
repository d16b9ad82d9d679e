//! Replaces the member's data directory with restored data. See [`crate::postgres::restored`].

use quorate_agent::driver::Error;
use quorate_host::clock::{BootClock, Clock};
use quorate_postgres::layout::{self, Layout};
use quorate_postgres::os_user::OsUser;

use crate::error::{self, Result};
use crate::{PgDatabase, blocking, lock};

impl PgDatabase {
    /// See [`quorate_agent::driver::Database::look_at_restored`].
    pub(super) async fn look_at_restored(&self) -> Result<()> {
        let layout = self.settings.layout.clone();
        let found = blocking(move || {
            let layout = layout.for_new()?;
            Ok::<_, layout::Error>((layout.restored_dir(), layout.has_restored()?))
        });
        match found.await?.map_err(error::place)? {
            (_, true) => Ok(()),
            (dir, false) => Err(Error::Failed(format!(
                "there is no restored data in {}: `hactl restore --in-place` makes it ready",
                dir.display()
            ))),
        }
    }

    /// See [`quorate_agent::driver::Database::place_restored`].
    pub(super) async fn place_restored(&self, operation: u64) -> Result<()> {
        let work = move |layout: &Layout, user: &OsUser| {
            layout.place_restored(operation, BootClock.wall(), user)
        };
        match self.exchange_by(work).await? {
            true => Ok(()),
            false => self.look_at_restored().await,
        }
    }

    /// See [`quorate_agent::driver::Database::take_back`].
    pub(super) async fn take_back(&self, operation: u64) -> Result<bool> {
        let work = move |layout: &Layout, _: &OsUser| layout.take_back(operation, BootClock.wall());
        self.exchange_by(work).await
    }

    async fn exchange_by(
        &self,
        work: impl FnOnce(&Layout, &OsUser) -> std::result::Result<bool, layout::Error> + Send + 'static,
    ) -> Result<bool> {
        self.refuse_running()?;
        self.turning.ended().await?;
        let (layout, user) = (self.settings.layout.clone(), self.user.clone());
        // The swap completes even if the caller is canceled.
        let turning = self.turning.begin();
        let done = blocking(move || {
            let _turning = turning;
            let layout = layout.for_new()?;
            work(&layout, &user).map(|done| (layout, done))
        });
        let (layout, done) = done.await?.map_err(error::place)?;
        if done {
            self.settings.move_to(layout);
        }
        let mut memory = lock(&self.memory);
        (memory.turned, memory.segment_bytes) = (false, 0);
        Ok(done)
    }
}
