//! The life of a client that shares its servers.

use std::future::poll_fn;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};
use tracing::debug;

use super::speech::Speech;
use super::whose::Whose;
use super::work::{Done, Work, listen};
use super::{Lease, Pool, Pools, Wanted};
use crate::account::count;
use crate::frames::{self, batch, message};
use crate::login::{self, Entered, Failure};
use crate::opening::{Replication, Start};
use crate::place::Seat;
use crate::positions::{Sight, WANT, catches_up, too_old};
use crate::refusal::Refusal;
use crate::scram::Keys;
use crate::session::{Port, Spread, nobody};
use crate::sessions::{Connected, Open, order};
use crate::state::State;
use crate::touch::Trace;
use crate::wire::{Wire, farewell};

/// Pause before a server is tried again that could not be had.
const PAUSE: Duration = Duration::from_millis(20);
/// Longest wait for a login at a standby.
const STANDBY: Duration = Duration::from_millis(500);
/// So many places a client remembers. Then it forgets them all.
const POOLS_MAX: usize = 8;
/// A client whose reads were refused so often is served by the primary alone.
const REFUSALS_MAX: u8 = 3;

/// A client, and what it has of its own.
pub(crate) struct Client {
    /// With what it has said, and nobody has heard yet.
    pub(super) wire: Wire,
    /// The first packet for its servers.
    pub(super) start: Arc<Start>,
    keys: Keys,
    pub(super) state: Arc<State>,
    /// Where it had servers lately.
    pools: Vec<Arc<Pool>>,
    pub(super) speech: Speech,
    pub(super) trace: Trace,
    pub(super) open: Open,
    /// It had a transaction whose primary was lost, and waits for so many answers.
    pub(super) lost: Option<u32>,
    /// What it has seen of the cluster; `None` where nobody asks.
    pub(super) sight: Option<Arc<Mutex<Sight>>>,
    /// What it wants now is for the primary: a standby has refused it.
    is_refused: bool,
    /// How often that was so.
    refusals: u8,
    /// When it said last that it needs positions.
    wanted: Option<Instant>,
}

/// Lets a client in that can share servers. `None` where it cannot: the proxy does not know its password, or it is
/// there for replication.
pub(crate) async fn begin(
    wire: &mut Wire,
    port: &Port,
    connected: &Connected,
    start: &Start,
) -> Result<Option<Welcome>, Failure> {
    let Some(sharing) = &port.sharing else { return Ok(None) };
    let Some(verifiers) = &port.place.verifiers else { return Ok(None) };
    if start.replication != Replication::No {
        return Ok(None);
    }
    // Nobody else looks whether the password is still the one.
    let Some(verifier) = verifiers.of(&start.user, true).await else { return Ok(None) };
    let whose = Whose::of(start);
    if !whose.version.is_empty() {
        wire.send(&whose.version).await.map_err(|_| Failure::Gone)?;
    }
    let (last, keys) = match timeout(port.login, login::prove_to_us(wire, start, verifier)).await {
        Ok(proved) => proved?,
        Err(_) => {
            let text = format!("the login took over {} ms", port.login.as_millis());
            return Err(Refusal::protocol(text).into());
        }
    };
    let (cluster, pools) = (&port.place.settings.name, &sharing.pools);
    let greeting = match pools.greeting(cluster, &whose.start) {
        Some(greeting) => greeting,
        None => {
            // The rules of the cluster decide who may come in.
            let lease = lead(wire, port, pools, (&whose.start, &keys)).await?;
            let greeting = lease.server.greeting.clone();
            pools.remember(cluster, &whose.start, &greeting);
            lease.give_back();
            greeting
        }
    };
    let said = [&last[..], &message(b'R', &[0; 4]), &greeting].concat();
    greet(wire, port, connected, (whose, keys), said).await.map(Some)
}

/// The same for a client that a server has let in, where the proxy can log in for it elsewhere. That server is left.
pub(crate) async fn adopt(
    wire: &mut Wire,
    port: &Port,
    connected: &Connected,
    start: &Start,
    entered: Entered,
) -> Result<Welcome, Failure> {
    let Entered { okay, greeting, keys, key, .. } = entered;
    // It was the server that has told it which protocol is spoken.
    let whose = Whose { secret_bytes: key.map_or(4, |key| key.secret.len()), ..Whose::of(start) };
    let keys = keys.ok_or(Failure::Gone)?;
    greet(wire, port, connected, (whose, keys), [okay, greeting].concat()).await
}

/// Tells a client that it is in.
async fn greet(
    wire: &mut Wire,
    port: &Port,
    connected: &Connected,
    (whose, keys): (Whose, Keys),
    mut said: Vec<u8>,
) -> Result<Welcome, Failure> {
    let Some(sharing) = &port.sharing else { return Err(Failure::Gone) };
    let name = whose.state.setting("application_name").unwrap_or_default();
    let who = (whose.start.user.as_str(), name);
    let open = connected.open((&port.place.name, port.name), who, whose.secret_bytes, None)?;
    said.extend(message(b'S', &[b"application_name\0", name.as_bytes(), b"\0"].concat()));
    said.extend(open.key.encode());
    said.extend(message(b'Z', b"I"));
    wire.send(&said).await.map_err(|_| Failure::Gone)?;
    let own = || (sharing.spread != Spread::Nothing).then(Arc::default);
    let sight = port.place.user_sight(&whose.start).or_else(own);
    Ok(Welcome { whose, keys, open, sight })
}

/// A client that was let in.
pub(crate) struct Welcome {
    whose: Whose,
    keys: Keys,
    open: Open,
    sight: Option<Arc<Mutex<Sight>>>,
}

/// Leads to a server as soon as one is free that takes writes.
async fn lead(
    wire: &mut Wire,
    port: &Port,
    pools: &Pools,
    (start, keys): (&Start, &Keys),
) -> Result<Lease, Failure> {
    let deadline = port.deadline();
    let mut last = None;
    loop {
        let found = tokio::select! {
            found = port.place.primary(deadline) => found,
            () = wire.gone() => return Err(Failure::Gone),
        };
        let Some((server, epoch)) = found else { return Err(nobody(port, last).into()) };
        let (reach, address) = (&port.reach, &server.address);
        let wanted = Wanted { reach, address, epoch: Some(epoch), start, keys };
        let leased = tokio::select! {
            leased = pools.lease(wanted, deadline) => leased,
            () = port.place.over(epoch) => continue,
            () = wire.gone() => return Err(Failure::Gone),
        };
        match leased {
            Ok(Some(lease)) => return Ok(lease),
            Ok(None) => return Err(pools.full(start, port.wait).into()),
            Err(Failure::Elsewhere(why)) => {
                last = Some(format!("{} cannot be had: {why}", server.name));
                if Instant::now() + PAUSE >= deadline {
                    return Err(nobody(port, last).into());
                }
                sleep_until(Instant::now() + PAUSE).await;
            }
            Err(failure) => {
                if matches!(failure, Failure::Words(_)) {
                    pools.forget(&port.place.settings.name, start);
                }
                return Err(failure);
            }
        }
    }
}

/// Serves a client until it leaves.
pub(crate) async fn serve(wire: Wire, port: &Port, welcome: Welcome) {
    let Welcome { whose, keys, open, sight } = welcome;
    let Whose { start, state, .. } = whose;
    let state = Arc::new(state);
    let mut client = Client {
        wire,
        start,
        keys,
        state,
        pools: Vec::new(),
        speech: Speech::default(),
        trace: Trace::default(),
        open,
        lost: None,
        sight,
        is_refused: false,
        refusals: 0,
        wanted: None,
    };
    let words = loop {
        match client.speaks().await {
            Said::Something => {}
            Said::Left => return,
            Said::Orders(orders) => {
                client.open.control.cancelled();
                if orders & order::END != 0 {
                    break Refusal::ending().encode();
                }
                continue;
            }
        }
        // An idle client has to be small.
        let transacted = Box::pin(client.transact(port)).await;
        client.open.control.note.open(false);
        client.open.control.note.needs_primary(false);
        if !matches!(transacted, Ok(()) | Err(Failure::Gone)) {
            count(&port.place.counts.ended);
        }
        match transacted {
            Ok(()) => {}
            Err(Failure::Gone) => return,
            Err(Failure::Words(words)) => break words,
            Err(Failure::Refused(refusal)) => {
                debug!(cluster = port.place.settings.name, %refusal, "a client was refused");
                break refusal.encode();
            }
            Err(Failure::Elsewhere(why)) => break Refusal::nobody(why).encode(),
        }
    };
    farewell(&mut client.wire.stream, &words).await;
}

enum Said {
    Something,
    Left,
    Orders(u8),
}

impl Client {
    /// Waits for the beginning of something.
    async fn speaks(&mut self) -> Said {
        loop {
            // It waits for an answer, or has a transaction to end.
            if self.lost.is_some() {
                return Said::Something;
            }
            match frames::head(&self.wire.rest) {
                // It has lost the server by which it listens.
                Ok(None) if self.state.listens() => return Said::Something,
                Ok(None) => {}
                // It takes its leave.
                Ok(Some((b'X', _))) => return Said::Left,
                _ => return Said::Something,
            }
            let Self { wire, open, .. } = self;
            match listen(wire, &open.control).await {
                Ok(0) => {}
                Ok(orders) if orders == order::LOOK => {}
                Ok(orders) => return Said::Orders(orders),
                Err(_) => return Said::Left,
            }
        }
    }

    /// A standby does not do what the client wants.
    pub(super) fn refused(&mut self) {
        (self.is_refused, self.refusals) = (true, self.refusals + 1);
    }

    /// Has a server for as long as something is under way.
    async fn transact(&mut self, port: &Port) -> Result<(), Failure> {
        let (mut lease, seat) = match self.standby(port).await {
            Some((lease, seat)) => (lease, Some(seat)),
            None => match self.lease(port).await? {
                Some(lease) => (lease, None),
                None => return Ok(()),
            },
        };
        match lease.server.become_that_of(self.open.key.pid, &self.state).await {
            Ok(()) => {}
            // Another one will do: what the client wants is still to be said.
            Err(Failure::Elsewhere(_)) => return Ok(()),
            Err(failure) => return Err(failure),
        }
        self.speech.turn();
        let asked = lease.pool.asks_numbers.load(Ordering::Relaxed);
        self.speech.asks_numbers |= asked;
        let lost = self.lost.take();
        let mut work = Work::begin(self, &mut lease, port);
        if let Some(awaited) = lost {
            match work.fail(awaited).await {
                Ok(()) => {}
                // It went with the old primary: the next one will do.
                Err(Failure::Elsewhere(_)) => {
                    self.lost = lost;
                    return Ok(());
                }
                Err(failure) => return Err(failure),
            }
        }
        let done = work.go_on(port).await;
        if self.speech.asks_numbers && !asked {
            lease.pool.asks_numbers.store(true, Ordering::Relaxed);
        }
        let done = done?;
        if self.lost.is_some() {
            count(&port.place.counts.lost);
        }
        self.is_refused &= seat.is_some();
        match done {
            Done::Free => lease.give_back(),
            Done::Spoilt => {}
            Done::Stale => Pools::leave(&lease.pool),
        }
        Ok(())
    }

    fn want_positions(&mut self, port: &Port) {
        if self.wanted.is_none_or(|at| at.elapsed() > WANT) {
            self.wanted = Some(Instant::now());
            port.place.positions.want(&self.start, &self.keys);
        }
    }

    /// Waits until the standby that it has to stay with shows all that its user has seen.
    pub(super) async fn await_standby(
        &mut self,
        port: &Port,
        address: &str,
    ) -> Result<(), Refusal> {
        self.want_positions(port);
        match &self.sight {
            Some(sight) if !catches_up(&port.place, sight, address, port.wait).await => {
                let wait = port.wait.as_millis();
                Err(Refusal::nobody(format!(
                    "the session has to stay with a standby that lacks what its user has written; waited {wait} ms"
                )))
            }
            _ => Ok(()),
        }
    }

    /// A standby that can carry out what the client wants, and shows all that it has seen.
    async fn standby(&mut self, port: &Port) -> Option<(Lease, Seat)> {
        let sharing = port.sharing.as_ref().filter(|sharing| sharing.spread != Spread::Nothing)?;
        self.want_positions(port);
        let is_refused = self.is_refused || self.refusals >= REFUSALS_MAX;
        if self.lost.is_some() || is_refused || self.state.listens() {
            return None;
        }
        // The client may say so itself.
        let reads = match self.state.setting("quorate.route") {
            Some("primary") => false,
            Some("standby") => true,
            _ => sharing.spread == Spread::All || self.speech.reads(&self.wire.rest),
        };
        if !reads {
            return None;
        }
        let old = too_old(&port.place, self.sight.as_ref()?).await?;
        let reader = port.place.reader(&port.place.now(), &old)?;
        // The primary does it where no standby can.
        if reader.epoch.is_some() {
            return None;
        }
        let address = &reader.server.address;
        if let Some(lease) = self.free(&sharing.pools, address, None).await {
            return Some((lease, reader.seat));
        }
        let (start, keys) = (&self.start, &self.keys);
        let wanted = Wanted { reach: &port.reach, address, epoch: None, start, keys };
        // A standby that is silent is no reason to wait.
        match timeout(STANDBY, sharing.pools.lease(wanted, Instant::now() + PAUSE)).await {
            Ok(Ok(lease)) => Some((lease?, reader.seat)),
            Err(_) => None,
            Ok(Err(why)) => {
                debug!(server = reader.server.name, %why, "the primary reads for a standby");
                None
            }
        }
    }

    /// A server at this address that nobody uses, where there is one.
    async fn free(&mut self, pools: &Pools, address: &str, epoch: Option<u64>) -> Option<Lease> {
        if let Some(pool) = self.pools.iter().find(|pool| pool.address == address) {
            return pool.at_once(&self.start, epoch).await;
        }
        if self.pools.len() >= POOLS_MAX {
            self.pools.clear();
        }
        let pool = pools.pool(address, &self.start);
        self.pools.push(pool.clone());
        pool.at_once(&self.start, epoch).await
    }

    /// A server for what the client wants. `None` where it does not want that any more.
    async fn lease(&mut self, port: &Port) -> Result<Option<Lease>, Failure> {
        let Some(sharing) = &port.sharing else { return Err(Failure::Gone) };
        let now = port.place.now();
        if let Some(primary) = now.primary()
            && let Some(lease) =
                self.free(&sharing.pools, &primary.address, Some(now.cluster.epoch)).await
        {
            return Ok(Some(lease));
        }
        self.open.control.note.waits(true);
        let waited = {
            let Self { wire, start, keys, open, .. } = self;
            let mut lead = std::pin::pin!(lead(wire, port, &sharing.pools, (start, keys)));
            loop {
                let ordered = poll_fn(|cx| match open.control.take(cx) {
                    0 => Poll::Pending,
                    orders => Poll::Ready(orders),
                });
                tokio::select! {
                    lease = &mut lead => break Ok(lease),
                    // Of the cluster it hears by itself.
                    orders = ordered => if orders != order::LOOK { break Err(orders) },
                }
            }
        };
        self.open.control.note.waits(false);
        let orders = match waited {
            Ok(lease) => return lease.map(Some),
            Err(orders) => orders,
        };
        if orders & order::END != 0 {
            return Err(Refusal::ending().into());
        }
        // Whoever waits for a server can give that up.
        self.open.control.cancelled();
        if self.lost.is_none() {
            self.answer(&Refusal::cancelled()).await?;
        }
        Ok(None)
    }

    /// Answers the first query, or the first batch, with an error, if all of it is there.
    pub(super) async fn answer(&mut self, refusal: &Refusal) -> Result<(), Failure> {
        if let Some(end) = batch(&self.wire.rest) {
            self.wire.rest.drain(..end);
            let said = [refusal.encode_error(), message(b'Z', b"I")].concat();
            self.wire.send(&said).await.map_err(|_| Failure::Gone)?;
        }
        Ok(())
    }
}
