//! `POST /switchover`, `DELETE /switchover` and `POST /failover`.

use std::time::Duration;

use quorate_http::HttpResponse;
use quorate_http::patroni_write::reply;
use quorate_pb::v1;
use quorate_types::WallMillis;

use super::{Outcome, WriteSession, has_rule, refusal_as, request_id};

/// Time after which the response says that the outcome is not known yet.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(90);

/// The words of Patroni's responses to one kind of request.
struct Wording {
    noun: &'static str,
    title: &'static str,
    past: &'static str,
    past_title: &'static str,
}

const SWITCHOVER: Wording =
    Wording { noun: "switchover", title: "Switchover", past: "switched", past_title: "Switched" };
const FAILOVER: Wording =
    Wording { noun: "failover", title: "Failover", past: "failed", past_title: "Failed" };

impl WriteSession {
    /// Switches over to `candidate`, or to the best standby if it is empty.
    pub(super) async fn switchover(
        &self,
        leader: &str,
        candidate: String,
        at: Option<WallMillis>,
    ) -> Outcome {
        let at_unix_ms = self.start_time(at, "switchover")?;
        let before = self.status().await?;
        if before.paused.is_some() && at.is_some() {
            return Err(reply(400, "Can't schedule switchover in the paused state"));
        }
        if before.primary != leader {
            return Err(reply(412, "leader name does not match"));
        }
        check_candidate(&before, &candidate)?;
        let started = self.start_switchover(&before, &candidate, at_unix_ms, &SWITCHOVER).await?;
        // Patroni keeps one switchover request, so a new one replaces a scheduled one.
        for earlier in scheduled_switchovers(&before) {
            if let Err(refusal) = self.cancel(earlier).await {
                tracing::warn!(operation = earlier, reason = %refusal.body, "could not cancel a replaced switchover");
            }
        }
        if at.is_none() {
            return self.promotion_outcome(started, &before, &candidate, &SWITCHOVER).await;
        }
        self.await_scheduled(started).await;
        Ok(reply(202, "Switchover scheduled"))
    }

    /// Promotes `candidate`, but never at the cost of an acknowledged commit.
    pub(super) async fn failover(&self, candidate: String) -> Outcome {
        let before = self.status().await?;
        check_candidate(&before, &candidate)?;
        let request = v1::FailoverRequest {
            cluster: self.cluster.to_string(),
            target: candidate.clone(),
            accept_data_loss: false,
            expect_epoch: before.epoch,
            requested_by: self.by.clone(),
            request_id: request_id()?,
            ..Default::default()
        };
        let call = self.call(request, |mut api, r| async move { api.failover(r).await });
        let started = match call.await {
            Ok(response) => response.operation,
            // Patroni also fails over from a healthy primary.
            Err(status) if has_rule(&status, "failover.primary-gone") => {
                self.start_switchover(&before, &candidate, 0, &FAILOVER).await?
            }
            Err(status) => return Err(not_possible(&FAILOVER, status)),
        };
        self.promotion_outcome(started, &before, &candidate, &FAILOVER).await
    }

    pub(super) async fn cancel_switchover(&self) -> Outcome {
        let scheduled = scheduled_switchovers(&self.status().await?);
        if scheduled.is_empty() {
            return Err(reply(404, "no switchover is scheduled"));
        }
        for operation in scheduled {
            self.cancel(operation).await?;
        }
        Ok(reply(200, "scheduled switchover deleted"))
    }

    async fn start_switchover(
        &self,
        before: &v1::Cluster,
        candidate: &str,
        at_unix_ms: u64,
        wording: &Wording,
    ) -> Result<Option<v1::Operation>, HttpResponse> {
        let request = v1::SwitchoverRequest {
            cluster: self.cluster.to_string(),
            target: candidate.to_owned(),
            at_unix_ms,
            // The primary that the caller named must still be the one that is demoted.
            expect_epoch: before.epoch,
            requested_by: self.by.clone(),
            request_id: request_id()?,
            ..Default::default()
        };
        let call = self.call(request, |mut api, r| async move { api.switchover(r).await });
        Ok(call.await.map_err(|status| not_possible(wording, status))?.operation)
    }

    async fn promotion_outcome(
        &self,
        started: Option<v1::Operation>,
        before: &v1::Cluster,
        candidate: &str,
        wording: &Wording,
    ) -> Outcome {
        let Wording { title, past, past_title, .. } = wording;
        let operation = self.follow(started, PROMOTION_TIMEOUT).await;
        let primary = match operation.state() {
            v1::OperationState::Done => operation.primary,
            v1::OperationState::Running => {
                let seconds = PROMOTION_TIMEOUT.as_secs();
                let text = "operation may still be in progress";
                return Err(reply(
                    503,
                    format!("{title} status unknown after {seconds} seconds; {text}"),
                ));
            }
            _ => match self.status().await?.primary {
                other if !other.is_empty() && other != before.primary => other,
                _ => return Err(reply(503, format!("{title} failed\n{}", operation.failure))),
            },
        };
        self.await_cluster(|state| {
            state.epoch.0 > before.epoch && state.active_primary().is_some()
        })
        .await;
        Ok(match candidate.is_empty() || candidate == primary {
            true => reply(200, format!("Successfully {past} over to \"{primary}\"")),
            false => {
                reply(200, format!("{past_title} over to \"{primary}\" instead of \"{candidate}\""))
            }
        })
    }
}

fn check_candidate(cluster: &v1::Cluster, candidate: &str) -> Result<(), HttpResponse> {
    match candidate.is_empty() || cluster.members.iter().any(|member| member.name == candidate) {
        true => Ok(()),
        // Patroni's spelling.
        false => Err(reply(412, "candidate does not exists")),
    }
}

fn not_possible(wording: &Wording, status: tonic::Status) -> HttpResponse {
    let reason = match has_rule(&status, "cluster.paused") {
        true => "the cluster is paused",
        false => "no good candidates have been found",
    };
    refusal_as(412, &format!("{} is not possible: {reason}", wording.noun), status)
}

fn scheduled_switchovers(cluster: &v1::Cluster) -> Vec<u64> {
    let switchovers =
        cluster.scheduled.iter().filter(|o| o.later() == v1::OperationKind::Switchover);
    switchovers.map(|operation| operation.id).collect()
}
