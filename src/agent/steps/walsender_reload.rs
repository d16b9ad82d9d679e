//! Proves that walsenders have loaded a new `synchronous_standby_names`, without disconnecting them.
//!
//! The number of acknowledgments that a walsender requires is not visible anywhere. But its main
//! loop handles a pending reload between any two sends. One whose sent LSN advances twice after it
//! was signaled has therefore tried to load the new setting.
//!
//! That attempt can fail silently, for example for lack of file descriptors. Only the priority that
//! a walsender publishes shows success, so `find_failed_reloads` makes every priority change.
//!
//! Terminating it would prove the same, but a standby reconnects only after it has replayed all
//! local WAL, and commits would wait for that. A member's connection that does not stream can prove
//! nothing, and no commit depends on it, so it is terminated.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_domain::mutant::{Mutant, without};
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_host::runtime::Runtime;
use quorate_types::pg_status::{ReplicationSlot, Walsender};
use quorate_types::{BootTime, Epoch, Lsn, MemberName, backoff};
use tracing::warn;

use super::barrier::{BarrierStandby, Error};
use super::settings::apply_primary_settings;
use super::slots::SLOT_PREFIX;
use super::{Driver, Server};

const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Time after which a walsender without that proof is terminated, unless commits depend on it.
const PROOF_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for walsenders to publish a new priority. Commits may wait for a slow standby meanwhile.
const PRIORITY_TIMEOUT: Duration = Duration::from_millis(250);
/// Backoff between the probes of a walsender that keeps failing. Each probe reloads all processes.
const PROBE_BACKOFF_MIN: Duration = Duration::from_secs(2);
const PROBE_BACKOFF_MAX: Duration = Duration::from_secs(30);

type Slots = BTreeMap<String, ReplicationSlot>;

/// A walsender's PID and start time, because PIDs are reused.
type ProcessKey = (i32, i64);

fn process_key(walsender: &Walsender) -> ProcessKey {
    (walsender.pid, walsender.backend_start_us)
}

/// Counts the advances of an LSN that a process updates once per iteration of its main loop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LoopProgress {
    lsn: Option<Lsn>,
    advances: u8,
}

impl LoopProgress {
    pub(super) fn starting_at(lsn: Option<Lsn>) -> Self {
        Self { lsn, advances: 0 }
    }

    pub(super) fn record(&mut self, lsn: Option<Lsn>) {
        if lsn > self.lsn {
            *self = Self { lsn, advances: self.advances.saturating_add(1) };
        }
    }

    /// Checks whether the process has handled the signals that it received before the first sample.
    /// The first advance may only end an iteration that had begun earlier.
    pub(super) fn has_handled_signals(&self) -> bool {
        self.advances >= 2
    }
}

/// The walsenders that ran when a new `synchronous_standby_names` took effect.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StaleWalsenders {
    listed_at: Option<BootTime>,
    progress: BTreeMap<ProcessKey, LoopProgress>,
    /// Those that ignore reloads, however much they send.
    failed: BTreeSet<ProcessKey>,
    /// The number of consecutive probes that found failures, and when the next one is due.
    failed_probes: Option<(u32, BootTime)>,
}

impl StaleWalsenders {
    /// Returns the state after a probe that found `failed`, and followed `earlier` such probes.
    fn after_probe(failed: BTreeSet<ProcessKey>, earlier: u32, now: BootTime) -> Self {
        let due = now.plus(backoff::exponential(PROBE_BACKOFF_MIN, PROBE_BACKOFF_MAX, earlier));
        Self { failed, failed_probes: Some((earlier.saturating_add(1), due)), ..Self::default() }
    }

    /// Returns `None` during the backoff after a probe. Otherwise forgets that probe's result, and
    /// returns the number of probes that have failed.
    pub(super) fn begin_probe(&mut self, now: BootTime) -> Option<u32> {
        let Some((count, due)) = self.failed_probes else { return Some(0) };
        (now >= due).then(|| {
            *self = Self::default();
            count
        })
    }

    /// Takes a sample, and returns the time since the first one.
    fn record(&mut self, walsenders: &[Walsender], now: BootTime) -> Duration {
        for walsender in walsenders {
            let key = process_key(walsender);
            if self.listed_at.is_none() {
                self.progress.insert(key, LoopProgress::starting_at(walsender.sent));
            } else if let Some(progress) = self.progress.get_mut(&key) {
                progress.record(walsender.sent);
            }
        }
        now.since(*self.listed_at.get_or_insert(now))
    }

    fn has_handled_signals(&self, walsender: &Walsender) -> bool {
        self.progress.get(&process_key(walsender)).is_some_and(LoopProgress::has_handled_signals)
    }

    /// Checks whether the walsender may release a commit under an earlier setting.
    fn contains(&self, walsender: &Walsender, standbys: &[BarrierStandby], slots: &Slots) -> bool {
        let key = process_key(walsender);
        let Some(progress) = self.progress.get(&key) else { return false };
        let counts = walsender.sync_priority > 0;
        // A member's walsender may be about to publish a priority from an earlier setting, even one
        // that no longer lists it. It holds no slot until it streams.
        let serves_member = is_listed(walsender, standbys)
            || match &walsender.slot {
                Some(slot) => slot.starts_with(SLOT_PREFIX),
                None => has_member_name(walsender, slots),
            };
        // A priority that contradicts the setting shows that the reload has failed.
        let has_reloaded = progress.has_handled_signals()
            && counts == is_listed(walsender, standbys)
            && !self.failed.contains(&key);
        (counts || serves_member && walsender.can_acknowledge()) && !has_reloaded
    }
}

fn is_listed(walsender: &Walsender, standbys: &[BarrierStandby]) -> bool {
    standbys.iter().any(|standby| standby.name == walsender.application_name)
}

/// Checks for the public or private name of a member that has a slot to stream from.
fn has_member_name(walsender: &Walsender, slots: &Slots) -> bool {
    let member = walsender.application_name.split('.').next().unwrap_or_default();
    MemberName::new(member).is_ok_and(|member| slots.contains_key(&member.slot_name()))
}

/// Waits until every walsender that can release a commit has handled the reload that requires
/// `wanted` of `standbys`. A new session must have seen that setting, which shows that the
/// postmaster has signaled all its children. Returns the PIDs of the walsenders that had to be
/// terminated.
///
/// The caller keeps `stale` across attempts for the same setting and server run.
pub async fn refresh_walsenders<RT: Runtime, S: Server>(
    server: &mut S,
    wanted: usize,
    standbys: &[BarrierStandby],
    stale: &mut StaleWalsenders,
    deadline: Duration,
) -> Result<Vec<i32>, Error> {
    if stale.listed_at.is_none() {
        // A connection that is still logging in has the old setting too.
        server.await_replication_logins().await?;
    }
    let work = async {
        let (mut terminated, mut emitted) = (Vec::new(), None);
        loop {
            let status = server.primary_status().await?;
            if status.in_recovery {
                return Err(Error::Standby);
            }
            let waited = stale.record(&status.walsenders, server.now());
            // A terminated walsender stays pending, because it can release a commit until it exits.
            let (pending, current): (Vec<&Walsender>, Vec<_>) =
                status.walsenders.iter().partition(|w| stale.contains(w, standbys, &status.slots));
            if pending.is_empty() || without(Mutant::WalsendersNotRefreshed) {
                return Ok(terminated);
            }
            let counts = |w: &Walsender| w.sync_priority > 0 && is_listed(w, standbys);
            // Waiting cannot help if the others are too few even when all of them are alive.
            if current.iter().filter(|w| counts(w)).count() < wanted
                && pending.iter().all(|w| counts(w) && stale.failed.contains(&process_key(w)))
            {
                return Err(Error::FailedReload(pending[0].pid));
            }
            let is_alive =
                |w: &Walsender| w.state == "streaming" && emitted.is_some() && w.flush >= emitted;
            let others = current.iter().filter(|w| counts(w) && is_alive(w)).count();
            for walsender in &pending {
                let is_needed = counts(walsender) && others < wanted;
                if waited >= PROOF_TIMEOUT && !is_needed && !terminated.contains(&walsender.pid) {
                    warn!(
                        pid = walsender.pid,
                        "walsender has not loaded synchronous_standby_names; terminating it"
                    );
                    server.terminate_walsenders(&[walsender.pid]).await?;
                    terminated.push(walsender.pid);
                }
            }
            // More records would prove nothing about a failed reload, and keep `is_alive` false.
            let needs_record = |w: &&Walsender| w.sent >= emitted && !stale.has_handled_signals(w);
            if emitted.is_none() || pending.iter().any(needs_record) {
                emitted = Some(server.emit_wal_record().await?);
            }
            RT::sleep(POLL_INTERVAL).await;
        }
    };
    RT::timeout(deadline, work).await.unwrap_or(Err(Error::Walsenders(deadline)))
}

/// Returns the walsenders that may require fewer acknowledgments than `sync`, if there are any.
///
/// It briefly lists the same standbys, with the same number of acknowledgments, under `FIRST` and in
/// other orders. After [`refresh_walsenders`], no walsender is still loading an earlier file, so any
/// change of its priority proves that it has that number.
pub(super) async fn find_failed_reloads<RT: Runtime, D: Driver>(
    driver: &D,
    server: &mut D::Server,
    epoch: Epoch,
    sync: &SyncConfig,
    held: bool,
    failed_probes: u32,
) -> super::Result<Option<StaleWalsenders>> {
    // A walsender that has a priority requires at least one acknowledgment.
    if sync.w < 2 || without(Mutant::WalsendersNotRefreshed) {
        return Ok(None);
    }
    let mut unproven = server.primary_status().await?.walsenders;
    unproven.retain(|walsender| walsender.sync_priority > 0);
    if unproven.is_empty() {
        return Ok(None);
    }
    let mut outcome = Ok(());
    let flushed = |member: &MemberName| {
        let name = driver.standby_name(member, sync.private);
        unproven.iter().find(|walsender| walsender.application_name == name)?.flush
    };
    for order in probe_orders(sync, flushed) {
        if outcome.is_err() || unproven.is_empty() {
            break;
        }
        let names: Vec<_> = order.iter().map(|m| driver.standby_name(m, sync.private)).collect();
        let reordered = SyncConfig { order, ..sync.clone() };
        outcome = apply_primary_settings::<RT, D>(driver, server, epoch, &reordered, held).await;
        if outcome.is_ok() {
            outcome = await_priorities::<RT, _>(server, &names, &mut unproven).await;
        }
    }
    apply_primary_settings::<RT, D>(driver, server, epoch, sync, held).await?;
    outcome?;
    let failed: BTreeSet<_> = unproven.iter().map(process_key).collect();
    Ok((!failed.is_empty())
        .then(|| StaleWalsenders::after_probe(failed, failed_probes, server.now())))
}

/// Returns two orders in which every standby of `sync`, which has at least two, changes its priority.
fn probe_orders(
    sync: &SyncConfig,
    flushed: impl Fn(&MemberName) -> Option<Lsn>,
) -> [Vec<MemberName>; 2] {
    let mut order: Vec<_> = sync.in_order().cloned().collect();
    if !sync.order.is_empty() {
        let mut rotated = order.clone();
        rotated.rotate_left(1);
        return [rotated, order];
    }
    // Under `ANY`, every priority is 1. Commits wait for the first standbys, so those are the fastest.
    order.sort_by_cached_key(|member| Reverse(flushed(member)));
    let mut swapped = order.clone();
    swapped.swap(0, 1);
    [swapped, order]
}

/// Removes the walsenders that exit or change their priority from `unproven`, until the others have
/// the priority that their place in `names` gives them.
async fn await_priorities<RT: Runtime, S: Server>(
    server: &mut S,
    names: &[String],
    unproven: &mut Vec<Walsender>,
) -> super::Result<()> {
    let started = server.now();
    let is_in_place = |walsender: &Walsender| {
        let mut places = (1..).zip(names);
        places.any(|place| place == (walsender.sync_priority, &walsender.application_name))
    };
    loop {
        let is_last_sample = server.now().since(started) >= PRIORITY_TIMEOUT;
        let current = server.primary_status().await?.walsenders;
        unproven.retain(|old| {
            let is_same = |w: &&Walsender| process_key(w) == process_key(old);
            current.iter().find(is_same).is_some_and(|w| w.sync_priority == old.sync_priority)
        });
        if is_last_sample || unproven.iter().all(is_in_place) {
            return Ok(());
        }
        RT::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn walsender(name: &str, slot: &str, sync_priority: i32) -> Walsender {
        let (application_name, slot) = (name.to_owned(), Some(slot.to_owned()));
        Walsender { application_name, slot, sync_priority, ..Walsender::default() }
    }

    /// Returns whether the walsender is stale after each of these samples, with `b` listed.
    fn staleness<const N: usize>(walsender: &Walsender, sent: [u64; N]) -> [bool; N] {
        let member: MemberName = "b".parse().unwrap();
        let standbys = [BarrierStandby { slot: member.slot_name(), name: "b".to_owned(), member }];
        let slot = ReplicationSlot {
            name: "quorate_db_3".to_owned(),
            physical: true,
            temporary: false,
            active_pid: None,
            restart_lsn: None,
            wal_status: None,
            holds_xmin: false,
        };
        let slots = Slots::from([(slot.name.clone(), slot)]);
        let mut stale = StaleWalsenders::default();
        sent.map(|lsn| {
            let sample = [Walsender { sent: Some(Lsn(lsn)), ..walsender.clone() }];
            stale.record(&sample, BootTime::default());
            stale.contains(&sample[0], &standbys, &slots)
        })
    }

    #[test]
    fn second_send_proves_the_reload() {
        for member in [walsender("b", "quorate_b", 1), walsender("c", "quorate_c", 0)] {
            assert_eq!(staleness(&member, [10, 10, 20, 20, 30]), [true, true, true, true, false]);
        }
    }

    #[test]
    fn priority_must_match_the_setting() {
        for failed in [walsender("b", "quorate_b", 0), walsender("c", "quorate_c", 1)] {
            assert_eq!(staleness(&failed, [10, 20, 30, 40]), [true; 4]);
        }
    }

    #[test]
    fn other_clients_need_proof_only_if_they_count() {
        assert_eq!(staleness(&walsender("orders", "orders", 0), [10]), [false]);
        assert_eq!(staleness(&walsender("b", "orders", 1), [10]), [true]);
    }

    #[test]
    fn probe_makes_no_commit_wait_for_the_slowest_standby() {
        let sync = quorate_domain::fixture::any(2, 2, "b c d");
        let flushed = |member: &MemberName| Some(Lsn(u64::from(member.as_str() != "b")));
        let orders = probe_orders(&sync, flushed).map(|order| MemberName::list(&order));
        assert_eq!(orders, ["d, c, b", "c, d, b"]);
    }

    #[test]
    fn member_needs_proof_before_it_streams() {
        let starting = |name| Walsender { slot: None, ..walsender(name, "", 0) };
        let names = ["b", "db-3", "db-3.5f1c", "pg_basebackup", "orders"];
        let stale = names.map(|name| staleness(&starting(name), [0])[0]);
        assert_eq!(stale, [true, true, true, false, false]);
        assert_eq!(
            staleness(&Walsender { state: "backup".into(), ..starting("db-3") }, [0]),
            [false]
        );
    }

    #[test]
    fn probes_of_a_failing_walsender_back_off() {
        let (mut stale, mut probed) = (StaleWalsenders::default(), Vec::new());
        for second in 0..100 {
            let now = BootTime::default().plus(Duration::from_secs(second));
            if let Some(earlier) = stale.begin_probe(now) {
                assert!(stale.failed.is_empty());
                stale = StaleWalsenders::after_probe([(7, 0)].into(), earlier, now);
                probed.push(second);
            }
        }
        assert_eq!(probed, [0, 2, 6, 14, 30, 60, 90]);
    }
}
