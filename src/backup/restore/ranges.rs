//! The WAL ranges and backups of a cluster that a restore can use.

use std::collections::BTreeSet;

use quorate_types::Timeline;

use crate::repositories::OpenRepository;
use crate::wal::{self, WalRange};
use crate::{Error, retention, test_restore};

impl OpenRepository {
    /// Returns the newest contiguous WAL range of the newest timeline that has one; `None` if there
    /// is no WAL.
    ///
    /// # Errors
    /// A repository does not respond.
    pub async fn latest_wal_range(&self) -> Result<Option<WalRange>, Error> {
        for timeline in wal::timelines(&self.repositories).await?.into_iter().rev() {
            if let Some(wal_range) = self.wal_range_of(timeline).await? {
                return Ok(Some(wal_range));
            }
        }
        Ok(None)
    }

    /// Returns the newest contiguous WAL range that leads to this timeline.
    ///
    /// # Errors
    /// A repository does not respond.
    pub async fn wal_range_of(&self, timeline: Timeline) -> Result<Option<WalRange>, Error> {
        WalRange::latest(&self.repositories, &self.cipher, timeline).await
    }

    /// Returns all contiguous WAL ranges that lead to this timeline, or to the newest one,
    /// including those before gaps. Newest first.
    ///
    /// # Errors
    /// A repository does not respond.
    pub async fn wal_ranges(&self, timeline: Option<Timeline>) -> Result<Vec<WalRange>, Error> {
        let timelines = match timeline {
            Some(timeline) => [timeline].into(),
            None => wal::timelines(&self.repositories).await?,
        };
        for timeline in timelines.into_iter().rev() {
            let all = WalRange::all(&self.repositories, &self.cipher, timeline).await?;
            if !all.is_empty() {
                return Ok(all);
            }
        }
        Ok(Vec::new())
    }

    /// Returns the backups that a restore should avoid: their last test restore failed, or they are
    /// about to expire. Errors are ignored, because they must not prevent a restore.
    pub async fn suspect_backups(&self) -> BTreeSet<String> {
        let test_restores =
            test_restore::read(&self.repositories, &self.cipher).await.unwrap_or_default();
        let marks =
            retention::marked_for_expiry(&self.repositories.skip_unreachable(), &self.cipher)
                .await
                .unwrap_or_default();
        let marked = marks.keys().filter_map(|name| name.strip_prefix("backup/"));
        marked.map(str::to_owned).chain(test_restore::failed(&test_restores)).collect()
    }
}
