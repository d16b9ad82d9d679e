//! Streams the latest status from the leader, or polls any node while there is no leader.

use std::time::Duration;

use quorate_api::convert;
use quorate_client::{Client, Error};
use quorate_pb::v1;
use tokio::sync::watch;
use tokio::time::sleep;

use super::frame::Seen;

/// Delay before searching for a leader again.
const PAUSE: Duration = Duration::from_millis(500);
/// Maximum interval between status messages, in milliseconds.
const HEARTBEAT_MS: u32 = 2000;

/// Spawns a task that watches the status of one cluster, or of all.
pub(super) fn follow(client: Client, cluster: Option<String>) -> watch::Receiver<Seen> {
    let (tell, seen) = watch::channel(Seen::default());
    tokio::spawn(run(client, cluster.unwrap_or_default(), tell));
    seen
}

async fn run(mut client: Client, cluster: String, tell: watch::Sender<Seen>) {
    let request = v1::WatchStatusRequest {
        cluster: cluster.clone(),
        from_leader: true,
        heartbeat_ms: HEARTBEAT_MS,
        glance: true,
    };
    while !tell.is_closed() {
        let call = |mut c: quorate_client::Connection, r| async move { c.watch_status(r).await };
        let trouble = match client.ask(true, &request, call).await {
            Ok(mut stream) => {
                while let Ok(Some(message)) = stream.message().await {
                    tell.send_replace(Seen::new(message.status.unwrap_or_default(), String::new()));
                }
                "the leader has gone, another is looked for".to_owned()
            }
            Err(error) => said(&error),
        };
        // The replicated state is available without a leader.
        match client.status_of_any(&cluster).await {
            Ok(status) => drop(tell.send_replace(Seen::new(status, trouble))),
            Err(error) => tell.send_modify(|seen| seen.trouble = said(&error)),
        }
        sleep(PAUSE).await;
    }
}

fn said(error: &Error) -> String {
    match error {
        Error::NoLeader(_) => "no leader answers: what members do now is not known".to_owned(),
        error => error.to_string(),
    }
}

impl Seen {
    fn new(mut status: v1::Status, trouble: String) -> Self {
        convert::worst_first(&mut status.clusters);
        Self { status, trouble }
    }
}
