//! Client of the control API that finds the leader automatically.
//!
//! It selects endpoints, retries calls and classifies errors. A read is retried until the deadline.
//! So is a change that the control plane deduplicates by request ID, which is applied once. Other
//! changes are sent only once.
//!
//! The client runs only over real sockets, so it uses tokio's timers and clock directly.

#![allow(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use quorate_net::{Caller, Channel, DialOptions};
pub use quorate_net::{Holder, SOCKET};
use quorate_pb::v1::control_plane_client::ControlPlaneClient;
use quorate_pb::{details, v1};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Response, Status};

/// Maximum wait for the response to one read before the next endpoint is tried.
const READ_MAX: Duration = Duration::from_secs(5);
/// Minimum share of the timeout that each endpoint gets.
const SHARE_MIN: Duration = Duration::from_millis(300);
/// Delay before all endpoints are tried again.
const PAUSE: Duration = Duration::from_millis(200);
const FOLLOW_EVERY: Duration = Duration::from_millis(100);
/// Maximum response size in bytes; enough for the status of thousands of clusters.
const ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Error metadata key that holds the leader's address.
const LEADER_HEADER: &str = "quorate-leader";

/// Message for an endpoint that accepts a connection but does not respond, possibly because it is
/// busy.
pub const NO_ANSWER: &str = "it did not answer in time";

/// A gRPC connection to one node, as passed to call closures.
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

/// An endpoint that did not respond.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Silence {
    /// The endpoint, as `host:port`.
    pub endpoint: String,
    /// The cause, phrased as a clause.
    pub why: String,
}

/// Error of a control API call.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An endpoint is not `host:port`.
    #[error("{endpoint:?} is not an endpoint: host:port is wanted")]
    BadEndpoint {
        /// The invalid text.
        endpoint: String,
    },
    /// None of the endpoints responded.
    #[error("none of these endpoints answered: {}", list(.0))]
    Unreachable(Vec<Silence>),
    /// Endpoints responded, but no leader was found before the deadline.
    #[error("no leader answered in time; {} said: {}", .0.endpoint, .0.message)]
    NoLeader(Refusal),
    /// The request was refused. Nothing was changed.
    #[error("{}", .0.message)]
    Refused(Refusal),
    /// A change was sent, and it is unknown whether it takes effect.
    #[error("the outcome is unknown: {why}")]
    UnknownOutcome {
        /// The cause.
        why: String,
    },
}

fn list(silent: &[Silence]) -> String {
    let each: Vec<String> = silent.iter().map(|s| format!("{} ({})", s.endpoint, s.why)).collect();
    each.join(", ")
}

/// A configuration with the flags that older servers omit when they are false.
fn with_flags(spec: &Option<v1::ClusterSpec>) -> Option<v1::ClusterSpec> {
    let mut spec = spec.clone()?;
    spec.encryption_required.get_or_insert(false);
    spec.early_takeover.get_or_insert(false);
    Some(spec)
}

/// Determines whether a call may be retried after an ambiguous result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Nature {
    Read,
    Change,
    /// A change with a request ID. It may be retried once the control plane is known to deduplicate
    /// it.
    Once,
}

/// The next step after an error from one endpoint.
enum Next {
    /// Try the leader at this address.
    Follow(String),
    /// Try another endpoint.
    Other,
    /// The endpoint runs a version without this call. Another endpoint may be newer.
    Older(Refusal),
    /// Return this error to the caller.
    Stop(Error),
}

/// Separates a node's Unix socket from the address of another node that is called through it.
const BEYOND: &str = " for ";

/// Returns the endpoint by which a client of `endpoint` reaches the node at `address`. If
/// `endpoint` is a Unix socket, the call goes through that socket, because the other nodes cannot
/// authenticate a local client.
pub fn beyond(endpoint: &str, address: &str) -> String {
    let socket = endpoint.split(BEYOND).next().unwrap_or(endpoint);
    match socket.starts_with(SOCKET) {
        true => format!("{socket}{BEYOND}{address}"),
        false => address.to_owned(),
    }
}

/// Returns the address of the node that `endpoint` ultimately reaches.
pub fn node_of(endpoint: &str) -> &str {
    endpoint.split_once(BEYOND).map_or(endpoint, |(_, address)| address)
}

/// A control API client. It caches its connections and the last known leader.
#[derive(Debug, Clone)]
pub struct Client {
    endpoints: Vec<String>,
    holder: Option<Holder>,
    limit: Duration,
    patience: Duration,
    channels: BTreeMap<String, Channel>,
    leader: Option<String>,
}

impl Client {
    /// Creates a client of the nodes at `endpoints`, each `host:port`. Each call times out after
    /// `limit`.
    pub fn new(endpoints: &[String], limit: Duration) -> Result<Self, Error> {
        for endpoint in endpoints {
            let bad = |_| Error::BadEndpoint { endpoint: endpoint.clone() };
            quorate_net::check(endpoint).map_err(bad)?;
        }
        let endpoints = endpoints.to_vec();
        let (channels, patience) = (BTreeMap::new(), limit);
        Ok(Self { endpoints, holder: None, limit, patience, channels, leader: None })
    }

    /// Sets how long to wait for an operation to finish. The default is the call timeout.
    pub fn patient(self, patience: Duration) -> Self {
        Self { patience, ..self }
    }

    /// Sets the call timeout, keeping the connections and the known leader.
    pub fn with_limit(self, limit: Duration) -> Self {
        Self { limit, ..self }
    }

    /// Sets the credentials to present, if any.
    pub fn holding(self, holder: Option<Holder>) -> Self {
        Self { holder, ..self }
    }

    /// Returns a client with the same endpoints and credentials but its own connections.
    pub fn anew(&self, limit: Duration) -> Self {
        let Self { endpoints, holder, .. } = self.clone();
        let (channels, patience) = (BTreeMap::new(), limit);
        Self { endpoints, holder, limit, patience, channels, leader: None }
    }

    /// Returns a client with the same credentials that calls only `endpoint`.
    pub fn of_one(&self, endpoint: &str, limit: Duration) -> Self {
        Self { endpoints: vec![endpoint.to_owned()], ..self.anew(limit) }
    }

    /// Returns the configured endpoints.
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Makes a read-only call, retrying until the deadline.
    pub async fn read<T, F, Fut>(&mut self, call: F) -> Result<T, Error>
    where
        F: FnMut(Connection) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.call(Nature::Read, Instant::now() + self.limit, call).await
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
        let answer = self.ask(true, &request, call).await?;
        Ok(answer.status.unwrap_or_default())
    }

    /// Returns up to `limit` of a cluster's latest events from any endpoint. The newest may be
    /// missing.
    pub async fn history_of_any(
        &mut self,
        cluster: &str,
        limit: u32,
    ) -> Result<v1::HistoryResponse, Error> {
        self.leader = None;
        let (cluster, after_event, linearizable) = (cluster.to_owned(), 0, false);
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
        name(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.switchover(request).await };
        self.once(&request.cluster, request.dry_run, &request, call).await
    }

    /// Starts a manual failover or runs its dry run, like [`Client::switchover`].
    pub async fn failover(
        &mut self,
        mut request: v1::FailoverRequest,
    ) -> Result<v1::FailoverResponse, Error> {
        request.wait = false;
        name(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.failover(request).await };
        self.once(&request.cluster, request.dry_run, &request, call).await
    }

    /// Starts a restart or runs its dry run, like [`Client::switchover`].
    pub async fn restart(
        &mut self,
        mut request: v1::RestartRequest,
    ) -> Result<v1::RestartResponse, Error> {
        request.wait = false;
        name(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.restart(request).await };
        self.once(&request.cluster, request.dry_run, &request, call).await
    }

    /// Starts reinitializing a standby or runs the dry run, like [`Client::switchover`].
    pub async fn reinitialise(
        &mut self,
        mut request: v1::ReinitialiseRequest,
    ) -> Result<v1::ReinitialiseResponse, Error> {
        request.wait = false;
        name(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.reinitialise(request).await };
        self.once(&request.cluster, request.dry_run, &request, call).await
    }

    /// Makes a cluster continue from restored data or runs the dry run, like
    /// [`Client::switchover`].
    pub async fn restore(
        &mut self,
        mut request: v1::RestoreRequest,
    ) -> Result<v1::RestoreResponse, Error> {
        request.wait = false;
        name(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.restore(request).await };
        self.once(&request.cluster, request.dry_run, &request, call).await
    }

    /// Makes members reload their configuration.
    pub async fn reload(
        &mut self,
        mut request: v1::ReloadRequest,
    ) -> Result<v1::ReloadResponse, Error> {
        name(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.reload(request).await };
        self.once(&request.cluster, false, &request, call).await
    }

    /// Pauses a cluster.
    pub async fn pause(
        &mut self,
        mut request: v1::PauseRequest,
    ) -> Result<v1::PauseResponse, Error> {
        name(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.pause(request).await };
        self.once(&request.cluster, false, &request, call).await
    }

    /// Resumes a paused cluster.
    pub async fn resume(
        &mut self,
        mut request: v1::ResumeRequest,
    ) -> Result<v1::ResumeResponse, Error> {
        name(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.resume(request).await };
        self.once(&request.cluster, false, &request, call).await
    }

    /// Starts removing a member from its cluster, or runs the dry run.
    pub async fn remove_member(
        &mut self,
        mut request: v1::RemoveMemberRequest,
    ) -> Result<v1::RemoveMemberResponse, Error> {
        name(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.remove_member(request).await };
        self.once(&request.cluster, request.dry_run, &request, call).await
    }

    /// Allows the name of a removed member to be used again.
    pub async fn permit_member(
        &mut self,
        mut request: v1::PermitMemberRequest,
    ) -> Result<v1::PermitMemberResponse, Error> {
        name(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.permit_member(request).await };
        self.once(&request.cluster, false, &request, call).await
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
        name(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.cancel_operation(request).await };
        let answer = self.once(&request.cluster, false, &request, call).await?;
        Ok(answer.operation.unwrap_or_default())
    }

    /// Returns the call timeout.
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
        let result = self.ask(request.dry_run, &request, call).await;
        let Err(Error::UnknownOutcome { why }) = result else { return result };
        let asked = v1::GetSpecRequest {
            cluster: request.cluster.clone(),
            revision: request.expect_revision + 1,
        };
        let call = |mut c: Connection, asked| async move { c.get_spec(asked).await };
        match self.ask(true, &asked, call).await {
            Ok(found) if with_flags(&found.spec) == with_flags(&request.spec) => {
                Ok(v1::UpdateSpecResponse { revision: found.revision, changes: Vec::new() })
            }
            // Not finding the update proves nothing: it may still be applied.
            _ => Err(Error::UnknownOutcome { why }),
        }
    }

    /// Waits for an operation to finish, across leader changes. At the deadline it returns the last
    /// known state, which is then still unfinished.
    pub async fn follow(&mut self, begun: v1::Operation) -> Result<v1::Operation, Error> {
        self.follow_to(begun, None::<fn(&v1::Operation)>).await
    }

    /// Like [`Client::follow`], but reports the operation's state after each poll.
    pub async fn follow_with(
        &mut self,
        begun: v1::Operation,
        seen: impl FnMut(&v1::Operation),
    ) -> Result<v1::Operation, Error> {
        self.follow_to(begun, Some(seen)).await
    }

    async fn follow_to(
        &mut self,
        begun: v1::Operation,
        mut seen: Option<impl FnMut(&v1::Operation)>,
    ) -> Result<v1::Operation, Error> {
        let end = Instant::now() + self.patience;
        let goes_on = |o: &v1::Operation| {
            matches!(o.state(), v1::OperationState::Running | v1::OperationState::Scheduled)
        };
        let mut known = begun;
        while goes_on(&known) && Instant::now() < end {
            let look = end.min(Instant::now() + self.limit);
            match self.operation(&known.cluster, known.id, look).await {
                Ok(operation) => known = operation,
                // The leader may be unavailable, possibly because of the operation itself.
                Err(Error::NoLeader(_) | Error::Unreachable(_)) => {}
                Err(error) => return Err(error),
            }
            if goes_on(&known) {
                sleep(FOLLOW_EVERY).await;
                if let Some(seen) = &mut seen {
                    seen(&known);
                }
            }
        }
        Ok(known)
    }

    async fn operation(
        &mut self,
        cluster: &str,
        id: u64,
        end: Instant,
    ) -> Result<v1::Operation, Error> {
        let request = v1::GetOperationRequest { cluster: cluster.to_owned(), operation: id };
        let answer = self
            .call(Nature::Read, end, |mut c| {
                let request = request.clone();
                async move { c.get_operation(request).await }
            })
            .await?;
        Ok(answer.operation.unwrap_or_default())
    }

    /// Sends a change whose request has an ID. If the outcome is unknown and the leader
    /// deduplicates by request ID, retries it; the change is applied only once.
    async fn once<R: Clone, T, F, Fut>(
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
        let nature = if dry_run { Nature::Read } else { Nature::Once };
        let end = Instant::now() + self.limit;
        let first = self.call(nature, end, |c| call(c, request.clone())).await;
        let Err(Error::UnknownOutcome { why }) = first else { return first };
        if !self.status(cluster).await.is_ok_and(|status| status.repeatable) {
            return Err(Error::UnknownOutcome { why });
        }
        match self.ask(true, request, call).await {
            // The first attempt may have been received.
            Err(Error::Unreachable(_) | Error::NoLeader(_)) => Err(Error::UnknownOutcome { why }),
            second => second,
        }
    }

    /// Makes a call with a request. A call without side effects may be retried; a change is sent
    /// once.
    ///
    /// # Errors
    /// [`Error::UnknownOutcome`] if a change was sent and got no definite response.
    pub async fn ask<R: Clone, T, F, Fut>(
        &mut self,
        harmless: bool,
        request: &R,
        mut call: F,
    ) -> Result<T, Error>
    where
        F: FnMut(Connection, R) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let nature = if harmless { Nature::Read } else { Nature::Change };
        self.call(nature, Instant::now() + self.limit, |c| call(c, request.clone())).await
    }

    async fn call<T, F, Fut>(
        &mut self,
        nature: Nature,
        end: Instant,
        mut call: F,
    ) -> Result<T, Error>
    where
        F: FnMut(Connection) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        loop {
            let mut silent = Vec::new();
            let mut refusal = None;
            let mut older = None;
            let mut asked: Vec<String> = Vec::new();
            let mut to_ask: Vec<String> = self.endpoints.iter().rev().cloned().collect();
            to_ask.extend(self.leader.clone());
            while let Some(endpoint) = to_ask.pop() {
                if asked.contains(&endpoint) {
                    continue;
                }
                asked.push(endpoint.clone());
                // An endpoint that accepts but never responds must leave time for the others.
                let now = Instant::now();
                let left = u32::try_from(to_ask.len()).unwrap_or(u32::MAX).saturating_add(2);
                let share = (end.saturating_duration_since(now) / left).max(SHARE_MIN);
                let leads = self.leader.as_ref() == Some(&endpoint);
                let fair = match nature {
                    Nature::Read => end.min(now + share),
                    Nature::Once if !leads => end.min(now + share),
                    Nature::Once | Nature::Change => end,
                };
                let client = match self.connect(&endpoint, fair).await {
                    Ok(client) => client,
                    Err(silence) => {
                        silent.push(silence);
                        continue;
                    }
                };
                let until = match nature {
                    Nature::Read => fair.min(Instant::now() + READ_MAX),
                    Nature::Once | Nature::Change => fair,
                };
                let status = match timeout_at(until, call(client)).await {
                    Ok(Ok(answer)) => {
                        self.leader = Some(endpoint);
                        return Ok(answer.into_inner());
                    }
                    Ok(Err(status)) => status,
                    Err(_) => Status::deadline_exceeded(NO_ANSWER),
                };
                match self.judge(nature, &endpoint, &status) {
                    Next::Follow(leader) => {
                        let leader = beyond(&endpoint, &leader);
                        refusal = Some(refused(&endpoint, &status));
                        self.leader = Some(leader.clone());
                        to_ask.push(leader);
                    }
                    Next::Other if details::decode(status.details()).is_empty() => {
                        let why = status.message().to_owned();
                        silent.push(Silence { endpoint, why });
                    }
                    Next::Other => {
                        refusal = Some(refused(&endpoint, &status));
                        to_ask.extend(self.others(&endpoint, fair).await);
                    }
                    Next::Older(refusal) => older = Some(refusal),
                    Next::Stop(error) => return Err(error),
                }
            }
            if let Some(older) = older {
                return Err(Error::Refused(older));
            }
            // The cached leader may be gone, so try all endpoints next time.
            self.leader = None;
            let Some(refusal) = refusal else { return Err(Error::Unreachable(silent)) };
            if Instant::now() + PAUSE >= end {
                return Err(Error::NoLeader(refusal));
            }
            sleep(PAUSE).await;
        }
    }

    /// Returns endpoints for the controllers, reached through the Unix socket of a node that does
    /// not know the leader, for example because it runs no controller.
    async fn others(&mut self, endpoint: &str, end: Instant) -> Vec<String> {
        if !endpoint.starts_with(SOCKET) || endpoint.contains(BEYOND) {
            return Vec::new();
        }
        let Ok(mut client) = self.connect(endpoint, end).await else { return Vec::new() };
        let request =
            v1::GetStatusRequest { cluster: String::new(), linearizable: false, glance: false };
        let answer = timeout_at(end, client.get_status(request)).await;
        let status = answer.ok().and_then(Result::ok).and_then(|answer| answer.into_inner().status);
        let controllers = status.and_then(|status| status.raft).map(|raft| raft.controllers);
        controllers.unwrap_or_default().iter().map(|c| beyond(endpoint, &c.address)).collect()
    }

    fn caller(&self) -> Caller {
        self.holder.clone().map_or(Caller::Anybody, Caller::Holder)
    }

    async fn connect(&mut self, endpoint: &str, end: Instant) -> Result<Connection, Silence> {
        let silence = |why: String| Silence { endpoint: endpoint.to_owned(), why };
        let channel = match self.channels.get(endpoint) {
            Some(channel) => channel.clone(),
            None => {
                let options = DialOptions::default();
                let until = end.min(Instant::now() + options.connect_timeout);
                let (address, caller) = match endpoint.split_once(BEYOND) {
                    Some((socket, node)) => (socket, Caller::through(node)),
                    None => (endpoint, Ok(self.caller())),
                };
                let caller = caller.map_err(|error| silence(error.to_string()))?;
                let connecting = quorate_net::connect(address, caller, &options);
                match timeout_at(until, connecting).await {
                    Ok(connected) => connected.map_err(|error| silence(error.to_string()))?,
                    Err(_) => return Err(silence("no connection in time".to_owned())),
                }
            }
        };
        self.channels.insert(endpoint.to_owned(), channel.clone());
        Ok(ControlPlaneClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX))
    }

    /// Decides how to proceed after an error. An error without Quorate's details comes from the
    /// connection or an intermediary, so a change may have been applied.
    fn judge(&mut self, nature: Nature, endpoint: &str, status: &Status) -> Next {
        let refusal = refused(endpoint, status);
        let Some(info) = refusal.infos.first() else {
            self.channels.remove(endpoint);
            let why = format!("{endpoint}: {}", quorate_net::cause(status));
            return match (nature, status.code()) {
                (_, Code::Unimplemented) => Next::Older(refusal),
                (Nature::Read, _) => Next::Other,
                (Nature::Once | Nature::Change, _) => Next::Stop(Error::UnknownOutcome { why }),
            };
        };
        match info.rule.as_str() {
            "leader.here" => match leader_of(status, info) {
                Some(leader) => Next::Follow(leader),
                None => Next::Other,
            },
            "leader.available" | "node.serving" => Next::Other,
            "outcome.known" => match nature {
                Nature::Read => Next::Other,
                Nature::Once | Nature::Change => {
                    Next::Stop(Error::UnknownOutcome { why: status.message().to_owned() })
                }
            },
            _ => Next::Stop(Error::Refused(refusal)),
        }
    }
}

/// Generates a unique request ID unless the caller supplied one.
fn name(id: &mut String) {
    if id.is_empty() {
        let mut bytes = [0; 16];
        // If no random bytes are available, the timestamp still distinguishes the ID.
        let _ = getrandom::fill(&mut bytes);
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        *id = format!("{:x}-{:032x}", now.as_nanos(), u128::from_ne_bytes(bytes));
    }
}

fn leader_of(status: &Status, info: &v1::ErrorInfo) -> Option<String> {
    let header = status.metadata().get(LEADER_HEADER).and_then(|v| v.to_str().ok());
    let address = header.unwrap_or(&info.leader_address);
    quorate_net::check(address).ok().map(|()| address.to_owned())
}

fn refused(endpoint: &str, status: &Status) -> Refusal {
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
    async fn everybody_silent_is_said_at_once() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        let mut client =
            Client::new(std::slice::from_ref(&address), Duration::from_secs(60)).unwrap();
        let Err(Error::Unreachable(silent)) = client.status("").await else { panic!() };
        assert_eq!(silent, [Silence { endpoint: address, why: "connection refused".to_owned() }]);
    }
}
