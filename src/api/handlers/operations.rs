//! Switchover and failover calls, and the steps that all operations share: check, propose, and
//! optionally wait for completion.

use std::sync::Arc;
use std::time::Duration;

use quorate_domain::plan::{self, OperationProblem, SlotPolicy};
use quorate_domain::state::access::Role;
use quorate_domain::state::command::Change;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::live_status::LiveStatus;
use quorate_domain::state::observation::{MemberCondition, REPORT_TTL};
use quorate_domain::state::operation::ScheduledAction;
use quorate_domain::state::request_token::RequestToken;
use quorate_domain::status::view::NodeView;
use quorate_domain::{ClusterState, Command, CommandReply, ControlState};
use quorate_pb::v1;
use quorate_types::{ClusterName, MemberName};
use tokio::sync::watch::Receiver;

use crate::error::Error;
use crate::handlers::access::AccessError;
use crate::handlers::status::find_cluster;
use crate::handlers::watch::await_shutdown;
use crate::source::NodeSource;
use crate::timer::{poll_until, with_timeout};
use crate::{auth, convert, request};

/// Timeout of a Raft read barrier, which needs one round trip to a quorum.
const READ_BARRIER_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a Raft proposal. After it, whether the command will be applied is unknown.
pub(crate) const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Poll interval while waiting for members' reports.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Poll interval and timeout while waiting for a new primary to enable writes.
const WRITES_POLL_INTERVAL: Duration = Duration::from_millis(10);
const WRITES_TIMEOUT: Duration = Duration::from_secs(3);

/// Handlers of the calls that change state or need a linearizable read.
#[derive(Clone)]
pub(crate) struct Operations {
    pub(crate) source: Arc<dyn NodeSource>,
    pub(crate) shutdown: Receiver<bool>,
}

impl Operations {
    /// Returns the committed control plane state after confirming, during this call, that this node
    /// is the Raft leader.
    pub(crate) async fn confirmed_state(&self) -> Result<Arc<ControlState>, Error> {
        require_leader(&self.source.view())?;
        let late = || Error::Unavailable {
            why: "timed out waiting for the other controllers to confirm that this node is still \
                 the Raft leader"
                .to_owned(),
        };
        match with_timeout(READ_BARRIER_TIMEOUT, self.source.read_barrier()).await {
            // A read barrier changes nothing, so its outcome cannot be unknown.
            None | Some(Err(crate::ProposeError::Unknown)) => Err(late()),
            Some(result) => {
                result?;
                Ok(self.source.view().state.clone())
            }
        }
    }

    /// Waits until the control plane leader has recent enough status reports from the members to
    /// check an operation against.
    ///
    /// First waits for every member's first report: a newly elected leader has none, which does not
    /// mean that they are down, and leadership moves automatically soon after a change of primary.
    /// Also waits for a fresh report of the member `about`, because a late report does not mean
    /// that it is unreachable. Finally waits for standbys that are reconnecting.
    pub(crate) async fn await_reports(&self, cluster: &ClusterName, about: Option<&MemberName>) {
        let has_reports = || {
            let view = self.source.view();
            let observed = view.clusters.get(cluster).map(|c| &c.observations.members);
            let Some((observed, state)) = observed.zip(view.state.cluster(cluster)) else {
                return false;
            };
            let reports = |m: &MemberName| {
                !state.members.contains_key(m)
                    || observed.get(m).is_some_and(|o| view.now.since(o.at) <= REPORT_TTL)
            };
            let all_reported = state.members.keys().all(|m| observed.contains_key(m));
            (all_reported || view.now.since(view.leadership.since) > REPORT_TTL)
                && about.is_none_or(reports)
        };
        poll_until(POLL_INTERVAL, REPORT_TTL, || has_reports().then_some(())).await;

        let connected = || {
            let view = self.source.view();
            let both = view.clusters.get(cluster).zip(view.state.cluster(cluster));
            !both.is_some_and(|(observed, state)| {
                plan::standby_is_reconnecting(state, &observed.observations, view.now)
            })
        };
        poll_until(POLL_INTERVAL, plan::RECONNECT_GRACE, || connected().then_some(())).await;
    }

    /// Waits until a newly elected leader has seen a lease renewal from a primary that reports its
    /// status. Until then a healthy primary looks like one that has lost its lease.
    async fn await_first_renewal(&self, cluster: &ClusterName) {
        let is_known = || {
            let view = self.source.view();
            let Some(observed) = view.clusters.get(cluster) else { return true };
            let primary_reports = observed.observations.members.values().any(|o| {
                matches!(o.report.condition, MemberCondition::Primary(_))
                    && view.now.since(o.at) <= REPORT_TTL
            });
            observed.lease_age.is_some() || !primary_reports
        };
        poll_until(POLL_INTERVAL, REPORT_TTL, || is_known().then_some(())).await;
    }

    pub(crate) async fn switchover(
        &self,
        request: v1::SwitchoverRequest,
    ) -> Result<v1::SwitchoverResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let requested = request::target(&request.target)?;
        let by = request::requested_by(&request.requested_by)?;
        let wait = request.wait.then_some(request::wait(request.timeout_ms)?);
        let at = request::future_time(request.at_unix_ms, self.source.wall())?;
        let fingerprint = v1::SwitchoverRequest { wait: false, timeout_ms: 0, ..request.clone() };
        let token = request::token(&request.request_id, "switchover", &fingerprint)?;
        let state = self.confirmed_state().await?;
        let committed = find_cluster(&state, &cluster)?;
        if let Some(started) =
            self.replay_request(&cluster, committed, token.as_ref(), wait).await?
        {
            let (target, operation) = (started.target.clone(), Some(started));
            return Ok(v1::SwitchoverResponse { operation, target, ..Default::default() });
        }
        request::check_epoch(request.expect_epoch, committed)?;
        if let Some(at) = at {
            check_scheduled_switchover(&request, requested.as_ref(), committed)?;
            let target = requested.as_ref().map(ToString::to_string).unwrap_or_default();
            let unlogged_tables = self.observations_of(&cluster).unlogged_tables(committed);
            let mut response =
                v1::SwitchoverResponse { target, unlogged_tables, ..Default::default() };
            if !request.dry_run {
                let what = ScheduledAction::Switchover { target: requested };
                response.operation = Some(self.schedule(cluster, at, what, by, token).await?);
            }
            return Ok(response);
        }

        self.await_reports(&cluster, requested.as_ref()).await;
        let view = self.source.view();
        let observed =
            view.clusters.get(&cluster).map(|c| c.observations.clone()).unwrap_or_default();
        let slots = match request.accept_slot_loss {
            true => SlotPolicy::AllowLoss,
            false => SlotPolicy::Required,
        };
        let checked =
            plan::check_switchover_with(committed, &observed, requested.as_ref(), slots, view.now);
        let missing_slots = |target: &MemberName| -> Vec<String> {
            let missing_slots = plan::slots_missing_on(committed, &observed, target, view.now);
            missing_slots.iter().map(|slot| slot.name.clone()).collect()
        };
        let lease_age = view.clusters.get(&cluster).and_then(|c| c.lease_age);
        let live =
            LiveStatus { state: committed, observations: &observed, lease_age, now: view.now };
        let failover_forecast =
            crate::convert::failover_forecast(&live).filter(|_| request.dry_run);
        let target = match checked {
            Ok(target) => target,
            Err(problems) if request.dry_run => {
                let lacked_slots = requested.as_ref().map(missing_slots).unwrap_or_default();
                let target = requested.map(|t| t.to_string()).unwrap_or_default();
                let problems = problems.iter().map(check_message).collect();
                let operation = None;
                return Ok(v1::SwitchoverResponse {
                    operation,
                    target,
                    problems,
                    lacked_slots,
                    clients: None,
                    failover_forecast,
                    unlogged_tables: observed.unlogged_tables(committed),
                });
            }
            Err(problems) => return Err(Error::Checks(problems)),
        };
        let clients = match request.dry_run {
            true => Some(self.clients_of(&cluster, committed).await),
            false => None,
        };
        let mut response = v1::SwitchoverResponse {
            operation: None,
            target: target.to_string(),
            problems: Vec::new(),
            lacked_slots: missing_slots(&target),
            unlogged_tables: observed.unlogged_tables(committed),
            clients,
            failover_forecast,
        };
        if !request.dry_run {
            let change = Change::StartSwitchover {
                expect_epoch: committed.epoch,
                target,
                by: by.clone(),
                requires_slots: slots.is_rechecked(state.level),
            };
            let started = v1::Operation {
                kind: v1::OperationKind::Switchover.into(),
                target: response.target.clone(),
                requested_by: by,
                epoch: committed.epoch.0,
                ..Default::default()
            };
            response.operation = Some(self.start(cluster, change, started, wait, token).await?);
        }
        Ok(response)
    }

    pub(crate) async fn failover(
        &self,
        request: v1::FailoverRequest,
    ) -> Result<v1::FailoverResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let target: Option<MemberName> = request::target(&request.target)?;
        let by = request::requested_by(&request.requested_by)?;
        let wait = request.wait.then_some(request::wait(request.timeout_ms)?);
        let accept_data_loss = request.accept_data_loss;
        if accept_data_loss {
            auth::require_role(Role::Admin, "accepting data loss")?;
        }
        let primary_is_down = request.primary_is_down;
        if primary_is_down {
            auth::require_role(Role::Admin, "declaring the primary down")?;
        }
        // A retry may reach a leader of an earlier release, which drops `expect_epoch`.
        let fingerprint =
            v1::FailoverRequest { wait: false, timeout_ms: 0, expect_epoch: 0, ..request.clone() };
        let token = request::token(&request.request_id, "failover", &fingerprint)?;
        let state = self.confirmed_state().await?;
        if primary_is_down && state.level < FeatureLevel::THIRD {
            return Err(AccessError::OutdatedNodes.into());
        }
        let committed = find_cluster(&state, &cluster)?;
        if let Some(started) =
            self.replay_request(&cluster, committed, token.as_ref(), wait).await?
        {
            let (target, operation) = (started.target.clone(), Some(started));
            return Ok(v1::FailoverResponse { operation, target, ..Default::default() });
        }
        request::check_epoch(request.expect_epoch, committed)?;

        self.await_reports(&cluster, None).await;
        self.await_first_renewal(&cluster).await;
        let view = self.source.view();
        let observed = view.clusters.get(&cluster).cloned().unwrap_or_default();
        let mut response = v1::FailoverResponse {
            operation: None,
            target: target.as_ref().map(ToString::to_string).unwrap_or_default(),
            problems: Vec::new(),
        };
        let checked = plan::check_failover(
            committed,
            &observed.observations,
            observed.lease_age,
            target.as_ref(),
            // The statement replaces the failsafe witnesses, and is false if the primary is healthy.
            accept_data_loss && !primary_is_down,
            view.now,
        );
        response.problems = report_or_refuse(checked, request.dry_run)?;
        if !request.dry_run {
            let started = v1::Operation {
                kind: v1::OperationKind::Failover.into(),
                target: response.target.clone(),
                accept_data_loss,
                requested_by: by.clone(),
                epoch: committed.epoch.0,
                ..Default::default()
            };
            let change = Change::StartFailover {
                expect_epoch: committed.epoch,
                target,
                accept_data_loss,
                primary_is_down,
                by,
            };
            response.operation = Some(self.start(cluster, change, started, wait, token).await?);
        }
        Ok(response)
    }

    /// Returns the operation that an earlier request with the same idempotency token started, if
    /// any.
    pub(crate) async fn replay_request(
        &self,
        cluster: &ClusterName,
        committed: &ClusterState,
        token: Option<&RequestToken>,
        wait: Option<Duration>,
    ) -> Result<Option<v1::Operation>, Error> {
        let completed = committed.completed_request(token)?;
        let Some(id) = completed.and_then(|completed| completed.operation) else { return Ok(None) };
        let started = convert::find_operation(cluster, committed, None, id);
        let started = started.ok_or_else(|| Error::NoOperation { cluster: cluster.clone(), id })?;
        Ok(Some(match wait {
            None => started,
            Some(limit) => self.await_operation(cluster, started, limit).await,
        }))
    }

    /// Starts an operation, such as a switchover, by proposing `change` through Raft. `started`
    /// holds the fields of the response that are known in advance.
    pub(crate) async fn start(
        &self,
        cluster: ClusterName,
        change: Change,
        started: v1::Operation,
        wait: Option<Duration>,
        token: Option<RequestToken>,
    ) -> Result<v1::Operation, Error> {
        let at = self.source.wall();
        let id = self.apply(cluster.clone(), change, token).await?.ok_or(Error::NoEffect)?;
        // The state that this node publishes may lag slightly behind the reply.
        let started = v1::Operation {
            id,
            cluster: cluster.to_string(),
            started_unix_ms: at.0,
            state: v1::OperationState::Running.into(),
            ..started
        };
        Ok(match wait {
            None => started,
            Some(limit) => self.await_operation(&cluster, started, limit).await,
        })
    }

    /// Proposes a change and returns the ID of the operation that it started, if any. A token makes
    /// the change idempotent.
    pub(crate) async fn apply(
        &self,
        cluster: ClusterName,
        change: Change,
        token: Option<RequestToken>,
    ) -> Result<Option<u64>, Error> {
        // Versions below this feature level cannot decode a token.
        let supports_tokens = self.source.view().state.level >= FeatureLevel::SECOND;
        let change = match token.filter(|_| supports_tokens) {
            Some(token) => Change::Requested { token, change: Box::new(change) },
            None => change,
        };
        let command = Command { cluster, at: self.source.wall(), change };
        match with_timeout(PROPOSAL_TIMEOUT, self.source.propose(command)).await {
            None => Err(Error::UnknownOutcome),
            Some(Err(error)) => Err(error.into()),
            Some(Ok(CommandReply::Rejected(rejection))) => Err(rejection.into()),
            Some(Ok(CommandReply::Applied { operation })) => Ok(operation),
            Some(Ok(CommandReply::Nothing)) => Ok(None),
        }
    }

    /// Waits up to `limit` for an operation to finish and returns its latest state. The node need
    /// not remain the leader.
    async fn await_operation(
        &self,
        cluster: &ClusterName,
        started: v1::Operation,
        limit: Duration,
    ) -> v1::Operation {
        let mut view = self.source.watch_view();
        let mut shutdown = self.shutdown.clone();
        let mut latest = started;
        let running = i32::from(v1::OperationState::Running);
        let end = async {
            loop {
                let state = view.borrow_and_update().state.clone();
                let found = state
                    .cluster(cluster)
                    .and_then(|c| convert::find_operation(cluster, c, None, latest.id));
                if let Some(operation) = found {
                    latest = operation;
                }
                if latest.state != running {
                    return;
                }
                tokio::select! {
                    () = await_shutdown(&mut shutdown) => return,
                    changed = view.changed() => if changed.is_err() { return },
                }
            }
        };
        let _ = with_timeout(limit, end).await;
        self.await_writes(cluster, &latest).await;
        latest
    }

    /// Waits until the primary that a completed operation installed accepts writes. The operation
    /// completes in the Raft log first, and a caller may connect as soon as it hears of that.
    pub(crate) async fn await_writes(&self, cluster: &ClusterName, operation: &v1::Operation) {
        let Ok(primary) = MemberName::new(&*operation.primary) else { return };
        let is_opening = || {
            let view = self.source.view();
            let observed = view.clusters.get(cluster)?.observations.members.get(&primary)?;
            let is_current = view.state.cluster(cluster)?.active_primary() == Some(&primary)
                && view.now.since(observed.at) <= REPORT_TTL;
            Some(is_current && observed.report.service.opening)
        };
        let is_open = || (is_opening() != Some(true)).then_some(());
        poll_until(WRITES_POLL_INTERVAL, WRITES_TIMEOUT, is_open).await;
    }
}

/// Fails unless this node is the leader.
pub(crate) fn require_leader(view: &NodeView) -> Result<(), Error> {
    match &view.leadership {
        leadership if leadership.is_leader => Ok(()),
        leadership => Err(Error::NotLeader { leader: leadership.leader.clone() }),
    }
}

/// Handles the problems found by an operation's preliminary checks: returns them in a dry run, and
/// refuses the operation otherwise.
pub(crate) fn report_or_refuse(
    checked: Result<(), Vec<OperationProblem>>,
    dry_run: bool,
) -> Result<Vec<v1::Check>, Error> {
    match checked {
        Err(problems) if !dry_run => Err(Error::Checks(problems)),
        checked => Ok(checked.err().iter().flatten().map(check_message).collect()),
    }
}

pub(crate) fn check_message(problem: &OperationProblem) -> v1::Check {
    v1::Check { rule: problem.rule().name.to_owned(), message: problem.to_string() }
}

fn check_scheduled_switchover(
    request: &v1::SwitchoverRequest,
    requested: Option<&MemberName>,
    committed: &ClusterState,
) -> Result<(), Error> {
    if request.accept_slot_loss {
        return Err(Error::Field {
            field: "accept_slot_loss",
            value: "true".to_owned(),
            problem: "cannot be used with a scheduled switchover".to_owned(),
        });
    }
    if let Some(unknown) = requested.filter(|m| !committed.members.contains_key(*m)) {
        return Err(Error::Checks(vec![OperationProblem::UnknownMember(unknown.clone())]));
    }
    Ok(())
}
