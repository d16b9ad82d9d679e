//! Switchover and failover calls, and the steps that all operations share: check, propose, and
//! optionally wait for completion.

use std::sync::Arc;
use std::time::Duration;

use quorate_domain::access::Role;
use quorate_domain::command::Change;
use quorate_domain::level::Level;
use quorate_domain::observation::Condition;
use quorate_domain::operation::Later;
use quorate_domain::plan::{self, OperationProblem, Slots};
use quorate_domain::token::Token;
use quorate_domain::view::View;
use quorate_domain::{ClusterState, Command, ControlState, Reply};
use quorate_pb::v1;
use quorate_types::{ClusterName, MemberName};
use tokio::sync::watch::Receiver;

use crate::error::Error;
use crate::source::Source;
use crate::status::find;
use crate::timer::{found, within};
use crate::watch::stopped;
use crate::{convert, gate, request};

/// Timeout of a Raft read barrier, which needs one round trip to a quorum.
const BARRIER_MAX: Duration = Duration::from_secs(3);
/// Timeout of a proposal. After it, the outcome is unknown.
pub(super) const PROPOSAL_MAX: Duration = Duration::from_secs(5);

/// Poll interval while waiting for members' reports.
pub(super) const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Handlers of the calls that change state or need a linearizable read.
#[derive(Clone)]
pub(super) struct Operations {
    pub(super) source: Arc<dyn Source>,
    pub(super) shutdown: Receiver<bool>,
}

impl Operations {
    /// Returns the state after confirming, during this call, that this node is the leader.
    pub(super) async fn confirmed(&self) -> Result<Arc<ControlState>, Error> {
        led_here(&self.source.view())?;
        let late = || Error::Unavailable {
            why: "the other controllers do not confirm that this node still leads".to_owned(),
        };
        match within(BARRIER_MAX, self.source.read_barrier()).await {
            // A read barrier changes nothing, so its outcome cannot be unknown.
            None | Some(Err(crate::ProposeError::Unknown)) => Err(late()),
            Some(result) => {
                result?;
                Ok(self.source.view().state.clone())
            }
        }
    }

    /// Waits until the leader's observations are usable.
    ///
    /// First waits for every member's first report: a newly elected leader has none, which does not
    /// mean that they are down, and leadership moves automatically soon after a change of primary.
    /// Also waits for a fresh report of the member `about`, because a late report does not mean
    /// that it is unreachable. Finally waits for standbys that are reconnecting.
    pub(super) async fn informed(&self, cluster: &ClusterName, about: Option<&MemberName>) {
        let known = || {
            let view = self.source.view();
            let seen = view.clusters.get(cluster).map(|c| &c.observations.members);
            let Some((seen, state)) = seen.zip(view.state.cluster(cluster)) else { return false };
            let reports = |m: &MemberName| {
                !state.members.contains_key(m)
                    || seen.get(m).is_some_and(|o| view.now.since(o.at) <= plan::FRESH)
            };
            let heard = state.members.keys().all(|m| seen.contains_key(m));
            (heard || view.now.since(view.leadership.since) > plan::FRESH)
                && about.is_none_or(reports)
        };
        found(LOOK_EVERY, plan::FRESH, || known().then_some(())).await;

        let connected = || {
            let view = self.source.view();
            let both = view.clusters.get(cluster).zip(view.state.cluster(cluster));
            !both.is_some_and(|(seen, state)| {
                plan::standby_is_reconnecting(state, &seen.observations, view.now)
            })
        };
        found(LOOK_EVERY, plan::RECONNECT_GRACE, || connected().then_some(())).await;
    }

    /// Waits until a new leader has seen a renewal of a primary that reports. Until then a healthy
    /// primary looks like one that has lost its lease.
    async fn first_renewal(&self, cluster: &ClusterName) {
        let is_known = || {
            let view = self.source.view();
            let Some(seen) = view.clusters.get(cluster) else { return true };
            let primary_reports = seen.observations.members.values().any(|o| {
                matches!(o.report.condition, Condition::Primary(_))
                    && view.now.since(o.at) <= plan::FRESH
            });
            seen.lease_age.is_some() || !primary_reports
        };
        found(LOOK_EVERY, plan::FRESH, || is_known().then_some(())).await;
    }

    pub(super) async fn switchover(
        &self,
        request: v1::SwitchoverRequest,
    ) -> Result<v1::SwitchoverResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let wanted = request::target(&request.target)?;
        let by = request::requested_by(&request.requested_by)?;
        let wait = request.wait.then_some(request::wait(request.timeout_ms)?);
        let at = request::later(request.at_unix_ms, self.source.wall())?;
        let asked = v1::SwitchoverRequest { wait: false, timeout_ms: 0, ..request.clone() };
        let token = request::token(&request.request_id, "switchover", &asked)?;
        let state = self.confirmed().await?;
        let agreed = find(&state, &cluster)?;
        if let Some(begun) = self.repeated(&cluster, agreed, token.as_ref(), wait).await? {
            let (target, operation) = (begun.target.clone(), Some(begun));
            return Ok(v1::SwitchoverResponse { operation, target, ..Default::default() });
        }
        request::epoch(request.expect_epoch, agreed)?;
        if let Some(at) = at {
            if request.accept_slot_loss {
                return Err(Error::Field {
                    field: "accept_slot_loss",
                    value: "true".to_owned(),
                    problem: "is for a switchover that begins now".to_owned(),
                });
            }
            if let Some(unknown) = wanted.as_ref().filter(|m| !agreed.members.contains_key(*m)) {
                return Err(Error::Checks(vec![OperationProblem::UnknownMember(unknown.clone())]));
            }
            let target = wanted.as_ref().map(ToString::to_string).unwrap_or_default();
            let unlogged_tables = self.seen(&cluster).unlogged_tables(agreed);
            let mut answer =
                v1::SwitchoverResponse { target, unlogged_tables, ..Default::default() };
            if !request.dry_run {
                let what = Later::Switchover { target: wanted };
                answer.operation = Some(self.schedule(cluster, at, what, by, token).await?);
            }
            return Ok(answer);
        }

        self.informed(&cluster, wanted.as_ref()).await;
        let view = self.source.view();
        let seen = view.clusters.get(&cluster).map(|c| c.observations.clone()).unwrap_or_default();
        let slots = match request.accept_slot_loss {
            true => Slots::GivenUp,
            false => Slots::Needed,
        };
        let checked = plan::switchover_check_with(agreed, &seen, wanted.as_ref(), slots, view.now);
        let lacked = |target: &MemberName| -> Vec<String> {
            let lacked = plan::lacked_slots(agreed, &seen, target, view.now);
            lacked.iter().map(|slot| slot.name.clone()).collect()
        };
        let target = match checked {
            Ok(target) => target,
            Err(problems) if request.dry_run => {
                let lacked_slots = wanted.as_ref().map(lacked).unwrap_or_default();
                let target = wanted.map(|t| t.to_string()).unwrap_or_default();
                let problems = problems.iter().map(check).collect();
                let operation = None;
                return Ok(v1::SwitchoverResponse {
                    operation,
                    target,
                    problems,
                    lacked_slots,
                    clients: None,
                    unlogged_tables: seen.unlogged_tables(agreed),
                });
            }
            Err(problems) => return Err(Error::Checks(problems)),
        };
        let clients = match request.dry_run {
            true => Some(self.clients_of(&cluster, agreed).await),
            false => None,
        };
        let mut answer = v1::SwitchoverResponse {
            operation: None,
            target: target.to_string(),
            problems: Vec::new(),
            lacked_slots: lacked(&target),
            unlogged_tables: seen.unlogged_tables(agreed),
            clients,
        };
        if !request.dry_run {
            let change =
                Change::StartSwitchover { expect_epoch: agreed.epoch, target, by: by.clone() };
            let begun = v1::Operation {
                kind: v1::OperationKind::Switchover.into(),
                target: answer.target.clone(),
                requested_by: by,
                epoch: agreed.epoch.0,
                ..Default::default()
            };
            answer.operation = Some(self.start(cluster, change, begun, wait, token).await?);
        }
        Ok(answer)
    }

    pub(super) async fn failover(
        &self,
        request: v1::FailoverRequest,
    ) -> Result<v1::FailoverResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let target: Option<MemberName> = request::target(&request.target)?;
        let by = request::requested_by(&request.requested_by)?;
        let wait = request.wait.then_some(request::wait(request.timeout_ms)?);
        let accept_data_loss = request.accept_data_loss;
        if accept_data_loss {
            gate::demand(Role::Admin, "to accept the loss of data")?;
        }
        let asked = v1::FailoverRequest { wait: false, timeout_ms: 0, ..request.clone() };
        let token = request::token(&request.request_id, "failover", &asked)?;
        let state = self.confirmed().await?;
        let agreed = find(&state, &cluster)?;
        if let Some(begun) = self.repeated(&cluster, agreed, token.as_ref(), wait).await? {
            let (target, operation) = (begun.target.clone(), Some(begun));
            return Ok(v1::FailoverResponse { operation, target, ..Default::default() });
        }

        self.informed(&cluster, None).await;
        self.first_renewal(&cluster).await;
        let view = self.source.view();
        let seen = view.clusters.get(&cluster).cloned().unwrap_or_default();
        let mut answer = v1::FailoverResponse {
            operation: None,
            target: target.as_ref().map(ToString::to_string).unwrap_or_default(),
            problems: Vec::new(),
        };
        let checked = plan::failover_check(
            agreed,
            &seen.observations,
            seen.lease_age,
            target.as_ref(),
            accept_data_loss,
            view.now,
        );
        answer.problems = allowed(checked, request.dry_run)?;
        if !request.dry_run {
            let begun = v1::Operation {
                kind: v1::OperationKind::Failover.into(),
                target: answer.target.clone(),
                accept_data_loss,
                requested_by: by.clone(),
                epoch: agreed.epoch.0,
                ..Default::default()
            };
            let change =
                Change::StartFailover { expect_epoch: agreed.epoch, target, accept_data_loss, by };
            answer.operation = Some(self.start(cluster, change, begun, wait, token).await?);
        }
        Ok(answer)
    }

    /// Returns the operation that an earlier request with the same token started, if any.
    pub(super) async fn repeated(
        &self,
        cluster: &ClusterName,
        agreed: &ClusterState,
        token: Option<&Token>,
        wait: Option<Duration>,
    ) -> Result<Option<v1::Operation>, Error> {
        let known = agreed.answered(token)?;
        let Some(id) = known.and_then(|known| known.operation) else { return Ok(None) };
        let begun = convert::find_operation(cluster, agreed, None, id);
        let begun = begun.ok_or_else(|| Error::NoOperation { cluster: cluster.clone(), id })?;
        Ok(Some(match wait {
            None => begun,
            Some(limit) => self.follow(cluster, begun, limit).await,
        }))
    }

    /// Proposes the change that starts an operation. The given message holds the fields that are
    /// known in advance.
    pub(super) async fn start(
        &self,
        cluster: ClusterName,
        change: Change,
        begun: v1::Operation,
        wait: Option<Duration>,
        token: Option<Token>,
    ) -> Result<v1::Operation, Error> {
        let at = self.source.wall();
        let id = self.apply(cluster.clone(), change, token).await?.ok_or(Error::NoEffect)?;
        // The state that this node publishes may lag slightly behind the reply.
        let begun = v1::Operation {
            id,
            cluster: cluster.to_string(),
            started_unix_ms: at.0,
            state: v1::OperationState::Running.into(),
            ..begun
        };
        Ok(match wait {
            None => begun,
            Some(limit) => self.follow(&cluster, begun, limit).await,
        })
    }

    /// Proposes a change and returns the ID of the operation that it started, if any. A token makes
    /// the change idempotent.
    pub(super) async fn apply(
        &self,
        cluster: ClusterName,
        change: Change,
        token: Option<Token>,
    ) -> Result<Option<u64>, Error> {
        // Versions below this feature level cannot decode a token.
        let known = self.source.view().state.level >= Level::SECOND;
        let change = match token.filter(|_| known) {
            Some(token) => Change::Requested { token, change: Box::new(change) },
            None => change,
        };
        let command = Command { cluster, at: self.source.wall(), change };
        match within(PROPOSAL_MAX, self.source.propose(command)).await {
            None => Err(Error::UnknownOutcome),
            Some(Err(error)) => Err(error.into()),
            Some(Ok(Reply::Rejected(rejection))) => Err(rejection.into()),
            Some(Ok(Reply::Applied { operation })) => Ok(operation),
            Some(Ok(Reply::Nothing)) => Ok(None),
        }
    }

    /// Waits up to `limit` for an operation to finish and returns its latest state. The node need
    /// not remain the leader.
    async fn follow(
        &self,
        cluster: &ClusterName,
        begun: v1::Operation,
        limit: Duration,
    ) -> v1::Operation {
        let mut view = self.source.follow();
        let mut shutdown = self.shutdown.clone();
        let mut known = begun;
        let running = i32::from(v1::OperationState::Running);
        let end = async {
            loop {
                let state = view.borrow_and_update().state.clone();
                let found = state
                    .cluster(cluster)
                    .and_then(|c| convert::find_operation(cluster, c, None, known.id));
                if let Some(operation) = found {
                    known = operation;
                }
                if known.state != running {
                    return;
                }
                tokio::select! {
                    () = stopped(&mut shutdown) => return,
                    changed = view.changed() => if changed.is_err() { return },
                }
            }
        };
        let _ = within(limit, end).await;
        known
    }
}

/// Fails unless this node is the leader.
pub(super) fn led_here(view: &View) -> Result<(), Error> {
    match &view.leadership {
        leadership if leadership.is_leader => Ok(()),
        leadership => Err(Error::NotLeader { leader: leadership.leader.clone() }),
    }
}

/// Returns an operation's problems in a dry run, and refuses the operation otherwise.
pub(super) fn allowed(
    checked: Result<(), Vec<OperationProblem>>,
    dry_run: bool,
) -> Result<Vec<v1::Check>, Error> {
    match checked {
        Err(problems) if !dry_run => Err(Error::Checks(problems)),
        checked => Ok(checked.err().iter().flatten().map(check).collect()),
    }
}

pub(super) fn check(problem: &OperationProblem) -> v1::Check {
    v1::Check { rule: problem.rule().name.to_owned(), message: problem.to_string() }
}
