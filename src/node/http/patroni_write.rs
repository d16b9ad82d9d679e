//! Carries out Patroni's write requests through the gRPC API, with the caller's token.

mod config;
mod member;
mod primary;

use std::sync::Arc;
use std::time::Duration;

use quorate_api::InProcessClient;
use quorate_domain::state::ClusterState;
use quorate_domain::status::view::NodeView;
use quorate_host::watch::Receiver;
use quorate_http::HttpResponse;
use quorate_http::patroni_write::{WriteAction, WriteExecutor, WriteRequest, reply};
use quorate_pb::v1::control_plane_client::ControlPlaneClient;
use quorate_pb::{details, v1};
use quorate_types::{ClusterName, MemberName, WallMillis, hex};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Response, Status};

/// Timeout of one API call, including the wait for a Raft leader.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum wait for this node to learn of a committed change.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);

/// A response. An error ends the request early.
type Outcome = Result<HttpResponse, HttpResponse>;

pub(super) fn executor(api: InProcessClient, view: Receiver<Arc<NodeView>>) -> WriteExecutor {
    Arc::new(move |request| {
        // A request of several steps must complete even if its client disconnects.
        let task = tokio::spawn(execute(api.clone(), view.clone(), request));
        Box::pin(async move {
            let outcome = task.await.unwrap_or_else(|error| Err(reply(500, error.to_string())));
            outcome.unwrap_or_else(|refusal| refusal)
        })
    })
}

async fn execute(
    api: InProcessClient,
    view: Receiver<Arc<NodeView>>,
    request: WriteRequest,
) -> Outcome {
    let WriteRequest { action, member, token, caller } = request;
    let (by, _) = api.token_holder(&token).map_err(|error| reply(401, error.to_string()))?;
    let api = api.with_token(&token, caller.address).map_err(refusal)?.repeatable();
    let (cluster, member) = match member {
        Some((cluster, member)) => (cluster, Some(member)),
        None => (only_cluster(&view.get())?, None),
    };
    let session = WriteSession { api, view, cluster, member, by };
    match action {
        WriteAction::Switchover { leader, candidate, at } => {
            session.switchover(&leader, candidate.unwrap_or_default(), at).await
        }
        WriteAction::Failover { candidate } => session.failover(candidate).await,
        WriteAction::CancelSwitchover => session.cancel_switchover().await,
        WriteAction::Restart(options) => session.restart(&options).await,
        WriteAction::CancelRestart => session.cancel_restart().await,
        WriteAction::Reload => session.reload().await,
        WriteAction::Reinitialize { force } => session.reinitialize(force).await,
        WriteAction::Configure(patch) => session.configure(&patch).await,
    }
}

/// Returns the cluster that a request to a node without members refers to.
fn only_cluster(view: &NodeView) -> Result<ClusterName, HttpResponse> {
    let mut clusters = view.state.clusters.keys();
    match (clusters.next(), clusters.next()) {
        (Some(only), None) => Ok(only.clone()),
        _ => Err(no_member()),
    }
}

fn no_member() -> HttpResponse {
    reply(503, "this node has no member: send the request to the HTTP port of a member")
}

/// The caller and the subject of one request.
struct WriteSession {
    api: InProcessClient,
    view: Receiver<Arc<NodeView>>,
    cluster: ClusterName,
    member: Option<MemberName>,
    /// Name of the caller's token.
    by: String,
}

impl WriteSession {
    /// Makes an API call at the Raft leader, and repeats it while there is none. A change must
    /// therefore have a request ID or an expected revision.
    async fn call<R: Clone, T, F, Fut>(&self, request: R, call: F) -> Result<T, Status>
    where
        F: Fn(ControlPlaneClient<InProcessClient>, R) -> Fut + Copy,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = Instant::now() + CALL_TIMEOUT;
        let last_attempt = deadline - CALL_TIMEOUT / 2;
        loop {
            match timeout_at(deadline, self.api.at_leader(request.clone(), call)).await {
                Ok(Err(status))
                    if status.code() == Code::Unavailable && Instant::now() < last_attempt => {}
                Ok(result) => return result.map(Response::into_inner),
                Err(_) => {
                    return Err(Status::deadline_exceeded(
                        "the Raft leader did not respond; the request may still be carried out",
                    ));
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the cluster's committed status.
    async fn status(&self) -> Result<v1::Cluster, HttpResponse> {
        let cluster = self.cluster.to_string();
        let request = v1::GetStatusRequest { cluster, linearizable: true, glance: false };
        let response = self.call(request, |mut api, r| async move { api.get_status(r).await });
        let status = response.await.map_err(refusal)?.status.unwrap_or_default();
        Ok(status.clusters.into_iter().next().unwrap_or_default())
    }

    /// Waits up to `limit` for an operation to finish, and returns its last known state. The Raft
    /// leader may change meanwhile.
    async fn follow(&self, started: Option<v1::Operation>, limit: Duration) -> v1::Operation {
        let (mut latest, deadline) = (started.unwrap_or_default(), Instant::now() + limit);
        while latest.state() == v1::OperationState::Running && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            let request =
                v1::GetOperationRequest { cluster: self.cluster.to_string(), operation: latest.id };
            let call = self.call(request, |mut api, r| async move { api.get_operation(r).await });
            if let Ok(Ok(response)) = timeout_at(deadline, call).await {
                latest = response.operation.unwrap_or(latest);
            }
        }
        latest
    }

    async fn cancel(&self, operation: u64) -> Result<(), HttpResponse> {
        let request = v1::CancelOperationRequest {
            cluster: self.cluster.to_string(),
            operation,
            requested_by: self.by.clone(),
            request_id: request_id()?,
        };
        let call = self.call(request, |mut api, r| async move { api.cancel_operation(r).await });
        call.await.map_err(refusal)?;
        self.await_cluster(|state| !state.scheduled.contains_key(&operation)).await;
        Ok(())
    }

    async fn await_scheduled(&self, scheduled: Option<v1::Operation>) {
        let id = scheduled.unwrap_or_default().id;
        self.await_cluster(|state| state.next_operation > id).await;
    }

    /// Like [`Self::await_view`], for the agent's copy of the cluster, which `GET` requests show.
    async fn await_cluster(&self, condition: impl Fn(&ClusterState) -> bool) {
        self.await_view(|view| {
            let state = view.agent.as_ref().and_then(|a| a.snapshot.clusters.get(&self.cluster));
            state.is_none_or(|state| condition(state))
        })
        .await;
    }

    /// Waits briefly until this node's view meets a condition, so that the caller's next request
    /// sees its change.
    async fn await_view(&self, condition: impl Fn(&NodeView) -> bool) {
        let deadline = Instant::now() + PROPAGATION_TIMEOUT;
        while !condition(&self.view.get()) && Instant::now() < deadline {
            sleep(POLL_INTERVAL / 5).await;
        }
    }

    /// Returns the start of a scheduled `action` for the API, or 0 for now.
    fn start_time(&self, at: Option<WallMillis>, action: &str) -> Result<u64, HttpResponse> {
        match at {
            Some(at) if at <= self.api.wall() => {
                Err(reply(422, format!("Cannot schedule {action} in the past")))
            }
            at => Ok(at.map_or(0, |at| at.0)),
        }
    }
}

/// Returns an ID under which the API applies a repeated call only once.
fn request_id() -> Result<String, HttpResponse> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|error| reply(500, format!("could not generate a request ID: {error}")))?;
    Ok(hex::encode(bytes))
}

fn has_rule(status: &Status, rule: &str) -> bool {
    details::decode(status.details()).iter().any(|info| info.rule == rule)
}

/// Converts an API error to a response.
fn refusal(status: Status) -> HttpResponse {
    let error = super::web_ui::ui_error_from_status(&status);
    match error.hint.is_empty() || error.message.contains(&error.hint) {
        true => reply(error.status, error.message),
        false => reply(error.status, format!("{}\nHint: {}", error.message, error.hint)),
    }
}

/// Converts an API error to a response. A failed precondition gets the status code and first line
/// that Patroni has for it, followed by the reason.
fn refusal_as(code: u16, summary: &str, status: Status) -> HttpResponse {
    let is_precondition =
        matches!(status.code(), Code::FailedPrecondition | Code::Aborted | Code::NotFound);
    match refusal(status) {
        response if is_precondition => reply(code, format!("{summary}\n{}", response.body)),
        response => response,
    }
}
