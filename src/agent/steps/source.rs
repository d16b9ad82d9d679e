//! Whether another member can be followed or copied from.
//!
//! Owns what is asked of it, and what is made of the answers. It is asked itself, never a list: what
//! answers as a standby, or on another timeline, is no primary to take anything from.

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

/// How long a question to the primary may take.
pub const QUESTION: Duration = Duration::from_secs(3);
/// How long a primary is waited for before a rewind or a copy.
const SOURCE: Duration = Duration::from_secs(10);
const SOURCE_POLL: Duration = Duration::from_millis(100);

/// A member that asks the servers of others, and knows its own data, by one call each.
pub trait Asker: Sync {
    /// The server of another member.
    type Remote: Send + Sync;

    /// Time on this machine.
    fn now(&self) -> Awake;

    /// The server at a `host:port`. Nothing is asked yet.
    fn remote(&self, address: &str) -> Result<Self::Remote>;

    /// Where it is.
    fn place(
        &self,
        remote: &Self::Remote,
        deadline: Duration,
    ) -> impl Future<Output = Result<Place>> + Send;

    /// What it follows.
    fn standing(
        &self,
        remote: &Self::Remote,
        deadline: Duration,
    ) -> impl Future<Output = Result<Standing>> + Send;

    /// Whether it has the segment of a position.
    fn has_wal(
        &self,
        remote: &Self::Remote,
        lsn: Lsn,
        deadline: Duration,
    ) -> impl Future<Output = Result<bool>> + Send;

    /// The system identifier that this member belongs to, once it has one.
    fn system_id(&self) -> impl Future<Output = Result<Option<SystemId>>> + Send;

    /// The size of a segment of its WAL.
    fn segment_bytes(&self) -> impl Future<Output = Result<u64>> + Send;

    /// The newest timeline of which it has the WAL before `lsn`, where that can be told.
    fn newest_timeline_at(&self, lsn: Lsn)
    -> impl Future<Output = Result<Option<Timeline>>> + Send;

    /// What its running standby follows; `None` where it follows nobody.
    fn following<T>(&self, look: impl FnOnce(&mut Following) -> T) -> Option<T>;
}

/// See [`crate::driver::Database::check_standby`].
pub async fn check_standby(
    asker: &impl Asker,
    duty: &FollowDuty,
    standby: &Upstream,
    spec: &ClusterSpec,
) -> Result<()> {
    // How far the primary is, is good to know; that it does not answer here says nothing of the
    // standby.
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

/// Whether a standby has promised the duty's epoch and follows it: then it takes no WAL of an older
/// one for ever, and what it has is of the duty's lineage. Returns where its WAL ends.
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

/// Waits until the primary leads its epoch, and with `checkpoint` until it has done a checkpoint in
/// it: before that nothing can be judged by its control file.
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

/// Data of another cluster is never taken, and never replaced.
pub async fn check_foreign(asker: &impl Asker, found: SystemId) -> Result<()> {
    match asker.system_id().await? {
        Some(expected) if expected != found => Err(Error::Failed(format!(
            "the primary has system identifier {found}, but this member belongs to {expected}"
        ))),
        _ => Ok(()),
    }
}
