//! The barrier: proof that enough members have flushed WAL of this epoch, under this epoch's
//! synchronous setting.
//!
//! It has two steps. First, every walsender that started before the new setting took effect is
//! terminated, because the number of acknowledgments that it requires is not visible anywhere. Then
//! members must acknowledge an LSN. Each is identified by the walsender that holds its slot. A slot
//! has one holder, so a half-open walsender next to its successor does not count twice, and no
//! client counts merely by its `application_name`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_domain::mutant::{Mutant, without};
use quorate_host::runtime::Runtime;
use quorate_types::pg_status::Walsender;
use quorate_types::{Lsn, MemberName};

use super::{Result, Server, timed_out};
use crate::driver;

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Time to wait for a terminated walsender's standby to reconnect before terminating the next. It
/// needs `wal_retrieve_retry_interval` plus a connection. A standby that does not return must not
/// keep the others from getting the new setting.
const RECONNECT_TIMEOUT: Duration = Duration::from_millis(400);

/// Failure of a barrier, the wait for enough standbys to flush WAL of the current epoch.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the server is a standby")]
    Standby,
    /// The new `synchronous_standby_names` did not take effect in time.
    #[error(
        "synchronous_standby_names is still {found:?} after {deadline:?}, expected {expected:?}"
    )]
    NotInEffect { found: String, expected: String, deadline: Duration },
    #[error("walsenders with the old synchronous_standby_names did not exit within {0:?}")]
    Walsenders(Duration),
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
            Error::NotInEffect { deadline, .. }
            | Error::Walsenders(deadline)
            | Error::Unacknowledged { deadline, .. } => timed_out(error.to_string(), deadline),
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

/// Walsenders that may have started before a new `synchronous_standby_names` took effect.
///
/// They are identified by a list taken when it took effect. Start time alone is not enough, because
/// the wall clock can be set back.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StaleWalsenders {
    /// PID and start time, in microseconds since 1970, of each walsender that ran when the new
    /// `synchronous_standby_names` took effect.
    listed: Option<BTreeSet<(i32, i64)>>,
    /// Time at which the new `synchronous_standby_names` was loaded, in microseconds since 1970.
    loaded_us: i64,
}

impl StaleWalsenders {
    /// Checks whether a walsender may predate the new `synchronous_standby_names`. One that was
    /// just starting when the walsenders were listed is identified by its start time.
    fn contains(&self, walsender: &Walsender) -> bool {
        let one = (walsender.pid, walsender.backend_start_us);
        let listed = self.listed.as_ref().is_none_or(|listed| listed.contains(&one));
        listed || walsender.backend_start_us <= self.loaded_us
    }
}

/// Ensures that every walsender runs with `synchronous_standby_names = expected`, which the caller
/// has written. Reloads if necessary, then terminates the older walsenders one at a time, so that
/// the others keep acknowledging. Base backups acknowledge nothing and are left alone. Returns the
/// terminated PIDs.
///
/// The caller keeps `stale` across attempts for the same setting and server run, so that no standby
/// is disconnected twice.
pub async fn refresh_walsenders<RT: Runtime, S: Server>(
    server: &mut S,
    expected: &str,
    stale: &mut StaleWalsenders,
    deadline: Duration,
) -> std::result::Result<Vec<i32>, Error> {
    let mut found = None;
    let work = async {
        let mut reloaded = false;
        loop {
            let status = server.primary_status().await?;
            if status.in_recovery {
                return Err(Error::Standby);
            }
            let in_effect = status.synchronous_standby_names == expected;
            found = Some(status.synchronous_standby_names);
            if in_effect {
                break;
            }
            if !reloaded {
                server.reload().await?;
                reloaded = true;
            }
            RT::sleep(POLL_INTERVAL).await;
        }
        // This session read the files after the postmaster did. Any process started since has had
        // the new setting from the beginning.
        if stale.listed.is_none() {
            stale.loaded_us = server.loaded_us().await?;
            let walsenders = server.primary_status().await?.walsenders;
            let walsenders = walsenders.iter().filter(|w| w.can_acknowledge());
            stale.listed = Some(walsenders.map(|w| (w.pid, w.backend_start_us)).collect());
        }
        let mut terminated = Vec::new();
        if without(Mutant::WalsendersNotRefreshed) {
            return Ok(terminated);
        }
        while let Some((pid, slot)) =
            next_stale_walsender::<RT, S>(server, stale, &terminated).await?
        {
            server.terminate_walsender(pid).await?;
            terminated.push(pid);
            let wait = await_reconnect::<RT, S>(server, pid, slot.as_deref());
            if let Ok(done) = RT::timeout(RECONNECT_TIMEOUT, wait).await {
                done?;
            }
        }
        Ok(terminated)
    };
    match RT::timeout(deadline, work).await {
        Ok(done) => done,
        Err(_) => {
            let expected = expected.to_owned();
            Err(match found {
                Some(found) if found == expected => Error::Walsenders(deadline),
                found => {
                    let found = found.unwrap_or_default();
                    Error::NotInEffect { found, expected, deadline }
                }
            })
        }
    }
}

/// Returns the next walsender that predates the new `synchronous_standby_names`. Keeps polling
/// while a terminated one still exists, because it can release a commit until it has exited.
async fn next_stale_walsender<RT: Runtime, S: Server>(
    server: &mut S,
    stale: &StaleWalsenders,
    terminated: &[i32],
) -> Result<Option<(i32, Option<String>)>> {
    loop {
        let status = server.primary_status().await?;
        let walsenders = status.walsenders.into_iter();
        let stale: Vec<_> =
            walsenders.filter(|w| w.can_acknowledge() && stale.contains(w)).collect();
        match stale.iter().find(|w| !terminated.contains(&w.pid)) {
            Some(walsender) => return Ok(Some((walsender.pid, walsender.slot.clone()))),
            None if stale.is_empty() => return Ok(None),
            None => RT::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Waits until the walsender has exited and another one streams from its slot.
async fn await_reconnect<RT: Runtime, S: Server>(
    server: &mut S,
    pid: i32,
    slot: Option<&str>,
) -> Result<()> {
    loop {
        let status = server.primary_status().await?;
        let gone = status.walsenders.iter().all(|w| w.pid != pid);
        let has_reconnected =
            |w: &&Walsender| w.pid != pid && w.slot.as_deref() == slot && w.state == "streaming";
        if gone && (slot.is_none() || status.walsenders.iter().any(|w| has_reconnected(&w))) {
            return Ok(());
        }
        RT::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until `wanted` of the members have flushed up to `lsn`, and returns all that have. Returns
/// at once if `wanted` is 0.
pub async fn await_flush<RT: Runtime, S: Server>(
    server: &mut S,
    lsn: Lsn,
    wanted: usize,
    standbys: &[BarrierStandby],
    deadline: Duration,
) -> std::result::Result<BTreeSet<MemberName>, Error> {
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

#[cfg(test)]
mod tests {
    use super::*;

    fn walsender(pid: i32, backend_start_us: i64) -> Walsender {
        Walsender { pid, backend_start_us, state: "streaming".into(), ..Walsender::default() }
    }

    #[test]
    fn stale_walsenders_are_found_after_clock_is_set_back() {
        // The setting was loaded at 500, after the clock had been set back from 9,000.
        let listed = Some([(10, 8_000), (11, 400)].into());
        let stale = StaleWalsenders { listed, loaded_us: 500 };
        assert!(stale.contains(&walsender(10, 8_000)));
        assert!(stale.contains(&walsender(11, 400)));
        // This one was not listed yet, but started earlier.
        assert!(stale.contains(&walsender(12, 499)));
        assert!(!stale.contains(&walsender(13, 501)));
        // A new process that reuses the PID of an exited one.
        assert!(!stale.contains(&walsender(10, 600)));
    }

    #[test]
    fn all_walsenders_are_stale_until_listed() {
        assert!(StaleWalsenders::default().contains(&walsender(10, 8_000)));
    }
}
