//! Checks whether another member can serve as a replication or base backup source.
//!
//! The server itself is always queried, never a cached list. A server that answers as a standby, or
//! on another timeline, is not accepted as the primary.

use std::future::Future;
use std::time::Duration;

use futures_util::future::join;
use quorate_domain::member::desired::{StandbyDuty, Upstream};
use quorate_domain::state::ClusterSpec;
use quorate_host::runtime::Runtime;
use quorate_types::pg_status::{UpstreamInfo, WalPosition};
use quorate_types::{Epoch, Lsn, SystemId, Timeline};

use super::following::FollowProgress;
use super::{MonotonicTime, Result};
use crate::driver::Error;

/// Timeout of one query to another member's PostgreSQL.
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum wait for the source of a rewind or a base backup.
const SOURCE_WAIT_TIMEOUT: Duration = Duration::from_secs(10);
const SOURCE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Queries to the servers of other members and to the local data directory, one call each.
pub trait RemoteQuery: Sync {
    /// Handle for querying another member's PostgreSQL server.
    type Remote: Send + Sync;

    /// Returns the current reading of this host's monotonic clock.
    fn now(&self) -> MonotonicTime;

    /// Returns a handle for querying another member's PostgreSQL at `host:port`. Does not connect
    /// yet.
    fn remote(&self, address: &str) -> Result<Self::Remote>;

    /// Queries another member's PostgreSQL for its timeline and LSN.
    fn query_wal_position(
        &self,
        remote: &Self::Remote,
        deadline: Duration,
    ) -> impl Future<Output = Result<WalPosition>> + Send;

    /// Queries another member's PostgreSQL for its role, epoch and streaming state.
    fn query_upstream_info(
        &self,
        remote: &Self::Remote,
        deadline: Duration,
    ) -> impl Future<Output = Result<UpstreamInfo>> + Send;

    /// Checks whether another member's PostgreSQL has the WAL segment that contains `lsn`.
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

    /// Applies the closure to the tracker of the running standby's upstream and streaming progress.
    /// Returns `None` if the standby has no upstream.
    fn following<T>(&self, access: impl FnOnce(&mut FollowProgress) -> T) -> Option<T>;
}

/// Checks that a standby is a valid source of WAL or of a clone. See
/// [`crate::driver::StandbyRole::check_standby`].
pub async fn check_standby(
    querier: &impl RemoteQuery,
    duty: &StandbyDuty,
    standby: &Upstream,
    spec: &ClusterSpec,
) -> Result<()> {
    // The primary's LSN is optional: an unreachable primary does not make the standby unfit.
    let (end, primary) =
        join(check_promise(querier, duty, standby), primary_lsn(querier, duty)).await;
    let (end, primary) = (end?, primary.map(|(_, lsn)| lsn).unwrap_or_default());
    let behind = primary.0.saturating_sub(end.0);
    if behind > spec.sync_lag_bytes_max {
        let member = &standby.member;
        return Err(Error::NotReady(format!("{member} is {behind} bytes behind the primary")));
    }
    Ok(())
}

/// Checks that another standby streams in the epoch that this member must follow (in `duty`), and
/// has promised never to accept WAL of an older epoch again. Its WAL then belongs to the primary's
/// timeline history. Returns the end LSN of its WAL.
async fn check_promise(
    querier: &impl RemoteQuery,
    duty: &StandbyDuty,
    standby: &Upstream,
) -> Result<Lsn> {
    let info =
        querier.query_upstream_info(&querier.remote(&standby.address)?, QUERY_TIMEOUT).await?;
    check_epoch(querier, duty, standby, &info).await?;
    match info.receives {
        true => Ok(info.end.unwrap_or_default()),
        false => Err(unusable(standby, "it is not streaming")),
    }
}

/// Checks that the source of a finished clone has not moved on to another primary, whose WAL it
/// might have sent. A brief outage or a lost replication connection must not discard the clone.
pub async fn check_clone_source<RT: Runtime>(
    querier: &impl RemoteQuery,
    duty: &StandbyDuty,
    standby: &Upstream,
) -> Result<()> {
    let (remote, started) = (querier.remote(&standby.address)?, querier.now());
    loop {
        match querier.query_upstream_info(&remote, QUERY_TIMEOUT).await {
            Err(_) if querier.now().saturating_sub(started) < SOURCE_WAIT_TIMEOUT => {}
            info => return check_epoch(querier, duty, standby, &info?).await,
        }
        RT::sleep(SOURCE_POLL_INTERVAL).await;
    }
}

async fn check_epoch(
    querier: &impl RemoteQuery,
    duty: &StandbyDuty,
    standby: &Upstream,
    info: &UpstreamInfo,
) -> Result<()> {
    check_system_id(querier, info.system_id).await?;
    let role = info.role.as_deref().unwrap_or("none");
    let epoch = info.epoch.unwrap_or(0);
    let reason = if !info.in_recovery {
        "it is not a standby".to_owned()
    } else if role != "standby" || epoch != duty.epoch.0 {
        format!(
            "it has role {role} on timeline {epoch}, expected standby on timeline {}",
            duty.epoch
        )
    } else {
        return Ok(());
    };
    Err(unusable(standby, &reason))
}

fn unusable(standby: &Upstream, reason: &str) -> Error {
    Error::NotReady(format!("cannot use {} as a source: {reason}", standby.member))
}

/// Queries the primary for its current epoch and end of WAL. See
/// [`crate::driver::StandbyRole::primary_lsn`].
pub async fn primary_lsn(querier: &impl RemoteQuery, duty: &StandbyDuty) -> Result<(Epoch, Lsn)> {
    let wal_position =
        querier.query_wal_position(&querier.remote(&duty.address)?, QUERY_TIMEOUT).await?;
    match wal_position.writes {
        Some(writes) if writes.timeline == duty.epoch.timeline() => Ok((duty.epoch, writes.flush)),
        Some(writes) => {
            let (primary, found) = (&duty.primary, writes.timeline);
            Err(Error::NotReady(format!(
                "{primary} is on timeline {found}, expected timeline {}",
                duty.epoch
            )))
        }
        None => Err(Error::NotReady(format!("{} is a standby", duty.primary))),
    }
}

/// Waits until the primary writes on its epoch's timeline. With `checkpoint`, also waits for a
/// checkpoint on that timeline, because the control file is outdated until then.
pub async fn await_primary<RT: Runtime>(
    querier: &impl RemoteQuery,
    duty: &StandbyDuty,
    checkpoint: bool,
) -> Result<WalPosition> {
    let wanted = duty.epoch.timeline();
    let started = querier.now();
    loop {
        let reason = match querier
            .query_wal_position(&querier.remote(&duty.address)?, QUERY_TIMEOUT)
            .await
        {
            Ok(wal_position) => match wal_position.writes {
                Some(w) if w.timeline != wanted => {
                    format!("it is on timeline {}, expected timeline {wanted}", w.timeline)
                }
                Some(_) if checkpoint && wal_position.checkpoint_timeline != wanted => {
                    "it has not completed a checkpoint since its promotion".to_owned()
                }
                Some(_) => return Ok(wal_position),
                None => "it is a standby".to_owned(),
            },
            Err(e) => e.to_string(),
        };
        if querier.now().saturating_sub(started) >= SOURCE_WAIT_TIMEOUT {
            let primary = &duty.primary;
            return Err(Error::NotReady(format!(
                "cannot clone or rewind from {primary} yet: {reason}"
            )));
        }
        RT::sleep(SOURCE_POLL_INTERVAL).await;
    }
}

/// Fails on a system identifier mismatch: data of another cluster is never copied or replaced.
pub async fn check_system_id(querier: &impl RemoteQuery, found: SystemId) -> Result<()> {
    match querier.system_id().await? {
        Some(expected) if expected != found => Err(Error::Failed(format!(
            "the primary has system identifier {found}, but this member has {expected}"
        ))),
        _ => Ok(()),
    }
}
