//! The `ReadLogs` call: streams daemon and PostgreSQL logs, locally or from another node.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use quorate_pb::v1;
use tonic::{Request, Status};

use crate::error::Error;
use crate::forward::{self, TargetNode};
use crate::handlers::watch::{ResponseStream, StreamContext, await_shutdown};
use crate::request;
use crate::source::{LogBatch, LogFilter, LogReader};
use crate::timer::sleep;

/// Interval between polls for new log lines while a client follows a log.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum size in bytes of one `ReadLogs` response message. Log lines are never split, so one long
/// line can exceed it.
const MESSAGE_BYTES_MAX: usize = 512 * 1024;

/// Streams the requested logs, forwarding the call if they are on another node.
pub(crate) async fn read(
    base: StreamContext,
    call: Request<v1::ReadLogsRequest>,
) -> Result<ResponseStream<v1::ReadLogsResponse>, Status> {
    let (metadata, _, query) = call.into_parts();
    let member = match query.member.as_str() {
        "" => None,
        name => Some((request::cluster(&query.cluster)?, request::member(name)?)),
    };
    let lines = request::log_lines(query.lines)?;
    let TargetNode { node, address } =
        TargetNode::find(&base.source.view(), &query.node, member.as_ref())?;
    if let Some(address) = address {
        let query = v1::ReadLogsRequest { node: node.clone(), ..query };
        let stream = forward::call_node(&base.source, (&node, &address), &metadata, query, {
            |mut client, request| async move { client.read_logs(request).await }
        });
        let stream = stream.await?;
        let mut shutdown = base.shutdown.clone();
        let until = Box::pin(async move { await_shutdown(&mut shutdown).await });
        // The stream holds its watch permit until it ends.
        let held = Arc::new(base);
        return Ok(Box::pin(stream.take_until(until).inspect(move |_| _ = &held)));
    }
    let both = query.daemon == query.postgres;
    let filter = LogFilter {
        member,
        daemon: both || query.daemon,
        postgres: both || query.postgres,
        since_ms: query.since_unix_ms,
        lines,
    };
    let reader = base.source.read_logs(filter).map_err(|why| Error::Unavailable { why })?;
    Ok(stream_local(base, node, reader, query.follow))
}

/// State of a local log stream: the reader and the messages not yet sent.
struct LogStream {
    base: StreamContext,
    node: String,
    reader: Box<dyn LogReader>,
    follow: bool,
    ready: std::vec::IntoIter<v1::ReadLogsResponse>,
    started: bool,
}

fn stream_local(
    base: StreamContext,
    node: String,
    reader: Box<dyn LogReader>,
    follow: bool,
) -> ResponseStream<v1::ReadLogsResponse> {
    let ready = Vec::new().into_iter();
    let log_stream = LogStream { base, node, reader, follow, ready, started: false };
    Box::pin(stream::unfold(log_stream, |mut log_stream| async move {
        let message = log_stream.next().await?;
        Some((Ok(message), log_stream))
    }))
}

impl LogStream {
    /// Returns the next message of log lines, or `None` at the end of the stream.
    async fn next(&mut self) -> Option<v1::ReadLogsResponse> {
        loop {
            if let Some(message) = self.ready.next() {
                return Some(message);
            }
            if self.started {
                if !self.follow {
                    return None;
                }
                tokio::select! {
                    () = await_shutdown(&mut self.base.shutdown) => return None,
                    () = sleep(POLL_INTERVAL) => {}
                }
            }
            let part = self.reader.read().await;
            let first = !std::mem::replace(&mut self.started, true);
            if first || !part.lines.is_empty() || !part.notes.is_empty() {
                self.ready = split_into_messages(&self.node, part, first).into_iter();
            }
        }
    }
}

/// Splits log lines into response messages of bounded size. The last message carries the
/// `caught_up` flag.
fn split_into_messages(node: &str, part: LogBatch, caught_up: bool) -> Vec<v1::ReadLogsResponse> {
    let empty = || v1::ReadLogsResponse { node: node.to_owned(), ..Default::default() };
    let mut all = vec![v1::ReadLogsResponse { notes: part.notes, ..empty() }];
    let mut bytes = 0;
    for line in part.lines {
        bytes += line.text.len();
        if bytes > MESSAGE_BYTES_MAX {
            all.push(empty());
            bytes = line.text.len();
        }
        let line = v1::LogLine { at_unix_ms: line.at_ms, member: line.member, text: line.text };
        if let Some(message) = all.last_mut() {
            message.lines.push(line);
        }
    }
    if let Some(message) = all.last_mut() {
        message.caught_up = caught_up;
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LoggedLine;

    #[test]
    fn large_output_is_split_into_messages() {
        let line =
            |text: &str| LoggedLine { at_ms: 1, member: String::new(), text: text.to_owned() };
        let long = "x".repeat(MESSAGE_BYTES_MAX / 2);
        let lines = vec![line(&long), line(&long), line(&long), line("y")];
        let sent =
            split_into_messages("n1", LogBatch { lines, notes: vec!["old".to_owned()] }, true);
        assert_eq!(sent.iter().map(|m| m.lines.len()).collect::<Vec<_>>(), [2, 2]);
        assert!(sent[0].notes == ["old"] && !sent[0].caught_up && sent[1].caught_up);
        let none = split_into_messages("n1", LogBatch::default(), true);
        assert!(none.len() == 1 && none[0].caught_up);
    }
}
