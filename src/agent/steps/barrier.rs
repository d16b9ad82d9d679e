//! The barrier: proof that enough members have flushed WAL of this epoch, under this epoch's
//! synchronous setting.
//!
//! It has two steps. First, every walsender that can release a commit must have the new setting
//! ([`super::walsender_reload`]). Then members must acknowledge an LSN. Each is identified by the
//! walsender that holds its slot. A slot has one holder, so a half-open walsender next to its
//! successor does not count twice, and no client counts merely by its `application_name`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_host::runtime::Runtime;
use quorate_types::{Lsn, MemberName};

use super::{Server, timed_out};
use crate::driver;

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Failure of a barrier, the wait for enough standbys to flush WAL of the current epoch.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the server is a standby")]
    Standby,
    #[error("walsenders did not load the new synchronous_standby_names within {0:?}")]
    Walsenders(Duration),
    #[error(
        "walsender {0} could not load the new synchronous_standby_names, and commits depend on it; \
         fix the error in the server log, or run SELECT pg_terminate_backend({0}), after which \
         commits wait until its standby has reconnected"
    )]
    FailedReload(i32),
    /// Too few standbys acknowledged the barrier's LSN in time.
    #[error(
        "waiting for synchronous standbys: {} of {wanted} acknowledged LSN {lsn} within \
         {deadline:?}", acknowledged.len()
    )]
    Unacknowledged {
        lsn: Lsn,
        /// Number of standbys that had to acknowledge the LSN that the primary was waiting for.
        wanted: usize,
        /// The standbys that acknowledged the primary's LSN before the timeout.
        acknowledged: BTreeSet<MemberName>,
        deadline: Duration,
    },
    /// More acknowledgments are required than there are standbys that can give one.
    #[error("not enough synchronous standbys: {wanted} required, {given} available")]
    Impossible {
        /// Number of standbys that must acknowledge the LSN that the primary waits for.
        wanted: usize,
        /// Number of standbys that are available to acknowledge the LSN that the primary waits for.
        given: usize,
    },
    /// A call to the member's PostgreSQL failed.
    #[error(transparent)]
    Server(#[from] driver::Error),
}

impl From<Error> for driver::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Server(error) => error,
            Error::Walsenders(deadline) | Error::Unacknowledged { deadline, .. } => {
                timed_out(error.to_string(), deadline)
            }
            other => Self::Failed(other.to_string()),
        }
    }
}

/// A standby that counts when the primary waits for enough standbys to flush WAL of its timeline
/// (the barrier).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BarrierStandby {
    /// The standby's member name. Its timeline history was verified in this epoch.
    pub member: MemberName,
    /// Name of the standby's replication slot.
    pub slot: String,
    /// The `application_name` under which the standby's acknowledgments count.
    pub name: String,
}

/// Waits until `wanted` of the members have flushed up to `lsn`, and returns all that have. Returns
/// at once if `wanted` is 0.
pub async fn await_flush<RT: Runtime, S: Server>(
    server: &mut S,
    lsn: Lsn,
    wanted: usize,
    standbys: &[BarrierStandby],
    deadline: Duration,
) -> Result<BTreeSet<MemberName>, Error> {
    // Two member names can map to the same slot name, which counts only once.
    let by_slot: BTreeMap<_, _> = standbys.iter().map(|c| (&c.slot, c)).collect();
    let given = by_slot.values().map(|c| &c.member).collect::<BTreeSet<_>>().len();
    if wanted > given {
        return Err(Error::Impossible { wanted, given });
    }
    let mut acknowledged = BTreeSet::new();
    let work = async {
        loop {
            let status = server.primary_status().await?;
            if status.in_recovery {
                return Err(Error::Standby);
            }
            for walsender in status.walsenders {
                let member = walsender.slot.as_ref().and_then(|slot| by_slot.get(slot));
                // The slot identifies the member. The name distinguishes a walreceiver from a base
                // backup, which also holds the slot and acknowledges WAL that no standby has yet.
                let own = member.filter(|c| walsender.application_name == c.name);
                // A standby reports the end of its own WAL at once, whatever it is being sent. Only
                // one that was actually sent the LSN acknowledges it.
                let streams = walsender.state == "streaming" && walsender.sent >= Some(lsn);
                if let (Some(own), true) = (own, streams && walsender.flush >= Some(lsn)) {
                    acknowledged.insert(own.member.clone());
                }
            }
            if acknowledged.len() >= wanted {
                return Ok(());
            }
            RT::sleep(POLL_INTERVAL).await;
        }
    };
    match RT::timeout(deadline, work).await {
        Ok(done) => done.map(|()| acknowledged),
        Err(_) => Err(Error::Unacknowledged { lsn, wanted, acknowledged, deadline }),
    }
}
