//! The API call that makes a cluster follow an external primary, and performs a cutover.

use std::time::Duration;

use quorate_domain::member::data_identity::DurableLsn;
use quorate_domain::protocol::source::wrong_stage;
use quorate_domain::state::command::Change;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::live_status::LiveStatus;
use quorate_domain::state::observation::REPORT_TTL;
use quorate_domain::state::source::{
    CUTOVER_TIMEOUT_MS, SourceChange, SourceNote, SourceStep, UncopiedData,
};
use quorate_domain::{Command, Rejection};
use quorate_pb::v1::{self, SourceAction};
use quorate_types::{ClusterName, Epoch, SystemId};

use super::{observations, simulate};
use crate::error::Error;
use crate::handlers::access::AccessError;
use crate::handlers::operations::Operations;
use crate::handlers::status::find_cluster;
use crate::timer::{Stopwatch, poll_until};
use crate::{convert, request};

const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Operations {
    pub(crate) async fn change_source(
        &self,
        request: v1::ChangeSourceRequest,
    ) -> Result<v1::ChangeSourceResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let by = request::requested_by(&request.requested_by)?;
        let state = self.confirmed_state().await?;
        let committed = find_cluster(&state, &cluster)?;
        if state.level < FeatureLevel::FOURTH {
            return Err(AccessError::OutdatedNodes.into());
        }
        let is_note = matches!(
            request.action(),
            SourceAction::TakePermit | SourceAction::ReturnPermit | SourceAction::RecordComparison
        );
        // These steps need no reports, and clients may be waiting.
        if !is_note
            && !matches!(request.action(), SourceAction::ConfirmFenced | SourceAction::Abort)
        {
            self.await_source_reports(&cluster).await;
        }
        let view = self.source.view();
        let observed = observations(&view, &cluster);
        let live = LiveStatus {
            state: committed,
            observations: &observed,
            lease_age: None,
            now: view.now,
        };
        let step = parse_step(&request, &live)?;
        let readiness = live.check_source_step(&step, request.unconfirmed);
        let expect_round = request.expect_round;
        let change = Change::Source(Box::new(SourceChange { expect_round, step, by }));
        let command = Command { cluster: cluster.clone(), at: self.source.wall(), change };
        simulate(&state, &command)?;
        readiness.map_err(Rejection::from)?;
        if request.dry_run {
            return Ok(v1::ChangeSourceResponse { round: expect_round, operation: 0 });
        }
        let operation = self.apply(cluster.clone(), command.change, None).await?.unwrap_or(0);
        if request.action() == SourceAction::Hold {
            // The other half is for the source's demotion.
            let limit = Duration::from_millis(timeout_ms(&request) / 2);
            self.await_drain(&cluster, committed.epoch, limit).await;
        }
        let round = match committed.source {
            Some(_) => expect_round.wrapping_add(u64::from(!is_note)),
            None => {
                let state = self.confirmed_state().await?;
                find_cluster(&state, &cluster)?.source.as_ref().map_or(0, |source| source.round)
            }
        };
        Ok(v1::ChangeSourceResponse { round, operation })
    }

    /// Waits briefly until the reachable members have queried the source in the current round.
    async fn await_source_reports(&self, cluster: &ClusterName) {
        self.await_reports(cluster, None).await;
        let is_awaited = || {
            let view = self.source.view();
            let round = view.state.cluster(cluster)?.attached_source()?.round;
            let reports = view.clusters.get(cluster)?.observations.members.values();
            let mut fresh = reports.filter(|o| view.now.since(o.at) <= REPORT_TTL);
            fresh.any(|o| o.report.source.as_ref().is_none_or(|s| s.round != round)).then_some(())
        };
        poll_until(POLL_INTERVAL, REPORT_TTL * 2, || is_awaited().is_none().then_some(())).await;
    }

    /// Waits until the proxies have no transactions on the source, or their drain time has expired.
    async fn await_drain(&self, cluster: &ClusterName, epoch: Epoch, limit: Duration) {
        let (proxies, now, started) =
            (self.source.proxies(), self.source.view().now, Stopwatch::start());
        let is_drained = || proxies.draining(now, (cluster, epoch), started.elapsed()).is_empty();
        poll_until(POLL_INTERVAL, limit, || is_drained().then_some(())).await;
    }
}

fn timeout_ms(request: &v1::ChangeSourceRequest) -> u64 {
    if request.timeout_ms == 0 { CUTOVER_TIMEOUT_MS } else { request.timeout_ms }
}

fn field_error(field: &'static str, value: &impl ToString, problem: &str) -> Error {
    Error::Field { field, value: value.to_string(), problem: problem.to_owned() }
}

fn parse_lsn(request: &v1::ChangeSourceRequest) -> Result<Option<DurableLsn>, Error> {
    match (request.lsn.as_str(), request.timeline) {
        ("", _) => Ok(None),
        (_, 0) => Err(field_error("timeline", &0, "must be set together with lsn")),
        (text, timeline) => {
            let lsn = text
                .parse()
                .map_err(|_| field_error("lsn", &text, "must be an LSN, such as 0/3000148"))?;
            Ok(Some(DurableLsn { epoch: Epoch(timeline), lsn }))
        }
    }
}

fn parse_step(
    request: &v1::ChangeSourceRequest,
    live: &LiveStatus<'_>,
) -> Result<SourceStep, Error> {
    let (timeout_ms, holder) = (timeout_ms(request), request.permit_holder.clone());
    Ok(match request.action() {
        SourceAction::Unspecified => {
            return Err(field_error("action", &request.action, "must be a SourceAction"));
        }
        SourceAction::Configure => {
            let invalid =
                |_| field_error("system_id", &request.system_id, "must be an unsigned number");
            SourceStep::Configure {
                config: convert::source_config_from(request.config.clone().unwrap_or_default()),
                system_id: SystemId(request.system_id.parse().map_err(invalid)?),
                take_over: request
                    .take_over
                    .iter()
                    .map(|name| request::member(name))
                    .collect::<Result<_, _>>()?,
                life: live.observations.members.values().map(|o| o.report.life).max().unwrap_or(0),
            }
        }
        SourceAction::Hold => SourceStep::Hold { after: parse_lsn(request)?, timeout_ms },
        SourceAction::ConfirmFenced => {
            SourceStep::ConfirmFenced { stated_end: parse_lsn(request)? }
        }
        // Only the leader aborts a demotion.
        SourceAction::Abort if live.state.followed_source().is_none() => {
            return Err(Rejection::from(wrong_stage(live.state)).into());
        }
        SourceAction::Abort => SourceStep::Abort { why: "it was canceled".to_owned() },
        SourceAction::ForcePromote => {
            SourceStep::Promote { evidence: live.source_evidence(), forced: true }
        }
        SourceAction::Demote => SourceStep::Demote {
            expect_epoch: live.state.epoch,
            timeout_ms,
            unconfirmed: request.unconfirmed,
            protected: UncopiedData {
                unlogged_tables: request.protect_unlogged_tables,
                logical_slots: request.protect_logical_slots,
            },
        },
        SourceAction::Detach => SourceStep::Detach,
        SourceAction::TakePermit => SourceStep::Note(SourceNote::TakePermit { holder }),
        SourceAction::ReturnPermit => SourceStep::Note(SourceNote::ReturnPermit { holder }),
        SourceAction::RecordComparison => {
            let addresses = live.state.members.values().map(|member| &member.address);
            let found = addresses.filter_map(|at| Some((at.clone(), *request.compatible.get(at)?)));
            SourceStep::Note(SourceNote::Compared { compatible: found.collect() })
        }
    })
}
