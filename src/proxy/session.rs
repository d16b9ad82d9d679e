//! Lifecycle of a client session: startup, server selection, login, and the relay loop.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_pgwire::frames::message;
use quorate_pgwire::refusal::Refusal;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tracing::debug;

use crate::account::count;
use crate::arrival::{Arrived, Entrance, Wish, arrive};
use crate::commit_guard::CommitGuard;
use crate::login::{self, Entered, Failure, Role};
use crate::moving;
use crate::opening::{Key, Replication, Start};
use crate::place::{Place, Seat};
use crate::pool::{self, Pools};
use crate::reach::Reach;
use crate::relay::{Event, Relay, Row};
use crate::scram::Keys;
use crate::sessions::{Connected, Open, Sessions, order};
use crate::settings::{Kind, PrimaryReads};
use crate::state::{self, State};
use crate::touch::Trace;
use crate::tunnel::Tunnel;
use crate::wire::Wire;

/// TCP keepalive idle time. A dead client is detected after this time plus three probes within the
/// same time again.
const CLIENT_IDLE: Duration = Duration::from_secs(60);
/// Delay before retrying an unavailable server.
pub(crate) const PAUSE: Duration = Duration::from_millis(50);
/// Maximum wait for the routes to show a promotion.
const NEWS: Duration = Duration::from_secs(2);
/// Delay between a possible state change and the state query, because more changes may follow.
const REST: Duration = Duration::from_secs(1);
/// The state query is canceled after this time, because the client's next statement waits for it.
const STATE_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for sending a cancel request.
const CANCEL: Duration = Duration::from_secs(2);

/// A listening port: its cluster, routing mode and client settings.
pub(crate) struct Port {
    /// Port name: `rw`, `ro`, `pool` or `auto`.
    pub(crate) name: &'static str,
    pub(crate) address: SocketAddr,
    pub(crate) kind: Kind,
    pub(crate) place: Arc<Place>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) entrance: Arc<Entrance>,
    pub(crate) reach: Arc<Reach>,
    /// Set if the port uses transaction pooling.
    pub(crate) sharing: Option<Sharing>,
    /// Maximum wait for a server.
    pub(crate) wait: Duration,
    /// Timeout for the startup packet, and for authentication.
    pub(crate) login: Duration,
}

/// Transaction pooling configuration of a port.
pub(crate) struct Sharing {
    pub(crate) pools: Arc<Pools>,
    pub(crate) spread: Spread,
}

/// Selects which pooled transactions go to standbys that have caught up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Spread {
    Nothing,
    /// Those known to be read-only.
    Reads,
    All,
}

impl Port {
    /// Returns the deadline for a wait for a server that starts now. Time spent paused for a
    /// switchover does not count.
    pub(crate) fn deadline(&self) -> Instant {
        self.place.now().gate.unwrap_or_else(Instant::now) + self.wait
    }

    /// Checks whether this is the read-only port.
    pub(crate) fn only_reads(&self) -> bool {
        self.kind == Kind::Ro || self.sharing.as_ref().is_some_and(|s| s.spread == Spread::All)
    }
}

/// An established session with a dedicated server connection.
pub(crate) struct Session {
    pub(crate) relay: Relay,
    pub(crate) open: Open,
    pub(crate) at: At,
    /// Cancel key of the server connection.
    pub(crate) key: Option<Key>,
    /// State needed to migrate to the next primary; `None` if the session cannot migrate.
    pub(crate) baggage: Option<Box<Baggage>>,
    /// Whether this is a replication connection, which cannot be drained because its request never
    /// completes.
    pub(crate) replicates: bool,
    /// Deadline for canceling the running state query.
    state_deadline: Option<Instant>,
}

/// Data needed to re-create a session on another server.
pub(crate) struct Baggage {
    pub(crate) start: Start,
    pub(crate) keys: Keys,
    /// Session state as last reported by the server; `None` if unknown.
    pub(crate) state: Option<State>,
}

/// The server chosen for a session.
pub(crate) struct At {
    pub(crate) name: String,
    pub(crate) address: String,
    /// The server's epoch, if it is the primary.
    pub(crate) epoch: Option<u64>,
    pub(crate) _seat: Option<Seat>,
}

/// Serves one client.
pub(crate) async fn serve(stream: TcpStream, from: SocketAddr, port: Arc<Port>) {
    // Far beyond the limit, the connection is dropped without an error message.
    let Some(mut connected) = port.sessions.connect(from) else { return };
    let client = Wire::new(stream, CLIENT_IDLE);
    // Boxed because the login future is larger than the session that follows.
    match Box::pin(begin(client, &port, &mut connected)).await {
        // Boxed so that each kind of session allocates only its own future.
        Some(Begun::Alone(session)) => Box::pin(run(*session, &port)).await,
        Some(Begun::Sharing(client, welcome)) => {
            Box::pin(pool::serve(client, &port, *welcome)).await;
        }
        Some(Begun::Tunnel(client, tunnel)) => {
            Box::pin(tunnel.run(client, &port, &connected)).await
        }
        None => {}
    }
}

/// An admitted client, by kind of session.
enum Begun {
    /// Has a dedicated server connection.
    Alone(Box<Session>),
    /// Uses transaction pooling.
    Sharing(Wire, Box<pool::Welcome>),
    /// Uses TLS passthrough to its server.
    Tunnel(Wire, Box<Tunnel>),
}

async fn begin(client: Wire, port: &Port, connected: &mut Connected) -> Option<Begun> {
    let Arrived { mut client, wish } = arrive(client, port, connected).await?;
    let address = connected.address;
    let cluster = &port.place.settings.name;
    let user = match &wish {
        Ok(Wish::Session(start)) => start.user.clone(),
        _ => String::new(),
    };
    let led = match wish {
        Ok(Wish::Tunnel(tunnel)) => return Some(Begun::Tunnel(client, Box::new(tunnel))),
        Ok(Wish::Session(start)) => match pool::begin(&mut client, port, connected, &start).await {
            Ok(Some(welcome)) => return Some(Begun::Sharing(client, Box::new(welcome))),
            Ok(None) => {
                let led = lead(&mut client, port, &start).await;
                led.map(|(entered, at)| (start, entered, at))
            }
            Err(failure) => Err(failure),
        },
        Err(refusal) => Err(refusal.into()),
    };
    // With the client's SCRAM keys, the proxy can log it in at any server.
    let shares = |start: &Start, entered: &Entered| {
        let can = entered.keys.is_some() && start.replication == Replication::No;
        port.sharing.is_some() && can
    };
    let begun = match led {
        Ok((start, entered, _)) if shares(&start, &entered) => {
            match pool::adopt(&mut client, port, connected, &start, entered).await {
                Ok(welcome) => return Some(Begun::Sharing(client, Box::new(welcome))),
                Err(failure) => Err(failure),
            }
        }
        Ok((start, entered, at)) => {
            let greeted = greet(&mut client, port, connected, &start, (entered, at)).await;
            greeted.map(|greeted| (start, greeted))
        }
        Err(failure) => Err(failure),
    };
    if let Err(failure) = &begun {
        login::log_refusal(port, connected, &user, failure);
    }
    let refusal = match begun {
        Ok((start, Greeted { server, open, at, key, keys })) => {
            debug!(cluster, client = %address, user = start.user, server = at.name, "a client is in");
            let guard = CommitGuard::new(port, &start, keys.as_ref());
            let mut relay = Relay::new(client, server, guard, open.control.clone());
            relay.sight = port.place.user_sight(&start);
            // A new session has no state.
            let state = Some(State::default());
            let replicates = start.replication != Replication::No;
            let keys = keys.filter(|_| port.kind == Kind::Rw);
            if let Some(keys) = &keys {
                keys.track(&open.control);
            }
            let baggage = keys.map(|keys| Box::new(Baggage { start, keys, state }));
            relay.trace = baggage.as_ref().map(|_| Trace::default());
            let state_deadline = None;
            let mut session = Session { relay, open, at, key, baggage, replicates, state_deadline };
            session.attached();
            return Some(Begun::Alone(Box::new(session)));
        }
        Err(Failure::Gone) => return None,
        Err(Failure::Words(words)) => {
            count(&port.place.counts.refused);
            crate::wire::farewell(&mut client.stream, &words).await;
            return None;
        }
        Err(Failure::Elsewhere(why)) => Refusal::nobody(why),
        Err(Failure::Refused(refusal)) => refusal,
    };
    count(&port.place.counts.refused);
    client.refuse(&refusal).await;
    None
}

/// Finds a suitable server and authenticates the client there, retrying until the port's deadline.
async fn lead(client: &mut Wire, port: &Port, start: &Start) -> Result<(Entered, At), Failure> {
    let deadline = port.deadline();
    let (mut tried, mut last, mut proved) = (Vec::new(), None::<String>, None);
    loop {
        let found = tokio::select! {
            found = choose(port, deadline, &tried) => found,
            () = client.gone() => return Err(Failure::Gone),
        };
        let Some(at) = found else {
            if !tried.is_empty() && Instant::now() < deadline {
                // All servers were tried. Start over after a delay.
                tried.clear();
                sleep_until(deadline.min(Instant::now() + PAUSE)).await;
                continue;
            }
            return Err(nobody(port, last).into());
        };
        let connected = tokio::select! {
            connected = port.reach.begin(&at.address, start) => connected,
            () = over(&port.place, at.epoch) => continue,
            () = client.gone() => return Err(Failure::Gone),
        };
        let entered = match connected {
            Ok(server) => {
                let verifiers = port.place.verifiers.as_ref();
                let enters = login::enter(client, server, start, verifiers, &mut proved);
                match timeout(port.login, enters).await {
                    Ok(entered) => entered,
                    Err(_) => {
                        let message = format!("the login took over {} ms", port.login.as_millis());
                        return Err(Refusal::protocol(message).into());
                    }
                }
            }
            Err(failure) => Err(failure),
        };
        // A client whose keys allow another login waits for the right server.
        let entered = entered.and_then(|entered| match entered.role {
            Role::Standby | Role::Held if port.kind == Kind::Rw && entered.keys.is_some() => {
                Err(Failure::Elsewhere("it does not take writes by its own word".to_owned()))
            }
            _ => Ok(entered),
        });
        match entered {
            Ok(entered) => return Ok((entered, at)),
            Err(Failure::Elsewhere(why)) => {
                debug!(server = at.name, %why, "a server cannot be had");
                last = Some(format!("{} cannot be had: {why}", at.name));
                match port.kind {
                    Kind::Rw if Instant::now() + PAUSE >= deadline => {
                        return Err(nobody(port, last).into());
                    }
                    Kind::Rw => sleep_until(Instant::now() + PAUSE).await,
                    Kind::Ro => tried.push(at.address),
                }
            }
            Err(failure) => return Err(failure),
        }
    }
}

pub(crate) fn nobody(port: &Port, last: Option<String>) -> Refusal {
    let (name, now) = (&port.place.settings.name, port.place.now());
    let why = match now.cluster.cut_off {
        true => "the primary is cut off from its controllers and standbys".to_owned(),
        false => last.unwrap_or_else(|| now.cluster.why_no_primary()),
    };
    let what = match port.kind {
        Kind::Rw => "takes writes",
        Kind::Ro => "serves reads",
    };
    let (epoch, wait) = (now.cluster.epoch, port.wait.as_millis());
    let text =
        format!("no server of cluster {name} {what} (epoch {epoch}): {why}; waited {wait} ms");
    Refusal::nobody(text)
}

/// Waits until `epoch` has ended. Never returns for a standby, which has no epoch.
pub(crate) async fn over(place: &Place, epoch: Option<u64>) {
    match epoch {
        Some(epoch) => place.over(epoch).await,
        None => std::future::pending().await,
    }
}

/// Chooses a server for a client of this port. Returns `None` immediately if only the servers in
/// `tried`, which just failed, are left.
pub(crate) async fn choose(port: &Port, deadline: Instant, tried: &[String]) -> Option<At> {
    match port.kind {
        Kind::Rw => {
            let (server, epoch) = port.place.primary(deadline).await?;
            let (name, address, epoch) = (server.name, server.address, Some(epoch));
            Some(At { name, address, epoch, _seat: None })
        }
        Kind::Ro => {
            let mut reader = port.place.reader(&port.place.now(), tried);
            if reader.is_none() && tried.is_empty() {
                let found = port.place.find(deadline, |now| port.place.reader(now, tried));
                reader = found.await;
            }
            let reader = reader?;
            let (name, address) = (reader.server.name, reader.server.address);
            Some(At { name, address, epoch: reader.epoch, _seat: Some(reader.seat) })
        }
    }
}

/// A server connection whose client has completed startup.
struct Greeted {
    server: Wire,
    open: Open,
    at: At,
    key: Option<Key>,
    keys: Option<Keys>,
}

/// Completes the client's startup, if the server's role matches the port.
async fn greet(
    client: &mut Wire,
    port: &Port,
    connected: &Connected,
    start: &Start,
    (entered, mut at): (Entered, At),
) -> Result<Greeted, Failure> {
    let Entered { server, key, okay, greeting, role, keys } = entered;
    if port.kind == Kind::Ro && at.epoch.is_none() && matches!(role, Role::Primary | Role::Held) {
        // The standby may have just been promoted, in which case the routes will soon show it as
        // primary.
        at.epoch = promoted(port, &at.address).await;
    }
    let name = &at.name;
    match (port.kind, role) {
        (Kind::Rw, Role::Standby) => {
            let text =
                format!("{name} is a standby by its own word, and was said to be the primary");
            return Err(Refusal::nobody(text).into());
        }
        (Kind::Rw, Role::Held) => {
            return Err(Refusal::nobody(format!("{name} does not take writes yet")).into());
        }
        (Kind::Ro, Role::Primary | Role::Held) if at.epoch.is_none() => {
            return Err(Refusal::nobody(format!("{name} is no standby by its own word")).into());
        }
        _ => {}
    }
    let secret_bytes = key.as_ref().map_or(4, |key| key.secret.len());
    let who = (start.user.as_str(), &*start.parameter("application_name"));
    let pid = key.as_ref().map(|key| key.pid);
    let open = connected.open((&port.place.name, port.name), who, secret_bytes, pid)?;
    let greeting = [okay, greeting, open.key.encode(), message(b'Z', b"I")].concat();
    client.send(&greeting).await.map_err(|_| Failure::Gone)?;
    Ok(Greeted { server, open, at, key, keys })
}

/// Waits for the routes to show `address` as primary and returns its epoch, if the primary may
/// serve reads.
async fn promoted(port: &Port, address: &str) -> Option<u64> {
    if port.place.settings.primary_reads == PrimaryReads::Never {
        return None;
    }
    port.place.find(Instant::now() + NEWS, |now| now.cluster.led_at(address)).await
}

/// Runs the session: relays messages and handles control signals.
async fn run(mut session: Session, port: &Port) {
    // Route changes during login were not signaled to this session.
    let mut orders = order::LOOK;
    session.tell(port);
    loop {
        if orders & order::CANCEL != 0 {
            let cancelled = Box::pin(session.cancel()).await;
            session.open.control.cancelled();
            if let Err(refusal) = cancelled {
                count(&port.place.counts.ended);
                return session.relay.end(&refusal.encode()).await;
            }
        }
        if orders & order::END != 0 {
            return session.relay.end(&session.open.control.end_reason().encode()).await;
        }
        if orders & order::LOOK != 0 {
            session.open.control.note.needs_primary(!session.replicates);
            let now = port.place.now();
            if session.at.epoch.is_some_and(|epoch| now.cluster.is_over(epoch)) {
                match Box::pin(moving::go_on(session, port, true)).await {
                    Some(moved) => session = moved,
                    None => return,
                }
                orders = order::LOOK;
                continue;
            }
            if session.at.epoch.is_none()
                && let Some(epoch) = now.cluster.led_at(&session.at.address)
            {
                // The standby was promoted, so the session now belongs to that epoch.
                if port.place.settings.primary_reads == PrimaryReads::Never {
                    let name = &session.at.name;
                    let text = format!("{name} is primary now, and primary_reads is \"never\"");
                    count(&port.place.counts.ended);
                    return session.relay.end(&Refusal::no_standby(text).encode()).await;
                }
                session.at.epoch = Some(epoch);
                session.attached();
                session.tell(port);
            }
            if session.at.epoch.is_none() {
                session.open.control.note.needs_primary(false);
            }
            session.relay.is_held = now.holds_statements() && session.at.epoch.is_some();
            session.relay.offer_barrier();
        }
        orders = match session.next(port).await {
            Event::Orders(orders) => orders,
            // The state is queried once the session is idle.
            Event::Touched => 0,
            Event::Rests => {
                session.query_state();
                0
            }
            Event::State(rows) => {
                session.record_state(rows);
                session.tell(port);
                0
            }
            Event::HeldTooLong(refusal) => {
                count(&port.place.counts.ended);
                return session.relay.end(&refusal.encode()).await;
            }
            Event::ClientGone => return Box::pin(session.relay.close()).await,
            Event::ServerGone | Event::ServerEnds => {
                match Box::pin(moving::go_on(session, port, false)).await {
                    Some(moved) => session = moved,
                    None => return,
                }
                order::LOOK
            }
            Event::Lost => match session.relay.refuse().await {
                Ok(()) => 0,
                Err(_) => return,
            },
            Event::Broken => {
                let refusal = Refusal::protocol("invalid message length");
                return session.relay.end(&refusal.encode()).await;
            }
        };
    }
}

impl Session {
    /// Records the server that the session is on now.
    pub(crate) fn attached(&mut self) {
        self.relay.guard.attach(self.at.epoch);
        let backend = self.key.as_ref().map(|key| (self.at.address.as_str().into(), key.pid));
        self.open.control.note.backend(backend);
    }

    /// Handles a cancel request. Nothing passes meanwhile, so that a late request cannot hit the next statement.
    async fn cancel(&mut self) -> Result<(), Refusal> {
        match &self.key {
            Some(key) if self.relay.talk.is_busy() => {
                let may_commit = self.relay.may_commit();
                self.relay.guard.cancel(&self.at.address, key, may_commit).await
            }
            _ => {
                self.relay.cancel_waiting().await;
                Ok(())
            }
        }
    }

    /// Waits for the next event. If the session's state may have changed, that is [`Event::Rests`]
    /// after a delay.
    async fn next(&mut self, port: &Port) -> Event {
        if let Some(deadline) = self.state_deadline {
            if let Ok(event) = timeout_at(deadline, self.relay.next()).await {
                return event;
            }
            // The query writes nothing, so there is no commit to interrupt.
            if let Some(key) = &self.key {
                Box::pin(cancel(port, &self.at.address, key)).await;
            }
            self.state_deadline = Some(Instant::now() + STATE_QUERY_TIMEOUT);
            return Event::Touched;
        }
        if self.relay.is_touched() {
            // Skip the delay if the primary is about to stop.
            if !self.relay.is_due
                && !self.relay.is_held
                && let Ok(event) = timeout(REST, self.relay.next()).await
            {
                return event;
            }
            // A busy session would rarely be found idle, so force the query before its next
            // transaction.
            self.relay.is_due = true;
        }
        self.relay.next().await
    }

    /// Publishes whether the session can migrate.
    fn tell(&self, port: &Port) {
        let bound = self.at.epoch.and_then(|_| moving::bound(self, port));
        self.open.control.note.bound(bound);
    }

    fn query_state(&mut self) {
        if let Some(trace) = &self.relay.trace {
            self.relay.query_state(state::question(&trace.names));
            self.state_deadline = Some(Instant::now() + STATE_QUERY_TIMEOUT);
        }
    }

    /// Stores the result of the state query. Without one the session continues, but cannot migrate.
    fn record_state(&mut self, rows: Option<Vec<Row>>) {
        self.state_deadline = None;
        let Some(baggage) = &mut self.baggage else { return };
        baggage.state = rows.map(|rows| State::read(&rows, &baggage.start.user));
        if let (Some(state), Some(trace)) = (&baggage.state, &mut self.relay.trace) {
            trace.keep(|name| state.has_statement(name));
        }
    }
}

/// Sends a CancelRequest for `key`, and waits for the server to close the connection, which signals
/// completion.
pub(crate) async fn cancel(port: &Port, address: &str, key: &Key) {
    let ask = async {
        let mut server = port.reach.connect(address).await.ok()?;
        server.send(&key.request()).await.ok()?;
        server.stream.read(&mut [0]).await.ok()
    };
    let _ = timeout(CANCEL, ask).await;
}
