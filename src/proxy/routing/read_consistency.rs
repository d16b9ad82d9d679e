//! Read-your-writes and monotonic reads: tracks each server's LSN, so that no client reads an older
//! state than it has already seen.
//!
//! While a client needs it, every server is polled many times a second: the primary for its WAL
//! insert LSN, a standby for its replay LSN. No query is needed per statement.
//!
//! The standbys that may serve a read depend on what happened last:
//!
//! - After any statement on the primary: those that have replayed up to the primary's LSN sampled a
//!   moment later.
//! - After a read on a standby: the same standby, or any that has replayed as far.
//! - After a change of primary: as after a statement on the primary.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_config::Consistency;
use quorate_pgwire::frames::message;
use quorate_pgwire::protocol::frontend;
use quorate_types::lock::MutexExt;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tracing::debug;

use crate::auth::credentials::Credentials;
use crate::backend::connector::BackendConnector;
use crate::frontend::startup::StartupMessage;
use crate::message_stream::MessageStream;
use crate::pool::{Pools, UnpooledSlot};
use crate::routing::cluster::ClusterHandle;
use crate::routing::routes::ClusterRoutes;
use crate::session::relay;

/// Interval at which each server's LSN is polled for read-your-writes consistency.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// LSN polling interval while a read query is waiting for a new LSN sample.
const URGENT_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Interval at which a client that needs consistent reads renews its request to poll the servers'
/// LSNs.
pub(crate) const POLL_REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// How long the servers' LSNs continue to be polled after a client last requested it.
const POLL_REQUEST_TTL: Duration = Duration::from_secs(3);
/// Timeout for an LSN query, and for a login.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of consecutive reads that go to the primary before one waits for a standby to catch up.
const PRIMARY_READS_MAX: u8 = 8;
/// How long a read waits for a lagging standby to catch up, after several consecutive reads have
/// gone to the primary.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(10);
/// Time after which every commit is flushed, even an asynchronous one: three times the default
/// `wal_writer_delay`.
const FLUSH_DELAY: Duration = Duration::from_millis(600);

const LSN_QUERY: &str = "SELECT CASE WHEN pg_catalog.pg_is_in_recovery() \
                        THEN pg_catalog.pg_last_wal_replay_lsn() \
                        ELSE pg_catalog.pg_current_wal_insert_lsn() END, \
                        CASE WHEN NOT pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_current_wal_flush_lsn() END";

/// One sample of a server's LSN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LsnSample {
    /// When the query was sent. The server was at this LSN then or soon after.
    queried_at: Instant,
    lsn: u64,
    /// On a primary, the flush LSN, which limits what standbys can receive.
    flushed: Option<u64>,
}

/// The latest LSN samples of one cluster's servers.
#[derive(Debug)]
pub(crate) struct LsnTracker {
    samples: watch::Sender<BTreeMap<String, LsnSample>>,
    /// The last sample of a primary, with its epoch. It outlasts the primary's shutdown.
    last_primary_sample: Mutex<Option<(u64, LsnSample)>>,
    demand: Mutex<PollDemand>,
    wake: Notify,
    /// Signals that a read is waiting for a new sample.
    urgent: watch::Sender<()>,
}

#[derive(Debug)]
struct PollDemand {
    /// Time until which clients need the servers' LSNs to be polled.
    until: Instant,
    /// The client credentials with which the proxy connects to poll the servers' LSNs.
    user: Option<Arc<PollLogin>>,
}

/// A client's credentials, which the proxy uses to connect to the servers and poll their LSNs.
struct PollLogin {
    start: Arc<StartupMessage>,
    keys: Credentials,
    /// Checks whether the proxy may still connect to this client's database to poll LSNs.
    may_connect: Box<dyn Fn() -> bool + Send + Sync>,
}

impl fmt::Debug for PollLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("User").field(&self.start.user).finish()
    }
}

impl Default for LsnTracker {
    fn default() -> Self {
        let demand = Mutex::new(PollDemand { until: Instant::now(), user: None });
        Self {
            samples: watch::Sender::default(),
            last_primary_sample: Mutex::default(),
            demand,
            wake: Notify::new(),
            urgent: watch::Sender::default(),
        }
    }
}

impl LsnTracker {
    /// Starts or extends the polling of the servers' LSNs, and offers this client's credentials for
    /// the polling connections.
    pub(crate) fn request_polling(
        &self,
        start: &Arc<StartupMessage>,
        keys: &Credentials,
        may_connect: impl Fn() -> bool + Send + Sync + 'static,
    ) {
        let mut demand = self.demand.lock_unpoisoned();
        let was_idle = demand.until < Instant::now();
        demand.until = Instant::now() + POLL_REQUEST_TTL;
        if demand.user.as_ref().is_none_or(|user| !(user.may_connect)()) {
            let (start, keys, may_connect) = (start.clone(), keys.clone(), Box::new(may_connect));
            demand.user = Some(Arc::new(PollLogin { start, keys, may_connect }));
        }
        if was_idle {
            self.wake.notify_one();
        }
    }

    /// Returns a server's LSN if it was sampled after `at`.
    fn lsn_sampled_after(&self, address: &str, at: Instant) -> Option<u64> {
        let sample = self.samples.borrow();
        sample.get(address).filter(|sample| sample.queried_at > at).map(|sample| sample.lsn)
    }

    /// Returns the LSN of the primary of `epoch` if it was sampled after `at`, even if that server
    /// has stopped since.
    fn final_lsn_after(&self, epoch: u64, at: Instant) -> Option<u64> {
        let (of, sample) = (*self.last_primary_sample.lock_unpoisoned())?;
        (of == epoch && sample.queried_at > at).then_some(sample.lsn)
    }

    /// Discards all samples, because the servers' data was replaced and LSNs may go backward.
    pub(crate) fn forget_samples(&self) {
        self.samples.send_modify(BTreeMap::clear);
        *self.last_primary_sample.lock_unpoisoned() = None;
    }

    /// Checks whether a standby has replayed up to `min_lsn`. One that was promoted manually keeps
    /// its sessions, and its LSN then advances without the primary's commits.
    fn has_reached(&self, address: &str, min_lsn: u64) -> bool {
        let has_replayed = |sample: &LsnSample| sample.flushed.is_none() && sample.lsn >= min_lsn;
        min_lsn == 0 || self.samples.borrow().get(address).is_some_and(has_replayed)
    }
}

/// Keeps one LSN polling task per server running while clients need consistent reads. Runs for the
/// lifetime of the proxy.
pub(crate) async fn run_lsn_polling(
    handle: Arc<ClusterHandle>,
    connector: Arc<BackendConnector>,
    pools: Arc<Pools>,
) {
    let mut tasks: BTreeMap<String, tokio::task::JoinHandle<()>> = BTreeMap::new();
    loop {
        let until = handle.lsns.demand.lock_unpoisoned().until;
        if until < Instant::now() {
            handle.lsns.wake.notified().await;
            continue;
        }
        let routes = handle.snapshot();
        for server in routes.cluster.servers() {
            let runs = tasks.get(&server.address).is_some_and(|task| !task.is_finished());
            if !runs {
                let task = tokio::spawn(poll_server(
                    handle.clone(),
                    connector.clone(),
                    pools.clone(),
                    server.address.clone(),
                ));
                tasks.insert(server.address.clone(), task);
            }
        }
        tasks.retain(|_, task| !task.is_finished());
        sleep(POLL_INTERVAL * 5).await;
    }
}

/// Polls one server's LSN until no client needs it or the server stops responding.
async fn poll_server(
    handle: Arc<ClusterHandle>,
    connector: Arc<BackendConnector>,
    pools: Arc<Pools>,
    address: String,
) {
    let (tracker, generation) = (&handle.lsns, handle.snapshot().generation);
    let user = tracker.demand.lock_unpoisoned().user.clone();
    let Some(user) = user.filter(|user| (user.may_connect)()) else { return };
    let PollLogin { start, keys, may_connect } = &*user;
    let slot = UnpooledSlot::for_polling(&pools, &handle.name, &address, start);
    let Ok(Some(slot)) = timeout(POLL_REQUEST_TTL, slot).await else {
        // The next client may have other limits.
        tracker.demand.lock_unpoisoned().user = None;
        return;
    };
    let log_in = connector.log_in(&address, start, keys);
    let mut server = match timeout(RESPONSE_TIMEOUT, log_in).await {
        Ok(Ok(authenticated)) => authenticated.server,
        other => {
            let reason = other.map_or("timed out".to_owned(), |failed| match failed {
                Ok(_) => String::new(),
                Err(failure) => failure.to_string(),
            });
            debug!(server = address, reason, "could not query the server's LSN");
            // The next client's login may work.
            tracker.demand.lock_unpoisoned().user = None;
            drop(slot);
            return sleep(RESPONSE_TIMEOUT).await;
        }
    };
    let mut urgent = tracker.urgent.subscribe();
    while tracker.demand.lock_unpoisoned().until >= Instant::now()
        && may_connect()
        && !slot.starves_clients()
    {
        let queried_at = Instant::now();
        let Ok(Some((lsn, flushed))) = timeout(RESPONSE_TIMEOUT, query_lsn(&mut server)).await
        else {
            break;
        };
        let (routes, sample) = (handle.snapshot(), LsnSample { queried_at, lsn, flushed });
        if routes.generation != generation {
            break;
        }
        if let Some(epoch) = routes.cluster.primary_epoch_at(&address).filter(|_| flushed.is_some())
        {
            *tracker.last_primary_sample.lock_unpoisoned() = Some((epoch, sample));
        }
        tracker.samples.send_modify(|samples| _ = samples.insert(address.clone(), sample));
        if timeout(POLL_INTERVAL, urgent.changed()).await.is_ok() {
            sleep_until(queried_at + URGENT_POLL_INTERVAL).await;
        }
    }
    tracker.samples.send_modify(|samples| _ = samples.remove(&address));
}

async fn query_lsn(server: &mut MessageStream) -> Option<(u64, Option<u64>)> {
    // A standby refuses every query at the user's default level, if that is SERIALIZABLE.
    let sql = format!("BEGIN ISOLATION LEVEL READ COMMITTED; {LSN_QUERY}; COMMIT\0");
    let query = message(frontend::QUERY, sql.as_bytes());
    let rows = relay::run_internal_query(server, &query, 1, &mut Vec::new()).await.ok()??;
    let column =
        |at: usize| parse_lsn(std::str::from_utf8(rows.first()?.get(at)?.as_deref()?).ok()?);
    Some((column(0)?, column(1)))
}

/// Parses an LSN in PostgreSQL's text format.
pub fn parse_lsn(text: &str) -> Option<u64> {
    let (high, low) = text.split_once('/')?;
    let part = |text| u64::from_str_radix(text, 16).ok();
    Some(part(high)? << 32 | part(low)?)
}

/// The newest state of a cluster that a session or user has seen, which later reads must not
/// precede.
#[derive(Debug, Default, Clone)]
pub(crate) struct ReadWatermark {
    epoch: u64,
    /// Time of the last statement on the primary, until an LSN sampled after it is available.
    primary: Option<Instant>,
    /// Address and time of the last read on a standby, until an LSN sampled after it is available.
    standby: Option<(String, Instant)>,
    /// Minimum LSN that a standby must have replayed.
    min_lsn: u64,
    /// Number of consecutive reads that went to the primary because all standbys lagged.
    primary_reads: u8,
    /// Number of other proxy processes on the same port that had exited at the last check. If it
    /// changes, the user may have written through one of them without this proxy knowing.
    departed_siblings: Option<usize>,
}

/// The standbys that may serve a read.
#[derive(Debug, PartialEq, Eq)]
enum EligibleStandbys<'a> {
    /// Any standby that has replayed up to this LSN.
    From(u64),
    /// Only the standby at this address may serve the read.
    Only(&'a str),
    /// No standby may serve the read until a newer LSN sample is available.
    NoneYet,
}

impl ReadWatermark {
    /// Records that the primary has run a statement.
    pub(crate) fn record_primary_use(&mut self) {
        (self.primary, self.standby) = (Some(Instant::now()), None);
    }

    /// Records that a standby has answered a read.
    pub(crate) fn record_standby_read(&mut self, address: &str) {
        self.primary_reads = 0;
        match &mut self.standby {
            Some((before, at)) if before == address => *at = Instant::now(),
            // Sessions of one user have read from two standbys. The primary's LSN covers both.
            Some(_) => self.record_primary_use(),
            None => self.standby = Some((address.to_owned(), Instant::now())),
        }
    }

    /// Updates from the latest LSN samples how far a standby must have replayed to serve this
    /// client, and returns the eligible standbys.
    fn advance(&mut self, tracker: &LsnTracker, cluster: &ClusterRoutes) -> EligibleStandbys<'_> {
        if self.epoch != cluster.epoch {
            // The new primary's WAL may continue from an earlier LSN.
            let primary = (self.epoch != 0).then(Instant::now).or(self.primary);
            *self = Self {
                epoch: cluster.epoch,
                primary,
                departed_siblings: self.departed_siblings,
                ..Self::default()
            };
        }
        if let Some(at) = self.primary {
            let primary = cluster.primary.as_ref();
            let sampled = primary.and_then(|p| tracker.lsn_sampled_after(&p.address, at));
            // The standbys continue to serve reads while an upgrade has stopped the primary.
            let last = || cluster.upgrade_pause.and(tracker.final_lsn_after(cluster.epoch, at));
            match sampled.or_else(last) {
                Some(lsn) => {
                    (self.min_lsn, self.primary) = (self.min_lsn.max(lsn), None);
                }
                None => return EligibleStandbys::NoneYet,
            }
        }
        let sampled =
            self.standby.as_ref().and_then(|(address, at)| tracker.lsn_sampled_after(address, *at));
        if let Some(lsn) = sampled {
            (self.min_lsn, self.standby) = (self.min_lsn.max(lsn), None);
        }
        match &self.standby {
            // Another session of the same user may have raised the minimum LSN during that read.
            Some((address, _)) if tracker.has_reached(address, self.min_lsn) => {
                EligibleStandbys::Only(address)
            }
            Some(_) => EligibleStandbys::NoneYet,
            None => EligibleStandbys::From(self.min_lsn),
        }
    }

    /// Returns the standbys that have not replayed everything that the client has already seen, or
    /// `None` if no standby has.
    fn lagging_standbys(
        &mut self,
        tracker: &LsnTracker,
        cluster: &ClusterRoutes,
    ) -> Option<Vec<String>> {
        let eligible = self.advance(tracker, cluster);
        let is_lagging = |address: &&String| match eligible {
            EligibleStandbys::From(min_lsn) => !tracker.has_reached(address, min_lsn),
            EligibleStandbys::Only(only) => only != *address,
            EligibleStandbys::NoneYet => true,
        };
        let all = cluster.standbys.iter().map(|standby| &standby.server.address);
        let lagging: Vec<String> = all.filter(is_lagging).cloned().collect();
        (lagging.len() < cluster.standbys.len()).then_some(lagging)
    }
}

/// Returns the standbys that have not replayed everything that the client has already seen, or
/// `None` if no standby has. Occasionally waits briefly for one to catch up.
pub(crate) async fn lagging_standbys(
    handle: &ClusterHandle,
    watermark: &Mutex<ReadWatermark>,
) -> Option<Vec<String>> {
    let tracker = &handle.lsns;
    // Use a copy of the watermark. What the user's other sessions see from now on does not precede
    // this read, and waiting for it might never end.
    let before = {
        let (routes, mut watermark) = (handle.snapshot(), lock_watermark(handle, watermark));
        let lagging = watermark.lagging_standbys(tracker, &routes.cluster);
        if lagging.is_some() || routes.cluster.standbys.is_empty() {
            return lagging;
        }
        watermark.primary_reads += 1;
        if watermark.primary_reads <= PRIMARY_READS_MAX {
            return None;
        }
        watermark.primary_reads = 0;
        watermark.clone()
    };
    wait_for_standby(handle, before, CATCH_UP_TIMEOUT, |_| true).await
}

/// Waits until the standby that a session is pinned to has replayed everything that the client has
/// already seen. Returns whether it did within `limit`.
pub(crate) async fn wait_for_catch_up(
    handle: &ClusterHandle,
    watermark: &Mutex<ReadWatermark>,
    address: &str,
    limit: Duration,
) -> bool {
    let (mut before, started) = (lock_watermark(handle, watermark).clone(), Instant::now());
    let is_standby = || handle.snapshot().cluster.has_standby(address);
    let is_acceptable =
        |lagging: &Vec<String>| is_standby() && !lagging.iter().any(|o| o == address);
    let mut is_flushed = false;
    while wait_for_standby(handle, before.clone(), limit.min(FLUSH_DELAY / 4), is_acceptable)
        .await
        .is_none()
    {
        if started.elapsed() >= limit {
            return false;
        }
        // WAL of an open transaction may not reach any standby for a long time, and no client can
        // have seen its changes.
        let cluster = &handle.snapshot().cluster;
        let sample = cluster
            .primary
            .as_ref()
            .and_then(|p| handle.lsns.samples.borrow().get(&p.address).copied());
        if let Some(LsnSample { queried_at, flushed: Some(min_lsn), .. }) = sample
            && queried_at > started + FLUSH_DELAY
            && !std::mem::replace(&mut is_flushed, true)
        {
            before = ReadWatermark { epoch: cluster.epoch, min_lsn, ..ReadWatermark::default() };
        }
    }
    true
}

/// Locks a read watermark. If the user may have written through another proxy process on the same
/// port, first advances it as after a statement on the primary.
fn lock_watermark<'a>(
    handle: &ClusterHandle,
    watermark: &'a Mutex<ReadWatermark>,
) -> MutexGuard<'a, ReadWatermark> {
    let mut watermark = watermark.lock_unpoisoned();
    if handle.settings.consistency == Consistency::User {
        // This proxy does not know what the user has done through a sibling proxy.
        let departed = handle.siblings.departed_count();
        if std::mem::replace(&mut watermark.departed_siblings, departed) != departed
            || departed.is_none()
        {
            watermark.record_primary_use();
        }
    }
    watermark
}

/// Waits until some standby has replayed everything that the client has already seen, and
/// `is_acceptable` holds for the list of lagging standbys. Returns that list.
async fn wait_for_standby(
    handle: &ClusterHandle,
    mut watermark: ReadWatermark,
    limit: Duration,
    is_acceptable: impl Fn(&Vec<String>) -> bool,
) -> Option<Vec<String>> {
    let tracker = &handle.lsns;
    let (mut updates, deadline) = (tracker.samples.subscribe(), Instant::now() + limit);
    loop {
        if let Some(lagging) =
            watermark.lagging_standbys(tracker, &handle.snapshot().cluster).filter(&is_acceptable)
        {
            return Some(lagging);
        }
        tracker.demand.lock_unpoisoned().until = Instant::now() + POLL_REQUEST_TTL;
        tracker.urgent.send_replace(());
        timeout_at(deadline, updates.changed()).await.ok()?.ok()?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::routes::ServerEndpoint;

    fn cluster(epoch: u64) -> ClusterRoutes {
        let primary = Some(ServerEndpoint { name: "a".to_owned(), address: "a".to_owned() });
        ClusterRoutes { epoch, primary, ..ClusterRoutes::default() }
    }

    fn record_sample(tracker: &LsnTracker, address: &str, lsn: u64) {
        let sample = LsnSample { queried_at: Instant::now(), lsn, flushed: None };
        tracker.samples.send_modify(|all| _ = all.insert(address.to_owned(), sample));
    }

    #[test]
    fn reads_never_see_an_older_state() {
        let (tracker, mut watermark) = (LsnTracker::default(), ReadWatermark::default());
        assert_eq!(
            watermark.advance(&tracker, &cluster(1)),
            EligibleStandbys::From(0),
            "the client has seen nothing yet"
        );
        record_sample(&tracker, "a", 100);
        watermark.record_primary_use();
        assert_eq!(
            watermark.advance(&tracker, &cluster(1)),
            EligibleStandbys::NoneYet,
            "the LSN sample predates the statement"
        );
        record_sample(&tracker, "a", 120);
        assert_eq!(watermark.advance(&tracker, &cluster(1)), EligibleStandbys::From(120));
        record_sample(&tracker, "b", 120);
        watermark.record_standby_read("b");
        assert_eq!(watermark.advance(&tracker, &cluster(1)), EligibleStandbys::Only("b"));
        record_sample(&tracker, "b", 150);
        assert_eq!(watermark.advance(&tracker, &cluster(1)), EligibleStandbys::From(150));
        // A new primary, whose WAL continues from an earlier LSN.
        assert_eq!(watermark.advance(&tracker, &cluster(2)), EligibleStandbys::NoneYet);
        record_sample(&tracker, "a", 130);
        assert_eq!(watermark.advance(&tracker, &cluster(2)), EligibleStandbys::From(130));
        assert!(tracker.has_reached("b", 130) && !tracker.has_reached("c", 1));
        // Two sessions of one user, each on a different standby.
        watermark.record_standby_read("b");
        watermark.record_standby_read("c");
        assert_eq!(
            watermark.advance(&tracker, &cluster(2)),
            EligibleStandbys::NoneYet,
            "c may be behind b"
        );
    }

    #[test]
    fn manually_promoted_standby_has_reached_no_lsn() {
        let tracker = LsnTracker::default();
        let sample = LsnSample { queried_at: Instant::now(), lsn: 200, flushed: Some(200) };
        tracker.samples.send_modify(|all| _ = all.insert("b".to_owned(), sample));
        assert!(!tracker.has_reached("b", 120));
    }

    #[test]
    fn watermark_follows_an_upgrade_and_its_reversal() {
        let (tracker, mut watermark) = (LsnTracker::default(), ReadWatermark::default());
        let upgrade_pause = Some(Duration::from_secs(60));
        let paused = |epoch| ClusterRoutes { upgrade_pause, ended: true, ..cluster(epoch) };
        watermark.record_primary_use();
        assert_eq!(watermark.advance(&tracker, &paused(1)), EligibleStandbys::NoneYet);
        let sample = LsnSample { queried_at: Instant::now(), lsn: 100, flushed: Some(100) };
        *tracker.last_primary_sample.lock_unpoisoned() = Some((1, sample));
        assert_eq!(watermark.advance(&tracker, &paused(1)), EligibleStandbys::From(100));
        assert_eq!(watermark.advance(&tracker, &paused(2)), EligibleStandbys::NoneYet);
        assert_eq!(watermark.advance(&tracker, &cluster(3)), EligibleStandbys::NoneYet);
        record_sample(&tracker, "a", 9000);
        record_sample(&tracker, "b", 9000);
        assert_eq!(watermark.advance(&tracker, &cluster(3)), EligibleStandbys::From(9000));
        // The reversal. A sample of the discarded data must not vouch for the old data.
        tracker.forget_samples();
        assert_eq!(watermark.advance(&tracker, &cluster(4)), EligibleStandbys::NoneYet);
        record_sample(&tracker, "a", 120);
        assert_eq!(watermark.advance(&tracker, &cluster(4)), EligibleStandbys::From(120));
        assert!(!tracker.has_reached("b", 120));
    }

    #[test]
    fn lsn_text_is_parsed() {
        assert_eq!(parse_lsn("1/20"), Some((1 << 32) + 32));
        assert_eq!(parse_lsn("x"), None);
    }
}
