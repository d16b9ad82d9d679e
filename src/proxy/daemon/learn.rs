//! Follows the status of the leader, whoever that is. While nobody leads, or nobody answers, the last routes
//! stay: servers say themselves what they are.

use std::sync::Arc;
use std::time::Duration;

use quorate_client::Client;
use quorate_pb::v1;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::translate::Translator;
use crate::Routes;

/// How often the leader says something, also without news.
const HEARTBEAT: Duration = Duration::from_millis(500);
/// A leader that is silent for so long may be gone.
const SILENCE: Duration = Duration::from_millis(1800);
/// Pause before the leader is looked for again.
const PAUSE: Duration = Duration::from_millis(100);

/// Tells `routes` where the servers are, for as long as somebody listens; and `found`, whenever a leader is.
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
        // A change of the leader is no news; to be without one is.
        if !is_told && learner.heard.elapsed() > SILENCE * 2 {
            warn!(why, "the control plane does not answer: clients are led by what was known last");
            is_told = true;
        }
        sleep(PAUSE).await;
    }
}

struct Learner {
    begun: Instant,
    /// When the leader was heard last.
    heard: Instant,
    translator: Translator,
    routes: watch::Sender<Arc<Routes>>,
    found: watch::Sender<()>,
}

impl Learner {
    /// Listens to one leader for as long as it speaks; why it does not any more.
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

    /// A primary that only its own agent ends may run on beside the next one: without word of the leader
    /// nobody new is led there.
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
