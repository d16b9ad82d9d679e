//! API calls for restart, reload, reinitialization, restore, pause and resume, and for listing and
//! canceling operations. Changes are checked, then proposed.

use std::time::Duration;

use quorate_domain::plan::{self, OperationProblem};
use quorate_domain::spec::preload_libraries::check_for_older_data;
use quorate_domain::state::command::Change;
use quorate_domain::state::observation::Observations;
use quorate_domain::state::operation::{Restart, ScheduledAction};
use quorate_domain::state::request_token::RequestToken;
use quorate_pb::v1;
use quorate_types::{ClusterName, MemberName, WallMillis};

use crate::error::Error;
use crate::handlers::operations::{Operations, POLL_INTERVAL, check_message, report_or_refuse};
use crate::handlers::status::find_cluster;
use crate::timer::poll_until;
use crate::{convert, request};

/// Time that an API call waits for the members to report which changed settings require a restart.
const SETTINGS_REPORT_TIMEOUT: Duration = Duration::from_secs(5);

impl Operations {
    /// Returns the leader's observations of a cluster.
    pub(crate) fn observations_of(&self, cluster: &ClusterName) -> Observations {
        let view = self.source.view();
        view.clusters.get(cluster).map(|c| c.observations.clone()).unwrap_or_default()
    }

    pub(crate) async fn restart(
        &self,
        request: v1::RestartRequest,
    ) -> Result<v1::RestartResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let member = request::member_or_all(&request.member)?;
        let by = request::requested_by(&request.requested_by)?;
        let wait = request.wait.then_some(request::wait(request.timeout_ms)?);
        let deadline_ms = request::deadline(request.deadline_ms)?;
        let at = request::future_time(request.at_unix_ms, self.source.wall())?;
        let fingerprint = v1::RestartRequest { wait: false, timeout_ms: 0, ..request.clone() };
        let token = request::token(&request.request_id, "restart", &fingerprint)?;
        if member.is_some() && request.pending_only {
            return Err(Error::Field {
                field: "pending_only",
                value: "true".to_owned(),
                problem: "cannot be combined with a member name".to_owned(),
            });
        }
        let (pending_only, in_place) = (request.pending_only, request.in_place);
        let state = self.confirmed_state().await?;
        let committed = find_cluster(&state, &cluster)?;
        let started = self.replay_request(&cluster, committed, token.as_ref(), wait).await?;
        if started.is_some() {
            return Ok(v1::RestartResponse { operation: started, ..Default::default() });
        }
        request::check_epoch(request.expect_epoch, committed)?;
        let mut response = v1::RestartResponse::default();
        if let Some(at) = at {
            if let Some(unknown) = member.as_ref().filter(|m| !committed.members.contains_key(*m)) {
                return Err(Error::Checks(vec![OperationProblem::UnknownMember(unknown.clone())]));
            }
            response.members = member.iter().map(ToString::to_string).collect();
            if !request.dry_run {
                let what = ScheduledAction::Restart { member, pending_only, in_place };
                response.operation = Some(self.schedule(cluster, at, what, by, token).await?);
            }
            return Ok(response);
        }
        self.await_reports(&cluster, member.as_ref()).await;
        if member.is_none() && pending_only {
            self.await_settings_reports(&cluster).await;
        }
        let now = self.source.view().now;
        let observed = self.observations_of(&cluster);
        let checked =
            plan::check_restart(committed, &observed, member.as_ref(), pending_only, in_place, now);
        let restart = match checked {
            Ok(restart) => restart,
            Err(problems) if request.dry_run => {
                response.problems = problems.iter().map(check_message).collect();
                return Ok(response);
            }
            Err(problems) => return Err(Error::Checks(problems)),
        };
        let (kind, about) = match &restart {
            Restart::Member { member, .. } => (v1::OperationKind::Restart, member.to_string()),
            Restart::Primary { member } => (v1::OperationKind::RestartPrimary, member.to_string()),
            Restart::Rolling { .. } => (v1::OperationKind::RollingRestart, String::new()),
        };
        response.members = match &restart {
            Restart::Rolling { guards } => guards.keys().map(ToString::to_string).collect(),
            _ => vec![about.clone()],
        };
        if let Some(primary) = committed.active_primary()
            && response.members.contains(&primary.to_string())
        {
            let stays_primary = matches!(restart, Restart::Primary { .. })
                || committed.members.iter().all(|(name, m)| name == primary || !m.is_promotable());
            let keeps = observed.members.get(primary).is_some_and(|o| o.report.keeps_unlogged);
            if !(stays_primary && keeps) {
                response.unlogged_tables = observed.unlogged_tables(committed);
            }
        }
        if !request.dry_run {
            let expect_epoch = committed.epoch;
            let started = v1::Operation {
                kind: kind.into(),
                member: about,
                requested_by: by.clone(),
                epoch: expect_epoch.0,
                deadline_ms,
                ..Default::default()
            };
            let change = Change::StartRestart { expect_epoch, restart, deadline_ms, by };
            response.operation = Some(self.start(cluster, change, started, wait, token).await?);
        }
        Ok(response)
    }

    /// Waits until the members have reported which restarts a recent change of the cluster
    /// configuration requires.
    async fn await_settings_reports(&self, cluster: &ClusterName) {
        let known = || {
            let view = self.source.view();
            let observed = view.clusters.get(cluster).zip(view.state.cluster(cluster));
            observed
                .is_none_or(|(c, state)| plan::settings_are_known(state, &c.observations, view.now))
        };
        poll_until(POLL_INTERVAL, SETTINGS_REPORT_TIMEOUT, || known().then_some(())).await;
    }

    /// Schedules an operation for later.
    pub(crate) async fn schedule(
        &self,
        cluster: ClusterName,
        at: WallMillis,
        what: ScheduledAction,
        by: String,
        token: Option<RequestToken>,
    ) -> Result<v1::Operation, Error> {
        let started = v1::Operation {
            kind: v1::OperationKind::Scheduled.into(),
            scheduled_unix_ms: at.0,
            requested_by: by.clone(),
            ..Default::default()
        };
        let change = Change::Schedule { at, what, by };
        let started = self.start(cluster.clone(), change, started, None, token).await?;
        let state = self.source.view().state.clone();
        let known = state.cluster(&cluster);
        let stored = known.and_then(|c| convert::find_operation(&cluster, c, None, started.id));
        Ok(stored.unwrap_or(v1::Operation {
            state: v1::OperationState::Scheduled.into(),
            started_unix_ms: 0,
            ..started
        }))
    }

    pub(crate) async fn reload(
        &self,
        request: v1::ReloadRequest,
    ) -> Result<v1::ReloadResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let member = request::member_or_all(&request.member)?;
        let by = request::requested_by(&request.requested_by)?;
        let token = request::token(&request.request_id, "reload", &request)?;
        let state = self.confirmed_state().await?;
        let committed = find_cluster(&state, &cluster)?;
        // Each member gets its own operation, and therefore its own request token.
        let token_of = |member: &MemberName| {
            token.clone().map(|t| RequestToken { id: format!("{}/{member}", t.id), ..t })
        };
        let members = match member {
            Some(member) => vec![member],
            None => committed.members.keys().cloned().collect(),
        };
        // All or nothing: foreseeable refusals are raised before the first operation starts.
        let mut problems = Vec::new();
        for member in &members {
            let known = committed.completed_request(token_of(member).as_ref())?;
            match committed.jobs.get(member) {
                _ if known.is_some() => {}
                _ if !committed.members.contains_key(member) => {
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
            let started = v1::Operation {
                kind: v1::OperationKind::Reload.into(),
                member: member.to_string(),
                requested_by: by.clone(),
                epoch: committed.epoch.0,
                ..Default::default()
            };
            let token = token_of(&member);
            let change = Change::StartReload { member, by: by.clone() };
            operations.push(self.start(cluster.clone(), change, started, None, token).await?);
        }
        Ok(v1::ReloadResponse { operations })
    }

    pub(crate) async fn reinitialize(
        &self,
        request: v1::ReinitialiseRequest,
    ) -> Result<v1::ReinitialiseResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let member = request::member(&request.member)?;
        let by = request::requested_by(&request.requested_by)?;
        let wait = request.wait.then_some(request::wait(request.timeout_ms)?);
        let deadline_ms = request::deadline(request.deadline_ms)?;
        let fingerprint = v1::ReinitialiseRequest { wait: false, timeout_ms: 0, ..request.clone() };
        let token = request::token(&request.request_id, "reinitialise", &fingerprint)?;
        let state = self.confirmed_state().await?;
        let committed = find_cluster(&state, &cluster)?;
        let started = self.replay_request(&cluster, committed, token.as_ref(), wait).await?;
        if started.is_some() {
            return Ok(v1::ReinitialiseResponse { operation: started, problems: Vec::new() });
        }
        self.await_reports(&cluster, Some(&member)).await;
        let now = self.source.view().now;
        let mut response = v1::ReinitialiseResponse::default();
        let checked =
            plan::check_reinitialize(committed, &self.observations_of(&cluster), &member, now);
        response.problems = report_or_refuse(checked, request.dry_run)?;
        if !request.dry_run {
            let expect_epoch = committed.epoch;
            let started = v1::Operation {
                kind: v1::OperationKind::Reinitialise.into(),
                member: member.to_string(),
                requested_by: by.clone(),
                epoch: expect_epoch.0,
                deadline_ms,
                ..Default::default()
            };
            let change = Change::StartReinitialise { expect_epoch, member, deadline_ms, by };
            response.operation = Some(self.start(cluster, change, started, wait, token).await?);
        }
        Ok(response)
    }

    pub(crate) async fn restore(
        &self,
        request: v1::RestoreRequest,
    ) -> Result<v1::RestoreResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let member = request::member(&request.member)?;
        let by = request::requested_by(&request.requested_by)?;
        let wait = request.wait.then_some(request::wait(request.timeout_ms)?);
        let fingerprint = v1::RestoreRequest { wait: false, timeout_ms: 0, ..request.clone() };
        let token = request::token(&request.request_id, "restore", &fingerprint)?;
        let state = self.confirmed_state().await?;
        let committed = find_cluster(&state, &cluster)?;
        let started = self.replay_request(&cluster, committed, token.as_ref(), wait).await?;
        if started.is_some() {
            return Ok(v1::RestoreResponse { operation: started, problems: Vec::new() });
        }
        request::check_epoch(request.expect_epoch, committed)?;
        check_for_older_data(&committed.spec.parameters).map_err(|p| Error::Spec(vec![p]))?;
        self.await_reports(&cluster, Some(&member)).await;
        let now = self.source.view().now;
        let mut response = v1::RestoreResponse::default();
        let checked = plan::check_restore(
            committed,
            &self.observations_of(&cluster),
            &member,
            state.level,
            now,
        );
        response.problems = report_or_refuse(checked, request.dry_run)?;
        if !request.dry_run {
            let expect_epoch = committed.epoch;
            let started = v1::Operation {
                kind: v1::OperationKind::Restore.into(),
                member: member.to_string(),
                requested_by: by.clone(),
                epoch: expect_epoch.0,
                ..Default::default()
            };
            let change = Change::StartRestore { expect_epoch, member, by };
            response.operation = Some(self.start(cluster, change, started, wait, token).await?);
        }
        Ok(response)
    }

    pub(crate) async fn pause(&self, request: v1::PauseRequest) -> Result<(), Error> {
        let cluster = request::cluster(&request.cluster)?;
        let by = request::requested_by(&request.requested_by)?;
        let until = request::future_time(request.until_unix_ms, self.source.wall())?;
        let token = request::token(&request.request_id, "pause", &request)?;
        request::check_epoch(
            request.expect_epoch,
            find_cluster(&*self.confirmed_state().await?, &cluster)?,
        )?;
        self.apply(cluster, Change::Pause { until, by }, token).await.map(drop)
    }

    pub(crate) async fn resume(&self, request: v1::ResumeRequest) -> Result<(), Error> {
        let cluster = request::cluster(&request.cluster)?;
        let by = request::requested_by(&request.requested_by)?;
        let token = request::token(&request.request_id, "resume", &request)?;
        request::check_epoch(
            request.expect_epoch,
            find_cluster(&*self.confirmed_state().await?, &cluster)?,
        )?;
        self.apply(cluster, Change::Resume { over: None, by }, token).await.map(drop)
    }

    pub(crate) async fn operations(
        &self,
        request: v1::ListOperationsRequest,
    ) -> Result<v1::ListOperationsResponse, Error> {
        let name = request::cluster(&request.cluster)?;
        let state = self.confirmed_state().await?;
        let cluster = find_cluster(&state, &name)?;
        let observed = self.observations_of(&name);
        let operations = convert::operations(&name, cluster, Some(&observed), request.ended);
        Ok(v1::ListOperationsResponse { operations })
    }

    pub(crate) async fn operation(
        &self,
        request: v1::GetOperationRequest,
    ) -> Result<v1::Operation, Error> {
        let name = request::cluster(&request.cluster)?;
        let state = self.confirmed_state().await?;
        let cluster = find_cluster(&state, &name)?;
        let observed = self.observations_of(&name);
        let found = match request.operation {
            0 => convert::latest_operation(&name, cluster, Some(&observed)),
            id => convert::find_operation(&name, cluster, Some(&observed), id),
        };
        let Some(operation) = found else {
            return Err(Error::NoOperation { cluster: name, id: request.operation });
        };
        self.await_writes(&name, &operation).await;
        Ok(operation)
    }

    pub(crate) async fn cancel(
        &self,
        request: v1::CancelOperationRequest,
    ) -> Result<v1::Operation, Error> {
        let name = request::cluster(&request.cluster)?;
        let by = request::requested_by(&request.requested_by)?;
        let id = request.operation;
        let token = request::token(&request.request_id, "cancel", &request)?;
        let state = self.confirmed_state().await?;
        let before = convert::find_operation(&name, find_cluster(&state, &name)?, None, id)
            .ok_or(Error::NoOperation { cluster: name.clone(), id })?;
        self.apply(name.clone(), Change::CancelOperation { operation: id, by }, token).await?;
        let state = self.source.view().state.clone();
        let after = state.cluster(&name).and_then(|c| convert::find_operation(&name, c, None, id));
        let cancelled = v1::OperationState::Cancelled.into();
        Ok(after.unwrap_or(v1::Operation { state: cancelled, ..before }))
    }
}
