//! Streams the latest status from the leader, or polls any node while there is no leader.

use std::time::Duration;

use quorate_api::convert;
use quorate_client::{Client, Error};
use quorate_pb::v1;
use tokio::sync::watch;
use tokio::time::sleep;

use super::frame::LatestStatus;

/// Delay before searching for a leader again.
const RETRY_BACKOFF: Duration = Duration::from_millis(500);
/// Maximum interval between the status messages that the leader streams to `hactl top`, in
/// milliseconds.
const HEARTBEAT_MS: u32 = 2000;

/// Spawns a task that watches the status of one cluster, or of all.
pub(super) fn spawn_watch(
    client: Client,
    cluster: Option<String>,
) -> watch::Receiver<LatestStatus> {
    let (sender, receiver) = watch::channel(LatestStatus::default());
    tokio::spawn(run(client, cluster.unwrap_or_default(), sender));
    receiver
}

async fn run(mut client: Client, cluster: String, sender: watch::Sender<LatestStatus>) {
    let request = v1::WatchStatusRequest {
        cluster: cluster.clone(),
        from_leader: true,
        heartbeat_ms: HEARTBEAT_MS,
        glance: true,
    };
    while !sender.is_closed() {
        let call = |mut c: quorate_client::Connection, r| async move { c.watch_status(r).await };
        let problem = match client.ask(true, &request, call).await {
            Ok(mut stream) => {
                while let Ok(Some(message)) = stream.message().await {
                    sender.send_replace(LatestStatus::new(
                        message.status.unwrap_or_default(),
                        String::new(),
                    ));
                }
                "lost the connection to the Raft leader; reconnecting".to_owned()
            }
            Err(error) => error_text(&error),
        };
        // The replicated state is available without a leader.
        match client.status_of_any(&cluster).await {
            Ok(status) => drop(sender.send_replace(LatestStatus::new(status, problem))),
            Err(error) => sender.send_modify(|latest| latest.problem = error_text(&error)),
        }
        sleep(RETRY_BACKOFF).await;
    }
}

fn error_text(error: &Error) -> String {
    match error {
        Error::NoLeader(_) => {
            "no Raft leader: the current state of the members is unknown".to_owned()
        }
        error => error.to_string(),
    }
}

impl LatestStatus {
    fn new(mut status: v1::Status, problem: String) -> Self {
        convert::sort_by_urgency(&mut status.clusters);
        Self { status, problem }
    }
}
