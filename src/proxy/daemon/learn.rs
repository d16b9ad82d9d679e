//! Watches the status stream of the current Raft leader and publishes routes from it.
//!
//! While there is no leader, or none responds, the last routes stay in effect: servers report their
//! own role.

use std::sync::Arc;
use std::time::Duration;

use quorate_client::Client;
use quorate_pb::v1;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::translate::Translator;
use crate::Routes;

/// Interval at which the leader sends its status even if nothing has changed.
const HEARTBEAT: Duration = Duration::from_millis(500);
/// The leader is presumed down after this long without a message.
const SILENCE: Duration = Duration::from_millis(1800);
/// Delay before searching for the leader again.
const PAUSE: Duration = Duration::from_millis(100);

/// Publishes routes until `routes` has no receivers. Signals `found` whenever a leader is found.
pub(super) async fn follow(
    mut client: Client,
    routes: watch::Sender<Arc<Routes>>,
    found: watch::Sender<()>,
) {
    let mut learner = Learner {
        begun: Instant::now(),
        heard: Instant::now(),
        translator: Translator::default(),
        routes,
        found,
    };
    let mut is_told = false;
    while !learner.routes.is_closed() {
        let before = learner.heard;
        let why = learner.listen(&mut client).await;
        if learner.heard != before {
            is_told = false;
        }
        learner.bear_silence();
        // A leader change is routine. Only a lasting absence deserves a warning.
        if !is_told && learner.heard.elapsed() > SILENCE * 2 {
            warn!(why, "the control plane does not answer: clients are led by what was known last");
            is_told = true;
        }
        sleep(PAUSE).await;
    }
}

struct Learner {
    begun: Instant,
    /// Time of the last message from the leader.
    heard: Instant,
    translator: Translator,
    routes: watch::Sender<Arc<Routes>>,
    found: watch::Sender<()>,
}

impl Learner {
    /// Consumes one leader's status stream, and returns the reason why it ended.
    async fn listen(&mut self, client: &mut Client) -> String {
        let heartbeat_ms = u32::try_from(HEARTBEAT.as_millis()).unwrap_or(u32::MAX);
        let request = v1::WatchStatusRequest {
            cluster: String::new(),
            from_leader: true,
            heartbeat_ms,
            glance: false,
        };
        let call = |mut c: quorate_client::Connection, request| async move {
            c.watch_status(request).await
        };
        let mut stream = match client.ask(true, &request, call).await {
            Ok(stream) => stream,
            Err(error) => return error.to_string(),
        };
        self.found.send_replace(());
        loop {
            match timeout(SILENCE, stream.message()).await {
                Ok(Ok(Some(answer))) => self.learn(&answer.status.unwrap_or_default()),
                Ok(Ok(None)) => return "the leader has ended".to_owned(),
                Ok(Err(status)) => return status.message().to_owned(),
                Err(_) => return "the leader is silent".to_owned(),
            }
        }
    }

    fn learn(&mut self, status: &v1::Status) {
        if self.routes.borrow().clusters.is_empty() {
            info!(node = status.node, "the control plane tells where the servers are");
        }
        self.heard = Instant::now();
        let now_ms = self.begun.elapsed().as_millis();
        let routes = self.translator.routes(status, u64::try_from(now_ms).unwrap_or(u64::MAX));
        self.publish(routes);
    }

    /// A primary that only its own agent fences may keep running beside its successor, so new
    /// clients are not routed to it while the leader is unreachable.
    fn bear_silence(&mut self) {
        let known = self.routes.borrow().clone();
        let routes = self.translator.without_word(&known, self.heard.elapsed());
        self.publish(routes);
    }

    fn publish(&self, routes: Routes) {
        self.routes.send_if_modified(|known| {
            let is_new = **known != routes;
            if is_new {
                *known = Arc::new(routes);
            }
            is_new
        });
    }
}
