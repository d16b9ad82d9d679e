//! Finds the FATAL or PANIC message that explains why a server exited, and classifies its cause.
//!
//! Reads the server log in text, CSV and JSON format (PostgreSQL manual, section 20.8).
//! Classification relies on the SQLSTATE (appendix A) and the backend type. Message text changes
//! between versions, so it serves mainly as a fallback when no SQLSTATE was logged.

use std::path::Path;

use quorate_types::{ClusterName, MemberName};

/// Returns the marker that distinguishes a member's log lines from those of other servers, which
/// may log to the same directory.
pub fn log_marker(cluster: &ClusterName, member: &MemberName) -> String {
    format!("quorate:{cluster}:{member}/")
}

/// Returns the `log_line_prefix` used after a failed start. It has the member's marker, the backend
/// type and the SQLSTATE, which another prefix may lack.
pub fn diagnostic_log_prefix(cluster: &ClusterName, member: &MemberName) -> String {
    format!("%m [%p] {}%b/%e ", log_marker(cluster, member))
}

/// Severities that terminate a process or the whole server.
const FATAL_SEVERITIES: [&str; 2] = ["FATAL", "PANIC"];
/// Backend types whose FATAL error terminates the server (`process_pm_child_exit` in PostgreSQL's
/// source). Any other process terminates only itself. Those cannot be listed: each version adds
/// more, and extensions choose their own names.
const CRITICAL_BACKEND_TYPES: [&str; 7] = [
    "postmaster",
    "startup",
    "checkpointer",
    "background writer",
    "walwriter",
    "walsummarizer",
    "autovacuum launcher",
];
/// FATAL messages that affect only one connection. Used when no backend type was logged.
const CONNECTION_MESSAGES: [&str; 9] = [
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
/// Server log messages that indicate a problem with the host. Used when no SQLSTATE was logged.
const HOST_FAULT_MESSAGES: [&str; 6] = [
    "No space left on device",
    "Disk quota exceeded",
    "lock file",
    "out of memory",
    "Too many open files",
    "Input/output error",
];

/// Messages about the WAL directory that are logged before recovery begins.
const WAL_DIRECTORY_MESSAGES: [&str; 2] = ["WAL directory", "missing directory"];

/// A FATAL or PANIC entry from the server log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FatalError {
    /// The message with its detail and hint, on one line.
    pub text: String,
    /// The SQLSTATE, or empty if it was not logged.
    pub code: String,
    /// The backend type, such as `startup`, or empty if it was not logged.
    pub process: String,
    /// Whether the log entry carries the marker that distinguishes this member's lines from those
    /// of other servers.
    pub has_marker: bool,
}

impl FatalError {
    /// Checks whether the error proves that the data is damaged. An unknown error proves nothing.
    pub fn proves_data_damage(&self) -> bool {
        let recovering = self.process == "startup";
        match self.code.as_str() {
            _ if !self.has_marker => false,
            // `data_corrupted` and `index_corrupted`.
            "XX001" | "XX002" => true,
            // Recovery hit an internal error, such as a missing checkpoint or page. An unusable WAL
            // directory has no SQLSTATE of its own and may merely be unmounted.
            "XX000" => {
                recovering
                    && !WAL_DIRECTORY_MESSAGES.iter().any(|pattern| self.text.contains(pattern))
            }
            "58P01" => recovering && self.names_data_file(),
            _ => false,
        }
    }

    /// Checks whether a fatal error was caused by the host or another server, and thus by neither
    /// the data nor the settings.
    pub fn is_host_fault(&self) -> bool {
        match self.code.as_str() {
            // Class 53 is "insufficient resources": disk space, memory or file descriptors.
            "" => HOST_FAULT_MESSAGES.iter().any(|pattern| self.text.contains(pattern)),
            "58030" | "F0001" | "55006" => true,
            code if code.starts_with("53") => true,
            _ => self.text.contains("Cannot allocate memory") && !self.text.contains("HINT:"),
        }
    }

    /// Checks whether a server log message names a file in the data directory. Those paths are
    /// relative, whereas a tablespace directory, library or certificate elsewhere has an absolute
    /// path.
    fn names_data_file(&self) -> bool {
        self.text.split("ile \"").skip(1).any(|rest| !rest.starts_with('/'))
    }

    /// Checks whether this error terminates the whole server.
    fn terminates_server(&self, level: &str) -> bool {
        if level == "PANIC" {
            return true;
        }
        if !self.process.is_empty() {
            return CRITICAL_BACKEND_TYPES.contains(&self.process.as_str())
                && !self.code.starts_with("57P");
        }
        // Session errors: connection, authorization, unknown database, operator intervention, too
        // many connections.
        let session_classes = ["08", "28", "3D", "57P", "53300"];
        let absent = ["database \"", "role \""].iter().any(|what| self.text.starts_with(what));
        let is_session_error = session_classes.iter().any(|class| self.code.starts_with(class))
            || (absent && self.text.contains("does not exist"))
            || CONNECTION_MESSAGES.iter().any(|pattern| self.text.contains(pattern));
        !is_session_error
    }
}

/// Returns the last error in a server log excerpt that terminated the server, if any. `text` may
/// start in the middle of a line. `mark` is the member's log marker.
pub fn last_fatal_error(path: &Path, text: &str, mark: &str) -> Option<FatalError> {
    match path.extension().and_then(|e| e.to_str()) {
        Some("csv") => last_in_csv(text),
        Some("json") => text.lines().rev().find_map(parse_json_entry),
        _ => last_in_text(text, mark),
    }
}

/// Splits a FATAL or PANIC line into severity, prefix and message.
fn split_fatal_line(line: &str) -> Option<(&'static str, &str, &str)> {
    FATAL_SEVERITIES.into_iter().find_map(|level| {
        let (before, after) = line.split_once(&format!("{level}: "))?;
        Some((level, before, after))
    })
}

fn last_in_text(text: &str, mark: &str) -> Option<FatalError> {
    let mut last = None;
    let mut lines = text.lines().peekable();
    while let Some(line) = lines.next() {
        let Some((level, prefix, message)) = split_fatal_line(line) else { continue };
        let mut error = FatalError { text: message.trim().to_owned(), ..FatalError::default() };
        if let Some((_, marked)) = prefix.rsplit_once(mark)
            && let Some((process, code)) = marked.trim_end().rsplit_once('/')
        {
            (error.process, error.code, error.has_marker) =
                (process.to_owned(), code.to_owned(), true);
        }
        let more = |l: &&str| l.starts_with('\t') || l.contains("DETAIL: ") || l.contains("HINT: ");
        while let Some(more) = lines.next_if(more) {
            let at = more.find("DETAIL: ").or_else(|| more.find("HINT: "));
            error.text.push_str(if at.is_some() { "; " } else { " " });
            error.text.push_str(more.get(at.unwrap_or(0)..).unwrap_or_default().trim());
        }
        if error.terminates_server(level) {
            last = Some(error);
        }
    }
    last
}

/// Joins message, detail and hint in the style of the text log format.
fn join_message(message: &str, detail: &str, hint: &str) -> String {
    let mut text = message.to_owned();
    for (name, more) in [("DETAIL", detail), ("HINT", hint)] {
        if !more.is_empty() {
            text.push_str(&format!("; {name}:  {more}"));
        }
    }
    text.replace(['\n', '\t'], " ")
}

fn parse_json_entry(line: &str) -> Option<FatalError> {
    let entry: serde_json::Value = serde_json::from_str(line).ok()?;
    let field = |name: &str| entry.get(name).and_then(|v| v.as_str()).unwrap_or_default();
    let error = FatalError {
        text: join_message(field("message"), field("detail"), field("hint")),
        code: field("state_code").to_owned(),
        process: field("backend_type").to_owned(),
        has_marker: false,
    };
    let level = field("error_severity");
    (FATAL_SEVERITIES.contains(&level) && error.terminates_server(level)).then_some(error)
}

/// Zero-based column numbers of the CSV log format (PostgreSQL manual, section 20.8.4).
const SEVERITY: usize = 11;
const SQLSTATE: usize = 12;
const MESSAGE: usize = 13;
const DETAIL: usize = 14;
const HINT: usize = 15;
const BACKEND_TYPE: usize = 23;

fn last_in_csv(text: &str) -> Option<FatalError> {
    let mut last = None;
    let mut record = String::new();
    // Fields can contain line breaks, so a record starts at a line that begins with a date.
    for line in text.lines().chain([""]) {
        let date = line.get(..5).is_some_and(|year| {
            year.ends_with('-') && year.bytes().take(4).all(|b| b.is_ascii_digit())
        });
        if date || line.is_empty() {
            last = parse_csv_record(&record).or(last);
            record.clear();
        } else {
            record.push(' ');
        }
        record.push_str(line);
    }
    last
}

fn parse_csv_record(record: &str) -> Option<FatalError> {
    let fields = split_csv_fields(record);
    let field = |at: usize| fields.get(at).map(String::as_str).unwrap_or_default();
    let level = field(SEVERITY);
    if !FATAL_SEVERITIES.contains(&level) {
        return None;
    }
    let error = FatalError {
        text: join_message(field(MESSAGE), field(DETAIL), field(HINT)),
        code: field(SQLSTATE).to_owned(),
        process: field(BACKEND_TYPE).to_owned(),
        has_marker: false,
    };
    error.terminates_server(level).then_some(error)
}

/// Splits a CSV record into fields. Commas inside quotes are literal, and a doubled quote is a
/// literal quote.
fn split_csv_fields(record: &str) -> Vec<String> {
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
