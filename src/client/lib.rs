//! Client of the control API that finds the leader automatically.
//!
//! It selects endpoints, retries calls and classifies errors. A read is retried until the deadline.
//! So is a change that the control plane deduplicates by request ID, which is applied once. Other
//! changes are sent only once.
//!
//! The client runs only over real sockets, so it uses tokio's timers and clock directly.

#![forbid(unsafe_code)]
#![allow(clippy::disallowed_methods)]

mod node_credentials;
mod route_stream;
mod route_watch;
mod transient;
mod upgrade;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use quorate_net::{CallerCredentials, Channel, DialOptions};
pub use quorate_net::{Holder, SOCKET};
use quorate_pb::v1::control_plane_client::ControlPlaneClient;
use quorate_pb::{details, v1};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Response, Status};

use crate::node_credentials::NodeCredentials;
pub use crate::route_stream::RouteStream;
pub use crate::route_watch::{RouteUpdate, RouteWatch};
pub use crate::transient::TRANSIENT_RULES;
use crate::transient::{Checked, RetryBudget};

/// Timeout for establishing one connection.
pub const CONNECT_MAX: Duration = Duration::from_secs(1);
/// Maximum wait for the response to one read before the next endpoint is tried.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum time that each endpoint gets when a call's timeout is divided among the endpoints.
const MIN_ENDPOINT_TIMEOUT: Duration = Duration::from_millis(300);
/// Delay before all endpoints are tried again.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
const OPERATION_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum response size in bytes; enough for the status of thousands of clusters.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Error metadata key that holds the leader's address.
const LEADER_HEADER: &str = "quorate-leader";

/// Message for an endpoint that accepts a connection but does not respond, possibly because it is
/// busy.
pub const NO_ANSWER: &str = "it did not answer in time";

/// A gRPC connection to the control API of one node.
pub type Connection = ControlPlaneClient<Channel>;

/// An error response from an endpoint.
#[derive(Debug, Clone)]
pub struct Refusal {
    /// The endpoint that responded, as `host:port`.
    pub endpoint: String,
    /// The gRPC status code.
    pub code: Code,
    /// The error message.
    pub message: String,
    /// Error details, one per problem. Empty if the response is not from a Quorate control plane.
    pub infos: Vec<v1::ErrorInfo>,
}

/// A control API endpoint that did not respond to a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Silence {
    /// The endpoint, as `host:port`.
    pub endpoint: String,
    /// Why the endpoint did not respond, phrased as a clause.
    pub why: String,
}

/// Error of a control API call.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An endpoint is not `host:port`.
    #[error("invalid endpoint {endpoint:?}: expected host:port")]
    BadEndpoint {
        /// The text that is not a valid `host:port` endpoint.
        endpoint: String,
    },
    /// None of the endpoints responded.
    #[error("could not reach any endpoint: {}", format_unreachable(.0))]
    Unreachable(Vec<Silence>),
    /// Endpoints responded, but no leader was found before the deadline.
    #[error("timed out waiting for a Raft leader; last response from {}: {}", .0.endpoint, .0.message)]
    NoLeader(Refusal),
    /// The request was refused. Nothing was changed.
    #[error("{}", .0.message)]
    Refused(Refusal),
    /// A change was sent, and it is unknown whether it takes effect.
    #[error("the outcome is unknown: {why}")]
    UnknownOutcome {
        /// Why the outcome of the change is unknown.
        why: String,
    },
}

fn format_unreachable(unreachable: &[Silence]) -> String {
    let each: Vec<String> =
        unreachable.iter().map(|s| format!("{} ({})", s.endpoint, s.why)).collect();
    each.join(", ")
}

/// Returns a copy of a cluster configuration in which the flags that older nodes omit when false
/// are explicitly set.
fn with_flags(spec: &Option<v1::ClusterSpec>) -> Option<v1::ClusterSpec> {
    let mut spec = spec.clone()?;
    spec.encryption_required.get_or_insert(false);
    spec.early_takeover.get_or_insert(false);
    Some(spec)
}

/// Determines whether a call may be retried after an ambiguous result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CallKind {
    Read,
    /// The call may be repeated like a read, but the leader can wait several seconds for reports
    /// before it responds: a dry run, or the repetition of a request with an ID.
    Check,
    Change,
    /// The call changes state and carries a request ID, so it may be retried once the control plane
    /// is known to deduplicate requests by ID.
    Once,
}

impl CallKind {
    /// An endpoint that accepts but never responds must leave time for the `others`.
    fn endpoint_deadline(self, deadline: Instant, is_leader: bool, others: usize) -> Instant {
        let now = Instant::now();
        let left = u32::try_from(others).unwrap_or(u32::MAX).saturating_add(2);
        let share = (deadline.saturating_duration_since(now) / left).max(MIN_ENDPOINT_TIMEOUT);
        match self {
            Self::Read => deadline.min(now + share),
            Self::Check | Self::Once if !is_leader => deadline.min(now + share),
            // If the leader hangs, the rest is for its successor.
            Self::Check => now + deadline.saturating_duration_since(now) / 4 * 3,
            Self::Once | Self::Change => deadline,
        }
    }
}

/// The API client's next step after an error from one endpoint.
enum NextStep {
    /// Retry the call on the Raft leader at this address.
    Follow(String),
    /// Retry the call on another endpoint.
    Other,
    /// The endpoint runs a version without this call. Another endpoint may be newer.
    Older(Refusal),
    /// The endpoint did not start the call because it is overloaded. Retry there after a delay.
    Busy(Refusal),
    /// Return this error to the caller.
    Stop(Error),
}

/// Separator in a relayed endpoint, between the local node's Unix socket and the address of the
/// node that is called through it.
const RELAY_SEPARATOR: &str = " for ";

/// Returns the endpoint for calling the node at `address` from a client that is connected to
/// `endpoint`. If `endpoint` is a Unix socket, the call is relayed through it, because the other
/// nodes cannot authenticate a local client.
pub fn beyond(endpoint: &str, address: &str) -> String {
    let socket = endpoint.split(RELAY_SEPARATOR).next().unwrap_or(endpoint);
    match socket.starts_with(SOCKET) {
        true => format!("{socket}{RELAY_SEPARATOR}{address}"),
        false => address.to_owned(),
    }
}

/// Returns the address of the node that answers calls to `endpoint`, which may be relayed through a
/// local Unix socket.
pub fn node_of(endpoint: &str) -> &str {
    endpoint.split_once(RELAY_SEPARATOR).map_or(endpoint, |(_, address)| address)
}

/// A control API client. It caches its connections and the last known leader.
#[derive(Debug, Clone)]
pub struct Client {
    endpoints: Vec<String>,
    /// Controllers that the leader has listed and `endpoints` lacks. They are tried last. Clones
    /// share them.
    discovered: watch::Sender<Vec<String>>,
    holder: Option<Holder>,
    node_credentials: Option<NodeCredentials>,
    /// Whether a closed API has refused this client, which therefore uses `node_credentials`.
    needs_node_credentials: bool,
    limit: Duration,
    patience: Duration,
    channels: BTreeMap<String, Channel>,
    leader: Option<String>,
    /// An endpoint that is not called, even if another names it as the leader.
    excluded: Option<String>,
    retry_budget: RetryBudget,
}

impl Client {
    /// Creates a client of the nodes at `endpoints`, each `host:port`. Each call times out after
    /// `limit`.
    pub fn new(endpoints: &[String], limit: Duration) -> Result<Self, Error> {
        for endpoint in endpoints {
            let bad = |_| Error::BadEndpoint { endpoint: endpoint.clone() };
            quorate_net::validate_address(endpoint).map_err(bad)?;
        }
        let endpoints = endpoints.to_vec();
        let (channels, operation_timeout) = (BTreeMap::new(), limit);
        Ok(Self {
            endpoints,
            discovered: watch::Sender::default(),
            holder: None,
            node_credentials: None,
            needs_node_credentials: false,
            limit,
            patience: operation_timeout,
            channels,
            leader: None,
            excluded: None,
            retry_budget: RetryBudget::default(),
        })
    }

    /// Sets how long to wait for an operation to finish. The default is the call timeout.
    pub fn patient(self, operation_timeout: Duration) -> Self {
        Self { patience: operation_timeout, ..self }
    }

    /// Sets the call timeout, keeping the connections and the known leader.
    pub fn with_limit(self, limit: Duration) -> Self {
        Self { limit, ..self }
    }

    /// Sets the credentials, if any, with which the client authenticates to the control API.
    pub fn holding(self, credentials: Option<Holder>) -> Self {
        Self { holder: credentials, ..self }
    }

    /// Sets a function that loads credentials for when a closed API refuses this client. It may
    /// block.
    #[doc(hidden)]
    #[must_use]
    pub fn or_holding(self, load: impl Fn() -> Option<Holder> + Send + Sync + 'static) -> Self {
        Self { node_credentials: Some(NodeCredentials(Arc::new(load))), ..self }
    }

    /// Returns a copy of this API client with its own connections and the call timeout `limit`.
    pub fn anew(&self, limit: Duration) -> Self {
        let Self { endpoints, holder: credentials, .. } = self.clone();
        let (channels, operation_timeout) = (BTreeMap::new(), limit);
        Self {
            endpoints,
            discovered: watch::Sender::default(),
            holder: credentials,
            node_credentials: self.node_credentials.clone(),
            needs_node_credentials: self.needs_node_credentials,
            limit,
            patience: operation_timeout,
            channels,
            leader: None,
            excluded: None,
            retry_budget: RetryBudget::default(),
        }
    }

    /// Returns an API client that uses this client's credentials but calls only `endpoint`.
    pub fn of_one(&self, endpoint: &str, limit: Duration) -> Self {
        Self { endpoints: vec![endpoint.to_owned()], ..self.anew(limit) }
    }

    /// Returns the configured endpoints.
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Remembers the controllers at `addresses`, so that a long-lived client still finds the leader
    /// after all its endpoints have moved or been replaced.
    pub fn remember_controllers(&self, addresses: impl Iterator<Item = String>) {
        let unlisted = addresses.filter(|address| !self.endpoints.contains(address));
        self.discovered.send_replace(unlisted.collect());
    }

    /// Makes a read-only call, retrying until the deadline.
    pub async fn read<T, F, Fut>(&mut self, call: F) -> Result<T, Error>
    where
        F: FnMut(Connection) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.call(CallKind::Read, Instant::now() + self.limit, call).await
    }

    /// Returns the status of a cluster, or of all if `cluster` is empty. The read is linearizable:
    /// the leader confirms its leadership first.
    pub async fn status(&mut self, cluster: &str) -> Result<v1::Status, Error> {
        let request =
            v1::GetStatusRequest { cluster: cluster.to_owned(), linearizable: true, glance: false };
        self.get_status(request).await
    }

    /// Returns the possibly stale status from any endpoint. Works without a leader.
    pub async fn status_of_any(&mut self, cluster: &str) -> Result<v1::Status, Error> {
        self.leader = None;
        let request = v1::GetStatusRequest {
            cluster: cluster.to_owned(),
            linearizable: false,
            glance: false,
        };
        self.get_status(request).await
    }

    async fn get_status(&mut self, request: v1::GetStatusRequest) -> Result<v1::Status, Error> {
        let call = |mut c: Connection, request| async move { c.get_status(request).await };
        let response = self.ask(true, &request, call).await?;
        Ok(response.status.unwrap_or_default())
    }

    /// Returns up to `limit` of a cluster's latest events, by a linearizable read from the leader.
    pub async fn history(
        &mut self,
        cluster: &str,
        limit: u32,
    ) -> Result<v1::HistoryResponse, Error> {
        self.read_history(cluster, limit, true).await
    }

    /// Returns up to `limit` of a cluster's latest events from any endpoint. The newest may be
    /// missing.
    pub async fn history_of_any(
        &mut self,
        cluster: &str,
        limit: u32,
    ) -> Result<v1::HistoryResponse, Error> {
        self.leader = None;
        self.read_history(cluster, limit, false).await
    }

    async fn read_history(
        &mut self,
        cluster: &str,
        limit: u32,
        linearizable: bool,
    ) -> Result<v1::HistoryResponse, Error> {
        let (cluster, after_event) = (cluster.to_owned(), 0);
        let request = v1::HistoryRequest { cluster, after_event, limit, linearizable };
        self.ask(true, &request, |mut c, request| async move { c.history(request).await }).await
    }

    /// Starts a switchover or runs its dry run. `request.wait` is ignored; see [`Client::follow`].
    /// If the response is lost the request is retried, and the operation starts only once.
    pub async fn switchover(
        &mut self,
        mut request: v1::SwitchoverRequest,
    ) -> Result<v1::SwitchoverResponse, Error> {
        request.wait = false;
        ensure_request_id(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.switchover(request).await };
        self.once(&request.cluster, request.dry_run, &request, call).await
    }

    /// Starts a manual failover or runs its dry run, like [`Client::switchover`].
    pub async fn failover(
        &mut self,
        mut request: v1::FailoverRequest,
    ) -> Result<v1::FailoverResponse, Error> {
        request.wait = false;
        ensure_request_id(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.failover(request).await };
        self.once(&request.cluster, request.dry_run, &request, call).await
    }

    /// Starts a restart or runs its dry run, like [`Client::switchover`].
    pub async fn restart(
        &mut self,
        mut request: v1::RestartRequest,
    ) -> Result<v1::RestartResponse, Error> {
        request.wait = false;
        ensure_request_id(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.restart(request).await };
        self.once(&request.cluster, request.dry_run, &request, call).await
    }

    /// Starts reinitializing a standby or runs the dry run, like [`Client::switchover`].
    pub async fn reinitialise(
        &mut self,
        mut request: v1::ReinitialiseRequest,
    ) -> Result<v1::ReinitialiseResponse, Error> {
        request.wait = false;
        ensure_request_id(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.reinitialise(request).await };
        self.once(&request.cluster, request.dry_run, &request, call).await
    }

    /// Starts the operation that replaces a cluster's data with restored data, or runs its dry run,
    /// like [`Client::switchover`].
    pub async fn restore(
        &mut self,
        mut request: v1::RestoreRequest,
    ) -> Result<v1::RestoreResponse, Error> {
        request.wait = false;
        ensure_request_id(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.restore(request).await };
        self.once(&request.cluster, request.dry_run, &request, call).await
    }

    /// Makes members reload their configuration.
    pub async fn reload(
        &mut self,
        mut request: v1::ReloadRequest,
    ) -> Result<v1::ReloadResponse, Error> {
        ensure_request_id(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.reload(request).await };
        self.once(&request.cluster, false, &request, call).await
    }

    /// Pauses automatic actions in a cluster, including failover.
    pub async fn pause(
        &mut self,
        mut request: v1::PauseRequest,
    ) -> Result<v1::PauseResponse, Error> {
        ensure_request_id(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.pause(request).await };
        self.once(&request.cluster, false, &request, call).await
    }

    /// Resumes a paused cluster.
    pub async fn resume(
        &mut self,
        mut request: v1::ResumeRequest,
    ) -> Result<v1::ResumeResponse, Error> {
        ensure_request_id(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.resume(request).await };
        self.once(&request.cluster, false, &request, call).await
    }

    /// Starts removing a member from its cluster, or runs the dry run.
    pub async fn remove_member(
        &mut self,
        mut request: v1::RemoveMemberRequest,
    ) -> Result<v1::RemoveMemberResponse, Error> {
        ensure_request_id(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.remove_member(request).await };
        self.once(&request.cluster, request.dry_run, &request, call).await
    }

    /// Allows the name of a removed member to be used again.
    pub async fn permit_member(
        &mut self,
        mut request: v1::PermitMemberRequest,
    ) -> Result<v1::PermitMemberResponse, Error> {
        ensure_request_id(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.permit_member(request).await };
        self.once(&request.cluster, false, &request, call).await
    }

    /// Adopts existing data as a cluster, or runs the dry run.
    pub async fn adopt_cluster(
        &mut self,
        request: &v1::AdoptClusterRequest,
    ) -> Result<v1::AdoptClusterResponse, Error> {
        let call = |mut c: Connection, request| async move { c.adopt_cluster(request).await };
        self.check_or_change(request.dry_run, request, call).await
    }

    /// Follows an external primary, or performs one step of a cutover. After an unknown outcome,
    /// the round in the cluster's status shows whether a step was applied.
    pub async fn change_source(
        &mut self,
        request: v1::ChangeSourceRequest,
    ) -> Result<v1::ChangeSourceResponse, Error> {
        let call = |mut c: Connection, request| async move { c.change_source(request).await };
        self.ask(request.dry_run, &request, call).await
    }

    /// Removes a cluster from the control plane, or runs the dry run.
    pub async fn remove_cluster(
        &mut self,
        request: &v1::RemoveClusterRequest,
    ) -> Result<v1::RemoveClusterResponse, Error> {
        let call = |mut c: Connection, request| async move { c.remove_cluster(request).await };
        self.check_or_change(request.dry_run, request, call).await
    }

    /// Lists running and scheduled operations, and finished ones too if `ended` is set.
    pub async fn operations(
        &mut self,
        cluster: &str,
        ended: bool,
    ) -> Result<v1::ListOperationsResponse, Error> {
        let request = v1::ListOperationsRequest { cluster: cluster.to_owned(), ended };
        let call = |mut c: Connection, request| async move { c.list_operations(request).await };
        self.ask(true, &request, call).await
    }

    /// Returns an operation by ID, or the latest if `id` is 0.
    pub async fn get_operation(&mut self, cluster: &str, id: u64) -> Result<v1::Operation, Error> {
        self.operation(cluster, id, Instant::now() + self.limit).await
    }

    /// Cancels an operation.
    pub async fn cancel(
        &mut self,
        mut request: v1::CancelOperationRequest,
    ) -> Result<v1::Operation, Error> {
        ensure_request_id(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.cancel_operation(request).await };
        let response = self.once(&request.cluster, false, &request, call).await?;
        Ok(response.operation.unwrap_or_default())
    }

    /// Returns the timeout of one control API call.
    pub fn limit(&self) -> Duration {
        self.limit
    }

    /// Lists the nodes of the control plane.
    pub async fn list_nodes(&mut self) -> Result<v1::ListNodesResponse, Error> {
        self.read(|mut c| async move { c.list_nodes(v1::ListNodesRequest {}).await }).await
    }

    /// Adds a node, or fetches the join information again for a node that is still joining.
    pub async fn add_node(
        &mut self,
        request: v1::AddNodeRequest,
    ) -> Result<v1::AddNodeResponse, Error> {
        self.ask(false, &request, |mut c, request| async move { c.add_node(request).await }).await
    }

    /// Gives a node's identity to the machine at another address.
    pub async fn move_node(
        &mut self,
        request: v1::MoveNodeRequest,
    ) -> Result<v1::MoveNodeResponse, Error> {
        self.ask(true, &request, |mut c, request| async move { c.move_node(request).await }).await
    }

    /// Drains a node. Its primaries move after the response; see [`Self::list_nodes`].
    pub async fn drain_node(
        &mut self,
        request: v1::DrainNodeRequest,
    ) -> Result<v1::DrainNodeResponse, Error> {
        self.ask(false, &request, |mut c, request| async move { c.drain_node(request).await }).await
    }

    /// Ends the drain of a node.
    pub async fn undrain_node(
        &mut self,
        request: v1::UndrainNodeRequest,
    ) -> Result<v1::UndrainNodeResponse, Error> {
        self.ask(false, &request, |mut c, request| async move { c.undrain_node(request).await })
            .await
    }

    /// Starts removing a node. The removal continues after the response.
    pub async fn remove_node(
        &mut self,
        request: v1::RemoveNodeRequest,
    ) -> Result<v1::RemoveNodeResponse, Error> {
        self.ask(false, &request, |mut c, request| async move { c.remove_node(request).await })
            .await
    }

    /// Updates a cluster spec or runs the dry run. If the outcome is unknown, reads the next
    /// revision to see whether the update was applied. An update names its expected revision, so it
    /// cannot be applied twice.
    pub async fn update_spec(
        &mut self,
        request: v1::UpdateSpecRequest,
    ) -> Result<v1::UpdateSpecResponse, Error> {
        let call = |mut c: Connection, request| async move { c.update_spec(request).await };
        let result = self.check_or_change(request.dry_run, &request, call).await;
        let Err(Error::UnknownOutcome { why: reason }) = result else { return result };
        let spec_request = v1::GetSpecRequest {
            cluster: request.cluster.clone(),
            revision: request.expect_revision + 1,
        };
        let call = |mut c: Connection, spec_request| async move { c.get_spec(spec_request).await };
        match self.ask(true, &spec_request, call).await {
            Ok(found) if with_flags(&found.spec) == with_flags(&request.spec) => {
                Ok(v1::UpdateSpecResponse { revision: found.revision, changes: Vec::new() })
            }
            // Not finding the update proves nothing: it may still be applied.
            _ => Err(Error::UnknownOutcome { why: reason }),
        }
    }

    /// Waits for an operation to finish, across leader changes. At the deadline it returns the last
    /// known state, which is then still unfinished.
    pub async fn follow(&mut self, started: v1::Operation) -> Result<v1::Operation, Error> {
        self.follow_to(started, None::<fn(&v1::Operation)>).await
    }

    /// Like [`Client::follow`], but reports the operation's state after each poll.
    pub async fn follow_with(
        &mut self,
        started: v1::Operation,
        on_progress: impl FnMut(&v1::Operation),
    ) -> Result<v1::Operation, Error> {
        self.follow_to(started, Some(on_progress)).await
    }

    async fn follow_to(
        &mut self,
        started: v1::Operation,
        mut on_progress: Option<impl FnMut(&v1::Operation)>,
    ) -> Result<v1::Operation, Error> {
        let deadline = Instant::now() + self.patience;
        let is_unfinished = |o: &v1::Operation| {
            matches!(o.state(), v1::OperationState::Running | v1::OperationState::Scheduled)
        };
        let mut latest = started;
        while is_unfinished(&latest) && Instant::now() < deadline {
            let poll_deadline = deadline.min(Instant::now() + self.limit);
            match self.operation(&latest.cluster, latest.id, poll_deadline).await {
                Ok(operation) => latest = operation,
                // The leader may be unavailable, possibly because of the operation itself.
                Err(Error::NoLeader(_) | Error::Unreachable(_)) => {}
                Err(error) => return Err(error),
            }
            if is_unfinished(&latest) {
                sleep(OPERATION_POLL_INTERVAL).await;
                if let Some(on_progress) = &mut on_progress {
                    on_progress(&latest);
                }
            }
        }
        Ok(latest)
    }

    async fn operation(
        &mut self,
        cluster: &str,
        id: u64,
        deadline: Instant,
    ) -> Result<v1::Operation, Error> {
        let request = v1::GetOperationRequest { cluster: cluster.to_owned(), operation: id };
        let response = self
            .call(CallKind::Read, deadline, |mut c| {
                let request = request.clone();
                async move { c.get_operation(request).await }
            })
            .await?;
        Ok(response.operation.unwrap_or_default())
    }

    /// Sends a change whose request has an ID. If the outcome is unknown and the leader
    /// deduplicates by request ID, retries it; the change is applied only once.
    async fn once<R: Clone, T: Checked, F, Fut>(
        &mut self,
        cluster: &str,
        dry_run: bool,
        request: &R,
        mut call: F,
    ) -> Result<T, Error>
    where
        F: FnMut(Connection, R) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let kind = if dry_run { CallKind::Check } else { CallKind::Once };
        let first = self.call_retrying(kind, T::problems, |c| call(c, request.clone())).await;
        let Err(Error::UnknownOutcome { why: reason }) = first else { return first };
        if !self.status(cluster).await.is_ok_and(|status| status.repeatable) {
            return Err(Error::UnknownOutcome { why: reason });
        }
        match self.call_retrying(CallKind::Check, T::problems, |c| call(c, request.clone())).await {
            // The first attempt may have been received.
            Err(Error::Unreachable(_) | Error::NoLeader(_)) => {
                Err(Error::UnknownOutcome { why: reason })
            }
            second => second,
        }
    }

    /// Sends a request to the control API. A call without side effects may be retried; a change is
    /// sent once.
    ///
    /// # Errors
    /// [`Error::UnknownOutcome`] if a change was sent and got no definite response.
    pub async fn ask<R: Clone, T, F, Fut>(
        &mut self,
        read_only: bool,
        request: &R,
        mut call: F,
    ) -> Result<T, Error>
    where
        F: FnMut(Connection, R) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let kind = if read_only { CallKind::Read } else { CallKind::Change };
        self.call_retrying(kind, |_| &[], |c| call(c, request.clone())).await
    }

    /// Runs a dry run, or sends a change that has no request ID.
    async fn check_or_change<R: Clone, T: Checked, F, Fut>(
        &mut self,
        dry_run: bool,
        request: &R,
        mut call: F,
    ) -> Result<T, Error>
    where
        F: FnMut(Connection, R) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let kind = if dry_run { CallKind::Check } else { CallKind::Change };
        self.call_retrying(kind, T::problems, |c| call(c, request.clone())).await
    }

    async fn call<T, F, Fut>(
        &mut self,
        kind: CallKind,
        deadline: Instant,
        mut call: F,
    ) -> Result<T, Error>
    where
        F: FnMut(Connection) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let mut earlier_refusal = None;
        loop {
            let mut unreachable = Vec::new();
            let mut refusal = None;
            let mut unimplemented = None;
            let mut cut_short = Vec::new();
            let mut tried = Vec::from_iter(self.excluded.clone());
            let mut to_try = self.discovered.borrow().clone();
            to_try.extend(self.endpoints.iter().rev().cloned());
            to_try.extend(self.leader.clone());
            while let Some(endpoint) = to_try.pop() {
                if tried.contains(&endpoint) {
                    continue;
                }
                tried.push(endpoint.clone());
                let is_leader = self.leader.as_ref() == Some(&endpoint);
                let endpoint_deadline = kind.endpoint_deadline(deadline, is_leader, to_try.len());
                let client = match self.connect(&endpoint, endpoint_deadline).await {
                    Ok(client) => client,
                    Err(silence) => {
                        unreachable.push(silence);
                        continue;
                    }
                };
                let until = match kind {
                    CallKind::Read => endpoint_deadline.min(Instant::now() + READ_TIMEOUT),
                    CallKind::Check | CallKind::Once | CallKind::Change => endpoint_deadline,
                };
                let status = match timeout_at(until, call(client)).await {
                    Ok(Ok(response)) => {
                        self.leader = Some(endpoint);
                        return Ok(response.into_inner());
                    }
                    Ok(Err(status)) => status,
                    Err(_) => {
                        if kind == CallKind::Check && !is_leader {
                            cut_short.push(endpoint.clone());
                        }
                        Status::deadline_exceeded(NO_ANSWER)
                    }
                };
                match self.classify_error(kind, &endpoint, &status) {
                    NextStep::Follow(leader) => {
                        let leader = beyond(&endpoint, &leader);
                        refusal = Some(refusal_from_status(&endpoint, &status));
                        // It had only its share of the time, before it was known as the leader.
                        if let Some(at) = cut_short.iter().position(|slow| *slow == leader) {
                            cut_short.swap_remove(at);
                            tried.retain(|endpoint| *endpoint != leader);
                        }
                        self.leader = Some(leader.clone());
                        to_try.push(leader);
                    }
                    NextStep::Other if details::decode(status.details()).is_empty() => {
                        let reason = status.message().to_owned();
                        unreachable.push(Silence { endpoint, why: reason });
                    }
                    NextStep::Other => {
                        refusal = Some(refusal_from_status(&endpoint, &status));
                        to_try.extend(self.others(&endpoint, endpoint_deadline).await);
                    }
                    NextStep::Older(refusal) => unimplemented = Some(refusal),
                    NextStep::Busy(refusal) => {
                        if Instant::now() + 2 * RETRY_BACKOFF >= deadline {
                            return Err(Error::Refused(refusal));
                        }
                        sleep(RETRY_BACKOFF).await;
                        tried.pop();
                        to_try.push(endpoint);
                    }
                    NextStep::Stop(error) => {
                        if !self.switch_to_node_credentials(&error, deadline).await {
                            return Err(error);
                        }
                        tried.pop();
                        to_try.push(endpoint);
                    }
                }
            }
            if let Some(unimplemented) = unimplemented {
                return Err(Error::Refused(unimplemented));
            }
            // The cached leader may be gone, so try all endpoints next time.
            self.leader = None;
            // A round that the deadline cut short does not show that the endpoints are down.
            let refusal = refusal.or(earlier_refusal.filter(|_| Instant::now() >= deadline));
            let Some(refusal) = refusal else { return Err(Error::Unreachable(unreachable)) };
            if Instant::now() + RETRY_BACKOFF >= deadline {
                return Err(Error::NoLeader(refusal));
            }
            earlier_refusal = Some(refusal);
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Returns endpoints for the controllers, reached through the Unix socket of a node that does
    /// not know the leader, for example because it runs no controller.
    async fn others(&mut self, endpoint: &str, deadline: Instant) -> Vec<String> {
        if !endpoint.starts_with(SOCKET) || endpoint.contains(RELAY_SEPARATOR) {
            return Vec::new();
        }
        let Ok(mut client) = self.connect(endpoint, deadline).await else { return Vec::new() };
        let request =
            v1::GetStatusRequest { cluster: String::new(), linearizable: false, glance: false };
        let response = timeout_at(deadline, client.get_status(request)).await;
        let status =
            response.ok().and_then(Result::ok).and_then(|response| response.into_inner().status);
        let controllers = status.and_then(|status| status.raft).map(|raft| raft.controllers);
        controllers.unwrap_or_default().iter().map(|c| beyond(endpoint, &c.address)).collect()
    }

    /// Starts using the node's credentials if a closed API refused the call. Returns whether the
    /// call should be repeated.
    async fn switch_to_node_credentials(&mut self, error: &Error, deadline: Instant) -> bool {
        let Error::Refused(refusal) = error else { return false };
        let is_closed = refusal.infos.iter().any(|info| info.rule == "access.closed");
        let unused = self.node_credentials.as_ref().filter(|_| !self.needs_node_credentials);
        let Some(credentials) = unused.filter(|_| is_closed) else { return false };
        self.needs_node_credentials = credentials.load(deadline).await.is_some();
        self.channels.clear();
        self.needs_node_credentials
    }

    async fn caller(&self, endpoint: &str, deadline: Instant) -> CallerCredentials {
        let holder = match &self.node_credentials {
            // The socket identifies its caller, and has no TLS.
            _ if endpoint.starts_with(SOCKET) => None,
            Some(credentials) if self.needs_node_credentials => credentials.load(deadline).await,
            _ => self.holder.clone(),
        };
        holder.map_or(CallerCredentials::Anonymous, CallerCredentials::Holder)
    }

    async fn connect(&mut self, endpoint: &str, deadline: Instant) -> Result<Connection, Silence> {
        let silence = |reason: String| Silence { endpoint: endpoint.to_owned(), why: reason };
        let channel = match self.channels.get(endpoint) {
            Some(channel) => channel.clone(),
            None => {
                let options =
                    DialOptions { connect_timeout: CONNECT_MAX, ..DialOptions::default() };
                let until = deadline.min(Instant::now() + options.connect_timeout);
                let (address, caller) = match endpoint.split_once(RELAY_SEPARATOR) {
                    Some((socket, node)) => (socket, CallerCredentials::forwarded_to(node)),
                    None => (endpoint, Ok(self.caller(endpoint, until).await)),
                };
                let caller = caller.map_err(|error| silence(error.to_string()))?;
                let connecting = quorate_net::connect(address, caller, &options);
                match timeout_at(until, connecting).await {
                    Ok(connected) => connected.map_err(|error| silence(error.to_string()))?,
                    Err(_) => return Err(silence("connection timed out".to_owned())),
                }
            }
        };
        self.channels.insert(endpoint.to_owned(), channel.clone());
        Ok(ControlPlaneClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX))
    }

    /// Decides whether to retry a control API call after an error. An error without Quorate's error
    /// details comes from the connection or an intermediary, so the requested change may have been
    /// applied.
    fn classify_error(&mut self, kind: CallKind, endpoint: &str, status: &Status) -> NextStep {
        let refusal = refusal_from_status(endpoint, status);
        let Some(info) = refusal.infos.first() else {
            self.channels.remove(endpoint);
            let reason = format!("{endpoint}: {}", quorate_net::root_cause(status));
            return match (kind, status.code()) {
                (_, Code::Unimplemented) => NextStep::Older(refusal),
                (CallKind::Read | CallKind::Check, _) => NextStep::Other,
                (CallKind::Once | CallKind::Change, _) => {
                    NextStep::Stop(Error::UnknownOutcome { why: reason })
                }
            };
        };
        match info.rule.as_str() {
            "leader.here" => match leader_address(status, info) {
                Some(leader) => NextStep::Follow(leader),
                None => NextStep::Other,
            },
            "leader.available" | "node.serving" => NextStep::Other,
            // The address came from a node, not from the caller, and that node's list of
            // controllers has changed since, or lags.
            "access.target" if !self.endpoints.iter().any(|given| given == endpoint) => {
                NextStep::Other
            }
            "api.busy" => NextStep::Busy(refusal),
            "outcome.known" => match kind {
                CallKind::Read | CallKind::Check => NextStep::Other,
                CallKind::Once | CallKind::Change => {
                    NextStep::Stop(Error::UnknownOutcome { why: status.message().to_owned() })
                }
            },
            _ => NextStep::Stop(Error::Refused(refusal)),
        }
    }
}

/// Generates a unique request ID unless the caller supplied one.
fn ensure_request_id(id: &mut String) {
    if id.is_empty() {
        let mut bytes = [0; 16];
        // If no random bytes are available, the timestamp still distinguishes the ID.
        let _ = getrandom::fill(&mut bytes);
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        *id = format!("{:x}-{:032x}", now.as_nanos(), u128::from_ne_bytes(bytes));
    }
}

fn leader_address(status: &Status, info: &v1::ErrorInfo) -> Option<String> {
    let header = status.metadata().get(LEADER_HEADER).and_then(|v| v.to_str().ok());
    let address = header.unwrap_or(&info.leader_address);
    quorate_net::validate_address(address).ok().map(|()| address.to_owned())
}

fn refusal_from_status(endpoint: &str, status: &Status) -> Refusal {
    Refusal {
        endpoint: endpoint.to_owned(),
        code: status.code(),
        message: status.message().to_owned(),
        infos: details::decode(status.details()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unreachable_endpoints_fail_immediately() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        let mut client =
            Client::new(std::slice::from_ref(&address), Duration::from_secs(60)).unwrap();
        let Err(Error::Unreachable(unreachable)) = client.status("").await else { panic!() };
        assert_eq!(
            unreachable,
            [Silence { endpoint: address, why: "connection refused".to_owned() }]
        );
    }
}
