//! API calls for restart, reload, reinitialization, restore, pause and resume, and for listing and
//! canceling operations. Changes are checked, then proposed.

use std::time::Duration;

use quorate_domain::command::Change;
use quorate_domain::observation::Observations;
use quorate_domain::operation::{Later, Restart};
use quorate_domain::plan::{self, OperationProblem};
use quorate_domain::token::Token;
use quorate_pb::v1;
use quorate_types::{ClusterName, MemberName, WallMillis};

use crate::error::Error;
use crate::operate::{LOOK_EVERY, Operations, allowed, check};
use crate::status::find;
use crate::timer::found;
use crate::{convert, request};

/// Time for members to report which settings await a restart.
const SETTINGS_MAX: Duration = Duration::from_secs(5);

impl Operations {
    /// Returns the leader's observations of a cluster.
    pub(super) fn seen(&self, cluster: &ClusterName) -> Observations {
        let view = self.source.view();
        view.clusters.get(cluster).map(|c| c.observations.clone()).unwrap_or_default()
    }

    pub(super) async fn restart(
        &self,
        request: v1::RestartRequest,
    ) -> Result<v1::RestartResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let member = request::member_or_all(&request.member)?;
        let by = request::requested_by(&request.requested_by)?;
        let wait = request.wait.then_some(request::wait(request.timeout_ms)?);
        let deadline_ms = request::deadline(request.deadline_ms)?;
        let at = request::later(request.at_unix_ms, self.source.wall())?;
        let asked = v1::RestartRequest { wait: false, timeout_ms: 0, ..request.clone() };
        let token = request::token(&request.request_id, "restart", &asked)?;
        if member.is_some() && request.pending_only {
            return Err(Error::Field {
                field: "pending_only",
                value: "true".to_owned(),
                problem: "it chooses among all members: name none".to_owned(),
            });
        }
        let (pending_only, in_place) = (request.pending_only, request.in_place);
        let state = self.confirmed().await?;
        let agreed = find(&state, &cluster)?;
        let begun = self.repeated(&cluster, agreed, token.as_ref(), wait).await?;
        if begun.is_some() {
            return Ok(v1::RestartResponse { operation: begun, ..Default::default() });
        }
        request::epoch(request.expect_epoch, agreed)?;
        let mut answer = v1::RestartResponse::default();
        if let Some(at) = at {
            if let Some(unknown) = member.as_ref().filter(|m| !agreed.members.contains_key(*m)) {
                return Err(Error::Checks(vec![OperationProblem::UnknownMember(unknown.clone())]));
            }
            answer.members = member.iter().map(ToString::to_string).collect();
            if !request.dry_run {
                let what = Later::Restart { member, pending_only, in_place };
                answer.operation = Some(self.schedule(cluster, at, what, by, token).await?);
            }
            return Ok(answer);
        }
        self.informed(&cluster, member.as_ref()).await;
        if member.is_none() && pending_only {
            self.settings_known(&cluster).await;
        }
        let now = self.source.view().now;
        let seen = self.seen(&cluster);
        let checked =
            plan::restart_check(agreed, &seen, member.as_ref(), pending_only, in_place, now);
        let restart = match checked {
            Ok(restart) => restart,
            Err(problems) if request.dry_run => {
                answer.problems = problems.iter().map(check).collect();
                return Ok(answer);
            }
            Err(problems) => return Err(Error::Checks(problems)),
        };
        let (kind, about) = match &restart {
            Restart::Member { member, .. } => (v1::OperationKind::Restart, member.to_string()),
            Restart::Primary { member } => (v1::OperationKind::RestartPrimary, member.to_string()),
            Restart::Rolling { .. } => (v1::OperationKind::RollingRestart, String::new()),
        };
        answer.members = match &restart {
            Restart::Rolling { guards } => guards.keys().map(ToString::to_string).collect(),
            _ => vec![about.clone()],
        };
        if agreed
            .active_primary()
            .is_some_and(|primary| answer.members.contains(&primary.to_string()))
        {
            answer.unlogged_tables = seen.unlogged_tables(agreed);
        }
        if !request.dry_run {
            let expect_epoch = agreed.epoch;
            let begun = v1::Operation {
                kind: kind.into(),
                member: about,
                requested_by: by.clone(),
                epoch: expect_epoch.0,
                deadline_ms,
                ..Default::default()
            };
            let change = Change::StartRestart { expect_epoch, restart, deadline_ms, by };
            answer.operation = Some(self.start(cluster, change, begun, wait, token).await?);
        }
        Ok(answer)
    }

    /// Waits until the members have reported which restarts a recent spec change requires.
    async fn settings_known(&self, cluster: &ClusterName) {
        let known = || {
            let view = self.source.view();
            let seen = view.clusters.get(cluster).zip(view.state.cluster(cluster));
            seen.is_none_or(|(c, state)| plan::settings_are_known(state, &c.observations, view.now))
        };
        found(LOOK_EVERY, SETTINGS_MAX, || known().then_some(())).await;
    }

    /// Schedules an operation for later.
    pub(super) async fn schedule(
        &self,
        cluster: ClusterName,
        at: WallMillis,
        what: Later,
        by: String,
        token: Option<Token>,
    ) -> Result<v1::Operation, Error> {
        let begun = v1::Operation {
            kind: v1::OperationKind::Scheduled.into(),
            scheduled_unix_ms: at.0,
            requested_by: by.clone(),
            ..Default::default()
        };
        let change = Change::Schedule { at, what, by };
        let begun = self.start(cluster.clone(), change, begun, None, token).await?;
        let state = self.source.view().state.clone();
        let known = state.cluster(&cluster);
        let told = known.and_then(|c| convert::find_operation(&cluster, c, None, begun.id));
        Ok(told.unwrap_or(v1::Operation {
            state: v1::OperationState::Scheduled.into(),
            started_unix_ms: 0,
            ..begun
        }))
    }

    pub(super) async fn reload(
        &self,
        request: v1::ReloadRequest,
    ) -> Result<v1::ReloadResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let member = request::member_or_all(&request.member)?;
        let by = request::requested_by(&request.requested_by)?;
        let token = request::token(&request.request_id, "reload", &request)?;
        let state = self.confirmed().await?;
        let agreed = find(&state, &cluster)?;
        // Each member gets its own operation, and therefore its own request token.
        let token_of = |member: &MemberName| {
            token.clone().map(|t| Token { id: format!("{}/{member}", t.id), ..t })
        };
        let members = match member {
            Some(member) => vec![member],
            None => agreed.members.keys().cloned().collect(),
        };
        // All or nothing: foreseeable refusals are raised before the first operation starts.
        let mut problems = Vec::new();
        for member in &members {
            let known = agreed.answered(token_of(member).as_ref())?;
            match agreed.jobs.get(member) {
                _ if known.is_some() => {}
                _ if !agreed.members.contains_key(member) => {
                    problems.push(OperationProblem::UnknownMember(member.clone()));
                }
                Some(job) => {
                    problems.push(OperationProblem::Busy { member: member.clone(), id: job.id });
                }
                None => {}
            }
        }
        if !problems.is_empty() {
            return Err(Error::Checks(problems));
        }
        let mut operations = Vec::new();
        for member in members {
            let begun = v1::Operation {
                kind: v1::OperationKind::Reload.into(),
                member: member.to_string(),
                requested_by: by.clone(),
                epoch: agreed.epoch.0,
                ..Default::default()
            };
            let token = token_of(&member);
            let change = Change::StartReload { member, by: by.clone() };
            operations.push(self.start(cluster.clone(), change, begun, None, token).await?);
        }
        Ok(v1::ReloadResponse { operations })
    }

    pub(super) async fn reinitialise(
        &self,
        request: v1::ReinitialiseRequest,
    ) -> Result<v1::ReinitialiseResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let member = request::member(&request.member)?;
        let by = request::requested_by(&request.requested_by)?;
        let wait = request.wait.then_some(request::wait(request.timeout_ms)?);
        let deadline_ms = request::deadline(request.deadline_ms)?;
        let asked = v1::ReinitialiseRequest { wait: false, timeout_ms: 0, ..request.clone() };
        let token = request::token(&request.request_id, "reinitialise", &asked)?;
        let state = self.confirmed().await?;
        let agreed = find(&state, &cluster)?;
        let begun = self.repeated(&cluster, agreed, token.as_ref(), wait).await?;
        if begun.is_some() {
            return Ok(v1::ReinitialiseResponse { operation: begun, problems: Vec::new() });
        }
        self.informed(&cluster, Some(&member)).await;
        let now = self.source.view().now;
        let mut answer = v1::ReinitialiseResponse::default();
        let checked = plan::reinitialise_check(agreed, &self.seen(&cluster), &member, now);
        answer.problems = allowed(checked, request.dry_run)?;
        if !request.dry_run {
            let expect_epoch = agreed.epoch;
            let begun = v1::Operation {
                kind: v1::OperationKind::Reinitialise.into(),
                member: member.to_string(),
                requested_by: by.clone(),
                epoch: expect_epoch.0,
                deadline_ms,
                ..Default::default()
            };
            let change = Change::StartReinitialise { expect_epoch, member, deadline_ms, by };
            answer.operation = Some(self.start(cluster, change, begun, wait, token).await?);
        }
        Ok(answer)
    }

    pub(super) async fn restore(
        &self,
        request: v1::RestoreRequest,
    ) -> Result<v1::RestoreResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let member = request::member(&request.member)?;
        let by = request::requested_by(&request.requested_by)?;
        let wait = request.wait.then_some(request::wait(request.timeout_ms)?);
        let asked = v1::RestoreRequest { wait: false, timeout_ms: 0, ..request.clone() };
        let token = request::token(&request.request_id, "restore", &asked)?;
        let state = self.confirmed().await?;
        let agreed = find(&state, &cluster)?;
        let begun = self.repeated(&cluster, agreed, token.as_ref(), wait).await?;
        if begun.is_some() {
            return Ok(v1::RestoreResponse { operation: begun, problems: Vec::new() });
        }
        self.informed(&cluster, Some(&member)).await;
        let now = self.source.view().now;
        let mut answer = v1::RestoreResponse::default();
        let checked = plan::restore_check(agreed, &self.seen(&cluster), &member, state.level, now);
        answer.problems = allowed(checked, request.dry_run)?;
        if !request.dry_run {
            let expect_epoch = agreed.epoch;
            let begun = v1::Operation {
                kind: v1::OperationKind::Restore.into(),
                member: member.to_string(),
                requested_by: by.clone(),
                epoch: expect_epoch.0,
                ..Default::default()
            };
            let change = Change::StartRestore { expect_epoch, member, by };
            answer.operation = Some(self.start(cluster, change, begun, wait, token).await?);
        }
        Ok(answer)
    }

    pub(super) async fn pause(&self, request: v1::PauseRequest) -> Result<(), Error> {
        let cluster = request::cluster(&request.cluster)?;
        let by = request::requested_by(&request.requested_by)?;
        let until = request::later(request.until_unix_ms, self.source.wall())?;
        let token = request::token(&request.request_id, "pause", &request)?;
        request::epoch(request.expect_epoch, find(&*self.confirmed().await?, &cluster)?)?;
        self.apply(cluster, Change::Pause { until, by }, token).await.map(drop)
    }

    pub(super) async fn resume(&self, request: v1::ResumeRequest) -> Result<(), Error> {
        let cluster = request::cluster(&request.cluster)?;
        let by = request::requested_by(&request.requested_by)?;
        let token = request::token(&request.request_id, "resume", &request)?;
        request::epoch(request.expect_epoch, find(&*self.confirmed().await?, &cluster)?)?;
        self.apply(cluster, Change::Resume { over: None, by }, token).await.map(drop)
    }

    pub(super) async fn operations(
        &self,
        request: v1::ListOperationsRequest,
    ) -> Result<v1::ListOperationsResponse, Error> {
        let name = request::cluster(&request.cluster)?;
        let state = self.confirmed().await?;
        let cluster = find(&state, &name)?;
        let seen = self.seen(&name);
        let operations = convert::operations(&name, cluster, Some(&seen), request.ended);
        Ok(v1::ListOperationsResponse { operations })
    }

    pub(super) async fn operation(
        &self,
        request: v1::GetOperationRequest,
    ) -> Result<v1::Operation, Error> {
        let name = request::cluster(&request.cluster)?;
        let state = self.confirmed().await?;
        let cluster = find(&state, &name)?;
        let seen = self.seen(&name);
        let found = match request.operation {
            0 => convert::latest_operation(&name, cluster, Some(&seen)),
            id => convert::find_operation(&name, cluster, Some(&seen), id),
        };
        found.ok_or(Error::NoOperation { cluster: name, id: request.operation })
    }

    pub(super) async fn cancel(
        &self,
        request: v1::CancelOperationRequest,
    ) -> Result<v1::Operation, Error> {
        let name = request::cluster(&request.cluster)?;
        let by = request::requested_by(&request.requested_by)?;
        let id = request.operation;
        let token = request::token(&request.request_id, "cancel", &request)?;
        let state = self.confirmed().await?;
        let before = convert::find_operation(&name, find(&state, &name)?, None, id)
            .ok_or(Error::NoOperation { cluster: name.clone(), id })?;
        self.apply(name.clone(), Change::CancelOperation { operation: id, by }, token).await?;
        let state = self.source.view().state.clone();
        let after = state.cluster(&name).and_then(|c| convert::find_operation(&name, c, None, id));
        let cancelled = v1::OperationState::Cancelled.into();
        Ok(after.unwrap_or(v1::Operation { state: cancelled, ..before }))
    }
}
