//! The demotion token, with which a promotion proves that it loses no commit.

use std::cmp::Ordering::{Equal, Greater, Less};

use quorate_host::atomic_file;
use quorate_types::{Lsn, Timeline};

use super::LocalClusterMember;
use crate::operations::BackupContext;
use crate::operations::error::{Error, Refusal, failed};
use crate::repositories::owner::succession::Arbiters;
use crate::wal::WalRange;

/// File in the member's state directory with the last demotion's timeline and the ID of its arbiter.
const ARBITER_FILE: &str = "demotion";

/// The end of the WAL of a demoted cluster. A standby cluster with less WAL must not be promoted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DemotionToken {
    pub(super) timeline: Timeline,
    pub(super) end: Lsn,
}

/// Text that is not a [`DemotionToken`].
#[derive(Debug, thiserror::Error)]
#[error("not a demotion token: expected a value such as 7:0/3A0001C8")]
pub struct InvalidToken;

impl DemotionToken {
    /// Parses `TIMELINE:LSN`.
    pub fn parse(text: &str) -> Result<Self, InvalidToken> {
        let (timeline, end) = text.trim().split_once(':').ok_or(InvalidToken)?;
        let timeline = timeline.parse().map(Timeline).map_err(|_| InvalidToken)?;
        Ok(Self { timeline, end: end.parse().map_err(|_| InvalidToken)? })
    }

    /// Requires that the archived WAL reaches this token, and has no later timeline.
    pub(super) fn check(self, archived: &WalRange) -> Result<(), Refusal> {
        let Self { timeline, end } = self;
        match archived.timeline().cmp(&timeline) {
            Less => Err(Refusal::TimelineMissing(timeline)),
            Greater => Err(Refusal::TokenOutdated(archived.timeline())),
            Equal if archived.to < end => {
                Err(Refusal::WalIncomplete { timeline, until: archived.to, end })
            }
            Equal => Ok(()),
        }
    }

    pub(super) async fn arbiters<'a>(
        self,
        context: &BackupContext,
        local: &'a LocalClusterMember<'_>,
    ) -> Result<Arbiters<'a>, Error> {
        let configured = context.repositories.names().len();
        let found = local.repository.repositories.arbiters(self.timeline, configured).await;
        Ok(found.map_err(failed)?.ok_or(Refusal::ArbiterUnreachable)?)
    }

    /// Uses the token up for this control plane. Returns `false` if another one has used it.
    pub(super) async fn redeem(
        self,
        context: &BackupContext,
        local: &LocalClusterMember<'_>,
    ) -> Result<bool, Error> {
        // A forced promotion needs no token.
        let owner = local.repository.repositories.owner().await.map_err(failed)?;
        let own = local.node.control_plane.as_str();
        if owner.is_some_and(|owner| !["", own].contains(&owner.control_plane.as_str())) {
            return Ok(false);
        }
        self.arbiters(context, local).await?.reserve(own).await.map_err(failed)
    }
}

/// Names the repository in which the token of `timeline` is redeemed. The choice is saved, because
/// a repeated demotion may reach other repositories.
pub(super) async fn name_arbiter(
    local: &LocalClusterMember<'_>,
    timeline: Timeline,
) -> Result<(), Error> {
    let repositories = &local.repository.repositories;
    let file = local.node.member_state_dir(local.member).join(ARBITER_FILE);
    let prefix = format!("{} {timeline} ", local.control.system_id);
    let id = match atomic_file::read(&file)?.unwrap_or_default().strip_prefix(&prefix) {
        Some(id) => id.to_owned(),
        None => repositories.choose_arbiter(timeline).await.map_err(failed)?,
    };
    atomic_file::write(&file, &(prefix + &id), 0o600)?;
    repositories.name_arbiter(timeline, &id).await.map_err(failed)
}

impl std::fmt::Display for DemotionToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.timeline, self.end)
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::protocol::lineage::Lineage;
    use quorate_types::{Epoch, WallMillis};

    use super::*;

    #[test]
    fn token_specifies_required_wal() {
        let token = DemotionToken::parse(" 5:0/3000148\n").unwrap();
        assert_eq!(token.to_string(), "5:0/3000148");
        for wrong in ["", "5", "x:0/1", "5:7", "5:0/1/2"] {
            assert!(DemotionToken::parse(wrong).is_err(), "{wrong}");
        }
        let lineage = Lineage::root(Epoch(2)).with(Epoch(5), Lsn(0x200_0000));
        let range_to = |to| WalRange {
            lineage: lineage.clone(),
            from: Lsn(0),
            to: Lsn(to),
            until: WallMillis(0),
            ends_at_gap: false,
        };
        assert_eq!(token.check(&range_to(0x300_0148)), Ok(()));
        let incomplete = Refusal::WalIncomplete {
            timeline: Timeline(5),
            until: Lsn(0x300_0147),
            end: Lsn(0x300_0148),
        };
        assert_eq!(token.check(&range_to(0x300_0147)), Err(incomplete));
        let check = |timeline| DemotionToken { timeline, end: Lsn(1) }.check(&range_to(0x400_0000));
        assert_eq!(check(Timeline(2)), Err(Refusal::TokenOutdated(Timeline(5))));
        assert_eq!(check(Timeline(6)), Err(Refusal::TimelineMissing(Timeline(6))));
    }
}
