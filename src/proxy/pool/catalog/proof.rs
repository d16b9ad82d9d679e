//! Proves that a client has left nothing on its backend, so that no inspection is needed.
//!
//! A pool keeps the verdicts of [`super::reach`] for as long as there is no DDL. A verdict applies
//! to a transaction once a check that *started after the transaction ended* has found no DDL. One
//! check, on any backend of the pool, serves all transactions that ended before it. The backend is
//! untouched until then, so an inspection can still follow.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use quorate_pgwire::error_response::error_field;
use quorate_pgwire::frames::HEADER_BYTES;
use quorate_pgwire::protocol::field;
use quorate_types::lock::MutexExt;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::debug;

use super::changes::{CheckResult, Finding, KNOWN_VERSIONS, PendingCheck};
use super::reach::{self, FunctionVersion, Node, Verdict};
use crate::pool::internal::{self, BatchResults, Error, InternalBatch, InternalStatement, column};
use crate::pool::server::PooledServer;
use crate::pool::session_state::{BackendState, Isolation};
use crate::pool::slot::SlotUsage;
use crate::sql::footprint::{Footprint, LeftoverState};

/// Number of inspections for lack of a verdict after which names are looked up. A lookup costs
/// about as much, so a pool with few handoffs does without.
const MISSES_PER_LOOKUP: u32 = 16;
/// Maximum number of names in one lookup.
const WANTED_MAX: usize = 2000;
/// Number of verdicts at which all are discarded.
const VERDICTS_MAX: usize = 100_000;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client waits for a check on another backend before it runs its own.
const CHECK_WAIT_MAX: Duration = Duration::from_millis(50);
/// How long verdicts are kept while no backend that is old enough to confirm them is checked.
const UNCONFIRMED_MAX: Duration = Duration::from_secs(1);
/// Delay before the check is tried again in a database that does not permit it.
const UNAVAILABLE_BACKOFF: Duration = Duration::from_secs(60);
/// Number of recently used functions that each check covers, in case an idle client has used them.
const RECENT_FUNCTIONS: usize = 16;

/// A replaced function can run an instant before the change is announced, so its row is read too.
/// The subquery keeps the plan generic.
const VERSIONS_QUERY: &str = "SELECT oid, xmin FROM pg_catalog.pg_proc \
    WHERE oid OPERATOR(pg_catalog.=) ANY ((SELECT $1::pg_catalog.oid[])::pg_catalog.oid[])";

/// Bounds the share of a connection's time that lookups take under constant DDL.
#[derive(Debug, Default)]
struct TimeBudget {
    repaid: Option<Instant>,
}

impl TimeBudget {
    /// The share is one part in this many.
    const FACTOR: u32 = 20;
    /// The time whose share can be used at once.
    const WINDOW: Duration = Duration::from_secs(10);
    const DELAY_MAX: Duration = Duration::from_secs(5);

    fn spend(&mut self, time: Duration) {
        let now = Instant::now();
        let repaid = self.repaid.unwrap_or(now).max(now) + time * Self::FACTOR;
        self.repaid = Some(repaid.min(now + Self::WINDOW + Self::DELAY_MAX));
    }

    fn is_spent(&self) -> bool {
        self.repaid > Some(Instant::now() + Self::WINDOW)
    }
}

/// A time without DDL, and the verdicts that hold in it.
#[derive(Debug)]
struct QuietPeriod {
    start: Instant,
    /// The period is known to last until this time.
    confirmed: Instant,
    /// When the latest verdicts were added. They apply only to later transactions.
    looked_up: Instant,
    verdicts: BTreeMap<Node, Verdict>,
    /// Recently used functions, oldest first, each with the time until which it was unchanged.
    functions: Vec<(FunctionVersion, Option<Instant>)>,
}

/// A verdict about a client's use of a backend, which holds if there was no DDL meanwhile.
#[derive(Debug)]
pub(in crate::pool) struct PendingVerdict {
    verdict: Verdict,
    /// The start of the period that the verdict belongs to.
    period: Instant,
    /// The time until which that period has to last.
    until: Instant,
}

impl PendingVerdict {
    pub(in crate::pool) fn leftover(&self) -> LeftoverState {
        self.verdict.leftover
    }
}

#[derive(Debug, Default)]
struct ProofState {
    period: Option<QuietPeriod>,
    is_checking: bool,
    /// When a check has last noticed a reload of the server's configuration.
    reloaded: Option<Instant>,
    cast_dropped: Option<Instant>,
    unavailable_until: Option<Instant>,
    wanted: BTreeSet<Node>,
    misses: u32,
    is_looking_up: bool,
    lookups: TimeBudget,
}

impl ProofState {
    fn record(&mut self, check: CheckResult) {
        if check.has_reloaded {
            self.reloaded = Some(check.answered);
        }
        if check.may_have_dropped_cast {
            self.cast_dropped = Some(check.answered);
        }
        let continues = self.period.as_mut().is_some_and(|period| match check.finding {
            Finding::QuietSince(since) if since <= period.confirmed => {
                period.confirmed = period.confirmed.max(check.started);
                true
            }
            Finding::ChangedSince(since) if since >= period.start => false,
            // This backend cannot tell. Its news may be older than the period.
            _ => check.started < period.confirmed + UNCONFIRMED_MAX,
        });
        if !continues {
            self.period = Some(QuietPeriod {
                start: check.answered,
                confirmed: check.answered,
                looked_up: check.answered,
                verdicts: BTreeMap::new(),
                functions: Vec::new(),
            });
        }
    }

    fn period(&mut self, start: Instant) -> Option<&mut QuietPeriod> {
        self.period.as_mut().filter(|period| period.start == start)
    }

    /// Whether a verdict holds; `None` if that takes another check.
    fn decide(&mut self, pending: &PendingVerdict) -> Option<bool> {
        let Some(period) = self.period(pending.period) else { return Some(false) };
        let mut holds = period.confirmed > pending.until;
        for function in &pending.verdict.functions {
            let index = period.functions.iter().position(|(known, _)| known == function);
            let unchanged = index.and_then(|index| period.functions.remove(index).1);
            period.functions.push((*function, unchanged));
            holds &= unchanged > Some(pending.until);
        }
        let kept = RECENT_FUNCTIONS + pending.verdict.functions.len();
        if !pending.verdict.functions.is_empty() {
            period.functions.drain(..period.functions.len().saturating_sub(kept));
        }
        holds.then_some(true)
    }
}

/// The verdicts of one pool.
#[derive(Debug, Default)]
pub(in crate::pool) struct Proofs {
    state: Mutex<ProofState>,
    checked: Notify,
}

/// The commands of one check in a batch.
pub(in crate::pool) struct Confirmation {
    check: PendingCheck,
    versions: Option<usize>,
}

/// Wakes the clients that wait for a check, however it ends.
struct CheckGuard<'a>(&'a Proofs);

impl Drop for CheckGuard<'_> {
    fn drop(&mut self) {
        self.0.state.lock_unpoisoned().is_checking = false;
        self.0.checked.notify_waiters();
    }
}

impl Proofs {
    /// Returns the verdict about statements that ran between two times, unless it is unknown.
    pub(in crate::pool) fn verdict_for(
        &self,
        used: Footprint,
        began: Instant,
        ended: Instant,
    ) -> Option<PendingVerdict> {
        let state = &mut *self.state.lock_unpoisoned();
        let period = state.period.as_ref()?;
        let mut verdict = Verdict { leftover: used.leftover, ..Verdict::default() };
        let mut missing = Vec::new();
        let names = used.names.into_iter().map(|(name, access)| Node::Name(access, name));
        for node in [Node::Implicit].into_iter().chain(names) {
            match period.verdicts.get(&node) {
                Some(known) => _ = verdict.merge(known),
                None => missing.push(node),
            }
            if verdict.leftover == LeftoverState::Unknown {
                return None;
            }
        }
        if missing.is_empty() {
            let pending = PendingVerdict { verdict, period: period.start, until: ended };
            return (period.looked_up < began).then_some(pending);
        }
        state.misses = state.misses.saturating_add(1);
        missing.truncate(WANTED_MAX.saturating_sub(state.wanted.len()));
        state.wanted.extend(missing);
        None
    }

    /// Whether the checks so far confirm a verdict.
    pub(in crate::pool) fn holds(&self, pending: &PendingVerdict) -> bool {
        self.state.lock_unpoisoned().decide(pending) == Some(true)
    }

    pub(in crate::pool) fn has_reloaded_since(&self, time: Instant) -> bool {
        self.state.lock_unpoisoned().reloaded > Some(time)
    }

    pub(in crate::pool) fn was_cast_dropped_since(&self, time: Instant) -> bool {
        self.state.lock_unpoisoned().cast_dropped > Some(time)
    }

    /// Decides a verdict, by another client's check or by one on `server`, whose client must not
    /// listen for notifications. The caller sets the deadline.
    pub(in crate::pool) async fn confirm(
        &self,
        pending: &PendingVerdict,
        server: &mut PooledServer,
        isolation: Isolation,
    ) -> Result<bool, Error> {
        let deadline = Instant::now() + CHECK_WAIT_MAX;
        loop {
            let checked = self.checked.notified();
            let is_checking = {
                let mut state = self.state.lock_unpoisoned();
                if let Some(holds) = state.decide(pending) {
                    return Ok(holds);
                }
                std::mem::replace(&mut state.is_checking, true)
            };
            if !is_checking || timeout_at(deadline, checked).await.is_err() {
                break;
            }
        }
        let _guard = CheckGuard(self);
        // The check then also serves the transactions whose replies have already arrived.
        tokio::task::yield_now().await;
        self.check(server, isolation, Some(pending), &mut Vec::new()).await?;
        Ok(self.holds(pending))
    }

    async fn check(
        &self,
        server: &mut PooledServer,
        isolation: Isolation,
        pending: Option<&PendingVerdict>,
        for_client: &mut Vec<u8>,
    ) -> Result<(), Error> {
        let (mut batch, PooledServer { wire, backend, .. }) = (InternalBatch::default(), server);
        if isolation != Isolation::ReadCommitted {
            batch.begin(&mut backend.internal);
        }
        let confirmation = self.add_check(&mut batch, backend, pending);
        if isolation != Isolation::ReadCommitted {
            batch.commit(&mut backend.internal);
        }
        let results = internal::run(wire, backend, batch, for_client).await?;
        self.finish_check(confirmation, &results, backend);
        Ok(())
    }

    /// Runs a backend's first check, if the server permits it. The caller sets the deadline.
    pub(in crate::pool) async fn start_watch(
        &self,
        server: &mut PooledServer,
        for_client: &mut Vec<u8>,
    ) -> Result<(), Error> {
        if !KNOWN_VERSIONS.contains(&server.backend.parameters.major_version())
            || self.state.lock_unpoisoned().unavailable_until > Some(Instant::now())
        {
            return Ok(());
        }
        // A privilege or `information_schema` is missing.
        let is_lasting = |error: &[u8]| {
            let code = error.get(HEADER_BYTES..).and_then(|body| error_field(body, field::CODE));
            code.is_some_and(|code| code.starts_with("42") || code == "3F000")
        };
        match self.check(server, Isolation::Other, None, for_client).await {
            Err(Error::Statement(error)) if is_lasting(&error) => {}
            result => result?,
        }
        if server.backend.changes.is_none() {
            debug!("cannot check for DDL; inspecting pooled sessions at every handoff");
            self.state.lock_unpoisoned().unavailable_until =
                Some(Instant::now() + UNAVAILABLE_BACKOFF);
        }
        Ok(())
    }

    /// Adds a check to a batch that starts a transaction, as only that accepts all invalidations.
    pub(in crate::pool) fn add_check(
        &self,
        batch: &mut InternalBatch,
        backend: &mut BackendState,
        pending: Option<&PendingVerdict>,
    ) -> Confirmation {
        let check = PendingCheck::add(batch, backend);
        let versions =
            pending.filter(|pending| !pending.verdict.functions.is_empty()).and_then(|pending| {
                let mut state = self.state.lock_unpoisoned();
                // This makes the verdict's functions the most recent ones.
                state.decide(pending);
                let functions = &state.period(pending.period)?.functions;
                let oids = reach::array(functions.iter().map(|((oid, _), _)| oid.to_string()));
                let statement = InternalStatement::FunctionVersions;
                Some(batch.execute(&mut backend.internal, statement, VERSIONS_QUERY, &[&oids]))
            });
        Confirmation { check, versions }
    }

    pub(in crate::pool) fn finish_check(
        &self,
        Confirmation { check, versions }: Confirmation,
        results: &BatchResults,
        backend: &mut BackendState,
    ) {
        let Some(check) = check.finish(results, backend) else { return };
        let mut state = self.state.lock_unpoisoned();
        state.record(check);
        for row in versions.map_or(&[][..], |command| results.rows(command)) {
            let current = reach::number(column(row, 0)).zip(reach::number(column(row, 1)));
            let mut functions = state.period.iter_mut().flat_map(|period| &mut period.functions);
            if let Some((_, unchanged)) = functions.find(|(known, _)| Some(*known) == current) {
                *unchanged = (*unchanged).max(Some(check.started));
            }
        }
    }

    /// Returns the current period and the names to look up in it, if a lookup is due.
    fn begin_lookup(&self) -> Option<(Instant, BTreeSet<Node>)> {
        let mut state = self.state.lock_unpoisoned();
        if state.misses < MISSES_PER_LOOKUP || state.is_looking_up || state.lookups.is_spent() {
            return None;
        }
        let start = state.period.as_ref()?.start;
        (state.misses, state.is_looking_up) = (0, true);
        Some((start, std::mem::take(&mut state.wanted)))
    }

    async fn fetch_verdicts(
        &self,
        server: &mut PooledServer,
        start: Instant,
        wanted: BTreeSet<Node>,
    ) -> Result<(), Error> {
        let known =
            |node: &Node| self.state.lock_unpoisoned().period(start)?.verdicts.get(node).cloned();
        let scan = super::scan_since(server, start, &mut Vec::new()).await?;
        let verdicts = match scan.stateful.is_empty() {
            true => reach::fetch_verdicts(server, wanted, known).await?,
            false => [(Node::Implicit, Verdict::UNKNOWN)].into(),
        };
        if let Some(period) = self.state.lock_unpoisoned().period(start) {
            if period.verdicts.len() >= VERDICTS_MAX {
                period.verdicts.clear();
            }
            period.verdicts.extend(verdicts);
            period.looked_up = Instant::now();
        }
        Ok(())
    }
}

/// Returns a reusable connection to its pool. If a lookup is due, the connection first runs it in
/// the background, while clients use the others.
pub(in crate::pool) fn release_after_lookup(mut server: Box<PooledServer>) {
    let (pools, catalog) = (server.slot.pools.clone(), server.catalog.clone());
    let is_suitable = server.backend.changes.is_some() && !server.slot.status.is_retired();
    let Some((start, wanted)) = is_suitable.then(|| catalog.proofs.begin_lookup()).flatten() else {
        return pools.release(server);
    };
    server.slot.status.client.store(0, std::sync::atomic::Ordering::Relaxed);
    pools.update(|_, _| server.slot.status.set(SlotUsage::Active));
    tokio::spawn(async move {
        let (proofs, began) = (&catalog.proofs, Instant::now());
        let result =
            timeout(LOOKUP_TIMEOUT, proofs.fetch_verdicts(&mut server, start, wanted)).await;
        {
            let mut state = proofs.state.lock_unpoisoned();
            state.is_looking_up = false;
            state.lookups.spend(match result {
                Ok(Ok(())) => began.elapsed(),
                // Each failure is a line in the server log.
                _ => began.elapsed().max(Duration::from_secs(1)),
            });
        }
        match result {
            Ok(Ok(()) | Err(Error::Statement(_))) => pools.release(server),
            Ok(Err(Error::Connection(_))) | Err(_) => server.close(),
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_check_without_a_gap_confirms_a_verdict() {
        let origin = Instant::now();
        let at = |ms| origin + Duration::from_millis(ms);
        let check = |ms, finding| CheckResult {
            started: at(ms),
            answered: at(ms + 5),
            finding,
            has_reloaded: false,
            may_have_dropped_cast: false,
        };
        for (started, finding, functions, outcome) in [
            (31, Finding::QuietSince(at(15)), None, Some(true)),
            (31, Finding::QuietSince(at(15)), Some((1, 1)), None),
            (29, Finding::QuietSince(at(15)), None, None),
            (31, Finding::QuietSince(at(16)), None, None),
            (31, Finding::First, None, None),
            (31, Finding::ChangedSince(at(0)), None, None),
            (31, Finding::ChangedSince(at(15)), None, Some(false)),
        ] {
            let mut state = ProofState::default();
            state.record(check(10, Finding::First));
            state.record(check(started, finding));
            let verdict = Verdict { functions: functions.into_iter().collect(), ..<_>::default() };
            let pending = PendingVerdict { verdict, period: at(15), until: at(30) };
            assert_eq!(state.decide(&pending), outcome, "{started}: {finding:?}");
        }
    }
}
