//! Reads the daemon's log and the members' PostgreSQL server logs for the API.

use std::path::PathBuf;
use std::time::Duration;

use quorate_api::{LogBatch, LogFilter, LogReader, LoggedLine};
use quorate_config::Config;
use quorate_postgres::process::server_log;
use quorate_types::{ClusterName, MemberName};

use crate::api::blocking_pool::BlockingPool;
use crate::telemetry::Journal;

/// Timeout for reading a member's log files.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The log sources of a node.
pub(crate) struct NodeLogs {
    journal: Journal,
    members: Vec<(ClusterName, MemberName, PathBuf)>,
    blocking_pool: BlockingPool,
}

impl NodeLogs {
    pub(crate) fn new(config: &Config, journal: Journal, blocking_pool: BlockingPool) -> Self {
        let members = config.members.iter();
        let members = members.map(|m| (m.cluster.clone(), m.name.clone(), m.log_dir.clone()));
        Self { journal, members: members.collect(), blocking_pool }
    }

    /// Opens a reader for the requested logs.
    pub(crate) fn open(&self, query: LogFilter) -> Result<Box<dyn LogReader>, String> {
        let is_wanted = |cluster: &ClusterName, name: &MemberName| match &query.member {
            Some((c, m)) => c == cluster && m == name,
            None => true,
        };
        let wanted = self.members.iter().filter(|(c, m, _)| query.postgres && is_wanted(c, m));
        let files = wanted.map(|(cluster, name, dir)| MemberLogs {
            member: format!("{cluster}/{name}"),
            logs: Some(server_log::ServerLogReader::new(dir.clone(), query.since_ms, query.lines)),
        });
        let files: Vec<MemberLogs> = files.collect();
        if let Some((cluster, name)) =
            query.member.as_ref().filter(|_| query.postgres && files.is_empty())
        {
            return Err(format!(
                "member {cluster}/{name} is not in this node's configuration file"
            ));
        }
        let (journal, blocking_pool) = (self.journal.clone(), self.blocking_pool.clone());
        Ok(Box::new(NodeLogReader { query, journal, next: None, files, blocking_pool }))
    }
}

struct NodeLogReader {
    query: LogFilter,
    journal: Journal,
    /// Sequence number of the next daemon log line to read. `None` before the first read.
    next: Option<u64>,
    files: Vec<MemberLogs>,
    blocking_pool: BlockingPool,
}

/// The server log files of one member.
struct MemberLogs {
    member: String,
    /// Reader of the member's PostgreSQL server log. `None` after a read has failed.
    logs: Option<server_log::ServerLogReader>,
}

#[tonic::async_trait]
impl LogReader for NodeLogReader {
    async fn read(&mut self) -> LogBatch {
        let mut part = LogBatch::default();
        for files in &mut self.files {
            match read(files, &self.blocking_pool).await {
                Ok(lines) => part.lines.extend(lines),
                Err(error) => part
                    .notes
                    .push(format!("could not read the server log of {}: {error}", files.member)),
            }
        }
        let first = self.next.is_none();
        let mut from_first = false;
        if self.query.daemon {
            let (from, max) = match self.next {
                None => (0, self.query.lines),
                Some(next) => (next, usize::MAX),
            };
            let read = self.journal.read(from, self.query.since_ms, max);
            self.next = Some(read.next);
            from_first = read.from_first;
            part.lines.extend(read.lines.into_iter().map(|line| LoggedLine {
                at_ms: line.at_ms,
                member: String::new(),
                text: line.text.to_string(),
            }));
        }
        part.lines.sort_by_key(|line| line.at_ms);
        if first {
            self.next.get_or_insert(0);
            let too_many = part.lines.len().saturating_sub(self.query.lines);
            let cut = part.lines.drain(..too_many).any(|line| line.member.is_empty());
            if from_first && !cut {
                part.notes.push("for older hanode entries, see `journalctl -u quorate`".to_owned());
            }
        }
        part
    }
}

/// Reads the new lines of a member's server log.
async fn read(
    files: &mut MemberLogs,
    blocking_pool: &BlockingPool,
) -> Result<Vec<LoggedLine>, String> {
    let Some(mut logs) = files.logs.take() else { return Ok(Vec::new()) };
    let read = blocking_pool.run(READ_TIMEOUT, move || (logs.read(), logs)).await?;
    let lines = read.0.map_err(|error| error.to_string())?;
    files.logs = Some(read.1);
    let member = &files.member;
    Ok(lines
        .into_iter()
        .map(|line| LoggedLine { at_ms: line.at_ms, member: member.clone(), text: line.text })
        .collect())
}
