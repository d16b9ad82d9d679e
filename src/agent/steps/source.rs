//! Checks whether another member can serve as a replication or base backup source.
//!
//! The server itself is always queried, never a cached list. A server that answers as a standby, or
//! on another timeline, is not accepted as the primary.

use std::future::Future;
use std::time::Duration;

use futures_util::future::join;
use quorate_domain::desired::{FollowDuty, Upstream};
use quorate_domain::state::ClusterSpec;
use quorate_host::runtime::Runtime;
use quorate_types::shown::{Place, Standing};
use quorate_types::{Epoch, Lsn, SystemId, Timeline};

use super::following::Following;
use super::{Awake, Result};
use crate::driver::Error;

/// Timeout of one query to another member.
pub const QUESTION: Duration = Duration::from_secs(3);
/// Maximum wait for the primary before a rewind or a base backup.
const SOURCE: Duration = Duration::from_secs(10);
const SOURCE_POLL: Duration = Duration::from_millis(100);

/// Queries to the servers of other members and to the local data directory, one call each.
pub trait Asker: Sync {
    /// Handle of another member's server.
    type Remote: Send + Sync;

    /// Returns the local time.
    fn now(&self) -> Awake;

    /// Returns a handle for the server at `host:port` without connecting.
    fn remote(&self, address: &str) -> Result<Self::Remote>;

    /// Queries the server's timeline and WAL position.
    fn place(
        &self,
        remote: &Self::Remote,
        deadline: Duration,
    ) -> impl Future<Output = Result<Place>> + Send;

    /// Queries the server's role, epoch and streaming state.
    fn standing(
        &self,
        remote: &Self::Remote,
        deadline: Duration,
    ) -> impl Future<Output = Result<Standing>> + Send;

    /// Checks whether the server has the WAL segment that contains `lsn`.
    fn has_wal(
        &self,
        remote: &Self::Remote,
        lsn: Lsn,
        deadline: Duration,
    ) -> impl Future<Output = Result<bool>> + Send;

    /// Returns this member's system identifier, once it has one.
    fn system_id(&self) -> impl Future<Output = Result<Option<SystemId>>> + Send;

    /// Returns this member's WAL segment size.
    fn segment_bytes(&self) -> impl Future<Output = Result<u64>> + Send;

    /// Returns the newest timeline for which this member has the WAL before `lsn`, if that can be
    /// determined.
    fn newest_timeline_at(&self, lsn: Lsn)
    -> impl Future<Output = Result<Option<Timeline>>> + Send;

    /// Applies the closure to the running standby's upstream state. Returns `None` if it has no
    /// upstream.
    fn following<T>(&self, look: impl FnOnce(&mut Following) -> T) -> Option<T>;
}

/// See [`crate::driver::Database::check_standby`].
pub async fn check_standby(
    asker: &impl Asker,
    duty: &FollowDuty,
    standby: &Upstream,
    spec: &ClusterSpec,
) -> Result<()> {
    // The primary's LSN is optional: an unreachable primary does not make the standby unfit.
    let (end, primary) =
        join(check_promise(asker, duty, standby), primary_position(asker, duty)).await;
    let (end, primary) = (end?, primary.map(|(_, lsn)| lsn).unwrap_or_default());
    let behind = primary.0.saturating_sub(end.0);
    if behind > spec.sync_lag_bytes_max {
        let member = &standby.member;
        return Err(Error::NotReady(format!("{member} itself is {behind} bytes behind")));
    }
    Ok(())
}

/// Checks that a standby has promised the duty's epoch and streams in it. Such a standby never
/// accepts WAL of an older epoch again, and its WAL belongs to the duty's lineage. Returns the end
/// LSN of its WAL.
pub async fn check_promise(
    asker: &impl Asker,
    duty: &FollowDuty,
    standby: &Upstream,
) -> Result<Lsn> {
    let standing = asker.standing(&asker.remote(&standby.address)?, QUESTION).await?;
    check_foreign(asker, standing.system_id).await?;
    let role = standing.role.as_deref().unwrap_or("nothing");
    let epoch = standing.epoch.unwrap_or(0);
    let why = if !standing.in_recovery {
        "it is no standby".to_owned()
    } else if role != "standby" || epoch != duty.epoch.0 {
        format!("it is {role} of epoch {epoch}, not standby of epoch {}", duty.epoch)
    } else if !standing.receives {
        "it does not stream itself".to_owned()
    } else {
        return Ok(standing.end.unwrap_or_default());
    };
    Err(Error::NotReady(format!("{} cannot serve: {why}", standby.member)))
}

/// See [`crate::driver::Database::primary_position`].
pub async fn primary_position(asker: &impl Asker, duty: &FollowDuty) -> Result<(Epoch, Lsn)> {
    let place = asker.place(&asker.remote(&duty.address)?, QUESTION).await?;
    match place.writes {
        Some(writes) if writes.timeline == duty.epoch.timeline() => Ok((duty.epoch, writes.flush)),
        Some(writes) => {
            let (primary, found) = (&duty.primary, writes.timeline);
            Err(Error::NotReady(format!("{primary} writes timeline {found}, not {}", duty.epoch)))
        }
        None => Err(Error::NotReady(format!("{} is a standby", duty.primary))),
    }
}

/// Waits until the primary writes on its epoch's timeline. With `checkpoint`, also waits for a
/// checkpoint on that timeline, because the control file is outdated until then.
pub async fn await_primary<RT: Runtime>(
    asker: &impl Asker,
    duty: &FollowDuty,
    checkpoint: bool,
) -> Result<Place> {
    let wanted = duty.epoch.timeline();
    let begun = asker.now();
    loop {
        let why = match asker.place(&asker.remote(&duty.address)?, QUESTION).await {
            Ok(place) => match place.writes {
                Some(w) if w.timeline != wanted => {
                    format!("it writes timeline {}, not {wanted}", w.timeline)
                }
                Some(_) if checkpoint && place.checkpoint_timeline != wanted => {
                    "it has not done a checkpoint in its epoch".to_owned()
                }
                Some(_) => return Ok(place),
                None => "it is a standby".to_owned(),
            },
            Err(e) => e.to_string(),
        };
        if asker.now().saturating_sub(begun) >= SOURCE {
            let primary = &duty.primary;
            return Err(Error::NotReady(format!("{primary} cannot be copied from yet: {why}")));
        }
        RT::sleep(SOURCE_POLL).await;
    }
}

/// Fails on a system identifier mismatch: data of another cluster is never copied or replaced.
pub async fn check_foreign(asker: &impl Asker, found: SystemId) -> Result<()> {
    match asker.system_id().await? {
        Some(expected) if expected != found => Err(Error::Failed(format!(
            "the primary has system identifier {found}, but this member belongs to {expected}"
        ))),
        _ => Ok(()),
    }
}
