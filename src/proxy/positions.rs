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

use quorate_pgwire::frames::message;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tracing::debug;

use crate::opening::Start;
use crate::place::Place;
use crate::reach::Reach;
use crate::routes::Cluster;
use crate::scram::Keys;
use crate::sessions::lock;
use crate::settings::Consistency;
use crate::wire::Wire;
use crate::{login, relay};

/// Interval at which servers are polled.
const EVERY: Duration = Duration::from_millis(20);
/// Polling interval while a read is waiting for a new sample.
const HURRIED: Duration = Duration::from_millis(1);
/// Interval at which a client renews its request for polling.
pub(crate) const WANT: Duration = Duration::from_secs(1);
/// How long polling continues after the last request.
const WANTED: Duration = Duration::from_secs(3);
/// Timeout for an LSN query, and for a login.
const ANSWER: Duration = Duration::from_secs(1);
/// Number of consecutive reads that go to the primary before one waits for a standby to catch up.
const READS_MAX: u8 = 8;
/// How long such a read waits for a standby.
const WAIT: Duration = Duration::from_millis(10);
/// Time after which every commit is flushed, even an asynchronous one: three times the default
/// `wal_writer_delay`.
const FLUSHED: Duration = Duration::from_millis(600);

const QUESTION: &str = "SELECT CASE WHEN pg_catalog.pg_is_in_recovery() \
                        THEN pg_catalog.pg_last_wal_replay_lsn() \
                        ELSE pg_catalog.pg_current_wal_insert_lsn() END, \
                        CASE WHEN NOT pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_current_wal_flush_lsn() END";

/// One sample of a server's LSN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Seen {
    /// When the query was sent. The server was at this LSN then or soon after.
    asked: Instant,
    position: u64,
    /// On a primary, the flush LSN, which limits what standbys can receive.
    flushed: Option<u64>,
}

/// The latest LSN samples of one cluster's servers.
#[derive(Debug)]
pub(crate) struct Positions {
    seen: watch::Sender<BTreeMap<String, Seen>>,
    wanted: Mutex<Wanted>,
    wake: Notify,
    /// Signals that a read is waiting for a new sample.
    hurry: watch::Sender<()>,
}

#[derive(Debug)]
struct Wanted {
    /// Time until which polling is needed.
    until: Instant,
    /// The login used for polling.
    user: Option<Arc<User>>,
}

/// A client whose login is used for polling the servers.
struct User {
    start: Arc<Start>,
    keys: Keys,
    /// Checks whether a connection to the client's database is still allowed.
    may_connect: Box<dyn Fn() -> bool + Send + Sync>,
}

impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("User").field(&self.start.user).finish()
    }
}

impl Default for Positions {
    fn default() -> Self {
        let wanted = Mutex::new(Wanted { until: Instant::now(), user: None });
        Self {
            seen: watch::Sender::default(),
            wanted,
            wake: Notify::new(),
            hurry: watch::Sender::default(),
        }
    }
}

impl Positions {
    /// Starts or extends polling, and offers this client's login for it.
    pub(crate) fn want(
        &self,
        start: &Arc<Start>,
        keys: &Keys,
        may_connect: impl Fn() -> bool + Send + Sync + 'static,
    ) {
        let mut wanted = lock(&self.wanted);
        let slept = wanted.until < Instant::now();
        wanted.until = Instant::now() + WANTED;
        if wanted.user.as_ref().is_none_or(|user| !(user.may_connect)()) {
            let (start, keys, may_connect) = (start.clone(), keys.clone(), Box::new(may_connect));
            wanted.user = Some(Arc::new(User { start, keys, may_connect }));
        }
        if slept {
            self.wake.notify_one();
        }
    }

    /// Returns a server's LSN if it was sampled after `at`.
    fn after(&self, address: &str, at: Instant) -> Option<u64> {
        let seen = self.seen.borrow();
        seen.get(address).filter(|seen| seen.asked > at).map(|seen| seen.position)
    }

    fn has(&self, address: &str, floor: u64) -> bool {
        floor == 0 || self.seen.borrow().get(address).is_some_and(|seen| seen.position >= floor)
    }
}

/// Keeps one polling task per server running while polling is needed, for the lifetime of the
/// proxy.
pub(crate) async fn follow(place: Arc<Place>, reach: Arc<Reach>) {
    let mut asked: BTreeMap<String, tokio::task::JoinHandle<()>> = BTreeMap::new();
    loop {
        let until = lock(&place.positions.wanted).until;
        if until < Instant::now() {
            place.positions.wake.notified().await;
            continue;
        }
        let now = place.now();
        for server in now.cluster.servers() {
            let runs = asked.get(&server.address).is_some_and(|task| !task.is_finished());
            if !runs {
                let task = tokio::spawn(ask(place.clone(), reach.clone(), server.address.clone()));
                asked.insert(server.address.clone(), task);
            }
        }
        asked.retain(|_, task| !task.is_finished());
        sleep(EVERY * 5).await;
    }
}

/// Polls one server until polling is no longer needed or the server stops responding.
async fn ask(place: Arc<Place>, reach: Arc<Reach>, address: String) {
    let positions = &place.positions;
    let user = lock(&positions.wanted).user.clone();
    let Some(user) = user.filter(|user| (user.may_connect)()) else { return };
    let User { start, keys, may_connect } = &*user;
    let enter = async {
        let server = reach.begin(&address, start).await?;
        login::again(server, start, keys).await
    };
    let mut server = match timeout(ANSWER, enter).await {
        Ok(Ok(entered)) => entered.server,
        other => {
            let why = other.map_or("it is slow".to_owned(), |failed| match failed {
                Ok(_) => String::new(),
                Err(failure) => failure.to_string(),
            });
            debug!(server = address, why, "its position is not known");
            // The next client's login may work.
            lock(&positions.wanted).user = None;
            return sleep(ANSWER).await;
        }
    };
    let mut hurry = positions.hurry.subscribe();
    while lock(&positions.wanted).until >= Instant::now() && may_connect() {
        let asked = Instant::now();
        let Ok(Some((position, flushed))) = timeout(ANSWER, position(&mut server)).await else {
            break;
        };
        positions.seen.send_modify(|seen| {
            seen.insert(address.clone(), Seen { asked, position, flushed });
        });
        if timeout(EVERY, hurry.changed()).await.is_ok() {
            sleep_until(asked + HURRIED).await;
        }
    }
    positions.seen.send_modify(|seen| _ = seen.remove(&address));
}

async fn position(server: &mut Wire) -> Option<(u64, Option<u64>)> {
    // A standby refuses every query at the user's default level, if that is SERIALIZABLE.
    let sql = format!("BEGIN ISOLATION LEVEL READ COMMITTED; {QUESTION}; COMMIT\0");
    let question = message(b'Q', sql.as_bytes());
    let rows = relay::ask(server, &question, 1, &mut Vec::new()).await.ok()??;
    let column = |at: usize| lsn(std::str::from_utf8(rows.first()?.get(at)?.as_deref()?).ok()?);
    Some((column(0)?, column(1)))
}

/// Parses an LSN in PostgreSQL's text format.
pub fn lsn(text: &str) -> Option<u64> {
    let (high, low) = text.split_once('/')?;
    let part = |text| u64::from_str_radix(text, 16).ok();
    Some(part(high)? << 32 | part(low)?)
}

/// The newest state of a cluster that a session or user has seen, which later reads must not
/// precede.
#[derive(Debug, Default, Clone)]
pub(crate) struct Sight {
    epoch: u64,
    /// Time of the last statement on the primary, until an LSN sampled after it is available.
    primary: Option<Instant>,
    /// Address and time of the last read on a standby, until an LSN sampled after it is available.
    standby: Option<(String, Instant)>,
    /// Minimum LSN that a standby must have replayed.
    floor: u64,
    /// Number of consecutive reads that went to the primary because all standbys lagged.
    reads: u8,
    /// Number of sibling proxies that had come and gone at the last check.
    company: Option<usize>,
}

/// The standbys that may serve a read.
#[derive(Debug, PartialEq, Eq)]
enum Fit<'a> {
    /// Any standby that has replayed up to this LSN.
    From(u64),
    /// Only this standby.
    Only(&'a str),
    /// No standby yet.
    Nobody,
}

impl Sight {
    /// Records that the primary has run a statement.
    pub(crate) fn was_at_primary(&mut self) {
        (self.primary, self.standby) = (Some(Instant::now()), None);
    }

    /// Records that a standby has answered a read.
    pub(crate) fn was_at_standby(&mut self, address: &str) {
        self.reads = 0;
        match &mut self.standby {
            Some((before, at)) if before == address => *at = Instant::now(),
            // Sessions of one user have read from two standbys. The primary's LSN covers both.
            Some(_) => self.was_at_primary(),
            None => self.standby = Some((address.to_owned(), Instant::now())),
        }
    }

    /// Advances the watermark from the latest LSN samples, and returns the eligible standbys.
    fn settle(&mut self, positions: &Positions, cluster: &Cluster) -> Fit<'_> {
        if self.epoch != cluster.epoch {
            // The new primary's WAL may continue from an earlier LSN.
            let primary = (self.epoch != 0).then(Instant::now).or(self.primary);
            *self =
                Self { epoch: cluster.epoch, primary, company: self.company, ..Self::default() };
        }
        if let Some(at) = self.primary {
            let primary = cluster.primary.as_ref();
            match primary.and_then(|primary| positions.after(&primary.address, at)) {
                Some(position) => {
                    (self.floor, self.primary) = (self.floor.max(position), None);
                }
                None => return Fit::Nobody,
            }
        }
        let known = self.standby.as_ref().and_then(|(address, at)| positions.after(address, *at));
        if let Some(position) = known {
            (self.floor, self.standby) = (self.floor.max(position), None);
        }
        match &self.standby {
            // Another session of the same user may have raised the minimum LSN during that read.
            Some((address, _)) if positions.has(address, self.floor) => Fit::Only(address),
            Some(_) => Fit::Nobody,
            None => Fit::From(self.floor),
        }
    }

    /// Returns the standbys that are behind the watermark, or `None` if all are.
    fn too_old(&mut self, positions: &Positions, cluster: &Cluster) -> Option<Vec<String>> {
        let fit = self.settle(positions, cluster);
        let is_old = |address: &&String| match fit {
            Fit::From(floor) => !positions.has(address, floor),
            Fit::Only(only) => only != *address,
            Fit::Nobody => true,
        };
        let all = cluster.standbys.iter().map(|standby| &standby.server.address);
        let old: Vec<String> = all.filter(is_old).cloned().collect();
        (old.len() < cluster.standbys.len()).then_some(old)
    }
}

/// Returns the standbys that are behind the watermark, or `None` if all are. Occasionally waits
/// briefly for one to catch up.
pub(crate) async fn too_old(place: &Place, sight: &Mutex<Sight>) -> Option<Vec<String>> {
    let positions = &place.positions;
    // Use a copy of the watermark. What the user's other sessions see from now on does not precede
    // this read, and waiting for it might never end.
    let before = {
        let (now, mut sight) = (place.now(), until_now(place, sight));
        let old = sight.too_old(positions, &now.cluster);
        if old.is_some() || now.cluster.standbys.is_empty() {
            return old;
        }
        sight.reads += 1;
        if sight.reads <= READS_MAX {
            return None;
        }
        sight.reads = 0;
        sight.clone()
    };
    wait(place, before, WAIT, |_| true).await
}

/// Waits until the standby that a session is pinned to has reached the watermark. Returns whether
/// it did within `limit`.
pub(crate) async fn catches_up(
    place: &Place,
    sight: &Mutex<Sight>,
    address: &str,
    limit: Duration,
) -> bool {
    let (mut before, begun) = (until_now(place, sight).clone(), Instant::now());
    let follows = || place.now().cluster.standbys.iter().any(|s| s.server.address == address);
    let will_do = |old: &Vec<String>| follows() && !old.iter().any(|o| o == address);
    let mut is_flushed = false;
    while wait(place, before.clone(), limit.min(FLUSHED / 4), will_do).await.is_none() {
        if begun.elapsed() >= limit {
            return false;
        }
        // WAL of an open transaction may not reach any standby for a long time, and no client can
        // have seen its changes.
        let cluster = &place.now().cluster;
        let seen = cluster
            .primary
            .as_ref()
            .and_then(|p| place.positions.seen.borrow().get(&p.address).copied());
        if let Some(Seen { asked, flushed: Some(floor), .. }) = seen
            && asked > begun + FLUSHED
            && !std::mem::replace(&mut is_flushed, true)
        {
            before = Sight { epoch: cluster.epoch, floor, ..Sight::default() };
        }
    }
    true
}

/// Locks the watermark, after accounting for what the user may have seen through sibling proxies.
fn until_now<'a>(place: &Place, sight: &'a Mutex<Sight>) -> MutexGuard<'a, Sight> {
    let mut sight = lock(sight);
    if place.settings.consistency == Consistency::User {
        // This proxy does not know what the user has done through a sibling proxy.
        let company = place.company.over();
        if std::mem::replace(&mut sight.company, company) != company || company.is_none() {
            sight.was_at_primary();
        }
    }
    sight
}

/// Waits until some standby has reached the watermark and `is_acceptable` holds for the list of
/// lagging ones. Returns that list.
async fn wait(
    place: &Place,
    mut sight: Sight,
    limit: Duration,
    will_do: impl Fn(&Vec<String>) -> bool,
) -> Option<Vec<String>> {
    let positions = &place.positions;
    let (mut news, deadline) = (positions.seen.subscribe(), Instant::now() + limit);
    loop {
        if let Some(old) = sight.too_old(positions, &place.now().cluster).filter(&will_do) {
            return Some(old);
        }
        lock(&positions.wanted).until = Instant::now() + WANTED;
        positions.hurry.send_replace(());
        timeout_at(deadline, news.changed()).await.ok()?.ok()?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routes::Server;

    fn cluster(epoch: u64) -> Cluster {
        let primary = Some(Server { name: "a".to_owned(), address: "a".to_owned() });
        Cluster { epoch, primary, ..Cluster::default() }
    }

    fn tell(positions: &Positions, address: &str, position: u64) {
        let seen = Seen { asked: Instant::now(), position, flushed: None };
        positions.seen.send_modify(|all| _ = all.insert(address.to_owned(), seen));
    }

    #[test]
    fn nobody_sees_an_older_state_than_before() {
        let (positions, mut sight) = (Positions::default(), Sight::default());
        assert_eq!(sight.settle(&positions, &cluster(1)), Fit::From(0), "it has seen nothing yet");
        tell(&positions, "a", 100);
        sight.was_at_primary();
        assert_eq!(
            sight.settle(&positions, &cluster(1)),
            Fit::Nobody,
            "what is known is from before"
        );
        tell(&positions, "a", 120);
        assert_eq!(sight.settle(&positions, &cluster(1)), Fit::From(120));
        tell(&positions, "b", 120);
        sight.was_at_standby("b");
        assert_eq!(sight.settle(&positions, &cluster(1)), Fit::Only("b"));
        tell(&positions, "b", 150);
        assert_eq!(sight.settle(&positions, &cluster(1)), Fit::From(150));
        // A new primary, whose WAL continues from an earlier LSN.
        assert_eq!(sight.settle(&positions, &cluster(2)), Fit::Nobody);
        tell(&positions, "a", 130);
        assert_eq!(sight.settle(&positions, &cluster(2)), Fit::From(130));
        assert!(positions.has("b", 130) && !positions.has("c", 1));
        // Two sessions of one user, each on a different standby.
        sight.was_at_standby("b");
        sight.was_at_standby("c");
        assert_eq!(sight.settle(&positions, &cluster(2)), Fit::Nobody, "c may be behind b");
    }

    #[test]
    fn positions_are_read_as_postgresql_writes_them() {
        assert_eq!(lsn("1/20"), Some((1 << 32) + 32));
        assert_eq!(lsn("x"), None);
    }
}
