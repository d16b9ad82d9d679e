//! Admits a client to a pool.
//!
//! PostgreSQL decides: the proxy logs in with the client's credentials and startup message. That login is skipped only
//! if the catalogs show, at this moment, that nothing it depends on has changed since an earlier one.

use std::sync::Arc;
use std::time::Duration;

use quorate_pgwire::frames::message;
use quorate_pgwire::protocol::backend;
use quorate_pgwire::refusal::Refusal;
use quorate_pgwire::sql::NAME_MAX;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::allocator::{Grant, Pool, Pools, Request};
use super::connect::{RETRY_BACKOFF, is_too_many_connections, make_room};
use super::group::{Group, Membership};
use super::internal::{self, Batch, Internal, column};
use super::parameters::{APPLICATION_NAME, Parameters};
use super::server::{Class, NewSession, OPEN_TIMEOUT, Server, Target, timed_out};
use super::session_state::{Isolation, SessionState};
use super::startup::Startup;
use crate::login::{self, Entered, Failure};
use crate::opening::{Replication, Start};
use crate::scram::{Keys, Verifier};
use crate::session::{Port, nobody};
use crate::sessions::{Connected, Open, lock};
use crate::state::literal;
use crate::wire::Wire;

/// How long a cached login can stand in for others. This bounds the effect of changes that no
/// catalog shows.
const TICKET_LIFETIME: Duration = Duration::from_secs(60);
/// Maximum number of tickets per user and database, each for another startup message.
const TICKETS_MAX: usize = 16;

/// How long a login waits for a pooled connection, and then for the local standby, to make sure that the catalogs
/// there are current. Otherwise it is checked on a new connection.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(20);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The password verifier, and everything else that decides the outcome of a login. No row if only a login can tell:
/// with a connection limit, and where it would fail or fire a trigger.
const LOGIN_FACTS: &str = "SELECT r.rolpassword, concat_ws(' ', r, d.oid, pg_conf_load_time(), \
    ARRAY(SELECT s::text FROM pg_db_role_setting s \
      WHERE setrole IN (0, r.oid) AND setdatabase IN (0, d.oid) ORDER BY setdatabase, setrole), \
    (SELECT concat(count(*), '/', sum(xmin::text::int8)) FROM pg_auth_members)), pg_is_in_recovery() \
    FROM pg_authid r, pg_database d \
    WHERE r.rolcanlogin AND coalesce(r.rolvaliduntil > now(), true) AND r.rolconnlimit = -1 \
    AND d.datallowconn AND d.datconnlimit = -1 AND has_database_privilege(r.oid, d.oid, 'CONNECT') \
    AND to_jsonb(d) ->> 'dathasloginevt' IS DISTINCT FROM 'true'";

/// The outcome of a successful login.
#[derive(Debug, Clone)]
struct Admission {
    class: Arc<Class>,
    parameters: Arc<Parameters>,
    isolation: Isolation,
}

impl Admission {
    fn of(session: &NewSession) -> Self {
        let parameters = Arc::new(session.backend.parameters.clone());
        Self {
            class: session.identity.class.clone(),
            parameters,
            isolation: session.identity.isolation,
        }
    }
}

/// A cached login outcome, reusable while the login facts are unchanged.
#[derive(Debug)]
pub(super) struct Ticket {
    admission: Admission,
    /// Read before the login, so that a change during it invalidates the ticket.
    facts: Vec<u8>,
    epoch: u64,
    issued: Instant,
}

/// A client that has been admitted.
pub(crate) struct Welcome {
    pub(super) class: Arc<Class>,
    pub(super) keys: Keys,
    pub(super) open: Open,
    pub(super) membership: Membership,
    pub(super) session: SessionState,
}

/// Authenticates and admits a client. `None` if it needs a connection of its own: the proxy has no verifier for its
/// password, or it is a replication client.
pub(crate) async fn begin(
    wire: &mut Wire,
    port: &Port,
    connected: &Connected,
    start: &Start,
) -> Result<Option<Welcome>, Failure> {
    let Some(sharing) = &port.sharing else { return Ok(None) };
    let database = start.database();
    tokio::select! { biased;
      () = sharing.pools.until_paused(&port.place.settings.name, &database, false) => {}
      () = wire.gone() => return Err(Failure::Gone),
    }
    let Some(verifiers) = &port.place.verifiers else { return Ok(None) };
    if start.replication != Replication::No || !start.admission.accepts_scram() {
        return Ok(None);
    }
    let Some(verifier) = verifiers.of(&start.user, true).await else { return Ok(None) };
    let startup = Startup::of(start);
    if !startup.version.is_empty() {
        wire.send(&startup.version).await.map_err(|_| Failure::Gone)?;
    }
    let Ok(proved) = timeout(port.login, login::prove_to_us(wire, start, verifier)).await else {
        let text = format!("the login took over {} ms", port.login.as_millis());
        return Err(Refusal::protocol(text).into());
    };
    let (last, keys) = proved?;
    let membership = sharing.pools.join(&port.place.settings.name, start);
    let admission = tokio::select! {
        admission = admit(port, &sharing.pools, &membership.0, &startup.start, &keys) => admission?,
        () = wire.gone() => return Err(Failure::Gone),
    };
    let authenticated = [last, message(backend::AUTHENTICATION, &[0; 4])].concat();
    greet(wire, port, connected, (startup, keys, membership, admission), authenticated)
        .await
        .map(Some)
}

/// Admits a client that has authenticated with a server itself, in a way that lets the proxy log in for it again.
pub(crate) async fn adopt(
    wire: &mut Wire,
    port: &Port,
    connected: &Connected,
    start: &Start,
    mut entered: Entered,
) -> Result<Welcome, Failure> {
    let (Some(sharing), Some(keys)) = (&port.sharing, entered.keys.take()) else {
        return Err(Failure::Gone);
    };
    // The server has negotiated the protocol version.
    let secret_bytes = entered.key.as_ref().map_or(4, |key| key.secret.len());
    let startup = Startup { secret_bytes, ..Startup::of(start) };
    let authenticated = std::mem::take(&mut entered.okay);
    let session = timeout(OPEN_TIMEOUT, NewSession::of(entered, &startup.start)).await;
    let session = session.unwrap_or_else(|_| Err(timed_out()))?;
    let admission = Admission::of(&session);
    session.close().await;
    let membership = sharing.pools.join(&port.place.settings.name, start);
    greet(wire, port, connected, (startup, keys, membership, admission), authenticated).await
}

/// Completes the client's login.
async fn greet(
    wire: &mut Wire,
    port: &Port,
    connected: &Connected,
    (startup, keys, membership, admission): (Startup, Keys, Membership, Admission),
    mut greeting: Vec<u8>,
) -> Result<Welcome, Failure> {
    let Admission { class, mut parameters, isolation } = admission;
    let application =
        startup.application.map(|name| clean_application_name(&name, parameters.major_version()));
    if let Some(name) = &application {
        Arc::make_mut(&mut parameters).set(APPLICATION_NAME, name);
    }
    let who =
        (startup.start.user.as_str(), &*String::from_utf8_lossy(parameters.get(APPLICATION_NAME)));
    let open = connected.open((&port.place.name, port.name), who, startup.secret_bytes, None)?;
    keys.track(&open.control);
    parameters.encode_changes(&Parameters::default(), &mut greeting);
    greeting.extend(open.key.encode());
    greeting.extend(message(backend::READY_FOR_QUERY, b"I"));
    wire.send(&greeting).await.map_err(|_| Failure::Gone)?;
    let session = SessionState::new(parameters, application, isolation);
    Ok(Welcome { class, keys, open, membership, session })
}

/// Sanitizes an `application_name` as PostgreSQL does. The result is ASCII, and so valid in every
/// client encoding.
fn clean_application_name(name: &[u8], major_version: u32) -> Vec<u8> {
    let clean = |byte: &u8| match byte {
        b' '..=b'~' => vec![*byte],
        _ if major_version >= 16 => format!("\\x{byte:02x}").into_bytes(),
        _ => vec![b'?'],
    };
    name.iter().flat_map(clean).take(NAME_MAX).collect()
}

/// Finds out whether the primary admits the client, and waits for a primary if there is none.
async fn admit(
    port: &Port,
    pools: &Arc<Pools>,
    group: &Arc<Group>,
    start: &Arc<Start>,
    keys: &Keys,
) -> Result<Admission, Failure> {
    let (deadline, mut last) = (port.deadline(), None);
    while let Some((primary, epoch)) = port.place.primary(deadline).await {
        let target = Target {
            reach: &port.reach,
            address: &primary.address,
            epoch: Some(epoch),
            start,
            keys,
        };
        let pool = pools.pool(group, &primary.address);
        let admitted = tokio::select! {
            admitted = admit_at(port, pools, &pool, target, epoch) => admitted,
            () = port.place.over(epoch) => continue,
        };
        let Err(Failure::Elsewhere(why)) = admitted else { return admitted };
        last = Some(format!("{} is not available: {why}", primary.name));
        if Instant::now() + RETRY_BACKOFF >= deadline {
            break;
        }
        sleep_until(Instant::now() + RETRY_BACKOFF).await;
    }
    Err(nobody(port, last).into())
}

async fn admit_at(
    port: &Port,
    pools: &Arc<Pools>,
    pool: &Arc<Pool>,
    target: Target<'_>,
    epoch: u64,
) -> Result<Admission, Failure> {
    let group = &pool.group;
    let is_for_client = |ticket: &Ticket| ticket.admission.class.start == *target.start;
    let find = |facts: &Facts| {
        let is_valid = |ticket: &&Ticket| {
            ticket.facts == facts.summary
                && ticket.epoch == epoch
                && ticket.issued.elapsed() < TICKET_LIFETIME
        };
        lock(&group.tickets)
            .iter()
            .filter(is_valid)
            .find(|t| is_for_client(t))
            .map(|t| t.admission.clone())
    };
    let mut facts = login_facts(port, group, target.keys).await;
    // While the pool has capacity, each login opens a connection. Later the client's password may
    // no longer work.
    let slot = pools.reserve(pool);
    if let Some(earlier) =
        facts.as_ref().filter(|facts| facts.may_lag && slot.is_none()).and_then(find)
        && standby_catches_up(port, pools, pool, earlier.class, epoch).await.is_some()
    {
        facts = login_facts(port, group, target.keys)
            .await
            .map(|facts| Facts { may_lag: false, ..facts });
    }
    let reusable = || facts.as_ref().filter(|facts| !facts.may_lag).and_then(find);
    let mut _permit = None;
    if slot.is_none() {
        if reusable().is_none() {
            _permit =
                Some(timeout(port.wait, group.logins.acquire()).await.map_err(|_| timed_out())?);
        }
        if let Some(admission) = reusable() {
            return Ok(admission);
        }
    }
    let mut opened = NewSession::open(target).await;
    if is_too_many_connections(&opened) {
        if let Some(admission) = reusable() {
            return Ok(admission);
        }
        if make_room(pools, pool).await {
            opened = NewSession::open(target).await;
        }
    }
    let session = opened?;
    let admission = Admission::of(&session);
    if let Some(Facts { summary: facts, .. }) = facts {
        let mut tickets = lock(&group.tickets);
        tickets.retain(|ticket| !is_for_client(ticket));
        if tickets.len() >= TICKETS_MAX {
            tickets.remove(0);
        }
        tickets.push(Ticket { admission: admission.clone(), facts, epoch, issued: Instant::now() });
    }
    match slot {
        Some(slot) => pools.release(Server::new(session, target, slot)),
        None => session.close().await,
    }
    Ok(admission)
}

/// Waits until the local standby has replayed all that the primary has written by now.
async fn standby_catches_up(
    port: &Port,
    pools: &Arc<Pools>,
    pool: &Pool,
    class: Arc<Class>,
    epoch: u64,
) -> Option<()> {
    let request =
        Request { class, epoch: Some(epoch), previous: None, can_open: false, needs_unused: false };
    let Grant::Server(server) =
        timeout(CATCH_UP_TIMEOUT, pools.acquire(pool, request)).await.ok()??
    else {
        return None;
    };
    let (mut server, mut batch) = (server.take_over().await?, Batch::default());
    let prepared = &mut server.backend.internal;
    batch.begin(prepared);
    let asked = batch.execute(
        prepared,
        Internal::Once,
        "SELECT pg_catalog.pg_current_wal_insert_lsn()",
        &[],
    );
    batch.commit(prepared);
    let mut notifications = Vec::new();
    let run = internal::run(&mut server.wire, &mut server.backend, batch, &mut notifications);
    let results = timeout(OPEN_TIMEOUT, run).await.ok()?.ok()?;
    pools.release(server);
    let lsn = literal(str::from_utf8(results.value(asked, 0)?).ok()?);
    let (member, deadline) = (port.place.verifiers.as_ref()?, Instant::now() + CATCH_UP_TIMEOUT);
    while member.query(format!("SELECT WHERE pg_last_wal_replay_lsn() >= {lsn}")).await?.is_empty()
    {
        (Instant::now() < deadline).then_some(())?;
        sleep(CATCH_UP_POLL_INTERVAL).await;
    }
    Some(())
}

/// The result of [`LOGIN_FACTS`] on the local member.
struct Facts {
    summary: Vec<u8>,
    /// The member is a standby, which may not have replayed a change yet.
    may_lag: bool,
}

async fn login_facts(port: &Port, group: &Group, keys: &Keys) -> Option<Facts> {
    let (user, database) = (literal(&group.user), literal(&group.database));
    let sql = format!("{LOGIN_FACTS} AND r.rolname = {user} AND d.datname = {database}");
    let row = port.place.verifiers.as_ref()?.query(sql).await?.pop()?;
    // The password may have changed, or the name passed to another role, while the client was authenticating.
    let verifier = Verifier::read(str::from_utf8(column(&row, 0)).ok()?)?;
    verifier
        .accepts(keys)
        .then(|| Facts { summary: column(&row, 1).to_vec(), may_lag: column(&row, 2) != b"f" })
}
