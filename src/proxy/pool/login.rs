//! Admits a client to a pool.
//!
//! PostgreSQL decides: the proxy logs in with the client's credentials and startup message. That
//! login is skipped only if the catalogs show, at this moment, that nothing it depends on has
//! changed since an earlier one.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_pgwire::error_response::sqlstate;
use quorate_pgwire::frames::message;
use quorate_pgwire::protocol::{backend, transaction_status};
use quorate_pgwire::quote;
use quorate_pgwire::sql::NAME_MAX;
use quorate_types::lock::MutexExt;
use tokio::time::{Instant, sleep_until, timeout};

use super::allocator::{Allocation, ConnectionRequest, Pool, Pools};
use super::connect::{RETRY_BACKOFF, evict_free_connection, is_too_many_connections};
use super::group::{GroupMembership, PoolGroup};
use super::internal::{self, InternalBatch, InternalStatement, column};
use super::parameters::{APPLICATION_NAME, ReportedParameters};
use super::server::{
    ConnectTarget, ConnectionClass, NewSession, OPEN_TIMEOUT, PooledServer, timed_out,
};
use super::session_state::{Isolation, SessionState};
use super::startup::{PooledStartup, with_application_name};
use super::unpooled::UnpooledSlot;
use crate::auth::credentials::{Credentials, SecretScope, Verifier};
use crate::auth::hba::ProxyRule;
use crate::auth::local_catalog::{IS_PRIMARY, Password, parse_lsn};
use crate::auth::login::{self, AuthenticatedBackend, ClientProof, LoginDefaults, LoginFailure};
use crate::frontend::startup::{ReplicationMode, StartupMessage};
use crate::message_stream::MessageStream;
use crate::session::registry::{ConnectionSlot, SessionRegistration};
use crate::session::{ProxyPort, no_server_error};

/// How long the cached outcome of a successful login admits further clients without a new login to
/// PostgreSQL. This bounds the effect of changes that no catalog shows.
const TICKET_TTL: Duration = Duration::from_secs(60);
/// Maximum number of cached login outcomes per user and database, one for each distinct startup
/// message.
const TICKETS_MAX: usize = 256;

/// How long a login that is to be checked against the local server's catalogs waits for a pooled
/// connection, and then for the local standby to catch up. After that, the login is checked by
/// opening a new connection.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(20);

/// A query after its first column: a role's password verifier, and the other catalog data that decides
/// whether its login succeeds. Returns no row if only a real login can tell: if a connection limit
/// applies, or the login would fail or fire a login trigger.
const LOGIN_FACTS_QUERY: &str = "r.rolpassword, concat_ws(' ', r, d.oid, pg_conf_load_time(), \
    ARRAY(SELECT s::text FROM pg_db_role_setting s \
      WHERE setrole IN (0, r.oid) AND setdatabase IN (0, d.oid) ORDER BY setdatabase, setrole), \
    (SELECT concat(count(*), '/', sum(xmin::text::int8)) FROM pg_auth_members)) \
    FROM pg_authid r, pg_database d \
    WHERE r.rolcanlogin AND coalesce(r.rolvaliduntil > now(), true) AND r.rolconnlimit = -1 \
    AND d.datallowconn AND d.datconnlimit = -1 AND has_database_privilege(r.oid, d.oid, 'CONNECT') \
    AND to_jsonb(d) ->> 'dathasloginevt' IS DISTINCT FROM 'true'";

/// The outcome of a successful login.
#[derive(Debug, Clone)]
struct LoginOutcome {
    class: Arc<ConnectionClass>,
    defaults: Arc<LoginDefaults>,
    parameters: Arc<ReportedParameters>,
    isolation: Isolation,
}

impl LoginOutcome {
    fn from_session(session: &NewSession) -> Self {
        let parameters = Arc::new(session.backend.parameters.clone());
        Self {
            class: session.identity.class.clone(),
            defaults: session.defaults(),
            parameters,
            isolation: session.identity.isolation,
        }
    }
}

/// A cached outcome of a successful login, reusable while the catalog data that decided it is
/// unchanged.
#[derive(Debug)]
pub(super) struct LoginTicket {
    admission: LoginOutcome,
    /// The catalog data that decides the login's outcome. Read before the login, so that a change
    /// during it invalidates the cached outcome.
    facts: Vec<u8>,
    epoch: u64,
    issued: Instant,
}

/// A client that has been authenticated and admitted to a connection pool.
pub(crate) struct AdmittedClient {
    pub(super) class: Arc<ConnectionClass>,
    pub(super) defaults: Arc<LoginDefaults>,
    /// The generation of the cluster's data in which `class` was read.
    pub(super) generation: u64,
    pub(super) keys: Credentials,
    pub(super) open: SessionRegistration,
    pub(super) membership: GroupMembership,
    pub(super) session: SessionState,
}

/// Holds a new client of a pooled port while its database is paused.
pub(crate) async fn wait_while_paused(
    wire: &mut MessageStream,
    port: &ProxyPort,
    start: &StartupMessage,
) -> Result<(), LoginFailure> {
    let Some(sharing) = &port.pooling else { return Ok(()) };
    let database = start.database();
    tokio::select! {
        biased;
        () = sharing.pools.until_paused(&port.cluster.settings.name, &database, false) => Ok(()),
        () = wire.wait_for_close() => Err(LoginFailure::ClientClosed),
    }
}

/// Authenticates and admits a client. `None` if the server has to authenticate it, or if it is a
/// replication client.
pub(crate) async fn log_in_pooled(
    wire: &mut MessageStream,
    port: &ProxyPort,
    connected: &ConnectionSlot,
    start: &StartupMessage,
) -> Result<Option<AdmittedClient>, LoginFailure> {
    let Some(sharing) = &port.pooling else { return Ok(None) };
    let (admission, rule) = (&start.admission, ProxyRule::new(port, start));
    if start.replication != ReplicationMode::No
        || !admission.accepts_scram()
        || admission.is_certified()
    {
        return Ok(None);
    }
    let is_trusted = rule.needs_no_password().await;
    let password = match is_trusted {
        // No server would catch an old password, so it has to be confirmed.
        true if admission.is_enforceable() => None,
        true => login::stored_password(port, start).await.ok().flatten(),
        false => tokio::select! {
            biased;
            password = current_password(port, start) => password?,
            () = wire.wait_for_close() => return Err(LoginFailure::ClientClosed),
        },
    };
    let Some(password) = password else { return Ok(None) };
    let is_usable = match password.verifier {
        Verifier::Scram(_) => true,
        Verifier::Md5(_) => admission.accepts_md5() && !is_trusted,
    };
    if !password.can_login || !is_usable || rule.needs_client().await {
        return Ok(None);
    }
    let startup = PooledStartup::new(start);
    if !startup.negotiation.is_empty() {
        wire.send(&startup.negotiation).await.map_err(|_| LoginFailure::ClientClosed)?;
    }
    let exchange =
        login::verify_password(wire, port, start, Some(password), SecretScope::StoredPassword);
    let ClientProof { keys, sasl_final, .. } = login::within_login_timeout(port, exchange).await?;
    let own = keys.without_borrowing();
    let membership = sharing.pools.join(&port.cluster.settings.name, start);
    let admission = tokio::select! {
        admission = admit_named(port, &sharing.pools, &membership.0, &startup, &own) => admission?,
        () = wire.wait_for_close() => return Err(LoginFailure::ClientClosed),
    };
    let authenticated = [sasl_final, message(backend::AUTHENTICATION, &[0; 4])].concat();
    finish_login(wire, port, connected, (startup, keys, membership, admission), authenticated)
        .await
        .map(Some)
}

/// Reads a role's password from the local member, or from the primary if the member lags: an outdated
/// verifier would refuse a new password. No standby streams during a failover, so this waits for it.
async fn current_password(
    port: &ProxyPort,
    start: &StartupMessage,
) -> Result<Option<Password>, LoginFailure> {
    let (deadline, member) = (port.deadline(), port.cluster.verifiers.as_ref());
    while let Some((_, epoch, _)) = port.cluster.wait_for_primary(deadline, false).await {
        if let Some(member) = member
            && member.await_received_wal(CATCH_UP_TIMEOUT).await.is_some()
        {
            return Ok(login::stored_password(port, start).await.ok().flatten());
        }
        tokio::select! {
            password = login::password_on_primary(port, start) => return Ok(password),
            () = port.cluster.wait_for_epoch_end(epoch) => {}
        }
    }
    Err(no_server_error(port, None).into())
}

/// Admits a client to a pool after it has authenticated directly with a server. Requires that this
/// login yielded credentials, with which the proxy can open further connections for the client.
pub(crate) async fn adopt_authenticated(
    wire: &mut MessageStream,
    port: &ProxyPort,
    connected: &ConnectionSlot,
    start: &StartupMessage,
    mut authenticated_backend: AuthenticatedBackend,
) -> Result<AdmittedClient, LoginFailure> {
    let (Some(sharing), Some(keys)) = (&port.pooling, authenticated_backend.keys.take()) else {
        return Err(LoginFailure::ClientClosed);
    };
    // The server has negotiated the protocol version.
    let secret_bytes = authenticated_backend.key.as_ref().map_or(4, |key| key.secret.len());
    let startup = PooledStartup { secret_bytes, ..PooledStartup::new(start) };
    let authenticated = std::mem::take(&mut authenticated_backend.auth_ok);
    let session =
        timeout(OPEN_TIMEOUT, NewSession::from_login(authenticated_backend, &startup.start)).await;
    let session = session.unwrap_or_else(|_| Err(timed_out()))?;
    let admission = LoginOutcome::from_session(&session);
    session.close().await;
    let membership = sharing.pools.join(&port.cluster.settings.name, start);
    finish_login(wire, port, connected, (startup, keys, membership, admission), authenticated).await
}

/// Completes the client's login.
async fn finish_login(
    wire: &mut MessageStream,
    port: &ProxyPort,
    connected: &ConnectionSlot,
    (startup, keys, membership, admission): (
        PooledStartup,
        Credentials,
        GroupMembership,
        LoginOutcome,
    ),
    mut messages: Vec<u8>,
) -> Result<AdmittedClient, LoginFailure> {
    let LoginOutcome { mut class, defaults, mut parameters, isolation } = admission;
    let generation = port.cluster.snapshot().generation;
    let mut application =
        startup.application.map(|name| clean_application_name(&name, parameters.major_version()));
    if let Some(name) = &application {
        Arc::make_mut(&mut parameters).set(APPLICATION_NAME, name);
    }
    if let Some(name) = application.take_if(|_| class.has_login_trigger) {
        class = Arc::new(class.with_start(Arc::new(with_application_name(&startup.start, &name))));
    }
    let identity =
        (startup.start.user.as_str(), &*String::from_utf8_lossy(parameters.get(APPLICATION_NAME)));
    let open = connected.register(
        (&port.cluster.name, port.name),
        identity,
        startup.secret_bytes,
        None,
    )?;
    keys.track(&open.control);
    parameters.encode_changes(&ReportedParameters::default(), &mut messages);
    messages.extend(open.key.encode());
    messages.extend(message(backend::READY_FOR_QUERY, &[transaction_status::IDLE]));
    wire.send(&messages).await.map_err(|_| LoginFailure::ClientClosed)?;
    let mut session = SessionState::new(parameters, application, isolation);
    session.trace.discard_restores_login = defaults.survive_discard();
    Ok(AdmittedClient { class, defaults, generation, keys, open, membership, session })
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

/// Like [`admit`], with the client's `application_name` if a login trigger may depend on it.
async fn admit_named(
    port: &ProxyPort,
    pools: &Arc<Pools>,
    group: &Arc<PoolGroup>,
    PooledStartup { start, application, .. }: &PooledStartup,
    keys: &Credentials,
) -> Result<LoginOutcome, LoginFailure> {
    let mut name = application.as_ref().filter(|_| group.has_login_trigger.load(Ordering::Relaxed));
    // The classes of `RAISE`, and of insufficient privileges.
    let is_from_trigger = |code: &str| code.starts_with("P0") || code == "42501";
    loop {
        let named = name.map(|name| Arc::new(with_application_name(start, name)));
        match admit(port, pools, group, named.as_ref().unwrap_or(start), keys).await {
            Ok(outcome) => {
                group.has_login_trigger.store(outcome.class.has_login_trigger, Ordering::Relaxed);
                return Ok(outcome);
            }
            Err(LoginFailure::ServerError(error))
                if name != application.as_ref() && is_from_trigger(sqlstate(&error)) =>
            {
                name = application.as_ref();
            }
            Err(failure) => return Err(failure),
        }
    }
}

/// Finds out whether the primary admits the client, and waits for a primary if there is none.
async fn admit(
    port: &ProxyPort,
    pools: &Arc<Pools>,
    group: &Arc<PoolGroup>,
    start: &Arc<StartupMessage>,
    keys: &Credentials,
) -> Result<LoginOutcome, LoginFailure> {
    let (deadline, mut last_error) = (port.deadline(), None);
    while let Some((primary, epoch, generation)) =
        port.cluster.wait_for_primary(deadline, false).await
    {
        let target = ConnectTarget {
            connector: &port.connector,
            address: &primary.address,
            epoch: Some(epoch),
            generation,
            start,
            keys,
        };
        let pool = pools.pool(group, &primary.address);
        let admitted = tokio::select! {
            admitted = admit_at(port, pools, &pool, target, epoch) => admitted,
            () = port.cluster.wait_for_epoch_end(epoch) => continue,
        };
        let Err(LoginFailure::TryNextServer(reason)) = admitted else { return admitted };
        last_error = Some(format!("{} is not available: {reason}", primary.name));
        if Instant::now() + RETRY_BACKOFF >= deadline {
            break;
        }
        sleep_until(Instant::now() + RETRY_BACKOFF).await;
    }
    Err(no_server_error(port, last_error).into())
}

async fn admit_at(
    port: &ProxyPort,
    pools: &Arc<Pools>,
    pool: &Arc<Pool>,
    target: ConnectTarget<'_>,
    epoch: u64,
) -> Result<LoginOutcome, LoginFailure> {
    let group = &pool.group;
    let is_for_client = |ticket: &LoginTicket| ticket.admission.class.start == *target.start;
    let find = |facts: &LoginFacts| {
        let is_valid = |ticket: &&LoginTicket| {
            ticket.facts == facts.summary
                && ticket.epoch == epoch
                && ticket.issued.elapsed() < TICKET_TTL
        };
        group
            .tickets
            .lock_unpoisoned()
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
        && wait_for_local_standby(port, pools, pool, earlier.class, epoch).await.is_some()
    {
        facts = login_facts(port, group, target.keys)
            .await
            .map(|facts| LoginFacts { may_lag: false, ..facts });
    }
    let reusable = || facts.as_ref().filter(|facts| !facts.may_lag).and_then(find);
    let mut _permit = None;
    if slot.is_none() {
        if reusable().is_none() {
            _permit = Some(
                timeout(port.wait_timeout, group.logins.acquire())
                    .await
                    .map_err(|_| timed_out())?,
            );
        }
        if let Some(admission) = reusable() {
            return Ok(admission);
        }
    }
    let _counted = match slot {
        Some(_) => None,
        None => UnpooledSlot::for_login(port, target.address, target.start, true).await?,
    };
    let mut opened = NewSession::open(target).await;
    let is_full = is_too_many_connections(&opened);
    // The pool's connections can serve the client while the server admits no new one.
    let is_slow = matches!(opened, Err(LoginFailure::TryNextServer(_)));
    if let Some(admission) = (is_full || is_slow).then(reusable).flatten()
        && (is_full || pools.has_class(pool, &admission.class))
    {
        return Ok(admission);
    }
    if is_full && evict_free_connection(pools, pool).await {
        opened = NewSession::open(target).await;
    }
    let session = opened?;
    let admission = LoginOutcome::from_session(&session);
    if let Some(LoginFacts { summary: facts, .. }) = facts {
        let mut tickets = group.tickets.lock_unpoisoned();
        tickets.retain(|ticket| !is_for_client(ticket));
        if tickets.len() >= TICKETS_MAX {
            tickets.remove(0);
        }
        tickets.push(LoginTicket {
            admission: admission.clone(),
            facts,
            epoch,
            issued: Instant::now(),
        });
    }
    match slot {
        Some(slot) => pools.release(PooledServer::new(session, target, slot)),
        None => session.close().await,
    }
    Ok(admission)
}

/// Waits until the local standby has replayed all that the primary has written by now.
async fn wait_for_local_standby(
    port: &ProxyPort,
    pools: &Arc<Pools>,
    pool: &Pool,
    class: Arc<ConnectionClass>,
    epoch: u64,
) -> Option<()> {
    let request = ConnectionRequest {
        class,
        epoch: Some(epoch),
        previous: None,
        can_open: false,
        needs_unused: None,
        placeholders: None,
        types: None,
    };
    let Allocation::Server(server) =
        timeout(CATCH_UP_TIMEOUT, pools.acquire(pool, request)).await.ok()??
    else {
        return None;
    };
    let (mut server, mut batch) = (server.claim_on_this_thread().await?, InternalBatch::default());
    let prepared = &mut server.backend.internal;
    batch.begin(prepared);
    let result_index = batch.execute(
        prepared,
        InternalStatement::Once,
        "SELECT pg_catalog.pg_current_wal_insert_lsn()",
        &[],
    );
    batch.commit(prepared);
    let mut notifications = Vec::new();
    let run = internal::run(&mut server.wire, &mut server.backend, batch, &mut notifications);
    let results = timeout(OPEN_TIMEOUT, run).await.ok()?.ok()?;
    pools.release(server);
    let lsn = parse_lsn(results.value(result_index, 0)?)?;
    port.cluster.verifiers.as_ref()?.wait_for_replay(lsn, CATCH_UP_TIMEOUT).await.ok()
}

/// The result of [`LOGIN_FACTS_QUERY`] on the local member.
struct LoginFacts {
    summary: Vec<u8>,
    /// Whether the server that was queried is not the primary, so that its catalogs may lag.
    may_lag: bool,
}

async fn login_facts(
    port: &ProxyPort,
    group: &PoolGroup,
    keys: &Credentials,
) -> Option<LoginFacts> {
    let (user, database) = (quote::literal(&group.user), quote::literal(&group.database));
    let sql = format!(
        "SELECT {IS_PRIMARY}, {LOGIN_FACTS_QUERY} AND r.rolname = {user} AND d.datname = {database}"
    );
    let row = port.cluster.verifiers.as_ref()?.query(sql).await?.pop()?;
    // The password may have changed, or the name passed to another role, while the client was
    // authenticating.
    let verifier = Verifier::parse(str::from_utf8(column(&row, 1)).ok()?)?;
    verifier
        .accepts(&keys.secret)
        .then(|| LoginFacts { summary: column(&row, 2).to_vec(), may_lag: column(&row, 0) != b"t" })
}
