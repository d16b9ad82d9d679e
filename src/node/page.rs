//! What the page of the browser shows, and what becomes of what a person does there.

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

/// A state is told after this long even if nothing changed, in milliseconds: the page says when what it
/// shows is old.
const HEARTBEAT_MS: u32 = 1000;
/// After so long without a word the leader is looked for anew.
const SILENCE: Duration = Duration::from_millis(2500);
/// An election is over within this time. Only then is it told that nobody leads.
const ELECTION: Duration = Duration::from_secs(2);
/// Pause before a leader is looked for again.
const PAUSE: Duration = Duration::from_millis(250);
/// Longest time that a person waits for an answer. Checks wait a few seconds for reports of members.
const ACT_MAX: Duration = Duration::from_secs(20);
/// Most hosts that a page knows of beside its own.
const HOSTS_MAX: usize = 50;

/// All pages of a node. They share one watch of the leader, which there is only while somebody looks.
#[derive(Clone)]
pub struct Pages {
    api: Within,
    view: quorate_host::watch::Receiver<Arc<View>>,
    /// Whether everybody may read though the API is closed.
    open: bool,
    states: watch::Sender<Arc<str>>,
    watches: Arc<AtomicBool>,
}

/// What a page is told.
#[derive(Serialize)]
struct State {
    status: v1::Status,
    hosts: Vec<String>,
}

impl Pages {
    /// Pages that show what `api` tells and `view` has. With `open` everybody reads them.
    pub fn new(api: Within, view: quorate_host::watch::Receiver<Arc<View>>, open: bool) -> Self {
        let (states, watches) = (watch::Sender::default(), Arc::default());
        Self { api, view, open, states, watches }
    }

    /// Watches until nobody looks any more.
    async fn watch(self) {
        loop {
            tokio::select! {
                () = self.states.closed() => {}
                () = self.follow_leaders() => {}
            }
            // Whoever comes next is not to see what was the case a while ago.
            self.states.send_replace(Arc::default());
            self.watches.store(false, Ordering::SeqCst);
            // Somebody may have come just now, who has seen that there is a watch.
            if self.states.receiver_count() == 0 || self.watches.swap(true, Ordering::SeqCst) {
                return;
            }
        }
    }

    /// Tells what each leader says; what this node knows itself where there is none.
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
            // One that has lost its power does not end its stream.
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

    /// Waits until this node knows another leader than now.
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
            // Nobody looks at all timelines since the beginning.
            cluster.lineage.clear();
        }
        let state = State { status, hosts: self.hosts() };
        if let Ok(text) = serde_json::to_string(&state) {
            self.states.send_replace(text.into());
        }
    }

    /// The epoch as this node knows it, where it does.
    fn epoch(&self, cluster: &str) -> Option<u64> {
        let name = ClusterName::new(cluster).ok()?;
        Some(self.view.get().state.cluster(&name)?.epoch.0)
    }

    async fn carry_out(self, act: Act, key: String, caller: Caller) -> Result<Value, Refusal> {
        // A leader of an older version does not look at the epoch that is expected.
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

/// Asks the leader for it.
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
        // These have no check of their own: what they do is said by the page.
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

/// What the API refused, for a browser.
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
