//! `POST /restart`, `DELETE /restart`, `POST /reload` and `POST /reinitialize`, which apply to the
//! member whose port receives them.

use quorate_domain::status::local_member::LocalMember;
use quorate_domain::status::view::NodeView;
use quorate_http::HttpResponse;
use quorate_http::patroni_write::{RestartOptions, RestartRole, WAIT_MAX, reply};
use quorate_pb::v1;

use super::{CALL_TIMEOUT, Outcome, WriteSession, no_member, refusal_as, request_id};

impl WriteSession {
    pub(super) async fn restart(&self, options: &RestartOptions) -> Outcome {
        let (member, at_unix_ms) = (self.member_name()?, self.start_time(options.at, "restart")?);
        let status = self.status().await?;
        if options.at.is_some() && status.paused.is_some() {
            return Err(reply(500, "Can't schedule restart in the paused state"));
        }
        if options.at.is_some() && !scheduled_restarts(&status, &member).is_empty() {
            return Err(reply(409, "Another restart is already scheduled"));
        }
        if options.pending_only {
            // The member may not have loaded a parameter that was just changed.
            self.await_view(|view| {
                let local = self.local_member(view);
                local.is_some_and(|local| local.report.settings.revision >= status.spec_revision)
            })
            .await;
        }
        let view = self.view.get();
        let local = self
            .local_member(&view)
            .ok_or_else(|| reply(503, format!("the status of member {member} is not known yet")))?;
        if !options.matches(local, status.primary == member) {
            return Err(reply(503, "restart conditions are not satisfied"));
        }
        if let Some(job) = running_job(&status, &member).filter(|_| options.at.is_none()) {
            return Err(in_progress(job));
        }
        let request = v1::RestartRequest {
            cluster: self.cluster.to_string(),
            member,
            in_place: options.role != Some(RestartRole::Replica),
            at_unix_ms,
            expect_epoch: if options.role.is_some() { status.epoch } else { 0 },
            requested_by: self.by.clone(),
            request_id: request_id()?,
            ..Default::default()
        };
        let call = self.call(request, |mut api, r| async move { api.restart(r).await });
        let started = call.await.map_err(|s| refusal_as(503, "restart failed", s))?.operation;
        if options.at.is_some() {
            self.await_scheduled(started).await;
            return Ok(reply(202, "Restart scheduled"));
        }
        let limit = options.timeout.unwrap_or(WAIT_MAX).min(WAIT_MAX);
        let operation = self.follow(started, limit).await;
        match operation.state() {
            v1::OperationState::Done => {}
            v1::OperationState::Running => return Err(reply(503, "postgres is still starting")),
            _ => return Err(reply(503, format!("restart failed\n{}", operation.failure))),
        }
        self.await_view(|view| {
            let local = self.local_member(view);
            local.is_some_and(|local| local.responsive && local.report.settings.pending.is_empty())
        })
        .await;
        Ok(reply(200, "restarted successfully"))
    }

    pub(super) async fn cancel_restart(&self) -> Outcome {
        let member = self.member_name()?;
        let scheduled = scheduled_restarts(&self.status().await?, &member);
        if scheduled.is_empty() {
            return Err(reply(404, "no restarts are scheduled"));
        }
        for operation in scheduled {
            self.cancel(operation).await?;
        }
        Ok(reply(200, "scheduled restart deleted"))
    }

    pub(super) async fn reload(&self) -> Outcome {
        let request = v1::ReloadRequest {
            cluster: self.cluster.to_string(),
            member: self.member_name()?,
            requested_by: self.by.clone(),
            request_id: request_id()?,
        };
        let call = self.call(request, |mut api, r| async move { api.reload(r).await });
        let mut started = call.await.map_err(|s| refusal_as(503, "reload failed", s))?.operations;
        // A member runs one operation at a time, so the caller's next request would be refused.
        let operation = self.follow(started.pop(), CALL_TIMEOUT / 2).await;
        match operation.state() {
            v1::OperationState::Failed => {
                Err(reply(503, format!("reload failed\n{}", operation.failure)))
            }
            _ => Ok(reply(202, "reload scheduled")),
        }
    }

    pub(super) async fn reinitialize(&self, force: bool) -> Outcome {
        let member = self.member_name()?;
        let status = self.status().await?;
        if status.primary.is_empty() {
            return Err(reply(503, "Cluster has no leader, can not reinitialize"));
        }
        if status.primary == member {
            return Err(reply(503, "I am the leader, can not reinitialize"));
        }
        match running_job(&status, &member) {
            Some(job) if force && status.paused.is_none() => self.cancel(job.id).await?,
            Some(job) => return Err(in_progress(job)),
            None => {}
        }
        let request = v1::ReinitialiseRequest {
            cluster: self.cluster.to_string(),
            member,
            requested_by: self.by.clone(),
            request_id: request_id()?,
            ..Default::default()
        };
        let call = self.call(request, |mut api, r| async move { api.reinitialise(r).await });
        call.await.map_err(|status| refusal_as(503, "can not reinitialize", status))?;
        Ok(reply(200, "reinitialize started"))
    }

    fn member_name(&self) -> Result<String, HttpResponse> {
        self.member.as_ref().map(ToString::to_string).ok_or_else(no_member)
    }

    fn local_member<'a>(&self, view: &'a NodeView) -> Option<&'a LocalMember> {
        let mut members = view.agent.as_ref()?.members.iter();
        members.find(|m| m.cluster == self.cluster && Some(&m.name) == self.member.as_ref())
    }
}

fn scheduled_restarts(cluster: &v1::Cluster, member: &str) -> Vec<u64> {
    cluster.scheduled.iter().filter(|o| o.member == member).map(|o| o.id).collect()
}

fn running_job<'a>(cluster: &'a v1::Cluster, member: &str) -> Option<&'a v1::Operation> {
    cluster.jobs.iter().chain(&cluster.operation).find(|job| job.member == member)
}

fn in_progress(job: &v1::Operation) -> HttpResponse {
    let action = match job.kind() {
        v1::OperationKind::Reinitialise => "reinitialize",
        v1::OperationKind::Reload => "reload",
        _ => "restart",
    };
    reply(503, format!("{action} already in progress"))
}
