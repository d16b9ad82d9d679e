//! Queries the servers of the cluster's source for the leader, and checks that its primary still has
//! the WAL that this member has replayed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_domain::member::data_identity::DurableLsn;
use quorate_domain::member::member_record::DataMark;
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::member::source::{ReplayedRecord, has_lost_record};
use quorate_domain::state::ClusterState;
use quorate_domain::state::alarm::{Alarm, AlarmCode, bounded};
use quorate_domain::state::source::{
    FollowerWal, Source, SourceReport, SourceServerState, SourceStage,
};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;

use crate::driver::{Database, Error};
use crate::shared::MemberContext;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval while clients wait for the result. It grows with the age of the round.
const CUTOVER_POLL_INTERVAL: Duration = Duration::from_millis(25);
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout during a cutover for a server that has timed out before. It grows likewise.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_millis(100);

pub(super) async fn run<RT: Runtime, D: Database, C: Clock>(shared: Arc<MemberContext<D, C>>) {
    let mut snapshots = shared.state_cache.watch();
    let mut unreachable = BTreeSet::new();
    let mut round_start = (0, shared.clock.now());
    loop {
        drop(snapshots.borrow_and_update());
        let state = shared.state();
        let Some((state, source)) = state.as_deref().and_then(|s| Some((s, s.attached_source()?)))
        else {
            shared.update_if(|inner| inner.source.take());
            shared.set_alarms(&[AlarmCode::SourceWritable], Vec::new());
            snapshots.changed_or_pending().await;
            continue;
        };
        if round_start.0 != source.round {
            round_start = (source.round, shared.clock.now());
            if let SourceStage::Fenced { stated_end: Some(_), .. } = source.stage {
                // Its control plane has proven its stop. Clients need not wait for a new login.
                unreachable.extend(source.primary.clone());
            }
        }
        let age = shared.clock.now().since(round_start.1);
        let is_urgent = match state.source_stage() {
            Some(SourceStage::Fenced { .. } | SourceStage::Released) => true,
            Some(SourceStage::Demoting { .. }) => state.open_tenure().is_none(),
            _ => false,
        };
        let retry_timeout = if is_urgent {
            (age / 4).clamp(UNREACHABLE_TIMEOUT, QUERY_TIMEOUT)
        } else {
            QUERY_TIMEOUT
        };
        let work = async {
            let record = shared.lock().postmaster.replayed_record;
            let report =
                probe::<RT, D, C>(&shared, state, source, &mut unreachable, retry_timeout).await;
            let own = report.own.filter(|_| !is_urgent && source.primary.is_some());
            let primary = source.primary.as_ref().and_then(|at| report.servers.get(at)).cloned();
            publish(&shared, state, report, is_urgent);
            if let Some(own) = own {
                let check = Box::pin(async {
                    if let (Some(record), Some(address), Some(primary)) =
                        (record, &source.primary, &primary)
                    {
                        compare_record(&shared, state, address, primary, record).await;
                    }
                    remember_record(&shared, own.replayed).await;
                });
                _ = RT::timeout(QUERY_TIMEOUT, check).await;
            }
            RT::sleep(match is_urgent {
                true => (age / 100).clamp(CUTOVER_POLL_INTERVAL, POLL_INTERVAL),
                false => shared.clock.until_tick(POLL_INTERVAL),
            })
            .await;
        };
        let key =
            |s: &ClusterState| (s.source.as_ref().map(|s| s.round), s.active_primary().is_some());
        let next_step = async {
            while shared.state().is_some_and(|now| key(&now) == key(state)) {
                snapshots.changed_or_pending().await;
            }
        };
        quorate_host::runtime::first_of(vec![Box::pin(next_step), Box::pin(work)]).await;
    }
}

/// Queries all servers. `unreachable` are those that timed out last time, which get `retry_timeout`.
async fn probe<RT: Runtime, D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    state: &ClusterState,
    source: &Source,
    unreachable: &mut BTreeSet<String>,
    retry_timeout: Duration,
) -> SourceReport {
    shared.database.set_source(state);
    let follows = state.followed_source().is_some() && shared.lock().record.life >= source.life;
    let is_held = {
        let record = &shared.lock().record;
        record.ahead_of_source.is_some() && record.data != DataMark::Replacing
    };
    // A member that has stopped streaming for good would fill the source's disk.
    let wants_slot =
        follows && (!is_held || state.reinit_operation_id(&shared.member.name).is_some());
    let mut queries = Vec::new();
    for address in &source.config.addresses {
        let timeout = if unreachable.contains(address) { retry_timeout } else { QUERY_TIMEOUT };
        queries.push(async move {
            let query = shared.database.query_source(address, wants_slot, QUERY_TIMEOUT);
            (address.clone(), RT::timeout(timeout, query).await.ok())
        });
    }
    let results = join_all(queries).await;
    let mut report = SourceReport { round: source.round, ..SourceReport::default() };
    unreachable.clear();
    for (address, result) in results {
        match result {
            Some(Ok(server)) => _ = report.servers.insert(address, server),
            None | Some(Err(Error::TimedOut { .. })) => {
                unreachable.insert(address.clone());
                report.errors.insert(address, "timed out".to_owned());
            }
            Some(Err(error)) => _ = report.errors.insert(address, bounded(&error.to_string())),
        }
    }
    if follows {
        report.own = own_wal::<RT, D, C>(shared).await;
    }
    report
}

/// Returns the end of the member's WAL, if it could be promoted with it.
async fn own_wal<RT: Runtime, D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
) -> Option<FollowerWal> {
    let is_usable = {
        let inner = shared.lock();
        inner.record.data == DataMark::Intact
            && matches!(inner.process, ProcessState::Following { .. } | ProcessState::Sealed { .. })
    };
    is_usable.then_some(())?;
    RT::timeout(QUERY_TIMEOUT, shared.database.follower_wal()).await.ok()?.ok()
}

/// Checks whether the source's primary at `address` has lost WAL that the sealed standby has
/// `replayed`. A failed query proves nothing, and the regular probe repeats the comparison.
pub(super) async fn is_source_reverted<D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    state: &ClusterState,
    address: &str,
    replayed: DurableLsn,
) -> bool {
    let Some(record) = remember_record(shared, replayed).await else { return false };
    match shared.database.query_source(address, true, QUERY_TIMEOUT).await {
        Ok(primary) => compare_record(shared, state, address, &primary, record).await,
        Err(_) => false,
    }
}

/// Advances the remembered record towards `replayed`, and returns it.
async fn remember_record<D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    replayed: DurableLsn,
) -> Option<ReplayedRecord> {
    let guard = shared.lock().postmaster.guard.clone();
    let found = shared.database.replayed_record(replayed).await;
    let mut inner = shared.lock();
    let known = inner.postmaster.replayed_record;
    if inner.postmaster.guard == guard && found.map(|r| r.end) > known.map(|r| r.end) {
        inner.postmaster.replayed_record = found;
    }
    inner.postmaster.replayed_record
}

/// Records the finding and returns `true` if the source's `primary` has lost `record`.
async fn compare_record<D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    state: &ClusterState,
    address: &str,
    primary: &SourceServerState,
    record: ReplayedRecord,
) -> bool {
    let found = shared.database.source_record_header(address, record).await;
    let mut inner = shared.lock();
    // A clone may have begun since the record was read.
    let is_lost = inner.record.data == DataMark::Intact
        && inner.postmaster.replayed_record == Some(record)
        && has_lost_record(state, primary, record, found.ok().flatten());
    if is_lost {
        inner.findings.ahead_of_source = inner.findings.ahead_of_source.or(Some(record.end));
    }
    is_lost
}

fn publish<D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    state: &ClusterState,
    report: SourceReport,
    is_urgent: bool,
) {
    // After a demotion, this node may see the source's promotion before it learns of the release.
    let writable =
        report.primaries().filter(|_| state.source_stage() == Some(SourceStage::Promoted));
    let alarms = writable.map(|(address, _)| {
        let text = format!(
            "{address} of the source is a primary too; rows written there do not reach this cluster"
        );
        Alarm::with_subject(AlarmCode::SourceWritable, address, text)
    });
    shared.set_alarms(&[AlarmCode::SourceWritable], alarms.collect());
    let roles = |r: &SourceReport| (r.round, r.primaries().map(|(_, s)| s.end.epoch).max());
    shared.update_if(|inner| {
        let is_event = inner
            .source
            .as_ref()
            .is_none_or(|old| roles(old) != roles(&report) || (is_urgent && *old != report));
        inner.source = Some(report);
        is_event.then_some(())
    });
}
