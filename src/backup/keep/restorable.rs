//! The WAL ranges and backups of a cluster that a restore can use.

mod catalog;
mod timeline;

use std::collections::BTreeSet;

use quorate_types::Timeline;

pub(crate) use self::catalog::KnownDamage;
pub use self::catalog::{Catalog, RangeEnd, RestorableRange, RestorePlan, Unreachable};
pub use self::timeline::TimelineInfo;
use super::Place;
use crate::log::{self, Reach};
use crate::{Error, retention, trial};

impl Place {
    /// Returns the newest contiguous WAL range of the newest timeline that has one; `None` if there
    /// is no WAL.
    ///
    /// # Errors
    /// A repository does not respond.
    pub async fn reach(&self) -> Result<Option<Reach>, Error> {
        for timeline in log::timelines(&self.sites).await?.into_iter().rev() {
            if let Some(reach) = self.reach_of(timeline).await? {
                return Ok(Some(reach));
            }
        }
        Ok(None)
    }

    /// Returns the newest contiguous WAL range that leads to this timeline.
    ///
    /// # Errors
    /// A repository does not respond.
    pub async fn reach_of(&self, timeline: Timeline) -> Result<Option<Reach>, Error> {
        Reach::of(&self.sites, &self.seal, timeline).await
    }

    /// Returns all contiguous WAL ranges that lead to this timeline, or to the newest one,
    /// including those before gaps. Newest first.
    ///
    /// # Errors
    /// A repository does not respond.
    pub async fn reaches(&self, timeline: Option<Timeline>) -> Result<Vec<Reach>, Error> {
        let timelines = match timeline {
            Some(timeline) => [timeline].into(),
            None => log::timelines(&self.sites).await?,
        };
        for timeline in timelines.into_iter().rev() {
            let all = Reach::all(&self.sites, &self.seal, timeline).await?;
            if !all.is_empty() {
                return Ok(all);
            }
        }
        Ok(Vec::new())
    }

    /// Returns the backups that a restore should avoid: their last test restore failed, or they are
    /// about to expire. Errors are ignored, because they must not prevent a restore.
    pub async fn doubted(&self) -> BTreeSet<String> {
        let trials = trial::read(&self.sites, &self.seal).await.unwrap_or_default();
        let marks =
            retention::marked(&self.sites.available(), &self.seal).await.unwrap_or_default();
        let marked = marks.keys().filter_map(|name| name.strip_prefix("backup/"));
        marked.map(str::to_owned).chain(trial::failed(&trials)).collect()
    }
}

#[cfg(test)]
mod tests;
