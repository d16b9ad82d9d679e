//! Backend of the web UI: streams the cluster status and forwards operator actions to the API.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_api::{Within, convert};
use quorate_domain::access::Role;
use quorate_domain::view::View;
use quorate_http::Caller;
use quorate_http::page::{Act, Acting, Deed, Desk, Refusal};
use quorate_pb::{details, v1};
use quorate_types::ClusterName;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

/// The status is resent at this interval even without changes, in milliseconds, so that the UI can
/// flag stale data.
const HEARTBEAT_MS: u32 = 1000;
/// Time without a message after which the stream to the leader is reopened.
const SILENCE: Duration = Duration::from_millis(2500);
/// Time allowed for an election. Only after it does the UI show that there is no leader.
const ELECTION: Duration = Duration::from_secs(2);
/// Delay before reconnecting to the leader.
const PAUSE: Duration = Duration::from_millis(250);
/// Timeout for an action. Its precondition checks wait a few seconds for member reports.
const ACT_MAX: Duration = Duration::from_secs(20);
/// Maximum number of other hosts that the UI is given.
const HOSTS_MAX: usize = 50;

/// Backend for all web UI sessions of a node. They share one status stream from the leader, which
/// runs only while there are subscribers.
#[derive(Clone)]
pub struct Pages {
    api: Within,
    view: quorate_host::watch::Receiver<Arc<View>>,
    /// Whether reading needs no token even when the API is closed.
    open: bool,
    states: watch::Sender<Arc<str>>,
    watches: Arc<AtomicBool>,
}

/// The JSON payload of a `state` event.
#[derive(Serialize)]
struct State {
    status: v1::Status,
    hosts: Vec<String>,
}

impl Pages {
    /// Creates a backend on top of `api` and `view`. With `open`, reading needs no token.
    pub fn new(api: Within, view: quorate_host::watch::Receiver<Arc<View>>, open: bool) -> Self {
        let (states, watches) = (watch::Sender::default(), Arc::default());
        Self { api, view, open, states, watches }
    }

    /// Streams the status until the last subscriber leaves.
    async fn watch(self) {
        loop {
            tokio::select! {
                () = self.states.closed() => {}
                () = self.follow_leaders() => {}
            }
            // Clear the state, so that the next subscriber does not see stale data.
            self.states.send_replace(Arc::default());
            self.watches.store(false, Ordering::SeqCst);
            // A subscriber may have just arrived and seen the flag still set.
            if self.states.receiver_count() == 0 || self.watches.swap(true, Ordering::SeqCst) {
                return;
            }
        }
    }

    /// Publishes the status from each successive leader, or this node's own view while there is
    /// none.
    async fn follow_leaders(&self) {
        let mut told = Instant::now();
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
            let following = async {
                let Ok(Ok(opened)) = timeout(SILENCE, opened).await else { return };
                let mut statuses = opened.into_inner();
                while let Ok(Ok(Some(message))) = timeout(SILENCE, statuses.message()).await {
                    self.tell(message.status.unwrap_or_default());
                    told = Instant::now();
                }
            };
            // A leader that lost power never closes its stream.
            tokio::select! {
                () = following => {}
                () = self.another_leader() => {}
            }
            let is_new = self.states.borrow().is_empty();
            if (is_new || told.elapsed() >= ELECTION)
                && let Ok(status) = self.known_here().await
            {
                self.tell(status);
            }
            sleep(PAUSE).await;
        }
    }

    /// Waits until this node learns of a different leader.
    async fn another_leader(&self) {
        let leader = |view: &View| view.leadership.leader.as_ref().map(|leader| leader.id);
        let before = leader(&self.view.get());
        let mut view = self.view.clone();
        let changed = view.wait_for(|view| leader(view).is_some() && leader(view) != before).await;
        if changed.is_err() {
            std::future::pending::<()>().await;
        }
    }

    async fn known_here(&self) -> Result<v1::Status, Status> {
        let request = v1::GetStatusRequest { glance: true, ..Default::default() };
        let answer = self.api.here().get_status(request).await?;
        Ok(answer.into_inner().status.unwrap_or_default())
    }

    fn tell(&self, mut status: v1::Status) {
        convert::worst_first(&mut status.clusters);
        for cluster in &mut status.clusters {
            // The UI does not show the timeline history.
            cluster.lineage.clear();
        }
        let state = State { status, hosts: self.hosts() };
        if let Ok(text) = serde_json::to_string(&state) {
            self.states.send_replace(text.into());
        }
    }

    /// Returns the cluster's epoch as known to this node.
    fn epoch(&self, cluster: &str) -> Option<u64> {
        let name = ClusterName::new(cluster).ok()?;
        Some(self.view.get().state.cluster(&name)?.epoch.0)
    }

    async fn carry_out(self, act: Act, key: String, caller: Caller) -> Result<Value, Refusal> {
        // Check here too, because a leader of an older version ignores the expected epoch.
        if let Some(epoch) = self.epoch(&act.cluster).filter(|epoch| *epoch > act.epoch) {
            let why =
                format!("{} is at epoch {epoch}, and the page showed {}", act.cluster, act.epoch);
            return Err(refusal(409, why, "look at the page again: it shows the new state now"));
        }
        let by = self.api.holder(&key).map(|(name, _)| name).unwrap_or_default();
        let api = self.api.holding(&key, caller.address).map_err(|s| refused(&s))?;
        match timeout(ACT_MAX, done(&api, act, by)).await {
            Ok(done) => done.map_err(|status| refused(&status)),
            Err(_) => {
                let why = "the leader did not answer in time, and may do it nevertheless";
                Err(refusal(504, why, "see in a moment whether it is done"))
            }
        }
    }
}

/// Sends the action to the leader.
async fn done(api: &Within, act: Act, requested_by: String) -> Result<Value, Status> {
    let Act { deed, cluster, epoch: expect_epoch, dry_run, id: request_id } = act;
    let number = |operation: Option<v1::Operation>| operation.map(|operation| operation.id);
    let problems = |checks: Vec<v1::Check>| -> Vec<String> {
        checks.into_iter().map(|check| check.message).collect()
    };
    match deed {
        Deed::Switchover { member: target } => {
            let request = v1::SwitchoverRequest {
                cluster,
                target,
                dry_run,
                requested_by,
                request_id,
                expect_epoch,
                ..Default::default()
            };
            let answer =
                api.at_leader(
                    request,
                    |mut api, request| async move { api.switchover(request).await },
                );
            let answer = answer.await?.into_inner();
            Ok(json!({
                "members": [answer.target],
                "problems": problems(answer.problems),
                "lacked_slots": answer.lacked_slots,
                "operation": number(answer.operation),
            }))
        }
        Deed::Restart { member } => {
            let request = v1::RestartRequest {
                cluster,
                member,
                dry_run,
                requested_by,
                request_id,
                expect_epoch,
                ..Default::default()
            };
            let answer = api
                .at_leader(request, |mut api, request| async move { api.restart(request).await });
            let answer = answer.await?.into_inner();
            Ok(json!({
                "members": answer.members,
                "problems": problems(answer.problems),
                "operation": number(answer.operation),
            }))
        }
        // Pause and resume have no dry run in the API. The UI describes their effect itself.
        Deed::Pause { .. } | Deed::Resume if dry_run => Ok(json!({ "problems": [] })),
        Deed::Pause { minutes } => {
            let until = api.wall().0.saturating_add(minutes.saturating_mul(60_000));
            let until_unix_ms = if minutes == 0 { 0 } else { until };
            let request =
                v1::PauseRequest { cluster, until_unix_ms, requested_by, request_id, expect_epoch };
            let answer =
                api.at_leader(request, |mut api, request| async move { api.pause(request).await });
            answer.await.map(|_| json!({ "problems": [] }))
        }
        Deed::Resume => {
            let request = v1::ResumeRequest { cluster, requested_by, request_id, expect_epoch };
            let answer =
                api.at_leader(request, |mut api, request| async move { api.resume(request).await });
            answer.await.map(|_| json!({ "problems": [] }))
        }
    }
}

fn refusal(status: u16, why: impl Into<String>, todo: impl Into<String>) -> Refusal {
    Refusal { status, why: why.into(), todo: todo.into() }
}

/// Converts a gRPC error to a web UI error.
fn refused(status: &Status) -> Refusal {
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
    let todo = infos.into_iter().map(|info| info.hint).find(|hint| !hint.is_empty());
    refusal(code, status.message(), todo.unwrap_or_default())
}

impl Desk for Pages {
    fn follow(&self) -> watch::Receiver<Arc<str>> {
        let states = self.states.subscribe();
        if !self.watches.swap(true, Ordering::SeqCst) {
            tokio::spawn(self.clone().watch());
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
        !self.open && self.view.get().state.access.closed
    }

    fn holder(&self, key: &str) -> Result<(String, Role), String> {
        self.api.holder(key).map_err(|denied| denied.to_string())
    }

    fn is_here(&self, address: IpAddr) -> bool {
        let Ok(all) = nix::ifaddrs::getifaddrs() else { return false };
        let of = |interface: nix::ifaddrs::InterfaceAddress| {
            let known = interface.address?;
            let v4 = known.as_sockaddr_in().map(|a| IpAddr::from(a.ip()));
            v4.or_else(|| known.as_sockaddr_in6().map(|a| IpAddr::from(a.ip())))
        };
        all.filter_map(of).any(|known| known == address)
    }

    fn who(&self) -> (String, &'static str) {
        (self.view.get().node.clone(), env!("CARGO_PKG_VERSION"))
    }

    fn act(&self, act: Act, key: String, caller: Caller) -> Acting {
        Box::pin(self.clone().carry_out(act, key, caller))
    }
}
