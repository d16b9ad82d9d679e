//! Reads the daemon's log and the members' PostgreSQL server logs for the API.

use std::path::PathBuf;
use std::time::Duration;

use quorate_api::{LogPart, LogReader, LoggedLine, LogsOf};
use quorate_config::Config;
use quorate_postgres::logs;
use quorate_types::{ClusterName, MemberName};

use crate::looks::Looks;
use crate::telemetry::Journal;

/// Timeout for reading a member's log files.
const READ_MAX: Duration = Duration::from_secs(5);

/// The log sources of a node.
pub(super) struct Logs {
    journal: Journal,
    members: Vec<(ClusterName, MemberName, PathBuf)>,
    looks: Looks,
}

impl Logs {
    pub(super) fn new(config: &Config, journal: Journal, looks: Looks) -> Self {
        let members = config.members.iter();
        let members = members.map(|m| (m.cluster.clone(), m.name.clone(), m.log_dir.clone()));
        Self { journal, members: members.collect(), looks }
    }

    /// Opens a reader for the requested logs.
    pub(super) fn open(&self, of: LogsOf) -> Result<Box<dyn LogReader>, String> {
        let is_wanted = |cluster: &ClusterName, name: &MemberName| match &of.member {
            Some((c, m)) => c == cluster && m == name,
            None => true,
        };
        let wanted = self.members.iter().filter(|(c, m, _)| of.postgres && is_wanted(c, m));
        let files = wanted.map(|(cluster, name, dir)| Files {
            member: format!("{cluster}/{name}"),
            logs: Some(logs::Logs::new(dir.clone(), of.since_ms, of.lines)),
        });
        let files: Vec<Files> = files.collect();
        if let Some((cluster, name)) =
            of.member.as_ref().filter(|_| of.postgres && files.is_empty())
        {
            return Err(format!("the file of this node has no member {cluster}/{name}"));
        }
        let (journal, looks) = (self.journal.clone(), self.looks.clone());
        Ok(Box::new(Reader { of, journal, next: None, files, looks }))
    }
}

struct Reader {
    of: LogsOf,
    journal: Journal,
    /// Number of the next daemon log line. `None` before the first read.
    next: Option<u64>,
    files: Vec<Files>,
    looks: Looks,
}

/// The server log files of one member.
struct Files {
    member: String,
    /// `None` after a read has failed.
    logs: Option<logs::Logs>,
}

#[tonic::async_trait]
impl LogReader for Reader {
    async fn read(&mut self) -> LogPart {
        let mut part = LogPart::default();
        for files in &mut self.files {
            match read(files, &self.looks).await {
                Ok(lines) => part.lines.extend(lines),
                Err(why) => part
                    .notes
                    .push(format!("PostgreSQL's log of {} cannot be read: {why}", files.member)),
            }
        }
        let first = self.next.is_none();
        let mut from_first = false;
        if self.of.daemon {
            let (from, max) = match self.next {
                None => (0, self.of.lines),
                Some(next) => (next, usize::MAX),
            };
            let read = self.journal.read(from, self.of.since_ms, max);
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
            let too_many = part.lines.len().saturating_sub(self.of.lines);
            let cut = part.lines.drain(..too_many).any(|line| line.member.is_empty());
            if from_first && !cut {
                part.notes
                    .push("for older entries of hanode see `journalctl -u quorate`".to_owned());
            }
        }
        part
    }
}

/// Reads the new lines of a member's server log.
async fn read(files: &mut Files, looks: &Looks) -> Result<Vec<LoggedLine>, String> {
    let Some(mut logs) = files.logs.take() else { return Ok(Vec::new()) };
    let read = looks.at(READ_MAX, move || (logs.read(), logs)).await?;
    let lines = read.0.map_err(|error| error.to_string())?;
    files.logs = Some(read.1);
    let member = &files.member;
    Ok(lines
        .into_iter()
        .map(|line| LoggedLine { at_ms: line.at_ms, member: member.clone(), text: line.text })
        .collect())
}
