//! Compares a standby's collation libraries with its primary's. It gets no reads until they match.
//!
//! Libraries change only with a restart, so identical ones are compared once per server and epoch.
//! Within one cluster, others are acceptable while no database uses them, which is checked
//! periodically.

use std::sync::Arc;
use std::time::Duration;

use quorate_domain::member::collations::CollationVerdict;
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::spec::CollationVersions;
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Runtime};
use quorate_types::{BootTime, Epoch, GuardId, backoff};
use tracing::{debug, warn};

use crate::driver::{CollationLibraries, Database, Error, ServerStatus};
use crate::problem_topic;
use crate::shared::MemberContext;

const TICK_INTERVAL: Duration = Duration::from_millis(500);
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// Minimum ratio of the interval to the duration of a comparison, which grows with the databases.
const IDLE_RATIO: u32 = 20;
/// So many errors in a row change no verdict: usually a shutdown or a recovery conflict causes them.
const FAILURES_TOLERATED: u32 = 3;

/// A responding server and its primary. Any change makes a comparison due.
#[derive(PartialEq, Eq)]
struct Servers {
    guard: GuardId,
    epoch: Option<Epoch>,
    is_primary: bool,
    /// The address of the cluster's primary, or of its source's.
    primary: Option<String>,
    has_source: bool,
    replays_repositories: bool,
}

impl Servers {
    /// Without a cluster state, as after a restart of the agent during a loss of quorum, the saved
    /// versions count.
    fn find<D: Database, C: Clock>(shared: &MemberContext<D, C>) -> Option<Self> {
        let state = shared.state();
        let inner = shared.lock();
        let is_primary = match (&inner.process, inner.postmaster.status.as_ref()?) {
            (ProcessState::Primary { writes_open: true, .. }, _) => true,
            (
                ProcessState::Sealed { .. } | ProcessState::Following { .. },
                ServerStatus::Standby { .. },
            ) => false,
            _ => return None,
        };
        let primary = state.as_ref().and_then(|state| match state.followed_source() {
            Some(source) => source.primary.clone(),
            None => Some(state.members.get(state.active_primary()?)?.address.clone()),
        });
        Some(Self {
            guard: inner.postmaster.guard.clone()?,
            epoch: state.as_ref().map(|state| state.epoch),
            is_primary,
            // A former primary may restart before the cluster's state shows that.
            primary: primary.filter(|address| *address != shared.member.address),
            has_source: state.as_ref().is_some_and(|state| state.followed_source().is_some()),
            replays_repositories: state.is_some_and(|state| state.replays_repositories()),
        })
    }
}

struct Comparison {
    mismatch: Option<String>,
    /// Whether a library is known to differ, used or not.
    has_other_library: bool,
    /// Whether the running primary has the same libraries.
    is_identical: bool,
}

pub(super) async fn run<RT: Runtime, D: Database, C: Clock>(shared: Arc<MemberContext<D, C>>) {
    let (mut compared, mut due): (Option<Servers>, Option<BootTime>) = (None, None);
    let (mut own, mut failures) = (None, 0);
    loop {
        let tick = RT::sleep(shared.clock.until_tick(TICK_INTERVAL));
        runtime::first_of(vec![Box::pin(tick), Box::pin(shared.wake_collations.notified())]).await;
        let Some(servers) = Servers::find(&shared) else { continue };
        let started = shared.clock.now();
        if compared.as_ref().is_none_or(|old| old.guard != servers.guard) {
            (own, failures) = (None, 0);
        } else if compared.as_ref() == Some(&servers) && due.is_none_or(|due| started < due) {
            continue;
        }
        let result = compare::<RT, D>(&shared.database, &servers, &mut own, failures).await;
        let now = shared.clock.now();
        let interval = match &result {
            // An external primary can restart without a new epoch.
            Ok(found) if found.is_identical && !servers.has_source => None,
            Ok(_) => Some(CHECK_INTERVAL.max(IDLE_RATIO * now.since(started))),
            Err(_) => Some(backoff::exponential(TICK_INTERVAL, CHECK_INTERVAL, failures)),
        };
        due = interval.map(|interval| now.plus(interval));
        failures = if result.is_ok() { 0 } else { failures.saturating_add(1) };
        let must_disconnect =
            result.as_ref().is_ok_and(|found| found.has_other_library && found.mismatch.is_some());
        if result.is_ok() || failures > FAILURES_TOLERATED {
            record(&shared, &servers, result);
        }
        let is_equal = shared.lock().postmaster.collations == Some(CollationVerdict::Equal);
        if !is_equal && (servers.has_source || servers.replays_repositories) {
            shared.lock().postmaster.has_new_comparison = true;
            shared.wake.notify_one();
        }
        // Routing does not reach pinned sessions, or those that a load balancer keeps open.
        if must_disconnect && let Err(error) = shared.database.terminate_readers().await {
            warn!(%error, "could not disconnect the clients of a standby with other collations");
        }
        compared = Some(servers);
    }
}

/// `own` keeps the libraries of the member's server, for when that is too busy to respond.
async fn compare<RT: Runtime, D: Database>(
    database: &D,
    servers: &Servers,
    own: &mut Option<CollationVersions>,
    failures: u32,
) -> Result<Comparison, Error> {
    let own = match read::<RT, D>(database, CollationLibraries::Own).await {
        Ok(found) => own.insert(found),
        Err(error) => own.as_mut().ok_or(error)?,
    };
    let running = match &servers.primary {
        _ if servers.is_primary => Some(own.clone()),
        Some(address) => match read::<RT, D>(database, CollationLibraries::Server(address)).await {
            Ok(found) => Some(found),
            // One retry comes before versions that may be outdated.
            Err(error) if failures == 0 => return Err(error),
            Err(error) => {
                debug!(%error, address, "could not read the primary's collation versions");
                None
            }
        },
        None => None,
    };
    let is_identical = running.as_ref() == Some(own);
    let current = match running {
        None if servers.replays_repositories => {
            Some(read::<RT, D>(database, CollationLibraries::Repositories).await?)
                .filter(|stored| !stored.is_empty())
        }
        running => running,
    };
    let primary = match current {
        Some(current) => {
            let save = database.save_collation_versions(current.clone());
            if let Ok(Err(error)) = RT::timeout(READ_TIMEOUT, save).await {
                warn!(%error, "could not save the primary's collation versions");
            }
            current
        }
        None => read::<RT, D>(database, CollationLibraries::Saved).await?,
    };
    let mismatch = database.collation_mismatch(own, &primary).await?;
    Ok(Comparison {
        mismatch,
        has_other_library: !primary.is_empty() && primary != *own,
        is_identical,
    })
}

async fn read<RT: Runtime, D: Database>(
    database: &D,
    of: CollationLibraries<'_>,
) -> Result<CollationVersions, Error> {
    let versions = RT::timeout(READ_TIMEOUT, database.collation_versions(of)).await;
    versions.unwrap_or_else(|_| Err(Error::NotReady("timed out".to_owned())))
}

fn record<D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    servers: &Servers,
    result: Result<Comparison, Error>,
) {
    shared.update_if(|inner| {
        (inner.postmaster.guard.as_ref() == Some(&servers.guard)).then_some(())?;
        let (verdict, problem) = match (result, inner.postmaster.collations) {
            _ if servers.is_primary => (CollationVerdict::Equal, None),
            (Ok(Comparison { mismatch: found @ Some(_), .. }), _) => {
                (CollationVerdict::Mismatch, found)
            }
            // A database could use that library at any moment.
            (Ok(found), _)
                if found.has_other_library
                    && (servers.has_source || servers.replays_repositories) =>
            {
                (
                    CollationVerdict::Unknown,
                    Some("an unused collation library differs from the primary's".to_owned()),
                )
            }
            (Ok(_), _) => (CollationVerdict::Equal, None),
            (Err(_), Some(CollationVerdict::Mismatch)) => return None,
            (Err(error), _) => (
                CollationVerdict::Unknown,
                Some(format!("could not check the collations: {error}")),
            ),
        };
        match problem.map(|problem| format!("{problem}; this member gets no reads")) {
            Some(problem) => inner.problems.insert(problem_topic::COLLATIONS, problem),
            None => inner.problems.remove(problem_topic::COLLATIONS),
        };
        (inner.postmaster.collations.replace(verdict) != Some(verdict)).then_some(())
    });
}
