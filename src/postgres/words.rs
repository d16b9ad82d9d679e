//! Finds the FATAL or PANIC message that explains why a server exited, and classifies its cause.
//!
//! Reads the server log in text, CSV and JSON format (PostgreSQL manual, section 20.8).
//! Classification relies on the SQLSTATE (appendix A) and the backend type. Message text changes
//! between versions, so it serves mainly as a fallback when no SQLSTATE was logged.

use std::path::Path;

use quorate_types::{ClusterName, MemberName};

/// Returns the marker that distinguishes a member's log lines from those of other servers, which
/// may log to the same directory.
pub fn mark(cluster: &ClusterName, member: &MemberName) -> String {
    format!("quorate:{cluster}:{member}/")
}

/// Returns the `log_line_prefix` used after a failed start. It has the member's marker, the backend
/// type and the SQLSTATE, which another prefix may lack.
pub fn telling_prefix(cluster: &ClusterName, member: &MemberName) -> String {
    format!("%m [%p] {}%b/%e ", mark(cluster, member))
}

/// Severities that terminate a process or the whole server.
const LEVELS: [&str; 2] = ["FATAL", "PANIC"];
/// Backend types whose FATAL error terminates the server (`process_pm_child_exit` in PostgreSQL's
/// source). Any other process terminates only itself. Those cannot be listed: each version adds
/// more, and extensions choose their own names.
const THE_SERVER: [&str; 7] = [
    "postmaster",
    "startup",
    "checkpointer",
    "background writer",
    "walwriter",
    "walsummarizer",
    "autovacuum launcher",
];
/// FATAL messages that affect only one connection. Used when no backend type was logged.
const OF_CLIENTS: [&str; 9] = [
    "the database system is",
    "administrator command",
    "authentication failed",
    "no pg_hba.conf entry",
    "terminating ",
    "sorry, too many clients",
    "remaining connection slots",
    // Since PostgreSQL 18, this message starts with the receiver's name.
    "could not connect to the primary server",
    "could not receive data from WAL stream",
];
/// Messages that indicate a problem with the host. Used when no SQLSTATE was logged.
const OF_THE_MACHINE: [&str; 6] = [
    "No space left on device",
    "Disk quota exceeded",
    "lock file",
    "out of memory",
    "Too many open files",
    "Input/output error",
];

/// Messages about the WAL directory that are logged before recovery begins.
const OF_PLACES: [&str; 2] = ["WAL directory", "missing directory"];

/// A FATAL or PANIC entry from the server log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Words {
    /// The message with its detail and hint, on one line.
    pub text: String,
    /// The SQLSTATE, or empty if it was not logged.
    pub code: String,
    /// The backend type, such as `startup`, or empty if it was not logged.
    pub process: String,
    /// Whether the entry carries this member's log marker.
    pub own: bool,
}

impl Words {
    /// Checks whether the error proves that the data is damaged. An unknown error proves nothing.
    pub fn blame_the_data(&self) -> bool {
        let recovering = self.process == "startup";
        match self.code.as_str() {
            _ if !self.own => false,
            // `data_corrupted` and `index_corrupted`.
            "XX001" | "XX002" => true,
            // Recovery hit an internal error, such as a missing checkpoint or page. An unusable WAL
            // directory has no SQLSTATE of its own and may merely be unmounted.
            "XX000" => recovering && !OF_PLACES.iter().any(|words| self.text.contains(words)),
            "58P01" => recovering && self.names_a_file_of_the_data(),
            _ => false,
        }
    }

    /// Checks whether the cause is the host or another server, and thus neither the data nor the
    /// settings.
    pub fn blame_the_machine(&self) -> bool {
        match self.code.as_str() {
            // Class 53 is "insufficient resources": disk space, memory or file descriptors.
            "" => OF_THE_MACHINE.iter().any(|words| self.text.contains(words)),
            "58030" | "F0001" | "55006" => true,
            code if code.starts_with("53") => true,
            _ => self.text.contains("Cannot allocate memory") && !self.text.contains("HINT:"),
        }
    }

    /// Checks whether the message names a file in the data directory. Those paths are relative,
    /// whereas a tablespace directory, library or certificate elsewhere has an absolute path.
    fn names_a_file_of_the_data(&self) -> bool {
        self.text.split("ile \"").skip(1).any(|rest| !rest.starts_with('/'))
    }

    /// Checks whether this error terminates the whole server.
    fn end_the_server(&self, level: &str) -> bool {
        if level == "PANIC" {
            return true;
        }
        if !self.process.is_empty() {
            return THE_SERVER.contains(&self.process.as_str()) && !self.code.starts_with("57P");
        }
        // Session errors: connection, authorization, unknown database, operator intervention, too
        // many connections.
        let of_clients = ["08", "28", "3D", "57P", "53300"];
        let absent = ["database \"", "role \""].iter().any(|what| self.text.starts_with(what));
        let by_a_session = of_clients.iter().any(|class| self.code.starts_with(class))
            || (absent && self.text.contains("does not exist"))
            || OF_CLIENTS.iter().any(|words| self.text.contains(words));
        !by_a_session
    }
}

/// Returns the last error in a server log excerpt that terminated the server, if any. `text` may
/// start in the middle of a line. `mark` is the member's log marker.
pub fn last(path: &Path, text: &str, mark: &str) -> Option<Words> {
    match path.extension().and_then(|e| e.to_str()) {
        Some("csv") => in_csv(text),
        Some("json") => text.lines().rev().find_map(in_json),
        _ => in_text(text, mark),
    }
}

/// Splits a FATAL or PANIC line into severity, prefix and message.
fn given_up(line: &str) -> Option<(&'static str, &str, &str)> {
    LEVELS.into_iter().find_map(|level| {
        let (before, after) = line.split_once(&format!("{level}: "))?;
        Some((level, before, after))
    })
}

fn in_text(text: &str, mark: &str) -> Option<Words> {
    let mut last = None;
    let mut lines = text.lines().peekable();
    while let Some(line) = lines.next() {
        let Some((level, prefix, said)) = given_up(line) else { continue };
        let mut words = Words { text: said.trim().to_owned(), ..Words::default() };
        if let Some((_, marked)) = prefix.rsplit_once(mark)
            && let Some((process, code)) = marked.trim_end().rsplit_once('/')
        {
            (words.process, words.code, words.own) = (process.to_owned(), code.to_owned(), true);
        }
        let more = |l: &&str| l.starts_with('\t') || l.contains("DETAIL: ") || l.contains("HINT: ");
        while let Some(more) = lines.next_if(more) {
            let at = more.find("DETAIL: ").or_else(|| more.find("HINT: "));
            words.text.push_str(if at.is_some() { "; " } else { " " });
            words.text.push_str(more.get(at.unwrap_or(0)..).unwrap_or_default().trim());
        }
        if words.end_the_server(level) {
            last = Some(words);
        }
    }
    last
}

/// Joins message, detail and hint in the style of the text log format.
fn joined(message: &str, detail: &str, hint: &str) -> String {
    let mut text = message.to_owned();
    for (name, more) in [("DETAIL", detail), ("HINT", hint)] {
        if !more.is_empty() {
            text.push_str(&format!("; {name}:  {more}"));
        }
    }
    text.replace(['\n', '\t'], " ")
}

fn in_json(line: &str) -> Option<Words> {
    let entry: serde_json::Value = serde_json::from_str(line).ok()?;
    let field = |name: &str| entry.get(name).and_then(|v| v.as_str()).unwrap_or_default();
    let words = Words {
        text: joined(field("message"), field("detail"), field("hint")),
        code: field("state_code").to_owned(),
        process: field("backend_type").to_owned(),
        own: false,
    };
    let level = field("error_severity");
    (LEVELS.contains(&level) && words.end_the_server(level)).then_some(words)
}

/// Zero-based column numbers of the CSV log format (PostgreSQL manual, section 20.8.4).
const SEVERITY: usize = 11;
const STATE: usize = 12;
const MESSAGE: usize = 13;
const DETAIL: usize = 14;
const HINT: usize = 15;
const PROCESS: usize = 23;

fn in_csv(text: &str) -> Option<Words> {
    let mut last = None;
    let mut record = String::new();
    // Fields can contain line breaks, so a record starts at a line that begins with a date.
    for line in text.lines().chain([""]) {
        let date = line.get(..5).is_some_and(|year| {
            year.ends_with('-') && year.bytes().take(4).all(|b| b.is_ascii_digit())
        });
        if date || line.is_empty() {
            last = in_record(&record).or(last);
            record.clear();
        } else {
            record.push(' ');
        }
        record.push_str(line);
    }
    last
}

fn in_record(record: &str) -> Option<Words> {
    let fields = fields(record);
    let field = |at: usize| fields.get(at).map(String::as_str).unwrap_or_default();
    let level = field(SEVERITY);
    if !LEVELS.contains(&level) {
        return None;
    }
    let words = Words {
        text: joined(field(MESSAGE), field(DETAIL), field(HINT)),
        code: field(STATE).to_owned(),
        process: field(PROCESS).to_owned(),
        own: false,
    };
    words.end_the_server(level).then_some(words)
}

/// Splits a CSV record into fields. Commas inside quotes are literal, and a doubled quote is a
/// literal quote.
fn fields(record: &str) -> Vec<String> {
    let (mut all, mut field, mut quoted) = (Vec::new(), String::new(), false);
    let mut chars = record.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '"' if quoted && chars.peek() == Some(&'"') => field.extend(chars.next()),
            '"' => quoted = !quoted,
            ',' if !quoted => all.push(std::mem::take(&mut field)),
            c => field.push(c),
        }
    }
    all.push(field);
    all
}

#[cfg(test)]
mod tests;
