//! Reads the logs of one node, and reconnects if the node that serves the request is lost.

use std::time::Duration;

use quorate_client::{Client, Error};
use quorate_pb::v1;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tonic::Streaming;

use crate::failure::Failure;

/// Delay before reconnecting an interrupted log stream.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// A message from the task that reads one node's logs to the loop that prints them.
pub(super) enum LogMessage {
    Lines { node: String, lines: Vec<v1::LogLine>, notes: Vec<String>, caught_up: bool },
    Note { node: String, text: String },
    Failed { node: String, failure: Failure },
}

/// Reads the logs of one node.
pub(super) struct LogReader {
    pub(super) client: Client,
    pub(super) request: v1::ReadLogsRequest,
    pub(super) sender: mpsc::Sender<LogMessage>,
}

/// Signals that a log reader must stop, because the loop that prints the log lines has exited.
struct ReceiverClosed;

impl LogReader {
    pub(super) async fn run(mut self) {
        // The printing loop has exited, or has received everything.
        let _ = self.read().await;
    }

    async fn read(&mut self) -> Result<(), ReceiverClosed> {
        let mut cursor = LogCursor::default();
        let mut reported = false;
        loop {
            let reason = match open(&mut self.client, &self.request).await {
                Ok(stream) => {
                    if std::mem::take(&mut reported) {
                        self.note("reconnected").await?;
                    }
                    match self.forward(stream, &mut cursor).await? {
                        Some(reason) => reason,
                        None if !self.request.follow => return Ok(()),
                        None => "the node closed the log stream".to_owned(),
                    }
                }
                // A node that was being followed is expected to return, so retry.
                Err(error) if self.request.follow && cursor.caught_up => error.to_string(),
                Err(error) => return self.fail(error.into()).await,
            };
            if !self.request.follow {
                return self.fail(Failure::refused(reason, "")).await;
            }
            if !std::mem::replace(&mut reported, true) {
                self.note(&format!("{reason}; retrying")).await?;
            }
            cursor.restart();
            self.request.since_unix_ms = self.request.since_unix_ms.max(cursor.at_ms);
            self.request.lines = super::LINES_MAX;
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Forwards log lines from a node's stream to the printing loop. Returns why the stream was
    /// interrupted, or `None` if it ended normally.
    async fn forward(
        &self,
        mut stream: Streaming<v1::ReadLogsResponse>,
        cursor: &mut LogCursor,
    ) -> Result<Option<String>, ReceiverClosed> {
        loop {
            match stream.message().await {
                Ok(Some(part)) => {
                    let lines = cursor.filter_new(part.lines);
                    let (notes, caught_up) = (part.notes, part.caught_up);
                    let notes = if cursor.caught_up { Vec::new() } else { notes };
                    cursor.caught_up |= caught_up;
                    let node = self.request.node.clone();
                    self.send(LogMessage::Lines { node, lines, notes, caught_up }).await?;
                }
                Ok(None) => return Ok(None),
                Err(status) => return Ok(Some(status.message().to_owned())),
            }
        }
    }

    async fn note(&self, text: &str) -> Result<(), ReceiverClosed> {
        self.send(LogMessage::Note { node: self.request.node.clone(), text: text.to_owned() }).await
    }

    async fn fail(&self, failure: Failure) -> Result<(), ReceiverClosed> {
        self.send(LogMessage::Failed { node: self.request.node.clone(), failure }).await
    }

    async fn send(&self, message: LogMessage) -> Result<(), ReceiverClosed> {
        self.sender.send(message).await.map_err(|_| ReceiverClosed)
    }
}

/// The last log lines shown, so that an interrupted log stream resumes without duplicates.
#[derive(Debug, Default)]
struct LogCursor {
    /// Whether the initial backlog of log lines has been printed, so that only new lines follow.
    caught_up: bool,
    at_ms: u64,
    /// The printed log lines that share the latest timestamp, kept to skip duplicates if the stream
    /// is resumed.
    latest: Vec<v1::LogLine>,
    /// Log lines already shown that a resumed stream will repeat, because it starts at their
    /// timestamp.
    repeated: Vec<v1::LogLine>,
}

impl LogCursor {
    /// Prepares for a resumed log stream, which starts at the timestamp of the last line shown.
    fn restart(&mut self) {
        self.repeated.clone_from(&self.latest);
    }

    /// Returns the log lines that have not been shown yet.
    fn filter_new(&mut self, lines: Vec<v1::LogLine>) -> Vec<v1::LogLine> {
        let mut new_lines = Vec::new();
        for line in lines {
            if let Some(at) = self.repeated.iter().position(|shown| *shown == line) {
                self.repeated.swap_remove(at);
                continue;
            }
            if line.at_unix_ms > self.at_ms {
                self.at_ms = line.at_unix_ms;
                self.latest.clear();
            }
            if line.at_unix_ms == self.at_ms {
                self.latest.push(line.clone());
            }
            new_lines.push(line);
        }
        new_lines
    }
}

async fn open(
    client: &mut Client,
    request: &v1::ReadLogsRequest,
) -> Result<Streaming<v1::ReadLogsResponse>, Error> {
    client.ask(true, request, |mut c, request| async move { c.read_logs(request).await }).await
}

/// Reads all requested log lines of a node, without waiting for new ones. Also returns notes about
/// missing logs.
pub(crate) async fn read_all(
    client: &mut Client,
    request: &v1::ReadLogsRequest,
    limit: Duration,
) -> Result<(Vec<v1::LogLine>, Vec<String>), Error> {
    let mut stream = open(client, request).await?;
    let (mut lines, mut notes) = (Vec::new(), Vec::new());
    let read = async {
        while let Some(part) = stream.message().await? {
            lines.extend(part.lines);
            notes.extend(part.notes);
        }
        Ok::<(), tonic::Status>(())
    };
    match timeout(limit, read).await {
        Ok(Ok(())) => {}
        Ok(Err(status)) => {
            notes.push(format!("the transfer was interrupted: {}", status.message()))
        }
        Err(_) => notes.push("the transfer timed out".to_owned()),
    }
    Ok((lines, notes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_stream_repeats_no_lines() {
        let line = |at_unix_ms, text: &str| v1::LogLine {
            at_unix_ms,
            text: text.to_owned(),
            ..Default::default()
        };
        let mut cursor = LogCursor::default();
        // Two identical lines are both shown.
        let first = vec![line(1, "a"), line(2, "b"), line(2, "b")];
        assert_eq!(cursor.filter_new(first).len(), 3);
        cursor.restart();
        let again = vec![line(2, "b"), line(2, "b"), line(2, "b"), line(3, "c")];
        let new_lines = cursor.filter_new(again);
        assert_eq!(new_lines.iter().map(|l| l.text.as_str()).collect::<Vec<_>>(), ["b", "c"]);
    }
}
