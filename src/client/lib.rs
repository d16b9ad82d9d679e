//! A client of the control API that finds the leader by itself.
//!
//! Owns the choice of whom to ask, what may be asked again, and what an error means to the caller.
//! A read is asked again until the deadline, and so is a change that the control plane knows by its
//! name: it is done once. Other changes are sent once. Imports `pb` and `net`.
//!
//! It talks over real sockets only, so it uses tokio's timers and clock directly.

#![allow(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use quorate_net::{Caller, Channel, DialOptions};
pub use quorate_net::{Holder, SOCKET};
use quorate_pb::v1::control_plane_client::ControlPlaneClient;
use quorate_pb::{details, v1};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Response, Status};

/// Longest wait for the answer to one read; another endpoint is asked then.
const READ_MAX: Duration = Duration::from_secs(5);
/// Least share of the time that one of several endpoints gets.
const SHARE_MIN: Duration = Duration::from_millis(300);
/// Pause before the endpoints are asked once more.
const PAUSE: Duration = Duration::from_millis(200);
/// How often an operation is looked at.
const FOLLOW_EVERY: Duration = Duration::from_millis(100);
/// Largest answer that is read, in bytes: a status of thousands of clusters.
const ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Metadata of an error that names the leader's address.
const LEADER_HEADER: &str = "quorate-leader";

/// What is said of an endpoint that takes a connection and does not answer: it may be busy.
pub const NO_ANSWER: &str = "it did not answer in time";

/// A connection to one node, as calls get it.
pub type Connection = ControlPlaneClient<Channel>;

/// What an endpoint answered where it did not do what was asked.
#[derive(Debug, Clone)]
pub struct Refusal {
    /// Who answered, `host:port`.
    pub endpoint: String,
    /// The gRPC code.
    pub code: Code,
    /// What is wrong.
    pub message: String,
    /// The details: one for each thing that is wrong. Empty where the answer is not from a
    /// control plane of ours.
    pub infos: Vec<v1::ErrorInfo>,
}

/// An endpoint that did not answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Silence {
    /// Who, `host:port`.
    pub endpoint: String,
    /// What happened, as a clause.
    pub why: String,
}

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An endpoint is not `host:port`.
    #[error("{endpoint:?} is not an endpoint: host:port is wanted")]
    BadEndpoint {
        /// The text.
        endpoint: String,
    },
    /// None of the endpoints answered.
    #[error("none of these endpoints answered: {}", list(.0))]
    Unreachable(Vec<Silence>),
    /// Endpoints answered, and no leader was found before the deadline.
    #[error("no leader answered in time; {} said: {}", .0.endpoint, .0.message)]
    NoLeader(Refusal),
    /// It was refused. Nothing was changed.
    #[error("{}", .0.message)]
    Refused(Refusal),
    /// A change was sent, and nobody could tell whether it happens.
    #[error("the outcome is unknown: {why}")]
    UnknownOutcome {
        /// What happened.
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

/// Whether a call may be made again after an unclear answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Nature {
    Read,
    Change,
    /// A change that may be made again, once it is known that it may.
    Once,
}

/// What to do with an error of one endpoint.
enum Next {
    /// Ask this address, the leader's.
    Follow(String),
    /// Ask another endpoint.
    Other,
    /// It is of a version that does not know the call. Another endpoint may be newer.
    Older(Refusal),
    /// It is the answer.
    Stop(Error),
}

/// Stands between the socket of a node and the address of another one that is called through it.
const BEYOND: &str = " for ";

/// The endpoint by which whoever asked `endpoint` reaches the node at `address`: through the socket, where
/// it is one, since the others know him as little as anybody.
pub fn beyond(endpoint: &str, address: &str) -> String {
    let socket = endpoint.split(BEYOND).next().unwrap_or(endpoint);
    match socket.starts_with(SOCKET) {
        true => format!("{socket}{BEYOND}{address}"),
        false => address.to_owned(),
    }
}

/// The address of the node that is asked by `endpoint`.
pub fn node_of(endpoint: &str) -> &str {
    endpoint.split_once(BEYOND).map_or(endpoint, |(_, address)| address)
}

/// A client with its endpoints, its connections and the leader that it found last.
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
    /// A client of the nodes at `endpoints`, each `host:port`. Each call ends within `limit`.
    pub fn new(endpoints: &[String], limit: Duration) -> Result<Self, Error> {
        for endpoint in endpoints {
            let bad = |_| Error::BadEndpoint { endpoint: endpoint.clone() };
            quorate_net::check(endpoint).map_err(bad)?;
        }
        let endpoints = endpoints.to_vec();
        let (channels, patience) = (BTreeMap::new(), limit);
        Ok(Self { endpoints, holder: None, limit, patience, channels, leader: None })
    }

    /// Waits for the end of an operation for this long, not only as long as for an answer.
    pub fn patient(self, patience: Duration) -> Self {
        Self { patience, ..self }
    }

    /// The same client, with its connections and its leader, whose calls end within `limit`.
    pub fn with_limit(self, limit: Duration) -> Self {
        Self { limit, ..self }
    }

    /// The same with a key, if one.
    pub fn holding(self, holder: Option<Holder>) -> Self {
        Self { holder, ..self }
    }

    /// One like it, with connections of its own.
    pub fn anew(&self, limit: Duration) -> Self {
        let Self { endpoints, holder, .. } = self.clone();
        let (channels, patience) = (BTreeMap::new(), limit);
        Self { endpoints, holder, limit, patience, channels, leader: None }
    }

    /// One like it that asks only `endpoint`.
    pub fn of_one(&self, endpoint: &str, limit: Duration) -> Self {
        Self { endpoints: vec![endpoint.to_owned()], ..self.anew(limit) }
    }

    /// The endpoints that it was given.
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Makes a call that changes nothing, where needed again and again until the deadline.
    pub async fn read<T, F, Fut>(&mut self, call: F) -> Result<T, Error>
    where
        F: FnMut(Connection) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.call(Nature::Read, Instant::now() + self.limit, call).await
    }

    /// The status of a cluster, or of all where `cluster` is empty; from the leader, which has
    /// confirmed that it is.
    pub async fn status(&mut self, cluster: &str) -> Result<v1::Status, Error> {
        let request =
            v1::GetStatusRequest { cluster: cluster.to_owned(), linearizable: true, glance: false };
        self.get_status(request).await
    }

    /// The same from any endpoint, as it knows it: also where there is no leader.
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

    /// The newest events of a cluster, at most `limit`, from any endpoint as it knows them: newer ones
    /// may be missing.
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

    /// Starts a switchover, or checks one. `request.wait` is ignored: see [`Client::follow`]. Where the
    /// answer is lost it is asked for again, and started once.
    pub async fn switchover(
        &mut self,
        mut request: v1::SwitchoverRequest,
    ) -> Result<v1::SwitchoverResponse, Error> {
        request.wait = false;
        name(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.switchover(request).await };
        self.once(&request.cluster, request.dry_run, &request, call).await
    }

    /// Starts a failover by hand, or checks one: as [`Client::switchover`].
    pub async fn failover(
        &mut self,
        mut request: v1::FailoverRequest,
    ) -> Result<v1::FailoverResponse, Error> {
        request.wait = false;
        name(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.failover(request).await };
        self.once(&request.cluster, request.dry_run, &request, call).await
    }

    /// Starts a restart, or checks one: as [`Client::switchover`].
    pub async fn restart(
        &mut self,
        mut request: v1::RestartRequest,
    ) -> Result<v1::RestartResponse, Error> {
        request.wait = false;
        name(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.restart(request).await };
        self.once(&request.cluster, request.dry_run, &request, call).await
    }

    /// Has a standby copied anew, or checks that: as [`Client::switchover`].
    pub async fn reinitialise(
        &mut self,
        mut request: v1::ReinitialiseRequest,
    ) -> Result<v1::ReinitialiseResponse, Error> {
        request.wait = false;
        name(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.reinitialise(request).await };
        self.once(&request.cluster, request.dry_run, &request, call).await
    }

    /// Has a cluster go on from restored data, or checks that: as [`Client::switchover`].
    pub async fn restore(
        &mut self,
        mut request: v1::RestoreRequest,
    ) -> Result<v1::RestoreResponse, Error> {
        request.wait = false;
        name(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.restore(request).await };
        self.once(&request.cluster, request.dry_run, &request, call).await
    }

    /// Has members read their configuration again.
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

    /// Ends a pause.
    pub async fn resume(
        &mut self,
        mut request: v1::ResumeRequest,
    ) -> Result<v1::ResumeResponse, Error> {
        name(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.resume(request).await };
        self.once(&request.cluster, false, &request, call).await
    }

    /// Begins to take a member out of its cluster, or checks that.
    pub async fn remove_member(
        &mut self,
        mut request: v1::RemoveMemberRequest,
    ) -> Result<v1::RemoveMemberResponse, Error> {
        name(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.remove_member(request).await };
        self.once(&request.cluster, request.dry_run, &request, call).await
    }

    /// Permits the name of a removed member again.
    pub async fn permit_member(
        &mut self,
        mut request: v1::PermitMemberRequest,
    ) -> Result<v1::PermitMemberResponse, Error> {
        name(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.permit_member(request).await };
        self.once(&request.cluster, false, &request, call).await
    }

    /// The operations that are under way or scheduled; with `ended` also those that are over.
    pub async fn operations(
        &mut self,
        cluster: &str,
        ended: bool,
    ) -> Result<v1::ListOperationsResponse, Error> {
        let request = v1::ListOperationsRequest { cluster: cluster.to_owned(), ended };
        let call = |mut c: Connection, request| async move { c.list_operations(request).await };
        self.ask(true, &request, call).await
    }

    /// One operation; the latest for 0.
    pub async fn get_operation(&mut self, cluster: &str, id: u64) -> Result<v1::Operation, Error> {
        self.operation(cluster, id, Instant::now() + self.limit).await
    }

    /// Calls an operation off.
    pub async fn cancel(
        &mut self,
        mut request: v1::CancelOperationRequest,
    ) -> Result<v1::Operation, Error> {
        name(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.cancel_operation(request).await };
        let answer = self.once(&request.cluster, false, &request, call).await?;
        Ok(answer.operation.unwrap_or_default())
    }

    /// Longest time that a call takes.
    pub fn limit(&self) -> Duration {
        self.limit
    }

    /// The nodes of the control plane.
    pub async fn list_nodes(&mut self) -> Result<v1::ListNodesResponse, Error> {
        self.read(|mut c| async move { c.list_nodes(v1::ListNodesRequest {}).await }).await
    }

    /// Adds a node, or asks again for what one that is on its way in has to know.
    pub async fn add_node(
        &mut self,
        request: v1::AddNodeRequest,
    ) -> Result<v1::AddNodeResponse, Error> {
        self.ask(false, &request, |mut c, request| async move { c.add_node(request).await }).await
    }

    /// Removes a node. The removal goes on after the answer.
    pub async fn remove_node(
        &mut self,
        request: v1::RemoveNodeRequest,
    ) -> Result<v1::RemoveNodeResponse, Error> {
        self.ask(false, &request, |mut c, request| async move { c.remove_node(request).await })
            .await
    }

    /// Changes a specification, or checks a change. Where the outcome was unclear it is looked for:
    /// a change is made for one revision, so it cannot be made twice.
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
            // Not to find it proves nothing: it may still happen.
            _ => Err(Error::UnknownOutcome { why }),
        }
    }

    /// Waits for the end of an operation, whoever leads meanwhile. At the deadline it returns what
    /// was known last, which then is still running.
    pub async fn follow(&mut self, begun: v1::Operation) -> Result<v1::Operation, Error> {
        self.follow_to(begun, None::<fn(&v1::Operation)>).await
    }

    /// The same, and tells how far it is, whenever it has looked.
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
                // The leader of the moment may be gone: that is what an operation can do.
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

    /// Makes a call that changes something, and whose request has a name. Where its outcome is unclear
    /// it is made again, if whoever leads knows it by its name: it is done once.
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
            // The first one may have been heard.
            Err(Error::Unreachable(_) | Error::NoLeader(_)) => Err(Error::UnknownOutcome { why }),
            second => second,
        }
    }

    /// Makes a call with a request: one that changes nothing may be made again, a change is sent once.
    ///
    /// # Errors
    /// [`Error::UnknownOutcome`] where a change was sent and not answered clearly.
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
                // One that accepts and never answers must leave time for the others.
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
            // What was the leader may be gone: ask everybody the next time.
            self.leader = None;
            let Some(refusal) = refusal else { return Err(Error::Unreachable(silent)) };
            if Instant::now() + PAUSE >= end {
                return Err(Error::NoLeader(refusal));
            }
            sleep(PAUSE).await;
        }
    }

    /// The controllers that can be asked through the socket of a node which does not know the leader, since
    /// it has no controller of its own, say.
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

    /// What an error means for the call. An error without our details comes from the connection,
    /// or from something between: a change may have happened then.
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

/// Gives a request a name that no other has, where the caller gave none.
fn name(id: &mut String) {
    if id.is_empty() {
        let mut bytes = [0; 16];
        // Where there are none, the time is still its own.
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
