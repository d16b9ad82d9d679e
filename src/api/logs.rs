//! The `ReadLogs` call: streams daemon and PostgreSQL logs, locally or from another node.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use quorate_pb::v1;
use tonic::{Request, Status};

use crate::elsewhere::{self, Place};
use crate::error::Error;
use crate::request;
use crate::source::{LogPart, LogReader, LogsOf};
use crate::timer::sleep;
use crate::watch::{Base, Boxed, stopped};

/// Interval between polls for new lines in follow mode.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Maximum size of a message in bytes. Lines are never split, so one long line can exceed it.
const MESSAGE_BYTES: usize = 512 * 1024;

/// Streams the requested logs, forwarding the call if they are on another node.
pub(super) async fn read(
    base: Base,
    call: Request<v1::ReadLogsRequest>,
) -> Result<Boxed<v1::ReadLogsResponse>, Status> {
    let (came_with, _, asked) = call.into_parts();
    let member = match asked.member.as_str() {
        "" => None,
        name => Some((request::cluster(&asked.cluster)?, request::member(name)?)),
    };
    let lines = request::log_lines(asked.lines)?;
    let Place { node, address } = Place::find(&base.source.view(), &asked.node, member.as_ref())?;
    if let Some(address) = address {
        let asked = v1::ReadLogsRequest { node: node.clone(), ..asked };
        let stream = elsewhere::ask(&base.source, (&node, &address), &came_with, asked, {
            |mut client, request| async move { client.read_logs(request).await }
        });
        let stream = stream.await?;
        let mut shutdown = base.shutdown.clone();
        let until = Box::pin(async move { stopped(&mut shutdown).await });
        // The stream holds its watch permit until it ends.
        let held = Arc::new(base);
        return Ok(Box::pin(stream.take_until(until).inspect(move |_| _ = &held)));
    }
    let both = asked.daemon == asked.postgres;
    let of = LogsOf {
        member,
        daemon: both || asked.daemon,
        postgres: both || asked.postgres,
        since_ms: asked.since_unix_ms,
        lines,
    };
    let reader = base.source.read_logs(of).map_err(|why| Error::Unavailable { why })?;
    Ok(here(base, node, reader, asked.follow))
}

/// State of a local log stream: the reader and the messages not yet sent.
struct Reading {
    base: Base,
    node: String,
    reader: Box<dyn LogReader>,
    follow: bool,
    ready: std::vec::IntoIter<v1::ReadLogsResponse>,
    begun: bool,
}

fn here(
    base: Base,
    node: String,
    reader: Box<dyn LogReader>,
    follow: bool,
) -> Boxed<v1::ReadLogsResponse> {
    let ready = Vec::new().into_iter();
    let reading = Reading { base, node, reader, follow, ready, begun: false };
    Box::pin(stream::unfold(reading, |mut reading| async move {
        let message = reading.next().await?;
        Some((Ok(message), reading))
    }))
}

impl Reading {
    /// Returns the next message, or `None` at the end.
    async fn next(&mut self) -> Option<v1::ReadLogsResponse> {
        loop {
            if let Some(message) = self.ready.next() {
                return Some(message);
            }
            if self.begun {
                if !self.follow {
                    return None;
                }
                tokio::select! {
                    () = stopped(&mut self.base.shutdown) => return None,
                    () = sleep(LOOK_EVERY) => {}
                }
            }
            let part = self.reader.read().await;
            let first = !std::mem::replace(&mut self.begun, true);
            if first || !part.lines.is_empty() || !part.notes.is_empty() {
                self.ready = messages(&self.node, part, first).into_iter();
            }
        }
    }
}

/// Splits lines into messages of bounded size. The last message carries the `caught_up` flag.
fn messages(node: &str, part: LogPart, caught_up: bool) -> Vec<v1::ReadLogsResponse> {
    let empty = || v1::ReadLogsResponse { node: node.to_owned(), ..Default::default() };
    let mut all = vec![v1::ReadLogsResponse { notes: part.notes, ..empty() }];
    let mut bytes = 0;
    for line in part.lines {
        bytes += line.text.len();
        if bytes > MESSAGE_BYTES {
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
    fn much_is_sent_in_several_messages() {
        let line =
            |text: &str| LoggedLine { at_ms: 1, member: String::new(), text: text.to_owned() };
        let long = "x".repeat(MESSAGE_BYTES / 2);
        let lines = vec![line(&long), line(&long), line(&long), line("y")];
        let sent = messages("n1", LogPart { lines, notes: vec!["old".to_owned()] }, true);
        assert_eq!(sent.iter().map(|m| m.lines.len()).collect::<Vec<_>>(), [2, 2]);
        assert!(sent[0].notes == ["old"] && !sent[0].caught_up && sent[1].caught_up);
        let none = messages("n1", LogPart::default(), true);
        assert!(none.len() == 1 && none[0].caught_up);
    }
}
