//! Streams live events for `hactl events --follow`, surviving the loss of any node.
//!
//! A watch is served by whichever node responds, from that node's own state. A node that is
//! partitioned from its peers but not from this client would never send anything, so the leader is
//! polled for missed events from time to time.

use std::time::Duration;

use quorate_client::{Client, Error};
use quorate_pb::v1;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tonic::Streaming;

use super::cursor::EventCursor;
use super::{ClusterEvent, EventsArgs, cluster_names, request_history, show};
use crate::CommandContext;
use crate::failure::Failure;
use crate::render::output;

/// Time without a message on the event stream after which the Raft leader is polled for missed
/// events.
const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of consecutive polls that find the Raft leader ahead of the event stream before the
/// stream is moved to another node.
const BEHIND_MAX: u32 = 2;
/// Delay before reconnecting an interrupted event stream.
const RETRY_BACKOFF: Duration = Duration::from_millis(300);
/// Interval at which `hactl events --follow` checks for new clusters.
const LIST_INTERVAL: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of events queued for printing.
const QUEUE_CAPACITY: usize = 100;

/// A message from the task that follows one cluster's events to the loop that prints them.
enum EventMessage {
    Event(Box<ClusterEvent>),
    Note(String),
    Failed(Failure),
}

/// Prints events until interrupted. If no cluster was specified, new clusters are followed too.
pub(super) async fn run(
    mut context: CommandContext,
    args: &EventsArgs,
    named: bool,
    cursors: Vec<(String, EventCursor)>,
) -> Result<(), Failure> {
    let template = context.client.clone();
    let (sender, mut receiver) = mpsc::channel(QUEUE_CAPACITY);
    let mut followed: Vec<String> = Vec::new();
    let mut spawn_follower = |cluster: String, cursor: EventCursor| -> Result<(), Failure> {
        let client = template.anew(REQUEST_TIMEOUT);
        followed.push(cluster.clone());
        let follower = EventFollower { cluster, cursor, client, sender: sender.clone() };
        tokio::spawn(follower.run());
        Ok(())
    };
    let mut known: Vec<String> = cursors.iter().map(|(name, _)| name.clone()).collect();
    for (cluster, cursor) in cursors {
        spawn_follower(cluster, cursor)?;
    }
    let mut list = tokio::time::interval(LIST_INTERVAL);
    loop {
        tokio::select! {
            message = receiver.recv() => match message {
                Some(EventMessage::Event(line)) if args.matches_filters(&line.event) => show(context.format, &line)?,
                Some(EventMessage::Event(_)) => {}
                Some(EventMessage::Note(text)) => output::note(&text)?,
                Some(EventMessage::Failed(failure)) => return Err(failure),
                None => return Ok(()),
            },
            _ = list.tick(), if !named => {
                // If the request fails, the next tick retries it.
                let names = timeout(REQUEST_TIMEOUT, cluster_names(&mut context)).await;
                for name in names.ok().and_then(Result::ok).unwrap_or_default() {
                    if !known.contains(&name) {
                        known.push(name.clone());
                        spawn_follower(name, EventCursor::after(0))?;
                    }
                }
            }
        }
    }
}

/// Follows the events of one cluster.
struct EventFollower {
    cluster: String,
    cursor: EventCursor,
    client: Client,
    sender: mpsc::Sender<EventMessage>,
}

/// Signals that a task following events must stop, because the loop that prints them has exited.
struct ReceiverClosed;

impl EventFollower {
    async fn run(mut self) {
        // The printing loop has exited, or has been sent the failure.
        let Err(ReceiverClosed) = self.follow().await;
    }

    async fn follow(&mut self) -> Result<std::convert::Infallible, ReceiverClosed> {
        let mut disconnected = false;
        loop {
            let stream = match self.open().await {
                Ok(stream) => stream,
                Err(error) if is_transient(&error) => {
                    if !disconnected {
                        self.note(format!("{error}; retrying")).await?;
                    }
                    disconnected = true;
                    sleep(RETRY_BACKOFF).await;
                    continue;
                }
                Err(error) => {
                    drop(self.sender.send(EventMessage::Failed(error.into())).await);
                    return Err(ReceiverClosed);
                }
            };
            if disconnected {
                self.note(format!("reconnected; continuing after event {}", self.cursor.last()))
                    .await?;
            }
            let reason = self.watch(stream).await?;
            disconnected = true;
            self.note(format!("{reason}; continuing after event {}", self.cursor.last())).await?;
            sleep(RETRY_BACKOFF).await;
        }
    }

    async fn open(&mut self) -> Result<Streaming<v1::WatchHistoryResponse>, Error> {
        let (cluster, after_event) = (self.cluster.clone(), self.cursor.last());
        let request = v1::WatchHistoryRequest { cluster, after_event };
        self.client
            .read(|mut c| {
                let request = request.clone();
                async move { c.watch_history(request).await }
            })
            .await
    }

    /// Forwards cluster events from a node's stream to the printing loop, and returns why the
    /// stream ended.
    async fn watch(
        &mut self,
        mut stream: Streaming<v1::WatchHistoryResponse>,
    ) -> Result<String, ReceiverClosed> {
        let mut behind = 0;
        loop {
            match timeout(WATCH_IDLE_TIMEOUT, stream.message()).await {
                Ok(Ok(Some(message))) => {
                    if let Some(event) = message.event {
                        self.forward(event).await?;
                    }
                    behind = 0;
                }
                Ok(Ok(None)) => return Ok("the node closed the event stream".to_owned()),
                Ok(Err(status)) => {
                    return Ok(format!("the event stream was interrupted ({})", status.message()));
                }
                Err(_) if self.poll_leader().await? => {
                    behind += 1;
                    if behind >= BEHIND_MAX {
                        return Ok("the connected node lags behind the Raft leader".to_owned());
                    }
                }
                Err(_) => behind = 0,
            }
        }
    }

    /// Polls the Raft leader for cluster events that the event stream missed. Returns whether there
    /// were any.
    async fn poll_leader(&mut self) -> Result<bool, ReceiverClosed> {
        let request = |after_event, limit| v1::HistoryRequest {
            cluster: self.cluster.clone(),
            after_event,
            limit,
            linearizable: true,
        };
        let (newest, more) = (request(0, 1), request(self.cursor.last(), 0));
        // Without a leader, no events can be committed, so none are missed.
        let Ok(newest) = request_history(&mut self.client, newest).await else { return Ok(false) };
        let newest = newest.events.last().map_or(0, |e| e.id);
        if newest == self.cursor.last() {
            return Ok(false);
        }
        let seen = self.cursor.last();
        if self.cursor.rewind_to(newest) {
            self.note(format!(
                "the newest event is now {newest}, but event {seen} was already shown: the \
                 control plane was restored to an earlier state; showing new events from here"
            ))
            .await?;
            return Ok(true);
        }
        let Ok(more) = request_history(&mut self.client, more).await else { return Ok(false) };
        for event in more.events {
            self.forward(event).await?;
        }
        Ok(true)
    }

    async fn forward(&mut self, event: v1::Event) -> Result<(), ReceiverClosed> {
        let Some(gap) = self.cursor.advance(event.id) else { return Ok(()) };
        if let Some(gap) = gap {
            self.note(gap.to_string()).await?;
        }
        let line = Box::new(ClusterEvent { cluster: self.cluster.clone(), event });
        self.sender.send(EventMessage::Event(line)).await.map_err(|_| ReceiverClosed)
    }

    async fn note(&self, text: String) -> Result<(), ReceiverClosed> {
        let text = format!("cluster {}: {text}", self.cluster);
        self.sender.send(EventMessage::Note(text)).await.map_err(|_| ReceiverClosed)
    }
}

/// Checks whether an error is worth a retry. A node that has just started may not know the cluster
/// yet, although it existed when this command began.
fn is_transient(error: &Error) -> bool {
    match error {
        Error::Unreachable(_) | Error::NoLeader(_) => true,
        Error::Refused(refusal) => refusal
            .infos
            .iter()
            .any(|i| matches!(i.rule.as_str(), "cluster.exists" | "watch.bound")),
        _ => false,
    }
}
