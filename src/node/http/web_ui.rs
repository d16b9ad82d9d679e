//! Backend of the web UI: streams the cluster status and forwards operator actions to the API.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_api::{InProcessClient, convert};
use quorate_domain::state::access::Role;
use quorate_domain::status::doctor;
use quorate_domain::status::view::NodeView;
use quorate_http::HttpCaller;
use quorate_http::web_ui::{ActionFuture, ActionKind, UiAction, WebUiBackend, WebUiError};
use quorate_pb::{details, v1};
use quorate_types::ClusterName;
use quorate_types::lock::MutexExt as _;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::activity::{ActivityHistory, ClusterHistory, SAMPLE_INTERVAL};

/// The status is resent at this interval even without changes, in milliseconds, so that the UI can
/// flag stale data.
const HEARTBEAT_MS: u32 = 1000;
/// Time without a message after which the web UI's status stream from the Raft leader is reopened.
const STREAM_TIMEOUT: Duration = Duration::from_millis(2500);
/// Time allowed for a Raft election. Only after it does the web UI show that there is no Raft
/// leader.
const ELECTION_GRACE: Duration = Duration::from_secs(2);
/// Delay before reconnecting the web UI's status stream to the Raft leader.
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
/// Timeout for a web UI action, such as a switchover. Its precondition checks wait a few seconds
/// for member reports.
const ACTION_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of other nodes' hosts that the web UI is given to reconnect to if this node
/// fails.
const HOSTS_MAX: usize = 50;
/// Timeout for reading the activity or the events from the Raft leader.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of recent events that the web UI shows.
const EVENTS_MAX: u32 = 100;

/// Backend for all web UI sessions of a node. They share one status stream from the leader, which
/// runs only while there are subscribers.
#[derive(Clone)]
pub struct NodeWebUi {
    pub(super) api: InProcessClient,
    view: quorate_host::watch::Receiver<Arc<NodeView>>,
    /// Whether the web UI can be viewed without an API token even when the API requires one.
    public_reads: bool,
    states: watch::Sender<Arc<str>>,
    is_watching: Arc<AtomicBool>,
    activity: Arc<Mutex<ActivityHistory>>,
}

/// The cluster status sent to the web UI, as the JSON payload of the server-sent event `state`.
#[derive(Serialize)]
struct UiState {
    status: v1::Status,
    hosts: Vec<String>,
}

/// Details that the web UI shows of the selected cluster in addition to its status.
#[derive(Serialize)]
struct UiDetails {
    #[serde(flatten)]
    history: ClusterHistory,
    /// The cluster's most recent history events, oldest first. `None` if they could not be read.
    events: Option<Vec<v1::Event>>,
}

impl NodeWebUi {
    /// Creates the web UI's backend on top of `api` and `view`. With `public_reads`, viewing needs
    /// no API token.
    pub fn new(
        api: InProcessClient,
        view: quorate_host::watch::Receiver<Arc<NodeView>>,
        public_reads: bool,
    ) -> Self {
        let (states, is_watching) = (watch::Sender::default(), Arc::default());
        Self { api, view, public_reads, states, is_watching, activity: Arc::default() }
    }

    /// Samples the clusters' activity until the process exits, so that the graphs are already
    /// filled when the web UI is opened.
    pub async fn record_activity(self) {
        loop {
            if let Some(response) = self.fetch_activity().await {
                self.activity.lock_unpoisoned().record(response);
            }
            sleep(SAMPLE_INTERVAL).await;
        }
    }

    /// Reads the clusters' current lag and load from the Raft leader. A failure only leaves a gap
    /// in the web UI's graphs.
    async fn fetch_activity(&self) -> Option<v1::GetActivityResponse> {
        // A node without a controller knows, and asks for, only its own clusters. The cost thus
        // grows with the number of members, not with nodes times clusters.
        let state = self.view.get().state.clone();
        let clusters = self.activity.lock_unpoisoned().to_sample(state.clusters.keys());
        if clusters.is_empty() {
            return None;
        }
        let request = v1::GetActivityRequest { clusters };
        let response = self
            .api
            .at_leader(request, |mut api, request| async move { api.get_activity(request).await });
        Some(timeout(READ_TIMEOUT, response).await.ok()?.ok()?.into_inner())
    }

    /// Reads a cluster's recent events. A controller has them even without a Raft leader; other
    /// nodes must ask the leader.
    async fn fetch_events(&self, cluster: String) -> Option<Vec<v1::Event>> {
        let linearizable = self.view.get().node_id == 0;
        let request =
            v1::HistoryRequest { cluster, after_event: 0, limit: EVENTS_MAX, linearizable };
        let response = self
            .api
            .at_leader(request, |mut api, request| async move { api.history(request).await });
        Some(timeout(READ_TIMEOUT, response).await.ok()?.ok()?.into_inner().events)
    }

    async fn details(self, cluster: String) -> Result<Value, WebUiError> {
        let (name, state) =
            (ClusterName::new(cluster.as_str()).ok(), self.view.get().state.clone());
        if let Some(name) = name.filter(|name| state.clusters.contains_key(name)) {
            self.activity.lock_unpoisoned().mark_opened(&name);
        }
        let history = self.activity.lock_unpoisoned().cluster(&cluster);
        let details = UiDetails { history, events: self.fetch_events(cluster).await };
        serde_json::to_value(details).map_err(|error| ui_error(500, error.to_string(), ""))
    }

    /// Streams the cluster status to web UI sessions until the last one disconnects.
    async fn watch_while_subscribed(self) {
        loop {
            tokio::select! {
                () = self.states.closed() => {}
                () = self.follow_leaders() => {}
            }
            // Clear the state, so that the next subscriber does not see stale data.
            self.states.send_replace(Arc::default());
            self.is_watching.store(false, Ordering::SeqCst);
            // A subscriber may have just arrived and seen the flag still set.
            if self.states.receiver_count() == 0 || self.is_watching.swap(true, Ordering::SeqCst) {
                return;
            }
        }
    }

    /// Publishes the cluster status to the web UI from each successive Raft leader, or from this
    /// node's own view while there is no leader.
    async fn follow_leaders(&self) {
        let mut published_at = Instant::now();
        loop {
            let request = v1::WatchStatusRequest {
                cluster: String::new(),
                from_leader: true,
                heartbeat_ms: HEARTBEAT_MS,
                glance: true,
            };
            let opened = self.api.at_leader(request, |mut api, request| async move {
                api.watch_status(request).await
            });
            let forward = async {
                let Ok(Ok(opened)) = timeout(STREAM_TIMEOUT, opened).await else { return };
                let mut statuses = opened.into_inner();
                while let Ok(Ok(Some(message))) = timeout(STREAM_TIMEOUT, statuses.message()).await
                {
                    self.publish(message.status.unwrap_or_default());
                    published_at = Instant::now();
                }
            };
            // A leader that lost power never closes its stream.
            tokio::select! {
                () = forward => {}
                () = self.wait_for_leader_change() => {}
            }
            let is_new = self.states.borrow().is_empty();
            if (is_new || published_at.elapsed() >= ELECTION_GRACE)
                && let Ok(status) = self.local_status().await
            {
                self.publish(status);
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    /// Waits until this node learns of a different leader.
    async fn wait_for_leader_change(&self) {
        let leader = |view: &NodeView| view.leadership.leader.as_ref().map(|leader| leader.id);
        let before = leader(&self.view.get());
        let mut view = self.view.clone();
        let changed = view.wait_for(|view| leader(view).is_some() && leader(view) != before).await;
        if changed.is_err() {
            std::future::pending::<()>().await;
        }
    }

    async fn local_status(&self) -> Result<v1::Status, Status> {
        let request = v1::GetStatusRequest { glance: true, ..Default::default() };
        let response = self.api.local_client().get_status(request).await?;
        let mut status = response.into_inner().status.unwrap_or_default();
        if !status.from_leader && status.findings.is_empty() {
            let names = status.raft.iter().flat_map(|raft| &raft.controllers).map(|c| &*c.name);
            let others: Vec<&str> = names.filter(|name| *name != status.node).collect();
            let reason =
                format!("most controllers are down, or {} is cut off from them", status.node);
            status.findings.push(convert::diagnosis("", &doctor::no_leader(&reason, &others)));
        }
        Ok(status)
    }

    fn publish(&self, mut status: v1::Status) {
        convert::sort_by_urgency(&mut status.clusters);
        for cluster in &mut status.clusters {
            // The UI does not show the timeline history.
            cluster.lineage.clear();
        }
        let state = UiState { status, hosts: self.hosts() };
        if let Ok(text) = serde_json::to_string(&state) {
            self.states.send_replace(text.into());
        }
    }

    /// Returns the cluster's epoch as known to this node.
    fn epoch(&self, cluster: &str) -> Option<u64> {
        let name = ClusterName::new(cluster).ok()?;
        Some(self.view.get().state.cluster(&name)?.epoch.0)
    }

    async fn execute(
        self,
        action: UiAction,
        token: String,
        caller: HttpCaller,
    ) -> Result<Value, WebUiError> {
        // Check here too, because a leader of an older version ignores the expected epoch.
        if let Some(epoch) = self.epoch(&action.cluster).filter(|epoch| *epoch > action.epoch) {
            let message = format!(
                "cluster {} is now on timeline {epoch}, but the web UI showed timeline {}",
                action.cluster, action.epoch
            );
            return Err(ui_error(409, message, "check the current state, then try again"));
        }
        let by = self.api.token_holder(&token).map(|(name, _)| name).unwrap_or_default();
        let api =
            self.api.with_token(&token, caller.address).map_err(|s| ui_error_from_status(&s))?;
        match timeout(ACTION_TIMEOUT, send_action(&api, action, by)).await {
            Ok(result) => result.map_err(|status| ui_error_from_status(&status)),
            Err(_) => {
                let message =
                    "the request to the Raft leader timed out; it may still be carried out";
                Err(ui_error(504, message, "check the events before you try again"))
            }
        }
    }
}

/// Sends a web UI action, such as a switchover, to the Raft leader's API.
async fn send_action(
    api: &InProcessClient,
    action: UiAction,
    requested_by: String,
) -> Result<Value, Status> {
    let UiAction { kind, cluster, epoch: expect_epoch, dry_run, id: request_id } = action;
    let number = |operation: Option<v1::Operation>| operation.map(|operation| operation.id);
    let problems = |checks: Vec<v1::Check>| -> Vec<String> {
        checks.into_iter().map(|check| check.message).collect()
    };
    match kind {
        ActionKind::Switchover { member: target } => {
            let request = v1::SwitchoverRequest {
                cluster,
                target,
                dry_run,
                requested_by,
                request_id,
                expect_epoch,
                ..Default::default()
            };
            let response =
                api.at_leader(
                    request,
                    |mut api, request| async move { api.switchover(request).await },
                );
            let response = response.await?.into_inner();
            Ok(json!({
                "members": [response.target],
                "problems": problems(response.problems),
                "lacked_slots": response.lacked_slots,
                "operation": number(response.operation),
            }))
        }
        ActionKind::Restart { member } => {
            let request = v1::RestartRequest {
                cluster,
                member,
                dry_run,
                requested_by,
                request_id,
                expect_epoch,
                ..Default::default()
            };
            let response = api
                .at_leader(request, |mut api, request| async move { api.restart(request).await });
            let response = response.await?.into_inner();
            Ok(json!({
                "members": response.members,
                "problems": problems(response.problems),
                "operation": number(response.operation),
            }))
        }
        // Pause and resume have no dry run in the API. The UI describes their effect itself.
        ActionKind::Pause { .. } | ActionKind::Resume if dry_run => Ok(json!({ "problems": [] })),
        ActionKind::Pause { minutes } => {
            let until = api.wall().0.saturating_add(minutes.saturating_mul(60_000));
            let until_unix_ms = if minutes == 0 { 0 } else { until };
            let request =
                v1::PauseRequest { cluster, until_unix_ms, requested_by, request_id, expect_epoch };
            let response =
                api.at_leader(request, |mut api, request| async move { api.pause(request).await });
            response.await.map(|_| json!({ "problems": [] }))
        }
        ActionKind::Resume => {
            let request = v1::ResumeRequest { cluster, requested_by, request_id, expect_epoch };
            let response =
                api.at_leader(request, |mut api, request| async move { api.resume(request).await });
            response.await.map(|_| json!({ "problems": [] }))
        }
    }
}

fn ui_error(status: u16, message: impl Into<String>, hint: impl Into<String>) -> WebUiError {
    WebUiError { status, message: message.into(), hint: hint.into() }
}

/// Converts a gRPC error to a web UI error.
pub(super) fn ui_error_from_status(status: &Status) -> WebUiError {
    let code = match status.code() {
        Code::InvalidArgument => 400,
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        Code::NotFound => 404,
        Code::Aborted | Code::FailedPrecondition | Code::AlreadyExists => 409,
        Code::Unavailable | Code::ResourceExhausted => 503,
        Code::DeadlineExceeded => 504,
        _ => 500,
    };
    let infos = details::decode(status.details());
    let first_hint = infos.into_iter().map(|info| info.hint).find(|hint| !hint.is_empty());
    ui_error(code, status.message(), first_hint.unwrap_or_default())
}

impl WebUiBackend for NodeWebUi {
    fn subscribe(&self) -> watch::Receiver<Arc<str>> {
        let states = self.states.subscribe();
        if !self.is_watching.swap(true, Ordering::SeqCst) {
            tokio::spawn(self.clone().watch_while_subscribed());
        }
        states
    }

    fn hosts(&self) -> Vec<String> {
        let view = self.view.get();
        let controllers = view.controllers.iter().chain(&view.learners).map(|c| c.address.as_str());
        let members = view.state.clusters.values().flat_map(|cluster| cluster.members.values());
        let members = members.map(|m| m.agent_address.as_deref().unwrap_or(&m.address));
        let hosts = controllers.chain(members).filter_map(|at| Some(at.rsplit_once(':')?.0));
        let hosts: std::collections::BTreeSet<&str> = hosts.collect();
        hosts.into_iter().take(HOSTS_MAX).map(str::to_owned).collect()
    }

    fn is_closed(&self) -> bool {
        !self.public_reads && self.view.get().is_api_closed()
    }

    fn authenticate(&self, token: &str) -> Result<(String, Role), String> {
        self.api.token_holder(token).map_err(|denied| denied.to_string())
    }

    fn is_local_address(&self, address: IpAddr) -> bool {
        quorate_net::local_addresses().any(|local| local == address)
    }

    fn node_info(&self) -> (String, &'static str) {
        (self.view.get().node.clone(), quorate_types::version::get())
    }

    fn cluster_details(&self, cluster: String) -> ActionFuture {
        Box::pin(self.clone().details(cluster))
    }

    fn perform_action(&self, action: UiAction, token: String, caller: HttpCaller) -> ActionFuture {
        Box::pin(self.clone().execute(action, token, caller))
    }
}
